//! Decides how much of the applied Raft log to retain, so that a replica that was briefly offline
//! can catch up from the log instead of a snapshot.
//!
//! Entries are retained for a fixed time. If the logs of all groups on the node exceed the size
//! limit, the oldest entries across all groups are purged first. Age and size are tracked per
//! *segment*, a range of consecutive entries that expires as a unit.
//!
//! Entries that every member has applied expire much sooner; see [`APPLIED_RETENTION`].

use std::collections::VecDeque;
use std::time::Duration;

use boomerang_base::flags::{defaults, duration, mebibytes};
use tokio::time::Instant;

/// A segment is closed once it reaches this size.
const SEGMENT_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// A segment is closed once it reaches this age.
const SEGMENT_AGE_MAX: Duration = Duration::from_secs(5);

/// How long entries are retained if every member has applied them. A member can apply an entry
/// just before syncing it, and would need it again after a power loss.
pub(crate) const APPLIED_RETENTION: Duration = Duration::from_secs(30);

/// Retention limits for the logs of all groups on a node combined.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct LogRetention {
    /// How long a node may be offline and still catch up from the log instead of a snapshot; at
    /// most 6h
    #[arg(long = "raft-log-retention", value_name = "DURATION")]
    #[arg(env = "BOOMERANG_RAFT_LOG_RETENTION")]
    #[arg(default_value = "10m", value_parser = duration("0s", "6h"))]
    pub time: Duration,
    // Counts the encoded entries. Their files can take up to twice as much.
    /// Size limit of the retained Raft log, in MiB. A larger log is purged before
    /// --raft-log-retention has passed. The limit is four times as high while a node is catching up
    #[arg(long = "raft-log-retention-size", value_name = "MIB")]
    #[arg(env = "BOOMERANG_RAFT_LOG_RETENTION_SIZE")]
    #[arg(default_value = "1024", value_parser = mebibytes::<u64>(0, 1 << 40))]
    pub bytes: u64,
}

impl Default for LogRetention {
    fn default() -> Self {
        defaults()
    }
}

impl LogRetention {
    /// Returns the age at which segments are purged. This is `self.time`, or less if the logs
    /// exceed the size limit. `segments` lists the age and the size in bytes of every segment.
    pub fn age_max(&self, mut segments: Vec<(Duration, u64)>) -> Duration {
        segments.sort_unstable();
        let mut bytes = 0;
        let first_over_limit = segments.into_iter().find(|(_, size)| {
            bytes += size;
            bytes > self.bytes
        });
        first_over_limit.map_or(self.time, |(age, _)| age.min(self.time))
    }
}

#[derive(Debug)]
struct Segment {
    /// Index of the last entry.
    last: u64,
    bytes: u64,
    /// When the first entry was appended.
    started_at: Instant,
}

/// The segments of one group's log, oldest first. If entries were written before the node started,
/// their age is estimated from the leader timestamps that they contain.
#[derive(Debug, Default)]
pub struct LogSegments(VecDeque<Segment>);

impl LogSegments {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records that entries up to index `last` were appended.
    pub fn append(&mut self, last: u64, bytes: u64, now: Instant) {
        let open_segment = self.0.back_mut().filter(|segment| {
            segment.bytes < SEGMENT_BYTES_MAX && now < segment.started_at + SEGMENT_AGE_MAX
        });
        if let Some(segment) = open_segment {
            segment.last = last;
            segment.bytes += bytes;
        } else {
            self.0.push_back(Segment { last, bytes, started_at: now });
        }
    }

    /// Records that the entries after index `last` were truncated.
    pub fn truncate(&mut self, last: u64) {
        while self.0.len() > 1 && self.0[self.0.len() - 2].last >= last {
            self.0.pop_back();
        }
        if let Some(segment) = self.0.back_mut() {
            segment.last = segment.last.min(last);
        }
    }

    /// Records that the entries up to and including index `last` were purged.
    pub fn purge(&mut self, last: u64) {
        while self.0.front().is_some_and(|segment| segment.last <= last) {
            self.0.pop_front();
        }
    }

    /// The age and size in bytes of each segment.
    pub fn ages(&self, now: Instant) -> impl Iterator<Item = (Duration, u64)> {
        self.0.iter().map(move |segment| (now.duration_since(segment.started_at), segment.bytes))
    }

