//! What this node knows as the leader of its shards: which timers run, what is out, what is held back, what is armed.
//!
//! One lock for each shard, never held across an await or a read of the disk; nobody has two of them at a time. What is of
//! all shards, two counts and when the driver wakes, is atomic. The ledger hears of everything applied ([`Observer`]), in
//! the order of the log, and answers the proposer's question about a dispatch ([`Dispatches`]).
//!
//! What it knows of a shard lasts as long as the term. While the lease is not valid, leading is only *suspended*: nothing is
//! handed over and nothing begins, what had been handed over and has not begun is in the wheel again, and what is out stays
//! known as out. No entry of another leader can be applied meanwhile without the term ending.
//!
//! What is in the wheel may be stale (the window is read beside `apply`), what is not loaded is never dispatched: the
//! dispatcher checks each id against the state before it goes out.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_callback::{DestinationName, Permit, Ticket, Waiters};
use boomerang_faults::Fault;
use boomerang_raft::Observer;
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_shard::{Claim, Effect, OutAttempt, StillOut};
use boomerang_store::Store;
use boomerang_task::locks::{Condvar, Mutex, MutexGuard};
use boomerang_task::{Failure, Fence, GroupId, InstantMs, SHARDS_MAX, Slot, SlotSet, TaskId};
use boomerang_wheel::Wheel;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::DispatchSettings;
use crate::fair_queue::{FairQueue, Pace, Timer};
use crate::held::Held;
use crate::ids::{IdMap, IdSet};
use crate::propose::Dispatches;
use crate::row_cache::{KEPT_BYTES_MAX, RowCache};

/// Attempts that are given up at a time, under the lock.
const GIVEN_UP_AT_ONCE: usize = 1_024;
/// Handed over by all shards, and not looked at by their dispatchers: about so many at most, the same for each. Whoever is due next
/// is behind no more than these, whatever else is due.
const HANDED_MAX: usize = 256;
/// The same while one client has a burst and no other has had anything due of late. The rows of many tasks are read in one walk,
/// at a fraction of the cost; the first task of another client waits some milliseconds for that, and ends it.
const HANDED_OF_LONE_BURST_MAX: usize = 2_048;
/// Of one shard, however many there are: to look at them one by one would take longer.
const HANDED_EACH_MIN: usize = 8;
/// Taken out of the wheel at a time, when more is due than there is room for.
const LINED_UP_MAX: usize = 8_192;
/// Timers given up at a time, under the lock: a few milliseconds.
const MOVED_IN_AT_ONCE: usize = 16_384;
const SOON_MS_MAX: u64 = 10_000;
/// See [`Fault::FireEarly`].
const EARLY_MS: u64 = 250;
/// The watermark is asked for this long before something is due.
const ARM_BEFORE_MS: u64 = 500;
/// A wheel that has had something to move down for longer than this gets a turn, though nothing is due.
const BEHIND_MS_MAX: u64 = 60_000;

/// Ids that are due now; those of one client in due order.
pub type DueIds = Vec<(InstantMs, TaskId)>;

/// What the dispatcher of a shard is handed.
#[derive(Debug)]
pub(crate) enum Handed {
    Due(DueIds),
    /// They waited for their destination, and now there is room.
    Admitted(Vec<(Ticket, Permit)>),
    /// They wait for their destination, which is down.
    Down(Vec<Ticket>, Failure, DestinationName),
}

/// How far an attempt is on its way out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// With the dispatcher, which looks it up, and has told so (`marked`): what it read before this counts no more.
    Handed {
        marked: bool,
    },
    /// The same, after it has waited for its destination.
    Admitted {
        marked: bool,
    },
    Out {
        occurrence: u64,
        attempt: u32,
    },
}

impl Stage {
    fn of(out: OutAttempt) -> Self {
        Self::Out { occurrence: out.occurrence, attempt: out.attempt }
    }
}

/// A place in the timeline. Everything before it is in the wheel, or out, or done.
pub type Horizon = (InstantMs, Option<TaskId>);

fn is_before(due_ms: InstantMs, id: TaskId, horizon: Horizon) -> bool {
    (due_ms, Some(id)) < horizon
}

/// Told to whoever reads the timeline ahead into the wheel of a shard.
#[derive(Default)]
pub(crate) struct News {
    /// Timers have left the wheel.
    pub room: Notify,
    /// There were too many timers: the window ends earlier than it did.
    pub moved_in: Notify,
}

/// One shard this node leads.
struct Leading {
    term: u64,
    wheel: Wheel<Timer>,
    /// What is due and was not handed over yet.
    lines: FairQueue,
    /// The lines wait for the pace and not for room: the driver comes back in a millisecond by itself.
    is_paced: bool,
    /// Handed over, and not looked at by the dispatcher.
    handed: usize,
    /// The end of the window: what is scheduled before it comes to the wheel by itself.
    horizon: Horizon,
    /// What was stored before here is in the wheel, or out, or done. While more is being read, that is not yet the whole window.
    loaded: Horizon,
    /// Handed to the dispatcher and not settled.
    in_flight: IdMap<Stage>,
    /// Attempts that are out as jobs, and not in flight: they take no room, and no hand-over waits for them. Removing one ends the wait
    /// for its job.
    aside: IdMap<(OutAttempt, DropGuard)>,
    /// Of those in flight, the attempts that somebody else has sent, and until when it is waited for how they end.
    awaits: BTreeMap<TaskId, (OutAttempt, InstantMs)>,
    /// Who waits for a destination, neither in the wheel nor in flight. Tasks that ended while they waited are kept until
    /// it would have been their turn. Released after they were held, they can be in line more than once.
    waiting: IdSet,
    rows: RowCache,
    /// What lies in others is not dispatched, though it may be stored here still, or already: those that the shard owns, but
    /// for some that it is about to give away.
    slots: Arc<SlotSet>,
    owned: Owned,
    /// Slots have come with what was stored in them, and the window is to be read from its beginning.
    is_new_to_read: bool,
    armed_ms: InstantMs,
    /// The watermark as it was when this term began, or that of a shard from which slots have come since: what is due up to it
    /// may have been dispatched by somebody else.
    armed_before_ms: InstantMs,
    arming: bool,
    fence_seq: u64,
    due: mpsc::UnboundedSender<Handed>,
    news: Arc<News>,
    /// Nothing more is handed over, because another replica is to lead; told when nothing is out any more.
    resting: Option<Arc<Notify>>,
    /// Told of whatever was in flight and is not any more.
    come_back: watch::Sender<()>,
    /// Nothing more is handed over, because this node is not sure that it leads; dropped when it goes on, or the term ends.
    suspended: Option<watch::Sender<()>>,
    /// See [`Counts::letters_fullest`].
    letters_fullest: u64,
    /// See [`Counts::letter_oldest`].
    letter_oldest: u64,
    /// See [`Counts::history_fullest`].
    history_fullest: u64,
}

/// Which slots a shard owns, and what is added to the term in its fences.
#[derive(Debug, Clone)]
struct Owned {
    slots: Arc<SlotSet>,
    fence_base: u64,
}

