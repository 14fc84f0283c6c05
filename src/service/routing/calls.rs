//! The calls that a handler makes to a shard's leader, and the budgets that they are charged to.

use std::sync::Arc;

use boomerang_base::budget::{Budget, Budgets};
use boomerang_core::{GroupId, Slot};
use boomerang_dispatch::propose::ProposeError;
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::routing::Access;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::erased::{Forwardable, erase, typed};
use super::forward::CALL_WAIT_MAX;
use super::leader::{CALL_BYTES, route_to_leader};
use crate::auth::sessions::Session;
use crate::node::{Node, SLOT_MIGRATING_RETRY};
use crate::problem::Problem;

/// Maximum number of calls that wait on other nodes. Together with the calls that the
/// `background_requests` and `peer_calls` budgets allow, they must stay within the stream limit of
/// one connection between nodes.
const WAITING_CALLS_MAX: usize = 6_144;

/// What a call to a shard's leader waits for there.
#[derive(Clone, Copy)]
pub(crate) enum CallKind {
    Immediate,
    /// Waits for a job or workflow run to change or end.
    Wait,
    /// Waits for a job in a partition. Fails at once without a permit: the caller can poll.
    Peek,
}

/// What a call that waits on another node costs in the `long_polls` budget.
pub(crate) fn waiting_call_bytes(long_polls: &Budget) -> usize {
    CALL_BYTES.max(long_polls.capacity() / WAITING_CALLS_MAX)
}

/// Executes a request on the shard's leader.
///
/// If the leader is another node, the request is charged to the budget for its `kind`. A
/// request to another node runs to completion even if this future is dropped, because that node
/// would close the connection if many requests were cancelled.
pub(crate) fn call_leader_with<'a, R: Forwardable>(
    node: &'a Arc<Node>,
    session: &'a Arc<Session>,
    group: GroupId,
    request: R,
    kind: CallKind,
) -> BoxFuture<'a, Result<R::Response, Problem>> {
    Box::pin(async move {
        if node.router.may_serve(group, Access::Read) {
            match request.clone().execute(node, session).await {
                Err(problem) if problem.is_not_leader() => {}
                response => return response,
            }
        }
        let holder = session.caller.holder();
        let Budgets { peer_calls, long_polls, .. } = &*node.budgets;
        let permit = match kind {
            CallKind::Immediate => {
                peer_calls.acquire_within(holder, CALL_BYTES, CALL_WAIT_MAX).await
            }
            CallKind::Wait => {
                long_polls
                    .acquire_within(holder, waiting_call_bytes(long_polls), CALL_WAIT_MAX)
                    .await
            }
            CallKind::Peek => long_polls.try_acquire(holder, waiting_call_bytes(long_polls)),
        }?;
        let node = node.clone();
        let session = session.clone();
        let forward_request = async move {
            let _permit = permit;
            route_to_leader(&node, &session, request, group, Access::Read).await
        };
        tokio::spawn(forward_request.boxed())
            .await
            .unwrap_or_else(|_| Err(ProposeError::Stopping.into()))
    })
}

/// Like [`call_leader_with`], for a request that does not long-poll.
pub(crate) fn call_leader<'a, R: Forwardable>(
    node: &'a Arc<Node>,
    session: &'a Arc<Session>,
    group: GroupId,
    request: R,
) -> BoxFuture<'a, Result<R::Response, Problem>> {
    call_leader_with(node, session, group, request, CallKind::Immediate)
}

/// Like [`call_leader_with`], for a read that waits on the leader for up to `wait_ms`.
pub(crate) async fn read_from_leader<O: Request>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    group: GroupId,
    request: O,
    wait_ms: u64,
) -> Result<O::Response, Problem> {
    let kind = if wait_ms > 0 { CallKind::Wait } else { CallKind::Immediate };
    typed::<O>(call_leader_with(node, session, group, erase(request), kind).await)
}

/// Like [`read_from_leader`]. If a read that waits is rejected for a moment, as it is when its slot
/// changes shards, this pauses and returns `None`: the caller repeats it with the time that is left.
pub(crate) async fn wait_on_leader<O: Request>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    slot: Slot,
    request: O,
    wait_ms: u64,
) -> Result<Option<O::Response>, Problem> {
    let group = node.slots().group_of(slot);
    let problem = match read_from_leader(node, session, group, request, wait_ms).await {
        Ok(response) => return Ok(Some(response)),
        Err(problem) => problem,
    };
    let retry_after = problem.detail.as_ref().map_or(0, |detail| detail.retry_after_ms);
    let is_brief = (1..=SLOT_MIGRATING_RETRY.as_millis()).contains(&retry_after.into());
    if wait_ms == 0 || problem.code != Code::Overloaded || !is_brief {
        return Err(problem);
    }
    tokio::time::sleep(SLOT_MIGRATING_RETRY).await;
    Ok(None)
}
