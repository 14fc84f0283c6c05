//! The timetable definition that a client submits and the shard stores.

use serde::{Deserialize, Serialize};

use super::calendar::{Dates, LAST_MS};
use super::parse;
use super::zone::{UTC, Zone};
use crate::check::check_range;
use crate::{InstantMs, Invalid, Missed, check_limit};

/// A task's rules for due times. The task is due at every time that matches `every`, `cron` or
/// `at_ms`, unless an exclusion also matches it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timetable {
    /// Fixed intervals, independent of the time zone.
    pub every: Vec<Every>,
    /// Cron expressions, as the client wrote them.
    pub cron: Vec<String>,
    /// Explicit due times, in any order.
    pub at_ms: Vec<InstantMs>,
    /// Cron expressions for excluded local times. A five-field expression excludes whole minutes.
    pub except_cron: Vec<String>,
    /// Names of other schedules of the same client. Their due times are excluded.
    pub except_schedules: Vec<String>,
    /// Names of date lists in the namespace. Their dates are excluded, in local time.
    pub except_dates: Vec<String>,
    /// The time zone. Defaults to the zone in a `CRON_TZ=` prefix, or UTC.
    pub zone: Option<String>,
    /// How to handle a fixed time of day that is skipped when the clocks go forward.
    pub dst_gap: DstGap,
    /// How to handle a fixed time of day that occurs twice when the clocks go back.
    pub dst_overlap: DstOverlap,
    /// The spread: each occurrence is delayed by a deterministic offset below this many
    /// milliseconds. 0 disables it.
    pub spread_ms: u64,
    /// The earliest allowed due time.
    pub start_ms: Option<InstantMs>,
    /// The latest allowed due time.
    pub end_ms: Option<InstantMs>,
    /// The task ends after this many occurrences.
    pub count: Option<u64>,
    /// How to handle occurrences that could not start within `grace_ms` of their due time.
    pub missed: Missed,
    /// How late an occurrence may start before it counts as missed, in milliseconds. `None` uses
    /// the node's default.
    pub grace_ms: Option<u64>,
    /// How to handle an occurrence that is due before the previous one has finished.
    pub overlap: Overlap,
}

/// Due times at a fixed interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Every {
    /// The interval in milliseconds. At least 1.
    pub interval_ms: u64,
    /// Every due time modulo the interval equals this phase. With `None`, the interval counts from
    /// the start time, or else from the creation time.
    pub phase_ms: Option<u64>,
}

/// How to handle a fixed time of day that is skipped when the clocks go forward. Stored by
/// position: add variants only at the end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DstGap {
    /// Run right after the clocks change. If they jump by more than three hours, skip the
    /// occurrence.
    #[default]
    Shift,
    /// Skip the occurrence.
    Skip,
}

/// How to handle a fixed time of day that occurs twice when the clocks go back. Stored by position:
/// add variants only at the end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DstOverlap {
    /// Run only the first time.
    #[default]
    First,
    /// Run both times.
    Both,
}

/// How to handle an occurrence that is due while the previous one is in flight or being retried.
/// Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlap {
    /// Skip the new occurrence.
    Skip,
    /// Buffer one occurrence, and merge later ones into it.
    #[default]
    BufferOne,
    /// Buffer the occurrences and run them one at a time.
    BufferAll {
        /// Buffer capacity, from 1 to [`Missed::MAX_LIMIT`]. Occurrences that do not fit are
        /// skipped.
        max: u32,
    },
    /// Run both occurrences concurrently.
    Allow,
    /// Start the new occurrence and stop retrying the previous one.
    CancelPrevious,
}

impl Timetable {
    /// Maximum number of intervals and cron expressions combined. The same limit applies separately
    /// to `except_cron`.
    pub const LINES_MAX: usize = 16;
    /// Maximum number of explicit due times.
    pub const INSTANTS_MAX: usize = 1_000;
    /// Maximum number of entries in each of `except_schedules` and `except_dates`.
    pub const NAMES_MAX: usize = 4;
    /// Maximum spread: one day.
    pub const SPREAD_MS_MAX: u64 = 86_400_000;

