//! Advances tasks that have a timetable: rules for due times, such as cron expressions and
//! exclusions.
//!
//! The state machine never evaluates a timetable, because replicas that run different releases
//! could disagree. Instead, the leader computes the next due time and includes it as a [`Plan`] in
//! each request that needs one. Without a matching plan, the task is left *unplanned*
//! ([`NextDue::After`]): it becomes due immediately, and the dispatcher proposes a plan instead of
//! delivering it.
//!
//! Rows changed: task, due-time index, cursor, child tasks, history, index of the tasks that use
//! the calendar, record of a moved due time.

use boomerang_core::timetable::{BACKFILL_BASE, Overlap};
use boomerang_core::{InstantMs, Invalid, TaskId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::calendar::CalendarKey;
use boomerang_schema::rows::schedules::{
    NextDue, Reason, ReviewRow, StoredTimetable, TimetableCursor, TimetableHistory,
};
use boomerang_schema::rows::{
    ChildTasksRow, CursorRow, HistoryRow, NEVER, OccurrenceEnd, TaskKind, TaskRow,
};

use crate::history::unattempted;
use crate::plan::{NewTimetable, Plan, SkippedRange};
use crate::recur::{CHILD_TASKS_MAX, one_shot_copy};
use crate::{Reply, Shard, first_attempt};

/// Delay before planning a task again when the leader does not have the current calendar yet.
const REPLAN_DELAY_MS: u64 = 1_000;
/// With [`Overlap::CancelPrevious`], a new child task first cancels the jobs or workflow runs that
/// earlier attempts started. This is the maximum number of earlier attempts that one child task
/// cancels. There can be several: if child B must cancel A's job, but C supersedes B before B has
/// done so, then C must cancel the jobs of both.
const SUPERSEDED_MAX: usize = 4;

/// The history row for an occurrence that is superseded by another.
fn superseded(
    task: &TaskRow,
    cursor: &CursorRow,
    timing: &TimetableCursor,
    due_ms: InstantMs,
    maybe_in_flight: bool,
) -> HistoryRow {
    HistoryRow {
        owner: task.owner,
        ended: OccurrenceEnd::Cancelled,
        count: 1,
        due_ms,
        dispatched_ms: 0,
        attempts: cursor.attempt - u32::from(!maybe_in_flight),
        failure: cursor.last_failure().cloned(),
        timing: Some(timing.to_history(Some(Reason::Superseded))),
        failed_attempts: cursor.failed_attempts.clone(),
        finished: None,
    }
}

impl Shard<'_, '_> {
    /// Whether the calendar `revision` is outdated: this shard has already started to recheck its
    /// plans against a later one (a calendar review).
    pub(crate) fn is_outdated(&self, revision: Option<u64>) -> Result<bool, StoreError> {
        let Some(revision) = revision else { return Ok(false) };
        let review: Option<ReviewRow> =
            self.rows.get(&Key::calendar(self.group, &CalendarKey::Review))?;
        Ok(review.is_some_and(|review| revision < review.revision))
    }

    /// Whether the plan was computed for the task's current state, and with a calendar revision
    /// that is neither outdated nor older than that of the task's previous plan.
    pub(crate) fn is_plan_current(
        &self,
        plan: &Plan,
        task: &TaskRow,
        occurrence: u64,
        timing: &TimetableCursor,
    ) -> Result<bool, StoreError> {
        let matches_task =
            (plan.version, plan.occurrence, plan.from) == (task.version, occurrence, timing.next);
        let is_current = plan.revision >= timing.revision && !self.is_outdated(plan.revision)?;
        Ok((matches_task && is_current) || Fault::AcceptStalePlan.is_on())
    }

    /// Returns `plan` unless it is stale.
    fn current_plan(
        &self,
        plan: Option<Box<Plan>>,
        task: &TaskRow,
        occurrence: u64,
        timing: &TimetableCursor,
    ) -> Result<Option<Plan>, StoreError> {
        let Some(plan) = plan else { return Ok(None) };
        Ok(self.is_plan_current(&plan, task, occurrence, timing)?.then_some(*plan))
    }

    /// The cursor for a first attempt. A due time in the past is raised to the current time.
    /// Otherwise the due time could be below an earlier leader's dispatch watermark, and the
    /// attempt would appear to have been dispatched.
    pub(crate) fn timetable_cursor(
        &self,
        occurrence: u64,
        timing: TimetableCursor,
        is_paused: bool,
    ) -> CursorRow {
        let due_ms =
            if is_paused { NEVER } else { timing.start_ms().max(self.meta.now_ms).min(NEVER - 1) };
        CursorRow { timing: Some(Box::new(timing)), ..first_attempt(due_ms, occurrence) }
    }

    /// Applies a plan. Returns the task's new due time, or 0 if the task has ended.
    pub(crate) fn apply_plan(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
        timing: TimetableCursor,
        plan: Plan,
        is_paused: bool,
    ) -> Result<InstantMs, StoreError> {
        let Plan { mut occurrence, revision, skipped, done_ms, next, .. } = plan;
        for range in skipped {
            self.skip_range(id, task, occurrence, range);
            occurrence = occurrence.saturating_add(range.count);
        }
        let Some(next) = next else { return self.remove(id, task, cursor).map(|()| 0) };
        let timing = TimetableCursor { next, done_ms, revision, ..timing };
        if let (Some(_), Some(due_ms)) = (task.parent_task(), timing.due_ms()) {
            occurrence = BACKFILL_BASE.saturating_add(due_ms);
        }
        let to = self.timetable_cursor(occurrence, timing, is_paused);
        let due_ms = to.due_ms;
        self.advance(id, task, cursor, to).map(|()| due_ms)
    }

    fn skip_range(&mut self, id: TaskId, task: &TaskRow, occurrence: u64, range: SkippedRange) {
        let SkippedRange { count, first_ms: due_ms, last_ms, ended, reason } = range;
        self.meta.missed = self.meta.missed.saturating_add(count);
        let timing = Some(TimetableHistory {
            reason: Some(reason),
            last_due_ms: last_ms,
            ..TimetableHistory::default()
        });
        let row = HistoryRow { timing, ..unattempted(task.owner, ended, count, due_ms) };
        self.end_occurrences(id, task, occurrence, row);
        if reason != Reason::Paused {
            self.emit_missed(id, task, occurrence, due_ms, count);
        }
    }

    /// Advances the task after an occurrence has ended or been detached.
    pub(crate) fn finish_timetable_occurrence(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
        timing: &TimetableCursor,
        plan: Option<Box<Plan>>,
    ) -> Result<(), StoreError> {
        let occurrence = cursor.occurrence.saturating_add(1);
        if task.timetable().is_none_or(|stored| stored.remaining_from(occurrence) == 0) {
            return self.remove(id, task, cursor);
        }
        // Ignore the plan if the task is paused, or if it was resumed after this occurrence
        // started. Due times that pass during a pause must be skipped, and the plan does not
        // account for that. The task is left unplanned, and the leader computes a new plan once the
        // task is no longer paused.
        let was_paused =
            cursor.is_paused() || timing.resumed_ms >= timing.fired_ms.max(timing.start_ms());
        let timing = timing.next_occurrence(self.meta.now_ms);
        match self.current_plan(plan, task, occurrence, &timing)?.filter(|_| !was_paused) {
            Some(plan) => self.apply_plan(id, task, cursor, timing, plan, false).map(drop),
            None => self.advance(
                id,
                task,
                cursor,
                self.timetable_cursor(occurrence, timing, cursor.is_paused()),
            ),
        }
    }

    pub(crate) fn catch_up_timetable(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
        timing: &TimetableCursor,
        plan: Option<Box<Plan>>,
    ) -> Result<Reply, StoreError> {
        if cursor.attempt > 1 || !timing.needs_plan(self.meta.now_ms) {
            return Ok(Reply::Stale);
        }
        if let Some(plan) = self.current_plan(plan, task, cursor.occurrence, timing)? {
            self.apply_plan(id, task, cursor, timing.clone(), plan, false)?;
        } else {
            // The plan is missing or stale, so wait before planning again. Otherwise a leader with
            // an outdated calendar would flood the Raft log with retries.
            let due_ms = cursor.due_ms.max(self.meta.now_ms.saturating_add(REPLAN_DELAY_MS));
            self.advance(id, task, cursor, CursorRow { due_ms, ..cursor.clone() })?;
        }
        Ok(Reply::Settled)
    }

    /// Restarts a timetable from the current time if a clock that ran ahead has moved the task's
    /// cursor past due times that are still in the future. Occurrence numbers keep increasing.
    pub(crate) fn replan(&mut self, id: TaskId) -> Result<Reply, StoreError> {
        let Some(task) = self.task(id)? else { return Ok(Reply::Stale) };
        let cursor = self.cursor(id, &task)?;
        let now_ms = self.meta.now_ms;
        let Some((timetable, timing)) = task.timetable().zip(cursor.timing.as_deref()) else {
            return self.rewind_interval(id, &task, &cursor);
        };
        let maybe_in_flight = self.is_covered_by_watermark(&cursor);
        // Do not reuse an occurrence number that a receiver may have seen. The receiver would
        // discard the new occurrence as a duplicate.
        let started_due_ms = timing.due_ms().filter(|_| maybe_in_flight || cursor.attempt > 1);
        let occurrence = cursor.occurrence.saturating_add(u64::from(started_due_ms.is_some()));
        if !timing.is_ahead(now_ms)
            || timetable.backfills.is_some()
            || timetable.remaining_from(occurrence) == 0
        {
            return Ok(Reply::Stale);
        }
        if let Some(due_ms) = started_due_ms {
            self.end_occurrences(
                id,
                &task,
                cursor.occurrence,
                superseded(&task, &cursor, timing, due_ms, maybe_in_flight),
            );
        }
        let timing =
            TimetableCursor { revision: timing.revision, ..TimetableCursor::after(now_ms) };
        let to = self.timetable_cursor(occurrence, timing, cursor.is_paused());
        self.advance(id, &task, &cursor, to).map(|()| Reply::Done)
    }

    pub(crate) fn resume_timetable(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
        timing: &TimetableCursor,
        is_in_flight: bool,
        plan: Option<Box<Plan>>,
    ) -> Result<InstantMs, StoreError> {
        let now_ms = self.meta.now_ms;
        let resumed = Some(Box::new(TimetableCursor { resumed_ms: now_ms, ..timing.clone() }));
        if is_in_flight {
            // Emit no `Effect`: the dispatcher already has the attempt, and will settle it as if
            // the task had never been paused.
            let due_ms = timing.start_ms();
            let in_flight_due_ms =
                cursor.in_flight_due_ms.filter(|in_flight_ms| *in_flight_ms == 0);
            let mut to = CursorRow {
                due_ms,
                in_flight_due_ms,
                timing: resumed,
                note: None,
                ..cursor.clone()
            };
            self.exempt_from_overdue(id, task, &mut to);
            self.unschedule(id, task, cursor);
            self.schedule(id, task, &to);
            return Ok(due_ms);
        }
        let to = if cursor.attempt > 1 {
            CursorRow { due_ms: now_ms, in_flight_due_ms: None, timing: resumed, ..cursor.clone() }
        } else {
            let timing = timing.resumed(now_ms);
            if let Some(plan) = self.current_plan(plan, task, cursor.occurrence, &timing)? {
                return self.apply_plan(id, task, cursor, timing, plan, false);
            }
            self.timetable_cursor(cursor.occurrence, timing, false)
        };
        let due_ms = to.due_ms;
        self.advance(id, task, cursor, to).map(|()| due_ms)
    }

    pub(crate) fn detach_timetable(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
        timing: &TimetableCursor,
        child_task: TaskId,
        plan: Option<Box<Plan>>,
    ) -> Result<Reply, StoreError> {
        let Some(due_ms) = timing.due_ms() else { return Ok(Reply::Stale) };
        let cancels = task
            .timetable()
            .is_some_and(|stored| stored.own.timetable.overlap == Overlap::CancelPrevious);
        let supersedes = if cancels { self.supersede(id)? } else { Vec::new() };
        let kind = TaskKind::ChildTask { task: id, occurrence: cursor.occurrence, due_ms };
        let child_timing = Some(Box::new(TimetableCursor { supersedes, ..timing.clone() }));
        let first = CursorRow { timing: child_timing, ..first_attempt(cursor.due_ms, 0) };
        if !self.add_child_task(
            id,
            child_task,
            &TaskRow { kind, ..one_shot_copy(task, cursor.due_ms) },
            &first,
        )? {
            let skipped = SkippedRange {
                count: 1,
                first_ms: due_ms,
                last_ms: 0,
                ended: OccurrenceEnd::Skipped,
                reason: Reason::OverCap,
            };
            self.skip_range(id, task, cursor.occurrence, skipped);
        }
        self.finish_timetable_occurrence(id, task, cursor, timing, plan).map(|()| Reply::Settled)
    }

    /// Adds a child task. Returns `false` if the parent already has [`CHILD_TASKS_MAX`] of them.
    fn add_child_task(
        &mut self,
        parent: TaskId,
        id: TaskId,
        task: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<bool, StoreError> {
        let mut children = self.child_tasks(parent)?;
        if children.len() >= CHILD_TASKS_MAX {
            return Ok(false);
        }
        children.push(id);
        self.rows.put(Key::child_tasks(self.group, parent), &ChildTasksRow(children));
        self.add_at(id, task, cursor)?;
        self.emit_scheduled(id, task, cursor.due_ms);
        Ok(true)
    }

    /// Cancels the child tasks that deliver a task's overlapping occurrences, but not its
    /// backfills. Returns the attempts that may have started a job or workflow run.
    fn supersede(&mut self, parent: TaskId) -> Result<Vec<(TaskId, u64, u32)>, StoreError> {
        let mut started = Vec::new();
        for id in self.child_tasks(parent)? {
            let Some(task) = self.task(id)? else { continue };
            let cursor = self.cursor(id, &task)?;
            let (&TaskKind::ChildTask { occurrence, due_ms, .. }, Some(timing)) =
                (&task.kind, &cursor.timing)
            else {
                continue;
            };
            let maybe_in_flight = self.is_covered_by_watermark(&cursor);
            started.extend(timing.supersedes.iter().copied().filter(|_| cursor.attempt == 1));
            started.extend(maybe_in_flight.then_some((id, occurrence, cursor.attempt)));
            self.end_occurrences(
                id,
                &task,
                occurrence,
                superseded(&task, &cursor, timing, due_ms, maybe_in_flight),
            );
            self.remove(id, &task, &cursor)?;
        }
        Ok(started.split_off(started.len().saturating_sub(SUPERSEDED_MAX)))
    }

    /// Creates a single child task that iterates over the backfill's time range, so the cost of
    /// this command does not depend on the range's length.
    pub(crate) fn backfill_timetable(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        child_tasks: &[TaskId],
        timetable: Option<NewTimetable>,
    ) -> Result<Reply, StoreError> {
        let (Some(NewTimetable { timetable: stored, timing }), Some(child_task)) =
            (timetable, child_tasks.first())
        else {
            return Ok(Reply::InvalidChange(Invalid::new(
                "task_id: the task was not yet visible when the backfill was planned; try again",
            )));
        };
        let cursor = self.timetable_cursor(BACKFILL_BASE, timing, false);
        let row =
            TaskRow { kind: TaskKind::Timetable(stored), ..one_shot_copy(task, cursor.due_ms) };
        Ok(match self.add_child_task(id, *child_task, &row, &cursor)? {
            true => Reply::Done,
            false => Reply::InvalidChange(Invalid::new(format!(
                "task_id: already has {CHILD_TASKS_MAX} backfills or occurrences in progress"
            ))),
        })
    }

    /// Adds a new task to the index that calendar reviews scan, if its timetable uses the calendar.
    /// Also discards the task's first due time if that was computed with an outdated calendar
    /// revision, because the review for the newer revision may already have passed the task.
    pub(crate) fn add_calendar_user(
        &mut self,
        id: TaskId,
        timetable: &StoredTimetable,
        timing: &mut TimetableCursor,
    ) -> Result<(), StoreError> {
        if timetable.uses_calendar() {
            self.rows.put(Key::calendar(self.group, &CalendarKey::User(id)), &());
        }
        if self.is_outdated(timing.revision)? {
            timing.next = NextDue::After(timing.done_ms);
        }
        Ok(())
    }

    pub(crate) fn remove_calendar_user(&mut self, id: TaskId, task: &TaskRow) {
        if task.timetable().is_some_and(StoredTimetable::uses_calendar) {
            self.rows.delete(Key::calendar(self.group, &CalendarKey::User(id)));
        }
    }
}
