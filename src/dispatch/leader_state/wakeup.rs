//! Puts the driver, which is a thread or a Tokio task, to sleep and wakes it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use boomerang_base::clock::Clock;
use boomerang_core::InstantMs;
use boomerang_core::locks::{Condvar, Mutex};
use tokio::sync::Notify;

/// No wake-up is lost, although no single lock covers the protocol. Code that needs to wake the
/// driver first updates the shard's state and then lowers `until_ms`. The driver first sets
/// `until_ms` to the maximum, then scans the shards, then lowers it to the earliest time that it
/// found. A change to a shard that was already scanned therefore still wakes the driver in time.
#[derive(Default)]
pub(super) struct DriverWakeup {
    until_ms: AtomicU64,
    stopped: AtomicBool,
    /// Held from the final check of `until_ms` and `stopped` until the thread blocks.
    sleep_lock: Mutex<()>,
    thread: Condvar,
    task: Notify,
}

impl DriverWakeup {
    pub fn begin_scan(&self) {
        self.until_ms.store(InstantMs::MAX, Ordering::SeqCst);
    }

    pub fn end_scan(&self, earliest_ms: InstantMs) {
        self.until_ms.fetch_min(earliest_ms, Ordering::SeqCst);
    }

    /// Ensures that the driver runs an iteration no later than `at_ms`.
    pub fn wake_at(&self, at_ms: InstantMs) {
        // Most calls change nothing. Load first to avoid writing to a cache line that all shards
        // share.
        if at_ms < self.until_ms.load(Ordering::SeqCst)
            && at_ms < self.until_ms.fetch_min(at_ms, Ordering::SeqCst)
        {
            self.notify();
        }
    }

    pub fn wake_now(&self) {
        self.until_ms.store(0, Ordering::SeqCst);
        self.notify();
    }

    /// Taking `sleep_lock` first ensures that the driver thread is not between its final check and
    /// its wait, where it would miss the notification.
    fn notify(&self) {
        drop(self.sleep_lock.lock_ignoring_poison());
        self.thread.notify_one();
        self.task.notify_one();
    }

    pub fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        self.notify();
    }

    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    pub fn sleep(&self, clock: &dyn Clock) {
        while !self.is_stopped() {
            let until_ms = self.until_ms.load(Ordering::SeqCst);
            // Read the clock without the lock, so that a panic cannot poison it.
            let remaining = (until_ms < InstantMs::MAX).then(|| clock.until(until_ms));
            if remaining.is_some_and(|remaining| remaining.is_zero()) {
                return;
            }
            let guard = self.sleep_lock.lock();
            // A wake-up may have arrived before the lock was taken.
            if self.is_stopped() || self.until_ms.load(Ordering::SeqCst) != until_ms {
                continue;
            }
            match remaining {
                None => drop(self.thread.wait(guard)),
                Some(remaining) => drop(self.thread.wait_timeout(guard, remaining)),
            }
        }
    }

    pub async fn sleep_async(&self, clock: &dyn Clock) {
        while !self.is_stopped() {
            let until_ms = self.until_ms.load(Ordering::SeqCst);
            if until_ms == InstantMs::MAX {
                self.task.notified().await;
                continue;
            }
            let remaining = clock.until(until_ms);
            if remaining.is_zero() {
                return;
            }
            let _ = tokio::time::timeout(remaining, self.task.notified()).await;
        }
    }
}
