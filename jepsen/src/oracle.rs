//! When a timetable is due, found the dumb way: by looking at the clock on the wall, minute by minute.
//!
//! It uses neither the server's engine nor a library of time zones.

use std::collections::BTreeSet;

use crate::history::flows::{Rule, Table};

const MINUTE_MS: u64 = 60_000;
/// No clock is set back by more minutes.
const SET_BACK_MAX: u64 = 180;

/// All due instants, without spread.
pub fn instants(table: &Table) -> BTreeSet<u64> {
    let each = |step_ms: u64| (table.start_ms / step_ms..=table.end_ms / step_ms).map(move |number| number * step_ms);
    let mut due = BTreeSet::new();
    for rule in &table.rules {
        match *rule {
            Rule::Every { interval_ms, phase_ms } => due.extend(each(interval_ms).map(|at_ms| at_ms + phase_ms)),
            Rule::At(at_ms) => due.extend([at_ms]),
            Rule::Seconds(step) => due.extend(each(1_000).filter(|at_ms| (*at_ms / 1_000 % 60).is_multiple_of(step))),
            Rule::Hourly { minute } => due.extend(each(MINUTE_MS).filter(|at_ms| wall(table, *at_ms) % 60 == minute)),
            Rule::Daily { hour, minute } => {
                due.extend(each(MINUTE_MS).filter(|at_ms| strikes(table, *at_ms, hour * 60 + minute)))
            }
        }
    }
    due.retain(|at_ms| (table.start_ms..=table.end_ms).contains(at_ms));
    due
}

/// What the clock on the wall shows, in minutes since it showed 1970.
fn wall(table: &Table, at_ms: u64) -> i64 {
    let offset = table.offsets.iter().rfind(|(from_ms, _)| *from_ms <= at_ms).map_or(0, |(_, offset)| *offset);
    (at_ms / MINUTE_MS).cast_signed() + offset
}

fn strikes(table: &Table, at_ms: u64, minute_of_day: i64) -> bool {
    let is_it = |shown: i64| shown % (24 * 60) == minute_of_day;
    let ago = |minutes: u64| wall(table, at_ms - minutes * MINUTE_MS);
    if is_it(ago(0)) {
        return table.repeats || (1..=SET_BACK_MAX).all(|minutes| ago(minutes) != ago(0));
    }
    !table.skips_gap && (ago(1) + 1..ago(0)).any(is_it)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIDNIGHT_MS: u64 = 10 * 24 * 60 * MINUTE_MS;

    /// Minutes after midnight, up to 240, in a zone whose clocks are moved by `change` minutes at 02:00.
    fn minutes(rule: Rule, change: i64, other_way: bool) -> Vec<u64> {
        let table = Table {
            rules: vec![rule],
            start_ms: MIDNIGHT_MS,
            end_ms: MIDNIGHT_MS + 240 * MINUTE_MS,
            offsets: vec![(MIDNIGHT_MS + 120 * MINUTE_MS, change)],
            skips_gap: other_way,
            repeats: other_way,
            ..Table::default()
        };
        instants(&table).into_iter().map(|at_ms| (at_ms - MIDNIGHT_MS) / MINUTE_MS).collect()
    }

    #[test]
    fn times_of_day_follow_their_rules_when_clocks_change() {
        let half_past = |hour| Rule::Daily { hour, minute: 30 };
        assert_eq!(minutes(half_past(2), 0, false), [150]);
        assert_eq!(minutes(half_past(2), 60, false), [120]);
        assert!(minutes(half_past(2), 60, true).is_empty());
        assert_eq!(minutes(half_past(1), -60, false), [90]);
        assert_eq!(minutes(half_past(1), -60, true), [90, 150]);
        assert_eq!(minutes(Rule::Hourly { minute: 45 }, -30, false), [45, 105, 135, 195]);
    }

    #[test]
    fn rules_are_united_within_the_bounds() {
        let rules = vec![Rule::Every { interval_ms: 1_500, phase_ms: 500 }, Rule::Seconds(2), Rule::At(1_000)];
        let table = Table { rules, start_ms: 1_000, end_ms: 4_000, ..Table::default() };
        assert_eq!(instants(&table), BTreeSet::from([1_000, 2_000, 3_500, 4_000]));
    }
}
