//! Worker endpoints. These workers are unaware of leases and lease tokens, and treat any status
//! other than `200` as a failure. An *open run* is a job run that has not ended. A *report* is the
//! request with which a worker sends a run's status and logs.

use std::time::Duration;

use axum::extract::State;
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_core::WorkerId;
use boomerang_model::times::Instant;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::{
    AppendJobLogRequest, FinishJobRequest, HeartbeatJobRequest, HeartbeatWorkerRequest,
    ListJobsRequest, PollQueuesRequest, job, job_attempt,
};
use bytes::Bytes;
use futures::future::join_all;
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;

use super::model::{
    Job, RECURRING_ID_LABEL, RETRIES_LABEL, Run, integer_id, last_run, pack, parse_status, tail,
    was_delivered,
};
use super::recurring;
use super::requests::{Body, Caller, CompatError, Id, QUEUE, parse_body, required};
use crate::rest::Rest;
use crate::rest::error::Failure;
use crate::rest::json::{Path, ok, read_untimed};

/// Maximum number of open runs looked up per worker. Any further runs get no heartbeats, so their
/// leases expire.
const OPEN_RUNS_MAX: usize = 256;
/// The service's size limit for a run's result.
const RESULT_BYTES_MAX: usize = 64 * 1024;
/// The service's size limit for a job's progress.
const PROGRESS_BYTES_MAX: usize = 4 * 1024;
/// The service's size limit for the end of a job log, which is stored with the run.
const TAIL_BYTES_MAX: usize = 4 * 1024;
/// The service's size limit for one append to a job log.
const APPEND_BYTES_MAX: usize = 256 * 1024;
/// How long to spend storing the full job log before responding to a report.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);
/// A report larger than this fails its job.
const REPORT_BYTES_MAX: usize = 32 << 20;
/// So does a report larger than the `requests` budget divided by this number, because it is copied
/// while it is parsed.
const REPORT_BUDGET_DIVISOR: usize = 4;
/// Timeout for reading a report's body, including the wait for its memory.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// If a job was claimed but never delivered to its worker, the worker's first heartbeat after this
/// delay releases it. Until then, the `/next` request that claimed the job may still be in
/// progress.
const DELIVERY_TIMEOUT_MS: u64 = 15_000;

/// Validates a worker ID. The service cannot be relied on for this: it treats an empty ID in a
/// filter as matching the jobs of all workers.
fn worker_id(value: Option<String>, missing_message: &str) -> Result<String, Failure> {
    Ok(required(value, missing_message)?.parse::<WorkerId>().map_err(Problem::from)?.to_string())
}

/// Lists the jobs leased to a worker, each with its open run.
async fn open_runs(
    caller: &Caller,
    worker_id: &str,
) -> Result<Vec<(proto::JobAttempt, proto::Job)>, Failure> {
    let filter = ListJobsRequest {
        state: job::State::Running.into(),
        worker_id: worker_id.to_owned(),
        ..Default::default()
    };
    let jobs = caller.list_jobs(filter, 0, OPEN_RUNS_MAX).await?;
    Ok(jobs.into_iter().filter_map(|job| Some((last_run(&job)?, job))).collect())
}

/// Ignores a stale lease error: a run that ended after it was looked up needs no further action.
fn ignore_stale_lease<T>(result: Result<T, Failure>) -> Result<(), Failure> {
    match result {
        Err(failure) if failure.code() != Code::StaleLease => Err(failure),
        _ => Ok(()),
    }
}

fn fail_request(job_id: String, token: String, error: &str) -> FinishJobRequest {
    FinishJobRequest {
        job_id,
        token,
        outcome: Outcome::Fail.into(),
        error: error.to_owned(),
        ..Default::default()
    }
}

fn release_request(job_id: String, token: String) -> FinishJobRequest {
    FinishJobRequest { job_id, token, outcome: Outcome::Release.into(), ..Default::default() }
}

#[derive(Deserialize)]
pub(super) struct WorkerInfo {
    worker_id: Option<String>,
    /// Alias for `worker_id`.
    id: Option<String>,
    hostname: Option<String>,
}

