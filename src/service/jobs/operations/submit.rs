//! Submits jobs to a queue.

use std::sync::Arc;

use boomerang_wire::proto::{CreateJobsRequest, CreateJobsResponse};

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::submit::submit;
use crate::operation::{Operation, Respond};
use crate::routing::leader::respond_in_background;

impl Operation<JobService> for CreateJobsRequest {
    async fn execute_local(
        self,
        service: &Arc<JobService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        let task_service = service.clone();
        let work = async move {
            let queue = if self.queue.is_empty() { "default" } else { &self.queue }.parse()?;
            Ok(CreateJobsResponse {
                jobs: submit(&task_service, &session, &queue, self.jobs, None).await?,
                ..Default::default()
            })
        };
        // `respond_in_background` waits for a forwarding permit, which could deadlock if this
        // request already held one. It holds none, because this type of request is never forwarded.
        respond_in_background(&service.node, respond, Box::pin(work)).await;
    }

    fn response_bytes_max(&self, _: usize) -> usize {
        // Each result holds a job ID or an error message.
        self.jobs.len() * 256
    }
}
