//! Task cancellation.
//!
//! A cancelled task gets no further attempts or occurrences. The reply reports whether an attempt
//! may already have been dispatched. If that attempt targets a queue, an internal cancellation task
//! is created to cancel its job.
//!
//! Rows changed: task, due-time index, cursor, policy, child tasks, history.

use boomerang_core::{AccessScope, ItemId};
use boomerang_schema::StoreError;
use boomerang_schema::rows::{CancelJobOf, CursorRow, TaskKind, TaskRow};

use crate::recur::one_shot_copy;
use crate::settle::deterministic_random;
use crate::{Cancel, DispatchStatus, Reply, Shard, delivered_as, job_keys};

impl Shard<'_, '_> {
    pub(crate) fn cancel(&mut self, cancel: Cancel) -> Result<Reply, StoreError> {
        let Cancel { id, access_scope, dispatch_status, by } = cancel;
        let mut child_reply = self.cancel_occurrences(self.child_tasks(id)?, access_scope)?;
        let Some((task, cursor)) = self.accessible_task(id, access_scope)? else {
            return Ok(self
                .abort_run(id, access_scope)?
                .or(child_reply)
                .unwrap_or(Reply::NotFound));
        };
        for replaced in self.replaced_tasks(&task)? {
            let mut occurrences = self.child_tasks(replaced)?;
            occurrences.push(replaced);
            child_reply = child_reply.or(self.cancel_occurrences(occurrences, access_scope)?);
        }
        // Resolve `Unknown` if possible: an attempt that is due after the dispatch watermark cannot
        // have been dispatched.
        let dispatch_status = if self.is_covered_by_watermark(&cursor)
            || dispatch_status != DispatchStatus::Unknown
        {
            dispatch_status
        } else {
            DispatchStatus::NotDispatched
        };
        let attempts = cursor.attempt - u32::from(dispatch_status == DispatchStatus::NotDispatched);
        let maybe_in_flight = self.maybe_in_flight(dispatch_status, &cursor).is_some();
        self.remove_cancelled(id, &task, &cursor, attempts, maybe_in_flight)?;
        self.record_canceller(id, task.owner, by);
        let too_late = |occurrence, attempt| Reply::too_late(id, &task, (occurrence, attempt));
        Ok(match dispatch_status {
            DispatchStatus::MaybeInFlight { occurrence, attempt } => too_late(occurrence, attempt),
            // The cursor's attempt may have been dispatched, or an earlier one was.
            _ if attempts > 0 => too_late(cursor.occurrence, attempts),
            _ => child_reply.unwrap_or(Reply::Cancelled),
        })
    }

    /// Cancels the tasks that deliver another task's occurrences. Returns `None` if none was
    /// cancelled, and otherwise [`Reply::TooLate`] for the last one. Any of them may be in flight,
    /// because during a cancellation the leader stops dispatching only the task that it names.
    fn cancel_occurrences(
        &mut self,
        tasks: Vec<ItemId>,
        access_scope: AccessScope,
    ) -> Result<Option<Reply>, StoreError> {
        let mut reply = None;
        for child_id in tasks {
            let Some((task, cursor)) = self.accessible_task(child_id, access_scope)? else {
                continue;
            };
            let maybe_in_flight = self.is_covered_by_watermark(&cursor);
            self.remove_cancelled(child_id, &task, &cursor, cursor.attempt, maybe_in_flight)?;
            reply = Some(Reply::too_late(child_id, &task, (cursor.occurrence, cursor.attempt)));
        }
        Ok(reply)
    }

    /// Removes a task and records it as cancelled. `attempts` is the number of attempts that may
    /// have been dispatched. `maybe_in_flight` is whether the cursor's attempt may be in flight.
    pub(crate) fn remove_cancelled(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        attempts: u32,
        maybe_in_flight: bool,
    ) -> Result<(), StoreError> {
        self.record_cancelled(id, task, cursor, attempts, None);
        self.remove(id, task, cursor)?;
        if maybe_in_flight && cursor.is_planned() && self.policy(task)?.callback.is_long_running() {
            self.add_cancellation_task(id, task, cursor)?;
        }
        Ok(())
    }

    /// Creates a task that cancels the job or run of the cursor's attempt. The new task keeps the
    /// original payload. The payload can specify the job's keys, which determine the queue
    /// partition in which the job must be looked up.
    pub(crate) fn add_cancellation_task(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<(), StoreError> {
        let now_ms = self.meta.now_ms;
        let (key, superseded) = job_keys(id, task, cursor);
        let target = CancelJobOf {
            task: delivered_as(id, task, cursor.occurrence).0,
            key,
            superseded,
            call: task.kind.call(),
        };
        let cancellation_id =
            ItemId::new(now_ms, id.slot(), deterministic_random(id, cursor.occurrence, 0));
        let copy = one_shot_copy(task, TaskKind::CancelJob(target.into()), now_ms);
        // A cancellation applies however late it is.
        self.add(cancellation_id, &TaskRow { expires_after_ms: 0, ..copy })
    }
}
