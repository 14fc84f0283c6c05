//! Jobs: submitted, shown, listed, cancelled, retried. What a worker does with one is in [`leases`](leases).

pub(crate) mod leases;
pub(crate) mod logs;
pub(crate) mod queues;
pub(crate) mod request;
mod response;
pub(crate) mod workers;

use std::collections::HashMap;

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_service::problem::Problem;
use boomerang_task::QueueName;
use boomerang_wire::proto;
use boomerang_wire::proto::{CancelJobRequest, GetJobRequest, ListJobsRequest, RetryJobRequest, SubmitJobsRequest};
use request::NewJob;
use response::{Job, JobPath, JobState, Run, RunReport, RunStatus};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::auth::caller::{Asker, Where};
use super::error::{Failure, ProblemShown, Refusals};
use super::json::{Json, Path, Query, answer, ok};
use super::long_poll::{get_job, wait_ms};
use super::tasks::{IDEMPOTENCY_KEY, next_of, page_limit, take_idempotency_key};
use super::times::{Instant, Span};

/// A job, or the task of a job with a schedule, that is stored by a majority
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Submitted {
    /// The job; absent with a schedule
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    /// With a schedule: the recurring task, under `/v1/tasks`. `/v1/jobs?task=` lists its jobs
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    due: Option<Instant>,
    /// It was there already, under the same idempotency key or unique key
    duplicate: bool,
}

impl From<proto::SubmittedJob> for Submitted {
    fn from(job: proto::SubmittedJob) -> Self {
        Self { id: Some(job.job_id), task: None, due: Instant::unless_zero(job.due_ms), duplicate: job.duplicate }
    }
}

fn queue_name(given: Option<&str>) -> Result<QueueName, Failure> {
    Ok(given.unwrap_or("default").parse::<QueueName>().map_err(Problem::from)?)
}

/// Submits a batch of one job; a refusal of that job is the failure.
pub(crate) async fn submit_one(asker: &Asker, queue: &str, job: proto::NewJob) -> Result<proto::SubmittedJob, Failure> {
    let request = SubmitJobsRequest { queue: queue.to_owned(), jobs: vec![job] };
    let mut stored = asker.ask(request).await.map_err(|failure| failure.outside("jobs[0]"))?;
    Ok(Problem::unless_done(stored.jobs.pop().ok_or_else(Failure::incomplete)?)?)
}

/// Submit a job
///
/// Answered when a majority has it on disk. With a `schedule`, a recurring task is registered instead, which submits the job at each
/// occurrence.
#[utoipa::path(
    post, path = "/v1/jobs", tag = "jobs", operation_id = "submit_job",
    params(Where, ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same job, however often it is sent"),
        ("X-Correlation-Id" = Option<String>, Header, description = "The `correlation_id` of a job that names none"),
        ("traceparent" = Option<String>, Header, description = "The trace that runs are to be part of, as W3C Trace Context says")),
    request_body = NewJob,
    responses(
        (status = 201, description = "It is stored", body = Submitted, headers(("Location" = String, description = "The job, or the task"))),
        (status = 200, description = "It was there already, under one of its keys", body = Submitted),
        Refusals,
    )
)]
pub(super) async fn submit(asker: Asker, headers: HeaderMap, Json(mut job): Json<NewJob>) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut job.idempotency_key)?;
    let (asker, queue) = (asker.of_many(), queue_name(job.queue.as_deref())?);
    let (place, submitted) = match job.schedule.take() {
        Some(schedule) => {
            let task = job.into_task(&queue, schedule, &headers)?;
            let task = asker.ask(task).await.inspect_err(|_| asker.count_refused(1))?;
            let (due, duplicate) = (Instant::unless_zero(task.scheduled_time_ms), task.duplicate);
            (format!("/v1/tasks/{}", task.task_id), Submitted { id: None, task: Some(task.task_id), due, duplicate })
        }
        None => {
            let job = submit_one(&asker, queue.as_str(), job.into_message(&headers)?).await?;
            (format!("/v1/jobs/{}", job.job_id), Submitted::from(job))
        }
    };
    let status = if submitted.duplicate { StatusCode::OK } else { StatusCode::CREATED };
    Ok(([(LOCATION, place)], answer(status, &submitted)).into_response())
}

/// Jobs for one queue
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"queue": "mail", "jobs": [{"handler": "send", "payload": {"order": 7}}]}))]
pub(super) struct NewJobs {
    /// Made on first use; `default` unless given
    queue: Option<String>,
    /// Without schedules. If one is invalid, none is stored; a full queue may refuse some of them
    #[schema(min_items = 1, max_items = 1_000)]
    jobs: Vec<NewJob>,
}

