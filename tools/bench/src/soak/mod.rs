//! `boomerang-bench soak`: overloads a cluster for hours while injecting faults, and checks that
//! guarantees hold and resource usage does not grow.
//!
//! ```text
//!   open-loop load --> nodes --> receiver --> tracker: outstanding, delivered, cancelled
//!                        ^
//!   periodic faults: restart, pause, disk contention, slow syncs
//!   periodic resource usage samples --> samples.jsonl --> index.html
//! ```
//!
//! Node data and samples stay in `--dir`. Each invocation is one part of the soak, and continues
//! from the previous part.

pub(super) mod samples;
mod slow_syncs;
mod tracker;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use boomerang_task::locks::Mutex;
use hdrhistogram::Histogram;
use rand::seq::SliceRandom;
use serde_json::{Map, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval_at, sleep, timeout};

use super::args::SoakBench;
use super::deliveries::{histogram, rate};
use super::load::{Payloads, back_off_if_overloaded, micros, now_ms};
use super::local_cluster::LocalCluster;
use super::progress::progress_enabled;
use super::report::{Counts, Report};
use super::{callback, configuration};
use boomerang_client::{Cancelled, Client, Due, IdempotencyKey, Options, Registration};
use boomerang_receiver::{Percentiles, Received, Receiver, Reply};
use boomerang_task::{Protocol, TaskId};
use boomerang_wire::proto::Status;
use boomtool::{Global, ToolError, millis, note};
use samples::{PartSummary, Sample};
use tracker::{DeliveryTracker, LOST_AFTER_MS, TaskCounts};

/// Default niceness of the nodes. It lowers their priority, so that they do not starve the load
/// generator of CPU.
const NODE_NICE: u8 = 10;
const SAMPLE_EVERY: Duration = Duration::from_secs(10);
/// How long a node is paused, simulating a noisy neighbor or a debugger.
const PAUSE_DURATION: Duration = Duration::from_millis(300);
/// Mean interval between pauses.
const PAUSE_EVERY: Duration = Duration::from_secs(11);
/// Bytes that a simulated noisy neighbor writes and syncs to the nodes' disk.
const NEIGHBOR_BYTES: usize = 64 * 1024 * 1024;
const NEIGHBOR_EVERY: Duration = Duration::from_secs(37);
/// Interval at which a few Raft log syncs are delayed, on a random subset of the nodes.
const SLOW_SYNCS_EVERY: Duration = Duration::from_secs(29);
/// The progress output lists tasks that are overdue by more than this.
const OVERDUE_MS: u64 = 20_000;
/// Minimum delay until a task is due.
const DUE_MS_MIN: u64 = 500;
/// One in this many requests registers a single task with an idempotency key. The others are
/// batches.
const SINGLE_ONE_IN: u64 = 10;
/// One in this many tasks is picked for cancellation.
const CANCEL_ONE_IN: u64 = 50;
/// A task picked for cancellation is left alone if it is about to fire: if it is due within
/// `--due-within` divided by this number.
const CANCEL_MARGIN_DIVISOR: u64 = 6;
/// Requests in flight during calibration.
const CALIBRATION_IN_FLIGHT: usize = 8;
/// Interval at which the open loop wakes up to send the requests whose send time has come.
const TICK: Duration = Duration::from_millis(2);

/// Sends requests and records their results. Shared by the Tokio tasks that send them.
struct LoadGenerator {
    clients: Vec<Client>,
    payloads: Payloads,
    batch: u64,
    due_within_ms: u64,
    tracker: Arc<DeliveryTracker>,
    next_number: AtomicU64,
    accepted: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
    not_sent: AtomicU64,
    /// Latency of all requests, including rejected and failed ones.
    latency_us: Mutex<Histogram<u64>>,
}

impl LoadGenerator {
    fn registration(&self, number: u64) -> Registration {
        let due = Due::In(DUE_MS_MIN + rand::random_range(0..self.due_within_ms));
        Registration { payload: self.payloads.get(number), due, ..Default::default() }
    }

