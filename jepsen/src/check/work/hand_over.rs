//! Checks tasks that submit jobs to a queue, directly or through a workflow. Each occurrence must
//! create exactly one job.
//!
//! Jobs have their own retries, so an occurrence never creates a second job, even if the first job
//! fails. By the end of the test run, each occurrence of an acknowledged task must have a finished
//! job, and the task must no longer be pending.

use std::collections::BTreeMap;

use super::observed::JobIndex;
use crate::check::{Findings, Limits, Verdict};
use crate::history::work::{JobCall, JobCallResult, JobView, State};
use crate::history::{EventType, FinalState, History};

/// The last observed state of a job that a task submitted.
struct SubmittedJob<'h> {
    view: &'h JobView,
    index: u64,
}

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let mut findings = Findings::new(
        "hand_over",
        "No occurrence is lost or duplicated when a task submits it to a queue",
    );
    // By token: the request that may have created the task, and its number of occurrences.
    let tasks: BTreeMap<_, _> = observed
        .operations
        .iter()
        .filter_map(|op| match op.call {
            JobCall::HandOver { token, occurrences, .. } if !op.failed => {
                Some((*token, (op, *occurrences)))
            }
            _ => None,
        })
        .collect();
    let mut jobs_by_occurrence: BTreeMap<_, Vec<SubmittedJob<'_>>> = BTreeMap::new();
    for &(op, view) in observed.jobs.values().filter_map(|job| job.views.last()) {
        let Some(origin) = &view.origin else { continue };
        match view
            .token
            .filter(|token| tasks.get(token).is_some_and(|(_, count)| origin.occurrence < *count))
        {
            Some(token) => {
                let job = SubmittedJob { view, index: op.index };
                jobs_by_occurrence.entry((token, origin.occurrence)).or_default().push(job);
            }
            None => findings.add(
                [op.index],
                format!("job {}: belongs to an occurrence that was never requested", view.id),
            ),
        }
    }
    for jobs in jobs_by_occurrence.values() {
        for (previous, next) in jobs.iter().zip(jobs.iter().skip(1)) {
            let message = format!(
                "one occurrence was duplicated as jobs {} and {}",
                previous.view.id, next.view.id
            );
            findings.add([previous.index, next.index], message);
        }
    }
    let mut final_states: BTreeMap<&str, Vec<FinalState>> = BTreeMap::new();
    for event in &history.events {
        if let EventType::Left(task) = &event.kind {
            final_states.entry(&task.task).or_default().push(task.state);
        }
    }
    let mut accounted = 0;
    for (token, (op, count)) in tasks {
        let (Some(JobCallResult::Created { task }), Some((list, _))) =
            (op.result, observed.final_list)
        else {
            continue;
        };
        accounted += 1;
        let final_states = final_states.remove(task.as_str()).unwrap_or_default();
        let is_settled = |number: u64| {
            let job = jobs_by_occurrence.get(&(token, number)).and_then(|jobs| jobs.last());
            job.is_some_and(|job| matches!(job.view.state, State::Succeeded | State::Failed))
        };
        if let Some(number) = (0..count).find(|number| !is_settled(*number)) {
            findings
                .add([op.index, list.index], format!("task {task}: occurrence {number} was lost"));
        } else if final_states.iter().any(|state| matches!(state, FinalState::Pending { .. })) {
            findings.add(
                [op.index, list.index],
                format!("task {task}: still pending, although its jobs have ended"),
            );
        }
    }
    findings
        .verdict(vec![("occurrences", jobs_by_occurrence.len() as u64), ("accounted", accounted)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;

    #[test]
    fn each_occurrence_becomes_one_job() {
        task(2).final_jobs(900, [task_job(1, 0), task_job(2, 1)]).passes(check);
        task(2).final_jobs(900, [task_job(2, 1)]).fails(check, "occurrence 0 was lost");
        task(1).final_jobs(900, [task_job(1, 0), task_job(2, 0)]).fails(check, "duplicated");
        task(1).final_jobs(900, [task_job(1, 0), task_job(2, 1)]).fails(check, "never requested");
        let pending = FinalState::Pending { due_ms: due(0), occurrence: 0 };
        task(1)
            .final_task(800, TASK, pending)
            .final_jobs(900, [task_job(1, 0)])
            .fails(check, "still pending");
    }

    #[test]
    fn failed_job_is_not_submitted_again() {
        let first = || JobView { state: State::Failed, ..task_job(1, 0) };
        task(1).final_jobs(900, [first(), task_job(2, 0)]).fails(check, "duplicated");
        task(1).final_jobs(900, [first()]).passes(check);
    }

    #[test]
    fn indeterminate_task_may_create_jobs_but_rejected_may_not() {
        let sent = |end| HistoryBuilder::new().job_call(0, submitting_task(1), end);
        sent(unknown()).final_jobs(900, []).passes(check);
        sent(unknown()).final_jobs(900, [task_job(1, 0)]).passes(check);
        sent(failed()).final_jobs(900, [task_job(1, 0)]).fails(check, "never requested");
    }
}
