//! Matches worker polls with ready jobs. This node runs one matcher (a Tokio task) for each
//! partition that it leads and that workers are polling. The matcher holds the polls until jobs are
//! available.
//!
//! The matcher works in rounds. Each round processes updates from the state machine, chooses jobs
//! for all waiting polls, proposes the claims together, and responds. The matcher exits whenever
//! its in-memory state may be stale. The next poll starts a new matcher, which reloads the state
//! from the store.
//!
//! A poll's *offer* names its worker, with that worker's resources and handlers. Its *reports* are
//! those on the worker's previous jobs, and are proposed with the claim (see [`held_reports`]).
//!
//! A poll that asks for zero jobs is a *peek*: it claims nothing, and returns when a job is
//! available for its worker. Waking every peek for one job would be wasteful. Waking only one is
//! not enough, because that peek's worker may no longer be waiting. So the matcher first wakes one
//! peek. If jobs are still unclaimed after a short delay, it wakes two, then four, and so on.
//!
//! Every poll that arrives or times out starts a round. With thousands of idle workers, such a
//! round must not examine the other waiting polls (see [`WaitingPolls::first_unchecked`]).
//!
//! Ready jobs are grouped into *lanes* (see [`super::ready`]). If not all lanes fit into memory,
//! the matcher works in *turns*: it loads as many as fit, serves them for a while, and then loads
//! the next ones. The lanes of delayed jobs are found by scanning those jobs. If many are overdue,
//! that scan continues between rounds (see [`ReadyJobs::unscanned`]).

use std::collections::btree_map::RangeMut;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::{Holder, Permit, Tenant};
use boomerang_base::{blocking, random};
use boomerang_core::{
    Block, ClaimLimits, ClaimUsage, GroupId, IdempotencyHash, InstantMs, JobState, Owner,
    Partition, Resources,
};
use boomerang_faults::Fault;
use boomerang_schema::format::Format;
use boomerang_schema::keys::jobs::{Hash, LanePosition};
use boomerang_schema::keys::{Key, KeyRange};
use boomerang_schema::rows::jobs::{
    ConcurrencyKeyRow, DelayedRow, Flow, LaneRow, LaneSpec, WaitingRow,
};
use boomerang_schema::table::StateRow;
use boomerang_schema::{StoreError, codec, table};
use boomerang_shard::jobs::{
    ClaimJobs, CloseClaim, CloseReason, JobReply, JobRequest, PartitionUpdate, must_confirm_start,
};
use boomerang_wire::peer::partition_request::close_claim::Reason;
use boomerang_wire::peer::{PartitionResponse, partition_request};
use boomerang_wire::proto;
use boomerang_wire::proto::worker;
use boomerang_wire::routing::Access;
use futures::future::join_all;
use rand::RngExt;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::convert::{job_to_proto, resources_from_proto};
use super::held_reports::{self, HELD_REPORTS, HeldReports};
use super::queues::Queue;
use super::ready::{Handlers, PartitionStore, ReadyJobs, WorkerOffer};
use super::state::propose_and_wait;
use super::{WAIT_SLICE, events, millis, read, spans, workers};
use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::JobTracker;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::page_bytes;

/// A matcher exits after this long without a poll.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Approximate memory of a matcher without lanes: its task, channel and state.
const MATCHER_BYTES: usize = 6 * 1024;
/// Size of the jobs that a round may claim even if its namespace's `responses` budget is used up.
const ROUND_BYTES_MIN: usize = 16 * 1024;
/// A round may claim jobs for this fraction of what is available in the `responses` budget, or for
/// more if one job needs it.
const ROUND_BYTES_DIVISOR: usize = 4;
/// Capacity that the buffer for messages retains after a burst.
const INBOX_CAPACITY: usize = 16;
/// Number of lanes or delayed jobs that are loaded before their memory is charged.
const LANES_PER_READ: usize = 256;
/// Number of such reads after which a scan of delayed jobs pauses for a round.
const DELAYED_READS_MAX: usize = if cfg!(test) { 1 } else { 32 };
/// A matcher that loads its lanes in turns serves them this many times as long as loading took.
const TURN_FACTOR: u32 = 10;
/// Maximum time between rounds. It also bounds how long a loss of leadership goes unnoticed.
const ROUND_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// Upper bound for [`PartitionContext::round_ms`], so that a stalled round does not allow a large
/// burst under a rate limit.
const ROUND_MS_MAX: u64 = 500;
/// After waking peeks, the matcher gives their workers this long to claim jobs before it wakes
/// more.
const PEEK_WAKE_DELAY: Duration = Duration::from_millis(3);
/// How long a poll may wait if a large job has reserved its worker (see [`super::ready`]). It is
/// short, so that the worker soon polls again and reports its free resources.
pub(super) const RESERVED_WAIT: Duration = Duration::from_millis(200);
/// How far ahead to look for the next delayed job. It bounds the deleted rows that a scan passes.
const DELAYED_LOOK_AHEAD_MS: u64 = 10_000;
/// Above this many lanes (see [`super::ready`]), a round is run as blocking work, because it may
/// take long enough to delay other Tokio tasks on its thread.
const BLOCKING_LANES_THRESHOLD: usize = 1_000;

