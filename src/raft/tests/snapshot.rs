//! Tests of snapshot export and installation, including that a snapshot and log replay produce the
//! same state.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use boomerang_core::{GroupId, ItemId};
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::Applied;
use boomerang_store::export::{Export, Staged, Staging, export};
use boomerang_store::{Row, Store};
use boomerang_testkit::seed;
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use rand::RngExt;

use super::fixture::{StoreFixture, apply};
use super::model::{GroupModel, TERM, group_rows, membership};
use crate::state_machine::{SnapshotData, decode_membership};
use crate::test_util::digest;
use crate::types::{SnapshotMeta, StoredMembership, log_id};

const GROUP: GroupId = GroupId(1);
const NEIGHBOUR: GroupId = GroupId(2);
/// Number of entries applied in the concurrent export test.
const TOTAL_ENTRIES: u64 = 10 + 3 * 1_500;
/// How many entries that test's writer may apply beyond the last export. Without a limit, the
/// writer could finish before the second export.
const AHEAD_MAX: u64 = 400;

fn meta_at(index: u64) -> SnapshotMeta {
    let last_membership = StoredMembership::new(Some(log_id(TERM, 0)), membership());
    SnapshotMeta { last_log_id: Some(log_id(TERM, index)), last_membership }
}

fn collect_rows(export: Export) -> Vec<Row> {
    export.flat_map(Result::unwrap).collect()
}

