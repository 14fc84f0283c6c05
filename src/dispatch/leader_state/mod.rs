//! In-memory state of the shards that this node leads: timers, in-flight attempts, tasks on hold
//! and the dispatch watermark.
//!
//! ```text
//!   LeaderState           locks a shard, reads the store and the clock, runs the driver
//!   +- NodeTotals         what the shards share: limits, counters and the DriverWakeup
//!   '- Shard              one per shard: what outlasts a term
//!      '- LedShard        one per term: moves tasks between the following parts
//!         +- Timers       the timer window, the timing wheel and the fair queue
//!         +- Overflow     the namespaces with too many due tasks to get more timers
//!         +- Attempts     tasks that have left the wheel and are not settled
//!         +- HeldTasks    tasks on hold, which are not dispatched while a change is pending
//!         +- Watermark    the due time up to which tasks may be dispatched
//!         '- RowCache     the rows of tasks that wait for their origin
//! ```
//!
//! The *driver* takes due timers from the wheels and passes them to each shard's *dispatcher*,
//! which sends the attempts. An attempt is *settled* once its outcome is replicated. Applied
//! entries, holds and permits arrive through the traits in [`listeners`].
//!
//! Each shard has its own lock. That lock is never held across an await or a disk read, and no
//! thread holds two shard locks.
//!
//! A shard's state lasts for one Raft term. If the leader lease lapses within the term, the shard
//! is only suspended: no task is passed to the dispatcher, and no attempt starts. Tasks that the
//! dispatcher has received but not started return to the wheel, and in-flight attempts remain
//! tracked. Keeping the state is safe, because no entry from another leader can be applied without
//! ending the term.
//!
//! Two other things stop dispatch. A *suspended namespace* gets no deliveries in any shard.
//! Delivery is *paused* after a restore, and while the node does not trust its clock (a *held*
//! clock).

mod attempts;
mod led_shard;
mod listeners;
mod overflow;
mod shard;
mod timers;
mod totals;
mod wakeup;
mod watermark;

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use attempts::Stage;
use boomerang_base::clock::Clock;
use boomerang_base::held_clock::HELD_CLOCK_ADVICE;
use boomerang_callback::WaitingAttempt;
use boomerang_core::locks::{Mutex, MutexGuard};
use boomerang_core::{GroupId, InstantMs, ItemId, NamespaceId, SHARDS_MAX};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_shard::{InFlightAttempt, InFlightAttempts};
use boomerang_store::Store;
use led_shard::OwnedSlots;
pub(crate) use led_shard::{DispatchMessage, LedShard};
pub(crate) use overflow::Refill;
use shard::Shard;
pub(crate) use timers::{DueIds, WindowBound, WindowSignals};
use tokio::sync::{mpsc, watch};
use totals::NodeTotals;

use crate::DispatchSettings;
use crate::activity::DispatchActivity;
use crate::fair_queue::{BurstThrottle, Timer};
use crate::limits::gates::Gates;
use crate::occurrences::OccurrenceLimiter;
use crate::suspensions::Suspensions;

/// How early tasks fire when [`Fault::FireEarly`] is injected.
const EARLY_MS: u64 = 250;
/// The node is behind if a due task waits longer than this for a dispatch thread.
const DELAY_MS_MAX: u64 = 20;
/// How long the node then counts as behind. Short, so that a busy namespace loses little throughput
/// to a single delay.
const BEHIND_FOR_MS: u64 = 250;

/// What the driver does next.
pub(crate) enum DriverAction {
    Again,
    Sleep,
    Stop,
}

pub struct LeaderState {
    /// Held while settling a batch of attempts that fail without being sent, so that the node
    /// settles only one such batch at a time.
    pub(crate) fail_unsent_lock: tokio::sync::Mutex<()>,
    /// Indexed by group ID, with the system shard first. Initialized on first use.
    shards: Vec<OnceLock<Mutex<Shard>>>,
    /// One past the highest initialized index in `shards`.
    shards_end: AtomicUsize,
    initial_shards: u16,
    totals: Arc<NodeTotals>,
    /// The group at which the next driver iteration starts. It rotates so that no shard is always
    /// last to get capacity.
    first_group: AtomicUsize,
    /// Locked only by the driver, for a whole iteration.
    throttle: Mutex<BurstThrottle>,
    /// The minute, counted from the Unix epoch, of the last warning about paused delivery.
    paused_warning_minute: AtomicU64,
    gates: Arc<Gates>,
    occurrences: OccurrenceLimiter,
    suspensions: Suspensions,
    store: Store,
    clock: Arc<dyn Clock>,
}

