//! Checks that once a job's completion or permanent failure is acknowledged, every read returns
//! that outcome and its result. Also checks that reads return only results that a worker reported.
//!
//! The workload reads jobs during the test run, and reads all of them again after the last fault.

use super::observed::JobIndex;
use crate::check::{Findings, Limits, Verdict};
use crate::history::work::{Outcome, State};
use crate::history::{EventType, History};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let mut findings =
        Findings::new("results", "An acknowledged job result stays readable across leader changes");
    let elections =
        history.events.iter().filter(|event| matches!(event.kind, EventType::Leads { .. }));
    let elections: Vec<u64> = elections.map(|event| event.at_us).collect();
    let elections_before = |at_us: u64| elections.partition_point(|elected_us| *elected_us < at_us);
    let mut results = 0;
    let mut after_election = 0;
    for (id, job) in &observed.jobs {
        for (read, view) in &job.views {
            // `view.runs` lists the job's attempts, newest first.
            let read_outcome = match view.state {
                State::Succeeded => Some(Outcome::Complete(
                    view.runs.first().map(|run| run.result.clone()).unwrap_or_default(),
                )),
                State::Failed => Some(Outcome::GiveUp),
                State::Waiting | State::Running | State::Cancelled => None,
            };
            if let Some(end) = job.final_finish().filter(|end| end.precedes(read)) {
                results += u64::from(view.state == State::Succeeded);
                after_election +=
                    u64::from(elections_before(end.ended_us) < elections_before(read.called_us));
                if read_outcome.as_ref() != end.outcome() {
                    let message = format!(
                        "job {id}: read as {:?}, without the acknowledged outcome",
                        view.state
                    );
                    findings.add([end.index, read.index], message);
                }
            } else if let Some(result @ Outcome::Complete(_)) = &read_outcome
                && !job.reported_outcomes(view).contains(&result)
            {
                findings.add(
                    [read.index],
                    format!("job {id}: has a result that its last worker did not report"),
                );
            }
        }
        if let Some(end) = job.final_finish()
            && let Some(miss) = job.misses.iter().find(|miss| end.precedes(miss))
        {
            findings.add(
                [end.index, miss.index],
                format!("job {id}: not found after its outcome was acknowledged"),
            );
        }
    }
    findings.verdict(vec![("results_read", results), ("after_an_election", after_election)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;
    use crate::history::work::{JobCall, JobCallResult, JobView};

    fn running() -> HistoryBuilder {
        HistoryBuilder::new().claimed(0, 1, &[1])
    }

    #[test]
    fn result_survives_leader_change() {
        let done = || {
            running()
                .completed(100, 1, 1)
                .event(200, EventType::Leads { group: 1, node: 2, term: 2 })
        };
        assert_eq!(
            done().read(300, succeeded(1, &[1])).passes(check).count("after_an_election"),
            1
        );
        done().read(100, view(1, &[1])).passes(check);
        done().read(300, view(1, &[1])).fails(check, "read as Running");
        done()
            .read(300, JobView { state: State::Succeeded, ..view(1, &[1]) })
            .fails(check, "without the acknowledged outcome");
        done()
            .job_call_ok(300, JobCall::GetJob { job: job_id(1) }, JobCallResult::NotFound)
            .fails(check, "not found after");
    }

    #[test]
    fn indeterminate_completion_may_be_visible_but_rejected_may_not() {
        let sent = |end| running().job_call(100, complete(1, 1), end);
        sent(unknown()).read(200, view(1, &[1])).read(300, succeeded(1, &[1])).passes(check);
        sent(ok(JobCallResult::Stale)).read(300, succeeded(1, &[1])).fails(check, "did not report");
        running().read(300, succeeded(1, &[1])).fails(check, "did not report");
    }
}
