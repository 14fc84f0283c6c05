//! HTTP callbacks. Each attempt is one request whose body is the raw payload, unless the endpoint
//! requests an [`envelope`].
//!
//! Delivery metadata is sent in headers, with `%` and any byte that is not printable ASCII
//! percent-encoded. Any 2xx status is a success. The response body is read only up to a size and
//! time limit, so an endless body causes the connection to be closed but does not fail the attempt.
//! The exceptions are an envelope and a workflow step's output, which must arrive in full.
//!
//! This module follows redirects itself, because the request must keep its method and payload.
//! Redirects are followed only if the callback enables them. A 303 (which requests a GET) and a
//! redirect from `https` to `http` are never followed. A redirect to another origin drops the
//! callback's own headers.
//!
//! Proxy environment variables are ignored: they belong to the node's operator, not to the client
//! that owns the callback.

use std::fmt::{Display, Write as _};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_base::clock::unix_time;
use boomerang_base::metric_types::LatenessTimer;
use boomerang_core::causes::find_cause;
use boomerang_core::{
    CallbackOptions, Delivery, FailedResponse, Failure, FailureClass, Headers, HttpMethod,
    NamespaceId, Secret, UrlParts,
};
use boomerang_schema::sealing::Keyring;
use boomerang_workflow::VALUE_BYTES_MAX;
use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue,
    LOCATION, RETRY_AFTER, USER_AGENT,
};
use hyper::{Method, Request, Response, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use sha2::Sha256;
use tokio::time::{Instant, timeout_at};
use url::Url;

use crate::connect::ConnectorError;
use crate::failures::SendError;
use crate::pool::{Pool, RequestError};
use crate::timed_body::TimedBody;
use crate::{
    AttemptResult, USER_AGENT_TEXT, cannot_decrypt, envelope, failures, open_secret, with_owner,
};

const REDIRECTS_MAX: usize = 5;
/// Size and time limits for reading a response body.
const BODY_BYTES_MAX: usize = 16 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_millis(250);
/// Shorter header values are not redacted from responses. They are unlikely to be credentials, and
/// likely to match unrelated text.
const REDACTED_BYTES_MIN: usize = 8;

pub struct HttpTransport {
    pub keyring: Arc<Keyring>,
    pub pool: Pool,
}

impl HttpTransport {
    /// Opens a new connection to the origin of `url`, and closes it without a request.
    pub async fn check(&self, namespace: NamespaceId, url: &str) -> Result<(), ConnectorError> {
        let origin: Uri = Url::parse(url)?.origin().ascii_serialization().parse()?;
        self.pool.open(namespace, origin).await.map(drop)
    }

    /// If `output` is given, it receives the full body of a successful response.
    pub async fn deliver(
        &self,
        namespace: NamespaceId,
        delivery: &Delivery,
        time_limit: Duration,
        lateness: &LatenessTimer,
        mut output: Option<&mut Bytes>,
    ) -> Result<(), SendError> {
        let callback = &delivery.policy.callback;
        let endpoint = callback.endpoint.as_str();
        let opened = self.keyring.open_url(endpoint).map_err(cannot_decrypt)?;
        let mut url = Url::parse(&opened).map_err(|error| invalid_url(endpoint, &error))?;
        let (secrets, own_headers) = self.open_credentials(&callback.options)?;
        let method = callback.options.method.unwrap_or_default();
        let mut is_same_origin = true;
        let wants_envelope = callback.endpoint.wants_envelope();
        let body = if wants_envelope {
            // The payload owns the attempt's memory permit, which must last as long as the body.
            with_owner(envelope::encode_request(delivery).into(), delivery.payload.clone())
        } else {
            delivery.payload.clone()
        };
        let mut headers = headers(delivery, &body, &secrets);
        if wants_envelope {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static(envelope::CONTENT_TYPE));
        }
        let deadline = Instant::now() + time_limit;
        for redirects in 0..=REDIRECTS_MAX {
            let origin = UrlParts::new(url.as_str()).origin();
            let target = origin.as_str();
            let timed_out = |_| failures::response_timeout(target, time_limit);
            let build_request = || {
                let mut request = request(method, &url, &headers, &body, lateness)?;
                if is_same_origin {
                    request.headers_mut().extend(own_headers.clone());
                }
                Ok::<_, Failure>(request)
            };
            let send = |request| self.pool.send(namespace, callback.options.http2, request);
            let exchange = async {
                let first_result = send(build_request()?).await;
                match first_result {
                    // Safe to resend: the receiver reported that it did not process the request.
                    Err(RequestError::Http(error)) if was_not_processed(&error) => {
                        Ok(send(build_request()?).await)
                    }
                    first_result => Ok(first_result),
                }
            };
            let exchange: Result<Result<_, Failure>, _> = timeout_at(deadline, exchange).await;
            let result = exchange.map_err(timed_out)??;
            let (response, _lease) = result.map_err(|error| match &error {
                RequestError::Connect(error) if redirects == 0 => {
                    failures::connect_error(target, &**error)
                }
                // After a redirect, a receiver has already seen the attempt.
                _ => SendError::Other(request_failure(target, &error)),
            })?;
            if wants_envelope && response.status().is_success() {
                let checked = timeout_at(deadline, check_envelope_body(target, response)).await;
                return Ok(checked.map_err(timed_out)??);
            }
            if let Some(output) = output.take_if(|_| response.status().is_success()) {
                let body = timeout_at(deadline, read_full_body(target, response)).await;
                *output = body.map_err(timed_out)??;
                return Ok(());
            }
            let next =
                if callback.options.follow_redirects { redirect(&url, &response) } else { None };
            let Some(next) = next else {
                return Ok(check_status(&url, response, deadline, &own_headers).await?);
            };
            if url.scheme() == "https" && next.scheme() != "https" {
                let text =
                    format!("{target}: redirects to http://, which is not followed from https://");
                return Err(Failure::new(FailureClass::BadStatus, text).into());
            }
            read_body_prefix(response, deadline).await;
            // Once dropped, the headers stay dropped. Otherwise the other origin could choose the
            // path to which they are sent.
            is_same_origin &= next.origin() == url.origin();
            url = next;
        }
        let target = UrlParts::new(endpoint).origin();
        let text = format!("{target}: more than {REDIRECTS_MAX} redirects");
        Err(Failure::new(FailureClass::BadStatus, text).into())
    }

    /// Decrypts the signing secrets and the callback's own headers.
    fn open_credentials(
        &self,
        options: &CallbackOptions,
    ) -> Result<(Vec<Secret>, HeaderMap), Failure> {
        let open = |secret: &Secret| open_secret(&self.keyring, secret);
        let mut headers = HeaderMap::new();
        for (name, value) in options.headers.iter() {
            let (Ok(header_name), Ok(mut value)) =
                (HeaderName::try_from(name), HeaderValue::from_str(open(value)?.expose()))
            else {
                // As in `cannot_decrypt`, this class does not count against the receiver.
                let text = format!("header '{name}' is not valid");
                return Err(Failure::new(FailureClass::CircuitOpen, text));
            };
            value.set_sensitive(true);
            headers.insert(header_name, value);
        }
        let secrets: Result<Vec<Secret>, Failure> = options.signing_secrets().map(open).collect();
        Ok((secrets?, headers))
    }
}

