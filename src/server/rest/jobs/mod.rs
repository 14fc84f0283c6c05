//! Job endpoints: submit, get, list, cancel and retry. Workers use [`leases`] and [`workers`].

pub(crate) mod leases;
pub(crate) mod logs;
pub(crate) mod queues;
pub(crate) mod workers;

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::jobs::{
    Filter, Job, JobChanged, JobPath, JobResult, JobState, Jobs, NewJob, NewJobs, Run, RunFilter,
    RunReport, Runs, Submitted, SubmittedJobs, SubmittedOrRefused, Wait,
};
use boomerang_model::page_cursor;
use boomerang_model::times::Span;
use boomerang_service::problem::Problem;
use boomerang_task::QueueName;
use boomerang_wire::proto;
use boomerang_wire::proto::{CancelJobRequest, GetJobRequest, RetryJobRequest, SubmitJobsRequest};
use utoipa_axum::routes;

use super::ApiRouter;
use super::auth::caller::{HttpCaller, NamespaceParam, TraceParam};
use super::error::{ErrorResponses, Failure};
use super::json::{Json, Path, Query, json_response, ok};
use super::long_poll::{get_job, wait_ms};
use super::tasks::{IDEMPOTENCY_KEY, header, take_idempotency_key};

pub(crate) const CORRELATION_ID: &str = "x-correlation-id";

pub(super) fn routes(router: ApiRouter) -> ApiRouter {
    router
        .routes(routes!(submit, list))
        .routes(routes!(submit_batch))
        .routes(routes!(show))
        .routes(routes!(show_result))
        .routes(routes!(runs))
        .routes(routes!(cancel))
        .routes(routes!(retry))
        .routes(routes!(logs::read, logs::append))
        .routes(routes!(queues::list))
        .routes(routes!(queues::put, queues::show, queues::remove))
        .routes(routes!(queues::pause))
        .routes(routes!(queues::resume))
        .routes(routes!(queues::purge))
        .routes(routes!(leases::poll_queue))
        .routes(routes!(leases::poll_queues))
        .routes(routes!(leases::heartbeat))
        .routes(routes!(leases::complete))
        .routes(routes!(leases::fail))
        .routes(routes!(leases::release))
        .routes(routes!(workers::list))
        .routes(routes!(workers::register, workers::show))
        .routes(routes!(workers::heartbeat))
        .routes(routes!(workers::drain))
        .routes(routes!(workers::resume))
        .routes(routes!(workers::leave))
}

fn queue_name(name: Option<&str>) -> Result<QueueName, Failure> {
    Ok(name.unwrap_or("default").parse::<QueueName>()?)
}

/// Submits a single job as a batch of one. Fails if that job is rejected.
pub(crate) async fn submit_one(
    caller: &HttpCaller,
    queue: &str,
    job: proto::NewJob,
) -> Result<proto::SubmittedJob, Failure> {
    let request = SubmitJobsRequest { queue: queue.to_owned(), jobs: vec![job] };
    let mut stored = caller.call(request).await.map_err(|failure| failure.strip_path("jobs[0]"))?;
    Ok(Problem::check_response(stored.jobs.pop().ok_or_else(Failure::incomplete)?)?)
}

/// Submit a job
///
/// Responds after a quorum of replicas has stored the job on disk. With `schedule`, registers a
/// recurring task instead, which submits the job at each occurrence.
#[utoipa::path(
    post, path = "/v1/jobs", tag = "jobs", operation_id = "submit_job",
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same job"),
        ("X-Correlation-Id" = Option<String>, Header, description = "Default `correlation_id`, used if the job has none"), TraceParam),
    request_body = NewJob,
    responses(
        (status = 201, description = "The job was stored", body = Submitted, headers(("Location" = String, description = "Path of the job, or of the recurring task"))),
        (status = 200, description = "A job with the same idempotency key or unique key already exists", body = Submitted),
        ErrorResponses,
    )
)]
pub(super) async fn submit(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(mut job): Json<NewJob>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut job.idempotency_key)?;
    let (caller, queue) = (caller.without_redirect(), queue_name(job.queue.as_deref())?);
    let correlation_id = header(&headers, CORRELATION_ID)?;
    let (location, submitted) = match job.schedule.take() {
        Some(schedule) => {
            let task = job.into_task(&queue, schedule, correlation_id)?;
            let task = caller.call(task).await.inspect_err(|_| caller.count_rejected(1))?;
            (format!("/v1/tasks/{}", task.task_id), Submitted::from(task))
        }
        None => {
            let job =
                submit_one(&caller, queue.as_str(), job.into_message(correlation_id)?).await?;
            (format!("/v1/jobs/{}", job.job_id), Submitted::from(job))
        }
    };
    let status = if submitted.duplicate { StatusCode::OK } else { StatusCode::CREATED };
    Ok(([(LOCATION, location)], json_response(status, &submitted)).into_response())
}