impl WorkerInfo {
    fn registration(self) -> Result<HeartbeatWorkerRequest, Failure> {
        let host = self.hostname.unwrap_or_default();
        let queues = vec![QUEUE.to_owned()];
        let profile = Some(proto::WorkerProfile { host, queues, slots: 1, ..Default::default() });
        let worker_id = worker_id(self.worker_id.or(self.id), "Worker ID is required")?;
        Ok(HeartbeatWorkerRequest { worker_id, profile, ..Default::default() })
    }
}

pub(super) async fn register(
    caller: Caller,
    State(rest): State<Rest>,
    Body(worker): Body<WorkerInfo>,
) -> Result<Response, CompatError> {
    let registration = worker.registration()?;
    let worker_id = registration.worker_id.clone();
    caller.retry_request(registration).await?;
    // If the worker has open runs, it has restarted. Fail those runs: the new process is not
    // executing them, but its heartbeats would keep them open.
    for (run, job) in open_runs(&caller, &worker_id).await? {
        ignore_stale_lease(
            caller.retry_request(fail_request(job.job_id, run.token, "the worker restarted")).await,
        )?;
    }
    let now = Instant(rest.service.now_ms());
    Ok(ok(
        &json!({"worker_id": worker_id, "status": "active", "last_seen": now, "registered_at": now}),
    ))
}

pub(super) async fn heartbeat(
    caller: Caller,
    State(rest): State<Rest>,
    Body(worker): Body<WorkerInfo>,
) -> Result<Response, CompatError> {
    let registration = worker.registration()?;
    let worker_id = registration.worker_id.clone();
    let mut releases = Vec::new();
    let mut load = proto::WorkerLoad::default();
    let mut heartbeats = Vec::new();
    for (run, job) in open_runs(&caller, &worker_id).await? {
        if was_delivered(&run.token, &job.progress) {
            load.job_ids.push(job.job_id.clone());
            heartbeats.push(caller.retry_request(HeartbeatJobRequest {
                job_id: job.job_id,
                token: run.token,
                progress: None,
            }));
        } else if rest.service.now_ms().saturating_sub(run.started_ms) > DELIVERY_TIMEOUT_MS {
            releases.push(caller.retry_request(release_request(job.job_id, run.token)));
        }
    }
    let reserved = caller.0.memory().reserve_batch(heartbeats.len().max(releases.len())).await;
    let _batch_memory = reserved.map_err(|exhausted| Failure::from(Problem::from(exhausted)))?;
    join_all(heartbeats).await.into_iter().try_for_each(ignore_stale_lease)?;
    join_all(releases).await.into_iter().try_for_each(ignore_stale_lease)?;
    let registration = HeartbeatWorkerRequest { load: Some(load), ..registration };
    // A heartbeat without a profile only refreshes an existing registration.
    match caller
        .retry_request(HeartbeatWorkerRequest { profile: None, ..registration.clone() })
        .await
    {
        // The worker's registration has expired. Restore it, because the worker would not register
        // again by itself.
        Err(failure) if failure.code() == Code::NotFound => {
            caller.retry_request(registration).await?
        }
        result => result?,
    };
    Ok(ok(&json!({"status": "ok"})))
}

