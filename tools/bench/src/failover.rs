//! `boomerang-bench failover`: how long a shard's deliveries pause when its leader is killed.
//!
//! Fires a steady stream of tasks on a local cluster and kills the nodes one at a time. A shard's
//! gap is the time from the old leader's last delivery to the new leader's first. The Raft term in
//! a delivery's fencing token shows which leader sent it.
//!
//! A shard with no tasks due would appear to have a longer gap, so every shard must have tasks due
//! at all times. The tasks therefore have random idempotency keys, which distribute them evenly
//! over the shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Map, json};
use tokio::task::JoinSet;

use super::args::FailoverBench;
use super::deliveries::{Arrival, DueTimes, histogram};
use super::load::{RegistrationStats, now_ms};
use super::local_cluster::LocalCluster;
use super::report::Report;
use super::{Bench, configuration};
use boomerang_client::Options;
use boomerang_core::{Protocol, ShardId, Slots};
use boomerang_receiver::Percentiles;
use boomtool::{Global, ToolError, millis};

/// How far in advance tasks are registered. Registrations stall during a failover too. This value
/// is longer than any gap, so the tasks that are due during a gap are already stored.
const LEAD: Duration = Duration::from_secs(8);
/// The stream of tasks is registered in slices, each covering this much time.
const SLICE: Duration = Duration::from_millis(200);
/// A kill counts as a failed check if the node's shards do not resume deliveries within this time.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn run(args: FailoverBench, global: &Global) -> Result<Report, ToolError> {
    let FailoverBench { kills, nodes, pending, rate, pause, wait, server, load } = args;
    let mut cluster = LocalCluster::start(nodes, server, global, load.quiet).await?;
    let params =
        json!({ "kills": kills, "pending": pending, "rate": rate, "pause_ms": millis(pause) });
    let configuration = configuration(&load, cluster.configuration(), params);
    // A request may have to wait for a new leader to be elected, or for its node to restart.
    let options = Options { request_timeout: wait, ..cluster.options() };
    let expected = rate * (LEAD + (pause + LEAD) * u32::from(kills)).as_secs();
    let bench = Bench::connect(&load, options, Protocol::Tcp, expected).await?;
    let background =
        bench.register("registering pending", pending, DueTimes::In(millis(PENDING_DELAY))).await;
    let mut report =
        measure(&mut cluster, bench, KillPlan { kills, rate, pause: Some(pause), wait }).await?;
    report.extra.extend([
        ("pending_acknowledged".to_owned(), json!(background.acknowledged.len())),
        ("pending_failures".to_owned(), json!(background.failures)),
    ]);
    Ok(Report { configuration, ..report })
}

/// Parameters for the kills and the stream of tasks.
pub(super) struct KillPlan {
    pub kills: u16,
    /// Tasks per second.
    pub rate: u64,
    /// Time from a node's restart to the next kill. `None` waits until leadership is balanced
    /// again.
    pub pause: Option<Duration>,
    /// How long after the last due time an undelivered task counts as lost.
    pub wait: Duration,
}

/// Kills the nodes in rotation and measures the gaps. The cluster may already store tasks.
pub(super) async fn measure(
    cluster: &mut LocalCluster,
    bench: Bench,
    plan: KillPlan,
) -> Result<Report, ToolError> {
    let KillPlan { kills, rate, pause, wait } = plan;
    // Without idempotency keys, each slice would go to a single shard, and other shards could be
    // idle for seconds even without a fault.
    let bench = Arc::new(bench.with_batches(1, true));

    let stop = Arc::new(AtomicBool::new(false));
    // The `JoinSet` aborts the producer if this function returns early with an error.
    let mut producer = JoinSet::new();
    producer.spawn(register_stream(bench.clone(), rate, stop.clone()));
    // Wait until the first tasks are due.
    tokio::time::sleep(LEAD).await;
    let mut gaps = histogram();
    let mut rounds = Vec::new();
    let mut violations = Vec::new();
    for kill in 0..kills {
        match pause {
            Some(pause) => tokio::time::sleep(pause).await,
            None => cluster.wait_until_balanced().await?,
        }
        let victim = usize::from(kill) % cluster.addresses().len();
        let slots = bench.clients[0].slots().await?;
        let led_shards = bench.clients[0].shards_led_by(&cluster.addresses()[victim]).await?;
        let terms_before = latest_terms(&slots, &bench.arrivals.since(0));
        let offset = bench.arrivals.len();
        cluster.kill(victim);
        let killed_at = Instant::now();
        let round_gaps =
            wait_for_new_terms(&bench, offset, &terms_before, &led_shards, &slots).await;
        for gap_us in round_gaps.values() {
            gaps.saturating_record(*gap_us);
        }
        if round_gaps.len() < led_shards.len() {
            violations.push(format!(
                "{} shards of node {} did not resume deliveries",
                led_shards.len() - round_gaps.len(),
                victim + 1
            ));
        }
        rounds.push(json!({
            "node": victim + 1,
            "shards": led_shards.len(),
            "shards_resumed": round_gaps.len(),
            "gap_us_max": round_gaps.values().max(),
            "took_ms": millis(killed_at.elapsed()),
        }));
        cluster.restart(victim).await?;
    }
    stop.store(true, Ordering::Relaxed);
    let registrations = producer.join_all().await.remove(0);
    let stats = bench.wait_for_deliveries(&registrations.acknowledged, wait).await;
    let extra = Map::from_iter([
        ("gap_us".to_owned(), json!(Percentiles::from_histogram(&gaps))),
        ("gaps".to_owned(), json!(gaps.len())),
        ("rounds".to_owned(), json!(rounds)),
    ]);
    let configuration = json!({ "kills": kills, "rate": rate });
    Ok(Report {
        violations,
        ..Report::from_deliveries("failover", configuration, registrations, stats, true, extra)
    })
}

