//! Sliding one-second counter with 50 ms resolution. It never undercounts.
//!
//! A quota holds in any one second, yet a single batch may use all of it. A token bucket with that
//! burst size would admit twice the quota in the first second.

use tokio::time::{Duration, Instant};

const PART: Duration = Duration::from_millis(50);
/// A whole second, and the part that has begun.
const PARTS: usize = 21;

#[derive(Debug, Clone)]
pub(super) struct Window {
    /// The number of the part that was counted into last is that of its place, and of each turn.
    parts: [u64; PARTS],
    began: Instant,
    now: u64,
}

impl Window {
    pub fn starting_at(began: Instant) -> Self {
        Self { parts: [0; PARTS], began, now: 0 }
    }

    fn part_at(&self, at: Instant) -> u64 {
        let parts = at.saturating_duration_since(self.began).as_millis() / PART.as_millis();
        u64::try_from(parts).expect("no process runs for so long")
    }

    fn place(part: u64) -> usize {
        usize::try_from(part % PARTS as u64).expect("an index")
    }

    /// Forgets what was more than a second ago.
    fn move_on(&mut self, at: Instant) {
        let now = self.part_at(at).max(self.now);
        for part in self.now + 1..=now.min(self.now + PARTS as u64) {
            self.parts[Self::place(part)] = 0;
        }
        self.now = now;
    }

    /// How many more there may be, so that there are no more than `most` in any one second; and when there may be more than these.
    pub fn room(&mut self, at: Instant, most: u64) -> (u64, Duration) {
        self.move_on(at);
        let room = most.saturating_sub(self.parts.iter().sum());
        let oldest = (self.now + 1..).take(PARTS).find(|part| self.parts[Self::place(*part)] > 0);
        // That place is counted into anew when its turn comes; with a limit of none there is none.
        let again = oldest.unwrap_or(self.now + PARTS as u64);
        let again_at = self.began + PART * u32::try_from(again).unwrap_or(u32::MAX);
        (room, again_at.saturating_duration_since(at).max(Duration::from_millis(1)))
    }

    pub fn add(&mut self, at: Instant, count: u64) {
        self.move_on(at);
        self.parts[Self::place(self.now)] += count;
    }
}

#[cfg(test)]
mod tests {
    use boomerang_testkit::seed;
    use rand::RngExt;

    use super::*;

    #[test]
    fn no_second_has_more_than_the_most_and_a_steady_second_has_nearly_as_many() {
        let mut rng = seed::one().rng();
        let (began, most) = (Instant::now(), 100);
        let mut window = Window::starting_at(began);
        let mut taken: Vec<(u64, u64)> = Vec::new();
        let mut at_ms = 0;
        while at_ms < 20_000 {
            let at = began + Duration::from_millis(at_ms);
            let (room, again) = window.room(at, most);
            let count = room.min(rng.random_range(1..40));
            window.add(at, count);
            taken.push((at_ms, count));
            at_ms += match room {
                0 => u64::try_from(again.as_millis()).unwrap(),
                _ => rng.random_range(1..20),
            };
        }
        for (from, _) in &taken {
            let within = taken.iter().filter(|(at, _)| (*from..from + 1_000).contains(at));
            assert!(within.map(|(_, count)| count).sum::<u64>() <= most, "from {from} on");
        }
        let all: u64 = taken.iter().map(|(_, count)| count).sum();
        assert!(all >= 20 * most * 9 / 10, "{all} in 20 seconds");
    }

    #[test]
    fn who_is_refused_is_told_when_to_come_again() {
        let began = Instant::now();
        let mut window = Window::starting_at(began);
        window.add(began + Duration::from_millis(70), 5);
        let at = began + Duration::from_millis(400);
        let (room, again) = window.room(at, 5);
        assert_eq!((room, again), (0, Duration::from_millis(700)));
        assert_eq!(window.room(at + again, 5).0, 5);
        assert_eq!(window.room(at, 0).0, 0, "and somebody who may register nothing");
    }
}
