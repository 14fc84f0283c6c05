//! Operations on jobs that have durable steps, and their results.

use boomerang_core::Fence;
use serde::{Deserialize, Serialize};

use super::Token;
use super::work::{JobId, State};

/// The payload of a job, which selects the steps that its handler takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Program {
    /// Calls a `Child`.
    Parent,
    /// Calls a `StuckChild`, and so ends only when its client cancels it.
    CancelledParent,
    Child,
    /// Waits for a signal that is never sent.
    StuckChild,
}

/// Identifies a step within its job. A number is the step's occurrence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Its result is the token of the lease under which it ran.
    Run(u32),
    Sleep,
    Wait(u32),
    Call,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepCall {
    /// `token` is the idempotency key.
    Submit {
        token: Token,
        program: Program,
    },
    /// `number` is both the payload and the idempotency key.
    Signal {
        job: JobId,
        number: u32,
    },
    Cancel {
        job: JobId,
    },
    Poll,
    /// For a run step, the worker has just executed the step under this lease.
    Record {
        job: JobId,
        lease: Fence,
        program: Program,
        step: Step,
    },
    Suspend {
        job: JobId,
        lease: Fence,
    },
    /// Reports the job's [`result_of`].
    Complete {
        job: JobId,
        lease: Fence,
    },
    /// Reads all jobs with their steps, at the end of the test run.
    ReadAll,
}

impl StepCall {
    /// Name of the operation in reports.
    pub fn name(&self) -> &'static str {
        match self {
            StepCall::Submit { .. } => "submit-parent",
            StepCall::Signal { .. } => "signal",
            StepCall::Cancel { .. } => "cancel-parent",
            StepCall::Poll => "poll-steps",
            StepCall::Record { .. } => "record-step",
            StepCall::Suspend { .. } => "suspend",
            StepCall::Complete { .. } => "complete-steps",
            StepCall::ReadAll => "read-steps",
        }
    }
}

/// The result with which a job succeeds: its ID as a JSON string.
pub fn result_of(job: &str) -> String {
    format!("\"{job}\"")
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepCallResult {
    Done,
    Submitted(JobId),
    Claimed(Vec<StepLease>),
    Recorded(StepView),
    Jobs(Vec<StepJob>),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepLease {
    pub job: JobId,
    pub lease: Fence,
    pub program: Program,
    pub steps: Vec<StepView>,
}

/// A stored step.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepView {
    pub step: Step,
    /// `Waiting` while the step is pending.
    pub state: State,
    pub result: String,
}

/// A job as returned by [`StepCall::ReadAll`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepJob {
    pub id: JobId,
    pub parent: Option<JobId>,
    pub state: State,
    pub steps: Vec<StepView>,
}

impl StepJob {
    pub fn step(&self, step: Step) -> Option<&StepView> {
        self.steps.iter().find(|view| view.step == step)
    }
}
