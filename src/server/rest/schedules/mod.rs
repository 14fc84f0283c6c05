//! Schedule endpoints. A schedule is stored as a task with a name that is unique per client.

pub(crate) mod date_lists;
pub(crate) mod preview;
pub(crate) mod zones;

use axum::http::header::ETAG;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::schedules::preview::NextTimes;
use boomerang_model::schedules::{
    NewSchedule, Schedule, ScheduleChange, ScheduleStored, Schedules,
};
use boomerang_model::tasks::occurrences::{
    BackfillRange, BackfillResult, NextTimesQuery, TaskHistory, TriggerResult,
};
use boomerang_model::tasks::{PauseQuery, PauseResult, TaskFilter, TaskPage};
use boomerang_model::{Page, page_cursor};
use boomerang_wire::proto::{CancellationRequest, GetTaskRequest, ListTasksRequest};

use super::auth::caller::{HttpCaller, NamespaceParam, TraceParam};
use super::error::{ErrorResponses, Failure};
use super::json::{FilterQuery, Json, Path, Query, json_response, ok};
use super::tasks::occurrences::{
    history_response, next_times_response, start_backfill, trigger_now,
};
use super::tasks::{etag, fetch, list_page, set_paused};
use super::{Endpoint, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![
    list,
    put,
    show,
    remove,
    pause,
    resume,
    trigger,
    history,
    next_times,
    backfill,
    preview::preview,
    zones::status,
    zones::update,
    date_lists::list,
    date_lists::put,
    date_lists::show,
    date_lists::remove
];

/// Returns the `@name` form that requests accept in place of a task ID.
fn by_name(name: &str) -> String {
    format!("@{name}")
}

/// Create or replace a schedule
///
/// A client has at most one schedule per name. Sending the same definition again changes nothing,
/// so a program can send it each time it starts.
///
/// A different definition replaces the existing one. The due times are kept, unless the timing
/// rules or the time zone change. A paused schedule stays paused, and a delivery in
/// progress finishes with the old definition. The name can be reused after the schedule has ended.
#[boomerang_openapi::endpoint(
    put, path = "/v1/schedules/{name}", tag = "schedules", operation_id = "put_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), NamespaceParam, TraceParam),
    request_body = NewSchedule,
    responses(
        (status = 201, description = "The schedule was created", body = ScheduleStored),
        (status = 200, description = "The schedule was replaced, or already had this definition", body = ScheduleStored),
        ErrorResponses,
    )
)]
pub(super) async fn put(
    caller: HttpCaller,
    Path(name): Path<String>,
    Json(schedule): Json<NewSchedule>,
) -> Result<Response, Failure> {
    let put = ScheduleStored::from(caller.call(schedule.into_message(name)?).await?);
    let status = if matches!(put.change, ScheduleChange::Created) {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    Ok(json_response(status, &put))
}

/// List schedules
///
/// Sorted by name, unless the filter implies another order. Schedules that have ended are listed
/// only if `state` or `finished` selects them.
#[boomerang_openapi::endpoint(
    get, path = "/v1/schedules", tag = "schedules", operation_id = "list_schedules", params(TaskFilter, TaskPage),
    responses((status = 200, description = "A page of schedules", body = Schedules), ErrorResponses)
)]
pub(super) async fn list(
    caller: HttpCaller,
    FilterQuery(filter, page): FilterQuery<TaskFilter, TaskPage>,
) -> Result<Response, Failure> {
    let filter = ListTasksRequest { is_schedule: Some(true), ..filter.into_message() };
    let page = list_page(&caller, filter, page).await?;
    Ok(ok(&Schedules {
        schedules: page.tasks.into_iter().map(Schedule::from).collect(),
        previous: page_cursor(page.previous_token),
        next: page_cursor(page.next_token),
    }))
}

/// Get a schedule
#[boomerang_openapi::endpoint(
    get, path = "/v1/schedules/{name}", tag = "schedules", operation_id = "get_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), NamespaceParam),
    responses((status = 200, description = "The schedule", body = Schedule, headers(("ETag" = String, description = "The version of the schedule's task"))), ErrorResponses)
)]
pub(super) async fn show(
    caller: HttpCaller,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    let request = GetTaskRequest { task_id: by_name(&name), ..Default::default() };
    let schedule = Schedule::from(fetch(&caller, request).await?);
    Ok(([(ETAG, etag(schedule.version))], ok(&schedule)).into_response())
}

