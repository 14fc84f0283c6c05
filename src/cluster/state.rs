//! This node's view of the cluster: peer addresses, the placement table and shard leaders.
//!
//! Every component that needs to find another node shares this handle. The information may be
//! stale. Stale information is detected on use: for example, a node that is no longer the leader
//! rejects the request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::opaque::Opaque;
use boomerang_core::GroupId;
use boomerang_core::locks::RwLock;
use boomerang_dispatch::LeaderState;
use boomerang_raft::identity::{ClusterId, PeerChannel};
use boomerang_raft::link::LinkFault;
use boomerang_raft::{Groups, PeerNetwork, ReplicaId};
use boomerang_schema::sealing::Keyring;
use boomerang_wire::peer::{BudgetShortage, NamespaceRates};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::comparisons::Comparisons;
use crate::error::RequestError;
use crate::lineage::Lineage;
use crate::peer_log::PeerLog;
use crate::removed_stores::RemovedStores;
use crate::stall::{NodeProgress, STALL_TIMEOUT};
use crate::status::{
    DiskCleanup, NodeProblem, PeerStatus, STATUS_AGE_MAX, StatusError, find_group, is_blocked_for,
    is_running_member,
};
use crate::{NodeInfo, PlacementTable};

/// A node that has this node's address polls it at least this often, even if another of its peers
/// does not respond.
const POLL_GAP_MAX: Duration = Duration::from_secs(2);
/// How long a status request from a member of a bootstrapped cluster is remembered.
const MEMBER_POLL_RETENTION: Duration = Duration::from_secs(10);
/// A node whose clock differs from ours by more than this is not given leadership, because its skew
/// is close to the limit at which [`clock_guard`](crate::clock_guard) would stop it from leading.
const CLOCK_SKEW_US_MAX: u64 = 400_000;

pub(crate) type MemberId = (GroupId, ReplicaId);

/// The last known leader of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderHint {
    pub node_id: u64,
    pub term: u64,
}

/// The identity this node reports to its peers during bootstrap. See [`crate::fixed`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BootstrapInfo {
    pub dir_id: String,
    /// The data directory ID of each node that bootstrapped the cluster. Empty before bootstrap.
    pub initial_dir_ids: BTreeMap<u64, String>,
}

/// This node's shared view of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<Opaque<ClusterInner>>,
}

struct ClusterInner {
    groups: Groups,
    network: PeerNetwork,
    leader_state: Arc<LeaderState>,
    lineage: Lineage,
    removed_stores: RemovedStores,
    comparisons: Comparisons,
    peer_log: PeerLog,
    /// The stuck members of the groups that this node leads.
    stuck: RwLock<BTreeSet<MemberId>>,
    /// The peers whose latest status request failed, and why.
    status_errors: RwLock<BTreeMap<u64, StatusError>>,
    created_at: Instant,
    /// The member of a bootstrapped cluster that last requested this node's status, and when.
    member_poll: RwLock<Option<(u64, Instant)>>,
    nodes: RwLock<BTreeMap<u64, NodeInfo>>,
    table: watch::Sender<Arc<PlacementTable>>,
    /// Leaders reported by other nodes. Used for groups that this node does not host, and for
    /// those whose leader does not reach this node's replica.
    leader_hints: RwLock<BTreeMap<GroupId, LeaderHint>>,
    statuses: RwLock<BTreeMap<u64, PeerStatus>>,
    /// Incremented for every status received.
    status_updates: watch::Sender<u64>,
    poll_trigger: Notify,
    bootstrap_info: RwLock<BootstrapInfo>,
    keyring: OnceLock<Arc<Keyring>>,
    durable_data_key: AtomicU32,
    disk_cleanup: RwLock<DiskCleanup>,
    destinations_relayed: AtomicU32,
    budget_shortages: RwLock<Vec<BudgetShortage>>,
    namespace_rates: RwLock<Vec<NamespaceRates>>,
    stopping: AtomicBool,
    /// Whether startup has finished and the node serves clients.
    started: AtomicBool,
    avoids_leadership: AtomicBool,
    progress: watch::Sender<NodeProgress>,
    migration_report: RwLock<MigrationReport>,
}

