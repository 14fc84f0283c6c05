//! Task endpoints: create, get, list, update, pause, resume, cancel and retry.

pub(crate) mod bulk;
pub(crate) mod labels;
pub(crate) mod occurrences;
pub(crate) mod publish;

use axum::http::header::{ETAG, IF_MATCH};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::error::ProblemDetails;
use boomerang_model::tasks::{
    NewTask, NewTasks, PauseQuery, PauseResult, Task, TaskAttempt, TaskAttempts, TaskBatchItem,
    TaskBatchResult, TaskCancelled, TaskCreated, TaskFilter, TaskPage, TaskPath, TaskRetried,
    TaskUpdate, TaskUpdated, Tasks,
};
use boomerang_model::times::Instant;
use boomerang_model::{page_cursor, page_limit};
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    CancellationRequest, CreateTasksRequest, GetTaskRequest, ListTasksRequest, ListTasksResponse,
    PauseTaskRequest, RetryTaskRequest, TaskDetails,
};

use super::auth::caller::{HttpCaller, NamespaceParam, TraceParam};
use super::error::{ErrorResponses, Failure};
use super::json::{FilterQuery, Json, Path, Query, created, ok};
use super::{Endpoint, endpoints};

pub(super) const IDEMPOTENCY_KEY: &str = "idempotency-key";

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![
    create,
    list,
    create_batch,
    show,
    update,
    cancel,
    retry,
    attempts,
    labels::list,
    bulk::cancel,
    bulk::retry,
    bulk::pause,
    bulk::resume,
    bulk::trigger,
    bulk::list,
    bulk::show,
    bulk::stop,
    occurrences::history,
    occurrences::next_times,
    occurrences::trigger,
    occurrences::backfill,
    pause,
    resume
];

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

pub(super) async fn create_from_message(
    caller: &HttpCaller,
    task: proto::Task,
) -> Result<Response, Failure> {
    let task = TaskCreated::from(caller.call(task).await?);
    let location = format!("/v1/tasks/{}", task.id);
    Ok(created(location, task.duplicate || task.replaced, &task))
}

/// Create a task
///
/// Responds after a quorum of replicas has stored the task on disk.
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks", tag = "tasks", operation_id = "create_task",
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same task"), TraceParam),
    request_body = NewTask,
    responses(
        (status = 201, description = "The task was stored", body = TaskCreated, headers(("Location" = String, description = "Path of the task"))),
        (status = 200, description = "A task with the same `idempotency_key` or `key` was returned or replaced", body = TaskCreated),
        ErrorResponses,
    )
)]
pub(super) async fn create(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(mut task): Json<NewTask>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut task.idempotency_key)?;
    create_from_message(&caller, task.into_message()?).await
}

/// Create a batch of tasks
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/batch", tag = "tasks", operation_id = "create_tasks",
    params(NamespaceParam, TraceParam), request_body = NewTasks,
    responses((status = 200, description = "The result for each task", body = TaskBatchResult), ErrorResponses)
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
    let request = CreateTasksRequest { tasks, origin: None };
    let responses = caller.without_redirect().call(request).await?.responses;
    let results = responses.into_iter().map(|response| match Problem::check_response(response) {
        Ok(response) => TaskBatchItem::Created(response.into()),
        Err(problem) => TaskBatchItem::Rejected { problem: Failure::from(problem).into() },
    });
    let results: Vec<TaskBatchItem> = results.collect();
    let rejected =
        results.iter().filter(|result| matches!(result, TaskBatchItem::Rejected { .. })).count();
    Ok(ok(&TaskBatchResult { results, rejected }))
}

/// List tasks
///
/// Unfinished tasks come first, sorted by due time unless the filter implies another order.
/// Finished tasks follow, newest first.
#[boomerang_openapi::endpoint(
    get, path = "/v1/tasks", tag = "tasks", operation_id = "list_tasks", params(TaskFilter, TaskPage),
    responses((status = 200, description = "A page of tasks", body = Tasks), ErrorResponses)
)]
pub(super) async fn list(
    caller: HttpCaller,
    FilterQuery(filter, page): FilterQuery<TaskFilter, TaskPage>,
) -> Result<Response, Failure> {
    let page = list_page(&caller, filter.into_message(), page).await?;
    Ok(ok(&Tasks {
        tasks: page.tasks.into_iter().map(Task::from).collect(),
        previous: page_cursor(page.previous_token),
        next: page_cursor(page.next_token),
    }))
}

pub(super) async fn list_page(
    caller: &HttpCaller,
    filter: ListTasksRequest,
    page: TaskPage,
) -> Result<ListTasksResponse, Failure> {
    let next_token = match (page.cursor.filter(|cursor| !cursor.is_empty()), page.at) {
        (None, Some(Instant(at_ms))) => format!("@{at_ms}"),
        (cursor, _) => cursor.unwrap_or_default(),
    };
    caller.call(ListTasksRequest { limit: page_limit(page.limit)?, next_token, ..filter }).await
}

