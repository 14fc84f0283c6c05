//! Checks that in an ordered queue, a job starts only after the previous job with its concurrency
//! key has ended, however often that job was requeued. The `order` checker verifies that they start
//! in the right order.
//!
//! The checker compares lease tokens and stored times of one partition, so it needs no tolerance
//! for clock skew. The workload submits all jobs as one client.

use super::observed::JobIndex;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let mut findings = Findings::new(
        "ordered",
        "The jobs of a key in an ordered queue never overlap, even across retries",
    );
    let mut pairs = 0;
    let mut behind_a_retry = 0;
    let queues = observed.queues.values().filter(|queue| queue.ordered);
    for (key, jobs) in queues.flat_map(|queue| observed.jobs_by_key(queue)) {
        let mut started: Vec<_> = jobs
            .into_iter()
            .filter_map(|job| {
                let runs = job.runs();
                Some((*runs.first()?, *runs.last()?, job.last_view()?))
            })
            .collect();
        started.sort_by_key(|((_, first_run), ..)| first_run.lease);
        for pair in started.windows(2) {
            let (_, (last_index, last_run), (view_index, previous)) = pair[0];
            let ((first_index, first_run), _, (_, next)) = pair[1];
            pairs += 1;
            behind_a_retry += u64::from(last_run.number > 1);
            if first_run.lease <= last_run.lease || first_run.started_ms < previous.ended_ms {
                let message =
                    format!("key {key}: job {} started before {} had ended", next.id, previous.id);
                findings.add([first_index, last_index, view_index], message);
            }
        }
    }
    findings.verdict(vec![("pairs", pairs), ("behind_a_retry", behind_a_retry)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;
    use crate::history::work::{JobView, Queue};

    /// Job 1 runs twice, with a backoff from 200 to 500.
    fn after_retried_job(ordered: bool, next: JobView) -> HistoryBuilder {
        with_queue(Queue { ordered, ..Queue::default() })
            .final_jobs(900, [ran(1, &[(100, 200), (500, 600)]), next])
    }

    #[test]
    fn job_keeps_its_place_until_it_ends() {
        let next_at = |start| after_retried_job(true, ran(2, &[(start, start + 10)]));
        assert_eq!(next_at(600).passes(check).count("behind_a_retry"), 1);
        for start in [150, 300, 550] {
            next_at(start).fails(check, "j2 started before j1 had ended");
        }
    }

    #[test]
    fn other_keys_and_unordered_queues_may_overlap() {
        let next = || ran(2, &[(300, 400)]);
        after_retried_job(false, next()).passes(check);
        after_retried_job(true, JobView { concurrency_key: "k".into(), ..next() }).passes(check);
    }
}
