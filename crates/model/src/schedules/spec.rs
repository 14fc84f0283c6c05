//! Timetables, the rules for a task's due times: cron expressions, intervals and exclusions.

use boomerang_core::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::{recurrence, timetable};
use serde::{Deserialize, Serialize};

use crate::ToSchema;
use crate::common::non_empty;
use crate::times::{Instant, Span};

/// Declares a struct with the given fields, followed by the timing fields. `#[serde(flatten)]`
/// cannot do this for a request, because it supports neither `deny_unknown_fields` nor raw JSON.
macro_rules! with_timing_fields {
    ($(#[$($attribute:tt)*])* pub struct $name:ident { $($fields:tt)* }) => {
        $(#[$($attribute)*])*
        pub struct $name {
            $($fields)*
            /// Cron expression with five fields, or six with seconds first. Separate up to 15
            /// expressions with `;`
            #[serde(skip_serializing_if = "Option::is_none")]
            pub cron: Option<String>,
            /// Fixed interval between due times
            #[serde(skip_serializing_if = "Option::is_none")]
            pub every: Option<Span>,
            /// Offset of the due times from the multiples of `every` since the Unix epoch. By
            /// default, intervals count from `start`, or else from the creation of the schedule
            #[serde(skip_serializing_if = "Option::is_none")]
            pub phase: Option<Span>,
            /// Explicit due times
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            #[schema(max_items = 1_000)]
            pub at: Vec<Instant>,
            /// Time zone, such as `Europe/Berlin`. Default: `CRON_TZ=` in `cron`, else UTC
            #[serde(skip_serializing_if = "Option::is_none")]
            #[schema(max_length = 64)]
            pub zone: Option<String>,
            /// Earliest due time
            #[serde(skip_serializing_if = "Option::is_none")]
            pub start: Option<Instant>,
            /// Latest due time
            #[serde(skip_serializing_if = "Option::is_none")]
            pub until: Option<Instant>,
            /// Number of due times after which the schedule ends
            #[serde(skip_serializing_if = "Option::is_none")]
            #[schema(minimum = 1)]
            pub count: Option<u64>,
            /// Delays each occurrence by a deterministic offset below this duration. At most 1 day
            #[serde(skip_serializing_if = "Option::is_none")]
            pub spread: Option<Span>,
            /// How late an occurrence may start without counting as missed
            #[serde(skip_serializing_if = "Option::is_none")]
            pub grace: Option<Span>,
            pub missed: Option<MissedPolicy>,
            /// If `missed` is `all`: how many of the latest missed occurrences to run. Default: 100
            #[serde(skip_serializing_if = "Option::is_none")]
            #[schema(minimum = 1, maximum = 10_000)]
            pub missed_max: Option<u32>,
            pub overlap: Option<OverlapPolicy>,
            /// If `overlap` is `buffer_all`: how many occurrences may wait. Default: 100
            #[serde(skip_serializing_if = "Option::is_none")]
            #[schema(minimum = 1, maximum = 10_000)]
            pub buffer_max: Option<u32>,
            pub dst_gap: Option<DstGap>,
            pub dst_overlap: Option<DstOverlap>,
            /// Cron expression for local times to exclude. Five fields exclude whole minutes.
            /// Separate up to 16 expressions with `;`
            #[serde(skip_serializing_if = "Option::is_none")]
            pub except_cron: Option<String>,
            /// Names of other schedules of the same client. Their due times are excluded
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            #[schema(max_items = 4)]
            pub except_schedules: Vec<String>,
            /// Names of date lists. Their dates are excluded, in the schedule's time zone
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            #[schema(max_items = 4)]
            pub except_dates: Vec<String>,
        }

        impl $name {
            /// Moves the timing fields out.
            pub fn take_timetable(&mut self) -> Timetable {
                Timetable {
                    cron: self.cron.take(),
                    every: self.every.take(),
                    phase: self.phase.take(),
                    at: std::mem::take(&mut self.at),
                    zone: self.zone.take(),
                    start: self.start.take(),
                    until: self.until.take(),
                    count: self.count.take(),
                    spread: self.spread.take(),
                    grace: self.grace.take(),
                    missed: self.missed.take(),
                    missed_max: self.missed_max.take(),
                    overlap: self.overlap.take(),
                    buffer_max: self.buffer_max.take(),
                    dst_gap: self.dst_gap.take(),
                    dst_overlap: self.dst_overlap.take(),
                    except_cron: self.except_cron.take(),
                    except_schedules: std::mem::take(&mut self.except_schedules),
                    except_dates: std::mem::take(&mut self.except_dates),
                }
            }
        }
    };
}

pub(crate) use with_timing_fields;

/// Maximum number of expressions in `cron` or `except_cron` that are split off. It bounds the
/// memory that a string of separators can cost. The service enforces the exact limits.
const EXPRESSIONS_MAX: usize = 32;

with_timing_fields! {
    /// Rules for a schedule's due times: every time that matches `cron`, `every` or `at` and is not
    /// excluded
    #[derive(Debug, Default, Serialize, ToSchema)]
    pub struct Timetable {}
}

/// How to handle a fixed time of day that daylight saving time skips. Default: `shift`, which moves
/// it to the end of the gap
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DstGap {
    Shift,
    Skip,
}

/// How to handle a fixed time of day that daylight saving time repeats. Default: `first`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DstOverlap {
    First,
    Both,
}

/// How to handle an occurrence that becomes due while the previous one is in flight or being
/// retried. Default: `buffer_one`, which lets one occurrence wait
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OverlapPolicy {
    BufferOne,
    Skip,
    BufferAll,
    Allow,
    CancelPrevious,
}

/// How to handle occurrences that could not start on time, because of an outage or because the
/// previous one was still in flight
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MissedPolicy {
    /// Run them immediately, as a single occurrence
    Once,
    /// Skip them
    Skip,
    /// Run each of them in order
    All,
}

/// Implements conversions between a REST enum and its protobuf counterpart.
macro_rules! proto_enum {
    ($rest:ident, $proto:ty: $($rest_variant:ident = $variant:ident),+) => {
        impl $rest {
            pub fn number(self) -> i32 {
                i32::from(match self { $(Self::$rest_variant => <$proto>::$variant),+ })
            }
        }

        impl From<$proto> for $rest {
            fn from(message: $proto) -> Self {
                match message { $(<$proto>::$variant => Self::$rest_variant),+ }
            }
        }
    };
}

proto_enum!(MissedPolicy, recurrence::Missed: Once = Once, Skip = Skip, All = All);
proto_enum!(DstGap, timetable::DstGap: Shift = GapShift, Skip = GapSkip);
proto_enum!(DstOverlap, timetable::DstOverlap: First = First, Both = Both);
proto_enum!(OverlapPolicy, timetable::Overlap:
    BufferOne = BufferOne, Skip = Skip, BufferAll = BufferAll, Allow = Allow, CancelPrevious = CancelPrevious);

fn split_expressions(text: Option<String>) -> Vec<String> {
    let expressions = text.iter().flat_map(|text| text.splitn(EXPRESSIONS_MAX, ';'));
    expressions.map(|expression| expression.trim().to_owned()).collect()
}

impl Timetable {
    pub fn into_message(self) -> Result<proto::Timetable, Invalid> {
        if self.cron.is_none() && self.every.is_none() && self.at.is_empty() {
            return Err(Invalid::new("cron, every, at: at least one of them must be given"));
        }
        if self.phase.is_some() && self.every.is_none() {
            return Err(Invalid::new("phase: requires 'every'"));
        }
        if self.count == Some(0) {
            return Err(Invalid::new("count: must be at least 1"));
        }
        let cap = |field: &str, value: Option<u32>| match value {
            None | Some(1..=10_000) => Ok(value.unwrap_or(0)),
            Some(_) => Err(Invalid::new(format!("{field}: must be from 1 to 10000"))),
        };
        let phase_ms = self.phase.map(|phase| phase.0);
        Ok(proto::Timetable {
            cron: split_expressions(self.cron),
            every: self.every.map(|every| timetable::Every { interval_ms: every.0, phase_ms }),
            at_ms: self.at.iter().map(|at| at.0).collect(),
            except_cron: split_expressions(self.except_cron),
            except_schedules: self.except_schedules,
            except_dates: self.except_dates,
            zone: self.zone.unwrap_or_default(),
            dst_gap: self.dst_gap.map_or(0, DstGap::number),
            dst_overlap: self.dst_overlap.map_or(0, DstOverlap::number),
            spread_ms: self.spread.map_or(0, |spread| spread.0),
            // 0 would mean unset.
            start_ms: self.start.map_or(0, |start| start.0.max(1)),
            until_ms: self.until.map_or(0, |until| until.0.max(1)),
            grace_ms: self.grace.map_or(0, |grace| grace.0.max(1)),
            count: self.count.unwrap_or(0),
            missed: self.missed.map_or(0, MissedPolicy::number),
            missed_max: cap("missed_max", self.missed_max)?,
            overlap: self.overlap.map_or(0, OverlapPolicy::number),
            buffer_max: cap("buffer_max", self.buffer_max)?,
        })
    }
}

impl From<proto::Timetable> for Timetable {
    fn from(message: proto::Timetable) -> Self {
        Self {
            dst_gap: Some(message.dst_gap().into()),
            dst_overlap: Some(message.dst_overlap().into()),
            missed: Some(message.missed().into()),
            overlap: Some(message.overlap().into()),
            cron: non_empty(message.cron.join("; ")),
            every: message.every.as_ref().map(|every| Span(every.interval_ms)),
            phase: message.every.as_ref().and_then(|every| every.phase_ms).map(Span),
            at: message.at_ms.into_iter().map(Instant).collect(),
            except_cron: non_empty(message.except_cron.join("; ")),
            except_schedules: message.except_schedules,
            except_dates: message.except_dates,
            zone: non_empty(message.zone),
            spread: Span::unless_zero(message.spread_ms),
            start: Instant::unless_zero(message.start_ms),
            until: Instant::unless_zero(message.until_ms),
            count: (message.count > 0).then_some(message.count),
            missed_max: (message.missed_max > 0).then_some(message.missed_max),
            grace: Span::unless_zero(message.grace_ms),
            buffer_max: (message.buffer_max > 0).then_some(message.buffer_max),
        }
    }
}
