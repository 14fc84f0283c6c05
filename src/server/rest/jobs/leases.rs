//! What a worker does with jobs: it claims them, extends their leases, and ends their runs.

use axum::response::Response;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::{FinishJobRequest, HeartbeatRequest, PollRequest};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::queues::QueuePath;
use super::request::Resources;
use super::response::{Job, JobPath, JobState};
use super::workers::{WorkerPath, WorkerState};
use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, object_if_any, ok, text_or_base64};
use crate::rest::long_poll;
use crate::rest::tasks::request::given;
use crate::rest::times::{Instant, Span};

/// A poll of one queue
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"worker_id": "worker-1", "wait": "30s"}))]
pub(crate) struct QueuePoll {
    /// The worker need not be registered
    worker_id: String,
    /// Most jobs to claim; 1 unless given, 256 at most
    #[schema(format = "uint32")]
    slots: Option<u32>,
    /// Time to wait for the first job; 0 unless given, 50s at most
    wait: Option<Span>,
    /// What the worker has free now; all that it has registered unless given
    #[serde(default, deserialize_with = "object_if_any")]
    free: Option<Resources>,
}

/// A poll of several queues
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"queues": ["mail", "default"], "slots": 4, "wait": "30s"}))]
pub(crate) struct WorkerPoll {
    /// 1 to 32, in the order of preference; they need not exist yet
    queues: Vec<String>,
    /// Most jobs to claim; 1 unless given, 256 at most
    #[schema(format = "uint32")]
    slots: Option<u32>,
    /// Time to wait for the first job; 0 unless given, 50s at most
    wait: Option<Span>,
    /// What the worker has free now; all that it has registered unless given
    #[serde(default, deserialize_with = "object_if_any")]
    free: Option<Resources>,
}

/// The jobs that a poll has claimed
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Leases {
    /// Empty if nothing came within the wait, and for a worker that is draining or taken for dead
    leases: Vec<Lease>,
    worker_state: WorkerState,
}

/// A job that is one worker's for a time
#[derive(Debug, Serialize, ToSchema)]
struct Lease {
    job: Job,
    /// To be sent with each heartbeat, each piece of the log, and the end of the run
    token: String,
    /// The job is this worker's for at least so many milliseconds, counted on its own clock from the moment it sent the poll
    valid_for_ms: u64,
}

async fn claim(asker: Asker, worker_id: String, poll: WorkerPoll) -> Result<Response, Failure> {
    if poll.slots == Some(0) {
        return Err(Failure::invalid("slots: must be at least 1"));
    }
    let request = PollRequest {
        queues: poll.queues,
        worker_id,
        slots: poll.slots.unwrap_or(1),
        wait_ms: long_poll::wait_ms(poll.wait)?,
        free: poll.free.map(Into::into),
    };
    let claimed = long_poll::poll(&asker.of_many(), request).await?;
    let worker_state = claimed.worker_state().into();
    let leases = claimed.leases.into_iter().filter_map(|lease| {
        Some(Lease { job: lease.job?.into(), token: lease.token, valid_for_ms: lease.valid_for_ms })
    });
    Ok(ok(&Leases { leases: leases.collect(), worker_state }))
}

/// Claim jobs of a queue
///
/// The wait ends early when the node stops, or the connection is a quarter of an hour old.
#[utoipa::path(
    post, path = "/v1/queues/{name}/poll", tag = "leases", operation_id = "poll_queue",
    params(QueuePath, Where), request_body = QueuePoll,
    responses((status = 200, description = "What was claimed, which may be nothing", body = Leases), Refusals)
)]
pub(crate) async fn poll_queue(
    asker: Asker,
    Path(queue): Path<QueuePath>,
    Json(poll): Json<QueuePoll>,
) -> Result<Response, Failure> {
    let QueuePoll { worker_id, slots, wait, free } = poll;
    claim(asker, worker_id, WorkerPoll { queues: vec![queue.name], slots, wait, free }).await
}

/// Claim jobs of several queues
///
/// Otherwise like the poll of one queue.
#[utoipa::path(
    post, path = "/v1/workers/{id}/poll", tag = "leases", operation_id = "poll_queues",
    params(WorkerPath, Where), request_body = WorkerPoll,
    responses((status = 200, description = "What was claimed, which may be nothing", body = Leases), Refusals)
)]
pub(crate) async fn poll_queues(
    asker: Asker,
    Path(worker): Path<WorkerPath>,
    Json(poll): Json<WorkerPoll>,
) -> Result<Response, Failure> {
    claim(asker, worker.id, poll).await
}

/// A sign that a job is still being worked on
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "1.17", "progress": {"percent": 40}}))]
pub(crate) struct Heartbeat {
    token: String,
    /// Any JSON of up to 4 KiB; it is kept for later runs
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    progress: Option<Box<RawValue>>,
    /// The same, of any bytes
    #[schema(content_encoding = "base64")]
    progress_base64: Option<String>,
}

/// A lease after a heartbeat
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Extended {
    /// The job is this worker's for at least so many milliseconds, counted from the moment it sent the heartbeat
    valid_for_ms: u64,
    /// The replicated end of the lease, by the cluster's clock
    lease_until: Instant,
    /// The job was cancelled or has timed out, and the lease was not extended: stop it, and report a failure
    cancel: bool,
}

