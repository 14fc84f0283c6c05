//! The RocksDB implementation of [`Engine`].
//!
//! Each write call is one batch, which bypasses RocksDB's write-ahead log. A flush contains whole
//! batches in order.
//!
//! The *state* is the rows of all Raft groups, in one column family. [`Engine::tune`] adapts the
//! engine to the workload: it sizes the block cache, defers compactions during a *bulk load* (many
//! inserts and almost no deletions), and pauses them while the disk is too full.
//!
//! *Bit rot* means that a file's bytes differ from those written. An operation that finds it fails,
//! and records it in the database directory. If the node can run without that operation, such as a
//! backup, the corruption is only *latent*: it is reported, and a restart keeps the store. Other
//! operations also write [`CORRUPTION_FILE`], which asks the next startup to rebuild the store.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Once, Weak};
use std::time::Duration;

use boomerang_base::threads;
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_schema::table::{self, StateKey};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BoundColumnFamily, Cache, ColumnFamilyDescriptor,
    DBCompactionStyle, DBCompressionType, DBRawIteratorWithThreadMode, Env, ErrorKind,
    FlushOptions, IngestExternalFileOptions, Options, ReadOptions, ReadTier, SliceTransform,
    SstFileWriter, UniversalCompactOptions, WriteBatch, WriteBufferManager, WriteOptions,
};
use tokio::sync::oneshot;

use crate::corruption::LatentCorruption;
use crate::db::{Db, STATE_FAMILY, scan_options, scan_options_until, state_family, state_property};
use crate::engine::{BorrowedRow, Engine, PinnedRows, RowVisitor, StagedRows, StateSnapshot};
use crate::file_deletion::{self, FileDeleter, ReaderLock};
use crate::reclaim::{Reclaimer, space_to_compact};
use crate::snapshot::Page;
use crate::space;
use crate::traffic::{Traffic, Workload};
use crate::{Row, StoreLimits, blob, multi_get};

const MIB: usize = 1024 * 1024;

/// The total memtable budget is divided by this number to get the size of one memtable. Small
/// memtables flush often, in short writes that barely delay a concurrent fsync. During a bulk load
/// a memtable is larger; see [`BULK_COMPACTION`].
const WRITE_BUFFERS: usize = 4;
/// RocksDB stops writes at this many memtables. They then hold the whole budget, or twice that
/// during a bulk load.
const MEMTABLES_MAX: i32 = 4;
/// Block cache size unless the state is read often.
const SMALL_CACHE_BYTES: usize = 4 * MIB;
/// Cache space for data blocks once the state is read often. Indexes and filters get additional
/// space.
const DATA_CACHE_BYTES: usize = 16 * MIB;
/// Index and filter size per row. Measured at 0.4 to 1.3 bytes, depending on the kind of row.
const INDEX_BYTES_PER_ROW: usize = 2;
/// Size of an index or filter partition, which is the amount read on a cache miss.
const INDEX_PARTITION_BYTES: usize = 4 * 1024;
/// Size of each memtable's Bloom filter, as a fraction of the memtable's size. The filter avoids
/// searching the memtable for missing rows. With the default memtable size it takes 84 KB, or about
/// 10 bits for each point-lookup row.
const MEMTABLE_FILTER_RATIO: f64 = 0.01;
/// RocksDB starts writeback after this many bytes, so that an fsync never has a large backlog.
const BYTES_PER_SYNC: u64 = MIB as u64;
/// Size at which RocksDB rotates its info log, `LOG`, which describes each flush and compaction. By
/// default it rotates only at startup.
const INFO_LOG_BYTES: usize = MIB;
const INFO_LOGS_RETAINED: usize = 8;
/// Makes RocksDB rewrite its manifest at every change. The manifest has the first and last key of
/// each file that it has ever listed, and a key may be erased data. The Rust bindings cannot
/// request a single rewrite.
const MANIFEST_OPTIONS: &str =
    "max_manifest_file_size=1;max_manifest_space_amp_pct=0;manifest_preallocation_size=0";
/// Refill period of the compaction rate limiter.
const RATE_PERIOD_US: i64 = 100_000;
/// While rate-limited, one in this many requests serves a compaction ahead of waiting flushes.
const RATE_FAIRNESS: i32 = 10;
/// Minimum number of similarly sized files per compaction. Compacting in pairs would rewrite each
/// row about ten times.
const COMPACTION_WIDTH_MIN: i32 = 4;
/// The state's file count at which compaction counts as behind; see [`SLOWDOWN_FACTOR`].
const STATE_FILES_MAX: i32 = 60;
/// Determines when RocksDB throttles writes. Backpressure rises with the file count:
///
/// 1. At the maximum ([`STATE_FILES_MAX`]), compaction is
///    [behind](Engine::compaction_behind). The node rejects new work, but still receives Raft
///    entries from other nodes.
/// 2. At `SLOWDOWN_FACTOR` times the maximum, RocksDB slows all writes.
/// 3. At `2 * SLOWDOWN_FACTOR` times the maximum, RocksDB stops all writes.
const SLOWDOWN_FACTOR: i32 = 3;
/// Files whose sizes differ by less than this percentage count as similarly sized.
const SIZE_RATIO: i32 = 10;
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// Maximum size of a blob file. A file is freed only once all of its values are dead or rewritten.
const BLOB_FILE_BYTES: u64 = 64 * MIB as u64;

/// The open file budget is divided by this number to get the share of [`FileDeleter`]. With the
/// default budget, that share is enough for the files of a 10 GB compaction.
const DELETER_FILES_DIVISOR: usize = 3;

/// Estimated size of a key and a small value, so that a batch rarely reallocates.
const BATCH_BYTES_PER_ROW: usize = 96;

/// Universal compaction settings for the state. A *run* is a sorted run: the output of one flush or
/// compaction. A read may have to check every run.
struct CompactionSettings {
    /// Size of the state's memtable, as a multiple of the normal size; see [`WRITE_BUFFERS`].
    write_buffers: usize,
    /// Minimum number of similarly sized runs per compaction.
    width_min: i32,
    /// A run counts as similarly sized unless it is larger by more than this percentage.
    size_ratio: i32,
    /// What a run's size is compared with: all newer runs together (`TotalSize`), or its neighbor
    /// (`SimilarSize`).
    stop_style: &'static str,
    /// Once the number of runs reaches `runs_max + width_min - 1`, runs are compacted regardless of
    /// size.
    runs_max: i32,
    /// A full compaction starts when the newer runs together reach this percentage of the oldest
    /// run's size. By then they may have overwritten or deleted most of its rows.
    size_amplification_max: i32,
}

/// The state is not compacted while it has fewer sorted runs than this.
const STATE_COMPACTION_TRIGGER: i32 = 8;

