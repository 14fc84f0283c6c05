//! Runs simulations for a range of seeds in parallel, stopping at the first violation.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use boomerang_core::locks::Mutex;
use boomerang_faults::Fault;
use tracing::subscriber::NoSubscriber;

use super::{Outcome, Plan, run};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub struct BatchSettings {
    /// The first seed. Each further simulation uses the next one.
    pub seed: u64,
    pub runs: u64,
    pub threads: usize,
    pub inject: Vec<Fault>,
}

/// The result of a batch of simulations.
#[derive(Debug)]
pub struct Summary {
    pub runs: u64,
    /// Total events across all histories.
    pub events: u64,
    pub elapsed: Duration,
    /// The first failure found. No simulation starts after it.
    pub failure: Option<FailedRun>,
}

/// A simulation that violated a guarantee.
#[derive(Debug)]
pub struct FailedRun {
    pub outcome: Outcome,
    /// The command that reproduces the failure.
    pub command: String,
}

/// Runs simulations until all have passed or one fails, reporting progress through `progress`.
pub fn run_batch(settings: &BatchSettings, progress: impl Fn(&str) + Sync) -> Summary {
    let started = Instant::now();
    let next_run = AtomicU64::new(0);
    let finished_runs = AtomicU64::new(0);
    let events = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let failure = Mutex::new(None);
    let last_report = Mutex::new(started);
    let work = || {
        // Nodes log many errors during faults, so logging is enabled only if the batch has just one
        // simulation.
        let _quiet =
            (settings.runs > 1).then(|| tracing::subscriber::set_default(NoSubscriber::default()));
        while !stop.load(Ordering::SeqCst) {
            let run_index = next_run.fetch_add(1, Ordering::SeqCst);
            if run_index >= settings.runs {
                return;
            }
            let seed = settings.seed + run_index;
            let outcome =
                run(seed, &Plan { inject: settings.inject.clone(), ..Plan::from_seed(seed) });
            events.fetch_add(outcome.history.events.len() as u64, Ordering::SeqCst);
            let finished_runs = finished_runs.fetch_add(1, Ordering::SeqCst) + 1;
            if !outcome.holds() {
                stop.store(true, Ordering::SeqCst);
                let mut failure = failure.lock();
                failure.get_or_insert_with(|| FailedRun {
                    command: command(seed, &settings.inject),
                    outcome,
                });
                return;
            }
            let mut last_report = last_report.lock();
            if last_report.elapsed() >= PROGRESS_INTERVAL {
                *last_report = Instant::now();
                progress(&format!("{finished_runs} of {} simulations passed", settings.runs));
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..settings.threads.max(1) {
            scope.spawn(work);
        }
    });
    Summary {
        runs: finished_runs.into_inner(),
        events: events.into_inner(),
        elapsed: started.elapsed(),
        failure: failure.into_inner(),
    }
}

fn command(seed: u64, inject: &[Fault]) -> String {
    let names: Vec<&str> = inject.iter().map(|fault| fault.name()).collect();
    let inject =
        if names.is_empty() { String::new() } else { format!(" --inject {}", names.join(",")) };
    format!("jepsen sim --runs 1 --seed {seed}{inject}")
}
