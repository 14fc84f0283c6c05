//! Patterns minus exclusions on the wall clock, where every day has 24 hours. Times are seconds since 1970 on that clock.

use std::ops::Range;

use super::calendar::{DAY, Dates, Month};
use super::pattern::{ALL_60, ALL_HOURS, Pattern, has};

/// The local times that one of `patterns` names, and none of `except` and `dates`.
#[derive(Clone, Copy)]
pub(super) struct LocalTimes<'a> {
    pub patterns: &'a [Pattern],
    pub except: &'a [Pattern],
    pub dates: &'a [(String, Dates)],
}

/// The positions of the patterns and of the exclusions that match a day, as bit sets. Days that are alike in this have the same times.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KindOfDay {
    patterns: u64,
    pub except: u64,
}

/// The distance from `value` to the next member of `set`, or to `end`.
fn distance(set: u64, value: u32, end: u32) -> i64 {
    (set >> value).trailing_zeros().min(end - value).into()
}

impl<'a> LocalTimes<'a> {
    /// Without exclusions.
    pub fn of(patterns: &'a [Pattern]) -> Self {
        Self { patterns, except: &[], dates: &[] }
    }

    /// The steps that one call of [`Self::skip`] is charged.
    pub fn cost(&self) -> i64 {
        (3 + self.patterns.len() + self.except.len() + self.dates.len()) as i64
    }

    /// `time` if it is one of these times; otherwise a later time before which there is none.
    pub fn skip(&self, time: i64) -> i64 {
        let (day, of_day) = (time.div_euclid(DAY), time.rem_euclid(DAY));
        let (kind, days_ahead) = self.day(day);
        if days_ahead > 0 {
            return (day + days_ahead) * DAY;
        }
        let (hour, minute, second) = (of_day as u32 / 3_600, of_day as u32 / 60 % 60, of_day as u32 % 60);
        let [hours, minutes, seconds] = self.sets(kind, hour, minute);
        match (distance(hours, hour, 24), distance(minutes, minute, 60)) {
            (0, 0) => time + distance(seconds, second, 60),
            (0, minutes) => time - of_day % 60 + minutes * 60,
            (hours, _) => time - of_day % 3_600 + hours * 3_600,
        }
    }

    /// The kind of a day, and how many days from it on certainly have no time.
    pub fn day(&self, day: i64) -> (KindOfDay, i64) {
        let (month, number) = Month::of(day);
        let (mut kind, mut open) = (KindOfDay::default(), 0);
        for (position, pattern) in self.patterns.iter().enumerate() {
            let days = pattern.days_in(month);
            kind.patterns |= u64::from(has(days, number)) << position;
            open |= days;
        }
        for (position, pattern) in self.except.iter().enumerate() {
            let days = pattern.days_in(month);
            kind.except |= u64::from(has(days, number)) << position;
            if (pattern.hours, pattern.minutes, pattern.seconds) == (ALL_HOURS, ALL_60, ALL_60) {
                open &= !days;
            }
        }
        if self.dates.iter().any(|(_, dates)| dates.has(day)) {
            open &= !(1 << number);
        }
        (kind, distance(open, number, month.days + 1))
    }

    /// The hours of the day and the minutes of this hour that may have a time, and the seconds of this minute that are one.
    fn sets(&self, kind: KindOfDay, hour: u32, minute: u32) -> [u64; 3] {
        let only_if = |condition: bool, set: u64| if condition { set } else { 0 };
        let (mut hours, mut minutes, mut seconds) = (0, 0, 0);
        // What is named at any time of the day: an exclusion that covers it rules out whole hours or minutes.
        let (mut any_minutes, mut any_seconds) = (0, 0);
        for (_, pattern) in (0..).zip(self.patterns).filter(|(position, _)| has(kind.patterns, *position)) {
            let in_hour = only_if(has(pattern.hours, hour), pattern.minutes);
            hours |= pattern.hours;
            minutes |= in_hour;
            seconds |= only_if(has(in_hour, minute), pattern.seconds);
            any_minutes |= pattern.minutes;
            any_seconds |= pattern.seconds;
        }
        for (_, pattern) in (0..).zip(self.except).filter(|(position, _)| has(kind.except, *position)) {
            let in_hour = only_if(has(pattern.hours, hour), pattern.minutes);
            let covers_minutes = any_seconds & !pattern.seconds == 0;
            hours &= !only_if(covers_minutes && any_minutes & !pattern.minutes == 0, pattern.hours);
            minutes &= !only_if(covers_minutes, in_hour);
            seconds &= !only_if(has(in_hour, minute), pattern.seconds);
        }
        [hours, minutes, seconds]
    }

    /// The number of times within these seconds of a day that is on no date list.
    pub fn count(&self, kind: KindOfDay, within: Range<i64>) -> u64 {
        let in_minute = |minute: i64| {
            let below = |second: i64| (1u64 << (second - minute * 60).clamp(0, 60)) - 1;
            let [_, _, seconds] = self.sets(kind, minute as u32 / 60, minute as u32 % 60);
            u64::from((seconds & below(within.end) & !below(within.start)).count_ones())
        };
        (within.start / 60..(within.end + 59) / 60).map(in_minute).sum()
    }
}
