//! Until when a job may work. Instants are times since the machine has booted: that clock is the same in all its processes,
//! cannot be set, and goes on while the machine is suspended.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// A tenth of a lease, up to this, is left for the kill itself and for a new leader whose clock is ahead.
const MARGIN_MAX: Duration = Duration::from_secs(3);

pub(crate) fn now() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().expect("the machine has booted in the past")
}

pub(crate) async fn sleep_until(at: Duration) {
    while let Some(left) = at.checked_sub(now()) {
        // Timers stand still while the machine is suspended.
        tokio::time::sleep(left.min(Duration::from_millis(500))).await;
    }
}

/// The instants at which a job is asked to stop and is killed, unless later ones are told before.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Deadlines {
    pub stop: Duration,
    pub kill: Duration,
}

/// Why a job is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Reason {
    #[error("the job has timed out")]
    Timeout,
    #[error("the job was cancelled or has timed out")]
    Cancelled,
    #[error("the worker is shutting down")]
    Shutdown,
    #[error("the lease could not be extended in time")]
    Lapsed,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Lease {
    /// The job's `lease_ms`.
    pub length: Duration,
    /// The end that was promised.
    pub end: Duration,
    grace: Duration,
    /// The earliest stop that was asked for; that of a timeout lies in the future.
    stop: Option<(Duration, Reason)>,
}

impl Lease {
    /// One that has ended until it is extended.
    pub fn new(length: Duration, grace: Duration) -> Self {
        Self { length, end: Duration::ZERO, grace, stop: None }
    }

    /// Takes in the answer to a request that was sent no earlier than `sent`.
    pub fn extend(&mut self, sent: Duration, valid_for_ms: u64) {
        // Two clocks that NTP slews in opposite directions differ by a thousandth.
        self.end = self.end.max(sent + Duration::from_millis(valid_for_ms - valid_for_ms / 1_000));
    }

    pub fn stop_at(&mut self, at: Duration, reason: Reason) {
        self.stop = self.stop.into_iter().chain([(at, reason)]).min();
    }

    /// Why a job that has stopped did so.
    pub fn reason(&self) -> Reason {
        self.stop.filter(|(at, _)| *at <= now()).map_or(Reason::Lapsed, |(_, reason)| reason)
    }

    pub fn deadlines(&self) -> Deadlines {
        let kill = self.end.saturating_sub(MARGIN_MAX.min(self.length / 10));
        let stop = kill.saturating_sub(self.grace.min(self.length / 10));
        let asked = self.stop.map_or(Duration::MAX, |(at, _)| at);
        Deadlines { stop: stop.min(asked), kill: kill.min(asked.saturating_add(self.grace)) }
    }
}

/// Returns at an instant that moves with the lease.
pub(crate) async fn reached(mut lease: watch::Receiver<Lease>, instant: fn(&Lease) -> Duration) {
    loop {
        let at = instant(&lease.borrow_and_update());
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
    fn no_grace_reaches_beyond_the_lease() {
        let ms = Duration::from_millis;
        let mut lease = Lease::new(ms(30_000), ms(5_000));
        lease.extend(ms(100_000), 30_000);
        assert_eq!(lease.deadlines(), Deadlines { stop: ms(123_970), kill: ms(126_970) });
        lease.stop_at(ms(123_000), Reason::Timeout);
        assert_eq!(lease.deadlines(), Deadlines { stop: ms(123_000), kill: ms(126_970) });
        lease.stop_at(ms(110_000), Reason::Cancelled);
        lease.stop_at(ms(112_000), Reason::Shutdown);
        assert_eq!(lease.deadlines(), Deadlines { stop: ms(110_000), kill: ms(115_000) });
    }
}