/// What became of each job, in their order
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct SubmittedJobs {
    results: Vec<SubmittedOrRefused>,
    /// How many of them were refused
    refused: usize,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
enum SubmittedOrRefused {
    Submitted(Submitted),
    Refused { problem: ProblemShown },
}

/// Submit many jobs
///
/// The headers `X-Correlation-Id` and `traceparent` apply to all of them.
#[utoipa::path(
    post, path = "/v1/jobs/batch", tag = "jobs", operation_id = "submit_jobs", params(Where), request_body = NewJobs,
    responses((status = 200, description = "What became of each", body = SubmittedJobs), Refusals)
)]
pub(super) async fn submit_batch(
    asker: Asker,
    headers: HeaderMap,
    Json(batch): Json<NewJobs>,
) -> Result<Response, Failure> {
    if headers.contains_key(IDEMPOTENCY_KEY) {
        return Err(Failure::invalid("Idempotency-Key: each job of a batch has its own, as idempotency_key"));
    }
    let queue = queue_name(batch.queue.as_deref())?.to_string();
    let mut jobs = Vec::new();
    for (position, job) in batch.jobs.into_iter().enumerate() {
        let message = if job.schedule.is_some() {
            Err(Failure::invalid("schedule: a job that has one cannot be part of a batch"))
        } else if job.queue.as_ref().is_some_and(|own| *own != queue) {
            Err(Failure::invalid("queue: differs from that of the batch"))
        } else {
            job.into_message(&headers)
        };
        jobs.push(message.map_err(|failure| failure.within(&format!("jobs[{position}]")))?);
    }
    let answers = asker.of_many().ask(SubmitJobsRequest { queue, jobs }).await?.jobs;
    let results = answers.into_iter().map(|answer| match Problem::unless_done(answer) {
        Ok(answer) => SubmittedOrRefused::Submitted(answer.into()),
        Err(problem) => SubmittedOrRefused::Refused { problem: Failure::from(problem).into() },
    });
    let results: Vec<_> = results.collect();
    let refused = results.iter().filter(|result| matches!(result, SubmittedOrRefused::Refused { .. })).count();
    Ok(ok(&SubmittedJobs { results, refused }))
}

