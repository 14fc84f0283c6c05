//! Checks that an acknowledged job is never lost, is not leased early, and ends as its workers
//! reported.
//!
//! A submission creates at most one job, however often it is retried with its idempotency key. A
//! rejected submission creates none. To match jobs to submissions, the checker uses the `token`, a
//! number that identifies a submission's payload. It is not a lease token.
//!
//! A unique key belongs to one job at a time, and is released when that job ends.

use std::collections::{BTreeMap, BTreeSet};

use super::observed::{Job, JobIndex};
use crate::check::clocks::ClockSkew;
use crate::check::early::ROUNDING_US;
use crate::check::{Findings, Limits, Verdict};
use crate::history::work::{JobCall, JobCallResult, Key, Outcome, State};
use crate::history::{Due, History};

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let clocks = ClockSkew::from_history(history);
    let mut findings =
        Findings::new("jobs", "No acknowledged job is lost, duplicated or leased early");
    let listed_ids: BTreeSet<&str> =
        observed.final_list.iter().flat_map(|&(_, ids)| ids).map(String::as_str).collect();
    let mut acknowledged = 0;
    let mut accounted = 0;
    let mut duplicates = 0;
    for (id, job) in &observed.jobs {
        // The earliest time for the next lease. Each finish that schedules a retry moves it on.
        let mut due_ms = job.creation().map_or(0, |creation| match creation.requested_due {
            Due::At(requested_ms) => requested_ms.max(creation.due_ms),
            Due::In(_) => creation.due_ms,
        });
        for held_lease in &job.leases {
            let at_us = held_lease.poll.ended_us;
            let due_us = history.since_start_us(due_ms);
            if at_us + clocks.early_us(limits, at_us) + ROUNDING_US <= due_us {
                findings.add(
                    [held_lease.poll.index],
                    format!("job {id}: leased {} us before it was due", due_us - at_us),
                );
            }
            for finish in &held_lease.finishes {
                if let Some(JobCallResult::Finished { due_ms: next_ms }) = finish.result {
                    due_ms = due_ms.max(*next_ms);
                }
            }
        }
        let Some(first_submission) = job.submissions.first().map(|submission| submission.op) else {
            continue;
        };
        acknowledged += 1;
        duplicates +=
            job.submissions.iter().filter(|submission| submission.duplicate).count() as u64;
        if let Some(miss) = job.misses.iter().find(|miss| first_submission.precedes(miss)) {
            findings.add(
                [first_submission.index, miss.index],
                format!("job {id}: acknowledged, but later not found"),
            );
        } else if let Some((list, _)) = observed.final_list {
            accounted += 1;
            let problem = if listed_ids.contains(id) {
                final_state_problem(job)
            } else {
                Some("is missing from the final list")
            };
            if let Some(reason) = problem {
                findings.add(
                    [first_submission.index, list.index],
                    format!("job {id}: was acknowledged, but {reason}"),
                );
            }
        }
    }
    check_created_once(&observed, &mut findings);
    let unique_key_jobs = check_unique_keys(&observed, &mut findings);
    findings.verdict(vec![
        ("acknowledged", acknowledged),
        ("accounted", accounted),
        ("duplicates", duplicates),
        ("with_unique_key", unique_key_jobs),
    ])
}