pub(super) enum Message {
    Update(PartitionUpdate),
    Poll(Box<Poll>),
    Wake,
}

pub(super) struct Poll {
    /// The client that will hold the leases.
    holder: Owner,
    /// See [`ClaimJobs::request_id`].
    request_id: IdempotencyHash,
    offer: WorkerOffer,
    /// See [`ClaimJobs::lease_ms_max`].
    lease_ms_max: Option<u64>,
    is_prefetch: bool,
    /// Maximum number of jobs to claim. 0 for a peek.
    jobs_max: usize,
    /// The worker's reports, to be proposed with the claim.
    reports: Option<Arc<HeldReports>>,
    received_at: Instant,
    deadline: Instant,
    responder: oneshot::Sender<Result<PartitionResponse, Problem>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PollKind {
    Claim,
    Peek,
}

/// A poll's kind and number. Polls are numbered in the order of their arrival.
type PollKey = (PollKind, u64);

/// The polls that are waiting for a job.
#[derive(Default)]
struct WaitingPolls {
    by_key: BTreeMap<PollKey, Poll>,
    /// One entry per poll.
    by_deadline: BTreeSet<(Instant, PollKey)>,
    next_number: u64,
    /// No ready job matches the polls with a lower number.
    first_unchecked: u64,
}

impl WaitingPolls {
    fn push(&mut self, poll: Poll) {
        let kind = if poll.jobs_max == 0 { PollKind::Peek } else { PollKind::Claim };
        let key = (kind, self.next_number);
        self.next_number += 1;
        self.by_deadline.insert((poll.deadline, key));
        self.by_key.insert(key, poll);
    }

    fn remove(&mut self, key: PollKey) -> Option<Poll> {
        let poll = self.by_key.remove(&key)?;
        self.by_deadline.remove(&(poll.deadline, key));
        Some(poll)
    }

    fn remove_abandoned(&mut self) {
        self.by_key.retain(|key, poll| {
            let is_abandoned = poll.responder.is_closed();
            if is_abandoned {
                self.by_deadline.remove(&(poll.deadline, *key));
            }
            !is_abandoned
        });
    }

    fn pop_expired(&mut self, now: Instant) -> Option<Poll> {
        let &(_, key) = self.by_deadline.first().filter(|(deadline, _)| *deadline <= now)?;
        self.remove(key)
    }

    /// Makes a poll time out no later than `deadline`.
    fn shorten(&mut self, key: PollKey, deadline: Instant) {
        if let Some(poll) = self.by_key.get_mut(&key) {
            self.by_deadline.remove(&(poll.deadline, key));
            poll.deadline = poll.deadline.min(deadline);
            self.by_deadline.insert((poll.deadline, key));
        }
    }

    /// The polls of this kind that a ready job may match. Oldest first.
    fn unchecked(&mut self, kind: PollKind) -> RangeMut<'_, PollKey, Poll> {
        self.by_key.range_mut((kind, self.first_unchecked)..(kind, u64::MAX))
    }

    /// Lets later rounds skip the polls that are waiting now, because no ready job matches them.
    fn mark_all_checked(&mut self) {
        self.first_unchecked = self.next_number;
    }

    /// Call this after any change that could make a job match a waiting poll.
    fn mark_all_unchecked(&mut self) {
        self.first_unchecked = 0;
    }
}

/// The partition that a matcher serves, and the matcher's dependencies.
struct PartitionContext {
    node: Arc<Node>,
    tracker: Arc<JobTracker>,
    group: GroupId,
    partition: Partition,
    queue: Queue,
    /// The partition's number within its queue.
    number: u8,
    /// See [`ClaimLimits::round_ms`].
    round_ms: u64,
}

struct Matcher {
    context: PartitionContext,
    ready: ReadyJobs,
    /// Covers [`MATCHER_BYTES`] and `ready`.
    memory: Permit,
    /// The row of a lane or delayed job at which the next turn starts loading.
    next_turn_key: Key,
    /// The earliest time for the next turn.
    next_turn_at: Instant,
    polls: WaitingPolls,
    /// Size of the jobs that the current round may still claim. The other jobs wait for a later one.
    round_bytes_left: u64,
    /// When to examine all polls again, because workers disconnect and reservations start and end
    /// without a message.
    next_full_round: Instant,
    /// The clock at the start of the current round.
    now_ms: InstantMs,
    /// Includes the current round's claims. Read only if the queue has limits.
    usage: ClaimUsage,
    /// How many peeks to wake next. Above 1 only if the last attempt woke some.
    peeks_to_wake: usize,
    /// The earliest time to wake them.
    next_peeks_at: Instant,
    /// Whether delivery may be paused. Each round checks until it is not. A shard becomes paused
    /// only at startup or when its slots change, which stops its matchers.
    is_shard_paused: bool,
}

