//! What is done for the commands of somebody who has shown the secret.
//!
//! Several of Faktory's worker libraries exit at the first error, and none expects an election. So a passing problem is waited out for a
//! moment, and `FETCH` and `BEAT`, which come again by themselves, do not report it at all.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_base::certs::contents::Certified;
use boomerang_service::api;
use boomerang_service::auth::Origin;
use boomerang_service::auth::sessions::Session;
use boomerang_service::jobs::cut;
use boomerang_service::login::handshake::authenticate;
use boomerang_service::problem::Problem;
use boomerang_task::when::format_instant;
use boomerang_task::{ClientNumber, InstantMs, QueueName, Right, WorkerId};
use boomerang_wire::answers::Answer;
use boomerang_wire::operations::Request as Operation;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::{PROTOCOL, proto};
use data_encoding::HEXLOWER;
use futures::FutureExt;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::command::{Beat, Command, Hello, QueueAction, Report};
use super::framing::{Reply, error_text};
use super::job::{self, Pushed};
use super::{Claim, Shared};

const FETCH_WAIT_MS: u64 = 2_000;
/// Longer than an election, and shorter than the five seconds for which clients wait.
const PATIENCE: Duration = Duration::from_secs(3);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(200);
/// Three of these are the minute within which the protocol wants a beat.
const BEAT_INTERVAL_MS: u64 = 20_000;
/// Pause of a job without a handler, which is handed back for a worker that can run it.
const UNFIT_DELAY_MS: u64 = 5_000;
/// Entries of [`Shared::claims`], each of at most about 600 bytes.
const CLAIMS_MAX: usize = 16 * 1024;
/// Purges of one queue for one command, each of a few seconds.
const PURGES_MAX: usize = 20;
const JOBS_PER_SUBMIT: usize = 1_000;
const HOST_BYTES_MAX: usize = 128;
/// Bytes that are passed on of an error and of a backtrace.
const REPORT_BYTES_MAX: usize = 4 * 1024;

/// The other end of one connection. Its session ends with it.
pub(super) struct Client {
    shared: Arc<Shared>,
    peer: SocketAddr,
    session_id: String,
    session: Arc<Session>,
    worker_id: String,
    host: String,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.shared.service.sessions().end(&self.session_id);
    }
}

impl Client {
    pub async fn open(shared: Arc<Shared>, hello: Hello, peer: SocketAddr) -> Result<Self, Problem> {
        let (session_id, session) = open_session(&shared, peer).await?;
        let worker_id = worker_id(&hello.wid.unwrap_or_default());
        let host = cut(hello.hostname.unwrap_or_default(), HOST_BYTES_MAX);
        Ok(Self { shared, peer, session_id, session, worker_id, host })
    }

    pub fn number(&self) -> ClientNumber {
        self.session.caller.owner.client
    }

    /// Keeps the session alive, or opens another: a change of the registered client's roles, or its removal, counts from the next command.
    pub async fn renew(&mut self) -> Result<(), Problem> {
        let service = &self.shared.service;
        if service.sessions().refresh(&self.session_id, service.now_ms()).is_err() {
            service.sessions().end(&self.session_id);
            (self.session_id, self.session) = open_session(&self.shared, self.peer).await?;
        }
        Ok(())
    }

