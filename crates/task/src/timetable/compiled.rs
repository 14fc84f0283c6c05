//! A timetable together with its zone and exclusions, and the questions that it answers.

use std::sync::Arc;

use super::calendar::{Dates, LAST_MS};
use super::definition::{Every, Timetable};
use super::hash::pick;
use super::parse::{self, Line};
use super::pattern::Pattern;
use super::search::{Exclusions, NO_EXCLUSIONS, Rules, Search, Unfinished, second_of};
use super::zone::Zone;
use crate::when::format_instant;
use crate::{InstantMs, Invalid};

/// The budget for a next instant: below a millisecond, and enough for any lines without exclusions.
pub(super) const NEXT_STEPS: i64 = 20_000;
/// The budget for the rarer questions: a few milliseconds.
const LONG_STEPS: i64 = 16 * NEXT_STEPS;
/// The budget on top of that for each instant of a list.
const STEPS_PER_INSTANT: i64 = 500;
/// Most instants that are read from one window when searching backwards.
const WINDOW_MAX: usize = 32;

/// What a timetable refers to.
#[derive(Debug, Clone)]
pub struct Context {
    /// The zone of [`Timetable::zone_name`].
    pub zone: Zone,
    /// The source of `H`, `~` and the spread; see [`seed`](super::hash::seed).
    pub seed: u64,
    /// The instant from which intervals count that have neither phase nor start.
    pub registered_ms: InstantMs,
    /// The excluded date lists, with their names.
    pub dates: Vec<(String, Dates)>,
    /// The excluded schedules, with their names. Their own exclusions are ignored, so there are no cycles.
    pub schedules: Vec<(String, Compiled)>,
}

impl Context {
    /// Without date lists and other schedules.
    pub fn new(zone: Zone, seed: u64, registered_ms: InstantMs) -> Self {
        Self { zone, seed, registered_ms, dates: Vec::new(), schedules: Vec::new() }
    }
}

/// The due instants of a timetable between its start and its end, before any spread. Its count is for the caller to keep.
#[derive(Debug, Clone)]
pub struct Compiled {
    rules: Arc<Rules>,
    except: Exclusions,
    seed: u64,
    spread_ms: u64,
}

/// The exact number of due instants in the first part of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counted {
    /// Due instants up to and including `reached_ms`.
    pub count: u64,
    /// The end of the range, or the instant at which the budget ran out.
    pub reached_ms: InstantMs,
}

/// An instant that a timetable names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Previewed {
    /// The instant before any spread.
    pub due_ms: InstantMs,
    /// Milliseconds by which the occurrence starts later.
    pub spread_ms: u64,
    /// The way in which a change of the offset concerns it.
    pub dst: Option<Dst>,
    /// `cron:`, `schedule:` or `dates:`, and the line or name that excludes it; `None` if it is due.
    pub excluded_by: Option<String>,
}

/// The way in which a change of the zone's offset concerns an instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dst {
    /// A time in a gap was moved here.
    Shifted,
    /// The clocks will show this time again.
    First,
    /// The clocks have shown this time before.
    Second,
    /// The offset is not that of the instant before.
    OffsetChanged,
}

impl Dst {
    /// The word for it in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Shifted => "shifted",
            Self::First => "first",
            Self::Second => "second",
            Self::OffsetChanged => "offset_changed",
        }
    }
}

