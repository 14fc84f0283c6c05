//! `jepsen run --soak`: a long test that checks that resource usage does not grow.
//!
//! It is an ordinary test run with three differences:
//!
//! - [`bulk`] adds many more tasks than a history could hold, so that a small leak per task shows.
//! - The faults are those of routine operation: restarts, short pauses and a slow disk. The last
//!   node is never restarted, because a restart would hide a leak.
//! - [`samples`] records the resource usage of each node, and checks it for growth.

mod bulk;
mod samples;
mod slow_syncs;

use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tokio_util::sync::CancellationToken;

use crate::check::Verdict;
use crate::cluster::links::Host;
use crate::cluster::{Cluster, ClusterError};
use crate::fault::FaultKind;
use crate::history::{EventType, FaultEvent, FaultStage};
use crate::workload::{Target, WorkloadError};
use bulk::BulkLoad;
use samples::Sample;

/// The workloads that leave nothing behind. The others store dead letters, idempotency keys or
/// finished work for longer than a soak test lasts, which would look like a leak.
pub const WORKLOADS: [&str; 4] = ["one-shot", "races", "recurring", "fenced"];
/// Task history is retained for a day by default, so its growth would look like a leak too.
pub const NODE_FLAGS: [&str; 1] = ["--history-retention=0s"];

/// Tasks per second in the bulk load, for each operation per second of the recorded workloads.
const BULK_RATE_FACTOR: u32 = 25;
const RESTART_INTERVAL: Duration = Duration::from_secs(120);
/// A short test restarts nodes more often, so that it has time for this many restarts.
const RESTARTS_MIN: u32 = 4;
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE_INTERVAL: Duration = Duration::from_secs(11);
const PAUSE_DURATION: Duration = Duration::from_millis(300);
const SLOW_SYNCS_INTERVAL: Duration = Duration::from_secs(29);
/// A simulated noisy neighbor writes and syncs this many bytes to the nodes' disk.
const NEIGHBOR_BYTES: usize = 64 << 20;
const NEIGHBOR_INTERVAL: Duration = Duration::from_secs(37);

pub(crate) struct Soak {
    bulk: BulkLoad,
    samples: Vec<Sample>,
}

impl Soak {
    pub async fn connect(target: &Target, rate: u32) -> Result<Self, WorkloadError> {
        let bulk = BulkLoad::connect(target, rate.saturating_mul(BULK_RATE_FACTOR)).await?;
        Ok(Self { bulk, samples: Vec::new() })
    }

    /// Runs the bulk load and the faults until `stop` is cancelled, which must happen after `time`.
    /// Returns the number of restarts, or the first error.
    pub async fn run(
        &mut self,
        cluster: &Cluster,
        time: Duration,
        stop: &CancellationToken,
    ) -> Result<u64, ClusterError> {
        // The bulk load may overload the cluster, so it ends the fault-free period.
        record(cluster, "bulk-load", FaultStage::Note, "started".to_owned());
        let faults = async {
            let result = inject_faults(cluster, time, stop).await;
            stop.cancel();
            result
        };
        let (restarts, samples, ()) =
            tokio::join!(faults, samples::collect(cluster, stop), self.bulk.run(stop));
        self.samples = samples;
        restarts
    }

    /// Call this after all tasks have finished.
    pub fn verdicts(&self) -> [Verdict; 2] {
        [self.bulk.verdict(), samples::verdict(&self.samples)]
    }

    pub fn write_report(&self, dir: &Path) -> io::Result<()> {
        samples::write_report(dir, &self.samples)
    }
}

