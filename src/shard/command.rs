//! The commands of the shard state machine, as stored in the Raft log, and their replies.
//!
//! Enum variants are stored by position, so add new ones only at the end.

use boomerang_core::{
    AccessScope, Callback, ClientId, ClientLimits, ClientNumber, DeadLetterId, Grants, Headers,
    IdempotencyHash, InstantMs, Invalid, ItemId, NamespaceId, NamespaceName, Outcome, Owner,
    Policy, Quota, Recurrence, Retry, Roles, Tags,
};
use boomerang_schema::format::{Format, TestField};
use boomerang_schema::rows::feed::FeedLimits;
use boomerang_schema::rows::restore::Resume;
use boomerang_schema::rows::{
    ApiKeyRow, Applied, AuditRow, BulkProgress, BulkSpec, NamespaceRetry, Notification, Redacted,
    RequestHash, Schedule,
};
use boomerang_schema::sealing::{KeyFingerprint, WrappedKeys};
use boomerang_schema::{StoreError, codec};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::destinations::DestinationChange;
use crate::erase::{EraseRequest, NewErasure};
use crate::failed_entry::FailedEntry;
use crate::feed::FeedRequest;
use crate::jobs::{JobReply, JobRequest};
use crate::parking::WaitRequest;
use crate::plan::{CalendarChange, NewTimetable, Plan, Review};
use crate::slots::{Migration, PhaseOutcome, SlotMapUpdate};
use crate::workflows::{RunReply, RunRequest};

/// One Raft log entry: the requests that reached a shard while the previous entry was in flight.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    /// The storage format of this entry and the rows it writes. Encoded as the entry's first byte.
    #[serde(skip)]
    pub format: Format,
    /// The entry's term and index. Not encoded: the caller of [`apply`](crate::apply) sets it.
    #[serde(skip)]
    pub entry: Applied,
    /// The leader's timestamp.
    pub now_ms: InstantMs,
    /// The dispatch watermark: once this entry is applied, tasks due up to this time may be
    /// dispatched. Only [`Request::RewindClock`] lowers the shard's watermark. Ignored while
    /// delivery is paused.
    pub watermark_ms: InstantMs,
    /// This shard's limit on the history entries per namespace and hour. 0 disables history.
    pub history_per_namespace_max: u64,
    /// Used only to test storage format upgrades.
    pub test_field: TestField,
    /// The policies that this batch's create requests refer to by index.
    pub policies: Vec<Policy>,
    pub requests: Vec<Request>,
}

