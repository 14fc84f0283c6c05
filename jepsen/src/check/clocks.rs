//! Determines when clocks were skewed during a test run, and how early a delivery may arrive at
//! those times.
//!
//! A node dispatches a task once its own clock or the shard's time reaches the due time. The
//! shard's time is the latest leader timestamp in the shard's Raft log. So the tolerance depends
//! only on whether clocks are skewed when the delivery arrives. Skew at registration does not
//! matter: a skewed clock turns a relative delay into an inaccurate due time, but that due time is
//! then fixed, and correct clocks honor it.
//!
//! A fast clock can push the shard's time ahead. The shard's time never decreases, so tasks can
//! still fire early after the fault has ended. This stops when the correct clocks catch up: if the
//! shard's time is 1 s ahead, they need 1 s. That is far less than [`CONVERGENCE_US`].
//!
//! Clocks count as skewed from the start of a clock fault until they have converged after its end.
//! If injecting or removing the fault failed, they count as skewed until all faults are healed.

use super::Limits;
use super::tasks::FAULT_ONSET_US;
use crate::history::{EventType, FaultEvent, FaultStage, History};

/// The faults that skew clocks. See `fault::clock`.
const CLOCK_FAULTS: [&str; 2] = ["clock", "clock-wild"];
/// Upper bound on the time that clocks need to converge after a fault ends.
///
/// A clock with small skew slews (adjusts gradually) at a rate of 10%, so correcting 300 ms takes 3
/// s. A clock with large skew is correct as soon as its node restarts. However, it may have pushed
/// the shard's time ahead before the cluster detected the skew, and the correct clocks must then
/// catch up.
const CONVERGENCE_US: u64 = 10_000_000;

/// The time ranges during which clocks may be skewed. Ranges are inclusive, sorted and disjoint.
pub(super) struct ClockSkew {
    windows: Vec<(u64, u64)>,
}

impl ClockSkew {
    pub fn from_history(history: &History) -> Self {
        let mut clocks = Self { windows: Vec::new() };
        // While clocks are skewed: the start of the skew and the number of active clock faults.
        let mut ongoing: Option<(u64, u64)> = None;
        for event in &history.events {
            match &event.kind {
                EventType::Fault(note) if CLOCK_FAULTS.contains(&note.fault.as_str()) => {
                    let (since_us, active_faults) =
                        ongoing.unwrap_or((event.at_us.saturating_sub(FAULT_ONSET_US), 0));
                    let active_faults = if may_start_skew(note) {
                        active_faults + 1
                    } else {
                        u64::saturating_sub(active_faults, u64::from(ends_skew(note)))
                    };
                    ongoing = (active_faults > 0).then_some((since_us, active_faults));
                    if active_faults == 0 && ends_skew(note) {
                        clocks.add(since_us, event.at_us + CONVERGENCE_US);
                    }
                }
                EventType::Healed => {
                    if let Some((since_us, _)) = ongoing.take() {
                        clocks.add(since_us, event.at_us + CONVERGENCE_US);
                    }
                }
                _ => {}
            }
        }
        if let Some((since_us, _)) = ongoing {
            clocks.add(since_us, u64::MAX);
        }
        clocks
    }

    fn add(&mut self, from_us: u64, to_us: u64) {
        match self.windows.last_mut() {
            Some((_, last_us)) if *last_us >= from_us => *last_us = to_us.max(*last_us),
            _ => self.windows.push((from_us, to_us)),
        }
    }

    /// How early a delivery that arrives at `at_us` may be.
    pub fn early_us(&self, limits: &Limits, at_us: u64) -> u64 {
        self.early_between_us(limits, at_us, at_us)
    }

    /// How long before `due_us` the cluster may already treat a task as due.
    pub fn early_before_us(&self, limits: &Limits, due_us: u64) -> u64 {
        self.early_between_us(limits, due_us.saturating_sub(limits.early_during_skew_us), due_us)
    }

    /// The largest value of [`Self::early_us`] at any time from `from_us` to `to_us`.
    pub fn early_between_us(&self, limits: &Limits, from_us: u64, to_us: u64) -> u64 {
        let next = self.windows.partition_point(|(_, last_us)| *last_us < from_us);
        let is_skewed = self.windows.get(next).is_some_and(|(first_us, _)| *first_us <= to_us);
        if is_skewed { limits.early_us.max(limits.early_during_skew_us) } else { limits.early_us }
    }
}

