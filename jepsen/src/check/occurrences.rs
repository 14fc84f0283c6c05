//! Checks that every occurrence of an acknowledged recurring task is delivered, or skipped
//! according to its policy for missed occurrences.
//!
//! The first deliveries of the occurrences must arrive in order. An occurrence may be skipped only
//! if it was missed:
//!
//! - With `Missed::All`, it may be skipped only if more occurrences were due than the catch-up
//!   limit (`max`) allows.
//! - With `Missed::Once` and `Missed::Skip`, any occurrence may be missed during faults. Before the
//!   first fault and after recovery, an occurrence may be missed only if the previous one finished
//!   late.
//!
//! An occurrence that became a dead letter counts as finished. If the cluster has had time to
//! recover, no occurrence may be overdue at the end of the test run. A resume skips occurrences
//! regardless of the policy, so a task that was paused is checked only for their order.

use std::collections::BTreeMap;

use boomerang_core::Missed;

use super::tasks::{Acknowledged, Arrival, BaseDueTime, TaskHistory, TaskIndex};
use super::{Findings, Limits, Verdict};
use crate::history::{FIRST_VERSION, History};

/// An overdue occurrence counts as missed once its delay exceeds both this limit and the task's
/// interval. Until then it is only late. See the server's `src/shard/recur.rs`.
pub(super) const LATE_US_MAX: u64 = 1_000_000;

#[derive(Default)]
struct Counts {
    tasks: u64,
    delivered: u64,
    accepted: u64,
    skipped: u64,
    dead_letters: u64,
    /// Tasks whose next due time could not be determined.
    undecided: u64,
}

/// Summary of the deliveries of one occurrence.
struct ObservedOccurrence<'a, 'h> {
    first: &'a Arrival<'h>,
    last: &'a Arrival<'h>,
    /// The highest attempt number that arrived.
    attempts: u32,
    accepted: bool,
}

/// A recurring task with the context needed to check it.
struct RecurringTask<'a, 'h> {
    tasks: &'a TaskIndex<'h>,
    limits: &'a Limits,
    task: &'a TaskHistory<'h>,
    acknowledged: Acknowledged<'h>,
    every_ms: u64,
    missed: Missed,
    count: Option<u64>,
    observed: BTreeMap<u64, ObservedOccurrence<'a, 'h>>,
}

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let tasks = TaskIndex::from_history(history);
    let guarantee = "Every occurrence of an acknowledged recurring task is delivered, or skipped \
                     as its policy for missed occurrences allows";
    let mut findings = Findings::new("occurrences", guarantee);
    let mut counts = Counts::default();
    for task in &tasks.all {
        let (Some(request), Some(acknowledged)) = (task.first_registration(), task.acknowledged())
        else {
            continue;
        };
        let Some(every_ms) = request.every_ms else { continue };
        let observed = group_by_occurrence(task, &mut findings);
        if task.pause.is_some() {
            continue;
        }
        let missed = request.missed;
        let count = request.count;
        let recurring = RecurringTask {
            tasks: &tasks,
            limits,
            task,
            acknowledged,
            every_ms,
            missed,
            count,
            observed,
        };
        counts.tasks += 1;
        counts.delivered += recurring.observed.len() as u64;
        counts.accepted +=
            recurring.observed.values().filter(|observed| observed.accepted).count() as u64;
        recurring.check_gaps(&mut counts, &mut findings);
        recurring.check_abandoned(&mut counts, &mut findings);
        recurring.check_outstanding(&mut counts, &mut findings);
    }
    findings.verdict(vec![
        ("operations", tasks.operations),
        ("deliveries", tasks.deliveries()),
        ("tasks", counts.tasks),
        ("occurrences", counts.delivered),
        ("accepted", counts.accepted),
        ("skipped", counts.skipped),
        ("dead_letters", counts.dead_letters),
        ("unjudged", counts.undecided),
    ])
}

