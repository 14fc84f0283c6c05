//! Compacts the state column family when most of its rows have been deleted.
//!
//! Universal compaction starts when enough files of similar size have accumulated. After a million
//! tasks have fired or been cancelled, that can take months on a quiet node. Until then the deleted
//! rows use disk space, and every scan has to skip them and their tombstones.
//!
//! RocksDB's own deletion trigger considers one file at a time, and would rewrite a large file for
//! every small file of tombstones. This module instead periodically counts the tombstones in all
//! files together. It starts a compaction only if the compaction would drop at least as many
//! entries as it copies.

use std::io;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use boomerang_base::critical;
use rocksdb::{CompactOptions, DBWithThreadMode, MultiThreaded};

use crate::space::DiskSpace;

type Db = DBWithThreadMode<MultiThreaded>;

/// Time between checks, which is also the minimum time between two tombstone compactions.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(300);
/// Minimum number of tombstones worth a compaction. About 100,000 deleted tasks leave this many.
const TOMBSTONES_MIN: u64 = 300_000;

/// Owns the background thread. Dropping it cancels any running compaction and joins the thread.
pub(crate) struct TombstoneCompactor {
    db: Weak<Db>,
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl TombstoneCompactor {
    /// `dir` is the database directory.
    pub fn start(
        db: &Arc<Db>,
        family: &'static str,
        dir: &Path,
        poll_interval: Duration,
    ) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let (weak, dir) = (Arc::downgrade(db), dir.to_owned());
        let run = move || {
            while stopped.recv_timeout(poll_interval) == Err(RecvTimeoutError::Timeout)
                && let Some(db) = weak.upgrade()
            {
                let free_bytes = DiskSpace { path: dir.clone() }.free_bytes().unwrap_or(0);
                compact_if_needed(&db, family, free_bytes);
            }
        };
        let thread = std::thread::Builder::new().name("store-sweep".into());
        let thread = thread.spawn(|| critical::run("tombstone compactor", run))?;
        Ok(Self { db: Arc::downgrade(db), running: Some((stop, thread)) })
    }
}

impl Drop for TombstoneCompactor {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.running.take() else { return };
        drop(stop);
        if let Some(db) = self.db.upgrade() {
            // Closing the database would do this first anyway.
            db.cancel_all_background_work(false);
        }
        let _ = thread.join();
    }
}

fn compact_if_needed(db: &Db, family: &str, free_bytes: u64) {
    let Ok(mut files) = db.live_files() else { return };
    files.retain(|file| file.column_family_name == family);
    // RocksDB loads the statistics of only 20 more files after each flush or compaction. A file
    // whose statistics are not loaded yet reports 0 entries, which would distort the totals.
    if files.iter().any(|file| file.num_entries == 0) {
        return;
    }
    let entries: u64 = files.iter().map(|file| file.num_entries).sum();
    let tombstones: u64 = files.iter().map(|file| file.num_deletions).sum();
    let bytes: u64 = files.iter().map(|file| file.size as u64).sum();
    // Each tombstone is dropped together with the row it deletes. So if a quarter of the entries
    // are tombstones, a compaction drops half of all entries. Also check the free space, because a
    // compaction that fills the disk is fatal.
    if tombstones < TOMBSTONES_MIN || 4 * tombstones < entries || free_bytes < 2 * bytes {
        return;
    }
    tracing::debug!(entries, tombstones, bytes, "compacting state to drop deleted rows");
    let mut options = CompactOptions::default();
    // Let automatic compactions continue, or newly flushed files would accumulate until writes
    // stall.
    options.set_exclusive_manual_compaction(false);
    let family = db.cf_handle(family).expect("column family exists");
    db.compact_range_cf_opt(&family, None::<&[u8]>, None::<&[u8]>, &options);
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::time::Instant;

    use rocksdb::{DBCompactionStyle, Options, WriteBatch};

    use super::*;

    const FAMILY: &str = "default";
    const ROWS: u64 = 4 * TOMBSTONES_MIN;

    fn open(dir: &Path) -> Arc<Db> {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_compaction_style(DBCompactionStyle::Universal);
        options.set_disable_auto_compactions(true);
        Arc::new(Db::open_cf_with_opts(&options, dir, [(FAMILY, options.clone())]).unwrap())
    }

    /// Applies `change` to each row and flushes the result to a new file.
    fn write(db: &Db, rows: Range<u64>, change: fn(&mut WriteBatch, [u8; 8])) {
        let mut batch = WriteBatch::default();
        rows.for_each(|row| change(&mut batch, row.to_be_bytes()));
        db.write_without_wal(batch).unwrap();
        db.flush().unwrap();
    }

    fn entries(db: &Db) -> u64 {
        db.live_files().unwrap().iter().map(|file| file.num_entries).sum()
    }

    #[test]
    fn compacts_when_mostly_deleted_and_disk_has_space() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(dir.path());
        write(&db, 0..ROWS, |batch, key| batch.put(key, []));
        write(&db, 0..ROWS / 4, |batch, key| batch.single_delete(key));
        compact_if_needed(&db, FAMILY, u64::MAX);
        assert_eq!(entries(&db), ROWS + ROWS / 4, "should not compact while most rows are live");
        write(&db, ROWS / 4..ROWS / 2, |batch, key| batch.single_delete(key));
        compact_if_needed(&db, FAMILY, 1_000);
        assert_eq!(entries(&db), ROWS + ROWS / 2, "should not compact without enough disk space");

        let compactor =
            TombstoneCompactor::start(&db, FAMILY, dir.path(), Duration::from_millis(1)).unwrap();
        let started = Instant::now();
        while entries(&db) != ROWS / 2 {
            assert!(
                started.elapsed() < Duration::from_secs(60),
                "{} entries are left",
                entries(&db)
            );
            std::thread::yield_now();
        }
        drop((compactor, db));
        assert_eq!(open(dir.path()).get((ROWS - 1).to_be_bytes()).unwrap(), Some(Vec::new()));
    }
}