    /// `gone` resolves when the socket has closed. It ends a `FETCH`; every other command is carried out.
    pub async fn answer(&self, command: Command, gone: impl Future<Output = ()>) -> Result<Reply, Problem> {
        match command {
            Command::Push(job) => self.push(vec![*job]).await?.into_values().next().map_or(Ok(Reply::Ok), Err),
            Command::PushBulk(jobs) => {
                let refused = self.push(jobs).await?;
                let texts: BTreeMap<_, _> = refused.iter().map(|(jid, problem)| (jid, error_text(problem))).collect();
                Ok(Reply::Json(json!(texts).to_string()))
            }
            Command::Fetch(queues) => self.fetch(queues, gone).await,
            Command::Ack(report) => self.report(report, Outcome::Complete).await,
            Command::Fail(report) => self.report(report, Outcome::Fail).await,
            Command::Beat(beat) => self.beat(beat).await,
            Command::Info => self.info().await,
            Command::Flush => {
                for name in self.to_operate(vec!["*".to_owned()]).await? {
                    self.purge(name, true).await?;
                }
                Ok(Reply::Ok)
            }
            Command::Queue(action, names) => {
                for name in self.to_operate(names).await? {
                    match action {
                        QueueAction::Pause => self.pause(name, true).await?,
                        QueueAction::Resume => self.pause(name, false).await?,
                        QueueAction::Remove => self.purge(name, false).await?,
                    }
                }
                Ok(Reply::Ok)
            }
            Command::End => Ok(Reply::Ok),
        }
    }

    async fn ask_once<O: Operation>(&self, request: O) -> Result<O::Answer, Problem> {
        Problem::unless_done(api::call(&self.shared.service, self.session.clone(), request).await?)
    }

    /// For requests that may be sent twice.
    async fn ask<O: Operation>(&self, request: O) -> Result<O::Answer, Problem> {
        Box::pin(self.ask_until(request, |_| true)).await
    }

    /// Asks again, within [`PATIENCE`], after a passing problem or an answer that is not final.
    async fn ask_until<O: Operation>(
        &self,
        request: O,
        is_final: fn(&O::Answer) -> bool,
    ) -> Result<O::Answer, Problem> {
        let until = Instant::now() + PATIENCE;
        loop {
            let answer = self.ask_once(request.clone()).await;
            if answer.as_ref().map_or_else(|problem| !is_passing(problem.code), is_final) || Instant::now() >= until {
                return answer;
            }
            tokio::time::sleep(ASK_AGAIN_AFTER).await;
        }
    }

    /// Returns the jobs that were refused, by `jid`.
    async fn push(&self, pushed: Vec<Pushed>) -> Result<BTreeMap<String, Problem>, Problem> {
        self.session.caller.check(Right::Register)?;
        let mut refused: BTreeMap<String, Problem> = BTreeMap::new();
        let mut by_queue: BTreeMap<QueueName, Vec<proto::NewJob>> = BTreeMap::new();
        for job in pushed {
            let jid = job.jid.clone();
            match self.translate(job) {
                Ok((queue, job)) => by_queue.entry(queue).or_default().push(job),
                Err(problem) => refused.extend([(jid, problem)]),
            }
        }
        for (queue, jobs) in by_queue {
            let mut parts: Vec<&[proto::NewJob]> = jobs.chunks(JOBS_PER_SUBMIT).rev().collect();
            while let Some(part) = parts.pop() {
                let request = proto::SubmitJobsRequest { queue: queue.to_string(), jobs: part.to_vec() };
                match self.ask_until(request, all_are_final).await {
                    Ok(answer) => {
                        for (job, submitted) in part.iter().zip(answer.jobs) {
                            refused
                                .extend(Problem::unless_done(submitted).err().map(|why| (job.dedup_key.clone(), why)));
                        }
                    }
                    // One invalid job keeps all of its request out, so it is singled out by halving.
                    Err(problem) if problem.code == Code::InvalidRequest && part.len() > 1 => {
                        let (first, second) = part.split_at(part.len() / 2);
                        parts.extend([second, first]);
                        tokio::task::yield_now().await;
                    }
                    Err(problem) => refused.extend(part.iter().map(|job| (job.dedup_key.clone(), problem.clone()))),
                }
            }
        }
        Ok(refused)
    }

    fn translate(&self, job: Pushed) -> Result<(QueueName, proto::NewJob), Problem> {
        let service = &self.shared.service;
        let queue: QueueName = job.queue().parse()?;
        let settings = service.queue_settings(self.session.caller.owner.namespace, &queue)?.unwrap_or_default();
        Ok((queue, job.translate(settings.priorities, service.now_ms())?))
    }

