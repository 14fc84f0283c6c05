//! Incrementally removes a finished run's state: some of it for a retry, or all of it when the run
//! expires. Each iteration changes only a few rows.
//!
//! A retry *rewinds* the run: it visits each step, and either keeps its outcome or *resets* it so
//! that it runs again. The client may name a step to retry *from*. If that is a compensation, the
//! retry continues undoing the run, instead of repeating the steps that were undone.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::StepRef;
use boomerang_schema::rows::workflows::{FanOut, ITEMS_PER_PAGE, Phase, Rewind, StepRow};
use boomerang_workflow::{OnFailure, Step, StepNumber, StepState};

use super::driver::Driver;

/// Why a retry resets a step. The cause decides how much of its earlier execution the step resumes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResetCause {
    /// The step failed or was cancelled. It resumes its job or child run, and keeps its child steps
    /// that succeeded.
    Unfinished,
    /// The retry starts from this step, even if it succeeded. It resumes only an unfinished job.
    Requested,
    /// The step's outcome no longer holds, for example because it was compensated or a predecessor
    /// was reset. It resumes nothing.
    Undone,
}

impl Driver<'_, '_, '_> {
    /// Performs one iteration of resetting steps for a retry. Returns `None` when all steps are
    /// processed.
    ///
    /// Steps are numbered in topological order, so a single pass is enough: a step is reset if any
    /// of its predecessors was reset.
    pub fn rewind(&mut self, mut rewind: Rewind) -> Result<Option<Rewind>, StoreError> {
        let Rewind { from, step, .. } = rewind;
        if step == self.spec.step_count {
            self.record(None, "rewound", "", None);
            return Ok(None);
        }
        let definition = self.step_definition(step)?;
        // First tally the predecessors, one per iteration.
        if let Some(&predecessor) = definition.edges.after.get(rewind.checked as usize) {
            // A predecessor that is still failed was kept, so its failure is tolerated.
            self.step(predecessor)?.count_in(&mut rewind.predecessors, OnFailure::Continue);
            rewind.checked += 1;
            return Ok(Some(rewind));
        }
        let mut row = self.step(step)?;
        if let Some(cause) = self.reset_cause(rewind, &definition.step, &row)? {
            // Reset the child steps, one per iteration, and then the step itself.
            let keep_items = cause == ResetCause::Unfinished;
            if self.reset_last_child(step, &mut row, keep_items)? {
                return Ok(Some(rewind));
            }
            row = self.reset_step(rewind, &definition.step, row, cause);
            if self.is_compensated(&definition.step)? {
                self.forget_early_results(&definition.step.tokens)?;
            }
        } else {
            if !self.is_cleanup(step) {
                self.run.ended.add(row.state, definition.step.on_failure);
            }
            // The successors count this step when they are rewound, so it must not notify them.
            row.notified = u32::try_from(definition.edges.next.len())
                .expect("the successor count is at most the step count");
        }
        self.put(Key::step, step, &row);
        Ok(Some(Rewind { from, step: step + 1, ..Rewind::default() }))
    }

    fn is_retry_of_compensation(&self, rewind: Rewind) -> bool {
        rewind.from.is_some_and(|from| self.spec.compensations.contains(&from))
    }

    /// Why the current step must run again, or `None` if it keeps its outcome.
    fn reset_cause(
        &self,
        rewind: Rewind,
        definition: &Step,
        row: &StepRow,
    ) -> Result<Option<ResetCause>, StoreError> {
        let Rewind { from, step, predecessors, .. } = rewind;
        let is_named = from == Some(step);
        let has_failed = row.state == StepState::Failed;
        let is_cancelled = row.state == StepState::Cancelled;
        if self.is_retry_of_compensation(rewind) {
            if self.spec.finally == Some(step) || row.state == StepState::Omitted {
                return Ok(Some(ResetCause::Undone));
            }
            // A client cancels a compensation to skip it, so it runs again only if it is named.
            let is_unfinished = has_failed || (is_cancelled && is_named);
            return Ok(is_unfinished.then_some(ResetCause::Unfinished));
        }
        let has_reset_predecessor = predecessors.ended() < definition.waits_for;
        if has_reset_predecessor || self.is_cleanup(step) || self.is_compensated(definition)? {
            Ok(Some(ResetCause::Undone))
        } else if is_named {
            Ok(Some(ResetCause::Requested))
        } else {
            // The run has continued after a tolerated failure. Repeating that step would repeat all
            // later ones, although they may have succeeded.
            let is_unfinished =
                is_cancelled || (has_failed && definition.on_failure != OnFailure::Continue);
            Ok(is_unfinished.then_some(ResetCause::Unfinished))
        }
    }

    /// Makes the current step wait again, and returns its new row for the caller to store.
    fn reset_step(
        &mut self,
        rewind: Rewind,
        definition: &Step,
        old: StepRow,
        cause: ResetCause,
    ) -> StepRow {
        let Rewind { step, predecessors, .. } = rewind;
        self.recount(old.state, StepState::Waiting);
        // A result that was reported but not applied is kept, with its output.
        if old.report.is_none() {
            self.delete(Key::step_output, step);
        }
        let mut row = StepRow { predecessors, report: old.report, ..StepRow::new(step.into()) };
        if cause != ResetCause::Undone {
            row.job_task = old.job_task;
        }
        if cause == ResetCause::Unfinished {
            row.child_run = old.child_run;
            row.fan_out = old.fan_out.map(|old| FanOut { count: old.count, ..FanOut::default() });
        }
        // An earlier attempt of a compensation may have undone its step, even if the compensation
        // never starts again. `is_compensated` reads that from the start time.
        if self.is_retry_of_compensation(rewind) && definition.compensates.is_some() {
            row.started_ms = old.started_ms;
        }
        row
    }

    /// Drops the results that token steps have received before they started. They answer a request
    /// that has been undone.
    fn forget_early_results(&mut self, token_steps: &[StepNumber]) -> Result<(), StoreError> {
        self.spend(token_steps.len());
        for &step in token_steps {
            let row = self.step(step)?;
            if row.report.is_some() {
                self.delete(Key::step_output, step);
                self.put(Key::step, step, &StepRow { report: None, ..row });
            }
        }
        Ok(())
    }

    /// Resets one child step: the last one that was allowed to start. Returns false if there is
    /// none.
    ///
    /// With `keep_items`, a child that succeeded keeps its result, and any other child becomes
    /// ready again. Without `keep_items`, the child is deleted.
    fn reset_last_child(
        &mut self,
        step: StepNumber,
        parent: &mut StepRow,
        keep_items: bool,
    ) -> Result<bool, StoreError> {
        let Some(fan_out) = parent.fan_out.as_mut().filter(|fan_out| fan_out.released > 0) else {
            return Ok(false);
        };
        fan_out.released -= 1;
        let index = fan_out.released;
        let step_ref = StepRef::child(step, fan_out.released);
        let child = self.step(step_ref)?;
        if keep_items && child.state == StepState::Succeeded {
            self.put(Key::step, step_ref, &StepRow { notified: 0, ..child });
        } else {
            let StepRow { job_task, child_run, .. } = child;
            if keep_items && job_task.or(child_run).is_some() {
                let row = StepRow { job_task, child_run, ..StepRow::new(step_ref) };
                self.put(Key::step, step_ref, &row);
            } else {
                self.delete(Key::step, step_ref);
            }
            self.delete(Key::step_output, step_ref);
            self.recount(child.state, StepState::Ready);
        }
        if !keep_items {
            fan_out.count = index;
            self.run.counts[StepState::Ready as usize] -= 1;
            if index.is_multiple_of(ITEMS_PER_PAGE) {
                self.delete(Key::step_items, StepRef::child(step, index / ITEMS_PER_PAGE));
            }
        }
        self.put(Key::step, step, &*parent);
        Ok(true)
    }

    /// Deletes some of a run's rows, if it has expired.
    pub fn prune(mut self) -> Result<(), StoreError> {
        if self.run.expiry_ms.is_none_or(|expiry_ms| expiry_ms > self.now_ms) {
            return Ok(());
        }
        self.begin_deletion()?;
        self.delete_rows()
    }

    /// Hides the run from clients. It must hold neither its key nor its concurrency key.
    pub fn begin_deletion(&mut self) -> Result<(), StoreError> {
        if std::mem::replace(&mut self.run.phase, Phase::Deleting).is_visible() {
            self.update_listings(-1);
            if let Some(key) = self.idempotency_row_key() {
                self.shard.rows.delete(key);
            }
            self.forget_key()?;
        }
        Ok(())
    }

    /// Deletes the last child step of `step`, or else `step` itself.
    fn delete_last_step(&mut self, step: StepNumber) -> Result<(), StoreError> {
        let mut row = self.step(step)?;
        let mut step_ref = StepRef::from(step);
        if let Some(fan_out) = row.fan_out.as_mut().filter(|fan_out| fan_out.count > 0) {
            fan_out.count -= 1;
            let index = fan_out.count;
            if index.is_multiple_of(ITEMS_PER_PAGE) {
                self.delete(Key::step_items, StepRef::child(step, index / ITEMS_PER_PAGE));
            }
            self.put(Key::step, step, &row);
            step_ref.child = Some(index);
        } else {
            self.delete(Key::step_definition, step);
            self.run.loaded = step;
        }
        self.delete(Key::step, step_ref);
        self.delete(Key::step_output, step_ref);
        if self.run.waits.steps > 0 {
            self.delete(Key::waiting_step, step_ref);
        }
        Ok(())
    }

    /// Deletes a hidden run's rows until the work budget is spent. The run's entry in the expiry
    /// index is deleted last, so that the leader finds a partly deleted run again and continues.
    pub fn delete_rows(mut self) -> Result<(), StoreError> {
        while self.has_budget() {
            self.spend(1);
            if let Some(page) = self.run.history_pages.checked_sub(1) {
                self.delete(Key::run_history, page);
                self.run.history_pages = page;
            } else if let Some(page) = self.run.worklist.next() {
                self.delete(Key::worklist, page);
            } else if let Some(step) = self.run.loaded.checked_sub(1) {
                self.delete_last_step(step)?;
            } else {
                self.shard.rows.delete(Key::run(self.shard.group, self.id));
                self.delete(Key::run_head, 0);
                self.delete(Key::run_input, 0);
                self.delete(Key::run_output, 0);
                self.set_expiry(None);
                return self.shard.count_run(self.spec.owner, self.counted_bytes, 0);
            }
        }
        self.store()
    }
}
