//! Checks that a step starts only after its dependencies have ended. Also checks that the step runs
//! if and only if its condition is met, given the final states of those dependencies.
//!
//! The check uses event order, not clocks. The cluster learns that a dependency succeeded from the
//! response to one of the dependency's deliveries. That delivery must therefore precede the step's
//! first delivery in the history.
//!
//! Event order proves nothing for a failed dependency, because attempts that timed out may arrive
//! later. So the checker also reads the step's payload, which reports the state of each dependency.
//! Each reported state must equal that dependency's final state.

use super::observed::{Arrival, Run, runs};
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{OnFailure, STEP_ATTEMPTS, State, Step, When};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new(
        "steps",
        "A step runs only after its dependencies have ended and satisfy its condition",
    );
    let mut with_dependencies = 0;
    let mut omitted = 0;
    for (token, run) in runs(history).iter().filter(|(_, run)| run.has_ended()) {
        for step in run.steps {
            let dependencies: Vec<&Step> =
                run.steps.iter().filter(|candidate| step.after.contains(&candidate.id)).collect();
            let calls = step.calls();
            let first = calls
                .iter()
                .flat_map(|call| run.arrivals_of(call))
                .min_by_key(|arrival| arrival.index);
            with_dependencies += u64::from(first.is_some() && !dependencies.is_empty());
            omitted += u64::from(run.state_of(&step.id) == State::Omitted);
            let early_start = first.and_then(|first| {
                dependencies.iter().find(|dependency| !had_ended(run, dependency, first))
            });
            let early_start =
                early_start.map(|dependency| format!("started before {} had ended", dependency.id));
            if let Some(reason) = early_start
                .or_else(|| final_state_problem(run, step, &dependencies, first.is_some()))
            {
                let events = first.map(|first| first.index).into_iter().chain([run.index]);
                findings.add(events, format!("run {token}: step {} {reason}", step.id));
            }
        }
    }
    findings.verdict(vec![("followed", with_dependencies), ("omitted", omitted)])
}

/// Whether the dependency `step` had ended before `next` arrived. `next` is the first delivery of a
/// step that depends on it.
fn had_ended(run: &Run<'_>, step: &Step, next: &Arrival<'_>) -> bool {
    next.attempt.inputs.get(&step.id).is_none_or(|(state, _)| *state == run.state_of(&step.id))
        && step
            .calls()
            .iter()
            .filter_map(|call| run.recorded_delivery(call))
            .all(|arrival| arrival.index < next.index)
}

fn final_state_problem(
    run: &Run<'_>,
    step: &Step,
    dependencies: &[&Step],
    was_delivered: bool,
) -> Option<String> {
    let view = run.views.get(step.id.as_str())?;
    let is_met = is_met(run, step.when, dependencies);
    let may_run = is_met && !step.unwanted;
    let is_exhausted = |call: &String| {
        run.views.get(call.as_str()).is_some_and(|view| view.attempts >= STEP_ATTEMPTS)
    };
    let is_consistent = match view.state {
        _ if was_delivered && !may_run => {
            return Some("ran although its condition was not met".to_owned());
        }
        State::Succeeded => may_run,
        State::Failed => may_run && step.calls().iter().any(is_exhausted),
        State::Skipped => is_met && step.unwanted,
        State::Omitted => !is_met,
        State::Cancelled | State::Open => true,
    };
    (!is_consistent).then(|| format!("is {:?} without cause: '{}'", view.state, view.reason))
}

fn is_met(run: &Run<'_>, when: When, dependencies: &[&Step]) -> bool {
    let any = |state| dependencies.iter().any(|step| run.state_of(&step.id) == state);
    match when {
        When::AllSucceeded => dependencies.iter().all(|step| match run.state_of(&step.id) {
            State::Failed => step.on_failure == OnFailure::Continue,
            state => matches!(state, State::Succeeded | State::Skipped),
        }),
        When::AllDone => true,
        When::AnySucceeded => any(State::Succeeded),
        When::AnyFailed => any(State::Failed),
        When::NoneFailed => !dependencies.iter().any(|step| propagates_failure(run, step)),
    }
}

/// Whether the step failed, was cancelled, or was omitted after an upstream step failed or was
/// cancelled.
fn propagates_failure(run: &Run<'_>, step: &Step) -> bool {
    match run.state_of(&step.id) {
        State::Omitted => run
            .steps
            .iter()
            .any(|upstream| step.after.contains(&upstream.id) && propagates_failure(run, upstream)),
        state => matches!(state, State::Failed | State::Cancelled),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::flows::fixtures::*;

    #[test]
    fn step_waits_for_dependencies() {
        run(|fixture| fixture.deliveries[1].0 = 50).fails(check, "b started before a had ended");
        run(|fixture| fixture.deliveries[1].1.inputs.get_mut("a").unwrap().0 = State::Open)
            .fails(check, "started before");
    }

    #[test]
    fn condition_decides_whether_step_runs_after_failure() {
        let ran = |when, on_failure| {
            run(|fixture| {
                fixture.steps[0].on_failure = on_failure;
                fixture.steps[1].when = when;
                fixture.views[0].state = State::Failed;
                fixture.views[0].attempts = STEP_ATTEMPTS;
                fixture.deliveries[1].1.inputs.clear();
            })
        };
        for when in [When::AllSucceeded, When::AnySucceeded, When::NoneFailed] {
            ran(when, OnFailure::FailBranch).fails(check, "condition was not met");
        }
        for when in [When::AllSucceeded, When::AllDone, When::AnyFailed] {
            ran(when, OnFailure::Continue).passes(check);
        }
    }

    #[test]
    fn every_final_state_needs_a_cause() {
        run(|fixture| fixture.steps[1].unwanted = true).fails(check, "condition was not met");
        for state in [State::Failed, State::Skipped, State::Omitted] {
            run(|fixture| fixture.views[1].state = state).fails(check, "without cause");
        }
    }
}
