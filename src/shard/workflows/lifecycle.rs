//! A run from its start to its end: what is done next, when it stops, and what its verdict is.

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::workflows::Part;
use boomerang_schema::rows::NEVER;
use boomerang_schema::rows::workflows::{AgendaRow, HeadRow, Phase, ValueRow};
use boomerang_task::InstantMs;
use boomerang_task::workflow::{OnFailure, StepState, Tally};

use super::KEPT_MS;
use super::driver::{Driver, Halt, failure};

/// Time between two looks of a run whose steps wait for room in a quota.
const HELD_LOOK_MS: u64 = 5_000;

/// The end of a run with these steps, or of a step with these children.
pub(super) fn verdict_of(ended: &Tally) -> StepState {
    match ended.failed {
        _ if ended.is_success() => StepState::Succeeded,
        0 => StepState::Cancelled,
        _ => StepState::Failed,
    }
}

impl Driver<'_, '_, '_> {
    /// Does what there is to do as far as the budget goes, arranges for the rest, and stores the run.
    pub fn drive(mut self) -> Result<(), StoreError> {
        if self.deadline_ms() <= self.now_ms {
            match self.spec.finally.filter(|_| self.run.phase == Phase::Closing) {
                Some(finally) => self.report(finally.into(), self.step(finally)?, Err("it has timed out".to_owned())),
                None => self.stop(StepState::Failed, "the run has timed out".to_owned())?,
            }
        }
        let mut has_work = true;
        while has_work && self.has_budget() {
            self.spend(1);
            has_work = self.turn()?;
        }
        if Fault::LoseContinuation.is_on() {
            self.agenda.clear();
            self.run.sweep = 0..0;
        }
        let look_ms = if self.run.held.is_empty() { NEVER } else { (self.now_ms + 1).next_multiple_of(HELD_LOOK_MS) };
        let wake_ms =
            if has_work { self.run.wake_ms.unwrap_or(NEVER).min(self.now_ms) } else { self.deadline_ms().min(look_ms) };
        self.set_wake(self.run.phase.is_live().then_some(wake_ms))?;
        self.store()
    }

    fn deadline_ms(&self) -> InstantMs {
        // `finally` does not begin while the run is paused. Resuming restarts its timeout.
        if self.run.phase == Phase::Closing && !self.run.is_paused {
            return self.run.closing_ms.saturating_add(self.spec.finally_timeout_ms);
        }
        let timeout_ms =
            self.spec.timeout_ms.filter(|_| self.run.phase == Phase::Running && self.run.verdict.is_none());
        timeout_ms.map_or(NEVER, |timeout_ms| self.run.started_ms.saturating_add(timeout_ms))
    }

    /// Does one thing; false if there was none.
    fn turn(&mut self) -> Result<bool, StoreError> {
        let ordinary_steps = self.spec.step_count - u32::from(self.spec.finally.is_some());
        if let Some(rewind) = self.run.rewind {
            self.run.rewind = self.rewind(rewind)?;
        } else if let Some(at) = self.agenda.pop_front() {
            self.visit(at)?;
        } else if let Some(page) = self.run.agenda.next() {
            let AgendaRow(steps) = self.need(Part::Agenda, page)?;
            self.delete(Part::Agenda, page);
            self.agenda = steps.into();
        } else if let Some(step) = self.run.sweep.next() {
            self.visit(step.into())?;
        } else if !self.run.held.is_empty()
            && self.may_begin()?
            && let Some(step) = self.run.held.next()
        {
            self.visit(step.into())?;
        } else if self.run.phase == Phase::Running && self.run.ended.ended() == ordinary_steps {
            self.close()?;
        } else {
            if self.run.phase == Phase::Closing {
                self.end_after_finally()?;
            }
            return Ok(false);
        }
        Ok(true)
    }

    /// Has every step visited.
    pub fn sweep(&mut self) {
        self.run.sweep = 0..self.spec.step_count;
    }

    /// Has all steps cancelled that have not ended, unless the verdict is in.
    pub fn stop(&mut self, verdict: StepState, reason: String) -> Result<(), StoreError> {
        if self.run.verdict.is_some() {
            return Ok(());
        }
        if self.run.phase == Phase::Queued {
            // It has nothing to clean up, and `finally` must not run beside the holder of the key.
            self.leave_gate()?;
            (self.run.phase, self.run.skips_finally) = (Phase::Running, true);
        }
        (self.run.verdict, self.run.reason, self.run.is_paused) = (Some(verdict), reason, false);
        self.sweep();
        Ok(())
    }

    fn close(&mut self) -> Result<(), StoreError> {
        let verdict = *self.run.verdict.get_or_insert(verdict_of(&self.run.ended));
        if verdict == StepState::Succeeded
            && let Some(reason) = failure(self.store_result())?
        {
            (self.run.verdict, self.run.reason) = (Some(StepState::Failed), reason);
        }
        (self.run.phase, self.run.closing_ms) = (Phase::Closing, self.now_ms);
        if let Some(finally) = self.spec.finally {
            self.agenda.push_back(finally.into());
        }
        Ok(())
    }

    fn store_result(&mut self) -> Result<(), Halt> {
        let HeadRow { head, bytes } = self.need(Part::Head, 0)?;
        let scope = self.scope(&head.reads, &[])?;
        let output = self.render(&scope, |scope| head.output(scope))?;
        self.spend_bytes(bytes + output.as_str().len());
        self.keep(output.as_str().len());
        self.put(Part::Result, 0, &ValueRow(output.as_str().to_owned().into()));
        Ok(())
    }

    fn end_after_finally(&mut self) -> Result<(), StoreError> {
        if let Some(finally) = self.spec.finally {
            let row = self.step(finally)?;
            if !row.state.has_ended() {
                return Ok(());
            }
            if row.state == StepState::Failed
                && self.run.verdict == Some(StepState::Succeeded)
                && self.plan(finally)?.step.on_failure != OnFailure::Continue
            {
                self.run.verdict = Some(StepState::Failed);
                self.run.reason = format!("step 'finally' failed: {}", row.reason);
                self.delete(Part::Result, 0);
            }
        }
        (self.run.phase, self.run.ended_ms, self.run.is_paused) = (Phase::Ended, self.now_ms, false);
        let reason = self.run.reason.clone();
        self.record(None, self.run.verdict.map_or("", StepState::name), &reason, None);
        self.set_expiry(Some(self.now_ms.saturating_add(KEPT_MS)));
        self.leave_gate()
    }
}