/// Submit a batch of jobs
///
/// The `X-Correlation-Id` and `traceparent` headers apply to every job in the batch.
#[utoipa::path(
    post, path = "/v1/jobs/batch", tag = "jobs", operation_id = "submit_jobs", params(NamespaceParam, TraceParam), request_body = NewJobs,
    responses((status = 200, description = "The result for each job", body = SubmittedJobs), ErrorResponses)
)]
pub(super) async fn submit_batch(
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
        let message = if job.schedule.is_some() {
            Err(Failure::invalid("schedule: not supported in a batch; submit this job separately"))
        } else if job.queue.as_ref().is_some_and(|job_queue| *job_queue != queue) {
            Err(Failure::invalid("queue: must match the queue of the batch"))
        } else {
            header(&headers, CORRELATION_ID).and_then(|id| Ok(job.into_message(id)?))
        };
        jobs.push(message.map_err(|failure| failure.prefix_path(&format!("jobs[{position}]")))?);
    }
    let responses = caller.without_redirect().call(SubmitJobsRequest { queue, jobs }).await?.jobs;
    let results = responses.into_iter().map(|response| match Problem::check_response(response) {
        Ok(response) => SubmittedOrRefused::Submitted(response.into()),
        Err(problem) => SubmittedOrRefused::Refused { problem: Failure::from(problem).into() },
    });
    let results: Vec<_> = results.collect();
    let rejected = results
        .iter()
        .filter(|result| matches!(result, SubmittedOrRefused::Refused { .. }))
        .count();
    Ok(ok(&SubmittedJobs { results, refused: rejected }))
}

/// List jobs
///
/// Returns the newest first. A client with only the worker role may use `state=running` to list the
/// jobs that it has claimed.
#[utoipa::path(
    get, path = "/v1/jobs", tag = "jobs", operation_id = "list_jobs", params(Filter),
    responses((status = 200, description = "A page of jobs", body = Jobs), ErrorResponses)
)]
pub(super) async fn list(
    caller: HttpCaller,
    Query(filter): Query<Filter>,
) -> Result<Response, Failure> {
    let page = caller.without_redirect().call_paged(filter.into_message()?).await?;
    Ok(ok(&Jobs {
        jobs: page.jobs.into_iter().map(Job::from).collect(),
        next: page_cursor(page.next_token),
    }))
}

async fn fetch(
    caller: &HttpCaller,
    job_id: String,
    all_runs: bool,
    wait: Option<Span>,
) -> Result<proto::Job, Failure> {
    let request = GetJobRequest { job_id, all_runs, wait_ms: wait_ms(wait)? };
    get_job(caller, request).await?.job.ok_or_else(Failure::incomplete)
}

/// Get a job
///
/// A finished job is available until its queue's retention period ends.
#[utoipa::path(
    get, path = "/v1/jobs/{id}", tag = "jobs", operation_id = "get_job", params(JobPath, Wait),
    responses((status = 200, description = "The job, with its latest run", body = Job), ErrorResponses)
)]
pub(super) async fn show(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    Query(query): Query<Wait>,
) -> Result<Response, Failure> {
    Ok(ok(&Job::from(fetch(&caller, job.id, false, query.wait).await?)))
}

/// Get the result of a job
#[utoipa::path(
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
    let job = fetch(&caller, job.id, false, query.wait).await?;
    let state = JobState::from(job.state());
    let (status, report) = match state {
        JobState::Waiting | JobState::Running => (StatusCode::ACCEPTED, RunReport::default()),
        _ => (StatusCode::OK, job.runs.first().map(RunReport::from_message).unwrap_or_default()),
    };
    Ok(json_response(
        status,
        &JobResult {
            state,
            correlation_id: job.headers.unwrap_or_default().correlation_id,
            report,
        },
    ))
}

/// List the runs of a job
///
/// The last 100 runs are retained. If the response would be too large, older runs omit `result` and
/// `log_tail`.
#[utoipa::path(
    get, path = "/v1/jobs/{id}/runs", tag = "jobs", operation_id = "list_runs", params(JobPath, RunFilter),
    responses((status = 200, description = "The job's runs", body = Runs), ErrorResponses)
)]
pub(super) async fn runs(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
    Query(filter): Query<RunFilter>,
) -> Result<Response, Failure> {
    let all_runs = fetch(&caller, job.id, true, None).await?.runs.into_iter().map(Run::from);
    Ok(ok(&Runs {
        runs: all_runs
            .filter(|run| filter.status.is_none_or(|status| status == run.status))
            .collect(),
    }))
}

/// Cancel a job
///
/// A running job stays `running` until its worker has stopped it. The worker is notified at its
/// next heartbeat, and no further run starts. Fails with `too_late` if the job has already
/// succeeded or failed.
#[utoipa::path(
    post, path = "/v1/jobs/{id}/cancel", tag = "jobs", operation_id = "cancel_job", params(JobPath, NamespaceParam),
    responses((status = 200, description = "The job was cancelled or is being stopped", body = JobChanged), ErrorResponses)
)]
pub(super) async fn cancel(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
) -> Result<Response, Failure> {
    let response = caller.call(CancelJobRequest { job_id: job.id }).await?;
    Ok(ok(&JobChanged { state: response.state().into() }))
}

/// Retry a job
///
/// The job must have failed or been cancelled. Its attempt count is reset.
#[utoipa::path(
    post, path = "/v1/jobs/{id}/retry", tag = "jobs", operation_id = "retry_job", params(JobPath, NamespaceParam),
    responses((status = 200, description = "The job is due immediately", body = JobChanged), ErrorResponses)
)]
pub(super) async fn retry(
    caller: HttpCaller,
    Path(job): Path<JobPath>,
) -> Result<Response, Failure> {
    caller.call(RetryJobRequest { job_id: job.id }).await?;
    Ok(ok(&JobChanged { state: JobState::Waiting }))
}
