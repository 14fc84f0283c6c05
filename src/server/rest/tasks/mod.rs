//! Task endpoints: register, get, list, update, pause, resume and cancel.

pub(crate) mod bulk;
pub(crate) mod labels;
pub(crate) mod occurrences;
pub(crate) mod publish;

use axum::http::header::{ETAG, IF_MATCH, LOCATION};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use boomerang_model::error::ProblemDetails;
use boomerang_model::page_cursor;
use boomerang_model::tasks::{
    BatchResult, Changed, Filter, NewTask, NewTasks, OneOfBatch, PauseQuery, Paused, Registered,
    Task, TaskChange, Tasks,
};
use boomerang_model::times::Instant;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    CancellationRequest, GetTaskRequest, PauseTaskRequest, RegistrationBatch,
};
use utoipa_axum::routes;

use super::ApiRouter;
use super::auth::caller::{HttpCaller, NamespaceParam, TraceParam};
use super::error::{ErrorResponses, Failure};
use super::json::{Json, Path, Query, json_response, ok};

pub(super) const IDEMPOTENCY_KEY: &str = "idempotency-key";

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

/// Returns the value of a header, or an empty string if it is absent.
pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a str, Failure> {
    let value = headers.get(name).map_or(Ok(""), |value| value.to_str());
    value.map_err(|_| Failure::invalid(format!("{name}: must be visible ASCII")))
}

/// Copies the `Idempotency-Key` header into `field`, the body's `idempotency_key`. Fails if both
/// are set and they differ.
pub(super) fn take_idempotency_key(
    headers: &HeaderMap,
    field: &mut Option<String>,
) -> Result<(), Failure> {
    let key = header(headers, IDEMPOTENCY_KEY)?;
    if !key.is_empty() && field.replace(key.to_owned()).is_some_and(|body_key| body_key != key) {
        return Err(Failure::invalid("idempotency_key: must match the Idempotency-Key header"));
    }
    Ok(())
}

pub(super) async fn register(caller: &HttpCaller, task: proto::Task) -> Result<Response, Failure> {
    let registered =
        Registered::from(caller.call(task).await.inspect_err(|_| caller.count_rejected(1))?);
    let status = if registered.duplicate { StatusCode::OK } else { StatusCode::CREATED };
    let location = format!("/v1/tasks/{}", registered.id);
    Ok(([(LOCATION, location)], json_response(status, &registered)).into_response())
}

/// Register a task
///
/// Responds after a quorum of replicas has stored the task on disk.
#[utoipa::path(
    post, path = "/v1/tasks", tag = "tasks", operation_id = "create_task",
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same task"), TraceParam),
    request_body = NewTask,
    responses(
        (status = 201, description = "The task was stored", body = Registered, headers(("Location" = String, description = "Path of the task"))),
        (status = 200, description = "A task with the same idempotency key already exists", body = Registered),
        ErrorResponses,
    )
)]
pub(super) async fn create(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(mut task): Json<NewTask>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut task.idempotency_key)?;
    register(&caller, task.into_message()?).await
}

/// Register a batch of tasks
#[utoipa::path(
    post, path = "/v1/tasks/batch", tag = "tasks", operation_id = "create_tasks",
    params(NamespaceParam, TraceParam), request_body = NewTasks,
    responses((status = 200, description = "The result for each task", body = BatchResult), ErrorResponses)
)]
pub(super) async fn create_batch(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(NewTasks { tasks }): Json<NewTasks>,
) -> Result<Response, Failure> {
    if headers.contains_key(IDEMPOTENCY_KEY) {
        return Err(Failure::invalid(
            "Idempotency-Key: not supported for batches; set idempotency_key on each task",
        ));
    }
    if tasks.is_empty() {
        return Err(Failure::invalid("tasks: must not be empty"));
    }
    let message = |(position, task): (usize, NewTask)| {
        task.into_message().map_err(|failure| failure.within(&format!("tasks[{position}]")))
    };
    let tasks = tasks.into_iter().enumerate().map(message).collect::<Result<Vec<_>, _>>()?;
    let count = tasks.len();
    let caller = caller.without_redirect();
    let batch_result = caller.call(RegistrationBatch { tasks, origin: None }).await;
    let responses = batch_result.inspect_err(|_| caller.count_rejected(count))?.responses;
    let results = responses.into_iter().map(|response| match Problem::check_response(response) {
        Ok(response) => OneOfBatch::Registered(response.into()),
        Err(problem) => OneOfBatch::Refused { problem: Failure::from(problem).into() },
    });
    let results: Vec<OneOfBatch> = results.collect();
    let rejected_count =
        results.iter().filter(|result| matches!(result, OneOfBatch::Refused { .. })).count();
    caller.count_rejected(rejected_count);
    Ok(ok(&BatchResult { results, refused: rejected_count }))
}

/// List tasks
///
/// Sorted by due time, unless the filter implies another order.
#[utoipa::path(
    get, path = "/v1/tasks", tag = "tasks", operation_id = "list_tasks", params(Filter),
    responses((status = 200, description = "A page of tasks", body = Tasks), ErrorResponses)
)]
pub(super) async fn list(
    caller: HttpCaller,
    Query(filter): Query<Filter>,
) -> Result<Response, Failure> {
    list_page(&caller, filter, None).await
}

/// Lists one page of tasks. `schedules` selects only schedules (`Some(true)`), only other tasks
/// (`Some(false)`) or both (`None`).
pub(super) async fn list_page(
    caller: &HttpCaller,
    filter: Filter,
    schedules: Option<bool>,
) -> Result<Response, Failure> {
    let at = filter.at;
    let mut request = filter.into_message(schedules)?;
    let prefix = caller.cursor_prefix(&request);
    if let Some(Instant(at_ms)) = at.filter(|_| request.next_token.is_empty()) {
        request.next_token = format!("{prefix}@{at_ms}");
    }
    let page = caller.call_paged(request).await?;
    let previous = page_cursor(page.previous_token).map(|token| format!("{prefix}{token}"));
    Ok(ok(&Tasks {
        previous,
        tasks: page.tasks.into_iter().map(Task::from).collect(),
        next: page_cursor(page.next_token),
    }))
}

