//! `boomerang-bench overload`: checks that guarantees hold when the load exceeds capacity.
//!
//! 1. Calibration increases the requests in flight until throughput stops growing. This gives the
//!    capacity for each [`RequestKind`].
//! 2. The overload phase sends all kinds concurrently, at a multiple of their capacity. It is an
//!    open loop: requests are sent at a fixed rate regardless of responses, and are never retried.
//!    `failed_by_kind` in the report counts the failures other than rejections for overload.
//!
//! Most tasks of the kinds `single`, `batch` and `keyed` are due after the benchmark has ended
//! ("far" tasks). A random few are due shortly after the overload phase instead ("sampled" tasks).
//! Their deliveries prove that tasks of these kinds are stored. Edits and cancellations operate on
//! far tasks of the kinds `single` and `keyed`.
//!
//! Far tasks are never delivered, so their loss is detected in two other ways. The nodes' pending
//! task count must be high enough to include them, and every edit and cancellation must find its
//! task.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use boomerang_core::locks::{Mutex, MutexGuard};
use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::args::{OverloadBench, RequestKind};
use super::cores::{self, Cores};
use super::deliveries::{DeliveryStats, histogram, rate};
use super::load::{
    Created, Payloads, back_off_if_overloaded, batch_results, count_failure, created, is_gone,
    merge_failures, micros, new_task, now_ms,
};
use super::local_cluster::LocalCluster;
use super::report::{Counts, FAILED_BY_KIND, Report, Timing};
use super::{Bench, configuration};
use boomerang_client::{Client, ClientError};
use boomerang_core::{Due, InstantMs, Invalid, ItemId, Protocol};
use boomerang_receiver::Percentiles;
use boomerang_wire::proto::{self, Status};
use boomtool::{Global, ToolError, millis};

/// Goal for the p99 latency of accepted registrations.
const ACCEPTED_P99_MAX: Duration = Duration::from_millis(500);
/// Goal for the p99 latency of rejections.
const REJECTED_P99_MAX: Duration = Duration::from_millis(50);
/// Goal for the p99 latency of list rejections. It is higher because a list request also queries
/// other nodes, and the rejection may come from one of them.
const LIST_REJECTED_P99_MAX: Duration = Duration::from_millis(500);
/// One lost leader lease is tolerated per this many seconds, across all shards, because the OS may
/// deschedule a node for longer than a lease.
const LEASE_LOST_EVERY_SECS: u64 = 10;
/// Batch requests in flight in the first calibration round.
const BATCHES_IN_FLIGHT: usize = 2;
/// Requests in flight in the first calibration round, for each of `keyed`, `fire`, `edit` and
/// `cancel`. The kind `single` starts with one request per connection instead.
const DEFAULT_IN_FLIGHT: usize = 8;
/// List requests in flight in the first calibration round.
const LISTS_IN_FLIGHT: usize = 1;
/// Tasks per page in list requests.
const PAGE_SIZE: u32 = 100;
/// Maximum number of calibration rounds. Each round doubles the requests in flight.
const CALIBRATION_ROUNDS_MAX: u32 = 8;
/// Calibration stops when a round does not beat the best throughput by this factor.
const IMPROVEMENT_MIN: f64 = 1.1;
/// Each calibration round starts with an unmeasured warm-up, which lasts for the round time divided
/// by this number.
const WARM_UP_DIVISOR: u32 = 4;
/// Pause between calibration and overload, to let outstanding work finish.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Interval at which the open loop wakes up to send the requests whose send time has come.
const TICK: Duration = Duration::from_millis(2);
/// A [`RequestKind::Fire`] task is due after `NEAR_MS_MIN` plus a random delay of up to this.
const NEAR_SPREAD_MS: u64 = 2_000;
const NEAR_MS_MIN: u64 = 500;
/// Minimum delay of a far task. It puts the due time after the end of the benchmark, and beyond the
/// nodes' timer window.
const FAR_MS: u64 = 3_600_000;
/// During the overload phase, one in this many `single`, `batch` and `keyed` tasks is a sampled
/// task. The others are far tasks.
const SAMPLE_ONE_IN: u64 = 50;
/// Length of the time range over which the sampled tasks' due times are spread.
const SAMPLE_SPREAD_MS: u64 = 60_000;
/// Maximum number of task IDs kept for later cancellation or editing.
const CHANGEABLE_MAX: usize = 200_000;
/// How long to wait for a node's pending task count to reach the expected value. The count can lag
/// while the node's follower replicas catch up with their leaders.
const PENDING_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Deliveries per second to preallocate space for.
const DELIVERIES_PER_SECOND: u64 = 5_000;
/// Maximum number of distinct warnings in the report. The most frequent are kept.
const WARNINGS_MAX: usize = 10;

