//! Deliveries that somebody asks for besides the due instants. Touches: task, payload, timeline, cursor, policy, stand-ins, dedup.

use std::ops::Range;

use boomerang_schema::StoreError;
use boomerang_schema::rows::{CursorRow, DedupRow, TaskRow};
use boomerang_task::{InstantMs, Invalid};

use crate::recur::{STAND_INS_MAX, once};
use crate::{Backfill, Reply, Shard, Trigger};

/// The occurrences that are over and were due between two instants, both included, counted from the task's `first_occurrence`.
/// `None` for a task that is due once.
pub fn past_occurrences(task: &TaskRow, at: &CursorRow, from_ms: InstantMs, until_ms: InstantMs) -> Option<Range<u64>> {
    let interval_ms = task.recurrence?.interval_ms;
    // How many due instants there are before this one, from the first that is known.
    let before = |instant_ms: InstantMs| {
        instant_ms.checked_sub(task.first_due_ms).map_or(0, |passed| passed.div_ceil(interval_ms))
    };
    let over = at.occurrence.saturating_sub(task.first_occurrence);
    Some(before(from_ms).min(over)..before(until_ms.saturating_add(1)).min(over))
}

impl Shard<'_, '_> {
    /// Also of a task that is paused.
    pub(crate) fn trigger(&mut self, trigger: Trigger) -> Result<Reply, StoreError> {
        let Trigger { id, reach, claim, copy, dedup } = trigger;
        if let Some(dedup) = dedup
            && let Some(DedupRow { id, due_ms, .. }) = self.known_key(dedup)?
        {
            return Ok(Reply::TriggeredBefore { id, due_ms });
        }
        let Some(task) = self.reached(id, reach)? else { return Ok(Reply::NotFound) };
        let due_ms = self.meta.now_ms;
        if task.is_recurring() {
            self.add(copy, &once(&task, due_ms))?;
            self.tell_due(copy, &task, due_ms);
            // Quotas count copies, which bounds these keys. Nothing would for a one-time task.
            if let Some(dedup) = dedup {
                self.remember_key(dedup, copy, due_ms);
            }
            return Ok(Reply::Triggered { id: copy, due_ms });
        }
        let at = self.cursor(id, &task)?;
        if let Some((occurrence, attempt)) = self.may_be_out(claim, &at) {
            return Ok(Reply::TooLate { occurrence, attempt });
        }
        let moved = TaskRow {
            first_due_ms: due_ms,
            first_occurrence: at.occurrence,
            version: task.version + 1,
            ..task.clone()
        };
        let to = CursorRow { due_ms, out_due_ms: None, note: None, ..at.clone() };
        self.unschedule(id, &task, &at);
        self.replace(id, &task, &moved)?;
        self.schedule(id, &moved, &to);
        self.tell_due(id, &moved, due_ms);
        Ok(Reply::Triggered { id, due_ms })
    }

    /// Each goes out in its own name, so that a receiver that has done it knows it again.
    pub(crate) fn backfill(&mut self, backfill: Backfill) -> Result<Reply, StoreError> {
        let Backfill { id, reach, from_ms, until_ms, stand_ins, timetable } = backfill;
        let Some(task) = self.reached(id, reach)? else { return Ok(Reply::NotFound) };
        if task.timed().is_some() {
            return self.backfill_timed(id, &task, &stand_ins, timetable.map(|new| *new));
        }
        let at = self.cursor(id, &task)?;
        let Some(Range { start: first, end }) = past_occurrences(&task, &at, from_ms, until_ms) else {
            return Ok(Reply::Unfit(Invalid::new("task_id: is due once, so there is no past to go through again")));
        };
        let count = end.saturating_sub(first);
        let room = STAND_INS_MAX.min(stand_ins.len()).saturating_sub(self.stand_ins(id)?.len());
        if count > room as u64 {
            let text = format!("until: {count} occurrences were due in this time, and {room} can go out now");
            return Ok(Reply::Unfit(Invalid::new(text)));
        }
        for (occurrence, stand_in) in (first..end).zip(stand_ins) {
            self.stand_in(id, &task, task.first_occurrence + occurrence, self.meta.now_ms, stand_in)?;
        }
        Ok(Reply::Backfilled { occurrences: count })
    }
}
