//! Shows how far bulk changes have come.

use std::sync::Arc;

use boomerang_task::{Reach, Right};
use boomerang_wire::proto::{ListBulkRequest, ListBulkResponse};
use data_encoding::HEXLOWER;

use super::{named, of_owner, owners_page, shown};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for ListBulkRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(list(node, &session, &self));
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn list(node: &Node, session: &Session, request: &ListBulkRequest) -> Result<ListBulkResponse, Problem> {
    if !request.id.is_empty() {
        let (owner, change) = named(node, session, &request.id, Right::See)?;
        return Ok(ListBulkResponse { changes: vec![shown(owner, change)], ..Default::default() });
    }
    let behind = HEXLOWER.decode(request.next_token.as_bytes());
    let behind = behind.map_err(|_| Problem::invalid("next_token: is not one that an earlier page answered with"))?;
    let (rows, more) = match session.caller.reach(Right::See) {
        Reach::Own(owner) => (vec![(owner, of_owner(node, owner)?)], None),
        reach => owners_page(node, Some(behind), |owner| reach.holds(owner))?,
    };
    let changes = rows.into_iter().flat_map(|(owner, row)| row.0.into_iter().map(move |change| shown(owner, change)));
    let next_token = HEXLOWER.encode(&more.unwrap_or_default());
    Ok(ListBulkResponse { changes: changes.collect(), next_token, ..Default::default() })
}
