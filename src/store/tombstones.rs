//! Merges the files of the state when most of what they hold has been removed.
//!
//! Files are merged when enough of one size have gathered. After a million tasks have fired or were cancelled, a quiet node may wait
//! for that for months: the rows keep their room on the disk, and every walk steps over them and their tombstones. RocksDB's own
//! trigger looks at one file at a time, and would copy a large file for each small one that a drain leaves. So this looks at all files together,
//! and seldom: a merge then copies no more rows than it drops.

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

/// Time between two looks, and so between two such merges.
pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(300);
/// Fewer do no harm: those of about 100,000 tasks.
const TOMBSTONES_MIN: u64 = 300_000;

/// The thread that looks. It does not outlive this, and a merge that is under way is given up.
pub(crate) struct Sweeper {
    db: Weak<Db>,
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Sweeper {
    /// `folder` is that of the database.
    pub fn start(db: &Arc<Db>, family: &'static str, folder: &Path, look_every: Duration) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let (weak, folder) = (Arc::downgrade(db), folder.to_owned());
        let looks = move || {
            while stopped.recv_timeout(look_every) == Err(RecvTimeoutError::Timeout)
                && let Some(db) = weak.upgrade()
            {
                let free_bytes = DiskSpace { path: folder.clone() }.free_bytes().unwrap_or(0);
                sweep(&db, family, free_bytes);
            }
        };
        let thread = std::thread::Builder::new().name("store-sweep".into());
        let thread = thread.spawn(|| critical::run("who merges away what was removed", looks))?;
        Ok(Self { db: Arc::downgrade(db), running: Some((stop, thread)) })
    }
}

impl Drop for Sweeper {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.running.take() else { return };
        drop(stop);
        if let Some(db) = self.db.upgrade() {
            // The first thing that closing it does anyway.
            db.cancel_all_background_work(false);
        }
        let _ = thread.join();
    }
}

fn sweep(db: &Db, family: &str, free_bytes: u64) {
    let Ok(mut files) = db.live_files() else { return };
    files.retain(|file| file.column_family_name == family);
    // RocksDB reads the counts of twenty files after each flush or merge, and says 0 for the others until then.
    if files.iter().any(|file| file.num_entries == 0) {
        return;
    }
    let entries: u64 = files.iter().map(|file| file.num_entries).sum();
    let tombstones: u64 = files.iter().map(|file| file.num_deletions).sum();
    let bytes: u64 = files.iter().map(|file| file.size as u64).sum();
    // Each tombstone takes a row with it. A merge that fills the disk would be the node's end.
    if tombstones < TOMBSTONES_MIN || 4 * tombstones < entries || free_bytes < 2 * bytes {
        return;
    }
    tracing::info!(entries, tombstones, bytes, "merging the files of the state: most of their rows were removed");
    let mut options = CompactOptions::default();
    // Or the files that are flushed meanwhile would gather until writes have to wait.
    options.set_exclusive_manual_compaction(false);
    let family = db.cf_handle(family).expect("opened with this family");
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

    fn open(folder: &Path) -> Arc<Db> {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_compaction_style(DBCompactionStyle::Universal);
        options.set_disable_auto_compactions(true);
        Arc::new(Db::open_cf_with_opts(&options, folder, [(FAMILY, options.clone())]).unwrap())
    }

    /// Into a file of their own.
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
    fn files_are_merged_once_most_of_them_is_removed_and_the_disk_has_room() {
        let folder = tempfile::tempdir().unwrap();
        let db = open(folder.path());
        write(&db, 0..ROWS, |batch, key| batch.put(key, []));
        write(&db, 0..ROWS / 4, |batch, key| batch.single_delete(key));
        sweep(&db, FAMILY, u64::MAX);
        assert_eq!(entries(&db), ROWS + ROWS / 4, "more rows would be copied than dropped");
        write(&db, ROWS / 4..ROWS / 2, |batch, key| batch.single_delete(key));
        sweep(&db, FAMILY, 1_000);
        assert_eq!(entries(&db), ROWS + ROWS / 2, "the disk has no room for the copy");

        let sweeper = Sweeper::start(&db, FAMILY, folder.path(), Duration::from_millis(1)).unwrap();
        let began = Instant::now();
        while entries(&db) != ROWS / 2 {
            assert!(began.elapsed() < Duration::from_secs(60), "{} entries are left", entries(&db));
            std::thread::yield_now();
        }
        drop((sweeper, db));
        assert_eq!(open(folder.path()).get((ROWS - 1).to_be_bytes()).unwrap(), Some(Vec::new()));
    }
}
