//! An in-memory engine for simulations, which models RocksDB's durability and crash behavior.
//!
//! ```text
//!   log    written --sync--> durable     a crash keeps the synced batches, plus a prefix
//!                                        of the unsynced ones that the test chooses
//!   state  written --flush--> durable    a crash keeps only the flushed batches
//! ```
//!
//! Like RocksDB, this engine syncs the log before flushing the state. It also checks the rules for
//! write-once rows, and panics on a violation. In RocksDB, which deletes those rows with
//! `SingleDelete`, the same violation would silently corrupt data.
//!
//! A [`MemoryDisk`] outlives the nodes that open it. After [`MemoryDisk::crash`], stores that were
//! opened earlier write to a detached copy that is never read again.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_core::locks::{Mutex, MutexGuard};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::mpsc;

use crate::Store;
use crate::engine::{
    BorrowedRow, Chunk, Chunks, ColumnFamily, Engine, Export, LogWrite, PinnedRows, Row,
    RowVisitor, StagedRows, StateSnapshot,
};
use crate::snapshot::Page;

/// Number of rows per export chunk. Small, because simulations have few rows.
const ROWS_PER_CHUNK: usize = 16;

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

/// The rows of one column family.
#[derive(Default)]
struct FamilyRows {
    /// What readers see.
    visible: Map,
    /// What survives a crash.
    durable: Map,
    /// Batches that are applied to `visible` but not yet to `durable`.
    pending: VecDeque<Vec<Change>>,
}

impl FamilyRows {
    fn write(&mut self, batch: Vec<Change>) {
        batch.iter().for_each(|change| apply_change(&mut self.visible, change));
        self.pending.push_back(batch);
    }

    /// Makes the first `batches` pending batches durable.
    fn persist(&mut self, batches: usize) {
        for batch in self.pending.drain(..batches) {
            batch.iter().for_each(|change| apply_change(&mut self.durable, change));
        }
    }

    fn persist_all(&mut self) {
        self.persist(self.pending.len());
    }

    /// The rows that a restart would recover.
    fn recovered(&self) -> Self {
        Self {
            visible: self.durable.clone(),
            durable: self.durable.clone(),
            pending: VecDeque::new(),
        }
    }
}

#[derive(Default)]
struct Contents {
    log: FamilyRows,
    state: FamilyRows,
}

impl Contents {
    fn family(&self, family: ColumnFamily) -> &FamilyRows {
        match family {
            ColumnFamily::Log => &self.log,
            ColumnFamily::State => &self.state,
        }
    }

    /// Syncs the log first, as RocksDB does.
    fn flush_state(&mut self) {
        self.log.persist_all();
        self.state.persist_all();
    }
}

/// A simulated disk that survives node crashes.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    engine: Arc<Mutex<MemoryEngine>>,
}

impl MemoryDisk {
    /// Opens a store on the disk's current contents.
    pub fn open(&self) -> Store {
        Store::with_engine(self.engine())
    }

    fn engine(&self) -> MemoryEngine {
        self.engine.lock().clone()
    }

    /// Number of log batches that are written but not synced.
    pub fn unsynced(&self) -> usize {
        self.engine().lock().log.pending.len()
    }

    /// Copies the durable contents to a new disk, as a volume snapshot does.
    pub fn snapshot(&self) -> Self {
        let engine = self.engine();
        let contents = engine.lock();
        let copy = Contents { log: contents.log.recovered(), state: contents.state.recovered() };
        Self { engine: Arc::new(Mutex::new(MemoryEngine { contents: Arc::new(Mutex::new(copy)) })) }
    }

    /// Replaces the contents with the durable contents of `other`.
    pub fn restore(&self, other: &Self) {
        let engine = other.snapshot().engine();
        *self.engine.lock() = engine;
    }

