//! Workflow runs, steps and history.

use std::collections::BTreeMap;

use boomerang_core::{Invalid, WorkflowName};
use boomerang_wire::proto;
use boomerang_wire::proto::{get_run_history_response, run, step};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::common::{KEY_PREFIX, check_not_empty};
use crate::times::{Instant, Span};
use crate::{IntoParams, ToSchema};

/// Parses a protobuf field that holds JSON text. An empty field gives `None`.
pub fn parse_json_field(text: String) -> Option<Box<RawValue>> {
    RawValue::from_string(text).ok()
}

/// Converts a JSON value to a protobuf field. `None` gives an empty field.
pub fn to_json_field(value: Option<Box<RawValue>>) -> String {
    value.map(|value| value.get().to_owned()).unwrap_or_default()
}

/// State of a workflow run. `scheduled`: not due yet. `queued`: due, but waiting for other runs
/// with the same `key` or concurrency key. `waiting`: every active step is waiting for a signal, a
/// step token or an approval
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    Scheduled,
    Queued,
    Running,
    Waiting,
    Paused,
    Succeeded,
    Failed,
    Cancelled,
}

impl RunState {
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Cancelled)
    }
}

/// State of a step. `pending`: waiting for the steps that it depends on. `ready`: blocked by a
/// pause or a limit. `waiting`: waiting for a signal, a step token or an approval. `skipped`: its
/// `if` condition was false. `omitted`: its `when` rule was not met
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StepState {
    Pending,
    Ready,
    Running,
    Waiting,
    Succeeded,
    Failed,
    Skipped,
    Omitted,
    Cancelled,
}

/// Implements conversions between REST and protobuf states of the same name. An unknown protobuf
/// state, sent by a newer node, decodes as `Any` and maps to `Running`.
macro_rules! proto_states {
    ($rest:ident, $message:ident: $($state:ident),+) => {
        impl From<$message::State> for $rest {
            fn from(state: $message::State) -> Self {
                match state {
                    $message::State::Any => Self::Running,
                    $($message::State::$state => Self::$state,)+
                }
            }
        }

        impl $rest {
            /// The protobuf enum value.
            pub fn number(self) -> i32 {
                match self {
                    $(Self::$state => $message::State::$state.into(),)+
                }
            }
        }
    };
}

proto_states!(RunState, run:
    Scheduled, Queued, Running, Waiting, Paused, Succeeded, Failed, Cancelled);
proto_states!(StepState, step:
    Pending, Ready, Running, Waiting, Succeeded, Failed, Skipped, Omitted, Cancelled);

/// A workflow run and its current state
#[derive(Debug, Serialize, ToSchema)]
pub struct Run {
    pub id: String,
    pub workflow: String,
    pub version: u64,
    pub state: RunState,
    /// Why the run failed or was cancelled; already set while the `finally` step runs
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The client whose quota the run uses
    pub client: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    pub created: Instant,
    pub due: Instant,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<Instant>,
    /// Omitted in lists
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub input: Option<Box<RawValue>>,
    /// Omitted in lists
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub output: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub concurrency_key: String,
    /// `request`, `event:NAME`, `task:ID` (a task or a schedule) or `run:ID` (the parent run)
    pub started_by: String,
    pub steps: StepCounts,
    /// The first 16 steps that are waiting for a signal, a step token or an approval
    pub waiting_for: Vec<WaitingStep>,
    /// Whether the caller has permission to cancel the run, whatever its state
    pub may_cancel: bool,
    /// Whether the caller has permission to send the run a signal
    pub may_signal: bool,
    /// Whether the caller has permission to pause, resume or retry the run, or to cancel one step
    pub may_control: bool,
}

/// A step that is waiting for a client's request
#[derive(Debug, Serialize, ToSchema)]
pub struct WaitingStep {
    /// Step ID
    pub step: String,
    /// `signal`, `token` or `approval`
    pub kind: String,
    pub since: Instant,
    /// Whether the step is an approval that the caller may approve or reject
    pub may_decide: bool,
}