impl LeaderState {
    /// `initial_shards` is the number of shards that the cluster was bootstrapped with.
    pub fn new(
        store: Store,
        clock: Arc<dyn Clock>,
        settings: DispatchSettings,
        initial_shards: u16,
    ) -> Arc<Self> {
        let state = Arc::new(Self {
            fail_unsent_lock: tokio::sync::Mutex::new(()),
            shards: (0..=SHARDS_MAX).map(|_| OnceLock::new()).collect(),
            shards_end: AtomicUsize::new(0),
            initial_shards,
            totals: Arc::new(NodeTotals { settings, ..NodeTotals::default() }),
            first_group: AtomicUsize::new(0),
            throttle: Mutex::new(BurstThrottle::new(settings.burst_rate)),
            paused_warning_minute: AtomicU64::new(0),
            gates: Arc::default(),
            occurrences: OccurrenceLimiter::default(),
            suspensions: Suspensions::default(),
            store,
            clock,
        });
        state.reload_suspensions();
        state
    }

    pub fn suspensions(&self) -> &Suspensions {
        &self.suspensions
    }

    /// The dispatchers drop the due tasks of a suspended namespace, so a resume loads them again.
    fn reload_suspensions(&self) {
        match self.suspensions.reload(&self.store) {
            Ok(false) => {}
            // A namespace was resumed.
            Ok(true) => {
                for shard in self.shards() {
                    if let Some(led) = &mut shard.lock().leading {
                        led.timers.reload_window();
                    }
                }
            }
            // The state machine will hit the same error.
            Err(error) => tracing::error!(%error, "cannot read which namespaces are suspended"),
        }
    }

    /// Drops a task that the dispatcher has read, unless its namespace has been resumed since.
    pub(crate) fn wait_on_namespace(
        &self,
        group: GroupId,
        term: u64,
        id: ItemId,
        namespace: NamespaceId,
    ) -> Result<(), StoreError> {
        // Check under the shard's lock, so that the reload of a later resume finds the task gone.
        let is_dropped = self.in_term(group, term, |led| {
            self.suspensions.contains(namespace) && led.attempts.remove_if(id, Stage::is_read)
        });
        if is_dropped { Ok(()) } else { self.requeue(group, term, id) }
    }

    /// The storage format that the cluster currently writes.
    pub(crate) fn format(&self) -> Format {
        self.store.formats().write_format()
    }

    pub(crate) fn now_ms(&self) -> InstantMs {
        self.clock.now_ms()
    }

    pub fn settings(&self) -> &DispatchSettings {
        &self.totals.settings
    }

    pub fn activity(&self) -> &DispatchActivity {
        &self.totals.activity
    }

    /// This node's share of the limits of named destinations.
    pub fn gates(&self) -> &Arc<Gates> {
        &self.gates
    }

    pub fn occurrences(&self) -> &OccurrenceLimiter {
        &self.occurrences
    }

    /// See [`DispatchActivity::backlog_progress`]. Always `None` once dispatch has stopped.
    pub fn backlog_progress(&self) -> Option<u64> {
        self.activity().backlog_progress().filter(|_| !self.totals.wakeup.is_stopped())
    }

