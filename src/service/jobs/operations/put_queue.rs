//! Creates a queue or updates its settings, which include whether it is paused.

use std::sync::Arc;

use boomerang_core::QueueName;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    PauseQueueRequest, PauseQueueResponse, PutQueueRequest, PutQueueResponse, QueueSettings,
};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::queues;
use crate::jobs::queues::Queue;
use crate::problem::Problem;

pub(crate) async fn put(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: PutQueueRequest,
) -> Result<PutQueueResponse, Problem> {
    let name: QueueName = request.name.parse()?;
    let mut settings = request.settings.unwrap_or_default();
    if request.replace {
        let defaults = service.node.retry_defaults(session.caller.owner.namespace)?;
        settings = queues::with_defaults(defaults, &settings)?;
    }
    if request.dry_run {
        let queue = Box::pin(queues::preview(service, session, &name, &settings)).await?;
        return Ok(PutQueueResponse { queue: Some(queue), ..Default::default() });
    }
    let queue = store(service, session, &name, settings).await?;
    Ok(PutQueueResponse { queue: Some(queue), ..Default::default() })
}

pub(crate) async fn pause(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: PauseQueueRequest,
) -> Result<PauseQueueResponse, Problem> {
    let name: QueueName = request.name.parse()?;
    // Otherwise a mistyped name would create a queue and appear to succeed.
    queues::refresh(service, session).await?;
    Queue::existing(&service.node, session.caller.owner.namespace, &name)?;
    let settings = QueueSettings { paused: Some(request.paused), ..Default::default() };
    let queue = store(service, session, &name, settings).await?;
    Ok(PauseQueueResponse { queue: Some(queue), ..Default::default() })
}

async fn store(
    service: &Arc<Service>,
    session: &Arc<Session>,
    name: &QueueName,
    settings: QueueSettings,
) -> Result<proto::Queue, Problem> {
    let queue = Queue::put(service, session, name, settings).await?;
    queue.describe(service, session).await.map_err(|problem| {
        Problem::maybe_done(format!(
            "the settings were saved, but may not be in effect on all partitions yet: {}",
            problem.text
        ))
    })
}