/// Claims jobs from a partition that this node leads. A request with zero slots only peeks.
pub(crate) async fn claim(
    service: &Arc<Service>,
    session: &Session,
    queue: Queue,
    (group, number): (GroupId, u8),
    request: partition_request::Claim,
) -> Result<PartitionResponse, Problem> {
    let offer = WorkerOffer {
        worker: request.worker_id.parse()?,
        free: resources_from_proto("free", request.free)?,
        capacity: resources_from_proto("capacity", request.capacity)?,
        handlers: Handlers(request.handlers.into()),
    };
    let received_at = Instant::now();
    let (responder, receiver) = oneshot::channel();
    let deadline = received_at + Duration::from_millis(request.wait_ms).min(WAIT_SLICE);
    let poll = Poll {
        holder: session.caller.owner,
        request_id: claim_id(&request.request_id, queue.partition(number)),
        offer,
        lease_ms_max: Some(request.lease_ms_max).filter(|lease_ms| *lease_ms > 0),
        is_prefetch: request.prefetch,
        jobs_max: request.slots as usize,
        reports: held_reports::current(),
        received_at,
        deadline,
        responder,
    };
    let partition = queue.partition(number);
    {
        let mut matchers = service.tracker.matchers.lock();
        if matchers.get(&(group, partition)).is_none_or(mpsc::UnboundedSender::is_closed) {
            let budget = &service.node.budgets.ready_jobs;
            let memory = budget.try_acquire(memory_holder(partition), MATCHER_BYTES)?;
            // Subscribe to updates before the matcher loads its state, so that none is missed.
            let (sender, messages) = mpsc::unbounded_channel();
            matchers.insert((group, partition), sender);
            let node = service.node.clone();
            let tracker = service.tracker.clone();
            service.tracker.runtime.spawn(run(
                PartitionContext { node, tracker, group, partition, queue, number, round_ms: 0 },
                memory,
                messages,
            ));
        }
        let _ = matchers[&(group, partition)].send(Message::Poll(Box::new(poll)));
    }
    // If the matcher exits without responding, it has claimed no jobs for this poll.
    receiver.await.unwrap_or_else(|_| Err(service.node.router.not_leader(group)))
}

/// Returns or releases the leases of an earlier claim from a partition that this node leads.
pub(crate) async fn close_claim(
    service: &Arc<Service>,
    session: &Session,
    queue: Queue,
    (group, number): (GroupId, u8),
    request: partition_request::CloseClaim,
) -> Result<PartitionResponse, Problem> {
    let node = service.node.clone();
    let tracker = service.tracker.clone();
    let partition = queue.partition(number);
    let context = PartitionContext { node, tracker, group, partition, queue, number, round_ms: 0 };
    let request_id = claim_id(&request.request_id, partition);
    let reason = match request.reason() {
        Reason::Repeated => CloseReason::Repeated,
        Reason::Unanswered => CloseReason::Unanswered,
        Reason::Undelivered => CloseReason::Undelivered,
    };
    let reply = context.close_claim(session.caller.owner, request_id, reason).await?;
    context.build_response(reply, 0)
}

/// The ID of a poll's claim in one partition. It includes the partition, because several partitions
/// of a poll may be in the same shard.
fn claim_id(poll_id: &[u8], partition: Partition) -> IdempotencyHash {
    IdempotencyHash::of(&[poll_id, &codec::encode(Format::OLDEST, &partition)])
}

/// A namespace's memory is divided among its partitions, because clients share them.
fn memory_holder(partition: Partition) -> Holder {
    Holder { tenant: Tenant::Namespace(partition.namespace), client: partition.slot.0.into() }
}

async fn run(
    context: PartitionContext,
    memory: Permit,
    messages: mpsc::UnboundedReceiver<Message>,
) {
    let _panic_guard = context.node.cluster.groups().panic_guard("job matcher");
    let queue = context.queue.name.clone();
    if let Err(problem) = serve(context, memory, messages).await {
        tracing::debug!(%queue, error = problem.text, "job matcher stopped");
    }
}

async fn serve(
    context: PartitionContext,
    memory: Permit,
    mut messages: mpsc::UnboundedReceiver<Message>,
) -> Result<(), Problem> {
    let node = context.node.clone();
    let group = context.group;
    let started = Instant::now();
    node.check_still_owned(group, context.partition.slot)?;
    let mut settings_changes = context.tracker.registry_changes(context.partition.namespace);
    // Read the settings again before the first round, in case they changed before this point.
    settings_changes.mark_changed();
    // Random, so that matchers that each serve only one turn still reach all lanes.
    let first_turn = match random::new_rng().random() {
        true => Key::lane(group, context.partition, random::new_rng().random()).into(),
        false => table::DelayedJob::range(group).partition(context.partition).from,
    };
    let mut matcher = Matcher {
        context,
        ready: ReadyJobs::default(),
        memory,
        next_turn_key: first_turn,
        next_turn_at: started,
        polls: WaitingPolls::default(),
        round_bytes_left: 0,
        next_full_round: started,
        now_ms: 0,
        usage: ClaimUsage::default(),
        peeks_to_wake: 1,
        next_peeks_at: started,
        is_shard_paused: true,
    };
    blocking::in_place(|| matcher.load())?;
    let mut inbox = Vec::new();
    let mut last_poll = started;
    while last_poll.elapsed() < IDLE_TIMEOUT {
        tokio::select! {
            biased;
            _ = settings_changes.changed() => matcher.read_settings()?,
            _ = messages.recv_many(&mut inbox, usize::MAX) => {}
            () = tokio::time::sleep_until(matcher.next_round_at()) => {}
        }
        // A round must know every applied change, or a job could overtake an earlier one.
        inbox.extend(std::iter::from_fn(|| messages.try_recv().ok()));
        for message in inbox.drain(..) {
            match message {
                Message::Update(update) => {
                    matcher.ready.apply_update(update, &matcher.context)?;
                    matcher.polls.mark_all_unchecked();
                }
                Message::Poll(poll) => {
                    last_poll = poll.received_at;
                    matcher.polls.push(*poll);
                }
                Message::Wake => matcher.polls.mark_all_unchecked(),
            }
        }
        if messages.is_closed() || !node.router.may_serve(group, Access::Read) {
            break;
        }
        inbox.shrink_to(INBOX_CAPACITY);
        let available_bytes = matcher.charge_memory();
        if matcher.polls.by_key.is_empty() {
            // Exit early if the namespace's other partitions could not start a matcher. A new
            // matcher has not received its first poll yet.
            if available_bytes < MATCHER_BYTES && messages.is_empty() {
                break;
            }
        } else if !settings_changes.has_changed().unwrap_or(false) {
            matcher.run_round().await?;
        }
        matcher.continue_scan()?;
    }
    Ok(())
}

