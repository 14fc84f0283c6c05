//! Admission control for one destination: a concurrency limit, a wait queue and a circuit breaker.
//! This is a pure state machine; [`crate::destinations`] supplies the lock, clock and timers.
//!
//! ```text
//!            FAILURES_MAX consecutive failures                 next attempt after T
//!   [closed] ---------------------------------> [open until T] -------------------> [probing]
//!      ^                                           |    ^                             |   |
//!      |                                           |    +-- probe failed: back off ---+   |
//!      +------ any response from the receiver -----+--------------------------------------+
//! ```
//!
//! - At most `limit` attempts are admitted at a time, including the probe. The rest wait in FIFO
//!   order.
//! - A destination may hold only as much memory as its client could still acquire, so a receiver
//!   that hangs leaves at least half for the others. One attempt is always allowed.
//! - While an attempt has left the queue but has not started yet, new attempts of the same shard
//!   must wait, even if there is capacity. This keeps each shard's attempts in order without making
//!   shards wait for each other.
//! - The breaker counts failures to reach the receiver, not error responses. While it is open,
//!   nothing is sent. After a cool-down period, one attempt is sent as a probe. If the probe fails,
//!   all queued attempts fail with the probe's error and the cool-down doubles. An unreachable
//!   destination therefore costs only one connection per cool-down. Because queued attempts fail
//!   instead of waiting indefinitely, their tasks still use up attempts as their retry policies
//!   specify.
//! - Failures of attempts sent before the breaker last closed are ignored, so a long-hanging
//!   attempt does not count against a destination that has recovered. A response always counts,
//!   because it proves that the receiver is up.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use boomerang_core::{Failure, GroupId};
use tokio::time::Instant;

use crate::WaitingAttempt;

/// Consecutive failures that open the breaker. High enough to tolerate one or two randomly dropped
/// connections.
pub const FAILURES_MAX: u32 = 5;

pub struct DestinationLimiter {
    limit: usize,
    cool_downs: CoolDowns,
    /// Admitted attempts that have not finished.
    in_flight: usize,
    /// The memory of those attempts.
    held_bytes: usize,
    /// See [`Self::set_memory`].
    available_bytes: usize,
    attempt_bytes_min: usize,
    wait_queue: VecDeque<WaitingAttempt>,
    /// Per shard, attempts that were admitted from the queue but have not started.
    unstarted: HashMap<GroupId, usize>,
    /// Batches of attempts that failed without being sent, each with the error of the probe that
    /// failed them. Drained by [`DestinationLimiter::take_failed`].
    failed_batches: Vec<(Vec<WaitingAttempt>, Failure)>,
    breaker: Breaker,
    /// Incremented each time the breaker closes. Each [`Admission`] records it, so that failures of
    /// attempts admitted in an earlier epoch can be ignored.
    epoch: u64,
}

/// Initial and maximum time that the breaker stays open.
#[derive(Debug, Clone, Copy)]
pub struct CoolDowns {
    pub min: Duration,
    pub max: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Breaker {
    /// `failures` counts consecutive failures since the last response.
    Closed { failures: u32 },
    /// Nothing is admitted before `until`. The first attempt after that is the probe.
    Open { until: Instant, cool_down: Duration },
    /// A probe is in flight, and its result decides the next state.
    Probing { cool_down: Duration },
}

/// Permission to make one attempt. Must be returned through [`DestinationLimiter::finish`].
#[derive(Debug, Clone, Copy)]
pub struct Admission {
    /// The memory to charge for the attempt.
    pub bytes: usize,
    epoch: u64,
    probe: bool,
    /// The attempt's shard, if it was admitted from the queue and has not started.
    unstarted_shard: Option<GroupId>,
}

impl Admission {
    /// Whether the attempt was admitted from the queue and has not started.
    pub fn is_unstarted(self) -> bool {
        self.unstarted_shard.is_some()
    }
}

/// What an attempt revealed about the health of its destination.
#[derive(Debug, Clone, Default)]
pub enum HealthSignal {
    /// The attempt was never sent.
    #[default]
    NotSent,
    /// The receiver responded, with success or an error.
    Responded,
    /// The receiver was unreachable or did not respond.
    Failed(Failure),
}

impl DestinationLimiter {
    pub fn new(limit: usize, cool_downs: CoolDowns) -> Self {
        assert!(limit > 0, "the destination limit must be at least 1");
        Self {
            limit,
            cool_downs,
            in_flight: 0,
            held_bytes: 0,
            available_bytes: usize::MAX,
            attempt_bytes_min: 0,
            wait_queue: VecDeque::new(),
            unstarted: HashMap::new(),
            failed_batches: Vec::new(),
            breaker: Breaker::Closed { failures: 0 },
            epoch: 0,
        }
    }

