//! Implements the API of a simple job scheduler under `/jobs` and `/workers`, so that its clients
//! and workers run unmodified. Enabled by `--compat-jobs` and described in
//! `docs/reference/compat-jobs.md`. This module calls that scheduler "upstream". Field names and
//! error messages match upstream's; do not reword them.
//!
//! This layer is stateless. Its jobs are ordinary jobs in a dedicated queue, and each job's integer
//! ID is stored as its idempotency key. Workers never see lease tokens, so the node looks up the
//! token among the running jobs whenever a worker's request needs one.
//!
//! - [`clients`]: client endpoints
//! - [`workers`]: worker endpoints
//! - [`recurring`]: jobs with a schedule
//! - [`requests`]: shared extractors and helpers
//! - [`model`]: this API's representation of jobs and runs

mod clients;
mod model;
mod recurring;
mod requests;
mod workers;

use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Extension, Router};
use requests::CompatError;

use crate::rest::Rest;
use crate::rest::error::Failure;

async fn method_not_allowed() -> CompatError {
    Failure::malformed("Method not allowed").with_status(StatusCode::METHOD_NOT_ALLOWED).into()
}

/// `timeout_ms` is the time limit of a job run.
pub(crate) fn routes(timeout_ms: u64) -> Router<Rest> {
    Router::new()
        .route("/jobs", get(clients::list).post(clients::create))
        .route("/jobs/{id}", get(clients::get_job))
        .route("/jobs/{id}/runs", get(clients::list_runs))
        .route("/jobs/{id}/log", post(workers::report))
        .route("/workers/register", post(workers::register))
        .route("/workers/heartbeat", post(workers::heartbeat))
        // Reject HEAD: it would claim a job and then discard the response body.
        .route("/workers/{id}/next", get(workers::next).head(method_not_allowed))
        .method_not_allowed_fallback(method_not_allowed)
        .layer(Extension(clients::RunTimeout(timeout_ms)))
}
