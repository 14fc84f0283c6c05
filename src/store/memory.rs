//! A disk for simulations: the real log on [simulated files](crate::log::test_util::simulated),
//! and an in-memory engine that models RocksDB. A crash keeps only the flushed state.
//!
//! The engine also checks the rules for write-once rows, and panics on a violation. In RocksDB,
//! which deletes those rows with `SingleDelete`, the same violation would silently corrupt data.
//!
//! A [`MemoryDisk`] outlives the nodes that open it. After [`MemoryDisk::crash`], stores that were
//! opened earlier write to a detached copy that is never read again.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_core::locks::{Mutex, MutexGuard};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use bytes::Bytes;

use crate::engine::{BorrowedRow, Engine, PinnedRows, RowVisitor, StagedRows, StateSnapshot};
use crate::log::Log;
pub use crate::log::test_util::simulated::Crash;
use crate::log::test_util::simulated::SimulatedFiles;
use crate::snapshot::Page;
use crate::{Row, Store};

/// Small, so that a simulation recycles many segments.
const SEGMENT_BYTES: usize = 16 * 1024;

type Map = BTreeMap<Vec<u8>, Bytes>;

enum Change {
    Put(Vec<u8>, Bytes),
    Delete(Vec<u8>),
    /// Deletes from the first key up to, but excluding, the second.
    DeleteRange(Vec<u8>, Vec<u8>),
}

fn apply_change(rows: &mut Map, change: &Change) {
    match change {
        Change::Put(key, value) => {
            rows.insert(key.clone(), value.clone());
        }
        Change::Delete(key) => {
            rows.remove(key);
        }
        Change::DeleteRange(from, until) => clear(rows, from, until),
    }
}

fn clear(rows: &mut Map, from: &[u8], until: &[u8]) {
    let keys: Vec<Vec<u8>> = range(rows, from, Some(until)).map(|(key, _)| key.clone()).collect();
    keys.iter().for_each(|key| drop(rows.remove(key)));
}

fn range<'r>(
    rows: &'r Map,
    from: &[u8],
    until: Option<&[u8]>,
) -> impl DoubleEndedIterator<Item = (&'r Vec<u8>, &'r Bytes)> {
    // `BTreeMap::range` panics if the end is before the start.
    let until = until.map_or(Bound::Unbounded, |until| Bound::Excluded(until.max(from)));
    rows.range::<[u8], _>((Bound::Included(from), until))
}

#[derive(Default)]
struct Contents {
    /// What readers see.
    visible: Map,
    /// What survives a crash.
    durable: Map,
    /// Changes that are applied to `visible` but not yet to `durable`.
    unflushed: Vec<Change>,
}

impl Contents {
    fn write(&mut self, batch: Vec<Change>) {
        batch.iter().for_each(|change| apply_change(&mut self.visible, change));
        self.unflushed.extend(batch);
    }

    fn flush(&mut self) {
        self.unflushed.drain(..).for_each(|change| apply_change(&mut self.durable, &change));
    }
}

/// The disk as one node sees it from its start until its crash.
struct Mount {
    files: SimulatedFiles,
    log: Arc<Log>,
    engine: MemoryEngine,
}

impl Mount {
    fn new(files: SimulatedFiles, rows: Map) -> Self {
        let log = Log::open(files.clone(), SEGMENT_BYTES).expect("the simulated log should open");
        let contents = Contents { visible: rows.clone(), durable: rows, unflushed: Vec::new() };
        Self {
            files,
            log: log.into(),
            engine: MemoryEngine { contents: Arc::new(Mutex::new(contents)) },
        }
    }

    fn after(&self, crash: Crash) -> Self {
        Self::new(self.files.crash(crash), self.engine.lock().durable.clone())
    }
}

/// A simulated disk that survives node crashes.
#[derive(Clone)]
pub struct MemoryDisk(Arc<Mutex<Mount>>);

impl Default for MemoryDisk {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Mount::new(SimulatedFiles::default(), Map::new()))))
    }
}

