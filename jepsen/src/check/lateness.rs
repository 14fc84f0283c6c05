//! Checks that deliveries are on time once the cluster has recovered from all faults.
//!
//! Lateness is the time from the due time to the first arrival of the first attempt. In these
//! cases an on-time delivery is impossible, so the measurement starts later:
//!
//! - If a registration or edit set a due time in the past, it starts at the acknowledgement.
//! - If the previous occurrence was still in flight, it starts at that occurrence's last delivery.
//! - If the task was paused, it starts at the response to the resume.
//!
//! After recovery, no first attempt should be lost. If a first attempt never arrives, the lateness
//! of the earliest retry is measured instead. This does not apply to datagrams, because the network
//! may drop them even without a fault.
//!
//! Some faults have a lateness bound of their own (see [`super::bounds`]). They may cause attempts
//! to be lost, so that bound applies to the first arrival of any attempt.
//!
//! A leader with a hung disk can dispatch on time until RocksDB has to write. A short hang is
//! therefore also checked directly: the node must have given up its shards.

use std::collections::BTreeMap;

use super::bounds::LatenessBounds;
use super::tasks::{Arrival, TaskHistory, TaskIndex, may_have_cancelled};
use super::{Findings, Limits, Verdict};
use crate::fault::{FaultKind, KEPT_LEADERSHIP};
use crate::history::{EventType, FIRST_VERSION, History};

/// A stalled node keeps its shards while its peers are recovering from stalls of their own. This
/// covers one hang and the longest such recovery.
const STALL_RECOVERY_US: u64 = 60_000_000;

/// Lateness samples in microseconds, grouped by the phase in which the delivery was due.
#[derive(Default)]
struct Lateness {
    /// Due before the first fault.
    before: Vec<u64>,
    /// Due between the first fault and the end of the recovery time.
    during: Vec<u64>,
    /// Due after the recovery time. Only these deliveries must be on time.
    after: Vec<u64>,
    /// Due while a fault's lateness bound applied. The other phases count these deliveries too.
    bounded: Vec<u64>,
}

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let tasks = TaskIndex::from_history(history);
    let guarantee = "After recovery from faults, deliveries arrive on time. A hung disk or lost \
                     egress delays them only briefly";
    let mut findings = Findings::of_progress("lateness", guarantee);
    let recovered_us = tasks.recovered_us(limits.recovery_us).unwrap_or(u64::MAX);
    let first_fault_us = tasks.first_fault_us.unwrap_or(recovered_us);
    let mut lateness = Lateness::default();
    let bounds = LatenessBounds::from_history(history, limits);
    for task in &tasks.all {
        lateness.bounded.extend(check_fault_bounds(history, task, limits, &bounds, &mut findings));
        for first in first_attempts(history, task, limits, recovered_us) {
            let phase = if first.start_us >= recovered_us {
                check_on_time(task, &first, limits, &mut findings);
                &mut lateness.after
            } else if first.start_us >= first_fault_us {
                &mut lateness.during
            } else {
                &mut lateness.before
            };
            phase.push(first.late_us());
        }
    }
    check_step_downs(history, &bounds, &mut findings);
    let mut counts = vec![("deliveries", tasks.deliveries())];
    let names = [
        (&mut lateness.before, ["before", "before_p50_us", "before_p99_us", "before_max_us"]),
        (&mut lateness.during, ["during", "during_p50_us", "during_p99_us", "during_max_us"]),
        (&mut lateness.after, ["after", "after_p50_us", "after_p99_us", "after_max_us"]),
        (&mut lateness.bounded, ["bounded", "bounded_p50_us", "bounded_p99_us", "bounded_max_us"]),
    ];
    for (samples, [count, p50, p99, max]) in names {
        samples.sort_unstable();
        counts.push((count, samples.len() as u64));
        counts.push((p50, percentile(samples, 50)));
        counts.push((p99, percentile(samples, 99)));
        counts.push((max, percentile(samples, 100)));
    }
    findings.verdict(counts)
}

