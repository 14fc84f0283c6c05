//! What clients have in a shard: tasks and open jobs, dead letters, and the bytes of their payloads; each client by itself, and all clients of a
//! namespace together. Touches: usage.

use std::collections::BTreeMap;

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::JobRow;
use boomerang_schema::rows::{DeadLetterRow, Role, TaskRow, UsageRow};
use boomerang_task::Owner;

use crate::Shard;

/// Of those of whom something has come or gone in this batch; stored once, at its end.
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
            usage.tasks = usage.tasks.checked_sub(1).expect("a task that is there was counted");
            usage.task_bytes = usage.task_bytes.checked_sub(bytes).expect("its payload was counted");
        })
    }

    fn change_tasks(&mut self, task: &TaskRow, change: impl Fn(&mut UsageRow, u64)) -> Result<(), StoreError> {
        // The copy of a dead letter is nothing that the client has.
        if matches!(task.role, Role::Copy(_)) {
            return Ok(());
        }
        let bytes = task.counted_bytes() as u64;
        for of in task.owner.counted_for() {
            change(self.usage(of)?, bytes);
        }
        Ok(())
    }

    /// Adds (1) or subtracts (-1) a job. It counts as a task until it finishes. Its work and the
    /// output of its runs count as bytes until it is removed, so both sizes may change only between
    /// `unfile` and `file`.
    pub(crate) fn count_job(&mut self, job: &JobRow, change: i64) -> Result<(), StoreError> {
        let tasks = if job.state.has_ended() { 0 } else { change };
        let bytes = change * (job.work_bytes + job.run_bytes).cast_signed();
        for of in job.owner.counted_for() {
            let usage = self.usage(of)?;
            usage.tasks = usage.tasks.checked_add_signed(tasks).expect("a job that is there was counted");
            usage.task_bytes = usage.task_bytes.checked_add_signed(bytes).expect("the job's bytes were counted");
        }
        Ok(())
    }

    /// What a run keeps goes from `before` to `after` bytes.
    pub(crate) fn count_run(&mut self, owner: Owner, before: u64, after: u64) -> Result<(), StoreError> {
        for of in owner.counted_for() {
            let usage = self.usage(of)?;
            usage.task_bytes = (usage.task_bytes + after).checked_sub(before).expect("a run that is there was counted");
        }
        Ok(())
    }

    pub(crate) fn count_letter(&mut self, letter: &DeadLetterRow) -> Result<(), StoreError> {
        for of in letter.owner.counted_for() {
            let usage = self.usage(of)?;
            usage.dead_letters += 1;
            usage.dead_letter_bytes += letter.counted_bytes;
        }
        Ok(())
    }

    pub(crate) fn uncount_letter(&mut self, letter: &DeadLetterRow) -> Result<(), StoreError> {
        for of in letter.owner.counted_for() {
            let usage = self.usage(of)?;
            *usage = usage.without(letter.counted_bytes);
        }
        Ok(())
    }

    pub(crate) fn usage(&mut self, of: Owner) -> Result<&mut UsageRow, StoreError> {
        use std::collections::btree_map::Entry;
        Ok(match self.usage.entry(of) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let stored = self.rows.get(&Key::usage(self.group, of))?;
                unknown.insert(stored.unwrap_or_default())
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
