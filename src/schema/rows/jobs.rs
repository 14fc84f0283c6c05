//! The rows of queues, jobs and workers. Enum variants are stored by position, so add new ones only
//! at the end.

use boomerang_core::time_format::format_duration;
use boomerang_core::timetable::split_mix;
use boomerang_core::{
    Block, ClaimLimits, ClaimUsage, ClientId, ClientNumber, DeadLetterId, Failure, FailureClass,
    Fence, Headers, InstantMs, ItemId, JobState, Owner, Partition, QueueName, QueueSettings,
    RateUsage, Resources, Retry, Tags, WorkerId,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::job_steps::{JobSteps, ParentCall, Suspension};
use super::queue_history::{Backlog, QueueActivity};
use super::{COUNTED_ROW_BYTES, Waiter};
use crate::keys::jobs::{DeadlineKind, Hash};

/// A job's settings. `handler`, `idempotency_key`, `key` and `concurrency_key` are empty if the job
/// does not use them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    pub tags: Tags,
    pub headers: Option<Box<Headers>>,
    /// Jobs with a higher priority run first.
    pub priority: u8,
    pub resources: Resources,
    pub retry: Retry,
    pub lease_ms: u64,
    /// Time limit for one attempt; 0 means no limit.
    pub timeout_ms: u64,
    pub idempotency_key: String,
    pub key: String,
    pub concurrency_key: String,
    /// The task that submitted the job, if any.
    pub task: Option<ItemId>,
    /// For the job of a workflow step and its descendants, the workflow's author. See
    /// [`JobRow::controller`].
    pub author: Option<ClientNumber>,
    /// For the job of a workflow step, the workflow run.
    pub run: Option<ItemId>,
    /// How often `run` had been retried when it last submitted or cancelled the job.
    pub run_retries: u32,
    /// See [`Progress::is_forced`](super::workflows::Progress::is_forced).
    pub is_run_forced: bool,
    /// A copy of the handler in the job's input.
    pub handler: String,
    /// How long after its first due time the job may still start an attempt; 0 means no limit.
    pub expires_after_ms: u64,
    /// Where to send a copy of the job's dead letter.
    pub dead_letter: Option<String>,
    /// The due time of the occurrence that the job belongs to; 0 if it belongs to none.
    pub scheduled_for_ms: InstantMs,
    /// No retry is due at or after this time. A suspension moves it by its duration.
    pub retry_until_ms: Option<InstantMs>,
    /// The attempt to notify when the job ends.
    pub waiter: Option<Waiter>,
    /// Set for a child job.
    pub parent: Option<Box<ParentCall>>,
    /// The handler of the job to create if this one fails or is cancelled. Empty creates none.
    pub failure_handler: String,
    /// Set if this job runs the `failure_handler` of another.
    pub failure_of: Option<Box<FailedJob>>,
}

/// How a job ended. It is a copy, because the job may be retried or removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedJob {
    pub id: ItemId,
    pub is_cancelled: bool,
    pub error: String,
    /// The hash of the job's `key`.
    pub key: Option<Hash>,
    /// Whether the job was retried since. Its failure handler must then never run again.
    pub is_retried: bool,
}

impl JobSpec {
    /// A generous estimate of the encoded size. Stored totals depend on this formula, so it is part
    /// of the storage format.
    pub fn bytes(&self) -> usize {
        let resources: usize =
            self.resources.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        let keys = self.idempotency_key.len() + self.key.len() + self.concurrency_key.len();
        256 + self.tags.bytes()
            + self.headers.as_ref().map_or(0, |headers| headers.bytes())
            + resources
            + keys
            + self.handler.len()
            + self.dead_letter.as_ref().map_or(0, String::len)
            + self.failure_handler.len()
            + self.failure_of.as_ref().map_or(0, |failed| failed.error.len())
    }

