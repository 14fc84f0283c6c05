//! Tracks the workflow steps that the receiver has seen.
//!
//! Each workflow run in the benchmark is a sequence of stages with one or more steps each. Every
//! step depends on all steps of the previous stage.

use std::time::Instant;

/// Delivery counts for a set of runs that have the same stages.
pub(super) struct StepTracker {
    /// Index of each stage's first step within a run, followed by the total number of steps. For
    /// example, stages of 1, 2 and 1 steps give `[0, 1, 3, 4]`.
    stage_starts: Vec<usize>,
    /// Whether each step has arrived, indexed by run and then by step.
    seen: Vec<bool>,
    /// For each run, the index of the first step that has not arrived.
    first_missing: Vec<usize>,
    /// Steps that arrived at least once.
    pub fired: u64,
    /// Steps that arrived before a step they depend on.
    pub early: u64,
    pub duplicates: u64,
    /// Deliveries whose payload identifies no known step.
    pub unexpected: u64,
    /// Arrival time of the latest step, ignoring duplicates.
    pub last_arrival: Instant,
}

impl StepTracker {
    /// `widths` is the number of steps in each stage.
    pub fn new(runs: usize, widths: &[usize]) -> Self {
        let mut stage_starts = vec![0];
        for (stage, width) in widths.iter().enumerate() {
            stage_starts.push(stage_starts[stage] + width);
        }
        let seen = vec![false; runs * stage_starts[widths.len()]];
        let first_missing = vec![0; runs];
        Self {
            stage_starts,
            seen,
            first_missing,
            fired: 0,
            early: 0,
            duplicates: 0,
            unexpected: 0,
            last_arrival: Instant::now(),
        }
    }

    /// Number of steps in each run.
    pub fn per_run(&self) -> usize {
        self.stage_starts[self.stage_starts.len() - 1]
    }

    /// Records a delivery whose payload is the JSON array `[run, stage, index in stage, padding]`.
    /// Returns true if this was the last missing step of its run.
    pub fn record(&mut self, payload: &[u8]) -> bool {
        let Some((run, start, index)) = self.locate(payload) else {
            self.unexpected += 1;
            return false;
        };
        let per_run = self.per_run();
        let seen = &mut self.seen[run * per_run..][..per_run];
        let first_missing = &mut self.first_missing[run];
        if std::mem::replace(&mut seen[start + index], true) {
            self.duplicates += 1;
            return false;
        }
        self.fired += 1;
        self.early += u64::from(*first_missing < start);
        self.last_arrival = Instant::now();
        while seen.get(*first_missing) == Some(&true) {
            *first_missing += 1;
        }
        *first_missing == per_run
    }

    /// Number of steps of `run` that have not arrived.
    pub fn lost(&self, run: usize) -> u64 {
        self.seen[run * self.per_run()..][..self.per_run()].iter().filter(|seen| !**seen).count()
            as u64
    }

    /// Returns the run, the index of the stage's first step, and the step's index within the stage.
    fn locate(&self, payload: &[u8]) -> Option<(usize, usize, usize)> {
        let (run, stage, index, _): (usize, usize, usize, &str) =
            serde_json::from_slice(payload).ok()?;
        let start = *self.stage_starts.get(stage)?;
        let end = *self.stage_starts.get(stage + 1)?;
        (run < self.first_missing.len() && index < end - start).then_some((run, start, index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_lost_early_duplicate_and_unexpected_steps() {
        // Each arrival is "run,stage,index". `expected` is [lost in run 0, early, duplicates,
        // unexpected].
        for (arrivals, expected) in [
            ("0,0,0 0,1,1 0,1,0 0,2,0", [0, 0, 0, 0]),
            ("0,0,0 0,1,1 1,0,0", [2, 0, 0, 0]),
            ("0,0,0 0,1,1 0,2,0 0,1,0", [0, 1, 0, 0]),
            ("0,0,0 0,1,0 0,1,0 0,2,0", [1, 1, 1, 0]),
            ("2,0,0 0,3,0 0,1,2 x", [4, 0, 0, 4]),
        ] {
            let mut steps = StepTracker::new(2, &[1, 2, 1]);
            let completions = arrivals
                .split(' ')
                .filter(|arrival| steps.record(format!("[{arrival},\"\"]").as_bytes()))
                .count();
            assert_eq!(
                completions,
                usize::from(expected[0] == 0),
                "a run should complete exactly once, when no step is missing: {arrivals}"
            );
            assert_eq!(
                [steps.lost(0), steps.early, steps.duplicates, steps.unexpected],
                expected,
                "{arrivals}"
            );
        }
    }
}
