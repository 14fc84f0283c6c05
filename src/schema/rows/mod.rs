//! The stored row types. They are separate from the in-memory types because any change here changes
//! the storage format (see [`crate::codec`]). Enum variants are stored by position, so add new ones
//! only at the end.

pub mod destinations;
pub mod erasure;
pub mod feed;
pub mod job_steps;
pub mod jobs;
pub mod lineage;
pub mod logouts;
pub mod migration;
pub mod queue_history;
pub mod raft;
pub mod requests;
pub mod restore;
pub mod schedules;
pub mod workflows;

use std::fmt;
use std::net::IpAddr;

use boomerang_core::timetable::Overlap;
use boomerang_core::{
    ClientId, ClientLimits, ClientNumber, DeadLetterId, DestinationName, Failure, Grants, Headers,
    IdempotencyHash, InstantMs, ItemId, LabelHash, NamespaceId, Outcome, Owner, Policy, PolicyId,
    Protocol, Quota, Recurrence, Roles, ShardId, Slot, SlotMove, SlotRange, SlotSet, Slots, Tags,
};
use boomerang_faults::Fault;
use bytes::Bytes;
use restore::RestoreState;
use schedules::{StoredTimetable, TimetableCursor, TimetableHistory};
use serde::{Deserialize, Serialize};
use workflows::{StepTask, WorkflowTaskKind};

use self::job_steps::ParentCall;
use crate::error::StoreError;
use crate::format::{Format, TestField};
use crate::keys::{HISTORY_BUCKET_MS, HistoryId};
pub use crate::redacted::Redacted;
use crate::sealing::WrappedKeys;

/// Length of the start of a payload that `Debug` prints.
const PAYLOAD_PREVIEW_BYTES: usize = 32;

/// What a row and its index entries count toward the byte quota, apart from their contents. Stored
/// totals depend on this value, so it is part of the storage format.
pub const COUNTED_ROW_BYTES: usize = 64;

/// The client-supplied data that a task delivers.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    Inline(Bytes),
    /// Stored in a separate row, which several rows can reference.
    Separate {
        id: PayloadId,
        bytes: u64,
    },
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes ", self.size())?;
        match self {
            Self::Inline(bytes) if bytes.len() > PAYLOAD_PREVIEW_BYTES => {
                write!(f, "{:?}...", bytes.slice(..PAYLOAD_PREVIEW_BYTES))
            }
            Self::Inline(bytes) => bytes.fmt(f),
            Self::Separate { id, .. } => write!(f, "in {id:?}"),
        }
    }
}

impl Payload {
    /// The payload's size in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::Separate { bytes, .. } => {
                usize::try_from(*bytes).expect("payload size is limited by the frame size")
            }
        }
    }
}

/// Identifies a payload by the task and task version that introduced it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PayloadId {
    pub task: ItemId,
    pub version: u64,
}

/// The data of a [`Payload::Separate`]. A write-once row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PayloadRow(pub Bytes);

/// A payload's reference count. Stored only if there is more than one reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PayloadUsesRow(pub u64);

/// A task's definition. This is a write-once row, so an edit by a client deletes it and inserts a
/// new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRow {
    pub owner: Owner,
    /// The owner's name at creation, which is sent to receivers.
    pub client: ClientId,
    /// See [`Policy::shared_id`].
    pub policy: PolicyId,
    /// The part of the callback that the policy row omits. See [`Policy::with_url_path`].
    pub url_path: Box<str>,
    /// [`Policy::bytes`], including `url_path`. Every task counts them, even if it shares the
    /// policy.
    pub policy_bytes: usize,
    pub first_due_ms: InstantMs,
    /// The [start of the delay](boomerang_core::Due::delay_start) that ends at `first_due_ms`.
    pub delay_start_ms: InstantMs,
    /// The occurrence that is due at `first_due_ms`: 0, unless the task was rescheduled.
    pub first_occurrence: u64,
    pub recurrence: Option<Recurrence>,
    /// Starts at 1 and increases with each edit by a client.
    pub version: u64,
    pub tags: Option<Tags>,
    pub kind: TaskKind,
    pub payload: Payload,
    pub headers: Option<Box<Headers>>,
    /// Set if the task is a named schedule.
    pub schedule: Option<Schedule>,
    /// How long after its first due time an occurrence expires; 0 if it never does.
    pub expires_after_ms: u64,
}

/// The identity of a named schedule: hashes of its name and of its definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    pub name: IdempotencyHash,
    /// Hash of the original definition, used to detect whether a new create request changes the
    /// schedule. An edit resets the hash to all zeros, so that creating the original definition
    /// again replaces the edited schedule.
    pub definition: [u8; 16],
}

/// Maps a schedule's name to its task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRow {
    pub task: ItemId,
    /// The earlier tasks of the schedule that may have occurrences in progress, oldest first.
    pub replaced: Vec<ItemId>,
}

/// Maps a task key to the tasks that have it. In the task history, `holder` is the last task that
/// finished with the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskKeyRow {
    /// The newest unfinished task.
    pub holder: ItemId,
    /// The task that had already started when `holder` replaced it.
    pub predecessor: Option<ItemId>,
}

