//! Checks that no delivery arrives before its due time, and that it carries the expected due time.
//!
//! The delivered version was created by a registration or an edit, and the response to that request
//! gives the expected due time. If there was no response, the requested due time is used instead.
//! If the request gave only a relative delay, the deliveries need only agree with each other. For a
//! recurring task, each later occurrence adds one interval.
//!
//! The `clocks` module defines how early a delivery may arrive during clock skew.

use super::tasks::{Arrival, BaseDueTime, TaskHistory, TaskIndex};
use super::{Findings, Limits, Verdict};
use crate::history::{CallResult, Due, FIRST_VERSION, History};

/// Tolerance for rounding. The start of the test run is rounded down to a millisecond, so an
/// on-time delivery can appear this much too early.
pub(super) const ROUNDING_US: u64 = 1_000;

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let tasks = TaskIndex::from_history(history);
    let mut findings = Findings::new(
        "early",
        "No delivery arrives before its due time, and each carries the acknowledged due time",
    );
    let mut deliveries = 0;
    let mut with_known_due = 0;
    let mut min_lateness_us = u64::MAX;
    for task in &tasks.all {
        check_response_due_times(task, &mut findings);
        for arrival in &task.deliveries {
            deliveries += 1;
            let due_us = history.since_start_us(arrival.delivery.due_ms);
            let early_us = tasks.clock_skew.early_us(limits, arrival.at_us);
            if arrival.at_us + early_us + ROUNDING_US <= due_us {
                let message = format!(
                    "{}: arrived {} us before it was due",
                    task.name(),
                    due_us - arrival.at_us
                );
                findings.add([arrival.index], message);
            }
            min_lateness_us = min_lateness_us.min(arrival.at_us.saturating_sub(due_us));
            with_known_due +=
                u64::from(task.base(arrival.delivery.version) != BaseDueTime::Unknown);
            if let Some(reason) = due_time_mismatch(task, arrival) {
                let ack_index = task.acknowledged().map(|acknowledged| acknowledged.index);
                let events = ack_index.into_iter().chain([arrival.index]);
                findings.add(events, format!("{}: {reason}", task.name()));
            }
        }
    }
    findings.verdict(vec![
        ("operations", tasks.operations),
        ("deliveries", deliveries),
        ("promised", with_known_due),
        ("least_late_us", if deliveries == 0 { 0 } else { min_lateness_us }),
    ])
}

/// Checks that responses report the requested due time.
fn check_response_due_times(task: &TaskHistory<'_>, findings: &mut Findings) {
    for (request, operation) in &task.registrations {
        if let (Due::At(due), Some(CallResult::Created { due_ms, duplicate: false, .. })) =
            (request.due, operation.result())
            && due != *due_ms
            && request.key.is_none()
        {
            let message =
                format!("{}: requested due time {due}, but the response has {due_ms}", task.name());
            findings.add(operation.events(), message);
        }
    }
    for edit in &task.edits {
        if let Some(due_ms) = edit.acknowledged_due_ms().filter(|due_ms| *due_ms != edit.due_ms) {
            let message = format!(
                "{}: requested a move to {}, but it moved to {due_ms}",
                task.name(),
                edit.due_ms
            );
            findings.add(edit.operation.events(), message);
        }
    }
}

/// Describes the mismatch if a delivery does not carry the expected due time.
fn due_time_mismatch(task: &TaskHistory<'_>, arrival: &Arrival<'_>) -> Option<String> {
    let delivery = arrival.delivery;
    let base = match task.base(delivery.version) {
        BaseDueTime::At(base) => base,
        // Without a known due time, all deliveries must agree with the first one.
        BaseDueTime::Unknown => inferred_base(task)?,
        // The `lost` and `answers` checkers report this case.
        BaseDueTime::Never => return None,
    };
    let due_ms = delivery.due_ms;
    let occurrence = delivery.occurrence;
    match task.every_ms() {
        None if occurrence != 0 => {
            Some(format!("occurrence {occurrence} of a one-shot task was delivered"))
        }
        None => (due_ms != base)
            .then(|| format!("expected due time {base}, but the delivery has {due_ms}")),
        Some(every_ms) if delivery.version == FIRST_VERSION => {
            let expected = base + occurrence * every_ms;
            (due_ms != expected).then(|| {
                format!(
                    "occurrence {occurrence} is due at {expected}, but the delivery has {due_ms}"
                )
            })
        }
        // It is unknown which occurrence the edit moved, so check only that the due time is a whole
        // number of intervals after the time that the edit set.
        Some(every_ms) => {
            let is_aligned = due_ms.checked_sub(base).is_some_and(|since| since % every_ms == 0);
            (!is_aligned).then(|| {
                format!(
                    "was moved to {base} with interval {every_ms} ms, but the delivery has due \
                     time {due_ms}"
                )
            })
        }
    }
}

