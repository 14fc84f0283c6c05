//! Task history, triggers and backfills.

use serde::{Deserialize, Serialize};

use crate::tasks::Occurrence;
use crate::times::Instant;
use crate::{IntoParams, ToSchema};

/// A page of a task's history
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskHistory {
    /// Newest first
    pub occurrences: Vec<Occurrence>,
    /// `cursor` for the next, older page; absent on the last page
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Query for a task's upcoming due times
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct NextTimesQuery {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Number of due times to return. Default: 10
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// For a task with a timetable: return times strictly after this one. Default: now
    pub from: Option<Instant>,
    /// For a task with a timetable: additional time zone in which to format the times
    #[param(example = "Europe/Berlin")]
    pub viewer_zone: Option<String>,
}

/// The task that a trigger made due
#[derive(Debug, Serialize, ToSchema)]
pub struct TriggerResult {
    /// ID of the task itself or, for a recurring task, of the one-time copy that the trigger
    /// created
    pub id: String,
    pub due: Instant,
}

/// Past time range to backfill: the occurrences that were due in it are delivered now
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"from": "2026-01-01T00:00:00Z", "until": "2026-01-02T00:00:00Z"}))]
pub struct BackfillRange {
    /// Start of the range, inclusive
    pub from: Instant,
    /// End of the range, inclusive
    pub until: Instant,
}

/// Result of a backfill
#[derive(Debug, Serialize, ToSchema)]
pub struct BackfillResult {
    /// Number of occurrences that will be delivered
    pub occurrences: u32,
}
