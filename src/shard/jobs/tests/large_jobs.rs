//! Changes many large jobs in one log entry. [`pile_up`](super::pile_up) has only small ones.

use boomerang_wire::convert::job_input_with_payload;

use super::*;
use crate::tests::pile_up::pick;

const JOBS: usize = 96;
const INPUT_BYTES: usize = 512 * 1024;
/// A third of the jobs' inputs.
const WRITTEN_BYTES_MAX: usize = 16 * 1024 * 1024;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Ending {
    Report,
    LeaseExpiry,
    Cancel,
    Expiry,
    ExpiryInClaim,
    Purge,
}

fn large_job(number: usize, ending: Ending, rng: &mut StdRng) -> NewJob {
    let task = ItemId::new(1, Slot(1), number as u64);
    let has_waiter = ending == Ending::Purge || rng.random_bool(0.2);
    let has_dead_letter_url = rng.random_bool(0.5);
    let spec = JobSpec {
        retry: Retry { attempts_max: 1, ..Retry::default() },
        lease_ms: 20_000,
        expires_after_ms: 10_000,
        dead_letter: has_dead_letter_url.then(|| "http://dead/".to_owned()),
        failure_handler: if has_dead_letter_url { pick(rng, &["", "f"]) } else { "f" }.to_owned(),
        task: has_waiter.then_some(task),
        idempotency_key: if has_waiter { format!("{task}/1/1") } else { String::new() },
        waiter: has_waiter.then_some(Waiter { task, occurrence: 1, attempt: 1, dispatched_ms: 1 }),
        ..JobSpec::default()
    };
    let input = job_input_with_payload(Bytes::new(), vec![b'x'; INPUT_BYTES].into());
    NewJob { spec, input, ..NewJob::default() }
}

fn claim_all(shard: &TestShard, ids: &[ItemId]) -> JobRequest {
    JobRequest::Claim(ClaimJobs { key_limits: ClaimLimits::default(), ..shard.claim(ids.to_vec()) })
}

fn ending_requests(shard: &TestShard, ids: &[ItemId], ending: Ending) -> Vec<JobRequest> {
    let jobs = shard.jobs();
    let for_one = |&id: &ItemId| match ending {
        Ending::Report => {
            let lease = Lease { id, token: jobs[&id].running().unwrap().token, holder: OWNER };
            let finish = Finish {
                report: Report::Fail,
                delay_ms: None,
                blocks_key: false,
                linger_ms: 0,
                exit_code: None,
                error: "why".into(),
                output: OutputRow::default(),
            };
            JobRequest::Finish(lease, finish)
        }
        Ending::Cancel => JobRequest::Cancel(id, AccessScope::Own(OWNER), client()),
        _ => JobRequest::Deadline(id),
    };
    match ending {
        Ending::ExpiryInClaim => vec![claim_all(shard, ids)],
        Ending::Purge => {
            vec![JobRequest::Purge(partition(), JobState::Waiting, ids.to_vec(), client())]
        }
        _ => ids.iter().map(for_one).collect(),
    }
}

fn other_namespace_submission() -> JobRequest {
    let JobRequest::Submit(submit) = submission(NewJob::default(), 0) else { unreachable!() };
    JobRequest::Submit(Submit { owner: Owner { namespace: NamespaceId(4), ..OWNER }, ..submit })
}

#[test]
fn entry_that_ends_large_jobs_writes_a_bounded_amount() {
    use Ending::{Cancel, Expiry, ExpiryInClaim, LeaseExpiry, Purge, Report};
    for seed in rounds(1) {
        for ending in [Report, LeaseExpiry, Cancel, Expiry, ExpiryInClaim, Purge] {
            let rng = &mut seed.rng();
            let mut shard = TestShard::default();
            let mut ids: Vec<_> =
                (0..JOBS).map(|number| shard.submit(large_job(number, ending, rng)).id).collect();
            if matches!(ending, Report | LeaseExpiry) {
                shard.request(1, claim_all(&shard, &ids));
            }
            let is_late = matches!(ending, LeaseExpiry | Expiry | ExpiryInClaim);
            let now_ms = shard.meta.now_ms + if is_late { 60_000 } else { 1 };
            for index in 1_000.. {
                let mut requests = ending_requests(&shard, &ids, ending);
                requests.push(other_namespace_submission());
                let requests = requests.into_iter().map(|r| Request::Job(Box::new(r))).collect();
                let entry = Applied { term: 1, index };
                let batch = Batch { entry, now_ms, requests, ..Batch::default() };
                let mut overlay = Overlay::new(&shard.rows);
                let applied = crate::apply(GroupId(1), &mut overlay, &mut shard.meta, batch);
                let other_reply = applied.unwrap().replies.pop().unwrap();
                assert!(matches!(other_reply, Reply::Job(JobReply::Submitted(_))), "{ending:?}");
                let written = overlay.bytes();
                assert!(written < WRITTEN_BYTES_MAX, "{ending:?} wrote {written} bytes");
                shard.rows.store(overlay.into_writes());

                let jobs = shard.jobs();
                let before = ids.len();
                ids.retain(|id| !jobs[id].state.has_ended());
                assert!(ids.len() < before, "{ending:?} ended no job");
                if ids.is_empty() {
                    break;
                }
            }
        }
    }
}

#[test]
fn entry_returns_a_bounded_number_of_rows_with_many_steps() {
    let mut shard = TestShard::default();
    let spec = JobSpec { key: "k".into(), lease_ms: 20_000, ..JobSpec::default() };
    let job = NewJob { spec, ..NewJob::default() };
    let id = shard.submit(job.clone()).id;
    let scope = AccessScope::Own(OWNER);
    let signal = |number: usize| {
        let signal =
            Signal { name: "s".into(), payload: Bytes::new(), idempotency_key: number.to_string() };
        JobRequest::Signal(id, scope, signal)
    };
    for number in 0..500 {
        shard.request(1, signal(number));
    }
    let JobRequest::Submit(submit) = submission(job.clone(), 0) else { unreachable!() };
    let entries = [
        vec![JobRequest::Submit(Submit { jobs: vec![job; 1_000], ..submit })],
        vec![JobRequest::Update(id, scope, JobChange::default()); 1_000],
    ];
    for requests in entries {
        let requests = requests.into_iter().map(|r| Request::Job(Box::new(r))).collect();
        let batch = Batch { requests, ..Batch::default() };
        let mut overlay = Overlay::new(&shard.rows);
        let applied = crate::apply(GroupId(1), &mut overlay, &mut shard.meta, batch).unwrap();
        let rows = applied.replies.iter().map(|reply| match reply {
            Reply::Job(JobReply::Submitted(results)) => results.iter().flatten().count(),
            Reply::Job(JobReply::Job { .. }) => 1,
            Reply::EntryFull => 0,
            other => panic!("unexpected reply: {other:?}"),
        });
        let rows: usize = rows.sum();
        assert!((1..300).contains(&rows), "the replies hold {rows} rows");
    }
}