    /// The hash of the job's `key`, or for a failure handler, of the failed job's.
    pub fn used_key(&self) -> Option<Hash> {
        match &self.failure_of {
            Some(failed) => failed.key,
            None => KeyKind::Application.hash_key(&self.key),
        }
    }

    /// How often the parent job or run had been retried. `None` if the job has neither.
    pub fn parent_retries(&self) -> Option<u32> {
        self.parent.as_ref().map(|call| call.replays).or(self.run.map(|_| self.run_retries))
    }

    /// The hash of the concurrency key, if the job has one.
    pub fn concurrency_hash(&self) -> Option<Hash> {
        KeyKind::Concurrency.hash_key(&self.concurrency_key)
    }

    /// The hash of the job's `key`, or else of its `concurrency_key`, or zeros if it has neither.
    /// An idempotency key is unique only within this scope. All jobs of a scope that have the same
    /// idempotency key go to one partition, which can therefore detect duplicates on its own.
    pub fn idempotency_scope(&self) -> Hash {
        KeyKind::Application
            .hash_key(&self.key)
            .or_else(|| self.concurrency_hash())
            .unwrap_or_default()
    }
}

/// The kind of key being hashed. The discriminant is part of the hash.
#[derive(Debug, Clone, Copy)]
pub enum KeyKind {
    Idempotency = 0,
    /// A job's `key`.
    Application = 1,
    Concurrency = 2,
    Lane = 3,
    Step = 4,
}

impl KeyKind {
    /// Hashes a key of this kind. `None` if the key is empty.
    pub fn hash_key(self, key: &str) -> Option<Hash> {
        (!key.is_empty()).then(|| self.hash(key.as_bytes()))
    }

    pub fn hash(self, bytes: &[u8]) -> Hash {
        Sha256::new().chain_update([self as u8]).chain_update(bytes).finalize()[..16]
            .try_into()
            .expect("16 bytes")
    }
}

/// A job. Its input (what the worker executes) and its output are stored in separate rows.
///
/// Invariant: the job is `Running` if and only if its last attempt is `Running`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRow {
    pub owner: Owner,
    pub client: ClientId,
    pub partition: Partition,
    pub spec: JobSpec,
    /// Identifies the job's lane. See [`LaneSpec`].
    pub lane: Hash,
    pub state: JobState,
    pub due_ms: InstantMs,
    /// The [start of the delay](boomerang_core::Due::delay_start) that ends at the first due time.
    pub delay_start_ms: InstantMs,
    /// The job's sequence number among the partition's submissions. Once the job has ended, this is
    /// instead its sequence number among the partition's ended jobs.
    pub number: u64,
    /// Starts at 1.
    pub attempt: u32,
    /// When the job ended; 0 until then.
    pub ended_ms: InstantMs,
    /// Whether the job was cancelled while running.
    pub cancelling: bool,
    /// Whether the job's parent was retried while the job was `cancelling`. The worker may have
    /// stopped already, so the running attempt counts as released unless it succeeds.
    pub is_resumed: bool,
    /// Whether the job waits for the previous holder of its key, or for that job's
    /// [cleanup](Self::cleanup_key). Such a job is `Waiting`, but is not in its lane.
    pub is_follower: bool,
    /// Hashes of the idempotency keys, other than the one in `spec`, whose requests replaced or
    /// returned this job because of its key. Oldest first.
    pub other_idempotency_keys: Vec<Hash>,
    /// Opaque progress data that a worker saved with a heartbeat. Later attempts can read it.
    pub progress: Bytes,
    pub last_attempt: Option<JobAttemptRow>,
    /// Size of the job's [`JobInputRow`].
    pub input_bytes: u64,
    /// Approximate size of the retained attempts, including their errors and output.
    pub attempt_bytes: u64,
    /// Whether the job was not due when it was last queued. The leader finds such a job by its due
    /// time rather than by its lane, so that the lane needs no memory until then.
    pub is_delayed: bool,
    pub order: Order,
    /// No attempt starts after this time.
    pub expires_ms: Option<InstantMs>,
    /// Whether the job has ended because `expires_ms` passed.
    pub is_expired: bool,
    /// Set while the job is a dead letter. It is then retained and counted as one.
    pub dead_letter_id: Option<DeadLetterId>,
    pub cancelled_by: Option<ClientId>,
    /// The number of the job's notification tasks.
    pub pending_notifications: u32,
    /// The job that runs this one's `failure_handler`, until this one is retried.
    pub failure_handler_job: Option<ItemId>,
    /// The failure handler that a retry has cancelled, until it has stopped. Meanwhile, this job
    /// starts neither an attempt nor another failure handler.
    pub stopping_handler: Option<ItemId>,
    /// Whether `failure_handler_job` has yet to stop, and a workflow run waits for that.
    pub run_awaits_handler: bool,
    /// `None` until the job has a step or a signal.
    pub steps: Option<Box<JobSteps>>,
}

