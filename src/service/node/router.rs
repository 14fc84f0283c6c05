//! This node's view of which node leads each shard, and how that view is reported to clients.
//!
//! Every request belongs to one or more shards, and only a shard's leader may serve it, because a
//! follower may lag behind. This module locates the leader, or waits for one to be elected.
//! [`crate::routing::forward`] sends requests to the leader, and [`crate::routing::batches`] and
//! [`crate::routing::pages`] split requests that span several shards. In a single-node cluster, the
//! node leads every shard, so requests skip routing.
//!
//! Serving a write requires a valid leader lease. Losing leadership after that check is safe: the
//! proposer checks the lease again, and an entry is appended only in the term in which it was
//! created.
//!
//! Serving a read requires the lease too. In addition, this node must have applied everything that
//! earlier leaders acknowledged. A ReadIndex check confirms this once per term, and the result is
//! cached.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use boomerang_base::random;
use boomerang_cluster::{Cluster, LeaderHint};
use boomerang_core::locks::RwLock;
use boomerang_core::{GroupId, JitteredBackoff, SHARDS_MAX, SlotRange};
use boomerang_dispatch::propose::ShardRotation;
use boomerang_dispatch::propose::slots::{SlotOwners, all_shards};
use boomerang_faults::Fault;
use boomerang_wire::proto;
use boomerang_wire::routing::Access;
use openraft::ReadPolicy;
use openraft::rt::WatchReceiver as _;
use rand::RngExt;
use serde::Serialize;
use tokio::time::Instant;

use crate::problem::Problem;

/// How long a request waits for a leader if its client does not follow redirects. A failover takes
/// about a second.
const TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// Time limit for a new leader to apply the rest of its Raft log, which normally takes
/// milliseconds.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);
/// Lifetime of the cached list of shards that this node leads. A not-leader rejection invalidates
/// the cache immediately.
const LED_SHARDS_TTL: Duration = Duration::from_millis(50);
/// Retry delay suggested to clients while a shard has no leader: about half the duration of an
/// election.
const RETRY_AFTER_MS: u64 = 500;
/// Retry delay suggested while an operator must act. Too long for clients to wait by themselves.
pub(crate) const OPERATOR_RETRY: Duration = Duration::from_secs(5);

/// Where to send a request for a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    Local,
    Remote(u64),
    NoLeader,
}

pub struct Router {
    cluster: Cluster,
    slots: Arc<SlotOwners>,
    /// For each group, the last term in which this node was ready to serve reads. A leader is ready
    /// once it has confirmed that it has applied all writes acknowledged in earlier terms.
    readable_term: Vec<AtomicU64>,
    led_cache: RwLock<LedShardsCache>,
    rotation: ShardRotation,
}

/// The shards that this node leads, cached until `until`.
struct LedShardsCache {
    until: Instant,
    groups: Arc<[GroupId]>,
}

