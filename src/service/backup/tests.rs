use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_core::timetable::Timetable;
use boomerang_dispatch::propose::Proposal;
use boomerang_faults::Fault;
use boomerang_raft::identity::ClusterId;
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::PolicyRow;
use boomerang_schema::rows::migration::CopyPosition;
use boomerang_schema::table::StateKey;
use boomerang_shard::{
    AdminAction, Administer, CopySource, Import, MigrationPhase, PhaseOutcome, Request,
};
use boomerang_wire::convert::timetable_to;
use boomerang_wire::peer::backup_step_request::Step as PeerStep;
use boomerang_wire::peer::{BackupStepRequest, DrainGroups};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::backup_request::Step;
use boomerang_wire::proto::{
    BackupPage, BackupRequest, BackupResponse, BackupSnapshot, BeginBackup, CreateJobsRequest,
    EndBackup, ListAuditRequest, ReadBackup, Status, Task,
};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::participant::{PAGE_BYTES, SNAPSHOT_TTL};
use super::{BACKUPS_MAX, IDLE_TIMEOUT, STORED_AT_CHARS_MAX};
use crate::audit::node_entry;
use crate::problem::Problem;
use crate::test_util::{TestNode, assert_problem, local_task, remote_task};

/// Starts a task's payload, and is followed by the task's number.
const MARKER: &[u8] = b"backup-test:";
const SECOND: Duration = Duration::from_secs(1);

async fn single_node() -> TestNode {
    let node = Box::pin(TestNode::start()).await;
    Box::pin(node.with_all_shards()).await
}

/// Returns the coordinator, and the leader of shard 1 (group 2).
async fn two_nodes() -> (TestNode, TestNode) {
    let leader = Box::pin(single_node()).await;
    let (coordinator, _) = Box::pin(TestNode::start()).await.with_remote_shard(&leader);
    (coordinator, leader)
}

async fn call(node: &TestNode, step: Step) -> Result<BackupResponse, Problem> {
    node.call(&node.admin(), BackupRequest { step: Some(step) }).await
}

async fn begin(node: &TestNode) -> Result<BackupSnapshot, Problem> {
    Ok(call(node, Step::Begin(BeginBackup {})).await?.snapshot.unwrap())
}

async fn read(
    node: &TestNode,
    handle: u64,
    group: u32,
    after: Bytes,
) -> Result<BackupPage, Problem> {
    Ok(call(node, Step::Read(ReadBackup { handle, group, after })).await?.page.unwrap())
}

async fn end(node: &TestNode, handle: u64, stored_at: &str) {
    call(node, Step::End(EndBackup { handle, stored_at: stored_at.into() })).await.unwrap();
}

/// Creates task `number`, in shard 0 if the number is even and in shard 1 otherwise.
async fn create(node: &TestNode, number: u8, padding_bytes: usize) {
    let payload = Bytes::from([MARKER.to_vec(), vec![number], vec![0; padding_bytes]].concat());
    let task = if number & 1 == 0 { local_task() } else { remote_task() };
    node.call(&node.client_without_redirects(), Task { payload, ..task }).await.unwrap();
}

/// Reads the whole backup, and returns the numbers of its tasks in ascending order.
async fn task_numbers(node: &TestNode, snapshot: &BackupSnapshot) -> Vec<u8> {
    let mut numbers = BTreeSet::new();
    for shard in &snapshot.shards {
        let mut after = Bytes::new();
        loop {
            let page = read(node, snapshot.handle, shard.group, after).await.unwrap();
            assert!(page.rows.len() <= PAGE_BYTES, "a page has {} bytes", page.rows.len());
            let windows = page.rows.windows(MARKER.len() + 1);
            numbers.extend(windows.filter_map(|bytes| bytes.strip_prefix(MARKER).map(|n| n[0])));
            after = page.next;
            if after.is_empty() {
                break;
            }
        }
    }
    numbers.into_iter().collect()
}

/// Sends a step to the node as if it came from another coordinator.
async fn peer_step(node: &TestNode, snapshot_id: u64, step: PeerStep) -> Result<(), Problem> {
    let request = BackupStepRequest { snapshot_id, step: Some(step), ..Default::default() };
    node.service.backup.participant.serve(request).await.map(drop)
}

fn pin_with_barrier() -> PeerStep {
    PeerStep::Pin(DrainGroups { groups: vec![0, 1, 2], timeout_ms: 300, barrier: true })
}