impl JobRow {
    /// Maximum number of attempts retained per job.
    pub const ATTEMPTS_RETAINED: u32 = 100;

    /// What the job counts toward the byte quota.
    pub fn counted_bytes(&self) -> u64 {
        let indexes = self.other_idempotency_keys.len() + self.spec.tags.labels().len();
        let row = self.spec.bytes() + self.progress.len() + indexes * COUNTED_ROW_BYTES;
        self.input_bytes + self.attempt_bytes + self.step_bytes() + row as u64
    }

    pub fn step_count(&self) -> u32 {
        let count = self.steps.as_ref().map_or(0, |steps| steps.entries.len());
        u32::try_from(count).expect("the number of steps is limited")
    }

    pub fn step_bytes(&self) -> u64 {
        self.steps.as_ref().map_or(0, |steps| steps.bytes)
    }

    pub fn has_pending_calls(&self) -> bool {
        self.steps.as_ref().is_some_and(|steps| steps.pending_calls().next().is_some())
    }

    /// Whether the job and its children have ended.
    pub fn has_stopped(&self) -> bool {
        self.state.has_ended() && !self.has_pending_calls()
    }

    /// Whether a retry would skip steps that a failure handler or a later step may have undone.
    pub fn may_be_undone(&self) -> bool {
        let has_failed = matches!(self.state, JobState::Failed | JobState::Cancelled);
        let Some(steps) = self.steps.as_ref().filter(|_| has_failed) else { return false };
        self.failure_handler_job.is_some() && steps.kept_effects() > 0
            || steps.entries.iter().any(|step| step.may_follow_undo && step.is_reopened_by_retry())
    }

    /// Whether the job's waiter may learn that it has ended. A run also waits for the failure
    /// handler, which could otherwise undo what the run's compensations or its retry do.
    pub fn is_reportable(&self) -> bool {
        let has_handler = self.run_awaits_handler || self.stopping_handler.is_some();
        self.has_stopped() && !(has_handler && self.spec.run.is_some())
    }

    /// The key whose next job must wait for this one, although this one does not hold it: this is
    /// an earlier holder whose children are still stopping, or the failure handler of one.
    pub fn cleanup_key(&self) -> Option<Hash> {
        let is_cleanup = self.spec.failure_of.is_some() || self.state.has_ended();
        if is_cleanup && !self.has_stopped() { self.spec.used_key() } else { None }
    }

    /// How often workers have claimed the job.
    pub fn claim(&self) -> u32 {
        self.last_attempt.as_ref().map_or(0, |attempt| attempt.claim)
    }

    /// The attempt number that the job's retry policy sees, which excludes retries of steps.
    pub fn own_attempt(&self) -> u32 {
        self.attempt
            .saturating_sub(self.steps.as_ref().map_or(0, |steps| steps.step_retries))
            .max(1)
    }

