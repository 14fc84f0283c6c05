//! Buffers the writes of one `apply` call, and makes them readable before they are stored.
//!
//! The state machine reads and writes through an [`Overlay`], so each command in a batch sees the
//! effects of the earlier ones. The caller then stores all writes atomically. The overlay needs
//! nothing from storage except [`Rows`], so state machine tests can run on an in-memory map.
//!
//! Write-once rows are deleted with RocksDB's SingleDelete, so a row that is created and deleted
//! between two flushes never reaches the disk. This is only correct if the key is never written
//! twice without a delete in between, which the overlay asserts.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use crate::codec;
use crate::codec::Stored;
use crate::error::StoreError;
use crate::format::Format;
use crate::keys::Key;

/// Read access to stored rows.
pub trait Rows: Send + Sync {
    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError>;

    /// Returns the values of `keys` in the same order. Implementations with concurrent writers must
    /// read from a consistent snapshot.
    fn get_many(&self, keys: &[Key]) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        keys.iter().map(|key| self.get(key)).collect()
    }
}

/// Reads one typed value.
pub fn get_row<T: Stored>(rows: &dyn Rows, key: &Key) -> Result<Option<T>, StoreError> {
    rows.get(key)?.map(|bytes| codec::decode(&bytes)).transpose()
}

/// A change to one row or to a range of rows. The `Once` variants are for write-once rows; see the
/// module documentation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    Put(Vec<u8>),
    /// Inserts a write-once row. The key must not exist, and must be deleted with
    /// [`Write::DeleteOnce`] before it is written again.
    PutOnce(Vec<u8>),
    Delete,
    /// Deletes a write-once row, which must exist.
    DeleteOnce,
    /// [`Write::DeleteOnce`], and then [`Write::PutOnce`].
    ReplaceOnce(Vec<u8>),
    /// Deletes from the write's key up to, but excluding, this key. Other writes of the batch that
    /// fall in the range take effect after the deletion; see [`sort_writes`].
    DeleteRange(Key),
}

/// A map with a faster hasher than the default. Hash flooding is not a risk, because the hasher is
/// randomly seeded and no map outlives its batch.
type KeyMap<V> = HashMap<Key, V, foldhash::fast::RandomState>;

/// The writes of one atomic batch.
pub type Writes = KeyMap<Write>;

