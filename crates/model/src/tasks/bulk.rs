//! Bulk changes to the tasks that match a filter.

use boomerang_task::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::ListTasksRequest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::json::object;
use crate::tasks::{State, due_before};
use crate::times::Instant;

/// Which tasks; at least one thing must be said
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(as = TaskFilter)]
pub struct Chosen {
    /// Everything that whoever asks may change
    pub all: bool,
    /// Those of one client, by its name, or by its number, like `#17`
    pub client: Option<String>,
    pub state: Option<State>,
    /// Those that come back again and again, or those that do not
    pub recurring: Option<bool>,
    pub due_after: Option<Instant>,
    pub due_before: Option<Instant>,
    /// Whose names begin so
    pub name: Option<String>,
    /// Whose names have this in them
    pub name_part: Option<String>,
    /// Like `key=value`, or `key=begin*` for how the value begins: tasks that have all of them
    pub labels: Vec<String>,
    /// Whose callback goes to a URL that begins so; passwords in it do not count
    pub callback: Option<String>,
}

impl Chosen {
    pub fn into_message(self) -> Result<ListTasksRequest, Invalid> {
        let Chosen {
            all: _,
            client,
            state,
            recurring,
            due_after,
            due_before: before,
            name,
            name_part,
            labels,
            callback,
        } = self;
        // An unset variable in a script must not match every task.
        for (field, text) in [("client", &client), ("name", &name), ("name_part", &name_part), ("callback", &callback)]
        {
            if text.as_deref() == Some("") {
                return Err(Invalid::new(format!("filter.{field}: is empty, which would mean everything there is")));
            }
        }
        Ok(ListTasksRequest {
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
        })
    }
}

/// The tasks that are to be changed
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"labels": ["team=blue"]}, "dry_run": true}))]
pub struct Bulk {
    #[serde(deserialize_with = "object")]
    pub filter: Chosen,
    /// Only count them, as `found`, and change nothing
    #[serde(default)]
    pub dry_run: bool,
}

/// One action on all tasks that a filter names, and how far it has come
#[derive(Debug, Serialize, ToSchema)]
pub struct BulkChange {
    pub id: String,
    /// The client that started it
    pub client: String,
    /// `cancel`, `pause`, `resume` or `trigger`
    pub action: String,
    pub dry_run: bool,
    /// `running`, then one of `done`, `stopped` and `failed`
    pub state: String,
    /// Tasks so far that the filter names and that needed the action. Except in a dry run, the sum of the next four
    pub found: u64,
    /// Tasks that were changed
    pub done: u64,
    /// Tasks that ended between being found and being changed
    pub not_found: u64,
    /// Tasks of which an attempt may be out
    pub too_late: u64,
    /// Tasks whose client has no room in its quota for the copy that a trigger makes
    pub refused: u64,
    pub started: Instant,
    pub updated: Instant,
    /// Why it has failed, or what holds it up
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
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

/// A page of bulk changes
#[derive(Debug, Serialize, ToSchema)]
pub struct BulkChanges {
    pub changes: Vec<BulkChange>,
    /// The `cursor` of the next page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
