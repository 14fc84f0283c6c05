//! `boomerang-bench backup`: the duration of a backup and a restore, and how a backup affects
//! lateness and memory use.

use std::ops::Range;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Map, json};
use tokio::time::{sleep, timeout};

use super::args::{BackupBench, OpenLoopArgs};
use super::deliveries::{DeliveryStats, DueTimes, rounded};
use super::load::now_ms;
use super::local_cluster::LocalCluster;
use super::report::Report;
use super::{Bench, FAR_FUTURE, POLL_INTERVAL, configuration};
use boomerang_client::{Client, Options};
use boomerang_core::{InstantMs, ItemId, Protocol};
use boomtool::{Global, ToolError, millis, note};

/// Tasks per request for the pending tasks, as in the `bulk` row of `boomerang-bench table`.
const BULK_BATCH: u32 = 1_000;
/// Tasks per request for the tasks that fire. Each batch goes to one shard.
const STREAM_BATCH: u32 = 100;
/// The first task is due this long after the bulk registration, plus the time to register the tasks
/// that fire at [`REGISTERED_PER_MS`]. The node finishes its compactions meanwhile.
const LEAD_MS_MIN: u64 = 3_000;
const REGISTERED_PER_MS: u64 = 5;
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// The fields of `boomtool backup create --json` that the benchmark needs.
#[derive(Deserialize)]
struct BackupSummary {
    tasks: u64,
    bytes: u64,
}

struct Backups {
    /// When each backup ran.
    periods: Vec<Range<InstantMs>>,
    /// The largest rise of the node's resident memory above an earlier sample.
    memory_growth_bytes: u64,
    last: BackupSummary,
}

pub(super) async fn run(args: BackupBench, global: &Global) -> Result<Report, ToolError> {
    let BackupBench { tasks, rate, time, payload, wait, quiet, .. } = args;
    let BackupBench { ratio_max, lateness_max, memory_growth_max, .. } = args;
    let limits = Limits { ratio_max, lateness_max, memory_growth_max };
    let load = OpenLoopArgs { connections: 2, inflight_max: 2, payload, quiet }.load();
    let mut cluster = LocalCluster::start(1, args.server, global, quiet).await?;
    let params = json!({ "tasks": tasks, "rate": rate, "time_ms": millis(time) });
    let configuration = configuration(&load, cluster.configuration(), params);
    let spread_ms = 2 * millis(time);
    let firing = rate * spread_ms / 1_000;
    let options = Options { request_timeout: wait, ..cluster.options() };
    let bench = Bench::connect(&load, options, Protocol::Tcp, firing).await?;

    let bench = bench.with_batches(BULK_BATCH, false);
    let bulk = bench.register("registering pending", tasks, FAR_FUTURE).await;
    if let Some((message, count)) = bulk.failures.first_key_value() {
        return Err(ToolError::Failed(format!("cannot register {count} pending tasks: {message}")));
    }

    let bench = bench.with_batches(STREAM_BATCH, false);
    let first_ms = now_ms() + LEAD_MS_MIN + firing / REGISTERED_PER_MS;
    let due_times = DueTimes::Spread { first_ms, spread_ms, tasks: firing };
    let registrations = bench.register("registering", firing, due_times).await;
    bench.progress.phase("firing without a backup", 0);
    let baseline = first_ms..first_ms + millis(time);
    sleep(Duration::from_millis(baseline.end.saturating_sub(now_ms()))).await;
    bench.progress.phase("firing during backups", 0);
    let Backups { periods, memory_growth_bytes, last } =
        back_up_until(&cluster, first_ms + spread_ms).await?;
    let stats = bench.wait_for_deliveries(&registrations.acknowledged, wait).await;
    let due_in = |periods: &[Range<InstantMs>]| {
        let mut due: Vec<(ItemId, InstantMs)> = registrations.acknowledged.clone();
        due.retain(|(_, due_ms)| periods.iter().any(|period| period.contains(due_ms)));
        bench.arrivals.compare(&due)
    };
    let without_backup = due_in(std::slice::from_ref(&baseline));
    let during_backup = due_in(&periods);

    bench.progress.phase("restoring", 0);
    // A connected client would log in to the restored node, and delay its start.
    bench.clients.iter().for_each(Client::disconnect);
    let (restore_time, start_time) = cluster.restore().await?;
    let restored_tasks = wait_for_tasks(&cluster, last.tasks, wait).await?;
    bench.finish(Vec::new()).await;

    let backup_ms = periods.iter().map(|period| period.end - period.start).max().unwrap_or(0);
    if backup_ms > millis(time) {
        note("a backup outlasted the tasks that fire; increase --time");
    }
    let bulk_ms = millis(bulk.elapsed).max(1);
    let ratio = |duration_ms: u64| rounded(duration_ms as f64 / bulk_ms as f64, 2);
    let backup_ratio = ratio(backup_ms);
    let restore_ratio = ratio(millis(restore_time + start_time));
    let growth_mb = rounded(memory_growth_bytes as f64 / 1e6, 1);
    let mut violations = Vec::new();
    if last.tasks < tasks || restored_tasks != last.tasks {
        violations.push(format!(
            "{tasks} tasks were pending, the backup has {}, and the restored node has \
             {restored_tasks}",
            last.tasks
        ));
    }
    let ratios = [("backup", backup_ratio), ("restore", restore_ratio)];
    violations.extend(limits.violations(ratios, &during_backup, growth_mb));
    let extra = Map::from_iter([
        ("bulk_registration_ms".to_owned(), json!(bulk_ms)),
        (
            "backup".to_owned(),
            json!({
                "count": periods.len(), "slowest_ms": backup_ms, "ratio": backup_ratio,
                "bytes": last.bytes, "tasks": last.tasks,
            }),
        ),
        (
            "restore".to_owned(),
            json!({
                "command_ms": millis(restore_time), "start_ms": millis(start_time),
                "ratio": restore_ratio, "tasks": restored_tasks,
            }),
        ),
        ("without_backup_us".to_owned(), json!(without_backup.lateness_us)),
        ("during_backup_us".to_owned(), json!(during_backup.lateness_us)),
        ("fired_during_backup".to_owned(), json!(during_backup.fired)),
        ("memory_growth_mb".to_owned(), json!(growth_mb)),
    ]);
    let report =
        Report::from_deliveries("backup", configuration, registrations, stats, false, extra);
    Ok(Report { violations, ..report })
}

