//! Tasks whose receiver tracks fencing tokens. The receiver must apply each occurrence's side
//! effect only once, even if the occurrence is delivered again.

use boomerang_core::Recurrence;
use rand::RngExt;

use super::one_shot::ATTEMPTS;
use super::{WorkloadProcess, repeating};
use crate::history::{Due, Registration};
use crate::payload::Payload;

const DELAY_MS_MAX: u64 = 5_000;
const EVERY_MS: std::ops::Range<u64> = 300..1_500;

pub(super) async fn run(process: &mut WorkloadProcess) {
    while process.tick().await {
        let payload = Payload { fenced: true, ..Payload::plain(process.shared.new_token()) };
        let due = Due::In(process.rng.random_range(0..DELAY_MS_MAX));
        let repeat = process.rng.random_ratio(1, 4).then(|| {
            let count = process.rng.random_range(2..8);
            Recurrence {
                count: Some(count),
                ..Recurrence::every(process.rng.random_range(EVERY_MS))
            }
        });
        let registration = Registration {
            due,
            every_ms: repeat.map(|recurrence| recurrence.interval_ms),
            count: repeat.and_then(|recurrence| recurrence.count),
            ..process.registration(payload, ATTEMPTS)
        };
        let request = repeating(process.request(payload, ATTEMPTS), repeat);
        process.requester.register(registration, request).await;
    }
}
