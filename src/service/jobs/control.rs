//! Cancels, retries or reschedules a job.

use std::sync::Arc;

use boomerang_core::{AccessScope, Due, Permission, TaskId};
use boomerang_schema::keys::Key;
use boomerang_shard::jobs::JobRequest;
use boomerang_wire::proto::{
    CancelJobRequest, CancelJobResponse, RetryJobRequest, RetryJobResponse, UpdateJobRequest,
    UpdateJobResponse, job,
};

use super::read::{change_job, job_id};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::Respond;
use crate::problem::Problem;
use crate::quotas::QuotaReservation;

/// Cancels a job. If it is running, its worker is notified to stop.
pub(crate) async fn cancel(
    service: &Service,
    session: Arc<Session>,
    request: CancelJobRequest,
    respond: Respond<CancelJobResponse>,
) {
    let request = job_id(&request.job_id)
        .map(|id| JobRequest::Cancel(id, session.caller.access_scope(Permission::Change)));
    change_job(&service.node, request, respond, |_, state, _| CancelJobResponse {
        state: state.into(),
        in_flight: state == job::State::Running,
        ..Default::default()
    })
    .await;
}

/// Requeues a failed or cancelled job and resets its attempt count.
pub(crate) async fn retry(
    service: &Service,
    session: Arc<Session>,
    request: RetryJobRequest,
    respond: Respond<RetryJobResponse>,
) {
    let access_scope = session.caller.access_scope(Permission::Change);
    let (id, reservation) =
        match Box::pin(reserve_quota(service, &request.job_id, access_scope)).await {
            Ok(found) => found,
            Err(problem) => return respond(Err(problem)),
        };
    let respond: Respond<_> = Box::new(move |response| {
        drop(reservation);
        respond(response);
    });
    change_job(&service.node, Ok(JobRequest::Retry(id, access_scope)), respond, |job, _, _| {
        RetryJobResponse {
            state: job::State::Queued.into(),
            due_ms: job.due_ms,
            ..Default::default()
        }
    })
    .await;
}

/// Reserves quota for the requeued job, which counts as one of its owner's tasks. No bytes are
/// reserved, because the job's bytes kept counting against the quota after it finished.
async fn reserve_quota(
    service: &Service,
    id: &str,
    access_scope: AccessScope,
) -> Result<(TaskId, QuotaReservation), Problem> {
    let id = job_id(id)?;
    let job = Key::job(service.node.slots().group_of(id.slot()), id).read(&service.node.store)?;
    let Some(job) = job.filter(|job| access_scope.contains(job.owner)) else {
        return Ok((id, QuotaReservation::unlimited()));
    };
    Ok((id, service.quotas.reserve_capacity(&service.node, job.owner, 1, 0).await.require_full()?))
}

/// Reschedules a job that has not started.
pub(crate) async fn update(
    service: &Service,
    session: Arc<Session>,
    request: UpdateJobRequest,
    respond: Respond<UpdateJobResponse>,
) {
    let request = validate_update(&service.node, &session, &request);
    change_job(&service.node, request, respond, |job, _, _| UpdateJobResponse {
        due_ms: job.due_ms,
        ..Default::default()
    })
    .await;
}

fn validate_update(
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
