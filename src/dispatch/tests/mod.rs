//! Tests of `LeaderState`. Most use a manual clock, feed in effects as `apply` would, and run the
//! driver one iteration at a time.

mod panics;
mod races;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use boomerang_base::clock::{Clock, ManualClock, SystemClock};
use boomerang_callback::test_util::{dummy_origin, dummy_permit, waiting_attempt};
use boomerang_callback::{AdmissionListener, WaitingAttempt};
use boomerang_core::locks::Mutex;
use boomerang_core::{
    ClientNumber, Failure, FailureClass, Fence, GroupId, InstantMs, ItemId, NamespaceId, Owner,
    PolicyId, Slot,
};
use boomerang_raft::Observer;
use boomerang_schema::codec;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_schema::rows::restore::{OverdueAction, RestoreState, Resume};
use boomerang_schema::rows::{
    CursorRow, DueIndexRow, NEVER, OwnedRow, Payload, ShardMetaRow, TaskKind, TaskRow, WaitState,
};
use boomerang_shard::{DispatchStatus, DueQueue, Effect, InFlightAttempt, InFlightAttempts};
use boomerang_store::Store;
use boomerang_store::memory::MemoryDisk;
use tokio::sync::mpsc;

use crate::DispatchSettings;
use crate::driver::Driver;
use crate::leader_state::{DispatchMessage, DueIds, LeaderState, WindowSignals};
use crate::leader_transfer::{record_in_flight, with_slots_on_hold};
use crate::propose::DispatchTracker;
use crate::window::WindowLoader;

const GROUP: GroupId = GroupId(1);
const TERM: u64 = 7;
const NOTHING: [u64; 0] = [];

fn id(n: u64) -> ItemId {
    ItemId::new(0, Slot(0), n)
}

/// Makes every group own slot 0, because these tests use the same task IDs in each shard.
fn assign_slot_zero(store: &Store, groups: impl IntoIterator<Item = GroupId>) {
    let row = OwnedRow { slots: [Slot(0)].into_iter().collect(), ..OwnedRow::default() };
    let rows = groups.into_iter().map(|group| Key::owned(group).put(Format::NEWEST, &row));
    store.write_state(rows).unwrap();
}

fn queue_of(client: u64) -> DueQueue {
    let owner = Owner { client: ClientNumber(client), ..Owner::default() };
    DueQueue { owner, ..DueQueue::default() }
}

/// The inverse of [`id`].
fn number(id: ItemId) -> u64 {
    u64::from_be_bytes(id.as_bytes()[8..].try_into().unwrap()) & (u64::MAX >> 2)
}

fn expect_due(message: DispatchMessage) -> DueIds {
    match message {
        DispatchMessage::Due(due) => due,
        other => panic!("expected due tasks, got {other:?}"),
    }
}

/// A `LeaderState` that leads one shard. The clock starts at 1,000 ms and the timer window
/// ends at 1,000,000 ms.
struct Fixture {
    leader_state: Arc<LeaderState>,
    clock: Arc<ManualClock>,
    store: Store,
    dispatch_rx: mpsc::UnboundedReceiver<DispatchMessage>,
    signals: Arc<WindowSignals>,
    watermark_requests: Mutex<Vec<InstantMs>>,
    meta: ShardMetaRow,
    _temp: tempfile::TempDir,
}

impl Fixture {
    fn new(settings: DispatchSettings, previous_watermark_ms: InstantMs) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(&temp.path().join("db")).unwrap();
        let clock = Arc::new(ManualClock::at_ms(1_000));
        assign_slot_zero(&store, [1, 2].map(GroupId));
        let leader_state = LeaderState::new(store.clone(), clock.clone(), settings, 2);
        let meta = ShardMetaRow { watermark_ms: previous_watermark_ms, ..ShardMetaRow::default() };
        store.write_state([Key::shard_meta(GROUP).put(Format::NEWEST, &meta)]).unwrap();
        let (dispatch_rx, signals) = leader_state.become_leader(GROUP, TERM).unwrap();
        let until = (1_000_000, None);
        assert_eq!(
            leader_state.in_term(GROUP, TERM, |led| Some(led.timers.extend_window(until))),
            Some((0, None))
        );
        assert_eq!(leader_state.in_term(GROUP, TERM, |led| Some(led.load(&[], until))), Some(true));
        Self {
            leader_state,
            clock,
            store,
            dispatch_rx,
            signals,
            watermark_requests: Mutex::default(),
            meta,
            _temp: temp,
        }
    }

    fn applied(&self, effects: &[Effect]) {
        self.leader_state.applied(GROUP, &self.meta, effects);
    }

    fn schedule(&self, n: u64, due_ms: InstantMs) {
        self.applied(&[Effect::Scheduled { id: id(n), due_ms, queue: DueQueue::default() }]);
    }

    fn raise_watermark(&mut self, watermark_ms: InstantMs) {
        self.meta.watermark_ms = watermark_ms;
        self.applied(&[]);
    }

    /// Stores the task's row, as `apply` does before it reports the effect.
    fn store_task(&self, n: u64, first_due_ms: InstantMs) {
        let row = TaskRow {
            owner: Owner::default(),
            client: "me".parse().unwrap(),
            policy: PolicyId([0; 16]),
            url_path: Box::default(),
            policy_bytes: 0,
            delay_start_ms: 0,
            expires_after_ms: 0,
            first_due_ms,
            first_occurrence: 0,
            recurrence: None,
            version: 1,
            tags: None,
            kind: TaskKind::Created,
            payload: Payload::Inline(bytes::Bytes::new()),
            headers: None,
            schedule: None,
        };
        self.store
            .write_state([(
                Key::task(GROUP, id(n)).into(),
                Write::PutOnce(codec::encode(Format::NEWEST, &row)),
            )])
            .unwrap();
    }

    /// Advances the clock and runs the driver until it would sleep. Returns the numbers of the
    /// tasks passed to the dispatcher.
    fn advance_to(&mut self, now_ms: InstantMs) -> Vec<u64> {
        self.clock.advance(Duration::from_millis(now_ms - self.clock.now_ms()));
        let mut dispatched = Vec::new();
        loop {
            while let crate::leader_state::DriverAction::Again = self
                .leader_state
                .run_iteration(&|_, _, up_to| self.watermark_requests.lock().push(up_to))
            {
            }
            let before = dispatched.len();
            while let Ok(message) = self.dispatch_rx.try_recv() {
                let due = expect_due(message);
                // The driver passes on more tasks only after the dispatcher has processed these.
                self.leader_state.in_term(GROUP, TERM, |led| led.mark_processed(due.len()));
                for (due_ms, id) in due {
                    assert!(
                        due_ms <= now_ms && due_ms <= self.meta.watermark_ms,
                        "a task due at {due_ms} should wait for its due time and the watermark"
                    );
                    dispatched.push(number(id));
                }
            }
            if dispatched.len() == before {
                return dispatched;
            }
        }
    }

    /// Simulates the dispatcher reading the task and starting an attempt. Returns the sequence
    /// number of the fencing token.
    fn start_attempt(&self, term: u64, id: ItemId, occurrence: u64, attempt: u32) -> Option<u64> {
        self.leader_state.in_term(GROUP, term, |led| led.attempts.mark_read(&[(0, id)]));
        self.leader_state
            .in_term(GROUP, term, |led| led.start_attempt(id, occurrence, attempt))
            .map(|fence| {
                assert_eq!(fence.term, term, "no slot has migrated here");
                fence.seq
            })
    }

    /// Simulates the dispatcher reading the task, finding it not due, and requeueing it.
    fn requeue(&self, n: u64) {
        self.leader_state.in_term(GROUP, TERM, |led| led.attempts.mark_read(&[(0, id(n))]));
        self.leader_state.requeue(GROUP, TERM, id(n)).unwrap();
    }

    /// Returns the number of watermark requests since the last call. The requested times are only
    /// lower bounds, because the wheel knows the due time of a distant timer only to the precision
    /// of its wheel slot. Tests therefore do not check them.
    fn take_watermark_requests(&self) -> usize {
        std::mem::take(&mut *self.watermark_requests.lock()).len()
    }
}

fn fixture() -> Fixture {
    Fixture::new(DispatchSettings::default(), 0)
}

#[test]
fn dispatch_waits_for_due_time_and_watermark() {
    let mut fixture = fixture();
    fixture.schedule(2, 2_000);
    fixture.schedule(1, 1_900);
    assert_eq!(fixture.advance_to(1_300), NOTHING);
    assert_eq!(
        fixture.take_watermark_requests(),
        0,
        "the watermark should not be requested this early"
    );
    assert_eq!(fixture.advance_to(1_500), NOTHING);
    assert_eq!(
        fixture.take_watermark_requests(),
        1,
        "the watermark should be requested once, ahead of the due time"
    );
    assert_eq!(fixture.advance_to(1_950), NOTHING, "a due task beyond the watermark should wait");
    assert_eq!(fixture.take_watermark_requests(), 0);
    fixture.raise_watermark(1_960);
    assert_eq!(fixture.advance_to(1_950), [1]);
    assert_eq!(fixture.take_watermark_requests(), 1);
    fixture.raise_watermark(3_000);
    assert_eq!(fixture.advance_to(1_999), NOTHING);
    assert_eq!(fixture.advance_to(2_000), [2]);
}