/// Results for one kind of request. The counts are numbers of tasks, so a batch of 100 adds 100. A
/// list request adds 1.
#[derive(Debug, Clone)]
pub(super) struct RequestStats {
    pub accepted: u64,
    pub rejected: u64,
    /// Failed with an error other than overload, by [`failure_kind`].
    failed: BTreeMap<&'static str, u64>,
    /// Not sent, because too many requests were in flight.
    pub not_sent: u64,
    pub accepted_us: Histogram<u64>,
    rejected_us: Histogram<u64>,
    /// The same failures as in `failed`, by error message.
    pub failures: BTreeMap<String, u64>,
}

impl RequestStats {
    pub fn new() -> Self {
        Self {
            accepted: 0,
            rejected: 0,
            failed: BTreeMap::new(),
            not_sent: 0,
            accepted_us: histogram(),
            rejected_us: histogram(),
            failures: BTreeMap::new(),
        }
    }

    fn record<T>(&mut self, result: &Result<T, ClientError>, elapsed_us: u64, tasks: u64) {
        match result {
            Ok(_) => {
                self.accepted += tasks;
                self.accepted_us.saturating_record_n(elapsed_us, tasks);
            }
            Err(error) if error.status() == Some(Status::Overloaded) => {
                self.rejected += tasks;
                self.rejected_us.saturating_record_n(elapsed_us, tasks);
            }
            Err(error) => {
                *self.failed.entry(failure_kind(error)).or_default() += tasks;
                count_failure(&mut self.failures, error, tasks);
            }
        }
    }

    pub fn add(&mut self, other: &Self) {
        self.accepted += other.accepted;
        self.rejected += other.rejected;
        for (kind, count) in &other.failed {
            *self.failed.entry(kind).or_default() += count;
        }
        self.not_sent += other.not_sent;
        self.accepted_us.add(&other.accepted_us).expect("histograms have the same bounds");
        self.rejected_us.add(&other.rejected_us).expect("histograms have the same bounds");
        merge_failures(&mut self.failures, other.failures.clone());
    }

    pub fn offered(&self) -> u64 {
        self.accepted + self.rejected + self.failed() + self.not_sent
    }

    fn failed(&self) -> u64 {
        self.failed.values().sum()
    }

    /// Formats the results as a row of the report.
    fn to_json(&self, kind: RequestKind, elapsed: Duration) -> Value {
        let accepted = Percentiles::from_histogram(&self.accepted_us);
        let rejected = Percentiles::from_histogram(&self.rejected_us);
        json!({
            "kind": kind.name(),
            "offered": self.offered(),
            "offered_per_second": rate(self.offered(), micros(elapsed)),
            "accepted": self.accepted,
            "accepted_per_second": rate(self.accepted, micros(elapsed)),
            "rejected": self.rejected,
            "failed": self.failed(),
            "failed_by_kind": self.failed,
            "not_sent": self.not_sent,
            "accepted_us_p50": accepted.p50,
            "accepted_us_p99": accepted.p99,
            "accepted_us_max": accepted.max,
            "rejected_us_p99": rejected.p99,
            "rejected_us_max": rejected.max,
        })
    }
}

/// The node's error code, or why no response arrived.
fn failure_kind(error: &ClientError) -> &'static str {
    match error {
        ClientError::Server { code, .. } => code.name(),
        ClientError::Timeout { .. } => "timeout",
        ClientError::ConnectionLost { .. } => "connection_lost",
        ClientError::Connect { .. } => "connect",
        _ => "client_error",
    }
}

/// Tracks the tasks that the nodes must deliver or still store.
#[derive(Debug, Default)]
pub(super) struct TaskTracker {
    /// Acknowledged tasks that are due during the benchmark, with the due time that the node
    /// returned.
    expected: Vec<(ItemId, InstantMs)>,
    /// Number of acknowledged tasks that are due after the benchmark has ended.
    far: u64,
    cancelled: u64,
    /// Registrations whose outcome is unknown.
    unknown: u64,
    /// Cancellations whose outcome is unknown.
    cancels_unknown: u64,
    /// Cancellations and edits that did not find their acknowledged task.
    not_found: u64,
    /// Cancellations and edits that were rejected as too late, although the task was due an hour
    /// later.
    too_late: u64,
    /// Far tasks available to cancel or edit. A task is removed while a cancellation or edit of it
    /// is in flight.
    changeable: VecDeque<ItemId>,
}

impl TaskTracker {
    /// Lower and upper bounds for the number of far tasks that the nodes store.
    pub fn pending_bounds(&self) -> (u64, u64) {
        let lower_bound =
            self.far.saturating_sub(self.cancelled + self.cancels_unknown + self.too_late);
        (lower_bound, self.far.saturating_sub(self.cancelled + self.too_late) + self.unknown)
    }
}