/// What is known of one shard of this node, led or not.
#[derive(Default)]
struct Shard {
    /// As last applied; `None` when nothing was since the start, or since all of the state was replaced.
    owned: Option<Owned>,
    leading: Option<Box<Leading>>,
    held: Held,
    /// As last applied; `None` when nothing was since the start.
    meta: Option<ShardMetaRow>,
    /// The term it was led in last, and the deliveries of that term: a lease that is lost and won back within one
    /// term must not give a fence twice.
    fence: (u64, u64),
    /// Attempts that another node has sent, or this one in an earlier term, and until when it is waited for how they end.
    awaited: BTreeMap<TaskId, (OutAttempt, InstantMs)>,
}

impl Shard {
    fn led(&mut self, term: u64) -> Option<&mut Leading> {
        Some(self.led_and_held(term)?.0)
    }

    fn led_and_held(&mut self, term: u64) -> Option<(&mut Leading, &Held)> {
        let leading = self.leading.as_deref_mut().filter(|leading| leading.term == term)?;
        Some((leading, &self.held))
    }
}

impl Leading {
    /// There is something at the beginning of the timeline that the wheel does not have. Returns how many timers went: what is in
    /// line is read again as well.
    #[must_use]
    fn read_anew(&mut self) -> usize {
        self.loaded = (0, None);
        self.is_new_to_read = true;
        self.news.moved_in.notify_one();
        std::mem::take(&mut self.lines).len()
    }

    /// After something has come back.
    fn tell_come_back(&self) {
        self.come_back.send_replace(());
        if let Some(resting) = self.resting.as_ref().filter(|_| self.in_flight.is_empty()) {
            resting.notify_one();
        }
    }

    /// How much room `many` attempts of it take.
    fn room_of(&self, many: usize) -> usize {
        if self.suspended.is_some() { 0 } else { many }
    }

    /// What takes memory: the timers, and what waits.
    fn kept(&self) -> usize {
        self.timers() + self.waiting.len()
    }

    fn timers(&self) -> usize {
        self.wheel.len() + self.lines.len()
    }

    /// Whether it takes all of `room`. Half of it is left for timers when many wait for their destinations, unless these take
    /// twice the room.
    fn takes(&self, room: usize) -> bool {
        self.kept() >= room && (self.timers() >= room / 2 || self.waiting.len() >= 2 * room)
    }

    /// What is due and armed, and is to go next: at most `room`.
    fn next_due(&mut self, now_ms: InstantMs, room: usize, pace: &mut Pace) -> DueIds {
        let mut due = Vec::new();
        // Nothing that is not armed leaves the wheel, however due it is.
        self.wheel.expire(now_ms.min(self.armed_ms), LINED_UP_MAX, &mut due);
        self.lines.pass(due, room, pace)
    }

    /// Marks what leaves the wheel as out, unless it is out already.
    fn hand_over(&mut self, id: TaskId) -> bool {
        if self.aside.contains_key(&id) {
            return false;
        }
        match self.in_flight.entry(id) {
            // A stale row of the window: the attempt that is out settles first.
            std::collections::hash_map::Entry::Occupied(_) => false,
            std::collections::hash_map::Entry::Vacant(entry) => {
                entry.insert(Stage::Handed { marked: false });
                true
            }
        }
    }
}

/// What the driver does next.
pub(crate) enum Turn {
    Again,
    Sleep,
    Stop,
}

/// The sleep of the driver, which is a thread or a task.
///
/// No turn is missed, though there is no lock around all of it. Whoever has something for the driver notes it where the
/// driver looks, and then asks until when it means to sleep. The driver means to sleep for ever, looks at one shard after
/// the other, and then sleeps until what it found or what it was told meanwhile, whichever is first. So what is noted where
/// it has looked already is told, unless it wakes in time anyway.
struct Sleep {
    until_ms: AtomicU64,
    stopped: AtomicBool,
    /// Held between the last look at these two and falling asleep.
    falling_asleep: Mutex<()>,
    thread: Condvar,
    task: Notify,
}

impl Sleep {
    fn new() -> Self {
        let (falling_asleep, thread, task) = (Mutex::new(()), Condvar::new(), Notify::new());
        Self { until_ms: AtomicU64::new(0), stopped: AtomicBool::new(false), falling_asleep, thread, task }
    }

    /// Makes the driver take a turn at `at_ms` or earlier.
    fn wake_at(&self, at_ms: InstantMs) {
        // Most change nothing, and need not write to what all shards share.
        if at_ms < self.until_ms.load(Ordering::SeqCst) && at_ms < self.until_ms.fetch_min(at_ms, Ordering::SeqCst) {
            self.wake();
        }
    }

    fn wake(&self) {
        drop(self.falling_asleep.lock_after_panic());
        self.thread.notify_one();
        self.task.notify_one();
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }
}

pub struct LeaderState {
    /// Whose turn it is to settle attempts that fail without being sent.
    pub(crate) failing: tokio::sync::Mutex<()>,
    /// By the number of the group, the cluster's own at the front; of each that was heard of.
    shards: Vec<OnceLock<Mutex<Shard>>>,
    /// None of them has this number, or a larger one.
    shards_end: AtomicUsize,
    began_with: u16,
    /// Shards that are led.
    led: AtomicUsize,
    /// Attempts that take room: without those of shards that are suspended, which may be so for hours.
    in_flight: AtomicUsize,
    /// In all wheels, and due.
    timers: AtomicUsize,
    /// The group to begin the next turn with, or one behind it, so that none is always the last to get what room there is.
    first: AtomicUsize,
    /// Locked by the driver alone, for the length of a turn.
    pace: Mutex<Pace>,
    sleep: Sleep,
    /// Cancelled when the node stops, which ends all waits for jobs.
    stopping: CancellationToken,
    store: Store,
    clock: Arc<dyn Clock>,
    settings: DispatchSettings,
}

impl LeaderState {
    /// Of a cluster that began with so many shards.
    pub fn new(store: Store, clock: Arc<dyn Clock>, settings: DispatchSettings, began_with: u16) -> Arc<Self> {
        Arc::new(Self {
            failing: tokio::sync::Mutex::new(()),
            shards: (0..=SHARDS_MAX).map(|_| OnceLock::new()).collect(),
            shards_end: AtomicUsize::new(0),
            began_with,
            led: AtomicUsize::new(0),
            in_flight: AtomicUsize::new(0),
            timers: AtomicUsize::new(0),
            first: AtomicUsize::new(0),
            pace: Mutex::new(Pace::new(settings.burst_rate)),
            sleep: Sleep::new(),
            stopping: CancellationToken::new(),
            store,
            clock,
            settings,
        })
    }

    /// In which the cluster writes.
    pub(crate) fn format(&self) -> Format {
        self.store.formats().written()
    }

    pub(crate) fn now_ms(&self) -> InstantMs {
        self.clock.now_ms()
    }

    pub fn settings(&self) -> &DispatchSettings {
        &self.settings
    }

