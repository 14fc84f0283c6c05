//! The REST API under `/v1`.
//!
//! A handler decodes a [`boomerang_model`] type, converts it to a protobuf request, calls the
//! service and converts the response. Scheduling rules belong in the service, not here.
//!
//! Each feature module registers its endpoints in a `routes` function. `docs/openapi.json` is
//! generated from the `#[utoipa::path]` attributes and served at `/v1/openapi.json`.

mod admin;
pub(crate) mod auth;
mod clock;
mod cursors;
mod dead_letters;
mod destinations;
mod docs;
pub(crate) mod error;
pub(crate) mod events;
mod feed;
pub(crate) mod jobs;
pub(crate) mod json;
pub(crate) mod long_poll;
mod metered;
pub(crate) mod middleware;
pub mod panel;
mod quotas;
mod schedules;
mod stream_limiter;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;
mod workflows;

use std::ops::Deref;
use std::sync::Arc;

use auth::caller::HttpAuthenticator;
use axum::Router;
use axum::extract::Path;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use boomerang_service::Service;
use boomerang_service::login::oidc::Provider;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use error::{ErrorResponses, Failure};
use panel::flags::PanelSettings;
use stream_limiter::StreamLimiter;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;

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
pub(crate) struct Rest(Arc<RestState>);

impl Deref for Rest {
    type Target = RestState;

    fn deref(&self) -> &RestState {
        &self.0
    }
}

pub(crate) struct RestState {
    pub(crate) service: Arc<Service>,
    authenticator: Arc<HttpAuthenticator>,
    origins: Arc<[HeaderValue]>,
    stream_limiter: Arc<StreamLimiter>,
    panel: Arc<PanelSettings>,
    oidc_provider: Option<Arc<Provider>>,
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Boomerang",
        description = "A durable, replicated scheduler. A task calls you back at a due time, a job waits in a queue for one of your workers, \
            a run executes the steps of a workflow, and a schedule does any of these repeatedly.\n\n\
            Durations are strings with a unit, such as `90s`, `2h30m` or `3 days`. Timestamps are RFC 3339 strings. \
            Errors are returned as `application/problem+json`, with a stable `code` and a suggested fix in `advice`.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    tags(
        (name = "tasks", description = "Callbacks that are delivered at a due time, once or repeatedly"),
        (name = "bulk", description = "Apply one action to all tasks, jobs or runs that match a filter. A bulk change survives client and node failures"),
        (name = "schedules", description = "Named timetables that repeatedly call back, submit a job or start a run"),
        (name = "destinations", description = "Named endpoints with credentials and limits, which callbacks refer to"),
        (name = "dead letters", description = "Occurrences that have exhausted their attempts"),
        (name = "jobs", description = "Work that waits in a queue until a worker claims it"),
        (name = "queues", description = "Job queues and their settings"),
        (name = "leases", description = "Operations for workers: claim jobs, extend leases and report outcomes"),
        (name = "workers", description = "Worker registration, liveness and draining"),
        (name = "workflows", description = "Named, versioned definitions of steps and their dependencies"),
        (name = "runs", description = "Executions of workflows"),
        (name = "events", description = "Recent events, as pages or as a stream"),
        (name = "history feed", description = "A durable record of everything that finishes, for export to other systems"),
        (name = "overview", description = "Current activity and alarms"),
        (name = "session", description = "The caller's identity, and browser login"),
        (name = "access", description = "Clients, API keys, roles, namespaces, quotas and the audit log. Mostly for administrators"),
        (name = "cluster", description = "Nodes, shards and replicas. For administrators of all namespaces"),
        (name = "clock", description = "Skip time in tests. Only with `boomerang dev --virtual-clock`"),
    ),
    modifiers(&ErrorResponses),
    // Listed here because axum routes it by a wildcard path, which OpenAPI cannot express.
    paths(tasks::publish::publish)
)]
struct ApiDoc;

type ApiRouter = OpenApiRouter<Rest>;

/// Registers every endpoint. The order here is the order of paths in the OpenAPI document.
fn api_router() -> ApiRouter {
    let features = [
        tasks::routes,
        schedules::routes,
        destinations::routes,
        dead_letters::routes,
        jobs::routes,
        workflows::routes,
        events::routes,
        feed::routes,
        auth::routes,
        quotas::routes,
        admin::routes,
        auth::session_routes,
        clock::routes,
    ];
    features
        .into_iter()
        .fold(OpenApiRouter::with_openapi(ApiDoc::openapi()), |router, add| add(router))
}

/// The OpenAPI document that is served. Generating it takes megabytes of memory, so it is embedded,
/// and a test keeps it in sync with the code.
const OPENAPI_JSON: &str = include_str!("../../../docs/openapi.json");

