//! Tests of task keys that need several requests in one batch, or the retention of the history.

use boomerang_schema::keys::{HISTORY_BUCKET_MS, Key};
use boomerang_schema::table::StateKey;

use super::*;

#[test]
fn task_added_in_same_batch_is_replaced_in_place() {
    // The watermark covers every due time, and the leader knew no holder for any of the requests.
    let requests = [
        "create a due=1000 task-key=k replace",
        "create b due=1000 task-key=k replace",
        "cancel a not-dispatched",
        "create c due=1000 task-key=k reject",
        "create d due=1000 task-key=k replace",
    ];
    let batch = Batch {
        requests: requests.map(script::request).into(),
        ..script::batch(three_attempts(), 1_000, Request::DigestMarker(0))
    };
    let mut shard = TestShard::default();
    let due_ms = 1_000;
    assert_eq!(
        shard.apply(vec![batch]).remove(0).replies,
        [
            Reply::Created { id: id_of("a"), due_ms, duplicate: false },
            Reply::Replaced { id: id_of("a"), due_ms },
            Reply::Cancelled,
            Reply::Created { id: id_of("c"), due_ms, duplicate: false },
            Reply::Replaced { id: id_of("c"), due_ms },
        ]
    );
    assert_eq!(shard.meta.pending, 1);
}

#[test]
fn finished_key_follows_history_retention_and_limit() {
    let finish = |history_per_namespace_max| {
        let mut shard = script::shard_after(three_attempts(), 1, "create a due=5 task-key=k");
        let settle = script::batch(three_attempts(), 5, script::request("settle a 0.1 ok"));
        shard.apply(vec![Batch { history_per_namespace_max, ..settle }]);
        shard
    };
    assert_eq!(finish(0).rows, MemoryRows::default(), "without history, no row should remain");
    let key = IdempotencyHash::for_task_key(owner("me"), "k").unwrap();
    let row = finish(2).get::<TaskKeyRow>(&Key::finished_task_key(GROUP, 5, key));
    assert!(row.is_none(), "the key should not refer to a task that the limit has dropped");
    let mut shard = finish(3);
    let row = shard.get::<TaskKeyRow>(&Key::finished_task_key(GROUP, 5, key));
    assert_eq!(row.map(|row| row.holder), Some(id_of("a")));
    let prune = shard.prune_history(HISTORY_BUCKET_MS);
    shard.apply(vec![script::batch(three_attempts(), HISTORY_BUCKET_MS, prune)]);
    assert_eq!(shard.rows, MemoryRows::default(), "no row should outlive the history");
}

#[test]
fn key_rows_migrate_with_their_slot() {
    let key = IdempotencyHash::for_task_key(owner("me"), "k").unwrap();
    for row in [&*Key::task_key(GROUP, key), &Key::finished_task_key(GROUP, 5, key)] {
        assert_eq!(StateKey::parse(row.as_ref()).unwrap().1.slot(), Some(key.slot()), "{row:?}");
    }
}
