//! Endpoints with which workers claim jobs, extend leases and finish attempts.

use std::time::Duration;

use axum::response::Response;
use boomerang_model::jobs::LeasePath;
use boomerang_model::jobs::leases::{
    AttemptEnd, AttemptEnded, JobClaim, Lease, LeaseExtended, LeaseHeartbeat, Leases, QueuePoll,
    ReportItem, ReportResults, WorkerPoll, WorkerReport, stored_bytes,
};
use boomerang_model::jobs::queues::QueuePath;
use boomerang_model::jobs::workers::WorkerPath;
use boomerang_model::times::Instant;
use boomerang_service::problem::Problem;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::{FinishJobRequest, HeartbeatJobRequest, PollQueuesRequest};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio_util::sync::CancellationToken;

use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, Path, ok};
use crate::rest::long_poll;

/// Maximum number of reports in one request. A poll can claim the same number of jobs.
const REPORTS_MAX: usize = 256;
/// How long a report may delay the jobs that the same request has claimed, whose leases are
/// running.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

async fn claim_jobs(
    caller: &HttpCaller,
    worker_id: String,
    poll: WorkerPoll,
) -> Result<Leases, Failure> {
    if poll.slots == Some(0) {
        return Err(Failure::invalid("slots: must be at least 1"));
    }
    let request = PollQueuesRequest {
        queues: poll.queues,
        worker_id,
        slots: poll.slots.unwrap_or(1),
        wait_ms: long_poll::wait_ms(poll.wait)?,
        free: poll.free.map(Into::into),
    };
    let claimed = long_poll::poll(caller, request).await?;
    let worker_state = claimed.worker_state().into();
    let leases = claimed.leases.into_iter().filter_map(|lease| {
        Some(Lease { job: lease.job?.into(), token: lease.token, valid_for_ms: lease.valid_for_ms })
    });
    Ok(Leases { leases: leases.collect(), worker_state })
}

async fn claim(
    caller: HttpCaller,
    worker_id: String,
    poll: WorkerPoll,
) -> Result<Response, Failure> {
    Ok(ok(&claim_jobs(&caller.without_redirect(), worker_id, poll).await?))
}

/// Claim jobs from a queue
///
/// With `wait`, the request waits for a job. It returns early if the node shuts down or the
/// connection has been open for 15 minutes.
#[boomerang_openapi::endpoint(
    post, path = "/v1/queues/{name}/poll", tag = "leases", operation_id = "poll_queue",
    params(QueuePath, NamespaceParam), request_body = QueuePoll,
    responses((status = 200, description = "Leases on the claimed jobs. The list may be empty", body = Leases), ErrorResponses)
)]
pub(crate) async fn poll_queue(
    caller: HttpCaller,
    Path(queue): Path<QueuePath>,
    Json(poll): Json<QueuePoll>,
) -> Result<Response, Failure> {
    let QueuePoll { worker_id, slots, wait, free } = poll;
    claim(caller, worker_id, WorkerPoll { queues: vec![queue.name], slots, wait, free }).await
}

/// Claim jobs from several queues
///
/// Behaves like `POST /v1/queues/{name}/poll` in all other respects.
#[boomerang_openapi::endpoint(
    post, path = "/v1/workers/{id}/poll", tag = "leases", operation_id = "poll_queues",
    params(WorkerPath, NamespaceParam), request_body = WorkerPoll,
    responses((status = 200, description = "Leases on the claimed jobs. The list may be empty", body = Leases), ErrorResponses)
)]
pub(crate) async fn poll_queues(
    caller: HttpCaller,
    Path(worker): Path<WorkerPath>,
    Json(poll): Json<WorkerPoll>,
) -> Result<Response, Failure> {
    claim(caller, worker.id, poll).await
}

/// Extend a lease
///
/// Fails with `stale_lease` if this worker no longer holds the job.
#[boomerang_openapi::endpoint(
    post, path = "/v1/jobs/{id}/heartbeat", tag = "leases", operation_id = "heartbeat_job",
    params(LeasePath, NamespaceParam), request_body = LeaseHeartbeat,
    responses((status = 200, description = "The extended lease, as replicated", body = LeaseExtended), ErrorResponses)
)]
pub(crate) async fn heartbeat(
    caller: HttpCaller,
    Path(job): Path<LeasePath>,
    Json(body): Json<LeaseHeartbeat>,
) -> Result<Response, Failure> {
    let progress = stored_bytes("progress", body.progress, body.progress_base64)?;
    let lease =
        caller.call(HeartbeatJobRequest { job_id: job.id, token: body.token, progress }).await?;
    let lease_until = Instant(lease.lease_until_ms);
    Ok(ok(&LeaseExtended { valid_for_ms: lease.valid_for_ms, lease_until, cancel: lease.cancel }))
}

async fn end_attempt(
    caller: &HttpCaller,
    request: FinishJobRequest,
) -> Result<AttemptEnded, Failure> {
    let response = caller.call(request).await?;
    Ok(AttemptEnded {
        state: response.state().into(),
        due: Instant::unless_zero(response.due_ms),
        duplicate: response.duplicate,
    })
}

