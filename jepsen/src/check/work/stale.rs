//! Checks that once a job has been leased again, an earlier lease token can neither extend the
//! lease nor finish the job.
//!
//! The check uses only event order, so it needs no tolerance for clock skew.
//!
//! There is one exception. Suppose that a worker sends `Finish`, the response is lost, and the job
//! is leased again. The first call may have taken effect, so a retry of that call may still be
//! acknowledged. The exception does not cover a completion or permanent failure: those end the job,
//! so it could not have been leased again.

use super::observed::JobIndex;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let mut findings = Findings::new(
        "stale",
        "A heartbeat or completion with the lease token of an earlier job run is rejected",
    );
    let mut finishes = 0;
    let mut heartbeats = 0;
    for (id, job) in &observed.jobs {
        for (old_lease, new_lease) in job.leases.iter().zip(job.leases.iter().skip(1)) {
            // If so, no earlier call can have taken effect, and the exception does not apply.
            let all_finishes_late = old_lease
                .finishes
                .iter()
                .all(|finish| finish.failed || new_lease.poll.precedes(finish));
            let late_heartbeats = old_lease
                .heartbeats
                .iter()
                .filter(|heartbeat_op| new_lease.poll.precedes(heartbeat_op));
            let late_finishes =
                old_lease.finishes.iter().filter(|finish| all_finishes_late || finish.ends_job());
            for op in late_heartbeats.chain(late_finishes).filter(|op| op.result.is_some()) {
                finishes += u64::from(op.outcome().is_some());
                heartbeats += u64::from(op.outcome().is_none());
                if op.is_accepted() {
                    let name = op.call.name();
                    let old_token = old_lease.lease;
                    let new_token = new_lease.lease;
                    let message = format!(
                        "job {id}: a {name} with token {old_token} was accepted, although \
                         {new_token} superseded it"
                    );
                    findings.add([old_lease.poll.index, new_lease.poll.index, op.index], message);
                }
            }
        }
    }
    findings.verdict(vec![("stale_finishes", finishes), ("stale_heartbeats", heartbeats)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;
    use crate::history::work::{JobCallResult, Outcome};

    fn taken_over() -> HistoryBuilder {
        HistoryBuilder::new().claimed(0, 1, &[1]).claimed(1_100, 1, &[1, 2])
    }

    #[test]
    fn old_lease_token_is_rejected() {
        assert_eq!(
            taken_over()
                .job_call_ok(1_200, complete(1, 1), JobCallResult::Stale)
                .passes(check)
                .count("stale_finishes"),
            1
        );
        assert_eq!(
            taken_over()
                .job_call(1_200, complete(1, 1), unknown())
                .passes(check)
                .count("stale_finishes"),
            0
        );
        taken_over().completed(1_200, 1, 2).passes(check);
        taken_over().completed(1_200, 1, 1).fails(check, "a finish with token 1.1");
        taken_over()
            .job_call_ok(1_200, heartbeat(1, 1), JobCallResult::Extended { valid_for_ms: 1 })
            .fails(check, "a heartbeat");
    }

    #[test]
    fn timely_finish_may_be_retried() {
        let release = || finish(1, 1, Outcome::Release);
        let repeated = |first_completion| {
            taken_over().job_call(500, release(), first_completion).job_call_ok(
                1_200,
                release(),
                JobCallResult::Finished { due_ms: 0 },
            )
        };
        repeated(unknown()).passes(check);
        repeated(failed()).fails(check, "was accepted");
    }

    #[test]
    fn no_job_run_follows_completion() {
        taken_over().completed(500, 1, 1).fails(check, "superseded it");
    }
}
