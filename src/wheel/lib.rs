//! A hierarchical timing wheel: tracks which timers are due and when to wake next. It stores only
//! (due time, ID) pairs and has no clock, threads, I/O or randomness. The dispatch crate drives it
//! and passes in the time.
//!
//! Time is counted in ticks (1 ms by default), and the cursor is the tick that the wheel has
//! reached. A tick number is split into 6-bit digits, and the wheel has one row (level) of 64 slots
//! per digit. The highest digit in which a timer's due tick differs from the cursor selects its
//! row, and the value of that digit selects its slot. When the cursor reaches a slot, its timers
//! cascade (move to lower rows) or, if they are due, join the ready list that `expire` drains:
//!
//! ```text
//!   cursor 3|17|05    due 3|17|09 -> row 0, slot 9     fires when the cursor gets there
//!                     due 3|20|44 -> row 1, slot 20    cascades down when slot 20 begins
//! ```
//!
//! Timers too distant for the top row go to the overflow row, which has one slot per bit of the
//! tick number. A timer's slot there is the highest bit in which its due tick differs from the
//! cursor. The slot begins when that bit of the cursor becomes 1.
//!
//! All occupied slots therefore lie ahead of the cursor, lower rows first. Finding the next one is
//! a `trailing_zeros` on a row's occupancy bitmap, so empty time ranges cost nothing. No timer
//! fires early, and the cursor never moves back.

mod index;
#[cfg(test)]
mod model;
mod slab;
mod slots;
#[cfg(test)]
mod tests;

use std::fmt;
use std::hash::Hash;

use self::index::Index;
use self::slab::Slab;
pub use self::slots::LEVELS_MAX;
use self::slots::Slots;

/// Maximum tick length. A coarser wheel would make every timer noticeably late.
pub const TICK_MS_MAX: u64 = 1_000;

/// Default tick: the resolution of a due time.
const TICK_MS_DEFAULT: u64 = 1;

/// 64^4 ticks of 1 ms cover 4.6 hours, well beyond the 30 minutes of due times that a leader loads
/// by default (its timer window).
const LEVELS_DEFAULT: u32 = 4;

/// Maximum number of timers that `expire` removes in one batch.
const EXPIRE_BATCH: usize = 32;

/// Identifies a timer: a task ID in production, a number in tests.
pub trait TimerId: Copy + Eq + Hash + fmt::Debug {}

impl<T: Copy + Eq + Hash + fmt::Debug> TimerId for T {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WheelConfig {
    /// Length of a tick in milliseconds. Due times are rounded up to it.
    pub tick_ms: u64,
    /// Number of levels, each with 64 slots. Timers beyond 64^levels ticks go to the overflow row.
    pub levels: u32,
}

impl Default for WheelConfig {
    fn default() -> Self {
        Self { tick_ms: TICK_MS_DEFAULT, levels: LEVELS_DEFAULT }
    }
}

/// An out-of-range field of a [`WheelConfig`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WheelConfigError {
    #[error("wheel tick_ms is {0}, it must be from 1 to {TICK_MS_MAX} milliseconds")]
    TickMs(u64),
    #[error("wheel levels is {0}, it must be from 1 to {LEVELS_MAX}")]
    Levels(u32),
}

impl WheelConfig {
    /// Checks both settings.
    ///
    /// # Errors
    /// Names the first setting that is out of range.
    pub fn validate(&self) -> Result<(), WheelConfigError> {
        if !(1..=TICK_MS_MAX).contains(&self.tick_ms) {
            return Err(WheelConfigError::TickMs(self.tick_ms));
        }
        if !(1..=LEVELS_MAX).contains(&self.levels) {
            return Err(WheelConfigError::Levels(self.levels));
        }
        Ok(())
    }

    /// The tick at which a timer fires: the first one that starts at or after its due time.
    fn tick_of_due(&self, due_ms: u64) -> u64 {
        due_ms.div_ceil(self.tick_ms)
    }

    /// The last tick that has started at `now_ms`. `u64::MAX` is rounded up instead; otherwise a
    /// timer due in the final, partial tick could never fire.
    fn tick_of_now(&self, now_ms: u64) -> u64 {
        if now_ms == u64::MAX { self.tick_of_due(now_ms) } else { now_ms / self.tick_ms }
    }

