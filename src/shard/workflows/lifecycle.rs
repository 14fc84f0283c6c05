//! A run's state transitions: the driver loop, timeouts, stopping, and the final outcome.
//!
//! The run's *verdict* is its outcome, which can be set before the run ends. In the phase
//! `Running`, the ordinary steps execute and then the compensations. In `Closing`, `finally` does.
//! A *full pass* evaluates every step once, after a change that may affect any of them.

use boomerang_core::{Failure, FailureClass, InstantMs, Protocol};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::workflows::{HeadRow, Phase, ValueRow, WorklistRow};
use boomerang_schema::rows::{NEVER, Notification};
use boomerang_workflow::{OnFailure, StepState, Tally};
use bytes::Bytes;

use super::driver::{Driver, StepError, failure_reason};
use super::{RETENTION_MS, TIMED_OUT};

/// How often a run rechecks the quotas while some of its steps are waiting for quota.
const QUOTA_RECHECK_INTERVAL_MS: u64 = 5_000;

/// Derives a run's outcome from its steps, or a fan-out step's outcome from its children.
pub(super) fn outcome_of(ended: &Tally) -> StepState {
    match ended.failed {
        _ if ended.is_success() => StepState::Succeeded,
        0 => StepState::Cancelled,
        _ => StepState::Failed,
    }
}

