//! One shard's part of an erasure, on the shard's leader.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{GroupId, SHARDS_MAX, SlotSet};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::erasure::{ErasedCounts, ErasingRow, Selection};
use boomerang_shard::erase::{self, EraseRequest, Found};
use boomerang_shard::{Reply, Request};
use boomerang_wire::peer::{EraseShardRequest, EraseShardResponse};
use boomerang_wire::problems::Code;
use boomerang_wire::routing::Access;
use bytes::Bytes;
use tokio::time::Instant;

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

/// How long one request continues. The caller stores its position after each.
const TURN: Duration = Duration::from_secs(1);

pub(crate) async fn handle(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: EraseShardRequest,
) -> Result<EraseShardResponse, Problem> {
    let group = u16::try_from(request.group).ok().filter(|group| *group <= SHARDS_MAX);
    let group = GroupId(group.ok_or_else(|| Problem::invalid("group", "must be a shard"))?);
    node.require_readable(group).await?;
    if request.selection.is_empty() {
        configure(node, group, codec::decode(&request.erasing)?).await?;
        let meta = node.shard_meta(group)?;
        // The system shard's rows and the erasure's stage can only be lost together.
        let version_at_rollback =
            if group == GroupId::SYSTEM { u64::MAX } else { meta.erasing_version_at_rollback };
        let rollback_ms = meta.rollback_ms;
        return Ok(EraseShardResponse { rollback_ms, version_at_rollback, ..Default::default() });
    }
    let selection: Selection = codec::decode(&request.selection)?;
    let mut counts = ErasedCounts::default();
    let mut has_found = false;
    let mut next = Some(request.cursor);
    let deadline = Instant::now() + TURN;
    while let Some(cursor) = next.take_if(|_| Instant::now() < deadline) {
        let found = find(node, session, group, selection, cursor).await?;
        has_found |= !found.rows.is_empty();
        let erased = match request.dry_run || found.rows.is_empty() {
            true => found.rows.len(),
            false => erase_rows(node, group, selection, &found).await?,
        };
        for kind in found.rows[..erased].iter().filter_map(|(_, kind)| *kind) {
            counts[kind as usize] += 1;
        }
        next = found.rows.get(erased).map(|(key, _)| key.clone()).or(found.next);
    }
    // A replica that was removed during the search may have missed rows.
    if !node.router.serves_all() && !node.router.may_serve(group, Access::Read) {
        return Err(node.router.not_leader(group));
    }
    Ok(EraseShardResponse { next, has_found, counts: counts.into(), ..Default::default() })
}

async fn configure(node: &Node, group: GroupId, erasing: ErasingRow) -> Result<(), Problem> {
    let is_outdated = match Key::erasing(group).read(&node.store)? {
        Some(stored) => stored.version < erasing.version,
        None => !erasing.selections.is_empty(),
    };
    if is_outdated {
        propose(node, group, EraseRequest::Configure(erasing)).await?;
    }
    Ok(())
}

async fn find(
    node: &Arc<Node>,
    session: &Arc<Session>,
    group: GroupId,
    selection: Selection,
    cursor: Bytes,
) -> Result<Found, Problem> {
    let find = move |node: &Node, _: &Session| {
        let owned = match group {
            GroupId::SYSTEM => Arc::<SlotSet>::default(),
            _ => node.proposer.slots().owned(group)?,
        };
        Ok(erase::find(&node.store, group, &owned, selection, cursor)?)
    };
    node.read_page(session.clone(), find).await
}

/// Returns how many of the rows, counted from the first, are erased.
async fn erase_rows(
    node: &Node,
    group: GroupId,
    selection: Selection,
    found: &Found,
) -> Result<usize, Problem> {
    let keys = found.rows.iter().map(|(key, _)| key.clone()).collect();
    let started = Instant::now();
    let Reply::Erased(count) = propose(node, group, EraseRequest::Rows(selection, keys)).await?
    else {
        return Err(Problem::new(Code::Conflict, "it does not know of the erasure yet"));
    };
    // Leave at least half of the shard's time to other tenants.
    tokio::time::sleep(started.elapsed().min(TURN)).await;
    Ok(count)
}

async fn propose(node: &Node, group: GroupId, request: EraseRequest) -> Result<Reply, Problem> {
    let proposal = Proposal::Plain(Request::Erase(Box::new(request)));
    Ok(node.proposer.submit_and_wait(group, proposal).await?)
}
