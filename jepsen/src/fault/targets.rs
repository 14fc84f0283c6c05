//! Helpers for choosing the target of a fault and for restarting nodes.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

use super::InjectError;
use crate::cluster::links::Host;
use crate::cluster::{Cluster, ClusterError, NodeState};

/// Total time for a node to replay its log and rejoin the cluster. Generous, to allow for a loaded
/// computer.
pub const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long [`start_and_wait`] waits for readiness before it tries again. Several tries may be
/// needed, because another fault that is still active can block the node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a fault that has had no effect yet is prolonged before it is ended anyway.
pub const EFFECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a fault waits for the shards to be healthy before it is skipped.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(10);

/// The machines whose nodes are up.
pub fn running_hosts(cluster: &Cluster) -> Vec<Host> {
    cluster
        .statuses()
        .into_iter()
        .filter(|status| status.state == NodeState::Up)
        .map(|status| status.host)
        .collect()
}

/// Picks a machine whose node is up, preferring a shard leader 75% of the time.
pub fn choose_target(cluster: &Cluster, rng: &mut StdRng) -> Result<Host, InjectError> {
    // Always draw all three values, so that later random choices do not depend on the cluster's
    // state.
    let prefer_leader = rng.random_bool(0.75);
    let leader_draw = rng.random::<u64>();
    let host_draw = rng.random::<u64>();
    let up_hosts = running_hosts(cluster);
    if up_hosts.is_empty() {
        return Err(InjectError::Skipped("no node is running".into()));
    }
    let leaders: Vec<u64> = cluster.leaders().values().map(|leader| leader.node).collect();
    let leader = pick(&leaders, leader_draw)
        .and_then(|node| cluster.node_status(*node))
        .map(|status| status.host);
    match leader.filter(|host| prefer_leader && up_hosts.contains(host)) {
        Some(host) => Ok(host),
        None => Ok(*pick(&up_hosts, host_draw).expect("at least one node is up")),
    }
}

/// Picks a machine whose node is up and leads a shard with tasks, that is, any shard other than the
/// system shard.
pub fn choose_leader(cluster: &Cluster, rng: &mut StdRng) -> Result<Host, InjectError> {
    let hosts: Vec<Host> = cluster
        .leaders()
        .range(1..)
        .filter_map(|(_, leader)| cluster.node_status(leader.node))
        .filter(|status| status.state == NodeState::Up)
        .map(|status| status.host)
        .collect();
    pick(&hosts, rng.random::<u64>())
        .copied()
        .ok_or_else(|| InjectError::Skipped("no running node leads a shard".into()))
}

/// Fails unless every shard is fully replicated. Only then can the cluster safely lose one disk.
pub async fn require_healthy_shards(cluster: &Cluster) -> Result<(), InjectError> {
    cluster.wait_until_replicated(HEALTHY_TIMEOUT).await.map_err(|error| {
        InjectError::Skipped(format!("losing a disk now could cost a shard its quorum: {error}"))
    })
}

fn pick<T>(items: &[T], number: u64) -> Option<&T> {
    let count = u64::try_from(items.len()).expect("the length fits in u64");
    items.get(
        usize::try_from(number.checked_rem(count)?).expect("the index is less than the length"),
    )
}

/// All machines in a random order.
pub fn shuffled_hosts(cluster: &Cluster, rng: &mut StdRng) -> Vec<Host> {
    let mut hosts: Vec<Host> = cluster.node_hosts().collect();
    hosts.shuffle(rng);
    hosts
}

pub fn one_of<T: Copy>(rng: &mut StdRng, options: &[T]) -> T {
    *options.choose(rng).expect("the list of options is not empty")
}

/// Describes a machine for the history: its current node and the Raft groups that the node leads.
pub fn describe_host(cluster: &Cluster, host: Host) -> String {
    let groups_led_by = |node| {
        cluster
            .leaders()
            .iter()
            .filter(|(_, leader)| leader.node == node)
            .map(|(group, _)| *group)
            .collect::<Vec<_>>()
    };
    match cluster.status(host) {
        Ok(status) => format!(
            "node {} (machine {host}, leads groups {:?})",
            status.node,
            groups_led_by(status.node)
        ),
        Err(error) => error.to_string(),
    }
}

/// Starts the node on `host` and waits until it is ready, restarting it if it exits. Returns the
/// time taken.
pub async fn start_and_wait(cluster: &Cluster, host: Host) -> Result<Duration, ClusterError> {
    let started = Instant::now();
    loop {
        cluster.start_node(host).await?;
        match cluster.wait_until_ready(host, ATTEMPT_TIMEOUT).await {
            Ok(()) => return Ok(started.elapsed()),
            Err(error) if started.elapsed() > READY_TIMEOUT => return Err(error),
            // The node may have exited, and the next start may succeed.
            Err(_) => {}
        }
    }
}