#[test]
fn paused_shard_dispatches_nothing_until_resumed() {
    let mut fixture = Fixture::new(DispatchSettings::default(), 1_000);
    let paused = RestoreState { restored_ms: 1_000, backup_watermark_ms: 0, resume: None };
    fixture.meta.restore = Some(paused);
    fixture.schedule(1, 500);
    fixture.schedule(2, 1_500);
    assert_eq!(fixture.advance_to(2_000), NOTHING);
    assert_eq!((fixture.take_watermark_requests(), fixture.leader_state.paused_shards()), (0, 1));
    assert_eq!(fixture.leader_state.backlog_progress(), None, "a paused shard is not stuck");
    let resume = Some(Resume { at_ms: 2_000, overdue: OverdueAction::Fire });
    fixture.meta.restore = Some(RestoreState { resume, ..paused });
    fixture.raise_watermark(3_000);
    assert_eq!(fixture.advance_to(2_000), [1, 2]);
    assert_eq!(fixture.leader_state.paused_shards(), 0);
}

#[test]
fn paused_shards_are_counted_across_terms_without_the_shard_lock() {
    let mut fixture = Fixture::new(DispatchSettings::default(), 1_000);
    let leader_state = fixture.leader_state.clone();
    fixture.schedule(1, 1_200);
    let counted = std::cell::Cell::new(None);
    // The driver holds the shard lock while it requests a higher watermark.
    leader_state.run_iteration(&|_, _, _| counted.set(Some(leader_state.paused_shards())));
    assert_eq!(counted.get(), Some(0));

    fixture.meta.restore =
        Some(RestoreState { restored_ms: 1_000, backup_watermark_ms: 0, resume: None });
    fixture.applied(&[]);
    let _next_term = leader_state.become_leader(GROUP, TERM + 1).unwrap();
    assert_eq!(leader_state.paused_shards(), 1);
    leader_state.step_down(GROUP, TERM + 1);
    assert_eq!(leader_state.paused_shards(), 0);
}

#[test]
fn failed_watermark_request_is_retried() {
    let mut fixture = fixture();
    fixture.schedule(1, 1_200);
    fixture.advance_to(1_000);
    assert_eq!(fixture.take_watermark_requests(), 1);
    fixture.leader_state.in_term(GROUP, TERM - 1, |led| led.retry_watermark());
    fixture.advance_to(1_050);
    assert_eq!(
        fixture.take_watermark_requests(),
        0,
        "a failure from another term should not cause a retry"
    );
    fixture.leader_state.in_term(GROUP, TERM, |led| led.retry_watermark());
    fixture.advance_to(1_100);
    assert_eq!(fixture.take_watermark_requests(), 1);
}

#[test]
fn overdue_tasks_are_dispatched_first_in_due_order() {
    let mut fixture = Fixture::new(DispatchSettings::default(), 5_000);
    let rows: Vec<_> = [10, 20, 500, 900, 1_100, 1_101]
        .into_iter()
        .zip(1..)
        .map(|(due, n)| (due, id(n)))
        .collect();
    assert_eq!(load(&fixture.leader_state, GROUP, TERM, &rows), Some(true));
    fixture.meta.watermark_ms = 5_000;
    assert_eq!(fixture.advance_to(1_100), [1, 2, 3, 4, 5]);
    assert_eq!(fixture.advance_to(1_101), [6]);
}

#[test]
fn tasks_in_flight_or_beyond_window_are_not_loaded() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.schedule(1, 1_100);
    assert_eq!(fixture.advance_to(1_100), [1]);
    // Reload the window from rows that were read before task 1 was dispatched.
    load(&fixture.leader_state, GROUP, TERM, &[(1_100, id(1)), (1_200, id(2))]);
    assert_eq!(fixture.advance_to(1_200), [2]);
    fixture.schedule(3, 1_000_000);
    assert_eq!(
        fixture.leader_state.counts().timers,
        0,
        "a task beyond the window should not be loaded"
    );
    assert_eq!(
        fixture
            .leader_state
            .in_term(GROUP, TERM, |led| Some(led.timers.extend_window((2_000_000, None)))),
        Some((1_000_000, None))
    );
    fixture.schedule(3, 1_000_000);
    assert_eq!(fixture.leader_state.counts().timers, 1);
    // A retry: the in-flight attempt is settled and the next one is scheduled.
    fixture.schedule(1, 1_300);
    assert_eq!(fixture.leader_state.counts().in_flight, 1);
    assert_eq!(fixture.advance_to(1_300), [1]);
    fixture.applied(&[
        Effect::Ended { id: id(1) },
        Effect::Ended { id: id(2) },
        Effect::Ended { id: id(3) },
    ]);
    let counts = fixture.leader_state.counts();
    assert_eq!((counts.timers, counts.in_flight), (0, 0));
}

/// Slot 0 migrates to another shard while task 1 is in flight and task 2 is in the wheel. It then
/// migrates back, with a new task 3.
#[test]
fn only_the_slot_owner_dispatches_a_task() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.schedule(1, 1_100);
    fixture.schedule(2, 1_200);
    assert_eq!(fixture.advance_to(1_100), [1]);
    assert_eq!(fixture.start_attempt(TERM, id(1), 0, 1), Some(1));
    let owns = |slots: &[Slot], watermark_ms| Effect::OwnedSlotsChanged {
        slots: Arc::new(slots.iter().copied().collect()),
        fence_base: 7,
        watermark_ms,
    };
    fixture.applied(&[owns(&[], None)]);
    assert_eq!(
        fixture.leader_state.counts().in_flight,
        0,
        "task 1 should be left to the slot's new owner"
    );
    assert_eq!(fixture.advance_to(1_200), NOTHING);
    fixture.applied(&[owns(&[Slot(0)], Some(5_000))]);
    let scan_result = fixture
        .leader_state
        .in_term(GROUP, TERM, |led| Some(led.load(&[(1_300, id(4).into())], (1_300, Some(id(4))))));
    assert_eq!(
        scan_result,
        Some(false),
        "a scan that started before the slot migrated back should stop"
    );
    assert!(
        fixture.leader_state.has_capacity(GROUP, TERM),
        "the scan should be able to restart immediately"
    );
    assert_eq!(
        fixture
            .leader_state
            .in_term(GROUP, TERM, |led| Some(led.timers.extend_window((1_000_000, None)))),
        Some((0, None))
    );
    assert_eq!(
        load(&fixture.leader_state, GROUP, TERM, &[(1_100, id(1)), (1_150, id(3))]),
        Some(true)
    );
    assert_eq!(fixture.advance_to(1_200), [1, 3]);
    fixture.leader_state.in_term(GROUP, TERM, |led| led.attempts.mark_read(&[(0, id(3))]));
    let fence = fixture.leader_state.in_term(GROUP, TERM, |led| led.start_attempt(id(3), 0, 1));
    assert_eq!(
        fence,
        Some(Fence { term: TERM + 7, seq: 2 }),
        "the fencing token should exceed those of the other shard"
    );
    fixture.store_task(5, 4_000);
    let status = fixture.leader_state.hold(GROUP, TERM, id(5));
    assert_eq!(
        status,
        DispatchStatus::MaybeInFlight { occurrence: 0, attempt: 1 },
        "a task covered by the other shard's watermark should count as possibly in flight"
    );
}

#[test]
fn full_wheel_ends_window_and_signals_free_capacity() {
    let mut fixture =
        Fixture::new(DispatchSettings { timers_max: 1_000, ..DispatchSettings::default() }, 0);
    let rows: Vec<_> = (0..1_000).map(|n| (20_000 + n, id(n))).collect();
    assert_eq!(load(&fixture.leader_state, GROUP, TERM, &rows), Some(false));
    assert!(!fixture.leader_state.has_capacity(GROUP, TERM));
    fixture.schedule(5_000, 900_000);
    assert_eq!(
        fixture.leader_state.counts().timers,
        1_000,
        "a task beyond the window end should not be loaded"
    );
    assert_eq!(
        fixture
            .leader_state
            .in_term(GROUP, TERM, |led| Some(led.timers.extend_window((1_000_000, None)))),
        Some((20_999, Some(id(999))))
    );
    fixture.raise_watermark(30_000);
    assert_eq!(fixture.advance_to(20_300).len(), 301);
    assert!(fixture.leader_state.has_capacity(GROUP, TERM));
    let mut is_woken = poller(fixture.signals.capacity_freed.notified());
    assert!(is_woken(), "the window loader should be woken");
}