fn request(
    method: HttpMethod,
    url: &Url,
    headers: &HeaderMap,
    payload: &Bytes,
    lateness: &LatenessTimer,
) -> Result<Request<TimedBody>, Failure> {
    // Strip the credentials, which go in a header, and the fragment, which is never sent.
    let mut request_url = url.clone();
    let _ = request_url.set_username("");
    let _ = request_url.set_password(None);
    request_url.set_fragment(None);
    let uri: Uri =
        request_url.as_str().parse().map_err(|error| invalid_url(url.as_str(), &error))?;
    let mut request = Request::new(TimedBody::new(payload.clone(), lateness.clone()));
    let method = match method {
        HttpMethod::Post => Method::POST,
        HttpMethod::Put => Method::PUT,
        HttpMethod::Patch => Method::PATCH,
        HttpMethod::Delete => Method::DELETE,
        HttpMethod::Get => Method::GET,
    };
    *request.method_mut() = method;
    *request.uri_mut() = uri;
    *request.headers_mut() = headers.clone();
    if let Some(credentials) = credentials(url) {
        request.headers_mut().insert(AUTHORIZATION, credentials);
    }
    Ok(request)
}

fn invalid_url(url: &str, error: &dyn Display) -> Failure {
    let target = UrlParts::new(url).origin();
    Failure::new(FailureClass::Unreachable, format!("{target}: invalid URL: {error}"))
}

