//! Timetable plans computed by the leader, and calendar changes, as stored in the Raft log.
//!
//! A *timetable* is a task's rules for due times, such as cron expressions and exclusions. The
//! *calendar* holds the time zones and date lists that timetables refer to. After the calendar
//! changes, each shard recomputes its affected plans in a *calendar review*.
//!
//! Enum variants are stored by position, so add new ones only at the end.

use boomerang_core::{InstantMs, ItemId, Missed, NamespaceId};
use boomerang_schema::rows::OccurrenceEnd;
use boomerang_schema::rows::schedules::{
    DatesRow, NextDue, Reason, ReviewRow, StoredTimetable, TimetableCursor,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The timetable of a new task, and its starting position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTimetable {
    pub timetable: Box<StoredTimetable>,
    pub timing: TimetableCursor,
}

/// Advances a timetable to its next due time. `version`, `occurrence` and `from` (the task's next
/// due time) describe the task state that the leader computed the plan for. If the task no longer
/// matches them, the plan is stale and is not applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub version: u64,
    pub occurrence: u64,
    pub from: NextDue,
    /// The calendar revision that the plan was computed with. `None` if the timetable does not use
    /// the calendar.
    pub revision: Option<u64>,
    /// Skipped due times. Each one uses up an occurrence number, starting at `occurrence`.
    pub skipped: Vec<SkippedRange>,
    /// Every due time up to this time has been assigned an occurrence number.
    pub done_ms: InstantMs,
    /// The next due time to deliver. `None` ends the task.
    pub next: Option<NextDue>,
}

/// Consecutive due times that are not delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedRange {
    pub count: u64,
    pub first_ms: InstantMs,
    /// The last due time in the range. 0 if it is unknown or if `count` is 1.
    pub last_ms: InstantMs,
    pub ended: OccurrenceEnd,
    pub reason: Reason,
}

/// What to do with a range of past due times.
#[derive(Debug, Clone, Copy)]
pub struct SkipRule {
    /// How many of the latest ones to keep for delivery.
    pub keep: u32,
    /// How the history records the others.
    pub ended: OccurrenceEnd,
    pub reason: Reason,
}

impl SkipRule {
    /// Due times that pass during a pause are always skipped, regardless of the missed-occurrence
    /// policy.
    pub const PAUSED: Self =
        Self { keep: 0, ended: OccurrenceEnd::Skipped, reason: Reason::Paused };

    /// Applies `policy` to due times that have passed for `reason`.
    pub fn new(policy: Missed, reason: Reason) -> Self {
        let ended = OccurrenceEnd::Skipped;
        match policy {
            Missed::Skip => Self { keep: 0, ended, reason },
            Missed::Once => Self { keep: 1, ended: OccurrenceEnd::Merged, reason },
            Missed::All { max } => Self { keep: max, ended, reason: Reason::OverCap },
        }
    }
}

/// One page of a shard's calendar review: the plans that a new calendar revision changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Review {
    pub plans: Vec<(ItemId, Plan)>,
    pub progress: ReviewRow,
}

/// A change to the time zones or date lists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CalendarChange {
    /// Stores time zones atomically, each as its name and its TZif data. If `is_seed` is set,
    /// applies only if the cluster has no zones yet.
    PutZones {
        version: String,
        zones: Vec<(String, Bytes)>,
        is_seed: bool,
    },
    PutDates(NamespaceId, String, DatesRow),
    RemoveDates(NamespaceId, String),
}

impl NewTimetable {
    /// Approximate size in the Raft log.
    pub fn bytes(&self) -> usize {
        encoded_bytes(&self.timetable)
    }
}

impl CalendarChange {
    /// Approximate size in the Raft log.
    pub fn bytes(&self) -> usize {
        encoded_bytes(self)
    }
}

pub(crate) fn encoded_bytes(value: &impl Serialize) -> usize {
    let mut bytes = Vec::new();
    boomerang_schema::codec::write_fields(value, &mut bytes);
    bytes.len()
}