    fn shard(&self, group: GroupId) -> MutexGuard<'_, Shard> {
        let place = usize::from(group.0);
        let shard = self.shards[place].get_or_init(|| {
            self.shards_end.fetch_max(place + 1, Ordering::AcqRel);
            Mutex::default()
        });
        shard.lock()
    }

    /// The groups that were heard of, and any between them.
    fn shards(&self) -> &[OnceLock<Mutex<Shard>>] {
        &self.shards[..self.shards_end.load(Ordering::Acquire)]
    }

    /// How many of a shard may be handed over now.
    fn room(&self, leading: &Leading, pace: &Pace) -> usize {
        let in_flight = self.settings.in_flight_max.saturating_sub(self.in_flight.load(Ordering::SeqCst));
        let all_max = if leading.lines.is_lone_burst(pace) { HANDED_OF_LONE_BURST_MAX } else { HANDED_MAX };
        let each_max = all_max / self.led.load(Ordering::Relaxed).max(1);
        in_flight.min(each_max.clamp(HANDED_EACH_MIN, HANDED_MAX).saturating_sub(leading.handed))
    }

    /// `many` attempts have come back, or take no room any more. If there was none for more, now there is.
    fn give_room(&self, many: usize) {
        if many > 0 && self.in_flight.fetch_sub(many, Ordering::SeqCst) >= self.settings.in_flight_max {
            self.sleep.wake_at(0);
        }
    }

    /// The dispatcher has done with so many of those that were due what there was to do.
    pub(crate) fn looked_at(&self, group: GroupId, term: u64, many: usize) {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return };
        leading.handed -= many;
        if many > 0 && !leading.lines.is_empty() && !leading.is_paced {
            self.sleep.wake_at(0);
        }
    }

    /// The burst that this timer was part of leaves at full speed from now on.
    pub(crate) fn hurry(&self, group: GroupId, term: u64, timer: Timer) {
        if let Some(leading) = self.shard(group).led(term) {
            leading.lines.hurry(timer);
        }
    }

    fn take_room(&self, many: usize) {
        self.in_flight.fetch_add(many, Ordering::SeqCst);
    }

    fn add_timers(&self, many: usize) {
        self.timers.fetch_add(many, Ordering::Relaxed);
    }

    fn remove_timers(&self, many: usize) {
        self.timers.fetch_sub(many, Ordering::Relaxed);
    }

    /// What is returned must be dropped when the lock is free: with it may go the permits of those who were about to
    /// leave, and each lets another one go.
    #[must_use = "to be dropped without the lock"]
    fn drop_leading(&self, shard: &mut Shard) -> Option<Box<Leading>> {
        let gone = shard.leading.take()?;
        self.led.fetch_sub(1, Ordering::Relaxed);
        self.remove_timers(gone.timers());
        self.give_room(gone.room_of(gone.in_flight.len()));
        shard.fence = (gone.term, gone.fence_seq);
        Some(gone)
    }

    /// This node leads `group` in `term`, and has applied everything of earlier terms. Returns who hands over what is
    /// due, and who tells of room in the wheels; the window is still empty.
    pub(crate) fn lead(
        &self,
        group: GroupId,
        term: u64,
    ) -> Result<(mpsc::UnboundedReceiver<Handed>, Arc<News>), StoreError> {
        let (due, dues) = mpsc::unbounded_channel();
        let news = Arc::new(News::default());
        // Not from `meta`: nothing may have been applied since the start.
        let stored: Option<ShardMetaRow> = get_row(&self.store, &Key::shard_meta(group))?;
        let owned = boomerang_shard::owned(get_row(&self.store, &Key::owned(group))?, group, self.began_with);
        let owned = Owned { slots: Arc::new(owned.slots), fence_base: owned.fence_base };
        let now_ms = self.clock.now_ms();
        let mut shard = self.shard(group);
        // What was applied since it was read counts.
        let armed_ms = shard.meta.or(stored).map_or(0, |meta| meta.armed_ms);
        let owned = shard.owned.clone().unwrap_or(owned);
        let begins = (if Fault::ForgetOverdue.is_on() { now_ms } else { 0 }, None);
        let gone = self.drop_leading(&mut shard);
        shard.held.begin_term(term);
        shard.awaited.retain(|id, (_, until_ms)| {
            // Whoever said so may have had another time.
            *until_ms = (*until_ms).min(now_ms + self.settings.awaited_ms);
            *until_ms > now_ms && owned.slots.contains(id.slot())
        });
        let awaits = shard.awaited.clone();
        let in_flight: IdMap<Stage> = awaits.iter().map(|(id, (out, _))| (*id, Stage::of(*out))).collect();
        self.take_room(in_flight.len());
        let (fences_of, fences) = shard.fence;
        shard.leading = Some(Box::new(Leading {
            term,
            // What is overdue in the wheel leaves it at once, so its clock begins where the watermark is.
            wheel: Wheel::new(self.settings.wheel, now_ms.min(armed_ms)),
            lines: FairQueue::default(),
            is_paced: false,
            handed: 0,
            horizon: begins,
            loaded: begins,
            in_flight,
            aside: IdMap::default(),
            awaits,
            waiting: IdSet::default(),
            rows: RowCache::default(),
            slots: owned.slots.clone(),
            owned,
            is_new_to_read: false,
            armed_ms,
            armed_before_ms: armed_ms,
            arming: false,
            fence_seq: if fences_of == term { fences } else { 0 },
            due,
            news: news.clone(),
            resting: None,
            come_back: watch::Sender::new(()),
            suspended: None,
            letters_fullest: 0,
            letter_oldest: 0,
            history_fullest: 0,
        }));
        self.led.fetch_add(1, Ordering::Relaxed);
        drop(shard);
        drop(gone);
        Ok((dues, news))
    }

    /// This node no longer leads `group` in `term`; forgets what it knew. Those who wait until it goes on are told.
    pub(crate) fn unlead(&self, group: GroupId, term: u64) {
        let mut shard = self.shard(group);
        if shard.led(term).is_some() {
            let gone = self.drop_leading(&mut shard);
            drop(shard);
            drop(gone);
        }
    }

    /// From now on, what is scheduled before `until` comes to the wheel by itself. Returns where to read on from; `None`
    /// when the term is over.
    pub(crate) fn widen(&self, group: GroupId, term: u64, until: Horizon) -> Option<Horizon> {
        let mut shard = self.shard(group);
        let leading = shard.led(term)?;
        leading.horizon = leading.horizon.max(until);
        leading.is_new_to_read = false;
        Some(leading.loaded)
    }

    /// Puts rows of the timeline into the wheel, in due order: all there are before `upto`. Returns whether there is room for
    /// more; if there is none, the window ends there, or where it has moved in to meanwhile.
    pub(crate) fn load(&self, group: GroupId, term: u64, rows: &[(InstantMs, Timer)], upto: Horizon) -> Option<bool> {
        let mut shard = self.shard(group);
        let (leading, held) = shard.led_and_held(term)?;
        if leading.is_new_to_read {
            // What is being read began behind what has come.
            return Some(false);
        }
        // Behind a window that has moved in, what was scheduled meanwhile is in neither: it came too late for these rows.
        let has_moved_in = leading.horizon < upto;
        let upto = upto.min(leading.horizon);
        let added: usize = rows
            .iter()
            .filter(|(due_ms, timer)| (*due_ms, Some(timer.id)) <= upto && leading.slots.contains(timer.id.slot()))
            // A held task comes back by itself if its cancellation fails.
            .filter(|(_, timer)| !leading.in_flight.contains_key(&timer.id) && !held.is_held(term, timer.id))
            .map(|(due_ms, timer)| {
                let is_new = leading.wheel.insert(*due_ms, *timer);
                // It was elsewhere meanwhile, and is due earlier than when it left.
                if !is_new && leading.wheel.due_of(timer).is_some_and(|known_ms| known_ms > *due_ms) {
                    leading.wheel.reschedule(*due_ms, *timer);
                }
                usize::from(is_new)
            })
            .sum();
        self.add_timers(added);
        leading.loaded = leading.loaded.max(upto);
        let room = !has_moved_in && !leading.takes(self.share());
        if !room {
            (leading.horizon, leading.loaded) = (upto, upto);
        }
        let wake_ms = leading.wheel.next_wake_ms().unwrap_or(InstantMs::MAX);
        self.sleep.wake_at(wake_ms.saturating_sub(ARM_BEFORE_MS));
        Some(room)
    }

    /// How many timers of all one shard may have: an equal share, so that none waits for room that others took.
    fn share(&self) -> usize {
        (self.settings.timers_max / self.led.load(Ordering::Relaxed).max(1)).max(1)
    }

    /// Whether enough of the shard's timers have gone since there was no room, or what follows is due soon; also when the term is
    /// over.
    pub(crate) fn has_room(&self, group: GroupId, term: u64) -> bool {
        let (share, soon_ms) = (self.share(), self.clock.now_ms() + self.soon_ms());
        self.shard(group)
            .led(term)
            .is_none_or(|leading| leading.loaded.0 <= soon_ms || !leading.takes(share.div_ceil(4) * 3))
    }

    /// Has no more timers than the shard may have, but for those that are due soon: the last ones are given up, and read again when
    /// there is room.
    fn move_in(&self, leading: &mut Leading, now_ms: InstantMs) {
        let (share, soon_ms) = (self.share(), now_ms + self.soon_ms());
        let before = leading.wheel.len();
        while leading.kept() > share
            && leading.wheel.len() > share / 2
            && before - leading.wheel.len() < MOVED_IN_AT_ONCE
            && let Some((due_ms, timer)) = leading.wheel.last().filter(|(due_ms, _)| *due_ms > soon_ms)
        {
            leading.wheel.cancel(&timer);
            // Others of the same slot may be due earlier, and stay; whatever is read again is known.
            leading.horizon = leading.horizon.min((due_ms, None));
        }
        if leading.wheel.len() < before {
            self.remove_timers(before - leading.wheel.len());
            leading.loaded = leading.loaded.min(leading.horizon);
            leading.news.moved_in.notify_one();
        }
    }

    /// What is due within this time is in the wheel, however full that is: nobody would read it again in time.
    fn soon_ms(&self) -> u64 {
        SOON_MS_MAX.min(self.settings.window_ms / 4)
    }

    pub(crate) fn leads(&self, group: GroupId, term: u64) -> bool {
        self.shard(group).led(term).is_some()
    }

    /// Whether this node leads `group` in any term.
    pub(crate) fn fires_for(&self, group: GroupId) -> bool {
        self.shard(group).leading.is_some()
    }

    /// This node is not sure that it leads `group`, though the term goes on: nothing more is handed over or begins until
    /// [`LeaderState::resume`]. Returns what ends by an error when it goes on or the term is over; `None` when the term is over
    /// already, or the node stops and nobody would go on.
    pub(crate) fn suspend(&self, group: GroupId, term: u64) -> Option<watch::Receiver<()>> {
        let mut shard = self.shard(group);
        // Under the lock: if it stops from here on, it looks at this shard afterwards.
        if self.sleep.is_stopped() {
            return None;
        }
        let leading = shard.led(term)?;
        if let Some(suspended) = &leading.suspended {
            return Some(suspended.subscribe());
        }
        // Others may have waited for the room.
        self.give_room(leading.in_flight.len());
        let (suspended, goes_on) = watch::channel(());
        leading.suspended = Some(suspended);
        // To tell the dispatcher, who looks when it can go on.
        let _ = leading.due.send(Handed::Due(DueIds::new()));
        Some(goes_on)
    }

    pub(crate) fn is_suspended(&self, group: GroupId, term: u64) -> bool {
        self.shard(group).led(term).is_some_and(|leading| leading.suspended.is_some())
    }

    /// This node is sure again that it leads `group` in `term`: it goes on where it was.
    pub(crate) fn resume(&self, group: GroupId, term: u64) {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return };
        if leading.suspended.take().is_some() {
            self.take_room(leading.in_flight.len());
            // Whoever asked for it was refused, or is about to be answered, and then once more does no harm.
            leading.arming = false;
            self.sleep.wake_at(0);
        }
    }

    /// What was handed over, in this order, has not begun and is not to begin now. It comes first when leading goes on, and
    /// is looked up again then.
    pub(crate) fn take_back(&self, group: GroupId, term: u64, due: &[(InstantMs, TaskId)]) {
        let mut shard = self.shard(group);
        let Some((leading, held)) = shard.led_and_held(term) else { return };
        for (due_ms, id) in due.iter().rev() {
            let Some(Stage::Handed { .. } | Stage::Admitted { .. }) = leading.in_flight.get(id) else { continue };
            leading.in_flight.remove(id);
            self.give_room(leading.room_of(1));
            // A held task comes back by itself.
            if !held.is_held(term, *id) {
                self.add_timers(usize::from(leading.wheel.give_back(*due_ms, (*id).into())));
            }
        }
        leading.tell_come_back();
    }

    /// One turn of the driver: hands over what is due and armed. `arm` asks for a higher watermark in a term; it must not
    /// block.
    pub(crate) fn turn(&self, arm: &dyn Fn(GroupId, u64, InstantMs)) -> Turn {
        if self.sleep.is_stopped() {
            return Turn::Stop;
        }
        self.sleep.until_ms.store(InstantMs::MAX, Ordering::SeqCst);
        let early_ms = if Fault::FireEarly.is_on() { EARLY_MS } else { 0 };
        // Before a lock is taken: whoever panics with it has others panic, who would be told of instead.
        let now_ms = self.clock.now_ms() + early_ms;
        let mut sleep_until_ms = InstantMs::MAX;
        let all = 0..u16::try_from(self.shards().len()).expect("groups are numbered");
        let first = self.first.load(Ordering::Relaxed) % usize::from(all.end).max(1);
        let mut moved_on = false;
        let mut pace = self.pace.lock();
        pace.advance(now_ms);
        for group in all.clone().cycle().skip(first).take(all.len()).map(GroupId) {
            let mut shard = self.shard(group);
            let Shard { leading: Some(leading), held, .. } = &mut *shard else { continue };
            if leading.resting.is_some() || leading.suspended.is_some() {
                continue;
            }
            let room = self.room(leading, &pace);
            let mut due = leading.next_due(now_ms, room, &mut pace);
            leading.is_paced = due.len() < room && !leading.lines.is_empty();
            if !due.is_empty() {
                if !moved_on {
                    // Of those that could be first, each in turn: the others may be many, and all on one side.
                    self.first.store(usize::from(group.0) + 1, Ordering::Relaxed);
                    moved_on = true;
                }
                self.remove_timers(due.len());
                due.retain(|(_, id)| {
                    leading.slots.contains(id.slot()) && !held.is_held(leading.term, *id) && leading.hand_over(*id)
                });
                self.take_room(due.len());
                leading.handed += due.len();
                // The receiver goes only when the leadership does, and then this is void.
                let _ = leading.due.send(Handed::Due(due));
                leading.news.room.notify_one();
            }
            if leading.is_paced || (!leading.lines.is_empty() && self.room(leading, &pace) > 0) {
                sleep_until_ms = sleep_until_ms.min(now_ms + u64::from(leading.is_paced));
            }
            let Some(wake_ms) = leading.wheel.next_wake_ms() else { continue };
            if wake_ms <= leading.armed_ms {
                // Also without room: so that whoever is due then has its turn when there is some.
                sleep_until_ms = sleep_until_ms.min(wake_ms);
            } else if wake_ms > now_ms + ARM_BEFORE_MS {
                sleep_until_ms = sleep_until_ms.min(wake_ms - ARM_BEFORE_MS);
            } else if !leading.arming {
                // The watermark wakes us when it has risen.
                leading.arming = true;
                arm(group, leading.term, wake_ms);
            }
        }
        let until_ms = if early_ms == 0 { sleep_until_ms } else { sleep_until_ms.saturating_sub(early_ms) };
        self.sleep.until_ms.fetch_min(until_ms, Ordering::SeqCst);
        if sleep_until_ms <= now_ms { Turn::Again } else { Turn::Sleep }
    }

    /// Sleeps until the next turn is due.
    pub(crate) fn sleep(&self) {
        let Sleep { until_ms: until, falling_asleep, thread, .. } = &self.sleep;
        while !self.sleep.is_stopped() {
            let until_ms = until.load(Ordering::SeqCst);
            // Without the lock, as in a turn.
            let left = (until_ms < InstantMs::MAX).then(|| self.clock.until(until_ms));
            if left.is_some_and(|left| left.is_zero()) {
                return;
            }
            let falling = falling_asleep.lock();
            // It may have been woken meanwhile.
            if self.sleep.is_stopped() || until.load(Ordering::SeqCst) != until_ms {
                continue;
            }
            match left {
                None => drop(thread.wait(falling)),
                Some(left) => drop(thread.wait_timeout(falling, left)),
            }
        }
    }

    /// The same, for a driver without a thread.
    pub(crate) async fn slept(&self) {
        loop {
            if self.sleep.is_stopped() {
                return;
            }
            let until_ms = self.sleep.until_ms.load(Ordering::SeqCst);
            if until_ms == InstantMs::MAX {
                self.sleep.task.notified().await;
                continue;
            }
            let left = self.clock.until(until_ms);
            if left.is_zero() {
                return;
            }
            let _ = tokio::time::timeout(left, self.sleep.task.notified()).await;
        }
    }

    /// Lets the driver look at the clock again: for a clock that was moved by hand.
    pub fn clock_moved(&self) {
        self.sleep.until_ms.store(0, Ordering::SeqCst);
        self.sleep.wake();
    }

    /// The watermark was not raised; the next turn asks again.
    pub(crate) fn arm_failed(&self, group: GroupId, term: u64) {
        if let Some(leading) = self.shard(group).led(term) {
            leading.arming = false;
            self.sleep.wake_at(0);
        }
    }

    /// The dispatcher is about to look these up.
    pub(crate) fn mark_read(&self, group: GroupId, term: u64, due: &[(InstantMs, TaskId)]) {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return };
        for (_, id) in due {
            if let Some(Stage::Handed { marked } | Stage::Admitted { marked }) = leading.in_flight.get_mut(id) {
                *marked = true;
            }
        }
    }

    /// Takes the rows that are kept of these tasks; the others are about to be read. `may_wait`: [`LeaderState::keep_row`] may follow, until
    /// the next such call. Only the shard's own dispatcher says so.
    pub(crate) fn take_rows(&self, group: GroupId, term: u64, due: &DueIds, may_wait: bool) -> Vec<Option<Vec<u8>>> {
        let mut shard = self.shard(group);
        let Some((leading, held)) = shard.led_and_held(term) else { return vec![None; due.len()] };
        if may_wait {
            leading.rows.watch(due.iter().map(|(_, id)| *id).filter(|id| !held.is_held(term, *id)));
        }
        due.iter().map(|(_, id)| leading.rows.take(*id)).collect()
    }

    /// Keeps the row of a task that has to wait, if there is room and it cannot have changed since it was read.
    pub(crate) fn keep_row(&self, group: GroupId, term: u64, id: TaskId, row: Vec<u8>) {
        if let Some(leading) = self.shard(group).led(term) {
            leading.rows.keep(id, row, KEPT_BYTES_MAX / self.led.load(Ordering::Relaxed).max(1));
        }
    }

    /// The attempt that is about to go out, and its fence: the place among the deliveries of this term. `None`: it must not.
    pub(crate) fn begin(&self, group: GroupId, term: u64, id: TaskId, occurrence: u64, attempt: u32) -> Option<Fence> {
        let mut shard = self.shard(group);
        let leading = shard.led(term)?;
        if leading.resting.is_some() || leading.suspended.is_some() || !leading.slots.contains(id.slot()) {
            return None;
        }
        let known = leading.in_flight.get_mut(&id)?;
        // It can be handed over twice, for an earlier due instant and for the present one; and what was looked up before
        // the last time may have changed since.
        let (Stage::Handed { marked: true } | Stage::Admitted { marked: true }) = known else { return None };
        *known = Stage::Out { occurrence, attempt };
        leading.fence_seq += 1;
        Some(Fence { term: leading.owned.fence_base + term, seq: leading.fence_seq })
    }

    /// Takes an attempt that has begun, and becomes a job, out of those in flight. The token is cancelled when its outcome is no longer wanted
    /// from this node: the task has ended, its slot has left, the term is over, or the node stops. `None`: that is so already.
    pub(crate) fn set_aside(&self, group: GroupId, term: u64, out: OutAttempt) -> Option<CancellationToken> {
        let mut shard = self.shard(group);
        let leading = shard.led(term).filter(|leading| leading.in_flight.get(&out.id) == Some(&Stage::of(out)))?;
        let abandoned = self.stopping.child_token();
        leading.in_flight.remove(&out.id);
        leading.aside.insert(out.id, (out, abandoned.clone().drop_guard()));
        leading.tell_come_back();
        self.give_room(leading.room_of(1));
        Some(abandoned)
    }

    /// Whether an earlier leader, or another shard, may have dispatched what was due at this instant; also when the term is over.
    pub(crate) fn was_armed_before(&self, group: GroupId, term: u64, due_ms: InstantMs) -> bool {
        self.shard(group).led(term).is_none_or(|leading| due_ms <= leading.armed_before_ms)
    }

    /// What was handed over turned out not to be due: it was settled or removed meanwhile, or is due later.
    pub(crate) fn put_back(&self, group: GroupId, term: u64, id: TaskId) -> Result<(), StoreError> {
        {
            let mut shard = self.shard(group);
            let Some(leading) = shard.led(term) else { return Ok(()) };
            let Some(Stage::Handed { marked: true } | Stage::Admitted { marked: true }) = leading.in_flight.get(&id)
            else {
                // Another attempt is out by now; when it settles, the next one is scheduled. Or it was handed over again.
                return Ok(());
            };
            leading.in_flight.remove(&id);
            leading.tell_come_back();
            self.give_room(leading.room_of(1));
        }
        self.wait_in_wheel(group, term, id)
    }

    /// Puts a task back that does not count as out any more.
    fn wait_in_wheel(&self, group: GroupId, term: u64, id: TaskId) -> Result<(), StoreError> {
        // Read only now: whoever resumed it before left it to us, whoever moves it from now on puts it into the wheel, where it
        // stays as it is.
        let Some((task, cursor)) = boomerang_shard::read_task(&self.store, group, id)? else { return Ok(()) };
        let mut shard = self.shard(group);
        let Some((leading, held)) = shard.led_and_held(term) else { return Ok(()) };
        if is_before(cursor.due_ms, id, leading.horizon)
            && leading.slots.contains(id.slot())
            && !leading.in_flight.contains_key(&id)
            && !held.is_held(term, id)
        {
            let timer = Timer::new(id, task.owner.client);
            self.add_timers(usize::from(leading.wheel.insert(cursor.due_ms, timer)));
            self.sleep.wake_at(cursor.due_ms.saturating_sub(ARM_BEFORE_MS));
        }
        Ok(())
    }

    /// What is out now, so that the next leader need not deliver it.
    pub(crate) fn out(&self, group: GroupId, term: u64) -> Vec<OutAttempt> {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return Vec::new() };
        let in_flight = leading.in_flight.iter();
        let out = in_flight.filter_map(|(id, stage)| match *stage {
            Stage::Out { occurrence, attempt } => Some(OutAttempt { id: *id, occurrence, attempt }),
            Stage::Handed { .. } | Stage::Admitted { .. } => None,
        });
        // What somebody else has sent is known, and until when.
        let is_ours = |out: &OutAttempt| leading.awaits.get(&out.id).is_none_or(|(awaited, _)| awaited != out);
        let mut out: Vec<OutAttempt> = out.filter(is_ours).collect();
        out.sort_unstable_by_key(|out| out.id);
        out
    }

    /// These are about to be named in the log, so the next leader is to be told how they end: even if the term is over before
    /// this node has applied that entry.
    pub(crate) fn will_tell(&self, group: GroupId, term: u64, named: &StillOut) {
        let mut shard = self.shard(group);
        for out in &named.attempts {
            if shard.led(term).is_some_and(|leading| leading.in_flight.get(&out.id) == Some(&Stage::of(*out))) {
                shard.awaited.insert(out.id, (*out, named.until_ms));
            }
        }
    }

    /// For how long whoever leads the shard now waits to be told how this attempt ended; `None` when it does not.
    pub(crate) fn awaited_for(&self, group: GroupId, out: OutAttempt) -> Option<Duration> {
        let (known, until_ms) = *self.shard(group).awaited.get(&out.id)?;
        (known == out).then(|| self.clock.until(until_ms)).filter(|left| !left.is_zero())
    }

    /// When the first of those has been waited for long enough that somebody else has sent.
    pub(crate) fn waits_until(&self, group: GroupId, term: u64) -> Option<InstantMs> {
        self.shard(group).led(term)?.awaits.values().map(|(_, until_ms)| *until_ms).min()
    }

    /// Nobody has told how some of those ended: they are delivered again.
    pub(crate) fn wait_no_more(&self, group: GroupId, term: u64) -> Result<(), StoreError> {
        let now_ms = self.clock.now_ms();
        let mut untold = Vec::new();
        {
            let mut shard = self.shard(group);
            let Some(leading) = shard.led(term) else { return Ok(()) };
            let Leading { awaits, in_flight, .. } = leading;
            awaits.retain(|id, (out, until_ms)| {
                let is_over = *until_ms <= now_ms;
                // Unless it was told, and the next attempt is out.
                if is_over && in_flight.get(id) == Some(&Stage::of(*out)) {
                    in_flight.remove(id);
                    untold.push(*id);
                }
                !is_over
            });
            leading.tell_come_back();
            self.give_room(leading.room_of(untold.len()));
        }
        untold.into_iter().try_for_each(|id| self.wait_in_wheel(group, term, id))
    }

    /// What was handed over waits for its destination, and takes no room among what is in flight.
    pub(crate) fn wait(&self, group: GroupId, term: u64, id: TaskId) {
        let mut shard = self.shard(group);
        let Some(leading) = shard.led(term) else { return };
        // Its turn may have come before we got here.
        if leading.in_flight.get(&id) == Some(&Stage::Handed { marked: true }) {
            leading.in_flight.remove(&id);
            leading.tell_come_back();
            leading.waiting.insert(id);
            self.give_room(leading.room_of(1));
        }
    }

    /// The wait of these, which are of one shard, is over. Returns those that are still waited for; they are in flight
    /// from now on.
    pub(crate) fn end_wait(&self, tickets: &[Ticket]) -> DueIds {
        let Some(Ticket { group, .. }) = tickets.first() else { return DueIds::new() };
        let mut shard = self.shard(*group);
        let over = tickets.iter().filter(|ticket| self.wait_is_over(&mut shard, ticket));
        over.map(|ticket| (ticket.due_ms, ticket.task)).collect()
    }

    /// The wait of a task is over. False when nobody waits for it any more: the term is over, or it is held back, or it is in
    /// the wheel again until leading goes on.
    fn wait_is_over(&self, shard: &mut Shard, ticket: &Ticket) -> bool {
        let Some((leading, held)) = shard.led_and_held(ticket.term) else { return false };
        leading.waiting.remove(&ticket.task);
        let is_held = held.is_held(ticket.term, ticket.task);
        if leading.suspended.is_some() {
            // Its place must not be kept from other shards for as long as this takes.
            self.come_again(leading, ticket, is_held);
            return false;
        }
        let marked = match leading.in_flight.get(&ticket.task) {
            // The dispatcher is about to say that it waits.
            Some(Stage::Handed { marked }) => *marked,
            // It came another way meanwhile.
            Some(_) => return false,
            None if leading.aside.contains_key(&ticket.task) => return false,
            None => {
                // It comes back by itself when what it is held back for is over.
                if is_held {
                    return false;
                }
                self.take_room(1);
                false
            }
        };
        leading.in_flight.insert(ticket.task, Stage::Admitted { marked });
        true
    }

    /// It waits in the wheel from now on, unless it is out: it came another way meanwhile.
    fn come_again(&self, leading: &mut Leading, ticket: &Ticket, is_held: bool) {
        match leading.in_flight.get(&ticket.task) {
            // The dispatcher is about to say that it waits.
            Some(Stage::Handed { .. }) => {
                leading.in_flight.remove(&ticket.task);
                leading.tell_come_back();
                self.give_room(leading.room_of(1));
            }
            Some(_) => return,
            None => {}
        }
        let timer = Timer::new(ticket.task, ticket.client);
        self.add_timers(usize::from(!is_held && leading.wheel.insert(ticket.due_ms, timer)));
    }

    /// Nothing more of `group` is handed over in `term`. Returns who is told when nothing is out any more; `None` when
    /// that is so already, or the term is over.
    pub(crate) fn rest(&self, group: GroupId, term: u64) -> Option<Arc<Notify>> {
        let mut shard = self.shard(group);
        let leading = shard.led(term)?;
        let resting = leading.resting.get_or_insert_default().clone();
        (!leading.in_flight.is_empty()).then_some(resting)
    }

    /// Nothing more is dispatched in `term` that lies in `slots`, which are about to be given away. Returns who hears when
    /// something has come back, until the term is over; `None` when it is.
    pub(crate) fn keep_back(&self, group: GroupId, term: u64, slots: &SlotSet) -> Option<watch::Receiver<()>> {
        let mut shard = self.shard(group);
        let leading = shard.led(term)?;
        let mut left = (*leading.slots).clone();
        left.remove(slots);
        leading.slots = Arc::new(left);
        Some(leading.come_back.subscribe())
    }

    /// Whether anything is out that lies in `slots`.
    pub(crate) fn is_out_of(&self, group: GroupId, term: u64, slots: &SlotSet) -> bool {
        let mut shard = self.shard(group);
        shard.led(term).is_some_and(|leading| leading.in_flight.keys().any(|id| slots.contains(id.slot())))
    }

    /// What the shard still owns is dispatched again.
    pub(crate) fn keep_back_no_more(&self, group: GroupId, term: u64) {
        if let Some(leading) = self.shard(group).led(term)
            && leading.slots != leading.owned.slots
        {
            leading.slots = leading.owned.slots.clone();
            self.remove_timers(leading.read_anew());
        }
    }

    /// Nothing is dispatched from now on, and nobody looks when leading goes on: those who wait for it try by themselves.
    pub(crate) fn stop(&self) {
        self.sleep.stopped.store(true, Ordering::SeqCst);
        self.stopping.cancel();
        for shard in self.shards().iter().filter_map(OnceLock::get) {
            // Also after a panic under the lock.
            let mut shard = shard.lock_after_panic();
            let Some(leading) = &mut shard.leading else { continue };
            if leading.suspended.take().is_some() {
                self.take_room(leading.in_flight.len());
            }
        }
        self.sleep.wake();
    }

    /// How much a client has of the dead letters that are kept of it, in percent, at most.
    pub(crate) fn set_fullest_letters(&self, group: GroupId, percent: u64) {
        if let Some(leading) = &mut self.shard(group).leading {
            leading.letters_fullest = percent;
        }
    }

    /// How old the oldest dead letter is, in percent of the age up to which they are kept.
    pub(crate) fn set_oldest_letter(&self, group: GroupId, percent: u64) {
        if let Some(leading) = &mut self.shard(group).leading {
            leading.letter_oldest = percent;
        }
    }

    /// How many tasks of a client have ended in this hour, of those that are recorded, in percent, at most.
    pub(crate) fn set_fullest_history(&self, group: GroupId, percent: u64) {
        if let Some(leading) = &mut self.shard(group).leading {
            leading.history_fullest = percent;
        }
    }

    /// Whether the shard has this slot, and dispatches what lies in it.
    pub(crate) fn has_slot(&self, group: GroupId, term: u64, slot: Slot) -> bool {
        self.shard(group).led(term).is_some_and(|leading| leading.slots.contains(slot))
    }

    /// Shard by shard, each as it is when its turn comes.
    pub fn counts(&self) -> Counts {
        let mut counts = Counts { timers: self.timers.load(Ordering::Relaxed), ..Counts::default() };
        for shard in self.shards().iter().filter_map(OnceLock::get) {
            let shard = shard.lock();
            if let Some(meta) = &shard.meta {
                counts.missed += meta.missed;
                counts.expired += meta.expired;
                counts.pending += meta.pending;
                counts.dead_letters += meta.dead_letters;
            }
            let Some(leading) = &shard.leading else { continue };
            match leading.suspended {
                Some(_) => counts.suspended += 1,
                None => counts.led += 1,
            }
            counts.letters_fullest = counts.letters_fullest.max(leading.letters_fullest);
            counts.letter_oldest = counts.letter_oldest.max(leading.letter_oldest);
            counts.history_fullest = counts.history_fullest.max(leading.history_fullest);
            counts.wheel_bytes += leading.wheel.allocated_bytes();
            counts.in_flight += leading.in_flight.len() + leading.aside.len();
            counts.waiting += leading.waiting.len();
        }
        counts
    }
}

