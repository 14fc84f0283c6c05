//! Dead letter endpoints: list, group, get, replay and delete.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::dead_letters::{
    DeadLetter, DeadLetterGroups, DeadLetterReplay, DeadLetterSelection, DeadLetters,
    DeadLettersPurged, Filter, ReplayResult, ReplayedDeadLetter,
};
use boomerang_model::{page_cursor, page_limit};
use boomerang_wire::proto::{
    DeleteDeadLetterRequest, GetDeadLetterRequest, GroupDeadLettersRequest, ListDeadLettersRequest,
};

use super::auth::caller::{HttpCaller, NamespaceParam};
use super::error::{ErrorResponses, Failure};
use super::json::{Json, Path, Query, ok};
use super::{Endpoint, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![list, show, remove, replay, purge];

/// List dead letters
///
/// Returns the oldest first.
#[boomerang_openapi::endpoint(
    get, path = "/v1/dead-letters", tag = "dead letters", operation_id = "list_dead_letters", params(Filter),
    responses((status = 200, description = "A page of dead letters", body = DeadLetters), ErrorResponses)
)]
pub(super) async fn list(
    caller: HttpCaller,
    Query(filter): Query<Filter>,
) -> Result<Response, Failure> {
    let request = ListDeadLettersRequest {
        filter: Some(filter.to_message()?),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = caller.call(request).await?;
    let dead_letters = page.dead_letters.into_iter().map(DeadLetter::from).collect();
    Ok(ok(&DeadLetters { dead_letters, next: page_cursor(page.next_token) }))
}

/// Count dead letters by error and callback
///
/// Each node examines its oldest 10,000 dead letters. The result is not paginated, so `limit` and
/// `cursor` have no effect.
#[boomerang_openapi::endpoint(
    get, path = "/v1/dead-letters/groups", tag = "dead letters", operation_id = "group_dead_letters", params(Filter),
    responses((status = 200, description = "The dead letter counts, grouped by error and callback", body = DeadLetterGroups), ErrorResponses)
)]
pub(super) async fn groups(
    caller: HttpCaller,
    Query(filter): Query<Filter>,
) -> Result<Response, Failure> {
    page_limit(filter.limit)?;
    let found = caller.call(GroupDeadLettersRequest { filter: Some(filter.to_message()?) }).await?;
    Ok(ok(&DeadLetterGroups::from(found)))
}

/// Get a dead letter
#[boomerang_openapi::endpoint(
    get, path = "/v1/dead-letters/{id}", tag = "dead letters", operation_id = "get_dead_letter",
    params(("id" = String, Path, description = "Dead letter ID", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}@[0-9]{1,15}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d@1896076815000"), NamespaceParam),
    responses((status = 200, description = "The dead letter", body = DeadLetter), ErrorResponses)
)]
pub(super) async fn show(caller: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    let found = caller.call(GetDeadLetterRequest { dead_letter_id: id }).await?.dead_letter;
    Ok(ok(&DeadLetter::from(found.ok_or_else(Failure::incomplete)?)))
}

/// Delete a dead letter
#[boomerang_openapi::endpoint(
    delete, path = "/v1/dead-letters/{id}", tag = "dead letters", operation_id = "delete_dead_letter",
    params(("id" = String, Path, description = "Dead letter ID", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}@[0-9]{1,15}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d@1896076815000"), NamespaceParam),
    responses((status = 204, description = "The dead letter was deleted"), ErrorResponses)
)]
pub(super) async fn remove(
    caller: HttpCaller,
    Path(id): Path<String>,
) -> Result<StatusCode, Failure> {
    caller.call(DeleteDeadLetterRequest { dead_letter_id: id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Replay dead letters
///
/// Each one becomes due immediately, with its attempt count reset.
#[boomerang_openapi::endpoint(
    post, path = "/v1/dead-letters/replay", tag = "dead letters", operation_id = "replay_dead_letters",
    params(NamespaceParam), request_body = DeadLetterReplay,
    responses((status = 200, description = "The replayed dead letters", body = ReplayResult), ErrorResponses)
)]
pub(super) async fn replay(
    caller: HttpCaller,
    Json(selection): Json<DeadLetterReplay>,
) -> Result<Response, Failure> {
    let response = caller.call(selection.into_message()?).await?;
    let replayed = response.replayed.into_iter().map(ReplayedDeadLetter::from);
    Ok(ok(&ReplayResult { replayed: replayed.collect(), next: page_cursor(response.next_token) }))
}

/// Purge dead letters
#[boomerang_openapi::endpoint(
    post, path = "/v1/dead-letters/purge", tag = "dead letters", operation_id = "purge_dead_letters",
    params(NamespaceParam), request_body = DeadLetterSelection,
    responses((status = 200, description = "The number of deleted dead letters", body = DeadLettersPurged), ErrorResponses)
)]
pub(super) async fn purge(
    caller: HttpCaller,
    Json(selection): Json<DeadLetterSelection>,
) -> Result<Response, Failure> {
    let request = selection.into_message()?;
    let response = caller.call(request).await?;
    Ok(ok(&DeadLettersPurged { purged: response.purged, next: page_cursor(response.next_token) }))
}
