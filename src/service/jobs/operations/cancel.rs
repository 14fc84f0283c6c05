//! Cancels a job, or has its worker told to stop.

use std::sync::Arc;

use super::operation::{Operation, Respond};
use super::tasks::since;
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::problem::Problem;
use crate::server::work::jobs::{change_job, job_id, shown_state};
use crate::shard::work::WorkRequest;
use crate::store::format::Format;
use crate::task::Right;
use crate::wire::problems::Code;
use crate::wire::proto::{CancelJobRequest, CancelJobResponse};

impl Operation for CancelJobRequest {
    async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
        if let Err(problem) = since(service, Format::QUEUES) {
            return respond(Err(problem));
        }
        let request = job_id(&self.job_id).map(|id| WorkRequest::Cancel(id, session.caller.reach(Right::Change)));
        // The only state that a cancel conflicts with is an end that has come first.
        let too_late = |problem: Problem| {
            if problem.code == Code::Conflict { Problem { code: Code::TooLate, ..problem } } else { problem }
        };
        let respond: Respond<Self> = Box::new(move |answer| respond(answer.map_err(too_late)));
        change_job(service, request, respond, |job, _| CancelJobResponse {
            state: shown_state(job.state).into(),
            ..Default::default()
        })
        .await;
    }
}