    /// Sets the in-flight limit, which applies to future admissions only. Lowering the limit cannot
    /// stall the queue, because the queue advances whenever an attempt finishes, and the limit is
    /// never below 1.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit.max(1);
    }

    /// Sets how much memory the next attempt's client could acquire, and the least that an attempt
    /// costs.
    pub fn set_memory(&mut self, available_bytes: usize, attempt_bytes_min: usize) {
        self.available_bytes = available_bytes;
        self.attempt_bytes_min = attempt_bytes_min;
    }

    /// Admits the attempt, or appends it to the wait queue and returns `None`.
    pub fn admit(&mut self, attempt: WaitingAttempt, now: Instant) -> Option<Admission> {
        if self.wait_queue.is_empty()
            && !self.unstarted.contains_key(&attempt.group)
            && let Some(admission) = self.try_admit(&attempt, now)
        {
            return Some(admission);
        }
        self.wait_queue.push_back(attempt);
        None
    }

    /// Admits as many attempts from the head of the queue as possible. The caller must pass each to
    /// [`DestinationLimiter::start`] or [`DestinationLimiter::finish`].
    pub fn admit_waiting(&mut self, now: Instant) -> Vec<(WaitingAttempt, Admission)> {
        let mut admitted = Vec::new();
        while let Some(attempt) = self.wait_queue.front().copied() {
            let Some(admission) = self.try_admit(&attempt, now) else { break };
            self.wait_queue.pop_front();
            *self.unstarted.entry(attempt.group).or_default() += 1;
            admitted
                .push((attempt, Admission { unstarted_shard: Some(attempt.group), ..admission }));
        }
        admitted
    }

    /// Marks the attempt as started, so it no longer blocks new attempts of its shard.
    pub fn start(&mut self, admission: &mut Admission) {
        let Some(group) = admission.unstarted_shard.take() else { return };
        let Entry::Occupied(mut count) = self.unstarted.entry(group) else {
            unreachable!("every unstarted attempt is counted");
        };
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }

    /// The attempt's cost, or `None` if the destination holds too much memory to admit it.
    fn affordable_bytes(&self, attempt: &WaitingAttempt) -> Option<usize> {
        let bytes = self.attempt_bytes_min.max(attempt.bytes as usize);
        (self.in_flight == 0 || self.held_bytes + bytes <= self.available_bytes).then_some(bytes)
    }

    fn try_admit(&mut self, attempt: &WaitingAttempt, now: Instant) -> Option<Admission> {
        if self.in_flight >= self.limit {
            return None;
        }
        let bytes = self.affordable_bytes(attempt)?;
        let probe = match self.breaker {
            Breaker::Closed { .. } => false,
            Breaker::Open { until, cool_down } if now >= until => {
                self.breaker = Breaker::Probing { cool_down };
                true
            }
            Breaker::Open { .. } | Breaker::Probing { .. } => return None,
        };
        self.in_flight += 1;
        self.held_bytes += bytes;
        self.available_bytes = self.available_bytes.saturating_sub(bytes);
        Some(Admission { bytes, epoch: self.epoch, probe, unstarted_shard: None })
    }