pub(super) async fn next(
    caller: Caller,
    headers: HeaderMap,
    worker: Result<Path<String>, Failure>,
) -> Result<Response, CompatError> {
    // This GET claims a job, so prevent CSRF. An `<img>` tag on another site could make a browser
    // send the request with the user's stored credentials.
    if headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site" || site == "same-site")
    {
        return Err(
            Failure::from(Problem::unauthorized("cross-site requests are not allowed")).into()
        );
    }
    let poll = PollQueuesRequest {
        queues: vec![QUEUE.to_owned()],
        worker_id: worker?.0,
        slots: 1,
        ..Default::default()
    };
    let lease = caller.0.call(poll).await?.leases.pop();
    let mut body = json!({"job": null});
    if let Some(proto::Lease { job: Some(job), token, .. }) = lease {
        match Job::from_proto(&job) {
            Some(compat_job) => {
                // A poll that returns an error may still claim a job, which the worker then never
                // receives. Store a delivery marker in the job's progress, so that heartbeats
                // extend only the leases of jobs that were delivered.
                let progress = Some(pack(&token, "", PROGRESS_BYTES_MAX));
                let marker = HeartbeatJobRequest {
                    job_id: job.job_id.clone(),
                    token: token.clone(),
                    progress,
                };
                if caller.retry_request(marker).await.is_ok() {
                    body = json!({"job": compat_job});
                } else {
                    ignore_stale_lease(
                        caller.retry_request(release_request(job.job_id, token)).await,
                    )?;
                }
            }
            None => {
                let message = "a --compat-jobs worker can only run jobs that have an integer ID \
                               and a shell command";
                ignore_stale_lease(
                    caller.retry_request(fail_request(job.job_id, token, message)).await,
                )?;
            }
        }
    }
    Ok(([(CACHE_CONTROL, "no-store")], ok(&body)).into_response())
}

#[derive(Deserialize)]
struct Report {
    worker_id: Option<String>,
    status: Option<String>,
    logs: Option<String>,
    exit_code: Option<i32>,
}

/// Returns the job ID and lease token of a job's open run. Sends a heartbeat to verify that the
/// calling client holds the lease.
async fn verify_open_run(caller: &Caller, id: i64) -> Result<(String, String), Failure> {
    let running = || ListJobsRequest { state: job::State::Running.into(), ..Default::default() };
    let mut found = caller
        .list_jobs(ListJobsRequest { idempotency_key: id.to_string(), ..running() }, 0, 1)
        .await?;
    if found.is_empty() {
        let labels = vec![format!("{RECURRING_ID_LABEL}={id}")];
        found = caller.list_jobs(ListJobsRequest { labels, ..running() }, 0, 1).await?;
    }
    let found = found.pop().and_then(|job| Some((job.job_id, job.attempts.first()?.token.clone())));
    let (job_id, token) =
        found.ok_or_else(|| Problem::stale_lease(format!("job {id} has no open run")))?;
    caller
        .retry_request(HeartbeatJobRequest {
            job_id: job_id.clone(),
            token: token.clone(),
            progress: None,
        })
        .await?;
    Ok((job_id, token))
}

/// Reads a report for job `id`.
async fn read_report(
    caller: &Caller,
    rest: &Rest,
    id: i64,
    body: axum::body::Body,
) -> Result<Report, Failure> {
    let affordable = rest.service.budgets().requests.capacity() / REPORT_BUDGET_DIVISOR;
    let bytes_max = REPORT_BYTES_MAX.min(affordable).max(rest.service.frame_bytes_max());
    match read_untimed(body, bytes_max, caller.0.memory(), REPORT_TIMEOUT).await {
        Err(failure) if failure.status() == StatusCode::PAYLOAD_TOO_LARGE => {}
        result => return parse_body(&result?),
    }
    // Fail permanently: the command has already run, and a retry would produce the same oversized
    // report.
    let message = format!("the report exceeds {bytes_max} bytes, so the job's outcome is unknown");
    let (job_id, token) = verify_open_run(caller, id).await?;
    let failed = FinishJobRequest { permanent: true, ..fail_request(job_id, token, &message) };
    caller.retry_request(failed).await?;
    Err(Failure::malformed(message).with_status(StatusCode::PAYLOAD_TOO_LARGE))
}

/// Finds the open run that a report refers to, and its job.
async fn reported_run(
    caller: &Caller,
    id: i64,
    worker_id: &str,
) -> Result<(proto::JobAttempt, proto::Job), Failure> {
    let found = open_runs(caller, worker_id)
        .await?
        .into_iter()
        .find(|(_, job)| integer_id(job) == Some(id));
    if let Some(found) = found {
        return Ok(found);
    }
    Err(match Box::pin(recurring::find_job(caller, id)).await {
        Ok(_) => {
            Problem::stale_lease(format!("worker '{worker_id}' has no open run of job {id}")).into()
        }
        Err(failure) if failure.code() == Code::NotFound => {
            Problem::new(Code::NotFound, "Job run not found").into()
        }
        Err(failure) => failure,
    })
}

