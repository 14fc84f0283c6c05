//! Compiles a timetable, which resolves its time zone and exclusions, and answers queries about its
//! due times. The *spread* is a pseudorandom delay that is added to each due time.

use std::sync::Arc;

use super::calendar::{Dates, LAST_MS};
use super::definition::{Every, Timetable};
use super::hash::pick;
use super::parse::{self, Expression};
use super::pattern::Pattern;
use super::search::{BudgetExhausted, Exclusions, NO_EXCLUSIONS, Rules, Search, second_of};
use super::zone::Zone;
use crate::time_format::format_instant;
use crate::{InstantMs, Invalid};

/// Step budget for finding the next due time. A step is roughly the cost of matching one cron
/// expression once. Using the whole budget takes less than a millisecond. It can run out only if
/// exclusions or DST gaps remove many matching times.
pub(super) const NEXT_STEPS: i64 = 20_000;
/// Step budget for the less frequent queries. Using all of it takes a few milliseconds.
const LONG_STEPS: i64 = 16 * NEXT_STEPS;
/// Additional step budget for each due time that a query returns.
const STEPS_PER_RESULT: i64 = 500;
/// [`CompiledTimetable::latest`] searches backward one time window at a time. This is the maximum
/// number of due times that it reads from one window.
const WINDOW_MAX: usize = 32;

/// The external inputs needed to compile a timetable.
#[derive(Debug, Clone)]
pub struct Context {
    /// The time zone named by [`Timetable::zone_name`].
    pub zone: Zone,
    /// The seed for hashed cron fields (`H`, `~`) and for the spread. See
    /// [`seed`](super::hash::seed).
    pub seed: u64,
    /// The creation time. An interval without a phase counts from this time, unless the
    /// timetable has a start time.
    pub created_ms: InstantMs,
    /// The excluded date lists, with their names.
    pub dates: Vec<(String, Dates)>,
    /// The excluded schedules, with their names. Their own exclusions are ignored, so there are no
    /// cycles.
    pub schedules: Vec<(String, CompiledTimetable)>,
}

impl Context {
    /// Creates a context with no excluded date lists or schedules.
    pub fn new(zone: Zone, seed: u64, created_ms: InstantMs) -> Self {
        Self { zone, seed, created_ms, dates: Vec::new(), schedules: Vec::new() }
    }
}

/// A timetable that is ready for queries. It yields the due times between its start and end, before
/// the spread is added. The caller must enforce [`Timetable::count`].
#[derive(Debug, Clone)]
pub struct CompiledTimetable {
    rules: Arc<Rules>,
    except: Exclusions,
    seed: u64,
    spread_ms: u64,
}

/// The exact number of due times in a range, or in a prefix of it if the step budget ran out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DueCount {
    /// Number of due times up to and including `reached_ms`.
    pub count: u64,
    /// The end of the range, or the time at which the budget ran out.
    pub reached_ms: InstantMs,
}

/// A due or excluded time in a preview.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreviewEntry {
    /// The time before the spread is added.
    pub due_ms: InstantMs,
    /// Milliseconds by which the spread delays the occurrence.
    pub spread_ms: u64,
    /// How a UTC offset change affects this time, if at all.
    pub dst: Option<Dst>,
    /// The exclusion that applies: `cron:`, `schedule:` or `dates:`, followed by the expression or
    /// name. `None` if the time is due.
    pub excluded_by: Option<String>,
}

/// How a UTC offset change, such as daylight saving time, affects a due time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dst {
    /// The clocks went forward and skipped the scheduled local time, so it was moved to the end of
    /// that gap.
    Shifted,
    /// The first instance of a local time that occurs twice.
    First,
    /// The second instance of a local time that occurs twice.
    Second,
    /// The UTC offset differs from that of the previous entry.
    OffsetChanged,
}