/// What a task counts toward the byte quota, apart from its payload, timetable and policy.
pub fn task_metadata_bytes(tags: Option<&Tags>, headers: Option<&Headers>) -> usize {
    // Each label has its own index entries.
    let tags = tags.map_or(0, |tags| tags.bytes() + tags.labels().len() * COUNTED_ROW_BYTES);
    COUNTED_ROW_BYTES + tags + headers.map_or(0, Headers::bytes)
}

impl TaskRow {
    /// The task's contribution to [`UsageRow::task_bytes`].
    pub fn counted_bytes(&self) -> usize {
        self.payload.size()
            + self.timetable().map_or(0, StoredTimetable::counted_bytes)
            + self.policy_bytes
            + task_metadata_bytes(self.tags.as_ref(), self.headers.as_deref())
    }

    pub fn timetable(&self) -> Option<&StoredTimetable> {
        if let TaskKind::Timetable(timetable) = &self.kind { Some(timetable) } else { None }
    }

    pub fn is_recurring(&self) -> bool {
        self.recurrence.is_some() || self.timetable().is_some()
    }

    /// When an occurrence that is first due at `due_ms` expires.
    pub fn expiry_from(&self, due_ms: InstantMs) -> Option<InstantMs> {
        // A call passes its expiry on to its child job.
        let can_expire = !self.kind.is_internal() || matches!(self.kind, TaskKind::Call(_));
        (self.expires_after_ms > 0 && can_expire)
            .then(|| due_ms.saturating_add(self.expires_after_ms))
    }

    /// Whether occurrences may overlap, and are therefore delivered by child tasks.
    pub fn detaches(&self) -> bool {
        let overlap = self.timetable().map(|stored| stored.own.timetable.overlap);
        matches!(overlap, Some(Overlap::Allow | Overlap::CancelPrevious))
            || self.recurrence.is_some_and(|recurrence| recurrence.overlap)
    }

    /// For a child task or a backfill, the ID of the task on whose behalf it delivers occurrences.
    pub fn parent_task(&self) -> Option<ItemId> {
        if let TaskKind::ChildTask { task, .. } = self.kind {
            Some(task)
        } else {
            self.timetable()?.backfills
        }
    }
}

/// A task's purpose. Stored by position: add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskKind {
    /// Created by a client.
    Created,
    /// Delivers one occurrence under its parent's ID: an occurrence that overlaps the next one, or
    /// a replayed dead letter. A retried one-time task has this kind too, and is its own parent.
    ChildTask { task: ItemId, occurrence: u64, due_ms: InstantMs },
    /// Delivers a copy of a dead letter to the dead-letter URL.
    Copy(Box<CopyOf>),
    /// Follows a timetable. Its cursor has a [`TimetableCursor`].
    Timetable(Box<StoredTimetable>),
    /// Created by a workflow run.
    Run(Box<WorkflowTaskKind>),
    /// Cancels the job of a cancelled task.
    CancelJob(Box<CancelJobOf>),
    /// Reports the end of a job or workflow run to its waiter. The payload is the output.
    Notify(Box<Notification>),
    /// Starts a child job and waits for it.
    Call(Box<ParentCall>),
}

impl TaskKind {
    /// Whether the task is hidden, so that clients can neither list nor change it.
    pub fn is_internal(&self) -> bool {
        !matches!(self, Self::Created | Self::ChildTask { .. } | Self::Timetable(_))
    }

    /// Whether the task exists to cancel a job or workflow run that another task or step started.
    pub fn is_cancellation(&self) -> bool {
        matches!(self, Self::CancelJob(_))
            || self.step_task().is_some_and(|step| step.cancels.is_some())
    }

    pub fn notification(&self) -> Option<&Notification> {
        if let Self::Notify(notification) = self { Some(notification) } else { None }
    }

    /// The call whose child job the task starts or cancels.
    pub fn call(&self) -> Option<ParentCall> {
        match self {
            Self::Call(call) => Some(**call),
            Self::CancelJob(cancellation) => cancellation.call,
            _ => None,
        }
    }

    pub fn workflow_kind(&self) -> Option<WorkflowTaskKind> {
        if let Self::Run(workflow_kind) = self { Some(**workflow_kind) } else { None }
    }

    /// Set if the task delivers a workflow step, or cancels its job or child run.
    pub fn step_task(&self) -> Option<StepTask> {
        let WorkflowTaskKind::Deliver(step_task) = self.workflow_kind()? else { return None };
        Some(step_task)
    }

    /// Whether the task is in its client's due-time index. Of a workflow run's tasks, only the main
    /// task is indexed. Removing a client cancels the tasks in its index, and cancelling the main
    /// task is enough to end the run. The copy of a dead letter ends with its dead letter instead.
    pub fn is_indexed_by_client(&self) -> bool {
        !self.is_cancellation()
            && !matches!(self, Self::Copy(_) | Self::Notify(_) | Self::Call(_))
            && matches!(self.workflow_kind(), None | Some(WorkflowTaskKind::Continue))
    }
}

/// Identifies the job that a [`TaskKind::CancelJob`] task cancels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelJobOf {
    /// The job's `task_id`.
    pub task: ItemId,
    /// The job's idempotency key.
    pub key: String,
    /// Idempotency keys of the jobs of earlier occurrences, which this task cancels too. The
    /// cancelled task's attempt was supposed to cancel those jobs, but may not have done so yet.
    pub superseded: Vec<String>,
    /// Set if the job is a child job.
    pub call: Option<ParentCall>,
}

