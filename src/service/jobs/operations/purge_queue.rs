//! Removes a queue's pending jobs, or all its jobs if `everything` is set.

use std::sync::Arc;

use boomerang_wire::proto::partition_request::Action;
use boomerang_wire::proto::{PurgeQueueRequest, PurgeQueueResponse};

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::queues::{Queue, refresh};
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::routing::leader::respond_in_background;

impl Operation<JobService> for PurgeQueueRequest {
    async fn execute_local(
        self,
        service: &Arc<JobService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        let task_service = service.clone();
        let work = async move {
            let name = self.name.parse()?;
            refresh(&task_service, &session).await?;
            let queue = Queue::existing(&task_service.node, session.caller.owner.namespace, &name)?;
            let partial_failure = |problem: Problem| {
                Problem::maybe_done(format!("some jobs may have been removed: {}", problem.text))
            };
            let responses = queue
                .call_all(&task_service, &session, Action::Purge(self))
                .await
                .map_err(partial_failure)?;
            let purged = responses.iter().map(|response| response.purged).sum();
            let more = responses.iter().any(|response| response.more);
            Ok(PurgeQueueResponse { purged, more, ..Default::default() })
        };
        // `respond_in_background` waits for a forwarding permit, which could deadlock if this
        // request already held one. It holds none, because this type of request is never forwarded.
        respond_in_background(&service.node, respond, Box::pin(work)).await;
    }
}
