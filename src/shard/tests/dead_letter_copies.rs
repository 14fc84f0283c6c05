//! Tests that the copy of a dead letter survives an outage of its destination, at a bounded cost.

use super::*;
use crate::dead_letters::PENDING_COPIES_MAX;
use boomerang_schema::keys::Key;

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

fn with_copy(url: &str) -> Policy {
    Policy {
        dead_letter: Some(url.into()),
        ..policy(Retry { attempts_max: 1, ..three_attempts().retry })
    }
}

fn submit(shard: &mut TestShard, now_ms: InstantMs, request: Request) {
    shard.apply(vec![script::batch(three_attempts(), now_ms, request)]);
}

fn copy_state(shard: &TestShard) -> Option<CopyState> {
    let key = Key::dead_letter(GROUP, dead_letter_id("a@2001"));
    shard.get::<DeadLetterRow>(&key).map(|row| row.copy)
}

/// Returns a shard with the dead letter `a@2001`, and the ID of the task that delivers its copy.
fn shard_with_copy(url: &str) -> (TestShard, ItemId) {
    let mut shard = script::shard_after(with_copy(url), 1_000, "create a due=2000");
    submit(&mut shard, 2_001, script::request("settle a 0.1 failed"));
    let Some(CopyState::InProgress(id)) = copy_state(&shard) else { panic!("no copy") };
    (shard, id)
}

/// Settles the task's next attempt when it is due. Returns false if the task is gone.
fn attempt(shard: &mut TestShard, id: ItemId, outcome: Outcome) -> bool {
    let Some((_, cursor)) = read_task(&shard.rows, GROUP, id).unwrap() else { return false };
    let CursorRow { due_ms, occurrence, attempt, .. } = cursor;
    let settle =
        Settle { id, occurrence, attempt, outcome, job_retries: 0, dispatched_ms: 0, plan: None };
    submit(shard, due_ms, Request::Settle(settle));
    true
}

fn failed(class: FailureClass) -> Outcome {
    Outcome::Failed(Failure::new(class, "down"))
}

/// Fails more attempts than any retry policy allows, while retention asks to remove the dead
/// letter. Then checks that the copy is delivered, and that retention applies again.
fn check_outage() -> Result<(), &'static str> {
    let (mut shard, id) = shard_with_copy("destination://orders");
    for _ in 0..1_100 {
        assert!(attempt(&mut shard, id, failed(FailureClass::Refused)));
        if copy_state(&shard) != Some(CopyState::InProgress(id)) {
            return Err("the copy was dropped");
        }
        submit(&mut shard, 0, script::request("expire a@2001"));
        if copy_state(&shard).is_none() {
            return Err("the dead letter was dropped");
        }
    }
    assert!(shard.meta.now_ms < YEAR_MS / 6, "the delay between attempts should be capped");
    assert!(attempt(&mut shard, id, Outcome::Acknowledged));
    assert_eq!(copy_state(&shard), Some(CopyState::Delivered));
    submit(&mut shard, YEAR_MS, script::request("expire a@2001"));
    assert_eq!((shard.meta.pending, shard.meta.dead_letters), (0, 0));
    Ok(())
}

#[test]
fn copy_survives_a_long_outage() {
    assert_eq!(check_outage(), Ok(()));
}

#[test]
fn checker_detects_a_dropped_copy() {
    for (fault, expected) in [
        (Fault::AbandonCopy, "the copy was dropped"),
        (Fault::ExpirePendingCopy, "the dead letter was dropped"),
    ] {
        boomerang_faults::on_this_thread(&[fault]);
        let result = check_outage();
        boomerang_faults::on_this_thread(&[]);
        assert_eq!(result, Err(expected), "{fault:?}");
    }
}

#[test]
fn copy_counts_as_a_task_until_its_dead_letter_is_purged_or_replayed() {
    for (request, tasks) in [("purge a@2001", 0), ("replay a@2001 x", 1)] {
        let (mut shard, id) = shard_with_copy("tcp://graveyard:1");
        let usage: UsageRow = shard.get(&Key::usage(GROUP, owner("me"))).unwrap();
        assert_eq!((usage.tasks, usage.pending_copies), (1, 1));
        submit(&mut shard, 2_002, script::request(request));
        assert!(!attempt(&mut shard, id, Outcome::Acknowledged), "{request}");
        assert_eq!(shard.meta.pending, tasks, "{request}");
    }
}

#[test]
fn copy_ends_if_it_is_declined_or_its_runs_keep_failing() {
    let gone = Failure { is_final: true, ..Failure::new(FailureClass::BadStatus, "410") };
    // The last column is the number of attempts before the copy is given up.
    for (url, outcome, expected) in [
        ("http://graveyard/", Outcome::Failed(gone), 1),
        ("workflow://triage", failed(FailureClass::BadStatus), 20),
        // The run is rejected, for example because this copy fills the quota.
        ("workflow://triage", failed(FailureClass::Refused), 20),
    ] {
        let (mut shard, id) = shard_with_copy(url);
        let attempts = (0..100).take_while(|_| attempt(&mut shard, id, outcome.clone())).count();
        assert_eq!(attempts, expected, "{url}");
        assert!(matches!(copy_state(&shard), Some(CopyState::Failed(_))), "{url}");
    }
}

#[test]
fn only_recurring_tasks_have_a_limit_on_pending_copies() {
    for (create, is_copied) in
        [("create a due=2000", true), ("create a due=2000 every=1000", false)]
    {
        let mut shard = script::shard_after(with_copy("tcp://graveyard:1"), 1_000, create);
        let key = Key::usage(GROUP, Owner::whole_namespace(NamespaceId::DEFAULT));
        let stored: UsageRow = shard.get(&key).unwrap();
        let dead_letters = PENDING_COPIES_MAX;
        let pending_copies = PENDING_COPIES_MAX;
        let full = UsageRow { dead_letters, pending_copies, ..stored };
        shard.rows.0.insert(key.into(), codec::encode(Format::NEWEST, &full));
        let settle = script::request("settle a 0.1 failed");
        shard.apply_unvalidated(vec![script::batch(three_attempts(), 2_001, settle)]);
        let state = copy_state(&shard).expect("the dead letter should be stored");
        assert_eq!(matches!(state, CopyState::InProgress(_)), is_copied, "{create}: {state:?}");
    }
}