/// Begins a backup while a client alternates between the shards, with one write in flight. Returns
/// whether the backup holds a prefix of those writes.
async fn backup_under_load_holds_prefix(node: &TestNode) -> bool {
    let is_done = Cell::new(false);
    let write = Box::pin(async {
        for number in (0..=u8::MAX).take_while(|_| !is_done.get()) {
            create(node, number, 0).await;
            sleep(Duration::from_millis(10)).await;
        }
    });
    let back_up = Box::pin(async {
        sleep(Duration::from_millis(50)).await;
        let snapshot = begin(node).await.unwrap();
        is_done.set(true);
        snapshot
    });
    let ((), snapshot) = tokio::join!(write, back_up);
    let numbers = task_numbers(node, &snapshot).await;
    assert!(numbers.len() > 1, "the earlier writes should be in the backup: {numbers:?}");
    numbers.iter().enumerate().all(|(index, number)| index == usize::from(*number))
}

#[tokio::test(start_paused = true)]
async fn backup_holds_exactly_the_writes_before_begin() {
    let (node, _leader) = Box::pin(two_nodes()).await;
    // Shard 1 needs two pages, which come from the other node.
    for number in 0..6 {
        create(&node, number, usize::from(number & 1) * 400_000).await;
    }
    let snapshot = begin(&node).await.unwrap();
    create(&node, 6, 0).await;
    create(&node, 7, 0).await;
    let shards: Vec<_> = snapshot.shards.iter().map(|shard| (shard.group, shard.tasks)).collect();
    assert_eq!(shards, [(0, 0), (1, 3), (2, 3)]);
    assert_eq!((snapshot.cluster.as_str(), snapshot.initial_shards), ("test", 2));
    assert_eq!(snapshot.format, u32::from(node.node.store.formats().write_format().0));
    assert_eq!(task_numbers(&node, &snapshot).await, [0, 1, 2, 3, 4, 5]);

    let first = read(&node, snapshot.handle, 2, Bytes::new()).await.unwrap();
    let _saturated =
        crate::test_util::take_share(&node.node.budgets.readers, node.client().caller.holder());
    assert!(
        read(&node, snapshot.handle, 1, Bytes::new()).await.is_ok(),
        "list requests should not cause a page to be rejected"
    );
    assert!(
        read(&node, snapshot.handle, 2, Bytes::new()).await.unwrap() == first,
        "a repeated read should return the same page"
    );
    let problem = read(&node, snapshot.handle, 1, first.next).await.unwrap_err();
    assert_problem("another shard's cursor", &problem, Code::InvalidRequest, "after: ");
    let problem = read(&node, snapshot.handle, 3, Bytes::new()).await.unwrap_err();
    assert_problem("unknown group", &problem, Code::InvalidRequest, "group: 3");
}

/// The numbers of tasks, jobs and schedules in a new backup.
async fn backup_counts(node: &TestNode) -> [u64; 3] {
    let snapshot = begin(node).await.unwrap();
    let mut counts = [0; 3];
    for shard in &snapshot.shards {
        let page = read(node, snapshot.handle, shard.group, Bytes::new()).await.unwrap();
        counts = [counts[0] + shard.tasks, counts[1] + page.jobs, counts[2] + page.schedules];
    }
    end(node, snapshot.handle, "").await;
    counts
}

/// An import of all rows of `group` that belong to a slot.
fn import_of(node: &TestNode, group: GroupId, from: CopyPosition) -> Import {
    let (first, end) = Key::group_range(group);
    let page = node.node.store.snapshot().page(&first, &end, PAGE_BYTES).unwrap();
    let mut import = Import { from, ..Import::default() };
    for (key, value) in page.decode() {
        match StateKey::parse(key).unwrap().1 {
            StateKey::Policy(_) => {
                import.policies.push(codec::decode::<PolicyRow>(value).unwrap().policy);
            }
            parsed if parsed.slot().is_some() => {
                let key = Bytes::copy_from_slice(&key[size_of::<GroupId>()..]);
                import.rows.push((key, Some(Bytes::copy_from_slice(value))));
            }
            _ => {}
        }
    }
    import
}

