//! The promises about timetables and workflows. [`seen`] sorts a history by timetable and by run; each other file is one checker.

mod cancels;
#[cfg(test)]
mod hand_made;
mod instants;
mod ledger;
mod once;
mod outputs;
mod runs;
mod seen;
mod steps;

use super::{Checker, Limits, Verdict};
use crate::history::flows::Ask;
use crate::history::{Call, History, What};

const OF_TIMETABLES: [Checker; 2] = [instants::check, ledger::check];
const OF_WORKFLOWS: [Checker; 5] = [runs::check, steps::check, outputs::check, cancels::check, once::check];

/// The verdicts about timetables if the history has any, and likewise those about workflows.
pub(super) fn all(history: &History, limits: &Limits) -> Vec<Verdict> {
    let has = |is_it: fn(&Ask) -> bool| {
        history.events.iter().any(|event| matches!(&event.what, What::Call(_, Call::Flow(ask)) if is_it(ask)))
    };
    let mut checkers: Vec<Checker> = Vec::new();
    if has(|ask| matches!(ask, Ask::PutTimetable { .. })) {
        checkers.extend(OF_TIMETABLES);
    }
    if has(|ask| matches!(ask, Ask::PutWorkflow { .. })) {
        checkers.extend(OF_WORKFLOWS);
    }
    checkers.into_iter().map(|checker| checker(history, limits)).collect()
}

#[cfg(test)]
mod tests {
    use super::hand_made::*;
    use super::*;

    #[test]
    fn good_histories_pass_also_after_they_were_stored() {
        for (made, checkers) in [(HandMade::new(), 0), (timetable(|_| {}), 2), (run(|_| {}), 5)] {
            let mut history = made.history();
            for event in &mut history.events {
                event.what = serde_json::from_str(&serde_json::to_string(&event.what).unwrap()).unwrap();
            }
            let verdicts = all(&history, &LIMITS);
            assert!(verdicts.len() == checkers && verdicts.iter().all(Verdict::holds), "{verdicts:#?}");
        }
    }
}