/// Describes the problem with the job's last observed state, if any. Successful jobs are left to
/// the `results` checker, and expired ones to `expiry`.
fn final_state_problem(job: &Job<'_>) -> Option<&'static str> {
    let Some((_, view)) = job.views.last() else { return Some("could never be read") };
    match view.state {
        State::Succeeded => None,
        State::Failed
            if view.last_attempt
                || view.is_expired
                || job.reported_outcomes(view).contains(&&Outcome::GiveUp) =>
        {
            None
        }
        State::Failed => Some("failed with attempts left"),
        State::Cancelled => Some("was cancelled without a request"),
        State::Waiting | State::Running => Some("never ended"),
    }
}

/// Checks that each directly submitted job comes from a submission that may have succeeded, and
/// that no submission created two jobs. Also checks that a job's payload never changes.
fn check_created_once(observed: &JobIndex<'_>, findings: &mut Findings) {
    // The payload tokens of all submissions that may have created a job.
    let possible_tokens: BTreeSet<_> = observed
        .operations
        .iter()
        .filter_map(|op| match op.call {
            JobCall::Submit { token, .. } if !op.failed => Some(*token),
            _ => None,
        })
        .collect();
    let mut by_token = BTreeMap::new();
    for (id, job) in &observed.jobs {
        let creation = job.creation().map(|creation| (creation.op.index, Some(creation.token)));
        let direct_views = job.views.iter().filter(|(_, view)| view.origin.is_none());
        let mut tokens =
            creation.into_iter().chain(direct_views.map(|(op, view)| (op.index, view.token)));
        let Some((index, token)) = tokens.next() else { continue };
        if let Some((later_index, _)) = tokens.find(|(_, later_token)| *later_token != token) {
            findings.add([index, later_index], format!("job {id}: its payload has changed"));
        } else if token.is_none_or(|token| !possible_tokens.contains(&token)) {
            findings.add(
                [index],
                format!("job {id}: exists although it was rejected or never submitted"),
            );
        } else if let Some((other_id, earlier_index)) = by_token.insert(token, (id, index)) {
            findings.add(
                [earlier_index, index],
                format!("one submission created two jobs, {other_id} and {id}"),
            );
        }
    }
}

/// Checks that each unique key belongs to one job at a time. Returns the number of jobs created
/// with a unique key.
fn check_unique_keys(observed: &JobIndex<'_>, findings: &mut Findings) -> u64 {
    let mut owners = Vec::new();
    for (id, job) in &observed.jobs {
        for submission in &job.submissions {
            let Some(Key::Unique(key)) = submission.key else { continue };
            if !submission.duplicate {
                owners.push((submission, key, id, job));
            } else if let Some(end) = job.final_finish().filter(|end| end.precedes(&submission.op))
            {
                findings.add(
                    [end.index, submission.op.index],
                    format!("job {id}: still holds unique key {key} after it ended"),
                );
            }
        }
    }
    owners.sort_by_key(|(submission, ..)| submission.op.called_us);
    let mut latest_owners = BTreeMap::new();
    for &(creation, key, id, job) in &owners {
        // Find the last operation that proves that this job still held the key when the operation
        // was sent. Normally that is the first `Finish` call under the job's last lease. If that
        // call is missing or was not accepted, use the poll that obtained the lease.
        let last_activity = job.leases.last().map(|held_lease| {
            held_lease
                .finishes
                .first()
                .copied()
                .filter(|finish| finish.is_accepted())
                .unwrap_or(held_lease.poll)
        });
        // Compare this job with the key's previous owner. Both held the key at once if this job was
        // created between the previous owner's creation and its last activity.
        if let Some((other_id, other_creation, Some(other_activity))) =
            latest_owners.insert((creation.queue, key), (id, creation.op, last_activity))
            && other_creation.precedes(&creation.op)
            && creation.op.precedes(&other_activity)
        {
            let message =
                format!("jobs {other_id} and {id} held unique key {key} at the same time");
            findings.add([other_creation.index, creation.op.index, other_activity.index], message);
        }
    }
    owners.len() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;
    use crate::history::FaultStage;
    use crate::history::work::JobView;

    fn running() -> HistoryBuilder {
        HistoryBuilder::new().submitted(0, 1, 100).claimed(100, 1, &[1])
    }

    #[test]
    fn acknowledged_job_must_persist_and_finish() {
        running().final_jobs(900, [succeeded(1, &[1])]).passes(check);
        running().final_jobs(900, []).fails(check, "missing from the final list");
        running().final_jobs(900, [view(1, &[1])]).fails(check, "never ended");
        running()
            .job_call_ok(200, JobCall::GetJob { job: job_id(1) }, JobCallResult::NotFound)
            .fails(check, "not found");
        running()
            .read(200, JobView { token: None, ..view(1, &[1]) })
            .fails(check, "payload has changed");
    }

    #[test]
    fn job_fails_only_on_last_attempt_or_permanent_failure() {
        let ended = || JobView { state: State::Failed, ..view(1, &[1]) };
        running().final_jobs(900, [ended()]).fails(check, "attempts left");
        running().final_jobs(900, [JobView { last_attempt: true, ..ended() }]).passes(check);
        running()
            .job_call(200, finish(1, 1, Outcome::GiveUp), unknown())
            .final_jobs(900, [ended()])
            .passes(check);
    }

    #[test]
    fn indeterminate_submission_may_create_job_but_rejected_may_not() {
        let sent = |end| HistoryBuilder::new().job_call(0, submit(1, 0, None), end);
        sent(unknown()).final_jobs(900, []).passes(check);
        sent(unknown()).claimed(100, 1, &[1]).passes(check);
        sent(failed()).claimed(100, 1, &[1]).fails(check, "was rejected");
    }

    #[test]
    fn early_lease_is_tolerated_only_during_clock_skew() {
        let early = || HistoryBuilder::new().submitted(0, 1, 100).claimed(50, 1, &[1]);
        early().fails(check, "before it was due");
        early().named_fault("clock", 10, FaultStage::Begin).passes(check);
        let backing_off = || {
            running().job_call_ok(
                200,
                finish(1, 1, Outcome::Fail),
                JobCallResult::Finished { due_ms: due(500) },
            )
        };
        backing_off().claimed(500, 1, &[1, 2]).passes(check);
        backing_off().claimed(400, 1, &[1, 2]).fails(check, "before it was due");
    }

    #[test]
    fn deduplication_key_creates_one_job() {
        let call = || submit(1, 0, Some(Key::Idempotency("k".into())));
        let first = || HistoryBuilder::new().job_call_ok(0, call(), stored(1, 0, false));
        first().job_call_ok(10, call(), stored(1, 0, true)).passes(check);
        first().job_call_ok(10, call(), stored(2, 0, false)).fails(check, "two jobs");
    }

    #[test]
    fn unique_key_is_held_until_job_ends() {
        let call = |token| submit(token, 0, Some(Key::Unique("k".into())));
        let first = || {
            HistoryBuilder::new()
                .job_call_ok(0, call(1), stored(1, 0, false))
                .claimed(10, 1, &[1])
                .completed(100, 1, 1)
        };
        first()
            .job_call_ok(50, call(2), stored(1, 0, true))
            .job_call_ok(200, call(3), stored(3, 0, false))
            .passes(check);
        first().job_call_ok(50, call(2), stored(2, 0, false)).fails(check, "at the same time");
        first().job_call_ok(200, call(2), stored(1, 0, true)).fails(check, "after it ended");
    }
}
