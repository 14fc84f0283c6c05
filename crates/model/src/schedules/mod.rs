//! Schedules: tasks with a name that is unique per client.

pub mod date_lists;
pub mod preview;
pub mod spec;
pub mod zones;

use serde::Serialize;
use utoipa::ToSchema;

use crate::times::Instant;

/// A schedule that is stored by a majority
#[derive(Debug, Serialize, ToSchema)]
pub struct Put {
    /// Of the task that has the name now
    pub id: String,
    /// When it is due next; absent while it is paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    pub change: Change,
}

impl Put {
    pub fn new(id: String, due_ms: u64, duplicate: bool, replaced: bool) -> Self {
        let change = match (duplicate, replaced) {
            (true, _) => Change::None,
            (false, true) => Change::Replaced,
            (false, false) => Change::Made,
        };
        Self { id, due: Instant::unless_zero(due_ms), change }
    }
}

/// What became of the schedule
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// There was none of that name
    Made,
    /// It took the place of another one, which was different
    Replaced,
    /// It was there as it is
    None,
}
