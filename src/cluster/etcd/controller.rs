//! The placement controller. The one node that holds the etcd key `controller` runs the planner and
//! writes the resulting rows. A *row* ([`PlacementRow`]) lists the replicas that one group should
//! have.
//!
//! The controller keeps no state of its own, so a successor continues by reading the same keys and
//! polling the same nodes. Every write is a transaction that checks that this node still holds the
//! key and that the rows are unchanged since they were read. A node that has lost the key, or has a
//! stale copy of the rows, therefore writes nothing.
//!
//! The initial rows are written once `--bootstrap-expect` nodes have registered. Nodes may already
//! host groups at that point, if etcd has lost its data or a single node is becoming a cluster. In
//! those cases, the rows are rebuilt from the membership that the leaders report. A new
//! cluster is bootstrapped only if no member of an existing one polls any of its nodes. The
//! controller then creates the cluster ID, and the nodes store it before they act on any row.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::{Clock, wall_ms};
use boomerang_core::GroupId;
use boomerang_dispatch::propose::slots::SlotOwners;
use boomerang_raft::ReplicaId;
use boomerang_raft::identity::ClusterId;
use boomerang_wire::peer::NodeStatus;
use etcd_client::{Compare, CompareOp, PutOptions, TxnOp};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::client::{
    EtcdClient, EtcdConnector, absent, backoff, put, sleep_backoff, to_json, unchanged,
};
use super::register::{Registration, wait_for_lease};
use super::view::{ClusterRow, ControllerRow, View};
use crate::agent::unconverged_groups;
use crate::error::EtcdError;
use crate::lost::plan_replacements;
use crate::nodes::local_status;
use crate::plan::{NodeState, Nodes, add_initial_rows, plan};
use crate::table::{REBUILT_EPOCH_MIN, assign_members};
use crate::{Cluster, NodeInfo, PlacementRow, PlacementTable, ReplicaAssignment};

/// The controller runs after every change in etcd, and at least this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The shorter interval used while groups are moving.
const ACTIVE_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of rows per transaction. etcd allows 128 operations in one transaction.
const ROWS_PER_TXN_MAX: usize = 64;

/// Delay before restarting after a panic.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// Why the missing rows cannot be created yet.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
struct NotReady(String);

/// The result of one round of planning.
struct Changes {
    /// The rows to write to etcd.
    rows: PlacementTable,
    /// Whether some group does not match its current row yet.
    is_converging: bool,
}

#[derive(Clone)]
pub struct Controller {
    pub link: EtcdConnector,
    pub cluster: Cluster,
    pub clock: Arc<dyn Clock>,
    pub slots: Arc<SlotOwners>,
    pub bootstrap_expect: usize,
    /// How long a node may be down before its replicas are replaced (`--node-grace`).
    pub grace: Duration,
    pub views: watch::Receiver<Arc<View>>,
    pub registration: watch::Receiver<Registration>,
}

