//! Checks that job leases are exclusive and last as long as granted, that lease tokens increase,
//! and that concurrency limits hold.
//!
//! A worker holds a job from the poll response until the lease expires or the worker first reports
//! an outcome. The poll and each accepted heartbeat grant `valid_for_ms`, measured from when the
//! worker sent that request. The lease expires when the last of these grants runs out. The
//! cluster's own timestamps are ignored. If a poll response is lost, no worker holds the lease that
//! it granted.
//!
//! During clock skew, a leader with a slow clock may grant a lease, and a leader with a fast clock
//! may expire it. The two errors add up. So if a delivery may be 1 s early, a lease may end 2 s
//! early.

use std::collections::BTreeMap;

use super::observed::{HeldLease, JobIndex};
use crate::check::clocks::ClockSkew;
use crate::check::early::ROUNDING_US;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::work::Key;

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let clocks = ClockSkew::from_history(history);
    let mut findings = Findings::new(
        "leases",
        "No job has two valid leases at once, lease tokens increase, and no concurrency key \
         exceeds its limit",
    );
    // Whether the lease must still be valid at `at_us`, allowing for clock skew.
    let is_valid = |held_lease: &HeldLease<'_>, at_us: u64| {
        at_us
            + 2 * (clocks.early_between_us(limits, held_lease.poll.called_us, at_us) + ROUNDING_US)
            < held_lease.until_us()
    };
    let mut leases = 0;
    let mut extended = 0;
    let mut taken_over = 0;
    let mut at_limit = 0;
    let mut by_key: BTreeMap<_, Vec<&HeldLease<'_>>> = BTreeMap::new();
    for (id, job) in &observed.jobs {
        for held_lease in &job.leases {
            leases += 1;
            extended += u64::from(
                held_lease.heartbeats.iter().any(|heartbeat_op| heartbeat_op.is_accepted()),
            );
            if let Some(heartbeat_op) = held_lease.heartbeats.iter().find(|heartbeat_op| {
                heartbeat_op.is_stale() && is_valid(held_lease, heartbeat_op.ended_us)
            }) {
                let message = format!(
                    "job {id}: lease {} was rejected as stale before it expired",
                    held_lease.lease
                );
                findings.add([held_lease.poll.index, heartbeat_op.index], message);
            }
        }
        for (position, next) in job.leases.iter().enumerate().skip(1) {
            let previous = &job.leases[position - 1];
            // A job is taken over if it is leased again without an accepted finish.
            taken_over += u64::from(!previous.finishes.iter().any(|finish| finish.is_accepted()));
            if next.lease <= previous.lease || next.run == previous.run {
                let message = format!(
                    "job {id}: run {} with token {} cannot follow run {} with {}",
                    next.run, next.lease, previous.run, previous.lease
                );
                findings.add([previous.poll.index, next.poll.index], message);
            } else if let Some(valid_lease) =
                job.leases[..position].iter().find(|lease| is_valid(lease, next.poll.ended_us))
            {
                let remaining_us = valid_lease.until_us() - next.poll.ended_us;
                let message = format!(
                    "job {id}: leased again while lease {} had {remaining_us} us left",
                    valid_lease.lease
                );
                findings.add([valid_lease.poll.index, next.poll.index], message);
            }
        }
        if let Some(creation) = job.creation()
            && let Some(Key::Concurrency(key)) = creation.key
        {
            by_key.entry((creation.queue, key)).or_default().extend(&job.leases);
        }
    }
    for ((queue, key), mut key_leases) in by_key {
        let limit =
            observed.queues.get(queue).map_or(0, |queue| queue.concurrency_per_key as usize);
        if limit == 0 {
            continue;
        }
        key_leases.sort_by_key(|held_lease| held_lease.poll.ended_us);
        let mut active_leases: Vec<&HeldLease<'_>> = Vec::new();
        for held_lease in key_leases {
            active_leases.push(held_lease);
            active_leases.retain(|lease| is_valid(lease, held_lease.poll.ended_us));
            at_limit += u64::from(active_leases.len() == limit);
            if active_leases.len() > limit {
                let message = format!(
                    "{} jobs in queue {queue} ran concurrently with key {key}; the limit is \
                     {limit}",
                    active_leases.len()
                );
                findings.add(active_leases.iter().map(|lease| lease.poll.index), message);
            }
        }
    }
    findings.verdict(vec![
        ("leases", leases),
        ("extended", extended),
        ("taken_over", taken_over),
        ("keys_at_limit", at_limit),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;
    use crate::history::work::{JobCallResult, Outcome, Queue};
    use crate::history::{Call, FaultStage};

    fn leased() -> HistoryBuilder {
        HistoryBuilder::new().claimed(0, 1, &[5])
    }

    #[test]
    fn lease_lasts_as_long_as_granted() {
        leased().claimed(1_000, 1, &[5, 6]).passes(check);
        leased().claimed(900, 1, &[5, 6]).fails(check, "leased again");
        let extended = || {
            leased().job_call_ok(
                500,
                heartbeat(1, 5),
                JobCallResult::Extended { valid_for_ms: 1_000 },
            )
        };
        extended().claimed(1_100, 1, &[5, 6]).fails(check, "leased again");
        extended()
            .job_call_ok(1_100, heartbeat(1, 5), JobCallResult::Stale)
            .fails(check, "rejected as stale");
        extended().job_call_ok(1_500, heartbeat(1, 5), JobCallResult::Stale).passes(check);
    }

    #[test]
    fn silent_worker_keeps_the_lease_that_it_was_promised() {
        let promised = |valid_for_ms| {
            HistoryBuilder::new().leased(0, view(1, &[5]), valid_for_ms).claimed(650, 1, &[5, 6])
        };
        promised(600).passes(check);
        promised(10_000).fails(check, "leased again");
    }

    #[test]
    fn extension_counts_from_request_and_only_if_acknowledged() {
        let slow_response = ok(JobCallResult::Extended { valid_for_ms: 1_000 });
        leased()
            .operation(100, 900, Call::Job(heartbeat(1, 5)), slow_response)
            .claimed(1_100, 1, &[5, 6])
            .passes(check);
        leased().job_call(500, heartbeat(1, 5), unknown()).claimed(1_100, 1, &[5, 6]).passes(check);
    }

    #[test]
    fn finish_releases_lease_regardless_of_response() {
        leased()
            .job_call(100, finish(1, 5, Outcome::Release), unknown())
            .claimed(200, 1, &[5, 6])
            .passes(check);
    }

    #[test]
    fn clock_skew_tolerance_is_bounded() {
        let long_lease = || {
            leased().named_fault("clock", 5, FaultStage::Begin).job_call_ok(
                10,
                heartbeat(1, 5),
                JobCallResult::Extended { valid_for_ms: 4_000 },
            )
        };
        long_lease().claimed(2_100, 1, &[5, 6]).passes(check);
        long_lease().claimed(1_900, 1, &[5, 6]).fails(check, "leased again");
    }

    #[test]
    fn tokens_increase_and_no_run_is_leased_twice() {
        leased().claimed(3_000, 1, &[5, 6, 7]).passes(check);
        leased().claimed(3_000, 1, &[5, 4]).fails(check, "cannot follow");
        leased().claimed(3_000, 1, &[6]).fails(check, "cannot follow");
    }

    #[test]
    fn concurrency_key_limit_is_enforced() {
        let two_running = || {
            let submitted = (1..=3).fold(
                with_queue(Queue { concurrency_per_key: 2, ..Queue::default() }),
                |history, n| {
                    history.job_call_ok(
                        10 * n,
                        submit(n, 0, Some(Key::Concurrency("k".into()))),
                        stored(n, 0, false),
                    )
                },
            );
            submitted.claimed(100, 1, &[1]).claimed(200, 2, &[2])
        };
        two_running().claimed(400, 3, &[3]).fails(check, "the limit is 2");
        two_running().completed(300, 1, 1).claimed(400, 3, &[3]).passes(check);
        two_running().claimed(1_100, 3, &[3]).passes(check);
    }
}
