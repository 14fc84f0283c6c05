//! Moves a task from one occurrence to the next: after an outcome, a catch-up or a pause, or when
//! the occurrence becomes a child task.
//!
//! These transitions are the same for every task. Only the source of the due times differs, and
//! each source yields a [`NextOccurrence`]: the state machine computes it for an
//! [`interval`](crate::interval), and the leader plans it for a [`timetable`](crate::timetable).
//!
//! By default, an occurrence waits for the previous one to finish. Occurrences that become due in
//! the meantime, or while the node is down, are *missed*. The task *catches up* by skipping or
//! merging them, as its missed-occurrence policy specifies.
//!
//! If overlap is allowed, each occurrence becomes a child task when it starts, and the next
//! occurrence waits only for its own due time.
//!
//! Rows changed: task, due-time index, cursor, policy, child tasks, history, usage.

use boomerang_core::timetable::{BACKFILL_BASE, Overlap};
use boomerang_core::{InstantMs, ItemId, Missed, Tags};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::restore::Resume;
use boomerang_schema::rows::schedules::{Reason, TimetableCursor};
use boomerang_schema::rows::{
    ChildTasksRow, CursorRow, NEVER, OccurrenceEnd, TaskKind, TaskRow, WaitState,
};

use crate::interval::{is_missed, occurrence_due};
use crate::{
    CatchUp, Detach, Plan, Postpone, Reply, Shard, SkipRule, SkippedRange, delivered_due,
    first_attempt, first_cursor, resume_if_overdue, timing_of,
};

/// The maximum number of child tasks per task. Further overlapping occurrences are skipped.
pub const CHILD_TASKS_MAX: usize = 100;
/// Delay before planning a task again when the leader does not have the current calendar yet.
const REPLAN_DELAY_MS: u64 = 1_000;
/// With [`Overlap::CancelPrevious`], a new child task first cancels the jobs or workflow runs that
/// earlier attempts started. This is the maximum number of earlier attempts that one child task
/// cancels. There can be several: if child B must cancel A's job, but C supersedes B before B has
/// done so, then C must cancel the jobs of both.
const SUPERSEDED_MAX: usize = 4;

/// Where a task continues.
pub(crate) struct NextOccurrence {
    /// The first occurrence that has not ended. The skipped ones use up numbers from here.
    pub first: u64,
    pub skipped: Vec<SkippedRange>,
    /// The position in the timetable, if the task has one.
    pub timing: Option<Box<TimetableCursor>>,
    /// No due time follows the skipped ones.
    pub has_ended: bool,
}

/// Returns a one-shot copy of `task` that is due at once, at `due_ms`. The copy has no key.
pub(crate) fn one_shot_copy(task: &TaskRow, kind: TaskKind, due_ms: InstantMs) -> TaskRow {
    TaskRow {
        kind,
        first_due_ms: due_ms,
        delay_start_ms: due_ms,
        first_occurrence: 0,
        recurrence: None,
        version: 1,
        tags: task.tags.clone().and_then(Tags::without_key),
        schedule: None,
        ..task.clone()
    }
}

/// Whether the task's `count`, if it has one, allows this occurrence.
pub(crate) fn is_within_count(task: &TaskRow, occurrence: u64) -> bool {
    let count = match task.timetable() {
        Some(stored) => stored.own.timetable.count,
        None => task.recurrence.and_then(|recurrence| recurrence.count),
    };
    count.is_none_or(|count| occurrence < count)
}

/// Whether the current occurrence has no due time yet, or is so late that it must be skipped or
/// merged. If so, the dispatcher proposes a [`CatchUp`] instead of delivering it.
pub fn needs_catch_up(task: &TaskRow, cursor: &CursorRow, now_ms: InstantMs) -> bool {
    cursor.attempt == 1
        && !cursor.is_submitted()
        && match timing_of(task, cursor) {
            Some(timing) => timing.needs_plan(now_ms),
            None => is_missed(task, cursor.occurrence, now_ms),
        }
}

impl Shard<'_, '_> {
    /// The cursor for the first attempt of an occurrence.
    pub(crate) fn occurrence_cursor(
        &self,
        task: &TaskRow,
        occurrence: u64,
        timing: Option<Box<TimetableCursor>>,
        is_paused: bool,
    ) -> CursorRow {
        let due_ms = match &timing {
            _ if is_paused => NEVER,
            // A due time in the past could be below an earlier leader's dispatch watermark, and the
            // attempt would appear to have been dispatched.
            Some(timing) => timing.start_ms().max(self.meta.now_ms).min(NEVER - 1),
            None => occurrence_due(task, occurrence),
        };
        let first_due_ms = match &timing {
            // A backfill delivers each occurrence when its turn comes.
            Some(_) if task.parent_task().is_some() => self.meta.now_ms,
            Some(timing) => timing.start_ms(),
            None => occurrence_due(task, occurrence),
        };
        let expires_ms = task.expiry_from(first_due_ms);
        CursorRow { timing, expires_ms, ..first_attempt(due_ms, occurrence) }
    }

