//! Piles requests onto the jobs of one key. See [`crate::tests::pile_up`].

use super::*;
use crate::tests::pile_up::{
    ENTRIES_PER_ROUND, apply_pile, dead_letter_request, due_task, extreme_number, extreme_retry,
    extreme_time, pick, settle,
};

/// Kinds 0 to 5 are a worker's requests, and 6 to 13 are other job requests: see `job_request`.
const KINDS: usize = 16;
const DEAD_LETTER_KIND: usize = 14;
const SETTLE_TASK_KIND: usize = 15;

fn extreme_due(rng: &mut StdRng, now_ms: InstantMs) -> Due {
    match rng.random_range(0..4) {
        0 => Due::In(extreme_number(rng)),
        1 => Due::At(extreme_time(rng, now_ms)),
        _ => Due::In(0),
    }
}

fn new_job(rng: &mut StdRng, now_ms: InstantMs) -> NewJob {
    let job = random_job(rng);
    let spec = JobSpec {
        key: "a".to_owned(),
        retry: extreme_retry(rng),
        timeout_ms: extreme_number(rng),
        expires_after_ms: extreme_number(rng),
        // These jobs have a key, so they cannot belong to a task or use its idempotency key.
        idempotency_key: if job.spec.task.is_some() {
            String::new()
        } else {
            job.spec.idempotency_key
        },
        task: None,
        run: None,
        waiter: None,
        retry_until_ms: None,
        ..job.spec
    };
    match extreme_due(rng, now_ms) {
        Due::In(delay_ms) => NewJob { spec, delay_ms, ..job },
        Due::At(due_ms) => NewJob { spec, due_ms, ..job },
    }
}

fn new_step(rng: &mut StdRng, now_ms: InstantMs) -> NewStep {
    let step = steps::random_step(rng);
    let due = extreme_due(rng, now_ms);
    let action = match step.action {
        StepAction::Run { result, .. } => {
            StepAction::Run { result, elapsed_ms: extreme_number(rng), forces_replay: false }
        }
        StepAction::Fail(failure) => StepAction::Fail(Box::new(StepFailure {
            elapsed_ms: extreme_number(rng),
            retry: failure.retry.map(|_| extreme_retry(rng)),
            delay_ms: rng.random_bool(0.2).then(|| extreme_number(rng)),
            ..*failure
        })),
        action @ StepAction::Read(_) => action,
        StepAction::Sleep(_) => StepAction::Sleep(due),
        StepAction::Wait(timeout) => StepAction::Wait(timeout.and(Some(due))),
        StepAction::Call(call) => {
            StepAction::Call(Box::new(Call { due, expires_after_ms: extreme_number(rng), ..*call }))
        }
    };
    let any_occurrence = rng.random_range(1..2_000);
    NewStep { action, occurrence: pick(rng, &[1, any_occurrence, u32::MAX]), ..step }
}

/// A request of this kind for the oldest job, or a submission if there is no job.
fn job_request(rows: &MemoryRows, rng: &mut StdRng, kind: usize, now_ms: u64) -> JobRequest {
    let oldest = table::Job::range(GroupId(1)).scan(rows, 1).unwrap();
    let Some((table::Job { id }, job)) = oldest.into_iter().next() else {
        return submission(new_job(rng, now_ms), 0);
    };
    let scope = AccessScope::Own(OWNER);
    let lease = job.running().map(|attempt| Lease { id, token: attempt.token, holder: OWNER });
    match (kind, lease) {
        // A worker's request needs a lease, and that needs a waiting job.
        (0..6, None) if matches!(job.state, JobState::Failed | JobState::Cancelled) => {
            JobRequest::Retry(id, scope, true)
        }
        (0..6, None) if job.state == JobState::Waiting => JobRequest::Claim(ClaimJobs {
            partition: partition(),
            holder: OWNER,
            worker: "w".parse().unwrap(),
            lease_ms_max: None,
            is_prefetch: false,
            partition_limits: ClaimLimits::default(),
            key_limits: ClaimLimits::default(),
            jobs: vec![id],
            numbers: vec![job.number],
            request_id: None,
        }),
        (0, Some(lease)) => JobRequest::Heartbeat(lease, Some("half".into())),
        (1 | 2, Some(lease)) => {
            let steps = (0..3).map(|_| new_step(rng, now_ms)).collect();
            if kind == 1 {
                JobRequest::RecordSteps(lease, steps)
            } else {
                JobRequest::RecordNewSteps(lease, steps)
            }
        }
        (3..6, Some(lease)) => {
            use Report::{Complete, Fail, FailPermanently, Release, Suspend};
            let report = pick(rng, &[Complete, Fail, Fail, FailPermanently, Release, Suspend]);
            let finish = Finish {
                report,
                delay_ms: rng.random_bool(0.2).then(|| extreme_number(rng)),
                blocks_key: report == Release && rng.random_bool(0.1),
                linger_ms: if report == Suspend { rng.random_range(0..3) } else { 0 },
                exit_code: Some(i32::MIN),
                error: "why".into(),
                output: OutputRow::default(),
            };
            JobRequest::Finish(lease, finish)
        }
        (6, _) => {
            let name = pick(rng, &["a", "b"]).to_owned();
            let signal = Signal { name, payload: "true".into(), idempotency_key: String::new() };
            pick(
                rng,
                &[
                    JobRequest::Signal(id, scope, signal.clone()),
                    JobRequest::AwaitedSignal(id, scope, signal),
                ],
            )
        }
        (7, _) => {
            let due = Some(extreme_due(rng, now_ms));
            JobRequest::Update(id, scope, JobChange { due, ..flow_control::random_change(rng) })
        }
        (8, _) => pick(
            rng,
            &[JobRequest::Cancel(id, scope, client()), JobRequest::Retry(id, scope, true)],
        ),
        (9, _) => pick(rng, &[JobRequest::Deadline(id), JobRequest::RewindClock(id)]),
        (10, _) => flow_control::random_key_request(rng),
        (11, _) => {
            let keep_ms = extreme_number(rng);
            JobRequest::Trim(
                partition(),
                Retention { keep_ms, keep_bytes: extreme_number(rng) },
                [].into(),
            )
        }
        (12, _) => JobRequest::RecordBacklog(partition(), extreme_number(rng)),
        (13, _) => submission(new_job(rng, now_ms), 0),
        _ => JobRequest::Purge(partition(), job.state, vec![id], client()),
    }
}

#[test]
fn requests_pile_up_on_one_job() {
    for seed in rounds(4) {
        let rng = &mut seed.rng();
        let mut shard = TestShard::default();
        for _ in 0..ENTRIES_PER_ROUND {
            let state = (&mut shard.rows, &mut shard.meta);
            apply_pile(state, Batch::default(), KINDS, rng, |rows, rng, kind, now_ms| match kind {
                DEAD_LETTER_KIND => dead_letter_request(rows, rng),
                SETTLE_TASK_KIND => due_task(rows, rng)
                    .map(|(id, _, cursor)| settle(id, &cursor, rng.random(), rng)),
                _ => Some(Request::Job(Box::new(job_request(rows, rng, kind, now_ms)))),
            });
            shard.check_indexes();
            shard.check_steps();
            shard.check_derived_rows().unwrap();
        }
    }
}
