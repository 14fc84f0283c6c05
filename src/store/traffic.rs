//! Counts what is asked of the state, and tells from that what RocksDB should be tuned for.
//!
//! Few files and indexes in memory make reads cheap, and are wasted while tasks only pour in. So a *bulk load* gets fewer and wider
//! merges, and indexes get room in the cache only when the state is read often.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Rows put in a second that can be a bulk load: those of about 50,000 tasks.
const BULK_ROWS_PER_SECOND: f64 = 150_000.0;
/// A bulk load puts at least this many rows for each read or removal. Tasks that fire, or that have keys, are far from that.
const BULK_PUTS_PER_READ: u64 = 20;
/// A shorter pause does not end a bulk load.
const BULK_PAUSE_MAX: Duration = Duration::from_millis(1_500);
/// Reads in a second that are worth memory for indexes. Fewer cost little even if each has to go to the files.
const FREQUENT_READS_PER_SECOND: f64 = 1_000.0;

/// Counts since the last [`Pattern::update`].
#[derive(Default)]
pub(crate) struct Traffic {
    puts: AtomicU64,
    removals: AtomicU64,
    reads: AtomicU64,
}

impl Traffic {
    pub fn count_writes(&self, puts: u64, removals: u64) {
        self.puts.fetch_add(puts, Relaxed);
        self.removals.fetch_add(removals, Relaxed);
    }

    /// Lookups of one key, or seeks.
    pub fn count_reads(&self, reads: usize) {
        self.reads.fetch_add(reads as u64, Relaxed);
    }
}

/// How the state has been used lately.
#[derive(Default)]
pub(crate) struct Pattern {
    /// Time until a bulk load counts as over, unless it goes on.
    bulk_left: Duration,
    pub is_read_often: bool,
}

impl Pattern {
    pub fn is_bulk_load(&self) -> bool {
        !self.bulk_left.is_zero()
    }

    /// Takes the counts of the time `passed`. While `merges_behind`, new tasks are refused, which is no sign that the load has ended.
    pub fn update(&mut self, traffic: &Traffic, passed: Duration, merges_behind: bool) {
        let [puts, removals, reads] =
            [&traffic.puts, &traffic.removals, &traffic.reads].map(|count| count.swap(0, Relaxed));
        let per_second = |count: u64| count as f64 / passed.as_secs_f64().max(1.0);
        let mostly_puts = puts >= BULK_PUTS_PER_READ * (reads + removals);
        self.is_read_often = !mostly_puts && per_second(reads) >= FREQUENT_READS_PER_SECOND;
        if mostly_puts && per_second(puts) >= BULK_ROWS_PER_SECOND {
            self.bulk_left = BULK_PAUSE_MAX;
        } else if !merges_behind {
            self.bulk_left = self.bulk_left.saturating_sub(passed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether it is a bulk load, and whether it is read often, after one more second with these counts.
    fn after(pattern: &mut Pattern, (puts, removals, reads): (u64, u64, usize), behind: bool) -> (bool, bool) {
        let traffic = Traffic::default();
        traffic.count_writes(puts, removals);
        traffic.count_reads(reads);
        pattern.update(&traffic, Duration::from_secs(1), behind);
        (pattern.is_bulk_load(), pattern.is_read_often)
    }

    #[test]
    fn a_bulk_load_is_many_puts_and_little_else() {
        let first = |counts| after(&mut Pattern::default(), counts, false);
        assert_eq!(first((600_000, 0, 2_000)), (true, false), "batches");
        assert_eq!(first((30_000, 0, 100)), (false, false), "few batches");
        assert_eq!(first((600_000, 0, 150_000)), (false, true), "batches with keys");
        assert_eq!(first((600_000, 60_000, 2_000)), (false, true), "batches beside removals");
        assert_eq!(first((0, 0, 100)), (false, false), "an idle node");
    }

    #[test]
    fn a_bulk_load_outlasts_a_short_pause_and_refusals() {
        let mut pattern = Pattern::default();
        assert!(!after(&mut pattern, (0, 0, 0), true).0, "refusals begin none");
        after(&mut pattern, (600_000, 0, 0), false);
        let goes_on = [true, true, true, false, false].map(|behind| after(&mut pattern, (0, 0, 0), behind).0);
        assert_eq!(goes_on, [true, true, true, true, false]);
    }
}
