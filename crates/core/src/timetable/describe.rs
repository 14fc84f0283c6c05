//! English descriptions of cron expressions and timetables. They are generated from the parsed bit
//! sets, so they describe the actual behavior even if the author intended something else.

use super::definition::{Every, Timetable};
use super::parse::{self, Expression, MONTHS, WEEKDAYS};
use super::pattern::{ALL_60, ALL_DAYS, ALL_HOURS, ALL_MONTHS, ALL_WEEKDAYS, Pattern, has, values};
use crate::Invalid;
use crate::time_format::{format_duration, format_instant};

/// Maximum number of times of day, or explicit times, to list individually.
const LISTED_MAX: u32 = 6;

/// Describes a cron expression, as in `at 09:00 on Monday to Friday`. `seed` determines the values
/// of the hashed fields `H` and `~`.
pub fn explain(line: &str, seed: u64) -> Result<String, Invalid> {
    let zone = parse::split_zone(line).0.map(|zone| format!(" ({zone})")).unwrap_or_default();
    Ok(describe_expression(line, seed)? + &zone)
}

impl Timetable {
    /// Describes in English when the timetable is due.
    pub fn explain(&self, seed: u64) -> Result<String, Invalid> {
        let mut due_phrases = self
            .cron
            .iter()
            .map(|line| describe_expression(line, seed))
            .collect::<Result<Vec<_>, _>>()?;
        due_phrases.extend(self.every.iter().copied().map(describe_interval));
        match self.at_ms.len() {
            0 => {}
            total if total > LISTED_MAX as usize => {
                due_phrases.push(format!("at {total} explicit times"))
            }
            _ => due_phrases.push(format!(
                "at {}",
                join_with_and(self.at_ms.iter().copied().map(format_instant))
            )),
        }
        let mut text = due_phrases.join(", and ");
        if !(self.cron.is_empty() && self.except_cron.is_empty() && self.except_dates.is_empty()) {
            text += &format!(" ({})", self.zone_name());
        }
        let mut parts = vec![text];
        for line in &self.except_cron {
            parts.push(format!("except {}", describe_expression(line, seed)?));
        }
        parts.extend(
            self.except_dates.iter().map(|name| format!("except on the dates of '{name}'")),
        );
        parts.extend(
            self.except_schedules.iter().map(|name| format!("except when '{name}' is due")),
        );
        parts.extend(self.start_ms.map(|at_ms| format!("from {}", format_instant(at_ms))));
        parts.extend(self.end_ms.map(|at_ms| format!("until {}", format_instant(at_ms))));
        parts.extend(
            self.count.map(
                |count| {
                    if count == 1 { "once".to_owned() } else { format!("{count} times") }
                },
            ),
        );
        parts.extend(
            (self.spread_ms > 0)
                .then(|| format!("each up to {} later", format_duration(self.spread_ms))),
        );
        Ok(parts.join("; "))
    }
}

fn describe_expression(line: &str, seed: u64) -> Result<String, Invalid> {
    Ok(match parse::expression(line, seed)? {
        Expression::Every(interval_ms) => describe_interval(Every { interval_ms, phase_ms: None }),
        Expression::Pattern(pattern) => {
            let every_day = || (!pattern.is_interval).then(|| "every day".to_owned());
            let months = (pattern.months != ALL_MONTHS).then(|| {
                format!(
                    "in {}",
                    join_with_and(format_ranges(pattern.months, |month| MONTHS
                        [month as usize - 1]
                        .to_owned()))
                )
            });
            let parts = [
                Some(describe_times(&pattern)),
                describe_days(&pattern).or_else(every_day),
                months,
            ];
            parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
        }
    })
}

fn describe_interval(Every { interval_ms, phase_ms }: Every) -> String {
    let phase = phase_ms.map(|phase_ms| format!(" with a phase of {}", format_duration(phase_ms)));
    format!("every {}{}", format_duration(interval_ms), phase.unwrap_or_default())
}