/// What the coordinator of a slot migration tells the operator.
#[derive(Debug, Clone, Default)]
pub struct MigrationReport {
    pub rows_copied: u64,
    /// Why the migration does not end. Empty if nothing is wrong.
    pub problem: String,
}

impl Cluster {
    pub fn new(
        groups: Groups,
        network: PeerNetwork,
        leader_state: Arc<LeaderState>,
        lineage: Lineage,
    ) -> Self {
        let inner = ClusterInner {
            groups,
            network,
            leader_state,
            lineage,
            removed_stores: RemovedStores::default(),
            comparisons: Comparisons::default(),
            peer_log: PeerLog::default(),
            stuck: RwLock::default(),
            status_errors: RwLock::default(),
            created_at: Instant::now(),
            member_poll: RwLock::default(),
            nodes: RwLock::default(),
            table: watch::Sender::new(Arc::default()),
            leader_hints: RwLock::default(),
            statuses: RwLock::default(),
            status_updates: watch::Sender::new(0),
            poll_trigger: Notify::new(),
            bootstrap_info: RwLock::default(),
            keyring: OnceLock::new(),
            durable_data_key: AtomicU32::new(0),
            disk_cleanup: RwLock::default(),
            destinations_relayed: AtomicU32::new(0),
            budget_shortages: RwLock::default(),
            namespace_rates: RwLock::default(),
            stopping: AtomicBool::new(false),
            started: AtomicBool::new(false),
            avoids_leadership: AtomicBool::new(false),
            progress: watch::Sender::new(NodeProgress::default()),
            migration_report: RwLock::default(),
        };
        Self { inner: Arc::new(Opaque::new(inner)) }
    }

    pub fn groups(&self) -> &Groups {
        &self.inner.groups
    }

    /// Empty unless this node coordinates a migration.
    pub fn migration_report(&self) -> &RwLock<MigrationReport> {
        &self.inner.migration_report
    }

    pub fn disk_cleanup(&self) -> &RwLock<DiskCleanup> {
        &self.inner.disk_cleanup
    }

    pub fn network(&self) -> &PeerNetwork {
        &self.inner.network
    }

    /// The connection for requests other than Raft messages.
    pub(crate) fn requests_to(&self, node_id: u64) -> Result<PeerChannel, RequestError> {
        self.inner.network.requests_to(node_id).map_err(RequestError::Failed)
    }

    pub fn leader_state(&self) -> &LeaderState {
        &self.inner.leader_state
    }

    pub fn lineage(&self) -> &Lineage {
        &self.inner.lineage
    }

    pub(crate) fn removed_stores(&self) -> &RemovedStores {
        &self.inner.removed_stores
    }

    pub fn comparisons(&self) -> &Comparisons {
        &self.inner.comparisons
    }

    pub(crate) fn is_stuck(&self, member: MemberId) -> bool {
        self.inner.stuck.read().contains(&member)
    }

    pub(crate) fn set_stuck(&self, members: BTreeSet<MemberId>) {
        *self.inner.stuck.write() = members;
    }

    /// The cluster ID. `None` until this node has joined a cluster.
    pub fn id(&self) -> Option<ClusterId> {
        self.inner.network.identity().cluster_id()
    }

    pub(crate) fn record_status_error(&self, node_id: u64, error: StatusError) {
        self.inner.network.callers().stop_awaiting(node_id);
        self.inner.network.watch(node_id);
        self.inner.status_errors.write().insert(node_id, error);
    }