#[tokio::test(start_paused = true)]
async fn counts_are_exact_in_every_phase_of_a_migration() {
    let node = single_node().await;
    let jobs = CreateJobsRequest { queue: node.local_queue(), jobs: vec![Default::default(); 3] };
    node.call(&node.admin(), jobs).await.unwrap();
    let timetable = Some(timetable_to(&Timetable::cron("0 * * * *")).into());
    let schedule = Task { name: "hourly".into(), schedule: true, timetable, ..Task::default() };
    node.call(&node.client(), schedule).await.unwrap();
    create(&node, 0, 0).await;
    let expected = [2, 3, 1];
    assert_eq!(backup_counts(&node).await, expected);

    let apply = async |group, phase: MigrationPhase| {
        let name = phase.name();
        let outcome = node.apply_migration_phase(group, 1, phase).await;
        assert_ne!(outcome, PhaseOutcome::Ignored, "{name}");
        assert_eq!(backup_counts(&node).await, expected, "after {name}");
        outcome
    };
    let source = GroupId(1);
    let target = GroupId(2);
    let slots = node.proposer().slots().owned(source).unwrap().as_ref().clone();
    apply(source, MigrationPhase::Track { slots: slots.clone() }).await;
    let copy = CopySource::default();
    apply(target, MigrationPhase::Prepare { slots: slots.clone(), source: copy }).await;
    let import = import_of(&node, source, CopyPosition::start(copy.copy_id));
    apply(target, MigrationPhase::Import(import)).await;
    let copy_id = Some(copy.copy_id);
    apply(source, MigrationPhase::Release { slots: slots.clone(), term: 1, copy_id }).await;
    let acquire = MigrationPhase::Acquire { slots, watermarks: Default::default() };
    let PhaseOutcome::Acquired(totals) = apply(target, acquire).await else { panic!() };
    apply(source, MigrationPhase::Deduct(totals)).await;
}

#[tokio::test(start_paused = true)]
async fn origin_is_the_cluster_id() {
    let node = Box::pin(single_node()).await;
    node.node.cluster.network().identity().set_cluster_id(ClusterId(0xabc));
    assert_eq!(begin(&node).await.unwrap().origin, "0000000000000abc");
}

#[tokio::test(start_paused = true)]
async fn backup_under_load_is_consistent() {
    assert!(backup_under_load_holds_prefix(&Box::pin(single_node()).await).await, "one node");
    let (node, _leader) = Box::pin(two_nodes()).await;
    assert!(backup_under_load_holds_prefix(&node).await, "two nodes");
}

#[tokio::test(start_paused = true)]
async fn skipped_barrier_fault_is_detected() {
    boomerang_faults::on_this_thread(&[Fault::SkipBackupBarrier]);
    let is_prefix = backup_under_load_holds_prefix(&Box::pin(single_node()).await).await;
    boomerang_faults::on_this_thread(&[]);
    assert!(!is_prefix, "the shards should be from different instants");
}

#[tokio::test(start_paused = true)]
async fn stale_backup_fault_is_detected() {
    boomerang_faults::on_this_thread(&[Fault::StaleBackup]);
    let node = Box::pin(single_node()).await;
    let mut backups = Vec::new();
    for number in 0..2 {
        create(&node, number, 0).await;
        let snapshot = begin(&node).await.unwrap();
        backups.push(task_numbers(&node, &snapshot).await);
    }
    boomerang_faults::on_this_thread(&[]);
    assert_eq!(backups, [vec![], vec![0]], "each backup should miss the latest task");
}

#[tokio::test(start_paused = true)]
async fn barrier_holds_writes_until_confirm() {
    let node = Box::pin(single_node()).await;
    peer_step(&node, 1, pin_with_barrier()).await.unwrap();
    let started_at = Instant::now();
    let confirm = Box::pin(async {
        sleep(Duration::from_millis(100)).await;
        peer_step(&node, 1, PeerStep::Confirm(true)).await
    });
    let ((), confirmed) = tokio::join!(Box::pin(create(&node, 0, 0)), confirm);
    confirmed.unwrap();
    let waited = started_at.elapsed();
    assert!((100..300).contains(&waited.as_millis()), "the write waited {waited:?}");
}

#[tokio::test(start_paused = true)]
async fn write_after_barrier_timeout_fails_confirm() {
    let node = Box::pin(single_node()).await;
    peer_step(&node, 1, pin_with_barrier()).await.unwrap();
    create(&node, 1, 0).await;
    let problem = peer_step(&node, 1, PeerStep::Confirm(true)).await.unwrap_err();
    assert_problem("late", &problem, Code::Conflict, "changed during the snapshot");
}

#[tokio::test(start_paused = true)]
async fn lost_leadership_fails_confirm() {
    let node = Box::pin(single_node()).await;
    peer_step(&node, 1, pin_with_barrier()).await.unwrap();
    node.node.cluster.groups().remove_replica(GroupId(2)).await.unwrap();
    let problem = peer_step(&node, 1, PeerStep::Confirm(true)).await.unwrap_err();
    assert_problem("removed", &problem, Code::Conflict, "no valid leader lease for shard 1");
}

