//! Undoes the work of a run that failed or was cancelled.
//!
//! A step's `compensate` is compiled to a step of its own. Compensations are numbered after the
//! ordinary steps, in reverse topological order. They have no edges: once the ordinary steps have
//! ended, [`Progress::compensation`] visits them one at a time.
//!
//! A job or child run can keep executing after its step was cancelled or timed out. If anything
//! may follow the run's steps, such a step is *stopping*: it has ended, but keeps its task until
//! that task reports the end of the job or child run. While a step is stopping, neither a
//! compensation nor `finally` starts, and the run does not end.
//!
//! [`Progress::compensation`]: boomerang_schema::rows::workflows::Progress::compensation

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::StepRef;
use boomerang_schema::rows::workflows::{Phase, StepRow};
use boomerang_workflow::{Compensates, OnFailure, Step, StepNumber, StepState};

use super::TIMED_OUT;
use super::driver::Driver;

pub(super) const NOTHING_TO_UNDO: &str = "there is nothing to undo";

impl Driver<'_, '_, '_> {
    /// Whether `step` runs after the outcome is decided: a compensation or `finally`.
    pub fn is_cleanup(&self, step: StepNumber) -> bool {
        step >= self.spec.compensations.start
    }

    /// Whether a step that ends now must wait for its job or child run to stop.
    pub fn waits_for_stops(&self) -> bool {
        let has_cleanup = !self.spec.compensations.is_empty() || self.spec.finally.is_some();
        let holds_key = self.spec.key.is_some() || self.spec.concurrency_limit.is_some();
        (has_cleanup || holds_key || self.run.waiter.is_some()) && self.may_wait_for_stops()
    }

    pub fn may_wait_for_stops(&self) -> bool {
        self.run.phase == Phase::Running && !self.run.skips_finally
    }

    /// Whether the run must wait for its current compensation or for a stopping step. Call it only
    /// after the ordinary steps have ended.
    pub fn is_compensation_blocked(&self) -> Result<bool, StoreError> {
        if self.run.active_steps > 0 {
            return Ok(true);
        }
        let Some(step) = self.run.compensation else { return Ok(false) };
        Ok(!self.step(step)?.state.has_ended())
    }

    /// Whether the current compensation is ready or running, and is not being cancelled.
    pub fn is_compensating(&self) -> Result<bool, StoreError> {
        let Some(step) = self.run.compensation else { return Ok(false) };
        let row = self.step(step)?;
        Ok(matches!(row.state, StepState::Ready | StepState::Running) && row.cancel.is_none())
    }

    /// Stops a compensation as a cancellation does, which also stops its child steps.
    /// [`Self::end_step`] then marks it as failed.
    pub fn time_out_compensation(&mut self, step: StepNumber) -> Result<(), StoreError> {
        let row = StepRow { cancel: Some(TIMED_OUT.to_owned()), ..self.step(step)? };
        self.put(Key::step, step, &row);
        self.worklist.push_back(step.into());
        Ok(())
    }

    /// Schedules the next compensation. Returns false if none is left.
    pub fn next_compensation(&mut self) -> bool {
        let next = if Fault::CompensateForward.is_on() {
            self.run.compensation.unwrap_or(self.spec.compensations.end).wrapping_sub(1)
        } else {
            self.run.compensation.map_or(self.spec.compensations.start, |step| step + 1)
        };
        let exists = self.spec.compensations.contains(&next);
        if exists {
            // Compensations get a size limit of their own, so that a run that failed by exceeding
            // its limit can still be undone.
            if self.run.compensation.is_none() {
                self.run.bytes = 0;
            }
            self.run.compensation = Some(next);
            self.worklist.push_back(next.into());
        }
        exists
    }

    /// Why a compensation must not run, or `None` if it must.
    pub fn reason_to_omit(&self, target: Compensates) -> Result<Option<&'static str>, StoreError> {
        let may_have_effect = self.step(target.step)?.may_have_effect(target.include_failed);
        Ok(if self.run.verdict == Some(StepState::Succeeded) {
            Some("the run has succeeded")
        } else if !may_have_effect {
            Some(NOTHING_TO_UNDO)
        } else if self.run.compensation_failure.is_some() {
            Some("an earlier compensation has failed")
        } else {
            None
        })
    }

    /// Stops the remaining compensations if `step_ref` is one that has failed. Running them would
    /// undo a step before a step that depends on it.
    pub fn end_compensation(&mut self, step_ref: StepRef, step: &Step, row: &StepRow) {
        if step.compensates.is_some()
            && step_ref.child.is_none()
            && row.state == StepState::Failed
            && step.on_failure != OnFailure::Continue
        {
            self.run.compensation_failure =
                Some(format!("step '{}' failed: {}", step.id, row.reason));
        }
    }

    /// Whether `step` may have been undone, so that a retry of the run must repeat it.
    pub fn is_compensated(&self, step: &Step) -> Result<bool, StoreError> {
        let Some(compensation) = step.compensation else { return Ok(false) };
        Ok(self.step(compensation)?.started_ms > 0 && !Fault::KeepCompensated.is_on())
    }
}
