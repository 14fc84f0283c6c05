//! Records the tasks and dead letters that remain at the end of a test run.

use std::time::Duration;

use boomerang_client::{Client, ClientError, DeadLetterFilter, TaskFilter, TaskView};

use super::WorkloadError;
use crate::history::{EventType, FinalState, FinalTask, Recorder};
use crate::payload::Payload;
use crate::polling;

const PAGE_SIZE: u32 = 1_000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits up to `timeout` for all tasks to finish, then records the remaining tasks and dead
/// letters.
pub(super) async fn record(
    admin: &Client,
    recorder: &Recorder,
    timeout: Duration,
) -> Result<(), WorkloadError> {
    let check_empty = || async {
        match list_tasks(admin).await {
            Ok(tasks) if tasks.is_empty() => Ok(()),
            remaining => Err(remaining),
        }
    };
    let tasks = match polling::retry_request(timeout, POLL_INTERVAL, check_empty).await {
        Ok(()) => Vec::new(),
        Err(remaining) => remaining?,
    };
    for task in tasks {
        let token = Payload::parse(&task.payload).map(|payload| payload.token);
        let state = FinalState::Pending { due_ms: task.due_ms, occurrence: task.occurrence };
        recorder.record(EventType::Left(FinalTask {
            token,
            task: task.task_id.to_string(),
            state,
        }));
    }
    let mut page_token = String::new();
    loop {
        let page =
            admin.dead_letter_page(&DeadLetterFilter::default(), PAGE_SIZE, &page_token).await?;
        for dead_letter in page.dead_letters {
            let token = Payload::parse(&dead_letter.payload).map(|payload| payload.token);
            let state = FinalState::DeadLetter {
                occurrence: dead_letter.occurrence,
                attempts: dead_letter.attempts,
            };
            recorder.record(EventType::Left(FinalTask {
                token,
                task: dead_letter.task_id.to_string(),
                state,
            }));
        }
        match page.next_token {
            Some(next) => page_token = next,
            None => return Ok(()),
        }
    }
}

async fn list_tasks(admin: &Client) -> Result<Vec<TaskView>, ClientError> {
    let mut all = Vec::new();
    let mut token = String::new();
    loop {
        let page = admin.list(TaskFilter { limit: PAGE_SIZE, token, ..Default::default() }).await?;
        all.extend(page.tasks);
        match page.next_token {
            Some(next) => token = next,
            None => return Ok(all),
        }
    }
}
