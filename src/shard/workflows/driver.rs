//! The driver holds one run's state while a command is applied to it: its rows, its worklist and
//! its work budget.
//!
//! A run's rows are keyed by their kind and a step. A row of the whole run, such as its input, uses
//! step 0, and a page of the worklist or history uses its page number.
//!
//! Work is measured in units. It costs one unit to evaluate a step, follow an edge between steps,
//! handle a child step, or read or write [`UNIT_BYTES`]. The budgets determine how far a log entry
//! advances a run. Replicas with different budgets would diverge, so the budgets are part of the
//! storage format.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use boomerang_core::{ClientId, InstantMs, Invalid, ItemId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::workflows::{RunRowKind, StepRef};
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::workflows::{
    Phase, Progress, RunEvent, RunHistoryRow, RunRow, RunSpec, StepDefinitionRow, StepRow,
    ValueRow, WorklistRow,
};
use boomerang_schema::table::StateRow;
use boomerang_workflow::{Json, Scope, Step, StepNumber, StepResult, StepState};
use bytes::Bytes;

use super::{EndedStep, RunTrace, RunUpdate};
use crate::{Effect, Shard};

const UNIT_BYTES: usize = 4 * 1024;
/// Work budget of one command.
const COMMAND_UNITS: usize = 256;
/// After a log entry has spent this many units, each further command gets only
/// `COMMAND_UNITS_REDUCED`, which is enough to advance a small run by one step.
const ENTRY_UNITS_SOFT_LIMIT: usize = 1_024;
const COMMAND_UNITS_REDUCED: usize = 16;
/// Work budget of a whole log entry.
const ENTRY_UNITS_MAX: usize = 8_192;
/// Maximum number of history pages per run. Each command writes at most one page. Events beyond the
/// limit are not recorded. Even the largest run stays below the limit, unless clients repeat
/// actions such as pause and retry many times.
const HISTORY_PAGES_MAX: u32 = 250_000;
/// Size charged for a history event, excluding its reason.
const HISTORY_EVENT_BYTES: usize = 32;

/// An error while evaluating a step.
pub(super) enum StepError {
    Store(StoreError),
    /// Fails the step with this reason.
    Failed(String),
}

impl From<StoreError> for StepError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<Invalid> for StepError {
    fn from(invalid: Invalid) -> Self {
        Self::Failed(invalid.to_string())
    }
}

/// Extracts a step's failure reason, if any, and propagates storage errors.
pub(super) fn failure_reason(result: Result<(), StepError>) -> Result<Option<String>, StoreError> {
    match result {
        Ok(()) => Ok(None),
        Err(StepError::Failed(reason)) => Ok(Some(reason)),
        Err(StepError::Store(error)) => Err(error),
    }
}

/// Changes to [`Driver::run`] and the worklist are lost unless [`Driver::store`] is called.
pub(super) struct Driver<'s, 'a, 'b> {
    pub shard: &'s mut Shard<'a, 'b>,
    pub id: ItemId,
    pub spec: RunSpec,
    pub run: Progress,
    pub now_ms: InstantMs,
    /// Steps to evaluate. They are processed before the stored worklist pages.
    pub worklist: VecDeque<StepRef>,
    /// The portion of [`Progress::stored_bytes`] already included in the client's usage.
    pub counted_bytes: u64,
    /// Becomes [`RunTrace::ended_steps`].
    pub ended_steps: Vec<EndedStep>,
    phase_before: Phase,
    /// The current command stops when the units spent by the whole log entry reach this value.
    units_max: usize,
    history: Vec<RunEvent>,
    cached_definition: Option<(StepNumber, Rc<StepDefinitionRow>)>,
}

impl<'s, 'a, 'b> Driver<'s, 'a, 'b> {
    pub fn new(
        shard: &'s mut Shard<'a, 'b>,
        id: ItemId,
        RunRow { spec, progress: run }: RunRow,
    ) -> Self {
        let budget = if shard.run_units < ENTRY_UNITS_SOFT_LIMIT {
            COMMAND_UNITS
        } else {
            COMMAND_UNITS_REDUCED
        };
        Self {
            now_ms: shard.meta.now_ms,
            units_max: (shard.run_units + budget).min(ENTRY_UNITS_MAX),
            counted_bytes: run.stored_bytes,
            phase_before: run.phase,
            shard,
            id,
            spec,
            run,
            worklist: VecDeque::new(),
            ended_steps: Vec::new(),
            history: Vec::new(),
            cached_definition: None,
        }
    }

    pub fn open(shard: &'s mut Shard<'a, 'b>, id: ItemId) -> Result<Option<Self>, StoreError> {
        let Some(row) = shard.rows.get(&Key::run(shard.group, id))? else {
            return Ok(None);
        };
        Ok(Some(Self::new(shard, id, row)))
    }

