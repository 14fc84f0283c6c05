//! The timers of a led shard, from the due-time index until they are passed to the dispatcher.

use std::sync::Arc;

use boomerang_core::{InstantMs, ItemId};
use boomerang_wheel::Wheel;
use tokio::sync::Notify;

use crate::fair_queue::{BurstThrottle, FairQueue, Timer};

/// Maximum number of timers moved from the wheel to the fair queue per driver iteration.
const EXPIRE_BATCH_MAX: usize = 8_192;
/// Maximum number of timers evicted from the wheel per acquisition of a shard lock. Evicting this
/// many takes a few milliseconds.
const EVICT_BATCH_MAX: usize = 16_384;

/// Tasks that are due now. Each client's tasks are in due order.
pub type DueIds = Vec<(InstantMs, ItemId)>;

/// A position in the due-time index, such as the end of the timer window. It consists of a due
/// time and a task ID. With `None` as the ID, the position precedes every task that has this due
/// time.
pub type WindowBound = (InstantMs, Option<ItemId>);

/// Wakes the window loader, the Tokio task that loads a shard's timer window into the wheel.
#[derive(Default)]
pub(crate) struct WindowSignals {
    /// Timers have left the wheel.
    pub capacity_freed: Notify,
    /// The window shrank because there were too many timers, or it must be reloaded or extended.
    pub shrunk: Notify,
    /// A namespace may have stopped getting timers, and will then need a refill.
    pub overflowed: Notify,
}

/// The *timer window*: the range of due times whose tasks are loaded from the on-disk due-time
/// index into the timing wheel. Every stored task before `loaded` has a timer, is on hold, is in
/// the shard's [`Attempts`](super::attempts::Attempts), or awaits a [refill](super::overflow).
///
/// The wheel may hold stale timers, because the index is read while the state machine's `apply`
/// changes it. A stale timer is harmless, because the dispatcher checks each task against the store
/// before sending it. A missing timer is not: a task that is not in the wheel is never dispatched.
pub(crate) struct Timers {
    pub(super) wheel: Wheel<Timer>,
    /// Due tasks not yet passed to the dispatcher.
    pub fair_queue: FairQueue,
    /// Whether the fair queue is blocked by the burst throttle rather than by a lack of capacity.
    /// If so, the driver retries after a millisecond and does not need to be woken.
    pub(super) is_throttled: bool,
    /// When an applied entry schedules a task before this position, the task goes directly into the
    /// wheel.
    window_end: WindowBound,
    /// Trails `window_end` while loading is in progress.
    loaded: WindowBound,
    /// The window must be reloaded from the start, for example because slots migrated in.
    needs_reload: bool,
    pub(super) signals: Arc<WindowSignals>,
}

impl Timers {
    /// The window is empty, and begins at `start_ms`.
    pub fn new(wheel: Wheel<Timer>, start_ms: InstantMs) -> Self {
        Self {
            wheel,
            fair_queue: FairQueue::default(),
            is_throttled: false,
            window_end: (start_ms, None),
            loaded: (start_ms, None),
            needs_reload: false,
            signals: Arc::default(),
        }
    }

    pub fn count(&self) -> usize {
        self.wheel.len() + self.fair_queue.len()
    }

    pub fn is_in_window(&self, due_ms: InstantMs, id: ItemId) -> bool {
        (due_ms, Some(id)) < self.window_end
    }

    pub fn is_loaded_beyond(&self, due_ms: InstantMs) -> bool {
        self.loaded.0 > due_ms
    }

    /// Extends the window to `until`. From now on, a newly scheduled task that is due before
    /// `until` goes directly into the wheel. Returns the position from which to continue loading.
    pub fn extend_window(&mut self, until: WindowBound) -> WindowBound {
        self.window_end = self.window_end.max(until);
        self.needs_reload = false;
        self.loaded
    }

    /// Restarts loading at the start of the due-time index. Call this when the loaded range has
    /// tasks that are missing from the wheel. Also clears the fair queue, because its tasks are
    /// reloaded too.
    pub fn reload_window(&mut self) {
        self.loaded = (0, None);
        self.needs_reload = true;
        self.signals.shrunk.notify_one();
        self.fair_queue = FairQueue::default();
    }

