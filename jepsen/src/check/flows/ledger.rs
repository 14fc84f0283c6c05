//! Checks that every due time of a timetable appears exactly once in its task history (the
//! "ledger"), and that the entries match what the receiver observed.
//!
//! A timetable takes effect at some point between the request that creates it and the response. Due
//! times before that point have no entry. Checking therefore starts at the first due time after the
//! response, or earlier if an earlier due time has a delivery or an entry.

use std::collections::BTreeMap;

use super::observed::{Arrival, timetables};
use crate::check::clocks::ClockSkew;
use crate::check::early::ROUNDING_US;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::flows::{BacklogPolicy, LedgerEntry, State, TimetableSpec};

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let guarantee = "Every occurrence of a timetable is delivered or skipped for a reason, as \
                     recorded in its task history";
    let mut findings = Findings::new("ledger", guarantee);
    let clocks = ClockSkew::from_history(history);
    let mut due_times = 0;
    let mut skipped = 0;
    for (token, timetable) in timetables(history).0 {
        let Some(acknowledged_us) = timetable.acknowledged_us else { continue };
        let mut entries_by_due: BTreeMap<u64, Vec<&LedgerEntry>> = BTreeMap::new();
        for entry in timetable.ledger.values().copied() {
            let remaining = timetable.due_times.range(entry.due_ms..).map(|(due_ms, _)| *due_ms);
            let covered: Vec<u64> = remaining.take(entry.count as usize).collect();
            if covered.first() != Some(&entry.due_ms) || covered.len() as u64 != entry.count {
                findings.add(
                    [timetable.index],
                    format!(
                        "timetable {token}: a history entry covers a time that is not due: \
                         {entry:?}"
                    ),
                );
            }
            covered
                .into_iter()
                .for_each(|due_ms| entries_by_due.entry(due_ms).or_default().push(entry));
        }
        let active_from_us = acknowledged_us
            + clocks.early_between_us(limits, timetable.called_us, acknowledged_us)
            + ROUNDING_US;
        let checked_due_times = timetable.due_times.iter().skip_while(|(due_ms, arrivals)| {
            history.since_start_us(**due_ms) <= active_from_us
                && arrivals.is_empty()
                && !entries_by_due.contains_key(*due_ms)
        });
        for (due_ms, arrivals) in checked_due_times {
            due_times += 1;
            skipped += u64::from(arrivals.is_empty());
            let problem = match entries_by_due.get(due_ms).map(Vec::as_slice) {
                None => Some("is missing from the task history"),
                Some([entry]) => entry_mismatch(timetable.spec, entry, arrivals),
                Some(_) => Some("is in the task history twice"),
            };
            if let Some(reason) = problem {
                let events = arrivals.iter().map(|arrival| arrival.index).chain([timetable.index]);
                findings.add(events, format!("timetable {token}: occurrence at {due_ms} {reason}"));
            }
        }
    }
    findings.verdict(vec![("instants", due_times), ("skipped", skipped)])
}

fn entry_mismatch(
    spec: &TimetableSpec,
    entry: &LedgerEntry,
    arrivals: &[Arrival<'_>],
) -> Option<&'static str> {
    let is_accepted = |arrival: &Arrival<'_>| {
        arrival.attempt.output.is_some() && arrival.attempt.occurrence == entry.occurrence
    };
    match (entry.state, spec.backlog) {
        _ if entry.spread_ms > spec.spread_ms => Some("has a spread above the maximum"),
        (State::Succeeded, _) => (!arrivals.iter().any(is_accepted))
            .then_some("is recorded as delivered, but the receiver never accepted it"),
        // These policies drop an occurrence only if the backlog exceeds the server's default
        // limits, and no workload builds a backlog that large.
        (_, BacklogPolicy::AllInTurn | BacklogPolicy::AllAtOnce) => {
            Some("was abandoned, although the policy runs all occurrences")
        }
        _ if entry.reason.is_none() => Some("was abandoned without a reason"),
        (State::Skipped, _) => {
            (!arrivals.is_empty()).then_some("is recorded as skipped, but was delivered")
        }
        (State::Cancelled, BacklogPolicy::CancelPrevious) => None,
        _ => Some("ended in a state that its policy does not allow"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::flows::fixtures::*;

    #[test]
    fn every_due_time_is_recorded_once() {
        assert_eq!(timetable(|_| {}).passes(check).count("instants"), 3);
        timetable(|fixture| fixture.entries[1].count = 1).fails(check, "is missing");
        timetable(|fixture| fixture.entries[1].count = 3).fails(check, "not due");
        timetable(|fixture| {
            fixture.entries.push(LedgerEntry { occurrence: 7, ..fixture.entries[0].clone() })
        })
        .fails(check, "twice");
    }

    #[test]
    fn only_due_times_before_acknowledgement_may_be_missing() {
        let without_first = |acknowledged_at| {
            timetable(|fixture| {
                fixture.acknowledged_at = acknowledged_at;
                fixture.deliveries.clear();
                fixture.entries.remove(0);
            })
        };
        without_first(1_500).passes(check);
        without_first(500).fails(check, "is missing");
    }

    #[test]
    fn entries_must_match_deliveries() {
        timetable(|fixture| fixture.deliveries[0].1.output = None)
            .fails(check, "never accepted it");
        timetable(|fixture| redeliver(&mut fixture.deliveries, |next| next.due_ms += 1_000))
            .fails(check, "skipped, but was delivered");
        timetable(|fixture| fixture.entries[0].state = State::Skipped)
            .fails(check, "without a reason");
        timetable(|fixture| fixture.entries[0].spread_ms = 1)
            .fails(check, "spread above the maximum");
        let run_all_policy = timetable(|fixture| fixture.spec.backlog = BacklogPolicy::AllInTurn);
        assert_eq!(
            check(&run_all_policy.history(), &LIMITS).violations.len(),
            2,
            "both skipped occurrences should be reported"
        );
    }
}
