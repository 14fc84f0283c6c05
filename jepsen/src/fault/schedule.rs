//! Generates the fault schedule as a pure function of a seed and the allowed fault kinds.
//!
//! Faults come in rounds, each followed by a quiet period. A round has one fault or several
//! overlapping ones, of which at most one is hard (makes a machine unavailable); the others are
//! soft. Hard and soft kinds are drawn from two shuffled decks, so every kind in a deck occurs once
//! before any repeats. Kinds that cause a loss of quorum are rare: most shuffles leave them out.
//!
//! A fault with a lateness bound ([`FaultKind::lateness_max`]) outlasts that bound, so that a
//! cluster that merely waits for the fault to end exceeds it. If such a fault is alone in its
//! round, it starts only after the recovery time of the previous round, because the bound does not
//! apply before then. A fault with an availability bound waits likewise, but not in a schedule of
//! only hard faults, so that a short test run still has several faults.
//!
//! A round lasts until all its faults have ended. That depends on how long nodes take to restart,
//! so times are relative to the start of the round.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::{FaultKind, RECOVERY_US};

/// One fault of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannedFault {
    pub kind: FaultKind,
    /// Delay from the start of the round.
    pub delay: Duration,
    /// Minimum duration. Ending the fault can take additional time.
    pub duration: Duration,
    /// Seeds the fault's own random choices, such as its target.
    pub seed: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Round {
    pub faults: Vec<PlannedFault>,
    pub quiet_period: Duration,
}

/// An endless iterator over rounds.
#[derive(Debug)]
pub struct Schedule {
    rng: StdRng,
    hard: Deck,
    soft: Deck,
    is_first_round: bool,
}

#[derive(Debug)]
struct Deck {
    kinds: Vec<FaultKind>,
    remaining: Vec<FaultKind>,
}

/// A rare kind is included in one of this many decks, on average.
const RARE_DECK_RATIO: u32 = 3;
const QUIET_PERIOD_MS: std::ops::RangeInclusive<u64> = 1_000..=6_000;
const DURATION_MS: std::ops::RangeInclusive<u64> = 1_500..=15_000;
/// How much longer than its lateness bound a fault lasts.
const BEYOND_BOUND_MS: std::ops::RangeInclusive<u64> = 4_000..=10_000;
/// Start delay of each fault in a round with several faults. Soft faults can therefore start before
/// or during the hard one.
const DELAY_MS: std::ops::RangeInclusive<u64> = 0..=6_000;

impl Schedule {
    /// The order of `kinds` does not affect the schedule.
    pub fn new(seed: u64, kinds: &[FaultKind]) -> Self {
        let mut kinds = kinds.to_vec();
        kinds.sort_unstable();
        kinds.dedup();
        let (hard, soft) = kinds.into_iter().partition(|kind| kind.is_hard());
        Self {
            rng: StdRng::seed_from_u64(seed),
            hard: Deck::new(hard),
            soft: Deck::new(soft),
            is_first_round: true,
        }
    }

    fn round(&mut self) -> Option<Round> {
        // 40% of rounds have one hard fault, 20% have one soft fault, and 40% have a hard fault
        // plus one or two soft ones.
        let (mut has_hard, mut soft_count) = match self.rng.random_range(0..10) {
            0..4 => (true, 0),
            4..6 => (false, 1),
            _ => (true, self.rng.random_range(1..=2)),
        };
        // If only hard or only soft kinds are allowed, every round uses those.
        has_hard |= self.soft.is_empty();
        soft_count = soft_count.max(usize::from(self.hard.is_empty()));
        let mut kinds: Vec<FaultKind> =
            has_hard.then(|| self.hard.draw(&mut self.rng)).flatten().into_iter().collect();
        for _ in 0..soft_count {
            let drawn = self.soft.draw(&mut self.rng);
            let allowed = drawn.filter(|soft| kinds.iter().all(|kind| kind.allows(*soft)));
            kinds.extend(allowed);
        }
        let is_only_fault = kinds.len() < 2;
        let faults: Vec<PlannedFault> =
            kinds.into_iter().map(|kind| self.plan_fault(kind, is_only_fault)).collect();
        let quiet_period = self.random_duration(QUIET_PERIOD_MS);
        (!faults.is_empty()).then_some(Round { faults, quiet_period })
    }

    fn plan_fault(&mut self, kind: FaultKind, is_only_fault: bool) -> PlannedFault {
        let delay = self.random_duration(DELAY_MS);
        let bound = kind.lateness_max();
        let needs_recovery =
            bound.is_some() || (kind.has_availability_bound() && !self.soft.is_empty());
        let delay = if !is_only_fault {
            delay
        } else if needs_recovery && !self.is_first_round {
            Duration::from_micros(RECOVERY_US)
        } else {
            Duration::ZERO
        };
        let duration = match bound {
            Some(bound) => bound + self.random_duration(BEYOND_BOUND_MS),
            // It has many phases to interrupt, one per round.
            None if kind == FaultKind::Rebalance => self.random_duration(DURATION_MS) / 4,
            None => self.random_duration(DURATION_MS),
        };
        PlannedFault { kind, delay, duration, seed: self.rng.random() }
    }

    fn random_duration(&mut self, range: std::ops::RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }
}

impl Iterator for Schedule {
    type Item = Round;