/// The attempt that waits for a job or workflow run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiter {
    /// The stored task, which may be a child task.
    pub task: ItemId,
    pub occurrence: u64,
    pub attempt: u32,
    pub dispatched_ms: InstantMs,
}

impl Waiter {
    /// Whether this is the attempt at the task's cursor.
    pub fn is_at(&self, cursor: &CursorRow) -> bool {
        (self.occurrence, self.attempt) == (cursor.occurrence, cursor.attempt)
    }
}

/// How a job or workflow run has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    pub waiter: Waiter,
    /// The job or run.
    pub target: ItemId,
    /// `Queue` for a job, and `Workflow` for a run.
    pub protocol: Protocol,
    pub failure: Option<Failure>,
    /// The number of attempts that a job has made after its first.
    pub retries: u32,
    /// See [`workflows::Progress::is_partly_undone`].
    pub is_partly_undone: bool,
    /// The job, or a job of the run, if it [may be undone](jobs::JobRow::may_be_undone).
    pub undone_job: Option<ItemId>,
}

impl Notification {
    pub fn outcome(self, output: Bytes) -> Outcome {
        self.failure.map_or(Outcome::AcknowledgedWithOutput(output), Outcome::Failed)
    }
}

/// Describes the dead letter that a [`TaskKind::Copy`] task delivers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyOf {
    pub dead_letter_id: DeadLetterId,
    pub occurrence: u64,
    pub due_ms: InstantMs,
    pub attempts: u32,
    pub failure: Failure,
    /// See [`boomerang_core::DeadLetterNotice::handler`].
    pub handler: Option<String>,
}

/// One pending attempt. The same value is stored in the shard's due-time index, in the client's
/// index, and in the index of each of the task's labels. The key holds the due time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DueIndexRow {
    pub occurrence: u64,
    pub attempt: u32,
    pub recurring: bool,
    /// Lets a listing of one namespace skip the entries of others.
    pub namespace: NamespaceId,
    /// Used to dispatch due attempts round-robin between clients.
    pub client: ClientNumber,
    /// See [`PolicyId::subqueue`].
    pub subqueue: u16,
    /// The task has no timer. See [`CursorRow::has_timer`].
    pub lacks_timer: bool,
}

/// The due time of a paused task.
pub const NEVER: InstantMs = InstantMs::MAX;

/// A task's current due time, occurrence and attempt. Not stored until they differ from the initial
/// values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorRow {
    pub due_ms: InstantMs,
    pub occurrence: u64,
    pub attempt: u32,
    /// The occurrence's latest failed attempts, oldest first. See [`Self::add_failed_attempt`].
    pub failed_attempts: Vec<FailedAttempt>,
    /// Replaces `due_ms` in comparisons with the dispatch watermark. It is set in three cases:
    ///
    /// - The task was paused or parked while its attempt may have been in flight. The value is the
    ///   due time before that.
    /// - The attempt [is submitted](Self::is_submitted), or a clock repair lowered the watermark
    ///   while it may have been in flight. The value is 0, which every watermark covers.
    /// - `due_ms` was raised so that the task does not count as overdue after a restore. The value
    ///   is the due time before that.
    pub in_flight_due_ms: Option<InstantMs>,
    /// Present for a task with a timetable, and for its child tasks.
    pub timing: Option<Box<TimetableCursor>>,
    /// The reason given for pausing the task.
    pub note: Option<Box<str>>,
    /// The task is not dispatched until the previous holder of its key has finished, or until its
    /// job's previous call has submitted its child.
    pub waits_on_order: bool,
    /// Reset this whenever the attempt, its due time or the task's callback changes.
    pub wait: WaitState,
    /// No attempt of the occurrence starts at or after this time.
    pub expires_ms: Option<InstantMs>,
    /// How many times in a row the task has skipped or merged due times to reach its next
    /// occurrence. Pauses do not count.
    pub skips: u8,
    /// Replaces the task's creation time in deciding whether it is from a backup. A task that a
    /// create request has kept counts as new, and a schedule that continues a restored one as old.
    pub created_ms: Option<InstantMs>,
}

/// What an attempt waits for, apart from its due time. Stored by position: add variants only at the
/// end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaitState {
    None,
    /// The attempt is due, but its destination cannot take it yet. The task stays in the
    /// destination's index of parked tasks until it is unparked.
    Parked(DestinationName),
    /// The attempt was parked, and may now be dispatched. Its due time is when it was unparked.
    Unparked(DestinationName),
    /// The attempt has started this job or workflow run, whose shard reports the outcome.
    Child(ItemId),
    /// It is not known whether the attempt has started its job or workflow run, for this reason.
    /// The same attempt is repeated at the cursor's due time.
    Deferred(Box<str>),
}

impl WaitState {
    /// The state of an attempt that must find its child again.
    pub fn recheck() -> Self {
        Self::Deferred("checking that the job or workflow run still exists".into())
    }
}