/// Get a task
///
/// Fails with `not_found` if the task has ended. The task's history can still be read until the
/// history expires.
#[utoipa::path(
    get, path = "/v1/tasks/{id}", tag = "tasks", operation_id = "get_task",
    params(("id" = String, Path, description = "Task ID", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), NamespaceParam),
    responses((status = 200, description = "The task", body = Task, headers(("ETag" = String, description = "The task's version"))), ErrorResponses)
)]
pub(super) async fn show(caller: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    task_response(&caller, id).await
}

pub(super) async fn task_response(caller: &HttpCaller, id: String) -> Result<Response, Failure> {
    let found = caller
        .call(GetTaskRequest { task_id: id, history: false, ..Default::default() })
        .await?
        .task;
    let task = Task::from(found.ok_or_else(|| {
        Problem::new(Code::Failed, "internal error: the response contains no task")
    })?);
    Ok(([(ETAG, etag(task.version))], ok(&task)).into_response())
}

fn etag(version: u64) -> axum::http::HeaderValue {
    format!("\"v{version}\"").try_into().expect("ETag is visible ASCII")
}

/// Update a task
///
/// Succeeds only if no attempt is in flight. Otherwise nothing is changed, and the `too_late` error
/// identifies the attempt that may be in flight.
#[utoipa::path(
    patch, path = "/v1/tasks/{id}", tag = "tasks", operation_id = "change_task",
    params(("id" = String, Path, description = "Task ID", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), NamespaceParam,
        ("If-Match" = Option<String>, Header, description = "Update the task only if it still has this `ETag`")),
    request_body = TaskChange,
    responses(
        (status = 200, description = "The task was updated", body = Changed),
        (status = 412, description = "The task's version does not match `If-Match`", body = ProblemDetails, content_type = "application/problem+json"),
        ErrorResponses,
    )
)]
pub(super) async fn change(
    caller: HttpCaller,
    Path(id): Path<String>,
    headers: HeaderMap,
    Json(change): Json<TaskChange>,
) -> Result<Response, Failure> {
    let expected_version = match header(&headers, IF_MATCH.as_str())? {
        "" | "*" => 0,
        tag => {
            let version = tag
                .strip_prefix("\"v")
                .and_then(|tag| tag.strip_suffix('"'))
                .and_then(|tag| tag.parse().ok());
            version.filter(|version| *version > 0).ok_or_else(|| {
                Failure::invalid("If-Match: must be a task's ETag, such as \"v3\"")
            })?
        }
    };
    let request = change.into_message(id, expected_version)?;
    let changed = caller.call(request).await.map_err(|failure| match failure.code() {
        Code::Conflict if expected_version > 0 => {
            failure.with_status(StatusCode::PRECONDITION_FAILED)
        }
        _ => failure,
    })?;
    let due = (changed.scheduled_time_ms > 0).then_some(Instant(changed.scheduled_time_ms));
    Ok(([(ETAG, etag(changed.version))], ok(&Changed { version: changed.version, due }))
        .into_response())
}

/// Cancel a task
///
/// The task ends whether the response is `204` or `too_late`. `204` means that no attempt of the
/// next occurrence was or will be dispatched. `too_late` means that an attempt may be in flight,
/// but no further attempt follows.
#[utoipa::path(
    delete, path = "/v1/tasks/{id}", tag = "tasks", operation_id = "cancel_task",
    params(("id" = String, Path, description = "Task ID", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), NamespaceParam),
    responses((status = 204, description = "The task was cancelled before any attempt of its next occurrence was dispatched"), ErrorResponses)
)]
pub(super) async fn cancel(
    caller: HttpCaller,
    Path(id): Path<String>,
) -> Result<StatusCode, Failure> {
    caller.call(CancellationRequest { task_id: id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn set_paused(
    caller: &HttpCaller,
    id: String,
    paused: bool,
    note: Option<String>,
) -> Result<Response, Failure> {
    let response = caller
        .call(PauseTaskRequest { task_id: id, paused, note: note.unwrap_or_default() })
        .await?;
    let due = (response.scheduled_time_ms > 0).then_some(Instant(response.scheduled_time_ms));
    let attempt_in_flight =
        response.detail.map(|detail| detail.attempt).filter(|attempt| *attempt > 0);
    Ok(ok(&Paused { paused, due, attempt_in_flight }))
}

/// Pause a task
///
/// Due times that pass while the task is paused are skipped.
#[utoipa::path(
    post, path = "/v1/tasks/{id}/pause", tag = "tasks", operation_id = "pause_task",
    params(("id" = String, Path, description = "Task ID", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), PauseQuery),
    responses((status = 200, description = "The task is paused", body = Paused), ErrorResponses)
)]
pub(super) async fn pause(
    caller: HttpCaller,
    Path(id): Path<String>,
    Query(query): Query<PauseQuery>,
) -> Result<Response, Failure> {
    set_paused(&caller, id, true, query.note).await
}

/// Resume a task
#[utoipa::path(
    post, path = "/v1/tasks/{id}/resume", tag = "tasks", operation_id = "resume_task",
    params(("id" = String, Path, description = "Task ID", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), NamespaceParam),
    responses((status = 200, description = "The task was resumed", body = Paused), ErrorResponses)
)]
pub(super) async fn resume(
    caller: HttpCaller,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    set_paused(&caller, id, false, None).await
}