    /// Simulates a crash that preserves the first `surviving` unsynced log batches. To simulate a
    /// killed process rather than a power loss, pass `usize::MAX`, which preserves all of them.
    pub fn crash(&self, surviving: usize) {
        let mut current = self.engine.lock();
        let recovered = {
            let mut contents = current.lock();
            let surviving = surviving.min(contents.log.pending.len());
            contents.log.persist(surviving);
            Contents { log: contents.log.recovered(), state: contents.state.recovered() }
        };
        *current = MemoryEngine { contents: Arc::new(Mutex::new(recovered)) };
    }
}

/// The disk as one node sees it from its start until its crash.
#[derive(Clone, Default)]
struct MemoryEngine {
    contents: Arc<Mutex<Contents>>,
}

impl MemoryEngine {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock_ignoring_poison()
    }
}

impl Engine for MemoryEngine {
    fn write_log(&self, changes: Vec<LogWrite>) -> Result<(), StoreError> {
        let change = |change| match change {
            LogWrite::Put(key, value) => Change::Put(key.into_bytes(), value.into()),
            LogWrite::DeleteRange(from, until) => {
                Change::DeleteRange(from.into_bytes(), until.into_bytes())
            }
        };
        self.lock().log.write(changes.into_iter().map(change).collect());
        Ok(())
    }

    fn sync_log(&self) -> Result<(), StoreError> {
        self.lock().log.persist_all();
        Ok(())
    }

    fn write_state(
        &self,
        writes: &mut dyn Iterator<Item = (Key, Write)>,
    ) -> Result<(), StoreError> {
        let mut contents = self.lock();
        let mut batch = Vec::new();
        for (key, write) in writes {
            let key = key.into_bytes();
            let exists = contents.state.visible.contains_key(&key);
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
        contents.state.write(batch);
        Ok(())
    }

    /// Always flushes immediately.
    fn flush_state(&self, _wait: bool) -> Result<(), StoreError> {
        self.lock().flush_state();
        Ok(())
    }

    fn get(&self, family: ColumnFamily, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.lock().family(family).visible.get(key.as_ref()).map(|value| value.to_vec()))
    }

    fn get_state_many(&self, keys: &[Key]) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        let contents = self.lock();
        let visible = &contents.family(ColumnFamily::State).visible;
        Ok(keys.iter().map(|key| visible.get(key.as_ref()).map(|value| value.to_vec())).collect())
    }

    fn get_durable_state(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.lock().state.durable.get(key.as_ref()).map(|value| value.to_vec()))
    }

    fn scan(
        &self,
        family: ColumnFamily,
        from: &Key,
        until: &Key,
        visitor: RowVisitor<'_>,
    ) -> Result<(), StoreError> {
        let contents = self.lock();
        let mut rows = range(&contents.family(family).visible, from.as_ref(), Some(until.as_ref()));
        let _ = rows.try_for_each(|(key, value)| visitor((key.as_slice(), value.as_ref())));
        Ok(())
    }

    fn scan_back(
        &self,
        family: ColumnFamily,
        from: &Key,
        until: &Key,
        limit: usize,
    ) -> Result<Vec<Row>, StoreError> {
        let contents = self.lock();
        let rows = range(&contents.family(family).visible, from.as_ref(), Some(until.as_ref()));
        Ok(rows.rev().take(limit).map(row).collect())
    }

    fn pin(
        &self,
        family: ColumnFamily,
        from: &Key,
        until: Option<&Key>,
    ) -> Box<dyn PinnedRows + '_> {
        let contents = self.lock();
        let rows: Vec<Row> =
            range(&contents.family(family).visible, from.as_ref(), until.map(Key::as_ref))
                .map(row)
                .collect();
        Box::new(CopiedRows { rows: rows.into_iter(), current: None })
    }

    fn iter_state(&self, from: &Key, until: &Key) -> Box<dyn PinnedRows + '_> {
        Box::new(LiveRows {
            disk: self,
            from: from.as_ref().to_vec(),
            until: until.clone(),
            current: None,
        })
    }

    /// Uses a Tokio task, because simulations have no threads.
    fn export(
        self: Arc<Self>,
        group: GroupId,
        head: Vec<Key>,
    ) -> BoxFuture<'static, Result<Export, StoreError>> {
        async move {
            let head = self.get_state_many(&head)?;
            let (from, until) = Key::group_range(group);
            let (sender, rows) = Chunks::channel();
            let all = range(&self.lock().state.visible, from.as_ref(), Some(until.as_ref()))
                .map(row)
                .collect();
            tokio::spawn(send_chunks(all, sender));
            Ok(Export { head, chunks: Chunks::without_thread(rows) })
        }
        .boxed()
    }

    fn snapshot(self: Arc<Self>) -> Arc<dyn StateSnapshot> {
        let rows = self.lock().state.visible.clone();
        Arc::new(MemorySnapshot(rows))
    }

    fn stage(&self, group: GroupId, _dir: PathBuf) -> Result<Box<dyn StagedRows>, StoreError> {
        Ok(Box::new(StagedInMemory { disk: self.clone(), group, rows: Vec::new() }))
    }
}

