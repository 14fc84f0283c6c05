//! One step from waiting to its end, and the passing on of that end. Touches: step, output.
//!
//! The row of the visited step is stored when the visit is over; nothing else writes it meanwhile.

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::workflows::{At, Part};
use boomerang_schema::rows::workflows::{Phase, PlanRow, StepRow, ValueRow};
use boomerang_task::workflow::{NOTE_BYTES_MAX, OnFailure, Step, StepState};

use super::driver::{Driver, Halt, failure};

impl Driver<'_, '_, '_> {
    pub fn visit(&mut self, at: At) -> Result<(), StoreError> {
        let (plan, before) = (self.plan(at.step)?, self.step(at)?);
        let mut row = before.clone();
        if !row.state.has_ended()
            && let Some(reason) = failure(self.advance(at, &plan.step, &mut row))?
        {
            self.end_step(at, &plan.step, &mut row, StepState::Failed, reason)?;
        }
        if row.state.has_ended() {
            match at.child {
                Some(index) => self.tell_parent(at.step, index, &plan.step, &mut row)?,
                None => self.tell_successors(at, &plan, &mut row)?,
            }
        }
        if row != before {
            self.put(Part::Step, at, &row);
        }
        Ok(())
    }

    fn advance(&mut self, at: At, step: &Step, row: &mut StepRow) -> Result<(), Halt> {
        let is_running = row.state == StepState::Running;
        // Before a cancel: what was reported has happened.
        if is_running && let Some(report) = row.report.take() {
            report.map_err(Halt::Fails)?;
            let raw = self.value(Part::Output, at)?;
            let output = step.work[usize::from(row.work)].output(&raw)?;
            if !raw.is_empty() {
                self.take_room(output.as_str().len())?;
                self.keep(output.as_str().len());
                self.put(Part::Output, at, &ValueRow(output.as_str().to_owned().into()));
            }
            return Ok(self.end_step(at, step, row, StepState::Succeeded, String::new())?);
        }
        let cancel = self.cancel_reason(at, row)?;
        if row.fan.is_some() && (is_running || cancel.is_some()) {
            return self.tend_children(at, step, row, cancel);
        }
        if let Some(reason) = cancel {
            return Ok(self.end_step(at, step, row, StepState::Cancelled, reason)?);
        }
        let its_phase = if self.spec.finally == Some(at.step) { Phase::Closing } else { Phase::Running };
        // A child is begun by its parent.
        if is_running || at.child.is_some() || self.run.phase != its_phase {
            return Ok(());
        }
        match step.when.decide(&row.before, waits_for(step)) {
            None => {}
            Some(false) => {
                let reason = format!("the steps before it do not meet '{}'", step.when.name());
                self.end_step(at, step, row, StepState::Omitted, reason)?;
            }
            Some(true) if self.run.is_paused => {
                self.set_state(at, row, StepState::Ready, "the run is paused".to_owned())
            }
            Some(true) if !self.may_begin()? => {
                self.hold(at.step);
                self.set_state(at, row, StepState::Ready, "waits for room in a quota".to_owned());
            }
            Some(true) => {
                let scope = self.scope(&step.reads, &step.tokens)?;
                if !self.render(&scope, |scope| step.is_wanted(scope))? {
                    self.end_step(at, step, row, StepState::Skipped, "its condition does not hold".to_owned())?;
                } else if let Some(fan) = &step.fan {
                    self.fan_out(at, fan, row, &scope)?;
                } else {
                    self.begin(at, step, row, &scope)?;
                }
            }
        }
        Ok(())
    }

    fn cancel_reason(&self, at: At, row: &StepRow) -> Result<Option<String>, StoreError> {
        let is_spared = self.spec.finally == Some(at.step) && !self.run.skips_finally;
        Ok(match self.run.verdict.filter(|_| !is_spared) {
            _ if row.cancel.is_some() => row.cancel.clone(),
            Some(StepState::Failed) => Some("the run has failed".to_owned()),
            Some(_) => Some("the run was cancelled".to_owned()),
            None if at.child.is_some() => self.step(at.step)?.cancel,
            None => None,
        })
    }

    pub fn set_state(&mut self, at: At, row: &mut StepRow, state: StepState, mut reason: String) {
        if row.state == state {
            return;
        }
        let end = (0..=reason.len().min(NOTE_BYTES_MAX)).rfind(|end| reason.is_char_boundary(*end));
        reason.truncate(end.unwrap_or(0));
        self.recount(row.state, state);
        self.record(Some(at), state.name(), &reason, None);
        (row.state, row.reason) = (state, reason);
        if state == StepState::Running {
            row.started_ms = self.now_ms;
        } else if state.has_ended() {
            row.ended_ms = self.now_ms;
        }
    }

    pub fn end_step(
        &mut self,
        at: At,
        step: &Step,
        row: &mut StepRow,
        state: StepState,
        reason: String,
    ) -> Result<(), StoreError> {
        self.withdraw_tasks(row)?;
        if Fault::CancelledRunGoesOn.is_on() && state == StepState::Cancelled && row.state == StepState::Waiting {
            let (mut unseen, counts) = (row.clone(), self.run.counts);
            failure(self.scope(&step.reads, &step.tokens).and_then(|scope| self.begin(at, step, &mut unseen, &scope)))?;
            self.run.counts = counts;
        }
        self.set_state(at, row, state, reason);
        row.report = None;
        if state != StepState::Succeeded {
            self.delete(Part::Output, at);
        }
        if self.spec.finally == Some(at.step) {
            return Ok(());
        }
        if at.child.is_none() {
            self.run.ended.add(state, step.on_failure);
        }
        let trouble = || format!("step '{}' {}: {}", at.name(&step.id), state.name(), row.reason);
        match (state, step.on_failure) {
            (StepState::Failed, OnFailure::FailRun) => self.stop(state, trouble())?,
            (StepState::Failed, OnFailure::FailBranch) | (StepState::Cancelled, _) if self.run.reason.is_empty() => {
                self.run.reason = trouble();
            }
            _ => {}
        }
        Ok(())
    }

    fn tell_successors(&mut self, at: At, plan: &PlanRow, row: &mut StepRow) -> Result<(), StoreError> {
        // A step that was cancelled ahead of its turn holds its successors back until then: they may read any step before it.
        if self.run.verdict.is_some() || row.before.ended() < plan.step.waits_for {
            return Ok(());
        }
        for (told_now, &next) in plan.edges.next[row.told as usize..].iter().enumerate() {
            if told_now > 0 && !self.has_budget() {
                self.agenda.push_back(at);
                break;
            }
            self.spend(1);
            let mut successor = self.step(next)?;
            successor.before.add(row.state, plan.step.on_failure);
            successor.before.blocked += u32::from(row.state == StepState::Omitted && row.before.has_failure());
            self.put(Part::Step, next, &successor);
            // The definition of a wide join is large, and is not read for each step that it waits for.
            if successor.before.ended() >= plan.next_wait_for[row.told as usize] || Fault::StepTooEarly.is_on() {
                self.agenda.push_back(next.into());
            }
            row.told += 1;
        }
        Ok(())
    }
}

fn waits_for(step: &Step) -> u32 {
    if Fault::StepTooEarly.is_on() { step.waits_for.min(1) } else { step.waits_for }
}
