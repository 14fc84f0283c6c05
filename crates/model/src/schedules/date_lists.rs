//! Named lists of dates that schedules can exclude.

use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::times::Instant;

/// Dates of a namespace, such as its holidays
#[derive(Debug, Serialize, ToSchema)]
pub struct DateList {
    pub name: String,
    /// Like `2030-12-25`, sorted
    pub dates: Vec<String>,
    pub note: String,
    pub updated: Instant,
}

impl From<proto::DateList> for DateList {
    fn from(list: proto::DateList) -> Self {
        Self { name: list.name, dates: list.dates, note: list.note, updated: Instant(list.updated_ms) }
    }
}

/// The whole content of a date list
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"dates": ["2030-12-25", "2031-01-01"], "note": "The office is closed"}))]
pub struct NewDateList {
    /// Like `2030-12-25`; each timetable reads them in its own zone
    #[schema(max_items = 4_000)]
    pub dates: Vec<String>,
    #[schema(max_length = 1_024)]
    pub note: Option<String>,
}

/// A page of date lists
#[derive(Debug, Serialize, ToSchema)]
pub struct DateLists {
    pub lists: Vec<DateList>,
    /// The `cursor` of the next page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
