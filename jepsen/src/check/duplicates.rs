//! Checks two rules. Under any fault, an attempt is dispatched at most once per term. Without
//! faults, it is dispatched at most once in total.
//!
//! A leader tracks its in-flight attempts until its term ends, even while it is suspended (without
//! a valid leader lease). It never resends an attempt: an attempt with an unknown outcome counts as
//! failed, and the retry has a higher attempt number. So if one attempt of an occurrence arrives
//! with two fencing tokens from the same term, the leader lost track of that attempt. This is a
//! violation under any fault.
//!
//! A new leader does not know which attempts its predecessor dispatched, so it may deliver them
//! again. Without faults, the leader changes only through a graceful transfer, for example to
//! balance leaders across nodes. A transfer avoids duplicates by waiting briefly for in-flight
//! attempts to complete.
//!
//! The test receivers that check fencing tokens respond slowly, so a transfer may stop waiting
//! before they respond. Their deliveries are therefore checked only for duplicates within a term.
//!
//! Replaying a dead letter would restart its attempt numbers and look like a duplicate, but no
//! workload replays dead letters.
//!
//! The `fences` checker does not cover these rules: it accepts any duplicates whose fencing tokens
//! differ.

use std::collections::BTreeMap;

use super::fences::is_duplicated_datagram;
use super::tasks::{Arrival, FAULT_ONSET_US, TaskIndex};
use super::{Findings, Limits, Verdict};
use crate::history::{EventType, FaultEvent, FaultStage, History};

/// The deliveries of one attempt, sorted by fencing token. A datagram that the network duplicated
/// appears only once. A dead-letter copy (the delivery to the dead-letter URL) has its own
/// attempts, separate from those of the occurrence.
struct Attempt<'a, 'h> {
    name: String,
    arrivals: Vec<&'a Arrival<'h>>,
}

pub(super) fn within_a_term(history: &History, _: &Limits) -> Verdict {
    let tasks = TaskIndex::from_history(history);
    let mut findings =
        Findings::new("duplicates", "No attempt is delivered twice within a term, under any fault");
    let mut attempts = 0;
    let mut redelivered = 0;
    for Attempt { name, arrivals } in group_by_attempt(&tasks) {
        attempts += 1;
        for pair in arrivals.windows(2) {
            let [previous, next] = [pair[0], pair[1]];
            if previous.fence().term == next.fence().term {
                findings.add(
                    [previous.index, next.index],
                    format!("{name} was dispatched twice in term {}", previous.fence().term),
                );
            } else {
                redelivered += 1;
            }
        }
    }
    findings.verdict(vec![
        ("deliveries", tasks.deliveries()),
        ("attempts", attempts),
        ("by another leader", redelivered),
    ])
}

pub(super) fn without_a_fault(history: &History, _: &Limits) -> Verdict {
    let tasks = TaskIndex::from_history(history);
    let guarantee = "No attempt is delivered twice before the first fault";
    let mut findings = Findings::new("duplicates_without_a_fault", guarantee);
    let fault_free_until_us = fault_free_until_us(history);
    let mut attempts = 0;
    for Attempt { name, arrivals } in group_by_attempt(&tasks) {
        let is_checked = |arrival: &&Arrival<'_>| {
            // `effect` is set only by the slow receivers that check fencing tokens.
            arrival.at_us < fault_free_until_us && arrival.delivery.effect.is_none()
        };
        let arrivals: Vec<_> = arrivals.into_iter().filter(is_checked).collect();
        attempts += u64::from(!arrivals.is_empty());
        for pair in arrivals.windows(2) {
            let [previous, next] = [pair[0], pair[1]];
            let terms = format!(
                "in term {} and again in term {}",
                previous.fence().term,
                next.fence().term
            );
            findings.add([previous.index, next.index], format!("{name} was dispatched {terms}"));
        }
    }
    findings.verdict(vec![("deliveries", tasks.deliveries()), ("attempts", attempts)])
}

/// The end of the fault-free period at the start of the test run. An injected leader transfer
/// counts as a fault.
fn fault_free_until_us(history: &History) -> u64 {
    let is_skipped =
        |note: &FaultEvent| note.stage == FaultStage::Note && note.detail.starts_with("not done");
    // Slot migration does not count as a fault.
    let is_fault = |kind: &EventType| matches!(kind, EventType::Fault(note) if !is_skipped(note) && note.fault != "slots");
    let first = history.events.iter().find(|event| is_fault(&event.kind));
    first.map_or(u64::MAX, |event| event.at_us.saturating_sub(FAULT_ONSET_US))
}