/// Whether this event may have skewed a clock. A failed injection may have been partly applied; a
/// skipped one was not.
fn may_start_skew(note: &FaultEvent) -> bool {
    match note.stage {
        FaultStage::Begin => true,
        FaultStage::Note => note.detail.starts_with("could not be done"),
        FaultStage::End => false,
    }
}

/// Whether this event definitely corrected a clock.
fn ends_skew(note: &FaultEvent) -> bool {
    note.stage == FaultStage::End && !note.detail.starts_with("failed to finish")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::fixtures::*;

    fn windows(history: HistoryBuilder) -> Vec<(u64, u64)> {
        let ms = |us: u64| if us == u64::MAX { us } else { us / 1000 };
        ClockSkew::from_history(&history.history())
            .windows
            .into_iter()
            .map(|(from, to)| (ms(from), ms(to)))
            .collect()
    }

    fn fault_event(fault: &str, stage: FaultStage, detail: &str) -> EventType {
        EventType::Fault(FaultEvent { fault: fault.to_owned(), stage, detail: detail.to_owned() })
    }

    fn skewed_from(at: u64) -> HistoryBuilder {
        HistoryBuilder::new()
            .event(at, fault_event("clock", FaultStage::Begin, "machine 1 by 100 ms"))
    }

    #[test]
    fn skew_lasts_from_fault_start_until_convergence() {
        let single_fault =
            || skewed_from(20_000).event(30_000, fault_event("clock", FaultStage::End, "right"));
        assert_eq!(windows(single_fault()), [(18_000, 40_000)]);
        // Other kinds of fault and skipped injections do not count as skew.
        let with_other_faults = single_fault()
            .fault(60_000, FaultStage::Begin)
            .event(70_000, fault_event("clock", FaultStage::Note, "not done: none"));
        assert_eq!(windows(with_other_faults), [(18_000, 40_000)]);
        let with_second_fault =
            single_fault().event(50_000, fault_event("clock-wild", FaultStage::Begin, "node 1"));
        assert_eq!(windows(with_second_fault), [(18_000, 40_000), (48_000, u64::MAX)]);
    }

    #[test]
    fn overlapping_faults_end_with_the_last() {
        let overlapping = skewed_from(20_000)
            .event(21_000, fault_event("clock-wild", FaultStage::Begin, "node 1"))
            .event(30_000, fault_event("clock", FaultStage::End, "right"))
            .event(50_000, fault_event("clock-wild", FaultStage::End, "right"));
        assert_eq!(windows(overlapping), [(18_000, 60_000)]);
    }

    #[test]
    fn skew_lasts_until_healed_if_injection_or_removal_fails() {
        let failed_removal = skewed_from(20_000).event(
            30_000,
            fault_event("clock", FaultStage::End, "failed to finish: no such machine"),
        );
        assert_eq!(windows(failed_removal.healed(90_000)), [(18_000, 100_000)]);
        let failed_injection = HistoryBuilder::new().event(
            20_000,
            fault_event("clock-wild", FaultStage::Note, "could not be done: no response"),
        );
        assert_eq!(windows(failed_injection.healed(90_000)), [(18_000, 100_000)]);
    }

    #[test]
    fn early_tolerance_depends_on_arrival_time() {
        let clocks = ClockSkew::from_history(
            &skewed_from(20_000)
                .event(30_000, fault_event("clock", FaultStage::End, "right"))
                .history(),
        );
        let limits = Limits { early_us: 7, early_during_skew_us: 1_000_000, ..LIMITS };
        for (at_us, early_us) in
            [(17_999_999, 7), (18_000_000, 1_000_000), (40_000_000, 1_000_000), (40_000_001, 7)]
        {
            assert_eq!(clocks.early_us(&limits, at_us), early_us, "at {at_us}");
        }
        assert_eq!(clocks.early_before_us(&limits, 41_000_000), 1_000_000);
        assert_eq!(clocks.early_before_us(&limits, 41_000_001), 7);
        // Skew never lowers the baseline tolerance.
        assert_eq!(
            clocks.early_us(&Limits { early_us: 2_000_000, ..limits }, 20_000_000),
            2_000_000
        );
    }
}
