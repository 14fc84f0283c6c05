//! Tests of limits, wait queues and circuit breakers: a randomized simulation of
//! [`OriginLimiter`] on a virtual clock, and tests of the whole crate with real receivers.
//!
//! Several tests use a budget that allows 64 attempts. A sixteenth is reserved for administrators
//! and an eighth for small holders, so one namespace gets 52. One client gets seven eighths of
//! that, which is 45.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use boomerang_testkit::seed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, timeout};

use super::*;
use crate::limiter::{Admission, CoolDowns, HealthSignal, OriginLimiter};

const MS: Duration = Duration::from_millis(1);

fn failed(class: FailureClass) -> Result<(), Failure> {
    Err(Failure::new(class, "somewhere: it failed"))
}

/// Drives a limiter against an origin that randomly fails and recovers, and tracks the expected
/// state.
struct Simulation {
    rng: StdRng,
    limiter: OriginLimiter,
    limit: usize,
    now: Instant,
    /// Attempts in flight, keyed by completion time.
    in_flight: BTreeMap<(Instant, u64), Admission>,
    /// The expected contents of the wait queue.
    wait_queue: VecDeque<WaitingAttempt>,
    /// Attempts admitted from the queue that have not started, in order.
    unstarted: VecDeque<Admission>,
    /// IDs of the tasks whose attempt the limiter has admitted or failed.
    notified: HashSet<u128>,
    /// When the limiter has asked to be polled next.
    timer: Option<Instant>,
    origin_is_up: bool,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Arrival,
    Start,
    Completion,
    Timer,
}

impl Simulation {
    fn record_notified(&mut self, waiting: WaitingAttempt) {
        assert!(
            self.notified.insert(u128::from_be_bytes(*waiting.task.as_bytes())),
            "an attempt should be reported only once: {waiting:?}"
        );
    }

    fn dispatch(&mut self, admission: Admission) {
        let duration_ms =
            if self.rng.random_ratio(1, 20) { 3_000 } else { self.rng.random_range(0..100) };
        let number = self.rng.random();
        self.in_flight.insert((self.now + duration_ms * MS, number), admission);
        assert!(
            self.in_flight.len() + self.unstarted.len() <= self.limit,
            "the in-flight limit should not be exceeded"
        );
    }

    fn arrive(&mut self, number: u64) {
        let waiting = waiting_attempt(number);
        match self.limiter.admit(waiting, self.now) {
            Some(admission) => {
                assert!(
                    self.wait_queue.is_empty() && self.unstarted.is_empty(),
                    "a new attempt should not overtake an earlier one"
                );
                self.record_notified(waiting);
                self.dispatch(admission);
            }
            None => self.wait_queue.push_back(waiting),
        }
        self.set_timer();
    }

    fn set_timer(&mut self) {
        let at = self.limiter.wakes_at(self.now);
        self.timer = self.timer.into_iter().chain(at).min();
    }

    fn complete(&mut self) {
        let (_, admission) = self.in_flight.pop_first().unwrap();
        let signal = match self.rng.random_range(0..10) {
            0 => HealthSignal::NotSent,
            _ if self.origin_is_up => HealthSignal::Responded,
            _ => HealthSignal::Failed(Failure::new(FailureClass::Refused, "")),
        };
        self.limiter.finish(admission, signal, self.now);
    }

    /// Mirrors what `Origin` does after each change to its limiter.
    fn drain_queue(&mut self) {
        for (attempts, _) in self.limiter.take_failed() {
            for waiting in attempts {
                assert_eq!(self.wait_queue.pop_front(), Some(waiting));
                self.record_notified(waiting);
            }
        }
        let was_open = self.limiter.is_open();
        let admitted = self.limiter.admit_waiting(self.now);
        assert!(!was_open || admitted.len() <= 1, "an open breaker should admit at most one probe");
        for (waiting, admission) in admitted {
            assert_eq!(
                self.wait_queue.pop_front(),
                Some(waiting),
                "attempts should be admitted in arrival order"
            );
            self.record_notified(waiting);
            self.unstarted.push_back(admission);
        }
        self.set_timer();
    }

