//! The rows of tasks that wait for their destination, so that they are not read again when it is their turn.
//!
//! A row is kept only if its task was watched from before it was read. Whatever may change a task ends both the watch and the keeping:
//! that it is held back, that `apply` tells of it, or that slots move. Tasks that can change in other ways are not [`is_keepable`].

use boomerang_schema::rows::TaskRow;
use boomerang_task::TaskId;

use crate::ids::{IdMap, IdSet};

/// Bytes for the rows of all led shards, in equal parts: some 60,000 tasks with payloads of 100 bytes. Further ones are read again.
pub(crate) const KEPT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// About the bytes that a row's place in the table takes.
const ENTRY_BYTES: usize = 96;

/// Whether the row of a task without a cursor may be kept. A schedule is replaced without the ledger hearing of it, and so is a
/// cursor marked when time is set back, which matters only to what recurs.
pub(crate) fn is_keepable(task: &TaskRow) -> bool {
    task.schedule.is_none() && task.recurrence.is_none() && task.timed().is_none()
}

/// The rows of one shard in one term, as they are stored.
#[derive(Default)]
pub(crate) struct RowCache {
    /// The unchanged tasks of the dispatcher's latest batch.
    watched: IdSet,
    rows: IdMap<Vec<u8>>,
    bytes: usize,
}

impl RowCache {
    /// Watches these tasks, and no others.
    pub fn watch(&mut self, ids: impl Iterator<Item = TaskId>) {
        self.watched.clear();
        self.watched.extend(ids);
    }

    pub fn keep(&mut self, id: TaskId, row: Vec<u8>, bytes_max: usize) {
        let bytes = self.bytes + row.len() + ENTRY_BYTES;
        if bytes <= bytes_max && self.watched.remove(&id) {
            self.bytes = bytes - self.rows.insert(id, row).map_or(0, |old| old.len() + ENTRY_BYTES);
        }
    }

    pub fn take(&mut self, id: TaskId) -> Option<Vec<u8>> {
        let row = self.rows.remove(&id)?;
        self.bytes -= row.len() + ENTRY_BYTES;
        if self.rows.is_empty() {
            self.rows.shrink_to_fit();
        }
        Some(row)
    }

    pub fn forget(&mut self, id: TaskId) {
        self.watched.remove(&id);
        self.take(id);
    }
}

#[cfg(test)]
mod tests {
    use boomerang_task::Slot;

    use super::*;

    #[test]
    fn a_row_is_kept_only_if_it_is_unchanged_and_fits() {
        let ids = [0, 1, 2, 3].map(|n| TaskId::new(0, Slot(0), n));
        let mut kept = RowCache::default();
        kept.watch(ids.into_iter());
        kept.forget(ids[0]);
        for id in ids {
            kept.keep(id, vec![7], 2 * (1 + ENTRY_BYTES));
        }
        kept.forget(ids[1]);
        let rule = "changed while it was read, changed later, kept, without room";
        assert_eq!(ids.map(|id| kept.take(id)), [None, None, Some(vec![7]), None], "{rule}");
        assert_eq!(kept.bytes, 0, "all room is given back");
    }
}