/// The flags that limit the cost of a backup.
struct Limits {
    ratio_max: f64,
    lateness_max: Duration,
    memory_growth_max: u32,
}

impl Limits {
    fn violations(
        &self,
        ratios: [(&str, f64); 2],
        during_backup: &DeliveryStats,
        growth_mb: f64,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        for (name, ratio) in ratios {
            if ratio > self.ratio_max {
                violations.push(format!(
                    "the {name} took {ratio} times as long as the registration, more than \
                     --ratio-max ({})",
                    self.ratio_max
                ));
            }
        }
        if during_backup.fired == 0 {
            violations.push("no task was due during a backup; increase --rate".to_owned());
        }
        let p99 = Duration::from_micros(during_backup.lateness_us.p99);
        if p99 >= self.lateness_max {
            violations.push(format!(
                "p99 lateness during backups was {p99:?}, not under --lateness-max ({:?})",
                self.lateness_max
            ));
        }
        if growth_mb >= f64::from(self.memory_growth_max) {
            violations.push(format!(
                "memory grew by {growth_mb} MB, not under --memory-growth-max ({} MB)",
                self.memory_growth_max
            ));
        }
        violations
    }
}

/// Takes one backup after another, until one ends after `until_ms`.
async fn back_up_until(cluster: &LocalCluster, until_ms: InstantMs) -> Result<Backups, ToolError> {
    let mut periods = Vec::new();
    let mut lowest_bytes = u64::MAX;
    let mut memory_growth_bytes = 0_u64;
    loop {
        cluster.delete_backups();
        let started_ms = now_ms();
        let mut backup = Box::pin(cluster.back_up());
        let printed = loop {
            let bytes = cluster.memory_bytes();
            lowest_bytes = lowest_bytes.min(bytes);
            memory_growth_bytes = memory_growth_bytes.max(bytes - lowest_bytes);
            if let Ok(result) = timeout(MEMORY_SAMPLE_INTERVAL, &mut backup).await {
                break result?;
            }
        };
        let ended_ms = now_ms().max(started_ms);
        periods.push(started_ms..ended_ms);
        if ended_ms >= until_ms {
            let last = serde_json::from_str(&printed).map_err(|error| {
                ToolError::Failed(format!("invalid output of 'boomtool backup create': {error}"))
            })?;
            return Ok(Backups { periods, memory_growth_bytes, last });
        }
    }
}

/// Returns the node's task count once it is `expected`, or after `wait`. A shard's tasks are
/// counted only after it has applied an entry.
async fn wait_for_tasks(
    cluster: &LocalCluster,
    expected: u64,
    wait: Duration,
) -> Result<u64, ToolError> {
    let deadline = Instant::now() + wait;
    loop {
        let tasks: u64 = cluster.metric("boomerang_tasks_pending").await?.into_iter().sum();
        if tasks == expected || Instant::now() >= deadline {
            return Ok(tasks);
        }
        sleep(POLL_INTERVAL).await;
    }
}
