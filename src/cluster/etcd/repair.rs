//! Decides when a node with [latent corruption](boomerang_store::corruption) may discard its store,
//! so that its replicas are rebuilt (see [`crate::lost`]).
//!
//! Two nodes must never do that at once. A node therefore reads the etcd key `repair`, then polls
//! all statuses, and then writes its ID to the key on condition that the key is unchanged. Of two
//! nodes that succeed, the later one has seen the other's ID before it polled, and has checked that
//! the other's repair is over.
//!
//! The key has no etcd lease, because it must outlast the node's restart. It is not deleted after
//! the repair either: the statuses show when that is over.

use std::collections::BTreeMap;

use boomerang_base::clock::Clock;
use boomerang_wire::peer::NodeStatus;
use etcd_client::TxnOp;
use serde::{Deserialize, Serialize};

use super::client::{put, unchanged};
use super::control::EtcdControl;
use crate::PlacementTable;
use crate::agent::has_converged;
use crate::error::EtcdError;
use crate::health::stop_blockers;
use crate::lost::is_lost;
use crate::nodes::current_statuses;
use crate::status::find_leader;

/// The node that was last allowed to discard its store.
#[derive(Serialize, Deserialize)]
struct RepairRow {
    node_id: u64,
}

impl EtcdControl {
    /// Returns `None` if this node must now shut down and discard its store, and otherwise the
    /// reason to wait. `local_obstacle` is the caller's own reason to wait, if it has one.
    ///
    /// Also makes the node avoid leadership, because a leader is the source of new replicas.
    pub async fn claim_repair(
        &self,
        clock: &dyn Clock,
        local_obstacle: Option<String>,
    ) -> Result<Option<String>, EtcdError> {
        let node_id = self.cluster.node_id();
        let key = self.link.keys.repair();
        self.cluster.set_avoids_leadership(true);
        let mut client = self.link.connect().await?;
        let row = client.read::<RepairRow>(key.clone()).await?;
        let revision = row.as_ref().map_or(0, |row| row.mod_revision);
        let holder = row.map(|row| row.value.node_id);
        let statuses = current_statuses(&self.cluster, clock).await;
        let table = self.cluster.table();
        let obstacle = local_obstacle.or_else(|| obstacle(node_id, holder, &table, &statuses));
        let operation = match &obstacle {
            None => put(key.clone(), &RepairRow { node_id }),
            // Do not keep other nodes waiting for a repair that cannot start.
            Some(_) if holder == Some(node_id) => TxnOp::delete(key.clone(), None),
            Some(_) => return Ok(obstacle),
        };
        if client.commit([unchanged(key, revision)], [operation]).await?.is_none() {
            return Ok(Some("another node has started a repair".to_owned()));
        }
        Ok(obstacle)
    }
}

