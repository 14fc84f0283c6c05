//! Lets a worker finish what it has and get nothing new, or ends that.

use std::sync::Arc;

use super::operation::{Operation, Respond};
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::problem::Problem;
use crate::server::work::state::propose;
use crate::shard::work::{WorkRequest, WorkerStep};
use crate::store::work_rows::Drain;
use crate::task::GroupId;
use crate::wire::proto::{DrainWorkerRequest, DrainWorkerResponse};

impl Operation for DrainWorkerRequest {
    async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
        let id = match self.worker_id.parse() {
            Ok(id) => id,
            Err(invalid) => return respond(Err(Problem::from(invalid))),
        };
        let drain = (!self.resume).then_some(if self.terminate { Drain::Exit } else { Drain::Stay });
        let request = WorkRequest::Worker(session.caller.owner, id, WorkerStep::Drain(drain));
        propose(service, GroupId::CLUSTER, request, move |reply| {
            respond(reply.map(|_| DrainWorkerResponse::default()))
        })
        .await;
    }
}
