//! What workers do. They know neither leases nor tokens, and take nothing but `200` for success.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::times::Instant;
use boomerang_service::problem::Problem;
use boomerang_task::WorkerId;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::{
    AppendLogRequest, FinishJobRequest, HeartbeatRequest, ListJobsRequest, PollRequest, WorkerBeatRequest, job, run,
};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::model::{Job, RECURRING_ID, Run, id_of, last_run, meaning, packed, tail, was_handed_out};
use super::recurring;
use super::requests::{Body, Caller, Id, QUEUE, Wrong, parse_body, required};
use crate::rest::Rest;
use crate::rest::error::Failure;
use crate::rest::json::{Path, ok};

/// Most open runs of one worker that are looked up; the leases of others run out.
const OPEN_RUNS_MAX: usize = 256;
/// These four are the limits of the messages.
const RESULT_BYTES_MAX: usize = 64 * 1024;
const PROGRESS_BYTES_MAX: usize = 4 * 1024;
const TAIL_BYTES_MAX: usize = 4 * 1024;
const APPEND_BYTES_MAX: usize = 256 * 1024;
/// Longest time for which storing the whole log holds up a report.
const APPEND_WITHIN: Duration = Duration::from_secs(3);
/// Size above which a report ends its job as failed.
const REPORT_BYTES_MAX: usize = 32 << 20;
/// Reports above the frame limit that a node holds at a time; others wait.
const LARGE_REPORTS_MAX: usize = 4;
/// Time for the body of a report, including that wait.
const REPORT_WITHIN: Duration = Duration::from_secs(60);
/// Age at which a run that was not handed out is released; a younger one may belong to a `next` that is under way.
const HANDED_OUT_WITHIN_MS: u64 = 15_000;

/// Checked here, because in a filter an empty id would name the jobs of all workers.
fn worker_id(given: Option<String>, missing: &str) -> Result<String, Failure> {
    Ok(required(given, missing)?.parse::<WorkerId>().map_err(Problem::from)?.to_string())
}

/// The jobs that a worker has, each with its open run.
async fn open_runs(caller: &Caller, worker_id: &str) -> Result<Vec<(proto::Run, proto::Job)>, Failure> {
    let filter =
        ListJobsRequest { state: job::State::Running.into(), worker_id: worker_id.to_owned(), ..Default::default() };
    let jobs = caller.jobs(filter, 0, OPEN_RUNS_MAX).await?;
    Ok(jobs.into_iter().filter_map(|job| Some((last_run(&job)?, job))).collect())
}

/// A run that has ended since it was looked up needs nothing more.
fn unless_stale<T>(answer: Result<T, Failure>) -> Result<(), Failure> {
    match answer {
        Err(failure) if failure.code() != Code::StaleLease => Err(failure),
        _ => Ok(()),
    }
}

fn failing(job_id: String, token: String, error: &str) -> FinishJobRequest {
    FinishJobRequest { job_id, token, outcome: Outcome::Fail.into(), error: error.to_owned(), ..Default::default() }
}

fn releasing(job_id: String, token: String) -> FinishJobRequest {
    FinishJobRequest { job_id, token, outcome: Outcome::Release.into(), ..Default::default() }
}

#[derive(Deserialize)]
pub(super) struct Member {
    worker_id: Option<String>,
    /// Another name for `worker_id`.
    id: Option<String>,
    hostname: Option<String>,
}

impl Member {
    fn registration(self) -> Result<WorkerBeatRequest, Failure> {
        let (host, queues) = (self.hostname.unwrap_or_default(), vec![QUEUE.to_owned()]);
        let profile = Some(proto::WorkerProfile { host, queues, slots: 1, ..Default::default() });
        let worker_id = worker_id(self.worker_id.or(self.id), "Worker ID is required")?;
        Ok(WorkerBeatRequest { worker_id, profile, ..Default::default() })
    }
}

pub(super) async fn register(
    caller: Caller,
    State(rest): State<Rest>,
    Body(member): Body<Member>,
) -> Result<Response, Wrong> {
    let registration = member.registration()?;
    let worker_id = registration.worker_id.clone();
    caller.insist(registration).await?;
    // The new process knows nothing of these, and its heartbeats would keep them open.
    for (run, job) in open_runs(&caller, &worker_id).await? {
        unless_stale(caller.insist(failing(job.job_id, run.token, "the worker has started anew")).await)?;
    }
    let now = Instant(rest.service.now_ms());
    Ok(ok(&json!({"worker_id": worker_id, "status": "active", "last_seen": now, "registered_at": now})))
}

