//! Compares acknowledged tasks with deliveries to find lost, early and duplicate ones, and to
//! measure lateness.
//!
//! The comparison runs after the measurement, because a delivery can arrive before its registration
//! response. During the measurement, the receiver only appends 48 bytes per delivery under a rarely
//! contended lock.

use std::collections::{HashMap, HashSet};
use std::time::UNIX_EPOCH;

use boomerang_core::locks::Mutex;
use hdrhistogram::Histogram;

use boomerang_core::{Due, Fence, InstantMs, ItemId};
use boomerang_receiver::{Percentiles, Received};

/// Largest duration that a histogram records (one hour). Larger values are clamped.
const DURATION_US_MAX: u64 = 3_600_000_000;

/// Number of slices that a test run is split into, to show changes in throughput.
const SLICES: usize = 10;

/// Precision of the percentiles.
const SIGNIFICANT_DIGITS: u8 = 3;

/// Creates a histogram for durations in microseconds.
pub(super) fn histogram() -> Histogram<u64> {
    Histogram::new_with_max(DURATION_US_MAX, SIGNIFICANT_DIGITS).expect("constants in range")
}

/// Assigns a due time to each task number.
#[derive(Debug, Clone, Copy)]
pub(super) enum DueTimes {
    /// Each task is due this many milliseconds after its registration.
    In(u64),
    /// Evenly spaced over `spread_ms`, starting at `first_ms`. If `spread_ms` is 0, all are due at
    /// once.
    Spread { first_ms: InstantMs, spread_ms: u64, tasks: u64 },
}

impl DueTimes {
    pub fn due(&self, number: u64) -> Due {
        match *self {
            DueTimes::In(delay_ms) => Due::In(delay_ms),
            DueTimes::Spread { first_ms, spread_ms, tasks } => {
                let offset = u128::from(spread_ms) * u128::from(number) / u128::from(tasks.max(1));
                Due::At(first_ms + u64::try_from(offset).unwrap_or(u64::MAX))
            }
        }
    }
}

/// The fields of a delivery that the checks need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Arrival {
    pub task_id: ItemId,
    pub occurrence: u64,
    pub fence: Fence,
    pub arrived_us: u64,
}

/// All deliveries, in order of arrival.
#[derive(Debug)]
pub(super) struct Arrivals(Mutex<Vec<Arrival>>);

impl Arrivals {
    /// Preallocates space for `expected` deliveries.
    pub fn with_capacity(expected: u64) -> Self {
        Self(Mutex::new(Vec::with_capacity(usize::try_from(expected).unwrap_or(0))))
    }

    pub fn record(&self, received: &Received) {
        let since_epoch = received.arrived_at.duration_since(UNIX_EPOCH).unwrap_or_default();
        let arrival = Arrival {
            task_id: received.task_id,
            occurrence: received.occurrence,
            fence: received.fence,
            arrived_us: u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX),
        };
        self.push(arrival);
    }

    pub fn push(&self, arrival: Arrival) {
        self.0.lock().push(arrival);
    }

    pub fn len(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns a copy of the deliveries from index `offset` onward.
    pub fn since(&self, offset: usize) -> Vec<Arrival> {
        self.0.lock()[offset..].to_vec()
    }

    pub fn compare(&self, acknowledged: &[(ItemId, InstantMs)]) -> DeliveryStats {
        // Compare a copy, so that the lock does not block the receiver.
        DeliveryStats::for_tasks(acknowledged, &self.since(0))
    }
}

/// Result of comparing the expected occurrences with the deliveries.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DeliveryStats {
    /// Occurrences delivered at least once.
    pub fired: u64,
    /// Acknowledged but never delivered.
    pub lost: Vec<ItemId>,
    /// Deliveries that arrived before the due time that the node returned.
    pub early: u64,
    /// Largest amount by which a delivery was early.
    pub early_us_max: u64,
    /// Repeated deliveries. A retry also counts as a duplicate: the receiver accepts every attempt,
    /// so no retry should be needed.
    pub duplicates: u64,
    /// Duplicates whose fencing token is not larger than the largest one already seen for the
    /// occurrence. A receiver that checks tokens would reject them. Excludes unknown tasks.
    pub duplicates_not_larger: u64,
    /// Duplicates whose fencing token equals the largest one already seen for the occurrence. A
    /// leader must never issue a token twice.
    pub duplicates_same_fence: u64,
    /// Deliveries of unknown tasks or occurrences. For example, a task is unknown if its
    /// registration got no response.
    pub unexpected: u64,
    /// Time from each occurrence's due time to its first delivery. An early delivery counts as 0.
    pub lateness_us: Percentiles,
    /// Earliest and latest arrival time, ignoring duplicates, in Unix microseconds.
    pub first_us: u64,
    pub last_us: u64,
}