impl Router {
    pub fn new(cluster: Cluster, slots: Arc<SlotOwners>) -> Self {
        Self {
            cluster,
            slots,
            readable_term: (0..=SHARDS_MAX).map(|_| AtomicU64::new(0)).collect(),
            led_cache: RwLock::new(LedShardsCache { until: Instant::now(), groups: Arc::new([]) }),
            rotation: ShardRotation::starting_at(random::new_rng().random()),
        }
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub fn is_single_node(&self) -> bool {
        self.cluster.is_alone()
    }

    /// Whether this node can serve every shard, so that requests need no routing.
    pub(crate) fn serves_all(&self) -> bool {
        self.is_single_node() && !self.cluster.groups().has_stopped_replica()
    }

    pub fn all_shards(&self) -> impl Iterator<Item = GroupId> + use<> {
        all_shards(&self.slots.slot_map())
    }

    /// The shards that own slots, and so may contain data.
    pub(crate) fn shards_with_slots(&self) -> Vec<GroupId> {
        self.slots.slot_map().owners.clone()
    }

    /// Whether this node has a replica of the group, and so observes its applied entries.
    pub(crate) fn has_replica(&self, group: GroupId) -> bool {
        self.cluster.groups().get(group).is_some()
    }

    /// The current term, if this node leads the group.
    pub(crate) fn leads(&self, group: GroupId) -> Option<u64> {
        self.cluster.groups().get(group)?.leads(Duration::ZERO)
    }

    /// Whether this node can serve the group right now, without waiting. For a read, this is false
    /// in each new term until [`Self::can_serve`] has confirmed that this node has caught up.
    pub fn may_serve(&self, group: GroupId, access: Access) -> bool {
        if access == Access::Read
            && Fault::StaleReads.is_on()
            && self.cluster.groups().get(group).is_some()
        {
            return true;
        }
        let Some(term) = self.leads(group) else { return false };
        access == Access::Write
            || self.readable_term[usize::from(group.0)].load(Ordering::Acquire) == term
    }

    /// Like [`Self::may_serve`], but may wait. For a read, it runs the ReadIndex check if this node
    /// has not passed that check in the current term.
    pub async fn can_serve(&self, group: GroupId, access: Access) -> bool {
        if access == Access::Write || self.may_serve(group, access) {
            return self.leads(group).is_some();
        }
        let Some(replica) = self.cluster.groups().get(group) else { return false };
        let Some(term) = replica.leads(Duration::ZERO) else { return false };
        let caught_up = replica.raft.ensure_linearizable(ReadPolicy::ReadIndex);
        let time_limit = replica.failover.extend(READ_INDEX_TIMEOUT);
        let caught_up = tokio::time::timeout(time_limit, caught_up).await;
        // The result is valid only if the term did not change during the check.
        let confirmed =
            matches!(caught_up, Ok(Ok(_))) && replica.leads(Duration::ZERO) == Some(term);
        if confirmed {
            self.readable_term[usize::from(group.0)].store(term, Ordering::Release);
        }
        confirmed
    }

    /// Chooses where to send a request for `group`. `failed_node` is a node that the previous try
    /// could not reach.
    pub(crate) fn route(&self, group: GroupId, failed_node: Option<u64>) -> Route {
        let local_id = self.cluster.node_id();
        let leader_id = self.cluster.leader(group).map(|leader| leader.node_id);
        let has_replica = self.cluster.groups().get(group).is_some();
        match leader_id {
            Some(node_id) if node_id == local_id => Route::Local,
            Some(node_id) if has_replica || Some(node_id) != failed_node => Route::Remote(node_id),
            _ if has_replica => Route::NoLeader,
            // This node has no replica and knows no reachable leader, so try a node that has a
            // replica.
            _ => {
                self.random_replica_node(group, failed_node).map_or(Route::NoLeader, Route::Remote)
            }
        }
    }

    /// For consecutive ranges of slots: the HTTP address of their leader, and their number.
    pub fn slot_leaders(&self) -> Vec<(Option<String>, u16)> {
        let slots = self.slots.slot_map();
        let ranges = slots.slots.ranges_with_len();
        self.with_addresses(ranges.map(|(range, count)| (GroupId::of_shard(range.shard), count)))
    }

    /// Replaces each group with the HTTP address of its leader, if that is known.
    pub(crate) fn with_addresses(
        &self,
        groups: impl Iterator<Item = (GroupId, u16)>,
    ) -> Vec<(Option<String>, u16)> {
        let nodes = self.cluster.nodes();
        let address = |group| {
            let leader = self.cluster.leader(group)?;
            let node = nodes.iter().find(|node| node.node_id == leader.node_id)?;
            (!node.http.is_empty()).then(|| node.http.clone())
        };
        groups.map(|(group, count)| (address(group), count)).collect()
    }

    /// A random node that hosts a replica of `group`, according to the placement table. Never
    /// returns this node or `failed_node`.
    fn random_replica_node(&self, group: GroupId, failed_node: Option<u64>) -> Option<u64> {
        let table = self.cluster.table();
        let local_id = self.cluster.node_id();
        let replica_nodes = table.get(&group)?.replicas.iter().map(|replica| replica.node_id);
        let candidates: Vec<u64> = replica_nodes
            .filter(|node_id| *node_id != local_id && Some(*node_id) != failed_node)
            .collect();
        (!candidates.is_empty())
            .then(|| candidates[random::new_rng().random_range(0..candidates.len())])
    }

    fn led_shards(&self) -> Arc<[GroupId]> {
        let now = Instant::now();
        {
            let cache = self.led_cache.read();
            if now < cache.until {
                return cache.groups.clone();
            }
        }
        let groups: Arc<[GroupId]> = self
            .shards_with_slots()
            .into_iter()
            .filter(|group| self.leads(*group).is_some())
            .collect();
        *self.led_cache.write() =
            LedShardsCache { until: now + LED_SHARDS_TTL, groups: groups.clone() };
        groups
    }

    /// Invalidates the cached list of shards that this node leads. Call it when the list turns out
    /// to be stale.
    pub(crate) fn refresh_leaders(&self) {
        self.led_cache.write().until = Instant::now();
    }

    pub(crate) fn leads_any(&self) -> bool {
        !self.led_shards().is_empty()
    }

    /// Picks a shard for `tasks` new tasks, round-robin among those that this node leads.
    pub(crate) fn next_local_shard(&self, tasks: usize) -> Option<GroupId> {
        let shards = self.led_shards();
        let counter = self.rotation.take(tasks);
        (!shards.is_empty()).then(|| {
            shards[usize::try_from(counter % shards.len() as u64).expect("the index fits in usize")]
        })
    }

    /// Waits until the Raft metrics of `group` change, or for about `max_wait`.
    async fn wait_for_change(&self, group: GroupId, max_wait: Duration) {
        // The metrics of a busy group change constantly, so always sleep briefly to keep the caller
        // from spinning.
        tokio::time::sleep(BACKOFF_MIN / 2).await;
        let Some(replica) = self.cluster.groups().get(group) else {
            return tokio::time::sleep(max_wait).await;
        };
        let mut metrics = replica.raft.metrics();
        tokio::select! {
            _ = metrics.changed() => {}
            () = tokio::time::sleep(max_wait) => {}
        }
    }

    /// Fails if this node is [isolated](boomerang_raft::Groups::isolated). Anything that waits or
    /// retries for a client must then stop, so that the client can try another node.
    pub fn check_quorum(&self) -> Result<(), Problem> {
        if !*self.cluster.groups().isolated().borrow() {
            return Ok(());
        }
        let detail = proto::Detail { retry_after_ms: RETRY_AFTER_MS, ..Default::default() };
        Err(Problem::not_leader(cut_off_text("any shard"), detail))
    }

    /// Builds a `NOT_LEADER` error, with the leader's address if it is known. For a stopped shard,
    /// it builds an error that clients do not retry at once.
    pub(crate) fn not_leader(&self, group: GroupId) -> Problem {
        if let Some(index) = self.cluster.stopped_at(group) {
            let text = format!(
                "shard {group} has stopped at log entry {index}; the request \
                 was not executed. An administrator must follow the runbook 'Stopped shard'"
            );
            return Problem::overloaded(text, OPERATOR_RETRY);
        }
        let is_cut_off = self.cluster.is_cut_off(group);
        let leader = self.cluster.leader(group);
        let leader =
            leader.filter(|leader| !is_cut_off && leader.node_id != self.cluster.node_id());
        let address =
            leader.and_then(|leader| self.cluster.node(leader.node_id)).map(|node| node.tcp);
        // The address is empty until the leader has announced it.
        let address = address.filter(|address| !address.is_empty());
        let text = match (&leader, &address) {
            (Some(leader), Some(address)) => {
                format!(
                    "this node does not lead shard {group}; the leader is node {} at {address}",
                    leader.node_id
                )
            }
            _ if is_cut_off => cut_off_text(&format!("shard {group}")),
            _ => format!("shard {group} has no known leader; the request was not executed"),
        };
        let is_leader_known = address.is_some();
        let detail = proto::Detail {
            leader_address: address.unwrap_or_default(),
            shard: group.shard().map_or(0, |shard| u32::from(shard.0)),
            term: leader.filter(|_| is_leader_known).map_or(0, |leader| leader.term),
            retry_after_ms: if is_leader_known { 0 } else { RETRY_AFTER_MS },
            ..Default::default()
        };
        Problem::not_leader(text, detail)
    }

    /// Builds the response to a shard map request.
    pub(crate) fn shard_map(&self) -> proto::GetShardMapResponse {
        let slot_map = self.slots.slot_map();
        let leader = |group| {
            let leader = self.cluster.leader(group).unwrap_or(LeaderHint { node_id: 0, term: 0 });
            proto::ShardLeader { node_id: leader.node_id, term: leader.term }
        };
        let range = |range: &SlotRange| proto::SlotRange {
            first: range.first.0.into(),
            shard: range.shard.0.into(),
        };
        let nodes = self.cluster.nodes().into_iter().filter(|node| !node.tcp.is_empty());
        proto::GetShardMapResponse {
            shards: all_shards(&slot_map).map(leader).collect(),
            cluster: Some(leader(GroupId::SYSTEM)),
            nodes: nodes
                .map(|node| proto::NodeAddress { node_id: node.node_id, address: node.tcp })
                .collect(),
            slots: slot_map.slots.ranges().iter().map(range).collect(),
            epoch: slot_map.epoch,
            ..Default::default()
        }
    }

    /// The shard map in human-readable form, for serialization as JSON.
    pub fn map_view(&self) -> ShardMapView {
        let nodes = self.cluster.nodes().into_iter();
        ShardMapView {
            shards: self.all_shards().map(|group| self.leader_view(group)).collect(),
            cluster: self.leader_view(GroupId::SYSTEM),
            nodes: nodes
                .map(|node| NodeView { node: node.node_id, tcp: node.tcp, http: node.http })
                .collect(),
        }
    }

    pub fn leader_view(&self, group: GroupId) -> LeaderView {
        let leader = self.cluster.leader(group);
        let node = leader.and_then(|leader| self.cluster.node(leader.node_id));
        LeaderView {
            shard: group.shard().map(|shard| shard.0),
            node: leader.map(|leader| leader.node_id),
            term: leader.map(|leader| leader.term),
            tcp: node.as_ref().map(|node| node.tcp.clone()).filter(|address| !address.is_empty()),
            http: node.map(|node| node.http).filter(|address| !address.is_empty()),
        }
    }
}

/// A shard's leader, as returned by `/v1/shards`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LeaderView {
    /// `None` for the system shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<u16>,
    pub node: Option<u64>,
    pub term: Option<u64>,
    pub tcp: Option<String>,
    pub http: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeView {
    pub node: u64,
    pub tcp: String,
    pub http: String,
}

/// The response body of `/v1/shards`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ShardMapView {
    pub shards: Vec<LeaderView>,
    pub cluster: LeaderView,
    pub nodes: Vec<NodeView>,
}