    /// Sends one registration request, and cancels a random few of its tasks. If any task was
    /// rejected for overload, backs off and returns false.
    async fn send_request(&self) -> bool {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let client =
            &self.clients[usize::try_from(number % self.clients.len() as u64).expect("an index")];
        let sent_at = Instant::now();
        let results = if number.is_multiple_of(SINGLE_ONE_IN) {
            let idempotency_key = Some(IdempotencyKey {
                key: format!("{:016x}", rand::random::<u64>()),
                ttl_ms: Some(self.due_within_ms),
            });
            vec![
                client
                    .register(Registration { idempotency_key, ..self.registration(number) })
                    .await,
            ]
        } else {
            let tasks = (0..self.batch)
                .map(|task| self.registration(number.wrapping_mul(self.batch) + task))
                .collect();
            match client.register_batch(tasks).await {
                Ok(results) => results,
                Err(error) => vec![Err(error)],
            }
        };
        self.latency_us.lock().saturating_record(micros(sent_at.elapsed()));
        let mut rejection = None;
        for result in results {
            match result {
                Ok(registered) => {
                    self.accepted.fetch_add(1, Ordering::Relaxed);
                    self.tracker.acknowledged(registered.task_id, registered.due_ms);
                    if rand::random_range(0..CANCEL_ONE_IN) == 0
                        && registered.due_ms > now_ms() + self.due_within_ms / CANCEL_MARGIN_DIVISOR
                    {
                        self.cancel(client, registered.task_id).await;
                    }
                }
                Err(error) if error.status() == Some(Status::Overloaded) => {
                    self.rejected.fetch_add(1, Ordering::Relaxed);
                    rejection = Some(error);
                }
                // A node is down. The task was not acknowledged, so no guarantee applies.
                Err(_) => drop(self.failed.fetch_add(1, Ordering::Relaxed)),
            }
        }
        if let Some(error) = &rejection {
            back_off_if_overloaded(error).await;
        }
        rejection.is_none()
    }

    async fn cancel(&self, client: &Client, id: TaskId) {
        match client.cancel(id).await {
            Ok(Cancelled::Cancelled) => self.tracker.cancelled(id, true),
            // The cancellation was not executed.
            Err(error) if error.status() == Some(Status::Overloaded) => {}
            // The task may or may not be delivered.
            Ok(Cancelled::TooLate { .. }) | Err(_) => self.tracker.cancelled(id, false),
            // The task was delivered in the meantime, or is lost. The tracker detects a loss later.
            Ok(Cancelled::NotFound) => {}
        }
    }

    /// Measures capacity in a closed loop: tasks accepted per second while earlier tasks are
    /// firing.
    async fn calibrate(self: &Arc<Self>, time: Duration) -> f64 {
        let stop = Arc::new(AtomicBool::new(false));
        let mut workers = JoinSet::new();
        for _ in 0..CALIBRATION_IN_FLIGHT {
            let (load, stop) = (self.clone(), stop.clone());
            workers.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    load.send_request().await;
                }
            });
        }
        // Measure only the last third, when the firing rate has caught up with the registration
        // rate.
        sleep(time * 2 / 3).await;
        let (before, start) = (self.accepted.load(Ordering::Relaxed), Instant::now());
        sleep(time / 3).await;
        let capacity =
            rate(self.accepted.load(Ordering::Relaxed) - before, micros(start.elapsed()));
        stop.store(true, Ordering::Relaxed);
        workers.join_all().await;
        capacity
    }

    /// Sends `per_second` tasks per second in an open loop until `stop` is set. Then waits for all
    /// responses. Otherwise the tracker could miss a cancellation, and would count the cancelled
    /// task as lost.
    async fn offer(self: Arc<Self>, per_second: f64, inflight_max: u32, stop: Arc<AtomicBool>) {
        let permits = Arc::new(Semaphore::new(inflight_max as usize));
        let mut requests = JoinSet::new();
        let tasks_per_request =
            ((SINGLE_ONE_IN - 1) * self.batch + 1) as f64 / SINGLE_ONE_IN as f64;
        let interval_secs = tasks_per_request / per_second.max(1.0);
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (start, mut next_send_secs) = (Instant::now(), 0.0);
        while !stop.load(Ordering::Relaxed) {
            ticks.tick().await;
            while requests.try_join_next().is_some() {}
            while next_send_secs <= start.elapsed().as_secs_f64() {
                next_send_secs += interval_secs;
                let Ok(permit) = permits.clone().try_acquire_owned() else {
                    self.not_sent.fetch_add(self.batch, Ordering::Relaxed);
                    continue;
                };
                let load = self.clone();
                requests.spawn(async move {
                    load.send_request().await;
                    drop(permit);
                });
            }
        }
        requests.join_all().await;
    }
}

