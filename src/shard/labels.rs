//! Names and labels of tasks, and how many tasks have a label. Touches: by tag, by label, label use.
//!
//! The label index is ordered by due time, so a task's entries move whenever it is rescheduled.

use std::collections::BTreeMap;

use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, TagKind};
use boomerang_schema::rows::{CursorRow, LabelUseRow, TaskRow, TimelineRow};
use boomerang_task::{GroupId, InstantMs, Owner, Tags, TaskId};

use crate::{Shard, TIMELINE_ROW_BYTES};

/// By the key of its uses: how many tasks with a label have come to where they stand in this batch, and how many have gone
/// from there. Stored once, at its end.
pub(crate) type LabelChanges = BTreeMap<Key, (LabelUseRow, LabelUseRow)>;

/// By which a task is found. An internal one is not.
fn tags(task: &TaskRow) -> Option<&Tags> {
    task.tags.as_ref().filter(|_| !task.role.is_internal())
}

/// As they are looked for: like `key=value`.
fn labels(task: &TaskRow) -> Vec<String> {
    let labels = tags(task).into_iter().flat_map(Tags::labels);
    labels.map(|(key, value)| format!("{key}={value}")).collect()
}

/// A task's keys in the name indexes.
pub(crate) fn tag_keys(group: GroupId, id: TaskId, task: &TaskRow) -> impl Iterator<Item = Key> {
    let name = |kind| tags(task).and_then(Tags::name).map(|name| Key::by_tag(group, task.owner, kind, name, id));
    name(TagKind::Name).into_iter().chain(task.schedule.and_then(|_| name(TagKind::Schedule)))
}

impl Shard<'_, '_> {
    pub(crate) fn schedule_labels(&mut self, id: TaskId, task: &TaskRow, due_ms: InstantMs, row: &TimelineRow) {
        for label in labels(task) {
            let key = Key::by_label(self.group, task.owner, &label, due_ms, id);
            self.rows.put_once(key, row, TIMELINE_ROW_BYTES);
            self.count_label(task.owner, &label, due_ms, row.attempt);
        }
    }

    pub(crate) fn unschedule_labels(&mut self, id: TaskId, task: &TaskRow, at: &CursorRow) {
        for label in labels(task) {
            self.rows.delete_once(Key::by_label(self.group, task.owner, &label, at.due_ms, id));
            self.uncount_label(task.owner, &label, at.due_ms, at.attempt);
        }
    }

    pub(crate) fn count_label(&mut self, owner: Owner, label: &str, due_ms: InstantMs, attempt: u32) {
        let (come, _) = self.labels.entry(Key::label_use(self.group, owner, label)).or_default();
        *come = come.plus(LabelUseRow::one(due_ms, attempt));
    }

    pub(crate) fn uncount_label(&mut self, owner: Owner, label: &str, due_ms: InstantMs, attempt: u32) {
        let (_, gone) = self.labels.entry(Key::label_use(self.group, owner, label)).or_default();
        *gone = gone.plus(LabelUseRow::one(due_ms, attempt));
    }

    pub(crate) fn store_labels(&mut self) -> Result<(), StoreError> {
        let mut changes = std::mem::take(&mut self.labels);
        // Those of a recurring task that goes on stand where they stood.
        changes.retain(|_, (come, gone)| come != gone);
        self.rows.read_ahead(changes.keys().cloned().collect())?;
        for (key, (come, gone)) in changes {
            let before: Option<LabelUseRow> = self.rows.get(&key)?;
            let after = before.unwrap_or_default().plus(come).minus(gone).expect("a label that a task has was counted");
            if after == LabelUseRow::default() {
                self.rows.delete(key);
            } else {
                self.rows.put(key, &after);
            }
        }
        Ok(())
    }
}
