//! Checks durable steps, signals and child jobs.
//!
//! The workload replays no job. It sends every signal that a parent needs, or cancels the parent,
//! so all jobs must have ended by the final read.

use std::collections::BTreeMap;

use boomerang_core::Fence;

use super::observed::JobIndex;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::steps::{Step, StepCall, StepCallResult, StepJob, StepView, result_of};
use crate::history::work::{JobCall, JobCallResult, State};

/// An operation's event index, call and result.
type StepOperation<'h> = (u64, &'h StepCall, Option<&'h StepCallResult>);

/// The operations on jobs with steps, in call order.
fn operations(history: &History) -> Vec<StepOperation<'_>> {
    let mut operations = Vec::new();
    for op in JobIndex::from_history(history).operations {
        let JobCall::Steps(call) = op.call else { continue };
        let result = match op.result {
            Some(JobCallResult::Steps(result)) => Some(result),
            _ => None,
        };
        operations.push((op.index, call, result));
    }
    operations
}

/// The event index of the final read, and its jobs by ID.
fn final_read<'h>(
    operations: &[StepOperation<'h>],
) -> Option<(u64, BTreeMap<&'h str, &'h StepJob>)> {
    operations.iter().rev().find_map(|&(index, _, result)| match result {
        Some(StepCallResult::Jobs(jobs)) => {
            Some((index, jobs.iter().map(|job| (job.id.as_str(), job)).collect()))
        }
        _ => None,
    })
}

/// The steps that a worker has received in a response, each with its job.
fn received_steps<'h>(
    call: &'h StepCall,
    result: Option<&'h StepCallResult>,
) -> Vec<(&'h str, &'h StepView)> {
    match (call, result) {
        (StepCall::Record { job, .. }, Some(StepCallResult::Recorded(view))) => {
            vec![(job.as_str(), view)]
        }
        (_, Some(StepCallResult::Claimed(leases))) => leases
            .iter()
            .flat_map(|held| held.steps.iter().map(move |view| (held.job.as_str(), view)))
            .collect(),
        _ => Vec::new(),
    }
}

pub(super) fn check_steps(history: &History, _: &Limits) -> Verdict {
    let operations = operations(history);
    let mut findings = Findings::new(
        "job_steps",
        "An acknowledged step of a job never runs again, and its result never changes",
    );
    // By job and step: the event and lease of its acknowledgement, and its first final result.
    let mut acknowledged: BTreeMap<(&str, Step), (u64, Fence)> = BTreeMap::new();
    let mut ended: BTreeMap<(&str, Step), (u64, &StepView)> = BTreeMap::new();
    let mut replayed = 0;
    for &(index, call, result) in &operations {
        if let StepCall::Record { job, lease, step: step @ Step::Run(_), .. } = call {
            let key = (job.as_str(), *step);
            // A worker whose lease is older may run the step at any time, but cannot store it.
            if let Some(&(first_index, first_lease)) = acknowledged.get(&key)
                && *lease > first_lease
            {
                let message = format!("job {job}: {step:?} was acknowledged, but ran again");
                findings.add([first_index, index], message);
            } else if result.is_some() {
                acknowledged.insert(key, (index, *lease));
            }
        }
        for (job, view) in received_steps(call, result) {
            if view.state == State::Waiting {
                continue;
            }
            replayed += u64::from(*call == StepCall::Poll);
            let (first_index, first) = *ended.entry((job, view.step)).or_insert((index, view));
            if view != first {
                let message = format!("job {job}: {first:?} has changed to {view:?}");
                findings.add([first_index, index], message);
            }
        }
    }
    if let Some((read_index, jobs)) = final_read(&operations) {
        for (&(id, step), &(index, view)) in &ended {
            let last = jobs.get(id).and_then(|job| job.step(step));
            if last != Some(view) {
                let message = format!("job {id}: had {view:?}, but finally has {last:?}");
                findings.add([index, read_index], message);
            }
        }
    }
    findings.verdict(vec![("acknowledged", acknowledged.len() as u64), ("replayed", replayed)])
}

