//! Removes the jobs of a queue.

use std::sync::Arc;

use boomerang_wire::proto::partition_request::Ask;
use boomerang_wire::proto::{PurgeQueueRequest, PurgeQueueResponse};

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::queues::{Queue, refresh};
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::routing::leader::in_the_background;

impl Operation<JobService> for PurgeQueueRequest {
    async fn here(self, service: &Arc<JobService>, session: Arc<Session>, respond: Respond<Self>) {
        let other = service.clone();
        let work = async move {
            let name = self.name.parse()?;
            refresh(&other, &session).await?;
            let queue = Queue::existing(&other.node, session.caller.owner.namespace, &name)?;
            let in_part =
                |problem: Problem| Problem::maybe_done(format!("some jobs may have been removed: {}", problem.text));
            let parts = queue.ask_all(&other, &session, Ask::Purge(self)).await.map_err(in_part)?;
            let (purged, more) = (parts.iter().map(|part| part.purged).sum(), parts.iter().any(|part| part.more));
            Ok(PurgeQueueResponse { purged, more, ..Default::default() })
        };
        // No node forwards this request, so its caller holds no room among those that are.
        in_the_background(&service.node, respond, Box::pin(work)).await;
    }
}
