//! Tracks quota usage in a shard: tasks, unfinished jobs, dead letters and their payload bytes.
//! Usage is counted per client and per namespace.

use std::collections::BTreeMap;

use boomerang_core::Owner;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::JobRow;
use boomerang_schema::rows::{DeadLetterRow, TaskRow, UsageRow};

use crate::Shard;

/// The usage rows that a batch has changed. Written once, at the end of the batch.
pub(crate) type Usage = BTreeMap<Owner, UsageRow>;

impl Shard<'_, '_> {
    pub(crate) fn count_task(&mut self, task: &TaskRow) -> Result<(), StoreError> {
        self.change_tasks(task, |usage, bytes| {
            usage.tasks += 1;
            usage.task_bytes += bytes;
        })
    }

    pub(crate) fn uncount_task(&mut self, task: &TaskRow) -> Result<(), StoreError> {
        self.change_tasks(task, |usage, bytes| {
            usage.tasks = usage.tasks.checked_sub(1).expect("task count does not underflow");
            usage.task_bytes =
                usage.task_bytes.checked_sub(bytes).expect("task bytes do not underflow");
        })
    }

    fn change_tasks(
        &mut self,
        task: &TaskRow,
        change: impl Fn(&mut UsageRow, u64),
    ) -> Result<(), StoreError> {
        let bytes = task.counted_bytes() as u64;
        for owner in task.owner.usage_owners() {
            change(self.usage(owner)?, bytes);
        }
        Ok(())
    }

    /// Adds a job to the usage (`change` is 1) or subtracts it (-1). A job counts as a task until
    /// it finishes. Its `input_bytes` and `attempt_bytes` count as task bytes until it is removed.
    ///
    /// Each subtraction must match the earlier addition. The job's state and sizes may therefore
    /// change only after `unindex_job` has subtracted the job, and before `store_job` adds it
    /// again.
    pub(crate) fn count_job(&mut self, job: &JobRow, change: i64) -> Result<(), StoreError> {
        let tasks = if job.state.has_ended() { 0 } else { change };
        let bytes = change * (job.input_bytes + job.attempt_bytes).cast_signed();
        for owner in job.owner.usage_owners() {
            let usage = self.usage(owner)?;
            usage.tasks =
                usage.tasks.checked_add_signed(tasks).expect("job count does not underflow");
            usage.task_bytes =
                usage.task_bytes.checked_add_signed(bytes).expect("job bytes do not underflow");
        }
        Ok(())
    }

    /// Changes the stored size of a workflow run from `before` to `after` bytes.
    pub(crate) fn count_run(
        &mut self,
        owner: Owner,
        before: u64,
        after: u64,
    ) -> Result<(), StoreError> {
        for usage_owner in owner.usage_owners() {
            let usage = self.usage(usage_owner)?;
            usage.task_bytes =
                (usage.task_bytes + after).checked_sub(before).expect("run bytes do not underflow");
        }
        Ok(())
    }

    pub(crate) fn count_dead_letter(
        &mut self,
        dead_letter: &DeadLetterRow,
    ) -> Result<(), StoreError> {
        for owner in dead_letter.owner.usage_owners() {
            let usage = self.usage(owner)?;
            usage.dead_letters += 1;
            usage.dead_letter_bytes += dead_letter.counted_bytes;
            if dead_letter.has_pending_copy() {
                usage.pending_copies += 1;
                usage.pending_copy_bytes += dead_letter.counted_bytes;
            }
        }
        Ok(())
    }

    pub(crate) fn uncount_dead_letter(
        &mut self,
        dead_letter: &DeadLetterRow,
    ) -> Result<(), StoreError> {
        for owner in dead_letter.owner.usage_owners() {
            let usage = self.usage(owner)?;
            *usage = usage.without_dead_letter(dead_letter.counted_bytes);
            if dead_letter.has_pending_copy() {
                usage.pending_copies -= 1;
                usage.pending_copy_bytes -= dead_letter.counted_bytes;
            }
        }
        Ok(())
    }

    pub(crate) fn usage(&mut self, owner: Owner) -> Result<&mut UsageRow, StoreError> {
        use std::collections::btree_map::Entry;
        Ok(match self.usage.entry(owner) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) => {
                let stored = self.rows.get(&Key::usage(self.group, owner))?;
                vacant.insert(stored.unwrap_or_default())
            }
        })
    }

    pub(crate) fn store_usage(&mut self) {
        for (owner, usage) in std::mem::take(&mut self.usage) {
            let key = Key::usage(self.group, owner);
            match usage {
                UsageRow { dead_letters: 0, tasks: 0, task_bytes: 0, .. } => self.rows.delete(key),
                _ => self.rows.put(key, &usage),
            }
        }
    }
}
