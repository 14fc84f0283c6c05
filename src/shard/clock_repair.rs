//! Rewinds a shard's time and dispatch watermark after clock skew has advanced them into the
//! future.
//!
//! Any task due up to the old watermark may have been dispatched. Lowering the watermark loses that
//! information for tasks due after the new watermark, so those tasks' cursors are first marked as
//! possibly in flight. Otherwise a cancellation could wrongly report that such a task was never
//! dispatched.

use boomerang_core::{InstantMs, TaskId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::schedules::AHEAD_MS_MIN;
use boomerang_schema::rows::{CursorRow, NEVER, OccurrenceEnd, TaskRow};

use crate::{Effect, Reply, RewindClock, Shard, ShardClock, first_attempt, occurrence_due};

/// The time at which an interval task should be due, if a clock that ran ahead has moved it past
/// due times that are still in the future. The task keeps its phase.
pub fn rewound_interval_due(
    id: TaskId,
    task: &TaskRow,
    cursor: &CursorRow,
    now_ms: InstantMs,
) -> Option<InstantMs> {
    let interval_ms = task.recurrence?.interval_ms;
    let future_ms = now_ms.saturating_add(AHEAD_MS_MIN);
    // If the task was created by the wrong clock, its first due time is wrong too. But a distant
    // start may be an absolute time, and so may one that an edit has set.
    let has_wrong_start = id.created_at() > future_ms && task.version == 1;
    let has_advanced = cursor.occurrence > task.first_occurrence;
    let earliest_ms = match task.first_due_ms.checked_sub(id.created_at()) {
        Some(delay_ms) if has_wrong_start && (has_advanced || delay_ms <= interval_ms) => {
            now_ms.saturating_add(delay_ms)
        }
        _ => task.first_due_ms.max(now_ms),
    };
    let due_ms = occurrence_due(task, cursor.occurrence);
    let intervals = due_ms.checked_sub(earliest_ms)? / interval_ms;
    (intervals > 0 && due_ms - interval_ms > future_ms).then(|| due_ms - intervals * interval_ms)
}

impl Shard<'_, '_> {
    /// Moves an interval task to its [`rewound_interval_due`]. Occurrence numbers keep increasing.
    pub(crate) fn rewind_interval(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<Reply, StoreError> {
        let Some(due_ms) = rewound_interval_due(id, task, cursor, self.meta.now_ms) else {
            return Ok(Reply::Stale);
        };
        // Do not reuse an occurrence number that a receiver may have seen.
        let attempts = cursor.attempt - u32::from(!self.is_covered_by_watermark(cursor));
        let occurrence = cursor.occurrence.saturating_add(u64::from(attempts > 0));
        let count = task.recurrence.and_then(|recurrence| recurrence.count);
        if count.is_some_and(|count| occurrence >= count) {
            return Ok(Reply::Stale);
        }
        if attempts > 0 {
            let reported = CursorRow { attempt: attempts, ..cursor.clone() };
            let failure = cursor.last_failure().cloned();
            self.record(id, task, &reported, OccurrenceEnd::Cancelled, 0, failure);
        }
        let moved_task = TaskRow {
            first_due_ms: due_ms,
            first_occurrence: occurrence,
            version: task.version + 1,
            ..task.clone()
        };
        let to = CursorRow {
            note: cursor.note.clone(),
            is_blocked: cursor.is_blocked,
            ..first_attempt(if cursor.is_paused() { NEVER } else { due_ms }, occurrence)
        };
        self.unschedule(id, task, cursor);
        self.replace(id, task, &moved_task)?;
        self.schedule(id, &moved_task, &to);
        self.emit_scheduled(id, &moved_task, to.due_ms);
        Ok(Reply::Done)
    }

    pub(crate) fn rewind_clock(&mut self, command: RewindClock) -> Result<Reply, StoreError> {
        let RewindClock { maybe_in_flight, to } = command;
        for id in maybe_in_flight {
            let Some(task) = self.task(id)? else { continue };
            let cursor = self.cursor(id, &task)?;
            if self.is_covered_by_watermark(&cursor) && !Fault::RewindLosesInFlight.is_on() {
                // `in_flight_due_ms` replaces the due time in comparisons with the watermark. No
                // watermark is below 0, so the attempt now counts as possibly in flight however far
                // the watermark is lowered.
                self.rows.put(
                    Key::cursor(self.group, id),
                    &CursorRow { in_flight_due_ms: Some(0), ..cursor },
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
