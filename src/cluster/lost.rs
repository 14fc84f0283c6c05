//! Replaces the replicas of a node that has lost state: its disk is empty, its corrupt store was
//! moved aside, or it was restored from an old snapshot.
//!
//! Those replicas had cast votes and acknowledged entries. If they ran again under their old IDs,
//! they could vote twice in a term, or elect a leader that lacks committed entries. One rule
//! prevents that: each assignment names a store ID (see [`crate::lineage`]), and only that store
//! may create the replica. Every kind of loss gives the node a new store ID, so its old assignments
//! become *lost replicas*.
//!
//! ```text
//!   empty or reset store ------------------------.
//!   old snapshot --> Raft gate closes --> replicas stop --> new store ID
//!     --> the controller assigns new replica IDs --> each leader removes the old replica
//!     --> the node deletes the stale data and creates the new replica
//! ```
//!
//! An old snapshot is detected from a peer's *write mark*, which records how far the peer has seen
//! this store's writes advance. The [gate](boomerang_raft::gate), which keeps the node out of Raft,
//! stays closed at startup until one round of status requests has reached a peer, so the node casts
//! no vote before then. If the whole cluster is starting, it also waits a while for the other
//! peers. A snapshot that is newer than all marks is detected when a leader's heartbeat refers to
//! an entry that the replica has acknowledged and no longer has. One that is detected too late can
//! [fork](boomerang_raft::history) a shard.
//!
//! Only a group with a leader gets new replicas. A group whose quorum is lost keeps its row and its
//! stale data, and stays unavailable until an operator [recovers](crate::recover) it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_core::GroupId;
use boomerang_raft::Group;
use boomerang_wire::peer::NodeStatus;
use futures::future::join_all;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{IdentityError, PlacementError};
use crate::identity::{self, TAKEOVER_TIMEOUT};
use crate::nodes::{Statuses, poll_peers_once, reachable_statuses};
use crate::peer_log::LOG_INTERVAL;
use crate::plan::{Nodes, RowChange};
use crate::status::{find_group, hosts, is_running_member};
use crate::stuck::StuckTracker;
use crate::{Cluster, PlacementRow, PlacementTable, ReplicaAssignment};

/// Interval for saving write marks and for looking for stuck replicas and lost quorums.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// Retry interval while the node waits for a first peer, or for a new system shard replica.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node waits for all its peers if none of them takes part in Raft yet. The one that is
/// missing may be the only one that can expose an old snapshot.
const COLD_START_TIMEOUT: Duration = Duration::from_secs(15);

/// What a node does when its store turns out to have lost state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnLoss {
    /// Wait for the controller to assign new replicas.
    Rejoin,
    /// Stop the node, because static placement cannot replace replicas.
    Stop,
}

/// Checks the store against the reachable peers. Then spawns into `tasks` the loop that keeps
/// checking. The known peers must already be set in `cluster`.
pub async fn start(
    cluster: &Cluster,
    clock: &Arc<dyn Clock>,
    on_loss: OnLoss,
    tasks: &mut JoinSet<()>,
) -> Result<(), PlacementError> {
    cluster.lineage().store_previous_end().await?;
    verify_store(cluster, &**clock, on_loss).await?;
    // After a quick restart, the peers still remember the previous process.
    let mut in_use = NodeIdWatch::default();
    while cluster.is_node_id_in_use() {
        in_use.check(cluster, true)?;
        sleep(RETRY_INTERVAL).await;
        verify_store(cluster, &**clock, on_loss).await?;
    }
    if awaits_peers(cluster) {
        let timeout_s = COLD_START_TIMEOUT.as_secs();
        tracing::info!(timeout_s, "waiting for all nodes to respond before the first election");
    }
    let monitor = run_monitor(cluster.clone(), clock.clone(), on_loss);
    tasks.spawn(cluster.groups().panic_guarded("replica monitor", monitor));
    Ok(())
}