/// The throughput measured by calibration.
#[derive(Debug, Clone, Default)]
struct Capacity {
    /// Number of requests in flight that gave the highest throughput.
    in_flight: usize,
    /// Tasks per second for each kind.
    per_second: BTreeMap<RequestKind, f64>,
}

impl Capacity {
    fn total(&self) -> f64 {
        self.per_second.values().sum()
    }
}

/// Sends requests and records their results. Shared by the Tokio tasks that send them.
pub(super) struct LoadGenerator {
    pub bench: Bench,
    payloads: Arc<Payloads>,
    batch: u64,
    kinds: Vec<RequestKind>,
    /// Earliest due time of a sampled task, shortly after the overload phase. It is 0 until that
    /// phase starts, and while it is 0 no task is sampled.
    sample_from_ms: AtomicU64,
    next_number: AtomicU64,
    stats_by_kind: [Mutex<RequestStats>; RequestKind::COUNT],
    tracker: Mutex<TaskTracker>,
}

impl LoadGenerator {
    pub fn new(bench: Bench, kinds: Vec<RequestKind>, batch: u32) -> Arc<Self> {
        let payloads = bench.spec.payloads.clone();
        Arc::new(Self {
            bench,
            payloads,
            batch: u64::from(batch),
            kinds,
            sample_from_ms: AtomicU64::new(0),
            next_number: AtomicU64::new(0),
            stats_by_kind: RequestKind::ALL.map(|_| Mutex::new(RequestStats::new())),
            tracker: Mutex::default(),
        })
    }

