//! Ends a run as its worker says: complete, fail or release.

use std::sync::Arc;

use boomerang_schema::rows::jobs::{JobRow, OutputRow, Report};
use boomerang_shard::jobs::{Finish, WorkRequest};
use boomerang_task::JobState;
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::{FinishJobRequest, FinishJobResponse};

use crate::auth::sessions::Session;
use crate::jobs::read::{change_job, lease, shown_state};
use crate::jobs::{at_most, cut};
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

const RESULT_BYTES_MAX: usize = 64 * 1024;
const ERROR_BYTES_KEPT: usize = 2 * 1024;
const LOG_TAIL_BYTES_KEPT: usize = 4 * 1024;

impl Operation<Node> for FinishJobRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        change_job(node, checked(node, &session, self), respond, answer).await;
    }
}

fn checked(node: &Node, session: &Session, request: FinishJobRequest) -> Result<WorkRequest, Problem> {
    let report = match request.outcome() {
        Outcome::Complete => Report::Complete,
        Outcome::Fail if request.permanent => Report::FailForGood,
        Outcome::Fail => Report::Fail,
        Outcome::Release => Report::Release,
        Outcome::Unspecified => return Err(Problem::invalid("outcome: must be COMPLETE, FAIL or RELEASE")),
    };
    let FinishJobRequest { job_id, token, result, exit_code, error, log_tail, delay_ms, .. } = request;
    at_most("result", result.len(), RESULT_BYTES_MAX)?;
    node.config.limits.check_delay(delay_ms.unwrap_or(0))?;
    let error = cut(error, ERROR_BYTES_KEPT);
    let output = OutputRow { result, log_tail: log_tail.slice(log_tail.len().saturating_sub(LOG_TAIL_BYTES_KEPT)..) };
    Ok(WorkRequest::Finish(lease(session, &job_id, &token)?, Finish { report, delay_ms, exit_code, error, output }))
}

fn answer(job: &JobRow, is_news: bool) -> FinishJobResponse {
    let due_ms = if job.state == JobState::Waiting { job.due_ms } else { 0 };
    FinishJobResponse { state: shown_state(job.state).into(), due_ms, duplicate: !is_news, ..Default::default() }
}
