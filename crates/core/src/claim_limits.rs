//! Decides whether a queue or a concurrency key allows another claim.
//!
//! The state machine enforces the decision, so it holds across a failover. The leader uses the same
//! rule to choose jobs, and to explain why a job waits.
//!
//! A queue is split into *partitions*, which each enforce their own limits. A *round* is one batch
//! of claims that the leader chooses and commits. A *turn* is the time at which a claim would be
//! made if claims were exactly evenly spaced.
//!
//! A rate limit has two parts. The *pace* spaces claims evenly, except for a burst that covers the
//! time between two rounds of claims. A record of the last period's claims keeps those bursts from
//! exceeding the limit.

use serde::{Deserialize, Serialize};

use super::InstantMs;

/// Claims that are closer together than this may come in bursts, because each claim would otherwise
/// need its own log entry.
const BURST_BELOW_US: u64 = 100_000;
/// The length of such a burst, unless fewer than [`BURSTS_PER_PERIOD_MIN`] would fit in a period.
const BURST_US: u64 = 20_000;
const BURSTS_PER_PERIOD_MIN: u64 = 50;
/// If commits are slow, a burst covers this many rounds, so that it can make up for a late one.
const BURST_ROUNDS: u64 = 3;
/// The claims within this fraction of a period share an entry of [`RateUsage::recent`].
const ENTRIES_PER_PERIOD: u64 = 50;
/// A claim that lies this far in the future was made before a clock repair, and is ignored.
const FUTURE_CLAIM_MS: u64 = 60_000;
/// A partition may use its turn for this fraction of the period, and for at least [`BURST_US`].
const TURN_PERIOD_DIVISOR: u64 = 20;
/// A turn is extended to this, but to at most twice that fraction, if dividing the limit among the
/// partitions leaves a large remainder. A claim can use that remainder only during its turn.
const LONG_TURN_US: u64 = 100_000;

/// The limits of a partition or of a concurrency key. A limit of 0 means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimLimits {
    /// Maximum number of running jobs.
    pub concurrency: u32,
    /// No interval of `rate_period_ms` has more claims than this.
    pub rate_limit: u32,
    /// Length of the rate limit period, in milliseconds.
    pub rate_period_ms: u64,
    /// While set, nothing is claimed.
    pub paused: bool,
    /// Set if the rate limit is shared with other partitions.
    pub share: Option<RateShare>,
    /// How long the leader's recent rounds of claims took to commit. It affects only the pace.
    pub round_ms: u64,
}

/// Partitions share a rate limit without communicating: the clock divides time into evenly spaced
/// turns, which they take in rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateShare {
    /// This partition's position in the rotation.
    pub number: u8,
    /// The number of partitions. Not 0.
    pub partitions: u8,
}

/// What a partition or a concurrency key has used of its rate limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateUsage {
    /// When the last claim would have been made if claims were exactly evenly spaced, in
    /// microseconds. 0 if there was none.
    last_turn_us: u64,
    /// The claims of the last period, oldest first: when the last one of each group was made, and
    /// their number.
    recent: Vec<(InstantMs, u32)>,
}

/// What a partition or a concurrency key has used of its [`ClaimLimits`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimUsage {
    /// Number of running jobs.
    pub running: u64,
    /// The claims that count against the rate limit.
    pub rate: RateUsage,
}

/// Why no job may be claimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Block {
    /// The queue or key is paused.
    Paused,
    /// This many jobs are running, which is the limit.
    Concurrency(u32),
    /// The rate limit allows the next claim at this time.
    RateLimit(InstantMs),
    /// A worker has blocked the key until this time.
    Released(InstantMs),
}

impl Block {
    /// When the block ends, if time alone ends it.
    pub fn until_ms(self) -> Option<InstantMs> {
        match self {
            Self::RateLimit(until_ms) | Self::Released(until_ms) => Some(until_ms),
            Self::Paused | Self::Concurrency(_) => None,
        }
    }
}

impl RateUsage {
    /// `None` if there was no claim, or if it was made before a clock repair.
    fn last_turn_us(&self, now_ms: InstantMs) -> Option<u64> {
        Some(self.last_turn_us).filter(|us| (1..(now_ms + FUTURE_CLAIM_MS) * 1_000).contains(us))
    }

