//! A shard for one term in which this node leads it: the moves of its tasks between [`Timers`],
//! [`Attempts`] and holds. The [parent module](super) explains the parts.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use boomerang_callback::{OriginName, Permit, WaitingAttempt};
use boomerang_core::{Failure, Fence, InstantMs, ItemId, Owner, SlotSet};
use boomerang_faults::Fault;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::rows::restore::RestoreState;
use boomerang_shard::{DueQueue, Effect};
use boomerang_wheel::Wheel;
use tokio::sync::{mpsc, watch};

use super::attempts::{Attempts, AwaitedAttempts, Stage};
use super::overflow::{Overflow, Refill, Usage};
use super::timers::{DueIds, Timers, WindowBound};
use super::totals::NodeTotals;
use super::watermark::{WATERMARK_LEAD_MS, Watermark};
use crate::fair_queue::{BurstThrottle, Timer};
use crate::held::HeldTasks;
use crate::row_cache::RowCache;

/// Approximate limit on the backlog: the tasks that were passed to the dispatchers but not yet
/// processed. The limit is split evenly among the shards that this node leads. However many tasks
/// are due, a newly due task queues behind at most this many.
const BACKLOG_MAX: usize = 256;
/// Replaces [`BACKLOG_MAX`] as the node-wide limit while one client has a burst (many tasks due at
/// once) and no other client has had a task due recently. A larger backlog lets a dispatcher read
/// more rows in one pass, which is much cheaper. When another client's task becomes due, it waits a
/// few extra milliseconds, and the lower limit applies again.
///
/// No single shard's limit exceeds [`BACKLOG_MAX`], even during a burst.
const LONE_BURST_BACKLOG_MAX: usize = 2_048;
/// Lower bound on a shard's backlog limit, because smaller batches are inefficient.
const SHARD_BACKLOG_MIN: usize = 8;
/// Upper bound on [`LedShard::soon_ms`].
const DUE_SOON_MS_MAX: u64 = 10_000;
/// A task that waits for its origin takes as much memory as this many timers.
const TIMERS_PER_WAITING_TASK: usize = 2;
/// How far a wheel may fall behind in moving timers down to its lower levels. Beyond this lag, the
/// driver advances the wheel even though no task is due.
const WHEEL_LAG_MS_MAX: u64 = 60_000;
/// A wake time that has always passed.
const IMMEDIATELY: InstantMs = 0;

/// A message to a shard's dispatcher.
#[derive(Debug)]
pub(crate) enum DispatchMessage {
    Due(DueIds),
    /// Attempts that were waiting for their origin and now have a permit.
    Admitted(Vec<(WaitingAttempt, Permit)>),
    /// Attempts that are waiting for an origin that is down.
    OriginDown(Vec<WaitingAttempt>, Failure, OriginName),
}

/// The slots that a shard owns, and the offset added to the term in its fencing tokens.
#[derive(Debug, Clone)]
pub(super) struct OwnedSlots {
    pub slots: Arc<SlotSet>,
    pub fence_base: u64,
}

/// How close a shard is to its retention limits, in percent. See [`Counts`](super::Counts).
#[derive(Default)]
pub(crate) struct RetentionUsage {
    pub dead_letters_limit: u64,
    pub dead_letters_age: u64,
    pub history_limit: u64,
}

/// A task is dispatched only if it is covered by the watermark, is in `slots` and is not on hold. A
/// task on hold gets no timer here, because releasing the hold requeues it.
pub(crate) struct LedShard {
    pub(super) term: u64,
    totals: Arc<NodeTotals>,
    pub timers: Timers,
    pub overflow: Overflow,
    pub attempts: Attempts,
    pub(super) watermark: Watermark,
    /// Borrowed from the [`Shard`](super::shard::Shard) for this term.
    pub(super) held: HeldTasks,
    pub(super) rows: RowCache,
    /// Slots whose tasks may be dispatched: the owned slots, minus any that are about to migrate
    /// away. During a migration the store can also hold tasks of other slots.
    pub slots: Arc<SlotSet>,
    pub(super) owned: OwnedSlots,
    /// While this says that delivery is paused, timers stay in the wheel.
    pub restore: Option<RestoreState>,
    /// The sequence number of the last fencing token issued in this term.
    pub(super) fence_seq: u64,
    /// The receiver is dropped only when leadership ends. A message is then obsolete, so send
    /// errors are ignored.
    pub(super) to_dispatcher: mpsc::UnboundedSender<DispatchMessage>,
    /// Number of tasks that the dispatcher has been passed but has not processed yet.
    dispatcher_backlog: usize,
    /// When the dispatcher was first passed tasks since it last reported progress.
    backlog_since_ms: Option<InstantMs>,
    pub usage: RetentionUsage,
}