    pub fn stats(&self, kind: RequestKind) -> MutexGuard<'_, RequestStats> {
        self.stats_by_kind[kind as usize].lock()
    }

    pub fn tracker(&self) -> MutexGuard<'_, TaskTracker> {
        self.tracker.lock()
    }

    fn client(&self, number: u64) -> &Client {
        let clients = &self.bench.clients;
        &clients[usize::try_from(number % clients.len() as u64).expect("an index")]
    }

    /// Number of tasks in one request of this kind.
    fn tasks_per_request(&self, kind: RequestKind) -> u64 {
        if kind == RequestKind::Batch { self.batch } else { 1 }
    }

    /// Picks the due time for a `single`, `keyed` or `batch` task, and returns whether to expect
    /// its delivery. Usually the result is a far task, which is never delivered. Occasionally it is
    /// a sampled task, which is delivered before the benchmark ends.
    fn pick_due_time(&self) -> (Due, bool) {
        let sample_from_ms = self.sample_from_ms.load(Ordering::Relaxed);
        if sample_from_ms > 0 && rand::random_range(0..SAMPLE_ONE_IN) == 0 {
            return (Due::At(sample_from_ms + rand::random_range(0..SAMPLE_SPREAD_MS)), true);
        }
        (Due::In(FAR_MS + rand::random_range(0..FAR_MS)), false)
    }

    /// Sends one request and records its result. Returns the error, if any.
    async fn send_request(&self, kind: RequestKind) -> Option<ClientError> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        match kind {
            RequestKind::Single | RequestKind::Keyed => {
                self.register(kind, number, self.pick_due_time()).await
            }
            RequestKind::Fire => {
                let due = Due::In(NEAR_MS_MIN + rand::random_range(0..NEAR_SPREAD_MS));
                self.register(kind, number, (due, true)).await
            }
            RequestKind::Batch => self.register_batch(number).await,
            RequestKind::Edit => self.edit(number).await,
            RequestKind::List => self.list(number).await,
            RequestKind::Cancel => self.cancel(number).await,
        }
    }

    async fn register(
        &self,
        kind: RequestKind,
        number: u64,
        (due, expect_delivery): (Due, bool),
    ) -> Option<ClientError> {
        let mut task = new_task(self.payloads.get(number), due);
        if kind == RequestKind::Keyed {
            task.idempotency_key = format!("{:016x}", rand::random::<u64>());
        }
        let sent_at = Instant::now();
        let result = self.client(number).call(task).await.and_then(created);
        self.stats(kind).record(&result, micros(sent_at.elapsed()), 1);
        self.track_registration(&result, expect_delivery, kind != RequestKind::Fire);
        result.err()
    }

    async fn register_batch(&self, number: u64) -> Option<ClientError> {
        let due_times: Vec<_> = (0..self.batch).map(|_| self.pick_due_time()).collect();
        let tasks =
            due_times.iter().map(|(due, _)| new_task(self.payloads.get(number), *due)).collect();
        let sent_at = Instant::now();
        let batch = self.client(number).send_tasks(tasks).await;
        let results = batch_results(batch, due_times.len()).await;
        let elapsed_us = micros(sent_at.elapsed());
        let mut first_error = None;
        for (result, (_, expect_delivery)) in results.into_iter().zip(due_times) {
            self.stats(RequestKind::Batch).record(&result, elapsed_us, 1);
            self.track_registration(&result, expect_delivery, false);
            first_error = first_error.or(result.err());
        }
        first_error
    }

    /// Records a registration in the tracker. `expect_delivery` is true if the task is due during
    /// the benchmark. `changeable` allows a far task to be edited or cancelled later.
    fn track_registration(
        &self,
        result: &Result<Created, ClientError>,
        expect_delivery: bool,
        changeable: bool,
    ) {
        let mut tracker = self.tracker();
        match result {
            Ok((task_id, due_ms)) if expect_delivery => tracker.expected.push((*task_id, *due_ms)),
            Ok((task_id, _)) => {
                tracker.far += 1;
                if changeable && tracker.changeable.len() < CHANGEABLE_MAX {
                    tracker.changeable.push_back(*task_id);
                }
            }
            Err(error) => tracker.unknown += u64::from(error.is_unknown()),
        }
    }

    /// Takes a task to cancel or edit. If there is none, sleeps briefly and returns `None`.
    async fn take_changeable(&self) -> Option<ItemId> {
        let task_id = self.tracker().changeable.pop_front();
        if task_id.is_none() {
            // Calibration workers call again immediately, so they would spin without this sleep.
            tokio::time::sleep(TICK).await;
        }
        task_id
    }

    async fn cancel(&self, number: u64) -> Option<ClientError> {
        let task_id = self.take_changeable().await?;
        let sent_at = Instant::now();
        // `Ok(None)` means that the task was not found, which is a response and not a failure.
        let result = match self.client(number).cancel_task(&task_id.to_string()).await {
            Err(error) if is_gone(&error) => Ok(None),
            result => result.map(Some),
        };
        self.stats(RequestKind::Cancel).record(&result, micros(sent_at.elapsed()), 1);
        let mut tracker = self.tracker();
        match &result {
            Ok(Some(cancelled)) if cancelled.in_flight => tracker.too_late += 1,
            Ok(Some(_)) => tracker.cancelled += 1,
            Ok(None) => tracker.not_found += 1,
            Err(error) if error.is_unknown() => tracker.cancels_unknown += 1,
            // The cancellation was not executed, so the task is available again.
            Err(_) => tracker.changeable.push_back(task_id),
        }
        drop(tracker);
        result.err()
    }

    async fn edit(&self, number: u64) -> Option<ClientError> {
        let task_id = self.take_changeable().await?;
        let update = proto::UpdateTaskRequest {
            task_id: task_id.to_string(),
            delay_ms: Some(FAR_MS + rand::random_range(0..FAR_MS)),
            payload: Some(self.payloads.get(number)),
            ..Default::default()
        };
        let sent_at = Instant::now();
        // A rejection that reports the task's state counts as a response, not as a failure.
        let result = match self.client(number).call(update).await {
            Err(error) if error.status() == Some(Status::TooLate) || is_gone(&error) => {
                Ok(Some(error))
            }
            result => result.map(|_| None),
        };
        self.stats(RequestKind::Edit).record(&result, micros(sent_at.elapsed()), 1);
        let mut tracker = self.tracker();
        match &result {
            Ok(Some(rejection)) if is_gone(rejection) => tracker.not_found += 1,
            Ok(Some(_)) => tracker.too_late += 1,
            // The task still exists, whether or not the update was applied.
            Ok(None) | Err(_) => tracker.changeable.push_back(task_id),
        }
        drop(tracker);
        result.err()
    }

    async fn list(&self, number: u64) -> Option<ClientError> {
        let sent_at = Instant::now();
        let result = self
            .client(number)
            .call(proto::ListTasksRequest {
                limit: PAGE_SIZE,
                finished: Some(false),
                ..Default::default()
            })
            .await;
        self.stats(RequestKind::List).record(&result, micros(sent_at.elapsed()), 1);
        result.err()
    }

    fn reset_stats(&self) {
        RequestKind::ALL.iter().for_each(|kind| *self.stats(*kind) = RequestStats::new());
    }

    /// Finds the highest throughput within the latency goals, with all kinds running concurrently.
    /// Each worker sends its next request when it gets a response, so the load grows only with the
    /// number of workers. Each round lasts `round_time` and has twice as many workers as the
    /// previous one.
    async fn calibrate(self: &Arc<Self>, round_time: Duration) -> Capacity {
        let stop = Arc::new(AtomicBool::new(false));
        let mut workers = JoinSet::new();
        let mut best = Capacity::default();
        let mut in_flight = 0;
        for round in 0..CALIBRATION_ROUNDS_MAX {
            // Workers from earlier rounds keep running, so each later round doubles the total by
            // adding as many as already exist. The rounds add 1, 1, 2, 4, ... times `initial`,
            // which gives totals of 1, 2, 4, 8, ... times `initial`.
            let multiplier = 1 << round.saturating_sub(1);
            for (kind, initial) in [
                (RequestKind::Single, self.bench.clients.len()),
                (RequestKind::Batch, BATCHES_IN_FLIGHT),
                (RequestKind::Keyed, DEFAULT_IN_FLIGHT),
                (RequestKind::Fire, DEFAULT_IN_FLIGHT),
                (RequestKind::Edit, DEFAULT_IN_FLIGHT),
                (RequestKind::List, LISTS_IN_FLIGHT),
                (RequestKind::Cancel, DEFAULT_IN_FLIGHT),
            ] {
                let added = if self.kinds.contains(&kind) { initial * multiplier } else { 0 };
                for _ in 0..added {
                    let generator = self.clone();
                    let stop = stop.clone();
                    workers.spawn(async move { generator.run_closed_loop(kind, &stop).await });
                    in_flight += 1;
                }
            }
            tokio::time::sleep(round_time / WARM_UP_DIVISOR).await;
            self.reset_stats();
            let start = Instant::now();
            tokio::time::sleep(round_time - round_time / WARM_UP_DIVISOR).await;
            let elapsed_us = micros(start.elapsed());
            let per_second = self
                .kinds
                .iter()
                .map(|kind| (*kind, rate(self.stats(*kind).accepted, elapsed_us)))
                .collect();
            let within_goals =
                meets_latency_goals(&RequestKind::ALL.map(|kind| (kind, self.stats(kind).clone())));
            let capacity = Capacity { in_flight, per_second };
            let improved = capacity.total() >= best.total() * IMPROVEMENT_MIN;
            let is_best = capacity.total() > best.total() && within_goals;
            if is_best || round == 0 {
                best = capacity;
            }
            if !improved || !within_goals {
                break;
            }
        }
        stop.store(true, Ordering::Relaxed);
        workers.join_all().await;
        best
    }

    async fn run_closed_loop(&self, kind: RequestKind, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            if let Some(error) = self.send_request(kind).await {
                back_off_if_overloaded(&error).await;
            }
        }
    }

    /// Sends requests in an open loop for the duration `time`, then waits for all responses.
    ///
    /// `per_second` gives each kind's rate in tasks per second, not requests per second. For
    /// example, a rate of 1,000 with batches of 100 sends ten requests per second.
    ///
    /// Returns a histogram of how far each request was behind its scheduled send time, in
    /// microseconds.
    pub async fn offer(
        self: &Arc<Self>,
        per_second: &BTreeMap<RequestKind, f64>,
        time: Duration,
        inflight_max: u32,
    ) -> Histogram<u64> {
        let permits = Arc::new(Semaphore::new(inflight_max as usize));
        let mut pacers = JoinSet::new();
        for (&kind, &per_second) in per_second {
            let generator = self.clone();
            let permits = permits.clone();
            pacers.spawn(async move { generator.pace(kind, per_second, time, permits).await });
        }
        let mut late_us = histogram();
        while let Some(joined) = pacers.join_next().await {
            late_us
                .add(joined.expect("pacer does not panic"))
                .expect("histograms have the same bounds");
        }
        // Each request in flight holds a permit, so this waits for the last response.
        let _all = permits.acquire_many(inflight_max).await;
        late_us
    }

    /// Runs the open loop of [`LoadGenerator::offer`] for one kind. `permits` limits the requests
    /// in flight. If no permit is free, the request is dropped and counted as not sent.
    async fn pace(
        self: Arc<Self>,
        kind: RequestKind,
        per_second: f64,
        time: Duration,
        permits: Arc<Semaphore>,
    ) -> Histogram<u64> {
        let mut late_us = histogram();
        let tasks = self.tasks_per_request(kind);
        let interval_secs = tasks as f64 / per_second.max(f64::MIN_POSITIVE);
        let start = Instant::now();
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut next_send_secs = 0.0;
        loop {
            ticks.tick().await;
            let now = start.elapsed();
            if now >= time {
                return late_us;
            }
            while next_send_secs <= now.as_secs_f64() {
                late_us.saturating_record(micros(
                    now.saturating_sub(Duration::from_secs_f64(next_send_secs)),
                ));
                next_send_secs += interval_secs;
                let Ok(permit) = permits.clone().try_acquire_owned() else {
                    self.stats(kind).not_sent += tasks;
                    continue;
                };
                let generator = self.clone();
                tokio::spawn(async move {
                    generator.send_request(kind).await;
                    drop(permit);
                });
            }
        }
    }
}

