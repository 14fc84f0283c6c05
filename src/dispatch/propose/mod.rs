//! The proposer: assigns timestamps and IDs to requests, batches them into Raft log entries, and
//! returns the replies.
//!
//! Each Raft group has one Tokio task. It collects the proposals that arrived while the previous
//! entry was in flight, and writes them as one entry. This is group commit: batches grow with the
//! load. If the nodes are far apart, several entries are in flight (see [`pipeline`]). Proposals
//! become commands only here, because timestamps and IDs must come from the leader and must be
//! fixed before they enter the log.
//!
//! The proposer limits the memory of each tenant's queued proposals (see [`admission`]) and the
//! expected queueing delay (see [`backpressure`]). When one of these limits is reached, *new work*
//! (such as a create request) is rejected, while *existing work* (such as a cancellation) waits for
//! capacity. An entry is limited in size too. Proposals that do not fit wait for a later entry, and
//! tenants take turns (see [`message`]).
//!
//! A failed request may still have been stored if the error is [`ProposeError::Unknown`], or if it
//! is [`ProposeError::Stopping`] and the request was already queued. After any other error it was
//! not stored.

mod admission;
pub mod backpressure;
pub mod barrier;
pub(crate) mod batch_builder;
pub mod calendar;
pub mod limiter;
mod message;
mod pipeline;
pub mod planner;
pub mod slots;
#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use admission::Admission;
use admission::Queue;
use backpressure::{Backpressure, Exemptions, OverloadReason, QueueLoad};
pub use batch_builder::shard_share;
use batch_builder::{BatchBuilder, Entry};
use boomerang_base::budget::{Budget, Holder};
use boomerang_base::clock::Clock;
use boomerang_base::opaque::Opaque;
use boomerang_base::random;
use boomerang_core::locks::Mutex;
use boomerang_core::{
    AccessScope, ClientId, DeadLetterId, Due, GroupId, Headers, IdempotencyHash, InstantMs, ItemId,
    Outcome, Owner, Policy, Recurrence, SHARDS_MAX, Tags,
};
use boomerang_faults::Fault;
use boomerang_raft::types::{Command, leader_of};
use boomerang_raft::{Group, Groups, LEASE_MIN};
use boomerang_schema::rows::RequestHash;
use boomerang_shard::{
    AdminAction, CHILD_TASKS_MAX, Change, DispatchStatus, MapPhase, MigrationPhase, NewSchedule,
    NewTimetable, OnKeyConflict, Plan, Reply, Request, SenderSequence, Settle,
};
use boomerang_store::Store;
use bytes::Bytes;
use calendar::Calendar;
use futures::FutureExt;
use futures::future::BoxFuture;
use limiter::WorkLimiter;
use message::{Message, MessageQueue};
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::rt::WatchReceiver as _;
use pipeline::{Pipeline, Round};
use slots::SlotOwners;
use tokio::runtime::Handle;
use tokio::sync::{RwLock, RwLockReadGuard, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How far ahead of the current time the dispatch watermark is set. The leader dispatches only
/// tasks that are due at or before the committed watermark.
///
/// After a failover, the new leader must assume that all those tasks were sent, so cancelling one
/// returns "too late". A lower value affects fewer tasks, but the watermark must then be raised
/// more often, which costs log entries on an otherwise idle shard.
pub const WATERMARK_AHEAD_MS: u64 = 1_000;

/// Estimated memory of a queued proposal and its reply callback, excluding its payload.
pub const PROPOSAL_BYTES: usize = 1024;
const REQUESTS_PER_ENTRY_MAX: usize = 1_024;
const BYTES_PER_ENTRY_MAX: usize = 1024 * 1024;
/// How long to wait for an entry to be applied. After a timeout the outcome is unknown, because the
/// entry may still be applied later.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a proposer that waits for its entry checks whether it should give up.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Estimated size of one backfilled occurrence.
const BACKFILLED_BYTES: usize = 256;
/// Estimated size of a request in the Raft log, excluding its payload.
const REQUEST_BYTES: usize = 64;
/// Retry delay when disk space is low. Clients retry automatically only if the delay is short. This
/// delay is deliberately too long for that, because an operator has to free space first.
const FULL_DISK_RETRY_MS: u64 = 5_000;
/// Retry delay after a full entry, which is about the time that it takes to store one.
const FULL_ENTRY_RETRY: Duration = Duration::from_millis(50);
/// Retry delay when a proposal cannot be queued.
const FULL_QUEUE_RETRY: Duration = Duration::from_millis(250);
/// Length of a turn in [`ShardRotation`], during which one shard receives all new tasks. It spans
/// several commits of a busy shard, so that tasks accumulate for that shard's next entry. Only the
/// first entry of a turn is small, because no tasks have accumulated for it yet.
const TURN_DURATION: Duration = Duration::from_millis(50);
/// Maximum number of tasks per turn. A turn that reaches it ends early. That keeps entries from
/// growing much larger than this, and lets the next shard start while the previous one is still
/// committing.
const TURN_TASKS_MAX: usize = 512;

/// Why a proposal did not get a reply from the state machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this node does not lead the shard")]
    NotLeader { group: GroupId },
    #[error("{reason}")]
    Overloaded { reason: String, retry_after_ms: u64 },
    #[error("the commit was not confirmed; the request may have been stored")]
    Unknown,
    #[error("the node is stopping; the request may have been stored")]
    Stopping,
    #[error(
        "the request uses a feature that the cluster's storage format ({0}) does not support; \
         upgrade all nodes, then run `boomtool cluster upgrade`"
    )]
    UpgradeRequired(u8),
    #[error("the namespace, or one of these labels, is being erased; nothing was stored")]
    Erasing,
}

