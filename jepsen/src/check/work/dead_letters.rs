//! Checks that each failure is exactly one dead letter.
//!
//! A failed job is its own dead letter, so a task that submitted it has none. The job of a workflow
//! step has none either: its run fails, and the task that started the run gets the dead letter.
//!
//! The workload replays nothing, and lists the dead letters last. A job or task that was unfinished
//! at its last read may have failed since, so it is ignored.

use std::collections::BTreeMap;

use super::observed::JobIndex;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::work::{JobCall, JobCallResult, State};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let mut findings = Findings::new(
        "dead_letters",
        "A failed job has exactly one dead letter, unless its run holds the failure",
    );
    let Some((list_index, ids)) = observed.operations.iter().find_map(|op| match op.result {
        Some(JobCallResult::DeadLetters { ids }) => Some((op.index, ids)),
        _ => None,
    }) else {
        return findings.verdict(Vec::new());
    };
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for id in ids {
        *counts.entry(id).or_default() += 1;
    }
    let mut expect = |index: u64, noun: &str, id: &str, has_dead_letter: bool| {
        let count = counts.get(id).copied().unwrap_or(0);
        let expected = u64::from(has_dead_letter);
        if count != expected {
            let message = format!("{noun} {id}: has {count} dead letters instead of {expected}");
            findings.add([index, list_index], message);
        }
    };
    let mut succeeded = 0;
    let mut failed = 0;
    let mut failed_occurrences = 0;
    let mut failed_steps = 0;
    for (index, view) in observed.jobs.values().filter_map(|job| job.last_view()) {
        match view.state {
            State::Waiting | State::Running => continue,
            State::Succeeded | State::Cancelled => succeeded += 1,
            State::Failed if view.is_step => failed_steps += 1,
            State::Failed if view.origin.is_some() => failed_occurrences += 1,
            State::Failed => failed += 1,
        }
        expect(index, "job", &view.id, view.state == State::Failed && !view.is_step);
    }
    for op in &observed.operations {
        if let JobCall::HandOver { via_workflow, .. } = op.call
            && let Some(JobCallResult::Created { task }) = op.result
            && let Some((index, view)) = observed.tasks.get(task.as_str())
            && view.is_finished
        {
            expect(*index, "task", task, *via_workflow && view.outcomes == [(0, State::Failed)]);
        }
    }
    findings.verdict(vec![
        ("succeeded", succeeded),
        ("failed", failed),
        ("failed_occurrences", failed_occurrences),
        ("failed_steps", failed_steps),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;
    use crate::history::work::JobView;

    fn listed(history: HistoryBuilder, job: JobView, ids: &[&str]) -> HistoryBuilder {
        let ids = ids.iter().map(|id| (*id).to_owned()).collect();
        let result = JobCallResult::DeadLetters { ids };
        history.read(800, job).job_call_ok(900, JobCall::ListDeadLetters, result)
    }

    #[test]
    fn only_a_failed_job_has_a_dead_letter() {
        let job =
            |state, ids| listed(HistoryBuilder::new(), JobView { state, ..view(1, &[1]) }, ids);
        assert_eq!(job(State::Failed, &["j1"]).passes(check).count("failed"), 1);
        job(State::Failed, &[]).fails(check, "0 dead letters instead of 1");
        job(State::Failed, &["j1", "j1"]).fails(check, "2 dead letters instead of 1");
        job(State::Succeeded, &["j1"]).fails(check, "1 dead letters instead of 0");
        job(State::Running, &["j1"]).passes(check);
    }

    #[test]
    fn failed_occurrence_has_one_dead_letter() {
        let job = || JobView { state: State::Failed, ..task_job(1, 0) };
        let failed_task = || task(1).task_read(700, &[State::Failed]);
        listed(failed_task(), job(), &["j1"]).passes(check);
        listed(failed_task(), job(), &["j1", "t99"]).fails(check, "task t99");
    }

    #[test]
    fn run_holds_the_failure_of_its_job() {
        let job = || JobView { state: State::Failed, is_step: true, ..task_job(1, 0) };
        let failed_task = || {
            let call = JobCall::HandOver {
                token: TASK,
                queue: "q".into(),
                occurrences: 1,
                via_workflow: true,
            };
            HistoryBuilder::new()
                .job_call_ok(0, call, JobCallResult::Created { task: id(TASK) })
                .task_read(700, &[State::Failed])
        };
        listed(failed_task(), job(), &["t99"]).passes(check);
        listed(failed_task(), job(), &["j1", "t99"]).fails(check, "job j1");
        listed(failed_task(), job(), &[]).fails(check, "task t99");
    }
}
