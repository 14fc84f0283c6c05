//! Queue and job operations of producers and workers, and their results.
//!
//! As everywhere in a history, a [`Token`] is the number that the workload puts in a payload to
//! identify it. Lease tokens are a separate concept, and are in fields named `lease`.

use boomerang_core::Fence;
use serde::{Deserialize, Serialize};

use super::steps::{StepCall, StepCallResult};
use super::{Due, ItemId, Token};

/// Job identifier assigned by the cluster.
pub type JobId = String;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobCall {
    PutQueue(Queue),
    /// Stores a workflow that runs a child workflow, which submits one job to the queue.
    PutWorkflows {
        queue: String,
    },
    /// Submits one job. The workload reuses a `token` only if the submissions share a deduplication
    /// key, so each token should create at most one job.
    Submit {
        token: Token,
        queue: String,
        due: Due,
        priority: u32,
        key: Option<Key>,
        /// 0 if the job does not expire. Otherwise `due` is an absolute time.
        expires_after_ms: u64,
    },
    /// Registers a task with this number of `occurrences`. Each occurrence submits one job to the
    /// queue. The task never skips a missed occurrence.
    HandOver {
        token: Token,
        queue: String,
        occurrences: u64,
        /// The task has one occurrence, which starts the workflow of `PutWorkflows`.
        via_workflow: bool,
    },
    /// Registers a webhook task that expires one second after `due_ms`, which is long past on any
    /// node's clock.
    CreateExpiredTask {
        due_ms: u64,
    },
    /// Reads the outcomes that a task has recorded, at the end of the test run.
    GetTask {
        task: ItemId,
    },
    /// Reports that the worker is alive. Unlike `Heartbeat`, it names no job lease.
    WorkerHeartbeat {
        worker: String,
    },
    Poll {
        worker: String,
    },
    /// Extends a job lease.
    Heartbeat {
        job: JobId,
        lease: Fence,
    },
    /// Reports the outcome of a job run. The worker stops working on the job before it sends this
    /// call.
    Finish {
        job: JobId,
        lease: Fence,
        outcome: Outcome,
    },
    GetJob {
        job: JobId,
    },
    /// Lists all jobs at the end of the test run, after they have had time to finish. The workload
    /// then reads each one.
    ListJobs,
    /// Lists all dead letters, after the final reads of tasks and jobs.
    ListDeadLetters,
    /// An operation on the jobs with steps. `Poll` and `ListJobs` do not return these jobs.
    Steps(StepCall),
}

impl JobCall {
    /// Name of the operation in reports.
    pub fn name(&self) -> &'static str {
        match self {
            JobCall::PutQueue(_) => "put-queue",
            JobCall::PutWorkflows { .. } => "put-workflows",
            JobCall::Submit { .. } => "submit",
            JobCall::HandOver { .. } => "hand-over",
            JobCall::CreateExpiredTask { .. } => "create-expired",
            JobCall::GetTask { .. } => "get-outcomes",
            JobCall::WorkerHeartbeat { .. } => "worker-beat",
            JobCall::Poll { .. } => "poll",
            JobCall::Heartbeat { .. } => "heartbeat",
            JobCall::Finish { .. } => "finish",
            JobCall::GetJob { .. } => "get-job",
            JobCall::ListJobs => "list-jobs",
            JobCall::ListDeadLetters => "list-dead-letters",
            JobCall::Steps(call) => call.name(),
        }
    }
}

/// A queue's settings, which the workload stores before it submits jobs and never changes. A limit
/// of 0 means unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Queue {
    pub name: String,
    pub partitions: u32,
    pub lease_ms: u64,
    pub ordered: bool,
    pub concurrency: u32,
    pub concurrency_per_key: u32,
    pub rate_limit_per_key: u32,
    pub rate_period_ms: u64,
}

/// The key that a job is submitted with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Key {
    Idempotency(String),
    /// An idempotency key with a concurrency key, which selects the partition. The concurrency key
    /// never delays the job, because submissions with different tokens never share it.
    IdempotencyAndConcurrency(String),
    Unique(String),
    Concurrency(String),
}

/// The outcome of a job run, as reported by the worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Success, with a result that is unique to this job run.
    Complete(String),
    Fail,
    /// Permanent failure: the job is not retried.
    GiveUp,
    /// The worker returns the job to the queue unfinished.
    Release,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobCallResult {
    Done,
    Submitted {
        job: JobId,
        due_ms: u64,
        duplicate: bool,
    },
    Created {
        task: ItemId,
    },
    Claimed {
        leases: Vec<Lease>,
    },
    /// The lease was extended. `valid_for_ms` is measured from when the worker sent the heartbeat.
    Extended {
        valid_for_ms: u64,
    },
    /// The outcome was accepted. `due_ms` is the due time of the next job run. It is 0 if the job
    /// will not run again, or if the request was a duplicate.
    Finished {
        due_ms: u64,
    },
    /// The lease is no longer valid. The job was not changed.
    Stale,
    Found(Box<JobView>),
    NotFound,
    Listed {
        jobs: Vec<JobId>,
    },
    Task(TaskView),
    /// The job or task ID of each dead letter.
    DeadLetters {
        ids: Vec<String>,
    },
    Steps(StepCallResult),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lease {
    pub job: JobView,
    pub lease: Fence,
    /// Duration of the lease, measured from when the worker sent the poll.
    pub valid_for_ms: u64,
}

/// A task as returned by a read.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskView {
    pub is_finished: bool,
    /// Whether an occurrence has failed with the class `expired` in place of its first attempt.
    pub expired_unsent: bool,
    /// The number and outcome of each occurrence that has succeeded or failed.
    pub outcomes: Vec<(u64, State)>,
}

/// A job as returned by a poll or a read. Its times are on the shard's clock, which never goes
/// backward, even across a failover or a slot migration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobView {
    pub id: JobId,
    /// The token in the job's payload. `None` if the payload did not come from a workload.
    pub token: Option<Token>,
    pub queue: String,
    pub partition: u32,
    pub concurrency_key: String,
    pub state: State,
    /// Duration of the current lease if the job is running, and otherwise of a full lease.
    pub lease_ms: u64,
    /// 0 if the job has not ended.
    pub ended_ms: u64,
    /// Whether the job has failed with the class `expired`.
    pub is_expired: bool,
    /// Whether a workflow step submitted the job.
    pub is_step: bool,
    /// Whether the job fails permanently if the current attempt fails.
    pub last_attempt: bool,
    /// `None` for a job that was submitted directly.
    pub origin: Option<Origin>,
    /// The job's runs, newest first. A read returns all of them, even a job run that no worker
    /// knows about because the poll response was lost.
    pub runs: Vec<JobRun>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    #[default]
    Waiting,
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

impl State {
    pub fn has_ended(self) -> bool {
        !matches!(self, State::Waiting | State::Running)
    }
}

/// The task occurrence that submitted a job. For a workflow step, the task is an internal one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Origin {
    pub task: ItemId,
    pub occurrence: u64,
}

/// One attempt of a job: one worker's lease of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobRun {
    /// Starts at 1.
    pub number: u32,
    pub lease: Fence,
    pub result: String,
    pub worker: String,
    pub started_ms: u64,
    /// 0 if the job run has not ended.
    pub ended_ms: u64,
    /// Whether the job run ended because its lease expired.
    pub lost_lease: bool,
}