impl ProposeError {
    /// The error for [`Reply::EntryFull`].
    pub fn entry_full() -> Self {
        let reason = "too many requests for large jobs at once; the request was not executed";
        overloaded(reason.into(), FULL_ENTRY_RETRY)
    }
}

pub type ReplyCallback = Box<dyn FnOnce(Result<Reply, ProposeError>) + Send>;

/// A request to a Raft group, before the leader has added timestamps, IDs and dispatch status.
pub enum Proposal {
    Create {
        owner: Owner,
        /// The owner's client name.
        client: ClientId,
        policy: Arc<Policy>,
        /// A relative delay is measured from the leader's time.
        due: Due,
        recurrence: Option<Recurrence>,
        tags: Option<Tags>,
        /// The idempotency key, its TTL in milliseconds, and the hash of the request.
        idempotency: Option<(IdempotencyHash, u64, RequestHash)>,
        sequence: Option<SenderSequence>,
        payload: Bytes,
        headers: Option<Box<Headers>>,
        schedule: Option<NewSchedule>,
        timetable: Option<Box<NewTimetable>>,
        expires_after_ms: u64,
        /// The client's quota is used up, so only a duplicate of an earlier create request
        /// succeeds.
        over_quota: bool,
        /// Applies if `tags` has a key.
        on_conflict: OnKeyConflict,
    },
    Cancel {
        id: ItemId,
        access_scope: AccessScope,
        by: Option<ClientId>,
    },
    Edit {
        id: ItemId,
        access_scope: AccessScope,
        version: Option<u64>,
        due: Option<Due>,
        /// The new field values. The leader overwrites `change.due_ms` with the time from `due`.
        change: Change,
    },
    /// Pauses or resumes a task.
    Pause {
        id: ItemId,
        access_scope: AccessScope,
        paused: bool,
        note: Option<Box<str>>,
        plan: Option<Box<Plan>>,
    },
    /// Delivers a task immediately.
    Trigger {
        id: ItemId,
        access_scope: AccessScope,
        /// The idempotency key and its TTL in milliseconds.
        idempotency: Option<(IdempotencyHash, u64)>,
    },
    /// Delivers again the occurrences that were due in this time range (inclusive).
    Backfill {
        id: ItemId,
        access_scope: AccessScope,
        from_ms: InstantMs,
        until_ms: InstantMs,
        timetable: Option<Box<NewTimetable>>,
    },
    /// Turns an occurrence into a child task, so that the next occurrence does not wait for it.
    Detach {
        id: ItemId,
        occurrence: u64,
        plan: Option<Box<Plan>>,
    },
    Replay {
        dead_letter_id: DeadLetterId,
        access_scope: AccessScope,
        /// Approximate size of the payload that each replica loads to apply the replay. The request
        /// itself only refers to the payload.
        payload_bytes: usize,
        /// Delivered in place of the stored payload.
        edited_payload: Option<Bytes>,
        /// See [`boomerang_shard::Replay::is_retry`].
        is_retry: bool,
    },
    Settle(Settle),
    /// A request that is logged as given, without timestamps or IDs from the leader.
    Plain(Request),
    /// Raises the dispatch watermark to at least this time.
    RaiseWatermark(InstantMs),
}

