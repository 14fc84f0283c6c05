//! Records the tasks and dead letters that remain at the end of a test run.

use std::time::Duration;

use boomerang_client::Client;
use boomerang_wire::proto;

use super::{WorkloadError, unfinished_tasks};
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
        match unfinished_tasks(admin).page_size(PAGE_SIZE).all().await {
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
        let state = FinalState::Pending { due_ms: task.expiration_ms, occurrence: task.occurrence };
        recorder.record(EventType::Left(FinalTask { token, task: task.task_id, state }));
    }
    let dead_letters = admin.listing(
        |limit, next_token| proto::ListDeadLettersRequest {
            limit,
            next_token,
            ..Default::default()
        },
        |page| (page.dead_letters, page.next_token),
    );
    for dead_letter in dead_letters.page_size(PAGE_SIZE).all().await? {
        if !dead_letter.job_id.is_empty() {
            continue;
        }
        let token = Payload::parse(&dead_letter.payload).map(|payload| payload.token);
        let state = FinalState::DeadLetter {
            occurrence: dead_letter.occurrence,
            attempts: dead_letter.attempts,
        };
        recorder.record(EventType::Left(FinalTask { token, task: dead_letter.task_id, state }));
    }
    Ok(())
}
