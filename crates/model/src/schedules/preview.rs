//! Upcoming due times of a schedule.

use boomerang_core::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::previewed_time::Dst;
use boomerang_wire::proto::{PreviewScheduleRequest, PreviewScheduleResponse};
use serde::{Deserialize, Serialize};

use crate::schedules::spec::{
    DstGap, DstOverlap, MissedPolicy, OverlapPolicy, Timetable, with_timing_fields,
};
use crate::times::{Instant, Span};
use crate::{ToSchema, page_limit};

with_timing_fields! {
    /// The timing fields of a schedule, to preview without storing anything
    #[derive(Debug, Default, Deserialize, ToSchema)]
    #[serde(deny_unknown_fields)]
    #[schema(example = json!({
        "cron": "30 2 * * *", "zone": "America/New_York", "from": "2030-03-09T00:00:00Z", "limit": 3
    }))]
    pub struct PreviewRequest {
        /// Name that the schedule will have. It determines the values of `H` and `~` in cron
        /// expressions, and the offset chosen for `spread`
        pub name: Option<String>,
        /// Return times strictly after this one. Default: now
        pub from: Option<Instant>,
        /// Number of due times to return. Default: 10
        #[schema(minimum = 1, maximum = 1000)]
        pub limit: Option<u32>,
        /// Additional time zone in which to format the times
        pub viewer_zone: Option<String>,
    }
}

impl PreviewRequest {
    pub fn into_message(mut self) -> Result<PreviewScheduleRequest, Invalid> {
        Ok(PreviewScheduleRequest {
            timetable: Some(self.take_timetable().into_message()?),
            task_id: String::new(),
            name: self.name.unwrap_or_default(),
            from_ms: self.from.map_or(0, |from| from.0.max(1)),
            count: page_limit(self.limit)?,
            viewer_zone: self.viewer_zone.unwrap_or_default(),
        })
    }
}

/// Upcoming due times of a task. For a task without a timetable, only `times` is set
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct NextTimes {
    /// Currently known due times in ascending order, before the `spread` offset is added; empty
    /// while the task is paused
    pub times: Vec<Instant>,
    /// Details of each time, even while the task is paused. Also lists times that the timetable
    /// excludes, at most as many as the requested number of due times
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instants: Option<Vec<PreviewedTime>>,
    /// Plain-English description of the timetable
    #[serde(skip_serializing_if = "String::is_empty")]
    pub explanation: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Version of the time zone data
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zones_version: String,
}

/// A time that a timetable produces
#[derive(Debug, Serialize, ToSchema)]
pub struct PreviewedTime {
    pub due: Instant,
    /// The time in RFC 3339 format, with the offset of the timetable's zone
    pub local: String,
    /// The time in RFC 3339 format, with the offset of `viewer_zone`
    #[serde(skip_serializing_if = "String::is_empty")]
    pub viewer_local: String,
    /// Time zone abbreviation, such as `CEST`
    pub abbreviation: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dst: Option<DstEffect>,
    /// The rule that excludes this time: `cron:`, `schedule:` or `dates:`, followed by the
    /// expression or name. Absent if the time is not excluded
    #[serde(skip_serializing_if = "String::is_empty")]
    pub excluded_by: String,
    /// Offset after `due` at which the occurrence starts
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spread: Option<Span>,
}

/// How daylight saving time affects a due time. `shifted`: the clock change skips the local time,
/// so the due time moved to the end of the gap. `first`, `second`: the local time occurs twice, and
/// this is its first or second instance. `offset_changed`: the UTC offset differs from that of the
/// previous due time
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DstEffect {
    Shifted,
    First,
    Second,
    OffsetChanged,
}

impl From<proto::PreviewedTime> for PreviewedTime {
    fn from(instant: proto::PreviewedTime) -> Self {
        Self {
            dst: match instant.dst() {
                Dst::None => None,
                Dst::Shifted => Some(DstEffect::Shifted),
                Dst::First => Some(DstEffect::First),
                Dst::Second => Some(DstEffect::Second),
                Dst::OffsetChanged => Some(DstEffect::OffsetChanged),
            },
            due: Instant(instant.due_ms),
            local: instant.local,
            viewer_local: instant.viewer_local,
            abbreviation: instant.abbreviation,
            excluded_by: instant.excluded_by,
            spread: (instant.spread_ms > 0).then_some(Span(instant.spread_ms)),
        }
    }
}

impl From<PreviewScheduleResponse> for NextTimes {
    fn from(
        PreviewScheduleResponse { times_ms, instants, explanation, zone, zones_version, .. }: PreviewScheduleResponse,
    ) -> Self {
        let times = times_ms.into_iter().map(Instant).collect();
        let has_details = !zone.is_empty();
        let instants = has_details.then(|| instants.into_iter().map(PreviewedTime::from).collect());
        Self { times, instants, explanation, zone, zones_version }
    }
}
