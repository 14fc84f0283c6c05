//! Triggers and backfills: deliveries that a client requests outside a task's regular due times.
//!
//! Rows changed: task, payload, due-time index, cursor, policy, child tasks, idempotency key.

use std::ops::Range;

use boomerang_core::{InstantMs, Invalid};
use boomerang_schema::StoreError;
use boomerang_schema::rows::{CursorRow, IdempotencyRow, Parking, TaskRow};

use crate::recur::{CHILD_TASKS_MAX, one_shot_copy};
use crate::{Backfill, Reply, Shard, Trigger, delivered_as};

/// The finished occurrences that were due from `from_ms` to `until_ms` inclusive, as offsets from
/// the task's `first_occurrence`. Returns `None` for a one-shot task.
pub fn past_occurrences(
    task: &TaskRow,
    cursor: &CursorRow,
    from_ms: InstantMs,
    until_ms: InstantMs,
) -> Option<Range<u64>> {
    let interval_ms = task.recurrence?.interval_ms;
    // The number of due times before the given time, counted from `first_due_ms`.
    let count_before = |time_ms: InstantMs| {
        time_ms
            .checked_sub(task.first_due_ms)
            .map_or(0, |elapsed_ms| elapsed_ms.div_ceil(interval_ms))
    };
    let finished = cursor.occurrence.saturating_sub(task.first_occurrence);
    Some(
        count_before(from_ms).min(finished)..count_before(until_ms.saturating_add(1)).min(finished),
    )
}

impl Shard<'_, '_> {
    /// Delivers a task immediately, even if it is paused.
    pub(crate) fn trigger(&mut self, trigger: Trigger) -> Result<Reply, StoreError> {
        let Trigger { id, access_scope, dispatch_status, copy, idempotency } = trigger;
        if let Some(idempotency) = idempotency
            && let Some(IdempotencyRow { id, due_ms, .. }) = self.idempotency_row(idempotency)?
        {
            return Ok(Reply::AlreadyTriggered { id, due_ms });
        }
        let Some(task) = self.accessible_task(id, access_scope)? else {
            return Ok(Reply::NotFound);
        };
        let due_ms = self.meta.now_ms;
        if task.is_recurring() {
            self.add(copy, &one_shot_copy(&task, due_ms))?;
            self.emit_scheduled(copy, &task, due_ms);
            // Store the idempotency key only for a recurring task. Each key then comes with a
            // copy that counts against the quota, which bounds the number of keys. Triggering a
            // one-shot task creates no copy, so nothing would limit the number of keys stored for
            // it.
            if let Some(idempotency) = idempotency {
                self.put_idempotency_key(idempotency, copy, due_ms);
            }
            return Ok(Reply::Triggered { id: copy, due_ms });
        }
        let cursor = self.cursor(id, &task)?;
        if let Some((occurrence, attempt)) = self.maybe_in_flight(dispatch_status, &cursor) {
            let (_, occurrence) = delivered_as(id, &task, occurrence);
            return Ok(Reply::TooLate { occurrence, attempt });
        }
        let moved_task = TaskRow {
            first_due_ms: due_ms,
            first_occurrence: cursor.occurrence,
            version: task.version + 1,
            ..task.clone()
        };
        let to = CursorRow {
            due_ms,
            in_flight_due_ms: None,
            note: None,
            parking: Parking::None,
            ..cursor.clone()
        };
        self.unschedule(id, &task, &cursor);
        self.replace(id, &task, &moved_task)?;
        self.schedule(id, &moved_task, &to);
        self.emit_scheduled(id, &moved_task, due_ms);
        Ok(Reply::Triggered { id, due_ms })
    }

    /// Redelivers past occurrences under their original task ID and occurrence number, so that
    /// receivers can deduplicate them.
    pub(crate) fn backfill(&mut self, backfill: Backfill) -> Result<Reply, StoreError> {
        let Backfill { id, access_scope, from_ms, until_ms, child_tasks, timetable } = backfill;
        let Some(task) = self.accessible_task(id, access_scope)? else {
            return Ok(Reply::NotFound);
        };
        if task.timetable().is_some() {
            return self.backfill_timetable(id, &task, &child_tasks, timetable.map(|new| *new));
        }
        let cursor = self.cursor(id, &task)?;
        let Some(Range { start: first, end }) = past_occurrences(&task, &cursor, from_ms, until_ms)
        else {
            return Ok(Reply::InvalidChange(Invalid::new(
                "task_id: is due once; only recurring tasks can be backfilled",
            )));
        };
        let count = end.saturating_sub(first);
        let capacity =
            CHILD_TASKS_MAX.min(child_tasks.len()).saturating_sub(self.child_tasks(id)?.len());
        if count > capacity as u64 {
            let text = format!(
                "until: the range has {count} occurrences, but only {capacity} can be backfilled \
                 now"
            );
            return Ok(Reply::InvalidChange(Invalid::new(text)));
        }
        for (occurrence, child_task) in (first..end).zip(child_tasks) {
            self.add_child_for_occurrence(
                id,
                &task,
                task.first_occurrence + occurrence,
                self.meta.now_ms,
                child_task,
            )?;
        }
        Ok(Reply::Backfilled { occurrences: count })
    }
}
