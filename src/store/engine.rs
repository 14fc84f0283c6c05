//! The interface of the engine that stores the state.
//!
//! [`rocks`](crate::rocks) implements it on RocksDB, and [`memory`](crate::memory) in memory for
//! simulations. An engine handles only keys and values. Their meaning, such as which row holds the
//! last applied index, is left to [`Store`](crate::Store).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
pub use boomerang_schema::keys::{BorrowedRow, RowVisitor};
use boomerang_schema::overlay::Write;

use crate::Row;
use crate::reclaim::Reclaimer;
use crate::snapshot::Page;

/// Stores a node's state.
///
/// 1. Each write call is one atomic batch: its changes apply in order, and a crash preserves all of
///    them or none.
/// 2. Once the call returns, its writes are visible to all readers.
/// 3. A crash preserves a prefix of the batches, in the order in which their calls returned.
/// 4. State is durable once flushed, either by [`flush_state`](Engine::flush_state) or by the
///    engine at any time. Unflushed state is lost when the process exits.
/// 5. [`get_durable_state`](Engine::get_durable_state) reads the state that would survive a power
///    loss now.
///
/// A failed write may or may not have taken effect, and no further writes are allowed after it.
///
/// Calls may block on disk I/O, so make them from a thread that is allowed to block. Reads can run
/// concurrently, but the engine runs only one write at a time. Send writes through
/// [`Writer`](crate::writer::Writer), so that threads do not block inside the engine while they
/// wait for each other.
pub trait Engine: Send + Sync {
    /// Writes to the state. The engine relies on the rules for write-once rows described at
    /// [`Write`].
    fn write_state(&self, writes: &mut dyn Iterator<Item = (Key, Write)>)
    -> Result<(), StoreError>;

    /// Makes the current state durable. If `wait` is false, this only requests a flush, which a
    /// busy engine may skip.
    fn flush_state(&self, wait: bool) -> Result<(), StoreError>;

    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError>;

    /// Returns the values of `keys` in the same order, read from a consistent snapshot.
    fn get_state_many(&self, keys: &[Key]) -> Result<Vec<Option<Vec<u8>>>, StoreError>;

    fn get_durable_state(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError>;

    /// Calls `visitor` for each row in `from..until` until it returns `Break`. Rows come in key
    /// order from a consistent snapshot. The visitor must copy any data it keeps, and must not call
    /// the engine.
    fn scan(&self, from: &Key, until: &Key, visitor: RowVisitor<'_>) -> Result<(), StoreError>;

    /// Returns up to `limit` rows in `from..until`, in descending key order, from a consistent
    /// snapshot.
    fn scan_back(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<Row>, StoreError>;

    /// Iterates over the rows in `from..until`, or to the end of the state if `until` is
    /// `None`. Reads from a snapshot taken by this call, however long the iteration takes.
    fn pin(&self, from: &Key, until: Option<&Key>) -> Box<dyn PinnedRows + '_>;

    /// Iterates over the state rows in `from..until`, for short-lived readers that consume a few
    /// rows at a time. Only the first row costs a seek. Concurrent writes may or may not be
    /// visible.
    fn iter_state(&self, from: &Key, until: &Key) -> Box<dyn PinnedRows + '_>;

    /// Random, and fixed when the state is created. A copy of its files has the same ID.
    fn id(&self) -> String;

    /// Creates `dir` as a durable copy of the state, which shares its data files.
    fn checkpoint(&self, dir: &Path) -> Result<(), StoreError>;

    /// Size limit of a chunk of an [`Export`](crate::export::Export).
    fn export_chunk_bytes(&self) -> usize {
        256 * 1024
    }

    /// Takes a snapshot of the state of all groups. No later write or ingest affects it.
    fn snapshot(self: Arc<Self>) -> Arc<dyn StateSnapshot>;

    /// Creates a staging area for rows that will replace `group`'s state. An engine that needs
    /// files puts them in `dir`. Do not use `dir` for anything else: it is deleted when the
    /// returned value is dropped.
    fn stage(&self, group: GroupId, dir: PathBuf) -> Result<Box<dyn StagedRows>, StoreError>;

    /// The size in bytes of each live SST file, by file number.
    fn sst_files(&self) -> BTreeMap<u64, u64> {
        BTreeMap::new()
    }

    /// The size in bytes of each live blob file, by file number.
    fn blob_files(&self) -> BTreeMap<u64, u64> {
        BTreeMap::new()
    }

    /// Memory used by unflushed writes, in bytes.
    fn memtable_bytes(&self) -> u64 {
        0
    }

    /// Memory used by the block cache, in bytes.
    fn cache_bytes(&self) -> u64 {
        0
    }

    /// Adapts the cache size and compaction settings to the recent workload. Call it about once a
    /// second, passing the time since the last call.
    fn tune(&self, _elapsed: Duration) {}

    /// Cancels running compactions and waits for the background threads to become idle. No writes
    /// are allowed afterwards.
    fn stop(&self) {}

    /// `None` if the engine is read-only or has no files.
    fn reclaimer(&self) -> Option<&Reclaimer> {
        None
    }

    /// Whether the compaction backlog is large enough that the node should reject new work. A much
    /// larger backlog would stall writes.
    fn compaction_behind(&self) -> bool {
        false
    }

    /// Whether writes are stalled, waiting for a flush or for disk space.
    fn writes_stopped(&self) -> bool {
        false
    }

    /// Whether the engine is slowing or stopping writes, so that flushes or compactions can catch
    /// up.
    fn writes_throttled(&self) -> bool {
        false
    }

    /// Compacts the whole state, so that tests can observe the result.
    #[cfg(any(test, feature = "test-util"))]
    fn compact_state(&self) {}
}

/// A forward-only iterator over rows in key order.
pub trait PinnedRows {
    /// Returns the next row, or `None` at the end.
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StoreError>;
}

/// The engine's side of a [`Snapshot`](crate::snapshot::Snapshot).
pub trait StateSnapshot: Send + Sync {
    /// See [`Snapshot::page`](crate::snapshot::Snapshot::page).
    fn page(&self, from: &Key, until: &Key, bytes_max: usize) -> Result<Page, StoreError>;

    /// See [`Snapshot::approximate_size`](crate::snapshot::Snapshot::approximate_size).
    fn approximate_size(&self, from: &Key, until: &Key) -> u64;
}

/// Rows staged for a group. They do not affect the state until [`StagedRows::ingest`], and dropping
/// this value discards them.
pub trait StagedRows: Send {
    /// Keys must be in ascending order.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError>;

    /// Call after the last row. Does as much work as possible ahead of [`StagedRows::ingest`].
    fn finish(&mut self) -> Result<(), StoreError>;

    /// Atomically replaces the group's state with these rows. The change is durable when this
    /// returns, and a crash leaves either the old state or the new one.
    fn ingest(self: Box<Self>) -> Result<(), StoreError>;
}