impl Timetable {
    /// Validates the timetable and prepares it for queries.
    pub fn compile(&self, context: &Context) -> Result<CompiledTimetable, Invalid> {
        self.check_bounds()?;
        let mut patterns = Vec::new();
        let mut every = self.every.clone();
        let mut explicit_times = self.at_ms.clone();
        for line in &self.cron {
            match parse::expression(line, context.seed)? {
                Expression::Pattern(pattern) => patterns.push(pattern),
                Expression::Every(interval_ms) => every.push(Every { interval_ms, phase_ms: None }),
            }
        }
        patterns.sort_by_key(|pattern| pattern.is_interval);
        explicit_times.sort_unstable();
        let anchor_ms = self.start_ms.unwrap_or(context.created_ms);
        let interval_and_phase = |every: &Every| {
            (every.interval_ms, every.phase_ms.unwrap_or(anchor_ms % every.interval_ms))
        };
        let rules = Rules {
            patterns,
            intervals: every.iter().map(interval_and_phase).collect(),
            explicit_times,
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
            schedules: context
                .schedules
                .iter()
                .map(|(name, schedule)| (name.clone(), schedule.rules.clone()))
                .collect(),
            last_wall_time: None,
        };
        Ok(CompiledTimetable {
            rules: Arc::new(rules),
            except,
            seed: context.seed,
            spread_ms: self.spread_ms,
        })
    }
}

fn steps_for(results: usize) -> i64 {
    LONG_STEPS + STEPS_PER_RESULT * results.min(1 << 20) as i64
}