/// Newly scheduled tasks also use wheel capacity. The latest timers are evicted and reloaded later.
#[test]
fn window_shrinks_when_new_timers_exceed_limit() {
    let mut fixture =
        Fixture::new(DispatchSettings { timers_max: 1_000, ..DispatchSettings::default() }, 0);
    assert_eq!(load(&fixture.leader_state, GROUP, TERM, &[(500_000, id(1))]), Some(true));
    let mut window_shrunk = poller(async { fixture.signals.shrunk.notified().await });
    (0..1_000).for_each(|n| fixture.schedule(10 + n, 2_000 + n));
    assert!(window_shrunk(), "the window loader should be notified");
    drop(window_shrunk);
    assert_eq!(fixture.leader_state.counts().timers, 1_000);
    let rows = [(600_000, id(2).into())];
    let late_load = fixture
        .leader_state
        .in_term(GROUP, TERM, |led| Some(led.load(&rows, (600_000, Some(id(2))))));
    assert_eq!(
        (late_load, fixture.leader_state.counts().timers),
        (Some(false), 1_000),
        "rows beyond the shrunk window should be ignored"
    );
    let rows = [(400_000, id(3)), (600_000, id(2))].map(|(due_ms, id)| (due_ms, id.into()));
    fixture.leader_state.in_term(GROUP, TERM, |led| Some(led.load(&rows, (600_000, Some(id(2))))));
    assert_eq!(
        fixture.leader_state.counts().timers,
        1_001,
        "rows before the window end should be loaded"
    );
    fixture.applied(&[Effect::Ended { id: id(3) }]);
    fixture.schedule(3, 499_000);
    assert_eq!(fixture.leader_state.counts().timers, 1_000, "the latest timer should be evicted");
    // Evicted timers are reloaded only after a quarter of the others have fired. For this task,
    // that could be too late.
    fixture.schedule(4, 10_000);
    assert_eq!(
        fixture.leader_state.counts().timers,
        1_001,
        "a timer that is due soon should not be evicted"
    );
    assert!(!fixture.leader_state.has_capacity(GROUP, TERM));
    assert_eq!(
        fixture
            .leader_state
            .in_term(GROUP, TERM, |led| Some(led.timers.extend_window((1_000_000, None)))),
        Some((499_000, None))
    );
    fixture.raise_watermark(600_000);
    assert_eq!(fixture.advance_to(3_000).len(), 1_000);
    assert_eq!(fixture.advance_to(490_000), [4]);
    assert!(
        fixture.leader_state.has_capacity(GROUP, TERM),
        "loading should resume when the first evicted timer is due soon"
    );
}

#[test]
fn namespace_with_too_many_due_tasks_is_refilled_and_delays_no_other() {
    const TASKS: u64 = 10_000;
    let mut fixture =
        Fixture::new(DispatchSettings { timers_max: 1_000, ..DispatchSettings::default() }, 0);
    let large = queue_of(1);
    let small = DueQueue { owner: Owner { namespace: NamespaceId(9), ..large.owner }, ..large };
    let index_row = DueIndexRow {
        occurrence: 0,
        attempt: 1,
        recurring: false,
        namespace: large.owner.namespace,
        client: large.owner.client,
        subqueue: 0,
        lacks_timer: false,
    };
    let rows =
        (0..TASKS).map(|n| Key::due_index(GROUP, 2_000, id(n)).put(Format::NEWEST, &index_row));
    fixture.store.write_state(rows).unwrap();
    for n in 0..TASKS {
        fixture.applied(&[Effect::Scheduled { id: id(n), due_ms: 2_000, queue: large }]);
    }
    fixture.applied(&[Effect::Scheduled { id: id(TASKS), due_ms: 2_000, queue: small }]);
    fixture.raise_watermark(100_000);
    let mut dispatched = std::collections::BTreeSet::new();
    for round in 0..100 {
        assert!(fixture.leader_state.counts().timers <= 1_300, "too many timers in round {round}");
        // The long steps keep the burst throttle out of the way.
        let now_ms = 2_000 + round * 20_000;
        dispatched.extend(fixture.advance_to(now_ms));
        assert!(dispatched.contains(&TASKS), "the small namespace should not wait for a refill");
        let state = &fixture.leader_state;
        if let Some(refill) = state.in_term(GROUP, TERM, |led| led.start_refill(now_ms)) {
            let rows = WindowLoader::for_refill(GROUP, TERM, &refill).read(&fixture.store).unwrap();
            state.in_term(GROUP, TERM, |led| led.finish_refill(&refill, &rows));
        }
    }
    assert!(dispatched.into_iter().eq(0..=TASKS), "every task should be dispatched");
    assert!(fixture.leader_state.in_term(GROUP, TERM, |led| led.overflow.is_empty()));
}

#[test]
fn only_tasks_that_still_wait_delay_a_refill() {
    let namespace = NamespaceId::DEFAULT;
    for is_rescheduled in [false, true] {
        let mut fixture =
            Fixture::new(DispatchSettings { timers_max: 8, ..DispatchSettings::default() }, 0);
        fixture.raise_watermark(10_000);
        (0..12).for_each(|n| fixture.schedule(n, 1_100));
        assert_eq!(fixture.advance_to(1_100).len(), 11, "the last task should stay on disk");
        let state = &fixture.leader_state;
        for n in 0..11 {
            state.in_term(GROUP, TERM, |led| led.attempts.mark_read(&[(1_100, id(n))]));
            state.in_term(GROUP, TERM, |led| led.attempts.wait_on_concurrency(id(n), namespace));
            if is_rescheduled {
                fixture.schedule(n, 1_200);
            }
        }
        let delayed = state.in_term(GROUP, TERM, |led| led.overflow.delayed(1_100));
        assert_eq!(delayed, [NamespaceId::DEFAULT]);
        let refill = state.in_term(GROUP, TERM, |led| led.start_refill(1_100));
        assert_eq!(refill.is_some(), is_rescheduled);
    }
}

/// Extends the window to the last of `rows` and loads them, as a scan of the due-time index would.
/// Returns whether there is capacity for more, or `None` if this node does not lead in `term`.
fn load(
    leader_state: &LeaderState,
    group: GroupId,
    term: u64,
    rows: &[(InstantMs, ItemId)],
) -> Option<bool> {
    let upto = rows.last().map_or((0, None), |(due_ms, id)| (*due_ms, Some(*id)));
    leader_state.in_term(group, term, |led| Some(led.timers.extend_window(upto)))?;
    let rows: Vec<_> = rows.iter().map(|(due_ms, id)| (*due_ms, (*id).into())).collect();
    leader_state.in_term(group, term, |led| Some(led.load(&rows, upto)))
}

/// Returns a closure that polls `future` once per call and reports whether it is ready.
fn poller(future: impl Future<Output = ()>) -> impl FnMut() -> bool {
    let mut future = Box::pin(future);
    move || {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        future.as_mut().poll(&mut context).is_ready()
    }
}

#[test]
fn burst_yields_to_other_clients_until_unthrottled() {
    let mut fixture =
        Fixture::new(DispatchSettings { burst_rate: 10_000, ..DispatchSettings::default() }, 0);
    fixture.raise_watermark(10_000);
    let scheduled =
        |n, due_ms, client| Effect::Scheduled { id: id(n), due_ms, queue: queue_of(client) };
    fixture.applied(&(0..1_000).map(|n| scheduled(n, 2_000, 1)).collect::<Vec<_>>());
    fixture.applied(&[scheduled(5_000, 1_900, 2), scheduled(5_001, 2_001, 2)]);
    assert_eq!(fixture.advance_to(1_900), [5_000]);
    assert_eq!(
        fixture.advance_to(2_000),
        (0..40).collect::<Vec<_>>(),
        "a throttled burst should start with 4 ms worth of tasks"
    );
    assert_eq!(fixture.advance_to(2_001), [40, 5_001, 41, 42, 43, 44, 45, 46, 47, 48, 49]);
    fixture.leader_state.in_term(GROUP, TERM, |led| {
        led.timers.fair_queue.unthrottle(crate::fair_queue::Timer::new(id(49), queue_of(1)))
    });
    assert_eq!(fixture.advance_to(2_002), (50..1_000).collect::<Vec<_>>());
}

#[test]
fn in_flight_limit_is_enforced() {
    let mut fixture =
        Fixture::new(DispatchSettings { in_flight_max: 10, ..DispatchSettings::default() }, 0);
    fixture.raise_watermark(10_000);
    for n in 0..25 {
        fixture.schedule(n, 1_100 + n);
    }
    assert_eq!(fixture.advance_to(2_000), (0..10).collect::<Vec<_>>());
    assert_eq!(fixture.advance_to(2_000), NOTHING);
    fixture.applied(&[Effect::Ended { id: id(3) }, Effect::Ended { id: id(4) }]);
    assert_eq!(fixture.advance_to(2_000), [10, 11]);
    fixture.requeue(5);
    assert_eq!(fixture.advance_to(2_000), [12]);
}

#[test]
fn held_task_is_dispatched_only_after_release() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.store_task(1, 1_500);
    fixture.schedule(1, 1_500);
    assert_eq!(fixture.leader_state.hold(GROUP, TERM, id(1)), DispatchStatus::NotDispatched);
    assert_eq!(fixture.advance_to(1_600), NOTHING, "a task on hold should not be dispatched");
    // The window is loaded concurrently.
    load(&fixture.leader_state, GROUP, TERM, &[(1_500, id(1))]);
    assert_eq!(fixture.advance_to(1_600), NOTHING, "loading the window should not end the hold");
    fixture.leader_state.release(GROUP, TERM, id(1));
    assert_eq!(fixture.advance_to(1_600), [1]);
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(1)),
        DispatchStatus::MaybeInFlight { occurrence: 0, attempt: 1 },
        "a task passed to the dispatcher should count as possibly in flight"
    );
    assert_eq!(fixture.start_attempt(TERM, id(1), 0, 1), Some(1));
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(1)),
        DispatchStatus::MaybeInFlight { occurrence: 0, attempt: 1 },
        "a started attempt should count as possibly in flight"
    );
    fixture.applied(&[Effect::Ended { id: id(1) }]);
    assert_eq!(fixture.advance_to(1_700), NOTHING);
}

