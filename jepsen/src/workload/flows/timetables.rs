//! Timetables that last a few seconds, using intervals, cron expressions and single times, alone
//! and combined.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::sleep;

use super::Pacer;
use super::requests::{Caller, Transport};
use crate::history::flows::{BacklogPolicy, Rule, TimetableSpec, WorkflowCall, WorkflowCallResult};
use crate::oracle;

/// Every due time is a multiple of this, so that different rules often produce the same due time.
const GRID_MS: u64 = 250;
const BACKLOGS: [BacklogPolicy; 5] = [
    BacklogPolicy::AllInTurn,
    BacklogPolicy::AllAtOnce,
    BacklogPolicy::Merge,
    BacklogPolicy::Skip,
    BacklogPolicy::CancelPrevious,
];

pub(super) async fn run<D: Transport>(caller: Arc<Caller<D>>, mut pacer: Pacer) {
    while pacer.wait().await {
        let token = caller.new_token();
        let table = Box::new(random_timetable(&mut pacer, caller.now_ms()));
        let end_ms = table.end_ms;
        let due_times = oracle::due_times(&table);
        let Some(WorkflowCallResult::Made { id }) =
            caller.retry_request(WorkflowCall::PutTimetable { token, table }).await
        else {
            continue;
        };
        sleep(Duration::from_millis(end_ms.saturating_sub(caller.now_ms()))).await;
        caller.wait_for_history(&id, &due_times).await;
        caller.retry_request(WorkflowCall::GetLedger { token, task: id }).await;
    }
}

fn random_timetable(pacer: &mut Pacer, now_ms: u64) -> TimetableSpec {
    let start_ms = (now_ms + 500).next_multiple_of(GRID_MS);
    let end_ms = start_ms + pacer.choose(&[3_000, 4_000, 6_000]);
    let every = Rule::Every {
        interval_ms: pacer.choose(&[500, 750, 1_000]),
        phase_ms: pacer.choose(&[0, GRID_MS]),
    };
    let cron = Rule::Seconds(pacer.choose(&[1, 2]));
    let rules = match pacer.rng.random_range(0..3) {
        0 => vec![every],
        1 => vec![cron],
        _ => vec![every, cron, Rule::At(start_ms), Rule::At(end_ms)],
    };
    TimetableSpec {
        rules,
        start_ms,
        end_ms,
        // The zone does not affect these rules, but it makes the cluster load time zone data.
        zone: pacer.choose(&["", "Asia/Tokyo"]).to_owned(),
        spread_ms: pacer.choose(&[0, 200]),
        backlog: pacer.choose(&BACKLOGS),
        refusals: pacer.choose(&[0, 0, 1]),
        ..TimetableSpec::default()
    }
}