    /// Creates an unvalidated timetable with one cron expression and default settings.
    pub fn cron(line: &str) -> Self {
        Self { cron: vec![line.to_owned()], ..Self::default() }
    }

    /// The time zone of all expressions and date lists: the `zone` field, or else a `CRON_TZ=`
    /// prefix, or else `UTC`.
    pub fn zone_name(&self) -> &str {
        self.specified_zones().next().unwrap_or(UTC)
    }

    fn specified_zones(&self) -> impl Iterator<Item = &str> {
        let from_prefixes =
            self.cron.iter().chain(&self.except_cron).filter_map(|line| parse::split_zone(line).0);
        self.zone.as_deref().into_iter().chain(from_prefixes)
    }

    /// Runs the checks that do not depend on which time zones, date lists and schedules exist.
    pub fn validate(&self) -> Result<(), Invalid> {
        self.check_bounds()?;
        self.cron.iter().try_for_each(|line| parse::expression(line, 0).map(drop))?;
        self.except_cron.iter().try_for_each(|line| parse::exclusion(line, 0).map(drop))
    }

    /// Validates everything except the cron syntax.
    pub(super) fn check_bounds(&self) -> Result<(), Invalid> {
        if self.every.is_empty() && self.cron.is_empty() && self.at_ms.is_empty() {
            return Err(Invalid::new(
                "timetable",
                "requires a cron expression, an interval or an explicit time",
            ));
        }
        for (field, count, max) in [
            ("timetable.cron", self.cron.len() + self.every.len(), Self::LINES_MAX),
            ("timetable.at_ms", self.at_ms.len(), Self::INSTANTS_MAX),
            ("timetable.except_cron", self.except_cron.len(), Self::LINES_MAX),
            ("timetable.except_schedules", self.except_schedules.len(), Self::NAMES_MAX),
            ("timetable.except_dates", self.except_dates.len(), Self::NAMES_MAX),
        ] {
            check_limit(field, count, max, "entries")?;
        }
        for every in &self.every {
            check_range("timetable.every.interval_ms", every.interval_ms, 1..=LAST_MS)?;
            check_range("timetable.every.phase_ms", every.phase_ms, 0..=every.interval_ms - 1)?;
        }
        self.at_ms
            .iter()
            .try_for_each(|at_ms| check_range("timetable.at_ms", *at_ms, 1..=LAST_MS))?;
        check_range("timetable.spread_ms", self.spread_ms, 0..=Self::SPREAD_MS_MAX)?;
        check_range("timetable.start_ms", self.start_ms, 0..=LAST_MS)?;
        check_range("timetable.grace_ms", self.grace_ms, 0..=LAST_MS)?;
        check_range("timetable.count", self.count, 1..=u64::MAX)?;
        if self.end_ms.is_some() && self.end_ms < self.start_ms {
            return Err(Invalid::new("timetable.until_ms", "is before the start"));
        }
        if let Missed::All { max } = self.missed {
            check_range("timetable.missed_max", u64::from(max), 1..=Missed::MAX_LIMIT.into())?;
        }
        if let Overlap::BufferAll { max } = self.overlap {
            check_range("timetable.buffer_max", u64::from(max), 1..=Missed::MAX_LIMIT.into())?;
        }
        if self.except_schedules.iter().any(|name| !(1..=128).contains(&name.len())) {
            return Err(Invalid::new(
                "timetable.except_schedules",
                "each name must be 1 to 128 bytes",
            ));
        }
        let names_checked = self.except_dates.iter().try_for_each(|name| Dates::check_name(name));
        names_checked.map_err(|error| error.in_field("timetable.except_dates"))?;
        let zone = self.zone_name();
        Zone::check_name(zone)?;
        match self.specified_zones().find(|other_zone| *other_zone != zone) {
            Some(other_zone) => Err(Invalid::new(
                "zone",
                format!(
                    "a timetable can use only one time zone, not both '{zone}' and \
                     '{other_zone:.64}'"
                ),
            )),
            None => Ok(()),
        }
    }
}
