//! Searches for due times in UTC, within a budget of steps. Time is split into periods with a
//! constant UTC offset, and these are searched one at a time.
//!
//! A step is roughly the cost of matching one pattern once. Each `skip_*` method returns its
//! argument if that time matches, and otherwise a later time to try next, without passing over any
//! match. A search therefore always makes progress and can stop at any point.
//!
//! A `second` is a UTC time and a `local_time` is a wall-clock time, both in seconds since 1970.

use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;

use super::calendar::{DAY, Dates};
use super::definition::{DstGap, DstOverlap};
use super::local::{DayMatches, LocalTimes};
use super::pattern::Pattern;
use super::zone::{OffsetPeriod, Zone};
use crate::InstantMs;

/// The cost of looking up an offset period, in steps.
const PERIOD_LOOKUP_COST: i64 = 40;
/// Counting the matches in a part of a day costs as much as this many skips, plus one for every
/// [`COUNTED_SECONDS_PER_SKIP`].
const COUNT_BASE_SKIPS: i64 = 4;
const COUNTED_SECONDS_PER_SKIP: i64 = 120;
/// The longest DST gap, in seconds, for which a skipped fixed time of day is shifted to the gap's
/// end. A longer gap means that the zone moved across the date line.
const SHIFTED_GAP_MAX: i64 = 3 * 3_600;
const NEVER: InstantMs = InstantMs::MAX;

/// The times that a timetable matches, before exclusions.
#[derive(Debug)]
pub(super) struct Rules {
    /// Sorted so that patterns with fixed times of day come before those with wildcards or steps.
    pub patterns: Vec<Pattern>,
    /// `(interval, phase)` pairs in milliseconds. The phase is less than the interval.
    pub intervals: Vec<(u64, u64)>,
    /// Explicit due times, sorted.
    pub explicit_times: Vec<InstantMs>,
    pub zone: Zone,
    pub dst_gap: DstGap,
    pub dst_overlap: DstOverlap,
    pub start_ms: InstantMs,
    /// Inclusive, and no later than the last supported date.
    pub end_ms: InstantMs,
}

impl Rules {
    /// The patterns with fixed times of day.
    fn fixed_patterns(&self) -> &[Pattern] {
        self.split_patterns().0
    }

    /// The patterns with wildcards or steps.
    fn interval_patterns(&self) -> &[Pattern] {
        self.split_patterns().1
    }

    fn split_patterns(&self) -> (&[Pattern], &[Pattern]) {
        self.patterns.split_at(self.patterns.partition_point(|pattern| !pattern.is_interval))
    }

    fn next_explicit(&self, from_ms: InstantMs) -> InstantMs {
        self.explicit_times
            .get(self.explicit_times.partition_point(|at_ms| *at_ms < from_ms))
            .copied()
            .unwrap_or(NEVER)
    }

    /// The first explicit or interval time at or after `from_ms`. These do not depend on the time
    /// zone.
    fn next_absolute(&self, from_ms: InstantMs) -> InstantMs {
        let next = |&(interval_ms, phase_ms): &(u64, u64)| {
            phase_ms + from_ms.saturating_sub(phase_ms).next_multiple_of(interval_ms)
        };
        self.intervals.iter().map(next).fold(self.next_explicit(from_ms), u64::min)
    }
}

/// The times that a timetable excludes.
#[derive(Debug, Clone)]
pub(super) struct Exclusions {
    pub patterns: Vec<Pattern>,
    /// The source expression of each pattern.
    pub lines: Vec<String>,
    pub dates: Vec<(String, Dates)>,
    pub schedules: Vec<(String, Arc<Rules>)>,
    /// The local time, in seconds, up to which fixed times have already run.
    pub last_wall_time: Option<i64>,
}

pub(super) static NO_EXCLUSIONS: Exclusions = Exclusions {
    patterns: Vec::new(),
    lines: Vec::new(),
    dates: Vec::new(),
    schedules: Vec::new(),
    last_wall_time: None,
};

impl Exclusions {
    fn applied_to<'a>(&'a self, patterns: &'a [Pattern]) -> LocalTimes<'a> {
        LocalTimes { patterns, except: &self.patterns, dates: &self.dates }
    }

    fn has_local_times(&self) -> bool {
        !self.patterns.is_empty() || !self.dates.is_empty()
    }
}

/// The search exhausted its step budget before it found a due time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetExhausted {
    /// Nothing is due up to and including this time. Another search can resume from here.
    pub reached_ms: InstantMs,
}

pub(super) fn second_of(at_ms: InstantMs) -> i64 {
    (at_ms / 1_000) as i64
}

fn ms_of(second: i64) -> InstantMs {
    second as u64 * 1_000
}

