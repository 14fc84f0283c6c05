//! Task endpoints: register, get, list, update, pause, resume and cancel.

pub(crate) mod bulk;
pub(crate) mod labels;
pub(crate) mod occurrences;
pub(crate) mod publish;

use axum::http::header::{ETAG, IF_MATCH, LOCATION};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use boomerang_model::error::ProblemShown;
use boomerang_model::next_of;
use boomerang_model::tasks::{
    BatchResult, Changed, Filter, NewTask, NewTasks, OneOfBatch, Paused, Registered, Task, TaskChange, Tasks, Why,
};
use boomerang_model::times::Instant;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{CancellationRequest, GetTaskRequest, PauseTaskRequest, RegistrationBatch};
use utoipa_axum::routes;

use super::ApiRouter;
use super::auth::caller::{HttpCaller, Where};
use super::error::{Failure, Refusals};
use super::json::{Json, Path, Query, answer, ok};

pub(super) const IDEMPOTENCY_KEY: &str = "idempotency-key";
const TRACEPARENT: &str = "traceparent";

pub(super) fn routes(router: ApiRouter) -> ApiRouter {
    router
        .routes(routes!(create, list))
        .routes(routes!(create_batch))
        .routes(routes!(show, change, cancel))
        .routes(routes!(labels::list))
        .routes(routes!(bulk::cancel))
        .routes(routes!(bulk::pause))
        .routes(routes!(bulk::resume))
        .routes(routes!(bulk::trigger))
        .routes(routes!(bulk::list))
        .routes(routes!(bulk::show))
        .routes(routes!(bulk::stop))
        .routes(routes!(occurrences::history))
        .routes(routes!(occurrences::next_times))
        .routes(routes!(occurrences::trigger))
        .routes(routes!(occurrences::backfill))
        .route("/v1/publish/{*url}", post(publish::publish))
        .routes(routes!(pause))
        .routes(routes!(resume))
}

/// Text of a header; empty when there is none.
pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a str, Failure> {
    let value = headers.get(name).map_or(Ok(""), |value| value.to_str());
    value.map_err(|_| Failure::invalid(format!("{name}: must be visible ASCII")))
}

/// The trace that a request belongs to; empty when there is none. One that is wrong says nothing of the task.
pub(crate) fn traceparent(headers: &HeaderMap) -> String {
    let said = header(headers, TRACEPARENT).unwrap_or_default();
    if boomerang_task::Headers::new("", "", said).is_ok() { said.to_owned() } else { String::new() }
}

/// Puts the header `Idempotency-Key` into the body's field, which must not say otherwise.
pub(super) fn take_idempotency_key(headers: &HeaderMap, field: &mut Option<String>) -> Result<(), Failure> {
    let key = header(headers, IDEMPOTENCY_KEY)?;
    if !key.is_empty() && field.replace(key.to_owned()).is_some_and(|other| other != key) {
        return Err(Failure::invalid("idempotency_key: differs from the header Idempotency-Key"));
    }
    Ok(())
}

pub(super) async fn register(asker: &HttpCaller, task: proto::Task) -> Result<Response, Failure> {
    let registered = Registered::from(asker.ask(task).await.inspect_err(|_| asker.count_refused(1))?);
    let status = if registered.duplicate { StatusCode::OK } else { StatusCode::CREATED };
    let place = format!("/v1/tasks/{}", registered.id);
    Ok(([(LOCATION, place)], answer(status, &registered)).into_response())
}

/// Register a task
///
/// Answered when a majority has it on disk.
#[utoipa::path(
    post, path = "/v1/tasks", tag = "tasks", operation_id = "create_task",
    params(Where, ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same task, however often it is sent"),
        ("traceparent" = Option<String>, Header, description = "The trace that deliveries are to be part of, as W3C Trace Context says")),
    request_body = NewTask,
    responses(
        (status = 201, description = "It is stored", body = Registered, headers(("Location" = String, description = "The task"))),
        (status = 200, description = "It was there already, under the same idempotency key", body = Registered),
        Refusals,
    )
)]
pub(super) async fn create(
    asker: HttpCaller,
    headers: HeaderMap,
    Json(mut task): Json<NewTask>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut task.idempotency_key)?;
    register(&asker, task.into_message(traceparent(&headers))?).await
}

