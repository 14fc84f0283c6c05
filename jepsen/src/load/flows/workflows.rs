//! Runs of random graphs, some of them cancelled or paused; and now and then one that is too wide for one log entry.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::Turns;
use super::requests::{Caller, Door};
use crate::history::flows::{Ask, FINALLY, OnFailure, STEP_ATTEMPTS, Step, Told, When};
use crate::history::{History, Stage, What};

const RUNS_PER_VERSION: u32 = 3;
/// More children than one log entry begins.
const WIDE: u32 = 300;
const WIDE_EVERY: Duration = Duration::from_secs(30);
/// A fault that began more events ago is not looked for.
const RECENT_EVENTS: usize = 5_000;

pub(super) async fn run<D: Door>(caller: Arc<Caller<D>>, mut turns: Turns, name: String) {
    while turns.wait().await {
        let steps = graph(&mut turns);
        put_and_run(&caller, &mut turns, &name, steps, RUNS_PER_VERSION).await;
    }
}

/// Only among faults: in calm times lateness is judged, and this burst would be measured with it.
pub(super) async fn run_wide<D: Door>(caller: Arc<Caller<D>>, mut turns: Turns) {
    while turns.wait().await {
        if caller.recorder.look(is_broken) {
            let out = Step { id: "out".to_owned(), children: WIDE, ..Step::default() };
            let join = Step { id: "join".to_owned(), after: vec![out.id.clone()], ..Step::default() };
            put_and_run(&caller, &mut turns, "jepsen-wide", vec![out, join], 1).await;
            let _ = timeout(WIDE_EVERY, turns.stop.cancelled()).await;
        }
    }
}

fn is_broken(history: &History) -> bool {
    let recent = history.events.iter().rev().take(RECENT_EVENTS).map(|event| &event.what);
    recent
        .take_while(|what| **what != What::Healed)
        .any(|what| matches!(what, What::Fault(note) if note.stage == Stage::Begin))
}

async fn put_and_run<D: Door>(caller: &Caller<D>, turns: &mut Turns, name: &str, steps: Vec<Step>, runs: u32) {
    let Some(Told::Stored { version }) = caller.insist(Ask::PutWorkflow { name: name.to_owned(), steps }).await else {
        return;
    };
    for _ in 0..runs {
        let token = caller.token();
        let start = Ask::StartRun { token, name: name.to_owned(), version };
        let Some(Told::Made { id: run }) = caller.insist(start).await else { return };
        sleep(Duration::from_millis(turns.one_of(&[0, 10, 30, 200]))).await;
        match turns.rng.random_range(0..10) {
            0..3 => {
                caller.insist(Ask::CancelRun { token, run: run.clone() }).await;
            }
            3 => {
                caller.insist(Ask::PauseRun { run: run.clone(), paused: true }).await;
            }
            _ => {}
        }
        caller.wait_for_run(&run).await;
        caller.insist(Ask::GetRun { token, run }).await;
        if !turns.wait().await {
            return;
        }
    }
}

fn graph(turns: &mut Turns) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for number in 0..turns.rng.random_range(3..8) {
        let before: Vec<&Step> = steps.iter().filter(|_| turns.rng.random_bool(0.5)).collect();
        let mut conditions = vec![When::AllSucceeded; 2];
        if !before.is_empty() {
            conditions.extend([When::AllDone, When::AnySucceeded, When::NoneFailed]);
        }
        if before.iter().any(|step| step.on_failure != OnFailure::FailRun) {
            conditions.push(When::AnyFailed);
        }
        let children = turns.one_of(&[0, 0, 0, 0, 3]);
        let on_failure = turns.one_of(&[OnFailure::FailRun, OnFailure::Continue, OnFailure::FailBranch]);
        let step = Step {
            id: format!("s{number}"),
            after: before.iter().map(|step| step.id.clone()).collect(),
            when: turns.one_of(&conditions),
            on_failure: if children == 0 { on_failure } else { OnFailure::FailBranch },
            unwanted: turns.rng.random_bool(0.1),
            children,
            refusals: turns.one_of(&[0, 0, 0, 0, 0, 1, 1, STEP_ATTEMPTS]),
        };
        steps.push(step);
    }
    if turns.rng.random_bool(0.5) {
        let after = steps.iter().map(|step| step.id.clone()).collect();
        steps.push(Step { id: FINALLY.to_owned(), after, when: When::AllDone, ..Step::default() });
    }
    steps
}
