//! Tests of tasks that wait for a job. Other requests are written in script syntax.

use boomerang_schema::rows::{NEVER, Notification, Waiter};

use super::*;

fn submit(shard: &mut TestShard, now_ms: InstantMs, request: Request) -> Reply {
    let callback = Callback::new(Protocol::Queue, "mail").unwrap();
    let batch = script::batch(Policy { callback, ..three_attempts() }, now_ms, request);
    shard.apply(vec![batch]).remove(0).replies.remove(0)
}

fn run(shard: &mut TestShard, now_ms: InstantMs, request: &str) -> Reply {
    submit(shard, now_ms, script::request(request))
}

fn cursor(shard: &TestShard) -> CursorRow {
    read_task(&shard.rows, GROUP, id_of("a")).unwrap().expect("the task should exist").1
}

/// Settles the first attempt of task `a`.
fn settle(outcome: Outcome) -> Request {
    let Request::Settle(settle) = script::request("settle a 0.1 ok") else { unreachable!() };
    Request::Settle(Settle { outcome, ..settle })
}

fn started() -> Request {
    settle(Outcome::Started(id_of("b")))
}

fn deferred() -> Request {
    settle(Outcome::Deferred { reason: "full".into(), is_at_limit: true })
}

fn notification() -> Request {
    let waiter = Waiter { task: id_of("a"), occurrence: 0, attempt: 1, dispatched_ms: 2_000 };
    let protocol = Protocol::Queue;
    let notification = Notification {
        waiter,
        target: id_of("b"),
        protocol,
        failure: None,
        retries: 0,
        is_partly_undone: false,
        undone_job: None,
    };
    Request::Notify(Box::new(notification), Default::default())
}

/// A shard whose recurring task `a` is first due at 2,000 ms.
fn recurring() -> TestShard {
    let mut shard = TestShard::default();
    run(&mut shard, 1_000, "create a due=2000 every=10000");
    shard
}

#[test]
fn notification_may_overtake_the_submission() {
    let mut shard = recurring();
    assert_eq!(submit(&mut shard, 2_000, notification()), Reply::Settled);
    for late in [started(), deferred(), notification()] {
        assert_eq!(submit(&mut shard, 2_001, late), Reply::Stale);
    }
    let cursor = cursor(&shard);
    assert_eq!((cursor.occurrence, cursor.timer_ms()), (1, 12_000));
}

#[test]
fn awaiting_task_has_no_timer_and_is_in_flight() {
    let mut shard = recurring();
    submit(&mut shard, 2_000, started());
    submit(&mut shard, 2_001, deferred());
    assert_eq!(
        (cursor(&shard).awaited_child(), cursor(&shard).timer_ms()),
        (Some(id_of("b")), NEVER)
    );
    let too_late = Reply::TooLate { occurrence: 0, attempt: 1 };
    assert_eq!(run(&mut shard, 3_000, "edit a due=9000 unknown"), too_late);
}

#[test]
fn deferred_attempt_backs_off_and_is_never_missed() {
    let mut shard = recurring();
    for (now_ms, delay_ms) in [(2_000, 100), (6_000, 2_000), (900_000, 30_000)] {
        submit(&mut shard, now_ms, deferred());
        let waits_ms = cursor(&shard).timer_ms() - now_ms;
        assert!((delay_ms * 3 / 4..=delay_ms).contains(&waits_ms), "{waits_ms} ms at {now_ms}");
    }
    let catch_up = Request::CatchUp(CatchUp { id: id_of("a"), occurrence: 0, plan: None });
    assert_eq!(submit(&mut shard, 990_000, catch_up), Reply::Stale);
    assert_eq!((cursor(&shard).occurrence, cursor(&shard).attempt), (0, 1));
}

#[test]
fn paused_task_is_notified() {
    let mut shard = recurring();
    submit(&mut shard, 2_000, started());
    run(&mut shard, 3_000, "pause a unknown");
    assert_eq!(cursor(&shard).awaited_child(), Some(id_of("b")));
    assert_eq!(submit(&mut shard, 4_000, notification()), Reply::Settled);
    assert_eq!((cursor(&shard).occurrence, cursor(&shard).is_paused()), (1, true));
}

#[test]
fn notification_follows_a_migrated_waiter() {
    let [mut source, mut target] = empty_shards();
    run(&mut source, 1_000, "create a due=2000");
    submit(&mut source, 2_000, started());
    let slots: SlotSet = (0..SLOTS).map(Slot).collect();
    let watermarks = source.release(&slots);
    target.import_all(&source);
    for shard in [&mut source, &mut target] {
        assert_eq!(shard.submit_during_migration(3_000, notification()), Reply::WrongShard);
    }
    target.apply_phase(MigrationPhase::Acquire { slots, watermarks });
    assert_eq!(cursor(&target).timer_ms(), NEVER);
    assert_eq!(submit(&mut target, 4_000, notification()), Reply::Settled);
}

#[test]
fn cancellation_task_does_not_expire() {
    let mut shard = TestShard::default();
    let Request::Create(mut create) = script::request("create a due=2000") else { unreachable!() };
    create.expires_after_ms = 500;
    submit(&mut shard, 1_000, Request::Create(create));
    submit(&mut shard, 2_000, started());
    run(&mut shard, 2_100, "cancel a unknown");
    let expiries = shard.rows.0.keys().filter_map(|key| {
        let (_, StateKey::Task(table::Task { id })) = StateKey::parse(key.as_ref()).unwrap() else {
            return None;
        };
        read_task(&shard.rows, GROUP, id).unwrap().map(|(_, cursor)| cursor.expires_ms)
    });
    assert_eq!(expiries.collect::<Vec<_>>(), [None]);
}
