//! Tasks: registered, shown, listed, changed, paused, cancelled.

pub(crate) mod bulk;
pub(crate) mod labels;
pub(crate) mod occurrences;
pub(crate) mod policy;
pub(crate) mod publish;
pub(crate) mod request;
pub(crate) mod response;

use axum::http::header::{ETAG, IF_MATCH, LOCATION};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    CancellationRequest, GetTaskRequest, Headers, ListTasksRequest, PauseTaskRequest, RegistrationBatch,
    RegistrationResponse, UpdateTaskRequest,
};
use policy::{Callback, Retry, dead_letters_to};
use request::{NewTask, given};
use response::{State, Task};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::{IntoParams, ToSchema};

use super::auth::caller::{Asker, Where};
use super::error::{Failure, ProblemShown, Refusals};
use super::json::{Json, Path, Query, answer, ok};
use super::times::{Instant, Span};

pub(super) const IDEMPOTENCY_KEY: &str = "idempotency-key";
const TRACEPARENT: &str = "traceparent";

/// A task that is stored by a majority
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Registered {
    id: String,
    /// When it is due
    due: Instant,
    /// It was there already, under the same idempotency key
    duplicate: bool,
}

impl From<RegistrationResponse> for Registered {
    fn from(answer: RegistrationResponse) -> Self {
        Self { id: answer.task_id, due: Instant(answer.scheduled_time_ms), duplicate: answer.duplicate }
    }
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

pub(super) async fn register(asker: &Asker, task: proto::Task) -> Result<Response, Failure> {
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
    asker: Asker,
    headers: HeaderMap,
    Json(mut task): Json<NewTask>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut task.idempotency_key)?;
    register(&asker, task.into_message(traceparent(&headers))?).await
}

/// Tasks that are registered together
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewTasks {
    /// They are stored one by one: some may be refused
    #[schema(min_items = 1, max_items = 1_000)]
    tasks: Vec<NewTask>,
}