/// Opens the gate if a peer responds without evidence of a loss, and handles any reported loss.
/// Fails if a recovery has removed this store, or if the store belongs to another cluster.
async fn verify_store(
    cluster: &Cluster,
    clock: &dyn Clock,
    on_loss: OnLoss,
) -> Result<(), PlacementError> {
    let gate = cluster.network().gate();
    // Peers are polled here only while the gate is closed. If none responds, the gate can stay
    // closed, because no Raft message would get through anyway.
    let has_response = !gate.is_open() && poll_peers_once(cluster, clock).await;
    cluster.removed_stores().check(cluster.lineage().store_id()).await?;
    if !gate.is_open() {
        // This may be a copy of a running node's directory. It must neither open the gate nor start
        // over with a new store ID. The callers decide how long to wait for the other process.
        if cluster.is_node_id_in_use() {
            return Ok(());
        }
        // Fail if too many peers belong to another cluster.
        identity::check_majority(&cluster.foreign_peers(), cluster.nodes().len())?;
    }
    let is_verified = has_response && gate.loss().is_none() && !awaits_peers(cluster);
    if is_verified {
        open_gate(cluster).await?;
    }
    handle_reported_loss(cluster, on_loss).await
}

/// Lets this node take part in Raft, after the steps that must precede its first message.
async fn open_gate(cluster: &Cluster) -> Result<(), PlacementError> {
    guard_against_forks(cluster).await;
    cluster.lineage().store_start().await?;
    // Delay leading until each running peer has reached this process. A leader that a peer cannot
    // reach would not get that peer's requests.
    for (node_id, peer) in cluster.recent_statuses() {
        if is_running_member(&peer.status, cluster.id()) {
            cluster.network().callers().await_call(node_id);
        }
    }
    cluster.network().gate().set_verified();
    Ok(())
}

/// If the gate has evidence that this store has lost state, starts over with a new store ID or
/// fails, depending on `on_loss`.
async fn handle_reported_loss(cluster: &Cluster, on_loss: OnLoss) -> Result<(), PlacementError> {
    let gate = cluster.network().gate();
    let Some(evidence) = gate.loss() else { return Ok(()) };
    if on_loss == OnLoss::Rejoin {
        check_not_a_copy(cluster)?;
    }
    tracing::error!(
        evidence,
        "this node has lost state, probably because its disk was restored from an old snapshot; \
         its replicas will not run again"
    );
    match on_loss {
        OnLoss::Rejoin => {
            cluster.lineage().start_over(cluster.groups()).await?;
            gate.reopen();
        }
        OnLoss::Stop => {
            cluster.lineage().give_up(cluster.groups()).await?;
            return Err(PlacementError::StateLost);
        }
    }
    Ok(())
}

/// The nodes that may have a write mark for this store, but have not responded since it started.
fn missing_peers(cluster: &Cluster) -> BTreeSet<u64> {
    let known = cluster.lineage().peer_stores().into_iter().map(|(node_id, _)| node_id);
    known.filter(|node| cluster.node(*node).is_some() && cluster.status(*node).is_none()).collect()
}

/// Whether the whole cluster is starting, and this node should still wait for missing peers.
fn awaits_peers(cluster: &Cluster) -> bool {
    cluster.uptime() < COLD_START_TIMEOUT
        && !cluster.recent_statuses().values().any(|peer| peer.status.is_verified)
        && !missing_peers(cluster).is_empty()
}

/// Makes sure that a [fork](boomerang_raft::history) would be noticed in two cases: a peer has been
/// rolled back, or this store may have been and only a missing peer could tell.
async fn guard_against_forks(cluster: &Cluster) {
    let missing = &missing_peers(cluster);
    let rolled_back = &cluster.lineage().rolled_back_peers();
    let peers = cluster.recent_statuses().into_iter();
    let statuses: &Statuses = &peers.map(|(node, peer)| (node, peer.status)).collect();
    let guard = |group: Group| async move {
        let nodes: BTreeSet<u64> = group.members().values().map(|member| member.node_id).collect();
        if !nodes.is_disjoint(rolled_back) {
            group.presume_log_committed().await;
        }
        if !nodes.is_disjoint(missing) && !has_leader(statuses, group.id) {
            group.skip_terms().await;
        }
    };
    join_all(cluster.groups().all().into_iter().map(guard)).await;
}

