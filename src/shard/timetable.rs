//! The due times of a task that has a timetable: rules such as cron expressions and exclusions.
//!
//! The state machine never evaluates a timetable, because replicas that run different releases
//! could disagree. Instead, the leader computes the next due time and includes it as a [`Plan`] in
//! each request that needs one. Without a matching plan, the task is left *unplanned*
//! ([`NextDue::After`]): it becomes due immediately, and the dispatcher proposes a plan instead of
//! delivering it.
//!
//! Rows changed: index of the tasks that use the calendar.

use boomerang_core::ItemId;
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::TaskRow;
use boomerang_schema::rows::schedules::{NextDue, StoredTimetable, TimetableCursor};

use crate::recur::NextOccurrence;
use crate::{Plan, Shard};

impl NextOccurrence {
    /// Continues as `plan` specifies. Without a plan, continues at occurrence `first` and position
    /// `timing`.
    pub(crate) fn by_timetable(first: u64, timing: TimetableCursor, plan: Option<Plan>) -> Self {
        let Some(Plan { occurrence, revision, skipped, done_ms, next, .. }) = plan else {
            let timing = Some(Box::new(timing));
            return Self { first, skipped: Vec::new(), timing, has_ended: false };
        };
        let timing =
            next.map(|next| Box::new(TimetableCursor { next, done_ms, revision, ..timing }));
        Self { first: occurrence, skipped, timing, has_ended: next.is_none() }
    }
}

impl Shard<'_, '_> {
    /// Whether the calendar `revision` is outdated: this shard has already started to recheck its
    /// plans against a later one (a calendar review).
    pub(crate) fn is_outdated(&self, revision: Option<u64>) -> Result<bool, StoreError> {
        let Some(revision) = revision else { return Ok(false) };
        let review = self.rows.get(&Key::review(self.group))?;
        Ok(review.is_some_and(|review| revision < review.revision))
    }

    /// Returns `plan` if it was computed for the task's current state, and with a calendar revision
    /// that is neither outdated nor older than that of the task's previous plan.
    pub(crate) fn current_plan(
        &self,
        plan: Option<Box<Plan>>,
        task: &TaskRow,
        occurrence: u64,
        timing: &TimetableCursor,
    ) -> Result<Option<Plan>, StoreError> {
        let Some(plan) = plan else { return Ok(None) };
        let is_current = (plan.version, plan.occurrence, plan.from)
            == (task.version, occurrence, timing.next)
            && plan.revision >= timing.revision
            && !self.is_outdated(plan.revision)?;
        Ok((is_current || Fault::AcceptStalePlan.is_on()).then_some(*plan))
    }

    /// Adds a new task to the index that calendar reviews scan, if its timetable uses the calendar.
    /// Also discards the task's first due time if that was computed with an outdated calendar
    /// revision, because the review for the newer revision may already have passed the task.
    pub(crate) fn add_calendar_user(
        &mut self,
        id: ItemId,
        timetable: &StoredTimetable,
        timing: &mut TimetableCursor,
    ) -> Result<(), StoreError> {
        if timetable.uses_calendar() {
            self.rows.put(Key::calendar_user(self.group, id), &());
        }
        if self.is_outdated(timing.revision)? {
            timing.next = NextDue::After(timing.done_ms);
        }
        Ok(())
    }

    pub(crate) fn remove_calendar_user(&mut self, id: ItemId, task: &TaskRow) {
        if task.timetable().is_some_and(StoredTimetable::uses_calendar) {
            self.rows.delete(Key::calendar_user(self.group, id));
        }
    }
}
