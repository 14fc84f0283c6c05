//! The progress of the timer driver and the dispatchers, published so that a watchdog can detect
//! that one of them is stuck without taking their locks.
//!
//! Only work that the dispatchers could do right now counts. Tasks that wait for a receiver, for a
//! limit or for the dispatch watermark do not, so no client or receiver can make a node look stuck.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use boomerang_base::progress::Operations;

pub struct DispatchActivity {
    /// Iterations of the timer driver.
    pub driver: Operations,
    /// Batches that the dispatchers are processing. Each action of a batch counts as progress.
    pub batches: Operations,
    /// Number of due tasks that were passed to the dispatchers and not yet processed.
    pub(crate) backlog: AtomicUsize,
    /// Incremented when attempts complete.
    pub(crate) completions: AtomicU64,
}

impl Default for DispatchActivity {
    fn default() -> Self {
        Self {
            driver: Operations::new(1),
            batches: Operations::new(16),
            backlog: AtomicUsize::new(0),
            completions: AtomicU64::new(0),
        }
    }
}

impl DispatchActivity {
    /// A number that changes while the dispatchers' threads get work done, or `None` if no due task
    /// is waiting for them. It reveals dispatchers that are never scheduled. Completed attempts
    /// count as progress, because a dispatcher that queues behind them is only overloaded.
    pub(crate) fn backlog_progress(&self) -> Option<u64> {
        (self.backlog.load(Ordering::Relaxed) > 0)
            .then(|| self.batches.total() + self.completions.load(Ordering::Relaxed))
    }
}