impl Proposal {
    /// Estimated size of the request in bytes, in addition to the fixed [`REQUEST_BYTES`].
    pub fn payload_bytes(&self) -> usize {
        let plan = match self {
            Proposal::Settle(Settle { plan, .. })
            | Proposal::Pause { plan, .. }
            | Proposal::Detach { plan, .. } => plan,
            Proposal::Plain(Request::CatchUp(catch_up)) => &catch_up.plan,
            _ => &None,
        };
        let data = match self {
            Proposal::Create { payload, tags, headers, policy, timetable, .. } => {
                let metadata = tags.as_ref().map_or(0, Tags::bytes)
                    + headers.as_ref().map_or(0, |headers| headers.bytes());
                // Count the policy only if it belongs to this task alone. A session's policy is
                // shared by many tasks, and is stored only once per entry.
                let policy = if Arc::strong_count(policy) == 1 { policy.bytes() } else { 0 };
                payload.len()
                    + metadata
                    + policy
                    + timetable.as_deref().map_or(0, NewTimetable::bytes)
            }
            Proposal::Edit { change: Change { payload: Some(payload), .. }, .. } => payload.len(),
            Proposal::Plain(Request::Job(request)) => request.bytes(),
            Proposal::Plain(Request::EndRequest(.., Some(response))) => response.len(),
            Proposal::Plain(Request::Wait(request)) => size_of_val(request.tasks()),
            Proposal::Pause { note: Some(note), .. } => note.len(),
            Proposal::Plain(Request::Administer(administer)) => match &administer.action {
                AdminAction::Calendar(change) => change.bytes(),
                _ => 0,
            },
            Proposal::Plain(Request::Run(request)) => request.bytes(),
            Proposal::Settle(Settle {
                outcome: Outcome::AcknowledgedWithOutput(output), ..
            }) => output.len(),
            Proposal::Settle(Settle { outcome: Outcome::Failed(failure), .. }) => failure.bytes(),
            Proposal::Plain(Request::Notify(notification, output)) => {
                output.len() + notification.failure.as_ref().map_or(0, |failure| failure.bytes())
            }
            Proposal::Replay { payload_bytes, .. } => *payload_bytes,
            // Any dead letter could be a job. This size limits the jobs that one entry deletes.
            Proposal::Plain(Request::Purge(_)) => {
                BYTES_PER_ENTRY_MAX / crate::dead_letters::REMOVED_JOBS_MAX
            }
            // It rewrites a page of rows, and so gets an entry of its own.
            Proposal::Plain(Request::Reseal(_)) => BYTES_PER_ENTRY_MAX,
            // It deletes a page of items, so an entry has at most one.
            Proposal::Plain(Request::Erase(_)) => BYTES_PER_ENTRY_MAX / 2,
            // The IDs of the child tasks, plus the data needed to create them.
            Proposal::Backfill { timetable, .. } => {
                CHILD_TASKS_MAX * BACKFILLED_BYTES
                    + timetable.as_deref().map_or(0, NewTimetable::bytes)
            }
            _ => 0,
        };
        data + plan.as_deref().map_or(0, size_of_val)
    }

    /// Whether this is new work, which may be rejected under load.
    fn is_new_work(&self) -> bool {
        match self {
            Proposal::Create { .. }
            | Proposal::Edit { .. }
            | Proposal::Replay { .. }
            | Proposal::Trigger { .. }
            | Proposal::Backfill { .. } => true,
            Proposal::Cancel { .. }
            | Proposal::Pause { .. }
            | Proposal::Detach { .. }
            | Proposal::Settle(_)
            | Proposal::RaiseWatermark(_) => false,
            Proposal::Plain(Request::Run(request)) => request.is_new_work(),
            Proposal::Plain(Request::Job(request)) => request.is_new_work(),
            // Maintenance and administration.
            Proposal::Plain(_) => false,
        }
    }

