//! Implements the backend API of the original Boomerang's web panel under `/api`, so that the panel
//! runs unmodified. Enabled by `--compat-original-web`. New clients should use `/v1`.
//!
//! Sessions are the same as in the TCP protocol and are identified by the `X-Boomerang-Session-Id`
//! header. Times are in milliseconds and payloads are base64. The panel responds to status `401` by
//! prompting for a login instead of showing the error, so a wrong password must not return `401`.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{FromRequestParts, Path, Request, State};
use axum::http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use boomerang_service::Service;
use boomerang_service::auth::sessions::Session;
use boomerang_service::login::handshake::authenticate;
use boomerang_service::problem::Problem;
use boomerang_wire::operations::Request as Operation;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    AuthHandshake, CancellationRequest, GetTaskRequest, ListTasksRequest, Task, TaskDetails,
};
use http_body_util::Limited;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::{finished_task_error, session_options};
use crate::memory::RequestMemory;
use crate::rest::Rest;
use crate::rest::auth::caller::{ConnectionInfo, request_memory};
use crate::rest::error::{Failure, http_status};
use crate::rest::json::{Json, Query, json_response, ok};

const LOGIN_BYTES_MAX: usize = 8 * 1024;
const SESSION_HEADER: &str = "x-boomerang-session-id";
/// Base64 decoder that accepts input with or without padding.
const BASE64_LENIENT: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(base64::engine::DecodePaddingMode::Indifferent),
);

/// An error response. The text is sent in both `error` and `message`, because the original backend
/// sets one of these fields and its panel displays the other.
struct CompatError(StatusCode, String);

impl IntoResponse for CompatError {
    fn into_response(self) -> Response {
        let Self(status, text) = self;
        json_response(status, &json!({"error": text, "message": text}))
    }
}

impl From<Problem> for CompatError {
    fn from(Problem { code, text, .. }: Problem) -> Self {
        let status = match code {
            Code::LimitReached => StatusCode::SERVICE_UNAVAILABLE,
            Code::MaybeDone => StatusCode::INTERNAL_SERVER_ERROR,
            code => http_status(code),
        };
        Self(status, text)
    }
}

impl From<Failure> for CompatError {
    fn from(failure: Failure) -> Self {
        failure.into_problem().into()
    }
}

/// Extracts a caller that has a valid session.
struct PanelCaller {
    service: Arc<Service>,
    session: Arc<Session>,
    memory: Arc<RequestMemory>,
}

impl FromRequestParts<Rest> for PanelCaller {
    type Rejection = CompatError;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, CompatError> {
        let id = parts
            .headers
            .get(SESSION_HEADER)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default();
        let found = rest.service.sessions().get(id, rest.service.real_ms());
        let session =
            found.map_err(|error| CompatError(StatusCode::UNAUTHORIZED, error.to_string()))?;
        let memory = request_memory(&parts.extensions);
        memory.mark_authenticated(session.caller.holder());
        Ok(Self { service: rest.service.clone(), session, memory })
    }
}