struct MemorySnapshot(Map);

impl StateSnapshot for MemorySnapshot {
    fn page(&self, from: &Key, until: &Key, bytes_max: usize) -> Result<Page, StoreError> {
        let rows: Vec<Row> = range(&self.0, from.as_ref(), Some(until.as_ref())).map(row).collect();
        Page::read(&mut CopiedRows { rows: rows.into_iter(), current: None }, bytes_max)
    }
}

async fn send_chunks(rows: Vec<Row>, sender: mpsc::Sender<Chunk>) {
    for chunk in rows.chunks(ROWS_PER_CHUNK) {
        if sender.send(Ok(chunk.to_vec())).await.is_err() {
            return;
        }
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
    disk: &'a MemoryEngine,
    from: Vec<u8>,
    until: Key,
    current: Option<Row>,
}

impl PinnedRows for LiveRows<'_> {
    fn next(&mut self) -> Result<Option<BorrowedRow<'_>>, StoreError> {
        self.current =
            range(&self.disk.lock().state.visible, &self.from, Some(self.until.as_ref()))
                .next()
                .map(row);
        let Some((key, value)) = &self.current else { return Ok(None) };
        self.from = [key.as_slice(), &[0]].concat();
        Ok(Some((key.as_slice(), value.as_slice())))
    }
}

struct StagedInMemory {
    disk: MemoryEngine,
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
        let mut contents = self.disk.lock();
        contents.flush_state();
        contents.state.write(changes);
        contents.state.persist_all();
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
        let disk = MemoryDisk::default();
        let store = disk.open();
        (0..3).for_each(|index| store.write_log(vec![put(index)]).unwrap());
        store.sync_log().unwrap();
        (3..7).for_each(|index| store.write_log(vec![put(index), put(index + 100)]).unwrap());
        assert_eq!((entries(&store), disk.unsynced()), (11, 4));
        disk.crash(2);
        let recovered = disk.open();
        assert_eq!(entries(&recovered), 7, "each batch should survive whole or not at all");
        assert!(recovered.get_log(&Key::log_entry(GROUP, 104)).unwrap().is_some());
        assert!(recovered.get_log(&Key::log_entry(GROUP, 5)).unwrap().is_none());
        // Writes through a store opened before the crash are discarded.
        store.write_log(vec![put(50)]).unwrap();
        store.sync_log().unwrap();
        disk.crash(usize::MAX);
        assert_eq!(entries(&disk.open()), 7);
    }

    #[test]
    fn crash_reverts_state_to_last_flush() {
        let disk = MemoryDisk::default();
        let store = disk.open();
        store.write_log(vec![put(1)]).unwrap();
        store.write_state(applied(1)).unwrap();
        assert_eq!(store.durable_applied(GROUP).unwrap(), None);
        store.flush_state(true).unwrap();
        store.write_state(applied(2)).unwrap();
        assert_eq!(store.durable_applied(GROUP).unwrap(), Some(Applied { term: 1, index: 1 }));
        assert_eq!(applied_index(&store), Some(2));
        disk.crash(0);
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
