//! Application keys of runs. Rows used: application key, idempotency.
//!
//! All runs with one key are stored in the same slot, together with the key's row. The row names
//! the key's *holder*, which is its newest unfinished run. A holder that replaced a started run is
//! a *follower*, and does not start until that *predecessor* has ended. Only a holder that has not
//! started can have a predecessor, so a key never has more than one.

use boomerang_core::ItemId;
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::workflows::{AppKeyRow, OnConflict, Progress, RunSpec, ValueRow};
use boomerang_schema::{StoreError, table};
use boomerang_workflow::StepState;
use bytes::Bytes;

use super::driver::Driver;
use super::{RunRejection, RunReply};

impl Driver<'_, '_, '_> {
    /// The row of the run's key, or `None` if the run has no key.
    fn app_key_row(&self) -> Result<Option<(RowKey<table::RunKey>, AppKeyRow)>, StoreError> {
        let Some(app_key) = &self.spec.key else { return Ok(None) };
        let key = Key::run_key(self.shard.group, self.id.slot(), app_key.hash);
        let row = self.shard.rows.get(&key)?.unwrap_or_default();
        Ok(Some((key, row)))
    }

    pub fn key_holder(&self) -> Result<Option<ItemId>, StoreError> {
        Ok(self.app_key_row()?.and_then(|(_, row)| row.holder))
    }

    /// Whether the retained run that has finished last with this run's key is a newer one.
    pub fn is_superseded(&self) -> Result<bool, StoreError> {
        let Some(last) = self.app_key_row()?.and_then(|(_, row)| row.last_finished) else {
            return Ok(false);
        };
        Ok(last.created_at() > self.id.created_at())
    }

    pub fn has_predecessor(&self) -> Result<bool, StoreError> {
        let predecessor = self.app_key_row()?.and_then(|(_, row)| row.predecessor);
        Ok(predecessor.is_some_and(|id| id != self.id))
    }

    /// Applies a new run's `on_conflict` if its key has a holder. Returns `None` if the new run
    /// must be stored. `input` is given with the first chunk of the definition, and without it the
    /// holder is not replaced in place.
    pub fn resolve_key_conflict(
        &mut self,
        input: Option<&Bytes>,
    ) -> Result<Option<RunReply>, StoreError> {
        let (Some(holder_id), Some(app_key)) = (self.key_holder()?, &self.spec.key) else {
            return Ok(None);
        };
        let replaced = match (app_key.on_conflict, input) {
            (OnConflict::Reject, _) => {
                return Ok(Some(RunReply::Rejected(RunRejection::KeyInUse(holder_id))));
            }
            (OnConflict::Keep, _) => {
                let holder = Driver::open_existing(self.shard, holder_id)?;
                // The new run would be lost together with a holder that is stopping.
                if holder.run.verdict.is_some_and(|verdict| verdict != StepState::Succeeded) {
                    return Ok(None);
                }
                false
            }
            (OnConflict::Replace, None) => return Ok(None),
            (OnConflict::Replace, Some(input)) => {
                let holder = Driver::open_existing(self.shard, holder_id)?;
                // A run keeps its definition, which may be too large to rewrite in one command.
                if !holder.run.may_reschedule() || holder.spec.serial != self.spec.serial {
                    return Ok(None);
                }
                holder.replace(self.spec.clone(), input.clone(), &self.run)?;
                true
            }
        };
        if let Some(hash) = self.spec.idempotency {
            self.shard.put_idempotency_alias(hash, &self.spec, holder_id)?;
        }
        let duplicate = !replaced;
        self.shard.started_reply(holder_id, duplicate, replaced).map(Some)
    }

    /// Replaces the content and due time of a run that has not started. The run keeps its pause and
    /// any signals that it has received.
    fn replace(mut self, spec: RunSpec, input: Bytes, new: &Progress) -> Result<(), StoreError> {
        let old_bytes = self.value(Key::run_input, 0)?.len() + self.spec.tags.bytes();
        self.run.stored_bytes -= old_bytes as u64;
        self.add_stored_bytes(input.len() + spec.tags.bytes());
        // Update the usage now, because the quota checks assume that a run does not shrink.
        self.shard.count_run(self.spec.owner, self.counted_bytes, self.run.stored_bytes)?;
        self.counted_bytes = self.run.stored_bytes;
        self.put(Key::run_input, 0, &ValueRow(input));
        self.update_listings(-1);
        self.spec = RunSpec { idempotency: self.spec.idempotency, ..spec };
        self.update_listings(1);
        let client = self.spec.client.clone();
        self.record(None, "replaced", "", Some(&client));
        self.reschedule(new.due_ms)?;
        self.run.delay_start_ms = new.delay_start_ms;
        self.drive()
    }

    /// Makes this run the holder of its key, and returns whether the key had a holder. That holder
    /// becomes the predecessor if it has started, and is cancelled otherwise.
    pub fn take_key(&mut self) -> Result<bool, StoreError> {
        let Some((key, mut row)) = self.app_key_row()? else { return Ok(false) };
        let Some(previous_id) = row.holder.replace(self.id) else {
            self.shard.rows.put(key, &row);
            return Ok(false);
        };
        let mut previous = Driver::open_existing(self.shard, previous_id)?;
        if previous.run.has_started() {
            row.predecessor = Some(previous_id);
            self.shard.rows.put(key, &row);
        } else {
            previous.shard.rows.put(key, &row);
            previous.stop(StepState::Cancelled, format!("replaced by run {}", self.id))?;
            previous.drive()?;
        }
        Ok(true)
    }

    /// Records in the key's row that this run has ended, and wakes the run's follower. The key
    /// still refers to the run afterwards if `is_retained`.
    pub fn release_key(&mut self, is_retained: bool) -> Result<(), StoreError> {
        let Some((key, mut row)) = self.app_key_row()? else { return Ok(()) };
        // A superseded run can end last if its compensation was retried.
        if is_retained && !(self.run.retries > 0 && self.is_superseded()?) {
            row.last_finished = Some(self.id);
        }
        if row.holder == Some(self.id) {
            row.holder = row.predecessor.take();
        } else if row.predecessor.take_if(|id| *id == self.id).is_some()
            && let Some(follower_id) = row.holder
        {
            let mut follower = Driver::open_existing(self.shard, follower_id)?;
            follower.set_wake(Some(follower.now_ms))?;
            follower.store()?;
        }
        self.store_key_row(key, row);
        Ok(())
    }

    fn store_key_row(&mut self, key: RowKey<table::RunKey>, row: AppKeyRow) {
        match row.holder.or(row.last_finished) {
            Some(_) => self.shard.rows.put(key, &row),
            None => self.shard.rows.delete(key),
        }
    }

    /// Removes an expired run from its key's row.
    pub fn forget_key(&mut self) -> Result<(), StoreError> {
        if let Some((key, mut row)) = self.app_key_row()?
            && row.last_finished.take_if(|id| *id == self.id).is_some()
        {
            self.store_key_row(key, row);
        }
        Ok(())
    }
}
