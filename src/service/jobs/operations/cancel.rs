//! Cancels a job, or has its worker told to stop.

use std::sync::Arc;

use boomerang_shard::jobs::WorkRequest;
use boomerang_task::Right;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{CancelJobRequest, CancelJobResponse};

use crate::auth::sessions::Session;
use crate::jobs::read::{change_job, job_id, shown_state};
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for CancelJobRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let request = job_id(&self.job_id).map(|id| WorkRequest::Cancel(id, session.caller.reach(Right::Change)));
        // The only state that a cancel conflicts with is an end that has come first.
        let too_late = |problem: Problem| {
            if problem.code == Code::Conflict { Problem { code: Code::TooLate, ..problem } } else { problem }
        };
        let respond: Respond<Self> = Box::new(move |answer| respond(answer.map_err(too_late)));
        change_job(node, request, respond, |job, _| CancelJobResponse {
            state: shown_state(job.state).into(),
            ..Default::default()
        })
        .await;
    }
}
