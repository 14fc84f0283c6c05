//! A run within the quotas of its client and namespace. Touches: usage.
//!
//! A shard cannot ask the keeper of quotas while it applies, so it compares the whole quota with what it holds itself. That never
//! holds a run back too early, and bounds the excess by the number of shards, however large the runs are.

use boomerang_schema::StoreError;
use boomerang_schema::rows::workflows::{Phase, RunQuotas};
use boomerang_task::workflow::StepNumber;
use boomerang_task::{Owner, Quota};

use super::driver::{Driver, Halt};

/// Steps that a run may have under way without room. Otherwise runs that fill a quota would wait for each other for ever.
const BUSY_ANYWAY: u32 = 4;
/// The multiple of a quota of bytes at which steps fail. Above 1, so that runs that were admitted at the limit can finish.
const BYTES_FACTOR: u64 = 2;

impl Driver<'_, '_, '_> {
    /// Whether `is_beyond` holds for either quota, given the tasks and bytes that count against it in this shard.
    fn exceeds(&mut self, is_beyond: impl Fn(Quota, u64, u64) -> bool) -> Result<bool, StoreError> {
        let (owner, RunQuotas { client, namespace }) = (self.spec.owner, self.run.quotas);
        let uncounted = self.run.kept_bytes - self.counted_bytes;
        for (of, quota) in [(owner, client), (Owner::everybody_in(owner.namespace), namespace)] {
            if !quota.is_none() {
                let usage = self.shard.usage(of)?;
                if is_beyond(quota, usage.tasks, usage.task_bytes + uncounted) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether one more step or child may begin.
    pub fn may_begin(&mut self) -> Result<bool, StoreError> {
        let is_full = |quota: Quota, tasks: u64, bytes: u64| {
            quota.tasks.is_some_and(|most| tasks >= most) || quota.payload_bytes.is_some_and(|most| bytes >= most)
        };
        Ok(self.run.busy < BUSY_ANYWAY || !self.exceeds(is_full)?)
    }

    /// Has a step visited again when there is room.
    pub fn hold(&mut self, step: StepNumber) {
        let held = &self.run.held;
        self.run.held = if held.is_empty() { step..step + 1 } else { held.start.min(step)..held.end.max(step + 1) };
    }

    /// Fails a step that is about to store `more` bytes without room for them. `finally` always has room.
    pub fn check_quota(&mut self, more: usize) -> Result<(), Halt> {
        let is_beyond = |quota: Quota, _: u64, bytes: u64| {
            quota.payload_bytes.is_some_and(|most| bytes + more as u64 > most.saturating_mul(BYTES_FACTOR))
        };
        if self.run.phase != Phase::Closing && self.exceeds(is_beyond)? {
            return Err(Halt::Fails("quota: the payload bytes of its client or namespace are used up".to_owned()));
        }
        Ok(())
    }

    /// Counts bytes that stay until the run is removed.
    pub fn keep(&mut self, bytes: usize) {
        self.run.kept_bytes += bytes as u64;
    }
}
