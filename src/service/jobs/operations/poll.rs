//! Claims jobs for a worker, and waits for them if it wants to.

use std::sync::Arc;

use boomerang_wire::proto::PollRequest;

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::poll::poll;
use crate::operation::{Attended, Operation, Respond};

impl Operation<JobService> for PollRequest {
    async fn here(self, service: &Arc<JobService>, session: Arc<Session>, respond: Respond<Self>) {
        respond(Box::pin(poll(service.clone(), session, self)).await);
    }

    fn attended(self, service: &Arc<JobService>, session: &Arc<Session>) -> Result<Attended<Self>, Self> {
        Ok(Box::pin(poll(service.clone(), session.clone(), self)))
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}
