//! Deletes a node's data directory. The node returns under its old ID or a new one, and the cluster
//! must replace the lost replicas without an operator.
//!
//! The fault lasts until all those replicas are replaced, because losing a second disk before then
//! could cost a shard its quorum.

use std::time::Duration;

use rand::rngs::StdRng;

use super::targets::{choose_target, describe_host, require_healthy_shards, start_and_wait};
use super::{ActiveFault, InjectError};
use crate::cluster::links::Host;
use crate::cluster::{Cluster, ClusterError};

/// Time allowed for copying replicas, excluding any time for which the cluster waits before it
/// replaces a down node's replicas (`node_grace`).
pub(super) const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The node keeps its ID, as a StatefulSet pod does. If `with_etcd` is set, etcd loses its data
/// too, and with it the record of which directory the ID belonged to.
pub(super) async fn keep_id(
    cluster: &Cluster,
    rng: &mut StdRng,
    with_etcd: bool,
) -> Result<ActiveFault, InjectError> {
    require_healthy_shards(cluster).await?;
    let host = choose_target(cluster, rng)?;
    let name = describe_host(cluster, host);
    let replicas = cluster.replicas_on(host).await?;
    cluster.wipe_node(host).await?;
    let mut detail = format!("{name} wiped, losing {} replicas", replicas.len());
    cluster.mark_lost(replicas);
    if with_etcd {
        cluster.wipe_etcd().await?;
        cluster.start_etcd().await?;
        detail.push_str("; etcd restarted with no data");
    }
    let cluster = cluster.clone();
    Ok(ActiveFault::new(detail, async move { rejoin(&cluster, host, REPLACEMENT_TIMEOUT).await }))
}

/// The machine returns as a new node. The old node stays down, so the cluster replaces its replicas
/// after `node_grace`.
pub(super) async fn replace(
    cluster: &Cluster,
    rng: &mut StdRng,
) -> Result<ActiveFault, InjectError> {
    require_healthy_shards(cluster).await?;
    let host = choose_target(cluster, rng)?;
    let name = describe_host(cluster, host);
    let new_node = cluster.replace_node(host).await?;
    let cluster = cluster.clone();
    Ok(ActiveFault::new(format!("{name} wiped; replaced by node {new_node}"), async move {
        rejoin(&cluster, host, cluster.settings().node_grace + REPLACEMENT_TIMEOUT).await
    }))
}

/// Starts the node on `host`, then waits up to `timeout` until its lost replicas are replaced.
pub(super) async fn rejoin(
    cluster: &Cluster,
    host: Host,
    timeout: Duration,
) -> Result<String, ClusterError> {
    let elapsed = start_and_wait(cluster, host).await?;
    cluster.wait_until_replicated(timeout).await?;
    Ok(format!("machine {host} is ready after {elapsed:.1?}; all lost replicas are replaced"))
}
