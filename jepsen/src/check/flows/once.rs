//! A step comes again only as its next attempt, or from a new leader with a larger fence; and one key starts one run.

use std::collections::BTreeSet;

use super::seen::{doubled, runs};
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{STEP_ATTEMPTS, Step};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new("once", "No step runs twice unless its attempt or its fence says so");
    let (mut steps, mut again) = (0, 0);
    for (token, run) in runs(history) {
        let known: BTreeSet<String> = run.steps.iter().flat_map(Step::calls).collect();
        for (&call, arrivals) in &run.arrivals {
            steps += 1;
            again += arrivals.len() as u64 - 1;
            let last = run.decisive(call).map_or(STEP_ATTEMPTS, |arrival| arrival.attempt.number.min(STEP_ATTEMPTS));
            let wrong = if !known.contains(call) {
                Some("came, and nobody has started it")
            } else if arrivals.iter().any(|arrival| arrival.attempt.number > last) {
                Some("was tried again after its last attempt")
            } else {
                doubled(arrivals)
            };
            if let Some(why) = wrong {
                findings.add(arrivals.iter().map(|arrival| arrival.index), format!("run {token}: step {call} {why}"));
            }
        }
    }
    findings.verdict(vec![("steps", steps), ("again", again)])
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::check::flows::hand_made::*;

    #[test]
    fn only_a_new_leader_repeats_an_attempt() {
        run(|made| again(&mut made.came, |next| next.fence.term = 2)).passes(check);
        run(|made| again(&mut made.came, |_| {})).fails(check, "same attempt and term");
        run(|made| again(&mut made.came, |next| next.task.push('2'))).fails(check, "two tasks");
        run(|made| again(&mut made.came, |next| next.token = 2)).fails(check, "nobody has started");
    }

    #[test]
    fn a_retry_follows_a_failure_and_has_a_larger_fence() {
        let retried = |seq| {
            run(|made| {
                again(&mut made.came, |next| (next.number, next.fence.seq) = (2, seq));
                made.came[0].1.output = None;
            })
        };
        retried(2).passes(check);
        retried(0).fails(check, "without a larger fence");
        run(|made| again(&mut made.came, |next| next.number = 2)).fails(check, "after its last attempt");
    }
}
