//! Makes a queue, or changes its settings.

use std::sync::Arc;

use super::operation::{Operation, Respond};
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::problem::Problem;
use crate::server::routing::leader::in_the_background;
use crate::server::work::queues::Queue;
use crate::wire::proto::{PutQueueRequest, PutQueueResponse};

impl Operation for PutQueueRequest {
    async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
        let other = service.clone();
        let work = async move {
            let queue = Queue::put(&other, &session, &self.name.parse()?, self.settings.unwrap_or_default()).await?;
            let unconfirmed = |problem: Problem| {
                Problem::maybe_done(format!(
                    "the settings are stored, and may not hold everywhere yet: {}",
                    problem.text
                ))
            };
            Ok(PutQueueResponse {
                queue: Some(queue.shown(&other, &session).await.map_err(unconfirmed)?),
                ..Default::default()
            })
        };
        // No node forwards this request, so its caller holds no room among those that are.
        in_the_background(service, respond, Box::pin(work)).await;
    }
}
