//! Client endpoints: create, list and get jobs, and list their runs.
//!
//! A job that has a `task_id` is recurring: it is a task whose occurrences each submit a job.

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use boomerang_core::Retry;
use boomerang_service::auth::authenticator::random_hex;
use boomerang_service::problem::Problem;
use boomerang_wire::convert::retry_to;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{GetJobRequest, ListJobsRequest};
use serde::{Deserialize, Serialize};

use super::model::{Job, RETRIES_LABEL, Run, SCHEDULE_LABEL, last_run, parse_status};
use super::recurring;
use super::requests::{Body, Caller, CompatError, Id, PAGE_MAX, QUEUE, not_found, required};
use crate::rest::Rest;
use crate::rest::error::Failure;
use crate::rest::jobs::{CORRELATION_ID, submit_one};
use crate::rest::json::{Query, json_response, ok};
use crate::rest::tasks::header;

/// 2025-01-01 in Unix milliseconds. Job IDs increase with the time since this epoch and wrap around
/// after 69 years.
const EPOCH_MS: u64 = 1_735_689_600_000;
/// Number of random low bits in a job ID. The remaining bits hold the time.
const RANDOM_BITS: u32 = 12;
/// Maximum number of IDs to try for one job. Two jobs created in the same millisecond get the same
/// ID with a probability of 1 in 4,096.
const ID_ATTEMPTS_MAX: usize = 8;
/// Label that holds a random value for each submission. A job with the generated ID may already
/// exist. If its label matches, it is this same submission, which a node forwarded twice. Otherwise
/// it is a different job, and another ID is tried.
const SUBMISSION_LABEL: &str = "submission";
const RETRIES_MAX: u32 = 999;
const LIMIT_DEFAULT: usize = 100;
/// Maximum `offset` in a listing. It is limited because the node must also read the skipped jobs.
const OFFSET_MAX: usize = 100_000;
/// Maximum number of runs listed for a recurring job. Each needs a separate request.
const OCCURRENCES_MAX: usize = 50;

/// Time limit of a job run, in milliseconds. Without it, a run whose final report was lost would
/// never end, because the worker's heartbeats keep extending the lease.
#[derive(Clone, Copy)]
pub(super) struct RunTimeout(pub u64);

/// Upstream ignores the case of JSON keys. The aliases accept the capitalized keys that untagged Go
/// structs and PowerShell objects produce.
#[derive(Deserialize)]
pub(super) struct NewJob {
    #[serde(alias = "Name")]
    name: Option<String>,
    #[serde(alias = "Command")]
    command: Option<String>,
    #[serde(alias = "Schedule")]
    schedule: Option<String>,
    #[serde(alias = "MaxRetries")]
    max_retries: Option<u32>,
}

/// Generates a job ID in `1..2^53`, so that a double can represent it exactly.
fn generate_id(now_ms: u64) -> u64 {
    let time = now_ms.saturating_sub(EPOCH_MS) % (1 << (53 - RANDOM_BITS));
    ((time << RANDOM_BITS) | (rand::random::<u64>() >> (64 - RANDOM_BITS))).max(1)
}

async fn fetch(caller: &Caller, job_id: String, all_attempts: bool) -> Result<proto::Job, Failure> {
    caller
        .retry_request(GetJobRequest { job_id, all_attempts, wait_ms: 0 })
        .await?
        .job
        .ok_or_else(Failure::incomplete)
}