    /// The reasons given by the peers that belong to another cluster.
    pub(crate) fn foreign_peers(&self) -> Vec<String> {
        let errors = self.inner.status_errors.read();
        let foreign = errors.values().filter(|error| matches!(error, StatusError::OtherCluster(_)));
        foreign.map(ToString::to_string).collect()
    }

    /// Whether a peer hears from another process that has this node's ID.
    pub(crate) fn is_node_id_in_use(&self) -> bool {
        self.inner.status_errors.read().values().any(|error| *error == StatusError::NodeIdInUse)
    }

    /// Whether any node with this cluster ID responds to this process.
    pub(crate) fn has_member(&self, id: ClusterId) -> bool {
        self.recent_statuses().values().any(|peer| peer.status.cluster_id == Some(id.0))
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.inner.created_at.elapsed()
    }

    /// Whether a running member of this node's cluster responds to this process.
    pub(crate) fn is_accepted(&self) -> bool {
        self.recent_statuses().values().any(|peer| is_running_member(&peer.status, self.id()))
    }

    pub(crate) fn record_member_poll(&self, node_id: u64) {
        *self.inner.member_poll.write() = Some((node_id, Instant::now()));
    }

    /// The member that has polled this node recently, or 0 if none has. `None` while it is too
    /// early to tell. See [`boomerang_wire::peer::NodeStatus::polled_by_member`].
    pub(crate) fn polled_by_member(&self) -> Option<u64> {
        let member_poll = *self.inner.member_poll.read();
        match member_poll {
            Some((node_id, at)) if at.elapsed() < MEMBER_POLL_RETENTION => Some(node_id),
            _ => (self.uptime() >= POLL_GAP_MAX).then_some(0),
        }
    }

    /// This node's ID.
    pub fn node_id(&self) -> u64 {
        self.inner.groups.node_id()
    }

    pub fn node(&self, node_id: u64) -> Option<NodeInfo> {
        self.inner.nodes.read().get(&node_id).cloned()
    }

    /// Whether no other node is known. Called on every request.
    pub fn is_alone(&self) -> bool {
        self.inner.nodes.read().len() <= 1
    }

    pub fn node_count(&self) -> u32 {
        u32::try_from(self.inner.nodes.read().len()).unwrap_or(u32::MAX)
    }

    /// The hosts of all nodes, including this one, that have a TCP, HTTP or peer listener on
    /// `port`.
    pub fn hosts_on_port(&self, port: u16) -> Vec<String> {
        let nodes = self.inner.nodes.read();
        let addresses = nodes.values().flat_map(|node| [&node.tcp, &node.http, &node.peer]);
        let hosts = addresses.filter_map(|address| {
            let (host, address_port) = address.rsplit_once(':')?;
            (address_port.parse() == Ok(port)).then(|| host.to_owned())
        });
        hosts.collect()
    }

    pub fn nodes(&self) -> Vec<NodeInfo> {
        self.inner.nodes.read().values().cloned().collect()
    }

    /// The IDs of all other nodes.
    pub(crate) fn peer_ids(&self) -> BTreeSet<u64> {
        self.inner.nodes.read().keys().copied().filter(|node| *node != self.node_id()).collect()
    }

    /// Adds a node or updates its metadata. A node stays listed while it is down; requests to it
    /// simply fail.
    pub fn set_node(&self, info: NodeInfo) {
        self.inner.network.set(info.node_id, &info.peer);
        self.inner.nodes.write().insert(info.node_id, info);
    }

    /// Removes the peers for which `keep` returns false. Removed nodes are no longer polled.
    pub fn retain_nodes(&self, keep: impl Fn(u64) -> bool) {
        for node in self.peer_ids().into_iter().filter(|node| !keep(*node)) {
            self.inner.network.remove(node);
            self.inner.nodes.write().remove(&node);
            self.inner.statuses.write().remove(&node);
            self.inner.status_errors.write().remove(&node);
        }
    }

