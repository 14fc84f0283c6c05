//! The replicated state machine of a shard.
//!
//! [`apply`] is deterministic: it maps the current state and a timestamped batch to writes, one
//! reply per request, and effects. It reads no clock, generates no random numbers, awaits nothing
//! and does not use the network. The leader puts all IDs and timestamps into the batch. Every
//! replica therefore computes the same result, as does a replay after a crash.
//!
//! The caller stores the writes and the last applied index atomically, and only then sends the
//! replies and processes the effects. Most effects matter only on the leader, where they update
//! in-memory state. A new leader rebuilds its in-memory state from the due-time index, which lists
//! the shard's tasks in order of due time.
//!
//! ```text
//!                         failed, attempts left
//!                        +-------------------+
//!   create               v                   |          acknowledged, last occurrence
//!  ----------> pending (occurrence n, attempt k) ------------------------------------> removed
//!              |  |      ^                   |
//!              |  |      +-------------------+  acknowledged: occurrence n+1, attempt 1
//!       cancel |  |                          |  no attempts left: dead letter, then occurrence n+1
//!              |  |      +-------------------+
//!              |  +----> paused: never due   |  resume: skips the occurrences that have passed
//!              |  pause  +-------------------+
//!              +--> removed
//! ```
//!
//! A task's *cursor* holds its current due time, occurrence and attempt. An edit keeps the
//! occurrence and attempt, but may change the due time. Creating a schedule (a named task) again
//! with a different definition replaces the task. If a task's occurrences may overlap, each
//! occurrence becomes a *child task* when it starts. The child is delivered under its parent's
//! ID, and the parent advances to the next occurrence. Child tasks also replay dead letters and
//! deliver backfills (redeliveries of past occurrences). A failed one-time task is retried as its
//! own child, under the same ID.
//!
//! The *dispatch watermark* is the latest due time that a leader may have dispatched. It tells
//! every replica which attempts may be in flight. A task's *policy* is its callback, retry settings
//! and dead-letter URL. Tasks with the same policy share one reference-counted row.
//!
//! [`jobs`] and [`workflows`] have their own state diagrams.
//!
//! Every loop has a bound that a reader can see. In case one does not, the work of each request is
//! [limited](boomerang_schema::work). If `apply` fails or panics, the caller must store nothing of
//! the batch, and apply no later one, because the replicas would diverge.

mod bulk;
mod calendar;
mod cancel;
mod clients;
mod clock_repair;
mod command;
mod create;
mod dead_letters;
mod destinations;
mod edit;
mod entry_size;
pub mod erase;
mod failed_entry;
pub mod feed;
mod history;
mod interval;
pub mod jobs;
mod labels;
mod parking;
mod payloads;
mod plan;
mod recur;
mod requests;
mod reseal;
mod restore;
mod retention;
mod schedule;
mod sender;
mod settle;
mod slots;
mod task_keys;
#[cfg(test)]
mod tests;
mod timetable;
mod trigger;
mod usage;
mod waiters;
pub mod workflows;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use boomerang_core::{
    AccessScope, ClientId, DestinationName, Failure, GroupId, IdempotencyHash, InstantMs, ItemId,
    NamespaceId, Owner, Partition, Policy, PolicyId, SlotSet, Tags,
};
use boomerang_faults::Fault;
use boomerang_schema::keys::{HistoryId, Key};
use boomerang_schema::overlay::{Overlay, Rows};
use boomerang_schema::rows::erasure::Selection;
use boomerang_schema::rows::jobs::PartitionRow;
use boomerang_schema::rows::schedules::TimetableCursor;
use boomerang_schema::rows::workflows::{StepTask, WorkflowTaskKind};
use boomerang_schema::rows::{
    CursorRow, DueIndexRow, HistoryRow, OwnedRow, Payload, PolicyRow, SenderRow, ShardMetaRow,
    TaskKind, TaskRow, WaitState,
};
use boomerang_schema::{StoreError, codec, rows};
use bytes::Bytes;
pub use clients::api_key_expiry;
pub use clock_repair::is_ahead;
pub use command::{
    AdminAction, Administer, AuditBatch, Authority, AuthorizedClient, Backfill, Batch, BulkUpdate,
    Cancel, CatchUp, Change, Create, Detach, DispatchStatus, DueIndexProbe, Edit, Idempotency,
    InFlightAttempt, InFlightAttempts, NewSchedule, OnKeyConflict, Pause, Postpone, Prune, Purge,
    PutApiKey, PutClient, RaiseFence, Replay, Reply, Request, RewindClock, SenderSequence, Settle,
    ShardClock, Trigger,
};
pub use destinations::DestinationChange;
pub use failed_entry::{FailedEntry, RequestSummary};
pub use history::HISTORY_FULL_FOR_MS;
use interval::occurrence_due;
pub use interval::past_occurrences;
use jobs::JobEffect;
pub use parking::{Park, WaitRequest};
use payloads::PayloadChanges;
pub use payloads::with_payload;
pub use plan::{CalendarChange, NewTimetable, Plan, Review, SkipRule, SkippedRange};
pub use recur::{CHILD_TASKS_MAX, needs_catch_up};
pub use reseal::Reseal;
pub use restore::{is_restored_task, may_have_restored_job, restored_rows, resume_if_overdue};
pub use slots::{
    CopySource, Import, MapPhase, Migration, MigrationPhase, MigrationWatermarks, PhaseOutcome,
    SlotMapUpdate, owned_slots,
};
use usage::Usage;