    /// The time at which a tick starts, saturating at `u64::MAX`.
    fn ms_of_tick(&self, tick: u64) -> u64 {
        tick.saturating_mul(self.tick_ms)
    }
}

/// A hierarchical timing wheel. See the crate documentation.
pub struct Wheel<K> {
    config: WheelConfig,
    /// The latest time passed in. The cursor is normally at this time's tick. It can lag behind if
    /// `expire` stopped at its `max` and left ready timers.
    now_ms: u64,
    slots: Slots,
    slab: Slab<K>,
    /// Maps a timer ID to its slab key.
    index: Index,
}

impl<K: TimerId> Wheel<K> {
    /// Creates an empty wheel at time `now_ms`.
    ///
    /// # Panics
    /// If the config is invalid. Validate it when reading the settings.
    #[must_use]
    pub fn new(config: WheelConfig, now_ms: u64) -> Self {
        if let Err(error) = config.validate() {
            panic!("{error}");
        }
        let cursor = config.tick_of_now(now_ms);
        Self {
            config,
            now_ms,
            slots: Slots::new(config.levels, config.tick_ms, cursor),
            slab: Slab::new(config.ms_of_tick(cursor)),
            index: Index::new(),
        }
    }

    /// Adds a timer. Returns false and changes nothing if the ID is already present, whatever its
    /// due time. An overdue timer is appended to the ready list, so overdue timers expire in
    /// insertion order.
    pub fn insert(&mut self, due_ms: u64, id: K) -> bool {
        let Some(vacancy) = self.index.vacancy(&self.slab, &id) else {
            return false;
        };
        let key = self.slab.insert(due_ms, id);
        vacancy.insert(key);
        self.slots.push_back(&mut self.slab, key);
        true
    }

    /// Returns an expired timer to the front of the ready list, for when the caller could not
    /// handle it yet. To preserve the order of several timers, requeue them in reverse. A timer
    /// that is not due yet is inserted normally. Returns false and changes nothing if the ID is
    /// already present.
    pub fn requeue(&mut self, due_ms: u64, id: K) -> bool {
        let Some(vacancy) = self.index.vacancy(&self.slab, &id) else {
            return false;
        };
        let key = self.slab.insert(due_ms, id);
        vacancy.insert(key);
        self.slots.push_front_if_ready(&mut self.slab, key);
        true
    }

    /// Removes a timer and returns its due time, or `None` if it is not in the wheel.
    pub fn cancel(&mut self, id: &K) -> Option<u64> {
        let key = self.index.remove(&self.slab, id)?;
        let due_ms = self.slab.due_ms(key);
        self.slots.unlink(&mut self.slab, key);
        self.slab.remove(key);
        self.compact();
        Some(due_ms)
    }

    /// Returns (due time, ID) of a timer in the last occupied slot, which is not necessarily the
    /// latest timer in that slot. Ready timers are ignored, so this returns `None` if there are no
    /// others.
    #[must_use]
    pub fn last(&self) -> Option<(u64, K)> {
        let timer = self.slots.last_waiting()?;
        Some((self.slab.due_ms(timer), self.slab[timer].id))
    }

    /// Adds a timer or changes its due time, and returns the previous due time, if any. Like a new
    /// timer, a moved one goes after the others in its tick.
    pub fn reschedule(&mut self, due_ms: u64, id: K) -> Option<u64> {
        let Some(key) = self.index.find(&self.slab, &id) else {
            let inserted = self.insert(due_ms, id);
            debug_assert!(inserted, "inserting {id:?} should succeed: it was not in the index");
            return None;
        };
        self.slots.unlink(&mut self.slab, key);
        let old_due_ms = self.slab.due_ms(key);
        self.slab.set_due(key, due_ms);
        self.slots.push_back(&mut self.slab, key);
        Some(old_due_ms)
    }

    /// Returns a timer's due time in milliseconds.
    #[must_use]
    pub fn due_of(&self, id: &K) -> Option<u64> {
        self.index.find(&self.slab, id).map(|key| self.slab.due_ms(key))
    }

    /// Whether a timer is in the wheel, including its ready list.
    #[must_use]
    pub fn contains(&self, id: &K) -> bool {
        self.index.find(&self.slab, id).is_some()
    }

