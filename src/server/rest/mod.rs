//! The REST API under `/v1`.
//!
//! A handler decodes a [`boomerang_model`] type, converts it to a protobuf request, calls the
//! service and converts the response. Scheduling rules belong in the service, not here.
//!
//! A handler that does nothing else is generated from its declaration in `proto/rest`. The others
//! are written by hand, and each module lists them in `ENDPOINTS`. The `endpoint` attribute of a
//! handler defines both its route and its entry in `docs/openapi.json`, which a test generates.

// Many types are named only in `endpoint` attributes. The test build checks the imports.
#![cfg_attr(not(test), allow(unused_imports))]

mod admin;
pub(crate) mod auth;
mod clock;
mod docs;
pub(crate) mod error;
pub(crate) mod events;
mod generated;
pub(crate) mod jobs;
pub(crate) mod json;
pub(crate) mod long_poll;
pub(crate) mod metered;
pub(crate) mod middleware;
#[cfg(test)]
mod openapi;
pub mod panel;
mod schedules;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;
mod workflows;

use std::ops::Deref;
use std::sync::Arc;

use auth::caller::HttpAuthenticator;
use axum::Router;
use axum::extract::{Extension, Path, Request, State};
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, get, on};
use boomerang_base::opaque::Opaque;
use boomerang_core::truncated;
use boomerang_service::Service;
use boomerang_service::login::oidc::Provider;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use error::Failure;
use futures::future::BoxFuture;
use panel::flags::PanelSettings;

use crate::memory::StaticBody;

/// An error quotes at most this much of a request's path.
const QUOTED_PATH_BYTES_MAX: usize = 256;

/// Access control and optional features of the HTTP API.
#[derive(Debug, Clone, Default)]
pub struct RestSettings {
    /// Accept requests without credentials.
    pub open: bool,
    /// Serve the API that the original Boomerang's web panel uses.
    pub original_web: bool,
    /// Maximum duration of a job run in the compatible jobs API. `None` unless `--compat-jobs` is
    /// set.
    pub compat_jobs_timeout_ms: Option<u64>,
    /// Origins that may send cross-origin (CORS) requests.
    pub origins: Arc<[HeaderValue]>,
    pub panel: PanelSettings,
}

/// State shared by all handlers. A single `Arc`, because each layer clones it for each request.
#[derive(Clone)]
pub(crate) struct Rest(Arc<Opaque<RestState>>);

impl Rest {
    pub(crate) fn new(service: Arc<Service>, settings: &RestSettings) -> Self {
        Self(Arc::new(Opaque::new(RestState {
            service,
            authenticator: HttpAuthenticator::new(settings.open),
            origins: settings.origins.clone(),
            panel: settings.panel.clone(),
            oidc_provider: settings.panel.oidc.clone().map(Provider::new),
        })))
    }
}

impl Deref for Rest {
    type Target = RestState;

    fn deref(&self) -> &RestState {
        &self.0
    }
}

pub(crate) struct RestState {
    pub(crate) service: Arc<Service>,
    authenticator: HttpAuthenticator,
    origins: Arc<[HeaderValue]>,
    panel: PanelSettings,
    oidc_provider: Option<Provider>,
}

/// A route, defined by [`boomerang_openapi::endpoint`].
pub(crate) struct Endpoint {
    method: MethodFilter,
    path: &'static str,
    /// Runs the extractors and the handler. With a function pointer, axum's routing code is
    /// compiled once instead of once per handler.
    call: fn(Request, Rest) -> BoxFuture<'static, Response>,
    #[cfg(test)]
    describe: fn(&mut utoipa::openapi::OpenApi),
}

/// Lists the endpoints of the given handlers.
macro_rules! endpoints {
    ($($handler:ty),+ $(,)?) => { &[$(<$handler>::ENDPOINT),+] };
}
use endpoints;

