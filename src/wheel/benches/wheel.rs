//! Benchmarks the timing wheel against two alternatives, giving all three the same timers. Prints
//! one line of JSON for each implementation.
//!
//! - "boomerang": `boomerang_wheel`. Finds timers by ID and removes cancelled ones immediately.
//! - "delay_queue": `tokio_util::time::DelayQueue`, a wheel with a slab. It cancels by its own
//!   keys, so cancelling by ID needs an extra map. It uses the real clock, so the benchmark waits
//!   until all timers are due and then drains it at full speed. With debug assertions, each
//!   cancellation walks a whole slot (`Stack::remove` in tokio-util 0.7.20), so such builds skip
//!   this implementation when there are many timers.
//! - "hierarchical_hash_wheel": the crate of that name, built for the same purpose as ours. A
//!   cancelled timer is removed from its map immediately, and from its slot when the slot is
//!   reached. It is single-threaded (`Rc`).
//!
//! Times are thread CPU time, which other processes affect less than wall time. Only `turn_us_p99`,
//! the duration of an `expire` call, is wall time. Memory is the growth of the process's resident
//! set during insertion, divided by the number of timers. Each implementation runs on its own
//! thread, which stays alive until all are measured, so that glibc gives each its own arena and
//! none reuses memory that another freed. If an implementation reports its own size, that is
//! printed too.

use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::process::ExitCode;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use clap::{Parser, value_parser};
use hdrhistogram::Histogram;
use hierarchical_hash_wheel_timer::IdOnlyTimerEntry;
use hierarchical_hash_wheel_timer::wheels::cancellable::QuadWheelWithOverflow;
use rand::seq::SliceRandom;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio_util::time::{DelayQueue, delay_queue};

use boomerang_core::{ItemId, Slot, time_format};
use boomerang_wheel::{Wheel, WheelConfig};

/// The wheel's start time. It is a realistic timestamp, because the value affects how timers
/// cascade.
const BASE_MS: u64 = 1_800_000_000_000;

/// Limit for `--spread`, because the benchmark steps through every tick.
const SPREAD_MS_MAX: u64 = 24 * 3600 * 1000;

/// Above this many timers, the delay queue's debug assertions would run for minutes.
const QUEUE_TIMERS_MAX: u32 = if cfg!(debug_assertions) { 20_000 } else { u32::MAX };

/// The timers that every implementation receives. Due times are relative to the start.
struct Workload {
    timers: Vec<(u64, ItemId)>,
    /// The timers to cancel: half of all timers, in random order.
    cancelled: Vec<ItemId>,
    spread_ms: u64,
}

impl Workload {
    fn new(timers: u32, spread_ms: u64) -> Self {
        let timer = |_| {
            let id = ItemId::new(BASE_MS, Slot(rand::random_range(0..16)), rand::random());
            (rand::random_range(1..=spread_ms), id)
        };
        let timers: Vec<(u64, ItemId)> = (0..timers).map(timer).collect();
        let mut order: Vec<ItemId> = timers.iter().map(|(_, id)| *id).collect();
        order.shuffle(&mut rand::rng());
        order.truncate(timers.len() / 2);
        Self { timers, cancelled: order, spread_ms }
    }
}

/// An implementation under test. Times are milliseconds since the start.
trait Timers {
    /// Whether the implementation uses the real clock. If so, `expire` is called only once, when
    /// all timers are due.
    const REAL_CLOCK: bool = false;

    fn insert(&mut self, due_ms: u64, id: ItemId) -> bool;

    fn cancel(&mut self, id: &ItemId) -> bool;

    /// Appends every timer due at `now_ms` to `out`, with its due time. Called for each millisecond
    /// in order.
    fn expire(&mut self, now_ms: u64, out: &mut Vec<(u64, ItemId)>);

    /// Heap memory used, if the implementation reports it.
    fn allocated_bytes(&self) -> Option<usize> {
        None
    }
}

