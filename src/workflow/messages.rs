//! Conversions from workflow types to protobuf messages.

use boomerang_wire::proto::{self, step};

use crate::{Graph, StepState};

/// Converts the steps of a workflow to graph nodes, for visualization.
pub fn nodes(graph: &Graph) -> Vec<proto::WorkflowNode> {
    let nodes = graph.steps.iter().zip(&graph.edges).zip(0..).map(|((step, edges), number)| {
        proto::WorkflowNode {
            id: step.id.clone(),
            kind: step.kind().to_owned(),
            after: edges.after.clone(),
            when: step.when.name().to_owned(),
            fans_out: step.fan_out.is_some(),
            compensates: step.compensated_id().unwrap_or_default().to_owned(),
            is_finally: graph.head.finally == Some(number),
        }
    });
    nodes.collect()
}

impl From<StepState> for step::State {
    fn from(state: StepState) -> Self {
        match state {
            StepState::Waiting => Self::Pending,
            StepState::Ready => Self::Ready,
            StepState::Running => Self::Running,
            StepState::Succeeded => Self::Succeeded,
            StepState::Failed => Self::Failed,
            StepState::Skipped => Self::Skipped,
            StepState::Omitted => Self::Omitted,
            StepState::Cancelled => Self::Cancelled,
        }
    }
}
