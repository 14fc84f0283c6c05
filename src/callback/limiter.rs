//! Admission control for one origin: a concurrency limit, a wait queue and a circuit breaker.
//! This is a pure state machine; [`crate::origins`] supplies the lock, clock and timers.
//!
//! ```text
//!            FAILURES_MAX consecutive failures                 next attempt after T
//!   [closed] ---------------------------------> [open until T] -------------------> [probing]
//!      ^                                           |    ^                             |   |
//!      |                                           |    +-- probe failed: back off ---+   |
//!      +------ any response from the receiver -----+--------------------------------------+
//! ```
//!
//! - At most `limit` attempts are admitted at a time, including the probe. The rest wait in one
//!   FIFO queue per client. The clients take turns, and one that lacks memory is skipped.
//! - While an attempt has left the queue but has not started yet, new attempts of the same client
//!   and shard must wait, even if there is capacity. This keeps them in order without making shards
//!   wait for each other.
//! - The breaker counts failures to reach the receiver, not error responses. While it is open,
//!   nothing is sent. After a cool-down period, one attempt is sent as a probe. If the probe fails,
//!   all queued attempts fail with the probe's error and the cool-down doubles. An unreachable
//!   origin therefore costs only one connection per cool-down. Because queued attempts fail
//!   instead of waiting indefinitely, their tasks still use up attempts as their retry policies
//!   specify.
//! - Failures of attempts sent before the breaker last closed are ignored, so a long-hanging
//!   attempt does not count against an origin that has recovered. A response always counts,
//!   because it proves that the receiver is up.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::ops::Bound;
use std::time::Duration;

use boomerang_core::{ClientNumber, Failure, GroupId};
use tokio::time::Instant;

use crate::WaitingAttempt;

/// Consecutive failures that open the breaker. High enough to tolerate one or two randomly dropped
/// connections.
pub const FAILURES_MAX: u32 = 5;

pub struct OriginLimiter {
    limit: usize,
    cool_downs: CoolDowns,
    /// Admitted attempts that have not finished.
    in_flight: usize,
    /// The memory of those attempts.
    held_bytes: HashMap<ClientNumber, usize>,
    /// Each client's waiting attempts. Has no empty queues.
    queues: BTreeMap<ClientNumber, VecDeque<WaitingAttempt>>,
    /// The total length of `queues`.
    waiting: usize,
    /// The client that was last admitted from `queues`. The next turn goes to the one after it.
    last_turn: ClientNumber,
    /// An attempt that the limit and the breaker would admit is waiting for memory.
    pub lacks_memory: bool,
    /// Counts the attempts that were admitted from a queue but have not started.
    unstarted: HashMap<(ClientNumber, GroupId), usize>,
    /// Batches of attempts that failed without being sent, each with the error of the probe that
    /// failed them. Drained by [`OriginLimiter::take_failed`].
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

/// Permission to make one attempt. Must be returned through [`OriginLimiter::finish`].
#[derive(Debug, Clone, Copy)]
pub struct Admission {
    /// The memory to charge for the attempt.
    pub bytes: usize,
    client: ClientNumber,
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

/// What an attempt revealed about the health of its origin.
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

impl OriginLimiter {
    pub fn new(limit: usize, cool_downs: CoolDowns) -> Self {
        assert!(limit > 0, "the origin limit must be at least 1");
        Self {
            limit,
            cool_downs,
            in_flight: 0,
            held_bytes: HashMap::new(),
            queues: BTreeMap::new(),
            waiting: 0,
            last_turn: ClientNumber::default(),
            lacks_memory: false,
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

    /// Admits the attempt, or appends it to its client's queue and returns `None`.
    ///
    /// `cost` gets an attempt and the memory that its client holds here. It returns the memory to
    /// charge, or `None` if the attempt must wait.
    pub fn admit_or_queue(
        &mut self,
        attempt: WaitingAttempt,
        now: Instant,
        cost: impl Fn(&WaitingAttempt, usize) -> Option<usize>,
    ) -> Option<Admission> {
        let client = attempt.client;
        if !self.queues.contains_key(&client)
            && !self.unstarted.contains_key(&(client, attempt.group))
            && self.has_capacity(now)
        {
            match cost(&attempt, self.held_by(client)) {
                Some(bytes) => return Some(self.new_admission(client, bytes)),
                None => self.lacks_memory = true,
            }
        }
        self.queues.entry(client).or_default().push_back(attempt);
        self.waiting += 1;
        None
    }

    /// Admits a queued attempt. The caller must pass it to [`Self::start`] or [`Self::finish`].
    pub fn admit_next(
        &mut self,
        now: Instant,
        cost: impl Fn(&WaitingAttempt, usize) -> Option<usize>,
    ) -> Option<(WaitingAttempt, Admission)> {
        self.lacks_memory = false;
        if self.waiting == 0 || !self.has_capacity(now) {
            return None;
        }
        let later = self.queues.range((Bound::Excluded(self.last_turn), Bound::Unbounded));
        let next =
            later.chain(self.queues.range(..=self.last_turn)).find_map(|(&client, queue)| {
                Some((client, cost(queue.front()?, self.held_by(client))?))
            });
        self.lacks_memory = next.is_none();
        let (client, bytes) = next?;
        let queue = self.queues.get_mut(&client)?;
        let attempt = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&client);
        }
        self.waiting -= 1;
        self.last_turn = client;
        *self.unstarted.entry((client, attempt.group)).or_default() += 1;
        let admission = self.new_admission(client, bytes);
        Some((attempt, Admission { unstarted_shard: Some(attempt.group), ..admission }))
    }

