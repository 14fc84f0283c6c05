//! Extractors for the request body, path and query, and helpers for JSON responses. Errors name the
//! path of the invalid field.

use std::cell::Cell;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::header::{CONTENT_TYPE, LOCATION};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::Page;
use boomerang_model::admin::overview::TaskCountQuery;
use boomerang_model::json::{Object, explain_error};
use boomerang_model::tasks::TaskPage;
use boomerang_wire::decoded_size;
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Rest;
use super::error::Failure;
use super::metered::Metered;

/// Time limit for receiving an entire request body.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Extracts an `application/json` body.
pub(crate) struct Json<T>(pub T);

impl<T: DeserializeOwned> FromRequest<Rest> for Json<T> {
    type Rejection = Failure;

    async fn from_request(request: Request<Body>, rest: &Rest) -> Result<Self, Failure> {
        check_content_type(request.headers())?;
        let RawBody(body) = RawBody::from_request(request, rest).await?;
        parse_json(&body).map(Self)
    }
}

/// Like [`Json`], but an empty body means `{}`.
pub(crate) struct OptionalJson<T>(pub T);

impl<T: DeserializeOwned + Default> FromRequest<Rest> for OptionalJson<T> {
    type Rejection = Failure;

    async fn from_request(request: Request<Body>, rest: &Rest) -> Result<Self, Failure> {
        let content_type = check_content_type(request.headers());
        let RawBody(body) = RawBody::from_request(request, rest).await?;
        if body.is_empty() {
            return Ok(Self(T::default()));
        }
        content_type?;
        parse_json(&body).map(Self)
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
        let text = format!("Content-Type: must be 'application/json', got '{content_type}'");
        return Err(Failure::invalid(text).with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
    }
    Ok(())
}

fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    let budget = Cell::new(decoded_size::budget(body.len()));
    let mut body = serde_json::Deserializer::from_slice(body);
    let parsed = serde_path_to_error::deserialize(Metered::new(&mut body, &budget));
    let Object(value) = parsed.map_err(|error| {
        Failure::invalid_body(error_with_path(&error.path().to_string(), error.inner()))
    })?;
    body.end().map_err(|error| Failure::invalid(format!("invalid request body: {error}")))?;
    Ok(value)
}

/// Extracts the unparsed body, regardless of its content type.
pub(crate) struct RawBody(pub Bytes);

impl FromRequest<Rest> for RawBody {
    type Rejection = Failure;

    async fn from_request(request: Request<Body>, rest: &Rest) -> Result<Self, Failure> {
        read_body(request.into_body(), rest.service.frame_bytes_max()).await.map(Self)
    }
}

pub(crate) fn read_body(
    body: Body,
    bytes_max: usize,
) -> BoxFuture<'static, Result<Bytes, Failure>> {
    Box::pin(async move {
        let body = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, bytes_max)).await;
        let body = body.map_err(|_| {
            Failure::invalid(format!("request body not received within {BODY_TIMEOUT:?}"))
        })?;
        body.map_err(|_| {
            let text = format!("request body exceeds {bytes_max} bytes or was interrupted");
            Failure::invalid(text).with_status(StatusCode::PAYLOAD_TOO_LARGE)
        })
    })
}

/// Extracts path parameters.
pub(crate) struct Path<T>(pub T);

impl<T: DeserializeOwned + Send> FromRequestParts<Rest> for Path<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, Failure> {
        let parsed = axum::extract::Path::from_request_parts(parts, rest).await;
        parsed
            .map(|axum::extract::Path(value)| Self(value))
            .map_err(|error| Failure::invalid(error.body_text()))
    }
}

/// Extracts query parameters.
pub(crate) struct Query<T>(pub T);

impl<T: DeserializeOwned> FromRequestParts<Rest> for Query<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &Rest) -> Result<Self, Failure> {
        parse_query(parts.uri.query().unwrap_or_default()).map(Self).map_err(Failure::invalid)
    }
}

fn parse_query<T: DeserializeOwned>(query: &str) -> Result<T, String> {
    let query = serde_html_form::Deserializer::new(url::form_urlencoded::parse(query.as_bytes()));
    serde_path_to_error::deserialize(query)
        .map_err(|error| error_with_path(&error.path().to_string(), error.inner()))
}

/// Query parameters that accompany a filter.
pub(crate) trait QueryOptions: DeserializeOwned {
    const NAMES: &'static [&'static str];
}

impl QueryOptions for Page {
    const NAMES: &'static [&'static str] = &["namespace", "limit", "cursor"];
}

impl QueryOptions for TaskPage {
    const NAMES: &'static [&'static str] = &["namespace", "limit", "cursor", "at"];
}

impl QueryOptions for TaskCountQuery {
    const NAMES: &'static [&'static str] = &["namespace", "bucket", "buckets"];
}

/// Extracts a filter and its options from the query. They are separate types so that a bulk change
/// can take the same filter in its body.
pub(crate) struct FilterQuery<F, O>(pub F, pub O);

impl<F: DeserializeOwned, O: QueryOptions> FromRequestParts<Rest> for FilterQuery<F, O> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &Rest) -> Result<Self, Failure> {
        let pairs = parts.uri.query().unwrap_or_default().split('&');
        let (options, filter): (Vec<&str>, Vec<&str>) = pairs.partition(|pair| {
            let decoded = url::form_urlencoded::parse(pair.as_bytes()).next();
            decoded.is_some_and(|(name, _)| O::NAMES.contains(&&*name))
        });
        let filter = parse_query(&filter.join("&")).map_err(|mut text| {
            // Complete the list of expected names.
            if text.contains("unknown field") {
                text = format!("{text}, `{}`", O::NAMES.join("`, `"));
            }
            Failure::invalid(text)
        })?;
        Ok(Self(filter, parse_query(&options.join("&")).map_err(Failure::invalid)?))
    }
}

fn error_with_path(path: &str, error: &impl ToString) -> String {
    let text = error.to_string();
    let is_root = matches!(path, "." | "?");
    if let Some((name, _)) =
        text.strip_prefix("missing field `").and_then(|rest| rest.split_once('`'))
    {
        return if is_root {
            format!("{name}: is missing")
        } else {
            format!("{path}.{name}: is missing")
        };
    }
    match is_root {
        true => text,
        // The path locates the error, so drop the line and column.
        false => format!(
            "{path}: {}",
            explain_error(text.split_once(" at line ").map_or(&*text, |(message, _)| message))
        ),
    }
}

pub(crate) fn json_response(status: StatusCode, value: &impl Serialize) -> Response {
    let text = serde_json::to_string(value).expect("our types always encode");
    (status, [(CONTENT_TYPE, "application/json")], text).into_response()
}

/// The response to a create request: 200 if it returned or replaced an existing item, else 201.
pub(crate) fn created(location: String, existed: bool, value: &impl Serialize) -> Response {
    let status = if existed { StatusCode::OK } else { StatusCode::CREATED };
    ([(LOCATION, location)], json_response(status, value)).into_response()
}

pub(crate) fn ok(value: &impl Serialize) -> Response {
    json_response(StatusCode::OK, value)
}