/// How much there is, for the metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Shards this node is sure to lead: over all nodes, none is counted twice but in the moment of a change.
    pub led: usize,
    /// Shards that are led in a term that goes on, while this node is not sure of it: nothing of them is dispatched.
    pub suspended: usize,
    pub timers: usize,
    pub wheel_bytes: usize,
    pub in_flight: usize,
    pub waiting: usize,
    pub missed: u64,
    pub expired: u64,
    pub pending: u64,
    pub dead_letters: u64,
    /// Of what a shard keeps of one client's dead letters, in percent: the most that any client has.
    pub letters_fullest: u64,
    /// Of the age up to which dead letters are kept, in percent: that of the oldest.
    pub letter_oldest: u64,
    /// Of the occurrences of one client that a shard records within an hour, in percent: the most that have ended of any.
    pub history_fullest: u64,
}

impl Observer for LeaderState {
    fn applied(&self, group: GroupId, meta: &ShardMetaRow, effects: &[Effect]) {
        let mut shard = self.shard(group);
        shard.meta = Some(*meta);
        let Shard { leading, held, owned, awaited, .. } = &mut *shard;
        for effect in effects {
            match effect {
                Effect::Ended { id } => {
                    held.ended(*id);
                    awaited.remove(id);
                }
                Effect::Scheduled { id, .. } => drop(awaited.remove(id)),
                Effect::StillOut(out) => {
                    awaited.retain(|_, (_, until_ms)| *until_ms > meta.now_ms);
                    awaited.extend(out.attempts.iter().map(|attempt| (attempt.id, (*attempt, out.until_ms))));
                }
                Effect::Owns { slots, fence_base, .. } => {
                    *owned = Some(Owned { slots: slots.clone(), fence_base: *fence_base });
                }
                _ => {}
            }
        }
        let Some(leading) = leading else { return };
        let mut wake_ms = InstantMs::MAX;
        let is_set_back = effects.contains(&Effect::SetBack);
        if is_set_back {
            // What it had been dispatched up to there says so itself from now on.
            leading.armed_before_ms = leading.armed_before_ms.min(meta.armed_ms);
        }
        if meta.armed_ms > leading.armed_ms || is_set_back {
            leading.armed_ms = meta.armed_ms;
            // Whatever waited for it, and the driver's plan for what lies behind the old one.
            if std::mem::take(&mut leading.arming) {
                wake_ms = 0;
            }
        }
        let mut settled = 0;
        for effect in effects {
            if let Effect::Owns { slots, fence_base, armed_ms } = effect {
                leading.rows = RowCache::default();
                leading.slots = slots.clone();
                leading.owned = Owned { slots: slots.clone(), fence_base: *fence_base };
                match armed_ms {
                    Some(armed_ms) => {
                        leading.armed_before_ms = leading.armed_before_ms.max(*armed_ms);
                        self.remove_timers(leading.read_anew());
                    }
                    // Whoever has them now dispatches again what is out; what is in the wheel stays there.
                    None => {
                        let out = leading.in_flight.len();
                        leading.in_flight.retain(|id, _| slots.contains(id.slot()));
                        settled += out - leading.in_flight.len();
                        leading.aside.retain(|id, _| slots.contains(id.slot()));
                    }
                }
            }
            let (Effect::Scheduled { id, .. } | Effect::Ended { id }) = effect else { continue };
            // Either way the attempt before is settled.
            settled += usize::from(leading.in_flight.remove(id).is_some());
            leading.aside.remove(id);
            leading.rows.forget(*id);
            match effect {
                Effect::Scheduled { id, due_ms, client } => {
                    if !held.is_held(leading.term, *id) && is_before(*due_ms, *id, leading.horizon) {
                        let timer = Timer::new(*id, *client);
                        self.add_timers(usize::from(leading.wheel.reschedule(*due_ms, timer).is_none()));
                        wake_ms = wake_ms.min(due_ms.saturating_sub(ARM_BEFORE_MS));
                        if *due_ms <= leading.armed_ms {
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
                | Effect::Run(_)
                | Effect::Work(_)
                | Effect::Owns { .. }
                | Effect::SlotsChanged
                | Effect::Marked { .. }
                | Effect::SetBack
                | Effect::StillOut(_)
                | Effect::Trouble(_) => {}
            }
        }
        // The clock of a wheel moves only in a turn. While it is far behind, a timer takes twice the memory, and the turn at the first
        // due instant has to move all of them down, row by row.
        if let Some(behind_ms) =
            leading.wheel.next_wake_ms().filter(|at_ms| *at_ms < meta.now_ms.saturating_sub(BEHIND_MS_MAX))
        {
            wake_ms = wake_ms.min(behind_ms);
        }
        self.move_in(leading, meta.now_ms);
        leading.tell_come_back();
        self.give_room(leading.room_of(settled));
        self.sleep.wake_at(wake_ms);
    }

    fn replaced(&self, group: GroupId) {
        // A storage error shows itself to `apply` as well, and ends the node there.
        let meta = get_row(&self.store, &Key::shard_meta(group)).ok().flatten();
        let mut shard = self.shard(group);
        (shard.meta, shard.owned) = (meta, None);
    }
}

impl Dispatches for LeaderState {
    fn hold(&self, group: GroupId, term: u64, id: TaskId) -> Claim {
        let ignored = Fault::IgnoreWatermark.is_on();
        let known = {
            let mut shard = self.shard(group);
            // In any case: the attempt that is out may settle before the cancellation, and the next must not follow; and
            // an end that is told must find what it ends.
            shard.held.hold(term, id);
            let Some(leading) = shard.led(term) else {
                // This node leads the shard, but what it knows is of another term, or not there yet.
                return if ignored { Claim::NotDispatched } else { Claim::Unknown };
            };
            leading.rows.forget(id);
            self.remove_timers(usize::from(leading.wheel.cancel(&id.into()).is_some()));
            if let Some((out, _)) = leading.aside.get(&id) {
                return Claim::MayBeOut { occurrence: out.occurrence, attempt: out.attempt };
            }
            match leading.in_flight.get(&id) {
                Some(Stage::Out { occurrence, attempt }) => {
                    return Claim::MayBeOut { occurrence: *occurrence, attempt: *attempt };
                }
                // Handed over, and so as good as out; the state says which attempt it is.
                Some(Stage::Handed { .. } | Stage::Admitted { .. }) => None,
                None => Some(leading.armed_before_ms),
            }
        };
        // Only this node's own tasks are read, which are applied here; a storage error shows itself to `apply` as well.
        let cursor = match boomerang_shard::read_task(&self.store, group, id) {
            Ok(Some((_, cursor))) => cursor,
            Ok(None) => return Claim::NotDispatched,
            Err(error) => {
                tracing::error!(%error, "cannot read a task");
                return Claim::Unknown;
            }
        };
        match known {
            Some(armed_before_ms) if ignored || cursor.armed_by_ms() > armed_before_ms => Claim::NotDispatched,
            // Handed over, or due within what an earlier leader had armed.
            _ => Claim::MayBeOut { occurrence: cursor.occurrence, attempt: cursor.attempt },
        }
    }

    fn release(&self, group: GroupId, term: u64, id: TaskId) {
        // The state, not the ledger, says when it is due: it may not have been in the wheel, or have moved.
        let due = match boomerang_shard::read_task(&self.store, group, id) {
            Ok(found) => found.map(|(task, cursor)| (cursor.due_ms, Timer::new(id, task.owner.client))),
            Err(error) => {
                tracing::error!(%error, "cannot read a task");
                None
            }
        };
        let mut shard = self.shard(group);
        if !shard.held.release(term, id) {
            return;
        }
        // In another term the timeline has been read, or will be.
        let Some(leading) = shard.led(term) else { return };
        if let Some((due_ms, timer)) = due.filter(|(due_ms, _)| is_before(*due_ms, id, leading.horizon))
            && !leading.in_flight.contains_key(&id)
        {
            self.add_timers(usize::from(leading.wheel.reschedule(due_ms, timer).is_none()));
            self.sleep.wake_at(due_ms.saturating_sub(ARM_BEFORE_MS));
        }
    }

    fn is_out(&self, group: GroupId, id: TaskId) -> bool {
        self.shard(group)
            .leading
            .as_ref()
            .is_some_and(|leading| leading.in_flight.contains_key(&id) || leading.aside.contains_key(&id))
    }
}

impl Waiters for LeaderState {
    fn go(&self, admitted: Vec<(Ticket, Permit)>) {
        let mut turns: BTreeMap<GroupId, Vec<(Ticket, Permit)>> = BTreeMap::new();
        for (ticket, permit) in admitted {
            turns.entry(ticket.group).or_default().push((ticket, permit));
        }
        for (group, turn) in turns {
            let mut shard = self.shard(group);
            let (turn, void): (Vec<_>, Vec<_>) =
                turn.into_iter().partition(|(ticket, _)| self.wait_is_over(&mut shard, ticket));
            let due = shard.leading.as_ref().map(|leading| leading.due.clone());
            // Nothing of these is dropped under the lock: a place that is given back lets the next one go.
            drop(shard);
            drop(void);
            if !turn.is_empty() {
                send(due, Handed::Admitted(turn));
            }
        }
    }

    /// They go on waiting, until the dispatcher gets to them: as many at once as there may be would take all the room of
    /// what is in flight.
    fn down(&self, tickets: Vec<Ticket>, failure: &Failure, destination: &DestinationName) {
        let mut turns: BTreeMap<GroupId, Vec<Ticket>> = BTreeMap::new();
        for ticket in tickets {
            turns.entry(ticket.group).or_default().push(ticket);
        }
        for (group, tickets) in turns {
            let due = self.shard(group).leading.as_ref().map(|leading| leading.due.clone());
            send(due, Handed::Down(tickets, failure.clone(), destination.clone()));
        }
    }

    fn again(&self, tickets: Vec<Ticket>) {
        // There may be very many, and others want the lock as well.
        for tickets in tickets.chunks(GIVEN_UP_AT_ONCE) {
            for some in tickets.chunk_by(|one, other| one.group == other.group) {
                let mut shard = self.shard(some[0].group);
                for ticket in some {
                    let Some((leading, held)) = shard.led_and_held(ticket.term) else { continue };
                    leading.waiting.remove(&ticket.task);
                    let is_held = held.is_held(ticket.term, ticket.task);
                    self.come_again(leading, ticket, is_held);
                }
            }
        }
        self.sleep.wake_at(0);
    }
}

/// The receiver goes only when the leadership does, and then this is void.
fn send(due: Option<mpsc::UnboundedSender<Handed>>, handed: Handed) {
    if let Some(due) = due {
        let _ = due.send(handed);
    }
}
