//! Tells those who watch that a node is up or down.
//!
//! Every node sees it, and one tells: the leader of shard 0. A page of events always waits for that node, but may pass over
//! the leader of group 0. While nobody leads, changes are kept for the next leader, so the end of the leader itself is told as well.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::events::What;
use boomerang_task::{GroupId, ShardId};

use super::cluster::ANSWERS_WITHIN;
use crate::node::Node;

const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leader {
    ThisNode,
    Another,
    Nobody,
}

/// The last event about each other node, whichever node had to tell it.
#[derive(Default)]
struct Told(BTreeMap<u64, What>);

impl Told {
    /// Takes note of how the nodes are now, and returns the changes that this node has to tell.
    fn update(&mut self, mut nodes: Vec<(u64, What)>, leader: Leader) -> Vec<(u64, What)> {
        nodes.retain(|(node_id, what)| self.0.get(node_id) != Some(what));
        if leader != Leader::Nobody {
            self.0.extend(nodes.iter().copied());
        }
        if leader == Leader::ThisNode { nodes } else { Vec::new() }
    }
}

/// For as long as the node runs.
pub(crate) async fn run(node: Arc<Node>) {
    let mut told = Told::default();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let (nodes, leader) = look(&node);
        for (node_id, what) in told.update(nodes, leader) {
            node.metrics.events.tell_of_node(node.clock.now_ms(), what, node_id);
        }
    }
}

/// The state of each node that was ever heard, and who leads shard 0.
fn look(node: &Node) -> (Vec<(u64, What)>, Leader) {
    let group = GroupId::of_shard(ShardId(0));
    let (mut nodes, mut leader) = (Vec::new(), Leader::Nobody);
    for (node_id, heard) in node.cluster.statuses() {
        let is_up = heard.at.elapsed() <= ANSWERS_WITHIN;
        nodes.push((node_id, if is_up { What::NodeUp } else { What::NodeDown }));
        if is_up && heard.status.groups.iter().any(|held| held.leads && held.group == u32::from(group.0)) {
            leader = Leader::Another;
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
    fn a_change_is_told_once_by_whoever_leads() {
        let mut told = Told::default();
        for (what, leader, is_told, why) in [
            (What::NodeUp, Leader::Another, false, "the leader tells it"),
            (What::NodeUp, Leader::ThisNode, false, "the leader before has told it"),
            (What::NodeDown, Leader::Nobody, false, "it waits for a leader"),
            (What::NodeDown, Leader::ThisNode, true, "nobody has told it yet"),
            (What::NodeDown, Leader::ThisNode, false, "nothing has changed"),
            (What::NodeUp, Leader::ThisNode, true, "it is back"),
        ] {
            let expected = if is_told { vec![(2, what)] } else { Vec::new() };
            assert_eq!(told.update(vec![(2, what)], leader), expected, "{why}");
        }
    }
}
