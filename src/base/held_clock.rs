//! The clock of a node that does not trust the time at which it started.
//!
//! A held clock continues from the time of the node's last run. That time is not ahead of the true
//! time, so nothing expires early and no future timestamp is stored. It is behind by an unknown
//! amount, so the node pauses delivery and rejects new work, whose delays would end too soon.
//! Releasing the clock steps it forward to the system clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use boomerang_core::InstantMs;

use crate::clock::{AHEAD_US_MAX, Clock, SystemClock};

/// How an operator ends the hold.
pub const HELD_CLOCK_ADVICE: &str = "If the system clock is wrong, correct it and restart the \
                                     node. If it is right, run 'boomtool cluster resume'.";

pub struct HeldClock {
    system: Arc<SystemClock>,
    /// How far this clock is behind `system`. 0 once it is released.
    behind_us: AtomicU64,
}

impl HeldClock {
    pub fn new(system: Arc<SystemClock>, start_ms: InstantMs) -> Self {
        let behind_us = system.now_us().saturating_sub(start_ms.saturating_mul(1000));
        Self { system, behind_us: AtomicU64::new(behind_us) }
    }

    fn behind_us(&self) -> u64 {
        self.behind_us.load(Ordering::SeqCst)
    }

    /// Whether the wall clock was set back since the node started. The system clock follows that
    /// only slowly, so a release would adopt the time from before the correction.
    pub fn was_wall_set_back(&self) -> bool {
        self.system.sync_with_wall() < -AHEAD_US_MAX
    }

    pub fn release(&self) {
        if self.behind_us.swap(0, Ordering::SeqCst) > 0 {
            tracing::info!("system clock accepted");
        }
    }
}

impl Clock for HeldClock {
    fn now_us(&self) -> u64 {
        self.system.now_us() - self.behind_us()
    }

    /// Not held, so that a credential that may have expired is rejected.
    fn real_ms(&self) -> InstantMs {
        self.system.now_ms()
    }

    fn as_held(&self) -> Option<&HeldClock> {
        (self.behind_us() > 0).then_some(self)
    }

    fn wall_ahead_us(&self) -> i64 {
        self.system.wall_ahead_us() + self.behind_us().cast_signed()
    }

    /// Nodes that have joined since the start can confirm the time in the operator's place.
    fn confirm_wall(&self, ahead_us: i64) {
        self.system.confirm_wall(ahead_us - self.behind_us().cast_signed());
        if self.as_held().is_some() && !self.was_wall_set_back() {
            self.release();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: u64 = 365 * 86_400_000;

    #[test]
    fn peers_release_the_clock_unless_the_wall_clock_was_set_back() {
        for is_set_back in [false, true] {
            let temp = tempfile::tempdir().unwrap();
            let file = temp.path().join("clock");
            std::fs::write(&file, format!("{} 0", YEAR_MS * 1000)).unwrap();
            let system = Arc::new(SystemClock::skewed_by(&file));
            let start_ms = system.now_ms() - YEAR_MS;
            let clock = HeldClock::new(system, start_ms);
            assert!((start_ms..start_ms + YEAR_MS / 2).contains(&clock.now_ms()));
            assert!(clock.real_ms() >= start_ms + YEAR_MS);

            if is_set_back {
                std::fs::write(&file, "0 0").unwrap();
            }
            clock.confirm_wall(clock.wall_ahead_us());
            assert_eq!(clock.as_held().is_some(), is_set_back);
            assert_eq!(clock.now_ms() < start_ms + YEAR_MS, is_set_back);
        }
    }
}
