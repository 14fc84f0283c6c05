//! Extractors for the request body, path and query, and helpers for JSON responses. Errors name the
//! path of the invalid field.

use std::cell::Cell;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::header::{CONTENT_TYPE, LOCATION};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use boomerang_core::Invalid;
use boomerang_model::QueryParams;
use boomerang_model::json::{Object, explain_error};
use boomerang_wire::decoded_size;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use url::form_urlencoded;

use super::Rest;
use super::auth::caller::request_memory;
use super::error::Failure;
use super::metered::Metered;
use crate::memory::{BUDGET_WAIT, RequestMemory, SMALL_BYTES};

/// Time limit for receiving an entire request body.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Extracts an `application/json` body.
pub(crate) struct Json<T>(pub T);

impl<T: DeserializeOwned> FromRequest<Rest> for Json<T> {
    type Rejection = Failure;

    async fn from_request(request: Request<Body>, rest: &Rest) -> Result<Self, Failure> {
        check_content_type(request.headers())?;
        let memory = request_memory(request.extensions());
        let body = read_body(request.into_body(), rest.service.frame_bytes_max(), &memory).await?;
        parse_json(&body, &memory).map(Self)
    }
}

/// Like [`Json`], but an empty body means `{}`.
pub(crate) struct OptionalJson<T>(pub T);

impl<T: DeserializeOwned + Default> FromRequest<Rest> for OptionalJson<T> {
    type Rejection = Failure;

    async fn from_request(request: Request<Body>, rest: &Rest) -> Result<Self, Failure> {
        let content_type = check_content_type(request.headers());
        let memory = request_memory(request.extensions());
        let body = read_body(request.into_body(), rest.service.frame_bytes_max(), &memory).await?;
        if body.is_empty() {
            return Ok(Self(T::default()));
        }
        content_type?;
        parse_json(&body, &memory).map(Self)
    }
}

fn check_content_type(headers: &HeaderMap) -> Result<(), Failure> {
    let content_type =
        headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_json = content_type
        .split(';')
        .next()
        .is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case("application/json"));
    if !is_json {
        let reason = format!("must be 'application/json', got '{content_type}'");
        return Err(Failure::invalid("Content-Type", reason)
            .with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
    }
    Ok(())
}

fn parse_json<T: DeserializeOwned>(body: &[u8], memory: &RequestMemory) -> Result<T, Failure> {
    let length = body.len();
    let budget = Cell::new(decoded_size::budget(length));
    let mut body = serde_json::Deserializer::from_slice(body);
    let parsed = serde_path_to_error::deserialize(Metered::new(&mut body, &budget));
    let Object(value) =
        parsed.map_err(|error| error_with_path(&error.path().to_string(), error.inner()))?;
    body.end().map_err(|error| Failure::malformed(format!("invalid request body: {error}")))?;
    memory.set_decoded(length, decoded_size::budget(length) - budget.get());
    Ok(value)
}

/// Extracts the unparsed body, regardless of its content type.
pub(crate) struct RawBody(pub Bytes);

impl FromRequest<Rest> for RawBody {
    type Rejection = Failure;

    async fn from_request(request: Request<Body>, rest: &Rest) -> Result<Self, Failure> {
        let memory = request_memory(request.extensions());
        let body = read_body(request.into_body(), rest.service.frame_bytes_max(), &memory).await?;
        memory.set_decoded(body.len(), 0);
        Ok(Self(body))
    }
}

pub(crate) fn read_body(
    body: Body,
    bytes_max: usize,
    memory: &RequestMemory,
) -> BoxFuture<'_, Result<Bytes, Failure>> {
    Box::pin(async move {
        let read = read_untimed(body, bytes_max, memory, BUDGET_WAIT);
        tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(|_| {
            Failure::malformed(format!("request body not received within {BODY_TIMEOUT:?}"))
        })?
    })
}

/// Waits up to `wait` for the body's memory. Copies the chunks, because even a chunk of one byte
/// keeps one of hyper's buffers allocated.
pub(crate) async fn read_untimed(
    body: Body,
    bytes_max: usize,
    memory: &RequestMemory,
    wait: Duration,
) -> Result<Bytes, Failure> {
    let declared = HttpBody::size_hint(&body).exact().map(|length| length as usize);
    let mut chunks = body.into_data_stream();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| Failure::malformed("the request body is incomplete"))?;
        let length = bytes.len() + chunk.len();
        if length > bytes_max {
            let text = format!("request body exceeds {bytes_max} bytes");
            return Err(Failure::malformed(text).with_status(StatusCode::PAYLOAD_TOO_LARGE));
        }
        if length > bytes.capacity() {
            // Without a declared length, a body that outgrows `SMALL_BYTES` reserves the maximum.
            let assumed =
                if length <= SMALL_BYTES { length.next_power_of_two() } else { bytes_max };
            let capacity = declared.unwrap_or(assumed).clamp(length, bytes_max);
            memory.reserve_body(capacity, wait).await?;
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&chunk);
    }
    // Free the unused capacity, which is not charged once the body is decoded.
    Ok(bytes.into_boxed_slice().into())
}

