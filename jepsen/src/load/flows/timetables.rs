//! Timetables that last a few seconds: intervals, cron lines and single instants, alone and together.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::sleep;

use super::Turns;
use super::requests::{Caller, Door};
use crate::history::flows::{Ask, Backlog, Rule, Table, Told};
use crate::oracle;

/// Every due instant is a multiple of this, so that rules often name the same one.
const GRID_MS: u64 = 250;
const BACKLOGS: [Backlog; 5] =
    [Backlog::AllInTurn, Backlog::AllAtOnce, Backlog::Merge, Backlog::Skip, Backlog::CancelPrevious];

pub(super) async fn run<D: Door>(caller: Arc<Caller<D>>, mut turns: Turns) {
    while turns.wait().await {
        let (token, table) = (caller.token(), Box::new(table(&mut turns, caller.now_ms())));
        let (end_ms, instants) = (table.end_ms, oracle::instants(&table));
        let Some(Told::Made { id }) = caller.insist(Ask::PutTimetable { token, table }).await else { continue };
        sleep(Duration::from_millis(end_ms.saturating_sub(caller.now_ms()))).await;
        caller.wait_for_ledger(&id, &instants).await;
        caller.insist(Ask::GetLedger { token, task: id }).await;
    }
}

fn table(turns: &mut Turns, now_ms: u64) -> Table {
    let start_ms = (now_ms + 500).next_multiple_of(GRID_MS);
    let end_ms = start_ms + turns.one_of(&[3_000, 4_000, 6_000]);
    let every = Rule::Every { interval_ms: turns.one_of(&[500, 750, 1_000]), phase_ms: turns.one_of(&[0, GRID_MS]) };
    let cron = Rule::Seconds(turns.one_of(&[1, 2]));
    let rules = match turns.rng.random_range(0..3) {
        0 => vec![every],
        1 => vec![cron],
        _ => vec![every, cron, Rule::At(start_ms), Rule::At(end_ms)],
    };
    Table {
        rules,
        start_ms,
        end_ms,
        // These rules mean the same in every zone, but the cluster has to find its data.
        zone: turns.one_of(&["", "Asia/Tokyo"]).to_owned(),
        spread_ms: turns.one_of(&[0, 200]),
        backlog: turns.one_of(&BACKLOGS),
        refusals: turns.one_of(&[0, 0, 1]),
        ..Table::default()
    }
}
