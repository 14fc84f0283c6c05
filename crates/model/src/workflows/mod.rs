//! Workflow definitions, and requests that start runs.

pub mod control;
pub mod runs;

use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::openapi::schema::{AdditionalProperties, ObjectBuilder};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::json::given;
use crate::times::Instant;

/// The workflow that a path names.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct WorkflowPath {
    #[param(pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "nap")]
    pub name: String,
}

/// Described as any object: its rules are checked when it is compiled.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct WorkflowDefinition(Box<RawValue>);

impl PartialSchema for WorkflowDefinition {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .description(Some("Steps and what they wait for, in the language of docs/WORKFLOWS.md"))
            .additional_properties(Some(AdditionalProperties::<Schema>::FreeForm(true)))
            .examples([serde_json::json!({"steps": [{"id": "doze", "sleep": "1s"}]})])
            .into()
    }
}

impl ToSchema for WorkflowDefinition {}

/// One version of a workflow
#[derive(Debug, Serialize, ToSchema)]
pub struct Workflow {
    pub name: String,
    /// Counted from 1; 0 if it was only validated
    pub version: u64,
    pub latest_version: u64,
    pub description: String,
    /// Who has stored this version
    pub client: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<Instant>,
    pub step_count: u32,
    /// The events that start it
    pub events: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub definition: Option<WorkflowDefinition>,
    /// When one workflow is shown or validated: its steps, each behind those that it waits for
    #[serde(skip_serializing_if = "Option::is_none")]
    pub graph: Option<Vec<WorkflowNode>>,
}

/// A step as the definition has it
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkflowNode {
    pub id: String,
    /// `callback`, `queue`, `command`, `container`, `workflow`, `sleep`, `signal`, `token`, `approval` or `children`
    pub kind: String,
    pub after: Vec<String>,
    pub when: String,
    pub fans_out: bool,
    pub finally: bool,
}

impl Workflow {
    /// Includes the definition. `None` if the response has no workflow.
    pub fn from_response(found: proto::GetWorkflowResponse) -> Option<Self> {
        let definition = runs::value_of(found.definition).map(WorkflowDefinition);
        Some(Self { definition, ..Self::new(found.workflow?, &found.graph) })
    }

    pub fn new(workflow: proto::Workflow, graph: &[proto::WorkflowNode]) -> Self {
        let nodes = graph.iter().map(|node| WorkflowNode {
            id: node.id.clone(),
            kind: node.kind.clone(),
            after: node.after.iter().filter_map(|at| graph.get(*at as usize)).map(|node| node.id.clone()).collect(),
            when: node.when.clone(),
            fans_out: node.fans_out,
            finally: node.is_finally,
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

/// Whether a definition is stored
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Storing {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Check the definition and show its graph, but store nothing
    pub validate_only: Option<bool>,
}

/// Which version is shown
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Version {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// The latest unless given, or if 0
    #[param(format = "uint32")]
    pub version: Option<u32>,
}

/// A page of workflows
#[derive(Debug, Serialize, ToSchema)]
pub struct Workflows {
    pub workflows: Vec<Workflow>,
    /// The `cursor` of the next page; absent on the last one. A page may be short or empty, and yet not be the last
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// What a run starts with
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"input": {"order": 7}}))]
pub struct NewWorkflowRun {
    /// At most 64 KiB; `{}` unless given
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    pub input: Option<Box<RawValue>>,
    /// The latest unless given, or if 0
    #[schema(format = "uint32")]
    pub version: Option<u32>,
    /// The same key gives the same run for as long as that is kept; as the header `Idempotency-Key`
    pub idempotency_key: Option<String>,
}

/// A run that is stored by a majority
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkflowStarted {
    pub id: String,
    pub version: u64,
    /// It was there already, under the same idempotency key
    pub duplicate: bool,
}

/// What the runs that an event starts begin with
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"input": {"order": 7}}))]
pub struct WorkflowEvent {
    /// At most 64 KiB; `{}` unless given
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    pub input: Option<Box<RawValue>>,
    /// With the same key, no workflow is started twice; as the header `Idempotency-Key`
    pub idempotency_key: Option<String>,
}

/// One entry for each workflow that names the event
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkflowEventRuns {
    pub runs: Vec<WorkflowEventRun>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct WorkflowEventRun {
    pub workflow: String,
    /// The run, unless there is an `error`
    #[serde(skip_serializing_if = "String::is_empty")]
    pub id: String,
    pub duplicate: bool,
    /// Why the workflow has refused the input
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

impl From<proto::publish_event_response::Started> for WorkflowEventRun {
    fn from(run: proto::publish_event_response::Started) -> Self {
        Self { workflow: run.workflow, id: run.run_id, duplicate: run.duplicate, error: run.error }
    }
}