pub(super) fn check_signals(history: &History, _: &Limits) -> Verdict {
    let operations = operations(history);
    let mut findings = Findings::new(
        "signals",
        "An acknowledged signal ends exactly one wait, and no suspended job misses its wakeup",
    );
    let Some((read_index, jobs)) = final_read(&operations) else {
        return findings.verdict(Vec::new());
    };
    let mut acknowledged = BTreeMap::new();
    for &(index, call, result) in &operations {
        if let (StepCall::Signal { job, number }, Some(_)) = (call, result) {
            acknowledged.entry((job.as_str(), *number)).or_insert(index);
        }
    }
    // A client sends each signal only after the previous one was acknowledged, so signal `n` must
    // end wait `n`. A signal's payload is its number.
    for (&(id, number), &index) in &acknowledged {
        let payload = number.to_string();
        let steps = jobs.get(id).map(|job| job.steps.as_slice()).unwrap_or_default();
        let waits: Vec<Step> =
            steps.iter().filter(|view| view.result == payload).map(|view| view.step).collect();
        if waits != [Step::Wait(number)] {
            let message = format!("job {id}: signal {number} is the result of {waits:?}");
            findings.add([index, read_index], message);
        }
    }
    // `check_children` reports unfinished children, and the parents that wait for them.
    for job in jobs.values().filter(|job| job.parent.is_none() && !job.state.has_ended()) {
        if job.step(Step::Call).is_none_or(|call| call.state != State::Waiting) {
            let message = format!("job {}: never ended; its steps are {:?}", job.id, job.steps);
            findings.add([read_index], message);
        }
    }
    findings.verdict(vec![("acknowledged", acknowledged.len() as u64)])
}

