//! Compares random timetables against the croner crate, and against a reference daemon that checks
//! the clock once a minute.

use std::collections::BTreeSet;

use boomerang_testkit::seed;
use croner::Cron;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use super::*;
use crate::timetable::calendar::timestamp;
use crate::timetable::hash::pick;
use crate::timetable::{Dates, DstGap, DstOverlap, DueCount};

/// A deterministic random generator.
struct Generator {
    seed: u64,
    draws: u64,
}

impl Generator {
    fn new(seed: u64) -> Self {
        Self { seed, draws: 0 }
    }

    fn in_range(&mut self, min: u64, max: u64) -> u64 {
        self.draws += 1;
        min + pick(self.seed, self.draws, max - min + 1)
    }

    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.in_range(0, choices.len() as u64 - 1) as usize]
    }

    fn field(&mut self, min: u64, max: u64) -> String {
        let first = self.in_range(min, max - 1);
        let step = self.in_range(1, max / 2);
        let last = self.in_range(first + 1, max);
        match self.in_range(0, 7) {
            0 => first.to_string(),
            1 => format!("{first},{last}"),
            2 => format!("{first}-{last}"),
            3 => format!("{first}-{last}/{step},{}", self.in_range(min, max)),
            4 => format!("*/{step}"),
            _ => "*".to_owned(),
        }
    }

    /// Generates a five-field expression for which croner and Debian's cron combine the two day
    /// fields in the same way.
    fn line(&mut self) -> String {
        let day = match self.in_range(0, 11) {
            0 => "L".to_owned(),
            1 => format!("{}W", self.in_range(1, 28)),
            _ => self.field(1, 31),
        };
        let weekday = match self.in_range(0, 11) {
            0 => format!("{}#{}", self.in_range(0, 6), self.in_range(1, 5)),
            1 => format!("{}#L", self.in_range(0, 6)),
            2 => self.one_of(&["MON-FRI", "sat,sun", "FRI-SUN"]).to_owned(),
            _ => self.field(0, 7),
        };
        let dialects_disagree = day != "*" && (day.starts_with('*') || weekday.starts_with('*'));
        let weekday = if dialects_disagree { "*" } else { &weekday };
        let line = format!(
            "{} {} {day} {} {weekday}",
            self.field(0, 59),
            self.field(0, 23),
            self.field(1, 12)
        );
        // Day 30 would never match if the only month is February.
        if day.starts_with("30") { self.line() } else { line }
    }
}

fn wall_clock(at_ms: InstantMs, offset: i64) -> DateTime {
    Offset::UTC.to_datetime(timestamp(at_ms as i64 / 1_000 + offset))
}

fn compare_with_croner(cases: u64) {
    let seed = seed::one();
    let mut generator = Generator::new(*seed);
    let zones = ["UTC", "Asia/Kathmandu", "Pacific/Honolulu"].map(context);
    for (_, context) in (0..cases).zip(zones.iter().cycle()) {
        let line = if generator.in_range(0, 1) == 0 {
            generator.line()
        } else {
            format!("{} {}", generator.field(0, 59), generator.line())
        };
        let after_ms = generator.in_range(NEW_YEAR_MS, NEW_YEAR_MS + 100 * YEAR_MS);
        let local = |at_ms| wall_clock(at_ms, context.zone.offset(after_ms as i64 / 1_000));
        let ours =
            Timetable::cron(&line).compile(context).unwrap().next_after(after_ms).unwrap().unwrap();
        let theirs =
            line.parse::<Cron>().unwrap().find_next_occurrence(&local(after_ms), false).unwrap();
        assert!(ours > after_ms, "'{line}': next time {ours} should be after {after_ms}");
        assert_eq!(local(ours), theirs, "'{line}' after {}", local(after_ms));
    }
}

#[test]
fn croner_agrees_on_100_000_lines() {
    compare_with_croner(100_000);
}

/// The minutes of 2026 at which a cron(8)-style daemon would run `timetable`. Uses croner for
/// matching. `excluded_schedule` is matched in UTC.
fn reference_due_times(
    timetable: &Timetable,
    context: &Context,
    excluded_schedule: Option<&Cron>,
) -> Vec<InstantMs> {
    let is_fixed = |line: &str| line.split(' ').take(2).all(|field| !field.contains(['*', '/']));
    let parse_all = |lines: &[String]| {
        lines.iter().map(|line| (line.parse().unwrap(), is_fixed(line))).collect::<Vec<_>>()
    };
    let lines = parse_all(&timetable.cron);
    let except = parse_all(&timetable.except_cron);
    let matches = |cron: &Cron, time: DateTime| cron.is_time_matching(&time).unwrap();
    let dates: BTreeSet<_> =
        context.dates.iter().flat_map(|(_, dates)| dates.to_strings()).collect();
    let mut offset = context.zone.offset(NEW_YEAR_MS as i64 / 1_000);
    let mut latest_local_time = DateTime::MIN;
    let is_due = |&at_ms: &InstantMs| {
        let previous_offset =
            std::mem::replace(&mut offset, context.zone.offset(at_ms as i64 / 1_000));
        let time = wall_clock(at_ms, offset);
        let is_new = time > latest_local_time || timetable.dst_overlap == DstOverlap::Both;
        latest_local_time = latest_local_time.max(time);
        let shifts = previous_offset < offset && timetable.dst_gap == DstGap::Shift;
        let in_gap = |cron| {
            (previous_offset..offset)
                .step_by(60)
                .any(|skipped_offset| matches(cron, wall_clock(at_ms, skipped_offset)))
        };
        let is_match = lines.iter().any(|(cron, fixed)| (is_new || !fixed) && matches(cron, time))
            || (shifts && lines.iter().any(|(cron, fixed)| *fixed && in_gap(cron)))
            || timetable
                .every
                .iter()
                .any(|every| Some(at_ms % every.interval_ms) == every.phase_ms)
            || timetable.at_ms.contains(&at_ms);
        is_match
            && !except.iter().any(|(cron, _)| matches(cron, time))
            && !dates.contains(&time.date().to_string())
            && !excluded_schedule.is_some_and(|cron| matches(cron, wall_clock(at_ms, 0)))
    };
    (1..=YEAR_MS / MINUTE_MS)
        .map(|minute| NEW_YEAR_MS + minute * MINUTE_MS)
        .filter(is_due)
        .collect()
}

