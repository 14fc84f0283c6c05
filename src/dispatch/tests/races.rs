//! Randomized simulation of races between the proposer, the state machine and the dispatcher. It
//! checks that no delivery contradicts a reply to a client, for example by sending a task after its
//! cancellation succeeded.
//!
//! Terms, from [`crate::leader_state`]:
//!
//! - The *driver* takes due timers from the timing wheel and passes their tasks to the dispatcher.
//! - A *hold* keeps a task from being dispatched, from the proposal of a command that changes the
//!   task until the reply.
//! - Such a command carries a *dispatch status*: whether the leader has dispatched the task's
//!   current attempt. The state machine uses it to decide whether the command is too late.
//! - The *watermark* is a replicated time. Only tasks due up to it may be dispatched, so a new
//!   leader knows which attempts its predecessors may have sent.
//!
//! These components are real and run on an in-memory store, which checks that write-once keys are
//! never overwritten: `LeaderState`, `BatchBuilder`, `boomerang_shard::apply`, the dispatcher's
//! [`pipeline`](crate::pipeline), the window scan ([`WindowLoader`]), and the origins with their
//! permits, wait queues and circuit breakers ([`Callbacks`]). Any event can happen between any two
//! others. For a command, putting its task on hold, applying it and replying are separate events.
//! So are passing a task to the dispatcher, marking it as being read, reading it, evaluating it and
//! starting its attempt.
//!
//! These parts are modeled, because they are async or need a Raft group:
//!
//! - Terms and leader leases, and which messages the dispatcher processes or requeues (`window`,
//!   `dispatcher::run`).
//! - Replication of an entry (`propose`, `raft::state_machine`).
//! - Retries after a rejection or an unknown outcome, for the dispatcher's proposals and for the
//!   watermark.
//! - The receivers' responses.
//!
//! The `LeaderState` methods `requeue`, `hold` and `release` are single events here, although they
//! release the shard's lock midway. Leader transfer is not covered.
//!
//! Every dispatched attempt counts as a delivery, and each invariant is checked as soon as it can
//! be violated. The leader can be suspended at any time, and then either resumes or loses its term.
//! No attempt may be dispatched twice in one term. At the end of each test run, leadership stays
//! stable and all holds are released until every task has been delivered. No task, in-flight
//! attempt or waiting attempt may then remain.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::catch_unwind;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::{Clock, ManualClock};
use boomerang_base::metrics::Metrics;
use boomerang_callback::{CallbackSettings, CallbackTransport, Callbacks, WaitingAttempt};
use boomerang_core::locks::Mutex;
use boomerang_core::{
    AccessScope, Callback, ClientNumber, Delivery, Due, Failure, FailureClass, Fence, GroupId,
    IdempotencyHash, InstantMs, ItemId, Missed, NamespaceId, Owner, Policy, Protocol, Recurrence,
    Retry, Slot,
};
use boomerang_faults::Fault;
use boomerang_raft::Observer;
use boomerang_schema::codec;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::{Overlay, Write};
use boomerang_schema::rows::{
    CursorRow, NEVER, Schedule, ScheduleRow, ShardMetaRow, TaskKind, TaskRow,
};
use boomerang_shard::{
    Batch, Cancel, CatchUp, Change, Create, Detach, DispatchStatus, DueIndexProbe, Edit,
    NewSchedule, Pause, Reply, Request, Settle, Trigger,
};
use boomerang_store::Store;
use boomerang_store::memory::MemoryDisk;
use boomerang_testkit::seed;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use rand::rngs::{SmallRng, StdRng};
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use crate::dispatcher::{MESSAGE_BATCH_MAX, attempt};
use crate::fair_queue::Timer;
use crate::leader_state::{DispatchMessage, DriverAction, LeaderState, Refill};
use crate::pipeline::{
    Action, Dispatcher, DispatcherContext, FollowUp, OutgoingAttempt, ReadyTask, Transition,
};
use crate::propose::batch_builder::{BatchBuilder, Submission};
use crate::propose::slots::SlotOwners;
use crate::propose::{self, DispatchTracker, ProposeError};
use crate::window::{LoadStatus, WindowLoader};
use crate::{DispatchSettings, retention};

/// `None` if the task does not exist.
type StoredTask = Option<(TaskRow, CursorRow)>;
/// (occurrence, attempt). A task's later attempts compare as greater.
type AttemptId = (u64, u32);

const RUNS: u64 = 500;
const EVENTS: usize = 400;
const TASKS_MAX: u64 = 10;
/// Short, so that tasks enter the window both when they are scheduled and through scans.
const WINDOW_MS: u64 = 1_500;
/// Due-time index rows per read. Small, so that other events happen in the middle of a scan.
const ROWS_PER_CHUNK: usize = 2;
const ORIGINS: [&str; 2] = ["127.0.0.1:1", "127.0.0.1:2"];

/// A request that is not in a log entry yet.
#[derive(Debug, Clone)]
enum PendingRequest {
    Create {
        recurrence: Option<Recurrence>,
        due_ms: InstantMs,
        origin: usize,
        schedule: Option<NewSchedule>,
    },
    Cancel(ItemId),
    Trigger(ItemId),
    Edit {
        id: ItemId,
        version: Option<u64>,
        due_ms: Option<InstantMs>,
        origin: Option<usize>,
    },
    Pause(ItemId, bool),
    /// The outcome of an attempt, with the term in which it was dispatched.
    Settle(u64, Settle),
    Transition(u64, Transition),
    RaiseWatermark(InstantMs),
    /// The observed start of the due-time index.
    ProbeDueIndex(DueIndexProbe),
}

/// A proposed entry. Its dispatch statuses are fixed and its tasks are on hold.
struct Entry {
    term: u64,
    batch: Batch,
    held: Vec<Option<ItemId>>,
    /// For each request, the task to requeue if the reply is `Stale`.
    transition_tasks: Vec<Option<ItemId>>,
    /// The entry that `BatchBuilder` returned. `None` once its reply callbacks have been called.
    built: Option<propose::batch_builder::Entry>,
    replies: Option<Vec<Reply>>,
    /// The proposer has stopped waiting for the entry, but it is still applied.
    timed_out: bool,
    watermark_ms: InstantMs,
}

/// The dispatcher state that exists while this node leads.
struct Leadership {
    dispatch_rx: mpsc::UnboundedReceiver<DispatchMessage>,
    dispatcher: Dispatcher,
    /// The dispatcher requeues all tasks it receives until the leader lease is valid again.
    suspended: bool,
}

/// An attempt that the receiver has not responded to yet.
struct InFlight {
    term: u64,
    outgoing: OutgoingAttempt,
}

/// A fake transport that stores the response it will give to the next attempt.
struct FakeReceivers(Mutex<Result<(), Failure>>);

impl CallbackTransport for FakeReceivers {
    fn send(&self, _: Delivery, _: Duration) -> BoxFuture<'static, Result<(), Failure>> {
        ready(self.0.lock().clone()).boxed()
    }
}

/// One task's deliveries so far, and the guarantees that replies have made about it.
#[derive(Default)]
struct TaskModel {
    recurring: bool,
    overlap: bool,
    delivered: Vec<Delivered>,
    /// Each delivered attempt, with the term in which it was dispatched.
    delivered_in: BTreeSet<(u64, AttemptId)>,
    last_fence: Option<Fence>,
    /// Set once the task has been cancelled or replaced.
    ended: Option<DeliveryLimit>,
    /// No older version of the task may be dispatched.
    version_min: u64,
    /// The task may not be dispatched before this time.
    due_min_ms: InstantMs,
    paused: Option<Paused>,
}

impl TaskModel {
    fn find_delivery(&self, is_wanted: impl Fn(AttemptId) -> bool) -> Option<Delivered> {
        self.delivered.iter().copied().find(|delivered| is_wanted(delivered.attempt_id))
    }

