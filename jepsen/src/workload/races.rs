//! Cancellations, edits and pauses, mostly close to the task's due time. Each response states
//! whether the request took effect before dispatch, and the checkers verify that claim.
//!
//! Some tasks recur, and some have a receiver that rejects attempts or responds slowly, so requests
//! also race against retries and later occurrences.

use std::time::Duration;

use boomerang_core::{ItemId, Recurrence};
use futures::future::join_all;
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::task::JoinSet;

use super::one_shot::ATTEMPTS;
use super::requester::EditOutcome;
use super::{POLL_INTERVAL, WorkloadProcess, repeating};
use crate::history::{Due, Registration};
use crate::payload::Payload;
use crate::polling;
use Action::{Apply, NearDue, Pause, Resume};
use Change::{Cancel, ConditionalEdit, Edit};

const DELAY_MS: std::ops::Range<u64> = 0..3_000;
const INTERVAL_MS: u64 = 200;
const PAUSED_MS: std::ops::Range<u64> = 0..600;
/// The average number of operations in a race, which determines how often one starts.
const OPERATIONS_PER_RACE: u32 = 4;
/// How long to retry the request that ends a pause. Longer than any fault.
const UNPAUSE_TIMEOUT: Duration = Duration::from_secs(300);

/// The actions of each race, and the percentage of tasks that run it.
const RACES: [(u32, &[Action]); 10] = [
    (24, &[NearDue, Apply(&[Cancel])]),
    (12, &[NearDue, Apply(&[Edit])]),
    (8, &[NearDue, Apply(&[Edit]), NearDue, Apply(&[Cancel])]),
    (6, &[NearDue, Apply(&[Edit]), NearDue, Apply(&[ConditionalEdit])]),
    (10, &[NearDue, Apply(&[ConditionalEdit, ConditionalEdit])]),
    (8, &[NearDue, Apply(&[Edit, Cancel])]),
    (8, &[NearDue, Apply(&[Cancel, Cancel])]),
    (12, &[NearDue, Pause, Resume]),
    (6, &[NearDue, Pause, Apply(&[Edit]), Resume]),
    (6, &[NearDue, Pause, Resume, Apply(&[Cancel])]),
];

#[derive(Clone, Copy)]
enum Action {
    /// Sleeps until about a due time.
    NearDue,
    /// Sends these requests concurrently. Each is followed by a get.
    Apply(&'static [Change]),
    /// Pauses the task, gets it, and waits for a moment.
    Pause,
    Resume,
}

#[derive(Clone, Copy)]
enum Change {
    Cancel,
    Edit,
    /// An edit that expects the task's current version.
    ConditionalEdit,
}

pub(super) async fn run(process: &mut WorkloadProcess) {
    process.pause *= OPERATIONS_PER_RACE;
    let mut races = JoinSet::new();
    while process.tick().await {
        while let Some(result) = races.try_join_next() {
            result.expect("a race panicked");
        }
        let process = process.fork();
        races.spawn(async move {
            if let Some(race) = Box::pin(Race::register(process)).await {
                Box::pin(race.run()).await;
            }
        });
    }
    races.join_all().await;
}

/// A task and what its client knows about it.
struct Race {
    process: WorkloadProcess,
    task: ItemId,
    /// The payload of the last edit that was sent.
    payload: Payload,
    due_ms: u64,
    is_recurring: bool,
    /// The task's version number. `None` after an edit without a response.
    version: Option<u64>,
}

impl Race {
    async fn register(mut process: WorkloadProcess) -> Option<Self> {
        let payload = Payload {
            rejections: *[0, 0, 0, 1, 2].choose(&mut process.rng).expect("the list is not empty"),
            fenced: process.rng.random(),
            ..Payload::plain(process.shared.new_token())
        };
        let count = process.rng.random_ratio(3, 10).then(|| process.rng.random_range(3..8));
        let registration = Registration {
            due: Due::In(process.rng.random_range(DELAY_MS)),
            every_ms: count.map(|_| INTERVAL_MS),
            count,
            ..process.registration(payload, ATTEMPTS)
        };
        let recurrence = count.map(|_| Recurrence { count, ..Recurrence::every(INTERVAL_MS) });
        let request = repeating(process.request(payload, ATTEMPTS), recurrence);
        let registered = process.requester.register(registration, request).await?;
        Some(Self {
            process,
            task: registered.task_id,
            payload,
            due_ms: registered.due_ms,
            is_recurring: count.is_some(),
            version: Some(1),
        })
    }

