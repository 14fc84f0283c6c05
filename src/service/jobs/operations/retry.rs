//! Requeues a failed or cancelled job and resets its attempt count.

use std::sync::Arc;

use boomerang_core::{AccessScope, Permission, TaskId};
use boomerang_schema::keys::Key;
use boomerang_shard::jobs::JobRequest;
use boomerang_wire::proto::job::State;
use boomerang_wire::proto::{RetryJobRequest, RetryJobResponse};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::read::{change_job, job_id};
use crate::operation::Respond;
use crate::problem::Problem;
use crate::quotas::QuotaReservation;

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
        RetryJobResponse { state: State::Queued.into(), due_ms: job.due_ms, ..Default::default() }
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