impl Driver<'_, '_, '_> {
    /// Advances the run until it is idle or the work budget is spent. Then schedules its main task
    /// and stores the run.
    pub fn drive(mut self) -> Result<(), StoreError> {
        // Clients' commands drive a run even while delivery is paused after a restore. The main
        // task handles the timeout after the resume.
        if self.deadline_ms()? <= self.now_ms && !self.shard.meta.is_paused() {
            match (self.run.phase, self.run.compensation, self.spec.finally) {
                (Phase::Closing, _, Some(finally)) => {
                    self.report(finally.into(), self.step(finally)?, Err(TIMED_OUT.to_owned()))
                }
                (Phase::Running, Some(step), _) => self.time_out_compensation(step)?,
                _ => self.stop(StepState::Failed, "the run has timed out".to_owned())?,
            }
        }
        let start_ms = self.start_if_due()?;
        let mut has_work = true;
        while has_work && self.has_budget() {
            self.spend(1);
            has_work = self.iterate()?;
        }
        if Fault::LoseContinuation.is_on() {
            self.worklist.clear();
            self.run.full_pass = 0..0;
        }
        let recheck_ms = if self.run.waiting_for_quota.is_empty() {
            NEVER
        } else {
            (self.now_ms + 1).next_multiple_of(QUOTA_RECHECK_INTERVAL_MS)
        };
        let wake_ms = if has_work {
            self.run.wake_ms.unwrap_or(NEVER).min(self.now_ms)
        } else {
            self.deadline_ms()?.min(recheck_ms).min(start_ms)
        };
        self.set_wake(self.run.phase.is_live().then_some(wake_ms))?;
        self.store()
    }

    /// When the run, its current compensation or its `finally` step times out. [`NEVER`] if no
    /// timeout applies.
    fn deadline_ms(&self) -> Result<InstantMs, StoreError> {
        // Compensations and `finally` do not start while the run is paused, so they cannot time out
        // then. Resuming the run restarts their time limit.
        if !self.run.is_paused && (self.run.phase == Phase::Closing || self.is_compensating()?) {
            return Ok(self.run.cleanup_started_ms.saturating_add(self.spec.cleanup_timeout_ms));
        }
        let timeout_ms = self
            .spec
            .timeout_ms
            .filter(|_| self.run.phase == Phase::Running && self.run.verdict.is_none());
        Ok(timeout_ms.map_or(NEVER, |timeout_ms| self.run.started_ms.saturating_add(timeout_ms)))
    }

    /// Performs one iteration of the driver loop. Returns false if there is no work left.
    fn iterate(&mut self) -> Result<bool, StoreError> {
        let ordinary_steps = self.spec.compensations.start;
        if let Some(rewind) = self.run.rewind {
            self.run.rewind = self.rewind(rewind)?;
        } else if let Some(step_ref) = self.worklist.pop_front() {
            self.evaluate_step(step_ref)?;
        } else if let Some(page) = self.run.worklist.next() {
            let WorklistRow(steps) = self.must_get(Key::worklist, page)?;
            self.delete(Key::worklist, page);
            self.worklist = steps.into();
        } else if let Some(step) = self.run.full_pass.next() {
            self.evaluate_step(step.into())?;
        } else if !self.run.waiting_for_quota.is_empty()
            && self.may_start_step()?
            && let Some(step) = self.run.waiting_for_quota.next()
        {
            self.evaluate_step(step.into())?;
        } else if self.run.phase == Phase::Running
            && self.run.ended.ended() == ordinary_steps
            && !self.is_compensation_blocked()?
        {
            self.close()?;
        } else {
            if self.run.phase == Phase::Closing {
                self.end_after_finally()?;
            }
            return Ok(false);
        }
        Ok(true)
    }

    /// Schedules every step for evaluation.
    pub fn schedule_full_pass(&mut self) {
        self.run.full_pass = 0..self.spec.step_count;
    }

    /// Sets the run's outcome and schedules the cancellation of its unfinished steps. Does nothing
    /// if the outcome is already set.
    pub fn stop(&mut self, outcome: StepState, reason: String) -> Result<(), StoreError> {
        if self.run.verdict.is_some() {
            return Ok(());
        }
        if matches!(self.run.phase, Phase::Scheduled | Phase::Queued) {
            // Skip `finally` for a queued run. The run has nothing to clean up, and running
            // `finally` now would exceed the concurrency key's limit.
            self.release_concurrency_key()?;
            self.run.phase = Phase::Running;
            self.run.skips_finally = true;
        }
        self.run.verdict = Some(outcome);
        self.run.reason = reason;
        self.run.is_paused = false;
        self.schedule_full_pass();
        Ok(())
    }

    /// Determines the run's outcome after all ordinary steps have ended, and schedules the next
    /// compensation or else `finally`.
    fn close(&mut self) -> Result<(), StoreError> {
        let outcome = *self.run.verdict.get_or_insert(outcome_of(&self.run.ended));
        if outcome == StepState::Succeeded
            && self.run.compensation.is_none()
            && let Some(reason) = failure_reason(self.store_result())?
        {
            self.run.verdict = Some(StepState::Failed);
            self.run.reason = reason;
        }
        self.run.cleanup_started_ms = self.now_ms;
        if self.next_compensation() {
            return Ok(());
        }
        self.run.phase = Phase::Closing;
        if let Some(finally) = self.spec.finally {
            self.worklist.push_back(finally.into());
        }
        Ok(())
    }

    fn store_result(&mut self) -> Result<(), StepError> {
        let HeadRow { head, bytes } = self.must_get(Key::run_head, 0)?;
        let scope = self.scope(&head.reads, &head.child_reads, &[], None)?;
        let output = self.render(&scope, |scope| head.output(scope))?;
        self.spend_bytes(bytes + output.as_str().len());
        self.add_stored_bytes(output.as_str().len());
        self.put(Key::run_output, 0, &ValueRow(output.as_str().to_owned().into()));
        Ok(())
    }

    /// Ends the run, unless its `finally` step is unfinished. A failed `finally` turns a successful
    /// run into a failed one, unless the step's `on_failure` is `continue`.
    fn end_after_finally(&mut self) -> Result<(), StoreError> {
        if let Some(finally) = self.spec.finally {
            let row = self.step(finally)?;
            if !row.state.has_ended() {
                return Ok(());
            }
            if row.state == StepState::Failed
                && self.run.verdict == Some(StepState::Succeeded)
                && self.step_definition(finally)?.step.on_failure != OnFailure::Continue
            {
                self.run.verdict = Some(StepState::Failed);
                self.run.reason = format!("step 'finally' failed: {}", row.reason);
                self.delete(Key::run_output, 0);
            }
        }
        self.run.phase = Phase::Ended;
        self.run.ended_ms = self.now_ms;
        self.run.is_paused = false;
        let reason = self.run.full_reason();
        self.record(None, self.run.verdict.map_or("", StepState::name), &reason, None);
        self.shard.feed_run(self.id, &self.spec, &self.run);
        self.set_expiry(Some(self.now_ms.saturating_add(RETENTION_MS)));
        self.notify_if_ended()?;
        self.release_key(true)?;
        self.release_concurrency_key()
    }

    /// Notifies the run's [waiter](crate::waiters), if it has one.
    pub fn notify_if_ended(&mut self) -> Result<(), StoreError> {
        let has_ended = self.run.phase == Phase::Ended;
        let Some(waiter) = self.run.waiter.take_if(|_| has_ended) else { return Ok(()) };
        let status = match self.run.verdict {
            Some(StepState::Succeeded) => None,
            Some(StepState::Cancelled) => Some("was cancelled"),
            _ => Some("failed"),
        };
        let is_partly_undone = self.run.is_partly_undone();
        let failure = status.map(|status| {
            let text = format!("run {} {status}: {}", self.id, self.run.full_reason());
            // Another attempt would repeat the effects that were not undone.
            Failure { is_final: is_partly_undone, ..Failure::new(FailureClass::BadStatus, text) }
        });
        let output = match failure {
            None if self.spec.depth > 0 => self.value(Key::run_output, 0)?,
            _ => Bytes::new(),
        };
        let protocol = Protocol::Workflow;
        let notification = Notification {
            waiter,
            target: self.id,
            protocol,
            failure,
            retries: 0,
            is_partly_undone,
            undone_job: self.run.undone_job.filter(|_| status.is_some()),
        };
        let owner = (self.spec.owner, &self.spec.client);
        self.shard.add_notification(owner, Some(&self.spec.tags), notification, output)
    }
}