fn compare_with_reference(rounds: u64) {
    const ZONES: [&str; 6] = [
        NEW_YORK,
        "Australia/Lord_Howe",
        "Africa/Cairo",
        "Antarctica/Troll",
        "America/Nuuk",
        "America/Santiago",
    ];
    const END_MS: InstantMs = NEW_YEAR_MS + YEAR_MS;
    for seed in seed::rounds(rounds) {
        let mut generator = Generator::new(*seed);
        let mut context = context(ZONES[(*seed % 6) as usize]);
        let mut timetable = Timetable {
            cron: vec![format!("{} 0-2,23 * * *", generator.in_range(0, 59)), generator.line()],
            at_ms: vec![NEW_YEAR_MS + generator.in_range(1, 500_000) * MINUTE_MS],
            except_cron: vec![generator.line()],
            dst_gap: generator.one_of(&[DstGap::Shift, DstGap::Skip]),
            dst_overlap: generator.one_of(&[DstOverlap::First, DstOverlap::Both]),
            end_ms: Some(END_MS),
            ..every(
                generator.in_range(30, 900) * MINUTE_MS,
                Some(generator.in_range(0, 29) * MINUTE_MS),
            )
        };
        let days = (0..20)
            .map(|_| (generator.in_range(NEW_YEAR_MS, END_MS) / DAY_MS) as i32)
            .collect::<Vec<_>>();
        context.dates.push((String::new(), Dates::from(days)));
        match *seed % 5 {
            0 => timetable.every.clear(),
            1 => timetable.cron.clear(),
            _ => {}
        }
        let excluded_line =
            (*seed % 5 == 2).then(|| format!("{} 3-9 * * *", generator.field(0, 59)));
        context
            .schedules
            .extend(excluded_line.iter().map(|line| (String::new(), compiled(line, "UTC"))));
        let expected = reference_due_times(
            &timetable,
            &context,
            excluded_line.map(|line| line.parse().unwrap()).as_ref(),
        );

        let compiled = timetable.compile(&context).unwrap();
        let found: Vec<_> = compiled.search(i64::MAX).due_times(NEW_YEAR_MS, END_MS).collect();
        let first_difference = (0..=found.len())
            .map(|n| (found.get(n), expected.get(n)))
            .find(|(ours, theirs)| ours != theirs);
        assert_eq!(
            first_difference, None,
            "due times should match the reference (ours, theirs) for {timetable:?}"
        );
        for _ in 0..4 {
            let after_ms = generator.in_range(NEW_YEAR_MS, END_MS);
            let until_ms = generator.in_range(after_ms, END_MS + DAY_MS);
            let n = generator.in_range(1, 200) as usize;
            let count_up_to = |at_ms| expected.partition_point(|due_ms| *due_ms <= at_ms);
            let DueCount { count, reached_ms } = compiled.count(after_ms, until_ms);
            assert_eq!(
                count as usize,
                count_up_to(reached_ms) - count_up_to(after_ms),
                "after {after_ms}: {timetable:?}"
            );
            let latest =
                &expected[count_up_to(until_ms).saturating_sub(n).max(count_up_to(after_ms))
                    ..count_up_to(until_ms)];
            assert_eq!(
                compiled.latest(after_ms, until_ms, n),
                latest,
                "until {until_ms}: {timetable:?}"
            );
        }
    }
}

#[test]
fn year_of_due_times_matches_reference() {
    compare_with_reference(3);
}

#[test]
#[ignore = "nightly: slow"]
fn nightly_matches_croner_and_reference() {
    compare_with_croner(1_000_000);
    compare_with_reference(150);
}

#[test]
fn random_expressions_never_panic() {
    let pieces = [
        "*", "?", "/", "-", ",", "#", "~", "L", "W", "H", "H(", ")", "0", "1", "7", "31", "SUN",
        "é", "@every ",
    ];
    let seed = seed::one();
    let mut generator = Generator::new(*seed);
    let context = context("Pacific/Kiritimati");
    for _ in 0..10_000 {
        let mut fields = strings(&["*"; 6]);
        fields[generator.in_range(0, 5) as usize] =
            (0..generator.in_range(1, 4)).map(|_| generator.one_of(&pieces)).collect();
        let timetable = Timetable::cron(&fields.join(" "));
        if let Ok(compiled) = timetable.compile(&context) {
            timetable.explain(0).unwrap();
            compiled.preview(generator.one_of(&[0, at("9998-12-31T23:59:59Z"), u64::MAX]), 2);
        }
    }
}
