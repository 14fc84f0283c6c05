//! Drains or resumes a worker. A draining worker finishes its current jobs but gets no new ones.

use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_schema::rows::jobs::Drain;
use boomerang_shard::jobs::{JobRequest, WorkerAction};
use boomerang_wire::proto::{DrainWorkerRequest, DrainWorkerResponse};

use crate::auth::sessions::Session;
use crate::jobs::state::propose;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for DrainWorkerRequest {
    async fn execute_local(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let id = match self.worker_id.parse() {
            Ok(id) => id,
            Err(invalid) => return respond(Err(Problem::from(invalid))),
        };
        let drain =
            (!self.resume).then_some(if self.terminate { Drain::Exit } else { Drain::Stay });
        let request = JobRequest::Worker(session.caller.owner, id, WorkerAction::Drain(drain));
        propose(node, GroupId::SYSTEM, request, move |reply| {
            respond(reply.map(|_| DrainWorkerResponse::default()))
        })
        .await;
    }
}
