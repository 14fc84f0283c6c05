//! What can be asked for over HTTP, as JSON: `/v1`.
//!
//! A translation onto [`api`](boomerang_service::api) and back: a request becomes the message of `proto/client.proto` that says the same,
//! and its answer, or the problem, becomes JSON. No rule of scheduling is here.
//!
//! [`grpc`] is the same for those who would rather speak that, [`original_web`] for the panel of the original, and [`compat_jobs`]
//! for the clients and workers of a simple job scheduler.
//!
//! - [`asker`]: who asks, by the header `Authorization`; [`failure`]: what is answered when something is wrong
//! - [`layers`]: what all of it has around it; [`reader`]: the description as a page
//! - [`panel`]: its files; [`panel_flags`]: its settings; [`session`] with [`cookies`]: how a browser logs in
//! - [`overview`], [`alarms`]: how things stand; [`steering`]: changes to the cluster
//! - [`json`]: bodies and queries; [`times`]: spans and instants as people write them; [`cursors`]: from page to page
//! - [`tasks`], [`new_task`], [`task`], [`labels`], [`bulk`], [`occurrences`], [`schedules`], [`publish`], [`policy`], [`dead_letters`],
//!   [`events`] with [`watchers`], [`administration`], [`roles`], [`quotas`], [`cluster`]: what there is
//! - [`timetable`], [`preview`], [`zones`], [`date_lists`]: cron lines and what they refer to
//! - [`jobs`], [`new_job`], [`job`], [`logs`], [`queues`], [`leases`], [`workers`]: the same for work; [`waiting`]: long polls
//! - [`workflows`], [`workflow_runs`], [`workflow_run`], [`workflow_verbs`]: workflows and their runs
//!
//! Each handler carries its description, from which `docs/openapi.json` is made; a node shows it at `/v1/openapi.json`.

mod admin;
pub(crate) mod auth;
mod cursors;
mod dead_letters;
mod docs;
pub(crate) mod error;
pub(crate) mod events;
pub(crate) mod jobs;
pub(crate) mod json;
pub(crate) mod long_poll;
pub(crate) mod middleware;
pub mod panel;
mod quotas;
mod schedules;
mod stream_limiter;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;
pub(crate) mod times;
mod workflows;

use std::ops::Deref;
use std::sync::Arc;

use auth::caller::Askers;
use axum::Router;
use axum::extract::Path;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use boomerang_service::Service;
use boomerang_service::auth::oidc::Provider;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use error::Failure;
use panel::flags::PanelSettings;
use stream_limiter::StreamLimiter;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

/// Who may ask, and in what words.
#[derive(Debug, Clone, Default)]
pub struct RestSettings {
    /// The node asks for no credentials.
    pub open: bool,
    /// It answers the original's panel.
    pub original_web: bool,
    /// With `--compat-jobs`: the longest run of a job of that API, in milliseconds.
    pub compat_jobs_timeout_ms: Option<u64>,
    /// Of pages that may ask from a browser.
    pub origins: Arc<[HeaderValue]>,
    pub panel: PanelSettings,
}

/// What every handler has. One pointer, because each layer clones it for each request.
#[derive(Clone)]
pub(crate) struct Rest(Arc<RestParts>);

impl Deref for Rest {
    type Target = RestParts;

    fn deref(&self) -> &RestParts {
        &self.0
    }
}

pub(crate) struct RestParts {
    pub(crate) service: Arc<Service>,
    askers: Arc<Askers>,
    origins: Arc<[HeaderValue]>,
    watchers: Arc<StreamLimiter>,
    panel: Arc<PanelSettings>,
    provider: Option<Arc<Provider>>,
}

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Boomerang",
        description = "A durable, replicated scheduler: hand it a payload and a time, and it calls you back.\n\n\
            Spans are written like `1s`, `2h30m` or `7d`, or as milliseconds; instants as RFC 3339, or as milliseconds since 1970. \
            What is wrong is answered as `application/problem+json`; its `code` never changes, and `advice` says what to do.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    tags(
        (name = "tasks", description = "What is to come back, and when"),
        (name = "bulk", description = "One action on all tasks that a filter names; it goes on when the client or a node dies"),
        (name = "schedules", description = "Tasks that their client knows by a name, of which there is one"),
        (name = "dead letters", description = "Occurrences whose every attempt has failed"),
        (name = "jobs", description = "Work that waits in a queue until a worker takes it"),
        (name = "queues", description = "Where jobs wait, and by which rules"),
        (name = "leases", description = "What a worker does with a job, from the claim to the end of the run"),
        (name = "workers", description = "Who takes jobs, and whether they are alive"),
        (name = "workflows", description = "Steps that wait for each other, stored under a name with versions"),
        (name = "runs", description = "Workflows that were started"),
        (name = "events", description = "What has happened lately, for those who watch"),
        (name = "overview", description = "How things stand right now"),
        (name = "session", description = "Who asks, and how a browser logs in"),
        (name = "access", description = "Who may do what; for administrators"),
        (name = "cluster", description = "Nodes, and what they hold; for administrators of all namespaces"),
    ),
    // Its path is another one for whoever routes it.
    paths(tasks::publish::publish)
)]
struct Description;

