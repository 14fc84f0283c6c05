//! Indexes tasks by name, key and label.
//!
//! The label index is ordered by due time, so a task's entries move whenever it is rescheduled.
//!
//! Rows changed: name index, label index.

use boomerang_core::{GroupId, InstantMs, ItemId, Tags};
use boomerang_schema::keys::{Key, RowKey, TagKind};
use boomerang_schema::rows::{CursorRow, DueIndexRow, TaskRow};
use boomerang_schema::table;

use crate::{DUE_INDEX_ROW_BYTES, Shard};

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
    id: ItemId,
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
        id: ItemId,
        task: &TaskRow,
        due_ms: InstantMs,
        row: &DueIndexRow,
    ) {
        for label in labels(task) {
            let key = Key::by_label(self.group, task.owner, &label, due_ms, id);
            self.rows.put_sized(key, row, DUE_INDEX_ROW_BYTES);
        }
    }

    pub(crate) fn unschedule_labels(&mut self, id: ItemId, task: &TaskRow, cursor: &CursorRow) {
        for label in labels(task) {
            self.rows.delete(Key::by_label(self.group, task.owner, &label, cursor.due_ms, id));
        }
    }
}
