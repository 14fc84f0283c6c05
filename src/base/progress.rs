//! Lets one thread see that another is blocked, without locks.
//!
//! A thread changes a counter when it begins, advances and ends an operation. An observer samples
//! the counter periodically, and adds up the time during which it has not changed. The observed
//! thread therefore reads no clock, and the observer can leave out time in which the whole process
//! was paused.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// How many slots [`Operations::begin`] tries.
const TRIES_MAX: usize = 4;

static NEXT_THREAD: AtomicUsize = AtomicUsize::new(0);
thread_local! {
    /// Spreads the threads over the slots.
    static THREAD_NUMBER: usize = NEXT_THREAD.fetch_add(1, Ordering::Relaxed);
}

/// A counter that is odd during an operation. Aligned so that threads share no cache line.
#[derive(Default)]
#[repr(align(64))]
struct Slot(AtomicU64);

/// The running operations of one kind, such as disk reads.
pub struct Operations(Box<[Slot]>);

impl Operations {
    /// Tracks up to `concurrency` operations at once, which must be at least 1. Further operations
    /// run unobserved.
    pub fn new(concurrency: usize) -> Self {
        Self((0..concurrency).map(|_| Slot::default()).collect())
    }

    pub fn begin(&self) -> Operation<'_> {
        let first = THREAD_NUMBER.with(|number| *number);
        for index in first..first + TRIES_MAX {
            let Slot(counter) = &self.0[index % self.0.len()];
            // Setting the lowest bit claims a free slot, and leaves a taken one unchanged.
            if counter.fetch_or(1, Ordering::Relaxed) & 1 == 0 {
                return Operation(Some(counter));
            }
        }
        Operation(None)
    }

    /// A number that changes whenever an operation begins, advances or ends.
    pub fn total(&self) -> u64 {
        self.0.iter().map(|slot| slot.0.load(Ordering::Relaxed)).sum()
    }
}

/// A running operation, which ends when this is dropped.
#[must_use = "the operation ends when this is dropped"]
pub struct Operation<'a>(Option<&'a AtomicU64>);

impl Operation<'_> {
    /// Records progress within a long operation.
    pub fn advance(&self) {
        // An even step keeps the counter odd.
        self.add(2);
    }

    fn add(&self, amount: u64) {
        // No other thread changes the value of a taken slot.
        if let Some(counter) = self.0 {
            counter.store(counter.load(Ordering::Relaxed) + amount, Ordering::Relaxed);
        }
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.add(1);
    }
}

/// Measures for how long one progress counter has not changed.
#[derive(Debug, Clone, Default)]
pub struct ProgressTimer {
    counter: Option<u64>,
    unchanged: Duration,
}

impl ProgressTimer {
    /// Records a sample taken `elapsed` after the previous one, and returns the time without
    /// progress. `counter` is `None` if there is no work to do.
    pub fn sample(&mut self, counter: Option<u64>, elapsed: Duration) -> Duration {
        let is_blocked = counter.is_some() && counter == self.counter;
        self.counter = counter;
        self.unchanged = if is_blocked { self.unchanged + elapsed } else { Duration::ZERO };
        self.unchanged
    }
}

/// A [`ProgressTimer`] for each slot of one [`Operations`].
#[derive(Debug, Default)]
pub struct OperationTimers(Vec<ProgressTimer>);

impl OperationTimers {
    /// Returns the longest time that a running operation has been without progress.
    pub fn sample(&mut self, operations: &Operations, elapsed: Duration) -> Duration {
        self.0.resize(operations.0.len(), ProgressTimer::default());
        let mut longest = Duration::ZERO;
        for (timer, slot) in self.0.iter_mut().zip(operations.0.iter()) {
            let counter = slot.0.load(Ordering::Relaxed);
            if counter & 1 == 1 {
                longest = longest.max(timer.sample(Some(counter), elapsed));
            }
        }
        longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn blocked_operation_is_seen_while_others_complete() {
        let operations = Operations::new(2);
        let mut timers = OperationTimers::default();
        let mut sample = || timers.sample(&operations, SECOND).as_secs();
        assert_eq!([sample(), sample()], [0, 0], "an idle thread is not blocked");
        let blocked = operations.begin();
        for seconds in 0..3 {
            let _other = operations.begin();
            assert_eq!(sample(), seconds);
        }
        blocked.advance();
        assert_eq!([sample(), sample()], [0, 1], "progress should restart the timer");
        drop(blocked);
        assert_eq!(sample(), 0);
        let _next = operations.begin();
        assert_eq!(sample(), 0, "a new operation should not inherit the time");
    }

    #[test]
    fn operation_without_a_slot_does_not_disturb_the_others() {
        let operations = Operations::new(1);
        let mut timers = OperationTimers::default();
        let _blocked = operations.begin();
        timers.sample(&operations, SECOND);
        operations.begin().advance();
        assert_eq!(timers.sample(&operations, SECOND), SECOND);
    }
}