    fn shard(&self, group: GroupId) -> MutexGuard<'_, Shard> {
        let index = usize::from(group.0);
        let shard = self.shards[index].get_or_init(|| {
            self.shards_end.fetch_max(index + 1, Ordering::AcqRel);
            Mutex::default()
        });
        shard.lock()
    }

    fn shards(&self) -> impl Iterator<Item = &Mutex<Shard>> {
        self.shards[..self.shards_end.load(Ordering::Acquire)].iter().filter_map(OnceLock::get)
    }

    /// Runs `work` under the shard's lock. If this node does not lead `group` in `term`, returns
    /// the default value (`None`, false or empty) instead.
    pub(crate) fn in_term<T: Default>(
        &self,
        group: GroupId,
        term: u64,
        work: impl FnOnce(&mut LedShard) -> T,
    ) -> T {
        self.shard(group).led(term).map(work).unwrap_or_default()
    }

    /// Like [`Self::in_term`], for whichever term this node leads `group` in.
    pub(crate) fn in_any_term<T: Default>(
        &self,
        group: GroupId,
        work: impl FnOnce(&mut LedShard) -> T,
    ) -> T {
        self.shard(group).leading.as_deref_mut().map(work).unwrap_or_default()
    }

    pub(crate) fn leads(&self, group: GroupId, term: u64) -> bool {
        self.shard(group).led(term).is_some()
    }

    /// Whether this node leads `group` in any term.
    pub(crate) fn dispatches_for(&self, group: GroupId) -> bool {
        self.shard(group).leading.is_some()
    }

    /// Starts leading `group` in `term` with an empty window. All entries of earlier terms must
    /// have been applied. Returns the dispatcher's message channel and the window loader's signals.
    pub(crate) fn become_leader(
        &self,
        group: GroupId,
        term: u64,
    ) -> Result<(mpsc::UnboundedReceiver<DispatchMessage>, Arc<WindowSignals>), StoreError> {
        // Read from the store, because `meta` is unset if nothing was applied since startup.
        let stored = Key::shard_meta(group).read(&self.store)?;
        let owned = Key::owned(group).read(&self.store)?;
        let owned = boomerang_shard::owned_slots(owned, group, self.initial_shards);
        let owned = OwnedSlots { slots: Arc::new(owned.slots), fence_base: owned.fence_base };
        let now_ms = self.clock.now_ms();
        let mut shard = self.shard(group);
        // An entry may have been applied since the store was read, so the values in memory take
        // precedence.
        let meta = shard.meta.or(stored).unwrap_or_default();
        let owned = shard.owned.clone().unwrap_or(owned);
        let previous = shard.end_term();
        shard.awaited.retain(|id, (_, until_ms)| {
            // Cap the deadline, because the previous leader's clock may differ from ours.
            *until_ms = (*until_ms).min(now_ms + self.settings().outcome_wait_ms);
            *until_ms > now_ms && owned.slots.contains(id.slot())
        });
        let inherited = shard.awaited.clone();
        let (led, messages) = LedShard::new(term, &self.totals, &meta, owned, inherited, now_ms);
        let signals = led.timers.signals.clone();
        shard.start_term(led);
        // Free the previous term's state outside the lock.
        drop(shard);
        drop(previous);
        Ok((messages, signals))
    }

    /// Discards the state of `group` for `term`, and wakes any caller that waits for the shard to
    /// resume.
    pub(crate) fn step_down(&self, group: GroupId, term: u64) {
        let mut shard = self.shard(group);
        if shard.led(term).is_some() {
            let previous = shard.end_term();
            drop(shard);
            drop(previous);
        }
    }

    /// Suspends `group` because its leader lease is invalid. Nothing is dispatched until
    /// [`LedShard::resume`].
    ///
    /// The returned channel closes on resume or at the end of the term. Returns `None` if the term
    /// has already ended, or if the node is stopping and would never resume.
    pub(crate) fn suspend(&self, group: GroupId, term: u64) -> Option<watch::Receiver<()>> {
        // Check for a stop under the shard lock. If `stop` is called just after the check, it waits
        // for the lock and then clears the suspension.
        self.in_term(group, term, |led| (!self.totals.wakeup.is_stopped()).then(|| led.suspend()))
    }

    pub(crate) fn is_suspended(&self, group: GroupId, term: u64) -> bool {
        self.in_term(group, term, |led| led.attempts.is_suspended())
    }

    /// Stops dispatch permanently. Also clears all suspensions, because nothing polls the leader
    /// lease any more, so a suspended shard would never resume. Proposals that were waiting for a
    /// shard to resume are then retried by their callers.
    pub(crate) fn stop(&self) {
        self.totals.wakeup.stop();
        for shard in self.shards() {
            // Must also work on a poisoned lock.
            if let Some(led) = &mut shard.lock_ignoring_poison().leading {
                led.attempts.resume();
            }
        }
    }

    /// Whether delivery is paused, for all shards by a held clock, or for `group` by its metadata.
    pub(crate) fn is_paused(&self, group: GroupId) -> bool {
        self.clock.as_held().is_some() || self.in_any_term(group, |led| led.is_paused())
    }

    /// The number of shards that this node leads and whose delivery is paused.
    /// Takes no lock, because the urgent threads call it even while a dispatcher is stuck.
    pub fn paused_shards(&self) -> u32 {
        if self.clock.as_held().is_some() {
            return u32::try_from(self.totals.led.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
        }
        self.totals.paused.load(Ordering::Relaxed)
    }

    /// Warns that delivery is paused, at most once a minute for all shards together.
    pub(crate) fn warn_paused(&self) {
        let minute = self.clock.now_ms() / 60_000;
        if self.paused_warning_minute.swap(minute, Ordering::Relaxed) == minute {
            return;
        }
        if self.clock.as_held().is_some() {
            tracing::warn!(
                advice = HELD_CLOCK_ADVICE,
                "delivery is paused because the system clock is far ahead of the last run"
            );
        } else {
            tracing::warn!(
                "delivery is paused after a restore; no task is delivered and no job is leased \
                 until you run 'boomtool cluster resume'"
            );
        }
    }

    /// Runs one driver iteration, which passes tasks that are due and covered by the watermark to
    /// the dispatchers. `raise_watermark` proposes a higher watermark for a shard and term, and
    /// must not block.
    pub(crate) fn run_iteration(
        &self,
        raise_watermark: &dyn Fn(GroupId, u64, InstantMs),
    ) -> DriverAction {
        let NodeTotals { wakeup, activity, .. } = &*self.totals;
        if wakeup.is_stopped() {
            return DriverAction::Stop;
        }
        let _running = activity.driver.begin();
        wakeup.begin_scan();
        // When the clock is trusted again, the window loader or the resume wakes the driver.
        if self.clock.as_held().is_some() {
            return DriverAction::Sleep;
        }
        let early_ms = if Fault::FireEarly.is_on() { EARLY_MS } else { 0 };
        // Read the clock before taking a lock. A panic under the lock would poison it, and the
        // resulting panics would hide the original one.
        let now_ms = self.clock.now_ms() + early_ms;
        let mut sleep_until_ms = InstantMs::MAX;
        let group_count = self.shards_end.load(Ordering::Acquire);
        let first_group = self.first_group.load(Ordering::Relaxed);
        let mut rotated = false;
        let mut throttle = self.throttle.lock();
        throttle.advance(now_ms);
        throttle.is_behind = now_ms < self.totals.behind_until_ms.load(Ordering::Relaxed);
        for offset in 0..group_count {
            let index = (first_group + offset) % group_count;
            let group = GroupId(u16::try_from(index).expect("group IDs fit in a u16"));
            let mut shard = self.shard(group);
            let Some(led) = &mut shard.leading else { continue };
            if !led.is_dispatching() {
                continue;
            }
            if led.dispatch_due(now_ms, &mut throttle) && !rotated {
                // Start the next iteration after this shard. Advancing by only one index would
                // favor a shard that follows many idle ones: it would be served first whenever the
                // iteration starts at one of them.
                self.first_group.store(index + 1, Ordering::Relaxed);
                rotated = true;
            }
            let term = led.term;
            let raise = |up_to_ms| raise_watermark(group, term, up_to_ms);
            sleep_until_ms = sleep_until_ms.min(led.next_iteration_ms(now_ms, &throttle, raise));
        }
        wakeup.end_scan(sleep_until_ms.saturating_sub(early_ms));
        if sleep_until_ms <= now_ms { DriverAction::Again } else { DriverAction::Sleep }
    }

    /// Reports how long due tasks waited for a dispatch thread. A long wait means that the node
    /// is *behind*, and makes [`BurstThrottle`] limit each namespace that competes with another.
    pub(crate) fn record_delay(&self, since_ms: InstantMs, now_ms: InstantMs) {
        if now_ms > since_ms + DELAY_MS_MAX {
            self.totals.behind_until_ms.store(now_ms + BEHIND_FOR_MS, Ordering::Relaxed);
        }
    }

    /// Blocks the driver thread until the next iteration is due.
    pub(crate) fn sleep(&self) {
        self.totals.wakeup.sleep(&*self.clock);
    }

    /// Like [`LeaderState::sleep`], for a driver that runs as a Tokio task.
    pub(crate) async fn sleep_async(&self) {
        self.totals.wakeup.sleep_async(&*self.clock).await;
    }

    /// Makes the driver read the clock again. Call after moving a manual clock.
    pub fn clock_moved(&self) {
        self.totals.wakeup.wake_now();
    }

    /// Wakes the driver and the window loaders after a virtual clock has jumped.
    pub fn clock_jumped(&self) {
        for shard in self.shards() {
            if let Some(led) = &shard.lock().leading {
                led.timers.signals.shrunk.notify_one();
            }
        }
        self.clock_moved();
    }

    /// Whether window loading should continue. Also true if the term has ended, which the loader
    /// detects when it continues.
    pub(crate) fn has_capacity(&self, group: GroupId, term: u64) -> bool {
        let now_ms = self.clock.now_ms();
        !self.in_term(group, term, |led| led.is_window_full(now_ms))
    }

    /// Whether a previous leader or another shard may have dispatched a task due at `due_ms`. Also
    /// true if the term has ended. After a restore, it does not cover attempts that the old cluster
    /// dispatched after the backup.
    pub(crate) fn maybe_dispatched_earlier(
        &self,
        group: GroupId,
        term: u64,
        due_ms: InstantMs,
    ) -> bool {
        self.shard(group).led(term).is_none_or(|led| due_ms <= led.watermark.redeliver_until_ms)
    }

    /// Ends the wait of these attempts for their origin. The attempts must all belong to one
    /// shard. Returns the tasks that should proceed. Those tasks now count as in flight.
    pub(crate) fn end_wait(&self, waiters: &[WaitingAttempt]) -> DueIds {
        let Some(first) = waiters.first() else { return DueIds::new() };
        let mut shard = self.shard(first.group);
        let admitted = waiters
            .iter()
            .filter(|waiter| shard.led(waiter.term).is_some_and(|led| led.try_admit(waiter)));
        admitted.map(|waiter| (waiter.due_ms, waiter.task)).collect()
    }

    /// Requeues a task that was passed to the dispatcher but not sent, for example because it was
    /// settled, removed or rescheduled in the meantime. Does nothing if the task was queued again,
    /// or if another attempt is in flight, because settling that one schedules the next.
    pub(crate) fn requeue(&self, group: GroupId, term: u64, id: ItemId) -> Result<(), StoreError> {
        if self.in_term(group, term, |led| led.attempts.remove_if(id, Stage::is_read)) {
            self.reinsert_timer(group, term, id)?;
        }
        Ok(())
    }

    /// Requeues a task after the request to park its `version` turned out to be stale.
    pub(crate) fn abort_parking(
        &self,
        group: GroupId,
        term: u64,
        id: ItemId,
        version: u64,
    ) -> Result<(), StoreError> {
        let parking = Stage::Parking { version };
        if self.in_term(group, term, |led| led.attempts.remove_if(id, |stage| stage == parking)) {
            self.reinsert_timer(group, term, id)?;
        }
        Ok(())
    }

    /// Requeues inherited attempts whose outcome was not reported by the deadline.
    pub(crate) fn expire_inherited(&self, group: GroupId, term: u64) -> Result<(), StoreError> {
        let now_ms = self.clock.now_ms();
        let expired = self.in_term(group, term, |led| led.attempts.expire_inherited(now_ms));
        expired.into_iter().try_for_each(|id| self.reinsert_timer(group, term, id))
    }

    /// Returns a task to the wheel after it was removed from the in-flight attempts.
    fn reinsert_timer(&self, group: GroupId, term: u64, id: ItemId) -> Result<(), StoreError> {
        // Read the task only after it has been removed. Releasing a hold inserts no timer for a
        // task that is in flight, so this read must see the change that the hold was for. If the
        // task is rescheduled after this read, the reschedule inserts its own timer, which the
        // insert below does not overwrite.
        if let Some((task, cursor)) = boomerang_shard::read_task(&self.store, group, id)? {
            let timer = Timer::of_task(id, &task);
            self.in_term(group, term, |led| led.reinsert(timer, cursor.timer_ms(), cursor.due_ms));
        }
        Ok(())
    }

    /// Records that these attempts are about to be written to the Raft log as in flight. Their
    /// outcomes are then reported to the next leader, even if the term ends before this node
    /// applies that entry.
    pub(crate) fn mark_awaited(&self, group: GroupId, term: u64, record: &InFlightAttempts) {
        let mut shard = self.shard(group);
        for sent in &record.attempts {
            let stage = shard.led(term).and_then(|led| led.attempts.stage(sent.id));
            if stage == Some(Stage::dispatched(*sent)) {
                shard.awaited.insert(sent.id, (*sent, record.until_ms));
            }
        }
    }

    /// How much longer the current leader waits for this attempt's outcome. `None` if it is not
    /// waiting.
    pub(crate) fn awaited_for(&self, group: GroupId, sent: InFlightAttempt) -> Option<Duration> {
        let (awaited, until_ms) = *self.shard(group).awaited.get(&sent.id)?;
        (awaited == sent)
            .then(|| self.clock.until(until_ms))
            .filter(|remaining| !remaining.is_zero())
    }

    /// The shard's last applied metadata. `None` if nothing was applied since startup.
    pub fn meta(&self, group: GroupId) -> Option<ShardMetaRow> {
        self.shard(group).meta
    }

    /// The shard's due tasks that wait for the previous holder of their key.
    pub fn tasks_waiting_on_order(&self, group: GroupId) -> Vec<ItemId> {
        self.in_any_term(group, |led| led.attempts.waiting_on_order.iter().copied().collect())
    }

    /// The shard's tasks that have an attempt that was sent and is not settled yet.
    pub fn sent_tasks(&self, group: GroupId) -> HashSet<ItemId> {
        // Hash the IDs after releasing the shard lock.
        self.in_any_term(group, |led| led.attempts.sent_tasks()).into_iter().collect()
    }

    /// Locks one shard at a time, so the result is not an atomic snapshot.
    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for shard in self.shards() {
            let shard = shard.lock();
            counts.missed += shard.missed;
            counts.expired += shard.expired;
            let Some(led) = &shard.leading else { continue };
            match led.attempts.is_suspended() {
                true => counts.suspended += 1,
                false => counts.led += 1,
            }
            counts.dead_letters_limit_percent =
                counts.dead_letters_limit_percent.max(led.usage.dead_letters_limit);
            counts.dead_letters_retention_percent =
                counts.dead_letters_retention_percent.max(led.usage.dead_letters_age);
            counts.history_limit_percent =
                counts.history_limit_percent.max(led.usage.history_limit);
            counts.timers += led.timers.count();
            counts.wheel_bytes += led.timers.wheel.allocated_bytes();
            counts.in_flight += led.attempts.count();
            counts.waiting += led.attempts.waiting_on_concurrency.len();
        }
        counts
    }
}

/// Totals for this node's metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Shards led with a valid lease. Summed over all nodes, a shard counts twice only briefly
    /// during a leader change.
    pub led: usize,
    /// Shards led without a valid lease, which dispatch nothing.
    pub suspended: usize,
    pub timers: usize,
    pub wheel_bytes: usize,
    pub in_flight: usize,
    /// Tasks waiting for an origin.
    pub waiting: usize,
    /// Occurrences that were skipped or merged while this process led their shard.
    pub missed: u64,
    /// Dead letters that the age or size limits removed while this process led their shard.
    pub expired: u64,
    /// Highest usage of the per-shard dead letter limit by any namespace, in percent.
    pub dead_letters_limit_percent: u64,
    /// Age of the oldest dead letter, in percent of the retention period.
    pub dead_letters_retention_percent: u64,
    /// Highest usage of the per-shard hourly history limit by any namespace, in percent.
    pub history_limit_percent: u64,
}
