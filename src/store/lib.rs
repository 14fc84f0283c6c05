//! Storage: a node's Raft log in its own files, and its state in RocksDB. No other crate uses
//! RocksDB.
//!
//! ```text
//!   log    group | kind | index     Raft entries and votes
//!   state  group | tag  | fields    the result of applying the log
//! ```
//!
//! The [`log`] is the state's write-ahead log, so RocksDB's own is not used. After a crash, the
//! state reopens as of its last flush. That point is consistent, because a flush takes whole
//! batches in order and each batch includes the last applied index. Raft then replays the later
//! entries. To keep those available, Raft may purge only the entries below
//! [`Store::durable_applied`].
//!
//! [`engine`] is the contract that RocksDB and the simulated state implement. All groups share one
//! [`writer`] and one fsync ([`syncer`]). Keys and rows are defined in [`boomerang_schema`].

pub mod activity;
mod blob;
pub mod corruption;
pub mod data_dir;
mod db;
pub mod engine;
pub mod export;
mod file_deletion;
pub mod flags;
pub mod formats;
pub mod log;
#[cfg(any(test, feature = "test-util"))]
pub mod memory;
mod multi_get;
mod os;
mod owner_index;
pub mod reclaim;
mod rocks;
mod row_cache;
pub mod scrub;
pub mod snapshot;
pub mod space;
mod sst;
mod sync_marker;
pub mod syncer;
mod traffic;
pub mod unopened;
pub mod writer;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use activity::StoreActivity;
use boomerang_base::blocking;
use boomerang_base::files::if_found;
use boomerang_core::GroupId;
use boomerang_faults::Fault;
#[cfg(test)]
use boomerang_rocksdb_build as _;
use boomerang_schema::format::Format;
use boomerang_schema::keys::{Key, RowKey, RowVisitor, ScanRows};
use boomerang_schema::overlay::{Rows, Write};
use boomerang_schema::rows::Applied;
use boomerang_schema::rows::lineage::PairingRow;
use boomerang_schema::table::{LogRow, StateRow};
use boomerang_schema::{StoreError, codec};
use corruption::LatentCorruption;
use engine::{BorrowedRow, Engine, PinnedRows};
pub use flags::StoreLimits;
use formats::Formats;
use log::files::Directory;
use log::{Log, SEGMENT_BYTES};
pub use log::{LogWrite, Row};
use reclaim::Reclaimer;
use rocks::{CORRUPTION_FILE, RocksEngine};
use sync_marker::SyncMarker;
use unopened::UnopenedStore;

/// Sorts after every key of the log.
const AFTER_LOG_KEYS: [u8; 3] = [u8::MAX; 3];

/// One of the two parts of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorePart {
    /// Raft log entries and votes.
    Log,
    /// The result of applying the Raft log.
    State,
}

/// A handle to a node's storage; cheap to clone. [`Log`] and [`Engine`] document the guarantees.
#[derive(Clone)]
pub struct Store {
    log: Arc<Log>,
    engine: Arc<dyn Engine>,
    owner_index: Arc<owner_index::OwnerIndex>,
    row_cache: Arc<row_cache::RowCache>,
    formats: Arc<Formats>,
    sync_marker: Option<Arc<SyncMarker>>,
    activity: Arc<StoreActivity>,
    latent_corruption: Arc<LatentCorruption>,
}

