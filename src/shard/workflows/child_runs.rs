//! How a retried run continues its child runs.
//!
//! A step starts a child run under the idempotency key of its task. After a retry of the parent,
//! the step has a new task, which addresses the same child by its ID. The requests of both tasks can
//! arrive late or repeatedly, so the child obeys only those with the highest retry count.

use boomerang_core::ClientId;
use boomerang_schema::StoreError;
use boomerang_schema::rows::Waiter;
use boomerang_schema::rows::workflows::{Phase, RunQuotas};
use boomerang_workflow::StepState;

use super::RunRejection;
use super::control::ControlResult;
use super::driver::Driver;

/// How long an expired child run is kept before its parent is looked up again.
const KEEP_MS: u64 = 24 * 3_600_000;

impl Driver<'_, '_, '_> {
    /// Returns `NotFound` if the step must start a new run.
    pub fn resume(
        &mut self,
        parent_retries: u32,
        is_forced: bool,
        waiter: Waiter,
        quotas: RunQuotas,
        caller: &ClientId,
    ) -> ControlResult {
        if !self.is_resumable() {
            return Ok(Some(RunRejection::NotFound));
        }
        let is_stopped = matches!(self.run.verdict, Some(StepState::Failed | StepState::Cancelled));
        if parent_retries > self.run.parent_retries && is_stopped {
            if self.run.phase != Phase::Ended {
                return Ok(Some(RunRejection::Busy));
            }
            // Otherwise the parent learns from the run's end that its retry must name a step.
            let may_retry = is_forced || self.run.job_that_blocks_retry().is_none();
            if may_retry && let Some(rejection) = self.retry(None, quotas, caller)? {
                return Ok(Some(rejection));
            }
            self.run.is_forced = is_forced;
        }
        self.set_waiter(parent_retries, waiter)
    }

    /// An outdated request must not displace the current waiter. It still learns of the run's end,
    /// because its own shard may have lost the retry.
    pub fn set_waiter(&mut self, parent_retries: u32, waiter: Waiter) -> ControlResult {
        if parent_retries < self.run.parent_retries && self.run.phase != Phase::Ended {
            return Ok(Some(RunRejection::Busy));
        }
        self.run.parent_retries = parent_retries.max(self.run.parent_retries);
        self.run.waiter = Some(waiter);
        self.notify_if_ended().map(|()| None)
    }

    /// Only a run's author may retry it.
    fn is_resumable(&self) -> bool {
        !self.spec.is_placeholder && self.spec.author == self.spec.starter
    }

    /// After a retry of the parent, returns `NotFound` whenever [`Self::resume`] does.
    pub fn recall(
        &mut self,
        parent_retries: u32,
        reason: String,
        caller: &ClientId,
    ) -> ControlResult {
        if parent_retries > 0 && !self.is_resumable() {
            return Ok(Some(RunRejection::NotFound));
        }
        if parent_retries < self.run.parent_retries {
            return Ok(None);
        }
        self.run.parent_retries = parent_retries;
        if self.run.verdict.is_some() { Ok(None) } else { self.cancel(reason, caller) }
    }

    pub fn keep(mut self) -> Result<(), StoreError> {
        if self.run.phase == Phase::Ended && self.run.expiry_ms <= Some(self.now_ms) {
            self.set_expiry(Some(self.now_ms.saturating_add(KEEP_MS)));
        }
        self.store()
    }
}
