//! The cron expression parser. `docs/reference/schedules.md` describes the syntax.
//!
//! Each field becomes a bit set of its values. A *hashed* item (`H`, `H(1-5)`, `1~5`) stands for
//! one value of its range, which `seed` selects.

use super::calendar::{LAST_MS, Month};
use super::hash::pick;
use super::pattern::{ALL_60, ALL_WEEKDAYS, Pattern};
use crate::Invalid;
use crate::time_format::parse_duration;

const LINE_BYTES_MAX: usize = 512;
/// The day of week after Saturday, which means the same as 0.
const TRAILING_SUNDAY: u32 = 7;

pub(super) const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
pub(super) const WEEKDAYS: [&str; 7] =
    ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// A parsed cron expression.
pub(super) enum Expression {
    Pattern(Pattern),
    /// `@every`, in milliseconds.
    Every(u64),
}

/// Splits an expression into its optional `CRON_TZ=` or `TZ=` zone and the remainder.
pub(super) fn split_zone(line: &str) -> (Option<&str>, &str) {
    let line = line.trim();
    let Some(rest) = line.strip_prefix("CRON_TZ=").or_else(|| line.strip_prefix("TZ=")) else {
        return (None, line);
    };
    let (zone, rest) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    (Some(zone), rest)
}

/// Parses an entry of a timetable's `cron` list.
pub(super) fn expression(text: &str, seed: u64) -> Result<Expression, Invalid> {
    parse_expression(text, seed)
        .map_err(|reason| Invalid::new("cron", format!("'{text:.80}': {reason}")))
}

/// Parses an entry of a timetable's `except_cron` list. A five-field expression covers whole
/// minutes.
pub(super) fn exclusion(text: &str, seed: u64) -> Result<Pattern, Invalid> {
    let reason = match parse_expression(text, seed) {
        Ok(Expression::Pattern(pattern)) if pattern.has_seconds => return Ok(pattern),
        Ok(Expression::Pattern(pattern)) => return Ok(Pattern { seconds: ALL_60, ..pattern }),
        Ok(Expression::Every(_)) => "an @every interval cannot be used as an exclusion".to_owned(),
        Err(reason) => reason,
    };
    Err(Invalid::new("except_cron", format!("'{text:.80}': {reason}")))
}

fn parse_expression(text: &str, seed: u64) -> Result<Expression, String> {
    if text.len() > LINE_BYTES_MAX {
        return Err(format!("has {} bytes, the limit is {LINE_BYTES_MAX}", text.len()));
    }
    let text = split_zone(text).1;
    let upper = text.to_ascii_uppercase();
    let words: Vec<&str> = upper.split_whitespace().collect();
    let fields = match words[..] {
        ["@YEARLY" | "@ANNUALLY"] => ["0", "0", "0", "1", "1", "*"],
        ["@MONTHLY"] => ["0", "0", "0", "1", "*", "*"],
        ["@WEEKLY"] => ["0", "0", "0", "*", "*", "0"],
        ["@DAILY" | "@MIDNIGHT"] => ["0", "0", "0", "*", "*", "*"],
        ["@HOURLY"] => ["0", "0", "*", "*", "*", "*"],
        ["@MINUTELY"] => ["0", "*", "*", "*", "*", "*"],
        // Parse the original text, not the uppercased copy: units are case-sensitive, and `1M` must
        // not be accepted as a minute.
        ["@EVERY", _] => {
            return match parse_duration(&text.trim_start()["@every".len()..])?.as_millis() as u64 {
                interval_ms @ 1..=LAST_MS => Ok(Expression::Every(interval_ms)),
                _ => Err("the interval must be from 1ms to 8,000 years".to_owned()),
            };
        }
        [word, ..] if word.starts_with('@') => {
            return Err("is not one of @yearly, @monthly, @weekly, @daily, @hourly, @minutely or \
                        '@every 1h30m'"
                .to_owned());
        }
        [minute, hour, day, month, weekday] => ["0", minute, hour, day, month, weekday],
        [second, minute, hour, day, month, weekday] => [second, minute, hour, day, month, weekday],
        _ => {
            let fields = "minute, hour, day of month, month, day of week";
            return Err(format!(
                "has {} fields; expected five ({fields}), or six with seconds first",
                words.len()
            ));
        }
    };
    Ok(Expression::Pattern(Pattern { has_seconds: words.len() == 6, ..pattern(fields, seed)? }))
}

fn pattern(
    [second, minute, hour, day, month, weekday]: [&str; 6],
    seed: u64,
) -> Result<Pattern, String> {
    let [day, weekday] = [day, weekday].map(|field| if field == "?" { "*" } else { field });
    let mut pattern = Pattern {
        seconds: SECOND.list(second, seed)?,
        minutes: MINUTE.list(minute, seed)?,
        hours: HOUR.list(hour, seed)?,
        months: MONTH.list(month, seed)?,
        needs_both_days: day.starts_with('*') || weekday.starts_with('*'),
        is_interval: [second, minute, hour].iter().any(|field| field.contains(['*', '/'])),
        ..Pattern::default()
    };
    day.split(',').try_for_each(|item| add_day(&mut pattern, item, seed))?;
    weekday.split(',').try_for_each(|item| add_weekday(&mut pattern, item, seed))?;
    // Reject an expression that matches no day. Validity must not depend on the seed, so skip the
    // check if the day or month is hashed (`H`, `~`). If such an expression never matches, the
    // search for its first due time fails instead.
    let is_hashed = day
        .split(',')
        .chain(month.split(','))
        .any(|item| item.starts_with('H') || item.contains('~'));
    if !is_hashed && Month::all().all(|month| pattern.days_in(month) == 0) {
        return Err(format!(
            "never matches: day of month '{day}' does not occur in month '{month}'"
        ) + if weekday == "*" { "" } else { " on that day of the week" });
    }
    Ok(pattern)
}

