//! Puts jobs into a queue.

use std::sync::Arc;

use boomerang_wire::proto::{SubmitJobsRequest, SubmitJobsResponse};

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::submit::submit;
use crate::operation::{Operation, Respond};
use crate::routing::leader::in_the_background;

impl Operation<JobService> for SubmitJobsRequest {
    async fn here(self, service: &Arc<JobService>, session: Arc<Session>, respond: Respond<Self>) {
        let other = service.clone();
        let work = async move {
            let queue = if self.queue.is_empty() { "default" } else { &self.queue }.parse()?;
            Ok(SubmitJobsResponse {
                jobs: submit(&other, &session, &queue, self.jobs, None).await?,
                ..Default::default()
            })
        };
        // No node forwards this request, so its caller holds no room among those that are.
        in_the_background(&service.node, respond, Box::pin(work)).await;
    }

    fn answer_bytes_max(&self, _: usize) -> usize {
        // An id, or the text of a refusal.
        self.jobs.len() * 256
    }
}
