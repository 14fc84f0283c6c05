//! Counts state reads and writes, and classifies the workload so that RocksDB can be tuned for it.
//!
//! Frequent compactions and cached indexes make reads cheap, but are wasted while tasks are only
//! being created. So during a *bulk load* (many puts, few reads or deletes), compactions are
//! rarer and merge more files at once. The cache grows to hold the indexes only while the state is
//! read often.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Minimum put rate of a bulk load, which corresponds to about 20,000 tasks per second. It must be
/// well below the rate of a small cluster that is compacting. Otherwise a compaction would end the
/// bulk load, which starts more compactions.
const BULK_ROWS_PER_SECOND: f64 = 60_000.0;
/// Minimum number of puts per read or delete in a bulk load. The ratio falls far below this when
/// tasks fire or are created with idempotency keys, because both cause many reads or deletes.
const BULK_PUTS_PER_READ: u64 = 20;
/// A bulk load ends once its criteria have not been met for this long.
const BULK_PAUSE_MAX: Duration = Duration::from_millis(1_500);
/// Read rate at which caching indexes is worth the memory. Below it, reads cost little even if they
/// all miss the cache.
const FREQUENT_READS_PER_SECOND: f64 = 1_000.0;
/// Caching indexes stops after this long without frequent reads. It is longer than a minute, so that
/// tasks that are due every minute keep the cache.
const QUIET_AFTER: Duration = Duration::from_secs(90);

/// Counts since the last [`Workload::update`].
#[derive(Default)]
pub(crate) struct Traffic {
    puts: AtomicU64,
    deletes: AtomicU64,
    reads: AtomicU64,
}

impl Traffic {
    pub fn count_writes(&self, puts: u64, deletes: u64) {
        self.puts.fetch_add(puts, Relaxed);
        self.deletes.fetch_add(deletes, Relaxed);
    }

    /// Counts point lookups and seeks.
    pub fn count_reads(&self, reads: usize) {
        self.reads.fetch_add(reads as u64, Relaxed);
    }
}

/// Classification of the recent workload.
#[derive(Default)]
pub(crate) struct Workload {
    /// Time until the bulk load is considered over, unless it continues.
    bulk_remaining: Duration,
    pub is_read_often: bool,
    /// Time since the state was last read often.
    since_frequent_reads: Duration,
}

impl Workload {
    pub fn is_bulk_load(&self) -> bool {
        !self.bulk_remaining.is_zero()
    }

    pub fn is_quiet(&self) -> bool {
        self.since_frequent_reads >= QUIET_AFTER
    }

    /// Reclassifies the workload from the counts in `traffic`, and resets them. `elapsed` is the
    /// time that the counts cover.
    ///
    /// A bulk load does not end while `compaction_behind` is set. The node then rejects new tasks,
    /// so a low put rate does not mean that clients have stopped sending them.
    pub fn update(&mut self, traffic: &Traffic, elapsed: Duration, compaction_behind: bool) {
        let [puts, deletes, reads] =
            [&traffic.puts, &traffic.deletes, &traffic.reads].map(|count| count.swap(0, Relaxed));
        let per_second = |count: u64| count as f64 / elapsed.as_secs_f64().max(1.0);
        let mostly_puts = puts >= BULK_PUTS_PER_READ * (reads + deletes);
        self.is_read_often = !mostly_puts && per_second(reads) >= FREQUENT_READS_PER_SECOND;
        self.since_frequent_reads =
            if self.is_read_often { Duration::ZERO } else { self.since_frequent_reads + elapsed };
        if mostly_puts && per_second(puts) >= BULK_ROWS_PER_SECOND {
            self.bulk_remaining = BULK_PAUSE_MAX;
        } else if !compaction_behind {
            self.bulk_remaining = self.bulk_remaining.saturating_sub(elapsed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second with these counts, and returns `(is_bulk_load, is_read_often)`.
    fn run_one_second(
        workload: &mut Workload,
        (puts, deletes, reads): (u64, u64, usize),
        compaction_behind: bool,
    ) -> (bool, bool) {
        let traffic = Traffic::default();
        traffic.count_writes(puts, deletes);
        traffic.count_reads(reads);
        workload.update(&traffic, Duration::from_secs(1), compaction_behind);
        (workload.is_bulk_load(), workload.is_read_often)
    }

    #[test]
    fn bulk_load_needs_many_puts_and_few_reads() {
        let classify = |counts| run_one_second(&mut Workload::default(), counts, false);
        assert_eq!(classify((600_000, 0, 2_000)), (true, false), "batches");
        assert_eq!(classify((90_000, 0, 300)), (true, false), "batches on a slow cluster");
        assert_eq!(classify((30_000, 0, 100)), (false, false), "few batches");
        assert_eq!(classify((600_000, 0, 150_000)), (false, true), "batches with idempotency keys");
        assert_eq!(
            classify((600_000, 60_000, 2_000)),
            (false, true),
            "batches with concurrent deletes"
        );
        assert_eq!(classify((0, 0, 100)), (false, false), "an idle node");
    }

    #[test]
    fn bulk_load_survives_short_pause_and_compaction_backlog() {
        let mut workload = Workload::default();
        assert!(
            !run_one_second(&mut workload, (0, 0, 0), true).0,
            "a compaction backlog should not start a bulk load"
        );
        run_one_second(&mut workload, (600_000, 0, 0), false);
        let is_bulk_load = [true, true, true, false, false]
            .map(|compaction_behind| run_one_second(&mut workload, (0, 0, 0), compaction_behind).0);
        assert_eq!(is_bulk_load, [true, true, true, true, false]);
    }
}
