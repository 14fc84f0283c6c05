//! Model-based tests. The reference model is an ordered map from (tick, arrival number) to timer,
//! where arrival numbers count insertions. Seeded random walks apply the same operations to the
//! wheel and the model, and compare all observable behavior. A failure prints its seed.
//!
//! The model's only subtlety is its sort key. A timer that is overdue on arrival is filed under the
//! tick that the model has reached, so it goes after the timers that are already ready. A requeued
//! timer gets a negative arrival number, so it goes before them:
//!
//! ```text
//!   key = (max(due tick, reached tick), arrival number)
//! ```
//!
//! `BOOMERANG_SEED=n cargo test random_walks` runs only seed n. Add `-- --include-ignored` to run
//! the large walks too.

use std::collections::{BTreeMap, HashMap};

use boomerang_testkit::seed;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{Wheel, WheelConfig};

/// The number and size of the walks, and how often a walk runs the expensive full check of the
/// wheel's invariants.
struct Scale {
    seeds: u64,
    steps: usize,
    ids: u64,
    validate_every: usize,
}

/// Few IDs, so that duplicate inserts and cancellations of missing timers are common.
const SMALL: Scale = Scale { seeds: 400, steps: 1_500, ids: 250, validate_every: 1 };

/// Enough IDs for the slab and the index to grow and shrink by several chunks.
const LARGE: Scale = Scale { seeds: 30, steps: 60_000, ids: 20_000, validate_every: 997 };

/// Phases per walk. Each phase picks its own operation weights.
const PHASES: usize = 8;

#[derive(Clone, Copy)]
enum Operation {
    ExpireAfterRandomTime,
    ExpireAtNextWake,
    RequeueExpired,
    Cancel,
    Reschedule,
    LookUp,
    CancelLast,
    Insert,
}

const OPERATIONS: [Operation; 8] = [
    Operation::ExpireAfterRandomTime,
    Operation::ExpireAtNextWake,
    Operation::RequeueExpired,
    Operation::Cancel,
    Operation::Reschedule,
    Operation::LookUp,
    Operation::CancelLast,
    Operation::Insert,
];

/// The relative frequency of each of the [`OPERATIONS`], in the same order.
type Weights = [u32; 8];

const WEIGHTS: [Weights; 5] = [
    [2, 1, 1, 1, 1, 1, 1, 8],        // balanced mix
    [6, 3, 2, 2, 2, 1, 1, 6],        // time advances quickly
    [0, 9, 2, 2, 2, 1, 1, 6],        // time advances from wake to wake
    [0, 0, 1, 20, 20, 20, 20, 400],  // the wheel fills
    [0, 0, 1, 200, 20, 20, 200, 20], // the wheel empties
];

/// A `max` for `expire` that returns all ready timers.
const UNBOUNDED: usize = usize::MAX;

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// Expiry order: (effective tick, arrival number).
type Key = (u64, i64);

struct Model {
    tick_ms: u64,
    now_ms: u64,
    /// The tick up to which timers have been returned.
    reached: u64,
    arrivals: i64,
    requeues: i64,
    by_order: BTreeMap<Key, (u64, u64)>,
    by_id: HashMap<u64, Key>,
}

impl Model {
    fn new(tick_ms: u64, now_ms: u64) -> Self {
        let reached = Self::tick_of_now(tick_ms, now_ms);
        let by_order = BTreeMap::new();
        let by_id = HashMap::new();
        Self { tick_ms, now_ms, reached, arrivals: 0, requeues: 0, by_order, by_id }
    }

    /// The last tick that has started. `u64::MAX` is rounded up instead.
    fn tick_of_now(tick_ms: u64, now_ms: u64) -> u64 {
        let tick = u128::from(now_ms) / u128::from(tick_ms);
        let rounds_up = now_ms == u64::MAX && !now_ms.is_multiple_of(tick_ms);
        u64::try_from(tick).unwrap() + u64::from(rounds_up)
    }

    fn due_of(&self, id: u64) -> Option<u64> {
        self.by_id.get(&id).map(|key| self.by_order[key].0)
    }

    fn insert(&mut self, due_ms: u64, id: u64) -> bool {
        if self.by_id.contains_key(&id) {
            return false;
        }
        let due_tick = due_ms / self.tick_ms + u64::from(!due_ms.is_multiple_of(self.tick_ms));
        let key = (due_tick.max(self.reached), self.arrivals);
        self.arrivals += 1;
        self.by_order.insert(key, (due_ms, id));
        self.by_id.insert(id, key);
        true
    }

    fn requeue(&mut self, due_ms: u64, id: u64) -> bool {
        if self.by_id.contains_key(&id) {
            return false;
        }
        self.requeues += 1;
        let key = (self.reached, -self.requeues);
        self.by_order.insert(key, (due_ms, id));
        self.by_id.insert(id, key);
        true
    }