    /// An upper bound on the time of the `n`th latest claim, counted from 1, in microseconds.
    fn nth_latest_us(&self, n: u64, now_ms: InstantMs) -> Option<u64> {
        let mut claims = 0;
        let mut valid = self.recent.iter().filter(|(at_ms, _)| *at_ms < now_ms + FUTURE_CLAIM_MS);
        let found = valid.rfind(|(_, count)| {
            claims += u64::from(*count);
            claims >= n
        });
        found.map(|(at_ms, _)| at_ms * 1_000)
    }

    fn record(&mut self, period_ms: u64, now_ms: InstantMs) {
        self.recent
            .retain(|(at_ms, _)| now_ms < at_ms + period_ms && *at_ms < now_ms + FUTURE_CLAIM_MS);
        let group = |at_ms: InstantMs| at_ms / period_ms.div_ceil(ENTRIES_PER_PERIOD).max(1);
        // Only a change of the period can fill the record.
        let is_full = self.recent.len() as u64 > ENTRIES_PER_PERIOD;
        match self.recent.last_mut() {
            Some((at_ms, count)) if is_full || group(*at_ms) >= group(now_ms) => {
                *at_ms = now_ms.max(*at_ms);
                *count = count.saturating_add(1);
            }
            _ => self.recent.push((now_ms, 1)),
        }
    }
}

/// The next claim under a rate limit. Both times are in microseconds.
struct Turn {
    /// Its time if claims were exactly evenly spaced.
    even_us: u64,
    /// The earliest time at which it is allowed.
    earliest_us: u64,
}

/// One partition's turns under a shared rate limit. All times are in microseconds.
struct Rotation {
    /// How long a turn can be used after it starts.
    turn_length_us: u64,
    /// The time from one of this partition's turns to its next.
    cycle_us: u64,
    /// The start of its turn within each cycle.
    phase_us: u64,
}

impl Rotation {
    fn new(share: RateShare, limit: u64, period_us: u64) -> Self {
        let partitions = u64::from(share.partitions);
        let mut turn_length_us = (period_us / TURN_PERIOD_DIVISOR).max(BURST_US);
        let has_large_remainder = (limit % partitions) * TURN_PERIOD_DIVISOR > limit;
        if has_large_remainder {
            let long_turn_us = LONG_TURN_US.min(2 * period_us / TURN_PERIOD_DIVISOR);
            turn_length_us = turn_length_us.max(long_turn_us);
        }
        // With this spacing, no period overlaps more than `limit` turns of all partitions.
        let spacing_us = (period_us + turn_length_us).div_ceil(limit);
        Self {
            turn_length_us,
            cycle_us: spacing_us * partitions,
            phase_us: spacing_us * u64::from(share.number),
        }
    }

    /// The start of the first turn that starts after `after_us`.
    fn turn_after(&self, after_us: u64) -> u64 {
        let cycles = (after_us + 1).saturating_sub(self.phase_us).div_ceil(self.cycle_us);
        self.phase_us + cycles * self.cycle_us
    }

    /// The start of the first turn that has not ended at `at_us`.
    fn open_turn(&self, at_us: u64) -> u64 {
        self.turn_after(at_us.saturating_sub(self.turn_length_us))
    }
}

impl ClaimLimits {
    /// Returns `None` if a job may be claimed now.
    pub fn block(&self, usage: &ClaimUsage, now_ms: InstantMs) -> Option<Block> {
        if self.paused {
            return Some(Block::Paused);
        }
        if self.concurrency > 0 && usage.running >= u64::from(self.concurrency) {
            return Some(Block::Concurrency(self.concurrency));
        }
        let until_ms = self.next_turn(&usage.rate, now_ms)?.earliest_us.div_ceil(1_000);
        (until_ms > now_ms).then_some(Block::RateLimit(until_ms))
    }

    /// Counts one claim against the rate limit.
    pub fn count_claim(&self, usage: &mut RateUsage, now_ms: InstantMs) {
        match self.next_turn(usage, now_ms) {
            Some(turn) => {
                usage.last_turn_us = turn.even_us;
                usage.record(self.rate_period_ms, now_ms);
            }
            None => *usage = RateUsage::default(),
        }
    }

    /// `None` if there is no rate limit.
    fn next_turn(&self, usage: &RateUsage, now_ms: InstantMs) -> Option<Turn> {
        (self.rate_limit > 0).then(|| match self.share {
            Some(share) => self.next_shared_turn(share, usage, now_ms),
            None => self.next_own_turn(usage, now_ms),
        })
    }

