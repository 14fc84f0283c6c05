//! The due times of a task that recurs at a fixed interval. They are plain arithmetic, so the state
//! machine computes them itself.
//!
//! Each due time is computed from the task's first due time, so a late delivery does not shift
//! later ones.
//!
//! At dispatch, an occurrence is still delivered normally if it is late by less than one interval
//! or less than one second. Without the one-second allowance, a task whose interval is shorter than
//! the commit latency would never be delivered. Each catch-up must be committed through Raft, and
//! by then the task would be more than one interval late again.

use std::ops::Range;

use boomerang_core::{InstantMs, ItemId, Recurrence};
use boomerang_schema::rows::schedules::{AHEAD_MS_MIN, Reason};
use boomerang_schema::rows::{CursorRow, NEVER, TaskRow};

use crate::recur::NextOccurrence;
use crate::{SkipRule, SkippedRange};

/// An occurrence that is late by less than this starts normally, however short the interval.
const LATE_MS_MAX: u64 = 1_000;

/// The due time of an occurrence of a task without a timetable.
pub(crate) fn occurrence_due(task: &TaskRow, occurrence: u64) -> InstantMs {
    let interval_ms = task.recurrence.map_or(0, |recurrence| recurrence.interval_ms);
    let intervals = occurrence.saturating_sub(task.first_occurrence);
    task.first_due_ms.saturating_add(interval_ms.saturating_mul(intervals))
}

/// The first occurrence that is due at or after `at_ms`, ignoring the count and the end time.
fn first_due_from(task: &TaskRow, recurrence: &Recurrence, at_ms: InstantMs) -> u64 {
    let intervals = at_ms.saturating_sub(task.first_due_ms).div_ceil(recurrence.interval_ms);
    task.first_occurrence.saturating_add(intervals)
}

impl NextOccurrence {
    /// Continues at occurrence `first`, after applying `rule` to the occurrences that are due by
    /// `now_ms`. The default rule is the task's missed-occurrence policy. A one-shot task ends.
    pub(crate) fn by_interval(
        task: &TaskRow,
        first: u64,
        now_ms: InstantMs,
        rule: Option<SkipRule>,
    ) -> Self {
        let mut next = Self { first, skipped: Vec::new(), timing: None, has_ended: true };
        let Some(recurrence) = &task.recurrence else { return next };
        let SkipRule { keep, ended, reason } =
            rule.unwrap_or(SkipRule::new(recurrence.missed, Reason::Missed));
        let first_due_after =
            |at_ms: InstantMs| first_due_from(task, recurrence, at_ms.saturating_add(1));
        // `end` is one past the last occurrence. The addition in `first_due_after` saturates, so
        // due times also stay below `NEVER`.
        let end = first_due_after(recurrence.until_ms.unwrap_or(NEVER).max(task.first_due_ms))
            .min(recurrence.count.unwrap_or(u64::MAX));
        let occurrence = first_due_after(now_ms).min(end).saturating_sub(keep.into()).max(first);
        if occurrence > first {
            let count = occurrence - first;
            let first_ms = occurrence_due(task, first);
            next.skipped.push(SkippedRange { count, first_ms, last_ms: 0, ended, reason });
        }
        next.has_ended = occurrence >= end;
        next
    }
}

/// Whether `occurrence` is so late that the task's missed-occurrence policy skips or merges it.
pub(crate) fn is_missed(task: &TaskRow, occurrence: u64, now_ms: InstantMs) -> bool {
    let Some(recurrence) = &task.recurrence else { return false };
    let late_ms = now_ms.saturating_sub(occurrence_due(task, occurrence));
    late_ms >= recurrence.interval_ms.max(LATE_MS_MAX)
        && !NextOccurrence::by_interval(task, occurrence, now_ms, None).skipped.is_empty()
}

/// The finished occurrences that were due from `from_ms` to `until_ms` inclusive. Returns `None` if
/// the task has no interval.
pub fn past_occurrences(
    task: &TaskRow,
    cursor: &CursorRow,
    from_ms: InstantMs,
    until_ms: InstantMs,
) -> Option<Range<u64>> {
    let recurrence = task.recurrence.as_ref()?;
    let first_from = |at_ms| first_due_from(task, recurrence, at_ms).min(cursor.occurrence);
    Some(first_from(from_ms)..first_from(until_ms.saturating_add(1)))
}

/// The time at which an interval task should be due, if a clock that ran ahead has moved it past
/// due times that are still in the future. The task keeps its phase.
pub(crate) fn rewound_interval_due(
    id: ItemId,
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