    fn cancel(&mut self, id: u64) -> Option<u64> {
        let key = self.by_id.remove(&id)?;
        self.by_order.remove(&key).map(|(due_ms, _)| due_ms)
    }

    fn expire(&mut self, now_ms: u64, max: usize, out: &mut Vec<(u64, u64)>) -> bool {
        self.now_ms = self.now_ms.max(now_ms);
        let target = Self::tick_of_now(self.tick_ms, self.now_ms);
        while let Some((&key, &(due_ms, id))) = self.by_order.first_key_value() {
            if key.0 > target {
                break;
            }
            if out.len() == max {
                self.reached = key.0;
                return true;
            }
            self.by_order.remove(&key);
            self.by_id.remove(&id);
            out.push((due_ms, id));
        }
        self.reached = target;
        false
    }

    /// The earliest time at which a timer can expire.
    fn next_ms(&self) -> Option<u64> {
        let (&(tick, _), _) = self.by_order.first_key_value()?;
        if tick <= self.reached {
            return Some(self.now_ms);
        }
        Some(tick.saturating_mul(self.tick_ms).max(self.now_ms))
    }
}

/// A wheel and its reference model, which receive the same operations.
struct Pair {
    wheel: Wheel<u64>,
    model: Model,
    config: WheelConfig,
    /// The timers returned by the last `expire`, in order.
    last_expired: Vec<(u64, u64)>,
}

impl Pair {
    fn new(config: WheelConfig, now_ms: u64) -> Self {
        let model = Model::new(config.tick_ms, now_ms);
        Self { wheel: Wheel::new(config, now_ms), model, config, last_expired: Vec::new() }
    }

    fn expire(&mut self, now_ms: u64, max: usize) -> usize {
        let mut actual = Vec::new();
        let mut expected = Vec::new();
        let more = self.wheel.expire(now_ms, max, &mut actual);
        assert_eq!(
            more,
            self.model.expire(now_ms, max, &mut expected),
            "wheel and model should agree on whether more timers are ready"
        );
        assert_eq!(actual, expected, "timers returned by expire({now_ms}, {max})");
        assert!(
            actual.iter().all(|&(due_ms, _)| due_ms <= self.model.now_ms),
            "a timer fired early"
        );
        self.last_expired = actual;
        self.last_expired.len()
    }

    /// Compares the observable state. Runs after every step.
    fn compare(&self) {
        assert_eq!(self.wheel.len(), self.model.by_id.len());
        assert_eq!(self.wheel.is_empty(), self.model.by_id.is_empty());
        match (self.wheel.next_wake_ms(), self.model.next_ms()) {
            (None, None) => (),
            (Some(wake_ms), Some(next_ms)) => {
                assert!(
                    wake_ms <= next_ms,
                    "wake {wake_ms} should not be after the next due time {next_ms}"
                );
                assert!(wake_ms >= self.model.now_ms, "wake {wake_ms} should not be in the past");
                let next_tick = self.config.tick_of_now(next_ms);
                if next_tick / 64 == self.model.reached / 64 {
                    assert_eq!(wake_ms, next_ms, "the wake time should be exact in the lowest row");
                }
            }
            times => panic!("only one of (next wake, next due time) is set: {times:?}"),
        }
    }

    /// Applies one random operation, chosen by `weights`, to the wheel and the model.
    fn step(&mut self, rng: &mut StdRng, weights: Weights, id: u64) {
        let now_ms = self.model.now_ms;
        let tick_ms = self.config.tick_ms;
        match OPERATIONS[draw(rng, weights)] {
            Operation::ExpireAfterRandomTime => {
                let distance = distance_ms(rng, tick_ms);
                let goes_back = rng.random_bool(0.1);
                let to_ms = if goes_back {
                    now_ms.saturating_sub(distance)
                } else {
                    now_ms.saturating_add(distance)
                };
                let is_bounded = rng.random_bool(0.3);
                self.expire(to_ms, if is_bounded { rng.random_range(0..4) } else { UNBOUNDED });
            }
            Operation::ExpireAtNextWake => {
                let wake_ms = self.wheel.next_wake_ms().unwrap_or(now_ms);
                self.expire(wake_ms, rng.random_range(0..30));
            }
            Operation::RequeueExpired => {
                let count = if self.last_expired.is_empty() {
                    0
                } else {
                    rng.random_range(0..=self.last_expired.len().min(9))
                };
                for _ in 0..count {
                    let (due_ms, id) =
                        self.last_expired.pop().expect("count is at most the length");
                    assert_eq!(self.wheel.requeue(due_ms, id), self.model.requeue(due_ms, id));
                }
            }
            Operation::Cancel => assert_eq!(self.wheel.cancel(&id), self.model.cancel(id)),
            Operation::Reschedule => {
                let due_ms = due_ms(rng, now_ms, tick_ms);
                let old_due_ms = self.model.cancel(id);
                assert!(self.model.insert(due_ms, id));
                assert_eq!(self.wheel.reschedule(due_ms, id), old_due_ms);
            }
            Operation::LookUp => {
                assert_eq!(self.wheel.due_of(&id), self.model.due_of(id));
                assert_eq!(self.wheel.contains(&id), self.model.due_of(id).is_some());
            }
            Operation::CancelLast => match self.wheel.last() {
                Some((due_ms, id)) => {
                    assert!(
                        self.model.by_id[&id].0 > self.model.reached,
                        "last() returned ready timer {id}"
                    );
                    assert_eq!(
                        (self.wheel.cancel(&id), self.model.cancel(id)),
                        (Some(due_ms), Some(due_ms))
                    );
                }
                None => assert!(
                    self.model.by_order.keys().all(|key| key.0 <= self.model.reached),
                    "last() should find a timer that is not ready yet"
                ),
            },
            Operation::Insert => {
                let due_ms = due_ms(rng, now_ms, tick_ms);
                assert_eq!(self.wheel.insert(due_ms, id), self.model.insert(due_ms, id));
            }
        }
    }

