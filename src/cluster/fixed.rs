//! Static placement without etcd: replicas are derived from the peer list and never move.
//!
//! Every node has the same list and therefore computes the same table. A replica's ID is its node's
//! ID, so a node that has lost its disk must never rejoin under the same ID: its replicas would
//! forget their votes and could vote twice.
//!
//! To enforce this, all nodes bootstrap together. Each data directory has a random ID, and at
//! bootstrap each node records the directory IDs of all nodes. A node with an empty data directory
//! waits until every peer responds. It bootstraps only if each peer either has an empty data
//! directory too, or has recorded this node's current directory ID.
//!
//! ```text
//!   node 1: waits for 2 and 3 --> records {1: a, 2: b, 3: c}         --> bootstraps
//!   node 2: waits for 1 and 3 --> node 1 recorded b, which matches   --> bootstraps
//!   node 2 after disk loss, with ID d --> node 1 recorded b          --> fails to start
//! ```
//!
//! The cluster ID is a hash of the recorded directory IDs, so every node computes the same one.
//!
//! A node that was restored from an old snapshot fails too (see [`crate::lost`]).

use std::collections::BTreeMap;
use std::path::Path;

use boomerang_core::GroupId;
use boomerang_raft::ReplicaId;
use boomerang_raft::identity::ClusterId;
use boomerang_wire::peer::NodeStatus;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout};

use crate::error::PlacementError;
use crate::peer_log::LOG_INTERVAL;
use crate::state::BootstrapInfo;
use crate::status::supported_format;
use crate::{Cluster, NodeInfo, PlacementRow, PlacementTable, ReplicaAssignment, files};

/// Stores the bootstrap record. Written before the first group is bootstrapped.
pub const BOOTSTRAP_FILE: &str = "peers.json";

/// The configuration that the cluster was bootstrapped with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct BootstrapRecord {
    replicas: u16,
    /// The data directory ID of each node.
    dir_ids: BTreeMap<u64, String>,
}

/// The ID of the cluster that was bootstrapped on these data directories.
pub(crate) fn cluster_id(dir_ids: &BTreeMap<u64, String>) -> ClusterId {
    let hash = Sha256::digest(dir_ids.values().map(String::as_str).collect::<String>());
    ClusterId(u64::from_be_bytes(*hash.first_chunk().expect("a hash has 32 bytes")))
}

/// Computes the placement table. The result is the same on every node.
pub fn table(shards: u16, nodes: &[u64], replicas: u16) -> PlacementTable {
    let mut nodes = nodes.to_vec();
    nodes.sort_unstable();
    let voters = usize::from(replicas).clamp(1, nodes.len());
    let next_replica = nodes.last().map_or(1, |last| last + 1);
    let row = move |group: GroupId| {
        // Each data shard starts one node further on, which spreads the replicas and leaders.
        if group != GroupId::SYSTEM {
            nodes.rotate_left(1);
        }
        let assigned = |(position, node): (usize, &u64)| ReplicaAssignment {
            replica: *node,
            node_id: *node,
            voter: position < voters,
            store_id: None,
        };
        // Every node hosts the system shard, as a learner if not as a voter.
        let replica_count = if group == GroupId::SYSTEM { nodes.len() } else { voters };
        let replicas = nodes.iter().take(replica_count).enumerate().map(assigned).collect();
        (group, PlacementRow { epoch: 1, replicas, next_replica })
    };
    (0..=shards).map(GroupId).map(row).collect()
}

/// The placement table for single-node mode.
pub fn single_node_table(shards: u16, node_id: u64, replica: ReplicaId) -> PlacementTable {
    let assigned = ReplicaAssignment { replica, node_id, voter: true, store_id: None };
    let next_replica = replica + 1;
    let row = |group| (group, PlacementRow { epoch: 1, replicas: vec![assigned], next_replica });
    (0..=shards).map(GroupId).map(row).collect()
}

/// Fills in each peer's metadata from its status responses. This is how a node learns its peers'
/// TCP and HTTP addresses, which `--peers` does not list.
pub async fn discover_addresses(cluster: Cluster) {
    let mut status_updates = cluster.status_updates();
    while status_updates.changed().await.is_ok() {
        for peer in cluster.statuses().into_values() {
            let status = &peer.status;
            let Some(known_info) = cluster.node(status.node_id) else { continue };
            let reported_info = NodeInfo {
                node_id: known_info.node_id,
                peer: known_info.peer.clone(),
                tcp: status.tcp.clone(),
                http: status.http.clone(),
                zone: status.zone.clone(),
                version: status.version.clone(),
                format_known: supported_format(status),
            };
            if reported_info != known_info {
                cluster.set_node(reported_info);
            }
        }
    }
}

