//! What the panel of the original Boomerang asks its backend for, under `/api`, so that it runs against a node as it is. Only with
//! `--compat-original-web`; whoever writes something new asks for `/v1`.
//!
//! Sessions are those of the TCP protocol, named by the header `X-Boomerang-Session-Id`. Times are milliseconds, payloads base64. The panel
//! reacts to `401` by asking for a login, and to nothing else: so a wrong password is not told by it.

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
use boomerang_service::auth::sessions::Session;
use boomerang_service::login::handshake::authenticate;
use boomerang_service::problem::Problem;
use boomerang_service::{Service, api};
use boomerang_wire::operations::Request as Operation;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{AuthHandshake, CancellationRequest, GetTaskRequest, ListTasksRequest, Task, TaskDetails};
use http_body_util::Limited;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::rest::Rest;
use crate::rest::auth::caller::Connected;
use crate::rest::error::Failure;
use crate::rest::json::{Json, Query, answer, ok};

const LOGIN_BYTES_MAX: usize = 8 * 1024;
const SESSION: &str = "x-boomerang-session-id";
/// Padding may be missing.
const BASE64_IN: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(base64::engine::DecodePaddingMode::Indifferent),
);

/// What is wrong, in the field that the original sends, and in the one that its panel shows.
struct Wrong(StatusCode, String);

impl IntoResponse for Wrong {
    fn into_response(self) -> Response {
        let Self(status, text) = self;
        answer(status, &json!({"error": text, "message": text}))
    }
}