    /// The latest status of each peer, regardless of its age.
    pub fn statuses(&self) -> BTreeMap<u64, PeerStatus> {
        self.inner.statuses.read().clone()
    }

    pub fn status(&self, node_id: u64) -> Option<PeerStatus> {
        self.inner.statuses.read().get(&node_id).cloned()
    }

    /// Whether the node responded in the last `max_age` and is neither starting nor stopping.
    pub fn is_responsive(&self, node_id: u64, max_age: Duration) -> bool {
        self.status(node_id)
            .is_some_and(|peer| peer.received_at.elapsed() <= max_age && !peer.status.stopping)
    }

    /// The statuses of the peers that count as reachable.
    pub fn recent_statuses(&self) -> BTreeMap<u64, PeerStatus> {
        let mut statuses = self.statuses();
        statuses.retain(|_, peer| peer.received_at.elapsed() <= STATUS_AGE_MAX);
        statuses
    }

    /// The peers whose link has this fault.
    pub fn peers_with(&self, fault: LinkFault) -> Vec<u64> {
        let peers = self.peer_ids().into_iter();
        peers.filter(|node| self.network().link_fault(*node) == Some(fault)).collect()
    }

    /// Peers that have a [`NodeProblem`]. Leadership is never transferred to them.
    pub fn unhealthy_nodes(&self) -> BTreeSet<u64> {
        self.unhealthy_nodes_and(|_| false)
    }

    /// The [`Cluster::unhealthy_nodes`], the peers with a broken link to this node, and those that
    /// would soon transfer leadership away again.
    pub fn ineligible_nodes(&self) -> BTreeSet<u64> {
        self.unhealthy_nodes_and(|peer| {
            self.network().link_fault(peer.status.node_id).is_some()
                || peer.status.avoids_leadership
                || peer.clock_ahead_us.unsigned_abs() > CLOCK_SKEW_US_MAX
        })
    }

    fn unhealthy_nodes_and(&self, also: impl Fn(&PeerStatus) -> bool) -> BTreeSet<u64> {
        let statuses = self.recent_statuses();
        let mut nodes = self.peer_ids();
        nodes.retain(|node| {
            let peer = statuses.get(node);
            NodeProblem::of(peer.map(|peer| &*peer.status)).is_some() || peer.is_some_and(&also)
        });
        nodes
    }

    /// Whether a peer is stalled right now and leads no shard. It is then pointless to send it a
    /// request, or to keep waiting for its response.
    pub fn is_stalled_follower(&self, node_id: u64) -> bool {
        self.status(node_id).is_some_and(|peer| {
            !peer.status.stall.is_empty()
                && is_blocked_for(&peer.status, STALL_TIMEOUT)
                && peer.received_at.elapsed() <= STATUS_AGE_MAX
                && !peer.status.groups.iter().any(|group| group.is_leader)
        })
    }

    pub fn record_status(&self, peer_status: PeerStatus) {
        let node_id = peer_status.status.node_id;
        self.network().identity().record_process(node_id, peer_status.status.process_id);
        self.inner.status_errors.write().remove(&node_id);
        self.groups().disks().set_low(node_id, peer_status.status.disk_low);
        for group in self.groups().all() {
            let reported = find_group(&peer_status.status, group.id);
            let applied = reported.and_then(|replica| replica.applied).map_or(0, |id| id.index);
            let is_stopped = reported.is_some_and(|replica| replica.failure.is_some());
            group.record_applied(node_id, applied, is_stopped);
        }
        self.inner.statuses.write().insert(node_id, peer_status);
        self.inner.status_updates.send_modify(|count| *count += 1);
    }

    /// Changes whenever a peer's status is received.
    pub fn status_updates(&self) -> watch::Receiver<u64> {
        self.inner.status_updates.subscribe()
    }

    /// Polls all peers now instead of waiting for the next interval.
    pub fn poll_now(&self) {
        self.inner.poll_trigger.notify_one();
    }

