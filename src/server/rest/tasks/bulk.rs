//! Bulk changes: one action on all tasks that a filter names. They are started, watched and stopped here.

use std::time::Duration;

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_wire::proto;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::{ListBulkRequest, ListTasksRequest, StartBulkRequest, StopBulkRequest, bulk_change};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, IntoResponses, ToSchema};

use super::response::State;
use super::{IDEMPOTENCY_KEY, due_before, header, next_of};
use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, Query, answer, object, ok};
use crate::rest::times::Instant;

/// Pauses between looks at a change that was just started, a second in all, so that a small one takes a single request. Another node
/// may carry it out, so there is no event to wait for.
const LOOKS_AFTER_MS: [u64; 6] = [10, 30, 60, 150, 250, 500];

/// Which tasks; at least one thing must be said
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(as = TaskFilter)]
struct Chosen {
    /// Everything that whoever asks may change
    all: bool,
    /// Those of one client, by its name, or by its number, like `#17`
    client: Option<String>,
    state: Option<State>,
    /// Those that come back again and again, or those that do not
    recurring: Option<bool>,
    due_after: Option<Instant>,
    due_before: Option<Instant>,
    /// Whose names begin so
    name: Option<String>,
    /// Whose names have this in them
    name_part: Option<String>,
    /// Like `key=value`, or `key=begin*` for how the value begins: tasks that have all of them
    labels: Vec<String>,
    /// Whose callback goes to a URL that begins so; passwords in it do not count
    callback: Option<String>,
}

/// The tasks that are to be changed
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"labels": ["team=blue"]}, "dry_run": true}))]
pub(crate) struct Bulk {
    #[serde(deserialize_with = "object")]
    filter: Chosen,
    /// Only count them, as `found`, and change nothing
    #[serde(default)]
    dry_run: bool,
}

/// One action on all tasks that a filter names, and how far it has come
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct BulkChange {
    id: String,
    /// The client that started it
    client: String,
    /// `cancel`, `pause`, `resume` or `trigger`
    action: String,
    dry_run: bool,
    /// `running`, then one of `done`, `stopped` and `failed`
    state: String,
    /// Tasks so far that the filter names and that needed the action. Except in a dry run, the sum of the next four
    found: u64,
    /// Tasks that were changed
    done: u64,
    /// Tasks that ended between being found and being changed
    not_found: u64,
    /// Tasks of which an attempt may be out
    too_late: u64,
    /// Tasks whose client has no room in its quota for the copy that a trigger makes
    refused: u64,
    started: Instant,
    updated: Instant,
    /// Why it has failed, or what holds it up
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

impl From<proto::BulkChange> for BulkChange {
    fn from(change: proto::BulkChange) -> Self {
        Self {
            action: change.action().as_str_name().to_ascii_lowercase(),
            state: change.state().as_str_name().to_ascii_lowercase(),
            id: change.id,
            client: change.client_id,
            dry_run: change.dry_run,
            found: change.found,
            done: change.done,
            not_found: change.not_found,
            too_late: change.too_late,
            refused: change.refused,
            started: Instant(change.started_ms),
            updated: Instant(change.updated_ms),
            problem: Some(change.problem).filter(|text| !text.is_empty()),
        }
    }
}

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
    asker: Asker,
    headers: &HeaderMap,
    Bulk { filter, dry_run }: Bulk,
    action: Action,
) -> Result<Response, Failure> {
    let Chosen { all, client, state, recurring, due_after, due_before: before, name, name_part, labels, callback } =
        filter;
    // As a script says it whose variable is not set.
    for (field, text) in [("client", &client), ("name", &name), ("name_part", &name_part), ("callback", &callback)] {
        if text.as_deref() == Some("") {
            return Err(Failure::invalid(format!("filter.{field}: is empty, which would mean everything there is")));
        }
    }
    let filter = Some(ListTasksRequest {
        client_id: client.unwrap_or_default(),
        scheduled_after: due_after.map_or(0, |due| due.0),
        scheduled_before: due_before(before),
        is_recurring: recurring,
        state: state.map_or(0, |state| proto::TaskState::from(state).into()),
        name_prefix: name.unwrap_or_default(),
        name_part: name_part.unwrap_or_default(),
        labels,
        callback_prefix: callback.unwrap_or_default(),
        ..Default::default()
    });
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
pub(crate) async fn cancel(asker: Asker, headers: HeaderMap, Json(wanted): Json<Bulk>) -> Result<Response, Failure> {
    start(asker, &headers, wanted, Action::Cancel).await
}

/// Pause tasks by a filter
#[utoipa::path(
    post, path = "/v1/tasks/pause", tag = "bulk", operation_id = "pause_tasks", request_body = Bulk,
    params(Where, ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same bulk change")),
    responses(Started, Refusals)
)]
pub(crate) async fn pause(asker: Asker, headers: HeaderMap, Json(wanted): Json<Bulk>) -> Result<Response, Failure> {
    start(asker, &headers, wanted, Action::Pause).await
}

/// Resume tasks by a filter
#[utoipa::path(
    post, path = "/v1/tasks/resume", tag = "bulk", operation_id = "resume_tasks", request_body = Bulk,
    params(Where, ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same bulk change")),
    responses(Started, Refusals)
)]
pub(crate) async fn resume(asker: Asker, headers: HeaderMap, Json(wanted): Json<Bulk>) -> Result<Response, Failure> {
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
pub(crate) async fn trigger(asker: Asker, headers: HeaderMap, Json(wanted): Json<Bulk>) -> Result<Response, Failure> {
    start(asker, &headers, wanted, Action::Trigger).await
}

/// Which page of bulk changes is listed
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Page {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// `next` of the page before
    cursor: Option<String>,
}

/// A page of bulk changes
#[derive(Debug, Serialize, ToSchema)]
struct BulkChanges {
    changes: Vec<BulkChange>,
    /// The `cursor` of the next page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List bulk changes
///
/// The latest sixteen of each client, until a day after their end.
#[utoipa::path(
    get, path = "/v1/bulk", tag = "bulk", operation_id = "list_bulk_changes", params(Page),
    responses((status = 200, description = "A page of them", body = BulkChanges), Refusals)
)]
pub(crate) async fn list(asker: Asker, Query(page): Query<Page>) -> Result<Response, Failure> {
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
pub(crate) async fn show(asker: Asker, Path(id): Path<String>) -> Result<Response, Failure> {
    Ok(ok(&BulkChange::from(look_at(&asker, id).await?)))
}

async fn look_at(asker: &Asker, id: String) -> Result<proto::BulkChange, Failure> {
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
pub(crate) async fn stop(asker: Asker, Path(id): Path<String>) -> Result<Response, Failure> {
    Ok(ok(&BulkChange::from(asker.ask(StopBulkRequest { id }).await?.change.unwrap_or_default())))
}