    /// The burst that slow commits need. 0 if they are fast.
    fn rounds_us(&self) -> u64 {
        Some(BURST_ROUNDS * self.round_ms * 1_000).filter(|us| *us > BURST_US).unwrap_or(0)
    }

    fn next_own_turn(&self, usage: &RateUsage, now_ms: InstantMs) -> Turn {
        let limit = u64::from(self.rate_limit);
        let period_us = self.rate_period_ms * 1_000;
        let burst_us = match period_us / limit {
            BURST_BELOW_US.. => 0,
            _ => BURST_US.min(period_us / BURSTS_PER_PERIOD_MIN),
        };
        // A longer spacing spreads over the period what a short burst, or the rounding in the
        // record, would otherwise cost in one pause.
        let rounding_us =
            if limit > ENTRIES_PER_PERIOD { period_us / ENTRIES_PER_PERIOD } else { 0 };
        let spacing_us = (period_us + burst_us.max(rounding_us)).div_ceil(limit);
        let even_us = usage.last_turn_us(now_ms).map_or(0, |last_us| last_us + spacing_us);
        let paced_us = even_us.saturating_sub(burst_us.max(self.rounds_us()));
        let within_limit_us =
            usage.nth_latest_us(limit, now_ms).map_or(0, |at_us| at_us + period_us);
        Turn { even_us: even_us.max(now_ms * 1_000), earliest_us: paced_us.max(within_limit_us) }
    }