/// Approximate size of a task row, excluding its fields of variable size.
const TASK_ROW_BYTES: usize = 64;
/// Approximate size of a policy row, excluding [`Policy::bytes`].
const POLICY_ROW_BYTES: usize = 48;
const DUE_INDEX_ROW_BYTES: usize = 8;
/// Rows written by a plain create request: the task, its entry in the shard's due-time index, and
/// its entry in the client's due-time index.
const ROWS_PER_REQUEST: usize = 3;
/// The number of requests whose rows are prefetched together.
const PREFETCH_BATCH_SIZE: usize = 128;
/// Bounds the search for a free task or job ID. Only the IDs of one slot and millisecond can
/// collide, and a shard cannot create nearly this many in a millisecond.
const ID_ATTEMPTS_MAX: usize = 1 << 20;

/// Selects the queue in which a due task waits for the dispatcher.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DueQueue {
    pub owner: Owner,
    /// See [`PolicyId::subqueue`].
    pub subqueue: u16,
}

impl DueQueue {
    pub fn of_task(task: &TaskRow) -> Self {
        Self { owner: task.owner, subqueue: task.policy.subqueue() }
    }
}

/// A side effect to process after the writes are stored. Only the leader processes it, unless noted
/// otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// The task's next attempt is due at `due_ms`. All earlier attempts are settled.
    Scheduled { id: ItemId, due_ms: InstantMs, queue: DueQueue },
    /// The task was replaced in place or its turn has come, and it is due at `due_ms`. Unlike
    /// `Scheduled`, this settles no attempt: the dispatcher may already have started one from the
    /// new rows.
    Rescheduled { id: ItemId, due_ms: InstantMs, queue: DueQueue },
    /// The task was removed.
    Ended { id: ItemId },
    /// A client was created, updated or removed. Processed on every node.
    ClientChanged { client: ClientId },
    /// An API key was revoked or given an expiry time. Processed on every node.
    KeyChanged { key_id: String },
    /// A quota changed. Processed on every node.
    QuotasChanged,
    /// A namespace's `callback_allow` changed. Processed on every node.
    AllowlistChanged,
    /// A namespace was suspended or resumed. Processed on every node.
    SuspensionChanged,
    /// A destination was created, changed, paused, resumed or deleted. Processed on every node.
    DestinationChanged { namespace: NamespaceId, name: DestinationName },
    /// The key that encrypts webhook secrets was replaced, or was rewrapped (encrypted with another
    /// operator key). Processed on every node.
    SealingChanged,
    /// A slot migration changed the shard's slots, and `slots` is the complete new set. The shard
    /// adds `fence_base` to the terms of its fencing tokens. If the shard acquired slots,
    /// `watermark_ms` is the source shard's dispatch watermark: the source may have dispatched the
    /// migrated tasks that are due up to that time. [`RaiseFence`] has this effect too.
    OwnedSlotsChanged { slots: Arc<SlotSet>, fence_base: u64, watermark_ms: Option<InstantMs> },
    /// The slot map or the number of shards changed. Processed on every node.
    SlotsChanged,
    /// Requests a digest (a hash) of the shard's current state, for comparing replicas. `marker`
    /// identifies the request. Processed on every node.
    DigestRequested { marker: u64 },
    /// The shard's time and dispatch watermark were rewound.
    ClockRewound,
    /// These attempts are still in flight on the old leader, so the next leader waits for their
    /// outcomes before it dispatches them again. Processed on every node.
    InFlightAttempts(Arc<InFlightAttempts>),
    /// An occurrence was dead-lettered or missed. The leader reports it.
    Incident(Box<Incident>),
    /// A queue, job or worker changed.
    Job(Box<JobEffect>),
    /// A workflow run has changed.
    Run(Box<workflows::RunUpdate>),
}

/// A dead-lettered occurrence, or a range of missed occurrences.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incident {
    pub task: ItemId,
    pub owner: Owner,
    pub client: ClientId,
    pub tags: Option<Tags>,
    /// The first affected occurrence.
    pub occurrence: u64,
    pub due_ms: InstantMs,
    /// `None` if the occurrences were missed.
    pub dead_letter: Option<DeadLetterInfo>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterInfo {
    pub attempts: u32,
    pub failure: Failure,
    pub headers: Option<Box<boomerang_core::Headers>>,
}