pub(super) async fn heartbeat(
    caller: Caller,
    State(rest): State<Rest>,
    Body(member): Body<Member>,
) -> Result<Response, Wrong> {
    let registration = member.registration()?;
    let worker_id = registration.worker_id.clone();
    let mut releases = Vec::new();
    let (mut load, mut beats) = (proto::WorkerLoad::default(), Vec::new());
    for (run, job) in open_runs(&caller, &worker_id).await? {
        if was_handed_out(&run.token, &job.progress) {
            load.job_ids.push(job.job_id.clone());
            beats.push(caller.insist(HeartbeatRequest { job_id: job.job_id, token: run.token, progress: None }));
        } else if rest.service.now_ms().saturating_sub(run.started_ms) > HANDED_OUT_WITHIN_MS {
            releases.push(caller.insist(releasing(job.job_id, run.token)));
        }
    }
    join_all(beats).await.into_iter().try_for_each(unless_stale)?;
    join_all(releases).await.into_iter().try_for_each(unless_stale)?;
    let registration = WorkerBeatRequest { load: Some(load), ..registration };
    match caller.insist(WorkerBeatRequest { profile: None, ..registration.clone() }).await {
        // It was forgotten, and would not register again by itself.
        Err(failure) if failure.code() == Code::NotFound => caller.insist(registration).await?,
        beaten => beaten?,
    };
    Ok(ok(&json!({"status": "ok"})))
}

pub(super) async fn next(
    caller: Caller,
    headers: HeaderMap,
    worker: Result<Path<String>, Failure>,
) -> Result<Response, Wrong> {
    // This GET changes something, so an image on a foreign page must not send it with credentials that the browser knows.
    if headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site" || site == "same-site") {
        return Err(Failure::from(Problem::unauthorized("a page of another site has sent this")).into());
    }
    let poll = PollRequest { queues: vec![QUEUE.to_owned()], worker_id: worker?.0, slots: 1, ..Default::default() };
    let lease = caller.0.ask(poll).await?.leases.pop();
    let mut shown = json!({"job": null});
    if let Some(proto::Lease { job: Some(job), token, .. }) = lease {
        match Job::of(&job) {
            Some(claimed) => {
                // A poll that fails may claim all the same, even later. Only this mark tells such a run from the worker's others.
                let progress = Some(packed(&token, "", PROGRESS_BYTES_MAX));
                let mark = HeartbeatRequest { job_id: job.job_id.clone(), token: token.clone(), progress };
                if caller.insist(mark).await.is_ok() {
                    shown = json!({"job": claimed});
                } else {
                    unless_stale(caller.insist(releasing(job.job_id, token)).await)?;
                }
            }
            None => {
                let why = "a worker of --compat-jobs cannot run a job without an integer id and a line for the shell";
                unless_stale(caller.insist(failing(job.job_id, token, why)).await)?;
            }
        }
    }
    Ok(([(CACHE_CONTROL, "no-store")], ok(&shown)).into_response())
}

#[derive(Deserialize)]
struct Report {
    worker_id: Option<String>,
    status: Option<String>,
    logs: Option<String>,
    exit_code: Option<i32>,
}

/// A node's room for reports above the frame limit.
#[derive(Clone)]
pub(super) struct LargeReports(Arc<Semaphore>);

impl Default for LargeReports {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(LARGE_REPORTS_MAX)))
    }
}

/// The id and token of a job's open run. A heartbeat proves that the caller's client has claimed it.
async fn own_run(caller: &Caller, id: i64) -> Result<(String, String), Failure> {
    let running = || ListJobsRequest { state: job::State::Running.into(), ..Default::default() };
    let mut found = caller.jobs(ListJobsRequest { dedup_key: id.to_string(), ..running() }, 0, 1).await?;
    if found.is_empty() {
        let labels = [(RECURRING_ID.to_owned(), id.to_string())].into();
        found = caller.jobs(ListJobsRequest { labels, ..running() }, 0, 1).await?;
    }
    let found = found.pop().and_then(|job| Some((job.job_id, job.runs.first()?.token.clone())));
    let (job_id, token) = found.ok_or_else(|| Problem::stale_lease(format!("job {id} has no open run")))?;
    caller.insist(HeartbeatRequest { job_id: job_id.clone(), token: token.clone(), progress: None }).await?;
    Ok((job_id, token))
}

/// A report on job `id`, with the room that it takes if it has more than `small_bytes`.
async fn read_report(
    caller: &Caller,
    id: i64,
    body: axum::body::Body,
    small_bytes: usize,
    room: LargeReports,
) -> Result<(Report, Option<OwnedSemaphorePermit>), Failure> {
    let (mut chunks, mut bytes, mut permit) = (body.into_data_stream(), Vec::<u8>::new(), None);
    let bytes_max = REPORT_BYTES_MAX.max(small_bytes);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| Failure::invalid("the body broke off"))?;
        let length = bytes.len() + chunk.len();
        if length > bytes_max {
            // The command has run, and another run would only end in the same way.
            let why = format!("the report has more than {bytes_max} bytes, so its outcome is not known");
            let (job_id, token) = own_run(caller, id).await?;
            caller.insist(FinishJobRequest { permanent: true, ..failing(job_id, token, &why) }).await?;
            return Err(Failure::invalid(why).with_status(StatusCode::PAYLOAD_TOO_LARGE));
        }
        if length > small_bytes && permit.is_none() {
            own_run(caller, id).await?;
            permit = room.0.clone().acquire_owned().await.ok();
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok((parse_body(&bytes)?, permit))
}