    /// Opens a run that another row references. A missing run is reported as corruption.
    pub fn open_existing(shard: &'s mut Shard<'a, 'b>, id: ItemId) -> Result<Self, StoreError> {
        let row = shard.rows.require(&Key::run(shard.group, id))?;
        Ok(Self::new(shard, id, row))
    }

    pub fn has_budget(&self) -> bool {
        self.shard.run_units < self.units_max
    }

    pub fn spend(&mut self, units: usize) {
        self.shard.run_units += units;
    }

    pub fn spend_bytes(&mut self, bytes: usize) {
        self.spend(bytes / UNIT_BYTES);
    }

    /// Counts `bytes` of new data against the run's size limit. Fails the step if the data would
    /// exceed that limit or a quota.
    pub fn reserve_bytes(&mut self, bytes: usize) -> Result<(), StepError> {
        self.spend_bytes(bytes);
        let limit = self.spec.size_limit.bytes;
        // `finally` is exempt: it is a single step, and must run even under the smallest limit.
        if self.run.phase != Phase::Closing && self.run.bytes + bytes as u64 > limit {
            return Err(StepError::Failed(format!(
                "the payloads and outputs of the run exceed its limit of {limit} bytes"
            )));
        }
        self.check_quota(bytes)?;
        self.run.bytes += bytes as u64;
        Ok(())
    }

    fn key<K>(&self, kind: RunRowKind<K>, step_ref: impl Into<StepRef>) -> RowKey<K> {
        kind(self.shard.group, self.id, step_ref.into())
    }

    pub fn must_get<K: StateRow>(
        &self,
        kind: RunRowKind<K>,
        step_ref: impl Into<StepRef>,
    ) -> Result<K::Value, StoreError> {
        self.shard.rows.require(&self.key(kind, step_ref))
    }

    pub fn put<K: StateRow>(
        &mut self,
        kind: RunRowKind<K>,
        step_ref: impl Into<StepRef>,
        row: &K::Value,
    ) {
        self.shard.rows.put(self.key(kind, step_ref), row);
    }

    pub fn delete<K: StateRow>(&mut self, kind: RunRowKind<K>, step_ref: impl Into<StepRef>) {
        self.shard.rows.delete(self.key(kind, step_ref));
    }

    pub fn step(&self, step_ref: impl Into<StepRef>) -> Result<StepRow, StoreError> {
        let step_ref: StepRef = step_ref.into();
        let stored = self.shard.rows.get(&self.key(Key::step, step_ref))?;
        Ok(stored.unwrap_or_else(|| StepRow::new(step_ref)))
    }

    pub fn step_definition(
        &mut self,
        step: StepNumber,
    ) -> Result<Rc<StepDefinitionRow>, StoreError> {
        if let Some((_, definition)) =
            self.cached_definition.as_ref().filter(|(cached_step, _)| *cached_step == step)
        {
            return Ok(definition.clone());
        }
        let definition: Rc<StepDefinitionRow> = Rc::new(self.must_get(Key::step_definition, step)?);
        self.spend_bytes(definition.bytes);
        self.cached_definition = Some((step, definition.clone()));
        Ok(definition)
    }

    /// Reads an input or output value. Returns empty bytes if the row does not exist.
    pub fn value<K: StateRow<Value = ValueRow>>(
        &mut self,
        kind: RunRowKind<K>,
        step_ref: impl Into<StepRef>,
    ) -> Result<Bytes, StoreError> {
        let ValueRow(value) = self.shard.rows.get(&self.key(kind, step_ref))?.unwrap_or_default();
        self.spend_bytes(value.len());
        Ok(value)
    }

    /// Collects the values that templates can reference. These include the run's input, the results
    /// of the steps in `reads`, and the step tokens of the steps in `tokens`.
    pub fn scope(
        &mut self,
        reads: &[StepNumber],
        child_reads: &BTreeSet<(StepNumber, u32)>,
        tokens: &[StepNumber],
        undoes: Option<StepNumber>,
    ) -> Result<Scope, StepError> {
        self.spend(reads.len() + tokens.len());
        let mut scope = Scope {
            run_id: self.id.to_string(),
            run_labels: self.spec.tags.labels().to_vec(),
            input: Json::value("input", &self.value(Key::run_input, 0)?)?,
            tokens: tokens.iter().map(|step| (*step, self.spec.token(self.id, *step))).collect(),
            run_state: self.run.verdict.map_or("", StepState::name),
            run_reason: self.run.reason.clone(),
            ..Scope::default()
        };
        for &step in reads {
            let StepRow { state, reason, fan_out, report, .. } = self.step(step)?;
            let output_step =
                if Fault::WrongOutput.is_on() { step.saturating_sub(1) } else { step };
            // Only its compensation sees the outputs of a fan-out that has not succeeded.
            let is_visible = state == StepState::Succeeded || undoes == Some(step);
            let output = match is_visible && report.is_none() {
                true => self.output(output_step.into())?,
                false => Json::default(),
            };
            let mut child_outputs = None;
            if let Some(fan_out) = fan_out.filter(|fan_out| fan_out.is_oversized && is_visible) {
                let outputs = child_outputs.insert(BTreeMap::new());
                for &(_, index) in child_reads.range((step, 0)..(step, fan_out.count)) {
                    self.spend(1);
                    outputs.insert(index, self.output(StepRef::child(step, index))?);
                }
            }
            scope.steps.insert(step, StepResult { state, reason, output, child_outputs });
        }
        Ok(scope)
    }