/// Infers the task's first due time from the earliest delivery of its unedited version.
fn inferred_base(task: &TaskHistory<'_>) -> Option<u64> {
    let first =
        task.deliveries.iter().find(|arrival| arrival.delivery.version == FIRST_VERSION)?.delivery;
    first.due_ms.checked_sub(first.occurrence * task.every_ms().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use boomerang_core::Missed;

    use super::*;
    use crate::check::fixtures::*;
    use crate::history::{Completion, Delivery, FaultStage, Registration};

    fn one_shot_task() -> HistoryBuilder {
        HistoryBuilder::new().acknowledged(0, one_shot(1, 100))
    }

    fn every_50_ms() -> HistoryBuilder {
        HistoryBuilder::new().acknowledged(0, recurring(1, 100, 50, Missed::Once))
    }

    #[test]
    fn on_time_delivery_passes() {
        let verdict = one_shot_task().delivered(100, delivery(1, 100)).passes(check);
        assert!(verdict.counts.contains(&("deliveries", 1)));
        every_50_ms().occurrence(100, 1, 0, 100).occurrence(151, 1, 1, 150).passes(check);
    }

    #[test]
    fn detects_delivery_one_millisecond_early() {
        one_shot_task().delivered(99, delivery(1, 100)).fails(check, "arrived 1000 us before");
        every_50_ms()
            .occurrence(100, 1, 0, 100)
            .occurrence(140, 1, 1, 150)
            .fails(check, "arrived 10000 us before");
    }

    /// Clocks are skewed from second 20 to second 30.
    fn with_clock_skew(fault: &str) -> HistoryBuilder {
        HistoryBuilder::new().named_fault(fault, 20_000, FaultStage::Begin).named_fault(
            fault,
            30_000,
            FaultStage::End,
        )
    }

    #[test]
    fn early_delivery_is_tolerated_during_clock_skew() {
        for fault in ["clock", "clock-wild"] {
            let delivered_early = |at| {
                with_clock_skew(fault)
                    .acknowledged(0, one_shot(1, at + 250))
                    .delivered(at, delivery(1, at + 250))
            };
            for at in [20_010, 29_900, 35_000] {
                delivered_early(at).passes(check);
            }
            // The tolerance applies only around the fault, and is bounded.
            for at in [10_000, 41_000] {
                delivered_early(at).fails(check, "arrived 250000 us before");
            }
            let too_early = with_clock_skew(fault).acknowledged(0, one_shot(1, 26_100));
            too_early
                .delivered(25_000, delivery(1, 26_100))
                .fails(check, "arrived 1100000 us before");
        }
        let with_kill_fault = HistoryBuilder::new()
            .fault(20_000, FaultStage::Begin)
            .acknowledged(0, one_shot(1, 25_250));
        with_kill_fault
            .delivered(25_000, delivery(1, 25_250))
            .fails(check, "arrived 250000 us before");
    }

    #[test]
    fn due_time_from_skewed_clock_is_enforced() {
        // Registered during clock skew, and due after the clocks have converged.
        let history = || {
            let delayed = Registration { due: Due::In(30_000), ..one_shot(1, 0) };
            with_clock_skew("clock").register(25_000, 25_010, delayed, registered(1, 55_200))
        };
        history().delivered(55_200, delivery(1, 55_200)).passes(check);
        history().delivered(55_000, delivery(1, 55_200)).fails(check, "arrived 200000 us before");
    }

    #[test]
    fn retry_keeps_due_time_of_its_occurrence() {
        let retry = |due_at| Delivery { attempt: 2, ..delivery(1, due_at) };
        one_shot_task().delivered(100, delivery(1, 100)).delivered(300, retry(100)).passes(check);
        one_shot_task()
            .delivered(100, delivery(1, 100))
            .delivered(300, retry(300))
            .fails(check, "expected due time");
    }

    #[test]
    fn detects_unexpected_due_time() {
        one_shot_task().delivered(100, delivery(1, 90)).fails(check, "expected due time");
        every_50_ms().occurrence(170, 1, 1, 160).fails(check, "occurrence 1 is due at");
        one_shot_task()
            .delivered(100, Delivery { occurrence: 1, ..delivery(1, 100) })
            .fails(check, "of a one-shot task was delivered");
    }

    #[test]
    fn edit_changes_expected_due_time() {
        let edited = || {
            one_shot_task().edit(
                10,
                20,
                1,
                200,
                2,
                Completion::Ok(CallResult::Edited { due_ms: due(200) }),
            )
        };
        let second = |due_at| Delivery { version: 2, ..delivery(1, due_at) };
        edited().delivered(200, second(200)).passes(check);
        edited().delivered(200, second(100)).fails(check, "expected due time");
        // An indeterminate edit may have been applied.
        one_shot_task()
            .edit(10, 20, 1, 200, 2, unknown())
            .delivered(200, second(200))
            .passes(check);
    }

    #[test]
    fn edit_moves_all_later_occurrences() {
        let edited = || {
            every_50_ms().edit(
                10,
                20,
                1,
                120,
                2,
                Completion::Ok(CallResult::Edited { due_ms: due(120) }),
            )
        };
        let second = |n, due_at| Delivery { version: 2, occurrence: n, ..delivery(1, due_at) };
        edited().delivered(120, second(0, 120)).delivered(170, second(1, 170)).passes(check);
        edited()
            .delivered(120, second(0, 120))
            .delivered(200, second(1, 150))
            .fails(check, "was moved to");
    }

    #[test]
    fn detects_response_that_differs_from_request() {
        HistoryBuilder::new()
            .register(0, 1, one_shot(1, 100), registered(1, 101))
            .fails(check, "but the response has");
        let moved = Completion::Ok(CallResult::Edited { due_ms: due(201) });
        one_shot_task().edit(10, 20, 1, 200, 2, moved).fails(check, "but it moved to");
    }

    #[test]
    fn unacknowledged_due_times_need_only_be_consistent() {
        let history = || {
            let delayed = Registration { due: Due::In(100), ..recurring(1, 0, 50, Missed::Once) };
            HistoryBuilder::new().register(0, 50, delayed, unknown())
        };
        history().occurrence(170, 1, 1, 160).occurrence(210, 1, 2, 210).passes(check);
        history()
            .occurrence(170, 1, 1, 160)
            .occurrence(215, 1, 2, 211)
            .fails(check, "occurrence 2 is due at");
    }
}
