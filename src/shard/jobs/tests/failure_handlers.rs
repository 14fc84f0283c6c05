//! Concentrates random requests on the jobs of one key and on their failure handlers.

use super::steps::finish;
use super::*;
use crate::Replay;

fn keyed_job(key: &str) -> NewJob {
    let spec = JobSpec {
        lease_ms: 20_000,
        key: key.to_owned(),
        failure_handler: "undo".to_owned(),
        ..JobSpec::default()
    };
    let input = flow_control::input("work");
    NewJob { spec, input, on_conflict: OnConflict::Replace, ..NewJob::default() }
}

#[test]
fn failure_handlers_overlap_no_retry_and_no_next_job() {
    for seed in rounds(10) {
        let rng = &mut seed.rng();
        let key = ["", "a"].choose(rng).unwrap();
        let mut shard = TestShard::default();
        shard.submit(keyed_job(key));
        for _ in 0..60 {
            let (handlers, jobs): (Vec<_>, Vec<_>) =
                shard.jobs().into_iter().partition(|(_, job)| job.spec.failure_of.is_some());
            let newest = jobs.iter().rev().take(1).chain(handlers.iter().rev().take(1));
            let (id, job) = newest.choose(rng).unwrap();
            let scope = AccessScope::Own(OWNER);
            let request = match (rng.random_range(0..10), job.state, shard.leases.choose(rng)) {
                (0, ..) => submission(keyed_job(key), 0),
                (1..3, _, Some(lease)) => finish(*lease, Report::FailPermanently),
                (_, JobState::Failed | JobState::Cancelled, _) => {
                    JobRequest::Retry(*id, scope, true)
                }
                (3..7, ..) if job.spec.failure_of.is_none() => {
                    JobRequest::Cancel(*id, scope, client())
                }
                _ => JobRequest::Claim(shard.claim(vec![*id])),
            };
            shard.apply_and_check(1, request).unwrap();
            shard.check_indexes();
            shard.check_derived_rows().unwrap();
        }
    }
}

#[test]
fn retry_of_a_cancelled_job_keeps_its_snooze() {
    let (mut shard, id) = shard_with_leased_job(1);
    let JobRequest::Finish(lease, release) = finish(shard.leases[0], Report::Release) else {
        unreachable!()
    };
    shard.request(1, JobRequest::Finish(lease, Finish { delay_ms: Some(9_000), ..release }));
    let due_ms = shard.jobs()[&id].due_ms;
    shard.request(1, JobRequest::Cancel(id, AccessScope::Own(OWNER), client()));
    shard.request(1, JobRequest::Retry(id, AccessScope::Own(OWNER), true));
    assert_eq!(shard.jobs()[&id].due_ms, due_ms);
}

#[test]
fn job_is_not_retried_after_a_newer_one_with_its_key() {
    for is_purged in [false, true] {
        let mut shard = TestShard::default();
        let scope = AccessScope::Own(OWNER);
        let [old, new] = [(); 2].map(|()| {
            let id = shard.submit(keyed_job("a")).id;
            shard.request(1, JobRequest::Cancel(id, scope, client()));
            id
        });
        let handler = shard.jobs()[&old].failure_handler_job.unwrap();
        shard.request(1, JobRequest::Cancel(handler, scope, client()));
        if is_purged {
            let purge = JobRequest::Purge(partition(), JobState::Cancelled, vec![new], client());
            shard.request(1, purge);
        }
        shard.check_indexes();
        let mut retry = |id| shard.request(1, JobRequest::Retry(id, scope, true));
        assert_eq!(retry(old), JobReply::Rejected(JobRejection::Superseded(new)));
        assert_eq!(retry(handler), JobReply::Rejected(JobRejection::FailureIsGone(old)));
        assert_eq!(matches!(retry(new), JobReply::Job { .. }), !is_purged);
    }
}

#[test]
fn replacement_does_not_follow_a_job_that_sleeps_for_long() {
    const HOUR_MS: u64 = 3_600_000;
    for (action, delay_ms, is_rejected) in [
        (StepAction::Sleep(Due::In(HOUR_MS)), 0, true),
        (StepAction::Wait(Some(Due::In(HOUR_MS))), 0, false),
        (StepAction::Wait(None), 0, false),
        (StepAction::Sleep(Due::In(HOUR_MS)), HOUR_MS, false),
        (StepAction::Sleep(Due::In(5_000)), 0, false),
        (steps::call(), 0, false),
    ] {
        for has_follower in [false, true] {
            let mut shard = TestShard::default();
            let id = shard.submit(keyed_job("a")).id;
            let lease = shard.lease(id);
            if has_follower {
                shard.submit(keyed_job("a"));
            }
            let step = steps::step("a", action.clone());
            shard.request(1, JobRequest::RecordSteps(lease, vec![step]));
            shard.request(1, finish(lease, Report::Suspend));
            let reply = shard.request(1, submission(NewJob { delay_ms, ..keyed_job("a") }, 0));
            let rejection = JobReply::Submitted(vec![Err(JobRejection::KeyHeldBySleeper(id))]);
            // A follower that waits in any case must get the newest content.
            assert_eq!(reply == rejection, is_rejected && !has_follower, "{action:?}: {reply:?}");
        }
    }
}

#[test]
fn replay_of_a_dead_letter_is_rejected_like_a_retry() {
    let mut shard = TestShard::default();
    let [old, new] = [(); 2].map(|()| {
        let mut job = keyed_job("a");
        job.spec.failure_handler.clear();
        job.spec.dead_letter = Some(String::new());
        let id = shard.submit(job).id;
        let lease = shard.lease(id);
        shard.request(1, finish(lease, Report::FailPermanently));
        id
    });
    let replay = Replay {
        dead_letter_id: shard.dead_letters().into_keys().find(|id| id.task == old).unwrap(),
        access_scope: AccessScope::Own(OWNER),
        child_task: ItemId::new(1, Slot(1), 2),
        payload: None,
        is_retry: false,
    };
    let rejection = Reply::Job(JobReply::Rejected(JobRejection::Superseded(new)));
    assert_eq!(shard.apply(1, Request::Replay(replay)), rejection);
}
