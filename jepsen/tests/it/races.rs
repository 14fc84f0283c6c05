//! Runs the `races` workload at a high rate against one real node, first without faults and then
//! across crashes.

use std::time::{Duration, Instant};

use jepsen::check::{self, Limits, Verdict};
use jepsen::history::{Call, Completion, Event, EventType, FaultEvent, FaultStage, History};
use tokio::time::timeout;

use crate::fixture::{Fixture, TIMEOUT};

const RATE: u32 = 400;
/// How often each kind of response must occur.
const COVERAGE_MIN: u64 = 5;
const RESPONSES: [&str; 8] = [
    "cancelled",
    "cancelled_too_late",
    "edited",
    "edit_too_late",
    "edit_conflict",
    "paused",
    "paused_in_flight",
    "not_found",
];
/// These must return to zero once all tasks have finished.
const GAUGES: [&str; 4] = [
    "boomerang_tasks_pending",
    "boomerang_attempts_in_flight",
    "boomerang_attempts_waiting",
    "boomerang_wheel_timers",
];
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Allows an hour of lateness, which in effect disables that check.
fn verdicts(fixture: &Fixture) -> Vec<Verdict> {
    let limits = Limits { recovery_us: 0, late_us: 3_600_000_000, ..Limits::default() };
    check::all(&fixture.recorder.snapshot(), &limits)
}

fn count(verdicts: &[Verdict], checker: &str, name: &str) -> u64 {
    verdicts.iter().find(|verdict| verdict.checker == checker).unwrap().count(name)
}

async fn run_until_every_response_occurred(fixture: &Fixture) {
    let deadline = Instant::now() + 2 * TIMEOUT;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let verdicts = verdicts(fixture);
        if RESPONSES.iter().all(|name| count(&verdicts, "answers", name) >= COVERAGE_MIN)
            && count(&verdicts, "fences", "retries") >= COVERAGE_MIN
        {
            return;
        }
        assert!(Instant::now() < deadline, "some responses are too rare: {verdicts:?}");
    }
}

async fn crash_until_requests_and_attempts_were_interrupted(fixture: &mut Fixture) {
    let kill =
        FaultEvent { fault: "kill".to_owned(), stage: FaultStage::Begin, detail: String::new() };
    fixture.recorder.record(EventType::Fault(kill));
    let deadline = Instant::now() + 2 * TIMEOUT;
    loop {
        let is_cancelling = |history: &History| {
            matches!(history.events.last()?.kind, EventType::Call(_, Call::Cancel { .. }))
                .then_some(())
        };
        timeout(TIMEOUT, fixture.recorder.wait_until(is_cancelling))
            .await
            .expect("no cancel was sent");
        fixture.restart().await;
        let first = fixture.recorder.with_history(|history| history.events.len());
        let has_recovered = |history: &History| {
            let is_success =
                |event: &&Event| matches!(event.kind, EventType::End(_, Completion::Ok(_)));
            history.events[first..].iter().filter(is_success).nth(RATE as usize).map(drop)
        };
        timeout(TIMEOUT, fixture.recorder.wait_until(has_recovered))
            .await
            .expect("the clients did not reconnect");
        let verdicts = verdicts(fixture);
        if count(&verdicts, "answers", "unknown") > 0
            && count(&verdicts, "fences", "duplicates") > 0
        {
            return fixture.recorder.record(EventType::Healed);
        }
        assert!(Instant::now() < deadline, "the crashes had no effect: {verdicts:?}");
    }
}

async fn wait_until_gauges_are_zero(fixture: &Fixture) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let page = fixture.node.get("/metrics").await.unwrap();
        let is_zero = |name| page.lines().any(|line| line.strip_prefix(name) == Some(" 0"));
        let Some(gauge) = GAUGES.into_iter().find(|name| !is_zero(*name)) else { return };
        assert!(Instant::now() < deadline, "{gauge} did not return to zero: {page}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ci: load test"]
async fn responses_match_deliveries_across_crashes() {
    let mut fixture = Fixture::start("races", RATE, None).await;
    run_until_every_response_occurred(&fixture).await;
    crash_until_requests_and_attempts_were_interrupted(&mut fixture).await;
    fixture.workload.stop().await;
    Box::pin(fixture.workload.finish(2 * TIMEOUT)).await.unwrap();
    for verdict in verdicts(&fixture) {
        println!("{}: {:?}", verdict.checker, verdict.counts);
        assert!(verdict.holds(), "{verdict:#?}");
    }
    wait_until_gauges_are_zero(&fixture).await;
}