/// The bytes of a result or of progress. They have no content type, so a text keeps its quotes: `"7"` must not come back as `7`.
fn stored(field: &str, value: Option<Box<RawValue>>, base64: Option<String>) -> Result<Option<Bytes>, Failure> {
    text_or_base64(field, value.map(|value| value.get().to_owned()), base64)
}

/// Extend a lease
///
/// `stale_lease`: the job is no longer this worker's.
#[utoipa::path(
    post, path = "/v1/jobs/{id}/heartbeat", tag = "leases", operation_id = "heartbeat_job",
    params(JobPath, Where), request_body = Heartbeat,
    responses((status = 200, description = "The lease as it is replicated", body = Extended), Refusals)
)]
pub(crate) async fn heartbeat(
    asker: Asker,
    Path(job): Path<JobPath>,
    Json(beat): Json<Heartbeat>,
) -> Result<Response, Failure> {
    let progress = stored("progress", beat.progress, beat.progress_base64)?;
    let lease = asker.ask(HeartbeatRequest { job_id: job.id, token: beat.token, progress }).await?;
    let lease_until = Instant(lease.lease_until_ms);
    Ok(ok(&Extended { valid_for_ms: lease.valid_for_ms, lease_until, cancel: lease.cancel }))
}

/// A worker's report at the end of a run
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "1.17", "result": {"sent": 3}}))]
pub(crate) struct RunEnd {
    token: String,
    /// Any JSON of up to 64 KiB
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    result: Option<Box<RawValue>>,
    /// The same, of any bytes
    #[schema(content_encoding = "base64")]
    result_base64: Option<String>,
    exit_code: Option<i32>,
    /// The first 2 KiB are kept
    error: Option<String>,
    /// The last 4 KiB are kept, and replicated with the result
    log_tail: Option<String>,
    /// Only with `fail`: whether another attempt may follow; it may unless this says otherwise
    retryable: Option<bool>,
    /// Only with `fail` and `release`: the pause before the next run, instead of that of the retry policy
    delay: Option<Span>,
}

/// Where a job stands after a run
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct RunEnded {
    state: JobState,
    /// When the next run is due
    #[serde(skip_serializing_if = "Option::is_none")]
    due: Option<Instant>,
    /// This report had arrived before
    duplicate: bool,
}

async fn finish(asker: &Asker, job_id: String, outcome: Outcome, end: RunEnd) -> Result<Response, Failure> {
    if end.retryable.is_some() && outcome != Outcome::Fail {
        return Err(Failure::invalid("retryable: only a run that fails can say so"));
    }
    if end.delay.is_some() && outcome == Outcome::Complete {
        return Err(Failure::invalid("delay: no run follows one that completes its job"));
    }
    let request = FinishJobRequest {
        job_id,
        token: end.token,
        outcome: outcome.into(),
        result: stored("result", end.result, end.result_base64)?.unwrap_or_default(),
        exit_code: end.exit_code,
        error: end.error.unwrap_or_default(),
        log_tail: end.log_tail.unwrap_or_default().into(),
        permanent: end.retryable == Some(false),
        delay_ms: end.delay.map(|delay| delay.0),
    };
    let done = asker.ask(request).await?;
    Ok(ok(&RunEnded { state: done.state().into(), due: Instant::unless_zero(done.due_ms), duplicate: done.duplicate }))
}

/// Complete a job
///
/// Like `fail` and `release`, it is safe to send again. `stale_lease`: nothing was changed.
#[utoipa::path(
    post, path = "/v1/jobs/{id}/complete", tag = "leases", operation_id = "complete_job",
    params(JobPath, Where), request_body = RunEnd,
    responses((status = 200, description = "The run has ended", body = RunEnded), Refusals)
)]
pub(crate) async fn complete(
    asker: Asker,
    Path(job): Path<JobPath>,
    Json(end): Json<RunEnd>,
) -> Result<Response, Failure> {
    finish(&asker, job.id, Outcome::Complete, end).await
}

/// Fail a run
///
/// The job is tried again while it has attempts left.
#[utoipa::path(
    post, path = "/v1/jobs/{id}/fail", tag = "leases", operation_id = "fail_job",
    params(JobPath, Where), request_body = RunEnd,
    responses((status = 200, description = "The run has ended", body = RunEnded), Refusals)
)]
pub(crate) async fn fail(asker: Asker, Path(job): Path<JobPath>, Json(end): Json<RunEnd>) -> Result<Response, Failure> {
    finish(&asker, job.id, Outcome::Fail, end).await
}

/// Hand a job back
///
/// It uses up no attempt, and without a `delay` it keeps its place in the queue.
#[utoipa::path(
    post, path = "/v1/jobs/{id}/release", tag = "leases", operation_id = "release_job",
    params(JobPath, Where), request_body = RunEnd,
    responses((status = 200, description = "The run has ended", body = RunEnded), Refusals)
)]
pub(crate) async fn release(
    asker: Asker,
    Path(job): Path<JobPath>,
    Json(end): Json<RunEnd>,
) -> Result<Response, Failure> {
    finish(&asker, job.id, Outcome::Release, end).await
}
