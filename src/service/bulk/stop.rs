//! Stops a bulk change after the page of tasks that is under way. One that has ended stays as it is.

use std::sync::Arc;

use boomerang_shard::BulkStep;
use boomerang_task::Right;
use boomerang_wire::proto::{StopBulkRequest, StopBulkResponse};

use super::{named, read, shown, store};
use crate::auth::sessions::Session;
use crate::bulk::BulkService;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<BulkService> for StopBulkRequest {
    async fn here(self, service: &Arc<BulkService>, session: Arc<Session>, respond: Respond<Self>) {
        respond(Box::pin(stop(service, &session, &self.id)).await);
    }
}

async fn stop(service: &BulkService, session: &Session, id: &str) -> Result<StopBulkResponse, Problem> {
    let (owner, change) = named(&service.node, session, id, Right::Change)?;
    store(service, owner, change.number, BulkStep::Stop).await?;
    Ok(StopBulkResponse {
        change: Some(shown(owner, read(&service.node, owner, change.number)?)),
        ..Default::default()
    })
}
