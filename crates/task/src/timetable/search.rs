//! The search for due instants in real time, one stretch of constant offset after the other, on a budget of steps.
//!
//! A step is about the work of matching one pattern once. Each `skip` returns its argument if that is due, and otherwise a later
//! instant before which nothing is, so a search always advances and can stop anywhere.

use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;

use super::calendar::{DAY, Dates};
use super::definition::{DstGap, DstOverlap};
use super::local::{KindOfDay, LocalTimes};
use super::pattern::Pattern;
use super::zone::{Stretch, Zone};
use crate::InstantMs;

/// The steps that looking up a stretch is charged.
const STRETCH_COST: i64 = 40;
/// The longest gap whose fixed times are shifted, in seconds; a longer one is a change of the date line.
const SHIFTED_GAP_MAX: i64 = 3 * 3_600;
const NEVER: InstantMs = InstantMs::MAX;

/// The instants that a timetable names.
#[derive(Debug)]
pub(super) struct Rules {
    /// Those with fixed times first.
    pub patterns: Vec<Pattern>,
    /// Interval and phase, in milliseconds; the phase is the smaller.
    pub intervals: Vec<(u64, u64)>,
    /// Sorted.
    pub instants: Vec<InstantMs>,
    pub zone: Zone,
    pub dst_gap: DstGap,
    pub dst_overlap: DstOverlap,
    pub start_ms: InstantMs,
    /// Inclusive, and within the calendar.
    pub end_ms: InstantMs,
}

impl Rules {
    /// The patterns with fixed times, and the others.
    fn split_patterns(&self) -> (&[Pattern], &[Pattern]) {
        self.patterns.split_at(self.patterns.partition_point(|pattern| !pattern.is_interval))
    }

    fn next_explicit(&self, from_ms: InstantMs) -> InstantMs {
        self.instants.get(self.instants.partition_point(|at_ms| *at_ms < from_ms)).copied().unwrap_or(NEVER)
    }

    /// The first instant from `from_ms` on that is named without regard to the zone.
    fn next_absolute(&self, from_ms: InstantMs) -> InstantMs {
        let next = |&(interval_ms, phase_ms): &(u64, u64)| {
            phase_ms + from_ms.saturating_sub(phase_ms).next_multiple_of(interval_ms)
        };
        self.intervals.iter().map(next).fold(self.next_explicit(from_ms), u64::min)
    }
}

/// The instants that a timetable rules out.
#[derive(Debug, Clone)]
pub(super) struct Exclusions {
    pub patterns: Vec<Pattern>,
    /// The text of each pattern.
    pub lines: Vec<String>,
    pub dates: Vec<(String, Dates)>,
    pub schedules: Vec<(String, Arc<Rules>)>,
    /// The second on the wall clock up to which fixed times have had their turn.
    pub wall_done: Option<i64>,
}

pub(super) static NO_EXCLUSIONS: Exclusions =
    Exclusions { patterns: Vec::new(), lines: Vec::new(), dates: Vec::new(), schedules: Vec::new(), wall_done: None };

impl Exclusions {
    fn applied_to<'a>(&'a self, patterns: &'a [Pattern]) -> LocalTimes<'a> {
        LocalTimes { patterns, except: &self.patterns, dates: &self.dates }
    }

    fn has_local_times(&self) -> bool {
        !self.patterns.is_empty() || !self.dates.is_empty()
    }
}

/// A search that has used up its budget before it found a due instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unfinished {
    /// Nothing is due up to and including this instant; another search can go on after it.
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
    /// Negative by what the last skip has overdrawn.
    pub steps_left: i64,
    /// The one looked up last.
    stretch: Stretch,
    /// One for each excluded schedule.
    others: Vec<Search<'a>>,
    /// The counts of parts of days, by kind, number of patterns, start and end.
    counts: BTreeMap<(KindOfDay, usize, i64, i64), u64>,
}

impl<'a> Search<'a> {
    pub fn new(rules: &'a Rules, except: &'a Exclusions, steps: i64) -> Self {
        let others = except.schedules.iter().map(|(_, rules)| Self::new(rules, &NO_EXCLUSIONS, 0)).collect();
        Self { rules, except, steps_left: steps, stretch: Stretch::default(), others, counts: BTreeMap::new() }
    }

    /// The first due instant after `after_ms`, up to and including `until_ms`.
    pub fn next(&mut self, after_ms: InstantMs, until_ms: InstantMs) -> Result<Option<InstantMs>, Unfinished> {
        let mut at_ms = after_ms.saturating_add(1).max(self.rules.start_ms);
        let (mut by_pattern, mut absolute) = (at_ms, at_ms);
        while at_ms <= until_ms.min(self.rules.end_ms) {
            if self.steps_left <= 0 {
                return Err(Unfinished { reached_ms: at_ms - 1 });
            }
            if by_pattern <= at_ms {
                by_pattern = self.skip_by_pattern(at_ms);
            }
            if absolute <= at_ms {
                absolute = self.skip_absolute(at_ms);
            }
            let next_ms = by_pattern.min(absolute);
            if next_ms == at_ms && self.excluding_schedule(at_ms).is_none() {
                return Ok(Some(at_ms));
            }
            at_ms = next_ms.max(at_ms + 1);
        }
        Ok(None)
    }

