//! The row of each concurrency key: its backlog, what it has used of its limits, and its overrides.
//!
//! All jobs with a key are in one partition, so its limits need no coordination. The row exists
//! while the key has unfinished jobs or overrides, and afterwards for as long as it could still
//! hold back a new job.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use boomerang_core::{InstantMs, Partition};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::Hash;
use boomerang_schema::rows::jobs::{ConcurrencyKeyRow, KeyKind};

use super::{JobRejection, JobReply, PutKey};
use crate::Shard;
use crate::usage::add;

/// The keys that a batch uses. Written once, at the end of the batch.
pub(crate) type CachedKeys = BTreeMap<(Partition, Hash), CachedKey>;

pub(crate) struct CachedKey {
    row: ConcurrencyKeyRow,
    /// `rank` and `expiry_ms` locate the index entries of the row as it was before this batch.
    rank: Option<u32>,
    expiry_ms: Option<InstantMs>,
}

impl Shard<'_, '_> {
    /// Returns a key's row for modification. `name` is used if the key has no row yet.
    pub(super) fn concurrency_key(
        &mut self,
        partition: Partition,
        hash: Hash,
        name: &str,
    ) -> Result<&mut ConcurrencyKeyRow, StoreError> {
        let cached = match self.concurrency_keys.entry((partition, hash)) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) => {
                let stored = self.rows.get(&Key::concurrency_key(self.group, partition, hash))?;
                vacant.insert(CachedKey {
                    rank: stored.as_ref().and_then(ConcurrencyKeyRow::rank),
                    expiry_ms: stored.as_ref().and_then(ConcurrencyKeyRow::expiry_ms),
                    row: stored.unwrap_or_default(),
                })
            }
        };
        if cached.row.key.is_empty() {
            name.clone_into(&mut cached.row.key);
        }
        Ok(&mut cached.row)
    }

    /// Writes the batch's keys and their index entries, and deletes those that have expired.
    pub(crate) fn store_concurrency_keys(&mut self) {
        let group = self.group;
        for ((partition, hash), cached) in std::mem::take(&mut self.concurrency_keys) {
            let row = &cached.row;
            let key = Key::concurrency_key(group, partition, hash);
            let is_expired = row.expiry_ms().is_some_and(|at_ms| at_ms <= self.meta.now_ms);
            match is_expired {
                true => self.rows.delete(key),
                false => self.rows.put(key, row),
            }
            let backlog = |rank| Key::key_backlog(group, partition, rank, hash);
            self.rows.move_entry(cached.rank.map(backlog), row.rank().map(backlog));
            let expiry = |at_ms| Key::key_expiry(group, at_ms, partition, hash);
            let expiry_ms = row.expiry_ms().filter(|_| !is_expired);
            self.rows.move_entry(cached.expiry_ms.map(expiry), expiry_ms.map(expiry));
        }
    }

    pub(super) fn put_key(&mut self, put: PutKey) -> Result<JobReply, StoreError> {
        let PutKey { namespace, queue, version, partition: number, key, overrides } = put;
        let partition = Partition::new(namespace, &queue, number);
        if overrides.is_some() && !self.open_partition(partition, &queue, number, version)? {
            return Ok(JobReply::Rejected(JobRejection::Closed));
        }
        let hash = KeyKind::Concurrency.hash_key(&key).unwrap_or_default();
        let row = self.concurrency_key(partition, hash, &key)?;
        let old = row.clone();
        row.overrides = overrides;
        if overrides.is_none() {
            row.blocked_until_ms = 0;
        }
        let new = row.clone();
        for (row, change) in [(&old, -1), (&new, 1)] {
            self.count_key_overrides(row, change)?;
            if row.overrides.is_some() {
                add(&mut self.partition_mut(partition)?.overridden_keys, change);
            }
        }
        self.emit_unblocked(partition, Some(hash));
        Ok(JobReply::Key(new))
    }

    /// Adds a key's overrides to the usage (`change` is 1) or subtracts them (-1).
    pub(crate) fn count_key_overrides(
        &mut self,
        row: &ConcurrencyKeyRow,
        change: i64,
    ) -> Result<(), StoreError> {
        let bytes = change * ConcurrencyKeyRow::COUNTED_BYTES as i64;
        row.overrides.map_or(Ok(()), |overrides| self.add_task_usage(overrides.owner, 0, bytes))
    }
}
