//! Recurring tasks. Each occurrence must be delivered, or skipped as the task's policy allows.

use std::time::Duration;

use boomerang_core::{Missed, Recurrence};
use rand::RngExt;

use super::one_shot::ATTEMPTS;
use super::{WorkloadProcess, repeating};
use crate::history::{Due, Registration};
use crate::payload::Payload;

const FIRST_DELAY_MS: std::ops::Range<u64> = 0..2_000;
const INTERVAL_MS: std::ops::Range<u64> = 200..3_000;
/// How long a task keeps recurring.
const LIFETIME_MS: std::ops::Range<u64> = 5_000..40_000;

pub(super) async fn run(process: &mut WorkloadProcess) {
    while process.tick().await {
        let payload = Payload::plain(process.shared.new_token());
        let every_ms = process.rng.random_range(INTERVAL_MS);
        let count = (process.rng.random_range(LIFETIME_MS) / every_ms).max(2);
        // Occurrences missed while there is no leader are skipped, merged, or all delivered.
        let missed = match process.rng.random_range(0..3) {
            0 => Missed::Skip,
            1 => Missed::Once,
            _ => Missed::All { max: Missed::MAX_LIMIT },
        };
        let registration = Registration {
            due: Due::In(process.rng.random_range(FIRST_DELAY_MS)),
            every_ms: Some(every_ms),
            missed,
            count: Some(count),
            ..process.registration(payload, ATTEMPTS)
        };
        let recurrence = Recurrence { missed, count: Some(count), ..Recurrence::every(every_ms) };
        let request = repeating(process.request(payload, ATTEMPTS), Some(recurrence));
        let registered = process.requester.register(registration, request).await;
        // Each task causes many deliveries, so limit the load: half of the time, wait for part of
        // the task's lifetime before registering the next one.
        let lifetime = Duration::from_millis(every_ms * count);
        let Some(registered) = registered.filter(|_| process.rng.random_ratio(1, 2)) else {
            continue;
        };
        let delay = lifetime.mul_f64(process.rng.random_range(0.1..0.9));
        if !process.sleep(delay).await {
            return;
        }
        if process.rng.random_ratio(1, 4) {
            process.requester.list().await;
        }
        if process.rng.random_ratio(1, 2) {
            process.requester.get(payload, registered.task_id).await;
        } else {
            process.requester.cancel(payload, registered.task_id).await;
        }
    }
}
