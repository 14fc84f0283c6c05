//! Removes the jobs of a queue.

use std::sync::Arc;

use super::operation::{Operation, Respond};
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::problem::Problem;
use crate::server::routing::leader::in_the_background;
use crate::server::work::queues::{Queue, refresh};
use crate::wire::proto::partition_request::Ask;
use crate::wire::proto::{PurgeQueueRequest, PurgeQueueResponse};

impl Operation for PurgeQueueRequest {
    async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
        let other = service.clone();
        let work = async move {
            let name = self.name.parse()?;
            refresh(&other, &session).await?;
            let queue = Queue::existing(&other, session.caller.owner.namespace, &name)?;
            let in_part =
                |problem: Problem| Problem::maybe_done(format!("some jobs may have been removed: {}", problem.text));
            let parts = queue.ask_all(&other, &session, Ask::Purge(self)).await.map_err(in_part)?;
            let (purged, more) = (parts.iter().map(|part| part.purged).sum(), parts.iter().any(|part| part.more));
            Ok(PurgeQueueResponse { purged, more, ..Default::default() })
        };
        // No node forwards this request, so its caller holds no room among those that are.
        in_the_background(service, respond, Box::pin(work)).await;
    }
}
