//! Storage: one RocksDB per node, with two column families. No other crate uses RocksDB.
//!
//! ```text
//!   log    group | kind | index     with WAL      Raft entries and votes
//!   state  group | tag  | fields    without WAL   the result of applying the log
//! ```
//!
//! `state` skips RocksDB's WAL, because the Raft log already serves as its write-ahead log. After a
//! crash, `state` reopens as of its last flush. That point is consistent, because a flush takes
//! whole batches in order and each batch includes the last applied index. Raft then replays the
//! later entries. To keep those available, Raft may purge only the entries below
//! [`Store::durable_applied`].
//!
//! [`engine`] is the contract that RocksDB and the simulated disk implement. All groups share one
//! [`writer`] and one fsync ([`syncer`]). Keys and rows are defined in [`boomerang_schema`].

pub mod activity;
mod blob;
pub mod corruption;
pub mod data_dir;
pub mod engine;
pub mod export;
mod file_deletion;
pub mod flags;
pub mod formats;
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
pub mod wal;
pub mod writer;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use activity::StoreActivity;
use boomerang_base::blocking;
use boomerang_core::GroupId;
use boomerang_faults::Fault;
#[cfg(test)]
use boomerang_rocksdb_build as _;
use boomerang_schema::format::Format;
use boomerang_schema::keys::{Key, RowKey, RowVisitor, ScanRows};
use boomerang_schema::overlay::{Rows, Write};
use boomerang_schema::rows::Applied;
use boomerang_schema::table::LogRow;
use boomerang_schema::{StoreError, codec};
use corruption::LatentCorruption;
use engine::{ColumnFamily, Engine, PinnedRows};
pub use engine::{LogWrite, Row};
pub use flags::StoreLimits;
use formats::Formats;
use reclaim::Reclaimer;
use rocks::RocksEngine;
use sync_marker::SyncMarker;

/// A handle to a node's storage; cheap to clone. [`Engine`] documents the guarantees.
#[derive(Clone)]
pub struct Store {
    engine: Arc<dyn Engine>,
    owner_index: Arc<owner_index::OwnerIndex>,
    row_cache: Arc<row_cache::RowCache>,
    formats: Arc<Formats>,
    sync_marker: Option<Arc<SyncMarker>>,
    activity: Arc<StoreActivity>,
    latent_corruption: Arc<LatentCorruption>,
}

impl Store {
    /// Opens or creates the database at `path`. The caller must have locked the data directory.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        Self::open_with(path, StoreLimits::default())
    }

    pub fn open_with(path: &Path, limits: StoreLimits) -> Result<Self, StoreError> {
        let engine = RocksEngine::open(path, limits)?;
        let latent_corruption = engine.latent_corruption.clone();
        Ok(Self { latent_corruption, ..Self::with_engine(engine) })
    }

    /// Opens a read-only snapshot of the database at `path`, without modifying any files. Writes
    /// fail. No other process may have the database open during this call; later changes by other
    /// processes are not visible.
    pub fn open_read_only(path: &Path) -> Result<Self, StoreError> {
        Ok(Self::with_engine(RocksEngine::open_read_only(path)?))
    }

    /// The corruption error, if any, that an earlier process encountered and recorded while using
    /// the database at `path`.
    pub fn recorded_corruption(path: &Path) -> Option<String> {
        rocks::recorded_corruption(path)
    }

    /// Writes the record that [`Store::recorded_corruption`] reads.
    pub fn record_corruption(path: &Path, reason: &str) -> Result<(), StoreError> {
        rocks::record_corruption(path, reason)
    }

    /// Deletes the record that [`Store::recorded_corruption`] reads.
    pub fn clear_recorded_corruption(path: &Path) -> Result<(), StoreError> {
        rocks::clear_recorded_corruption(path)
    }

    fn with_engine(engine: impl Engine + 'static) -> Self {
        let (owner_index, row_cache, formats, activity) = Default::default();
        Self {
            engine: Arc::new(engine),
            owner_index,
            row_cache,
            formats,
            sync_marker: None,
            activity,
            latent_corruption: Arc::default(),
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
            self.engine.get(ColumnFamily::State, key)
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
        self.scan(ColumnFamily::State, from, until, limit, usize::MAX)
    }

    /// The last applied entry of `group` in the state that would survive a power loss now.
    pub fn durable_applied(&self, group: GroupId) -> Result<Option<Applied>, StoreError> {
        let value = self.engine.get_durable_state(&Key::applied(group))?;
        value.map(|bytes| codec::decode(&bytes)).transpose()
    }

    /// Makes everything applied so far durable. Waits for the flush only if `wait` is set.
    pub fn flush_state(&self, wait: bool) -> Result<(), StoreError> {
        self.engine.flush_state(wait)
    }

    /// Writes to the log without syncing. The writes are readable immediately, and durable after
    /// the next [`Store::sync_log`].
    pub fn write_log(&self, mut changes: Vec<LogWrite>) -> Result<(), StoreError> {
        let _running = self.activity.writes.begin();
        let Some(sync_marker) = &self.sync_marker else { return self.engine.write_log(changes) };
        sync_marker.with_next_sequence(|counter_write| {
            changes.push(counter_write);
            self.engine.write_log(changes)
        })
    }

    /// Waits until everything written to the log so far is on disk.
    pub fn sync_log(&self) -> Result<(), StoreError> {
        if Fault::SkipFsync.is_on() {
            return Ok(());
        }
        let Some(sync_marker) = &self.sync_marker else { return self.engine.sync_log() };
        let written = sync_marker.written();
        self.engine.sync_log()?;
        sync_marker.record(written);
        Ok(())
    }

    pub fn read_log<K: LogRow>(&self, key: &RowKey<K>) -> Result<Option<K::Value>, StoreError> {
        self.get_log(key)?.map(|bytes| codec::decode(&bytes)).transpose()
    }

    pub fn get_log(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        self.engine.get(ColumnFamily::Log, key)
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
        self.scan(ColumnFamily::Log, from, until, limit, bytes_max)
    }

    fn scan(
        &self,
        family: ColumnFamily,
        from: &Key,
        until: &Key,
        limit: usize,
        bytes_max: usize,
    ) -> Result<Vec<Row>, StoreError> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        if limit > 0 {
            self.engine.scan(family, from, until, &mut |(key, value)| {
                rows.push((key.to_vec(), value.to_vec()));
                bytes += value.len();
                let has_room = rows.len() < limit && bytes < bytes_max;
                if has_room { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
        }
        Ok(rows)
    }

    /// Returns the last row in `from..until`.
    pub fn last_log(&self, from: &Key, until: &Key) -> Result<Option<Row>, StoreError> {
        Ok(self.engine.scan_back(ColumnFamily::Log, from, until, 1)?.pop())
    }

    /// See [`Engine::pin`].
    pub fn pin(
        &self,
        family: ColumnFamily,
        from: &Key,
        until: Option<&Key>,
    ) -> Box<dyn PinnedRows + '_> {
        self.engine.pin(family, from, until)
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
        self.engine.scan(ColumnFamily::State, from, until, visitor)
    }

    fn last_rows(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<Row>, StoreError> {
        self.engine.scan_back(ColumnFamily::State, from, until, limit)
    }
}
