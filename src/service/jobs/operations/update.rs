//! Reschedules a job that has not started.

use std::sync::Arc;

use boomerang_core::{Due, Permission};
use boomerang_shard::jobs::JobRequest;
use boomerang_wire::proto::{UpdateJobRequest, UpdateJobResponse};

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::keys::route_by_key;
use crate::jobs::read::{change_job, job_id};
use crate::jobs::state::conflict_is_too_late;
use crate::node::Node;
use crate::operation::{LongPoll, Operation, Respond};
use crate::problem::Problem;

impl Operation<JobService> for UpdateJobRequest {
    async fn execute_local(
        self,
        service: &Arc<JobService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        let request = validate(&service.node, &session, &self);
        let respond: Respond<Self> =
            Box::new(move |response| respond(response.map_err(conflict_is_too_late)));
        change_job(&service.node, request, respond, |job, _, _| UpdateJobResponse {
            due_ms: job.due_ms,
            ..Default::default()
        })
        .await;
    }

    fn long_poll(
        self,
        service: &Arc<JobService>,
        session: &Arc<Session>,
    ) -> Result<LongPoll<Self>, Self> {
        route_by_key(service, session, self, |request| &mut request.job_id)
    }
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
