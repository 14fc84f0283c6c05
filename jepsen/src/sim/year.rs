//! Simulates a year of cron timetables in three time zones, starting in November 2023, with faults
//! at each daylight saving time (DST) transition.
//!
//! Simulating a year of Raft heartbeats would take weeks, so all clocks skip to just before each
//! due time that the [`oracle`] expects. If the cluster wrongly schedules an occurrence within a
//! skipped period, it fires after the skip, so the checkers still detect it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::world::World;
use super::{START_MS, faults, transport};
use crate::history::Token;
use crate::history::flows::{Rule, TimetableSpec, WorkflowCall, WorkflowCallResult};
use crate::oracle;
use crate::polling::retry_request;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// A skip ends this long before a due time. Nodes check their clocks once per second, so they may
/// need that long to notice the skip.
const SKIP_MARGIN_MS: u64 = 1_200;
/// Faults are injected at each DST transition, and also at one in this many due times.
const FAULTS_EVERY: u64 = 50;
/// How long to wait for a registration, or for a due time to appear in the task history.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Zone {
    name: &'static str,
    /// UTC offsets in minutes. The first applies at the start and end of the year, and the second
    /// between the two transitions.
    offsets: [i64; 2],
    /// The transitions of 2024: Unix time in milliseconds, and a local hour and minute that the
    /// transition skips or repeats.
    transitions: [(u64, i64, i64); 2],
}

static ZONES: [Zone; 3] = [
    Zone {
        name: "America/New_York",
        offsets: [-300, -240],
        transitions: [(1_710_054_000_000, 2, 30), (1_730_613_600_000, 1, 30)],
    },
    Zone {
        name: "Australia/Lord_Howe",
        offsets: [660, 630],
        transitions: [(1_712_415_600_000, 1, 45), (1_728_142_200_000, 2, 15)],
    },
    Zone {
        name: "Europe/Berlin",
        offsets: [60, 120],
        transitions: [(1_711_846_800_000, 2, 30), (1_729_990_800_000, 2, 30)],
    },
];

/// With `whole_year`, covers every day in all zones. Otherwise covers only the days around one
/// zone's transitions.
pub async fn run(world: &Arc<World>, whole_year: bool) {
    let zones = if whole_year {
        &ZONES[..]
    } else {
        std::slice::from_ref(&ZONES[world.seed as usize % ZONES.len()])
    };
    let tables: Vec<TimetableSpec> =
        zones.iter().flat_map(|zone| timetables(zone, whole_year)).collect();
    let caller = transport::caller(world);
    let mut tasks_by_due_time: BTreeMap<u64, Vec<(Token, String)>> = BTreeMap::new();
    for table in tables {
        let token = caller.new_token();
        let due_times = oracle::due_times(&table);
        let result = timeout(
            TIMEOUT,
            caller.retry_request(WorkflowCall::PutTimetable { token, table: Box::new(table) }),
        )
        .await;
        let Ok(Some(WorkflowCallResult::Made { id })) = result else {
            return world.record_failure(format!("cannot create timetable {token}"));
        };
        due_times.into_iter().for_each(|due_ms| {
            tasks_by_due_time.entry(due_ms).or_default().push((token, id.clone()))
        });
    }
    for (round, (due_ms, tasks)) in (1_u64..).zip(tasks_by_due_time) {
        let skipped_range = world.now_ms() + 1..=due_ms;
        world.skip_to(due_ms - SKIP_MARGIN_MS);
        let crosses_transition = zones
            .iter()
            .flat_map(|zone| zone.transitions)
            .any(|(at_ms, ..)| skipped_range.contains(&at_ms));
        if crosses_transition || round.is_multiple_of(FAULTS_EVERY) {
            faults::run(world, round).await;
        }
        sleep(Duration::from_millis(due_ms.saturating_sub(world.now_ms())) + POLL_INTERVAL).await;
        // Read the task history now, because this due time's entry may expire during the next skip.
        for (token, task) in tasks {
            let request = WorkflowCall::GetLedger { token, task };
            let is_recorded = || async {
                match caller.call(&request).await {
                    Ok(WorkflowCallResult::Ledger { entries })
                        if entries.iter().any(|entry| entry.due_ms == due_ms) =>
                    {
                        Ok(())
                    }
                    _ => Err(()),
                }
            };
            if retry_request(TIMEOUT, POLL_INTERVAL, is_recorded).await.is_err() {
                // Stop early. The checkers report this due time and all later ones as missing.
                return;
            }
        }
    }
    world.skip_to(START_MS + 367 * DAY_MS);
}

/// Returns three timetables per transition. Two fire daily at the local time that the transition
/// skips or repeats, with opposite DST policies. The third fires hourly around the transition.
fn timetables(zone: &Zone, whole_year: bool) -> Vec<TimetableSpec> {
    let offsets = vec![
        (0, zone.offsets[0]),
        (zone.transitions[0].0, zone.offsets[1]),
        (zone.transitions[1].0, zone.offsets[0]),
    ];
    let table = |rule, (start_ms, end_ms), skip_and_repeat| TimetableSpec {
        rules: vec![rule],
        start_ms,
        end_ms,
        zone: zone.name.to_owned(),
        offsets: offsets.clone(),
        skips_gap: skip_and_repeat,
        repeats: skip_and_repeat,
        ..TimetableSpec::default()
    };
    let for_transition = |(at_ms, hour, minute): (u64, i64, i64)| {
        let around = |hours: u64| (at_ms - hours * HOUR_MS, at_ms + hours * HOUR_MS);
        let daily_period =
            if whole_year { (START_MS + HOUR_MS, START_MS + 366 * DAY_MS) } else { around(26) };
        [
            table(Rule::Daily { hour, minute }, daily_period, false),
            table(Rule::Daily { hour, minute }, daily_period, true),
            table(Rule::Hourly { minute }, around(if whole_year { 12 } else { 1 }), false),
        ]
    };
    zone.transitions.into_iter().flat_map(for_transition).collect()
}
