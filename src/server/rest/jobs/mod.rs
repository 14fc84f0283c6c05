//! Job endpoints: create, get, list, reschedule, cancel and retry. Workers use [`leases`] and
//! [`workers`].

pub(crate) mod leases;
pub(crate) mod logs;
pub(crate) mod queues;
pub(crate) mod workers;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use boomerang_core::QueueName;
use boomerang_model::common::{Reschedule, Rescheduled};
use boomerang_model::jobs::{
    AttemptFilter, AttemptReport, DEFAULT_QUEUE, Job, JobAttempt, JobAttempts, JobBatchItem,
    JobBatchResult, JobCancelled, JobCreated, JobFilter, JobPath, JobQuery, JobResult, JobRetried,
    JobState, Jobs, NewJob, NewJobs, Wait, job_reference,
};
use boomerang_model::times::{Instant, Span};
use boomerang_model::{Page, page_cursor};
use boomerang_service::problem::Problem;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    CancelJobRequest, CreateJobsRequest, GetJobRequest, ListJobsRequest, RetryJobRequest,
};

use super::auth::caller::{HttpCaller, NamespaceParam, TraceParam};
use super::error::{ErrorResponses, Failure};
use super::json::{FilterQuery, Json, Path, Query, created, json_response, ok};
use super::long_poll::{get_job, wait_ms};
use super::tasks::{IDEMPOTENCY_KEY, bulk, header, take_idempotency_key};
use super::{Endpoint, endpoints};

pub(crate) const CORRELATION_ID: &str = "x-correlation-id";

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![
    create,
    list,
    create_batch,
    show,
    update,
    show_result,
    attempts,
    cancel,
    retry,
    bulk::cancel_jobs,
    bulk::retry_jobs,
    logs::read,
    logs::append,
    queues::list,
    queues::put,
    queues::show,
    queues::remove,
    queues::pause,
    queues::resume,
    queues::purge,
    leases::poll_queue,
    leases::poll_queues,
    leases::heartbeat,
    leases::complete,
    leases::fail,
    leases::release,
    leases::report,
    workers::list,
    workers::register,
    workers::show,
    workers::heartbeat,
    workers::drain,
    workers::resume,
    workers::leave
];

fn queue_name(name: Option<&str>) -> Result<QueueName, Failure> {
    Ok(name.unwrap_or(DEFAULT_QUEUE).parse::<QueueName>()?)
}

/// Submits a single job as a batch of one. Fails if that job is rejected.
pub(crate) async fn submit_one(
    caller: &HttpCaller,
    queue: &str,
    job: proto::NewJob,
) -> Result<proto::JobCreated, Failure> {
    let request = CreateJobsRequest { queue: queue.to_owned(), jobs: vec![job] };
    let mut stored = caller.call(request).await.map_err(|failure| failure.strip_path("jobs[0]"))?;
    Ok(Problem::check_response(stored.jobs.pop().ok_or_else(Failure::incomplete)?)?)
}

/// Create a job
///
/// Responds after a quorum of replicas has stored the job on disk.
#[boomerang_openapi::endpoint(
    post, path = "/v1/jobs", tag = "jobs", operation_id = "create_job",
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same job"),
        ("X-Correlation-Id" = Option<String>, Header, description = "Default `correlation_id`, used if the job has none"), TraceParam),
    request_body = NewJob,
    responses(
        (status = 201, description = "The job was stored", body = JobCreated, headers(("Location" = String, description = "Path of the job"))),
        (status = 200, description = "A job with the same `idempotency_key` or `key` was returned or replaced", body = JobCreated),
        ErrorResponses,
    )
)]
pub(super) async fn create(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(mut job): Json<NewJob>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut job.idempotency_key)?;
    let caller = caller.without_redirect();
    let queue = queue_name(job.queue.as_deref())?;
    let job = job.into_message(header(&headers, CORRELATION_ID)?)?;
    let job = JobCreated::from(submit_one(&caller, queue.as_str(), job).await?);
    Ok(created(format!("/v1/jobs/{}", job.id), job.duplicate || job.replaced, &job))
}