    /// Whether the proposal's entry must be the only one in flight.
    fn needs_own_round(&self) -> bool {
        match self {
            // The leader must see the task that holds the key. Otherwise that task counts as
            // possibly started, and is delivered as well.
            Proposal::Create { on_conflict, .. } => {
                matches!(on_conflict, OnKeyConflict::Replace(_))
            }
            // These set the shard's time or slots, from which the next entry is built.
            Proposal::Plain(Request::RewindClock(_) | Request::RaiseFence(_)) => true,
            Proposal::Plain(Request::Migration(migration)) => matches!(
                migration.phase,
                MigrationPhase::Acquire { .. } | MigrationPhase::Release { .. }
            ),
            _ => false,
        }
    }

    /// Returns the reason if this proposal must be rejected in the given disk state. A proposal
    /// that is not rejected waits in the queue while the disk is full.
    fn disk_rejection_reason(&self, disk: &DiskState) -> Option<String> {
        let (is_full, reason) = match disk {
            DiskState::Normal => return None,
            DiskState::Low(reason) => (false, reason),
            DiskState::Full(reason) => (true, reason),
        };
        let is_rejected = match self {
            Proposal::Settle(_) | Proposal::Detach { .. } | Proposal::RaiseWatermark(_) => false,
            Proposal::Cancel { .. } | Proposal::Pause { .. } => is_full,
            Proposal::Plain(request) => match request {
                Request::CatchUp(_)
                | Request::Postpone(_)
                | Request::Review(_)
                | Request::Wake(_)
                | Request::Notify(..)
                | Request::Wait(_)
                | Request::SettleOverdue(_) => false,
                // Requests that free space are admitted until the disk is full.
                Request::Purge(_)
                | Request::Expire(_)
                | Request::Prune(_)
                | Request::Bulk(..)
                | Request::Erase(_) => is_full,
                Request::LogOut(..)
                | Request::Feed(_)
                | Request::HistoryFull(_)
                | Request::BeginRequest(_)
                | Request::EndRequest(..)
                | Request::RememberTarget(..)
                | Request::RaiseFence(_)
                | Request::PauseDelivery
                | Request::ResumeDelivery(_) => is_full,
                // A low disk admits only what stops a tenant or a migration from filling it.
                Request::Administer(change) => {
                    is_full
                        || !matches!(
                            change.action,
                            AdminAction::Suspend(..)
                                | AdminAction::StartErasure(_)
                                | AdminAction::CancelRebalance
                        )
                }
                // A low disk lets no copy begin or scan. The slots may have no owner until the
                // later phases are done.
                Request::Migration(migration) => match &migration.phase {
                    MigrationPhase::Probe => true,
                    MigrationPhase::Import(import) => is_full || import.from.scan_from.is_some(),
                    _ => is_full,
                },
                Request::SlotMapUpdate(update) => {
                    is_full || matches!(update.phase, MapPhase::Begin(_))
                }
                // Workflow runs and jobs that have already been accepted continue.
                Request::Run(_) | Request::Job(_) => is_full || self.is_new_work(),
                _ => true,
            },
            _ => true,
        };
        is_rejected.then(|| reason.clone())
    }
}

/// The leader's knowledge of which attempts are in flight. Implemented by `LeaderState`.
pub trait DispatchTracker: Send + Sync + 'static {
    /// Puts the task on hold in `term`: no new attempt is dispatched until the hold is released or
    /// the task ends. Returns whether the task's current attempt may be in flight.
    fn hold(&self, group: GroupId, term: u64, id: ItemId) -> DispatchStatus;
    /// Releases a hold taken in `term` by a request that did not end the task. The task continues
    /// from its stored state.
    fn release(&self, group: GroupId, term: u64, id: ItemId);
    /// Whether an attempt of the task is in flight, as far as this node knows.
    fn is_in_flight(&self, group: GroupId, id: ItemId) -> bool;
}

/// Which writes the remaining disk space allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskState {
    Normal,
    /// New work is rejected, but existing work continues. The string is the rejection message,
    /// which states how much space is free and how much is required.
    Low(String),
    /// Nothing is written, and queued proposals wait.
    Full(String),
}

