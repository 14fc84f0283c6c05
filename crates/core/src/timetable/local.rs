//! Matches patterns and exclusions in local time, where every day has 24 hours. Times are local
//! seconds since 1970.

use std::ops::Range;

use super::calendar::{DAY, Dates, Month};
use super::pattern::{ALL_60, ALL_HOURS, Pattern, has};

/// The local times that match at least one of `patterns` and none of `except` or `dates`.
#[derive(Clone, Copy)]
pub(super) struct LocalTimes<'a> {
    pub patterns: &'a [Pattern],
    pub except: &'a [Pattern],
    pub dates: &'a [(String, Dates)],
}

/// The patterns and exclusions that match a day, as bit sets of their indexes. Days with equal sets
/// have the same matching times.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DayMatches {
    patterns: u64,
    pub except: u64,
}

/// The distance from `value` to the next member of `set`, or to `end` if that is closer.
fn distance(set: u64, value: u32, end: u32) -> i64 {
    (set >> value).trailing_zeros().min(end - value).into()
}

impl<'a> LocalTimes<'a> {
    /// Matches `patterns` with no exclusions.
    pub fn new(patterns: &'a [Pattern]) -> Self {
        Self { patterns, except: &[], dates: &[] }
    }

    /// The cost of one call to [`Self::skip`], in steps of the search budget.
    pub fn cost(&self) -> i64 {
        (3 + self.patterns.len() + self.except.len() + self.dates.len()) as i64
    }

    /// Returns `time` if it matches. Otherwise returns a later time to try next, without passing
    /// over any match.
    pub fn skip(&self, time: i64) -> i64 {
        let day = time.div_euclid(DAY);
        let time_of_day = time.rem_euclid(DAY);
        let (day_matches, days_ahead) = self.day(day);
        if days_ahead > 0 {
            return (day + days_ahead) * DAY;
        }
        let hour = time_of_day as u32 / 3_600;
        let minute = time_of_day as u32 / 60 % 60;
        let second = time_of_day as u32 % 60;
        let [hours, minutes, seconds] = self.candidates(day_matches, hour, minute);
        match (distance(hours, hour, 24), distance(minutes, minute, 60)) {
            (0, 0) => time + distance(seconds, second, 60),
            (0, minutes) => time - time_of_day % 60 + minutes * 60,
            (hours, _) => time - time_of_day % 3_600 + hours * 3_600,
        }
    }

    /// Returns the patterns and exclusions that match `day`, and how many days can be skipped from
    /// `day` because they have no matching time.
    pub fn day(&self, day: i64) -> (DayMatches, i64) {
        let (month, day_of_month) = Month::containing(day);
        let mut day_matches = DayMatches::default();
        let mut candidate_days = 0;
        for (position, pattern) in self.patterns.iter().enumerate() {
            let days = pattern.days_in(month);
            day_matches.patterns |= u64::from(has(days, day_of_month)) << position;
            candidate_days |= days;
        }
        for (position, pattern) in self.except.iter().enumerate() {
            let days = pattern.days_in(month);
            day_matches.except |= u64::from(has(days, day_of_month)) << position;
            if (pattern.hours, pattern.minutes, pattern.seconds) == (ALL_HOURS, ALL_60, ALL_60) {
                candidate_days &= !days;
            }
        }
        if self.dates.iter().any(|(_, dates)| dates.contains(day)) {
            candidate_days &= !(1 << day_of_month);
        }
        (day_matches, distance(candidate_days, day_of_month, month.days + 1))
    }

    /// Returns bit sets of the candidate hours in the day, the candidate minutes in `hour`, and the
    /// matching seconds in `minute`.
    fn candidates(&self, day_matches: DayMatches, hour: u32, minute: u32) -> [u64; 3] {
        let only_if = |condition: bool, set: u64| if condition { set } else { 0 };
        let mut hours = 0;
        let mut minutes = 0;
        let mut seconds = 0;
        // The minutes and seconds that match in any hour of the day. An exclusion that covers all
        // these seconds rules out whole minutes. If it also covers all these minutes, it rules out
        // whole hours.
        let mut any_minutes = 0;
        let mut any_seconds = 0;
        for (_, pattern) in
            (0..).zip(self.patterns).filter(|(position, _)| has(day_matches.patterns, *position))
        {
            let in_hour = only_if(has(pattern.hours, hour), pattern.minutes);
            hours |= pattern.hours;
            minutes |= in_hour;
            seconds |= only_if(has(in_hour, minute), pattern.seconds);
            any_minutes |= pattern.minutes;
            any_seconds |= pattern.seconds;
        }
        for (_, pattern) in
            (0..).zip(self.except).filter(|(position, _)| has(day_matches.except, *position))
        {
            let in_hour = only_if(has(pattern.hours, hour), pattern.minutes);
            let covers_minutes = any_seconds & !pattern.seconds == 0;
            let covers_hours = covers_minutes && any_minutes & !pattern.minutes == 0;
            hours &= !only_if(covers_hours, pattern.hours);
            minutes &= !only_if(covers_minutes, in_hour);
            seconds &= !only_if(has(in_hour, minute), pattern.seconds);
        }
        [hours, minutes, seconds]
    }

    /// Counts the matching times in `range`, which is given in seconds since midnight. The day must
    /// not be on an excluded date list.
    pub fn count(&self, day_matches: DayMatches, range: Range<i64>) -> u64 {
        let in_minute = |minute: i64| {
            let below = |second: i64| (1u64 << (second - minute * 60).clamp(0, 60)) - 1;
            let [_, _, seconds] =
                self.candidates(day_matches, minute as u32 / 60, minute as u32 % 60);
            u64::from((seconds & below(range.end) & !below(range.start)).count_ones())
        };
        (range.start / 60..(range.end + 59) / 60).map(in_minute).sum()
    }
}
