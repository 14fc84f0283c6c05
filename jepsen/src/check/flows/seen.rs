//! A history sorted by timetable and by run.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::history::flows::{Ask, Attempt, Entry, State, Step, StepView, Table, Told};
use crate::history::{Answer, Call, History, Token, What};
use crate::oracle;

#[derive(Clone, Copy)]
pub(super) struct Arrival<'h> {
    pub index: u64,
    pub at_us: u64,
    pub attempt: &'h Attempt,
}

pub(super) struct Timetable<'h> {
    pub table: &'h Table,
    /// Place of the first request for it.
    pub index: u64,
    pub called_us: u64,
    pub acknowledged_us: Option<u64>,
    /// Every instant that the oracle names, with what came for it.
    pub instants: BTreeMap<u64, Vec<Arrival<'h>>>,
    /// The lines of all reads, each once, by due instant, occurrence and end.
    pub ledger: BTreeMap<(u64, u64, State), &'h Entry>,
}

#[derive(Default)]
pub(super) struct Run<'h> {
    pub steps: &'h [Step],
    /// Place of the first request for it, or of the read of its end.
    pub index: u64,
    pub is_acknowledged: bool,
    pub may_be_cancelled: bool,
    /// The answers to cancels, with their places.
    pub cancels: Vec<(u64, &'h Told)>,
    /// `None` if it was never found.
    pub state: Option<State>,
    pub views: BTreeMap<&'h str, &'h StepView>,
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

    /// The delivery whose answer the cluster has stored.
    pub fn decisive(&self, call: &str) -> Option<Arrival<'h>> {
        let output = self.views.get(call)?.output.as_str()?;
        self.arrivals_of(call).iter().find(|arrival| arrival.attempt.output.as_deref() == Some(output)).copied()
    }
}

/// With the deliveries that belong to no instant of any of them.
pub(super) fn timetables(history: &History) -> (BTreeMap<Token, Timetable<'_>>, Vec<Arrival<'_>>) {
    let mut all: BTreeMap<Token, Timetable<'_>> = BTreeMap::new();
    for operation in history.operations() {
        match (operation.call, operation.answer()) {
            (Call::Flow(Ask::PutTimetable { token, table }), answer) if !operation.failed() => {
                let timetable = all.entry(*token).or_insert_with(|| Timetable {
                    table,
                    index: operation.call_index,
                    called_us: operation.called_us,
                    acknowledged_us: None,
                    instants: oracle::instants(table).into_iter().map(|due_ms| (due_ms, Vec::new())).collect(),
                    ledger: BTreeMap::new(),
                });
                timetable.acknowledged_us = timetable.acknowledged_us.or(answer.and(operation.ended_us()));
            }
            (Call::Flow(Ask::GetLedger { token, .. }), Some(Answer::Flow(Told::Ledger { entries }))) => {
                let Some(timetable) = all.get_mut(token) else { continue };
                timetable
                    .ledger
                    .extend(entries.iter().map(|entry| ((entry.due_ms, entry.occurrence, entry.state), entry)));
            }
            _ => {}
        }
    }
    let mut strays = Vec::new();
    for arrival in arrivals(history).filter(|arrival| arrival.attempt.step.is_none()) {
        let Attempt { token, due_ms, .. } = *arrival.attempt;
        match all.get_mut(&token).and_then(|timetable| timetable.instants.get_mut(&due_ms)) {
            Some(arrivals) => arrivals.push(arrival),
            None => strays.push(arrival),
        }
    }
    (all, strays)
}

/// A run that nobody has started, or whose start was refused, has no steps.
pub(super) fn runs(history: &History) -> BTreeMap<Token, Run<'_>> {
    let mut definitions: BTreeMap<(&str, u64), &[Step]> = BTreeMap::new();
    let mut all: BTreeMap<Token, Run<'_>> = BTreeMap::new();
    for operation in history.operations().into_iter().filter(|operation| !operation.failed()) {
        let Call::Flow(ask) = operation.call else { continue };
        let told = if let Some(Answer::Flow(told)) = operation.answer() { Some(told) } else { None };
        let index = operation.end.map_or(operation.call_index, |(_, _, index)| index);
        match (ask, told) {
            (Ask::PutWorkflow { name, steps }, Some(Told::Stored { version })) => {
                definitions.insert((name.as_str(), *version), steps.as_slice());
            }
            (Ask::StartRun { token, name, version }, _) => {
                let steps = definitions.get(&(name.as_str(), *version)).copied().unwrap_or_default();
                all.entry(*token).or_insert_with(|| Run { steps, index, ..Run::default() }).is_acknowledged |=
                    told.is_some();
            }
            (Ask::CancelRun { token, .. }, _) => {
                let run = all.entry(*token).or_default();
                run.may_be_cancelled |= told != Some(&Told::TooLate);
                run.cancels.extend(told.map(|told| (index, told)));
            }
            (Ask::GetRun { token, .. }, Some(Told::Run { state, steps })) => {
                let run = all.entry(*token).or_default();
                (run.index, run.state) = (index, Some(*state));
                run.views = steps.iter().map(|view| (view.id.as_str(), view)).collect();
            }
            _ => {}
        }
    }
    for arrival in arrivals(history) {
        if let Some(step) = arrival.attempt.step.as_deref() {
            all.entry(arrival.attempt.token).or_default().arrivals.entry(step).or_default().push(arrival);
        }
    }
    all
}

fn arrivals(history: &History) -> impl Iterator<Item = Arrival<'_>> {
    (0..).zip(&history.events).filter_map(|(index, event)| match &event.what {
        What::Reached(attempt) => Some(Arrival { index, at_us: event.at_us, attempt }),
        _ => None,
    })
}

/// Why the deliveries of one instant or step are more than retries, and repetitions by a new leader.
pub(super) fn doubled(arrivals: &[Arrival<'_>]) -> Option<&'static str> {
    let attempts = || arrivals.iter().map(|arrival| arrival.attempt);
    let names: BTreeSet<_> = attempts().map(|attempt| (&attempt.task, attempt.occurrence)).collect();
    let in_terms: BTreeSet<_> = attempts().map(|attempt| (attempt.number, attempt.fence.term)).collect();
    let by_fence: BTreeMap<_, _> = attempts().map(|attempt| (attempt.fence, attempt.number)).collect();
    if names.len() > 1 {
        Some("came as two tasks or occurrences")
    } else if in_terms.len() < arrivals.len() {
        Some("came twice with the same attempt and term")
    } else if by_fence.len() < arrivals.len() || !by_fence.values().is_sorted() {
        Some("came again without a larger fence")
    } else {
        None
    }
}
