//! Caches small rows that almost every request reads: settings, such as those of queues, and the
//! counters that each log entry rewrites, such as quota usage.
//!
//! Settings are slow to look up. Each one soon ends up in the oldest SST file, or does not exist at
//! all, so a lookup checks the Bloom filter of every file. On a node that leases jobs or fires cron
//! schedules, those lookups would be a tenth of the work without this cache.
//!
//! The cache is write-through, and never returns stale data. A row is evicted before it is written,
//! and its new value is cached once the write has succeeded. A read or write that overlaps another
//! write of cacheable rows caches nothing.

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

/// `None` stands for the absence of a row.
type CachedRows = HashMap<Key, Option<Vec<u8>>>;

#[derive(Default)]
struct CacheState {
    rows: CachedRows,
    /// Total size of the entries.
    bytes: usize,
    /// Number of writes in progress that affect cacheable rows.
    writes_in_progress: usize,
    /// Number of completed writes that affected cacheable rows. If it changes during a read, the
    /// value read may be stale and is not cached.
    writes_completed: u64,
}

fn entry_bytes(key: &Key, value: Option<&[u8]>) -> usize {
    ENTRY_BYTES + key.as_ref().len() + value.map_or(0, <[u8]>::len)
}

impl CacheState {
    fn insert(&mut self, key: Key, value: Option<Vec<u8>>) {
        if self.bytes > BYTES_MAX {
            self.clear();
        }
        self.remove(&key);
        self.bytes += entry_bytes(&key, value.as_deref());
        self.rows.insert(key, value);
    }

    /// Returns whether the row was cached.
    fn remove(&mut self, key: &Key) -> bool {
        let Some(value) = self.rows.remove(key) else { return false };
        self.bytes -= entry_bytes(key, value.as_deref());
        true
    }

    fn clear(&mut self) {
        self.rows.clear();
        self.bytes = 0;
    }
}

/// Covers one write to the engine. From its first invalidation until it is dropped, nothing else
/// adds to the cache.
pub(crate) struct WriteGuard<'a> {
    cache: &'a RowCache,
    /// [`CacheState::writes_completed`] at the first invalidation, if there was one.
    writes_completed_at_start: Option<u64>,
    /// The new values of the evicted rows.
    updates: CachedRows,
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
            state.insert(key.clone(), value.clone());
        }
        Ok(value)
    }

    pub fn start_write(&self) -> WriteGuard<'_> {
        WriteGuard { cache: self, writes_completed_at_start: None, updates: HashMap::new() }
    }
}

impl WriteGuard<'_> {
    /// Evicts the rows that `write` changes. Call it before the write reaches the engine.
    pub fn invalidate(&mut self, key: &Key, write: &Write) {
        let value = match write {
            Write::DeleteRange(_) => return self.invalidate_all(),
            _ if !StateKey::flags(key.as_ref()).is_cached() => return,
            Write::Put(value) | Write::PutOnce(value) | Write::ReplaceOnce(value) => Some(value),
            Write::Delete | Write::DeleteOnce => None,
        };
        // One write to the engine can change a row several times.
        if self.evict(|state| state.remove(key)) || self.updates.contains_key(key) {
            self.updates.insert(key.clone(), value.cloned());
        }
    }

    pub fn invalidate_all(&mut self) {
        self.updates.clear();
        self.evict(CacheState::clear);
    }

    /// Caches the new values. Call it only if the engine has stored them.
    pub fn succeed(mut self) {
        let Some(writes_completed_at_start) = self.writes_completed_at_start else { return };
        let mut state = self.cache.0.lock();
        if state.writes_in_progress == 1 && state.writes_completed == writes_completed_at_start {
            self.updates.drain().for_each(|(key, value)| state.insert(key, value));
        }
    }

    fn evict<T>(&mut self, evict: impl FnOnce(&mut CacheState) -> T) -> T {
        let mut state = self.cache.0.lock();
        if self.writes_completed_at_start.is_none() {
            self.writes_completed_at_start = Some(state.writes_completed);
            state.writes_in_progress += 1;
        }
        evict(&mut state)
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        if self.writes_completed_at_start.is_some() {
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
    fn caches_only_flagged_rows_within_limit() {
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
    fn only_successful_undisturbed_write_is_cached() {
        let put = |value: u8| (key(0), Write::Put(vec![value]));
        let delete_range = (key(0), Write::DeleteRange(key(1)));
        // The engine returns 9, so any other value comes from the cache.
        for (name, writes, overlaps, succeeds, expected) in [
            ("one put", vec![put(2)], false, true, 2),
            ("two puts", vec![put(2), put(3)], false, true, 3),
            ("range deletion", vec![put(2), delete_range], false, true, 9),
            ("overlapping write", vec![put(2)], true, true, 9),
            ("failed write", vec![put(2)], false, false, 9),
        ] {
            let cache = RowCache::default();
            get(&cache, &key(0), 1);
            let mut guard = cache.start_write();
            writes.iter().for_each(|(key, write)| guard.invalidate(key, write));
            if overlaps {
                cache.start_write().invalidate_all();
            }
            match succeeds {
                true => guard.succeed(),
                false => drop(guard),
            }
            assert_eq!(get(&cache, &key(0), 9), expected, "{name}");
        }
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
