//! Declares every kind of row, once. [`declare`] explains the syntax and what it generates.
//!
//! A key is the Raft group (two bytes), the tag, and then the fields. Numbers are big-endian, so
//! byte order matches numeric order. Never reuse a tag or change the meaning of a key.
//!
//! - Keys in per-client indexes start with the owner (client number and namespace number), so the
//!   cost of listing one client's tasks does not depend on the other clients' tasks.
//! - Payloads and jobs are sorted by slot, so a slot migration skips those of other slots. A whole
//!   queue can be in one slot, whereas tasks and runs are spread over all.
//! - History is bucketed by hour, so expiring an hour takes one range deletion.
//!
//! A new kind also needs a rule in `src/shard/erase/rules.rs`, which says how it is erased.
//!
//! Every row that a tenant can create needs a bound per namespace:
//!
//! | Rows | Bound |
//! | --- | --- |
//! | Tasks, jobs, runs, dead letters, history and idempotency keys | The byte quota |
//! | Their indexes, cursors, policies, payloads and counters | The rows that they belong to |
//! | Overrides of concurrency keys | The byte quota |
//! | Senders, which expire after ten minutes, and idle concurrency keys | The rate quota |
//! | Clients, queues, workers and bulk changes | [`NamespaceCountersRow`] |
//! | API keys, logouts and quotas of a client | A limit per client, and they are deleted with it |
//! | Logouts of JWT subjects | One row per subject that the issuer has vouched for |
//! | Workflows, date lists, destinations and the feed | Their own limits per namespace |
//! | Audit entries | A rate limit per namespace, and the retention period |

mod declare;

use std::fmt::{self, Debug};
use std::marker::PhantomData;

use boomerang_core::{
    ClientNumber, DeadLetterId, DestinationName, GroupId, IdempotencyHash, InstantMs, ItemId,
    JobState, NamespaceId, NamespaceName, Owner, Partition, PolicyId, QueueName, Slot, WorkerId,
    WorkflowName,
};
use bytes::Bytes;
use declare::{CACHED, EMPTY, OPAQUE, POINT, SCAN, WRITE_ONCE, rows};
pub use declare::{Flags, LogRow, RowKind, StateRow};

use crate::error::StoreError;
use crate::keys::fields::{
    Arg, BySlot, Field, Finished, Hour, Inverted, NewestFirst, Terminated, WholeRun,
};
use crate::keys::jobs::{DeadlineKind, Hash, LanePosition};
use crate::keys::parking::DestinationId;
use crate::keys::workflows::StepRef;
use crate::keys::{HistoryId, Key, KeyRange, RowKey, TagKind};
use crate::rows::destinations::*;
use crate::rows::erasure::{ErasingRow, ErasuresRow};
use crate::rows::feed::*;
use crate::rows::job_steps::{JobStepRow, RemovedStepsRow};
use crate::rows::jobs::*;
use crate::rows::lineage::*;
use crate::rows::logouts::*;
use crate::rows::migration::ImportRow;
use crate::rows::queue_history::QueueHistoryRow;
use crate::rows::raft::*;
use crate::rows::requests::RequestRow;
use crate::rows::schedules::*;
use crate::rows::workflows::*;
use crate::rows::*;

const SYSTEM: GroupId = GroupId::SYSTEM;
/// The pseudo group of the rows that describe the node as a whole. It sorts after all real groups.
pub const NODE: GroupId = GroupId(u16::MAX);

/// Names the set of [`POINT`] tags. Only rows with these tags are added to Bloom filters.
///
/// Change the name whenever an existing tag joins the set. Otherwise RocksDB keeps using old
/// filters, which lack that tag's rows, and lookups miss those rows. A new name prevents this,
/// because each SST file records the name its filter was built with, and RocksDB ignores a filter
/// with a different name. Tags that no release has written yet need no new name.
pub const PREFIX_EXTRACTOR_NAME: &str = "read-alone-2";