impl LedShard {
    /// Adds the shard to `totals`, until [`Self::leave_totals`].
    pub(super) fn new(
        term: u64,
        totals: &Arc<NodeTotals>,
        meta: &ShardMetaRow,
        owned: OwnedSlots,
        inherited: AwaitedAttempts,
        now_ms: InstantMs,
    ) -> (Self, mpsc::UnboundedReceiver<DispatchMessage>) {
        let (to_dispatcher, messages) = mpsc::unbounded_channel();
        // A timer that is due before the wheel's current time expires immediately, even if the
        // watermark does not cover it. The wheel must therefore start at a time no later than the
        // watermark.
        let wheel = Wheel::new(totals.settings.wheel(), now_ms.min(meta.watermark_ms));
        let led = Self {
            term,
            totals: totals.clone(),
            timers: Timers::new(wheel, if Fault::SkipOverdue.is_on() { now_ms } else { 0 }),
            overflow: Overflow::default(),
            attempts: Attempts::new(totals.clone(), inherited),
            watermark: Watermark::new(meta),
            held: HeldTasks::default(),
            rows: RowCache::default(),
            slots: owned.slots.clone(),
            owned,
            restore: meta.restore,
            fence_seq: 0,
            to_dispatcher,
            dispatcher_backlog: 0,
            backlog_since_ms: None,
            usage: RetentionUsage::default(),
        };
        totals.led.fetch_add(1, Ordering::Relaxed);
        totals.paused.fetch_add(meta.is_paused().into(), Ordering::Relaxed);
        (led, messages)
    }

    pub(super) fn leave_totals(&mut self) {
        self.totals.led.fetch_sub(1, Ordering::Relaxed);
        self.totals.paused.fetch_sub(self.is_paused().into(), Ordering::Relaxed);
        self.totals.activity.backlog.fetch_sub(self.dispatcher_backlog, Ordering::Relaxed);
        // Frees the in-flight capacity, because a suspended shard uses none.
        self.attempts.suspend();
    }

    pub fn is_paused(&self) -> bool {
        self.restore.is_some_and(RestoreState::is_paused)
    }

    pub fn is_dispatching(&self) -> bool {
        self.attempts.may_start() && !self.is_paused()
    }

    fn is_held(&self, id: ItemId) -> bool {
        self.held.is_held(self.term, id)
    }

    /// Wakes the driver in time to raise the watermark for a new timer.
    fn wake_for(&self, due_ms: InstantMs) {
        self.totals.wakeup.wake_at(due_ms.saturating_sub(WATERMARK_LEAD_MS));
    }

    pub fn timer_limit(&self) -> usize {
        self.totals.share_of(self.totals.settings.timers_max)
    }

    /// Timers due by the returned time stay in the wheel even when it is full, because they could
    /// not be reloaded in time. [`Overflow`] limits their number.
    fn soon_ms(&self, now_ms: InstantMs) -> InstantMs {
        now_ms + DUE_SOON_MS_MAX.min(self.totals.settings.window_ms / 4)
    }

    /// See [`Timers::load`]. Call [`Self::check_overflow`] afterward.
    pub fn load(&mut self, rows: &[(InstantMs, Timer)], upto: WindowBound) -> bool {
        let limit = self.timer_limit();
        let rows = rows.iter().filter(|(due_ms, timer)| {
            self.slots.contains(timer.id.slot())
                && self.attempts.stage(timer.id).is_none()
                && !self.held.is_held(self.term, timer.id)
                && self.overflow.admit(*due_ms, *timer)
        });
        let has_capacity =
            self.timers.load(rows, upto, self.attempts.waiting_on_concurrency.len(), limit);
        self.wake_for(self.timers.wheel.next_wake_ms().unwrap_or(InstantMs::MAX));
        has_capacity
    }

