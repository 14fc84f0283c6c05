//! What clients ask for: jobs are created, listed and shown.

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use boomerang_service::auth::authenticator::random_hex;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{GetJobRequest, ListJobsRequest};
use serde::{Deserialize, Serialize};

use super::model::{Job, Run, SCHEDULE, last_run, meaning};
use super::recurring;
use super::requests::{Body, Caller, Id, PAGE_MAX, QUEUE, Wrong, not_found, required};
use crate::rest::Rest;
use crate::rest::error::Failure;
use crate::rest::jobs::{CORRELATION_ID, submit_one};
use crate::rest::json::{Query, answer, ok};
use crate::rest::tasks::{header, traceparent};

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
/// Most runs of a recurring job that are shown; each is read by a request of its own.
const OCCURRENCES_MAX: usize = 50;

/// Longest time of one run, in milliseconds. It ends the run of a worker that goes on beating after its report was lost.
#[derive(Clone, Copy)]
pub(super) struct RunTimeout(pub u64);

/// Upstream ignores the case of keys. The aliases cover untagged Go structs and PowerShell objects.
#[derive(Deserialize)]
pub(super) struct NewJob {
    #[serde(alias = "Name")]
    name: Option<String>,
    #[serde(alias = "Command")]
    command: Option<String>,
    #[serde(alias = "Schedule")]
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
    let missing = "Name and command are required";
    let name = required(given.name, missing)?;
    let command = proto::Command { shell: required(given.command, missing)?, ..Default::default() };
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
        job.dedup_key = draw_id(rest.service.now_ms()).to_string();
        let line = job.labels.get(SCHEDULE);
        let submitted = match line {
            Some(line) => Box::pin(recurring::register(&caller, &job, line)).await,
            None => submit_one(&caller.0, QUEUE, job.clone()).await.map(|submitted| submitted.job_id),
        };
        let stored_id = match submitted {
            Err(failure) if failure.code() == Code::Conflict => continue,
            submitted => submitted?,
        };
        let stored = match line {
            Some(_) => recurring::fetch(&caller, stored_id).await,
            None => fetch(&caller, stored_id, false).await,
        };
        let stored = stored.map_err(|failure| {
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

/// The first value of a query parameter. Malformed and negative values are ignored, as upstream.
fn query_number(uri: &Uri, name: &str) -> Option<usize> {
    let (_, value) = url::form_urlencoded::parse(uri.query()?.as_bytes()).find(|(key, _)| key == name)?;
    value.parse().ok()
}

pub(super) async fn list(caller: Caller, uri: Uri) -> Result<Response, Wrong> {
    let limit = query_number(&uri, "limit").filter(|limit| *limit > 0).unwrap_or(LIMIT_DEFAULT);
    let offset = query_number(&uri, "offset").unwrap_or(0);
    if offset > OFFSET_MAX {
        return Err(Failure::invalid(format!("offset: must be {OFFSET_MAX} at most; /v1/jobs goes further")).into());
    }
    let filter = ListJobsRequest { with_work: true, ..Default::default() };
    let mut jobs = recurring::list(&caller, "*").await?;
    // Up to so many of the jobs before the offset may be recurring ones, which only merging tells.
    let (unsure, limit) = (offset.min(jobs.len()), limit.min(PAGE_MAX));
    jobs.extend(caller.jobs(filter, offset - unsure, unsure + limit).await?);
    jobs.sort_by(|one, other| other.job_id.cmp(&one.job_id));
    Ok(listed(jobs.iter().skip(unsure).take(limit).filter_map(Job::of)))
}

pub(super) async fn show(caller: Caller, Id(id): Id) -> Result<Response, Wrong> {
    let mut job = recurring::or_single(&caller, id).await?;
    let mut occurrence = None;
    if job.task_id.is_empty() {
        job = fetch(&caller, job.job_id, false).await?;
    } else {
        // The newest may still wait for a worker.
        let latest = recurring::occurrences(&caller, &job.task_id, 2).await?;
        if let Some(taken) = latest.iter().find(|one| !one.runs.is_empty()) {
            occurrence = Some(fetch(&caller, taken.job_id.clone(), false).await?);
            job.state = latest[0].state;
        }
    }
    let run = Run::current(id, occurrence.as_ref().unwrap_or(&job));
    Ok(ok(&Job::of(&job).ok_or_else(not_found)?.with_last_run(run)))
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
    let (job, mut all) = (recurring::or_single(&caller, id).await?, Vec::<Run>::new());
    if job.task_id.is_empty() {
        let job = fetch(&caller, job.job_id, true).await?;
        all.extend(job.runs.iter().map(|run| Run::of(id, run, &job)));
    } else {
        for occurrence in recurring::occurrences(&caller, &job.task_id, OCCURRENCES_MAX).await? {
            match fetch(&caller, occurrence.job_id, false).await {
                Ok(job) => all.extend(last_run(&job).map(|run| Run::of(id, &run, &job))),
                // It has expired since it was listed.
                Err(failure) if failure.code() == Code::NotFound => {}
                Err(failure) => return Err(failure.into()),
            }
        }
    }
    Ok(listed(all.into_iter().filter(|run| status.is_empty() || meaning(&run.status) == meaning(&status))))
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
