//! Checks that every acknowledged workflow run finishes all its steps, and ends in the state that
//! the steps' outcomes imply.

use super::observed::{Run, runs};
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{FINALLY, OnFailure, State};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings =
        Findings::new("runs", "Every workflow run finishes in the state that its steps imply");
    let mut started = 0;
    let mut succeeded = 0;
    for (token, run) in runs(history).iter().filter(|(_, run)| run.is_acknowledged) {
        started += 1;
        succeeded += u64::from(run.state == Some(State::Succeeded));
        if let Some(reason) = final_state_problem(run) {
            findings.add([run.index], format!("run {token} {reason}"));
        }
    }
    findings.verdict(vec![("started", started), ("succeeded", succeeded)])
}

fn final_state_problem(run: &Run<'_>) -> Option<String> {
    let Some(state) = run.state else {
        return Some("was acknowledged, but is not found".to_owned());
    };
    let mut ids = run.steps.iter().map(|step| step.id.as_str()).chain(run.views.keys().copied());
    if let Some(id) = ids.find(|id| run.state_of(id) == State::Open) {
        return Some(format!("is {state:?}, but its step {id} has not ended"));
    }
    if run.state_of(FINALLY) == State::Cancelled {
        return Some("ended without running its `finally` step".to_owned());
    }
    let has_failure = |rule| {
        run.steps
            .iter()
            .any(|step| step.on_failure == rule && run.state_of(&step.id) == State::Failed)
    };
    let has_cancelled_step =
        run.steps.iter().any(|step| run.state_of(&step.id) == State::Cancelled);
    let is_consistent = match state {
        State::Succeeded => {
            !(has_failure(OnFailure::FailRun)
                || has_failure(OnFailure::FailBranch)
                || has_cancelled_step)
        }
        State::Failed => {
            has_failure(OnFailure::FailRun)
                || (has_failure(OnFailure::FailBranch) && !has_cancelled_step)
        }
        State::Cancelled => run.may_be_cancelled,
        _ => false,
    };
    (!is_consistent).then(|| format!("is {state:?}, which does not follow from its steps"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::flows::fixtures::*;

    #[test]
    fn run_must_finish_all_steps() {
        run(|fixture| fixture.state = None).fails(check, "not found");
        run(|fixture| fixture.views[1].state = State::Open).fails(check, "step b has not ended");
        run(|fixture| fixture.views.truncate(1)).fails(check, "step b has not ended");
    }

    #[test]
    fn run_state_must_follow_from_steps() {
        for state in [State::Open, State::Failed, State::Cancelled] {
            run(|fixture| fixture.state = Some(state)).fails(check, "does not follow");
        }
        run(|fixture| fixture.views[1].state = State::Failed).fails(check, "does not follow");
        run(|fixture| {
            (fixture.views[1].state, fixture.state) = (State::Failed, Some(State::Failed))
        })
        .passes(check);
        run(|fixture| {
            (fixture.views[1].state, fixture.steps[1].on_failure) =
                (State::Failed, OnFailure::Continue)
        })
        .passes(check);
    }
}
