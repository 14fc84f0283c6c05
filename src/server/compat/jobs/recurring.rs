//! Jobs with a `schedule`. Each is a task with a timetable; the jobs that it submits carry its id in a label, and are shown as its runs.

use boomerang_task::TaskId;
use boomerang_wire::convert::{headers_from, job_in_payload, task_of_job};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{GetTaskRequest, Job, ListJobsRequest, ListTasksRequest, TaskDetails};

use super::model::RECURRING_ID;
use super::requests::{Caller, LIST_BYTES_MAX, PAGE_MAX, QUEUE, not_found};
use crate::rest::error::Failure;

/// Most pages that one search reads.
const PAGES_MAX: usize = 20;

/// Registers the task of a job whose key is its id. A conflict if another one has that id.
pub(super) async fn register(caller: &Caller, job: &proto::NewJob, line: &str) -> Result<String, Failure> {
    let mut task = proto::Task {
        timetable: Some(proto::Timetable { cron: vec![line.to_owned()], ..Default::default() }.into()),
        dedup_key: format!("{RECURRING_ID}-{}", job.dedup_key),
        // These clients do not expect a failed command to run again before it is due.
        retry: Some(proto::RetryPolicy { max_attempts: 1, ..Default::default() }),
        ..task_of_job(QUEUE, job)
    };
    task.labels.insert(RECURRING_ID.to_owned(), job.dedup_key.clone());
    Ok(caller.insist(task).await?.task_id)
}

/// A task as a job that waits, with the task's id for both of its ids.
fn as_job(task: TaskDetails) -> Option<Job> {
    task.timetable.as_ref()?;
    let headers = headers_from(task.headers.as_ref()).ok()?;
    let proto::NewJob { work, headers, .. } = job_in_payload(task.payload, headers.as_deref()).ok()?;
    Some(Job {
        submitted_ms: task.task_id.parse::<TaskId>().ok()?.made_at(),
        job_id: task.task_id.clone(),
        task_id: task.task_id,
        name: task.name,
        labels: task.labels,
        work,
        headers,
        ..Default::default()
    })
}

pub(super) async fn fetch(caller: &Caller, task_id: String) -> Result<Job, Failure> {
    let found = caller.insist(GetTaskRequest { task_id, ..Default::default() }).await?.task;
    found.and_then(as_job).ok_or_else(Failure::incomplete)
}

/// The recurring jobs with this id, or all of them for `*`.
pub(super) async fn list(caller: &Caller, id: &str) -> Result<Vec<Job>, Failure> {
    let labels = vec![format!("{RECURRING_ID}={id}")];
    let mut request = ListTasksRequest { labels, limit: PAGE_MAX as u32, ..Default::default() };
    let (mut found, mut bytes) = (Vec::new(), 0);
    for _ in 0..PAGES_MAX {
        let page = match caller.insist(request.clone()).await {
            // A worker sees no tasks.
            Err(failure) if failure.code() == Code::Unauthorized => break,
            page => page?,
        };
        bytes += prost::Message::encoded_len(&page);
        found.extend(page.tasks.into_iter().filter_map(as_job));
        if page.next_token.is_empty() || bytes >= LIST_BYTES_MAX {
            break;
        }
        request.next_token = page.next_token;
    }
    Ok(found)
}

/// The job with this id, as lists show it. Only a recurring one has a `task_id`.
pub(super) async fn or_single(caller: &Caller, id: i64) -> Result<Job, Failure> {
    let filter = ListJobsRequest { dedup_key: id.to_string(), ..Default::default() };
    if let Some(job) = caller.jobs(filter, 0, 1).await?.pop() {
        return Ok(job);
    }
    list(caller, &id.to_string()).await?.pop().ok_or_else(not_found)
}

/// The latest jobs that a task has submitted, newest first, as lists show them.
pub(super) async fn occurrences(caller: &Caller, task_id: &str, limit: usize) -> Result<Vec<Job>, Failure> {
    let mut request = ListJobsRequest { queue: QUEUE.to_owned(), task_id: task_id.to_owned(), ..Default::default() };
    let mut found: Vec<Job> = Vec::new();
    for _ in 0..PAGES_MAX {
        request.limit = (limit - found.len()) as u32;
        let page = caller.insist(request.clone()).await?;
        found.extend(page.jobs);
        if page.next_token.is_empty() || found.len() >= limit {
            break;
        }
        request.next_token = page.next_token;
    }
    Ok(found)
}
