//! A step's state transitions, and the propagation of its result to its successors. Rows used:
//! step, output.
//!
//! The row of the step being evaluated is written when the evaluation finishes. Nothing else may
//! write that row in the meantime, because the change would be overwritten.

use boomerang_core::truncate_utf8;
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::StepRef;
use boomerang_schema::rows::workflows::{Phase, StepDefinitionRow, StepRow, ValueRow};
use boomerang_workflow::{NOTE_BYTES_MAX, OnFailure, Step, StepState};

use super::driver::{Driver, StepError, failure_reason};
use super::{EndedStep, TIMED_OUT};

impl Driver<'_, '_, '_> {
    pub fn evaluate_step(&mut self, step_ref: StepRef) -> Result<(), StoreError> {
        let definition = self.step_definition(step_ref.step)?;
        let original = self.step(step_ref)?;
        let mut row = original.clone();
        if !row.state.has_ended()
            && let Some(reason) =
                failure_reason(self.advance(step_ref, &definition.step, &mut row))?
        {
            self.end_step(step_ref, &definition.step, &mut row, StepState::Failed, reason)?;
        }
        if row.state.has_ended() {
            match step_ref.child {
                Some(index) => {
                    self.notify_parent(step_ref.step, index, &definition.step, &mut row)?
                }
                None => self.notify_successors(step_ref, &definition, &mut row)?,
            }
        }
        if row != original {
            self.put(Key::step, step_ref, &row);
        }
        Ok(())
    }

    fn advance(
        &mut self,
        step_ref: StepRef,
        step: &Step,
        row: &mut StepRow,
    ) -> Result<(), StepError> {
        let is_running = row.state == StepState::Running;
        // A reported result takes precedence over a cancellation, because the work has already
        // happened.
        if is_running && let Some(report) = row.report.take() {
            report.map_err(StepError::Failed)?;
            row.job_task = None;
            row.child_run = None;
            let raw = self.value(Key::step_output, step_ref)?;
            let output = step.work[usize::from(row.work)].output(&raw)?;
            if !raw.is_empty() {
                self.reserve_bytes(output.as_str().len())?;
                self.add_stored_bytes(output.as_str().len());
                self.put(Key::step_output, step_ref, &ValueRow(output.as_str().to_owned().into()));
            }
            return Ok(self.end_step(step_ref, step, row, StepState::Succeeded, String::new())?);
        }
        let cancel = self.cancel_reason(step_ref, row)?;
        if row.fan_out.is_some() && (is_running || cancel.is_some()) {
            return self.advance_children(step_ref, step, row, cancel);
        }
        if let Some(reason) = cancel {
            return Ok(self.end_step(step_ref, step, row, StepState::Cancelled, reason)?);
        }
        let required_phase =
            if self.spec.finally == Some(step_ref.step) { Phase::Closing } else { Phase::Running };
        // Child steps are started by their parent.
        if is_running || step_ref.child.is_some() || self.run.phase != required_phase {
            return Ok(());
        }
        if let Some(target) = step.compensates {
            if self.run.compensation != Some(step_ref.step) {
                return Ok(());
            }
            if let Some(reason) = self.reason_to_omit(target)? {
                return Ok(self.end_step(
                    step_ref,
                    step,
                    row,
                    StepState::Omitted,
                    reason.into(),
                )?);
            }
        }
        match step.when.decide(&row.predecessors, waits_for(step)) {
            None => {}
            Some(false) => {
                let reason = format!("the preceding steps do not satisfy '{}'", step.when.name());
                self.end_step(step_ref, step, row, StepState::Omitted, reason)?;
            }
            Some(true) if self.run.is_paused => {
                self.set_state(step_ref, row, StepState::Ready, "the run is paused".to_owned())
            }
            Some(true) if !self.may_start_step()? => {
                self.defer_for_quota(step_ref.step);
                self.set_state(step_ref, row, StepState::Ready, "waiting for quota".to_owned());
            }
            Some(true) => {
                let scope = self.step_scope(step)?;
                if !self.render(&scope, |scope| step.condition_holds(scope))? {
                    self.end_step(
                        step_ref,
                        step,
                        row,
                        StepState::Skipped,
                        "its condition does not hold".to_owned(),
                    )?;
                } else if let Some(fan_out) = &step.fan_out {
                    self.fan_out(step_ref, fan_out, row, &scope)?;
                } else {
                    self.start_step(step_ref, step, row, &scope)?;
                }
            }
        }
        Ok(())
    }

    fn cancel_reason(
        &self,
        step_ref: StepRef,
        row: &StepRow,
    ) -> Result<Option<String>, StoreError> {
        let survives_verdict = self.is_cleanup(step_ref.step) && !self.run.skips_finally;
        Ok(match self.run.verdict.filter(|_| !survives_verdict) {
            _ if row.cancel.is_some() => row.cancel.clone(),
            Some(StepState::Failed) => Some("the run has failed".to_owned()),
            Some(_) => Some("the run was cancelled".to_owned()),
            None if step_ref.child.is_some() => self.step(step_ref.step)?.cancel,
            None => None,
        })
    }

    pub fn set_state(
        &mut self,
        step_ref: StepRef,
        row: &mut StepRow,
        state: StepState,
        reason: String,
    ) {
        if row.state == state {
            return;
        }
        let reason = truncate_utf8(reason, NOTE_BYTES_MAX);
        self.recount(row.state, state);
        self.record(Some(step_ref), state.name(), &reason, None);
        row.state = state;
        row.reason = reason;
        if state == StepState::Running {
            row.started_ms = self.now_ms;
        } else if state.has_ended() {
            row.ended_ms = self.now_ms;
        }
    }

    pub fn end_step(
        &mut self,
        step_ref: StepRef,
        step: &Step,
        row: &mut StepRow,
        state: StepState,
        reason: String,
    ) -> Result<(), StoreError> {
        // A timeout stops a compensation by cancelling it. Mark it as failed, because a cancelled
        // compensation counts as skipped, which would let the next one start.
        let has_timed_out = step.compensates.is_some() && row.cancel.as_deref() == Some(TIMED_OUT);
        let state =
            if has_timed_out && state == StepState::Cancelled { StepState::Failed } else { state };
        self.end_wait(step_ref, row);
        self.remove_step_tasks(row)?;
        if Fault::DeliverCancelledStep.is_on()
            && state == StepState::Cancelled
            && row.state == StepState::Waiting
        {
            let mut scratch_row = row.clone();
            let counts = self.run.counts;
            failure_reason(
                self.step_scope(step)
                    .and_then(|scope| self.start_step(step_ref, step, &mut scratch_row, &scope)),
            )?;
            self.run.counts = counts;
        }
        if self.spec.traceparent.is_some() && row.state == StepState::Running {
            let id = step.id.clone();
            let task = row.task;
            let started_ms = row.started_ms;
            self.ended_steps.push(EndedStep { step_ref, id, task, state, started_ms });
        }
        // An early signal or token was acknowledged, and a retry of the run will need it.
        let keeps_report = row.state != StepState::Running && step_ref.child.is_none();
        row.report = row.report.take().filter(|report| keeps_report && report.is_ok());
        self.set_state(step_ref, row, state, reason);
        // A compensation needs the outputs of the children that have succeeded.
        let is_gathered = row.fan_out.is_some_and(|fan_out| fan_out.gathered == fan_out.count);
        if state != StepState::Succeeded && row.report.is_none() && !is_gathered {
            self.delete(Key::step_output, step_ref);
        }
        if self.is_cleanup(step_ref.step) {
            self.end_compensation(step_ref, step, row);
            return Ok(());
        }
        if step_ref.child.is_none() {
            self.run.ended.add(state, step.on_failure);
        }
        let run_reason =
            || format!("step '{}' {}: {}", step_ref.name(&step.id), state.name(), row.reason);
        match (state, step.on_failure) {
            (StepState::Failed, OnFailure::FailRun) => self.stop(state, run_reason())?,
            (StepState::Failed, OnFailure::FailBranch) | (StepState::Cancelled, _)
                if self.run.reason.is_empty() =>
            {
                self.run.reason = run_reason();
            }
            _ => {}
        }
        Ok(())
    }

    fn notify_successors(
        &mut self,
        step_ref: StepRef,
        definition: &StepDefinitionRow,
        row: &mut StepRow,
    ) -> Result<(), StoreError> {
        // A step can be cancelled while its predecessors are still running. Its successors are not
        // notified until those predecessors have ended, because a successor may read the output of
        // any earlier step.
        if self.run.verdict.is_some() || row.predecessors.ended() < definition.step.waits_for {
            return Ok(());
        }
        for (notified_count, &next) in
            definition.edges.next[row.notified as usize..].iter().enumerate()
        {
            if notified_count > 0 && !self.has_budget() {
                self.worklist.push_back(step_ref);
                break;
            }
            self.spend(1);
            let mut successor = self.step(next)?;
            row.count_in(&mut successor.predecessors, definition.step.on_failure);
            self.put(Key::step, next, &successor);
            // Evaluate the successor only after all its predecessors have ended. A step with many
            // predecessors has a large definition, which would otherwise be read once per
            // predecessor.
            if successor.predecessors.ended() >= definition.next_wait_for[row.notified as usize]
                || Fault::StepTooEarly.is_on()
            {
                self.worklist.push_back(next.into());
            }
            row.notified += 1;
        }
        Ok(())
    }
}

fn waits_for(step: &Step) -> u32 {
    if Fault::StepTooEarly.is_on() { step.waits_for.min(1) } else { step.waits_for }
}
