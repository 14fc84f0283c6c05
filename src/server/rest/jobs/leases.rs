//! Endpoints with which workers claim jobs and finish attempts.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use boomerang_core::Invalid;
use boomerang_model::{
    AttemptEnd, AttemptEnded, HeartbeatRequest, HeartbeatRequests, HeartbeatResult,
    HeartbeatResults, JobClaim, JobReport, LeasePath, Leases, QueuePath, QueuePoll, ReportItem,
    ReportResults, StepRequests, StepResult, StepResults, WorkerPath, WorkerReport,
};
use boomerang_openapi::endpoint;
use boomerang_service::jobs::held_reports::report_and_claim;
use boomerang_service::jobs::worker_batches::{
    UNCOUNTED_RESULT_BYTES, WorkerRequest, too_many_results,
};
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::{PollQueuesRequest, RecordJobStepsResponse};
use prost::Message;
use tokio_util::sync::CancellationToken;

use crate::rest::auth::caller::HttpCaller;
use crate::rest::error::Failure;
use crate::rest::json::{Json, Path, ok};
use crate::rest::{Rest, long_poll};

/// Maximum number of items in one request. A poll can claim the same number of jobs.
const ITEMS_MAX: usize = 256;

/// How long an item on a slow shard may delay a response that grants or extends other leases.
const ITEM_TIMEOUT: Duration = Duration::from_secs(2);

/// Claim jobs from a queue
///
/// With `wait`, the request waits for a job. It returns early if the node shuts down or the
/// connection has been open for 15 minutes.
#[endpoint(
    post, path = "/v1/queues/{name}/poll", tag = "leases",
    params(QueuePath), request_body = QueuePoll,
    responses((status = 200, description = "Leases on the claimed jobs. The list may be empty", body = Leases))
)]
pub(super) async fn poll_queue(
    caller: HttpCaller,
    Path(queue): Path<QueuePath>,
    Json(poll): Json<QueuePoll>,
) -> Result<Response, Failure> {
    let request = PollQueuesRequest { queues: vec![queue.name], ..poll.into_message()? };
    Ok(ok(&Leases::from(long_poll::call(&caller.without_redirect(), request).await?)))
}

/// Report attempts and claim the next jobs
///
/// Each report acts like `complete`, `fail`, `release` or `suspend`, succeeds or fails on its own,
/// and is safe to retry. The claim runs at the same time, and does not wait for jobs. If it fails,
/// `leases` is empty; an ordinary poll returns the reason. But if the request has a
/// `Boomerang-Request-Id` and may have claimed jobs, it fails, and must be repeated.
#[endpoint(
    post, path = "/v1/workers/{id}/report", tag = "leases",
    params(WorkerPath), request_body = WorkerReport,
    responses((status = 200, description = "The result of each report, and the claimed jobs", body = ReportResults))
)]
pub(super) async fn report_jobs(
    State(rest): State<Rest>,
    caller: HttpCaller,
    Path(worker): Path<WorkerPath>,
    Json(WorkerReport { reports, claim }): Json<WorkerReport>,
) -> Result<Response, Failure> {
    check_batch_size("reports", reports.len())?;
    let _batch_memory =
        caller.memory().reserve_batch(reports.len()).await.map_err(Problem::from)?;
    let caller = &caller.without_redirect();
    let has_leases = &CancellationToken::new();
    let mut results = Vec::new();
    let report_all = async {
        let timeout = async {
            has_leases.cancelled().await;
            tokio::time::sleep(ITEM_TIMEOUT).await;
        };
        let requests = reports.into_iter().map(JobReport::into_message).collect();
        results = run_batch(caller, requests, timeout, |_, response| Ok(response)).await;
    };
    let claim_next = async {
        let Some(Ok(request)) = claim.map(JobClaim::into_message) else { return Ok(Vec::new()) };
        let claimed = caller.call(PollQueuesRequest { worker_id: worker.id, ..request }).await;
        let leases = match claimed {
            Ok(claimed) => Leases::from(claimed).leases,
            Err(failure) if needs_repeat(caller, failure.code()) => return Err(failure),
            Err(_) => Vec::new(),
        };
        if !leases.is_empty() {
            has_leases.cancel();
        }
        Ok(leases)
    };
    let leases =
        report_and_claim(&rest.service, Box::pin(report_all), Box::pin(claim_next)).await?;
    let results = results.into_iter().map(|result| match result {
        Ok(ended) => ReportItem::Ended(ended.into()),
        Err(failure) => ReportItem::Rejected { problem: Box::new(failure.into()) },
    });
    Ok(ok(&ReportResults { results: results.collect(), leases }))
}

