//! A store between being read and being opened for writing.
//!
//! Opening RocksDB for writing deletes the files that its manifest does not list, and the log's
//! first write deletes the segments after a gap. If the store is damaged, those files may be the
//! only copy of acknowledged writes. A node therefore examines its store first.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use boomerang_base::files::if_found;
use boomerang_schema::StoreError;

use crate::engine::Engine;
use crate::file_deletion::{DATA_EXTENSIONS, disk_bytes};
use crate::log::files::Directory;
use crate::log::{Log, SEGMENT_BYTES};
use crate::rocks::RocksEngine;
use crate::{Store, StoreLimits, blob};

/// Only [`UnopenedStore::open`] changes a file.
pub struct UnopenedStore {
    path: PathBuf,
    log: Arc<Log>,
}

impl UnopenedStore {
    /// Reads the log at `path`, which need not exist. The caller must have locked the data
    /// directory.
    pub fn read(path: &Path) -> Result<Self, StoreError> {
        let log = Log::open(Directory(path.into()), SEGMENT_BYTES)?;
        Ok(Self { path: path.into(), log: log.into() })
    }

    /// Whether the files show no sign of ever having held data.
    pub fn is_empty(&self) -> bool {
        self.log.synced() == 0
            && self.log.missing() == 0
            && disk_bytes(&self.path, DATA_EXTENSIONS) == 0
    }

    /// Opens the state read-only. The caller must not write to the log through the result.
    pub fn view(&self) -> Result<Store, StoreError> {
        let engine = RocksEngine::open_read_only(&self.path)?;
        // RocksDB checks this only for SST files.
        for (number, bytes) in engine.blob_files() {
            let name = blob::file_name(number);
            let path = self.path.join(&name);
            let stats = if_found(path.metadata()).map_err(StoreError::file("read", &path))?;
            if stats.is_none_or(|stats| stats.len() < bytes) {
                let reason = format!("{name} is missing or truncated");
                return Err(StoreError::corrupt("the database", reason));
            }
        }
        Ok(Store::new(self.log.clone(), engine))
    }

    /// Creates the database only if the store [is empty](Self::is_empty).
    pub fn open(self, limits: StoreLimits) -> Result<Store, StoreError> {
        let engine = RocksEngine::open(&self.path, limits, self.is_empty())?;
        let latent_corruption = engine.latent_corruption.clone();
        Ok(Store { latent_corruption, ..Store::new(self.log, engine) })
    }
}