async fn inject_faults(
    cluster: &Cluster,
    time: Duration,
    stop: &CancellationToken,
) -> Result<u64, ClusterError> {
    let every = |period: Duration| {
        let mut ticks = interval_at(Instant::now() + period, period);
        // A restart takes a while. Do not catch up on the missed ticks in a burst afterwards.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    };
    let restart_interval = RESTART_INTERVAL.min(time / (RESTARTS_MIN + 1));
    let mut restart_ticks = every(restart_interval);
    let mut pause_ticks = every(PAUSE_INTERVAL.min(restart_interval));
    let mut slow_sync_ticks = every(SLOW_SYNCS_INTERVAL.min(restart_interval));
    let mut neighbor_ticks = every(NEIGHBOR_INTERVAL.min(restart_interval));
    let mut rng = StdRng::seed_from_u64(cluster.settings().seed);
    let restartable = cluster.settings().nodes - 1;
    let mut restarts = 0;
    let mut can_slow_syncs = true;
    while !stop.is_cancelled() {
        tokio::select! {
            () = stop.cancelled() => {}
            _ = restart_ticks.tick() => {
                // Each pass over the nodes uses one method: first graceful restarts, then kills.
                let is_graceful = (restarts / restartable).is_multiple_of(2);
                restart(cluster, 1 + restarts % restartable, is_graceful).await?;
                restarts += 1;
            }
            _ = pause_ticks.tick() => pause(cluster, rng.random_range(cluster.node_hosts())).await?,
            _ = slow_sync_ticks.tick(), if can_slow_syncs => {
                can_slow_syncs = delay_syncs(cluster, &mut rng).await;
            }
            _ = neighbor_ticks.tick() => compete_for_disk(cluster).await?,
        }
    }
    Ok(restarts as u64)
}

async fn restart(cluster: &Cluster, host: Host, is_graceful: bool) -> Result<(), ClusterError> {
    let kind = if is_graceful { FaultKind::RollingRestart } else { FaultKind::Kill };
    record(cluster, kind.name(), FaultStage::Begin, format!("stopping machine {host}"));
    if !is_graceful {
        cluster.kill_node(host).await?;
    } else if cluster.terminate_node(host, STOP_TIMEOUT).await? != Some(0) {
        return Err(ClusterError::Io {
            action: format!("stop the node on machine {host}"),
            source: io::Error::other(format!(
                "it did not exit with code 0 within {STOP_TIMEOUT:?}"
            )),
        });
    }
    cluster.start_node(host).await?;
    cluster.wait_until_ready(host, READY_TIMEOUT).await?;
    record(cluster, kind.name(), FaultStage::End, format!("machine {host} is ready"));
    Ok(())
}

async fn pause(cluster: &Cluster, host: Host) -> Result<(), ClusterError> {
    let name = FaultKind::Pause.name();
    record(cluster, name, FaultStage::Begin, format!("machine {host} paused"));
    cluster.pause_node(host)?;
    sleep(PAUSE_DURATION).await;
    cluster.resume_node(host)?;
    record(cluster, name, FaultStage::End, format!("machine {host} resumed"));
    Ok(())
}

/// Delays a few Raft log syncs on some of the nodes. Returns false if this computer cannot do that.
async fn delay_syncs(cluster: &Cluster, rng: &mut StdRng) -> bool {
    let mut pids: Vec<u32> = cluster.statuses().iter().filter_map(|status| status.pid).collect();
    pids.shuffle(rng);
    pids.truncate(rng.random_range(cluster.node_hosts()));
    let result = slow_syncs::inject(pids).await;
    let detail = match &result {
        Ok(count) => format!("{count} syncs delayed"),
        Err(reason) => {
            tracing::warn!(reason, "continuing without slow syncs");
            format!("not done: {reason}")
        }
    };
    record(cluster, "slow-syncs", FaultStage::Note, detail);
    result.is_ok()
}

async fn compete_for_disk(cluster: &Cluster) -> Result<(), ClusterError> {
    let path = cluster.disk(1)?.join("neighbor");
    let action = format!("write {}", path.display());
    let writing = tokio::task::spawn_blocking(move || {
        let mut file = std::fs::File::create(&path)?;
        file.write_all(&vec![1; NEIGHBOR_BYTES])?;
        file.sync_all()?;
        std::fs::remove_file(path)
    });
    let result = writing.await.expect("writing does not panic");
    result.map_err(|source| ClusterError::Io { action, source })
}

fn record(cluster: &Cluster, fault: &str, stage: FaultStage, detail: String) {
    let event = FaultEvent { fault: fault.to_owned(), stage, detail };
    cluster.recorder().record(EventType::Fault(event));
}
