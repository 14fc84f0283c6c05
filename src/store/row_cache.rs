//! Rows that are read for every request and hardly ever written, kept in memory: settings of queues, workers, the calendar's revision.
//!
//! Such a row soon lies in the oldest file, or in none, and looking for it costs a question to the filter of every file: a tenth of the
//! work of a node that hands out jobs or fires cron schedules. What is answered from here is what the engine would answer: a row is
//! forgotten before it is written, and nothing is learnt from a read that overlaps such a write.

use std::collections::HashMap;

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_task::locks::Mutex;

/// With more than this, all is forgotten: clients choose the names that are looked for.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// About the bytes that a row's place in the table takes.
const ENTRY_BYTES: usize = 96;

#[derive(Default)]
pub(crate) struct RowCache(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// `None`: there is no such row.
    rows: HashMap<Key, Option<Vec<u8>>>,
    /// Of all that was learnt since the table was empty, forgotten or not.
    bytes: usize,
    /// Changes that are under way, and those that have ended.
    changing: usize,
    changed: u64,
}

impl Known {
    fn clear(&mut self) {
        self.rows.clear();
        self.bytes = 0;
    }
}

/// One write to the engine. Once it has touched what may be remembered, nothing is learnt until it is dropped.
pub(crate) struct Change<'a> {
    of: &'a RowCache,
    has_begun: bool,
}

impl RowCache {
    /// `read` asks the engine.
    pub fn get(
        &self,
        key: &Key,
        read: impl FnOnce() -> Result<Option<Vec<u8>>, StoreError>,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        if !key.is_seldom_written() {
            return read();
        }
        let changed = {
            let known = self.0.lock();
            if let Some(value) = known.rows.get(key) {
                return Ok(value.clone());
            }
            known.changed
        };
        let value = read()?;
        let mut known = self.0.lock();
        if known.changing == 0 && known.changed == changed {
            if known.bytes > BYTES_MAX {
                known.clear();
            }
            known.bytes += ENTRY_BYTES + key.as_ref().len() + value.as_ref().map_or(0, Vec::len);
            known.rows.insert(key.clone(), value.clone());
        }
        Ok(value)
    }

    pub fn change(&self) -> Change<'_> {
        Change { of: self, has_begun: false }
    }
}

impl Change<'_> {
    /// To be called before the engine has this write.
    pub fn touch(&mut self, key: &Key, write: &Write) {
        if matches!(write, Write::DeleteRange(_)) {
            self.touch_all();
        } else if key.is_seldom_written() {
            self.forget(|known| drop(known.rows.remove(key)));
        }
    }

    pub fn touch_all(&mut self) {
        self.forget(Known::clear);
    }

    fn forget(&mut self, forget: impl FnOnce(&mut Known)) {
        let mut known = self.of.0.lock();
        known.changing += usize::from(!std::mem::replace(&mut self.has_begun, true));
        forget(&mut known);
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        if self.has_begun {
            let mut known = self.of.0.lock_after_panic();
            known.changing -= 1;
            known.changed += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_schema::keys::jobs::WorkKey;
    use boomerang_task::{GroupId, NamespaceId};

    use super::*;
    use crate::export::Staging;
    use crate::memory::MemoryDisk;

    const GROUP: GroupId = GroupId(1);

    fn key(number: u32) -> Key {
        Key::work(GROUP, &WorkKey::Census(NamespaceId(number)))
    }

    /// What is answered while the engine has `stored`.
    fn get(remembered: &RowCache, key: &Key, stored: u8) -> u8 {
        remembered.get(key, || Ok(Some(vec![stored]))).unwrap().unwrap()[0]
    }

    #[test]
    fn only_what_is_seldom_written_is_remembered_and_not_without_bound() {
        let remembered = RowCache::default();
        assert_eq!([1, 2].map(|stored| get(&remembered, &key(0), stored)), [1, 1]);
        assert_eq!([1, 2].map(|stored| get(&remembered, &Key::applied(GROUP), stored)), [1, 2]);
        for number in 1..100_000 {
            remembered.get(&key(number), || Ok(None)).unwrap();
        }
        assert!(remembered.0.lock().rows.len() <= BYTES_MAX / ENTRY_BYTES);
    }

    #[test]
    fn nothing_is_learnt_from_a_read_that_overlaps_a_write() {
        let remembered = RowCache::default();
        let begin = || {
            let mut change = remembered.change();
            change.touch(&key(0), &Write::Delete);
            change
        };
        let overlapping = |meanwhile: &mut dyn FnMut()| {
            let old = || {
                meanwhile();
                Ok(Some(vec![1]))
            };
            remembered.get(&key(0), old).unwrap();
            assert!(remembered.0.lock().rows.is_empty());
        };
        let mut change = None;
        overlapping(&mut || drop(begin()));
        overlapping(&mut || change = Some(begin()));
        overlapping(&mut || {});
        overlapping(&mut || change = None);
        assert_eq!([2, 3].map(|stored| get(&remembered, &key(0), stored)), [2, 2]);
    }

    #[test]
    fn a_store_answers_what_was_written_removed_or_taken_in_last() {
        let store = MemoryDisk::default().open();
        let after = |key: Key, write| {
            store.write_state([(key, write)]).unwrap();
            store.get_state(&self::key(0)).unwrap()
        };
        assert_eq!(store.get_state(&key(0)).unwrap(), None);
        assert_eq!(after(key(0), Write::Put(vec![1])), Some(vec![1]));
        assert_eq!(after(key(0), Write::Put(vec![2])), Some(vec![2]));
        let (from, until) = Key::group_range(GROUP);
        assert_eq!(after(from, Write::DeleteRange(until)), None);
        let mut staging = Staging::begin(&store, GROUP, "unused".into()).unwrap();
        staging.add(&[(key(0).into_bytes(), vec![3])]).unwrap();
        staging.finish().unwrap().ingest().unwrap();
        assert_eq!(store.get_state(&key(0)).unwrap(), Some(vec![3]));
    }
}