    /// Records the skipped occurrences and moves the task to the one after them. Returns the task's
    /// new due time, or 0 if it has ended and was removed.
    pub(crate) fn continue_at(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        next: NextOccurrence,
        is_paused: bool,
    ) -> Result<InstantMs, StoreError> {
        let NextOccurrence { first: mut occurrence, skipped, timing, has_ended } = next;
        let has_skipped = skipped.iter().any(|range| range.reason != Reason::Paused);
        for range in skipped {
            self.record_skipped(id, task, occurrence, range);
            occurrence = occurrence.saturating_add(range.count);
        }
        if has_ended || !is_within_count(task, occurrence) {
            return self.remove(id, task, cursor).map(|()| 0);
        }
        if task.parent_task().is_some()
            && let Some(due_ms) = timing.as_ref().and_then(|timing| timing.due_ms())
        {
            occurrence = BACKFILL_BASE.saturating_add(due_ms);
        }
        let mut to = self.occurrence_cursor(task, occurrence, timing, is_paused);
        // `skips` counts consecutive skips. Keep it for an unplanned task too, because only its
        // plan will show whether due times are skipped.
        if has_skipped || !to.is_planned() {
            to.skips = cursor.skips.saturating_add(has_skipped.into());
        }
        let due_ms = to.due_ms;
        self.advance(id, task, cursor, to).map(|()| due_ms)
    }

    /// Advances a task after an occurrence has ended or become a child task.
    pub(crate) fn finish_occurrence(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        plan: Option<Box<Plan>>,
    ) -> Result<(), StoreError> {
        // An overdue task is dispatched only to wait for a job that is in the backup.
        if let Some(resume) = resume_if_overdue(self.meta.restore, id, task, cursor) {
            return self.skip_to_resume(id, task, cursor, resume);
        }
        let now_ms = self.meta.now_ms;
        let is_paused = cursor.is_paused();
        let first = cursor.occurrence.saturating_add(1);
        let next = match timing_of(task, cursor) {
            Some(timing) => {
                // Ignore the plan if the task is paused, or if it was resumed after this occurrence
                // started. Due times that pass during a pause must be skipped, and the plan does
                // not account for that. The task is left unplanned, and the leader computes a new
                // plan once the task is no longer paused.
                let was_paused =
                    is_paused || timing.resumed_ms >= timing.fired_ms.max(timing.start_ms());
                let timing = timing.next_occurrence(now_ms);
                let plan = self.current_plan(plan.filter(|_| !was_paused), task, first, &timing)?;
                NextOccurrence::by_timetable(first, timing, plan)
            }
            // A paused task misses nothing: the elapsed occurrences are handled when it is resumed.
            // Neither does a task whose next occurrence did not have to wait for this one. A time
            // of 0 skips nothing.
            None if is_paused || task.detaches() => {
                NextOccurrence::by_interval(task, first, 0, None)
            }
            None => NextOccurrence::by_interval(task, first, now_ms, None),
        };
        self.continue_at(id, task, cursor, next, is_paused).map(drop)
    }

    /// Moves an overdue task, whose current occurrence has ended, to its first occurrence after the
    /// resume. Removes the task if it has none.
    pub(crate) fn skip_to_resume(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        resume: Resume,
    ) -> Result<(), StoreError> {
        let last_overdue_ms = resume.at_ms.saturating_sub(1);
        let first = cursor.occurrence.saturating_add(cursor.is_planned().into());
        let next = match timing_of(task, cursor) {
            // The due times of a backfill are all in the past.
            Some(_) if task.parent_task().is_some() => return self.remove(id, task, cursor),
            // The planner skips the due times up to `resumed_ms`, as after a pause of the task.
            Some(timing) => {
                let mut timing = TimetableCursor { resumed_ms: last_overdue_ms, ..timing.clone() };
                if cursor.is_planned() {
                    timing = timing.next_occurrence(self.meta.now_ms);
                }
                NextOccurrence::by_timetable(first, timing, None)
            }
            None => {
                let rule = SkipRule::new(Missed::Skip, Reason::Missed);
                NextOccurrence::by_interval(task, first, last_overdue_ms, Some(rule))
            }
        };
        self.continue_at(id, task, cursor, next, false).map(drop)
    }

