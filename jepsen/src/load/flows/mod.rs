//! Timetables and workflows, the same for real clusters and simulated ones.
//!
//! Each process makes one timetable or run after the other, waits for its end, and reads what the cluster says of it.
//!
//! - [`timetables`], [`workflows`]: what is made
//! - [`requests`], [`messages`]: from what the history says was asked to the wire, and back
//! - [`receiver`]: the other end of the callbacks

mod messages;
pub(crate) mod receiver;
pub(crate) mod requests;
mod timetables;
mod workflows;

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use requests::{Caller, Door};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Of each of the two loads.
const PROCESSES: u32 = 3;

/// The processes of both loads.
pub(crate) struct Flows<D> {
    caller: Arc<Caller<D>>,
    processes: JoinSet<()>,
    rng: StdRng,
    pause: Duration,
    stop: CancellationToken,
}

impl<D: Door> Flows<D> {
    /// A process rests for up to `pause` between its turns, and takes none after `stop`.
    pub fn new(caller: Caller<D>, seed: u64, pause: Duration, stop: CancellationToken) -> Self {
        Self { caller: Arc::new(caller), processes: JoinSet::new(), rng: StdRng::seed_from_u64(seed), pause, stop }
    }

    fn turns(&mut self) -> Turns {
        Turns { rng: StdRng::seed_from_u64(self.rng.random()), pause: self.pause, stop: self.stop.clone() }
    }

    pub fn start_timetables(&mut self) {
        for _ in 0..PROCESSES {
            let turns = self.turns();
            self.processes.spawn(timetables::run(self.caller.clone(), turns));
        }
    }

    pub fn start_workflows(&mut self) {
        for number in 0..PROCESSES {
            let turns = self.turns();
            self.processes.spawn(workflows::run(self.caller.clone(), turns, format!("jepsen-{number}")));
        }
        let turns = self.turns();
        self.processes.spawn(workflows::run_wide(self.caller.clone(), turns));
    }

    /// After the stop: waits for all that is under way. What has not ended within `patience` is read as it is.
    pub async fn account(self, patience: Duration) {
        let mut all = Box::pin(self.processes.join_all());
        if timeout(patience, &mut all).await.is_err() {
            self.caller.give_up.cancel();
            all.await;
        }
    }
}

/// The pace and the chance of one process.
struct Turns {
    rng: StdRng,
    pause: Duration,
    stop: CancellationToken,
}

impl Turns {
    /// Waits for the next turn; `false` when there is none.
    async fn wait(&mut self) -> bool {
        let pause = self.pause.mul_f64(self.rng.random_range(0.2..1.0));
        timeout(pause, self.stop.cancelled()).await.is_err()
    }

    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())]
    }
}
