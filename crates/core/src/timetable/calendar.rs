//! Calendar arithmetic in local time, and date lists. Days and seconds count from 1970-01-01.

use std::sync::Arc;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

use crate::time_format::parse_instant;
use crate::{InstantMs, Invalid, check_limit};

/// Seconds in a day of local time.
pub(super) const DAY: i64 = 86_400;
/// The start of the year 9999. No due time is later, so converting a due time to any time zone
/// gives a date that jiff supports.
pub(super) const LAST_MS: InstantMs = 253_370_764_800_000;

pub(super) fn timestamp(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap_or(Timestamp::MAX)
}

fn date(day: i64) -> Date {
    Offset::UTC.to_datetime(timestamp(day * DAY)).date()
}

/// The properties of a month that cron matching depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Month {
    /// 1 to 12.
    pub number: u32,
    /// 28 to 31.
    pub days: u32,
    /// The weekday of the 1st; 0 is Sunday.
    pub first_weekday: u32,
}

impl Month {
    /// Returns the month containing `day`, and the day of the month, starting at 1.
    pub fn containing(day: i64) -> (Self, u32) {
        let date = date(day);
        // Day 0 was a Thursday.
        let first_weekday = (day - i64::from(date.day()) + 5).rem_euclid(7) as u32;
        (
            Self { number: date.month() as u32, days: date.days_in_month() as u32, first_weekday },
            date.day() as u32,
        )
    }

    /// Every possible combination of month number, length and first weekday.
    pub fn all() -> impl Iterator<Item = Self> {
        let lengths = (1..).zip([31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]).chain([(2, 29)]);
        lengths.flat_map(|(number, days)| {
            (0..7).map(move |first_weekday| Self { number, days, first_weekday })
        })
    }
}

/// A date list: a set of dates, such as holidays. Clones share their memory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<i32>", into = "Vec<i32>")]
pub struct Dates(Arc<[i32]>);

impl Dates {
    /// Maximum number of dates in a list.
    pub const MAX: usize = 4_000;

    /// Parses dates such as `2030-12-25`, in any order.
    pub fn parse(texts: &[String]) -> Result<Self, Invalid> {
        check_limit("dates", texts.len(), Self::MAX, "entries")?;
        let day = |text: &String| match parse_instant(&format!("{text}T00:00:00Z")) {
            Ok(at_ms) if at_ms < LAST_MS => Ok((at_ms as i64 / 1_000 / DAY) as i32),
            _ => Err(Invalid::new(
                "dates",
                format!("'{text:.32}' is not a date like 2030-12-25, from 1970 to 9998"),
            )),
        };
        texts.iter().map(day).collect::<Result<Vec<_>, _>>().map(Self::from)
    }

    /// Returns the dates as sorted `YYYY-MM-DD` strings.
    pub fn to_strings(&self) -> Vec<String> {
        self.0.iter().map(|day| date((*day).into()).to_string()).collect()
    }

    /// Validates the name of a date list.
    pub fn check_name(name: &str) -> Result<(), Invalid> {
        let is_plain =
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if is_plain && name.len() <= 64 && !["", ".", ".."].contains(&name) {
            return Ok(());
        }
        Err(Invalid::new(
            "name",
            "must be 1 to 64 letters, digits, '-', '_' and '.', and neither '.' nor '..'",
        ))
    }

    pub(super) fn contains(&self, day: i64) -> bool {
        self.0.binary_search(&(day as i32)).is_ok()
    }
}

impl From<Vec<i32>> for Dates {
    fn from(mut days: Vec<i32>) -> Self {
        days.sort_unstable();
        days.dedup();
        Self(days.into())
    }
}

impl From<Dates> for Vec<i32> {
    fn from(dates: Dates) -> Self {
        dates.0.to_vec()
    }
}
