//! Returns the disk space of deleted rows to the file system.
//!
//! Universal compaction starts when enough files of similar size have accumulated, which can take
//! months on a quiet node. Until then, *dead* rows (deleted or overwritten ones) use disk space,
//! and every scan has to skip them. So a thread periodically measures the live bytes of the state,
//! and compacts it if enough of it is dead. The measurement reads the rows themselves. It therefore
//! needs no bookkeeping, covers range deletions, and works after a restart.
//!
//! With universal compaction, `CompactRange` ignores its key range and rewrites the whole state.
//! It writes only the live rows, so that is the free space that it needs. The node rejects new work
//! before its own data can take that space; see [`Reclaimer::compaction_space`].
//!
//! Large values are in blob files, which take up to two compactions to reclaim. The first drops the
//! references to dead values. RocksDB then deletes the blob files that are entirely dead, and
//! counts the dead values in the others as *garbage*. If much garbage remains, the second
//! compaction copies all live values to new blob files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use boomerang_base::{critical, threads};
use boomerang_core::locks::Mutex;
use boomerang_schema::keys::Key;
use rocksdb::{BoundColumnFamily, CompactOptions, LiveFile, Range, WriteOptions};
use tokio::sync::oneshot;

use crate::db::{Db, scan_options_until, state_family, state_property};
use crate::file_deletion::{DATA_EXTENSIONS, has_extension};
use crate::{blob, space};

const MIB: u64 = 1024 * 1024;

/// Time between checks while disk space is short.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Time between checks otherwise.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// After a check, the thread pauses for this many times as long as the check and its compaction
/// took, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Checks wait while a snapshot is older than this. Younger ones exist all the time on a busy node.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(90);

/// Fewer dead bytes than this are not worth a compaction.
const DEAD_BYTES_MIN: u64 = 8 * MIB;
/// Number of tombstones that slow scans noticeably. About 100,000 deleted tasks leave this many.
const TOMBSTONES_MIN: u64 = 300_000;

/// Every flush of a large value adds a blob file, however small. They are merged if there are more
/// than this many, and more than one per MiB of the state.
const BLOB_FILES_MIN: u64 = 256;

/// A large state is measured by reading this many key ranges of up to [`SAMPLE_BYTES`] each.
const SAMPLES: u64 = 32;
const SAMPLE_BYTES: u64 = 2 * MIB;
/// The largest correction of a measurement; see [`LastCheck::live_percent`].
const LIVE_PERCENT_MAX: u64 = 400;
/// Length of the keys that bound a sample. Longer row keys differ within this many bytes.
const BOUND_BYTES: usize = 64;
/// Sorts after every row key.
const KEY_MAX: [u8; BOUND_BYTES] = [u8::MAX; BOUND_BYTES];
/// RocksDB's default size of a data block, which is the unit of compression.
const BLOCK_BYTES: usize = 4 * 1024;
/// Size of a row's lengths and of its share of the index and filter.
const ROW_OVERHEAD_BYTES: u64 = 4;

/// RocksDB's default size of a compaction's output files. It preallocates each one.
const FILE_BYTES: u64 = 64 * MIB;
/// Free space that a compaction leaves for the Raft log.
const MARGIN_BYTES: u64 = 16 * MIB;

/// The free space with which a compaction of `bytes` succeeds even if no row is dead.
pub(crate) fn space_to_compact(bytes: u64) -> u64 {
    bytes + bytes.min(FILE_BYTES) + MARGIN_BYTES
}

/// The state of a compaction that an operator has requested.
#[derive(Debug, Clone, Default)]
pub struct CompactionProgress {
    pub is_running: bool,
    /// Size of the SST and blob files when the compaction was requested.
    pub bytes_before: u64,
    /// Their size when it ended.
    pub bytes_after: u64,
    /// Approximate size of the output so far.
    pub written_bytes: u64,
    pub error: Option<String>,
}

/// What a compaction does with the live values in blob files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Blobs {
    Keep,
    Rewrite,
}