impl Batch {
    pub fn encode(&self, size_hint: usize) -> Bytes {
        codec::encode_sized(self.format, self, size_hint).into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, StoreError> {
        Ok(Self { format: Format::of(bytes).unwrap_or_default(), ..codec::decode(bytes)? })
    }
}

/// One command in a [`Batch`]. Applying it produces one [`Reply`].
///
/// The variants are in their stored order. This table groups them by purpose, with their replies:
///
/// ```text
/// A client's request for a task
///   Create           Created, Replaced, KeyHeld, IdempotencyKeyConflict, OverQuota,
///                    InvalidChange, StaleSequence, TooManyUnacknowledged
///   Cancel           Cancelled, TooLate, NotFound
///   Edit             Edited, Conflict, InvalidChange, TooLate, NotFound
///   Pause            Paused, Resumed, NotFound
///   Trigger          Triggered, AlreadyTriggered, InvalidChange, TooLate, NotFound
///   Backfill         Backfilled, InvalidChange, NotFound
///   Replay           Replayed, KeyHeld, NotFound, Job (with a rejection)
///   Purge            Done, NotFound
///   Bulk             Done, Exists, OverQuota, Stale
/// Jobs and workflows, which have their own requests and replies
///   Job              Job
///   Run              Run
/// Request IDs
///   BeginRequest     Done, Answered, Exists
///   EndRequest       Done, Exists
///   RememberTarget   Target
/// The progress of a task
///   Settle, SettleOverdue, Notify, Wake, CatchUp, Detach, Postpone, Wait        Settled, Stale
///   Review, Replan                                                              Done, Stale
/// Clients and settings, in the system shard
///   Administer       Done, Exists, NotFound, Stale, OutOfScope, Revoked, TooManyClients
///   AuditBatch, LogOut                                                          Done
/// Slot migration
///   Migration        Migration
///   SlotMapUpdate    Done, Exists
/// Retention and history
///   Prune, Expire, DueIndexProbe, HistoryFull, Feed, Reseal                     Done
///   Erase            Done, Erased, Stale
/// Leader transfer, verification and recovery
///   InFlightAttempts, DigestMarker, FailedEntry, RewindClock, RaiseFence        Done
///   PauseDelivery, ResumeDelivery                                               Done, Exists
/// ```
///
/// A request for a slot that the shard does not own gets [`Reply::WrongShard`], or
/// [`Reply::Stale`] if the slot's new owner will dispatch the task again. One that would add an
/// item that is being erased gets [`Reply::Erasing`]. One that might change a job can get
/// [`Reply::EntryFull`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Request {
    Create(Create),
    Cancel(Cancel),
    Settle(Settle),
    Administer(Box<Administer>),
    AuditBatch(AuditBatch),
    Edit(Edit),
    Pause(Pause),
    CatchUp(CatchUp),
    Detach(Detach),
    Replay(Replay),
    Purge(Purge),
    Prune(Prune),
    /// Changes nothing. Every replica computes a digest (a hash) of its current state and caches it
    /// under this number, so that the replicas can be compared at the same log position.
    DigestMarker(u64),
    /// Deletes dead letters that exceed the retention limits.
    Expire(Vec<DeadLetterId>),
    /// A slot migration phase on the source or target shard.
    Migration(Box<Migration>),
    SlotMapUpdate(Box<SlotMapUpdate>),
    /// Reports the earliest due time in the due-time index, so that scans can start there.
    DueIndexProbe(DueIndexProbe),
    RewindClock(RewindClock),
    /// Changes nothing. Tells the next leader which attempts the current leader still has in
    /// flight.
    InFlightAttempts(InFlightAttempts),
    Trigger(Trigger),
    Backfill(Backfill),
    /// Updates the bulk change with this owner and number.
    Bulk(Owner, u64, Box<BulkUpdate>),
    Job(Box<JobRequest>),
    Review(Box<Review>),
    Run(Box<RunRequest>),
    /// Reports that an internal workflow task without a callback, such as a timer, is due.
    Wake(ItemId),
    /// Revokes a login, identified by its client, start time and ID.
    LogOut(ClientNumber, InstantMs, u64),
    /// Restarts a recurring task from the current time after a clock that ran ahead has moved the
    /// task's cursor past due times that are still in the future.
    Replan(ItemId),
    RaiseFence(RaiseFence),
    /// Resumes delivery. The reply is [`Reply::Exists`] if it is not paused.
    ResumeDelivery(Resume),
    /// Skips or dead-letters a task that was overdue when delivery resumed. The dispatcher proposes
    /// it instead of delivering the task.
    SettleOverdue(ItemId),
    Wait(Box<WaitRequest>),
    Feed(Box<FeedRequest>),
    /// Pauses delivery as a restore does, so that [`Request::ResumeDelivery`] decides what happens
    /// to the existing tasks that are overdue.
    PauseDelivery,
    Postpone(Postpone),
    /// Reports that the history of these clients or namespaces fills its part of their byte quota.
    /// The shard records none of it for [`HISTORY_FULL_FOR_MS`](crate::HISTORY_FULL_FOR_MS).
    HistoryFull(Vec<Owner>),
    /// Settles an attempt whose job or workflow run has ended with this output. Unlike `Settle`, it
    /// is rejected by a shard that does not own the task's slot, because the sender must retry.
    Notify(Box<Notification>, Bytes),
    /// Changes nothing here. It is alone in its batch, and the caller of `apply` acts on it.
    FailedEntry(FailedEntry),
    /// Records that the leader is about to execute the state change with this request ID. The reply
    /// is [`Reply::Answered`] if it has been executed, and [`Reply::Exists`] if it may have been.
    BeginRequest(IdempotencyHash),
    /// Stores the response to a `BeginRequest`'s change. `None` if it was not executed after all.
    EndRequest(IdempotencyHash, NamespaceId, Option<Bytes>),
    Reseal(Box<crate::Reseal>),
    Erase(Box<EraseRequest>),
    /// Stores the item that a cancellation by key has found, unless an earlier request with this
    /// idempotency key has stored one. With a key that has expired, it only reads.
    RememberTarget(Owner, Idempotency, ItemId),
}

