//! What a worker does with jobs: it claims them, extends their leases, and ends their runs.

use axum::response::Response;
use boomerang_model::jobs::JobPath;
use boomerang_model::jobs::leases::{
    Extended, Heartbeat, Lease, Leases, QueuePoll, RunEnd, RunEnded, WorkerPoll, stored,
};
use boomerang_model::jobs::queues::QueuePath;
use boomerang_model::jobs::workers::WorkerPath;
use boomerang_model::times::Instant;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::{HeartbeatRequest, PollRequest};

use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, ok};
use crate::rest::long_poll;

async fn claim(asker: HttpCaller, worker_id: String, poll: WorkerPoll) -> Result<Response, Failure> {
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
    asker: HttpCaller,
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
    asker: HttpCaller,
    Path(worker): Path<WorkerPath>,
    Json(poll): Json<WorkerPoll>,
) -> Result<Response, Failure> {
    claim(asker, worker.id, poll).await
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
    asker: HttpCaller,
    Path(job): Path<JobPath>,
    Json(beat): Json<Heartbeat>,
) -> Result<Response, Failure> {
    let progress = stored("progress", beat.progress, beat.progress_base64)?;
    let lease = asker.ask(HeartbeatRequest { job_id: job.id, token: beat.token, progress }).await?;
    let lease_until = Instant(lease.lease_until_ms);
    Ok(ok(&Extended { valid_for_ms: lease.valid_for_ms, lease_until, cancel: lease.cancel }))
}

async fn finish(asker: &HttpCaller, job_id: String, outcome: Outcome, end: RunEnd) -> Result<Response, Failure> {
    let done = asker.ask(end.into_message(job_id, outcome)?).await?;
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
    asker: HttpCaller,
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
pub(crate) async fn fail(
    asker: HttpCaller,
    Path(job): Path<JobPath>,
    Json(end): Json<RunEnd>,
) -> Result<Response, Failure> {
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
    asker: HttpCaller,
    Path(job): Path<JobPath>,
    Json(end): Json<RunEnd>,
) -> Result<Response, Failure> {
    finish(&asker, job.id, Outcome::Release, end).await
}
