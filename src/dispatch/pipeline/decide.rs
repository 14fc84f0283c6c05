//! Chooses what happens to a task that has become due.

use boomerang_core::{Failure, FailureClass, InstantMs, ItemId, NamespaceId};
use boomerang_faults::Fault;
use boomerang_schema::rows::workflows::WorkflowTaskKind;
use boomerang_shard::{CatchUp, Plan, Postpone, Request};

use super::read::has_waited;
use super::{Dispatcher, ReadyTask, WaitReason};
use crate::fair_queue::Timer;
use crate::occurrences::DueOccurrence;
use crate::propose::Proposal;
use crate::propose::limiter::WorkKind;

/// Limits how long a burst (many tasks of one client that are due at once) is throttled. Throttling
/// stops when a recurring task in the burst is late by more than its interval divided by this
/// number. Otherwise the tasks at the end of the burst could still be queued when their next
/// occurrence is due, and would miss an occurrence.
const THROTTLE_INTERVAL_DIVISOR: u64 = 4;
/// Failure message for a task whose client has no callback.
const NO_CALLBACK: &str = "no callback: the task's client is registered without one";

pub(super) enum Decision {
    /// Send an attempt as soon as the task's origin grants a permit.
    Send,
    Wait(WaitReason),
    /// Fail the attempt without sending it.
    Fail(Failure),
    Advance(Transition),
}

/// A state machine change that is proposed instead of delivering a task.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Transition {
    /// Fires an internal workflow task, which continues a run or ends a sleep or timeout.
    Wake(ItemId, NamespaceId, WorkKind),
    /// Moves a recurring task past its missed occurrences, or plans its next one.
    CatchUp { id: ItemId, occurrence: u64 },
    /// Turns the occurrence into a child task, so that the next occurrence does not wait for it.
    Detach { id: ItemId, occurrence: u64 },
    /// Skips or dead-letters a task that was overdue when delivery resumed after a restore.
    Overdue(ItemId),
    /// Moves an occurrence that a quota does not allow to a later time.
    Postpone(Postpone),
}

impl Transition {
    pub fn to_proposal(self, plan: Option<Box<Plan>>) -> Proposal {
        match self {
            Transition::Wake(id, ..) => Proposal::Plain(Request::Wake(id)),
            Transition::Overdue(id) => Proposal::Plain(Request::SettleOverdue(id)),
            Transition::Postpone(postpone) => Proposal::Plain(Request::Postpone(postpone)),
            Transition::CatchUp { id, occurrence } => {
                Proposal::Plain(Request::CatchUp(CatchUp { id, occurrence, plan }))
            }
            Transition::Detach { id, occurrence } => Proposal::Detach { id, occurrence, plan },
        }
    }
}

impl Dispatcher {
    /// The first rule that applies wins. Call this once for each time that the task becomes due,
    /// because it charges the owner's quota of occurrences.
    pub(super) fn decide(&self, ready: &ReadyTask) -> Decision {
        if ready.cursor.waits_on_order {
            return Decision::Wait(WaitReason::Order);
        }
        if self.is_overdue_after_restore(ready) {
            return Decision::Advance(Transition::Overdue(ready.id));
        }
        if let Some(transition) = wake_transition(ready) {
            return Decision::Advance(transition);
        }
        let now_ms = self.context.clock.now_ms();
        if let Some(postpone) = self.postponement(ready, now_ms) {
            return Decision::Advance(Transition::Postpone(postpone));
        }
        if let Some(transition) = self.recurrence_transition(ready, now_ms) {
            return Decision::Advance(transition);
        }
        if let Some(failure) = self.expiry_failure(ready).or_else(|| missing_callback(ready)) {
            return Decision::Fail(failure);
        }
        if ready.must_park() {
            return Decision::Wait(WaitReason::Destination);
        }
        Decision::Send
    }

    /// Whether the task was overdue when delivery resumed after a restore, and must not be sent.
    fn is_overdue_after_restore(&self, ready: &ReadyTask) -> bool {
        let Some(restore) = self.restore else { return false };
        let ReadyTask { id, task, cursor, policy, .. } = ready;
        boomerang_shard::resume_if_overdue(self.restore, *id, task, cursor).is_some()
            && !boomerang_shard::may_have_restored_job(restore, task, cursor, &policy.callback)
    }