/// Delay until the `--pending` background tasks are due.
const PENDING_DELAY: Duration = Duration::from_secs(3600);

/// Registers `rate` tasks per second, each due [`LEAD`] later, until `stop` is set.
async fn register_stream(bench: Arc<Bench>, rate: u64, stop: Arc<AtomicBool>) -> RegistrationStats {
    let mut total = RegistrationStats::new();
    let slice_ms = millis(SLICE);
    let tasks = (rate * slice_ms / 1000).max(1);
    let mut first_ms = now_ms() + millis(LEAD);
    let mut slices = tokio::time::interval(SLICE);
    while !stop.load(Ordering::Relaxed) {
        slices.tick().await;
        let due_times = DueTimes::Spread { first_ms, spread_ms: slice_ms, tasks };
        // If registration has fallen behind, skip ahead so that no task is due before it is stored.
        first_ms = (first_ms + slice_ms).max(now_ms() + millis(LEAD) / 2);
        total.merge(bench.register("firing", tasks, due_times).await);
    }
    total
}

/// Returns, for each shard, the highest term seen in a delivery and the arrival time of the last
/// delivery in that term.
fn latest_terms(slots: &Slots, arrivals: &[Arrival]) -> BTreeMap<ShardId, (u64, u64)> {
    let mut terms = BTreeMap::new();
    for arrival in arrivals {
        let (term, last_us) = terms
            .entry(slots.shard_of(arrival.task_id.slot()))
            .or_insert((arrival.fence.term, arrival.arrived_us));
        if arrival.fence.term >= *term {
            *term = arrival.fence.term;
            *last_us = arrival.arrived_us;
        }
    }
    terms
}

/// Waits until every shard in `led_shards` has delivered in a new term, and returns the gaps in
/// microseconds. After [`RESUME_TIMEOUT`], returns only the gaps seen so far.
///
/// `offset` is the number of deliveries before the kill. `terms_before` is the result of
/// [`latest_terms`] for those deliveries.
async fn wait_for_new_terms(
    bench: &Bench,
    offset: usize,
    terms_before: &BTreeMap<ShardId, (u64, u64)>,
    led_shards: &[ShardId],
    slots: &Slots,
) -> BTreeMap<ShardId, u64> {
    let deadline = Instant::now() + RESUME_TIMEOUT;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut terms: BTreeMap<ShardId, (u64, u64)> = terms_before.clone();
        let mut gaps = BTreeMap::new();
        for arrival in bench.arrivals.since(offset) {
            let shard = slots.shard_of(arrival.task_id.slot());
            if gaps.contains_key(&shard) || !led_shards.contains(&shard) {
                continue;
            }
            match terms.get(&shard) {
                Some((term, last_us)) if arrival.fence.term > *term => {
                    gaps.insert(shard, arrival.arrived_us.saturating_sub(*last_us));
                }
                Some((term, _)) if arrival.fence.term < *term => {}
                // A delivery of the old leader that arrived late, or the shard's first delivery.
                _ => {
                    terms.insert(shard, (arrival.fence.term, arrival.arrived_us));
                }
            }
        }
        if gaps.len() == led_shards.len() || Instant::now() > deadline {
            return gaps;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use boomerang_client::fake::task_id;
    use boomerang_core::Fence;

    #[test]
    fn latest_terms_ignores_stale_deliveries() {
        let arrival = |term, arrived_us| Arrival {
            task_id: task_id(1),
            occurrence: 0,
            fence: Fence { term, seq: 1 },
            arrived_us,
        };
        // A stale delivery from the old leader arrives last.
        let terms =
            latest_terms(&Slots::even(2), &[arrival(2, 10), arrival(3, 30), arrival(2, 40)]);
        assert_eq!(terms.into_values().collect::<Vec<_>>(), [(3, 30)]);
    }
}
