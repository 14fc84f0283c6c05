//! In-memory state of the shards that this node leads: timers, in-flight attempts, tasks on hold
//! and the dispatch watermark.
//!
//! - The *look-ahead window* is the range of due times whose tasks are loaded from the on-disk
//!   due-time index into the shard's timing wheel.
//! - The *driver* takes due timers from the wheels and passes them to each shard's *dispatcher*,
//!   which sends the attempts. An attempt is *settled* once its outcome is replicated.
//! - The *dispatch watermark* is a replicated time. Only tasks due up to it may be dispatched, so a
//!   later leader knows which attempts may be in flight.
//! - A task is *on hold*, and is not dispatched, while a proposed change to it is pending.
//!
//! Each shard has its own lock. That lock is never held across an await or a disk read, and no
//! thread holds two shard locks. State shared by all shards (the counters and the driver's wake-up
//! time) is atomic. [`LeaderState`] observes every applied entry in log order ([`Observer`]) and
//! tells the proposer whether a task may be in flight ([`DispatchTracker`]).
//!
//! A shard's state lasts for one Raft term. If the leader lease lapses within the term, the shard
//! is only *suspended*: no task is passed to the dispatcher, and no attempt starts. Tasks that the
//! dispatcher has received but not started return to the wheel, and in-flight attempts remain
//! tracked. Keeping the state is safe, because no entry from another leader can be applied without
//! ending the term.
//!
//! The wheel may hold stale timers, because the due-time index is read while the state machine's
//! `apply` changes it. A stale timer is harmless, because the dispatcher checks each task against
//! the store before sending it. A missing timer is not: a task that is not in the wheel is never
//! dispatched.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_base::held_clock::HELD_CLOCK_ADVICE;
use boomerang_callback::{AdmissionListener, DestinationName, Permit, WaitingAttempt};
use boomerang_core::locks::{Condvar, Mutex, MutexGuard};
use boomerang_core::{Failure, Fence, GroupId, InstantMs, SHARDS_MAX, Slot, SlotSet, TaskId};
use boomerang_faults::Fault;
use boomerang_raft::Observer;
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::rows::restore::RestoreState;
use boomerang_shard::{DispatchStatus, Effect, InFlightAttempt, InFlightAttempts};
use boomerang_store::Store;
use boomerang_wheel::Wheel;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::DispatchSettings;
use crate::activity::DispatchActivity;
use crate::fair_queue::{BurstThrottle, FairQueue, Timer};
use crate::held::HeldTasks;
use crate::ids::{IdMap, IdSet};
use crate::limits::gates::{Gates, LedShards};
use crate::propose::DispatchTracker;
use crate::row_cache::{CACHE_BYTES_MAX, RowCache};

/// Maximum number of attempts moved from a destination's wait queue back to the wheel per
/// acquisition of a shard lock.
const REQUEUE_BATCH_MAX: usize = 1_024;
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
/// Maximum number of timers moved from the wheel to the fair queue per driver iteration.
const EXPIRE_BATCH_MAX: usize = 8_192;
/// Maximum number of timers evicted from the wheel per acquisition of a shard lock. Evicting this
/// many takes a few milliseconds.
const EVICT_BATCH_MAX: usize = 16_384;
/// Upper bound on [`LeaderState::soon_ms`].
const DUE_SOON_MS_MAX: u64 = 10_000;
/// How early tasks fire when [`Fault::FireEarly`] is injected.
const EARLY_MS: u64 = 250;
/// How long before a due time the driver proposes a watermark that covers it.
const WATERMARK_LEAD_MS: u64 = 500;
/// How far a wheel may fall behind in moving timers down to its lower levels. Beyond this lag, the
/// driver advances the wheel even though no task is due.
const WHEEL_LAG_MS_MAX: u64 = 60_000;

/// Tasks that are due now. Each client's tasks are in due order.
pub type DueIds = Vec<(InstantMs, TaskId)>;

/// A message to a shard's dispatcher.
#[derive(Debug)]
pub(crate) enum DispatchMessage {
    Due(DueIds),
    /// Attempts that were waiting for their destination and now have a permit.
    Admitted(Vec<(WaitingAttempt, Permit)>),
    /// Attempts that are waiting for a destination that is down.
    DestinationDown(Vec<WaitingAttempt>, Failure, DestinationName),
}

/// Progress of an attempt from the wheel to its receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AttemptStage {
    /// Passed to the dispatcher. `read_started` is set just before the dispatcher reads the task
    /// from the store, and no attempt may start until then. The dispatcher may still hold a copy
    /// from an earlier time that the task was queued, and that copy may be stale.
    Queued {
        read_started: bool,
    },
    /// Like `Queued`, but after waiting for the destination.
    Admitted {
        read_started: bool,
    },
    /// A request to park this version of the task is pending. No attempt can start until the task
    /// has been through the wheel again, so it does not count as possibly dispatched.
    Parking {
        version: u64,
    },
    Dispatched {
        occurrence: u64,
        attempt: u32,
    },
}

impl AttemptStage {
    fn dispatched(sent: InFlightAttempt) -> Self {
        Self::Dispatched { occurrence: sent.occurrence, attempt: sent.attempt }
    }
}

/// A position in the due-time index, such as the end of the look-ahead window. It consists of a due
/// time and a task ID. With `None` as the ID, the position precedes every task that has this due
/// time.
pub type WindowBound = (InstantMs, Option<TaskId>);

fn is_before(due_ms: InstantMs, id: TaskId, window_end: WindowBound) -> bool {
    (due_ms, Some(id)) < window_end
}

/// Wakes the window loader, the Tokio task that loads a shard's look-ahead window into the wheel.
#[derive(Default)]
pub(crate) struct WindowSignals {
    /// Timers have left the wheel.
    pub capacity_freed: Notify,
    /// The window shrank because there were too many timers, or it must be reloaded or extended.
    pub shrunk: Notify,
}

/// State of a shard for one term in which this node leads it.
struct LedShard {
    term: u64,
    wheel: Wheel<Timer>,
    /// Due tasks not yet passed to the dispatcher.
    fair_queue: FairQueue,
    /// Whether the fair queue is blocked by the burst throttle rather than by a lack of capacity.
    /// If so, the driver retries after a millisecond and does not need to be woken.
    is_throttled: bool,
    /// Number of tasks that the dispatcher has been passed but has not processed yet.
    dispatcher_backlog: usize,
    /// End of the look-ahead window. When an applied entry schedules a task before this position,
    /// the task goes directly into the wheel.
    window_end: WindowBound,
    /// How far the window has been loaded: every stored task before this position is in the wheel,
    /// in flight or finished. Trails `window_end` while loading is in progress.
    loaded: WindowBound,
    /// Tasks passed to the dispatcher and not yet settled.
    in_flight: IdMap<AttemptStage>,
    /// Attempts that wait for a job or workflow run. They use no in-flight capacity, and a leader
    /// transfer does not wait for them. Removing an entry stops the wait for that job or run.
    long_running: IdMap<(InFlightAttempt, DropGuard)>,
    /// In-flight attempts sent by a previous leader, each with the deadline for its outcome.
    inherited: BTreeMap<TaskId, (InFlightAttempt, InstantMs)>,
    /// Tasks that wait for capacity at their destination. They are neither in the wheel nor in
    /// flight. A task that finishes while waiting stays in this set until it reaches the front of
    /// the destination's wait queue. A task that was put on hold and released can be in the wait
    /// queue more than once.
    waiting: IdSet,
    /// Due tasks that wait for the previous holder of their key. They are neither in the wheel nor
    /// in flight.
    blocked: IdSet,
    rows: RowCache,
    /// Slots whose tasks may be dispatched: the owned slots, minus any that are about to migrate
    /// away. During a migration the store can also hold tasks of other slots.
    slots: Arc<SlotSet>,
    owned: OwnedSlots,
    /// The window must be reloaded from the start, for example because slots migrated in.
    needs_reload: bool,
    watermark_ms: InstantMs,
    /// The watermark at the start of this term, raised to the source shard's watermark when slots
    /// migrate in. Another leader may have dispatched any task due up to this time.
    inherited_watermark_ms: InstantMs,
    /// Like `inherited_watermark_ms`, but without the time that a restore has added while nothing
    /// was dispatched. Occurrences due in that time follow their missed-occurrence policy.
    redeliver_until_ms: InstantMs,
    /// While this says that delivery is paused, timers stay in the wheel.
    restore: Option<RestoreState>,
    /// A proposal to raise the watermark is in progress.
    raising_watermark: bool,
    /// The sequence number of the last fencing token issued in this term.
    fence_seq: u64,
    to_dispatcher: mpsc::UnboundedSender<DispatchMessage>,
    signals: Arc<WindowSignals>,
    /// Set during a leader transfer. While it is set, nothing is dispatched. Notified when no
    /// attempt is in flight.
    draining: Option<Arc<Notify>>,
    /// Signaled when attempts leave `in_flight`.
    completions: watch::Sender<()>,
    /// Set while the leader lease is invalid. While it is set, nothing is dispatched. The sender is
    /// dropped on resume or at the end of the term, which wakes its subscribers.
    suspended: Option<watch::Sender<()>>,
    /// See [`Counts::dead_letters_limit_percent`].
    dead_letters_limit_percent: u64,
    /// See [`Counts::dead_letters_retention_percent`].
    dead_letters_retention_percent: u64,
    /// See [`Counts::history_limit_percent`].
    history_limit_percent: u64,
}

