//! Tests of what the state machine does for quotas. `TestShard::validate` checks the usage.

use super::*;

fn submit(shard: &mut TestShard, now_ms: InstantMs, request: Request) -> Reply {
    shard.apply(vec![script::batch(three_attempts(), now_ms, request)]).remove(0).replies.remove(0)
}

#[test]
fn postponed_occurrence_is_missed_by_its_policy() {
    let mut shard = script::shard_after(three_attempts(), 1_000, "create a due=2000 every=1000");
    let id = id_of("a");
    let postpone = || Request::Postpone(Postpone { id, occurrence: 0, until_ms: 9_500 });
    assert_eq!(submit(&mut shard, 2_000, postpone()), Reply::Settled);
    assert_eq!(
        submit(&mut shard, 2_001, postpone()),
        Reply::Stale,
        "a retry should change nothing"
    );
    let (task, cursor) = read_task(&shard.rows, GROUP, id).unwrap().unwrap();
    assert_eq!((cursor.due_ms, cursor.occurrence), (9_500, 0));
    assert!(needs_catch_up(&task, &cursor, 9_500));
}

#[test]
fn one_time_task_is_never_postponed() {
    let mut shard = script::shard_after(three_attempts(), 1_000, "create a due=2000");
    let postpone = Postpone { id: id_of("a"), occurrence: 0, until_ms: 9_000 };
    assert_eq!(submit(&mut shard, 2_000, Request::Postpone(postpone)), Reply::Stale);
}

#[test]
fn full_history_is_not_recorded_until_the_report_expires() {
    for full in owner("me").usage_owners() {
        for (after_ms, expected) in [(0, ""), (HISTORY_FULL_FOR_MS, "0 acknowledged")] {
            let mut shard = script::shard_after(three_attempts(), 1_000, "create a due=2000");
            submit(&mut shard, 2_000, Request::HistoryFull(vec![full]));
            submit(&mut shard, 2_000 + after_ms, script::request("settle a 0.1 ok"));
            assert_eq!(shard.history(id_of("a")), expected, "{full:?}");
        }
    }
}