    /// Records a finished attempt. This may unblock queued attempts or fail them, so call
    /// [`DestinationLimiter::take_failed`] and [`DestinationLimiter::admit_waiting`] next.
    pub fn finish(&mut self, mut admission: Admission, signal: HealthSignal, now: Instant) {
        assert!(self.in_flight > 0, "an admission must be finished only once");
        self.in_flight -= 1;
        self.held_bytes -= admission.bytes;
        self.start(&mut admission);
        let is_current_epoch = admission.epoch == self.epoch;
        match (signal, self.breaker) {
            (HealthSignal::Responded, Breaker::Closed { .. }) => {
                self.breaker = Breaker::Closed { failures: 0 }
            }
            (HealthSignal::Responded, _) => {
                self.breaker = Breaker::Closed { failures: 0 };
                self.epoch += 1;
            }
            (HealthSignal::Failed(_), Breaker::Closed { failures }) if is_current_epoch => {
                self.breaker = match failures + 1 {
                    FAILURES_MAX.. => self.open_state(now, self.cool_downs.min),
                    failures => Breaker::Closed { failures },
                };
            }
            (HealthSignal::Failed(failure), Breaker::Probing { cool_down })
                if is_current_epoch && admission.probe =>
            {
                self.breaker = self.open_state(now, (cool_down * 2).min(self.cool_downs.max));
                if !self.wait_queue.is_empty() {
                    self.failed_batches
                        .push((std::mem::take(&mut self.wait_queue).into(), failure));
                }
            }
            // The probe was never sent. The cool-down has elapsed, so the next attempt probes.
            (HealthSignal::NotSent, Breaker::Probing { cool_down })
                if is_current_epoch && admission.probe =>
            {
                self.breaker = Breaker::Open { until: now, cool_down };
            }
            (HealthSignal::Failed(_) | HealthSignal::NotSent, _) => {}
        }
    }

    fn open_state(&self, now: Instant, cool_down: Duration) -> Breaker {
        Breaker::Open { until: now + cool_down, cool_down }
    }

    /// Returns the attempts that failed without being sent since the last call.
    pub fn take_failed(&mut self) -> Vec<(Vec<WaitingAttempt>, Failure)> {
        std::mem::take(&mut self.failed_batches)
    }

    /// Returns the end of the cool-down if queued attempts are waiting for it. The caller must set
    /// a timer for that time.
    pub fn wakes_at(&self, now: Instant) -> Option<Instant> {
        match self.breaker {
            Breaker::Open { until, .. } if until > now && !self.wait_queue.is_empty() => {
                Some(until)
            }
            _ => None,
        }
    }

    pub fn waiting(&self) -> usize {
        self.wait_queue.len()
    }

    pub fn next_waiting(&self) -> Option<&WaitingAttempt> {
        self.wait_queue.front()
    }

    /// Whether only a lack of memory keeps the queue from advancing.
    pub fn waits_for_memory(&self) -> bool {
        self.in_flight < self.limit
            && !self.is_open()
            && self.next_waiting().is_some_and(|next| self.affordable_bytes(next).is_none())
    }

    /// Keeps one entry for each queued attempt that `is_waiting`.
    pub fn remove_obsolete(&mut self, is_waiting: impl Fn(&WaitingAttempt) -> bool) {
        let mut seen = HashSet::new();
        self.wait_queue
            .retain(|attempt| is_waiting(attempt) && seen.insert((attempt.group, attempt.task)));
        self.wait_queue.shrink_to_fit();
    }

    pub fn is_open(&self) -> bool {
        !matches!(self.breaker, Breaker::Closed { .. })
    }