/// Raises the fencing terms and the dispatch watermark as a restore does, for a shard that may have
/// lost committed log entries. It does not pause delivery. In the system shard, it skips the client
/// and namespace numbers that those entries may have assigned. See [`restore`](crate::restore).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaiseFence {
    /// The wall clock, read after the leaders that wrote the lost entries have stopped.
    pub now_ms: InstantMs,
    /// The number of shards that the cluster was bootstrapped with.
    pub initial_shards: u16,
}

/// An update to the record of a bulk change, which applies one action to every task that matches a
/// filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BulkUpdate {
    /// Starts the change on behalf of the client with this name and these roles.
    Start(BulkSpec, ClientId, Roles),
    /// Stores the progress after a page of tasks. Applies only if `updates` is exactly one more
    /// than the stored value, so a repeated or late update is ignored.
    Advance(BulkProgress),
    Stop,
    /// Deletes the record, unless the change is still running.
    Delete,
}

/// Rewinds the shard's time and dispatch watermark. See [`clock_repair`](crate::clock_repair).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindClock {
    /// Tasks that may be in flight according to the current watermark. The list may be split across
    /// several requests.
    pub maybe_in_flight: Vec<ItemId>,
    /// The new time and watermark. If `maybe_in_flight` is split across several requests, only the
    /// last request sets this field.
    pub to: Option<ShardClock>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardClock {
    pub now_ms: InstantMs,
    pub watermark_ms: InstantMs,
}

/// Attempts that are in flight during a leader transfer. The old leader reports their outcomes to
/// the new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InFlightAttempts {
    pub attempts: Vec<InFlightAttempt>,
    /// The new leader redelivers attempts whose outcome it has not received by this time.
    pub until_ms: InstantMs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InFlightAttempt {
    pub id: ItemId,
    pub occurrence: u64,
    pub attempt: u32,
}

/// The result of a *probe*: a read of the first row of the due-time index. The result raises the
/// time at which scans of the index start, so that the scans skip the tombstones of deleted rows.
///
/// `probes` is the number of probes that the shard had applied at the time of the read. If another
/// probe has been applied since the read, this one is ignored.
///
/// A task that is scheduled after the read may be due before `first_ms`. So that scans do not miss
/// it, the shard tracks the earliest due time scheduled since the last probe, and never raises the
/// start of scans above that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DueIndexProbe {
    pub probes: u64,
    /// The due time of the first row, or [`InstantMs::MAX`] if the index is empty.
    pub first_ms: InstantMs,
    /// Like `first_ms`, but ignoring parked tasks.
    pub with_timer_ms: InstantMs,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Create {
    pub id: ItemId,
    pub owner: Owner,
    /// The owner's client name.
    pub client: ClientId,
    /// Index into [`Batch::policies`].
    pub policy: u16,
    pub due_ms: InstantMs,
    /// Whether `due_ms` counts from the entry's time.
    pub is_delay: bool,
    pub recurrence: Option<Recurrence>,
    pub tags: Option<Tags>,
    pub idempotency: Option<Idempotency>,
    pub sequence: Option<SenderSequence>,
    pub payload: Bytes,
    pub headers: Option<Box<Headers>>,
    /// Set if the task is a named schedule. `id` must then be in the slot that the name hashes to.
    pub schedule: Option<NewSchedule>,
    pub timetable: Option<Box<NewTimetable>>,
    /// 0 if occurrences never expire.
    pub expires_after_ms: u64,
    /// Whether the client's quota is used up. If so, the create request succeeds only if it
    /// duplicates an earlier one, or takes the place of a task that uses at least as many bytes.
    pub over_quota: bool,
    /// Applies if `tags` has a key. `id` must then be in the slot that the key hashes to.
    pub on_conflict: OnKeyConflict,
}