impl From<proto::WaitingStep> for WaitingStep {
    fn from(proto::WaitingStep { step, kind, since_ms, may_decide }: proto::WaitingStep) -> Self {
        Self { step, kind, since: Instant(since_ms), may_decide }
    }
}

/// Step counts by state, including child steps
#[derive(Debug, Serialize, ToSchema)]
pub struct StepCounts {
    /// Steps that are `pending` or `ready`
    pub pending: u32,
    /// Steps that are `running` or `waiting`
    pub running: u32,
    pub succeeded: u32,
    pub failed: u32,
    pub skipped: u32,
    pub omitted: u32,
    pub cancelled: u32,
}

impl From<proto::Run> for Run {
    fn from(run: proto::Run) -> Self {
        let proto::StepCounts { pending, running, succeeded, failed, skipped, omitted, cancelled } =
            run.steps.unwrap_or_default();
        Self {
            state: run.state().into(),
            id: run.run_id,
            workflow: run.workflow,
            version: run.version,
            reason: run.reason,
            client: run.client_id,
            name: run.name,
            labels: run.labels.into_iter().collect(),
            key: run.key,
            created: Instant(run.created_ms),
            due: Instant::unless_zero(run.due_ms).unwrap_or(Instant(run.created_ms)),
            waiting_for: run.waiting_for.into_iter().map(WaitingStep::from).collect(),
            started: Instant::unless_zero(run.started_ms),
            ended: Instant::unless_zero(run.ended_ms),
            input: parse_json_field(run.input),
            output: parse_json_field(run.output),
            concurrency_key: run.concurrency_key,
            started_by: run.started_by,
            steps: StepCounts { pending, running, succeeded, failed, skipped, omitted, cancelled },
            may_cancel: run.may_cancel,
            may_signal: run.may_signal,
            may_control: run.may_control,
        }
    }
}

/// A step or child step of a run
#[derive(Debug, Serialize, ToSchema)]
pub struct Step {
    /// Step ID. A child step's ID includes its index, such as `resize[3]`
    pub id: String,
    pub kind: String,
    /// IDs of the steps that this step depends on
    pub after: Vec<String>,
    /// For a child step: the step that fanned out
    #[serde(skip_serializing_if = "String::is_empty")]
    pub parent: String,
    pub state: StepState,
    /// Why the step ended as it did, or what it is waiting for. For a pending approval, the prompt
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<Instant>,
    pub attempts: u32,
    /// Present only with `outputs=true`
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub output: Option<Box<RawValue>>,
    /// ID of the task that executes the step; `/v1/jobs?task=` lists its jobs
    #[serde(skip_serializing_if = "String::is_empty")]
    pub task: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub job: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub child_run: String,
    /// Number of child steps
    pub children: u32,
    pub finally: bool,
    /// If the step is a compensation: ID of the step that it undoes
    #[serde(skip_serializing_if = "String::is_empty")]
    pub compensates: String,
    /// Whether the step is a pending approval that the caller may approve or reject
    pub may_decide: bool,
}

impl From<proto::Step> for Step {
    fn from(step: proto::Step) -> Self {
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
            output: parse_json_field(step.output),
            task: step.task_id,
            job: step.job_id,
            child_run: step.child_run_id,
            children: step.children,
            finally: step.is_finally,
            compensates: step.compensates,
            may_decide: step.may_decide,
        }
    }
}

/// An event in a run's history
#[derive(Debug, Serialize, ToSchema)]
pub struct RunHistoryEntry {
    pub at: Instant,
    /// ID of the affected step; absent for events of the run itself
    #[serde(skip_serializing_if = "String::is_empty")]
    pub step: String,
    /// The new state, or an action such as `resumed`, `retried` or `signalled`
    pub what: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Client that caused the event, if any
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client: String,
}

impl From<get_run_history_response::Entry> for RunHistoryEntry {
    fn from(entry: get_run_history_response::Entry) -> Self {
        let get_run_history_response::Entry { at_ms, step, what, reason, client_id } = entry;
        Self { at: Instant(at_ms), step, what, reason, client: client_id }
    }
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct RunPath {
    /// Run ID, or `key:` followed by the run's key
    #[param(
        pattern = "^([0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}|key:.+)$",
        example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"
    )]
    pub id: String,
}

