//! Serves the panel's static files at `/` and `/assets`. The panel routes by URL fragment and uses
//! relative URLs, so it works under any path prefix that a proxy strips.

pub mod flags;

use std::collections::HashMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::{Extension, State};
use axum::http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG, IF_NONE_MATCH,
};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use flags::PanelSettings;
use flate2::read::GzDecoder;
use sha2::{Digest, Sha256};

use crate::headers::header_items;
use crate::memory::StaticBody;

const INDEX: &str = "index.html";
const POLICY: &str = "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; \
                      object-src 'none'; base-uri 'none'; form-action 'self'; frame-ancestors \
                      'none'";
const HEADERS: [(&str, &str); 7] = [
    ("content-security-policy", POLICY),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    // With `no-referrer`, browsers would send `Origin: null`, and the server could not tell the
    // panel's own requests from cross-site ones.
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("vary", "accept-encoding"),
];

struct File {
    stored: Bytes,
    is_gzipped: bool,
    /// The decompressed contents, computed on the first request that does not accept gzip. `None`
    /// if the data is corrupt.
    plain: OnceLock<Option<Bytes>>,
    etag: String,
}

impl File {
    fn new(stored: Bytes, is_gzipped: bool) -> Arc<Self> {
        let etag = format!("\"{}\"", HEXLOWER.encode(&Sha256::digest(&stored)[..12]));
        Arc::new(Self { stored, is_gzipped, plain: OnceLock::new(), etag })
    }

    fn read(dir: &Path, name: &str) -> Option<Arc<Self>> {
        let read =
            |suffix: &str| std::fs::read(dir.join(format!("{name}{suffix}"))).ok().map(Bytes::from);
        read("")
            .map(|plain| Self::new(plain, false))
            .or_else(|| read(".gz").map(|gzipped| Self::new(gzipped, true)))
    }

    fn body(&self, accepts_gzip: bool) -> Response {
        if !self.is_gzipped {
            return self.stored.clone().into_response();
        }
        if accepts_gzip {
            return ([(CONTENT_ENCODING, "gzip")], self.stored.clone()).into_response();
        }
        let plain = self.plain.get_or_init(|| {
            let mut plain = Vec::new();
            GzDecoder::new(&self.stored[..]).read_to_end(&mut plain).ok()?;
            Some(plain.into())
        });
        plain.clone().ok_or(StatusCode::INTERNAL_SERVER_ERROR).into_response()
    }
}

struct Files {
    built_in: HashMap<String, Arc<File>>,
    dir: Option<PathBuf>,
}

impl Files {
    async fn get(&self, name: &str) -> Option<Arc<File>> {
        let Some(dir) = self.dir.clone() else { return self.built_in.get(name).cloned() };
        // No path traversal is possible: the name is `index.html` or a single segment under
        // `assets`, and is not percent-decoded.
        let name = name.to_owned();
        tokio::task::spawn_blocking(move || File::read(&dir, &name)).await.ok()?
    }
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("txt") => "text/plain; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("png") => "image/png",
        Some("woff2") => "font/woff2",
        _ => "application/octet-stream",
    }
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    header_items(headers, ACCEPT_ENCODING).any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, "1"));
        let weight = weight.trim().trim_start_matches("q=").parse::<f32>();
        coding.trim().eq_ignore_ascii_case("gzip") && weight.is_ok_and(|weight| weight > 0.0)
    })
}

async fn serve(State(files): State<Arc<Files>>, uri: Uri, headers: HeaderMap) -> Response {
    let name = if uri.path() == "/" { INDEX } else { uri.path().trim_start_matches('/') };
    let Some(file) = files.get(name).await else { return StatusCode::NOT_FOUND.into_response() };
    let may_change = name == INDEX || files.dir.is_some();
    let cache = if may_change { "no-cache" } else { "public, max-age=31536000, immutable" };
    // The ETag is weak because it is the same for the gzipped and the plain response.
    let cache_headers = [(ETAG, format!("W/{}", file.etag)), (CACHE_CONTROL, cache.to_owned())];
    if header_items(&headers, IF_NONE_MATCH).any(|tag| tag.trim_start_matches("W/") == file.etag) {
        return (StatusCode::NOT_MODIFIED, HEADERS, cache_headers).into_response();
    }
    (
        files.dir.is_none().then_some(Extension(StaticBody)),
        HEADERS,
        cache_headers,
        [(CONTENT_TYPE, content_type(name))],
        file.body(accepts_gzip(&headers)),
    )
        .into_response()
}

pub(super) fn routes<S: Clone + Send + Sync + 'static>(settings: &PanelSettings) -> Router<S> {
    let built_in = settings.files.iter().map(|(path, data)| {
        (
            path.trim_end_matches(".gz").to_owned(),
            File::new(Bytes::from_owner(data.clone()), path.ends_with(".gz")),
        )
    });
    let files = Files { built_in: built_in.collect(), dir: settings.dir.clone() };
    Router::new()
        .route("/", get(serve))
        .route("/assets/{name}", get(serve))
        .with_state(Arc::new(files))
}
