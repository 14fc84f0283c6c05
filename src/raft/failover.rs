//! The `--failover-timeout` setting, and the timeouts that are derived from it.

use std::time::Duration;

/// The shortest leader lease that a node can be configured with, and the default. It is what a
/// follower promises by acknowledging an append, heartbeat or snapshot. See [`crate::lease`].
pub const LEASE_MIN: Duration = Duration::from_millis(450);

/// How long a follower waits for a silent leader. The nodes of a cluster may disagree on it.
///
/// Constants that depend on it state their value for the default, and are passed through
/// [`FailoverTimeout::scale`] or [`FailoverTimeout::extend`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailoverTimeout(Duration);

impl Default for FailoverTimeout {
    fn default() -> Self {
        Self(LEASE_MIN)
    }
}

impl FailoverTimeout {
    /// Panics if `timeout` is less than [`LEASE_MIN`], because leases would then be unsafe.
    pub fn new(timeout: Duration) -> Self {
        assert!(timeout >= LEASE_MIN, "a failover timeout is at least {LEASE_MIN:?}");
        Self(timeout)
    }

    /// The duration of the lease grants that this node makes.
    pub fn lease(self) -> Duration {
        self.0
    }

    pub fn lease_ms(self) -> u32 {
        u32::try_from(self.0.as_millis()).unwrap_or(u32::MAX)
    }

    pub fn heartbeat_interval(self) -> Duration {
        self.0 / 3
    }

    /// Lengthens `default` in proportion to the lease. For durations that are a part of a lease.
    pub fn scale(self, default: Duration) -> Duration {
        default * self.lease_ms() / Self::default().lease_ms()
    }

    /// Lengthens `default` by as much as the lease is longer than its default. For timeouts that
    /// must outlast a lease or a few round trips. It preserves the differences between them.
    pub fn extend(self, default: Duration) -> Duration {
        default + (self.0 - LEASE_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_follow_the_setting() {
        let millis = Duration::from_millis;
        for (failover, expected_ms) in [
            (FailoverTimeout::default(), [450, 150, 140, 3_000]),
            (FailoverTimeout::new(millis(1_800)), [1_800, 600, 560, 4_350]),
        ] {
            let derived = [
                failover.lease(),
                failover.heartbeat_interval(),
                failover.scale(millis(140)),
                failover.extend(millis(3_000)),
            ];
            assert_eq!(derived, expected_ms.map(millis));
        }
    }
}
