//! Parses and formats durations (`1h30m`) and timestamps (RFC 3339 or Unix milliseconds).
//!
//! These functions never read the clock. They reject ambiguous input: a duration without a unit, or
//! Unix seconds where milliseconds are expected. Fractions of a millisecond round up, so that no
//! task fires early.

use std::time::Duration;

use jiff::civil::{DateTime, datetime};

use super::InstantMs;

/// The Unix epoch. It is a civil `DateTime` because the range of `jiff::Timestamp` ends before
/// [`UNIX_MS_MAX`].
const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

const SECOND_MS: u64 = 1000;
const DAY_MS: u64 = 24 * 3600 * SECOND_MS;

/// The names and the length of each unit. The first name is used for output. The largest unit is
/// first, which is also the required order within a duration.
const UNITS: [(&[&str], u64); 6] = [
    (&["w", "week", "weeks"], 7 * DAY_MS),
    (&["d", "day", "days"], DAY_MS),
    (&["h", "hour", "hours"], 3600 * SECOND_MS),
    (&["m", "min", "minute", "minutes"], 60 * SECOND_MS),
    (&["s", "sec", "second", "seconds"], SECOND_MS),
    (&["ms", "millisecond", "milliseconds"], 1),
];

/// The smallest number accepted as Unix milliseconds (March 1973). A smaller one is rejected,
/// because it is probably in seconds.
const UNIX_MS_MIN: u64 = 100_000_000_000;

/// The latest time that RFC 3339 can represent: 9999-12-31T23:59:59.999Z.
const UNIX_MS_MAX: u64 = 253_402_300_799_999;

/// Parses a duration such as `250ms`, `1h30m`, `3 days` or `1 hour 30 minutes`. Units must go from
/// largest to smallest, and each may appear once.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const HINT: &str = "write it like 250ms, 5s, 1h30m or 2d (units: w d h m s ms)";
    let mut rest = text.trim();
    if rest.is_empty() {
        return Err(format!("is empty; {HINT}"));
    }
    if rest.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("'{text}': {rest} has no unit; write {rest}s, {rest}ms or similar"));
    }
    let mut total_ms = 0u64;
    let mut first_allowed_unit = 0;
    while !rest.is_empty() {
        let digits_end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        let (digits, tail) = rest.split_at(digits_end);
        if digits.is_empty() {
            return Err(format!("'{text}': a number is missing before '{rest}'; {HINT}"));
        }
        let tail = tail.trim_start();
        let unit_end = tail.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        if unit.is_empty() {
            return Err(format!("'{text}': {digits} has no unit; {HINT}"));
        }
        let Some(unit_index) = UNITS.iter().position(|(names, _)| names.contains(&unit)) else {
            return Err(format!("'{text}': '{unit}' is not a unit; {HINT}"));
        };
        if unit_index < first_allowed_unit {
            return Err(format!(
                "'{text}': units must go from large to small and not repeat; {HINT}"
            ));
        }
        first_allowed_unit = unit_index + 1;
        let part_ms =
            digits.parse::<u64>().ok().and_then(|number| number.checked_mul(UNITS[unit_index].1));
        total_ms = part_ms
            .and_then(|part_ms| total_ms.checked_add(part_ms))
            .ok_or_else(|| format!("'{text}': duration is too long"))?;
        rest = tail.trim_start();
    }
    Ok(Duration::from_millis(total_ms))
}

/// A duration in milliseconds that is parsed and displayed with units, such as `1h30m`. Used for
/// command-line flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DurationMs(pub u64);

impl std::str::FromStr for DurationMs {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_duration(text).map(Self::from)
    }
}

impl std::fmt::Display for DurationMs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&format_duration(self.0))
    }
}

impl From<Duration> for DurationMs {
    fn from(duration: Duration) -> Self {
        Self(duration.as_millis().try_into().unwrap_or(u64::MAX))
    }
}

impl From<DurationMs> for Duration {
    fn from(duration: DurationMs) -> Self {
        Self::from_millis(duration.0)
    }
}

