//! Lists a task's latest attempts. Those of the current occurrence are in the task's cursor, and
//! those of an ended occurrence in its history row.

use boomerang_core::InstantMs;
use boomerang_schema::StoreError;
use boomerang_schema::rows::{ATTEMPTS_RETAINED, FailedAttempt, HistoryRow, OccurrenceEnd};
use boomerang_shard::{delivered_as, read_task};
use boomerang_wire::convert::failure_to;
use boomerang_wire::proto::{TaskAttempt, TaskState};

use super::finished::state_of;
use super::history::History;
use super::state;

/// The attempts of the latest occurrence that has any, newest first.
pub(super) fn latest(history: &History<'_>) -> Result<Vec<TaskAttempt>, StoreError> {
    let History { node, access_scope, group, id, .. } = *history;
    let mut attempts = Vec::new();
    if let Some((task, cursor)) = read_task(&node.store, group, id)?
        && access_scope.contains(task.owner)
    {
        let (_, occurrence) = delivered_as(id, &task, cursor.occurrence);
        attempts = failed(occurrence, &cursor.failed_attempts);
        if state(node, group, id, &cursor) == TaskState::Running {
            let attempt = cursor.attempt;
            let state = TaskState::Running.into();
            attempts.push(TaskAttempt { occurrence, attempt, state, ..Default::default() });
        }
    }
    if attempts.is_empty()
        && let Some(((occurrence, ended_ms), row)) =
            history.latest_rows()?.into_iter().find(|(_, row)| row.attempts > 0)
    {
        attempts = of_ended_occurrence(occurrence, ended_ms, &row);
    }
    attempts.reverse();
    attempts.truncate(ATTEMPTS_RETAINED);
    Ok(attempts)
}

fn failed(occurrence: u64, attempts: &[FailedAttempt]) -> Vec<TaskAttempt> {
    let to_proto = |attempt: &FailedAttempt| TaskAttempt {
        occurrence,
        attempt: attempt.attempt,
        state: TaskState::Failed.into(),
        started_ms: attempt.dispatched_ms,
        ended_ms: attempt.ended_ms,
        failure: Some(failure_to(&attempt.failure, attempt.ended_ms)),
    };
    attempts.iter().map(to_proto).collect()
}

fn of_ended_occurrence(occurrence: u64, ended_ms: InstantMs, row: &HistoryRow) -> Vec<TaskAttempt> {
    let mut attempts = failed(occurrence, &row.failed_attempts);
    // An occurrence that ended between two attempts has no further one.
    if attempts.last().is_none_or(|last| last.attempt < row.attempts) {
        let failure = row.failure.as_ref().filter(|_| row.ended == OccurrenceEnd::Dead);
        attempts.push(TaskAttempt {
            occurrence,
            attempt: row.attempts,
            state: state_of(row.ended).into(),
            started_ms: row.dispatched_ms,
            ended_ms,
            failure: failure.map(|failure| failure_to(failure, ended_ms)),
        });
    }
    attempts
}
