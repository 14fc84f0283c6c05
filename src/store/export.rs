//! Exports a shard's rows as a stream, and imports such a stream into a store.
//!
//! To export, a dedicated thread takes a RocksDB snapshot and reads the shard's whole key range
//! from it. That range includes the last applied index and the membership, so they are consistent
//! with the other rows. The thread sends the rows through a bounded channel. Dropping the receiver
//! stops and joins the thread.
//!
//! To import, the rows are first written to SST files next to the database. This is slow, but can
//! be interrupted and has no effect on the state. One atomic ingest then adds the files and deletes
//! the shard's previous rows.
//!
//! ```text
//!   snapshot --chunks--> [ channel | network ] --chunks--> staging/x/clear.sst  range tombstone
//!                                                          staging/x/rows.sst   the rows
//!                                                          --- atomic ingest ---> state
//! ```

use std::path::PathBuf;
use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::Applied;
use boomerang_schema::{StoreError, codec};

use crate::Store;
use crate::activity::StoreActivity;
use crate::engine::StagedRows;
pub use crate::engine::{Chunk, Chunks, Export};
use crate::owner_index::OwnerIndex;
use crate::row_cache::RowCache;

/// Takes a snapshot of `group`'s state. The values of the `head` keys are returned ahead of the
/// stream.
pub async fn export(store: Store, group: GroupId, head: Vec<Key>) -> Result<Export, StoreError> {
    store.engine.export(group, head).await
}

/// An import in progress. It has no effect until [`Staged::ingest`], and dropping it discards the
/// rows received so far.
pub struct Staging {
    activity: Arc<StoreActivity>,
    owner_index: Arc<OwnerIndex>,
    row_cache: Arc<RowCache>,
    group: GroupId,
    rows: Box<dyn StagedRows>,
    last: Option<Vec<u8>>,
    applied: Option<Applied>,
}

/// A complete import that is ready to be ingested.
pub struct Staged {
    activity: Arc<StoreActivity>,
    owner_index: Arc<OwnerIndex>,
    row_cache: Arc<RowCache>,
    group: GroupId,
    rows: Box<dyn StagedRows>,
    applied: Option<Applied>,
}

impl Staging {
    /// Starts an import into `store`. `dir` must not be used by another import.
    pub fn start(store: &Store, group: GroupId, dir: PathBuf) -> Result<Self, StoreError> {
        let rows = store.engine.stage(group, dir)?;
        let owner_index = store.owner_index.clone();
        let row_cache = store.row_cache.clone();
        let activity = store.activity.clone();
        Ok(Self { activity, owner_index, row_cache, group, rows, last: None, applied: None })
    }

    pub fn add<B: AsRef<[u8]>>(&mut self, rows: &[(B, B)]) -> Result<(), StoreError> {
        let (from, until) = Key::group_range(self.group);
        let applied_key = Key::applied(self.group);
        for (key, value) in rows {
            let (key, value): (&[u8], &[u8]) = (key.as_ref(), value.as_ref());
            if key < from.as_ref() || key >= until.as_ref() {
                return Err(StoreError::corrupt(
                    "a snapshot",
                    "it contains a row of another shard",
                ));
            }
            if self.last.as_deref().is_some_and(|last| last >= key) {
                return Err(StoreError::corrupt("a snapshot", "its rows are not in order"));
            }
            self.rows.put(key, value)?;
            if key == applied_key.as_ref() {
                self.applied = Some(codec::decode(value)?);
            }
            self.last = Some(key.to_vec());
        }
        Ok(())
    }

    pub fn finish(self) -> Result<Staged, StoreError> {
        let Self { activity, owner_index, row_cache, group, mut rows, applied, last: _ } = self;
        rows.finish()?;
        Ok(Staged { activity, owner_index, row_cache, group, rows, applied })
    }
}

impl Staged {
    /// The last applied log entry recorded in the staged rows.
    pub fn applied(&self) -> Option<Applied> {
        self.applied
    }

    /// Atomically replaces the shard's state with the staged rows. A crash leaves either the old
    /// state or the new one.
    pub fn ingest(self) -> Result<(), StoreError> {
        tracing::info!(shard = %self.group, "ingesting snapshot");
        let _running = self.activity.ingests.begin();
        let mut guard = self.row_cache.start_write();
        guard.invalidate_all();
        let ingested = self.rows.ingest();
        self.owner_index.record_snapshot();
        ingested
    }
}