    pub(crate) fn catch_up(&mut self, catch_up: CatchUp) -> Result<Reply, StoreError> {
        let CatchUp { id, occurrence, plan } = catch_up;
        let Some((task, cursor)) = self.task_before_start(id, occurrence)? else {
            return Ok(Reply::Stale);
        };
        let now_ms = self.meta.now_ms;
        if !needs_catch_up(&task, &cursor, now_ms) {
            return Ok(Reply::Stale);
        }
        let next = match timing_of(&task, &cursor) {
            Some(timing) => {
                let plan = self.current_plan(plan, &task, occurrence, timing)?;
                if plan.is_none() {
                    // Wait before planning again. Otherwise a leader with an outdated calendar
                    // would flood the Raft log with retries.
                    let due_ms = cursor.due_ms.max(now_ms.saturating_add(REPLAN_DELAY_MS));
                    self.advance(id, &task, &cursor, CursorRow { due_ms, ..cursor.clone() })?;
                    return Ok(Reply::Settled);
                }
                NextOccurrence::by_timetable(occurrence, timing.clone(), plan)
            }
            None => NextOccurrence::by_interval(&task, occurrence, now_ms, None),
        };
        self.continue_at(id, &task, &cursor, next, false).map(|_| Reply::Settled)
    }

    pub(crate) fn postpone(&mut self, postpone: Postpone) -> Result<Reply, StoreError> {
        let Postpone { id, occurrence, until_ms } = postpone;
        let found = self.task_before_start(id, occurrence)?;
        let Some((task, cursor)) =
            found.filter(|(task, cursor)| task.is_recurring() && cursor.due_ms < until_ms)
        else {
            return Ok(Reply::Stale);
        };
        for owner in task.owner.usage_owners() {
            self.usage(owner)?.postponed_until_ms = until_ms;
        }
        self.advance(id, &task, &cursor, CursorRow { due_ms: until_ms, ..cursor.clone() })?;
        Ok(Reply::Settled)
    }

    /// Returns the task if it is waiting to start `occurrence`, and is not paused.
    fn task_before_start(
        &self,
        id: ItemId,
        occurrence: u64,
    ) -> Result<Option<(TaskRow, CursorRow)>, StoreError> {
        Ok(self.task_and_cursor(id)?.filter(|(_, cursor)| {
            cursor.occurrence == occurrence
                && cursor.attempt == 1
                && !cursor.is_paused()
                && !cursor.is_submitted()
        }))
    }

    /// Resumes a paused task and returns its due time, or 0 if it has ended. If an attempt is still
    /// in flight, the task stays at that attempt.
    pub(crate) fn resume(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        is_in_flight: bool,
        plan: Option<Box<Plan>>,
    ) -> Result<InstantMs, StoreError> {
        let now_ms = self.meta.now_ms;
        let occurrence = cursor.occurrence;
        let timing = timing_of(task, cursor);
        if task.is_recurring() && cursor.attempt == 1 && !is_in_flight {
            let next = match timing.map(|timing| timing.resumed(now_ms)) {
                Some(timing) => {
                    let plan = self.current_plan(plan, task, occurrence, &timing)?;
                    NextOccurrence::by_timetable(occurrence, timing, plan)
                }
                None => {
                    NextOccurrence::by_interval(task, occurrence, now_ms, Some(SkipRule::PAUSED))
                }
            };
            return self.continue_at(id, task, cursor, next, false);
        }
        let mut due_ms = timing.map_or(occurrence_due(task, occurrence), TimetableCursor::start_ms);
        if cursor.attempt > 1 && !is_in_flight {
            // Retry now, unless an edit has moved the occurrence to a later time.
            due_ms = due_ms.max(now_ms);
        }
        let mut to = CursorRow { due_ms, in_flight_due_ms: None, note: None, ..cursor.clone() };
        if let Some(timing) = timing {
            to.timing = Some(Box::new(TimetableCursor { resumed_ms: now_ms, ..timing.clone() }));
        }
        if !is_in_flight {
            return self.advance(id, task, cursor, to).map(|()| due_ms);
        }
        // During the pause, `due_ms` was `NEVER`, so `in_flight_due_ms` held the time to compare
        // with the dispatch watermark. Now that `due_ms` is restored, keep `in_flight_due_ms` only
        // if it is 0, which means "may be in flight regardless of the watermark".
        to.in_flight_due_ms = cursor.in_flight_due_ms.filter(|in_flight_ms| *in_flight_ms == 0);
        self.exempt_from_overdue(id, task, &mut to);
        // The search for tasks to recheck after a recovery goes by due time, and misses paused ones.
        if to.awaited_child().is_some() {
            to.wait = WaitState::recheck();
        }
        // Emit no `Effect`: the dispatcher may already have the attempt, and will settle it as if
        // the task had never been paused. Otherwise the task gets a timer when its hold ends.
        self.reschedule(id, task, cursor, &to);
        Ok(due_ms)
    }