    async fn fetch(&self, queues: Vec<String>, gone: impl Future<Output = ()>) -> Result<Reply, Problem> {
        let mut gone = pin!(gone);
        let lease = tokio::select! {
            // First, so that a job that is claimed already is not dropped.
            biased;
            lease = Box::pin(self.poll(queues)) => lease?,
            () = &mut gone => None,
            () = self.shared.stop.cancelled() => None,
        };
        let Some(proto::Lease { job: Some(mut job), token, .. }) = lease else { return Ok(Reply::Nothing) };
        if job.attempt > 1 {
            // For the text of the last failure, without which the job runs all the same.
            job.runs = self.get(&job.job_id, true).await.map(|job| job.runs).unwrap_or_default();
        }
        let claim = Claim { job_id: job.job_id.clone(), token: token.clone() };
        let delay_ms = match (job::fetched(&job), gone.now_or_never()) {
            (Some(json), None) => {
                self.remember(job::jid(&job), claim);
                return Ok(Reply::Job { json, job_id: job.job_id, token });
            }
            (Some(_), Some(())) => None,
            (None, _) => Some(UNFIT_DELAY_MS),
        };
        self.release(claim, delay_ms).await;
        Ok(Reply::Nothing)
    }

    /// Hands back a job that the worker has not got.
    pub async fn release(&self, claim: Claim, delay_ms: Option<u64>) {
        let release = proto::FinishJobRequest { outcome: Outcome::Release.into(), delay_ms, ..Default::default() };
        // If this fails, the lease runs out.
        let _ = self.finish(claim, release).await;
    }

    /// Without a job it takes its whole time, whatever the reason: workers fetch again at once.
    async fn poll(&self, queues: Vec<String>) -> Result<Option<proto::Lease>, Problem> {
        let until = Instant::now() + Duration::from_millis(FETCH_WAIT_MS);
        let worker_id = self.worker_id.clone();
        let request = proto::PollRequest { queues, worker_id, slots: 1, wait_ms: FETCH_WAIT_MS, free: None };
        let lease = unless_passing(self.ask_once(request).await)?.leases.pop();
        if lease.is_none() {
            tokio::time::sleep_until(until).await;
        }
        Ok(lease)
    }

    fn remember(&self, jid: &str, claim: Claim) {
        let mut claims = self.shared.claims.lock();
        if claims.len() >= CLAIMS_MAX {
            claims.clear();
        }
        claims.insert((self.worker_id.clone(), jid.to_owned()), claim);
    }

    async fn report(&self, report: Report, outcome: Outcome) -> Result<Reply, Problem> {
        self.session.caller.check(Right::Work)?;
        let Report { jid, errtype, message, backtrace } = report;
        if jid.is_empty() {
            return Err(Problem::invalid("jid: is empty"));
        }
        let request = proto::FinishJobRequest {
            outcome: outcome.into(),
            error: cut(errtype.into_iter().chain(message).collect::<Vec<_>>().join(": "), REPORT_BYTES_MAX),
            log_tail: cut(backtrace.unwrap_or_default().join("\n"), REPORT_BYTES_MAX).into(),
            ..Default::default()
        };
        let cached = self.shared.claims.lock().remove(&(self.worker_id.clone(), jid.clone()));
        let mut is_repeated = false;
        if let Some(claim) = cached {
            // If that run is over, the worker may have fetched the job again from another node.
            match self.finish(claim, request.clone()).await {
                Ok(answer) if answer.duplicate => is_repeated = true,
                Err(problem) if problem.code == Code::StaleLease => {}
                finished => return finished.map(|_| Reply::Ok),
            }
        }
        match self.look_up(&jid).await? {
            Some(claim) => self.finish(claim, request).await.map(|_| Reply::Ok),
            None if is_repeated => Ok(Reply::Ok),
            None => Err(Problem::stale_lease(format!(
                "job '{jid}' is not reserved for this worker: it is unknown, was reported already, or its reservation has run out"
            ))),
        }
    }

