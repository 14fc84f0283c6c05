//! What answers have around them: the number of a request, compression, and pages of other origins that may ask.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, COOKIE, ETAG, LOCATION, REFERER, RETRY_AFTER, WWW_AUTHENTICATE,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderName, HeaderValue, Method};
use axum::middleware::{self, Next};
use axum::response::Response;
use boomerang_service::auth::authenticator::random_hex;
use tower_http::compression::CompressionLayer;
use tower_http::compression::predicate::{DefaultPredicate, Predicate, SizeAbove};
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};
use tracing::Instrument;

use super::error::{RATE_LIMIT, RATE_LIMIT_POLICY};

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// Longer ones are not taken on.
const ID_BYTES_MAX: usize = 128;
/// Of what is made up.
const ID_BYTES: usize = 8;
/// Less than this costs more to compress than to send.
const COMPRESSED_FROM_BYTES: u16 = 4 * 1024;

/// The one that the request has, or another: in the answer, and in whatever the log says of it.
async fn with_id(request: Request, next: Next) -> Response {
    let given = request.headers().get(&REQUEST_ID).filter(|id| id.len() <= ID_BYTES_MAX && id.to_str().is_ok());
    let made = || HeaderValue::try_from(random_hex(ID_BYTES)).expect("digits are visible");
    let id = given.cloned().unwrap_or_else(made);
    let span = tracing::info_span!("request", id = id.to_str().unwrap_or_default());
    let mut response = next.run(request).instrument(span.clone()).await;
    // Without the path, which may hold a token or a receiver's credentials.
    tracing::debug!(parent: &span, status = response.status().as_u16(), "answered");
    response.headers_mut().insert(REQUEST_ID, id);
    response
}

/// Answers hold what clients have stored, and share the panel's origin: no browser may run them, and no cache keep them.
async fn guarded(request: Request, next: Next) -> Response {
    let is_of_page = request.headers().contains_key(REFERER) || request.headers().contains_key(COOKIE);
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox; default-src 'none'"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // With `Basic` the browser would put a login dialog of its own over the page.
    if is_of_page && let Some(ways) = headers.get_mut(WWW_AUTHENTICATE) {
        *ways = HeaderValue::from_static("Bearer");
    }
    response
}

pub(super) fn for_browsers<S: Clone + Send + Sync + 'static>(routes: Router<S>) -> Router<S> {
    routes.layer(middleware::from_fn(guarded))
}

pub(super) fn compressed<S: Clone + Send + Sync + 'static>(routes: Router<S>) -> Router<S> {
    let size = DefaultPredicate::new().and(SizeAbove::new(COMPRESSED_FROM_BYTES));
    routes.layer(CompressionLayer::new().compress_when(size))
}

pub(crate) fn numbered(routes: Router) -> Router {
    routes.layer(middleware::from_fn(with_id))
}

/// `origins`: of pages that may ask from a browser, like `https://panel.example`.
pub(super) fn open_to<S: Clone + Send + Sync + 'static>(routes: Router<S>, origins: &Arc<[HeaderValue]>) -> Router<S> {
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
