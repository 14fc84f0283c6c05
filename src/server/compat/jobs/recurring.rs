//! Jobs with a `schedule`. Each is stored as a task with a cron timetable. The jobs that the task
//! submits carry the recurring job's ID in a label, and the API presents them as runs of the
//! recurring job.

use boomerang_core::ItemId;
use boomerang_wire::convert::task_for_job;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{GetTaskRequest, Job, ListJobsRequest, ListTasksRequest, TaskDetails};

use super::model::RECURRING_ID_LABEL;
use super::requests::{Caller, LIST_BYTES_MAX, PAGE_MAX, QUEUE, not_found};
use crate::rest::error::Failure;

/// Maximum number of pages read per lookup.
const PAGES_MAX: usize = 20;

/// Creates the task for a recurring job. `job.idempotency_key` holds the job's integer ID. Fails
/// with a conflict if a different job has that ID.
pub(super) async fn create(
    caller: &Caller,
    job: &proto::NewJob,
    cron: &str,
) -> Result<String, Failure> {
    let mut task = proto::Task {
        timetable: Some(
            proto::Timetable { cron: vec![cron.to_owned()], ..Default::default() }.into(),
        ),
        idempotency_key: format!("{RECURRING_ID_LABEL}-{}", job.idempotency_key),
        ..task_for_job(QUEUE, job)
    };
    // Without `max_retries`, a failed command does not run again before its next due time.
    task.retry.get_or_insert(proto::RetryPolicy { max_attempts: 1, ..Default::default() });
    task.labels.insert(RECURRING_ID_LABEL.to_owned(), job.idempotency_key.clone());
    Ok(caller.retry_request(task).await?.task_id)
}

/// Represents a task as a pending job. Both `job_id` and `task_id` are set to the task's ID.
fn task_as_job(task: TaskDetails) -> Option<Job> {
    task.timetable.as_ref()?;
    let proto::NewJob { input, headers, .. } = task.job?;
    Some(Job {
        created_ms: task.task_id.parse::<ItemId>().ok()?.created_at(),
        job_id: task.task_id.clone(),
        task_id: task.task_id,
        name: task.name,
        labels: task.labels,
        input,
        headers,
        ..Default::default()
    })
}

pub(super) async fn fetch(caller: &Caller, task_id: String) -> Result<Job, Failure> {
    let found = caller.retry_request(GetTaskRequest { task_id, ..Default::default() }).await?.task;
    // A finished task has no timetable, so it is not found.
    found.and_then(task_as_job).ok_or_else(not_found)
}

/// Lists the recurring jobs with this ID, or all of them if `id` is `*`.
pub(super) async fn list(caller: &Caller, id: &str) -> Result<Vec<Job>, Failure> {
    let labels = vec![format!("{RECURRING_ID_LABEL}={id}")];
    let mut request = ListTasksRequest {
        labels,
        finished: Some(false),
        limit: PAGE_MAX as u32,
        ..Default::default()
    };
    let mut found = Vec::new();
    let mut bytes = 0;
    for _ in 0..PAGES_MAX {
        let page = match caller.retry_request(request.clone()).await {
            // A worker has no permission to list tasks, so it sees no recurring jobs.
            Err(failure) if failure.code() == Code::Unauthorized => break,
            page => page?,
        };
        bytes += prost::Message::encoded_len(&page);
        found.extend(page.tasks.into_iter().filter_map(task_as_job));
        if page.next_token.is_empty() || bytes >= LIST_BYTES_MAX {
            break;
        }
        request.next_token = page.next_token;
    }
    Ok(found)
}

/// Finds the one-off or recurring job with this ID. The result has only the fields that listings
/// include. Only a recurring job has a `task_id`.
pub(super) async fn find_job(caller: &Caller, id: i64) -> Result<Job, Failure> {
    let filter = ListJobsRequest { idempotency_key: id.to_string(), ..Default::default() };
    if let Some(job) = caller.list_jobs(filter, 0, 1).await?.pop() {
        return Ok(job);
    }
    list(caller, &id.to_string()).await?.pop().ok_or_else(not_found)
}

/// Lists the latest jobs that a task submitted, newest first, with only the fields that listings
/// include.
pub(super) async fn occurrences(
    caller: &Caller,
    task_id: &str,
    limit: usize,
) -> Result<Vec<Job>, Failure> {
    let mut request = ListJobsRequest {
        queue: QUEUE.to_owned(),
        task_id: task_id.to_owned(),
        ..Default::default()
    };
    let mut found: Vec<Job> = Vec::new();
    for _ in 0..PAGES_MAX {
        request.limit = (limit - found.len()) as u32;
        let page = caller.retry_request(request.clone()).await?;
        found.extend(page.jobs);
        if page.next_token.is_empty() || found.len() >= limit {
            break;
        }
        request.next_token = page.next_token;
    }
    Ok(found)
}
