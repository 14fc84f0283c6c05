//! The writes of one `apply`, readable before they are stored.
//!
//! `apply` reads and writes through an [`Overlay`], so that the second request of a batch sees what the first one did;
//! the shell then stores all of it in one batch. The overlay only needs something to read from, so tests of the state
//! machine run on a map.
//!
//! Rows written once are removed with RocksDB's SingleDelete, by which a row that lives and dies between two flushes
//! costs no disk write. That is only sound if such a key is never written twice without a removal in between, so the
//! overlay asserts it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use crate::codec;
use crate::codec::Stored;
use crate::error::StoreError;
use crate::format::Format;
use crate::keys::Key;

/// Where stored values are read from.
pub trait Rows: Send + Sync {
    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError>;

    /// The values of `keys`, in their order and, where others write, as of one moment.
    fn get_many(&self, keys: &[Key]) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        keys.iter().map(|key| self.get(key)).collect()
    }
}

/// Reads one typed value.
pub fn get_row<T: Stored>(rows: &dyn Rows, key: &Key) -> Result<Option<T>, StoreError> {
    rows.get(key)?.map(|bytes| codec::decode(&bytes)).transpose()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    Put(Vec<u8>),
    /// The key is not in use now and is removed with [`Write::DeleteOnce`] before it is used again.
    PutOnce(Vec<u8>),
    Delete,
    DeleteOnce,
    /// [`Write::DeleteOnce`], and then [`Write::PutOnce`].
    ReplaceOnce(Vec<u8>),
    /// Everything from the key on and before this one. What is written beside it came later: see [`in_order`].
    DeleteRange(Key),
}

/// With a cheaper hash than the usual one. It has a random seed, and no table outlives its batch.
type ByKey<V> = HashMap<Key, V, foldhash::fast::RandomState>;

/// What is stored in one batch.
pub type Writes = ByKey<Write>;

pub struct Overlay<'a> {
    base: &'a dyn Rows,
    writes: Writes,
    /// What `base` holds, as far as it was read ahead.
    ahead: ByKey<Option<Vec<u8>>>,
    /// What was removed by the range, of what `base` holds.
    removed: Vec<(Key, Key)>,
    format: Format,
}

/// Writes in the order in which they are carried out. Ranges come first: what is put into one was put there after it was emptied.
/// The rest is in key order, which halves its cost: RocksDB needs no search to insert a row right behind the previous one.
pub fn in_order(writes: Writes) -> Vec<(Key, Write)> {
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
            ahead: ByKey::default(),
            removed: Vec::new(),
            format: Format::default(),
        }
    }

    /// What is put from now on is written in this format.
    pub fn write_in(&mut self, format: Format) {
        self.format = format;
    }

    /// Makes room for so many more rows: a map that grows hashes all its keys again.
    pub fn reserve(&mut self, rows: usize) {
        self.writes.reserve(rows);
    }

    /// Reads these together, which is cheaper than one by one, and keeps them until this is called again.
    pub fn read_ahead(&mut self, keys: Vec<Key>) -> Result<(), StoreError> {
        self.ahead.clear();
        if !keys.is_empty() {
            let values = self.base.get_many(&keys)?;
            self.ahead.extend(keys.into_iter().zip(values));
        }
        Ok(())
    }

    pub fn get<T: Stored>(&self, key: &Key) -> Result<Option<T>, StoreError> {
        match self.writes.get(key) {
            Some(Write::Put(bytes) | Write::PutOnce(bytes) | Write::ReplaceOnce(bytes)) => {
                codec::decode(bytes).map(Some)
            }
            Some(Write::Delete | Write::DeleteOnce) => Ok(None),
            _ if self.is_removed(key) => Ok(None),
            // The range begins there.
            Some(Write::DeleteRange(_)) | None => match self.ahead.get(key) {
                Some(value) => value.as_ref().map(|bytes| codec::decode(bytes)).transpose(),
                None => get_row(self.base, key),
            },
        }
    }

    fn is_removed(&self, key: &Key) -> bool {
        self.removed.iter().any(|(from, until)| from <= key && key < until)
    }

    pub fn holds(&self, key: &Key) -> Result<bool, StoreError> {
        Ok(match self.writes.get(key) {
            Some(Write::Put(_) | Write::PutOnce(_) | Write::ReplaceOnce(_)) => true,
            Some(Write::Delete | Write::DeleteOnce) => false,
            _ if self.is_removed(key) => false,
            Some(Write::DeleteRange(_)) | None => match self.ahead.get(key) {
                Some(value) => value.is_some(),
                None => self.base.get(key)?.is_some(),
            },
        })
    }

    /// A value as it was stored elsewhere, in the format it has; `once` if it is written with [`Overlay::put_once`]. The key is
    /// not in use.
    pub fn put_stored(&mut self, key: Key, value: Vec<u8>, once: bool) {
        let is_replaced = matches!(self.writes.get(&key), Some(Write::DeleteOnce));
        let write = match once {
            true if is_replaced => Write::ReplaceOnce(value),
            true => Write::PutOnce(value),
            false => Write::Put(value),
        };
        self.writes.insert(key, write);
    }

    pub fn put<T: Stored>(&mut self, key: Key, value: &T) {
        let before = self.writes.insert(key, Write::Put(codec::encode(self.format, value)));
        debug_assert!(
            !matches!(before, Some(Write::PutOnce(_) | Write::ReplaceOnce(_) | Write::DeleteOnce)),
            "two kinds of writes on a key"
        );
    }

    pub fn put_once<T: Stored>(&mut self, key: Key, value: &T, bytes: usize) {
        let value = codec::encode_sized(self.format, value, bytes);
        match self.writes.entry(key) {
            Entry::Vacant(entry) => {
                entry.insert(Write::PutOnce(value));
            }
            Entry::Occupied(mut entry) => {
                assert!(matches!(entry.get(), Write::DeleteOnce), "a row that is written once was there already");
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
                // Never stored: there is nothing to remove.
                Write::PutOnce(_) => {
                    entry.remove();
                }
                Write::ReplaceOnce(_) => {
                    entry.insert(Write::DeleteOnce);
                }
                _ => panic!("a row that is written once was removed twice"),
            },
        }
    }

    /// Of rows that [`Overlay::put`] wrote. While a log is replayed, many batches are stored with one write, in no order.
    pub fn delete_range(&mut self, from: Key, until: Key) {
        let before = match self.writes.remove(&from) {
            Some(Write::DeleteRange(before)) => before,
            _ => from.clone(),
        };
        self.writes.retain(|key, _| *key < from || *key >= until);
        self.removed.push((from.clone(), until.clone()));
        self.writes.insert(from, Write::DeleteRange(before.max(until)));
    }

    pub fn into_writes(self) -> Writes {
        self.writes
    }
}