async fn finish(
    caller: &HttpCaller,
    job_id: String,
    outcome: Outcome,
    end: AttemptEnd,
) -> Result<Response, Failure> {
    Ok(ok(&end_attempt(caller, end.into_message(job_id, outcome)?).await?))
}

/// Report attempts and claim the next jobs
///
/// Each report acts like `complete`, `fail` or `release`, succeeds or fails on its own, and is safe
/// to retry. The claim runs at the same time, and does not wait for jobs. If it fails, `leases` is
/// empty; an ordinary poll returns the reason.
#[boomerang_openapi::endpoint(
    post, path = "/v1/workers/{id}/report", tag = "leases", operation_id = "report_jobs",
    params(WorkerPath, NamespaceParam), request_body = WorkerReport,
    responses((status = 200, description = "The result of each report, and the claimed jobs", body = ReportResults), ErrorResponses)
)]
pub(crate) async fn report(
    caller: HttpCaller,
    Path(worker): Path<WorkerPath>,
    Json(WorkerReport { reports, claim }): Json<WorkerReport>,
) -> Result<Response, Failure> {
    if !(1..=REPORTS_MAX).contains(&reports.len()) {
        return Err(Failure::invalid(format!("reports: must contain 1 to {REPORTS_MAX} reports")));
    }
    let caller = &caller.without_redirect();
    let has_leases = &CancellationToken::new();
    let count = reports.len();
    let mut results: Vec<Option<Result<AttemptEnded, Failure>>> = Vec::new();
    results.resize_with(count, || None);
    let report_all = async {
        let mut pending: FuturesUnordered<_> = reports
            .into_iter()
            .zip(&mut results)
            .map(|(report, result)| async move {
                *result = Some(match report.into_message() {
                    Ok(request) => end_attempt(caller, request).await,
                    Err(invalid) => Err(invalid.into()),
                });
            })
            .collect();
        let timeout = async {
            has_leases.cancelled().await;
            tokio::time::sleep(REPORT_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            () = async { while pending.next().await.is_some() {} } => {}
            () = timeout => {}
        }
    };
    let claim_next = async {
        let Some(JobClaim { queues, slots, free }) = claim else { return Vec::new() };
        let poll = WorkerPoll { queues, slots, wait: None, free };
        let claimed = claim_jobs(caller, worker.id, poll).await;
        let leases = claimed.map(|claimed| claimed.leases).unwrap_or_default();
        if !leases.is_empty() {
            has_leases.cancel();
        }
        leases
    };
    let ((), leases) = Box::pin(futures::future::join(report_all, claim_next)).await;
    let timed_out = || Err(Problem::maybe_done("the report timed out; send it again").into());
    let results = results.into_iter().map(|result| match result.unwrap_or_else(timed_out) {
        Ok(ended) => ReportItem::Ended(ended),
        Err(failure) => ReportItem::Rejected { problem: Box::new(failure.into()) },
    });
    Ok(ok(&ReportResults { results: results.collect(), leases }))
}

/// Complete a job
///
/// Safe to retry, like `fail` and `release`. If it fails with `stale_lease`, nothing was changed.
#[boomerang_openapi::endpoint(
    post, path = "/v1/jobs/{id}/complete", tag = "leases", operation_id = "complete_job",
    params(LeasePath, NamespaceParam), request_body = AttemptEnd,
    responses((status = 200, description = "The attempt has ended", body = AttemptEnded), ErrorResponses)
)]
pub(crate) async fn complete(
    caller: HttpCaller,
    Path(job): Path<LeasePath>,
    Json(end): Json<AttemptEnd>,
) -> Result<Response, Failure> {
    finish(&caller, job.id, Outcome::Complete, end).await
}

/// Fail a job's attempt
///
/// The job is retried if it has attempts left.
#[boomerang_openapi::endpoint(
    post, path = "/v1/jobs/{id}/fail", tag = "leases", operation_id = "fail_job",
    params(LeasePath, NamespaceParam),
    request_body(content = AttemptEnd, example = json!({"token": "1.17", "error": "the mail server is down"})),
    responses((status = 200, description = "The attempt has ended", body = AttemptEnded), ErrorResponses)
)]
pub(crate) async fn fail(
    caller: HttpCaller,
    Path(job): Path<LeasePath>,
    Json(end): Json<AttemptEnd>,
) -> Result<Response, Failure> {
    finish(&caller, job.id, Outcome::Fail, end).await
}

/// Release a job
///
/// Returns the job to its queue without using up an attempt. Without a `delay`, the job keeps its
/// position in the queue.
#[boomerang_openapi::endpoint(
    post, path = "/v1/jobs/{id}/release", tag = "leases", operation_id = "release_job",
    params(LeasePath, NamespaceParam),
    request_body(content = AttemptEnd, example = json!({"token": "1.17", "delay": "30s"})),
    responses((status = 200, description = "The attempt has ended", body = AttemptEnded), ErrorResponses)
)]
pub(crate) async fn release(
    caller: HttpCaller,
    Path(job): Path<LeasePath>,
    Json(end): Json<AttemptEnd>,
) -> Result<Response, Failure> {
    finish(&caller, job.id, Outcome::Release, end).await
}
