//! Workflow definitions, and requests that start runs.

pub mod control;
pub mod runs;

use std::collections::BTreeMap;

use boomerang_core::{Invalid, WorkflowName};
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::common::{OnConflict, due_fields, key_fields};
use crate::json::keep_null;
use crate::times::{Instant, Span};
use crate::workflows::runs::{RunState, to_json_field};
use crate::{IntoParams, ToSchema};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct WorkflowPath {
    #[param(pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "nap")]
    pub name: String,
}

/// Raw JSON of a definition. The OpenAPI schema allows any object, because definitions are
/// validated when they are compiled.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct WorkflowDefinition(Box<RawValue>);

/// One version of a workflow
#[derive(Debug, Serialize, ToSchema)]
pub struct Workflow {
    pub name: String,
    /// Version number, starting at 1; 0 if the definition was only validated
    pub version: u64,
    pub latest_version: u64,
    pub description: String,
    /// Client that stored this version
    pub client: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<Instant>,
    pub step_count: u32,
    /// Events that start the workflow
    pub events: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub definition: Option<WorkflowDefinition>,
    /// The steps in dependency order. Present only when getting or validating a single workflow
    #[serde(skip_serializing_if = "Option::is_none")]
    pub graph: Option<Vec<WorkflowNode>>,
}

/// A step in a workflow definition
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkflowNode {
    pub id: String,
    /// `callback`, `queue`, `command`, `container`, `workflow`, `sleep`, `signal`, `token`,
    /// `approval` or `children`
    pub kind: String,
    pub after: Vec<String>,
    pub when: String,
    pub fans_out: bool,
    pub finally: bool,
    /// If the step is a compensation: ID of the step that it undoes
    #[serde(skip_serializing_if = "String::is_empty")]
    pub compensates: String,
}

impl Workflow {
    /// Includes the definition. `None` if the response has no workflow.
    pub fn from_response(response: proto::GetWorkflowResponse) -> Option<Self> {
        let definition = runs::parse_json_field(response.definition).map(WorkflowDefinition);
        Some(Self { definition, ..Self::new(response.workflow?, &response.graph) })
    }

    pub fn new(workflow: proto::Workflow, graph: &[proto::WorkflowNode]) -> Self {
        let nodes = graph.iter().map(|node| WorkflowNode {
            id: node.id.clone(),
            kind: node.kind.clone(),
            after: node
                .after
                .iter()
                .filter_map(|index| graph.get(*index as usize))
                .map(|node| node.id.clone())
                .collect(),
            when: node.when.clone(),
            fans_out: node.fans_out,
            finally: node.is_finally,
            compensates: node.compensates.clone(),
        });
        Self {
            name: workflow.name,
            version: workflow.version,
            latest_version: workflow.latest_version,
            description: workflow.description,
            client: workflow.client_id,
            created: Instant::unless_zero(workflow.created_ms),
            step_count: workflow.step_count,
            events: workflow.events,
            definition: None,
            graph: (!graph.is_empty()).then(|| nodes.collect()),
        }
    }
}

/// Options for storing a definition
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct PutWorkflowQuery {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Validate the definition and return its graph without storing it
    pub validate_only: Option<bool>,
}

/// Selects a workflow version
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Version {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Workflow version. Omit it or pass 0 for the latest
    #[param(format = "uint32")]
    pub version: Option<u32>,
}

/// A page of workflows
#[derive(Debug, Serialize, ToSchema)]
pub struct Workflows {
    pub workflows: Vec<Workflow>,
    /// `cursor` for the next page; absent on the last page. Other pages may be short or empty
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// A run to create
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"workflow": "nap", "input": {"order": 7}}))]
pub struct NewRun {
    /// Name of the workflow
    pub workflow: String,
    /// Run input, up to 64 KiB. Default: `{}`
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub input: Option<Box<RawValue>>,
    /// Workflow version. Omit it or pass 0 for the latest
    #[schema(format = "uint32")]
    pub version: Option<u32>,
    /// Name for display and filtering; need not be unique
    pub name: Option<String>,
    /// Key-value pairs for filtering
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Delay from now until the due time. Default: due immediately
    pub delay: Option<Span>,
    /// Absolute due time; alternative to `delay`
    pub due: Option<Instant>,
    /// Repeating the request with the same idempotency key returns the original run while it is
    /// retained. Equivalent to the `Idempotency-Key` header
    pub idempotency_key: Option<String>,
    /// Your own name for the run, such as `order-17`. At most one unfinished run of the client
    /// and the workflow has the key. Paths accept `key:KEY` in place of an ID
    #[schema(min_length = 1, max_length = 256)]
    pub key: Option<String>,
    pub on_conflict: Option<OnConflict>,
}

impl NewRun {
    pub fn into_message(self) -> Result<proto::CreateRunRequest, Invalid> {
        self.workflow.parse::<WorkflowName>()?;
        let (delay_ms, due_ms) = due_fields(self.delay, self.due)?;
        let (key, on_conflict) = key_fields(self.key, self.on_conflict)?;
        Ok(proto::CreateRunRequest {
            name: self.workflow,
            version: self.version.map_or(0, u64::from),
            input: to_json_field(self.input),
            run_name: self.name.unwrap_or_default(),
            labels: self.labels.into_iter().collect(),
            delay_ms,
            due_ms,
            idempotency_key: self.idempotency_key.unwrap_or_default(),
            key,
            on_conflict,
            traceparent: String::new(),
        })
    }
}

/// Result of creating a run, returned once a quorum of replicas has stored it
#[derive(Debug, Serialize, ToSchema)]
pub struct RunCreated {
    pub id: String,
    pub state: RunState,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// Nothing was stored, because this run already has the `idempotency_key` or `key`
    pub duplicate: bool,
    /// The run replaced or follows another one with the same `key`
    pub replaced: bool,
    /// The workflow version that the run uses
    pub version: u64,
}

impl From<proto::CreateRunResponse> for RunCreated {
    fn from(response: proto::CreateRunResponse) -> Self {
        Self {
            state: response.state().into(),
            id: response.run_id,
            due: Instant::unless_zero(response.due_ms),
            duplicate: response.duplicate,
            replaced: response.replaced,
            version: response.version,
        }
    }
}

/// An event to publish, with the input for the runs that it starts
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"input": {"order": 7}}))]
pub struct WorkflowEvent {
    /// Run input, up to 64 KiB. Default: `{}`
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub input: Option<Box<RawValue>>,
    /// Publishing again with the same key does not start a second run of any workflow. Equivalent
    /// to the `Idempotency-Key` header
    pub idempotency_key: Option<String>,
}

/// One result for each workflow that subscribes to the event
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkflowEventRuns {
    pub runs: Vec<WorkflowEventRun>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct WorkflowEventRun {
    pub workflow: String,
    /// Run ID; absent if `error` is set
    #[serde(skip_serializing_if = "String::is_empty")]
    pub id: String,
    pub duplicate: bool,
    /// Why the workflow rejected the input
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

impl From<proto::publish_workflow_event_response::Started> for WorkflowEventRun {
    fn from(run: proto::publish_workflow_event_response::Started) -> Self {
        Self { workflow: run.workflow, id: run.run_id, duplicate: run.duplicate, error: run.error }
    }
}
