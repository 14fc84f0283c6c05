//! Indexes tasks by name, key and label, and counts the tasks that have each label.
//!
//! The label index is ordered by due time, so a task's entries move whenever it is rescheduled.
//!
//! Rows changed: name index, label index, label counter.

use std::collections::BTreeMap;

use boomerang_core::{GroupId, InstantMs, Owner, Tags, TaskId};
use boomerang_schema::keys::{Key, RowKey, TagKind};
use boomerang_schema::rows::{CursorRow, DueIndexRow, LabelUseRow, TaskRow};
use boomerang_schema::{StoreError, table};

use crate::{DUE_INDEX_ROW_BYTES, Shard};

/// The counts that a batch adds to and subtracts from each label's counter row, by row key. Written
/// once, at the end of the batch.
pub(crate) type LabelChanges = BTreeMap<RowKey<table::LabelUse>, (LabelUseRow, LabelUseRow)>;

/// The tags to index. Internal tasks are not indexed.
fn tags(task: &TaskRow) -> Option<&Tags> {
    task.tags.as_ref().filter(|_| !task.kind.is_internal())
}

/// The task's labels in their indexed form, `key=value`.
fn labels(task: &TaskRow) -> Vec<String> {
    let labels = tags(task).into_iter().flat_map(Tags::labels);
    labels.map(|(key, value)| [key.as_str(), value.as_str()].join("=")).collect()
}

/// A task's row keys in the indexes of task names, schedule names and task keys.
pub(crate) fn tag_keys(
    group: GroupId,
    id: TaskId,
    task: &TaskRow,
) -> impl Iterator<Item = RowKey<table::ByTag>> {
    let name = |kind| {
        tags(task).and_then(Tags::name).map(|name| Key::by_tag(group, task.owner, kind, name, id))
    };
    let key = tags(task).and_then(|tags| tags.key.as_deref());
    name(TagKind::Name)
        .into_iter()
        .chain(task.schedule.and_then(|_| name(TagKind::Schedule)))
        .chain(key.map(|key| Key::by_tag(group, task.owner, TagKind::Key, key, id)))
}

impl Shard<'_, '_> {
    pub(crate) fn schedule_labels(
        &mut self,
        id: TaskId,
        task: &TaskRow,
        due_ms: InstantMs,
        row: &DueIndexRow,
    ) {
        for label in labels(task) {
            let key = Key::by_label(self.group, task.owner, &label, due_ms, id);
            self.rows.put_sized(key, row, DUE_INDEX_ROW_BYTES);
            self.count_label(task.owner, &label, due_ms, row.attempt, 1);
        }
    }

    pub(crate) fn unschedule_labels(&mut self, id: TaskId, task: &TaskRow, cursor: &CursorRow) {
        for label in labels(task) {
            self.rows.delete(Key::by_label(self.group, task.owner, &label, cursor.due_ms, id));
            self.count_label(task.owner, &label, cursor.due_ms, cursor.attempt, -1);
        }
    }

    /// Adds a task to a label's counter (`change` is 1) or subtracts it (-1).
    pub(crate) fn count_label(
        &mut self,
        owner: Owner,
        label: &str,
        due_ms: InstantMs,
        attempt: u32,
        change: i64,
    ) {
        let (added, removed) =
            self.labels.entry(Key::label_use(self.group, owner, label)).or_default();
        let counts = if change > 0 { added } else { removed };
        *counts = counts.plus(LabelUseRow::for_task(due_ms, attempt));
    }

    pub(crate) fn store_labels(&mut self) -> Result<(), StoreError> {
        let mut changes = std::mem::take(&mut self.labels);
        // Skip counters whose additions and subtractions cancel out. This is common: advancing a
        // recurring task subtracts it from its labels' counters and then adds it again.
        changes.retain(|_, (added, removed)| added != removed);
        self.rows.prefetch(changes.keys().map(|key| Key::clone(key)).collect())?;
        for (key, (added, removed)) in changes {
            let before = self.rows.get(&key)?;
            let after = before
                .unwrap_or_default()
                .plus(added)
                .minus(removed)
                .expect("label count does not underflow");
            if after == LabelUseRow::default() {
                self.rows.delete(key);
            } else {
                self.rows.put(key, &after);
            }
        }
        Ok(())
    }
}