    /// Checks that repeatedly waking at `next_wake_ms` expires every timer. The number of wakes
    /// that expire nothing is bounded: each must cascade a timer, and a timer cascades at most once
    /// per row and once per overflow bit.
    fn drain(&mut self, rng: &mut StdRng) {
        let moves_max = 64;
        let mut idle_wakes_left = moves_max * (self.wheel.len() + 1);
        while let Some(wake_ms) = self.wheel.next_wake_ms() {
            let max = if rng.random_bool(0.5) { UNBOUNDED } else { rng.random_range(1..5) };
            if self.expire(wake_ms, max) == 0 {
                idle_wakes_left =
                    idle_wakes_left.checked_sub(1).expect("too many wakes without progress");
            }
            self.compare();
        }
        assert!(self.model.by_id.is_empty());
    }
}

/// Picks an operation index according to `weights`.
fn draw(rng: &mut StdRng, weights: Weights) -> usize {
    let mut left = rng.random_range(0..weights.iter().sum());
    weights
        .iter()
        .take_while(|&&weight| {
            left >= weight && {
                left -= weight;
                true
            }
        })
        .count()
}

/// A random duration from zero to years, drawn from equally likely ranges of very different sizes.
fn distance_ms(rng: &mut StdRng, tick_ms: u64) -> u64 {
    match rng.random_range(0..8) {
        0 => 0,
        1 => tick_ms,
        2 => rng.random_range(0..70) * tick_ms,
        3 => rng.random_range(0..5_000),
        4 => rng.random_range(0..300_000),
        5 => rng.random_range(0..20_000_000),
        6 => (1 << rng.random_range(0..40)) + rng.random_range(0..3) - 1,
        _ => rng.random_range(0..20 * YEAR_MS),
    }
}

fn due_ms(rng: &mut StdRng, now_ms: u64, tick_ms: u64) -> u64 {
    let distance = distance_ms(rng, tick_ms);
    match rng.random_range(0..20) {
        0..3 => now_ms.saturating_sub(distance),
        3 => u64::MAX - rng.random_range(0..2_000),
        _ => now_ms.saturating_add(distance),
    }
}

fn walk(rng: &mut StdRng, scale: &Scale) {
    let tick_ms = [1, 1, 10, 10, 7, 1_000][rng.random_range(0..6)];
    let levels = [1, 2, 3, 4, 4, 8][rng.random_range(0..6)];
    let start_ms = match rng.random_range(0..8) {
        0 => 0,
        1 => u64::MAX - distance_ms(rng, tick_ms),
        _ => rng.random_range(0..100 * YEAR_MS),
    };
    let mut pair = Pair::new(WheelConfig { tick_ms, levels }, start_ms);
    let mut weights = WEIGHTS[0];
    for step in 0..scale.steps {
        if step.is_multiple_of(scale.steps / PHASES) {
            weights = WEIGHTS[rng.random_range(0..WEIGHTS.len())];
        }
        let id = rng.random_range(0..scale.ids);
        pair.step(rng, weights, id);
        pair.compare();
        if step.is_multiple_of(scale.validate_every) {
            pair.wheel.validate();
        }
    }
    pair.drain(rng);
    pair.wheel.validate();
}

fn walk_all(scale: &Scale) {
    for seed in seed::rounds(scale.seeds) {
        walk(&mut seed.rng(), scale);
    }
}

#[test]
fn small_random_walks_match_the_model() {
    walk_all(&SMALL);
}

#[test]
#[ignore = "ci: slow"]
fn large_random_walks_match_the_model() {
    walk_all(&LARGE);
}