    /// Marks the attempt as started, so it no longer blocks new attempts of its client and shard.
    pub fn start(&mut self, admission: &mut Admission) {
        if let Some(group) = admission.unstarted_shard.take() {
            subtract(&mut self.unstarted, (admission.client, group), 1);
        }
    }

    fn held_by(&self, client: ClientNumber) -> usize {
        self.held_bytes.get(&client).copied().unwrap_or(0)
    }

    fn has_capacity(&self, now: Instant) -> bool {
        match self.breaker {
            Breaker::Open { until, .. } if now < until => false,
            Breaker::Probing { .. } => false,
            Breaker::Closed { .. } | Breaker::Open { .. } => self.in_flight < self.limit,
        }
    }

    /// If the breaker is open, this attempt becomes the probe.
    fn new_admission(&mut self, client: ClientNumber, bytes: usize) -> Admission {
        if let Breaker::Open { cool_down, .. } = self.breaker {
            self.breaker = Breaker::Probing { cool_down };
        }
        self.in_flight += 1;
        *self.held_bytes.entry(client).or_default() += bytes;
        Admission { bytes, client, epoch: self.epoch, probe: self.is_open(), unstarted_shard: None }
    }

    /// Records a finished attempt. This may unblock queued attempts or fail them, so call
    /// [`OriginLimiter::take_failed`] and [`OriginLimiter::admit_next`] next.
    pub fn finish(&mut self, mut admission: Admission, signal: HealthSignal, now: Instant) {
        assert!(self.in_flight > 0, "an admission must be finished only once");
        self.in_flight -= 1;
        subtract(&mut self.held_bytes, admission.client, admission.bytes);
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
                if std::mem::take(&mut self.waiting) > 0 {
                    let attempts = std::mem::take(&mut self.queues).into_values().flatten();
                    self.failed_batches.push((attempts.collect(), failure));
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
            Breaker::Open { until, .. } if until > now && self.waiting > 0 => Some(until),
            _ => None,
        }
    }

    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// Removes the queued attempts for which `is_waiting` is false, and all but the first entry of
    /// each task.
    pub fn remove_obsolete(&mut self, is_waiting: impl Fn(&WaitingAttempt) -> bool) {
        let mut seen = HashSet::new();
        self.queues.retain(|_, queue| {
            queue.retain(|it| is_waiting(it) && seen.insert((it.group, it.task)));
            queue.shrink_to_fit();
            !queue.is_empty()
        });
        self.waiting = seen.len();
    }

    pub fn is_open(&self) -> bool {
        !matches!(self.breaker, Breaker::Closed { .. })
    }

    pub fn is_idle(&self) -> bool {
        self.in_flight == 0 && self.waiting == 0 && self.failed_batches.is_empty()
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight
    }
}

/// Subtracts `amount` from the count of `key`, and removes the count if it reaches zero.
fn subtract<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: K, amount: usize) {
    if let Entry::Occupied(mut count) = counts.entry(key) {
        *count.get_mut() -= amount;
        if *count.get() == 0 {
            count.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::FailureClass;

    use super::*;
    use crate::tests::waiting_attempt;

    const COOL_DOWN_MIN: Duration = Duration::from_secs(1);
    const COOL_DOWN_MAX: Duration = Duration::from_secs(30);

    /// Admission with unlimited memory.
    impl OriginLimiter {
        pub fn admit(&mut self, attempt: WaitingAttempt, now: Instant) -> Option<Admission> {
            self.admit_or_queue(attempt, now, |_, _| Some(0))
        }

        pub fn admit_waiting(&mut self, now: Instant) -> Vec<(WaitingAttempt, Admission)> {
            std::iter::from_fn(|| self.admit_next(now, |_, _| Some(0))).collect()
        }
    }

    fn closed_limiter(limit: usize) -> OriginLimiter {
        OriginLimiter::new(limit, CoolDowns { min: COOL_DOWN_MIN, max: COOL_DOWN_MAX })
    }

    fn failed() -> HealthSignal {
        HealthSignal::Failed(Failure::new(FailureClass::Refused, "h:1: refused"))
    }

    fn attempts_in(admitted: &[(WaitingAttempt, Admission)]) -> Vec<WaitingAttempt> {
        admitted.iter().map(|(attempt, _)| *attempt).collect()
    }

    /// Returns a limiter whose breaker has just opened, and the time at which it opened.
    fn open_limiter(limit: usize) -> (OriginLimiter, Instant) {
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
        let client = waiting_attempt(0).client;
        let hanging = Admission { bytes: 0, client, epoch: 0, probe: false, unstarted_shard: None };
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
