//! Tests of parking. Other requests are written in script syntax.

use boomerang_schema::keys::Key;
use boomerang_schema::rows::restore::{OverdueAction, RestoreState, Resume};

use super::*;

fn submit(shard: &mut TestShard, now_ms: InstantMs, request: Request) -> Reply {
    shard.apply(vec![script::batch(three_attempts(), now_ms, request)]).remove(0).replies.remove(0)
}

fn run(shard: &mut TestShard, now_ms: InstantMs, request: &str) -> Reply {
    submit(shard, now_ms, script::request(request))
}

fn cursor(shard: &TestShard) -> CursorRow {
    read_task(&shard.rows, GROUP, id_of("a")).unwrap().expect("the task should exist").1
}

fn park(maybe_in_flight: bool) -> Park {
    Park {
        id: id_of("a"),
        version: 1,
        due_ms: 2_000,
        occurrence: 0,
        attempt: 1,
        destination: "crm".parse().unwrap(),
        maybe_in_flight,
        term: 0,
    }
}

fn park_request(park: Park) -> Request {
    Request::Wait(Box::new(WaitRequest::Park(park)))
}

fn unpark_request() -> Request {
    Request::Wait(Box::new(WaitRequest::Unpark(vec![id_of("a"), id_of("b")])))
}

/// A shard whose task `a` was parked at its due time, 2,000 ms.
fn parked(maybe_in_flight: bool) -> TestShard {
    let mut shard = TestShard::default();
    run(&mut shard, 1_000, "create a due=2000");
    assert_eq!(submit(&mut shard, 2_000, park_request(park(maybe_in_flight))), Reply::Settled);
    shard
}

#[test]
fn parked_task_is_in_flight_only_if_it_was_before_or_is_unparked() {
    let too_late = Reply::TooLate { occurrence: 0, attempt: 1 };
    assert_eq!(run(&mut parked(false), 3_000, "cancel a unknown"), Reply::Cancelled);
    assert_eq!(run(&mut parked(true), 3_000, "cancel a unknown"), too_late);
    let mut shard = parked(false);
    submit(&mut shard, 3_000, unpark_request());
    let CursorRow { due_ms, attempt, .. } = cursor(&shard);
    assert_eq!((due_ms, attempt, shard.meta.parked), (3_000, 1, 0));
    assert_eq!(run(&mut shard, 3_000, "cancel a unknown"), too_late);
}

#[test]
fn outdated_park_request_is_stale() {
    let mut shard = TestShard::default();
    run(&mut shard, 1_000, "create a due=2000");
    for outdated in [
        Park { term: 1, ..park(false) },
        Park { version: 2, ..park(false) },
        Park { due_ms: 1_999, ..park(false) },
        Park { attempt: 2, ..park(false) },
    ] {
        assert_eq!(submit(&mut shard, 2_000, park_request(outdated)), Reply::Stale);
    }
    let mut shard = parked(false);
    assert_eq!(submit(&mut shard, 2_000, park_request(park(false))), Reply::Stale);
    submit(&mut shard, 2_000, unpark_request());
    assert_eq!(submit(&mut shard, 2_000, park_request(park(false))), Reply::Stale);
}

#[test]
fn task_stays_parked_only_if_attempt_due_time_and_callback_are_unchanged() {
    for (request, stays_parked) in [
        ("edit a payload=new unknown", true),
        ("edit a due=9000 unknown", false),
        ("edit a to=elsewhere:1 unknown", false),
        ("pause a unknown", false),
        ("trigger a b unknown", false),
        ("settle a 0.1 failed", false),
    ] {
        let mut shard = parked(false);
        run(&mut shard, 3_000, request);
        assert_eq!(cursor(&shard).is_parked(), stays_parked, "after {request}");
    }
}

#[test]
fn unparked_task_is_still_overdue_after_a_restore() {
    let mut shard = parked(false);
    let resume = Some(Resume { at_ms: 6_000, overdue: OverdueAction::Skip });
    shard.meta.restore =
        Some(RestoreState { restored_ms: 5_000, backup_watermark_ms: 2_000, resume });
    submit(&mut shard, 7_000, unpark_request());
    assert_eq!(submit(&mut shard, 7_000, Request::SettleOverdue(id_of("a"))), Reply::Settled);
}

/// A shard whose task `a` has the key `k`, and was parked at 2,000 ms.
fn parked_with_key(maybe_in_flight: bool) -> TestShard {
    let mut shard = TestShard::default();
    run(&mut shard, 1_000, "create a due=2000 task-key=k");
    assert_eq!(submit(&mut shard, 2_000, park_request(park(maybe_in_flight))), Reply::Settled);
    shard
}

#[test]
fn parked_task_is_replaced_in_place() {
    let mut shard = parked_with_key(false);
    let reply = run(&mut shard, 3_000, "create b due=2000 task-key=k replace");
    assert_eq!(reply, Reply::Replaced { id: id_of("a"), due_ms: 2_000 });
    assert_eq!((shard.meta.pending, shard.meta.parked), (1, 0));
    let reply = submit(&mut shard, 3_000, park_request(park(false)));
    assert_eq!(reply, Reply::Stale, "a request for the old content should not apply");
}

#[test]
fn parked_task_and_its_follower_migrate() {
    let mut source = parked_with_key(true);
    let reply = run(&mut source, 3_000, "create b due=3000 task-key=k replace");
    assert_eq!(reply, Reply::Replaced { id: id_of("b"), due_ms: 3_000 });
    run(&mut source, 3_000, "create c due=3000 task-key=finished");
    run(&mut source, 3_000, "settle c 0.1 ok");
    run(&mut source, 3_000, "create d due=3000");
    let park_d = Park { id: id_of("d"), due_ms: 3_000, ..park(false) };
    assert_eq!(submit(&mut source, 3_000, park_request(park_d)), Reply::Settled);

    let [_, mut target] = empty_shards();
    let slots: SlotSet = (0..SLOTS).map(Slot).collect();
    let watermarks = source.release(&slots);
    let rows = source.slot_rows();
    target.import_all(&source);
    for shard in [&mut source, &mut target] {
        shard.submit_during_migration(4_000, unpark_request());
        assert!(shard.slot_rows() == rows, "a shard should not unpark tasks of other slots");
    }
    target.apply_phase(MigrationPhase::Acquire { slots, watermarks });
    source.apply_phase(MigrationPhase::Clear {
        keys: rows.into_iter().map(|(key, _)| key).collect(),
    });
    source.validate();
    assert_eq!((source.slot_rows().len(), source.meta.parked), (0, 0));

    let finished = IdempotencyHash::for_task_key(owner("me"), "finished").unwrap();
    let row = target.get::<TaskKeyRow>(&Key::finished_task_key(GROUP, 3_000, finished));
    assert_eq!(row.map(|row| row.holder), Some(id_of("c")));
    let reply = run(&mut target, 5_000, "cancel d unknown");
    assert_eq!(reply, Reply::Cancelled, "the source's watermark should not cover a parked task");
    let reply = run(&mut target, 5_000, "create e due=5000 task-key=k replace");
    assert_eq!(reply, Reply::Replaced { id: id_of("b"), due_ms: 5_000 });
    submit(&mut target, 6_000, unpark_request());
    assert!(cursor(&target).is_unparked());
    let settle = script::batch(three_attempts(), 6_000, script::request("settle a 0.1 ok"));
    let effects = target.apply(vec![settle]).remove(0).effects;
    let wakes_follower =
        |effect: &Effect| matches!(effect, Effect::Rescheduled { id, .. } if *id == id_of("b"));
    assert!(effects.iter().any(wakes_follower), "{effects:?}");
}
