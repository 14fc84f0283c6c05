//! Puts jobs into a queue.

use std::sync::Arc;

use super::operation::{Operation, Respond};
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::routing::leader::in_the_background;
use crate::server::work::submit::submit;
use crate::wire::proto::{SubmitJobsRequest, SubmitJobsResponse};

impl Operation for SubmitJobsRequest {
    async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
        let other = service.clone();
        let work = async move {
            let queue = if self.queue.is_empty() { "default" } else { &self.queue }.parse()?;
            Ok(SubmitJobsResponse {
                jobs: submit(&other, &session, &queue, self.jobs, None).await?,
                ..Default::default()
            })
        };
        // No node forwards this request, so its caller holds no room among those that are.
        in_the_background(service, respond, Box::pin(work)).await;
    }

    fn answer_bytes_max(&self, _: usize) -> usize {
        // An id, or the text of a refusal.
        self.jobs.len() * 256
    }
}
