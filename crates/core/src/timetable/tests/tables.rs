//! Table-driven tests with known results.

use std::collections::BTreeSet;

use super::*;
use crate::timetable::{Dates, Dst, DstGap, DstOverlap, Overlap, bundled_zones, explain, seed};

/// Follows the due times, so that `zip` cannot hide a missing one.
const MISSING: [u64; 1] = [0];

/// Splits a table into rows of `|`-separated cells.
fn rows<const N: usize>(table: &str) -> impl Iterator<Item = [&str; N]> {
    table
        .trim()
        .lines()
        .map(|row| row.split('|').map(str::trim).collect::<Vec<_>>().try_into().unwrap())
}

#[test]
fn dst_gaps_and_overlaps_match_known_results() {
    // Columns: zone, search start, expression, DST rule, and the expected due times as day of
    // month, time and offset.
    let table = "
        America/New_York | 2026-03-08T00:00:00-05:00 | 30 2 * * * | | 08T03:00-04:00 09T02:30-04:00
        America/New_York | 2026-03-08T00:00:00-05:00 | 30 2 * * * | skip | 09T02:30-04:00
        America/New_York | 2026-03-08T00:00:00-05:00 | 15,45 2 * * * | | 08T03:00-04:00 \
                 09T02:15-04:00
        America/New_York | 2026-03-08T00:00:00-05:00 | 0 2,3 * * * | | 08T03:00-04:00 \
                 09T02:00-04:00
        America/New_York | 2026-03-08T01:00:00-05:00 | */30 * * * * | | 08T01:30-05:00 \
                 08T03:00-04:00 08T03:30-04:00
        America/New_York | 2026-03-08T00:00:00-05:00 | 30 */2 * * * | | 08T00:30-05:00 \
                 08T04:30-04:00
        America/New_York | 2026-11-01T00:00:00-04:00 | 30 1 * * * | | 01T01:30-04:00 02T01:30-05:00
        America/New_York | 2026-11-01T01:10:00-05:00 | 30 1 * * * | | 02T01:30-05:00
        America/New_York | 2026-11-01T00:00:00-04:00 | 30 1 * * * | both | 01T01:30-04:00 \
                 01T01:30-05:00 02T01:30-05:00
        America/New_York | 2026-11-01T01:00:00-04:00 | 30 * * * * | | 01T01:30-04:00 \
                 01T01:30-05:00 01T02:30-05:00
        America/New_York | 2026-11-01T00:00:00-04:00 | */15 1 * * * | | 01T01:00-04:00 \
                 01T01:15-04:00 01T01:30-04:00 01T01:45-04:00 01T01:00-05:00 01T01:15-05:00 \
                 01T01:30-05:00 01T01:45-05:00 02T01:00-05:00
        Australia/Lord_Howe | 2026-10-04T00:00:00+10:30 | 15 2 * * * | | 04T02:30+11:00 \
                 05T02:15+11:00
        Australia/Lord_Howe | 2026-04-05T00:00:00+11:00 | 45 1 * * * | | 05T01:45+11:00 \
                 06T01:45+10:30
        Africa/Cairo | 2026-04-23T21:00:00+02:00 | 0 0 * * * | | 24T01:00+03:00 25T00:00+03:00
        Africa/Cairo | 2026-04-23T21:00:00+02:00 | 0 */2 * * * | | 23T22:00+02:00 24T02:00+03:00
        Antarctica/Troll | 2026-03-29T00:00:00+00:00 | 30 1 * * * | | 29T03:00+02:00 30T01:30+02:00
        Pacific/Apia | 2011-12-29T00:00:00-10:00 | 0 12 * * * | | 29T12:00-10:00 31T12:00+14:00";
    for [zone, from, line, rule, expected] in rows(table) {
        let dst_gap = if rule == "skip" { DstGap::Skip } else { DstGap::Shift };
        let dst_overlap = if rule == "both" { DstOverlap::Both } else { DstOverlap::First };
        let compiled = Timetable { dst_gap, dst_overlap, ..Timetable::cron(line) }
            .compile(&context(zone))
            .unwrap();
        for (short_time, due_ms) in
            expected.split(' ').zip(due_times(&compiled, at(from)).chain(MISSING))
        {
            let expected = format!("{}{}:00{}", &from[..8], &short_time[..8], &short_time[8..]);
            assert_eq!(compiled.zone().format(due_ms), expected, "'{line}' {rule} in {zone}");
        }
    }
}