/// Checks an occurrence that was due after recovery against the general lateness limit.
fn check_on_time(
    task: &TaskHistory<'_>,
    first: &FirstArrival<'_, '_>,
    limits: &Limits,
    findings: &mut Findings,
) {
    let arrival = first.arrival;
    if arrival.at_us > first.ready_us() + limits.late_us {
        let (occurrence, _) = arrival.cursor();
        let late_us = first.late_us();
        let suffix = if arrival.delivery.attempt == 1 {
            ""
        } else {
            ", and its first attempt never arrived"
        };
        let message =
            format!("{}, occurrence {occurrence}: arrived {late_us} us late{suffix}", task.name());
        findings.add([arrival.index], message);
    }
}

/// Checks the occurrences that were due during a fault with a bound. Returns their lateness.
fn check_fault_bounds(
    history: &History,
    task: &TaskHistory<'_>,
    limits: &Limits,
    bounds: &LatenessBounds<'_>,
    findings: &mut Findings,
) -> Vec<u64> {
    let mut samples = Vec::new();
    for first in earliest_arrivals(history, task, limits) {
        let arrival = first.arrival;
        let ready_us = first.ready_us();
        let Some(bound) = bounds.find(first.start_us, ready_us) else { continue };
        // A datagram needs no connection, so a node cannot tell lost egress from a receiver
        // that does not respond.
        if arrival.delivery.datagram && bound.kind != FaultKind::HungDisk {
            continue;
        }
        // A cancelled task is not retried. Its lost attempt arrives when TCP retransmits it.
        let deadline_us = ready_us.saturating_add(bound.late_us);
        let is_cancelled = task
            .cancels
            .iter()
            .any(|cancel| may_have_cancelled(cancel) && cancel.called_us < deadline_us);
        if is_cancelled && bound.kind != FaultKind::HungDisk {
            continue;
        }
        let late_us = first.late_us();
        samples.push(late_us);
        if arrival.at_us > deadline_us {
            let message = format!(
                "{}, occurrence {}: arrived {late_us} us late, but {} allows only {} us",
                task.name(),
                arrival.delivery.occurrence,
                bound.kind,
                bound.late_us
            );
            findings.add([arrival.index], message);
        }
    }
    samples
}

/// Reports a node that kept its shards while its disk hung, unless another fault may explain that.
fn check_step_downs(history: &History, bounds: &LatenessBounds<'_>, findings: &mut Findings) {
    for (index, event) in (0..).zip(&history.events) {
        let EventType::Fault(fault) = &event.kind else { continue };
        let from_us = event.at_us.saturating_sub(STALL_RECOVERY_US);
        if fault.detail.contains(KEPT_LEADERSHIP)
            && let Some(begin) = bounds.only_fault(from_us, event.at_us)
        {
            findings.add([index], format!("{}: the node {KEPT_LEADERSHIP}", begin.detail));
        }
    }
}

/// The nearest-rank percentile of a sorted slice, or 0 if it is empty.
pub fn percentile(sorted: &[u64], percent: usize) -> u64 {
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(index).copied().unwrap_or(0)
}

/// The arrival at which an occurrence's lateness is measured.
struct FirstArrival<'a, 'h> {
    /// When the measurement starts: the due time, or later in the cases listed at the top.
    start_us: u64,
    /// The time until which the receiver may still have been handling the previous occurrence.
    blocked_until_us: u64,
    arrival: &'a Arrival<'h>,
}

impl FirstArrival<'_, '_> {
    fn late_us(&self) -> u64 {
        self.arrival.at_us.saturating_sub(self.start_us)
    }

    /// The time from which a lateness limit counts.
    fn ready_us(&self) -> u64 {
        self.start_us.max(self.blocked_until_us)
    }
}

/// For each occurrence, the first arrival of any attempt.
fn earliest_arrivals<'a, 'h>(
    history: &History,
    task: &'a TaskHistory<'h>,
    limits: &Limits,
) -> Vec<FirstArrival<'a, 'h>> {
    let mut firsts: BTreeMap<u64, &Arrival<'h>> = BTreeMap::new();
    for arrival in &task.deliveries {
        firsts.entry(arrival.delivery.occurrence).or_insert(arrival);
    }
    with_start_times(history, task, limits, firsts)
}

