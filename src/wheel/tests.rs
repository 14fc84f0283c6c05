//! Targeted tests of the wheel: boundaries, ordering, bounded work and memory. Bugs that need a
//! long sequence of calls are covered by the randomized tests in `model.rs`.

use boomerang_testkit::seed;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::{TICK_MS_MAX, TimerId, Wheel, WheelConfig, WheelConfigError};

/// The same size as a production task ID.
type Id = [u8; 16];

const TEN_YEARS_MS: u64 = 10 * 365 * 24 * 3_600_000;

/// Memory limit for a wheel that was filled and emptied: the slots, one chunk and a minimal index.
const EMPTY_BYTES_MAX: usize = 60_000;

/// Fixed overhead allowed in a non-empty wheel: the slots, a chunk of holes, a partly used chunk
/// and a spare chunk.
const SLACK_BYTES_MAX: usize = 130_000;

/// Additional memory allowed per timer while the wheel empties. It covers one hole per timer and an
/// index that is about to shrink.
const TIMER_BYTES_MAX: usize = 100;

impl<K: TimerId> Wheel<K> {
    /// Panics unless the lists, bitmaps, slab and index are consistent.
    pub(super) fn validate(&self) {
        let mut timers = self.slots.validate(&self.slab);
        timers.sort_unstable();
        self.slab.validate(&timers);
        self.index.validate(&self.slab, &timers);
        assert_eq!(self.len(), timers.len());
    }
}

fn wheel(tick_ms: u64, levels: u32, now_ms: u64) -> Wheel<u64> {
    Wheel::new(WheelConfig { tick_ms, levels }, now_ms)
}

/// Returns every timer that is due at `now_ms`.
fn expire<K: TimerId>(wheel: &mut Wheel<K>, now_ms: u64) -> Vec<(u64, K)> {
    let mut out = Vec::new();
    assert!(
        !wheel.expire(now_ms, usize::MAX, &mut out),
        "an unlimited expire should leave nothing ready"
    );
    wheel.validate();
    out
}

fn random_id(rng: &mut StdRng) -> Id {
    rng.random()
}

#[test]
fn config_is_validated() {
    let valid = WheelConfig::default();
    assert_eq!((valid.tick_ms, valid.levels), (1, 4));
    assert_eq!(valid.validate(), Ok(()));
    assert_eq!(WheelConfig { tick_ms: TICK_MS_MAX, levels: 8 }.validate(), Ok(()));
    for tick_ms in [0, TICK_MS_MAX + 1] {
        let error = WheelConfig { tick_ms, ..valid }.validate().unwrap_err();
        assert_eq!(error, WheelConfigError::TickMs(tick_ms));
        assert!(error.to_string().contains("must be from 1 to 1000"), "{error}");
    }
    for levels in [0, 9] {
        let error = WheelConfig { levels, ..valid }.validate().unwrap_err();
        assert_eq!(error.to_string(), format!("wheel levels is {levels}, it must be from 1 to 8"));
    }
}

#[test]
#[should_panic(expected = "wheel tick_ms is 0")]
fn invalid_config_panics() {
    let _ = wheel(0, 4, 0);
}

#[test]
fn timer_fires_at_its_tick_and_not_before() {
    // Cover every boundary: the same tick, the next tick, the end of each level, and overflow.
    let offsets = [0, 1, 2, 63, 64, 65, 127, 128, 4_095, 4_096, 4_097];
    let far_offsets = [262_143, 262_144, 262_145, 16_777_215, 16_777_216, 16_777_217, TEN_YEARS_MS];
    for levels in 1..=8 {
        for tick_ms in [1, 10, 1_000] {
            for start_tick in [0, 1, 63, 64, 4_095, 1_234_567, 1_760_000_000_000] {
                for offset in offsets.into_iter().chain(far_offsets) {
                    let start_ms = start_tick * tick_ms;
                    let due_ms = start_ms + offset * tick_ms;
                    let mut wheel = wheel(tick_ms, levels, start_ms);
                    assert!(wheel.insert(due_ms, 7));
                    if offset > 0 {
                        assert_eq!(expire(&mut wheel, due_ms - 1), [], "start {start_ms}");
                    }
                    assert_eq!(
                        wheel.next_wake_ms(),
                        Some(due_ms),
                        "the next wake should be the due time"
                    );
                    assert_eq!(expire(&mut wheel, due_ms), [(due_ms, 7)], "start {start_ms}");
                    assert!(wheel.is_empty());
                }
            }
        }
    }
}