#[test]
fn expressions_match_expected_times_and_descriptions() {
    // Columns: expression, prefixes of the first due times after the start of 2026, and
    // description.
    let table = "
        0 9 * * mon-Friday | 2026-01-01T09 2026-01-02 2026-01-05 | at 09:00 on Monday to Friday
        0 0 ? * SAT-SUN | 2026-01-03 2026-01-04 2026-01-10 | at 00:00 on Saturday and Sunday
        0 0 * * 7 | 2026-01-04 | at 00:00 on Sunday
        0 0 13 * 5 | 2026-01-02 2026-01-09 2026-01-13 | at 00:00 on day 13 of the month and also on Friday
        0 0 */15 * 5 | 2026-01-16 2026-05-01 | at 00:00 on days 1, 16 and 31 of the month, but only on Friday
        0 0 1 * */7 | 2026-02-01 2026-03-01 2026-11-01 | at 00:00 on day 1 of the month, but only on Sunday
        0 0 1-31 * 5 | 2026-01-02 2026-01-03 | at 00:00 every day
        0 0 L * ? | 2026-01-31 2026-02-28 | at 00:00 on the last day of the month
        0 0 L-3 * * | 2026-01-28 2026-02-25 | at 00:00 on the day 3 days before the last day of the month
        0 0 LW 1,5 * | 2026-01-30 2026-05-29 | at 00:00 on the last weekday of the month in January and May
        0 0 1W AUG * | 2026-08-03 2027-08-02 | at 00:00 on the weekday nearest to day 1 of the month in August
        0 0 31W * * | 2026-01-30 2026-03-31 2026-05-29 | at 00:00 on the weekday nearest to day 31 of the month
        0 0 * * FRIL | 2026-01-30 2026-02-27 | at 00:00 on the last Friday of the month
        0 0 * 2 1#5 | 2044-02-29 2072-02-29 2112-02-29 | at 00:00 on the fifth Monday of the month in February
        */15 9-17 * * * | 2026-01-01T09:00 2026-01-01T09:15 | every 15 minutes of hours 9 to 17
        */45 * * * * | 2026-01-01T00:45 2026-01-01T01:00 | at minutes 0 and 45 of every hour
        5/30 * * * * * | 2026-01-01T00:00:05 2026-01-01T00:00:35 | at seconds 5 and 35 of every minute
        * * * * * * | 2026-01-01T00:00:01 | every second
        7 30 8,20 * * * | 2026-01-01T08:30:07 | at 08:30:07 and 20:30:07 every day
        @hourly | 2026-01-01T01:00 | at minute 0 of every hour
        @weekly | 2026-01-04T00:00 | at 00:00 on Sunday
        @monthly | 2026-02-01T00:00 | at 00:00 on day 1 of the month
        @yearly | 2027-01-01T00:00 | at 00:00 on day 1 of the month in January
        @every 1h30m5ms | 2026-01-01T01:30:00.005+00:00 | every 1h30m5ms
        CRON_TZ=Asia/Kolkata @daily | 2026-01-02T00:00:00+05:30 | at 00:00 every day (Asia/Kolkata)";
    for [line, expected, description] in rows(table) {
        let compiled = compiled(line, Timetable::cron(line).zone_name());
        for (expected, due_ms) in
            expected.split(' ').zip(due_times(&compiled, NEW_YEAR_MS).chain(MISSING))
        {
            assert_eq!(&compiled.zone().format(due_ms)[..expected.len()], expected, "{line}");
        }
        assert_eq!(explain(line, 0).unwrap(), description, "{line}");
    }
}

