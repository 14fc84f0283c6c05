//! Claims jobs for a worker, optionally waiting until some are available.

use std::sync::Arc;

use boomerang_wire::proto::PollQueuesRequest;

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::poll::poll;
use crate::operation::{LongPoll, Operation, Respond};

impl Operation<JobService> for PollQueuesRequest {
    async fn execute_local(
        self,
        service: &Arc<JobService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        respond(Box::pin(poll(service.clone(), session, self)).await);
    }

    fn long_poll(
        self,
        service: &Arc<JobService>,
        session: &Arc<Session>,
    ) -> Result<LongPoll<Self>, Self> {
        Ok(Box::pin(poll(service.clone(), session.clone(), self)))
    }

    fn response_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}
