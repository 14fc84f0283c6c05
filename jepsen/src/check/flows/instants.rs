//! Checks that a timetable fires only for the due times computed by the oracle (the independent
//! implementation in `crate::oracle`), never early, and once per due time.

use super::observed::{invalid_duplicate, timetables};
use crate::check::clocks::ClockSkew;
use crate::check::early::ROUNDING_US;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::State;

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let mut findings = Findings::new(
        "instants",
        "A timetable fires only for its due times, never early, and once for each",
    );
    let (by_token, unexpected) = timetables(history);
    let clocks = ClockSkew::from_history(history);
    for arrival in unexpected {
        let message = format!(
            "timetable {}: fired for {}, which is not a due time",
            arrival.attempt.token, arrival.attempt.due_ms
        );
        findings.add([arrival.index], message);
    }
    let mut fired = 0;
    for (token, timetable) in &by_token {
        for (due_ms, arrivals) in &timetable.due_times {
            let Some(first) = arrivals.first() else { continue };
            fired += 1;
            let entry =
                timetable.ledger.get(&(*due_ms, first.attempt.occurrence, State::Succeeded));
            let start_ms = due_ms + entry.map_or(0, |entry| entry.spread_ms);
            let early_us = history.since_start_us(start_ms).saturating_sub(first.at_us);
            if early_us >= clocks.early_us(limits, first.at_us) + ROUNDING_US {
                findings.add(
                    [first.index],
                    format!(
                        "timetable {token}: occurrence at {due_ms} arrived {early_us} us early"
                    ),
                );
            }
            if let Some(reason) = invalid_duplicate(arrivals) {
                findings.add(
                    arrivals.iter().map(|arrival| arrival.index),
                    format!("timetable {token}: occurrence at {due_ms} {reason}"),
                );
            }
        }
    }
    findings.verdict(vec![("timetables", by_token.len() as u64), ("fired", fired)])
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::check::flows::fixtures::*;
    use crate::history::FaultStage;

    #[test]
    fn early_delivery_is_tolerated_only_during_clock_skew() {
        let early = || timetable(|fixture| fixture.deliveries[0].0 = 900);
        early().fails(check, "100000 us early");
        early().named_fault("clock", 10, FaultStage::Begin).passes(check);
        timetable(|fixture| fixture.entries[0].spread_ms = 50).fails(check, "early");
    }

    #[test]
    fn only_due_times_fire() {
        timetable(|fixture| fixture.deliveries[0].1.due_ms += 1).fails(check, "not a due time");
        timetable(|fixture| fixture.deliveries[0].1.token = 9).fails(check, "not a due time");
    }

    #[test]
    fn redelivery_must_be_same_occurrence() {
        timetable(|fixture| redeliver(&mut fixture.deliveries, |next| next.fence.term = 2))
            .passes(check);
        timetable(|fixture| redeliver(&mut fixture.deliveries, |next| next.occurrence = 1))
            .fails(check, "two tasks or occurrences");
        timetable(|fixture| redeliver(&mut fixture.deliveries, |_| {}))
            .fails(check, "same attempt and term");
    }
}