    /// Inserts due-time index rows into the wheel. `rows` must be in due order and complete up to
    /// `upto`. For `waiting` and `limit`, see [`Self::reaches_limit`].
    ///
    /// Returns whether there is capacity for more. If not, the window is cut off at `upto`. If the
    /// window shrank while `rows` were being read, it keeps its earlier end.
    pub fn load<'a>(
        &mut self,
        rows: impl Iterator<Item = &'a (InstantMs, Timer)>,
        upto: WindowBound,
        waiting: usize,
        limit: usize,
    ) -> bool {
        if self.needs_reload {
            // A reload was requested while these rows were being read, for example because slots
            // migrated in. Tasks that precede these rows may be missing from the wheel.
            return false;
        }
        // The window may have shrunk while these rows were being read. A task scheduled beyond the
        // new end since then is in neither the wheel nor these rows, so the rows count as complete
        // only up to that end.
        let has_shrunk = self.window_end < upto;
        let upto = upto.min(self.window_end);
        for &(due_ms, timer) in rows {
            if (due_ms, Some(timer.id)) <= upto {
                self.insert_stored(due_ms, timer);
            }
        }
        self.loaded = self.loaded.max(upto);
        let has_capacity = !has_shrunk && !self.reaches_limit(waiting, limit);
        if !has_capacity {
            self.window_end = upto;
            self.loaded = upto;
        }
        has_capacity
    }

    /// Adds the timer of a row in the due-time index, unless the task has an earlier one.
    pub fn insert_stored(&mut self, due_ms: InstantMs, timer: Timer) {
        // The old timer is later if the task migrated away and back, and is now due earlier.
        if !self.wheel.insert(due_ms, timer)
            && self.wheel.due_of(&timer).is_some_and(|current_ms| current_ms > due_ms)
        {
            self.wheel.reschedule(due_ms, timer);
        }
    }

    /// Ends the window at `end` or earlier, so that the tasks from there on are loaded again.
    pub fn end_window_at(&mut self, end: WindowBound) {
        self.window_end = self.window_end.min(end);
        self.loaded = self.loaded.min(self.window_end);
        self.signals.shrunk.notify_one();
    }

    /// Whether the shard has reached `limit` tasks in memory. The tasks that are `waiting` for an
    /// origin count toward the limit, but must not crowd out timers. The limit therefore
    /// applies only if timers make up at least half of it, or if the waiting tasks alone reach
    /// twice the limit.
    pub fn reaches_limit(&self, waiting: usize, limit: usize) -> bool {
        self.count() + waiting >= limit && (self.count() >= limit / 2 || waiting >= 2 * limit)
    }

    /// Evicts the timers that are due last, until the shard is within `limit`. Timers that are due
    /// by `soon_ms` are never evicted. Evicted timers are reloaded when there is capacity.
    pub fn shrink_window(&mut self, waiting: usize, limit: usize, soon_ms: InstantMs) {
        let mut evicted = 0;
        while self.count() + waiting > limit
            && self.wheel.len() > limit / 2
            && evicted < EVICT_BATCH_MAX
            && let Some((due_ms, timer)) = self.wheel.last().filter(|(due_ms, _)| *due_ms > soon_ms)
        {
            self.wheel.cancel(&timer);
            evicted += 1;
            // A wheel slot is not sorted, so timers beyond the new window end may remain in the
            // wheel. Loading them again is harmless, because the wheel ignores duplicates.
            self.window_end = self.window_end.min((due_ms, None));
        }
        if evicted > 0 {
            self.end_window_at(self.window_end);
        }
    }

    /// Removes and returns up to `capacity` tasks that are due by `until_ms`.
    pub fn take_due(
        &mut self,
        until_ms: InstantMs,
        capacity: usize,
        throttle: &mut BurstThrottle,
    ) -> DueIds {
        let mut expired = Vec::new();
        self.wheel.expire(until_ms, EXPIRE_BATCH_MAX, &mut expired);
        let due = self.fair_queue.next_batch(expired, capacity, throttle);
        self.is_throttled = due.len() < capacity && !self.fair_queue.is_empty();
        due
    }
}