    /// Counts the timers that are due soon, and the tasks that are due and wait.
    fn timer_usage(&self, now_ms: InstantMs) -> Usage {
        let soon_ms = self.soon_ms(now_ms);
        let timers = self.timers.wheel.timers().filter(|(due_ms, _)| *due_ms <= soon_ms);
        let timers = timers.map(|(_, timer)| (timer.namespace(), 1));
        let waiting = self.attempts.waiting_on_concurrency.values();
        let waiting = waiting.map(|namespace| ((*namespace).into(), TIMERS_PER_WAITING_TASK));
        let mut usage = Usage::new();
        for (namespace, count) in timers.chain(waiting).chain(self.timers.fair_queue.lengths()) {
            *usage.entry(namespace).or_default() += count;
        }
        usage
    }

    /// Call after adding timers.
    pub fn check_overflow(&mut self, now_ms: InstantMs) {
        let limit = self.timer_limit();
        let total = self.timers.count()
            + TIMERS_PER_WAITING_TASK * self.attempts.waiting_on_concurrency.len();
        if self.overflow.needs_check(total, limit) {
            let usage = self.timer_usage(now_ms);
            self.overflow.check(&usage, limit);
            self.timers.signals.overflowed.notify_one();
        }
    }

    /// See [`Overflow::start_refill`]. Pass the rows to [`Self::finish_refill`].
    pub fn start_refill(&mut self, now_ms: InstantMs) -> Option<Refill> {
        let usage = self.timer_usage(now_ms);
        self.overflow.start_refill(&usage, self.timer_limit(), (self.soon_ms(now_ms), None))
    }

    pub fn finish_refill(&mut self, refill: &Refill, rows: &[(InstantMs, Timer)]) {
        for &(due_ms, timer) in rows {
            let id = timer.id;
            let is_in_progress = self.attempts.stage(id).is_some()
                || self.attempts.waiting_on_concurrency.contains_key(&id);
            if self.slots.contains(id.slot()) && !is_in_progress && !self.is_held(id) {
                self.timers.insert_stored(due_ms, timer);
            }
        }
        let may_have_more = rows.len() == refill.rows_max;
        match rows.last().filter(|_| may_have_more) {
            Some((due_ms, last)) => self.overflow.skip(refill.namespace, (*due_ms, Some(last.id))),
            // The other skipped tasks are due late enough for the window loader.
            None => self.timers.end_window_at(refill.from.max(refill.until)),
        }
        self.wake_for(self.timers.wheel.next_wake_ms().unwrap_or(InstantMs::MAX));
    }

    /// Whether window loading should pause: the shard has reached three quarters of its share of
    /// the timer limit, and the next task to load is not due soon.
    pub(super) fn is_window_full(&self, now_ms: InstantMs) -> bool {
        let limit = self.timer_limit().div_ceil(4) * 3;
        self.timers.is_loaded_beyond(self.soon_ms(now_ms))
            && self.timers.reaches_limit(self.attempts.waiting_on_concurrency.len(), limit)
    }

    /// How many tasks may be passed to the dispatcher now.
    fn dispatch_capacity(&self, throttle: &BurstThrottle) -> usize {
        let is_lone_burst = self.timers.fair_queue.is_lone_burst(throttle);
        let node_max = if is_lone_burst { LONE_BURST_BACKLOG_MAX } else { BACKLOG_MAX };
        let shard_max = self.totals.share_of(node_max).clamp(SHARD_BACKLOG_MIN, BACKLOG_MAX);
        self.totals.free_capacity().min(shard_max.saturating_sub(self.dispatcher_backlog))
    }