rows! {
    /// A parsed key of the state.
    enum StateKey: StateRow;

    // Raft and slots.

    LastApplied [8, 1]: applied() -> Applied, POINT;
    Membership [8, 2]: membership() -> AppliedMembershipRow, POINT;
    ShardMeta [8, 3]: shard_meta() -> ShardMetaRow, POINT | CACHED;
    /// The slots that the shard owns.
    Owned [8, 5]: owned() -> OwnedRow, POINT | CACHED;
    /// The cluster's slot map.
    Slots [8, 6] in SYSTEM: slots() -> SlotsRow, POINT;
    /// Tells whether an entry that is no longer in the log is part of this replica's history.
    TermStarts [8, 7]: term_starts() -> TermStartsRow, POINT;
    /// The progress of the last migration into this shard.
    Import [8, 8]: import() -> ImportRow, POINT;
    /// Keys that have changed in the slots that are migrating away, without their group. `end`
    /// counts the changes up to the last of these.
    Changes [122]: changes(end: u64) -> Vec<Bytes>, SCAN;
    /// An operator had every replica skip the log entry with this index.
    SkippedEntry [120]: skipped_entry(index: u64) -> (), POINT;
    /// Written at every startup, because RocksDB must have seen a state write before it can read
    /// only flushed data.
    NodeOpened [0] in NODE: node_opened() -> (), SCAN | EMPTY;

    // Tasks.

    Task [1]: task(id: ItemId) -> TaskRow, POINT | WRITE_ONCE, slot = id.slot();
    Cursor [3]: cursor(id: ItemId) -> CursorRow, POINT, slot = id.slot();
    /// Lists the task's child tasks.
    ChildTasks [14]: child_tasks(id: ItemId) -> ChildTasksRow, POINT, slot = id.slot();
    Policy [4]: policy(id: PolicyId) -> PolicyRow, POINT | CACHED;
    Payload [19]: payload(id: PayloadId) -> PayloadRow,
        POINT | WRITE_ONCE | OPAQUE, slot = id.task.slot();
    /// The payload's reference count.
    PayloadUses [20]: payload_uses(id: PayloadId) -> PayloadUsesRow, POINT, slot = id.task.slot();
    /// Maps the hash of a schedule's name to its task.
    Schedule [23]: schedule(name: IdempotencyHash) -> ScheduleRow, POINT, slot = name.slot();
    ScheduleHistory [82]: schedule_history(name: IdempotencyHash) -> ScheduleHistoryRow,
        POINT, slot = name.slot();
    /// Maps the hash of a task key to the unfinished tasks that have it.
    TaskKey [80]: task_key(key: IdempotencyHash) -> TaskKeyRow, POINT, slot = key.slot();
    Idempotency [6]: idempotency(hash: IdempotencyHash) -> IdempotencyRow,
        POINT, slot = hash.slot();
    /// Lists idempotency keys, starting with `hash`, that expire together. They belong to many
    /// slots, so the row does not migrate: a migration's target shard rebuilds it instead.
    IdempotencyExpiry [13]: idempotency_expiry(expires_ms: InstantMs, hash: IdempotencyHash)
        -> Vec<IdempotencyHash>, SCAN;
    /// Deduplication state for a sender: a client instance that numbers its create requests.
    Sender [16]: sender(hash: IdempotencyHash) -> SenderRow, POINT, slot = hash.slot();
    /// A recent request with a request ID. It expires within minutes, and so does not migrate.
    RecentRequest [121]: recent_request(period: u64, id: IdempotencyHash) -> RequestRow, POINT;
    /// The owner's quota usage in this shard.
    Usage [21]: usage(owner: Owner) -> UsageRow, POINT | CACHED;

    // Indexes of unfinished tasks.

    DueIndex [2]: due_index(due_ms: InstantMs, id: ItemId) -> DueIndexRow,
        SCAN | WRITE_ONCE, slot = id.slot();
    /// The owner's due-time index.
    ByClient [11]: by_client(owner: Owner, due_ms: InstantMs, id: ItemId) -> DueIndexRow,
        SCAN | WRITE_ONCE, slot = id.slot();
    /// Indexes names and keys.
    ByTag [12]: by_tag(owner: Owner, kind: TagKind, text: Terminated, id: ItemId) -> (),
        SCAN | WRITE_ONCE, slot = id.slot();
    /// The owner's due-time index for `label`, which has the form `key=value`.
    ByLabel [25]: by_label(owner: Owner, label: Terminated, due_ms: InstantMs, id: ItemId)
        -> DueIndexRow, SCAN | WRITE_ONCE, slot = id.slot();
    /// The tasks that wait for a destination that is paused or has limits.
    Parked [105]: parked(destination: DestinationId, due_ms: InstantMs, id: ItemId) -> (),
        SCAN | WRITE_ONCE, slot = id.slot();
    /// The parked tasks that expire. They have no timer, so the leader finds them here.
    ParkedExpiry [107]: parked_expiry(expires_ms: InstantMs, id: ItemId) -> (),
        SCAN | WRITE_ONCE, slot = id.slot();

    // Dead letters and history.

    DeadLetter [5]: dead_letter(id: DeadLetterId) -> DeadLetterRow, POINT, slot = id.task.slot();
    /// The owner's index of dead letters.
    ClientDeadLetter [15]: client_dead_letter(owner: Owner, id: DeadLetterId) -> (),
        SCAN, slot = id.task.slot();
    /// Indexes dead letters by each label, and by their [key](crate::keys::key_as_label). Those of
    /// jobs are apart, so that a search need not read them.
    DeadLetterByLabel [117]: dead_letter_by_label(
        namespace: NamespaceId, of_job: bool, label: Terminated, id: DeadLetterId
    ) -> (), SCAN, slot = id.task.slot();
    /// `hour` is that of `id.ended_ms`.
    History [7]: history(hour: Hour, namespace: NamespaceId, id: HistoryId) -> HistoryRow,
        SCAN, slot = id.task.slot();
    /// The index of finished tasks. An entry refers to the task's last history row.
    HistoryByTag [85]:
        history_by_tag(hour: Hour, namespace: NamespaceId, tag: Finished, id: HistoryId) -> (),
        SCAN, slot = id.task.slot();
    /// Counts the history entries of a client or namespace in the hour.
    HistoryUse [22]: history_use(hour: Hour, owner: Owner) -> HistoryUseRow, POINT | CACHED;
    /// Maps the hash of a task key to the last task that finished with it in the hour.
    FinishedTaskKey [81]: finished_task_key(hour: Hour, key: IdempotencyHash) -> TaskKeyRow,
        POINT, slot = key.slot();

    // The history feed. None of these rows belongs to a slot, so they never migrate.

    /// The system shard's row is the original. Every other shard stores a copy.
    FeedSettings [110]: feed_settings() -> FeedSettingsRow, POINT;
    Feed [111]: feed(namespace: NamespaceId) -> FeedRow, POINT;
    FeedEntry [112]: feed_entry(namespace: NamespaceId, position: FeedPosition) -> FeedEntryRow,
        SCAN;

    // Clients and namespaces.

    /// The system shard's counters and the cluster's shared secrets.
    AccessMeta [8, 4] in SYSTEM: access_meta() -> AccessMetaRow, POINT;
    Client [9] in SYSTEM: client(name: String) -> ClientRow, POINT;
    ApiKey [10] in SYSTEM: api_key(id: String) -> ApiKeyRow, POINT;
    Logouts [70] in SYSTEM: logouts(client: ClientNumber) -> LogoutsRow, SCAN;
    Namespace [17] in SYSTEM: namespace(name: NamespaceName) -> NamespaceRow, POINT;
    Audit [18] in SYSTEM: audit(number: u64) -> AuditRow, SCAN;
    Quota [24] in SYSTEM: quota(owner: Owner) -> QuotaRow, POINT;
    /// The bulk changes that the owner has started.
    Bulk [27] in SYSTEM: bulk(owner: Owner) -> BulkRow, POINT;
    Destination [100] in SYSTEM: destination(namespace: NamespaceId, name: DestinationName)
        -> DestinationRow, SCAN | CACHED;
    /// When an attempt was last granted under the destination's rate limit, and to which request.
    /// Stored only for limits below one attempt per second.
    RateGrant [106] in SYSTEM: rate_grant(destination: DestinationId)
        -> (InstantMs, TokenRequest), SCAN;

    // Erasures.

    Erasures [8, 9] in SYSTEM: erasures() -> ErasuresRow, POINT | CACHED;
    Erasing [8, 10]: erasing() -> ErasingRow, POINT | CACHED;

    // The calendar: time zones and date lists.

    Calendar [43] in SYSTEM: calendar() -> CalendarRow, POINT | CACHED;
    Zone [44] in SYSTEM: zone(name: String) -> ZoneRow, POINT | OPAQUE;
    Dates [45] in SYSTEM: dates(namespace: NamespaceId, name: String) -> DatesRow, POINT;
    /// The shard's progress in rechecking its timetables after a change of the calendar.
    Review [46]: review() -> ReviewRow, POINT | CACHED;
    /// A task whose timetable uses the calendar.
    CalendarUser [47]: calendar_user(id: ItemId) -> (), SCAN, slot = id.slot();

    // Queues, jobs and workers.

    Queue [37] in SYSTEM: queue(namespace: NamespaceId, name: QueueName) -> QueueRow,
        POINT | CACHED;
    Worker [38] in SYSTEM: worker(namespace: NamespaceId, id: WorkerId) -> WorkerRow,
        POINT | CACHED;
    NamespaceCounters [39] in SYSTEM: namespace_counters(namespace: NamespaceId)
        -> NamespaceCountersRow, POINT | CACHED;
    /// Counts the queues whose [creator](QueueRow::creator) is this client. Deleted at 0.
    CreatedQueues [74] in SYSTEM: created_queues(owner: Owner) -> u64, POINT;
    QueuePartition [32]: partition(partition: Partition) -> PartitionRow,
        POINT | CACHED, slot = partition.slot;
    /// Has a fixed maximum size, and is deleted with the partition's row.
    QueueHistory [115]: queue_history(partition: Partition) -> QueueHistoryRow,
        POINT, slot = partition.slot;
    /// Keeps a delayed request from adding a job to a deleted queue. The value is the version that
    /// the queue's settings had when the queue was deleted.
    ///
    /// Each such request carries the settings version that the leader read. The state machine
    /// rejects the request unless that version is greater than the one in this row.
    ClosedVersion [73]: closed_version(namespace: NamespaceId, slot: Slot) -> u64,
        POINT | CACHED, slot = *slot;
    Job [28]: job(id: BySlot) -> JobRow, POINT, slot = id.slot();
    /// What the job's worker must do: the command, container or handler, and the payload.
    JobInput [29]: job_input(id: BySlot) -> JobInputRow,
        POINT | WRITE_ONCE | OPAQUE, slot = id.slot();
    /// An earlier attempt. The latest attempt is stored in the job row instead.
    JobAttempt [30]: job_attempt(id: BySlot, claim: u32) -> JobAttemptRow, POINT, slot = id.slot();
    /// An attempt's result and the end of its log.
    JobOutput [31]: job_output(id: BySlot, claim: u32) -> OutputRow,
        POINT | OPAQUE, slot = id.slot();
    JobStep [113]: job_step(id: BySlot, number: u32) -> JobStepRow,
        POINT | OPAQUE, slot = id.slot();
    RemovedSteps [114]: removed_steps(id: BySlot) -> RemovedStepsRow, POINT, slot = id.slot();
    Lane [33]: lane(partition: Partition, lane: Hash) -> LaneRow,
        POINT | CACHED, slot = partition.slot;
    /// The state of a concurrency key that has unfinished jobs, overrides or a recent claim.
    ConcurrencyKey [34]: concurrency_key(partition: Partition, hash: Hash) -> ConcurrencyKeyRow,
        POINT, slot = partition.slot;
    /// Lists concurrency keys by [rank](ConcurrencyKeyRow::rank).
    KeyBacklog [92]: key_backlog(partition: Partition, rank: u32, hash: Hash) -> (),
        SCAN | WRITE_ONCE, slot = partition.slot;
    /// When the row of an idle concurrency key is deleted.
    KeyExpiry [93]: key_expiry(at_ms: InstantMs, partition: Partition, hash: Hash) -> (),
        SCAN | WRITE_ONCE, slot = partition.slot;
    /// The job that has started and that the other jobs of an ordered flow wait for. See
    /// [`Flow::order_id`].
    OrderHolder [94]: order_holder(partition: Partition, flow: Hash) -> KeyHolderRow,
        POINT, slot = partition.slot;
    /// A finished job. The number increases in the order in which the partition's jobs finished.
    EndedJob [35]: ended_job(partition: Partition, number: u64) -> EndedRow,
        POINT | WRITE_ONCE, slot = partition.slot;
    /// The job that holds the idempotency key with this hash, in a
    /// [scope](JobSpec::idempotency_scope).
    JobIdempotency [36]: job_idempotency(partition: Partition, hash: Hash, scope: Hash)
        -> KeyHolderRow, POINT, slot = partition.slot;
    /// The jobs that a client's `key` with this hash refers to.
    JobKey [90]: job_key(partition: Partition, hash: Hash, client: ClientNumber)
        -> ApplicationKeyRow, POINT, slot = partition.slot;
    WaitingJob [40]: waiting_job(partition: Partition, lane: Hash, position: LanePosition)
        -> WaitingRow, SCAN | WRITE_ONCE, slot = position.id.slot();
    /// Lists the [delayed](JobRow::is_delayed) jobs of all lanes by due time.
    DelayedJob [97]: delayed_job(partition: Partition, position: LanePosition) -> DelayedRow,
        SCAN | WRITE_ONCE, slot = position.id.slot();
    JobByState [41]: job_by_state(partition: Partition, state: JobState, id: Inverted) -> (),
        SCAN | WRITE_ONCE, slot = id.slot();
    /// The jobs that [wait for a retry](JobRow::awaits_retry), which can be few in a long backlog.
    RetryingJob [119]: retrying_job(partition: Partition, id: Inverted) -> (),
        SCAN | WRITE_ONCE, slot = id.slot();
    /// Indexes every retained job by its `key` and by its concurrency key.
    JobByKey [91]: job_by_key(partition: Partition, hash: Hash, id: Inverted) -> (),
        SCAN | WRITE_ONCE, slot = id.slot();
    /// Indexes every retained job by each `label`, which has the form `key=value`.
    JobByLabel [98]: job_by_label(partition: Partition, label: Terminated, id: Inverted) -> (),
        SCAN | WRITE_ONCE, slot = id.slot();
    /// See [`JobRow::deadline`].
    JobDeadline [42]: job_deadline(kind: DeadlineKind, at_ms: InstantMs, id: ItemId) -> (),
        SCAN | WRITE_ONCE, slot = id.slot();

    // Workflows and runs.

    Workflow [64] in SYSTEM: workflow(namespace: NamespaceId, name: WorkflowName) -> WorkflowRow,
        POINT;
    WorkflowVersion [65] in SYSTEM:
        workflow_version(namespace: NamespaceId, version: u64, name: WorkflowName) -> VersionRow,
        POINT | OPAQUE;
    Catalog [66] in SYSTEM: catalog(namespace: NamespaceId) -> CatalogRow, POINT;
    Run [50]: run(id: WholeRun) -> RunRow, POINT, slot = id.slot();
    /// This row and the next two exist once per run, and use step number 0.
    RunHead [51]: run_head(id: ItemId, step: StepRef) -> HeadRow, POINT | OPAQUE, slot = id.slot();
    RunInput [52]: run_input(id: ItemId, step: StepRef) -> ValueRow,
        POINT | OPAQUE, slot = id.slot();
    RunOutput [53]: run_output(id: ItemId, step: StepRef) -> ValueRow,
        POINT | OPAQUE, slot = id.slot();
    StepDefinition [54]: step_definition(id: ItemId, step: StepRef) -> StepDefinitionRow,
        POINT | OPAQUE, slot = id.slot();
    Step [55]: step(id: ItemId, step: StepRef) -> StepRow, POINT, slot = id.slot();
    StepOutput [56]: step_output(id: ItemId, step: StepRef) -> ValueRow,
        POINT | OPAQUE, slot = id.slot();
    /// The items that a fan-out step iterates over. The child index is the page number.
    StepItems [57]: step_items(id: ItemId, page: StepRef) -> ItemsRow,
        POINT | OPAQUE, slot = id.slot();
    /// In this row and the next, the step number is the page number.
    Worklist [58]: worklist(id: ItemId, page: StepRef) -> WorklistRow, POINT, slot = id.slot();
    RunHistory [59]: run_history(id: ItemId, page: StepRef) -> RunHistoryRow,
        POINT, slot = id.slot();
    /// Indexes the steps that wait for a signal, a step token or an approval.
    WaitingStep [96]: waiting_step(id: ItemId, step: StepRef) -> (), SCAN, slot = id.slot();
    /// Maps an idempotency key to the run that holds the key. The slot is that of the run.
    RunIdempotency [60]: run_idempotency(slot: Slot, hash: IdempotencyHash) -> RunKeyHolderRow,
        POINT, slot = *slot;
    /// The runs that have an application key; see [`crate::keys::workflows::app_key_hash`]. The
    /// slot is that of the runs.
    RunKey [95]: run_key(slot: Slot, hash: IdempotencyHash) -> AppKeyRow, POINT, slot = *slot;
    /// The runs that share a concurrency key.
    RunConcurrency [61]: run_concurrency(hash: IdempotencyHash) -> ConcurrencyLimitRow,
        POINT, slot = hash.slot();
    /// An entry in a [list](crate::keys::workflows::list) of runs.
    ListedRun [62]: listed_run(list: IdempotencyHash, id: NewestFirst) -> (),
        SCAN, slot = id.slot();
    /// Indexes every listed run by each `label`, which has the form `key=value`.
    RunByLabel [116]: run_by_label(namespace: NamespaceId, label: Terminated, id: NewestFirst)
        -> (), SCAN, slot = id.slot();
    RunExpiry [63]: run_expiry(at_ms: InstantMs, id: ItemId) -> (), SCAN, slot = id.slot();
}