/// Parses an RFC 3339 timestamp with a UTC offset, or Unix milliseconds.
pub fn parse_instant(text: &str) -> Result<InstantMs, String> {
    const HINT: &str = "write it like 2030-01-31T08:00:00Z, 2030-01-31T08:00:00+02:00, or in \
                        milliseconds since 1970";
    let text = text.trim();
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return match text.parse() {
            Ok(ms @ UNIX_MS_MIN..=UNIX_MS_MAX) => Ok(ms),
            Ok(seconds) if seconds < UNIX_MS_MIN => {
                Err(format!("'{text}' looks like seconds; use milliseconds: {text}000"))
            }
            _ => Err(format!("'{text}' is beyond the year 9999; {HINT}")),
        };
    }
    parse_rfc3339(text).ok_or_else(|| format!("'{text}' is not a valid timestamp; {HINT}"))
}

/// Parses `YYYY-MM-DDThh:mm:ss[.fraction](Z|+hh:mm|-hh:mm)`. Returns `None` for any other format,
/// and for times before 1970.
///
/// The syntax is checked here because jiff's parser also accepts other ISO 8601 forms and leap
/// seconds, and rejects fractions of more than nine digits.
fn parse_rfc3339(text: &str) -> Option<InstantMs> {
    let bytes = text.as_bytes();
    let number = |from: usize, len: usize| -> Option<u64> {
        let digits = bytes.get(from..from + len)?;
        digits.iter().try_fold(0, |sum, byte| {
            byte.is_ascii_digit().then(|| sum * 10 + u64::from(byte - b'0'))
        })
    };
    let byte_is =
        |at: usize, choices: &[u8]| bytes.get(at).is_some_and(|byte| choices.contains(byte));
    if !(byte_is(4, b"-")
        && byte_is(7, b"-")
        && byte_is(10, b"Tt ")
        && byte_is(13, b":")
        && byte_is(16, b":"))
    {
        return None;
    }
    let field = |from: usize| number(from, 2).map(|value| value as i8);
    let local = DateTime::new(
        number(0, 4)? as i16,
        field(5)?,
        field(8)?,
        field(11)?,
        field(14)?,
        field(17)?,
        0,
    )
    .ok()?;
    let mut at = "YYYY-MM-DDThh:mm:ss".len();
    let mut fraction_ms = 0;
    if byte_is(at, b".") {
        let digits = bytes[at + 1..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        let ms_digits = digits.min(3);
        fraction_ms =
            number(at + 1, ms_digits).filter(|_| digits > 0)? * 10u64.pow(3 - ms_digits as u32);
        // Round up if any further digit is not 0.
        fraction_ms +=
            u64::from(bytes[at + 1 + ms_digits..at + 1 + digits].iter().any(|byte| *byte != b'0'));
        at += 1 + digits;
    }
    let offset_minutes = match bytes.get(at)? {
        b'Z' | b'z' if bytes.len() == at + 1 => 0,
        sign @ (b'+' | b'-') if bytes.len() == at + 6 && byte_is(at + 3, b":") => {
            let hours = number(at + 1, 2)?;
            let minutes = number(at + 4, 2)?;
            if hours > 23 || minutes > 59 {
                return None;
            }
            let offset = i64::try_from(hours * 60 + minutes).ok()?;
            if *sign == b'+' { offset } else { -offset }
        }
        _ => return None,
    };
    let ms =
        (local.duration_since(EPOCH).as_secs() - offset_minutes * 60) * 1000 + fraction_ms as i64;
    u64::try_from(ms).ok()
}

/// Formats a timestamp as `2030-01-31T08:00:00.000Z`, or as milliseconds if it is after the year
/// 9999.
pub fn format_instant(at_ms: InstantMs) -> String {
    if at_ms > UNIX_MS_MAX {
        return format!("{at_ms} ms");
    }
    format!("{:.3}Z", EPOCH + Duration::from_millis(at_ms))
}

/// Formats a duration in the syntax of [`parse_duration`], such as `1h30m`.
pub fn format_duration(duration_ms: u64) -> String {
    let mut text = String::new();
    let mut remaining_ms = duration_ms;
    // Weeks are accepted as input, but days are easier to read in output.
    for (names, unit_ms) in &UNITS[1..] {
        if remaining_ms >= *unit_ms {
            text.push_str(&format!("{}{}", remaining_ms / unit_ms, names[0]));
            remaining_ms %= unit_ms;
        }
    }
    if text.is_empty() { "0s".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_and_format() {
        for (text, ms) in [
            ("250ms", 250),
            ("0s", 0),
            ("5s", 5_000),
            ("1m", 60_000),
            ("1h30m", 5_400_000),
            ("2d", 172_800_000),
            ("1w", 604_800_000),
            ("1d2h3m4s5ms", 93_784_005),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
            if text != "1w" {
                assert_eq!(format_duration(ms), text);
            }
        }
    }

    #[test]
    fn units_can_be_spelled_out() {
        for (text, short) in [
            ("3 days", "3d"),
            ("90 seconds", "90s"),
            ("1 hour 30 minutes", "1h30m"),
            ("1week 2 d 5 min", "9d5m"),
            ("250 milliseconds", "250ms"),
        ] {
            assert_eq!(parse_duration(text).unwrap(), parse_duration(short).unwrap(), "{text}");
        }
    }

    #[test]
    fn invalid_duration_error_gives_the_cause() {
        for (text, expected) in [
            ("", "is empty"),
            ("30", "30 has no unit; write 30s"),
            ("s", "a number is missing"),
            ("-5s", "a number is missing"),
            ("1.5h", "1 has no unit"),
            ("5y", "'y' is not a unit"),
            ("3 months", "'months' is not a unit"),
            ("1 hour 30", "30 has no unit"),
            ("30m1h", "large to small"),
            ("1h1h", "large to small"),
            ("99999999999999999999s", "duration is too long"),
            ("99999999999999999w", "duration is too long"),
        ] {
            let error = parse_duration(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn timestamps_parse_from_rfc3339_or_milliseconds() {
        for (text, ms) in [
            ("2030-01-31T08:00:00Z", 1_896_076_800_000),
            ("2030-01-31T10:00:00+02:00", 1_896_076_800_000),
            ("2030-01-30 22:30:00-09:30", 1_896_076_800_000),
            ("2030-01-31t08:00:00.5z", 1_896_076_800_500),
            ("2030-01-31T08:00:00.0001Z", 1_896_076_800_001),
            ("2030-01-31T08:00:00.123000Z", 1_896_076_800_123),
            ("2024-02-29T00:00:00Z", 1_709_164_800_000),
            ("1970-01-01T00:00:00Z", 0),
            ("1896076800000", 1_896_076_800_000),
        ] {
            assert_eq!(parse_instant(text), Ok(ms), "{text}");
        }
    }

    #[test]
    fn invalid_timestamps_are_rejected() {
        for text in [
            "",
            "tomorrow",
            "2030-01-31",
            "2030-01-31T08:00:00",
            "2030-02-29T08:00:00Z",
            "2030-13-01T08:00:00Z",
            "2030-01-31T24:00:00Z",
            "2030-01-31T08:00:60Z",
            "2030-01-31T08:00:00.Z",
            "2030-01-31T08:00:00+0200",
            "2030-01-31T08:00:00Zx",
            "1969-12-31T23:59:59Z",
            "99999999999999999",
            "2030-01-31T08:00:0\u{e9}Z",
        ] {
            assert!(parse_instant(text).is_err(), "{text}");
        }
        assert!(parse_instant("1896076800").unwrap_err().contains("1896076800000"));
    }

    #[test]
    fn dates_survive_a_round_trip() {
        assert_eq!(format_instant(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(format_instant(UNIX_MS_MAX), "9999-12-31T23:59:59.999Z");
        assert_eq!(format_instant(u64::MAX), format!("{} ms", u64::MAX));
        // Every day of one 400-year Gregorian cycle.
        for day in 0..146_097 {
            let at_ms = day * DAY_MS + 45_296_789;
            assert_eq!(parse_rfc3339(&format_instant(at_ms)), Some(at_ms));
        }
    }
}
