//! Tests that the cost of a timetable query is bounded.

use std::hint::black_box;
use std::time::{Duration, Instant};

use super::*;
use crate::timetable::compiled::NEXT_STEPS;
use crate::timetable::{Dates, DstGap, DueCount};

/// Timetables that are never due, in ways that are expensive to detect.
fn hostile() -> Vec<(&'static str, CompiledTimetable)> {
    let lines = |line| Timetable { cron: strings(&[line; 16]), ..Timetable::default() };
    let intervals = || Timetable { every: every(1, None).every.repeat(16), ..Timetable::default() };
    // Each of the 16 exclusions covers every 16th second, so only together do they exclude
    // everything.
    let excluded_in_slices = |timetable| {
        let except_cron =
            (0..16).map(|second| format!("{second}/16 * * 1-31,LW,9W * 1#2")).collect();
        Timetable { except_cron, ..timetable }
    };
    let plain_context = context(NEW_YORK);
    // Excludes four schedules. Only `last` covers every due time, so the search pays for checking
    // three decoys first.
    let context_excluding = |decoy: Timetable, last: Timetable| {
        let schedules = [&decoy, &decoy, &decoy, &last]
            .map(|schedule| (String::new(), schedule.compile(&plain_context).unwrap()));
        Context { schedules: schedules.into(), ..plain_context.clone() }
    };
    let context_with_dates = Context {
        dates: vec![(String::new(), Dates::from(Vec::from_iter(0..4_000))); 4],
        ..plain_context.clone()
    };
    let explicit_times = Timetable { at_ms: (1..=1_000).collect(), ..Timetable::default() };
    let cases = [
        ("sliced lines", excluded_in_slices(lines("* * * * * *")), &context_with_dates),
        ("sliced intervals", excluded_in_slices(intervals()), &context_with_dates),
        (
            "itself",
            Timetable { except_cron: strings(&["@yearly"]), ..Timetable::cron("@yearly") },
            &context_with_dates,
        ),
        (
            "always in the gap",
            Timetable { dst_gap: DstGap::Skip, ..Timetable::cron("30 2 * 3 0#2") },
            &plain_context,
        ),
        (
            "shadowed lines",
            lines("* * * * * *"),
            &context_excluding(lines("1 1 1 * *"), lines("* * * * * *")),
        ),
        (
            "shadowed years",
            Timetable::cron("@yearly"),
            &context_excluding(lines("1 1 1 * *"), lines("@yearly")),
        ),
        ("shadowed interval", every(1, None), &context_excluding(explicit_times, every(1, None))),
    ];
    cases.map(|(name, timetable, context)| (name, timetable.compile(context).unwrap())).into()
}

#[test]
fn hostile_timetables_stop_at_budget_and_are_rejected() {
    for (name, compiled) in hostile() {
        let mut search = compiled.search(NEXT_STEPS);
        let reached_ms = search.next(NEW_YEAR_MS, u64::MAX).expect_err(name).reached_ms;
        assert!(reached_ms > NEW_YEAR_MS, "{name}: the search should make progress");
        assert!(search.steps_left > -1_000, "{name}: {} steps over the budget", -search.steps_left);
        assert!(
            compiled.first(NEW_YEAR_MS).expect_err(name).to_string().contains("never due"),
            "{name}"
        );
    }
}

#[test]
fn rare_times_and_long_exclusions_fit_the_budget() {
    let except = |line, timetable| Timetable { except_cron: strings(&[line]), ..timetable };
    for (timetable, expected) in [
        (
            Timetable { cron: strings(&["59 59 23 * 2 1#5"; 16]), ..Timetable::default() },
            "2112-02-29T23:59:59-05:00",
        ),
        (except("* * * 1-11 *", Timetable::cron("* * * * * *")), "2072-12-01T00:00:00-05:00"),
        (except("* * * 1-11 *", every(1, None)), "2072-12-01T00:00:00-05:00"),
        (except("0 */5 * * 1-11 *", Timetable::cron("*/5 * * * *")), "2072-12-01T00:00:00-05:00"),
    ] {
        let next =
            timetable.compile(&context(NEW_YORK)).unwrap().next_after(at("2072-03-02T00:00:00Z"));
        assert_eq!(next, Ok(Some(at(expected))), "{timetable:?}");
    }
}

#[test]
fn one_call_counts_a_year_of_seconds() {
    let end_ms = NEW_YEAR_MS + YEAR_MS;
    for line in ["* * * * * *", "@every 1s"] {
        // Both DST changes fall on Sundays, so every excluded Saturday has 24 hours.
        for (except, days) in [(&[][..], 365), (&["* * * * SAT"], 365 - 52)] {
            let timetable = Timetable { except_cron: strings(except), ..Timetable::cron(line) };
            let compiled = timetable.compile(&context(NEW_YORK)).unwrap();
            assert_eq!(
                compiled.count(NEW_YEAR_MS, end_ms),
                DueCount { count: days * 86_400, reached_ms: end_ms }
            );
            let latest = compiled.latest(NEW_YEAR_MS, end_ms, 10_000);
            assert_eq!(
                (latest.len(), latest[0], latest[9_999]),
                (10_000, end_ms - 9_999_000, end_ms),
                "{line}"
            );
        }
    }
}

#[test]
#[ignore = "nightly: timing"]
fn nightly_next_due_time_takes_under_a_millisecond() {
    for (name, compiled) in
        hostile().into_iter().chain([("ordinary", compiled("0 9 * * 1-5", NEW_YORK))])
    {
        let measure = |_| {
            let started = Instant::now();
            let _ = black_box(compiled.next_after(black_box(NEW_YEAR_MS)));
            started.elapsed()
        };
        // Every iteration does the same work, so take the minimum to remove machine noise.
        let elapsed = (0..50).map(measure).min().unwrap();
        println!("{name}: {elapsed:?}");
        boomerang_testkit::report_timing!(
            elapsed < Duration::from_millis(1),
            "{name} should take under 1 ms, but took {elapsed:?}"
        );
    }
}
