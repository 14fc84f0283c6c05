//! Cancels a job. If it is running, its worker is notified to stop.

use std::sync::Arc;

use boomerang_core::Permission;
use boomerang_shard::jobs::JobRequest;
use boomerang_wire::proto::{CancelJobRequest, CancelJobResponse, job};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::read::{change_job, job_id};
use crate::operation::Respond;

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
