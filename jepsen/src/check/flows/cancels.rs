//! The answer to a cancel is true: what had not begun is never seen, and only `finally` and what may be out is seen afterwards.

use super::seen::runs;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{FINALLY, State, Told};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings =
        Findings::new("cancels", "A cancelled run starts nothing more, and what had not begun is never seen");
    let (mut cancelled, mut stopped) = (0, 0);
    for (token, run) in runs(history) {
        for &(index, told) in &run.cancels {
            let Told::Cancelled { not_begun, may_be_out } = told else { continue };
            cancelled += 1;
            stopped += not_begun.len() as u64;
            if run.has_ended() && run.state != Some(State::Cancelled) {
                findings.add([index, run.index], format!("run {token} was cancelled, and has ended otherwise"));
            }
            for step in run.steps.iter().filter(|step| step.id != FINALLY) {
                for call in step.calls() {
                    let Some(first) = run.arrivals_of(&call).first() else { continue };
                    // Attempts that had timed out before the cancel may still arrive.
                    let has_failed = run.state_of(&call) == State::Failed || run.state_of(&step.id) == State::Failed;
                    let why = if not_begun.contains(&call) || not_begun.contains(&step.id) {
                        "was said not to have begun, and came"
                    } else if first.index > index
                        && !has_failed
                        && may_be_out.as_ref().is_some_and(|out| !out.contains(&call))
                    {
                        "began after the cancel"
                    } else {
                        continue;
                    };
                    findings.add([index, first.index], format!("run {token}: step {call} {why}"));
                }
            }
        }
    }
    findings.verdict(vec![("cancelled", cancelled), ("not_begun", stopped)])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::check::flows::hand_made::*;
    use crate::history::flows::Ask;

    /// Between the deliveries of `a` and `b`.
    fn cancelled(state: State, not_begun: &[&str], may_be_out: &[&str]) -> HandMade {
        let set = |ids: &[&str]| ids.iter().map(ToString::to_string).collect::<BTreeSet<_>>();
        let told = Told::Cancelled { not_begun: set(not_begun), may_be_out: Some(set(may_be_out)) };
        run(|made| made.state = Some(state)).flow(150, 151, Ask::CancelRun { token: 1, run: "r".to_owned() }, told)
    }

    #[test]
    fn only_what_may_be_out_is_seen_after_a_cancel() {
        cancelled(State::Cancelled, &[], &["b"]).passes(check);
        cancelled(State::Cancelled, &["b"], &[]).fails(check, "b was said not to have begun");
        cancelled(State::Cancelled, &["a"], &["b"]).fails(check, "a was said not to have begun");
        cancelled(State::Cancelled, &[], &[]).fails(check, "b began after the cancel");
        cancelled(State::Succeeded, &[], &["b"]).fails(check, "ended otherwise");
    }
}