/// Fails if the peers know this node under another address. An outdated store is then a clone,
/// which must not take the node ID over while the original is away.
fn check_not_a_copy(cluster: &Cluster) -> Result<(), IdentityError> {
    let node = cluster.node_id();
    let statuses = cluster.recent_statuses().into_values();
    let mut known: Vec<String> = statuses.map(|peer| peer.status.caller_address.clone()).collect();
    known.retain(|address| !address.is_empty());
    let is_at_own_address = cluster.node(node).is_some_and(|own| known.contains(&own.peer));
    match known.pop().filter(|_| !is_at_own_address) {
        Some(address) => Err(IdentityError::OldCopy { node, address }),
        None => Ok(()),
    }
}

/// Measures for how long the peers have been hearing from another process with this node's ID.
#[derive(Default)]
struct NodeIdWatch {
    since: Option<Instant>,
    /// A count as well as a time, because this process may have been paused.
    checks: u32,
}

impl NodeIdWatch {
    const CHECKS_MIN: u32 = 5;

    /// Fails once `is_in_use` has been true for [`TAKEOVER_TIMEOUT`].
    fn check(&mut self, cluster: &Cluster, is_in_use: bool) -> Result<(), IdentityError> {
        if !is_in_use {
            *self = Self::default();
            return Ok(());
        }
        self.checks += 1;
        if self.checks == Self::CHECKS_MIN {
            let node = cluster.node_id();
            tracing::warn!(node, "another process has this node ID, waiting for it to be gone");
        }
        let since = *self.since.get_or_insert_with(Instant::now);
        if self.checks >= Self::CHECKS_MIN && since.elapsed() >= TAKEOVER_TIMEOUT {
            return Err(IdentityError::NodeIdInUse(cluster.node_id()));
        }
        Ok(())
    }
}

async fn run_monitor(cluster: Cluster, clock: Arc<dyn Clock>, on_loss: OnLoss) {
    let gate = cluster.network().gate();
    let mut stuck = StuckTracker::default();
    let mut logged_groups = Vec::new();
    let mut in_use = NodeIdWatch::default();
    loop {
        let wait = if gate.is_open() { MONITOR_INTERVAL } else { RETRY_INTERVAL };
        match gate.loss() {
            Some(_) => sleep(wait).await,
            None => drop(timeout(wait, gate.loss_reported()).await),
        }
        let is_replaced = cluster.is_node_id_in_use() && !(gate.is_open() && cluster.is_accepted());
        if let Err(error) = in_use.check(&cluster, is_replaced) {
            return cluster.groups().fail(&error);
        }
        if let Err(error) = verify_store(&cluster, &*clock, on_loss).await {
            return cluster.groups().fail(&error);
        }
        stuck.sample(&cluster);
        log_lost_quorums(&cluster, &*clock, &mut logged_groups);
        if cluster.groups().has_disk_space()
            && let Err(error) = cluster.lineage().save_marks()
        {
            tracing::warn!(%error, "cannot save the write marks of other nodes");
        }
    }
}

/// Logs each group that has lost its quorum, unless it is in `logged_groups` from the last call.
fn log_lost_quorums(cluster: &Cluster, clock: &dyn Clock, logged_groups: &mut Vec<GroupId>) {
    let table = cluster.table();
    let groups = lost_quorums(&table, &reachable_statuses(cluster, clock));
    for group in groups.iter().filter(|group| !logged_groups.contains(*group)) {
        tracing::error!(
            shard = %group,
            "too many replicas have lost their data to form a quorum; the shard stays unavailable \
             until you run 'boomerang recover' or restore a backup"
        );
    }
    *logged_groups = groups;
}

fn has_leader(statuses: &Statuses, group: GroupId) -> bool {
    statuses.values().any(|status| find_group(status, group).is_some_and(|found| found.is_leader))
}

/// Whether the group has a member that `row` has not allocated yet. The row is then out of date,
/// for example because etcd was restored from a backup.
fn is_row_stale(statuses: &Statuses, group: GroupId, row: &PlacementRow) -> bool {
    let replicas = statuses.values().filter_map(|status| find_group(status, group));
    replicas.flat_map(|found| &found.members).any(|member| member.replica >= row.next_replica)
}

