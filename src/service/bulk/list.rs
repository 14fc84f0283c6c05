//! Shows how far bulk changes have come.

use std::sync::Arc;

use boomerang_task::{Reach, Right};
use boomerang_wire::proto::{ListBulkRequest, ListBulkResponse};
use data_encoding::HEXLOWER;

use super::{named, of_owner, owners_page, shown};
use crate::Service;
use crate::auth::sessions::Session;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation for ListBulkRequest {
    async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
        respond(list(service, &session, &self));
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn list(service: &Service, session: &Session, request: &ListBulkRequest) -> Result<ListBulkResponse, Problem> {
    if !request.id.is_empty() {
        let (owner, change) = named(service, session, &request.id, Right::See)?;
        return Ok(ListBulkResponse { changes: vec![shown(owner, change)], ..Default::default() });
    }
    let behind = HEXLOWER.decode(request.next_token.as_bytes());
    let behind = behind.map_err(|_| Problem::invalid("next_token: is not one that an earlier page answered with"))?;
    let (rows, more) = match session.caller.reach(Right::See) {
        Reach::Own(owner) => (vec![(owner, of_owner(service, owner)?)], None),
        reach => owners_page(service, Some(behind), |owner| reach.holds(owner))?,
    };
    let changes = rows.into_iter().flat_map(|(owner, row)| row.0.into_iter().map(move |change| shown(owner, change)));
    let next_token = HEXLOWER.encode(&more.unwrap_or_default());
    Ok(ListBulkResponse { changes: changes.collect(), next_token, ..Default::default() })
}
