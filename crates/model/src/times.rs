//! Durations and timestamps: strings in requests and responses. A timestamp in a request may also
//! be a number of milliseconds.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use boomerang_core::InstantMs;
use boomerang_core::time_format::{format_duration, format_instant, parse_duration, parse_instant};
use serde::de::{Deserializer, Error, Unexpected, Visitor};
use serde::{Deserialize, Serialize, Serializer};

/// A duration in milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Span(pub u64);

/// A timestamp in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Instant(pub InstantMs);

impl Span {
    /// Converts a protobuf duration field, where 0 means unset.
    pub fn unless_zero(ms: u64) -> Option<Self> {
        (ms > 0).then_some(Self(ms))
    }
}

impl Instant {
    /// Converts a protobuf timestamp field, where 0 means unset.
    pub fn unless_zero(ms: InstantMs) -> Option<Self> {
        (ms > 0).then_some(Self(ms))
    }
}

/// Rounds up to whole milliseconds, so that nothing is due early. Saturates at [`MS_MAX`].
impl From<Duration> for Span {
    fn from(duration: Duration) -> Self {
        Self(duration.as_nanos().div_ceil(1_000_000).min(MS_MAX.into()) as u64)
    }
}

impl From<Span> for Duration {
    fn from(span: Span) -> Self {
        Duration::from_millis(span.0)
    }
}

/// Rounds like a [`Span`]. A time before 1970 becomes the Unix epoch.
impl From<SystemTime> for Instant {
    fn from(time: SystemTime) -> Self {
        Self(Span::from(time.duration_since(UNIX_EPOCH).unwrap_or_default()).0)
    }
}

impl From<Instant> for SystemTime {
    fn from(instant: Instant) -> Self {
        UNIX_EPOCH + Duration::from_millis(instant.0)
    }
}

/// Visitor that parses a string or a non-negative integer. In a query string, both arrive as
/// strings.
pub struct TextOrNumber<F> {
    pub expected: &'static str,
    pub read: F,
}

impl<F: Fn(&str) -> Result<u64, String>> Visitor<'_> for TextOrNumber<F> {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_u64<E: Error>(self, ms: u64) -> Result<u64, E> {
        self.visit_str(&ms.to_string())
    }

    fn visit_i64<E: Error>(self, ms: i64) -> Result<u64, E> {
        let ms = u64::try_from(ms).map_err(|_| E::invalid_value(Unexpected::Signed(ms), &self))?;
        self.visit_u64(ms)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        (self.read)(text).map_err(E::custom)
    }
}

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match u64::try_from(parse_duration(text)?.as_millis()) {
            Ok(ms @ ..=MS_MAX) => Ok(Self(ms)),
            _ => Err(format!("'{text}' extends beyond the year 9999")),
        }
    }
}

impl FromStr for Instant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_instant(text).map(Self)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format_duration(self.0))
    }
}

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format_instant(self.0))
    }
}

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let read = |text: &str| text.parse().map(|Span(ms)| ms);
        // A number reaches `parse_duration` too, whose error suggests a unit.
        let visitor = TextOrNumber { expected: "a duration like '1h30m' or '3 days'", read };
        deserializer.deserialize_any(visitor).map(Self)
    }
}

impl<'de> Deserialize<'de> for Instant {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let visitor = TextOrNumber {
            expected: "an RFC 3339 timestamp, or Unix milliseconds",
            read: parse_instant,
        };
        deserializer.deserialize_any(visitor).map(Self)
    }
}

impl Serialize for Span {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format_duration(self.0))
    }
}

impl Serialize for Instant {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format_instant(self.0.min(MS_MAX)))
    }
}

/// The latest time that RFC 3339 can represent.
pub const MS_MAX: u64 = 253_402_300_799_999;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        let span = |text: &str| {
            serde_json::from_str::<Span>(text).map(|span| span.0).map_err(|error| error.to_string())
        };
        assert_eq!([span("\"1h30m\""), span("\"1 hour\"")], [Ok(5_400_000), Ok(3_600_000)]);
        for bare in ["250", "\"250\""] {
            assert!(span(bare).unwrap_err().contains("write 250s"), "{bare}");
        }
        for invalid in ["-1", "1.5", "true", "\"\"", "\"9999999w\""] {
            assert!(span(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn timestamps_parse_from_strings_or_milliseconds() {
        let instant =
            |text: &str| serde_json::from_str::<Instant>(text).map(|instant| instant.0).ok();
        let new_year = 1_893_456_000_000;
        assert_eq!(instant("\"2030-01-01T00:00:00Z\""), Some(new_year));
        assert_eq!(instant("1893456000000"), Some(new_year));
        assert_eq!(instant("\"tomorrow\""), None);
        assert_eq!(
            serde_json::to_string(&(Span(5_400_000), Instant(new_year))).unwrap(),
            r#"["1h30m","2030-01-01T00:00:00.000Z"]"#
        );
    }
}
