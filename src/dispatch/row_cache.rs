//! Caches the rows of due tasks that wait for capacity at their origin, so that the dispatcher
//! need not read them again when they get a permit.
//!
//! Before the dispatcher reads a batch of tasks, it marks them as *watched*. A row is cached only
//! if its task is still watched after the read. Three events may change a task, and each removes
//! both the mark and the cached row: a hold for a pending request, an effect from `apply`, or a
//! slot migration. [`is_cacheable`] excludes tasks that can change in other ways.

use boomerang_core::ItemId;
use boomerang_schema::rows::TaskRow;

use crate::ids::{IdMap, IdSet};

/// Approximate overhead of one hash map entry.
const ENTRY_BYTES: usize = 96;

/// Whether a task's row may be cached. Call this only for a task that has no stored cursor.
///
/// Schedules and recurring tasks are not cached, because two changes bypass the leader state and
/// would leave the cache stale:
///
/// - Replacing a schedule.
/// - A clock rewind, which marks a task as possibly in flight. That mark matters only for recurring
///   tasks.
pub(crate) fn is_cacheable(task: &TaskRow) -> bool {
    task.schedule.is_none() && task.recurrence.is_none() && task.timetable().is_none()
}

/// Encoded task rows of one shard in one term.
#[derive(Default)]
pub(crate) struct RowCache {
    /// Tasks in the dispatcher's latest batch that have not changed since.
    watched: IdSet,
    rows: IdMap<Vec<u8>>,
    bytes: usize,
}

impl RowCache {
    /// Replaces the set of watched tasks.
    pub fn watch(&mut self, ids: impl Iterator<Item = ItemId>) {
        self.watched.clear();
        self.watched.extend(ids);
    }

    pub fn insert(&mut self, id: ItemId, row: Vec<u8>, bytes_max: usize) {
        let bytes = self.bytes + row.len() + ENTRY_BYTES;
        if bytes <= bytes_max && self.watched.remove(&id) {
            self.bytes = bytes - self.rows.insert(id, row).map_or(0, |old| old.len() + ENTRY_BYTES);
        }
    }

    pub fn take(&mut self, id: ItemId) -> Option<Vec<u8>> {
        let row = self.rows.remove(&id)?;
        self.bytes -= row.len() + ENTRY_BYTES;
        if self.rows.is_empty() {
            self.rows.shrink_to_fit();
        }
        Some(row)
    }

    pub fn invalidate(&mut self, id: ItemId) {
        self.watched.remove(&id);
        self.take(id);
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::Slot;

    use super::*;

    #[test]
    fn row_is_cached_only_if_unchanged_and_within_capacity() {
        let ids = [0, 1, 2, 3].map(|n| ItemId::new(0, Slot(0), n));
        let mut cache = RowCache::default();
        cache.watch(ids.into_iter());
        cache.invalidate(ids[0]);
        for id in ids {
            cache.insert(id, vec![7], 2 * (1 + ENTRY_BYTES));
        }
        cache.invalidate(ids[1]);
        let cases = "changed during the read, changed later, cached, over capacity";
        assert_eq!(
            ids.map(|id| cache.take(id)),
            [None, None, Some(vec![7]), None],
            "only the third row should be cached; the cases are: {cases}"
        );
        assert_eq!(cache.bytes, 0, "all capacity should be released");
    }
}