/// Builds a Basic `Authorization` value from a URL like `https://name:password@host/`.
fn credentials(url: &Url) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let mut text: Vec<u8> = percent_decode_str(url.username()).collect();
    text.push(b':');
    text.extend(percent_decode_str(url.password().unwrap_or_default()));
    let mut value = HeaderValue::try_from(format!("Basic {}", BASE64.encode(text)))
        .expect("base64 is a valid header value");
    value.set_sensitive(true);
    Some(value)
}

fn request_failure(target: &str, error: &RequestError) -> Failure {
    match error {
        RequestError::Connect(error) => failures::cannot_connect(target, &**error),
        RequestError::Http(error) if error.is_parse() => {
            Failure::new(FailureClass::BadResponse, format!("{target}: the response is not HTTP"))
        }
        RequestError::Http(error) => failures::connection_lost(target, error),
    }
}

/// Whether an HTTP/2 receiver guaranteed that it did not process the request, through
/// `REFUSED_STREAM` or a graceful `GOAWAY`.
fn was_not_processed(error: &hyper::Error) -> bool {
    let Some(error) = find_cause::<h2::Error>(error) else { return false };
    let is_stream_refused = error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM);
    let is_graceful_shutdown = error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
    error.is_remote() && (is_stream_refused || is_graceful_shutdown)
}

/// Returns the redirect target if the request should be repeated there.
fn redirect(from: &Url, response: &Response<Incoming>) -> Option<Url> {
    let is_followable = matches!(
        response.status(),
        StatusCode::MOVED_PERMANENTLY
            | StatusCode::FOUND
            | StatusCode::TEMPORARY_REDIRECT
            | StatusCode::PERMANENT_REDIRECT
    );
    let location = response.headers().get(LOCATION).filter(|_| is_followable)?;
    let next = from.join(location.to_str().ok()?).ok()?;
    matches!(next.scheme(), "http" | "https").then_some(next)
}

async fn check_status(
    url: &Url,
    response: Response<Incoming>,
    deadline: Instant,
    own_headers: &HeaderMap,
) -> AttemptResult {
    let status = response.status();
    let honors_retry_after =
        matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
    let retry_after_ms =
        response.headers().get(RETRY_AFTER).filter(|_| honors_retry_after).and_then(retry_after_ms);
    let location = response.headers().get(LOCATION).filter(|_| status.is_redirection());
    let location = location.and_then(|location| url.join(location.to_str().ok()?).ok());
    // Reading the body to its end lets the connection be reused.
    let body = read_body_prefix(response, deadline).await;
    if status.is_success() {
        return Ok(());
    }
    let body = redact_header_values(&String::from_utf8_lossy(&body), own_headers);
    let target = UrlParts::new(url.as_str()).origin();
    let mut text = format!("{target}: the receiver returned {status}");
    if let Some(location) = location.filter(Url::has_host) {
        let origin = UrlParts::new(location.as_str()).origin();
        let _ = write!(text, ", a redirect to a URL on {origin}, which was not followed");
    }
    let response = Some(Box::new(FailedResponse::new(status.as_u16(), body.as_bytes())));
    let is_final = status == StatusCode::GONE;
    Err(Failure {
        retry_after_ms,
        is_final,
        response,
        ..Failure::new(FailureClass::BadStatus, text)
    })
}

