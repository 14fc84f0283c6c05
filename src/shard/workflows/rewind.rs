//! Taking back what an ended run has stored, a row or two at a time: part of it for a retry, all of it when the run has expired.

use boomerang_schema::StoreError;
use boomerang_schema::keys::workflows::{At, Part};
use boomerang_schema::rows::workflows::{FanOut, ITEMS_PER_PAGE, Phase, Rewind, StepRow};
use boomerang_task::workflow::{StepNumber, StepState};

use super::driver::Driver;

impl Driver<'_, '_, '_> {
    /// One turn of a retry; `None` after the last. Steps are numbered so that each comes after its predecessors: one that finds
    /// a predecessor set back is set back too.
    pub fn rewind(&mut self, mut rewind: Rewind) -> Result<Option<Rewind>, StoreError> {
        let Rewind { from, step, before, .. } = rewind;
        if step == self.spec.step_count {
            self.record(None, "rewound", "", None);
            return Ok(None);
        }
        let plan = self.plan(step)?;
        if let Some(&earlier) = plan.edges.after.get(rewind.seen as usize) {
            // No failed step stays, so the rule for failures makes no difference.
            rewind.before.add(self.step(earlier)?.state, plan.step.on_failure);
            rewind.seen += 1;
            return Ok(Some(rewind));
        }
        let mut row = self.step(step)?;
        let is_outdated = before.ended() < plan.step.waits_for || [from, self.spec.finally].contains(&Some(step));
        if !is_outdated && !matches!(row.state, StepState::Failed | StepState::Cancelled) {
            self.run.ended.add(row.state, plan.step.on_failure);
            row.told = u32::try_from(plan.edges.next.len()).expect("no more than there are steps");
        } else if self.take_back_child(step, &mut row, !is_outdated)? {
            return Ok(Some(rewind));
        } else {
            self.recount(row.state, StepState::Waiting);
            self.delete(Part::Output, step);
            let fan = row.fan.filter(|_| !is_outdated).map(|fan| FanOut { count: fan.count, ..FanOut::default() });
            row = StepRow { before, fan, ..StepRow::new(step.into()) };
        }
        self.put(Part::Step, step, &row);
        Ok(Some(Rewind { from, step: step + 1, ..Rewind::default() }))
    }

    /// Takes back the last released child; false if none is left. With `keeps_items` it is ready again, unless it has succeeded.
    fn take_back_child(
        &mut self,
        step: StepNumber,
        parent: &mut StepRow,
        keeps_items: bool,
    ) -> Result<bool, StoreError> {
        let Some(fan) = parent.fan.as_mut().filter(|fan| fan.released > 0) else { return Ok(false) };
        fan.released -= 1;
        let (index, at) = (fan.released, At::child(step, fan.released));
        let child = self.step(at)?;
        if keeps_items && child.state == StepState::Succeeded {
            self.put(Part::Step, at, &StepRow { told: 0, ..child });
        } else {
            self.delete(Part::Step, at);
            self.delete(Part::Output, at);
            self.recount(child.state, StepState::Ready);
        }
        if !keeps_items {
            fan.count = index;
            self.run.counts[StepState::Ready as usize] -= 1;
            if index.is_multiple_of(ITEMS_PER_PAGE) {
                self.delete(Part::Items, At::child(step, index / ITEMS_PER_PAGE));
            }
        }
        self.put(Part::Step, step, &*parent);
        Ok(true)
    }

    /// Removes rows of an expired run as far as the budget goes, and its expiry last.
    pub fn forget(mut self) -> Result<(), StoreError> {
        if self.run.expiry_ms.is_none_or(|expiry_ms| expiry_ms > self.now_ms) {
            return Ok(());
        }
        if std::mem::replace(&mut self.run.phase, Phase::Forgotten) == Phase::Ended {
            for key in self.list_keys().into_iter().chain(self.holder_key()) {
                self.shard.rows.delete(key);
            }
        }
        while self.has_budget() {
            self.spend(1);
            if let Some(page) = self.run.history_pages.checked_sub(1) {
                self.delete(Part::History, page);
                self.run.history_pages = page;
            } else if let Some(step) = self.run.loaded.checked_sub(1) {
                let mut row = self.step(step)?;
                if !self.take_back_child(step, &mut row, false)? {
                    [Part::Plan, Part::Step, Part::Output].into_iter().for_each(|part| self.delete(part, step));
                    self.run.loaded = step;
                }
            } else {
                [Part::Run, Part::Head, Part::Input, Part::Result].into_iter().for_each(|part| self.delete(part, 0));
                self.set_expiry(None);
                return self.shard.count_run(self.spec.owner, self.counted_bytes, 0);
            }
        }
        self.store()
    }
}