/// The state machine rejects a cancellation, for example of another client's task, and the task
/// continues unaffected.
#[test]
fn rejected_cancellation_has_no_effect() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.store_task(1, 1_500);
    fixture.schedule(1, 1_500);
    fixture.leader_state.hold(GROUP, TERM, id(1));
    fixture.leader_state.hold(GROUP, TERM, id(1));
    fixture.leader_state.release(GROUP, TERM, id(1));
    assert_eq!(
        fixture.leader_state.counts().timers,
        0,
        "the second hold should keep the task out of the wheel"
    );
    fixture.leader_state.release(GROUP, TERM, id(1));
    assert_eq!(fixture.leader_state.counts().timers, 1);
    assert_eq!(fixture.advance_to(1_600), [1]);
    // A cancellation is proposed while attempt 1 is in flight. The attempt fails and is
    // rescheduled, then the cancellation is rejected.
    fixture.start_attempt(TERM, id(1), 0, 1);
    fixture.leader_state.hold(GROUP, TERM, id(1));
    fixture.schedule(1, 1_700);
    assert_eq!(
        fixture.advance_to(1_800),
        NOTHING,
        "the hold should block the retry, because the cancellation names only attempt 1"
    );
    fixture.leader_state.release(GROUP, TERM, id(1));
    assert_eq!(fixture.advance_to(1_800), [1]);
}

#[test]
fn hold_survives_lease_loss_but_not_new_term() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.store_task(1, 1_500);
    assert_eq!(fixture.leader_state.hold(GROUP, TERM, id(1)), DispatchStatus::NotDispatched);
    fixture.leader_state.step_down(GROUP, TERM);
    (fixture.dispatch_rx, fixture.signals) =
        fixture.leader_state.become_leader(GROUP, TERM).unwrap();
    load(&fixture.leader_state, GROUP, TERM, &[(1_500, id(1))]);
    assert_eq!(fixture.advance_to(1_600), NOTHING, "the hold should survive within the term");
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM + 1, id(1)),
        DispatchStatus::Unknown,
        "the status should be unknown in a term without leader state"
    );
    (fixture.dispatch_rx, fixture.signals) =
        fixture.leader_state.become_leader(GROUP, TERM + 2).unwrap();
    load(&fixture.leader_state, GROUP, TERM + 2, &[(1_500, id(1))]);
    assert_eq!(fixture.advance_to(1_600), [1]);
}

/// Two requests put the task on hold: an edit proposed between the election and the start of
/// dispatch, and a cancellation proposed after dispatch has started.
#[test]
fn releasing_one_hold_keeps_the_others() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.store_task(1, 1_500);
    let previous_term = TERM;
    fixture.leader_state.hold(GROUP, previous_term, id(1));
    let term = TERM + 1;
    assert_eq!(
        fixture.leader_state.hold(GROUP, term, id(1)),
        DispatchStatus::Unknown,
        "the edit's status should be unknown before dispatch starts"
    );
    (fixture.dispatch_rx, fixture.signals) =
        fixture.leader_state.become_leader(GROUP, term).unwrap();
    fixture
        .leader_state
        .in_term(GROUP, term, |led| Some(led.timers.extend_window((1_000_000, None))))
        .unwrap();
    load(&fixture.leader_state, GROUP, term, &[(1_500, id(1))]);
    assert_eq!(fixture.advance_to(1_600), NOTHING, "the edit's hold should block dispatch");
    fixture.leader_state.hold(GROUP, term, id(1));
    fixture.leader_state.release(GROUP, previous_term, id(1));
    fixture.leader_state.release(GROUP, term, id(1));
    assert_eq!(
        fixture.advance_to(1_600),
        NOTHING,
        "the cancellation's hold should still block dispatch"
    );
    fixture.leader_state.release(GROUP, term, id(1));
    assert_eq!(fixture.advance_to(1_600), [1]);
}

/// The previous leader recorded two in-flight attempts in the Raft log. It reports the outcome of
/// one, but not of the other.
#[test]
fn previous_leaders_attempt_is_redelivered_only_without_outcome() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    for n in 1..=3 {
        fixture.store_task(n, 900);
    }
    let attempts =
        [1, 2].map(|n| InFlightAttempt { id: id(n), occurrence: 0, attempt: 1 }).to_vec();
    // The deadline comes from the previous leader's clock, which was far ahead.
    let until_ms = 500_000;
    fixture.applied(&[Effect::InFlightAttempts(Arc::new(InFlightAttempts {
        attempts: attempts.clone(),
        until_ms,
    }))]);
    let term = TERM + 1;
    (fixture.dispatch_rx, fixture.signals) =
        fixture.leader_state.become_leader(GROUP, term).unwrap();
    load(&fixture.leader_state, GROUP, term, &[(900, id(1)), (900, id(2)), (900, id(3))]);
    assert_eq!(
        fixture.advance_to(1_100),
        [3],
        "tasks 1 and 2 should wait for the previous leader's report"
    );
    assert_eq!(
        fixture.leader_state.in_term(GROUP, term, |led| led.attempts.dispatched_in_term()),
        [],
        "attempts sent by the previous leader should not count as this node's"
    );
    assert_eq!(
        fixture.leader_state.hold(GROUP, term, id(1)),
        DispatchStatus::MaybeInFlight { occurrence: 0, attempt: 1 }
    );
    fixture.leader_state.release(GROUP, term, id(1));
    assert_eq!(
        fixture.leader_state.awaited_for(GROUP, attempts[0]),
        Some(Duration::from_millis(9_900))
    );
    assert_eq!(
        fixture.leader_state.awaited_for(GROUP, InFlightAttempt { attempt: 2, ..attempts[0] }),
        None
    );
    fixture.applied(&[Effect::Ended { id: id(1) }]);
    assert_eq!(
        fixture.leader_state.awaited_for(GROUP, attempts[0]),
        None,
        "the wait should end once the outcome is reported"
    );
    let until_ms = 11_000;
    fixture.raise_watermark(20_000);
    assert_eq!(
        fixture.leader_state.in_term(GROUP, term, |led| led.attempts.next_inherited_deadline()),
        Some(until_ms)
    );
    assert_eq!(fixture.advance_to(until_ms), NOTHING);
    fixture.leader_state.expire_inherited(GROUP, term).unwrap();
    assert_eq!(
        fixture.advance_to(until_ms),
        [2],
        "the attempt without a reported outcome should be redelivered"
    );
    assert_eq!(
        fixture.leader_state.in_term(GROUP, term, |led| led.attempts.next_inherited_deadline()),
        None
    );
}

#[tokio::test]
async fn slots_do_not_migrate_until_new_leader_can_hold_them() {
    let fixture = fixture();
    let term = TERM + 1;
    let leader_state = &fixture.leader_state;
    let slots = [Slot(0)].into_iter().collect();
    leader_state.step_down(GROUP, TERM);
    let lead_meanwhile = async {
        leader_state.become_leader(GROUP, term).unwrap();
        assert!(
            !leader_state.in_term(GROUP, term, |led| led.slots.contains(Slot(0))),
            "a migrating slot should not be dispatched"
        );
    };
    assert_eq!(with_slots_on_hold(leader_state, GROUP, term, &slots, lead_meanwhile).await, None);
    leader_state.become_leader(GROUP, term).unwrap();
    let dispatches_slot =
        async { leader_state.in_term(GROUP, term, |led| led.slots.contains(Slot(0))) };
    assert_eq!(
        with_slots_on_hold(leader_state, GROUP, term, &slots, dispatches_slot).await,
        Some(false),
        "the work should run, with the slot on hold"
    );
}

#[tokio::test(start_paused = true)]
async fn leader_transfer_retries_in_flight_entry_and_tracks_it_before_apply() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.schedule(1, 1_100);
    assert_eq!(fixture.advance_to(1_100), [1]);
    fixture.leader_state.in_term(GROUP, TERM, |led| led.attempts.mark_read(&[(1_100, id(1))]));
    fixture.leader_state.in_term(GROUP, TERM, |led| led.start_attempt(id(1), 0, 1)).unwrap();
    let writes = AtomicU64::new(0);
    let write = |_| async {
        match writes.fetch_add(1, Ordering::Relaxed) {
            0 => Err::<(), _>("rejected"),
            _ => std::future::pending().await,
        }
    };
    let _ = tokio::time::timeout(
        Duration::from_secs(1),
        record_in_flight(&fixture.leader_state, GROUP, TERM, write),
    )
    .await;
    assert_eq!(writes.into_inner(), 2, "a rejected write should be retried, but not a slow one");
    fixture.leader_state.step_down(GROUP, TERM);
    let in_flight = InFlightAttempt { id: id(1), occurrence: 0, attempt: 1 };
    assert!(
        fixture.leader_state.awaited_for(GROUP, in_flight).is_some(),
        "the outcome of {in_flight:?} should be reported to the next leader"
    );
}