/// The replies and effects of one batch.
#[derive(Debug, Default)]
pub struct Applied {
    /// One per request, in request order.
    pub replies: Vec<Reply>,
    pub effects: Vec<Effect>,
}

/// Applies one batch to `group`. The caller must store the updated `meta` atomically with the
/// writes in `rows`.
pub fn apply(
    group: GroupId,
    rows: &mut Overlay<'_>,
    meta: &mut ShardMetaRow,
    batch: Batch,
) -> Result<Applied, StoreError> {
    rows.meter().begin(None);
    // A batch's timestamp and watermark can only raise the shard's. Only a clock repair
    // (`Request::RewindClock`) moves them backwards.
    meta.now_ms = meta.now_ms.max(batch.now_ms);
    // A paused shard dispatches nothing, so its watermark stays. Tasks that become due during the
    // pause can then still be cancelled or edited after a leader change.
    let was_paused = meta.is_paused();
    let watermark_ms = batch.watermark_ms;
    if !was_paused {
        meta.watermark_ms = meta.watermark_ms.max(watermark_ms);
    }
    // The storage format comes from the Raft log entry, not from this node's release, so replicas
    // write identical rows even if they run different releases.
    meta.format = meta.format.max(batch.format);
    rows.set_format(meta.format);
    let Batch { entry, history_per_namespace_max, policies, requests, .. } = batch;
    rows.reserve(requests.len() * ROWS_PER_REQUEST);
    let mut shard = Shard {
        group,
        owned: rows.get(&Key::owned(group))?,
        feed_records: feed::enabled_feeds(group, rows, meta)?,
        erasing: match meta.is_erasing {
            true => rows.require(&Key::erasing(group))?.selections,
            false => Vec::new(),
        },
        rows,
        meta,
        history_per_namespace_max,
        history: BTreeMap::new(),
        schedule_outcomes: Vec::new(),
        policies: policies.into_iter().map(|policy| (policy.shared_id(), policy)).collect(),
        policy_changes: BTreeMap::new(),
        payloads: PayloadChanges::default(),
        usage: Usage::new(),
        is_importing: false,
        expiries: BTreeMap::new(),
        senders: BTreeMap::new(),
        new_key_holders: BTreeSet::new(),
        entry,
        partitions: BTreeMap::new(),
        concurrency_keys: BTreeMap::new(),
        run_units: 0,
        entry_size: entry_size::EntrySize::default(),
        effects: Vec::new(),
    };
    if shard.owned.as_ref().is_some_and(|owned| owned.outgoing.is_some()) {
        shard.rows.track_changes();
    }
    let mut replies = Vec::with_capacity(requests.len());
    let mut requests = requests.into_iter();
    for _ in 0..requests.len().div_ceil(PREFETCH_BATCH_SIZE) {
        let count = requests.len().min(PREFETCH_BATCH_SIZE);
        shard.prefetch(&requests.as_slice()[..count])?;
        for request in requests.by_ref().take(count) {
            shard.rows.meter().begin(Some(replies.len()));
            replies.push(shard.apply_request(request)?);
        }
        shard.rows.meter().begin(None);
    }
    // The proposer assumes that the watermarks of its earlier entries are in effect, and does not
    // propose them again. This entry's watermark is at least as high as theirs.
    if was_paused && !shard.meta.is_paused() {
        shard.meta.watermark_ms = shard.meta.watermark_ms.max(watermark_ms);
    }
    shard.store_policy_changes()?;
    shard.store_payloads()?;
    shard.store_history()?;
    shard.store_schedule_outcomes()?;
    shard.store_usage()?;
    shard.store_feed_records()?;
    shard.store_expiries();
    shard.store_senders();
    shard.store_partitions()?;
    shard.store_concurrency_keys();
    shard.log_migrating_changes();
    Ok(Applied { replies, effects: shard.effects })
}

/// The task that currently has a schedule's name, or holds a key.
struct ExistingTask {
    id: ItemId,
    task: TaskRow,
    cursor: CursorRow,
}

