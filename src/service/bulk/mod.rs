//! A bulk change applies one action to all tasks, jobs, workflow runs or dead letters that match a
//! filter. The system shard stores each change and its progress, and [`runner`] executes it.

#[cfg(test)]
mod dead_letter_tests;
mod items;
pub mod runner;
pub(crate) mod start;

use boomerang_base::blocking;
use boomerang_core::{AccessScope, ClientNumber, GroupId, Owner, Permission};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{
    BulkAction, BulkChange, BulkProgress, BulkResource, BulkRow, BulkState,
};
use boomerang_schema::{StoreError, table};
use boomerang_shard::{BulkUpdate, Reply, Request};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::bulk_change::{Action, Resource, State};
use boomerang_wire::proto::{
    ListBulkChangesRequest, ListBulkChangesResponse, StopBulkChangeRequest, StopBulkChangeResponse,
};
use data_encoding::HEXLOWER;

use crate::Service;
use crate::admin::scan_page;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::scan::invalid_page_token;
use crate::tasks::control::TRIGGER_KEY_TTL_MS;

/// How long a change may be stalled before it fails, and how long a trigger may run at all. It is
/// well below the TTL of a trigger's idempotency key, so a repeated page triggers no task twice.
pub(crate) const RUNNING_MS_MAX: u64 = TRIGGER_KEY_TTL_MS / 2;
/// Maximum number of owners whose changes are returned in one page.
const OWNERS_PER_PAGE: usize = 32;

/// Bulk changes by owner, and the row key after which the next page starts.
pub(crate) type OwnersPage = (Vec<(Owner, BulkRow)>, Option<Vec<u8>>);

/// Reads a page of changes for the owners that match `include_owner`, starting after the row key
/// `after_key`.
pub(crate) fn owners_page(
    node: &Node,
    after_key: Option<Vec<u8>>,
    include_owner: impl Fn(Owner) -> bool,
) -> Result<OwnersPage, StoreError> {
    let after_key = Key::from_stored(after_key.unwrap_or_default());
    let range = table::Bulk::range().start_at(after_key.join(&[0]));
    let (rows, last) = blocking::in_place(|| {
        scan_page(node, range, OWNERS_PER_PAGE, |key, row| {
            Ok(include_owner(key.owner).then_some((key.owner, row)))
        })
    })?;
    Ok((rows, last.map(|key| Key::from(Key::bulk(key.owner)).into_bytes())))
}

pub(crate) async fn store(
    service: &Service,
    owner: Owner,
    number: u64,
    update: BulkUpdate,
) -> Result<Reply, Problem> {
    let reply = service
        .node
        .proposer
        .submit_and_wait_for(
            Some(owner.into()),
            GroupId::SYSTEM,
            Proposal::Plain(Request::Bulk(owner, number, Box::new(update))),
        )
        .await?;
    service.bulk_changed.send_replace(());
    Ok(reply)
}

pub(crate) fn read_owner_changes(node: &Node, owner: Owner) -> Result<BulkRow, StoreError> {
    Ok(blocking::in_place(|| Key::bulk(owner).read(&node.store))?.unwrap_or_default())
}

pub(crate) fn read(node: &Node, owner: Owner, number: u64) -> Result<BulkChange, Problem> {
    let found =
        read_owner_changes(node, owner)?.0.into_iter().find(|change| change.number == number);
    found.ok_or_else(|| not_found(owner, number))
}

fn id(owner: Owner, number: u64) -> String {
    format!("{:x}-{number:016x}", owner.client.0)
}

fn not_found(owner: Owner, number: u64) -> Problem {
    let text = format!(
        "bulk change {} not found: it was never started, or has expired",
        id(owner, number)
    );
    Problem::new(Code::NotFound, text)
}

/// Looks up a change and its owner by ID. A change that the caller may not access is reported as
/// not found.
pub(crate) fn find_change(
    node: &Node,
    session: &Session,
    id: &str,
    permission: Permission,
) -> Result<(Owner, BulkChange), Problem> {
    let hex = |digits| u64::from_str_radix(digits, 16).ok();
    let parts = id.split_once('-').and_then(|(client, number)| hex(client).zip(hex(number)));
    let (client, number) =
        parts.ok_or_else(|| Problem::invalid("id", "not a valid bulk change ID"))?;
    let owner = Owner { client: ClientNumber(client), ..session.caller.owner };
    if !session.caller.access_scope(permission).contains(owner) {
        return Err(not_found(owner, number));
    }
    Ok((owner, read(node, owner, number)?))
}

pub(crate) fn to_proto(owner: Owner, change: BulkChange) -> proto::BulkChange {
    let BulkChange { number, spec, client, started_ms, updated_ms, progress, .. } = change;
    let count = progress.count.as_ref().filter(|count| count.cursor.is_empty());
    let expected = count.map(|count| count.items.max(progress.found));
    let BulkProgress { state, found, done, not_found, too_late, rejected, error, .. } = progress;
    let action = match spec.action {
        BulkAction::Cancel => Action::Cancel,
        BulkAction::Pause => Action::Pause,
        BulkAction::Resume => Action::Resume,
        BulkAction::Trigger => Action::Trigger,
        BulkAction::Retry => Action::Retry,
        BulkAction::Replay => Action::Replay,
        BulkAction::Purge => Action::Purge,
    };
    let resource = match spec.resource {
        BulkResource::Tasks => Resource::Tasks,
        BulkResource::Jobs => Resource::Jobs,
        BulkResource::Runs => Resource::Runs,
        BulkResource::DeadLetters => Resource::DeadLetters,
    };
    let state = match state {
        BulkState::Running => State::Running,
        BulkState::Done => State::Done,
        BulkState::Stopped => State::Stopped,
        BulkState::Failed => State::Failed,
    };
    proto::BulkChange {
        id: id(owner, number),
        client_id: client.to_string(),
        action: action.into(),
        dry_run: spec.dry_run,
        state: state.into(),
        found,
        done,
        not_found,
        too_late,
        rejected,
        started_ms,
        updated_ms,
        error,
        resource: resource.into(),
        expected,
    }
}

/// Lists bulk changes with their progress.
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

/// Stops a bulk change once its current page is processed. Has no effect on a finished change.
pub(crate) async fn stop(
    service: &Service,
    session: &Session,
    request: StopBulkChangeRequest,
) -> Result<StopBulkChangeResponse, Problem> {
    let (owner, change) = find_change(&service.node, session, &request.id, Permission::Change)?;
    store(service, owner, change.number, BulkUpdate::Stop).await?;
    Ok(StopBulkChangeResponse {
        change: Some(to_proto(owner, read(&service.node, owner, change.number)?)),
        ..Default::default()
    })
}