/// Samples the nodes' resource usage and appends it to the samples file.
struct Sampler {
    dir: PathBuf,
    part: u32,
    load: Arc<LoadGenerator>,
    /// When the previous sample was taken.
    since: Instant,
    /// Total accepted registrations at the previous sample.
    accepted: u64,
    /// Total rejected registrations at the previous sample.
    rejected: u64,
    /// Lateness of the deliveries in all samples of this part.
    late_us: Histogram<u64>,
    quiet: bool,
}

impl Sampler {
    fn take_sample(&mut self, cluster: &LocalCluster) -> Result<TaskCounts, ToolError> {
        let (task_counts, late_us) = self.load.tracker.checkpoint(now_ms());
        let (accepted, rejected) = (
            self.load.accepted.load(Ordering::Relaxed),
            self.load.rejected.load(Ordering::Relaxed),
        );
        let elapsed_us = micros(self.since.elapsed());
        let lateness = Percentiles::from_histogram(&late_us);
        let sample = Sample {
            at_ms: now_ms(),
            part: self.part,
            nodes: cluster.usage(),
            accepted_per_second: rate(accepted - self.accepted, elapsed_us),
            rejected_per_second: rate(rejected - self.rejected, elapsed_us),
            late_us_p99: lateness.p99,
            late_us_max: lateness.max,
        };
        (self.since, self.accepted, self.rejected) = (Instant::now(), accepted, rejected);
        self.late_us.add(&late_us).expect("histograms have the same bounds");
        samples::append(&self.dir, &sample).map_err(write_error(&self.dir))?;
        if progress_enabled(self.quiet) {
            note(&format!(
                "{} accepted/s, {} rejected/s; {} delivered, {} outstanding, {} lost, {} early, \
                 {} duplicates",
                sample.accepted_per_second,
                sample.rejected_per_second,
                task_counts.delivered,
                self.load.tracker.outstanding(),
                task_counts.lost,
                task_counts.early,
                task_counts.duplicates
            ));
            let overdue = self.load.tracker.overdue(now_ms() - OVERDUE_MS);
            overdue.iter().for_each(|(id, due_ms)| {
                note(&format!("  {id} was due {} s ago", (now_ms() - due_ms) / 1_000))
            });
        }
        Ok(task_counts)
    }
}

fn write_error(dir: &Path) -> impl FnOnce(std::io::Error) -> ToolError {
    let dir = dir.display().to_string();
    move |error| ToolError::Failed(format!("cannot write to {dir}: {error}"))
}

/// Simulates a noisy neighbor by writing and syncing a large file on the nodes' disk.
fn keep_disk_busy(dir: &Path) -> std::io::Result<()> {
    let path = dir.join("neighbour");
    let mut file = std::fs::File::create(&path)?;
    file.write_all(&vec![1; NEIGHBOR_BYTES])?;
    file.sync_all()?;
    std::fs::remove_file(path)
}

async fn restart(cluster: &mut LocalCluster, node: usize, graceful: bool) -> Result<(), ToolError> {
    if graceful {
        cluster.stop(node).await?;
    } else {
        cluster.kill(node);
    }
    cluster.restart(node).await
}