/// The order here is the order of paths in the OpenAPI document.
const ENDPOINTS: [&[Endpoint]; 11] = [
    // axum routes this one by a wildcard path, which OpenAPI cannot express.
    &[Endpoint { path: "/v1/publish/{*url}", ..tasks::publish::publish_task::ENDPOINT }],
    tasks::ENDPOINTS,
    schedules::ENDPOINTS,
    jobs::ENDPOINTS,
    workflows::ENDPOINTS,
    events::ENDPOINTS,
    tasks::bulk::ENDPOINTS,
    admin::ENDPOINTS,
    generated::ENDPOINTS,
    auth::ENDPOINTS,
    clock::ENDPOINTS,
];

/// The OpenAPI document that is served. Generating it takes megabytes of memory, so it is embedded,
/// and a test keeps it in sync with the code.
const OPENAPI_JSON: &str = include_str!("../../../docs/openapi.json");

/// Serves the documentation of an error code. The `type` field of an error response links here.
async fn error_page(Path(name): Path<String>) -> Response {
    match Code::ALL.iter().find(|code| code.name() == name) {
        Some(code) => {
            ([(header::CONTENT_TYPE, "text/markdown; charset=utf-8")], error::page(*code))
                .into_response()
        }
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// Fallback handler for unknown paths.
pub(crate) async fn not_found(uri: Uri) -> Response {
    let path = truncated(uri.path(), QUOTED_PATH_BYTES_MAX);
    let text = format!("no endpoint at {path}; see /v1/openapi.json for the available endpoints");
    Failure::from(Problem::new(Code::NotFound, text)).into_response()
}

/// Fallback handler for a known path with an unsupported method. axum adds the `Allow` header.
async fn method_not_allowed(method: Method, uri: Uri) -> Failure {
    let path = truncated(uri.path(), QUOTED_PATH_BYTES_MAX);
    let is_item = ["/v1/tasks/", "/v1/jobs/", "/v1/runs/"]
        .iter()
        .any(|prefix| path.strip_prefix(prefix).is_some_and(|id| !id.contains('/')));
    let fix = match method == Method::DELETE && is_item {
        true => format!("to cancel, send POST {path}/cancel"),
        false => "the Allow header lists the supported methods".to_owned(),
    };
    Failure::malformed(format!("{path} does not support {method}; {fix}"))
        .with_status(StatusCode::METHOD_NOT_ALLOWED)
}

/// Builds the router for `/v1`, its documentation, and the panel if that is enabled. Adds
/// authentication to `metrics`, which serves `/metrics`.
pub(crate) fn routes(rest: &Rest, settings: &RestSettings, metrics: Router) -> Router {
    let RestSettings { origins, panel, .. } = settings;
    let routes = ENDPOINTS.into_iter().flatten().fold(Router::new(), |routes, endpoint| {
        let handler = |State(rest), request| (endpoint.call)(request, rest);
        routes.route(endpoint.path, on(endpoint.method, handler))
    });
    let routes = routes.method_not_allowed_fallback(method_not_allowed);
    let serve_openapi = || async {
        (Extension(StaticBody), [(header::CONTENT_TYPE, "application/json")], OPENAPI_JSON)
    };
    let routes = middleware::with_security_headers_and_compression(routes);
    // Added after the compression layer, so that these pages are not compressed: they need no
    // credentials, so anyone could use them to waste CPU time.
    let routes = routes
        .route("/v1/openapi.json", get(serve_openapi))
        .route("/docs/errors/{code}", get(error_page));
    let routes = middleware::with_cors(routes, origins).merge(docs::routes());
    let routes = if panel.is_off { routes } else { routes.merge(panel::routes(panel)) };
    let metrics = match settings.open {
        true => metrics.layer(Extension(auth::metrics::ShowNames)),
        false => metrics.layer(from_fn_with_state(rest.clone(), auth::metrics::authorize)),
    };
    routes.with_state(rest.clone()).merge(metrics)
}
