//! Detects the loss of synced log writes, using a marker file outside the database.
//!
//! RocksDB replays its WAL up to the first corrupt record and silently drops the rest. That is
//! harmless if the record is a write torn by a power loss, because that write was never
//! acknowledged. But corruption in older records loses votes and acknowledged entries, and a
//! replica that continues without them violates Raft's guarantees.
//!
//! To detect this, each log write also stores a sequence number. After each sync, the last synced
//! number is written to the marker file. If the recovered log ends before that number, synced
//! writes were lost.
//!
//! The marker file itself is not synced, so after a power loss it can be about 30 seconds out of
//! date. Corruption in the writes of those last seconds then goes undetected, because it looks like
//! the normal end of the log.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use boomerang_core::locks::Mutex;
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;

use crate::Store;
use crate::engine::LogWrite;

pub(crate) struct SyncMarker {
    /// `None` on a simulated disk.
    file: Option<File>,
    /// Sequence number of the last write that started.
    started: Mutex<u64>,
    /// Sequence number of the last write that completed. A sync that starts now is only guaranteed
    /// to cover the writes up to this one.
    written: AtomicU64,
    /// Sequence number of the last write that is known to be durable.
    synced: AtomicU64,
}

impl SyncMarker {
    /// Calls `write` with a row that holds the next sequence number. `write` must add the row to
    /// its batch. Calls are serialized, so the stored number only increases.
    pub fn with_next_sequence(
        &self,
        write: impl FnOnce(LogWrite) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut started = self.started.lock();
        *started += 1;
        write(LogWrite::put(Key::log_writes(), Format::OLDEST, &*started))?;
        self.written.store(*started, Ordering::Release);
        Ok(())
    }

    /// The sequence number of the last completed write. Read it before starting a sync, and pass it
    /// to [`SyncMarker::record`] afterwards.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Records that all writes up to this sequence number are durable. Errors are ignored, because
    /// an outdated marker may miss a loss but never reports a false one.
    pub fn record(&self, number: u64) {
        self.synced.fetch_max(number, Ordering::AcqRel);
        if let Some(file) = &self.file {
            let _ = file.write_all_at(marker_text(number).as_bytes(), 0);
        }
    }
}

/// Formats the marker file's contents. Uses a fixed width, so that the marker can be overwritten in
/// place.
fn marker_text(number: u64) -> String {
    format!("{number:020}\n")
}

impl Store {
    /// Starts recording syncs in the marker file at `path`. Also returns the number of previously
    /// synced writes that are missing from the log.
    pub fn with_sync_marker(self, path: &Path) -> Result<(Self, u64), StoreError> {
        let opened =
            OpenOptions::new().create(true).truncate(false).read(true).write(true).open(path);
        let file = opened.map_err(StoreError::file("open", path))?;
        let recorded = std::fs::read_to_string(path).map_err(StoreError::file("read", path))?;
        // A new marker file is empty. An empty or corrupt one counts as 0.
        let recorded: u64 = recorded.trim_end().parse().unwrap_or(0);
        let store = self.counting_writes(Some(file))?;
        let missing = recorded.saturating_sub(store.synced_writes());
        Ok((store, if Fault::TrustLog.is_on() { 0 } else { missing }))
    }

    /// Like [`Store::with_sync_marker`], but without a marker file.
    #[cfg(any(test, feature = "test-util"))]
    pub fn with_write_counter(self) -> Result<Self, StoreError> {
        self.counting_writes(None)
    }

    fn counting_writes(self, file: Option<File>) -> Result<Self, StoreError> {
        let recovered = self.read_log(&Key::log_writes())?.unwrap_or(0);
        let marker = SyncMarker {
            file,
            started: Mutex::new(recovered),
            written: AtomicU64::new(recovered),
            synced: AtomicU64::new(recovered),
        };
        Ok(Self { sync_marker: Some(marker.into()), ..self })
    }

    /// The number of durable log writes in the store's lifetime, or 0 if it has no sync marker.
    /// Does not access the disk.
    pub fn synced_writes(&self) -> u64 {
        self.sync_marker.as_ref().map_or(0, |marker| marker.synced.load(Ordering::Acquire))
    }