impl Store {
    /// Opens or creates the store at `path` without examining it; see [`unopened`].
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        UnopenedStore::read(path)?.open(StoreLimits::default())
    }

    /// Opens a read-only snapshot of the database at `path`, without modifying any files. Writes
    /// fail. No other process may have the database open during this call; later changes by other
    /// processes are not visible. Reading the log fails once another process has purged it.
    pub fn open_read_only(path: &Path) -> Result<Self, StoreError> {
        let engine = RocksEngine::open_read_only(path)?;
        let log = Log::open(Directory(path.into()), SEGMENT_BYTES)?.read_only();
        Ok(Self::new(log.into(), engine))
    }

    /// The corruption error, if any, that an earlier process encountered and recorded while using
    /// the database at `path`.
    pub fn recorded_corruption(path: &Path) -> Option<String> {
        std::fs::read_to_string(path.join(CORRUPTION_FILE)).ok()
    }

    /// Writes the record that [`Store::recorded_corruption`] reads.
    pub fn record_corruption(path: &Path, reason: &str) -> Result<(), StoreError> {
        std::fs::write(path.join(CORRUPTION_FILE), reason)
            .map_err(StoreError::file("write the corruption record in", path))
    }

    /// Deletes the record that [`Store::recorded_corruption`] reads.
    pub fn clear_recorded_corruption(path: &Path) -> Result<(), StoreError> {
        let removed = if_found(std::fs::remove_file(path.join(CORRUPTION_FILE))).map(drop);
        removed.map_err(StoreError::file("remove the corruption record in", path))
    }

    fn new(log: Arc<Log>, engine: impl Engine + 'static) -> Self {
        let (owner_index, row_cache, formats, activity) = Default::default();
        Self {
            log,
            engine: Arc::new(engine),
            owner_index,
            row_cache,
            formats,
            sync_marker: None,
            activity,
            latent_corruption: Arc::default(),
        }
    }

    /// The row that ties a log to this state and to a node.
    pub fn pairing(&self, node_id: u64) -> PairingRow {
        PairingRow { state_id: self.engine.id(), node_id }
    }

    /// Stores [`Store::pairing`]. It must be in the log's first write.
    pub fn pairing_write(&self, node_id: u64) -> LogWrite {
        LogWrite::put(Key::log_pairing(), Format::OLDEST, &self.pairing(node_id))
    }

    /// Creates a durable copy of the store at `path`, which shares the state's data files. Only the
    /// groups that are not running meanwhile are certain to be consistent in it.
    pub fn save_copy(&self, path: &Path) -> Result<(), StoreError> {
        self.flush_state(true)?;
        self.engine.checkpoint(path)?;
        let copy = Log::open(Directory(path.into()), SEGMENT_BYTES)?;
        let mut from = Vec::new();
        loop {
            let rows = self.log.scan(&from, &AFTER_LOG_KEYS, usize::MAX, SEGMENT_BYTES)?;
            let Some((last, _)) = rows.last() else { return Ok(()) };
            from = [last.as_slice(), &[0]].concat();
            let put = |(key, value)| LogWrite::Put(Key::from_stored(key), value);
            copy.write(&rows.into_iter().map(put).collect::<Vec<_>>())?;
            copy.sync()?;
        }
    }

    /// Sets the formats that the store reads and writes.
    pub fn with_formats(self, formats: Formats) -> Self {
        Self { formats: Arc::new(formats), ..self }
    }

    pub fn formats(&self) -> &Formats {
        &self.formats
    }

    /// Calls [`Formats::adopt_format`], which can block on the disk, without stalling the async
    /// runtime.
    pub fn adopt_format(&self, format: Format) -> Result<(), StoreError> {
        if format > self.formats.write_format() {
            blocking::in_place(|| self.formats.adopt_format(format))?;
        }
        Ok(())
    }

    /// Stores `writes` atomically.
    pub fn write_state(
        &self,
        writes: impl IntoIterator<Item = (Key, Write)>,
    ) -> Result<(), StoreError> {
        let _running = self.activity.writes.begin();
        let mut guard = self.row_cache.start_write();
        self.owner_index.write(
            self.engine.as_ref(),
            writes.into_iter().inspect(|(key, write)| guard.invalidate(key, write)),
        )?;
        guard.succeed();
        Ok(())
    }

    pub fn get_state(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        self.row_cache.get(key, || {
            let _running = self.activity.reads.begin();
            self.engine.get(key)
        })
    }

    /// Returns the values of `keys` in the same order.
    pub fn get_state_many(&self, keys: &[Key]) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        let _running = self.activity.batch_reads.begin();
        self.engine.get_state_many(keys)
    }

    /// Returns up to `limit` rows in `from..until`, in key order.
    pub fn scan_state(
        &self,
        from: &Key,
        until: &Key,
        limit: usize,
    ) -> Result<Vec<Row>, StoreError> {
        let mut rows = Vec::new();
        if limit > 0 {
            self.engine.scan(from, until, &mut |(key, value)| {
                rows.push((key.to_vec(), value.to_vec()));
                if rows.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
        }
        Ok(rows)
    }

    /// The last applied entry of `group` in the state that would survive a power loss now.
    pub fn durable_applied(&self, group: GroupId) -> Result<Option<Applied>, StoreError> {
        self.read_durable(&Key::applied(group))
    }

    /// Reads a row of the state that would survive a power loss now.
    pub fn read_durable<K: StateRow>(
        &self,
        key: &RowKey<K>,
    ) -> Result<Option<K::Value>, StoreError> {
        self.engine.get_durable_state(key)?.map(|bytes| codec::decode(&bytes)).transpose()
    }

    /// Makes everything applied so far durable. Waits for the flush only if `wait` is set.
    pub fn flush_state(&self, wait: bool) -> Result<(), StoreError> {
        self.engine.flush_state(wait)
    }

    /// See [`Log::write`].
    #[expect(clippy::needless_pass_by_value, reason = "callers build the list only for this call")]
    pub fn write_log(&self, changes: Vec<LogWrite>) -> Result<(), StoreError> {
        self.log.write(&changes)
    }

    /// See [`Log::sync`].
    pub fn sync_log(&self) -> Result<(), StoreError> {
        if Fault::SkipFsync.is_on() {
            return self.log.flush();
        }
        self.log.sync()?;
        if let Some(sync_marker) = &self.sync_marker {
            sync_marker.record(self.log.synced());
        }
        Ok(())
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    pub fn read_log<K: LogRow>(&self, key: &RowKey<K>) -> Result<Option<K::Value>, StoreError> {
        self.get_log(key)?.map(|bytes| codec::decode(&bytes)).transpose()
    }

    pub fn get_log(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.last_log(key, &key.join(&[0]))?.map(|(_, value)| value))
    }

    /// Returns up to `limit` rows in `from..until`, in key order.
    pub fn scan_log(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<Row>, StoreError> {
        self.scan_log_bytes(from, until, limit, usize::MAX)
    }

    /// Like [`Self::scan_log`], but also stops after the row with which the values reach
    /// `bytes_max`.
    pub fn scan_log_bytes(
        &self,
        from: &Key,
        until: &Key,
        limit: usize,
        bytes_max: usize,
    ) -> Result<Vec<Row>, StoreError> {
        self.log.scan(from.as_ref(), until.as_ref(), limit, bytes_max)
    }

    /// Returns the last row in `from..until`.
    pub fn last_log(&self, from: &Key, until: &Key) -> Result<Option<Row>, StoreError> {
        self.log.last(from.as_ref(), until.as_ref())
    }

    /// See [`Engine::pin`]. For the log, concurrent writes may be visible.
    pub fn pin(
        &self,
        part: StorePart,
        from: &Key,
        until: Option<&Key>,
    ) -> Box<dyn PinnedRows + '_> {
        match part {
            StorePart::State => self.engine.pin(from, until),
            StorePart::Log => {
                let until = until.map_or(&AFTER_LOG_KEYS[..], Key::as_ref).to_vec();
                let from = from.as_ref().to_vec();
                Box::new(LogRows { log: &self.log, from, until, current: None })
            }
        }
    }

    /// See [`Engine::iter_state`].
    pub fn iter_state(&self, from: &Key, until: &Key) -> Box<dyn PinnedRows + '_> {
        self.engine.iter_state(from, until)
    }

    /// See [`Engine::memtable_bytes`].
    pub fn memtable_bytes(&self) -> u64 {
        self.engine.memtable_bytes()
    }

    /// See [`Engine::cache_bytes`].
    pub fn cache_bytes(&self) -> u64 {
        self.engine.cache_bytes()
    }

    /// See [`Engine::stop`].
    pub fn stop(&self) {
        self.engine.stop();
    }

    /// See [`Engine::tune`].
    pub fn tune(&self, elapsed: Duration) {
        self.engine.tune(elapsed);
    }

    /// See [`Engine::reclaimer`].
    pub fn reclaimer(&self) -> Option<&Reclaimer> {
        self.engine.reclaimer()
    }

    /// See [`Engine::compaction_behind`].
    pub fn compaction_behind(&self) -> bool {
        self.engine.compaction_behind()
    }

    /// See [`Engine::writes_stopped`].
    pub fn writes_stopped(&self) -> bool {
        self.engine.writes_stopped()
    }

    /// See [`Engine::compact_state`].
    #[cfg(any(test, feature = "test-util"))]
    pub fn compact_state(&self) {
        self.engine.compact_state();
    }
}

struct LogRows<'a> {
    log: &'a Log,
    from: Vec<u8>,
    until: Vec<u8>,
    current: Option<Row>,
}

impl PinnedRows for LogRows<'_> {
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StoreError> {
        self.current = self.log.scan(&self.from, &self.until, 1, usize::MAX)?.pop();
        let Some((key, value)) = &self.current else { return Ok(None) };
        self.from = [key.as_slice(), &[0]].concat();
        Ok(Some((key, value)))
    }
}

impl Rows for Store {
    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        self.get_state(key)
    }

    fn get_many(&self, keys: &[Key]) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        self.get_state_many(keys)
    }
}

impl ScanRows for Store {
    fn visit(&self, from: &Key, until: &Key, visitor: RowVisitor<'_>) -> Result<(), StoreError> {
        self.engine.scan(from, until, visitor)
    }

    fn last_rows(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<Row>, StoreError> {
        self.engine.scan_back(from, until, limit)
    }
}
