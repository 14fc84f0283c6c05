//! Buffers the writes of one `apply` call, and makes them readable before they are stored.
//!
//! The state machine reads and writes through an [`Overlay`], so each command in a batch sees the
//! effects of the earlier ones. The caller then stores all writes atomically. The overlay needs
//! nothing from storage except [`Rows`], so state machine tests can run on an in-memory map.
//!
//! Write-once rows are deleted with RocksDB's SingleDelete, so a row that is created and deleted
//! between two flushes never reaches the disk. This is only correct if the key is never written
//! twice without a delete in between, which the overlay asserts.

use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use crate::codec;
use crate::error::StoreError;
use crate::format::Format;
use crate::keys::{Key, KeyRange, RowKey};
pub use crate::keys::{Rows, Write};
use crate::table::{Flags, StateRow};
use crate::work::{BYTES_PER_UNIT, WorkMeter};

/// Approximate size of a buffered write's key and map entry.
const WRITE_OVERHEAD_BYTES: usize = 96;

/// A map with a faster hasher than the default. Hash flooding is not a risk, because the hasher is
/// randomly seeded and no map outlives its batch.
type KeyMap<V> = HashMap<Key, V, foldhash::fast::RandomState>;

/// The writes of one atomic batch.
pub type Writes = KeyMap<Write>;

pub struct Overlay<'a> {
    base: &'a dyn Rows,
    writes: Writes,
    /// Total size of the values that were put, including overwritten ones.
    value_bytes: usize,
    /// Values read from `base` by the last [`Overlay::prefetch`].
    prefetched: KeyMap<Option<Vec<u8>>>,
    /// Deleted key ranges, which hide the rows of `base`.
    deleted_ranges: Vec<(Key, Key)>,
    /// See [`Overlay::track_changes`].
    changed_keys: Option<Vec<Key>>,
    format: Format,
    meter: Arc<WorkMeter>,
}

/// Sorts writes into execution order: range deletions first, then the other writes by key.
///
/// A range deletion can safely go first. [`Overlay::delete_range`] discards the earlier writes in
/// its range, so any write that is still in the range was made after the deletion.
///
/// Key order halves the cost of writing, because RocksDB needs no search to insert a row directly
/// after the previous one.
pub fn sort_writes(writes: Writes) -> Vec<(Key, Write)> {
    let is_row = |write: &Write| !matches!(write, Write::DeleteRange(_));
    let mut writes = Vec::from_iter(writes);
    writes.sort_unstable_by(|a, b| is_row(&a.1).cmp(&is_row(&b.1)).then_with(|| a.0.cmp(&b.0)));
    writes
}

impl<'a> Overlay<'a> {
    pub fn new(base: &'a dyn Rows) -> Self {
        Self::with_meter(base, Arc::default())
    }

    pub fn with_meter(base: &'a dyn Rows, meter: Arc<WorkMeter>) -> Self {
        Self {
            base,
            writes: Writes::default(),
            value_bytes: 0,
            prefetched: KeyMap::default(),
            deleted_ranges: Vec::new(),
            changed_keys: None,
            format: Format::default(),
            meter,
        }
    }

    pub fn meter(&self) -> &WorkMeter {
        &self.meter
    }

    /// Sets the format that later puts are encoded in.
    pub fn set_format(&mut self, format: Format) {
        self.format = format;
    }

    /// Collects the keys of later puts and deletes, but not of range deletions.
    pub fn track_changes(&mut self) {
        self.changed_keys.get_or_insert_default();
    }

    /// Stops tracking changes, and returns the keys, which may repeat.
    pub fn take_changed_keys(&mut self) -> Vec<Key> {
        self.changed_keys.take().unwrap_or_default()
    }

    fn note_change(&mut self, key: &Key) {
        if let Some(keys) = &mut self.changed_keys {
            keys.push(key.clone());
        }
    }

    /// Reserves capacity for `rows` more writes, to avoid rehashing.
    pub fn reserve(&mut self, rows: usize) {
        self.writes.reserve(rows);
    }

