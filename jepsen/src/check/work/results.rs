//! Every read after an acknowledged end shows that end with its result, and no read shows a result that nobody reported.
//!
//! Jobs are read while the run goes on, and all of them once more after the last fault.

use super::seen::Seen;
use crate::check::{Findings, Limits, Verdict};
use crate::history::work::{Outcome, State};
use crate::history::{History, What};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let seen = Seen::of(history);
    let mut findings = Findings::new("results", "An acknowledged result can be read from then on, whoever leads");
    let elections = history.events.iter().filter(|event| matches!(event.what, What::Leads { .. }));
    let elections: Vec<u64> = elections.map(|event| event.at_us).collect();
    let elections_before = |at_us: u64| elections.partition_point(|elected_us| *elected_us < at_us);
    let (mut results, mut after_an_election) = (0, 0);
    for (id, job) in &seen.jobs {
        for (read, view) in &job.views {
            let shown = match view.state {
                State::Succeeded => {
                    Some(Outcome::Complete(view.runs.first().map(|run| run.result.clone()).unwrap_or_default()))
                }
                State::Failed => Some(Outcome::GiveUp),
                State::Waiting | State::Running | State::Cancelled => None,
            };
            if let Some(end) = job.ending().filter(|end| end.precedes(read)) {
                results += u64::from(view.state == State::Succeeded);
                after_an_election += u64::from(elections_before(end.ended_us) < elections_before(read.called_us));
                if shown.as_ref() != end.outcome() {
                    let what =
                        format!("job {id}: is read as {:?}, without the outcome that was acknowledged", view.state);
                    findings.add([end.index, read.index], what);
                }
            } else if let Some(result @ Outcome::Complete(_)) = &shown
                && !job.reported(view).contains(&result)
            {
                findings.add([read.index], format!("job {id}: has a result that its last worker did not hand in"));
            }
        }
        if let Some(end) = job.ending()
            && let Some(miss) = job.misses.iter().find(|miss| end.precedes(miss))
        {
            findings.add([end.index, miss.index], format!("job {id}: is gone, and its result with it"));
        }
    }
    findings.verdict(vec![("results_read", results), ("after_an_election", after_an_election)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::hand_made::*;
    use crate::history::work::{Ask, JobView, Told};

    fn running() -> HandMade {
        HandMade::new().claimed(0, 1, &[1])
    }

    #[test]
    fn a_result_outlives_its_leader() {
        let done = || running().completed(100, 1, 1).event(200, What::Leads { group: 1, node: 2, term: 2 });
        assert_eq!(done().read(300, succeeded(1, &[1])).passes(check).count("after_an_election"), 1);
        done().read(100, view(1, &[1])).passes(check);
        done().read(300, view(1, &[1])).fails(check, "read as Running");
        done().read(300, JobView { state: State::Succeeded, ..view(1, &[1]) }).fails(check, "without the outcome");
        done().told(300, Ask::GetJob { job: job_id(1) }, Told::NotFound).fails(check, "is gone");
    }

    #[test]
    fn an_unanswered_completion_may_show_and_a_refused_one_may_not() {
        let sent = |end| running().asked(100, complete(1, 1), end);
        sent(unknown()).read(200, view(1, &[1])).read(300, succeeded(1, &[1])).passes(check);
        sent(answered(Told::Stale)).read(300, succeeded(1, &[1])).fails(check, "did not hand in");
        running().read(300, succeeded(1, &[1])).fails(check, "did not hand in");
    }
}
