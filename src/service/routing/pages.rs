//! Scatter-gather reads. This module collects a partial result (a *part*) from the leader of every
//! shard and merges the parts, for example into one page of a list. Some data, such as events, is
//! stored per node rather than per shard. Such data is also read from nodes that lead no shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_wire::FRAME_BYTES_MAX;
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::routing::Access;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use prost::Message;

use super::erased::{AnyRequest, erase};
use super::forward::{self, Forwarded};
use super::leader::respond_in_background;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::node::router::{RetryDeadline, Route};
use crate::operation::{PartFuture, Respond};
use crate::problem::Problem;
use crate::scan::{PageBudget, Part, merge};

/// Encoding overhead per item in a page: a protobuf tag and length.
pub(crate) const ITEM_OVERHEAD_BYTES: usize = 8;

/// Retry delay suggested when a list could not be completed in time because slots were migrating.
const MIGRATION_RETRY: Duration = Duration::from_millis(250);

/// When per-node data is read, a node that leads no shard is skipped if its last status report is
/// older than this. The limit is long enough to tolerate one missed report, which leaves a gap of
/// three seconds.
const STATUS_AGE_MAX: Duration = Duration::from_secs(5);
/// When per-node data is read, a node that leads no shard is skipped if its clock lags by more than
/// this many microseconds. A time-ordered page ends at the time shown by the slowest clock, so a
/// lagging node would hold back the newer items of all other nodes.
const CLOCK_LAG_MAX_US: i64 = 1_000_000;

/// Encoding overhead per page: the envelope, the status and the cursor.
const PAGE_OVERHEAD_BYTES: usize = 512;

/// The bytes of a frame that are available for items.
pub(crate) fn page_bytes(node: &Node) -> usize {
    node.config.frame_bytes_max.min(FRAME_BYTES_MAX) - PAGE_OVERHEAD_BYTES
}

/// A request whose response is merged from the partial results of all shards.
pub(crate) trait ScatterGather: Request {
    /// An item of the result, or `()` if only the items' index positions matter.
    type Item: Message + Default + Send + 'static;

    /// Set if the items are stored per node rather than per shard. Nodes that lead no shard are
    /// then queried too, with an empty list of groups.
    const STORED_PER_NODE: bool = false;

    /// Reads the partial result for `groups`. May be slow, so it runs on the read pool.
    fn read(
        &self,
        node: &Node,
        session: &Session,
        groups: &[GroupId],
    ) -> Result<Part<Self::Item>, Problem>;

    /// Size limits of the merged response.
    fn page_budget(&self, node: &Node) -> PageBudget;
}

/// Reads the partial result for `groups` and records which slots it covers. If a shard gained or
/// lost slots during the read, its rows may be incomplete, so none of its slots count as covered.
fn read_part<R: ScatterGather>(
    node: &Node,
    session: &Session,
    request: &R,
    groups: &[GroupId],
) -> Result<Part<R::Item>, Problem> {
    let owners = node.proposer.slots();
    let owned = || groups.iter().map(|group| owners.owned(*group)).collect::<Result<Vec<_>, _>>();
    let before = owned()?;
    let mut part = request.read(node, session, groups)?;
    for (before, after) in before.into_iter().zip(owned()?) {
        if Arc::ptr_eq(&before, &after) {
            part.slots.add(&after);
        }
    }
    Ok(part)
}

fn incomplete_result() -> Problem {
    let text = "some slots are migrating between shards, so the result would not be complete; \
                retry shortly";
    Problem::overloaded(text.to_owned(), MIGRATION_RETRY)
}

/// Reads all shards locally. This node must lead all of them.
pub(crate) async fn read_all<R: ScatterGather>(
    node: &Arc<Node>,
    session: Arc<Session>,
    request: R,
) -> Result<Part<R::Item>, Problem> {
    let mut deadline = RetryDeadline::new();
    let mut slot_maps = node.proposer.slots().changes();
    loop {
        let request = request.clone();
        let groups = node.router.shards_with_slots();
        let read =
            move |node: &Node, session: &Session| read_part(node, session, &request, &groups);
        let part = node.read_page(session.clone(), read).await?;
        if part.slots.is_all() {
            return Ok(part);
        }
        if !deadline.wait_for(slot_maps.changed()).await {
            return Err(incomplete_result());
        }
    }
}