    /// The job or run that may need this job after it has ended.
    pub fn retaining_parent(&self) -> Option<Parent> {
        let has_progress = self.state != JobState::Succeeded && self.steps.is_some();
        let run = self.spec.run.filter(|_| has_progress).map(Parent::Run);
        self.spec.parent.as_ref().map(|call| Parent::Job(call.job)).or(run)
    }

    pub fn suspension(&self) -> Suspension {
        self.steps.as_ref().map_or(Suspension::None, |steps| steps.suspension)
    }

    /// Whether the job waits for one of its steps to end.
    pub fn is_suspended(&self, now_ms: InstantMs) -> bool {
        match self.suspension() {
            Suspension::None | Suspension::Backoff => false,
            Suspension::UntilDue => self.due_ms > now_ms,
            Suspension::Indefinite => true,
        }
    }

    /// Whether the job can be claimed once it is due.
    pub fn is_in_lane(&self) -> bool {
        self.state == JobState::Waiting
            && !self.is_follower
            && self.stopping_handler.is_none()
            && self.suspension() != Suspension::Indefinite
    }

    /// Whether the running attempt has exceeded the job's timeout.
    pub fn has_timed_out(&self, now_ms: InstantMs) -> bool {
        self.running().is_some_and(|attempt| {
            let elapsed_ms = now_ms.saturating_sub(attempt.started_ms);
            self.spec.timeout_ms > 0 && elapsed_ms >= self.spec.timeout_ms && !attempt.is_prefetched
        })
    }

    /// Whether the worker must stop the running attempt.
    pub fn must_stop(&self, now_ms: InstantMs) -> bool {
        self.cancelling || self.has_timed_out(now_ms)
    }

    /// Whether internal tasks or a failure handler refer to the job, so that it must not be removed
    /// yet.
    pub fn is_referenced(&self) -> bool {
        self.pending_notifications > 0
            || self.has_pending_calls()
            || self.stopping_handler.is_some()
            || self.run_awaits_handler
    }

    /// Whether the job has an [`EndedRow`], so that the queue's retention applies to it.
    pub fn is_removable(&self) -> bool {
        self.state.has_ended() && self.dead_letter_id.is_none() && !self.is_referenced()
    }

    pub fn flow(&self) -> Flow {
        Flow {
            key: self.spec.concurrency_hash(),
            priority: self.spec.priority,
            client: self.owner.client,
            order: self.order,
        }
    }

    /// Call after changing the job's priority or order.
    pub fn update_lane(&mut self) {
        self.lane = self.flow().lane(&self.spec.handler, &self.spec.resources);
    }

    /// Makes the job due for the first time, or for the first time after a retry by a client.
    pub fn set_first_due(&mut self, due_ms: InstantMs) {
        let after_ms = self.spec.expires_after_ms;
        self.due_ms = due_ms;
        self.delay_start_ms = 0;
        let has_recorded_steps = self.steps.as_ref().is_some_and(|steps| steps.requests > 0);
        self.expires_ms =
            (after_ms > 0 && !has_recorded_steps).then(|| due_ms.saturating_add(after_ms));
    }

    /// The first time at which the job's state changes without a request.
    pub fn deadline(&self) -> Option<(DeadlineKind, InstantMs)> {
        match self.running() {
            Some(attempt) => Some((DeadlineKind::Lease, attempt.lease_until_ms)),
            None if self.state.has_ended() => {
                let call = self.steps.as_ref()?.uncancelled_calls().next();
                call.map(|_| (DeadlineKind::Cleanup, self.ended_ms))
            }
            None => self.expires_ms.map(|at_ms| (DeadlineKind::Expiry, at_ms.saturating_add(1))),
        }
    }

    /// The error of the latest attempt; empty if it has none.
    pub fn last_error(&self) -> &str {
        self.last_attempt.as_ref().map_or("", |attempt| &attempt.error)
    }

    /// Whether the job waits after an attempt has failed. It may also be suspended.
    pub fn awaits_retry(&self) -> bool {
        self.state == JobState::Waiting && self.attempt > 1
    }

