//! Stops a bulk change once its current page is processed. Has no effect on a finished change.

use boomerang_core::Permission;
use boomerang_shard::BulkStep;
use boomerang_wire::proto::{StopBulkChangeRequest, StopBulkChangeResponse};

use super::{find_change, read, store, to_proto};
use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;

pub(crate) async fn stop(
    service: &Service,
    session: &Session,
    request: StopBulkChangeRequest,
) -> Result<StopBulkChangeResponse, Problem> {
    let (owner, change) = find_change(&service.node, session, &request.id, Permission::Change)?;
    store(service, owner, change.number, BulkStep::Stop).await?;
    Ok(StopBulkChangeResponse {
        change: Some(to_proto(owner, read(&service.node, owner, change.number)?)),
        ..Default::default()
    })
}