pub(super) async fn run(args: OverloadBench, global: &Global) -> Result<Report, ToolError> {
    let OverloadBench { factor, time, calibrate, batch, memory_max, wait, .. } = args;
    let OverloadBench { capacity: fixed_capacity, mut kinds, open_loop, nodes, server, .. } = args;
    kinds.sort();
    kinds.dedup();
    if !kinds.iter().any(|kind| kind.registers()) {
        return Err(Invalid::new(
            "--kinds",
            "must include at least one of single, batch, keyed or fire",
        )
        .into());
    }
    let core_split = Cores::divide();
    if let Some(split) = &core_split {
        cores::run_on(&split.nodes)?;
    }
    let cluster = LocalCluster::start(nodes, server, global, open_loop.quiet).await?;
    if let Some(split) = &core_split {
        cores::run_on(&split.generator)?;
    }
    let load = open_loop.load();
    let params = json!({
        "node_cores": core_split.map(|split| split.nodes.len()),
        "factor": factor,
        "capacity": fixed_capacity,
        "kinds": kinds.iter().map(|kind| kind.name()).collect::<Vec<_>>().join(","),
        "time_ms": millis(time),
        "calibrate_ms": millis(calibrate),
        "batch": batch,
        "memory_max": memory_max,
        "wait_ms": millis(wait),
    });
    let configuration = configuration(&load, cluster.configuration(), params);
    let expected = (calibrate * CALIBRATION_ROUNDS_MAX + time).as_secs() * DELIVERIES_PER_SECOND;
    let bench = Bench::connect(&load, cluster.options(), Protocol::Tcp, expected).await?;
    let generator = LoadGenerator::new(bench, kinds, batch);

    generator.bench.progress.phase("measuring capacity", 0);
    let capacity = generator.calibrate(calibrate).await;
    tokio::time::sleep(SETTLE_TIME).await;
    generator.reset_stats();
    generator.sample_from_ms.store(now_ms() + millis(time) + NEAR_SPREAD_MS, Ordering::Relaxed);

    generator.bench.progress.phase("overloading", 0);
    let before = cluster.read_counters().await?;
    let start = Instant::now();
    let offered_rates = capacity
        .per_second
        .iter()
        .map(|(kind, measured)| (*kind, fixed_capacity.map_or(*measured, f64::from) * factor))
        .collect();
    let late_us = generator.offer(&offered_rates, time, open_loop.inflight_max).await;
    let elapsed = start.elapsed().min(time);
    let exited = cluster.exited_nodes();
    let accepted: u64 = RequestKind::ALL
        .iter()
        .filter(|kind| kind.registers())
        .map(|kind| generator.stats(*kind).accepted)
        .sum();
    let mut violations: Vec<String> =
        exited.iter().map(|node| format!("node {node} exited unexpectedly")).collect();
    let mut extra = match cluster.read_counters().await {
        Ok(counters) => counters.since(&before, accepted),
        // Continue, because the rest of the report is still useful.
        Err(error) => {
            violations.push(error.to_string());
            Map::new()
        }
    };

    let tracker = std::mem::take(&mut *generator.tracker());
    let delivery_stats = generator.bench.wait_for_deliveries(&tracker.expected, wait).await;
    let pending = wait_for_pending(&cluster, tracker.pending_bounds().0).await;

    let stats_by_kind: Vec<_> = generator
        .kinds
        .iter()
        .map(|kind| (*kind, std::mem::replace(&mut *generator.stats(*kind), RequestStats::new())))
        .collect();
    let memory = cluster.memory_peaks();
    violations.extend(leadership_violations(&extra, elapsed));
    let results = Results {
        elapsed,
        accepted,
        capacity,
        late_us,
        stats_by_kind,
        delivery_stats,
        tracker,
        pending,
        memory,
    };
    violations.extend(results.violations(memory_max));
    extra.extend(results.fields(&cluster));
    Ok(results.into_report(configuration, violations, extra))
}

