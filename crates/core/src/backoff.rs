//! Backoff between retries of a failed operation.

use std::time::Duration;

/// Exponential backoff that doubles up to a cap. Each delay is 50% to 100% of its nominal value, so
/// clients that lost the same node do not all reconnect at once.
#[derive(Debug, Clone)]
pub struct JitteredBackoff {
    next: Duration,
    max: Duration,
}

impl JitteredBackoff {
    /// The first delay is at most `initial`, and no delay exceeds `max`.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { next: initial, max }
    }

    /// Returns the delay before the next retry. `random` is a random number from 0 to 1.
    pub fn next(&mut self, random: f64) -> Duration {
        let nominal = self.next.min(self.max);
        self.next = nominal.saturating_mul(2);
        nominal.mul_f64(0.5 + random.clamp(0.0, 1.0) / 2.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_cap_with_jitter() {
        let mut backoff =
            JitteredBackoff::new(Duration::from_millis(10), Duration::from_millis(35));
        let delays = [1.0, 1.0, 1.0, 1.0, 0.0, 0.5].map(|random| backoff.next(random).as_micros());
        assert_eq!(delays, [10_000, 20_000, 35_000, 35_000, 17_500, 26_250]);
    }

    #[test]
    fn delay_does_not_overflow() {
        let mut backoff = JitteredBackoff::new(Duration::from_secs(1), Duration::MAX);
        assert!(
            (0..1_000).all(|_| backoff.next(0.0) > Duration::ZERO),
            "delays must stay positive"
        );
    }
}