    async fn run(mut self) {
        let race = RACES.choose_weighted(&mut self.process.rng, |(percent, _)| *percent);
        let (_, actions) = race.expect("the weights are positive");
        for action in *actions {
            match action {
                NearDue => self.sleep_until_near_due().await,
                Apply(changes) => self.send(changes).await,
                Pause => {
                    if !self.pause().await {
                        return;
                    }
                }
                Resume => {
                    retry(|| self.process.requester.resume(self.payload, self.task)).await;
                }
            }
        }
        if self.process.rng.random_ratio(1, 40) {
            self.process.requester.list().await;
        }
    }

    /// Sleeps until shortly before or after a due time, or until a random earlier time.
    async fn sleep_until_near_due(&mut self) {
        let now_ms = self.process.now_ms();
        let rng = &mut self.process.rng;
        let occurrence = if self.is_recurring { rng.random_range(0..4) } else { 0 };
        let range_ms = *[4, 15, 60, 400, 1_500].choose(rng).expect("the list is not empty");
        let at_ms =
            self.due_ms + occurrence * INTERVAL_MS + rng.random_range(0..2 * range_ms) - range_ms;
        tokio::time::sleep(Duration::from_millis(at_ms.saturating_sub(now_ms))).await;
    }

    async fn send(&mut self, changes: &[Change]) {
        let mut requests = Vec::new();
        for change in changes {
            self.payload.version += 1;
            let Self { task, payload, version, .. } = *self;
            let due_ms = self.process.now_ms() + self.process.rng.random_range(DELAY_MS);
            let requester = self.process.fork().requester;
            requests.push(async move {
                let edit = |expected| requester.edit(payload, task, due_ms, expected);
                let edited = match change {
                    Cancel => requester.cancel(payload, task).await.and(None),
                    Edit => edit(None).await,
                    ConditionalEdit => edit(version).await,
                };
                requester.get(payload, task).await;
                (edited, due_ms)
            });
        }
        for (edited, due_ms) in join_all(requests).await {
            match edited {
                Some(EditOutcome::Applied { version }) => {
                    self.version = Some(version);
                    self.due_ms = due_ms;
                }
                Some(EditOutcome::Rejected) => {}
                None => self.version = None,
            }
        }
    }

    /// Returns whether the task is paused.
    async fn pause(&mut self) -> bool {
        let requester = &self.process.requester;
        match requester.pause(self.payload, self.task).await {
            Ok(Some(_)) => {
                requester.get(self.payload, self.task).await;
                let paused_ms = self.process.rng.random_range(PAUSED_MS);
                tokio::time::sleep(Duration::from_millis(paused_ms)).await;
                true
            }
            // The pause could still take effect after a resume, so only a cancel is sure to end it.
            Err(error) if error.is_unknown() => {
                retry(|| async { requester.cancel(self.payload, self.task).await.is_some() }).await;
                false
            }
            Ok(None) | Err(_) => false,
        }
    }
}

/// Repeats `request` until it returns true. After a timeout, the task stays paused, and the `lost`
/// checker reports it.
async fn retry<F: Future<Output = bool>>(request: impl Fn() -> F) {
    let succeeds = || async { request().await.then_some(()).ok_or(()) };
    let _ = polling::retry_request(UNPAUSE_TIMEOUT, POLL_INTERVAL, succeeds).await;
}
