//! Groups the operations and deliveries of a history by timetable and by workflow run.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::history::flows::{
    Attempt, LedgerEntry, State, Step, StepView, TimetableSpec, WorkflowCall, WorkflowCallResult,
};
use crate::history::{Call, CallResult, EventType, History, Token};
use crate::oracle;

#[derive(Clone, Copy)]
pub(super) struct Arrival<'h> {
    pub index: u64,
    pub at_us: u64,
    pub attempt: &'h Attempt,
}

pub(super) struct Timetable<'h> {
    pub spec: &'h TimetableSpec,
    /// Event index of the first request to create the timetable.
    pub index: u64,
    pub called_us: u64,
    pub acknowledged_us: Option<u64>,
    /// Every due time, with its deliveries. The due times come from the oracle, the harness's
    /// independent implementation of timetables.
    pub due_times: BTreeMap<u64, Vec<Arrival<'h>>>,
    /// The distinct task history entries from all reads, keyed by due time, occurrence and final
    /// state.
    pub ledger: BTreeMap<(u64, u64, State), &'h LedgerEntry>,
}

#[derive(Default)]
pub(super) struct Run<'h> {
    pub steps: &'h [Step],
    /// Event index of the last read that found the run. If no read found it, the index of the first
    /// request to start it.
    pub index: u64,
    pub is_acknowledged: bool,
    pub may_be_cancelled: bool,
    /// Responses to cancels, with their event indexes.
    pub cancels: Vec<(u64, &'h WorkflowCallResult)>,
    /// `None` if no read found the run.
    pub state: Option<State>,
    /// The steps as the last read reported them, by step ID.
    pub views: BTreeMap<&'h str, &'h StepView>,
    /// Deliveries by the name that the receiver saw: a step's ID, or a child's name such as `a[3]`.
    /// The checkers refer to such a name as a "call". See [`Step::calls`].
    pub arrivals: BTreeMap<&'h str, Vec<Arrival<'h>>>,
}

impl<'h> Run<'h> {
    pub fn has_ended(&self) -> bool {
        self.state.is_some_and(|state| state != State::Open)
    }

    pub fn state_of(&self, step: &str) -> State {
        self.views.get(step).map_or(State::Open, |view| view.state)
    }

    pub fn output_of(&self, step: &str) -> Value {
        self.views.get(step).map_or(Value::Null, |view| view.output.clone())
    }

    pub fn arrivals_of(&self, call: &str) -> &[Arrival<'h>] {
        self.arrivals.get(call).map(Vec::as_slice).unwrap_or_default()
    }

    /// The delivery whose response the cluster stored as the step's output.
    pub fn recorded_delivery(&self, call: &str) -> Option<Arrival<'h>> {
        let output = self.views.get(call)?.output.as_str()?;
        self.arrivals_of(call)
            .iter()
            .find(|arrival| arrival.attempt.output.as_deref() == Some(output))
            .copied()
    }
}

/// Returns the timetables, keyed by the token that the workload assigned. Also returns the
/// unexpected deliveries: those for an unknown timetable, or for a time at which it is not due.
pub(super) fn timetables(history: &History) -> (BTreeMap<Token, Timetable<'_>>, Vec<Arrival<'_>>) {
    let mut all: BTreeMap<Token, Timetable<'_>> = BTreeMap::new();
    for operation in history.operations() {
        match (operation.call, operation.result()) {
            (Call::Flow(WorkflowCall::PutTimetable { token, table: spec }), result)
                if !operation.failed() =>
            {
                let timetable = all.entry(*token).or_insert_with(|| Timetable {
                    spec,
                    index: operation.call_index,
                    called_us: operation.called_us,
                    acknowledged_us: None,
                    due_times: oracle::due_times(spec)
                        .into_iter()
                        .map(|due_ms| (due_ms, Vec::new()))
                        .collect(),
                    ledger: BTreeMap::new(),
                });
                timetable.acknowledged_us =
                    timetable.acknowledged_us.or(result.and(operation.ended_us()));
            }
            (
                Call::Flow(WorkflowCall::GetLedger { token, .. }),
                Some(CallResult::Flow(WorkflowCallResult::Ledger { entries })),
            ) => {
                let Some(timetable) = all.get_mut(token) else { continue };
                timetable.ledger.extend(
                    entries
                        .iter()
                        .map(|entry| ((entry.due_ms, entry.occurrence, entry.state), entry)),
                );
            }
            _ => {}
        }
    }
    let mut unexpected = Vec::new();
    for arrival in arrivals(history).filter(|arrival| arrival.attempt.step.is_none()) {
        let Attempt { token, due_ms, .. } = *arrival.attempt;
        match all.get_mut(&token).and_then(|timetable| timetable.due_times.get_mut(&due_ms)) {
            Some(arrivals) => arrivals.push(arrival),
            None => unexpected.push(arrival),
        }
    }
    (all, unexpected)
}

