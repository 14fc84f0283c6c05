//! A run of a workflow, its steps and its history as they are shown.

use boomerang_wire::proto;
use boomerang_wire::proto::{workflow_history_response, workflow_run, workflow_step};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::rest::times::Instant;

/// The value in a message's field, which is empty if there is none.
pub(crate) fn value_of(text: String) -> Option<Box<RawValue>> {
    RawValue::from_string(text).ok()
}

/// The field of a message for a value.
pub(crate) fn text_of(value: Option<Box<RawValue>>) -> String {
    value.map(|value| value.get().to_owned()).unwrap_or_default()
}

/// Where a run stands; `queued` is behind other runs with its concurrency key
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WorkflowRunState {
    Queued,
    Running,
    Paused,
    Succeeded,
    Failed,
    Cancelled,
}

/// Where a step stands. `ready`: held back by a pause or a limit; `skipped`: by its `if`; `omitted`: by its `when`
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WorkflowStepState {
    Waiting,
    Ready,
    Running,
    Succeeded,
    Failed,
    Skipped,
    Omitted,
    Cancelled,
}

/// Converts between states of the same names. One that only a newer node knows is shown as running.
macro_rules! same_states {
    ($shown:ident, $message:ident: $($state:ident),+) => {
        impl From<$message::State> for $shown {
            fn from(state: $message::State) -> Self {
                match state {
                    $message::State::Any => Self::Running,
                    $($message::State::$state => Self::$state,)+
                }
            }
        }

        impl $shown {
            /// Its number in messages.
            pub fn number(self) -> i32 {
                match self {
                    $(Self::$state => $message::State::$state.into(),)+
                }
            }
        }
    };
}

same_states!(WorkflowRunState, workflow_run: Queued, Running, Paused, Succeeded, Failed, Cancelled);
same_states!(WorkflowStepState, workflow_step: Waiting, Ready, Running, Succeeded, Failed, Skipped, Omitted, Cancelled);

/// A run of a workflow as it stands now
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct WorkflowRun {
    id: String,
    workflow: String,
    version: u64,
    state: WorkflowRunState,
    /// Why it has failed or was cancelled; already there while `finally` runs
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    /// Whose it is
    client: String,
    created: Instant,
    #[serde(skip_serializing_if = "Option::is_none")]
    started: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ended: Option<Instant>,
    /// Not in lists
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    input: Option<Box<RawValue>>,
    /// Not in lists
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    output: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "String::is_empty")]
    concurrency_key: String,
    /// `request`, `event:NAME`, `task:ID` (a task or a schedule) or `run:ID` (its parent)
    started_by: String,
    steps: StepCounts,
}

/// The steps of a run by state, children included
#[derive(Debug, Serialize, ToSchema)]
struct StepCounts {
    /// Waiting or ready
    waiting: u32,
    running: u32,
    succeeded: u32,
    failed: u32,
    skipped: u32,
    omitted: u32,
    cancelled: u32,
}

impl From<proto::WorkflowRun> for WorkflowRun {
    fn from(run: proto::WorkflowRun) -> Self {
        let proto::StepCounts { waiting, running, succeeded, failed, skipped, omitted, cancelled } =
            run.steps.unwrap_or_default();
        Self {
            state: run.state().into(),
            id: run.run_id,
            workflow: run.workflow,
            version: run.version,
            reason: run.reason,
            client: run.client_id,
            created: Instant(run.created_ms),
            started: Instant::unless_zero(run.started_ms),
            ended: Instant::unless_zero(run.ended_ms),
            input: value_of(run.input),
            output: value_of(run.output),
            concurrency_key: run.concurrency_key,
            started_by: run.started_by,
            steps: StepCounts { waiting, running, succeeded, failed, skipped, omitted, cancelled },
        }
    }
}

/// A step of a run, or a child of one
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct WorkflowStep {
    /// That of a child is like `resize[3]`
    id: String,
    kind: String,
    /// The steps that it waits for
    after: Vec<String>,
    /// Of a child: the step that has fanned out
    #[serde(skip_serializing_if = "String::is_empty")]
    parent: String,
    state: WorkflowStepState,
    /// Why it has ended as it has, or what it waits for; of an open approval, its prompt
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    started: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ended: Option<Instant>,
    attempts: u32,
    /// Only with `outputs=true`
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    output: Option<Box<RawValue>>,
    /// The task that carries it out; `/v1/jobs?task=` lists its jobs
    #[serde(skip_serializing_if = "String::is_empty")]
    task: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    job: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    child_run: String,
    /// Number of its children
    children: u32,
    finally: bool,
}

impl From<proto::WorkflowStep> for WorkflowStep {
    fn from(step: proto::WorkflowStep) -> Self {
        Self {
            state: step.state().into(),
            id: step.id,
            kind: step.kind,
            after: step.after,
            parent: step.parent,
            reason: step.reason,
            started: Instant::unless_zero(step.started_ms),
            ended: Instant::unless_zero(step.ended_ms),
            attempts: step.attempts,
            output: value_of(step.output),
            task: step.task_id,
            job: step.job_id,
            child_run: step.child_run_id,
            children: step.children,
            finally: step.is_finally,
        }
    }
}

/// Something that has happened to a run
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct WorkflowHistoryEntry {
    at: Instant,
    /// Absent if it is about the run itself
    #[serde(skip_serializing_if = "String::is_empty")]
    step: String,
    /// The new state, or what was done, such as `resumed`, `retried` or `signalled`
    what: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    /// Who did it, if a client did
    #[serde(skip_serializing_if = "String::is_empty")]
    client: String,
}

impl From<workflow_history_response::Entry> for WorkflowHistoryEntry {
    fn from(entry: workflow_history_response::Entry) -> Self {
        let workflow_history_response::Entry { at_ms, step, what, reason, client_id } = entry;
        Self { at: Instant(at_ms), step, what, reason, client: client_id }
    }
}