#[test]
fn clock_rewind_lowers_inherited_watermark() {
    let mut fixture = Fixture::new(DispatchSettings::default(), 5_000);
    fixture.store_task(1, 4_000);
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(1)),
        DispatchStatus::MaybeInFlight { occurrence: 0, attempt: 1 }
    );
    fixture.meta.watermark_ms = 2_000;
    fixture.applied(&[Effect::ClockRewound]);
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(1)),
        DispatchStatus::NotDispatched,
        "a task that the clock repair did not mark as in flight should count as not dispatched"
    );
}

/// The wheel of a shard whose watermark was never raised starts in 1970.
#[test]
fn wheel_advances_to_current_time_before_tasks_are_due() {
    const NOW_MS: InstantMs = 1_800_000_000_000;
    const TIMERS: u64 = 50_000;
    let mut fixture = Fixture::new(DispatchSettings::default(), 0);
    fixture
        .leader_state
        .in_term(GROUP, TERM, |led| Some(led.timers.extend_window((NOW_MS + 1_800_000, None))))
        .unwrap();
    assert_eq!(fixture.advance_to(NOW_MS), NOTHING);
    fixture.meta.now_ms = NOW_MS;
    fixture.raise_watermark(NOW_MS + 1_000);
    let leader_state = fixture.leader_state.clone();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let _timers = runtime.enter();
    for n in 0..TIMERS {
        fixture.schedule(n, NOW_MS + 1_500_000);
        if n < 10 && poller(leader_state.sleep_async())() {
            assert_eq!(fixture.advance_to(NOW_MS), NOTHING);
        }
    }
    let bytes = leader_state.counts().wheel_bytes as u64 / TIMERS;
    assert!(bytes <= 48, "{bytes} bytes per timer");
    assert!(!poller(leader_state.sleep_async())(), "the driver should sleep again");
}

/// Tasks that came due while the shard had no leader must be covered by the watermark before
/// dispatch. The next leader has only the watermark to determine which attempts may be in flight.
#[test]
fn overdue_tasks_wait_for_watermark() {
    let mut fixture = Fixture::new(DispatchSettings::default(), 400);
    assert_eq!(
        load(&fixture.leader_state, GROUP, TERM, &[(300, id(1)), (500, id(2)), (1_000, id(3))]),
        Some(true)
    );
    assert_eq!(fixture.advance_to(1_000), [1]);
    assert_eq!(fixture.take_watermark_requests(), 1);
    fixture.raise_watermark(999);
    assert_eq!(fixture.advance_to(1_000), [2]);
    fixture.raise_watermark(2_000);
    assert_eq!(fixture.advance_to(1_000), [3]);
}

#[test]
fn parked_task_under_previous_watermark_is_not_dispatched() {
    let fixture = Fixture::new(DispatchSettings::default(), 1_500);
    fixture.store_task(1, 1_200);
    let (_, cursor) = boomerang_shard::read_task(&fixture.store, GROUP, id(1)).unwrap().unwrap();
    let parked = CursorRow { wait: WaitState::Parked("crm".parse().unwrap()), ..cursor };
    let row = Write::Put(codec::encode(Format::NEWEST, &parked));
    fixture.store.write_state([(Key::cursor(GROUP, id(1)).into(), row)]).unwrap();
    assert_eq!(fixture.leader_state.hold(GROUP, TERM, id(1)), DispatchStatus::NotDispatched);
    fixture.leader_state.release(GROUP, TERM, id(1));
    assert_eq!(fixture.leader_state.counts().timers, 0, "a parked task should get no timer");
}

#[test]
fn paused_task_under_previous_watermark_may_be_in_flight() {
    let fixture = Fixture::new(DispatchSettings::default(), 1_500);
    for (n, in_flight_due_ms) in [(1, Some(1_500)), (2, Some(1_501)), (3, None)] {
        fixture.store_task(n, in_flight_due_ms.unwrap_or(1_200));
        let paused = CursorRow {
            created_ms: None,
            due_ms: NEVER,
            occurrence: 0,
            attempt: 1,
            failed_attempts: Vec::new(),
            in_flight_due_ms,
            timing: None,
            note: None,
            waits_on_order: false,
            expires_ms: None,
            skips: 0,
            wait: WaitState::None,
        };
        fixture
            .store
            .write_state([Key::cursor(GROUP, id(n)).put(Format::NEWEST, &paused)])
            .unwrap();
    }
    let in_flight = DispatchStatus::MaybeInFlight { occurrence: 0, attempt: 1 };
    assert_eq!(fixture.leader_state.hold(GROUP, TERM, id(1)), in_flight);
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(2)),
        DispatchStatus::NotDispatched,
        "a task beyond the previous leader's watermark should count as not dispatched"
    );
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(3)),
        DispatchStatus::NotDispatched,
        "a task that was not in flight when paused should count as not dispatched"
    );
}

/// The dispatcher reads a paused task. The task is resumed before the dispatcher requeues it.
#[test]
fn task_resumed_before_requeue_is_dispatched() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.store_task(1, 1_100);
    fixture.schedule(1, 1_100);
    assert_eq!(fixture.advance_to(1_100), [1]);
    // At this point the task is paused and the dispatcher reads it. The resume request (the hold
    // and release below) adds no timer, because the dispatcher still has the task.
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(1)),
        DispatchStatus::MaybeInFlight { occurrence: 0, attempt: 1 }
    );
    fixture.leader_state.release(GROUP, TERM, id(1));
    fixture.requeue(1);
    assert_eq!(fixture.advance_to(1_100), [1]);
}

/// The dispatcher's read is stale once the task has been rescheduled and passed to the dispatcher
/// again.
#[test]
fn stale_read_does_not_start_attempt() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.schedule(1, 1_100);
    assert_eq!(fixture.advance_to(1_100), [1]);
    fixture.leader_state.in_term(GROUP, TERM, |led| led.attempts.mark_read(&[(1_100, id(1))]));
    // Meanwhile, an attempt from before the leader lease was lost and regained is settled.
    fixture.schedule(1, 1_200);
    assert_eq!(fixture.advance_to(1_200), [1]);
    assert_eq!(
        fixture.leader_state.in_term(GROUP, TERM, |led| led.start_attempt(id(1), 0, 1)),
        None
    );
    assert_eq!(fixture.start_attempt(TERM, id(1), 0, 2), Some(1));
}

/// A task that is put on hold and released while it waits for its origin joins the
/// origin's wait queue twice.
#[test]
fn task_queued_twice_for_origin_is_counted_once() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.store_task(1, 1_100);
    fixture.schedule(1, 1_100);
    let waiter = WaitingAttempt {
        namespace: NamespaceId::DEFAULT,
        client: ClientNumber(1),
        group: GROUP,
        term: TERM,
        task: id(1),
        due_ms: 1_100,
        bytes: 0,
    };
    assert_eq!(fixture.advance_to(1_100), [1]);
    fixture.leader_state.in_term(GROUP, TERM, |led| led.attempts.mark_read(&[(0, id(1))]));
    fixture
        .leader_state
        .in_term(GROUP, TERM, |led| led.attempts.wait_on_concurrency(id(1), NamespaceId::DEFAULT));
    fixture.leader_state.hold(GROUP, TERM, id(1));
    fixture.leader_state.release(GROUP, TERM, id(1));
    assert_eq!(fixture.advance_to(1_100), [1]);
    assert_eq!(fixture.leader_state.counts().waiting, 1);
    // The task's first wait ends because the origin is down, while the dispatcher is still
    // processing the task's second dispatch.
    let failure = Failure::new(FailureClass::CircuitOpen, "down");
    fixture.leader_state.on_origin_down(vec![waiter], &failure, &dummy_origin());
    let Ok(DispatchMessage::OriginDown(waiters, ..)) = fixture.dispatch_rx.try_recv() else {
        panic!("expected an origin-down message")
    };
    assert_eq!(fixture.leader_state.end_wait(&waiters), [(1_100, id(1))]);
    assert_eq!(fixture.start_attempt(TERM, id(1), 0, 1), Some(1));
    fixture.applied(&[Effect::Ended { id: id(1) }]);
    let counts = fixture.leader_state.counts();
    assert_eq!((counts.waiting, counts.in_flight, counts.timers), (0, 0, 0));
}

#[test]
fn ended_task_is_no_longer_waiting() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.schedule(1, 1_100);
    assert_eq!(fixture.advance_to(1_100), [1]);
    let waiter = WaitingAttempt { term: TERM, task: id(1), ..waiting_attempt(0) };
    let state = &fixture.leader_state;
    assert!(state.is_waiting(&waiter), "a task is queued before it is marked as waiting");
    state.in_term(GROUP, TERM, |led| led.attempts.mark_read(&[(1_100, id(1))]));
    state.in_term(GROUP, TERM, |led| led.attempts.wait_on_concurrency(id(1), NamespaceId::DEFAULT));
    assert_eq!((state.is_waiting(&waiter), state.waiting()), (true, 1));
    assert!(!state.is_waiting(&WaitingAttempt { term: TERM - 1, ..waiter }));
    fixture.applied(&[Effect::Ended { id: id(1) }]);
    assert_eq!((state.is_waiting(&waiter), state.waiting()), (false, 0));
}