#[cfg(test)]
fn generate_openapi() -> String {
    use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
    use utoipa::openapi::{RefOr, Required};

    let mut openapi = api_router().into_openapi();
    // `request_body = Option<T>` would make the schema nullable, which generators handle poorly.
    for path in workflows::control::PATHS_WITH_OPTIONAL_BODY {
        let operation = openapi.paths.paths.get_mut(path).and_then(|item| item.post.as_mut());
        let Some(RefOr::T(body)) = operation.and_then(|post| post.request_body.as_mut()) else {
            panic!("POST {path} has no request body");
        };
        body.required = Some(Required::False);
    }
    let scheme = |scheme| SecurityScheme::Http(HttpBuilder::new().scheme(scheme).build());
    let components = openapi.components.get_or_insert_default();
    components.add_security_scheme("password", scheme(HttpAuthScheme::Basic));
    components.add_security_scheme("key", scheme(HttpAuthScheme::Bearer));
    components.schemas.values_mut().for_each(wrap_untyped_properties);
    let requirements = ["password", "key"]
        .map(|name| utoipa::openapi::SecurityRequirement::new(name, Vec::<String>::new()));
    openapi.security = Some(requirements.into());
    let mut text = openapi.to_pretty_json().expect("OpenAPI document serializes to JSON");
    text.push('\n');
    text
}

/// Writes each property that accepts any JSON value as `allOf: [{}]`, which means the same as `{}`.
/// For `{}`, Java clients that are generated for Jackson send `null` when the property is unset, so
/// rescheduling a task would overwrite its payload.
#[cfg(test)]
fn wrap_untyped_properties(schema: &mut utoipa::openapi::RefOr<utoipa::openapi::Schema>) {
    use utoipa::openapi::schema::AllOfBuilder;
    use utoipa::openapi::{RefOr, Schema};

    let RefOr::T(Schema::Object(object)) = schema else { return };
    for property in object.properties.values_mut() {
        if let RefOr::T(Schema::Object(value)) = property
            && value.schema_type.is_any_value()
        {
            let wrapper = AllOfBuilder::new().description(value.description.take());
            *property = wrapper.item(property.clone()).into();
        }
    }
}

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
    let text =
        format!("no endpoint at {}; see /v1/openapi.json for the available endpoints", uri.path());
    Failure::from(Problem::new(Code::NotFound, text)).into_response()
}

/// Fallback handler for a known path with an unsupported method. axum adds the `Allow` header.
async fn method_not_allowed(method: Method, uri: Uri) -> Failure {
    let path = uri.path();
    let is_item = ["/v1/tasks/", "/v1/jobs/", "/v1/runs/"]
        .iter()
        .any(|prefix| path.strip_prefix(prefix).is_some_and(|id| !id.contains('/')));
    let fix = match method == Method::DELETE && is_item {
        true => format!("to cancel, send POST {path}/cancel"),
        false => "the Allow header lists the supported methods".to_owned(),
    };
    Failure::invalid(format!("{path} does not support {method}; {fix}"))
        .with_status(StatusCode::METHOD_NOT_ALLOWED)
}

/// Builds the router for `/v1`, its documentation, the gRPC API and, if enabled, the panel and the
/// compatibility APIs.
pub(crate) fn routes(service: Arc<Service>, settings: RestSettings) -> Router {
    let RestSettings { open, original_web, compat_jobs_timeout_ms, origins, panel } = settings;
    let (routes, _) = api_router().split_for_parts();
    let routes = routes.method_not_allowed_fallback(method_not_allowed);
    let serve_openapi = || async { ([(header::CONTENT_TYPE, "application/json")], OPENAPI_JSON) };
    let routes = middleware::with_compression(middleware::with_security_headers(routes));
    // Added after the compression layer, so that these pages are not compressed: they need no
    // credentials, so anyone could use them to waste CPU time.
    let routes = routes
        .route("/v1/openapi.json", get(serve_openapi))
        .route("/docs/errors/{code}", get(error_page));
    let routes = middleware::with_cors(routes, &origins).merge(docs::routes());
    let routes =
        if original_web { routes.merge(crate::compat::original::web::routes()) } else { routes };
    let routes = match compat_jobs_timeout_ms {
        Some(timeout_ms) => {
            routes.merge(middleware::with_cors(crate::compat::jobs::routes(timeout_ms), &origins))
        }
        None => routes,
    };
    let routes = if panel.is_off { routes } else { routes.merge(panel::routes(&panel)) };
    let oidc_provider = panel.oidc.clone().map(|settings| Arc::new(Provider::new(settings)));
    let rest = Rest(Arc::new(RestState {
        service,
        authenticator: Arc::new(HttpAuthenticator::new(open)),
        origins,
        stream_limiter: Arc::default(),
        panel: Arc::new(panel),
        oidc_provider,
    }));
    routes.with_state(rest.clone()).merge(crate::grpc::routes(rest))
}