/// A shard's state while one batch is being applied.
///
/// Changes to rows that many requests share are accumulated here and written once, at the end of
/// the batch.
struct Shard<'a, 'b> {
    group: GroupId,
    rows: &'a mut Overlay<'b>,
    meta: &'a mut ShardMetaRow,
    /// See [`Batch::history_per_namespace_max`].
    history_per_namespace_max: u64,
    /// History rows of the occurrences that ended in this batch.
    history: BTreeMap<Owner, Vec<(HistoryId, HistoryRow)>>,
    /// The batch's history rows that may belong to a schedule, each with that schedule's name.
    schedule_outcomes: Vec<(IdempotencyHash, HistoryId, HistoryRow)>,
    feed_records: feed::PendingRecords,
    /// See [`erase`].
    erasing: Vec<Selection>,
    /// The slots that the shard owns. `None` if it still has its initial slots.
    owned: Option<OwnedRow>,
    /// The batch's policies, plus those that its requests create or import.
    policies: Vec<(PolicyId, Policy)>,
    /// Changes to each policy's reference count.
    policy_changes: BTreeMap<PolicyId, i64>,
    payloads: PayloadChanges,
    usage: Usage,
    /// Whether `usage` and the counters in `meta` are those of an import for the moment.
    is_importing: bool,
    /// The idempotency keys added by this batch, by expiry time.
    expiries: BTreeMap<InstantMs, Vec<IdempotencyHash>>,
    /// The deduplication state of each sender (client instance) that has create requests in this
    /// batch.
    senders: BTreeMap<IdempotencyHash, SenderRow>,
    /// The tasks with a key that this batch has added. They cannot have been dispatched.
    new_key_holders: BTreeSet<ItemId>,
    /// Term and index of the log entry.
    entry: rows::Applied,
    /// The queue partitions whose jobs this batch changes.
    partitions: BTreeMap<Partition, PartitionRow>,
    concurrency_keys: jobs::CachedKeys,
    /// Units of work that this batch has spent advancing workflow runs. The total per log entry is
    /// limited.
    run_units: usize,
    entry_size: entry_size::EntrySize,
    effects: Vec<Effect>,
}

impl Shard<'_, '_> {
    /// Prefetches the rows for the most common requests. A batch can hold hundreds of these
    /// requests, and row reads dominate their cost.
    fn prefetch(&mut self, requests: &[Request]) -> Result<(), StoreError> {
        let mut keys = Vec::new();
        let mut last_sender = None;
        for request in requests {
            if let Request::Create(Create { owner, tags: Some(tags), .. }) = request
                && let Some(key) = tags.key_hash(*owner)
            {
                keys.push(Key::task_key(self.group, key).into());
            }
            match request {
                Request::Settle(Settle { id, .. }) | Request::SettleOverdue(id) => {
                    keys.extend(task_row_keys(self.group, *id));
                }
                Request::Wait(request) => keys
                    .extend(request.tasks().iter().flat_map(|id| task_row_keys(self.group, *id))),
                Request::Create(Create { idempotency: Some(idempotency), .. }) => {
                    keys.push(Key::idempotency(self.group, idempotency.hash).into())
                }
                Request::Job(request) => self.prefetch_jobs(request, &mut keys),
                // Consecutive create requests often have the same sender. Fetch its row only once.
                Request::Create(Create {
                    sequence: Some(SenderSequence { sender, .. }), ..
                }) if last_sender.replace(*sender) != Some(*sender)
                    && !self.senders.contains_key(sender) =>
                {
                    keys.push(Key::sender(self.group, *sender).into());
                }
                _ => {}
            }
        }
        self.rows.prefetch(keys)
    }

    fn apply_request(&mut self, request: Request) -> Result<Reply, StoreError> {
        if let Some(reply) = self.check_slot_ownership(&request) {
            return Ok(reply);
        }
        if self.adds_erased_item(&request)? {
            return Ok(Reply::Erasing);
        }
        if self.must_wait_for_next_entry(&request)? {
            return Ok(Reply::EntryFull);
        }
        if Fault::PoisonRequests.is_on() {
            self.fail_if_poisoned(&request)?;
        }
        match request {
            Request::Create(create) => self.create(create),
            Request::Cancel(cancel) => self.cancel(cancel),
            Request::Settle(settle) => self.settle(settle),
            Request::Notify(notification, output) => self.notify(*notification, output),
            Request::Administer(administer) => self.administer(*administer),
            Request::AuditBatch(audit_batch) => self.apply_audit_batch(audit_batch),
            Request::Bulk(owner, number, update) => self.bulk(owner, number, *update),
            Request::Job(request) => self.apply_job_request(*request).map(Reply::Job),
            Request::Edit(edit) => self.edit(edit),
            Request::Run(request) => self.run_request(*request).map(Reply::Run),
            Request::Wake(id) => self.wake_run(id),
            Request::Pause(pause) => self.pause(pause),
            Request::CatchUp(catch_up) => self.catch_up(catch_up),
            Request::Detach(detach) => self.detach(detach),
            Request::Postpone(postpone) => self.postpone(postpone),
            Request::HistoryFull(owners) => self.mark_history_full(owners),
            Request::Replay(replay) => self.replay(replay),
            Request::LogOut(client, started_ms, id) => self.log_out(client, started_ms, id),
            Request::Purge(purge) => self.purge(purge),
            Request::Prune(prune) => self.prune(prune),
            Request::Expire(dead_letter_ids) => self.expire(dead_letter_ids),
            Request::Migration(command) => self.apply_migration_phase(*command),
            Request::SlotMapUpdate(command) => self.update_slot_map(*command),
            Request::DueIndexProbe(DueIndexProbe { probes, first_ms, with_timer_ms }) => {
                self.meta.due_index_start.apply_probe(probes, first_ms, with_timer_ms);
                Ok(Reply::Done)
            }
            Request::Feed(request) => self.apply_feed_request(*request),
            Request::Replan(id) => self.replan(id),
            Request::Wait(request) => self.apply_wait_request(*request),
            Request::RewindClock(rewind) => self.rewind_clock(rewind),
            Request::RaiseFence(command) => self.raise_fence(command),
            Request::PauseDelivery => Ok(self.pause_delivery()),
            Request::ResumeDelivery(resume) => Ok(self.resume_delivery(resume)),
            Request::SettleOverdue(id) => self.settle_overdue(id),
            Request::Trigger(trigger) => self.trigger(trigger),
            Request::Backfill(backfill) => self.backfill(backfill),
            Request::InFlightAttempts(in_flight) => self.report_in_flight(in_flight),
            Request::Review(review) => self.review(*review),
            Request::Reseal(reseal) => self.reseal(*reseal),
            Request::Erase(request) => self.apply_erase_request(*request),
            Request::FailedEntry(_) => Ok(Reply::Done),
            Request::BeginRequest(id) => self.begin_request(id),
            Request::EndRequest(id, namespace, response) => {
                self.end_request(id, namespace, response)
            }
            Request::RememberTarget(owner, idempotency, id) => {
                self.remember_target(owner, idempotency, id)
            }
            Request::DigestMarker(marker) => {
                self.effects.push(Effect::DigestRequested { marker });
                Ok(Reply::Done)
            }
        }
    }