/// A stale timer passes the task to the dispatcher before its stored due time. The task is requeued
/// and then dispatched once, at the stored time.
#[test]
fn stale_timer_requeues_task_at_stored_due_time() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.schedule(1, 1_100);
    assert_eq!(fixture.advance_to(1_100), [1]);
    fixture.store_task(1, 1_300);
    fixture.requeue(1);
    assert_eq!(fixture.advance_to(1_299), NOTHING);
    assert_eq!(fixture.advance_to(1_300), [1]);
    assert_eq!(fixture.start_attempt(TERM, id(1), 0, 2), Some(1));
    assert_eq!(fixture.start_attempt(TERM, id(1), 0, 2), None, "an attempt must not start twice");
    fixture.requeue(1);
    assert_eq!(
        fixture.leader_state.counts().in_flight,
        1,
        "the attempt should stay in flight until it is settled"
    );
}

/// Two shards share a small timer limit. Each shard's capacity depends only on its own timers.
#[test]
fn each_shard_has_its_share_of_the_timers() {
    let fixture =
        Fixture::new(DispatchSettings { timers_max: 1_000, ..DispatchSettings::default() }, 0);
    let other_group = GroupId(2);
    let (_dispatch_rx, _signals) = fixture.leader_state.become_leader(other_group, TERM).unwrap();
    fixture
        .leader_state
        .in_term(other_group, TERM, |led| Some(led.timers.extend_window((1_000_000, None))))
        .unwrap();
    let rows: Vec<_> = (0..500).map(|n| (20_000 + n, id(n))).collect();
    assert_eq!(load(&fixture.leader_state, GROUP, TERM, &rows), Some(false));
    assert!(!fixture.leader_state.has_capacity(GROUP, TERM));
    assert!(fixture.leader_state.has_capacity(other_group, TERM));
    assert_eq!(
        load(&fixture.leader_state, other_group, TERM, &rows[..10]),
        Some(true),
        "one shard must not use up the other's share"
    );
    assert!(
        fixture.leader_state.has_capacity(GROUP, TERM + 1),
        "a loader must not wait for capacity after its term has ended"
    );
}

#[test]
fn task_under_previous_watermark_may_be_in_flight() {
    let mut fixture = Fixture::new(DispatchSettings::default(), 1_500);
    fixture.store_task(1, 1_500);
    fixture.store_task(2, 1_501);
    load(&fixture.leader_state, GROUP, TERM, &[(1_500, id(1)), (1_501, id(2))]);
    fixture.meta.watermark_ms = 10_000;
    fixture.applied(&[]);
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(1)),
        DispatchStatus::MaybeInFlight { occurrence: 0, attempt: 1 }
    );
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(2)),
        DispatchStatus::NotDispatched,
        "a task beyond the previous leader's watermark should count as not dispatched"
    );
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(3)),
        DispatchStatus::NotDispatched,
        "an unknown task should count as not dispatched"
    );
    assert_eq!(fixture.advance_to(2_000), NOTHING);
    fixture.leader_state.step_down(GROUP, TERM);
    assert_eq!(fixture.leader_state.hold(GROUP, TERM, id(2)), DispatchStatus::Unknown);
}

#[test]
fn fencing_token_is_not_reused_after_lease_is_regained() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    fixture.schedule(1, 1_000);
    assert_eq!(fixture.advance_to(1_000), [1]);
    assert_eq!(fixture.start_attempt(TERM, id(1), 0, 1), Some(1));
    fixture.leader_state.step_down(GROUP, TERM);
    assert_eq!(fixture.leader_state.counts().in_flight, 0);
    (fixture.dispatch_rx, fixture.signals) =
        fixture.leader_state.become_leader(GROUP, TERM).unwrap();
    load(&fixture.leader_state, GROUP, TERM, &[(1_000, id(1))]);
    assert_eq!(fixture.advance_to(1_000), [1]);
    assert_eq!(fixture.start_attempt(TERM, id(1), 0, 1), Some(2));
    // A call for the previous term, or for a task that was not passed to the dispatcher, does
    // nothing.
    assert_eq!(fixture.start_attempt(TERM - 1, id(1), 0, 1), None);
    assert_eq!(fixture.start_attempt(TERM, id(9), 0, 1), None);
    fixture.leader_state.step_down(GROUP, TERM - 1);
    assert_eq!(fixture.leader_state.counts().led, 1);
    let (_dispatch_rx, _signals) = fixture.leader_state.become_leader(GROUP, TERM + 1).unwrap();
    load(&fixture.leader_state, GROUP, TERM + 1, &[(1_000, id(1))]);
    fixture.advance_to(1_000);
    assert_eq!(
        fixture.start_attempt(TERM + 1, id(1), 0, 1),
        Some(1),
        "a new term should restart the sequence"
    );
}

/// The leader stalls with 10,000 attempts in flight. After it resumes, none of them is dispatched
/// again, and tasks that had not started are dispatched first, in order.
#[test]
fn in_flight_attempts_are_tracked_while_suspended() {
    const IN_FLIGHT: u64 = 10_000;
    let mut fixture = fixture();
    fixture.raise_watermark(100_000);
    for n in 0..IN_FLIGHT + 3 {
        fixture.schedule(n, 1_100 + n / 1_000);
    }
    let mut due = fixture.advance_to(1_200);
    assert_eq!(due.len() as u64, IN_FLIGHT + 3);
    let not_started = due.split_off(usize::try_from(IN_FLIGHT).unwrap());
    for n in due {
        assert!(fixture.start_attempt(TERM, id(n), 0, 1).is_some());
    }
    // One of the three unstarted tasks had already been read when the leader lease turned out to be
    // invalid.
    fixture
        .leader_state
        .in_term(GROUP, TERM, |led| led.attempts.mark_read(&[(1_110, id(not_started[0]))]));
    assert!(fixture.leader_state.suspend(GROUP, TERM).is_some());
    assert!(
        fixture.leader_state.is_suspended(GROUP, TERM) && fixture.leader_state.leads(GROUP, TERM)
    );
    assert_eq!(
        fixture.leader_state.in_term(GROUP, TERM, |led| led.start_attempt(
            id(not_started[0]),
            0,
            1
        )),
        None,
        "no attempt should start while the shard is suspended"
    );
    fixture.leader_state.in_term(GROUP, TERM, |led| {
        led.requeue_unstarted(&not_started.iter().map(|n| (1_110, id(*n))).collect::<DueIds>())
    });
    fixture.schedule(20_000, 1_300);
    let counts = fixture.leader_state.counts();
    assert_eq!((counts.led, counts.suspended, counts.in_flight, counts.timers), (0, 1, 10_000, 4));
    assert_eq!(fixture.advance_to(1_600), NOTHING);
    assert_eq!(fixture.take_watermark_requests(), 0);
    // Entries of this term are still applied: one in-flight attempt fails and one task ends.
    fixture.schedule(0, 1_500);
    fixture.applied(&[Effect::Ended { id: id(1) }]);
    // The window is unchanged, and reloading old rows adds no timers.
    assert_eq!(
        fixture
            .leader_state
            .in_term(GROUP, TERM, |led| Some(led.timers.extend_window((1_000_000, None)))),
        Some((1_000_000, None))
    );
    load(
        &fixture.leader_state,
        GROUP,
        TERM,
        &(2..IN_FLIGHT).map(|n| (1_100 + n / 1_000, id(n))).collect::<DueIds>(),
    );
    assert_eq!(fixture.advance_to(1_600), NOTHING);
    fixture.leader_state.in_term(GROUP, TERM, |led| led.resume());
    assert_eq!(
        fixture.advance_to(1_600),
        [&not_started[..], &[20_000, 0]].concat(),
        "each task that is not in flight should be dispatched once"
    );
    assert_eq!(
        fixture.start_attempt(TERM, id(not_started[0]), 0, 1),
        Some(IN_FLIGHT + 1),
        "the fencing sequence should continue"
    );
    let counts = fixture.leader_state.counts();
    assert_eq!((counts.led, counts.suspended, counts.in_flight), (1, 0, 10_003));
}

