//! Lists bulk changes with their progress.

use boomerang_core::{AccessScope, Permission};
use boomerang_wire::proto::{ListBulkChangesRequest, ListBulkChangesResponse};
use data_encoding::HEXLOWER;

use super::{find_change, owners_page, read_owner_changes, to_proto};
use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;
use crate::scan::invalid_page_token;

pub(crate) fn list(
    service: &Service,
    session: &Session,
    request: &ListBulkChangesRequest,
) -> Result<ListBulkChangesResponse, Problem> {
    let node = &service.node;
    if !request.id.is_empty() {
        let (owner, change) = find_change(node, session, &request.id, Permission::Read)?;
        return Ok(ListBulkChangesResponse {
            changes: vec![to_proto(owner, change)],
            ..Default::default()
        });
    }
    let after_key = HEXLOWER.decode(request.next_token.as_bytes());
    let after_key = after_key.map_err(|_| invalid_page_token())?;
    let (rows, next_key) = match session.caller.access_scope(Permission::Read) {
        AccessScope::Own(owner) => (vec![(owner, read_owner_changes(node, owner)?)], None),
        access_scope => owners_page(node, Some(after_key), |owner| access_scope.contains(owner))?,
    };
    let changes = rows
        .into_iter()
        .flat_map(|(owner, row)| row.0.into_iter().map(move |change| to_proto(owner, change)));
    let next_token = HEXLOWER.encode(&next_key.unwrap_or_default());
    Ok(ListBulkChangesResponse { changes: changes.collect(), next_token, ..Default::default() })
}
