//! Queues, jobs and workers in the replicated state machine. This file defines their requests,
//! their replies, and the effects that update the leader's in-memory state.
//!
//! ```text
//!                   claim                  complete
//!   submit --> waiting ---------> running ----------> succeeded ---+
//!               ^  |                 | |                           +--> removed, oldest first
//!               |  +-- cancel --> cancelled -----------------------+
//!               |  |                 | |
//!               |  +-- expiry -------|-+-- last attempt --> failed: a dead letter
//!               +--------------------+ fail, release, lease expiry
//! ```
//!
//! The leader selects the jobs for a worker outside the state machine, because selecting them
//! requires reading many rows. The state machine then validates each claim, so stale in-memory
//! state on a leader can never lease a job to two workers.
//!
//! A queue is split into *partitions*. Within a partition, waiting jobs with the same client,
//! priority and concurrency key form a *flow*, the unit of fair queueing. The jobs of a flow that
//! need the same handler and resources form a *lane*.
//!
//! - [`lifecycle`]: submit, update, cancel, retry and remove
//! - [`concurrency_keys`]: the limits, overrides and backlog of each concurrency key
//! - [`keys`]: application keys, replacement and followers
//! - [`leases`]: claim, heartbeat, finish and expire
//! - [`steps`] and [`calls`]: stored results, sleeps, signals and child jobs
//! - [`waiters`]: notifying the task that waits for a job
//! - [`indexes`]: rows derived from a job's state
//! - [`registry`]: queues and workers, stored in the system shard
//! - [`deletion`]: deleting an empty queue without losing a concurrent submission

mod calls;
mod concurrency_keys;
pub(crate) mod deletion;
mod erase;
mod failure_handlers;
mod indexes;
mod keys;
mod leases;
mod lifecycle;
mod registry;
mod steps;
#[cfg(test)]
pub(crate) mod tests;
mod waiters;

use std::collections::BTreeMap;

use boomerang_core::{
    AccessScope, ClaimLimits, ClientId, Due, Fence, Headers, IdempotencyHash, InstantMs, ItemId,
    JobState, NamespaceId, Owner, Partition, QueueName, QueueSettings, Slot, WorkerId,
};
use boomerang_schema::keys::jobs::{DeadlineKind, Hash, LanePosition};
use boomerang_schema::rows::AuditRow;
use boomerang_schema::rows::job_steps::JobStepRow;
use boomerang_schema::rows::jobs::{
    ConcurrencyKeyRow, Drain, EndedRow, JobRow, JobSpec, KeyOverrides, OutputRow, Parent, Report,
    WaitingRow, WorkerLoad, WorkerProfile,
};
use boomerang_schema::rows::workflows::OnConflict;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::calls::{CHILD_CANCELLED, Call};
pub(crate) use self::concurrency_keys::CachedKeys;
pub use self::leases::must_confirm_start;
pub use self::steps::{
    NewStep, STORED_RESULTS_BYTES_MAX, Signal, StepAction, StepFailure, short_hash,
};

/// A job with this label does not become a dead letter, unless a task has submitted it. It marks a
/// Faktory job with `retry: 0`.
pub const DISCARD_LABEL: &str = "faktory-discard";
/// Maximum number of finished jobs that one `Trim` request examines.
pub const TRIM_BATCH_SIZE: usize = 256;
/// Each job that a request references counts as this many bytes toward a log entry's size
/// limit. As a result, one entry changes at most about 1,000 jobs.
const JOB_REFERENCE_BYTES: usize = 1024;
/// A closed claim has up to 256 jobs, but most have none.
const CLOSED_JOBS_ESTIMATE: usize = 32;
/// About the largest size of a worker's row, which each request for that worker rewrites.
const WORKER_ROW_BYTES: usize = 28 * 1024;
/// About the size of a busy partition's history.
const HISTORY_ROW_BYTES: usize = 4 * 1024;

