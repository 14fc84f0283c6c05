//! Task cancellation.
//!
//! A cancelled task gets no further attempts or occurrences. The reply reports whether an attempt
//! may already have been dispatched. If that attempt targets a queue, an internal cancellation task
//! is created to cancel its job.
//!
//! Rows changed: task, due-time index, cursor, policy, child tasks, history.

use boomerang_core::{AccessScope, TaskId};
use boomerang_schema::StoreError;
use boomerang_schema::rows::{CancelJobOf, CursorRow, OccurrenceEnd, TaskKind, TaskRow};

use crate::recur::one_shot_copy;
use crate::settle::deterministic_random;
use crate::{Cancel, DispatchStatus, Reply, Shard, delivered_as, job_keys};

impl Shard<'_, '_> {
    pub(crate) fn cancel(&mut self, cancel: Cancel) -> Result<Reply, StoreError> {
        let Cancel { id, access_scope, dispatch_status } = cancel;
        let child_reply = self.cancel_child_tasks(id, access_scope)?;
        let Some(task) = self.accessible_task(id, access_scope)? else {
            return Ok(self
                .abort_run(id, access_scope)?
                .or(child_reply)
                .unwrap_or(Reply::NotFound));
        };
        let cursor = self.cursor(id, &task)?;
        // Resolve `Unknown` if possible: an attempt that is due after the dispatch watermark cannot
        // have been dispatched.
        let dispatch_status = if self.is_covered_by_watermark(&cursor)
            || dispatch_status != DispatchStatus::Unknown
        {
            dispatch_status
        } else {
            DispatchStatus::NotDispatched
        };
        let attempts = if dispatch_status == DispatchStatus::NotDispatched {
            cursor.attempt - 1
        } else {
            cursor.attempt
        };
        self.remove_cancelled(
            id,
            &task,
            &cursor,
            attempts,
            self.maybe_in_flight(dispatch_status, &cursor).is_some(),
        )?;
        // A child task reports its parent's occurrence number.
        let too_late = |occurrence, attempt| Reply::TooLate {
            occurrence: delivered_as(id, &task, occurrence).1,
            attempt,
        };
        Ok(match (dispatch_status, child_reply) {
            (DispatchStatus::MaybeInFlight { occurrence, attempt }, _) => {
                too_late(occurrence, attempt)
            }
            (DispatchStatus::Unknown, _) => too_late(cursor.occurrence, cursor.attempt),
            // This attempt was not dispatched, but an earlier attempt of the same occurrence was.
            (DispatchStatus::NotDispatched, _) if cursor.attempt > 1 => {
                too_late(cursor.occurrence, cursor.attempt - 1)
            }
            (DispatchStatus::NotDispatched, Some(child_reply)) => child_reply,
            (DispatchStatus::NotDispatched, None) => Reply::Cancelled,
        })
    }

    /// Cancels the child tasks of `id`. Returns `None` if none was cancelled, and otherwise
    /// [`Reply::TooLate`] for the last one. Any child task may be in flight, because during a
    /// cancellation the leader stops dispatching only the task `id` itself.
    fn cancel_child_tasks(
        &mut self,
        id: TaskId,
        access_scope: AccessScope,
    ) -> Result<Option<Reply>, StoreError> {
        let mut reply = None;
        for child_id in self.child_tasks(id)? {
            let Some(task) = self.accessible_task(child_id, access_scope)? else { continue };
            let cursor = self.cursor(child_id, &task)?;
            self.remove_cancelled(
                child_id,
                &task,
                &cursor,
                cursor.attempt,
                self.is_covered_by_watermark(&cursor),
            )?;
            let (_, occurrence) = delivered_as(child_id, &task, cursor.occurrence);
            reply = Some(Reply::TooLate { occurrence, attempt: cursor.attempt });
        }
        Ok(reply)
    }

    /// Removes a task and records it as cancelled. `attempts` is the number of attempts that may
    /// have been dispatched. `maybe_in_flight` is whether the cursor's attempt may be in flight.
    pub(crate) fn remove_cancelled(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
        attempts: u32,
        maybe_in_flight: bool,
    ) -> Result<(), StoreError> {
        let failure = cursor.last_failure().cloned();
        let history_cursor = CursorRow { attempt: attempts, ..cursor.clone() };
        self.record(id, task, &history_cursor, OccurrenceEnd::Cancelled, 0, failure);
        self.remove(id, task, cursor)?;
        if maybe_in_flight && cursor.is_planned() && self.policy(task.policy)?.callback.is_queue() {
            self.add_cancellation_task(id, task, cursor)?;
        }
        Ok(())
    }

    /// Creates a task that cancels the job of the cursor's attempt. The new task keeps the original
    /// payload. The payload can specify the job's keys, which determine the queue partition in
    /// which the job must be looked up.
    fn add_cancellation_task(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<(), StoreError> {
        let now_ms = self.meta.now_ms;
        let (key, superseded) = job_keys(id, task, cursor);
        let target =
            CancelJobOf { task: delivered_as(id, task, cursor.occurrence).0, key, superseded };
        let cancellation =
            TaskRow { kind: TaskKind::CancelJob(Box::new(target)), ..one_shot_copy(task, now_ms) };
        let cancellation_id =
            TaskId::new(now_ms, id.slot(), deterministic_random(id, cursor.occurrence, 0));
        self.add(cancellation_id, &cancellation)?;
        self.emit_scheduled(cancellation_id, &cancellation, now_ms);
        Ok(())
    }
}
