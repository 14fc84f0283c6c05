//! Frees the disk space of deleted database files gradually.
//!
//! After a compaction, RocksDB deletes hundreds of megabytes at once. On a file system mounted with
//! `discard`, as on many cloud machines, the next log sync then stalls for hundreds of
//! milliseconds. RocksDB can rate-limit deletions, but its Rust bindings do not expose that.
//!
//! Instead, a thread keeps the database files open, so that deleting a file does not free its
//! blocks. The thread then truncates each deleted file in chunks. Nothing is persisted: when the
//! process exits, the OS frees the remaining blocks. A disk that is short of space gets them back
//! at once.
//!
//! A file is truncated only if:
//!
//! 1. it has no links left, so a [checkpoint](crate::Store::save_copy) keeps it, and
//! 2. no process holds a [`ReaderLock`]. Such a process opened the database read-only before the
//!    node started, and may still be reading the file.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use boomerang_base::critical;

use crate::space::{self, STAT_BLOCK_BYTES};

/// How often the directory is scanned. A file that is created and deleted between two scans is
/// missed, and is freed all at once.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CHUNK_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum number of bytes freed per chunk, which amounts to 100 MB per second. Files smaller than
/// this are not tracked.
const CHUNK_BYTES: u64 = 1 << 20;
/// Each chunk frees at least `backlog / BACKLOG_DIVISOR` bytes, where the backlog is the total size
/// of the unlinked files. Chunks thus grow with the backlog, so fast compactions cannot fill the
/// disk.
const BACKLOG_DIVISOR: u64 = 1_000;

/// Handle to the truncation thread, which exits when this is dropped.
pub(crate) struct FileDeleter {
    _stop: mpsc::Sender<()>,
    /// The space that SST and blob files took at the last scan. It includes the files that a
    /// compaction is writing, and deleted files that are not freed yet.
    pub allocated_bytes: Arc<AtomicU64>,
}

pub(crate) const DATA_EXTENSIONS: &[&str] = &["sst", "blob"];

pub(crate) fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|found| extensions.iter().any(|extension| found == *extension))
}

/// The space that the files in `dir` with these extensions take, including preallocated blocks.
pub(crate) fn disk_bytes(dir: &Path, extensions: &[&str]) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.filter(|entry| has_extension(&entry.path(), extensions));
    let stats = files.filter_map(|file| file.metadata().ok());
    stats.map(|stats| stats.len().max(stats.blocks() * STAT_BLOCK_BYTES)).sum()
}

/// A shared lock on the database directory. While it is held, no process truncates files there.
pub(crate) struct ReaderLock {
    _locked: File,
}

impl ReaderLock {
    /// Returns `None` if the file system cannot lock directories. That is safe, because
    /// [`FileDeleter`] then cannot take its lock either and truncates nothing.
    pub fn acquire(dir: &Path) -> Option<Self> {
        let dir = File::open(dir).ok()?;
        dir.lock_shared().ok().map(|()| Self { _locked: dir })
    }
}

impl FileDeleter {
    /// Starts the truncation thread, which keeps at most `open_max` files open. Any other file is
    /// freed all at once when it is deleted.
    pub fn start(dir: &Path, open_max: usize) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let mut files = OpenFiles::new(dir, open_max);
        let allocated_bytes = Arc::new(AtomicU64::new(disk_bytes(dir, DATA_EXTENSIONS)));
        let published = allocated_bytes.clone();
        let run = move || {
            let mut last_scan = Instant::now();
            while stopped.recv_timeout(files.sleep_duration()) == Err(RecvTimeoutError::Timeout) {
                if last_scan.elapsed() >= POLL_INTERVAL {
                    last_scan = Instant::now();
                    // List the files first, so that one that is deleted meanwhile is not missed.
                    let linked_bytes = disk_bytes(&files.dir, DATA_EXTENSIONS);
                    files.scan();
                    published.store(linked_bytes + files.backlog(), Ordering::Relaxed);
                }
                files.truncate_chunk();
            }
        };
        std::thread::Builder::new()
            .name("store-free".into())
            .spawn(|| critical::run("file deleter", run))?;
        Ok(Self { _stop: stop, allocated_bytes })
    }
}