    /// Passes tasks that are due to the dispatcher. Returns whether any were due.
    pub(super) fn dispatch_due(&mut self, now_ms: InstantMs, throttle: &mut BurstThrottle) -> bool {
        let capacity = self.dispatch_capacity(throttle);
        // A timer beyond the watermark stays in the wheel, even if it is overdue.
        let mut due =
            self.timers.take_due(now_ms.min(self.watermark.current_ms), capacity, throttle);
        if due.is_empty() {
            return false;
        }
        due.retain(|(_, id)| {
            self.slots.contains(id.slot())
                && !self.held.is_held(self.term, *id)
                && self.attempts.mark_queued(*id)
        });
        self.attempts.recount();
        self.dispatcher_backlog += due.len();
        self.backlog_since_ms.get_or_insert(now_ms);
        self.totals.activity.backlog.fetch_add(due.len(), Ordering::Relaxed);
        let _ = self.to_dispatcher.send(DispatchMessage::Due(due));
        self.timers.signals.capacity_freed.notify_one();
        true
    }

    /// When the driver must return to this shard. Calls `raise_watermark` if the next timer is due
    /// soon and is not covered.
    pub(super) fn next_iteration_ms(
        &mut self,
        now_ms: InstantMs,
        throttle: &BurstThrottle,
        raise_watermark: impl FnOnce(InstantMs),
    ) -> InstantMs {
        let queue_ms = if self.timers.is_throttled {
            now_ms + 1
        } else if !self.timers.fair_queue.is_empty() && self.dispatch_capacity(throttle) > 0 {
            now_ms
        } else {
            InstantMs::MAX
        };
        let Some(wake_ms) = self.timers.wheel.next_wake_ms() else { return queue_ms };
        if wake_ms <= self.watermark.current_ms {
            // Wake at the due time even if there is no capacity. The due tasks then wait in the
            // fair queue, and are served fairly when capacity frees up.
            return queue_ms.min(wake_ms);
        }
        if wake_ms > now_ms + WATERMARK_LEAD_MS {
            return queue_ms.min(wake_ms - WATERMARK_LEAD_MS);
        }
        // Applying the new watermark wakes the driver.
        if !self.watermark.is_raising {
            self.watermark.is_raising = true;
            raise_watermark(wake_ms);
        }
        queue_ms
    }

    /// Lets the next driver iteration propose a higher watermark again.
    pub fn retry_watermark(&mut self) {
        self.watermark.is_raising = false;
        self.totals.wakeup.wake_at(IMMEDIATELY);
    }

    /// Records that the dispatcher has processed `count` due tasks. Returns since when it has had
    /// them, if that is known.
    pub fn mark_processed(&mut self, count: usize) -> Option<InstantMs> {
        self.dispatcher_backlog -= count;
        self.totals.activity.backlog.fetch_sub(count, Ordering::Relaxed);
        if count > 0 && !self.timers.fair_queue.is_empty() && !self.timers.is_throttled {
            self.totals.wakeup.wake_at(IMMEDIATELY);
        }
        self.backlog_since_ms.take()
    }

    /// Removes and returns the cached rows of these tasks, with `None` for each task that must be
    /// read from the store.
    ///
    /// `may_wait` means that these tasks may have to wait for their origin. If it is set,
    /// [`Self::cache_row`] accepts the rows of these tasks, until another call with `may_wait`
    /// names a new batch. Only the shard's main dispatcher sets it. The temporary dispatchers that
    /// fail unsent attempts do not.
    pub fn take_cached_rows(&mut self, due: &DueIds, may_wait: bool) -> Vec<Option<Vec<u8>>> {
        if may_wait {
            let ids = due.iter().map(|(_, id)| *id);
            self.rows.watch(ids.filter(|id| !self.held.is_held(self.term, *id)));
        }
        due.iter().map(|(_, id)| self.rows.take(*id)).collect()
    }

    /// Caches the row of a task that must wait for its origin. Does nothing if the cache is
    /// full or the row may have changed since it was read.
    pub fn cache_row(&mut self, id: ItemId, row: Vec<u8>) {
        self.rows.insert(id, row, self.totals.share_of(self.totals.settings.row_cache_bytes));
    }

    /// Marks an attempt as dispatched and returns its fencing token. `None` means that the attempt
    /// must not be sent.
    pub fn start_attempt(&mut self, id: ItemId, occurrence: u64, attempt: u32) -> Option<Fence> {
        if !self.attempts.may_start()
            || !self.slots.contains(id.slot())
            || !self.attempts.advance(id, Stage::Dispatched { occurrence, attempt })
        {
            return None;
        }
        self.fence_seq += 1;
        Some(Fence { term: self.owned.fence_base + self.term, seq: self.fence_seq })
    }

