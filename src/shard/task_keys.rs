//! Task keys: names that an application chooses for its tasks.
//!
//! The *holder* of a key is the client's newest unfinished task with that key. It is stored in the
//! slot that the key hashes to. Replacing the holder has one of three results:
//!
//! - If it has not started, it is changed *in place* and keeps its ID.
//! - If it has started, it becomes the *predecessor* and finishes its current occurrence. The new
//!   holder is its *follower*, which waits until then: it has its real due time in all
//!   indexes, but the dispatcher skips it. A waiting follower has not started, so a key never has
//!   more than two unfinished tasks.
//! - If only its child tasks have started, it ends at once and they finish. The new holder gets a
//!   new ID, so that one ID never delivers old content after new content was acknowledged.
//!
//! The task history records which task with a key finished last (see `history.rs`).
//!
//! Rows changed: task key, task, payload, due-time index, cursor, policy.

use boomerang_core::{IdempotencyHash, InstantMs, ItemId, Owner, Tags};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{CursorRow, TaskKeyRow, TaskKind, TaskRow};

use crate::{DispatchStatus, DueQueue, Effect, ExistingTask, Shard};

/// A holder that is about to be replaced.
pub(crate) struct Replacement {
    key: IdempotencyHash,
    pub holder: ExistingTask,
    pub has_started: bool,
    is_in_place: bool,
}

impl Shard<'_, '_> {
    fn task_key_row(&self, key: IdempotencyHash) -> Result<Option<TaskKeyRow>, StoreError> {
        self.rows.get(&Key::task_key(self.group, key))
    }

    pub(crate) fn find_key_holder(
        &self,
        owner: Owner,
        tags: Option<&Tags>,
    ) -> Result<Option<(IdempotencyHash, ExistingTask)>, StoreError> {
        let Some(key) = tags.and_then(|tags| tags.key_hash(owner)) else { return Ok(None) };
        let Some(TaskKeyRow { holder: id, .. }) = self.task_key_row(key)? else { return Ok(None) };
        Ok(Some((key, self.existing_task(id)?)))
    }

    /// Gives the key in `tags`, if any, to the task `id`, which the caller must then add. If
    /// another task holds the key, returns that task and changes nothing.
    pub(crate) fn acquire_key(
        &mut self,
        id: ItemId,
        owner: Owner,
        tags: Option<&Tags>,
    ) -> Result<Option<ItemId>, StoreError> {
        let Some(key) = tags.and_then(|tags| tags.key_hash(owner)) else { return Ok(None) };
        if let Some(row) = self.task_key_row(key)? {
            return Ok(Some(row.holder));
        }
        self.put_new_holder(key, TaskKeyRow { holder: id, predecessor: None });
        Ok(None)
    }

    fn put_new_holder(&mut self, key: IdempotencyHash, row: TaskKeyRow) {
        self.new_key_holders.insert(row.holder);
        self.rows.put(Key::task_key(self.group, key), &row);
    }

    /// Decides how to replace `holder`. `held` is the holder that the leader saw and stopped
    /// dispatching, with its dispatch status. An earlier request may have moved the key since then.
    pub(crate) fn plan_replacement(
        &self,
        key: IdempotencyHash,
        holder: ExistingTask,
        held: Option<(ItemId, DispatchStatus)>,
    ) -> Result<Replacement, StoreError> {
        let status = match held {
            _ if self.new_key_holders.contains(&holder.id) => DispatchStatus::NotDispatched,
            Some((id, status)) if id == holder.id => status,
            _ => DispatchStatus::Unknown,
        };
        let cursor = &holder.cursor;
        // The leader's status alone is too pessimistic: it also reports a task as in flight while
        // the dispatcher is only reading it.
        let maybe_in_flight = !cursor.waits_on_order
            && cursor.is_planned()
            && self.is_covered_by_watermark(cursor)
            && self.maybe_in_flight(status, cursor).is_some();
        let has_started = (maybe_in_flight || cursor.attempt > 1) && !Fault::ReplaceStarted.is_on();
        // With the ID of a task from the backup, the new task could be skipped as overdue.
        let pause = self.meta.restore.filter(|restore| restore.is_paused());
        let is_restored = pause.is_some_and(|restore| {
            crate::is_restored_task(restore, holder.id, &holder.task, cursor)
        });
        let is_in_place = !has_started && !is_restored && self.child_tasks(holder.id)?.is_empty();
        Ok(Replacement { key, holder, has_started, is_in_place })
    }

