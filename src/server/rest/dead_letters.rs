//! Dead letters: looked at, played again, thrown away.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::dead_letters::{
    Choice, DeadLetter, DeadLetterGroups, DeadLetters, Filter, Purged, ReplayChoice, ReplayedLetter, ReplayedLetters,
};
use boomerang_model::json::text_or_base64;
use boomerang_model::{next_of, page_limit};
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    GetDeadLetterRequest, GroupDeadLettersRequest, ListDeadLettersRequest, PurgeDeadLettersRequest,
    ReplayDeadLettersRequest,
};
use utoipa_axum::routes;

use super::ApiRouter;
use super::auth::caller::{HttpCaller, Where};
use super::error::{Failure, Refusals};
use super::json::{Json, Path, Query, ok};

pub(super) fn routes(router: ApiRouter) -> ApiRouter {
    router.routes(routes!(list)).routes(routes!(show, remove)).routes(routes!(replay)).routes(routes!(purge))
}

/// List dead letters
///
/// The oldest first.
#[utoipa::path(
    get, path = "/v1/dead-letters", tag = "dead letters", operation_id = "list_dead_letters", params(Filter),
    responses((status = 200, description = "A page of them", body = DeadLetters), Refusals)
)]
pub(super) async fn list(asker: HttpCaller, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    let request = ListDeadLettersRequest {
        filter: Some(filter.message()?),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = asker.ask_for_page(request).await?;
    let dead_letters = page.dead_letters.into_iter().map(DeadLetter::from).collect();
    Ok(ok(&DeadLetters { dead_letters, next: next_of(page.next_token) }))
}

/// Count dead letters by error and destination
///
/// Each node looks at its oldest 10,000. There are no pages, so `limit` and `cursor` have no effect.
#[utoipa::path(
    get, path = "/v1/dead-letters/groups", tag = "dead letters", operation_id = "group_dead_letters", params(Filter),
    responses((status = 200, description = "The groups", body = DeadLetterGroups), Refusals)
)]
pub(super) async fn groups(asker: HttpCaller, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    page_limit(filter.limit)?;
    let found = asker.ask(GroupDeadLettersRequest { filter: Some(filter.message()?) }).await?;
    Ok(ok(&DeadLetterGroups::from(found)))
}

/// Show a dead letter
#[utoipa::path(
    get, path = "/v1/dead-letters/{id}", tag = "dead letters", operation_id = "get_dead_letter",
    params(("id" = String, Path, description = "As it is listed", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}@[0-9]{1,15}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d@1896076815000"), Where),
    responses((status = 200, description = "As it is stored", body = DeadLetter), Refusals)
)]
pub(super) async fn show(asker: HttpCaller, Path(id): Path<String>) -> Result<Response, Failure> {
    let found = asker.ask(GetDeadLetterRequest { dead_letter_id: id.clone() }).await?.dead_letter;
    Ok(ok(&DeadLetter::from(found.ok_or_else(|| not_there(&id))?)))
}

fn not_there(id: &str) -> Problem {
    Problem::new(Code::NotFound, format!("dead letter {id} is not known"))
}

/// Throw a dead letter away
#[utoipa::path(
    delete, path = "/v1/dead-letters/{id}", tag = "dead letters", operation_id = "delete_dead_letter",
    params(("id" = String, Path, description = "As it is listed", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}@[0-9]{1,15}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d@1896076815000"), Where),
    responses((status = 204, description = "It is gone"), Refusals)
)]
pub(super) async fn remove(asker: HttpCaller, Path(id): Path<String>) -> Result<StatusCode, Failure> {
    let request = PurgeDeadLettersRequest { dead_letter_ids: vec![id.clone()], ..Default::default() };
    match asker.ask(request).await?.purged {
        0 => Err(not_there(&id).into()),
        _ => Ok(StatusCode::NO_CONTENT),
    }
}

/// Play dead letters again
///
/// Each is due at once, with all its attempts.
#[utoipa::path(
    post, path = "/v1/dead-letters/replay", tag = "dead letters", operation_id = "replay_dead_letters",
    params(Where), request_body = ReplayChoice,
    responses((status = 200, description = "What was played again", body = ReplayedLetters), Refusals)
)]
pub(super) async fn replay(asker: HttpCaller, Json(choice): Json<ReplayChoice>) -> Result<Response, Failure> {
    let (dead_letter_ids, filter) = Choice { ids: choice.ids, filter: choice.filter }.taken()?;
    let request = ReplayDeadLettersRequest {
        dry_run: choice.dry_run.unwrap_or_default(),
        payload: text_or_base64("payload", choice.payload, choice.payload_base64)?,
        dead_letter_ids,
        filter: Some(filter.message()?),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let done = asker.ask_for_page(request).await?;
    let replayed =
        done.replayed.into_iter().map(|one| ReplayedLetter { id: one.dead_letter_id, task: next_of(one.task_id) });
    Ok(ok(&ReplayedLetters { replayed: replayed.collect(), next: next_of(done.next_token) }))
}

/// Throw dead letters away
#[utoipa::path(
    post, path = "/v1/dead-letters/purge", tag = "dead letters", operation_id = "purge_dead_letters",
    params(Where), request_body = Choice,
    responses((status = 200, description = "How many there were", body = Purged), Refusals)
)]
pub(super) async fn purge(asker: HttpCaller, Json(choice): Json<Choice>) -> Result<Response, Failure> {
    let (dead_letter_ids, filter) = choice.taken()?;
    let request = PurgeDeadLettersRequest {
        dead_letter_ids,
        filter: Some(filter.message()?),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let done = asker.ask_for_page(request).await?;
    Ok(ok(&Purged { purged: done.purged, next: next_of(done.next_token) }))
}
