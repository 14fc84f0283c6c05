//! The recent history of a queue's partition: its backlog and activity per interval.

use boomerang_core::{InstantMs, JobState};
use serde::{Deserialize, Serialize};

use super::jobs::PartitionRow;

/// The resolution and length of a history.
#[derive(Debug, Clone, Copy)]
pub struct HistoryPeriod {
    pub interval_ms: u64,
    pub points: usize,
}

impl HistoryPeriod {
    pub const HOUR: Self = Self { interval_ms: 60_000, points: 60 };
    pub const DAY: Self = Self { interval_ms: 900_000, points: 96 };

    /// The start of the interval that contains `at_ms`.
    pub fn interval_start(self, at_ms: InstantMs) -> InstantMs {
        at_ms - at_ms % self.interval_ms
    }

    /// Appends a point to `points`. It absorbs the point of the same interval, and any later ones,
    /// which exist only after a clock repair.
    fn append(self, points: &mut Vec<QueuePoint>, mut point: QueuePoint) {
        point.at_ms = self.interval_start(point.at_ms);
        while let Some(absorbed) = points.pop_if(|last| last.at_ms >= point.at_ms) {
            point.activity.add(absorbed.activity);
        }
        if points.len() == self.points {
            points.remove(0);
        }
        points.push(point);
    }
}

/// Counts of a partition's job events within an interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueActivity {
    pub submitted: u64,
    /// Number of claims.
    pub started: u64,
    pub succeeded: u64,
    pub failed: u64,
    pub failed_attempts: u64,
    /// The time from due to claimed, summed over the claims.
    pub wait_ms: u64,
}

impl QueueActivity {
    fn add(&mut self, other: Self) {
        self.submitted += other.submitted;
        self.started += other.started;
        self.succeeded += other.succeeded;
        self.failed += other.failed;
        self.failed_attempts += other.failed_attempts;
        self.wait_ms = self.wait_ms.saturating_add(other.wait_ms);
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    pub due: u64,
    /// Includes the due jobs.
    pub pending: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuePoint {
    /// The start of the interval.
    pub at_ms: InstantMs,
    /// The last one that was recorded in the interval.
    pub backlog: Backlog,
    pub activity: QueueActivity,
}

/// The latest points of each period, oldest first. An interval in which nothing changed has no
/// point.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueHistoryRow {
    pub hour: Vec<QueuePoint>,
    pub day: Vec<QueuePoint>,
}

impl QueueHistoryRow {
    /// Moves the partition's activity into the points for `at_ms`, and records its backlog there.
    pub fn record(&mut self, partition: &mut PartitionRow, at_ms: InstantMs, due: u64) {
        let backlog = partition.backlog(due);
        partition.recorded_backlog = backlog;
        let point =
            QueuePoint { at_ms, backlog, activity: std::mem::take(&mut partition.activity) };
        HistoryPeriod::HOUR.append(&mut self.hour, point);
        HistoryPeriod::DAY.append(&mut self.day, point);
    }

    /// Records the partition's activity in the minute in which it happened.
    pub fn record_past_activity(&mut self, partition: &mut PartitionRow, now_ms: InstantMs) {
        let at_ms = partition.activity_ms.min(now_ms);
        let due = partition.estimated_due();
        self.record(partition, at_ms, due);
    }
}

impl PartitionRow {
    /// Whether [`Self::activity`] belongs to a minute other than the current one.
    pub fn has_past_activity(&self, now_ms: InstantMs) -> bool {
        let minute = |at_ms| HistoryPeriod::HOUR.interval_start(at_ms);
        minute(self.activity_ms) != minute(now_ms) && self.activity != QueueActivity::default()
    }

    /// The last recorded number of due jobs, corrected by the counters. Exact if no job is delayed.
    pub fn estimated_due(&self) -> u64 {
        self.recorded_backlog.due.clamp(self.undelayed, self.undelayed + self.delayed)
    }

    /// `due` may have been counted before some jobs were claimed.
    pub fn backlog(&self, due: u64) -> Backlog {
        let pending = self.counts[JobState::Waiting as usize];
        Backlog { due: due.min(pending), pending }
    }
}