/// The normal settings, which keep the number of runs low. They are restored after a bulk load, and
/// must match the initial settings in [`state_options`].
const DEFAULT_COMPACTION: CompactionSettings = CompactionSettings {
    write_buffers: 1,
    width_min: COMPACTION_WIDTH_MIN,
    size_ratio: SIZE_RATIO,
    stop_style: "TotalSize",
    runs_max: STATE_COMPACTION_TRIGGER,
    size_amplification_max: 200,
};

/// Settings for a bulk load. With these, a row is rewritten only once for each sixteenfold growth
/// of the state. They avoid full compactions, which would free no space because a bulk load deletes
/// almost nothing.
const BULK_COMPACTION: CompactionSettings = CompactionSettings {
    write_buffers: 2,
    width_min: 16,
    size_ratio: 200,
    stop_style: "SimilarSize",
    runs_max: 33,
    size_amplification_max: 1_000_000,
};

/// A bulk load defers compaction only while the free space exceeds this many times the state's
/// size. The deferred compaction may need space for one copy of the state. The rest is a margin,
/// because the state keeps growing.
const DEFERRAL_SPACE_FACTOR: u64 = 3;

// A compaction must start before the file count reaches the limit. Otherwise the node could report
// a compaction backlog that RocksDB never works off, and reject new tasks forever.
const _: () = assert!(BULK_COMPACTION.runs_max + BULK_COMPACTION.width_min < STATE_FILES_MAX);

pub(crate) struct RocksEngine {
    /// `None` if read-only. Declared first so that it is dropped before the database: its thread
    /// may be waiting for a compaction, and must be stopped first.
    reclaimer: Option<Reclaimer>,
    db: Arc<Db>,
    cache: Cache,
    limits: StoreLimits,
    traffic: Traffic,
    tuning: Mutex<TuningState>,
    /// The file in which to record corruption. `None` if read-only.
    corruption_file: Option<PathBuf>,
    pub latent_corruption: Arc<LatentCorruption>,
    /// `None` if read-only.
    _deleter: Option<FileDeleter>,
    /// Held only if read-only.
    _reader_lock: Option<ReaderLock>,
}

/// State carried between calls to [`Engine::tune`].
#[derive(Default)]
struct TuningState {
    workload: Workload,
    uses_bulk_settings: bool,
    /// The last change of the compaction settings failed, and may or may not have taken effect.
    needs_retry: bool,
    /// See [`has_space_to_compact`].
    is_paused: bool,
}

/// Whether the disk can take `bytes` of compaction output. Automatic compactions are paused while
/// it cannot, because any of them may rewrite the whole state. One that runs out of space can make
/// a log write fail. RocksDB then also refuses every compaction, even a manual one, unless the
/// free space is twice the size of its input.
fn has_space_to_compact(dir: &Path, bytes: u64) -> bool {
    let free_bytes = space::free_bytes(dir).unwrap_or(u64::MAX);
    free_bytes >= space_to_compact(bytes)
}

/// File in the database directory that records a corruption error for the next startup.
pub(crate) const CORRUPTION_FILE: &str = "corruption-detected";

/// Whether the error shows that a file's bytes differ from those written. Only such an error
/// justifies rebuilding this node's replicas. Other RocksDB corruption errors may come from a
/// Boomerang bug that affects every replica.
fn is_bit_rot(error: &rocksdb::Error) -> bool {
    const PHRASES: [&str; 8] = [
        "checksum",
        "truncated",
        // A blob file's header has no checksum, and a record's key is compared before its CRC.
        "CRC mismatch",
        "blob file",
        "blob log",
        "blob offset",
        "Column family ID mismatch",
        "mismatch when reading",
    ];
    let message: &str = error.as_ref();
    error.kind() == ErrorKind::Corruption && PHRASES.iter().any(|phrase| message.contains(*phrase))
}

/// Whether a database failed to open because it lacks a file, or most of its manifest.
fn is_incomplete(error: &rocksdb::Error) -> bool {
    let message: &str = error.as_ref();
    ["No such file", "Column family not found"].iter().any(|phrase| message.contains(*phrase))
}

fn engine_error(
    verb: &'static str,
    object: &'static str,
) -> impl FnOnce(rocksdb::Error) -> StoreError {
    move |source| StoreError::Engine {
        verb,
        object,
        is_corruption: source.kind() == rocksdb::ErrorKind::Corruption,
        source: source.into(),
    }
}

impl RocksEngine {
    /// Opens the database for writing, which deletes every file that its manifest does not list.
    pub fn open(path: &Path, limits: StoreLimits, may_create: bool) -> Result<Self, StoreError> {
        let StoreLimits { cache_bytes_max, open_files_max, compaction_bytes_per_second, .. } =
            limits;
        // The initial capacity permanently determines the number of cache shards, so create the
        // cache at the larger size and then shrink it.
        let mut cache = Cache::new_lru_cache(DATA_CACHE_BYTES.min(cache_bytes_max));
        cache.set_capacity(SMALL_CACHE_BYTES.min(cache_bytes_max));
        let mut options = database_options(limits);
        let deleter_open_max = open_files_max / DELETER_FILES_DIVISOR;
        options.set_max_open_files(
            i32::try_from(open_files_max - deleter_open_max).unwrap_or(i32::MAX),
        );
        if let Some(rate) = compaction_bytes_per_second {
            options.set_ratelimiter(
                i64::try_from(rate).unwrap_or(i64::MAX),
                RATE_PERIOD_US,
                RATE_FAIRNESS,
            );
        }
        options.create_if_missing(may_create);
        options.create_missing_column_families(may_create);
        let is_paused = !has_space_to_compact(path, file_deletion::disk_bytes(path, &["sst"]));
        let mut unfinished_blobs = blob::unfinished_files(path);
        let db = Db::open_cf_descriptors(&options, path, families(&cache, limits, is_paused))
            .map_err(engine_error("open", "the database"))?;
        let deleter = FileDeleter::start(path, deleter_open_max)
            .map_err(StoreError::file("start a thread for", path))?;
        let db = Arc::new(db);
        let reclaimer = Reclaimer::start(db.clone(), deleter.allocated_bytes.clone())
            .map_err(StoreError::file("start a thread for", path))?;
        let engine = Self {
            reclaimer: Some(reclaimer),
            db,
            cache,
            limits,
            traffic: Traffic::default(),
            tuning: Mutex::new(TuningState { is_paused, ..TuningState::default() }),
            corruption_file: Some(path.join(CORRUPTION_FILE)),
            latent_corruption: Arc::new(LatentCorruption::load(path)),
            _deleter: Some(deleter),
            _reader_lock: None,
        };
        // Such a file may hold data that must be erased later. A live one is damaged instead.
        let live_blobs = engine.blob_files();
        unfinished_blobs.retain(|number, _| !live_blobs.contains_key(number));
        for file in unfinished_blobs.values() {
            if std::fs::remove_file(file).is_ok() {
                tracing::info!(file = %file.display(), "deleted a file of an interrupted write");
            }
        }
        // `get_durable_state` relies on `ReadTier::Persisted` to skip the memtables. RocksDB does
        // that only after a write without WAL has completed since startup, so make one now.
        engine.write_state(&mut std::iter::once((
            Key::node_opened().into(),
            Write::Put(Vec::new()),
        )))?;
        Ok(engine)
    }

