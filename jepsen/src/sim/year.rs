//! A year of cron lines in three zones, from November 2023 on, with faults at each change of the clocks.
//!
//! A year of heartbeats would take weeks to simulate. So all clocks leap to just before each instant that the oracle names.
//! What the cluster fires for any other instant comes after the next leap, and is found all the same.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::world::World;
use super::{BEGAN_MS, door, faults};
use crate::history::Token;
use crate::history::flows::{Ask, Rule, Table, Told};
use crate::oracle;
use crate::patience::insist;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// A leap ends so long before an instant: a node looks at its clock once a second.
const LEAD_MS: u64 = 1_200;
/// One instant in so many meets faults as well.
const FAULTS_EVERY: u64 = 50;
/// For a registration, and for an instant to appear in the ledger.
const PATIENCE: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(100);

struct Zone {
    name: &'static str,
    /// Minutes ahead of UTC outside the two changes, and between them.
    offsets: [i64; 2],
    /// The instant of each change of 2024, with an hour and a minute that it jumps over or repeats.
    changes: [(u64, i64, i64); 2],
}

static ZONES: [Zone; 3] = [
    Zone {
        name: "America/New_York",
        offsets: [-300, -240],
        changes: [(1_710_054_000_000, 2, 30), (1_730_613_600_000, 1, 30)],
    },
    Zone {
        name: "Australia/Lord_Howe",
        offsets: [660, 630],
        changes: [(1_712_415_600_000, 1, 45), (1_728_142_200_000, 2, 15)],
    },
    Zone {
        name: "Europe/Berlin",
        offsets: [60, 120],
        changes: [(1_711_846_800_000, 2, 30), (1_729_990_800_000, 2, 30)],
    },
];

/// `whole`: every day in all zones; otherwise the days around the changes in one of them.
pub async fn run(world: &Arc<World>, whole: bool) {
    let zones = if whole { &ZONES[..] } else { std::slice::from_ref(&ZONES[world.seed as usize % ZONES.len()]) };
    let tables: Vec<Table> = zones.iter().flat_map(|zone| tables(zone, whole)).collect();
    let caller = door::caller(world);
    let mut due: BTreeMap<u64, Vec<(Token, String)>> = BTreeMap::new();
    for table in tables {
        let (token, instants) = (caller.token(), oracle::instants(&table));
        let told = timeout(PATIENCE, caller.insist(Ask::PutTimetable { token, table: Box::new(table) })).await;
        let Ok(Some(Told::Made { id })) = told else { return world.stopped(format!("timetable {token} was refused")) };
        instants.into_iter().for_each(|due_ms| due.entry(due_ms).or_default().push((token, id.clone())));
    }
    for (round, (due_ms, tasks)) in (1_u64..).zip(due) {
        let leap = world.now_ms() + 1..=due_ms;
        world.leap_to(due_ms - LEAD_MS);
        let meets_change = zones.iter().flat_map(|zone| zone.changes).any(|(at_ms, ..)| leap.contains(&at_ms));
        if meets_change || round.is_multiple_of(FAULTS_EVERY) {
            faults::run(world, round).await;
        }
        sleep(Duration::from_millis(due_ms.saturating_sub(world.now_ms())) + LOOK_EVERY).await;
        // Before the next leap, after which the cluster may have forgotten it.
        for (token, task) in tasks {
            let ask = Ask::GetLedger { token, task };
            let noted = || async {
                match caller.ask(&ask).await {
                    Ok(Told::Ledger { entries }) if entries.iter().any(|entry| entry.due_ms == due_ms) => Ok(()),
                    _ => Err(()),
                }
            };
            if insist(PATIENCE, LOOK_EVERY, noted).await.is_err() {
                // The checkers name it, and all that would have followed.
                return;
            }
        }
    }
    world.leap_to(BEGAN_MS + 367 * DAY_MS);
}

/// For each change: its time of day under both rules, and its minute in each of the hours around it.
fn tables(zone: &Zone, whole: bool) -> Vec<Table> {
    let offsets =
        vec![(0, zone.offsets[0]), (zone.changes[0].0, zone.offsets[1]), (zone.changes[1].0, zone.offsets[0])];
    let table = |rule, (start_ms, end_ms), other_way| Table {
        rules: vec![rule],
        start_ms,
        end_ms,
        zone: zone.name.to_owned(),
        offsets: offsets.clone(),
        skips_gap: other_way,
        repeats: other_way,
        ..Table::default()
    };
    let of_change = |(at_ms, hour, minute): (u64, i64, i64)| {
        let around = |hours: u64| (at_ms - hours * HOUR_MS, at_ms + hours * HOUR_MS);
        let days = if whole { (BEGAN_MS + HOUR_MS, BEGAN_MS + 366 * DAY_MS) } else { around(26) };
        [
            table(Rule::Daily { hour, minute }, days, false),
            table(Rule::Daily { hour, minute }, days, true),
            table(Rule::Hourly { minute }, around(if whole { 12 } else { 1 }), false),
        ]
    };
    zone.changes.into_iter().flat_map(of_change).collect()
}
