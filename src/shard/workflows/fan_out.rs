//! Fan-out steps, which run one child step per item. All child steps are created at once, but only
//! a limited number run at a time. Their outputs are gathered into a list, if it fits in one
//! value. Rows used: step, items, output.
//!
//! Children get their turn in index order. Those that have had it are *released*.
//!
//! Tasks are delivered concurrently. After a child with a job for an ordered queue, the next child
//! therefore starts only once the queue has accepted that job.
//!
//! Three separate limits apply:
//!
//! - The *budget* bounds how much one command does (`spend`, `spend_bytes`, `has_budget`). Once it
//!   is spent, a later command continues with the steps on the worklist.
//! - The run's *size limit* bounds its steps and its data (`reserve_bytes`).
//! - The *quotas* bound a client's and a namespace's usage (`check_quota`, `may_start_step`).
//!   `add_stored_bytes` adds to that usage.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::StepRef;
use boomerang_schema::rows::workflows::{FanOut, ITEMS_PER_PAGE, ItemsRow, StepRow, ValueRow};
use boomerang_workflow::{
    Child, FanOutSpec, Json, Scope, Step, StepNumber, StepState, VALUE_BYTES_MAX,
};

use super::compensation::NOTHING_TO_UNDO;
use super::driver::{Driver, StepError, failure_reason};
use super::lifecycle::outcome_of;

/// Number of child steps that can be created for one unit of the budget.
const CHILDREN_PER_UNIT: usize = 32;
/// Size charged to the quota for a child step's row.
const CHILD_BYTES: usize = 128;

fn item_bytes(children: &[Child]) -> usize {
    children.iter().map(|child| child.item.as_str().len()).sum()
}

/// The number of released children that have ended, whatever their outcome.
fn ended_children(fan_out: &FanOut) -> u32 {
    fan_out.ended.ended()
}