    /// Keeps a queued task from starting while a request to park it is pending. Returns whether
    /// another leader may have dispatched the attempt, given its
    /// [`watermark_due_ms`](boomerang_schema::rows::CursorRow::watermark_due_ms). Returns `None` if
    /// the dispatcher's copy of the task is not current.
    pub fn start_parking(
        &mut self,
        id: ItemId,
        version: u64,
        watermark_due_ms: InstantMs,
    ) -> Option<bool> {
        let is_current = self.attempts.advance(id, Stage::Parking { version });
        is_current.then_some(watermark_due_ms <= self.watermark.inherited_ms)
    }

    /// Requeues tasks that were passed to the dispatcher but have not started, preserving their
    /// order. When the shard resumes, they are read again and dispatched before other tasks.
    pub fn requeue_unstarted(&mut self, due: &[(InstantMs, ItemId)]) {
        for &(due_ms, id) in due.iter().rev() {
            if self.attempts.remove_if(id, Stage::is_unstarted) && !self.is_held(id) {
                self.timers.wheel.requeue(due_ms, id.into());
            }
        }
    }

    /// Whether a task with a timer at `timer_ms` belongs in the wheel.
    fn needs_timer(&self, id: ItemId, timer_ms: InstantMs) -> bool {
        self.timers.is_in_window(timer_ms, id)
            && self.attempts.stage(id).is_none()
            && !self.is_held(id)
    }

    /// Gives a timer to a task that has left the in-flight attempts, unless it has one again.
    pub(super) fn reinsert(&mut self, timer: Timer, timer_ms: InstantMs, due_ms: InstantMs) {
        if self.slots.contains(timer.id.slot()) && self.needs_timer(timer.id, timer_ms) {
            self.timers.wheel.insert(due_ms, timer);
            self.wake_for(due_ms);
        }
    }

    /// Sets the timer of a task whose last hold was released.
    pub(super) fn reschedule(&mut self, timer: Timer, timer_ms: InstantMs) {
        if self.needs_timer(timer.id, timer_ms) && self.overflow.admit(timer_ms, timer) {
            self.timers.wheel.reschedule(timer_ms, timer);
            self.wake_for(timer_ms);
        }
    }

    /// Ends a task's wait for its origin. Returns whether the attempt may proceed, in which
    /// case it counts as in flight.
    pub(super) fn try_admit(&mut self, waiter: &WaitingAttempt) -> bool {
        if self.attempts.is_suspended() {
            // Other shards need the origin's permit, so do not keep it for the whole
            // suspension.
            self.requeue_waiter(waiter);
            return false;
        }
        self.attempts.waiting_on_concurrency.remove(&waiter.task);
        self.attempts.mark_admitted(waiter.task, self.is_held(waiter.task))
    }

    /// Returns a waiting task to the wheel, unless another path has already admitted or dispatched
    /// it.
    fn requeue_waiter(&mut self, waiter: &WaitingAttempt) {
        let id = waiter.task;
        self.attempts.waiting_on_concurrency.remove(&id);
        // The dispatcher may not have marked the task as waiting yet.
        self.attempts.remove_if(id, |stage| matches!(stage, Stage::Queued { .. }));
        if self.attempts.stage(id).is_none() && !self.is_held(id) {
            let owner = Owner { client: waiter.client, namespace: waiter.namespace };
            let queue = DueQueue { owner, ..DueQueue::default() };
            self.timers.wheel.insert(waiter.due_ms, Timer::new(id, queue));
        }
    }

    pub(super) fn suspend(&mut self) -> watch::Receiver<()> {
        if !self.attempts.is_suspended() {
            // Wake the dispatcher, which polls the lease and resumes the shard.
            let _ = self.to_dispatcher.send(DispatchMessage::Due(DueIds::new()));
        }
        self.attempts.suspend()
    }

    /// Resumes dispatch after the leader lease became valid again.
    pub fn resume(&mut self) {
        if self.attempts.resume() {
            // A watermark proposal from before the suspension was rejected or is about to complete.
            // Proposing again is harmless.
            self.retry_watermark();
        }
    }