    fn delivery_of(&self, attempt_id: AttemptId) -> Option<Delivered> {
        self.find_delivery(|delivered| delivered == attempt_id)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Delivered {
    attempt_id: AttemptId,
    /// The task's version, or 0 for a child task.
    version: u64,
}

#[derive(Clone, Copy)]
struct Paused {
    /// The only attempt that may still be sent: the one that the pause reply named, if any.
    in_flight: Option<AttemptId>,
}

#[derive(Clone, Copy, Debug)]
enum DeliveryLimit {
    /// The reply was "cancelled" or "not found": no further attempt is allowed.
    NoAttempts,
    /// The reply was "too late": no attempt after this (occurrence, attempt) is allowed.
    UpTo(u64, u32),
}

/// Defines a counter per scenario, so that the test fails if a scenario is never exercised.
macro_rules! coverage {
    ($($(#[$comment:meta])* $field:ident,)*) => {
        #[derive(Default, Debug)]
        struct Coverage { $($(#[$comment])* $field: u64,)* }

        impl Coverage {
            fn add(&mut self, other: Coverage) {
                $(self.$field += other.$field;)*
            }

            fn min_count(&self) -> u64 {
                [$(self.$field),*].into_iter().min().unwrap()
            }
        }
    };
}

coverage! {
    cancelled,
    cancel_too_late,
    cancel_not_found,
    edited,
    edit_too_late,
    conflicts,
    paused,
    paused_maybe_in_flight,
    resumed,
    triggered,
    /// A trigger created a copy of a recurring task.
    triggered_copy,
    trigger_too_late,
    replaced,
    /// An attempt of the replaced schedule may be in flight.
    replaced_in_flight,
    same_schedule,
    deliveries,
    redeliveries,
    waits,
    admitted_after_wait,
    origin_down,
    requeued,
    aborted_starts,
    new_terms,
    same_terms,
    kills,
    /// A `CatchUp` or `Detach` was applied.
    transitions,
    timed_out,
    /// An entry was built while an earlier one was in flight.
    overlapping_entries,
    unknown_statuses,
    late_releases,
    rejected,
    suspended,
    /// The leader resumed while attempts were in flight.
    resumed_with_in_flight,
    /// The term ended during a suspension.
    term_ended_while_suspended,
    requeued_on_suspend,
    /// Attempts that failed without being sent, because their origin was down.
    failed,
    /// The window ended early because the wheel was full.
    wheel_full,
    /// Tasks that were loaded after their namespace had too many timers.
    refilled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lease {
    Valid,
    /// About to expire: enough time is left to propose, but not to dispatch.
    Expiring,
    Expired,
}

type Rows = Vec<(InstantMs, Timer)>;

struct Simulation<'r> {
    rng: StdRng,
    group: GroupId,
    store: Store,
    /// Runs the origins' timers. Its time advances with `clock`.
    runtime: &'r Runtime,
    clock: Arc<ManualClock>,
    settings: DispatchSettings,
    leader_state: Arc<LeaderState>,
    callbacks: Callbacks,
    receivers: Arc<FakeReceivers>,
    /// Which receivers cannot be reached.
    unreachable: [bool; ORIGINS.len()],
    metrics: Arc<Metrics>,
    meta: ShardMetaRow,
    term: u64,
    /// This node has won the election for `term` and holds a lease, so it proposes requests.
    is_elected: bool,
    builder: BatchBuilder,
    leadership: Option<Leadership>,
    lease: Lease,
    /// The last term in which `LeaderState::become_leader` was called.
    last_led_term: u64,
    /// Whether `become_leader` was called more than once in that term, which discards the in-flight
    /// set. Production code does not do that, but dispatch statuses must stay correct regardless.
    forgot_in_flight: bool,
    pending: Vec<PendingRequest>,
    /// The probability that an apply event applies an entry.
    apply_probability: f64,
    /// The maximum number of consecutive actions that a dispatcher runs.
    consecutive_actions_max: usize,
    /// In log order.
    entries: VecDeque<Entry>,
    /// Holds that still have to be released, from entries that timed out or belong to an earlier
    /// term.
    late_releases: Vec<(u64, ItemId)>,
    /// Tasks whose `CatchUp` or `Detach` was stale, and that still have to be requeued.
    stale_transitions: Vec<(u64, ItemId)>,
    /// Extra dispatchers that fail the attempts whose origin is down. They run concurrently
    /// with the main dispatcher and can outlive its term.
    failure_dispatchers: Vec<Dispatcher>,
    /// The due-time index scan in progress, and the rows that it has read but not yet loaded.
    scan: Option<(WindowLoader, Option<Rows>)>,
    /// Like `scan`, for a refill.
    refill: Option<(Refill, Option<Rows>)>,
    wheel_full: bool,
    in_flight: Vec<InFlight>,
    tasks: BTreeMap<ItemId, TaskModel>,
    created_count: u64,
    policies: [Arc<Policy>; ORIGINS.len()],
    coverage: Coverage,
}

impl<'r> Simulation<'r> {
    /// Must be called in the context of `runtime`.
    fn new(mut rng: StdRng, runtime: &'r Runtime) -> Self {
        let group = GroupId(1);
        let store = MemoryDisk::default().open();
        let clock = Arc::new(ManualClock::at_ms(1_000));
        let timers_max = [DispatchSettings::default().timers_max, 4][rng.random_range(0..2)];
        let in_flight_max = [DispatchSettings::default().in_flight_max, 2][rng.random_range(0..2)];
        let settings = DispatchSettings {
            window_ms: WINDOW_MS,
            timers_max,
            in_flight_max,
            ..DispatchSettings::default()
        };
        let leader_state = LeaderState::new(store.clone(), clock.clone(), settings, group.0);
        let receivers = Arc::new(FakeReceivers(Mutex::new(Ok(()))));
        let callbacks = callbacks(&receivers, &leader_state, &mut rng);
        let builder = new_builder(group, &store, &clock, &leader_state, &mut rng);
        let apply_probability = [1.0, 0.2][rng.random_range(0..2)];
        let consecutive_actions_max = rng.random_range(1..6);
        let unreachable = [false; ORIGINS.len()];
        let retry =
            Retry { attempts_max: 3, interval_ms: 100, interval_max_ms: 100, ..Retry::default() };
        let policies =
            [0, 1].map(|n| Arc::new(Policy { callback: callback(n), retry, dead_letter: None }));
        Self {
            rng,
            group,
            store,
            runtime,
            clock,
            settings,
            leader_state,
            callbacks,
            receivers,
            unreachable,
            metrics: Arc::new(Metrics::new()),
            meta: ShardMetaRow::default(),
            term: 0,
            is_elected: false,
            builder,
            leadership: None,
            lease: Lease::Valid,
            last_led_term: 0,
            forgot_in_flight: false,
            pending: Vec::new(),
            apply_probability,
            consecutive_actions_max,
            entries: VecDeque::new(),
            late_releases: Vec::new(),
            stale_transitions: Vec::new(),
            failure_dispatchers: Vec::new(),
            scan: None,
            refill: None,
            wheel_full: false,
            in_flight: Vec::new(),
            tasks: BTreeMap::new(),
            created_count: 0,
            policies,
            coverage: Coverage::default(),
        }
    }

    fn now_ms(&self) -> InstantMs {
        self.clock.now_ms()
    }

    fn random_task(&mut self) -> Option<ItemId> {
        if self.tasks.is_empty() {
            return None;
        }
        // Prefer the newest task, because races need several changes to the same task.
        let last = self.tasks.len() - 1;
        let n = if self.rng.random_bool(0.5) { last } else { self.rng.random_range(0..=last) };
        self.tasks.keys().nth(n).copied()
    }

    /// Runs one random event. The width of each range is its probability in percent.
    fn next_event(&mut self) {
        match self.rng.random_range(0..100) {
            0..10 => self.client_request(),
            10..20 => {
                let duration = Duration::from_millis(self.rng.random_range(0..250));
                self.advance_time(duration);
            }
            20..32 => self.run_driver(),
            32..42 => self.propose(),
            42..50 => {
                if self.rng.random_bool(self.apply_probability) {
                    self.apply();
                }
            }
            50..58 => self.deliver_replies(),
            58..74 => self.dispatch(),
            74..78 => self.run_failure_dispatcher(),
            78..83 => self.settle_one(),
            83..86 => {
                let n = self.rng.random_range(0..ORIGINS.len());
                self.unreachable[n] = self.rng.random_bool(0.7);
                if self.unreachable[n] {
                    self.open_breaker(n);
                }
            }
            86..92 => self.load_window(),
            92..95 => self.requeue_stale(),
            95..97 => self.change_leadership(),
            97 if self.rng.random_bool(0.3) => self.kill(),
            98 => self.release_late(),
            _ if self.is_elected && self.leadership.is_none() => self.start_leading(),
            _ => self.run_driver(),
        }
    }

    fn advance_time(&self, duration: Duration) {
        self.clock.advance(duration);
        self.runtime.block_on(async {
            tokio::time::advance(duration).await;
            // Let expired timers run.
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
        });
    }

    /// Queues a random client request.
    fn client_request(&mut self) {
        let soon_ms = self.now_ms() + self.rng.random_range(0..1_500);
        let may_create = self.created_count < TASKS_MAX;
        let Some(id) = self.random_task().filter(|_| !may_create || self.rng.random_bool(0.7))
        else {
            if may_create {
                let recurrence = self.rng.random_bool(0.5).then(|| Recurrence {
                    missed: [Missed::Once, Missed::Skip, Missed::All { max: 2 }]
                        [self.rng.random_range(0..3)],
                    overlap: self.rng.random_bool(0.3),
                    count: Some(self.rng.random_range(1..6)),
                    ..Recurrence::every(self.rng.random_range(100..800))
                });
                let origin = self.rng.random_range(0..ORIGINS.len());
                let name = ["a", "b"][self.rng.random_range(0..2)];
                let definition = Schedule {
                    name: IdempotencyHash::for_schedule(Owner::default(), name).unwrap(),
                    definition: [self.rng.random_range(1..4); 16],
                };
                let schedule =
                    NewSchedule { identity: definition, keeps_phase: self.rng.random_bool(0.5) };
                let schedule = self.rng.random_bool(0.5).then_some(schedule);
                self.pending.push(PendingRequest::Create {
                    recurrence,
                    due_ms: soon_ms,
                    origin,
                    schedule,
                });
                self.created_count += 1;
            }
            return;
        };
        let request = match self.rng.random_range(0..12) {
            11 => PendingRequest::Trigger(id),
            10 => {
                let observed = retention::probe_index_start(self.group, &self.store, 1).unwrap();
                let Some(probe) = observed else { return };
                PendingRequest::ProbeDueIndex(probe)
            }
            0..2 => PendingRequest::Cancel(id),
            2..6 => {
                let version = self.rng.random_bool(0.5).then(|| self.rng.random_range(1..4));
                let due_ms = self.rng.random_bool(0.5).then_some(soon_ms);
                let origin =
                    self.rng.random_bool(0.2).then(|| self.rng.random_range(0..ORIGINS.len()));
                PendingRequest::Edit { id, version, due_ms, origin }
            }
            6..8 => PendingRequest::Pause(id, true),
            _ => PendingRequest::Pause(id, false),
        };
        self.pending.push(request);
    }

    fn run_driver(&mut self) {
        let watermark_requests = Mutex::new(Vec::new());
        let outcome =
            self.leader_state.run_iteration(&|_, _, up_to| watermark_requests.lock().push(up_to));
        assert!(!matches!(outcome, DriverAction::Stop));
        self.pending.extend(
            watermark_requests.into_inner().into_iter().map(PendingRequest::RaiseWatermark),
        );
    }

    /// Builds an entry from some of the pending requests with the real `BatchBuilder`, which fixes
    /// their dispatch statuses and puts their tasks on hold.
    fn propose(&mut self) {
        if self.lease == Lease::Expired {
            // All proposals are rejected. Clients retry on another node, the watermark is requested
            // again when the shard resumes, and the dispatcher's proposals wait until then.
            let is_internal = |pending: &PendingRequest| {
                matches!(
                    pending,
                    PendingRequest::RaiseWatermark(_)
                        | PendingRequest::Settle(..)
                        | PendingRequest::Transition(..)
                )
            };
            if self.pending.iter().any(is_internal) {
                let _ = self.leader_state.suspend(self.group, self.term);
            }
            self.pending.retain(|pending| {
                matches!(pending, PendingRequest::Settle(..) | PendingRequest::Transition(..))
            });
            return;
        }
        if !self.is_elected || self.pending.is_empty() {
            return;
        }
        // An entry joins those in flight, or waits until they end or the last one times out.
        if !self.entries.is_empty() && self.entries.len() < 4 && self.rng.random_bool(0.2) {
            self.coverage.overlapping_entries += 1;
        } else if let Some(last) = self.entries.back_mut() {
            if last.replies.is_some() || self.rng.random_bool(0.8) {
                return;
            }
            last.timed_out = true;
            if let Some(built) = last.built.take() {
                built.complete(Err(ProposeError::Unknown), &*self.leader_state);
            }
            self.coverage.timed_out += 1;
        }
        let count = self.rng.random_range(1..=self.pending.len());
        let requests: Vec<PendingRequest> = self.pending.drain(..count).collect();
        let submissions: Vec<Submission> =
            requests.iter().map(|pending| self.submission(pending)).collect();
        self.builder.begin(self.term, &self.store);
        let Some(built) = self.builder.build(Format::NEWEST, submissions) else { return };
        let batch = Batch::decode(&built.bytes).unwrap();
        self.coverage.unknown_statuses += batch
            .requests
            .iter()
            .filter(|request| dispatch_status_of(request) == Some(DispatchStatus::Unknown))
            .count() as u64;
        if self.rng.random_bool(0.05) {
            // The lease expired at this moment, so nothing is appended.
            self.coverage.rejected += 1;
            built.complete(Err(ProposeError::NotLeader { group: self.group }), &*self.leader_state);
            if requests.iter().any(|pending| matches!(pending, PendingRequest::RaiseWatermark(_))) {
                self.leader_state.in_term(self.group, self.term, |led| led.retry_watermark());
            }
            // The callers of the other requests retry.
            self.pending.splice(
                0..0,
                requests
                    .into_iter()
                    .filter(|pending| !matches!(pending, PendingRequest::RaiseWatermark(_))),
            );
            return;
        }
        let transition_task = |request: &Request| match request {
            Request::CatchUp(CatchUp { id, .. }) | Request::Detach(Detach { id, .. }) => Some(*id),
            _ => None,
        };
        let transition_tasks = batch.requests.iter().map(transition_task).collect();
        let held = built.held();
        let watermark_ms = built.watermark_ms;
        let built = Some(built);
        let term = self.term;
        let timed_out = false;
        self.entries.push_back(Entry {
            term,
            batch,
            held,
            transition_tasks,
            built,
            replies: None,
            timed_out,
            watermark_ms,
        });
    }

    /// Converts a request to a proposal, as its real caller would.
    fn submission(&self, request: &PendingRequest) -> Submission {
        let access_scope = AccessScope::Namespace(NamespaceId::DEFAULT);
        let request = match request.clone() {
            PendingRequest::Create { recurrence, due_ms, origin, schedule } => {
                propose::Proposal::Create {
                    owner: Owner::default(),
                    client: "me".parse().unwrap(),
                    policy: self.policies[origin].clone(),
                    due: Due::At(due_ms),
                    recurrence,
                    tags: None,
                    idempotency: None,
                    sequence: None,
                    payload: large_payload(b'1'),
                    headers: None,
                    schedule,
                    expires_after_ms: 0,
                    over_quota: false,
                    on_conflict: Default::default(),
                    timetable: None,
                }
            }
            PendingRequest::Trigger(id) => {
                propose::Proposal::Trigger { id, access_scope, idempotency: None }
            }
            PendingRequest::Cancel(id) => propose::Proposal::Cancel { id, access_scope, by: None },
            PendingRequest::Edit { id, version, due_ms, origin } => {
                let payload = Some(large_payload(b'2'));
                let change =
                    Change { payload, callback: origin.map(callback), ..Change::default() };
                propose::Proposal::Edit {
                    id,
                    access_scope,
                    version,
                    due: due_ms.map(Due::At),
                    change,
                }
            }
            PendingRequest::Pause(id, paused) => {
                propose::Proposal::Pause { id, access_scope, paused, note: None, plan: None }
            }
            PendingRequest::Settle(_, settle) => propose::Proposal::Settle(settle),
            PendingRequest::Transition(_, transition) => transition.to_proposal(None),
            PendingRequest::RaiseWatermark(up_to) => propose::Proposal::RaiseWatermark(up_to),
            PendingRequest::ProbeDueIndex(probe) => {
                propose::Proposal::Plain(Request::DueIndexProbe(probe))
            }
        };
        // Replies are checked when the entry is applied.
        Submission { proposal: request, on_reply: Box::new(|_| {}) }
    }

    /// Models `raft::state_machine`: stores the next entry and notifies `LeaderState`. The replies
    /// are delivered in a later event.
    fn apply(&mut self) {
        let Some(n) = self.entries.iter().position(|entry| entry.replies.is_none()) else { return };
        let batch = self.entries[n].batch.clone();
        let replies = self.apply_batch(&batch, !self.entries[n].timed_out);
        self.entries[n].replies = Some(replies);
    }

    fn apply_batch(&mut self, batch: &Batch, caller_waiting: bool) -> Vec<Reply> {
        // Apply the requests one by one, to check each reply against the state just before and
        // after its request. `LeaderState` still receives all effects at once.
        let mut effects = Vec::new();
        let mut replies = Vec::new();
        let parts: Vec<Batch> = match batch.requests.len() {
            0 => vec![batch.clone()],
            _ => batch
                .requests
                .iter()
                .map(|request| Batch { requests: vec![request.clone()], ..batch.clone() })
                .collect(),
        };
        let base = self.store.clone();
        let mut overlay = Overlay::new(&base);
        let mut checks = Vec::new();
        for part in parts {
            let task_id = match part.requests.first() {
                Some(
                    Request::Cancel(Cancel { id, .. })
                    | Request::Edit(Edit { id, .. })
                    | Request::Trigger(Trigger { id, .. })
                    | Request::Pause(Pause { id, .. }),
                ) => Some(*id),
                Some(Request::Create(create)) => create.schedule.and_then(|schedule| {
                    let row =
                        overlay.get(&Key::schedule(self.group, schedule.identity.name)).unwrap();
                    row.map(|ScheduleRow { task, .. }| task)
                }),
                _ => None,
            };
            let before = task_id.and_then(|id| task_and_cursor(&overlay, self.group, id));
            let request = part.requests.first().cloned();
            let mut applied =
                boomerang_shard::apply(self.group, &mut overlay, &mut self.meta, part).unwrap();
            effects.append(&mut applied.effects);
            let after = task_id.and_then(|id| task_and_cursor(&overlay, self.group, id));
            if let (Some(request), Some(reply)) = (request, applied.replies.first()) {
                checks.push((request, reply.clone(), task_id, before, after));
            }
            replies.append(&mut applied.replies);
        }
        let mut writes = overlay.into_writes();
        writes.insert(
            Key::shard_meta(self.group).into(),
            Write::Put(codec::encode(self.meta.format, &self.meta)),
        );
        self.store.write_state(writes).unwrap();
        self.leader_state.applied(self.group, &self.meta, &effects);
        for (request, reply, task_id, before, after) in checks {
            self.check_reply(&request, &reply, task_id, before, after, caller_waiting);
        }
        replies
    }

    /// Checks a reply against earlier deliveries, and records which later deliveries it forbids.
    fn check_reply(
        &mut self,
        request: &Request,
        reply: &Reply,
        task_id: Option<ItemId>,
        before: StoredTask,
        after: StoredTask,
        caller_waiting: bool,
    ) {
        match request {
            Request::Create(create) => self.check_create(create, reply, task_id, before, after),
            Request::Trigger(trigger) => self.check_trigger(trigger, reply, before, after),
            Request::Cancel(cancel) => {
                self.check_cancel(cancel, reply, before, after, caller_waiting)
            }
            Request::Edit(edit) => self.check_edit(edit, reply, before, after),
            Request::Pause(pause) => self.check_pause(pause, reply, before),
            Request::CatchUp(_) | Request::Detach(_) if *reply == Reply::Settled => {
                self.coverage.transitions += 1
            }
            _ => {}
        }
    }

    fn check_create(
        &mut self,
        create: &Create,
        reply: &Reply,
        task_id: Option<ItemId>,
        before: StoredTask,
        after: StoredTask,
    ) {
        let coverage = &mut self.coverage;
        match reply {
            Reply::Created { id, duplicate: true, .. } => {
                coverage.same_schedule += 1;
                assert_eq!(task_id, Some(*id));
                assert_eq!(before, after, "a duplicate must change nothing");
            }
            Reply::Created { id, due_ms, duplicate: false } | Reply::Replaced { id, due_ms } => {
                if let Reply::Replaced { .. } = reply {
                    coverage.replaced += 1;
                    coverage.replaced_in_flight += u64::from(after.is_some());
                    let model = self
                        .tasks
                        .get_mut(&task_id.expect("the replaced schedule has a task"))
                        .unwrap();
                    let (_, cursor) = before.expect("the replaced task existed");
                    let in_flight =
                        model.find_delivery(|delivered| delivered >= current_attempt(&cursor));
                    // If occurrences may overlap, child tasks deliver them, and this request does
                    // not affect those.
                    if !model.overlap {
                        let is_tracked =
                            in_flight.is_none() || after.is_some() || cursor.is_paused();
                        assert!(
                            is_tracked,
                            "{in_flight:?} was delivered, but the task was removed before it \
                             settled"
                        );
                        model.ended = Some(match after {
                            Some(_) => DeliveryLimit::UpTo(cursor.occurrence, u32::MAX),
                            None => DeliveryLimit::NoAttempts,
                        });
                    }
                }
                let recurrence = create.recurrence;
                let model = TaskModel {
                    recurring: recurrence.is_some(),
                    overlap: recurrence.is_some_and(|recurrence| recurrence.overlap),
                    version_min: 1,
                    due_min_ms: if *due_ms == NEVER { 0 } else { *due_ms },
                    paused: (*due_ms == NEVER).then_some(Paused { in_flight: None }),
                    ..TaskModel::default()
                };
                assert!(self.tasks.insert(*id, model).is_none());
            }
            _ => {}
        }
    }

    fn check_trigger(
        &mut self,
        trigger: &Trigger,
        reply: &Reply,
        before: StoredTask,
        after: StoredTask,
    ) {
        let coverage = &mut self.coverage;
        match reply {
            Reply::Triggered { id, due_ms } => {
                let (row, cursor) = before.expect("the triggered task existed");
                if row.recurrence.is_some() {
                    coverage.triggered_copy += 1;
                    let model =
                        TaskModel { version_min: 1, due_min_ms: *due_ms, ..TaskModel::default() };
                    assert!(*id == trigger.copy && self.tasks.insert(*id, model).is_none());
                    return;
                }
                coverage.triggered += 1;
                let model = self.tasks.get_mut(id).unwrap();
                assert_eq!(
                    model.delivery_of(current_attempt(&cursor)),
                    None,
                    "a trigger should not succeed after the attempt was dispatched"
                );
                model.version_min = row.version + 1;
                model.due_min_ms = *due_ms;
                model.paused = None;
            }
            Reply::TooLate { .. } => {
                coverage.trigger_too_late += 1;
                assert_eq!(before, after, "a late trigger must change nothing");
            }
            reply => {
                assert!(*reply == Reply::NotFound && before.is_none(), "{reply:?}")
            }
        }
    }

    fn check_cancel(
        &mut self,
        cancel: &Cancel,
        reply: &Reply,
        before: StoredTask,
        after: StoredTask,
        caller_waiting: bool,
    ) {
        let coverage = &mut self.coverage;
        let model = self.tasks.get_mut(&cancel.id).unwrap();
        let end = match reply {
            Reply::Cancelled => {
                coverage.cancelled += u64::from(caller_waiting);
                let (_, cursor) = before.expect("the cancelled task existed");
                let in_flight =
                    model.find_delivery(|(occurrence, _)| occurrence >= cursor.occurrence);
                assert_eq!(
                    in_flight, None,
                    "cancelling {} should not succeed after it was delivered",
                    cancel.id
                );
                assert!(
                    model.recurring || model.delivered.is_empty(),
                    "cancelling a one-off task should not succeed after it was delivered"
                );
                DeliveryLimit::NoAttempts
            }
            Reply::TooLate { occurrence, attempt } => {
                coverage.cancel_too_late += u64::from(caller_waiting);
                let last_allowed = (*occurrence, *attempt);
                let later_delivery = model.find_delivery(|delivered| delivered > last_allowed);
                assert_eq!(
                    later_delivery, None,
                    "a too-late reply for {last_allowed:?} should name the last attempt"
                );
                DeliveryLimit::UpTo(*occurrence, *attempt)
            }
            Reply::NotFound => {
                coverage.cancel_not_found += u64::from(caller_waiting);
                DeliveryLimit::NoAttempts
            }
            other => panic!("{other:?}"),
        };
        // The guarantee of an earlier reply still holds after a later one.
        if !matches!((model.ended, end), (Some(_), DeliveryLimit::NoAttempts)) {
            model.ended = Some(end);
        }
        assert!(after.is_none(), "a cancellation must remove the task, whatever the reply");
    }

    fn check_edit(&mut self, edit: &Edit, reply: &Reply, before: StoredTask, after: StoredTask) {
        let coverage = &mut self.coverage;
        let model = self.tasks.get_mut(&edit.id).unwrap();
        match reply {
            Reply::Edited { version, due_ms } => {
                coverage.edited += 1;
                let (row, cursor) = before.unwrap();
                assert_eq!(*version, row.version + 1);
                assert!(edit.version.is_none_or(|expected| expected == row.version));
                if !model.overlap {
                    let earlier_delivery = model.delivery_of(current_attempt(&cursor));
                    assert_eq!(
                        earlier_delivery, None,
                        "the edit to version {version} should not succeed after dispatch"
                    );
                }
                model.version_min = *version;
                model.due_min_ms = if *due_ms == NEVER { 0 } else { *due_ms };
            }
            Reply::TooLate { .. } => {
                coverage.edit_too_late += 1;
                assert_eq!(before, after, "a late edit must change nothing");
            }
            Reply::Conflict { version } => {
                coverage.conflicts += 1;
                assert_eq!(before, after, "a conflicting edit must change nothing");
                let (row, _) = after.unwrap();
                assert!(
                    row.version == *version
                        && edit.version.is_some_and(|expected| expected != *version)
                );
            }
            Reply::NotFound => assert!(before.is_none()),
            other => panic!("{other:?}"),
        }
    }

    fn check_pause(&mut self, pause: &Pause, reply: &Reply, before: StoredTask) {
        let coverage = &mut self.coverage;
        match reply {
            Reply::NotFound => {
                assert!(before.is_none());
                self.tasks.get_mut(&pause.id).unwrap().paused = None;
            }
            Reply::Paused { in_flight } => {
                coverage.paused += 1;
                coverage.paused_maybe_in_flight += u64::from(in_flight.is_some());
                let model = self.tasks.get_mut(&pause.id).unwrap();
                let (_, cursor) = before.unwrap();
                let current = current_attempt(&cursor);
                // If occurrences may overlap, child tasks deliver them, and this request does not
                // affect those.
                let is_in_flight = !model.overlap && model.delivery_of(current).is_some();
                assert!(
                    !is_in_flight || in_flight.is_some(),
                    "{current:?} was delivered, but the pause reply does not report it"
                );
                model.paused = Some(Paused { in_flight: *in_flight });
            }
            Reply::Resumed { .. } => {
                coverage.resumed += 1;
                let model = self.tasks.get_mut(&pause.id).unwrap();
                model.paused = None;
                if before.is_some_and(|(_, cursor)| cursor.is_paused()) {
                    model.due_min_ms = 0;
                }
            }
            _ => {}
        }
    }

    /// Models `propose` after an entry is applied: the real entry delivers its replies and releases
    /// its holds.
    fn deliver_replies(&mut self) {
        if self.entries.front().is_none_or(|entry| entry.replies.is_none()) {
            return;
        }
        let entry = self.entries.pop_front().unwrap();
        if entry.term == self.term && !entry.timed_out {
            self.builder.watermark_ms = self.builder.watermark_ms.max(entry.watermark_ms);
        }
        if entry.timed_out {
            // The dispatcher retries its proposals.
            for request in &entry.batch.requests {
                match request {
                    Request::Settle(settle) => {
                        self.pending.push(PendingRequest::Settle(entry.term, settle.clone()))
                    }
                    &Request::CatchUp(CatchUp { id, occurrence, .. }) => {
                        self.pending.push(PendingRequest::Transition(
                            entry.term,
                            Transition::CatchUp { id, occurrence },
                        ))
                    }
                    Request::Detach(Detach { id, occurrence, .. }) => {
                        self.pending.push(PendingRequest::Transition(
                            entry.term,
                            Transition::Detach { id: *id, occurrence: *occurrence },
                        ));
                    }
                    _ => {}
                }
            }
        }
        let replies = entry.replies.unwrap();
        if let Some(built) = entry.built {
            assert!(built.complete(Ok(replies.clone()), &*self.leader_state));
        }
        for ((reply, held), transition_task) in
            replies.into_iter().zip(entry.held).zip(entry.transition_tasks)
        {
            // A background task releases the holds of a timed-out entry, at an arbitrary later
            // time.
            if let Some(id) = held.filter(|_| entry.timed_out) {
                self.late_releases.push((entry.term, id));
            }
            if let Some(id) = transition_task.filter(|_| reply == Reply::Stale && !entry.timed_out)
            {
                self.stale_transitions.push((entry.term, id));
            }
        }
    }

    fn dispatcher(&self) -> Dispatcher {
        let leader_state = self.leader_state.clone();
        let clock = self.clock.clone();
        let store = self.store.clone();
        let callbacks = self.callbacks.clone();
        let metrics = self.metrics.clone();
        Dispatcher::new(
            self.group,
            self.term,
            DispatcherContext { leader_state, clock, store, callbacks, metrics },
        )
    }

    /// Models `dispatcher::run`: runs some pending actions, or else receives the next messages.
    fn dispatch(&mut self) {
        let Some(mut leadership) = self.leadership.take() else { return };
        if leadership.dispatcher.next().is_some() {
            for _ in 0..self.rng.random_range(1..=self.consecutive_actions_max) {
                self.run_action(&mut leadership.dispatcher);
            }
        } else if leadership.suspended && self.lease == Lease::Valid && self.rng.random_bool(0.5) {
            self.coverage.resumed_with_in_flight +=
                u64::from(self.leader_state.counts().in_flight > 0);
            self.leader_state.in_term(self.group, self.term, |led| led.resume());
            leadership.suspended = false;
        } else {
            self.receive(&mut leadership);
        }
        self.leadership = Some(leadership);
    }

    fn receive(&mut self, leadership: &mut Leadership) {
        let Leadership { dispatch_rx, dispatcher, suspended } = leadership;
        let mut messages = Vec::new();
        if dispatch_rx.recv_many(&mut messages, MESSAGE_BATCH_MAX).now_or_never().is_none() {
            return;
        }
        for message in &messages {
            match message {
                DispatchMessage::Due(_) => {}
                DispatchMessage::Admitted(admitted) => {
                    self.coverage.admitted_after_wait += admitted.len() as u64
                }
                DispatchMessage::OriginDown(waiters, ..) => {
                    self.coverage.origin_down += waiters.len() as u64
                }
            }
        }
        let lease_term = (self.lease == Lease::Valid).then_some(self.term);
        if !*suspended && dispatcher.may_dispatch(lease_term) {
            assert_eq!(self.lease, Lease::Valid);
            for (waiters, down) in dispatcher.accept(&mut messages) {
                let mut failure_dispatcher = self.dispatcher();
                failure_dispatcher.fail_unsent(&waiters, down);
                self.failure_dispatchers.push(failure_dispatcher);
            }
            return;
        }
        if !*suspended {
            self.coverage.suspended += 1;
            assert!(self.leader_state.suspend(self.group, self.term).is_some());
            *suspended = true;
        }
        dispatcher.requeue_all(&mut messages);
    }

    /// Models `dispatcher::fail_unsent`: runs some actions of a random failure dispatcher.
    fn run_failure_dispatcher(&mut self) {
        if self.failure_dispatchers.is_empty() {
            return;
        }
        let n = self.rng.random_range(0..self.failure_dispatchers.len());
        let mut failure_dispatcher = self.failure_dispatchers.swap_remove(n);
        for _ in 0..self.rng.random_range(1..=self.consecutive_actions_max) {
            self.run_action(&mut failure_dispatcher);
        }
        if failure_dispatcher.next().is_some() {
            self.failure_dispatchers.push(failure_dispatcher);
        }
    }

    fn run_action(&mut self, dispatcher: &mut Dispatcher) {
        let mut starting_task = None;
        if let Some(Action::FailUnsent(ready, down)) = dispatcher.next() {
            assert!(
                down.origin.matches(&ready.policy.callback),
                "an attempt should fail unsent only if its own origin is down"
            );
        }
        match dispatcher.next() {
            Some(Action::Start(ready, _) | Action::FailUnsent(ready, _)) => {
                starting_task = Some(ready.clone())
            }
            Some(Action::Wait(..)) => {
                self.coverage.waits += 1;
                // The task may be admitted before `LeaderState` has marked it as waiting.
                if self.rng.random_bool(0.1) {
                    self.settle_one();
                }
            }
            Some(Action::Requeue(_)) => self.coverage.requeued += 1,
            Some(Action::RequeueUnstarted(due, _)) => {
                self.coverage.requeued_on_suspend += due.len() as u64
            }
            _ => {}
        }
        let suspended = self.leader_state.is_suspended(self.group, dispatcher.term);
        match dispatcher.run_next().unwrap() {
            Some(FollowUp::Deliver(outgoing)) => {
                assert!(!suspended, "a suspended leader should not dispatch");
                assert_eq!(
                    dispatcher.term, self.term,
                    "a dispatcher should not dispatch after its term"
                );
                self.check_delivery(*starting_task.unwrap(), *outgoing);
            }
            Some(FollowUp::Failed(settle)) => {
                self.coverage.failed += 1;
                self.pending.push(PendingRequest::Settle(dispatcher.term, settle));
            }
            Some(FollowUp::Park(..)) => unreachable!("no task here has a named destination"),
            Some(FollowUp::AdvanceWithPlan(..)) => unreachable!("no task here has a timetable"),
            Some(FollowUp::Advance(_, transition)) => {
                self.pending.push(PendingRequest::Transition(dispatcher.term, transition))
            }
            Some(FollowUp::Nothing) => {
                self.coverage.aborted_starts += u64::from(starting_task.is_some())
            }
            None => {}
        }
    }

    fn check_delivery(&mut self, ready: ReadyTask, outgoing: OutgoingAttempt) {
        let ReadyTask { id, ref task, ref cursor, .. } = ready;
        self.coverage.deliveries += 1;
        // A task on hold may be dispatched only if the request that put it on hold reports it as
        // possibly in flight.
        let forbids_dispatch = |request: &Request| match request {
            Request::Cancel(Cancel { id: held_id, dispatch_status, .. })
            | Request::Edit(Edit { id: held_id, dispatch_status, .. })
            | Request::Trigger(Trigger { id: held_id, dispatch_status, .. })
            | Request::Pause(Pause { id: held_id, dispatch_status, .. }) => {
                *held_id == id && !matches!(dispatch_status, DispatchStatus::MaybeInFlight { .. })
            }
            _ => false,
        };
        let pending_entries = self.entries.iter().filter(|entry| entry.term == self.term);
        let forbidding_request = pending_entries
            .flat_map(|entry| &entry.batch.requests)
            .find(|request| forbids_dispatch(request));
        assert!(
            forbidding_request.is_none(),
            "{id} was dispatched while on hold for {forbidding_request:?}"
        );
        let now_ms = self.now_ms();
        assert!(cursor.due_ms <= now_ms, "a task should not be dispatched before its due time");
        assert!(
            cursor.due_ms <= self.meta.watermark_ms,
            "the watermark should cover every dispatched task, so that the next leader knows of it"
        );
        let Delivery { task: delivered_id, occurrence, attempt, due_ms, fence, .. } =
            outgoing.delivery;
        assert!(due_ms <= now_ms, "a task should not be dispatched before its due time");
        let is_client_task = task.kind == TaskKind::Created;
        let model = self.tasks.get_mut(&delivered_id).expect("the task should be created");
        assert!(model.last_fence < Some(fence), "fencing tokens must increase");
        model.last_fence = Some(fence);
        let attempt_id = (occurrence, attempt);
        match model.ended {
            Some(DeliveryLimit::NoAttempts) => {
                panic!("{delivered_id} {attempt_id:?} was dispatched after it was cancelled")
            }
            Some(DeliveryLimit::UpTo(o, a)) => assert!(
                attempt_id <= (o, a),
                "{delivered_id} {attempt_id:?} was dispatched after a too-late reply for {:?}",
                (o, a)
            ),
            None => {}
        }
        if is_client_task {
            assert!(
                task.version >= model.version_min,
                "{delivered_id} was dispatched at version {} after a reply confirmed version {}",
                task.version,
                model.version_min
            );
            assert!(
                now_ms >= model.due_min_ms,
                "{delivered_id} was dispatched at {now_ms}, before its due time {}",
                model.due_min_ms
            );
            if let Some(Paused { in_flight: allowed }) = model.paused {
                assert_eq!(
                    Some(attempt_id),
                    allowed,
                    "paused {delivered_id} should send only the attempt named in the pause reply"
                );
            }
        }
        self.coverage.redeliveries += u64::from(model.delivery_of(attempt_id).is_some());
        let is_first = model.delivered_in.insert((self.term, attempt_id));
        assert!(
            is_first || self.forgot_in_flight,
            "{delivered_id} {attempt_id:?} was dispatched twice in term {}",
            self.term
        );
        let version = if is_client_task { task.version } else { 0 };
        model.delivered.push(Delivered { attempt_id, version });
        self.in_flight.push(InFlight { term: self.term, outgoing });
    }

    /// A receiver responds to a random in-flight attempt.
    fn settle_one(&mut self) {
        if self.in_flight.is_empty() {
            return;
        }
        let n = self.rng.random_range(0..self.in_flight.len());
        let InFlight { term, outgoing } = self.in_flight.swap_remove(n);
        let origin = outgoing.delivery.policy.callback.endpoint.as_str();
        let origin = ORIGINS.iter().position(|endpoint| *endpoint == origin).unwrap();
        let response = match self.unreachable[origin] {
            true => Err(unreachable_failure()),
            false if self.rng.random_bool(0.6) => Ok(()),
            false => Err(Failure::new(FailureClass::BadStatus, "no")),
        };
        *self.receivers.0.lock() = response;
        let settle = attempt(Box::new(outgoing), &self.callbacks, &self.metrics, &*self.clock)
            .now_or_never()
            .expect("the fake receiver responds immediately");
        self.pending.push(PendingRequest::Settle(term, settle));
    }

    /// Opens the origin's circuit breaker by failing another client's attempts. Only
    /// occasional probes are sent after that.
    fn open_breaker(&self, origin: usize) {
        let policy = &self.policies[origin];
        let dummy_id = ItemId::new(0, Slot(0), 0);
        let client = ClientNumber(u64::MAX);
        let waiter = WaitingAttempt {
            namespace: NamespaceId::DEFAULT,
            client,
            group: GroupId(0),
            term: 0,
            task: dummy_id,
            due_ms: 0,
            bytes: 0,
        };
        while let Some(permit) = self.callbacks.admit(&policy.callback, waiter) {
            let delivery = Delivery {
                id: boomerang_core::DeliveryId { task: dummy_id, occurrence: 0, version: 1 },
                task: dummy_id,
                client: "other".parse().unwrap(),
                name: None,
                payload: bytes::Bytes::new(),
                headers: None,
                occurrence: 0,
                attempt: 1,
                due_ms: 0,
                fence: Fence { term: 0, seq: 0 },
                policy: policy.clone(),
                dead_letter: None,
            };
            *self.receivers.0.lock() = Err(unreachable_failure());
            let _ = self.callbacks.deliver(permit, delivery).now_or_never();
        }
    }

    /// Models one iteration of `window::refill`.
    fn advance_refill(&mut self) {
        let Self { group, term, .. } = *self;
        let now_ms = self.now_ms();
        self.refill = match self.refill.take() {
            None => {
                let started =
                    self.leader_state.in_term(group, term, |led| led.start_refill(now_ms));
                started.map(|refill| (refill, None))
            }
            Some((refill, None)) => {
                let rows =
                    WindowLoader::for_refill(group, term, &refill).read(&self.store).unwrap();
                Some((refill, Some(rows)))
            }
            Some((refill, Some(rows))) => {
                self.coverage.refilled += rows.len() as u64;
                self.leader_state.in_term(group, term, |led| led.finish_refill(&refill, &rows));
                None
            }
        };
    }

    /// Models the scans in `window`.
    fn load_window(&mut self) {
        let now_ms = self.now_ms();
        for _ in 0..self.rng.random_range(1..4) {
            self.advance_refill();
            self.scan = match self.scan.take() {
                Some((scan, None)) => {
                    let rows = scan.read(&self.store).unwrap();
                    Some((scan, Some(rows)))
                }
                Some((mut scan, Some(rows))) => {
                    match scan.load(&self.leader_state, &rows, now_ms) {
                        LoadStatus::More => Some((scan, None)),
                        loaded => {
                            self.wheel_full = loaded == LoadStatus::Full;
                            self.coverage.wheel_full += u64::from(self.wheel_full);
                            None
                        }
                    }
                }
                None if self.leadership.is_none()
                    || self.wheel_full
                        && !self.leader_state.has_capacity(self.group, self.term) =>
                {
                    None
                }
                None => {
                    let until = (now_ms + WINDOW_MS, None);
                    let started_scan = WindowLoader::start(
                        &self.leader_state,
                        self.group,
                        self.term,
                        until,
                        ROWS_PER_CHUNK,
                    );
                    Some((started_scan.expect("the node is leader"), None))
                }
            };
        }
    }

    /// Requeues a task that had already advanced when its `CatchUp` or `Detach` was applied.
    fn requeue_stale(&mut self) {
        let Some((term, id)) = self.stale_transitions.pop() else { return };
        self.leader_state.requeue(self.group, term, id).unwrap();
    }

    fn change_leadership(&mut self) {
        match (self.is_elected, self.leadership.is_some()) {
            (_, true) if self.lease != Lease::Valid && self.rng.random_bool(0.7) => {
                self.lease = Lease::Valid
            }
            (_, true) if self.lease == Lease::Valid && self.rng.random_bool(0.6) => {
                self.lose_lease()
            }
            (_, true) => self.lose_leadership(),
            (true, false) => self.start_leading(),
            (false, false) => self.win_election(),
        }
    }

    /// The dispatcher notices the lost lease when it receives its next message. A caller whose
    /// proposal is rejected may notice first, while the dispatcher is halfway through a batch.
    fn lose_lease(&mut self) {
        self.lease = [Lease::Expiring, Lease::Expired][self.rng.random_range(0..2)];
        if self.rng.random_bool(0.5) {
            assert!(self.leader_state.suspend(self.group, self.term).is_some());
            assert!(
                self.leader_state.suspend(self.group, self.term).is_some(),
                "suspend should be idempotent"
            );
        }
    }

    fn lose_leadership(&mut self) {
        let mut leadership = self.leadership.take().expect("the node is leader");
        // The real dispatcher finishes its batch before it handles the end of a term.
        while leadership.dispatcher.next().is_some() {
            self.run_action(&mut leadership.dispatcher);
        }
        self.coverage.term_ended_while_suspended +=
            u64::from(self.leader_state.is_suspended(self.group, self.term));
        // Drop the dispatcher and all its permits before `LeaderState` steps down.
        drop(leadership);
        self.lease = Lease::Valid;
        self.scan = None;
        self.refill = None;
        self.wheel_full = false;
        self.leader_state.step_down(self.group, self.term);
        // The lease may be regained before the next proposal.
        self.is_elected = self.rng.random_bool(0.2);
        if self.is_elected {
            self.coverage.same_terms += 1;
            return;
        }
        // A non-leader rejects all proposals. The dispatcher keeps retrying its own proposals until
        // their term ends.
        let term = self.term;
        self.pending.retain(|pending| matches!(pending, PendingRequest::Settle(request_term, _) | PendingRequest::Transition(request_term, _) if *request_term == term));
    }

    /// Wins a new term, or regains leadership in the current term if no other node has led
    /// meanwhile.
    fn win_election(&mut self) {
        let is_new_term = self.term == 0 || self.rng.random_bool(0.5);
        if is_new_term {
            self.coverage.new_terms += 1;
            self.term += 1;
            self.resolve_old_entries(true);
        } else {
            self.coverage.same_terms += 1;
        }
        self.is_elected = true;
    }

    /// Starts dispatching, as `window` does some time after the election.
    fn start_leading(&mut self) {
        let (dispatch_rx, _signals) =
            self.leader_state.become_leader(self.group, self.term).unwrap();
        self.leadership =
            Some(Leadership { dispatch_rx, dispatcher: self.dispatcher(), suspended: false });
        self.forgot_in_flight = self.last_led_term == self.term;
        self.last_led_term = self.term;
    }

    /// Entries of an ended term are either applied before the next leader starts, or never.
    fn resolve_old_entries(&mut self, node_alive: bool) {
        let mut is_committed = true;
        for entry in std::mem::take(&mut self.entries) {
            is_committed = is_committed && (entry.replies.is_some() || self.rng.random_bool(0.5));
            let replies = match entry.replies {
                Some(replies) => replies,
                None if is_committed => self.apply_batch(&entry.batch, false),
                // The outcome is unknown, so the entry's holds are never released.
                None => continue,
            };
            let releases = entry
                .held
                .into_iter()
                .zip(replies)
                .filter(|(_, reply)| node_alive && *reply != Reply::Cancelled);
            self.late_releases
                .extend(releases.filter_map(|(held, _)| held.map(|id| (entry.term, id))));
        }
    }

    fn release_late(&mut self) {
        if self.late_releases.is_empty() {
            return;
        }
        let n = self.rng.random_range(0..self.late_releases.len());
        let (term, id) = self.late_releases.swap_remove(n);
        self.coverage.late_releases += 1;
        self.leader_state.release(self.group, term, id);
    }

    /// Simulates a crash and restart: only the store survives.
    fn kill(&mut self) {
        self.coverage.kills += 1;
        self.leadership = None;
        self.lease = Lease::Valid;
        self.pending.clear();
        self.late_releases.clear();
        self.stale_transitions.clear();
        self.failure_dispatchers.clear();
        self.scan = None;
        self.refill = None;
        self.wheel_full = false;
        self.in_flight.clear();
        self.leader_state =
            LeaderState::new(self.store.clone(), self.clock.clone(), self.settings, self.group.0);
        self.callbacks = callbacks(&self.receivers, &self.leader_state, &mut self.rng);
        self.builder =
            new_builder(self.group, &self.store, &self.clock, &self.leader_state, &mut self.rng);
        self.resolve_old_entries(false);
        self.term += 1;
        self.is_elected = true;
    }

    /// Runs until all remaining tasks are delivered, then checks that nothing is left.
    fn drain(&mut self) {
        if !self.is_elected {
            self.win_election();
        }
        if self.leadership.is_none() {
            self.start_leading();
        }
        self.lease = Lease::Valid;
        self.unreachable = ORIGINS.map(|_| false);
        // Attempts that a leader forgot when it lost its lease come due again as time passes.
        // Therefore, stop only after 40 rounds in a row (4 s) without progress.
        let mut idle_rounds = 0;
        while idle_rounds < 40 {
            // Resume all paused tasks, including those that replaced a paused schedule.
            let paused =
                self.tasks.iter().filter(|(_, model)| model.paused.is_some()).map(|(id, _)| *id);
            self.pending
                .extend(paused.map(|id| PendingRequest::Pause(id, false)).collect::<Vec<_>>());
            let before = (self.meta.pending, self.coverage.deliveries);
            for _ in 0..4 {
                self.run_driver();
                self.propose();
                self.apply();
                self.deliver_replies();
                self.load_window();
                while self.is_busy() {
                    self.dispatch();
                    self.run_failure_dispatcher();
                }
                while !self.in_flight.is_empty() {
                    self.settle_one();
                }
                while !self.stale_transitions.is_empty() {
                    self.requeue_stale();
                }
                while !self.late_releases.is_empty() {
                    self.release_late();
                }
            }
            self.advance_time(Duration::from_millis(100));
            let is_quiet = self.pending.is_empty()
                && self.entries.is_empty()
                && self.callbacks.counts().waiting == 0;
            idle_rounds = if before == (self.meta.pending, self.coverage.deliveries) && is_quiet {
                idle_rounds + 1
            } else {
                0
            };
        }
        let counts = self.leader_state.counts();
        assert_eq!(self.meta.pending, 0, "every task should have been dispatched; {counts:?}");
        assert_eq!(
            (counts.in_flight, counts.waiting, counts.timers),
            (0, 0, 0),
            "no in-flight attempt, waiting attempt or timer should remain"
        );
    }

    fn is_busy(&self) -> bool {
        let leadership = self.leadership.as_ref().expect("the node stays leader while draining");
        leadership.suspended
            || leadership.dispatcher.next().is_some()
            || !leadership.dispatch_rx.is_empty()
            || !self.failure_dispatchers.is_empty()
    }
}

fn callbacks(
    receivers: &Arc<FakeReceivers>,
    leader_state: &Arc<LeaderState>,
    rng: &mut StdRng,
) -> Callbacks {
    let settings = CallbackSettings {
        // A receiver that has proven responsive gets two attempts at a time.
        connections_max: 1,
        in_flight_max: rng.random_range(1..3),
        // With a limit of 2, only one attempt may be in flight across all origins.
        total_in_flight_max: if rng.random_bool(0.2) { 2 } else { 1_000 },
        cool_down_min: Duration::from_millis(50),
        cool_down_max: Duration::from_millis(100),
        ..CallbackSettings::default()
    };
    let callbacks = Callbacks::with_transport(settings, receivers.clone());
    callbacks.set_listener(leader_state.clone());
    callbacks
}

fn unreachable_failure() -> Failure {
    Failure::new(FailureClass::Unreachable, "simulated outage")
}

fn callback(origin: usize) -> Callback {
    Callback::new(Protocol::Tcp, ORIGINS[origin]).unwrap()
}

fn new_builder(
    group: GroupId,
    store: &Store,
    clock: &Arc<ManualClock>,
    leader_state: &Arc<LeaderState>,
    rng: &mut StdRng,
) -> BatchBuilder {
    BatchBuilder::new(
        group,
        SlotOwners::new(store.clone(), 1).unwrap(),
        clock.clone(),
        leader_state.clone(),
        0,
        SmallRng::seed_from_u64(rng.random()),
    )
}

fn current_attempt(cursor: &CursorRow) -> AttemptId {
    (cursor.occurrence, cursor.attempt)
}

fn dispatch_status_of(request: &Request) -> Option<DispatchStatus> {
    match request {
        Request::Cancel(Cancel { dispatch_status, .. })
        | Request::Edit(Edit { dispatch_status, .. })
        | Request::Trigger(Trigger { dispatch_status, .. })
        | Request::Pause(Pause { dispatch_status, .. }) => Some(*dispatch_status),
        _ => None,
    }
}

/// A payload large enough to be stored separately from its task row.
fn large_payload(byte: u8) -> bytes::Bytes {
    vec![byte; 1_500].into()
}

fn task_and_cursor(rows: &Overlay<'_>, group: GroupId, id: ItemId) -> Option<(TaskRow, CursorRow)> {
    let task = rows.get(&Key::task(group, id)).unwrap()?;
    let cursor = rows.get(&Key::cursor(group, id)).unwrap();
    let cursor = cursor.unwrap_or_else(|| boomerang_shard::first_cursor(&task));
    Some((task, cursor))
}

fn simulate(rng: StdRng) -> Coverage {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let _entered = runtime.enter();
    let mut simulation = Simulation::new(rng, &runtime);
    for _ in 0..EVENTS {
        simulation.next_event();
    }
    simulation.drain();
    simulation.coverage
}

#[test]
fn simulation_detects_scan_that_skips_earlier_rows() {
    let run_passes = |seed| {
        boomerang_faults::on_this_thread(&[Fault::StaleIndexStart]);
        let has_passed = catch_unwind(|| simulate(StdRng::seed_from_u64(seed))).is_ok();
        boomerang_faults::on_this_thread(&[]);
        has_passed
    };
    assert!(!(0..4_000).all(run_passes), "one of 4000 test runs should detect the injected fault");
}

#[test]
#[ignore = "ci: slow"]
fn deliveries_never_contradict_replies() {
    let mut coverage = Coverage::default();
    for seed in seed::rounds(RUNS) {
        coverage.add(simulate(seed.rng()));
    }
    println!("{coverage:?}");
    assert!(
        seed::is_single_seed() || coverage.min_count() >= 5,
        "some scenarios occurred too rarely: {coverage:?}"
    );
}