impl Timetable {
    /// Validates the timetable, and prepares it for questions.
    pub fn compile(&self, context: &Context) -> Result<Compiled, Invalid> {
        self.check_bounds()?;
        let (mut patterns, mut every, mut instants) = (Vec::new(), self.every.clone(), self.at_ms.clone());
        for line in &self.cron {
            match parse::line(line, context.seed)? {
                Line::Pattern(pattern) => patterns.push(pattern),
                Line::Every(interval_ms) => every.push(Every { interval_ms, phase_ms: None }),
            }
        }
        patterns.sort_by_key(|pattern| pattern.is_interval);
        instants.sort_unstable();
        let anchor_ms = self.start_ms.unwrap_or(context.registered_ms);
        let phased = |every: &Every| (every.interval_ms, every.phase_ms.unwrap_or(anchor_ms % every.interval_ms));
        let rules = Rules {
            patterns,
            intervals: every.iter().map(phased).collect(),
            instants,
            zone: context.zone.clone(),
            dst_gap: self.dst_gap,
            dst_overlap: self.dst_overlap,
            start_ms: self.start_ms.unwrap_or(0),
            end_ms: self.end_ms.unwrap_or(LAST_MS).min(LAST_MS),
        };
        let excluded = self.except_cron.iter().map(|line| parse::exclusion(line, context.seed));
        let except = Exclusions {
            patterns: excluded.collect::<Result<_, _>>()?,
            lines: self.except_cron.clone(),
            dates: context.dates.clone(),
            schedules: context.schedules.iter().map(|(name, other)| (name.clone(), other.rules.clone())).collect(),
            wall_done: None,
        };
        Ok(Compiled { rules: Arc::new(rules), except, seed: context.seed, spread_ms: self.spread_ms })
    }
}

fn steps_for(instants: usize) -> i64 {
    LONG_STEPS + STEPS_PER_INSTANT * instants.min(1 << 20) as i64
}