    pub(crate) async fn poll_requested(&self) {
        tokio::select! {
            biased;
            () = self.inner.poll_trigger.notified() => {}
            () = self.inner.network.identity().process_rejected() => {}
            () = self.inner.network.callers().new_caller() => {}
        }
    }

    pub fn bootstrap_info(&self) -> BootstrapInfo {
        self.inner.bootstrap_info.read().clone()
    }

    pub fn set_bootstrap_info(&self, bootstrap_info: BootstrapInfo) {
        *self.inner.bootstrap_info.write() = bootstrap_info;
    }

    /// Whether this node is shutting down: it transfers its leaderships away and tells peers not to
    /// transfer any to it.
    pub fn stopping(&self) -> bool {
        self.inner.stopping.load(Ordering::Acquire)
    }

    pub(crate) fn peer_log(&self) -> &PeerLog {
        &self.inner.peer_log
    }

    /// Whether peers may transfer leadership to this node: it has started, they have reached it,
    /// and it is not stopping.
    pub fn accepts_leadership(&self) -> bool {
        self.inner.started.load(Ordering::Acquire)
            && !self.stopping()
            && self.inner.network.callers().awaited_peer().is_none()
    }

    /// The keys for webhook secrets, which the node's status describes.
    pub(crate) fn keyring(&self) -> Option<&Keyring> {
        self.inner.keyring.get().map(Arc::as_ref)
    }

    /// Called once at startup. Later calls have no effect.
    pub fn set_keyring(&self, keyring: Arc<Keyring>) {
        let _ = self.inner.keyring.set(keyring);
    }

    /// The number of the data key that would be active if this node restarted after a crash.
    pub fn durable_data_key(&self) -> &AtomicU32 {
        &self.inner.durable_data_key
    }

    /// Counts the callback destinations that this node reaches only through another node.
    pub(crate) fn destinations_relayed(&self) -> &AtomicU32 {
        &self.inner.destinations_relayed
    }

    pub(crate) fn budget_shortages(&self) -> Vec<BudgetShortage> {
        self.inner.budget_shortages.read().clone()
    }

    pub fn set_budget_shortages(&self, shortages: Vec<BudgetShortage>) {
        *self.inner.budget_shortages.write() = shortages;
    }

    pub(crate) fn namespace_rates(&self) -> Vec<NamespaceRates> {
        self.inner.namespace_rates.read().clone()
    }

    pub fn set_namespace_rates(&self, rates: Vec<NamespaceRates>) {
        *self.inner.namespace_rates.write() = rates;
    }

    pub fn set_started(&self) {
        self.inner.started.store(true, Ordering::Release);
    }

    pub fn set_stopping(&self) {
        self.inner.stopping.store(true, Ordering::Release);
    }

    /// Whether this node transfers its leaderships away, for an operator or for a repair.
    pub fn avoids_leadership(&self) -> bool {
        self.inner.avoids_leadership.load(Ordering::Acquire)
    }

    pub(crate) fn set_avoids_leadership(&self, avoid: bool) {
        self.inner.avoids_leadership.store(avoid, Ordering::Release);
    }

    /// Whether this node is stalled, according to the [`watchdog`](crate::watchdog).
    pub fn progress(&self) -> NodeProgress {
        *self.inner.progress.borrow()
    }

    /// Like [`Cluster::progress`], for a caller that must not keep the node's store open.
    pub fn watch_progress(&self) -> watch::Receiver<NodeProgress> {
        self.inner.progress.subscribe()
    }

    pub(crate) fn set_progress(&self, progress: NodeProgress) {
        self.inner.progress.send_replace(progress);
    }

    pub fn table(&self) -> Arc<PlacementTable> {
        self.inner.table.borrow().clone()
    }

    pub fn watch_table(&self) -> watch::Receiver<Arc<PlacementTable>> {
        self.inner.table.subscribe()
    }

