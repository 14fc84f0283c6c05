//! Tests with real single-member Raft groups: shared fsync, restart, purge and supervision.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use boomerang_core::{GroupId, Slot};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::Applied;
use boomerang_schema::rows::raft::VoteRow;
use boomerang_shard::{Batch, Migration, MigrationPhase, RaiseFence, Request};
use boomerang_store::memory::MemoryDisk;
use boomerang_store::writer::{Writer, WriterThreads};
use boomerang_store::{LogWrite, Store};
use boomerang_testkit::{TIMEOUT, report_timing, seed};
use futures::future::{FutureExt as _, join_all};
use openraft::entry::{Entry, EntryPayload};
use openraft::rt::WatchReceiver as _;
use openraft::storage::RaftLogStorage;

use super::crash::{Child, report};
use super::fixture::{NoopObserver, StoreFixture, append};
use super::model::{GroupModel, TERM};
use crate::consistency::{self, Inconsistency, accept_loss_writes};
use crate::digest::Digest;
use crate::groups::{GroupError, Groups, GroupsDeps};
use crate::lease::stored_lease;
use crate::log_retention::LogRetention;
use crate::log_store::LogStore;
use crate::recover::{LogPosition, ReplicaSurvey, Revival, survey};
use crate::test_util::digest;
use crate::types::{Command, LogEntry, Replies, encode_entry, log_id};
use crate::{FailoverTimeout, Group, LEASE_MIN, PeerNetwork, ReplicaInit};

/// Time limit for becoming leader. It is shorter than a leader lease, because a sole voter does not
/// wait for an election timeout.
const ELECTION_TIME_MAX: Duration = Duration::from_millis(400);

/// A node's Raft groups and their storage.
struct TestNode {
    groups: Groups,
    store: Store,
    writer: Writer,
    _thread: WriterThreads,
}

impl TestNode {
    async fn start(dir: &Path, shards: u16) -> Self {
        Self::try_start(dir, shards).await.expect("failed to start the groups")
    }

    async fn try_start(dir: &Path, shards: u16) -> Result<Self, GroupError> {
        Self::start_with(dir, shards, FailoverTimeout::default()).await
    }

    async fn start_with(
        dir: &Path,
        shards: u16,
        failover: FailoverTimeout,
    ) -> Result<Self, GroupError> {
        Self::start_on(Store::open(&dir.join("db")).unwrap(), dir, shards, failover).await
    }

    async fn start_on(
        store: Store,
        dir: &Path,
        shards: u16,
        failover: FailoverTimeout,
    ) -> Result<Self, GroupError> {
        let (writer, thread) = Writer::start(store.clone());
        let deps = GroupsDeps {
            cluster: "test".into(),
            node_id: 1,
            store: store.clone(),
            writer: writer.clone(),
            staging: dir.join("staging"),
            network: PeerNetwork::single_node("test", 1),
            observer: Arc::new(NoopObserver),
            log_retention: LogRetention::default(),
        };
        deps.network.set_failover_timeout(failover);
        let groups = Groups::start(deps).await?;
        for id in (0..=shards).map(GroupId) {
            groups.host(id, ReplicaInit::SoleVoter).await?;
        }
        Ok(Self { groups, store, writer, _thread: thread })
    }

    async fn stop(self) {
        self.groups.stop().await.unwrap();
    }

    fn digests(&self) -> Vec<Digest> {
        self.groups.all().iter().map(|group| digest(&self.store, group.id).unwrap()).collect()
    }

    fn dump(&self) -> String {
        super::dump(&self.store)
    }
}

/// Waits until this replica is the group's leader and has applied its first entry of the current
/// term. Returns that term.
async fn wait_for_leader(group: &Group) -> u64 {
    let wait = group.raft.wait(Some(TIMEOUT));
    let metrics = wait.metrics(
        |metrics| {
            let term = metrics.last_applied.map(|id| id.committed_leader_id().term);
            metrics.state.is_leader() && term == Some(metrics.current_term)
        },
        "become leader",
    );
    let term = metrics.await.unwrap().current_term;
    assert_eq!(group.leads(Duration::from_millis(100)), Some(term));
    term
}