impl MemoryDisk {
    /// Opens a store on the disk's current contents.
    pub fn open(&self) -> Store {
        let mount = self.0.lock();
        Store::new(mount.log.clone(), mount.engine.clone())
    }

    /// Copies the durable contents to a new disk, as a volume snapshot does.
    pub fn snapshot(&self) -> Self {
        Self(Arc::new(Mutex::new(self.0.lock().after(Crash::PowerLoss))))
    }

    /// Replaces the contents with the durable contents of `other`.
    pub fn restore(&self, other: &Self) {
        let mount = other.0.lock().after(Crash::PowerLoss);
        *self.0.lock() = mount;
    }

    /// Simulates a crash between two calls to the log.
    pub fn crash(&self, crash: Crash) {
        self.crash_while_syncing(crash, 0);
    }

    /// Simulates a crash after the first `operations` file operations of a sync and a compaction.
    /// Panics if the log loses a synced record, or mistakes the crash for such a loss.
    pub fn crash_while_syncing(&self, crash: Crash, operations: usize) {
        let mut mount = self.0.lock();
        let synced = mount.log.synced();
        mount.files.crash_after(operations);
        // This fails only if a test has made the files fail.
        let _ = mount.log.sync().and_then(|()| mount.log.compact());
        *mount = mount.after(crash);
        assert!(
            mount.log.synced() >= synced && mount.log.missing() == 0,
            "the log has lost records"
        );
    }

    /// See [`SimulatedFiles::fail_after`].
    pub fn fail_log_after(&self, operations: usize) {
        self.0.lock().files.fail_after(operations);
    }
}

#[derive(Clone)]
struct MemoryEngine {
    contents: Arc<Mutex<Contents>>,
}

impl MemoryEngine {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock_ignoring_poison()
    }
}

impl Engine for MemoryEngine {
    fn id(&self) -> String {
        "memory".to_owned()
    }

    fn checkpoint(&self, dir: &Path) -> Result<(), StoreError> {
        Err(StoreError::file("copy a simulated state to", dir)(ErrorKind::Unsupported.into()))
    }

    fn write_state(
        &self,
        writes: &mut dyn Iterator<Item = (Key, Write)>,
    ) -> Result<(), StoreError> {
        let mut contents = self.lock();
        let mut batch = Vec::new();
        for (key, write) in writes {
            let key = key.into_bytes();
            let exists = contents.visible.contains_key(&key);
            let assert_exists = |expected: bool, violation| {
                assert!(expected == exists, "write-once key {key:?} {violation}")
            };
            match write {
                Write::Put(value) => batch.push(Change::Put(key, value.into())),
                Write::PutOnce(value) => {
                    assert_exists(false, "already exists");
                    batch.push(Change::Put(key, value.into()));
                }
                Write::Delete => batch.push(Change::Delete(key)),
                Write::DeleteOnce => {
                    assert_exists(true, "does not exist, but was deleted");
                    batch.push(Change::Delete(key));
                }
                Write::ReplaceOnce(value) => {
                    assert_exists(true, "does not exist, but was replaced");
                    batch.push(Change::Put(key, value.into()));
                }
                Write::DeleteRange(until) => {
                    batch.push(Change::DeleteRange(key, until.into_bytes()))
                }
            }
        }
        contents.write(batch);
        Ok(())
    }

