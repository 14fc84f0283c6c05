//! Keeps a restored cluster and the surviving nodes of its predecessor apart.
//!
//! Their replica IDs are of different [generations](boomerang_raft::generation), which prevents
//! Raft traffic between them. That alone would be dangerous: a node that followed the other
//! cluster's table would find that its replicas are not members, and delete them. Therefore:
//!
//! - A node stops if etcd has a row of another generation, before it acts on that row.
//! - A node ignores the status of a peer of another generation. Neither of them stops, because
//!   they cannot tell which one was started by mistake.
//! - The controller does not rebuild rows while nodes of several generations are registered.
//!
//! A node without replicas or a table has no generation, and can join either cluster.

use boomerang_raft::generation::Generation;
use boomerang_wire::peer::NodeStatus;

use crate::etcd::EtcdError;
use crate::{Cluster, PlacementTable};

pub(crate) fn of_table(table: &PlacementTable) -> Option<Generation> {
    table.values().next().map(|row| Generation::of(row.next_replica))
}

pub(crate) fn of_status(status: &NodeStatus) -> Option<Generation> {
    let hosted = status.groups.first().map(|group| group.replica);
    hosted.or(status.lost_replicas.first().map(|lost| lost.replica)).map(Generation::of)
}

pub(crate) fn of_local_node(cluster: &Cluster) -> Option<Generation> {
    let table = cluster.table().borrow().clone();
    cluster.groups().generation().or(of_table(&table))
}

/// Fails if one of the `rows` from etcd is of another generation than this node.
pub(crate) fn check_rows(cluster: &Cluster, rows: &PlacementTable) -> Result<(), EtcdError> {
    let Some(ours) = of_local_node(cluster) else { return Ok(()) };
    let mut generations = rows.values().map(|row| Generation::of(row.next_replica));
    match generations.find(|theirs| *theirs != ours) {
        None => Ok(()),
        Some(theirs) if theirs < ours => Err(EtcdError::RowsBeforeRestore),
        Some(_) => Err(EtcdError::DirBeforeRestore),
    }
}

/// Fails if the peer that reported `status` is of another generation than this node.
pub(crate) fn check_peer(cluster: &Cluster, status: &NodeStatus) -> Result<(), String> {
    let (Some(ours), Some(theirs)) = (of_local_node(cluster), of_status(status)) else {
        return Ok(());
    };
    if ours == theirs {
        return Ok(());
    }
    let (local, peer) = (cluster.node_id(), status.node_id);
    let reason = if ours < theirs { mismatch(local, peer) } else { mismatch(peer, local) };
    if cluster.record_foreign_peer(peer, theirs) {
        tracing::error!(node = peer, reason, "ignoring a node of another cluster");
    }
    Err(reason)
}

/// Fails unless all `statuses` are of one generation.
pub(crate) fn check_statuses(statuses: &[NodeStatus]) -> Result<(), String> {
    let nodes = || statuses.iter().filter_map(|status| Some((of_status(status)?, status.node_id)));
    match (nodes().min(), nodes().max()) {
        (Some((oldest, old_node)), Some((newest, restored_node))) if oldest != newest => {
            Err(mismatch(old_node, restored_node))
        }
        _ => Ok(()),
    }
}

fn mismatch(old_node: u64, restored_node: u64) -> String {
    format!(
        "node {restored_node} has data that was restored from a backup, and node {old_node} is not \
         part of that restore; stop the one that should not run, or start it with an empty \
         --data-dir"
    )
}
