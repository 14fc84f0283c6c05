//! Cuts a shard leader off from the receivers, as a wrong firewall rule would. The node still
//! reaches its peers, etcd and clients, so it must relay its attempts through a peer.

use std::time::Duration;

use rand::rngs::StdRng;

use super::targets::{EFFECT_TIMEOUT, choose_leader, describe_host};
use super::{ActiveFault, InjectError};
use crate::cluster::links::{Egress, Link};
use crate::cluster::{Cluster, ClusterError};
use crate::polling;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn inject(
    cluster: &Cluster,
    rng: &mut StdRng,
    egress: Egress,
) -> Result<ActiveFault, InjectError> {
    let switch = cluster
        .switch()
        .ok_or_else(|| InjectError::Skipped("the machines have no network namespaces".into()))?;
    let host = choose_leader(cluster, rng)?;
    let detail = format!("{} cannot reach the receivers", describe_host(cluster, host));
    let blocked_before = switch.blocked_callbacks(host);
    let id = switch.apply(vec![(host, switch.clients(), Link { egress, ..Link::default() })]);
    let cluster = cluster.clone();
    Ok(ActiveFault::new(detail, async move {
        let switch = cluster.switch().expect("the fault was injected through the switch");
        let count_blocked = || {
            std::future::ready(match switch.blocked_callbacks(host) - blocked_before {
                0 => Err(ClusterError::NoEffect(format!("machine {host} sent no callback"))),
                blocked => Ok(blocked),
            })
        };
        let blocked = polling::retry_request(EFFECT_TIMEOUT, POLL_INTERVAL, count_blocked).await;
        switch.remove(id);
        Ok(format!("egress restored on machine {host}; {} packets were blocked", blocked?))
    }))
}