/// Why `node_id` must keep its store for now. `holder` is the node that the key names, and
/// `statuses` must have been requested after the key was read.
fn obstacle(
    node_id: u64,
    holder: Option<u64>,
    table: &PlacementTable,
    statuses: &BTreeMap<u64, NodeStatus>,
) -> Option<String> {
    if let Some(holder) = holder.filter(|holder| *holder != node_id) {
        let has_replicas = table.values().any(|row| row.replica_on(holder).is_some());
        let has_restarted = statuses
            .get(&holder)
            .is_some_and(|status| !status.stopping && status.corruption.is_empty());
        if has_replicas && !has_restarted {
            return Some(format!("node {holder} may be repairing its store"));
        }
    }
    if let Some(blocker) = stop_blockers(&[node_id], table, statuses).first() {
        return Some(format!("shard {} needs this node: {}", blocker.group, blocker.reason));
    }
    for (&group, row) in table {
        let Some((leader_node, leader)) = find_leader(statuses.values(), group) else {
            return Some(format!("shard {group} has no leader"));
        };
        let has_lost_replica = row.replicas.iter().any(|assigned| {
            statuses.get(&assigned.node_id).is_some_and(|status| is_lost(status, group, assigned))
        });
        if has_lost_replica || !has_converged(leader, row) {
            return Some(format!("a replica of shard {group} is being rebuilt or moved"));
        }
        if row.replica_on(node_id).is_some() && !leader_node.corruption.is_empty() {
            return Some(format!("the leader of shard {group} has a corrupt store"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use boomerang_core::GroupId;
    use boomerang_wire::peer::{GroupMember, GroupStatus, LogId, StoreLineage};

    use super::*;
    use crate::{PlacementRow, ReplicaAssignment};

    type Statuses = BTreeMap<u64, NodeStatus>;

    /// Node 1 leads the only shard. Nodes 2 and 3, if they exist, have corrupt stores.
    fn cluster(nodes: u64) -> (PlacementTable, Statuses) {
        let assigned =
            |n| ReplicaAssignment { replica: n, node_id: n, voter: true, store_id: Some(n) };
        let replicas = (1..=nodes).map(assigned).collect();
        let row = PlacementRow { epoch: 1, replicas, next_replica: nodes + 1 };
        let member = |n| GroupMember {
            replica: n,
            node_id: n,
            voter: true,
            matching: Some(LogId::default()),
            stuck: false,
            lag_bytes: 0,
        };
        let status = |n: u64| {
            let members = (1..=nodes).map(member).collect();
            let replica =
                GroupStatus { replica: n, is_leader: n == 1, members, ..Default::default() };
            let status = NodeStatus {
                node_id: n,
                groups: vec![replica],
                lineage: Some(StoreLineage { store_id: n, ..Default::default() }),
                corruption: if n == 2 || n == 3 { "9.sst".to_owned() } else { String::new() },
                ..Default::default()
            };
            (n, status)
        };
        ([(GroupId::SYSTEM, row)].into(), (1..=nodes).map(status).collect())
    }

    fn node(statuses: &mut Statuses, node_id: u64) -> &mut NodeStatus {
        statuses.get_mut(&node_id).unwrap()
    }

    /// With five voters, either node could stop while the other is down.
    #[test]
    fn second_corrupt_node_waits_until_the_first_is_rebuilt() {
        let (mut table, mut statuses) = cluster(5);
        let assert_waits = |table: &PlacementTable, statuses: &Statuses, expected: &str| {
            let reason = obstacle(3, Some(2), table, statuses).unwrap_or_default();
            assert!(reason.contains(expected), "expected '{expected}', got '{reason}'");
        };
        for (node_id, holder) in [(2, None), (3, None), (2, Some(2))] {
            assert_eq!(obstacle(node_id, holder, &table, &statuses), None);
        }
        assert_waits(&table, &statuses, "node 2 may be repairing");
        let old_replicas = statuses.remove(&2).unwrap().groups;
        assert_waits(&table, &statuses, "node 2 may be repairing");

        // Node 2 starts with a new store.
        statuses.insert(2, NodeStatus { node_id: 2, stopping: true, ..Default::default() });
        assert_waits(&table, &statuses, "node 2 may be repairing");
        node(&mut statuses, 2).stopping = false;
        node(&mut statuses, 2).lineage = Some(StoreLineage { store_id: 20, ..Default::default() });
        assert_waits(&table, &statuses, "being rebuilt");
        table.get_mut(&GroupId::SYSTEM).unwrap().replicas[1] =
            ReplicaAssignment { replica: 6, node_id: 2, voter: true, store_id: Some(20) };
        assert_waits(&table, &statuses, "being rebuilt");
        node(&mut statuses, 2).groups = old_replicas;
        node(&mut statuses, 2).groups[0].replica = 6;
        node(&mut statuses, 1).groups[0].members[1].replica = 6;
        assert_eq!(obstacle(3, Some(2), &table, &statuses), None);
        assert_eq!(obstacle(3, Some(9), &table, &statuses), None, "node 9 has been removed");
    }

    #[test]
    fn repair_needs_a_quorum_and_an_intact_leader() {
        let (table, mut statuses) = cluster(3);
        assert_eq!(obstacle(3, None, &table, &statuses), None);
        node(&mut statuses, 1).corruption = "9.sst".to_owned();
        assert!(obstacle(3, None, &table, &statuses).unwrap().contains("has a corrupt store"));
        statuses.remove(&2);
        assert!(obstacle(3, None, &table, &statuses).unwrap().contains("needs this node"));
        let (table, statuses) = cluster(1);
        assert!(obstacle(1, None, &table, &statuses).unwrap().contains("needs this node"));
    }
}
