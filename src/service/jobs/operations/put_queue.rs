//! Creates a queue or updates its settings, which include whether it is paused.

use std::sync::Arc;

use boomerang_core::QueueName;
use boomerang_wire::proto::{
    self, PauseQueueRequest, PauseQueueResponse, PutQueueRequest, PutQueueResponse, QueueSettings,
};

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::queues::{self, Queue};
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::routing::leader::respond_in_background;

impl Operation<JobService> for PutQueueRequest {
    async fn execute_local(
        self,
        service: &Arc<JobService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        let task_service = service.clone();
        let work = async move {
            let name: QueueName = self.name.parse()?;
            let mut settings = self.settings.unwrap_or_default();
            if self.replace {
                let defaults = task_service.node.retry_defaults(session.caller.owner.namespace)?;
                settings = queues::with_defaults(defaults, &settings)?;
            }
            if self.dry_run {
                let queue =
                    Box::pin(queues::preview(&task_service, &session, &name, &settings)).await?;
                return Ok(PutQueueResponse { queue: Some(queue), ..Default::default() });
            }
            let queue = store(&task_service, &session, &name, settings).await?;
            Ok(PutQueueResponse { queue: Some(queue), ..Default::default() })
        };
        // `respond_in_background` waits for a forwarding permit, which could deadlock if this
        // request already held one. It holds none, because this type of request is never forwarded.
        respond_in_background(&service.node, respond, Box::pin(work)).await;
    }
}

impl Operation<JobService> for PauseQueueRequest {
    async fn execute_local(
        self,
        service: &Arc<JobService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        let task_service = service.clone();
        let work = async move {
            let name: QueueName = self.name.parse()?;
            // Otherwise a mistyped name would create a queue and appear to succeed.
            queues::refresh(&task_service, &session).await?;
            Queue::existing(&task_service.node, session.caller.owner.namespace, &name)?;
            let settings = QueueSettings { paused: Some(self.paused), ..Default::default() };
            let queue = store(&task_service, &session, &name, settings).await?;
            Ok(PauseQueueResponse { queue: Some(queue), ..Default::default() })
        };
        // Like `PutQueueRequest`, this request is never forwarded.
        respond_in_background(&service.node, respond, Box::pin(work)).await;
    }
}

async fn store(
    service: &Arc<JobService>,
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
