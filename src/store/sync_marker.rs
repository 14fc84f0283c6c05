//! Detects that the log has lost its end, using a marker file outside the database.
//!
//! The log cannot tell by itself that its last segment was shortened, deleted or replaced by an
//! older copy. So the sequence number of the last synced record is written to the marker file after
//! each sync. If the recovered log ends before that number, synced records were lost.
//!
//! The marker file is not synced, so after a power loss it can be about 30 seconds out of date. A
//! marker that is missing, corrupt or from another store is ignored.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use boomerang_base::files::if_found;
use boomerang_schema::StoreError;

use crate::Store;

pub(crate) struct SyncMarker {
    file: File,
    state_id: String,
}

/// The width is fixed, so that the line can be overwritten in place.
fn marker_line(state_id: &str, sequence: u64) -> String {
    let checksum = crc32fast::hash(&[state_id.as_bytes(), &sequence.to_le_bytes()].concat());
    format!("{sequence:020} {checksum:08x}\n")
}

impl SyncMarker {
    /// Records that all records up to this sequence number are durable. Errors are ignored, because
    /// an outdated marker may miss a loss but never reports a false one.
    pub fn record(&self, sequence: u64) {
        let _ = self.file.write_all_at(marker_line(&self.state_id, sequence).as_bytes(), 0);
    }
}

impl Store {
    /// The number of records that the marker file at `path` shows to be missing from the log.
    pub fn missing_by_marker(&self, path: &Path) -> Result<u64, StoreError> {
        let line = if_found(std::fs::read(path)).map_err(StoreError::file("read", path))?;
        let line = String::from_utf8_lossy(line.as_deref().unwrap_or_default());
        let sequence = line.split(' ').next().and_then(|digits| digits.parse::<u64>().ok());
        let valid = sequence.filter(|sequence| line == marker_line(&self.engine.id(), *sequence));
        Ok(valid.map_or(0, |sequence| sequence.saturating_sub(self.log.synced())))
    }

    /// Starts recording syncs in the marker file at `path`.
    pub fn with_sync_marker(self, path: &Path) -> Result<Self, StoreError> {
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(path);
        let file = file.map_err(StoreError::file("open", path))?;
        let marker = SyncMarker { file, state_id: self.engine.id() };
        Ok(Self { sync_marker: Some(marker.into()), ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_marker_of_the_same_store_proves_a_loss() {
        let temp = tempfile::tempdir().unwrap();
        let [database, other, marker] =
            ["db", "other", "synced"].map(|name| temp.path().join(name));
        let store = Store::open(&database).unwrap().with_sync_marker(&marker).unwrap();
        store.write_log(Vec::new()).and_then(|()| store.sync_log()).unwrap();
        assert_eq!(store.missing_by_marker(&marker).unwrap(), 0);
        let (segment, _) = store.log().end().unwrap();
        drop(store);
        std::fs::remove_file(database.join(segment)).unwrap();

        let store = Store::open(&database).unwrap();
        // The write and its sync record are lost.
        assert_eq!(store.missing_by_marker(&marker).unwrap(), 2);
        assert_eq!(Store::open(&other).unwrap().missing_by_marker(&marker).unwrap(), 0);
        let line = std::fs::read(&marker).unwrap();
        for position in 0..line.len() {
            let mut flipped = line.clone();
            flipped[position] ^= 1;
            std::fs::write(&marker, flipped).unwrap();
            assert_eq!(store.missing_by_marker(&marker).unwrap(), 0, "byte {position}");
        }
    }
}
