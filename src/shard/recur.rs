//! Advances recurring tasks and handles missed occurrences.
//!
//! Each due time is computed from the task's first due time, so a late delivery does not shift
//! later ones. By default, an occurrence waits for the previous one to finish. Occurrences that
//! become due in the meantime, or while the node is down, are *missed*. The task *catches up* by
//! skipping or merging them, as its missed-occurrence policy specifies.
//!
//! At dispatch, an occurrence is still delivered normally if it is late by less than one interval
//! or less than one second. Without the one-second allowance, a task whose interval is shorter than
//! the commit latency would never be delivered. Each catch-up must be committed through Raft, and
//! by then the task would be more than one interval late again.
//!
//! If overlap is allowed, each occurrence becomes a child task when it starts, and the next
//! occurrence waits only for its own due time.
//!
//! Rows changed: task, due-time index, cursor, policy, child tasks, history.

use boomerang_core::{InstantMs, Missed, Recurrence, Tags, TaskId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{ChildTasksRow, CursorRow, NEVER, OccurrenceEnd, TaskKind, TaskRow};

use crate::{
    CatchUp, Detach, Plan, Reply, Shard, first_attempt, occurrence_due, timing_of, withheld_by,
};

/// The maximum number of child tasks per task. Further overlapping occurrences are skipped.
pub const CHILD_TASKS_MAX: usize = 100;

/// An occurrence that is late by less than this starts normally, however short the interval.
const LATE_MS_MAX: u64 = 1_000;

/// Returns a one-shot copy of `task` that is due at `due_ms`. The copy has no key.
pub(crate) fn one_shot_copy(task: &TaskRow, due_ms: InstantMs) -> TaskRow {
    let kind = if task.timetable().is_some() { TaskKind::Created } else { task.kind.clone() };
    TaskRow {
        kind,
        first_due_ms: due_ms,
        first_occurrence: 0,
        recurrence: None,
        version: 1,
        tags: task.tags.clone().and_then(Tags::without_key),
        schedule: None,
        ..task.clone()
    }
}

/// The next occurrence to deliver, and the ones skipped to reach it.
#[derive(Debug, PartialEq, Eq)]
struct NextOccurrence {
    /// `None` if the task has ended.
    occurrence: Option<u64>,
    /// The first skipped occurrence, the number skipped, and how the history records them.
    skipped: Option<(u64, u64, OccurrenceEnd)>,
}

/// The final occurrence that the recurrence's count and end time allow.
fn last_occurrence(task: &TaskRow, recurrence: &Recurrence) -> u64 {
    let by_count = recurrence.count.map_or(u64::MAX, |count| count.saturating_sub(1));
    let by_time = |until_ms: InstantMs| {
        let intervals = until_ms.saturating_sub(task.first_due_ms) / recurrence.interval_ms;
        task.first_occurrence.saturating_add(intervals)
    };
    // Due times must also stay below `NEVER`.
    by_count.min(by_time(recurrence.until_ms.unwrap_or(NEVER - 1).min(NEVER - 1)))
}

/// The latest occurrence that is due by `now_ms`, if any.
fn latest_due_occurrence(
    task: &TaskRow,
    recurrence: &Recurrence,
    now_ms: InstantMs,
) -> Option<u64> {
    let elapsed_intervals = now_ms.checked_sub(task.first_due_ms)? / recurrence.interval_ms;
    Some(task.first_occurrence.saturating_add(elapsed_intervals))
}

/// Applies the missed-occurrence policy, given that all occurrences before `first` are finished.
fn next_occurrence(
    task: &TaskRow,
    recurrence: &Recurrence,
    first: u64,
    now_ms: InstantMs,
) -> NextOccurrence {
    let last = last_occurrence(task, recurrence);
    if first > last {
        return NextOccurrence { occurrence: None, skipped: None };
    }
    let Some(latest) = latest_due_occurrence(task, recurrence, now_ms)
        .map(|latest| latest.min(last))
        .filter(|latest| *latest >= first)
    else {
        return NextOccurrence { occurrence: Some(first), skipped: None };
    };
    let from = match recurrence.missed {
        Missed::Skip => latest + 1,
        Missed::Once => latest,
        Missed::All { max } => first.max((latest + 1).saturating_sub(max.into())),
    };
    let outcome = if recurrence.missed == Missed::Once {
        OccurrenceEnd::Merged
    } else {
        OccurrenceEnd::Skipped
    };
    let skipped = (from > first).then_some((first, from - first, outcome));
    NextOccurrence { occurrence: (from <= last).then_some(from), skipped }
}

/// Whether the current occurrence is so late that it must be skipped or merged. If so, the
/// dispatcher proposes a [`CatchUp`] instead of delivering it.
pub fn must_catch_up(task: &TaskRow, cursor: &CursorRow, now_ms: InstantMs) -> bool {
    let Some(recurrence) = &task.recurrence else { return false };
    let late_ms = now_ms.saturating_sub(occurrence_due(task, cursor.occurrence));
    if cursor.attempt > 1 || late_ms < recurrence.interval_ms.max(LATE_MS_MAX) {
        return false;
    }
    next_occurrence(task, recurrence, cursor.occurrence, now_ms).occurrence
        != Some(cursor.occurrence)
}

impl Shard<'_, '_> {
    /// Advances a task after an occurrence has ended, or removes it if that was the last one.
    pub(crate) fn finish_occurrence(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
        plan: Option<Box<Plan>>,
    ) -> Result<(), StoreError> {
        // An overdue task is dispatched only to wait for a job that is in the backup.
        if let Some(resume) = withheld_by(self.meta.restore, id, task, cursor) {
            return self.skip_to_resume(id, task, cursor, resume);
        }
        if let Some(timing) = timing_of(task, cursor) {
            return self.finish_timetable_occurrence(id, task, cursor, timing, plan);
        }
        self.advance_to_occurrence(
            id,
            task,
            cursor,
            cursor.occurrence.saturating_add(1),
            self.meta.now_ms,
        )
    }

    /// Moves the task to occurrence `first`, or to a later one if occurrences have been missed by
    /// `now_ms`. Removes the task if no occurrence remains. With a `now_ms` of 0, no occurrence
    /// counts as missed.
    pub(crate) fn advance_to_occurrence(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
        first: u64,
        now_ms: InstantMs,
    ) -> Result<(), StoreError> {
        let Some(recurrence) = &task.recurrence else { return self.remove(id, task, cursor) };
        // A paused task misses nothing. The elapsed occurrences are handled when it is resumed.
        let now_ms = if cursor.is_paused() { 0 } else { now_ms };
        let NextOccurrence { occurrence, skipped } =
            next_occurrence(task, recurrence, first, now_ms);
        if let Some((from, count, outcome)) = skipped {
            self.record_missed(id, task, from, count, outcome);
        }
        match occurrence {
            Some(occurrence) => {
                let due_ms =
                    if cursor.is_paused() { NEVER } else { occurrence_due(task, occurrence) };
                self.advance(id, task, cursor, first_attempt(due_ms, occurrence))
            }
            None => self.remove(id, task, cursor),
        }
    }

    pub(crate) fn catch_up(&mut self, catch_up: CatchUp) -> Result<Reply, StoreError> {
        let CatchUp { id, occurrence, plan } = catch_up;
        let Some(task) = self.task(id)? else { return Ok(Reply::Stale) };
        let cursor = self.cursor(id, &task)?;
        if cursor.occurrence != occurrence || cursor.is_paused() {
            return Ok(Reply::Stale);
        }
        if let Some(timing) = timing_of(&task, &cursor) {
            return self.catch_up_timetable(id, &task, &cursor, timing, plan);
        }
        if !must_catch_up(&task, &cursor, self.meta.now_ms) {
            return Ok(Reply::Stale);
        }
        self.advance_to_occurrence(id, &task, &cursor, occurrence, self.meta.now_ms)?;
        Ok(Reply::Settled)
    }

    pub(crate) fn detach(&mut self, detach: Detach) -> Result<Reply, StoreError> {
        let Detach { id, occurrence, child_task, plan } = detach;
        let Some(task) = self.task(id)? else { return Ok(Reply::Stale) };
        let cursor = self.cursor(id, &task)?;
        if (cursor.occurrence, cursor.attempt) != (occurrence, 1) || cursor.is_paused() {
            return Ok(Reply::Stale);
        }
        if let Some(timing) = timing_of(&task, &cursor) {
            return self.detach_timetable(id, &task, &cursor, timing, child_task, plan);
        }
        // The task was replaced after this request was proposed. It now delivers the occurrence
        // itself, and may have sent it already.
        if !task.recurrence.is_some_and(|recurrence| recurrence.overlap) {
            return Ok(Reply::Stale);
        }
        if self.child_tasks(id)?.len() >= CHILD_TASKS_MAX {
            self.record_missed(id, &task, occurrence, 1, OccurrenceEnd::Skipped);
        } else {
            self.add_child_for_occurrence(id, &task, occurrence, cursor.due_ms, child_task)?;
        }
        self.advance_to_occurrence(id, &task, &cursor, occurrence + 1, 0)?;
        Ok(Reply::Settled)
    }

    /// The IDs of a task's current child tasks.
    pub(crate) fn child_tasks(&self, id: TaskId) -> Result<Vec<TaskId>, StoreError> {
        let row: Option<ChildTasksRow> = self.rows.get(&Key::child_tasks(self.group, id))?;
        Ok(row.unwrap_or_default().0)
    }

    /// Creates a child task that delivers `occurrence` at `due_ms`.
    pub(crate) fn add_child_for_occurrence(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        occurrence: u64,
        due_ms: InstantMs,
        child_task: TaskId,
    ) -> Result<(), StoreError> {
        let mut children = self.child_tasks(id)?;
        children.push(child_task);
        self.rows.put(Key::child_tasks(self.group, id), &ChildTasksRow(children));
        let kind =
            TaskKind::ChildTask { task: id, occurrence, due_ms: occurrence_due(task, occurrence) };
        self.add(child_task, &TaskRow { kind, ..one_shot_copy(task, due_ms) })?;
        self.emit_scheduled(child_task, task, due_ms);
        Ok(())
    }

    /// Removes a finished child task from its parent's list.
    pub(crate) fn unlink_child_task(
        &mut self,
        parent: TaskId,
        child_task: TaskId,
    ) -> Result<(), StoreError> {
        let key = Key::child_tasks(self.group, parent);
        // A child task that replays a dead letter is not added to the list, so the row may not
        // exist.
        let Some(ChildTasksRow(mut children)) = self.rows.get(&key)? else { return Ok(()) };
        children.retain(|child| *child != child_task);
        if children.is_empty() {
            self.rows.delete(key);
        } else {
            self.rows.put(key, &ChildTasksRow(children));
        }
        Ok(())
    }

    /// Resumes a paused task and returns its due time, or 0 if it has ended. If an attempt is still
    /// in flight, the task stays at that attempt.
    pub(crate) fn resume(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
        is_in_flight: bool,
        plan: Option<Box<Plan>>,
    ) -> Result<InstantMs, StoreError> {
        if let Some(timing) = timing_of(task, cursor) {
            return self.resume_timetable(id, task, cursor, timing, is_in_flight, plan);
        }
        let now_ms = self.meta.now_ms;
        if is_in_flight {
            let due_ms = occurrence_due(task, cursor.occurrence);
            // During the pause, `due_ms` was `NEVER`, so `in_flight_due_ms` held the time to
            // compare with the dispatch watermark. Now that `due_ms` is restored, keep
            // `in_flight_due_ms` only if it is 0, which a clock repair sets to mean "may be in
            // flight regardless of the watermark".
            let mut to = CursorRow {
                due_ms,
                in_flight_due_ms: cursor.in_flight_due_ms.filter(|in_flight_ms| *in_flight_ms == 0),
                note: None,
                ..cursor.clone()
            };
            self.exempt_from_overdue(id, task, &mut to);
            self.unschedule(id, task, cursor);
            self.schedule(id, task, &to);
            // Emit no `Effect`: the dispatcher already has the attempt, and will settle it as if
            // the task had never been paused.
            return Ok(due_ms);
        }
        let mut to = CursorRow {
            due_ms: occurrence_due(task, cursor.occurrence),
            in_flight_due_ms: None,
            ..cursor.clone()
        };
        if cursor.attempt > 1 {
            // Retry now, unless an edit has moved the occurrence to a later time.
            to.due_ms = now_ms.max(to.due_ms);
        } else if let Some(recurrence) = &task.recurrence {
            // Occurrences that became due during the pause are always skipped, regardless of the
            // missed-occurrence policy.
            let skip = Recurrence { missed: Missed::Skip, ..*recurrence };
            let NextOccurrence { occurrence, skipped } =
                next_occurrence(task, &skip, cursor.occurrence, now_ms);
            if let Some((from, count, outcome)) = skipped {
                self.record_skipped(id, task, from, count, outcome);
            }
            let Some(occurrence) = occurrence else {
                self.remove(id, task, cursor)?;
                return Ok(0);
            };
            to = first_attempt(occurrence_due(task, occurrence), occurrence);
        }
        let due_ms = to.due_ms;
        self.advance(id, task, cursor, to)?;
        Ok(due_ms)
    }
}
