//! Dedicated runtimes that isolate latency-sensitive work from bulk work.
//!
//! On a busy node, a Tokio task on the main runtime would queue behind everything else: storing
//! Raft log entries and rows, callbacks and list requests. The OS schedules a mostly idle thread
//! promptly however busy the others are, so the following kinds of work get their own threads:
//!
//! - `urgent`: Raft leadership traffic (lease requests, heartbeats, votes, leader transfers), the
//!   ticker that sends it and the peer listener that receives it. A leader lease lasts only 450 ms,
//!   so a late heartbeat can cause it to expire. Raft log entries arrive on the same listener and
//!   are also read here, because peers wait for the responses. Other threads store those entries,
//!   and read snapshots and forwarded requests. The watchdog and the polling of peer statuses run
//!   here too, so that they keep working while other threads wait for a hung disk.
//! - `frontend`: client connections. Requests are read and validated here, and rejected under
//!   overload; other threads store and dispatch the admitted work. Requests that involve other
//!   nodes are also coordinated here.
//! - `delivery`: sends due attempts and awaits their responses. Storing the outcomes, which is most
//!   of the work, happens on other threads.
//! - `readers`: takes scheduled backups and scrubs the store. Its blocking threads read list pages,
//!   compile workflows and verify passwords. This is slow and not urgent, so it runs at a lower
//!   priority than the main runtime.

use std::io;
use std::num::NonZeroUsize;
use std::sync::OnceLock;
use std::thread::available_parallelism;
use std::time::Duration;

use boomerang_faults::Fault;
use rustix::process::{getpriority_process, setpriority_process};
use thread_priority::{RealtimeThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

use crate::os;

/// Two, so that one busy connection does not delay another.
const URGENT_THREADS: usize = 2;
const URGENT_THREAD_NAME: &str = "urgent";
/// Minimum size of the runtimes that scale with the number of cores.
const THREADS_MIN: usize = 2;
const READER_THREADS: usize = 2;
/// Additional threads for disk reads, per `frontend` worker. They have the same priority as the
/// `urgent` threads. Under Tokio's default limit of 512, a flood of requests that read the store
/// starts hundreds of them, which delays heartbeats. If all were busy, further reads would block
/// the workers, so the `record_readers` budget divides them among tenants.
const FRONTEND_BLOCKING_THREADS_PER_WORKER: usize = 8;
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Niceness added per priority level. Under contention, a thread gets half the CPU time of a thread
/// one level above it.
const NICE_INCREMENT: i32 = 3;
const NICE_MAX: i32 = 19;
/// Listen backlog, capped by the OS limit. With the default of 128, most clients that reconnect
/// after a restart are dropped and retry only after 1, 3, 7 and 15 seconds.
const BACKLOG: i32 = 16_384;

/// Lowers this thread's priority by one level, so that the dedicated runtimes run first. Threads
/// that it spawns inherit the level. Repeated calls do not lower it further.
pub fn lower_priority() {
    increase_niceness(NICE_INCREMENT);
}

/// Lowers this thread's priority by two levels, below the threads that called [`lower_priority`].
pub fn lower_priority_further() {
    increase_niceness(2 * NICE_INCREMENT);
}

/// Raises this thread's niceness to `increment` above the baseline, which is the niceness that the
/// first thread to call this function had.
fn increase_niceness(increment: i32) {
    static BASELINE: OnceLock<i32> = OnceLock::new();
    // `None` selects the calling thread.
    if os::HAS_THREAD_NICENESS
        && let Ok(nice) = getpriority_process(None)
        && let target = NICE_MAX.min(BASELINE.get_or_init(|| nice) + increment)
        && target > nice
        && let Err(error) = setpriority_process(None, target)
    {
        tracing::debug!(%error, "cannot lower thread priority");
    }
}

/// Makes this thread's sleeps end on time.
pub fn minimize_timer_slack() {
    if let Err(error) = os::minimize_timer_slack() {
        tracing::debug!(%error, "cannot reduce timer slack");
    }
}

/// Schedules this thread ahead of all ordinary threads: `SCHED_FIFO` with `priority`, 1 to 99.
pub fn run_in_real_time(priority: u8) -> io::Result<()> {
    let priority = ThreadPriority::Crossplatform(priority.try_into().map_err(io::Error::other)?);
    let policy = ThreadSchedulePolicy::Realtime(RealtimeThreadSchedulePolicy::Fifo);
    let thread = thread_priority::thread_native_id();
    thread_priority::set_thread_priority_and_policy(thread, priority, policy).map_err(|error| {
        match error {
            thread_priority::Error::OS(code) => io::Error::from_raw_os_error(code),
            other => io::Error::other(other),
        }
    })
}

/// Whether this is one of the urgent threads, which must never block.
pub fn is_urgent() -> bool {
    std::thread::current().name() == Some(URGENT_THREAD_NAME)
}

fn half_of_the_cores() -> usize {
    THREADS_MIN.max(available_parallelism().map_or(1, NonZeroUsize::get) / 2)
}

pub fn frontend_blocking_threads() -> usize {
    half_of_the_cores() * FRONTEND_BLOCKING_THREADS_PER_WORKER
}

fn builder(thread_name: &str, workers: usize) -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(workers).thread_name(thread_name).enable_all();
    builder
}