rows! {
    /// A parsed key of the Raft log.
    enum LogKey: LogRow;

    LogVote [0]: log_vote() -> VoteRow, POINT;
    /// The last entry that was purged from the group's Raft log.
    LogPurged [1]: log_purged() -> Applied, POINT;
    /// The ID of this node's replica of the group.
    LogReplica [2]: log_replica() -> u64, POINT;
    LogEntry [3]: log_entry(index: u64) -> EntryRow, SCAN;
    /// Marks a removed replica. The replica's remaining rows must be deleted before the node stores
    /// anything else for the group.
    LogRetired [4]: log_retired() -> (), POINT | EMPTY;
    /// Marks a replica that may lack votes or entries that it acknowledged. It is never started.
    LogLost [6]: log_lost() -> (), POINT | EMPTY;
    /// The store's ID and the node's latest starts. Only cluster nodes have this row.
    LogLineage [7] in NODE: log_lineage() -> LineageRow, POINT;
    /// The write counts that other nodes have reported.
    LogMarks [8] in NODE: log_marks() -> MarksRow, POINT;
    LogClusterId [9] in NODE: log_cluster_id() -> ClusterIdRow, POINT;
    /// The longest leader lease that the node may have granted, in milliseconds. Absent if the node
    /// has always used the default.
    LogLease [10] in NODE: log_lease() -> u64, POINT;
    LogPairing [11] in NODE: log_pairing() -> PairingRow, POINT;
    /// An entry that the replica knows to be committed. It lags by about a second.
    LogCommitted [12]: log_committed() -> Applied, POINT;
}

#[cfg(test)]
mod tests;
