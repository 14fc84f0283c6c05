//! Makes a queue, or changes its settings.

use std::sync::Arc;

use boomerang_wire::proto::{PutQueueRequest, PutQueueResponse};

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::queues::Queue;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::routing::leader::in_the_background;

impl Operation<JobService> for PutQueueRequest {
    async fn here(self, service: &Arc<JobService>, session: Arc<Session>, respond: Respond<Self>) {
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
        in_the_background(&service.node, respond, Box::pin(work)).await;
    }
}