/// A dedicated runtime. Dropping it stops its threads.
pub struct Threads {
    runtime: Option<Runtime>,
    handle: Handle,
}

impl Threads {
    /// Must be called on the main runtime.
    pub fn urgent() -> io::Result<Self> {
        if Fault::QueueHeartbeats.is_on() {
            return Ok(Self { runtime: None, handle: Handle::current() });
        }
        Self::start(&mut builder(URGENT_THREAD_NAME, URGENT_THREADS))
    }

    pub fn frontend() -> io::Result<Self> {
        let mut builder = builder("frontend", half_of_the_cores());
        Self::start(builder.max_blocking_threads(frontend_blocking_threads()))
    }

    pub fn delivery() -> io::Result<Self> {
        Self::start(&mut builder("delivery", half_of_the_cores()))
    }

    pub fn readers() -> io::Result<Self> {
        Self::start(builder("readers", READER_THREADS).on_thread_start(lower_priority_further))
    }

    fn start(builder: &mut Builder) -> io::Result<Self> {
        let runtime = builder.build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Moves a listener that was bound on another runtime to this one, and raises its backlog.
    pub fn adopt_listener(&self, listener: TcpListener) -> io::Result<TcpListener> {
        let listener = listener.into_std()?;
        rustix::net::listen(&listener, BACKLOG)?;
        let _entered = self.handle.enter();
        TcpListener::from_std(listener)
    }

    /// Stops the threads and their Tokio tasks. Blocks until they exit, up to [`SHUTDOWN_TIMEOUT`],
    /// because some of the tasks keep the database open.
    pub fn stop(mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        let Some(runtime) = self.runtime.take() else { return };
        // After a failed startup, a Tokio task may still have the database open. Wait for it,
        // because RocksDB must not be in use when the exiting process destroys RocksDB's statics.
        match Handle::try_current().map(|current| current.runtime_flavor()) {
            Ok(RuntimeFlavor::MultiThread) => {
                tokio::task::block_in_place(|| runtime.shutdown_timeout(SHUTDOWN_TIMEOUT))
            }
            // Blocking is not allowed in this context.
            _ => runtime.shutdown_background(),
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// Niceness of the calling thread.
    fn nice() -> i32 {
        getpriority_process(None).unwrap()
    }

    #[test]
    fn concurrent_reads_use_a_limited_number_of_frontend_threads() {
        let frontend = Threads::frontend().unwrap();
        let threads_max = half_of_the_cores() * (1 + FRONTEND_BLOCKING_THREADS_PER_WORKER);
        let read = || {
            std::thread::sleep(Duration::from_millis(20));
            std::thread::current().id()
        };
        let reads: Vec<_> = (0..10 * threads_max)
            .map(|_| frontend.handle().spawn(async move { crate::blocking::in_place(read) }))
            .collect();
        let threads: std::collections::HashSet<_> =
            reads.into_iter().map(|read| frontend.handle().block_on(read).unwrap()).collect();
        assert!(threads.len() <= threads_max, "{} threads, limit {threads_max}", threads.len());
    }

    #[test]
    fn lowering_priority_affects_only_the_thread_and_its_children() {
        let before = nice();
        let nice_after = |lower: fn()| {
            lower();
            nice()
        };
        let worker = std::thread::spawn(move || {
            let own_niceness = nice_after(lower_priority);
            let child_thread = std::thread::spawn(move || {
                (nice(), nice_after(lower_priority), nice_after(lower_priority_further))
            });
            (own_niceness, child_thread.join().unwrap())
        });
        let [once, twice] = [1, 2].map(|times| NICE_MAX.min(before + times * NICE_INCREMENT));
        assert_eq!(
            worker.join().unwrap(),
            (once, (once, once, twice)),
            "a child thread should inherit the niceness without adding to it"
        );
        assert_eq!(nice(), before, "other threads should be unaffected");
    }
}