    fn task(&self, id: ItemId) -> Result<Option<TaskRow>, StoreError> {
        self.rows.get(&Key::task(self.group, id))
    }

    /// A task that is still at its initial cursor has no cursor row.
    fn task_and_cursor(&self, id: ItemId) -> Result<Option<(TaskRow, CursorRow)>, StoreError> {
        let Some(task) = self.task(id)? else { return Ok(None) };
        let stored = self.rows.get(&Key::cursor(self.group, id))?;
        let cursor = stored.unwrap_or_else(|| first_cursor(&task));
        Ok(Some((task, cursor)))
    }

    /// Returns a task that a schedule name or a key refers to.
    fn existing_task(&self, id: ItemId) -> Result<ExistingTask, StoreError> {
        let (task, cursor) = self.task_and_cursor(id)?.ok_or_else(|| {
            StoreError::corrupt("a schedule or task key", format!("its task {id} is missing"))
        })?;
        Ok(ExistingTask { id, task, cursor })
    }

    /// Returns the task and its cursor, unless the task is gone or its slot has migrated.
    fn task_in_owned_slot(&self, id: ItemId) -> Result<Option<(TaskRow, CursorRow)>, StoreError> {
        if self.owns_slot_of(id) { self.task_and_cursor(id) } else { Ok(None) }
    }

    fn owns_slot_of(&self, id: ItemId) -> bool {
        self.owned.as_ref().is_none_or(|owned| owned.slots.contains(id.slot()))
    }

    /// The number of attempts of the cursor's occurrence that may have been dispatched.
    fn attempts_made(&self, cursor: &CursorRow) -> u32 {
        cursor.attempt - u32::from(!self.is_covered_by_watermark(cursor))
    }

    /// Whether the cursor's attempt may have been dispatched. No attempt is dispatched until the
    /// dispatch watermark has reached its due time.
    fn is_covered_by_watermark(&self, cursor: &CursorRow) -> bool {
        self.watermark_due_ms(cursor) <= self.meta.watermark_ms
    }

    fn watermark_due_ms(&self, cursor: &CursorRow) -> InstantMs {
        cursor.fenced_watermark_due_ms(self.owned.as_ref().map_or(0, |owned| owned.fence_base))
    }

    /// Returns the task if the caller may access it. Internal and out-of-scope tasks are reported
    /// as not found rather than forbidden, so that callers cannot probe for other clients' IDs.
    fn accessible_task(
        &self,
        id: ItemId,
        access_scope: AccessScope,
    ) -> Result<Option<(TaskRow, CursorRow)>, StoreError> {
        Ok(self
            .task_and_cursor(id)?
            .filter(|(task, _)| access_scope.contains(task.owner) && !task.kind.is_internal()))
    }

    /// Adds a new task at its first occurrence, and notifies the dispatcher.
    fn add(&mut self, id: ItemId, task: &TaskRow) -> Result<(), StoreError> {
        self.add_at(id, task, &first_cursor(task))
    }

    fn add_at(&mut self, id: ItemId, task: &TaskRow, cursor: &CursorRow) -> Result<(), StoreError> {
        self.put_task(id, task, cursor)?;
        self.emit_scheduled(id, task, cursor.due_ms);
        Ok(())
    }

