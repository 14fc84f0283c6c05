//! Dead letters: looked at, played again, thrown away.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    DeadLetterFilter, GetDeadLetterRequest, GroupDeadLettersRequest, ListDeadLettersRequest, PurgeDeadLettersRequest,
    ReplayDeadLettersRequest,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::auth::caller::{Asker, Where};
use super::error::{Failure, Refusals};
use super::json::{Json, Path, Query, object_if_any, ok, text_or_base64};
use super::tasks::policy::{Callback, FailureShown, Retry};
use super::tasks::response::Payload;
use super::tasks::{next_of, page_limit};
use super::times::Instant;

/// An occurrence whose every attempt has failed
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct DeadLetter {
    id: String,
    /// The task it was an occurrence of
    task: String,
    client: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    labels: BTreeMap<String, String>,
    /// Counted from 0
    occurrence: u64,
    due: Instant,
    /// When it was given up
    died: Instant,
    attempts: u32,
    /// Of the last attempt
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<FailureShown>,
    #[serde(skip_serializing_if = "Option::is_none")]
    callback: Option<Callback>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry: Option<Retry>,
    /// Where its copy goes
    #[serde(skip_serializing_if = "String::is_empty")]
    destination: String,
    /// What became of the copy
    #[serde(skip_serializing_if = "String::is_empty")]
    copy: String,
    #[serde(flatten)]
    payload: Payload,
}

impl From<proto::DeadLetter> for DeadLetter {
    fn from(letter: proto::DeadLetter) -> Self {
        Self {
            id: letter.dead_letter_id,
            task: letter.task_id,
            client: letter.client_id,
            name: letter.name,
            labels: letter.labels.into_iter().collect(),
            occurrence: letter.occurrence,
            due: Instant(letter.due_ms),
            died: Instant(letter.died_ms),
            attempts: letter.attempts,
            failure: letter.failure.map(FailureShown::from),
            callback: letter.callback.as_ref().map(Callback::of),
            retry: letter.retry.as_ref().map(Retry::of),
            destination: letter.destination,
            copy: letter.copy,
            payload: Payload::of(&letter.payload, letter.headers),
        }
    }
}

/// Which dead letters
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Filter {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Those of one client, by its name, or by its number, like `#17`
    client: Option<String>,
    /// Those of one task
    task: Option<String>,
    died_after: Option<Instant>,
    died_before: Option<Instant>,
    /// By how the last attempt failed, such as `refused` or `timeout`
    class: Option<String>,
    /// Whose names begin so
    name: Option<String>,
    /// Whose callback has exactly this URL, as a group shows it
    callback: Option<String>,
    /// On a page, or by one request
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next` of the page before, with the same filter
    cursor: Option<String>,
}

impl Filter {
    fn message(&self) -> Result<DeadLetterFilter, Failure> {
        // A variable that is not set must not mean everybody's.
        for (name, text) in [
            ("client", &self.client),
            ("task", &self.task),
            ("name", &self.name),
            ("class", &self.class),
            ("callback", &self.callback),
        ] {
            if text.as_deref() == Some("") {
                return Err(Failure::invalid(format!("{name}: is empty; leave it out for any")));
            }
        }
        let class = match &self.class {
            None => proto::FailureClass::UnknownFailure,
            Some(name) => proto::FailureClass::from_str_name(&name.to_ascii_uppercase())
                .filter(|class| *class != proto::FailureClass::UnknownFailure)
                .ok_or_else(|| {
                    Failure::invalid(format!("class: '{name}' is unknown; it is one like 'refused' or 'timeout'"))
                })?,
        };
        Ok(DeadLetterFilter {
            client_id: self.client.clone().unwrap_or_default(),
            died_after_ms: self.died_after.map_or(0, |died| died.0),
            // 0 would be no limit.
            died_before_ms: self.died_before.map_or(0, |died| died.0.max(1)),
            task_id: self.task.clone().unwrap_or_default(),
            failure_class: class.into(),
            name_prefix: self.name.clone().unwrap_or_default(),
            callback: self.callback.clone().unwrap_or_default(),
        })
    }
}

/// A page of dead letters
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct DeadLetters {
    dead_letters: Vec<DeadLetter>,
    /// The `cursor` of the next page; absent on the last one. A page may be empty, and yet not be the last
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List dead letters
///
/// The oldest first.
#[utoipa::path(
    get, path = "/v1/dead-letters", tag = "dead letters", operation_id = "list_dead_letters", params(Filter),
    responses((status = 200, description = "A page of them", body = DeadLetters), Refusals)
)]
pub(super) async fn list(asker: Asker, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    let request = ListDeadLettersRequest {
        filter: Some(filter.message()?),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = asker.ask_for_page(request).await?;
    let dead_letters = page.dead_letters.into_iter().map(DeadLetter::from).collect();
    Ok(ok(&DeadLetters { dead_letters, next: next_of(page.next_token) }))
}

/// Dead letters by how they failed and where they were to go
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct DeadLetterGroups {
    /// The largest first; at most 100
    groups: Vec<DeadLetterGroup>,
    count: u64,
    /// False if there were too many letters or groups: then the numbers are lower bounds
    complete: bool,
}

/// Those that a filter with this `class` and `callback` names
#[derive(Debug, Serialize, ToSchema)]
struct DeadLetterGroup {
    class: String,
    callback: String,
    count: u64,
    first_died: Instant,
    last_died: Instant,
    /// The id of one of them
    example: String,
    /// How that one failed
    error: String,
}

/// Count dead letters by error and destination
///
/// Each node looks at its oldest 10,000. There are no pages, so `limit` and `cursor` have no effect.
#[utoipa::path(
    get, path = "/v1/dead-letters/groups", tag = "dead letters", operation_id = "group_dead_letters", params(Filter),
    responses((status = 200, description = "The groups", body = DeadLetterGroups), Refusals)
)]
pub(super) async fn groups(asker: Asker, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    page_limit(filter.limit)?;
    let found = asker.ask(GroupDeadLettersRequest { filter: Some(filter.message()?) }).await?;
    let shown = found.groups.into_iter().map(|group| {
        let FailureShown { class, text: error, .. } = FailureShown::from(group.failure.unwrap_or_default());
        DeadLetterGroup {
            class,
            callback: group.callback,
            count: group.count,
            first_died: Instant(group.first_died_ms),
            last_died: Instant(group.last_died_ms),
            example: group.example_id,
            error,
        }
    });
    Ok(ok(&DeadLetterGroups { groups: shown.collect(), count: found.count, complete: found.complete }))
}

/// Show a dead letter
#[utoipa::path(
    get, path = "/v1/dead-letters/{id}", tag = "dead letters", operation_id = "get_dead_letter",
    params(("id" = String, Path, description = "As it is listed", pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}@[0-9]{1,15}$", example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d@1896076815000"), Where),
    responses((status = 200, description = "As it is stored", body = DeadLetter), Refusals)
)]
pub(super) async fn show(asker: Asker, Path(id): Path<String>) -> Result<Response, Failure> {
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
pub(super) async fn remove(asker: Asker, Path(id): Path<String>) -> Result<StatusCode, Failure> {
    let request = PurgeDeadLettersRequest { dead_letter_ids: vec![id.clone()], ..Default::default() };
    match asker.ask(request).await?.purged {
        0 => Err(not_there(&id).into()),
        _ => Ok(StatusCode::NO_CONTENT),
    }
}

/// As the parameters of a list; the namespace is that of the request
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Filtered {
    /// Those of one client, by its name, or by its number, like `#17`
    client: Option<String>,
    /// Those of one task
    task: Option<String>,
    died_after: Option<Instant>,
    died_before: Option<Instant>,
    /// By how the last attempt failed, such as `refused` or `timeout`
    class: Option<String>,
    /// Whose names begin so
    name: Option<String>,
    /// Whose callback has exactly this URL, as a group shows it
    callback: Option<String>,
    /// By one request
    #[schema(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next` of the answer before, with the same filter
    cursor: Option<String>,
}

