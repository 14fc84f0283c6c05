//! Prints the current phase, its progress and the rate to standard error once per second.
//!
//! Nothing is printed with `--quiet`, or if standard error is not a terminal.

use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use boomerang_core::locks::Mutex;

use super::deliveries::Arrivals;
use boomtool::note;

const PERIOD: Duration = Duration::from_secs(1);

/// Progress reporter. Printing stops when it is dropped.
pub(super) struct Progress {
    shared: Arc<Shared>,
    ticker: Option<tokio::task::JoinHandle<()>>,
}

struct Shared {
    phase: Mutex<Phase>,
    done: AtomicU64,
}

struct Phase {
    name: &'static str,
    /// Number of items in the phase, or 0 if the phase does not count items.
    total: u64,
}

impl Progress {
    pub fn start(quiet: bool, arrivals: Arc<Arrivals>) -> Self {
        let phase = Mutex::new(Phase { name: "connecting", total: 0 });
        let shared = Arc::new(Shared { phase, done: AtomicU64::new(0) });
        let ticker = progress_enabled(quiet).then(|| tokio::spawn(shared.clone().tick(arrivals)));
        Self { shared, ticker }
    }

    /// Starts a new phase and resets the count.
    pub fn phase(&self, name: &'static str, total: u64) {
        let mut phase = self.shared.phase.lock();
        *phase = Phase { name, total };
        self.shared.done.store(0, Ordering::Relaxed);
    }

    /// Adds `count` completed items to the current phase.
    pub fn add(&self, count: u64) {
        self.shared.done.fetch_add(count, Ordering::Relaxed);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(ticker) = &self.ticker {
            ticker.abort();
        }
    }
}

impl Shared {
    async fn tick(self: Arc<Self>, arrivals: Arc<Arrivals>) {
        let mut seconds = tokio::time::interval(PERIOD);
        seconds.tick().await;
        let mut done_before = 0;
        let mut delivered_before = 0;
        loop {
            seconds.tick().await;
            let done = self.done.load(Ordering::Relaxed);
            let delivered = arrivals.len();
            note(&{
                let phase = self.phase.lock();
                // `done` drops below `done_before` if a new phase has reset it to 0.
                let per_second = done.checked_sub(done_before).unwrap_or(done);
                let count_text = match phase.total {
                    0 => String::new(),
                    total => format!(" {done} of {total} ({per_second}/s)"),
                };
                format!(
                    "{}{count_text}, delivered {delivered} ({}/s)",
                    phase.name,
                    delivered - delivered_before
                )
            });
            done_before = done;
            delivered_before = delivered;
        }
    }
}

/// Whether progress should be printed.
pub(super) fn progress_enabled(quiet: bool) -> bool {
    !quiet && io::stderr().is_terminal()
}
