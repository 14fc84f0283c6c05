//! What can be asked for over HTTP, as JSON: `/v1`.
//!
//! A translation onto [`api`](super::api) and back: a request becomes the message of `proto/client.proto` that says the same,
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

mod administration;
mod alarms;
pub(super) mod asker;
mod bulk;
mod cluster;
mod compat_jobs;
mod cookies;
mod cursors;
mod date_lists;
mod dead_letters;
mod events;
mod failure;
mod grpc;
mod job;
mod jobs;
mod json;
mod labels;
pub(super) mod layers;
mod leases;
mod logs;
mod new_job;
mod new_task;
mod occurrences;
mod original_web;
mod overview;
mod panel;
pub mod panel_flags;
mod policy;
mod preview;
mod publish;
mod queues;
mod quotas;
mod reader;
mod roles;
mod schedules;
mod session;
mod steering;
mod task;
mod tasks;
#[cfg(test)]
mod tests;
mod times;
mod timetable;
mod waiting;
mod watchers;
mod workers;
mod workflow_run;
mod workflow_runs;
mod workflow_verbs;
mod workflows;
mod zones;

use std::ops::Deref;
use std::sync::Arc;

use axum::Router;
use axum::extract::Path;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Service;
use super::access::oidc::Provider;
use super::problem::Problem;
use crate::wire::problems::Code;
use asker::Askers;
use failure::Failure;
use panel_flags::PanelSettings;
use watchers::Watchers;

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
pub(super) struct Rest(Arc<RestParts>);

impl Deref for Rest {
    type Target = RestParts;

    fn deref(&self) -> &RestParts {
        &self.0
    }
}

pub(super) struct RestParts {
    service: Arc<Service>,
    askers: Arc<Askers>,
    origins: Arc<[HeaderValue]>,
    watchers: Arc<Watchers>,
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
    paths(publish::publish)
)]
struct Description;

fn described() -> OpenApiRouter<Rest> {
    OpenApiRouter::with_openapi(Description::openapi())
        .routes(routes!(tasks::create, tasks::list))
        .routes(routes!(tasks::create_batch))
        .routes(routes!(tasks::show, tasks::change, tasks::cancel))
        .routes(routes!(labels::list))
        .routes(routes!(bulk::cancel))
        .routes(routes!(bulk::pause))
        .routes(routes!(bulk::resume))
        .routes(routes!(bulk::trigger))
        .routes(routes!(bulk::list))
        .routes(routes!(bulk::show))
        .routes(routes!(bulk::stop))
        .routes(routes!(occurrences::history))
        .routes(routes!(occurrences::next_times))
        .routes(routes!(occurrences::trigger))
        .routes(routes!(occurrences::backfill))
        .route("/v1/publish/{*url}", post(publish::publish))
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
        .routes(routes!(preview::preview))
        .routes(routes!(zones::status))
        .routes(routes!(zones::update))
        .routes(routes!(zones::list_changes))
        .routes(routes!(date_lists::list))
        .routes(routes!(date_lists::put, date_lists::show, date_lists::remove))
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
        .routes(routes!(logs::read, logs::append))
        .routes(routes!(queues::list))
        .routes(routes!(queues::put, queues::show))
        .routes(routes!(queues::pause))
        .routes(routes!(queues::resume))
        .routes(routes!(queues::purge))
        .routes(routes!(leases::poll_queue))
        .routes(routes!(leases::poll_queues))
        .routes(routes!(leases::heartbeat))
        .routes(routes!(leases::complete))
        .routes(routes!(leases::fail))
        .routes(routes!(leases::release))
        .routes(routes!(workers::list))
        .routes(routes!(workers::register, workers::show))
        .routes(routes!(workers::heartbeat))
        .routes(routes!(workers::drain))
        .routes(routes!(workers::resume))
        .routes(routes!(workers::leave))
        .routes(routes!(workflows::list))
        .routes(routes!(workflows::put, workflows::show, workflows::remove))
        .routes(routes!(workflows::start))
        .routes(routes!(workflows::publish))
        .routes(routes!(workflow_runs::list))
        .routes(routes!(workflow_runs::show))
        .routes(routes!(workflow_runs::steps))
        .routes(routes!(workflow_runs::history))
        .routes(routes!(workflow_verbs::cancel))
        .routes(routes!(workflow_verbs::pause))
        .routes(routes!(workflow_verbs::resume))
        .routes(routes!(workflow_verbs::retry))
        .routes(routes!(workflow_verbs::signal))
        .routes(routes!(workflow_verbs::approve))
        .routes(routes!(workflow_verbs::reject))
        .routes(routes!(workflow_verbs::complete))
        .routes(routes!(events::list))
        .routes(routes!(administration::clients))
        .routes(routes!(administration::put_client, administration::remove_client))
        .routes(routes!(administration::keys, administration::create_key))
        .routes(routes!(administration::revoke_key))
        .routes(routes!(administration::namespaces))
        .routes(routes!(administration::put_namespace))
        .routes(routes!(administration::audit))
        .routes(routes!(roles::list))
        .routes(routes!(quotas::stats))
        .routes(routes!(quotas::put_of_client))
        .routes(routes!(quotas::put_of_namespace))
        .routes(routes!(cluster::summary))
        .routes(routes!(cluster::nodes))
        .routes(routes!(cluster::groups))
        .routes(routes!(cluster::settings))
        .routes(routes!(steering::drain))
        .routes(routes!(steering::undrain))
        .routes(routes!(steering::forget))
        .routes(routes!(steering::move_replica))
        .routes(routes!(steering::verify))
        .routes(routes!(steering::rebalance))
        .routes(routes!(overview::activity))
        .routes(routes!(overview::count))
        .routes(routes!(alarms::list))
        .routes(routes!(dead_letters::groups))
        .routes(routes!(session::ways))
        .routes(routes!(session::show, session::log_in, session::log_out))
        .routes(routes!(session::refresh))
        .routes(routes!(session::to_provider))
        .routes(routes!(session::from_provider))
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
        Some(code) => ([(header::CONTENT_TYPE, "text/markdown; charset=utf-8")], failure::page(*code)).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// What is answered where nothing is.
pub(super) async fn nothing(uri: Uri) -> Response {
    let text = format!("there is nothing at {}; /v1/openapi.json says what there is", uri.path());
    Failure::from(Problem::new(Code::NotFound, text)).into_response()
}

/// All of `/v1`, what tells about it, and the same over gRPC.
pub(super) fn routes(service: Arc<Service>, settings: RestSettings) -> Router {
    let RestSettings { open, original_web, compat_jobs_timeout_ms, origins, panel } = settings;
    let (routes, _) = described().split_for_parts();
    let shown = || async { ([(header::CONTENT_TYPE, "application/json")], DESCRIPTION) };
    let routes = layers::compressed(layers::for_browsers(routes));
    // What strangers may see is not compressed for each of them.
    let routes = routes.route("/v1/openapi.json", get(shown)).route("/docs/errors/{code}", get(error_page));
    let routes = layers::open_to(routes, &origins).merge(reader::routes());
    let routes = if original_web { routes.merge(original_web::routes()) } else { routes };
    let routes = match compat_jobs_timeout_ms {
        Some(timeout_ms) => routes.merge(layers::open_to(compat_jobs::routes(timeout_ms), &origins)),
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
    routes.with_state(rest.clone()).merge(grpc::routes(rest))
}