/// Register many tasks
#[utoipa::path(
    post, path = "/v1/tasks/batch", tag = "tasks", operation_id = "create_tasks",
    params(Where), request_body = NewTasks,
    responses((status = 200, description = "What became of each", body = BatchResult), Refusals)
)]
pub(super) async fn create_batch(
    asker: HttpCaller,
    headers: HeaderMap,
    Json(NewTasks { tasks }): Json<NewTasks>,
) -> Result<Response, Failure> {
    if headers.contains_key(IDEMPOTENCY_KEY) {
        return Err(Failure::invalid("Idempotency-Key: each task of a batch has its own, as idempotency_key"));
    }
    if tasks.is_empty() {
        return Err(Failure::invalid("tasks: is empty"));
    }
    let message = |(position, task): (usize, NewTask)| {
        task.into_message(String::new()).map_err(|failure| failure.within(&format!("tasks[{position}]")))
    };
    let tasks = tasks.into_iter().enumerate().map(message).collect::<Result<Vec<_>, _>>()?;
    let count = tasks.len();
    let asker = asker.of_many();
    let answer_of_node = asker.ask(RegistrationBatch { tasks, origin: None }).await;
    let answers = answer_of_node.inspect_err(|_| asker.count_refused(count))?.responses;
    let results = answers.into_iter().map(|answer| match Problem::unless_done(answer) {
        Ok(answer) => OneOfBatch::Registered(answer.into()),
        Err(problem) => OneOfBatch::Refused { problem: Failure::from(problem).into() },
    });
    let results: Vec<OneOfBatch> = results.collect();
    let refused = results.iter().filter(|result| matches!(result, OneOfBatch::Refused { .. })).count();
    asker.count_refused(refused);
    Ok(ok(&BatchResult { results, refused }))
}

/// List tasks
///
/// In the order in which they are due, unless the filter says otherwise.
#[utoipa::path(
    get, path = "/v1/tasks", tag = "tasks", operation_id = "list_tasks", params(Filter),
    responses((status = 200, description = "A page of them", body = Tasks), Refusals)
)]
pub(super) async fn list(asker: HttpCaller, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    page(&asker, filter, None).await
}

/// `schedules`: only those, or only others.
pub(super) async fn page(asker: &HttpCaller, filter: Filter, schedules: Option<bool>) -> Result<Response, Failure> {
    let at = filter.at;
    let mut request = filter.into_message(schedules)?;
    let prefix = asker.cursor_prefix(&request);
    if let Some(Instant(at_ms)) = at.filter(|_| request.next_token.is_empty()) {
        request.next_token = format!("{prefix}@{at_ms}");
    }
    let page = asker.ask_for_page(request).await?;
    let previous = next_of(page.previous_token).map(|token| format!("{prefix}{token}"));
    Ok(ok(&Tasks { previous, tasks: page.tasks.into_iter().map(Task::from).collect(), next: next_of(page.next_token) }))
}

/// Show a task
///
/// One that has ended is not found; its history is known for a while.
#[utoipa::path(
    get, path = "/v1/tasks/{id}", tag = "tasks", operation_id = "get_task",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), Where),
    responses((status = 200, description = "As it stands now", body = Task, headers(("ETag" = String, description = "Its version"))), Refusals)
)]
pub(super) async fn show(asker: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    shown(&asker, id).await
}

pub(super) async fn shown(asker: &HttpCaller, id: String) -> Result<Response, Failure> {
    let found = asker.ask(GetTaskRequest { task_id: id, history: false, ..Default::default() }).await?.task;
    let task =
        Task::from(found.ok_or_else(|| Problem::new(Code::Failed, "the node found the task, and does not show it"))?);
    Ok(([(ETAG, tag(task.version))], ok(&task)).into_response())
}