impl CompiledTimetable {
    pub(super) fn search(&self, steps: i64) -> Search<'_> {
        Search::new(&self.rules, &self.except, steps)
    }

    /// The time zone of the cron expressions and date lists.
    pub fn zone(&self) -> &Zone {
        &self.rules.zone
    }

    /// The local time at `at_ms`, in seconds since 1970.
    pub fn wall_time(&self, at_ms: InstantMs) -> i64 {
        second_of(at_ms) + self.zone().offset(second_of(at_ms))
    }

    /// Sets the local time (see [`Self::wall_time`]) at which the task last ran. A time zone update
    /// can make that local time occur again. The repeat is then treated as a DST overlap, so by
    /// default a fixed time of day does not run twice.
    pub fn with_last_wall_time(mut self, wall: Option<i64>) -> Self {
        self.except.last_wall_time = wall;
        self
    }

    /// The delay that the spread adds to the occurrence due at `due_ms`, in milliseconds. It is
    /// deterministic and less than [`Timetable::spread_ms`].
    pub fn spread_of(&self, due_ms: InstantMs) -> u64 {
        pick(self.seed, due_ms, self.spread_ms)
    }

    /// The first due time of a task created at `now_ms`. Fails if there is none, or if the step
    /// budget runs out.
    pub fn first(&self, now_ms: InstantMs) -> Result<InstantMs, Invalid> {
        match self.search(LONG_STEPS).next(now_ms, LAST_MS) {
            Ok(Some(due_ms)) => Ok(due_ms),
            Ok(None) => Err(Invalid::new(
                "timetable",
                format!("the timetable is never due after {}", format_instant(now_ms)),
            )),
            Err(BudgetExhausted { reached_ms }) => Err(Invalid::new(
                "timetable",
                format!(
                    "the timetable is never due up to {}, where the search limit was reached; \
                     remove exclusions or set a start time",
                    format_instant(reached_ms)
                ),
            )),
        }
    }

    /// The first due time strictly after `after_ms`, or `None` if there are no more. Takes less
    /// than a millisecond.
    pub fn next_after(&self, after_ms: InstantMs) -> Result<Option<InstantMs>, BudgetExhausted> {
        self.search(NEXT_STEPS).next(after_ms, LAST_MS)
    }

    /// The last `n` due times after `after_ms` and up to `until_ms`, in ascending order. Returns
    /// fewer if exclusions exhaust the step budget. The cost grows with `n`, not with the number of
    /// due times in the range.
    pub fn latest(&self, after_ms: InstantMs, until_ms: InstantMs, n: usize) -> Vec<InstantMs> {
        let mut search = self.search(steps_for(n));
        let mut found = Vec::new();
        let mut end_ms = until_ms.min(self.rules.end_ms);
        let mut width_ms = 1_024;
        // Move a window backward from the end and search each window forward. Resize the window so
        // that it holds only a few due times.
        while found.len() < n && end_ms > after_ms {
            let start_ms = end_ms.saturating_sub(width_ms).max(after_ms);
            let window: Vec<_> = search.due_times(start_ms, end_ms).take(WINDOW_MAX).collect();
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

    /// Counts the due times after `after_ms` and up to `until_ms`. Cron expressions and a single
    /// interval are counted at least a day at a time, so one call can cover years. Other due times
    /// are counted one by one.
    pub fn count(&self, after_ms: InstantMs, until_ms: InstantMs) -> DueCount {
        let mut search = self.search(LONG_STEPS);
        let mut count = 0;
        let mut at_ms = after_ms;
        loop {
            match search.next(at_ms, until_ms) {
                Ok(Some(due_ms)) => {
                    let (following, last_ms) = search.count_following(due_ms, until_ms);
                    count += 1 + following;
                    at_ms = last_ms;
                }
                Ok(None) => return DueCount { count, reached_ms: until_ms },
                Err(BudgetExhausted { reached_ms }) => return DueCount { count, reached_ms },
            }
        }
    }

    /// Estimates the shortest time between occurrences, ignoring exclusions. The estimate is the
    /// smallest of: each fixed interval, each cron expression's shortest gap within a day, the gaps
    /// between future explicit times, and the gaps between the next 16 due times.
    pub fn interval_min_ms(&self, after_ms: InstantMs) -> Option<u64> {
        let mut search = Search::new(&self.rules, &NO_EXCLUSIONS, NEXT_STEPS);
        let next_times: Vec<_> = search.due_times(after_ms, LAST_MS).take(16).collect();
        let Rules { patterns, intervals, explicit_times, .. } = &*self.rules;
        let future_explicit_times =
            &explicit_times[explicit_times.partition_point(|at_ms| *at_ms <= after_ms)..];
        let distances = next_times
            .windows(2)
            .chain(future_explicit_times.windows(2))
            .map(|pair| pair[1] - pair[0]);
        distances
            .filter(|distance_ms| *distance_ms > 0)
            .chain(intervals.iter().map(|(interval_ms, _)| *interval_ms))
            .chain(patterns.iter().filter_map(Pattern::step_ms))
            .min()
    }

    /// Returns the next `count` due times after `after_ms`, merged with up to `count` excluded
    /// times from the same period. Returns fewer if the timetable ends or the step budget runs out.
    pub fn preview(&self, after_ms: InstantMs, count: usize) -> Vec<PreviewEntry> {
        let mut search = self.search(steps_for(count));
        let mut times: Vec<_> =
            search.due_times(after_ms, LAST_MS).take(count).map(|due_ms| (due_ms, None)).collect();
        // List excluded times up to the last due time, or to the end if fewer were found.
        let until_ms =
            times.last().filter(|_| times.len() == count).map_or(LAST_MS, |(due_ms, _)| *due_ms);
        let mut candidates = Search::new(&self.rules, &NO_EXCLUSIONS, steps_for(count));
        let candidates = candidates.due_times(after_ms, until_ms).take(count.saturating_mul(2));
        times.extend(
            candidates
                .map(|at_ms| (at_ms, search.excluded_by(at_ms)))
                .filter(|(_, exclusion)| exclusion.is_some())
                .take(count),
        );
        times.sort_unstable();

        let mut offset = self.zone().offset(second_of(after_ms));
        let to_entry = |(due_ms, excluded_by)| {
            let second = second_of(due_ms);
            let period = search.period_at(second);
            let offset_before = std::mem::replace(&mut offset, period.offset);
            // A local time is the first of two if the next period starts at or before it.
            let dst = if search.is_shifted(due_ms) {
                Some(Dst::Shifted)
            } else if second < period.repeats_until() {
                Some(Dst::Second)
            } else if second + offset >= period.end + self.zone().offset(period.end) {
                Some(Dst::First)
            } else {
                (offset != offset_before).then_some(Dst::OffsetChanged)
            };
            PreviewEntry { due_ms, spread_ms: self.spread_of(due_ms), dst, excluded_by }
        };
        times.into_iter().map(to_entry).collect()
    }
}