/// Create a batch of jobs
///
/// The `X-Correlation-Id` and `traceparent` headers apply to every job in the batch.
#[boomerang_openapi::endpoint(
    post, path = "/v1/jobs/batch", tag = "jobs", operation_id = "create_jobs", params(NamespaceParam, TraceParam), request_body = NewJobs,
    responses((status = 200, description = "The result for each job", body = JobBatchResult), ErrorResponses)
)]
pub(super) async fn create_batch(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(batch): Json<NewJobs>,
) -> Result<Response, Failure> {
    if headers.contains_key(IDEMPOTENCY_KEY) {
        return Err(Failure::invalid(
            "Idempotency-Key: not supported for batches; set idempotency_key on each job",
        ));
    }
    let queue = queue_name(batch.queue.as_deref())?.to_string();
    let mut jobs = Vec::new();
    for (position, job) in batch.jobs.into_iter().enumerate() {
        let message = if job.queue.as_ref().is_some_and(|job_queue| *job_queue != queue) {
            Err(Failure::invalid("queue: must match the queue of the batch"))
        } else {
            header(&headers, CORRELATION_ID).and_then(|id| Ok(job.into_message(id)?))
        };
        jobs.push(message.map_err(|failure| failure.prefix_path(&format!("jobs[{position}]")))?);
    }
    let responses = caller.without_redirect().call(CreateJobsRequest { queue, jobs }).await?.jobs;
    let results = responses.into_iter().map(|response| match Problem::check_response(response) {
        Ok(response) => JobBatchItem::Submitted(response.into()),
        Err(problem) => JobBatchItem::Rejected { problem: Failure::from(problem).into() },
    });
    let results: Vec<_> = results.collect();
    let rejected =
        results.iter().filter(|result| matches!(result, JobBatchItem::Rejected { .. })).count();
    Ok(ok(&JobBatchResult { results, rejected }))
}

/// List jobs
///
/// Returns the newest first. A client with only the worker role may use `state=running` to list the
/// jobs that it has claimed.
#[boomerang_openapi::endpoint(
    get, path = "/v1/jobs", tag = "jobs", operation_id = "list_jobs", params(JobFilter, Page),
    responses((status = 200, description = "A page of jobs", body = Jobs), ErrorResponses)
)]
pub(super) async fn list(
    caller: HttpCaller,
    FilterQuery(filter, page): FilterQuery<JobFilter, Page>,
) -> Result<Response, Failure> {
    let (limit, next_token) = page.into_limit_and_token()?;
    let request = ListJobsRequest { with_input: true, limit, next_token, ..filter.into_message() };
    let page = caller.without_redirect().call(request).await?;
    Ok(ok(&Jobs {
        jobs: page.jobs.into_iter().map(Job::from).collect(),
        next: page_cursor(page.next_token),
    }))
}

async fn fetch(
    caller: &HttpCaller,
    job: JobPath,
    queue: Option<String>,
    all_attempts: bool,
    wait: Option<Span>,
) -> Result<proto::Job, Failure> {
    let job_id = job_reference(job.id, queue.as_deref())?;
    let request = GetJobRequest { job_id, all_attempts, wait_ms: wait_ms(wait)? };
    get_job(caller, request).await?.job.ok_or_else(Failure::incomplete)
}

/// Get a job
///
/// A finished job is available until its queue's retention period ends.
#[boomerang_openapi::endpoint(
    get, path = "/v1/jobs/{id}", tag = "jobs", operation_id = "get_job", params(JobPath, Wait),
    responses((status = 200, description = "The job, with its latest attempt", body = Job), ErrorResponses)
)]
pub(super) async fn show(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    Query(query): Query<Wait>,
) -> Result<Response, Failure> {
    Ok(ok(&Job::from(fetch(&caller, job, query.queue, false, query.wait).await?)))
}

