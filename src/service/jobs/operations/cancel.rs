//! Cancels a job. If it is running, its worker is notified to stop.

use std::sync::Arc;

use boomerang_core::Permission;
use boomerang_shard::jobs::JobRequest;
use boomerang_wire::proto::{CancelJobRequest, CancelJobResponse, job};

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::keys::route_by_key;
use crate::jobs::read::{change_job, job_id};
use crate::jobs::state::conflict_is_too_late;
use crate::operation::{LongPoll, Operation, Respond};

impl Operation<JobService> for CancelJobRequest {
    async fn execute_local(
        self,
        service: &Arc<JobService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        let request = job_id(&self.job_id)
            .map(|id| JobRequest::Cancel(id, session.caller.access_scope(Permission::Change)));
        let respond: Respond<Self> =
            Box::new(move |response| respond(response.map_err(conflict_is_too_late)));
        change_job(&service.node, request, respond, |_, state, _| CancelJobResponse {
            state: state.into(),
            in_flight: state == job::State::Running,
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
