//! Flags that define a schedule's due times, shared by `schedule create` and `schedule next`.

use clap::builder::PossibleValue;
use clap::{Args, value_parser};

use super::{choice, described, parse_nonzero};
use boomerang_client::api::{
    DstGap, DstOverlap, MissedPolicy, NewSchedule, OverlapPolicy, Span, Timestamp,
};
use boomerang_core::{Invalid, Missed};

/// The rules for a schedule's due times.
#[derive(Debug, Args)]
#[group(id = "when")]
#[command(next_help_heading = "Timing (--cron, --every and --at can be combined)")]
pub struct TimetableArgs {
    /// Cron expression; repeatable. See 'schedule explain --help'
    #[arg(long, value_name = "EXPR")]
    cron: Vec<String>,
    /// Interval, counted from --start or else from now
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    every: Option<Span>,
    /// Count --every from the Unix epoch plus this offset: 1h with 15m is a quarter past each UTC
    /// hour
    #[arg(long, value_name = "DURATION", requires = "every")]
    #[arg(hide_short_help = true)]
    phase: Option<Span>,
    /// Explicit due time: RFC 3339 or Unix milliseconds; repeatable
    #[arg(hide_short_help = true)]
    #[arg(long, value_name = "TIME")]
    at: Vec<Timestamp>,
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
    #[arg(long)]
    zone: Option<String>,
    /// What to do if a cron expression names a time of day that is skipped when daylight saving
    /// time starts
    #[arg(long, value_name = "RULE", default_value = "shift", value_parser = choice::<DstGap>(described(DST_GAP)))]
    #[arg(hide_short_help = true)]
    dst_gap: DstGap,
    /// What to do if a cron expression names a time of day that occurs twice when daylight saving
    /// time ends
    #[arg(long, value_name = "RULE", default_value = "first", value_parser = choice::<DstOverlap>(described(DST_OVERLAP)))]
    #[arg(hide_short_help = true)]
    dst_overlap: DstOverlap,
    /// Delay each occurrence by up to this duration, so that schedules do not all start at once
    #[arg(long, value_name = "DURATION")]
    #[arg(hide_short_help = true)]
    spread: Option<Span>,
    /// Earliest due time
    #[arg(long, value_name = "TIME")]
    #[arg(hide_short_help = true)]
    start: Option<Timestamp>,
    /// Latest due time
    #[arg(long, value_name = "TIME")]
    #[arg(hide_short_help = true)]
    until: Option<Timestamp>,
}

/// The values of `--dst-gap`.
const DST_GAP: &[(&str, &str)] = &[
    ("shift", "Fire as soon as the clocks have gone forward"),
    ("skip", "Skip that day's occurrence"),
];

/// The values of `--dst-overlap`.
const DST_OVERLAP: &[(&str, &str)] =
    &[("first", "Fire only the first time"), ("both", "Fire both times")];

impl TimetableArgs {
    /// A schedule that has only these due times.
    pub fn into_schedule(self) -> NewSchedule {
        let expressions = |flags: Vec<String>| (!flags.is_empty()).then(|| flags.join(";"));
        NewSchedule {
            cron: expressions(self.cron),
            every: self.every,
            phase: self.phase,
            at: self.at,
            except_cron: expressions(self.except_cron),
            except_schedules: self.except_schedules,
            except_dates: self.except_dates,
            zone: self.zone,
            dst_gap: Some(self.dst_gap),
            dst_overlap: Some(self.dst_overlap),
            spread: self.spread,
            start: self.start,
            until: self.until,
            ..Default::default()
        }
    }
}

/// The settings that a recurring task and a schedule have in common.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct RepeatArgs {
    /// Stop after N occurrences
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    #[arg(hide_short_help = true)]
    pub count: Option<u64>,
    /// What to do with occurrences that could not start on time [default: once]
    #[arg(long, value_name = "RULE", value_parser = choice::<MissedPolicy>(described(MISSED)))]
    #[arg(hide_short_help = true)]
    pub missed: Option<MissedPolicy>,
    /// With '--missed all': how many of the latest missed occurrences to deliver [default: 100]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(Missed::MAX_LIMIT)))]
    #[arg(hide_short_help = true)]
    pub missed_max: Option<u32>,
    /// What to do if the previous occurrence has not finished. A task supports only buffer-one and
    /// allow [default: buffer-one]
    #[arg(long, value_name = "RULE", value_parser = choice::<OverlapPolicy>(overlap_values()))]
    #[arg(hide_short_help = true)]
    pub overlap: Option<OverlapPolicy>,
}

impl RepeatArgs {
    /// Rejects a `--missed-max` that the server would ignore.
    pub fn missed_max(self) -> Result<Option<u32>, Invalid> {
        if self.missed_max.is_some() && self.missed != Some(MissedPolicy::All) {
            return Err(Invalid::new("--missed-max", "requires '--missed all'"));
        }
        Ok(self.missed_max)
    }
}

/// The values of `--missed`.
const MISSED: &[(&str, &str)] = &[
    ("once", "Merge them into one occurrence"),
    ("skip", "Skip them"),
    ("all", "Deliver each of them, up to --missed-max"),
];

/// The values of `--overlap`. The JSON spellings are accepted too.
fn overlap_values() -> [PossibleValue; 5] {
    [
        PossibleValue::new("buffer-one")
            .alias("buffer_one")
            .help("Wait, then deliver the latest waiting occurrence"),
        PossibleValue::new("skip").help("Skip the new occurrence"),
        PossibleValue::new("buffer-all")
            .alias("buffer_all")
            .help("Wait, then deliver each waiting occurrence, up to --buffer-max"),
        PossibleValue::new("allow").help("Start the new occurrence anyway"),
        PossibleValue::new("cancel-previous")
            .alias("cancel_previous")
            .help("Cancel the previous occurrence"),
    ]
}