/// Returns once this node may bootstrap its groups, or immediately if it already has.
/// `has_replicas` is whether the store already contains replicas.
pub async fn bootstrap(
    cluster: &Cluster,
    data_dir: &Path,
    dir_id: String,
    nodes: &[u64],
    replicas: u16,
    has_replicas: bool,
) -> Result<(), PlacementError> {
    let path = data_dir.join(BOOTSTRAP_FILE);
    if let Some(record) = files::read::<BootstrapRecord>(&path)? {
        check(&record, nodes, replicas)?;
        cluster.set_bootstrap_info(BootstrapInfo { dir_id, initial_dir_ids: record.dir_ids });
        return Ok(());
    }
    if has_replicas {
        return Err(PlacementError::NotBootstrapped);
    }
    cluster.set_bootstrap_info(BootstrapInfo {
        dir_id: dir_id.clone(),
        initial_dir_ids: BTreeMap::new(),
    });
    let dir_ids = wait_for_peers(cluster, &dir_id, nodes).await?;
    files::write(&path, &BootstrapRecord { replicas, dir_ids: dir_ids.clone() })?;
    cluster.set_bootstrap_info(BootstrapInfo { dir_id, initial_dir_ids: dir_ids });
    Ok(())
}

/// Checks that the cluster was bootstrapped with `nodes` and `replicas`, if it was bootstrapped.
pub(crate) fn check_data_dir(
    data_dir: &Path,
    nodes: &[u64],
    replicas: u16,
) -> Result<(), PlacementError> {
    match files::read::<BootstrapRecord>(&data_dir.join(BOOTSTRAP_FILE))? {
        Some(record) => check(&record, nodes, replicas),
        None => Ok(()),
    }
}

fn check(record: &BootstrapRecord, nodes: &[u64], replicas: u16) -> Result<(), PlacementError> {
    let join_ids = |nodes: &mut dyn Iterator<Item = u64>| {
        let ids: Vec<String> = nodes.map(|node| node.to_string()).collect();
        ids.join(", ")
    };
    let recorded = join_ids(&mut record.dir_ids.keys().copied());
    let configured = join_ids(&mut nodes.iter().copied());
    if recorded != configured {
        return Err(PlacementError::PeersChanged { recorded, configured });
    }
    if record.replicas != replicas {
        return Err(PlacementError::ReplicasChanged {
            recorded: record.replicas,
            configured: replicas,
        });
    }
    Ok(())
}

async fn wait_for_peers(
    cluster: &Cluster,
    dir_id: &str,
    nodes: &[u64],
) -> Result<BTreeMap<u64, String>, PlacementError> {
    let mut status_updates = cluster.status_updates();
    let mut logged_at = Instant::now();
    loop {
        status_updates.borrow_and_update();
        let peers = cluster.statuses();
        let statuses: BTreeMap<u64, &NodeStatus> =
            peers.iter().map(|(node, peer)| (*node, &*peer.status)).collect();
        let missing_nodes = match decide_bootstrap(cluster.node_id(), dir_id, nodes, &statuses)? {
            BootstrapDecision::Bootstrap(dir_ids) => return Ok(dir_ids),
            BootstrapDecision::Wait(missing_nodes) => missing_nodes,
        };
        if logged_at.elapsed() >= LOG_INTERVAL {
            logged_at = Instant::now();
            tracing::info!(missing = ?missing_nodes, "waiting for all peers to respond before bootstrapping");
        }
        let _ = timeout(LOG_INTERVAL, status_updates.changed()).await;
    }
}

#[derive(Debug, PartialEq, Eq)]
enum BootstrapDecision {
    Bootstrap(BTreeMap<u64, String>),
    /// The nodes to wait for.
    Wait(Vec<u64>),
}

/// Decides from the peers' statuses whether node `local_id`, whose data directory is empty, may
/// bootstrap.
fn decide_bootstrap(
    local_id: u64,
    dir_id: &str,
    nodes: &[u64],
    statuses: &BTreeMap<u64, &NodeStatus>,
) -> Result<BootstrapDecision, PlacementError> {
    let mut dir_ids = BTreeMap::from([(local_id, dir_id.to_owned())]);
    let mut missing_nodes = Vec::new();
    for &node in nodes.iter().filter(|node| **node != local_id) {
        let Some(status) = statuses.get(&node) else {
            missing_nodes.push(node);
            continue;
        };
        let bootstrapped = !status.initial_nodes.is_empty() || !status.groups.is_empty();
        let recorded_our_dir = status
            .initial_nodes
            .iter()
            .any(|initial| initial.node_id == local_id && initial.dir_id == dir_id);
        if bootstrapped && !recorded_our_dir {
            return Err(PlacementError::DataDirLost { node: local_id, peer: node });
        }
        // The peer is responding but has not loaded its data directory ID yet.
        if status.dir_id.is_empty() {
            missing_nodes.push(node);
            continue;
        }
        dir_ids.insert(node, status.dir_id.clone());
    }
    Ok(if missing_nodes.is_empty() {
        BootstrapDecision::Bootstrap(dir_ids)
    } else {
        BootstrapDecision::Wait(missing_nodes)
    })
}

