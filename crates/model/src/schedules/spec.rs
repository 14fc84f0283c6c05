//! Schedule specs: cron expressions, intervals and exclusions.

use boomerang_task::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::{recurrence, timetable};
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

use crate::json::Object;
use crate::times::{Instant, Span};

/// When a task is due: at every instant that `cron`, `every` or `at` names and no exclusion does
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"cron": ["0 9 * * MON-FRI"], "zone": "Europe/Berlin", "except_cron": ["* * 24-26 DEC *"]}))]
pub struct Timetable {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cron: Option<CronLines>,
    /// At most 16 intervals and cron lines together
    #[serde(default, deserialize_with = "objects", skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 16)]
    pub every: Vec<Every>,
    /// Explicit instants
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 1_000)]
    pub at: Vec<Instant>,
    /// Local times at which nothing is due; a line of five fields covers whole minutes
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 16)]
    pub except_cron: Vec<String>,
    /// Names of schedules of the same client at whose instants nothing is due
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 4)]
    pub except_schedules: Vec<String>,
    /// Names of date lists on whose local dates nothing is due
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 4)]
    pub except_dates: Vec<String>,
    /// Like `Europe/Berlin`; by default what `CRON_TZ=` in a line says, or else UTC
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 64)]
    pub zone: Option<String>,
    pub dst_gap: Option<DstGap>,
    pub dst_overlap: Option<DstOverlap>,
    /// Each occurrence starts later than it is due by a fixed span below this one; at most a day
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spread: Option<Span>,
    /// Nothing is due earlier
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<Instant>,
    /// Nothing is due later
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<Instant>,
    /// The task ends after so many due instants
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, format = "uint64")]
    pub count: Option<u64>,
    pub missed: Option<Missed>,
    /// With `missed` of `all`: the latest so many are run; 100 by default
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 10_000)]
    pub missed_max: Option<u32>,
    /// An occurrence that can start no more than this late is not missed
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace: Option<Span>,
    pub overlap: Option<Overlap>,
    /// With `overlap` of `buffer_all`: so many may wait; 100 by default
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 10_000)]
    pub buffer_max: Option<u32>,
}

/// Cron lines of five fields, or of six with seconds first; always shown as a list
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "must be a cron line, or a list of them")]
pub enum CronLines {
    One(String),
    Many(Vec<String>),
}

/// Instants at a fixed distance from each other
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Every {
    pub interval: Span,
    /// The remainder of the time since 1970 divided by the interval; by default it counts from `start`, or else from the registration
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase: Option<Span>,
}

fn objects<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Every>, D::Error> {
    Ok(Vec::<Object<Every>>::deserialize(deserializer)?.into_iter().map(|Object(every)| every).collect())
}

/// What becomes of a fixed time of day that the clocks jump over; by default it is shifted to the end of the gap
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DstGap {
    Shift,
    Skip,
}

/// When a fixed time of day that the clocks show twice is due; by default the first time
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DstOverlap {
    First,
    Both,
}

/// What becomes of a due instant while the occurrence before is out or being retried; by default one waits
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Overlap {
    BufferOne,
    Skip,
    BufferAll,
    Allow,
    CancelPrevious,
}

/// What becomes of due instants at which a task could not start: the node was down, or the one before still out
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Missed {
    /// They are run as one, at once
    Once,
    /// They are left out
    Skip,
    /// Each is run, one after the other
    All,
}

/// The way from an enum to its number in a message, and from the message's enum back.
macro_rules! same {
    ($ours:ident, $theirs:ty: $($word:ident = $variant:ident),+) => {
        impl $ours {
            pub fn number(self) -> i32 {
                i32::from(match self { $(Self::$word => <$theirs>::$variant),+ })
            }
        }

        impl From<$theirs> for $ours {
            fn from(theirs: $theirs) -> Self {
                match theirs { $(<$theirs>::$variant => Self::$word),+ }
            }
        }
    };
}

same!(Missed, recurrence::Missed: Once = Once, Skip = Skip, All = All);
same!(DstGap, timetable::DstGap: Shift = GapShift, Skip = GapSkip);
same!(DstOverlap, timetable::DstOverlap: First = First, Both = Both);
same!(Overlap, timetable::Overlap:
    BufferOne = BufferOne, Skip = Skip, BufferAll = BufferAll, Allow = Allow, CancelPrevious = CancelPrevious);