fn stage_rows(store: &Store, dir: &Path, rows: &[Row]) -> Staged {
    let mut staging = Staging::start(store, GROUP, dir.join("staging").join("in")).unwrap();
    // Add the rows in chunks, as they would arrive from a peer.
    rows.chunks(17).for_each(|rows| staging.add(rows).unwrap());
    staging.finish().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: slow"]
async fn export_is_consistent_during_concurrent_applies() {
    let temp = tempfile::tempdir().unwrap();
    let seed = seed::one();
    let fixture = StoreFixture::open(temp.path());
    let mut machine = fixture.state_machine(GROUP);
    let mut model = GroupModel::new(*seed, GROUP);
    apply(&mut machine, model.next_entries(10)).await;
    let last_exported = Arc::new(AtomicU64::new(0));
    let writer_last_exported = last_exported.clone();
    let writer = tokio::spawn(async move {
        while model.next_index < TOTAL_ENTRIES {
            if model.next_index < writer_last_exported.load(Ordering::Relaxed) + AHEAD_MAX {
                apply(&mut machine, model.next_entries(3)).await;
            }
            tokio::task::yield_now().await;
        }
    });
    // A second model follows the writer, so that each export is compared with the state at its
    // applied index.
    let mut model = GroupModel::new(*seed, GROUP);
    let mut exported_indexes = Vec::new();
    while exported_indexes.last().is_none_or(|last| last + 1 < TOTAL_ENTRIES) {
        let head = [
            Key::applied(GROUP).into(),
            Key::membership(GROUP).into(),
            Key::task(GROUP, ItemId::from_stored([0; 16])).into(),
        ];
        let export = export(&fixture.store, GROUP, &head).unwrap();
        let [Some(applied), Some(member), None] = &export.head[..] else {
            panic!("expected one head value per key, in order")
        };
        let applied: Applied = codec::decode(applied).unwrap();
        assert_eq!(decode_membership(member).unwrap(), meta_at(0).last_membership);
        model.next_entries(applied.index + 1 - model.next_index);
        model.assert_rows(collect_rows(export));
        exported_indexes.push(applied.index);
        last_exported.store(applied.index, Ordering::Relaxed);
    }
    writer.await.unwrap();
    assert!(
        exported_indexes.len() as u64 >= TOTAL_ENTRIES / AHEAD_MAX,
        "exports should overlap with writes: {exported_indexes:?}"
    );
}

#[tokio::test]
async fn dropped_export_releases_database() {
    let seed = seed::one();
    let temp = tempfile::tempdir().unwrap();
    let fixture = StoreFixture::open(temp.path());
    apply(&mut fixture.state_machine(GROUP), GroupModel::new(*seed, GROUP).next_entries(3000))
        .await;
    let export = export(&fixture.store, GROUP, &[]).unwrap();
    drop(export);
    // Now the fixture holds the last handle to the database.
    let path = fixture.dir.clone();
    drop(fixture);
    Store::open(&path.join("db")).expect("the database should be closed");
}

#[tokio::test]
async fn finished_export_releases_database() {
    let temp = tempfile::tempdir().unwrap();
    let fixture = StoreFixture::open(temp.path());
    let mut export = export(&fixture.store, GROUP, &[]).unwrap();
    assert!(export.next().is_none());
    drop(fixture);
    Store::open(&temp.path().join("db")).expect("the database should be closed");
}

#[tokio::test]
async fn snapshot_install_replaces_only_its_group() {
    let seed = seed::one();
    let from_temp = tempfile::tempdir().unwrap();
    let to_temp = tempfile::tempdir().unwrap();
    let from = StoreFixture::open(from_temp.path());
    let to = StoreFixture::open(to_temp.path());
    let mut source = from.state_machine(GROUP);
    let mut model = GroupModel::new(*seed, GROUP);
    apply(&mut source, model.next_entries(400)).await;

    // The target has a different, partly flushed state for this group, and also hosts a
    // neighbouring group.
    let mut machine = to.state_machine(GROUP);
    let mut old_model = GroupModel::new(*seed + 1, GROUP);
    apply(&mut machine, old_model.next_entries(150)).await;
    to.store.flush_state(true).unwrap();
    apply(&mut machine, old_model.next_entries(100)).await;
    let mut neighbour = GroupModel::new(*seed, NEIGHBOUR);
    let mut neighbour_machine = to.state_machine(NEIGHBOUR);
    apply(&mut neighbour_machine, neighbour.next_entries(150)).await;

    let rows = group_rows(&from.store, GROUP);
    let staged = stage_rows(&to.store, to_temp.path(), &rows);
    old_model.assert_stored(&to.store);
    machine.install_snapshot(&meta_at(399), SnapshotData::Staged(staged)).await.unwrap();
    assert_eq!(
        machine.applied_state().await.unwrap(),
        (meta_at(399).last_log_id, meta_at(399).last_membership)
    );
    assert_eq!(
        digest(&to.store, GROUP).unwrap(),
        digest(&from.store, GROUP).unwrap(),
        "{}",
        super::dump(&to.store)
    );
    model.assert_stored(&to.store);
    neighbour.assert_stored(&to.store);
    assert_eq!(
        to.store.durable_applied(GROUP).unwrap(),
        Some(Applied { term: TERM, index: 399 }),
        "the snapshot should be durable"
    );

    // Later entries delete some of the ingested rows with RocksDB's SingleDelete. Those rows must
    // not reappear after a flush or compaction.
    for step in 0..4 {
        let entries = model.next_entries(200);
        apply(&mut source, entries.clone()).await;
        apply(&mut machine, entries).await;
        apply(&mut neighbour_machine, neighbour.next_entries(50)).await;
        match step {
            1 => to.store.flush_state(true).unwrap(),
            2 => to.store.compact_state(),
            _ => {}
        }
        model.assert_stored(&to.store);
        neighbour.assert_stored(&to.store);
        assert_eq!(digest(&to.store, GROUP).unwrap(), digest(&from.store, GROUP).unwrap());
    }
    to.store.compact_state();
    drop((to, machine, neighbour_machine));
    let to = StoreFixture::open(to_temp.path());
    model.assert_stored(&to.store);
    neighbour.assert_stored(&to.store);
    // A group can receive a second snapshot, which is ingested on top of the rows from the first.
    let staged = self::stage_rows(&to.store, to_temp.path(), &rows);
    to.state_machine(GROUP)
        .install_snapshot(&meta_at(399), SnapshotData::Staged(staged))
        .await
        .unwrap();
    GroupModel::at(*seed, GROUP, 400).assert_stored(&to.store);
    to.store.compact_state();
    GroupModel::at(*seed, GROUP, 400).assert_stored(&to.store);
    neighbour.assert_stored(&to.store);
}

#[tokio::test]
async fn invalid_snapshot_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let seed = seed::one();
    let fixture = StoreFixture::open(temp.path());
    apply(&mut fixture.state_machine(GROUP), GroupModel::new(*seed, GROUP).next_entries(50)).await;
    apply(&mut fixture.state_machine(NEIGHBOUR), GroupModel::new(*seed, NEIGHBOUR).next_entries(5))
        .await;
    let mut rows = group_rows(&fixture.store, GROUP);
    let dir = temp.path().join("staging").join("in");
    let rejection = |rows: &[Row]| {
        Staging::start(&fixture.store, GROUP, dir.clone())
            .unwrap()
            .add(rows)
            .unwrap_err()
            .to_string()
    };
    assert!(rejection(&group_rows(&fixture.store, NEIGHBOUR)).contains("another shard"));
    rows.swap(3, 4);
    assert!(rejection(&rows).contains("not in order"));
    rows[3] = rows[4].clone();
    assert!(rejection(&rows).contains("not in order"), "duplicate keys should be rejected");
    assert!(!dir.exists(), "the staging directory should be removed");

    let mut machine = fixture.state_machine(GROUP);
    let marker =
        machine.install_snapshot(&meta_at(49), SnapshotData::Marker).await.unwrap_err().to_string();
    assert!(marker.contains("holds no rows"), "{marker}");
    let rows = group_rows(&fixture.store, GROUP);
    // The snapshot is rejected before any data is replaced, so the shard is unchanged.
    let staged = stage_rows(&fixture.store, temp.path(), &rows[..rows.len() - 3]);
    let error = machine
        .install_snapshot(&meta_at(60), SnapshotData::Staged(staged))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("its metadata has last log ID"), "{error}");
    GroupModel::at(*seed, GROUP, 50).assert_stored(&fixture.store);
}