    /// Starts the next admitted attempt, or occasionally abandons it as if its task had been
    /// deleted.
    fn start_next(&mut self) {
        let mut admission = self.unstarted.pop_front().unwrap();
        if self.rng.random_ratio(1, 10) {
            return self.limiter.finish(admission, HealthSignal::NotSent, self.now);
        }
        self.limiter.start(&mut admission);
        self.dispatch(admission);
    }
}

#[test]
fn random_events_never_lose_reorder_or_duplicate_attempts() {
    for seed in seed::rounds(1_000) {
        let mut rng = seed.rng();
        let limit = rng.random_range(1..20);
        let cool_downs = CoolDowns { min: 50 * MS, max: 400 * MS };
        let limiter = OriginLimiter::new(limit, cool_downs);
        let now = Instant::now();
        let in_flight = BTreeMap::new();
        let wait_queue = VecDeque::new();
        let notified = HashSet::new();
        let unstarted = VecDeque::new();
        let mut sim = Simulation {
            rng,
            limiter,
            limit,
            now,
            in_flight,
            wait_queue,
            unstarted,
            notified,
            timer: None,
            origin_is_up: true,
        };
        let attempt_count = 400;
        let mut arrivals: VecDeque<(Instant, u64)> = VecDeque::new();
        let mut at = now;
        for number in 0..attempt_count {
            // Attempts arrive in bursts.
            at += if sim.rng.random_ratio(1, 30) {
                sim.rng.random_range(0..2_000) * MS
            } else {
                Duration::ZERO
            };
            arrivals.push_back((at, number));
        }
        loop {
            let arrival = arrivals.front().map(|next| (next.0, Event::Arrival));
            let completion = sim.in_flight.keys().next().map(|next| (next.0, Event::Completion));
            let start = sim.unstarted.front().map(|_| (sim.now, Event::Start));
            let timer = sim.timer.map(|at| (at, Event::Timer));
            // Simultaneous events run in random order.
            let mut next: Vec<_> =
                [arrival, start, completion, timer].into_iter().flatten().collect();
            let Some(now) = next.iter().map(|next| next.0).min() else { break };
            next.retain(|next| next.0 == now);
            sim.now = now.max(sim.now);
            if sim.rng.random_ratio(1, 40) {
                sim.origin_is_up = !sim.origin_is_up;
            }
            match next[sim.rng.random_range(0..next.len())].1 {
                Event::Arrival => sim.arrive(arrivals.pop_front().unwrap().1),
                Event::Start => {
                    sim.start_next();
                    sim.drain_queue();
                }
                Event::Completion => {
                    sim.complete();
                    sim.drain_queue();
                }
                Event::Timer => {
                    sim.timer = None;
                    sim.drain_queue();
                }
            }
            assert_eq!(
                (sim.limiter.waiting(), sim.limiter.in_flight()),
                (sim.wait_queue.len(), sim.unstarted.len() + sim.in_flight.len())
            );
        }
        assert!(
            sim.wait_queue.is_empty() && sim.unstarted.is_empty(),
            "the wait queue should have drained: {:?}",
            sim.wait_queue
        );
        assert_eq!(sim.notified.len() as u64, attempt_count);
        assert!(sim.limiter.is_idle());
    }
}

/// Drops some permits immediately, as if their tasks had been deleted, and forwards the rest.
struct DroppingListener {
    sender: mpsc::UnboundedSender<(WaitingAttempt, Option<Permit>)>,
}

impl AdmissionListener for DroppingListener {
    fn on_admitted(&self, admitted: Vec<(WaitingAttempt, Permit)>) {
        for (waiting, permit) in admitted {
            let kept_permit = (waiting.task.as_bytes()[15] % 3 > 0).then_some(permit);
            let _ = self.sender.send((waiting, kept_permit));
        }
    }