/// The number of attempts per occurrence that can be listed.
pub const ATTEMPTS_RETAINED: usize = 10;
/// The limit on the text, and on the response body, of each [`FailedAttempt`] except the latest.
const EARLIER_FAILURE_BYTES_MAX: usize = 256;

/// An attempt that failed and was to be retried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempt {
    pub attempt: u32,
    pub dispatched_ms: InstantMs,
    pub ended_ms: InstantMs,
    pub failure: Failure,
}

impl CursorRow {
    /// Why the previous attempt failed.
    pub fn last_failure(&self) -> Option<&Failure> {
        self.failed_attempts.last().map(|attempt| &attempt.failure)
    }

    /// Appends an attempt, and drops or truncates earlier ones. That bounds the size of the row,
    /// which every retry rewrites and no quota counts.
    pub fn add_failed_attempt(&mut self, attempt: FailedAttempt) {
        if let Some(previous) = self.failed_attempts.last_mut() {
            previous.failure.truncate(EARLIER_FAILURE_BYTES_MAX);
        }
        if self.failed_attempts.len() == ATTEMPTS_RETAINED {
            self.failed_attempts.remove(0);
        }
        self.failed_attempts.push(attempt);
    }

    pub fn is_parked(&self) -> bool {
        matches!(self.wait, WaitState::Parked(_))
    }

    pub fn is_unparked(&self) -> bool {
        matches!(self.wait, WaitState::Unparked(_))
    }

    /// The job or workflow run that the attempt waits for.
    pub fn awaited_child(&self) -> Option<ItemId> {
        if let WaitState::Child(target) = self.wait { Some(target) } else { None }
    }

    /// Whether the attempt has started a job or workflow run, or is known to have tried.
    pub fn is_submitted(&self) -> bool {
        matches!(self.wait, WaitState::Child(_) | WaitState::Deferred(_))
    }

    /// False if the task is parked, or waits for a job or workflow run.
    pub fn has_timer(&self) -> bool {
        !matches!(self.wait, WaitState::Parked(_) | WaitState::Child(_))
    }

    /// When the task's timer expires.
    pub fn timer_ms(&self) -> InstantMs {
        if self.has_timer() { self.due_ms } else { NEVER }
    }

    pub fn is_paused(&self) -> bool {
        self.due_ms == NEVER
    }

    /// False while the task waits for the leader to plan its next occurrence.
    pub fn is_planned(&self) -> bool {
        self.timing.as_ref().is_none_or(|timing| timing.due_ms().is_some())
    }

    /// The time to compare with the dispatch watermark, to decide whether an earlier leader may
    /// have dispatched this attempt. Pausing the task or repairing the shard's clock does not
    /// change the outcome of that comparison.
    pub fn watermark_due_ms(&self) -> InstantMs {
        self.in_flight_due_ms.unwrap_or(self.timer_ms())
    }

    /// Like [`Self::watermark_due_ms`], but also right for a parked task in a shard that has lost
    /// log entries, which may have unparked the task. `fence_base` is [`OwnedRow::fence_base`],
    /// which a restore or recovery raises to the current time.
    pub fn fenced_watermark_due_ms(&self, fence_base: u64) -> InstantMs {
        let is_before_loss = self.due_ms <= fence_base;
        self.in_flight_due_ms.unwrap_or(if is_before_loss { self.due_ms } else { self.timer_ms() })
    }
}

/// A policy without its URL path, and the number of tasks in the shard that use it. The row is
/// deleted when that number reaches zero.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRow {
    pub policy: Policy,
    pub tasks: u64,
}

/// An occurrence or job that has failed for good.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterRow {
    pub owner: Owner,
    pub client: ClientId,
    /// A full copy, because the task's policy row may have been deleted.
    pub policy: Policy,
    pub payload: Payload,
    pub tags: Option<Tags>,
    pub occurrence: u64,
    pub due_ms: InstantMs,
    pub attempts: u32,
    pub failure: Failure,
    pub copy: CopyState,
    /// The dead letter's contribution to [`UsageRow::dead_letter_bytes`].
    pub counted_bytes: u64,
    pub headers: Option<Box<Headers>>,
    /// Set if the failure ended a one-time task, which a replay restores under the same ID.
    pub ended_task: Option<EndedTask>,
    /// Whether this is a failed job, which has the task ID in the dead letter's ID. The job exists
    /// for as long as this row, and holds the input, so `payload` is empty.
    pub is_job: bool,
    /// See [`TaskRow::expires_after_ms`].
    pub expires_after_ms: u64,
}

impl DeadLetterRow {
    /// If true, the retention limits neither count nor remove the dead letter.
    pub fn has_pending_copy(&self) -> bool {
        matches!(self.copy, CopyState::InProgress(_))
    }
}

/// The counters that a restored task continues from, so that requests and outcomes that were meant
/// for it before it failed do not apply to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedTask {
    pub version: u64,
    /// See [`CursorRow::occurrence`]. Receivers see [`DeadLetterRow::occurrence`] instead.
    pub cursor_occurrence: u64,
}

/// Delivery state of the copy sent to the dead-letter URL. Stored by position: add variants
/// only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// No copy is sent: the policy has no valid dead-letter URL.
    None,
    /// This [`TaskKind::Copy`] task delivers it. The task exists exactly as long as this state.
    InProgress(ItemId),
    Delivered,
    Failed(Failure),
}