pub(super) fn check_children(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new(
        "children",
        "A call starts one child, which returns its result or ends with its parent",
    );
    let Some((read_index, jobs)) = final_read(&operations(history)) else {
        return findings.verdict(Vec::new());
    };
    let mut children_by_parent: BTreeMap<&str, Vec<&StepJob>> = BTreeMap::new();
    for &job in jobs.values() {
        if let Some(parent) = &job.parent {
            children_by_parent.entry(parent.as_str()).or_default().push(job);
        }
    }
    let mut returned = 0;
    let mut cancelled = 0;
    for (&id, &parent) in &jobs {
        let children = children_by_parent.get(id).map(Vec::as_slice).unwrap_or_default();
        let problem = match (parent.step(Step::Call), children) {
            (None, []) => continue,
            (None, _) => "has a child, but no call".to_owned(),
            (_, [_, _, ..]) => format!("one call started {} children", children.len()),
            (_, [child]) if !child.state.has_ended() => {
                format!("is {:?}, and its child {} never ended", parent.state, child.id)
            }
            _ if parent.state == State::Cancelled => {
                cancelled += children.len() as u64;
                continue;
            }
            (Some(call), [child])
                if child.state == State::Succeeded && call.result == result_of(&child.id) =>
            {
                returned += 1;
                continue;
            }
            (Some(call), _) => format!("did not get the result of its child, but has {call:?}"),
        };
        findings.add([read_index], format!("job {id}: {problem}"));
    }
    findings.verdict(vec![("returned", returned), ("cancelled", cancelled)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::{HistoryBuilder, unknown};
    use crate::history::steps::{Program, StepLease};

    const PARENT: &str = "p";

    fn succeeded(step: Step, result: &str) -> StepView {
        StepView { step, state: State::Succeeded, result: result.into() }
    }

    fn pending(step: Step) -> StepView {
        StepView { step, state: State::Waiting, result: String::new() }
    }

    fn parent(state: State, steps: &[StepView]) -> StepJob {
        StepJob { id: PARENT.into(), parent: None, state, steps: steps.to_vec() }
    }

    fn child(id: &str, state: State) -> StepJob {
        StepJob { id: id.into(), parent: Some(PARENT.into()), state, steps: Vec::new() }
    }

    fn run(seq: u64) -> StepCall {
        let lease = Fence { term: 1, seq };
        StepCall::Record { job: PARENT.into(), lease, program: Program::Parent, step: Step::Run(1) }
    }

    fn signal(number: u32) -> StepCall {
        StepCall::Signal { job: PARENT.into(), number }
    }

    impl HistoryBuilder {
        fn step_call(self, at: u64, call: StepCall, result: StepCallResult) -> Self {
            self.job_call_ok(at, JobCall::Steps(call), JobCallResult::Steps(result))
        }

        fn step_ran(self, at: u64, lease: u64, result: &str) -> Self {
            let stored = StepCallResult::Recorded(succeeded(Step::Run(1), result));
            self.step_call(at, run(lease), stored)
        }

        fn step_replayed(self, at: u64, result: &str) -> Self {
            let held = StepLease {
                job: PARENT.into(),
                lease: Fence { term: 1, seq: 9 },
                program: Program::Parent,
                steps: vec![succeeded(Step::Run(1), result)],
            };
            self.step_call(at, StepCall::Poll, StepCallResult::Claimed(vec![held]))
        }

        fn final_steps(self, jobs: &[StepJob]) -> Self {
            self.step_call(900, StepCall::ReadAll, StepCallResult::Jobs(jobs.to_vec()))
        }
    }

    #[test]
    fn acknowledged_step_does_not_run_under_a_later_lease() {
        let acknowledged = || HistoryBuilder::new().step_ran(0, 2, "a");
        acknowledged().step_ran(10, 2, "a").passes(check_steps);
        let stale = JobCallResult::Stale;
        acknowledged().job_call_ok(10, JobCall::Steps(run(1)), stale).passes(check_steps);
        acknowledged().step_ran(10, 3, "a").fails(check_steps, "ran again");
    }

    #[test]
    fn unacknowledged_step_may_run_again() {
        let lost = HistoryBuilder::new().job_call(0, JobCall::Steps(run(1)), unknown());
        lost.step_ran(10, 2, "b").passes(check_steps);
    }

    #[test]
    fn result_of_a_step_never_changes() {
        let acknowledged = || HistoryBuilder::new().step_ran(0, 1, "a");
        let kept = [parent(State::Succeeded, &[succeeded(Step::Run(1), "a")])];
        let verdict = acknowledged().step_replayed(10, "a").final_steps(&kept).passes(check_steps);
        assert_eq!(verdict.count("replayed"), 1);
        acknowledged().step_replayed(10, "b").fails(check_steps, "has changed");
        let lost = [parent(State::Succeeded, &[])];
        acknowledged().final_steps(&lost).fails(check_steps, "finally has None");
    }

    #[test]
    fn signal_is_the_result_of_one_wait() {
        let stored = |steps: &[StepView]| {
            HistoryBuilder::new()
                .step_call(0, signal(1), StepCallResult::Done)
                .step_call(10, signal(1), StepCallResult::Done)
                .job_call(20, JobCall::Steps(signal(2)), unknown())
                .final_steps(&[parent(State::Cancelled, steps)])
        };
        let first = || succeeded(Step::Wait(1), "1");
        assert_eq!(stored(&[first()]).passes(check_signals).count("acknowledged"), 1);
        stored(&[first(), succeeded(Step::Wait(2), "2")]).passes(check_signals);
        stored(&[pending(Step::Wait(1))]).fails(check_signals, "the result of []");
        let twice = [first(), succeeded(Step::Wait(2), "1")];
        stored(&twice).fails(check_signals, "[Wait(1), Wait(2)]");
    }

    #[test]
    fn suspended_job_wakes() {
        for step in [Step::Wait(1), Step::Call] {
            let asleep = parent(State::Waiting, &[succeeded(step, "1")]);
            HistoryBuilder::new().final_steps(&[asleep]).fails(check_signals, "never ended");
        }
    }

    #[test]
    fn one_child_returns_its_result() {
        let read = |jobs: &[StepJob]| HistoryBuilder::new().final_steps(jobs);
        let caller = || parent(State::Succeeded, &[succeeded(Step::Call, &result_of("c"))]);
        let done = |id: &str| child(id, State::Succeeded);
        assert_eq!(read(&[caller(), done("c")]).passes(check_children).count("returned"), 1);
        read(&[caller(), done("c"), done("d")]).fails(check_children, "started 2 children");
        read(&[caller(), done("d")]).fails(check_children, "did not get the result");
        let waiting = || parent(State::Waiting, &[pending(Step::Call)]);
        read(&[waiting(), done("c")]).fails(check_children, "did not get the result");
        read(&[waiting()]).fails(check_children, "did not get the result");
        read(&[parent(State::Cancelled, &[]), done("c")]).fails(check_children, "no call");
    }

    #[test]
    fn child_ends_with_its_cancelled_parent() {
        let cancelled = || parent(State::Cancelled, &[pending(Step::Call)]);
        let read = |state| HistoryBuilder::new().final_steps(&[cancelled(), child("c", state)]);
        assert_eq!(read(State::Cancelled).passes(check_children).count("cancelled"), 1);
        read(State::Waiting).fails(check_children, "never ended");
        HistoryBuilder::new().final_steps(&[cancelled()]).passes(check_children);
    }
}
