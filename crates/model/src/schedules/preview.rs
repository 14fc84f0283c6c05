//! Upcoming due times of a schedule.

use boomerang_task::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::previewed_instant::Dst;
use boomerang_wire::proto::{PreviewScheduleRequest, PreviewScheduleResponse};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::json::object_if_any;
use crate::schedules::spec::{Timetable, short_or_full};
use crate::times::{Instant, Span};

/// A timetable that is not stored, as `cron` and `zone` or in full
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"cron": "30 2 * * *", "zone": "America/New_York", "from": "2030-03-09T00:00:00Z", "count": 3}))]
pub struct PreviewRequest {
    #[schema(max_length = 512)]
    pub cron: Option<String>,
    #[schema(max_length = 64)]
    pub zone: Option<String>,
    #[serde(default, deserialize_with = "object_if_any")]
    pub timetable: Option<Box<Timetable>>,
    /// The name that the schedule will have, which decides `H`, `~` and the spread
    pub name: Option<String>,
    /// Instants strictly after this one; by default after now
    pub from: Option<Instant>,
    /// Due instants to show; 10 by default
    #[schema(minimum = 1, maximum = 1000)]
    pub count: Option<u32>,
    /// A second zone to show them in
    pub viewer_zone: Option<String>,
}

impl PreviewRequest {
    pub fn into_message(self) -> Result<PreviewScheduleRequest, Invalid> {
        let timetable = short_or_full(self.cron, self.zone, self.timetable)?;
        if timetable.is_none() {
            return Err(Invalid::new("cron, timetable: one of them must be given"));
        }
        if self.count == Some(0) {
            return Err(Invalid::new("count: must be from 1 to 1000"));
        }
        Ok(PreviewScheduleRequest {
            timetable,
            task_id: String::new(),
            name: self.name.unwrap_or_default(),
            from_ms: self.from.map_or(0, |from| from.0.max(1)),
            count: self.count.unwrap_or(0),
            viewer_zone: self.viewer_zone.unwrap_or_default(),
        })
    }
}

/// When a task is due. Of one without a timetable there are only `times`
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct NextTimes {
    /// In their order and before any spread, as far as they are known now; none while the task is paused
    pub times: Vec<Instant>,
    /// The same in detail, also while it is paused, and among them up to as many that are excluded
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instants: Option<Vec<PreviewedInstant>>,
    /// The timetable in words
    #[serde(skip_serializing_if = "String::is_empty")]
    pub explanation: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The version of the zone data
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zones_version: String,
}

/// An instant that a timetable names
#[derive(Debug, Serialize, ToSchema)]
pub struct PreviewedInstant {
    pub due: Instant,
    /// RFC 3339 with the offset of the timetable's zone
    pub local: String,
    /// The same in `viewer_zone`
    #[serde(skip_serializing_if = "String::is_empty")]
    pub viewer_local: String,
    /// Like `CEST`
    pub abbreviation: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dst: Option<DstMark>,
    /// `cron:`, `schedule:` or `dates:`, and the line or name that excludes it; absent if it is due
    #[serde(skip_serializing_if = "String::is_empty")]
    pub excluded_by: String,
    /// The occurrence starts so much later
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spread: Option<Span>,
}

/// An instant that was shifted out of a gap, is the first or second with its local time, or has another offset than the one before
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DstMark {
    Shifted,
    First,
    Second,
    OffsetChanged,
}

impl From<proto::PreviewedInstant> for PreviewedInstant {
    fn from(instant: proto::PreviewedInstant) -> Self {
        Self {
            dst: match instant.dst() {
                Dst::None => None,
                Dst::Shifted => Some(DstMark::Shifted),
                Dst::First => Some(DstMark::First),
                Dst::Second => Some(DstMark::Second),
                Dst::OffsetChanged => Some(DstMark::OffsetChanged),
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

impl From<Vec<Instant>> for NextTimes {
    fn from(times: Vec<Instant>) -> Self {
        Self { times, ..Self::default() }
    }
}

impl From<PreviewScheduleResponse> for NextTimes {
    fn from(
        PreviewScheduleResponse { instants, explanation, zone, zones_version, .. }: PreviewScheduleResponse,
    ) -> Self {
        let times = instants.iter().filter(|one| one.excluded_by.is_empty()).map(|one| Instant(one.due_ms)).collect();
        let instants = Some(instants.into_iter().map(PreviewedInstant::from).collect());
        Self { times, instants, explanation, zone, zones_version }
    }
}
