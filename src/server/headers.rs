//! Reads the headers of an HTTP request.

use axum::http::header::{self, AsHeaderName};
use axum::http::{HeaderMap, HeaderName, Uri};

/// Returns a header's value. A non-ASCII value becomes "?", which never matches a loopback host.
pub(crate) fn header_text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

/// Splits a comma-separated header into its items.
pub(crate) fn header_items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Returns the host and port that a request is for. HTTP/2 has them in the URI, not in `Host`.
pub(crate) fn target_host<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> Option<&'a str> {
    uri.authority().map(|authority| authority.as_str()).or(header_text(headers, header::HOST))
}