/// What became of each task, in their order
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct BatchResult {
    results: Vec<OneOfBatch>,
    /// How many of them were refused
    refused: usize,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
enum OneOfBatch {
    Registered(Registered),
    Refused { problem: ProblemShown },
}

/// Register many tasks
#[utoipa::path(
    post, path = "/v1/tasks/batch", tag = "tasks", operation_id = "create_tasks",
    params(Where), request_body = NewTasks,
    responses((status = 200, description = "What became of each", body = BatchResult), Refusals)
)]
pub(super) async fn create_batch(
    asker: Asker,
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
    let tasks = tasks.into_iter().enumerate().map(message).collect::<Result<Vec<proto::Task>, Failure>>()?;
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

/// Which tasks are listed
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Filter {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Those of one client, by its name, or by its number, like `#17`
    client: Option<String>,
    state: Option<State>,
    /// Those that come back again and again, or those that do not
    recurring: Option<bool>,
    due_after: Option<Instant>,
    due_before: Option<Instant>,
    /// Whose names begin so; then they come in the order of their names
    name: Option<String>,
    /// Whose names have this in them; then they come in the order of their names
    name_part: Option<String>,
    /// Like `key=value`, or `key=begin*` for how the value begins. Given several times: tasks that have all of them
    #[serde(default)]
    label: Vec<String>,
    /// Whose callback goes to a URL that begins so; passwords in it do not count
    callback: Option<String>,
    /// Tasks on a page; 100 unless it is said
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next` or `previous` of another page, with the same filter
    cursor: Option<String>,
    /// Without a cursor, the page begins with what is due then; not for lists in the order of names
    at: Option<Instant>,
}

/// A page of tasks
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Tasks {
    tasks: Vec<Task>,
    /// The `cursor` of the page before; absent on the first one. That page may turn out to be empty
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<String>,
    /// The `cursor` of the next page; absent on the last one. A page may be short or empty, and yet not be the last
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List tasks
///
/// In the order in which they are due, unless the filter says otherwise.
#[utoipa::path(
    get, path = "/v1/tasks", tag = "tasks", operation_id = "list_tasks", params(Filter),
    responses((status = 200, description = "A page of them", body = Tasks), Refusals)
)]
pub(super) async fn list(asker: Asker, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    page(&asker, filter, None).await
}

/// `schedules`: only those, or only others.
pub(super) async fn page(asker: &Asker, filter: Filter, schedules: Option<bool>) -> Result<Response, Failure> {
    let mut request = ListTasksRequest {
        client_id: filter.client.unwrap_or_default(),
        scheduled_after: filter.due_after.map_or(0, |due| due.0),
        scheduled_before: due_before(filter.due_before),
        is_recurring: filter.recurring,
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
        state: filter.state.map_or(0, |state| proto::TaskState::from(state).into()),
        name_prefix: filter.name.unwrap_or_default(),
        label_prefix: String::new(),
        labels: filter.label,
        name_part: filter.name_part.unwrap_or_default(),
        is_schedule: schedules,
        callback_prefix: filter.callback.unwrap_or_default(),
    };
    let prefix = asker.cursor_prefix(&request);
    if let Some(Instant(at_ms)) = filter.at.filter(|_| request.next_token.is_empty()) {
        request.next_token = format!("{prefix}@{at_ms}");
    }
    let page = asker.ask_for_page(request).await?;
    let previous = next_of(page.previous_token).map(|token| format!("{prefix}{token}"));
    Ok(ok(&Tasks { previous, tasks: page.tasks.into_iter().map(Task::from).collect(), next: next_of(page.next_token) }))
}

/// 0 would be no limit.
pub(super) fn due_before(given: Option<Instant>) -> u64 {
    given.map_or(0, |due| due.0.max(1))
}

/// 0 leaves it to the node.
pub(super) fn page_limit(limit: Option<u32>) -> Result<u32, Failure> {
    match limit {
        None => Ok(0),
        Some(limit @ 1..=1_000) => Ok(limit),
        Some(_) => Err(Failure::invalid("limit: must be from 1 to 1000")),
    }
}

pub(super) fn next_of(token: String) -> Option<String> {
    Some(token).filter(|token| !token.is_empty())
}

/// Show a task
///
/// One that has ended is not found; its history is known for a while.
#[utoipa::path(
    get, path = "/v1/tasks/{id}", tag = "tasks", operation_id = "get_task",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), Where),
    responses((status = 200, description = "As it stands now", body = Task, headers(("ETag" = String, description = "Its version"))), Refusals)
)]
pub(super) async fn show(asker: Asker, Path(id): Path<String>) -> Result<Response, Failure> {
    shown(&asker, id).await
}

pub(super) async fn shown(asker: &Asker, id: String) -> Result<Response, Failure> {
    let found = asker.ask(GetTaskRequest { task_id: id, history: false, ..Default::default() }).await?.task;
    let task =
        Task::from(found.ok_or_else(|| Problem::new(Code::Failed, "the node found the task, and does not show it"))?);
    Ok(([(ETAG, tag(task.version))], ok(&task)).into_response())
}

fn tag(version: u64) -> axum::http::HeaderValue {
    format!("\"v{version}\"").try_into().expect("visible ASCII")
}

/// What is to be different; the rest stays as it is
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"delay": "10m"}))]
pub(super) struct TaskChange {
    /// The next occurrence is due so long from now; those after it follow at the task's interval
    delay: Option<Span>,
    /// It is due then, instead of `delay`
    due: Option<Instant>,
    /// As it is given when a task is registered
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    payload: Option<Box<RawValue>>,
    #[schema(content_encoding = "base64")]
    payload_base64: Option<String>,
    /// Of the new payload
    content_type: Option<String>,
    callback: Option<Callback>,
    retry: Option<Retry>,
    /// Empty is nowhere
    dead_letters: Option<String>,
}

/// A task that was changed
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Changed {
    version: u64,
    /// When it is due; absent while it is paused
    #[serde(skip_serializing_if = "Option::is_none")]
    due: Option<Instant>,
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
    asker: Asker,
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
    let has_payload = change.payload.is_some() || change.payload_base64.is_some();
    let (payload, content_type) =
        request::payload(change.payload, change.payload_base64, change.content_type.as_deref())?;
    if change.content_type.is_some() && !has_payload {
        return Err(Failure::invalid("content_type: says more about a new payload, which is missing"));
    }
    if change.delay.is_some() && change.due.is_some() {
        return Err(Failure::invalid("delay, due: only one of them can be given"));
    }
    let said = has_payload.then(|| Headers {
        content_type: change.content_type.unwrap_or_else(|| content_type.to_owned()),
        ..Headers::default()
    });
    let request = UpdateTaskRequest {
        task_id: id,
        expected_version,
        due_ms: change.due.map(|due| due.0),
        delay_ms: change.delay.map(|delay| delay.0),
        payload: has_payload.then_some(payload),
        retry: change.retry.map(|retry| retry.into_message_for(change.callback.as_ref())).transpose()?,
        callback: change.callback.map(Callback::into_message).transpose()?,
        dlq: dead_letters_to(change.dead_letters),
        headers: said,
    };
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
pub(super) async fn cancel(asker: Asker, Path(id): Path<String>) -> Result<StatusCode, Failure> {
    asker.ask(CancellationRequest { task_id: id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// A task that was paused or resumed
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Paused {
    paused: bool,
    /// When it is due next; absent while it is paused
    #[serde(skip_serializing_if = "Option::is_none")]
    due: Option<Instant>,
    /// An attempt that may be out, counted from 1, though the task is paused
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt_out: Option<u32>,
}

/// Why a task is paused
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Why {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Shown as `pause_note` until it is resumed
    #[param(max_length = 1024)]
    pub note: Option<String>,
}

pub(super) async fn set_paused(
    asker: &Asker,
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
pub(super) async fn pause(asker: Asker, Path(id): Path<String>, Query(why): Query<Why>) -> Result<Response, Failure> {
    set_paused(&asker, id, true, why.note).await
}

/// Resume a task
#[utoipa::path(
    post, path = "/v1/tasks/{id}/resume", tag = "tasks", operation_id = "resume_task",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"), Where),
    responses((status = 200, description = "It goes on", body = Paused), Refusals)
)]
pub(super) async fn resume(asker: Asker, Path(id): Path<String>) -> Result<Response, Failure> {
    set_paused(&asker, id, false, None).await
}