#[test]
fn invalid_timetable_error_gives_the_cause() {
    let lines = "
        0 0 30 2 * | '0 0 30 2 *': never matches: day of month '30' does not occur in month '2'
        0 0 */31 * 1#2 | never matches
        * * * * | has 4 fields
        60 * * * * | the minute must be from 0 to 59, not '60'
        ? * * * * | the minute must be
        1,,2 * * * * | the minute must be
        */0 * * * * | a step must be from 1 to 60
        */90 * * * * | a step must be from 1 to 60
        0 22-2 * * * | the hour range is reversed
        0 0 * * 8 | the day of week must be from 0 to 7
        0 0 * * 1#6 | the week after '#'
        @reboot | is not one of
        @every 0s | the interval must be
        @every 1M | is not a unit
        TZ=../etc @daily | is not a name";
    let daily = || Timetable::cron("@daily");
    let other_cases = [
        (Timetable::default(), "requires a cron expression"),
        (every(0, None), "every.interval_ms"),
        (every(5, Some(5)), "every.phase_ms"),
        (Timetable { cron: strings(&["@daily"; 17]), ..daily() }, "the limit is 16"),
        (Timetable { zone: Some("UTC".into()), ..Timetable::cron("TZ=Japan @daily") }, "not both"),
        (Timetable { except_cron: strings(&["@every 1h"]), ..daily() }, "except_cron"),
        (Timetable { start_ms: Some(9), end_ms: Some(8), ..daily() }, "before the start"),
        (Timetable { overlap: Overlap::BufferAll { max: 10_001 }, ..daily() }, "buffer_max"),
    ];
    for (timetable, expected) in
        rows(lines).map(|[line, error]| (Timetable::cron(line), error)).chain(other_cases)
    {
        let error = timetable.validate().expect_err(expected);
        assert!(error.to_string().contains(expected), "'{error}' should contain '{expected}'");
        assert_eq!(timetable.compile(&context("UTC")).unwrap_err(), error);
    }
    assert!(
        Zone::bundled("europe/berlin")
            .unwrap_err()
            .to_string()
            .contains("did you mean 'Europe/Berlin'")
    );
    assert!(Zone::from_tzif("Broken", b"TZif2").is_err());
    assert!(Dates::parse(&strings(&["2030-02-30"])).is_err());
}

#[test]
fn hashes_cover_their_range_and_never_change() {
    for (line, choices) in [
        ("H 0 * * *", 60),
        ("H/15 0 * * *", 15),
        ("0 H(2-4) * * *", 3),
        ("0 0 ~ * *", 28),
        ("0 0 * * 1~5", 5),
    ] {
        let seen: BTreeSet<_> = (0..600).map(|seed| explain(line, seed).unwrap()).collect();
        assert_eq!(seen.len(), choices, "{line}: {seen:?}");
    }
    let nightly = seed("default", "nightly");
    assert_eq!(explain("H ~ * * *", nightly).unwrap(), "at 16:37 every day");
    let spread = |spread_ms| {
        let context = Context::new(Zone::utc(), nightly, 0);
        Timetable { spread_ms, ..Timetable::cron("@daily") }.compile(&context).unwrap()
    };
    assert_eq!(spread(50_000).spread_of(NEW_YEAR_MS), 23_712);
    assert_eq!(spread(0).spread_of(NEW_YEAR_MS), 0);
    let seen: BTreeSet<_> =
        (0..200).map(|minute| spread(10).spread_of(minute * MINUTE_MS)).collect();
    assert_eq!(seen, (0..10).collect(), "the spread should vary by occurrence and cover its range");
}

#[test]
fn intervals_count_from_phase_start_or_creation() {
    let first = |timetable: Timetable| {
        due_times(&timetable.compile(&Context::new(Zone::utc(), 0, 103)).unwrap(), 103)
            .take(3)
            .collect::<Vec<_>>()
    };
    assert_eq!(first(every(10, None)), [113, 123, 133]);
    assert_eq!(
        first(Timetable { start_ms: Some(205), end_ms: Some(215), ..every(10, None) }),
        [205, 215]
    );
    assert_eq!(
        first(Timetable { at_ms: vec![109, 5, 107], ..every(10, Some(7)) }),
        [107, 109, 117]
    );
    assert_eq!(compiled("0,5 0 * * *", "UTC").interval_min_ms(NEW_YEAR_MS), Some(5 * MINUTE_MS));
}