/// Handle to the proposer tasks of all Raft groups. Cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    inner: Arc<Opaque<ProposerInner>>,
}

struct ProposerInner {
    /// Indexed by group ID. Initialized at startup for hosted groups, otherwise on first use.
    queues: Vec<OnceLock<Queue>>,
    /// The runtime on which all proposer tasks are spawned, even if a queue is first used from
    /// another runtime.
    runtime: Handle,
    /// One Tokio task per group.
    tasks: TaskTracker,
    shutdown: CancellationToken,
    deps: Arc<ProposerDeps>,
    backpressure: Arc<Backpressure>,
    exemptions: Exemptions,
    rotation: ShardRotation,
    calendar: Calendar,
    limiter: WorkLimiter,
    /// Read-locked while a proposer task hands an entry to Raft, and write-locked by a
    /// [`barrier::WriteBarrier`].
    barrier: Arc<RwLock<()>>,
}

/// Chooses shards round-robin for new tasks that are not tied to a particular shard.
///
/// Tasks that arrive together go to the same shard and share a log entry, because each entry has a
/// fixed cost on every replica. Over time all shards receive the same number of tasks.
#[derive(Debug)]
pub struct ShardRotation {
    current: Mutex<Turn>,
}

#[derive(Debug)]
struct Turn {
    number: u64,
    until: Instant,
    tasks_left: usize,
}

impl ShardRotation {
    pub fn starting_at(number: u64) -> Self {
        Self { current: Mutex::new(Turn { number, until: Instant::now(), tasks_left: 0 }) }
    }

    /// Counts `tasks` new tasks and returns the number of the current turn, which increases by one
    /// per turn.
    pub fn take(&self, tasks: usize) -> u64 {
        let mut turn = self.current.lock();
        let now = Instant::now();
        if turn.tasks_left == 0 || now >= turn.until {
            *turn = Turn {
                number: turn.number.wrapping_add(1),
                until: now + TURN_DURATION,
                tasks_left: TURN_TASKS_MAX,
            };
        }
        turn.tasks_left = turn.tasks_left.saturating_sub(tasks);
        turn.number
    }
}

/// Dependencies shared by the proposer tasks.
pub struct ProposerDeps {
    pub groups: Groups,
    pub clock: Arc<dyn Clock>,
    pub tracker: Arc<dyn DispatchTracker>,
    pub disk: watch::Receiver<DiskState>,
    pub store: Store,
    pub slots: Arc<SlotOwners>,
    /// The `proposals` budget.
    pub budget: Budget,
    /// Maximum number of occurrences recorded in the task history per namespace and hour, summed
    /// over all shards. A value of 0 disables history.
    pub history_per_namespace_max: u64,
}

impl ProposerInner {
    fn queue(&self, group: GroupId) -> &Queue {
        self.queues[usize::from(group.0)].get_or_init(|| {
            let (sender, receiver) = mpsc::unbounded_channel();
            let load = Arc::new(QueueLoad::with_total(&self.backpressure.queued_total));
            let barrier = self.barrier.clone();
            let shutdown = self.shutdown.clone();
            let task = run(group, self.deps.clone(), receiver, load.clone(), barrier, shutdown);
            self.tasks.spawn_on(task, &self.runtime);
            Queue { sender, load }
        })
    }
}

impl Proposer {
    /// Starts one Tokio task per hosted group. A group that is added later gets its task on first
    /// use. The tasks exit when the last handle is dropped.
    pub fn start(deps: ProposerDeps) -> Self {
        let inner = ProposerInner {
            queues: (0..=SHARDS_MAX).map(|_| OnceLock::new()).collect(),
            backpressure: Backpressure::start(deps.groups.clone()),
            runtime: Handle::current(),
            tasks: TaskTracker::new(),
            shutdown: CancellationToken::new(),
            exemptions: Exemptions::default(),
            rotation: ShardRotation::starting_at(0),
            calendar: Calendar::new(deps.store.clone()),
            limiter: WorkLimiter::default(),
            barrier: Arc::default(),
            deps: Arc::new(deps),
        };
        for group in inner.deps.groups.all() {
            inner.queue(group.id);
        }
        Self { inner: Arc::new(Opaque::new(inner)) }
    }