    pub(crate) fn detach(&mut self, detach: Detach) -> Result<Reply, StoreError> {
        let Detach { id, occurrence, child_task, plan } = detach;
        let Some((task, cursor)) = self.task_before_start(id, occurrence)? else {
            return Ok(Reply::Stale);
        };
        // The task may have been replaced after this request was proposed. If it now delivers the
        // occurrence itself, it may have sent it already.
        if !task.detaches() || !cursor.is_planned() {
            return Ok(Reply::Stale);
        }
        let mut timing = cursor.timing.clone();
        if let Some((stored, timing)) = task.timetable().zip(timing.as_mut())
            && stored.own.timetable.overlap == Overlap::CancelPrevious
        {
            timing.supersedes = self.supersede(id, &task)?;
        }
        let due_ms = delivered_due(&task, &cursor);
        let kind = TaskKind::ChildTask { task: id, occurrence, due_ms };
        let child = one_shot_copy(&task, kind, cursor.due_ms);
        let child_cursor =
            CursorRow { timing, expires_ms: cursor.expires_ms, ..first_cursor(&child) };
        if !self.add_child_task(id, child_task, &child, &child_cursor)? {
            let skipped = SkippedRange {
                count: 1,
                first_ms: due_ms,
                last_ms: 0,
                ended: OccurrenceEnd::Skipped,
                reason: Reason::OverCap,
            };
            self.record_skipped(id, &task, occurrence, skipped);
        }
        self.finish_occurrence(id, &task, &cursor, plan).map(|()| Reply::Settled)
    }

    /// Cancels the child tasks that deliver a task's overlapping occurrences, and those of the
    /// tasks that it has replaced, but not backfills. Returns the attempts that may have started a
    /// job or workflow run, which the next child task must cancel.
    fn supersede(
        &mut self,
        parent: ItemId,
        current: &TaskRow,
    ) -> Result<Vec<(ItemId, u64, u32)>, StoreError> {
        let mut started = Vec::new();
        for replaced in self.replaced_tasks(current)? {
            for id in self.child_tasks(replaced)?.into_iter().chain([replaced]) {
                let Some((task, cursor)) = self.task_and_cursor(id)? else { continue };
                if task.timetable().is_some_and(|stored| stored.backfills.is_some()) {
                    continue;
                }
                if self.policy(&task)?.callback.is_long_running() {
                    self.add_cancellation_task(id, &task, &cursor)?;
                }
                let attempts = self.attempts_made(&cursor);
                self.record_cancelled(id, &task, &cursor, attempts, Some(Reason::Superseded));
                self.remove(id, &task, &cursor)?;
            }
        }
        for id in self.child_tasks(parent)? {
            let Some((task, cursor)) = self.task_and_cursor(id)? else { continue };
            let (&TaskKind::ChildTask { occurrence, .. }, Some(timing)) =
                (&task.kind, &cursor.timing)
            else {
                continue;
            };
            let attempts = self.attempts_made(&cursor);
            if (task.policy, &task.url_path, &task.payload)
                == (current.policy, &current.url_path, &current.payload)
            {
                started.extend(timing.supersedes.iter().copied().filter(|_| cursor.attempt == 1));
                started.extend((attempts == cursor.attempt).then_some((id, occurrence, attempts)));
            } else if self.policy(&task)?.callback.is_long_running() {
                // After an edit, the next child task might look in another queue or partition.
                self.add_cancellation_task(id, &task, &cursor)?;
            }
            self.record_cancelled(id, &task, &cursor, attempts, Some(Reason::Superseded));
            self.remove(id, &task, &cursor)?;
        }
        Ok(started.split_off(started.len().saturating_sub(SUPERSEDED_MAX)))
    }

    /// The IDs of a task's current child tasks.
    pub(crate) fn child_tasks(&self, id: ItemId) -> Result<Vec<ItemId>, StoreError> {
        let row = self.rows.get(&Key::child_tasks(self.group, id))?;
        Ok(row.unwrap_or_default().0)
    }

    /// Adds a child task. Returns `false` if the parent already has [`CHILD_TASKS_MAX`] of them.
    pub(crate) fn add_child_task(
        &mut self,
        parent: ItemId,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<bool, StoreError> {
        let mut children = self.child_tasks(parent)?;
        if children.len() >= CHILD_TASKS_MAX {
            return Ok(false);
        }
        children.push(id);
        self.rows.put(Key::child_tasks(self.group, parent), &ChildTasksRow(children));
        self.add_at(id, task, cursor).map(|()| true)
    }

    /// Removes a finished child task from its parent's list.
    pub(crate) fn unlink_child_task(
        &mut self,
        parent: ItemId,
        child_task: ItemId,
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
}