    /// The failure of an attempt that must not start because its occurrence has expired.
    pub(super) fn expiry_failure(&self, ready: &ReadyTask) -> Option<Failure> {
        let ReadyTask { cursor, policy, .. } = ready;
        let expires_ms = cursor.expires_ms.filter(|_| !Fault::IgnoreExpiry.is_on())?;
        // A job may exist already, so it is submitted in any case, and expires in its queue.
        if self.context.clock.now_ms() < expires_ms || policy.callback.is_queue() {
            return None;
        }
        // An attempt that may have started a run must find it and record its outcome.
        let due_ms = cursor.watermark_due_ms();
        let leader_state = &self.context.leader_state;
        let may_have_started = || {
            due_ms < expires_ms
                && leader_state.maybe_dispatched_earlier(self.group, self.term, due_ms)
        };
        if policy.callback.is_long_running() && (cursor.is_submitted() || may_have_started()) {
            return None;
        }
        let previous = cursor.last_failure().map(|last| format!("; the previous attempt: {last}"));
        let text = format!("not sent: expires_after has passed{}", previous.unwrap_or_default());
        Some(Failure { is_final: true, ..Failure::new(FailureClass::Expired, text) })
    }

    /// Postpones an occurrence that has not started, if its owner's quota does not allow it now.
    fn postponement(&self, ready: &ReadyTask, now_ms: InstantMs) -> Option<Postpone> {
        let ReadyTask { id, ref task, ref cursor, .. } = *ready;
        if !task.is_recurring() || !cursor.is_planned() || has_waited(cursor) {
            return None;
        }
        let occurrence = DueOccurrence {
            owner: task.owner,
            late_ms: now_ms.saturating_sub(boomerang_shard::delivered_due(task, cursor)),
            becomes_child_task: task.detaches(),
            is_missed: boomerang_shard::needs_catch_up(task, cursor, now_ms),
        };
        let leader_state = &self.context.leader_state;
        let until_ms = leader_state.occurrences().admit(occurrence, now_ms).err()?;
        // A previous leader may have sent it, and a later due time would hide that.
        let may_have_started =
            leader_state.maybe_dispatched_earlier(self.group, self.term, cursor.watermark_due_ms());
        (!may_have_started).then_some(Postpone { id, occurrence: cursor.occurrence, until_ms })
    }

    /// The transition to propose for a recurring task, or `None` to deliver it. Also stops
    /// throttling the task's burst if the task is at risk of missing an occurrence.
    fn recurrence_transition(&self, ready: &ReadyTask, now_ms: InstantMs) -> Option<Transition> {
        let ReadyTask { id, due_ms, ref task, ref cursor, .. } = *ready;
        let timing = boomerang_shard::timing_of(task, cursor);
        // Stop throttling this task's burst if the occurrence would be missed at four times its
        // current lateness (see `THROTTLE_INTERVAL_DIVISOR`). A timetable has no fixed interval, so
        // its threshold is a quarter of the grace period.
        let scaled_late_ms = now_ms.saturating_sub(due_ms) * THROTTLE_INTERVAL_DIVISOR;
        let is_urgent = match timing {
            Some(timing) => !has_waited(cursor) && timing.needs_plan(due_ms + scaled_late_ms),
            None => scaled_late_ms > task.recurrence?.interval_ms,
        };
        if is_urgent {
            self.in_term(|led| led.timers.fair_queue.unthrottle(Timer::of_task(id, task)));
        }
        // An occurrence that has waited for its destination is delivered however late it is.
        // Otherwise a task could miss every occurrence while there is a backlog.
        if has_waited(cursor) {
            return None;
        }
        // Redeliver an occurrence that a previous leader may have sent, in two cases. The history
        // of a timetable must not record it as skipped. And if it submitted a job, the job may
        // still be running, and the next occurrence must not run concurrently with it.
        let must_redeliver = || {
            let due_ms = cursor.watermark_due_ms();
            (timing.is_some() || ready.policy.callback.is_long_running())
                && cursor.is_planned()
                && !task.detaches()
                && self.context.leader_state.maybe_dispatched_earlier(self.group, self.term, due_ms)
        };
        let occurrence = cursor.occurrence;
        if boomerang_shard::needs_catch_up(task, cursor, now_ms) && !must_redeliver() {
            return Some(Transition::CatchUp { id, occurrence });
        }
        task.detaches().then_some(Transition::Detach { id, occurrence })
    }
}

/// The transition of an internal workflow task, which is never delivered.
fn wake_transition(ready: &ReadyTask) -> Option<Transition> {
    let kind = match ready.task.kind.workflow_kind() {
        Some(WorkflowTaskKind::Continue) => WorkKind::Advance,
        Some(WorkflowTaskKind::Timer { .. }) => WorkKind::EndStep,
        _ => return None,
    };
    Some(Transition::Wake(ready.id, ready.task.owner.namespace, kind))
}

/// The failure of a task that has no callback, or cannot use its named destination.
fn missing_callback(ready: &ReadyTask) -> Option<Failure> {
    match &ready.unresolved {
        Some(failure) => Some(Failure::clone(failure)),
        None if ready.policy.callback.is_client_default() => {
            Some(Failure::new(FailureClass::Unreachable, NO_CALLBACK))
        }
        None => None,
    }
}
