//! Gives the space of deleted database files back to the file system a little at a time.
//!
//! At the end of a merge RocksDB deletes hundreds of megabytes at once. On a file system that is mounted with `discard`, as on
//! many cloud machines, the next fsync of the log then waits for hundreds of milliseconds. RocksDB can pace deletions itself,
//! but its Rust bindings do not offer that. So a thread keeps the files open, which keeps their blocks, and shortens each
//! step by step once it has no name any more. Nothing is stored: when the process ends, the system frees the rest.
//!
//! A file is shortened only if
//!
//! 1. it has no name left, so a backup made of hard links is safe, and
//! 2. no [`Reader`] is there, which may have opened it before the node started.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use boomerang_base::critical;

/// A file that lives for a shorter time may be freed at once.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const STEP_EVERY: Duration = Duration::from_millis(10);
/// Smallest step: 100 MB a second. Smaller files are left alone.
const STEP_BYTES: u64 = 1 << 20;
/// A step frees at least one part in so many of the backlog, so that fast merges cannot fill the disk.
const BACKLOG_PARTS: u64 = 1_000;

/// The thread that frees; it ends when this is dropped.
pub(crate) struct FileDeleter {
    _stop: mpsc::Sender<()>,
}

/// While it lives, no process shortens a file of the folder.
pub(crate) struct Reader {
    _locked: File,
}

impl Reader {
    /// `None` on a file system that cannot lock folders, where nothing is shortened either.
    pub fn of(folder: &Path) -> Option<Self> {
        let folder = File::open(folder).ok()?;
        folder.lock_shared().ok().map(|()| Self { _locked: folder })
    }
}

impl FileDeleter {
    /// Keeps at most `open_max` files open; any others are freed at once.
    pub fn start(folder: &Path, open_max: usize) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let mut files = OpenFiles::new(folder, open_max);
        let frees = move || {
            let mut looked = Instant::now();
            while stopped.recv_timeout(files.pause()) == Err(RecvTimeoutError::Timeout) {
                if looked.elapsed() >= LOOK_EVERY {
                    looked = Instant::now();
                    files.look();
                }
                files.step();
            }
        };
        std::thread::Builder::new()
            .name("store-free".into())
            .spawn(|| critical::run("who frees deleted files", frees))?;
        Ok(Self { _stop: stop })
    }
}

/// Errors are ignored throughout: they only mean that a file is freed at once.
struct OpenFiles {
    folder: PathBuf,
    open_max: usize,
    named: HashMap<PathBuf, File>,
    /// With the bytes that each has left.
    deleted: Vec<(File, u64)>,
}

impl OpenFiles {
    fn new(folder: &Path, open_max: usize) -> Self {
        Self { folder: folder.to_owned(), open_max, named: HashMap::new(), deleted: Vec::new() }
    }

    fn pause(&self) -> Duration {
        if self.deleted.is_empty() { LOOK_EVERY } else { STEP_EVERY }
    }

    fn look(&mut self) {
        for (_, file) in self.named.extract_if(|path, _| !path.exists()) {
            if let Ok(about) = file.metadata()
                && about.nlink() == 0
                && File::open(&self.folder).is_ok_and(|folder| folder.try_lock().is_ok())
            {
                self.deleted.push((file, about.len()));
            }
        }
        for entry in std::fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let path = entry.path();
            if self.named.len() + self.deleted.len() < self.open_max
                && path.extension().is_some_and(|kind| kind == "sst" || kind == "log")
                && !self.named.contains_key(&path)
                && entry.metadata().is_ok_and(|about| about.len() > STEP_BYTES)
                && let Ok(file) = File::options().write(true).open(&path)
            {
                self.named.insert(path, file);
            }
        }
    }

    fn step(&mut self) {
        let backlog: u64 = self.deleted.iter().map(|(_, bytes)| bytes).sum();
        let Some((file, bytes)) = self.deleted.pop() else { return };
        let left = bytes.saturating_sub(STEP_BYTES.max(backlog / BACKLOG_PARTS));
        if left > 0 && file.set_len(left).is_ok() {
            self.deleted.push((file, left));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length, in steps, of a table of three steps: after `meanwhile` and one step.
    fn length_after<T>(open_max: usize, meanwhile: impl FnOnce(&Path) -> T) -> u64 {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("1.sst");
        let table = File::create(&path).unwrap();
        table.set_len(3 * STEP_BYTES).unwrap();
        let mut files = OpenFiles::new(folder.path(), open_max);
        files.look();
        let _kept = meanwhile(&path);
        files.look();
        files.step();
        let length = table.metadata().unwrap().len() / STEP_BYTES;
        (0..2).for_each(|_| files.step());
        assert!(files.deleted.is_empty(), "a deleted file is closed with its last step");
        length
    }

    fn delete(path: &Path) {
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn a_deleted_table_shrinks_step_by_step() {
        assert_eq!(length_after(1, delete), 2);
        assert_eq!(length_after(0, delete), 3, "no more files are open than allowed");
    }

    #[test]
    fn a_table_that_somebody_needs_stays_whole() {
        assert_eq!(length_after(1, |_| ()), 3, "in the database");
        let backed_up = |path: &Path| (std::fs::hard_link(path, path.with_extension("kept")).unwrap(), delete(path));
        assert_eq!(length_after(1, backed_up), 3, "in a backup");
        assert_eq!(length_after(1, |path| (Reader::of(path.parent().unwrap()), delete(path))), 3, "being inspected");
    }
}