fn tag(version: u64) -> axum::http::HeaderValue {
    format!("\"v{version}\"").try_into().expect("visible ASCII")
}

/// Change a task
///
/// Only if no attempt is out; otherwise nothing is changed, and `too_late` says which one may be.
#[utoipa::path(
    patch, path = "/v1/tasks/{id}", tag = "tasks", operation_id = "change_task",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), Where,
        ("If-Match" = Option<String>, Header, description = "Only if the task has this `ETag` still")),
    request_body = TaskChange,
    responses(
        (status = 200, description = "It is changed", body = Changed),
        (status = 412, description = "It has another version", body = ProblemShown, content_type = "application/problem+json"),
        Refusals,
    )
)]
pub(super) async fn change(
    asker: HttpCaller,
    Path(id): Path<String>,
    headers: HeaderMap,
    Json(change): Json<TaskChange>,
) -> Result<Response, Failure> {
    let expected_version = match header(&headers, IF_MATCH.as_str())? {
        "" | "*" => 0,
        tag => {
            let version =
                tag.strip_prefix("\"v").and_then(|tag| tag.strip_suffix('"')).and_then(|tag| tag.parse().ok());
            version
                .filter(|version| *version > 0)
                .ok_or_else(|| Failure::invalid("If-Match: is no ETag of a task, such as \"v3\""))?
        }
    };
    let request = change.into_message(id, expected_version)?;
    let changed = asker.ask(request).await.map_err(|failure| match failure.code() {
        Code::Conflict if expected_version > 0 => failure.with_status(StatusCode::PRECONDITION_FAILED),
        _ => failure,
    })?;
    let due = (changed.scheduled_time_ms > 0).then_some(Instant(changed.scheduled_time_ms));
    Ok(([(ETAG, tag(changed.version))], ok(&Changed { version: changed.version, due })).into_response())
}

/// Cancel a task
///
/// It ends whatever is answered. `204`: nothing of the next occurrence had left, and nothing will. `too_late`: an attempt may be out, and
/// no other follows it.
#[utoipa::path(
    delete, path = "/v1/tasks/{id}", tag = "tasks", operation_id = "cancel_task",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), Where),
    responses((status = 204, description = "It was cancelled before anything left"), Refusals)
)]
pub(super) async fn cancel(asker: HttpCaller, Path(id): Path<String>) -> Result<StatusCode, Failure> {
    asker.ask(CancellationRequest { task_id: id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn set_paused(
    asker: &HttpCaller,
    id: String,
    paused: bool,
    note: Option<String>,
) -> Result<Response, Failure> {
    let done = asker.ask(PauseTaskRequest { task_id: id, paused, note: note.unwrap_or_default() }).await?;
    let due = (done.scheduled_time_ms > 0).then_some(Instant(done.scheduled_time_ms));
    let attempt_out = done.detail.map(|detail| detail.attempt).filter(|attempt| *attempt > 0);
    Ok(ok(&Paused { paused, due, attempt_out }))
}

/// Pause a task
///
/// Due instants that pass meanwhile are left out.
#[utoipa::path(
    post, path = "/v1/tasks/{id}/pause", tag = "tasks", operation_id = "pause_task",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), Why),
    responses((status = 200, description = "It is paused", body = Paused), Refusals)
)]
pub(super) async fn pause(
    asker: HttpCaller,
    Path(id): Path<String>,
    Query(why): Query<Why>,
) -> Result<Response, Failure> {
    set_paused(&asker, id, true, why.note).await
}

/// Resume a task
#[utoipa::path(
    post, path = "/v1/tasks/{id}/resume", tag = "tasks", operation_id = "resume_task",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), Where),
    responses((status = 200, description = "It goes on", body = Paused), Refusals)
)]
pub(super) async fn resume(asker: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    set_paused(&asker, id, false, None).await
}