/// What a create request does if an unfinished task holds its key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnKeyConflict {
    #[default]
    Keep,
    /// The leader fills in the task that holds the key when it proposes the command, with that
    /// task's dispatch status.
    Replace(Option<Box<(ItemId, DispatchStatus)>>),
    Reject,
}

/// Makes the new task a named schedule, replacing the client's existing schedule of that name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSchedule {
    pub identity: Schedule,
    /// True if the client specified no first due time. If the interval is also unchanged, the new
    /// task keeps the due times of the schedule that it replaces.
    pub keeps_phase: bool,
}

/// Identifies a create request by its sender (a client instance) and sequence number, so that a
/// retry is not stored twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderSequence {
    /// A hash of the client and the sender's self-assigned name. The sender also chooses the slot
    /// for its create requests, and the hash is constructed to map to that slot.
    pub sender: IdempotencyHash,
    /// The sequence number, counted per sender and slot.
    pub number: u64,
    /// The sender will not retry any create request with a lower number: it has either received the
    /// response or given up.
    pub acknowledged_below: u64,
}

/// An idempotency key. Until it expires, repeating the create request or trigger returns the
/// original result and stores nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotency {
    pub hash: IdempotencyHash,
    pub expires_ms: InstantMs,
    /// Hash of the create request, to detect a different request that reuses the key. `None`
    /// for a trigger or a cancellation.
    pub request_hash: Option<RequestHash>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Cancel {
    pub id: ItemId,
    pub access_scope: AccessScope,
    pub dispatch_status: DispatchStatus,
    /// The client that asked, if any.
    pub by: Option<ClientId>,
}

/// What the leader knows about a task's current attempt when it proposes a command.
///
/// From the proposal until the reply, the leader dispatches no new attempt of the task. The status
/// therefore still covers every dispatched attempt when the command is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DispatchStatus {
    NotDispatched,
    /// This attempt may be in flight. By the time the command is applied, the attempt may have been
    /// settled, and the task's cursor may be at a later one.
    MaybeInFlight {
        occurrence: u64,
        attempt: u32,
    },
    /// The leader does not know whether the current attempt was dispatched. The attempt may be in
    /// flight if it is due at or before the dispatch watermark.
    Unknown,
}

/// Records the outcome of an attempt.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Settle {
    pub id: ItemId,
    pub occurrence: u64,
    pub attempt: u32,
    pub outcome: Outcome,
    /// If the attempt ran as a job in a queue, the number of times that the queue retried the job.
    /// Otherwise 0. The task history, dead letters and workflow steps report
    /// `attempt + job_retries` as the number of attempts.
    pub job_retries: u32,
    /// When the attempt was dispatched.
    pub dispatched_ms: InstantMs,
    /// The next occurrence, if the task has a timetable.
    pub plan: Option<Box<Plan>>,
}

/// Changes a task, unless an attempt may be in flight.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Edit {
    pub id: ItemId,
    pub access_scope: AccessScope,
    pub dispatch_status: DispatchStatus,
    /// If set, the edit applies only if the task has this version.
    pub version: Option<u64>,
    pub change: Change,
}

/// The editable fields of a task. `None` leaves a field unchanged.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Change {
    pub due_ms: Option<InstantMs>,
    /// See [`Create::is_delay`].
    pub is_delay: bool,
    pub payload: Option<Bytes>,
    pub callback: Option<Callback>,
    pub retry: Option<Retry>,
    /// `Some(None)` removes the dead-letter URL.
    pub dead_letter: Option<Option<String>>,
    pub headers: Option<Box<Headers>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Pause {
    pub id: ItemId,
    pub access_scope: AccessScope,
    /// `true` pauses the task and `false` resumes it.
    pub paused: bool,
    pub dispatch_status: DispatchStatus,
    /// The reason for a pause.
    pub note: Option<Box<str>>,
    /// The next occurrence, when resuming a task with a timetable.
    pub plan: Option<Box<Plan>>,
}

