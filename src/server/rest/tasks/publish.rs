//! A task whose payload is the body as it is, and of which all else is said by headers: what sends a request to a URL can send it
//! later by putting this before it.

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use boomerang_model::tasks::policy::{Callback, Retry};
use boomerang_model::tasks::{NewTask, Registered};
use serde::Deserialize;
use serde::de::IntoDeserializer;
use serde::de::value::Error;

use super::{IDEMPOTENCY_KEY, header, register, traceparent};
use crate::rest::auth::caller::{BEFORE_URL, HttpCaller, NAMESPACE};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::Raw;

/// All that headers of ours can say; they say nothing to the receiver.
const HEADERS: [&str; 7] = [
    NAMESPACE,
    "boomerang-delay",
    "boomerang-due",
    "boomerang-every",
    "boomerang-attempts",
    "boomerang-secret",
    "boomerang-name",
];

/// What a header says, read as the field of the same name would be; `None` when there is none.
fn said<T: for<'de> Deserialize<'de>>(headers: &HeaderMap, name: &str) -> Result<Option<T>, Failure> {
    let text = header(headers, name)?;
    if text.is_empty() {
        return Ok(None);
    }
    let read = T::deserialize(IntoDeserializer::<Error>::into_deserializer(text));
    read.map(Some).map_err(|error| Failure::invalid(format!("{name}: {error}")))
}

/// Register a task by its receiver's URL
///
/// The body comes to the URL as it is, with its content type, as a `POST`. The URL can be given as it is, or percent-encoded; a query is
/// a part of it.
#[utoipa::path(
    post, path = "/v1/publish/{url}", tag = "tasks", operation_id = "publish",
    params(
        ("url" = String, Path, description = "Where it goes", example = "http://127.0.0.1:9000/due"),
        ("Boomerang-Namespace" = Option<String>, Header, description = "Where to work; by itself, where the client has a role"),
        ("Boomerang-Delay" = Option<String>, Header, description = "Due so long from now, like `1h30m`; at once, if nothing says when"),
        ("Boomerang-Due" = Option<String>, Header, description = "Due then, instead of a delay: RFC 3339, or milliseconds since 1970"),
        ("Boomerang-Every" = Option<String>, Header, description = "Comes back again and again, so far apart"),
        ("Boomerang-Attempts" = Option<String>, Header, description = "How often it is tried, with pauses that grow from a second on"),
        ("Boomerang-Secret" = Option<String>, Header, description = "Deliveries are signed with it, as Standard Webhooks say"),
        ("Boomerang-Name" = Option<String>, Header, description = "To find it again"),
        ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same task, however often it is sent"),
        ("traceparent" = Option<String>, Header, description = "The trace that deliveries are to be part of, as W3C Trace Context says"),
    ),
    request_body(content(("*/*")), description = "The payload, of any type"),
    responses(
        (status = 201, description = "It is stored", body = Registered, headers(("Location" = String, description = "The task"))),
        (status = 200, description = "It was there already, under the same idempotency key", body = Registered),
        Refusals,
    )
)]
pub(crate) async fn publish(
    asker: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    Raw(body): Raw,
) -> Result<Response, Failure> {
    let behind = uri.path_and_query().and_then(|whole| whole.as_str().strip_prefix(BEFORE_URL)).unwrap_or_default();
    let path = uri.path().strip_prefix(BEFORE_URL).unwrap_or_default();
    let unknown =
        headers.keys().find(|name| name.as_str().starts_with("boomerang-") && !HEADERS.contains(&name.as_str()));
    if let Some(unknown) = unknown {
        return Err(Failure::invalid(format!("{unknown}: there is no such header; there are {}", HEADERS.join(", "))));
    }
    // As it is, it has slashes; what it has encoded itself stays as it is.
    let url = match path.contains("://") {
        true => behind.to_owned(),
        false if uri.query().is_some() => {
            return Err(Failure::invalid("url: is percent-encoded up to its '?'; so must be that and what follows"));
        }
        false => percent_encoding::percent_decode_str(path)
            .decode_utf8()
            .map_err(|_| Failure::invalid("url: is not UTF-8"))?
            .into_owned(),
    };
    let attempts = header(&headers, "boomerang-attempts")?;
    let retry = match attempts.is_empty() {
        true => None,
        false => Some(Retry::growing(
            attempts.parse().map_err(|_| Failure::invalid("boomerang-attempts: must be a number from 1 to 1000"))?,
        )),
    };
    let text = |name: &str| Ok::<_, Failure>(Some(header(&headers, name)?.to_owned()).filter(|text| !text.is_empty()));
    let task = NewTask {
        delay: said(&headers, "boomerang-delay")?,
        due: said(&headers, "boomerang-due")?,
        every: said(&headers, "boomerang-every")?,
        callback: Some(Callback::to(url, text("boomerang-secret")?)),
        retry,
        name: text("boomerang-name")?,
        idempotency_key: text(IDEMPOTENCY_KEY)?,
        content_type: text(CONTENT_TYPE.as_str())?,
        ..NewTask::default()
    };
    let mut message = task.into_message(traceparent(&headers))?;
    message.payload = body;
    register(&asker, message).await
}
