//! Schedules: tasks that a client identifies by name.
//!
//! A client has at most one schedule per name. Creating the same definition again changes
//! nothing. Creating a different one replaces the task with a new task that has its own ID. The
//! new task keeps the old due times, unless the interval changed or the client specified a due
//! time.
//!
//! On replacement, an occurrence that may be in flight or is being retried finishes under the old
//! ID, and the old task then ends. The schedule keeps control of it: a cancellation or a
//! superseding occurrence reaches it too. If the old task was paused, its pending retry is
//! abandoned and the new task starts paused. A name becomes available again when its current task
//! ends.
//!
//! Rows changed: task, payload, due-time index, cursor, policy, schedule, history.

use boomerang_core::{IdempotencyHash, InstantMs, ItemId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::schedules::{NextDue, StoredTimetable, TimetableCursor};
use boomerang_schema::rows::{CursorRow, TaskKind, TaskRow};

use crate::{Create, ExistingTask, Shard, delivered_due, occurrence_due, timing_of};

/// How many of its earlier tasks a schedule keeps control of.
const REPLACED_MAX: usize = 8;

impl Shard<'_, '_> {
    /// If `task` is a schedule, the earlier tasks that it has replaced and still controls.
    pub(crate) fn replaced_tasks(&self, task: &TaskRow) -> Result<Vec<ItemId>, StoreError> {
        let Some(schedule) = task.schedule else { return Ok(Vec::new()) };
        let row = self.rows.get(&Key::schedule(self.group, schedule.name))?;
        Ok(row.map(|row| row.replaced).unwrap_or_default())
    }

    pub(crate) fn find_schedule(
        &self,
        name: IdempotencyHash,
    ) -> Result<Option<ExistingTask>, StoreError> {
        let row = self.rows.get(&Key::schedule(self.group, name))?;
        row.map(|row| self.existing_task(row.task)).transpose()
    }

    /// Whether the current occurrence may be in flight or is being retried.
    fn is_in_progress(&self, previous: &ExistingTask) -> bool {
        previous.cursor.is_planned()
            && (!previous.cursor.is_paused() || previous.cursor.awaited_child().is_some())
            && self.attempts_made(&previous.cursor) > 0
    }

    /// The first due time of a newly created schedule.
    pub(crate) fn schedule_first_due(
        &self,
        previous: Option<&ExistingTask>,
        create: &Create,
        keeps_phase: bool,
    ) -> InstantMs {
        let due_ms = create.due_ms;
        let now_ms = self.meta.now_ms;
        let interval_ms = create.recurrence.map(|recurrence| recurrence.interval_ms);
        if keeps_phase
            && let Some(previous) = previous
            && previous.task.timetable().is_none()
            && previous.task.recurrence.map(|recurrence| recurrence.interval_ms) == interval_ms
        {
            let has_started = self.is_in_progress(previous);
            match interval_ms {
                Some(_) => {
                    return occurrence_due(
                        &previous.task,
                        previous.cursor.occurrence + u64::from(has_started),
                    );
                }
                None if !has_started => return previous.task.first_due_ms,
                None => {}
            }
        }
        match interval_ms {
            // If the requested due time has passed, add whole intervals until it is no longer in
            // the past. For example, an hourly schedule that is created at 11:30 with a due time
            // of 09:00 starts at 12:00. The earlier occurrences are not delivered.
            Some(interval_ms) if due_ms < now_ms => due_ms.saturating_add(
                (now_ms - due_ms).div_ceil(interval_ms).saturating_mul(interval_ms),
            ),
            _ => due_ms,
        }
    }

    /// Starts a new timetable after the last due time that the previous schedule has handled. If
    /// the old and new timetables produce the same due times, the new one continues exactly where
    /// the old one stopped.
    ///
    /// `timing` is the position at which the new timetable would start without a predecessor. Its
    /// `done_ms` is the time after which it looks for due times, and `wall` means local time.
    pub(crate) fn continue_timetable(
        &self,
        previous: &ExistingTask,
        timetable: &StoredTimetable,
        timing: &mut TimetableCursor,
    ) {
        let ExistingTask { task, cursor, .. } = previous;
        let old_timing = timing_of(task, cursor);
        let is_in_progress = self.is_in_progress(previous);
        // The previous schedule has handled the due times up to `handled_ms`, and has no other due
        // time up to `idle_until_ms`. An occurrence in progress counts as handled.
        let (handled_ms, idle_until_ms) = if is_in_progress {
            let due_ms = delivered_due(task, cursor);
            (due_ms, due_ms)
        } else {
            let Some(old) = old_timing else { return };
            (old.done_ms, old.before_ms())
        };
        let has_same_due_times =
            task.timetable().is_some_and(|old| old.has_same_due_times(timetable));
        let mut starts_after_ms = timing.done_ms;
        if has_same_due_times {
            // Do not skip an occurrence that the previous schedule has yet to start.
            starts_after_ms = starts_after_ms.min(idle_until_ms);
            // Do not fire a local time again.
            if let Some(old) = old_timing {
                let wall_in_progress = if is_in_progress { old.wall() } else { None };
                timing.wall_done = old.wall_done.max(wall_in_progress);
            }
        }
        let done_ms = handled_ms.max(starts_after_ms);
        // Have the leader plan the first occurrence again, unless the existing plan still holds.
        let plan_is_next = (timing.done_ms..=timing.before_ms()).contains(&done_ms);
        let plan_may_repeat = timing.wall_done.is_some() && timing.wall() <= timing.wall_done;
        if !plan_is_next || plan_may_repeat {
            timing.next = NextDue::After(done_ms);
        }
        timing.done_ms = done_ms;
        timing.resumed_ms = cursor.timing.as_ref().map_or(0, |old| old.resumed_ms);
    }

    /// Ends a replaced schedule. If an occurrence is in progress, the task stays until that
    /// occurrence has finished. Returns the schedule's tasks that still have such occurrences.
    pub(crate) fn retire_schedule(
        &mut self,
        previous: ExistingTask,
    ) -> Result<Vec<ItemId>, StoreError> {
        let is_in_progress = self.is_in_progress(&previous);
        let ExistingTask { id, task: old, cursor } = previous;
        let earlier = self.replaced_tasks(&old)?;
        if is_in_progress || Fault::KeepReplaced.is_on() {
            self.end_after_occurrence(id, &old, &cursor)?;
        } else {
            let maybe_in_flight = self.is_covered_by_watermark(&cursor);
            self.remove_cancelled(id, &old, &cursor, self.attempts_made(&cursor), maybe_in_flight)?;
            self.record_canceller(id, old.owner, Some(old.client));
        }
        let mut replaced = Vec::new();
        for id in earlier.into_iter().chain([id]) {
            if self.task(id)?.is_some() || !self.child_tasks(id)?.is_empty() {
                replaced.push(id);
            }
        }
        Ok(replaced.split_off(replaced.len().saturating_sub(REPLACED_MAX)))
    }

    /// Makes the current occurrence the task's last one, and takes away its schedule name.
    pub(crate) fn end_after_occurrence(
        &mut self,
        id: ItemId,
        old: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<(), StoreError> {
        let mut retired = TaskRow {
            first_due_ms: occurrence_due(old, cursor.occurrence),
            first_occurrence: cursor.occurrence,
            recurrence: if Fault::KeepReplaced.is_on() { old.recurrence } else { None },
            schedule: None,
            ..old.clone()
        };
        // Nothing would resume this task for a retry. A job has its own retries.
        let mut policy = self.policy(old)?;
        if old.schedule.is_some() && cursor.is_paused() && !policy.callback.is_queue() {
            policy.retry.attempts_max = cursor.attempt;
            retired.policy = self.add_policy(policy);
        }
        if let TaskKind::Timetable(timetable) = &mut retired.kind
            && !Fault::KeepReplaced.is_on()
        {
            timetable.own.timetable.count = Some(cursor.occurrence + 1);
            // Invalidate plans that the leader has already computed, because they ignore the
            // `count` limit that was just set.
            retired.version += 1;
        }
        self.replace(id, old, cursor, &retired, cursor)
    }
}
