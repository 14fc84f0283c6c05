//! Activity, task counts and alarms.

use std::collections::BTreeMap;

use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::tasks::State;
use crate::times::{Instant, Span};

/// Seconds over which rates are averaged.
const RATE_SECONDS: usize = 10;

/// The last minute of the tasks and jobs that the caller may see
#[derive(Debug, Serialize, ToSchema)]
pub struct Activity {
    /// The last 60 whole seconds, oldest first
    pub seconds: Vec<ActivitySecond>,
    pub per_second: Rates,
    /// Median time from due to sent, rounded up by an eighth at most; absent if no task has fired
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lateness_p50_ms: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lateness_p99_ms: Option<f64>,
}

impl From<proto::ActivityResponse> for Activity {
    fn from(found: proto::ActivityResponse) -> Self {
        let shown = |second| {
            let proto::ActivitySecond { at_ms, registered, fired, retried, dead } = second;
            ActivitySecond { at: Instant(at_ms), registered, fired, retried, dead }
        };
        let seconds: Vec<_> = found.seconds.into_iter().map(shown).collect();
        let rate = |of: fn(&ActivitySecond) -> u64| {
            seconds.iter().rev().take(RATE_SECONDS).map(of).sum::<u64>() as f64 / RATE_SECONDS as f64
        };
        let per_second = Rates {
            registered: rate(|second| second.registered),
            fired: rate(|second| second.fired),
            retried: rate(|second| second.retried),
            dead: rate(|second| second.dead),
        };
        let lateness_us: BTreeMap<_, _> = found.lateness_us.into_iter().collect();
        let [lateness_p50_ms, lateness_p99_ms] = [50, 99].map(|percent| percentile_ms(&lateness_us, percent));
        Self { seconds, per_second, lateness_p50_ms, lateness_p99_ms }
    }
}

/// What happened within one second
#[derive(Debug, Serialize, ToSchema)]
pub struct ActivitySecond {
    pub at: Instant,
    pub registered: u64,
    pub fired: u64,
    pub retried: u64,
    pub dead: u64,
}

/// Means of the last ten seconds
#[derive(Debug, Serialize, ToSchema)]
pub struct Rates {
    pub registered: f64,
    pub fired: f64,
    pub retried: f64,
    pub dead: f64,
}

fn percentile_ms(lateness_us: &BTreeMap<u64, u64>, percent: u64) -> Option<f64> {
    let mut left = (lateness_us.values().sum::<u64>() * percent).div_ceil(100);
    lateness_us.iter().find_map(|(late_us, count)| {
        left = left.saturating_sub(*count);
        (left == 0).then_some(*late_us as f64 / 1_000.0)
    })
}

/// Which tasks are counted
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Counted {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    pub client: Option<String>,
    pub state: Option<State>,
    pub recurring: Option<bool>,
    pub due_after: Option<Instant>,
    pub due_before: Option<Instant>,
    pub name: Option<String>,
    pub name_part: Option<String>,
    #[serde(default)]
    pub label: Vec<String>,
    pub callback: Option<String>,
    /// For a histogram: the length of a bucket, 366 days at most. The first begins at `due_after`, or now
    pub bucket: Option<Span>,
    /// The number of buckets; what is due after them is not counted
    #[param(minimum = 1, maximum = 200)]
    pub buckets: Option<u32>,
}

/// How many tasks there are
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskCount {
    pub count: u64,
    pub accuracy: Accuracy,
    pub buckets: Vec<DueBucket>,
}

/// `estimated` is scaled up from a sample; with `at_least` there were so many that the end of the list is missing
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Accuracy {
    Exact,
    Estimated,
    AtLeast,
}

/// The tasks that are due next from one instant on and before another
#[derive(Debug, Serialize, ToSchema)]
pub struct DueBucket {
    pub from: Instant,
    pub until: Instant,
    pub count: u64,
}

/// What is wrong
#[derive(Debug, Serialize, ToSchema)]
pub struct Alarms {
    /// The critical ones first; empty when all is well
    pub alarms: Vec<Alarm>,
}

/// One thing that is wrong
#[derive(Debug, Serialize, ToSchema)]
pub struct Alarm {
    pub kind: AlarmKind,
    pub severity: Severity,
    pub text: String,
    /// What to do
    pub advice: &'static str,
    /// The id of the node, or the name of the quota
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
}

/// For programs; more may be added
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum AlarmKind {
    NoLeader,
    NodeDown,
    DiskLow,
    ClockSkew,
    UnderReplicated,
    Overdue,
    DeadLetters,
    Quota,
    Incomplete,
}

/// How urgent it is
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Critical,
    Warning,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_the_first_value_that_covers_its_share() {
        let lateness_us = BTreeMap::from([(1_000, 50), (2_000, 48), (9_000, 2)]);
        assert_eq!([50, 51, 99].map(|percent| percentile_ms(&lateness_us, percent)), [Some(1.0), Some(2.0), Some(9.0)]);
        assert_eq!(percentile_ms(&BTreeMap::new(), 50), None);
    }
}