#[test]
fn due_time_is_rounded_up_to_a_tick() {
    let mut wheel = wheel(10, 3, 95);
    for (id, due_ms) in [(1, 90), (2, 91), (3, 95), (4, 100), (5, 101)] {
        assert!(wheel.insert(due_ms, id));
    }
    assert_eq!(wheel.next_wake_ms(), Some(95), "the timer due at 90 should be ready");
    assert_eq!(expire(&mut wheel, 95), [(90, 1)]);
    assert_eq!(wheel.next_wake_ms(), Some(100));
    assert_eq!(expire(&mut wheel, 99), []);
    assert_eq!(expire(&mut wheel, 100), [(91, 2), (95, 3), (100, 4)]);
    assert_eq!(wheel.next_wake_ms(), Some(110));
    assert_eq!(expire(&mut wheel, 109), []);
    assert_eq!(expire(&mut wheel, 110), [(101, 5)]);
}

#[test]
fn last_returns_latest_timers_but_not_ready_ones() {
    for levels in [1, 2, 4] {
        let mut wheel = wheel(1, levels, 1_000);
        for (id, due_ms) in
            [(1, 999), (2, 1_001), (3, 1_090), (4, 9_000), (5, 700_000), (6, TEN_YEARS_MS)]
        {
            assert!(wheel.insert(due_ms, id));
        }
        let mut found = Vec::new();
        while let Some((due_ms, id)) = wheel.last() {
            assert_eq!(wheel.cancel(&id), Some(due_ms));
            wheel.validate();
            found.push(id);
        }
        assert_eq!(found, [6, 5, 4, 3, 2], "{levels} levels");
        assert_eq!(expire(&mut wheel, 1_000), [(999, 1)]);
    }
}

#[test]
fn overdue_timers_expire_first_in_insertion_order() {
    let mut wheel = wheel(1, 4, 1_000);
    wheel.insert(1_001, 0);
    for (id, due_ms) in [(1, 5), (2, 5), (3, 400), (4, 300), (5, 1_000)] {
        wheel.insert(due_ms, id);
    }
    assert_eq!(wheel.next_wake_ms(), Some(1_000));
    let expired: Vec<u64> = expire(&mut wheel, 1_001).into_iter().map(|(_, id)| id).collect();
    assert_eq!(expired, [1, 2, 3, 4, 5, 0]);
}

#[test]
fn requeued_timers_precede_ready_ones() {
    let mut wheel = wheel(1, 4, 0);
    for id in 0..6 {
        wheel.insert(10 + id, id);
    }
    let mut out = Vec::new();
    assert!(wheel.expire(20, 3, &mut out));
    assert_eq!(wheel.cancel(&4), Some(14));
    for (due_ms, id) in out.drain(..).rev() {
        assert!(wheel.requeue(due_ms, id));
        assert!(!wheel.requeue(due_ms, id), "a second requeue should be rejected");
        wheel.validate();
    }
    assert_eq!(wheel.next_wake_ms(), Some(20));
    assert_eq!(wheel.cancel(&1), Some(11));
    assert_eq!(expire(&mut wheel, 20), [(10, 0), (12, 2), (13, 3), (15, 5)]);
}

#[test]
fn requeued_future_timer_waits_until_due() {
    let mut wheel = wheel(1, 4, 0);
    assert!(wheel.requeue(10, 1));
    assert_eq!(expire(&mut wheel, 9), []);
    assert_eq!(expire(&mut wheel, 10), [(10, 1)]);
}

#[test]
fn ids_are_unique() {
    let mut wheel = wheel(1, 4, 0);
    assert!(wheel.insert(50, 1));
    assert!(!wheel.insert(60, 1), "a duplicate ID should be rejected");
    assert_eq!(wheel.due_of(&1), Some(50), "a duplicate insert should change nothing");
    assert_eq!(wheel.reschedule(70, 1), Some(50));
    assert_eq!(wheel.reschedule(80, 2), None);
    assert_eq!((wheel.len(), wheel.due_of(&1), wheel.due_of(&2)), (2, Some(70), Some(80)));
    assert_eq!(wheel.cancel(&1), Some(70));
    assert_eq!(wheel.cancel(&1), None);
    assert!(!wheel.contains(&1) && wheel.contains(&2));
    assert_eq!(expire(&mut wheel, 80), [(80, 2)]);
    assert_eq!(wheel.cancel(&2), None, "an expired timer should be gone");
    assert_eq!(wheel.next_wake_ms(), None);
}

#[test]
fn ready_timers_beyond_max_can_be_cancelled_or_rescheduled() {
    let mut wheel = wheel(1, 4, 0);
    for id in 0..6 {
        wheel.insert(10 + id / 3, id);
    }
    let mut out = Vec::new();
    assert!(wheel.expire(20, 0, &mut out), "timers should be ready");
    assert!(out.is_empty());
    assert!(wheel.expire(20, 2, &mut out));
    assert_eq!(out, [(10, 0), (10, 1)]);
    assert_eq!(wheel.next_wake_ms(), Some(20), "more timers should be ready");
    assert_eq!(wheel.cancel(&2), Some(10));
    assert_eq!(
        wheel.next_wake_ms(),
        Some(20),
        "the timers due at 11 should cause an immediate wake"
    );
    assert_eq!(wheel.reschedule(30, 4), Some(11));
    wheel.validate();
    out.clear();
    assert!(!wheel.expire(20, 2, &mut out), "only two due timers should have been left");
    assert_eq!(out, [(11, 3), (11, 5)]);
    assert_eq!(expire(&mut wheel, 30), [(30, 4)]);
}

