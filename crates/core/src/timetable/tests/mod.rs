//! Tests the timetable engine against known results ([`tables`]), two reference implementations
//! ([`differential`]) and hostile input ([`cost`]).

mod cost;
mod differential;
mod tables;

use super::{CompiledTimetable, Context, Every, Timetable, Zone};
use crate::InstantMs;
use crate::time_format::parse_instant;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 86_400_000;
const YEAR_MS: u64 = 365 * DAY_MS;
/// 2026-01-01T00:00:00Z, a Thursday.
const NEW_YEAR_MS: InstantMs = 1_767_225_600_000;
const NEW_YORK: &str = "America/New_York";

fn at(text: &str) -> InstantMs {
    parse_instant(text).unwrap()
}

fn strings(strings: &[&str]) -> Vec<String> {
    strings.iter().map(|text| (*text).to_owned()).collect()
}

fn every(interval_ms: u64, phase_ms: Option<u64>) -> Timetable {
    Timetable { every: vec![Every { interval_ms, phase_ms }], ..Timetable::default() }
}

fn context(zone: &str) -> Context {
    Context::new(Zone::bundled(zone).unwrap(), 0, NEW_YEAR_MS)
}

fn compiled(line: &str, zone: &str) -> CompiledTimetable {
    Timetable::cron(line).compile(&context(zone)).unwrap()
}

fn due_times(compiled: &CompiledTimetable, after_ms: InstantMs) -> impl Iterator<Item = InstantMs> {
    std::iter::successors(Some(after_ms), |at_ms| compiled.next_after(*at_ms).unwrap()).skip(1)
}