/// A request that changes queues, jobs or workers. This enum and all enums nested in it are stored
/// in the Raft log by position: add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobRequest {
    Submit(Submit),
    Claim(ClaimJobs),
    /// Extends a lease, and optionally updates the job's progress.
    Heartbeat(Lease, Option<Bytes>),
    Finish(Lease, Finish),
    /// Cancels the job on behalf of this client.
    Cancel(ItemId, AccessScope, ClientId),
    /// Requeues a failed or cancelled job, or ends the backoff of a job that has started. The flag
    /// allows that for a job that [may be undone](JobRow::may_be_undone).
    Retry(ItemId, AccessScope, bool),
    /// Expires the lease of a running job, or a waiting job itself, or continues the cleanup of a
    /// finished or removed job. Does nothing if the [deadline](JobRow::deadline) has not passed.
    Deadline(ItemId),
    /// Removes a batch of the oldest finished jobs that are past their retention, except those that
    /// their parents need. A parent may be in another shard, so the leader supplies its state.
    Trim(Partition, Retention, BTreeMap<Parent, ParentState>),
    /// Removes the listed jobs that are still in the given state. A job that is running, or that a
    /// task waits for, is not removed. It is cancelled instead, on behalf of this client. A job
    /// with a pending notification is not removed either.
    Purge(Partition, JobState, Vec<ItemId>, ClientId),
    /// Stores a queue's settings if its current version matches the `u64` (0 for a new queue).
    /// System shard only.
    PutQueue(NamespaceId, QueueName, u64, QueueSettings),
    /// Updates a worker's registration. System shard only.
    Worker(Owner, WorkerId, WorkerAction),
    /// Adjusts the job's timestamps after a clock repair moved the shard's time back.
    RewindClock(ItemId),
    /// Removes the partition if it has no jobs. From then on, the partition's slot rejects requests
    /// whose queue version is at most the `u64`. See [`deletion`].
    Close(Partition, u64),
    /// Deletes a queue's settings if its version still matches the `u64`, the version that was
    /// passed to `Close`. System shard only.
    DeleteQueue(NamespaceId, QueueName, u64, Box<AuditRow>),
    /// Changes a waiting job.
    Update(ItemId, AccessScope, JobChange),
    /// Creates a queue for this client's first job, unless it exists. System shard only.
    CreateQueue(Owner, QueueName, QueueSettings),
    PutKey(PutKey),
    /// Deletes the row of a concurrency key if its [expiry](ConcurrencyKeyRow::expiry_ms) has
    /// passed.
    ExpireKey(Partition, Hash),
    /// Stores the steps that the job does not have yet: all of them or none.
    RecordSteps(Lease, Vec<NewStep>),
    Signal(ItemId, AccessScope, Signal),
    /// Adds the partition's backlog to its history. The `u64` is the number of due jobs, which the
    /// leader has counted.
    RecordBacklog(Partition, u64),
    /// Like `RecordSteps`, but only if the reply is about as small as the request. It can then be
    /// charged for its own size alone. See [`JobReply::Resubmit`].
    RecordNewSteps(Lease, Vec<NewStep>),
    /// Like `Signal`, but only if it ends a wait, so that it is not new work. See
    /// [`JobReply::Resubmit`].
    AwaitedSignal(ItemId, AccessScope, Signal),
    CloseClaim(CloseClaim),
}

/// The editable fields of a job. `None` leaves a field unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobChange {
    pub due: Option<Due>,
    pub payload: Option<Bytes>,
    /// The headers that are set here replace the job's. The job keeps its other headers.
    pub headers: Option<Box<Headers>>,
    pub priority: Option<u8>,
}

