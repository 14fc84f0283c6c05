//! The state that the shards of a node share. It is atomic, so a shard can change it while it holds
//! its own lock.

use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

use super::wakeup::DriverWakeup;
use crate::DispatchSettings;
use crate::activity::DispatchActivity;

/// Sums over the shards that this node leads, and the limits that apply to them together.
#[derive(Default)]
pub(super) struct NodeTotals {
    pub settings: DispatchSettings,
    /// Number of shards that this node leads.
    pub led: AtomicUsize,
    /// Number of those shards whose delivery is paused after a restore.
    pub paused: AtomicU32,
    /// Number of attempts that count against the in-flight limit.
    pub in_flight: AtomicUsize,
    /// See [`LeaderState::record_delay`](super::LeaderState::record_delay).
    pub behind_until_ms: AtomicU64,
    pub activity: DispatchActivity,
    pub wakeup: DriverWakeup,
}

impl NodeTotals {
    /// Each led shard gets an equal share of a limit, so that no shard can starve another.
    pub fn share_of(&self, limit: usize) -> usize {
        (limit / self.led.load(Ordering::Relaxed).max(1)).max(1)
    }

    /// How many more attempts may be in flight.
    pub fn free_capacity(&self) -> usize {
        self.settings.in_flight_max.saturating_sub(self.in_flight.load(Ordering::SeqCst))
    }

    /// Changes one shard's part of `in_flight`, and wakes the driver if that frees capacity that
    /// was exhausted.
    pub fn update_in_flight(&self, before: usize, after: usize) {
        if after > before {
            self.in_flight.fetch_add(after - before, Ordering::SeqCst);
        } else if after < before
            && self.in_flight.fetch_sub(before - after, Ordering::SeqCst)
                >= self.settings.in_flight_max
        {
            self.wakeup.wake_at(0);
        }
    }
}