    /// Each interval of one period is assigned `rate_limit` consecutive turns, beginning with the
    /// first that has not ended at its start. A partition makes no more claims in the interval than
    /// it has turns among those, which is its `quota`, or that and one *extra* turn.
    fn next_shared_turn(&self, share: RateShare, usage: &RateUsage, now_ms: InstantMs) -> Turn {
        let limit = u64::from(self.rate_limit);
        let period_us = self.rate_period_ms * 1_000;
        let rotation = Rotation::new(share, limit, period_us);
        let quota = limit / u64::from(share.partitions);

        // The pace: take the first turn that has neither ended nor been used.
        let last_us = usage.last_turn_us(now_ms).unwrap_or(0);
        let even_us = rotation.open_turn(now_ms * 1_000).max(rotation.turn_after(last_us));

        // No period may have more than `quota + 1` claims.
        let within_limit_us =
            usage.nth_latest_us(quota + 1, now_ms).map_or(0, |at_us| at_us + period_us);
        if quota == 0 {
            // Every claim is an extra one, and must wait for its turn.
            return Turn { even_us, earliest_us: even_us.max(within_limit_us) };
        }

        // After `quota` claims, wait for the extra turn, or until the oldest is a period old.
        let within_quota_us = usage.nth_latest_us(quota, now_ms).map_or(0, |oldest_us| {
            let extra_turn_us = rotation.open_turn(oldest_us) + quota * rotation.cycle_us;
            extra_turn_us.min(oldest_us + period_us)
        });
        let paced_us = even_us.saturating_sub(self.rounds_us());
        Turn { even_us, earliest_us: paced_us.max(within_quota_us).max(within_limit_us) }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use rand::RngExt;
    use rand::rngs::StdRng;

    use super::*;

    const PERIODS: u64 = 40;

    /// In milliseconds: how long a claim waits for its timestamp, and then for its commit.
    type Commits = (RangeInclusive<u64>, RangeInclusive<u64>);

    fn per_second(rate_limit: u32) -> ClaimLimits {
        ClaimLimits { rate_limit, rate_period_ms: 1_000, ..Default::default() }
    }

    /// Counts as many claims as are allowed, up to `wanted`, and returns their number.
    fn claim(limits: ClaimLimits, usage: &mut ClaimUsage, now_ms: u64, wanted: usize) -> usize {
        let mut count = 0;
        while count < wanted && limits.block(usage, now_ms).is_none() {
            limits.count_claim(&mut usage.rate, now_ms);
            count += 1;
        }
        assert!(usage.rate.recent.len() as u64 <= ENTRIES_PER_PERIOD + 1, "{usage:?}");
        count
    }

    /// The sorted times of the claims in a queue whose partitions claim all that they may.
    fn claims(
        limits: ClaimLimits,
        partitions: u8,
        commits: &Commits,
        rng: &mut StdRng,
    ) -> Vec<u64> {
        let start_ms = rng.random_range(1_000_000..2_000_000);
        let mut times = Vec::new();
        for number in 0..partitions {
            let share = (partitions > 1).then_some(RateShare { number, partitions });
            let mut limits = ClaimLimits { share, ..limits };
            let mut usage = ClaimUsage::default();
            let mut now_ms = start_ms;
            while now_ms < start_ms + PERIODS * limits.rate_period_ms {
                if let Some(until_ms) = limits.block(&usage, now_ms).and_then(Block::until_ms) {
                    now_ms = until_ms;
                    continue;
                }
                let chosen = claim(limits, &mut usage.clone(), now_ms, usize::MAX);
                let claim_ms = now_ms + rng.random_range(commits.0.clone());
                let accepted = claim(limits, &mut usage, claim_ms, chosen);
                times.extend(std::iter::repeat_n(claim_ms, accepted));
                let end_ms = claim_ms + rng.random_range(commits.1.clone());
                limits.round_ms = (end_ms - now_ms).max(limits.round_ms * 3 / 4);
                now_ms = end_ms;
            }
        }
        times.sort_unstable();
        times
    }

    #[test]
    fn no_period_exceeds_the_limit() {
        for seed in boomerang_testkit::seed::rounds(300) {
            let rng = &mut seed.rng();
            let mut up_to = |bits: u32| {
                let max = 1_u16 << rng.random_range(0..=bits);
                rng.random_range(1..=max)
            };
            let rate_limit = up_to(8).into();
            let rate_period_ms = up_to(12).into();
            let partitions = u8::try_from(up_to(5)).unwrap();
            let commits = (0..=up_to(10).into(), 1..=up_to(10).into());
            let limits = ClaimLimits { rate_limit, rate_period_ms, ..Default::default() };
            let times = claims(limits, partitions, &commits, rng);
            let limit = rate_limit as usize;
            let shortest = times.windows(limit + 1).map(|run| run[limit] - run[0]).min();
            assert!(
                shortest.is_none_or(|shortest| shortest >= rate_period_ms),
                "{limits:?}, {partitions} partitions, {commits:?}: {shortest:?} ms"
            );
        }
    }

    #[test]
    fn rate_is_near_the_limit_whatever_a_commit_takes() {
        let rng = &mut boomerang_testkit::seed::one().rng();
        // The commits, and the lowest percentage for one partition and for several.
        for (commits, alone, shared) in [
            ((0..=0, 1..=3), 97, 90),
            ((0..=30, 30..=35), 95, 90),
            ((0..=0, 80..=200), 93, 88),
            ((0..=70, 70..=90), 90, 87),
            ((10..=100, 70..=100), 89, 84),
        ] {
            for rate_limit in [1, 7, 10, 50, 100, 1_000] {
                for partitions in [1, 2, 3, 8, 32] {
                    let times = claims(per_second(rate_limit), partitions, &commits, rng);
                    let percent = times.len() as u64 * 100 / (PERIODS * u64::from(rate_limit));
                    assert!(
                        percent >= if partitions == 1 { alone } else { shared },
                        "{percent}% of {rate_limit}, {partitions} partitions, {commits:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn pace_is_even_if_commits_are_fast() {
        let rng = &mut boomerang_testkit::seed::one().rng();
        for (rate_limit, rate_period_ms, partitions) in
            [(2, 1_000, 1), (100, 1_000, 1), (1_000, 1_000, 1), (600, 60_000, 1), (100, 1_000, 8)]
        {
            let limits = ClaimLimits { rate_limit, rate_period_ms, ..Default::default() };
            let times = claims(limits, partitions, &(0..=0, 1..=3), rng);
            let spacing_ms = rate_period_ms / u64::from(rate_limit);
            let longest = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
            assert!(longest <= spacing_ms + 25, "{limits:?}: a pause of {longest} ms");
            let tenth = (rate_limit as usize).div_ceil(10);
            let shortest = times.windows(tenth + 1).map(|run| run[tenth] - run[0]).min().unwrap();
            assert!(shortest + 50 >= rate_period_ms / 10, "{limits:?}: a tenth in {shortest} ms");
        }
    }

    #[test]
    fn raised_limit_and_rewound_clock_apply_at_once() {
        let daily = ClaimLimits { rate_period_ms: 86_400_000, ..per_second(1) };
        let mut usage = ClaimUsage::default();
        daily.count_claim(&mut usage.rate, 1_000_000);
        assert_eq!(daily.block(&usage, 1_001_000), Some(Block::RateLimit(87_400_000)));
        assert_eq!(per_second(1).block(&usage, 1_001_000), None);
        assert_eq!(daily.block(&usage, 5), None);
    }
}