    /// This node's view of slot ownership.
    pub fn slots(&self) -> &Arc<SlotOwners> {
        &self.inner.deps.slots
    }

    /// This node's view of the time zones and date lists.
    pub fn calendar(&self) -> &Calendar {
        &self.inner.calendar
    }

    /// Limits the proposals that the server generates on behalf of a namespace.
    pub fn limiter(&self) -> &WorkLimiter {
        &self.inner.limiter
    }

    /// Chooses the shard for `tasks` new tasks, round-robin.
    pub fn next_shard(&self, tasks: usize) -> GroupId {
        slots::round_robin_owner(&self.slots().slot_map(), self.inner.rotation.take(tasks))
    }

    /// Starts admitting a batch of the node's own proposals.
    pub fn admission(&self) -> Admission<'_> {
        Admission::new(self, None)
    }

    /// Starts admitting the proposals of one client message.
    pub fn admission_for(&self, holder: Holder) -> Admission<'_> {
        Admission::new(self, Some(holder))
    }

    /// Queues `proposal` or rejects it. Existing work waits for capacity. `holder` is `None` for
    /// the node's own work. `on_reply` is called exactly once, possibly on another Tokio task, and
    /// must not block.
    pub async fn submit(
        &self,
        holder: Option<Holder>,
        group: GroupId,
        proposal: Proposal,
        on_reply: ReplyCallback,
    ) {
        let mut admission = Admission::new(self, holder);
        admission.put(group, proposal, on_reply).await;
        admission.send();
    }

    /// Why this node is too busy for new work for `group`, if it is.
    fn overload_reason(&self, group: GroupId) -> Option<OverloadReason> {
        let reason = self.inner.backpressure.overload_reason(&self.inner.queue(group).load)?;
        // These two limits depend on the length of the queues, which a write barrier inflates.
        if matches!(reason, OverloadReason::QueueDelay(_) | OverloadReason::RuntimeLag(_))
            && self.inner.barrier.try_read().is_err()
        {
            return None;
        }
        Some(reason)
    }

    /// Stops accepting proposals, then waits up to `timeout` for all queued ones to complete,
    /// including those whose callers have stopped waiting.
    pub async fn shutdown(&self, timeout: Duration) {
        self.inner.shutdown.cancel();
        self.inner.tasks.close();
        let _ = tokio::time::timeout(timeout, self.inner.tasks.wait()).await;
    }

    /// Like [`Proposer::submit_and_wait_for`], for the node's own work.
    pub fn submit_and_wait(
        &self,
        group: GroupId,
        proposal: Proposal,
    ) -> impl Future<Output = Result<Reply, ProposeError>> {
        self.submit_and_wait_for(None, group, proposal)
    }

    /// Like [`Proposer::submit`], but waits for the reply.
    pub async fn submit_and_wait_for(
        &self,
        holder: Option<Holder>,
        group: GroupId,
        proposal: Proposal,
    ) -> Result<Reply, ProposeError> {
        let (reply_tx, reply) = tokio::sync::oneshot::channel();
        let on_reply = Box::new(move |result| {
            let _ = reply_tx.send(result);
        });
        self.submit(holder, group, proposal, on_reply).await;
        reply.await.unwrap_or(Err(ProposeError::Stopping))
    }
}

