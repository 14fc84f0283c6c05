//! The timetable, workflow and key workloads, together called "flows". Real and simulated clusters
//! both use them.
//!
//! Each process (a logical client, as in Jepsen) repeatedly creates a timetable or workflow run,
//! waits for it to finish, and reads the result.
//!
//! - [`timetables`], [`workflows`]: generate random timetables and workflows
//! - [`keys`]: generates concurrent requests for one task key
//! - [`requests`]: sends, retries and records requests
//! - [`messages`]: converts between history types and protobuf messages
//! - [`receiver`]: receives the callbacks

mod keys;
mod messages;
pub(crate) mod receiver;
pub(crate) mod requests;
mod timetables;
mod workflows;

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use requests::{Caller, Transport};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Number of processes in each of the workloads.
const PROCESSES: u32 = 3;

/// The running processes of the timetable and workflow workloads.
pub(crate) struct FlowWorkloads<D> {
    caller: Arc<Caller<D>>,
    processes: JoinSet<()>,
    rng: StdRng,
    pause: Duration,
    stop: CancellationToken,
}

impl<D: Transport> FlowWorkloads<D> {
    /// Each process waits up to `pause` between iterations, and exits once `stop` is cancelled.
    pub fn new(caller: Caller<D>, seed: u64, pause: Duration, stop: CancellationToken) -> Self {
        Self {
            caller: Arc::new(caller),
            processes: JoinSet::new(),
            rng: StdRng::seed_from_u64(seed),
            pause,
            stop,
        }
    }

    fn new_pacer(&mut self) -> Pacer {
        Pacer {
            rng: StdRng::seed_from_u64(self.rng.random()),
            pause: self.pause,
            stop: self.stop.clone(),
        }
    }

    pub fn start_timetables(&mut self) {
        for _ in 0..PROCESSES {
            let pacer = self.new_pacer();
            self.processes.spawn(timetables::run(self.caller.clone(), pacer));
        }
    }

    pub fn start_keys(&mut self) {
        for _ in 0..PROCESSES {
            let pacer = self.new_pacer();
            self.processes.spawn(keys::run(self.caller.clone(), pacer));
        }
    }

    pub fn start_workflows(&mut self) {
        for number in 0..PROCESSES {
            let pacer = self.new_pacer();
            self.processes.spawn(workflows::run(
                self.caller.clone(),
                pacer,
                format!("jepsen-{number}"),
            ));
        }
        let pacer = self.new_pacer();
        self.processes.spawn(workflows::run_wide(self.caller.clone(), pacer));
    }

    /// Waits for all processes to exit. Call after `stop` is cancelled. Timetables and workflow
    /// runs that do not finish within `time_limit` are read in their current state.
    pub async fn finish(self, time_limit: Duration) {
        let mut all_exited = Box::pin(self.processes.join_all());
        if timeout(time_limit, &mut all_exited).await.is_err() {
            self.caller.give_up.cancel();
            all_exited.await;
        }
    }
}

/// Paces one process and makes its random choices.
struct Pacer {
    rng: StdRng,
    pause: Duration,
    stop: CancellationToken,
}

impl Pacer {
    /// Waits until the next iteration. Returns `false` if the workload has stopped.
    async fn wait(&mut self) -> bool {
        let pause = self.pause.mul_f64(self.rng.random_range(0.2..1.0));
        timeout(pause, self.stop.cancelled()).await.is_err()
    }

    fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }
}