/// Replaces the header values that an error response quotes. The task's owner sees the response,
/// but may not know the credentials of a destination.
///
/// The task's owner can add headers of its own, and may control parts of the response. So:
///
/// - The destination's headers come first in `headers`. Replacing an overlapping value before them
///   would leave the rest of a credential visible.
/// - The text keeps its length. If it shrank, a credential that [`BODY_BYTES_MAX`] cut short could
///   move into the part that is stored.
fn redact_header_values(text: &str, headers: &HeaderMap) -> String {
    let mut text = text.to_owned();
    for value in headers.values().filter_map(|value| value.to_str().ok()) {
        // A receiver may quote only the token of `Bearer <token>`.
        let token = value.rsplit(' ').next().unwrap_or_default();
        for secret in [value, token] {
            if secret.len() >= REDACTED_BYTES_MIN {
                text = text.replace(secret, &"*".repeat(secret.len()));
            }
        }
    }
    text
}

/// Reads the response envelope, whose status decides the result. The HTTP status is not enough:
/// receivers written for the original Boomerang protocol return 200 even on failure.
async fn check_envelope_body(target: &str, mut response: Response<Incoming>) -> AttemptResult {
    let mut body = Vec::new();
    while body.len() < BODY_BYTES_MAX
        && let Some(chunk) = next_chunk(target, &mut response).await?
    {
        body.extend_from_slice(&chunk);
    }
    envelope::check_envelope(target, Bytes::from(body))
}

/// Reads a workflow step's output. Partial output is useless, so an incomplete body fails the
/// attempt.
async fn read_full_body(target: &str, mut response: Response<Incoming>) -> Result<Bytes, Failure> {
    let mut body = Vec::new();
    while let Some(chunk) = next_chunk(target, &mut response).await? {
        if body.len() + chunk.len() > VALUE_BYTES_MAX {
            let text = format!(
                "{target}: the response exceeds the step output limit of {VALUE_BYTES_MAX} bytes"
            );
            return Err(Failure::new(FailureClass::TooLarge, text));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.into())
}

/// The next part of the body, which is empty for trailers. `None` at the end.
async fn next_chunk(
    target: &str,
    response: &mut Response<Incoming>,
) -> Result<Option<Bytes>, Failure> {
    let frame = response.frame().await.transpose();
    let frame = frame.map_err(|error| failures::connection_lost(target, &error))?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Reads at most [`BODY_BYTES_MAX`] of the body, for at most [`BODY_TIMEOUT`].
async fn read_body_prefix(mut response: Response<Incoming>, deadline: Instant) -> Vec<u8> {
    let deadline = deadline.min(Instant::now() + BODY_TIMEOUT);
    let mut body = Vec::new();
    while let Ok(Some(Ok(frame))) = timeout_at(deadline, response.frame()).await {
        let Ok(chunk) = frame.into_data() else { continue };
        let remaining = BODY_BYTES_MAX - body.len();
        body.extend_from_slice(&chunk[..chunk.len().min(remaining)]);
        if chunk.len() > remaining {
            break;
        }
    }
    body
}

/// Parses `Retry-After`, which is either a number of seconds or an HTTP date.
fn retry_after_ms(value: &HeaderValue) -> Option<u64> {
    let text = value.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse::<u64>() {
        return Some(seconds.saturating_mul(1000));
    }
    let at = httpdate::parse_http_date(text).ok()?;
    let delay = at.duration_since(SystemTime::now()).unwrap_or_default();
    Some(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX))
}

/// The headers that describe the delivery. Messages to brokers have them too.
pub(crate) fn metadata_headers(delivery: &Delivery) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(16);
    let mut put = |name: &'static str, text: &str| {
        headers.insert(HeaderName::from_static(name), encode_header_value(text));
    };
    put("x-boomerang-task-id", &delivery.task.to_string());
    put("x-boomerang-client-id", delivery.client.as_str());
    put("x-boomerang-occurrence", &delivery.occurrence.to_string());
    put("x-boomerang-attempt", &delivery.attempt.to_string());
    put("x-boomerang-due", &delivery.due_ms.to_string());
    put("x-boomerang-fence", &format!("{}.{}", delivery.fence.term, delivery.fence.seq));
    if let Some(name) = &delivery.name {
        put("x-boomerang-name", name);
    }
    if let Some(dead_letter) = &delivery.dead_letter {
        put("x-boomerang-dead-letter", &dead_letter.id.to_string());
        put("x-boomerang-dead-attempts", &dead_letter.attempts.to_string());
        put("x-boomerang-dead-error", &dead_letter.failure.to_string());
        if let Some(handler) = &dead_letter.handler {
            put("x-boomerang-dead-job", &dead_letter.id.task.to_string());
            put("x-boomerang-dead-handler", handler);
        }
    }
    let task_headers = delivery.headers.as_deref();
    if let Some(id) = task_headers.and_then(Headers::correlation_id) {
        put("x-boomerang-correlation-id", id);
    }
    if let Some(traceparent) = task_headers.and_then(Headers::traceparent) {
        put("traceparent", traceparent);
    }
    headers
}

