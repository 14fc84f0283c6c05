//! `POST /v1/publish/{receiver_url}` creates a task whose payload is the raw request body and whose
//! settings come from headers. Any program that posts to a URL can delay that request by prefixing
//! the URL with this server's address and `/v1/publish/`.

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use boomerang_model::{Callback, NewTask, RetryPolicy, TaskCreated};
use boomerang_openapi::endpoint;
use serde::Deserialize;
use serde::de::IntoDeserializer;
use serde::de::value::Error;

use super::{IDEMPOTENCY_KEY, create_from_message, header};
use crate::rest::auth::caller::{
    HttpCaller, IdempotencyParam, NAMESPACE, PUBLISH_PREFIX, TraceParam,
};
use crate::rest::error::Failure;
use crate::rest::json::RawBody;

/// All supported `Boomerang-*` headers. They are not forwarded to the receiver.
const HEADERS: [&str; 10] = [
    NAMESPACE,
    "boomerang-delay",
    "boomerang-due",
    "boomerang-every",
    "boomerang-attempts",
    "boomerang-secret",
    "boomerang-name",
    "boomerang-key",
    "boomerang-on-conflict",
    "boomerang-method",
];

/// Parses a header in the same way as the JSON field of the same name. Returns `None` if it is
/// absent.
fn parse_header<T: for<'de> Deserialize<'de>>(
    headers: &HeaderMap,
    name: &str,
) -> Result<Option<T>, Failure> {
    let text = header(headers, name)?;
    if text.is_empty() {
        return Ok(None);
    }
    let parsed = T::deserialize(IntoDeserializer::<Error>::into_deserializer(text));
    parsed.map(Some).map_err(|error| Failure::invalid(name, error))
}

/// Create a task by its receiver's URL
///
/// The request body is delivered to the URL unchanged, with the same content type. The
/// URL may be written literally or percent-encoded. The query string is part of the receiver's URL.
#[endpoint(
    post, path = "/v1/publish/{receiver_url}", tag = "tasks",
    params(
        ("receiver_url" = String, Path, description = "URL of the receiver", example = "http://127.0.0.1:9000/due"),
        ("Boomerang-Namespace" = Option<String>, Header, description = "Namespace to operate in. Defaults to the namespace in which the client has a role"),
        ("Boomerang-Delay" = Option<String>, Header, description = "Delay until the task is due, such as `1h30m`. If no header sets a due time, the task is due immediately"),
        ("Boomerang-Due" = Option<String>, Header, description = "Due time, instead of a delay: RFC 3339, or milliseconds since the Unix epoch"),
        ("Boomerang-Every" = Option<String>, Header, description = "Interval at which the task repeats"),
        ("Boomerang-Attempts" = Option<String>, Header, description = "Maximum number of attempts. Retries use exponential backoff, starting at one second"),
        ("Boomerang-Secret" = Option<String>, Header, description = "Secret for signing deliveries according to Standard Webhooks"),
        ("Boomerang-Name" = Option<String>, Header, description = "Name by which the task can be searched"),
        ("Boomerang-Key" = Option<String>, Header, description = "Your own name for the task. At most one unfinished task of the client has the key"),
        ("Boomerang-On-Conflict" = Option<String>, Header, description = "If an unfinished task has the key: `keep` (the default), `replace` or `reject`"),
        ("Boomerang-Method" = Option<String>, Header, description = "HTTP method of the delivery. Default: `POST`"), IdempotencyParam,
        TraceParam,
    ),
    // Generated Java clients can send neither `*/*` nor a body without a schema.
    request_body(content((String = "text/plain")), description = "The payload. Any other content type is also accepted"),
    responses(
        (status = 201, description = "The task was stored", body = TaskCreated, headers(("Location" = String, description = "Path of the task"))),
        (status = 200, description = "A task with the same idempotency key or key was returned or replaced", body = TaskCreated),
    )
)]
pub(super) async fn publish_task(
    caller: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    RawBody(body): RawBody,
) -> Result<Response, Failure> {
    let raw_url = uri
        .path_and_query()
        .and_then(|target| target.as_str().strip_prefix(PUBLISH_PREFIX))
        .unwrap_or_default();
    let path = uri.path().strip_prefix(PUBLISH_PREFIX).unwrap_or_default();
    let unknown_header = headers
        .keys()
        .find(|name| name.as_str().starts_with("boomerang-") && !HEADERS.contains(&name.as_str()));
    if let Some(name) = unknown_header {
        return Err(Failure::invalid(
            name,
            format!("unknown header; supported headers are {}", HEADERS.join(", ")),
        ));
    }
    // A URL that contains `://` is literal, so any percent-escapes in it are preserved.
    let url = match path.contains("://") {
        true => raw_url.to_owned(),
        false if uri.query().is_some() => {
            return Err(Failure::invalid(
                "receiver_url",
                "if the URL is percent-encoded, its '?' and query must be encoded too",
            ));
        }
        false => percent_encoding::percent_decode_str(path)
            .decode_utf8()
            .map_err(|_| Failure::invalid("receiver_url", "must be valid UTF-8"))?
            .into_owned(),
    };
    let attempts = header(&headers, "boomerang-attempts")?;
    let retry = match attempts.is_empty() {
        true => None,
        false => Some(RetryPolicy::exponential(attempts.parse().map_err(|_| {
            Failure::invalid("boomerang-attempts", "must be a number from 1 to 1000")
        })?)),
    };
    let text = |name: &str| parse_header::<String>(&headers, name);
    let task = NewTask {
        delay: parse_header(&headers, "boomerang-delay")?,
        due: parse_header(&headers, "boomerang-due")?,
        every: parse_header(&headers, "boomerang-every")?,
        callback: Some(Callback {
            method: text("boomerang-method")?,
            ..Callback::new(url, text("boomerang-secret")?)
        }),
        retry,
        name: text("boomerang-name")?,
        key: text("boomerang-key")?,
        on_conflict: parse_header(&headers, "boomerang-on-conflict")?,
        idempotency_key: text(IDEMPOTENCY_KEY)?,
        content_type: text(CONTENT_TYPE.as_str())?,
        ..NewTask::default()
    };
    let mut message = task.into_message()?;
    message.payload = body;
    create_from_message(&caller, message).await
}