#[tokio::test(start_paused = true)]
async fn failed_begin_names_shard_and_cause() {
    let problem = begin(&Box::pin(TestNode::start()).await).await.unwrap_err();
    assert_problem("leaderless", &problem, Code::Overloaded, "shard 1 has no leader");

    let (node, leader) = Box::pin(two_nodes()).await;
    leader.hang_disk();
    // The entry stays in flight although the proposal's caller does not wait for it.
    leader
        .proposer()
        .submit(None, GroupId(2), Proposal::RaiseWatermark(u64::MAX), Box::new(|_| {}))
        .await;
    sleep(Duration::from_millis(1)).await;
    let problem = begin(&node).await.unwrap_err();
    assert_problem("hung disk", &problem, Code::Overloaded, "node 2: shard 1 did not commit");
}

#[tokio::test(start_paused = true)]
async fn shards_added_during_begin_are_not_omitted() {
    let (node, _leader) = Box::pin(two_nodes()).await;
    // Delay the attempt after it has read the slot map.
    let other_barrier = node.proposer().raise_barrier(Instant::now() + SECOND).await;
    let request = Request::Administer(Box::new(Administer {
        authority: None,
        action: AdminAction::SetShardCount(3, 2),
        entry: node_entry("cluster.rebalance", "", ""),
        admin_namespace: None,
    }));
    let add_shard = Box::pin(async {
        sleep(Duration::from_millis(10)).await;
        // Append directly, because the proposer would wait for the attempt's own barrier.
        let format = node.node.store.formats().write_format();
        let batch =
            boomerang_shard::Batch { format, requests: vec![request], ..Default::default() };
        let system = node.node.cluster.groups().get(GroupId::SYSTEM).unwrap();
        system.raft.client_write(boomerang_raft::types::Command(batch.encode(0))).await.unwrap();
        drop(other_barrier);
    });
    let ((), result) = tokio::join!(add_shard, Box::pin(begin(&node)));
    assert_problem("new shard", &result.unwrap_err(), Code::Overloaded, "shard 2 has no leader");
}

#[tokio::test(start_paused = true)]
async fn reads_of_one_shard_keep_all_snapshots_until_idle() {
    let (node, _leader) = Box::pin(two_nodes()).await;
    let handle = begin(&node).await.unwrap().handle;
    for group in [1, 2] {
        sleep(SNAPSHOT_TTL + SECOND).await;
        read(&node, handle, group, Bytes::new()).await.unwrap();
    }
    sleep(IDLE_TIMEOUT + SECOND).await;
    let problem = read(&node, handle, 2, Bytes::new()).await.unwrap_err();
    assert_problem("idle", &problem, Code::NotFound, "has no such backup");
}

#[tokio::test(start_paused = true)]
async fn snapshot_of_dead_coordinator_expires() {
    let node = Box::pin(single_node()).await;
    peer_step(&node, 1, pin_with_barrier()).await.unwrap();
    peer_step(&node, 1, PeerStep::Confirm(true)).await.unwrap();
    sleep(SNAPSHOT_TTL + SECOND).await;
    let problem = peer_step(&node, 1, PeerStep::Renew(true)).await.unwrap_err();
    assert_problem("expired", &problem, Code::NotFound, "the snapshot has expired");
}

#[tokio::test(start_paused = true)]
async fn concurrent_backups_are_limited_until_one_ends() {
    let (node, leader) = Box::pin(two_nodes()).await;
    let mut handle = 0;
    for _ in 0..BACKUPS_MAX {
        handle = begin(&node).await.unwrap().handle;
    }
    let problem = begin(&node).await.unwrap_err();
    assert_problem("too many", &problem, Code::LimitReached, "4 backups in progress");
    end(&node, handle, "").await;
    sleep(SECOND).await;
    for participant in [&node, &leader] {
        assert_eq!(participant.service.backup.participant.snapshot_count(), BACKUPS_MAX - 1);
    }
    begin(&node).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn begin_and_completed_backups_are_audited() {
    let node = Box::pin(single_node()).await;
    let request = BackupRequest { step: Some(Step::Begin(BeginBackup {})) };
    let response = node.service.backup_step(request).await;
    let handle = response.snapshot.unwrap().handle;
    end(&node, handle, "").await;
    end(&node, handle, &format!("\n{}", "x".repeat(2 * STORED_AT_CHARS_MAX))).await;
    let entries = node.call(&node.admin(), ListAuditRequest::default()).await.unwrap().entries;
    let entries: Vec<_> = entries
        .iter()
        .map(|entry| (entry.action.as_str(), entry.client_id.as_str(), entry.subject.as_str()))
        .collect();
    let url = "x".repeat(STORED_AT_CHARS_MAX);
    assert_eq!(entries, [("backup.end", "admin", url.as_str()), ("backup.begin", "", "")]);
    let response = node.service.backup_step(BackupRequest::default()).await;
    assert_eq!(response.status(), Status::InvalidRequest);
}
