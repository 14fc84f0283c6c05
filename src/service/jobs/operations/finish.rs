//! Ends an attempt with the outcome that its worker reports: complete, fail or release.

use std::sync::Arc;

use boomerang_core::JobState;
use boomerang_core::truncate_utf8;
use boomerang_schema::rows::jobs::{JobRow, OutputRow, Report};
use boomerang_shard::jobs::{Finish, JobRequest};
use boomerang_wire::proto::finish_job_request::Outcome;
use boomerang_wire::proto::{FinishJobRequest, FinishJobResponse, job};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::check_field_size;
use crate::jobs::read::{change_job, lease};
use crate::node::Node;
use crate::operation::Respond;
use crate::problem::Problem;

const RESULT_BYTES_MAX: usize = 64 * 1024;
const STORED_ERROR_BYTES_MAX: usize = 2 * 1024;
const STORED_STACK_BYTES_MAX: usize = 8 * 1024;
const STORED_LOG_TAIL_BYTES_MAX: usize = 4 * 1024;

pub(crate) async fn finish(
    service: &Service,
    session: Arc<Session>,
    request: FinishJobRequest,
    respond: Respond<FinishJobResponse>,
) {
    let node = &service.node;
    change_job(node, validate(node, &session, request), respond, to_response).await;
}

fn validate(
    node: &Node,
    session: &Session,
    request: FinishJobRequest,
) -> Result<JobRequest, Problem> {
    let report = match request.outcome() {
        Outcome::Complete => Report::Complete,
        Outcome::Fail if request.permanent => Report::FailPermanently,
        Outcome::Fail => Report::Fail,
        Outcome::Release => Report::Release,
        Outcome::Unspecified => {
            return Err(Problem::invalid("outcome: must be COMPLETE, FAIL or RELEASE"));
        }
    };
    let FinishJobRequest {
        job_id, token, result, exit_code, error, log_tail, stack, delay_ms, ..
    } = request;
    check_field_size("result", result.len(), RESULT_BYTES_MAX)?;
    node.config.limits.check_delay(delay_ms.unwrap_or(0))?;
    let error = truncate_utf8(error, STORED_ERROR_BYTES_MAX);
    let output = OutputRow {
        result,
        log_tail: log_tail.slice(log_tail.len().saturating_sub(STORED_LOG_TAIL_BYTES_MAX)..),
        stack: truncate_utf8(stack, STORED_STACK_BYTES_MAX),
    };
    Ok(JobRequest::Finish(
        lease(session, &job_id, &token)?,
        Finish { report, delay_ms, exit_code, error, output },
    ))
}

fn to_response(job: &JobRow, state: job::State, changed: bool) -> FinishJobResponse {
    let due_ms = if job.state == JobState::Waiting { job.due_ms } else { 0 };
    FinishJobResponse { state: state.into(), due_ms, duplicate: !changed, ..Default::default() }
}