/// For each occurrence, the first arrival of its first attempt, or of a retry if that was lost.
fn first_attempts<'a, 'h>(
    history: &History,
    task: &'a TaskHistory<'h>,
    limits: &Limits,
    recovered_us: u64,
) -> Vec<FirstArrival<'a, 'h>> {
    let mut firsts: BTreeMap<u64, &Arrival<'h>> = BTreeMap::new();
    let mut retries: BTreeMap<u64, &Arrival<'h>> = BTreeMap::new();
    for arrival in &task.deliveries {
        let (occurrence, attempt) = arrival.cursor();
        if attempt == 1 {
            firsts.entry(occurrence).or_insert(arrival);
        } else {
            retries.entry(occurrence).or_insert(arrival);
        }
    }
    // Measure a retry in place of a lost first attempt only if the occurrence was due after
    // recovery. Before recovery, a fault may have dropped the first attempt.
    let is_due_after_recovery =
        |arrival: &Arrival<'_>| history.since_start_us(arrival.delivery.due_ms) >= recovered_us;
    for (occurrence, arrival) in retries {
        if is_due_after_recovery(arrival) && !arrival.delivery.datagram {
            firsts.entry(occurrence).or_insert(arrival);
        }
    }
    with_start_times(history, task, limits, firsts)
}

/// Determines from when the lateness of each arrival in `firsts` is measured. The keys are
/// occurrences.
fn with_start_times<'a, 'h>(
    history: &History,
    task: &TaskHistory<'h>,
    limits: &Limits,
    firsts: BTreeMap<u64, &'a Arrival<'h>>,
) -> Vec<FirstArrival<'a, 'h>> {
    let mut last_arrivals: BTreeMap<u64, u64> = BTreeMap::new();
    for arrival in &task.deliveries {
        last_arrivals.insert(arrival.delivery.occurrence, arrival.at_us);
    }
    let mut acknowledgements: BTreeMap<u32, Option<u64>> = BTreeMap::new();
    let resumed_us = task.resumes.last().and_then(|resume| resume.ended_us());
    let mut first_arrivals = Vec::with_capacity(firsts.len());
    for (occurrence, arrival) in firsts {
        let version = arrival.delivery.version;
        // Skip versions whose registration or edit was never acknowledged.
        let Some(acknowledged_us) = *acknowledgements
            .entry(version)
            .or_insert_with(|| version_acknowledged_us(task, version))
        else {
            continue;
        };
        let due_us = history.since_start_us(arrival.delivery.due_ms);
        let previous_us =
            last_arrivals.range(..occurrence).next_back().map(|(_, last_us)| *last_us);
        let waited_until_us = previous_us.max(resumed_us).unwrap_or(0).min(arrival.at_us);
        let start_us = due_us.max(acknowledged_us).max(waited_until_us);
        let blocked_until_us =
            previous_us.map_or(0, |previous_us| previous_us + limits.response_us);
        first_arrivals.push(FirstArrival { start_us, blocked_until_us, arrival });
    }
    first_arrivals
}

/// When the registration or edit that created this version was acknowledged.
fn version_acknowledged_us(task: &TaskHistory<'_>, version: u32) -> Option<u64> {
    if version == FIRST_VERSION {
        return task.acknowledged().map(|acknowledged| acknowledged.at_us);
    }
    let edit = task
        .edits
        .iter()
        .find(|edit| edit.version == version && edit.acknowledged_due_ms().is_some())?;
    edit.operation.ended_us()
}

#[cfg(test)]
mod tests {
    use boomerang_core::Missed;

    use super::*;
    use crate::check::fixtures::*;
    use crate::history::{CallResult, Completion, Delivery, FaultStage};

    /// A fault that is healed at second 5, so the cluster must have recovered by second 15.
    fn with_healed_fault() -> HistoryBuilder {
        HistoryBuilder::new().fault(2_000, FaultStage::Begin).healed(5_000)
    }

    #[test]
    fn on_time_deliveries_pass() {
        let verdict = with_healed_fault()
            .acknowledged(0, one_shot(1, 1_000))
            .delivered(1_001, delivery(1, 1_000))
            .acknowledged(0, one_shot(2, 20_000))
            .delivered(20_002, delivery(2, 20_000))
            .passes(check);
        for count in [
            ("before", 1),
            ("before_max_us", 1_000),
            ("after", 1),
            ("after_p99_us", 2_000),
            ("during", 0),
        ] {
            assert!(verdict.counts.contains(&count), "{:?}", verdict.counts);
        }
    }

