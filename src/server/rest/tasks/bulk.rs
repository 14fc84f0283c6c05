//! Bulk changes: one action on all tasks that a filter names. They are started, watched and stopped here.

use std::time::Duration;

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::tasks::bulk::{Bulk, BulkChange, BulkChanges};
use boomerang_model::{Cursor, next_of};
use boomerang_wire::proto;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::{ListBulkRequest, StartBulkRequest, StopBulkRequest, bulk_change};
use utoipa::IntoResponses;

use super::{IDEMPOTENCY_KEY, header};
use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, Query, answer, ok};

/// Pauses between looks at a change that was just started, a second in all, so that a small one takes a single request. Another node
/// may carry it out, so there is no event to wait for.
const LOOKS_AFTER_MS: [u64; 6] = [10, 30, 60, 150, 250, 500];

#[derive(IntoResponses)]
#[expect(dead_code, reason = "it is there to be described")]
enum Started {
    /// It has ended within a second; `state` says how
    #[response(status = 200)]
    Ended(BulkChange),
    /// It is stored and goes on; `Location` shows its progress
    #[response(status = 202)]
    Running(BulkChange),
}

async fn start(
    asker: HttpCaller,
    headers: &HeaderMap,
    Bulk { filter, dry_run }: Bulk,
    action: Action,
) -> Result<Response, Failure> {
    let (all, filter) = (filter.all, Some(filter.into_message()?));
    let dedup_key = header(headers, IDEMPOTENCY_KEY)?.to_owned();
    let request = StartBulkRequest { action: action.into(), filter, all, dry_run, dedup_key };
    let mut change = asker.ask(request).await?.change.unwrap_or_default();
    let is_running = |change: &proto::BulkChange| change.state() == bulk_change::State::Running;
    let mut pauses = LOOKS_AFTER_MS.into_iter();
    while is_running(&change)
        && let Some(pause_ms) = pauses.next()
    {
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        // It is stored, whatever goes wrong now.
        let Ok(now) = look_at(&asker, change.id.clone()).await else { break };
        change = now;
    }
    let status = if is_running(&change) { StatusCode::ACCEPTED } else { StatusCode::OK };
    let place = format!("/v1/bulk/{}", change.id);
    Ok(([(LOCATION, place)], answer(status, &BulkChange::from(change))).into_response())
}

/// Cancel tasks by a filter
#[utoipa::path(
    post, path = "/v1/tasks/cancel", tag = "bulk", operation_id = "cancel_tasks", request_body = Bulk,
    params(Where, ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same bulk change")),
    responses(Started, Refusals)
)]
pub(crate) async fn cancel(
    asker: HttpCaller,
    headers: HeaderMap,
    Json(wanted): Json<Bulk>,
) -> Result<Response, Failure> {
    start(asker, &headers, wanted, Action::Cancel).await
}

/// Pause tasks by a filter
#[utoipa::path(
    post, path = "/v1/tasks/pause", tag = "bulk", operation_id = "pause_tasks", request_body = Bulk,
    params(Where, ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same bulk change")),
    responses(Started, Refusals)
)]
pub(crate) async fn pause(
    asker: HttpCaller,
    headers: HeaderMap,
    Json(wanted): Json<Bulk>,
) -> Result<Response, Failure> {
    start(asker, &headers, wanted, Action::Pause).await
}

/// Resume tasks by a filter
#[utoipa::path(
    post, path = "/v1/tasks/resume", tag = "bulk", operation_id = "resume_tasks", request_body = Bulk,
    params(Where, ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same bulk change")),
    responses(Started, Refusals)
)]
pub(crate) async fn resume(
    asker: HttpCaller,
    headers: HeaderMap,
    Json(wanted): Json<Bulk>,
) -> Result<Response, Failure> {
    start(asker, &headers, wanted, Action::Resume).await
}

/// Deliver tasks now, by a filter
///
/// Each of them once, as `trigger` does it.
#[utoipa::path(
    post, path = "/v1/tasks/trigger", tag = "bulk", operation_id = "trigger_tasks", request_body = Bulk,
    params(Where, ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same bulk change")),
    responses(Started, Refusals)
)]
pub(crate) async fn trigger(
    asker: HttpCaller,
    headers: HeaderMap,
    Json(wanted): Json<Bulk>,
) -> Result<Response, Failure> {
    start(asker, &headers, wanted, Action::Trigger).await
}

/// List bulk changes
///
/// The latest sixteen of each client, until a day after their end.
#[utoipa::path(
    get, path = "/v1/bulk", tag = "bulk", operation_id = "list_bulk_changes", params(Cursor),
    responses((status = 200, description = "A page of them", body = BulkChanges), Refusals)
)]
pub(crate) async fn list(asker: HttpCaller, Query(page): Query<Cursor>) -> Result<Response, Failure> {
    let page = asker.ask(ListBulkRequest { id: String::new(), next_token: page.cursor.unwrap_or_default() }).await?;
    Ok(ok(&BulkChanges {
        changes: page.changes.into_iter().map(BulkChange::from).collect(),
        next: next_of(page.next_token),
    }))
}

/// Show the progress of a bulk change
#[utoipa::path(
    get, path = "/v1/bulk/{id}", tag = "bulk", operation_id = "get_bulk_change",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{1,16}-[0-9a-f]{16}$", example = "1-5f0c2a9be41d7736"), Where),
    responses((status = 200, description = "As it stands now", body = BulkChange), Refusals)
)]
pub(crate) async fn show(asker: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    Ok(ok(&BulkChange::from(look_at(&asker, id).await?)))
}

async fn look_at(asker: &HttpCaller, id: String) -> Result<proto::BulkChange, Failure> {
    Ok(asker.ask(ListBulkRequest { id, next_token: String::new() }).await?.changes.pop().unwrap_or_default())
}

/// Stop a bulk change
///
/// Nothing is undone, and the page of up to 1,000 tasks that is under way is finished.
#[utoipa::path(
    post, path = "/v1/bulk/{id}/stop", tag = "bulk", operation_id = "stop_bulk_change",
    params(("id" = String, Path, description = "As it was answered", pattern = "^[0-9a-f]{1,16}-[0-9a-f]{16}$", example = "1-5f0c2a9be41d7736"), Where),
    responses((status = 200, description = "As it stands now", body = BulkChange), Refusals)
)]
pub(crate) async fn stop(asker: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    Ok(ok(&BulkChange::from(asker.ask(StopBulkRequest { id }).await?.change.unwrap_or_default())))
}
