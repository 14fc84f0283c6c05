//! Caches rows that almost every request reads but that rarely change: queue settings, workers and
//! the calendar revision.
//!
//! These rows are slow to look up. Each one soon ends up in the oldest SST file, or does not exist
//! at all, so a lookup checks the Bloom filter of every file. On a node that leases jobs or fires
//! cron schedules, those lookups would be a tenth of the work without this cache.
//!
//! The cache never returns stale data: a row is evicted before it is written, and a read that
//! overlaps such a write is not cached.

use std::collections::HashMap;

use boomerang_core::locks::Mutex;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_schema::table::StateKey;

/// The cache is cleared when it exceeds this size. It needs a bound because clients can look up any
/// number of names, and missing rows are cached too.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// Approximate overhead of one map entry, in bytes.
const ENTRY_BYTES: usize = 96;

#[derive(Default)]
pub(crate) struct RowCache(Mutex<CacheState>);

#[derive(Default)]
struct CacheState {
    /// `None` caches the absence of a row.
    rows: HashMap<Key, Option<Vec<u8>>>,
    /// Total size of all entries inserted since the last clear, including evicted ones.
    bytes: usize,
    /// Number of writes in progress that affect cacheable rows.
    writes_in_progress: usize,
    /// Number of completed writes that affected cacheable rows. If it changes during a read, the
    /// value read may be stale and is not cached.
    writes_completed: u64,
}

impl CacheState {
    fn clear(&mut self) {
        self.rows.clear();
        self.bytes = 0;
    }
}

/// Covers one write to the engine. From its first invalidation until it is dropped, nothing is
/// added to the cache.
pub(crate) struct WriteGuard<'a> {
    cache: &'a RowCache,
    has_invalidated: bool,
}

impl RowCache {
    /// Returns the cached value, or calls `read` to fetch it from the engine.
    pub fn get(
        &self,
        key: &Key,
        read: impl FnOnce() -> Result<Option<Vec<u8>>, StoreError>,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        if !StateKey::flags(key.as_ref()).is_cached() {
            return read();
        }
        let writes_completed = {
            let state = self.0.lock();
            if let Some(value) = state.rows.get(key) {
                return Ok(value.clone());
            }
            state.writes_completed
        };
        let value = read()?;
        let mut state = self.0.lock();
        if state.writes_in_progress == 0 && state.writes_completed == writes_completed {
            if state.bytes > BYTES_MAX {
                state.clear();
            }
            state.bytes += ENTRY_BYTES + key.as_ref().len() + value.as_ref().map_or(0, Vec::len);
            state.rows.insert(key.clone(), value.clone());
        }
        Ok(value)
    }

    pub fn start_write(&self) -> WriteGuard<'_> {
        WriteGuard { cache: self, has_invalidated: false }
    }
}

impl WriteGuard<'_> {
    /// Evicts the rows that `write` changes. Call it before the write reaches the engine.
    pub fn invalidate(&mut self, key: &Key, write: &Write) {
        if matches!(write, Write::DeleteRange(_)) {
            self.invalidate_all();
        } else if StateKey::flags(key.as_ref()).is_cached() {
            self.evict(|state| drop(state.rows.remove(key)));
        }
    }

    pub fn invalidate_all(&mut self) {
        self.evict(CacheState::clear);
    }

    fn evict(&mut self, evict: impl FnOnce(&mut CacheState)) {
        let mut state = self.cache.0.lock();
        state.writes_in_progress +=
            usize::from(!std::mem::replace(&mut self.has_invalidated, true));
        evict(&mut state);
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        if self.has_invalidated {
            let mut state = self.cache.0.lock_ignoring_poison();
            state.writes_in_progress -= 1;
            state.writes_completed += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{GroupId, NamespaceId};

    use super::*;
    use crate::export::Staging;
    use crate::memory::MemoryDisk;

    const GROUP: GroupId = GroupId::SYSTEM;

    fn key(number: u32) -> Key {
        Key::namespace_counters(NamespaceId(number)).into()
    }

    /// Reads through the cache from an engine that contains `stored`.
    fn get(cache: &RowCache, key: &Key, stored: u8) -> u8 {
        cache.get(key, || Ok(Some(vec![stored]))).unwrap().unwrap()[0]
    }

    #[test]
    fn caches_only_rarely_written_rows_within_limit() {
        let cache = RowCache::default();
        assert_eq!([1, 2].map(|stored| get(&cache, &key(0), stored)), [1, 1]);
        assert_eq!([1, 2].map(|stored| get(&cache, &Key::applied(GROUP), stored)), [1, 2]);
        for number in 1..100_000 {
            cache.get(&key(number), || Ok(None)).unwrap();
        }
        assert!(cache.0.lock().rows.len() <= BYTES_MAX / ENTRY_BYTES);
    }

    #[test]
    fn read_overlapping_write_is_not_cached() {
        let cache = RowCache::default();
        let start_write = || {
            let mut guard = cache.start_write();
            guard.invalidate(&key(0), &Write::Delete);
            guard
        };
        let overlapping = |during_read: &mut dyn FnMut()| {
            let stale_read = || {
                during_read();
                Ok(Some(vec![1]))
            };
            cache.get(&key(0), stale_read).unwrap();
            assert!(cache.0.lock().rows.is_empty());
        };
        let mut guard = None;
        overlapping(&mut || drop(start_write()));
        overlapping(&mut || guard = Some(start_write()));
        overlapping(&mut || {});
        overlapping(&mut || guard = None);
        assert_eq!([2, 3].map(|stored| get(&cache, &key(0), stored)), [2, 2]);
    }

    #[test]
    fn writes_deletes_and_ingests_invalidate_cache() {
        let store = MemoryDisk::default().open();
        let read_after = |key: Key, write| {
            store.write_state([(key, write)]).unwrap();
            store.get_state(&self::key(0)).unwrap()
        };
        assert_eq!(store.get_state(&key(0)).unwrap(), None);
        assert_eq!(read_after(key(0), Write::Put(vec![1])), Some(vec![1]));
        assert_eq!(read_after(key(0), Write::Put(vec![2])), Some(vec![2]));
        let (from, until) = Key::group_range(GROUP);
        assert_eq!(read_after(from, Write::DeleteRange(until)), None);
        let mut staging = Staging::start(&store, GROUP, "unused".into()).unwrap();
        staging.add(&[(key(0).into_bytes(), vec![3])]).unwrap();
        staging.finish().unwrap().ingest().unwrap();
        assert_eq!(store.get_state(&key(0)).unwrap(), Some(vec![3]));
    }
}
