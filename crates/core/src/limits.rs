//! Limits on a single request. A request that exceeds one is rejected with an error that states the
//! limit.

use serde::{Deserialize, Serialize};

use super::{InstantMs, Invalid};

const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

/// Request limits of a node, or the effective limits of one client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum delay until a task is due, and maximum repeat interval, in milliseconds.
    pub delay_max_ms: u64,
    /// Maximum payload size in bytes.
    pub payload_bytes_max: usize,
    /// Minimum repeat interval in milliseconds.
    pub interval_min_ms: u64,
}

impl Default for Limits {
    fn default() -> Self {
        // The payload limit is half of the default maximum frame size.
        Self { delay_max_ms: 5 * YEAR_MS, payload_bytes_max: 512 * 1024, interval_min_ms: 100 }
    }
}

/// Per-client overrides of the node's [`Limits`]. `None` uses the node's value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientLimits {
    /// Maximum delay and repeat interval in milliseconds. Capped at the node's limit.
    pub delay_max_ms: Option<u64>,
    /// Maximum payload size in bytes. Capped at the node's limit.
    pub payload_bytes_max: Option<u64>,
    /// Minimum repeat interval in milliseconds. May be lower than the node's.
    pub interval_min_ms: Option<u64>,
}

impl Limits {
    /// Applies a client's overrides.
    pub fn for_client(&self, client: ClientLimits) -> Self {
        let payload =
            client.payload_bytes_max.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        Self {
            delay_max_ms: client
                .delay_max_ms
                .map_or(self.delay_max_ms, |limit| limit.min(self.delay_max_ms)),
            payload_bytes_max: payload
                .map_or(self.payload_bytes_max, |limit| limit.min(self.payload_bytes_max)),
            interval_min_ms: client.interval_min_ms.unwrap_or(self.interval_min_ms),
        }
    }

    /// Rejects a payload that is too large.
    pub fn check_payload(&self, bytes: usize) -> Result<(), Invalid> {
        if bytes > self.payload_bytes_max {
            return Err(Invalid::new(
                "payload",
                format!("{bytes} bytes, the limit is {} bytes", self.payload_bytes_max),
            ));
        }
        Ok(())
    }

    /// Rejects a delay that is too long.
    pub fn check_delay(&self, delay_ms: u64) -> Result<(), Invalid> {
        self.check_duration("delay_ms", delay_ms)
    }

    /// Rejects a repeat interval that is too long or too short. 0 means no repetition and is
    /// accepted.
    pub fn check_interval(&self, interval_ms: u64) -> Result<(), Invalid> {
        if interval_ms > 0 && interval_ms < self.interval_min_ms {
            let min_ms = self.interval_min_ms;
            return Err(Invalid::new(
                "repeat_interval_ms",
                format!("{interval_ms} ms, the minimum is {min_ms} ms"),
            ));
        }
        self.check_duration("repeat_interval_ms", interval_ms)
    }

    /// Rejects an absolute due time that is too far ahead. A time in the past is accepted.
    pub fn check_due(&self, due_ms: InstantMs, now_ms: InstantMs) -> Result<(), Invalid> {
        self.check_duration("due_ms", due_ms.saturating_sub(now_ms))
    }

    fn check_duration(&self, field: &str, duration_ms: u64) -> Result<(), Invalid> {
        if duration_ms > self.delay_max_ms {
            return Err(Invalid::new(
                field,
                format!(
                    "{duration_ms} ms ahead, the limit is {} ms ({} days)",
                    self.delay_max_ms,
                    self.delay_max_ms / (24 * 3600 * 1000)
                ),
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_field_and_limit() {
        let limits = Limits::default();
        assert!(limits.check_delay(limits.delay_max_ms).is_ok());
        let text = limits.check_delay(limits.delay_max_ms + 1).unwrap_err().to_string();
        assert!(text.starts_with("delay_ms") && text.contains("1825 days"), "{text}");
        assert!(limits.check_due(5, 1_000).is_ok(), "a due time in the past should be accepted");
        assert!(limits.check_due(u64::MAX, 0).is_err());
        assert!(limits.check_payload(limits.payload_bytes_max + 1).is_err());
        let client_limits = limits.for_client(ClientLimits {
            delay_max_ms: Some(10),
            payload_bytes_max: Some(u64::MAX),
            interval_min_ms: Some(5),
        });
        assert!(
            client_limits.check_delay(11).is_err()
                && client_limits.payload_bytes_max == limits.payload_bytes_max
        );
        assert!(
            client_limits.check_interval(5).is_ok() && client_limits.check_interval(4).is_err()
        );
        assert!(limits.check_interval(0).is_ok(), "0 means no repetition and should be accepted");
        let text = limits.check_interval(99).unwrap_err().to_string();
        assert_eq!(text, "repeat_interval_ms: 99 ms, the minimum is 100 ms");
    }
}