#[tokio::test]
async fn snapshot_marker_covers_durable_state_unless_forced() {
    let temp = tempfile::tempdir().unwrap();
    let seed = seed::one();
    let fixture = StoreFixture::open(temp.path());
    let mut model = GroupModel::new(*seed, GROUP);
    let mut machine = fixture.state_machine(GROUP);
    apply(&mut machine, model.next_entries(20)).await;
    fixture.store.flush_state(true).unwrap();
    apply(&mut machine, model.next_entries(20)).await;
    let mut build = async |force| {
        machine
            .try_create_snapshot_builder(force)
            .await
            .unwrap()
            .build_snapshot()
            .await
            .unwrap()
            .meta
            .last_log_id
    };
    assert_eq!(build(false).await, Some(log_id(TERM, 19)));
    assert_eq!(build(true).await, Some(log_id(TERM, 39)));
    assert_eq!(
        build(false).await,
        Some(log_id(TERM, 39)),
        "a forced snapshot should flush the state"
    );
}

#[tokio::test]
async fn replay_and_snapshot_produce_same_state() {
    let seed = seed::one();
    let mut rng = seed.rng();
    const ENTRIES: u64 = 500;
    let mut digests = Vec::new();
    let temps: Vec<_> = (0..4).map(|_| tempfile::tempdir().unwrap()).collect();
    // Reach the same index in three ways: in one apply; in small applies with flushes and reopens;
    // and, twice, from a snapshot taken midway.
    let fixture = StoreFixture::open(temps[0].path());
    apply(&mut fixture.state_machine(GROUP), GroupModel::new(*seed, GROUP).next_entries(ENTRIES))
        .await;
    GroupModel::at(*seed, GROUP, ENTRIES).assert_stored(&fixture.store);
    digests.push(digest(&fixture.store, GROUP).unwrap());

    let mut fixture = StoreFixture::open(temps[1].path());
    let mut model = GroupModel::new(*seed, GROUP);
    let middle = rng.random_range(1..ENTRIES);
    let mut rows = None;
    while model.next_index < ENTRIES {
        let end = if model.next_index < middle { middle } else { ENTRIES };
        let count = rng.random_range(1..30).min(end - model.next_index);
        apply(&mut fixture.state_machine(GROUP), model.next_entries(count)).await;
        if model.next_index == middle {
            rows = Some(group_rows(&fixture.store, GROUP));
        }
        match rng.random_range(0..10) {
            0..=2 => fixture.store.flush_state(true).unwrap(),
            3 => {
                drop(fixture);
                fixture = StoreFixture::open(temps[1].path());
            }
            4 => fixture.store.compact_state(),
            _ => {}
        }
    }
    digests.push(digest(&fixture.store, GROUP).unwrap());

    let rows = rows.expect("rows should have been captured at the midpoint");
    for temp in &temps[2..] {
        let fixture = StoreFixture::open(temp.path());
        let mut machine = fixture.state_machine(GROUP);
        let staged = stage_rows(&fixture.store, temp.path(), &rows);
        machine.install_snapshot(&meta_at(middle - 1), SnapshotData::Staged(staged)).await.unwrap();
        apply(&mut machine, GroupModel::at(*seed, GROUP, middle).next_entries(ENTRIES - middle))
            .await;
        digests.push(digest(&fixture.store, GROUP).unwrap());
    }
    for digest in &digests[1..] {
        assert_eq!(digest, &digests[0], "middle {middle}");
    }
    println!("{}", digests[0]);
}
