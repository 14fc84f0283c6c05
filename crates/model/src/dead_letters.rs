//! Dead letters: occurrences whose attempts have all failed.

use std::collections::BTreeMap;

use boomerang_task::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::DeadLetterFilter;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::json::object_if_any;
use crate::page_limit;
use crate::tasks::Payload;
use crate::tasks::policy::{Callback, FailureShown, Retry};
use crate::times::Instant;

/// An occurrence whose every attempt has failed
#[derive(Debug, Serialize, ToSchema)]
pub struct DeadLetter {
    pub id: String,
    /// The task it was an occurrence of
    pub task: String,
    pub client: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Counted from 0
    pub occurrence: u64,
    pub due: Instant,
    /// When it was given up
    pub died: Instant,
    pub attempts: u32,
    /// Of the last attempt
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<FailureShown>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callback: Option<Callback>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<Retry>,
    /// Where its copy goes
    #[serde(skip_serializing_if = "String::is_empty")]
    pub destination: String,
    /// What became of the copy
    #[serde(skip_serializing_if = "String::is_empty")]
    pub copy: String,
    #[serde(flatten)]
    pub payload: Payload,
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
pub struct Filter {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Those of one client, by its name, or by its number, like `#17`
    pub client: Option<String>,
    /// Those of one task
    pub task: Option<String>,
    pub died_after: Option<Instant>,
    pub died_before: Option<Instant>,
    /// By how the last attempt failed, such as `refused` or `timeout`
    pub class: Option<String>,
    /// Whose names begin so
    pub name: Option<String>,
    /// Whose callback has exactly this URL, as a group shows it
    pub callback: Option<String>,
    /// On a page, or by one request
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` of the page before, with the same filter
    pub cursor: Option<String>,
}

impl Filter {
    pub fn message(&self) -> Result<DeadLetterFilter, Invalid> {
        // A variable that is not set must not mean everybody's.
        for (name, text) in [
            ("client", &self.client),
            ("task", &self.task),
            ("name", &self.name),
            ("class", &self.class),
            ("callback", &self.callback),
        ] {
            if text.as_deref() == Some("") {
                return Err(Invalid::new(format!("{name}: is empty; leave it out for any")));
            }
        }
        let class = match &self.class {
            None => proto::FailureClass::UnknownFailure,
            Some(name) => proto::FailureClass::from_str_name(&name.to_ascii_uppercase())
                .filter(|class| *class != proto::FailureClass::UnknownFailure)
                .ok_or_else(|| {
                    Invalid::new(format!("class: '{name}' is unknown; it is one like 'refused' or 'timeout'"))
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
pub struct DeadLetters {
    pub dead_letters: Vec<DeadLetter>,
    /// The `cursor` of the next page; absent on the last one. A page may be empty, and yet not be the last
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Dead letters by how they failed and where they were to go
#[derive(Debug, Serialize, ToSchema)]
pub struct DeadLetterGroups {
    /// The largest first; at most 100
    pub groups: Vec<DeadLetterGroup>,
    pub count: u64,
    /// False if there were too many letters or groups: then the numbers are lower bounds
    pub complete: bool,
}

impl From<proto::GroupDeadLettersResponse> for DeadLetterGroups {
    fn from(found: proto::GroupDeadLettersResponse) -> Self {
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
        Self { groups: shown.collect(), count: found.count, complete: found.complete }
    }
}

/// Those that a filter with this `class` and `callback` names
#[derive(Debug, Serialize, ToSchema)]
pub struct DeadLetterGroup {
    pub class: String,
    pub callback: String,
    pub count: u64,
    pub first_died: Instant,
    pub last_died: Instant,
    /// The id of one of them
    pub example: String,
    /// How that one failed
    pub error: String,
}

/// As the parameters of a list; the namespace is that of the request
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Filtered {
    /// Those of one client, by its name, or by its number, like `#17`
    pub client: Option<String>,
    /// Those of one task
    pub task: Option<String>,
    pub died_after: Option<Instant>,
    pub died_before: Option<Instant>,
    /// By how the last attempt failed, such as `refused` or `timeout`
    pub class: Option<String>,
    /// Whose names begin so
    pub name: Option<String>,
    /// Whose callback has exactly this URL, as a group shows it
    pub callback: Option<String>,
    /// By one request
    #[schema(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` of the answer before, with the same filter
    pub cursor: Option<String>,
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
pub struct Choice {
    #[schema(max_items = 1000)]
    pub ids: Option<Vec<String>>,
    #[serde(default, deserialize_with = "object_if_any")]
    pub filter: Option<Filtered>,
}

impl Choice {
    pub fn taken(self) -> Result<(Vec<String>, Filter), Invalid> {
        match (self.ids, self.filter) {
            (Some(ids), None) if !ids.is_empty() => Ok((ids, Filter::default())),
            (None, Some(filter)) => {
                let filter = Filter::from(filter);
                filter.message().and(page_limit(filter.limit)).map_err(|error| error.within("filter"))?;
                Ok((Vec::new(), filter))
            }
            _ => Err(Invalid::new("ids, filter: give one of them; a filter of {} is all there are")),
        }
    }
}

/// These, or all that a filter names; and how they are played again
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"class": "timeout"}}))]
pub struct ReplayChoice {
    #[schema(max_items = 1000)]
    pub ids: Option<Vec<String>>,
    #[serde(default, deserialize_with = "object_if_any")]
    pub filter: Option<Filtered>,
    /// Changes nothing, and answers with those that would be played again
    pub dry_run: Option<bool>,
    /// Delivered in place of the stored payload; only with exactly one id
    pub payload: Option<String>,
    /// The same for bytes that are no text
    pub payload_base64: Option<String>,
}

/// What was played again
#[derive(Debug, Serialize, ToSchema)]
pub struct ReplayedLetters {
    pub replayed: Vec<ReplayedLetter>,
    /// There may be more: ask again with it as the filter's `cursor`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct ReplayedLetter {
    pub id: String,
    /// The task that delivers it; absent when the dead letter was not there any more, and in a dry run
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
}

/// How many were thrown away
#[derive(Debug, Serialize, ToSchema)]
pub struct Purged {
    pub purged: u64,
    /// There may be more: ask again with it as the filter's `cursor`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