/// What the overload phase has measured.
struct Results {
    elapsed: Duration,
    /// The number of new tasks.
    accepted: u64,
    capacity: Capacity,
    /// How far each request was sent behind its schedule.
    late_us: Histogram<u64>,
    stats_by_kind: Vec<(RequestKind, RequestStats)>,
    delivery_stats: DeliveryStats,
    tracker: TaskTracker,
    /// The cluster's pending task count, if it could be read.
    pending: Option<u64>,
    /// Each node's ID and peak memory in bytes.
    memory: Vec<(u64, u64)>,
}

impl Results {
    fn total(&self) -> RequestStats {
        let mut total = RequestStats::new();
        self.stats_by_kind.iter().for_each(|(_, stats)| total.add(stats));
        total
    }

    fn violations(&self, memory_max: u64) -> Vec<String> {
        let mut violations = Vec::new();
        if handled_all_load(&self.stats_by_kind) {
            violations.push(
                "the cluster handled the whole load, so it was not overloaded; increase --factor"
                    .to_owned(),
            );
        }
        for (node, bytes) in &self.memory {
            if *bytes > memory_max {
                violations.push(format!(
                    "node {node} used {} MiB of memory, more than --memory-max ({} MiB)",
                    bytes >> 20,
                    memory_max >> 20
                ));
            }
        }
        if self.tracker.too_late > 0 {
            violations.push(format!(
                "{} cancellations or edits were rejected as too late, an hour before the due time",
                self.tracker.too_late
            ));
        }
        violations
    }

