//! Endpoints for a task's occurrences: history, next due times, trigger and backfill.

use axum::http::HeaderMap;
use axum::response::Response;
use boomerang_model::schedules::preview::NextTimes;
use boomerang_model::tasks::occurrences::{
    BackfillRange, BackfillResult, NextTimesQuery, TaskHistory, TriggerResult,
};
use boomerang_model::tasks::{Occurrence, TaskPath};
use boomerang_model::times::Instant;
use boomerang_model::{Page, page_cursor, page_limit};
use boomerang_wire::proto::{
    BackfillTaskRequest, GetTaskRequest, PreviewScheduleRequest, TriggerTaskRequest,
};

use super::{IDEMPOTENCY_KEY, header};
use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, Path, Query, ok};

/// Get the history of a task
///
/// Also works for a task that has ended, until its history expires.
#[boomerang_openapi::endpoint(
    get, path = "/v1/tasks/{id}/history", tag = "tasks", operation_id = "get_task_history",
    params(TaskPath, Page),
    responses((status = 200, description = "The task's finished occurrences", body = TaskHistory), ErrorResponses)
)]
pub(crate) async fn history(
    caller: HttpCaller,
    Path(id): Path<String>,
    Query(page): Query<Page>,
) -> Result<Response, Failure> {
    history_response(&caller, id, page).await
}

pub(crate) async fn history_response(
    caller: &HttpCaller,
    task_id: String,
    page: Page,
) -> Result<Response, Failure> {
    let history_limit = page_limit(page.limit)?;
    let history_token = page.cursor.unwrap_or_default();
    let found = caller
        .call(GetTaskRequest {
            task_id,
            history: true,
            history_limit,
            history_token,
            ..Default::default()
        })
        .await?;
    let occurrences = found.history.into_iter().map(Occurrence::from).collect();
    Ok(ok(&TaskHistory { occurrences, next: page_cursor(found.next_history_token) }))
}

/// List the next due times of a task
#[boomerang_openapi::endpoint(
    get, path = "/v1/tasks/{id}/next-times", tag = "tasks", operation_id = "get_task_next_times",
    params(TaskPath, NextTimesQuery),
    responses((status = 200, description = "The next due times", body = NextTimes), ErrorResponses)
)]
pub(crate) async fn next_times(
    caller: HttpCaller,
    Path(id): Path<String>,
    Query(query): Query<NextTimesQuery>,
) -> Result<Response, Failure> {
    next_times_response(&caller, id, query).await
}

pub(crate) async fn next_times_response(
    caller: &HttpCaller,
    id: String,
    query: NextTimesQuery,
) -> Result<Response, Failure> {
    let request = PreviewScheduleRequest {
        task_id: id,
        from_ms: query.from.map_or(0, |from| from.0.max(1)),
        count: page_limit(query.limit)?,
        viewer_zone: query.viewer_zone.unwrap_or_default(),
        ..Default::default()
    };
    Ok(ok(&NextTimes::from(caller.call(request).await?)))
}

pub(crate) async fn trigger_now(
    caller: &HttpCaller,
    headers: &HeaderMap,
    id: String,
) -> Result<Response, Failure> {
    let idempotency_key = header(headers, IDEMPOTENCY_KEY)?.to_owned();
    let response = caller.call(TriggerTaskRequest { task_id: id, idempotency_key }).await?;
    Ok(ok(&TriggerResult { id: response.task_id, due: Instant(response.scheduled_time_ms) }))
}

/// Trigger a task now
///
/// A one-time task becomes due immediately. For a recurring task, a one-time copy of the task is
/// created and delivered immediately, and the regular due times do not change.
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/{id}/trigger", tag = "tasks", operation_id = "trigger_task",
    params(TaskPath, NamespaceParam,
        ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: for one day, requests with the same key return the same copy of a recurring task")),
    responses((status = 200, description = "The task that is now due", body = TriggerResult), ErrorResponses)
)]
pub(crate) async fn trigger(
    caller: HttpCaller,
    headers: HeaderMap,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    trigger_now(&caller, &headers, id).await
}

/// Backfill past occurrences of a task
///
/// Delivers past occurrences of a recurring task again, at most 100 per request. Each delivery
/// identifies itself as the original occurrence, so a receiver can recognize the occurrences that
/// it has already processed.
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/{id}/backfill", tag = "tasks", operation_id = "backfill_task",
    params(TaskPath, NamespaceParam),
    request_body = BackfillRange,
    responses((status = 200, description = "The number of occurrences that are now due", body = BackfillResult), ErrorResponses)
)]
pub(crate) async fn backfill(
    caller: HttpCaller,
    Path(id): Path<String>,
    Json(range): Json<BackfillRange>,
) -> Result<Response, Failure> {
    start_backfill(&caller, id, range).await
}

pub(crate) async fn start_backfill(
    caller: &HttpCaller,
    id: String,
    BackfillRange { from, until }: BackfillRange,
) -> Result<Response, Failure> {
    let response = caller
        .call(BackfillTaskRequest { task_id: id, from_ms: from.0, until_ms: until.0 })
        .await?;
    Ok(ok(&BackfillResult { occurrences: response.occurrences }))
}
