//! Days and months of the wall clock, and lists of dates. Days and seconds count from 1970-01-01.

use std::sync::Arc;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

use crate::when::parse_instant;
use crate::{InstantMs, Invalid};

/// Seconds of a day on the wall clock.
pub(super) const DAY: i64 = 86_400;
/// The start of the year 9999. Nothing is due later, so every local time has a date.
pub(super) const LAST_MS: InstantMs = 253_370_764_800_000;

pub(super) fn timestamp(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap_or(Timestamp::MAX)
}

fn date(day: i64) -> Date {
    Offset::UTC.to_datetime(timestamp(day * DAY)).date()
}

/// All that a cron line needs to know of a month.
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
    /// The month of `day`, and the day's number in it, from 1.
    pub fn of(day: i64) -> (Self, u32) {
        let date = date(day);
        // Day 0 was a Thursday.
        let first_weekday = (day - i64::from(date.day()) + 5).rem_euclid(7) as u32;
        (Self { number: date.month() as u32, days: date.days_in_month() as u32, first_weekday }, date.day() as u32)
    }

    /// Every shape that a month can have.
    pub fn all() -> impl Iterator<Item = Self> {
        let lengths = (1..).zip([31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]).chain([(2, 29)]);
        lengths.flat_map(|(number, days)| (0..7).map(move |first_weekday| Self { number, days, first_weekday }))
    }
}

/// A set of dates, such as holidays. Clones share their memory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<i32>", into = "Vec<i32>")]
pub struct Dates(Arc<[i32]>);

impl Dates {
    /// Most dates of one list.
    pub const MAX: usize = 4_000;

    /// Reads dates like `2030-12-25`, in any order.
    pub fn parse(texts: &[String]) -> Result<Self, Invalid> {
        if texts.len() > Self::MAX {
            return Err(Invalid::new(format!("dates: {} of them, the limit is {}", texts.len(), Self::MAX)));
        }
        let day = |text: &String| match parse_instant(&format!("{text}T00:00:00Z")) {
            Ok(at_ms) if at_ms < LAST_MS => Ok((at_ms as i64 / 1_000 / DAY) as i32),
            _ => Err(Invalid::new(format!("dates: '{text:.32}' is not a date like 2030-12-25, from 1970 to 9998"))),
        };
        texts.iter().map(day).collect::<Result<Vec<_>, _>>().map(Self::from)
    }

    /// The dates as they are read, sorted.
    pub fn texts(&self) -> Vec<String> {
        self.0.iter().map(|day| date((*day).into()).to_string()).collect()
    }

    /// Refuses what cannot be the name of a list.
    pub fn check_name(name: &str) -> Result<(), Invalid> {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if is_plain && name.len() <= 64 && !["", ".", ".."].contains(&name) {
            return Ok(());
        }
        Err(Invalid::new("name: must be 1 to 64 letters, digits, '-', '_' and '.', and neither '.' nor '..'"))
    }

    pub(super) fn has(&self, day: i64) -> bool {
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