/// A deadline for retries, with jittered exponential backoff between them.
pub(crate) struct RetryDeadline {
    deadline: Instant,
    backoff: JitteredBackoff,
}

impl RetryDeadline {
    pub fn new() -> Self {
        Self {
            deadline: Instant::now() + TIMEOUT,
            backoff: JitteredBackoff::new(BACKOFF_MIN, BACKOFF_MAX),
        }
    }

    /// Waits until `event` completes or the next backoff delay ends. Returns false if the deadline
    /// had already passed before the wait.
    pub async fn wait_for(&mut self, event: impl Future) -> bool {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        let delay = self.backoff.next(random::new_rng().random()).min(remaining);
        let _ = tokio::time::timeout(delay, event).await;
        !remaining.is_zero()
    }

    /// Waits until the Raft state of `group` changes or the next backoff delay ends. Returns false
    /// without waiting if the deadline has passed, if this node is cut off from the group, or if
    /// the group has stopped.
    pub async fn wait(&mut self, router: &Router, group: GroupId) -> bool {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        let cluster = &router.cluster;
        if remaining.is_zero() || cluster.is_cut_off(group) || cluster.stopped_at(group).is_some() {
            return false;
        }
        router
            .wait_for_change(group, self.backoff.next(random::new_rng().random()).min(remaining))
            .await;
        true
    }
}

fn cut_off_text(shard: &str) -> String {
    format!(
        "this node cannot reach a quorum of {shard}; the request was not executed, so try another \
         node"
    )
}