/// Delete a schedule
///
/// No attempt starts afterwards, but one that is in flight may still be delivered.
#[boomerang_openapi::endpoint(
    delete, path = "/v1/schedules/{name}", tag = "schedules", operation_id = "delete_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), NamespaceParam),
    responses((status = 204, description = "The schedule was deleted"), ErrorResponses)
)]
pub(super) async fn remove(
    caller: HttpCaller,
    Path(name): Path<String>,
) -> Result<StatusCode, Failure> {
    caller.call(CancellationRequest { task_id: by_name(&name) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Pause a schedule
#[boomerang_openapi::endpoint(
    post, path = "/v1/schedules/{name}/pause", tag = "schedules", operation_id = "pause_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), PauseQuery),
    responses((status = 200, description = "The schedule is paused", body = PauseResult), ErrorResponses)
)]
pub(super) async fn pause(
    caller: HttpCaller,
    Path(name): Path<String>,
    Query(query): Query<PauseQuery>,
) -> Result<Response, Failure> {
    set_paused(&caller, by_name(&name), true, query.note).await
}

/// Resume a schedule
#[boomerang_openapi::endpoint(
    post, path = "/v1/schedules/{name}/resume", tag = "schedules", operation_id = "resume_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), NamespaceParam),
    responses((status = 200, description = "The schedule was resumed", body = PauseResult), ErrorResponses)
)]
pub(super) async fn resume(
    caller: HttpCaller,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    set_paused(&caller, by_name(&name), false, None).await
}

/// Trigger a schedule now
///
/// Creates a one-time copy of the schedule's task, which is delivered immediately. The regular due
/// times do not change.
#[boomerang_openapi::endpoint(
    post, path = "/v1/schedules/{name}/trigger", tag = "schedules", operation_id = "trigger_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), NamespaceParam,
        ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: for one day, requests with the same key return the same copy of a recurring task")),
    responses((status = 200, description = "The task that is now due", body = TriggerResult), ErrorResponses)
)]
pub(super) async fn trigger(
    caller: HttpCaller,
    headers: HeaderMap,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    trigger_now(&caller, &headers, by_name(&name)).await
}

/// Get the history of a schedule
#[boomerang_openapi::endpoint(
    get, path = "/v1/schedules/{name}/history", tag = "schedules", operation_id = "get_schedule_history",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), Page),
    responses((status = 200, description = "The outcomes of past occurrences of the task that currently has this name", body = TaskHistory), ErrorResponses)
)]
pub(super) async fn history(
    caller: HttpCaller,
    Path(name): Path<String>,
    Query(query): Query<Page>,
) -> Result<Response, Failure> {
    history_response(&caller, by_name(&name), query).await
}

/// List the next due times of a schedule
#[boomerang_openapi::endpoint(
    get, path = "/v1/schedules/{name}/next-times", tag = "schedules", operation_id = "get_schedule_next_times",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), NextTimesQuery),
    responses((status = 200, description = "The next due times", body = NextTimes), ErrorResponses)
)]
pub(super) async fn next_times(
    caller: HttpCaller,
    Path(name): Path<String>,
    Query(query): Query<NextTimesQuery>,
) -> Result<Response, Failure> {
    next_times_response(&caller, by_name(&name), query).await
}

/// Backfill past occurrences of a schedule
#[boomerang_openapi::endpoint(
    post, path = "/v1/schedules/{name}/backfill", tag = "schedules", operation_id = "backfill_schedule", request_body = BackfillRange,
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), NamespaceParam),
    responses((status = 200, description = "The number of occurrences that are now due", body = BackfillResult), ErrorResponses)
)]
pub(super) async fn backfill(
    caller: HttpCaller,
    Path(name): Path<String>,
    Json(range): Json<BackfillRange>,
) -> Result<Response, Failure> {
    start_backfill(&caller, by_name(&name), range).await
}