impl From<Problem> for Wrong {
    fn from(Problem { code, text, .. }: Problem) -> Self {
        let status = match code {
            Code::InvalidRequest => StatusCode::BAD_REQUEST,
            Code::SessionExpired => StatusCode::UNAUTHORIZED,
            Code::Unauthorized => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::TooLate | Code::Conflict | Code::StaleLease => StatusCode::CONFLICT,
            Code::NotLeader | Code::Overloaded | Code::LimitReached => StatusCode::SERVICE_UNAVAILABLE,
            Code::MaybeDone | Code::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self(status, text)
    }
}

impl From<Failure> for Wrong {
    fn from(failure: Failure) -> Self {
        failure.into_problem().into()
    }
}

/// Whoever has a session.
struct Panel {
    service: Arc<Service>,
    session: Arc<Session>,
}

impl FromRequestParts<Rest> for Panel {
    type Rejection = Wrong;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, Wrong> {
        let id = parts.headers.get(SESSION).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let found = rest.service.sessions().get(id, rest.service.now_ms());
        let session = found.map_err(|error| Wrong(StatusCode::UNAUTHORIZED, error.to_string()))?;
        Ok(Self { service: rest.service.clone(), session })
    }
}

impl Panel {
    async fn ask<O: Operation>(&self, request: O) -> Result<O::Answer, Problem> {
        api::call(&self.service, self.session.clone(), request).await
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
struct Login {
    client_id: String,
    password: String,
}

/// Strangers send this, and need no more room.
async fn small(request: Request) -> Request {
    request.map(|body| Body::new(Limited::new(body, LOGIN_BYTES_MAX)))
}

async fn login(
    State(rest): State<Rest>,
    axum::Extension(connected): axum::Extension<Connected>,
    body: Result<Json<Login>, Failure>,
) -> Result<Response, Wrong> {
    let Json(Login { client_id, password }) = body?;
    for (field, value) in [("clientId", &client_id), ("password", &password)] {
        if value.trim().is_empty() {
            return Err(Wrong(StatusCode::BAD_REQUEST, format!("{field}: {field} is mandatory")));
        }
    }
    let handshake = AuthHandshake { client_id: client_id.clone(), password, ..Default::default() };
    let let_in = authenticate(rest.service.login(), handshake, &connected.from).await?;
    Ok(ok(&LetIn { session_id: let_in.session_id, client_id }))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LetIn {
    session_id: String,
    client_id: String,
}

/// A number, also as a text or with a part behind the point; 0 when there is none, and when it is negative.
fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let given = match &value {
        Value::Null => Some(0.0),
        Value::Number(number) => number.as_f64(),
        Value::String(text) if text.is_empty() => Some(0.0),
        Value::String(text) => text.parse().ok(),
        _ => None,
    };
    let given = given.ok_or_else(|| serde::de::Error::custom(format!("{value} is no number")))?;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "what is too large or small ends at the ends"
    )]
    Ok(given as u64)
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct NewTask {
    payload: String,
    #[serde(deserialize_with = "number")]
    delay_ms: u64,
    #[serde(deserialize_with = "number")]
    repeat_interval_ms: u64,
}

async fn create(panel: Panel, body: Result<Json<NewTask>, Failure>) -> Result<Response, Wrong> {
    let Json(NewTask { payload, delay_ms, repeat_interval_ms }) = body?;
    if payload.trim().is_empty() {
        return Err(Wrong(StatusCode::BAD_REQUEST, "payload: payload is mandatory".into()));
    }
    let payload = BASE64_IN.decode(payload);
    let payload = payload.map_err(|error| Wrong(StatusCode::BAD_REQUEST, format!("payload: {error}")))?;
    let task = Task { payload: payload.into(), delay_ms, repeat_interval_ms, ..Default::default() };
    let stored = panel.ask(task).await?;
    let (task_id, scheduled_time_ms) = (stored.task_id, stored.scheduled_time_ms);
    Ok(ok(&Stored { task_id, status: "OK", scheduled_time_ms, error_message: "" }))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Stored {
    task_id: String,
    status: &'static str,
    scheduled_time_ms: u64,
    error_message: &'static str,
}

/// What it was asked for is behind what all answers have.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Found<T> {
    status: &'static str,
    error_message: &'static str,
    #[serde(flatten)]
    found: T,
}

fn found(found: impl Serialize) -> Response {
    ok(&Found { status: "OK", error_message: "", found })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Page {
    tasks: Vec<Shown>,
    next_token: String,
}

#[derive(Serialize)]
struct One {
    task: Option<Shown>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Shown {
    task_id: String,
    client_id: String,
    expiration_ms: u64,
    repeat_interval_ms: u64,
    payload: String,
}

impl From<TaskDetails> for Shown {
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

/// An empty one is an absent one.
#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Wanted {
    client_id: String,
    #[serde(deserialize_with = "number")]
    scheduled_after: u64,
    #[serde(deserialize_with = "number")]
    scheduled_before: u64,
    #[serde(deserialize_with = "number")]
    limit: u64,
    next_token: String,
}

async fn list(panel: Panel, wanted: Result<Query<Wanted>, Failure>) -> Result<Response, Wrong> {
    let Query(wanted) = wanted?;
    // Spans from now.
    let now_ms = panel.service.now_ms();
    let instant = |span_ms: u64| if span_ms == 0 { 0 } else { now_ms.saturating_add(span_ms) };
    let request = ListTasksRequest {
        client_id: wanted.client_id,
        scheduled_after: instant(wanted.scheduled_after),
        scheduled_before: instant(wanted.scheduled_before),
        limit: u32::try_from(wanted.limit).unwrap_or(u32::MAX),
        next_token: wanted.next_token,
        ..Default::default()
    };
    let page = panel.ask(request).await?;
    let tasks = page.tasks.into_iter().map(Shown::from).collect();
    Ok(found(Page { tasks, next_token: page.next_token }))
}

async fn show(panel: Panel, Path(id): Path<String>) -> Result<Response, Wrong> {
    match panel.ask(GetTaskRequest { task_id: id, history: false, ..Default::default() }).await {
        Ok(answer) => Ok(found(One { task: answer.task.map(Shown::from) })),
        Err(problem) if matches!(problem.code, Code::NotFound | Code::InvalidRequest) => {
            Err(Wrong(StatusCode::NOT_FOUND, format!("Task not found: {}", problem.text)))
        }
        Err(problem) => Err(problem.into()),
    }
}

/// The panel takes a task from its list when it hears `true`, and otherwise says nothing.
async fn cancel(panel: Panel, Path(id): Path<String>) -> Result<Response, Wrong> {
    match panel.ask(CancellationRequest { task_id: id }).await {
        Err(problem) if !matches!(problem.code, Code::NotFound | Code::TooLate | Code::InvalidRequest) => {
            Err(problem.into())
        }
        _ => Ok(ok(&true)),
    }
}

/// Pages of any origin may ask: they have to show a session that no browser adds by itself.
async fn for_any_page(request: axum::extract::Request, next: Next) -> Response {
    let has_origin = request.headers().contains_key(header::ORIGIN);
    let wanted = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    let mut response = match request.method() == Method::OPTIONS {
        true => {
            let mut headers = HeaderMap::new();
            headers
                .insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET,POST,PUT,DELETE,OPTIONS"));
            headers.extend(wanted.map(|wanted| (header::ACCESS_CONTROL_ALLOW_HEADERS, wanted)));
            (headers, StatusCode::OK).into_response()
        }
        false => next.run(request).await,
    };
    let mut put = |name: HeaderName, value| response.headers_mut().insert(name, HeaderValue::from_static(value));
    put(CACHE_CONTROL, "no-store");
    if has_origin {
        put(ACCESS_CONTROL_ALLOW_ORIGIN, "*");
    }
    response
}

pub(crate) fn routes() -> Router<Rest> {
    Router::new()
        .route("/api/login", post(login).layer(middleware::map_request(small)))
        .route("/api/tasks", get(list).post(create))
        .route("/api/tasks/{id}", get(show).delete(cancel))
        .layer(middleware::from_fn(for_any_page))
}