    /// Always flushes immediately.
    fn flush_state(&self, _wait: bool) -> Result<(), StoreError> {
        self.lock().flush();
        Ok(())
    }

    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.lock().visible.get(key.as_ref()).map(|value| value.to_vec()))
    }

    fn get_state_many(&self, keys: &[Key]) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        let contents = self.lock();
        let visible = &contents.visible;
        Ok(keys.iter().map(|key| visible.get(key.as_ref()).map(|value| value.to_vec())).collect())
    }

    fn get_durable_state(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.lock().durable.get(key.as_ref()).map(|value| value.to_vec()))
    }

    fn scan(&self, from: &Key, until: &Key, visitor: RowVisitor<'_>) -> Result<(), StoreError> {
        let contents = self.lock();
        let mut rows = range(&contents.visible, from.as_ref(), Some(until.as_ref()));
        let _ = rows.try_for_each(|(key, value)| visitor((key.as_slice(), value.as_ref())));
        Ok(())
    }

    fn scan_back(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<Row>, StoreError> {
        let contents = self.lock();
        let rows = range(&contents.visible, from.as_ref(), Some(until.as_ref()));
        Ok(rows.rev().take(limit).map(row).collect())
    }

    fn pin(&self, from: &Key, until: Option<&Key>) -> Box<dyn PinnedRows + '_> {
        let contents = self.lock();
        let rows: Vec<Row> =
            range(&contents.visible, from.as_ref(), until.map(Key::as_ref)).map(row).collect();
        Box::new(CopiedRows { rows: rows.into_iter(), current: None })
    }

    fn iter_state(&self, from: &Key, until: &Key) -> Box<dyn PinnedRows + '_> {
        Box::new(LiveRows {
            engine: self,
            from: from.as_ref().to_vec(),
            until: until.clone(),
            current: None,
        })
    }

    /// Small, because simulations have few rows.
    fn export_chunk_bytes(&self) -> usize {
        1024
    }

    fn snapshot(self: Arc<Self>) -> Arc<dyn StateSnapshot> {
        let rows = self.lock().visible.clone();
        Arc::new(MemorySnapshot(rows))
    }

    fn stage(&self, group: GroupId, _dir: PathBuf) -> Result<Box<dyn StagedRows>, StoreError> {
        Ok(Box::new(StagedInMemory { engine: self.clone(), group, rows: Vec::new() }))
    }
}

struct MemorySnapshot(Map);

impl StateSnapshot for MemorySnapshot {
    fn page(&self, from: &Key, until: &Key, bytes_max: usize) -> Result<Page, StoreError> {
        // A row takes at least 8 bytes, and one more row shows whether the page is the last.
        let rows = range(&self.0, from.as_ref(), Some(until.as_ref())).take(bytes_max / 8 + 2);
        let rows: Vec<Row> = rows.map(row).collect();
        Page::read(&mut CopiedRows { rows: rows.into_iter(), current: None }, bytes_max)
    }

    fn approximate_size(&self, from: &Key, until: &Key) -> u64 {
        range(&self.0, from.as_ref(), Some(until.as_ref())).count() as u64
    }
}

/// Iterates over a copy of the rows, so later writes are not visible.
struct CopiedRows {
    rows: std::vec::IntoIter<Row>,
    /// The row returned last, which the caller borrows.
    current: Option<Row>,
}

impl PinnedRows for CopiedRows {
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StoreError> {
        self.current = self.rows.next();
        Ok(self.current.as_ref().map(|(key, value)| (key.as_slice(), value.as_slice())))
    }
}

/// Looks up each row when it is requested, so later writes are visible.
struct LiveRows<'a> {
    engine: &'a MemoryEngine,
    from: Vec<u8>,
    until: Key,
    current: Option<Row>,
}

impl PinnedRows for LiveRows<'_> {
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StoreError> {
        self.current = range(&self.engine.lock().visible, &self.from, Some(self.until.as_ref()))
            .next()
            .map(row);
        let Some((key, value)) = &self.current else { return Ok(None) };
        self.from = [key.as_slice(), &[0]].concat();
        Ok(Some((key.as_slice(), value.as_slice())))
    }
}

struct StagedInMemory {
    engine: MemoryEngine,
    group: GroupId,
    rows: Vec<Row>,
}

impl StagedRows for StagedInMemory {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.rows.push((key.to_vec(), value.to_vec()));
        Ok(())
    }

    fn finish(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn ingest(self: Box<Self>) -> Result<(), StoreError> {
        let (from, until) = Key::group_range(self.group);
        let puts = self.rows.into_iter().map(|(key, value)| Change::Put(key, value.into()));
        let changes = std::iter::once(Change::DeleteRange(from.into_bytes(), until.into_bytes()))
            .chain(puts)
            .collect();
        let mut contents = self.engine.lock();
        contents.write(changes);
        contents.flush();
        Ok(())
    }
}