    /// Opens an existing database without modifying it. Writes to the returned engine fail.
    pub fn open_read_only(path: &Path) -> Result<Self, StoreError> {
        // Every database has this file. Check for it first, because RocksDB would leave an empty
        // directory behind if the database does not exist.
        let current = path.join("CURRENT");
        if !current.try_exists().map_err(StoreError::file("read", &current))? {
            let reason = format!("{} is missing", current.display());
            return Err(StoreError::corrupt("the database", reason));
        }
        let cache = Cache::new_lru_cache(DATA_CACHE_BYTES);
        let limits = StoreLimits::default();
        let mut options = database_options(limits);
        // Open all SST files up front, so that they stay readable if a node deletes them. RocksDB
        // opens a blob file at its first read, which fails if the file is gone.
        let reader_lock = ReaderLock::acquire(path);
        options.set_max_open_files(-1);
        let families = families(&cache, limits, false);
        let db = Db::open_cf_descriptors_read_only(&options, path, families, false);
        let db = db.map_err(|error| match is_incomplete(&error) {
            true => StoreError::corrupt("the database", error.into_string()),
            false => engine_error("open", "the database")(error),
        })?;
        Ok(Self {
            reclaimer: None,
            db: Arc::new(db),
            cache,
            limits,
            traffic: Traffic::default(),
            tuning: Mutex::default(),
            corruption_file: None,
            latent_corruption: Arc::default(),
            _deleter: None,
            _reader_lock: reader_lock,
        })
    }

    /// Like [`Self::report_bit_rot`], but also asks the next startup to rebuild the store.
    fn rebuild_on_bit_rot(
        &self,
        verb: &'static str,
        object: &'static str,
    ) -> impl FnOnce(rocksdb::Error) -> StoreError {
        move |source| {
            if let Some(path) = self.corruption_file.as_ref().filter(|_| is_bit_rot(&source)) {
                // If this write fails, the corruption is detected again later.
                let _ = std::fs::write(path, source.as_ref());
            }
            self.report_bit_rot(verb, object)(source)
        }
    }

    /// Like [`engine_error`], but also records bit rot as latent corruption. For the reads that the
    /// node can keep running without: digests, backups and exports.
    fn report_bit_rot(
        &self,
        verb: &'static str,
        object: &'static str,
    ) -> impl FnOnce(rocksdb::Error) -> StoreError {
        move |source| {
            if is_bit_rot(&source) {
                self.latent_corruption.record(source.as_ref());
            }
            engine_error(verb, object)(source)
        }
    }

    /// Grows the cache, up to its limit, to hold the indexes and filters of all files. An uncached
    /// index or filter is reread from disk for every lookup.
    fn resize_cache(&self) {
        let Ok(files) = self.db.live_files() else { return };
        let rows = files.iter().map(|file| usize::try_from(file.num_entries).unwrap_or(usize::MAX));
        let rows = rows.fold(0, usize::saturating_add);
        let capacity = DATA_CACHE_BYTES.saturating_add(rows.saturating_mul(INDEX_BYTES_PER_ROW));
        self.cache.clone().set_capacity(capacity.min(self.limits.cache_bytes_max));
    }

    /// Whether the disk has enough free space to keep deferring compaction during a bulk load.
    fn has_space_to_defer_compaction(&self) -> bool {
        let state_bytes = state_property(&self.db, "rocksdb.live-sst-files-size");
        let free_bytes = space::free_bytes(self.db.path()).unwrap_or(0);
        free_bytes / DEFERRAL_SPACE_FACTOR > state_bytes
    }

    fn set_compactions_paused(&self, is_paused: bool) -> Result<(), rocksdb::Error> {
        let options = [("disable_auto_compactions", if is_paused { "true" } else { "false" })];
        self.db.set_options_cf(&self.family(), &options)
    }

    fn set_compaction_mode(&self, is_bulk_load: bool) -> Result<(), rocksdb::Error> {
        tracing::debug!(is_bulk_load, "changing compaction settings");
        let CompactionSettings {
            write_buffers,
            width_min,
            size_ratio,
            stop_style,
            runs_max,
            size_amplification_max,
        } = if is_bulk_load { BULK_COMPACTION } else { DEFAULT_COMPACTION };
        let buffer_bytes =
            (self.limits.write_buffers_bytes_max / WRITE_BUFFERS * write_buffers).to_string();
        let universal = format!(
            "{{min_merge_width={width_min};size_ratio={size_ratio};\
             stop_style=kCompactionStopStyle{stop_style};max_read_amp={runs_max};\
             max_size_amplification_percent={size_amplification_max}}}"
        );
        let options =
            [("write_buffer_size", &*buffer_bytes), ("compaction_options_universal", &*universal)];
        self.db.set_options_cf(&self.family(), &options)?;
        if !is_bulk_load {
            // Flushing frees the memory, and saves a restart from reapplying the bulk load.
            let mut no_wait = FlushOptions::default();
            no_wait.set_wait(false);
            self.db.flush_cf_opt(&self.family(), &no_wait)?;
        }
        Ok(())
    }

    /// Like [`Self::family`], but also counts `reads` lookups or seeks.
    fn family_to_read(&self, reads: usize) -> Arc<BoundColumnFamily<'_>> {
        self.traffic.count_reads(reads);
        self.family()
    }

    fn family(&self) -> Arc<BoundColumnFamily<'_>> {
        state_family(&self.db)
    }
}

impl Engine for RocksEngine {
    /// RocksDB keeps the ID in its manifest, which also identifies each SST file.
    fn id(&self) -> String {
        String::from_utf8_lossy(&self.db.get_db_identity().unwrap_or_default()).into_owned()
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), StoreError> {
        let checkpoint = Checkpoint::new(&*self.db);
        let created = checkpoint.and_then(|checkpoint| checkpoint.create_checkpoint(dir));
        created.map_err(engine_error("copy", "the state"))
    }

    fn write_state(
        &self,
        writes: &mut dyn Iterator<Item = (Key, Write)>,
    ) -> Result<(), StoreError> {
        let state = self.family();
        let mut batch = WriteBatch::with_capacity_bytes(writes.size_hint().0 * BATCH_BYTES_PER_ROW);
        let mut puts = 0;
        for (key, write) in writes {
            puts += u64::from(matches!(write, Write::Put(_) | Write::PutOnce(_)));
            match write {
                Write::Put(value) | Write::PutOnce(value) => batch.put_cf(&state, key, value),
                Write::Delete => batch.delete_cf(&state, key),
                Write::DeleteOnce => batch.single_delete_cf(&state, key),
                Write::ReplaceOnce(value) => {
                    batch.single_delete_cf(&state, &key);
                    batch.put_cf(&state, key, value);
                }
                Write::DeleteRange(until) => batch.delete_range_cf(&state, key, until),
            }
        }
        self.traffic.count_writes(puts, batch.len() as u64 - puts);
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(batch, &options).map_err(self.rebuild_on_bit_rot("write", "state"))
    }

