//! Application keys: the `key` of a job, which belongs to one client in one queue. All jobs with a
//! key are stored in the same partition, so every change to the key is atomic.
//!
//! Invariants:
//!
//! 1. The key's row lists exactly the client's unfinished jobs with the key, at most two.
//! 2. If there are two, the first has started and the second is a *follower*. A follower is in no
//!    lane, so it cannot be claimed until the first job has finished or was removed.

use boomerang_core::{GroupId, ItemId, Owner, Partition};
use boomerang_schema::keys::jobs::Hash;
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::jobs::{ApplicationKeyRow, JobRow, JobSpec, KeyHolderRow, KeyKind};
use boomerang_schema::{StoreError, table};

use crate::Shard;

/// Maximum length of [`JobRow::other_idempotency_keys`]. It bounds the size of a job that is
/// replaced without end, and the work of removing it.
pub(super) const OTHER_IDEMPOTENCY_KEYS_MAX: usize = 100;

/// The row that names the holder of the idempotency key `hash`, in the scope of the job `spec`.
pub(super) fn holder_key(
    group: GroupId,
    partition: Partition,
    spec: &JobSpec,
    hash: Hash,
) -> RowKey<table::JobIdempotency> {
    Key::job_idempotency(group, partition, hash, spec.idempotency_scope())
}

impl Shard<'_, '_> {
    /// Returns `None` if `key` is empty, and an empty row if no job has the key.
    fn job_key_row(
        &self,
        partition: Partition,
        owner: Owner,
        key: &str,
    ) -> Result<Option<(RowKey<table::JobKey>, ApplicationKeyRow)>, StoreError> {
        let Some(hash) = KeyKind::Application.hash_key(key) else { return Ok(None) };
        let row_key = Key::job_key(self.group, partition, hash, owner.client);
        let row = self.rows.get(&row_key)?;
        Ok(Some((row_key, row.unwrap_or_default())))
    }

    /// The owner's newest unfinished job with the key.
    pub(super) fn job_key_holder(
        &self,
        partition: Partition,
        owner: Owner,
        key: &str,
    ) -> Result<Option<ItemId>, StoreError> {
        Ok(self.job_key_row(partition, owner, key)?.and_then(|(_, row)| row.holder()))
    }

    /// Makes a new or retried job the holder of its key, if it has one.
    pub(super) fn acquire_job_key(&mut self, id: ItemId, job: &JobRow) -> Result<(), StoreError> {
        if let Some((row_key, mut row)) =
            self.job_key_row(job.partition, job.owner, &job.spec.key)?
        {
            row.unfinished.push(id);
            self.rows.put(row_key, &row);
        }
        Ok(())
    }

    /// Releases the key of a job that has finished or is being removed, and lets the job's follower
    /// start. The key still refers to the job afterwards if `is_retained`.
    pub(super) fn release_job_key(
        &mut self,
        id: ItemId,
        job: &JobRow,
        is_retained: bool,
    ) -> Result<(), StoreError> {
        let Some((row_key, mut row)) = self.job_key_row(job.partition, job.owner, &job.spec.key)?
        else {
            return Ok(());
        };
        if let [first, follower_id] = row.unfinished[..]
            && first == id
        {
            let mut follower = self.rows.require(&Key::job(self.group, follower_id))?;
            self.unindex_job(follower_id, &follower)?;
            follower.is_follower = false;
            self.store_job(follower_id, &mut follower)?;
        }
        row.unfinished.retain(|unfinished| *unfinished != id);
        row.last_finished =
            if is_retained { Some(id) } else { row.last_finished.filter(|last| *last != id) };
        match row.latest() {
            Some(_) => self.rows.put(row_key, &row),
            None => self.rows.delete(row_key),
        }
        Ok(())
    }

    /// Removes `old` so that `job` can be stored under its ID. `job` inherits its idempotency keys,
    /// so that repeating an earlier request does not undo the replacement, and its signals.
    pub(super) fn replace_job(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        old: JobRow,
    ) -> Result<(), StoreError> {
        self.unindex_job(id, &old)?;
        self.index_job_tags(id, &old, -1);
        self.rows.delete(Key::job_input(self.group, id));
        job.is_follower = old.is_follower;
        job.failure_handler_job = old.failure_handler_job;
        job.steps = old.steps;
        job.other_idempotency_keys = old.other_idempotency_keys;
        if let Some(key) = KeyKind::Idempotency.hash_key(&old.spec.idempotency_key) {
            self.add_job_idempotency_key(id, job, key);
        }
        Ok(())
    }

    /// Makes another idempotency key refer to the job, and forgets the oldest if there are too
    /// many. The caller writes the job's row.
    pub(super) fn add_job_idempotency_key(&mut self, id: ItemId, job: &mut JobRow, key: Hash) {
        if job.other_idempotency_keys.len() >= OTHER_IDEMPOTENCY_KEYS_MAX {
            let oldest = job.other_idempotency_keys.remove(0);
            self.rows.delete(holder_key(self.group, job.partition, &job.spec, oldest));
        }
        job.other_idempotency_keys.push(key);
        self.rows.put(holder_key(self.group, job.partition, &job.spec, key), &KeyHolderRow(id));
    }
}