    /// Returns `None` only if no fault kinds are allowed.
    fn next(&mut self) -> Option<Round> {
        if self.hard.is_empty() && self.soft.is_empty() {
            return None;
        }
        loop {
            if let Some(round) = self.round() {
                self.is_first_round = false;
                return Some(round);
            }
        }
    }
}

impl Deck {
    fn new(kinds: Vec<FaultKind>) -> Self {
        Self { kinds, remaining: Vec::new() }
    }

    fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    fn draw(&mut self, rng: &mut StdRng) -> Option<FaultKind> {
        if self.remaining.is_empty() {
            let with_rare = rng.random_ratio(1, RARE_DECK_RATIO);
            let only_rare = self.kinds.iter().all(|kind| is_rare(*kind));
            self.remaining = self
                .kinds
                .iter()
                .copied()
                .filter(|kind| with_rare || only_rare || !is_rare(*kind))
                .collect();
            self.remaining.shuffle(rng);
        }
        self.remaining.pop()
    }
}

/// Faults that cause a loss of quorum should not dominate a test run.
fn is_rare(kind: FaultKind) -> bool {
    matches!(kind, FaultKind::Majority | FaultKind::Blackout)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn same_seed_gives_same_rounds() {
        let rounds = |seed| Schedule::new(seed, &FaultKind::ALL).take(200).collect::<Vec<_>>();
        assert_eq!(rounds(7), rounds(7));
        assert_ne!(rounds(7), rounds(8));
        let mut other_order = FaultKind::ALL.to_vec();
        other_order.reverse();
        assert_eq!(Schedule::new(7, &other_order).take(200).collect::<Vec<_>>(), rounds(7));
    }

    #[test]
    fn rounds_cover_all_kinds_with_at_most_one_hard_fault() {
        let mut counts = BTreeMap::<FaultKind, u32>::new();
        let mut mixed_rounds = 0;
        let mut single_rounds = 0;
        for round in Schedule::new(1, &FaultKind::ALL).take(1_000) {
            assert!(
                round.faults.iter().filter(|fault| fault.kind.is_hard()).count() <= 1,
                "{round:?}"
            );
            let mut kinds: Vec<FaultKind> = round.faults.iter().map(|fault| fault.kind).collect();
            kinds.sort_unstable();
            kinds.dedup();
            assert_eq!(kinds.len(), round.faults.len(), "a round must not repeat a kind");
            *(if kinds.len() > 1 { &mut mixed_rounds } else { &mut single_rounds }) += 1;
            kinds.into_iter().for_each(|kind| *counts.entry(kind).or_insert(0) += 1);
        }
        assert_eq!(counts.len(), FaultKind::ALL.len(), "{counts:?}");
        assert!(
            mixed_rounds > 200 && single_rounds > 200,
            "{mixed_rounds} mixed, {single_rounds} single"
        );
        let kill_count = counts[&FaultKind::Kill];
        assert!(counts[&FaultKind::Majority] * 2 < kill_count, "{counts:?}");
        assert!(
            counts[&FaultKind::Wipe].abs_diff(kill_count) <= 1,
            "common kinds must be equally frequent: {counts:?}"
        );
    }

    #[test]
    fn faults_that_destroy_state_never_overlap() {
        assert!(FaultKind::ALL.iter().all(|kind| kind.is_hard() || !kind.destroys_state()));
    }

    #[test]
    fn foreign_volume_never_overlaps_with_etcd_faults() {
        let kinds = [FaultKind::ForeignVolume, FaultKind::EtcdKill, FaultKind::EtcdCut];
        for round in Schedule::new(3, &kinds).take(100) {
            assert_eq!(round.faults.len(), 1, "{round:?}");
        }
    }

    #[test]
    fn bounded_fault_outlasts_its_bound_and_waits_for_recovery() {
        for kind in [FaultKind::HungDisk, FaultKind::EgressDrop, FaultKind::EgressReject] {
            let faults: Vec<PlannedFault> =
                Schedule::new(3, &[kind]).take(20).flat_map(|round| round.faults).collect();
            assert!(faults.iter().all(|fault| fault.duration > kind.lateness_max().unwrap()));
            assert_eq!(faults[0].delay, Duration::ZERO);
            let recovery_time = Duration::from_micros(RECOVERY_US);
            assert!(faults[1..].iter().all(|fault| fault.delay == recovery_time), "{faults:?}");
        }
    }

    #[test]
    fn lone_kill_waits_for_recovery_unless_all_faults_are_hard() {
        let delay = |kinds: &[FaultKind]| {
            let mut rounds = Schedule::new(3, kinds).skip(1).map(|round| round.faults);
            let is_lone_kill =
                |faults: &Vec<PlannedFault>| faults.len() == 1 && faults[0].kind == FaultKind::Kill;
            rounds.find(is_lone_kill).unwrap()[0].delay
        };
        assert_eq!(delay(&[FaultKind::Kill]), Duration::ZERO);
        assert_eq!(delay(&[FaultKind::Kill, FaultKind::Slow]), Duration::from_micros(RECOVERY_US));
    }

    #[test]
    fn schedule_uses_only_allowed_kinds() {
        for kind in FaultKind::ALL {
            assert!(
                Schedule::new(3, &[kind])
                    .take(20)
                    .all(|round| round.faults.iter().all(|fault| fault.kind == kind))
            );
        }
        assert_eq!(Schedule::new(3, &[]).next(), None);
    }
}
