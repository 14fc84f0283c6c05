//! A timetable fires only at the instants that the oracle names, never early, and once for each.

use super::seen::{doubled, timetables};
use crate::check::clocks::WrongClocks;
use crate::check::early::ROUNDING_US;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::State;

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let mut findings = Findings::new("instants", "A timetable fires only when it is due, never early, and once");
    let ((all, strays), clocks) = (timetables(history), WrongClocks::of(history));
    for stray in strays {
        let what = format!("timetable {}: fired for {}, when it is not due", stray.attempt.token, stray.attempt.due_ms);
        findings.add([stray.index], what);
    }
    let mut fired = 0;
    for (token, timetable) in &all {
        for (due_ms, arrivals) in &timetable.instants {
            let Some(first) = arrivals.first() else { continue };
            fired += 1;
            let entry = timetable.ledger.get(&(*due_ms, first.attempt.occurrence, State::Succeeded));
            let start_ms = due_ms + entry.map_or(0, |entry| entry.spread_ms);
            let early_us = history.since_began_us(start_ms).saturating_sub(first.at_us);
            if early_us >= clocks.early_us(limits, first.at_us) + ROUNDING_US {
                findings.add([first.index], format!("timetable {token}: {due_ms} came {early_us} us early"));
            }
            if let Some(why) = doubled(arrivals) {
                findings
                    .add(arrivals.iter().map(|arrival| arrival.index), format!("timetable {token}: {due_ms} {why}"));
            }
        }
    }
    findings.verdict(vec![("timetables", all.len() as u64), ("fired", fired)])
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::check::flows::hand_made::*;
    use crate::history::Stage;

    #[test]
    fn nothing_is_early_unless_clocks_are_wrong() {
        let early = || timetable(|made| made.came[0].0 = 900);
        early().fails(check, "100000 us early");
        early().fault_of("clock", 10, Stage::Begin).passes(check);
        timetable(|made| made.entries[0].spread_ms = 50).fails(check, "early");
    }

    #[test]
    fn only_due_instants_fire() {
        timetable(|made| made.came[0].1.due_ms += 1).fails(check, "not due");
        timetable(|made| made.came[0].1.token = 9).fails(check, "not due");
    }

    #[test]
    fn an_instant_comes_again_only_as_the_same_occurrence() {
        timetable(|made| again(&mut made.came, |next| next.fence.term = 2)).passes(check);
        timetable(|made| again(&mut made.came, |next| next.occurrence = 1)).fails(check, "two tasks or occurrences");
        timetable(|made| again(&mut made.came, |_| {})).fails(check, "same attempt and term");
    }
}