    /// Stops dispatching tasks in `slots`, which are about to migrate away. The returned channel
    /// signals completed attempts until the term ends.
    pub fn hold_slots(&mut self, slots: &SlotSet) -> watch::Receiver<()> {
        Arc::make_mut(&mut self.slots).remove(slots);
        self.attempts.completions.subscribe()
    }

    /// Undoes [`Self::hold_slots`] for the slots that the shard still owns.
    pub fn release_slots(&mut self) {
        if self.slots != self.owned.slots {
            self.slots = self.owned.slots.clone();
            self.timers.reload_window();
        }
    }

    /// Updates the timers and attempts from the effects of applied entries.
    pub(super) fn apply(&mut self, meta: &ShardMetaRow, effects: &[Effect]) {
        let mut wake_ms = InstantMs::MAX;
        if self.is_paused() && !meta.is_paused() {
            self.totals.paused.fetch_sub(1, Ordering::Relaxed);
            wake_ms = IMMEDIATELY;
        } else if !self.is_paused() && meta.is_paused() {
            self.totals.paused.fetch_add(1, Ordering::Relaxed);
        }
        self.restore = meta.restore;
        if self.watermark.update(meta.watermark_ms, effects.contains(&Effect::ClockRewound)) {
            wake_ms = IMMEDIATELY;
        }
        for effect in effects {
            match *effect {
                Effect::OwnedSlotsChanged { ref slots, fence_base, watermark_ms } => {
                    let owned = OwnedSlots { slots: slots.clone(), fence_base };
                    self.change_slots(owned, watermark_ms, meta);
                }
                // The attempt in flight continues, and settling it sets the next timer.
                Effect::Rescheduled { id, .. } if self.attempts.sent(id).is_some() => {
                    self.attempts.waiting_on_order.remove(&id);
                }
                Effect::Scheduled { id, due_ms, queue }
                | Effect::Rescheduled { id, due_ms, queue } => {
                    self.forget_attempt(id);
                    let timer = Timer::new(id, queue);
                    if !self.is_held(id)
                        && self.timers.is_in_window(due_ms, id)
                        && self.overflow.admit(due_ms, timer)
                    {
                        self.timers.wheel.reschedule(due_ms, timer);
                        wake_ms = wake_ms.min(due_ms.saturating_sub(WATERMARK_LEAD_MS));
                    }
                }
                Effect::Ended { id } => {
                    self.forget_attempt(id);
                    self.timers.wheel.cancel(&id.into());
                }
                _ => {}
            }
        }
        // A wheel's clock advances only in a driver iteration, so it can lag far behind while no
        // task is due. Each timer then uses twice the memory. Also, when the first task becomes
        // due, the driver must move all timers down the wheel level by level. Wake the driver to
        // keep the lag small.
        if let Some(next_ms) = self.timers.wheel.next_wake_ms()
            && next_ms < meta.now_ms.saturating_sub(WHEEL_LAG_MS_MAX)
        {
            wake_ms = wake_ms.min(next_ms);
        }
        let waiting = self.attempts.waiting_on_concurrency.len();
        self.timers.shrink_window(waiting, self.timer_limit(), self.soon_ms(meta.now_ms));
        self.check_overflow(meta.now_ms);
        self.attempts.notify_removed();
        self.totals.wakeup.wake_at(wake_ms);
    }

    /// `Scheduled` and `Ended` both imply that the task's previous attempt is settled.
    fn forget_attempt(&mut self, id: ItemId) {
        if !self.attempts.waiting_on_order.is_empty() {
            self.attempts.waiting_on_order.remove(&id);
        }
        self.attempts.settle(id);
        self.rows.invalidate(id);
    }

    /// `source_ms` is the source shard's watermark if slots migrated in.
    fn change_slots(&mut self, owned: OwnedSlots, source_ms: Option<u64>, meta: &ShardMetaRow) {
        self.rows = RowCache::default();
        self.slots = owned.slots.clone();
        self.owned = owned;
        match source_ms {
            Some(source_ms) => {
                self.watermark.inherit(source_ms, meta);
                self.timers.reload_window();
            }
            // Slots migrated away. The target shard redelivers their in-flight attempts. The timers
            // of the migrated tasks stay in the wheel and are skipped when they expire.
            None => self.attempts.retain_slots(&self.slots),
        }
    }
}
