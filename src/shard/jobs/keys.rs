//! Application keys: the `key` of a job, which belongs to one client in one queue. All jobs with a
//! key are stored in the same partition, so every change to the key is atomic.
//!
//! Invariants:
//!
//! 1. The key's row lists exactly the client's unfinished jobs with the key, at most two.
//! 2. If there are two, the first has started and the second is a *follower*. A follower is in no
//!    lane, so it cannot be claimed until the first job has finished or was removed.
//! 3. The first is a follower too while an earlier job with the key has a *cleanup*: children that
//!    are stopping, or a failure handler. Either could undo what the new job does.

use boomerang_core::{GroupId, InstantMs, ItemId, Owner, Partition};
use boomerang_schema::keys::jobs::Hash;
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::job_steps::JobStepKind;
use boomerang_schema::rows::jobs::{ApplicationKeyRow, JobRow, JobSpec, KeyHolderRow, KeyKind};
use boomerang_schema::{StoreError, table};

use crate::Shard;
use crate::usage::add;

/// Maximum length of [`JobRow::other_idempotency_keys`]. It bounds the size of a job that is
/// replaced without end, and the work of removing it.
pub(super) const OTHER_IDEMPOTENCY_KEYS_MAX: usize = 100;

/// How long after its due time a follower may have to wait for a sleep. Debouncing must work with a
/// handler that pauses between its steps.
const FOLLOWER_SLEEP_MS_MAX: u64 = 60_000;

/// Whether the job's sleep would hold back a follower that is due at `due_ms` for too long. A wait
/// does not count, because its signal may come at any time.
pub(super) fn sleeps_past(job: &JobRow, due_ms: InstantMs) -> bool {
    let limit_ms = due_ms.saturating_add(FOLLOWER_SLEEP_MS_MAX);
    let mut pending = job.steps.iter().flat_map(|steps| steps.pending());
    !job.cancelling
        && pending
            .any(|(_, kind, step)| kind == JobStepKind::Sleep && step.until_ms > Some(limit_ms))
}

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

    /// The job with the same key that has finished last, if it is newer than this one.
    pub(super) fn job_key_successor(
        &self,
        id: ItemId,
        job: &JobRow,
    ) -> Result<Option<ItemId>, StoreError> {
        let row = self.job_key_row(job.partition, job.owner, &job.spec.key)?;
        Ok(row.and_then(|(_, row)| row.last_finished).filter(|last| *last > id))
    }

    /// Makes a new or retried job the holder of its key, if it has one. The job must be unindexed.
    pub(super) fn acquire_job_key(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
    ) -> Result<(), StoreError> {
        if let Some((row_key, mut row)) =
            self.job_key_row(job.partition, job.owner, &job.spec.key)?
        {
            job.is_follower = !row.unfinished.is_empty() || row.cleanups > 0;
            row.unfinished.push(id);
            self.rows.put(row_key, &row);
        }
        Ok(())
    }

    /// Releases the key of a job that has finished or is being removed. The key still refers to the
    /// job afterwards if `is_retained`.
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
        row.unfinished.retain(|unfinished| *unfinished != id);
        if is_retained || row.last_finished == Some(id) {
            row.last_finished = Some(id);
            row.is_last_finished_removed = !is_retained;
        }
        self.rows.put(row_key, &row);
        Ok(())
    }

    /// Adds a new job to the users of its key (`change` is 1), or subtracts a removed one (-1).
    pub(super) fn count_key_user(&mut self, job: &JobRow, change: i64) -> Result<(), StoreError> {
        let Some(hash) = job.spec.used_key() else { return Ok(()) };
        let row_key = Key::job_key(self.group, job.partition, hash, job.owner.client);
        let mut row = self.rows.get(&row_key)?.unwrap_or_default();
        add(&mut row.users, change);
        // A job that is replaced in place has no row for a moment, but still holds the key.
        let is_used = row.users > 0 || !row.unfinished.is_empty();
        self.set_row(row_key, &row, if is_used { 1 } else { -1 });
        Ok(())
    }

    /// Adds the job to the cleanups of a key (`change` is 1) or removes it (-1), if it is one.
    pub(super) fn count_cleanup(
        &mut self,
        id: ItemId,
        job: &JobRow,
        change: i64,
    ) -> Result<(), StoreError> {
        let Some(hash) = job.cleanup_key() else { return Ok(()) };
        let row_key = Key::job_key(self.group, job.partition, hash, job.owner.client);
        let mut row = self.rows.get(&row_key)?.unwrap_or_default();
        add(&mut row.cleanups, change);
        row.last_cleanup =
            if change > 0 { Some(id) } else { row.last_cleanup.filter(|_| row.cleanups > 0) };
        self.rows.put(row_key, &row);
        Ok(())
    }

    /// Lets the next job with the key start, if it has waited only for `job`. That job has stopped
    /// or is being removed, and must be unindexed.
    pub(super) fn release_follower(&mut self, job: &JobRow) -> Result<(), StoreError> {
        let Some(hash) = job.spec.used_key() else { return Ok(()) };
        let row_key = Key::job_key(self.group, job.partition, hash, job.owner.client);
        let row = self.rows.get(&row_key)?.filter(|row| row.cleanups == 0);
        let Some(id) = row.and_then(|row| row.unfinished.first().copied()) else { return Ok(()) };
        let mut first = self.rows.require(&Key::job(self.group, id))?;
        if first.is_follower {
            self.unindex_job(id, &first)?;
            first.is_follower = false;
            self.store_job(id, &mut first)?;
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
        self.index_job_tags(id, &old, -1)?;
        self.rows.delete(Key::job_input(self.group, id));
        job.is_follower = old.is_follower;
        job.stopping_handler = old.stopping_handler;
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
