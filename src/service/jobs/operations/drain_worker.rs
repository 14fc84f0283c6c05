//! Drains or resumes a worker. A draining worker finishes its current jobs but gets no new ones.

use boomerang_core::GroupId;
use boomerang_schema::rows::jobs::Drain;
use boomerang_shard::jobs::{JobRequest, WorkerAction};
use boomerang_wire::proto::{DrainWorkerRequest, DrainWorkerResponse};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::state::propose_pipelined;
use crate::operation::Pending;
use crate::problem::Problem;

pub(crate) async fn drain(
    service: &Service,
    session: &Session,
    request: DrainWorkerRequest,
) -> Result<Pending<DrainWorkerResponse>, Problem> {
    let drain =
        (!request.resume).then_some(if request.terminate { Drain::Exit } else { Drain::Stay });
    let request = JobRequest::Worker(
        session.caller.owner,
        request.worker_id.parse()?,
        WorkerAction::Drain(drain),
    );
    let reply = propose_pipelined(&service.node, GroupId::SYSTEM, request).await;
    Ok(Box::pin(async { reply.await.map(|_| DrainWorkerResponse::default()) }))
}