    /// All timers as (due time, ID), in no particular order.
    pub fn timers(&self) -> impl Iterator<Item = (u64, K)> {
        self.slab.iter()
    }

    /// The number of timers, including ready ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slab.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The earliest time at which `expire` can return a timer, or `None` if the wheel is empty.
    ///
    /// This is the wheel's current time if a timer is ready, and otherwise the start of the next
    /// occupied slot. It is exact for the lowest row. In higher rows the timers may be due later,
    /// and calling `expire` at that time only cascades them down.
    #[must_use]
    pub fn next_wake_ms(&self) -> Option<u64> {
        if self.slots.first_ready().is_some() {
            return Some(self.now_ms);
        }
        // If the cursor lags behind `now_ms`, the next slot may have started already.
        let (_, start_tick) = self.slots.next_occupied()?;
        Some(self.config.ms_of_tick(start_tick).max(self.now_ms))
    }

    /// Advances the wheel to `now_ms` and appends up to `max` expired timers to `out` as (due time,
    /// ID). They are ordered by tick, then by insertion; timers that were overdue when inserted
    /// come first.
    ///
    /// Returns true if more timers are ready: call again with the same time. Ready timers can still
    /// be cancelled until they are returned. Time never moves back, so a `now_ms` earlier than the
    /// latest one is treated as the latest.
    ///
    /// # Panics
    /// If a timer would fire early, which indicates a bug in the wheel.
    pub fn expire(&mut self, now_ms: u64, max: usize, out: &mut Vec<(u64, K)>) -> bool {
        self.now_ms = self.now_ms.max(now_ms);
        let target_tick = self.config.tick_of_now(self.now_ms);
        let mut remaining = max;
        loop {
            while remaining > 0 && self.slots.first_ready().is_some() {
                remaining -= self.take_ready(remaining.min(EXPIRE_BATCH), out);
            }
            // Advance only when nothing is ready, so that ready timers all belong to the cursor's
            // tick and keep their order. After reaching `max`, keep advancing until one more timer
            // is ready, so that the return value is exact.
            if self.slots.first_ready().is_some() {
                return true;
            }
            if !self.slots.advance(&mut self.slab, target_tick) {
                return false;
            }
        }
    }

    /// Moves up to `max` ready timers to `out` and returns their count. The whole batch is removed
    /// from the ready list, then from the index, then from the slab, so that the CPU can overlap
    /// the cache misses.
    fn take_ready(&mut self, max: usize, out: &mut Vec<(u64, K)>) -> usize {
        let mut taken = [0; EXPIRE_BATCH];
        let mut count = 0;
        while count < max
            && let Some(key) = self.slots.first_ready()
        {
            let due_ms = self.slab.due_ms(key);
            let id = self.slab[key].id;
            assert!(due_ms <= self.now_ms, "{id:?} due {due_ms} fires early");
            self.slots.unlink(&mut self.slab, key);
            out.push((due_ms, id));
            taken[count] = key;
            count += 1;
        }
        for &key in &taken[..count] {
            self.index.remove_by_key(&self.slab, key);
        }
        for &key in &taken[..count] {
            self.slab.remove(key);
        }
        self.compact();
        count
    }

    /// Removes all timers and frees their memory. Keeps the current time.
    pub fn clear(&mut self) {
        *self = Self::new(self.config, self.now_ms);
    }

    /// Heap memory used by the timers, the index and the slots.
    #[must_use]
    pub fn allocated_bytes(&self) -> usize {
        self.slab.allocated_bytes() + self.index.allocated_bytes() + self.slots.allocated_bytes()
    }

    /// While the slab has too many holes (entries freed by removed timers), moves timers from its
    /// end into them. This takes at most two moves per removed timer.
    fn compact(&mut self) {
        while self.slab.is_sparse() {
            if let Some((from, to)) = self.slab.drop_last() {
                self.slots.relink(&mut self.slab, to);
                self.index.replace(&self.slab[to].id, from, to);
            }
        }
    }
}

impl<K: TimerId> fmt::Debug for Wheel<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wheel")
            .field("config", &self.config)
            .field("now_ms", &self.now_ms)
            .field("len", &self.len())
            .field("next_wake_ms", &self.next_wake_ms())
            .finish_non_exhaustive()
    }
}