impl Timers for Wheel<ItemId> {
    fn insert(&mut self, due_ms: u64, id: ItemId) -> bool {
        Wheel::insert(self, BASE_MS + due_ms, id)
    }

    fn cancel(&mut self, id: &ItemId) -> bool {
        Wheel::cancel(self, id).is_some()
    }

    fn expire(&mut self, now_ms: u64, out: &mut Vec<(u64, ItemId)>) {
        let from = out.len();
        Wheel::expire(self, BASE_MS + now_ms, usize::MAX, out);
        out[from..].iter_mut().for_each(|(due_ms, _)| *due_ms -= BASE_MS);
    }

    fn allocated_bytes(&self) -> Option<usize> {
        Some(Wheel::allocated_bytes(self))
    }
}

struct Queue<'a> {
    runtime: &'a Runtime,
    queue: DelayQueue<(u64, ItemId)>,
    keys: HashMap<ItemId, delay_queue::Key>,
    start: tokio::time::Instant,
}

impl<'a> Queue<'a> {
    fn new(runtime: &'a Runtime) -> Self {
        Self {
            runtime,
            queue: DelayQueue::new(),
            keys: HashMap::new(),
            start: tokio::time::Instant::now(),
        }
    }
}

impl Timers for Queue<'_> {
    const REAL_CLOCK: bool = true;

    fn insert(&mut self, due_ms: u64, id: ItemId) -> bool {
        let key = self.queue.insert_at((due_ms, id), self.start + Duration::from_millis(due_ms));
        self.keys.insert(id, key).is_none()
    }

    fn cancel(&mut self, id: &ItemId) -> bool {
        self.keys.remove(id).is_some_and(|key| self.queue.try_remove(&key).is_some())
    }

    fn expire(&mut self, _: u64, out: &mut Vec<(u64, ItemId)>) {
        let Self { runtime, queue, keys, .. } = self;
        // Disable tokio's cooperative budget: there are no other tasks to yield to.
        runtime.block_on(tokio::task::unconstrained(async {
            while let Some(expired) = poll_fn(|context| queue.poll_expired(context)).await {
                let timer = expired.into_inner();
                keys.remove(&timer.1);
                out.push(timer);
            }
        }));
    }
}

impl Timers for QuadWheelWithOverflow<IdOnlyTimerEntry<ItemId>> {
    fn insert(&mut self, due_ms: u64, id: ItemId) -> bool {
        // All timers are inserted before the first tick, so the delay equals the due time.
        Self::insert(self, IdOnlyTimerEntry::new(id, Duration::from_millis(due_ms))).is_ok()
    }

    fn cancel(&mut self, id: &ItemId) -> bool {
        Self::cancel(self, id).is_ok()
    }

    fn expire(&mut self, _: u64, out: &mut Vec<(u64, ItemId)>) {
        out.extend(self.tick().into_iter().map(|entry| (millis(entry.delay), entry.id)));
    }
}

/// The results for one implementation.
struct Measurement {
    name: &'static str,
    insert_ns: f64,
    cancel_ns: f64,
    /// Per expired timer, not per tick.
    expire_ns: f64,
    bytes_per_timer: f64,
    allocated_bytes_per_timer: Option<f64>,
    inserted: usize,
    fired: usize,
    lost: usize,
    early: usize,
    /// Timers that fired after cancellation or more than once.
    spurious: usize,
    /// Duration of each `expire` call.
    turn_us: Histogram<u64>,
    late_ms_max: u64,
}

impl Measurement {
    fn is_correct(&self) -> bool {
        (self.lost, self.early, self.spurious) == (0, 0, 0)
    }