/// Extracts path parameters.
pub(crate) struct Path<T>(pub T);

impl<T: DeserializeOwned + Send> FromRequestParts<Rest> for Path<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, Failure> {
        let parsed = axum::extract::Path::from_request_parts(parts, rest).await;
        parsed
            .map(|axum::extract::Path(value)| Self(value))
            .map_err(|error| Failure::malformed(error.body_text()))
    }
}

/// Extracts query parameters.
pub(crate) struct Query<T>(pub T);

impl<T: DeserializeOwned> FromRequestParts<Rest> for Query<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, Failure> {
        QueryString::from_request_parts(parts, rest).await?.parse().map(Self)
    }
}

/// Extracts a query that holds several groups of parameters.
pub(crate) struct QueryString {
    uri: Uri,
    /// The names of the parameters that have been read.
    taken: Vec<&'static str>,
}

impl FromRequestParts<Rest> for QueryString {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &Rest) -> Result<Self, Failure> {
        // `HttpCaller` reads this parameter of every request.
        Ok(Self { uri: parts.uri.clone(), taken: vec!["namespace"] })
    }
}

impl QueryString {
    /// Parses the parameters of `T`, and leaves the others.
    pub fn take<T: QueryParams>(&mut self) -> Result<T, Failure> {
        self.taken.extend(T::NAMES);
        Ok(self.parse_where(|name| T::NAMES.contains(&name))?)
    }

    /// Parses all remaining parameters.
    pub fn parse<T: DeserializeOwned>(self) -> Result<T, Failure> {
        self.parse_where(|name| !self.taken.contains(&name)).map_err(|mut invalid| {
            // Complete the list of expected names.
            if invalid.reason.starts_with("unknown field") {
                invalid.reason += &format!(", `{}`", self.taken.join("`, `"));
            }
            invalid.into()
        })
    }

    fn parse_where<T: DeserializeOwned>(
        &self,
        has_name: impl Fn(&str) -> bool,
    ) -> Result<T, Invalid> {
        let pairs = self.uri.query().unwrap_or_default().split('&').filter(|pair| {
            form_urlencoded::parse(pair.as_bytes()).next().is_some_and(|(name, _)| has_name(&name))
        });
        let query = pairs.collect::<Vec<_>>().join("&");
        let query = serde_html_form::Deserializer::new(form_urlencoded::parse(query.as_bytes()));
        serde_path_to_error::deserialize(query)
            .map_err(|error| error_with_path(&error.path().to_string(), error.inner()))
    }
}

fn error_with_path(path: &str, error: &impl ToString) -> Invalid {
    let text = error.to_string();
    let is_root = matches!(path, "." | "?");
    let missing = text.strip_prefix("missing field `").and_then(|rest| rest.split_once('`'));
    match (missing, is_root) {
        (Some((name, _)), true) => Invalid::verbatim(name, "is missing"),
        (Some((name, _)), false) => Invalid::verbatim(format!("{path}.{name}"), "is missing"),
        (None, true) => Invalid::without_field(text),
        // The path locates the error, so drop the line and column.
        (None, false) => {
            let reason = text.split_once(" at line ").map_or(&*text, |(reason, _)| reason);
            Invalid::verbatim(path, explain_error(reason))
        }
    }
}

pub(crate) fn json_response(status: StatusCode, value: &impl Serialize) -> Response {
    let text = serde_json::to_string(value).expect("our types always encode");
    (status, [(CONTENT_TYPE, "application/json")], text).into_response()
}

/// The response to a request that stores an item: 201 if the item is new, else 200.
pub(crate) fn stored(is_new: bool, value: &impl Serialize) -> Response {
    json_response(if is_new { StatusCode::CREATED } else { StatusCode::OK }, value)
}

/// The response to a create request, which may have returned or replaced an existing item.
pub(crate) fn created(location: String, existed: bool, value: &impl Serialize) -> Response {
    ([(LOCATION, location)], stored(!existed, value)).into_response()
}

pub(crate) fn ok(value: &impl Serialize) -> Response {
    json_response(StatusCode::OK, value)
}
