//! Formats calendar rows for display.

use boomerang_schema::StoreError;
use boomerang_schema::codec::decode;
use boomerang_schema::keys::calendar::CalendarKey;
use boomerang_schema::rows::schedules::{CalendarRow, DatesRow, ReviewRow, ZoneRow};

pub(super) fn kind(key: &CalendarKey) -> &'static str {
    match key {
        CalendarKey::Version => "calendar",
        CalendarKey::Zone(_) => "zone",
        CalendarKey::Dates(..) => "dates",
        CalendarKey::Review => "review",
        CalendarKey::User(_) => "calendar-user",
    }
}

pub(super) fn key_text(key: &CalendarKey) -> String {
    let kind = kind(key);
    match key {
        CalendarKey::Version | CalendarKey::Review => kind.to_owned(),
        CalendarKey::Zone(name) => format!("{kind} {name:?}"),
        CalendarKey::Dates(namespace, name) => format!("{kind} {} {name:?}", namespace.0),
        CalendarKey::User(id) => format!("{kind} {id}"),
    }
}

pub(super) fn value_text(key: &CalendarKey, value: &[u8]) -> Result<String, StoreError> {
    match key {
        CalendarKey::Version => decode(value).map(|row: CalendarRow| format!("{row:?}")),
        CalendarKey::Zone(_) => decode(value)
            .map(|row: ZoneRow| format!("revision={} bytes={}", row.revision, row.tzif.len())),
        CalendarKey::Dates(..) => decode(value).map(|row: DatesRow| {
            format!("note={:?} {}", row.note, row.dates.to_strings().join(" "))
        }),
        CalendarKey::Review => decode(value).map(|row: ReviewRow| format!("{row:?}")),
        CalendarKey::User(_) => decode(value).map(|()| String::new()),
    }
}
