//! Serves the API reference at `/docs`. The page renders `/v1/openapi.json` in the browser, and
//! loads no external resource. `web/e2e/reference.mjs` tests it.

use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::routing::get;
use axum::{Extension, Router};

use crate::memory::StaticBody;

/// The path, media type and content of each file.
const FILES: [(&str, &str, &str); 3] = [
    ("/docs", "text/html; charset=utf-8", include_str!("docs/index.html")),
    ("/docs/reference.css", "text/css; charset=utf-8", include_str!("docs/reference.css")),
    ("/docs/reference.js", "text/javascript; charset=utf-8", include_str!("docs/reference.js")),
];
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
                      connect-src 'self'; base-uri 'none'; frame-ancestors 'none'";

pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.into_iter().fold(Router::new(), |router, (path, media_type, content)| {
        let serve = move || async move {
            let headers = [(CONTENT_TYPE, media_type), (CONTENT_SECURITY_POLICY, POLICY)];
            (Extension(StaticBody), headers, content)
        };
        router.route(path, get(serve))
    })
}
