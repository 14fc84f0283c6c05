//! Delivery statistics: counts, lateness, duplicates and early arrivals.
//!
//! A delivery is a duplicate if its occurrence was already delivered with the same or a later
//! attempt, or with the same or a higher fencing token. If the earlier delivery had a higher token,
//! the duplicate is also stale. A dead-letter copy is tracked separately from the deliveries of its
//! occurrence.
//!
//! The caller limits how many occurrences are tracked. The oldest are evicted first, and a
//! duplicate of an evicted occurrence counts as new.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use hdrhistogram::Histogram;
use serde::Serialize;

use super::Received;
use boomerang_core::{Fence, ItemId};

/// Lateness above one hour is recorded as one hour.
const LATENESS_US_MAX: u64 = 3_600_000_000;

/// Precision of the percentiles.
const SIGNIFICANT_DIGITS: u8 = 3;

/// Task ID, occurrence, and whether the delivery is a dead-letter copy.
type Key = (ItemId, u64, bool);

/// How a delivery relates to earlier deliveries of the same occurrence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryKind {
    /// The first delivery of the occurrence, or a retry.
    New,
    /// This attempt, a later one, or one with the same fencing token was already delivered.
    Duplicate,
    /// A delivery with a higher fencing token arrived earlier. This one is from a former leader, or
    /// was reordered in transit.
    Stale,
}

/// Running delivery statistics.
#[derive(Debug)]
pub struct Tally {
    occurrences: HashMap<Key, HighestSeen>,
    /// The keys of `occurrences`, oldest first.
    order: VecDeque<Key>,
    occurrences_max: usize,
    deliveries: u64,
    fired: u64,
    duplicates: u64,
    stale: u64,
    early: u64,
    lateness_us: Histogram<u64>,
}

#[derive(Debug)]
struct HighestSeen {
    attempt: u32,
    fence: Fence,
}

/// A snapshot of a [`Tally`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TallySummary {
    /// All deliveries, including duplicates.
    pub deliveries: u64,
    /// Occurrences delivered at least once.
    pub fired: u64,
    /// Deliveries whose attempt number or fencing token was not higher than that of every earlier
    /// delivery of the occurrence.
    pub duplicates: u64,
    /// Duplicates that arrived after a delivery with a higher fencing token.
    pub stale: u64,
    /// Deliveries that arrived before their due time.
    pub early: u64,
    /// Lateness of the first delivery of each occurrence. Early deliveries count as 0.
    pub lateness_us: Percentiles,
}

/// Summary of a distribution, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Percentiles {
    /// Median.
    pub p50: u64,
    /// 90th percentile.
    pub p90: u64,
    /// 99th percentile.
    pub p99: u64,
    /// 99.9th percentile.
    pub p999: u64,
    /// Maximum.
    pub max: u64,
}

impl Percentiles {
    /// All values are 0 if the histogram is empty.
    pub fn from_histogram(histogram: &Histogram<u64>) -> Self {
        let at = |quantile| histogram.value_at_quantile(quantile);
        Self { p50: at(0.5), p90: at(0.9), p99: at(0.99), p999: at(0.999), max: histogram.max() }
    }
}

impl Tally {
    /// Tracks the newest `occurrences_max` occurrences, at about 100 bytes each.
    pub fn new(occurrences_max: usize) -> Self {
        Self {
            occurrences: HashMap::new(),
            order: VecDeque::new(),
            occurrences_max: occurrences_max.max(1),
            deliveries: 0,
            fired: 0,
            duplicates: 0,
            stale: 0,
            early: 0,
            lateness_us: Histogram::new_with_max(LATENESS_US_MAX, SIGNIFICANT_DIGITS)
                .expect("constants in range"),
        }
    }

    /// Records and classifies a delivery.
    pub fn record(&mut self, received: &Received) -> DeliveryKind {
        self.deliveries += 1;
        let lateness_us = received.lateness_us();
        if lateness_us.is_some_and(|lateness_us| lateness_us < 0) {
            self.early += 1;
        }
        let key = (received.task_id, received.occurrence, received.dead_letter.is_some());
        let attempt = received.attempt;
        let fence = received.fence;
        match self.occurrences.entry(key) {
            Entry::Occupied(mut entry) => {
                let seen = entry.get_mut();
                let kind = if fence < seen.fence {
                    DeliveryKind::Stale
                } else if attempt > seen.attempt && fence > seen.fence {
                    DeliveryKind::New
                } else {
                    DeliveryKind::Duplicate
                };
                *seen = HighestSeen {
                    attempt: attempt.max(seen.attempt),
                    fence: fence.max(seen.fence),
                };
                self.duplicates += u64::from(kind != DeliveryKind::New);
                self.stale += u64::from(kind == DeliveryKind::Stale);
                kind
            }
            Entry::Vacant(entry) => {
                entry.insert(HighestSeen { attempt, fence });
                self.order.push_back(key);
                let is_occurrence = received.dead_letter.is_none();
                self.fired += u64::from(is_occurrence);
                if let Some(lateness_us) = lateness_us.filter(|_| is_occurrence) {
                    self.lateness_us.saturating_record(u64::try_from(lateness_us).unwrap_or(0));
                }
                if self.order.len() > self.occurrences_max
                    && let Some(oldest) = self.order.pop_front()
                {
                    self.occurrences.remove(&oldest);
                }
                DeliveryKind::New
            }
        }
    }