struct OccurrenceState {
    due_ms: InstantMs,
    /// The largest fencing token so far. `None` before the first delivery.
    fence: Option<Fence>,
}

impl DeliveryStats {
    fn for_tasks(acknowledged: &[(ItemId, InstantMs)], arrivals: &[Arrival]) -> Self {
        // Fast path: with no deliveries, every task counts as lost. Building a hash map of millions
        // of tasks to find that out would take seconds.
        if arrivals.is_empty() {
            let lost = acknowledged.iter().map(|(id, _)| *id).collect();
            return Self { lost, ..Self::for_occurrences(std::iter::empty(), arrivals) };
        }
        Self::for_occurrences(acknowledged.iter().map(|(id, due_ms)| ((*id, 0), *due_ms)), arrivals)
    }

    /// `expected` yields `((task ID, occurrence number), due time)` for each occurrence.
    fn for_occurrences(
        expected: impl Iterator<Item = ((ItemId, u64), InstantMs)> + Clone,
        arrivals: &[Arrival],
    ) -> Self {
        let mut tasks: HashMap<_, _> = expected
            .clone()
            .map(|(key, due_ms)| (key, OccurrenceState { due_ms, fence: None }))
            .collect();
        let mut lateness = histogram();
        let mut early = 0;
        let mut early_us_max = 0;
        let mut duplicates = 0;
        let mut unexpected = 0;
        let mut unexpected_seen = HashSet::new();
        let mut duplicates_not_larger = 0;
        let mut duplicates_same_fence = 0;
        let mut fired = 0;
        let mut first_us = u64::MAX;
        let mut last_us = 0;
        for arrival in arrivals {
            let Some(state) = tasks.get_mut(&(arrival.task_id, arrival.occurrence)) else {
                unexpected += 1;
                duplicates +=
                    u64::from(!unexpected_seen.insert((arrival.task_id, arrival.occurrence)));
                continue;
            };
            let due_us = state.due_ms.saturating_mul(1000);
            if arrival.arrived_us < due_us {
                early += 1;
                early_us_max = early_us_max.max(due_us - arrival.arrived_us);
            }
            match state.fence {
                None => {
                    fired += 1;
                    first_us = first_us.min(arrival.arrived_us);
                    last_us = last_us.max(arrival.arrived_us);
                    lateness.saturating_record(arrival.arrived_us.saturating_sub(due_us));
                }
                Some(fence) => {
                    duplicates += 1;
                    duplicates_not_larger += u64::from(arrival.fence <= fence);
                    duplicates_same_fence += u64::from(arrival.fence == fence);
                }
            }
            state.fence = state.fence.max(Some(arrival.fence));
        }
        Self {
            fired,
            lost: expected
                .filter(|(key, _)| tasks[key].fence.is_none())
                .map(|((id, _), _)| id)
                .collect(),
            early,
            early_us_max,
            duplicates,
            duplicates_not_larger,
            duplicates_same_fence,
            unexpected,
            lateness_us: Percentiles::from_histogram(&lateness),
            first_us: first_us.min(last_us),
            last_us,
        }
    }

    /// Delivery rate between the first and the last delivery.
    pub fn per_second(&self) -> f64 {
        // The first delivery marks the start of the interval, so it is not counted.
        rate(self.fired.saturating_sub(1), self.last_us - self.first_us)
    }
}

/// Converts `count` events in `duration_us` microseconds to a rate per second, rounded to one
/// decimal.
#[allow(clippy::cast_precision_loss, reason = "a rate does not need 16 digits of precision")]
pub(super) fn rate(count: u64, duration_us: u64) -> f64 {
    rounded(count as f64 * 1e6 / duration_us.max(1) as f64, 1)
}

/// Sorts the event times, splits them into tenths, and returns the events per second in each tenth.
/// Times count from the start of the measurement. The result is empty if there are fewer than ten
/// events.
pub(super) fn slices(mut times_us: Vec<u64>) -> Vec<f64> {
    times_us.sort_unstable();
    let total = times_us.len();
    if total < SLICES {
        return Vec::new();
    }
    let mut start_index = 0;
    let mut start_us = 0;
    let slice = |number: usize| {
        let end_index = total * number / SLICES;
        let end_us = times_us[end_index - 1];
        let count = end_index - start_index;
        let duration_us = end_us - start_us;
        start_index = end_index;
        start_us = end_us;
        rate(count as u64, duration_us)
    };
    (1..=SLICES).map(slice).collect()
}

pub(super) fn rounded(number: f64, decimals: i32) -> f64 {
    let unit = 10f64.powi(decimals);
    (number * unit).round() / unit
}

