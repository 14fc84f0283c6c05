//! [Erases](crate::erase) jobs and concurrency keys.

use boomerang_core::{ItemId, Partition, Protocol};
use boomerang_schema::StoreError;
use boomerang_schema::keys::jobs::Hash;
use boomerang_schema::rows::erasure::Selection;
use boomerang_schema::rows::jobs::JobRow;

use super::JobEffect;
use crate::Shard;
use crate::usage::add;

impl Shard<'_, '_> {
    /// Removes a job in any state. Its children, and its steps if it has many, are erased separately.
    pub(crate) fn erase_job(
        &mut self,
        selection: Selection,
        id: ItemId,
        job: &JobRow,
    ) -> Result<(), StoreError> {
        let calls = Vec::from_iter(job.steps.iter().flat_map(|steps| steps.pending_calls()));
        for number in calls {
            if let Some(task) = self.job_step(id, number)?.task {
                self.discard_if_present(task)?;
            }
        }
        self.remove_job(id, job)?;
        // An idle key would otherwise stay for as long as it could hold back a new job.
        if let Some(hash) = job.spec.concurrency_hash() {
            let key = self.concurrency_key(job.partition, hash, &job.spec.concurrency_key)?;
            if key.expiry_ms().is_some() {
                key.blocked_until_ms = 0;
                key.counted_until_ms = 0;
            }
        }
        self.emit_job_effect(JobEffect::Ended(id));
        let owner = (job.owner, &job.client);
        self.notify_of_erasure(selection, owner, job.spec.waiter, id, Protocol::Queue)
    }

    /// Makes the key's row expire as soon as the key has no jobs.
    pub(crate) fn erase_concurrency_key(
        &mut self,
        partition: Partition,
        hash: Hash,
    ) -> Result<(), StoreError> {
        let key = self.concurrency_key(partition, hash, "")?;
        let old = key.clone();
        key.overrides = None;
        key.blocked_until_ms = 0;
        key.counted_until_ms = 0;
        if old.overrides.is_some() {
            add(&mut self.partition_mut(partition)?.overridden_keys, -1);
        }
        self.count_key_overrides(&old, -1)
    }
}
