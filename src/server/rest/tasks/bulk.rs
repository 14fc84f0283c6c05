//! Endpoints that start bulk changes. A bulk change applies one action to all tasks, jobs, runs
//! or dead letters that match a filter.

use std::time::Duration;

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::{
    BulkChange, DeadLetterBulkRequest, JobBulkRequest, RunBulkRequest, TaskBulkRequest,
};
use boomerang_openapi::endpoint;
use boomerang_wire::proto::bulk_change::{self, Action};
use boomerang_wire::proto::{self, ListBulkChangesRequest, StartBulkChangeRequest};

use super::{IDEMPOTENCY_KEY, header};
use crate::rest::auth::caller::{HttpCaller, IdempotencyParam};
use crate::rest::error::Failure;
use crate::rest::json::{Json, json_response};
use crate::rest::{Endpoint, endpoints};

/// After starting a bulk change, the handler polls its state with these delays before it responds.
/// They add up to one second, so that the response can report a small change as finished. Polling
/// is necessary because another node may execute the change.
const POLL_DELAYS_MS: [u64; 6] = [10, 30, 60, 150, 250, 500];

#[cfg(test)]
#[derive(utoipa::IntoResponses)]
#[expect(dead_code, reason = "used only to generate the OpenAPI document")]
enum StartResponses {
    /// The bulk change finished within one second, and `state` gives the outcome
    #[response(status = 200)]
    Ended(BulkChange),
    /// The bulk change is stored and still running. Poll `Location` for its progress
    #[response(status = 202)]
    Running(BulkChange),
}

async fn start(
    caller: HttpCaller,
    headers: &HeaderMap,
    request: StartBulkChangeRequest,
) -> Result<Response, Failure> {
    let idempotency_key = header(headers, IDEMPOTENCY_KEY)?.to_owned();
    let request = StartBulkChangeRequest { idempotency_key, ..request };
    let mut change = caller.call(request).await?.change.unwrap_or_default();
    let is_running = |change: &proto::BulkChange| change.state() == bulk_change::State::Running;
    let mut delays = POLL_DELAYS_MS.into_iter();
    while is_running(&change)
        && let Some(delay_ms) = delays.next()
    {
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        // The change is already stored, so a failed poll must not fail the request.
        let poll = ListBulkChangesRequest { id: change.id.clone(), ..Default::default() };
        let Ok(mut latest) = caller.call(poll).await else { break };
        change = latest.changes.pop().unwrap_or(change);
    }
    let status = if is_running(&change) { StatusCode::ACCEPTED } else { StatusCode::OK };
    let location = format!("/v1/bulk/{}", change.id);
    Ok(([(LOCATION, location)], json_response(status, &BulkChange::from(change))).into_response())
}

macro_rules! bulk_endpoints {
    ($($(#[$($doc:tt)*])* $name:ident($path:tt, $body:ident, $action:ident);)+) => {
        pub(crate) const ENDPOINTS: &[Endpoint] = endpoints![$($name),+];
        $(
            $(#[$($doc)*])*
            #[endpoint(
                post, path = $path, tag = "bulk",
                params(IdempotencyParam), request_body = $body, responses(StartResponses)
            )]
            async fn $name(
                caller: HttpCaller,
                headers: HeaderMap,
                Json(body): Json<$body>,
            ) -> Result<Response, Failure> {
                start(caller, &headers, body.into_message(Action::$action)?).await
            }
        )+
    };
}

bulk_endpoints! {
    /// Cancel tasks that match a filter
    cancel_tasks("/v1/tasks/cancel", TaskBulkRequest, Cancel);
    /// Retry tasks that match a filter
    retry_tasks("/v1/tasks/retry", TaskBulkRequest, Retry);
    /// Pause tasks that match a filter
    pause_tasks("/v1/tasks/pause", TaskBulkRequest, Pause);
    /// Resume tasks that match a filter
    resume_tasks("/v1/tasks/resume", TaskBulkRequest, Resume);
    /// Trigger tasks that match a filter
    ///
    /// Triggers each task once, like `POST /v1/tasks/{id}/trigger`.
    trigger_tasks("/v1/tasks/trigger", TaskBulkRequest, Trigger);
    /// Cancel jobs that match a filter
    cancel_jobs("/v1/jobs/cancel", JobBulkRequest, Cancel);
    /// Retry jobs that match a filter
    retry_jobs("/v1/jobs/retry", JobBulkRequest, Retry);
    /// Cancel runs that match a filter
    cancel_runs("/v1/runs/cancel", RunBulkRequest, Cancel);
    /// Retry runs that match a filter
    retry_runs("/v1/runs/retry", RunBulkRequest, Retry);
    /// Replay dead letters that match a filter
    ///
    /// Replays each like `POST /v1/dead-letters/{id}/replay`, oldest first.
    replay_dead_letters("/v1/dead-letters/replay", DeadLetterBulkRequest, Replay);
    /// Purge dead letters that match a filter
    purge_dead_letters("/v1/dead-letters/purge", DeadLetterBulkRequest, Purge);
}
