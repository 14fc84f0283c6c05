//! Repeats a registration with the same idempotency key until it succeeds, then up to twice more.
//! All repetitions must return the same task.

use rand::RngExt;

use super::WorkloadProcess;
use super::one_shot::ATTEMPTS;
use crate::history::{Due, Registration};
use crate::payload::Payload;

const DELAY_MS: std::ops::Range<u64> = 500..6_000;
/// Maximum number of requests per key, whether or not any succeeded.
const TRIES_MAX: u32 = 8;

pub(super) async fn run(process: &mut WorkloadProcess) {
    while process.tick().await {
        let payload = Payload::plain(process.shared.new_token());
        let delay_ms = process.rng.random_range(DELAY_MS);
        let registration = Registration {
            due: Due::In(delay_ms),
            key: Some(format!("key-{}", payload.token)),
            ..process.registration(payload, ATTEMPTS)
        };
        let request = process.request(payload, ATTEMPTS);
        let mut repeats_left = process.rng.random_range(0..3);
        for _ in 0..TRIES_MAX {
            if process.requester.register(registration.clone(), request.clone()).await.is_some() {
                if repeats_left == 0 {
                    break;
                }
                repeats_left -= 1;
            }
            let pause = process.pause.mul_f64(process.rng.random_range(0.0..0.5));
            if !process.sleep(pause).await {
                return;
            }
        }
    }
}
