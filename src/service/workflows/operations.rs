//! Connects the workflow requests to their handlers in [`crate::workflows`], grouped by how they
//! are executed.

use std::sync::Arc;

use boomerang_wire::proto;
use futures::FutureExt;

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{LongPoll, Operation, Respond};
use crate::routing::leader::respond_in_background;
use crate::workflows::{WorkflowService, control, definitions, read, start};

/// Operations that block the connection's next request, which keeps changes in order. Their
/// response can be as large as the frame size limit.
macro_rules! sequential_operations {
    ($($request:ident, $component:ty => $handler:path;)*) => {$(
        impl Operation<$component> for proto::$request {
            async fn execute_local(self, service: &Arc<$component>, session: Arc<Session>, respond: Respond<Self>) {
                respond($handler(service, &session, self).boxed().await);
            }


            fn response_bytes_max(&self, frame_bytes_max: usize) -> usize {
                frame_bytes_max
            }
        }
    )*};
}

sequential_operations! {
    PutWorkflowRequest, WorkflowService => definitions::put;
    DeleteWorkflowRequest, WorkflowService => definitions::delete;
    PlaceRunRequest, WorkflowService => start::place_run;
    CancelRunRequest, WorkflowService => control::cancel;
    UpdateRunRequest, Node => control::reschedule;
    PauseRunRequest, Node => control::pause;
    RetryRunRequest, WorkflowService => control::retry;
    SignalRunRequest, Node => control::signal;
    ApproveStepRequest, Node => control::approve;
    CompleteStepRequest, Node => control::complete;
}

/// Slow reads. They run on the reader pool and do not block the connection's next request.
macro_rules! pooled_reads {
    ($($request:ident => $handler:path;)*) => {$(
        impl Operation<Node> for proto::$request {
            async fn execute_local(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
                let node = node.clone();
                let read = move |node: &Node, session: &Session| $handler(node, session, &self);
                tokio::spawn(async move { respond(node.read_page(session, read).await) }.boxed());
            }


            fn response_bytes_max(&self, frame_bytes_max: usize) -> usize {
                frame_bytes_max
            }
        }
    )*};
}

pooled_reads! {
    GetWorkflowRequest => definitions::get;
    ListWorkflowsRequest => definitions::list;
    ListRunStepsRequest => read::steps;
    GetRunHistoryRequest => read::history;
}

/// Operations that call the shard leaders themselves. They run in the background on the node that
/// received the request, and are never forwarded.
macro_rules! self_routed_operations {
    ($($request:ident => $handler:path;)*) => {$(
        impl Operation<WorkflowService> for proto::$request {
            async fn execute_local(self, service: &Arc<WorkflowService>, session: Arc<Session>, respond: Respond<Self>) {
                let service_clone = service.clone();
                let work = async move { $handler(&service_clone, &session, self).await }.boxed();
                respond_in_background(&service.node, respond, work).await;
            }
        }
    )*};
}

self_routed_operations! {
    CreateRunRequest => start::by_request;
    PublishWorkflowEventRequest => start::by_event;
}

impl Operation<WorkflowService> for proto::GetRunRequest {
    async fn execute_local(
        self,
        service: &Arc<WorkflowService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        respond(read::get_local(service, &session, self).boxed().await);
    }

    fn long_poll(
        self,
        service: &Arc<WorkflowService>,
        session: &Arc<Session>,
    ) -> Result<LongPoll<Self>, Self> {
        if self.wait_ms == 0 {
            return Err(self);
        }
        let service = service.clone();
        let session = session.clone();
        Ok(Box::pin(async move { read::get(&service, &session, self).await }))
    }

    fn response_bytes_max(&self, frame_bytes_max: usize) -> usize {
        // Allow `VALUE_BYTES_MAX` for each of three parts: the input, the output, and the remaining
        // fields.
        frame_bytes_max.min(3 * boomerang_workflow::VALUE_BYTES_MAX)
    }
}
