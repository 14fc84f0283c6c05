//! Tasks with a timetable, from one occurrence to the next. Touches: task, timeline, cursor, stand-ins, history, calendar user, moved.
//!
//! No timetable is evaluated here, since replicas of different releases could disagree. The leader's [`Plan`] is part of the request
//! that calls for it. Without one that fits, the task stands *to be planned* ([`Next::After`]): it comes due at once, and the dispatcher
//! proposes a plan instead of delivering it.

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::calendar::CalendarKey;
use boomerang_schema::rows::schedules::{Next, Reason, Recorded, ReviewRow, Timed, Timing};
use boomerang_schema::rows::{CursorRow, Ended, HistoryRow, NEVER, Role, StandInsRow, TaskRow};
use boomerang_task::timetable::{BACKFILLED, Overlap};
use boomerang_task::{InstantMs, Invalid, TaskId};

use crate::plan::{LeftOut, NewTimetable, Plan};
use crate::recur::{STAND_INS_MAX, once};
use crate::{Reply, Shard, first_attempt};

/// Wait of a task whose leader does not have the calendar yet.
const PLAN_AGAIN_MS: u64 = 1_000;
/// Earlier attempts that a stand-in cancels: more than one, since its predecessor may not have got to its own.
const SUPERSEDED_MAX: usize = 4;

/// The record of an occurrence that gives way to another.
fn superseded(task: &TaskRow, at: &CursorRow, timing: &Timing, due_ms: InstantMs, may_be_out: bool) -> HistoryRow {
    HistoryRow {
        owner: task.owner,
        ended: Ended::Cancelled,
        count: 1,
        due_ms,
        dispatched_ms: 0,
        attempts: at.attempt - u32::from(!may_be_out),
        failure: at.failure.as_ref().map(|(failure, _)| failure.clone()),
        timing: Some(timing.recorded(Some(Reason::Superseded))),
    }
}

impl Shard<'_, '_> {
    /// Whether this shard's review has begun with a later revision.
    pub(crate) fn is_outdated(&self, revision: Option<u64>) -> Result<bool, StoreError> {
        let Some(revision) = revision else { return Ok(false) };
        let review: Option<ReviewRow> = self.rows.get(&Key::calendar(self.group, &CalendarKey::Review))?;
        Ok(review.is_some_and(|review| revision < review.revision))
    }

    pub(crate) fn fits(
        &self,
        plan: &Plan,
        task: &TaskRow,
        occurrence: u64,
        timing: &Timing,
    ) -> Result<bool, StoreError> {
        let is_for_this = (plan.version, plan.occurrence, plan.from) == (task.version, occurrence, timing.next);
        let is_current = plan.revision >= timing.revision && !self.is_outdated(plan.revision)?;
        Ok((is_for_this && is_current) || Fault::AcceptStalePlan.is_on())
    }

    /// Returns `plan` unless it is stale.
    fn current_plan(
        &self,
        plan: Option<Box<Plan>>,
        task: &TaskRow,
        occurrence: u64,
        timing: &Timing,
    ) -> Result<Option<Plan>, StoreError> {
        let Some(plan) = plan else { return Ok(None) };
        Ok(self.fits(&plan, task, occurrence, timing)?.then_some(*plan))
    }

    /// The cursor of a first attempt. It is not due in the past, where it would pass for one that an earlier leader had armed.
    pub(crate) fn timed_cursor(&self, occurrence: u64, timing: Timing, is_paused: bool) -> CursorRow {
        let due_ms = if is_paused { NEVER } else { timing.start_ms().max(self.meta.now_ms).min(NEVER - 1) };
        CursorRow { timing: Some(Box::new(timing)), ..first_attempt(due_ms, occurrence) }
    }

    /// Stores a plan. Returns when the task is due; 0 if it has ended.
    pub(crate) fn follow(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        at: &CursorRow,
        timing: Timing,
        plan: Plan,
        is_paused: bool,
    ) -> Result<InstantMs, StoreError> {
        let Plan { mut occurrence, revision, left_out, done_ms, next, .. } = plan;
        for some in left_out {
            self.leave_out(id, task, occurrence, some);
            occurrence = occurrence.saturating_add(some.count);
        }
        let Some(next) = next else { return self.remove(id, task, at).map(|()| 0) };
        let timing = Timing { next, done_ms, revision, ..timing };
        if let (Some(_), Some(due_ms)) = (task.stands_in_for(), timing.due_ms()) {
            occurrence = BACKFILLED.saturating_add(due_ms);
        }
        let to = self.timed_cursor(occurrence, timing, is_paused);
        let due_ms = to.due_ms;
        self.advance(id, task, at, to).map(|()| due_ms)
    }