/// Skips or merges missed occurrences, starting at `occurrence`. The dispatcher proposes it instead
/// of delivering an occurrence that is too late, or that a task's timetable has not given a due
/// time yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatchUp {
    pub id: ItemId,
    pub occurrence: u64,
    /// The occurrence to continue with, if the task has a timetable.
    pub plan: Option<Box<Plan>>,
}

/// Makes an occurrence due again later, because a quota does not allow it now. If it is missed by
/// then, the task catches up as usual.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Postpone {
    pub id: ItemId,
    pub occurrence: u64,
    pub until_ms: InstantMs,
}

/// Turns this occurrence into a child task with the ID `child_task`, so that the next occurrence
/// does not wait for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detach {
    pub id: ItemId,
    pub occurrence: u64,
    pub child_task: ItemId,
    /// The next occurrence, if the task has a timetable.
    pub plan: Option<Box<Plan>>,
}

/// Delivers a task immediately. A one-shot task becomes due now. A recurring task is left
/// unchanged, and a one-shot copy is created with the ID `copy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trigger {
    pub id: ItemId,
    pub access_scope: AccessScope,
    pub dispatch_status: DispatchStatus,
    pub copy: ItemId,
    /// Makes the trigger of a recurring task idempotent. The key must map to the task's slot.
    pub idempotency: Option<Idempotency>,
}

/// Redelivers the finished occurrences that were due from `from_ms` to `until_ms`, inclusive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backfill {
    pub id: ItemId,
    pub access_scope: AccessScope,
    pub from_ms: InstantMs,
    pub until_ms: InstantMs,
    /// Preallocated IDs for the child tasks. Surplus IDs are ignored.
    pub child_tasks: Vec<ItemId>,
    /// The task's timetable, restricted to the range.
    pub timetable: Option<Box<NewTimetable>>,
}

/// Turns a dead letter back into a task. A one-time task gets its ID and key back. Any other
/// occurrence becomes a child task with the ID `child_task`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Replay {
    pub dead_letter_id: DeadLetterId,
    pub access_scope: AccessScope,
    pub child_task: ItemId,
    /// Replaces the stored payload.
    pub payload: Option<Bytes>,
    /// Rejects the request if the task cannot get its ID and key back, instead of creating a child
    /// task.
    pub is_retry: bool,
}

/// Deletes a dead letter.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Purge {
    pub dead_letter_id: DeadLetterId,
    pub access_scope: AccessScope,
}

/// Deletes rows whose retention period has passed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Prune {
    /// The expired idempotency keys, given as rows of the expiry index. Each row lists keys that
    /// expire at the same time, and is identified by that time and its first key.
    pub idempotency: Vec<(InstantMs, IdempotencyHash)>,
    /// Idle senders (see [`SenderSequence`]), each with the time of its last create request as the
    /// leader read it. A sender that has created a task since then is kept.
    pub senders: Vec<(IdempotencyHash, InstantMs)>,
    /// Deletes the task history of every hour that ended by this time.
    pub history_before: InstantMs,
    /// The hour and owner of each history count to delete and subtract from the usage.
    pub history_uses: Vec<(InstantMs, Owner)>,
}

/// An administrative action and its audit log entry, which are stored atomically.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Administer {
    pub action: AdminAction,
    /// The audit log entry, stored only if the action succeeds. Its timestamp is replaced with the
    /// shard's time.
    pub entry: AuditRow,
    /// Set if the caller administers only this namespace. The action is then rejected if it affects
    /// a client that has a role outside the namespace.
    pub admin_namespace: Option<NamespaceId>,
    /// `None` for a node's own action.
    pub authority: Option<Authority>,
}

