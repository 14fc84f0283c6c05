//! Endpoints for activity statistics and task counts.

use axum::extract;
use axum::response::Response;
use boomerang_model::admin::overview::{
    Activity, CountAccuracy, DueBucket, TaskCount, TaskCountQuery,
};
use boomerang_model::tasks::TaskFilter;
use boomerang_model::times::{Instant, MS_MAX, Span};
use boomerang_wire::proto::{
    CountTasksRequest, GetActivityRequest, ListTasksRequest, count_tasks_response,
};

use crate::rest::Rest;
use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{FilterQuery, ok};

const BUCKET_MS_MAX: u64 = 366 * 24 * 3_600_000;

/// Get task rates and dispatch lateness
///
/// Aggregated over the nodes that currently lead shards. A node's counters are lost when it stops.
#[boomerang_openapi::endpoint(
    get, path = "/v1/activity", tag = "overview", operation_id = "get_activity", params(NamespaceParam),
    responses((status = 200, description = "Activity during the last minute", body = Activity), ErrorResponses)
)]
pub(crate) async fn activity(caller: HttpCaller) -> Result<Response, Failure> {
    Ok(ok(&Activity::from(caller.call(GetActivityRequest {}).await?)))
}

/// Count tasks
///
/// Accepts the filters of `GET /v1/tasks`, but counts only unfinished tasks. The cost is
/// bounded, so large counts are estimates.
///
/// A task with an attempt in flight may also be counted as scheduled or retrying. Internal tasks,
/// such as copies of dead letters, may be included.
#[boomerang_openapi::endpoint(
    get, path = "/v1/tasks/count", tag = "tasks", operation_id = "count_tasks", params(TaskFilter, TaskCountQuery),
    responses((status = 200, description = "The number of matching tasks", body = TaskCount), ErrorResponses)
)]
pub(crate) async fn count(
    extract::State(rest): extract::State<Rest>,
    caller: HttpCaller,
    FilterQuery(filter, query): FilterQuery<TaskFilter, TaskCountQuery>,
) -> Result<Response, Failure> {
    let (buckets, bucket_ms, default_from_ms) = match (query.buckets, query.bucket) {
        (None, None) => (0, 0, 0),
        (Some(buckets @ 1..), Some(Span(ms @ 1..=BUCKET_MS_MAX))) => {
            (buckets, ms, rest.service.now_ms())
        }
        _ => {
            return Err(Failure::invalid(
                "bucket, buckets: specify both; bucket must be from 1ms to 366d, and buckets from \
                 1 to 200",
            ));
        }
    };
    let from_ms = filter.due_after.map_or(default_from_ms, |due| due.0);
    let filter = Some(ListTasksRequest { scheduled_after: from_ms, ..filter.into_message() });
    let response =
        caller.call(CountTasksRequest { filter, buckets, bucket_ms, ..Default::default() }).await?;
    let accuracy = match response.accuracy() {
        count_tasks_response::Accuracy::Exact => CountAccuracy::Exact,
        count_tasks_response::Accuracy::Estimated => CountAccuracy::Estimated,
        count_tasks_response::Accuracy::AtLeast => CountAccuracy::AtLeast,
    };
    let edge = |n: u64| Instant(from_ms.saturating_add(n * bucket_ms).min(MS_MAX));
    let buckets = (0..).zip(response.buckets).map(|(n, count)| DueBucket {
        from: edge(n),
        until: edge(n + 1),
        count,
    });
    Ok(ok(&TaskCount { count: response.count, accuracy, buckets: buckets.collect() }))
}