/// Query of a request for one run
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RunQuery {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Required if `id` is a key: the run's workflow
    pub workflow: Option<String>,
}

/// Returns the `run_id` of a protobuf request. A key is qualified with its workflow, and any other
/// `id` is returned unchanged.
pub fn run_reference(id: String, workflow: Option<&str>) -> Result<String, Invalid> {
    let Some(key) = id.strip_prefix(KEY_PREFIX) else { return Ok(id) };
    let workflow =
        workflow.ok_or_else(|| Invalid::new("workflow: is required to find a run by its key"))?;
    workflow.parse::<WorkflowName>()?;
    Ok(format!("{KEY_PREFIX}{workflow}/{key}"))
}

/// Query for waiting until a run ends
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Wait {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Required if `id` is a key: the run's workflow
    pub workflow: Option<String>,
    /// How long to wait for the run to end, up to 50s. Default: 0
    pub wait: Option<Span>,
}

/// Selects runs
#[derive(Debug, Default, Deserialize, IntoParams, ToSchema)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RunFilter {
    pub state: Option<RunState>,
    /// `true` selects items that have succeeded, failed or been cancelled, and `false` the others.
    /// Ignored if `state` is set
    pub finished: Option<bool>,
    /// Filter by exact name
    pub name: Option<String>,
    /// Filter by the start of the name
    pub name_prefix: Option<String>,
    /// Filter by label: `key=value`, or `key=prefix*`. An item must have all of the labels
    #[serde(default)]
    pub label: Vec<String>,
    /// Filter by application key
    pub key: Option<String>,
    /// Filter by client name, or by client number such as `#17`
    pub client: Option<String>,
    pub workflow: Option<String>,
    /// If `true`, select only runs with an approval step that is waiting for a decision
    pub awaiting_approval: Option<bool>,
}

impl RunFilter {
    pub fn into_message(self) -> proto::ListRunsRequest {
        proto::ListRunsRequest {
            state: self.state.map_or(0, RunState::number),
            finished: self.finished,
            name: self.name.unwrap_or_default(),
            name_prefix: self.name_prefix.unwrap_or_default(),
            labels: self.label,
            key: self.key.unwrap_or_default(),
            client_id: self.client.unwrap_or_default(),
            workflow: self.workflow.unwrap_or_default(),
            awaiting_approval: self.awaiting_approval.unwrap_or(false),
            ..proto::ListRunsRequest::default()
        }
    }

    pub(crate) fn check_not_empty(&self) -> Result<(), Invalid> {
        check_not_empty(&[
            ("name", &self.name),
            ("name_prefix", &self.name_prefix),
            ("key", &self.key),
            ("client", &self.client),
            ("workflow", &self.workflow),
        ])
    }
}

/// A page of runs
#[derive(Debug, Serialize, ToSchema)]
pub struct Runs {
    pub runs: Vec<Run>,
    /// `cursor` for the next page; absent on the last page. Other pages may be short or empty
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Filter for listing steps
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct StepFilter {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Required if `id` is a key: the run's workflow
    pub workflow: Option<String>,
    /// Filter by step ID
    pub step: Option<String>,
    pub state: Option<StepState>,
    /// Include each step's output
    pub outputs: Option<bool>,
    /// Page size. Default: 100
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` from the previous page; use the same filter
    pub cursor: Option<String>,
}

/// A page of a run's steps
#[derive(Debug, Serialize, ToSchema)]
pub struct Steps {
    pub steps: Vec<Step>,
    /// `cursor` for the next page; absent on the last page. Other pages may be short or empty
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Query for a page of a run's history
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HistoryQuery {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Required if `id` is a key: the run's workflow
    pub workflow: Option<String>,
    /// Page size. Default: 100
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` from the previous page
    pub cursor: Option<String>,
}

/// A page of a run's history
#[derive(Debug, Serialize, ToSchema)]
pub struct RunHistory {
    pub entries: Vec<RunHistoryEntry>,
    /// `cursor` for the next page; absent on the last page. Other pages may be short or empty
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