#[test]
fn time_never_moves_back() {
    let mut wheel = wheel(1, 4, 1_000);
    assert_eq!(expire(&mut wheel, 10), []);
    wheel.insert(1_000, 1);
    assert_eq!(wheel.next_wake_ms(), Some(1_000));
    assert_eq!(expire(&mut wheel, 10), [(1_000, 1)], "time 10 should be treated as 1000");
}

#[test]
fn timers_fire_at_u64_max() {
    for (tick_ms, levels) in [(1, 1), (1, 4), (10, 3), (999, 8)] {
        let mut wheel = wheel(tick_ms, levels, 5);
        wheel.insert(u64::MAX, 1);
        wheel.insert(u64::MAX - 1, 2);
        assert_eq!(wheel.due_of(&1), Some(u64::MAX));
        let mut last = expire(&mut wheel, u64::MAX - 1);
        assert!(last.is_empty() || last == [(u64::MAX - 1, 2)], "{last:?}");
        assert_eq!(wheel.next_wake_ms(), Some(u64::MAX));
        last.extend(expire(&mut wheel, u64::MAX));
        last.sort_unstable();
        assert_eq!(last, [(u64::MAX - 1, 2), (u64::MAX, 1)]);
        wheel.insert(u64::MAX, 3);
        assert_eq!(expire(&mut wheel, u64::MAX), [(u64::MAX, 3)]);
    }
}

#[test]
fn single_timer_needs_few_wakes() {
    for levels in 1..=8 {
        for bit in 0..64 {
            let mut wheel = wheel(1, levels, 77);
            wheel.insert((1 << bit) + 12_345, 1);
            let mut wakes = 0;
            let mut out = Vec::new();
            while let Some(wake_ms) = wheel.next_wake_ms() {
                wheel.expire(wake_ms, 1, &mut out);
                wakes += 1;
            }
            assert_eq!(out.len(), 1);
            assert!(wakes <= 16, "{wakes} wakes, {levels} levels, bit {bit}");
        }
    }
}

#[test]
fn empty_time_ranges_take_constant_work() {
    let start_ms = 1_760_000_000_123;
    let mut wheel = wheel(1, 4, start_ms);
    expire(&mut wheel, start_ms + TEN_YEARS_MS);
    assert_eq!(wheel.slots.steps, 1, "an empty wheel should take one step");

    // One timer cascades through the overflow slots and the rows. Each move counts as two steps
    // (visit the slot, move the timer), however much time it skips.
    wheel.insert(start_ms + 2 * TEN_YEARS_MS, 1);
    wheel.slots.steps = 0;
    assert_eq!(expire(&mut wheel, start_ms + 2 * TEN_YEARS_MS - 1), []);
    assert_eq!(expire(&mut wheel, start_ms + 2 * TEN_YEARS_MS).len(), 1);
    assert!(wheel.slots.steps <= 50, "{} steps", wheel.slots.steps);

    // With timers on both sides of an empty range, the range's length adds no work.
    let now_ms = start_ms + 2 * TEN_YEARS_MS;
    let later_ms = start_ms + 3 * TEN_YEARS_MS;
    for id in 0..100 {
        wheel.insert(now_ms + 1 + id, id);
        wheel.insert(later_ms + id, 100 + id);
    }
    wheel.slots.steps = 0;
    assert_eq!(expire(&mut wheel, later_ms + 100).len(), 200);
    assert!(wheel.slots.steps <= 200 * 20, "{} steps", wheel.slots.steps);
}

#[test]
fn clear_removes_timers_but_keeps_time() {
    let mut wheel = wheel(1, 4, 0);
    let fresh_bytes = wheel.allocated_bytes();
    for id in 0..5_000 {
        wheel.insert(id * 37, id);
    }
    expire(&mut wheel, 100);
    wheel.clear();
    wheel.validate();
    assert_eq!((wheel.len(), wheel.next_wake_ms(), wheel.contains(&99)), (0, None, false));
    assert_eq!(wheel.allocated_bytes(), fresh_bytes);
    wheel.insert(90, 1);
    assert_eq!(expire(&mut wheel, 0), [(90, 1)], "the wheel's time should still be 100");
}

