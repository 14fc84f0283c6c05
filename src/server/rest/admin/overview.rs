//! Numbers for an overview: how much happens, and how much is to come.

use axum::extract;
use axum::response::Response;
use boomerang_model::admin::overview::{Accuracy, Activity, Counted, DueBucket, TaskCount};
use boomerang_model::tasks::due_before;
use boomerang_model::times::{Instant, MS_MAX, Span};
use boomerang_wire::proto;
use boomerang_wire::proto::{ActivityRequest, CountTasksRequest, ListTasksRequest, count_tasks_response};

use crate::rest::Rest;
use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Query, ok};

const BUCKET_MS_MAX: u64 = 366 * 24 * 3_600_000;

/// Show rates and lateness
///
/// Added up over the nodes that lead shards now. What a node has counted is lost when it ends.
#[utoipa::path(
    get, path = "/v1/activity", tag = "overview", operation_id = "get_activity", params(Where),
    responses((status = 200, description = "The last minute", body = Activity), Refusals)
)]
pub(crate) async fn activity(asker: HttpCaller) -> Result<Response, Failure> {
    Ok(ok(&Activity::from(asker.ask(ActivityRequest {}).await?)))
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
    asker: HttpCaller,
    Query(asked): Query<Counted>,
) -> Result<Response, Failure> {
    let (buckets, bucket_ms, begin_ms) = match (asked.buckets, asked.bucket) {
        (None, None) => (0, 0, 0),
        (Some(buckets @ 1..), Some(Span(ms @ 1..=BUCKET_MS_MAX))) => (buckets, ms, rest.service.now_ms()),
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
