//! What a leader has computed from timetables, and changes of the calendar, as they lie in the log. All enums are append only.

use boomerang_schema::rows::Ended;
use boomerang_schema::rows::schedules::{DatesRow, MovedRow, Next, Reason, ReviewRow, Timed, Timing};
use boomerang_task::{InstantMs, NamespaceId, TaskId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The timetable of a new task, and its starting position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTimetable {
    pub timed: Box<Timed>,
    pub timing: Timing,
}

/// A step in a timetable. It is stale unless the task still has this `version`, `occurrence` and `from`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub version: u64,
    pub occurrence: u64,
    pub from: Next,
    /// The revision of the calendar that it was made with, if it needs one.
    pub revision: Option<u64>,
    /// Due instants that take the numbers from `occurrence` on.
    pub left_out: Vec<LeftOut>,
    /// The instant up to which everything due then has its number.
    pub done_ms: InstantMs,
    /// `None`: the task ends.
    pub next: Option<Next>,
}

/// Due instants in a row that are not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftOut {
    pub count: u64,
    pub first_ms: InstantMs,
    /// 0 if there is only one, or it is not known.
    pub last_ms: InstantMs,
    pub ended: Ended,
    pub reason: Reason,
}

/// A page of a shard's review: the plans that a new calendar changes, each with what is listed of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Review {
    pub plans: Vec<(TaskId, Plan, Option<MovedRow>)>,
    pub progress: ReviewRow,
}

/// A change of the calendar.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CalendarAct {
    /// All at once; with `is_seed` only if the cluster has none.
    PutZones {
        version: String,
        zones: Vec<(String, Bytes)>,
        is_seed: bool,
    },
    PutDates(NamespaceId, String, DatesRow),
    RemoveDates(NamespaceId, String),
}

impl NewTimetable {
    /// About what it takes in the log.
    pub fn bytes(&self) -> usize {
        encoded_bytes(&self.timed)
    }
}

impl CalendarAct {
    /// About what it takes in the log.
    pub fn bytes(&self) -> usize {
        encoded_bytes(self)
    }
}

fn encoded_bytes(value: &impl Serialize) -> usize {
    let mut bytes = Vec::new();
    boomerang_schema::codec::write_fields(value, &mut bytes);
    bytes.len()
}
