//! Concurrent registrations and cancellations for one task key, while its tasks fire and fail.
//!
//! The requests have no idempotency key and are sent only once, so that each response tells what
//! that request did.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;

use super::Pacer;
use super::requests::{Caller, Transport};
use crate::history::flows::{OnConflict, WorkflowCall};

/// Requests per key. They start at random times within about a second.
const REQUESTS: usize = 8;
const MODES: [OnConflict; 5] = [
    OnConflict::Keep,
    OnConflict::Reject,
    OnConflict::Replace,
    OnConflict::Replace,
    OnConflict::Replace,
];

pub(super) async fn run<D: Transport>(caller: Arc<Caller<D>>, mut pacer: Pacer) {
    while pacer.wait().await {
        let key = format!("key-{}", caller.new_token());
        // A cancellation excuses a missing delivery, so half of the keys get none.
        let cancellations = pacer.choose(&[0, 0, 1, 2]);
        let mut requests = Vec::new();
        for number in 0..REQUESTS {
            let call = match number < cancellations {
                true => WorkflowCall::CancelKey { key: key.clone() },
                false => WorkflowCall::PutKey {
                    token: caller.new_token(),
                    key: key.clone(),
                    on_conflict: pacer.choose(&MODES),
                    delay_ms: pacer.choose(&[0, 100, 300]),
                    refusals: pacer.choose(&[0, 1]),
                },
            };
            let start = Duration::from_millis(pacer.choose(&[0, 100, 110, 300, 400, 700, 1_000]));
            let caller = caller.clone();
            requests.push(async move {
                sleep(start).await;
                // The history has the outcome.
                let _ = caller.call(&call).await;
            });
        }
        join_all(requests).await;
        caller.wait_for_key(&key).await;
    }
}
