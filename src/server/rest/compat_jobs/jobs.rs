//! What clients ask for: jobs are created, listed and shown.

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use serde::{Deserialize, Serialize};

use super::requests::{Body, Caller, Id, PAGE_MAX, QUEUE, Wrong, not_found, required};
use super::shown::{Job, Run, SCHEDULE, meaning};
use crate::server::access::auth::random_hex;
use crate::server::problem::Problem;
use crate::server::rest::Rest;
use crate::server::rest::failure::Failure;
use crate::server::rest::jobs::submit_one;
use crate::server::rest::json::{Query, answer, ok};
use crate::server::rest::new_job::CORRELATION_ID;
use crate::server::rest::tasks::{header, traceparent};
use crate::wire::problems::Code;
use crate::wire::proto::{self, GetJobRequest, ListJobsRequest};

/// The start of 2025, Unix milliseconds. Ids grow with the time since then for 69 years, and then begin anew.
const EPOCH_MS: u64 = 1_735_689_600_000;
const RANDOM_BITS: u32 = 12;
/// Ids that are tried for one job; two jobs of the same millisecond draw the same one once in 4,096 times.
const DRAWS_MAX: usize = 8;
/// The label that tells a job which a node has forwarded twice from another job that drew the same id.
const SUBMISSION: &str = "submission";
const LIMIT_DEFAULT: usize = 100;
/// Jobs before the offset are read too, so it is bounded.
const OFFSET_MAX: usize = 100_000;

/// Longest time of one run, in milliseconds. It ends the run of a worker that goes on beating after its report was lost.
#[derive(Clone, Copy)]
pub(super) struct RunTimeout(pub u64);

#[derive(Deserialize)]
pub(super) struct NewJob {
    name: Option<String>,
    command: Option<String>,
    schedule: Option<String>,
}

/// From 1 to below 2^53, so that a double holds it exactly.
fn draw_id(now_ms: u64) -> u64 {
    let time = now_ms.saturating_sub(EPOCH_MS) % (1 << (53 - RANDOM_BITS));
    ((time << RANDOM_BITS) | (rand::random::<u64>() >> (64 - RANDOM_BITS))).max(1)
}

async fn fetch(caller: &Caller, job_id: String, all_runs: bool) -> Result<proto::Job, Failure> {
    caller.insist(GetJobRequest { job_id, all_runs, wait_ms: 0 }).await?.job.ok_or_else(Failure::incomplete)
}

pub(super) async fn create(
    caller: Caller,
    State(rest): State<Rest>,
    Extension(RunTimeout(timeout_ms)): Extension<RunTimeout>,
    headers: HeaderMap,
    Body(given): Body<NewJob>,
) -> Result<Response, Wrong> {
    let name = required("name", given.name)?;
    let command = proto::Command { shell: required("command", given.command)?, ..Default::default() };
    let schedule = given.schedule.filter(|text| !text.is_empty()).map(|text| (SCHEDULE.to_owned(), text));
    let mut job = proto::NewJob {
        name,
        work: Some(proto::Work { command: Some(command), ..Default::default() }),
        labels: schedule.into_iter().chain([(SUBMISSION.to_owned(), random_hex(8))]).collect(),
        timeout_ms,
        headers: Some(proto::Headers {
            content_type: String::new(),
            correlation_id: header(&headers, CORRELATION_ID)?.to_owned(),
            traceparent: traceparent(&headers),
        }),
        ..Default::default()
    };
    for _ in 0..DRAWS_MAX {
        job.dedup_key = draw_id(rest.service.clock.now_ms()).to_string();
        let submitted = match submit_one(&caller.0, QUEUE, job.clone()).await {
            Err(failure) if failure.code() == Code::Conflict => continue,
            submitted => submitted?,
        };
        let stored = fetch(&caller, submitted.job_id, false).await.map_err(|failure| {
            let text = format!("job {} was submitted, and cannot be read: {}", job.dedup_key, failure.text());
            Failure::from(Problem::maybe_done(text))
        })?;
        if stored.labels.get(SUBMISSION) == job.labels.get(SUBMISSION) {
            return Ok(answer(StatusCode::CREATED, &Job::of(&stored)));
        }
    }
    Err(Failure::from(Problem::new(Code::Overloaded, "no free id was found; ask again")).into())
}

/// An empty list is `null`.
fn listed<T: Serialize>(items: impl Iterator<Item = T>) -> Response {
    let items: Vec<T> = items.collect();
    ok(&(!items.is_empty()).then_some(items))
}

#[derive(Deserialize)]
pub(super) struct Paging {
    limit: Option<usize>,
    offset: Option<usize>,
}

pub(super) async fn list(caller: Caller, paging: Result<Query<Paging>, Failure>) -> Result<Response, Wrong> {
    let Query(Paging { limit, offset }) = paging?;
    let (limit, offset) = (limit.filter(|limit| *limit > 0).unwrap_or(LIMIT_DEFAULT), offset.unwrap_or(0));
    if offset > OFFSET_MAX {
        return Err(Failure::invalid(format!("offset: must be {OFFSET_MAX} at most; /v1/jobs goes further")).into());
    }
    let filter = ListJobsRequest { with_work: true, ..Default::default() };
    let jobs = caller.jobs(filter, offset, limit.min(PAGE_MAX)).await?;
    Ok(listed(jobs.iter().filter_map(Job::of)))
}

pub(super) async fn show(caller: Caller, Id(id): Id) -> Result<Response, Wrong> {
    let job_id = caller.job(id).await?.job_id;
    let job = fetch(&caller, job_id, false).await?;
    Ok(ok(&Job::with_last_run(&job).ok_or_else(|| not_found(id))?))
}

#[derive(Deserialize)]
pub(super) struct RunFilter {
    #[serde(default)]
    status: String,
}

pub(super) async fn runs(
    caller: Caller,
    Id(id): Id,
    filter: Result<Query<RunFilter>, Failure>,
) -> Result<Response, Wrong> {
    let Query(RunFilter { status }) = filter?;
    let job_id = caller.job(id).await?.job_id;
    let job = fetch(&caller, job_id, true).await?;
    let all = job.runs.iter().map(|run| Run::of(id, run, &job.progress));
    Ok(listed(all.filter(|run| status.is_empty() || meaning(&run.status) == meaning(&status))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_grow_with_time_and_fit_into_a_double() {
        assert!(draw_id(EPOCH_MS + 7) < draw_id(EPOCH_MS + 8));
        for now_ms in [0, EPOCH_MS + (1 << 41) - 1, EPOCH_MS + (1 << 41), u64::MAX] {
            assert!((1..1 << 53).contains(&draw_id(now_ms)), "{now_ms}");
        }
    }
}