    /// Reads `keys` in one batch, which is cheaper than single lookups, and caches them until the
    /// next call.
    pub fn prefetch(&mut self, keys: Vec<Key>) -> Result<(), StoreError> {
        self.prefetched.clear();
        if !keys.is_empty() {
            let values = self.meter.read(|| self.base.get_many(&keys))?;
            self.prefetched.extend(keys.into_iter().zip(values));
        }
        Ok(())
    }

    /// Like [`Overlay::prefetch`], without reading, for keys that are known not to be stored.
    pub fn assume_missing(&mut self, keys: Vec<Key>) {
        self.prefetched.clear();
        debug_assert!(keys.iter().all(|key| !matches!(self.contains(key), Ok(true))));
        self.prefetched.extend(keys.into_iter().map(|key| (key, None)));
    }

    pub fn get<K: StateRow>(&self, key: &RowKey<K>) -> Result<Option<K::Value>, StoreError> {
        self.get_encoded(key)?.map(|bytes| codec::decode(&bytes)).transpose()
    }

    /// Reads a row that another row references. A missing row is reported as corruption.
    pub fn require<K: StateRow>(&self, key: &RowKey<K>) -> Result<K::Value, StoreError> {
        self.get(key)?.ok_or_else(|| missing(K::NAME, key))
    }

    pub fn contains(&self, key: &Key) -> Result<bool, StoreError> {
        Ok(self.get_encoded(key)?.is_some())
    }