pub(super) async fn create(
    caller: Caller,
    State(rest): State<Rest>,
    Extension(RunTimeout(timeout_ms)): Extension<RunTimeout>,
    headers: HeaderMap,
    Body(request): Body<NewJob>,
) -> Result<Response, CompatError> {
    let missing_message = "Name and command are required";
    let name = required(request.name, missing_message)?;
    let command = proto::JobCommand {
        shell: required(request.command, missing_message)?,
        ..Default::default()
    };
    let schedule = request
        .schedule
        .filter(|text| !text.is_empty())
        .map(|text| (SCHEDULE_LABEL.to_owned(), text));
    let mut job = proto::NewJob {
        name,
        input: Some(proto::JobInput { command: Some(command), ..Default::default() }),
        labels: schedule
            .into_iter()
            .chain([(SUBMISSION_LABEL.to_owned(), random_hex(8))])
            .collect(),
        timeout_ms,
        headers: Some(proto::Headers {
            correlation_id: header(&headers, CORRELATION_ID)?.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    };
    if let Some(retries @ 1..) = request.max_retries {
        let retries = retries.min(RETRIES_MAX);
        job.retry = Some(retry_to(&Retry { attempts_max: retries + 1, ..Retry::COMMAND }));
        job.labels.insert(RETRIES_LABEL.to_owned(), retries.to_string());
    }
    for _ in 0..ID_ATTEMPTS_MAX {
        job.idempotency_key = generate_id(rest.service.now_ms()).to_string();
        let cron = job.labels.get(SCHEDULE_LABEL);
        let submitted = match cron {
            Some(cron) => Box::pin(recurring::create(&caller, &job, cron)).await,
            None => {
                submit_one(&caller.0, QUEUE, job.clone()).await.map(|submitted| submitted.job_id)
            }
        };
        let stored_id = match submitted {
            Err(failure) if failure.code() == Code::Conflict => continue,
            submitted => submitted?,
        };
        let stored = match cron {
            Some(_) => recurring::fetch(&caller, stored_id).await,
            None => fetch(&caller, stored_id, false).await,
        };
        let stored = stored.map_err(|failure| {
            let text = format!(
                "job {} was submitted but could not be read back: {}",
                job.idempotency_key,
                failure.text()
            );
            Failure::from(Problem::maybe_done(text))
        })?;
        if stored.labels.get(SUBMISSION_LABEL) == job.labels.get(SUBMISSION_LABEL) {
            return Ok(json_response(StatusCode::CREATED, &Job::from_proto(&stored)));
        }
    }
    Err(Failure::from(Problem::new(
        Code::Overloaded,
        "could not allocate a unique job ID; retry the request",
    ))
    .into())
}

/// Builds a list response. An empty list is encoded as `null`.
fn list_response<T: Serialize>(items: impl Iterator<Item = T>) -> Response {
    let items: Vec<T> = items.collect();
    ok(&(!items.is_empty()).then_some(items))
}

/// Parses the first value of a query parameter. Like upstream, ignores malformed and negative
/// values.
fn query_number(uri: &Uri, name: &str) -> Option<usize> {
    let (_, value) =
        url::form_urlencoded::parse(uri.query()?.as_bytes()).find(|(key, _)| key == name)?;
    value.parse().ok()
}

pub(super) async fn list(caller: Caller, uri: Uri) -> Result<Response, CompatError> {
    let limit = query_number(&uri, "limit").filter(|limit| *limit > 0).unwrap_or(LIMIT_DEFAULT);
    let offset = query_number(&uri, "offset").unwrap_or(0);
    if offset > OFFSET_MAX {
        return Err(Failure::invalid(
            "offset",
            format!("must be at most {OFFSET_MAX}; use /v1/jobs to page further"),
        )
        .into());
    }
    let filter = ListJobsRequest { with_input: true, ..Default::default() };
    let mut jobs = recurring::list(&caller, "*").await?;
    // `offset` applies to the merged list of recurring and one-off jobs. Each recurring job that
    // sorts before `offset` means one less one-off job to skip. It is not known yet how many do, so
    // assume that all of them do, and skip the remainder after merging.
    let overlap = offset.min(jobs.len());
    let limit = limit.min(PAGE_MAX);
    jobs.extend(caller.list_jobs(filter, offset - overlap, overlap + limit).await?);
    jobs.sort_by(|a, b| b.job_id.cmp(&a.job_id));
    Ok(list_response(jobs.iter().skip(overlap).take(limit).filter_map(Job::from_proto)))
}

pub(super) async fn get_job(caller: Caller, Id(id): Id) -> Result<Response, CompatError> {
    let mut job = recurring::find_job(&caller, id).await?;
    let mut occurrence = None;
    if job.task_id.is_empty() {
        job = fetch(&caller, job.job_id, false).await?;
    } else {
        // Fetch two occurrences, because the newest occurrence may still be waiting for a worker.
        let latest = recurring::occurrences(&caller, &job.task_id, 2).await?;
        if let Some(claimed) = latest.iter().find(|candidate| !candidate.attempts.is_empty()) {
            occurrence = Some(fetch(&caller, claimed.job_id.clone(), false).await?);
            job.state = latest[0].state;
        }
    }
    let run = Run::current(id, occurrence.as_ref().unwrap_or(&job));
    Ok(ok(&Job::from_proto(&job).ok_or_else(not_found)?.with_last_run(run)))
}

#[derive(Deserialize)]
pub(super) struct RunFilter {
    #[serde(default)]
    status: String,
}

pub(super) async fn list_runs(
    caller: Caller,
    Id(id): Id,
    filter: Result<Query<RunFilter>, Failure>,
) -> Result<Response, CompatError> {
    let Query(RunFilter { status }) = filter?;
    let job = recurring::find_job(&caller, id).await?;
    let mut runs = Vec::<Run>::new();
    if job.task_id.is_empty() {
        let job = fetch(&caller, job.job_id, true).await?;
        runs.extend(job.attempts.iter().map(|run| Run::from_proto(id, run, &job)));
    } else {
        for occurrence in recurring::occurrences(&caller, &job.task_id, OCCURRENCES_MAX).await? {
            match fetch(&caller, occurrence.job_id, false).await {
                Ok(job) => runs.extend(last_run(&job).map(|run| Run::from_proto(id, &run, &job))),
                // The job expired after it was listed.
                Err(failure) if failure.code() == Code::NotFound => {}
                Err(failure) => return Err(failure.into()),
            }
        }
    }
    Ok(list_response(
        runs.into_iter()
            .filter(|run| status.is_empty() || parse_status(&run.status) == parse_status(&status)),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_increase_with_time_and_fit_in_a_double() {
        assert!(generate_id(EPOCH_MS + 7) < generate_id(EPOCH_MS + 8));
        for now_ms in [0, EPOCH_MS + (1 << 41) - 1, EPOCH_MS + (1 << 41), u64::MAX] {
            assert!((1..1 << 53).contains(&generate_id(now_ms)), "{now_ms}");
        }
    }
}