/// `L` is the month's last day, `L-3` three days before it, `15W` the workday nearest to the 15th.
fn add_day(pattern: &mut Pattern, item: &str, seed: u64) -> Result<(), String> {
    if item == "L" {
        pattern.days_before_last |= 1;
    } else if item == "LW" {
        pattern.last_workday = true;
    } else if let Some(days) = item.strip_prefix("L-") {
        pattern.days_before_last |= 1 << number("the days after 'L-'", days, 0, 30)?;
    } else if let Some(day) = item.strip_suffix('W') {
        pattern.workdays_near |= 1 << DAY.value(day)?;
    } else {
        pattern.days |= DAY.item(item, seed)?;
    }
    Ok(())
}

/// `5L` is the month's last Friday, and `5#2` its second.
fn add_weekday(pattern: &mut Pattern, item: &str, seed: u64) -> Result<(), String> {
    let set =
        |item| WEEKDAY.item(item, seed).map(|set| (set | (set >> TRAILING_SUNDAY)) & ALL_WEEKDAYS);
    let single = |text| WEEKDAY.value(text).map(|weekday| 1 << (weekday % 7));
    if item == "L" {
        pattern.weekdays |= set("SAT")?;
    } else if let Some(weekday) = item.strip_suffix("#L").or_else(|| item.strip_suffix('L')) {
        pattern.last_weekdays |= single(weekday)?;
    } else if let Some((weekday, nth)) = item.split_once('#') {
        pattern.nth_weekdays[number("the week after '#'", nth, 1, 5)? as usize - 1] |=
            single(weekday)?;
    } else {
        pattern.weekdays |= set(item)?;
    }
    Ok(())
}

fn number(label: &str, text: &str, min: u32, max: u32) -> Result<u32, String> {
    let number =
        text.parse().ok().filter(|number| !text.starts_with('+') && (min..=max).contains(number));
    number.ok_or_else(|| format!("{label} must be from {min} to {max}, not '{text}'"))
}

struct Field {
    name: &'static str,
    /// Mixed into the hash, so that `H` picks an independent value in each field.
    index: u64,
    min: u32,
    max: u32,
    /// Names of the values, starting at `min`.
    names: &'static [&'static str],
}

const SECOND: Field = Field { name: "the second", index: 1, min: 0, max: 59, names: &[] };
const MINUTE: Field = Field { name: "the minute", index: 2, min: 0, max: 59, names: &[] };
const HOUR: Field = Field { name: "the hour", index: 3, min: 0, max: 23, names: &[] };
const DAY: Field = Field { name: "the day of month", index: 4, min: 1, max: 31, names: &[] };
const MONTH: Field = Field { name: "the month", index: 5, min: 1, max: 12, names: &MONTHS };
const WEEKDAY: Field =
    Field { name: "the day of week", index: 6, min: 0, max: 6, names: &WEEKDAYS };

impl Field {
    fn list(&self, text: &str, seed: u64) -> Result<u64, String> {
        text.split(',').try_fold(0, |set, item| Ok(set | self.item(item, seed)?))
    }

    /// Parses a value, range, wildcard or hash, with an optional step, into a bit set.
    fn item(&self, item: &str, seed: u64) -> Result<u64, String> {
        let (range, step) = match item.split_once('/') {
            Some((range, step)) => {
                (range, Some(number("a step", step, 1, self.max - self.min + 1)?))
            }
            None => (item, None),
        };
        let in_brackets = || range.strip_prefix("H(")?.strip_suffix(')')?.split_once('-');
        let hash_range = if range == "H" {
            Some(("", ""))
        } else {
            in_brackets().or_else(|| range.split_once('~'))
        };
        let (first, last) = if let Some((first, last)) = hash_range {
            let first = if first.is_empty() { self.min } else { self.value(first)? };
            // A hashed day of month with no upper bound or step is at most 28, so that the chosen
            // day exists in every month.
            let open_end = if self.index == DAY.index && step.is_none() { 28 } else { self.max };
            let last =
                if last.is_empty() { open_end.max(first) } else { self.range_end(first, last)? };
            let choices = (last - first + 1).min(step.unwrap_or(u32::MAX));
            let chosen = first + pick(seed, self.index, choices.into()) as u32;
            (chosen, if step.is_some() { last } else { chosen })
        } else if range == "*" {
            (self.min, self.max)
        } else if let Some((first, last)) = range.split_once('-') {
            let first = self.value(first)?;
            (first, self.range_end(first, last)?)
        } else {
            let first = self.value(range)?;
            (first, if step.is_some() { self.max.max(first) } else { first })
        };
        Ok((first..=last)
            .step_by(step.unwrap_or(1) as usize)
            .fold(0, |set, value| set | (1 << value)))
    }

    /// Parses the end of a range that starts at `first`.
    fn range_end(&self, first: u32, text: &str) -> Result<u32, String> {
        match self.value(text)? {
            last if last >= first => Ok(last),
            0 if self.index == WEEKDAY.index => Ok(TRAILING_SUNDAY),
            last => Err(format!(
                "{} range is reversed ({first} to {last}); split it into two ranges",
                self.name
            )),
        }
    }

    fn value(&self, text: &str) -> Result<u32, String> {
        let is_named =
            |name: &&str| name.eq_ignore_ascii_case(text) || name[..3].eq_ignore_ascii_case(text);
        match self.names.iter().position(is_named) {
            Some(position) => Ok(self.min + position as u32),
            None => number(
                self.name,
                text,
                self.min,
                if self.index == WEEKDAY.index { TRAILING_SUNDAY } else { self.max },
            ),
        }
    }
}