/// Groups deliveries by occurrence. Reports an occurrence whose first delivery arrives after that
/// of a later occurrence. A dead letter is exempt, because all its attempts may have timed out
/// while they were still in transit.
fn group_by_occurrence<'a, 'h>(
    task: &'a TaskHistory<'h>,
    findings: &mut Findings,
) -> BTreeMap<u64, ObservedOccurrence<'a, 'h>> {
    let mut observed: BTreeMap<u64, ObservedOccurrence<'a, 'h>> = BTreeMap::new();
    for arrival in &task.deliveries {
        let n = arrival.delivery.occurrence;
        if let Some(existing) = observed.get_mut(&n) {
            existing.last = arrival;
            existing.attempts = existing.attempts.max(arrival.delivery.attempt);
            existing.accepted |= arrival.delivery.accepted;
            continue;
        }
        // An occurrence may arrive after a later one if it has a lower fencing token, because then
        // it was dispatched first and delayed in transit. This happens when the leader changes and
        // the new leader merges the occurrence into the later one.
        if let Some((later, later_observed)) = observed.range(n..).next()
            && arrival.fence() > later_observed.first.fence()
            && !task.is_dead_letter(n)
        {
            let message =
                format!("{}: occurrence {n} first arrived after occurrence {later}", task.name());
            findings.add([later_observed.first.index, arrival.index], message);
        }
        let attempts = arrival.delivery.attempt;
        let accepted = arrival.delivery.accepted;
        observed
            .insert(n, ObservedOccurrence { first: arrival, last: arrival, attempts, accepted });
    }
    observed
}