#[cfg(test)]
mod tests {
    use super::*;
    use boomerang_client::fake::task_id;

    const DUE_MS: u64 = 1_000;

    fn arrival(task: u64, fence: (u64, u64), arrived_us: u64) -> Arrival {
        Arrival {
            task_id: task_id(task),
            occurrence: 0,
            fence: Fence { term: fence.0, seq: fence.1 },
            arrived_us,
        }
    }

    fn acknowledged(tasks: impl IntoIterator<Item = u64>) -> Vec<(ItemId, InstantMs)> {
        tasks.into_iter().map(|task| (task_id(task), DUE_MS)).collect()
    }

    #[test]
    fn due_times_are_spread_evenly_within_range() {
        let spread = DueTimes::Spread { first_ms: 100, spread_ms: 10, tasks: 4 };
        let due_times: Vec<Due> = (0..4).map(|number| spread.due(number)).collect();
        assert_eq!(due_times, [100, 102, 105, 107].map(Due::At));
        let dense = DueTimes::Spread { first_ms: 0, spread_ms: 10, tasks: 1_000_000 };
        assert_eq!((dense.due(0), dense.due(999_999)), (Due::At(0), Due::At(9)));
        let burst = DueTimes::Spread { first_ms: 7, spread_ms: 0, tasks: 3 };
        assert_eq!((burst.due(0), burst.due(2)), (Due::At(7), Due::At(7)));
        assert_eq!(DueTimes::In(5).due(9), Due::In(5));
    }

    #[test]
    fn classifies_lost_early_and_duplicate_deliveries() {
        let arrivals = [
            arrival(1, (1, 1), 1_000_400),
            // Two duplicates: a retry with a new fencing token, and an exact copy.
            arrival(2, (1, 2), 1_000_600),
            arrival(2, (1, 3), 1_900_000),
            arrival(2, (1, 3), 1_900_001),
            // An old leader's fencing token arrives after a new leader's.
            arrival(3, (2, 1), 1_000_800),
            arrival(3, (1, 9), 1_000_900),
            arrival(4, (1, 4), 999_990),
            // An unknown task, and an unexpected occurrence of a known task.
            arrival(9, (1, 5), 1_000_000),
            Arrival { occurrence: 1, ..arrival(1, (1, 6), 1_000_000) },
            arrival(9, (1, 7), 1_000_000),
        ];
        let stats = DeliveryStats::for_tasks(&acknowledged(1..=5), &arrivals);
        assert_eq!(stats.lost, [task_id(5)]);
        assert_eq!((stats.fired, stats.unexpected), (4, 3));
        assert_eq!((stats.early, stats.early_us_max), (1, 10));
        assert_eq!((stats.duplicates, stats.duplicates_not_larger), (4, 2));
        assert_eq!(stats.duplicates_same_fence, 1);
        assert_eq!(
            (stats.first_us, stats.last_us),
            (999_990, 1_000_800),
            "duplicates should not extend the interval"
        );
        assert_eq!(
            (stats.lateness_us.p50, stats.lateness_us.max),
            (400, 800),
            "duplicates should not count toward lateness"
        );
    }

    #[test]
    fn all_tasks_are_lost_without_deliveries() {
        let stats = DeliveryStats::for_tasks(&acknowledged(1..=2), &[]);
        assert_eq!((stats.fired, stats.lost.len(), stats.per_second()), (0, 2, 0.0));
    }

    #[test]
    fn slices_give_rate_per_tenth() {
        // 90 events 1 ms apart, then 10 events 10 ms apart. The input order does not matter.
        let times_us = (1..=90).map(|n| n * 1_000).chain((1..=10).map(|n| 90_000 + n * 10_000));
        let mut expected = vec![1_000.0; 9];
        expected.push(100.0);
        assert_eq!(slices(times_us.rev().collect()), expected);
        assert_eq!(
            slices((0..9).collect()),
            [0.0; 0],
            "fewer than ten events should give no slices"
        );
        // All events have the same time, as when one response acknowledges all tasks.
        assert_eq!(slices(vec![1_000_000; 20])[..2], [2.0, 2e6]);
    }

    #[test]
    fn rate_spans_first_to_last_delivery() {
        let arrivals: Vec<Arrival> =
            (0..11).map(|n| arrival(n, (1, n), 2_000_000 + n * 1_000)).collect();
        assert_eq!(DeliveryStats::for_tasks(&acknowledged(0..11), &arrivals).per_second(), 1_000.0);
        assert_eq!(rate(3, 0), 3e6, "a zero duration should count as one microsecond");
        assert_eq!(rate(1, 3_000_000), 0.3);
    }
}