async fn propose(group: &Group, batch: Batch) -> Replies {
    let requests = batch.requests.len();
    let response = group
        .raft
        .client_write(Command(batch.encode(256)))
        .await
        .expect("the sole member should accept the write");
    assert_eq!(response.data.0.len(), requests, "each request should get one reply");
    response.data
}

/// Proposes `count` batches to each group in `models`, with the groups running concurrently.
async fn write(node: &TestNode, models: &mut BTreeMap<GroupId, GroupModel>, count: u64) {
    let writes = models.iter_mut().map(|(id, model)| {
        let group = node.groups.get(*id).unwrap();
        async move {
            for _ in 0..count {
                propose(&group, model.next_batch()).await;
            }
        }
    });
    join_all(writes).await;
}

fn models(seed: u64, shards: u16) -> BTreeMap<GroupId, GroupModel> {
    (1..=shards).map(|id| (GroupId(id), GroupModel::new(seed, GroupId(id)))).collect()
}

/// Uses one thread, so that every append that is counted is also queued.
#[tokio::test]
async fn one_fsync_serves_all_groups() {
    let seed = seed::one();
    let temp = tempfile::tempdir().unwrap();
    let node = TestNode::start(temp.path(), 16).await;
    let mut models = models(*seed, 16);
    join_all(node.groups.all().iter().map(wait_for_leader)).await;

    // Block the sync thread in a callback until every group has appended an entry.
    let (blocked_tx, blocked_rx) = tokio::sync::oneshot::channel();
    let (release_tx, release_rx) = std::sync::mpsc::channel::<()>();
    node.writer.append(Vec::new(), move |_| {
        let _ = blocked_tx.send(());
        let _ = release_rx.recv();
    });
    blocked_rx.await.unwrap();
    let (syncs, appends) = node.writer.counts();
    let release = async {
        while node.writer.counts().1 < appends + 16 {
            tokio::task::yield_now().await;
        }
        drop(release_tx);
    };
    let proposals = futures::future::join(write(&node, &mut models, 1), release);
    tokio::time::timeout(TIMEOUT, proposals).await.expect("proposals timed out");
    assert_eq!(node.writer.counts(), (syncs + 1, appends + 16));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_elects_quickly_in_higher_term_with_same_state() {
    let seed = seed::one();
    let temp = tempfile::tempdir().unwrap();
    let mut models = models(*seed, 4);
    let mut before: Option<(Vec<u64>, Vec<Digest>)> = None;
    for round in 0..3 {
        let node = TestNode::start(temp.path(), 4).await;
        let start = Instant::now();
        let terms = join_all(node.groups.all().iter().map(wait_for_leader)).await;
        let elapsed = start.elapsed();
        println!("start {round}: all groups elected after {elapsed:?}");
        if let Some((terms_before, digests)) = before {
            report_timing!(elapsed < ELECTION_TIME_MAX, "elections took {elapsed:?}");
            assert!(
                terms.iter().zip(&terms_before).all(|(now, before)| now > before),
                "every term should increase: {terms_before:?} before, {terms:?} now"
            );
            for (now, before) in node.digests().iter().zip(&digests) {
                assert_eq!((now.hash, now.rows), (before.hash, before.rows), "{}", node.dump());
                assert!(
                    now.applied.unwrap().index > before.applied.unwrap().index,
                    "the new term should add an entry"
                );
            }
        }
        write(&node, &mut models, 30).await;
        before = Some((terms, node.digests()));
        let text = node.dump();
        assert!(text.contains("shard=0 membership "), "{text}");
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_with_shorter_failover_timeout_honors_earlier_grants() {
    let temp = tempfile::tempdir().unwrap();
    let longer = Duration::from_millis(900);
    let node = TestNode::start_with(temp.path(), 0, FailoverTimeout::new(longer)).await.unwrap();
    join_all(node.groups.all().iter().map(wait_for_leader)).await;
    node.stop().await;

    let restarted_at = tokio::time::Instant::now();
    let node = TestNode::start(temp.path(), 0).await;
    let group = node.groups.get(GroupId::SYSTEM).unwrap();
    assert!(
        group.grant.earliest_campaign(LEASE_MIN) >= restarted_at + longer,
        "the replica should wait out the longer lease"
    );
    let supervisor = tokio::spawn(node.groups.clone().supervise());
    while stored_lease(&node.store).unwrap() != LEASE_MIN {
        assert!(restarted_at.elapsed() < TIMEOUT, "the stored lease was never lowered");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(restarted_at.elapsed() >= longer, "the stored lease was lowered too early");
    supervisor.abort();
    node.stop().await;
}

#[tokio::test]
async fn stop_applies_abandoned_proposals() {
    let seed = seed::one();
    let temp = tempfile::tempdir().unwrap();
    let node = TestNode::start(temp.path(), 1).await;
    let group = node.groups.get(GroupId(1)).unwrap();
    let mut model = GroupModel::new(*seed, GroupId(1));
    wait_for_leader(&group).await;
    let before = node.digests()[1].applied.unwrap().index;
    for _ in 0..20 {
        // Poll once to submit the proposal, then drop the future.
        let _ = propose(&group, model.next_batch()).now_or_never();
    }
    let store = node.store.clone();
    node.stop().await;
    assert_eq!(digest(&store, GroupId(1)).unwrap().applied.unwrap().index, before + 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_sync_stops_the_node_and_acknowledges_nothing() {
    const GROUP: GroupId = GroupId(1);
    // The sync is for a write or for a disk probe. No group waits for a probe, but its failure must
    // stop the node too.
    for is_probe in [false, true] {
        let temp = tempfile::tempdir().unwrap();
        let disk = MemoryDisk::default();
        let started = TestNode::start_on(disk.open(), temp.path(), 1, FailoverTimeout::default());
        let node = started.await.unwrap();
        join_all(node.groups.all().iter().map(wait_for_leader)).await;
        let applied = || Key::applied(GROUP).read(&node.store).unwrap();
        let applied_before = applied();
        // The write succeeds, the sync fails, and then the disk works again.
        disk.fail_log_after(1);
        if is_probe {
            node.writer.probe_disk();
        } else {
            let group = node.groups.get(GROUP).unwrap();
            let command = Command(GroupModel::new(1, GROUP).next_batch().encode(256));
            let response = tokio::time::timeout(TIMEOUT, group.raft.client_write(command)).await;
            assert!(response.expect("the write should end").is_err(), "the write should fail");
        }
        let supervisor = tokio::spawn(node.groups.clone().supervise());
        let failed = tokio::time::timeout(TIMEOUT, node.groups.failed()).await;
        let reason = failed.unwrap_or_else(|_| panic!("the node should stop; probe: {is_probe}"));
        assert!(reason.contains("simulated disk failure"), "{reason}");
        assert_eq!(applied(), applied_before, "nothing should be applied");
        supervisor.abort();
    }
}

const KILLED_SHARDS: u16 = 4;

/// Child process workload: proposes batches and reports each acknowledgement until it is killed.
pub async fn serve_until_killed(dir: &Path, seed: u64) {
    let node = TestNode::start(dir, KILLED_SHARDS).await;
    for group in node.groups.all() {
        report(&format!("term {} {}", group.id.0, wait_for_leader(&group).await));
    }
    let flusher_store = node.store.clone();
    std::thread::spawn(move || {
        loop {
            flusher_store.flush_state(true).unwrap();
        }
    });
    tokio::spawn(node.groups.clone().supervise());
    let writers = models(seed, KILLED_SHARDS).into_iter().map(|(id, mut model)| {
        let group = node.groups.get(id).unwrap();
        tokio::spawn(async move {
            for count in 1..u64::MAX {
                propose(&group, model.next_batch()).await;
                report(&format!("acknowledged {} {count}", id.0));
            }
        })
    });
    join_all(writers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_kill() {
    let seed = seed::one();
    for kill_after in [40, 400] {
        let temp = tempfile::tempdir().unwrap();
        let mut child = Child::start("groups", temp.path(), *seed);
        let mut reports: Vec<String> =
            std::iter::from_fn(|| child.next_report()).take(kill_after).collect();
        reports.extend(child.kill());
        let max_reported = |kind: &str, group: GroupId| -> u64 {
            let prefix = format!("{kind} {} ", group.0);
            reports
                .iter()
                .filter_map(|line| line.strip_prefix(&prefix)?.parse().ok())
                .max()
                .unwrap_or(0)
        };
        let node = TestNode::start(temp.path(), KILLED_SHARDS).await;
        let start = Instant::now();
        let terms = join_all(node.groups.all().iter().map(wait_for_leader)).await;
        let elapsed = start.elapsed();
        report_timing!(elapsed < ELECTION_TIME_MAX, "elections took {elapsed:?}");
        for (group, term) in node.groups.all().iter().zip(terms) {
            assert!(
                term > max_reported("term", group.id),
                "shard {}: term {term} should exceed the term before the kill",
                group.id
            );
            if group.id == GroupId::SYSTEM {
                continue;
            }
            // Every acknowledged batch must be present. One more may have been committed but not
            // reported.
            let acknowledged = max_reported("acknowledged", group.id);
            assert!(acknowledged > 0, "the child should have acknowledged a batch before the kill");
            let found = digest(&node.store, group.id).unwrap();
            let mut model = GroupModel::new(*seed, group.id);
            (0..acknowledged).for_each(|_| drop(model.next_batch()));
            let mut is_match = model.matches_store(&node.store);
            if !is_match {
                model.next_batch();
                is_match = model.matches_store(&node.store);
            }
            assert!(
                is_match,
                "shard {} should contain all {acknowledged} acknowledged batches, has {found}\n{}",
                group.id,
                node.dump()
            );
        }
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purge_removes_only_durably_applied_entries() {
    let seed = seed::one();
    const GROUP: GroupId = GroupId(1);
    let temp = tempfile::tempdir().unwrap();
    let node = TestNode::start(temp.path(), 1).await;
    let mut models = models(*seed, 1);
    let group = node.groups.get(GROUP).unwrap();
    wait_for_leader(&group).await;
    tokio::spawn(node.groups.clone().supervise());
    let log_len = || {
        node.store
            .scan_log(&Key::log_entry(GROUP, 0), &Key::log_end(GROUP), usize::MAX)
            .unwrap()
            .len() as u64
    };
    for round in 0..2 {
        write(&node, &mut models, 400).await;
        node.store.flush_state(true).unwrap();
        let durable = node.store.durable_applied(GROUP).unwrap().unwrap().index;
        write(&node, &mut models, 50).await;
        let wait_for_purge = |min: u64| {
            let wait = group.raft.wait(Some(TIMEOUT));
            async move {
                let reached = |purged: Option<u64>| purged >= Some(min);
                let metrics = wait
                    .metrics(|metrics| reached(metrics.purged.map(|id| id.index)), "purge the log");
                metrics.await.unwrap().purged.unwrap().index
            }
        };
        // The last 128 entries may be retained for followers that lag slightly.
        let purged = wait_for_purge(durable - 128).await;
        let last = group.raft.metrics().borrow_watched().last_log_index.unwrap();
        println!(
            "round {round}: durable {durable}, purged {purged}, last {last}, {} left",
            log_len()
        );
        assert!(
            purged <= durable,
            "purged index {purged} should not exceed durable index {durable}"
        );
        assert_eq!(log_len(), last - purged, "exactly the purged entries should be deleted");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panicked_group_is_rebuilt_without_affecting_others() {
    let temp = tempfile::tempdir().unwrap();
    let node = TestNode::start(temp.path(), 3).await;
    let seed = seed::one();
    let mut models = models(*seed, 3);
    let terms = join_all(node.groups.all().iter().map(wait_for_leader)).await;
    write(&node, &mut models, 20).await;

    // Panic in one group's Raft core and in another's state machine. These are separate failure
    // paths.
    let [core, machine, healthy] = [1, 2, 3].map(|id| node.groups.get(GroupId(id)).unwrap());
    core.raft.external_request(|_| panic!("injected panic in the Raft core")).await.unwrap();
    machine
        .raft
        .with_state_machine::<_, ()>(|_| panic!("injected panic in the state machine"))
        .await
        .unwrap_err();

    let mut metrics = core.raft.metrics();
    while metrics.changed().await.is_ok() {}
    assert_eq!(
        core.leads(Duration::ZERO),
        None,
        "a panicked group should not report leadership from stale metrics"
    );
    assert_eq!(healthy.leads(Duration::ZERO), Some(terms[3]));

    let mut changes = node.groups.changes();
    let supervisor = tokio::spawn(node.groups.clone().supervise());
    let model = models.get_mut(&healthy.id).unwrap();
    propose(&healthy, model.next_batch()).await;
    assert_eq!(wait_for_leader(&healthy).await, terms[3], "the healthy group should keep its term");
    for (broken, term) in [(core, terms[1]), (machine, terms[2])] {
        let is_rebuilt = |_: &u64| {
            node.groups.get(broken.id).is_some_and(|group| group.incarnation != broken.incarnation)
        };
        let rebuild = tokio::time::timeout(TIMEOUT, changes.wait_for(is_rebuilt)).await;
        rebuild.unwrap_or_else(|_| panic!("shard {} was not rebuilt", broken.id)).unwrap();
        let rebuilt = node.groups.get(broken.id).unwrap();
        assert!(wait_for_leader(&rebuilt).await > term);
        let model = models.get_mut(&broken.id).unwrap();
        assert!(model.matches_store(&node.store), "{}", node.dump());
        propose(&rebuilt, model.next_batch()).await;
        assert!(model.matches_store(&node.store), "{}", node.dump());
    }
    supervisor.abort();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: slow"]
async fn repeated_panics_are_rebuilt_with_exponential_backoff() {
    let temp = tempfile::tempdir().unwrap();
    let node = TestNode::start(temp.path(), 1).await;
    let mut changes = node.groups.changes();
    let supervisor = tokio::spawn(node.groups.clone().supervise());
    let start = tokio::time::Instant::now();
    for _ in 0..4 {
        let broken = node.groups.get(GroupId(1)).unwrap();
        broken.raft.external_request(|_| panic!("injected panic")).await.unwrap();
        let is_rebuilt = |_: &u64| {
            node.groups.get(broken.id).is_some_and(|group| group.incarnation != broken.incarnation)
        };
        tokio::time::timeout(TIMEOUT, changes.wait_for(is_rebuilt))
            .await
            .expect("the group was not rebuilt")
            .unwrap();
    }
    assert!(
        start.elapsed() >= Duration::from_secs(1 + 2 + 4),
        "the backoff should take at least 7 s, took {:?}",
        start.elapsed()
    );
    supervisor.abort();
    node.stop().await;
}

#[tokio::test]
async fn lost_state_is_inconsistent() {
    let seed = seed::one();
    const GROUP: GroupId = GroupId(1);
    let temp = tempfile::tempdir().unwrap();
    let fixture = StoreFixture::open(temp.path());
    let mut log = fixture.log(GROUP);
    append(&mut log, &GroupModel::new(*seed, GROUP).next_entries(10)).await;
    log.purge(log_id(TERM, 5)).await.unwrap();
    drop((log, fixture));
    let found = consistency::check(&Store::open(&temp.path().join("db")).unwrap()).unwrap();
    assert!(matches!(found, Some(Inconsistency::StateBehind(_))), "{found:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_continues_from_its_state_after_losing_compacted_rows() {
    const GROUP: GroupId = GroupId(1);
    let seed = seed::one();
    // The log keeps none, half or all of the second run's records.
    for kept_halves in 0..=2 {
        let temp = tempfile::tempdir().unwrap();
        let mut models = models(*seed, 1);
        let mut term = 0;
        for run in 1..=4 {
            let node = TestNode::start(temp.path(), 1).await;
            let new_term = join_all(node.groups.all().iter().map(wait_for_leader)).await[1];
            assert!(new_term > term, "run {run}: term {new_term} follows {term}");
            term = new_term;
            write(&node, &mut models, 20).await;
            assert!(models[&GROUP].matches_store(&node.store), "run {run}: {}", node.dump());
            if run != 2 {
                node.stop().await;
                continue;
            }
            // This moves the replica IDs and the first run's entries behind those records.
            let (segment, end) = node.store.log().end().unwrap();
            node.store.log().compact().unwrap();
            node.stop().await;
            let path = temp.path().join("db").join(segment);
            let mut bytes = std::fs::read(&path).unwrap();
            bytes.truncate(usize::try_from(end * kept_halves / 2).unwrap());
            std::fs::write(path, bytes).unwrap();
            let store = Store::open(&temp.path().join("db")).unwrap();
            assert_eq!(store.get_log(&Key::log_replica(GROUP)).unwrap(), None);
            assert!(consistency::check(&store).unwrap().is_some());
            store.write_log(accept_loss_writes(&store, 1, false).unwrap()).unwrap();
            assert_eq!(consistency::check(&store).unwrap(), None);
        }
    }
}

#[test]
fn trimming_keeps_the_entries_that_continue_the_state() {
    const GROUP: GroupId = GroupId(1);
    // Each case gives the applied term and index, and the log's indexes before and after trimming.
    for (applied, stored, expected) in [
        (Some((TERM, 2)), vec![1, 2, 3, 4, 6], vec![3, 4]),
        (Some((TERM, 2)), vec![4, 5], vec![]),
        (Some((TERM + 1, 2)), vec![2, 3], vec![]),
        (None, vec![0, 1, 3], vec![0, 1]),
        (None, vec![1, 2], vec![]),
    ] {
        let store = MemoryDisk::default().open();
        let format = store.formats().write_format();
        let applied = applied.map(|(term, index)| Applied { term, index });
        store.write_state(applied.map(|row| Key::applied(GROUP).put(format, &row))).unwrap();
        let vote = VoteRow { term: TERM, voted_for: 1, committed: true };
        let mut writes = vec![LogWrite::put(Key::log_vote(GROUP), format, &vote)];
        for &index in &stored {
            let entry: LogEntry =
                Entry { log_id: log_id(TERM, index), payload: EntryPayload::Blank };
            writes.push(LogWrite::Put(Key::log_entry(GROUP, index).into(), encode_entry(&entry)));
        }
        store.write_log(writes).unwrap();
        store.write_log(accept_loss_writes(&store, 1, false).unwrap()).unwrap();
        let is_kept =
            |index: &u64| store.get_log(&Key::log_entry(GROUP, *index)).unwrap().is_some();
        assert_eq!(Vec::from_iter((0..9).filter(is_kept)), expected, "{applied:?}, {stored:?}");
        assert_eq!(store.read_log(&Key::log_purged(GROUP)).unwrap(), applied);
        let has_vote = store.get_log(&Key::log_vote(GROUP)).unwrap().is_some();
        assert_eq!(has_vote, applied.is_some() || !expected.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_replica_keeps_its_data_but_never_runs_again() {
    const GROUP: GroupId = GroupId(1);
    let temp = tempfile::tempdir().unwrap();
    let node = TestNode::start(temp.path(), 1).await;
    wait_for_leader(&node.groups.get(GROUP).unwrap()).await;
    node.groups
        .mark_lost(None, vec![LogWrite::Put(Key::log_marks().into(), Vec::new())])
        .await
        .unwrap();
    assert!(node.groups.all().is_empty());
    let lost = node.groups.lost_replica(GROUP).unwrap();
    assert!(lost.replica == 1 && lost.last_log_id.is_some(), "{lost:?}");

    let restarted = Groups::start(GroupsDeps {
        cluster: "test".into(),
        node_id: 1,
        store: node.store.clone(),
        writer: node.writer.clone(),
        staging: temp.path().join("staging"),
        network: PeerNetwork::single_node("test", 1),
        observer: Arc::new(NoopObserver),
        log_retention: LogRetention::default(),
    });
    let groups = restarted.await.unwrap();
    assert!(groups.all().is_empty());
    assert_eq!(groups.lost_replica(GROUP), Some(lost));
    for replica in [1, 2] {
        let hosted = groups.host(GROUP, ReplicaInit::Join { replica }).await;
        assert!(hosted.is_err(), "replica {replica} should not start on the stale data");
    }
    groups.remove_replica(GROUP).await.unwrap();
    assert_eq!(groups.stored_replica(GROUP), None);
    assert_eq!(node.store.get_log(&Key::log_lost(GROUP)).unwrap(), None);
    groups.host(GROUP, ReplicaInit::Join { replica: 2 }).await.unwrap();
    groups.stop().await.unwrap();
}

/// A plan to revive a group with replica 7 as its only voter, in a term above 40.
fn revival(last_log: Option<LogPosition>) -> Revival {
    let raise_fence = Request::RaiseFence(RaiseFence { now_ms: 5_000, initial_shards: 1 });
    Revival { replica: 7, term_above: 40, last_log, requests: vec![raise_fence], now_ms: 5_000 }
}

/// Waits until the group's replica leads, and checks the result of [`revival`].
async fn revived(node: &TestNode, id: GroupId) -> ReplicaSurvey {
    assert!(wait_for_leader(&node.groups.get(id).unwrap()).await > 40);
    let found = survey(&node.groups).unwrap().remove(&id).unwrap();
    assert_eq!(found.voter_sets, [BTreeSet::from([7])]);
    assert_eq!(found.owned.as_ref().map(|owned| owned.fence_base), Some(5_000));
    assert_eq!(node.groups.lost_replica(id), None);
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revived_replica_applies_its_whole_log_and_survives_restart() {
    const GROUP: GroupId = GroupId(1);
    let temp = tempfile::tempdir().unwrap();
    let node = TestNode::start(temp.path(), 1).await;
    wait_for_leader(&node.groups.get(GROUP).unwrap()).await;
    let last_log = survey(&node.groups).unwrap()[&GROUP].last_log;
    let result = node.groups.revive(GROUP, revival(last_log)).await;
    assert!(result.is_err(), "a running replica should not be revived");
    node.groups.mark_lost(Some(&BTreeSet::from([GROUP])), Vec::new()).await.unwrap();
    assert!(node.groups.get(GroupId::SYSTEM).is_some(), "other groups should keep running");

    // An entry that the replica has stored, but never saw committed. It leaves the shard with 4,000
    // of its 4,096 slots.
    let phase =
        MigrationPhase::Release { slots: (0..96).map(Slot).collect(), term: 0, copy_id: None };
    let release = Request::Migration(Box::new(Migration { number: 1, initial_shards: 1, phase }));
    let batch = Batch { now_ms: 1_000, requests: vec![release], ..Batch::default() };
    let (term, index) = last_log.unwrap();
    let payload = EntryPayload::Normal(Command(batch.encode(0)));
    let entries = [Entry { log_id: log_id(term, index + 1), payload }];
    append(&mut LogStore::new(GROUP, node.writer.clone()), &entries).await;
    let stopped = survey(&node.groups).unwrap().remove(&GROUP).unwrap();
    let slot_count = |found: &ReplicaSurvey| found.owned.as_ref().map(|owned| owned.slots.len());
    assert_eq!((stopped.is_running, stopped.last_write_ms), (false, 1_000));
    assert_eq!(slot_count(&stopped), Some(4_000), "the survey should include unapplied entries");

    let result = node.groups.revive(GROUP, revival(last_log)).await;
    assert!(result.is_err(), "a log that differs from the plan should not be revived");
    for _ in 0..2 {
        node.groups.revive(GROUP, revival(stopped.last_log)).await.unwrap();
    }
    assert_eq!(slot_count(&revived(&node, GROUP).await), Some(4_000));

    node.groups.stop().await.unwrap();
    let restarted = Groups::start(GroupsDeps {
        cluster: "test".into(),
        node_id: 1,
        store: node.store.clone(),
        writer: node.writer.clone(),
        staging: temp.path().join("staging"),
        network: PeerNetwork::single_node("test", 1),
        observer: Arc::new(NoopObserver),
        log_retention: LogRetention::default(),
    });
    let groups = restarted.await.unwrap();
    let node = TestNode { groups, ..node };
    revived(&node, GROUP).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_without_replica_is_revived_empty() {
    let temp = tempfile::tempdir().unwrap();
    let node = TestNode::start(temp.path(), 0).await;
    node.groups.revive(GroupId(1), revival(None)).await.unwrap();
    revived(&node, GroupId(1)).await;
    node.stop().await;
}
