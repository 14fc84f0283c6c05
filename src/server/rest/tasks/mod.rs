//! Endpoints that create tasks, or that use headers.

pub(crate) mod bulk;
pub(crate) mod publish;

use axum::http::header::{ETAG, IF_MATCH};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::error::ProblemDetails;
use boomerang_model::{
    DeadLetterFilter, DeadLetters, NewTask, NewTasks, Task, TaskBatchItem, TaskBatchResult,
    TaskCreated, TaskPath, TaskUpdate, TaskUpdated, TriggerResult,
};
use boomerang_openapi::endpoint;
use boomerang_service::problem::Problem;
use boomerang_wire::operations::Request as _;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{self, CreateTasksRequest, GetTaskRequest, TriggerTaskRequest};

use super::auth::caller::{HttpCaller, IdempotencyParam, TraceParam};
use super::error::Failure;
use super::json::{Json, Path, Query, created, ok};
use super::{Endpoint, endpoints};

pub(crate) const IDEMPOTENCY_KEY: &str = "idempotency-key";

pub(super) const ENDPOINTS: &[Endpoint] =
    endpoints![create_task, create_tasks, get_task, update_task, trigger_task, list_dead_letters];

/// Returns the value of a header, or an empty string if it is absent.
pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a str, Failure> {
    let value = headers.get(name).map_or(Ok(""), |value| value.to_str());
    value.map_err(|_| Failure::invalid(name, "must be visible ASCII"))
}

/// Copies the `Idempotency-Key` header into `field`, the body's `idempotency_key`. Fails if both
/// are set and they differ.
pub(super) fn take_idempotency_key(
    headers: &HeaderMap,
    field: &mut Option<String>,
) -> Result<(), Failure> {
    let key = header(headers, IDEMPOTENCY_KEY)?;
    if !key.is_empty() && field.replace(key.to_owned()).is_some_and(|body_key| body_key != key) {
        return Err(Failure::invalid("idempotency_key", "must match the Idempotency-Key header"));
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
#[endpoint(
    post, path = "/v1/tasks", tag = "tasks",
    params(IdempotencyParam, TraceParam),
    request_body = NewTask,
    responses(
        (status = 201, description = "The task was stored", body = TaskCreated, headers(("Location" = String, description = "Path of the task"))),
        (status = 200, description = "A task with the same `idempotency_key` or `key` was returned or replaced", body = TaskCreated),
    )
)]
async fn create_task(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(mut task): Json<NewTask>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut task.idempotency_key)?;
    create_from_message(&caller, task.into_message()?).await
}

/// Create a batch of tasks
#[endpoint(
    post, path = "/v1/tasks/batch", tag = "tasks",
    params(TraceParam), request_body = NewTasks,
    responses((status = 200, description = "The result for each task", body = TaskBatchResult))
)]
async fn create_tasks(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(NewTasks { tasks, with_leaders }): Json<NewTasks>,
) -> Result<Response, Failure> {
    if headers.contains_key(IDEMPOTENCY_KEY) {
        return Err(Failure::invalid(
            "Idempotency-Key",
            "not supported for batches; set idempotency_key on each task",
        ));
    }
    if tasks.is_empty() {
        return Err(Failure::invalid("tasks", "must not be empty"));
    }
    let message = |(position, task): (usize, NewTask)| {
        task.into_message().map_err(|failure| failure.within(&format!("tasks[{position}]")))
    };
    let tasks = tasks.into_iter().enumerate().map(message).collect::<Result<Vec<_>, _>>()?;
    let request = CreateTasksRequest { tasks, origin: None };
    let caller = caller.without_redirect();
    let responses = caller.call(request).await?.responses;
    let results = responses.into_iter().map(|response| match Problem::check_response(response) {
        Ok(response) => TaskBatchItem::Created(response.into()),
        Err(problem) => TaskBatchItem::Rejected {
            problem: Failure::of_request(CreateTasksRequest::MESSAGE, problem).into(),
        },
    });
    let results: Vec<TaskBatchItem> = results.collect();
    let rejected =
        results.iter().filter(|result| matches!(result, TaskBatchItem::Rejected { .. })).count();
    let leaders = with_leaders.then(|| caller.leaders(None));
    Ok(ok(&TaskBatchResult { results, rejected, leaders }))
}