/// The slots that a shard owns, and the offset added to the term in its fencing tokens.
#[derive(Debug, Clone)]
struct OwnedSlots {
    slots: Arc<SlotSet>,
    fence_base: u64,
}

/// State of one shard on this node, whether or not the node leads it.
#[derive(Default)]
struct Shard {
    /// The shard's slots after the last applied change of ownership. `None` if no such change was
    /// applied since startup, or since a snapshot replaced the state.
    owned: Option<OwnedSlots>,
    leading: Option<Box<LedShard>>,
    held: HeldTasks,
    /// The last applied metadata. `None` if nothing was applied since startup.
    meta: Option<ShardMetaRow>,
    /// The last term in which this node led the shard, and the last fencing sequence number in that
    /// term. Prevents reusing a fencing token when leadership restarts within one term.
    fence: (u64, u64),
    /// Attempts recorded as in flight during a leader transfer, each with the deadline for its
    /// outcome. They were sent by another node, or by this node in an earlier term.
    awaited: BTreeMap<TaskId, (InFlightAttempt, InstantMs)>,
}

impl Shard {
    fn led(&mut self, term: u64) -> Option<&mut LedShard> {
        Some(self.led_and_held(term)?.0)
    }

    fn led_and_held(&mut self, term: u64) -> Option<(&mut LedShard, &HeldTasks)> {
        let leading = self.leading.as_deref_mut().filter(|leading| leading.term == term)?;
        Some((leading, &self.held))
    }
}

impl LedShard {
    /// Restarts loading at the start of the due-time index. Call this when the loaded range has
    /// tasks that are missing from the wheel. Also clears the fair queue, because its tasks are
    /// reloaded too. Returns the number of tasks removed from the fair queue.
    #[must_use]
    fn reload_window(&mut self) -> usize {
        self.loaded = (0, None);
        self.needs_reload = true;
        self.signals.shrunk.notify_one();
        std::mem::take(&mut self.fair_queue).len()
    }

    fn is_paused(&self) -> bool {
        self.restore.is_some_and(RestoreState::is_paused)
    }

    /// Call after removing attempts from `in_flight`.
    fn notify_completion(&self) {
        self.completions.send_replace(());
        if let Some(draining) = self.draining.as_ref().filter(|_| self.in_flight.is_empty()) {
            draining.notify_one();
        }
    }

    /// The in-flight capacity that `count` attempts of this shard use: none while it is suspended.
    fn capacity_used_by(&self, count: usize) -> usize {
        if self.suspended.is_some() { 0 } else { count }
    }

    /// Tasks that use memory: timers plus tasks waiting for a destination.
    fn tasks_in_memory(&self) -> usize {
        self.timers() + self.waiting.len()
    }

    fn timers(&self) -> usize {
        self.wheel.len() + self.fair_queue.len()
    }

    /// Whether the shard has reached `limit` tasks in memory. Tasks that wait for a destination
    /// count toward the limit, but must not crowd out timers. The limit therefore applies only if
    /// timers make up at least half of it, or if the waiting tasks alone reach twice the limit.
    fn reaches_limit(&self, limit: usize) -> bool {
        self.tasks_in_memory() >= limit
            && (self.timers() >= limit / 2 || self.waiting.len() >= 2 * limit)
    }

    /// Removes and returns up to `capacity` tasks that are due and covered by the watermark.
    fn next_due(
        &mut self,
        now_ms: InstantMs,
        capacity: usize,
        throttle: &mut BurstThrottle,
    ) -> DueIds {
        let mut due = Vec::new();
        // A timer beyond the watermark stays in the wheel, even if it is overdue.
        self.wheel.expire(now_ms.min(self.watermark_ms), EXPIRE_BATCH_MAX, &mut due);
        self.fair_queue.next_batch(due, capacity, throttle)
    }

    /// Adds a due task to `in_flight`. Returns false if the task already has an attempt in
    /// progress.
    fn mark_queued(&mut self, id: TaskId) -> bool {
        if self.long_running.contains_key(&id) {
            return false;
        }
        match self.in_flight.entry(id) {
            // A stale timer from the window load. The current attempt must settle first.
            std::collections::hash_map::Entry::Occupied(_) => false,
            std::collections::hash_map::Entry::Vacant(entry) => {
                entry.insert(AttemptStage::Queued { read_started: false });
                true
            }
        }
    }
}

/// What the driver does next.
pub(crate) enum DriverAction {
    Again,
    Sleep,
    Stop,
}

/// Sleep and wake-up state of the driver, which is a thread or a Tokio task.
///
/// No wake-up is lost, although no single lock covers the protocol. Code that needs to wake the
/// driver first updates the shard's state and then lowers `until_ms`. The driver first sets
/// `until_ms` to the maximum, then scans the shards, then lowers it to the earliest time that it
/// found. A change to a shard that was already scanned therefore still wakes the driver in time.
struct DriverSleep {
    until_ms: AtomicU64,
    stopped: AtomicBool,
    /// Held from the final check of `until_ms` and `stopped` until the thread blocks.
    sleep_lock: Mutex<()>,
    thread: Condvar,
    task: Notify,
}

impl DriverSleep {
    fn new() -> Self {
        let sleep_lock = Mutex::new(());
        let thread = Condvar::new();
        let task = Notify::new();
        Self {
            until_ms: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
            sleep_lock,
            thread,
            task,
        }
    }

    /// Ensures that the driver runs an iteration no later than `at_ms`.
    fn wake_at(&self, at_ms: InstantMs) {
        // Most calls change nothing. Load first to avoid writing to a cache line that all shards
        // share.
        if at_ms < self.until_ms.load(Ordering::SeqCst)
            && at_ms < self.until_ms.fetch_min(at_ms, Ordering::SeqCst)
        {
            self.wake();
        }
    }

    /// Wakes the driver. Taking `sleep_lock` first ensures that the driver thread is not between
    /// its final check and its wait, where it would miss the notification.
    fn wake(&self) {
        drop(self.sleep_lock.lock_ignoring_poison());
        self.thread.notify_one();
        self.task.notify_one();
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }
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
    /// Number of shards that this node leads.
    led: AtomicUsize,
    /// Number of those shards whose delivery is paused after a restore.
    paused: AtomicU32,
    /// Number of attempts that count against the in-flight limit. The attempts of a suspended shard
    /// do not count, because a suspension can last for hours and would block the other shards.
    in_flight: AtomicUsize,
    /// Number of timers in all wheels and fair queues.
    timers: AtomicUsize,
    /// The group at which the next driver iteration starts. It rotates so that no shard is always
    /// last to get capacity.
    first_group: AtomicUsize,
    /// The minute, counted from the Unix epoch, of the last warning about paused delivery.
    paused_warning_minute: AtomicU64,
    /// See [`Counts::missed`].
    missed: AtomicU64,
    /// See [`Counts::expired`].
    expired: AtomicU64,
    /// Locked only by the driver, for a whole iteration.
    throttle: Mutex<BurstThrottle>,
    sleep: DriverSleep,
    activity: DispatchActivity,
    gates: Arc<Gates>,
    /// Cancelled when the node stops, which ends all waits for jobs.
    stopping: CancellationToken,
    store: Store,
    clock: Arc<dyn Clock>,
    settings: DispatchSettings,
}

impl LeaderState {
    /// `initial_shards` is the number of shards that the cluster was bootstrapped with.
    pub fn new(
        store: Store,
        clock: Arc<dyn Clock>,
        settings: DispatchSettings,
        initial_shards: u16,
    ) -> Arc<Self> {
        Arc::new(Self {
            fail_unsent_lock: tokio::sync::Mutex::new(()),
            shards: (0..=SHARDS_MAX).map(|_| OnceLock::new()).collect(),
            shards_end: AtomicUsize::new(0),
            initial_shards,
            led: AtomicUsize::new(0),
            paused: AtomicU32::new(0),
            in_flight: AtomicUsize::new(0),
            timers: AtomicUsize::new(0),
            first_group: AtomicUsize::new(0),
            paused_warning_minute: AtomicU64::new(0),
            missed: AtomicU64::new(0),
            expired: AtomicU64::new(0),
            throttle: Mutex::new(BurstThrottle::new(settings.burst_rate)),
            sleep: DriverSleep::new(),
            activity: DispatchActivity::default(),
            gates: Arc::default(),
            stopping: CancellationToken::new(),
            store,
            clock,
            settings,
        })
    }

    /// The storage format that the cluster currently writes.
    pub(crate) fn format(&self) -> Format {
        self.store.formats().write_format()
    }

    pub(crate) fn now_ms(&self) -> InstantMs {
        self.clock.now_ms()
    }

    pub fn settings(&self) -> &DispatchSettings {
        &self.settings
    }

    pub fn activity(&self) -> &DispatchActivity {
        &self.activity
    }

    /// This node's share of the limits of named destinations.
    pub fn gates(&self) -> &Arc<Gates> {
        &self.gates
    }

    /// See [`DispatchActivity::backlog_progress`]. Always `None` once dispatch has stopped.
    pub fn backlog_progress(&self) -> Option<u64> {
        self.activity.backlog_progress().filter(|_| !self.sleep.is_stopped())
    }

