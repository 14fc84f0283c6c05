//! Flags that define a schedule's due times, shared by `schedule create` and `schedule next`.

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use super::{millis, parse_timeout};
use boomerang_core::time_format::{parse_duration, parse_instant};
use boomerang_core::{InstantMs, Invalid, Missed};
use boomerang_wire::proto::{self, recurrence, timetable};

/// The rules for a schedule's due times.
#[derive(Debug, Args)]
#[group(id = "when")]
#[command(next_help_heading = "Timing (--cron, --every and --at can be combined)")]
pub struct TimetableArgs {
    /// Cron expression; repeatable. See 'schedule explain --help'
    #[arg(long, value_name = "EXPR")]
    cron: Vec<String>,
    /// Interval, counted from --start or else from now
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    every: Option<Duration>,
    /// Count --every from the Unix epoch plus this offset: 1h with 15m is a quarter past each UTC
    /// hour
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "every")]
    #[arg(hide_short_help = true)]
    phase: Option<Duration>,
    /// Explicit due time: RFC 3339 or Unix milliseconds; repeatable
    #[arg(hide_short_help = true)]
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    at: Vec<InstantMs>,
    /// Exclude the local times that match this cron expression
    #[arg(long, value_name = "EXPR")]
    #[arg(hide_short_help = true)]
    except_cron: Vec<String>,
    /// Exclude the due times of another of your schedules, as currently defined
    #[arg(long, value_name = "NAME")]
    #[arg(hide_short_help = true)]
    except_schedules: Vec<String>,
    /// Exclude the dates in this list; see 'schedule dates'
    #[arg(long, value_name = "LIST")]
    #[arg(hide_short_help = true)]
    except_dates: Vec<String>,
    /// Time zone, such as Europe/Berlin [default: CRON_TZ=, else UTC]
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// What to do if a cron expression names a time of day that is skipped when daylight saving
    /// time starts
    #[arg(long, value_name = "RULE", default_value = "shift")]
    #[arg(hide_short_help = true)]
    dst_gap: GapArg,
    /// What to do if a cron expression names a time of day that occurs twice when daylight saving
    /// time ends
    #[arg(long, value_name = "RULE", default_value = "first")]
    #[arg(hide_short_help = true)]
    dst_overlap: DstOverlapArg,
    /// Delay each occurrence by up to this duration, so that schedules do not all start at once
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[arg(hide_short_help = true)]
    spread: Option<Duration>,
    /// Earliest due time
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    #[arg(hide_short_help = true)]
    start: Option<InstantMs>,
    /// Latest due time
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    #[arg(hide_short_help = true)]
    until: Option<InstantMs>,
}

/// The values of `--dst-gap`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum GapArg {
    /// Fire as soon as the clocks have gone forward
    Shift,
    /// Skip that day's occurrence
    Skip,
}

/// The values of `--dst-overlap`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum DstOverlapArg {
    /// Fire only the first time
    First,
    /// Fire both times
    Both,
}

impl TimetableArgs {
    /// Builds the timetable, with the default policies for missed and overlapping occurrences.
    pub fn timetable(self) -> Result<proto::Timetable, Invalid> {
        if self.cron.is_empty() && self.every.is_none() && self.at.is_empty() {
            return Err(Invalid::new("--cron, --every, --at: one of them is required"));
        }
        // As in the REST API, `;` separates several expressions.
        let expressions = |flags: Vec<String>| -> Vec<String> {
            flags.iter().flat_map(|flag| flag.split(';')).map(|text| text.trim().into()).collect()
        };
        let phase_ms = self.phase.map(millis);
        // 0 would mean unset.
        let bound = |time: Option<InstantMs>| time.map_or(0, |at_ms| at_ms.max(1));
        Ok(proto::Timetable {
            every: self
                .every
                .map(|every| timetable::Every { interval_ms: millis(every), phase_ms }),
            cron: expressions(self.cron),
            at_ms: self.at,
            except_cron: expressions(self.except_cron),
            except_schedules: self.except_schedules,
            except_dates: self.except_dates,
            zone: self.zone.unwrap_or_default(),
            dst_gap: i32::from(match self.dst_gap {
                GapArg::Shift => timetable::DstGap::GapShift,
                GapArg::Skip => timetable::DstGap::GapSkip,
            }),
            dst_overlap: i32::from(match self.dst_overlap {
                DstOverlapArg::First => timetable::DstOverlap::First,
                DstOverlapArg::Both => timetable::DstOverlap::Both,
            }),
            spread_ms: self.spread.map_or(0, millis),
            start_ms: bound(self.start),
            until_ms: bound(self.until),
            ..Default::default()
        })
    }
}

/// The settings that a recurring task and a schedule have in common.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Args)]
pub struct RepeatArgs {
    /// Stop after N occurrences
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    #[arg(hide_short_help = true)]
    pub count: Option<u64>,
    /// What to do with occurrences that could not start on time [default: once]
    #[arg(long, value_name = "RULE")]
    #[arg(hide_short_help = true)]
    pub missed: Option<MissedArg>,
    /// With '--missed all': how many of the latest missed occurrences to deliver [default: 100]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(Missed::MAX_LIMIT)))]
    #[arg(hide_short_help = true)]
    pub missed_max: Option<u32>,
    /// What to do if the previous occurrence has not finished. A task supports only buffer-one and
    /// allow [default: buffer-one]
    #[arg(long, value_name = "RULE")]
    #[arg(hide_short_help = true)]
    pub overlap: Option<OverlapArg>,
}

impl RepeatArgs {
    /// `missed` and `missed_max` of a request.
    pub fn missed_fields(self) -> Result<(i32, u32), Invalid> {
        let missed = match (self.missed, self.missed_max) {
            (Some(MissedArg::All), _) => recurrence::Missed::All,
            (_, Some(_)) => return Err(Invalid::new("--missed-max: requires '--missed all'")),
            (Some(MissedArg::Skip), None) => recurrence::Missed::Skip,
            (Some(MissedArg::Once) | None, None) => recurrence::Missed::Once,
        };
        Ok((missed.into(), self.missed_max.unwrap_or(0)))
    }

    pub fn overlap_rule(self) -> timetable::Overlap {
        match self.overlap {
            Some(OverlapArg::BufferOne) | None => timetable::Overlap::BufferOne,
            Some(OverlapArg::Skip) => timetable::Overlap::Skip,
            Some(OverlapArg::BufferAll) => timetable::Overlap::BufferAll,
            Some(OverlapArg::Allow) => timetable::Overlap::Allow,
            Some(OverlapArg::CancelPrevious) => timetable::Overlap::CancelPrevious,
        }
    }
}

/// The values of `--missed`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum MissedArg {
    /// Merge them into one occurrence
    Once,
    /// Skip them
    Skip,
    /// Deliver each of them, up to --missed-max
    All,
}

/// The values of `--overlap`. The JSON spellings are accepted too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OverlapArg {
    /// Wait, then deliver the latest waiting occurrence
    #[value(alias = "buffer_one")]
    BufferOne,
    /// Skip the new occurrence
    Skip,
    /// Wait, then deliver each waiting occurrence, up to --buffer-max
    #[value(alias = "buffer_all")]
    BufferAll,
    /// Start the new occurrence anyway
    Allow,
    /// Cancel the previous occurrence
    #[value(alias = "cancel_previous")]
    CancelPrevious,
}
