//! Checks that the cluster rejects every [`Intruder`].
//!
//! An admitted intruder can lose tasks or make replicas diverge, which other checkers detect. That
//! depends on timing, so this checker fails on the admission itself.

use super::{Findings, Limits, Verdict};
use crate::history::{EventType, History, Intruder, Intrusion};

/// Returns `None` if the history has no intruder.
pub(super) fn check_if_present(history: &History, limits: &Limits) -> Option<Verdict> {
    Some(check(history, limits)).filter(|verdict| verdict.count("started") > 0)
}

fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new(
        "intruders",
        "A node on a foreign volume and a clone of a running node exit without joining the cluster",
    );
    let mut started = 0;
    for (index, event) in (0..).zip(&history.events) {
        let EventType::Intrusion(intrusion) = &event.kind else { continue };
        started += 1;
        if let Some(message) = describe_violation(intrusion) {
            findings.add([index], message);
        }
    }
    findings.verdict(vec![("started", started)])
}

fn describe_violation(intrusion: &Intrusion) -> Option<String> {
    let Intrusion { node, elections_won, log_tail, .. } = intrusion;
    let (name, error) = match intrusion.intruder {
        Intruder::ForeignVolume => ("on a foreign volume", "belongs to another cluster"),
        Intruder::ClonedNode => ("as a clone", "is in use by a running node"),
    };
    let mut problems = Vec::new();
    if intrusion.registered {
        problems.push("registered itself".to_owned());
    }
    if *elections_won > 0 {
        problems.push(format!("won {elections_won} elections"));
    }
    if intrusion.modified_volume {
        problems.push("modified the volume".to_owned());
    }
    if intrusion.panicked {
        problems.push("panicked".to_owned());
    }
    if !intrusion.exited_with_error || !log_tail.contains(error) {
        problems.push(format!("did not exit with the error '{error}'"));
    }
    if problems.is_empty() {
        return None;
    }
    let problems = problems.join(", ");
    Some(format!("node {node} started {name} and {problems}; its log ends with: {log_tail}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::fixtures::{HistoryBuilder, LIMITS};

    fn rejected() -> Intrusion {
        Intrusion {
            intruder: Intruder::ForeignVolume,
            node: 3,
            exited_with_error: true,
            panicked: false,
            registered: false,
            elections_won: 0,
            modified_volume: false,
            log_tail: "error: the data directory belongs to another cluster".to_owned(),
        }
    }

    fn history_of(intrusion: Intrusion) -> HistoryBuilder {
        HistoryBuilder::new().event(10, EventType::Intrusion(intrusion))
    }

    #[test]
    fn verdict_appears_only_with_an_intruder() {
        assert_eq!(check_if_present(&HistoryBuilder::new().history(), &LIMITS), None);
        let verdict = check_if_present(&history_of(rejected()).history(), &LIMITS).unwrap();
        assert!(verdict.holds(), "{verdict:#?}");
    }

    #[test]
    fn anything_but_a_clean_rejection_fails() {
        for (intrusion, expected) in [
            (Intrusion { registered: true, ..rejected() }, "registered itself"),
            (Intrusion { elections_won: 2, ..rejected() }, "won 2 elections"),
            (Intrusion { modified_volume: true, ..rejected() }, "modified the volume"),
            (Intrusion { panicked: true, ..rejected() }, "panicked"),
            (Intrusion { exited_with_error: false, ..rejected() }, "did not exit"),
            (Intrusion { intruder: Intruder::ClonedNode, ..rejected() }, "'is in use by"),
        ] {
            history_of(intrusion).fails(check, expected);
        }
    }
}
