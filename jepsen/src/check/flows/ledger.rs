//! Every due instant of a timetable stands in its ledger exactly once, and the receiver has seen what the ledger says.
//!
//! A timetable begins somewhere between the request for it and the answer. So instants count from the first that has left a
//! trace, and at the latest from the answer.

use std::collections::BTreeMap;

use super::seen::{Arrival, timetables};
use crate::check::clocks::WrongClocks;
use crate::check::early::ROUNDING_US;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{Backlog, Entry, State, Table};

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let promise = "Every due instant of a timetable is delivered, or left out for a reason, as its ledger says";
    let mut findings = Findings::new("ledger", promise);
    let clocks = WrongClocks::of(history);
    let (mut instants, mut left_out) = (0, 0);
    for (token, timetable) in timetables(history).0 {
        let Some(answered_us) = timetable.acknowledged_us else { continue };
        let mut lines: BTreeMap<u64, Vec<&Entry>> = BTreeMap::new();
        for entry in timetable.ledger.values().copied() {
            let from = timetable.instants.range(entry.due_ms..).map(|(due_ms, _)| *due_ms);
            let covered: Vec<u64> = from.take(entry.count as usize).collect();
            if covered.first() != Some(&entry.due_ms) || covered.len() as u64 != entry.count {
                findings
                    .add([timetable.index], format!("timetable {token}: the ledger has what is not due: {entry:?}"));
            }
            covered.into_iter().for_each(|due_ms| lines.entry(due_ms).or_default().push(entry));
        }
        let begun_us = answered_us + clocks.early_between_us(limits, timetable.called_us, answered_us) + ROUNDING_US;
        let counted = timetable.instants.iter().skip_while(|(due_ms, arrivals)| {
            history.since_began_us(**due_ms) <= begun_us && arrivals.is_empty() && !lines.contains_key(*due_ms)
        });
        for (due_ms, arrivals) in counted {
            instants += 1;
            left_out += u64::from(arrivals.is_empty());
            let wrong = match lines.get(due_ms).map(Vec::as_slice) {
                None => Some("is missing from the ledger"),
                Some([entry]) => untrue(timetable.table, entry, arrivals),
                Some(_) => Some("is in the ledger twice"),
            };
            if let Some(why) = wrong {
                let events = arrivals.iter().map(|arrival| arrival.index).chain([timetable.index]);
                findings.add(events, format!("timetable {token}: {due_ms} {why}"));
            }
        }
    }
    findings.verdict(vec![("instants", instants), ("left_out", left_out)])
}

fn untrue(table: &Table, entry: &Entry, arrivals: &[Arrival<'_>]) -> Option<&'static str> {
    let is_it =
        |arrival: &Arrival<'_>| arrival.attempt.output.is_some() && arrival.attempt.occurrence == entry.occurrence;
    match (entry.state, table.backlog) {
        _ if entry.spread_ms > table.spread_ms => Some("was spread too far"),
        (State::Succeeded, _) => (!arrivals.iter().any(is_it)).then_some("is called delivered, and nobody accepted it"),
        // No load lets more instants wait than the default caps allow.
        (_, Backlog::AllInTurn | Backlog::AllAtOnce) => Some("was given up, though all are to run"),
        _ if entry.reason.is_none() => Some("was given up without a reason"),
        (State::Skipped, _) => (!arrivals.is_empty()).then_some("is called left out, and came"),
        (State::Cancelled, Backlog::CancelPrevious) => None,
        _ => Some("has an end that its rules do not allow"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::flows::hand_made::*;

    #[test]
    fn every_instant_stands_there_once() {
        assert_eq!(timetable(|_| {}).passes(check).count("instants"), 3);
        timetable(|made| made.entries[1].count = 1).fails(check, "is missing");
        timetable(|made| made.entries[1].count = 3).fails(check, "not due");
        timetable(|made| made.entries.push(Entry { occurrence: 7, ..made.entries[0].clone() })).fails(check, "twice");
    }

    #[test]
    fn only_instants_before_the_answer_may_leave_no_trace() {
        let without_first = |answered| {
            timetable(|made| {
                made.answered = answered;
                made.came.clear();
                made.entries.remove(0);
            })
        };
        without_first(1_500).passes(check);
        without_first(500).fails(check, "is missing");
    }

    #[test]
    fn the_ledger_tells_the_truth() {
        timetable(|made| made.came[0].1.output = None).fails(check, "nobody accepted");
        timetable(|made| again(&mut made.came, |next| next.due_ms += 1_000)).fails(check, "left out, and came");
        timetable(|made| made.entries[0].state = State::Skipped).fails(check, "without a reason");
        timetable(|made| made.entries[0].spread_ms = 1).fails(check, "too far");
        let all = timetable(|made| made.table.backlog = Backlog::AllInTurn);
        assert_eq!(check(&all.history(), &LIMITS).violations.len(), 2, "neither instant may be skipped");
    }
}
