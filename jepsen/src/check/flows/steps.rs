//! A step runs after those it waits for have ended, if and only if they have ended as its condition asks.
//!
//! A success cannot be known before the delivery whose answer was stored, so that one comes first in the history. A failed attempt
//! may still be on its way; there the step's own payload tells which state it was begun with. No clock is involved.

use super::seen::{Arrival, Run, runs};
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{OnFailure, STEP_ATTEMPTS, State, Step, When};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings =
        Findings::new("steps", "A step runs only after those it waits for have ended as its condition asks");
    let (mut followed, mut omitted) = (0, 0);
    for (token, run) in runs(history).iter().filter(|(_, run)| run.has_ended()) {
        for step in run.steps {
            let before: Vec<&Step> = run.steps.iter().filter(|other| step.after.contains(&other.id)).collect();
            let calls = step.calls();
            let first = calls.iter().flat_map(|call| run.arrivals_of(call)).min_by_key(|arrival| arrival.index);
            followed += u64::from(first.is_some() && !before.is_empty());
            omitted += u64::from(run.state_of(&step.id) == State::Omitted);
            let early = first.and_then(|first| before.iter().find(|other| !had_ended(run, other, first)));
            let early = early.map(|other| format!("began before {} had ended", other.id));
            if let Some(why) = early.or_else(|| wrong_end(run, step, &before, first.is_some())) {
                let events = first.map(|first| first.index).into_iter().chain([run.index]);
                findings.add(events, format!("run {token}: step {} {why}", step.id));
            }
        }
    }
    findings.verdict(vec![("followed", followed), ("omitted", omitted)])
}

fn had_ended(run: &Run<'_>, step: &Step, next: &Arrival<'_>) -> bool {
    next.attempt.inputs.get(&step.id).is_none_or(|(state, _)| *state == run.state_of(&step.id))
        && step.calls().iter().filter_map(|call| run.decisive(call)).all(|arrival| arrival.index < next.index)
}

fn wrong_end(run: &Run<'_>, step: &Step, before: &[&Step], came: bool) -> Option<String> {
    let (view, is_met) = (run.views.get(step.id.as_str())?, is_met(run, step.when, before));
    let may_run = is_met && !step.unwanted;
    let is_spent = |call: &String| run.views.get(call.as_str()).is_some_and(|view| view.attempts >= STEP_ATTEMPTS);
    let fits = match view.state {
        _ if came && !may_run => return Some("ran against its condition".to_owned()),
        State::Succeeded => may_run,
        State::Failed => may_run && step.calls().iter().any(is_spent),
        State::Skipped => is_met && step.unwanted,
        State::Omitted => !is_met,
        State::Cancelled | State::Open => true,
    };
    (!fits).then(|| format!("is {:?} without cause: '{}'", view.state, view.reason))
}

fn is_met(run: &Run<'_>, when: When, before: &[&Step]) -> bool {
    let any = |state| before.iter().any(|step| run.state_of(&step.id) == state);
    match when {
        When::AllSucceeded => before.iter().all(|step| match run.state_of(&step.id) {
            State::Failed => step.on_failure == OnFailure::Continue,
            state => matches!(state, State::Succeeded | State::Skipped),
        }),
        When::AllDone => true,
        When::AnySucceeded => any(State::Succeeded),
        When::AnyFailed => any(State::Failed),
        When::NoneFailed => !before.iter().any(|step| passes_on_failure(run, step)),
    }
}

fn passes_on_failure(run: &Run<'_>, step: &Step) -> bool {
    match run.state_of(&step.id) {
        State::Omitted => run.steps.iter().any(|other| step.after.contains(&other.id) && passes_on_failure(run, other)),
        state => matches!(state, State::Failed | State::Cancelled),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::flows::hand_made::*;

    #[test]
    fn a_step_waits_for_those_before_it() {
        run(|made| made.came[1].0 = 50).fails(check, "b began before a had ended");
        run(|made| made.came[1].1.inputs.get_mut("a").unwrap().0 = State::Open).fails(check, "began before");
    }

    #[test]
    fn after_a_failure_the_condition_decides() {
        let ran = |when, on_failure| {
            run(|made| {
                (made.steps[0].on_failure, made.steps[1].when) = (on_failure, when);
                (made.views[0].state, made.views[0].attempts) = (State::Failed, STEP_ATTEMPTS);
                made.came[1].1.inputs.clear();
            })
        };
        for when in [When::AllSucceeded, When::AnySucceeded, When::NoneFailed] {
            ran(when, OnFailure::FailBranch).fails(check, "against its condition");
        }
        for when in [When::AllSucceeded, When::AllDone, When::AnyFailed] {
            ran(when, OnFailure::Continue).passes(check);
        }
    }

    #[test]
    fn every_end_has_a_cause() {
        run(|made| made.steps[1].unwanted = true).fails(check, "against its condition");
        for state in [State::Failed, State::Skipped, State::Omitted] {
            run(|made| made.views[1].state = state).fails(check, "without cause");
        }
    }
}