pub struct Overlay<'a> {
    base: &'a dyn Rows,
    writes: Writes,
    /// Values read from `base` by the last [`Overlay::prefetch`].
    prefetched: KeyMap<Option<Vec<u8>>>,
    /// Deleted key ranges, which hide the rows of `base`.
    deleted_ranges: Vec<(Key, Key)>,
    format: Format,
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
        Self {
            base,
            writes: Writes::default(),
            prefetched: KeyMap::default(),
            deleted_ranges: Vec::new(),
            format: Format::default(),
        }
    }

    /// Sets the format that later puts are encoded in.
    pub fn set_format(&mut self, format: Format) {
        self.format = format;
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
            let values = self.base.get_many(&keys)?;
            self.prefetched.extend(keys.into_iter().zip(values));
        }
        Ok(())
    }

    pub fn get<T: Stored>(&self, key: &Key) -> Result<Option<T>, StoreError> {
        match self.writes.get(key) {
            Some(Write::Put(bytes) | Write::PutOnce(bytes) | Write::ReplaceOnce(bytes)) => {
                codec::decode(bytes).map(Some)
            }
            Some(Write::Delete | Write::DeleteOnce) => Ok(None),
            _ if self.is_in_deleted_range(key) => Ok(None),
            // A `DeleteRange` entry only marks the start of a range.
            Some(Write::DeleteRange(_)) | None => match self.prefetched.get(key) {
                Some(value) => value.as_ref().map(|bytes| codec::decode(bytes)).transpose(),
                None => get_row(self.base, key),
            },
        }
    }

    fn is_in_deleted_range(&self, key: &Key) -> bool {
        self.deleted_ranges.iter().any(|(from, until)| from <= key && key < until)
    }

    pub fn contains(&self, key: &Key) -> Result<bool, StoreError> {
        Ok(match self.writes.get(key) {
            Some(Write::Put(_) | Write::PutOnce(_) | Write::ReplaceOnce(_)) => true,
            Some(Write::Delete | Write::DeleteOnce) => false,
            _ if self.is_in_deleted_range(key) => false,
            Some(Write::DeleteRange(_)) | None => match self.prefetched.get(key) {
                Some(value) => value.is_some(),
                None => self.base.get(key)?.is_some(),
            },
        })
    }

    /// Inserts an already encoded value, keeping its format. Set `once` for rows that are normally
    /// written with [`Overlay::put_once`]. The key must not exist.
    pub fn put_encoded(&mut self, key: Key, value: Vec<u8>, once: bool) {
        let is_replaced = matches!(self.writes.get(&key), Some(Write::DeleteOnce));
        let write = match once {
            true if is_replaced => Write::ReplaceOnce(value),
            true => Write::PutOnce(value),
            false => Write::Put(value),
        };
        self.writes.insert(key, write);
    }

    pub fn put<T: Stored>(&mut self, key: Key, value: &T) {
        self.put_sized(key, value, codec::DEFAULT_CAPACITY);
    }

    /// Like [`Overlay::put`]. `bytes` is the approximate encoded size.
    pub fn put_sized<T: Stored>(&mut self, key: Key, value: &T, bytes: usize) {
        let value = codec::encode_sized(self.format, value, bytes);
        let previous = self.writes.insert(key, Write::Put(value));
        debug_assert!(
            !matches!(
                previous,
                Some(Write::PutOnce(_) | Write::ReplaceOnce(_) | Write::DeleteOnce)
            ),
            "put on a write-once key"
        );
    }

    /// Inserts a write-once row. The key must not exist. `bytes` is the approximate encoded size,
    /// used to preallocate the buffer.
    pub fn put_once<T: Stored>(&mut self, key: Key, value: &T, bytes: usize) {
        let value = codec::encode_sized(self.format, value, bytes);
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

    pub fn delete(&mut self, key: Key) {
        self.writes.insert(key, Write::Delete);
    }

    pub fn delete_once(&mut self, key: Key) {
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

    /// Deletes the rows in `from..until`. Use it only for rows written with [`Overlay::put`], not
    /// for write-once rows. Those need puts and deletes to alternate strictly. A range deletion
    /// cannot guarantee that, because Raft log replay combines many batches into one write without
    /// preserving their order.
    pub fn delete_range(&mut self, from: Key, until: Key) {
        let previous_end = match self.writes.remove(&from) {
            Some(Write::DeleteRange(previous_end)) => previous_end,
            _ => from.clone(),
        };
        self.writes.retain(|key, _| *key < from || *key >= until);
        self.deleted_ranges.push((from.clone(), until.clone()));
        self.writes.insert(from, Write::DeleteRange(previous_end.max(until)));
    }

    pub fn into_writes(self) -> Writes {
        self.writes
    }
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
    use boomerang_core::{GroupId, Slot, TaskId};

    use super::*;

    #[test]
    fn put_after_range_delete_survives() {
        let key = |n| Key::cursor(GroupId(1), TaskId::new(0, Slot(0), n));
        let mut base =
            MemoryRows((1..4).map(|n| (key(n), codec::encode(Format::NEWEST, &n))).collect());
        let mut rows = Overlay::new(&base);
        rows.delete_range(key(0), key(3));
        assert_eq!([1, 2, 3].map(|n| rows.contains(&key(n)).unwrap()), [false, false, true]);
        rows.put(key(2), &20u64);
        assert_eq!([1, 2, 3].map(|n| rows.get::<u64>(&key(n)).unwrap()), [None, Some(20), Some(3)]);
        let writes = rows.into_writes();
        base.store(writes);
        assert_eq!(base.0.keys().cloned().collect::<Vec<_>>(), [key(2), key(3)]);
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
        let key = |n| Key::cursor(GroupId(1), TaskId::new(0, Slot(0), n));
        let base = MemoryRows(
            [
                (key(1), codec::encode(Format::NEWEST, &1u64)),
                (key(2), codec::encode(Format::NEWEST, &2u64)),
            ]
            .into(),
        );
        let mut rows = Overlay::new(&base);
        rows.put(key(1), &10u64);
        rows.prefetch(vec![key(1), key(2), key(3)]).unwrap();
        let get = |rows: &Overlay<'_>, n| rows.get::<u64>(&key(n)).unwrap();
        assert_eq!([1, 2, 3].map(|n| get(&rows, n)), [Some(10), Some(2), None]);
        rows.delete(key(2));
        rows.put(key(3), &30u64);
        assert_eq!([1, 2, 3].map(|n| get(&rows, n)), [Some(10), None, Some(30)]);
        rows.prefetch(vec![]).unwrap();
        assert_eq!([1, 2, 3].map(|n| get(&rows, n)), [Some(10), None, Some(30)]);
    }
}