/// Returns the workflow runs, keyed by the token that the workload assigned. A run's `steps` is
/// empty if the workload never started the run or the cluster rejected the start request.
pub(super) fn runs(history: &History) -> BTreeMap<Token, Run<'_>> {
    let mut definitions: BTreeMap<(&str, u64), &[Step]> = BTreeMap::new();
    let mut all: BTreeMap<Token, Run<'_>> = BTreeMap::new();
    for operation in history.operations().into_iter().filter(|operation| !operation.failed()) {
        let Call::Flow(call) = operation.call else { continue };
        let result = if let Some(CallResult::Flow(result)) = operation.result() {
            Some(result)
        } else {
            None
        };
        let index = operation.end.map_or(operation.call_index, |(_, _, index)| index);
        match (call, result) {
            (
                WorkflowCall::PutWorkflow { name, steps },
                Some(WorkflowCallResult::Stored { version }),
            ) => {
                definitions.insert((name.as_str(), *version), steps.as_slice());
            }
            (WorkflowCall::StartRun { token, name, version }, _) => {
                let steps =
                    definitions.get(&(name.as_str(), *version)).copied().unwrap_or_default();
                all.entry(*token)
                    .or_insert_with(|| Run { steps, index, ..Run::default() })
                    .is_acknowledged |= result.is_some();
            }
            (WorkflowCall::CancelRun { token, .. }, _) => {
                let run = all.entry(*token).or_default();
                run.may_be_cancelled |= result != Some(&WorkflowCallResult::TooLate);
                run.cancels.extend(result.map(|result| (index, result)));
            }
            (
                WorkflowCall::GetRun { token, .. },
                Some(WorkflowCallResult::Run { state, steps }),
            ) => {
                let run = all.entry(*token).or_default();
                run.index = index;
                run.state = Some(*state);
                run.views = steps.iter().map(|view| (view.id.as_str(), view)).collect();
            }
            _ => {}
        }
    }
    for arrival in arrivals(history) {
        if let Some(step) = arrival.attempt.step.as_deref() {
            all.entry(arrival.attempt.token)
                .or_default()
                .arrivals
                .entry(step)
                .or_default()
                .push(arrival);
        }
    }
    all
}

fn arrivals(history: &History) -> impl Iterator<Item = Arrival<'_>> {
    (0..).zip(&history.events).filter_map(|(index, event)| match &event.kind {
        EventType::Reached(attempt) => Some(Arrival { index, at_us: event.at_us, attempt }),
        _ => None,
    })
}

/// Checks the deliveries of one occurrence or step. A repeated delivery is valid only as a retry,
/// or as a redelivery by a new leader. Returns a description of the problem otherwise.
pub(super) fn invalid_duplicate(arrivals: &[Arrival<'_>]) -> Option<&'static str> {
    let attempts = || arrivals.iter().map(|arrival| arrival.attempt);
    let identities: BTreeSet<_> =
        attempts().map(|attempt| (&attempt.task, attempt.occurrence)).collect();
    let attempt_term_pairs: BTreeSet<_> =
        attempts().map(|attempt| (attempt.number, attempt.fence.term)).collect();
    let by_fence: BTreeMap<_, _> =
        attempts().map(|attempt| (attempt.fence, attempt.number)).collect();
    if identities.len() > 1 {
        Some("was delivered as two tasks or occurrences")
    } else if attempt_term_pairs.len() < arrivals.len() {
        Some("was delivered twice with the same attempt and term")
    } else if by_fence.len() < arrivals.len() || !by_fence.values().is_sorted() {
        Some("was redelivered without a higher fencing token")
    } else {
        None
    }
}
