//! Endpoints for activity statistics and task counts.

use axum::response::Response;
use boomerang_model::admin::overview::{
    Activity, CountAccuracy, DueBucket, TaskCount, TaskCountQuery,
};
use boomerang_model::tasks::TaskFilter;
use boomerang_model::times::{Instant, MS_MAX};
use boomerang_wire::proto::{CountTasksRequest, GetActivityRequest, count_tasks_response};

use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{FilterQuery, ok};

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
    caller: HttpCaller,
    FilterQuery(filter, query): FilterQuery<TaskFilter, TaskCountQuery>,
) -> Result<Response, Failure> {
    let request = CountTasksRequest {
        filter: Some(filter.into_message()),
        buckets: query.buckets.unwrap_or(0),
        bucket_ms: query.bucket.map_or(0, |bucket| bucket.0.max(1)),
        ..Default::default()
    };
    let response = caller.call(request).await?;
    let accuracy = match response.accuracy() {
        count_tasks_response::Accuracy::Exact => CountAccuracy::Exact,
        count_tasks_response::Accuracy::Estimated => CountAccuracy::Estimated,
        count_tasks_response::Accuracy::AtLeast => CountAccuracy::AtLeast,
    };
    let buckets = response.buckets.into_iter().map(|bucket| DueBucket {
        from: Instant(bucket.from_ms.min(MS_MAX)),
        until: Instant(bucket.until_ms.min(MS_MAX)),
        count: bucket.count,
    });
    Ok(ok(&TaskCount { count: response.count, accuracy, buckets: buckets.collect() }))
}
