//! Clock faults: small skew on several machines, or large skew on one machine. Small skew stays
//! below the threshold of the server's clock guard, which stops a node from dispatching when its
//! clock disagrees with the other nodes' clocks.
//!
//! A node reads its skew from a file given by the test-only flag `--test-clock`. A running node
//! slews (adjusts its time gradually) toward a new time, and a starting node adopts it immediately.
//! Healing a large skew restarts the node, because slewing back could take hours.

use rand::RngExt;
use rand::rngs::StdRng;

use super::targets::{choose_target, describe_host, one_of, shuffled_hosts, start_and_wait};
use super::{ActiveFault, InjectError};
use crate::cluster::links::Host;
use crate::cluster::{Cluster, ClusterError, Skew};

/// Maximum error of a clock with small skew, in either direction and including drift. Tasks may
/// fire this much too early.
const SMALL_SKEW_US_MAX: u64 = 300_000;
/// Maximum initial offset. The rest of `SMALL_SKEW_US_MAX` is reserved for drift.
const OFFSET_US_MAX: i64 = 200_000;
/// Equals 60 ms per minute.
const DRIFT_PPM_MAX: i64 = 1_000;
const SECOND_US: i64 = 1_000_000;
/// A node stops dispatching when its clock differs from the cluster median by more than this. See
/// the server's `src/cluster/clock_guard.rs`.
const GUARD_THRESHOLD_US: u64 = 500_000;
/// Skew that can build up before the clock guard notices. The guard checks once per second. In one
/// second, slewing adds up to 100 ms of skew and drift another 50 ms. The rest allows for a check
/// whose packet is lost.
const UNDETECTED_SKEW_US: u64 = 300_000;

/// How early a task may fire while clocks are skewed. No other fault may cause an early delivery.
/// The three bounds add up, because the guard's threshold is relative to the cluster median, and
/// small skew can shift that median too.
pub const EARLY_US_MAX: u64 = SMALL_SKEW_US_MAX + GUARD_THRESHOLD_US + UNDETECTED_SKEW_US;

pub(super) fn inject_small_skew(
    cluster: &Cluster,
    rng: &mut StdRng,
) -> Result<ActiveFault, InjectError> {
    let hosts = shuffled_hosts(cluster, rng);
    let count = rng.random_range(1..=hosts.len());
    let mut details = Vec::new();
    for host in &hosts[..count] {
        let offset_us = rng.random_range(-OFFSET_US_MAX..=OFFSET_US_MAX);
        let drift_ppm = rng.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX);
        cluster.set_clock(*host, Skew { offset_us, drift_ppm })?;
        details
            .push(format!("machine {host} skewed by {} ms and {drift_ppm} ppm", offset_us / 1000));
    }
    let skewed_hosts = hosts[..count].to_vec();
    let cluster = cluster.clone();
    Ok(ActiveFault::new(details.join(", "), async move {
        skewed_hosts.iter().try_for_each(|host| cluster.set_clock(*host, Skew::default()))?;
        Ok(format!("clock skew removed on machines {skewed_hosts:?}; their nodes are slewing back"))
    }))
}

pub(super) async fn inject_large_skew(
    cluster: &Cluster,
    rng: &mut StdRng,
) -> Result<ActiveFault, InjectError> {
    let host = choose_target(cluster, rng)?;
    let seconds = one_of(rng, &[2, 30, 600, 3 * 3_600, 40 * 3_600]);
    let ahead = rng.random_bool(0.5);
    let drift_ppm = one_of(rng, &[0, 0, 50_000, -50_000]);
    let with_restart = rng.random_bool(0.5);
    let offset_us = if ahead { seconds * SECOND_US } else { -seconds * SECOND_US };
    let name = describe_host(cluster, host);
    cluster.set_clock(host, Skew { offset_us, drift_ppm })?;
    let mode = if with_restart { "applied with a restart" } else { "applied while running" };
    let detail = format!(
        "{name}: clock {} by {seconds} s, {drift_ppm} ppm, {mode}",
        if ahead { "ahead" } else { "behind" }
    );
    let cluster = cluster.clone();
    if with_restart && let Err(error) = restart(&cluster, host).await {
        cluster.set_clock(host, Skew::default())?;
        return Err(error.into());
    }
    Ok(ActiveFault::new(detail, async move {
        let elapsed = reset_and_restart(&cluster, host).await?;
        Ok(format!(
            "clock skew removed on machine {host}; node restarted and ready after {elapsed:.1?}"
        ))
    }))
}

/// Restarts the node without waiting until it is ready, because a node with a skewed clock may
/// never become ready.
async fn restart(cluster: &Cluster, host: Host) -> Result<(), ClusterError> {
    cluster.kill_node(host).await?;
    cluster.start_node(host).await
}

/// Removes the skew and restarts the node, so that it adopts the correct time immediately.
pub(super) async fn reset_and_restart(
    cluster: &Cluster,
    host: Host,
) -> Result<std::time::Duration, ClusterError> {
    cluster.set_clock(host, Skew::default())?;
    cluster.kill_node(host).await?;
    start_and_wait(cluster, host).await
}