    fn flush_state(&self, wait: bool) -> Result<(), StoreError> {
        let mut options = FlushOptions::default();
        options.set_wait(wait);
        match self.db.flush_cf_opt(&self.family(), &options) {
            // RocksDB declined the flush because writes are stalled. A caller that does not wait
            // accepts that the flush may be skipped.
            Err(error) if !wait && error.kind() == ErrorKind::TryAgain => Ok(()),
            flushed => flushed.map_err(self.rebuild_on_bit_rot("flush", "state")),
        }
    }

    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        self.db
            .get_cf(&self.family_to_read(1), key)
            .map_err(self.rebuild_on_bit_rot("read", "state"))
    }

    fn get_state_many(&self, keys: &[Key]) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        multi_get::get_many(&self.db, &self.family_to_read(keys.len()), keys)
            .map_err(self.rebuild_on_bit_rot("read", "state"))
    }

    fn get_durable_state(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let value = self.db.get_cf_opt(&self.family(), key, &options);
        value.map_err(self.rebuild_on_bit_rot("read", "the durable state"))
    }

    fn scan(&self, from: &Key, until: &Key, visitor: RowVisitor<'_>) -> Result<(), StoreError> {
        let options = scan_options_until(until.as_ref());
        let mut iterator = self.db.raw_iterator_cf_opt(&self.family_to_read(1), options);
        iterator.seek(from);
        while let Some(row) = iterator.item() {
            if visitor(row).is_break() {
                return Ok(());
            }
            iterator.next();
        }
        iterator.status().map_err(self.rebuild_on_bit_rot("scan", "state"))
    }

    fn scan_back(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<Row>, StoreError> {
        let mut options = scan_options();
        options.set_iterate_lower_bound(from.as_ref());
        let mut rows = Vec::new();
        let mut iterator = self.db.raw_iterator_cf_opt(&self.family_to_read(1), options);
        iterator.seek_for_prev(until);
        while rows.len() < limit {
            let Some((key, value)) = iterator.item() else { break };
            if key < until.as_ref() {
                rows.push((key.to_vec(), value.to_vec()));
            }
            iterator.prev();
        }
        iterator.status().map_err(self.rebuild_on_bit_rot("scan", "state"))?;
        Ok(rows)
    }

    /// For long scans, such as backups. Does not fill the cache, and treats bit rot as latent.
    fn pin(&self, from: &Key, until: Option<&Key>) -> Box<dyn PinnedRows + '_> {
        let mut options = scan_options();
        if let Some(until) = until {
            options.set_iterate_upper_bound(until.as_ref());
        }
        // A one-time scan must not evict everything else from the cache.
        options.fill_cache(false);
        // An iterator reads from an implicit snapshot taken at its creation.
        let iterator = self.db.raw_iterator_cf_opt(&self.family_to_read(1), options);
        let from = Some(from.clone());
        Box::new(PinnedIterator { engine: self, iterator, from, is_bit_rot_latent: true })
    }

    /// For short scans that serve requests. Treats the cache and bit rot as [`Self::scan`] does.
    fn iter_state(&self, from: &Key, until: &Key) -> Box<dyn PinnedRows + '_> {
        let options = scan_options_until(until.as_ref());
        let iterator = self.db.raw_iterator_cf_opt(&self.family_to_read(1), options);
        Box::new(PinnedIterator {
            engine: self,
            iterator,
            from: Some(from.clone()),
            is_bit_rot_latent: false,
        })
    }

    fn snapshot(self: Arc<Self>) -> Arc<dyn StateSnapshot> {
        Arc::new(RocksSnapshot::new(self))
    }

    fn stage(&self, group: GroupId, dir: PathBuf) -> Result<Box<dyn StagedRows>, StoreError> {
        // A killed process may have left files here.
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir).map_err(StoreError::file("create", &dir))?;
        Ok(Box::new(StagedFiles {
            db: Arc::downgrade(&self.db),
            group,
            rows: None,
            files: Vec::new(),
            dir: StagingDir(dir),
        }))
    }

    fn sst_files(&self) -> BTreeMap<u64, u64> {
        let files = self.db.live_files().unwrap_or_default();
        let number_and_size = |file: rocksdb::LiveFile| {
            let number = file.name.trim_start_matches('/').strip_suffix(".sst")?;
            Some((number.parse::<u64>().ok()?, file.size as u64))
        };
        files.into_iter().filter_map(number_and_size).collect()
    }

    fn blob_files(&self) -> BTreeMap<u64, u64> {
        blob::live_files(&self.db, &self.family())
    }

    fn memtable_bytes(&self) -> u64 {
        state_property(&self.db, "rocksdb.cur-size-all-mem-tables")
    }

    fn cache_bytes(&self) -> u64 {
        self.cache.get_usage() as u64
    }

    fn tune(&self, elapsed: Duration) {
        let mut tuning = self.tuning.lock();
        tuning.workload.update(&self.traffic, elapsed, self.compaction_behind());
        if tuning.workload.is_read_often {
            self.resize_cache();
        } else if tuning.workload.is_quiet() {
            self.cache.clone().set_capacity(SMALL_CACHE_BYTES.min(self.limits.cache_bytes_max));
        }
        let needed_bytes = self.reclaimer.as_ref().map_or(0, Reclaimer::sst_compaction_space);
        let is_paused = !has_space_to_compact(self.db.path(), needed_bytes);
        // On a full disk, the pause takes effect although RocksDB fails to record it.
        if is_paused != tuning.is_paused
            && (self.set_compactions_paused(is_paused).is_ok() || is_paused)
        {
            tuning.is_paused = is_paused;
            match is_paused {
                true => tracing::warn!(needed_bytes, "too little disk space, pausing compactions"),
                false => tracing::info!("resuming compactions"),
            }
        }
        let wants_bulk_settings =
            tuning.workload.is_bulk_load() && self.has_space_to_defer_compaction();
        if wants_bulk_settings != tuning.uses_bulk_settings || tuning.needs_retry {
            let result = self.set_compaction_mode(wants_bulk_settings);
            tuning.uses_bulk_settings = wants_bulk_settings;
            tuning.needs_retry = result.is_err();
            if let Err(error) = result {
                // The disk is full or slow, which is reported elsewhere.
                tracing::debug!(%error, "cannot change compaction settings; will retry");
            }
        }
    }

    fn stop(&self) {
        self.db.cancel_all_background_work(true);
        if let Some(reclaimer) = &self.reclaimer {
            reclaimer.stop();
        }
        tracing::debug!("compactions cancelled");
    }

    fn reclaimer(&self) -> Option<&Reclaimer> {
        self.reclaimer.as_ref()
    }

    fn compaction_behind(&self) -> bool {
        let files = state_property(&self.db, "rocksdb.num-files-at-level0");
        files >= u64::from(STATE_FILES_MAX.unsigned_abs())
    }

    fn writes_stopped(&self) -> bool {
        self.db.property_int_value("rocksdb.is-write-stopped").ok().flatten().unwrap_or(0) != 0
    }

    fn writes_throttled(&self) -> bool {
        // The rate is 0 unless writes are delayed.
        let rate = self.db.property_int_value("rocksdb.actual-delayed-write-rate");
        rate.ok().flatten().unwrap_or(0) != 0 || self.writes_stopped()
    }

    #[cfg(any(test, feature = "test-util"))]
    fn compact_state(&self) {
        self.db.compact_range_cf(&self.family(), None::<&[u8]>, None::<&[u8]>);
    }
}