/// Whether a claim that has failed with `code`, or an earlier copy of it, may have leased jobs.
fn needs_repeat(caller: &HttpCaller, code: Code) -> bool {
    caller.request_id().is_some_and(|id| {
        code == Code::MaybeDone
            || id.is_repeat && matches!(code, Code::NotLeader | Code::Overloaded)
    })
}

/// Returns a result for each request. `check` gets each response when it is ready, with its index.
async fn run_batch<O: WorkerRequest>(
    caller: &HttpCaller,
    requests: Vec<Result<O, Invalid>>,
    timeout: impl Future<Output = ()>,
    check: impl Fn(usize, O::Response) -> Result<O::Response, Failure>,
) -> Vec<Result<O::Response, Failure>> {
    let mut results = Vec::with_capacity(requests.len());
    let mut valid = Vec::with_capacity(requests.len());
    for (index, request) in requests.into_iter().enumerate() {
        let request = request.map(|request| valid.push((index, request)));
        results.push(request.err().map(|invalid| Err(invalid.into())));
    }
    let on_result = |index, result: Result<O::Response, Failure>| {
        results[index] = Some(result.and_then(|response| check(index, response)));
    };
    tokio::select! {
        biased;
        () = caller.call_each(valid, on_result) => {}
        () = timeout => {}
    }
    let timed_out = || Err(Problem::maybe_done("the request timed out; send it again").into());
    results.into_iter().map(|result| result.unwrap_or_else(timed_out)).collect()
}

fn check_batch_size(field: &'static str, count: usize) -> Result<(), Failure> {
    if !(1..=ITEMS_MAX).contains(&count) {
        return Err(Failure::invalid(field, format!("must contain 1 to {ITEMS_MAX} entries")));
    }
    Ok(())
}

/// Extend several leases
///
/// Each request acts like `POST /v1/jobs/{id}/heartbeat`, succeeds or fails on its own, and is safe
/// to retry. One that takes longer than two seconds fails with `maybe_done`, so that a slow shard
/// does not delay the others.
#[endpoint(
    post, path = "/v1/jobs/heartbeats", tag = "leases", request_body = HeartbeatRequests,
    responses((status = 200, description = "The result of each request", body = HeartbeatResults))
)]
pub(super) async fn heartbeat_jobs(
    caller: HttpCaller,
    Json(HeartbeatRequests { requests }): Json<HeartbeatRequests>,
) -> Result<Response, Failure> {
    check_batch_size("requests", requests.len())?;
    let _batch_memory =
        caller.memory().reserve_batch(requests.len()).await.map_err(Problem::from)?;
    let caller = &caller.without_redirect();
    let requests = requests.into_iter().map(HeartbeatRequest::into_message).collect();
    let timeout = tokio::time::sleep(ITEM_TIMEOUT);
    let results = run_batch(caller, requests, timeout, |_, response| Ok(response)).await;
    let results = results.into_iter().map(|result| match result {
        Ok(extended) => HeartbeatResult::Extended(extended.into()),
        Err(failure) => HeartbeatResult::Rejected { problem: Box::new(failure.into()) },
    });
    Ok(ok(&HeartbeatResults { results: results.collect() }))
}