/// Get a task
///
/// A finished task is available, without its payload, until its retention period ends.
#[endpoint(
    get, path = "/v1/tasks/{id}", tag = "tasks", params(TaskPath),
    responses((status = 200, description = "The task", body = Task, headers(("ETag" = String, description = "The task's version"))))
)]
async fn get_task(caller: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    let task = Task::from(fetch(&caller, id).await?);
    Ok(([(ETAG, etag(task.version))], ok(&task)).into_response())
}

pub(super) async fn fetch(
    caller: &HttpCaller,
    task_id: String,
) -> Result<proto::TaskDetails, Failure> {
    let response = caller.call(GetTaskRequest { task_id, ..Default::default() }).await?;
    response.task.ok_or_else(Failure::incomplete)
}

pub(super) fn etag(version: u64) -> axum::http::HeaderValue {
    format!("\"v{version}\"").try_into().expect("ETag is visible ASCII")
}

/// Update a task
///
/// Fails with `too_late` and changes nothing if an attempt may be in flight or the task has
/// finished.
#[endpoint(
    patch, path = "/v1/tasks/{id}", tag = "tasks",
    params(TaskPath,
        ("If-Match" = Option<String>, Header, description = "Update the task only if it still has this `ETag`")),
    request_body = TaskUpdate,
    responses(
        (status = 200, description = "The task was updated", body = TaskUpdated),
        (status = 412, description = "The task's version does not match `If-Match`", body = ProblemDetails, content_type = "application/problem+json"),
    )
)]
async fn update_task(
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
                Failure::invalid("If-Match", "must be a task's ETag, such as \"v3\"")
            })?
        }
    };
    let changed = match caller.call(change.into_message(id, expected_version)?).await {
        Err(failure) if failure.code() == Code::Conflict && expected_version > 0 => {
            return Err(failure.with_status(StatusCode::PRECONDITION_FAILED));
        }
        result => result?,
    };
    Ok(([(ETAG, etag(changed.version))], ok(&TaskUpdated::from(changed))).into_response())
}

/// Trigger a task now
///
/// A one-time task becomes due immediately. For a recurring task, a one-time copy of the task is
/// created and delivered immediately, and the regular due times do not change.
#[endpoint(
    post, path = "/v1/tasks/{id}/trigger", tag = "tasks",
    params(TaskPath,
        ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: for one day, requests with the same key return the same copy of a recurring task")),
    responses((status = 200, description = "The task that is now due", body = TriggerResult))
)]
async fn trigger_task(
    caller: HttpCaller,
    headers: HeaderMap,
    Path(id): Path<String>,
) -> Result<Response, Failure> {
    trigger(&caller, &headers, id).await
}

pub(super) async fn trigger(
    caller: &HttpCaller,
    headers: &HeaderMap,
    task_id: String,
) -> Result<Response, Failure> {
    let idempotency_key = header(headers, IDEMPOTENCY_KEY)?.to_owned();
    Ok(ok(&TriggerResult::from(
        caller.call(TriggerTaskRequest { task_id, idempotency_key }).await?,
    )))
}

/// List dead letters
///
/// Returns the oldest first.
#[endpoint(
    get, path = "/v1/dead-letters", tag = "dead letters",
    params(DeadLetterFilter),
    responses((status = 200, description = "A page of dead letters", body = DeadLetters))
)]
async fn list_dead_letters(
    caller: HttpCaller,
    Query(filter): Query<DeadLetterFilter>,
) -> Result<Response, Failure> {
    Ok(ok(&DeadLetters::from(caller.call(filter.into_list_request()?).await?)))
}
