//! Numbers for an overview: how much happens, and how much is to come.

use std::collections::BTreeMap;

use axum::extract;
use axum::response::Response;
use boomerang_wire::proto;
use boomerang_wire::proto::{ActivityRequest, CountTasksRequest, ListTasksRequest, count_tasks_response};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::rest::Rest;
use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Query, ok};
use crate::rest::tasks::due_before;
use crate::rest::tasks::response::State;
use crate::rest::times::{Instant, MS_MAX, Span};

/// Seconds over which rates are averaged.
const RATE_SECONDS: usize = 10;
const BUCKET_MS_MAX: u64 = 366 * 24 * 3_600_000;

/// The last minute of the tasks and jobs that the caller may see
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Activity {
    /// The last 60 whole seconds, oldest first
    seconds: Vec<ActivitySecond>,
    per_second: Rates,
    /// Median time from due to sent, rounded up by an eighth at most; absent if no task has fired
    #[serde(skip_serializing_if = "Option::is_none")]
    lateness_p50_ms: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lateness_p99_ms: Option<f64>,
}

/// What happened within one second
#[derive(Debug, Serialize, ToSchema)]
struct ActivitySecond {
    at: Instant,
    registered: u64,
    fired: u64,
    retried: u64,
    dead: u64,
}

/// Means of the last ten seconds
#[derive(Debug, Serialize, ToSchema)]
struct Rates {
    registered: f64,
    fired: f64,
    retried: f64,
    dead: f64,
}

fn percentile_ms(lateness_us: &BTreeMap<u64, u64>, percent: u64) -> Option<f64> {
    let mut left = (lateness_us.values().sum::<u64>() * percent).div_ceil(100);
    lateness_us.iter().find_map(|(late_us, count)| {
        left = left.saturating_sub(*count);
        (left == 0).then_some(*late_us as f64 / 1_000.0)
    })
}

/// Show rates and lateness
///
/// Added up over the nodes that lead shards now. What a node has counted is lost when it ends.
#[utoipa::path(
    get, path = "/v1/activity", tag = "overview", operation_id = "get_activity", params(Where),
    responses((status = 200, description = "The last minute", body = Activity), Refusals)
)]
pub(crate) async fn activity(asker: Asker) -> Result<Response, Failure> {
    let found = asker.ask(ActivityRequest {}).await?;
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
    Ok(ok(&Activity { seconds, per_second, lateness_p50_ms, lateness_p99_ms }))
}

/// Which tasks are counted
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Counted {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    client: Option<String>,
    state: Option<State>,
    recurring: Option<bool>,
    due_after: Option<Instant>,
    due_before: Option<Instant>,
    name: Option<String>,
    name_part: Option<String>,
    #[serde(default)]
    label: Vec<String>,
    callback: Option<String>,
    /// For a histogram: the length of a bucket, 366 days at most. The first begins at `due_after`, or now
    bucket: Option<Span>,
    /// The number of buckets; what is due after them is not counted
    #[param(minimum = 1, maximum = 200)]
    buckets: Option<u32>,
}

/// How many tasks there are
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct TaskCount {
    count: u64,
    accuracy: Accuracy,
    buckets: Vec<DueBucket>,
}

/// `estimated` is scaled up from a sample; with `at_least` there were so many that the end of the list is missing
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Accuracy {
    Exact,
    Estimated,
    AtLeast,
}

/// The tasks that are due next from one instant on and before another
#[derive(Debug, Serialize, ToSchema)]
struct DueBucket {
    from: Instant,
    until: Instant,
    count: u64,
}

/// Count tasks
///
/// With the filters of `GET /v1/tasks`. The cost is bounded, so large numbers are estimates. Tasks with an attempt out may also count
/// as scheduled or retrying, and the node's own, like copies of dead letters, as tasks. A client whose tasks are all too old for
/// `GET /v1/stats` is counted only when `client` names it.
#[utoipa::path(
    get, path = "/v1/tasks/count", tag = "tasks", operation_id = "count_tasks", params(Counted),
    responses((status = 200, description = "Their number", body = TaskCount), Refusals)
)]
pub(crate) async fn count(
    extract::State(rest): extract::State<Rest>,
    asker: Asker,
    Query(asked): Query<Counted>,
) -> Result<Response, Failure> {
    let (buckets, bucket_ms, begin_ms) = match (asked.buckets, asked.bucket) {
        (None, None) => (0, 0, 0),
        (Some(buckets @ 1..), Some(Span(ms @ 1..=BUCKET_MS_MAX))) => (buckets, ms, rest.service.clock.now_ms()),
        _ => return Err(Failure::invalid("bucket, buckets: give both, from 1ms to 366d and from 1 to 200")),
    };
    let from_ms = asked.due_after.map_or(begin_ms, |due| due.0);
    let filter = Some(ListTasksRequest {
        client_id: asked.client.unwrap_or_default(),
        scheduled_after: from_ms,
        scheduled_before: due_before(asked.due_before),
        is_recurring: asked.recurring,
        state: asked.state.map_or(0, |state| proto::TaskState::from(state).into()),
        name_prefix: asked.name.unwrap_or_default(),
        name_part: asked.name_part.unwrap_or_default(),
        labels: asked.label,
        callback_prefix: asked.callback.unwrap_or_default(),
        ..Default::default()
    });
    let found = asker.ask(CountTasksRequest { filter, buckets, bucket_ms }).await?;
    let accuracy = match found.accuracy() {
        count_tasks_response::Accuracy::Exact => Accuracy::Exact,
        count_tasks_response::Accuracy::Estimated => Accuracy::Estimated,
        count_tasks_response::Accuracy::AtLeast => Accuracy::AtLeast,
    };
    let edge = |n: u64| Instant(from_ms.saturating_add(n * bucket_ms).min(MS_MAX));
    let buckets = (0..).zip(found.buckets).map(|(n, count)| DueBucket { from: edge(n), until: edge(n + 1), count });
    Ok(ok(&TaskCount { count: found.count, accuracy, buckets: buckets.collect() }))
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
