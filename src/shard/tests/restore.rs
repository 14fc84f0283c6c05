//! Tests of restoring, resuming and overdue tasks. Requests are written in script syntax, whose
//! task IDs have the timestamp 0, so those tasks count as being from the backup.

use boomerang_schema::keys::Key;
use boomerang_schema::rows::restore::{OverdueAction, RestoreState, Resume};
use boomerang_schema::rows::{AccessMetaRow, Redacted};

use super::*;

const RESTORED_MS: InstantMs = 10_000;
const RESUMED_MS: InstantMs = 20_000;

impl TestShard {
    fn submit(&mut self, now_ms: InstantMs, request: Request) -> Reply {
        let batch = script::batch(three_attempts(), now_ms, request);
        self.apply(vec![batch]).remove(0).replies.remove(0)
    }

    fn run(&mut self, now_ms: InstantMs, request: &str) -> Reply {
        self.submit(now_ms, script::request(request))
    }

    pub(super) fn restore(&mut self, now_ms: InstantMs) {
        let meta_key = Key::from(Key::shard_meta(GROUP));
        self.rows.0.insert(meta_key.clone(), codec::encode(self.meta.format, &self.meta));
        let written = restored_rows(GROUP, 1, now_ms, &[], &self.rows).unwrap();
        self.rows.store(written.into_iter().collect());
        self.meta = codec::decode(&self.rows.0.remove(&meta_key).unwrap()).unwrap();
    }

    fn resume(&mut self, overdue: OverdueAction) -> Reply {
        self.submit(RESUMED_MS, Request::ResumeDelivery(Resume { at_ms: RESUMED_MS, overdue }))
    }

    fn settle_overdue(&mut self, name: &str) -> Reply {
        self.submit(RESUMED_MS, Request::SettleOverdue(id_of(name)))
    }

    fn cursor(&self, name: &str) -> CursorRow {
        read_task(&self.rows, GROUP, id_of(name)).unwrap().expect("the task should exist").1
    }

    fn fence_base(&self) -> u64 {
        self.get::<OwnedRow>(&Key::owned(GROUP)).unwrap().fence_base
    }
}

/// Applies the requests at 1,000 ms, and restores the result at [`RESTORED_MS`].
fn restored(requests: &[&str]) -> TestShard {
    let mut shard = TestShard::default();
    for request in requests {
        shard.run(1_000, request);
    }
    shard.restore(RESTORED_MS);
    shard
}

#[test]
fn restore_raises_fence_and_watermark_and_pauses() {
    let mut shard = restored(&["create a due=5000", "create b due=15000"]);
    assert_eq!((shard.fence_base(), shard.meta.is_paused()), (RESTORED_MS, true));
    // The old cluster may have delivered "a". Nothing can have delivered "b".
    assert_eq!(shard.run(16_000, "cancel a unknown"), Reply::TooLate { occurrence: 0, attempt: 1 });
    assert_eq!(shard.run(16_000, "cancel b unknown"), Reply::Cancelled);

    shard.restore(17_000);
    assert_eq!(shard.fence_base(), 17_000, "a second restore must not add to the fence");
    assert_eq!(shard.meta.own_watermark_ms(), 1_000);
    assert_eq!(shard.resume(OverdueAction::Fire), Reply::Done);
    assert_eq!(shard.meta.watermark_ms, RESUMED_MS, "the entry's watermark should take effect");
    assert_eq!(shard.resume(OverdueAction::Skip), Reply::Exists);

    boomerang_faults::on_this_thread(&[Fault::KeepRestoredFence, Fault::SkipRestorePause]);
    let faulty = restored(&[]);
    boomerang_faults::on_this_thread(&[]);
    assert_eq!((faulty.fence_base(), faulty.meta.is_paused()), (0, false));
}

#[test]
fn restore_gives_an_added_shard_no_slots() {
    let added = GroupId(2);
    let mut rows = MemoryRows::default();
    let written = restored_rows(added, 1, RESTORED_MS, &[], &rows).unwrap();
    rows.store(written.into_iter().collect());
    let owned = Key::owned(added).read(&rows).unwrap().unwrap();
    assert_eq!(owned, OwnedRow { fence_base: RESTORED_MS, ..OwnedRow::default() });
}