struct PinnedIterator<'a> {
    engine: &'a RocksEngine,
    iterator: DBRawIteratorWithThreadMode<'a, Db>,
    /// The key to seek to on the first call to `next`.
    from: Option<Key>,
    /// Chooses [`RocksEngine::report_bit_rot`] instead of [`RocksEngine::rebuild_on_bit_rot`].
    is_bit_rot_latent: bool,
}

impl PinnedRows for PinnedIterator<'_> {
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StoreError> {
        match self.from.take() {
            Some(from) => self.iterator.seek(from),
            None => self.iterator.next(),
        }
        if !self.iterator.valid()
            && let Err(error) = self.iterator.status()
        {
            return Err(match self.is_bit_rot_latent {
                true => self.engine.report_bit_rot("scan", "state")(error),
                false => self.engine.rebuild_on_bit_rot("scan", "state")(error),
            });
        }
        Ok(self.iterator.item())
    }
}

/// The arguments of [`StateSnapshot::page`], and the sender for its result.
type PageRequest = (Key, Key, usize, oneshot::Sender<Result<Page, StoreError>>);

/// A RocksDB snapshot that keeps its database open.
///
/// A snapshot borrows the database, so a struct cannot hold both without unsafe code. A future can.
/// `owner` is such a future, and serves the queued requests whenever it is polled. It is not a
/// Tokio task: the caller of [`StateSnapshot::page`] polls it, so the read runs on that caller's
/// thread.
struct RocksSnapshot {
    engine: Arc<RocksEngine>,
    requests: futures::channel::mpsc::UnboundedSender<PageRequest>,
    owner: Mutex<BoxFuture<'static, ()>>,
}

impl RocksSnapshot {
    fn new(engine: Arc<RocksEngine>) -> Self {
        let (requests, mut queue) = futures::channel::mpsc::unbounded::<PageRequest>();
        let reader = engine.clone();
        let mut owner: BoxFuture<'static, ()> = Box::pin(async move {
            let snapshot = reader.db.snapshot();
            while let Some((from, until, bytes_max, result)) = queue.next().await {
                let _ = result.send(read_page(&reader, &snapshot, from, &until, bytes_max));
            }
        });
        // The first poll takes the snapshot.
        let _ = owner.as_mut().now_or_never();
        Self { engine, requests, owner: Mutex::new(owner) }
    }
}

impl StateSnapshot for RocksSnapshot {
    fn page(&self, from: &Key, until: &Key, bytes_max: usize) -> Result<Page, StoreError> {
        let (sender, mut result) = oneshot::channel();
        let mut owner = self.owner.lock();
        let _ = self.requests.unbounded_send((from.clone(), until.clone(), bytes_max, sender));
        let _ = owner.as_mut().now_or_never();
        result.try_recv().expect("one poll serves all queued requests")
    }

    fn approximate_size(&self, from: &Key, until: &Key) -> u64 {
        let range = [rocksdb::Range::new(from.as_ref(), until.as_ref())];
        self.engine.db.get_approximate_sizes_cf(&self.engine.family(), &range)[0]
    }
}

fn read_page(
    engine: &RocksEngine,
    snapshot: &rocksdb::SnapshotWithThreadMode<'_, Db>,
    from: Key,
    until: &Key,
    bytes_max: usize,
) -> Result<Page, StoreError> {
    let mut options = scan_options_until(until.as_ref());
    options.fill_cache(false);
    options.set_verify_checksums(true);
    let iterator = snapshot.raw_iterator_cf_opt(&engine.family(), options);
    let mut rows = PinnedIterator { engine, iterator, from: Some(from), is_bit_rot_latent: true };
    Page::read(&mut rows, bytes_max)
}

/// Rows staged in SST files next to the database. Ingesting moves the files into the database.
struct StagedFiles {
    /// Weak, so that an abandoned import cannot keep the database open.
    db: Weak<Db>,
    group: GroupId,
    // Declared before `dir`, so that it is closed before the directory is deleted.
    rows: Option<SstFileWriter<'static>>,
    /// In ingest order: later files override earlier ones.
    files: Vec<PathBuf>,
    dir: StagingDir,
}

/// Deletes the directory and its contents on drop.
struct StagingDir(PathBuf);

impl Drop for StagingDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

const ROWS_FILE: &str = "rows.sst";

impl StagedRows for StagedFiles {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let rows = match &mut self.rows {
            Some(rows) => rows,
            none => none.insert(open_writer(&self.dir.0.join(ROWS_FILE))?),
        };
        rows.put(key, value).map_err(engine_error("write", "a snapshot"))
    }

    fn finish(&mut self) -> Result<(), StoreError> {
        let clear = self.dir.0.join("clear.sst");
        let (from, until) = Key::group_range(self.group);
        let mut writer = open_writer(&clear)?;
        // If a file has only a range deletion, compactions drop the SST files that it covers
        // unread, and never count their blobs as garbage. The redundant deletion prevents that.
        writer
            .delete(&from)
            .and_then(|()| writer.delete_range(from.as_ref(), until.as_ref()))
            .and_then(|()| writer.finish())
            .map_err(engine_error("write", "a snapshot"))?;
        self.files.push(clear);
        if let Some(mut rows) = self.rows.take() {
            rows.finish().map_err(engine_error("write", "a snapshot"))?;
            self.files.push(self.dir.0.join(ROWS_FILE));
        }
        Ok(())
    }

    fn ingest(self: Box<Self>) -> Result<(), StoreError> {
        let Some(db) = self.db.upgrade() else {
            return Err(StoreError::Closed);
        };
        let state = state_family(&db);
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        db.ingest_external_file_cf_opts(&state, &options, self.files.clone())
            .map_err(engine_error("ingest", "a snapshot"))
    }
}