/// Quota usage in one shard and namespace, for one client or for all clients together. Deleted when
/// it reaches zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRow {
    pub dead_letters: u64,
    /// Each dead letter counts its whole payload, even if it shares it. The payload outlives the
    /// task, and the task's edits.
    pub dead_letter_bytes: u64,
    /// Includes the tasks that deliver copies of dead letters.
    pub tasks: u64,
    /// The size of the tasks, jobs and workflow runs.
    pub task_bytes: u64,
    /// The part of `dead_letters` whose copies are still being delivered.
    pub pending_copies: u64,
    /// The part of `dead_letter_bytes` that belongs to those dead letters.
    pub pending_copy_bytes: u64,
    /// Includes the keys that have expired, until they are pruned.
    pub idempotency_key_bytes: u64,
    /// The total of the owner's [`HistoryUseRow`]s. Like them, it stays in the shard when slots
    /// migrate.
    pub history_bytes: u64,
    /// When the leader last found that the owner's history fills its part of the byte quota.
    pub history_full_ms: Option<InstantMs>,
    /// The new due time of the last occurrence that a quota has postponed; 0 if none.
    pub postponed_until_ms: InstantMs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaRow(pub Quota);

/// The latest bulk changes of one owner, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BulkRow(pub Vec<BulkChange>);

/// A bulk change: an action applied to all items of one kind that match a filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BulkChange {
    /// Identifies the change among its owner's changes. Either random, or a hash of an idempotency
    /// key.
    pub number: u64,
    pub spec: BulkSpec,
    /// Name of the client that started it.
    pub client: ClientId,
    /// The client's roles when it started the change. Used only for an unregistered client. A
    /// registered client's current roles are read from its [`ClientRow`] instead.
    pub roles: Roles,
    pub started_ms: InstantMs,
    pub updated_ms: InstantMs,
    pub progress: BulkProgress,
}

/// The bulk change that the client requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BulkSpec {
    pub action: BulkAction,
    pub resource: BulkResource,
    /// The encoded list request of `resource`, from `proto/client.proto`.
    pub filter: Bytes,
    /// The labels in `filter`, whose erasure deletes the change.
    pub labels: Vec<LabelHash>,
    pub dry_run: bool,
    /// Also retries the jobs that [may be undone](jobs::JobRow::may_be_undone).
    pub force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BulkAction {
    Cancel,
    Pause,
    Resume,
    Trigger,
    Retry,
    Replay,
    Purge,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BulkResource {
    Tasks,
    Jobs,
    Runs,
    DeadLetters,
}

/// The progress of a bulk change. The counts have the same meaning as those of `BulkChange` in
/// `proto/client.proto`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BulkProgress {
    /// Number of progress updates stored. An out-of-sequence update is rejected.
    pub updates: u64,
    pub state: BulkState,
    /// Page cursor for the next page of items; empty for the first.
    pub cursor: String,
    /// How often the list was read to its end. Recurring tasks are scanned twice, and jobs are
    /// cancelled in one pass per level of children.
    pub pass: u8,
    /// Whether this pass has left child jobs to a later one.
    pub has_deeper_jobs: bool,
    pub found: u64,
    pub done: u64,
    pub not_found: u64,
    pub too_late: u64,
    pub rejected: u64,
    /// `None` until the first page has shown that there are more.
    pub count: Option<BulkCount>,
    /// Why the change failed or is stalled; otherwise empty.
    pub error: String,
    /// Since when every turn has ended with an error.
    pub stalled_since_ms: Option<InstantMs>,
    pub test_field: TestField,
}

/// A count of the items, which runs ahead of a bulk change to estimate how far it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BulkCount {
    /// Page cursor for the next page to count; empty once the count is complete.
    pub cursor: String,
    pub items: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BulkState {
    #[default]
    Running,
    Done,
    Stopped,
    Failed,
}

impl BulkChange {
    pub fn is_running(&self) -> bool {
        self.progress.state == BulkState::Running
    }
}

/// Counts the history entries of a client or namespace in one shard and hour. Expires with that
/// hour's history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryUseRow {
    /// See [`HISTORY_ENTRY_BYTES`].
    pub stored: u64,
    /// The entries that exceeded a limit and were not stored.
    pub omitted: u64,
}

impl UsageRow {
    /// Everything that counts toward the byte quota, except history.
    pub fn bytes_without_history(&self) -> u64 {
        self.task_bytes + self.dead_letter_bytes + self.idempotency_key_bytes
    }

    /// The usage that the retention limits of dead letters apply to.
    pub fn without_pending_copies(self) -> Self {
        Self {
            dead_letters: self.dead_letters.saturating_sub(self.pending_copies),
            dead_letter_bytes: self.dead_letter_bytes.saturating_sub(self.pending_copy_bytes),
            pending_copies: 0,
            pending_copy_bytes: 0,
            ..self
        }
    }

    /// Subtracts one dead letter of `bytes` bytes, saturating at zero. The counts can be too low
    /// because a caller reads the usage first and the dead letters afterwards: a dead letter
    /// created in between is not included in the usage.
    pub fn without_dead_letter(self, bytes: u64) -> Self {
        Self {
            dead_letters: self.dead_letters.saturating_sub(1),
            dead_letter_bytes: self.dead_letter_bytes.saturating_sub(bytes),
            ..self
        }
    }
}