#[test]
fn restore_replaces_the_cookie_secret() {
    let encoded = |secret: &[u8]| {
        let last_client = ClientNumber(4);
        let secret = Redacted(secret.to_vec());
        let row = AccessMetaRow { last_client, secret, ..Default::default() };
        Key::access_meta().put(Format::default(), &row)
    };
    let mut rows = MemoryRows::default();
    rows.store([encoded(b"old")].into_iter().collect());
    let written = restored_rows(GroupId::SYSTEM, 1, RESTORED_MS, b"new", &rows);
    assert_eq!(written.unwrap(), [encoded(b"new")]);
}

#[test]
fn raise_fence_does_not_pause() {
    let mut shard = TestShard::default();
    shard.submit(1_000, Request::RaiseFence(RaiseFence { now_ms: 9_000, initial_shards: 1 }));
    assert_eq!((shard.fence_base(), shard.meta.watermark_ms), (9_000, 9_000));
    assert_eq!(shard.meta.restore, None);
}

#[test]
fn raise_fence_skips_client_and_namespace_numbers() {
    let last_client = ClientNumber(4);
    let last_namespace = NamespaceId(2);
    let before = AccessMetaRow {
        last_client,
        last_namespace,
        secret: Redacted(vec![7]),
        ..Default::default()
    };
    let rows =
        MemoryRows([(Key::access_meta().into(), codec::encode(Format::default(), &before))].into());
    let mut overlay = Overlay::new(&rows);
    let requests = vec![Request::RaiseFence(RaiseFence { now_ms: 9_000, initial_shards: 1 })];
    let batch = Batch { requests, ..Batch::default() };
    apply(GroupId::SYSTEM, &mut overlay, &mut ShardMetaRow::default(), batch).unwrap();
    let after: AccessMetaRow = overlay.get(&Key::access_meta()).unwrap().unwrap();
    let last_client = ClientNumber(1_000_004);
    let last_namespace = NamespaceId(1_000_002);
    assert_eq!(after, AccessMetaRow { last_client, last_namespace, ..before });
}

#[test]
fn overdue_tasks_are_skipped_or_dead_lettered_once() {
    for (overdue, ended, dead_letters) in
        [(OverdueAction::Skip, "skipped", 0), (OverdueAction::DeadLetter, "dead", 4)]
    {
        let mut shard = restored(&[
            "create a due=5000",
            "create b due=5000 every=4000 missed=all:9",
            "create c due=5000 timetable=5000",
            "create d due=1000",
            "settle d 0.1 failed",
            "create e due=20000",
        ]);
        assert_eq!(shard.settle_overdue("a"), Reply::Stale, "delivery is still paused");
        shard.resume(overdue);
        for reply in [Reply::Settled, Reply::Stale] {
            for name in ["a", "b", "c", "d"] {
                assert_eq!(shard.settle_overdue(name), reply, "{name}");
            }
        }
        assert_eq!(shard.settle_overdue("e"), Reply::Stale, "it is not due before the resume");
        assert_eq!(shard.history(id_of("a")), format!("0 {ended}"));
        assert_eq!(shard.history(id_of("b")), format!("0 {ended}, 1-3 skipped"));
        assert_eq!((shard.cursor("b").occurrence, shard.cursor("b").due_ms), (4, 21_000));
        assert_eq!(shard.cursor("c").timing.unwrap().resumed_ms, RESUMED_MS - 1);
        assert_eq!((shard.meta.pending, shard.meta.dead_letters), (3, dead_letters));
        let retried: Option<DeadLetterRow> =
            shard.get(&Key::dead_letter(GROUP, dead_letter_id("d@20000")));
        assert_eq!(
            retried.map(|row| (row.attempts, row.failure.class)),
            (dead_letters > 0).then_some((1, FailureClass::Overdue))
        );
    }
}

