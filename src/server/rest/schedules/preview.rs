//! The next due instants of a timetable, with local times and exclusions.

use axum::response::Response;
use boomerang_wire::proto;
use boomerang_wire::proto::previewed_instant::Dst;
use boomerang_wire::proto::{PreviewScheduleRequest, PreviewScheduleResponse};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::spec::{Timetable, short_or_full};
use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, object_if_any, ok};
use crate::rest::times::{Instant, Span};

/// A timetable that is not stored, as `cron` and `zone` or in full
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"cron": "30 2 * * *", "zone": "America/New_York", "from": "2030-03-09T00:00:00Z", "count": 3}))]
pub(crate) struct PreviewRequest {
    #[schema(max_length = 512)]
    cron: Option<String>,
    #[schema(max_length = 64)]
    zone: Option<String>,
    #[serde(default, deserialize_with = "object_if_any")]
    timetable: Option<Box<Timetable>>,
    /// The name that the schedule will have, which decides `H`, `~` and the spread
    name: Option<String>,
    /// Instants strictly after this one; by default after now
    from: Option<Instant>,
    /// Due instants to show; 10 by default
    #[schema(minimum = 1, maximum = 1000)]
    count: Option<u32>,
    /// A second zone to show them in
    viewer_zone: Option<String>,
}

/// When a task is due. Of one without a timetable there are only `times`
#[derive(Debug, Default, Serialize, ToSchema)]
pub(crate) struct NextTimes {
    /// In their order and before any spread, as far as they are known now; none while the task is paused
    pub times: Vec<Instant>,
    /// The same in detail, also while it is paused, and among them up to as many that are excluded
    #[serde(skip_serializing_if = "Option::is_none")]
    instants: Option<Vec<PreviewedInstant>>,
    /// The timetable in words
    #[serde(skip_serializing_if = "String::is_empty")]
    explanation: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    zone: String,
    /// The version of the zone data
    #[serde(skip_serializing_if = "String::is_empty")]
    zones_version: String,
}

/// An instant that a timetable names
#[derive(Debug, Serialize, ToSchema)]
struct PreviewedInstant {
    due: Instant,
    /// RFC 3339 with the offset of the timetable's zone
    local: String,
    /// The same in `viewer_zone`
    #[serde(skip_serializing_if = "String::is_empty")]
    viewer_local: String,
    /// Like `CEST`
    abbreviation: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    dst: Option<DstMark>,
    /// `cron:`, `schedule:` or `dates:`, and the line or name that excludes it; absent if it is due
    #[serde(skip_serializing_if = "String::is_empty")]
    excluded_by: String,
    /// The occurrence starts so much later
    #[serde(skip_serializing_if = "Option::is_none")]
    spread: Option<Span>,
}

/// An instant that was shifted out of a gap, is the first or second with its local time, or has another offset than the one before
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum DstMark {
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

/// Preview a timetable
///
/// Nothing is stored. Because of this path, a schedule that is called `preview` is at `/v1/schedules/%70review`.
#[utoipa::path(
    post, path = "/v1/schedules/preview", tag = "schedules", operation_id = "preview_schedule",
    params(Where), request_body = PreviewRequest,
    responses((status = 200, description = "Its next due instants", body = NextTimes), Refusals)
)]
pub(crate) async fn preview(asker: Asker, Json(given): Json<PreviewRequest>) -> Result<Response, Failure> {
    let timetable = short_or_full(given.cron, given.zone, given.timetable)?;
    if timetable.is_none() {
        return Err(Failure::invalid("cron, timetable: one of them must be given"));
    }
    if given.count == Some(0) {
        return Err(Failure::invalid("count: must be from 1 to 1000"));
    }
    let request = PreviewScheduleRequest {
        timetable,
        task_id: String::new(),
        name: given.name.unwrap_or_default(),
        from_ms: given.from.map_or(0, |from| from.0.max(1)),
        count: given.count.unwrap_or(0),
        viewer_zone: given.viewer_zone.unwrap_or_default(),
    };
    Ok(ok(&NextTimes::from(asker.ask(request).await?)))
}
