//! Named lists of dates that schedules can exclude.

use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use crate::ToSchema;
use crate::times::Instant;

/// A named list of dates, such as holidays, that schedules in the namespace can exclude
#[derive(Debug, Serialize, ToSchema)]
pub struct DateList {
    pub name: String,
    /// Sorted dates, such as `2030-12-25`
    pub dates: Vec<String>,
    pub note: String,
    pub updated: Instant,
}

impl From<proto::DateList> for DateList {
    fn from(list: proto::DateList) -> Self {
        Self {
            name: list.name,
            dates: list.dates,
            note: list.note,
            updated: Instant(list.updated_ms),
        }
    }
}

/// Complete contents of a date list
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"dates": ["2030-12-25", "2031-01-01"], "note": "The office is closed"}))]
pub struct NewDateList {
    /// Dates such as `2030-12-25`. Each timetable interprets them in its own time zone
    #[schema(max_items = 4_000)]
    pub dates: Vec<String>,
    #[schema(max_length = 1_024)]
    pub note: Option<String>,
}

/// A page of date lists
#[derive(Debug, Serialize, ToSchema)]
pub struct DateLists {
    pub lists: Vec<DateList>,
    /// `cursor` for the next page; absent on the last page
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