/// The proposer task of `group`: writes the queued proposals.
async fn run(
    group: GroupId,
    deps: Arc<ProposerDeps>,
    receiver: mpsc::UnboundedReceiver<Message>,
    load: Arc<QueueLoad>,
    barrier: Arc<RwLock<()>>,
    shutdown: CancellationToken,
) {
    let _panic_guard = deps.groups.panic_guard("proposer");
    let mut builder = BatchBuilder::new(
        group,
        deps.slots.clone(),
        deps.clock.clone(),
        deps.tracker.clone(),
        deps.history_per_namespace_max,
        random::new_rng(),
    );
    let disk = deps.disk.clone();
    let mut inbox = Inbox { receiver, queued: MessageQueue::default(), shutdown, disk };
    let mut pipeline = Pipeline::default();
    loop {
        let is_overlapping = !pipeline.is_empty();
        let start_at = is_overlapping.then(|| {
            let replica = deps.groups.get(group)?;
            pipeline.next_start(replica.quorum_round_trip(deps.groups.network()))
        });
        let turn = async {
            inbox.wait(start_at).await?;
            Some(ready_to_write(&deps.groups, group, &barrier).await)
        };
        let turn = tokio::select! {
            biased;
            Some(round) = pipeline.finish_oldest() => {
                builder.watermark_ms = round.watermark_ms.unwrap_or(builder.watermark_ms);
                continue;
            }
            turn = turn => turn,
        };
        inbox.receive_all();
        let is_alone = inbox.queued.needs_own_round();
        match turn {
            Some(Err(error)) if !is_overlapping => {
                let (batch, _permits) = inbox.queued.take_entry();
                batch.into_iter().for_each(|submission| (submission.on_reply)(Err(error.clone())));
            }
            Some(Ok((replica, term, barrier_guard)))
                if !(is_overlapping && is_alone) && pipeline.is_in_term(term) =>
            {
                let (batch, permits) = inbox.queued.take_entry();
                let started = Instant::now();
                let round_guard = load.start_round();
                builder.begin(term, &deps.store);
                let Some(entry) = builder.build(deps.store.formats().write_format(), batch) else {
                    continue;
                };
                let replies = append(&replica, term, entry.bytes.clone()).await;
                drop(barrier_guard);
                let appended = Appended { replica, term, entry, replies, started, is_overlapping };
                let round = complete(appended, deps.clone());
                let round = round.inspect(move |_| drop((round_guard, permits)));
                pipeline.push(term, is_alone, round.boxed());
            }
            None if !is_overlapping => return,
            // Whatever comes next must wait for the entries in flight.
            turn => {
                drop(turn);
                while let Some(round) = pipeline.finish_oldest().await {
                    builder.watermark_ms = round.watermark_ms.unwrap_or(builder.watermark_ms);
                }
            }
        }
    }
}

/// The proposals that wait for a group's next entries.
struct Inbox {
    receiver: mpsc::UnboundedReceiver<Message>,
    queued: MessageQueue,
    shutdown: CancellationToken,
    disk: watch::Receiver<DiskState>,
}

impl Inbox {
    /// Waits until there is a proposal and the disk has space. If entries are in flight, it also
    /// waits for [`Pipeline::next_start`]. Returns `None` once the proposer has shut down.
    /// Cancelling the wait loses nothing.
    async fn wait(&mut self, start_at: Option<Option<Instant>>) -> Option<()> {
        match start_at {
            None => {}
            Some(None) => std::future::pending().await,
            Some(Some(start_at)) => tokio::time::sleep_until(start_at).await,
        }
        while self.queued.is_empty() {
            tokio::select! {
                biased;
                // Messages that are already queued can still be received after closing.
                () = self.shutdown.cancelled(), if !self.receiver.is_closed() => self.receiver.close(),
                first = self.receiver.recv() => self.queued.push(first?),
            }
        }
        self.disk.wait_for(|state| !matches!(state, DiskState::Full(_))).await.ok().map(drop)
    }

    fn receive_all(&mut self) {
        while let Ok(message) = self.receiver.try_recv() {
            self.queued.push(message);
        }
    }
}

/// Like [`ready_leader`], but also waits until no write barrier is raised.
async fn ready_to_write<'a>(
    groups: &Groups,
    group: GroupId,
    barrier: &'a RwLock<()>,
) -> Result<(Group, u64, RwLockReadGuard<'a, ()>), ProposeError> {
    loop {
        let (replica, term) = ready_leader(groups, group).await?;
        if let Ok(barrier_guard) = barrier.try_read() {
            return Ok((replica, term, barrier_guard));
        }
        // Start over after the wait, to check the lease again.
        drop(barrier.read().await);
    }
}

/// The error for a request that was not executed for lack of capacity.
fn overloaded(reason: String, retry_after: Duration) -> ProposeError {
    ProposeError::Overloaded { reason, retry_after_ms: backpressure::millis(retry_after) }
}

