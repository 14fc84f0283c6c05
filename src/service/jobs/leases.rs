//! The requests of a lease's holder: heartbeats, and the outcome of the attempt.

use std::sync::Arc;

use boomerang_core::{JobState, Owner, truncate_utf8};
use boomerang_schema::rows::job_steps::JobSteps;
use boomerang_schema::rows::jobs::{JobRow, OutputRow, Report};
use boomerang_shard::jobs::{Finish, JobReply, JobRequest};
use boomerang_wire::proto::finish_job_request::{Outcome, Scope};
use boomerang_wire::proto::{
    FinishJobRequest, FinishJobResponse, HeartbeatJobRequest, HeartbeatJobResponse, job,
};

use super::convert::shown_due_ms;
use super::read::lease;
use super::state::{JobProposal, accept, change_proposal, propose_all};
use crate::Service;
use crate::auth::sessions::Session;
use crate::common::check_field_size;
use crate::problem::Problem;
use crate::response::Respond;

const PROGRESS_BYTES_MAX: usize = 4 * 1024;
const RESULT_BYTES_MAX: usize = 64 * 1024;
pub(super) const STORED_ERROR_BYTES_MAX: usize = 2 * 1024;
const STORED_STACK_BYTES_MAX: usize = 8 * 1024;
const STORED_LOG_TAIL_BYTES_MAX: usize = 4 * 1024;
const OVER_QUOTA_ERROR_BYTES_MAX: usize = 128;

/// Extends a job lease. The response comes from the state machine, so the worker learns of an
/// extension only after it has been replicated.
pub(crate) async fn heartbeat(
    service: &Service,
    session: Arc<Session>,
    request: HeartbeatJobRequest,
    respond: Respond<HeartbeatJobResponse>,
) {
    propose_all(&service.node, heartbeat_proposal(service, &session, request, respond)).await;
}

/// `None` if the request has been rejected.
pub(super) fn heartbeat_proposal(
    service: &Service,
    session: &Session,
    request: HeartbeatJobRequest,
    respond: Respond<HeartbeatJobResponse>,
) -> Option<JobProposal> {
    let progress_bytes = request.progress.as_ref().map_or(0, |progress| progress.len());
    let lease = check_field_size("progress", progress_bytes, PROGRESS_BYTES_MAX)
        .map_err(Problem::from)
        .and_then(|()| lease(session, &request.job_id, &request.token));
    let (lease, respond) = accept(lease, respond)?;
    let group = service.node.group_of(lease.id);
    let request = JobRequest::Heartbeat(lease, request.progress);
    Some(JobProposal::new(group, request, move |reply| respond(reply.map(extended))))
}

fn extended(reply: JobReply) -> HeartbeatJobResponse {
    let JobReply::Extended { until_ms, remaining_ms, cancel, timed_out } = reply else {
        unreachable!("unexpected reply to a heartbeat: {reply:?}")
    };
    // The worker measures `valid_for_ms` from when it sent the heartbeat, while `remaining_ms`
    // counts from the leader timestamp. That timestamp is taken later, but it is rounded down to a
    // millisecond, so subtract 1 ms to be safe.
    HeartbeatJobResponse {
        valid_for_ms: remaining_ms - 1,
        lease_until_ms: until_ms,
        cancel,
        timed_out,
        ..Default::default()
    }
}

/// Ends an attempt with the outcome that its worker reports: complete, fail, release or suspend.
pub(crate) async fn finish(
    service: &Service,
    session: Arc<Session>,
    request: FinishJobRequest,
    respond: Respond<FinishJobResponse>,
) {
    propose_all(&service.node, finish_proposal(service, &session, request, respond)).await;
}

/// `None` if the request has been rejected.
pub(super) fn finish_proposal(
    service: &Service,
    session: &Session,
    request: FinishJobRequest,
    respond: Respond<FinishJobResponse>,
) -> Option<JobProposal> {
    change_proposal(&service.node, validate_finish(service, session, request), respond, finished)
}

fn validate_finish(
    service: &Service,
    session: &Session,
    request: FinishJobRequest,
) -> Result<JobRequest, Problem> {
    let report = match request.outcome() {
        Outcome::Complete => Report::Complete,
        Outcome::Fail if request.permanent => Report::FailPermanently,
        Outcome::Fail => Report::Fail,
        Outcome::Release => Report::Release,
        Outcome::Suspend if request.delay_ms.is_some() => {
            return Err(Problem::invalid("delay_ms", "is not allowed when suspending a job"));
        }
        Outcome::Suspend => Report::Suspend,
        Outcome::Unspecified => {
            return Err(Problem::invalid("outcome", "must be COMPLETE, FAIL, RELEASE or SUSPEND"));
        }
    };
    if request.linger_ms > 0 && matches!(report, Report::Complete | Report::Release) {
        return Err(Problem::invalid("linger_ms", "is allowed only when suspending or failing"));
    }
    let linger_ms = request.linger_ms.min(JobSteps::LINGER_MS_MAX);
    let blocks_key = request.scope() == Scope::Key;
    if blocks_key && (report != Report::Release || request.delay_ms.is_none()) {
        return Err(Problem::invalid("scope", "'key' is allowed only for a release with a delay"));
    }
    let FinishJobRequest {
        job_id, token, result, exit_code, error, log_tail, stack, delay_ms, ..
    } = request;
    check_field_size("result", result.len(), RESULT_BYTES_MAX)?;
    service.node.config.limits.check_delay(delay_ms.unwrap_or(0))?;
    let mut error = truncate_utf8(error, STORED_ERROR_BYTES_MAX);
    let mut output = OutputRow {
        result,
        log_tail: log_tail.slice(log_tail.len().saturating_sub(STORED_LOG_TAIL_BYTES_MAX)..),
        stack: truncate_utf8(stack, STORED_STACK_BYTES_MAX),
    };
    // A quota never rejects an outcome, but a small job could retain a hundred attempts with
    // output. If the namespace is far over its quota, only a completion keeps its output.
    let namespace = Owner::whole_namespace(session.caller.owner.namespace);
    if report != Report::Complete && service.quotas.is_far_over_quota(namespace) {
        error = truncate_utf8(error, OVER_QUOTA_ERROR_BYTES_MAX) + " (output omitted: over quota)";
        output = OutputRow::default();
    }
    Ok(JobRequest::Finish(
        lease(session, &job_id, &token)?,
        Finish { report, delay_ms, blocks_key, linger_ms, exit_code, error, output },
    ))
}

fn finished(job: &JobRow, state: job::State, changed: bool) -> FinishJobResponse {
    let due_ms = if job.state == JobState::Waiting { shown_due_ms(job) } else { 0 };
    FinishJobResponse { state: state.into(), due_ms, duplicate: !changed, ..Default::default() }
}
