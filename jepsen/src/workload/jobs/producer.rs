//! Submits jobs, registers tasks that submit jobs, and reads each submitted job a few seconds
//! later.

use std::collections::VecDeque;

use rand::RngExt;

use super::QUEUES;
use super::requests::call_recorded;
use crate::history::work::{JobCall, JobCallResult, Key};
use crate::history::{Due, Token};
use crate::workload::WorkloadProcess;

/// A job is read after this many later submissions.
const READ_AFTER: usize = 16;
/// Number of jobs submitted with the same due time. They wait together, which exercises ordering
/// and concurrency limits.
const BURST: usize = 3;
/// Number of distinct concurrency keys, and of distinct unique keys. It is small so that jobs often
/// share a key.
const KEYS: u32 = 2;

pub(super) async fn run(mut producer: WorkloadProcess) {
    let mut unread_jobs = VecDeque::new();
    while producer.tick().await {
        for request in random_requests(&mut producer) {
            if let Ok(JobCallResult::Submitted { job, .. }) =
                call_recorded(&producer.requester, request).await
            {
                unread_jobs.push_back(job);
            }
        }
        while unread_jobs.len() > READ_AFTER
            && let Some(job) = unread_jobs.pop_front()
        {
            let _ = call_recorded(&producer.requester, JobCall::GetJob { job }).await;
        }
    }
}

/// Chooses the requests for one iteration, in the order to send them.
fn random_requests(producer: &mut WorkloadProcess) -> Vec<JobCall> {
    let now_ms = producer.now_ms();
    let WorkloadProcess { shared, rng, .. } = producer;
    let (queue, ..) = QUEUES[rng.random_range(0..QUEUES.len())];
    let priority = u32::from(rng.random_ratio(1, 5));
    let key = format!("key-{}", rng.random_range(0..KEYS));
    let soon = Due::At(now_ms + rng.random_range(100..600u64));
    let submit = |token: Token, due: Due, key: Option<Key>| JobCall::Submit {
        token,
        queue: queue.to_owned(),
        due,
        priority,
        key,
    };
    let batch = |count: usize, due: Due, key: Option<Key>| -> Vec<JobCall> {
        (0..count).map(|_| submit(shared.new_token(), due, key.clone())).collect()
    };
    match rng.random_range(0..8) {
        0 => batch(1, Due::In(rng.random_range(0..2_000)), None),
        1 | 2 => batch(BURST, soon, None),
        3 => batch(BURST, soon, Some(Key::Concurrency(key))),
        4 => batch(2, Due::In(0), Some(Key::Unique(key))),
        5 => {
            let token = shared.new_token();
            let key = match rng.random_bool(0.5) {
                true => Key::Idempotency(token.to_string()),
                false => Key::IdempotencyAndConcurrency(token.to_string()),
            };
            vec![submit(token, Due::In(0), Some(key)); 2]
        }
        6 => vec![JobCall::HandOver {
            token: shared.new_token(),
            queue: queue.to_owned(),
            occurrences: 1,
        }],
        _ => {
            vec![JobCall::HandOver {
                token: shared.new_token(),
                queue: queue.to_owned(),
                occurrences: rng.random_range(2..5),
            }]
        }
    }
}