    fn json(&self, cli: &Cli) -> Value {
        json!({
            "bench": "wheel",
            "structure": self.name,
            "timers": cli.timers,
            "spread_ms": millis(cli.spread),
            "insert_ns": self.insert_ns,
            "cancel_ns": self.cancel_ns,
            "expire_ns": self.expire_ns,
            "bytes_per_timer": self.bytes_per_timer,
            "allocated_bytes_per_timer": self.allocated_bytes_per_timer,
            "turn_us_p99": self.turn_us.value_at_quantile(0.99),
            "late_ms_max": self.late_ms_max,
            "inserted": self.inserted,
            "fired": self.fired,
            "lost": self.lost,
            "early": self.early,
            "wrong": self.spurious,
        })
    }
}

fn measure<T: Timers>(
    name: &'static str,
    new: impl FnOnce() -> T,
    workload: &Workload,
) -> Measurement {
    let Workload { timers: input, cancelled, spread_ms } = workload;
    // Touch the buffer's pages first, so that they do not count toward the timers' memory.
    let mut fired = input.clone();
    fired.clear();
    let resident_before = resident_bytes();

    let started = Instant::now();
    let before = cpu_time();
    let mut timers = new();
    let inserted = input.iter().filter(|(due_ms, id)| timers.insert(*due_ms, *id)).count();
    let insert_time = cpu_time().saturating_sub(before);
    let resident = resident_bytes().saturating_sub(resident_before);
    let allocated = timers.allocated_bytes();

    let before = cpu_time();
    let removed = cancelled.iter().filter(|id| timers.cancel(id)).count();
    let cancel_time = cpu_time().saturating_sub(before);
    assert_eq!(removed, cancelled.len(), "{name} must find every cancelled timer");

    let from_ms = if T::REAL_CLOCK {
        std::thread::sleep(Duration::from_millis(*spread_ms).saturating_sub(started.elapsed()));
        *spread_ms
    } else {
        1
    };
    let mut turn_us = Histogram::new(3).expect("three digits are allowed");
    // (time, total fired) after each `expire` call.
    let mut progress = Vec::with_capacity(
        usize::try_from(spread_ms - from_ms + 1).expect("bounded by SPREAD_MS_MAX"),
    );
    let before = cpu_time();
    for now_ms in from_ms..=*spread_ms {
        let call_started = Instant::now();
        timers.expire(now_ms, &mut fired);
        turn_us.saturating_record(
            u64::try_from(call_started.elapsed().as_micros()).unwrap_or(u64::MAX),
        );
        progress.push((now_ms, fired.len()));
    }
    let expire_time = cpu_time().saturating_sub(before);

    let mut late_ms_max = 0;
    let mut early = 0;
    let mut from = 0;
    for (now_ms, until) in progress {
        for (due_ms, _) in &fired[from..until] {
            early += usize::from(*due_ms > now_ms);
            late_ms_max = late_ms_max.max(now_ms.saturating_sub(*due_ms));
        }
        from = until;
    }
    let (lost, spurious) = compare(workload, &fired);
    Measurement {
        name,
        insert_ns: average_ns(insert_time, input.len()),
        cancel_ns: average_ns(cancel_time, cancelled.len()),
        expire_ns: average_ns(expire_time, fired.len()),
        bytes_per_timer: average(resident, input.len()),
        allocated_bytes_per_timer: allocated.map(|bytes| average(bytes, input.len())),
        inserted,
        fired: fired.len(),
        lost,
        early,
        spurious,
        turn_us,
        late_ms_max,
    }
}

/// Returns how many timers never fired, and how many firings were cancelled timers or duplicates.
fn compare(workload: &Workload, fired: &[(u64, ItemId)]) -> (usize, usize) {
    let cancelled: HashSet<&ItemId> = workload.cancelled.iter().collect();
    let mut expected: HashMap<ItemId, bool> =
        workload.timers.iter().map(|(_, id)| (*id, false)).collect();
    expected.retain(|id, _| !cancelled.contains(id));
    let mut spurious = 0;
    for (_, id) in fired {
        match expected.get_mut(id) {
            Some(seen) if !*seen => *seen = true,
            _ => spurious += 1,
        }
    }
    (expected.values().filter(|seen| !**seen).count(), spurious)
}