#[test]
fn task_that_a_client_adds_or_moves_is_not_overdue() {
    let mut shard = restored(&[
        "create a due=30000",
        "create b due=30000",
        "create c due=5000",
        "create d due=15000",
    ]);
    let Request::Create(create) = script::request("create n due=5000") else { panic!() };
    let new = ItemId::new(RESTORED_MS, Slot(7), 1);
    shard.submit(RESTORED_MS, Request::Create(Create { id: new, ..create }));
    shard.run(11_000, "pause c unknown");
    shard.run(11_000, "pause d unknown");
    shard.resume(OverdueAction::Skip);
    for request in [
        "edit a not-dispatched due=7000",
        "trigger b z not-dispatched",
        "resume c in-flight=0.1",
        "resume d not-dispatched",
    ] {
        shard.run(RESUMED_MS, request);
    }
    for name in ["a", "b", "c", "d"] {
        assert_eq!(shard.settle_overdue(name), Reply::Stale, "{name}");
        assert_eq!(shard.cursor(name).due_ms, RESUMED_MS, "{name}");
    }
    assert_eq!(shard.cursor("c").watermark_due_ms(), 5_000, "it may still have been delivered");
    assert_eq!(shard.submit(RESUMED_MS, Request::SettleOverdue(new)), Reply::Stale);
}

#[test]
fn replacement_during_the_pause_does_not_keep_the_restored_id() {
    let mut shard = restored(&["create a due=90000 task-key=k"]);
    let reply = shard.run(11_000, "create b due=12000 task-key=k replace");
    assert_eq!(reply, Reply::Replaced { id: id_of("b"), due_ms: 12_000 });
}

#[test]
fn task_that_a_create_request_has_kept_is_not_overdue() {
    let mut shard = restored(&[
        "create a due=5000 task-key=a",
        "create b due=15000 task-key=b",
        "create c due=5000 task-key=c",
        "create d due=5000 task-key=d",
    ]);
    shard.run(11_000, "create e due=12000 task-key=a");
    shard.run(11_000, "create f due=12000 task-key=b");
    shard.run(12_000, "pause b not-dispatched");
    shard.run(13_000, "resume b not-dispatched");
    shard.resume(OverdueAction::Skip);
    shard.run(RESUMED_MS, "create g due=21000 task-key=c");
    for name in ["a", "b", "c"] {
        assert_eq!(shard.settle_overdue(name), Reply::Stale, "{name}");
    }
    assert_eq!(shard.settle_overdue("d"), Reply::Settled);

    shard.restore(RESUMED_MS);
    let resume = Resume { at_ms: 30_000, overdue: OverdueAction::Skip };
    shard.submit(30_000, Request::ResumeDelivery(resume));
    assert_eq!(shard.settle_overdue("a"), Reply::Settled, "it is in the second backup");
}

#[test]
fn schedule_that_replaces_a_restored_one_is_overdue_too() {
    let mut shard = restored(&["create a due=11000 every=2000 missed=all:9 schedule=n.1"]);
    for (time_ms, version) in [(15_000, 2), (16_000, 3)] {
        let request =
            format!("create b due=30000 every=2000 missed=all:9 schedule=n.{version} keep-phase");
        let Request::Create(create) = script::request(&request) else { panic!() };
        let id = ItemId::new(time_ms, create.id.slot(), version);
        shard.submit(time_ms, Request::Create(Create { id, ..create }));
    }
    shard.resume(OverdueAction::Skip);
    let id = ItemId::new(16_000, id_of("b").slot(), 3);
    assert_eq!(shard.submit(RESUMED_MS, Request::SettleOverdue(id)), Reply::Settled);
    assert_eq!(read_task(&shard.rows, GROUP, id).unwrap().unwrap().1.due_ms, 21_000);
}

#[test]
fn task_that_waited_for_its_job_continues_after_the_resume() {
    let mut shard = restored(&["create a due=1000 every=4000"]);
    shard.resume(OverdueAction::Skip);
    shard.run(RESUMED_MS, "settle a 0.1 ok");
    assert_eq!(shard.history(id_of("a")), "0 acknowledged, 1-4 skipped");
}