/// Which jobs are listed
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Filter {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    queue: Option<String>,
    state: Option<JobState>,
    /// Those of one client
    client: Option<String>,
    name: Option<String>,
    /// Like `key=value`. Given several times: jobs that have all of them
    #[serde(default)]
    label: Vec<String>,
    /// The worker of the last run
    worker_id: Option<String>,
    idempotency_key: Option<String>,
    correlation_id: Option<String>,
    /// The id of the task that submitted them
    #[serde(alias = "task_id")]
    task: Option<String>,
    /// Jobs on a page; 100 unless given
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next` of the page before, with the same filter
    cursor: Option<String>,
}

/// A page of jobs
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Jobs {
    jobs: Vec<Job>,
    /// The `cursor` of the next page; absent on the last one. A page may be short or empty, and yet not be the last
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List jobs
///
/// Newest first. A client that is only a worker may ask for `state=running`, and gets the jobs that it has claimed.
#[utoipa::path(
    get, path = "/v1/jobs", tag = "jobs", operation_id = "list_jobs", params(Filter),
    responses((status = 200, description = "A page of them", body = Jobs), Refusals)
)]
pub(super) async fn list(asker: Asker, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    let mut labels = HashMap::new();
    for label in &filter.label {
        let (key, value) =
            label.split_once('=').ok_or_else(|| Failure::invalid(format!("label: '{label}' is not like key=value")))?;
        if labels.insert(key.to_owned(), value.to_owned()).is_some() {
            return Err(Failure::invalid(format!("label: the key '{key}' is given twice")));
        }
    }
    let request = ListJobsRequest {
        queue: filter.queue.unwrap_or_default(),
        state: filter.state.map_or(0, |state| proto::job::State::from(state).into()),
        client_id: filter.client.unwrap_or_default(),
        name: filter.name.unwrap_or_default(),
        labels,
        worker_id: filter.worker_id.unwrap_or_default(),
        dedup_key: filter.idempotency_key.unwrap_or_default(),
        correlation_id: filter.correlation_id.unwrap_or_default(),
        task_id: filter.task.unwrap_or_default(),
        with_work: true,
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = asker.of_many().ask_for_page(request).await?;
    Ok(ok(&Jobs { jobs: page.jobs.into_iter().map(Job::from).collect(), next: next_of(page.next_token) }))
}

/// How long to wait for a job's end
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Wait {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// The answer comes when the job has ended, or after so long; 0 unless given, 50s at most
    wait: Option<Span>,
}

async fn fetch(asker: &Asker, job_id: String, all_runs: bool, wait: Option<Span>) -> Result<proto::Job, Failure> {
    let request = GetJobRequest { job_id, all_runs, wait_ms: wait_ms(wait)? };
    get_job(asker, request).await?.job.ok_or_else(Failure::incomplete)
}

/// Show a job
///
/// One that has ended is found for as long as its queue keeps it.
#[utoipa::path(
    get, path = "/v1/jobs/{id}", tag = "jobs", operation_id = "get_job", params(JobPath, Wait),
    responses((status = 200, description = "As it stands now, with its last run", body = Job), Refusals)
)]
pub(super) async fn show(
    asker: Asker,
    Path(job): Path<JobPath>,
    Query(query): Query<Wait>,
) -> Result<Response, Failure> {
    Ok(ok(&Job::from(fetch(&asker, job.id, false, query.wait).await?)))
}

/// How a job has ended
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct JobResult {
    state: JobState,
    correlation_id: String,
    #[serde(flatten)]
    report: RunReport,
}

/// Show the result of a job
#[utoipa::path(
    get, path = "/v1/jobs/{id}/result", tag = "jobs", operation_id = "get_job_result", params(JobPath, Wait),
    responses(
        (status = 200, description = "It has ended: `state` says how", body = JobResult),
        (status = 202, description = "It has not ended yet", body = JobResult),
        Refusals,
    )
)]
pub(super) async fn show_result(
    asker: Asker,
    Path(job): Path<JobPath>,
    Query(query): Query<Wait>,
) -> Result<Response, Failure> {
    let job = fetch(&asker, job.id, false, query.wait).await?;
    let state = JobState::from(job.state());
    let (status, report) = match state {
        JobState::Waiting | JobState::Running => (StatusCode::ACCEPTED, RunReport::default()),
        _ => (StatusCode::OK, job.runs.first().map(RunReport::of).unwrap_or_default()),
    };
    Ok(answer(status, &JobResult { state, correlation_id: job.headers.unwrap_or_default().correlation_id, report }))
}

/// Which runs are listed
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct RunFilter {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    status: Option<RunStatus>,
}

/// Runs of one job, newest first
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Runs {
    runs: Vec<Run>,
}

/// List the runs of a job
///
/// The last 100 are kept. Older ones come without `result` and `log_tail` when the answer would grow too large.
#[utoipa::path(
    get, path = "/v1/jobs/{id}/runs", tag = "jobs", operation_id = "list_runs", params(JobPath, RunFilter),
    responses((status = 200, description = "Its runs", body = Runs), Refusals)
)]
pub(super) async fn runs(
    asker: Asker,
    Path(job): Path<JobPath>,
    Query(filter): Query<RunFilter>,
) -> Result<Response, Failure> {
    let all = fetch(&asker, job.id, true, None).await?.runs.into_iter().map(Run::from);
    Ok(ok(&Runs { runs: all.filter(|run| filter.status.is_none_or(|status| status == run.status)).collect() }))
}

/// Where a job stands after it was cancelled or retried
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct JobChanged {
    state: JobState,
}

/// Cancel a job
///
/// One that runs stays `running` until its worker has stopped, which the next heartbeat tells it to; no other run follows. `too_late`:
/// it has succeeded or failed.
#[utoipa::path(
    post, path = "/v1/jobs/{id}/cancel", tag = "jobs", operation_id = "cancel_job", params(JobPath, Where),
    responses((status = 200, description = "It is cancelled, or being stopped", body = JobChanged), Refusals)
)]
pub(super) async fn cancel(asker: Asker, Path(job): Path<JobPath>) -> Result<Response, Failure> {
    let done = asker.ask(CancelJobRequest { job_id: job.id }).await?;
    Ok(ok(&JobChanged { state: done.state().into() }))
}

/// Retry a job
///
/// Only one that has failed or was cancelled; it gets all its attempts again.
#[utoipa::path(
    post, path = "/v1/jobs/{id}/retry", tag = "jobs", operation_id = "retry_job", params(JobPath, Where),
    responses((status = 200, description = "It is due at once", body = JobChanged), Refusals)
)]
pub(super) async fn retry(asker: Asker, Path(job): Path<JobPath>) -> Result<Response, Failure> {
    asker.ask(RetryJobRequest { job_id: job.id }).await?;
    Ok(ok(&JobChanged { state: JobState::Waiting }))
}