fn open_writer(path: &Path) -> Result<SstFileWriter<'static>, StoreError> {
    // Use the database's own options, with partitioned filters and indexes. A writer reads nothing,
    // so it needs no cache.
    static OPTIONS: LazyLock<Options> =
        LazyLock::new(|| state_options(&Cache::new_lru_cache(0), StoreLimits::default()));
    let writer = SstFileWriter::create(&OPTIONS);
    writer.open(path).map_err(engine_error("write", "a snapshot"))?;
    Ok(writer)
}

/// Starts RocksDB's compaction threads, which all databases in the process share, at a lower
/// priority than the main runtime. On a busy machine, a compaction then takes longer instead of
/// halving the share of the threads that serve requests. Flushes keep their priority.
///
/// RocksDB's own setting lowers the priority so far that compactions would starve. But a thread
/// inherits its creator's priority, so this function creates them from a temporary thread. If that
/// fails, RocksDB starts them when it opens the database.
fn start_compaction_threads(limits: StoreLimits) {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let start = move || {
            threads::lower_priority_further();
            if let Ok(mut env) = Env::new() {
                // At least one of the threads flushes.
                env.set_low_priority_background_threads(i32::from(limits.compaction_threads) - 1);
            }
        };
        if let Ok(thread) = std::thread::Builder::new().spawn(start) {
            let _ = thread.join();
        }
    });
}

fn database_options(limits: StoreLimits) -> Options {
    start_compaction_threads(limits);
    let options = Options::default().get_options_from_string(MANIFEST_OPTIONS);
    let mut options = options.expect("the options are valid");
    let buffers =
        WriteBufferManager::new_write_buffer_manager(limits.write_buffers_bytes_max, false);
    options.set_write_buffer_manager(&buffers);
    // `writer` serializes all writes, so there is no need for spinning or concurrent memtable
    // inserts.
    options.set_allow_concurrent_memtable_write(false);
    options.set_enable_write_thread_adaptive_yield(false);
    options.set_max_background_jobs(limits.compaction_threads.into());
    options.set_bytes_per_sync(BYTES_PER_SYNC);
    options.set_max_log_file_size(INFO_LOG_BYTES);
    options.set_keep_log_file_num(INFO_LOGS_RETAINED);
    // Do not wake an idle node to write statistics that are never read.
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options
}

fn families(cache: &Cache, limits: StoreLimits, is_paused: bool) -> [ColumnFamilyDescriptor; 1] {
    let mut options = state_options(cache, limits);
    options.set_disable_auto_compactions(is_paused);
    [ColumnFamilyDescriptor::new(STATE_FAMILY, options)]
}

fn table_options(cache: &Cache) -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    // Store index and filter blocks in the block cache, so that their memory is bounded. Also
    // partition them. Unpartitioned, a file's index or filter can be larger than a cache shard, and
    // would then never stay cached.
    table.set_cache_index_and_filter_blocks(true);
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_metadata_block_size(INDEX_PARTITION_BYTES);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_pin_top_level_index_and_filter(true);
    table.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    table.set_partition_filters(true);
    // Use prefix filters to choose which rows are filtered. The "prefix" of a point-lookup row is
    // its whole key. The other rows, which are the majority, have no prefix and stay out of the
    // filters.
    table.set_whole_key_filtering(false);
    table
}

