//! Checkers for timetables, workflows and task keys. [`observed`] groups a history by timetable and
//! by workflow run, and each checker has its own module.

mod cancels;
#[cfg(test)]
mod fixtures;
mod instants;
mod keys;
mod ledger;
mod observed;
mod once;
mod outputs;
mod runs;
mod steps;

use super::{Checker, Limits, Verdict};
use crate::history::flows::WorkflowCall;
use crate::history::{Call, EventType, History};

const TIMETABLE_CHECKERS: [Checker; 2] = [instants::check, ledger::check];
const WORKFLOW_CHECKERS: [Checker; 5] =
    [runs::check, steps::check, outputs::check, cancels::check, once::check];

/// Runs the checkers of the workloads that the history contains.
pub(super) fn all(history: &History, limits: &Limits) -> Vec<Verdict> {
    let has_call = |predicate: fn(&WorkflowCall) -> bool| {
        history.events.iter().any(
            |event| matches!(&event.kind, EventType::Call(_, Call::Flow(call)) if predicate(call)),
        )
    };
    let mut checkers: Vec<Checker> = Vec::new();
    if has_call(|call| matches!(call, WorkflowCall::PutTimetable { .. })) {
        checkers.extend(TIMETABLE_CHECKERS);
    }
    if has_call(|call| matches!(call, WorkflowCall::PutWorkflow { .. })) {
        checkers.extend(WORKFLOW_CHECKERS);
    }
    if has_call(|call| matches!(call, WorkflowCall::PutKey { .. })) {
        checkers.push(keys::check);
    }
    checkers.into_iter().map(|checker| checker(history, limits)).collect()
}

#[cfg(test)]
mod tests {
    use super::fixtures::*;
    use super::*;

    #[test]
    fn valid_histories_pass_after_serialization() {
        for (builder, checkers) in
            [(HistoryBuilder::new(), 0), (timetable(|_| {}), 2), (run(|_| {}), 5)]
        {
            let mut history = builder.history();
            for event in &mut history.events {
                event.kind =
                    serde_json::from_str(&serde_json::to_string(&event.kind).unwrap()).unwrap();
            }
            let verdicts = all(&history, &LIMITS);
            assert!(
                verdicts.len() == checkers && verdicts.iter().all(Verdict::holds),
                "{verdicts:#?}"
            );
        }
    }
}
