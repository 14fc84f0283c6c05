//! Endpoints that start, monitor and stop bulk changes. A bulk change applies one action to all
//! tasks, jobs or runs that match a filter.

use std::time::Duration;

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::tasks::bulk::{
    BulkChange, BulkChanges, JobBulkRequest, RunBulkRequest, TaskBulkRequest,
};
use boomerang_model::{Cursor, page_cursor};
use boomerang_wire::proto;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::{
    ListBulkChangesRequest, StartBulkChangeRequest, StopBulkChangeRequest, bulk_change,
};

use super::{IDEMPOTENCY_KEY, header};
use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, Path, Query, json_response, ok};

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
        let Ok(latest) = fetch(&caller, change.id.clone()).await else { break };
        change = latest;
    }
    let status = if is_running(&change) { StatusCode::ACCEPTED } else { StatusCode::OK };
    let location = format!("/v1/bulk/{}", change.id);
    Ok(([(LOCATION, location)], json_response(status, &BulkChange::from(change))).into_response())
}

/// Cancel tasks that match a filter
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/cancel", tag = "bulk", operation_id = "cancel_tasks", request_body = TaskBulkRequest,
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same bulk change")),
    responses(StartResponses, ErrorResponses)
)]
pub(crate) async fn cancel(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(body): Json<TaskBulkRequest>,
) -> Result<Response, Failure> {
    start(caller, &headers, body.into_message(Action::Cancel)?).await
}

/// Retry tasks that match a filter
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/retry", tag = "bulk", operation_id = "retry_tasks", request_body = TaskBulkRequest,
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same bulk change")),
    responses(StartResponses, ErrorResponses)
)]
pub(crate) async fn retry(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(body): Json<TaskBulkRequest>,
) -> Result<Response, Failure> {
    start(caller, &headers, body.into_message(Action::Retry)?).await
}

/// Pause tasks that match a filter
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/pause", tag = "bulk", operation_id = "pause_tasks", request_body = TaskBulkRequest,
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same bulk change")),
    responses(StartResponses, ErrorResponses)
)]
pub(crate) async fn pause(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(body): Json<TaskBulkRequest>,
) -> Result<Response, Failure> {
    start(caller, &headers, body.into_message(Action::Pause)?).await
}

/// Resume tasks that match a filter
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/resume", tag = "bulk", operation_id = "resume_tasks", request_body = TaskBulkRequest,
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same bulk change")),
    responses(StartResponses, ErrorResponses)
)]
pub(crate) async fn resume(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(body): Json<TaskBulkRequest>,
) -> Result<Response, Failure> {
    start(caller, &headers, body.into_message(Action::Resume)?).await
}

/// Trigger tasks that match a filter
///
/// Triggers each task once, like `POST /v1/tasks/{id}/trigger`.
#[boomerang_openapi::endpoint(
    post, path = "/v1/tasks/trigger", tag = "bulk", operation_id = "trigger_tasks", request_body = TaskBulkRequest,
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same bulk change")),
    responses(StartResponses, ErrorResponses)
)]
pub(crate) async fn trigger(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(body): Json<TaskBulkRequest>,
) -> Result<Response, Failure> {
    start(caller, &headers, body.into_message(Action::Trigger)?).await
}

/// Cancel jobs that match a filter
#[boomerang_openapi::endpoint(
    post, path = "/v1/jobs/cancel", tag = "bulk", operation_id = "cancel_jobs", request_body = JobBulkRequest,
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same bulk change")),
    responses(StartResponses, ErrorResponses)
)]
pub(crate) async fn cancel_jobs(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(body): Json<JobBulkRequest>,
) -> Result<Response, Failure> {
    start(caller, &headers, body.into_message(Action::Cancel)?).await
}

/// Retry jobs that match a filter
#[boomerang_openapi::endpoint(
    post, path = "/v1/jobs/retry", tag = "bulk", operation_id = "retry_jobs", request_body = JobBulkRequest,
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same bulk change")),
    responses(StartResponses, ErrorResponses)
)]
pub(crate) async fn retry_jobs(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(body): Json<JobBulkRequest>,
) -> Result<Response, Failure> {
    start(caller, &headers, body.into_message(Action::Retry)?).await
}

/// Cancel runs that match a filter
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs/cancel", tag = "bulk", operation_id = "cancel_runs", request_body = RunBulkRequest,
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same bulk change")),
    responses(StartResponses, ErrorResponses)
)]
pub(crate) async fn cancel_runs(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(body): Json<RunBulkRequest>,
) -> Result<Response, Failure> {
    start(caller, &headers, body.into_message(Action::Cancel)?).await
}

/// Retry runs that match a filter
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs/retry", tag = "bulk", operation_id = "retry_runs", request_body = RunBulkRequest,
    params(NamespaceParam, ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same bulk change")),
    responses(StartResponses, ErrorResponses)
)]
pub(crate) async fn retry_runs(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(body): Json<RunBulkRequest>,
) -> Result<Response, Failure> {
    start(caller, &headers, body.into_message(Action::Retry)?).await
}

/// List bulk changes
///
/// The latest 16 bulk changes of each client are retained, until one day after they finish.
#[boomerang_openapi::endpoint(
    get, path = "/v1/bulk", tag = "bulk", operation_id = "list_bulk_changes", params(Cursor),
    responses((status = 200, description = "A page of bulk changes", body = BulkChanges), ErrorResponses)
)]
pub(crate) async fn list(
    caller: HttpCaller,
    Query(page): Query<Cursor>,
) -> Result<Response, Failure> {
    let page = caller
        .call(ListBulkChangesRequest {
            id: String::new(),
            next_token: page.cursor.unwrap_or_default(),
        })
        .await?;
    Ok(ok(&BulkChanges {
        changes: page.changes.into_iter().map(BulkChange::from).collect(),
        next: page_cursor(page.next_token),
    }))
}

/// Get the progress of a bulk change
#[boomerang_openapi::endpoint(
    get, path = "/v1/bulk/{id}", tag = "bulk", operation_id = "get_bulk_change",
    params(("id" = String, Path, description = "Bulk change ID", pattern = "^[0-9a-f]{1,16}-[0-9a-f]{16}$", example = "1-5f0c2a9be41d7736"), NamespaceParam),
    responses((status = 200, description = "The bulk change", body = BulkChange), ErrorResponses)
)]
pub(crate) async fn show(caller: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    Ok(ok(&BulkChange::from(fetch(&caller, id).await?)))
}

async fn fetch(caller: &HttpCaller, id: String) -> Result<proto::BulkChange, Failure> {
    Ok(caller
        .call(ListBulkChangesRequest { id, next_token: String::new() })
        .await?
        .changes
        .pop()
        .unwrap_or_default())
}

/// Stop a bulk change
///
/// Changes already made are not undone. Items are processed in batches of up to 1,000, and the
/// current batch is still completed.
#[boomerang_openapi::endpoint(
    post, path = "/v1/bulk/{id}/stop", tag = "bulk", operation_id = "stop_bulk_change",
    params(("id" = String, Path, description = "Bulk change ID", pattern = "^[0-9a-f]{1,16}-[0-9a-f]{16}$", example = "1-5f0c2a9be41d7736"), NamespaceParam),
    responses((status = 200, description = "The bulk change", body = BulkChange), ErrorResponses)
)]
pub(crate) async fn stop(caller: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    Ok(ok(&BulkChange::from(
        caller.call(StopBulkChangeRequest { id }).await?.change.unwrap_or_default(),
    )))
}
