//! The rows of a job's durable steps. Enum variants are stored by position, so add new ones only at
//! the end.
//!
//! A worker *records* a step by reporting it to the server. A job is *replayed* when it is retried
//! after it has ended.

use boomerang_core::{ClientNumber, InstantMs, ItemId, LabelHash, NamespaceId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Maximum nesting of child jobs.
pub const CALL_DEPTH_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobStepKind {
    /// Stores the result of a function that the worker has executed.
    Run,
    Sleep,
    /// Waits for a signal. A signal that arrives first is stored as the wait that will receive it.
    Wait,
    /// Starts a child job and waits for it.
    Call,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobStepState {
    Pending,
    Succeeded,
    Failed,
    TimedOut,
}

/// The part of a job's row that describes its steps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSteps {
    /// An entry's index is the number of its [`JobStepRow`].
    pub entries: Vec<StepEntry>,
    /// The sum of [`JobStepRow::bytes`].
    pub bytes: u64,
    /// The entries that signals have added. With `signal_bytes`, they have limits of their own, so
    /// that a sender cannot exhaust the limits for the job's steps.
    pub signals: u32,
    /// The part of `bytes` that signals have added.
    pub signal_bytes: u64,
    /// How many requests have recorded steps. Signals do not count.
    pub requests: u32,
    /// How often the job was replayed.
    pub replays: u32,
    /// Whether the last replay was forced, so that it also resumes children that may be undone.
    pub is_forced: bool,
    pub suspension: Suspension,
    /// Whether a suspension of the running attempt must end at once, because the worker may not
    /// have seen a step end.
    pub has_unseen_end: bool,
    /// Whether a step has failed in the latest attempt, and will be retried.
    pub has_step_to_retry: bool,
    /// How many of the job's counted attempts have ended to retry a step. They count against that
    /// step's retry policy instead of the job's.
    pub step_retries: u32,
    /// How long a worker waits for further steps before it suspends the job.
    pub linger_ms: u64,
}

impl JobSteps {
    pub const COUNT_MAX: usize = 1_000;
    pub const BYTES_MAX: u64 = 8 * 1024 * 1024;
    /// Maximum size of a result or a signal's payload.
    pub const RESULT_BYTES_MAX: usize = 64 * 1024;
    /// A lease includes the steps if they are no larger than this.
    pub const LEASED_BYTES_MAX: u64 = 256 * 1024;
    pub const LINGER_MS_MAX: u64 = 60_000;

    /// The pending sleeps, waits and calls, with their numbers and kinds.
    pub fn pending(&self) -> impl Iterator<Item = (u32, JobStepKind, PendingStep)> {
        (0..)
            .zip(&self.entries)
            .filter_map(|(number, entry)| Some((number, entry.kind, entry.pending?)))
    }

    pub fn pending_calls(&self) -> impl Iterator<Item = u32> {
        self.pending().filter(|(_, kind, _)| *kind == JobStepKind::Call).map(|(number, ..)| number)
    }

    /// The pending calls whose children have not been told to stop.
    pub fn uncancelled_calls(&self) -> impl Iterator<Item = u32> {
        self.pending()
            .filter(|(_, kind, step)| *kind == JobStepKind::Call && !step.is_cancelled)
            .map(|(number, ..)| number)
    }

    /// Lets every step that waits for a retry run in the next attempt.
    pub fn skip_backoffs(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.retry_ms = 0);
    }

    /// Moves every failure that is at the stage `from` to `to`.
    pub fn advance_failures(&mut self, from: FailureStage, to: FailureStage) {
        for entry in self.entries.iter_mut().filter(|entry| entry.failure == Some(from)) {
            entry.failure = Some(to);
        }
    }

    /// Reopens the failures that the handler has not survived, and the calls that the job's end has
    /// cancelled.
    pub fn reopen(&mut self, is_forced: bool) {
        self.is_forced = is_forced;
        self.replays = self.replays.saturating_add(1);
        self.step_retries = 0;
        self.skip_backoffs();
        for entry in &mut self.entries {
            if entry.is_reopened_by_retry() {
                entry.failure = Some(FailureStage::Reopened);
                entry.may_follow_undo = false;
            }
        }
    }

    /// The number of functions and calls that a retry would not repeat.
    pub fn kept_effects(&self) -> usize {
        let has_effect = |entry: &&StepEntry| {
            matches!(entry.kind, JobStepKind::Run | JobStepKind::Call)
                && !entry.is_reopened_by_retry()
        };
        self.entries.iter().filter(has_effect).count()
    }

    /// The size of the steps that a lease includes.
    pub fn leased_bytes(&self) -> u64 {
        if self.bytes <= Self::LEASED_BYTES_MAX { self.bytes } else { 0 }
    }
}

/// Whether a waiting job has suspended itself until a step ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Suspension {
    #[default]
    None,
    /// The job's due time is the end of a sleep or the timeout of a wait.
    UntilDue,
    /// Only a signal or a child can wake the job, which is therefore in no lane.
    Indefinite,
    /// A step waits for its retry. The job is due then, or when another step ends.
    Backoff,
}

/// Finds a step without reading its row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepEntry {
    pub kind: JobStepKind,
    pub name_hash: u64,
    pub occurrence: u32,
    pub pending: Option<PendingStep>,
    /// The hash of the idempotency key of the signal that ended the wait.
    pub signal_hash: Option<u64>,
    pub failure: Option<FailureStage>,
    /// When a function that is [retrying](FailureStage::Retrying) may run again, and otherwise 0.
    pub retry_ms: InstantMs,
    /// The last claim in which a reply has shown the sleep, wait or call as pending, or 0.
    pub pending_claim: u32,
    /// Whether reopening this failure could continue work that was undone: the handler has reacted
    /// with further steps before it threw the failure, or the child [may be undone] itself.
    ///
    /// [may be undone]: super::jobs::JobRow::may_be_undone
    pub may_follow_undo: bool,
}