/// Reads this node's partial result and encodes its items for the node that merges the results.
pub(crate) fn read_encoded_part<R: ScatterGather>(
    node: &Arc<Node>,
    session: Arc<Session>,
    request: R,
    groups: Vec<GroupId>,
) -> PartFuture {
    let node = node.clone();
    Box::pin(async move {
        let part = node.read_page(session, move |node, session| {
            let Part { slots, items, resume_after } = read_part(node, session, &request, &groups)?;
            let items = items
                .into_iter()
                .map(|(position, item)| (position, item.encode_to_vec().into()))
                .collect();
            Ok(Part { slots, items, resume_after })
        });
        part.await
    })
}

/// Reads every shard from its leader and merges the results. If a shard is unavailable, fails with
/// an error that names it.
pub(crate) async fn gather<R: ScatterGather>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: &R,
) -> Result<Part<R::Item>, Problem> {
    let mut deadline = RetryDeadline::new();
    let mut slot_maps = node.proposer.slots().changes();
    let part = loop {
        let (mut parts, responded) =
            parts_from_leaders(node, session, erase(request.clone())).await?;
        if R::STORED_PER_NODE {
            parts.extend(
                parts_from_remaining_nodes(node, session, erase(request.clone()), responded)
                    .boxed()
                    .await?,
            );
        }
        let part = merge(parts, request.page_budget(node), |item| ITEM_OVERHEAD_BYTES + item.len());
        if part.slots.is_all() {
            break part;
        }
        if !deadline.wait_for(slot_maps.changed()).await {
            return Err(incomplete_result());
        }
    };
    let decode = |(position, item): (_, Bytes)| R::Item::decode(item).map(|item| (position, item));
    let items = part.items.into_iter().map(decode).collect::<Result<_, _>>();
    let items = items.map_err(|error| {
        Problem::new(Code::Failed, format!("cannot decode another node's partial result: {error}"))
    })?;
    Ok(Part { slots: part.slots, items, resume_after: part.resume_after })
}

/// A node ID, or `None` for this node.
type TargetNode = Option<u64>;
/// Partial results, and the nodes that returned them.
type GatheredParts = (Vec<Part<Bytes>>, BTreeSet<TargetNode>);

async fn part_from_node(
    node: Arc<Node>,
    session: Arc<Session>,
    request: AnyRequest,
    target: TargetNode,
    groups: Vec<GroupId>,
) -> Forwarded<Result<Part<Bytes>, Problem>> {
    let Some(node_id) = target else {
        let read =
            async { node.dispatcher()?.read_part(session, request.into_payload(), groups).await };
        return Forwarded::Response(read.await);
    };
    // Spawn the call, so that it is not cancelled if another part fails first. A peer closes a
    // connection on which many requests are cancelled.
    let part = async move { forward::fetch_part(&node, node_id, &session, request, &groups).await };
    tokio::spawn(part).await.unwrap_or_else(|error| Forwarded::Unknown(error.to_string()))
}

/// Reads the partial results of the nodes that are not in `responded`. If a node is overloaded, the
/// whole page fails, since the client can retry. A node that is down or cannot respond is skipped,
/// since it may not recover.
async fn parts_from_remaining_nodes(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: AnyRequest,
    responded: BTreeSet<TargetNode>,
) -> Result<Vec<Part<Bytes>>, Problem> {
    let mut peer_statuses = node.cluster.statuses();
    peer_statuses.retain(|_, status| {
        status.received_at.elapsed() <= STATUS_AGE_MAX && status.clock_ahead_us >= -CLOCK_LAG_MAX_US
    });
    let mut calls = Vec::new();
    for target in peer_statuses.into_keys().map(Some).chain([None]) {
        if !responded.contains(&target) {
            calls.push(part_from_node(
                node.clone(),
                session.clone(),
                request.clone_box(),
                target,
                Vec::new(),
            ));
        }
    }
    let mut parts = Vec::new();
    for response in join_all(calls).await {
        match response {
            Forwarded::Response(Ok(part)) => parts.push(part),
            Forwarded::Response(Err(overloaded)) if overloaded.code == Code::Overloaded => {
                return Err(overloaded);
            }
            _ => {}
        }
    }
    Ok(parts)
}

