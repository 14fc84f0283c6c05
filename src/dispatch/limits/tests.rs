//! Runs the gates of three nodes against a coordinator, in simulated time. Backlogs never run out,
//! and an unparked task starts at once.

use std::sync::Arc;

use boomerang_core::{GroupId, ItemId, NamespaceId, Slot};
use boomerang_faults::Fault;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::destinations::TokenRequest;
use rand::RngExt;
use tokio::time::Instant;

use super::coordinator::{Claim, Coordinator, is_slow};
use super::gates::{GatePass, Gates, LedShards};
use super::*;

const NODES: [u64; 3] = [0, 1, 2];
const TICK_MS: u64 = 5;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

fn destination() -> DestinationId {
    DestinationId { namespace: NamespaceId::DEFAULT, name: "crm".parse().unwrap() }
}

fn limits(interval_ms: Option<u64>, concurrency: Option<u32>) -> DestinationLimits {
    let interval = interval_ms.map(Duration::from_millis);
    DestinationLimits { paused: false, interval, concurrency }
}

struct TestCluster {
    limits: DestinationLimits,
    /// How long each attempt takes.
    attempt_ms: u64,
    gates: [Arc<Gates>; 3],
    /// A node that cannot reach the coordinator.
    partitioned: Option<usize>,
    coordinator: Coordinator,
    elected_ms: u64,
    /// The time and request of the last token granted under a slow rate limit. It is durable, so it
    /// outlives the coordinator.
    stored_grant: Option<(u64, TokenRequest)>,
    loses_responses: bool,
    /// While set, no task is unparked.
    is_stalled: bool,
    epoch: Instant,
    now_ms: u64,
    /// Each attempt in flight, with its end.
    in_flight: Vec<(u64, GatePass)>,
    in_flight_max: usize,
    /// The time and node of every attempt.
    starts: Vec<(u64, usize)>,
}

impl TestCluster {
    fn new(limits: DestinationLimits, attempt_ms: u64, nodes_with_backlog: usize) -> Self {
        let cluster = Self {
            limits,
            attempt_ms,
            gates: Default::default(),
            partitioned: None,
            coordinator: Coordinator::default(),
            elected_ms: 0,
            stored_grant: None,
            loses_responses: false,
            is_stalled: false,
            epoch: Instant::now(),
            now_ms: 0,
            in_flight: Vec::new(),
            in_flight_max: 0,
            starts: Vec::new(),
        };
        for gates in &cluster.gates[..nodes_with_backlog] {
            gates.add_backlog(&destination(), GroupId(1), 1, Key::first(), u32::MAX);
        }
        cluster
    }

    fn now(&self) -> Instant {
        self.epoch + Duration::from_millis(self.now_ms)
    }

    fn replace_coordinator(&mut self) {
        self.coordinator = Coordinator::default();
        self.elected_ms = self.now_ms;
    }

    fn run_for(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms / TICK_MS {
            self.now_ms += TICK_MS;
            let now_ms = self.now_ms;
            self.in_flight.retain(|(end_ms, _)| *end_ms > now_ms);
            for (node, phase_ms) in [0, 15, 30].into_iter().enumerate() {
                // The nodes always send their requests in the same order, which must starve none.
                if now_ms % 50 == phase_ms && self.partitioned != Some(node) {
                    self.request(node);
                }
                if !self.is_stalled {
                    self.dispatch(node);
                }
            }
            self.in_flight_max = self.in_flight_max.max(self.in_flight.len());
        }
    }

    fn request(&mut self, node: usize) {
        let now = self.now();
        let demand = self.gates[node].demands(now).pop().map(|(_, demand)| demand);
        if let Some(grant) = self.coordinate(node, self.now_ms, demand)
            && !self.loses_responses
        {
            self.gates[node].apply_grant(&destination(), grant, now);
        }
    }

    fn coordinate(&mut self, node: usize, sequence: u64, demand: Option<Demand>) -> Option<Grant> {
        let limits = self.limits;
        let since = |at_ms| Duration::from_millis(self.now_ms - at_ms);
        let last_grant = self.stored_grant.map(|(at_ms, request)| (since(at_ms), request));
        let claim =
            demand.map(|demand| Claim { destination: destination(), demand, limits, last_grant });
        let age = since(self.elected_ms);
        let grants = self.coordinator.grant(age, &NODES, NODES[node], sequence, claim.as_slice());
        let grant = grants.unwrap().pop()?;
        if grant.tokens > 0 && is_slow(limits) {
            self.stored_grant =
                Some((self.now_ms, TokenRequest { id: demand?.token_id, sequence }));
        }
        Some(grant)
    }