    fn on_origin_down(&self, attempts: Vec<WaitingAttempt>, failure: &Failure, _: &OriginName) {
        assert_eq!(failure.class, FailureClass::CircuitOpen);
        for waiting in attempts {
            let _ = self.sender.send((waiting, None));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_admission_loses_no_attempts() {
    const LIMIT: usize = 4;
    const WORKERS: u64 = 4;
    const ATTEMPTS: u64 = 3_000;
    let settings = CallbackSettings {
        in_flight_max: LIMIT,
        cool_down_min: MS,
        cool_down_max: 4 * MS,
        ..settings()
    };
    let callbacks = loopback_callbacks(settings);
    let (sender, mut receiver) = mpsc::unbounded_channel();
    callbacks.set_listener(Arc::new(DroppingListener { sender: sender.clone() }));
    let target = callback("tcp://h:1");
    let origin_is_up = Arc::new(AtomicBool::new(true));
    let in_flight = Arc::new(AtomicUsize::new(0));
    let seed = seed::one();
    let mut parent_rng = seed.rng();
    let mut spawn_attempt = move |target: Callback, mut permit: Permit| {
        let origin_is_up = origin_is_up.clone();
        let in_flight = in_flight.clone();
        let mut rng = parent_rng.fork();
        tokio::spawn(async move {
            assert!(
                in_flight.fetch_add(1, Ordering::SeqCst) < LIMIT,
                "the in-flight limit should not be exceeded"
            );
            if rng.random() {
                permit.start();
            }
            for _ in 0..rng.random_range(0..5) {
                tokio::task::yield_now().await;
            }
            if rng.random_ratio(1, 30) {
                origin_is_up.fetch_xor(true, Ordering::Relaxed);
            }
            if rng.random_ratio(9, 10) {
                let result = if origin_is_up.load(Ordering::Relaxed) {
                    Ok(())
                } else {
                    failed(FailureClass::Timeout)
                };
                permit.record_result(&target, &result, false);
            }
            in_flight.fetch_sub(1, Ordering::SeqCst);
        })
    };
    for worker in 0..WORKERS {
        let callbacks = callbacks.clone();
        let target = target.clone();
        let sender = sender.clone();
        tokio::spawn(async move {
            for number in 0..ATTEMPTS {
                let waiting = waiting_attempt(worker * ATTEMPTS + number);
                if let Some(permit) = callbacks.admit(&target, waiting) {
                    let _ = sender.send((waiting, Some(permit)));
                }
                tokio::task::yield_now().await;
            }
        });
    }
    let mut notified = HashSet::new();
    while notified.len() < (WORKERS * ATTEMPTS) as usize {
        let received = timeout(TIMEOUT, receiver.recv()).await;
        let (waiting, permit) =
            received.unwrap_or_else(|_| panic!("stuck: {:?}", callbacks.counts())).unwrap();
        assert!(
            notified.insert(*waiting.task.as_bytes()),
            "an attempt should be reported only once: {waiting:?}"
        );
        if let Some(permit) = permit {
            spawn_attempt(target.clone(), permit);
        }
    }
    assert_eq!(callbacks.counts().waiting, 0);
    assert!(receiver.try_recv().is_err());
}

#[tokio::test]
async fn starting_permit_admits_attempt_queued_behind_it() {
    let callbacks = loopback_callbacks(CallbackSettings { in_flight_max: 2, ..settings() });
    let mut notifications = listen(&callbacks);
    let target = callback("grpc://h:1");
    let [first, second] =
        [0, 1].map(|number| callbacks.admit(&target, waiting_attempt(number)).unwrap());
    assert!(callbacks.admit(&target, waiting_attempt(2)).is_none());
    drop(first);
    let (admitted, mut permit) = expect_one_admitted(&mut notifications).await;
    assert_eq!(admitted, waiting_attempt(2));
    drop(second);
    assert!(
        callbacks.admit(&target, waiting_attempt(3)).is_none(),
        "a new attempt should wait until the one admitted before it has started"
    );
    assert!(notifications.try_recv().is_err());
    // The permit is not dropped, so the next admission can only be caused by `start`.
    permit.start();
    assert_eq!(expect_one_admitted(&mut notifications).await.0, waiting_attempt(3));
}

#[tokio::test]
async fn dropping_permits_in_listener_does_not_recurse() {
    struct DropAllListener(mpsc::UnboundedSender<usize>);
    impl AdmissionListener for DropAllListener {
        fn on_admitted(&self, admitted: Vec<(WaitingAttempt, Permit)>) {
            let _ = self.0.send(admitted.len());
        }
        fn on_origin_down(&self, _: Vec<WaitingAttempt>, _: &Failure, _: &OriginName) {}
    }
    let callbacks = loopback_callbacks(CallbackSettings { in_flight_max: 1, ..settings() });
    let (sender, mut batch_sizes) = mpsc::unbounded_channel();
    callbacks.set_listener(Arc::new(DropAllListener(sender)));
    let target = callback("tcp://h:1");
    let first = callbacks.admit(&target, waiting_attempt(0)).unwrap();
    for number in 1..=100_000 {
        assert!(callbacks.admit(&target, waiting_attempt(number)).is_none());
    }
    assert_eq!(
        callbacks.counts(),
        CallbackCounts { waiting: 100_000, breakers_open: 0, origins: 1 }
    );
    drop(first);
    let mut admitted_count = 0;
    while let Ok(count) = batch_sizes.try_recv() {
        admitted_count += count;
    }
    assert_eq!((admitted_count, callbacks.counts().waiting), (100_000, 0));
}

#[tokio::test]
async fn down_origin_is_probed_once_per_cool_down_and_recovers() {
    let settings =
        CallbackSettings { cool_down_min: 200 * MS, cool_down_max: 400 * MS, ..settings() };
    let callbacks = loopback_callbacks(settings);
    let mut notifications = listen(&callbacks);
    let address = dead_address();
    let target = callback(&format!("tcp://{address}"));
    for _ in 0..5 {
        assert_failed(deliver_once(&callbacks, &target).await, FailureClass::Refused, &[]);
    }
    assert!((0..3).all(|number| callbacks.admit(&target, waiting_attempt(number)).is_none()));
    assert_eq!(callbacks.counts().breakers_open, 1);

    let (probe, permit) = expect_one_admitted(&mut notifications).await;
    assert_eq!(probe, waiting_attempt(0));
    assert!(callbacks.admit(&target, waiting_attempt(3)).is_none());
    assert!(matches!(
        callbacks.deliver(permit, delivery(target.clone(), 0)).await,
        Outcome::Failed(_)
    ));
    let Notification::OriginDown(attempts, failure) = notifications.recv().await.unwrap() else {
        panic!("expected an origin-down notification")
    };
    assert_eq!(attempts, [waiting_attempt(1), waiting_attempt(2), waiting_attempt(3)]);
    assert_eq!(failure.class, FailureClass::CircuitOpen);
    assert!(
        failure.text.starts_with(&format!("not sent: {address} is down: cannot connect: ")),
        "{failure}"
    );

    let listener = TcpListener::bind(address).await.unwrap();
    assert!((4..7).all(|number| callbacks.admit(&target, waiting_attempt(number)).is_none()));
    let (probe, permit) = expect_one_admitted(&mut notifications).await;
    assert_eq!(probe, waiting_attempt(4));
    // The receiver accepts the connection but closes it without responding.
    tokio::spawn(async move { listener.accept().await.map(drop) });
    let result = callbacks.deliver(permit, delivery(target.clone(), 4)).await;
    assert!(matches!(result, Outcome::Failed(failure) if failure.class == FailureClass::Broken));
    let Notification::OriginDown(attempts, _) = notifications.recv().await.unwrap() else {
        panic!("expected an origin-down notification")
    };
    assert_eq!(attempts, [waiting_attempt(5), waiting_attempt(6)]);

    // An error response also closes the breaker.
    assert!((7..10).all(|number| callbacks.admit(&target, waiting_attempt(number)).is_none()));
    let (_, mut permit) = expect_one_admitted(&mut notifications).await;
    permit.record_result(&target, &failed(FailureClass::BadStatus), false);
    drop(permit);
    let Notification::Admitted(admitted) = notifications.recv().await.unwrap() else {
        panic!("expected an admission")
    };
    let attempts: Vec<WaitingAttempt> = admitted.iter().map(|(attempt, _)| *attempt).collect();
    assert_eq!(attempts, [waiting_attempt(8), waiting_attempt(9)]);
    assert_eq!(callbacks.counts().breakers_open, 0);
}

async fn expect_one_admitted(
    notifications: &mut mpsc::UnboundedReceiver<Notification>,
) -> (WaitingAttempt, Permit) {
    let notification = timeout(TIMEOUT, notifications.recv())
        .await
        .expect("a queued attempt should be admitted")
        .unwrap();
    let Notification::Admitted(mut admitted) = notification else { panic!("{notification:?}") };
    assert_eq!(admitted.len(), 1);
    admitted.remove(0)
}

#[tokio::test]
async fn only_transport_failures_open_breaker() {
    let callbacks = loopback_callbacks(settings());
    for (class, should_open) in [
        (FailureClass::Refused, true),
        (FailureClass::Timeout, true),
        (FailureClass::Broken, true),
        (FailureClass::Unreachable, true),
        (FailureClass::BadStatus, false),
        (FailureClass::BadResponse, false),
        (FailureClass::TooLarge, false),
    ] {
        let target = callback(&format!("tcp://{class:?}:1"));
        for _ in 0..20 {
            let Some(mut permit) = callbacks.inner.origins.admit(&target, waiting_attempt(0))
            else {
                break;
            };
            permit.record_result(&target, &failed(class), false);
        }
        let is_open = callbacks.inner.origins.admit(&target, waiting_attempt(0)).is_none();
        assert_eq!(is_open, should_open, "{class}");
    }
}

#[tokio::test]
async fn origins_are_keyed_by_protocol_host_and_port() {
    let callbacks = loopback_callbacks(CallbackSettings { in_flight_max: 1, ..settings() });
    let _notifications = listen(&callbacks);
    let options =
        |http2, acknowledge| CallbackOptions { http2, acknowledge, ..CallbackOptions::default() };
    let distinct_targets = [
        callback("tcp://h:1"),
        callback("udp://h:1"),
        callback_with("udp://h:1", options(false, true)),
        callback("grpc://h:1"),
        callback("http://h:1/a"),
        callback("https://h:1/a"),
        callback_with("http://h:1/a", options(true, false)),
        callback("http://h:2/a"),
    ];
    let permits: Vec<Permit> = distinct_targets
        .iter()
        .map(|target| callbacks.admit(target, waiting_attempt(0)).unwrap())
        .collect();
    for equivalent_url in
        ["http://h:1/b", "http://H:1", "http://u:p@h:1?x=http://h:3/", "http://h:1#x"]
    {
        assert!(
            callbacks.admit(&callback(equivalent_url), waiting_attempt(1)).is_none(),
            "{equivalent_url}"
        );
    }
    assert_eq!(callbacks.counts().origins, distinct_targets.len());
    assert_eq!(format!("{:?}", permits[4]), "Permit for http://h:1");
}

#[tokio::test]
async fn hanging_attempts_do_not_use_limit_of_other_namespace() {
    let callbacks = loopback_callbacks(CallbackSettings { in_flight_max: 1, ..settings() });
    let _notifications = listen(&callbacks);
    let hanging = callback("http://h:1/hang");
    let _permit = callbacks.admit(&hanging, waiting_attempt(0)).unwrap();
    assert!(callbacks.admit(&hanging, waiting_attempt(1)).is_none());
    assert!(callbacks.admit(&callback("http://h:1/ok"), other_namespace_attempt()).is_some());
}

/// Admits one attempt to each of `count` hosts, and returns the permits that were issued at once.
fn admit_to_hosts(
    callbacks: &Callbacks,
    count: u64,
    attempt: impl Fn(u64) -> WaitingAttempt,
) -> Vec<Permit> {
    let admit = |number| callbacks.admit(&callback(&format!("udp://h{number}:1")), attempt(number));
    (0..count).filter_map(admit).collect()
}

#[tokio::test]
async fn one_client_cannot_use_all_node_capacity() {
    let callbacks = loopback_callbacks(CallbackSettings { total_in_flight_max: 64, ..settings() });
    let mut notifications = listen(&callbacks);
    let mut permits = admit_to_hosts(&callbacks, 100, waiting_attempt);
    assert_eq!((permits.len(), callbacks.counts().waiting), (45, 55));
    let other_client = WaitingAttempt { client: ClientNumber(2), ..waiting_attempt(100) };
    assert!(callbacks.admit(&callback("udp://h:1"), other_client).is_some());
    drop(permits.pop());
    // Dropping each granted permit, as for a cancelled task, admits the next attempt.
    for number in 45..100 {
        assert_eq!(expect_one_admitted(&mut notifications).await.0, waiting_attempt(number));
    }
    assert_eq!(callbacks.counts().waiting, 0);
}

#[tokio::test]
async fn exhausted_client_does_not_block_another_at_the_same_receiver() {
    let callbacks = loopback_callbacks(CallbackSettings { total_in_flight_max: 64, ..settings() });
    let _notifications = listen(&callbacks);
    let _hanging = admit_to_hosts(&callbacks, 45, waiting_attempt);
    let shared = callback("udp://shared:1");
    assert!((45..50).all(|number| callbacks.admit(&shared, waiting_attempt(number)).is_none()));
    let other_client = WaitingAttempt { client: ClientNumber(2), ..waiting_attempt(50) };
    assert!(callbacks.admit(&shared, other_client).is_some());
}

#[tokio::test]
async fn clients_take_turns_at_a_receiver() {
    let callbacks = loopback_callbacks(CallbackSettings { in_flight_max: 1, ..settings() });
    let mut notifications = listen(&callbacks);
    let target = callback("udp://h:1");
    let first = callbacks.admit(&target, waiting_attempt(0)).unwrap();
    for client in [1, 1, 1, 2, 2] {
        let attempt = WaitingAttempt { client: ClientNumber(client), ..waiting_attempt(1) };
        assert!(callbacks.admit(&target, attempt).is_none());
    }
    drop(first);
    for client in [1, 2, 1, 2, 1] {
        assert_eq!(expect_one_admitted(&mut notifications).await.0.client, ClientNumber(client));
    }
}

#[tokio::test]
async fn many_clients_leave_capacity_for_other_namespaces() {
    let callbacks = loopback_callbacks(CallbackSettings { total_in_flight_max: 64, ..settings() });
    let _notifications = listen(&callbacks);
    let permits = admit_to_hosts(&callbacks, 100, |number| WaitingAttempt {
        client: ClientNumber(number),
        ..waiting_attempt(number)
    });
    assert_eq!(permits.len(), 52);
    assert!(callbacks.admit(&callback("udp://h:1"), other_namespace_attempt()).is_some());
}

#[tokio::test(start_paused = true)]
async fn hanging_receiver_leaves_memory_for_other_receivers() {
    let callbacks = loopback_callbacks(settings());
    let mut notifications = listen(&callbacks);
    // The budget has 4 GiB, of which a client can use 45 such attempts.
    let large = |number| WaitingAttempt { bytes: 64 << 20, ..waiting_attempt(number) };
    let fill = |url| -> Vec<Permit> {
        (0..100).filter_map(|number| callbacks.admit(&callback(url), large(number))).collect()
    };
    let first = fill("udp://h:1");
    let second = fill("udp://h:2");
    // Each receiver gets about half of what the client has left.
    assert_eq!((first.len(), second.len()), (23, 11));
    assert!(!first[0].is_valid_for(&callback("udp://h:1"), 65 << 20), "the payload has grown");

    drop(second);
    // Every further permit of the second receiver is dropped too. That leaves the first one's
    // 100 - 23 waiting attempts.
    while notifications.try_recv().is_ok() {}
    assert_eq!(callbacks.counts().waiting, 77);
}

#[tokio::test(start_paused = true)]
async fn origin_notices_memory_that_others_release() {
    let callbacks = loopback_callbacks(CallbackSettings { total_in_flight_max: 64, ..settings() });
    let mut notifications = listen(&callbacks);
    let mut permits = admit_to_hosts(&callbacks, 45, waiting_attempt);
    assert!(callbacks.admit(&callback("udp://h0:1"), waiting_attempt(45)).is_none());
    permits.truncate(1);
    assert_eq!(expect_one_admitted(&mut notifications).await.0, waiting_attempt(45));
}

#[tokio::test]
async fn origins_of_a_namespace_are_bounded() {
    let budgets = Budgets::new(256 << 20);
    let origins = Origins::new(settings(), budgets.attempts, 1 << 20);
    for number in 0..2_000 {
        let target = callback(&format!("udp://h{number}:1"));
        assert!(origins.admit(&target, waiting_attempt(number)).is_some());
    }
    assert_eq!(origins.counts().origins, 1_024 + 64, "further hosts should share 64");
    origins.evict_idle(TIMEOUT);
    assert_eq!(origins.counts().origins, 0);
}

#[tokio::test]
async fn obsolete_attempts_leave_a_stalled_queue() {
    struct OneWaiting;
    impl AdmissionListener for OneWaiting {
        fn on_admitted(&self, _: Vec<(WaitingAttempt, Permit)>) {}
        fn on_origin_down(&self, _: Vec<WaitingAttempt>, _: &Failure, _: &OriginName) {}
        fn waiting(&self) -> usize {
            1
        }
        fn is_waiting(&self, attempt: &WaitingAttempt) -> bool {
            *attempt == waiting_attempt(7)
        }
    }
    let callbacks = loopback_callbacks(CallbackSettings { in_flight_max: 1, ..settings() });
    callbacks.set_listener(Arc::new(OneWaiting));
    let target = callback("udp://h:1");
    let _hanging = callbacks.admit(&target, waiting_attempt(0)).unwrap();
    for number in 0..20_000 {
        assert!(callbacks.admit(&target, waiting_attempt(number % 100)).is_none());
    }
    callbacks.inner.close_idle(&BTreeSet::new());
    assert_eq!(callbacks.counts().waiting, 1);
}

#[tokio::test]
async fn retargeted_attempt_does_not_affect_original_breaker() {
    let callbacks = loopback_callbacks(settings());
    let first = callback("tcp://h:1");
    let second = callback("tcp://h:2");
    for _ in 0..20 {
        let mut permit =
            callbacks.admit(&first, waiting_attempt(0)).expect("the breaker should stay closed");
        permit.record_result(&second, &failed(FailureClass::Refused), false);
    }
}

#[tokio::test]
async fn idle_origins_are_evicted() {
    let callbacks = loopback_callbacks(settings());
    let permit = callbacks.admit(&callback("tcp://h:1"), waiting_attempt(0)).unwrap();
    drop(callbacks.admit(&callback("tcp://h:2"), waiting_attempt(0)));
    callbacks.inner.origins.evict_idle(TIMEOUT);
    assert_eq!(callbacks.counts().origins, 2, "recently used origins should be kept");
    callbacks.inner.origins.evict_idle(Duration::ZERO);
    assert_eq!(
        callbacks.counts().origins,
        1,
        "an origin with an outstanding permit should be kept"
    );
    drop(permit);
    callbacks.inner.origins.evict_idle(Duration::ZERO);
    assert_eq!(callbacks.counts().origins, 0);
}

/// Tries `count` deliveries and returns how many were acknowledged. Attempts that are not admitted
/// immediately stay queued.
async fn deliver_all(callbacks: &Callbacks, target: &Callback, count: u64) -> usize {
    let attempts = (0..count).filter_map(|number| {
        let permit = callbacks.admit(target, waiting_attempt(number))?;
        let callbacks = callbacks.clone();
        let delivery = delivery(target.clone(), number);
        Some(tokio::spawn(async move { callbacks.deliver(permit, delivery).await }))
    });
    let results = futures::future::join_all(attempts.collect::<Vec<_>>()).await;
    results.into_iter().filter(|result| matches!(result, Ok(Outcome::Acknowledged))).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_receiver_does_not_delay_other_origins() {
    // The hanging attempts never time out, so a delivery that waited for one would hang too.
    let callbacks = loopback_callbacks(CallbackSettings {
        response_timeout: Duration::from_secs(3_600),
        ..settings()
    });
    let mut notifications = listen(&callbacks);
    let router = axum::Router::new().fallback(|| async { "" });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let responsive_address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, router).await });
    let limit = callbacks.inner.settings.unmultiplexed_in_flight_max as u64;

    let unresponsive = callback(&format!("http://{}/x", silent_server().await));
    let hanging_deliveries = tokio::spawn({
        let callbacks = callbacks.clone();
        let unresponsive = unresponsive.clone();
        async move { deliver_all(&callbacks, &unresponsive, 4 * limit).await }
    });
    while callbacks.counts().waiting < 3 * limit as usize {
        tokio::task::yield_now().await;
    }
    let options = CallbackOptions { http2: true, ..CallbackOptions::default() };
    let responsive = callback_with(&format!("http://{responsive_address}/"), options);
    let started = Instant::now();
    assert_eq!(timeout(3 * TIMEOUT, deliver_all(&callbacks, &responsive, 1_000)).await, Ok(1_000));
    let elapsed = started.elapsed();
    println!("1,000 deliveries alongside a hanging receiver: {elapsed:?}");
    boomerang_testkit::report_timing!(elapsed < TIMEOUT / 4, "{elapsed:?}");
    assert_eq!(callbacks.counts().waiting, 3 * limit as usize);
    assert!(!hanging_deliveries.is_finished() && notifications.try_recv().is_err());
    hanging_deliveries.abort();
}