    async fn finish(
        &self,
        claim: Claim,
        request: proto::FinishJobRequest,
    ) -> Result<proto::FinishJobResponse, Problem> {
        self.ask(proto::FinishJobRequest { job_id: claim.job_id, token: claim.token, ..request }).await
    }

    /// This worker's lease on a job, from the replicated state.
    async fn look_up(&self, jid: &str) -> Result<Option<Claim>, Problem> {
        let state = proto::job::State::Running.into();
        let mut request = proto::ListJobsRequest { state, dedup_key: jid.to_owned(), ..Default::default() };
        loop {
            let page = self.ask(request.clone()).await?;
            if let Some(claim) = page.jobs.iter().find_map(|job| self.claim_on(job, jid)) {
                return Ok(Some(claim));
            }
            if page.next_token.is_empty() {
                break;
            }
            request.next_token = page.next_token;
        }
        // A job that was not pushed goes by its own id.
        match self.get(jid, false).await {
            Ok(job) => Ok(self.claim_on(&job, jid)),
            Err(problem) if matches!(problem.code, Code::InvalidRequest | Code::NotFound) => Ok(None),
            Err(problem) => Err(problem),
        }
    }

    fn claim_on(&self, job: &proto::Job, jid: &str) -> Option<Claim> {
        let run = job.runs.first()?;
        let is_ours =
            job::jid(job) == jid && run.state() == proto::run::State::Running && run.worker_id == self.worker_id;
        is_ours.then(|| Claim { job_id: job.job_id.clone(), token: run.token.clone() })
    }

    async fn get(&self, job_id: &str, all_runs: bool) -> Result<proto::Job, Problem> {
        let request = proto::GetJobRequest { job_id: job_id.to_owned(), all_runs, wait_ms: 0 };
        Box::pin(self.shared.service.get_job_for_worker(&self.session, request)).await
    }

    async fn beat(&self, beat: Beat) -> Result<Reply, Problem> {
        let leave = beat.current_state.as_deref() == Some("terminate");
        let load =
            beat.rss_kb.map(|kib| proto::WorkerLoad { memory_bytes: (kib * 1024.0) as u64, ..Default::default() });
        let request = proto::WorkerBeatRequest { worker_id: worker_id(&beat.wid), load, leave, ..Default::default() };
        let answer = match self.ask_once(request.clone()).await {
            Err(problem) if problem.code == Code::NotFound && leave => return Ok(Reply::Ok),
            // Only now, and not at HELLO: registering ends a drain, and a worker opens connections all the time.
            Err(problem) if problem.code == Code::NotFound => {
                let profile = proto::WorkerProfile {
                    version: "faktory".to_owned(),
                    host: self.host.clone(),
                    beat_interval_ms: BEAT_INTERVAL_MS,
                    ..Default::default()
                };
                self.ask_once(proto::WorkerBeatRequest { profile: Some(profile), ..request }).await
            }
            answer => answer,
        };
        let answer = unless_passing(answer)?;
        let state = match answer.state() {
            proto::worker::State::Draining if answer.terminate => "terminate",
            proto::worker::State::Draining => "quiet",
            proto::worker::State::Active | proto::worker::State::Dead => return Ok(Reply::Ok),
        };
        // The specification shows a simple string here, which pyfaktory would ignore.
        Ok(Reply::Json(json!({ "state": state }).to_string()))
    }

