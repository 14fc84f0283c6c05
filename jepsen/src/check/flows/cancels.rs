//! Checks the response to cancelling a workflow run. Steps reported as not started must never be
//! delivered. After the cancel, the only steps that may be delivered are `finally` and those
//! reported as possibly in flight.

use super::observed::runs;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{FINALLY, State, WorkflowCallResult};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new(
        "cancels",
        "A cancelled run starts no more steps, and steps reported as not started are never \
         delivered",
    );
    let mut cancelled = 0;
    let mut not_started_total = 0;
    for (token, run) in runs(history) {
        for &(index, result) in &run.cancels {
            let WorkflowCallResult::Cancelled { not_started, possibly_in_flight: maybe_in_flight } =
                result
            else {
                continue;
            };
            cancelled += 1;
            not_started_total += not_started.len() as u64;
            if run.has_ended() && run.state != Some(State::Cancelled) {
                findings.add(
                    [index, run.index],
                    format!("run {token} was cancelled, but ended in another state"),
                );
            }
            for step in run.steps.iter().filter(|step| step.id != FINALLY) {
                for call in step.calls() {
                    let Some(first) = run.arrivals_of(&call).first() else { continue };
                    // A failed step may first arrive after the cancel. Its attempts may have timed
                    // out before the cancel while still in transit, so the response does not list
                    // it as in flight.
                    let has_failed = run.state_of(&call) == State::Failed
                        || run.state_of(&step.id) == State::Failed;
                    let reason = if not_started.contains(&call) || not_started.contains(&step.id) {
                        "was reported as not started, but was delivered"
                    } else if first.index > index
                        && !has_failed
                        && maybe_in_flight
                            .as_ref()
                            .is_some_and(|in_flight| !in_flight.contains(&call))
                    {
                        "started after the cancel"
                    } else {
                        continue;
                    };
                    findings
                        .add([index, first.index], format!("run {token}: step {call} {reason}"));
                }
            }
        }
    }
    findings.verdict(vec![("cancelled", cancelled), ("not_started", not_started_total)])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::check::flows::fixtures::*;
    use crate::history::flows::WorkflowCall;

    /// A run that is cancelled between the deliveries of `a` and `b`.
    fn cancelled(state: State, not_started: &[&str], maybe_in_flight: &[&str]) -> HistoryBuilder {
        let set = |ids: &[&str]| ids.iter().map(ToString::to_string).collect::<BTreeSet<_>>();
        let result = WorkflowCallResult::Cancelled {
            not_started: set(not_started),
            possibly_in_flight: Some(set(maybe_in_flight)),
        };
        run(|fixture| fixture.state = Some(state)).flow(
            150,
            151,
            WorkflowCall::CancelRun { token: 1, run: "r".to_owned() },
            result,
        )
    }

    #[test]
    fn only_in_flight_steps_arrive_after_cancel() {
        cancelled(State::Cancelled, &[], &["b"]).passes(check);
        cancelled(State::Cancelled, &["b"], &[]).fails(check, "b was reported as not started");
        cancelled(State::Cancelled, &["a"], &["b"]).fails(check, "a was reported as not started");
        cancelled(State::Cancelled, &[], &[]).fails(check, "b started after the cancel");
        cancelled(State::Succeeded, &[], &["b"]).fails(check, "ended in another state");
    }
}