    /// The report's fields that are specific to this benchmark.
    fn fields(&self, cluster: &LocalCluster) -> Vec<(String, Value)> {
        let Self { capacity, late_us, stats_by_kind, delivery_stats, tracker, memory, .. } = self;
        let Self { elapsed, pending, .. } = *self;
        let (lower_bound, upper_bound) = tracker.pending_bounds();
        let mut capacity_per_second: Map<String, Value> = capacity
            .per_second
            .iter()
            .map(|(kind, rate)| (kind.name().to_owned(), json!(rate)))
            .collect();
        capacity_per_second.insert("in_flight".to_owned(), json!(capacity.in_flight));
        vec![
            ("took_ms".to_owned(), json!(millis(elapsed))),
            ("capacity_per_second".to_owned(), Value::Object(capacity_per_second)),
            (
                "kinds".to_owned(),
                stats_by_kind.iter().map(|(kind, stats)| stats.to_json(*kind, elapsed)).collect(),
            ),
            ("sent_late_us".to_owned(), json!(Percentiles::from_histogram(late_us))),
            (
                "far".to_owned(),
                json!({
                    "acknowledged": tracker.far,
                    "cancelled": tracker.cancelled,
                    "pending": pending,
                    "pending_lower_bound": lower_bound,
                    "pending_upper_bound": upper_bound,
                    "not_found": tracker.not_found,
                }),
            ),
            (
                "memory".to_owned(),
                memory
                    .iter()
                    .map(|(node, bytes)| json!({ "node": node, "memory_mib_max": bytes >> 20 }))
                    .collect(),
            ),
            (FAILED_BY_KIND.to_owned(), json!(self.total().failed)),
            ("early_us_max".to_owned(), json!(delivery_stats.early_us_max)),
            ("unexpected".to_owned(), json!(delivery_stats.unexpected)),
            ("top_warnings".to_owned(), top_warnings(cluster)),
            Timing::field(&latency_goals(stats_by_kind)),
        ]
    }

    fn into_report(
        self,
        configuration: Value,
        violations: Vec<String>,
        extra: Map<String, Value>,
    ) -> Report {
        let total = self.total();
        let Self { elapsed, accepted, stats_by_kind, delivery_stats, tracker, pending, .. } = self;
        let lower_bound = tracker.pending_bounds().0;
        // Both methods may detect the same lost far task, so take the larger count.
        let far_lost =
            pending.map_or(0, |pending| lower_bound.saturating_sub(pending)).max(tracker.not_found);
        let mut latency_us = histogram();
        let mut counts = Counts {
            fired: delivery_stats.fired,
            lost: delivery_stats.lost.len() as u64 + far_lost,
            early: delivery_stats.early,
            duplicates: delivery_stats.duplicates,
            ..Counts::default()
        };
        for (kind, stats) in &stats_by_kind {
            counts.sent += stats.offered() - stats.not_sent;
            counts.acknowledged += stats.accepted;
            counts.rejected += stats.rejected;
            if kind.registers() {
                latency_us.add(&stats.accepted_us).expect("histograms have the same bounds");
            }
        }
        Report {
            bench: "overload",
            configuration,
            counts,
            per_second: rate(accepted, micros(elapsed)),
            latency_us: Percentiles::from_histogram(&latency_us),
            lateness_us: Some(delivery_stats.lateness_us),
            expect_faults: false,
            violations,
            extra,
            failures: total.failures,
        }
    }
}

/// Overload must not cost a node its leadership. `extra` has the nodes' counters.
fn leadership_violations(extra: &Map<String, Value>, elapsed: Duration) -> Vec<String> {
    let mut violations = Vec::new();
    if let Some(changes) =
        extra.get("leader_changes").and_then(Value::as_u64).filter(|changes| *changes > 0)
    {
        violations.push(format!("{changes} leader changes"));
    }
    if let Some(lost) = extra
        .get("leases_lost")
        .and_then(Value::as_u64)
        .filter(|lost| *lost > leases_lost_max(elapsed))
    {
        violations.push(format!(
            "{lost} leader leases ran out, more than the limit of {}",
            leases_lost_max(elapsed)
        ));
    }
    violations
}

fn leases_lost_max(elapsed: Duration) -> u64 {
    elapsed.as_secs() / LEASE_LOST_EVERY_SECS
}

