//! A timetable as a client gives it and as it is stored.

use serde::{Deserialize, Serialize};

use crate::{InstantMs, Missed};

/// When a task is due: at every instant that `every`, `cron` or `at_ms` names and no exclusion does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timetable {
    /// Fixed intervals, which no zone affects.
    pub every: Vec<Every>,
    /// Cron lines, as they were written.
    pub cron: Vec<String>,
    /// Explicit instants, in any order.
    pub at_ms: Vec<InstantMs>,
    /// Local times at which nothing is due; a line of five fields covers whole minutes.
    pub except_cron: Vec<String>,
    /// Names of schedules of the same client at whose instants nothing is due.
    pub except_schedules: Vec<String>,
    /// Names of date lists of the namespace on whose local dates nothing is due.
    pub except_dates: Vec<String>,
    /// The zone, unless a line names it or it is UTC.
    pub zone: Option<String>,
    /// The rule for fixed times that the clocks jump over.
    pub dst_gap: DstGap,
    /// The rule for fixed times that the clocks show twice.
    pub dst_overlap: DstOverlap,
    /// Exclusive bound on how much later than due an occurrence starts, milliseconds; 0 is no spread.
    pub spread_ms: u64,
    /// The earliest instant that may be due.
    pub start_ms: Option<InstantMs>,
    /// The latest instant that may be due.
    pub end_ms: Option<InstantMs>,
    /// Due instants after which the task ends.
    pub count: Option<u64>,
    /// The rule for due instants that could not start within the grace.
    pub missed: Missed,
    /// Lateness up to which an occurrence is not missed, milliseconds; `None` leaves it to the node.
    pub grace_ms: Option<u64>,
    /// The rule for due instants at which the occurrence before has not ended.
    pub overlap: Overlap,
}

/// Instants at a fixed distance from each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Every {
    /// The distance, milliseconds, at least 1.
    pub interval_ms: u64,
    /// The remainder of each instant divided by the interval. `None` counts from the start, or else from the registration.
    pub phase_ms: Option<u64>,
}

/// What becomes of a fixed time of day that the clocks jump over. Append only.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DstGap {
    /// It is due at the end of the gap, unless that is longer than three hours.
    #[default]
    Shift,
    /// It is left out.
    Skip,
}

/// What becomes of a fixed time of day that the clocks show twice. Append only.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DstOverlap {
    /// It is due the first time.
    #[default]
    First,
    /// It is due both times.
    Both,
}

/// What becomes of a due instant while the occurrence before is out or being retried. Append only.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlap {
    /// It is left out.
    Skip,
    /// One waits; further ones are merged into it.
    #[default]
    BufferOne,
    /// They wait, and are run one after the other.
    BufferAll {
        /// Most that wait, 1 to [`Missed::MAX_MAX`]; the others are left out.
        max: u32,
    },
    /// It starts all the same.
    Allow,
    /// It starts, and the one before is not tried again.
    CancelPrevious,
}
