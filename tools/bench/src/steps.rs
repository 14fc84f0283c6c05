//! The steps of a bench's runs, as its receiver saw them.
//!
//! A run is a row of stages, each of one step or of many; a stage waits for all of the one before.

use std::time::Instant;

/// Counts for runs of one shape.
pub(super) struct Steps {
    /// Position of each stage's first step within a run, and at the end the number of steps.
    starts: Vec<usize>,
    /// By run and step.
    seen: Vec<bool>,
    /// Of each run, the first step that has not arrived.
    missing: Vec<usize>,
    /// Steps that arrived at least once.
    pub fired: u64,
    /// Steps that arrived before one that they wait for.
    pub early: u64,
    pub duplicates: u64,
    /// Deliveries that name no step.
    pub strays: u64,
    /// Arrival of the latest new step.
    pub last: Instant,
}

impl Steps {
    pub fn new(runs: usize, widths: &[usize]) -> Self {
        let mut starts = vec![0];
        for (stage, width) in widths.iter().enumerate() {
            starts.push(starts[stage] + width);
        }
        let (seen, missing) = (vec![false; runs * starts[widths.len()]], vec![0; runs]);
        Self { starts, seen, missing, fired: 0, early: 0, duplicates: 0, strays: 0, last: Instant::now() }
    }

    pub fn per_run(&self) -> usize {
        self.starts[self.starts.len() - 1]
    }

    /// Counts a delivery whose payload is the JSON array of run, stage, index within the stage, and padding. True if
    /// it was the last that its run lacked.
    pub fn take(&mut self, payload: &[u8]) -> bool {
        let Some((run, start, index)) = self.locate(payload) else {
            self.strays += 1;
            return false;
        };
        let per_run = self.per_run();
        let (seen, missing) = (&mut self.seen[run * per_run..][..per_run], &mut self.missing[run]);
        if std::mem::replace(&mut seen[start + index], true) {
            self.duplicates += 1;
            return false;
        }
        self.fired += 1;
        self.early += u64::from(*missing < start);
        self.last = Instant::now();
        while seen.get(*missing) == Some(&true) {
            *missing += 1;
        }
        *missing == per_run
    }

    /// Steps of this run that have not arrived.
    pub fn lost(&self, run: usize) -> u64 {
        self.seen[run * self.per_run()..][..self.per_run()].iter().filter(|seen| !**seen).count() as u64
    }

    fn locate(&self, payload: &[u8]) -> Option<(usize, usize, usize)> {
        let (run, stage, index, _): (usize, usize, usize, &str) = serde_json::from_slice(payload).ok()?;
        let (start, end) = (*self.starts.get(stage)?, *self.starts.get(stage + 1)?);
        (run < self.missing.len() && index < end - start).then_some((run, start, index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_lost_early_twice_or_unknown_is_counted() {
        for (arrivals, expected) in [
            ("0,0,0 0,1,1 0,1,0 0,2,0", [0, 0, 0, 0]),
            ("0,0,0 0,1,1 1,0,0", [2, 0, 0, 0]),
            ("0,0,0 0,1,1 0,2,0 0,1,0", [0, 1, 0, 0]),
            ("0,0,0 0,1,0 0,1,0 0,2,0", [1, 1, 1, 0]),
            ("2,0,0 0,3,0 0,1,2 x", [4, 0, 0, 4]),
        ] {
            let mut steps = Steps::new(2, &[1, 2, 1]);
            let ends = arrivals.split(' ').filter(|one| steps.take(format!("[{one},\"\"]").as_bytes())).count();
            assert_eq!(ends, usize::from(expected[0] == 0), "a run ends once, when no step is missing: {arrivals}");
            assert_eq!([steps.lost(0), steps.early, steps.duplicates, steps.strays], expected, "{arrivals}");
        }
    }
}
