//! Bulk changes to the tasks, jobs or runs that match a filter.

use boomerang_core::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::StartBulkChangeRequest;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter as BulkFilter;
use serde::{Deserialize, Serialize};

use crate::ToSchema;
use crate::common::non_empty;
use crate::jobs::JobFilter;
use crate::json::object;
use crate::tasks::TaskFilter;
use crate::times::Instant;
use crate::workflows::runs::RunFilter;

fn request(action: Action, filter: BulkFilter, all: bool, dry_run: bool) -> StartBulkChangeRequest {
    let action = action.into();
    let filter = Some(filter);
    StartBulkChangeRequest { action, filter, all, dry_run, idempotency_key: String::new() }
}

/// Request to apply an action to all tasks that match a filter
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"label": ["team=blue"]}, "dry_run": true}))]
pub struct TaskBulkRequest {
    #[serde(default, deserialize_with = "object")]
    pub filter: TaskFilter,
    /// Allow an empty filter, which selects all tasks that the caller may change
    #[serde(default)]
    pub all: bool,
    /// Count the matching tasks without changing them. The count is reported in `found`
    #[serde(default)]
    pub dry_run: bool,
}

impl TaskBulkRequest {
    pub fn into_message(self, action: Action) -> Result<StartBulkChangeRequest, Invalid> {
        self.filter.check_not_empty().map_err(|error| error.within("filter"))?;
        Ok(request(action, BulkFilter::Tasks(self.filter.into_message()), self.all, self.dry_run))
    }
}

/// Request to apply an action to all jobs that match a filter
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"label": ["team=blue"]}, "dry_run": true}))]
pub struct JobBulkRequest {
    #[serde(default, deserialize_with = "object")]
    pub filter: JobFilter,
    /// Allow an empty filter, which selects all jobs that the caller may change
    #[serde(default)]
    pub all: bool,
    /// Count the matching jobs without changing them. The count is reported in `found`
    #[serde(default)]
    pub dry_run: bool,
}

impl JobBulkRequest {
    pub fn into_message(self, action: Action) -> Result<StartBulkChangeRequest, Invalid> {
        self.filter.check_not_empty().map_err(|error| error.within("filter"))?;
        Ok(request(action, BulkFilter::Jobs(self.filter.into_message()), self.all, self.dry_run))
    }
}

/// Request to apply an action to all runs that match a filter
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"label": ["team=blue"]}, "dry_run": true}))]
pub struct RunBulkRequest {
    #[serde(default, deserialize_with = "object")]
    pub filter: RunFilter,
    /// Allow an empty filter, which selects all runs that the caller may change
    #[serde(default)]
    pub all: bool,
    /// Count the matching runs without changing them. The count is reported in `found`
    #[serde(default)]
    pub dry_run: bool,
}

impl RunBulkRequest {
    pub fn into_message(self, action: Action) -> Result<StartBulkChangeRequest, Invalid> {
        self.filter.check_not_empty().map_err(|error| error.within("filter"))?;
        Ok(request(action, BulkFilter::Runs(self.filter.into_message()), self.all, self.dry_run))
    }
}

/// An action applied to all tasks, jobs or runs that match a filter, and its progress
#[derive(Debug, Serialize, ToSchema)]
pub struct BulkChange {
    pub id: String,
    /// The client that started it
    pub client: String,
    /// `tasks`, `jobs` or `runs`
    pub resource: String,
    /// `cancel`, `retry`, `pause`, `resume` or `trigger`
    pub action: String,
    pub dry_run: bool,
    /// `running`, then one of `done`, `stopped` and `failed`
    pub state: String,
    /// Matching items found so far that needed the action. Except in a dry run, this is the sum of
    /// `done`, `not_found`, `too_late` and `rejected`
    pub found: u64,
    /// Items that were changed
    pub done: u64,
    /// Items that ended between being found and being changed
    pub not_found: u64,
    /// Items that were not changed because an attempt may be in flight
    pub too_late: u64,
    /// Items that were not changed because of a quota or a conflict
    pub rejected: u64,
    pub started: Instant,
    pub updated: Instant,
    /// Why the bulk change failed or is stalled
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl From<proto::BulkChange> for BulkChange {
    fn from(change: proto::BulkChange) -> Self {
        Self {
            resource: change.resource().as_str_name().to_ascii_lowercase(),
            action: change.action().as_str_name().to_ascii_lowercase(),
            state: change.state().as_str_name().to_ascii_lowercase(),
            id: change.id,
            client: change.client_id,
            dry_run: change.dry_run,
            found: change.found,
            done: change.done,
            not_found: change.not_found,
            too_late: change.too_late,
            rejected: change.rejected,
            started: Instant(change.started_ms),
            updated: Instant(change.updated_ms),
            error: non_empty(change.error),
        }
    }
}

/// A page of bulk changes
#[derive(Debug, Serialize, ToSchema)]
pub struct BulkChanges {
    pub changes: Vec<BulkChange>,
    /// `cursor` for the next page; absent on the last page
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
