//! Enforces client and namespace quotas on a run. Rows used: usage.
//!
//! Quotas apply to the whole cluster, but a shard cannot ask for the usage of other shards while
//! applying a log entry. The shard therefore compares only its own usage with the full quota. As a
//! result, no run is throttled while the cluster is under the quota. Total usage can exceed the
//! quota, because each shard can fill it separately. The excess depends on the number of shards,
//! not on the size of the runs.

use boomerang_core::{Owner, Quota};
use boomerang_schema::StoreError;
use boomerang_schema::rows::workflows::{Phase, RunQuotas};
use boomerang_workflow::StepNumber;

use super::driver::{Driver, StepError};

/// Number of steps that a run may have in progress even if a quota is exhausted. Without this
/// minimum, runs that together fill a quota would wait forever for each other to free some of it.
const GUARANTEED_ACTIVE_STEPS: u32 = 4;
/// Steps fail when usage exceeds this multiple of a byte quota. The multiple is above 1 so that a
/// run that started just below the quota can still finish.
const BYTES_FACTOR: u64 = 2;

impl Driver<'_, '_, '_> {
    /// Whether `is_exceeded` is true for the client or namespace quota. The predicate receives the
    /// quota and this shard's task and byte usage.
    fn exceeds_quota(
        &mut self,
        is_exceeded: impl Fn(Quota, u64, u64) -> bool,
    ) -> Result<bool, StoreError> {
        let owner = self.spec.owner;
        let RunQuotas { client, namespace } = self.run.quotas;
        let uncounted_bytes = self.run.stored_bytes - self.counted_bytes;
        for (usage_owner, quota) in
            [(owner, client), (Owner::whole_namespace(owner.namespace), namespace)]
        {
            if !quota.is_none() {
                let usage = self.shard.usage(usage_owner)?;
                let bytes = usage.bytes_without_history() + uncounted_bytes;
                if is_exceeded(quota, usage.tasks, bytes) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether the quotas allow starting another step or child step.
    pub fn may_start_step(&mut self) -> Result<bool, StoreError> {
        let is_full = |quota: Quota, tasks: u64, bytes: u64| {
            quota.tasks.is_some_and(|limit| tasks >= limit)
                || quota.payload_bytes.is_some_and(|limit| bytes >= limit)
        };
        Ok(self.run.active_steps < GUARANTEED_ACTIVE_STEPS || !self.exceeds_quota(is_full)?)
    }

    /// Marks a step to be evaluated again when quota becomes available.
    pub fn defer_for_quota(&mut self, step: StepNumber) {
        let waiting_steps = &self.run.waiting_for_quota;
        self.run.waiting_for_quota = if waiting_steps.is_empty() {
            step..step + 1
        } else {
            waiting_steps.start.min(step)..waiting_steps.end.max(step + 1)
        };
    }

    /// Fails the step if storing `extra_bytes` would raise usage above `BYTES_FACTOR` times a byte
    /// quota. `finally` is exempt.
    pub fn check_quota(&mut self, extra_bytes: usize) -> Result<(), StepError> {
        let is_exceeded = |quota: Quota, _: u64, bytes: u64| {
            quota.payload_bytes.is_some_and(|limit| {
                bytes + extra_bytes as u64 > limit.saturating_mul(BYTES_FACTOR)
            })
        };
        if self.run.phase != Phase::Closing && self.exceeds_quota(is_exceeded)? {
            return Err(StepError::Failed(
                "quota: the client or namespace has exceeded its payload byte quota".to_owned(),
            ));
        }
        Ok(())
    }

    /// Adds bytes that count toward the client's usage until the run is deleted.
    pub fn add_stored_bytes(&mut self, bytes: usize) {
        self.run.stored_bytes += bytes as u64;
    }
}