    /// The values that the templates of `step` can read.
    pub fn step_scope(&mut self, step: &Step) -> Result<Scope, StepError> {
        let undoes = step.compensates.map(|target| target.step);
        self.scope(&step.reads, &step.child_reads, &step.tokens, undoes)
    }

    /// The output of a step that has ended, or `null` if it has none.
    pub fn output(&mut self, step_ref: StepRef) -> Result<Json, StepError> {
        Ok(Json::value("output", &self.value(Key::step_output, step_ref)?)?)
    }

    /// Calls `render`, and charges the work budget for the bytes that `render` scanned in `scope`.
    /// The charge applies even if rendering fails.
    pub fn render<T>(&mut self, scope: &Scope, render: impl FnOnce(&Scope) -> T) -> T {
        let rendered = render(scope);
        self.spend_bytes(scope.scanned.take());
        rendered
    }

    /// Updates the per-state step counts for a transition.
    pub fn recount(&mut self, from: StepState, to: StepState) {
        self.run.counts[from as usize] -= 1;
        self.run.counts[to as usize] += 1;
    }

    /// Adds an event to the run's history. `step_ref` is `None` for an event of the run itself.
    pub fn record(
        &mut self,
        step_ref: Option<StepRef>,
        event: &str,
        reason: &str,
        client: Option<&ClientId>,
    ) {
        self.history.push(RunEvent {
            step_ref,
            event: event.to_owned(),
            reason: reason.to_owned(),
            client: client.cloned(),
        });
    }

    /// Sets or clears the time at which the run is deleted, and updates the expiry index.
    pub fn set_expiry(&mut self, expiry_ms: Option<InstantMs>) {
        let group = self.shard.group;
        let id = self.id;
        let key = |at_ms| Key::run_expiry(group, at_ms, id);
        let previous_ms = std::mem::replace(&mut self.run.expiry_ms, expiry_ms);
        self.shard.rows.move_entry(previous_ms.map(key), expiry_ms.map(key));
    }

    /// Writes the run, its remaining worklist and its new history events. Also updates the client's
    /// usage, and emits a [`RunUpdate`] if clients can see a change.
    pub fn store(mut self) -> Result<(), StoreError> {
        for page in Vec::from(std::mem::take(&mut self.worklist)).chunks(COMMAND_UNITS) {
            self.put(Key::worklist, self.run.worklist.end, &WorklistRow(page.to_vec()));
            self.run.worklist.end += 1;
        }
        let history = std::mem::take(&mut self.history);
        let has_changed = !history.is_empty() || self.run.phase != self.phase_before;
        if !history.is_empty() && self.run.history_pages < HISTORY_PAGES_MAX {
            self.add_stored_bytes(
                history.iter().map(|event| HISTORY_EVENT_BYTES + event.reason.len()).sum(),
            );
            self.put(
                Key::run_history,
                self.run.history_pages,
                &RunHistoryRow(self.now_ms, history),
            );
            self.run.history_pages += 1;
        }
        let Self { shard, id, spec, run, now_ms, phase_before, counted_bytes, ended_steps, .. } =
            self;
        shard.count_run(spec.owner, counted_bytes, run.stored_bytes)?;
        shard.meta.active_runs = (shard.meta.active_runs + u64::from(run.phase.is_live()))
            .saturating_sub(u64::from(phase_before.is_live()));
        if has_changed && run.phase.is_visible() {
            shard.effects.push(Effect::Run(Box::new(RunUpdate {
                id,
                owner: spec.owner,
                client: spec.client.clone(),
                author: spec.author,
                starter: spec.starter,
                workflow: spec.workflow.clone(),
                is_new: phase_before == Phase::Loading,
                end: run
                    .verdict
                    .filter(|_| run.phase == Phase::Ended)
                    .map(|verdict| (verdict, run.full_reason())),
                trace: spec.traceparent.clone().map(|traceparent| RunTrace {
                    traceparent,
                    retries: run.retries,
                    started_ms: run.started_ms,
                    now_ms,
                    ended_steps,
                }),
            })));
        }
        shard.rows.put(Key::run(shard.group, id), &RunRow { spec, progress: run });
        Ok(())
    }
}