    /// When a failed or retrying job last failed.
    pub fn failed_ms(&self) -> InstantMs {
        self.ended_ms.max(self.last_attempt.as_ref().map_or(0, |attempt| attempt.ended_ms))
    }

    /// Why the job has failed or that it was cancelled. `None` in any other state.
    pub fn failure(&self) -> Option<Failure> {
        matches!(self.state, JobState::Failed | JobState::Cancelled)
            .then(|| Failure { is_final: true, ..self.latest_failure() })
    }

    /// Like [`Self::failure`], but also describes the latest attempt of a retrying job.
    pub fn latest_failure(&self) -> Failure {
        let attempt = self.last_attempt.as_ref();
        let expired;
        let (class, status) = match (self.state, attempt.map(|attempt| attempt.state)) {
            _ if self.is_expired => {
                let limit = format_duration(self.spec.expires_after_ms);
                expired = format!("did not succeed within {limit} of its due time");
                (FailureClass::Expired, expired.as_str())
            }
            (JobState::Cancelled, _) => (FailureClass::BadStatus, "was cancelled"),
            (_, Some(JobAttemptState::Expired)) => (FailureClass::Timeout, "lost its lease"),
            (_, Some(JobAttemptState::TimedOut)) => (FailureClass::Timeout, "timed out"),
            _ => (FailureClass::BadStatus, "failed"),
        };
        let code = attempt
            .and_then(|attempt| attempt.exit_code)
            .map_or_else(String::new, |code| format!(" with exit code {code}"));
        let text = match (status, self.last_error()) {
            (_, "") => format!("the job {status}{code}"),
            // The handler's error says it all.
            ("failed", error) => error.to_owned(),
            (_, error) => format!("the job {status}{code}: {error}"),
        };
        Failure::new(class, text)
    }

    /// The client that may read and cancel the job. For a workflow step this is the workflow's
    /// author; the job still counts against the quota of the client that started the workflow run.
    pub fn controller(&self) -> Owner {
        Owner { client: self.spec.author.unwrap_or(self.owner.client), ..self.owner }
    }

    /// The attempt that holds the lease, if any.
    pub fn running(&self) -> Option<&JobAttemptRow> {
        self.last_attempt.as_ref().filter(|attempt| attempt.state == JobAttemptState::Running)
    }

    /// Whether a worker has ever claimed the job.
    pub fn has_started(&self) -> bool {
        self.last_attempt.is_some()
    }

    /// Claim numbers of the retained attempts, newest first.
    pub fn claims(&self) -> impl Iterator<Item = u32> + use<> {
        (1..=self.last_attempt.as_ref().map_or(0, |attempt| attempt.claim))
            .rev()
            .take(Self::ATTEMPTS_RETAINED as usize)
    }
}

/// An encoded `JobInput` message from `proto/client.proto`. Only workers interpret it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInputRow(pub Bytes);

/// An attempt: one worker's lease of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobAttemptRow {
    /// Counts the job's claims, starting at 1.
    pub claim: u32,
    /// The job's [`JobRow::attempt`] at the time of the claim.
    pub attempt: u32,
    pub state: JobAttemptState,
    pub worker: WorkerId,
    /// The client that claimed the job. No other client may use the lease token.
    pub holder: ClientNumber,
    pub token: Fence,
    /// The time of the claim, until the worker announces the start of a prefetched job.
    pub started_ms: InstantMs,
    /// Whether the worker has prefetched the job, and has not announced its start.
    pub is_prefetched: bool,
    /// How long the claim and each heartbeat reserve the job: the job's `lease_ms`, or the time
    /// after which the worker counts as dead if that is shorter.
    pub lease_ms: u64,
    /// The lease expires at this time.
    pub lease_until_ms: InstantMs,
    pub ended_ms: InstantMs,
    /// The outcome that the worker reported. `None` while running, or if the lease expired.
    pub report: Option<Report>,
    pub exit_code: Option<i32>,
    pub error: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobAttemptState {
    Running,
    Succeeded,
    Failed,
    Released,
    Expired,
    TimedOut,
    Cancelled,
}

