//! Incrementally removes a finished run's state: some of it for a retry, or all of it when the run
//! expires. Each iteration changes only a few rows.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::StepRef;
use boomerang_schema::rows::workflows::{FanOut, ITEMS_PER_PAGE, Phase, Rewind, StepRow};
use boomerang_workflow::{StepNumber, StepState};

use super::driver::Driver;

impl Driver<'_, '_, '_> {
    /// Performs one iteration of resetting steps for a retry. Returns `None` when all steps are
    /// processed.
    ///
    /// Steps are numbered in topological order, so a single pass is enough: a step is reset if any
    /// of its predecessors was reset.
    pub fn rewind(&mut self, mut rewind: Rewind) -> Result<Option<Rewind>, StoreError> {
        let Rewind { from, step, predecessors, .. } = rewind;
        if step == self.spec.step_count {
            self.record(None, "rewound", "", None);
            return Ok(None);
        }
        let definition = self.step_definition(step)?;
        if let Some(&predecessor) = definition.edges.after.get(rewind.checked as usize) {
            // The `on_failure` argument matters only for a failed step. It is ignored here, because
            // every failed predecessor has already been reset.
            rewind.predecessors.add(self.step(predecessor)?.state, definition.step.on_failure);
            rewind.checked += 1;
            return Ok(Some(rewind));
        }
        let mut row = self.step(step)?;
        // A step is *undone* if it was compensated or one of its predecessors was reset. So are
        // `finally` and the compensations, except those that a retry of a compensation keeps. A
        // step is *outdated* if it is undone or the retry starts from it. It then runs again even
        // if it succeeded.
        let retries_compensation = from.is_some_and(|from| self.spec.compensations.contains(&from));
        let is_undone = if retries_compensation {
            self.spec.finally == Some(step) || row.state == StepState::Omitted
        } else {
            predecessors.ended() < definition.step.waits_for
                || self.is_cleanup(step)
                || self.is_compensated(&definition.step)?
        };
        let is_outdated = is_undone || from == Some(step) && !retries_compensation;
        // A client cancels a compensation to skip it, so it runs again only if it is named.
        let is_unfinished = row.state == StepState::Failed
            || row.state == StepState::Cancelled && (!retries_compensation || from == Some(step));
        if !is_outdated && !is_unfinished {
            if !self.is_cleanup(step) {
                self.run.ended.add(row.state, definition.step.on_failure);
            }
            row.notified = u32::try_from(definition.edges.next.len())
                .expect("the successor count is at most the step count");
        } else if self.reset_last_child(step, &mut row, !is_outdated)? {
            return Ok(Some(rewind));
        } else {
            self.recount(row.state, StepState::Waiting);
            if row.report.is_none() {
                self.delete(Key::step_output, step);
            }
            let fan_out = row
                .fan_out
                .filter(|_| !is_outdated)
                .map(|fan_out| FanOut { count: fan_out.count, ..FanOut::default() });
            // An earlier attempt of a compensation may have undone its step, even if the
            // compensation never starts again. `is_compensated` reads that from the start time.
            let keeps_start_time = retries_compensation && definition.step.compensates.is_some();
            let started_ms = if keeps_start_time { row.started_ms } else { 0 };
            row = StepRow {
                predecessors,
                fan_out,
                started_ms,
                job_task: row.job_task.filter(|_| !is_undone),
                child_run: row.child_run.filter(|_| !is_outdated),
                report: row.report,
                ..StepRow::new(step.into())
            };
        }
        self.put(Key::step, step, &row);
        Ok(Some(Rewind { from, step: step + 1, ..Rewind::default() }))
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

    /// Deletes an expired run's rows until the work budget is spent. The run's entry in the expiry
    /// index is deleted last, so that the leader finds a partly deleted run again and continues
    /// pruning it.
    pub fn prune(mut self) -> Result<(), StoreError> {
        if self.run.expiry_ms.is_none_or(|expiry_ms| expiry_ms > self.now_ms) {
            return Ok(());
        }
        if std::mem::replace(&mut self.run.phase, Phase::Deleting) == Phase::Ended {
            self.update_listings(-1);
            if let Some(key) = self.idempotency_row_key() {
                self.shard.rows.delete(key);
            }
            self.forget_key()?;
        }
        while self.has_budget() {
            self.spend(1);
            if let Some(page) = self.run.history_pages.checked_sub(1) {
                self.delete(Key::run_history, page);
                self.run.history_pages = page;
            } else if let Some(step) = self.run.loaded.checked_sub(1) {
                let mut row = self.step(step)?;
                if !self.reset_last_child(step, &mut row, false)? {
                    self.delete(Key::step_definition, step);
                    self.delete(Key::step, step);
                    self.delete(Key::step_output, step);
                    self.run.loaded = step;
                }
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