/// Compares each p99 latency that has samples with its goal.
fn latency_goals(stats_by_kind: &[(RequestKind, RequestStats)]) -> Vec<Timing> {
    let mut timings = Vec::new();
    for (kind, stats) in stats_by_kind {
        let mut compare = |outcome: &str, latency_us: &Histogram<u64>, goal: Duration| {
            if !latency_us.is_empty() {
                let name = format!("overload, p99 of {outcome} '{}' requests", kind.name());
                let p99_us = Percentiles::from_histogram(latency_us).p99;
                timings.push(Timing::at_most(name, p99_us, micros(goal)));
            }
        };
        if kind.registers() {
            compare("accepted", &stats.accepted_us, ACCEPTED_P99_MAX);
        }
        let rejected_goal =
            if *kind == RequestKind::List { LIST_REJECTED_P99_MAX } else { REJECTED_P99_MAX };
        compare("rejected", &stats.rejected_us, rejected_goal);
    }
    timings
}

fn meets_latency_goals(stats_by_kind: &[(RequestKind, RequestStats)]) -> bool {
    latency_goals(stats_by_kind).iter().all(|timing| timing.is_met)
}

/// Whether the nodes were never overloaded: every request was sent and accepted within the latency
/// goals.
fn handled_all_load(stats_by_kind: &[(RequestKind, RequestStats)]) -> bool {
    meets_latency_goals(stats_by_kind)
        && stats_by_kind
            .iter()
            .all(|(_, stats)| stats.rejected + stats.failed() + stats.not_sent == 0)
}

/// Waits until the cluster's pending task count reaches `lower_bound`, or until the timeout, and
/// returns that count. `None` if the metric cannot be read.
pub(super) async fn wait_for_pending(cluster: &LocalCluster, lower_bound: u64) -> Option<u64> {
    let deadline = Instant::now() + PENDING_TIMEOUT;
    loop {
        let counts = cluster.metric("boomerang_tasks_pending").await.ok()?;
        let pending = counts.into_iter().reduce(|total, count| total + count)?;
        if pending >= lower_bound || Instant::now() > deadline {
            return Some(pending);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The most frequent warnings and errors of all nodes, in descending order.
fn top_warnings(cluster: &LocalCluster) -> Value {
    let mut warnings: Vec<(String, u64)> = cluster.warnings().into_iter().collect();
    warnings.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    warnings.truncate(WARNINGS_MAX);
    warnings.into_iter().map(|(text, count)| json!({ "count": count, "message": text })).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use boomerang_wire::problems::Code;

    fn server_error(status: Status) -> Result<(), ClientError> {
        Err(ClientError::Server {
            status,
            message: "no".into(),
            retry_after: None,
            code: Code::Failed,
            version: None,
            in_flight: None,
            invalid: None,
        })
    }

    #[test]
    fn rejections_are_counted_separately_from_failures() {
        let mut stats = RequestStats::new();
        stats.record(&Ok(()), 600_000, 3);
        stats.record(&server_error(Status::Overloaded), 60_000, 2);
        stats.record(&server_error(Status::NotLeader), 5, 1);
        stats.not_sent = 4;
        assert_eq!(
            (stats.accepted, stats.rejected, stats.failed(), stats.offered()),
            (3, 2, 1, 10)
        );
        let row = stats.to_json(RequestKind::Fire, Duration::from_secs(2));
        assert_eq!((&row["kind"], &row["offered_per_second"]), (&json!("fire"), &json!(5.0)));
        let timings = latency_goals(&[(RequestKind::Fire, stats)]);
        let results: Vec<_> = timings.iter().map(|timing| (&*timing.goal, timing.is_met)).collect();
        assert_eq!(results, [("500 ms", false), ("50 ms", false)]);
        let mut slow = RequestStats::new();
        slow.record(&Ok(()), 600_000, 1);
        assert!(
            meets_latency_goals(&[(RequestKind::Cancel, slow)]),
            "the latency goal should apply only to registrations"
        );
        let mut fast = RequestStats::new();
        fast.record(&Ok(()), 1_000, 1);
        assert!(handled_all_load(&[(RequestKind::Single, fast.clone())]));
        fast.record(&server_error(Status::Overloaded), 1_000, 1);
        assert!(
            !handled_all_load(&[(RequestKind::Single, fast)]),
            "a rejection should indicate overload"
        );
    }

    #[test]
    fn failures_are_counted_by_kind() {
        let mut stats = RequestStats::new();
        for seconds in [1, 2] {
            let timeout = ClientError::Timeout { after: Duration::from_secs(seconds) };
            stats.record::<()>(&Err(timeout), 5, 2);
        }
        stats.record(&server_error(Status::Error), 5, 1);
        stats.add(&stats.clone());
        let row = stats.to_json(RequestKind::Fire, Duration::from_secs(1));
        assert_eq!(row["failed_by_kind"], json!({ Code::Failed.name(): 2, "timeout": 8 }));
    }

    #[test]
    fn unknown_outcomes_widen_pending_bounds() {
        let tracker = TaskTracker {
            far: 100,
            cancelled: 10,
            unknown: 3,
            cancels_unknown: 2,
            too_late: 1,
            ..TaskTracker::default()
        };
        assert_eq!(tracker.pending_bounds(), (87, 92));
    }
}
