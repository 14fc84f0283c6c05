//! One job with its work, runs and results; at once, or when it has ended.

use std::sync::Arc;

use boomerang_wire::proto::{GetJobRequest, GetJobResponse, Job};

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::read::{get, get_here};
use crate::operation::{Attended, Operation, Respond};

impl Operation<JobService> for GetJobRequest {
    async fn here(self, service: &Arc<JobService>, session: Arc<Session>, respond: Respond<Self>) {
        respond(get_here(service, &session, &self).await.map(answer));
    }

    fn attended(self, service: &Arc<JobService>, session: &Arc<Session>) -> Result<Attended<Self>, Self> {
        if self.wait_ms == 0 {
            return Err(self);
        }
        let (service, session) = (service.clone(), session.clone());
        Ok(Box::pin(async move { get(&service, &session, self).await.map(answer) }))
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn answer(job: Job) -> GetJobResponse {
    GetJobResponse { job: Some(job), ..Default::default() }
}
