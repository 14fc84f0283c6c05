//! Stops a bulk change after the page of tasks that is under way. One that has ended stays as it is.

use std::sync::Arc;

use super::bulk_changes::{named, read, shown, store};
use super::operation::{Operation, Respond};
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::problem::Problem;
use crate::shard::BulkStep;
use crate::task::Right;
use crate::wire::proto::{StopBulkRequest, StopBulkResponse};

impl Operation for StopBulkRequest {
    async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
        respond(Box::pin(stop(service, &session, &self.id)).await);
    }
}

async fn stop(service: &Service, session: &Session, id: &str) -> Result<StopBulkResponse, Problem> {
    let (owner, change) = named(service, session, id, Right::Change)?;
    store(service, owner, change.number, BulkStep::Stop).await?;
    Ok(StopBulkResponse { change: Some(shown(owner, read(service, owner, change.number)?)), ..Default::default() })
}
