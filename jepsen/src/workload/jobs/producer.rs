//! Submits jobs, registers tasks that submit jobs, and reads each submitted job a few seconds
//! later.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::requests::call_recorded;
use super::{LIMITED_QUEUE, LINE_QUEUE, ORDERED_QUEUE, SILENT_QUEUE, WIDE_QUEUE};
use crate::history::work::{JobCall, JobCallResult, JobId, Key};
use crate::history::{Due, ItemId};
use crate::workload::flows::requests::Transport;
use crate::workload::requester::Requester;

/// A job is read after this many later submissions.
const READ_AFTER: usize = 16;
/// Number of jobs submitted with the same due time. They wait together, which exercises ordering
/// and concurrency limits.
const BURST: usize = 3;
/// Number of distinct concurrency keys, and of distinct unique keys. It is small so that jobs often
/// share a key.
const KEYS: u32 = 2;
/// Number of kinds of iteration in [`Producer::requests`].
const KINDS: u32 = 14;
/// The kinds below this number must all occur, or some checker has nothing to check.
const REQUIRED_KINDS: u32 = 8;
/// Longer than any clock is off.
const OVERDUE_MS: u64 = 3 * 24 * 3_600_000;

pub(super) struct Producer<D> {
    requester: Requester<D>,
    rng: StdRng,
    last_token: Arc<AtomicU64>,
    unread_jobs: VecDeque<JobId>,
    tasks: Vec<ItemId>,
}

impl<D: Transport> Producer<D> {
    pub fn new(requester: Requester<D>, rng: StdRng, last_token: Arc<AtomicU64>) -> Self {
        Self { requester, rng, last_token, unread_jobs: VecDeque::new(), tasks: Vec::new() }
    }

    /// Gives every checker something to check, however short the test run is.
    pub async fn submit_required_kinds(&mut self) {
        for kind in 0..REQUIRED_KINDS {
            self.submit(kind).await;
        }
    }

    /// Returns the acknowledged tasks. `pause` is the average delay between two iterations.
    pub async fn run(mut self, pause: Duration, stop: CancellationToken) -> Vec<ItemId> {
        loop {
            let pause = pause.mul_f64(self.rng.random_range(0.2..1.8));
            if timeout(pause, stop.cancelled()).await.is_ok() {
                return self.tasks;
            }
            let kind = self.rng.random_range(0..KINDS);
            self.submit(kind).await;
            while self.unread_jobs.len() > READ_AFTER
                && let Some(job) = self.unread_jobs.pop_front()
            {
                let _ = call_recorded(&self.requester, JobCall::GetJob { job }).await;
            }
        }
    }

    async fn submit(&mut self, kind: u32) {
        for request in self.requests(kind) {
            match call_recorded(&self.requester, request).await {
                Ok(JobCallResult::Submitted { job, .. }) => self.unread_jobs.push_back(job),
                Ok(JobCallResult::Created { task }) => self.tasks.push(task),
                _ => {}
            }
        }
    }

    /// Chooses the requests for one iteration, in the order to send them. The kinds are:
    ///
    /// - 0, 1, 2, 12: a burst that shares a concurrency key. The jobs of kind 2 expire soon.
    /// - 3: two jobs for the silent queue.
    /// - 4, 5, 13: a hand-over by a recurring task, a workflow or a one-shot task.
    /// - 6: a task that is long overdue.
    /// - 7, 8, 9: a burst, or one delayed job, without a key.
    /// - 10, 11: two submissions with the same unique key or idempotency key.
    fn requests(&mut self, kind: u32) -> Vec<JobCall> {
        let Self { requester, rng, last_token, .. } = self;
        let new_token = || last_token.fetch_add(1, Ordering::Relaxed) + 1;
        let plain_queue = if rng.random_bool(0.5) { LINE_QUEUE } else { WIDE_QUEUE };
        let queue = match kind {
            0 => ORDERED_QUEUE,
            1 | 2 => LIMITED_QUEUE,
            3 => SILENT_QUEUE,
            _ => plain_queue,
        };
        let priority = u32::from(queue == plain_queue && rng.random_ratio(1, 5));
        // The rate limit cannot start a whole burst within this time.
        let expires_after_ms = if kind == 2 { rng.random_range(100..800) } else { 0 };
        let key = format!("key-{}", rng.random_range(0..KEYS));
        let soon = Due::At(requester.now_ms() + rng.random_range(100..600u64));
        let submit = |token, due, key| JobCall::Submit {
            token,
            queue: queue.to_owned(),
            due,
            priority,
            key,
            expires_after_ms,
        };
        let batch = |count: usize, due: Due, key: Option<Key>| -> Vec<JobCall> {
            (0..count).map(|_| submit(new_token(), due, key.clone())).collect()
        };
        let hand_over = |queue: &str, occurrences, via_workflow| {
            let queue = queue.to_owned();
            vec![JobCall::HandOver { token: new_token(), queue, occurrences, via_workflow }]
        };
        match kind {
            0..=2 | 12 => batch(BURST, soon, Some(Key::Concurrency(key))),
            3 => batch(2, soon, None),
            4 => hand_over(queue, rng.random_range(2..5), false),
            5 => hand_over(WIDE_QUEUE, 1, true),
            6 => vec![JobCall::CreateExpiredTask { due_ms: requester.now_ms() - OVERDUE_MS }],
            7 | 8 => batch(BURST, soon, None),
            9 => batch(1, Due::In(rng.random_range(0..2_000)), None),
            10 => batch(2, Due::In(0), Some(Key::Unique(key))),
            11 => {
                let token = new_token();
                let key = match rng.random_bool(0.5) {
                    true => Key::Idempotency(token.to_string()),
                    false => Key::IdempotencyAndConcurrency(token.to_string()),
                };
                vec![submit(token, Due::In(0), Some(key)); 2]
            }
            _ => hand_over(queue, 1, false),
        }
    }
}