pub(super) struct Search<'a> {
    rules: &'a Rules,
    except: &'a Exclusions,
    /// Can be negative if the last skip exceeded the budget.
    pub steps_left: i64,
    /// Cache of the most recent period lookup.
    period: OffsetPeriod,
    /// One search per excluded schedule.
    excluded_schedules: Vec<Search<'a>>,
    /// Cached numbers of due times in a part of a day. The key is the day's matches, the number of
    /// patterns in effect, and the part's start and end in seconds since midnight.
    counts: BTreeMap<(DayMatches, usize, i64, i64), u64>,
}

impl<'a> Search<'a> {
    pub fn new(rules: &'a Rules, except: &'a Exclusions, steps: i64) -> Self {
        let excluded_schedules =
            except.schedules.iter().map(|(_, rules)| Self::new(rules, &NO_EXCLUSIONS, 0)).collect();
        Self {
            rules,
            except,
            steps_left: steps,
            period: OffsetPeriod::default(),
            excluded_schedules,
            counts: BTreeMap::new(),
        }
    }

    /// The first due time after `after_ms`, up to and including `until_ms`.
    pub fn next(
        &mut self,
        after_ms: InstantMs,
        until_ms: InstantMs,
    ) -> Result<Option<InstantMs>, BudgetExhausted> {
        let mut at_ms = after_ms.saturating_add(1).max(self.rules.start_ms);
        let mut next_pattern_ms = at_ms;
        let mut next_absolute_ms = at_ms;
        while at_ms <= until_ms.min(self.rules.end_ms) {
            if self.steps_left <= 0 {
                return Err(BudgetExhausted { reached_ms: at_ms - 1 });
            }
            if next_pattern_ms <= at_ms {
                next_pattern_ms = self.skip_by_pattern(at_ms);
            }
            if next_absolute_ms <= at_ms {
                next_absolute_ms = self.skip_absolute(at_ms);
            }
            let next_ms = next_pattern_ms.min(next_absolute_ms);
            if next_ms == at_ms && self.excluding_schedule(at_ms).is_none() {
                return Ok(Some(at_ms));
            }
            at_ms = next_ms.max(at_ms + 1);
        }
        Ok(None)
    }

    /// Iterates over the due times after `after_ms`, up to and including `until_ms`, until the
    /// budget runs out.
    pub fn due_times(
        &mut self,
        mut after_ms: InstantMs,
        until_ms: InstantMs,
    ) -> impl Iterator<Item = InstantMs> {
        std::iter::from_fn(move || {
            self.next(after_ms, until_ms).ok()?.inspect(|due_ms| after_ms = *due_ms)
        })
    }

    pub fn period_at(&mut self, second: i64) -> OffsetPeriod {
        if !(self.period.start..self.period.end).contains(&second) {
            self.steps_left -= PERIOD_LOOKUP_COST;
            self.period = self.rules.zone.period_at(second);
        }
        self.period
    }

    /// Returns the patterns and exclusions in effect at `second`, and the second at which they may
    /// change. While local times repeat, [`DstOverlap::First`] leaves out the patterns with fixed
    /// times.
    fn times_at(&mut self, second: i64) -> (LocalTimes<'a>, i64) {
        let period = self.period_at(second);
        let done_until = self.except.last_wall_time.map_or(0, |wall| wall + 1 - period.offset);
        let repeats_until = period.repeats_until().max(done_until);
        if second < repeats_until && self.rules.dst_overlap == DstOverlap::First {
            (self.except.applied_to(self.rules.interval_patterns()), repeats_until.min(period.end))
        } else {
            (self.except.applied_to(&self.rules.patterns), period.end)
        }
    }

    fn skip_local(&mut self, times: LocalTimes<'_>, second: i64) -> i64 {
        let period = self.period_at(second);
        self.steps_left -= times.cost();
        (times.skip(second + period.offset) - period.offset).min(period.end)
    }

    fn skip_by_pattern(&mut self, at_ms: InstantMs) -> InstantMs {
        if self.rules.patterns.is_empty() {
            return NEVER;
        }
        if !at_ms.is_multiple_of(1_000) {
            return at_ms.next_multiple_of(1_000);
        }
        if self.is_shifted(at_ms) && self.skip_excluded(at_ms) == at_ms {
            return at_ms;
        }
        let (times, end) = self.times_at(second_of(at_ms));
        ms_of(self.skip_local(times, second_of(at_ms)).min(end))
    }

    fn skip_absolute(&mut self, at_ms: InstantMs) -> InstantMs {
        self.steps_left -= 1 + self.rules.intervals.len() as i64;
        let next_ms = self.rules.next_absolute(at_ms);
        if next_ms == at_ms { self.skip_excluded(at_ms) } else { next_ms }
    }

    /// Skips times excluded by cron expressions or date lists.
    fn skip_excluded(&mut self, at_ms: InstantMs) -> InstantMs {
        if !self.except.has_local_times() {
            return at_ms;
        }
        ms_of(self.skip_local(self.except.applied_to(&[Pattern::ALWAYS]), second_of(at_ms)))
            .max(at_ms)
    }

