//! Runs simulations for a range of seeds in parallel, stopping at the first violation.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use boomerang_core::locks::Mutex;
use boomerang_faults::Fault;
use tracing::subscriber::NoSubscriber;

use super::{Outcome, Plan, run};
use crate::check::Verdict;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub struct BatchSettings {
    /// The first seed. Each further simulation uses the next one.
    pub seed: u64,
    pub runs: u64,
    /// No simulation starts after this much real time.
    pub time_limit: Option<Duration>,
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

/// Tracks the checkers that had nothing to check. That happens by chance in a few seeds, but means
/// that the workload is broken if it happens in most.
#[derive(Default)]
struct Coverage(BTreeMap<&'static str, CheckerCoverage>);

#[derive(Default)]
struct CheckerCoverage {
    runs: usize,
    vacuous_seeds: Vec<u64>,
}

impl Coverage {
    fn record(&mut self, seed: u64, verdicts: &[Verdict]) {
        for verdict in verdicts {
            let checker = self.0.entry(verdict.checker).or_default();
            checker.runs += 1;
            checker.vacuous_seeds.extend(verdict.is_vacuous().then_some(seed));
        }
    }

    /// A seed that shows a checker which had nothing to check in at least half of its runs.
    fn failing_seed(&self) -> Option<u64> {
        let is_failing =
            |checker: &&CheckerCoverage| 2 * checker.vacuous_seeds.len() >= checker.runs;
        self.0.values().find(is_failing)?.vacuous_seeds.first().copied()
    }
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
    let coverage = Mutex::new(Coverage::default());
    let run_seed =
        |seed| run(seed, &Plan { inject: settings.inject.clone(), ..Plan::from_seed(seed) });
    let failed_run =
        |outcome: Outcome| FailedRun { command: command(outcome.seed, &settings.inject), outcome };
    let work = || {
        // Nodes log many errors during faults, so logging is enabled only if the batch has just one
        // simulation.
        let _quiet =
            (settings.runs > 1).then(|| tracing::subscriber::set_default(NoSubscriber::default()));
        while !stop.load(Ordering::SeqCst) {
            let run_index = next_run.fetch_add(1, Ordering::SeqCst);
            let is_time_up = settings.time_limit.is_some_and(|limit| started.elapsed() >= limit);
            if run_index >= settings.runs || (is_time_up && run_index > 0) {
                return;
            }
            let seed = settings.seed + run_index;
            let outcome = run_seed(seed);
            coverage.lock().record(seed, &outcome.verdicts);
            events.fetch_add(outcome.history.events.len() as u64, Ordering::SeqCst);
            let finished_runs = finished_runs.fetch_add(1, Ordering::SeqCst) + 1;
            if outcome.verdicts.iter().any(|verdict| !verdict.holds() && !verdict.is_vacuous()) {
                stop.store(true, Ordering::SeqCst);
                failure.lock().get_or_insert_with(|| failed_run(outcome));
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
    // Repeat a seed of a checker that usually had nothing to check, to get its outcome.
    let uncovered = || coverage.into_inner().failing_seed().map(run_seed).map(failed_run);
    let failure = failure.into_inner().or_else(uncovered);
    Summary {
        runs: finished_runs.into_inner(),
        events: events.into_inner(),
        elapsed: started.elapsed(),
        failure,
    }
}

fn command(seed: u64, inject: &[Fault]) -> String {
    let names: Vec<&str> = inject.iter().map(|fault| fault.name()).collect();
    let inject =
        if names.is_empty() { String::new() } else { format!(" --inject {}", names.join(",")) };
    format!("jepsen sim --runs 1 --seed {seed}{inject}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::{HistoryBuilder, LIMITS};

    #[test]
    fn checker_fails_only_if_it_is_usually_vacuous() {
        let history = HistoryBuilder::new().submitted(0, 1, 0).history();
        let verdicts = crate::check::all(&history, &LIMITS);
        let vacuous = verdicts.into_iter().find(Verdict::is_vacuous).unwrap();
        let exercised = [Verdict { violations: Vec::new(), ..vacuous.clone() }];

        let mut coverage = Coverage::default();
        coverage.record(7, &[vacuous]);
        assert_eq!(coverage.failing_seed(), Some(7));
        coverage.record(8, &exercised);
        coverage.record(9, &exercised);
        assert_eq!(coverage.failing_seed(), None);
    }
}