impl Compiled {
    pub(super) fn search(&self, steps: i64) -> Search<'_> {
        Search::new(&self.rules, &self.except, steps)
    }

    /// The zone of its lines and dates.
    pub fn zone(&self) -> &Zone {
        &self.rules.zone
    }

    /// The wall clock at this instant, in seconds since 1970.
    pub fn wall(&self, at_ms: InstantMs) -> i64 {
        second_of(at_ms) + self.zone().offset(second_of(at_ms))
    }

    /// The same for a task that has run at this [`wall`](Self::wall) time. If new zone data brings that time again, it is an overlap.
    pub fn with_wall_done(mut self, wall: Option<i64>) -> Self {
        self.except.wall_done = wall;
        self
    }

    /// The same as [`Timetable::spread_of`].
    pub fn spread_of(&self, due_ms: InstantMs) -> u64 {
        pick(self.seed, due_ms, self.spread_ms)
    }

    /// The first due instant after a registration at `now_ms`, or the reason to refuse it.
    pub fn first(&self, now_ms: InstantMs) -> Result<InstantMs, Invalid> {
        match self.search(LONG_STEPS).next(now_ms, LAST_MS) {
            Ok(Some(due_ms)) => Ok(due_ms),
            Ok(None) => Err(Invalid::new(format!("timetable: is never due after {}", format_instant(now_ms)))),
            Err(Unfinished { reached_ms }) => Err(Invalid::new(format!(
                "timetable: is never due up to {}, and searching further costs too much; exclude less, or give it a start",
                format_instant(reached_ms)
            ))),
        }
    }

    /// The first due instant strictly after `after_ms`, within a millisecond; `None` if there is none any more.
    pub fn next_after(&self, after_ms: InstantMs) -> Result<Option<InstantMs>, Unfinished> {
        self.search(NEXT_STEPS).next(after_ms, LAST_MS)
    }

    /// The latest `n` due instants after `after_ms` and up to `until_ms`, ascending; fewer if exclusions use up the budget. The work grows
    /// with `n`, not with the number of instants in the range.
    pub fn latest(&self, after_ms: InstantMs, until_ms: InstantMs, n: usize) -> Vec<InstantMs> {
        let (mut search, mut found) = (self.search(steps_for(n)), Vec::new());
        let (mut end_ms, mut width_ms) = (until_ms.min(self.rules.end_ms), 1_024);
        // Windows from the end backwards, each searched forwards, and as wide as holds a handful of instants.
        while found.len() < n && end_ms > after_ms {
            let start_ms = end_ms.saturating_sub(width_ms).max(after_ms);
            let window: Vec<_> = search.instants(start_ms, end_ms).take(WINDOW_MAX).collect();
            if search.steps_left <= 0 {
                break;
            }
            if window.len() == WINDOW_MAX {
                width_ms = (end_ms - start_ms) / 2;
                continue;
            }
            if window.len() < WINDOW_MAX / 4 {
                width_ms = width_ms.saturating_mul(2);
            }
            found.extend(window.into_iter().rev());
            end_ms = start_ms;
        }
        found.truncate(n);
        found.reverse();
        found
    }

    /// The number of due instants after `after_ms` and up to `until_ms`. Cron lines and a lone interval are counted a day or more at a
    /// time, so one call covers years of them; other instants are counted one by one.
    pub fn count(&self, after_ms: InstantMs, until_ms: InstantMs) -> Counted {
        let (mut search, mut count, mut at_ms) = (self.search(LONG_STEPS), 0, after_ms);
        loop {
            match search.next(at_ms, until_ms) {
                Ok(Some(due_ms)) => {
                    let (following, last_ms) = search.count_following(due_ms, until_ms);
                    count += 1 + following;
                    at_ms = last_ms;
                }
                Ok(None) => return Counted { count, reached_ms: until_ms },
                Err(Unfinished { reached_ms }) => return Counted { count, reached_ms },
            }
        }
    }

    /// The shortest distance within an interval, a line's day or the explicit instants to come, or among the next 16 instants of all
    /// together, excluded or not.
    pub fn interval_min_ms(&self, after_ms: InstantMs) -> Option<u64> {
        let mut search = Search::new(&self.rules, &NO_EXCLUSIONS, NEXT_STEPS);
        let next: Vec<_> = search.instants(after_ms, LAST_MS).take(16).collect();
        let Rules { patterns, intervals, instants, .. } = &*self.rules;
        let explicit = &instants[instants.partition_point(|at_ms| *at_ms <= after_ms)..];
        let distances = next.windows(2).chain(explicit.windows(2)).map(|pair| pair[1] - pair[0]);
        distances
            .filter(|distance_ms| *distance_ms > 0)
            .chain(intervals.iter().map(|(interval_ms, _)| *interval_ms))
            .chain(patterns.iter().filter_map(Pattern::step_ms))
            .min()
    }

    /// The next `count` due instants after `after_ms`, and among them the first `count` that are excluded; fewer if the timetable ends or
    /// the budget is used up.
    pub fn preview(&self, after_ms: InstantMs, count: usize) -> Vec<Previewed> {
        let mut search = self.search(steps_for(count));
        let mut all: Vec<_> = search.instants(after_ms, LAST_MS).take(count).map(|due_ms| (due_ms, None)).collect();
        let until_ms = all.last().filter(|_| all.len() == count).map_or(LAST_MS, |(due_ms, _)| *due_ms);
        let mut named = Search::new(&self.rules, &NO_EXCLUSIONS, steps_for(count));
        let named = named.instants(after_ms, until_ms).take(count.saturating_mul(2));
        all.extend(named.map(|at_ms| (at_ms, search.excluded_by(at_ms))).filter(|(_, by)| by.is_some()).take(count));
        all.sort_unstable();

        let mut offset = self.zone().offset(second_of(after_ms));
        let marked = |(due_ms, excluded_by)| {
            let (second, stretch) = (second_of(due_ms), search.stretch(second_of(due_ms)));
            let offset_before = std::mem::replace(&mut offset, stretch.offset);
            let dst = if search.is_shifted(due_ms) {
                Some(Dst::Shifted)
            } else if second < stretch.repeats_until() {
                Some(Dst::Second)
            } else if second + offset >= stretch.end + self.zone().offset(stretch.end) {
                Some(Dst::First)
            } else {
                (offset != offset_before).then_some(Dst::OffsetChanged)
            };
            Previewed { due_ms, spread_ms: self.spread_of(due_ms), dst, excluded_by }
        };
        all.into_iter().map(marked).collect()
    }
}