/// What a caller's permission depends on. A request can wait for seconds after it was authorized,
/// so the action is rejected unless this still holds when it is applied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Authority {
    /// Must not be suspended. `None` for an administrator of all namespaces.
    pub namespace: Option<NamespaceName>,
    /// `None` if the caller is not registered, as with a JWT.
    pub client: Option<AuthorizedClient>,
}

/// Must match the stored client.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AuthorizedClient {
    pub name: ClientId,
    pub number: ClientNumber,
    pub password_hash: Redacted<String>,
    pub grants: Grants,
    /// The API key with which the caller logged in.
    pub key_id: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AdminAction {
    PutClient(PutClient),
    /// Removes the client with this name, but only if it also has this number. The name may since
    /// have been given to a new client.
    RemoveClient(ClientId, ClientNumber),
    PutApiKey(PutApiKey),
    RemoveApiKey(String),
    /// Creates a namespace or updates its note.
    PutNamespace(NamespaceName, String),
    /// Stores the key that encrypts webhook secrets. That key is itself wrapped (encrypted) with an
    /// operator key. This is a compare-and-swap: the fingerprint must identify the operator key
    /// that wraps the currently stored key, or be `None` if no key is stored yet.
    PutSealing(WrappedKeys, Option<KeyFingerprint>),
    /// Switches the cluster to this storage format. Older releases cannot read it.
    Upgrade(Format),
    /// Raises the number of shards to the first value, and starts a rebalance. The second is the
    /// cluster's initial number of shards.
    SetShardCount(u16, u16),
    /// Sets an owner's quota. An empty quota removes it.
    PutQuota(Owner, Quota),
    PutRetryDefaults(NamespaceName, NamespaceRetry),
    Calendar(CalendarChange),
    Destination(Box<DestinationChange>),
    /// Enables a namespace's history feed or changes its limits. `None` disables it.
    PutFeed(NamespaceId, Option<FeedLimits>),
    PutCallbackAllow(NamespaceName, Vec<String>),
    /// Suspends (`true`) or resumes a namespace.
    Suspend(NamespaceName, bool),
    CancelRebalance,
    StartErasure(NewErasure),
}