fn described() -> OpenApiRouter<Rest> {
    OpenApiRouter::with_openapi(Description::openapi())
        .routes(routes!(tasks::create, tasks::list))
        .routes(routes!(tasks::create_batch))
        .routes(routes!(tasks::show, tasks::change, tasks::cancel))
        .routes(routes!(tasks::labels::list))
        .routes(routes!(tasks::bulk::cancel))
        .routes(routes!(tasks::bulk::pause))
        .routes(routes!(tasks::bulk::resume))
        .routes(routes!(tasks::bulk::trigger))
        .routes(routes!(tasks::bulk::list))
        .routes(routes!(tasks::bulk::show))
        .routes(routes!(tasks::bulk::stop))
        .routes(routes!(tasks::occurrences::history))
        .routes(routes!(tasks::occurrences::next_times))
        .routes(routes!(tasks::occurrences::trigger))
        .routes(routes!(tasks::occurrences::backfill))
        .route("/v1/publish/{*url}", post(tasks::publish::publish))
        .routes(routes!(tasks::pause))
        .routes(routes!(tasks::resume))
        .routes(routes!(schedules::list))
        .routes(routes!(schedules::put, schedules::show, schedules::remove))
        .routes(routes!(schedules::pause))
        .routes(routes!(schedules::resume))
        .routes(routes!(schedules::trigger))
        .routes(routes!(schedules::history))
        .routes(routes!(schedules::next_times))
        .routes(routes!(schedules::backfill))
        .routes(routes!(schedules::preview::preview))
        .routes(routes!(schedules::zones::status))
        .routes(routes!(schedules::zones::update))
        .routes(routes!(schedules::zones::list_changes))
        .routes(routes!(schedules::date_lists::list))
        .routes(routes!(schedules::date_lists::put, schedules::date_lists::show, schedules::date_lists::remove))
        .routes(routes!(dead_letters::list))
        .routes(routes!(dead_letters::show, dead_letters::remove))
        .routes(routes!(dead_letters::replay))
        .routes(routes!(dead_letters::purge))
        .routes(routes!(jobs::submit, jobs::list))
        .routes(routes!(jobs::submit_batch))
        .routes(routes!(jobs::show))
        .routes(routes!(jobs::show_result))
        .routes(routes!(jobs::runs))
        .routes(routes!(jobs::cancel))
        .routes(routes!(jobs::retry))
        .routes(routes!(jobs::logs::read, jobs::logs::append))
        .routes(routes!(jobs::queues::list))
        .routes(routes!(jobs::queues::put, jobs::queues::show))
        .routes(routes!(jobs::queues::pause))
        .routes(routes!(jobs::queues::resume))
        .routes(routes!(jobs::queues::purge))
        .routes(routes!(jobs::leases::poll_queue))
        .routes(routes!(jobs::leases::poll_queues))
        .routes(routes!(jobs::leases::heartbeat))
        .routes(routes!(jobs::leases::complete))
        .routes(routes!(jobs::leases::fail))
        .routes(routes!(jobs::leases::release))
        .routes(routes!(jobs::workers::list))
        .routes(routes!(jobs::workers::register, jobs::workers::show))
        .routes(routes!(jobs::workers::heartbeat))
        .routes(routes!(jobs::workers::drain))
        .routes(routes!(jobs::workers::resume))
        .routes(routes!(jobs::workers::leave))
        .routes(routes!(workflows::list))
        .routes(routes!(workflows::put, workflows::show, workflows::remove))
        .routes(routes!(workflows::start))
        .routes(routes!(workflows::publish))
        .routes(routes!(workflows::runs::list))
        .routes(routes!(workflows::runs::show))
        .routes(routes!(workflows::runs::steps))
        .routes(routes!(workflows::runs::history))
        .routes(routes!(workflows::control::cancel))
        .routes(routes!(workflows::control::pause))
        .routes(routes!(workflows::control::resume))
        .routes(routes!(workflows::control::retry))
        .routes(routes!(workflows::control::signal))
        .routes(routes!(workflows::control::approve))
        .routes(routes!(workflows::control::reject))
        .routes(routes!(workflows::control::complete))
        .routes(routes!(events::list))
        .routes(routes!(auth::clients::clients))
        .routes(routes!(auth::clients::put_client, auth::clients::remove_client))
        .routes(routes!(auth::clients::keys, auth::clients::create_key))
        .routes(routes!(auth::clients::revoke_key))
        .routes(routes!(auth::clients::namespaces))
        .routes(routes!(auth::clients::put_namespace))
        .routes(routes!(auth::clients::audit))
        .routes(routes!(auth::roles::list))
        .routes(routes!(quotas::stats))
        .routes(routes!(quotas::put_of_client))
        .routes(routes!(quotas::put_of_namespace))
        .routes(routes!(admin::cluster::summary))
        .routes(routes!(admin::cluster::nodes))
        .routes(routes!(admin::cluster::groups))
        .routes(routes!(admin::cluster::settings))
        .routes(routes!(admin::control::drain))
        .routes(routes!(admin::control::undrain))
        .routes(routes!(admin::control::forget))
        .routes(routes!(admin::control::move_replica))
        .routes(routes!(admin::control::verify))
        .routes(routes!(admin::control::rebalance))
        .routes(routes!(admin::overview::activity))
        .routes(routes!(admin::overview::count))
        .routes(routes!(admin::alarms::list))
        .routes(routes!(dead_letters::groups))
        .routes(routes!(auth::session::ways))
        .routes(routes!(auth::session::show, auth::session::log_in, auth::session::log_out))
        .routes(routes!(auth::session::refresh))
        .routes(routes!(auth::session::to_provider))
        .routes(routes!(auth::session::from_provider))
}

