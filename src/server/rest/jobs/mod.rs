//! Endpoints that create and change jobs, and read their results. Workers use [`leases`].

mod leases;
pub(crate) mod logs;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use boomerang_core::QueueName;
use boomerang_model::convert::{job_reference, wait_ms};
use boomerang_model::{
    AttemptFilter, AttemptReport, DEFAULT_QUEUE, Instant, JobAttempts, JobBatchItem,
    JobBatchResult, JobChange, JobCreated, JobPath, JobQuery, JobResult, JobState, NewJob, NewJobs,
    Rescheduled, Wait,
};
use boomerang_openapi::endpoint;
use boomerang_service::problem::Problem;
use boomerang_wire::operations::Request as _;
use boomerang_wire::proto::{self, CreateJobsRequest, GetJobRequest};

use super::auth::caller::{HttpCaller, IdempotencyParam, TraceParam};
use super::error::Failure;
use super::json::{Json, Path, Query, QueryString, created, json_response, ok};
use super::tasks::{IDEMPOTENCY_KEY, header, take_idempotency_key};
use super::{Endpoint, endpoints, long_poll};

pub(crate) const CORRELATION_ID: &str = "x-correlation-id";

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![
    create_job,
    create_jobs,
    update_job,
    get_job_result,
    list_job_attempts,
    logs::read_job_log,
    leases::poll_queue,
    leases::complete_job,
    leases::fail_job,
    leases::release_job,
    leases::suspend_job,
    leases::report_jobs,
    leases::heartbeat_jobs,
    leases::record_steps_of_jobs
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
    check_created(stored.jobs.pop().ok_or_else(Failure::incomplete)?)
}

fn check_created(job: proto::JobCreated) -> Result<proto::JobCreated, Failure> {
    Problem::check_response(job)
        .map_err(|problem| Failure::of_request(CreateJobsRequest::MESSAGE, problem))
}

/// Create a job
///
/// Responds after a quorum of replicas has stored the job on disk.
#[endpoint(
    post, path = "/v1/jobs", tag = "jobs",
    params(IdempotencyParam,
        ("X-Correlation-Id" = Option<String>, Header, description = "Default `correlation_id`, used if the job has none"), TraceParam),
    request_body = NewJob,
    responses(
        (status = 201, description = "The job was stored", body = JobCreated, headers(("Location" = String, description = "Path of the job"))),
        (status = 200, description = "A job with the same `idempotency_key` or `key` was returned or replaced", body = JobCreated),
    )
)]
async fn create_job(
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
#[endpoint(
    post, path = "/v1/jobs/batch", tag = "jobs", params(TraceParam), request_body = NewJobs,
    responses((status = 200, description = "The result for each job", body = JobBatchResult))
)]
async fn create_jobs(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(batch): Json<NewJobs>,
) -> Result<Response, Failure> {
    if headers.contains_key(IDEMPOTENCY_KEY) {
        return Err(Failure::invalid(
            "Idempotency-Key",
            "not supported for batches; set idempotency_key on each job",
        ));
    }
    let name = queue_name(batch.queue.as_deref())?;
    let queue = name.to_string();
    let mut jobs = Vec::new();
    for (position, job) in batch.jobs.into_iter().enumerate() {
        let message = if job.queue.as_ref().is_some_and(|job_queue| *job_queue != queue) {
            Err(Failure::invalid("queue", "must match the queue of the batch"))
        } else {
            header(&headers, CORRELATION_ID).and_then(|id| Ok(job.into_message(id)?))
        };
        jobs.push(message.map_err(|failure| failure.rename("", &format!("jobs[{position}]")))?);
    }
    let caller = caller.without_redirect();
    let responses = caller.call(CreateJobsRequest { queue, jobs }).await?.jobs;
    let results = responses.into_iter().map(|response| match check_created(response) {
        Ok(response) => JobBatchItem::Submitted(response.into()),
        Err(failure) => JobBatchItem::Rejected { problem: failure.into() },
    });
    let results: Vec<_> = results.collect();
    let rejected =
        results.iter().filter(|result| matches!(result, JobBatchItem::Rejected { .. })).count();
    let leaders = batch.with_leaders.then(|| caller.leaders(Some(&name)));
    Ok(ok(&JobBatchResult { results, rejected, leaders }))
}

/// `query` must have no parameters left but those of [`JobQuery`].
async fn fetch(
    caller: &HttpCaller,
    job: JobPath,
    query: QueryString,
    request: GetJobRequest,
) -> Result<proto::Job, Failure> {
    let job_id = job_reference(job.id, query.parse::<JobQuery>()?.queue)?;
    let response = long_poll::call(caller, GetJobRequest { job_id, ..request }).await?;
    response.job.ok_or_else(Failure::incomplete)
}

/// Get the result of a job
#[endpoint(
    get, path = "/v1/jobs/{id}/result", tag = "jobs", params(JobPath, JobQuery, Wait),
    responses(
        (status = 200, description = "The job has finished, and `state` gives the outcome", body = JobResult),
        (status = 202, description = "The job has not finished yet", body = JobResult),
    )
)]
async fn get_job_result(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    mut query: QueryString,
) -> Result<Response, Failure> {
    let wait_ms = wait_ms("wait", query.take::<Wait>()?.wait)?;
    let job = fetch(&caller, job, query, GetJobRequest { wait_ms, ..Default::default() }).await?;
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
#[endpoint(
    get, path = "/v1/jobs/{id}/attempts", tag = "jobs", params(JobPath, JobQuery, AttemptFilter),
    responses((status = 200, description = "The job's attempts", body = JobAttempts))
)]
async fn list_job_attempts(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    mut query: QueryString,
) -> Result<Response, Failure> {
    let filter: AttemptFilter = query.take()?;
    let request = GetJobRequest { all_attempts: true, ..Default::default() };
    let mut found = JobAttempts::from(fetch(&caller, job, query, request).await?);
    found.attempts.retain(|attempt| filter.state.is_none_or(|state| state == attempt.state));
    Ok(ok(&found))
}

/// Change a job
///
/// Changes the due time, payload or priority. Fails with `too_late` if the job is running or has
/// finished.
#[endpoint(
    patch, path = "/v1/jobs/{id}", tag = "jobs", params(JobPath, JobQuery), request_body = JobChange,
    responses((status = 200, description = "The job was changed", body = Rescheduled))
)]
async fn update_job(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    Query(query): Query<JobQuery>,
    Json(body): Json<JobChange>,
) -> Result<Response, Failure> {
    let request = body.into_message(job_reference(job.id, query.queue)?)?;
    Ok(ok(&Rescheduled { due: Instant(caller.call(request).await?.due_ms) }))
}