fn group_by_attempt<'a, 'h>(tasks: &'a TaskIndex<'h>) -> Vec<Attempt<'a, 'h>> {
    let mut all = Vec::new();
    for task in &tasks.all {
        let mut attempts: BTreeMap<(bool, &str, u64, u32), Vec<&Arrival<'_>>> = BTreeMap::new();
        for arrival in task.deliveries.iter().chain(&task.dead_letter_copies) {
            let delivery = arrival.delivery;
            let key =
                (delivery.dead_letter, &*delivery.task, delivery.occurrence, delivery.attempt);
            attempts.entry(key).or_default().push(arrival);
        }
        for ((is_dead_letter_copy, _, occurrence, attempt), mut arrivals) in attempts {
            arrivals.sort_by_key(|arrival| arrival.fence());
            arrivals.dedup_by(|later, earlier| is_duplicated_datagram(earlier, later));
            let prefix = if is_dead_letter_copy { "dead-letter copy, " } else { "" };
            let name =
                format!("{}, occurrence {occurrence}: {prefix}attempt {attempt}", task.name());
            all.push(Attempt { name, arrivals });
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use boomerang_core::{Fence, Missed};

    use super::*;
    use crate::check::fixtures::*;
    use crate::history::Delivery;

    fn sent(attempt: u32, term: u64, seq: u64) -> Delivery {
        Delivery { attempt, fence: Fence { term, seq }, ..delivery(1, 100) }
    }

    fn task() -> HistoryBuilder {
        HistoryBuilder::new().acknowledged(0, one_shot(1, 100))
    }

    fn with_fault(at: u64) -> HistoryBuilder {
        task().fault(at, FaultStage::Begin)
    }

    #[test]
    fn redelivery_by_new_leader_and_retries_pass() {
        let verdict = with_fault(50)
            .delivered(100, sent(1, 1, 5))
            .delivered(150, sent(1, 2, 1))
            .delivered(300, sent(2, 2, 7))
            .passes(within_a_term);
        for count in [("deliveries", 3), ("attempts", 2), ("by another leader", 1)] {
            assert!(verdict.counts.contains(&count), "{:?}", verdict.counts);
        }
    }

    #[test]
    fn detects_duplicate_within_term_despite_faults() {
        let twice = || with_fault(50).delivered(100, sent(1, 1, 5)).delivered(150, sent(1, 1, 9));
        twice().fails(within_a_term, "occurrence 0: attempt 1 was dispatched twice in term 1");
        // Detected in any arrival order, even with other deliveries in between.
        with_fault(50)
            .delivered(100, sent(2, 1, 9))
            .delivered(110, sent(1, 1, 5))
            .delivered(120, sent(2, 2, 1))
            .delivered(130, sent(2, 1, 7))
            .fails(within_a_term, "attempt 2 was dispatched twice in term 1");
        // A dead-letter copy has its own attempt numbers.
        let copy = |seq| Delivery { dead_letter: true, ..sent(1, 1, seq) };
        with_fault(50).delivered(90, sent(1, 1, 1)).delivered(100, copy(5)).passes(within_a_term);
        with_fault(50)
            .delivered(100, copy(5))
            .delivered(150, copy(6))
            .fails(within_a_term, "dead-letter copy, attempt 1");
    }

    #[test]
    fn attempts_are_numbered_per_occurrence() {
        let nth = |n, seq| Delivery { occurrence: n, ..sent(1, 1, seq) };
        let task = || HistoryBuilder::new().acknowledged(0, recurring(1, 100, 50, Missed::Once));
        task().delivered(100, nth(0, 1)).delivered(150, nth(1, 2)).passes(within_a_term);
        task().delivered(100, nth(0, 1)).delivered(150, nth(1, 2)).passes(without_a_fault);
        task()
            .delivered(100, nth(1, 1))
            .delivered(150, nth(1, 2))
            .fails(within_a_term, "occurrence 1: attempt 1");
    }

    #[test]
    fn duplicated_datagram_counts_as_one_dispatch() {
        let packet = |seq| Delivery { datagram: true, ..sent(1, 1, seq) };
        task().delivered(100, packet(5)).delivered(101, packet(5)).passes(within_a_term);
        task().delivered(100, packet(5)).delivered(101, packet(5)).passes(without_a_fault);
        let twice =
            || task().delivered(100, packet(5)).delivered(101, packet(5)).delivered(102, packet(6));
        twice().fails(within_a_term, "dispatched twice");
    }

    #[test]
    fn detects_redelivery_by_new_leader_without_fault() {
        let redelivered = |history: HistoryBuilder| {
            history.delivered(100, sent(1, 1, 5)).delivered(150, sent(1, 2, 1))
        };
        redelivered(task()).passes(within_a_term);
        redelivered(task())
            .fails(without_a_fault, "attempt 1 was dispatched in term 1 and again in term 2");
        let verdict = task()
            .delivered(100, sent(1, 1, 5))
            .delivered(300, sent(2, 1, 9))
            .passes(without_a_fault);
        assert!(verdict.counts.contains(&("attempts", 2)), "{:?}", verdict.counts);
        // A fault may be active up to `FAULT_ONSET_US` before it is recorded, but no earlier.
        redelivered(with_fault(160)).passes(without_a_fault);
        redelivered(with_fault(2_151)).fails(without_a_fault, "again in term 2");
        // A leader transfer does not wait for a slow receiver.
        let slow = |term| Delivery { effect: Some(term == 1), ..sent(1, term, 1) };
        task().delivered(100, slow(1)).delivered(150, slow(2)).passes(without_a_fault);
        let delayed = |seq| Delivery { effect: Some(seq == 1), ..sent(1, 1, seq) };
        task()
            .delivered(100, delayed(1))
            .delivered(150, delayed(2))
            .fails(within_a_term, "dispatched twice");
        // A skipped injection does not count as a fault, but a leader transfer does.
        let with_transfer = |detail: &str| {
            let note = FaultEvent {
                fault: "hand-over".to_owned(),
                stage: FaultStage::Note,
                detail: detail.to_owned(),
            };
            task().event(50, EventType::Fault(note))
        };
        redelivered(with_transfer("not done: no leader")).fails(without_a_fault, "again in term 2");
        redelivered(with_transfer("shard 1, from node 2")).passes(without_a_fault);
    }
}
