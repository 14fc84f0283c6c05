//! The API of a simple job scheduler, under `/jobs` and `/workers`, so that its clients and workers run against a node as they are.
//! Only with `--compat-jobs`; `docs/COMPAT-JOBS.md` describes it.
//! Field names and error messages match the upstream project named there; do not reword them.
//!
//! The node remembers nothing between requests. The jobs are ordinary ones in a queue of their own, the integer id of each is its
//! deduplication key, and the token that a worker never sees is looked up among the running jobs.
//!
//! - [`clients`]: what clients ask for; [`workers`]: what workers do; [`recurring`]: jobs with a schedule
//! - [`requests`]: what both need; [`model`]: jobs and runs in this API's words

mod clients;
mod model;
mod recurring;
mod requests;
mod workers;

use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Extension, Router};
use requests::Wrong;

use crate::rest::Rest;
use crate::rest::error::Failure;

async fn wrong_method() -> Wrong {
    Failure::invalid("Method not allowed").with_status(StatusCode::METHOD_NOT_ALLOWED).into()
}

/// `timeout_ms`: the longest time of one run.
pub(crate) fn routes(timeout_ms: u64) -> Router<Rest> {
    Router::new()
        .route("/jobs", get(clients::list).post(clients::create))
        .route("/jobs/{id}", get(clients::show))
        .route("/jobs/{id}/runs", get(clients::runs))
        .route("/jobs/{id}/log", post(workers::report))
        .route("/workers/register", post(workers::register))
        .route("/workers/heartbeat", post(workers::heartbeat))
        // HEAD would claim a job, and show it to nobody.
        .route("/workers/{id}/next", get(workers::next).head(wrong_method))
        .method_not_allowed_fallback(wrong_method)
        .layer(Extension(workers::LargeReports::default()))
        .layer(Extension(clients::RunTimeout(timeout_ms)))
}