/// The authentication activity that a node has buffered since its last report, and the audit log
/// entries to prune.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct AuditBatch {
    /// The IDs of API keys that were used, each with the time of use.
    pub keys: Vec<(String, InstantMs)>,
    /// New audit log entries. They keep their own timestamps.
    pub entries: Vec<AuditRow>,
    /// Deletes the audit log entries with lower numbers.
    pub prune_before: u64,
    /// The numbers of additional entries to delete. They record rejected logins, which are pruned
    /// separately because any unauthenticated peer can cause them.
    pub prune_rejected: Vec<u64>,
    /// A lower bound on the numbers of the rejected-login entries that remain after this batch.
    pub rejected_from: u64,
    /// Reports that a shard was recovered from a lost quorum at this time; otherwise 0.
    pub rollback_ms: InstantMs,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutClient {
    pub client: ClientId,
    pub password_hash: String,
    pub grants: Grants,
    pub policy: Option<Policy>,
    pub limits: ClientLimits,
    /// Set only for a cluster's first client: the secret with which nodes sign login cookies. If
    /// the secret is set and the client already exists, the request changes nothing.
    pub bootstrap_secret: Option<Vec<u8>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PutApiKey {
    pub key_id: String,
    pub client: ClientId,
    pub label: String,
    pub secret_hash: [u8; 32],
    pub expires_ms: Option<InstantMs>,
    /// The ID of the key being rotated out, and the latest time at which that key expires.
    pub replaces: Option<(String, InstantMs)>,
}

impl PutApiKey {
    pub(crate) fn into_row(self, since_ms: InstantMs) -> ApiKeyRow {
        let Self { key_id: _, client, label, secret_hash, expires_ms, replaces: _ } = self;
        ApiKeyRow {
            client,
            label,
            secret_hash: Redacted(secret_hash),
            since_ms,
            expires_ms,
            used_ms: 0,
        }
    }
}

/// The result of one request. It is identical on every replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The item that the first [`Request::RememberTarget`] with this idempotency key has stored.
    Target(ItemId),
    Created {
        id: ItemId,
        due_ms: InstantMs,
        /// The task was stored by an earlier, equivalent create request, or it holds the key.
        duplicate: bool,
    },
    /// The task or schedule replaced an existing one with the same key or name.
    Replaced {
        id: ItemId,
        due_ms: InstantMs,
    },
    /// The task `id` is now due. If the triggered task is recurring, `id` is its one-shot copy.
    Triggered {
        id: ItemId,
        due_ms: InstantMs,
    },
    /// The result of an earlier trigger with the same idempotency key. Nothing was changed.
    AlreadyTriggered {
        id: ItemId,
        due_ms: InstantMs,
    },
    /// The number of occurrences that will be redelivered.
    Backfilled {
        occurrences: u64,
    },
    /// The task was cancelled before any attempt of its current occurrence was dispatched.
    Cancelled,
    /// This attempt was dispatched or may be in flight. If the request was a cancellation, it still
    /// prevented all later attempts. If it was an edit or trigger, nothing was changed.
    TooLate {
        occurrence: u64,
        attempt: u32,
    },
    NotFound,
    /// The dispatcher's request was applied: for example, an attempt's outcome was recorded, or the
    /// task caught up on missed occurrences.
    Settled,
    /// The request no longer applies, for example because the attempt was already settled or the
    /// task no longer exists.
    Stale,
    /// The request succeeded and has no result to return.
    Done,
    /// The change was already made, or a conflicting change was made first. For example, the object
    /// already exists. Nothing was changed.
    Exists,
    /// The caller administers one namespace, but the action affects a client that has roles outside
    /// that namespace. Nothing was changed.
    OutOfScope,
    /// The caller has lost its [`Authority`]. Nothing was changed.
    Revoked,
    Edited {
        version: u64,
        due_ms: InstantMs,
    },
    /// The change is not valid for this task. Nothing was changed.
    InvalidChange(Invalid),
    /// The task has this version instead of the expected one. Nothing was changed.
    Conflict {
        version: u64,
    },
    /// The task is paused: no further attempts are dispatched until it is resumed. `in_flight` is
    /// the occurrence and attempt that may still be in flight.
    Paused {
        in_flight: Option<(u64, u32)>,
    },
    /// The task is not paused any more. `due_ms` is its next due time, or 0 if it has ended because
    /// its remaining occurrences passed during the pause.
    Resumed {
        due_ms: InstantMs,
    },
    /// The dead letter became the task with this ID.
    Replayed {
        id: ItemId,
    },
    /// The sender has already acknowledged or abandoned this sequence number. Nothing was stored.
    StaleSequence,
    /// The client has reached its quota or its limit of bulk changes. Nothing was stored.
    OverQuota,
    /// The namespace has `limit` clients. Nothing was stored.
    TooManyClients {
        limit: u64,
    },
    /// A different request already used the idempotency key, and created the task `id`. Nothing
    /// was stored.
    IdempotencyKeyConflict {
        id: ItemId,
    },
    /// The unfinished task `id` holds the key. Nothing was stored.
    KeyHeld {
        id: ItemId,
    },
    /// The request refers to a slot that this shard has released or not yet acquired. Nothing was
    /// changed.
    WrongShard,
    /// The new item's namespace, or one of its labels, is being erased. Nothing was stored.
    Erasing,
    /// The new schedule would end before its first due time. Nothing was stored.
    ScheduleEnded,
    /// The log entry has reached its limit of stored data. Nothing was changed, and the request can
    /// be proposed again at once.
    EntryFull,
    /// This many of the request's rows, counted from the first, need no further request.
    Erased(usize),
    Migration(Box<PhaseOutcome>),
    /// The sender has reached the limit of unacknowledged create requests. Nothing was stored.
    TooManyUnacknowledged {
        limit: usize,
    },
    /// The stored response to an earlier copy of the request.
    Answered(Bytes),
    Run(RunReply),
    Job(JobReply),
}