impl Matcher {
    /// Charges the memory that is in use, and sets the limit for the lanes. Returns how much more
    /// the partition may use.
    fn charge_memory(&mut self) -> usize {
        let PartitionContext { node, partition, .. } = &self.context;
        self.memory.resize(MATCHER_BYTES + self.ready.bytes());
        let available = node.budgets.ready_jobs.available(memory_holder(*partition));
        // Leave an eighth free. The limit then falls below the usage when others need memory.
        self.ready.bytes_max = (self.ready.bytes() + available) / 8 * 7;
        available
    }

    /// Loads as many lanes with due jobs as fit, starting where the previous load stopped.
    fn load(&mut self) -> Result<(), StoreError> {
        let started = Instant::now();
        let first = self.next_turn_key.clone();
        let now_ms = self.context.node.clock.now_ms();
        self.ready = ReadyJobs::default();
        self.ready.next_delayed_ms = self.context.next_delayed_ms(now_ms)?;
        self.polls.mark_all_unchecked();
        let PartitionContext { group, partition, .. } = self.context;
        let lanes = table::Lane::range(group).partition(partition);
        let delayed = table::DelayedJob::range(group).partition(partition).below(now_ms + 1);
        let lane = |key: table::Lane, row: LaneRow| {
            (Key::lane(group, partition, key.lane).into(), key.lane, row.spec)
        };
        // Load from `first` to the end, then wrap around. Stop at the first lane that does not fit.
        let _ = self.load_lanes(&mut lanes.clone().start_at(first.clone()), usize::MAX, lane)?
            && self.load_delayed(delayed.clone().start_at(first.clone()))?
            && self.load_lanes(&mut lanes.end_before(first.clone()), usize::MAX, lane)?
            && self.load_delayed(delayed.end_before(first))?;
        self.charge_memory();
        self.next_turn_at = started + ROUND_INTERVAL_MAX.max(started.elapsed() * TURN_FACTOR);
        Ok(())
    }

    /// Loads the lanes of the first jobs in `range`, and leaves the others to
    /// [`Self::continue_scan`]. Returns false if a lane does not fit.
    fn load_delayed(&mut self, mut range: KeyRange<table::DelayedJob>) -> Result<bool, StoreError> {
        let fits = self.load_delayed_batch(&mut range)?;
        self.ready.unscanned.extend((fits && !range.is_empty()).then_some(range));
        Ok(fits)
    }

    fn load_delayed_batch(
        &mut self,
        range: &mut KeyRange<table::DelayedJob>,
    ) -> Result<bool, StoreError> {
        let PartitionContext { group, partition, .. } = self.context;
        self.load_lanes(range, DELAYED_READS_MAX, |key, row: DelayedRow| {
            (Key::delayed_job(group, partition, key.position).into(), row.lane, row.spec)
        })
    }

    /// Loads the lanes of the next jobs in [`ReadyJobs::unscanned`].
    fn continue_scan(&mut self) -> Result<(), StoreError> {
        let Some(mut range) = self.ready.unscanned.pop_front() else { return Ok(()) };
        if !blocking::in_place(|| self.load_delayed_batch(&mut range))? {
            // The next turn continues from here.
            self.ready.unscanned.clear();
        } else if !range.is_empty() {
            self.ready.unscanned.push_front(range);
        }
        self.polls.mark_all_unchecked();
        Ok(())
    }

