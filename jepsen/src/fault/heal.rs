//! Restores the cluster to full health, undoing anything that a fault may have left behind.

use std::time::Duration;

use super::run::record_recovery;
use super::{clock, disk_full, targets};
use crate::cluster::{Cluster, ClusterError, Skew, ToolOutput};
use crate::history::EventType;
use crate::polling;

/// Time allowed for all shards to become fully replicated after the last fault.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Restores all links, disks and clocks, starts etcd and every node, and undrains all nodes. Then
/// waits until every shard is fully replicated and records [`EventType::Healed`] in the history.
pub async fn heal(cluster: &Cluster) -> Result<(), ClusterError> {
    if let Some(switch) = cluster.switch() {
        switch.remove_all();
    }
    cluster.start_etcd().await?;
    for host in cluster.node_hosts() {
        // This fails if the disk is not frozen, which is the normal case.
        let _ = cluster.thaw_disk(host).await;
        cluster.resume_node(host)?;
        disk_full::free_space(cluster, host)?;
        cluster.set_clock(host, Skew::default())?;
        // Start all nodes before waiting, because a node may need its peers to become ready.
        cluster.start_node(host).await?;
    }
    for host in cluster.node_hosts() {
        if cluster.clock_was_skewed(host)? {
            record_recovery(cluster, format!("restarting machine {host} to reset its clock"));
            clock::reset_and_restart(cluster, host).await?;
        } else {
            targets::start_and_wait(cluster, host).await?;
        }
    }
    for node in draining_nodes(cluster).await? {
        undrain(cluster, &node).await?;
    }
    cluster.wait_until_replicated(REPLICATION_TIMEOUT).await?;
    cluster.recorder().record(EventType::Healed);
    Ok(())
}

/// Returns the IDs of the nodes that are marked as draining.
async fn draining_nodes(cluster: &Cluster) -> Result<Vec<String>, ClusterError> {
    let output = retry_boomtool(cluster, &["cluster", "status"]).await?;
    let draining_lines = output.lines.iter().filter(|line| line["draining"] == true);
    Ok(draining_lines.filter_map(|line| line["id"].as_u64()).map(|node| node.to_string()).collect())
}

/// Allows `node` to host replicas again.
pub(super) async fn undrain(cluster: &Cluster, node: &str) -> Result<(), ClusterError> {
    retry_boomtool(cluster, &["cluster", "undrain", node]).await.map(drop)
}

/// Retries a `boomtool` command until it succeeds, because etcd or a leader may still be
/// unavailable.
pub(super) async fn retry_boomtool(
    cluster: &Cluster,
    args: &[&str],
) -> Result<ToolOutput, ClusterError> {
    polling::retry_request(RETRY_TIMEOUT, RETRY_INTERVAL, || cluster.boomtool_checked(args)).await
}
