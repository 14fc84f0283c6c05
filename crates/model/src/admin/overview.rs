//! Activity, task counts and alarms.

use std::collections::BTreeMap;

use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use crate::times::{Instant, Span};
use crate::{IntoParams, ToSchema};

/// Seconds over which rates are averaged.
const RATE_SECONDS: usize = 10;

/// Activity in the last minute, for the tasks and jobs that the caller can read
#[derive(Debug, Serialize, ToSchema)]
pub struct Activity {
    /// The last 60 whole seconds, oldest first
    pub seconds: Vec<ActivitySecond>,
    pub per_second: ActivityRates,
    /// Median delay from a task's due time until its first attempt is sent, in milliseconds; absent
    /// if there was none. It is read from a histogram, so it can be up to 12.5% too high
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lateness_p50_ms: Option<f64>,
    /// Like `lateness_p50_ms`, but the 99th percentile
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lateness_p99_ms: Option<f64>,
}

impl From<proto::GetActivityResponse> for Activity {
    fn from(response: proto::GetActivityResponse) -> Self {
        let convert = |second| {
            let proto::ActivitySecond { at_ms, registered, fired, retried, dead } = second;
            ActivitySecond { at: Instant(at_ms), registered, fired, retried, dead }
        };
        let seconds: Vec<_> = response.seconds.into_iter().map(convert).collect();
        let rate = |counter: fn(&ActivitySecond) -> u64| {
            seconds.iter().rev().take(RATE_SECONDS).map(counter).sum::<u64>() as f64
                / RATE_SECONDS as f64
        };
        let per_second = ActivityRates {
            registered: rate(|second| second.registered),
            fired: rate(|second| second.fired),
            retried: rate(|second| second.retried),
            dead: rate(|second| second.dead),
        };
        let lateness_us: BTreeMap<_, _> = response.lateness_us.into_iter().collect();
        let [lateness_p50_ms, lateness_p99_ms] =
            [50, 99].map(|percent| percentile_ms(&lateness_us, percent));
        Self { seconds, per_second, lateness_p50_ms, lateness_p99_ms }
    }
}

/// Event counts for one second
#[derive(Debug, Serialize, ToSchema)]
pub struct ActivitySecond {
    /// Start of the second
    pub at: Instant,
    pub registered: u64,
    /// Attempts dispatched
    pub fired: u64,
    /// Failed attempts that will be retried
    pub retried: u64,
    /// Failed attempts that will not be retried
    pub dead: u64,
}

/// Per-second averages of the event counts over the last ten seconds
#[derive(Debug, Serialize, ToSchema)]
pub struct ActivityRates {
    pub registered: f64,
    pub fired: f64,
    pub retried: f64,
    pub dead: f64,
}

/// `lateness_us` is a histogram: the number of dispatches for each lateness in microseconds.
fn percentile_ms(lateness_us: &BTreeMap<u64, u64>, percent: u64) -> Option<f64> {
    let mut remaining = (lateness_us.values().sum::<u64>() * percent).div_ceil(100);
    lateness_us.iter().find_map(|(late_us, count)| {
        remaining = remaining.saturating_sub(*count);
        (remaining == 0).then_some(*late_us as f64 / 1_000.0)
    })
}

/// Histogram options for counting tasks
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TaskCountQuery {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Bucket width for a histogram of due times, up to 366 days; requires `buckets`. The first
    /// bucket starts at `due_after`, which then defaults to now
    pub bucket: Option<Span>,
    /// Number of histogram buckets; requires `bucket`. Tasks due after the last bucket are not
    /// counted
    #[param(minimum = 1, maximum = 200)]
    pub buckets: Option<u32>,
}

/// Number of matching tasks
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskCount {
    pub count: u64,
    pub accuracy: CountAccuracy,
    /// Histogram of due times; empty unless the request sets `bucket` and `buckets`
    pub buckets: Vec<DueBucket>,
}

/// Accuracy of a count. `estimated` is extrapolated from a sample. `at_least` is a lower bound,
/// because there were too many tasks to scan to the end
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CountAccuracy {
    Exact,
    Estimated,
    AtLeast,
}

/// Number of tasks whose next due time is at or after `from` and before `until`
#[derive(Debug, Serialize, ToSchema)]
pub struct DueBucket {
    pub from: Instant,
    pub until: Instant,
    pub count: u64,
}

/// Active alarms
#[derive(Debug, Serialize, ToSchema)]
pub struct Alarms {
    /// Critical alarms first; empty if the cluster is healthy
    pub alarms: Vec<Alarm>,
}

/// A condition that needs an operator's attention
#[derive(Debug, Serialize, ToSchema)]
pub struct Alarm {
    pub kind: AlarmKind,
    pub severity: AlarmSeverity,
    pub text: String,
    /// Recommended action
    pub advice: &'static str,
    /// Affected node ID or quota name
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
}

/// Machine-readable alarm type. New values may be added.
///
/// - `no_leader`: a shard has no leader
/// - `paused`: delivery is paused after a restore, or because the clock may be wrong
/// - `quorum_lost`: so many replicas of a shard have lost their data that it cannot elect a leader
/// - `node_down`: a node is not responding
/// - `node_stalled`: a node's disk is hung or its dispatcher is stuck
/// - `store_corrupt`: a node has found corrupt data on its disk and has not repaired it yet
/// - `disk_low`: a node is low on disk space and rejects new tasks
/// - `compaction_behind`: a node rejects new tasks because its compactions cannot keep up
/// - `clock_skew`: a node's clock differs from the responding node's by 500 ms or more
/// - `relaying`: a node cannot connect to some receivers, and calls them through another node
/// - `under_replicated`: a shard has too few replicas, not counting stuck or lost ones
/// - `too_few_nodes`: the cluster has fewer nodes than `--replicas`, not counting drained ones
/// - `replicas_diverged`: the replicas of a shard have different data
/// - `no_controller`: replicas cannot be moved or replaced, for example because etcd is unreachable
/// - `overdue`: tasks are more than a minute past their due time and have no attempt in flight
/// - `dead_letters`: dead letters are waiting to be replayed or purged
/// - `backup_failing`: the scheduled backup has failed or is an hour overdue
/// - `quota`: at least 90% of a quota is in use
/// - `incomplete`: some shards did not respond, so other alarms may be missing from the list
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AlarmKind {
    NoLeader,
    Paused,
    QuorumLost,
    NodeDown,
    NodeStalled,
    StoreCorrupt,
    DiskLow,
    CompactionBehind,
    ClockSkew,
    Relaying,
    UnderReplicated,
    TooFewNodes,
    ReplicasDiverged,
    NoController,
    Overdue,
    DeadLetters,
    BackupFailing,
    Quota,
    Incomplete,
}

/// Urgency of an alarm
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AlarmSeverity {
    Critical,
    Warning,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_uses_nearest_rank() {
        let lateness_us = BTreeMap::from([(1_000, 50), (2_000, 48), (9_000, 2)]);
        assert_eq!(
            [50, 51, 99].map(|percent| percentile_ms(&lateness_us, percent)),
            [Some(1.0), Some(2.0), Some(9.0)]
        );
        assert_eq!(percentile_ms(&BTreeMap::new(), 50), None);
    }
}
