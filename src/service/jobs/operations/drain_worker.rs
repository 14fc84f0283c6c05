//! Lets a worker finish what it has and get nothing new, or ends that.

use std::sync::Arc;

use boomerang_schema::rows::jobs::Drain;
use boomerang_shard::jobs::{WorkRequest, WorkerStep};
use boomerang_task::GroupId;
use boomerang_wire::proto::{DrainWorkerRequest, DrainWorkerResponse};

use crate::auth::sessions::Session;
use crate::jobs::state::propose;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for DrainWorkerRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let id = match self.worker_id.parse() {
            Ok(id) => id,
            Err(invalid) => return respond(Err(Problem::from(invalid))),
        };
        let drain = (!self.resume).then_some(if self.terminate { Drain::Exit } else { Drain::Stay });
        let request = WorkRequest::Worker(session.caller.owner, id, WorkerStep::Drain(drain));
        propose(node, GroupId::CLUSTER, request, move |reply| respond(reply.map(|_| DrainWorkerResponse::default())))
            .await;
    }
}
