//! Rewinds a shard's time and dispatch watermark after clock skew has advanced them into the
//! future.
//!
//! Any task due up to the old watermark may have been dispatched. Lowering the watermark loses that
//! information for tasks due after the new watermark, so those tasks' cursors are first marked as
//! possibly in flight. Otherwise a cancellation could wrongly report that such a task was never
//! dispatched.

use boomerang_core::{InstantMs, ItemId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::schedules::{Reason, TimetableCursor};
use boomerang_schema::rows::{CursorRow, TaskRow};

use crate::interval::rewound_interval_due;
use crate::recur::is_within_count;
use crate::{Effect, Reply, RewindClock, Shard, ShardClock, timing_of};

/// Whether a clock that ran ahead has moved a recurring task past due times that are still in the
/// future, or [postponed](postponed_delay) the task. A backfill has no such due times.
pub fn is_ahead(id: ItemId, task: &TaskRow, cursor: &CursorRow, now_ms: InstantMs) -> bool {
    match timing_of(task, cursor) {
        Some(timing) => timing.is_ahead(now_ms) && task.parent_task().is_none(),
        None => {
            postponed_delay(task, now_ms).is_some()
                || rewound_interval_due(id, task, cursor, now_ms).is_some()
        }
    }
}

/// The delay of a one-time task, if it counts from a time that is now in the future.
fn postponed_delay(task: &TaskRow, now_ms: InstantMs) -> Option<u64> {
    let is_postponed = !task.is_recurring() && task.delay_start_ms > now_ms;
    task.first_due_ms.checked_sub(task.delay_start_ms).filter(|_| is_postponed)
}

/// A value of `in_flight_due_ms`, which replaces the due time in comparisons with the watermark.
/// The attempt then counts as possibly in flight, however far the watermark is lowered.
const ALWAYS_COVERED_MS: InstantMs = 0;

impl Shard<'_, '_> {
    /// Restarts a task that [`is_ahead`] from the current time. Occurrence numbers keep increasing.
    pub(crate) fn replan(&mut self, id: ItemId) -> Result<Reply, StoreError> {
        let Some((task, cursor)) = self.task_and_cursor(id)? else { return Ok(Reply::Stale) };
        let now_ms = self.meta.now_ms;
        if let Some(delay_ms) = postponed_delay(&task, now_ms) {
            let due_ms = now_ms + delay_ms;
            let moved_task =
                TaskRow { first_due_ms: due_ms, delay_start_ms: now_ms, ..task.clone() };
            let to = CursorRow {
                due_ms: if cursor.is_paused() { cursor.due_ms } else { due_ms },
                expires_ms: cursor.expires_ms.and(task.expiry_from(due_ms)),
                ..cursor.clone()
            };
            self.replace(id, &task, &cursor, &moved_task, &to)?;
            self.emit_scheduled(id, &moved_task, to.timer_ms());
            return Ok(Reply::Done);
        }
        // Do not reuse an occurrence number that a receiver may have seen. The receiver would
        // discard the new occurrence as a duplicate.
        let attempts = self.attempts_made(&cursor);
        let has_started = attempts > 0 && cursor.is_planned();
        let occurrence = cursor.occurrence.saturating_add(has_started.into());
        if !is_ahead(id, &task, &cursor, now_ms) || !is_within_count(&task, occurrence) {
            return Ok(Reply::Stale);
        }
        if has_started {
            self.record_cancelled(id, &task, &cursor, attempts, Some(Reason::Superseded));
        }
        let mut moved_task = task.clone();
        if let Some(due_ms) = rewound_interval_due(id, &task, &cursor, now_ms) {
            moved_task.first_due_ms = due_ms;
            moved_task.first_occurrence = occurrence;
            moved_task.version += 1;
        }
        let timing = timing_of(&task, &cursor).map(|timing| {
            Box::new(TimetableCursor {
                revision: timing.revision,
                ..TimetableCursor::after(now_ms)
            })
        });
        let to = CursorRow {
            note: cursor.note.clone(),
            waits_on_order: cursor.waits_on_order,
            ..self.occurrence_cursor(&moved_task, occurrence, timing, cursor.is_paused())
        };
        self.replace(id, &task, &cursor, &moved_task, &to)?;
        self.emit_scheduled(id, &moved_task, to.due_ms);
        Ok(Reply::Done)
    }

    pub(crate) fn rewind_clock(&mut self, command: RewindClock) -> Result<Reply, StoreError> {
        let RewindClock { maybe_in_flight, to } = command;
        for id in maybe_in_flight {
            let Some((_, cursor)) = self.task_and_cursor(id)? else { continue };
            if self.is_covered_by_watermark(&cursor) && !Fault::RewindLosesInFlight.is_on() {
                self.rows.put(
                    Key::cursor(self.group, id),
                    &CursorRow { in_flight_due_ms: Some(ALWAYS_COVERED_MS), ..cursor },
                );
            }
        }
        if let Some(ShardClock { now_ms, watermark_ms }) = to {
            self.meta.now_ms = self.meta.now_ms.min(now_ms);
            self.meta.watermark_ms = self.meta.watermark_ms.min(watermark_ms);
            // Otherwise tasks that are created or triggered from now on could count as overdue.
            if let Some(restore) = &mut self.meta.restore {
                restore.restored_ms = restore.restored_ms.min(now_ms);
                if let Some(resume) = &mut restore.resume {
                    resume.at_ms = resume.at_ms.min(now_ms);
                }
            }
            self.effects.push(Effect::ClockRewound);
        }
        Ok(Reply::Done)
    }
}
