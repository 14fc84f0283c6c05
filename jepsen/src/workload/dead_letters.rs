//! Tasks whose receiver rejects some or all attempts. A task that exhausts its attempts becomes a
//! dead letter. Half of the tasks also name a receiver that is sent a copy of their dead letter.

use boomerang_wire::convert::dead_letter_to;
use rand::RngExt;

use super::WorkloadProcess;
use crate::history::{Due, Registration};
use crate::payload::Payload;

const DELAY_MS_MAX: u64 = 4_000;
const ATTEMPTS: u32 = 4;

pub(super) async fn run(process: &mut WorkloadProcess) {
    while process.tick().await {
        let rejections = match process.rng.random_range(0..4) {
            0 => 1,
            1 => ATTEMPTS - 1,
            _ => u32::MAX,
        };
        let payload = Payload { rejections, ..Payload::plain(process.shared.new_token()) };
        let due = Due::In(process.rng.random_range(0..DELAY_MS_MAX));
        let registration = Registration { due, ..process.registration(payload, ATTEMPTS) };
        let mut request = process.request(payload, ATTEMPTS);
        request.dlq = process
            .rng
            .random_ratio(1, 2)
            .then(|| dead_letter_to(&process.shared.receivers.dead_letter_url()));
        process.requester.register(registration, request).await;
    }
}