    /// Whether `at_ms` is the end of a DST gap and a fixed time in that gap is shifted to it.
    pub fn is_shifted(&mut self, at_ms: InstantMs) -> bool {
        let OffsetPeriod { start, offset, jump, .. } = self.period_at(second_of(at_ms));
        if at_ms != ms_of(start) || jump > SHIFTED_GAP_MAX || self.rules.dst_gap == DstGap::Skip {
            return false;
        }
        let times = LocalTimes::new(self.rules.fixed_patterns());
        let mut local_time = start + offset - jump;
        // There are no exclusions here, so this takes only a few skips.
        while local_time < start + offset {
            self.steps_left -= times.cost();
            match times.skip(local_time) {
                next if next == local_time => return true,
                next => local_time = next,
            }
        }
        false
    }

    /// The name of the first excluded schedule that is due at `at_ms`.
    fn excluding_schedule(&mut self, at_ms: InstantMs) -> Option<&'a str> {
        let position = self.excluded_schedules.iter_mut().position(|schedule| {
            let is_match = (schedule.rules.start_ms..=schedule.rules.end_ms).contains(&at_ms)
                && (schedule.skip_absolute(at_ms) == at_ms
                    || schedule.skip_by_pattern(at_ms) == at_ms);
            // The inner search starts at 0 steps, so this charges its cost to this search.
            self.steps_left += std::mem::take(&mut schedule.steps_left);
            is_match
        })?;
        Some(&self.except.schedules[position].0)
    }

    /// The kind and name of the first exclusion that matches `at_ms`.
    pub fn excluded_by(&mut self, at_ms: InstantMs) -> Option<String> {
        let local_time = second_of(at_ms) + self.period_at(second_of(at_ms)).offset;
        let matches =
            |pattern| LocalTimes::new(slice::from_ref(pattern)).skip(local_time) == local_time;
        if let Some((name, _)) =
            self.except.dates.iter().find(|(_, dates)| dates.contains(local_time.div_euclid(DAY)))
        {
            Some(format!("dates:{name}"))
        } else if let Some(position) = self.except.patterns.iter().position(matches) {
            Some(format!("cron:{}", self.except.lines[position]))
        } else {
            self.excluding_schedule(at_ms).map(|name| format!("schedule:{name}"))
        }
    }

    /// Counts the due times after the due time `due_ms`, as far ahead as is possible without
    /// visiting each one. Returns the count and the end of the counted range, which is at most
    /// `until_ms`.
    ///
    /// The range ends before anything else could add or remove a due time. It is empty if the
    /// caller must visit the next due time itself.
    pub fn count_following(&mut self, due_ms: InstantMs, until_ms: InstantMs) -> (u64, InstantMs) {
        let empty_range = (0, due_ms);
        if !self.excluded_schedules.is_empty() {
            return empty_range;
        }
        let rules = self.rules;
        let second = second_of(due_ms);
        let (times, times_end) = self.times_at(second);
        let local_time = second + self.period_at(second).offset;
        let midnight = second - local_time.rem_euclid(DAY);
        // The patterns and the exclusions that apply to this local day.
        let (day_matches, _) = times.day(local_time.div_euclid(DAY));
        self.steps_left -= times.cost();
        let until_ms = until_ms.min(rules.end_ms);
        // `day_matches` holds until the next midnight, and `times` until `times_end`.
        let day_end_ms = until_ms.min(ms_of(times_end.min(midnight + DAY)) - 1);

        if rules.patterns.is_empty() {
            // Only a single interval, on a day without exclusions, can be counted by division.
            let &[(interval_ms, phase_ms)] = &rules.intervals[..] else { return empty_range };
            if day_matches.except != 0 {
                return empty_range;
            }
            let last_ms = if self.except.has_local_times() { day_end_ms } else { until_ms };
            let last_ms = last_ms.min(rules.next_explicit(due_ms + 1) - 1);
            let count_up_to = |at_ms: InstantMs| (at_ms + interval_ms - phase_ms) / interval_ms;
            return (count_up_to(last_ms) - count_up_to(due_ms), last_ms);
        }

        // Count the patterns' matches until the day ends, or an explicit or interval time comes.
        let last_ms = day_end_ms.min(rules.next_absolute(due_ms + 1) - 1);
        let from = second + 1 - midnight;
        let to = second_of(last_ms) + 1 - midnight;
        let cache_key = (day_matches, times.patterns.len(), from, to);
        let count = self.counts.entry(cache_key).or_insert_with(|| {
            let skips = COUNT_BASE_SKIPS + (to - from) / COUNTED_SECONDS_PER_SKIP;
            self.steps_left -= times.cost() * skips;
            times.count(day_matches, from..to)
        });
        (*count, last_ms)
    }
}