impl PanelCaller {
    async fn call<O: Operation>(&self, request: O) -> Result<O::Response, Problem> {
        let response = self.memory.call(&self.service, &self.session, request.into(), None).await?;
        Ok(O::response_in(*response).expect("the response type matches the request type"))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
struct LoginRequest {
    client_id: String,
    password: String,
}

/// Limits the size of a login request's body, because unauthenticated callers can send it.
async fn limit_login_body(request: Request) -> Request {
    request.map(|body| Body::new(Limited::new(body, LOGIN_BYTES_MAX)))
}

async fn login(
    State(rest): State<Rest>,
    axum::Extension(connection): axum::Extension<ConnectionInfo>,
    body: Result<Json<LoginRequest>, Failure>,
) -> Result<Response, CompatError> {
    let Json(LoginRequest { client_id, password }) = body?;
    for (field, value) in [("clientId", &client_id), ("password", &password)] {
        if value.trim().is_empty() {
            return Err(CompatError(
                StatusCode::BAD_REQUEST,
                format!("{field}: {field} is mandatory"),
            ));
        }
    }
    let handshake = AuthHandshake { client_id: client_id.clone(), password, ..Default::default() };
    let auth = authenticate(rest.service.login(), handshake, &connection.origin, session_options())
        .await?;
    Ok(ok(&LoginResponse { session_id: auth.session_id, client_id }))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LoginResponse {
    session_id: String,
    client_id: String,
}

/// Deserializes a number that may be quoted or fractional. Null, empty and negative values become
/// 0.
fn lenient_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let parsed = match &value {
        Value::Null => Some(0.0),
        Value::Number(number) => number.as_f64(),
        Value::String(text) if text.is_empty() => Some(0.0),
        Value::String(text) => text.parse().ok(),
        _ => None,
    };
    let parsed =
        parsed.ok_or_else(|| serde::de::Error::custom(format!("{value} is not a number")))?;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "out-of-range values saturate"
    )]
    Ok(parsed as u64)
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct NewTask {
    payload: String,
    #[serde(deserialize_with = "lenient_number")]
    delay_ms: u64,
    #[serde(deserialize_with = "lenient_number")]
    repeat_interval_ms: u64,
}

async fn create(
    caller: PanelCaller,
    body: Result<Json<NewTask>, Failure>,
) -> Result<Response, CompatError> {
    let Json(NewTask { payload, delay_ms, repeat_interval_ms }) = body?;
    if payload.trim().is_empty() {
        return Err(CompatError(StatusCode::BAD_REQUEST, "payload: payload is mandatory".into()));
    }
    let payload = BASE64_LENIENT.decode(payload);
    let payload = payload
        .map_err(|error| CompatError(StatusCode::BAD_REQUEST, format!("payload: {error}")))?;
    let task = Task { payload: payload.into(), delay_ms, repeat_interval_ms, ..Default::default() };
    let stored = caller.call(task).await?;
    let task_id = stored.task_id;
    let scheduled_time_ms = stored.scheduled_time_ms;
    Ok(ok(&CreateResponse { task_id, status: "OK", scheduled_time_ms, error_message: "" }))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CreateResponse {
    task_id: String,
    status: &'static str,
    scheduled_time_ms: u64,
    error_message: &'static str,
}

/// A successful response: the common status fields, followed by the requested data.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SuccessResponse<T> {
    status: &'static str,
    error_message: &'static str,
    #[serde(flatten)]
    data: T,
}

fn success(data: impl Serialize) -> Response {
    ok(&SuccessResponse { status: "OK", error_message: "", data })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TaskPage {
    tasks: Vec<TaskView>,
    next_token: String,
}

#[derive(Serialize)]
struct SingleTask {
    task: Option<TaskView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TaskView {
    task_id: String,
    client_id: String,
    expiration_ms: u64,
    repeat_interval_ms: u64,
    payload: String,
}

impl From<TaskDetails> for TaskView {
    fn from(task: TaskDetails) -> Self {
        Self {
            payload: BASE64.encode(&task.payload),
            task_id: task.task_id,
            client_id: task.client_id,
            expiration_ms: task.expiration_ms,
            repeat_interval_ms: task.repeat_interval_ms,
        }
    }
}

/// An empty parameter is treated as absent.
#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct ListParams {
    client_id: String,
    #[serde(deserialize_with = "lenient_number")]
    scheduled_after: u64,
    #[serde(deserialize_with = "lenient_number")]
    scheduled_before: u64,
    #[serde(deserialize_with = "lenient_number")]
    limit: u64,
    next_token: String,
}

async fn list(
    caller: PanelCaller,
    params: Result<Query<ListParams>, Failure>,
) -> Result<Response, CompatError> {
    let Query(params) = params?;
    // The time filters are durations from now.
    let now_ms = caller.service.now_ms();
    let to_timestamp =
        |duration_ms: u64| if duration_ms == 0 { 0 } else { now_ms.saturating_add(duration_ms) };
    let request = ListTasksRequest {
        client_id: params.client_id,
        scheduled_after: to_timestamp(params.scheduled_after),
        scheduled_before: to_timestamp(params.scheduled_before),
        limit: u32::try_from(params.limit).unwrap_or(u32::MAX),
        next_token: params.next_token,
        finished: Some(false),
        ..Default::default()
    };
    let page = caller.call(request).await?;
    let tasks = page.tasks.into_iter().map(TaskView::from).collect();
    Ok(success(TaskPage { tasks, next_token: page.next_token }))
}

async fn get_task(caller: PanelCaller, Path(id): Path<String>) -> Result<Response, CompatError> {
    match caller.call(GetTaskRequest { task_id: id, history: false, ..Default::default() }).await {
        Ok(response) => match response.task {
            Some(task) if task.ended_ms > 0 => {
                Err(CompatError(StatusCode::NOT_FOUND, finished_task_error(&task)))
            }
            task => Ok(success(SingleTask { task: task.map(TaskView::from) })),
        },
        Err(problem) if matches!(problem.code, Code::NotFound | Code::InvalidRequest) => {
            Err(CompatError(StatusCode::NOT_FOUND, format!("Task not found: {}", problem.text)))
        }
        Err(problem) => Err(problem.into()),
    }
}

/// The panel removes the task from its list if the response is `true`, and ignores any other
/// response.
async fn cancel(caller: PanelCaller, Path(id): Path<String>) -> Result<Response, CompatError> {
    match caller.call(CancellationRequest { task_id: id }).await {
        Err(problem)
            if !matches!(problem.code, Code::NotFound | Code::TooLate | Code::InvalidRequest) =>
        {
            Err(problem.into())
        }
        _ => Ok(ok(&true)),
    }
}

/// Allows cross-origin requests from any origin. This is safe because requests need the session
/// header, which browsers never add automatically.
async fn allow_any_origin(request: axum::extract::Request, next: Next) -> Response {
    let has_origin = request.headers().contains_key(header::ORIGIN);
    let requested_headers = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    let mut response = match request.method() == Method::OPTIONS {
        true => {
            let mut headers = HeaderMap::new();
            headers.insert(
                header::ACCESS_CONTROL_ALLOW_METHODS,
                HeaderValue::from_static("GET,POST,PUT,DELETE,OPTIONS"),
            );
            headers.extend(requested_headers.map(|requested_headers| {
                (header::ACCESS_CONTROL_ALLOW_HEADERS, requested_headers)
            }));
            (headers, StatusCode::OK).into_response()
        }
        false => next.run(request).await,
    };
    let mut set_header = |name: HeaderName, value| {
        response.headers_mut().insert(name, HeaderValue::from_static(value))
    };
    set_header(CACHE_CONTROL, "no-store");
    if has_origin {
        set_header(ACCESS_CONTROL_ALLOW_ORIGIN, "*");
    }
    response
}

pub(crate) fn routes() -> Router<Rest> {
    Router::new()
        .route("/api/login", post(login).layer(middleware::map_request(limit_login_body)))
        .route("/api/tasks", get(list).post(create))
        .route("/api/tasks/{id}", get(get_task).delete(cancel))
        .layer(middleware::from_fn(allow_any_origin))
}