/// Replaces the overrides of a concurrency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutKey {
    pub namespace: NamespaceId,
    pub queue: QueueName,
    /// See [`Submit::version`]. Ignored if the overrides are removed.
    pub version: u64,
    pub partition: u8,
    pub key: String,
    /// `None` also ends a worker's block.
    pub overrides: Option<KeyOverrides>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submit {
    pub owner: Owner,
    pub client: ClientId,
    pub queue: QueueName,
    /// Version of the queue's settings that the leader read. The request is rejected if a deletion
    /// has closed this version; see [`deletion`].
    pub version: u64,
    pub partition: u8,
    /// Maximum number of waiting jobs in the partition. 0 means no limit.
    pub length_max: u64,
    pub jobs: Vec<NewJob>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJob {
    pub spec: JobSpec,
    /// The encoded input for the worker.
    pub input: Bytes,
    /// If 0, the job is due `delay_ms` after the log entry's timestamp.
    pub due_ms: InstantMs,
    pub delay_ms: u64,
    /// The client's quota is exhausted. A duplicate still returns the existing job, but a new job
    /// is rejected.
    pub over_quota: bool,
    /// Stores the job as already cancelled, so that a late submission with the same idempotency key
    /// is treated as a duplicate. The job never waits in the queue, so the partition's limits are
    /// not checked. Only tasks submit such jobs, and their jobs have no `key`. If a job with the
    /// idempotency key exists, it is cancelled instead.
    pub is_precancelled: bool,
    pub on_conflict: OnConflict,
    /// Whether the queue is ordered.
    pub is_ordered: bool,
}

impl NewJob {
    pub fn bytes(&self) -> usize {
        self.spec.bytes() + self.input.len()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimJobs {
    pub partition: Partition,
    pub holder: Owner,
    pub worker: WorkerId,
    /// Shortens longer leases.
    pub lease_ms_max: Option<u64>,
    pub partition_limits: ClaimLimits,
    /// The limits of a concurrency key that has no overrides.
    pub key_limits: ClaimLimits,
    pub jobs: Vec<ItemId>,
    /// Each job's [`JobRow::number`] when the leader chose it. Replacing a job changes its number,
    /// so a job is never leased for the handler or the resources that it had before.
    pub numbers: Vec<u64>,
    /// Identifies the poll and the partition. A second claim with this ID acts as a [`CloseClaim`].
    pub request_id: Option<IdempotencyHash>,
    /// See [`leases`].
    pub is_prefetch: bool,
}

/// Settles a claim whose response did not arrive. If the claim has not been applied yet, it will
/// lease nothing. Otherwise its leases are extended and returned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloseClaim {
    pub partition: Partition,
    pub holder: Owner,
    /// See [`ClaimJobs::request_id`].
    pub request_id: IdempotencyHash,
    pub reason: CloseReason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloseReason {
    /// The worker has repeated its poll, and may have the leases from now on.
    Repeated,
    /// The node that serves the poll has missed the leader's response.
    Unanswered,
    /// The poll has ended before it got the leases. They are released instead, unless the worker
    /// has repeated the poll.
    Undelivered,
}

/// The lease credentials that a worker sends with a heartbeat or a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub id: ItemId,
    pub token: Fence,
    pub holder: Owner,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finish {
    pub report: Report,
    /// Delay before the next attempt. Overrides the retry policy's backoff.
    pub delay_ms: Option<u64>,
    /// Applies the delay of a release to the job's concurrency key, if it has one.
    pub blocks_key: bool,
    /// With a suspension, a higher value than the job's
    /// [`linger_ms`](boomerang_schema::rows::job_steps::JobSteps::linger_ms) replaces that, and
    /// wakes the job. This also applies to a repeated report.
    pub linger_ms: u64,
    pub exit_code: Option<i32>,
    pub error: String,
    pub output: OutputRow,
}

/// The state of a finished job's parent job or run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ParentState {
    /// Also used if the state is unknown.
    Unfinished,
    /// It has failed or was cancelled.
    Retryable,
    /// It has succeeded or was removed.
    Gone,
}

impl ParentState {
    /// Whether this parent still needs a finished child in the state `child`.
    fn needs(self, child: JobState) -> bool {
        self == Self::Unfinished || self == Self::Retryable && child != JobState::Succeeded
    }
}

/// Age and total size limits for the finished jobs of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    pub keep_ms: u64,
    pub keep_bytes: u64,
}

impl Retention {
    /// Whether the oldest finished job should be removed. `bytes` is the total size of the
    /// partition's finished jobs. While it exceeds `keep_bytes`, jobs are kept for only
    /// [`QueueSettings::KEEP_MS_MIN`].
    pub fn should_remove(&self, oldest: &EndedRow, bytes: u64, now_ms: InstantMs) -> bool {
        let keep_ms =
            if bytes > self.keep_bytes { QueueSettings::KEEP_MS_MIN } else { self.keep_ms };
        // Use the absolute difference, because a clock repair can leave the end time in the future.
        oldest.ended_ms.abs_diff(now_ms) >= keep_ms
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerAction {
    /// Registers the worker on behalf of this client.
    Register(ClientId, WorkerProfile, WorkerLoad),
    Heartbeat(WorkerLoad),
    /// Records the time of the worker's latest poll.
    Polled,
    Deregister,
    /// `None` stops draining.
    Drain(Option<Drain>),
    /// Marks the worker dead, unless it has sent another heartbeat since the one at this time.
    MarkDead(InstantMs),
    /// Removes the worker if it is still marked dead.
    Prune,
}

impl JobRequest {
    pub fn slot(&self) -> Option<Slot> {
        match self {
            Self::Submit(submit) => {
                Some(Partition::new(submit.owner.namespace, &submit.queue, submit.partition).slot)
            }
            Self::PutKey(put) => {
                Some(Partition::new(put.namespace, &put.queue, put.partition).slot)
            }
            Self::Close(partition, _)
            | Self::ExpireKey(partition, _)
            | Self::RecordBacklog(partition, _)
            | Self::Claim(ClaimJobs { partition, .. })
            | Self::CloseClaim(CloseClaim { partition, .. })
            | Self::Trim(partition, ..)
            | Self::Purge(partition, ..) => Some(partition.slot),
            _ => self.jobs().first().map(|id| id.slot()),
        }
    }

    /// IDs of the existing jobs that the request references.
    pub fn jobs(&self) -> &[ItemId] {
        match self {
            Self::Claim(ClaimJobs { jobs, .. }) | Self::Purge(_, _, jobs, _) => jobs,
            Self::Heartbeat(Lease { id, .. }, _)
            | Self::Finish(Lease { id, .. }, _)
            | Self::RecordSteps(Lease { id, .. }, _)
            | Self::RecordNewSteps(Lease { id, .. }, _)
            | Self::Signal(id, ..)
            | Self::AwaitedSignal(id, ..)
            | Self::Cancel(id, ..)
            | Self::Retry(id, ..)
            | Self::Update(id, ..)
            | Self::RewindClock(id)
            | Self::Deadline(id) => std::slice::from_ref(id),
            Self::Submit(_)
            | Self::Trim(..)
            | Self::PutQueue(..)
            | Self::CreateQueue(..)
            | Self::Worker(..)
            | Self::Close(..)
            | Self::PutKey(_)
            | Self::ExpireKey(..)
            | Self::RecordBacklog(..)
            | Self::CloseClaim(_)
            | Self::DeleteQueue(..) => &[],
        }
    }

    /// Approximate size that the request and its reply count toward a log entry's size limit.
    pub fn bytes(&self) -> usize {
        let steps_bytes = |steps: &[NewStep]| {
            JOB_REFERENCE_BYTES + steps.iter().map(NewStep::bytes).sum::<usize>()
        };
        match self {
            Self::Submit(submit) => submit.jobs.iter().map(NewJob::bytes).sum(),
            Self::Heartbeat(_, progress) => progress.as_ref().map_or(0, Bytes::len),
            Self::Finish(_, finish) => finish.output.bytes() + finish.error.len(),
            Self::RecordNewSteps(_, steps) => steps_bytes(steps),
            Self::RecordSteps(_, steps) => steps_bytes(steps) + STORED_RESULTS_BYTES_MAX,
            Self::Signal(.., signal) | Self::AwaitedSignal(.., signal) => {
                JOB_REFERENCE_BYTES + signal.payload.len()
            }
            Self::Worker(..) => WORKER_ROW_BYTES,
            Self::RecordBacklog(..) => HISTORY_ROW_BYTES,
            Self::CloseClaim(_) => CLOSED_JOBS_ESTIMATE * JOB_REFERENCE_BYTES,
            Self::Update(.., change) => {
                JOB_REFERENCE_BYTES + change.payload.as_ref().map_or(0, Bytes::len)
            }
            Self::Claim(_)
            | Self::Cancel(..)
            | Self::Retry(..)
            | Self::Deadline(_)
            | Self::Trim(..)
            | Self::Purge(..)
            | Self::PutQueue(..)
            | Self::RewindClock(_)
            | Self::Close(..)
            | Self::DeleteQueue(..)
            | Self::CreateQueue(..)
            | Self::PutKey(_)
            | Self::ExpireKey(..) => self.jobs().len().max(1) * JOB_REFERENCE_BYTES,
        }
    }

    /// Whether the request adds work or a caller's bytes, other than what accepted work needs to
    /// finish. A node that is overloaded or low on disk space may reject it.
    pub fn is_new_work(&self) -> bool {
        match self {
            Self::Submit(_) | Self::Retry(..) | Self::Signal(..) => true,
            Self::Update(.., change) => change.payload.is_some(),
            Self::RecordSteps(_, steps) | Self::RecordNewSteps(_, steps) => {
                steps.iter().any(|step| matches!(step.action, StepAction::Call(_)))
            }
            // An operator must be able to pause a key during an overload.
            Self::PutKey(put) => put.overrides.is_some_and(|overrides| !overrides.paused),
            // These let accepted work finish.
            Self::Claim(_)
            | Self::CloseClaim(_)
            | Self::Heartbeat(..)
            | Self::Finish(..)
            | Self::AwaitedSignal(..)
            // These change rows of which a namespace has a limited number.
            | Self::PutQueue(..)
            | Self::CreateQueue(..)
            | Self::Worker(..)
            | Self::RecordBacklog(..)
            // These add nothing.
            | Self::Cancel(..)
            | Self::Deadline(_)
            | Self::Trim(..)
            | Self::Purge(..)
            | Self::RewindClock(_)
            | Self::Close(..)
            | Self::DeleteQueue(..)
            | Self::ExpireKey(..) => false,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobReply {
    /// One result per job, in request order.
    Submitted(Vec<Result<Submitted, JobRejection>>),
    /// The jobs that were leased to the worker, and those that failed instead because they had
    /// expired.
    Claimed(Vec<(ItemId, JobRow)>),
    /// The claim's request ID is closed. These are the jobs that are still leased under it.
    Closed(Vec<(ItemId, JobRow)>),
    Key(ConcurrencyKeyRow),
    /// The lease expires at `until_ms`, which is `remaining_ms` after the log entry's timestamp.
    /// `cancel` tells the worker to stop the job, which was cancelled or has `timed_out`.
    Extended {
        until_ms: InstantMs,
        remaining_ms: u64,
        cancel: bool,
        timed_out: bool,
    },
    /// The job's current state. `changed` is true if the request changed it.
    Job {
        job: Box<JobRow>,
        changed: bool,
    },
    /// The stored state of each step, in request order. The flags are as in `Extended`.
    Steps {
        rows: Vec<JobStepRow>,
        cancel: bool,
        timed_out: bool,
    },
    /// Number of jobs, queues or workers that were changed or removed.
    Changed(u64),
    /// `count` jobs were removed or cancelled. The `remaining` ones need another log entry.
    Purged {
        count: u64,
        remaining: Vec<ItemId>,
    },
    /// The worker is registered and alive. `became_alive` is true if the worker is new or had been
    /// marked dead.
    Alive {
        drain: Option<Drain>,
        became_alive: bool,
    },
    /// A partition's job counts, indexed by [`JobState`].
    Counts([u64; 5]),
    Rejected(JobRejection),
    /// The request costs more than it was admitted for. Nothing was changed, and this request must
    /// be proposed in its place.
    Resubmit(Box<JobRequest>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Submitted {
    pub id: ItemId,
    pub job: JobRow,
    pub outcome: SubmitOutcome,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubmitOutcome {
    Created,
    /// An existing job with the same idempotency key or key was returned.
    Duplicate,
    /// The holder of the key got the new content and due time.
    Replaced,
    /// The holder of the key has started, so a new job follows it.
    Follower,
    /// The submission was precancelled, and has cancelled the job with its idempotency key.
    Cancelled,
}

/// The reason a request was rejected. A rejected request changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobRejection {
    NotFound,
    StaleLease,
    /// The job's current state does not allow the operation. Contains that state.
    WrongState(JobState),
    /// The idempotency key or worker ID is in use by another client.
    InUse,
    /// This unfinished job holds the key.
    KeyHeld(ItemId),
    /// Like `KeyHeld`, whatever the request's `on_conflict`, because that job has another handler.
    KeyHeldByOtherHandler(ItemId),
    /// A replacement would wait for this job, which sleeps for long.
    KeyHeldBySleeper(ItemId),
    /// The job cannot get a priority, because it is in an ordered queue.
    Ordered,
    /// The job cannot be retried, because it belongs to a step of this workflow run.
    OwnedByRun(ItemId),
    /// The job cannot be retried, because it is a child of this job.
    OwnedByParent(ItemId),
    /// The job cannot be retried, because it is the failure handler of this job, which was retried
    /// or has passed its key on.
    FailureIsGone(ItemId),
    /// The job cannot be retried, because this newer job has had its key.
    Superseded(ItemId),
    /// The retry must be forced: see [`JobRow::may_be_undone`].
    MayBeUndone,
    /// The job waits for a step, which the request cannot end.
    Suspended,
    /// Like `Limit`, for what one job may store.
    StepLimit(u64, &'static str),
    SignalLimit(u64, &'static str),
    OverQuota,
    /// A limit was reached. Contains the limit and a description of what it counts.
    Limit(u64, &'static str),
    /// The client's jobs may not create another queue.
    TooManyCreatedQueues,
    /// The slot rejects the request's queue version because of a queue deletion. See [`deletion`].
    Closed,
    /// One of the job's labels is being erased.
    Erasing,
    /// Like [`Reply::EntryFull`](crate::Reply::EntryFull), for one job of a submission.
    EntryFull,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobEffect {
    Partition(Partition, PartitionUpdate),
    /// A job deadline was set for this time.
    Deadline(DeadlineKind, InstantMs),
    Ended(ItemId),
    /// Queue settings or workflow definitions changed, or a worker that was dead or draining may
    /// claim jobs again. Every node handles this effect, not only the leader.
    Registry(NamespaceId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartitionUpdate {
    /// A job is waiting in this lane.
    Enqueued(Hash, LanePosition, WaitingRow),
    Dequeued(Hash, LanePosition),
    /// A limit may no longer hold back the jobs with this concurrency key, or those without one.
    Unblocked(Option<Hash>),
}