    #[test]
    fn detects_late_delivery_after_recovery() {
        with_healed_fault()
            .acknowledged(0, one_shot(1, 20_000))
            .delivered(20_501, delivery(1, 20_000))
            .fails(check, "501000 us late");
        let late = HistoryBuilder::new()
            .acknowledged(0, one_shot(1, 20_000))
            .delivered(20_501, delivery(1, 20_000));
        late.fails(check, "501000 us late");
    }

    #[test]
    fn lateness_during_faults_is_only_measured() {
        let verdict = with_healed_fault()
            .acknowledged(0, one_shot(1, 3_000))
            .delivered(14_000, delivery(1, 3_000))
            .passes(check);
        assert!(verdict.counts.contains(&("during_max_us", 11_000_000)), "{:?}", verdict.counts);
        let never_healed = HistoryBuilder::new()
            .fault(2_000, FaultStage::Begin)
            .acknowledged(0, one_shot(1, 20_000));
        never_healed.delivered(30_000, delivery(1, 20_000)).passes(check);
    }

    /// `fault` lasts from second 30 to second 55, and a task is due at second 31.
    fn task_during(fault: &str) -> HistoryBuilder {
        HistoryBuilder::new()
            .named_fault(fault, 30_000, FaultStage::Begin)
            .named_fault(fault, 55_000, FaultStage::End)
            .acknowledged(0, one_shot(1, 31_000))
    }

    #[test]
    fn hung_disk_and_lost_egress_have_bounds() {
        for (fault, bound_ms) in
            [("hung-disk", 5_000), ("egress-drop", 15_000), ("egress-reject", 15_000)]
        {
            let late_by = |ms: u64| task_during(fault).delivered(31_000 + ms, delivery(1, 31_000));
            assert_eq!(late_by(bound_ms).passes(check).count("bounded"), 1);
            late_by(bound_ms + 1).fails(check, &format!("{fault} allows only {bound_ms}000 us"));
            let relaxed = Limits { late_us: 30_000_000, ..LIMITS };
            assert!(check(&late_by(bound_ms + 1).history(), &relaxed).holds());
        }
    }

    #[test]
    fn hung_node_must_step_down_unless_another_fault_was_recent() {
        let kept_leadership = || {
            let (fault, detail) = ("hung-disk".to_owned(), KEPT_LEADERSHIP.to_owned());
            let end = crate::history::FaultEvent { fault, stage: FaultStage::End, detail };
            HistoryBuilder::new()
                .named_fault("hung-disk", 90_000, FaultStage::Begin)
                .event(100_000, EventType::Fault(end))
        };
        let with_kill =
            |end| kept_leadership().fault(20_000, FaultStage::Begin).fault(end, FaultStage::End);
        with_kill(29_999).fails(check, KEPT_LEADERSHIP);
        with_kill(30_000).passes(check);
    }

    #[test]
    fn bound_applies_to_first_arrival_of_any_attempt() {
        let retry = || Delivery { attempt: 3, ..delivery(1, 31_000) };
        task_during("egress-drop").delivered(56_000, retry()).fails(check, "25000000 us late");
        // TCP retransmits the first attempt once the fault has ended.
        task_during("egress-drop")
            .delivered(36_000, retry())
            .delivered(56_000, delivery(1, 31_000))
            .passes(check);
        let datagram = || Delivery { datagram: true, ..retry() };
        task_during("egress-drop").delivered(56_000, datagram()).passes(check);
        task_during("hung-disk").delivered(56_000, datagram()).fails(check, "25000000 us late");
    }

    #[test]
    fn attempt_that_was_cancelled_in_flight_has_no_egress_bound() {
        let cancelled_at = |at_ms: u64| {
            let too_late = CallResult::CancelledTooLate { occurrence: 0, attempt: 1 };
            task_during("egress-drop")
                .cancel(at_ms, at_ms + 1, 1, Completion::Ok(too_late))
                .delivered(56_000, delivery(1, 31_000))
        };
        cancelled_at(31_010).passes(check);
        cancelled_at(47_000).fails(check, "25000000 us late");
    }

