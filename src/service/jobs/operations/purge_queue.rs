//! Removes a queue's pending jobs, or all its jobs if `everything` is set.

use std::sync::Arc;

use boomerang_wire::peer::partition_request::Action;
use boomerang_wire::proto::{PurgeQueueRequest, PurgeQueueResponse};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::queues::{Queue, refresh};
use crate::problem::Problem;

pub(crate) async fn purge(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: PurgeQueueRequest,
) -> Result<PurgeQueueResponse, Problem> {
    let name = request.name.parse()?;
    refresh(service, session).await?;
    let queue = Queue::existing(&service.node, session.caller.owner.namespace, &name)?;
    let partial_failure = |problem: Problem| {
        Problem::maybe_done(format!("some jobs may have been removed: {}", problem.text))
    };
    let responses =
        queue.call_all(service, session, Action::Purge(request)).await.map_err(partial_failure)?;
    let purged = responses.iter().map(|response| response.purged).sum();
    let more = responses.iter().any(|response| response.more);
    Ok(PurgeQueueResponse { purged, more, ..Default::default() })
}
