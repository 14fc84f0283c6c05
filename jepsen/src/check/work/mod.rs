//! The promises about queues, jobs and workers. [`seen`] sorts a history by job; each other file is one checker.

#[cfg(test)]
pub(crate) mod hand_made;
mod hand_over;
mod jobs;
mod leases;
mod order;
mod results;
mod seen;
mod stale;

use super::{Checker, Limits, Verdict, Violation};
use crate::history::{Call, History, What};

/// Every checker, with the counts without which its verdict would be about nothing.
const ALL: [(Checker, &[&str]); 6] = [
    (jobs::check, &["acknowledged", "accounted"]),
    (leases::check, &["extended", "taken_over"]),
    (stale::check, &["stale_finishes"]),
    (results::check, &["results_read"]),
    (order::check, &["pairs"]),
    (hand_over::check, &["occurrences", "accounted"]),
];

/// No verdicts for a history without queues. In any other, a checker that has seen nothing objects.
pub(super) fn all(history: &History, limits: &Limits) -> Vec<Verdict> {
    if !history.events.iter().any(|event| matches!(event.what, What::Call(_, Call::Work(_)))) {
        return Vec::new();
    }
    let mut verdicts = Vec::new();
    for (checker, needed) in ALL {
        let mut verdict = checker(history, limits);
        if let Some(name) = needed.iter().find(|name| verdict.count(name) == 0) {
            let what = format!("nothing was put to the test: the count of '{name}' is 0");
            verdict.violations.push(Violation { what, events: Vec::new() });
        }
        verdicts.push(verdict);
    }
    verdicts
}

#[cfg(test)]
mod tests {
    use super::hand_made::*;
    use super::*;

    #[test]
    fn no_checker_passes_without_having_seen_something() {
        assert!(all(&HandMade::new().until(5).history(), &LIMITS).is_empty());
        let verdicts = all(&HandMade::new().submitted(0, 1, 0).history(), &LIMITS);
        assert_eq!(verdicts.iter().filter(|verdict| !verdict.holds()).count(), 6, "{verdicts:#?}");
    }

    #[test]
    fn a_history_with_something_for_each_checker_passes() {
        let verdicts = all(&example(), &LIMITS);
        assert_eq!(verdicts.iter().filter(|verdict| verdict.holds()).count(), 6, "{verdicts:#?}");
    }
}