#[allow(clippy::cast_precision_loss, reason = "one decimal is kept")]
fn average(total: usize, count: usize) -> f64 {
    (total as f64 / count.max(1) as f64 * 10.0).round() / 10.0
}

fn average_ns(elapsed: Duration, operations: usize) -> f64 {
    average(usize::try_from(elapsed.as_nanos()).unwrap_or(usize::MAX), operations)
}

/// CPU time used by this thread.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Resident memory of this process, or 0 if unavailable.
fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches("kB").trim().parse::<usize>().unwrap_or(0) * 1024
}

fn boomerang(workload: &Workload) -> Measurement {
    measure("boomerang", || Wheel::new(WheelConfig::default(), BASE_MS), workload)
}

fn delay_queue(workload: &Workload) -> Measurement {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime without I/O");
    let _context = runtime.enter();
    measure("delay_queue", || Queue::new(&runtime), workload)
}

fn hierarchical_hash_wheel(workload: &Workload) -> Measurement {
    measure("hierarchical_hash_wheel", QuadWheelWithOverflow::new, workload)
}

/// Measures the implementations one at a time, each on its own thread. The threads exit only after
/// the last measurement.
fn measure_all(
    workload: &Arc<Workload>,
    structures: &[fn(&Workload) -> Measurement],
    mut report: impl FnMut(&Measurement),
) {
    let mut threads = Vec::new();
    for measure in structures {
        let (result, results) = mpsc::channel();
        let (exit_sender, exit_receiver) = mpsc::channel::<()>();
        let workload = workload.clone();
        let measure = *measure;
        let thread = std::thread::spawn(move || {
            let _ = result.send(measure(&workload));
            // Blocks until the sender is dropped.
            let _ = exit_receiver.recv();
        });
        threads.push((exit_sender, thread));
        report(&results.recv().expect("the measuring thread should not panic"));
    }
    for (exit_sender, thread) in threads {
        drop(exit_sender);
        let _ = thread.join();
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Benchmark the timing wheel against tokio-util's DelayQueue and hierarchical_hash_wheel.
///
/// Inserts timers, cancels half of them in random order, and expires the rest one millisecond at a
/// time. Nanoseconds are thread CPU time, and memory is the growth of the resident set. Exits with
/// 1 if an implementation lost a timer, or fired one early, twice or after cancellation.
#[derive(Parser)]
#[command(name = "cargo bench -p boomerang-wheel --bench wheel --")]
struct Cli {
    /// Number of timers
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = value_parser!(u32).range(2..=1_000_000_000))]
    timers: u32,
    /// Range over which due times are randomly spread, from 1ms to 24h
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_spread)]
    spread: Duration,
    /// Measure Boomerang's wheel only
    #[arg(long)]
    alone: bool,
    /// Passed by 'cargo bench'; ignored
    #[arg(long, hide = true)]
    bench: bool,
}

fn parse_spread(text: &str) -> Result<Duration, String> {
    let spread = time_format::parse_duration(text)?;
    match millis(spread) {
        1..=SPREAD_MS_MAX => Ok(spread),
        _ => Err("must be from 1ms to 24h".into()),
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let mut structures: Vec<fn(&Workload) -> Measurement> = vec![boomerang];
    if !cli.alone {
        if cli.timers <= QUEUE_TIMERS_MAX {
            structures.push(delay_queue);
        } else {
            eprintln!(
                "skipping the delay queue because debug assertions would dominate; use `cargo \
                 bench`"
            );
        }
        structures.push(hierarchical_hash_wheel);
    }
    let workload = Arc::new(Workload::new(cli.timers, millis(cli.spread)));
    let mut all_correct = true;
    measure_all(&workload, &structures, |measurement| {
        all_correct &= measurement.is_correct();
        println!("{}", measurement.json(&cli));
    });
    if all_correct { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
