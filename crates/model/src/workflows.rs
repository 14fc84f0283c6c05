//! Workflow definitions and runs.

use boomerang_core::{Invalid, WorkflowName};
use boomerang_wire::proto;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::common::{check_delay_or_due, check_key};
use crate::{NewRun, Run, Workflow, WorkflowNode};

/// Raw JSON of a definition. The OpenAPI schema allows any object, because definitions are
/// validated when they are compiled.
#[derive(Debug, Clone, Serialize)]
#[serde(transparent)]
pub struct WorkflowDefinition(pub(crate) Box<RawValue>);

impl From<proto::GetWorkflowResponse> for Workflow {
    fn from(response: proto::GetWorkflowResponse) -> Self {
        let id_at = |index: &u32| Some(response.graph.get(*index as usize)?.id.clone());
        let nodes = response.graph.iter().map(|node| WorkflowNode {
            after: node.after.iter().filter_map(id_at).collect(),
            ..WorkflowNode::copy_from(node.clone())
        });
        Self { graph: nodes.collect(), ..Self::copy_from(response) }
    }
}

impl From<proto::PutWorkflowResponse> for Workflow {
    fn from(
        proto::PutWorkflowResponse { workflow, graph, .. }: proto::PutWorkflowResponse,
    ) -> Self {
        proto::GetWorkflowResponse { workflow, graph, ..Default::default() }.into()
    }
}

impl From<proto::Workflow> for Workflow {
    fn from(workflow: proto::Workflow) -> Self {
        proto::GetWorkflowResponse { workflow: Some(workflow), ..Default::default() }.into()
    }
}

impl NewRun {
    pub fn into_message(self) -> Result<proto::CreateRunRequest, Invalid> {
        self.workflow.parse::<WorkflowName>()?;
        check_delay_or_due(self.delay, self.due)?;
        check_key(self.key.as_deref(), self.on_conflict)?;
        self.copy_to_message()
    }
}

impl From<proto::Run> for Run {
    fn from(run: proto::Run) -> Self {
        let due_ms = if run.due_ms == 0 { run.created_ms } else { run.due_ms };
        Self::copy_from(proto::Run { due_ms, ..run })
    }
}
