//! The operations of workflows and their runs, by where they are carried out. What each does is in [`crate::server::workflows`].

use std::sync::Arc;

use futures::FutureExt;

use super::operation::{Attended, Operation, Respond};
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::routing::leader::in_the_background;
use crate::server::workflows::{definitions, show, start, steer};
use crate::store::format::Format;
use crate::wire::proto;

/// Operations whose answer may fill a frame. The next request of the connection waits for it, so changes keep their order.
macro_rules! in_turn {
    ($($request:ident => $answer:path;)*) => {$(
        impl Operation for proto::$request {
            async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
                respond($answer(service, &session, self).boxed().await);
            }

            fn least_format(&self) -> Option<Format> {
                Some(Format::WORKFLOWS)
            }

            fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
                frame_bytes_max
            }
        }
    )*};
}

in_turn! {
    PutWorkflowRequest => definitions::put;
    DeleteWorkflowRequest => definitions::delete;
    PlaceRunRequest => start::place;
    CancelWorkflowRunRequest => steer::cancel;
    PauseWorkflowRunRequest => steer::pause;
    RetryWorkflowRunRequest => steer::retry;
    SignalWorkflowRunRequest => steer::signal;
    ApproveStepRequest => steer::approve;
    CompleteStepRequest => steer::complete;
}

/// Operations that take long to read, which the next request of the connection does not wait for.
macro_rules! by_readers {
    ($($request:ident => $answer:path;)*) => {$(
        impl Operation for proto::$request {
            async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
                let service = service.clone();
                let read = move |service: &Service, session: &Session| $answer(service, session, &self);
                tokio::spawn(async move { respond(service.read_page(session, read).await) }.boxed());
            }

            fn least_format(&self) -> Option<Format> {
                Some(Format::WORKFLOWS)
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
    ListWorkflowStepsRequest => show::steps;
    WorkflowHistoryRequest => show::history;
}

/// Operations that find their own way to the leaders. No node forwards them, so their caller holds no room among those that are.
macro_rules! from_any_node {
    ($($request:ident => $answer:path;)*) => {$(
        impl Operation for proto::$request {
            async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
                let other = service.clone();
                in_the_background(service, respond, async move { $answer(&other, &session, self).await }.boxed()).await;
            }
        }
    )*};
}

from_any_node! {
    StartWorkflowRequest => start::by_request;
    PublishEventRequest => start::by_event;
}

impl Operation for proto::GetWorkflowRunRequest {
    async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
        respond(show::get_here(service, &session, self).boxed().await);
    }

    fn attended(self, service: &Arc<Service>, session: &Arc<Session>) -> Result<Attended<Self>, Self> {
        if self.wait_ms == 0 {
            return Err(self);
        }
        let (service, session) = (service.clone(), session.clone());
        Ok(Box::pin(async move { show::get(&service, &session, self).await }))
    }

    fn least_format(&self) -> Option<Format> {
        Some(Format::WORKFLOWS)
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        // Its input, its output, and less than that of everything else.
        frame_bytes_max.min(3 * crate::task::workflow::VALUE_BYTES_MAX)
    }
}
