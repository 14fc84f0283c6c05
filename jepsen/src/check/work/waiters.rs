//! Checks that every task occurrence has recorded the outcome of its job, once all faults are
//! healed.
//!
//! If the task starts a workflow, the outcome must pass three waiters: the step that waits for the
//! job, the step that waits for the child run, and the task that waits for the parent run.

use std::collections::BTreeMap;

use super::observed::JobIndex;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::work::{JobCall, JobCallResult, State};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let mut findings = Findings::new(
        "waiters",
        "A task, occurrence or step records the outcome of its job or child run",
    );
    // The tasks are read just before the final list.
    let tasks: BTreeMap<_, _> = observed
        .operations
        .iter()
        .filter(|_| observed.final_list.is_some())
        .filter_map(|op| match (op.call, op.result) {
            (JobCall::HandOver { token, .. }, Some(JobCallResult::Created { task })) => {
                Some((*token, task.as_str()))
            }
            _ => None,
        })
        .collect();
    let mut occurrences = 0;
    let mut steps = 0;
    for (index, job) in observed.jobs.values().filter_map(|job| job.last_view()) {
        let Some(origin) = &job.origin else { continue };
        let Some(task) = job.token.and_then(|token| tasks.get(&token)) else { continue };
        if !matches!(job.state, State::Succeeded | State::Failed) {
            continue;
        }
        occurrences += u64::from(!job.is_step);
        steps += u64::from(job.is_step);
        let read = observed.tasks.get(task);
        let outcomes = read.iter().flat_map(|(_, view)| &view.outcomes);
        let recorded: Vec<State> = outcomes
            .filter(|(occurrence, _)| *occurrence == origin.occurrence)
            .map(|(_, state)| *state)
            .collect();
        if recorded != [job.state] {
            let message = format!(
                "task {task}: occurrence {} recorded {recorded:?}, but its job {} ended as {:?}",
                origin.occurrence, job.id, job.state
            );
            findings.add(read.map(|(index, _)| *index).into_iter().chain([index]), message);
        }
    }
    findings.verdict(vec![("occurrences", occurrences), ("steps", steps)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;
    use crate::history::work::JobView;

    #[test]
    fn each_occurrence_records_the_outcome_of_its_job() {
        let recorded = |outcomes| {
            let second = JobView { state: State::Failed, ..task_job(2, 1) };
            task(2).task_read(800, outcomes).final_jobs(900, [task_job(1, 0), second])
        };
        let verdict = recorded(&[State::Succeeded, State::Failed]).passes(check);
        assert_eq!(verdict.count("occurrences"), 2);
        recorded(&[State::Succeeded]).fails(check, "occurrence 1 recorded []");
        recorded(&[State::Succeeded; 2]).fails(check, "occurrence 1 recorded [Succeeded]");
    }

    #[test]
    fn outcome_of_a_step_reaches_the_task() {
        let recorded = |outcomes| {
            let job = JobView { is_step: true, ..task_job(1, 0) };
            task(1).task_read(800, outcomes).final_jobs(900, [job])
        };
        assert_eq!(recorded(&[State::Succeeded]).passes(check).count("steps"), 1);
        recorded(&[]).fails(check, "recorded []");
    }

    #[test]
    fn notification_may_be_pending_until_the_final_reads() {
        task(1).read(500, task_job(1, 0)).passes(check);
    }
}
