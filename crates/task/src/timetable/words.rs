//! Cron lines and timetables in English. The words come from the bit sets, so they say what will happen rather than what was meant.

use super::definition::{Every, Timetable};
use super::parse::{self, Line, MONTHS, WEEKDAYS};
use super::pattern::{ALL_60, ALL_DAYS, ALL_HOURS, ALL_MONTHS, ALL_WEEKDAYS, Pattern, has, values};
use crate::Invalid;
use crate::when::{format_duration, format_instant};

/// Most times of day, or explicit instants, that are spelled out.
const LISTED_MAX: u32 = 6;

/// A cron line in words, like `at 09:00 on Monday to Friday`, with `H` and `~` resolved by `seed`.
pub fn explain(line: &str, seed: u64) -> Result<String, Invalid> {
    let zone = parse::split_zone(line).0.map(|zone| format!(" ({zone})")).unwrap_or_default();
    Ok(of_line(line, seed)? + &zone)
}

impl Timetable {
    /// When it is due, in words.
    pub fn explain(&self, seed: u64) -> Result<String, Invalid> {
        let mut due = self.cron.iter().map(|line| of_line(line, seed)).collect::<Result<Vec<_>, _>>()?;
        due.extend(self.every.iter().copied().map(of_interval));
        match self.at_ms.len() {
            0 => {}
            many if many > LISTED_MAX as usize => due.push(format!("at {many} given instants")),
            _ => due.push(format!("at {}", list(self.at_ms.iter().copied().map(format_instant)))),
        }
        let mut text = due.join(", and ");
        if !(self.cron.is_empty() && self.except_cron.is_empty() && self.except_dates.is_empty()) {
            text += &format!(" ({})", self.zone_name());
        }
        let mut parts = vec![text];
        for line in &self.except_cron {
            parts.push(format!("except {}", of_line(line, seed)?));
        }
        parts.extend(self.except_dates.iter().map(|name| format!("except on the dates of '{name}'")));
        parts.extend(self.except_schedules.iter().map(|name| format!("except when '{name}' is due")));
        parts.extend(self.start_ms.map(|at_ms| format!("from {}", format_instant(at_ms))));
        parts.extend(self.end_ms.map(|at_ms| format!("until {}", format_instant(at_ms))));
        parts.extend(self.count.map(|count| if count == 1 { "once".to_owned() } else { format!("{count} times") }));
        parts.extend((self.spread_ms > 0).then(|| format!("each up to {} later", format_duration(self.spread_ms))));
        Ok(parts.join("; "))
    }
}

fn of_line(line: &str, seed: u64) -> Result<String, Invalid> {
    Ok(match parse::line(line, seed)? {
        Line::Every(interval_ms) => of_interval(Every { interval_ms, phase_ms: None }),
        Line::Pattern(pattern) => {
            let every_day = || (!pattern.is_interval).then(|| "every day".to_owned());
            let months = (pattern.months != ALL_MONTHS)
                .then(|| format!("in {}", list(runs(pattern.months, |month| MONTHS[month as usize - 1].to_owned()))));
            let parts = [Some(times(&pattern)), days(&pattern).or_else(every_day), months];
            parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
        }
    })
}

fn of_interval(Every { interval_ms, phase_ms }: Every) -> String {
    let phase = phase_ms.map(|phase_ms| format!(" with a phase of {}", format_duration(phase_ms)));
    format!("every {}{}", format_duration(interval_ms), phase.unwrap_or_default())
}

fn times(&Pattern { seconds, minutes, hours, .. }: &Pattern) -> String {
    if seconds.count_ones() == 1 && minutes.count_ones() * hours.count_ones() <= LISTED_MAX {
        let second = &if seconds == 1 { String::new() } else { format!(":{:02}", seconds.trailing_zeros()) };
        let in_hour = |hour| values(minutes).map(move |minute| format!("{hour:02}:{minute:02}{second}"));
        return format!("at {}", list(values(hours).flat_map(in_hour)));
    }
    let fields = [("second", seconds, ALL_60), ("minute", minutes, ALL_60), ("hour", hours, ALL_HOURS)];
    let (mut text, mut repeats) = (String::new(), false);
    for (unit, set, all) in fields.into_iter().skip(usize::from(seconds == 1)) {
        let step = (set >> 1).trailing_zeros() + 1;
        let is_even = values(set).eq(values(all).step_by(step as usize)) && all.count_ones().is_multiple_of(step);
        text += &match (text.is_empty(), set == all) {
            (true, true) => format!("every {unit}"),
            (true, false) if is_even => format!("every {step} {unit}s"),
            (true, false) => format!("at {}", numbered(unit, set)),
            (false, true) if repeats => continue,
            (false, true) => format!(" of every {unit}"),
            (false, false) => format!(" of {}", numbered(unit, set)),
        };
        repeats = is_even;
    }
    text
}

/// `None` is every day.
fn days(pattern: &Pattern) -> Option<String> {
    let mut numbers = Vec::from_iter((pattern.days != 0).then(|| numbered("day", pattern.days)));
    numbers.extend(values(pattern.workdays_near).map(|day| format!("the weekday nearest to day {day}")));
    numbers.extend(values(pattern.days_before_last).map(|days| match days {
        0 => "the last day".to_owned(),
        1 => "the day before the last day".to_owned(),
        days => format!("the day {days} days before the last day"),
    }));
    numbers.extend(pattern.last_workday.then(|| "the last weekday".to_owned()));

    let name = |weekday: u32| WEEKDAYS[weekday as usize % 7].to_owned();
    // Sunday last.
    let mut weekdays = runs((pattern.weekdays & !1) | ((pattern.weekdays & 1) << 7), name);
    let sets = pattern.nth_weekdays.into_iter().chain([pattern.last_weekdays]);
    for (set, nth) in sets.zip(["first", "second", "third", "fourth", "fifth", "last"]) {
        weekdays.extend(values(set).map(|weekday| format!("the {nth} {} of the month", name(weekday))));
    }

    let (numbers, weekdays) = (list(numbers), list(weekdays));
    match (pattern.days == ALL_DAYS, pattern.weekdays == ALL_WEEKDAYS, pattern.needs_both_days) {
        (false, false, true) => Some(format!("on {numbers} of the month, but only on {weekdays}")),
        (false, false, false) => Some(format!("on {numbers} of the month and also on {weekdays}")),
        (false, true, true) => Some(format!("on {numbers} of the month")),
        (true, false, true) => Some(format!("on {weekdays}")),
        _ => None,
    }
}

fn numbered(unit: &str, set: u64) -> String {
    let plural = if set.count_ones() > 1 { "s" } else { "" };
    format!("{unit}{plural} {}", list(runs(set, |value| value.to_string())))
}

/// The values of a set, with three or more in a row as one range.
fn runs(set: u64, name: impl Fn(u32) -> String) -> Vec<String> {
    let run = |first: u32| match (set >> first).trailing_ones() {
        length @ ..3 => (first..first + length).map(&name).collect(),
        length => vec![format!("{} to {}", name(first), name(first + length - 1))],
    };
    values(set).filter(|value| !has(set << 1, *value)).flat_map(run).collect()
}

fn list(items: impl IntoIterator<Item = String>) -> String {
    let mut items = Vec::from_iter(items);
    let last = items.pop().unwrap_or_default();
    if items.is_empty() { last } else { format!("{} and {last}", items.join(", ")) }
}
