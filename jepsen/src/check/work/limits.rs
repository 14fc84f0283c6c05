//! Checks a queue's `rate_limit_per_key` and `concurrency`.
//!
//! The checker uses the stored times of attempts, including those whose poll response was lost. The
//! state machine enforces the limits by the same clock, so there is no tolerance for skew.

use super::observed::{Job, JobIndex};
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::work::Queue;

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let mut findings =
        Findings::new("limits", "No key exceeds its rate limit, and no queue its concurrency");
    let mut contended = 0;
    let mut at_concurrency = 0;
    for queue in observed.queues.values() {
        let by_key = observed.jobs_by_key(queue);
        if queue.rate_limit_per_key > 0 {
            for (key, jobs) in &by_key {
                contended += check_rate(queue, key, jobs, &mut findings);
            }
        }
        if queue.concurrency > 0 {
            let jobs: Vec<_> = by_key.into_values().flatten().collect();
            at_concurrency += check_concurrency(queue, &jobs, &mut findings);
        }
    }
    findings.verdict(vec![("contended", contended), ("at_concurrency", at_concurrency)])
}

/// Returns the number of claims (starts of attempts) whose job was due early enough to exceed the
/// limit.
fn check_rate(queue: &Queue, key: &str, jobs: &[&Job<'_>], findings: &mut Findings) -> u64 {
    let mut claims = Vec::new();
    for job in jobs {
        let due_ms = job.creation().map_or(u64::MAX, |creation| creation.due_ms);
        claims.extend(job.runs().into_iter().map(|(index, run)| (run.started_ms, due_ms, index)));
    }
    claims.sort_unstable();
    let limit = queue.rate_limit_per_key as usize;
    let mut contended = 0;
    for window in claims.windows(limit + 1) {
        let (first_ms, ..) = window[0];
        let (last_ms, due_ms, _) = window[limit];
        contended += u64::from(due_ms < first_ms + queue.rate_period_ms);
        if last_ms < first_ms + queue.rate_period_ms {
            let message = format!(
                "key {key}: {} claims within {} ms; the limit is {limit} per {} ms",
                window.len(),
                last_ms - first_ms,
                queue.rate_period_ms
            );
            findings.add(window.iter().map(|(.., index)| *index), message);
        }
    }
    contended
}

/// Returns the number of claims that reached the limit. Ignores attempts whose end is unknown.
fn check_concurrency(queue: &Queue, jobs: &[&Job<'_>], findings: &mut Findings) -> u64 {
    let mut runs: Vec<_> = jobs.iter().flat_map(|job| job.runs()).collect();
    runs.sort_by_key(|(_, run)| run.started_ms);
    let limit = queue.concurrency as usize;
    let mut at_limit = 0;
    let mut running = Vec::new();
    for (index, run) in runs {
        running.push((index, run.ended_ms));
        running.retain(|(_, ended_ms)| *ended_ms > run.started_ms);
        at_limit += u64::from(running.len() == limit);
        if running.len() > limit {
            let message = format!(
                "{} jobs ran at once in queue {}; the limit is {limit}",
                running.len(),
                queue.name
            );
            findings.add(running.iter().map(|(index, _)| *index), message);
        }
    }
    at_limit
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;
    use crate::history::work::JobView;

    #[test]
    fn rate_limit_counts_every_claim_of_a_key() {
        let third_claim = |start, key: &str| {
            let third = JobView { concurrency_key: key.into(), ..ran(2, &[(start, start + 10)]) };
            with_queue(Queue { rate_limit_per_key: 2, rate_period_ms: 800, ..Queue::default() })
                .submitted(10, 2, 100)
                .final_jobs(2_000, [ran(1, &[(100, 110), (500, 510)]), third])
        };
        assert_eq!(third_claim(900, "").passes(check).count("contended"), 1);
        third_claim(899, "").fails(check, "3 claims within 799 ms");
        third_claim(899, "other").passes(check);
    }

    #[test]
    fn concurrency_counts_all_keys() {
        let second_at = |start| {
            let second = JobView { concurrency_key: "k".into(), ..ran(2, &[(start, 300)]) };
            with_queue(Queue { concurrency: 1, ..Queue::default() })
                .final_jobs(900, [ran(1, &[(100, 200)]), second])
        };
        second_at(200).passes(check);
        second_at(199).fails(check, "2 jobs ran at once");
    }
}
