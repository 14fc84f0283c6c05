//! Task history, triggers and backfills.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::tasks::Occurrence;
use crate::times::Instant;

/// What became of a task
#[derive(Debug, Serialize, ToSchema)]
pub struct History {
    /// The latest first
    pub occurrences: Vec<Occurrence>,
    /// The `cursor` of the next, older page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// How many due instants are shown
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HowMany {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Of them, the next so many; 10 unless it is said
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// With a timetable: instants strictly after this one; by default after now
    pub from: Option<Instant>,
    /// With a timetable: a second zone to show them in
    #[param(example = "Europe/Berlin")]
    pub viewer_zone: Option<String>,
}

/// What is due now
#[derive(Debug, Serialize, ToSchema)]
pub struct Triggered {
    /// The task itself, or another one that carries the same
    pub id: String,
    pub due: Instant,
}

/// Which of those that are over
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"from": "2026-01-01T00:00:00Z", "until": "2026-01-02T00:00:00Z"}))]
pub struct Past {
    /// Those that were due from here on
    pub from: Instant,
    /// And not later than this
    pub until: Instant,
}

/// What goes out again
#[derive(Debug, Serialize, ToSchema)]
pub struct Backfilled {
    /// How many occurrences
    pub occurrences: u32,
}
