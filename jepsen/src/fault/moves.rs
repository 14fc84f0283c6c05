//! Moves one replica to another node.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::{ActiveFault, InjectError};
use crate::cluster::{Cluster, Group};

pub(super) async fn inject(
    cluster: &Cluster,
    rng: &mut StdRng,
) -> Result<ActiveFault, InjectError> {
    // Raft group 0 is the system shard. Every node replicates it, so it cannot be moved. Shard N is
    // group N + 1, and `boomtool cluster move` takes the shard number, hence `group - 1` below.
    let groups: Vec<Group> =
        cluster.groups().await?.into_iter().filter(|group| group.group > 0).collect();
    let group =
        groups.choose(rng).ok_or_else(|| InjectError::Skipped("there are no shards".into()))?;
    let replica_nodes: Vec<u64> = group.replicas.iter().map(|replica| replica.node_id).collect();
    let other_nodes: Vec<u64> = cluster
        .statuses()
        .iter()
        .map(|status| status.node)
        .filter(|node| !replica_nodes.contains(node))
        .collect();
    let source = replica_nodes.choose(rng);
    let target = other_nodes.choose(rng);
    let (Some(source), Some(target)) = (source, target) else {
        return Err(InjectError::Skipped(format!(
            "shard {} has no node to move a replica to",
            group.group - 1
        )));
    };
    let shard = (group.group - 1).to_string();
    let source = source.to_string();
    let target = target.to_string();
    cluster
        .boomtool_checked(&[
            "cluster",
            "move",
            &shard,
            "--from",
            &source,
            "--to",
            &target,
            "--no-wait",
        ])
        .await?;
    Ok(ActiveFault::new(format!("shard {shard} from node {source} to node {target}"), async {
        Ok("the move is not reverted".into())
    }))
}
