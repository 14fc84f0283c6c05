//! The children of a step: made as a closed set, begun up to a limit, and gathered. Touches: step, items, output.

use boomerang_schema::StoreError;
use boomerang_schema::keys::workflows::{At, Part};
use boomerang_schema::rows::workflows::{FanOut, ITEMS_PER_PAGE, ItemsRow, StepRow, ValueRow};
use boomerang_task::workflow::{Child, Fan, Json, Scope, Step, StepNumber, StepState, VALUE_BYTES_MAX};

use super::driver::{Driver, Halt, failure};
use super::lifecycle::verdict_of;

/// Children that cost one unit of work to make.
const CHILDREN_PER_UNIT: usize = 32;
/// What the row of a child counts for in a quota.
const CHILD_BYTES: usize = 128;

fn item_bytes(children: &[Child]) -> usize {
    children.iter().map(|child| child.item.as_str().len()).sum()
}

impl Driver<'_, '_, '_> {
    pub fn fan_out(&mut self, at: At, fan: &Fan, row: &mut StepRow, scope: &Scope) -> Result<(), Halt> {
        // After a retry it may have them already.
        if row.fan.is_none() {
            let children =
                self.render(scope, |scope| fan.children(scope)).inspect_err(|_| self.spend_bytes(VALUE_BYTES_MAX))?;
            self.spend(children.len() / CHILDREN_PER_UNIT);
            let limit = self.spec.budget.steps;
            if u64::from(self.run.counts.iter().sum::<u32>()) + children.len() as u64 > limit {
                return Err(Halt::Fails(format!("the run would exceed its budget of {limit} steps and children")));
            }
            let (of_items, of_rows) = (item_bytes(&children), children.len() * CHILD_BYTES);
            self.check_quota(of_items + of_rows)?;
            self.take_room(of_items)?;
            self.keep(of_items + of_rows);
            for (page, items) in (0..).zip(children.chunks(ITEMS_PER_PAGE as usize)) {
                self.put(Part::Items, At::child(at.step, page), &ItemsRow(items.to_vec()));
            }
            let count = u32::try_from(children.len()).expect("within the limit");
            self.run.counts[StepState::Ready as usize] += count;
            row.fan = Some(FanOut { count, ..FanOut::default() });
        }
        self.set_state(at, row, StepState::Running, String::new());
        self.agenda.push_back(at);
        Ok(())
    }

    /// Begins or stops children, and ends the step after the last of them.
    pub fn tend_children(
        &mut self,
        at: At,
        step: &Step,
        row: &mut StepRow,
        cancel: Option<String>,
    ) -> Result<(), Halt> {
        let (Some(fan), Some(rules)) = (&mut row.fan, &step.fan) else { return Ok(()) };
        if fan.ended.ended() < fan.count {
            if cancel.is_some() {
                self.stop_children(at, fan);
            } else if !self.run.is_paused {
                self.release_children(at, step, rules.limit, fan)?;
            }
            return Ok(());
        }
        let state = verdict_of(&fan.ended);
        let reason = match state {
            StepState::Failed => format!("{} of {} children failed", fan.ended.failed, fan.count),
            StepState::Cancelled => cancel.unwrap_or_else(|| "some of its children were cancelled".to_owned()),
            _ => String::new(),
        };
        if state == StepState::Succeeded && rules.gathers && !self.gather(at, fan)? {
            self.agenda.push_back(at);
            return Ok(());
        }
        Ok(self.end_step(at, step, row, state, reason)?)
    }

    fn stop_children(&mut self, at: At, fan: &mut FanOut) {
        let until = fan.count.min(fan.stopped + ITEMS_PER_PAGE);
        self.agenda.extend((fan.stopped..until).map(|index| At::child(at.step, index)));
        (fan.released, fan.stopped) = (fan.count, until);
        if until < fan.count {
            self.agenda.push_back(at);
        }
    }

    /// Begins children from one page of items, at least one if the limit allows it.
    fn release_children(&mut self, at: At, step: &Step, limit: u32, fan: &mut FanOut) -> Result<(), Halt> {
        let until = fan.count.min(fan.ended.ended().saturating_add(limit));
        if fan.released >= until {
            return Ok(());
        }
        if !self.may_begin()? {
            self.hold(at.step);
            return Ok(());
        }
        let mut scope = self.scope(&step.reads, &step.tokens)?;
        let plan_bytes = self.plan(at.step)?.bytes;
        let ItemsRow(items) = self.need(Part::Items, At::child(at.step, fan.released / ITEMS_PER_PAGE))?;
        self.spend_bytes(item_bytes(&items));
        for Child { work, item } in items.into_iter().skip((fan.released % ITEMS_PER_PAGE) as usize) {
            let child = At::child(at.step, fan.released);
            let mut row = self.step(child)?;
            self.spend(1);
            if row.state == StepState::Ready && row.cancel.is_none() {
                // Its templates are copied for each child.
                self.spend_bytes(plan_bytes);
                (row.work, scope.item) = (work, Some((fan.released, item)));
                if let Some(reason) = failure(self.begin(child, step, &mut row, &scope))? {
                    self.end_step(child, step, &mut row, StepState::Failed, reason)?;
                }
                self.put(Part::Step, child, &row);
            }
            fan.released += 1;
            if row.state != StepState::Running {
                self.agenda.push_back(child);
            }
            // A failure may have stopped the run.
            if fan.released == until || row.state == StepState::Failed || !self.has_budget() || !self.may_begin()? {
                break;
            }
        }
        if fan.released < until {
            self.agenda.push_back(at);
        }
        Ok(())
    }

    /// Appends outputs of children to that of their step; true once the list is complete.
    fn gather(&mut self, at: At, fan: &mut FanOut) -> Result<bool, Halt> {
        let mut list = if fan.gathered == 0 { b"[".to_vec() } else { self.value(Part::Output, at)?.to_vec() };
        for index in fan.gathered..fan.count.min(fan.gathered + ITEMS_PER_PAGE) {
            self.spend(1);
            let output = self.value(Part::Output, At::child(at.step, index))?;
            list.extend((index > 0).then_some(b','));
            list.extend_from_slice(if output.is_empty() { &b"null"[..] } else { &output[..] });
            if list.len() >= VALUE_BYTES_MAX {
                return Err(Halt::Fails(format!(
                    "output: those of its children exceed {VALUE_BYTES_MAX} bytes together"
                )));
            }
            fan.gathered = index + 1;
        }
        let is_complete = fan.gathered == fan.count;
        if is_complete {
            list.push(b']');
            // The list is nested one level deeper than any of its items.
            Json::value("output", &list)?;
            self.keep(list.len());
        }
        self.put(Part::Output, at, &ValueRow(list.into()));
        Ok(is_complete)
    }

    /// Counts the end of a child, once, and not before its turn: it would make room for one child too many.
    pub fn tell_parent(
        &mut self,
        number: StepNumber,
        index: u32,
        step: &Step,
        child: &mut StepRow,
    ) -> Result<(), StoreError> {
        let mut parent = self.step(number)?;
        if let Some(fan) = parent.fan.as_mut().filter(|fan| child.told == 0 && index < fan.released) {
            fan.ended.add(child.state, step.on_failure);
            child.told = 1;
            parent.attempts = parent.attempts.max(child.attempts);
            self.put(Part::Step, number, &parent);
            if self.agenda.back() != Some(&At::from(number)) {
                self.agenda.push_back(number.into());
            }
        }
        Ok(())
    }
}