/// The description as it is shown. A test keeps it equal to what follows from the code, which takes megabytes to make.
const DESCRIPTION: &str = include_str!("../../../docs/openapi.json");

#[cfg(test)]
fn description() -> String {
    use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};

    let mut description = described().into_openapi();
    let scheme = |scheme| SecurityScheme::Http(HttpBuilder::new().scheme(scheme).build());
    let components = description.components.get_or_insert_default();
    components.add_security_scheme("password", scheme(HttpAuthScheme::Basic));
    components.add_security_scheme("key", scheme(HttpAuthScheme::Bearer));
    let either = ["password", "key"].map(|name| utoipa::openapi::SecurityRequirement::new(name, Vec::<String>::new()));
    description.security = Some(either.into());
    let mut text = description.to_pretty_json().expect("it is made of texts");
    text.push('\n');
    text
}

/// What the `type` of a problem leads to.
async fn error_page(Path(name): Path<String>) -> Response {
    match Code::ALL.iter().find(|code| code.name() == name) {
        Some(code) => ([(header::CONTENT_TYPE, "text/markdown; charset=utf-8")], error::page(*code)).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// What is answered where nothing is.
pub(crate) async fn nothing(uri: Uri) -> Response {
    let text = format!("there is nothing at {}; /v1/openapi.json says what there is", uri.path());
    Failure::from(Problem::new(Code::NotFound, text)).into_response()
}

/// All of `/v1`, what tells about it, and the same over gRPC.
pub(crate) fn routes(service: Arc<Service>, settings: RestSettings) -> Router {
    let RestSettings { open, original_web, compat_jobs_timeout_ms, origins, panel } = settings;
    let (routes, _) = described().split_for_parts();
    let shown = || async { ([(header::CONTENT_TYPE, "application/json")], DESCRIPTION) };
    let routes = middleware::compressed(middleware::for_browsers(routes));
    // What strangers may see is not compressed for each of them.
    let routes = routes.route("/v1/openapi.json", get(shown)).route("/docs/errors/{code}", get(error_page));
    let routes = middleware::open_to(routes, &origins).merge(docs::routes());
    let routes = if original_web { routes.merge(crate::compat::original::web::routes()) } else { routes };
    let routes = match compat_jobs_timeout_ms {
        Some(timeout_ms) => routes.merge(middleware::open_to(crate::compat::jobs::routes(timeout_ms), &origins)),
        None => routes,
    };
    let routes = if panel.is_off { routes } else { routes.merge(panel::routes(&panel)) };
    let provider = panel.oidc.clone().map(|settings| Arc::new(Provider::new(settings)));
    let rest = Rest(Arc::new(RestParts {
        service,
        askers: Arc::new(Askers::new(open)),
        origins,
        watchers: Arc::default(),
        panel: Arc::new(panel),
        provider,
    }));
    routes.with_state(rest.clone()).merge(crate::grpc::routes(rest))
}