    /// The due instants after `after_ms`, up to and including `until_ms`, for as long as the budget lasts.
    pub fn instants(&mut self, mut after_ms: InstantMs, until_ms: InstantMs) -> impl Iterator<Item = InstantMs> {
        std::iter::from_fn(move || self.next(after_ms, until_ms).ok()?.inspect(|due_ms| after_ms = *due_ms))
    }

    pub fn stretch(&mut self, second: i64) -> Stretch {
        if !(self.stretch.start..self.stretch.end).contains(&second) {
            self.steps_left -= STRETCH_COST;
            self.stretch = self.rules.zone.stretch(second);
        }
        self.stretch
    }

    /// The times that the patterns name from `second` on, and the second before which that holds.
    fn times_at(&mut self, second: i64) -> (LocalTimes<'a>, i64) {
        let stretch = self.stretch(second);
        let done_until = self.except.wall_done.map_or(0, |wall| wall + 1 - stretch.offset);
        let repeats_until = stretch.repeats_until().max(done_until);
        if second < repeats_until && self.rules.dst_overlap == DstOverlap::First {
            (self.except.applied_to(self.rules.split_patterns().1), repeats_until.min(stretch.end))
        } else {
            (self.except.applied_to(&self.rules.patterns), stretch.end)
        }
    }

    fn skip_local(&mut self, times: LocalTimes<'_>, second: i64) -> i64 {
        let stretch = self.stretch(second);
        self.steps_left -= times.cost();
        (times.skip(second + stretch.offset) - stretch.offset).min(stretch.end)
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

    /// Skips what lines and date lists exclude.
    fn skip_excluded(&mut self, at_ms: InstantMs) -> InstantMs {
        if !self.except.has_local_times() {
            return at_ms;
        }
        ms_of(self.skip_local(self.except.applied_to(&[Pattern::ALWAYS]), second_of(at_ms))).max(at_ms)
    }

    /// Whether this is the end of a gap to which a fixed time is moved.
    pub fn is_shifted(&mut self, at_ms: InstantMs) -> bool {
        let Stretch { start, offset, jump, .. } = self.stretch(second_of(at_ms));
        if at_ms != ms_of(start) || jump > SHIFTED_GAP_MAX || self.rules.dst_gap == DstGap::Skip {
            return false;
        }
        let (times, mut time) = (LocalTimes::of(self.rules.split_patterns().0), start + offset - jump);
        // Without exclusions, a handful of skips.
        while time < start + offset {
            self.steps_left -= times.cost();
            match times.skip(time) {
                next if next == time => return true,
                next => time = next,
            }
        }
        false
    }

    fn excluding_schedule(&mut self, at_ms: InstantMs) -> Option<&'a str> {
        let position = self.others.iter_mut().position(|other| {
            let names_it = (other.rules.start_ms..=other.rules.end_ms).contains(&at_ms)
                && (other.skip_absolute(at_ms) == at_ms || other.skip_by_pattern(at_ms) == at_ms);
            self.steps_left += std::mem::take(&mut other.steps_left);
            names_it
        })?;
        Some(&self.except.schedules[position].0)
    }

    /// Kind and name of the first exclusion that rules out this instant.
    pub fn excluded_by(&mut self, at_ms: InstantMs) -> Option<String> {
        let time = second_of(at_ms) + self.stretch(second_of(at_ms)).offset;
        let matches = |pattern| LocalTimes::of(slice::from_ref(pattern)).skip(time) == time;
        if let Some((name, _)) = self.except.dates.iter().find(|(_, dates)| dates.has(time.div_euclid(DAY))) {
            Some(format!("dates:{name}"))
        } else if let Some(position) = self.except.patterns.iter().position(matches) {
            Some(format!("cron:{}", self.except.lines[position]))
        } else {
            self.excluding_schedule(at_ms).map(|name| format!("schedule:{name}"))
        }
    }

    /// The due instants after the due instant `due_ms` that can be counted without visiting each: their number, and the instant up to
    /// which they are all, at most `until_ms`.
    pub fn count_following(&mut self, due_ms: InstantMs, until_ms: InstantMs) -> (u64, InstantMs) {
        if !self.others.is_empty() {
            return (0, due_ms);
        }
        let (rules, second) = (self.rules, second_of(due_ms));
        let (times, end) = self.times_at(second);
        let time = second + self.stretch(second).offset;
        let midnight = second - time.rem_euclid(DAY);
        let (kind, _) = times.day(time.div_euclid(DAY));
        self.steps_left -= times.cost();
        let until_ms = until_ms.min(rules.end_ms);
        let today_ms = until_ms.min(ms_of(end.min(midnight + DAY)) - 1);

        if let ([], &[(interval_ms, phase_ms)], 0) = (&rules.patterns[..], &rules.intervals[..], kind.except) {
            let last_ms = if self.except.has_local_times() { today_ms } else { until_ms };
            let last_ms = last_ms.min(rules.next_explicit(due_ms + 1) - 1);
            let up_to = |at_ms| (at_ms + interval_ms - phase_ms) / interval_ms;
            return (up_to(last_ms) - up_to(due_ms), last_ms);
        }
        if rules.patterns.is_empty() {
            return (0, due_ms);
        }
        let last_ms = today_ms.min(rules.next_absolute(due_ms + 1) - 1);
        let (from, to) = (second + 1 - midnight, second_of(last_ms) + 1 - midnight);
        let count = self.counts.entry((kind, times.patterns.len(), from, to)).or_insert_with(|| {
            self.steps_left -= times.cost() * (4 + (to - from) / 120);
            times.count(kind, from..to)
        });
        (*count, last_ms)
    }
}