/// The open run that a report is about, and its job.
async fn reported_run(caller: &Caller, id: i64, worker_id: &str) -> Result<(proto::Run, proto::Job), Failure> {
    let found = open_runs(caller, worker_id).await?.into_iter().find(|(_, job)| id_of(job) == Some(id));
    if let Some(found) = found {
        return Ok(found);
    }
    Err(match Box::pin(recurring::or_single(caller, id)).await {
        Ok(_) => Problem::stale_lease(format!("worker '{worker_id}' has no open run of job {id}")).into(),
        Err(failure) if failure.code() == Code::NotFound => Problem::new(Code::NotFound, "Job run not found").into(),
        Err(failure) => failure,
    })
}

async fn append_log(caller: &Caller, job_id: &str, token: &str, logs: &str) -> Result<(), Failure> {
    for (number, data) in logs.as_bytes().chunks(APPEND_BYTES_MAX).enumerate() {
        let chunks = vec![proto::LogChunk { data: Bytes::copy_from_slice(data), stderr: false }];
        let offset = (number * APPEND_BYTES_MAX) as u64;
        caller.insist(AppendLogRequest { job_id: job_id.to_owned(), token: token.to_owned(), offset, chunks }).await?;
    }
    Ok(())
}

pub(super) async fn report(
    caller: Caller,
    State(rest): State<Rest>,
    Id(id): Id,
    Extension(room): Extension<LargeReports>,
    body: axum::body::Body,
) -> Result<Response, Wrong> {
    let read =
        timeout(REPORT_WITHIN, Box::pin(read_report(&caller, id, body, rest.service.frame_bytes_max(), room))).await;
    let (report, _permit) =
        read.map_err(|_| Failure::invalid(format!("the body did not come within {REPORT_WITHIN:?}")))??;
    let missing = "Worker ID and status are required";
    let (worker_id, status) = (worker_id(report.worker_id, missing)?, required(report.status, missing)?);
    let (state, status) = match (meaning(&status), report.exit_code) {
        (Some(state), _) => (state, status),
        (None, Some(0)) => (run::State::Succeeded, "success".to_owned()),
        (None, Some(_)) => (run::State::Failed, "failed".to_owned()),
        (None, None) => return Err(Failure::invalid("status: must be running, success, failed or cancelled").into()),
    };
    let (logs, exit_code) = (report.logs.unwrap_or_default(), report.exit_code);
    let (run, mut job) = reported_run(&caller, id, &worker_id).await?;
    let (job_id, token) = (job.job_id.clone(), run.token.clone());
    if state == run::State::Running {
        let progress = (!logs.is_empty()).then(|| packed(&token, &logs, PROGRESS_BYTES_MAX));
        caller.insist(HeartbeatRequest { job_id, token, progress: progress.clone() }).await?;
        job.progress = progress.unwrap_or(job.progress);
        return Ok(ok(&Run::of(id, &run, &job)));
    }
    // The report matters more than the whole log, whose end it carries anyway.
    let appended = timeout(APPEND_WITHIN, append_log(&caller, &job_id, &token, &logs)).await;
    if !matches!(appended, Ok(Ok(()))) {
        tracing::warn!(%job_id, ?appended, "only the end of a reported log is kept");
    }
    let outcome = if state == run::State::Succeeded { Outcome::Complete } else { Outcome::Fail };
    let result = packed(&status, &logs, RESULT_BYTES_MAX);
    let request = FinishJobRequest {
        job_id,
        token,
        outcome: outcome.into(),
        result: result.clone(),
        exit_code,
        log_tail: tail(&logs, TAIL_BYTES_MAX).to_owned().into(),
        // Attempts are for workers that are lost: these clients do not expect a failed command to run again.
        permanent: outcome == Outcome::Fail,
        ..Default::default()
    };
    // A job that was cancelled or has timed out may not count as a success.
    let succeeded = caller.insist(request).await?.state() == job::State::Succeeded;
    let state = if succeeded { run::State::Succeeded } else { run::State::Failed };
    let ended = proto::Run { state: state.into(), ended_ms: rest.service.now_ms(), exit_code, result, ..run };
    Ok(ok(&Run::of(id, &ended, &job)))
}
