//! Reschedules a job that has not started.

use std::sync::Arc;

use boomerang_core::{Due, Permission};
use boomerang_shard::jobs::JobRequest;
use boomerang_wire::proto::{UpdateJobRequest, UpdateJobResponse};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::read::{change_job, job_id};
use crate::node::Node;
use crate::operation::Respond;
use crate::problem::Problem;

pub(crate) async fn update(
    service: &Service,
    session: Arc<Session>,
    request: UpdateJobRequest,
    respond: Respond<UpdateJobResponse>,
) {
    let request = validate(&service.node, &session, &request);
    change_job(&service.node, request, respond, |job, _, _| UpdateJobResponse {
        due_ms: job.due_ms,
        ..Default::default()
    })
    .await;
}

fn validate(
    node: &Node,
    session: &Session,
    request: &UpdateJobRequest,
) -> Result<JobRequest, Problem> {
    let id = job_id(&request.job_id)?;
    if request.delay_ms.is_some() == request.due_ms.is_some() {
        return Err(Problem::invalid("due_ms: set either due_ms or delay_ms"));
    }
    // A due time of 0 is in the past, so it means now.
    let due =
        node.due(session, request.delay_ms, request.due_ms.unwrap_or(0))?.unwrap_or(Due::In(0));
    Ok(JobRequest::Reschedule(id, session.caller.access_scope(Permission::Change), due))
}