    /// Number of deliveries, including duplicates.
    pub fn deliveries(&self) -> u64 {
        self.deliveries
    }

    /// Returns the statistics so far.
    pub fn summary(&self) -> TallySummary {
        TallySummary {
            deliveries: self.deliveries,
            fired: self.fired,
            duplicates: self.duplicates,
            stale: self.stale,
            early: self.early,
            lateness_us: Percentiles::from_histogram(&self.lateness_us),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use bytes::Bytes;

    use super::*;
    use crate::DeadLetterCopy;
    use boomerang_client::fake::task_id;
    use boomerang_core::Protocol;

    fn received(
        task: u64,
        occurrence: u64,
        attempt: u32,
        fence: (u64, u64),
        arrived_us: u64,
    ) -> Received {
        Received {
            task_id: task_id(task),
            client_id: String::new(),
            protocol: Protocol::Tcp,
            name: String::new(),
            payload: Bytes::new(),
            headers: None,
            occurrence,
            attempt,
            due_ms: 1_000,
            fence: Fence { term: fence.0, seq: fence.1 },
            dead_letter: None,
            http: None,
            request_id: 1,
            from: "127.0.0.1:1".parse().unwrap(),
            arrived_at: UNIX_EPOCH + Duration::from_micros(arrived_us),
        }
    }

    #[test]
    fn duplicates_are_distinguished_from_retries() {
        let mut tally = Tally::new(100);
        let copy = DeadLetterCopy { id: String::new(), attempts: 2, error: String::new() };
        let copy = Received { dead_letter: Some(copy), ..received(1, 0, 1, (0, 0), 1_000_200) };
        for (case, delivery, kind) in [
            ("first", received(1, 0, 1, (1, 1), 1_000_100), DeliveryKind::New),
            ("retry", received(1, 0, 2, (1, 2), 2_000_000), DeliveryKind::New),
            ("repeated attempt", received(1, 0, 2, (1, 2), 2_000_000), DeliveryKind::Duplicate),
            (
                "same attempt from a new leader",
                received(1, 0, 2, (2, 1), 2_000_000),
                DeliveryKind::Duplicate,
            ),
            ("stale fence", received(1, 0, 3, (1, 9), 2_000_000), DeliveryKind::Stale),
            ("dead-letter copy", copy, DeliveryKind::New),
            ("next occurrence", received(1, 1, 1, (1, 3), 1_000_300), DeliveryKind::New),
            ("early", received(2, 0, 1, (1, 4), 999_000), DeliveryKind::New),
        ] {
            assert_eq!(tally.record(&delivery), kind, "{case}");
        }
        let summary = tally.summary();
        assert_eq!(
            (summary.deliveries, summary.fired, summary.duplicates, summary.early),
            (8, 3, 3, 1)
        );
        assert_eq!(summary.stale, 1);
        assert_eq!(
            (summary.lateness_us.p50, summary.lateness_us.max),
            (100, 300),
            "retries must not count as lateness"
        );
    }

    #[test]
    fn memory_is_bounded() {
        let mut tally = Tally::new(2);
        for task in [1, 2, 3, 3] {
            tally.record(&received(task, 0, 1, (1, task), 1_000_000));
        }
        assert_eq!(tally.occurrences.len(), 2);
        assert_eq!(tally.summary().duplicates, 1);
        let kind = tally.record(&received(1, 0, 1, (1, 1), 1_000_000));
        assert_eq!(kind, DeliveryKind::New, "an evicted occurrence should count as new");
    }

    #[test]
    fn empty_tally_is_all_zeros() {
        let summary = Tally::new(1).summary();
        assert_eq!((summary.fired, summary.lateness_us.p50, summary.lateness_us.max), (0, 0, 0));
    }
}