    pub fn is_idle(&self) -> bool {
        self.in_flight == 0 && self.wait_queue.is_empty() && self.failed_batches.is_empty()
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::FailureClass;

    use super::*;
    use crate::tests::waiting_attempt;

    const COOL_DOWN_MIN: Duration = Duration::from_secs(1);
    const COOL_DOWN_MAX: Duration = Duration::from_secs(30);

    fn closed_limiter(limit: usize) -> DestinationLimiter {
        DestinationLimiter::new(limit, CoolDowns { min: COOL_DOWN_MIN, max: COOL_DOWN_MAX })
    }

    fn failed() -> HealthSignal {
        HealthSignal::Failed(Failure::new(FailureClass::Refused, "h:1: refused"))
    }

    fn attempts_in(admitted: &[(WaitingAttempt, Admission)]) -> Vec<WaitingAttempt> {
        admitted.iter().map(|(attempt, _)| *attempt).collect()
    }

    /// Returns a limiter whose breaker has just opened, and the time at which it opened.
    fn open_limiter(limit: usize) -> (DestinationLimiter, Instant) {
        let mut limiter = closed_limiter(limit);
        let now = Instant::now();
        for n in 0..u64::from(FAILURES_MAX) {
            let admission = limiter.admit(waiting_attempt(n), now).unwrap();
            limiter.finish(admission, failed(), now);
        }
        assert!(limiter.is_open());
        (limiter, now)
    }

    #[test]
    fn attempts_over_limit_wait_in_fifo_order() {
        let mut limiter = closed_limiter(2);
        let now = Instant::now();
        let first = limiter.admit(waiting_attempt(0), now).unwrap();
        let second = limiter.admit(waiting_attempt(1), now).unwrap();
        assert!((2..6).all(|n| limiter.admit(waiting_attempt(n), now).is_none()));
        assert!(limiter.admit_waiting(now).is_empty());
        limiter.finish(first, HealthSignal::Responded, now);
        // There is capacity, but earlier attempts are queued for it.
        assert!(limiter.admit(waiting_attempt(6), now).is_none());
        limiter.finish(second, HealthSignal::NotSent, now);
        assert_eq!(
            attempts_in(&limiter.admit_waiting(now)),
            [waiting_attempt(2), waiting_attempt(3)]
        );
        assert_eq!((limiter.waiting(), limiter.in_flight(), limiter.wakes_at(now)), (3, 2, None));
    }

    #[test]
    fn unstarted_attempt_blocks_new_attempts_of_its_shard() {
        let mut limiter = closed_limiter(1);
        let now = Instant::now();
        let first = limiter.admit(waiting_attempt(0), now).unwrap();
        assert!((1..4).all(|n| limiter.admit(waiting_attempt(n), now).is_none()));
        limiter.set_limit(100);
        limiter.finish(first, HealthSignal::Responded, now);
        let mut admitted = limiter.admit_waiting(now);
        assert_eq!(
            attempts_in(&admitted),
            [waiting_attempt(1), waiting_attempt(2), waiting_attempt(3)]
        );
        limiter.start(&mut admitted[0].1);
        limiter.start(&mut admitted[1].1);
        let other_shard = WaitingAttempt { group: GroupId(2), ..waiting_attempt(9) };
        assert!(limiter.admit(other_shard, now).is_some(), "other shards should not be blocked");
        assert!(
            limiter.admit(waiting_attempt(4), now).is_none(),
            "the attempt should queue until the earlier attempts of its shard have started"
        );
        // Finish the last one without starting it, as if its task had been deleted.
        limiter.finish(admitted[2].1, HealthSignal::NotSent, now);
        assert!(limiter.admit(waiting_attempt(5), now).is_none());
        let mut admitted = limiter.admit_waiting(now);
        assert_eq!(attempts_in(&admitted), [waiting_attempt(4), waiting_attempt(5)]);
        admitted.iter_mut().for_each(|(_, admission)| limiter.start(admission));
        assert!(limiter.admit(waiting_attempt(6), now).is_some());
    }

    #[test]
    fn response_between_failures_keeps_breaker_closed() {
        let mut limiter = closed_limiter(1);
        let now = Instant::now();
        for n in 0..10 * u64::from(FAILURES_MAX) {
            let admission = limiter.admit(waiting_attempt(n), now).unwrap();
            let signal =
                if n % u64::from(FAILURES_MAX) == 0 { HealthSignal::Responded } else { failed() };
            limiter.finish(admission, signal, now);
        }
        assert!(!limiter.is_open());
    }

    #[test]
    fn failed_probe_fails_queue_and_doubles_cool_down() {
        let (mut limiter, mut now) = open_limiter(100);
        let mut cool_down = COOL_DOWN_MIN;
        for round in 0..10 {
            assert!((0..3).all(|n| limiter.admit(waiting_attempt(n), now).is_none()));
            assert_eq!(limiter.wakes_at(now), Some(now + cool_down), "round {round}");
            assert!(limiter.admit_waiting(now + cool_down - Duration::from_millis(1)).is_empty());
            now += cool_down;
            let probes = limiter.admit_waiting(now);
            assert_eq!(attempts_in(&probes), [waiting_attempt(0)]);
            assert!(
                limiter.admit(waiting_attempt(3), now).is_none(),
                "no attempt should be admitted while the probe is in flight"
            );
            limiter.finish(probes[0].1, failed(), now);
            let batches = limiter.take_failed();
            assert_eq!(batches.len(), 1);
            assert_eq!(batches[0].0, [waiting_attempt(1), waiting_attempt(2), waiting_attempt(3)]);
            assert_eq!((limiter.waiting(), limiter.wakes_at(now)), (0, None));
            cool_down = (cool_down * 2).min(COOL_DOWN_MAX);
        }
        assert_eq!(cool_down, COOL_DOWN_MAX);
        // With an empty queue, the next attempt is the probe. Its response closes the breaker and
        // resets the cool-down.
        now += cool_down;
        let probe = limiter.admit(waiting_attempt(7), now).unwrap();
        assert!(limiter.admit(waiting_attempt(8), now).is_none());
        limiter.finish(probe, HealthSignal::Responded, now);
        assert!(!limiter.is_open());
        assert_eq!(attempts_in(&limiter.admit_waiting(now)), [waiting_attempt(8)]);
    }

    #[test]
    fn unsent_probe_is_replaced_by_next_attempt() {
        let (mut limiter, now) = open_limiter(1);
        assert!((0..3).all(|n| limiter.admit(waiting_attempt(n), now).is_none()));
        let now = now + COOL_DOWN_MIN;
        let (_, probe) = limiter.admit_waiting(now)[0];
        limiter.finish(probe, HealthSignal::NotSent, now);
        assert!(limiter.is_open());
        let next = limiter.admit_waiting(now);
        assert_eq!(attempts_in(&next), [waiting_attempt(1)]);
        limiter.finish(next[0].1, HealthSignal::Responded, now);
        assert_eq!(attempts_in(&limiter.admit_waiting(now)), [waiting_attempt(2)]);
    }

    #[test]
    fn probe_waits_for_capacity_and_late_response_closes_breaker() {
        let mut limiter = closed_limiter(6);
        let now = Instant::now();
        let admissions: Vec<Admission> =
            (0..6).map(|n| limiter.admit(waiting_attempt(n), now).unwrap()).collect();
        for admission in &admissions[..5] {
            limiter.finish(*admission, failed(), now);
        }
        assert!(limiter.is_open() && limiter.admit(waiting_attempt(6), now).is_none());
        // The sixth attempt was sent before the breaker opened.
        limiter.finish(admissions[5], HealthSignal::Responded, now);
        assert!(!limiter.is_open());
        assert_eq!(attempts_in(&limiter.admit_waiting(now)), [waiting_attempt(6)]);

        let mut limiter = closed_limiter(5);
        let now = Instant::now();
        let hanging_admissions: Vec<Admission> =
            (0..5).map(|n| limiter.admit(waiting_attempt(n), now).unwrap()).collect();
        for admission in hanging_admissions {
            limiter.finish(admission, failed(), now);
        }
        let now = now + COOL_DOWN_MIN;
        limiter.in_flight = 5;
        assert!(
            limiter.admit(waiting_attempt(9), now).is_none(),
            "the probe should wait for capacity"
        );
        assert_eq!(
            limiter.wakes_at(now),
            None,
            "no timer should be set, because a finishing attempt advances the queue"
        );
        let hanging = Admission { bytes: 0, epoch: 0, probe: false, unstarted_shard: None };
        limiter.finish(hanging, failed(), now);
        assert_eq!(attempts_in(&limiter.admit_waiting(now)), [waiting_attempt(9)]);
    }

    #[test]
    fn stale_failures_do_not_reopen_breaker() {
        let mut limiter = closed_limiter(100);
        let now = Instant::now();
        let admissions: Vec<Admission> =
            (0..50).map(|n| limiter.admit(waiting_attempt(n), now).unwrap()).collect();
        for admission in &admissions[..20] {
            limiter.finish(*admission, failed(), now);
        }
        let now = now + COOL_DOWN_MIN;
        let probe = limiter.admit(waiting_attempt(100), now).unwrap();
        limiter.finish(admissions[20], failed(), now);
        assert!(limiter.is_open(), "a failure of an earlier attempt should leave the breaker open");
        limiter.finish(probe, HealthSignal::Responded, now);
        for admission in &admissions[21..] {
            limiter.finish(*admission, failed(), now);
        }
        assert!(!limiter.is_open());
        let new_admissions: Vec<Admission> =
            (0..5).map(|n| limiter.admit(waiting_attempt(n), now).unwrap()).collect();
        for admission in new_admissions {
            limiter.finish(admission, failed(), now);
        }
        assert!(limiter.is_open());
    }
}
