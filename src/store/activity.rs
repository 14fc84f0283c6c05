//! The store's running operations, published so that a watchdog can detect a hung disk without
//! touching it. For syncs, see [`Writer::pending_sync`](crate::writer::Writer::pending_sync).
//!
//! Scans are not published. A client can make one take long on a healthy disk, for example by
//! listing a range that is full of tombstones.

use std::sync::atomic::{AtomicBool, Ordering};

use boomerang_base::progress::Operations;

use crate::Store;

pub struct StoreActivity {
    /// Writes to the state.
    pub writes: Operations,
    /// Lookups of one row.
    pub reads: Operations,
    /// Lookups of many rows, which can take seconds on a disk that is merely slow.
    pub batch_reads: Operations,
    /// Snapshot installations. RocksDB blocks writes during each one.
    pub ingests: Operations,
    is_throttled: AtomicBool,
}

impl Default for StoreActivity {
    fn default() -> Self {
        Self {
            writes: Operations::new(2),
            reads: Operations::new(32),
            batch_reads: Operations::new(16),
            ingests: Operations::new(4),
            is_throttled: AtomicBool::new(false),
        }
    }
}

impl StoreActivity {
    /// Whether the engine was delaying writes on purpose at the last
    /// [`Store::publish_throttling`].
    pub fn is_throttled(&self) -> bool {
        self.is_throttled.load(Ordering::Relaxed)
    }
}

impl Store {
    pub fn activity(&self) -> &StoreActivity {
        &self.activity
    }

    /// Updates [`StoreActivity::is_throttled`]. May block.
    pub fn publish_throttling(&self) {
        self.activity.is_throttled.store(self.engine.writes_throttled(), Ordering::Relaxed);
    }
}