/// A suspension can last for hours if the shard's other replicas are down.
#[test]
fn suspended_shard_uses_no_in_flight_capacity() {
    let mut fixture =
        Fixture::new(DispatchSettings { in_flight_max: 10, ..DispatchSettings::default() }, 0);
    let other_group = GroupId(2);
    let (mut dispatch_rx, _signals) =
        fixture.leader_state.become_leader(other_group, TERM).unwrap();
    fixture
        .leader_state
        .in_term(other_group, TERM, |led| Some(led.timers.extend_window((1_000_000, None))))
        .unwrap();
    fixture.raise_watermark(10_000);
    for n in 0..20 {
        fixture.schedule(n, 1_100 + n);
    }
    assert_eq!(fixture.advance_to(1_100), [0]);
    assert_eq!(fixture.advance_to(1_200).len(), 9);
    let scheduled: Vec<_> = (0..20)
        .map(|n| Effect::Scheduled { id: id(100 + n), due_ms: 1_150, queue: DueQueue::default() })
        .collect();
    fixture.leader_state.applied(other_group, &fixture.meta, &scheduled);
    fixture.advance_to(1_200);
    assert!(dispatch_rx.try_recv().is_err(), "the first shard should use all in-flight capacity");
    fixture.start_attempt(TERM, id(0), 0, 1);
    fixture.leader_state.suspend(GROUP, TERM).unwrap();
    fixture.advance_to(1_200);
    assert_eq!(expect_due(dispatch_rx.try_recv().unwrap()).len(), 10);
    fixture.leader_state.in_term(GROUP, TERM, |led| {
        led.requeue_unstarted(&(1..10).map(|n| (1_100 + n, id(n))).collect::<DueIds>())
    });
    fixture.applied(&[Effect::Ended { id: id(0) }]);
    fixture.leader_state.in_term(GROUP, TERM, |led| led.resume());
    assert_eq!(
        fixture.advance_to(1_200),
        NOTHING,
        "the other shard should now use all in-flight capacity"
    );
    let ended: Vec<_> = (0..10).map(|n| Effect::Ended { id: id(100 + n) }).collect();
    fixture.leader_state.applied(other_group, &fixture.meta, &ended);
    while let Ok(message) = dispatch_rx.try_recv() {
        assert_eq!(expect_due(message), []);
    }
    assert_eq!(
        fixture.advance_to(1_200),
        (1..=10).collect::<Vec<_>>(),
        "requeued tasks should be dispatched first"
    );
}

#[test]
fn dispatch_status_stays_correct_while_suspended() {
    let mut fixture = Fixture::new(DispatchSettings::default(), 1_050);
    fixture.raise_watermark(10_000);
    for n in 1..=4 {
        fixture.store_task(n, 1_100);
        fixture.schedule(n, 1_100);
    }
    assert_eq!(fixture.advance_to(1_100), [1, 2, 3, 4]);
    fixture.start_attempt(TERM, id(1), 0, 1);
    fixture.leader_state.suspend(GROUP, TERM).unwrap();
    let in_flight = DispatchStatus::MaybeInFlight { occurrence: 0, attempt: 1 };
    assert_eq!(fixture.leader_state.hold(GROUP, TERM, id(1)), in_flight);
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(2)),
        in_flight,
        "a task that the dispatcher still has should count as possibly in flight"
    );
    fixture.leader_state.in_term(GROUP, TERM, |led| {
        led.requeue_unstarted(&[(1_100, id(2)), (1_100, id(3)), (1_100, id(4))])
    });
    assert_eq!(
        fixture.leader_state.hold(GROUP, TERM, id(3)),
        DispatchStatus::NotDispatched,
        "a requeued task should count as not dispatched"
    );
    fixture.leader_state.in_term(GROUP, TERM, |led| led.resume());
    assert_eq!(fixture.advance_to(1_100), [4]);
    for n in 1..=3 {
        fixture.leader_state.release(GROUP, TERM, id(n));
    }
    assert_eq!(
        fixture.advance_to(1_100),
        [2, 3],
        "the in-flight task should not be dispatched again"
    );
}

/// A suspended shard releases the origin permits that its waiting tasks receive, so that other
/// shards' attempts to that origin need not wait until the suspension ends.
#[test]
fn origin_waiters_return_to_wheel_while_suspended() {
    let mut fixture = fixture();
    fixture.raise_watermark(10_000);
    let waiter = |n| WaitingAttempt {
        namespace: NamespaceId::DEFAULT,
        client: ClientNumber(1),
        group: GROUP,
        term: TERM,
        task: id(n),
        due_ms: 1_100,
        bytes: 0,
    };
    for n in 1..=6 {
        fixture.schedule(n, 1_100);
    }
    assert_eq!(fixture.advance_to(1_100), [1, 2, 3, 4, 5, 6]);
    for n in 1..=4 {
        fixture.leader_state.in_term(GROUP, TERM, |led| led.attempts.mark_read(&[(1_100, id(n))]));
        fixture.leader_state.in_term(GROUP, TERM, |led| {
            led.attempts.wait_on_concurrency(id(n), NamespaceId::DEFAULT)
        });
    }
    // Task 5 is admitted before it is marked as waiting, and task 6 just before the leader lease
    // expires.
    fixture
        .leader_state
        .in_term(GROUP, TERM, |led| led.attempts.mark_read(&[(1_100, id(5)), (1_100, id(6))]));
    fixture.leader_state.on_admitted(vec![(waiter(6), dummy_permit())]);
    fixture.leader_state.suspend(GROUP, TERM).unwrap();
    fixture.leader_state.on_admitted(vec![
        (waiter(1), dummy_permit()),
        (waiter(2), dummy_permit()),
        (waiter(5), dummy_permit()),
    ]);
    fixture
        .leader_state
        .in_term(GROUP, TERM, |led| led.attempts.wait_on_concurrency(id(5), NamespaceId::DEFAULT));
    let failure = Failure::new(FailureClass::CircuitOpen, "down");
    fixture.leader_state.on_origin_down(vec![waiter(3)], &failure, &dummy_origin());
    let mut admitted = Vec::new();
    while let Ok(message) = fixture.dispatch_rx.try_recv() {
        match message {
            DispatchMessage::Due(due) => {
                assert_eq!(
                    due,
                    [],
                    "the only batch should be the empty one that signals the suspension"
                )
            }
            DispatchMessage::Admitted(batch) => {
                admitted.extend(batch.into_iter().map(|(waiter, _)| waiter))
            }
            DispatchMessage::OriginDown(waiters, ..) => {
                assert_eq!(fixture.leader_state.end_wait(&waiters), [])
            }
        }
    }
    assert_eq!(admitted, [waiter(6)]);
    fixture.leader_state.in_term(GROUP, TERM, |led| led.requeue_unstarted(&[(1_100, id(6))]));
    let counts = fixture.leader_state.counts();
    assert_eq!(
        (counts.in_flight, counts.waiting, counts.timers),
        (0, 1, 5),
        "only task 4 should still be in the wait queue"
    );
    fixture.leader_state.in_term(GROUP, TERM, |led| led.resume());
    assert_eq!(fixture.advance_to(1_100), [6, 1, 2, 5, 3]);
    fixture.leader_state.on_admitted(vec![(waiter(4), dummy_permit())]);
    assert!(
        matches!(fixture.dispatch_rx.try_recv(), Ok(DispatchMessage::Admitted(batch)) if batch[0].0 == waiter(4))
    );
}

#[test]
fn suspension_waiters_wake_on_resume_step_down_and_stop() {
    let fixture = fixture();
    let wait = || {
        let mut resumed = fixture.leader_state.suspend(GROUP, TERM).unwrap();
        poller(async move { while resumed.changed().await.is_ok() {} })
    };
    let mut first = wait();
    let mut second = wait();
    assert!(!first() && !second());
    fixture.leader_state.in_term(GROUP, TERM, |led| led.resume());
    assert!(first() && second());
    assert!(
        fixture.leader_state.suspend(GROUP, TERM - 1).is_none(),
        "suspending an ended term should do nothing"
    );
    let mut third = wait();
    assert!(!third());
    fixture.leader_state.step_down(GROUP, TERM);
    assert!(third(), "the end of the term should wake waiters");
    let (_dispatch_rx, _signals) = fixture.leader_state.become_leader(GROUP, TERM + 1).unwrap();
    let mut resumed = fixture.leader_state.suspend(GROUP, TERM + 1).unwrap();
    let mut fourth = poller(async move { while resumed.changed().await.is_ok() {} });
    assert!(!fourth());
    fixture.leader_state.stop();
    assert!(fourth(), "stopping should wake waiters");
    assert!(
        fixture.leader_state.suspend(GROUP, TERM + 1).is_none(),
        "callers must not wait after a stop"
    );
}

/// When the shard resumes, the watermark is requested again, whether the earlier request was
/// rejected or is still pending.
#[test]
fn watermark_request_is_retried_only_after_resume() {
    let mut fixture = fixture();
    fixture.schedule(1, 1_200);
    assert_eq!(fixture.advance_to(1_000), NOTHING);
    assert_eq!(fixture.take_watermark_requests(), 1);
    fixture.leader_state.suspend(GROUP, TERM).unwrap();
    fixture.leader_state.in_term(GROUP, TERM, |led| led.retry_watermark());
    fixture.advance_to(1_100);
    assert_eq!(fixture.take_watermark_requests(), 0);
    fixture.leader_state.in_term(GROUP, TERM, |led| led.resume());
    fixture.advance_to(1_100);
    assert_eq!(fixture.take_watermark_requests(), 1);
}

