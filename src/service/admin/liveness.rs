//! Emits an event when a node goes up or down.
//!
//! Every node observes the change, but only the leader of shard 0 (the first data shard) emits the
//! event. Events are stored on the node that emits them, and a request to list events always waits
//! for the leaders of the data shards, whereas it may skip the system shard's leader. While shard 0
//! has no leader, changes stay pending until its next leader emits them, so the loss of the leader
//! itself is reported too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::events::{EventTarget, EventType};
use boomerang_core::{GroupId, ShardId};

use super::cluster::LIVENESS_TIMEOUT;
use crate::node::Node;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leader {
    ThisNode,
    OtherNode,
    Unknown,
}

/// The last reported state of each peer, whether this node or another leader reported it.
#[derive(Default)]
struct ReportedStates(BTreeMap<u64, EventType>);

impl ReportedStates {
    /// Records the current node states and returns the changes that this node must emit.
    fn update(
        &mut self,
        mut nodes: Vec<(u64, EventType)>,
        leader: Leader,
    ) -> Vec<(u64, EventType)> {
        nodes.retain(|(node_id, event)| self.0.get(node_id) != Some(event));
        if leader != Leader::Unknown {
            self.0.extend(nodes.iter().copied());
        }
        if leader == Leader::ThisNode { nodes } else { Vec::new() }
    }
}

/// Polls peer liveness until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let mut reported = ReportedStates::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (nodes, leader) = poll_liveness(&node);
        for (node_id, event) in reported.update(nodes, leader) {
            node.metrics.events.emit_unthrottled(
                node.clock.now_ms(),
                event,
                EventTarget::Node(node_id),
            );
        }
    }
}

/// Returns the state of every peer that has ever sent a status, and the leader of shard 0.
fn poll_liveness(node: &Node) -> (Vec<(u64, EventType)>, Leader) {
    let group = GroupId::of_shard(ShardId(0));
    let mut nodes = Vec::new();
    let mut leader = Leader::Unknown;
    for (node_id, peer) in node.cluster.statuses() {
        let is_up = peer.received_at.elapsed() <= LIVENESS_TIMEOUT;
        nodes.push((node_id, if is_up { EventType::NodeUp } else { EventType::NodeDown }));
        if is_up
            && peer
                .status
                .groups
                .iter()
                .any(|replica| replica.is_leader && replica.group == u32::from(group.0))
        {
            leader = Leader::OtherNode;
        }
    }
    if node.router.leads(group).is_some() {
        leader = Leader::ThisNode;
    }
    (nodes, leader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_emits_each_change_once() {
        let mut reported = ReportedStates::default();
        for (event, leader, is_emitted, reason) in [
            (EventType::NodeUp, Leader::OtherNode, false, "only the leader should emit"),
            (EventType::NodeUp, Leader::ThisNode, false, "a new leader should not repeat it"),
            (EventType::NodeDown, Leader::Unknown, false, "should wait for a leader"),
            (EventType::NodeDown, Leader::ThisNode, true, "should emit the pending change"),
            (EventType::NodeDown, Leader::ThisNode, false, "should emit a change only once"),
            (EventType::NodeUp, Leader::ThisNode, true, "should emit the recovery"),
        ] {
            let expected = if is_emitted { vec![(2, event)] } else { Vec::new() };
            assert_eq!(reported.update(vec![(2, event)], leader), expected, "{reason}");
        }
    }
}