async fn append_log(caller: &Caller, job_id: &str, token: &str, logs: &str) -> Result<(), Failure> {
    for (number, data) in logs.as_bytes().chunks(APPEND_BYTES_MAX).enumerate() {
        let chunks = vec![proto::LogChunk { data: Bytes::copy_from_slice(data), stderr: false }];
        let offset = (number * APPEND_BYTES_MAX) as u64;
        caller
            .retry_request(AppendJobLogRequest {
                job_id: job_id.to_owned(),
                token: token.to_owned(),
                offset,
                chunks,
            })
            .await?;
    }
    Ok(())
}

pub(super) async fn report(
    caller: Caller,
    State(rest): State<Rest>,
    Id(id): Id,
    body: axum::body::Body,
) -> Result<Response, CompatError> {
    let read = timeout(REPORT_TIMEOUT, Box::pin(read_report(&caller, &rest, id, body))).await;
    let report = read.map_err(|_| {
        Failure::malformed(format!("the request body was not received within {REPORT_TIMEOUT:?}"))
    })??;
    let missing_message = "Worker ID and status are required";
    let worker_id = worker_id(report.worker_id, missing_message)?;
    let status = required(report.status, missing_message)?;
    let (state, status) = match (parse_status(&status), report.exit_code) {
        (Some(state), _) => (state, status),
        (None, Some(0)) => (job_attempt::State::Succeeded, "success".to_owned()),
        (None, Some(_)) => (job_attempt::State::Failed, "failed".to_owned()),
        (None, None) => {
            return Err(Failure::invalid(
                "status",
                "must be running, success, failed or cancelled",
            )
            .into());
        }
    };
    let logs = report.logs.unwrap_or_default();
    let exit_code = report.exit_code;
    let (run, mut job) = reported_run(&caller, id, &worker_id).await?;
    let job_id = job.job_id.clone();
    let token = run.token.clone();
    if state == job_attempt::State::Running {
        let progress = (!logs.is_empty()).then(|| pack(&token, &logs, PROGRESS_BYTES_MAX));
        caller
            .retry_request(HeartbeatJobRequest { job_id, token, progress: progress.clone() })
            .await?;
        job.progress = progress.unwrap_or(job.progress);
        return Ok(ok(&Run::from_proto(id, &run, &job)));
    }
    // Storing the full log is best effort, because recording the outcome matters more. The
    // `FinishJobRequest` stores the log's tail in any case.
    let appended = timeout(APPEND_TIMEOUT, append_log(&caller, &job_id, &token, &logs)).await;
    if !matches!(appended, Ok(Ok(()))) {
        let cause = if appended.is_ok() { "rejected" } else { "timeout" };
        let namespace_number = caller.0.namespace().0;
        tracing::warn!(%job_id, namespace_number, cause, "cannot store the full job log, keeping only its tail");
    }
    let outcome =
        if state == job_attempt::State::Succeeded { Outcome::Complete } else { Outcome::Fail };
    let result = pack(&status, &logs, RESULT_BYTES_MAX);
    let request = FinishJobRequest {
        job_id,
        token,
        outcome: outcome.into(),
        result: result.clone(),
        exit_code,
        log_tail: tail(&logs, TAIL_BYTES_MAX).to_owned().into(),
        // Without `max_retries`, a job is retried only if its worker is lost.
        permanent: outcome == Outcome::Fail && !job.labels.contains_key(RETRIES_LABEL),
        ..Default::default()
    };
    // Respond with the stored state rather than the reported one. If the job was cancelled or timed
    // out, the stored state may be a failure even though the worker reported success.
    let succeeded = caller.retry_request(request).await?.state() == job::State::Succeeded;
    let state = if succeeded { job_attempt::State::Succeeded } else { job_attempt::State::Failed };
    let ended_run = proto::JobAttempt {
        state: state.into(),
        ended_ms: rest.service.now_ms(),
        exit_code,
        result,
        ..run
    };
    Ok(ok(&Run::from_proto(id, &ended_run, &job)))
}