impl From<Filtered> for Filter {
    fn from(filtered: Filtered) -> Self {
        let Filtered { client, task, died_after, died_before, class, name, callback, limit, cursor } = filtered;
        Self { _namespace: None, client, task, died_after, died_before, class, name, callback, limit, cursor }
    }
}

/// These, or all that a filter names
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"class": "timeout"}}))]
pub(super) struct Choice {
    #[schema(max_items = 1000)]
    ids: Option<Vec<String>>,
    #[serde(default, deserialize_with = "object_if_any")]
    filter: Option<Filtered>,
}

impl Choice {
    fn taken(self) -> Result<(Vec<String>, Filter), Failure> {
        match (self.ids, self.filter) {
            (Some(ids), None) if !ids.is_empty() => Ok((ids, Filter::default())),
            (None, Some(filter)) => {
                let filter = Filter::from(filter);
                filter.message().and(page_limit(filter.limit)).map_err(|failure| failure.within("filter"))?;
                Ok((Vec::new(), filter))
            }
            _ => Err(Failure::invalid("ids, filter: give one of them; a filter of {} is all there are")),
        }
    }
}

/// These, or all that a filter names; and how they are played again
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"class": "timeout"}}))]
pub(super) struct ReplayChoice {
    #[schema(max_items = 1000)]
    ids: Option<Vec<String>>,
    #[serde(default, deserialize_with = "object_if_any")]
    filter: Option<Filtered>,
    /// Changes nothing, and answers with those that would be played again
    dry_run: Option<bool>,
    /// Delivered in place of the stored payload; only with exactly one id
    payload: Option<String>,
    /// The same for bytes that are no text
    payload_base64: Option<String>,
}

/// What was played again
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ReplayedLetters {
    replayed: Vec<ReplayedLetter>,
    /// There may be more: ask again with it as the filter's `cursor`
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
struct ReplayedLetter {
    id: String,
    /// The task that delivers it; absent when the dead letter was not there any more, and in a dry run
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<String>,
}

/// Play dead letters again
///
/// Each is due at once, with all its attempts.
#[utoipa::path(
    post, path = "/v1/dead-letters/replay", tag = "dead letters", operation_id = "replay_dead_letters",
    params(Where), request_body = ReplayChoice,
    responses((status = 200, description = "What was played again", body = ReplayedLetters), Refusals)
)]
pub(super) async fn replay(asker: Asker, Json(choice): Json<ReplayChoice>) -> Result<Response, Failure> {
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

/// How many were thrown away
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Purged {
    purged: u64,
    /// There may be more: ask again with it as the filter's `cursor`
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// Throw dead letters away
#[utoipa::path(
    post, path = "/v1/dead-letters/purge", tag = "dead letters", operation_id = "purge_dead_letters",
    params(Where), request_body = Choice,
    responses((status = 200, description = "How many there were", body = Purged), Refusals)
)]
pub(super) async fn purge(asker: Asker, Json(choice): Json<Choice>) -> Result<Response, Failure> {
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
