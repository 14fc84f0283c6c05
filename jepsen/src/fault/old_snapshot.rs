//! Restarts a node from a copy of its data directory that is several seconds old, as after
//! restoring a volume snapshot.
//!
//! The copy is intact, but lacks votes and entries that the node has since acknowledged. The node
//! must learn this from its peers, and replace its replicas under new IDs.
//!
//! Injecting the fault takes the copy, and ending it restores the copy, so the planned duration is
//! the copy's age. As with a wiped disk, the fault lasts until the replicas are replaced.

use std::path::Path;
use std::time::Duration;

use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, sleep_until};

use super::bit_rot::remove_corrupt_databases;
use super::targets::{choose_target, describe_host, one_of, require_healthy_shards};
use super::wipe::{REPLACEMENT_TIMEOUT, rejoin};
use super::{ActiveFault, InjectError};
use crate::cluster::{Cluster, ClusterError};

/// Long enough for the peers, which poll once a second, to see state that the copy lacks.
const AGE_MIN: Duration = Duration::from_secs(3);
/// How long the node stays down. After five seconds, its shards have elected leaders that never
/// replicated to it.
const DOWNTIMES: [Duration; 2] = [Duration::ZERO, Duration::from_secs(5)];

pub(super) async fn inject(
    cluster: &Cluster,
    rng: &mut StdRng,
) -> Result<ActiveFault, InjectError> {
    require_healthy_shards(cluster).await?;
    let host = choose_target(cluster, rng)?;
    let downtime = one_of(rng, &DOWNTIMES);
    let name = describe_host(cluster, host);
    let mut replicas = cluster.replicas_on(host).await?;
    let snapshot = cluster.take_snapshot(host).await?;
    let taken_at = Instant::now();
    let cluster = cluster.clone();
    Ok(ActiveFault::new(format!("copied the data directory of {name}"), async move {
        sleep_until(taken_at + AGE_MIN).await;
        let not_restored =
            |reason: &str| ClusterError::NoEffect(format!("the copy was not restored: {reason}"));
        // Another fault may have degraded the cluster or moved replicas since the copy was taken.
        require_healthy_shards(&cluster).await.map_err(|error| not_restored(&error.to_string()))?;
        let current_replicas = cluster.replicas_on(host).await;
        replicas.extend(current_replicas.map_err(|error| not_restored(&error.to_string()))?);
        let last_synced = |data_dir: &Path| std::fs::read(data_dir.join("synced")).ok();
        if last_synced(&cluster.data_dir(host)?) == last_synced(&snapshot) {
            return Err(not_restored("the node has written nothing since"));
        }
        let age = taken_at.elapsed();
        cluster.restore_snapshot(host, &snapshot).await?;
        cluster.mark_lost(replicas);
        sleep(downtime).await;
        let result = rejoin(&cluster, host, REPLACEMENT_TIMEOUT).await?;
        remove_corrupt_databases(&cluster.data_dir(host)?);
        Ok(format!("rolled back by {age:.1?} and down for {downtime:?}; {result}"))
    }))
}