pub(super) async fn run(args: SoakBench, global: &Global) -> Result<Report, ToolError> {
    let SoakBench {
        dir,
        time,
        factor,
        calibrate,
        due_within,
        restart_every,
        batch,
        nodes,
        open_loop,
        mut server,
    } = args;
    server.node_nice.get_or_insert(NODE_NICE);
    // Disable task history unless a flag configures it. History is retained for a day, so its
    // growth would look like a leak.
    if !server.node_flags.iter().any(|flag| flag.starts_with("--history-retention")) {
        server.node_flags.push("--history-retention=0s".to_owned());
    }
    std::fs::create_dir_all(&dir).map_err(write_error(&dir))?;
    let mut cluster = LocalCluster::start_in(&dir, nodes, server, global, open_loop.quiet).await?;
    let load_args = open_loop.load();
    let params = json!({ "factor": factor, "time_ms": millis(time), "due_within_ms": millis(due_within), "restart_every_ms": millis(restart_every), "batch": batch });
    let configuration = configuration(&load_args, cluster.configuration(), params);

    let tracker = Arc::new(DeliveryTracker::default());
    let on_delivery = {
        let tracker = tracker.clone();
        move |received: &Received| {
            let arrived = received.arrived_at.duration_since(UNIX_EPOCH).unwrap_or_default();
            tracker.delivered(received.task_id, received.due_ms, micros(arrived));
            Reply::Accept.into()
        }
    };
    let receiver = Receiver::listen(Protocol::Tcp, &load_args.listen, None, on_delivery).await;
    let receiver = receiver
        .map_err(|source| ToolError::Listen { address: load_args.listen.clone(), source })?;
    let callback = Some(callback(Protocol::Tcp, &receiver.local_addr().to_string())?);
    let options = Options { callback, wait_for_capacity: false, ..cluster.options() };
    let mut clients = Vec::new();
    for _ in 0..load_args.connections {
        clients.push(Client::connect(options.clone()).await?);
    }
    let payloads = Payloads::new(load_args.payload);
    let load = Arc::new(LoadGenerator {
        clients,
        payloads,
        batch: batch.into(),
        due_within_ms: millis(due_within).max(1),
        tracker: tracker.clone(),
        next_number: AtomicU64::default(),
        accepted: AtomicU64::default(),
        rejected: AtomicU64::default(),
        failed: AtomicU64::default(),
        not_sent: AtomicU64::default(),
        latency_us: Mutex::new(histogram()),
    });
    if progress_enabled(open_loop.quiet) {
        note(&format!("measuring capacity for {calibrate:?}"));
    }
    let capacity = load.calibrate(calibrate).await;

    let part =
        samples::read_all(&dir).map_err(write_error(&dir))?.last().map_or(1, |last| last.part + 1);
    let mut sampler = Sampler {
        dir: dir.clone(),
        part,
        load: load.clone(),
        since: Instant::now(),
        accepted: load.accepted.load(Ordering::Relaxed),
        rejected: load.rejected.load(Ordering::Relaxed),
        late_us: histogram(),
        quiet: open_loop.quiet,
    };
    let stop = Arc::new(AtomicBool::new(false));
    let load_task =
        tokio::spawn(load.clone().offer(capacity * factor, open_loop.inflight_max, stop.clone()));
    let (start, delivered_before) = (Instant::now(), tracker.checkpoint(now_ms()).0.delivered);
    let every = |period: Duration| {
        let mut ticks = interval_at(tokio::time::Instant::now() + period, period);
        // A restart takes a while. Do not catch up on the missed ticks in a burst afterwards.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    };
    let (mut sample_ticks, mut restart_ticks) = (every(SAMPLE_EVERY), every(restart_every));
    let (mut pause_ticks, mut disk_ticks) = (every(PAUSE_EVERY), every(NEIGHBOR_EVERY));
    let mut slow_sync_ticks = every(SLOW_SYNCS_EVERY.min(restart_every));
    let (mut restarts, mut violations) = (0_usize, Vec::new());
    let (mut slow_syncs, mut can_slow_syncs) = (0, true);
    while start.elapsed() < time && violations.is_empty() {
        tokio::select! {
            _ = sample_ticks.tick() => drop(sampler.take_sample(&cluster)?),
            _ = pause_ticks.tick() => {
                cluster.pause(rand::random_range(0..usize::from(nodes)), PAUSE_DURATION).await;
                pause_ticks.reset_after(PAUSE_EVERY.mul_f64(rand::random_range(0.0..2.0)));
            }
            _ = disk_ticks.tick() => {
                let path = dir.clone();
                let write_result = tokio::task::spawn_blocking(move || keep_disk_busy(&path)).await;
                write_result.expect("writing does not panic").map_err(write_error(&dir))?;
            }
            _ = slow_sync_ticks.tick(), if can_slow_syncs => {
                let mut pids = cluster.pids();
                pids.shuffle(&mut rand::rng());
                pids.truncate(rand::random_range(1..=usize::from(nodes)));
                match slow_syncs::inject(pids).await {
                    Ok(delayed_syncs) => slow_syncs += delayed_syncs,
                    Err(reason) => {
                        note(&format!("cannot inject slow syncs, continuing without them: {reason}"));
                        can_slow_syncs = false;
                    }
                }
            }
            _ = restart_ticks.tick() => {
                // The last node is never restarted, because a restart would reset its memory use
                // and open files, and so hide a leak.
                let restartable = usize::from(nodes) - 1;
                let graceful = (restarts / restartable).is_multiple_of(2);
                violations.extend(restart(&mut cluster, restarts % restartable, graceful).await.err().map(|error| error.to_string()));
                restarts += 1;
            }
        }
        violations.extend(
            cluster.exited_nodes().iter().map(|node| format!("node {node} exited unexpectedly")),
        );
    }
    let loaded_ms = millis(start.elapsed());
    stop.store(true, Ordering::Relaxed);
    load_task.await.expect("the load does not panic");
    if progress_enabled(open_loop.quiet) {
        note("waiting for outstanding deliveries");
    }
    let deadline =
        Instant::now() + due_within + Duration::from_millis(LOST_AFTER_MS) + 2 * SAMPLE_EVERY;
    while timeout(SAMPLE_EVERY, tracker.wait_until_drained()).await.is_err()
        && Instant::now() < deadline
    {
        sampler.take_sample(&cluster)?;
    }
    let task_counts = sampler.take_sample(&cluster)?;
    violations.extend(cluster.exited_nodes().iter().map(|node| {
        format!("node {node} exited unexpectedly while waiting for the last deliveries")
    }));
    let all_samples = samples::read_all(&dir).map_err(write_error(&dir))?;
    violations.extend(samples::find_growth(&all_samples));
    if task_counts.delivered_after_cancel > 0 {
        violations.push(format!(
            "{} tasks were delivered although they were cancelled before any dispatch",
            task_counts.delivered_after_cancel
        ));
    }
    let TaskCounts { acknowledged, lost, early, duplicates, .. } = task_counts;
    let summary = PartSummary {
        part,
        loaded_ms,
        restarts,
        slow_syncs,
        capacity,
        acknowledged,
        lost,
        early,
        duplicates,
        violations: violations.clone(),
    };
    let parts = samples::add_part(&dir, &summary).map_err(write_error(&dir))?;
    samples::write_report(&dir, &all_samples, &parts).map_err(write_error(&dir))?;
    let rejected = load.rejected.load(Ordering::Relaxed);
    let extra = Map::from_iter([
        ("capacity_per_second".to_owned(), json!(capacity)),
        ("restarts".to_owned(), json!(restarts)),
        ("slow_syncs".to_owned(), json!(slow_syncs)),
        ("all_parts_ms".to_owned(), json!(parts.iter().map(|part| part.loaded_ms).sum::<u64>())),
        ("failed".to_owned(), json!(load.failed.load(Ordering::Relaxed))),
        ("not_sent".to_owned(), json!(load.not_sent.load(Ordering::Relaxed))),
        ("cancelled".to_owned(), json!(task_counts.cancelled)),
        ("samples".to_owned(), json!(all_samples.len())),
        ("report_file".to_owned(), json!(dir.join("index.html").display().to_string())),
        ("warnings".to_owned(), json!(cluster.warnings())),
    ]);
    let counts = Counts {
        sent: task_counts.acknowledged + rejected,
        acknowledged: task_counts.acknowledged,
        rejected,
        fired: task_counts.delivered,
        lost: task_counts.lost,
        early: task_counts.early,
        duplicates: task_counts.duplicates,
    };
    Ok(Report {
        bench: "soak",
        configuration,
        counts,
        per_second: rate(task_counts.delivered - delivered_before, micros(start.elapsed())),
        latency_us: Percentiles::from_histogram(&load.latency_us.lock()),
        lateness_us: Some(Percentiles::from_histogram(&sampler.late_us)),
        expect_faults: true,
        violations,
        extra,
        failures: Default::default(),
    })
}