    /// Ends or removes the old holder. Returns the ID and version of the task that
    /// [`Self::finish_replacement`] must add. The ID is `new_id`, unless the replacement is in
    /// place.
    pub(crate) fn begin_replacement(
        &mut self,
        replacement: &Replacement,
        new_id: ItemId,
    ) -> Result<(ItemId, u64), StoreError> {
        let ExistingTask { id, task, cursor } = &replacement.holder;
        if replacement.is_in_place {
            self.delete_task(*id, task, cursor)?;
            self.remove_calendar_user(*id, task);
            return Ok((*id, task.version + 1));
        }
        if !replacement.has_started {
            self.remove_cancelled(*id, task, cursor, 0, false)?;
            self.record_canceller(*id, task.owner, Some(task.client.clone()));
        } else if task.is_recurring() {
            self.end_after_occurrence(*id, task, cursor)?;
        }
        Ok((new_id, 1))
    }

    /// Adds the new holder at its initial `cursor`.
    pub(crate) fn finish_replacement(
        &mut self,
        replacement: Replacement,
        id: ItemId,
        mut task: TaskRow,
        mut cursor: CursorRow,
    ) -> Result<(), StoreError> {
        let key = replacement.key;
        let old = replacement.holder.cursor;
        if replacement.is_in_place {
            continue_from_occurrence(&mut task, old.occurrence);
            cursor.occurrence = old.occurrence;
            cursor.waits_on_order = old.waits_on_order;
            self.exempt_from_overdue(id, &task, &mut cursor);
            self.put_task(id, &task, &cursor)?;
            self.emit_rescheduled(id, &task, cursor.due_ms);
        } else {
            let predecessor = self.task_key_row(key)?.map(|row| row.holder);
            self.put_new_holder(key, TaskKeyRow { holder: id, predecessor });
            cursor.waits_on_order = predecessor.is_some();
            self.add_at(id, &task, &cursor)?;
        }
        Ok(())
    }

    /// Releases the key of a task that has been removed, and unblocks its follower.
    pub(crate) fn release_key(&mut self, id: ItemId, task: &TaskRow) -> Result<(), StoreError> {
        let Some(key) = task.tags.as_ref().and_then(|tags| tags.key_hash(task.owner)) else {
            return Ok(());
        };
        let Some(TaskKeyRow { holder, predecessor }) = self.task_key_row(key)? else {
            return Ok(());
        };
        let remaining = match predecessor {
            Some(predecessor) if id == holder => predecessor,
            Some(predecessor) if id == predecessor => {
                self.unblock(holder)?;
                holder
            }
            None if id == holder => {
                self.rows.delete(Key::task_key(self.group, key));
                return Ok(());
            }
            _ => return Ok(()),
        };
        let row = TaskKeyRow { holder: remaining, predecessor: None };
        self.rows.put(Key::task_key(self.group, key), &row);
        Ok(())
    }

    /// Lets the dispatcher deliver a task, if it was waiting on order.
    pub(crate) fn unblock(&mut self, id: ItemId) -> Result<(), StoreError> {
        let ExistingTask { task, cursor, .. } = self.existing_task(id)?;
        if cursor.waits_on_order {
            self.reschedule(
                id,
                &task,
                &cursor,
                &CursorRow { waits_on_order: false, ..cursor.clone() },
            );
            self.emit_rescheduled(id, &task, cursor.due_ms);
        }
        Ok(())
    }

    fn emit_rescheduled(&mut self, id: ItemId, task: &TaskRow, due_ms: InstantMs) {
        self.effects.push(Effect::Rescheduled { id, due_ms, queue: DueQueue::of_task(task) });
    }
}

/// Makes `occurrence` the task's first one, because a receiver would discard a reused number as a
/// duplicate. A `count` limits the occurrence number, so it rises by the same amount.
fn continue_from_occurrence(task: &mut TaskRow, occurrence: u64) {
    task.first_occurrence = occurrence;
    let count = match (&mut task.kind, &mut task.recurrence) {
        (TaskKind::Timetable(stored), _) => &mut stored.own.timetable.count,
        (_, Some(recurrence)) => &mut recurrence.count,
        (_, None) => return,
    };
    *count = count.map(|count| count.saturating_add(occurrence));
}