#[test]
fn pause_makes_existing_tasks_overdue_and_keeps_a_restore() {
    let mut shard = TestShard::default();
    shard.run(1_000, "create a due=5000");
    assert_eq!(shard.submit(1_000, Request::PauseDelivery), Reply::Done);
    assert_eq!(shard.resume(OverdueAction::Skip), Reply::Done);
    assert_eq!(shard.settle_overdue("a"), Reply::Settled);
    assert_eq!(restored(&[]).submit(RESUMED_MS, Request::PauseDelivery), Reply::Exists);
}

#[test]
fn clock_repair_rewinds_interval_tasks() {
    const AHEAD_MS: InstantMs = 1_000_000;
    let mut shard = TestShard::default();
    shard.run(1_000, "create a due=2000 every=1000");
    shard.run(1_000, "create b due=2000 every=1000");
    shard.run(1_000, "create c due=500000 every=1000");
    shard.run(1_000, "create d due=2000000 every=1000");
    for name in ["a", "b", "c"] {
        shard.run(AHEAD_MS, &format!("catch-up {name} 0"));
    }
    shard.run(AHEAD_MS, "pause b not-dispatched");
    let to = Some(ShardClock { now_ms: 3_500, watermark_ms: 3_500 });
    let rewind = RewindClock { maybe_in_flight: vec![id_of("a")], to };
    shard.submit(3_500, Request::RewindClock(rewind));
    for (name, due_ms, occurrence, case) in [
        ("a", 4_000, 999, "occurrence 998 may have been sent"),
        ("b", NEVER, 998, "a paused task stays paused"),
        ("c", 500_000, 500, "a task is not due before its start"),
        ("d", 2_000_000, 0, "the clock has not moved the task"),
    ] {
        shard.submit(3_500, Request::Replan(id_of(name)));
        let cursor = shard.cursor(name);
        assert_eq!((cursor.due_ms, cursor.occurrence), (due_ms, occurrence), "{case}");
        assert_eq!(shard.submit(3_500, Request::Replan(id_of(name))), Reply::Stale, "{case}");
    }
    assert_eq!(shard.run(3_600, "resume b not-dispatched"), Reply::Resumed { due_ms: 4_000 });
}

#[test]
fn clock_repair_rewinds_the_restore_times() {
    let mut shard = restored(&[]);
    shard.resume(OverdueAction::Skip);
    let to = Some(ShardClock { now_ms: 3_000, watermark_ms: 4_000 });
    shard.submit(3_000, Request::RewindClock(RewindClock { maybe_in_flight: Vec::new(), to }));
    let RestoreState { restored_ms, resume, .. } = shard.meta.restore.unwrap();
    assert_eq!((restored_ms, resume.unwrap().at_ms), (3_000, 3_000));
}

#[test]
fn migrated_slots_carry_the_restore_state() {
    use OverdueAction::{DeadLetter, Fire, Skip};

    let mut source = restored(&[]);
    let paused = source.meta.restore;
    let watermarks = source.release(&SlotSet::default());
    assert_eq!((watermarks.restore, watermarks.fence), (paused, RESTORED_MS + 5));

    let resumed = |at_ms, overdue| {
        paused.map(|state| RestoreState { resume: Some(Resume { at_ms, overdue }), ..state })
    };
    for (in_target, in_source, expected) in [
        (None, paused, paused),
        (None, resumed(1, Skip), resumed(1, Skip)),
        (paused, resumed(1, Skip), resumed(1, Skip)),
        (resumed(1, Fire), paused, resumed(1, Fire)),
        (resumed(2, Skip), resumed(1, Skip), resumed(1, Skip)),
        (resumed(1, Skip), resumed(2, Fire), resumed(1, DeadLetter)),
    ] {
        let [_, mut target] = empty_shards();
        target.meta.restore = in_target;
        let watermarks = MigrationWatermarks { restore: in_source, ..watermarks };
        target.apply_phase(MigrationPhase::Acquire { slots: SlotSet::default(), watermarks });
        assert_eq!(target.meta.restore, expected, "{in_target:?} acquires {in_source:?}");
    }
}