impl Driver<'_, '_, '_> {
    /// Creates a step's child steps and marks the step as running. The children start when the step
    /// is next evaluated.
    pub fn fan_out(
        &mut self,
        step_ref: StepRef,
        spec: &FanOutSpec,
        row: &mut StepRow,
        scope: &Scope,
    ) -> Result<(), StepError> {
        // After a retry, the child steps may already exist.
        if row.fan_out.is_none() {
            let children = self.list_children(spec, scope)?;
            self.charge_for_children(&children)?;
            for (page, items) in (0..).zip(children.chunks(ITEMS_PER_PAGE as usize)) {
                let page_ref = StepRef::child(step_ref.step, page);
                self.put(Key::step_items, page_ref, &ItemsRow(items.to_vec()));
            }
            let count =
                u32::try_from(children.len()).expect("the child count is within the size limit");
            self.run.counts[StepState::Ready as usize] += count;
            row.fan_out = Some(FanOut { count, ..FanOut::default() });
        }
        self.set_state(step_ref, row, StepState::Running, String::new());
        self.worklist.push_back(step_ref);
        Ok(())
    }

    /// Evaluates the step's list of items, and returns one child per item.
    fn list_children(&mut self, spec: &FanOutSpec, scope: &Scope) -> Result<Vec<Child>, StepError> {
        let children = match spec.oversized_source(scope) {
            // The items are another fan-out's outputs, which did not fit in one list. Each child
            // reads its item when it starts.
            Some(source) => {
                let count = self.step(source)?.children() as usize;
                vec![Child { work: 0, item: Json::default() }; count]
            }
            None => self
                .render(scope, |scope| spec.children(scope))
                .inspect_err(|_| self.spend_bytes(VALUE_BYTES_MAX))?,
        };
        Ok(children)
    }

    /// Counts new children against all three limits. Fails the step if they exceed the run's size
    /// limit or a quota.
    fn charge_for_children(&mut self, children: &[Child]) -> Result<(), StepError> {
        self.spend(children.len() / CHILDREN_PER_UNIT);
        let limit = self.spec.size_limit.steps;
        let existing_steps = u64::from(self.run.counts.iter().sum::<u32>());
        if existing_steps + children.len() as u64 > limit {
            return Err(StepError::Failed(format!(
                "the run would exceed its limit of {limit} steps and children"
            )));
        }
        // The size limit counts only the items. The quotas also count the children's rows.
        let size_limit_bytes = item_bytes(children);
        let quota_bytes = size_limit_bytes + children.len() * CHILD_BYTES;
        self.check_quota(quota_bytes)?;
        self.reserve_bytes(size_limit_bytes)?;
        self.add_stored_bytes(quota_bytes);
        Ok(())
    }

    /// Starts or cancels child steps, and ends the parent step when all of them have ended.
    pub fn advance_children(
        &mut self,
        step_ref: StepRef,
        step: &Step,
        row: &mut StepRow,
        cancel: Option<String>,
    ) -> Result<(), StepError> {
        let (Some(fan_out), Some(spec)) = (&mut row.fan_out, &step.fan_out) else { return Ok(()) };
        if ended_children(fan_out) < fan_out.count {
            if cancel.is_some() {
                self.stop_children(step_ref, fan_out);
            } else if !self.run.is_paused {
                self.start_children(step_ref, step, spec, fan_out)?;
            }
            return Ok(());
        }
        let state = outcome_of(&fan_out.ended);
        let has_output = state == StepState::Succeeded || step.compensation.is_some();
        if has_output && spec.collects_outputs && !self.gather(step_ref, fan_out)? {
            self.worklist.push_back(step_ref);
            return Ok(());
        }
        let reason = match state {
            StepState::Failed => {
                format!("{} of {} children failed", fan_out.ended.failed, fan_out.count)
            }
            StepState::Cancelled => {
                cancel.unwrap_or_else(|| "some child steps were cancelled".to_owned())
            }
            _ if fan_out.is_oversized => "the outputs are too large to combine".to_owned(),
            _ => String::new(),
        };
        Ok(self.end_step(step_ref, step, row, state, reason)?)
    }

    /// Releases all children, and puts the next page of them on the worklist to be cancelled.
    fn stop_children(&mut self, step_ref: StepRef, fan_out: &mut FanOut) {
        let until = fan_out.count.min(fan_out.stopped + ITEMS_PER_PAGE);
        self.worklist
            .extend((fan_out.stopped..until).map(|index| StepRef::child(step_ref.step, index)));
        fan_out.released = fan_out.count;
        fan_out.stopped = until;
        if until < fan_out.count {
            self.worklist.push_back(step_ref);
        }
    }

    /// Starts child steps from one page of items. Handles at least one child even if the budget
    /// is spent, provided that the step's concurrency `limit` and the quotas allow it.
    fn start_children(
        &mut self,
        step_ref: StepRef,
        step: &Step,
        spec: &FanOutSpec,
        fan_out: &mut FanOut,
    ) -> Result<(), StepError> {
        // Each child that has ended lets one more start.
        let until = fan_out.count.min(ended_children(fan_out).saturating_add(spec.limit));
        if fan_out.released >= until {
            return Ok(());
        }
        if let Some(previous) = fan_out.released.checked_sub(1)
            && !self.spec.ordered_queues.is_empty()
            && self.holds_back_next(step, &self.step(StepRef::child(step_ref.step, previous))?)
        {
            return Ok(());
        }
        if !self.may_start_step()? {
            self.defer_for_quota(step_ref.step);
            return Ok(());
        }
        let mut scope = self.step_scope(step)?;
        let source = spec.oversized_source(&scope);
        // A compensation with one child for each child of its step.
        let undoes = step.compensates.filter(|target| spec.source() == Some(target.step));
        let definition_bytes = self.step_definition(step_ref.step)?.bytes;
        let ItemsRow(items) = self.must_get(
            Key::step_items,
            StepRef::child(step_ref.step, fan_out.released / ITEMS_PER_PAGE),
        )?;
        self.spend_bytes(item_bytes(&items));
        for Child { work: action_index, item } in
            items.into_iter().skip((fan_out.released % ITEMS_PER_PAGE) as usize)
        {
            let child = StepRef::child(step_ref.step, fan_out.released);
            let mut row = self.step(child)?;
            self.spend(1);
            if let Some(target) = undoes
                && row.state == StepState::Ready
                && self.step(target.step)?.fan_out.is_some()
                && !self
                    .step(StepRef::child(target.step, fan_out.released))?
                    .may_have_effect(target.include_failed)
            {
                self.end_step(child, step, &mut row, StepState::Skipped, NOTHING_TO_UNDO.into())?;
                self.put(Key::step, child, &row);
            }
            if row.state == StepState::Ready && row.cancel.is_none() {
                // The step's templates are copied for each child, so charge for them each time.
                self.spend_bytes(definition_bytes);
                row.work = action_index;
                let item = match source {
                    Some(source) => self.output(StepRef::child(source, fan_out.released))?,
                    None => item,
                };
                scope.item = Some((fan_out.released, item));
                if let Some(reason) =
                    failure_reason(self.start_step(child, step, &mut row, &scope))?
                {
                    self.end_step(child, step, &mut row, StepState::Failed, reason)?;
                }
                self.put(Key::step, child, &row);
            }
            fan_out.released += 1;
            if row.state != StepState::Running {
                self.worklist.push_back(child);
            }
            if self.holds_back_next(step, &row) {
                return Ok(());
            }
            // Stop after a failed child too, because its failure may have stopped the whole run.
            if fan_out.released == until
                || row.state == StepState::Failed
                || !self.has_budget()
                || !self.may_start_step()?
            {
                break;
            }
        }
        if fan_out.released < until {
            self.worklist.push_back(step_ref);
        }
        Ok(())
    }

    /// Whether a child has yet to submit its job to an ordered queue.
    fn holds_back_next(&self, step: &Step, child: &StepRow) -> bool {
        // `step.work` lists the step's alternative actions, of which each child performs one.
        let queue = step.work[usize::from(child.work)].queue();
        // `link` gets the job's ID once the queue has accepted the job.
        let is_submitted = child.link.is_some();
        child.state == StepState::Running
            && !is_submitted
            && queue.is_some_and(|queue| self.spec.ordered_queues.contains(queue))
    }

    /// Continues a fan-out that may be waiting for the job that a child has just submitted.
    pub fn release_next_child(mut self, step: StepNumber) -> Result<(), StoreError> {
        if self.spec.ordered_queues.is_empty() {
            return Ok(());
        }
        self.worklist.push_back(step.into());
        self.drive()
    }

    /// Appends a batch of child outputs to the parent step's output list. Returns true when the
    /// list is complete, or was discarded because it does not fit in one value.
    fn gather(&mut self, step_ref: StepRef, fan_out: &mut FanOut) -> Result<bool, StepError> {
        let mut list = if fan_out.gathered == 0 {
            b"[".to_vec()
        } else {
            self.value(Key::step_output, step_ref)?.to_vec()
        };
        for index in fan_out.gathered..fan_out.count.min(fan_out.gathered + ITEMS_PER_PAGE) {
            self.spend(1);
            let output = self.value(Key::step_output, StepRef::child(step_ref.step, index))?;
            list.extend((index > 0).then_some(b','));
            list.extend_from_slice(if output.is_empty() { &b"null"[..] } else { &output[..] });
            if list.len() >= VALUE_BYTES_MAX {
                break;
            }
            fan_out.gathered = index + 1;
        }
        let is_complete = fan_out.gathered == fan_out.count;
        if is_complete || list.len() >= VALUE_BYTES_MAX {
            list.push(b']');
            // This also checks the depth: the list is nested one level deeper than its items.
            if Json::value("output", &list).is_err() {
                fan_out.is_oversized = true;
                self.delete(Key::step_output, step_ref);
                return Ok(true);
            }
            self.add_stored_bytes(list.len());
        }
        self.put(Key::step_output, step_ref, &ValueRow(list.into()));
        Ok(is_complete)
    }

    /// Counts a finished child in its parent, exactly once.
    ///
    /// A child can end before its turn to start, for example if it is cancelled. Such a child is
    /// not counted until its turn comes. Each counted child lets another one start, so counting it
    /// earlier would exceed the step's concurrency limit.
    pub fn notify_parent(
        &mut self,
        number: StepNumber,
        index: u32,
        step: &Step,
        child: &mut StepRow,
    ) -> Result<(), StoreError> {
        let mut parent = self.step(number)?;
        if let Some(fan_out) = parent
            .fan_out
            .as_mut()
            .filter(|fan_out| child.notified == 0 && index < fan_out.released)
        {
            fan_out.ended.add(child.state, step.on_failure);
            child.notified = 1;
            parent.attempts = parent.attempts.max(child.attempts);
            self.put(Key::step, number, &parent);
            if self.worklist.back() != Some(&StepRef::from(number)) {
                self.worklist.push_back(number.into());
            }
        }
        Ok(())
    }
}
