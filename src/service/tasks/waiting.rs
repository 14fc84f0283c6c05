//! Explains why an unfinished task waits, from the rows that this node stores.

use boomerang_core::GroupId;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{CursorRow, TaskRow, WaitState};
use boomerang_wire::proto::waiting_on::Reason;
use boomerang_wire::proto::{TaskState, WaitingOn};

use crate::common::{waiting_on, with_subject};
use crate::node::Node;

/// `None` while an attempt is in flight.
pub(crate) fn explain(
    node: &Node,
    group: GroupId,
    task: &TaskRow,
    cursor: &CursorRow,
    state: TaskState,
) -> Result<Option<WaitingOn>, StoreError> {
    let now_ms = node.clock.now_ms();
    let until_due = |reason, message: &str| waiting_on(reason, Some(cursor.due_ms), message);
    Ok(Some(match &cursor.wait {
        _ if cursor.is_paused() => waiting_on(Reason::Paused, None, "the task is paused"),
        WaitState::Child(id) => {
            let policy = Key::policy(group, task.policy).read(&node.store)?;
            let is_job = policy.is_some_and(|row| row.policy.callback.is_queue());
            let kind = if is_job { "job" } else { "run" };
            let message = format!("{kind} {id} has not finished");
            with_subject(waiting_on(Reason::Child, None, message), kind, id)
        }
        WaitState::Deferred(reason) => waiting_on(Reason::Concurrency, None, &**reason),
        _ if state == TaskState::Running => return Ok(None),
        WaitState::None if cursor.due_ms > now_ms => {
            let start_ms = match &cursor.timing {
                Some(timing) => timing.start_ms(),
                None => boomerang_shard::delivered_due(task, cursor),
            };
            if cursor.attempt > 1 {
                until_due(Reason::Backoff, "the previous attempt failed")
            } else if task.is_recurring() && cursor.is_planned() && start_ms <= now_ms {
                until_due(Reason::RateLimit, "a quota has postponed the occurrence")
            } else {
                until_due(Reason::DueTime, "the task is not due yet")
            }
        }
        _ if node.is_shard_paused(group)? => {
            waiting_on(Reason::Paused, None, "delivery is paused in the cluster")
        }
        _ if cursor.waits_on_order => {
            waiting_on(Reason::Order, None, "the previous task with its key must finish first")
        }
        WaitState::Parked(name) => {
            let row = Key::destination(task.owner.namespace, name).read(&node.store)?;
            let (reason, cause) = match row {
                Some(row) if row.paused => (Reason::Paused, "is paused"),
                Some(row) if row.rate_limit > 0 => (Reason::RateLimit, "has a rate limit"),
                _ => (Reason::Concurrency, "has a concurrency limit"),
            };
            let message = format!("destination '{name}' {cause}");
            with_subject(waiting_on(reason, None, message), "destination", name)
        }
        _ => waiting_on(Reason::Concurrency, None, "the task waits for its turn to be sent"),
    }))
}