/// Several threads schedule, reschedule and end tasks while the driver runs on the real clock. Each
/// remaining task reaches the dispatcher exactly once and never early, and no timer leaks.
#[test]
fn concurrently_scheduled_tasks_are_dispatched_once() {
    const THREADS: u64 = 4;
    const TASKS: u64 = 3_000;
    let temp = tempfile::tempdir().unwrap();
    let store = Store::open(&temp.path().join("db")).unwrap();
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let settings = DispatchSettings { in_flight_max: 1 << 20, ..DispatchSettings::default() };
    let leader_state = LeaderState::new(store, clock.clone(), settings, 1);
    let (mut dispatch_rx, _signals) = leader_state.become_leader(GROUP, TERM).unwrap();
    leader_state
        .in_term(GROUP, TERM, |led| Some(led.timers.extend_window((InstantMs::MAX, None))))
        .unwrap();
    let watermark = Arc::new(AtomicU64::new(0));
    // Another thread raises the watermark shortly after it is requested.
    let (watermark_tx, watermark_rx) = std::sync::mpsc::channel::<InstantMs>();
    let watermark_thread = std::thread::spawn({
        let leader_state = leader_state.clone();
        let watermark = watermark.clone();
        move || {
            for up_to in watermark_rx {
                let watermark_ms = watermark.fetch_max(up_to + 3, Ordering::SeqCst).max(up_to + 3);
                leader_state.applied(
                    GROUP,
                    &ShardMetaRow { watermark_ms, ..ShardMetaRow::default() },
                    &[],
                );
            }
        }
    });
    let request_watermark = move |_, _, up_to| {
        let _ = watermark_tx.send(up_to);
    };
    let driver = Driver::spawn_thread(leader_state.clone(), request_watermark, ());
    let feeders: Vec<_> = (0..THREADS)
        .map(|thread| {
            let leader_state = leader_state.clone();
            let clock = clock.clone();
            let watermark = watermark.clone();
            std::thread::spawn(move || {
                let numbers = thread * TASKS..(thread + 1) * TASKS;
                schedule_soon(&leader_state, &*clock, &watermark, numbers)
            })
        })
        .collect();
    let mut dispatched = HashMap::new();
    let mut expected = HashMap::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        while dispatched.len() < usize::try_from(THREADS * TASKS).unwrap() {
            let due = tokio::time::timeout(Duration::from_secs(20), dispatch_rx.recv()).await;
            let due = due
                .expect("the driver should not stall")
                .expect("the node should still lead the shard");
            let now_ms = clock.now_ms();
            let due = expect_due(due);
            leader_state.in_term(GROUP, TERM, |led| led.mark_processed(due.len()));
            for (due_ms, id) in due {
                assert!(due_ms <= now_ms, "task due at {due_ms} was dispatched at {now_ms}");
                assert!(
                    dispatched.insert(number(id), due_ms).is_none(),
                    "a task should be dispatched only once"
                );
            }
        }
    });
    for feeder in feeders {
        expected.extend(feeder.join().unwrap());
    }
    assert_eq!(dispatched, expected);
    let counts = leader_state.counts();
    assert_eq!((counts.timers, counts.in_flight), (0, expected.len()));
    leader_state.stop();
    driver.join();
    watermark_thread.join().unwrap();
}

/// Schedules these tasks within the next 200 ms, and returns their due times.
fn schedule_soon(
    leader_state: &LeaderState,
    clock: &dyn Clock,
    watermark: &AtomicU64,
    numbers: std::ops::Range<u64>,
) -> HashMap<u64, InstantMs> {
    let apply = |effect| {
        let watermark_ms = watermark.load(Ordering::SeqCst);
        leader_state.applied(
            GROUP,
            &ShardMetaRow { watermark_ms, ..ShardMetaRow::default() },
            &[effect],
        );
    };
    let schedule = |id, due_ms| apply(Effect::Scheduled { id, due_ms, queue: DueQueue::default() });
    let mut due_times = HashMap::new();
    for n in numbers {
        let due_ms = clock.now_ms() + n % 200;
        schedule(id(n), due_ms);
        due_times.insert(n, due_ms);
        if n % 10 == 9 {
            // This task is due far in the future, so it ends before it is dispatched.
            let far_id = ItemId::new(1, Slot(0), n);
            let due_ms = clock.now_ms() + 500_000;
            schedule(far_id, due_ms);
            schedule(far_id, due_ms + 5);
            apply(Effect::Ended { id: far_id });
        }
    }
    due_times
}

/// Shards have separate locks but share the in-flight capacity and the driver. No wakeup may be
/// lost when a shard frees capacity or schedules a task while the driver is processing another
/// shard or going to sleep.
#[test]
fn concurrent_shards_lose_no_driver_wakeup() {
    const SHARDS: u16 = 4;
    const ROUNDS: u64 = 500;
    const TASKS_PER_ROUND: u64 = 5;
    let temp = tempfile::tempdir().unwrap();
    let store = Store::open(&temp.path().join("db")).unwrap();
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let settings = DispatchSettings { in_flight_max: 3, ..DispatchSettings::default() };
    assign_slot_zero(&store, (1..=SHARDS).map(GroupId));
    let leader_state = LeaderState::new(store, clock.clone(), settings, SHARDS);
    let driver = Driver::spawn_thread(
        leader_state.clone(),
        |_, _, _| panic!("unexpected watermark request"),
        (),
    );
    let shards: Vec<_> = (1..=SHARDS)
        .map(|shard| {
            let leader_state = leader_state.clone();
            let clock = clock.clone();
            std::thread::spawn(move || {
                let group = GroupId(shard);
                let meta = ShardMetaRow { watermark_ms: InstantMs::MAX, ..ShardMetaRow::default() };
                let (mut dispatch_rx, _signals) = leader_state.become_leader(group, TERM).unwrap();
                leader_state
                    .in_term(group, TERM, |led| {
                        Some(led.timers.extend_window((InstantMs::MAX, None)))
                    })
                    .unwrap();
                let runtime =
                    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
                for round in 0..ROUNDS {
                    let due_ms = clock.now_ms() + round % 2;
                    let scheduled =
                        |n| Effect::Scheduled { id: id(n), due_ms, queue: DueQueue::default() };
                    leader_state.applied(
                        group,
                        &meta,
                        &(0..TASKS_PER_ROUND).map(scheduled).collect::<Vec<_>>(),
                    );
                    let mut remaining = TASKS_PER_ROUND;
                    while remaining > 0 {
                        let due = async {
                            tokio::time::timeout(Duration::from_secs(20), dispatch_rx.recv()).await
                        };
                        let due = runtime.block_on(due);
                        let due = expect_due(
                            due.expect("the driver should not stall")
                                .expect("the node should still lead the shard"),
                        );
                        assert!(due.len() <= 3, "a batch should not exceed the in-flight limit");
                        leader_state.in_term(group, TERM, |led| led.mark_processed(due.len()));
                        remaining -= u64::try_from(due.len()).unwrap();
                        let ended: Vec<_> =
                            due.into_iter().map(|(_, id)| Effect::Ended { id }).collect();
                        leader_state.applied(group, &meta, &ended);
                    }
                }
            })
        })
        .collect();
    for shard in shards {
        shard.join().unwrap();
    }
    let counts = leader_state.counts();
    assert_eq!((counts.led, counts.timers, counts.in_flight), (usize::from(SHARDS), 0, 0));
    leader_state.stop();
    driver.join();
}

/// A node leads two adjacent shards out of many, with capacity for one attempt at a time.
#[test]
fn adjacent_shards_share_capacity_equally() {
    const LED_SHARDS: [GroupId; 2] = [GroupId(5), GroupId(6)];
    let store = MemoryDisk::default().open();
    let settings = DispatchSettings { in_flight_max: 1, ..DispatchSettings::default() };
    assign_slot_zero(&store, LED_SHARDS);
    let leader_state = LeaderState::new(store, Arc::new(ManualClock::at_ms(10_000)), settings, 64);
    let meta = ShardMetaRow { watermark_ms: InstantMs::MAX, ..ShardMetaRow::default() };
    let mut receivers = LED_SHARDS.map(|group| {
        let (dispatch_rx, _) = leader_state.become_leader(group, TERM).unwrap();
        leader_state
            .in_term(group, TERM, |led| Some(led.timers.extend_window((InstantMs::MAX, None))))
            .unwrap();
        let scheduled: Vec<Effect> = (0..100)
            .map(|n| Effect::Scheduled { id: id(n), due_ms: 1_000 + n, queue: DueQueue::default() })
            .collect();
        leader_state.applied(group, &meta, &scheduled);
        dispatch_rx
    });
    let mut dispatch_counts = [0; 2];
    for _ in 0..100 {
        leader_state.run_iteration(&|_, _, _| panic!("unexpected watermark request"));
        for (index, dispatch_rx) in receivers.iter_mut().enumerate() {
            while let Ok(due) = dispatch_rx.try_recv() {
                for (_, id) in expect_due(due) {
                    dispatch_counts[index] += 1;
                    leader_state.applied(LED_SHARDS[index], &meta, &[Effect::Ended { id }]);
                }
            }
        }
    }
    assert_eq!(dispatch_counts, [50, 50], "both shards should dispatch equally often");
}

#[test]
fn only_the_leader_counts_missed_occurrences_and_expired_dead_letters() {
    let fixture = Fixture::new(DispatchSettings::default(), 0);
    let apply = |missed: u64, expired: u64| {
        let meta = ShardMetaRow { missed, expired, ..ShardMetaRow::default() };
        fixture.leader_state.applied(GROUP, &meta, &[]);
        let counts = fixture.leader_state.counts();
        (counts.missed, counts.expired)
    };
    assert_eq!(apply(100, 100), (0, 0), "totals from before the start should not count");
    assert_eq!(apply(103, 101), (3, 1));
    fixture.leader_state.step_down(GROUP, TERM);
    assert_eq!(apply(110, 110), (3, 1));
}