    pub fn set_table(&self, table: PlacementTable) {
        self.inner.table.send_if_modified(|current| {
            let changed = **current != table;
            if changed {
                *current = Arc::new(table);
            }
            changed
        });
    }

    /// The leader of `group`, or `None` if it has no leader, none is known, or it has stopped.
    pub fn leader(&self, group: GroupId) -> Option<LeaderHint> {
        self.raft_leader(group).filter(|leader| self.failed_index(group, *leader).is_none())
    }

    /// The index of the entry at which the group's leader has [stopped](crate::stopped), if it has.
    pub fn stopped_at(&self, group: GroupId) -> Option<u64> {
        // A fork leaves the group without a leader.
        let fork = self.inner.groups.get(group).and_then(|local| local.fork());
        fork.map(|fork| fork.entry.index)
            .or_else(|| self.failed_index(group, self.raft_leader(group)?))
    }

    /// Why [`Self::leader`] is `None`, as the end of a sentence that starts with "the shard".
    pub fn why_no_leader(&self, group: GroupId) -> &'static str {
        if self.stopped_at(group).is_some() { "has stopped" } else { "has no leader" }
    }

    fn failed_index(&self, group: GroupId, leader: LeaderHint) -> Option<u64> {
        if leader.node_id == self.node_id() {
            return Some(self.inner.groups.get(group)?.failure()?.entry.index);
        }
        let statuses = self.inner.statuses.read();
        let replica = find_group(&statuses.get(&leader.node_id)?.status, group)?;
        replica
            .failure
            .as_ref()
            .filter(|_| replica.term == leader.term)
            .map(|failure| failure.index)
    }

    /// Like [`Self::leader`], but includes a leader that has stopped.
    pub(crate) fn raft_leader(&self, group: GroupId) -> Option<LeaderHint> {
        let Some(local) = self.inner.groups.get(group) else {
            return self.inner.leader_hints.read().get(&group).copied();
        };
        if let Some(term) = local.holds_lease(Duration::ZERO) {
            return Some(LeaderHint { node_id: self.node_id(), term });
        }
        // A replica never learns of a new leader if the link between them is cut, or if its disk is
        // hung, so that it cannot store a vote.
        if !local.follows() || self.progress().stall.is_some() {
            let hint = self.inner.leader_hints.read().get(&group).copied();
            let is_usable =
                |hint: LeaderHint| hint.node_id != self.node_id() && hint.term >= local.term();
            if hint.is_some_and(is_usable) {
                return hint;
            }
        }
        let metrics = local.metrics();
        let leader = metrics.current_leader.filter(|leader| *leader != local.replica)?;
        let member = *metrics.membership_config.membership().get_node(&leader)?;
        Some(LeaderHint { node_id: member.node_id, term: metrics.current_term })
    }

    /// Whether this node reaches too few of the group's voters to find its leader. See
    /// [`boomerang_raft::Group::is_cut_off`].
    pub fn is_cut_off(&self, group: GroupId) -> bool {
        if let Some(local) = self.groups().get(group) {
            return local.is_cut_off(self.network());
        }
        self.inner.table.borrow().get(&group).is_some_and(|row| {
            let silent = row.voters().filter(|voter| self.network().is_unreachable(voter.node_id));
            2 * silent.count() >= row.voters().count()
        })
    }

    /// The highest term of any leader that another node has reported.
    pub(crate) fn highest_leader_term(&self) -> u64 {
        self.inner.leader_hints.read().values().map(|hint| hint.term).max().unwrap_or(0)
    }

    /// Records a leader reported by another node, unless a leader from a later term is already
    /// known.
    pub fn record_leader(&self, group: GroupId, leader: LeaderHint) {
        let mut leader_hints = self.inner.leader_hints.write();
        if leader_hints.get(&group).is_none_or(|known| known.term <= leader.term) {
            leader_hints.insert(group, leader);
        }
    }
}