/// The outcome that a worker reports for an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    Complete,
    Fail,
    /// Fail without further attempts.
    FailPermanently,
    Release,
    /// Release the job until one of its pending steps ends.
    Suspend,
}

/// An attempt's output. Not stored if empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputRow {
    pub result: Bytes,
    pub log_tail: Bytes,
    pub stack: String,
}

impl OutputRow {
    pub fn bytes(&self) -> usize {
        self.result.len() + self.log_tail.len() + self.stack.len()
    }
}

/// A queue partition's counters. Created when the partition stores its first job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionRow {
    pub queue: QueueName,
    pub number: u8,
    pub submitted: u64,
    /// Job counts, indexed by [`JobState`].
    pub counts: [u64; 5],
    /// Sequence numbers of the [`EndedRow`]s. Retried and purged jobs leave gaps.
    pub ended: std::ops::Range<u64>,
    /// Approximate size of the ended jobs.
    pub ended_bytes: u64,
    pub rate: RateUsage,
    /// Whether the queue had a `concurrency` at the last claim. The leader must then be told of
    /// every job that stops running.
    pub has_concurrency_limit: bool,
    /// Number of concurrency keys with overrides.
    pub overridden_keys: u64,
    /// Number of jobs in lanes that were due when they were queued.
    pub undelayed: u64,
    /// Number of [delayed](JobRow::is_delayed) jobs in lanes, whether or not they are due by now.
    pub delayed: u64,
    /// The activity that is not in the history yet. It all happened in the minute of `activity_ms`.
    pub activity: QueueActivity,
    pub activity_ms: InstantMs,
    /// The backlog in the history's last point.
    pub recorded_backlog: Backlog,
}

impl PartitionRow {
    pub fn new(queue: QueueName, number: u8) -> Self {
        Self {
            queue,
            number,
            submitted: 0,
            counts: [0; 5],
            ended: 0..0,
            ended_bytes: 0,
            rate: RateUsage::default(),
            has_concurrency_limit: false,
            overridden_keys: 0,
            undelayed: 0,
            delayed: 0,
            activity: QueueActivity::default(),
            activity_ms: 0,
            recorded_backlog: Backlog::default(),
        }
    }

    pub fn usage(&self) -> ClaimUsage {
        let running = self.counts[JobState::Running as usize];
        ClaimUsage { running, rate: self.rate.clone() }
    }
}

/// A lane: the waiting jobs of a partition that have the same [`Flow`] and need the same handler
/// and resources. A worker that can run one of these jobs can run all of them, so the matcher has
/// to check only the first job of each lane. An ordered flow has one lane for all handlers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaneSpec {
    pub flow: Flow,
    pub resources: Resources,
}

/// Stored only for a lane with jobs that are not [delayed](JobRow::is_delayed).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaneRow {
    pub spec: LaneSpec,
    /// Number of those jobs; never 0.
    pub waiting: u64,
}

/// What the matcher needs to know about a waiting job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingRow {
    /// An upper bound on the job's size in a poll response.
    pub bytes: u64,
    pub handler: HandlerId,
    /// See [`JobRow::is_delayed`].
    pub is_delayed: bool,
}

/// A delayed job and its lane, which may have no [`LaneRow`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedRow {
    pub lane: Hash,
    pub spec: LaneSpec,
    pub job: WaitingRow,
}

/// A hash of a handler's name. After a collision, a worker gets a job whose handler it lacks, and
/// releases it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HandlerId(pub u64);

impl HandlerId {
    pub fn new(handler: &str) -> Self {
        Self(handler.bytes().fold(0, |hash, byte| split_mix(hash ^ u64::from(byte), 1)))
    }
}