#[test]
fn due_times_at_32_bit_boundaries_stay_exact() {
    const WRAP_MS: u64 = 1 << 32;
    let now_ms = 400 * WRAP_MS - 5_000;
    let floor_ms = now_ms - 9 * 24 * 3_600_000;
    let edges = [floor_ms, 400 * WRAP_MS, floor_ms + WRAP_MS, 402 * WRAP_MS];
    let due_times: Vec<u64> = edges.into_iter().flat_map(|edge| edge - 3..edge + 3).collect();
    for tick_ms in [1, 7, TICK_MS_MAX] {
        let mut wheel = wheel(tick_ms, 4, now_ms);
        for &due_ms in &due_times {
            wheel.insert(due_ms, due_ms);
        }
        // Expire one at a time, so that the rest stay in the wheel while its time is far past their
        // due times.
        let mut out = Vec::new();
        while wheel.expire(500 * WRAP_MS, 1, &mut out) {
            wheel.validate();
        }
        assert_eq!(out, due_times.iter().map(|&due_ms| (due_ms, due_ms)).collect::<Vec<_>>());
    }
}

/// Returns a wheel with `count` timers due in the next half hour, and their IDs, shuffled.
fn filled_wheel(rng: &mut StdRng, count: usize) -> (Wheel<Id>, Vec<Id>) {
    let mut wheel = Wheel::new(WheelConfig::default(), 0);
    let mut ids: Vec<Id> = (0..count).map(|_| random_id(rng)).collect();
    for &id in &ids {
        wheel.insert(rng.random_range(0..1_800_000), id);
    }
    ids.shuffle(rng);
    (wheel, ids)
}

#[test]
fn memory_shrinks_with_timer_count() {
    const COUNT: usize = 200_000;
    let seed = seed::one();
    let rng = &mut seed.rng();
    let (mut wheel, ids) = filled_wheel(rng, COUNT);
    let full_bytes = wheel.allocated_bytes();
    assert!(full_bytes < COUNT * 40, "{full_bytes} bytes");

    // Remove timers by a mix of cancellation and expiry. Memory must stay proportional to the timer
    // count throughout.
    let mut now_ms = 0;
    let mut out = Vec::new();
    for (step, id) in ids.iter().enumerate() {
        wheel.cancel(id);
        if step % 1_000 == 0 {
            now_ms += 10_000;
            wheel.expire(now_ms, 1_000, &mut out);
            let bytes = wheel.allocated_bytes();
            let bytes_max = SLACK_BYTES_MAX + wheel.len() * TIMER_BYTES_MAX;
            assert!(bytes <= bytes_max, "{bytes} bytes for {} timers", wheel.len());
            if step % 20_000 == 0 {
                wheel.validate();
            }
        }
    }
    assert!(out.len() > COUNT / 4, "{} expired", out.len());
    assert!(wheel.is_empty());
    wheel.validate();
    assert!(wheel.allocated_bytes() <= EMPTY_BYTES_MAX, "{}", wheel.allocated_bytes());
}

#[test]
fn scattered_survivors_do_not_hold_memory() {
    let seed = seed::one();
    let rng = &mut seed.rng();
    let (mut wheel, ids) = filled_wheel(rng, 200_000);
    let (cancelled, survivors) = ids.split_at(199_900);
    for id in cancelled {
        assert!(wheel.cancel(id).is_some());
    }
    wheel.validate();
    assert!(survivors.iter().all(|id| wheel.contains(id)));
    let bytes_max = SLACK_BYTES_MAX + survivors.len() * TIMER_BYTES_MAX;
    assert!(wheel.allocated_bytes() <= bytes_max, "{}", wheel.allocated_bytes());
    let mut wakes = 0;
    let mut out = Vec::new();
    while let Some(wake_ms) = wheel.next_wake_ms() {
        wheel.expire(wake_ms, 10, &mut out);
        wakes += 1;
    }
    assert_eq!(out.len(), survivors.len());
    assert!(out.is_sorted_by_key(|&(due_ms, _)| due_ms));
    assert!(wakes <= 400, "{wakes} wakes");
}

#[test]
#[ignore = "ci: slow"]
fn long_churn_does_not_grow_memory() {
    const ALIVE: usize = 1_000;
    let seed = seed::one();
    let rng = &mut seed.rng();
    let (mut wheel, mut ids) = filled_wheel(rng, ALIVE);
    let mut bytes_max = 0;
    for step in 0..2_000_000 {
        let id = &mut ids[step % ALIVE];
        assert!(wheel.cancel(id).is_some());
        *id = random_id(rng);
        wheel.insert(rng.random_range(0..1_800_000), *id);
        bytes_max = bytes_max.max(wheel.allocated_bytes());
    }
    wheel.validate();
    assert!(bytes_max <= SLACK_BYTES_MAX + ALIVE * TIMER_BYTES_MAX, "{bytes_max} bytes");
}