    async fn info(&self) -> Result<Reply, Problem> {
        let queues = self.ask(proto::ListQueuesRequest::default()).await?.queues;
        let counts = queues.iter().map(|queue| (&queue.name, queue.counts.unwrap_or_default()));
        let sum = |count: fn(proto::QueueCounts) -> u64| counts.clone().map(|(_, of)| count(of)).sum::<u64>();
        let waiting: BTreeMap<_, _> = counts.clone().map(|(name, of)| (name, of.waiting)).collect();
        let Shared { service, started, commands, .. } = &*self.shared;
        let now = format_instant(service.now_ms());
        let info = json!({
            "now": now,
            "server_utc_time": format!("{} UTC", now.get(11..19).unwrap_or_default()),
            "faktory": {
                "queues": waiting,
                "total_queues": queues.len(),
                "total_enqueued": sum(|of| of.waiting),
                "total_processed": sum(|of| of.succeeded + of.failed),
                "total_failures": sum(|of| of.failed),
                "tasks": { "Busy": { "size": sum(|of| of.running) }, "Dead": { "size": sum(|of| of.failed) } },
            },
            "server": {
                "description": "Boomerang",
                "faktory_version": env!("CARGO_PKG_VERSION"),
                "uptime": started.elapsed().as_secs(),
                "connections": service.metrics().connections.get(),
                "command_count": commands.load(Ordering::Relaxed),
                "used_memory_mb": 0,
            },
        });
        Ok(Reply::Json(info.to_string()))
    }

    /// The queues that these names stand for, if the client may operate queues.
    async fn to_operate(&self, names: Vec<String>) -> Result<Vec<String>, Problem> {
        self.session.caller.check(Right::Operate)?;
        if names != ["*"] {
            return Ok(names);
        }
        let all = self.ask(proto::ListQueuesRequest::default()).await?.queues;
        Ok(all.into_iter().map(|queue| queue.name).collect())
    }

    async fn pause(&self, name: String, paused: bool) -> Result<(), Problem> {
        let settings = Some(proto::QueueSettings { paused: Some(paused), ..Default::default() });
        self.ask(proto::PutQueueRequest { name, settings }).await.map(drop)
    }

    async fn purge(&self, name: String, everything: bool) -> Result<(), Problem> {
        for _ in 0..PURGES_MAX {
            match self.ask(proto::PurgeQueueRequest { name: name.clone(), everything }).await {
                Ok(answer) if answer.more => {}
                Err(problem) if problem.code != Code::NotFound => return Err(problem),
                _ => return Ok(()),
            }
        }
        Err(Problem::maybe_done(format!("queue '{name}' is not empty yet; send the command again")))
    }
}

/// The secret vouches for the client's name as a certificate does.
async fn open_session(shared: &Shared, address: SocketAddr) -> Result<(String, Arc<Session>), Problem> {
    let Shared { service, settings, .. } = shared;
    let client = &settings.client;
    let from = Origin { address, certified: Some(Certified { client: client.clone(), expires_at_ms: InstantMs::MAX }) };
    let namespace = settings.namespace.as_ref().map(ToString::to_string).unwrap_or_default();
    let handshake = proto::AuthHandshake { namespace, protocol: PROTOCOL, ..Default::default() };
    let opened = authenticate(service.login(), handshake, &from).await.map_err(|problem| match problem.code {
        Code::Unauthorized => Problem::unauthorized(format!(
            "client '{client}' of --faktory-client is not registered, or has no role in its namespace"
        )),
        _ => problem,
    })?;
    let session = service.sessions().get(&opened.session_id, service.now_ms())?;
    Ok((opened.session_id, session))
}

/// A `wid` may be any text; one that is no id of ours goes by its hash.
fn worker_id(wid: &str) -> String {
    match wid.parse::<WorkerId>() {
        Ok(_) => wid.to_owned(),
        Err(_) => format!("faktory-{}", HEXLOWER.encode(&Sha256::digest(wid)[..12])),
    }
}

fn is_passing(code: Code) -> bool {
    matches!(code, Code::NotLeader | Code::MaybeDone | Code::Overloaded)
}

/// An empty answer in place of a passing problem.
fn unless_passing<A: Default>(answer: Result<A, Problem>) -> Result<A, Problem> {
    answer.or_else(|problem| if is_passing(problem.code) { Ok(A::default()) } else { Err(problem) })
}

fn all_are_final(answer: &proto::SubmitJobsResponse) -> bool {
    !answer.jobs.iter().any(|job| Code::of(&job.verdict()).is_some_and(is_passing))
}
