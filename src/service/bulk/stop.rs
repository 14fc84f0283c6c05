//! Stops a bulk change once its current page is processed. Has no effect on a finished change.

use std::sync::Arc;

use boomerang_core::Permission;
use boomerang_shard::BulkStep;
use boomerang_wire::proto::{StopBulkChangeRequest, StopBulkChangeResponse};

use super::{find_change, read, store, to_proto};
use crate::auth::sessions::Session;
use crate::bulk::BulkService;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<BulkService> for StopBulkChangeRequest {
    async fn execute_local(
        self,
        service: &Arc<BulkService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        respond(Box::pin(stop(service, &session, &self.id)).await);
    }
}

async fn stop(
    service: &BulkService,
    session: &Session,
    id: &str,
) -> Result<StopBulkChangeResponse, Problem> {
    let (owner, change) = find_change(&service.node, session, id, Permission::Change)?;
    store(service, owner, change.number, BulkStep::Stop).await?;
    Ok(StopBulkChangeResponse {
        change: Some(to_proto(owner, read(&service.node, owner, change.number)?)),
        ..Default::default()
    })
}