    fn dispatch(&mut self, node: usize) {
        let gates = self.gates[node].clone();
        let id = destination();
        let now = self.now();
        let Some(page) = gates.next_page(&id, self.limits, ATTEMPT_TIMEOUT, now) else { return };
        let tasks: Vec<_> = (0..page.count as u64).map(|n| ItemId::new(0, Slot(0), n)).collect();
        gates.finish_page(&id, &page, &tasks, Some(Key::first()));
        for task in tasks {
            let pass = gates.start(id.clone(), task, self.limits, ATTEMPT_TIMEOUT, now);
            let pass = pass.expect("an unparked task should be able to start");
            self.in_flight.push((self.now_ms + self.attempt_ms, pass));
            self.starts.push((self.now_ms, node));
        }
    }

    /// The lowest and highest number of attempts in any 10 s after `from_ms`.
    fn per_ten_seconds(&self, from_ms: u64) -> (usize, usize) {
        let before = |at_ms: u64| self.starts.partition_point(|(start_ms, _)| *start_ms < at_ms);
        let counts = (from_ms..=self.now_ms - 10_000).map(|at| before(at + 10_000) - before(at));
        counts.fold((usize::MAX, 0), |(low, high), count| (low.min(count), high.max(count)))
    }

    fn starts_by_node(&self) -> [usize; 3] {
        [0, 1, 2].map(|node| self.starts.iter().filter(|(_, other)| *other == node).count())
    }
}

#[test]
fn rate_is_near_the_limit_however_the_backlog_is_spread() {
    for (interval_ms, concurrency) in [(2, None), (20, None), (20, Some(1)), (500, None)] {
        for nodes_with_backlog in [1, 3] {
            let mut cluster =
                TestCluster::new(limits(Some(interval_ms), concurrency), 5, nodes_with_backlog);
            cluster.run_for(15_000);
            let (low, high) = cluster.per_ten_seconds(1_000);
            let limit = usize::try_from(10_000 / interval_ms).unwrap();
            assert!(
                low * 10 >= limit * 9 && high * 10 <= limit * 11,
                "{low} to {high} attempts instead of {limit}, with concurrency {concurrency:?} on \
                 {nodes_with_backlog} nodes"
            );
        }
    }
}

#[test]
fn smallest_limits_starve_no_node() {
    let mut cluster = TestCluster::new(limits(Some(60_000), Some(1)), 100, 3);
    cluster.run_for(130_000);
    assert_eq!(cluster.starts_by_node(), [1, 1, 1]);
    let mut cluster = TestCluster::new(limits(None, Some(1)), 20, 3);
    cluster.run_for(14_000);
    assert_eq!(cluster.in_flight_max, 1);
    let starts = cluster.starts_by_node();
    assert!(starts.iter().all(|count| *count > 150), "attempts per node: {starts:?}");
}

#[test]
fn changed_limits_apply_within_a_second() {
    let mut cluster = TestCluster::new(limits(Some(60_000), None), 5, 3);
    cluster.run_for(2_000);
    cluster.limits = limits(Some(10), None);
    cluster.run_for(1_000);
    let count = cluster.starts.len();
    assert!(count > 80, "only {count} attempts after the limit was raised");
    cluster.limits.paused = true;
    cluster.run_for(1_000);
    assert_eq!(cluster.starts.len(), count, "no attempt should start during a pause");
}

/// Returns whether the concurrency limit, a fast rate limit and a slow one held.
fn limits_hold_during_failovers() -> [bool; 3] {
    // Node 0 has all permits and long attempts when it is cut off and the coordinator changes.
    let mut concurrent = TestCluster::new(limits(None, Some(4)), 9_000, 1);
    concurrent.run_for(1_000);
    concurrent.partitioned = Some(0);
    concurrent.replace_coordinator();
    concurrent.gates[1].add_backlog(&destination(), GroupId(2), 1, Key::first(), u32::MAX);
    concurrent.run_for(15_000);
    assert!(concurrent.starts_by_node()[1] >= 4, "node 1 should get the permits eventually");

    let [fast, slow] = [20, 60_000].map(|interval_ms| {
        let mut cluster = TestCluster::new(limits(Some(interval_ms), None), 5, 3);
        for _ in 0..24 {
            cluster.run_for(500);
            cluster.replace_coordinator();
        }
        cluster.per_ten_seconds(0).1
    });
    // The fast limit allows 500 attempts in 10 s, and the tolerance is 10%.
    [concurrent.in_flight_max == 4, fast <= 550, slow == 1]
}