#[derive(Debug, thiserror::Error)]
pub enum ReclaimError {
    #[error(
        "the live rows do not fit into the {} MiB that are free; delete more data, free some space \
         or enlarge the disk",
        .0 / MIB
    )]
    NoSpace(u64),
    #[error("RocksDB did not finish the compaction; see db/LOG, and restart the node to retry")]
    Unfinished,
    #[error("the node is stopping")]
    Stopping,
    #[error("a backup, a comparison or a snapshot for another node is still reading the old rows")]
    InUse,
    #[error("cannot list the database's files: {0}")]
    List(#[from] io::Error),
    #[error(transparent)]
    Engine(#[from] rocksdb::Error),
}

/// The arguments of [`Reclaimer::rewrite`], and the sender for its result.
type RewriteRequest = (SystemTime, oneshot::Sender<Result<Vec<PathBuf>, ReclaimError>>);

/// Handle to the thread. Dropping it cancels any running compaction and joins the thread.
pub struct Reclaimer {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    db: Arc<Db>,
    /// See [`FileDeleter::allocated_bytes`](crate::file_deletion::FileDeleter::allocated_bytes).
    allocated_bytes: Arc<AtomicU64>,
    /// How many more bytes the disk can take before the node rejects new work.
    headroom: AtomicU64,
    needs_space: AtomicBool,
    is_stopping: AtomicBool,
    requested: Mutex<Option<CompactionProgress>>,
    rewrite: Mutex<Option<RewriteRequest>>,
}

impl Reclaimer {
    pub(crate) fn start(db: Arc<Db>, allocated_bytes: Arc<AtomicU64>) -> io::Result<Self> {
        let shared = Arc::new(Shared::new(db, allocated_bytes));
        let thread = std::thread::Builder::new().name("store-reclaim".into()).spawn({
            let shared = shared.clone();
            move || critical::run("disk reclaimer", || shared.run())
        })?;
        Ok(Self { shared, thread: Mutex::new(Some(thread)) })
    }

    /// The free space, in bytes, that a copy of all SST and blob files would take. Space that a
    /// compaction is using or about to free is not needed a second time.
    pub fn compaction_space(&self) -> u64 {
        self.shared.file_bytes().saturating_sub(self.shared.temporary_bytes())
    }

    /// The part of [`Self::compaction_space`] that automatic compactions need.
    pub(crate) fn sst_compaction_space(&self) -> u64 {
        self.compaction_space().saturating_sub(self.shared.blob_bytes())
    }

    /// Sets how many more bytes the disk can take before the node rejects new work.
    pub fn set_headroom(&self, bytes: u64) {
        self.shared.headroom.store(bytes, Relaxed);
    }

    /// Whether a compaction would free space, but has too little to run.
    pub fn needs_space(&self) -> bool {
        self.shared.needs_space.load(Relaxed)
    }

    /// Starts a compaction even if few rows are dead, unless one is already running.
    pub fn compact_now(&self) {
        let bytes_before = self.shared.file_bytes();
        let progress = CompactionProgress { is_running: true, bytes_before, ..Default::default() };
        let mut requested = self.shared.requested.lock();
        if requested.as_ref().is_none_or(|earlier| !earlier.is_running) {
            *requested = Some(progress);
        }
        drop(requested);
        self.wake();
    }

    /// Copies the state to new files, without the rows that were deleted before `deleted_at`.
    /// Returns the old files, which RocksDB deletes once no read uses them.
    pub async fn rewrite(&self, deleted_at: SystemTime) -> Result<Vec<PathBuf>, ReclaimError> {
        let (sender, result) = oneshot::channel();
        *self.shared.rewrite.lock() = Some((deleted_at, sender));
        self.wake();
        result.await.unwrap_or(Err(ReclaimError::Stopping))
    }

    /// The directory of the database.
    pub fn path(&self) -> &Path {
        self.shared.db.path()
    }

    fn wake(&self) {
        if let Some(thread) = &*self.thread.lock() {
            thread.thread().unpark();
        }
    }

    /// `None` if [`Self::compact_now`] has not been called.
    pub fn progress(&self) -> Option<CompactionProgress> {
        let progress = self.shared.requested.lock().clone()?;
        Some(CompactionProgress { written_bytes: self.shared.temporary_bytes(), ..progress })
    }

    /// Ends all background work of the database, and joins the thread.
    pub(crate) fn stop(&self) {
        let Some(thread) = self.thread.lock().take() else { return };
        self.shared.is_stopping.store(true, Relaxed);
        self.shared.db.cancel_all_background_work(false);
        thread.thread().unpark();
        let _ = thread.join();
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// What the thread remembers from one check to the next.
struct LastCheck {
    checked_at: Instant,
    pause: Duration,
    /// The sizes of the files and memtables at the last measurement.
    measured_sizes: (u64, u64),
    live_bytes: u64,
    /// Scales `live_bytes`. It is above 100 if the last compaction freed almost nothing, because
    /// the measurement was too low.
    live_percent: u64,
}

impl LastCheck {
    fn new() -> Self {
        Self {
            checked_at: Instant::now(),
            pause: Duration::ZERO,
            measured_sizes: (0, 0),
            live_bytes: 0,
            live_percent: 100,
        }
    }
}

/// Whether to compact `bytes` of files to free the dead ones. A compaction normally must free as
/// much as it copies, so that it at most doubles the bytes written. It may copy nine times as much
/// if the dead bytes exceed the `headroom`, because the node would otherwise soon reject new work.
fn frees_enough(bytes: u64, live_bytes: u64, headroom: u64) -> bool {
    let dead_bytes = bytes.saturating_sub(live_bytes);
    let is_urgent = dead_bytes >= headroom && dead_bytes >= bytes / 10;
    dead_bytes >= DEAD_BYTES_MIN && (dead_bytes >= live_bytes || is_urgent)
}

/// Whether `part` is more than 95% of `total`.
fn is_nearly_all(part: u64, total: u64) -> bool {
    part > total - total / 20
}

/// Whether scans skip as many entries as they return, however small those entries are.
fn is_mostly_tombstones(files: &[LiveFile]) -> bool {
    // RocksDB loads the statistics of only 20 more files after each flush or compaction. A file
    // whose statistics are not loaded yet reports 0 entries, which would distort the totals.
    let is_loaded = files.iter().all(|file| file.num_entries > 0);
    let entries: u64 = files.iter().map(|file| file.num_entries).sum();
    let tombstones: u64 = files.iter().map(|file| file.num_deletions).sum();
    // Each tombstone also hides the row that it deletes, so at a quarter, half of all entries are
    // dead.
    is_loaded && tombstones >= TOMBSTONES_MIN && 4 * tombstones >= entries
}

impl Shared {
    fn new(db: Arc<Db>, allocated_bytes: Arc<AtomicU64>) -> Self {
        Self {
            db,
            allocated_bytes,
            headroom: AtomicU64::new(u64::MAX),
            needs_space: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            requested: Mutex::new(None),
            rewrite: Mutex::new(None),
        }
    }

    fn run(&self) {
        threads::lower_priority_further();
        let mut last = LastCheck::new();
        while !self.is_stopping.load(Relaxed) {
            if self.requested.lock().as_ref().is_some_and(|progress| progress.is_running) {
                self.compact_all();
            }
            let rewrite = self.rewrite.lock().take();
            if let Some((deleted_at, result)) = rewrite {
                let _ = result.send(self.rewrite_all(deleted_at));
            }
            self.check_if_due(&mut last);
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }

    fn compact_all(&self) {
        let mut result = self.compact(Blobs::Keep, self.free_bytes());
        if result.is_ok() && self.garbage_bytes() > 0 {
            result = self.compact(Blobs::Rewrite, self.free_bytes());
        }
        let bytes_after = self.file_bytes();
        if let Some(progress) = &mut *self.requested.lock() {
            progress.is_running = false;
            progress.bytes_after = bytes_after;
            progress.error = result.err().map(|error| error.to_string());
        }
    }

    fn rewrite_all(&self, deleted_at: SystemTime) -> Result<Vec<PathBuf>, ReclaimError> {
        if self.oldest_snapshot().is_some_and(|taken| taken <= deleted_at) {
            return Err(ReclaimError::InUse);
        }
        let list = |is_wanted: fn(&PathBuf) -> bool| -> io::Result<Vec<PathBuf>> {
            let paths = std::fs::read_dir(self.db.path())?.map(|entry| Ok(entry?.path()));
            paths.filter(|path| path.as_ref().map_or(true, is_wanted)).collect()
        };
        self.db.flush_cf(&self.family())?;
        let mut old_files = list(|path| has_extension(path, DATA_EXTENSIONS))?;
        self.compact(Blobs::Rewrite, self.free_bytes())?;
        // The manifest still lists the old files' keys. Any flush replaces it.
        old_files.extend(list(|path| {
            path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"MANIFEST"))
        })?);
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.put_cf_opt(&self.family(), &*Key::node_opened(), [], &options)?;
        self.db.flush_cf(&self.family())?;
        Ok(old_files)
    }

    fn check_if_due(&self, last: &mut LastCheck) {
        let headroom = self.headroom.load(Relaxed);
        let is_short = headroom <= self.file_bytes() / 10;
        let interval = if is_short { POLL_INTERVAL } else { CHECK_INTERVAL };
        // Without headroom, the node is rejecting new work until space is reclaimed.
        let pause = if headroom == 0 { last.pause / PAUSE_FACTOR } else { last.pause };
        if last.checked_at.elapsed() < interval.max(pause) || self.has_old_snapshot() {
            return;
        }
        let started = Instant::now();
        let result = self.check(last);
        let needs_space = matches!(result, Err(ReclaimError::NoSpace(_)));
        let is_repeated = self.needs_space.swap(needs_space, Relaxed) && needs_space;
        if let Err(error) = result
            && !is_repeated
            && !self.is_stopping.load(Relaxed)
        {
            tracing::warn!(%error, "cannot reclaim disk space");
        }
        last.pause = (started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
        last.checked_at = Instant::now();
    }

    /// Measures the state, and runs each of the two compactions if it is worthwhile.
    fn check(&self, last: &mut LastCheck) -> Result<(), ReclaimError> {
        let bytes = self.measure_if_changed(last)?;
        let live_bytes = last.live_bytes * last.live_percent / 100;
        let headroom = self.headroom.load(Relaxed);
        let has_enough_dead = frees_enough(bytes, live_bytes, headroom);

        // The first compaction is useless if the dead bytes are already counted as garbage.
        let is_all_garbage = is_nearly_all(live_bytes + self.garbage_bytes(), bytes);
        if (has_enough_dead && !is_all_garbage) || is_mostly_tombstones(&self.db.live_files()?) {
            self.drop_dead_rows(last, bytes)?;
        }

        let bytes_left = self.file_bytes();
        // Count the garbage twice. Otherwise, a sample that is slightly too low would cause the
        // first compaction again and again, but never the second.
        let bytes_without_garbage = bytes_left.saturating_sub(2 * self.garbage_bytes());
        let has_much_garbage = frees_enough(bytes_left, bytes_without_garbage, headroom);
        let has_small_files =
            self.property("rocksdb.num-blob-files") > BLOB_FILES_MIN.max(bytes_left / MIB);
        if (has_enough_dead && has_much_garbage) || (has_small_files && headroom > 0) {
            self.compact(Blobs::Rewrite, self.free_bytes())?;
        }
        Ok(())
    }

    /// Updates `last.live_bytes`, unless the state is small or its size has not changed. Returns
    /// the size of the files.
    fn measure_if_changed(&self, last: &mut LastCheck) -> Result<u64, ReclaimError> {
        let memtable_bytes = self.memtable_bytes();
        let bytes = self.file_bytes();
        if bytes >= DEAD_BYTES_MIN && last.measured_sizes != (bytes, memtable_bytes) {
            last.live_bytes = self.measure_live_bytes()?;
            last.measured_sizes = (bytes, memtable_bytes);
            tracing::debug!(bytes, live_bytes = last.live_bytes, "store measured");
        }
        Ok(bytes)
    }

    /// Runs the first compaction. If it frees almost nothing, the measurement was too low, and
    /// later ones are scaled up so that they do not cause the same compaction again.
    fn drop_dead_rows(&self, last: &mut LastCheck, bytes_before: u64) -> Result<(), ReclaimError> {
        // A snapshot keeps dead rows, so the result then says nothing about the measurement.
        let had_snapshots = self.has_snapshots();
        let output_bytes = self.compact(Blobs::Keep, self.free_bytes())?;
        let kept_bytes = output_bytes.saturating_sub(self.garbage_bytes());
        let was_futile = is_nearly_all(kept_bytes, bytes_before) && !had_snapshots;
        last.live_percent = match was_futile {
            true => (100 * kept_bytes / last.live_bytes.max(1)).clamp(100, LIVE_PERCENT_MAX),
            false => 100,
        };
        Ok(())
    }

    /// Rewrites the state without its dead rows, if that fits into `free_bytes`. Returns the size
    /// of the output and the blob files.
    fn compact(&self, blobs: Blobs, free_bytes: u64) -> Result<u64, ReclaimError> {
        let started = Instant::now();
        let family = self.family();
        let bytes_before = self.file_bytes();
        let sst_bytes = self.sst_bytes();
        let copied_blob_bytes = match blobs {
            Blobs::Keep => 0,
            Blobs::Rewrite => self.blob_bytes().saturating_sub(self.garbage_bytes()),
        };
        // The compaction first flushes the memtables.
        let output_space = free_bytes.saturating_sub(self.memtable_bytes() + copied_blob_bytes);
        let set_option = |option: &str, value: &str| {
            // The option takes effect even if a full disk prevents RocksDB from recording it.
            let _ = self.db.set_options_cf(&family, &[(option, value)]);
        };
        let set_file_bytes = |bytes: u64| set_option("target_file_size_base", &bytes.to_string());
        // A compaction that fills the disk can make a log write fail, which stops the node. So a
        // sample is not good enough here.
        let is_space_short = output_space < space_to_compact(sst_bytes);
        if is_space_short {
            let output_bytes = match self.has_snapshots() {
                true => sst_bytes,
                false => {
                    self.live_bytes(&[], &KEY_MAX, output_space.min(sst_bytes))?.min(sst_bytes)
                }
            };
            if output_space < output_bytes + output_bytes / 4 + MARGIN_BYTES {
                return Err(ReclaimError::NoSpace(free_bytes));
            }
            set_file_bytes((output_bytes / 16).clamp(MIB, FILE_BYTES));
        }
        let any_input_file = self.db.live_files().map(|mut files| files.pop());
        let mut options = CompactOptions::default();
        // Let automatic compactions continue, or newly flushed files would accumulate until writes
        // stall.
        options.set_exclusive_manual_compaction(false);
        // The Rust bindings cannot enable garbage collection for a single compaction.
        if blobs == Blobs::Rewrite {
            set_option("blob_garbage_collection_age_cutoff", "1");
            set_option("enable_blob_garbage_collection", "true");
        }
        self.db.compact_range_cf_opt(&family, None::<&[u8]>, None::<&[u8]>, &options);
        if blobs == Blobs::Rewrite {
            set_option("enable_blob_garbage_collection", "false");
        }
        if is_space_short {
            set_file_bytes(FILE_BYTES);
        }
        // RocksDB's C API drops the compaction's status, but success replaces every file.
        let files = self.db.live_files()?;
        if any_input_file?.is_some_and(|input| files.iter().any(|file| file.name == input.name)) {
            return Err(ReclaimError::Unfinished);
        }
        let last_level = files.iter().map(|file| file.level).max();
        let output = files.iter().filter(|file| Some(file.level) == last_level);
        let bytes_after = output.map(|file| file.size as u64).sum::<u64>() + self.blob_bytes();
        let elapsed_ms = started.elapsed().as_millis();
        tracing::info!(?blobs, bytes_before, bytes_after, elapsed_ms, "store compacted");
        Ok(bytes_after)
    }

    fn measure_live_bytes(&self) -> Result<u64, ReclaimError> {
        let sst_bytes = self.sst_bytes();
        let in_sst_files = match sst_bytes <= SAMPLES * SAMPLE_BYTES {
            true => self.live_bytes(&[], &KEY_MAX, sst_bytes)?.min(sst_bytes),
            false => self.sample_live_bytes(sst_bytes)?,
        };
        let in_blob_files = blob::sample_live_bytes(&self.db, &self.family())?;
        let referenced_bytes = self.blob_bytes().saturating_sub(self.garbage_bytes());
        Ok(in_sst_files + in_blob_files.min(referenced_bytes))
    }

    /// Estimates the live part of `bytes` of SST files. It divides the keys into [`SAMPLES`] ranges
    /// of equal size on disk, and measures a random part of each.
    fn sample_live_bytes(&self, bytes: u64) -> Result<u64, ReclaimError> {
        let family = self.family();
        let stride = bytes / SAMPLES;
        let mut live_bytes = 0;
        for sample in 0..SAMPLES {
            let mut offset = sample * stride + rand::random::<u64>() % stride;
            // Bisect the key space until a small range around the offset remains.
            let mut from = [0_u8; BOUND_BYTES];
            let mut until = KEY_MAX;
            let mut size = bytes;
            for bit in 0..8 * BOUND_BYTES {
                if size <= SAMPLE_BYTES {
                    break;
                }
                let mut middle = from;
                middle[bit / 8] |= 0x80 >> (bit % 8);
                let lower_half = [Range::new(&from, &middle)];
                let lower_size = self.db.get_approximate_sizes_cf(&family, &lower_half)[0];
                if offset < lower_size {
                    until = middle;
                    size = lower_size;
                } else {
                    from = middle;
                    offset -= lower_size;
                    size = size.saturating_sub(lower_size);
                }
            }
            let live = self.live_bytes(&from, &until, size)?;
            live_bytes += stride * live.min(size) / size.max(1);
        }
        Ok(live_bytes)
    }

    /// The approximate size of an SST file that holds the live rows of `from..until`. Stops reading
    /// once the result exceeds `limit`. An iterator does not tell where a value is stored, so the
    /// result includes values in blob files, and is then only an upper bound.
    fn live_bytes(&self, from: &[u8], until: &[u8], limit: u64) -> Result<u64, ReclaimError> {
        let mut options = scan_options_until(until);
        options.fill_cache(false);
        let mut rows = self.db.raw_iterator_cf_opt(&self.family(), options);
        rows.seek(from);
        let mut block = Vec::new();
        let mut bytes = 0;
        while let Some((key, value)) = rows.item() {
            block.extend_from_slice(key);
            block.extend_from_slice(value);
            bytes += ROW_OVERHEAD_BYTES;
            if block.len() >= BLOCK_BYTES {
                bytes += lz4_flex::block::compress(&block).len().min(block.len()) as u64;
                block.clear();
            }
            if self.is_stopping.load(Relaxed) {
                return Err(ReclaimError::Stopping);
            }
            if bytes > limit {
                break;
            }
            rows.next();
        }
        rows.status()?;
        Ok(bytes + block.len() as u64)
    }

    fn family(&self) -> Arc<BoundColumnFamily<'_>> {
        state_family(&self.db)
    }

    fn property(&self, property: &str) -> u64 {
        state_property(&self.db, property)
    }

    fn sst_bytes(&self) -> u64 {
        self.property("rocksdb.live-sst-files-size")
    }

    fn blob_bytes(&self) -> u64 {
        self.property("rocksdb.live-blob-file-size")
    }

    /// The part of [`Self::blob_bytes`] that no SST file refers to.
    fn garbage_bytes(&self) -> u64 {
        self.property("rocksdb.live-blob-file-garbage-size")
    }

    fn file_bytes(&self) -> u64 {
        self.sst_bytes() + self.blob_bytes()
    }

    fn memtable_bytes(&self) -> u64 {
        self.property("rocksdb.cur-size-all-mem-tables")
    }

    /// A compaction keeps the dead rows that a snapshot can still read.
    fn has_snapshots(&self) -> bool {
        self.property("rocksdb.num-snapshots") > 0
    }

    /// Whether something like a backup keeps dead rows readable, so that a compaction would keep
    /// them too.
    fn has_old_snapshot(&self) -> bool {
        let age = self.oldest_snapshot().and_then(|taken| taken.elapsed().ok());
        age.is_some_and(|age| age > SNAPSHOT_AGE_MAX)
    }

    /// When the oldest snapshot was taken, rounded down to a second.
    fn oldest_snapshot(&self) -> Option<SystemTime> {
        let seconds = self.property("rocksdb.oldest-snapshot-time");
        (seconds > 0).then(|| UNIX_EPOCH + Duration::from_secs(seconds))
    }

    /// Size of the files that are being written or freed.
    fn temporary_bytes(&self) -> u64 {
        // Files that become obsolete during a compaction are not freed before it ends.
        let obsolete_bytes = self.property("rocksdb.obsolete-sst-files-size");
        self.allocated_bytes.load(Relaxed).saturating_sub(self.file_bytes() + obsolete_bytes)
    }

    fn free_bytes(&self) -> u64 {
        space::free_bytes(self.db.path()).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rocksdb::{DBCompactionStyle, Options, WriteBatch};

    use super::*;

    const ROWS: u32 = 1_024;
    const ROW_BYTES: usize = 16 * 1024;

    fn open(dir: &Path) -> Shared {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_compaction_style(DBCompactionStyle::Universal);
        options.set_disable_auto_compactions(true);
        options.set_max_open_files(64);
        let families = [(crate::db::STATE_FAMILY, options.clone())];
        let db = Db::open_cf_with_opts(&options, dir, families).unwrap();
        Shared::new(Arc::new(db), Arc::default())
    }

    fn open_with_blob_files(dir: &Path) -> Shared {
        let store = open(dir);
        let options = [("enable_blob_files", "true"), ("blob_compression_type", "kLZ4Compression")];
        store.db.set_options_cf(&store.family(), &options).unwrap();
        store
    }

    fn blob_files(store: &Shared) -> Vec<u64> {
        blob::live_files(&store.db, &store.family()).into_keys().collect()
    }

    /// Applies `change` to the state and flushes the result to a new file.
    fn write(store: &Shared, change: impl FnOnce(&mut WriteBatch, &Arc<BoundColumnFamily<'_>>)) {
        let family = store.family();
        let mut batch = WriteBatch::default();
        change(&mut batch, &family);
        store.db.write_without_wal(batch).unwrap();
        store.db.flush_cf(&family).unwrap();
    }

    /// Stores 16 MiB that do not compress.
    fn fill(store: &Shared) {
        let value: Vec<u8> = (0..ROW_BYTES).map(|_| rand::random()).collect();
        write(store, |batch, family| {
            (0..ROWS).for_each(|row| batch.put_cf(family, row.to_be_bytes(), &value));
        });
    }

    fn delete_first(store: &Shared, rows: u32) {
        write(store, |batch, family| {
            batch.delete_range_cf(family, 0_u32.to_be_bytes(), rows.to_be_bytes());
        });
    }

    fn state_mib(store: &Shared) -> u64 {
        store.file_bytes() / MIB
    }

    #[test]
    fn compaction_must_free_enough() {
        for (mib, live_mib, headroom_mib, expected) in [
            (7, 0, 0, false),
            (8, 0, 9_000, true),
            (1_000, 500, 9_000, true),
            (1_000, 600, 9_000, false),
            (1_000, 600, 400, true),
            (1_000, 900, 0, true),
            (1_000, 950, 0, false),
            (1_000, 1_100, 0, false),
        ] {
            assert_eq!(
                frees_enough(mib * MIB, live_mib * MIB, headroom_mib * MIB),
                expected,
                "{live_mib} of {mib} MiB are live, with {headroom_mib} MiB of headroom"
            );
        }
    }

    #[test]
    fn one_tombstone_frees_many_bytes_after_restart() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        fill(&store);
        delete_first(&store, ROWS / 4);
        store.check(&mut LastCheck::new()).unwrap();
        assert_eq!(state_mib(&store), 16, "should not compact while most bytes are live");
        delete_first(&store, ROWS / 4 * 3);
        drop(store);

        let store = open(dir.path());
        let sampled = store.sample_live_bytes(store.sst_bytes()).unwrap();
        assert!((2 * MIB..6 * MIB).contains(&sampled), "4 MiB are live, but sampled {sampled}");
        store.check(&mut LastCheck::new()).unwrap();
        assert_eq!(state_mib(&store), 4);
    }

    #[test]
    fn compaction_needs_space_only_for_the_rows_that_it_keeps() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let compact = || store.compact(Blobs::Keep, MARGIN_BYTES + 8 * MIB);
        fill(&store);
        let snapshot = store.db.snapshot();
        delete_first(&store, ROWS / 4 * 3);
        assert!(matches!(compact(), Err(ReclaimError::NoSpace(_))), "a snapshot keeps all rows");
        drop(snapshot);
        assert_eq!(compact().unwrap() / MIB, 4);
        delete_first(&store, ROWS / 8 * 7);
        let result = store.compact(Blobs::Keep, MARGIN_BYTES + MIB);
        assert!(matches!(result, Err(ReclaimError::NoSpace(_))), "2 MiB are live: {result:?}");
    }

    #[test]
    fn blob_files_are_rewritten_once_mostly_dead() {
        let dir = tempfile::tempdir().unwrap();
        let store = open_with_blob_files(dir.path());
        fill(&store);
        delete_first(&store, ROWS / 4);
        store.check(&mut LastCheck::new()).unwrap();
        assert_eq!(state_mib(&store), 16, "should not compact while most bytes are live");
        delete_first(&store, ROWS / 4 * 3);
        store.check(&mut LastCheck::new()).unwrap();
        assert_eq!(state_mib(&store), 4);
        let files = blob_files(&store);
        store.compact(Blobs::Keep, u64::MAX).unwrap();
        assert_eq!(blob_files(&store), files, "garbage collection should be off again");
    }

    #[test]
    fn overwritten_blob_files_are_freed_without_copying() {
        let dir = tempfile::tempdir().unwrap();
        let store = open_with_blob_files(dir.path());
        (0..3).for_each(|_| fill(&store));
        let files = blob_files(&store);
        store.check(&mut LastCheck::new()).unwrap();
        assert_eq!(blob_files(&store), files[2..]);
    }

    #[test]
    fn only_rewriting_needs_space_for_live_blobs() {
        let dir = tempfile::tempdir().unwrap();
        let store = open_with_blob_files(dir.path());
        let compact = |blobs, mib: u64| store.compact(blobs, MARGIN_BYTES + mib * MIB);
        fill(&store);
        delete_first(&store, ROWS / 4 * 3);
        assert_eq!(compact(Blobs::Keep, 2).unwrap() / MIB, 16);
        assert!(matches!(compact(Blobs::Rewrite, 2), Err(ReclaimError::NoSpace(_))));
        assert_eq!(compact(Blobs::Rewrite, 6).unwrap() / MIB, 4);
    }

    #[test]
    fn small_blob_files_are_merged() {
        let dir = tempfile::tempdir().unwrap();
        let store = open_with_blob_files(dir.path());
        for row in 0..=BLOB_FILES_MIN {
            write(&store, |batch, family| batch.put_cf(family, row.to_be_bytes(), [1_u8; 600]));
        }
        store.check(&mut LastCheck::new()).unwrap();
        assert_eq!(blob_files(&store).len(), 1);
    }

    #[test]
    fn small_tombstones_are_dropped_beside_large_rows() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        fill(&store);
        write(&store, |batch, family| {
            let keys = (0..TOMBSTONES_MIN).map(|row| (u64::MAX / 2 + row).to_be_bytes());
            keys.for_each(|key| batch.delete_cf(family, key));
        });
        store.check(&mut LastCheck::new()).unwrap();
        let files = store.db.live_files().unwrap();
        assert_eq!(files.iter().map(|file| file.num_entries).sum::<u64>(), u64::from(ROWS));
    }
}