/// The database files that the truncation thread keeps open. I/O errors are ignored, because they
/// only cause a file to be freed all at once.
struct OpenFiles {
    dir: PathBuf,
    open_max: usize,
    linked: HashMap<PathBuf, File>,
    /// Unlinked files and their remaining sizes in bytes.
    deleted: Vec<(File, u64)>,
}

impl OpenFiles {
    fn new(dir: &Path, open_max: usize) -> Self {
        Self { dir: dir.to_owned(), open_max, linked: HashMap::new(), deleted: Vec::new() }
    }

    fn sleep_duration(&self) -> Duration {
        if self.deleted.is_empty() { POLL_INTERVAL } else { CHUNK_INTERVAL }
    }

    fn backlog(&self) -> u64 {
        self.deleted.iter().map(|(_, bytes)| bytes).sum()
    }

    fn scan(&mut self) {
        for (_, file) in self.linked.extract_if(|path, _| !path.exists()) {
            if let Ok(metadata) = file.metadata()
                && metadata.nlink() == 0
                && File::open(&self.dir).is_ok_and(|dir| dir.try_lock().is_ok())
            {
                self.deleted.push((file, metadata.len()));
            }
        }
        if !self.deleted.is_empty()
            && space::free_bytes(&self.dir).is_ok_and(|free| free < self.backlog())
        {
            self.deleted.clear();
        }
        for entry in std::fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let path = entry.path();
            // Blob files are many and long-lived, and must leave descriptors for the other files.
            let is_blob = has_extension(&path, &["blob"]);
            let open_max = if is_blob { self.open_max / 2 } else { self.open_max };
            if self.linked.len() + self.deleted.len() < open_max
                && has_extension(&path, DATA_EXTENSIONS)
                && !self.linked.contains_key(&path)
                && entry.metadata().is_ok_and(|metadata| metadata.len() > CHUNK_BYTES)
                && let Ok(file) = File::options().write(true).open(&path)
            {
                self.linked.insert(path, file);
            }
        }
    }

    fn truncate_chunk(&mut self) {
        let backlog = self.backlog();
        let Some((file, bytes)) = self.deleted.pop() else { return };
        let remaining = bytes.saturating_sub(CHUNK_BYTES.max(backlog / BACKLOG_DIVISOR));
        if remaining > 0 && file.set_len(remaining).is_ok() {
            self.deleted.push((file, remaining));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates an SST file of `3 * CHUNK_BYTES`, runs `action` and one truncation, and returns
    /// the remaining length in units of `CHUNK_BYTES`.
    fn length_after<T>(open_max: usize, action: impl FnOnce(&Path) -> T) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("1.sst");
        let sst_file = File::create(&path).unwrap();
        sst_file.set_len(3 * CHUNK_BYTES).unwrap();
        let mut files = OpenFiles::new(dir.path(), open_max);
        files.scan();
        let _guard = action(&path);
        files.scan();
        files.truncate_chunk();
        let length = sst_file.metadata().unwrap().len() / CHUNK_BYTES;
        (0..2).for_each(|_| files.truncate_chunk());
        assert!(files.deleted.is_empty(), "the last chunk should close the file");
        length
    }

    fn delete(path: &Path) {
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn deleted_file_is_truncated_in_chunks() {
        assert_eq!(length_after(1, delete), 2);
        assert_eq!(length_after(0, delete), 3, "a file beyond open_max should not be truncated");
    }

    #[test]
    fn blob_files_are_counted_and_take_half_of_the_descriptors() {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..4 {
            let file = File::create(dir.path().join(format!("{number}.blob"))).unwrap();
            file.set_len(2 * CHUNK_BYTES).unwrap();
        }
        assert_eq!(disk_bytes(dir.path(), DATA_EXTENSIONS), 8 * CHUNK_BYTES);
        let mut files = OpenFiles::new(dir.path(), 4);
        files.scan();
        assert_eq!(files.linked.len(), 2);
    }

    #[test]
    fn file_in_use_is_not_truncated() {
        assert_eq!(length_after(1, |_| ()), 3, "a file still in the database should be intact");
        let backed_up = |path: &Path| {
            (std::fs::hard_link(path, path.with_extension("backup")).unwrap(), delete(path))
        };
        assert_eq!(length_after(1, backed_up), 3, "a file in a backup should be intact");
        assert_eq!(
            length_after(1, |path| (ReaderLock::acquire(path.parent().unwrap()), delete(path))),
            3,
            "a file should be intact while a reader holds the lock"
        );
    }
}