    fn leave_out(&mut self, id: TaskId, task: &TaskRow, occurrence: u64, some: LeftOut) {
        let LeftOut { count, first_ms: due_ms, last_ms, ended, reason } = some;
        self.meta.missed = self.meta.missed.saturating_add(count);
        let timing = Some(Recorded { reason: Some(reason), last_due_ms: last_ms, ..Recorded::default() });
        let row = HistoryRow {
            owner: task.owner,
            ended,
            count,
            due_ms,
            dispatched_ms: 0,
            attempts: 0,
            failure: None,
            timing,
        };
        self.put_down(id, occurrence, row);
        if reason != Reason::Paused {
            self.tell_missed(id, task, occurrence, due_ms, count);
        }
    }

    /// After an occurrence has ended or was detached.
    pub(crate) fn go_on_timed(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        at: &CursorRow,
        timing: &Timing,
        plan: Option<Box<Plan>>,
    ) -> Result<(), StoreError> {
        let occurrence = at.occurrence.saturating_add(1);
        if task.timed().is_none_or(|timed| timed.left_from(occurrence) == 0) {
            return self.remove(id, task, at);
        }
        // What passes during a pause is accounted for after the resume, of which a plan knows nothing if its attempt left before.
        let met_pause = at.is_paused() || timing.resumed_ms >= timing.fired_ms.max(timing.start_ms());
        let timing = timing.following(self.meta.now_ms);
        match self.current_plan(plan, task, occurrence, &timing)?.filter(|_| !met_pause) {
            Some(plan) => self.follow(id, task, at, timing, plan, false).map(drop),
            None => self.advance(id, task, at, self.timed_cursor(occurrence, timing, at.is_paused())),
        }
    }

    pub(crate) fn catch_up_timed(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        at: &CursorRow,
        timing: &Timing,
        plan: Option<Box<Plan>>,
    ) -> Result<Reply, StoreError> {
        if at.attempt > 1 || !timing.needs_plan(self.meta.now_ms) {
            return Ok(Reply::Stale);
        }
        if let Some(plan) = self.current_plan(plan, task, at.occurrence, timing)? {
            self.follow(id, task, at, timing.clone(), plan, false)?;
        } else {
            // Asked again at once, a leader that lags would fill the log.
            let due_ms = at.due_ms.max(self.meta.now_ms.saturating_add(PLAN_AGAIN_MS));
            self.advance(id, task, at, CursorRow { due_ms, ..at.clone() })?;
        }
        Ok(Reply::Settled)
    }

    /// Has a timetable that is ahead of the shard's time go on from now. Its numbers go on counting.
    pub(crate) fn replan(&mut self, id: TaskId) -> Result<Reply, StoreError> {
        let Some(task) = self.task(id)? else { return Ok(Reply::Stale) };
        let (at, now_ms) = (self.cursor(id, &task)?, self.meta.now_ms);
        let Some((timed, timing)) = task.timed().zip(at.timing.as_deref()) else { return Ok(Reply::Stale) };
        let may_be_out = self.was_armed(&at);
        // A receiver may know this number, and would take another instant with it for a duplicate.
        let begun = timing.due_ms().filter(|_| may_be_out || at.attempt > 1);
        let occurrence = at.occurrence.saturating_add(u64::from(begun.is_some()));
        if !timing.is_ahead(now_ms) || timed.backfills.is_some() || timed.left_from(occurrence) == 0 {
            return Ok(Reply::Stale);
        }
        if let Some(due_ms) = begun {
            self.put_down(id, at.occurrence, superseded(&task, &at, timing, due_ms, may_be_out));
        }
        let timing = Timing { revision: timing.revision, ..Timing::after(now_ms) };
        let to = self.timed_cursor(occurrence, timing, at.is_paused());
        self.advance(id, &task, &at, to).map(|()| Reply::Stored)
    }

    pub(crate) fn resume_timed(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        at: &CursorRow,
        timing: &Timing,
        is_out: bool,
        plan: Option<Box<Plan>>,
    ) -> Result<InstantMs, StoreError> {
        let now_ms = self.meta.now_ms;
        let begun = Some(Box::new(Timing { resumed_ms: now_ms, ..timing.clone() }));
        if is_out {
            // As with any other task: no effect, for it is settled as if nothing had been.
            let (due_ms, out_due_ms) = (timing.start_ms(), at.out_due_ms.filter(|out_ms| *out_ms == 0));
            self.unschedule(id, task, at);
            self.schedule(id, task, &CursorRow { due_ms, out_due_ms, timing: begun, note: None, ..at.clone() });
            return Ok(due_ms);
        }
        let to = if at.attempt > 1 {
            CursorRow { due_ms: now_ms, out_due_ms: None, timing: begun, ..at.clone() }
        } else {
            let timing = timing.resumed(now_ms);
            if let Some(plan) = self.current_plan(plan, task, at.occurrence, &timing)? {
                return self.follow(id, task, at, timing, plan, false);
            }
            self.timed_cursor(at.occurrence, timing, false)
        };
        let due_ms = to.due_ms;
        self.advance(id, task, at, to).map(|()| due_ms)
    }

