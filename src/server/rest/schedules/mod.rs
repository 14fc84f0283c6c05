//! Schedule endpoints. A schedule is a task with a name that is unique per client.

pub(crate) mod date_lists;
pub(crate) mod preview;
pub(crate) mod zones;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use boomerang_model::Page;
use boomerang_model::schedules::preview::NextTimes;
use boomerang_model::schedules::{Change, Put};
use boomerang_model::tasks::occurrences::{Backfilled, History, HowMany, Past, Triggered};
use boomerang_model::tasks::{Filter, NewTask, Paused, Task, Tasks, Why};
use boomerang_model::times::Span;
use boomerang_wire::proto;
use boomerang_wire::proto::CancellationRequest;
use utoipa_axum::routes;

use super::ApiRouter;
use super::auth::caller::{HttpCaller, Where};
use super::error::{Failure, Refusals};
use super::json::{Json, Path, Query, answer};
use super::tasks::occurrences::{backfill_of, history_of, next_times_of, trigger_now};
use super::tasks::{page, set_paused, shown, traceparent};

pub(super) fn routes(router: ApiRouter) -> ApiRouter {
    router
        .routes(routes!(list))
        .routes(routes!(put, show, remove))
        .routes(routes!(pause))
        .routes(routes!(resume))
        .routes(routes!(trigger))
        .routes(routes!(history))
        .routes(routes!(next_times))
        .routes(routes!(backfill))
        .routes(routes!(preview::preview))
        .routes(routes!(zones::status))
        .routes(routes!(zones::update))
        .routes(routes!(zones::list_changes))
        .routes(routes!(date_lists::list))
        .routes(routes!(date_lists::put, date_lists::show, date_lists::remove))
}

/// As tasks are named whose id is not known.
fn by_name(name: &str) -> String {
    format!("@{name}")
}

/// Make or change a schedule
///
/// There is one of a name. Sent again as it is, it stays as it is, so that this can be done each time that a program starts. Otherwise it takes
/// the place of the one before, and is due when that one would have been unless `every` is another one, or `delay` or `due` says when. What is
/// paused stays paused, and what is being delivered ends as it began. The name is free again when the task has ended.
#[utoipa::path(
    put, path = "/v1/schedules/{name}", tag = "schedules", operation_id = "put_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), Where),
    request_body(content = NewTask, example = json!({
        "payload": "make the report", "every": "1d", "due": "2030-01-31T03:00:00Z",
        "callback": {"url": "http://127.0.0.1:9000/due"}
    })),
    responses(
        (status = 201, description = "It is made", body = Put),
        (status = 200, description = "It is changed, or was there as it is", body = Put),
        Refusals,
    )
)]
pub(super) async fn put(
    asker: HttpCaller,
    Path(name): Path<String>,
    headers: HeaderMap,
    Json(task): Json<NewTask>,
) -> Result<Response, Failure> {
    if task.name.as_ref().is_some_and(|other| *other != name) {
        return Err(Failure::invalid("name: is another one than that of the path"));
    }
    if task.idempotency_key.is_some() {
        return Err(Failure::invalid("idempotency_key: a schedule is there once by its name"));
    }
    if [".", ".."].contains(&&*name) {
        return Err(Failure::invalid("name: no URL can ask for '.' and '..'"));
    }
    if task.delay == Some(Span(0)) {
        return Err(Failure::invalid("delay: must be longer than nothing; once it is there it can be triggered"));
    }
    let says_when = task.delay.is_some() || task.due.is_some();
    let message = task.into_message(traceparent(&headers))?;
    // Otherwise the one before says when.
    let delay_ms = if says_when { message.delay_ms } else { 0 };
    let done = asker.ask(proto::Task { name, schedule: true, delay_ms, ..message }).await;
    let done = done.inspect_err(|_| asker.count_refused(1))?;
    let put = Put::new(done.task_id, done.scheduled_time_ms, done.duplicate, done.replaced);
    let status = if matches!(put.change, Change::Made) { StatusCode::CREATED } else { StatusCode::OK };
    Ok(answer(status, &put))
}

/// List schedules
///
/// In the order of their names, unless the filter says otherwise.
#[utoipa::path(
    get, path = "/v1/schedules", tag = "schedules", operation_id = "list_schedules", params(Filter),
    responses((status = 200, description = "A page of them", body = Tasks), Refusals)
)]
pub(super) async fn list(asker: HttpCaller, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    page(&asker, filter, Some(true)).await
}

