//! Executes the commands of an authenticated Faktory connection.
//!
//! Several Faktory worker libraries exit on the first error, and none expects leader elections.
//! Transient errors are therefore retried briefly. `FETCH` and `BEAT` do not report transient
//! errors at all, because workers repeat these commands anyway. An isolated node is the exception:
//! it rejects the next command and closes the connection, so that the client can try another node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_base::budget::Holder;
use boomerang_base::certs::contents::CertIdentity;
use boomerang_core::time_format::format_instant;
use boomerang_core::truncate_utf8;
use boomerang_core::{InstantMs, Permission, QueueName, WorkerId};
use boomerang_service::api;
use boomerang_service::auth::Origin;
use boomerang_service::auth::sessions::Session;
use boomerang_service::login::handshake::{SessionOptions, authenticate};
use boomerang_service::problem::Problem;
use boomerang_wire::operations::Request as Operation;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::{PROTOCOL, proto};
use data_encoding::HEXLOWER;
use futures::FutureExt;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::command::{Beat, Command, Hello, QueueAction, Report};
use super::framing::{Reply, error_text};
use super::job::{self, PushedJob};
use super::{Claim, Shared};

/// How long a `FETCH` waits for a job.
const FETCH_WAIT_MS: u64 = 2_000;
/// How long to retry transient errors. Longer than an election, and shorter than the clients'
/// five-second timeout.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The heartbeat interval registered for Faktory workers. A worker is marked dead after three
/// intervals without a heartbeat. That is one minute, which matches the protocol's deadline for a
/// `BEAT`.
const BEAT_INTERVAL_MS: u64 = 20_000;
/// Delay before a job without a handler is offered again. Faktory workers cannot run such a job, so
/// it is released for a Boomerang worker to claim.
const NO_HANDLER_DELAY_MS: u64 = 5_000;
/// Maximum number of entries in [`Shared::claims`]. Each takes up to about 600 bytes.
const CLAIMS_MAX: usize = 16 * 1024;
/// Maximum number of purge requests that one command sends for each queue. Each request can take a
/// few seconds.
const PURGES_MAX: usize = 20;
const JOBS_PER_SUBMIT: usize = 1_000;
const HOST_BYTES_MAX: usize = 128;
/// A reported error and its backtrace are each truncated to this size.
const REPORT_BYTES_MAX: usize = 8 * 1024;

/// The authenticated client of one connection. Dropping it ends its session.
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
        self.shared.service.sessions().revoke(&self.session_id);
    }
}

impl Client {
    pub async fn open(
        shared: Arc<Shared>,
        hello: Hello,
        peer: SocketAddr,
    ) -> Result<Self, Problem> {
        let (session_id, session) = open_session(&shared, peer).await?;
        let worker_id = worker_id(&hello.wid.unwrap_or_default());
        let host = truncate_utf8(hello.hostname.unwrap_or_default(), HOST_BYTES_MAX);
        Ok(Self { shared, peer, session_id, session, worker_id, host })
    }

    pub fn holder(&self) -> Holder {
        self.session.caller.holder()
    }

    /// Refreshes the session, or opens a new one if it has ended. Removing the registered client or
    /// changing its roles ends the session, so either change takes effect on the next command.
    pub async fn renew(&mut self) -> Result<(), Problem> {
        let service = &self.shared.service;
        if service.sessions().refresh(&self.session_id, service.real_ms()).is_err() {
            service.sessions().revoke(&self.session_id);
            (self.session_id, self.session) = open_session(&self.shared, self.peer).await?;
        }
        Ok(())
    }