    pub fn get_encoded(&self, key: &Key) -> Result<Option<Cow<'_, [u8]>>, StoreError> {
        self.meter.spend(1);
        Ok(match self.writes.get(key) {
            Some(Write::Put(bytes) | Write::PutOnce(bytes) | Write::ReplaceOnce(bytes)) => {
                Some(Cow::Borrowed(bytes))
            }
            Some(Write::Delete | Write::DeleteOnce) => None,
            _ if self.deleted_ranges.iter().any(|(from, until)| from <= key && key < until) => None,
            // A `DeleteRange` entry only marks the start of a range.
            Some(Write::DeleteRange(_)) | None => match self.prefetched.get(key) {
                Some(value) => value.as_deref().map(Cow::Borrowed),
                None => self.meter.read(|| self.base.get(key))?.map(Cow::Owned),
            },
        })
    }

    /// The key of a write-once row must not exist.
    pub fn put<K: StateRow>(&mut self, key: RowKey<K>, value: &K::Value) {
        self.put_sized(key, value, codec::DEFAULT_CAPACITY);
    }

    /// Like [`Overlay::put`], but writes nothing if the row has this value. It reads the row, so
    /// use it only for cached kinds.
    pub fn put_if_changed<K: StateRow>(
        &mut self,
        key: RowKey<K>,
        value: &K::Value,
    ) -> Result<(), StoreError> {
        let value = codec::encode(self.format, value);
        if self.get_encoded(&key)?.as_deref() != Some(&value[..]) {
            self.put_encoded(key.0, value, K::FLAGS);
        }
        Ok(())
    }

    /// Like [`Overlay::put`]. `bytes` is the approximate encoded size.
    pub fn put_sized<K: StateRow>(&mut self, key: RowKey<K>, value: &K::Value, bytes: usize) {
        self.put_encoded(key.0, codec::encode_sized(self.format, value, bytes), K::FLAGS);
    }

    /// Like [`Overlay::put`] for an already encoded value, which keeps its format.
    pub fn put_encoded(&mut self, key: Key, value: Vec<u8>, flags: Flags) {
        self.meter.spend(1 + value.len() / BYTES_PER_UNIT);
        self.value_bytes += value.len();
        self.note_change(&key);
        if !flags.is_written_once() {
            self.writes.insert(key, Write::Put(value));
            return;
        }
        match self.writes.entry(key) {
            Entry::Vacant(entry) => {
                entry.insert(Write::PutOnce(value));
            }
            Entry::Occupied(mut entry) => {
                assert!(
                    matches!(entry.get(), Write::DeleteOnce),
                    "write-once row was written twice"
                );
                entry.insert(Write::ReplaceOnce(value));
            }
        }
    }

    /// A write-once row must exist.
    pub fn delete<K: StateRow>(&mut self, key: RowKey<K>) {
        self.delete_encoded(key.0, K::FLAGS);
    }

    /// Replaces the index entry `from`, if any, with `to`, if any. Writes nothing if they are equal.
    pub fn move_entry<K: StateRow<Value = ()>>(
        &mut self,
        from: Option<RowKey<K>>,
        to: Option<RowKey<K>>,
    ) {
        if from.as_deref() != to.as_deref() {
            from.into_iter().for_each(|key| self.delete(key));
            to.into_iter().for_each(|key| self.put(key, &()));
        }
    }

    pub fn delete_encoded(&mut self, key: Key, flags: Flags) {
        self.meter.spend(1);
        self.note_change(&key);
        if !flags.is_written_once() {
            self.writes.insert(key, Write::Delete);
            return;
        }
        match self.writes.entry(key) {
            Entry::Vacant(entry) => {
                entry.insert(Write::DeleteOnce);
            }
            Entry::Occupied(mut entry) => match entry.get() {
                // The row was never stored, so there is nothing to delete.
                Write::PutOnce(_) => {
                    entry.remove();
                }
                Write::ReplaceOnce(_) => {
                    entry.insert(Write::DeleteOnce);
                }
                _ => panic!("write-once row was deleted twice"),
            },
        }
    }

    /// A write-once row in the range may be written again afterwards. A SingleDelete then removes
    /// only that write, but the range deletion still hides the earlier one.
    pub fn delete_range<K: StateRow>(&mut self, KeyRange { from, until, .. }: KeyRange<K>) {
        self.delete_between(from, until);
    }

    /// Like [`Overlay::delete_range`], for any kind of row.
    pub fn delete_between(&mut self, from: Key, until: Key) {
        self.meter.spend(1);
        // A deletion is stored under its start key, so merge it with one that has the same start.
        let previous_end = match self.writes.remove(&from) {
            Some(Write::DeleteRange(previous_end)) => previous_end,
            _ => from.clone(),
        };
        self.writes.retain(|key, _| *key < from || *key >= until);
        self.deleted_ranges.push((from.clone(), until.clone()));
        self.writes.insert(from, Write::DeleteRange(previous_end.max(until)));
    }

    /// Approximate memory of the buffered writes.
    pub fn bytes(&self) -> usize {
        self.value_bytes + self.writes.len() * WRITE_OVERHEAD_BYTES
    }

    pub fn into_writes(self) -> Writes {
        self.writes
    }
}

impl Rows for Overlay<'_> {
    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.get_encoded(key)?.map(Vec::from))
    }
}

fn missing(kind: &'static str, key: &Key) -> StoreError {
    let key = data_encoding::HEXLOWER.encode(key.as_ref());
    StoreError::corrupt(kind, format!("another row refers to the key {key}, but it is missing"))
}

/// An in-memory implementation of [`Rows`] for tests.
#[cfg(any(test, feature = "test-util"))]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryRows(pub std::collections::BTreeMap<Key, Vec<u8>>);

#[cfg(any(test, feature = "test-util"))]
impl Rows for MemoryRows {
    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.0.get(key).cloned())
    }
}

#[cfg(any(test, feature = "test-util"))]
impl crate::keys::ScanRows for MemoryRows {
    fn visit(
        &self,
        from: &Key,
        until: &Key,
        visitor: crate::keys::RowVisitor<'_>,
    ) -> Result<(), StoreError> {
        let mut rows = self.0.range(from..until);
        let _ = rows.try_for_each(|(key, value)| visitor((key.as_ref(), value)));
        Ok(())
    }