/// The result of a create request with an idempotency key, retained until the key expires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyRow {
    pub owner: Owner,
    pub id: ItemId,
    pub due_ms: InstantMs,
    pub expires_ms: InstantMs,
    /// Hash of the create request. `None` if the key belongs to a request to trigger a task.
    pub request_hash: Option<RequestHash>,
    /// The labels in the request.
    pub labels: Vec<LabelHash>,
}

/// Detects whether a repeated request is identical to the original.
pub type RequestHash = [u8; 8];

/// Deduplication state for a sender, which is a client instance that numbers its create requests.
/// Holds the create requests that the sender may still retry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderRow {
    /// The sender will not retry any sequence number below this one, because it has received a
    /// response to each of them or given up.
    pub acknowledged_below: u64,
    /// The stored create requests that are not acknowledged yet, in ascending order of sequence
    /// number.
    pub stored: Vec<CreatedTask>,
    /// When the sender last stored a create request. Idle senders expire.
    pub seen_ms: InstantMs,
}

/// The result of a sender's create request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreatedTask {
    pub number: u64,
    pub id: ItemId,
    pub due_ms: InstantMs,
}

/// Approximate size of a plain history row and its key before compaction. A larger row counts as
/// several entries toward the hourly limit, and so does a row with index entries.
pub const HISTORY_ENTRY_BYTES: u64 = 100;

/// The occurrence number of a history row that records only the end of a recurring task, because no
/// occurrence ended at the same time. It sorts after all regular occurrences.
pub const END_OF_TASK: u64 = boomerang_core::timetable::BACKFILL_BASE - 1;

/// The outcome of `count` consecutive occurrences, starting with the one in the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRow {
    pub owner: Owner,
    pub ended: OccurrenceEnd,
    pub count: u64,
    pub due_ms: InstantMs,
    /// When the last attempt was dispatched; 0 if none was, or if the task was cancelled.
    pub dispatched_ms: InstantMs,
    pub attempts: u32,
    pub failure: Option<Failure>,
    /// Present for a task with a timetable.
    pub timing: Option<TimetableHistory>,
    /// See [`CursorRow::failed_attempts`].
    pub failed_attempts: Vec<FailedAttempt>,
    /// Set in the row with which the task finished. A retry of the task clears it.
    pub finished: Option<Box<FinishedTask>>,
    /// The task's labels.
    pub labels: Vec<LabelHash>,
}

/// A schedule's last outcomes, oldest first, including those of the definitions that it replaced.
/// Unlike the task history, they do not expire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleHistoryRow {
    pub owner: Owner,
    pub outcomes: Vec<(HistoryId, HistoryRow)>,
}

impl ScheduleHistoryRow {
    pub const OUTCOMES_MAX: usize = 10;

    /// The row's contribution to [`UsageRow::task_bytes`].
    pub fn counted_bytes(&self) -> u64 {
        let failures = self.outcomes.iter().flat_map(|(_, row)| &row.failure);
        self.outcomes.len() as u64 * HISTORY_ENTRY_BYTES
            + failures.map(Failure::bytes).sum::<usize>() as u64
    }

    /// Appends an outcome, and returns whether it did. A row that has filled up within a day takes
    /// only one outcome per hour, so that it is rarely rewritten. The task history has the others.
    pub fn add(&mut self, id: HistoryId, mut row: HistoryRow) -> bool {
        if let [(oldest, _), .., (newest, newest_row)] = &self.outcomes[..]
            && self.outcomes.len() == Self::OUTCOMES_MAX
        {
            let is_same_hour =
                newest_row.due_ms / HISTORY_BUCKET_MS == row.due_ms / HISTORY_BUCKET_MS;
            let is_frequent = || id.ended_ms < oldest.ended_ms + 24 * HISTORY_BUCKET_MS;
            if newest.task == id.task && is_same_hour && is_frequent() {
                return false;
            }
            self.outcomes.remove(0);
        }
        row.failed_attempts.clear();
        if let Some(failure) = &mut row.failure {
            failure.truncate(EARLIER_FAILURE_BYTES_MAX);
        }
        self.outcomes.push((id, row));
        true
    }
}

/// What is retained of a finished task, besides the outcome of its last occurrence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedTask {
    pub client: ClientId,
    pub tags: Option<Tags>,
    pub is_recurring: bool,
    pub is_schedule: bool,
    pub cancelled_by: Option<ClientId>,
}

/// How an occurrence ended. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OccurrenceEnd {
    Acknowledged,
    /// The occurrence exhausted its attempts.
    Dead,
    Cancelled,
    Skipped,
    /// The occurrence was missed, and a single delivery replaced it and other missed occurrences.
    Merged,
}

/// A task's child tasks, in order of creation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChildTasksRow(pub Vec<ItemId>);