#[test]
fn new_coordinator_respects_earlier_grants() {
    assert_eq!(limits_hold_during_failovers(), [true; 3]);
    boomerang_faults::on_this_thread(&[Fault::ForgetGrants]);
    let with_fault = limits_hold_during_failovers();
    boomerang_faults::on_this_thread(&[]);
    assert_eq!(with_fault, [false; 3], "each check should detect the fault");
}

#[test]
fn silent_node_keeps_its_permits_until_its_attempts_have_timed_out() {
    let mut cluster = TestCluster::new(limits(None, Some(6)), 2_500, 3);
    cluster.run_for(6_000);
    cluster.partitioned = Some(0);
    cluster.run_for(12_000);
    assert_eq!(cluster.in_flight.len(), 4, "the other nodes should keep their shares");
    cluster.run_for(2_000);
    assert_eq!((cluster.in_flight.len(), cluster.in_flight_max), (6, 6));
}

#[test]
fn overtaken_request_is_ignored() {
    let mut coordinator = Coordinator::default();
    assert!(coordinator.grant(Duration::ZERO, &NODES, 0, 8, &[]).is_some());
    assert!(coordinator.grant(Duration::ZERO, &NODES, 0, 7, &[]).is_none());
}

const HOUR_MS: u64 = 3_600_000;

/// A node that has lost all its shards.
struct NoShards;

impl LedShards for NoShards {
    fn is_dispatching(&self, _: GroupId, _: u64) -> Option<bool> {
        None
    }

    fn is_in_progress(&self, _: GroupId, _: u64, _: ItemId) -> bool {
        false
    }
}

#[test]
fn slow_token_follows_its_shard_to_another_node() {
    let mut cluster = TestCluster::new(limits(Some(HOUR_MS), None), 5, 1);
    cluster.dispatch(0);
    cluster.is_stalled = true;
    cluster.run_for(1_000);
    assert!(cluster.gates[0].has_tokens(&destination()));
    cluster.replace_coordinator();
    cluster.gates[0].sweep(&NoShards, cluster.now());
    cluster.run_for(5_000);
    assert_eq!(cluster.gates[0].sweep(&NoShards, cluster.now()), [], "the gate should be gone");
    cluster.gates[1].add_backlog(&destination(), GroupId(1), 2, Key::first(), u32::MAX);
    cluster.is_stalled = false;
    cluster.run_for(5_000);
    assert_eq!(cluster.starts_by_node(), [0, 1, 0]);
}

#[test]
fn delayed_request_does_not_refund_a_used_token() {
    let mut cluster = TestCluster::new(limits(Some(HOUR_MS), None), 5, 1);
    cluster.dispatch(0);
    let delayed = cluster.gates[0].demands(cluster.now()).pop().map(|(_, demand)| demand);
    cluster.run_for(1_000);
    cluster.replace_coordinator();
    cluster.coordinate(0, 0, delayed);
    cluster.run_for(1_000);
    assert_eq!(cluster.starts.len(), 1);
}

#[test]
fn lost_and_expired_slow_tokens_neither_lower_nor_raise_the_rate() {
    const INTERVAL_MS: u64 = 5_000;
    for seed in boomerang_testkit::seed::rounds(10) {
        let mut rng = seed.rng();
        let mut cluster = TestCluster::new(limits(Some(INTERVAL_MS), None), 5, 3);
        for _ in 0..100 {
            cluster.loses_responses = rng.random_bool(0.5);
            cluster.is_stalled = rng.random_bool(0.5);
            cluster.run_for(rng.random_range(0..1_000));
            if rng.random_bool(0.5) {
                cluster.replace_coordinator();
            }
            cluster.loses_responses = false;
            cluster.is_stalled = false;
            cluster.run_for(150);
        }
        assert!(cluster.starts.len() > 5, "{:?}", cluster.starts);
        for pair in cluster.starts.windows(2) {
            // An attempt can start up to a token's lifetime and a burst after its token accrued.
            let gap_ms = pair[1].0 - pair[0].0;
            assert!((INTERVAL_MS - 800..INTERVAL_MS + 2_000).contains(&gap_ms), "{pair:?}");
        }
    }
}