    fn shard(&self, group: GroupId) -> MutexGuard<'_, Shard> {
        let index = usize::from(group.0);
        let shard = self.shards[index].get_or_init(|| {
            self.shards_end.fetch_max(index + 1, Ordering::AcqRel);
            Mutex::default()
        });
        shard.lock()
    }

    /// All entries up to the highest initialized one. Some may be uninitialized.
    fn shards(&self) -> &[OnceLock<Mutex<Shard>>] {
        &self.shards[..self.shards_end.load(Ordering::Acquire)]
    }

    /// How many of this shard's tasks may be passed to the dispatcher now.
    fn dispatch_capacity(&self, leading: &LedShard, throttle: &BurstThrottle) -> usize {
        let in_flight =
            self.settings.in_flight_max.saturating_sub(self.in_flight.load(Ordering::SeqCst));
        let node_max = if leading.fair_queue.is_lone_burst(throttle) {
            LONE_BURST_BACKLOG_MAX
        } else {
            BACKLOG_MAX
        };
        let shard_max = node_max / self.led.load(Ordering::Relaxed).max(1);
        in_flight.min(
            shard_max
                .clamp(SHARD_BACKLOG_MIN, BACKLOG_MAX)
                .saturating_sub(leading.dispatcher_backlog),
        )
    }

    /// Frees in-flight capacity for `count` attempts, and wakes the driver if capacity was
    /// exhausted.
    fn release_capacity(&self, count: usize) {
        if count > 0
            && self.in_flight.fetch_sub(count, Ordering::SeqCst) >= self.settings.in_flight_max
        {
            self.sleep.wake_at(0);
        }
    }

    /// Records that the dispatcher has processed `count` due tasks.
    pub(crate) fn mark_processed(&self, group: GroupId, term: u64, count: usize) {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return };
        leading.dispatcher_backlog -= count;
        self.activity.backlog.fetch_sub(count, Ordering::Relaxed);
        if count > 0 && !leading.fair_queue.is_empty() && !leading.is_throttled {
            self.sleep.wake_at(0);
        }
    }

    /// Stops throttling the burst that `timer` belongs to.
    pub(crate) fn unthrottle(&self, group: GroupId, term: u64, timer: Timer) {
        if let Some(leading) = self.shard(group).led(term) {
            leading.fair_queue.unthrottle(timer);
        }
    }

    fn acquire_capacity(&self, count: usize) {
        self.in_flight.fetch_add(count, Ordering::SeqCst);
    }

    fn add_timers(&self, count: usize) {
        self.timers.fetch_add(count, Ordering::Relaxed);
    }

    fn remove_timers(&self, count: usize) {
        self.timers.fetch_sub(count, Ordering::Relaxed);
    }

    /// Removes and returns the shard's state for the current term. Drop the result only after
    /// releasing the shard lock. The state may own destination permits. Dropping a permit admits
    /// the next waiter, and admitting a waiter takes the shard lock.
    #[must_use = "drop it after releasing the shard lock"]
    fn drop_leading(&self, shard: &mut Shard) -> Option<Box<LedShard>> {
        let previous = shard.leading.take()?;
        self.led.fetch_sub(1, Ordering::Relaxed);
        self.paused.fetch_sub(previous.is_paused().into(), Ordering::Relaxed);
        self.remove_timers(previous.timers());
        self.activity.backlog.fetch_sub(previous.dispatcher_backlog, Ordering::Relaxed);
        self.release_capacity(previous.capacity_used_by(previous.in_flight.len()));
        shard.fence = (previous.term, previous.fence_seq);
        Some(previous)
    }

    /// Starts leading `group` in `term` with an empty window. All entries of earlier terms must
    /// have been applied. Returns the dispatcher's message channel and the window loader's signals.
    pub(crate) fn become_leader(
        &self,
        group: GroupId,
        term: u64,
    ) -> Result<(mpsc::UnboundedReceiver<DispatchMessage>, Arc<WindowSignals>), StoreError> {
        let (to_dispatcher, messages) = mpsc::unbounded_channel();
        let signals = Arc::new(WindowSignals::default());
        // Read from the store, because `meta` is unset if nothing was applied since startup.
        let stored: Option<ShardMetaRow> = get_row(&self.store, &Key::shard_meta(group))?;
        let owned = boomerang_shard::owned_slots(
            get_row(&self.store, &Key::owned(group))?,
            group,
            self.initial_shards,
        );
        let owned = OwnedSlots { slots: Arc::new(owned.slots), fence_base: owned.fence_base };
        let now_ms = self.clock.now_ms();
        let mut shard = self.shard(group);
        // An entry may have been applied since the store was read, so the values in memory take
        // precedence.
        let meta = shard.meta.or(stored).unwrap_or_default();
        let watermark_ms = meta.watermark_ms;
        let owned = shard.owned.clone().unwrap_or(owned);
        let window_start = (if Fault::SkipOverdue.is_on() { now_ms } else { 0 }, None);
        let previous = self.drop_leading(&mut shard);
        shard.held.start_term(term);
        shard.awaited.retain(|id, (_, until_ms)| {
            // Cap the deadline, because the previous leader's clock may differ from ours.
            *until_ms = (*until_ms).min(now_ms + self.settings.outcome_wait_ms);
            *until_ms > now_ms && owned.slots.contains(id.slot())
        });
        let inherited = shard.awaited.clone();
        let in_flight: IdMap<AttemptStage> = inherited
            .iter()
            .map(|(id, (sent, _))| (*id, AttemptStage::dispatched(*sent)))
            .collect();
        self.acquire_capacity(in_flight.len());
        let (fence_term, last_seq) = shard.fence;
        shard.leading = Some(Box::new(LedShard {
            term,
            // A timer that is due before the wheel's current time expires immediately, even if the
            // watermark does not cover it. The wheel must therefore start at a time no later than
            // the watermark.
            wheel: Wheel::new(self.settings.wheel, now_ms.min(watermark_ms)),
            fair_queue: FairQueue::default(),
            is_throttled: false,
            dispatcher_backlog: 0,
            window_end: window_start,
            loaded: window_start,
            in_flight,
            long_running: IdMap::default(),
            inherited,
            waiting: IdSet::default(),
            blocked: IdSet::default(),
            rows: RowCache::default(),
            slots: owned.slots.clone(),
            owned,
            needs_reload: false,
            watermark_ms,
            inherited_watermark_ms: watermark_ms,
            redeliver_until_ms: meta.own_watermark_ms(),
            restore: meta.restore,
            raising_watermark: false,
            fence_seq: if fence_term == term { last_seq } else { 0 },
            to_dispatcher,
            signals: signals.clone(),
            draining: None,
            completions: watch::Sender::new(()),
            suspended: None,
            dead_letters_limit_percent: 0,
            dead_letters_retention_percent: 0,
            history_limit_percent: 0,
        }));
        self.led.fetch_add(1, Ordering::Relaxed);
        self.paused.fetch_add(meta.is_paused().into(), Ordering::Relaxed);
        drop(shard);
        drop(previous);
        Ok((messages, signals))
    }

    /// Discards the state of `group` for `term`, and wakes any caller that waits for the shard to
    /// resume.
    pub(crate) fn step_down(&self, group: GroupId, term: u64) {
        let mut shard = self.shard(group);
        if shard.led(term).is_some() {
            let previous = self.drop_leading(&mut shard);
            drop(shard);
            drop(previous);
        }
    }

    /// Extends the window to `until`. From now on, a newly scheduled task that is due before
    /// `until` goes directly into the wheel. Returns the position from which to continue loading,
    /// or `None` if the term has ended.
    pub(crate) fn extend_window(
        &self,
        group: GroupId,
        term: u64,
        until: WindowBound,
    ) -> Option<WindowBound> {
        let mut shard = self.shard(group);
        let leading = shard.led(term)?;
        leading.window_end = leading.window_end.max(until);
        leading.needs_reload = false;
        Some(leading.loaded)
    }

    /// Inserts due-time index rows into the wheel. `rows` must be in due order and complete up to
    /// `upto`.
    ///
    /// Returns whether there is capacity for more, or `None` if the term has ended. If there is no
    /// capacity, the window is cut off at `upto`. If the window shrank while `rows` were being
    /// read, it keeps its earlier end.
    pub(crate) fn load(
        &self,
        group: GroupId,
        term: u64,
        rows: &[(InstantMs, Timer)],
        upto: WindowBound,
    ) -> Option<bool> {
        let mut shard = self.shard(group);
        let (leading, held) = shard.led_and_held(term)?;
        if leading.needs_reload {
            // A reload was requested while these rows were being read, for example because slots
            // migrated in. Tasks that precede these rows may be missing from the wheel.
            return Some(false);
        }
        // The window may have shrunk while these rows were being read. A task scheduled beyond the
        // new end since then is in neither the wheel nor these rows, so the rows count as complete
        // only up to that end.
        let has_shrunk = leading.window_end < upto;
        let upto = upto.min(leading.window_end);
        let added_count: usize = rows
            .iter()
            .filter(|(due_ms, timer)| {
                (*due_ms, Some(timer.id)) <= upto && leading.slots.contains(timer.id.slot())
            })
            // Skip tasks on hold. If they still exist when the hold is released, they are requeued
            // then.
            .filter(|(_, timer)| {
                !leading.in_flight.contains_key(&timer.id) && !held.is_held(term, timer.id)
            })
            .map(|(due_ms, timer)| {
                let is_new = leading.wheel.insert(*due_ms, *timer);
                // The task migrated away and back, and is now due earlier than its old timer.
                if !is_new
                    && leading.wheel.due_of(timer).is_some_and(|current_ms| current_ms > *due_ms)
                {
                    leading.wheel.reschedule(*due_ms, *timer);
                }
                usize::from(is_new)
            })
            .sum();
        self.add_timers(added_count);
        leading.loaded = leading.loaded.max(upto);
        let has_capacity = !has_shrunk && !leading.reaches_limit(self.timers_per_shard());
        if !has_capacity {
            leading.window_end = upto;
            leading.loaded = upto;
        }
        let wake_ms = leading.wheel.next_wake_ms().unwrap_or(InstantMs::MAX);
        self.sleep.wake_at(wake_ms.saturating_sub(WATERMARK_LEAD_MS));
        Some(has_capacity)
    }

    /// Each led shard gets an equal share of the timer limit, so that no shard can starve another.
    fn timers_per_shard(&self) -> usize {
        (self.settings.timers_max / self.led.load(Ordering::Relaxed).max(1)).max(1)
    }

    /// Whether window loading should continue. True in any of these cases:
    ///
    /// - The shard is below three quarters of its share of the timer limit.
    /// - The next task to load may be due soon.
    /// - The term has ended, which the loader detects when it continues.
    pub(crate) fn has_capacity(&self, group: GroupId, term: u64) -> bool {
        let share = self.timers_per_shard();
        let soon_ms = self.clock.now_ms() + self.soon_ms();
        self.shard(group).led(term).is_none_or(|leading| {
            leading.loaded.0 <= soon_ms || !leading.reaches_limit(share.div_ceil(4) * 3)
        })
    }

    /// Evicts the timers that are due last, until the shard is within its share of the timer limit.
    /// Timers that are due soon are never evicted. Evicted timers are reloaded when there is
    /// capacity.
    fn shrink_window(&self, leading: &mut LedShard, now_ms: InstantMs) {
        let share = self.timers_per_shard();
        let soon_ms = now_ms + self.soon_ms();
        let timers_before = leading.wheel.len();
        while leading.tasks_in_memory() > share
            && leading.wheel.len() > share / 2
            && timers_before - leading.wheel.len() < EVICT_BATCH_MAX
            && let Some((due_ms, timer)) =
                leading.wheel.last().filter(|(due_ms, _)| *due_ms > soon_ms)
        {
            leading.wheel.cancel(&timer);
            // A wheel slot is not sorted, so timers beyond the new window end may remain in the
            // wheel. Loading them again is harmless, because the wheel ignores duplicates.
            leading.window_end = leading.window_end.min((due_ms, None));
        }
        if leading.wheel.len() < timers_before {
            self.remove_timers(timers_before - leading.wheel.len());
            leading.loaded = leading.loaded.min(leading.window_end);
            leading.signals.shrunk.notify_one();
        }
    }

    /// Timers due within this duration stay in the wheel even when it is full, because they could
    /// not be reloaded in time.
    fn soon_ms(&self) -> u64 {
        DUE_SOON_MS_MAX.min(self.settings.window_ms / 4)
    }

    pub(crate) fn leads(&self, group: GroupId, term: u64) -> bool {
        self.shard(group).led(term).is_some()
    }

    /// Whether this node leads `group` in any term.
    pub(crate) fn dispatches_for(&self, group: GroupId) -> bool {
        self.shard(group).leading.is_some()
    }

    /// Suspends `group` because its leader lease is invalid. Nothing is dispatched until
    /// [`LeaderState::resume`].
    ///
    /// The returned channel closes on resume or at the end of the term. Returns `None` if the term
    /// has already ended, or if the node is stopping and would never resume.
    pub(crate) fn suspend(&self, group: GroupId, term: u64) -> Option<watch::Receiver<()>> {
        let mut shard = self.shard(group);
        // Check this under the shard lock. If `stop` is called just after the check, it waits for
        // the lock and then clears the suspension.
        if self.sleep.is_stopped() {
            return None;
        }
        let leading = shard.led(term)?;
        if let Some(suspended) = &leading.suspended {
            return Some(suspended.subscribe());
        }
        // A suspended shard uses no in-flight capacity. Free it, because other shards may be
        // waiting for it.
        self.release_capacity(leading.in_flight.len());
        let (suspended, resumed) = watch::channel(());
        leading.suspended = Some(suspended);
        // Wake the dispatcher, which polls the lease and resumes the shard.
        let _ = leading.to_dispatcher.send(DispatchMessage::Due(DueIds::new()));
        Some(resumed)
    }

    pub(crate) fn is_suspended(&self, group: GroupId, term: u64) -> bool {
        self.shard(group).led(term).is_some_and(|leading| leading.suspended.is_some())
    }

    /// Resumes dispatch for `group` after its leader lease became valid again in `term`.
    pub(crate) fn resume(&self, group: GroupId, term: u64) {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return };
        if leading.suspended.take().is_some() {
            self.acquire_capacity(leading.in_flight.len());
            // A watermark proposal from before the suspension was rejected or is about to complete.
            // Proposing again is harmless.
            leading.raising_watermark = false;
            self.sleep.wake_at(0);
        }
    }

    /// The restore state of `group`. `None` if it was never restored, or if this node does not lead
    /// it.
    pub(crate) fn restore_state(&self, group: GroupId) -> Option<RestoreState> {
        self.shard(group).leading.as_ref()?.restore
    }

    /// Whether delivery is paused, for all shards by a held clock, or for `group` by its metadata.
    pub(crate) fn is_paused(&self, group: GroupId) -> bool {
        self.clock.as_held().is_some()
            || self.restore_state(group).is_some_and(RestoreState::is_paused)
    }

    /// The number of shards that this node leads and whose delivery is paused.
    /// Takes no lock, because the urgent threads call it even while a dispatcher is stuck.
    pub fn paused_shards(&self) -> u32 {
        if self.clock.as_held().is_some() {
            return u32::try_from(self.led.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
        }
        self.paused.load(Ordering::Relaxed)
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

    /// Requeues tasks that were passed to the dispatcher but have not started, preserving their
    /// order. When the shard resumes, they are read again and dispatched before other tasks.
    pub(crate) fn requeue_unstarted(&self, group: GroupId, term: u64, due: &[(InstantMs, TaskId)]) {
        let mut shard = self.shard(group);
        let Some((leading, held)) = shard.led_and_held(term) else { return };
        for (due_ms, id) in due.iter().rev() {
            let Some(AttemptStage::Queued { .. } | AttemptStage::Admitted { .. }) =
                leading.in_flight.get(id)
            else {
                continue;
            };
            leading.in_flight.remove(id);
            self.release_capacity(leading.capacity_used_by(1));
            // A task on hold is requeued when the hold is released.
            if !held.is_held(term, *id) {
                self.add_timers(usize::from(leading.wheel.requeue(*due_ms, (*id).into())));
            }
        }
        leading.notify_completion();
    }

    /// Runs one driver iteration, which passes tasks that are due and covered by the watermark to
    /// the dispatchers. `raise_watermark` proposes a higher watermark for a shard and term, and
    /// must not block.
    pub(crate) fn run_iteration(
        &self,
        raise_watermark: &dyn Fn(GroupId, u64, InstantMs),
    ) -> DriverAction {
        if self.sleep.is_stopped() {
            return DriverAction::Stop;
        }
        let _running = self.activity.driver.begin();
        self.sleep.until_ms.store(InstantMs::MAX, Ordering::SeqCst);
        // After the release, the window loader or the resume wakes the driver.
        if self.clock.as_held().is_some() {
            return DriverAction::Sleep;
        }
        let early_ms = if Fault::FireEarly.is_on() { EARLY_MS } else { 0 };
        // Read the clock before taking a lock. A panic under the lock would poison it, and the
        // resulting panics would hide the original one.
        let now_ms = self.clock.now_ms() + early_ms;
        let mut sleep_until_ms = InstantMs::MAX;
        let group_ids = 0..u16::try_from(self.shards().len()).expect("group IDs fit in a u16");
        let first_group =
            self.first_group.load(Ordering::Relaxed) % usize::from(group_ids.end).max(1);
        let mut rotated = false;
        let mut throttle = self.throttle.lock();
        throttle.advance(now_ms);
        for group in group_ids.clone().cycle().skip(first_group).take(group_ids.len()).map(GroupId)
        {
            let mut shard = self.shard(group);
            let Shard { leading: Some(leading), held, .. } = &mut *shard else { continue };
            if leading.draining.is_some() || leading.suspended.is_some() || leading.is_paused() {
                continue;
            }
            let capacity = self.dispatch_capacity(leading, &throttle);
            let mut due = leading.next_due(now_ms, capacity, &mut throttle);
            leading.is_throttled = due.len() < capacity && !leading.fair_queue.is_empty();
            if !due.is_empty() {
                if !rotated {
                    // Start the next iteration after this shard. Advancing by only one index would
                    // favor a shard that follows many idle ones: it would be served first whenever
                    // the iteration starts at one of them.
                    self.first_group.store(usize::from(group.0) + 1, Ordering::Relaxed);
                    rotated = true;
                }
                self.remove_timers(due.len());
                due.retain(|(_, id)| {
                    leading.slots.contains(id.slot())
                        && !held.is_held(leading.term, *id)
                        && leading.mark_queued(*id)
                });
                self.acquire_capacity(due.len());
                leading.dispatcher_backlog += due.len();
                self.activity.backlog.fetch_add(due.len(), Ordering::Relaxed);
                // The receiver is dropped only when leadership ends, and then the message is
                // obsolete.
                let _ = leading.to_dispatcher.send(DispatchMessage::Due(due));
                leading.signals.capacity_freed.notify_one();
            }
            if leading.is_throttled
                || (!leading.fair_queue.is_empty()
                    && self.dispatch_capacity(leading, &throttle) > 0)
            {
                sleep_until_ms = sleep_until_ms.min(now_ms + u64::from(leading.is_throttled));
            }
            let Some(wake_ms) = leading.wheel.next_wake_ms() else { continue };
            if wake_ms <= leading.watermark_ms {
                // Wake at the due time even if there is no capacity. The due tasks then wait in the
                // fair queue, and are served fairly when capacity frees up.
                sleep_until_ms = sleep_until_ms.min(wake_ms);
            } else if wake_ms > now_ms + WATERMARK_LEAD_MS {
                sleep_until_ms = sleep_until_ms.min(wake_ms - WATERMARK_LEAD_MS);
            } else if !leading.raising_watermark {
                // Applying the new watermark wakes the driver.
                leading.raising_watermark = true;
                raise_watermark(group, leading.term, wake_ms);
            }
        }
        let until_ms =
            if early_ms == 0 { sleep_until_ms } else { sleep_until_ms.saturating_sub(early_ms) };
        self.sleep.until_ms.fetch_min(until_ms, Ordering::SeqCst);
        if sleep_until_ms <= now_ms { DriverAction::Again } else { DriverAction::Sleep }
    }

    /// Blocks the driver thread until the next iteration is due.
    pub(crate) fn sleep(&self) {
        let DriverSleep { until_ms: until, sleep_lock, thread, .. } = &self.sleep;
        while !self.sleep.is_stopped() {
            let until_ms = until.load(Ordering::SeqCst);
            // Read the clock without the lock, so that a panic cannot poison it.
            let remaining = (until_ms < InstantMs::MAX).then(|| self.clock.until(until_ms));
            if remaining.is_some_and(|remaining| remaining.is_zero()) {
                return;
            }
            let guard = sleep_lock.lock();
            // A wake-up may have arrived before the lock was taken.
            if self.sleep.is_stopped() || until.load(Ordering::SeqCst) != until_ms {
                continue;
            }
            match remaining {
                None => drop(thread.wait(guard)),
                Some(remaining) => drop(thread.wait_timeout(guard, remaining)),
            }
        }
    }

    /// Like [`LeaderState::sleep`], for a driver that runs as a Tokio task.
    pub(crate) async fn sleep_async(&self) {
        loop {
            if self.sleep.is_stopped() {
                return;
            }
            let until_ms = self.sleep.until_ms.load(Ordering::SeqCst);
            if until_ms == InstantMs::MAX {
                self.sleep.task.notified().await;
                continue;
            }
            let remaining = self.clock.until(until_ms);
            if remaining.is_zero() {
                return;
            }
            let _ = tokio::time::timeout(remaining, self.sleep.task.notified()).await;
        }
    }

    /// Makes the driver read the clock again. Call after moving a manual clock.
    pub fn clock_moved(&self) {
        self.sleep.until_ms.store(0, Ordering::SeqCst);
        self.sleep.wake();
    }

    /// Wakes the driver and the window loaders after a virtual clock has jumped.
    pub fn clock_jumped(&self) {
        for shard in self.shards().iter().filter_map(OnceLock::get) {
            if let Some(leading) = &shard.lock().leading {
                leading.signals.shrunk.notify_one();
            }
        }
        self.clock_moved();
    }

    /// Records a failed watermark proposal, so that the next driver iteration retries it.
    pub(crate) fn watermark_raise_failed(&self, group: GroupId, term: u64) {
        if let Some(leading) = self.shard(group).led(term) {
            leading.raising_watermark = false;
            self.sleep.wake_at(0);
        }
    }

    /// Records that the dispatcher is about to read these tasks from the store.
    pub(crate) fn mark_read(&self, group: GroupId, term: u64, due: &[(InstantMs, TaskId)]) {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return };
        for (_, id) in due {
            if let Some(
                AttemptStage::Queued { read_started } | AttemptStage::Admitted { read_started },
            ) = leading.in_flight.get_mut(id)
            {
                *read_started = true;
            }
        }
    }

    /// Removes and returns the cached rows of these tasks, with `None` for each task that must be
    /// read from the store.
    ///
    /// `may_wait` means that these tasks may have to wait for their destination. If it is set,
    /// [`LeaderState::cache_row`] accepts the rows of these tasks, until another call with
    /// `may_wait` names a new batch. Only the shard's main dispatcher sets it. The temporary
    /// dispatchers that fail unsent attempts do not.
    pub(crate) fn take_cached_rows(
        &self,
        group: GroupId,
        term: u64,
        due: &DueIds,
        may_wait: bool,
    ) -> Vec<Option<Vec<u8>>> {
        let mut shard = self.shard(group);
        let Some((leading, held)) = shard.led_and_held(term) else { return vec![None; due.len()] };
        if may_wait {
            leading.rows.watch(due.iter().map(|(_, id)| *id).filter(|id| !held.is_held(term, *id)));
        }
        due.iter().map(|(_, id)| leading.rows.take(*id)).collect()
    }

    /// Caches the row of a task that must wait for its destination. Does nothing if the cache is
    /// full or the row may have changed since it was read.
    pub(crate) fn cache_row(&self, group: GroupId, term: u64, id: TaskId, row: Vec<u8>) {
        if let Some(leading) = self.shard(group).led(term) {
            leading.rows.insert(id, row, CACHE_BYTES_MAX / self.led.load(Ordering::Relaxed).max(1));
        }
    }

    /// Marks an attempt as dispatched and returns its fencing token. `None` means that the attempt
    /// must not be sent.
    pub(crate) fn start_attempt(
        &self,
        group: GroupId,
        term: u64,
        id: TaskId,
        occurrence: u64,
        attempt: u32,
    ) -> Option<Fence> {
        let mut shard = self.shard(group);
        let leading = shard.led(term)?;
        if leading.draining.is_some()
            || leading.suspended.is_some()
            || !leading.slots.contains(id.slot())
        {
            return None;
        }
        let stage = leading.in_flight.get_mut(&id)?;
        // A task can be queued twice, for an old due time and for the current one. If the
        // dispatcher read the task before it was last queued, that copy may be stale.
        let (AttemptStage::Queued { read_started: true }
        | AttemptStage::Admitted { read_started: true }) = stage
        else {
            return None;
        };
        *stage = AttemptStage::Dispatched { occurrence, attempt };
        leading.fence_seq += 1;
        Some(Fence { term: leading.owned.fence_base + term, seq: leading.fence_seq })
    }

    /// Marks a started attempt that waits for a job as long-running, which frees its in-flight
    /// capacity.
    ///
    /// The returned cancellation token fires when this node no longer needs the outcome: the task
    /// finished, its slot migrated, the term ended or the node is stopping. Returns `None` if the
    /// attempt is already obsolete.
    pub(crate) fn mark_long_running(
        &self,
        group: GroupId,
        term: u64,
        sent: InFlightAttempt,
    ) -> Option<CancellationToken> {
        let mut shard = self.shard(group);
        let leading = shard.led(term).filter(|leading| {
            leading.in_flight.get(&sent.id) == Some(&AttemptStage::dispatched(sent))
        })?;
        let abandon_token = self.stopping.child_token();
        leading.in_flight.remove(&sent.id);
        leading.long_running.insert(sent.id, (sent, abandon_token.clone().drop_guard()));
        leading.notify_completion();
        self.release_capacity(leading.capacity_used_by(1));
        Some(abandon_token)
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
        self.shard(group).led(term).is_none_or(|leading| due_ms <= leading.redeliver_until_ms)
    }

    /// Requeues a task that was passed to the dispatcher but not sent, for example because it was
    /// settled, removed or rescheduled in the meantime.
    pub(crate) fn requeue(&self, group: GroupId, term: u64, id: TaskId) -> Result<(), StoreError> {
        {
            let mut shard = self.shard(group);
            let Some(leading) = shard.led(term) else { return Ok(()) };
            let Some(
                AttemptStage::Queued { read_started: true }
                | AttemptStage::Admitted { read_started: true },
            ) = leading.in_flight.get(&id)
            else {
                // Either another attempt is in flight, and settling it schedules the next one, or
                // the task was queued again.
                return Ok(());
            };
            leading.in_flight.remove(&id);
            leading.notify_completion();
            self.release_capacity(leading.capacity_used_by(1));
        }
        self.reinsert_timer(group, term, id)
    }

    /// Keeps a queued task from starting while a request to park it is pending. Returns whether
    /// another leader may have dispatched the attempt, given its
    /// [`watermark_due_ms`](boomerang_schema::rows::CursorRow::watermark_due_ms). Returns `None` if
    /// the dispatcher's copy of the task is not current.
    pub(crate) fn start_parking(
        &self,
        group: GroupId,
        term: u64,
        id: TaskId,
        version: u64,
        watermark_due_ms: InstantMs,
    ) -> Option<bool> {
        let mut shard = self.shard(group);
        let leading = shard.led(term)?;
        let stage = leading.in_flight.get_mut(&id)?;
        let (AttemptStage::Queued { read_started: true }
        | AttemptStage::Admitted { read_started: true }) = stage
        else {
            return None;
        };
        *stage = AttemptStage::Parking { version };
        Some(watermark_due_ms <= leading.inherited_watermark_ms)
    }

    /// Requeues a task after the request to park its `version` turned out to be stale.
    pub(crate) fn abort_parking(
        &self,
        group: GroupId,
        term: u64,
        id: TaskId,
        version: u64,
    ) -> Result<(), StoreError> {
        {
            let mut shard = self.shard(group);
            let Some(leading) = shard.led(term) else { return Ok(()) };
            if leading.in_flight.get(&id) != Some(&AttemptStage::Parking { version }) {
                return Ok(());
            }
            leading.in_flight.remove(&id);
            leading.notify_completion();
            self.release_capacity(leading.capacity_used_by(1));
        }
        self.reinsert_timer(group, term, id)
    }

    /// Returns a task to the wheel after it was removed from `in_flight`.
    fn reinsert_timer(&self, group: GroupId, term: u64, id: TaskId) -> Result<(), StoreError> {
        // Read the task only after it has left `in_flight`. Releasing a hold inserts no timer for a
        // task that is in flight, so this read must see the change that the hold was for. If the
        // task is rescheduled after this read, the reschedule inserts its own timer, which the
        // insert below does not overwrite.
        let Some((task, cursor)) = boomerang_shard::read_task(&self.store, group, id)? else {
            return Ok(());
        };
        let mut shard = self.shard(group);
        let Some((leading, held)) = shard.led_and_held(term) else { return Ok(()) };
        if is_before(cursor.timer_ms(), id, leading.window_end)
            && leading.slots.contains(id.slot())
            && !leading.in_flight.contains_key(&id)
            && !held.is_held(term, id)
        {
            let timer = Timer::of_task(id, &task);
            self.add_timers(usize::from(leading.wheel.insert(cursor.due_ms, timer)));
            self.sleep.wake_at(cursor.due_ms.saturating_sub(WATERMARK_LEAD_MS));
        }
        Ok(())
    }

    /// The in-flight attempts that this node sent in `term`. A leader transfer records them, so
    /// that the next leader waits for their outcomes instead of redelivering them.
    pub(crate) fn dispatched_attempts(&self, group: GroupId, term: u64) -> Vec<InFlightAttempt> {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return Vec::new() };
        let in_flight = leading.in_flight.iter();
        let sent = in_flight.filter_map(|(id, stage)| match *stage {
            AttemptStage::Dispatched { occurrence, attempt } => {
                Some(InFlightAttempt { id: *id, occurrence, attempt })
            }
            AttemptStage::Queued { .. }
            | AttemptStage::Admitted { .. }
            | AttemptStage::Parking { .. } => None,
        });
        // Inherited attempts are already recorded in the log with a deadline.
        let is_ours = |sent: &InFlightAttempt| {
            leading.inherited.get(&sent.id).is_none_or(|(awaited, _)| awaited != sent)
        };
        let mut sent: Vec<InFlightAttempt> = sent.filter(is_ours).collect();
        sent.sort_unstable_by_key(|sent| sent.id);
        sent
    }

    /// Records that these attempts are about to be written to the Raft log as in flight. Their
    /// outcomes are then reported to the next leader, even if the term ends before this node
    /// applies that entry.
    pub(crate) fn mark_awaited(&self, group: GroupId, term: u64, record: &InFlightAttempts) {
        let mut shard = self.shard(group);
        for sent in &record.attempts {
            if shard.led(term).is_some_and(|leading| {
                leading.in_flight.get(&sent.id) == Some(&AttemptStage::dispatched(*sent))
            }) {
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

    /// The earliest deadline among the attempts inherited from a previous leader.
    pub(crate) fn next_inherited_deadline(&self, group: GroupId, term: u64) -> Option<InstantMs> {
        self.shard(group).led(term)?.inherited.values().map(|(_, until_ms)| *until_ms).min()
    }

    /// Requeues inherited attempts whose outcome was not reported by the deadline.
    pub(crate) fn expire_inherited(&self, group: GroupId, term: u64) -> Result<(), StoreError> {
        let now_ms = self.clock.now_ms();
        let mut expired = Vec::new();
        {
            let mut shard = self.shard(group);
            let Some(leading) = shard.led(term) else { return Ok(()) };
            let LedShard { inherited, in_flight, .. } = leading;
            inherited.retain(|id, (sent, until_ms)| {
                let is_expired = *until_ms <= now_ms;
                // Do not requeue the task if the outcome was reported and it has moved on to
                // another attempt.
                if is_expired && in_flight.get(id) == Some(&AttemptStage::dispatched(*sent)) {
                    in_flight.remove(id);
                    expired.push(*id);
                }
                !is_expired
            });
            leading.notify_completion();
            self.release_capacity(leading.capacity_used_by(expired.len()));
        }
        expired.into_iter().try_for_each(|id| self.reinsert_timer(group, term, id))
    }

    /// Sets aside a queued task that waits for the previous holder of its key.
    /// [`Effect::Rescheduled`] returns it to the wheel. If that effect has arrived since the task
    /// was read, the task is no longer queued and nothing changes.
    pub(crate) fn mark_blocked(&self, group: GroupId, term: u64, id: TaskId) {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return };
        if leading.in_flight.get(&id) == Some(&AttemptStage::Queued { read_started: true }) {
            leading.in_flight.remove(&id);
            leading.notify_completion();
            leading.blocked.insert(id);
            self.release_capacity(leading.capacity_used_by(1));
        }
    }

    /// The shard's due tasks that wait for the previous holder of their key.
    pub fn blocked_tasks(&self, group: GroupId) -> Vec<TaskId> {
        let shard = self.shard(group);
        shard.leading.iter().flat_map(|leading| leading.blocked.iter().copied()).collect()
    }

    /// Marks a queued task as waiting for its destination, which frees its in-flight capacity.
    pub(crate) fn mark_waiting(&self, group: GroupId, term: u64, id: TaskId) {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return };
        // The destination may already have admitted the task, which then must not be marked as
        // waiting.
        if leading.in_flight.get(&id) == Some(&AttemptStage::Queued { read_started: true }) {
            leading.in_flight.remove(&id);
            leading.notify_completion();
            leading.waiting.insert(id);
            self.release_capacity(leading.capacity_used_by(1));
        }
    }

    /// Ends the wait of these attempts for their destination. The attempts must all belong to one
    /// shard. Returns the tasks that should proceed. Those tasks now count as in flight.
    pub(crate) fn end_wait(&self, waiters: &[WaitingAttempt]) -> DueIds {
        let Some(WaitingAttempt { group, .. }) = waiters.first() else { return DueIds::new() };
        let mut shard = self.shard(*group);
        let admitted = waiters.iter().filter(|waiter| self.try_admit(&mut shard, waiter));
        admitted.map(|waiter| (waiter.due_ms, waiter.task)).collect()
    }

    /// Ends a task's wait for its destination. Returns false if the attempt must not proceed, for
    /// one of these reasons:
    ///
    /// - The term has ended.
    /// - The task is on hold or already in progress.
    /// - The shard is suspended. In this case the task is requeued.
    fn try_admit(&self, shard: &mut Shard, waiter: &WaitingAttempt) -> bool {
        let Some((leading, held)) = shard.led_and_held(waiter.term) else { return false };
        leading.waiting.remove(&waiter.task);
        let is_held = held.is_held(waiter.term, waiter.task);
        if leading.suspended.is_some() {
            // Other shards need the destination's permit, so do not keep it for the whole
            // suspension.
            self.requeue_waiter(leading, waiter, is_held);
            return false;
        }
        let read_started = match leading.in_flight.get(&waiter.task) {
            // The dispatcher has not marked the task as waiting yet.
            Some(AttemptStage::Queued { read_started }) => *read_started,
            // The task was admitted or dispatched by another path in the meantime.
            Some(_) => return false,
            None if leading.long_running.contains_key(&waiter.task) => return false,
            None => {
                // A task on hold is requeued when the hold is released.
                if is_held {
                    return false;
                }
                self.acquire_capacity(1);
                false
            }
        };
        leading.in_flight.insert(waiter.task, AttemptStage::Admitted { read_started });
        true
    }

    /// Returns a waiting task to the wheel, unless another path has already admitted or dispatched
    /// it.
    fn requeue_waiter(&self, leading: &mut LedShard, waiter: &WaitingAttempt, is_held: bool) {
        match leading.in_flight.get(&waiter.task) {
            // The dispatcher has not marked the task as waiting yet.
            Some(AttemptStage::Queued { .. }) => {
                leading.in_flight.remove(&waiter.task);
                leading.notify_completion();
                self.release_capacity(leading.capacity_used_by(1));
            }
            Some(_) => return,
            None => {}
        }
        let timer = Timer::new(waiter.task, waiter.client);
        self.add_timers(usize::from(!is_held && leading.wheel.insert(waiter.due_ms, timer)));
    }

    /// Stops dispatch for `group` for the rest of `term`. The returned `Notify` is signaled when no
    /// attempt is in flight. Returns `None` if none is in flight now, or if the term has ended.
    pub(crate) fn start_drain(&self, group: GroupId, term: u64) -> Option<Arc<Notify>> {
        let mut shard = self.shard(group);
        let leading = shard.led(term)?;
        let draining = leading.draining.get_or_insert_default().clone();
        (!leading.in_flight.is_empty()).then_some(draining)
    }

    /// Stops dispatching tasks in `slots`, which are about to migrate away. The returned channel
    /// signals completed attempts until the term ends. Returns `None` if it has already ended.
    pub(crate) fn hold_slots(
        &self,
        group: GroupId,
        term: u64,
        slots: &SlotSet,
    ) -> Option<watch::Receiver<()>> {
        let mut shard = self.shard(group);
        let leading = shard.led(term)?;
        let mut remaining = (*leading.slots).clone();
        remaining.remove(slots);
        leading.slots = Arc::new(remaining);
        Some(leading.completions.subscribe())
    }

    /// Whether any task in `slots` is in flight.
    pub(crate) fn has_in_flight(&self, group: GroupId, term: u64, slots: &SlotSet) -> bool {
        let mut shard = self.shard(group);
        shard
            .led(term)
            .is_some_and(|leading| leading.in_flight.keys().any(|id| slots.contains(id.slot())))
    }

    /// Undoes [`LeaderState::hold_slots`] for the slots that the shard still owns.
    pub(crate) fn release_slots(&self, group: GroupId, term: u64) {
        if let Some(leading) = self.shard(group).led(term)
            && leading.slots != leading.owned.slots
        {
            leading.slots = leading.owned.slots.clone();
            self.remove_timers(leading.reload_window());
        }
    }

    /// Stops dispatch permanently. Also clears all suspensions, because nothing polls the leader
    /// lease any more, so a suspended shard would never resume. Proposals that were waiting for a
    /// shard to resume are then retried by their callers.
    pub(crate) fn stop(&self) {
        self.sleep.stopped.store(true, Ordering::SeqCst);
        self.stopping.cancel();
        for shard in self.shards().iter().filter_map(OnceLock::get) {
            // Must also work on a poisoned lock.
            let mut shard = shard.lock_ignoring_poison();
            let Some(leading) = &mut shard.leading else { continue };
            if leading.suspended.take().is_some() {
                self.acquire_capacity(leading.in_flight.len());
            }
        }
        self.sleep.wake();
    }

    /// Sets the shard's value for [`Counts::dead_letters_limit_percent`].
    pub(crate) fn set_dead_letters_limit_percent(&self, group: GroupId, percent: u64) {
        if let Some(leading) = &mut self.shard(group).leading {
            leading.dead_letters_limit_percent = percent;
        }
    }

    /// Sets the shard's value for [`Counts::dead_letters_retention_percent`].
    pub(crate) fn set_dead_letters_retention_percent(&self, group: GroupId, percent: u64) {
        if let Some(leading) = &mut self.shard(group).leading {
            leading.dead_letters_retention_percent = percent;
        }
    }

    /// Sets the shard's value for [`Counts::history_limit_percent`].
    pub(crate) fn set_history_limit_percent(&self, group: GroupId, percent: u64) {
        if let Some(leading) = &mut self.shard(group).leading {
            leading.history_limit_percent = percent;
        }
    }

    /// Whether the shard owns `slot` and currently dispatches its tasks.
    pub(crate) fn has_slot(&self, group: GroupId, term: u64, slot: Slot) -> bool {
        self.shard(group).led(term).is_some_and(|leading| leading.slots.contains(slot))
    }

    /// The shard's last applied metadata. `None` if nothing was applied since startup.
    pub fn meta(&self, group: GroupId) -> Option<ShardMetaRow> {
        self.shard(group).meta
    }

    /// The shard's tasks that have an attempt that was sent and is not settled yet.
    pub fn sent_tasks(&self, group: GroupId) -> HashSet<TaskId> {
        let mut sent: Vec<TaskId> = Vec::new();
        if let Some(leading) = &self.shard(group).leading {
            let in_flight = leading.in_flight.iter();
            let dispatched =
                in_flight.filter(|(_, stage)| matches!(stage, AttemptStage::Dispatched { .. }));
            sent.extend(dispatched.map(|(id, _)| *id));
            sent.extend(leading.long_running.keys().copied());
        }
        // Hash the IDs after releasing the shard lock.
        sent.into_iter().collect()
    }

    /// Locks one shard at a time, so the result is not an atomic snapshot.
    pub fn counts(&self) -> Counts {
        let mut counts = Counts {
            timers: self.timers.load(Ordering::Relaxed),
            missed: self.missed.load(Ordering::Relaxed),
            expired: self.expired.load(Ordering::Relaxed),
            ..Counts::default()
        };
        for shard in self.shards().iter().filter_map(OnceLock::get) {
            let shard = shard.lock();
            let Some(leading) = &shard.leading else { continue };
            match leading.suspended {
                Some(_) => counts.suspended += 1,
                None => counts.led += 1,
            }
            counts.dead_letters_limit_percent =
                counts.dead_letters_limit_percent.max(leading.dead_letters_limit_percent);
            counts.dead_letters_retention_percent =
                counts.dead_letters_retention_percent.max(leading.dead_letters_retention_percent);
            counts.history_limit_percent =
                counts.history_limit_percent.max(leading.history_limit_percent);
            counts.wheel_bytes += leading.wheel.allocated_bytes();
            counts.in_flight += leading.in_flight.len() + leading.long_running.len();
            counts.waiting += leading.waiting.len();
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
    /// Tasks waiting for a destination.
    pub waiting: usize,
    /// Occurrences that were skipped or merged while this process led their shard.
    pub missed: u64,
    /// Dead letters that the age or size limits removed while this process led their shard.
    pub expired: u64,
    /// Highest usage of the per-shard dead letter limit by any client, in percent.
    pub dead_letters_limit_percent: u64,
    /// Age of the oldest dead letter, in percent of the retention period.
    pub dead_letters_retention_percent: u64,
    /// Highest usage of the per-shard hourly history limit by any client, in percent.
    pub history_limit_percent: u64,
}

impl Observer for LeaderState {
    fn applied(&self, group: GroupId, meta: &ShardMetaRow, effects: &[Effect]) {
        let mut shard = self.shard(group);
        if let (Some(before), Some(_)) = (&shard.meta, &shard.leading)
            && (meta.missed != before.missed || meta.expired != before.expired)
        {
            self.missed.fetch_add(meta.missed.saturating_sub(before.missed), Ordering::Relaxed);
            self.expired.fetch_add(meta.expired.saturating_sub(before.expired), Ordering::Relaxed);
        }
        shard.meta = Some(*meta);
        let Shard { leading, held, owned, awaited, .. } = &mut *shard;
        for effect in effects {
            match effect {
                Effect::Ended { id } => {
                    held.clear_task(*id);
                    awaited.remove(id);
                }
                Effect::Scheduled { id, .. } => drop(awaited.remove(id)),
                Effect::InFlightAttempts(sent) => {
                    awaited.retain(|_, (_, until_ms)| *until_ms > meta.now_ms);
                    awaited.extend(
                        sent.attempts.iter().map(|attempt| (attempt.id, (*attempt, sent.until_ms))),
                    );
                }
                Effect::OwnedSlotsChanged { slots, fence_base, .. } => {
                    *owned = Some(OwnedSlots { slots: slots.clone(), fence_base: *fence_base });
                }
                _ => {}
            }
        }
        let Some(leading) = leading else { return };
        let mut wake_ms = InstantMs::MAX;
        if leading.is_paused() && !meta.is_paused() {
            self.paused.fetch_sub(1, Ordering::Relaxed);
            wake_ms = 0;
        } else if !leading.is_paused() && meta.is_paused() {
            self.paused.fetch_add(1, Ordering::Relaxed);
        }
        leading.restore = meta.restore;
        let is_rewound = effects.contains(&Effect::ClockRewound);
        if is_rewound {
            // A clock rewind lowers the watermark. This is safe, because the rewind records in each
            // task's cursor whether the task may have been dispatched.
            leading.inherited_watermark_ms = leading.inherited_watermark_ms.min(meta.watermark_ms);
            leading.redeliver_until_ms = leading.redeliver_until_ms.min(meta.watermark_ms);
        }
        if meta.watermark_ms > leading.watermark_ms || is_rewound {
            leading.watermark_ms = meta.watermark_ms;
            // Wake the driver if it was waiting for the watermark, because more tasks can now be
            // dispatched.
            if std::mem::take(&mut leading.raising_watermark) {
                wake_ms = 0;
            }
        }
        let mut settled_count = 0;
        for effect in effects {
            if let Effect::OwnedSlotsChanged { slots, fence_base, watermark_ms } = effect {
                leading.rows = RowCache::default();
                leading.slots = slots.clone();
                leading.owned = OwnedSlots { slots: slots.clone(), fence_base: *fence_base };
                match watermark_ms {
                    // Slots migrated in, along with the source shard's watermark.
                    Some(watermark_ms) => {
                        leading.inherited_watermark_ms =
                            leading.inherited_watermark_ms.max(*watermark_ms);
                        leading.redeliver_until_ms = leading
                            .redeliver_until_ms
                            .max(meta.own_watermark_ms().min(*watermark_ms));
                        self.remove_timers(leading.reload_window());
                    }
                    // Slots migrated away. The target shard redelivers their in-flight attempts.
                    // The timers of the migrated tasks stay in the wheel and are skipped when they
                    // expire.
                    None => {
                        let count_before = leading.in_flight.len();
                        leading.in_flight.retain(|id, _| slots.contains(id.slot()));
                        settled_count += count_before - leading.in_flight.len();
                        leading.long_running.retain(|id, _| slots.contains(id.slot()));
                        leading.blocked.retain(|id| slots.contains(id.slot()));
                    }
                }
            }
            let (Effect::Scheduled { id, .. }
            | Effect::Rescheduled { id, .. }
            | Effect::Ended { id }) = effect
            else {
                continue;
            };
            if !leading.blocked.is_empty() {
                leading.blocked.remove(id);
            }
            if matches!(effect, Effect::Rescheduled { .. })
                && (matches!(leading.in_flight.get(id), Some(AttemptStage::Dispatched { .. }))
                    || leading.long_running.contains_key(id))
            {
                continue;
            }
            // `Scheduled` and `Ended` both imply that the previous attempt is settled.
            settled_count += usize::from(leading.in_flight.remove(id).is_some());
            leading.long_running.remove(id);
            leading.rows.invalidate(*id);
            match effect {
                Effect::Scheduled { id, due_ms, client, subqueue }
                | Effect::Rescheduled { id, due_ms, client, subqueue } => {
                    if !held.is_held(leading.term, *id)
                        && is_before(*due_ms, *id, leading.window_end)
                    {
                        let timer = Timer::in_subqueue(*id, *client, *subqueue);
                        self.add_timers(usize::from(
                            leading.wheel.reschedule(*due_ms, timer).is_none(),
                        ));
                        wake_ms = wake_ms.min(due_ms.saturating_sub(WATERMARK_LEAD_MS));
                        if *due_ms <= leading.watermark_ms {
                            wake_ms = wake_ms.min(*due_ms);
                        }
                    }
                }
                Effect::Ended { id } => {
                    self.remove_timers(usize::from(leading.wheel.cancel(&(*id).into()).is_some()));
                }
                Effect::ClientChanged { .. }
                | Effect::KeyChanged { .. }
                | Effect::SealingChanged
                | Effect::QuotasChanged
                | Effect::DestinationChanged { .. }
                | Effect::Run(_)
                | Effect::Job(_)
                | Effect::OwnedSlotsChanged { .. }
                | Effect::SlotsChanged
                | Effect::DigestRequested { .. }
                | Effect::ClockRewound
                | Effect::InFlightAttempts(_)
                | Effect::Incident(_) => {}
            }
        }
        // A wheel's clock advances only in a driver iteration, so it can lag far behind while no
        // task is due. Each timer then uses twice the memory. Also, when the first task becomes
        // due, the driver must move all timers down the wheel level by level. Wake the driver to
        // keep the lag small.
        if let Some(overdue_ms) = leading
            .wheel
            .next_wake_ms()
            .filter(|at_ms| *at_ms < meta.now_ms.saturating_sub(WHEEL_LAG_MS_MAX))
        {
            wake_ms = wake_ms.min(overdue_ms);
        }
        self.shrink_window(leading, meta.now_ms);
        leading.notify_completion();
        self.release_capacity(leading.capacity_used_by(settled_count));
        self.sleep.wake_at(wake_ms);
    }

    fn replaced(&self, group: GroupId) {
        // A storage error can be ignored here, because `apply` hits it too and stops the node.
        let meta = get_row(&self.store, &Key::shard_meta(group)).ok().flatten();
        let mut shard = self.shard(group);
        shard.meta = meta;
        shard.owned = None;
    }
}

impl DispatchTracker for LeaderState {
    fn hold(&self, group: GroupId, term: u64, id: TaskId) -> DispatchStatus {
        let ignore_watermark = Fault::IgnoreWatermark.is_on();
        let inherited_watermark = {
            let mut shard = self.shard(group);
            // Place the hold even if an attempt is in flight. That attempt may settle before the
            // change is applied, and the next attempt must not start in between. Also, holds are
            // counted, so the later `release` needs a hold to match.
            shard.held.hold(term, id);
            let Some(leading) = shard.led(term) else {
                // This node leads the shard, but its leader state is missing or belongs to another
                // term.
                return if ignore_watermark {
                    DispatchStatus::NotDispatched
                } else {
                    DispatchStatus::Unknown
                };
            };
            leading.rows.invalidate(id);
            self.remove_timers(usize::from(leading.wheel.cancel(&id.into()).is_some()));
            if let Some((sent, _)) = leading.long_running.get(&id) {
                return DispatchStatus::MaybeInFlight {
                    occurrence: sent.occurrence,
                    attempt: sent.attempt,
                };
            }
            match leading.in_flight.get(&id) {
                Some(AttemptStage::Dispatched { occurrence, attempt }) => {
                    return DispatchStatus::MaybeInFlight {
                        occurrence: *occurrence,
                        attempt: *attempt,
                    };
                }
                // A queued task counts as in flight. Its cursor identifies the attempt.
                Some(AttemptStage::Queued { .. } | AttemptStage::Admitted { .. }) => None,
                Some(AttemptStage::Parking { .. }) | None => {
                    Some((leading.inherited_watermark_ms, leading.owned.fence_base))
                }
            }
        };
        // The task belongs to a shard that this node leads, so the local store is current. A
        // storage error is only logged here, because `apply` hits it too and stops the node.
        let cursor = match boomerang_shard::read_task(&self.store, group, id) {
            Ok(Some((_, cursor))) => cursor,
            Ok(None) => return DispatchStatus::NotDispatched,
            Err(error) => {
                tracing::error!(task_id = %id, shard = %group, %error, "cannot read a task");
                return DispatchStatus::Unknown;
            }
        };
        match inherited_watermark {
            Some((inherited_watermark_ms, fence_base))
                if ignore_watermark
                    || cursor.is_blocked
                    || cursor.fenced_watermark_due_ms(fence_base) > inherited_watermark_ms =>
            {
                DispatchStatus::NotDispatched
            }
            // The task is queued, or is covered by a previous leader's watermark.
            _ => DispatchStatus::MaybeInFlight {
                occurrence: cursor.occurrence,
                attempt: cursor.attempt,
            },
        }
    }

    fn release(&self, group: GroupId, term: u64, id: TaskId) {
        // Read the due time from the store, because the task may never have been in the wheel or
        // may have been rescheduled.
        let due = match boomerang_shard::read_task(&self.store, group, id) {
            Ok(found) => found.map(|(task, cursor)| (cursor.timer_ms(), Timer::of_task(id, &task))),
            Err(error) => {
                tracing::error!(task_id = %id, shard = %group, %error, "cannot read a task");
                None
            }
        };
        let mut shard = self.shard(group);
        if !shard.held.release(term, id) {
            return;
        }
        // If the shard is not led in `term`, no timer is needed: the window loader of the next
        // leader finds the task in the due-time index.
        let Some(leading) = shard.led(term) else { return };
        if let Some((due_ms, timer)) =
            due.filter(|(due_ms, _)| is_before(*due_ms, id, leading.window_end))
            && !leading.in_flight.contains_key(&id)
        {
            self.add_timers(usize::from(leading.wheel.reschedule(due_ms, timer).is_none()));
            self.sleep.wake_at(due_ms.saturating_sub(WATERMARK_LEAD_MS));
        }
    }

    fn is_in_flight(&self, group: GroupId, id: TaskId) -> bool {
        self.shard(group).leading.as_ref().is_some_and(|leading| {
            let stage = leading.in_flight.get(&id);
            stage.is_some_and(|stage| !matches!(stage, AttemptStage::Parking { .. }))
                || leading.long_running.contains_key(&id)
        })
    }
}

impl LedShards for LeaderState {
    fn is_dispatching(&self, group: GroupId, term: u64) -> Option<bool> {
        self.shard(group).led(term).map(|leading| {
            leading.draining.is_none() && leading.suspended.is_none() && !leading.is_paused()
        })
    }

    fn is_in_progress(&self, group: GroupId, term: u64, id: TaskId) -> bool {
        self.shard(group).led(term).is_some_and(|leading| {
            leading.in_flight.contains_key(&id) || leading.waiting.contains(&id)
        })
    }
}

impl AdmissionListener for LeaderState {
    fn on_admitted(&self, admitted: Vec<(WaitingAttempt, Permit)>) {
        let mut by_group: BTreeMap<GroupId, Vec<(WaitingAttempt, Permit)>> = BTreeMap::new();
        for (waiter, permit) in admitted {
            by_group.entry(waiter.group).or_default().push((waiter, permit));
        }
        for (group, batch) in by_group {
            let mut shard = self.shard(group);
            let (batch, obsolete): (Vec<_>, Vec<_>) =
                batch.into_iter().partition(|(waiter, _)| self.try_admit(&mut shard, waiter));
            let sender = shard.leading.as_ref().map(|leading| leading.to_dispatcher.clone());
            // Release the shard lock before dropping the permits. Dropping a permit admits the next
            // waiter, and admitting a waiter takes the lock.
            drop(shard);
            drop(obsolete);
            if !batch.is_empty() {
                send(sender, DispatchMessage::Admitted(batch));
            }
        }
    }

    /// The attempts stay marked as waiting until the dispatcher processes them. Admitting all of
    /// them at once could exhaust the in-flight capacity.
    fn on_destination_down(
        &self,
        waiters: Vec<WaitingAttempt>,
        failure: &Failure,
        destination: &DestinationName,
    ) {
        let mut by_group: BTreeMap<GroupId, Vec<WaitingAttempt>> = BTreeMap::new();
        for waiter in waiters {
            by_group.entry(waiter.group).or_default().push(waiter);
        }
        for (group, waiters) in by_group {
            let sender =
                self.shard(group).leading.as_ref().map(|leading| leading.to_dispatcher.clone());
            send(
                sender,
                DispatchMessage::DestinationDown(waiters, failure.clone(), destination.clone()),
            );
        }
    }

    fn on_client_capacity(&self, waiters: Vec<WaitingAttempt>) {
        // There can be very many attempts, so release the lock between chunks.
        for waiters in waiters.chunks(REQUEUE_BATCH_MAX) {
            for same_group in waiters.chunk_by(|left, right| left.group == right.group) {
                let mut shard = self.shard(same_group[0].group);
                for waiter in same_group {
                    let Some((leading, held)) = shard.led_and_held(waiter.term) else { continue };
                    leading.waiting.remove(&waiter.task);
                    let is_held = held.is_held(waiter.term, waiter.task);
                    self.requeue_waiter(leading, waiter, is_held);
                }
            }
        }
        self.sleep.wake_at(0);
    }
}

/// Ignores send errors: the receiver is dropped only when leadership ends, and then the message is
/// obsolete.
fn send(sender: Option<mpsc::UnboundedSender<DispatchMessage>>, message: DispatchMessage) {
    if let Some(sender) = sender {
        let _ = sender.send(message);
    }
}
