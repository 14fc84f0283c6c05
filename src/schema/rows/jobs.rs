//! The rows of queues, jobs and workers. Enum variants are stored by position, so add new ones only
//! at the end.

use boomerang_core::{
    ClientId, ClientNumber, Fence, Headers, InstantMs, JobState, Owner, Partition, QueueName,
    QueueSettings, Resources, Retry, Tags, TaskId, WorkerId,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::COUNTED_ROW_BYTES;
use crate::keys::jobs::Hash;

/// A job's settings, fixed once the job has started. `idempotency_key`, `key` and `concurrency_key`
/// are empty if the job does not use them.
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
    pub task: Option<TaskId>,
    /// For the job of a workflow step, the workflow's author. See [`JobRow::controller`].
    pub author: Option<ClientNumber>,
    /// For the job of a workflow step, the workflow run.
    pub run: Option<TaskId>,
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
    }

    /// The hash of the job's `key`, or else of its `concurrency_key`, or zeros if it has neither. An
    /// idempotency key is unique only within this scope. All jobs of a scope that have the same
    /// idempotency key go to one partition, which can therefore detect duplicates on its own.
    pub fn idempotency_scope(&self) -> Hash {
        KeyKind::Application
            .hash_key(&self.key)
            .or_else(|| KeyKind::Concurrency.hash_key(&self.concurrency_key))
            .unwrap_or_default()
    }
}

/// The kind of key being hashed. The discriminant is part of the hash.
#[derive(Debug, Clone, Copy)]
pub enum KeyKind {
    Idempotency = 0,
    Application = 1,
    Concurrency = 2,
    Lane = 3,
}

impl KeyKind {
    /// Hashes a key of this kind. `None` if the key is empty.
    pub fn hash_key(self, key: &str) -> Option<Hash> {
        (!key.is_empty()).then(|| self.hash(key.as_bytes()))
    }

    fn hash(self, bytes: &[u8]) -> Hash {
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
    pub lane: Hash,
    pub state: JobState,
    pub due_ms: InstantMs,
    /// The job's sequence number among the partition's submissions. Once the job has ended, this is
    /// instead its sequence number among the partition's ended jobs.
    pub number: u64,
    /// Starts at 1.
    pub attempt: u32,
    /// When the job ended; 0 until then.
    pub ended_ms: InstantMs,
    /// Whether the job was cancelled while running.
    pub cancelling: bool,
    /// Whether the job waits for the previous holder of its key to finish. Such a job is `Waiting`,
    /// but is not in its lane.
    pub is_follower: bool,
    /// Hashes of the idempotency keys, other than the one in `spec`, whose requests replaced or
    /// returned this job because of its key. Oldest first.
    pub other_idempotency_keys: Vec<Hash>,
    /// Opaque progress data that a worker saved with a heartbeat. Later attempts can read it.
    pub progress: Bytes,
    pub last_attempt: Option<JobAttemptRow>,
    /// Size of the job's [`JobInputRow`].
    pub input_bytes: u64,
    /// Whether the [`JobInputRow`] was emptied when the job finished. The job then cannot be
    /// retried.
    pub is_input_dropped: bool,
    /// Approximate size of the retained attempts, including their errors and output.
    pub attempt_bytes: u64,
}

impl JobRow {
    /// Maximum number of attempts retained per job.
    pub const ATTEMPTS_RETAINED: u32 = 100;

    /// The job's contribution to [`UsageRow::task_bytes`](super::UsageRow::task_bytes).
    pub fn counted_bytes(&self) -> u64 {
        let keys = self.other_idempotency_keys.len() * COUNTED_ROW_BYTES;
        let row = self.spec.bytes() + self.progress.len() + keys;
        self.input_bytes + self.attempt_bytes + row as u64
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
    pub started_ms: InstantMs,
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
    pub lanes: u32,
    /// Sequence numbers of the [`EndedRow`]s. Retried and purged jobs leave gaps.
    pub ended: std::ops::Range<u64>,
    /// Approximate size of the ended jobs.
    pub ended_bytes: u64,
    /// Size of the large [`JobInputRow`]s that ended jobs of tasks retain so that they can be
    /// retried.
    pub retryable_bytes: u64,
}

/// A lane: the waiting jobs of a partition that have the same [`Flow`] and need the same resources.
/// A worker that can run one of these jobs can run all of them, so the matcher has to check only
/// the first job of each lane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaneRow {
    pub flow: Flow,
    pub resources: Resources,
    /// Number of jobs in the lane; never 0.
    pub waiting: u64,
}

/// A flow: the jobs with the same priority, client and concurrency key. It is the unit of fair
/// queueing. Jobs in a flow keep their order, and flows of equal priority are served round-robin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Flow {
    /// Hash of the concurrency key.
    pub key: Option<Hash>,
    pub priority: u8,
    pub client: ClientNumber,
}

impl Flow {
    pub fn new(client: ClientNumber, spec: &JobSpec) -> Self {
        Self {
            key: KeyKind::Concurrency.hash_key(&spec.concurrency_key),
            priority: spec.priority,
            client,
        }
    }

    /// Identifies the lane for this flow's jobs that need these resources.
    pub fn lane(&self, resources: &Resources) -> Hash {
        let mut bytes = Vec::with_capacity(64);
        bytes.extend(self.key.unwrap_or_default());
        bytes.push(self.priority);
        for number in [self.client.0, resources.cpu_millis.into(), resources.memory_bytes] {
            bytes.extend(number.to_be_bytes());
        }
        for (key, value) in &resources.labels {
            bytes.extend([key.as_bytes(), &[0], value.as_bytes(), &[0]].concat());
        }
        KeyKind::Lane.hash(&bytes)
    }
}

/// An ended job. These rows are sorted in the order in which the jobs ended, which is also the
/// order in which they are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedRow {
    pub id: TaskId,
    pub ended_ms: InstantMs,
}

/// The job that holds an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyHolderRow(pub TaskId);

/// The jobs that one client's `key` refers to. Not stored if there are none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplicationKeyRow {
    /// At most two jobs, oldest first. The second is a follower: see [`JobRow::is_follower`].
    pub unfinished: Vec<TaskId>,
    /// The job that finished last, while it is retained.
    pub last_finished: Option<TaskId>,
}

impl ApplicationKeyRow {
    /// The job that holds the key.
    pub fn holder(&self) -> Option<TaskId> {
        self.unfinished.last().copied()
    }

    /// The job that `key:QUEUE/KEY` refers to.
    pub fn latest(&self) -> Option<TaskId> {
        self.holder().or(self.last_finished)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
}

/// The load reported in the worker's last heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLoad {
    pub cpu_millis: u32,
    pub memory_bytes: u64,
    pub jobs: Vec<TaskId>,
}

/// What a draining worker does once its jobs have finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Drain {
    Stay,
    Exit,
}