    pub(crate) fn detach_timed(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        at: &CursorRow,
        timing: &Timing,
        stand_in: TaskId,
        plan: Option<Box<Plan>>,
    ) -> Result<Reply, StoreError> {
        let Some(due_ms) = timing.due_ms() else { return Ok(Reply::Stale) };
        let cancels = task.timed().is_some_and(|timed| timed.own.timetable.overlap == Overlap::CancelPrevious);
        let supersedes = if cancels { self.supersede(id)? } else { Vec::new() };
        let role = Role::StandIn { task: id, occurrence: at.occurrence, due_ms };
        let its = Some(Box::new(Timing { supersedes, ..timing.clone() }));
        let first = CursorRow { timing: its, ..first_attempt(at.due_ms, 0) };
        if !self.add_stand_in(id, stand_in, &TaskRow { role, ..once(task, at.due_ms) }, &first)? {
            let one =
                LeftOut { count: 1, first_ms: due_ms, last_ms: 0, ended: Ended::Skipped, reason: Reason::OverCap };
            self.leave_out(id, task, at.occurrence, one);
        }
        self.go_on_timed(id, task, at, timing, plan).map(|()| Reply::Settled)
    }

    /// False if the task has as many as it may.
    fn add_stand_in(&mut self, of: TaskId, id: TaskId, task: &TaskRow, at: &CursorRow) -> Result<bool, StoreError> {
        let mut all = self.stand_ins(of)?;
        if all.len() >= STAND_INS_MAX {
            return Ok(false);
        }
        all.push(id);
        self.rows.put(Key::stand_ins(self.group, of), &StandInsRow(all));
        self.add_at(id, task, at)?;
        self.tell_due(id, task, at.due_ms);
        Ok(true)
    }

    /// Ends the earlier occurrences of a task, but not its backfills. Returns the attempts that may have started something.
    fn supersede(&mut self, of: TaskId) -> Result<Vec<(TaskId, u64, u32)>, StoreError> {
        let mut started = Vec::new();
        for id in self.stand_ins(of)? {
            let Some(task) = self.task(id)? else { continue };
            let at = self.cursor(id, &task)?;
            let (&Role::StandIn { occurrence, due_ms, .. }, Some(timing)) = (&task.role, &at.timing) else { continue };
            let may_be_out = self.was_armed(&at);
            started.extend(timing.supersedes.iter().copied().filter(|_| at.attempt == 1));
            started.extend(may_be_out.then_some((id, occurrence, at.attempt)));
            self.put_down(of, occurrence, superseded(&task, &at, timing, due_ms, may_be_out));
            self.remove(id, &task, &at)?;
        }
        Ok(started.split_off(started.len().saturating_sub(SUPERSEDED_MAX)))
    }

    /// One stand-in goes through the whole range, so that its length costs nothing here.
    pub(crate) fn backfill_timed(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        stand_ins: &[TaskId],
        timetable: Option<NewTimetable>,
    ) -> Result<Reply, StoreError> {
        let (Some(NewTimetable { timed, timing }), Some(stand_in)) = (timetable, stand_ins.first()) else {
            return Ok(Reply::Unfit(Invalid::new("task_id: was not known here a moment ago; try again")));
        };
        let at = self.timed_cursor(BACKFILLED, timing, false);
        let row = TaskRow { role: Role::Timetable(timed), ..once(task, at.due_ms) };
        Ok(match self.add_stand_in(id, *stand_in, &row, &at)? {
            true => Reply::Stored,
            false => {
                Reply::Unfit(Invalid::new(format!("task_id: has {STAND_INS_MAX} backfills or occurrences under way")))
            }
        })
    }

    /// Puts a new task among those that are reviewed, and drops a first plan that the review has overtaken.
    pub(crate) fn enrol(&mut self, id: TaskId, timed: &Timed, timing: &mut Timing) -> Result<(), StoreError> {
        if timed.uses_calendar() {
            self.rows.put(Key::calendar(self.group, &CalendarKey::User(id)), &());
        }
        if self.is_outdated(timing.revision)? {
            timing.next = Next::After(timing.done_ms);
        }
        Ok(())
    }

    pub(crate) fn unenrol(&mut self, id: TaskId, task: &TaskRow) {
        if task.timed().is_some_and(Timed::uses_calendar) {
            self.rows.delete(Key::calendar(self.group, &CalendarKey::User(id)));
            self.rows.delete(Key::calendar(self.group, &CalendarKey::Moved(task.owner.namespace, id)));
        }
    }
}