fn row((key, value): (&Vec<u8>, &Bytes)) -> Row {
    (key.clone(), value.to_vec())
}

#[cfg(test)]
mod tests {
    use boomerang_schema::format::Format;
    use boomerang_schema::rows::Applied;

    use super::*;
    use crate::LogWrite;
    use crate::log::files::Files;

    const GROUP: GroupId = GroupId(1);

    fn put(index: u64) -> LogWrite {
        LogWrite::Put(Key::log_entry(GROUP, index).into(), vec![1])
    }

    fn entries(store: &Store) -> usize {
        store.scan_log(&Key::log_entry(GROUP, 0), &Key::log_end(GROUP), usize::MAX).unwrap().len()
    }

    fn applied_index(store: &Store) -> Option<u64> {
        Key::applied(GROUP).read(store).unwrap().map(|applied: Applied| applied.index)
    }

    fn applied(index: u64) -> [(Key, Write); 1] {
        [Key::applied(GROUP).put(Format::NEWEST, &Applied { term: 1, index })]
    }

    #[test]
    fn crash_keeps_synced_batches_and_unsynced_prefix() {
        let survivors = (0..100).map(|seed| {
            let disk = MemoryDisk::default();
            let store = disk.open();
            // Fill some segments, so that the records below go to a recycled one.
            for _ in 0..4 {
                let filler = LogWrite::Put(Key::log_marks().into(), vec![0; SEGMENT_BYTES]);
                store.write_log(vec![filler]).unwrap();
                store.log().compact().unwrap();
            }
            let (name, end) = store.log().end().unwrap();
            let size = disk.0.lock().files.open(&name, false).unwrap().size().unwrap();
            assert!(size > end + SEGMENT_BYTES as u64 / 2, "the segment should be recycled");
            (0..3).for_each(|index| store.write_log(vec![put(index)]).unwrap());
            store.sync_log().unwrap();
            (3..7).for_each(|index| store.write_log(vec![put(index), put(index + 100)]).unwrap());
            disk.crash_while_syncing(Crash::TornPowerLoss(seed), 1);
            let recovered = entries(&disk.open());
            // Writes through a store opened before the crash are discarded.
            store.write_log(vec![put(50)]).unwrap();
            store.sync_log().unwrap();
            disk.crash(Crash::Kill);
            assert_eq!(entries(&disk.open()), recovered);
            recovered
        });
        assert_eq!(
            std::collections::BTreeSet::from_iter(survivors),
            [3, 5, 7, 9, 11].into(),
            "each batch should survive whole or not at all"
        );
    }

    #[test]
    fn crash_reverts_state_to_last_flush() {
        let disk = MemoryDisk::default();
        let store = disk.open();
        store.write_log(vec![put(1)]).unwrap();
        store.sync_log().unwrap();
        store.write_state(applied(1)).unwrap();
        assert_eq!(store.durable_applied(GROUP).unwrap(), None);
        store.flush_state(true).unwrap();
        store.write_state(applied(2)).unwrap();
        assert_eq!(store.durable_applied(GROUP).unwrap(), Some(Applied { term: 1, index: 1 }));
        assert_eq!(applied_index(&store), Some(2));
        disk.crash(Crash::PowerLoss);
        let recovered = disk.open();
        assert_eq!(entries(&recovered), 1);
        assert_eq!(applied_index(&recovered), Some(1));
    }

    #[test]
    #[should_panic(expected = "already exists")]
    fn writing_write_once_row_twice_panics() {
        let store = MemoryDisk::default().open();
        store.write_state([(Key::applied(GROUP).into(), Write::PutOnce(vec![]))]).unwrap();
        store.write_state([(Key::applied(GROUP).into(), Write::PutOnce(vec![]))]).unwrap();
    }
}
