//! Every run that was acknowledged ends with all its steps, and in the state that follows from them.

use super::seen::{Run, runs};
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{FINALLY, OnFailure, State};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new("runs", "Every run ends, in the state that follows from its steps");
    let (mut started, mut succeeded) = (0, 0);
    for (token, run) in runs(history).iter().filter(|(_, run)| run.is_acknowledged) {
        started += 1;
        succeeded += u64::from(run.state == Some(State::Succeeded));
        if let Some(why) = wrong(run) {
            findings.add([run.index], format!("run {token} {why}"));
        }
    }
    findings.verdict(vec![("started", started), ("succeeded", succeeded)])
}

fn wrong(run: &Run<'_>) -> Option<String> {
    let Some(state) = run.state else { return Some("was acknowledged, and is not found".to_owned()) };
    let mut ids = run.steps.iter().map(|step| step.id.as_str()).chain(run.views.keys().copied());
    if let Some(id) = ids.find(|id| run.state_of(id) == State::Open) {
        return Some(format!("is {state:?}, and its step {id} has not ended"));
    }
    if run.state_of(FINALLY) == State::Cancelled {
        return Some("has ended without its `finally`".to_owned());
    }
    let failed = |rule| run.steps.iter().any(|step| step.on_failure == rule && run.state_of(&step.id) == State::Failed);
    let is_cut_short = run.steps.iter().any(|step| run.state_of(&step.id) == State::Cancelled);
    let follows = match state {
        State::Succeeded => !(failed(OnFailure::FailRun) || failed(OnFailure::FailBranch) || is_cut_short),
        State::Failed => failed(OnFailure::FailRun) || (failed(OnFailure::FailBranch) && !is_cut_short),
        State::Cancelled => run.may_be_cancelled,
        _ => false,
    };
    (!follows).then(|| format!("is {state:?}, which does not follow from its steps"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::flows::hand_made::*;

    #[test]
    fn a_run_ends_with_all_its_steps() {
        run(|made| made.state = None).fails(check, "not found");
        run(|made| made.views[1].state = State::Open).fails(check, "step b has not ended");
        run(|made| made.views.truncate(1)).fails(check, "step b has not ended");
    }

    #[test]
    fn its_state_follows_from_them() {
        for state in [State::Open, State::Failed, State::Cancelled] {
            run(|made| made.state = Some(state)).fails(check, "does not follow");
        }
        run(|made| made.views[1].state = State::Failed).fails(check, "does not follow");
        run(|made| (made.views[1].state, made.state) = (State::Failed, Some(State::Failed))).passes(check);
        run(|made| (made.views[1].state, made.steps[1].on_failure) = (State::Failed, OnFailure::Continue))
            .passes(check);
    }
}