#[cfg(test)]
mod tests {
    use boomerang_wire::peer::{GroupStatus, InitialNode};

    use super::*;

    #[test]
    fn table_is_deterministic_and_balanced() {
        let rows = table(12, &[3, 1, 2], 3);
        assert_eq!(rows, table(12, &[1, 2, 3], 3));
        for row in rows.values() {
            assert_eq!((row.epoch, row.voters().count(), row.next_replica), (1, 3, 4));
            assert!(row.replicas.iter().all(|assigned| assigned.replica == assigned.node_id));
        }
        for node in 1..=3 {
            let leader_count = rows
                .iter()
                .filter(|(group, row)| group.0 > 0 && row.replicas[0].node_id == node)
                .count();
            assert_eq!(leader_count, 4);
        }
        let rows = table(10, &[1, 2, 3, 4, 5], 3);
        assert_eq!(
            rows[&GroupId::SYSTEM].replicas.len(),
            5,
            "every node should host a voter or learner of the system shard"
        );
        assert!(rows.iter().all(|(_, row)| row.voters().count() == 3));
        assert!(rows.iter().all(|(group, row)| group.0 == 0 || row.replicas.len() == 3));
        for node in 1..=5 {
            let replica_count = rows
                .iter()
                .filter(|(group, row)| group.0 > 0 && row.replica_on(node).is_some())
                .count();
            assert_eq!(replica_count, 6);
        }
        assert_eq!(table(2, &[7], 3)[&GroupId(1)].replicas.len(), 1);
    }

    fn fresh(dir_id: &str) -> NodeStatus {
        NodeStatus { dir_id: dir_id.into(), ..Default::default() }
    }

    fn bootstrapped(dir_id: &str, dir_ids: &[(u64, &str)]) -> NodeStatus {
        let initial_node = |(node_id, dir_id): &(u64, &str)| InitialNode {
            node_id: *node_id,
            dir_id: (*dir_id).into(),
        };
        NodeStatus {
            initial_nodes: dir_ids.iter().map(initial_node).collect(),
            groups: vec![GroupStatus::default()],
            ..fresh(dir_id)
        }
    }

    fn decide(
        dir_id: &str,
        peers: &[(u64, NodeStatus)],
    ) -> Result<BootstrapDecision, PlacementError> {
        let peers: BTreeMap<u64, &NodeStatus> =
            peers.iter().map(|(node, status)| (*node, status)).collect();
        decide_bootstrap(2, dir_id, &[1, 2, 3], &peers)
    }

    #[test]
    fn cluster_bootstraps_once_all_peers_respond() {
        let all_dir_ids =
            BTreeMap::from([(1, "a".to_owned()), (2, "b".to_owned()), (3, "c".to_owned())]);
        assert_eq!(decide("b", &[(1, fresh("a"))]).unwrap(), BootstrapDecision::Wait(vec![3]));
        assert_eq!(
            decide("b", &[(1, fresh("a")), (3, fresh("c"))]).unwrap(),
            BootstrapDecision::Bootstrap(all_dir_ids.clone())
        );
        // A faster peer has already bootstrapped with our directory ID.
        let faster_peer = bootstrapped("a", &[(1, "a"), (2, "b"), (3, "c")]);
        assert_eq!(
            decide("b", &[(1, faster_peer.clone())]).unwrap(),
            BootstrapDecision::Wait(vec![3])
        );
        assert_eq!(
            decide("b", &[(1, faster_peer), (3, fresh("c"))]).unwrap(),
            BootstrapDecision::Bootstrap(all_dir_ids)
        );
    }

    #[test]
    fn bootstrap_waits_for_peer_without_dir_id() {
        assert_eq!(
            decide("b", &[(1, fresh("")), (3, fresh("c"))]).unwrap(),
            BootstrapDecision::Wait(vec![1])
        );
    }

    #[test]
    fn wiped_node_cannot_bootstrap_again() {
        let peer = bootstrapped("a", &[(1, "a"), (2, "b"), (3, "c")]);
        assert!(matches!(
            decide("d", &[(1, peer.clone())]),
            Err(PlacementError::DataDirLost { node: 2, peer: 1 })
        ));
        assert!(matches!(
            decide("d", &[(1, fresh("a")), (3, peer)]),
            Err(PlacementError::DataDirLost { peer: 3, .. })
        ));
    }

    #[test]
    fn changed_peers_or_replicas_are_rejected() {
        let dir_ids = BTreeMap::from([(1, "a".to_owned()), (2, "b".to_owned())]);
        let record = BootstrapRecord { replicas: 3, dir_ids };
        check(&record, &[1, 2], 3).unwrap();
        assert!(
            check(&record, &[1, 2, 3], 3).unwrap_err().to_string().contains("1, 2, not 1, 2, 3")
        );
        assert!(check(&record, &[1, 2], 2).unwrap_err().to_string().contains("--replicas"));
    }
}