/// Whether the node that reported `status` can never run the replica that is `assigned` to it.
pub fn is_lost(status: &NodeStatus, group: GroupId, assigned: &ReplicaAssignment) -> bool {
    let is_foreign =
        status.lineage.as_ref().is_some_and(|lineage| !assigned.belongs_to(lineage.store_id));
    let is_marked = status
        .lost_replicas
        .iter()
        .any(|lost| lost.group == u32::from(group.0) && lost.replica == assigned.replica);
    is_marked || (is_foreign && !hosts(status, group, assigned.replica))
}

/// Whether a lost replica keeps this node from hosting the replica that `row` assigns to it: either
/// that replica is lost, or the data of its lost predecessor has not been deleted yet.
pub(crate) fn blocks_hosting(cluster: &Cluster, group: GroupId, row: &PlacementRow) -> bool {
    let Some(assigned) = row.replica_on(cluster.node_id()) else { return false };
    let groups = cluster.groups();
    groups.lost_replica(group).is_some()
        || (groups.get(group).is_none() && !assigned.belongs_to(cluster.lineage().store_id()))
}

/// Waits while this node's replica of the system shard is lost. Until then, the node has stale
/// credentials and slot assignments, or none.
pub async fn wait_for_system_shard(cluster: &Cluster) {
    let is_blocked = || {
        let table = cluster.table();
        table.get(&GroupId::SYSTEM).is_some_and(|row| blocks_hosting(cluster, GroupId::SYSTEM, row))
    };
    let mut next_log_at = Instant::now();
    while is_blocked() {
        if Instant::now() >= next_log_at {
            tracing::warn!(
                "this node's replicas are lost, waiting for the cluster to replace them"
            );
            next_log_at = Instant::now() + LOG_INTERVAL;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// The groups in which the voters that are not lost are too few to form a quorum.
fn lost_quorums(table: &PlacementTable, statuses: &Statuses) -> Vec<GroupId> {
    let mut groups = Vec::new();
    for (&group, row) in table {
        let lost_voters = row.voters().filter(|assigned| {
            statuses.get(&assigned.node_id).is_some_and(|status| is_lost(status, group, assigned))
        });
        if 2 * lost_voters.count() >= row.voters().count() && !has_leader(statuses, group) {
            groups.push(group);
        }
    }
    groups
}

/// Gives each lost replica a new replica ID on the same node. All groups are changed at once,
/// because each of them is short of a copy until then.
pub fn plan_replacements(
    cluster: &Cluster,
    clock: &dyn Clock,
    table: &PlacementTable,
    nodes: &Nodes,
) -> Vec<RowChange> {
    replacements(table, nodes, &reachable_statuses(cluster, clock))
}

fn replacements(table: &PlacementTable, nodes: &Nodes, statuses: &Statuses) -> Vec<RowChange> {
    let mut changes = Vec::new();
    for (&group, before) in table.iter().filter(|(group, _)| has_leader(statuses, **group)) {
        // The next ID of a stale row could be that of the very voter that was lost.
        if is_row_stale(statuses, group, before) {
            continue;
        }
        let mut row = before.clone();
        for (position, assigned) in before.replicas.iter().enumerate() {
            let (Some(node), Some(status)) =
                (nodes.get(&assigned.node_id), statuses.get(&assigned.node_id))
            else {
                continue;
            };
            // Low disk space is no obstacle, because the stale data is deleted first. The planner
            // moves the replicas of a draining node elsewhere.
            let is_eligible = node.alive && !node.draining && !node.outdated;
            let store_id = status.lineage.as_ref().map(|lineage| lineage.store_id);
            let is_current = store_id.is_some() && store_id == node.store_id;
            if is_eligible && is_current && is_lost(status, group, assigned) {
                let replica = row.allocate_replica_id();
                row.replicas[position] = ReplicaAssignment { replica, store_id, ..*assigned };
            }
        }
        if row != *before {
            changes.push(RowChange { group, row: PlacementRow { epoch: row.epoch + 1, ..row } });
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use boomerang_wire::peer::{GroupMember, GroupStatus, LostReplica, StoreLineage};

    use super::*;
    use crate::lineage::NO_STORE;
    use crate::plan::NodeState;

    const GROUP: GroupId = GroupId(1);

    /// Replica `n` is on node `n`, and belongs to the store with ID `n`.
    fn table() -> PlacementTable {
        let assigned =
            |n| ReplicaAssignment { replica: n, node_id: n, voter: true, store_id: Some(n) };
        let replicas = [3, 1, 2].map(assigned).to_vec();
        [(GROUP, PlacementRow { epoch: 1, replicas, next_replica: 4 })].into()
    }

    fn without_replicas(node_id: u64, store_id: u64) -> NodeStatus {
        let lineage = Some(StoreLineage { store_id, ..Default::default() });
        NodeStatus { node_id, lineage, ..Default::default() }
    }

    fn intact(node_id: u64, is_leader: bool) -> NodeStatus {
        let group = GroupStatus { group: 1, replica: node_id, is_leader, ..Default::default() };
        NodeStatus { groups: vec![group], ..without_replicas(node_id, node_id) }
    }

    fn cluster(reported: [NodeStatus; 3]) -> (Nodes, Statuses) {
        let mut nodes = Nodes::new();
        let mut statuses = Statuses::new();
        for status in reported {
            let store_id = status.lineage.as_ref().map(|lineage| lineage.store_id);
            nodes.insert(status.node_id, NodeState { alive: true, store_id, ..Default::default() });
            statuses.insert(status.node_id, Arc::new(status));
        }
        (nodes, statuses)
    }

    #[test]
    fn replica_is_lost_if_its_store_is_gone() {
        let assigned = table()[&GROUP].replicas[0];
        let rebuilt = ReplicaAssignment { store_id: Some(NO_STORE), ..assigned };
        let marked = NodeStatus {
            lost_replicas: vec![LostReplica { group: 1, replica: 3, last_log_id: None }],
            ..without_replicas(3, 3)
        };
        for (case, status, assigned, expected) in [
            ("hosted", intact(3, false), assigned, false),
            ("not created yet", without_replicas(3, 3), assigned, false),
            ("starting", NodeStatus::default(), assigned, false),
            ("new store", without_replicas(3, 30), assigned, true),
            ("marked", marked, assigned, true),
            ("rebuilt row, hosted", intact(3, false), rebuilt, false),
            ("rebuilt row, not hosted", without_replicas(3, 3), rebuilt, true),
        ] {
            assert_eq!(is_lost(&status, GROUP, &assigned), expected, "{case}");
        }
    }

    #[test]
    fn lost_replica_gets_new_id_on_same_node() {
        let (mut nodes, statuses) =
            cluster([intact(1, true), intact(2, false), without_replicas(3, 30)]);
        let mut row = table().remove(&GROUP).unwrap();
        row.replicas[0] =
            ReplicaAssignment { replica: 4, node_id: 3, voter: true, store_id: Some(30) };
        let row = PlacementRow { epoch: 2, next_replica: 5, ..row };
        assert_eq!(
            replacements(&table(), &nodes, &statuses),
            [RowChange { group: GROUP, row: row.clone() }]
        );
        assert!(replacements(&[(GROUP, row)].into(), &nodes, &statuses).is_empty());
        assert!(lost_quorums(&table(), &statuses).is_empty());
        nodes.get_mut(&3).unwrap().store_id = None;
        assert!(
            replacements(&table(), &nodes, &statuses).is_empty(),
            "a node should get no replica before it has taken over its ID"
        );
    }

    #[test]
    fn stale_row_does_not_give_new_store_id_of_existing_voter() {
        let mut leader = intact(1, true);
        leader.groups[0].members =
            vec![GroupMember { replica: 4, node_id: 3, voter: true, ..Default::default() }];
        let (nodes, statuses) = cluster([leader, intact(2, false), without_replicas(3, 31)]);
        assert!(replacements(&table(), &nodes, &statuses).is_empty());
    }

    #[test]
    fn group_with_lost_quorum_is_reported_and_left_alone() {
        let (nodes, statuses) =
            cluster([intact(1, false), without_replicas(2, 20), without_replicas(3, 30)]);
        assert!(replacements(&table(), &nodes, &statuses).is_empty());
        assert_eq!(lost_quorums(&table(), &statuses), [GROUP]);
    }
}