    /// Removes rows from `range`, and loads the lane that each names. Returns false if one does not
    /// fit.
    fn load_lanes<K: StateRow>(
        &mut self,
        range: &mut KeyRange<K>,
        reads_max: usize,
        lane_of: impl Fn(K, K::Value) -> (Key, Hash, LaneSpec),
    ) -> Result<bool, StoreError> {
        for _ in 0..reads_max {
            if range.is_empty() {
                break;
            }
            self.charge_memory();
            for (key, row) in range.scan(&self.context.node.store, LANES_PER_READ)? {
                let (key, lane, spec) = lane_of(key, row);
                if !self.ready.load_lane(lane, spec, &self.context)? {
                    self.next_turn_key = key;
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Adds the delayed jobs that have become due, and finds out when the next one will.
    fn add_delayed(&mut self) -> Result<(), StoreError> {
        let PartitionContext { group, partition, .. } = self.context;
        let delayed = table::DelayedJob::range(group).partition(partition);
        let mut due = delayed.at_least(self.ready.next_delayed_ms).below(self.now_ms + 1);
        // Returns the last job's position, if more may follow.
        let mut add_page = |matcher: &mut Self| {
            let mut last = None;
            for (key, row) in due.scan(&matcher.context.node.store, LANES_PER_READ)? {
                matcher.ready.add_delayed(key.position, row, &matcher.context)?;
                last = Some(key.position);
            }
            matcher.charge_memory();
            Ok::<_, StoreError>(last.filter(|_| !due.is_empty()))
        };
        let mut last = add_page(self)?;
        let mut reads = 1;
        while last.is_some() && reads < DELAYED_READS_MAX {
            last = blocking::in_place(|| add_page(self))?;
            reads += 1;
        }
        if let Some(last) = last {
            blocking::in_place(|| self.ready.defer_delayed(due, last, &self.context))?;
        }
        self.ready.next_delayed_ms = self.context.next_delayed_ms(self.now_ms)?;
        Ok(())
    }

    fn read_settings(&mut self) -> Result<(), Problem> {
        let PartitionContext { node, queue, .. } = &mut self.context;
        *queue = Queue::existing(node, queue.namespace, &queue.name)?;
        self.polls.mark_all_unchecked();
        Ok(())
    }

    /// Why the partition's limits allow no claim now, if they do not.
    fn blocking_limit(&self) -> Option<Block> {
        self.context.partition_limits().block(&self.usage, self.now_ms)
    }

    fn may_claim(&self) -> bool {
        self.ready.has_ready_jobs()
            && !self.is_shard_paused
            && self.blocking_limit().is_none()
            && !self.context.node.suspensions().contains(self.context.partition.namespace)
    }

    fn is_waking_peeks(&self) -> bool {
        self.peeks_to_wake > 1
    }

    fn next_round_at(&self) -> Instant {
        let now = Instant::now();
        if !self.ready.unscanned.is_empty() {
            return now;
        }
        let Some(&(first_deadline, _)) = self.polls.by_deadline.first() else {
            return now + ROUND_INTERVAL_MAX;
        };
        let unblocked_ms =
            self.blocking_limit().and_then(Block::until_ms).unwrap_or(InstantMs::MAX);
        let wake_ms = self.ready.next_wake_ms().min(unblocked_ms);
        let wake_at = now + self.context.node.clock.until(wake_ms).min(ROUND_INTERVAL_MAX);
        let wake_peeks_at = if self.is_waking_peeks() { self.next_peeks_at } else { wake_at };
        first_deadline.min(self.next_full_round).min(wake_at).min(wake_peeks_at)
    }

    /// Brings the ready jobs, the polls and the usage up to date, and sets `now_ms`.
    fn prepare_round(&mut self) -> Result<(), Problem> {
        if self.is_shard_paused {
            self.is_shard_paused = self.context.node.is_shard_paused(self.context.group)?;
        }
        let is_turn_over = self.ready.lane_count() == 0 || self.next_turn_at <= Instant::now();
        if self.ready.needs_reload() && is_turn_over && self.ready.unscanned.is_empty() {
            blocking::in_place(|| self.load())?;
        }
        let now = Instant::now();
        let now_ms = self.context.node.clock.now_ms();
        self.now_ms = now_ms;
        if self.next_full_round <= now {
            self.next_full_round = now + ROUND_INTERVAL_MAX;
            self.polls.remove_abandoned();
            self.polls.mark_all_unchecked();
        } else if self.ready.next_wake_ms() <= now_ms {
            self.polls.mark_all_unchecked();
        }
        if self.ready.next_delayed_ms <= now_ms {
            self.add_delayed()?;
        }
        let PartitionContext { ref node, group, partition, ref queue, .. } = self.context;
        self.ready.begin_round(now_ms, self.context.key_limits());
        if queue.settings.concurrency > 0 || queue.settings.rate_limit > 0 {
            let row = Key::partition(group, partition).read(&node.store)?;
            self.usage = row.map(|row| row.usage()).unwrap_or_default();
        }
        Ok(())
    }

    async fn run_round(&mut self) -> Result<(), Problem> {
        self.prepare_round()?;
        let responses = self.context.node.budgets.responses.clone();
        let holder = memory_holder(self.context.partition);
        let available = responses.available(holder);
        let largest_job = available.min(self.context.node.config.frame_bytes_max);
        let round_bytes = (available / ROUND_BYTES_DIVISOR).max(largest_job).max(ROUND_BYTES_MIN);
        self.round_bytes_left = round_bytes as u64;
        let assignments = if self.ready.lane_count() > BLOCKING_LANES_THRESHOLD {
            blocking::in_place(|| self.choose())?
        } else {
            self.choose()?
        };
        if assignments.is_empty() {
            return Ok(());
        }
        let claimed_bytes = round_bytes - self.round_bytes_left as usize;
        let _responses_permit = responses.charge(holder, claimed_bytes);
        let claims = assignments.into_iter().map(|(poll, jobs)| {
            let reserved = self.ready.is_reserved(&poll.offer.worker);
            self.context.claim(poll, jobs, reserved)
        });
        let outcomes = join_all(claims).await;
        let round_ms =
            self.context.node.clock.now_ms().saturating_sub(self.now_ms).min(ROUND_MS_MAX);
        // Track the recent peak, which decays by a quarter in each round.
        self.context.round_ms = round_ms.max(self.context.round_ms * 3 / 4);
        outcomes.into_iter().collect()
    }

    /// Assigns jobs to polls and returns the assignments. Polls that got no job and have timed out
    /// receive an empty response.
    fn choose(&mut self) -> Result<Vec<(Poll, Vec<LanePosition>)>, StoreError> {
        // An error drops the polls, but it also stops the matcher.
        let now = Instant::now();
        let mut polls = std::mem::take(&mut self.polls);
        // Workers often have identical resources. If no job fits one of them, the search is skipped
        // for the others.
        let mut unmatched_offers = HashSet::new();
        let mut chosen = Vec::new();
        for (key, poll) in polls.unchecked(PollKind::Claim) {
            if !self.may_claim() {
                break;
            }
            let jobs = self.jobs_for(poll, &mut unmatched_offers)?;
            if !jobs.is_empty() {
                chosen.push((*key, jobs));
            }
        }
        let mut assignments: Vec<_> =
            chosen.into_iter().filter_map(|(key, jobs)| Some((polls.remove(key)?, jobs))).collect();
        self.wake_peeks(&mut polls, now, &mut unmatched_offers)?;
        self.shorten_reserved_polls(&mut polls, now);
        while let Some(mut poll) = polls.pop_expired(now) {
            let jobs = self.jobs_after_reports(&mut poll, &polls)?;
            if !jobs.is_empty() {
                assignments.push((poll, jobs));
                continue;
            }
            let reserved = self.ready.is_reserved(&poll.offer.worker);
            let _ = poll.responder.send(Ok(PartitionResponse { reserved, ..Default::default() }));
        }
        let matches_none = self.may_claim() && assignments.is_empty() && !self.is_waking_peeks();
        if matches_none {
            polls.mark_all_checked();
        } else {
            polls.mark_all_unchecked();
        }
        self.polls = polls;
        Ok(assignments)
    }

    /// Limits the polls of a worker that a large job has reserved to [`RESERVED_WAIT`].
    fn shorten_reserved_polls(&self, polls: &mut WaitingPolls, now: Instant) {
        let Some(worker) = self.ready.reserved_worker() else { return };
        for kind in [PollKind::Claim, PollKind::Peek] {
            let reserved = polls.unchecked(kind).filter(|(_, poll)| poll.offer.worker == *worker);
            let keys: Vec<PollKey> = reserved.map(|(key, _)| *key).collect();
            for key in keys {
                polls.shorten(key, now + RESERVED_WAIT);
            }
        }
    }

    /// Whether a job is available for `poll`, and its worker is still waiting.
    fn has_job_for(
        &mut self,
        poll: &Poll,
        unmatched_offers: &mut UnmatchedOffers,
    ) -> Result<bool, StoreError> {
        if poll.responder.is_closed() {
            return Ok(false);
        }
        let offer = &poll.offer;
        let resources = (offer.free.clone(), offer.capacity.clone(), offer.handlers.clone());
        if unmatched_offers.contains(&resources) && !self.ready.is_reserved(&offer.worker) {
            return Ok(false);
        }
        let is_found = self.ready.find(offer, &self.context)?.is_some();
        if !is_found && !self.ready.is_reserved(&offer.worker) {
            unmatched_offers.insert(resources);
        }
        Ok(is_found)
    }

    /// Chooses the jobs for `poll` and removes them from `self.ready`.
    fn jobs_for(
        &mut self,
        poll: &mut Poll,
        unmatched_offers: &mut UnmatchedOffers,
    ) -> Result<Vec<LanePosition>, StoreError> {
        let mut jobs = Vec::new();
        if !self.has_job_for(poll, unmatched_offers)? {
            return Ok(jobs);
        }
        // The worker may have been drained or declared dead while its poll was waiting.
        let worker = workers::read_worker(
            &self.context.node.store,
            self.context.partition.namespace,
            &poll.offer.worker,
        )?;
        if workers::state(worker.as_ref()) != worker::State::Active {
            return Ok(jobs);
        }
        let mut poll_bytes_left = page_bytes(&self.context.node) as u64;
        while jobs.len() < poll.jobs_max && self.may_claim() {
            let offer = &mut poll.offer;
            let found = self.ready.find(offer, &self.context)?;
            // The first job may exceed the size limit of a response, or it could never be claimed.
            let Some((head, bytes)) =
                found.filter(|(_, bytes)| jobs.is_empty() || *bytes <= poll_bytes_left)
            else {
                break;
            };
            let Some(round_bytes_left) = self.round_bytes_left.checked_sub(bytes) else { break };
            self.round_bytes_left = round_bytes_left;
            self.ready.take(head, offer, &self.context)?;
            self.context.partition_limits().count_claim(&mut self.usage.rate, self.now_ms);
            self.usage.running += 1;
            poll_bytes_left = poll_bytes_left.saturating_sub(bytes);
            jobs.push(head.0);
        }
        Ok(jobs)
    }

    /// Chooses jobs that can start only because the poll's reports complete other jobs. Chooses
    /// none while another worker is waiting, which would otherwise never get its turn.
    fn jobs_after_reports(
        &mut self,
        poll: &mut Poll,
        waiting: &WaitingPolls,
    ) -> Result<Vec<LanePosition>, StoreError> {
        let Some(reports) = &poll.reports else { return Ok(Vec::new()) };
        let is_rival =
            |other: &Poll| other.reports.is_none() && other.offer.worker != poll.offer.worker;
        if self.ready.lane_count() == 0 || waiting.by_key.values().any(is_rival) {
            return Ok(Vec::new());
        }
        for lease in reports.completed() {
            if let Some(job) =
                Key::job(self.context.group, lease.id).read(&self.context.node.store)?
                && job.partition == self.context.partition
                && job.running().is_some_and(|attempt| attempt.token == lease.token)
            {
                self.usage.running = self.usage.running.saturating_sub(1);
                self.ready.assume_completed(job.flow(), &self.context)?;
            }
        }
        self.jobs_for(poll, &mut HashSet::new())
    }

    /// Wakes the next batch of peeks for which a job is available, if that batch is due.
    fn wake_peeks(
        &mut self,
        polls: &mut WaitingPolls,
        now: Instant,
        unmatched_offers: &mut UnmatchedOffers,
    ) -> Result<(), StoreError> {
        let mut woken = Vec::new();
        if self.may_claim() && self.next_peeks_at > now {
            return Ok(());
        }
        // Wake the newest peeks first, because they are the least likely to have been abandoned.
        for (key, poll) in polls.unchecked(PollKind::Peek).rev() {
            if woken.len() == self.peeks_to_wake || !self.may_claim() {
                break;
            }
            if self.has_job_for(poll, unmatched_offers)? {
                woken.push(*key);
            }
        }
        // A peek is woken by making it time out.
        for key in &woken {
            polls.shorten(*key, now);
        }
        (self.peeks_to_wake, self.next_peeks_at) =
            if woken.is_empty() { (1, now) } else { (woken.len() * 2, now + PEEK_WAKE_DELAY) };
        Ok(())
    }
}

/// The free resources, capacity and handlers of the offers that match no job in the current round.
type UnmatchedOffers = HashSet<(Resources, Resources, Handlers)>;

impl PartitionContext {
    fn partition_limits(&self) -> ClaimLimits {
        ClaimLimits { round_ms: self.round_ms, ..self.queue.settings.partition_limits(self.number) }
    }

    fn key_limits(&self) -> ClaimLimits {
        ClaimLimits { round_ms: self.round_ms, ..self.queue.settings.key_limits() }
    }

    /// A lower bound on the due times of the delayed jobs that are not due at `now_ms`.
    fn next_delayed_ms(&self, now_ms: InstantMs) -> Result<InstantMs, StoreError> {
        let until_ms = now_ms + DELAYED_LOOK_AHEAD_MS;
        let delayed = table::DelayedJob::range(self.group).partition(self.partition);
        let next = delayed.at_least(now_ms + 1).below(until_ms).first(&self.node.store)?;
        Ok(next.map_or(until_ms, |(key, _)| key.position.due_ms))
    }

    /// Claims jobs and responds to the poll. After an error, the matcher must exit, because it no
    /// longer knows which of these jobs are still waiting.
    async fn claim(
        &self,
        poll: Poll,
        jobs: Vec<LanePosition>,
        reserved: bool,
    ) -> Result<(), Problem> {
        let response = self.acquire_leases(&poll, jobs).await;
        let outcome = response.as_ref().map(drop).map_err(Problem::clone);
        let response = response.map(|response| PartitionResponse { reserved, ..response });
        if let Err(Ok(undelivered)) = poll.responder.send(response)
            && !undelivered.leases.is_empty()
        {
            // If this fails, the leases expire.
            let _ = self.close_claim(poll.holder, poll.request_id, CloseReason::Undelivered).await;
        }
        outcome
    }

    async fn acquire_leases(
        &self,
        poll: &Poll,
        jobs: Vec<LanePosition>,
    ) -> Result<PartitionResponse, Problem> {
        let Self { node, group, partition, queue, .. } = self;
        // The worker measures `valid_for_ms` from when it sent the poll, so `valid_for_ms` is the
        // lease duration plus the time that the poll has already waited. The lease starts at the
        // leader timestamp of the claim. That timestamp is taken after this point, but it is
        // rounded down to a millisecond, so 1 ms is subtracted to be safe.
        let waited_ms = millis(poll.received_at.elapsed());
        let claim = ClaimJobs {
            partition: *partition,
            holder: poll.holder,
            worker: poll.offer.worker.clone(),
            lease_ms_max: poll.lease_ms_max.filter(|_| !queue.settings.waits_for_dead_workers),
            partition_limits: self.partition_limits(),
            key_limits: self.key_limits(),
            jobs: jobs.iter().map(|position| position.id).collect(),
            numbers: jobs.iter().map(|position| position.number).collect(),
            request_id: Some(poll.request_id),
            is_prefetch: poll.is_prefetch,
        };
        let reply = Box::pin(propose_and_wait(node, *group, JobRequest::Claim(claim)));
        self.build_response(HELD_REPORTS.scope(poll.reports.clone(), reply).await?, waited_ms)
    }

    /// Builds the leases for a claim's reply. `waited_ms` is how long the request had waited before
    /// the claim was proposed.
    fn build_response(
        &self,
        reply: JobReply,
        waited_ms: u64,
    ) -> Result<PartitionResponse, Problem> {
        let Self { node, group, queue, number, .. } = self;
        let (mut claimed, is_closed) = match reply {
            JobReply::Claimed(claimed) => {
                claimed.iter().for_each(|(id, job)| events::report_state_change(node, *id, job));
                (claimed, false)
            }
            JobReply::Closed(claimed) => (claimed, true),
            other => unreachable!("unexpected reply to a claim: {other:?}"),
        };
        claimed.retain(|(_, job)| job.state == JobState::Running);
        // A client could change a job's payload until now.
        let inputs = read::read_inputs(node, *group, claimed.iter().map(|(id, _)| *id))?;
        let mut leases = Vec::with_capacity(claimed.len());
        for ((id, mut job), input) in claimed.into_iter().zip(inputs) {
            // Without an input, the job's slot has moved away. The lease then expires.
            let Some(input) = input else { continue };
            spans::start_attempt(node, id, &mut job, &queue.name);
            let steps = super::steps::leased_steps(node, *group, id, &job)?;
            let mut linger_ms = job.steps.as_ref().map_or(0, |steps| steps.linger_ms);
            if job.spec.timeout_ms > 0 {
                // The attempt must not time out while it waits.
                linger_ms = linger_ms.min(job.spec.timeout_ms / 2);
            }
            // A retry of the job can reopen a failure, and so change the handler's path.
            let replays = node.config.testing.replays_steps
                && job.steps.as_ref().is_none_or(|steps| steps.replays == 0);
            let confirm_start = must_confirm_start(&job);
            let full_lease_ms = job.spec.lease_ms;
            let job = proto::Job {
                input: Some(input),
                ..job_to_proto(id, job, &queue.name, *number, node.clock.now_ms())
            };
            let lease_ms = if Fault::HideShortLease.is_on() { full_lease_ms } else { job.lease_ms };
            leases.push(proto::Lease {
                token: job.attempts[0].token.clone(),
                valid_for_ms: waited_ms + lease_ms - 1,
                job: Some(job),
                steps,
                linger_ms,
                replays,
                confirm_start,
            });
        }
        Ok(PartitionResponse { leases, is_closed, ..Default::default() })
    }

    async fn close_claim(
        &self,
        holder: Owner,
        request_id: IdempotencyHash,
        reason: CloseReason,
    ) -> Result<JobReply, Problem> {
        let close = CloseClaim { partition: self.partition, holder, request_id, reason };
        propose_and_wait(&self.node, self.group, JobRequest::CloseClaim(close)).await
    }
}

impl PartitionStore for PartitionContext {
    fn lane(&self, lane: Hash) -> Result<Option<LaneRow>, StoreError> {
        Key::lane(self.group, self.partition, lane).read(&self.node.store)
    }

    fn waiting(
        &self,
        lane: Hash,
        from: LanePosition,
        limit: usize,
    ) -> Result<Vec<(LanePosition, WaitingRow)>, StoreError> {
        let range = table::WaitingJob::range(self.group).partition(self.partition).lane(lane);
        let from = Key::waiting_job(self.group, self.partition, lane, from);
        let rows = range.start_at(from).scan(&self.node.store, limit)?;
        let mut now_ms = self.node.clock.now_ms();
        // Omitting a job ends the lane, so only delayed jobs may follow it. That holds for the jobs
        // due after the shard's time, which can be ahead of this node's clock.
        if rows.last().is_some_and(|(key, _)| key.position.due_ms > now_ms)
            && let Some(meta) = Key::shard_meta(self.group).read(&self.node.store)?
        {
            now_ms = now_ms.max(meta.now_ms);
        }
        let jobs = rows.into_iter().map(|(key, job)| (key.position, job));
        Ok(jobs.filter(|(position, job)| !job.is_delayed || position.due_ms <= now_ms).collect())
    }

    fn concurrency_key(&self, key: Hash) -> Result<ConcurrencyKeyRow, StoreError> {
        let row = Key::concurrency_key(self.group, self.partition, key).read(&self.node.store)?;
        Ok(row.unwrap_or_default())
    }

    fn has_order_holder(&self, flow: Flow) -> Result<bool, StoreError> {
        let key = Key::order_holder(self.group, self.partition, flow.order_id());
        Ok(key.read(&self.node.store)?.is_some())
    }
}