    /// Writes a log row that does not count in [`Store::synced_writes`]. Only for rows whose loss
    /// is harmless.
    pub fn put_log_uncounted(&self, key: Key, value: Vec<u8>) -> Result<(), StoreError> {
        self.engine.write_log(vec![LogWrite::Put(key, value)])
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use boomerang_core::GroupId;

    use super::*;

    /// Returns the files that a killed process leaves after 100 synced writes and 3 unsynced ones,
    /// and the path of the WAL.
    fn crashed_database() -> (tempfile::TempDir, PathBuf) {
        let temp = tempfile::tempdir().unwrap();
        let crashed = tempfile::tempdir().unwrap();
        let open = Store::open(&temp.path().join("db")).unwrap();
        let (store, missing) = open.with_sync_marker(&crashed.path().join("synced")).unwrap();
        assert_eq!(missing, 0);
        for index in 0..103 {
            store
                .write_log(vec![LogWrite::Put(
                    Key::log_entry(GroupId(1), index).into(),
                    vec![7; 100],
                )])
                .unwrap();
            if index < 100 {
                store.sync_log().unwrap();
            }
        }
        let database = crashed.path().join("db");
        let mut wal = None;
        std::fs::create_dir(&database).unwrap();
        for entry in std::fs::read_dir(temp.path().join("db")).unwrap() {
            let path = entry.unwrap().path();
            let copy = database.join(path.file_name().unwrap());
            std::fs::copy(&path, &copy).unwrap();
            if copy.extension().is_some_and(|extension| extension == "log") {
                wal = Some(copy);
            }
        }
        (crashed, wal.unwrap())
    }

    fn missing_after(corrupt: impl FnOnce(&mut Vec<u8>)) -> u64 {
        let (crashed, wal) = crashed_database();
        let mut bytes = std::fs::read(&wal).unwrap();
        corrupt(&mut bytes);
        std::fs::write(&wal, bytes).unwrap();
        Store::open(&crashed.path().join("db"))
            .unwrap()
            .with_sync_marker(&crashed.path().join("synced"))
            .unwrap()
            .1
    }

    /// RocksDB can stall a write for a long time while other threads sync. Those syncs must not
    /// record the stalled write as durable.
    #[test]
    fn incomplete_write_is_not_recorded() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("synced");
        let (store, _) =
            Store::open(&temp.path().join("db")).unwrap().with_sync_marker(&path).unwrap();
        store.write_log(vec![]).unwrap();
        let marker = store.sync_marker.clone().unwrap();
        let result = marker.with_next_sequence(|_| {
            store.sync_log()?;
            assert_eq!(std::fs::read_to_string(&path).unwrap(), marker_text(1));
            Ok(())
        });
        result.unwrap();
        store.sync_log().unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), marker_text(2));
    }

    #[test]
    fn synced_writes_counts_only_durable_counted_writes() {
        let disk = crate::memory::MemoryDisk::default();
        let store = disk.open().with_write_counter().unwrap();
        store.write_log(vec![]).unwrap();
        store.put_log_uncounted(Key::log_marks().into(), vec![1]).unwrap();
        store.sync_log().unwrap();
        store.write_log(vec![]).unwrap();
        assert_eq!(store.synced_writes(), 1);
        disk.crash(0);
        assert_eq!(disk.open().with_write_counter().unwrap().synced_writes(), 1);
    }

    #[test]
    fn detects_lost_synced_writes_but_not_torn_tail() {
        assert_eq!(missing_after(|_| {}), 0);
        assert_eq!(
            missing_after(|bytes| bytes.truncate(bytes.len() - 50)),
            0,
            "a torn unsynced write should not count as lost"
        );
        assert_eq!(missing_after(|bytes| bytes.truncate(bytes.len() / 2)), 49);
        let flip = |bytes: &mut Vec<u8>| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        };
        let missing = missing_after(flip);
        assert!(
            (45..55).contains(&missing),
            "all writes after the flipped bit should count as lost: {missing}"
        );
        boomerang_faults::on_this_thread(&[Fault::TrustLog]);
        assert_eq!(missing_after(flip), 0, "the injected fault should disable detection");
        boomerang_faults::on_this_thread(&[]);
    }
}
