//! HTTP middleware: request IDs, security headers, compression and CORS.
//!
//! axum clones and boxes the inner layers once for each layer and request, which costs a few
//! percent of a small request's CPU time. Add to an existing layer instead of adding another.

use std::sync::Arc;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, COOKIE, ETAG, LOCATION, REFERER,
    RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version};
use axum::middleware::{self, Next};
use axum::response::Response;
use boomerang_service::auth::authenticator::random_hex;
use tower_http::compression::predicate::{DefaultPredicate, Predicate, SizeAbove};
use tower_http::compression::{CompressionLayer, CompressionLevel};
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};
use tracing::Instrument;

use super::error::{RATE_LIMIT, RATE_LIMIT_POLICY};

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// A longer request ID from the client is replaced with a generated one.
const ID_BYTES_MAX: usize = 128;
/// Number of random bytes in a generated request ID.
const ID_BYTES: usize = 8;
/// Smaller bodies cost more to compress than to send.
const COMPRESSION_MIN_BYTES: u64 = 4 * 1024;

/// Adds the client's request ID, or a generated one, to the response and to the request's tracing
/// span.
pub(crate) async fn with_request_id<F: Future<Output = Response>>(
    request: Request,
    respond: impl FnOnce(Request) -> F,
) -> Response {
    let supplied_id = request
        .headers()
        .get(&REQUEST_ID)
        .filter(|id| id.len() <= ID_BYTES_MAX && id.to_str().is_ok());
    let generate = || {
        HeaderValue::try_from(random_hex(ID_BYTES)).expect("hex digits are a valid header value")
    };
    let id = supplied_id.cloned().unwrap_or_else(generate);
    let span = tracing::info_span!("request", request_id = id.to_str().unwrap_or_default());
    let mut response = respond(request).instrument(span.clone()).await;
    // Do not log the path: it may contain a token or a receiver's credentials.
    tracing::debug!(parent: &span, status = response.status().as_u16(), "request completed");
    response.headers_mut().insert(REQUEST_ID, id);
    response
}

/// Adds headers that stop browsers from executing a response and caches from storing it. This is
/// needed because responses contain client-supplied data and share the panel's origin.
async fn add_security_headers(request: Request, next: Next) -> Response {
    let is_from_web_page =
        request.headers().contains_key(REFERER) || request.headers().contains_key(COOKIE);
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers
        .insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox; default-src 'none'"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // A `Basic` challenge would make the browser open its own login dialog over the web page that
    // sent the request.
    if is_from_web_page && let Some(challenge) = headers.get_mut(WWW_AUTHENTICATE) {
        *challenge = HeaderValue::from_static("Bearer");
    }
    response
}

/// Compresses the whole body at once. An encoder takes about 300 KiB, and would otherwise stay in
/// memory until the client has read the response.
async fn finish_compression(response: Response) -> Result<Response, StatusCode> {
    if !response.headers().contains_key(CONTENT_ENCODING) {
        return Ok(response);
    }
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    Ok(Response::from_parts(parts, body.into()))
}

/// Errors are not compressed, because callers without credentials can cause them. Neither are event
/// streams.
pub(super) fn with_security_headers_and_compression<S: Clone + Send + Sync + 'static>(
    routes: Router<S>,
) -> Router<S> {
    let is_success =
        |status: StatusCode, _: Version, _: &HeaderMap, _: &Extensions| status.is_success();
    let predicate =
        DefaultPredicate::new().and(SizeAbove::new(COMPRESSION_MIN_BYTES)).and(is_success);
    let finish = |request: Request, next: Next| async {
        finish_compression(add_security_headers(request, next).await).await
    };
    // Most HTTP libraries ask for gzip, so this also applies to the jobs that workers claim.
    let compression = CompressionLayer::new().quality(CompressionLevel::Fastest);
    routes.layer((middleware::from_fn(finish), compression.compress_when(predicate)))
}

/// Allows cross-origin requests from `origins`, such as `https://panel.example`.
pub(crate) fn with_cors<S: Clone + Send + Sync + 'static>(
    routes: Router<S>,
    origins: &Arc<[HeaderValue]>,
) -> Router<S> {
    if origins.is_empty() {
        return routes;
    }
    let cors = CorsLayer::new()
        .allow_origin(AllowOrigin::list(origins.iter().cloned()))
        .allow_methods([Method::GET, Method::POST, Method::PUT, Method::PATCH, Method::DELETE])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers([ETAG, LOCATION, RETRY_AFTER, RATE_LIMIT, RATE_LIMIT_POLICY, REQUEST_ID]);
    routes.layer(cors)
}