/// Per-shard counters and watermarks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMetaRow {
    /// The shard's time: the leader timestamp of the last command. Only a clock repair moves it
    /// backwards.
    pub now_ms: InstantMs,
    /// The dispatch watermark: tasks due up to this time may have been dispatched.
    pub watermark_ms: InstantMs,
    /// Number of tasks stored in the shard.
    pub pending: u64,
    /// Number of those tasks that are parked.
    pub parked: u64,
    pub dead_letters: u64,
    /// Total number of occurrences that were skipped or merged.
    pub missed: u64,
    /// The format that this shard writes rows in. Never decreases.
    pub format: Format,
    /// Total number of dead letters deleted by the age or size limits.
    pub expired: u64,
    pub due_index_start: DueIndexStart,
    /// Set if the shard, or a shard that it acquired slots from, was restored from a backup.
    pub restore: Option<RestoreState>,
    /// Number of workflow runs that have started and not ended.
    pub active_runs: u64,
    /// Whether the shard's copy of the history feed settings enables any feed.
    pub has_feeds: bool,
    /// When the shard was last restored from a backup or recovered from a lost quorum; 0 if never.
    /// In the system shard, the latest recovery that any shard has reported.
    pub rollback_ms: InstantMs,
    /// The version of a data shard's [`erasure::ErasingRow`] that survived the last rollback.
    pub erasing_version_at_rollback: u64,
    /// No job in the shard has a greater ID, so a greater one is known to be free without a lookup.
    pub job_id_max: Option<ItemId>,
    /// The last period in which a [`requests::RequestRow`] was written.
    pub request_period: u64,
    /// Whether the shard's [`erasure::ErasingRow`] selects anything.
    pub is_erasing: bool,
    pub test_field: TestField,
}

impl ShardMetaRow {
    /// Whether delivery is paused after a restore: no task is dispatched and no job is leased.
    pub fn is_paused(&self) -> bool {
        self.restore.is_some_and(RestoreState::is_paused)
    }

    /// The dispatch watermark that the shard's own log has set. Unlike `watermark_ms`, it ignores a
    /// restore for as long as delivery is paused.
    pub fn own_watermark_ms(&self) -> InstantMs {
        let paused = self.restore.filter(|restore| restore.is_paused());
        paused.map_or(self.watermark_ms, |restore| restore.backup_watermark_ms)
    }
}

/// Where scans of a shard's due-time index start. Deleted rows stay on disk as tombstones for a
/// while, and a scan from time zero would have to skip all of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DueIndexStart {
    /// No task is due before this time.
    pub due_ms: InstantMs,
    /// Only tasks without a timer are due before this time. They can stay for weeks, so scans that
    /// have no use for them start here.
    pub with_timer_ms: InstantMs,
    /// Number of probes applied. A probe scans for the first row of the index.
    pub probes: u64,
    /// The earliest due time scheduled since the last probe.
    pub earliest_since_probe_ms: InstantMs,
}

impl DueIndexStart {
    pub fn schedule(&mut self, due_ms: InstantMs) {
        self.due_ms = self.due_ms.min(due_ms);
        self.with_timer_ms = self.with_timer_ms.min(due_ms);
        self.earliest_since_probe_ms = self.earliest_since_probe_ms.min(due_ms);
    }

    /// Applies the result of a probe. `first_ms` is the due time of the first row that it found,
    /// `with_timer_ms` that of the first row that has a timer, and `probes` is the probe count at
    /// the time of its scan.
    ///
    /// A task may have been scheduled before `first_ms` after the scan, so the new start is capped
    /// at `earliest_since_probe_ms`. If another probe was applied after the scan, it has reset that
    /// field, and this result is ignored.
    pub fn apply_probe(&mut self, probes: u64, first_ms: InstantMs, with_timer_ms: InstantMs) {
        if probes == self.probes {
            let cap_ms =
                if Fault::StaleIndexStart.is_on() { NEVER } else { self.earliest_since_probe_ms };
            self.due_ms = first_ms.min(cap_ms);
            self.with_timer_ms = with_timer_ms.min(cap_ms);
        }
        *self = Self { probes: self.probes + 1, earliest_since_probe_ms: InstantMs::MAX, ..*self };
    }
}

/// The slots that a shard owns. Not stored until the shard's first slot migration or restore; until
/// then, the shard owns its initial slots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedRow {
    pub slots: SlotSet,
    /// Number of the last migration into or out of this shard that has moved its slots or was
    /// abandoned.
    pub last_migration: u64,
    /// Number of the last migration that this shard has prepared to import.
    pub last_import: u64,
    /// An offset that is added to the Raft term in every fencing token. The previous shard of a
    /// migrated task may have had a higher term than this shard, and the offset keeps that task's
    /// tokens increasing. A restore raises the offset to the current time in milliseconds.
    pub fence_base: u64,
    pub outgoing: Option<migration::Outgoing>,
    /// Number of a migration whose leftover rows are in none of the shard's counters; 0 if none.
    pub uncounted_migration: u64,
}

impl OwnedRow {
    /// The number of the last migration that has reached this shard.
    pub fn highest_migration(&self) -> u64 {
        let outgoing = self.outgoing.as_ref().map_or(0, |outgoing| outgoing.number);
        self.last_migration.max(self.last_import).max(outgoing)
    }
}