impl Controller {
    /// Runs the controller and restarts it after a panic. A panic must not stop the node: bad data
    /// in etcd could crash every node that becomes controller, whereas a failing controller only
    /// stalls placement.
    pub async fn run_supervised(self) {
        while let Err(error) = AbortOnDropHandle::new(tokio::spawn(self.clone().run())).await {
            if !error.is_panic() {
                return;
            }
            tracing::error!("placement controller panicked, restarting");
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }

    /// Campaigns for the controller key and acts as controller while holding it. Runs until
    /// dropped.
    pub async fn run(mut self) {
        let mut retry_backoff = backoff();
        // A stopping node closes the registration channel before it drops this future. Exit once
        // the channel is closed. Otherwise `run_term` would return immediately every time and this
        // loop would spin.
        while let Some(lease) = wait_for_lease(&mut self.registration).await
            && self.registration.has_changed().is_ok()
        {
            let started = Instant::now();
            let result = self.run_term(lease).await;
            if result.is_ok() || started.elapsed() >= RESTART_DELAY {
                retry_backoff = backoff();
            }
            if let Err(error) = result {
                tracing::debug!(%error, "controller term failed");
                sleep_backoff(&mut retry_backoff).await;
            }
        }
    }

    /// Waits for the controller key, and acts as controller until this node loses the key or its
    /// etcd lease.
    async fn run_term(&mut self, lease: i64) -> Result<(), EtcdError> {
        // After an error or a panic, this node still holds the key until its etcd lease ends. No
        // other node can take over in that time, so this node must resume as controller.
        let cluster = self.cluster.clone();
        let local_id = cluster.node_id();
        let can_take_over = |view: &Arc<View>| {
            view.config.is_some()
                && view.belongs_to(cluster.id())
                && view.controller.as_ref().is_none_or(|holder| holder.value.node_id == local_id)
        };
        let mut registration = self.registration.clone();
        let held_revision = tokio::select! {
            view = self.views.wait_for(can_take_over) => {
                let view = view.map_err(|_| EtcdError::Failed("the etcd watch has stopped".into()))?;
                view.controller.as_ref().map(|holder| holder.create_revision)
            }
            _ = registration.changed() => return Ok(()),
        };
        let mut client = self.link.connect().await?;
        let revision = if held_revision.is_some() {
            held_revision
        } else {
            self.campaign(&mut client, lease).await?
        };
        let Some(revision) = revision else {
            // Another node won. Wait for the view to reflect that.
            let _ = timeout(POLL_INTERVAL, self.views.changed()).await;
            return Ok(());
        };
        tracing::info!("this node is the controller");
        let mut key_observed = held_revision.is_some();
        let mut logged_reason = None;
        loop {
            let view = self.views.borrow_and_update().clone();
            match &view.controller {
                Some(holder) if holder.create_revision == revision => key_observed = true,
                _ if key_observed => break,
                // The view predates our write of the key.
                _ => {}
            }
            let moving = if key_observed {
                self.reconcile(&mut client, &view, revision, &mut logged_reason).await?
            } else {
                false
            };
            let wait = if moving { ACTIVE_POLL_INTERVAL } else { POLL_INTERVAL };
            tokio::select! {
                _ = timeout(wait, self.views.changed()) => {}
                _ = registration.changed() => break,
            }
        }
        tracing::info!("this node is no longer the controller");
        Ok(())
    }

    /// Tries to acquire the controller key. Returns its creation revision, or `None` if another
    /// node holds it.
    async fn campaign(
        &self,
        client: &mut EtcdClient,
        lease: i64,
    ) -> Result<Option<i64>, EtcdError> {
        let row = to_json(&ControllerRow { node_id: self.cluster.node_id() });
        let key = self.link.keys.controller();
        let write = TxnOp::put(key.clone(), row, Some(PutOptions::new().with_lease(lease)));
        client.commit([absent(key)], [write]).await
    }

    /// Writes the rows that are missing or, if there are none, those that the planner changes.
    /// Returns true while changes are in progress. `revision` is the controller key's creation
    /// revision, on which every write is conditional.
    async fn reconcile(
        &self,
        client: &mut EtcdClient,
        view: &View,
        revision: i64,
        logged_reason: &mut Option<NotReady>,
    ) -> Result<bool, EtcdError> {
        let nodes = node_states(view, &self.cluster, |node| self.is_lost(view, node));
        let replicas = view.config.as_ref().map_or(1, |config| usize::from(config.replicas));
        let table = view.table();
        // This node is about to register again, which stores the cluster ID or ends its lease.
        if !view.belongs_to(self.cluster.id()) {
            return Ok(true);
        }
        let slot_map = self.slots.slot_map();
        // A complete table has one row per shard, plus one for the system shard.
        let has_missing_rows = table.len() <= usize::from(slot_map.shards);
        let mut new_rows = PlacementTable::new();
        if has_missing_rows {
            match self.missing_rows(&table, view, &nodes, replicas) {
                Ok(rows) => new_rows = rows,
                Err(reason) => {
                    log_if_changed(reason, logged_reason);
                    // The first rows depend on the nodes' statuses, so refresh those and retry.
                    if table.is_empty() {
                        self.cluster.poll_now();
                        return Ok(true);
                    }
                    // New shards that own no slots yet must not block planning for the others.
                    let mut required =
                        [GroupId::SYSTEM].into_iter().chain(slot_map.owners.iter().copied());
                    if required.any(|group| !table.contains_key(&group)) {
                        return Ok(false);
                    }
                }
            }
        }
        // The cluster ID must exist before any row does.
        if view.cluster_id.is_none() {
            self.create_cluster_id(client, view, revision).await?;
            return Ok(true);
        }
        let rows = if new_rows.is_empty() {
            let Changes { rows, is_converging } = self.plan_changes(table, &nodes, replicas);
            if rows.is_empty() {
                return Ok(is_converging);
            }
            rows
        } else {
            new_rows
        };
        self.write_in_chunks(client, view, revision, rows).await?;
        Ok(true)
    }

    /// Plans the next changes to `table`, the rows in etcd. Replacing lost replicas takes priority
    /// over all other moves.
    fn plan_changes(&self, mut table: PlacementTable, nodes: &Nodes, replicas: usize) -> Changes {
        let newer_cached = self.newer_cached_rows(&table);
        table.extend(newer_cached.clone());
        let unconverged = unconverged_groups(&self.cluster, &*self.clock, &table);
        let is_converging = !unconverged.is_empty();
        if is_converging {
            self.cluster.poll_now();
        }
        let mut changes = plan_replacements(&self.cluster, &*self.clock, &table, nodes);
        if changes.is_empty() {
            changes = plan(&table, nodes, replicas, &unconverged);
        }
        let mut rows: PlacementTable =
            changes.into_iter().map(|change| (change.group, change.row)).collect();
        for (group, row) in &rows {
            tracing::info!(shard = %group, epoch = row.epoch, replicas = ?describe_replicas(row), "changing placement");
        }
        for (group, row) in newer_cached {
            rows.entry(group).or_insert(row);
        }
        Changes { rows, is_converging }
    }

    /// The rows that are newer in this node's cache than in `table`, for example because etcd was
    /// restored from a backup. They must be written back to etcd.
    fn newer_cached_rows(&self, table: &PlacementTable) -> PlacementTable {
        let cached = self.cluster.table();
        let is_newer = |(group, row): &(&GroupId, &PlacementRow)| {
            table.get(group).is_some_and(|stored| stored.epoch < row.epoch)
        };
        cached.iter().filter(is_newer).map(|(group, row)| (*group, row.clone())).collect()
    }

    /// Writes `rows` in as many transactions as needed. Stops at the first conflict.
    async fn write_in_chunks(
        &self,
        client: &mut EtcdClient,
        view: &View,
        revision: i64,
        rows: PlacementTable,
    ) -> Result<(), EtcdError> {
        let rows: Vec<(GroupId, PlacementRow)> = rows.into_iter().collect();
        for chunk in rows.chunks(ROWS_PER_TXN_MAX) {
            let is_written = self.write(client, view, revision, chunk).await.inspect_err(
                |error| tracing::warn!(%error, "cannot write placement to etcd, retrying"),
            )?;
            if !is_written {
                tracing::debug!("placement write conflict: a row or the controller changed");
                break;
            }
        }
        Ok(())
    }

    /// Does nothing if this node is no longer the controller, or if a member of an existing cluster
    /// has written its ID first. Every registered node must have responded to this one.
    async fn create_cluster_id(
        &self,
        client: &mut EtcdClient,
        view: &View,
        revision: i64,
    ) -> Result<(), EtcdError> {
        let keys = &self.link.keys;
        let registered = view.nodes.keys().filter_map(|node| view.ids.get(node));
        let founders = registered.map(|row| row.dir_id.clone()).collect();
        let row = ClusterRow { id: ClusterId::random(), founders };
        let is_controller = Compare::create_revision(keys.controller(), CompareOp::Equal, revision);
        let conditions = [is_controller, absent(keys.cluster_id())];
        if client.commit(conditions, [put(keys.cluster_id(), &row)]).await?.is_some() {
            tracing::info!(cluster_id = %row.id, "cluster created");
        }
        Ok(())
    }

    /// Writes `rows` in one transaction. Returns false if this node is no longer the controller, or
    /// if one of the rows has changed since `view`.
    async fn write(
        &self,
        client: &mut EtcdClient,
        view: &View,
        revision: i64,
        rows: &[(GroupId, PlacementRow)],
    ) -> Result<bool, EtcdError> {
        let keys = &self.link.keys;
        let is_controller = Compare::create_revision(keys.controller(), CompareOp::Equal, revision);
        let rows_unchanged = rows.iter().map(|(group, _)| match view.groups.get(group) {
            Some(row) => unchanged(keys.group(*group), row.mod_revision),
            None => absent(keys.group(*group)),
        });
        let conditions: Vec<Compare> = rows_unchanged.chain([is_controller]).collect();
        let puts: Vec<TxnOp> =
            rows.iter().map(|(group, row)| put(keys.group(*group), row)).collect();
        Ok(client.commit(conditions, puts).await?.is_some())
    }

    fn is_lost(&self, view: &View, node: u64) -> bool {
        let down = view.down.get(&node).is_some_and(|down| down.since.elapsed() >= self.grace);
        // The node may have lost only its connection to etcd, so it counts as lost only if it is
        // also unreachable from this node.
        down && self
            .cluster
            .status(node)
            .is_none_or(|peer_status| peer_status.received_at.elapsed() >= self.grace)
    }

    /// Returns rows for the groups that have none, or the reason they cannot be created yet.
    fn missing_rows(
        &self,
        table: &PlacementTable,
        view: &View,
        nodes: &Nodes,
        replicas: usize,
    ) -> Result<PlacementTable, NotReady> {
        let registered_count = view.nodes.keys().filter(|node| !view.drains.contains(node)).count();
        if table.is_empty() && registered_count < self.bootstrap_expect {
            return Err(NotReady(format!(
                "{registered_count} of {} nodes are registered",
                self.bootstrap_expect
            )));
        }
        let peers = self.cluster.recent_statuses();
        let mut statuses = vec![local_status(&self.cluster, &*self.clock)];
        for node in view.nodes.keys().filter(|node| **node != self.cluster.node_id()) {
            let peer_status = peers
                .get(node)
                .filter(|_| nodes.get(node).is_some_and(|state| state.store_id.is_some()));
            let peer_status = peer_status.ok_or_else(|| {
                NotReady(format!("node {node} has not reported its replicas yet"))
            })?;
            statuses.push((*peer_status.status).clone());
        }
        let cached = self.cluster.table();
        let rebuilt_rows = rebuild_rows(&statuses, &cached, wall_ms() / 1_000)?;
        let mut rows = table.clone();
        if is_existing_cluster(table, &cached, &rebuilt_rows) {
            // A group that no reachable node hosts may still exist on nodes that are down. It must
            // not be bootstrapped again, or it would exist twice.
            let owners = self.slots.slot_map().owners.clone();
            // Also check the groups in the cached table, which include those that own no slots yet.
            // Bootstrapping one of them again would reuse its replica IDs.
            let may_exist =
                [GroupId::SYSTEM].into_iter().chain(owners).chain(cached.keys().copied());
            let unreachable_group = may_exist
                .into_iter()
                .find(|id| !table.contains_key(id) && !rebuilt_rows.contains_key(id));
            if let Some(unreachable_group) = unreachable_group {
                return Err(NotReady(format!("no reachable node hosts shard {unreachable_group}")));
            }
            tracing::warn!(
                shards = rebuilt_rows.len(),
                "placement missing in etcd, rebuilding from local state"
            );
        } else if table.is_empty() {
            check_cluster_is_new(&statuses)?;
        }
        for (group, row) in rebuilt_rows {
            rows.entry(group).or_insert(row);
        }
        let mut new_rows = add_initial_rows(rows, self.slots.slot_map().shards, nodes, replicas);
        new_rows.retain(|group, _| !table.contains_key(group));
        Ok(new_rows)
    }
}

fn log_if_changed(reason: NotReady, logged_reason: &mut Option<NotReady>) {
    if logged_reason.as_ref() != Some(&reason) {
        tracing::info!(%reason, "cannot create placement for some shards yet");
        *logged_reason = Some(reason);
    }
}

/// Builds the planner's node states. `is_lost` reports whether a node has been down for too long.
pub(super) fn node_states(view: &View, cluster: &Cluster, is_lost: impl Fn(u64) -> bool) -> Nodes {
    let write_format = cluster.groups().formats().write_format();
    let state = |(node_id, info): (u64, NodeInfo)| {
        let alive = view.nodes.contains_key(&node_id);
        let draining = view.drains.contains(&node_id);
        let store_id = if node_id == cluster.node_id() {
            Some(cluster.lineage().store_id())
        } else {
            // Ignore a process that responds at the node's address but does not hold its ID.
            let holder = view.ids.get(&node_id);
            cluster
                .status(node_id)
                .filter(|peer| holder.is_some_and(|holder| holder.dir_id == peer.status.dir_id))
                .and_then(|peer| peer.status.lineage.as_ref().map(|lineage| lineage.store_id))
        };
        (
            node_id,
            NodeState {
                zone: info.zone,
                alive,
                draining,
                lost: !alive && is_lost(node_id),
                disk_low: cluster.groups().is_disk_low(node_id),
                outdated: info.format_known < write_format,
                store_id,
            },
        )
    };
    let mut nodes: Nodes = view.known_nodes().into_iter().map(state).collect();
    // The planner would take the replicas from a node that it does not know, without any grace.
    for &node_id in view.down.keys() {
        nodes.entry(node_id).or_insert_with(|| NodeState {
            zone: cluster.node(node_id).map(|info| info.zone).unwrap_or_default(),
            lost: is_lost(node_id),
            ..NodeState::default()
        });
    }
    nodes
}

/// Whether the cluster's groups are older than the rows in etcd, for example because etcd lost its
/// data. If so, missing rows must be rebuilt from the running groups. False for a new cluster, even
/// if some of its initial rows have already been written.
fn is_existing_cluster(
    table: &PlacementTable,
    cached: &PlacementTable,
    rebuilt_rows: &PlacementTable,
) -> bool {
    if table.is_empty() {
        !cached.is_empty() || !rebuilt_rows.is_empty()
    } else {
        table.values().any(|row| row.epoch >= REBUILT_EPOCH_MIN)
    }
}

/// Fails if a cluster already exists, although etcd and the running replicas show no sign of it.
/// That happens when etcd and these nodes have lost their data, and a survivor has not registered
/// again yet. The survivor still polls the addresses that it knows.
fn check_cluster_is_new(statuses: &[NodeStatus]) -> Result<(), NotReady> {
    for status in statuses {
        if !status.lost_replicas.is_empty() {
            return Err(NotReady(format!(
                "node {} has lost replicas of an existing cluster",
                status.node_id
            )));
        }
        match status.polled_by_member {
            None => {
                return Err(NotReady(
                    "waiting for nodes of an existing cluster to make contact".into(),
                ));
            }
            // No member of an existing cluster has polled this node.
            Some(0) => {}
            Some(node) => {
                return Err(NotReady(format!("node {node} belongs to an existing cluster")));
            }
        }
    }
    Ok(())
}

/// Formats each replica as `replica@node`, with a `?` after the ID of a learner.
fn describe_replicas(row: &PlacementRow) -> Vec<String> {
    let describe = |assigned: &ReplicaAssignment| {
        format!(
            "{}{}@{}",
            assigned.replica,
            if assigned.voter { "" } else { "?" },
            assigned.node_id
        )
    };
    row.replicas.iter().map(describe).collect()
}

/// Rebuilds rows for the groups that the nodes host, from the membership that their leaders report.
///
/// The lost rows may have had higher epochs and replica IDs than any known here. Epochs and replica
/// IDs therefore restart from `unix_seconds`, the current Unix time. That number exceeds any lost
/// value, because a row would have had to change every second since 1970 to reach it.
///
/// Any member may already have voted, so no store may create it. A member that its node does not
/// host is lost, and is replaced.
fn rebuild_rows(
    statuses: &[NodeStatus],
    cached: &PlacementTable,
    unix_seconds: u64,
) -> Result<PlacementTable, NotReady> {
    let groups = || statuses.iter().flat_map(|status| &status.groups);
    let mut highest_replica_ids: BTreeMap<u32, ReplicaId> = BTreeMap::new();
    for group in groups() {
        for member in &group.members {
            let highest_id = highest_replica_ids.entry(group.group).or_default();
            *highest_id = member.replica.max(group.replica).max(*highest_id);
        }
    }
    let mut rows = PlacementTable::new();
    for (number, highest_id) in highest_replica_ids {
        let id = u16::try_from(number).map(GroupId);
        let id = id.map_err(|_| NotReady(format!("group {number} is out of range")))?;
        let leader = groups()
            .filter(|group| group.group == number && group.is_leader && !group.joint)
            .max_by_key(|group| group.term)
            .ok_or_else(|| NotReady(format!("shard {id} has no leader")))?;
        let members = leader.members.iter();
        let mut replicas =
            assign_members(members.map(|member| (member.replica, member.node_id, member.voter)));
        replicas.sort_by_key(|assigned| !assigned.voter);
        let (epoch, next) = cached.get(&id).map_or((0, 0), |row| (row.epoch, row.next_replica));
        let row = PlacementRow {
            epoch: unix_seconds.max(epoch + 1).max(REBUILT_EPOCH_MIN),
            replicas,
            next_replica: unix_seconds.max(next).max(highest_id + 1),
        };
        rows.insert(id, row);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use boomerang_wire::peer::{GroupMember, GroupStatus, LostReplica};

    use super::*;
    use crate::lineage::NO_STORE;

    #[test]
    fn rows_are_rebuilt_from_hosted_groups() {
        let member = |replica, node_id, voter| GroupMember {
            replica,
            node_id,
            voter,
            matching: None,
            stuck: false,
            lag_bytes: 0,
        };
        let members =
            vec![member(4, 1, false), member(9, 2, true), member(2, 3, true), member(5, 3, false)];
        let follower =
            GroupStatus { group: 1, replica: 5, members: members.clone(), ..Default::default() };
        let leader = GroupStatus { replica: 9, is_leader: true, term: 3, ..follower.clone() };
        let status =
            |groups: &[GroupStatus]| NodeStatus { groups: groups.to_vec(), ..Default::default() };
        assert_eq!(
            rebuild_rows(&[status(&[]), status(&[])], &PlacementTable::new(), 50).unwrap(),
            PlacementTable::new()
        );
        assert!(
            rebuild_rows(&[status(std::slice::from_ref(&follower))], &PlacementTable::new(), 50)
                .unwrap_err()
                .0
                .contains("no leader")
        );
        let joint = GroupStatus { joint: true, ..leader.clone() };
        assert!(rebuild_rows(&[status(&[joint])], &PlacementTable::new(), 50).is_err());
        let mut cached_table = PlacementTable::new();
        cached_table
            .insert(GroupId(1), PlacementRow { epoch: 7, replicas: Vec::new(), next_replica: 12 });
        let statuses = [status(&[follower]), status(&[leader])];
        let rows = rebuild_rows(&statuses, &cached_table, 3).unwrap();
        let row = &rows[&GroupId(1)];
        assert_eq!(
            (row.epoch, row.next_replica),
            (REBUILT_EPOCH_MIN, 12),
            "a clock that is far behind should not lower the epoch or the next replica ID"
        );
        let rows = rebuild_rows(&statuses, &cached_table, 2 * REBUILT_EPOCH_MIN).unwrap();
        let row = &rows[&GroupId(1)];
        assert_eq!((row.epoch, row.next_replica), (2 * REBUILT_EPOCH_MIN, 2 * REBUILT_EPOCH_MIN));
        let empty_table = PlacementTable::new();
        assert!(
            !is_existing_cluster(&empty_table, &empty_table, &empty_table)
                && is_existing_cluster(&empty_table, &empty_table, &rows)
                && is_existing_cluster(&empty_table, &rows, &empty_table)
        );
        assert!(
            is_existing_cluster(&rows, &empty_table, &empty_table)
                && !is_existing_cluster(&cached_table, &empty_table, &empty_table),
            "rebuilt rows should indicate an existing cluster, and initial rows should not"
        );
        assert_eq!(describe_replicas(row), ["9@2", "5@3", "4?@1"]);
        assert!(row.replicas.iter().all(|assigned| assigned.store_id == Some(NO_STORE)));
    }

    #[test]
    fn cluster_is_not_bootstrapped_beside_survivor() {
        let status = |polled_by_member| NodeStatus { polled_by_member, ..Default::default() };
        let check = |other| check_cluster_is_new(&[status(Some(0)), other]);
        assert_eq!(check(status(Some(0))), Ok(()));
        assert!(check(status(None)).unwrap_err().0.contains("waiting"));
        assert!(check(status(Some(4))).unwrap_err().0.contains("node 4 belongs to an existing"));
        let restored =
            NodeStatus { lost_replicas: vec![LostReplica::default()], ..status(Some(0)) };
        assert!(check(restored).unwrap_err().0.contains("lost replicas"));
    }
}