/// Get a task
///
/// A finished task is available, without its payload, until its retention period ends.
#[boomerang_openapi::endpoint(
    get, path = "/v1/tasks/{id}", tag = "tasks", operation_id = "get_task", params(TaskPath, NamespaceParam),
    responses((status = 200, description = "The task", body = Task, headers(("ETag" = String, description = "The task's version"))), ErrorResponses)
)]
pub(super) async fn show(caller: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    let request = GetTaskRequest { task_id: id, ..Default::default() };
    let task = Task::from(fetch(&caller, request).await?);
    Ok(([(ETAG, etag(task.version))], ok(&task)).into_response())
}

pub(super) async fn fetch(
    caller: &HttpCaller,
    request: GetTaskRequest,
) -> Result<TaskDetails, Failure> {
    caller.call(request).await?.task.ok_or_else(Failure::incomplete)
}

/// List the attempts of a task
#[boomerang_openapi::endpoint(
    get, path = "/v1/tasks/{id}/attempts", tag = "tasks", operation_id = "list_task_attempts", params(TaskPath, NamespaceParam),
    responses((status = 200, description = "The task's latest attempts", body = TaskAttempts), ErrorResponses)
)]
pub(super) async fn attempts(
    caller: HttpCaller,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    let found =
        caller.call(GetTaskRequest { task_id: id, attempts: true, ..Default::default() }).await?;
    Ok(ok(&TaskAttempts { attempts: found.attempts.into_iter().map(TaskAttempt::from).collect() }))
}

pub(super) fn etag(version: u64) -> axum::http::HeaderValue {
    format!("\"v{version}\"").try_into().expect("ETag is visible ASCII")
}

/// Update a task
///
/// Fails with `too_late` and changes nothing if an attempt may be in flight or the task has
/// finished.
#[boomerang_openapi::endpoint(
    patch, path = "/v1/tasks/{id}", tag = "tasks", operation_id = "update_task",
    params(TaskPath, NamespaceParam,
        ("If-Match" = Option<String>, Header, description = "Update the task only if it still has this `ETag`")),
    request_body = TaskUpdate,
    responses(
        (status = 200, description = "The task was updated", body = TaskUpdated),
        (status = 412, description = "The task's version does not match `If-Match`", body = ProblemDetails, content_type = "application/problem+json"),
        ErrorResponses,
    )
)]
pub(super) async fn update(
    caller: HttpCaller,
    Path(id): Path<String>,
    headers: HeaderMap,
    Json(change): Json<TaskUpdate>,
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
    let changed = match caller.call(change.into_message(id, expected_version)?).await {
        Err(failure) if failure.code() == Code::Conflict && expected_version > 0 => {
            return Err(failure.with_status(StatusCode::PRECONDITION_FAILED));
        }
        result => result?,
    };
    let due = (changed.scheduled_time_ms > 0).then_some(Instant(changed.scheduled_time_ms));
    Ok(([(ETAG, etag(changed.version))], ok(&TaskUpdated { version: changed.version, due }))
        .into_response())
}

/// Cancel a task
///
/// No attempt starts afterwards, but `in_flight` reports one that may still be delivered. Succeeds
/// if the task is already cancelled, and fails with `too_late` if it has succeeded or failed.
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/{id}/cancel", tag = "tasks", operation_id = "cancel_task", params(TaskPath, NamespaceParam),
    responses((status = 200, description = "The task is cancelled", body = TaskCancelled), ErrorResponses)
)]
pub(super) async fn cancel(
    caller: HttpCaller,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    Ok(ok(&TaskCancelled::from(caller.call(CancellationRequest { task_id: id }).await?)))
}

/// Retry a task
///
/// The task keeps its ID, is due immediately and has its full number of attempts. Fails with
/// `conflict` unless the task has failed and its dead letter is still stored.
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/{id}/retry", tag = "tasks", operation_id = "retry_task", params(TaskPath, NamespaceParam),
    responses((status = 200, description = "The task is due immediately", body = TaskRetried), ErrorResponses)
)]
pub(super) async fn retry(caller: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    Ok(ok(&TaskRetried::from(caller.call(RetryTaskRequest { task_id: id }).await?)))
}

pub(super) async fn set_paused(
    caller: &HttpCaller,
    id: String,
    paused: bool,
    note: Option<String>,
) -> Result<Response, Failure> {
    let request = PauseTaskRequest { task_id: id, paused, note: note.unwrap_or_default() };
    Ok(ok(&PauseResult::from(caller.call(request).await?)))
}

/// Pause a task
///
/// Due times that pass while the task is paused are skipped.
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/{id}/pause", tag = "tasks", operation_id = "pause_task",
    params(TaskPath, PauseQuery),
    responses((status = 200, description = "The task is paused", body = PauseResult), ErrorResponses)
)]
pub(super) async fn pause(
    caller: HttpCaller,
    Path(id): Path<String>,
    Query(query): Query<PauseQuery>,
) -> Result<Response, Failure> {
    set_paused(&caller, id, true, query.note).await
}

/// Resume a task
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/{id}/resume", tag = "tasks", operation_id = "resume_task",
    params(TaskPath, NamespaceParam),
    responses((status = 200, description = "The task was resumed", body = PauseResult), ErrorResponses)
)]
pub(super) async fn resume(
    caller: HttpCaller,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    set_paused(&caller, id, false, None).await
}
