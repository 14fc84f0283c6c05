//! Up to which write the log was on disk, noted outside of it.
//!
//! RocksDB reads its write-ahead log up to the first damage, and goes on without what follows. If that was being written when the
//! power failed, nobody had been told that it was stored. If it was older, votes and acknowledged work are gone, and a replica
//! that goes on without them breaks its promises. So each write of the log has a number, which is stored with it; after each
//! sync the number of the last one is noted in a file of its own. A log that ends before that number has a hole.
//!
//! The note itself is left to the system to write: after a loss of power it may be half a minute old, and damage in what was
//! written since is taken for an ordinary end.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use boomerang_faults::Fault;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::{StoreError, codec};
use boomerang_task::locks::Mutex;

use crate::Store;
use crate::engine::LogWrite;

pub(crate) struct SyncMarker {
    file: File,
    /// The number of the last write that was begun.
    begun: Mutex<u64>,
    /// That of the last one that has ended: others are not on disk, whatever is synced.
    written: AtomicU64,
}

impl SyncMarker {
    /// Has `write` store what it is given as well: the number of this write. One after the other, so that the last number is the
    /// largest.
    pub fn number(&self, write: impl FnOnce(LogWrite) -> Result<(), StoreError>) -> Result<(), StoreError> {
        let mut begun = self.begun.lock();
        *begun += 1;
        write(LogWrite::Put(Key::log_writes(), codec::encode(Format::OLDEST, &*begun)))?;
        self.written.store(*begun, Ordering::Release);
        Ok(())
    }

    /// To be asked for before a sync.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// All up to `number` are on disk. A note that cannot be written stays older, and finds less.
    pub fn note(&self, number: u64) {
        let _ = self.file.write_all_at(text(number).as_bytes(), 0);
    }
}

/// Always as long.
fn text(number: u64) -> String {
    format!("{number:020}\n")
}

impl Store {
    /// From now on, what is synced is noted in the file at `path`. Returns how many writes of the log are missing that had been.
    pub fn note_syncs(self, path: &Path) -> Result<(Self, u64), StoreError> {
        let opened = OpenOptions::new().create(true).truncate(false).read(true).write(true).open(path);
        let file = opened.map_err(StoreError::file("open", path))?;
        let noted = std::fs::read_to_string(path).map_err(StoreError::file("read", path))?;
        // Empty when it is new; one that is damaged says nothing.
        let noted: u64 = noted.trim_end().parse().unwrap_or(0);
        let found = self.get_log(&Key::log_writes())?;
        let found: u64 = found.map(|bytes| codec::decode(&bytes)).transpose()?.unwrap_or(0);
        let missing = if Fault::TrustLog.is_on() { 0 } else { noted.saturating_sub(found) };
        let synced = SyncMarker { file, begun: Mutex::new(found), written: AtomicU64::new(found) };
        Ok((Self { synced: Some(synced.into()), ..self }, missing))
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use boomerang_task::GroupId;

    use super::*;

    /// What a killed process leaves that has written and synced 100 rows one by one, and written three more.
    fn killed() -> (tempfile::TempDir, PathBuf) {
        let (temp, left) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let open = Store::open(&temp.path().join("db")).unwrap();
        let (store, missing) = open.note_syncs(&left.path().join("synced")).unwrap();
        assert_eq!(missing, 0);
        for index in 0..103 {
            store.write_log(vec![LogWrite::Put(Key::log_entry(GroupId(1), index), vec![7; 100])]).unwrap();
            if index < 100 {
                store.sync_log().unwrap();
            }
        }
        let (database, mut wal) = (left.path().join("db"), None);
        std::fs::create_dir(&database).unwrap();
        for entry in std::fs::read_dir(temp.path().join("db")).unwrap() {
            let path = entry.unwrap().path();
            let copy = database.join(path.file_name().unwrap());
            std::fs::copy(&path, &copy).unwrap();
            if copy.extension().is_some_and(|extension| extension == "log") {
                wal = Some(copy);
            }
        }
        (left, wal.unwrap())
    }

    fn missing_after(damage: impl FnOnce(&mut Vec<u8>)) -> u64 {
        let (left, wal) = killed();
        let mut bytes = std::fs::read(&wal).unwrap();
        damage(&mut bytes);
        std::fs::write(&wal, bytes).unwrap();
        Store::open(&left.path().join("db")).unwrap().note_syncs(&left.path().join("synced")).unwrap().1
    }

    /// RocksDB may keep a write waiting for long, and others sync meanwhile.
    #[test]
    fn a_write_that_has_not_ended_is_not_noted() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("synced");
        let (store, _) = Store::open(&temp.path().join("db")).unwrap().note_syncs(&path).unwrap();
        store.write_log(vec![]).unwrap();
        let synced = store.synced.clone().unwrap();
        let during = synced.number(|_| {
            store.sync_log()?;
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text(1));
            Ok(())
        });
        during.unwrap();
        store.sync_log().unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text(2));
    }

    #[test]
    fn a_hole_in_what_was_synced_is_found_and_a_torn_end_is_none() {
        assert_eq!(missing_after(|_| {}), 0);
        assert_eq!(missing_after(|bytes| bytes.truncate(bytes.len() - 50)), 0, "it was being written");
        assert_eq!(missing_after(|bytes| bytes.truncate(bytes.len() / 2)), 49);
        let flip = |bytes: &mut Vec<u8>| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        };
        let missing = missing_after(flip);
        assert!((45..55).contains(&missing), "all behind the flipped bit: {missing}");
        boomerang_faults::on_this_thread(&[Fault::TrustLog]);
        assert_eq!(missing_after(flip), 0, "the switch is what overlooks it");
        boomerang_faults::on_this_thread(&[]);
    }
}
