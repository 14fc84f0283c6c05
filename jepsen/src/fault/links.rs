//! Slow links, and links that drop, duplicate and reorder packets. Each fault affects either all
//! links between nodes or only those of one node.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::targets::{choose_target, describe_host};
use super::{ActiveFault, InjectError};
use crate::cluster::links::{Host, Link, LinkFault, among, around};
use crate::cluster::{Cluster, VirtualSwitch};

pub(super) fn inject_slow(cluster: &Cluster, rng: &mut StdRng) -> Result<ActiveFault, InjectError> {
    let delay = Duration::from_millis(rng.random_range(5..=120));
    let jitter = delay.mul_f64(rng.random_range(0.0..1.0));
    let link = Link { delay, jitter, ..Link::default() };
    inject(cluster, rng, link, format!("delay {delay:?}, jitter up to {jitter:.0?}"))
}

pub(super) fn inject_lossy(
    cluster: &Cluster,
    rng: &mut StdRng,
) -> Result<ActiveFault, InjectError> {
    let loss = rng.random_range(0.01..0.15);
    let duplicate = rng.random_range(0.0..0.05);
    let reorder = rng.random_range(0.0..0.10);
    let link = Link { loss, duplicate, reorder, ..Link::default() };
    let percent = |fraction: f64| format!("{:.1} %", fraction * 100.0);
    let detail = format!(
        "{} dropped, {} duplicated, {} reordered",
        percent(loss),
        percent(duplicate),
        percent(reorder)
    );
    inject(cluster, rng, link, detail)
}

fn inject(
    cluster: &Cluster,
    rng: &mut StdRng,
    link: Link,
    detail: String,
) -> Result<ActiveFault, InjectError> {
    let switch = cluster
        .switch()
        .ok_or_else(|| InjectError::Skipped("the machines have no network namespaces".into()))?;
    let all_nodes = rng.random_bool(0.5);
    let host = choose_target(cluster, rng)?;
    let nodes: Vec<Host> = cluster.node_hosts().collect();
    let (fault, scope) = if all_nodes {
        (among(&nodes, link), "between all nodes".to_owned())
    } else {
        (around(host, &nodes, link), format!("to and from {}", describe_host(cluster, host)))
    };
    Ok(apply(cluster, switch, fault, format!("{scope}: {detail}")))
}

/// Applies `fault` to the links until the returned fault is ended.
pub(super) fn apply(
    cluster: &Cluster,
    switch: &VirtualSwitch,
    fault: LinkFault,
    detail: String,
) -> ActiveFault {
    let id = switch.apply(fault);
    let cluster = cluster.clone();
    ActiveFault::new(detail, async move {
        if let Some(switch) = cluster.switch() {
            switch.remove(id);
        }
        Ok("links restored".into())
    })
}