/// Show a schedule
#[utoipa::path(
    get, path = "/v1/schedules/{name}", tag = "schedules", operation_id = "get_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), Where),
    responses((status = 200, description = "The task that has the name now", body = Task, headers(("ETag" = String, description = "Its version"))), Refusals)
)]
pub(super) async fn show(asker: HttpCaller, Path(name): Path<String>) -> Result<Response, Failure> {
    shown(&asker, by_name(&name)).await
}

/// End a schedule
///
/// It ends whatever is answered, as with a task.
#[utoipa::path(
    delete, path = "/v1/schedules/{name}", tag = "schedules", operation_id = "delete_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), Where),
    responses((status = 204, description = "It was ended before anything of the next occurrence left"), Refusals)
)]
pub(super) async fn remove(asker: HttpCaller, Path(name): Path<String>) -> Result<StatusCode, Failure> {
    asker.ask(CancellationRequest { task_id: by_name(&name) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Pause a schedule
#[utoipa::path(
    post, path = "/v1/schedules/{name}/pause", tag = "schedules", operation_id = "pause_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), Why),
    responses((status = 200, description = "It is paused", body = Paused), Refusals)
)]
pub(super) async fn pause(
    asker: HttpCaller,
    Path(name): Path<String>,
    Query(why): Query<Why>,
) -> Result<Response, Failure> {
    set_paused(&asker, by_name(&name), true, why.note).await
}

/// Resume a schedule
#[utoipa::path(
    post, path = "/v1/schedules/{name}/resume", tag = "schedules", operation_id = "resume_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), Where),
    responses((status = 200, description = "It goes on", body = Paused), Refusals)
)]
pub(super) async fn resume(asker: HttpCaller, Path(name): Path<String>) -> Result<Response, Failure> {
    set_paused(&asker, by_name(&name), false, None).await
}

/// Have a schedule delivered now
///
/// It goes on as it would have.
#[utoipa::path(
    post, path = "/v1/schedules/{name}/trigger", tag = "schedules", operation_id = "trigger_schedule",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), Where,
        ("Idempotency-Key" = Option<String>, Header, description = "For a day, the same key gives the same copy of a recurring task")),
    responses((status = 200, description = "What is due now", body = Triggered), Refusals)
)]
pub(super) async fn trigger(
    asker: HttpCaller,
    headers: HeaderMap,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    trigger_now(&asker, &headers, by_name(&name)).await
}

/// Show the ledger of a schedule
#[utoipa::path(
    get, path = "/v1/schedules/{name}/history", tag = "schedules", operation_id = "get_schedule_history",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), Page),
    responses((status = 200, description = "What became of the due instants of the task that has the name now", body = History), Refusals)
)]
pub(super) async fn history(
    asker: HttpCaller,
    Path(name): Path<String>,
    Query(wanted): Query<Page>,
) -> Result<Response, Failure> {
    history_of(&asker, by_name(&name), wanted).await
}

/// Show when a schedule is due next
#[utoipa::path(
    get, path = "/v1/schedules/{name}/next-times", tag = "schedules", operation_id = "get_schedule_next_times",
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), HowMany),
    responses((status = 200, description = "Its next due instants", body = NextTimes), Refusals)
)]
pub(super) async fn next_times(
    asker: HttpCaller,
    Path(name): Path<String>,
    Query(wanted): Query<HowMany>,
) -> Result<Response, Failure> {
    next_times_of(&asker, by_name(&name), wanted).await
}

/// Have past occurrences of a schedule delivered again
#[utoipa::path(
    post, path = "/v1/schedules/{name}/backfill", tag = "schedules", operation_id = "backfill_schedule", request_body = Past,
    params(("name" = String, Path, min_length = 1, max_length = 128, example = "nightly"), Where),
    responses((status = 200, description = "They are due now", body = Backfilled), Refusals)
)]
pub(super) async fn backfill(
    asker: HttpCaller,
    Path(name): Path<String>,
    Json(wanted): Json<Past>,
) -> Result<Response, Failure> {
    backfill_of(&asker, by_name(&name), wanted).await
}
