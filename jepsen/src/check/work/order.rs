//! Checks that jobs with the same partition, priority and concurrency key get their first lease in
//! order of due time, then of submission.
//!
//! Poll responses can be reordered or lost, so they do not show the order in which jobs were
//! leased. The checker instead compares the lease tokens of the jobs' first attempts, which both
//! polls and reads return. Lease tokens from one queue partition are comparable: the partition is
//! stored in one slot, and a slot's tokens keep increasing even when the slot migrates to another
//! shard. Jobs that are leased together share a lease token.
//!
//! A job that is due earlier must be leased first only if it definitely existed when the other job
//! was leased.
//!
//! The server orders each client's jobs separately. The checker can ignore this, because the
//! workload submits all jobs as one client.

use std::collections::BTreeMap;

use boomerang_core::Fence;

use super::observed::{JobIndex, JobOperation, Submission};
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::work::Key;

/// The first lease of a job.
struct Claim<'s> {
    id: &'s str,
    submission: &'s Submission<'s>,
    lease: Fence,
    /// The poll that obtained the lease. `None` if its response was lost.
    poll: Option<JobOperation<'s>>,
    /// Index of an event that contains the lease token.
    token_event: u64,
}

impl Claim<'_> {
    /// Whether this job must be leased no later than `other`. The caller ensures that `other` is
    /// not due before this job.
    fn must_precede(&self, other: &Claim<'_>) -> bool {
        let existed = other.poll.is_some_and(|poll| self.submission.op.precedes(&poll));
        self.submission.op.precedes(&other.submission.op)
            || (existed && self.submission.due_ms < other.submission.due_ms)
    }
}

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let mut findings = Findings::new(
        "order",
        "Jobs with the same partition, priority and concurrency key are leased in order",
    );
    // Order is guaranteed only within each of these groups.
    let mut groups: BTreeMap<_, Vec<Claim<'_>>> = BTreeMap::new();
    for (id, job) in &observed.jobs {
        let first_run = job.views.iter().find_map(|(op, view)| {
            view.runs
                .iter()
                .find(|run| run.number == 1)
                .map(|run| (op.index, view.partition, run.lease))
        });
        let (Some(submission), Some((token_event, partition, lease))) = (job.creation(), first_run)
        else {
            continue;
        };
        let key = match submission.key {
            Some(Key::Concurrency(key) | Key::IdempotencyAndConcurrency(key)) => Some(key),
            _ => None,
        };
        let poll = job.leases.iter().find(|held| held.run == 1).map(|held| held.poll);
        groups
            .entry((submission.queue, partition, submission.priority, key))
            .or_default()
            .push(Claim { id, submission, lease, poll, token_event });
    }
    let mut pairs = 0;
    for claims in groups.values_mut() {
        claims.sort_by_key(|claim| (claim.submission.due_ms, claim.submission.op.index));
        pairs += claims
            .windows(2)
            .filter(|pair| pair[0].must_precede(&pair[1]) && pair[0].lease != pair[1].lease)
            .count();
        // The jobs that sort before the current one, keyed by lease token. Any of them with a
        // higher token than the current job was leased after it.
        let mut claims_ahead: BTreeMap<(Fence, usize), &Claim<'_>> = BTreeMap::new();
        for (position, claim) in claims.iter().enumerate() {
            let mut claimed_later =
                claims_ahead.range((claim.lease, position)..).map(|(_, other)| *other);
            if let Some(overtaken) = claimed_later.find(|other| other.must_precede(claim)) {
                let message = format!(
                    "job {} was leased before {}, which was ahead of it",
                    claim.id, overtaken.id
                );
                findings.add(
                    [
                        overtaken.submission.op.index,
                        claim.submission.op.index,
                        claim.token_event,
                        overtaken.token_event,
                    ],
                    message,
                );
            }
            claims_ahead.insert((claim.lease, position), claim);
        }
    }
    findings.verdict(vec![("pairs", pairs as u64)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;
    use crate::history::work::JobView;

    fn two_jobs() -> HistoryBuilder {
        HistoryBuilder::new().submitted(0, 1, 100).submitted(10, 2, 100)
    }

    #[test]
    fn jobs_are_ordered_by_due_time_then_submission() {
        assert_eq!(
            two_jobs().claimed(200, 1, &[1]).claimed(300, 2, &[2]).passes(check).count("pairs"),
            1
        );
        two_jobs()
            .claimed(200, 2, &[1])
            .claimed(300, 1, &[2])
            .fails(check, "j2 was leased before j1");
        let second_due_sooner = |at| {
            HistoryBuilder::new()
                .submitted(0, 1, 100)
                .submitted(at, 2, 50)
                .claimed(200, 1, &[1])
                .claimed(300, 2, &[2])
        };
        second_due_sooner(10).fails(check, "j1 was leased before j2");
        second_due_sooner(200).passes(check);
    }

    #[test]
    fn late_or_lost_responses_do_not_affect_order() {
        two_jobs().claimed(200, 2, &[2]).claimed(300, 1, &[1]).passes(check);
        two_jobs().claimed(200, 2, &[1]).claimed(200, 1, &[1]).passes(check);
        two_jobs().claimed(200, 2, &[2]).claimed(1_300, 1, &[1, 3]).passes(check);
        two_jobs()
            .claimed(200, 1, &[2])
            .read(1_300, view(2, &[1, 3]))
            .fails(check, "j2 was leased before j1");
    }

    #[test]
    fn no_order_across_partitions_keys_or_concurrent_submissions() {
        let first = || HistoryBuilder::new().submitted(0, 1, 100).claimed(300, 1, &[2]);
        first()
            .submitted(10, 2, 100)
            .read(200, JobView { partition: 1, ..view(2, &[1]) })
            .passes(check);
        let keyed = submit(2, 100, Some(Key::Concurrency("k".into())));
        first().job_call_ok(10, keyed, stored(2, 100, false)).claimed(200, 2, &[1]).passes(check);
        first().submitted(0, 2, 100).claimed(200, 2, &[1]).passes(check);
    }
}