/// Get the result of a job
#[boomerang_openapi::endpoint(
    get, path = "/v1/jobs/{id}/result", tag = "jobs", operation_id = "get_job_result", params(JobPath, Wait),
    responses(
        (status = 200, description = "The job has finished, and `state` gives the outcome", body = JobResult),
        (status = 202, description = "The job has not finished yet", body = JobResult),
        ErrorResponses,
    )
)]
pub(super) async fn show_result(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    Query(query): Query<Wait>,
) -> Result<Response, Failure> {
    let job = fetch(&caller, job, query.queue, false, query.wait).await?;
    let state = JobState::from(job.state());
    let last_attempt = job.attempts.first().filter(|_| state.is_finished());
    let report = last_attempt.map(AttemptReport::from_message).unwrap_or_default();
    let status = if state.is_finished() { StatusCode::OK } else { StatusCode::ACCEPTED };
    Ok(json_response(
        status,
        &JobResult {
            state,
            correlation_id: job.headers.unwrap_or_default().correlation_id,
            report,
        },
    ))
}

/// List the attempts of a job
///
/// The last 100 attempts are retained. If the response would be too large, older attempts omit
/// `result` and `log_tail`.
#[boomerang_openapi::endpoint(
    get, path = "/v1/jobs/{id}/attempts", tag = "jobs", operation_id = "list_job_attempts", params(JobPath, AttemptFilter),
    responses((status = 200, description = "The job's attempts", body = JobAttempts), ErrorResponses)
)]
pub(super) async fn attempts(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    Query(filter): Query<AttemptFilter>,
) -> Result<Response, Failure> {
    let all = fetch(&caller, job, filter.queue, true, None).await?.attempts;
    let is_selected =
        |attempt: &JobAttempt| filter.state.is_none_or(|state| state == attempt.state);
    let selected = all.into_iter().map(JobAttempt::from).filter(is_selected).collect();
    Ok(ok(&JobAttempts { attempts: selected }))
}

/// Reschedule a job
///
/// Fails with `too_late` if the job has started or finished.
#[boomerang_openapi::endpoint(
    patch, path = "/v1/jobs/{id}", tag = "jobs", operation_id = "update_job", params(JobPath, JobQuery), request_body = Reschedule,
    responses((status = 200, description = "The job was rescheduled", body = Rescheduled), ErrorResponses)
)]
pub(super) async fn update(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    Query(query): Query<JobQuery>,
    Json(body): Json<Reschedule>,
) -> Result<Response, Failure> {
    let request = body.into_job_message(job_reference(job.id, query.queue.as_deref())?)?;
    Ok(ok(&Rescheduled { due: Instant(caller.call(request).await?.due_ms) }))
}

/// Cancel a job
///
/// A running job stays `running` until its worker has stopped it. The worker is notified at its
/// next heartbeat, and no further attempt starts. Succeeds if the job is already cancelled, and
/// fails with `too_late` if it has succeeded or failed.
#[boomerang_openapi::endpoint(
    post, path = "/v1/jobs/{id}/cancel", tag = "jobs", operation_id = "cancel_job", params(JobPath, JobQuery),
    responses((status = 200, description = "The job was cancelled or is being stopped", body = JobCancelled), ErrorResponses)
)]
pub(super) async fn cancel(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    Query(query): Query<JobQuery>,
) -> Result<Response, Failure> {
    let job_id = job_reference(job.id, query.queue.as_deref())?;
    Ok(ok(&JobCancelled::from(caller.call(CancelJobRequest { job_id }).await?)))
}

/// Retry a job
///
/// Resets the job's attempt count. Fails with `conflict` unless the job has failed or been
/// cancelled.
#[boomerang_openapi::endpoint(
    post, path = "/v1/jobs/{id}/retry", tag = "jobs", operation_id = "retry_job", params(JobPath, JobQuery),
    responses((status = 200, description = "The job is due immediately", body = JobRetried), ErrorResponses)
)]
pub(super) async fn retry(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    Query(query): Query<JobQuery>,
) -> Result<Response, Failure> {
    let job_id = job_reference(job.id, query.queue.as_deref())?;
    Ok(ok(&JobRetried::from(caller.call(RetryJobRequest { job_id }).await?)))
}