/// Record steps of several jobs
///
/// Each request acts like `POST /v1/jobs/{id}/steps`, succeeds or fails on its own, and is safe to
/// retry. Once the response holds about 2 MiB of stored results, the remaining requests that have
/// one fail with `maybe_done`.
#[endpoint(
    post, path = "/v1/jobs/steps", tag = "leases", request_body = StepRequests,
    responses((status = 200, description = "The result of each request", body = StepResults))
)]
pub(super) async fn record_steps_of_jobs(
    caller: HttpCaller,
    Json(StepRequests { requests }): Json<StepRequests>,
) -> Result<Response, Failure> {
    check_batch_size("requests", requests.len())?;
    let _batch_memory =
        caller.memory().reserve_batch(requests.len()).await.map_err(Problem::from)?;
    let caller = &caller.without_redirect();
    let requests: Vec<_> = requests.into_iter().map(|request| request.into_message()).collect();
    let request_bytes: Vec<usize> =
        requests.iter().map(|request| request.as_ref().map_or(0, Message::encoded_len)).collect();
    let charge = |index: usize, response: RecordJobStepsResponse| {
        let added = response.encoded_len().saturating_sub(request_bytes[index]);
        let fits = added <= UNCOUNTED_RESULT_BYTES || caller.memory().hold_batch_result(added);
        if fits { Ok(response) } else { Err(too_many_results().into()) }
    };
    let results = run_batch(caller, requests, std::future::pending(), charge).await;
    let results = results.into_iter().map(|result| match result {
        Ok(recorded) => StepResult::Recorded(recorded.into()),
        Err(failure) => StepResult::Rejected { problem: Box::new(failure.into()) },
    });
    Ok(ok(&StepResults { results: results.collect() }))
}

async fn finish(
    caller: &HttpCaller,
    job_id: String,
    outcome: Outcome,
    end: AttemptEnd,
) -> Result<Response, Failure> {
    Ok(ok(&AttemptEnded::from(caller.call(end.into_message(job_id, outcome)?).await?)))
}

/// Complete a job
///
/// Safe to retry, like `fail` and `release`. If it fails with `stale_lease`, nothing was changed.
#[endpoint(
    post, path = "/v1/jobs/{id}/complete", tag = "leases",
    params(LeasePath), request_body = AttemptEnd,
    responses((status = 200, description = "The attempt has ended", body = AttemptEnded))
)]
pub(super) async fn complete_job(
    caller: HttpCaller,
    Path(job): Path<LeasePath>,
    Json(end): Json<AttemptEnd>,
) -> Result<Response, Failure> {
    finish(&caller, job.id, Outcome::Complete, end).await
}

/// Fail a job's attempt
///
/// The job is retried if it has attempts left.
#[endpoint(
    post, path = "/v1/jobs/{id}/fail", tag = "leases",
    params(LeasePath),
    request_body(content = AttemptEnd, example = json!({"token": "1.17", "error": "the mail server is down"})),
    responses((status = 200, description = "The attempt has ended", body = AttemptEnded))
)]
pub(super) async fn fail_job(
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
#[endpoint(
    post, path = "/v1/jobs/{id}/release", tag = "leases",
    params(LeasePath),
    request_body(content = AttemptEnd, example = json!({"token": "1.17", "delay": "30s"})),
    responses((status = 200, description = "The attempt has ended", body = AttemptEnded))
)]
pub(super) async fn release_job(
    caller: HttpCaller,
    Path(job): Path<LeasePath>,
    Json(end): Json<AttemptEnd>,
) -> Result<Response, Failure> {
    finish(&caller, job.id, Outcome::Release, end).await
}

/// Suspend a job
///
/// Ends the attempt without using it up. The job is `waiting` until one of its pending steps ends.
/// It is due immediately if one has ended during the attempt, or if none is pending.
#[endpoint(
    post, path = "/v1/jobs/{id}/suspend", tag = "leases",
    params(LeasePath),
    request_body(content = AttemptEnd, example = json!({"token": "1.17"})),
    responses((status = 200, description = "The attempt has ended", body = AttemptEnded))
)]
pub(super) async fn suspend_job(
    caller: HttpCaller,
    Path(job): Path<LeasePath>,
    Json(end): Json<AttemptEnd>,
) -> Result<Response, Failure> {
    finish(&caller, job.id, Outcome::Suspend, end).await
}