fn parts_from_leaders<'a>(
    node: &'a Arc<Node>,
    session: &'a Arc<Session>,
    request: AnyRequest,
) -> BoxFuture<'a, Result<GatheredParts, Problem>> {
    Box::pin(async move {
        if let Some(overloaded) = node.readers.overload_error() {
            // Fail early, so that other nodes do not read their parts for nothing.
            return Err(overloaded);
        }
        let mut deadline = RetryDeadline::new();
        let mut missing_groups: BTreeSet<GroupId> =
            node.router.shards_with_slots().into_iter().collect();
        let mut parts = Vec::new();
        let mut responded = BTreeSet::new();
        let mut failed_node = None;
        loop {
            let mut by_node: BTreeMap<TargetNode, Vec<GroupId>> = BTreeMap::new();
            for group in &missing_groups {
                match node.router.route(*group, failed_node) {
                    Route::Local if node.router.can_serve(*group, Access::Read).await => {
                        by_node.entry(None).or_default().push(*group);
                    }
                    Route::Remote(node_id) => {
                        by_node.entry(Some(node_id)).or_default().push(*group)
                    }
                    Route::Local | Route::NoLeader => {}
                }
            }
            failed_node = None;
            let calls = by_node.into_iter().map(|(node_id, groups)| {
                let response = part_from_node(
                    node.clone(),
                    session.clone(),
                    request.clone_box(),
                    node_id,
                    groups.clone(),
                );
                async move { (node_id, groups, response.await) }
            });
            let mut calls: FuturesUnordered<_> = calls.collect();
            while let Some((node_id, groups, response)) = calls.next().await {
                match response {
                    Forwarded::Response(part) => {
                        // One failed part makes the others useless.
                        parts.push(part?);
                        responded.insert(node_id);
                        missing_groups.retain(|group| !groups.contains(group));
                    }
                    Forwarded::NotLeader => {}
                    Forwarded::NotSent | Forwarded::Unknown(_) => failed_node = node_id,
                }
            }
            let Some(group) = missing_groups.first() else { return Ok((parts, responded)) };
            if !deadline.wait(&node.router, *group).await {
                let mut problem = node.router.not_leader(*group);
                problem.text =
                    format!("shard {group} is not responding, so the result would not be complete");
                return Err(problem);
            }
        }
    })
}

/// A partial result with one aggregate item, such as a sum, for all of `groups`. The merge treats
/// items with the same position as duplicates, so the position is derived from `groups` to make it
/// unique to this node.
pub(crate) fn aggregate_part<T>(groups: &[GroupId], item: T) -> Part<T> {
    let position = groups.iter().flat_map(|group| group.0.to_be_bytes()).collect();
    Part { items: vec![(position, item)], ..Part::default() }
}

/// Reads the items of all shards and responds with their aggregate, computed by `sum`. Works on a
/// single node and in a cluster.
pub(crate) async fn respond_with_aggregate<R: ScatterGather>(
    node: &Arc<Node>,
    session: Arc<Session>,
    request: R,
    respond: Respond<R>,
    sum: fn(&Node, Vec<R::Item>) -> R::Response,
) {
    let node_clone = node.clone();
    let work = async move {
        let part = match node_clone.router.is_single_node() {
            true => read_all(&node_clone, session, request).await?,
            false => gather(&node_clone, &session, &request).await?,
        };
        Ok(sum(&node_clone, part.items.into_iter().map(|(_, item)| item).collect()))
    };
    respond_in_background(node, respond, work).await;
}