    /// Executes a command. `closed` resolves when the socket closes, which cancels a `FETCH`; all
    /// other commands run to completion.
    pub async fn execute(
        &self,
        command: Command,
        closed: impl Future<Output = ()>,
    ) -> Result<Reply, Problem> {
        match command {
            Command::Push(job) => {
                self.push(vec![*job]).await?.into_values().next().map_or(Ok(Reply::Ok), Err)
            }
            Command::PushBulk(jobs) => {
                let rejected = self.push(jobs).await?;
                let errors: BTreeMap<_, _> =
                    rejected.iter().map(|(jid, problem)| (jid, error_text(problem))).collect();
                Ok(Reply::Json(json!(errors).to_string()))
            }
            Command::Fetch(queues) => self.fetch(queues, closed).await,
            Command::Ack(report) => self.report(report, Outcome::Complete).await,
            Command::Fail(report) => self.report(report, Outcome::Fail).await,
            Command::Beat(beat) => self.beat(beat).await,
            Command::Info => self.info().await,
            Command::Flush => {
                for name in self.resolve_queues(vec!["*".to_owned()]).await? {
                    self.purge(name, true).await?;
                }
                Ok(Reply::Ok)
            }
            Command::Queue(action, names) => {
                for name in self.resolve_queues(names).await? {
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

    async fn call_once<O: Operation>(&self, request: O) -> Result<O::Response, Problem> {
        Problem::check_response(
            api::call(&self.shared.service, self.session.clone(), request).await?,
        )
    }

    /// Retries transient errors. The request must be idempotent.
    async fn call<O: Operation>(&self, request: O) -> Result<O::Response, Problem> {
        Box::pin(self.call_until(request, |_| true)).await
    }

    /// Retries for up to [`RETRY_TIMEOUT`] after a transient error or a response for which
    /// `is_final` returns false.
    async fn call_until<O: Operation>(
        &self,
        request: O,
        is_final: fn(&O::Response) -> bool,
    ) -> Result<O::Response, Problem> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let response = self.call_once(request.clone()).await;
            let is_done =
                response.as_ref().map_or_else(|problem| !problem.code.is_transient(), is_final);
            if is_done
                || Instant::now() >= deadline
                || self.shared.service.router().check_quorum().is_err()
            {
                return response;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Submits the jobs and returns the errors of the rejected ones, keyed by `jid`.
    async fn push(&self, pushed: Vec<PushedJob>) -> Result<BTreeMap<String, Problem>, Problem> {
        self.session.caller.check(Permission::Create)?;
        let mut rejected: BTreeMap<String, Problem> = BTreeMap::new();
        let mut by_queue: BTreeMap<QueueName, Vec<proto::NewJob>> = BTreeMap::new();
        for job in pushed {
            let jid = job.jid.clone();
            match self.translate(job) {
                Ok((queue, job)) => by_queue.entry(queue).or_default().push(job),
                Err(problem) => rejected.extend([(jid, problem)]),
            }
        }
        for (queue, jobs) in by_queue {
            let mut batches: Vec<&[proto::NewJob]> = jobs.chunks(JOBS_PER_SUBMIT).rev().collect();
            while let Some(batch) = batches.pop() {
                let request =
                    proto::CreateJobsRequest { queue: queue.to_string(), jobs: batch.to_vec() };
                match self.call_until(request, all_are_final).await {
                    Ok(response) => {
                        for (job, submitted) in batch.iter().zip(response.jobs) {
                            rejected.extend(
                                Problem::check_response(submitted)
                                    .err()
                                    .map(|error| (job.idempotency_key.clone(), error)),
                            );
                        }
                    }
                    // One invalid job fails the whole batch, so bisect to isolate it.
                    Err(problem) if problem.code == Code::InvalidRequest && batch.len() > 1 => {
                        let (first, second) = batch.split_at(batch.len() / 2);
                        batches.extend([second, first]);
                        tokio::task::yield_now().await;
                    }
                    Err(problem) => rejected.extend(
                        batch.iter().map(|job| (job.idempotency_key.clone(), problem.clone())),
                    ),
                }
            }
        }
        Ok(rejected)
    }

    fn translate(&self, job: PushedJob) -> Result<(QueueName, proto::NewJob), Problem> {
        let service = &self.shared.service;
        let queue: QueueName = job.queue().parse()?;
        let settings = service
            .queue_settings(self.session.caller.owner.namespace, &queue)?
            .unwrap_or_default();
        Ok((queue, job.translate(settings.priorities, service.now_ms())?))
    }

    async fn fetch(
        &self,
        queues: Vec<String>,
        closed: impl Future<Output = ()>,
    ) -> Result<Reply, Problem> {
        let mut closed = pin!(closed);
        let lease = tokio::select! {
            // Check this branch first, so that a job that is already claimed is not dropped when
            // the socket closes at the same time.
            biased;
            lease = Box::pin(self.poll(queues)) => lease?,
            () = &mut closed => None,
            () = self.shared.stop.cancelled() => None,
        };
        let Some(proto::Lease { job: Some(mut job), token, .. }) = lease else {
            return Ok(Reply::NoJob);
        };
        if job.attempt > 1 {
            // Best effort: the attempts are needed only for the previous failure's message.
            job.attempts =
                self.get(&job.job_id, true).await.map(|job| job.attempts).unwrap_or_default();
        }
        let claim = Claim { job_id: job.job_id.clone(), token };
        let delay_ms = match (job::encode_fetched(&job), closed.now_or_never()) {
            (Some(json), None) => {
                self.cache_claim(job::jid(&job), claim.clone());
                return Ok(Reply::Job { json, claim });
            }
            // The socket has closed.
            (Some(_), Some(())) => None,
            (None, _) => Some(NO_HANDLER_DELAY_MS),
        };
        self.release(claim, delay_ms).await;
        Ok(Reply::NoJob)
    }

    /// Releases a job that was claimed but not delivered to the worker.
    pub async fn release(&self, claim: Claim, delay_ms: Option<u64>) {
        let release = proto::FinishJobRequest {
            outcome: Outcome::Release.into(),
            delay_ms,
            ..Default::default()
        };
        // If this fails, the lease eventually expires.
        let _ = self.finish(claim, release).await;
    }

    /// Polls for one job. If there is none, this takes the full `FETCH_WAIT_MS`, even after a
    /// transient error. Workers fetch again immediately, so returning early would make them
    /// busy-loop. An isolated node does return early, because it rejects the next `FETCH`.
    async fn poll(&self, queues: Vec<String>) -> Result<Option<proto::Lease>, Problem> {
        let deadline = Instant::now() + Duration::from_millis(FETCH_WAIT_MS);
        let worker_id = self.worker_id.clone();
        let request = proto::PollQueuesRequest {
            queues,
            worker_id,
            slots: 1,
            wait_ms: FETCH_WAIT_MS,
            free: None,
            prefetch: false,
        };
        let lease = default_if_transient(self.call_once(request).await)?.leases.pop();
        if lease.is_none() && self.shared.service.router().check_quorum().is_ok() {
            tokio::time::sleep_until(deadline).await;
        }
        Ok(lease)
    }

    fn cache_claim(&self, jid: &str, claim: Claim) {
        let mut claims = self.shared.claims.lock();
        if claims.len() >= CLAIMS_MAX {
            claims.clear();
        }
        claims.insert((self.worker_id.clone(), jid.to_owned()), claim);
    }

    async fn report(&self, report: Report, outcome: Outcome) -> Result<Reply, Problem> {
        self.session.caller.check(Permission::Work)?;
        let Report { jid, errtype, message, backtrace } = report;
        if jid.is_empty() {
            return Err(Problem::invalid("jid", "must not be empty"));
        }
        let request = proto::FinishJobRequest {
            outcome: outcome.into(),
            error: truncate_utf8(
                errtype.into_iter().chain(message).collect::<Vec<_>>().join(": "),
                REPORT_BYTES_MAX,
            ),
            stack: truncate_utf8(backtrace.unwrap_or_default().join("\n"), REPORT_BYTES_MAX),
            ..Default::default()
        };
        let cached = self.shared.claims.lock().remove(&(self.worker_id.clone(), jid.clone()));
        let mut is_duplicate = false;
        if let Some(claim) = cached {
            // If the cached attempt has ended, the worker may have fetched the job again through
            // another node, so fall through and look for a newer lease.
            match self.finish(claim, request.clone()).await {
                Ok(response) if response.duplicate => is_duplicate = true,
                Err(problem) if problem.code == Code::StaleLease => {}
                result => return result.map(|_| Reply::Ok),
            }
        }
        match self.find_claim(&jid).await? {
            Some(claim) => self.finish(claim, request).await.map(|_| Reply::Ok),
            None if is_duplicate => Ok(Reply::Ok),
            None => Err(Problem::stale_lease(format!(
                "job '{jid}' is not reserved for this worker: it is unknown, was already \
                 reported, or its reservation expired"
            ))),
        }
    }

    async fn finish(
        &self,
        claim: Claim,
        request: proto::FinishJobRequest,
    ) -> Result<proto::FinishJobResponse, Problem> {
        self.call(proto::FinishJobRequest { job_id: claim.job_id, token: claim.token, ..request })
            .await
    }

    /// Finds this worker's lease on a job in the replicated state.
    async fn find_claim(&self, jid: &str) -> Result<Option<Claim>, Problem> {
        let state = proto::job::State::Running.into();
        let mut request =
            proto::ListJobsRequest { state, idempotency_key: jid.to_owned(), ..Default::default() };
        loop {
            let page = self.call(request.clone()).await?;
            if let Some(claim) = page.jobs.iter().find_map(|job| self.own_claim(job, jid)) {
                return Ok(Some(claim));
            }
            if page.next_token.is_empty() {
                break;
            }
            request.next_token = page.next_token;
        }
        // If the job was not submitted with `PUSH`, its `jid` is its job ID.
        match self.get(jid, false).await {
            Ok(job) => Ok(self.own_claim(&job, jid)),
            Err(problem) if matches!(problem.code, Code::InvalidRequest | Code::NotFound) => {
                Ok(None)
            }
            Err(problem) => Err(problem),
        }
    }

    fn own_claim(&self, job: &proto::Job, jid: &str) -> Option<Claim> {
        let latest = job.attempts.first()?;
        let is_ours = job::jid(job) == jid
            && latest.state() == proto::job_attempt::State::Running
            && latest.worker_id == self.worker_id;
        is_ours.then(|| Claim { job_id: job.job_id.clone(), token: latest.token.clone() })
    }

    async fn get(&self, job_id: &str, all_attempts: bool) -> Result<proto::Job, Problem> {
        let request = proto::GetJobRequest { job_id: job_id.to_owned(), all_attempts, wait_ms: 0 };
        Box::pin(self.shared.service.get_job_for_worker(&self.session, request)).await
    }

    async fn beat(&self, beat: Beat) -> Result<Reply, Problem> {
        let leave = beat.current_state.as_deref() == Some("terminate");
        let load = beat.rss_kb.map(|kib| proto::WorkerLoad {
            memory_bytes: (kib * 1024.0) as u64,
            ..Default::default()
        });
        let request = proto::HeartbeatWorkerRequest {
            worker_id: worker_id(&beat.wid),
            load,
            leave,
            ..Default::default()
        };
        let response = match self.call_once(request.clone()).await {
            Err(problem) if problem.code == Code::NotFound && leave => return Ok(Reply::Ok),
            // Register the worker here rather than at `HELLO`. Workers send `HELLO` on every new
            // connection, and registering resets the draining state, so each new connection would
            // cancel a drain.
            Err(problem) if problem.code == Code::NotFound => {
                let profile = proto::WorkerProfile {
                    version: "faktory".to_owned(),
                    host: self.host.clone(),
                    heartbeat_interval_ms: BEAT_INTERVAL_MS,
                    full_leases: true,
                    ..Default::default()
                };
                self.call_once(proto::HeartbeatWorkerRequest { profile: Some(profile), ..request })
                    .await
            }
            response => response,
        };
        let response = default_if_transient(response)?;
        let state = match response.state() {
            proto::worker::State::Draining if response.terminate => "terminate",
            proto::worker::State::Draining => "quiet",
            proto::worker::State::Active | proto::worker::State::Dead => return Ok(Reply::Ok),
        };
        // Send a RESP bulk string. The specification calls for a simple string here, but the
        // pyfaktory client would ignore one.
        Ok(Reply::Json(json!({ "state": state }).to_string()))
    }

    async fn info(&self) -> Result<Reply, Problem> {
        let queues = self.call(proto::ListQueuesRequest::default()).await?.queues;
        let counts = queues.iter().map(|queue| (&queue.name, queue.counts.unwrap_or_default()));
        let sum = |count: fn(proto::QueueCounts) -> u64| {
            counts.clone().map(|(_, stats)| count(stats)).sum::<u64>()
        };
        let waiting: BTreeMap<_, _> =
            counts.clone().map(|(name, stats)| (name, stats.pending)).collect();
        let Shared { service, started, commands, .. } = &*self.shared;
        let now = format_instant(service.now_ms());
        let info = json!({
            "now": now,
            "server_utc_time": format!("{} UTC", now.get(11..19).unwrap_or_default()),
            "faktory": {
                "queues": waiting,
                "total_queues": queues.len(),
                "total_enqueued": sum(|stats| stats.pending),
                "total_processed": sum(|stats| stats.succeeded + stats.failed),
                "total_failures": sum(|stats| stats.failed),
                "tasks": { "Busy": { "size": sum(|stats| stats.running) }, "Dead": { "size": sum(|stats| stats.failed) } },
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

    /// Checks the `Operate` permission and expands `*` to all queue names.
    async fn resolve_queues(&self, names: Vec<String>) -> Result<Vec<String>, Problem> {
        self.session.caller.check(Permission::Operate)?;
        if names != ["*"] {
            return Ok(names);
        }
        let all = self.call(proto::ListQueuesRequest::default()).await?.queues;
        Ok(all.into_iter().map(|queue| queue.name).collect())
    }

    async fn pause(&self, name: String, paused: bool) -> Result<(), Problem> {
        let settings = Some(proto::QueueSettings { paused: Some(paused), ..Default::default() });
        self.call(proto::PutQueueRequest { name, settings, ..Default::default() }).await.map(drop)
    }

    async fn purge(&self, name: String, everything: bool) -> Result<(), Problem> {
        for _ in 0..PURGES_MAX {
            match self.call(proto::PurgeQueueRequest { name: name.clone(), everything }).await {
                Ok(response) if response.more => {}
                Err(problem) if problem.code != Code::NotFound => return Err(problem),
                _ => return Ok(()),
            }
        }
        Err(Problem::maybe_done(format!("queue '{name}' is not empty yet; send the command again")))
    }
}

/// Opens a session for `--faktory-client`. The connection has already passed the shared secret
/// check, so it is treated as if it had presented that client's certificate.
async fn open_session(
    shared: &Shared,
    address: SocketAddr,
) -> Result<(String, Arc<Session>), Problem> {
    let Shared { service, settings, .. } = shared;
    let client = &settings.client;
    let origin = Origin {
        address,
        cert_identity: Some(CertIdentity {
            client: client.clone(),
            expires_at_ms: InstantMs::MAX,
            status: None,
        }),
    };
    let namespace = settings.namespace.to_string();
    let handshake = proto::AuthHandshake { namespace, protocol: PROTOCOL, ..Default::default() };
    let login = authenticate(service.login(), handshake, &origin, SessionOptions::default())
        .await
        .map_err(|problem| match problem.code {
            Code::Unauthorized => Problem::unauthorized(format!(
                "client '{client}' of --faktory-client is not registered, or has no role in \
                 --faktory-namespace '{}'",
                settings.namespace
            )),
            _ => problem,
        })?;
    let session = service.sessions().get(&login.session_id, service.real_ms())?;
    Ok((login.session_id, session))
}

/// Maps a `wid` (Faktory's worker ID, which can be any string) to a Boomerang worker ID. A `wid`
/// that is not a valid worker ID is hashed.
fn worker_id(wid: &str) -> String {
    match wid.parse::<WorkerId>() {
        Ok(_) => wid.to_owned(),
        Err(_) => format!("faktory-{}", HEXLOWER.encode(&Sha256::digest(wid)[..12])),
    }
}

/// Replaces a transient error with an empty response.
fn default_if_transient<A: Default>(response: Result<A, Problem>) -> Result<A, Problem> {
    response.or_else(
        |problem| if problem.code.is_transient() { Ok(A::default()) } else { Err(problem) },
    )
}

/// Whether no job in the batch failed with a transient error.
fn all_are_final(response: &proto::CreateJobsResponse) -> bool {
    !response
        .jobs
        .iter()
        .any(|job| Code::from_status(&job.response_status()).is_some_and(Code::is_transient))
}
