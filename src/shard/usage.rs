//! Tracks quota usage in a shard: the numbers of tasks, unfinished jobs and dead letters, and the
//! size of everything that is retained. Usage is counted per client and per namespace.

use std::collections::BTreeMap;

use boomerang_core::Owner;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::JobRow;
use boomerang_schema::rows::{
    COUNTED_ROW_BYTES, DeadLetterRow, ScheduleHistoryRow, TaskRow, UsageRow,
};

use crate::Shard;

/// The usage rows that a batch has changed. Written once, at the end of the batch.
pub(crate) type Usage = BTreeMap<Owner, UsageRow>;

/// Changes a counter, from which only what was added earlier is ever subtracted.
#[track_caller]
pub(crate) fn add(counter: &mut u64, change: i64) {
    *counter = counter.checked_add_signed(change).expect("a counter does not underflow");
}

impl Shard<'_, '_> {
    /// Adds a task to the usage, the shard's total and its policy's reference count (`change` is 1)
    /// or subtracts it (-1).
    pub(crate) fn count_task(&mut self, task: &TaskRow, change: i64) -> Result<(), StoreError> {
        add(&mut self.meta.pending, change);
        *self.policy_changes.entry(task.policy).or_default() += change;
        self.add_task_usage(task.owner, change, change * task.counted_bytes() as i64)
    }

    /// Adds a job to the usage (`change` is 1) or subtracts it (-1). A job counts as a task until
    /// it finishes. Its size counts until it is removed, or counts as that of its dead letter.
    ///
    /// Each subtraction must match the earlier addition. The job's state and size may therefore
    /// change only after it has been subtracted, as by `unindex_job`, and before it is added again.
    pub(crate) fn count_job(&mut self, job: &JobRow, change: i64) -> Result<(), StoreError> {
        let tasks = if job.state.has_ended() { 0 } else { change };
        let bytes = if job.dead_letter_id.is_some() { 0 } else { job.counted_bytes() };
        self.add_task_usage(job.owner, tasks, change * bytes.cast_signed())
    }

    /// Adds a schedule's history to the usage (`change` is 1) or subtracts it (-1).
    pub(crate) fn count_schedule_history(
        &mut self,
        history: &ScheduleHistoryRow,
        change: i64,
    ) -> Result<(), StoreError> {
        self.add_task_usage(history.owner, 0, change * history.counted_bytes().cast_signed())
    }

    /// Changes the stored size of a workflow run from `before` to `after` bytes.
    pub(crate) fn count_run(
        &mut self,
        owner: Owner,
        before: u64,
        after: u64,
    ) -> Result<(), StoreError> {
        self.add_task_usage(owner, 0, after.cast_signed() - before.cast_signed())
    }

    pub(crate) fn add_task_usage(
        &mut self,
        owner: Owner,
        tasks: i64,
        bytes: i64,
    ) -> Result<(), StoreError> {
        for owner in owner.usage_owners() {
            let usage = self.usage(owner)?;
            add(&mut usage.tasks, tasks);
            add(&mut usage.task_bytes, bytes);
        }
        Ok(())
    }

    /// Adds a dead letter to the usage and the shard's total (`change` is 1) or subtracts it (-1).
    pub(crate) fn count_dead_letter(
        &mut self,
        dead_letter: &DeadLetterRow,
        change: i64,
    ) -> Result<(), StoreError> {
        add(&mut self.meta.dead_letters, change);
        let bytes = change * dead_letter.counted_bytes.cast_signed();
        for owner in dead_letter.owner.usage_owners() {
            let usage = self.usage(owner)?;
            add(&mut usage.dead_letters, change);
            add(&mut usage.dead_letter_bytes, bytes);
            if dead_letter.has_pending_copy() {
                add(&mut usage.pending_copies, change);
                add(&mut usage.pending_copy_bytes, bytes);
            }
        }
        Ok(())
    }

    /// Adds an idempotency key to the usage (`change` is 1) or subtracts it (-1).
    pub(crate) fn count_idempotency_key(
        &mut self,
        owner: Owner,
        change: i64,
    ) -> Result<(), StoreError> {
        for owner in owner.usage_owners() {
            add(&mut self.usage(owner)?.idempotency_key_bytes, change * COUNTED_ROW_BYTES as i64);
        }
        Ok(())
    }

    pub(crate) fn usage(&mut self, owner: Owner) -> Result<&mut UsageRow, StoreError> {
        use std::collections::btree_map::Entry;
        Ok(match self.usage.entry(owner) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) if self.is_importing => vacant.insert(UsageRow::default()),
            Entry::Vacant(vacant) => {
                let stored = self.rows.get(&Key::usage(self.group, owner))?;
                vacant.insert(stored.unwrap_or_default())
            }
        })
    }

    pub(crate) fn store_usage(&mut self) -> Result<(), StoreError> {
        for (owner, usage) in std::mem::take(&mut self.usage) {
            let key = Key::usage(self.group, owner);
            // Every task and dead letter has a size, so a row without bytes counts nothing.
            match usage.bytes_without_history() + usage.history_bytes {
                0 => self.rows.delete(key),
                _ => self.rows.put_if_changed(key, &usage)?,
            }
        }
        Ok(())
    }
}