/// The timetable of a body that has either `cron` and perhaps `zone`, or `timetable`, or neither.
pub fn short_or_full(
    cron: Option<String>,
    zone: Option<String>,
    full: Option<Box<Timetable>>,
) -> Result<Option<proto::Timetable>, Invalid> {
    match (cron, zone, full) {
        (Some(_), _, Some(_)) => Err(Invalid::new("cron, timetable: only one of them can be given")),
        (Some(line), zone, None) => {
            Ok(Some(proto::Timetable { cron: vec![line], zone: zone.unwrap_or_default(), ..Default::default() }))
        }
        (None, Some(_), _) => Err(Invalid::new("zone: goes with 'cron', or inside 'timetable'")),
        (None, None, full) => full.map(|full| full.into_message()).transpose(),
    }
}

impl Timetable {
    pub fn into_message(self) -> Result<proto::Timetable, Invalid> {
        if self.count == Some(0) {
            return Err(Invalid::new("timetable.count: must be at least 1"));
        }
        let cap = |field: &str, given: Option<u32>| match given {
            None | Some(1..=10_000) => Ok(given.unwrap_or(0)),
            Some(_) => Err(Invalid::new(format!("timetable.{field}: must be from 1 to 10000"))),
        };
        let every = |Every { interval, phase }| timetable::Every {
            interval_ms: interval.0,
            phase_ms: phase.map(|phase| phase.0),
        };
        Ok(proto::Timetable {
            cron: match self.cron {
                None => Vec::new(),
                Some(CronLines::One(line)) => vec![line],
                Some(CronLines::Many(lines)) => lines,
            },
            every: self.every.into_iter().map(every).collect(),
            at_ms: self.at.iter().map(|at| at.0).collect(),
            except_cron: self.except_cron,
            except_schedules: self.except_schedules,
            except_dates: self.except_dates,
            zone: self.zone.unwrap_or_default(),
            dst_gap: self.dst_gap.map_or(0, DstGap::number),
            dst_overlap: self.dst_overlap.map_or(0, DstOverlap::number),
            spread_ms: self.spread.map_or(0, |spread| spread.0),
            // 0 would mean that they are not given.
            start_ms: self.start.map_or(0, |start| start.0.max(1)),
            end_ms: self.end.map_or(0, |end| end.0.max(1)),
            grace_ms: self.grace.map_or(0, |grace| grace.0.max(1)),
            count: self.count.unwrap_or(0),
            missed: self.missed.map_or(0, Missed::number),
            missed_max: cap("missed_max", self.missed_max)?,
            overlap: self.overlap.map_or(0, Overlap::number),
            buffer_max: cap("buffer_max", self.buffer_max)?,
        })
    }
}

impl From<proto::Timetable> for Timetable {
    fn from(message: proto::Timetable) -> Self {
        let every =
            |every: &timetable::Every| Every { interval: Span(every.interval_ms), phase: every.phase_ms.map(Span) };
        Self {
            dst_gap: Some(message.dst_gap().into()),
            dst_overlap: Some(message.dst_overlap().into()),
            missed: Some(message.missed().into()),
            overlap: Some(message.overlap().into()),
            cron: (!message.cron.is_empty()).then_some(CronLines::Many(message.cron)),
            every: message.every.iter().map(every).collect(),
            at: message.at_ms.into_iter().map(Instant).collect(),
            except_cron: message.except_cron,
            except_schedules: message.except_schedules,
            except_dates: message.except_dates,
            zone: (!message.zone.is_empty()).then_some(message.zone),
            spread: (message.spread_ms > 0).then_some(Span(message.spread_ms)),
            start: Instant::unless_zero(message.start_ms),
            end: Instant::unless_zero(message.end_ms),
            count: (message.count > 0).then_some(message.count),
            missed_max: (message.missed_max > 0).then_some(message.missed_max),
            grace: (message.grace_ms > 0).then_some(Span(message.grace_ms)),
            buffer_max: (message.buffer_max > 0).then_some(message.buffer_max),
        }
    }
}
