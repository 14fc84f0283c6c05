//! Sliding one-second counter with 50 ms resolution. It never undercounts.
//!
//! A rate quota must hold in every one-second interval, yet a single batch may use the whole quota.
//! A token bucket cannot do both. If it held a whole quota, it would admit twice the quota in the
//! first second: the initial burst plus the refill.

use tokio::time::{Duration, Instant};

const BUCKET_WIDTH: Duration = Duration::from_millis(50);
/// Number of buckets: enough for one full second, plus the current partial bucket.
const BUCKETS: usize = 21;

#[derive(Debug, Clone)]
pub(super) struct SlidingWindow {
    /// Ring buffer of counts, indexed by bucket number modulo `BUCKETS`.
    buckets: [u64; BUCKETS],
    start: Instant,
    current_bucket: u64,
    /// See [`Self::borrow_excess`].
    borrowed_until: Instant,
}

impl SlidingWindow {
    pub fn starting_at(start: Instant) -> Self {
        Self { buckets: [0; BUCKETS], start, current_bucket: 0, borrowed_until: start }
    }

    fn bucket_at(&self, at: Instant) -> u64 {
        let buckets =
            at.saturating_duration_since(self.start).as_millis() / BUCKET_WIDTH.as_millis();
        u64::try_from(buckets).expect("the bucket number fits in u64")
    }

    fn index(bucket: u64) -> usize {
        usize::try_from(bucket % BUCKETS as u64).expect("the index is less than BUCKETS")
    }

    /// Advances to the bucket that contains `at`, and clears the buckets older than one second.
    fn advance(&mut self, at: Instant) {
        let current = self.bucket_at(at).max(self.current_bucket);
        for bucket in self.current_bucket + 1..=current.min(self.current_bucket + BUCKETS as u64) {
            self.buckets[Self::index(bucket)] = 0;
        }
        self.current_bucket = current;
    }

    /// Returns how many more events fit without exceeding `limit` in any one second, and the time
    /// until more capacity is available.
    pub fn available(&mut self, at: Instant, limit: u64) -> (u64, Duration) {
        self.advance(at);
        if at < self.borrowed_until {
            return (0, self.borrowed_until - at);
        }
        let available = limit.saturating_sub(self.buckets.iter().sum());
        let oldest = (self.current_bucket + 1..)
            .take(BUCKETS)
            .find(|bucket| self.buckets[Self::index(*bucket)] > 0);
        // Capacity returns when the oldest non-empty bucket is reused. With a limit of zero all
        // buckets are empty, so wait a full window.
        let retry_bucket = oldest.unwrap_or(self.current_bucket + BUCKETS as u64);
        let retry_at = self.start + BUCKET_WIDTH * u32::try_from(retry_bucket).unwrap_or(u32::MAX);
        (available, retry_at.saturating_duration_since(at).max(Duration::from_millis(1)))
    }

    /// If a batch of `count` events exceeds `limit`, admits nothing more for `count / limit`
    /// seconds.
    pub fn borrow_excess(&mut self, at: Instant, count: u64, limit: u64) {
        if count > limit {
            self.borrowed_until = at + Duration::from_millis(1_000 * count / limit.max(1));
        }
    }

    pub fn add(&mut self, at: Instant, count: u64) {
        self.advance(at);
        self.buckets[Self::index(self.current_bucket)] += count;
    }
}

#[cfg(test)]
mod tests {
    use boomerang_testkit::seed;
    use rand::RngExt;

    use super::*;

    #[test]
    fn limit_holds_in_every_second_and_is_nearly_reached() {
        let mut rng = seed::one().rng();
        let start = Instant::now();
        let limit = 100;
        let mut window = SlidingWindow::starting_at(start);
        let mut admissions: Vec<(u64, u64)> = Vec::new();
        let mut at_ms = 0;
        while at_ms < 20_000 {
            let at = start + Duration::from_millis(at_ms);
            let (available, retry_after) = window.available(at, limit);
            let count = available.min(rng.random_range(1..40));
            window.add(at, count);
            admissions.push((at_ms, count));
            at_ms += match available {
                0 => u64::try_from(retry_after.as_millis()).unwrap(),
                _ => rng.random_range(1..20),
            };
        }
        for (from, _) in &admissions {
            let in_this_second =
                admissions.iter().filter(|(at, _)| (*from..from + 1_000).contains(at));
            assert!(
                in_this_second.map(|(_, count)| count).sum::<u64>() <= limit,
                "the limit should hold in the second starting at {from} ms"
            );
        }
        let total: u64 = admissions.iter().map(|(_, count)| count).sum();
        assert!(
            total >= 20 * limit * 9 / 10,
            "at least 90% of the limit should be used, got {total} in 20 seconds"
        );
    }

    #[test]
    fn full_window_returns_retry_delay() {
        let start = Instant::now();
        let mut window = SlidingWindow::starting_at(start);
        window.add(start + Duration::from_millis(70), 5);
        let at = start + Duration::from_millis(400);
        let (available, retry_after) = window.available(at, 5);
        assert_eq!((available, retry_after), (0, Duration::from_millis(700)));
        assert_eq!(window.available(at + retry_after, 5).0, 5);
        assert_eq!(window.available(at, 0).0, 0, "a limit of zero should admit nothing");
    }
}