    /// Writes a task's rows, and counts the task toward its policy's and payload's reference counts
    /// and its owner's quota.
    fn put_task(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<(), StoreError> {
        let payload_bytes =
            if let Payload::Inline(payload) = &task.payload { payload.len() } else { 0 };
        let bytes = TASK_ROW_BYTES
            + payload_bytes
            + task.url_path.len()
            + task.client.as_str().len()
            + task.tags.as_ref().map_or(0, Tags::bytes)
            + task.headers.as_ref().map_or(0, |headers| headers.bytes());
        self.rows.put_sized(Key::task(self.group, id), task, bytes);
        for key in labels::tag_keys(self.group, id, task) {
            self.rows.put(key, &());
        }
        self.schedule(id, task, cursor);
        self.use_payload(&task.payload, 1);
        self.count_task(task, 1)
    }

    /// Reverses [`Self::put_task`].
    fn delete_task(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<(), StoreError> {
        self.unschedule(id, task, cursor);
        for key in labels::tag_keys(self.group, id, task) {
            self.rows.delete(key);
        }
        self.rows.delete(Key::task(self.group, id));
        self.use_payload(&task.payload, -1);
        self.count_task(task, -1)
    }

    /// Rewrites all of a task's rows, even if the cursor is unchanged. A cursor row is stored only
    /// if it differs from the task's initial cursor, which may have changed.
    fn replace(
        &mut self,
        id: ItemId,
        old_task: &TaskRow,
        old_cursor: &CursorRow,
        task: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<(), StoreError> {
        self.delete_task(id, old_task, old_cursor)?;
        self.put_task(id, task, cursor)
    }

    /// Removes a task, and records in the history that it has finished.
    fn remove(&mut self, id: ItemId, task: &TaskRow, cursor: &CursorRow) -> Result<(), StoreError> {
        self.record_finished(id, task, cursor);
        self.discard(id, task, cursor)
    }

    /// Deletes a task together with its cursor, index entries, schedule name and key.
    fn discard(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
    ) -> Result<(), StoreError> {
        self.delete_task(id, task, cursor)?;
        self.remove_calendar_user(id, task);
        if let Some(parent_id) = task.parent_task() {
            self.unlink_child_task(parent_id, id)?;
        }
        if let Some(schedule) = task.schedule {
            self.rows.delete(Key::schedule(self.group, schedule.name));
            self.replace_schedule_history(schedule.name, None)?;
        }
        self.effects.push(Effect::Ended { id });
        self.release_key(id, task)
    }

    /// Like [`Self::remove`]. Returns whether the task existed.
    fn remove_if_present(&mut self, id: ItemId) -> Result<bool, StoreError> {
        let Some((task, cursor)) = self.task_and_cursor(id)? else { return Ok(false) };
        self.remove(id, &task, &cursor).map(|()| true)
    }

    fn discard_if_present(&mut self, id: ItemId) -> Result<(), StoreError> {
        let Some((task, cursor)) = self.task_and_cursor(id)? else { return Ok(()) };
        self.discard(id, &task, &cursor)
    }

    /// Writes the cursor and index entries of a task whose task row is already stored.
    fn schedule(&mut self, id: ItemId, task: &TaskRow, cursor: &CursorRow) {
        let row = DueIndexRow {
            occurrence: cursor.occurrence,
            attempt: cursor.attempt,
            recurring: task.is_recurring(),
            namespace: task.owner.namespace,
            client: task.owner.client,
            subqueue: task.policy.subqueue(),
            lacks_timer: !cursor.has_timer(),
        };
        self.index_parked(id, task, cursor);
        self.meta.due_index_start.schedule(cursor.due_ms);
        self.rows.put_sized(
            Key::due_index(self.group, cursor.due_ms, id),
            &row,
            DUE_INDEX_ROW_BYTES,
        );
        if task.kind.is_indexed_by_client() {
            let client_key = Key::by_client(self.group, task.owner, cursor.due_ms, id);
            self.rows.put_sized(client_key, &row, DUE_INDEX_ROW_BYTES);
        }
        self.schedule_labels(id, task, cursor.due_ms, &row);
        if *cursor != first_cursor(task) {
            self.rows.put(Key::cursor(self.group, id), cursor);
        }
    }

    /// Deletes the cursor and index entries. `task` must be the same row that was passed to
    /// [`Self::schedule`].
    fn unschedule(&mut self, id: ItemId, task: &TaskRow, cursor: &CursorRow) {
        self.rows.delete(Key::due_index(self.group, cursor.due_ms, id));
        if task.kind.is_indexed_by_client() {
            self.rows.delete(Key::by_client(self.group, task.owner, cursor.due_ms, id));
        }
        self.unschedule_labels(id, task, cursor);
        self.unindex_parked(id, task, cursor);
        if *cursor != first_cursor(task) {
            self.rows.delete(Key::cursor(self.group, id));
        }
    }

    /// Replaces a task's cursor without notifying the dispatcher.
    fn reschedule(&mut self, id: ItemId, task: &TaskRow, from: &CursorRow, to: &CursorRow) {
        self.unschedule(id, task, from);
        self.schedule(id, task, to);
    }

    /// Moves a task's cursor to its next attempt and notifies the dispatcher.
    fn advance(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        from: &CursorRow,
        mut to: CursorRow,
    ) -> Result<(), StoreError> {
        to.note = from.note.clone().filter(|_| to.is_paused());
        to.waits_on_order = from.waits_on_order;
        to.wait = WaitState::None;
        self.exempt_from_overdue(id, task, &mut to);
        self.reschedule(id, task, from, &to);
        self.emit_scheduled(id, task, to.due_ms);
        Ok(())
    }

    fn emit_scheduled(&mut self, id: ItemId, task: &TaskRow, due_ms: InstantMs) {
        self.effects.push(Effect::Scheduled { id, due_ms, queue: DueQueue::of_task(task) });
    }

    /// Adds a policy that a request has created or imported, so that tasks can refer to it.
    fn add_policy(&mut self, policy: Policy) -> PolicyId {
        let id = policy.shared_id();
        self.policies.push((id, policy));
        id
    }

    /// Returns a task's policy. It may be new in this batch and not stored yet.
    fn policy(&self, task: &TaskRow) -> Result<Policy, StoreError> {
        let stored = self.rows.get(&Key::policy(self.group, task.policy))?;
        let pending = || {
            self.policies
                .iter()
                .find(|(pending, _)| *pending == task.policy)
                .map(|(_, policy)| policy.clone())
        };
        let policy = stored.map(|row| row.policy).or_else(pending).ok_or_else(missing_policy)?;
        Ok(policy.with_url_path(&task.url_path))
    }

    /// Writes the changed reference counts, storing new policies and deleting unused ones. Consumes
    /// the batch's policies, of which there can be one per request.
    fn store_policy_changes(&mut self) -> Result<(), StoreError> {
        let mut changes = std::mem::take(&mut self.policy_changes);
        changes.retain(|_, change| *change != 0);
        let mut pending = BTreeMap::from_iter(std::mem::take(&mut self.policies));
        for (id, change) in changes {
            let key = Key::policy(self.group, id);
            let existing = self.rows.get(&key)?;
            let before = existing.as_ref().map_or(0, |row| row.tasks);
            let tasks = before
                .checked_add_signed(change)
                .expect("policy reference count does not underflow");
            if tasks == 0 {
                self.rows.delete(key);
                continue;
            }
            let policy = existing.map(|row| row.policy).or_else(|| pending.remove(&id));
            let policy = policy.ok_or_else(missing_policy)?.with_url_path("");
            let bytes = POLICY_ROW_BYTES + policy.bytes();
            self.rows.put_sized(key, &PolicyRow { policy, tasks }, bytes);
        }
        Ok(())
    }
}

fn no_free_id() -> StoreError {
    StoreError::corrupt("a slot", "it has no free ID")
}

fn missing_policy() -> StoreError {
    StoreError::corrupt("a policy", "a task refers to it, but it is missing")
}

impl Reply {
    /// [`Reply::TooLate`] for an occurrence and attempt of a task's cursor. A child task reports
    /// its parent's occurrence number.
    fn too_late(id: ItemId, task: &TaskRow, (occurrence, attempt): (u64, u32)) -> Self {
        Self::TooLate { occurrence: delivered_as(id, task, occurrence).1, attempt }
    }
}

/// The initial cursor of a task.
pub fn first_cursor(task: &TaskRow) -> CursorRow {
    let expires_ms = task.expiry_from(task.first_due_ms);
    CursorRow { expires_ms, ..first_attempt(task.first_due_ms, task.first_occurrence) }
}

/// The cursor for the first attempt of an occurrence.
fn first_attempt(due_ms: InstantMs, occurrence: u64) -> CursorRow {
    CursorRow {
        due_ms,
        occurrence,
        attempt: 1,
        failed_attempts: Vec::new(),
        in_flight_due_ms: None,
        timing: None,
        note: None,
        waits_on_order: false,
        wait: WaitState::None,
        expires_ms: None,
        skips: 0,
        created_ms: None,
    }
}

/// The task ID and occurrence that the receiver sees. For a child task, the ID is its parent's.
pub fn delivered_as(id: ItemId, task: &TaskRow, occurrence: u64) -> (ItemId, u64) {
    match &task.kind {
        TaskKind::Created | TaskKind::Run(_) | TaskKind::Notify(_) | TaskKind::Call(_) => {
            (id, occurrence)
        }
        TaskKind::ChildTask { task, occurrence, .. } => (*task, *occurrence),
        TaskKind::Copy(copy) => (copy.dead_letter_id.task, copy.occurrence),
        TaskKind::Timetable(timetable) => (timetable.backfills.unwrap_or(id), occurrence),
        TaskKind::CancelJob(cancellation) => (cancellation.task, occurrence),
    }
}

/// Returns the idempotency key of the job or workflow run that the attempt at `cursor` starts or
/// cancels. Also returns the keys of any jobs or runs that earlier occurrences started and that
/// this attempt supersedes. The attempt must cancel those first.
pub fn job_keys(id: ItemId, task: &TaskRow, cursor: &CursorRow) -> (String, Vec<String>) {
    let (delivered_id, occurrence) = delivered_as(id, task, cursor.occurrence);
    let key = format!("{delivered_id}/{occurrence}/{}", cursor.attempt);
    // Replays, backfills and dead-letter copies reuse the original delivery's task ID and
    // occurrence number. Their keys get a suffix, so that their jobs are not deduplicated against
    // the original's job.
    let key = match &task.kind {
        TaskKind::Created | TaskKind::Notify(_) => key,
        TaskKind::Call(call) => format!("{}/{}/{}", call.job, call.step, call.first_job_hash),
        TaskKind::Run(workflow_kind) => match **workflow_kind {
            WorkflowTaskKind::Deliver(StepTask { job_task: Some(task), .. }) => {
                format!("{task}/0/1")
            }
            WorkflowTaskKind::Deliver(StepTask { cancels: Some((task, attempt)), .. }) => {
                format!("{task}/0/{attempt}")
            }
            _ => key,
        },
        TaskKind::Timetable(_) if delivered_id == id => key,
        // A retried task keeps its ID, but each retry has a higher occurrence in its cursor.
        TaskKind::ChildTask { .. } if delivered_id == id => format!("{key}/{}", cursor.occurrence),
        TaskKind::ChildTask { .. } | TaskKind::Timetable(_) => format!("{key}/{id}"),
        TaskKind::Copy(copy) => format!("{key}/{}", copy.dead_letter_id),
        TaskKind::CancelJob(cancellation) => {
            return (cancellation.key.clone(), cancellation.superseded.clone());
        }
    };
    let superseded =
        cursor.timing.iter().filter(|_| cursor.attempt == 1).flat_map(|timing| &timing.supersedes);
    let superseded_keys = superseded.map(|(child, occurrence, attempt)| {
        format!("{delivered_id}/{occurrence}/{attempt}/{child}")
    });
    (key, superseded_keys.collect())
}

/// The occurrence's due time as the receiver sees it, or 0 if the leader has not yet computed it
/// from the timetable.
pub fn delivered_due(task: &TaskRow, cursor: &CursorRow) -> InstantMs {
    match &task.kind {
        TaskKind::Created
        | TaskKind::Run(_)
        | TaskKind::CancelJob(_)
        | TaskKind::Notify(_)
        | TaskKind::Call(_) => occurrence_due(task, cursor.occurrence),
        TaskKind::ChildTask { due_ms, .. } => *due_ms,
        TaskKind::Copy(copy) => copy.due_ms,
        TaskKind::Timetable(_) => {
            cursor.timing.as_ref().and_then(|timing| timing.due_ms()).unwrap_or(0)
        }
    }
}

/// The task's position in its own timetable, or `None` if it has no timetable.
pub fn timing_of<'a>(task: &TaskRow, cursor: &'a CursorRow) -> Option<&'a TimetableCursor> {
    task.timetable().and(cursor.timing.as_deref())
}

/// The keys of a task's row and of its cursor.
fn task_row_keys(group: GroupId, id: ItemId) -> [Key; 2] {
    [Key::task(group, id).into(), Key::cursor(group, id).into()]
}

/// Reads a task and its cursor from outside the state machine.
pub fn read_task(
    rows: &dyn Rows,
    group: GroupId,
    id: ItemId,
) -> Result<Option<(TaskRow, CursorRow)>, StoreError> {
    // Read both rows at once. Otherwise the task could be removed in between, and the missing
    // cursor row would be mistaken for the initial cursor.
    let [Some(task), cursor] = &rows.get_many(&task_row_keys(group, id))?[..] else {
        return Ok(None);
    };
    let task = codec::decode(task)?;
    let stored = cursor.as_ref().map(|cursor| codec::decode(cursor)).transpose()?;
    let cursor = stored.unwrap_or_else(|| first_cursor(&task));
    Ok(Some((task, cursor)))
}

/// Reads a task's policy from outside the state machine. Returns `None` if the policy has since
/// been deleted with its last task.
pub fn read_policy(
    rows: &dyn Rows,
    group: GroupId,
    task: &TaskRow,
) -> Result<Option<Policy>, StoreError> {
    let row = Key::policy(group, task.policy).read(rows)?;
    Ok(row.map(|row| row.policy.with_url_path(&task.url_path)))
}

/// Loads the payload of a task that [`read_task`] returned. Returns `None` if the task has since
/// been removed.
pub fn read_payload(
    rows: &dyn Rows,
    group: GroupId,
    id: ItemId,
    found: (TaskRow, CursorRow),
) -> Result<Option<(TaskRow, CursorRow, Bytes)>, StoreError> {
    let loaded =
        with_payload(rows, group, found, |(task, _)| &task.payload, || read_task(rows, group, id))?;
    Ok(loaded.map(|((task, cursor), payload)| (task, cursor, payload)))
}