/// A flow: the jobs with the same priority, client and concurrency key. It is the unit of fair
/// queueing. Jobs in a flow keep their order, and flows of equal priority are served round-robin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flow {
    /// Hash of the concurrency key.
    pub key: Option<Hash>,
    pub priority: u8,
    pub client: ClientNumber,
    pub order: Order,
}

/// A job's place in an ordered queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Order {
    /// The job was not submitted to an ordered queue.
    #[default]
    None,
    /// The job cannot start while another with its client and concurrency key is `Started`.
    Queued,
    /// The job has been claimed, and keeps its place until it finishes. Between its attempts, it
    /// waits in a flow of its own.
    Started,
}

impl Flow {
    /// The same for a `Started` job and the `Queued` jobs behind it.
    pub fn order_id(&self) -> Hash {
        Self { order: Order::Queued, ..*self }.lane("", &Resources::default())
    }

    /// Identifies the lane for this flow's jobs that need this handler and these resources.
    pub fn lane(&self, handler: &str, resources: &Resources) -> Hash {
        let handler = HandlerId::new(if self.order == Order::None { handler } else { "" });
        let mut bytes = Vec::with_capacity(64);
        bytes.extend(self.key.unwrap_or_default());
        bytes.extend([self.priority, self.order as u8]);
        for number in
            [self.client.0, handler.0, resources.cpu_millis.into(), resources.memory_bytes]
        {
            bytes.extend(number.to_be_bytes());
        }
        for (key, value) in &resources.labels {
            bytes.extend([key.as_bytes(), &[0], value.as_bytes(), &[0]].concat());
        }
        KeyKind::Lane.hash(&bytes)
    }
}

/// The state of a concurrency key in its partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConcurrencyKeyRow {
    pub key: String,
    /// Number of waiting jobs, whether or not they are due.
    pub waiting: u64,
    pub usage: ClaimUsage,
    /// A worker has blocked the key until this time.
    pub blocked_until_ms: InstantMs,
    /// The last claim counts against the rate limit until this time.
    pub counted_until_ms: InstantMs,
    pub overrides: Option<KeyOverrides>,
}

/// Settings of one concurrency key that replace those of its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyOverrides {
    /// The client whose byte quota the row counts against.
    pub owner: Owner,
    pub concurrency: Option<u32>,
    pub rate_limit: Option<u32>,
    pub paused: bool,
}

impl ConcurrencyKeyRow {
    /// What a key with overrides counts toward the byte quota.
    pub const COUNTED_BYTES: usize = 512;

    /// The key's limits, given those of the queue's other keys.
    pub fn limits(&self, defaults: ClaimLimits) -> ClaimLimits {
        self.overrides.map_or(defaults, |overrides| ClaimLimits {
            concurrency: overrides.concurrency.unwrap_or(defaults.concurrency),
            rate_limit: overrides.rate_limit.unwrap_or(defaults.rate_limit),
            paused: overrides.paused,
            ..defaults
        })
    }

    /// Returns `None` if a job with this key may be claimed now.
    pub fn block(&self, defaults: ClaimLimits, now_ms: InstantMs) -> Option<Block> {
        let released =
            (self.blocked_until_ms > now_ms).then_some(Block::Released(self.blocked_until_ms));
        // Report the block that lasts longest.
        let blocks = [released, self.limits(defaults).block(&self.usage, now_ms)];
        blocks.into_iter().flatten().max_by_key(|block| block.until_ms().unwrap_or(InstantMs::MAX))
    }

    /// The key's position in the index of backlogs, in which longer ones come first. It changes
    /// only when the backlog doubles or halves. Keys with one job and no overrides are not indexed.
    pub fn rank(&self) -> Option<u32> {
        (self.waiting > 1 || self.overrides.is_some()).then(|| self.waiting.leading_zeros())
    }

