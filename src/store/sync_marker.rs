//! Detects the loss of the log's last synced records, using a marker file outside the database.
//!
//! A log ends at its first invalid record. That is harmless if a power loss has torn the record,
//! because it was never acknowledged. But a corrupt record looks the same. It loses votes and
//! acknowledged entries, and a replica that continues without them violates Raft's guarantees.
//!
//! So the sequence number of the last synced record is written to the marker file after each sync.
//! If the recovered log ends before that number, synced records were lost.
//!
//! The marker file itself is not synced, so after a power loss it can be about 30 seconds out of
//! date. Corruption in the records of those last seconds then goes undetected, unless a later
//! segment shows the gap.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use boomerang_base::files::if_found;
use boomerang_faults::Fault;
use boomerang_schema::StoreError;

use crate::Store;

pub(crate) struct SyncMarker(File);

impl SyncMarker {
    /// Records that all records up to this sequence number are durable. Errors are ignored, because
    /// an outdated marker may miss a loss but never reports a false one.
    pub fn record(&self, sequence: u64) {
        // The width is fixed, so that the number can be overwritten in place.
        let _ = self.0.write_all_at(format!("{sequence:020}\n").as_bytes(), 0);
    }
}

impl Store {
    /// Starts recording syncs in the marker file at `path`. Also returns the number of previously
    /// synced records that are missing from the log. An operator accepts a loss by deleting the
    /// file.
    pub fn with_sync_marker(self, path: &Path) -> Result<(Self, u64), StoreError> {
        let recorded = if_found(std::fs::read(path)).map_err(StoreError::file("read", path))?;
        let missing = recorded.filter(|_| !Fault::TrustLog.is_on()).map_or(0, |recorded| {
            // An empty or corrupt marker counts as 0.
            let sequence: u64 = String::from_utf8_lossy(&recorded).trim_end().parse().unwrap_or(0);
            sequence.saturating_sub(self.log.synced()).max(self.log.missing())
        });
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(path);
        let marker = SyncMarker(file.map_err(StoreError::file("open", path))?);
        Ok((Self { sync_marker: Some(marker.into()), ..self }, missing))
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::GroupId;
    use boomerang_schema::keys::Key;

    use super::*;
    use crate::LogWrite;
    use crate::log::SEGMENT_BYTES;

    /// Writes 100 synced records and 3 unsynced ones, lets `corrupt` change the records of the
    /// first segment and the marker file, and returns the number of missing records.
    fn missing_after(value_bytes: usize, corrupt: impl FnOnce(&mut Vec<u8>, &Path)) -> u64 {
        let temp = tempfile::tempdir().unwrap();
        let (database, marker) = (temp.path().join("db"), temp.path().join("synced"));
        let open = || Store::open(&database).unwrap().with_sync_marker(&marker).unwrap();
        let (store, missing) = open();
        assert_eq!(missing, 0);
        let mut first_segment: Option<(String, u64)> = None;
        for index in 0..103 {
            let key = Key::log_entry(GroupId(1), index).into();
            store.write_log(vec![LogWrite::Put(key, vec![7; value_bytes])]).unwrap();
            if index < 100 {
                store.sync_log().unwrap();
            }
            let (name, end) = store.log().end().unwrap();
            if first_segment.as_ref().is_none_or(|(first, _)| *first == name) {
                first_segment = Some((name, end));
            }
        }
        drop(store);
        let (name, end) = first_segment.unwrap();
        let mut bytes = std::fs::read(database.join(&name)).unwrap();
        bytes.truncate(usize::try_from(end).unwrap());
        corrupt(&mut bytes, &marker);
        std::fs::write(database.join(&name), bytes).unwrap();
        open().1
    }

    fn flip(bytes: &mut [u8]) {
        bytes[bytes.len() / 2] ^= 1;
    }

    #[test]
    fn detects_lost_synced_writes_but_not_torn_tail() {
        assert_eq!(missing_after(100, |_, _| {}), 0);
        assert_eq!(
            missing_after(100, |bytes, _| bytes.truncate(bytes.len() - 50)),
            0,
            "a torn unsynced write should not count as lost"
        );
        assert_eq!(missing_after(100, |bytes, _| bytes.truncate(bytes.len() / 2)), 49);
        assert_eq!(missing_after(100, |bytes, _| flip(bytes)), 49);
        boomerang_faults::on_this_thread(&[Fault::TrustLog]);
        assert_eq!(
            missing_after(100, |bytes, _| flip(bytes)),
            0,
            "the injected fault should disable detection"
        );
        boomerang_faults::on_this_thread(&[]);
    }

    #[test]
    fn gap_is_a_loss_despite_an_outdated_marker_until_the_marker_is_deleted() {
        let missing = |change_marker: fn(&Path)| {
            missing_after(SEGMENT_BYTES / 90, |bytes, marker| {
                flip(bytes);
                change_marker(marker);
            })
        };
        assert!(missing(|marker| std::fs::write(marker, "1").unwrap()) > 50);
        assert_eq!(missing(|marker| std::fs::remove_file(marker).unwrap()), 0);
    }
}
