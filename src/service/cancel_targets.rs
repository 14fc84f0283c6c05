//! Makes a cancellation by key safe to repeat for a day.
//!
//! By the time of a repetition, the key may refer to newer work. So the first request with an
//! idempotency key stores which item it has found, and every later one cancels that item. The
//! PostgreSQL relay needs this if a failover makes its database forget that a row was sent.

use std::sync::Arc;

use boomerang_core::{IdempotencyHash, ItemId};
use boomerang_dispatch::propose::Proposal;
use boomerang_shard::{Idempotency, Reply, Request};
use boomerang_wire::peer::{RememberTargetRequest, RememberTargetResponse};
use bytes::Bytes;

use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;
use crate::routing::calls::call_leader;

const IDEMPOTENCY_TTL_MS: u64 = 24 * 3600 * 1000;

/// Returns the ID of the item that the first request with `idempotency_key` has found under
/// `reference`, or `None` if it found nothing. `found` is what this request has found.
pub async fn first_target(
    service: &Service,
    session: &Arc<Session>,
    idempotency_key: &str,
    reference: &str,
    found: Option<String>,
) -> Result<Option<String>, Problem> {
    let hash = IdempotencyHash::for_cancellation(session.caller.owner, idempotency_key, reference)?;
    let unused_id = ItemId::new(0, hash.slot(), 0).to_string();
    let item_id = found.unwrap_or_else(|| unused_id.clone());
    let request = RememberTargetRequest { hash: Bytes::copy_from_slice(&hash.0), item_id };
    let group = service.node.slots().group_of(hash.slot());
    let first = call_leader(&service.node, session, group, request).await?.item_id;
    Ok((first != unused_id).then_some(first))
}

/// Runs on the leader of the hash's slot.
pub(crate) async fn remember(
    service: &Service,
    session: &Session,
    request: RememberTargetRequest,
) -> Result<RememberTargetResponse, Problem> {
    let (Ok(hash), Ok(id)) = (request.hash[..].try_into(), request.item_id.parse()) else {
        return Err(Problem::malformed("the request to remember a target is malformed"));
    };
    let hash = IdempotencyHash(hash);
    let node = &service.node;
    let owner = session.caller.owner;
    service.quotas.check_grace(owner)?;
    let expires_ms = node.clock.now_ms() + IDEMPOTENCY_TTL_MS;
    let idempotency = Idempotency { hash, expires_ms, request_hash: None };
    let proposal = Proposal::Plain(Request::RememberTarget(owner, idempotency, id));
    match node.propose(session, node.slots().group_of(hash.slot()), proposal).await.await? {
        Reply::Target(first) => Ok(RememberTargetResponse { item_id: first.to_string() }),
        other => unreachable!("unexpected reply to a target: {other:?}"),
    }
}
