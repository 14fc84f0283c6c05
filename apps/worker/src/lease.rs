//! Tracks a job's lease and the deadlines derived from it. Times are durations since boot. That
//! clock is shared by all processes, cannot be set, and keeps running while the machine is
//! suspended.

use std::time::Duration;

use rustix::time::clock_gettime;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::os;

/// A job is killed a safety margin before its lease expires. The margin is a tenth of the lease, up
/// to this limit. It allows for the time to kill the job, and for a new leader whose clock is
/// ahead.
const MARGIN_MAX: Duration = Duration::from_secs(3);

pub(crate) fn now() -> Duration {
    clock_gettime(os::BOOT_CLOCK).try_into().expect("the time since boot is not negative")
}

pub(crate) async fn sleep_until(at: Duration) {
    while let Some(remaining) = at.checked_sub(now()) {
        // Tokio's timers pause while the machine is suspended, so recheck the clock regularly.
        tokio::time::sleep(remaining.min(Duration::from_millis(500))).await;
    }
}

/// When to stop a job gracefully and when to kill it, unless the lease is extended first.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Deadlines {
    pub stop: Duration,
    pub kill: Duration,
}

/// Why a job is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum StopReason {
    /// The attempt reached the job's `timeout`.
    #[error("the job has timed out")]
    Timeout,
    /// The cluster told the worker to stop the job.
    #[error("the job was cancelled")]
    Cancelled,
    /// The job returns to its queue, and no attempt is counted.
    #[error("the worker is shutting down")]
    Shutdown,
    /// The lease is lost or about to expire, so another worker may get the job.
    #[error("the lease could not be extended in time")]
    LeaseExpired,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Lease {
    /// The `lease_ms` that came with the claim, which may be shorter than the queue's.
    pub length: Duration,
    /// The lease is guaranteed to be valid until this time.
    pub end: Duration,
    /// The time between stopping and killing a job, if the lease lasts long enough.
    grace: Duration,
    /// The time and reason of the earliest requested stop. The time may be in the future, because
    /// the job's timeout is set when the job starts.
    stop: Option<(Duration, StopReason)>,
}

impl Lease {
    /// Creates a lease that counts as expired until it is first extended.
    pub fn new(length: Duration, grace: Duration) -> Self {
        Self { length, end: Duration::ZERO, grace, stop: None }
    }

    /// Extends the lease to `valid_for_ms` after `sent`. `valid_for_ms` comes from a node's
    /// response, and `sent` must be no later than the time that the request was sent.
    pub fn extend(&mut self, sent: Duration, valid_for_ms: u64) {
        // Subtract 0.1%: the most that this clock and the leader's drift apart if NTP slews them in
        // opposite directions.
        self.end = self.end.max(sent + Duration::from_millis(valid_for_ms - valid_for_ms / 1_000));
    }

    pub fn stop_at(&mut self, at: Duration, reason: StopReason) {
        self.stop = self.stop.into_iter().chain([(at, reason)]).min();
    }

    /// Why the job was stopped. Only meaningful once it has stopped.
    pub fn reason(&self) -> StopReason {
        self.stop
            .filter(|(at, _)| *at <= now())
            .map_or(StopReason::LeaseExpired, |(_, reason)| reason)
    }

    pub fn deadlines(&self) -> Deadlines {
        let kill = self.end.saturating_sub(MARGIN_MAX.min(self.length / 10));
        let stop = kill.saturating_sub(self.grace.min(self.length / 10));
        let requested_stop = self.stop.map_or(Duration::MAX, |(at, _)| at);
        Deadlines {
            stop: stop.min(requested_stop),
            kill: kill.min(requested_stop.saturating_add(self.grace)),
        }
    }
}

/// Waits until the time that `deadline` computes from the lease, recomputing it whenever the lease
/// changes.
pub(crate) async fn wait_for_deadline(
    mut lease: watch::Receiver<Lease>,
    deadline: fn(&Lease) -> Duration,
) {
    loop {
        let at = deadline(&lease.borrow_and_update());
        tokio::select! {
            biased;
            Ok(()) = lease.changed() => {}
            () = sleep_until(at) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_period_never_outlasts_lease() {
        let ms = Duration::from_millis;
        let mut lease = Lease::new(ms(30_000), ms(5_000));
        lease.extend(ms(100_000), 30_000);
        assert_eq!(lease.deadlines(), Deadlines { stop: ms(123_970), kill: ms(126_970) });
        lease.stop_at(ms(123_000), StopReason::Timeout);
        assert_eq!(lease.deadlines(), Deadlines { stop: ms(123_000), kill: ms(126_970) });
        lease.stop_at(ms(110_000), StopReason::Cancelled);
        lease.stop_at(ms(112_000), StopReason::Shutdown);
        assert_eq!(lease.deadlines(), Deadlines { stop: ms(110_000), kill: ms(115_000) });
    }
}