fn state_options(cache: &Cache, limits: StoreLimits) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(&table_options(cache));
    options.set_write_buffer_size(limits.write_buffers_bytes_max / WRITE_BUFFERS);
    options.set_max_write_buffer_number(MEMTABLES_MAX);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_prefix_extractor(SliceTransform::create(
        table::PREFIX_EXTRACTOR_NAME,
        |key| key,
        Some(|key| StateKey::flags(key).is_point_lookup()),
    ));
    options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO);
    // Compactions copy only references to large values. Blob garbage collection stays off, because
    // it rewrites old blob files however little of them is dead. The reclaimer turns it on.
    options.set_enable_blob_files(true);
    options.set_min_blob_size(blob::VALUE_BYTES_MIN);
    options.set_blob_file_size(BLOB_FILE_BYTES);
    options.set_blob_compression_type(DBCompressionType::Lz4);
    options.set_blob_cache(cache);
    // Use universal compaction. New rows are spread over the key ranges of all groups, so leveled
    // compaction would rewrite a whole level each time. In a test with leveled compaction, the
    // creation rate fell to a fifth over the course of 15 million tasks.
    options.set_compaction_style(DBCompactionStyle::Universal);
    let mut universal = UniversalCompactOptions::default();
    universal.set_size_ratio(SIZE_RATIO);
    universal.set_min_merge_width(COMPACTION_WIDTH_MIN);
    options.set_universal_compaction_options(&universal);
    // By default RocksDB rewrites everything once a month, even on an idle node.
    options.set_ttl(0);
    options.set_periodic_compaction_seconds(0);
    options.set_level_zero_file_num_compaction_trigger(STATE_COMPACTION_TRIGGER);
    options.set_level_zero_slowdown_writes_trigger(SLOWDOWN_FACTOR * STATE_FILES_MAX);
    options.set_level_zero_stop_writes_trigger(2 * SLOWDOWN_FACTOR * STATE_FILES_MAX);
    options
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::ControlFlow;

    use super::*;
    use crate::Store;

    fn key(n: u32) -> Key {
        Key::from_stored([&[0, 1, 1][..], &n.to_be_bytes()].concat())
    }

    fn write(engine: &RocksEngine, n: u32, value: u8) {
        engine.write_state(&mut std::iter::once((key(n), Write::Put(vec![value])))).unwrap();
    }

    fn read_all(engine: &RocksEngine) -> Vec<Row> {
        let mut rows = Vec::new();
        let mut visitor = |(key, value): BorrowedRow<'_>| {
            rows.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        engine.scan(&Key::first(), &key(u32::MAX), &mut visitor).unwrap();
        rows
    }

    #[test]
    fn read_only_engine_ignores_later_changes() {
        let temp = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        for n in 0..100 {
            write(&engine, n, 1);
            if n % 10 == 0 {
                engine.flush_state(true).unwrap();
            }
        }
        engine.flush_state(true).unwrap();
        drop(engine);
        let read_only = RocksEngine::open_read_only(temp.path()).unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        let files = |engine: &RocksEngine| -> BTreeSet<String> {
            engine.db.live_files().unwrap().into_iter().map(|file| file.name).collect()
        };
        let files_before = files(&engine);
        (0..200).for_each(|n| write(&engine, n, 2));
        engine.flush_state(true).unwrap();
        engine.compact_state();
        let files_after = files(&engine);
        assert!(
            !files_before.is_subset(&files_after),
            "compaction should delete a file: {files_before:?}, then {files_after:?}"
        );
        assert_eq!(read_all(&engine).len(), 200);
        let rows = read_all(&read_only);
        assert_eq!(rows.len(), 100);
        assert!(rows.iter().all(|(_, value)| *value == [1]));
        assert!(read_only.write_state(&mut std::iter::once((key(1), Write::Delete))).is_err());
        assert!(RocksEngine::open_read_only(&temp.path().join("missing")).is_err());
        assert!(!temp.path().join("missing").exists());
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn compaction_threads_have_lower_priority() {
        let temp = tempfile::tempdir().unwrap();
        let _engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        // Niceness is field 19 of `stat`, and the name in parentheses is field 2.
        let niceness = |name: &str| -> Vec<i32> {
            let threads = std::fs::read_dir("/proc/self/task").unwrap();
            let of_thread = |thread: std::io::Result<std::fs::DirEntry>| {
                let stat = std::fs::read_to_string(thread.ok()?.path().join("stat")).ok()?;
                let (_, fields) = stat.split_once(&format!("({name})"))?;
                fields.split_whitespace().nth(16)?.parse().ok()
            };
            threads.filter_map(of_thread).collect()
        };
        let compactions = niceness("rocksdb:low");
        let flush = niceness("rocksdb:high")[0];
        // A test that opens RocksDB directly may have started one of the threads.
        assert!(
            compactions.iter().any(|nice| *nice > flush.min(18)),
            "compaction threads have niceness {compactions:?}, and the flush thread {flush}"
        );
    }

    #[test]
    fn info_log_is_rotated() {
        let temp = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        let mut before = 0;
        for n in 0.. {
            write(&engine, n, 1);
            engine.flush_state(true).unwrap();
            let bytes = temp.path().join("LOG").metadata().map_or(0, |metadata| metadata.len());
            if bytes < before {
                return;
            }
            assert!(
                bytes < 2 * INFO_LOG_BYTES as u64 && n < 10_000,
                "LOG has {bytes} bytes after {n} flushes"
            );
            before = bytes;
        }
    }

    #[test]
    fn bulk_load_defers_compaction() {
        let temp = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        let files = || {
            engine.db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
            engine.db.live_files().unwrap().len()
        };
        let add = |numbers: std::ops::Range<u32>| {
            for n in numbers {
                write(&engine, n, 1);
                engine.flush_state(true).unwrap();
            }
            files()
        };
        // Start a bulk load. Write to a single key, so that its file is no larger than the others.
        engine.write_state(&mut (0..160_000).map(|_| (key(0), Write::Put(Vec::new())))).unwrap();
        engine.tune(Duration::from_secs(1));
        let before = add(0..1);
        assert_eq!(add(1..12), before + 11);
        assert!(add(12..16) < 8, "sixteen files should trigger a compaction");
        assert!(add(16..26) > 10);
        // Two seconds without writes end the bulk load.
        engine.tune(Duration::from_secs(2));
        assert!(files() <= 10, "{} files are left", files());
    }

    /// Reads the newest `OPTIONS` file of the database at `path`.
    fn stored_options(path: &Path) -> String {
        let names = std::fs::read_dir(path)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let newest = names.filter(|name| name.starts_with("OPTIONS-")).max().unwrap();
        // `max_read_amp` is initially -1, which RocksDB treats as equal to the compaction trigger.
        let spelled_out = format!("max_read_amp={STATE_COMPACTION_TRIGGER}");
        std::fs::read_to_string(path.join(newest)).unwrap().replace("max_read_amp=-1", &spelled_out)
    }

    fn simulate_bulk_load_second(engine: &RocksEngine) {
        engine.traffic.count_writes(1_000_000, 0);
        engine.tune(Duration::from_secs(1));
    }

    #[test]
    fn options_are_restored_after_bulk_load_despite_failure() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("db");
        let moved = temp.path().join("away");
        let engine = RocksEngine::open(&path, StoreLimits::default(), true).unwrap();
        let initial_options = stored_options(&path);
        simulate_bulk_load_second(&engine);
        // Make writing the `OPTIONS` file fail.
        std::fs::rename(&path, &moved).unwrap();
        engine.tune(Duration::from_secs(2));
        std::fs::rename(&moved, &path).unwrap();
        assert!(
            stored_options(&path) != initial_options,
            "the bulk load's options should still be stored after the failed restore"
        );
        engine.tune(Duration::from_secs(1));
        for (now, before) in stored_options(&path).lines().zip(initial_options.lines()) {
            assert_eq!(now, before);
        }
    }

    #[test]
    fn deferring_compaction_requires_free_space() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("db");
        let moved = temp.path().join("away");
        let engine = RocksEngine::open(&path, StoreLimits::default(), true).unwrap();
        // Make the free space check fail, which counts as no free space.
        std::fs::rename(&path, &moved).unwrap();
        simulate_bulk_load_second(&engine);
        std::fs::rename(&moved, &path).unwrap();
        assert!(!engine.tuning.lock().uses_bulk_settings);
        simulate_bulk_load_second(&engine);
        assert!(engine.tuning.lock().uses_bulk_settings);
    }

    #[test]
    fn uneven_files_compact_before_backlog_limit() {
        let temp = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        engine.set_compaction_mode(true).unwrap();
        for n in 0..STATE_FILES_MAX.unsigned_abs() + 10 {
            let value = || Write::Put((0..400).map(|_| rand::random()).collect());
            // Files alternate between 1 and 51 rows, so no two neighbors are similarly sized.
            let mut rows = (0..=n % 2 * 50).map(|row| (key(100 * n + row), value()));
            engine.write_state(&mut rows).unwrap();
            engine.flush_state(true).unwrap();
            engine.db.wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
            assert!(
                !engine.compaction_behind(),
                "no backlog should remain once compactions are idle, after flush {n}"
            );
        }
    }

    #[test]
    fn compactions_do_not_rewrite_large_values() {
        let temp = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        for n in 0..6 {
            let mut rows = (0..2).map(|row| (key(2 * n + row), Write::PutOnce(vec![1; 512])));
            engine.write_state(&mut rows).unwrap();
            engine.flush_state(true).unwrap();
        }
        let mut files = engine.blob_files();
        assert_eq!(files.len(), 6);
        // Both values of the first file, and one of the second.
        engine.write_state(&mut (0..3).map(|n| (key(n), Write::DeleteOnce))).unwrap();
        engine.compact_state();
        files.pop_first();
        assert_eq!(engine.blob_files(), files);
        assert_eq!(read_all(&engine).len(), 9);
    }

    #[test]
    fn cache_grows_only_under_frequent_reads() {
        let temp = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        let rows = 0..3_000;
        engine
            .write_state(&mut rows.clone().map(|n| (key(n), Write::Put(vec![1; 4_000]))))
            .unwrap();
        engine.flush_state(true).unwrap();
        let cached_bytes = |elapsed| {
            engine.tune(Duration::from_secs(elapsed));
            rows.clone().for_each(|n| drop(engine.get(&key(n)).unwrap()));
            engine.cache.get_usage()
        };
        assert!(cached_bytes(1) <= SMALL_CACHE_BYTES, "the cache should start small");
        assert!(
            cached_bytes(60) <= SMALL_CACHE_BYTES,
            "the cache should stay small if the rows were read over a minute"
        );
        assert!(
            cached_bytes(1) > 2 * SMALL_CACHE_BYTES,
            "the cache should grow if the rows were read within a second"
        );
        assert!(cached_bytes(60) > 2 * SMALL_CACHE_BYTES, "a quiet minute should keep the cache");
        assert!(cached_bytes(60) <= SMALL_CACHE_BYTES, "two quiet minutes should shrink it");
    }

    #[test]
    fn compaction_backlog_is_reported_before_write_stall() {
        let temp = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        let files_max = STATE_FILES_MAX.unsigned_abs();
        // Simulate compactions that never finish. Raise the trigger, because disabling compactions
        // would also disable write stalls.
        let options = [("level0_file_num_compaction_trigger", "1000")];
        engine.db.set_options_cf(&engine.family(), &options).unwrap();
        for files in 1..=2 * files_max {
            write(&engine, files, 1);
            engine.flush_state(true).unwrap();
            assert_eq!(engine.compaction_behind(), files >= files_max, "{files} files");
            assert!(!engine.writes_throttled(), "{files} files");
        }
        engine.compact_state();
        assert!(!engine.compaction_behind(), "a compaction should clear the backlog");
    }

    #[test]
    fn nonblocking_flush_succeeds_during_write_stall() {
        let temp = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        engine.flush_state(true).unwrap();
        write(&engine, 1, 1);
        assert!(!engine.writes_throttled());
        engine.db.set_options_cf(&engine.family(), &[("level0_stop_writes_trigger", "1")]).unwrap();
        assert!(engine.writes_stopped() && engine.writes_throttled());
        engine.flush_state(false).unwrap();
    }

    #[test]
    fn corruption_is_recorded_for_next_startup() {
        let temp = tempfile::tempdir().unwrap();
        let open = || RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        let engine = open();
        (0..10_000).for_each(|n| write(&engine, n, 1));
        engine.flush_state(true).unwrap();
        drop(engine);
        let sst_files = std::fs::read_dir(temp.path()).unwrap().map(|entry| entry.unwrap().path());
        let sst_files =
            sst_files.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
        let largest = sst_files.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        let mut bytes = std::fs::read(&largest).unwrap();
        // Corrupt a data block; those come before the index.
        let offset = bytes.len() / 4;
        bytes[offset] ^= 1;
        std::fs::write(&largest, bytes).unwrap();

        let read_only = RocksEngine::open_read_only(temp.path()).unwrap();
        assert!(
            read_only
                .scan(&Key::first(), &key(u32::MAX), &mut |_| { ControlFlow::Continue(()) })
                .is_err()
        );
        assert_eq!(
            Store::recorded_corruption(temp.path()),
            None,
            "a read-only engine should record nothing"
        );
        let engine = open();
        assert_eq!(
            Store::recorded_corruption(temp.path()),
            None,
            "opening should not read the corrupt block"
        );
        let error = engine.scan(&Key::first(), &key(u32::MAX), &mut |_| ControlFlow::Continue(()));
        assert!(error.unwrap_err().is_corruption());
        assert!(Store::recorded_corruption(temp.path()).unwrap().contains("checksum"));
        let keys: Vec<Key> = (0..10_000).map(key).collect();
        assert!(
            engine.get_state_many(&keys).is_err_and(|error| error.is_corruption()),
            "corrupt rows should cause an error, not be reported as missing"
        );
    }

    #[test]
    fn multi_get_matches_single_gets() {
        let temp = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        let compare = |engine: &RocksEngine| {
            for (first, step) in
                (0..2_000).step_by(190).flat_map(|first| [0, 1, 3, 50].map(|step| (first, step)))
            {
                let kinds = |n: u32| {
                    [1, 3, 4].map(|tag| Key::from_stored(vec![0, 1, tag]).join(&n.to_be_bytes()))
                };
                let keys: Vec<Key> = (0..50).rev().flat_map(|n| kinds(first + n * step)).collect();
                let expected: Vec<_> = keys.iter().map(|key| engine.get(key).unwrap()).collect();
                assert_eq!(
                    engine.get_state_many(&keys).unwrap(),
                    expected,
                    "from {first} in steps of {step}"
                );
            }
        };
        let put = |n: u32| (key(n), Write::PutOnce(n.to_be_bytes().to_vec()));
        let rounds: [Vec<_>; 5] = [
            (0..2_000).step_by(2).map(put).collect(),
            (1..1_000).step_by(2).map(put).collect(),
            (200..400).chain((500..900).step_by(7)).map(|n| (key(n), Write::DeleteOnce)).collect(),
            (0..200).step_by(5).map(|n| (key(n), Write::ReplaceOnce(vec![1]))).collect(),
            vec![(key(960), Write::DeleteRange(key(1_350))), put(1_151)],
        ];
        for writes in rounds {
            engine.write_state(&mut writes.into_iter()).unwrap();
            compare(&engine);
            engine.flush_state(true).unwrap();
        }
        drop(engine);
        compare(&RocksEngine::open_read_only(temp.path()).unwrap());
    }

    /// Each key meets the flushes at other points of the same history.
    #[test]
    fn write_once_row_stays_deleted_after_a_range_deletion() {
        let temp = tempfile::tempdir().unwrap();
        let store = crate::Store::open(temp.path()).unwrap();
        let key = |n: u8| Key::group_range(GroupId(1)).0.join(&[1, n]);
        for flushes in 0..16 {
            let history = [
                Write::PutOnce(vec![1]),
                Write::DeleteRange(key(flushes + 1)),
                Write::PutOnce(vec![2]),
                Write::DeleteOnce,
            ];
            for (position, write) in history.into_iter().enumerate() {
                store.write_state([(key(flushes), write)]).unwrap();
                if flushes >> position & 1 == 1 {
                    store.flush_state(true).unwrap();
                }
            }
            assert_eq!(store.engine.get(&key(flushes)).unwrap(), None);
        }
        store.flush_state(true).unwrap();
        store.engine.compact_state();
        assert!((0..16).all(|n| store.engine.get(&key(n)).unwrap().is_none()));
    }

    #[test]
    fn multi_get_reads_consistent_snapshot() {
        let temp = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(temp.path(), StoreLimits::default(), true).unwrap();
        // The task keys are scanned, and the last key uses a point lookup.
        let keys: Vec<Key> = (0..100).map(key).chain([Key::applied(GroupId(1)).into()]).collect();
        let write_all = |round: u32| {
            let value = || Write::Put(round.to_be_bytes().to_vec());
            engine.write_state(&mut keys.iter().map(|key| (key.clone(), value()))).unwrap();
        };
        write_all(0);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| (1..3_000).for_each(write_all));
            while !writer.is_finished() {
                let values = engine.get_state_many(&keys).unwrap();
                assert!(
                    values.iter().all(|value| *value == values[0]),
                    "all values should be from the same round: {values:?}"
                );
            }
        });
    }
}