    #[test]
    fn bound_applies_only_if_no_other_fault_can_delay_the_task() {
        let late = || task_during("hung-disk").delivered(56_000, delivery(1, 31_000));
        let with_kill =
            |begin, end| late().fault(begin, FaultStage::Begin).fault(end, FaultStage::End);
        // The recovery time is 10 s, and a fault may start 2 s before its event.
        with_kill(10_000, 21_000).passes(check);
        with_kill(38_000, 40_000).passes(check);
        late().fault(32_000, FaultStage::Note).passes(check);
        with_kill(10_000, 20_999).fails(check, "hung-disk allows only");
        with_kill(38_001, 40_000).fails(check, "hung-disk allows only");
    }

    #[test]
    fn retry_is_not_late() {
        let retry = Delivery { attempt: 2, ..delivery(1, 20_000) };
        let after_first_attempt = with_healed_fault()
            .acknowledged(0, one_shot(1, 20_000))
            .delivered(20_001, delivery(1, 20_000));
        after_first_attempt.delivered(25_000, retry).passes(check);
    }

    #[test]
    fn lost_first_attempt_after_recovery_is_late() {
        let second = |due_at| Delivery { attempt: 2, ..delivery(1, due_at) };
        let task_due_at = |due_at| with_healed_fault().acknowledged(0, one_shot(1, due_at));
        task_due_at(20_000)
            .delivered(20_900, second(20_000))
            .fails(check, "900000 us late, and its first attempt never arrived");
        // The loss goes unreported if the retry arrives in time.
        task_due_at(20_000).delivered(20_400, second(20_000)).passes(check);
        // A first attempt may be lost if it was due before recovery, or if it is a datagram.
        task_due_at(14_000).delivered(20_900, second(14_000)).passes(check);
        let packet = Delivery { datagram: true, ..second(20_000) };
        task_due_at(20_000).delivered(20_900, packet).passes(check);
        // The first attempt does arrive, although after the second.
        task_due_at(20_000)
            .delivered(20_300, second(20_000))
            .delivered(20_400, delivery(1, 20_000))
            .passes(check);
    }

    #[test]
    fn past_due_time_is_measured_from_acknowledgement() {
        let overdue = || {
            with_healed_fault().register(30_000, 30_400, one_shot(1, 20_000), registered(1, 20_000))
        };
        overdue().delivered(30_500, delivery(1, 20_000)).passes(check);
        overdue().delivered(30_950, delivery(1, 20_000)).fails(check, "550000 us late");
        let second = Delivery { version: 2, ..delivery(1, 20_000) };
        with_healed_fault()
            .acknowledged(0, one_shot(1, 60_000))
            .edit(
                30_000,
                30_010,
                1,
                20_000,
                2,
                Completion::Ok(CallResult::Edited { due_ms: due(20_000) }),
            )
            .delivered(30_020, second)
            .passes(check);
    }

    #[test]
    fn occurrence_may_wait_for_previous_one() {
        let task = || {
            with_healed_fault().acknowledged(0, recurring(1, 20_000, 1_000, Missed::All { max: 9 }))
        };
        let retry = Delivery { attempt: 2, ..delivery(1, 20_000) };
        let waits = || task().occurrence(20_000, 1, 0, 20_000).delivered(22_500, retry.clone());
        waits().occurrence(22_510, 1, 1, 21_000).passes(check);
        // Allow for the receiver's response time.
        waits().occurrence(23_200, 1, 1, 21_000).passes(check);
        waits().occurrence(23_300, 1, 1, 21_000).fails(check, "800000 us late");
    }

    #[test]
    fn percentile_uses_nearest_rank() {
        let samples: Vec<u64> = (1..=200).collect();
        assert_eq!([50, 99, 100].map(|percent| percentile(&samples, percent)), [100, 198, 200]);
        assert_eq!(percentile(&[], 50), 0);
        assert_eq!(percentile(&[7], 1), 7);
    }
}