    /// A lower bound for the size of the entries after `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let later = self.0.iter().skip_while(|segment| segment.last <= index);
        later.skip(1).map(|segment| segment.bytes).sum()
    }

    /// Index of the last entry in a closed segment. The newest segment never counts as closed,
    /// because it may still grow.
    pub fn last_closed_index(&self) -> Option<u64> {
        self.0.iter().nth_back(1).map(|segment| segment.last)
    }

    /// The highest entry index among the segments that are at least `age` old.
    pub fn last_index_older_than(&self, age: Duration, now: Instant) -> Option<u64> {
        let old = self.0.iter().take_while(|segment| now.duration_since(segment.started_at) >= age);
        old.last().map(|segment| segment.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const RETENTION: LogRetention = LogRetention { time: Duration::from_secs(60), bytes: 100 };

    /// Appends one entry per size in `bytes`, starting at `started_at`. The entries are ten seconds
    /// apart, so each gets its own segment.
    fn build_segments(bytes: &[u64], started_at: Instant) -> LogSegments {
        let mut segments = LogSegments::default();
        for (index, bytes) in (1..).zip(bytes) {
            segments.append(
                index,
                *bytes,
                started_at + 10 * SECOND * u32::try_from(index - 1).unwrap(),
            );
        }
        segments
    }

    /// Builds two groups' logs from the given entry sizes. Returns each log's purge index, as
    /// computed ten seconds after the first group's last entry.
    fn purge_indexes(first: &[u64], second: &[u64]) -> [Option<u64>; 2] {
        let started_at = Instant::now();
        let now = started_at + 10 * SECOND * u32::try_from(first.len()).unwrap();
        let first = build_segments(first, started_at);
        let second = build_segments(second, started_at);
        let age = RETENTION.age_max(first.ages(now).chain(second.ages(now)).collect());
        [first.last_index_older_than(age, now), second.last_index_older_than(age, now)]
    }

    #[test]
    fn retention_is_limited_by_age_and_total_size() {
        assert_eq!(
            purge_indexes(&[1; 5], &[]),
            [None, None],
            "entries within both limits should be retained"
        );
        assert_eq!(
            purge_indexes(&[1; 8], &[]),
            [Some(3), None],
            "the three entries that are at least a minute old should be purged"
        );
        assert_eq!(
            purge_indexes(&[40; 4], &[]),
            [Some(2), None],
            "only two 40-byte entries should fit in 100 bytes"
        );
        assert_eq!(
            purge_indexes(&[1, 1, 1], &[30, 30, 60]),
            [Some(1), Some(1)],
            "the oldest entries across all groups should be purged first"
        );
        assert_eq!(
            purge_indexes(&[101], &[]),
            [Some(1), None],
            "a single entry over the size limit should be purged"
        );
    }

    #[test]
    fn segments_close_by_size_and_age() {
        let mut segments = LogSegments::default();
        let now = Instant::now();
        segments.append(1, 1, now);
        segments.append(2, SEGMENT_BYTES_MAX, now + SECOND);
        assert_eq!(segments.last_closed_index(), None);
        segments.append(3, 1, now + SECOND);
        segments.append(4, 1, now + SECOND + SEGMENT_AGE_MAX);
        let all: Vec<_> = segments.0.iter().map(|segment| (segment.last, segment.bytes)).collect();
        assert_eq!(all, [(2, SEGMENT_BYTES_MAX + 1), (3, 1), (4, 1)]);
        assert_eq!(segments.last_closed_index(), Some(3));
    }

    #[test]
    fn purge_and_truncate_remove_segments() {
        let last = |segments: &LogSegments| {
            segments.0.iter().map(|segment| segment.last).collect::<Vec<_>>()
        };
        let now = Instant::now();
        let mut segments = build_segments(&[1; 6], now);
        segments.purge(2);
        assert_eq!(last(&segments), [3, 4, 5, 6]);
        segments.truncate(4);
        assert_eq!(last(&segments), [3, 4]);
        segments.truncate(1);
        assert_eq!(
            last(&segments),
            [1],
            "truncating below the oldest segment should lower its last index"
        );
        segments.append(2, 1, now);
        segments.purge(2);
        assert_eq!(last(&segments), [0; 0]);
    }
}