#[test]
fn preview_marks_exclusions_and_offset_changes() {
    let dates = Dates::parse(&strings(&["2026-03-06", "2026-01-01", "2026-03-06"])).unwrap();
    assert_eq!(dates.to_strings(), ["2026-01-01", "2026-03-06"]);
    let schedules = vec![("backup".to_owned(), compiled("30 6 9 * *", "UTC"))];
    let context =
        Context { dates: vec![("holidays".to_owned(), dates)], schedules, ..context(NEW_YORK) };
    let timetable =
        Timetable { except_cron: strings(&["* * * * SAT"]), ..Timetable::cron("30 2 * * *") };
    assert_eq!(
        timetable.explain(0).unwrap(),
        "at 02:30 every day (UTC); except every minute on Saturday"
    );
    let preview = timetable.compile(&context).unwrap().preview(at("2026-03-06T00:00:00Z"), 3);
    let excluded_by: Vec<_> =
        preview.iter().map(|entry| entry.excluded_by.as_deref().unwrap_or_default()).collect();
    assert_eq!(excluded_by, ["dates:holidays", "cron:* * * * SAT", "", "schedule:backup", "", ""]);
    assert_eq!(preview[2].dst, Some(Dst::Shifted));

    let marks = |line| {
        let preview = compiled(line, NEW_YORK).preview(at("2026-10-31T23:00:00-04:00"), 4);
        preview.iter().map(|entry| entry.dst).collect::<Vec<_>>()
    };
    assert_eq!(marks("@hourly"), [None, Some(Dst::First), Some(Dst::Second), None]);
    assert_eq!(marks("@daily"), [None, Some(Dst::OffsetChanged), None, None]);
}

#[test]
fn offset_periods_are_contiguous_in_every_zone() {
    for (name, tzif) in bundled_zones() {
        let zone = Zone::from_tzif(name, tzif).unwrap();
        assert_eq!(zone.name(), name);
        let mut period = zone.period_at(NEW_YEAR_MS as i64 / 1_000);
        // Continue past 2037, where TZif data switches from listed transitions to a recurring rule.
        while period.end < 2_300_000_000 {
            let next = zone.period_at(period.end);
            assert_eq!(
                (next.start, next.jump),
                (period.end, next.offset - period.offset),
                "{name}"
            );
            period = next;
        }
    }
}

#[test]
fn min_interval_detects_a_distant_burst() {
    let min_interval = |timetable: Timetable| {
        timetable.compile(&context("UTC")).unwrap().interval_min_ms(NEW_YEAR_MS)
    };
    let hourly = every(60 * MINUTE_MS, None);
    let far_ms = NEW_YEAR_MS + YEAR_MS;
    assert_eq!(
        min_interval(Timetable { cron: strings(&["*/2 * * * 2-12 *"]), ..hourly.clone() }),
        Some(2_000)
    );
    assert_eq!(
        min_interval(Timetable { at_ms: vec![1, 2, far_ms, far_ms, far_ms + 3], ..hourly }),
        Some(3)
    );
}

#[test]
fn local_time_repeated_by_zone_update_is_an_overlap() {
    // The task ran at noon in Berlin. Switching to London simulates a zone update that sets the
    // clocks back by an hour, so noon comes again.
    let ran_ms = at("2026-01-05T11:00:00Z");
    let noon = Some(compiled("0 12 * * *", "Europe/Berlin").wall_time(ran_ms));
    for (line, next) in [
        ("0 12 * * *", "2026-01-06T12:00:00Z"),
        ("0,1 12 * * *", "2026-01-05T12:01:00Z"),
        ("*/5 * * * *", "2026-01-05T11:05:00Z"),
    ] {
        let in_new_zone = compiled(line, "Europe/London").with_last_wall_time(noon);
        assert_eq!(in_new_zone.next_after(ran_ms), Ok(Some(at(next))), "{line}");
    }
}