/// Builds the request headers, including one signature per secret.
fn headers(delivery: &Delivery, body: &Bytes, secrets: &[Secret]) -> HeaderMap {
    let mut headers = metadata_headers(delivery);
    let task_headers = delivery.headers.as_deref();
    if !secrets.is_empty() {
        let now = unix_time().as_secs();
        let id = message_id(delivery);
        let signatures: Vec<_> =
            secrets.iter().map(|secret| signature(secret, &id, now, body)).collect();
        headers.insert("webhook-signature", encode_header_value(&signatures.join(" ")));
        headers.insert("webhook-id", encode_header_value(&id));
        headers.insert("webhook-timestamp", now.into());
    }
    let content_type = task_headers
        .and_then(Headers::content_type)
        .and_then(|text| HeaderValue::from_str(text).ok());
    let default_type = HeaderValue::from_static("application/octet-stream");
    headers.insert(CONTENT_TYPE, content_type.unwrap_or(default_type));
    // hyper omits the length of an empty body, and some servers reject such a POST with 411.
    if body.is_empty() && delivery.policy.callback.options.method != Some(HttpMethod::Get) {
        headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    }
    headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
    headers.insert(USER_AGENT, HeaderValue::from_static(USER_AGENT_TEXT));
    headers
}

/// Returns the `webhook-id` value, which is the same for all attempts of an occurrence. A dead
/// letter notification has its own ID.
fn message_id(delivery: &Delivery) -> String {
    match &delivery.dead_letter {
        Some(dead_letter) => dead_letter.id.to_string(),
        None => format!("{}.{}", delivery.task, delivery.occurrence),
    }
}

/// Signs the payload as specified by Standard Webhooks 1.0.
fn signature(secret: &Secret, id: &str, timestamp: u64, payload: &Bytes) -> String {
    let mut mac =
        Hmac::<Sha256>::new_from_slice(&secret.key()).expect("HMAC accepts keys of any length");
    mac.update(format!("{id}.{timestamp}.").as_bytes());
    mac.update(payload);
    format!("v1,{}", BASE64.encode(mac.finalize().into_bytes()))
}

/// Percent-encodes `%`, a leading or trailing space, and any byte that is not printable ASCII.
fn encode_header_value(text: &str) -> HeaderValue {
    let bytes = text.as_bytes();
    let mut out = String::with_capacity(bytes.len());
    for (index, byte) in bytes.iter().enumerate() {
        let is_interior = index > 0 && index + 1 < bytes.len();
        match byte {
            b' ' if is_interior => out.push(' '),
            b'%' | ..=b' ' | 0x7f.. => {
                let _ = write!(out, "%{byte:02X}");
            }
            _ => out.push(char::from(*byte)),
        }
    }
    HeaderValue::try_from(out).expect("printable ASCII is a valid header value")
}