impl<'h> RecurringTask<'_, 'h> {
    /// Checks that every gap in the delivered occurrence numbers was allowed, including a gap
    /// before the first delivery.
    fn check_gaps(&self, counts: &mut Counts, findings: &mut Findings) {
        let mut previous: Option<(u64, &ObservedOccurrence<'_, 'h>)> = None;
        for (&n, observed) in &self.observed {
            let expected = previous.map_or(0, |(n, _)| n + 1);
            // Ignore a gap that spans an edit, because the edit moved all due times.
            let version =
                previous.map_or(FIRST_VERSION, |(_, observed)| observed.last.delivery.version);
            if expected < n && version == observed.first.delivery.version {
                let missing = (expected..n).find(|n| !self.task.is_dead_letter(*n));
                counts.skipped += n - expected;
                if let Some(missing) = missing
                    && let Some(reason) = self.invalid_skip_reason(previous, missing, n, observed)
                {
                    let since = previous
                        .map_or(self.acknowledged.index, |(_, observed)| observed.last.index);
                    let message =
                        format!("{}: occurrence {missing} was skipped, {reason}", self.task.name());
                    findings.add([since, observed.first.index], message);
                }
            }
            previous = Some((n, observed));
        }
    }

    /// Explains why the occurrences from `missing` up to, but excluding, `n` should have been
    /// delivered. `None` if skipping them was allowed.
    fn invalid_skip_reason(
        &self,
        previous: Option<(u64, &ObservedOccurrence<'_, 'h>)>,
        missing: u64,
        n: u64,
        observed: &ObservedOccurrence<'_, '_>,
    ) -> Option<String> {
        let due_ms = observed.first.delivery.due_ms;
        let due_us = |occurrence: u64| {
            let unix_ms = if occurrence >= n {
                due_ms + (occurrence - n) * self.every_ms
            } else {
                due_ms.saturating_sub((n - occurrence) * self.every_ms)
            };
            self.tasks.history.since_start_us(unix_ms)
        };
        if let Missed::All { max } = self.missed {
            // The task delivers the latest `max` due occurrences and skips older ones. So if it
            // resumed at `n`, then `max` occurrences starting at `n` must have been due.
            let latest = n + u64::from(max) - 1;
            // A fast clock may treat more occurrences as due.
            let ahead_us = self.tasks.clock_skew.early_us(self.limits, observed.first.at_us);
            return (observed.first.at_us + ahead_us < due_us(latest))
                .then(|| format!("although at most {max} were due when occurrence {n} arrived"));
        }
        let missed_after_us = LATE_US_MAX.max(self.every_ms * 1000);
        let done_us = previous.map_or(self.acknowledged.at_us, |(_, observed)| observed.last.at_us);
        let previous_finished_in_time = done_us + self.limits.response_us + self.limits.late_us
            < due_us(n)
            && self.limits.late_us < missed_after_us;
        (previous_finished_in_time && self.is_fault_free(due_us(missing), done_us)).then(|| {
            format!(
                "although no fault was active and the previous one finished long before {n} was \
                 due"
            )
        })
    }

    /// Whether an occurrence was expected to arrive in a fault-free period: before the first fault
    /// or after recovery. The occurrence is due at `due_us`, and the previous one finished at
    /// `done_us`.
    fn is_fault_free(&self, due_us: u64, done_us: u64) -> bool {
        let is_after_recovery = self
            .tasks
            .recovered_us(self.limits.recovery_us)
            .is_some_and(|recovered_us| due_us >= recovered_us);
        let deadline_us = due_us.max(done_us + self.limits.response_us) + self.limits.late_us;
        is_after_recovery || deadline_us < self.tasks.fault_free_until_us()
    }

    /// Checks that the task abandons no occurrence. Once an occurrence has been rejected and
    /// retried, it must be accepted or become a dead letter before the task moves on to the next
    /// one.
    fn check_abandoned(&self, counts: &mut Counts, findings: &mut Findings) {
        let Some((&last, _)) = self.observed.last_key_value() else { return };
        for (&n, observed) in self.observed.range(..last).filter(|(_, observed)| !observed.accepted)
        {
            if self.task.is_dead_letter(n) {
                counts.dead_letters += 1;
            } else if self.tasks.has_final_states && observed.attempts > 1 {
                let message = format!(
                    "{}: occurrence {n} was rejected and is not a dead letter, but",
                    self.task.name()
                );
                findings.add(
                    [observed.first.index, observed.last.index],
                    format!("{message} later occurrences were delivered"),
                );
            }
        }
    }

    /// Checks that the next occurrence is not overdue at the end of the test run.
    fn check_outstanding(&self, counts: &mut Counts, findings: &mut Findings) {
        let Some((due_ms, last_arrival)) = self.next_due() else {
            counts.undecided += 1;
            return;
        };
        let Some(recovered_us) = self.tasks.recovered_us(self.limits.recovery_us) else { return };
        if self.has_ended(recovered_us) {
            return;
        }
        // With `Missed::Skip`, an overdue task resumes at its next due time.
        let skipped_us = if self.missed == Missed::Skip { self.every_ms * 1000 } else { 0 };
        let last_activity_us =
            last_arrival.map_or(self.acknowledged.at_us, |arrival| arrival.at_us);
        let due_us =
            self.tasks.history.since_start_us(due_ms).max(recovered_us).max(last_activity_us);
        let cancels =
            self.task.cancels.iter().filter(|cancel| super::tasks::may_have_cancelled(cancel));
        let end_us = cancels.map(|cancel| cancel.called_us).min().unwrap_or(self.tasks.end_us);
        if due_us + skipped_us + self.limits.response_us + self.limits.late_us > end_us {
            return;
        }
        // If the receiver rejected the last delivered occurrence, the task may be waiting to retry
        // it. The final states must confirm that, unless the history has none.
        if let Some((n, observed)) = self.observed.last_key_value()
            && !observed.accepted
            && !self.task.is_dead_letter(*n)
            && (!self.tasks.has_final_states || self.tasks.is_pending_in_future(self.task))
        {
            return;
        }
        let final_state_events = self.task.final_states.iter().map(|(index, ..)| *index);
        let last_event = last_arrival.map_or(self.acknowledged.index, |arrival| arrival.index);
        let message = format!(
            "{}: next occurrence was due at {due_ms}, but deliveries stopped",
            self.task.name()
        );
        findings.add(std::iter::once(last_event).chain(final_state_events), message);
    }

    /// Whether the task's final occurrence was delivered or may have been skipped.
    fn has_ended(&self, recovered_us: u64) -> bool {
        let Some(count) = self.count else { return false };
        let last = self.observed.last_key_value();
        let may_be_skipped = || {
            let (n, due_ms) = last.map_or((0, self.acknowledged.due_ms), |(n, observed)| {
                (*n, observed.last.delivery.due_ms)
            });
            let final_due_ms = due_ms + count.saturating_sub(n + 1) * self.every_ms;
            let final_due_us = self.tasks.history.since_start_us(final_due_ms);
            // A delay within the lateness limit also makes a task skip its last occurrences.
            let is_gone = self.tasks.has_final_states && self.task.final_states.is_empty();
            let is_within_delay = final_due_ms - due_ms < self.limits.late_us / 1000;
            self.missed == Missed::Skip
                && (final_due_us < recovered_us || (is_gone && is_within_delay))
        };
        last.is_some_and(|(n, _)| n + 1 >= count) || may_be_skipped()
    }

    /// Returns the next due time and the last delivery before it. `None` if the due time cannot be
    /// determined.
    fn next_due(&self) -> Option<(u64, Option<&Arrival<'h>>)> {
        let last = self.observed.last_key_value().map(|(_, observed)| observed.last);
        if self
            .task
            .edits
            .iter()
            .any(|edit| edit.maybe_applied() && edit.acknowledged_due_ms().is_none())
        {
            return None;
        }
        let edit = self
            .task
            .edits
            .iter()
            .filter(|edit| edit.acknowledged_due_ms().is_some())
            .max_by_key(|edit| edit.operation.call_index);
        let version = edit.map_or(FIRST_VERSION, |edit| edit.version);
        if let Some(last) = last.filter(|last| last.delivery.version == version) {
            return Some((last.delivery.due_ms + self.every_ms, Some(last)));
        }
        // The newest version has not been delivered yet. With several edits, it is uncertain which
        // one was applied last.
        let edit_count =
            self.task.edits.iter().filter(|edit| edit.acknowledged_due_ms().is_some()).count();
        match self.task.base(version) {
            BaseDueTime::At(base) if edit_count <= 1 => Some((base, last)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::Fence;

    use super::*;
    use crate::check::fixtures::*;
    use crate::history::{CallResult, Completion, Delivery, FaultStage, FinalState, Registration};

    /// A task that is due every two seconds, starting at second 2.
    fn every_two_seconds(missed: Missed) -> HistoryBuilder {
        HistoryBuilder::new().acknowledged(0, recurring(1, 2_000, 2_000, missed))
    }

    /// Adds on-time deliveries of these occurrences.
    fn on_time(
        history: HistoryBuilder,
        occurrences: impl IntoIterator<Item = u64>,
    ) -> HistoryBuilder {
        occurrences.into_iter().fold(history, |history, n| history.occurrence(at(n), 1, n, at(n)))
    }

    /// The due time of occurrence `n`, in milliseconds.
    fn at(n: u64) -> u64 {
        2_000 + n * 2_000
    }

    fn with_fault(history: HistoryBuilder) -> HistoryBuilder {
        history.fault(1, FaultStage::Begin)
    }

    #[test]
    fn on_time_occurrences_pass() {
        let verdict = on_time(every_two_seconds(Missed::Once), 0..10).until(21_900).passes(check);
        for count in [("tasks", 1), ("occurrences", 10), ("accepted", 10), ("skipped", 0)] {
            assert!(verdict.counts.contains(&count), "{:?}", verdict.counts);
        }
    }

    #[test]
    fn detects_stopped_deliveries_after_recovery() {
        on_time(every_two_seconds(Missed::Once), 0..3)
            .until(40_000)
            .fails(check, "deliveries stopped");
        every_two_seconds(Missed::Skip).until(40_000).fails(check, "deliveries stopped");
        with_fault(on_time(every_two_seconds(Missed::Once), 0..3))
            .healed(20_000)
            .until(40_000)
            .fails(check, "deliveries stopped");
        // Not a violation until the cluster must have recovered.
        with_fault(on_time(every_two_seconds(Missed::Once), 0..3))
            .healed(30_000)
            .until(40_000)
            .passes(check);
        with_fault(on_time(every_two_seconds(Missed::Once), 0..3)).until(40_000).passes(check);
    }

    #[test]
    fn nothing_is_due_after_final_occurrence() {
        let six_occurrences = |missed| {
            let registration =
                Registration { count: Some(6), ..recurring(1, 2_000, 2_000, missed) };
            HistoryBuilder::new().acknowledged(0, registration)
        };
        on_time(six_occurrences(Missed::Once), 0..6).until(40_000).passes(check);
        on_time(six_occurrences(Missed::Once), 0..5)
            .until(40_000)
            .fails(check, "deliveries stopped");
        // If all remaining occurrences are missed, `Missed::Once` merges them into one delivery and
        // `Missed::Skip` delivers none.
        with_fault(on_time(six_occurrences(Missed::Once), 0..3))
            .healed(20_000)
            .until(60_000)
            .fails(check, "deliveries stopped");
        with_fault(on_time(six_occurrences(Missed::Skip), 0..3))
            .healed(20_000)
            .until(60_000)
            .passes(check);
    }

    #[test]
    fn nothing_is_due_after_cancel() {
        let cancelled = |end| {
            on_time(every_two_seconds(Missed::Once), 0..8)
                .cancel(17_000, 17_010, 1, end)
                .until(40_000)
        };
        cancelled(Completion::Ok(CallResult::Cancelled)).passes(check);
        cancelled(unknown()).passes(check);
        cancelled(failed()).fails(check, "deliveries stopped");
    }

    #[test]
    fn missed_occurrences_may_be_merged_during_faults() {
        let history = || {
            with_fault(on_time(every_two_seconds(Missed::Once), [0, 1]))
                .occurrence(13_500, 1, 5, at(5))
                .healed(14_000)
        };
        let verdict = on_time(history(), 6..20).until(at(20)).passes(check);
        assert!(verdict.counts.contains(&("skipped", 3)), "{:?}", verdict.counts);
    }

    #[test]
    fn detects_skipped_occurrence_without_faults() {
        for missed in [Missed::Once, Missed::Skip] {
            let history =
                on_time(every_two_seconds(missed), (0..20).filter(|n| *n != 12)).until(at(20));
            history.fails(check, "occurrence 12 was skipped");
        }
        // Valid if the previous occurrence took so long that this one was missed.
        let history = on_time(every_two_seconds(Missed::Once), (0..20).filter(|n| *n != 12));
        let retry = Delivery { occurrence: 11, attempt: 2, ..delivery(1, at(11)) };
        history.delivered(at(13) - 100, retry).until(at(20)).passes(check);
    }

    #[test]
    fn detects_skipped_occurrence_before_first_fault() {
        for missed in [Missed::Once, Missed::Skip] {
            // Occurrence 2 is due at second 6.
            let history =
                || on_time(every_two_seconds(missed), (0..20).filter(|n| *n != 2)).until(at(20));
            history()
                .fault(12_000, FaultStage::Begin)
                .healed(30_000)
                .fails(check, "occurrence 2 was skipped");
            // Also detected if the fault is never healed, or if there is no fault.
            history().fault(12_000, FaultStage::Begin).fails(check, "occurrence 2 was skipped");
            history().fails(check, "occurrence 2 was skipped");
            // A fault recorded at second 8 may already have been active at the due time.
            history().fault(8_000, FaultStage::Begin).healed(30_000).passes(check);
        }
    }

    #[test]
    fn catch_up_skips_only_beyond_its_limit() {
        let all = Missed::All { max: 3 };
        // Occurrences 2 to 5 are all due by 13.5 s, and the last three are delivered.
        let history = with_fault(on_time(every_two_seconds(all), [0, 1]));
        let history = [3, 4, 5]
            .into_iter()
            .fold(history, |history, n| history.occurrence(13_500, 1, n, at(n)));
        on_time(history, 6..20).healed(14_000).until(at(20)).passes(check);
        let history = with_fault(on_time(every_two_seconds(all), [0, 1]));
        let history =
            [4, 5].into_iter().fold(history, |history, n| history.occurrence(13_500, 1, n, at(n)));
        on_time(history, 6..20)
            .healed(14_000)
            .until(at(20))
            .fails(check, "occurrence 2 was skipped");
    }

    #[test]
    fn dead_letter_counts_as_finished() {
        let history = || {
            on_time(every_two_seconds(Missed::All { max: 9 }), (0..20).filter(|n| *n != 12))
                .until(at(20))
        };
        history().fails(check, "occurrence 12 was skipped");
        history()
            .final_task(at(20), 1, FinalState::DeadLetter { occurrence: 12, attempts: 3 })
            .passes(check);
    }

    #[test]
    fn occurrences_must_arrive_in_order() {
        let history =
            || on_time(every_two_seconds(Missed::Once), (0..20).filter(|n| *n != 12)).until(at(20));
        let twelfth =
            |seq| Delivery { occurrence: 12, fence: Fence { term: 1, seq }, ..delivery(1, at(12)) };
        history()
            .delivered(at(13) + 100, twelfth(15))
            .fails(check, "first arrived after occurrence 13");
        // Valid if it was dispatched before occurrence 13 and delayed in transit.
        history().delivered(at(13) + 100, twelfth(13)).passes(check);
        // A duplicate may arrive at any time.
        on_time(every_two_seconds(Missed::Once), 0..20)
            .occurrence(at(13) + 100, 1, 12, at(12))
            .until(at(20))
            .passes(check);
    }

    #[test]
    fn rejected_occurrence_must_not_be_abandoned() {
        let rejected =
            |attempt| Delivery { occurrence: 12, attempt, accepted: false, ..delivery(1, at(12)) };
        let history = || {
            on_time(every_two_seconds(Missed::Once), (0..20).filter(|n| *n != 12))
                .delivered(at(12), rejected(1))
                .delivered(at(12) + 300, rejected(2))
                .final_task(
                    at(20),
                    1,
                    FinalState::Pending { due_ms: due(at(20) + 5), occurrence: 20 },
                )
        };
        history().fails(check, "is not a dead letter");
        history()
            .final_task(at(20), 1, FinalState::DeadLetter { occurrence: 12, attempts: 2 })
            .passes(check);
    }

    #[test]
    fn rejected_last_occurrence_must_be_retried() {
        let rejected = || {
            on_time(every_two_seconds(Missed::Once), 0..12)
                .delivered(
                    at(12),
                    Delivery { occurrence: 12, accepted: false, ..delivery(1, at(12)) },
                )
                .until(60_000)
        };
        let pending = |at| FinalState::Pending { due_ms: due(at), occurrence: 12 };
        rejected().final_task(60_000, 1, pending(70_000)).passes(check);
        rejected().final_task(60_000, 1, pending(50_000)).fails(check, "deliveries stopped");
    }

    #[test]
    fn edit_changes_expected_due_times() {
        let second = |n: u64, due_at| Delivery { occurrence: n, version: 2, ..delivery(1, due_at) };
        let edited = |end| {
            on_time(every_two_seconds(Missed::Once), 0..3)
                .edit(6_500, 6_510, 1, 30_000, 2, end)
                .until(33_900)
        };
        let ok = || Completion::Ok(CallResult::Edited { due_ms: due(30_000) });
        let with_deliveries = |history: HistoryBuilder| {
            history.delivered(30_000, second(3, 30_000)).delivered(32_000, second(4, 32_000))
        };
        with_deliveries(edited(ok())).passes(check);
        edited(ok()).fails(check, "was due at");
        let verdict = edited(unknown()).passes(check);
        assert!(verdict.counts.contains(&("unjudged", 1)));
    }
}