/// Waits until this node's replica, which must be the leader, has applied all entries of earlier
/// terms. Returns the replica and its term.
///
/// Only then does the replica know the shard's time, which is the latest timestamp in its log. New
/// timestamps must not be earlier than that. The wait adds no latency, because a reply needs those
/// entries applied anyway.
async fn ready_leader(groups: &Groups, group: GroupId) -> Result<(Group, u64), ProposeError> {
    let replica = groups.get(group).ok_or(ProposeError::NotLeader { group })?;
    let mut changes = replica.raft.metrics();
    let started = Instant::now();
    loop {
        let term = replica.leads(Duration::ZERO).ok_or(ProposeError::NotLeader { group })?;
        if replica.has_applied_in(term) {
            return Ok((replica, term));
        }
        if started.elapsed() >= APPLY_TIMEOUT {
            return Err(overloaded(
                "the shard's new leader is still applying its log; the request was not executed"
                    .into(),
                FULL_QUEUE_RETRY,
            ));
        }
        // Wait with a timeout, because the leader lease can expire without a change in the Raft
        // metrics.
        if let Ok(Err(_ended)) = tokio::time::timeout(LEASE_MIN, changes.changed()).await {
            return Err(ProposeError::NotLeader { group });
        }
    }
}

/// Resolves to the replies once an entry is applied.
type PendingReplies = BoxFuture<'static, Result<Vec<Reply>, ProposeError>>;

/// Hands an entry to Raft.
async fn append(replica: &Group, term: u64, entry: Bytes) -> PendingReplies {
    // Write only in this term: the dispatch statuses in the entry are valid only for this leader.
    let (responder, reply) = ProgressResponder::complete_only();
    let write =
        replica.raft.write(Command(entry)).with_leader(leader_of(term)).responder(responder);
    let submitted = write.await;
    let group = replica.id;
    Box::pin(async move {
        submitted.map_err(|_fatal| ProposeError::Unknown)?;
        match reply.await {
            Ok(Ok(response)) => Ok(response.data.0),
            // The entry was definitely not appended.
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(ProposeError::NotLeader { group }),
            // After any other error it may have been appended.
            Err(_) | Ok(Err(_)) => Err(ProposeError::Unknown),
        }
    })
}

/// An entry in flight.
struct Appended {
    replica: Group,
    term: u64,
    entry: Entry,
    replies: PendingReplies,
    started: Instant,
    /// Whether another entry was in flight when this one started.
    is_overlapping: bool,
}

/// Waits for an entry, and delivers its replies.
async fn complete(appended: Appended, deps: Arc<ProposerDeps>) -> Round {
    let Appended { replica, term, entry, mut replies, started, is_overlapping } = appended;
    let tracker = &deps.tracker;
    let result = wait_for_apply(&deps.groups, &replica, started, &mut replies).await;
    let mut result = result.unwrap_or_else(|| {
        // The outcome is unknown, so the entry's tasks stay on hold (see `DispatchTracker::hold`).
        // Release them in the background if the entry is applied later.
        let held_tasks = entry.held();
        let group = replica.id;
        let tracker = tracker.clone();
        tokio::spawn(async move {
            if replies.await.is_ok() {
                held_tasks.into_iter().flatten().for_each(|id| tracker.release(group, term, id));
            }
        });
        Err(ProposeError::Unknown)
    });
    if is_overlapping && Fault::DisownOverlappingEntry.is_on() {
        result = result.map_err(|_| ProposeError::NotLeader { group: replica.id });
    }
    let watermark_ms = entry.watermark_ms;
    let is_committed = entry.complete(result, &**tracker);
    Round { duration: started.elapsed(), watermark_ms: is_committed.then_some(watermark_ms) }
}

/// Returns `None` after [`APPLY_TIMEOUT`], or earlier if the replica is cut off, or steps down
/// because its node has stalled. The proposals that are queued behind this entry can then go to the
/// next leader.
async fn wait_for_apply<F: Future + Unpin>(
    groups: &Groups,
    replica: &Group,
    started: Instant,
    reply: &mut F,
) -> Option<F::Output> {
    let deadline = started + APPLY_TIMEOUT;
    loop {
        match tokio::time::timeout(STALL_POLL_INTERVAL, &mut *reply).await {
            Ok(result) => return Some(result),
            Err(_) if Instant::now() >= deadline || replica.has_stepped_down() => return None,
            Err(_) if replica.is_cut_off(groups.network()) => return None,
            Err(_) => {}
        }
    }
}
