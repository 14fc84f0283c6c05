//! Submits jobs, registers tasks that make jobs, and reads each submitted job a few seconds later.

use std::collections::VecDeque;

use rand::RngExt;

use super::QUEUES;
use super::requests::ask;
use crate::history::work::{Ask, Key, Told};
use crate::history::{Due, Token};
use crate::load::Worker;

/// A job is read when so many have followed it.
const READ_AFTER: usize = 16;
/// Jobs that are due at one instant: they wait side by side, so order and limits matter.
const BURST: usize = 3;
/// Keys of each kind; few, so that jobs meet.
const KEYS: u32 = 2;

pub(super) async fn run(mut producer: Worker) {
    let mut unread = VecDeque::new();
    while producer.turn().await {
        for what in turn(&mut producer) {
            if let Ok(Told::Submitted { job, .. }) = ask(&producer.asker, what).await {
                unread.push_back(job);
            }
        }
        while unread.len() > READ_AFTER
            && let Some(job) = unread.pop_front()
        {
            let _ = ask(&producer.asker, Ask::GetJob { job }).await;
        }
    }
}

/// What is asked in one turn, one after the other.
fn turn(producer: &mut Worker) -> Vec<Ask> {
    let now_ms = producer.now_ms();
    let Worker { shared, rng, .. } = producer;
    let (queue, ..) = QUEUES[rng.random_range(0..QUEUES.len())];
    let priority = u32::from(rng.random_ratio(1, 5));
    let key = format!("key-{}", rng.random_range(0..KEYS));
    let soon = Due::At(now_ms + rng.random_range(100..600u64));
    let submit =
        |token: Token, due: Due, key: Option<Key>| Ask::Submit { token, queue: queue.to_owned(), due, priority, key };
    let several = |count: usize, due: Due, key: Option<Key>| -> Vec<Ask> {
        (0..count).map(|_| submit(shared.token(), due, key.clone())).collect()
    };
    match rng.random_range(0..8) {
        0 => several(1, Due::In(rng.random_range(0..2_000)), None),
        1 | 2 => several(BURST, soon, None),
        3 => several(BURST, soon, Some(Key::Concurrency(key))),
        4 => several(2, Due::In(0), Some(Key::Unique(key))),
        5 => {
            let token = shared.token();
            let mut any_key = || match rng.random_range(0..4) {
                0 => Key::Dedup(token.to_string()),
                other => Key::DedupAndUnique(token.to_string(), format!("{token}-{other}")),
            };
            (0..2).map(|_| submit(token, Due::In(0), Some(any_key()))).collect()
        }
        6 => vec![Ask::HandOver { token: shared.token(), queue: queue.to_owned(), occurrences: 1 }],
        _ => {
            vec![Ask::HandOver { token: shared.token(), queue: queue.to_owned(), occurrences: rng.random_range(2..5) }]
        }
    }
}