    fn last_rows(
        &self,
        from: &Key,
        until: &Key,
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>, StoreError> {
        let rows = self.0.range(from..until).rev().take(limit);
        Ok(rows.map(|(key, value)| (key.0.clone(), value.clone())).collect())
    }
}

#[cfg(any(test, feature = "test-util"))]
impl MemoryRows {
    /// Applies `writes` and asserts the preconditions of SingleDelete.
    pub fn store(&mut self, writes: Writes) {
        for (key, write) in sort_writes(writes) {
            match write {
                Write::Put(value) => {
                    self.0.insert(key, value);
                }
                Write::PutOnce(value) => {
                    let previous = self.0.insert(key.clone(), value);
                    assert!(previous.is_none(), "write-once key {key:?} already exists");
                }
                Write::Delete => {
                    self.0.remove(&key);
                }
                Write::DeleteOnce => {
                    assert!(
                        self.0.remove(&key).is_some(),
                        "deleted write-once key {key:?} does not exist"
                    );
                }
                Write::ReplaceOnce(value) => {
                    assert!(
                        self.0.insert(key.clone(), value).is_some(),
                        "replaced write-once key {key:?} does not exist"
                    );
                }
                Write::DeleteRange(until) => {
                    self.0.retain(|row_key, _| *row_key < key || *row_key >= until)
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{GroupId, NamespaceId, Slot};

    use super::*;
    use crate::table::ClosedVersion;

    fn key(number: u16) -> RowKey<ClosedVersion> {
        Key::closed_version(GroupId(1), NamespaceId(0), Slot(number))
    }

    /// Rows whose values are their numbers.
    fn stored(numbers: std::ops::Range<u16>) -> MemoryRows {
        MemoryRows(numbers.map(|n| (key(n).into(), codec::encode(Format::NEWEST, &n))).collect())
    }

    #[test]
    fn put_after_range_delete_survives() {
        let mut base = stored(1..4);
        let mut rows = Overlay::new(&base);
        rows.delete_range(ClosedVersion::range(GroupId(1)).end_before(key(3)));
        assert_eq!([1, 2, 3].map(|n| rows.contains(&key(n)).unwrap()), [false, false, true]);
        rows.put(key(2), &20u64);
        assert_eq!([1, 2, 3].map(|n| rows.get(&key(n)).unwrap()), [None, Some(20), Some(3)]);
        let writes = rows.into_writes();
        base.store(writes);
        assert_eq!(base.0.keys().cloned().collect::<Vec<_>>(), [key(2).0, key(3).0]);
    }

    #[test]
    fn unchanged_row_is_not_written() {
        let base = stored(1..3);
        let mut rows = Overlay::new(&base);
        rows.set_format(Format::NEWEST);
        for number in 1..4 {
            rows.put_if_changed(key(number), &1u64).unwrap();
        }
        let written = sort_writes(rows.into_writes()).into_iter().map(|(key, _)| key);
        assert_eq!(written.collect::<Vec<_>>(), [key(2).0, key(3).0]);
    }

    #[test]
    fn ranges_are_written_first_and_rows_in_key_order() {
        let key = |n| Key::from_stored(vec![n]);
        let rows = (0..50).map(|n| (key(n), Write::Delete));
        let expected: Vec<_> =
            [(key(60), Write::DeleteRange(key(70)))].into_iter().chain(rows).collect();
        assert_eq!(sort_writes(expected.iter().cloned().collect()), expected);
    }

    #[test]
    fn writes_override_prefetched_values() {
        let base = stored(1..3);
        let mut rows = Overlay::new(&base);
        rows.put(key(1), &10u64);
        rows.prefetch((1..4).map(|n| key(n).into()).collect()).unwrap();
        let get = |rows: &Overlay<'_>, n| rows.get(&key(n)).unwrap();
        assert_eq!([1, 2, 3].map(|n| get(&rows, n)), [Some(10), Some(2), None]);
        rows.delete(key(2));
        rows.put(key(3), &30u64);
        assert_eq!([1, 2, 3].map(|n| get(&rows, n)), [Some(10), None, Some(30)]);
        rows.prefetch(vec![]).unwrap();
        assert_eq!([1, 2, 3].map(|n| get(&rows, n)), [Some(10), None, Some(30)]);
    }
}