    /// When the row may be deleted. `None` while the key has jobs or overrides.
    pub fn expiry_ms(&self) -> Option<InstantMs> {
        let is_idle = self.waiting == 0 && self.usage.running == 0 && self.overrides.is_none();
        is_idle.then(|| self.blocked_until_ms.max(self.counted_until_ms))
    }
}

/// An ended job. These rows are sorted in the order in which the jobs ended, which is also the
/// order in which they are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedRow {
    pub id: ItemId,
    /// When the job ended, or when it was last kept for its parent.
    pub ended_ms: InstantMs,
    /// See [`JobRow::retaining_parent`].
    pub parent: Option<Parent>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Parent {
    Job(ItemId),
    Run(ItemId),
}

/// The job that holds an idempotency key, or the first place in an ordered flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyHolderRow(pub ItemId);

/// The jobs that one client's `key` refers to. Stored while the key has `users`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplicationKeyRow {
    /// At most two jobs, oldest first. The second is a follower: see [`JobRow::is_follower`].
    pub unfinished: Vec<ItemId>,
    /// The job that finished last. It keeps older jobs from being retried, also once it is removed.
    pub last_finished: Option<ItemId>,
    /// If set, `key:QUEUE/KEY` no longer refers to `last_finished`.
    pub is_last_finished_removed: bool,
    /// The number of retained jobs that have the key, and of their failure handlers.
    pub users: u64,
    /// The number of jobs whose [`JobRow::cleanup_key`] is this key.
    pub cleanups: u64,
    /// The last of those that has changed. It only explains why a follower waits.
    pub last_cleanup: Option<ItemId>,
}

impl ApplicationKeyRow {
    /// The job that holds the key.
    pub fn holder(&self) -> Option<ItemId> {
        self.unfinished.last().copied()
    }

    /// The job that `key:QUEUE/KEY` refers to.
    pub fn latest(&self) -> Option<ItemId> {
        self.holder().or(self.last_finished.filter(|_| !self.is_last_finished_removed))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRow {
    pub settings: QueueSettings,
    /// The version of the [`NamespaceCountersRow`] when the settings were stored.
    pub version: u64,
    /// The client whose job created the queue. `None` if it was created explicitly.
    pub creator: Option<ClientNumber>,
}

/// Counts a namespace's rows in the system shard, and versions its queue settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceCountersRow {
    pub queues: u32,
    pub workers: u32,
    /// The clients that have roles only in this namespace.
    pub clients: u64,
    pub bulk_changes: u64,
    /// Incremented whenever the settings of a queue in the namespace change.
    pub version: u64,
}

/// A registered worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerRow {
    pub client: ClientId,
    pub client_number: ClientNumber,
    pub profile: WorkerProfile,
    pub load: WorkerLoad,
    pub registered_ms: InstantMs,
    pub heartbeat_ms: InstantMs,
    pub polled_ms: InstantMs,
    pub drain: Option<Drain>,
    pub is_dead: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerProfile {
    pub capacity: Resources,
    /// Number of jobs that the worker can run at once.
    pub slots: u32,
    pub version: String,
    pub host: String,
    pub queues: Vec<QueueName>,
    pub heartbeat_interval_ms: u64,
    /// The worker gets only jobs with these handlers. Empty if it accepts every job.
    pub handlers: Vec<String>,
    /// Whether the worker's leases may outlast [`Self::dead_after_ms`].
    pub full_leases: bool,
}

impl WorkerProfile {
    /// The worker counts as dead after three missed heartbeats.
    pub fn dead_after_ms(&self) -> u64 {
        3 * self.heartbeat_interval_ms
    }

    /// A worker that names no queues may poll any.
    pub fn polls(&self, queue: &QueueName) -> bool {
        self.queues.is_empty() || self.queues.contains(queue)
    }
}

/// The load reported in the worker's last heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLoad {
    pub cpu_millis: u32,
    pub memory_bytes: u64,
    pub jobs: Vec<ItemId>,
}

/// What a draining worker does once its jobs have finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Drain {
    Stay,
    Exit,
}