impl StepEntry {
    pub fn is_reopened_by_retry(&self) -> bool {
        self.failure.is_some_and(|stage| stage != FailureStage::Survived)
            || self.pending.is_some_and(|step| step.is_cancelled)
    }

    /// Whether recording the step runs it again, instead of returning its stored state.
    pub fn is_open(&self) -> bool {
        matches!(self.failure, Some(FailureStage::Retrying | FailureStage::Reopened))
    }
}

/// The stage of a failed run or call. It decides whether a retry of the job reopens the step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureStage {
    /// The function has attempts left, so the step is pending.
    Retrying,
    /// The failure is the step's outcome, but no worker knows it yet.
    Unseen,
    Seen,
    /// The worker has recorded another step after it saw the failure. Reopening the step could then
    /// repeat what a fallback has done.
    Survived,
    /// The job was replayed, so the step counts as pending.
    Reopened,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingStep {
    /// The [request](JobSteps::requests) that last recorded the step. The job wakes when no step of
    /// that request is pending.
    pub request: u32,
    /// A copy of [`JobStepRow::until_ms`].
    pub until_ms: Option<InstantMs>,
    /// Whether the job has ended, and has told the call's child to stop.
    pub is_cancelled: bool,
    /// Set until the call has submitted its child to an ordered queue. Identifies the queue and the
    /// concurrency key.
    pub place: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStepRow {
    pub kind: JobStepKind,
    pub name: String,
    /// Counts the job's steps of this kind and name, starting at 1.
    pub occurrence: u32,
    pub state: JobStepState,
    pub started_ms: InstantMs,
    /// 0 while the step is pending.
    pub ended_ms: InstantMs,
    /// When a sleep ends, a wait times out, or a function is retried.
    pub until_ms: Option<InstantMs>,
    /// Whether `until_ms` was given as a delay, so that a clock repair must move it.
    pub is_delay: bool,
    pub result: Bytes,
    pub error: String,
    pub error_type: String,
    /// How often the function has failed since the step was opened.
    pub failures: u32,
    /// The claim in which the function last failed, so that a repeated request counts once.
    pub failed_claim: u32,
    /// The time of the first failure that a retry of the job has reopened, or 0.
    pub previously_failed_ms: InstantMs,
    /// When a worker could first see the outcome; see [`Self::sequence`].
    pub sequence: u64,
    /// The task that starts the child of a pending call, and waits for it.
    pub task: Option<ItemId>,
    pub child: Option<ItemId>,
    /// See [`ParentCall::first_job_hash`]. 0 if the step is not a call.
    pub first_job_hash: u64,
}

impl JobStepRow {
    /// Approximate size of a step without its name, result and error.
    pub const OVERHEAD_BYTES: usize = 192;

    /// Orders outcomes as the handler has first seen them: by the claim, and then by the request
    /// that returned them. `request` is 0 for those that the claim itself returns.
    pub fn sequence(claim: u32, request: u32) -> u64 {
        const REQUEST_BITS: u32 = 24;
        u64::from(claim) << REQUEST_BITS | u64::from(request.min((1 << REQUEST_BITS) - 1))
    }

    pub fn pending(kind: JobStepKind, name: String, occurrence: u32, now_ms: InstantMs) -> Self {
        Self {
            kind,
            name,
            occurrence,
            state: JobStepState::Pending,
            started_ms: now_ms,
            ended_ms: 0,
            until_ms: None,
            is_delay: false,
            result: Bytes::new(),
            error: String::new(),
            error_type: String::new(),
            failures: 0,
            failed_claim: 0,
            previously_failed_ms: 0,
            sequence: 0,
            task: None,
            child: None,
            first_job_hash: 0,
        }
    }

    pub fn bytes(&self) -> u64 {
        (Self::OVERHEAD_BYTES + self.name.len() + self.outcome_bytes()) as u64
    }

    pub fn outcome_bytes(&self) -> usize {
        self.result.len() + self.error.len() + self.error_type.len()
    }
}

/// The steps of a removed job that have not been deleted yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedStepsRow {
    pub count: u32,
    /// The time of the job deadline that continues the deletion.
    pub removed_ms: InstantMs,
    /// The job's namespace and labels, by which an erasure selects the steps.
    pub namespace: NamespaceId,
    pub labels: Vec<LabelHash>,
}

/// The call that started a child job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParentCall {
    pub job: ItemId,
    pub step: u32,
    /// The hash of the job that the step was first recorded with. It is part of the child's
    /// idempotency key, because a parent whose shard was rolled back uses step numbers again.
    pub first_job_hash: u64,
    /// The parent's [`JobSteps::replays`]. It orders the requests that start, retry and cancel the
    /// child, which may arrive in any order.
    pub replays: u32,
    /// See [`JobSteps::is_forced`].
    pub is_forced: bool,
    pub ancestors: Ancestors,
    /// The parent's [author](super::jobs::JobSpec::author), who controls the child too.
    pub author: Option<ClientNumber>,
}

/// What a call must know about the jobs that wait for its child.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestors {
    /// Their number.
    pub depth: u8,
    /// Whether one of them holds a place in an ordered queue.
    pub is_ordered: bool,
}

impl Ancestors {
    /// Adds a job. Returns `None` if there would be too many.
    pub fn with(self, is_ordered: bool) -> Option<Self> {
        (usize::from(self.depth) < CALL_DEPTH_MAX)
            .then(|| Self { depth: self.depth + 1, is_ordered: self.is_ordered || is_ordered })
    }
}