fn describe_times(&Pattern { seconds, minutes, hours, .. }: &Pattern) -> String {
    if seconds.count_ones() == 1 && minutes.count_ones() * hours.count_ones() <= LISTED_MAX {
        let second =
            &if seconds == 1 { String::new() } else { format!(":{:02}", seconds.trailing_zeros()) };
        let in_hour =
            |hour| values(minutes).map(move |minute| format!("{hour:02}:{minute:02}{second}"));
        return format!("at {}", join_with_and(values(hours).flat_map(in_hour)));
    }
    let fields =
        [("second", seconds, ALL_60), ("minute", minutes, ALL_60), ("hour", hours, ALL_HOURS)];
    let mut text = String::new();
    let mut previous_is_evenly_spaced = false;
    for (unit, set, all) in fields.into_iter().skip(usize::from(seconds == 1)) {
        let step = (set >> 1).trailing_zeros() + 1;
        let is_evenly_spaced = values(set).eq(values(all).step_by(step as usize))
            && all.count_ones().is_multiple_of(step);
        text += &match (text.is_empty(), set == all) {
            (true, true) => format!("every {unit}"),
            (true, false) if is_evenly_spaced => format!("every {step} {unit}s"),
            (true, false) => format!("at {}", format_values(unit, set)),
            (false, true) if previous_is_evenly_spaced => continue,
            (false, true) => format!(" of every {unit}"),
            (false, false) => format!(" of {}", format_values(unit, set)),
        };
        previous_is_evenly_spaced = is_evenly_spaced;
    }
    text
}

/// Returns `None` if the pattern matches every day.
fn describe_days(pattern: &Pattern) -> Option<String> {
    let mut numbers =
        Vec::from_iter((pattern.days != 0).then(|| format_values("day", pattern.days)));
    numbers.extend(
        values(pattern.workdays_near).map(|day| format!("the weekday nearest to day {day}")),
    );
    numbers.extend(values(pattern.days_before_last).map(|days| match days {
        0 => "the last day".to_owned(),
        1 => "the day before the last day".to_owned(),
        days => format!("the day {days} days before the last day"),
    }));
    numbers.extend(pattern.last_workday.then(|| "the last weekday".to_owned()));

    let name = |weekday: u32| WEEKDAYS[weekday as usize % 7].to_owned();
    // List Sunday last.
    let mut weekdays = format_ranges((pattern.weekdays & !1) | ((pattern.weekdays & 1) << 7), name);
    let sets = pattern.nth_weekdays.into_iter().chain([pattern.last_weekdays]);
    for (set, nth) in sets.zip(["first", "second", "third", "fourth", "fifth", "last"]) {
        weekdays
            .extend(values(set).map(|weekday| format!("the {nth} {} of the month", name(weekday))));
    }

    let numbers = join_with_and(numbers);
    let weekdays = join_with_and(weekdays);
    match (pattern.days == ALL_DAYS, pattern.weekdays == ALL_WEEKDAYS, pattern.needs_both_days) {
        (false, false, true) => Some(format!("on {numbers} of the month, but only on {weekdays}")),
        (false, false, false) => Some(format!("on {numbers} of the month and also on {weekdays}")),
        (false, true, true) => Some(format!("on {numbers} of the month")),
        (true, false, true) => Some(format!("on {weekdays}")),
        _ => None,
    }
}

fn format_values(unit: &str, set: u64) -> String {
    let plural = if set.count_ones() > 1 { "s" } else { "" };
    format!("{unit}{plural} {}", join_with_and(format_ranges(set, |value| value.to_string())))
}

/// Formats the members of a set, collapsing three or more consecutive values into a range.
fn format_ranges(set: u64, name: impl Fn(u32) -> String) -> Vec<String> {
    let format_range = |first: u32| match (set >> first).trailing_ones() {
        length @ ..3 => (first..first + length).map(&name).collect(),
        length => vec![format!("{} to {}", name(first), name(first + length - 1))],
    };
    values(set).filter(|value| !has(set << 1, *value)).flat_map(format_range).collect()
}

fn join_with_and(items: impl IntoIterator<Item = String>) -> String {
    let mut items = Vec::from_iter(items);
    let last = items.pop().unwrap_or_default();
    if items.is_empty() { last } else { format!("{} and {last}", items.join(", ")) }
}