/// A store in memory, for tests of whatever reads [`Rows`].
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
    /// Stores `writes`, and checks what SingleDelete asks for.
    pub fn store(&mut self, writes: Writes) {
        for (key, write) in in_order(writes) {
            match write {
                Write::Put(value) => {
                    self.0.insert(key, value);
                }
                Write::PutOnce(value) => {
                    let before = self.0.insert(key.clone(), value);
                    assert!(before.is_none(), "{key:?} is written once, and was there already");
                }
                Write::Delete => {
                    self.0.remove(&key);
                }
                Write::DeleteOnce => {
                    assert!(self.0.remove(&key).is_some(), "{key:?} is removed once, and was not there");
                }
                Write::ReplaceOnce(value) => {
                    assert!(self.0.insert(key.clone(), value).is_some(), "{key:?} is replaced, and was not there");
                }
                Write::DeleteRange(until) => self.0.retain(|other, _| *other < key || *other >= until),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_task::{GroupId, Slot, TaskId};

    use super::*;

    #[test]
    fn what_is_put_into_a_range_after_it_was_emptied_stays() {
        let key = |n| Key::cursor(GroupId(1), TaskId::new(0, Slot(0), n));
        let mut base = MemoryRows((1..4).map(|n| (key(n), codec::encode(Format::NEWEST, &n))).collect());
        let mut rows = Overlay::new(&base);
        rows.delete_range(key(0), key(3));
        assert_eq!([1, 2, 3].map(|n| rows.holds(&key(n)).unwrap()), [false, false, true]);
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
        let expected: Vec<_> = [(key(60), Write::DeleteRange(key(70)))].into_iter().chain(rows).collect();
        assert_eq!(in_order(expected.iter().cloned().collect()), expected);
    }

    #[test]
    fn what_is_written_hides_what_was_read_ahead() {
        let key = |n| Key::cursor(GroupId(1), TaskId::new(0, Slot(0), n));
        let base = MemoryRows(
            [(key(1), codec::encode(Format::NEWEST, &1u64)), (key(2), codec::encode(Format::NEWEST, &2u64))].into(),
        );
        let mut rows = Overlay::new(&base);
        rows.put(key(1), &10u64);
        rows.read_ahead(vec![key(1), key(2), key(3)]).unwrap();
        let get = |rows: &Overlay<'_>, n| rows.get::<u64>(&key(n)).unwrap();
        assert_eq!([1, 2, 3].map(|n| get(&rows, n)), [Some(10), Some(2), None]);
        rows.delete(key(2));
        rows.put(key(3), &30u64);
        assert_eq!([1, 2, 3].map(|n| get(&rows, n)), [Some(10), None, Some(30)]);
        rows.read_ahead(vec![]).unwrap();
        assert_eq!([1, 2, 3].map(|n| get(&rows, n)), [Some(10), None, Some(30)]);
    }
}
