//! Scatter-gather reads. This module collects a partial result (a *part*) from the leader of every
//! shard and merges the parts, for example into one page of a list. Some data, such as events, is
//! stored per node rather than per shard. Such data is also read from nodes that lead no shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::Permit;
use boomerang_core::GroupId;
use boomerang_wire::FRAME_BYTES_MAX;
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::routing::Access;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use prost::Message;

use super::erased::erase;
use super::forward;
use super::forward::Forwarded;
use crate::auth::sessions::Session;
use crate::common::page_limit;
use crate::node::Node;
use crate::node::router::{RetryDeadline, Route};
use crate::node::threads::PAGE_WAIT_MAX;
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

/// The size limits of a page of a list. See [`page_limit`] for `limit`.
pub(crate) fn page_budget(node: &Node, limit: u32) -> PageBudget {
    PageBudget { items: page_limit(limit), bytes: page_bytes(node) }
}

impl PageBudget {
    /// Counts `item` against the budget, and returns whether it fits on a page that already has
    /// `count` items. The first item always fits.
    pub fn admit(&mut self, count: usize, item: &impl Message) -> bool {
        let bytes = ITEM_OVERHEAD_BYTES + item.encoded_len();
        let fits = count == 0 || count < self.items && bytes <= self.bytes;
        self.bytes = self.bytes.saturating_sub(bytes);
        fits
    }
}

/// Reads the partial result of a request `R` for some groups. May be slow, so it runs on a reader
/// thread. The items are `()` if only their index positions matter.
pub(crate) type ReadPart<R, T> = fn(&Node, &Session, &R, &[GroupId]) -> Result<Part<T>, Problem>;

/// Reads the partial result for `groups` and records which slots it covers. If a shard gained or
/// lost slots during the read, its rows may be incomplete, so none of its slots count as covered.
fn read_with_slots<R, T>(
    node: &Node,
    session: &Session,
    request: &R,
    groups: &[GroupId],
    read: ReadPart<R, T>,
) -> Result<Part<T>, Problem> {
    let owners = node.proposer.slots();
    let owned = || groups.iter().map(|group| owners.owned(*group)).collect::<Result<Vec<_>, _>>();
    let before = owned()?;
    let mut part = read(node, session, request, groups)?;
    for (before, after) in before.into_iter().zip(owned()?) {
        if Arc::ptr_eq(&before, &after) {
            part.slots.add(&after);
        }
    }
    Ok(part)
}

/// Reads every shard from its leader and merges the results within `budget`. If a shard is
/// unavailable, fails with an error that names it.
///
/// In a cluster, each leader reads its part with the function that [`crate::handlers`] lists under
/// `parts`, which must be `read`.
pub(crate) async fn collect<R: Request, T: Message + Default + 'static>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: &R,
    read: ReadPart<R, T>,
    budget: PageBudget,
) -> Result<Part<T>, Problem> {
    let mut deadline = RetryDeadline::new();
    let mut slot_maps = node.proposer.slots().changes();
    loop {
        let request = request.clone();
        let part = if node.router.serves_all() {
            let groups = node.router.shards_with_slots();
            let read = move |node: &Node, session: &Session| {
                read_with_slots(node, session, &request, &groups, read)
            };
            node.read_page(session.clone(), read).await?
        } else {
            gather(node, session, erase(request), budget).boxed().await?.try_map(|item| {
                T::decode(item).map_err(|error| {
                    let text = format!("cannot decode another node's partial result: {error}");
                    Problem::new(Code::Failed, text)
                })
            })?
        };
        if part.slots.is_all() {
            return Ok(part);
        }
        if !deadline.wait_for(slot_maps.changed()).await {
            let text = "some slots are migrating between shards, so the result would not be \
                        complete; retry shortly";
            return Err(Problem::overloaded(text, MIGRATION_RETRY));
        }
    }
}

/// Reads this node's partial result and encodes its items for the node that merges the results.
pub(crate) fn read_encoded_part<R, T: Message>(
    node: &Node,
    session: &Session,
    request: &R,
    groups: &[GroupId],
    read: ReadPart<R, T>,
) -> Result<Part<Bytes>, Problem> {
    read_with_slots(node, session, request, groups, read)?
        .try_map(|item| Ok(item.encode_to_vec().into()))
}

/// Reads this node's partial result for an authorized request, on a reader thread.
pub(crate) async fn read_local_part(
    node: &Arc<Node>,
    session: Arc<Session>,
    request: Box<Payload>,
    groups: Vec<GroupId>,
) -> Result<Part<Bytes>, Problem> {
    let read = move |node: &Node, session: &Session| {
        node.executor()?.read_part(session, &request, &groups)
    };
    node.read_page(session, read).await
}

/// Waits until a request may read from all nodes. The parts that have arrived stay in memory until
/// the slowest node has responded. This also limits the reads that the other nodes do at once.
pub(crate) async fn gather_permit(node: &Node, session: &Session) -> Result<Permit, Problem> {
    let calls = &node.budgets.peer_calls;
    let amount = calls.at_most_unlent(page_bytes(node));
    Ok(calls.acquire_within(session.caller.holder(), amount, PAGE_WAIT_MAX).await?)
}

async fn gather(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: Box<Payload>,
    budget: PageBudget,
) -> Result<Part<Bytes>, Problem> {
    let _permit = gather_permit(node, session).await?;
    let (mut parts, responded) = parts_from_leaders(node, session, &request).await?;
    // Events are stored per node, so nodes that lead no shard are queried too, with no groups.
    if matches!(*request, Payload::ListEventsRequest(_)) {
        parts.extend(parts_from_remaining_nodes(node, session, &request, responded).await?);
    }
    Ok(merge(parts, budget, |item| ITEM_OVERHEAD_BYTES + item.len()))
}

/// A node ID, or `None` for this node.
type TargetNode = Option<u64>;
/// Partial results, and the nodes that returned them.
type GatheredParts = (Vec<Part<Bytes>>, BTreeSet<TargetNode>);

async fn part_from_node(
    node: Arc<Node>,
    session: Arc<Session>,
    request: Box<Payload>,
    target: TargetNode,
    groups: Vec<GroupId>,
) -> Forwarded<Result<Part<Bytes>, Problem>> {
    let Some(node_id) = target else {
        return Forwarded::Response(read_local_part(&node, session, request, groups).await);
    };
    // Spawn the call, so that it is not cancelled if another part fails first. A peer closes a
    // connection on which many requests are cancelled.
    let part =
        async move { forward::fetch_part(&node, node_id, &session, &request, &groups).await };
    tokio::spawn(part).await.unwrap_or_else(|error| Forwarded::Unknown(error.to_string()))
}

/// Reads the partial results of the nodes that are not in `responded`. If a node is overloaded, the
/// whole page fails, since the client can retry. A node that is down or cannot respond is skipped,
/// since it may not recover.
async fn parts_from_remaining_nodes(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: &Payload,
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
                Box::new(request.clone()),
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
    request: &'a Payload,
) -> BoxFuture<'a, Result<GatheredParts, Problem>> {
    Box::pin(async move {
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
                    Box::new(request.clone()),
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
                if node.cluster.stopped_at(*group).is_none() {
                    problem.text = format!(
                        "shard {group} is not responding, so the result would not be complete"
                    );
                }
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