/// The cluster's slot map. Not stored until it differs from the initial map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotsRow {
    /// The target number of shards.
    pub shards: u16,
    /// In ascending order: the first slot of each range, and the shard that owns the range.
    pub ranges: Vec<(Slot, ShardId)>,
    /// Number of the last migration.
    pub last_migration: u64,
    /// The migration in progress, if any.
    pub migration: Option<MigrationRow>,
    /// During a rebalance, the number of slots that had to move when it began. `None` once it has
    /// ended or was cancelled.
    pub rebalance_slots: Option<u16>,
    /// Whether the last rebalance was cancelled, so that no migration may begin.
    pub is_cancelled: bool,
}

impl SlotsRow {
    /// A slot map with no migrations yet.
    pub fn initial(slots: &Slots, shards: u16) -> Self {
        let ranges = slots.ranges().iter().map(|range| (range.first, range.shard)).collect();
        Self {
            shards,
            ranges,
            last_migration: 0,
            migration: None,
            rebalance_slots: None,
            is_cancelled: false,
        }
    }

    /// Whether rows are moving between shards, or are about to.
    pub fn is_rebalancing(&self) -> bool {
        self.rebalance_slots.is_some() || self.migration.is_some()
    }

    pub fn slots(&self) -> Result<Slots, StoreError> {
        let ranges =
            self.ranges.iter().map(|(first, shard)| SlotRange { first: *first, shard: *shard });
        Slots::new(ranges.collect())
            .map_err(|error| StoreError::corrupt("the slot map", error.to_string()))
    }
}

/// A slot migration in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationRow {
    pub slot_move: SlotMove,
    /// Whether the target shard owns the slots, so that only cleanup of the source shard remains.
    pub transferred: bool,
}

/// The last Raft log entry applied to the state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    pub term: u64,
    pub index: u64,
}

/// A registered client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRow {
    pub number: ClientNumber,
    /// An argon2 hash in PHC form; the password itself is never stored.
    pub password_hash: Redacted<String>,
    pub grants: Grants,
    pub policy: Option<Policy>,
    pub limits: ClientLimits,
    pub since_ms: InstantMs,
    /// IDs of the client's API keys, which are deleted with the client.
    pub api_keys: Vec<String>,
}

/// An API key that authenticates as a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKeyRow {
    pub client: ClientId,
    pub label: String,
    /// SHA-256 of the secret. A fast hash is enough, because the secret is 256 random bits.
    pub secret_hash: Redacted<[u8; 32]>,
    pub since_ms: InstantMs,
    /// When the key expires. `None` means never.
    pub expires_ms: Option<InstantMs>,
    /// Last use, with minute precision; 0 if never used.
    pub used_ms: InstantMs,
}

/// A tenant with its own clients and tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceRow {
    pub id: NamespaceId,
    /// Human-readable description.
    pub note: String,
    pub since_ms: InstantMs,
    pub retry: NamespaceRetry,
    /// The non-public networks and the brokers that its callbacks may reach.
    pub callback_allow: Vec<String>,
    /// While set, its clients are rejected, no task is delivered and no job is leased.
    pub is_suspended: bool,
}

/// A namespace's default retry policies. `None` uses the node's default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceRetry {
    pub callback: Option<boomerang_core::Retry>,
    pub job: Option<boomerang_core::Retry>,
}

/// The system shard's counters and the cluster's shared secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessMetaRow {
    /// The most recently assigned client number.
    pub last_client: ClientNumber,
    pub last_namespace: NamespaceId,
    /// Number of the oldest retained audit log entry.
    pub audit_from: u64,
    /// Number of the next audit log entry.
    pub audit_next: u64,
    /// Number of audit log entries for rejected logins.
    pub rejected_logins: u64,
    /// Where the search for rejected logins to prune starts: no entry with a lower number is a
    /// rejected login.
    pub rejected_from: u64,
    /// The key that signs login cookies. It has 32 random bytes, and is set once an administrator
    /// exists.
    pub secret: Redacted<Vec<u8>>,
    /// The keys that encrypt webhook secrets. Set once all nodes have an operator key (see
    /// [`crate::sealing`]).
    pub sealing: Option<WrappedKeys>,
}

/// An audit log entry: an action that was performed or rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRow {
    pub at_ms: InstantMs,
    /// The client's name or, if authentication failed, the name that the caller claimed.
    pub client: String,
    /// Identifies the client unambiguously; 0 means an unknown client. The name alone is not
    /// enough, because names can be reused and a JWT supplies its own client name.
    pub client_number: ClientNumber,
    /// The request's source address. `None` for an action of the node itself.
    pub address: Option<IpAddr>,
    /// The namespace whose administrators can read the entry, in addition to cluster-wide
    /// administrators.
    pub namespace: Option<NamespaceId>,
    /// Stable, machine-readable action name.
    pub action: String,
    pub subject: String,
    /// Human-readable details.
    pub note: String,
    /// Number of events that the entry covers. Rejected logins from one address share an entry.
    pub count: u64,
}

impl AuditRow {
    /// The action recorded for a rejected login. Any unauthenticated peer can cause such entries,
    /// so they are counted and pruned separately.
    pub const LOGIN_REJECTED: &str = "login.refused";

    pub fn is_rejected_login(&self) -> bool {
        self.action == Self::LOGIN_REJECTED
    }
}
