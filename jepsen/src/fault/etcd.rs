//! Kills etcd or disconnects it from the nodes. Replica placement cannot change without etcd, but
//! everything else must keep working.

use rand::RngExt;
use rand::rngs::StdRng;

use super::targets::shuffled_hosts;
use super::{ActiveFault, InjectError};
use crate::cluster::Cluster;
use crate::cluster::links::cut_between;

pub(super) async fn kill(cluster: &Cluster) -> Result<ActiveFault, InjectError> {
    cluster.kill_etcd().await;
    let cluster = cluster.clone();
    Ok(ActiveFault::new("etcd killed", async move {
        cluster.start_etcd().await?;
        Ok("etcd is ready again".into())
    }))
}

/// Disconnects etcd from all nodes or from a random subset.
pub(super) fn disconnect(cluster: &Cluster, rng: &mut StdRng) -> Result<ActiveFault, InjectError> {
    let switch = cluster
        .switch()
        .ok_or_else(|| InjectError::Skipped("the machines have no network namespaces".into()))?;
    let cut_all = rng.random_bool(0.5);
    let hosts = shuffled_hosts(cluster, rng);
    let count = if cut_all { hosts.len() } else { rng.random_range(1..=hosts.len()) };
    let fault = cut_between(&[switch.etcd()], &hosts[..count]);
    Ok(super::links::apply(
        cluster,
        switch,
        fault,
        format!("etcd disconnected from machines {:?}", &hosts[..count]),
    ))
}
