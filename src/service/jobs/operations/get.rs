//! Returns one job with its work, attempts and results, optionally waiting for it to finish.

use std::sync::Arc;

use boomerang_wire::proto::{GetJobRequest, GetJobResponse, Job};

use crate::auth::sessions::Session;
use crate::jobs::read::{get, get_local};
use crate::jobs::{JobService, keys};
use crate::operation::{LongPoll, Operation, Respond};

impl Operation<JobService> for GetJobRequest {
    async fn execute_local(
        self,
        service: &Arc<JobService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        respond(get_local(service, &session, &self).await.map(to_response));
    }

    fn long_poll(
        self,
        service: &Arc<JobService>,
        session: &Arc<Session>,
    ) -> Result<LongPoll<Self>, Self> {
        if self.wait_ms == 0 && !keys::is_key(&self.job_id) {
            return Err(self);
        }
        let service = service.clone();
        let session = session.clone();
        Ok(Box::pin(async move {
            let job_id = Box::pin(keys::resolve(&service, &session, self.job_id)).await?;
            get(&service, &session, Self { job_id, ..self }).await.map(to_response)
        }))
    }

    fn response_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn to_response(job: Job) -> GetJobResponse {
    GetJobResponse { job: Some(job), ..Default::default() }
}
