//! Checks that a step is delivered again only as its next attempt, or by a new leader with a higher
//! fencing token. This also checks that one idempotency key starts only one workflow run, because a
//! second run would deliver the same steps under different task IDs.

use std::collections::BTreeSet;

use super::observed::{invalid_duplicate, runs};
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{STEP_ATTEMPTS, Step};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new(
        "once",
        "A step is delivered again only as a retry, or by a new leader with a higher fencing token",
    );
    let mut steps = 0;
    let mut redeliveries = 0;
    for (token, run) in runs(history) {
        let defined_calls: BTreeSet<String> = run.steps.iter().flat_map(Step::calls).collect();
        for (&call, arrivals) in &run.arrivals {
            steps += 1;
            redeliveries += arrivals.len() as u64 - 1;
            let last_attempt = run
                .recorded_delivery(call)
                .map_or(STEP_ATTEMPTS, |arrival| arrival.attempt.number.min(STEP_ATTEMPTS));
            let problem = if !defined_calls.contains(call) {
                Some("was delivered but never started")
            } else if arrivals.iter().any(|arrival| arrival.attempt.number > last_attempt) {
                Some("was retried after its last attempt")
            } else {
                invalid_duplicate(arrivals)
            };
            if let Some(reason) = problem {
                findings.add(
                    arrivals.iter().map(|arrival| arrival.index),
                    format!("run {token}: step {call} {reason}"),
                );
            }
        }
    }
    findings.verdict(vec![("steps", steps), ("again", redeliveries)])
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::check::flows::fixtures::*;

    #[test]
    fn only_new_leader_may_repeat_attempt() {
        run(|fixture| redeliver(&mut fixture.deliveries, |next| next.fence.term = 2)).passes(check);
        run(|fixture| redeliver(&mut fixture.deliveries, |_| {}))
            .fails(check, "same attempt and term");
        run(|fixture| redeliver(&mut fixture.deliveries, |next| next.task.push('2')))
            .fails(check, "two tasks");
        run(|fixture| redeliver(&mut fixture.deliveries, |next| next.token = 2))
            .fails(check, "never started");
    }

    #[test]
    fn retry_requires_failure_and_higher_token() {
        let retried = |seq| {
            run(|fixture| {
                redeliver(&mut fixture.deliveries, |next| (next.number, next.fence.seq) = (2, seq));
                fixture.deliveries[0].1.output = None;
            })
        };
        retried(2).passes(check);
        retried(0).fails(check, "without a higher fencing token");
        run(|fixture| redeliver(&mut fixture.deliveries, |next| next.number = 2))
            .fails(check, "after its last attempt");
    }
}
