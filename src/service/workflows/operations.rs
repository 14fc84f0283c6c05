//! The operations of workflows and their runs, by where they are carried out. What each does is in [`crate::workflows`].

use std::sync::Arc;

use boomerang_wire::proto;
use futures::FutureExt;

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Attended, Operation, Respond};
use crate::routing::leader::in_the_background;
use crate::workflows::{WorkflowService, control, definitions, read, start};

/// Operations whose answer may fill a frame. The next request of the connection waits for it, so changes keep their order.
macro_rules! in_turn {
    ($($request:ident, $component:ty => $answer:path;)*) => {$(
        impl Operation<$component> for proto::$request {
            async fn here(self, service: &Arc<$component>, session: Arc<Session>, respond: Respond<Self>) {
                respond($answer(service, &session, self).boxed().await);
            }


            fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
                frame_bytes_max
            }
        }
    )*};
}

in_turn! {
    PutWorkflowRequest, WorkflowService => definitions::put;
    DeleteWorkflowRequest, WorkflowService => definitions::delete;
    PlaceRunRequest, WorkflowService => start::place;
    CancelWorkflowRunRequest, WorkflowService => control::cancel;
    PauseWorkflowRunRequest, Node => control::pause;
    RetryWorkflowRunRequest, WorkflowService => control::retry;
    SignalWorkflowRunRequest, Node => control::signal;
    ApproveStepRequest, Node => control::approve;
    CompleteStepRequest, Node => control::complete;
}

/// Operations that take long to read, which the next request of the connection does not wait for.
macro_rules! by_readers {
    ($($request:ident => $answer:path;)*) => {$(
        impl Operation<Node> for proto::$request {
            async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
                let node = node.clone();
                let read = move |node: &Node, session: &Session| $answer(node, session, &self);
                tokio::spawn(async move { respond(node.read_page(session, read).await) }.boxed());
            }


            fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
                frame_bytes_max
            }
        }
    )*};
}

by_readers! {
    GetWorkflowRequest => definitions::get;
    ListWorkflowsRequest => definitions::list;
    ListWorkflowStepsRequest => read::steps;
    WorkflowHistoryRequest => read::history;
}

/// Operations that find their own way to the leaders. No node forwards them, so their caller holds no room among those that are.
macro_rules! from_any_node {
    ($($request:ident => $answer:path;)*) => {$(
        impl Operation<WorkflowService> for proto::$request {
            async fn here(self, service: &Arc<WorkflowService>, session: Arc<Session>, respond: Respond<Self>) {
                let other = service.clone();
                let work = async move { $answer(&other, &session, self).await }.boxed();
                in_the_background(&service.node, respond, work).await;
            }
        }
    )*};
}

from_any_node! {
    StartWorkflowRequest => start::by_request;
    PublishEventRequest => start::by_event;
}

impl Operation<WorkflowService> for proto::GetWorkflowRunRequest {
    async fn here(self, service: &Arc<WorkflowService>, session: Arc<Session>, respond: Respond<Self>) {
        respond(read::get_here(service, &session, self).boxed().await);
    }

    fn attended(self, service: &Arc<WorkflowService>, session: &Arc<Session>) -> Result<Attended<Self>, Self> {
        if self.wait_ms == 0 {
            return Err(self);
        }
        let (service, session) = (service.clone(), session.clone());
        Ok(Box::pin(async move { read::get(&service, &session, self).await }))
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        // Its input, its output, and less than that of everything else.
        frame_bytes_max.min(3 * boomerang_task::workflow::VALUE_BYTES_MAX)
    }
}
