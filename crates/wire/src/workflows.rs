//! Conversions from workflow types to protobuf messages.

use boomerang_core::workflow::{Graph, Job, Pull, StepState};
use bytes::Bytes;

use crate::convert::task_for_job;
use crate::proto::{self, container, step};

/// Encodes a job as the payload of a task with
/// [`JOB_CONTENT_TYPE`](crate::convert::JOB_CONTENT_TYPE). Equal jobs produce equal bytes.
pub fn job_payload(job: &Job) -> Bytes {
    let Job {
        queue,
        handler,
        shell,
        argv,
        env,
        working_dir,
        user,
        container,
        priority,
        resources,
        timeout_ms,
        payload,
    } = job.clone();
    let command =
        proto::JobCommand { argv, shell, env: env.into_iter().collect(), working_dir, user };
    let command = (command != proto::JobCommand::default()).then_some(command);
    let container = container.map(|(image, pull)| {
        let pull = match pull {
            Pull::IfMissing => container::Pull::IfMissing,
            Pull::Always => container::Pull::Always,
            Pull::Never => container::Pull::Never,
        };
        proto::Container { image, pull: pull.into() }
    });
    let content_type = if payload.is_empty() { "" } else { "application/json" }.to_owned();
    let labels = resources.labels.into_iter().collect();
    let job = proto::NewJob {
        input: Some(proto::JobInput { payload, handler, command, container }),
        priority: priority.into(),
        resources: Some(proto::Resources {
            cpu_millis: resources.cpu_millis,
            memory_bytes: resources.memory_bytes,
            labels,
        }),
        timeout_ms: timeout_ms.unwrap_or(0),
        headers: Some(proto::Headers { content_type, ..Default::default() }),
        ..Default::default()
    };
    task_for_job(queue.as_str(), &job).payload
}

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
