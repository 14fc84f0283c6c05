//! A timetable as a client gives it and as it is stored.

use serde::{Deserialize, Serialize};

use super::calendar::{Dates, LAST_MS};
use super::hash::pick;
use super::parse;
use super::zone::{UTC, Zone};
use crate::{InstantMs, Invalid, Missed};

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

impl Timetable {
    /// Most intervals and cron lines together, and most excluded lines.
    pub const LINES_MAX: usize = 16;
    /// Most explicit instants.
    pub const INSTANTS_MAX: usize = 1_000;
    /// Most excluded schedules, and most excluded date lists.
    pub const NAMES_MAX: usize = 4;
    /// The widest spread: a day.
    pub const SPREAD_MS_MAX: u64 = 86_400_000;

    /// One cron line with the default rules, not validated yet.
    pub fn cron(line: &str) -> Self {
        Self { cron: vec![line.to_owned()], ..Self::default() }
    }

    /// The one zone of all its lines and dates: `zone`, or what `CRON_TZ=` in a line says, or `UTC`.
    pub fn zone_name(&self) -> &str {
        self.zones_named().next().unwrap_or(UTC)
    }

    fn zones_named(&self) -> impl Iterator<Item = &str> {
        let of_lines = self.cron.iter().chain(&self.except_cron).filter_map(|line| parse::split_zone(line).0);
        self.zone.as_deref().into_iter().chain(of_lines)
    }

    /// Milliseconds by which the occurrence due at `due_ms` starts later: below the spread, and the same whoever computes it.
    pub fn spread_of(&self, seed: u64, due_ms: InstantMs) -> u64 {
        pick(seed, due_ms, self.spread_ms)
    }

    /// Refuses what is wrong whichever zones, date lists and schedules there are.
    pub fn validate(&self) -> Result<(), Invalid> {
        self.check_bounds()?;
        self.cron.iter().try_for_each(|line| parse::line(line, 0).map(drop))?;
        self.except_cron.iter().try_for_each(|line| parse::exclusion(line, 0).map(drop))
    }

    /// All of the validation except the syntax of the lines.
    pub(super) fn check_bounds(&self) -> Result<(), Invalid> {
        if self.every.is_empty() && self.cron.is_empty() && self.at_ms.is_empty() {
            return Err(Invalid::new("timetable: needs a cron line, an interval or an instant"));
        }
        for (field, count, max) in [
            ("cron, timetable.every", self.cron.len() + self.every.len(), Self::LINES_MAX),
            ("at_ms", self.at_ms.len(), Self::INSTANTS_MAX),
            ("except_cron", self.except_cron.len(), Self::LINES_MAX),
            ("except_schedules", self.except_schedules.len(), Self::NAMES_MAX),
            ("except_dates", self.except_dates.len(), Self::NAMES_MAX),
        ] {
            if count > max {
                return Err(Invalid::new(format!("timetable.{field}: {count} of them, the limit is {max}")));
            }
        }
        for every in &self.every {
            within("every.interval_ms", Some(every.interval_ms), 1, LAST_MS)?;
            within("every.phase_ms", every.phase_ms, 0, every.interval_ms - 1)?;
        }
        self.at_ms.iter().try_for_each(|at_ms| within("at_ms", Some(*at_ms), 1, LAST_MS))?;
        within("spread_ms", Some(self.spread_ms), 0, Self::SPREAD_MS_MAX)?;
        within("start_ms", self.start_ms, 0, LAST_MS)?;
        within("grace_ms", self.grace_ms, 0, LAST_MS)?;
        within("count", self.count, 1, u64::MAX)?;
        if self.end_ms.is_some() && self.end_ms < self.start_ms {
            return Err(Invalid::new("timetable.end_ms: is before the start"));
        }
        if let Missed::All { max } = self.missed {
            within("missed_max", Some(max.into()), 1, Missed::MAX_MAX.into())?;
        }
        if let Overlap::BufferAll { max } = self.overlap {
            within("buffer_max", Some(max.into()), 1, Missed::MAX_MAX.into())?;
        }
        if self.except_schedules.iter().any(|name| !(1..=128).contains(&name.len())) {
            return Err(Invalid::new("timetable.except_schedules: a name must have 1 to 128 bytes"));
        }
        let named_well = self.except_dates.iter().try_for_each(|name| Dates::check_name(name));
        named_well.map_err(|why| Invalid::new(format!("timetable.except_dates: {why}")))?;
        let zone = self.zone_name();
        Zone::check_name(zone)?;
        match self.zones_named().find(|other| *other != zone) {
            Some(other) => Err(Invalid::new(format!("zone: a timetable has one, not both '{zone}' and '{other:.64}'"))),
            None => Ok(()),
        }
    }
}

fn within(field: &str, value: Option<u64>, min: u64, max: u64) -> Result<(), Invalid> {
    match value.filter(|value| !(min..=max).contains(value)) {
        Some(value) => Err(Invalid::new(format!("timetable.{field}: must be from {min} to {max}, not {value}"))),
        None => Ok(()),
    }
}
