//! Limits how fast the concurrency of HTTP origins grows, because each additional concurrent
//! attempt may cost a new connection and a TLS handshake.
//!
//! An origin's ramp limit starts at [`INITIAL_LIMIT`] and never falls. Attempts over the limit
//! stay in the origin's wait queue, where they use no capacity of the client or the node. The
//! limit rises if any of these holds:
//!
//! - Each connection has more than [`ATTEMPTS_PER_CONNECTION`] attempts to carry.
//! - The namespace has a token. Tokens run out only during a burst to many origins, so at
//!   other times no attempt waits.
//! - Attempts have waited for [`STALL_TIMEOUT`] without any response. The limit then doubles.

use std::collections::BTreeMap;
use std::time::Duration;

use boomerang_base::rate_limit::{Rate, TokenBucket};
use boomerang_core::NamespaceId;
use boomerang_core::locks::Mutex;
use tokio::time::Instant;

const INITIAL_LIMIT: usize = 2;
/// An attempt therefore waits for at most four responses on a connection.
const ATTEMPTS_PER_CONNECTION: usize = 5;
pub const STALL_TIMEOUT: Duration = Duration::from_secs(1);
pub const TOKENS_MAX: u32 = 1_024;
const TOKEN_RATE: Rate = Rate::new(TOKENS_MAX, Duration::from_millis(10));

pub struct Ramp {
    limit: usize,
    /// Set while the limit holds attempts back.
    stalls_at: Option<Instant>,
}

impl Default for Ramp {
    fn default() -> Self {
        Self { limit: INITIAL_LIMIT, stalls_at: None }
    }
}

impl Ramp {
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Raises the limit towards `demand`, the number of attempts that are in flight or waiting, but
    /// not above `max`. Returns whether it has risen.
    pub fn update(
        &mut self,
        demand: usize,
        max: usize,
        now: Instant,
        mut take_token: impl FnMut() -> bool,
    ) -> bool {
        let previous = self.limit;
        let wanted = demand.min(max);
        let mut justified = demand.div_ceil(ATTEMPTS_PER_CONNECTION);
        if self.stalls_at.take_if(|at| *at <= now).is_some() {
            justified = justified.max(2 * self.limit);
        }
        self.limit = self.limit.max(justified.min(wanted));
        while self.limit < wanted && take_token() {
            self.limit += 1;
        }
        self.stalls_at =
            (self.limit < wanted).then(|| self.stalls_at.unwrap_or(now + STALL_TIMEOUT));
        self.limit > previous
    }

    /// Records that the receiver has responded to an attempt.
    pub fn record_progress(&mut self) {
        self.stalls_at = None;
    }

    /// When [`Self::update`] must be called again.
    pub fn wakes_at(&self) -> Option<Instant> {
        self.stalls_at
    }
}

/// Each token raises one origin's ramp limit by one.
#[derive(Default)]
pub struct RampTokens(Mutex<BTreeMap<NamespaceId, TokenBucket<Instant>>>);

impl RampTokens {
    pub fn take(&self, namespace: NamespaceId, now: Instant) -> bool {
        let mut buckets = self.0.lock();
        let bucket = buckets.entry(namespace).or_insert(TokenBucket { full_at: now });
        bucket.try_take(TOKEN_RATE, now)
    }

    pub fn evict_full(&self, now: Instant) {
        self.0.lock().retain(|_, bucket| bucket.full_at > now);
    }
}
