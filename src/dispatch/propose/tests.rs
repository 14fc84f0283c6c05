//! Tests the proposer against a real Raft group: queueing, backpressure, shutdown and timestamps.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::{Budgets, Holder, Tenant};
use boomerang_base::clock::{ManualClock, SystemClock};
use boomerang_core::{
    AccessScope, Callback, DeadLetterId, Due, GroupId, IdempotencyHash, InstantMs, ItemId,
    NamespaceId, Owner, Policy, Protocol, Retry, Slot, SlotSet,
};
use boomerang_raft::groups::{GroupsDeps, ReplicaInit};
use boomerang_raft::log_retention::LogRetention;
use boomerang_raft::test_util::{GROUP, SingleReplica};
use boomerang_raft::{Groups, Observer, PeerNetwork};
use boomerang_schema::keys::Key;
use boomerang_shard::{
    DispatchStatus, Migration, MigrationPhase, MigrationWatermarks, PhaseOutcome, Reply, Request,
};
use boomerang_store::Store;
use boomerang_store::memory::{Crash, MemoryDisk};
use boomerang_store::writer::Writer;
use boomerang_testkit::TIMEOUT;
use futures::FutureExt;
use tokio::sync::{Barrier, mpsc, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::batch_builder::Submission;
use super::message::{Message, MessageQueue};
use super::slots::SlotOwners;
use super::{
    BYTES_PER_ENTRY_MAX, DiskState, DispatchTracker, Proposal, ProposeError, Proposer,
    ProposerDeps, REQUESTS_PER_ENTRY_MAX,
};

/// A tracker that never puts a task on hold.
struct NoopTracker;

impl DispatchTracker for NoopTracker {
    fn hold(&self, _: GroupId, _: u64, _: ItemId) -> DispatchStatus {
        DispatchStatus::NotDispatched
    }

    fn release(&self, _: GroupId, _: u64, _: ItemId) {}

    fn is_in_flight(&self, _: GroupId, _: ItemId) -> bool {
        false
    }
}

/// A node that leads one shard. The test controls its disk state.
struct TestNode {
    replica: SingleReplica,
    proposer: Proposer,
    disk: watch::Sender<DiskState>,
}

impl TestNode {
    async fn start(disk: DiskState) -> Self {
        let replica = SingleReplica::start(|_| Arc::new(Vec::<Arc<dyn Observer>>::new())).await;
        let group = replica.groups.get(GROUP).unwrap();
        let wait = group.raft.wait(Some(TIMEOUT));
        let is_leader = wait.metrics(
            |metrics| {
                let term = metrics.last_applied.map(|id| id.committed_leader_id().term);
                metrics.state.is_leader() && term == Some(metrics.current_term)
            },
            "the node leads its shard",
        );
        is_leader.await.unwrap();
        let (disk_tx, disk) = watch::channel(disk);
        let proposer = Proposer::start(ProposerDeps {
            groups: replica.groups.clone(),
            clock: Arc::new(SystemClock::new()),
            tracker: Arc::new(NoopTracker),
            disk,
            store: replica.store(),
            slots: SlotOwners::new(replica.store(), 1).unwrap(),
            budget: Budgets::default().proposals,
            history_per_namespace_max: u64::MAX,
        });
        Self { replica, proposer, disk: disk_tx }
    }

    async fn stop(self) {
        drop(self.proposer);
        self.replica.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposer_stops_waiting_when_a_stalled_replica_steps_down() {
    let node = TestNode::start(DiskState::Normal).await;
    let group = node.replica.groups.get(GROUP).unwrap();
    group.set_stall_response(boomerang_raft::StallResponse::StepDown);
    let mut reply = std::future::pending::<()>();
    let wait = super::wait_for_apply(
        &node.replica.groups,
        &group,
        tokio::time::Instant::now(),
        &mut reply,
    );
    let waited = timeout(super::APPLY_TIMEOUT / 2, wait).await;
    assert_eq!(waited, Ok(None));
    node.stop().await;
}

/// Later than any watermark that the proposer sets by itself.
const FAR_FUTURE_MS: InstantMs = 9_000_000_000_000;
/// A no-op proposal that does not count as new work.
const EXISTING_WORK: Proposal = Proposal::RaiseWatermark(0);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_commits_queued_proposals_and_rejects_new_ones() {
    let node = TestNode::start(DiskState::Normal).await;
    for n in 1..=20 {
        // Polling once submits the proposal; the future is then dropped.
        let _ = node
            .proposer
            .submit_and_wait(GROUP, Proposal::RaiseWatermark(FAR_FUTURE_MS + n))
            .now_or_never();
    }
    node.proposer.shutdown(TIMEOUT).await;
    let meta = Key::shard_meta(GROUP).read(&node.replica.store()).unwrap().unwrap();
    assert_eq!(meta.watermark_ms, FAR_FUTURE_MS + 20);
    let late_reply =
        node.proposer.submit_and_wait(GROUP, Proposal::RaiseWatermark(FAR_FUTURE_MS + 30)).await;
    assert_eq!(late_reply, Err(ProposeError::Stopping));
    node.stop().await;
}

/// Each message pauses at a barrier when it is about half admitted. Together the messages then hold
/// nearly all of their holder's share of the budget, and each needs more than is left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_fill_the_queue_do_not_deadlock() {
    const MESSAGES: usize = 17;
    const BEFORE_BARRIER: usize = 480;
    const PER_MESSAGE: usize = 1_000;
    let node = TestNode::start(DiskState::Full("simulated full disk".into())).await;
    // One client can hold about 71% of this, and each message holds 512 KiB at the barrier.
    node.proposer.inner.deps.budget.set_capacity(13 * 1024 * 1024);
    let barrier = Arc::new(Barrier::new(MESSAGES));
    let (replies_tx, mut replies) = mpsc::unbounded_channel();
    let mut messages = Vec::new();
    for _ in 0..MESSAGES {
        let proposer = node.proposer.clone();
        let barrier = barrier.clone();
        let replies = replies_tx.clone();
        messages.push(tokio::spawn(async move {
            let mut admission = proposer.admission_for(Owner::default().into());
            for n in 0..PER_MESSAGE {
                if n == BEFORE_BARRIER {
                    barrier.wait().await;
                }
                let replies = replies.clone();
                admission
                    .put(GROUP, EXISTING_WORK, Box::new(move |reply| replies.send(reply).unwrap()))
                    .await;
            }
            admission.send();
        }));
    }
    drop(replies_tx);
    node.disk.send_replace(DiskState::Normal);
    for n in 0..MESSAGES * PER_MESSAGE {
        let reply = timeout(TIMEOUT, replies.recv())
            .await
            .unwrap_or_else(|_| panic!("only {n} replies arrived"));
        assert_eq!(reply.unwrap(), Ok(Reply::Done));
    }
    assert!(replies.recv().await.is_none(), "each proposal should get exactly one reply");
    for message in messages {
        message.await.unwrap();
    }
    node.proposer.shutdown(TIMEOUT).await;
    let usage = node.proposer.inner.deps.budget.usage();
    assert_eq!(usage[0].1.held, 0, "all permits should be released");
    node.stop().await;
}

/// The entry size limit bounds the memory that replicas use, so it also counts payloads that a
/// request only refers to.
#[test]
fn replayed_payloads_count_towards_entry_size() {
    let replay = |payload_bytes| {
        let dead_letter_id = DeadLetterId::first(ItemId::new(1, Slot(0), 1), 1);
        let proposal = Proposal::Replay {
            dead_letter_id,
            access_scope: AccessScope::Own(Owner::default()),
            payload_bytes,
            edited_payload: None,
            is_retry: false,
        };
        Message {
            payload_bytes: proposal.payload_bytes(),
            submissions: vec![Submission { proposal, on_reply: Box::new(|_| {}) }],
            ..Message::default()
        }
    };
    let requests_in_first_entry = |sizes: [usize; 3]| {
        let mut queue = MessageQueue::default();
        sizes.into_iter().for_each(|size| queue.push(replay(size)));
        queue.take_entry().0.len()
    };
    assert_eq!(requests_in_first_entry([0; 3]), 3);
    assert_eq!(
        requests_in_first_entry([BYTES_PER_ENTRY_MAX / 3; 3]),
        2,
        "per-request overhead should count too"
    );
    assert_eq!(
        requests_in_first_entry([BYTES_PER_ENTRY_MAX; 3]),
        1,
        "an entry should hold at least one request"
    );
}

#[test]
fn small_message_overtakes_the_backlog_of_another_tenant() {
    let message = |namespace, number| Message {
        tenant: Some(Tenant::Namespace(NamespaceId(namespace))),
        submissions: vec![Submission {
            proposal: Proposal::RaiseWatermark(number),
            on_reply: Box::new(|_| {}),
        }],
        ..Message::default()
    };
    let take_entry = |queue: &mut MessageQueue| -> Vec<u64> {
        let numbers =
            queue.take_entry().0.into_iter().map(|submission| match submission.proposal {
                Proposal::RaiseWatermark(number) => number,
                _ => unreachable!("only watermarks were queued"),
            });
        numbers.collect()
    };
    let backlog = 0..5 * REQUESTS_PER_ENTRY_MAX as u64;
    let mut queue = MessageQueue::default();
    backlog.clone().for_each(|number| queue.push(message(1, number)));
    let mut written = take_entry(&mut queue);
    queue.push(message(2, u64::MAX));
    written.extend(take_entry(&mut queue));
    assert!(written.contains(&u64::MAX), "the message should be in the next entry");
    while !queue.is_empty() {
        written.extend(take_entry(&mut queue));
    }
    written.retain(|number| *number != u64::MAX);
    assert!(written.into_iter().eq(backlog), "the backlog should stay in order");
}

#[tokio::test(start_paused = true)]
async fn overload_rejects_only_the_tenant_that_writes_much() {
    let node = Incarnation::start(&MemoryDisk::default(), DAY_MS).await;
    node.create("before").await;
    node.groups.disks().set_compaction_behind(true);
    let [flooding, quiet] = [1, 2].map(|namespace| Holder::from(NamespaceId(namespace)));
    let replay = async |holder, payload_bytes| {
        let proposal = Proposal::Replay {
            dead_letter_id: DeadLetterId::first(ItemId::new(1, Slot(0), 1), 1),
            access_scope: AccessScope::Own(Owner::default()),
            payload_bytes,
            edited_payload: None,
            is_retry: false,
        };
        node.proposer.submit_and_wait_for(Some(holder), GROUP, proposal).await
    };
    replay(flooding, 4 * BYTES_PER_ENTRY_MAX).await.unwrap();
    let rejection = replay(flooding, 0).await;
    assert!(matches!(rejection, Err(ProposeError::Overloaded { .. })), "{rejection:?}");
    replay(quiet, 0).await.unwrap();
    let usage = node.proposer.inner.deps.budget.usage();
    let rejections: Vec<u64> = usage.iter().map(|(_, usage)| usage.rejections).collect();
    assert_eq!(rejections, [1, 0]);
}

/// New work is rejected while the runtime is stalled, not only after it recovers.
#[test]
fn stalled_runtime_is_detected_during_the_stall() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let node =
        runtime.block_on(async { tokio::spawn(TestNode::start(DiskState::Normal)).await.unwrap() });
    let wait_for_rejection = |expected: bool| {
        let deadline = std::time::Instant::now() + TIMEOUT;
        loop {
            match node.proposer.admission().check_backpressure(GROUP) {
                Some(ProposeError::Overloaded { reason, .. })
                    if expected && reason.contains("behind with its work") =>
                {
                    return;
                }
                None if !expected => return,
                found => assert!(
                    std::time::Instant::now() < deadline,
                    "expected rejection: {expected}; last result: {found:?}"
                ),
            }
            std::thread::yield_now();
        }
    };
    wait_for_rejection(false);
    let (unblock_tx, unblock_rx) = std::sync::mpsc::channel::<()>();
    runtime.spawn(async move { unblock_rx.recv().unwrap_err() });
    wait_for_rejection(true);
    drop(unblock_tx);
    wait_for_rejection(false);
    runtime.block_on(async { tokio::spawn(node.stop()).await.unwrap() });
}

const DAY_MS: u64 = 24 * 3_600_000;
/// How long the simulated disk takes to sync.
const SYNC_DURATION: Duration = Duration::from_millis(10);

/// A single-shard node between one start and the next crash. It has an in-memory disk and a frozen
/// clock.
struct Incarnation {
    groups: Groups,
    store: Store,
    proposer: Proposer,
    _running: (AbortOnDropHandle<()>, watch::Sender<DiskState>),
}

impl Incarnation {
    /// Returns as soon as the node becomes leader.
    async fn start(memory_disk: &MemoryDisk, now_ms: InstantMs) -> Self {
        let store = memory_disk.open();
        let (writer, rounds) = Writer::manual(store.clone());
        let syncing = AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                rounds.arrived().await;
                tokio::time::sleep(SYNC_DURATION).await;
                rounds.round();
            }
        }));
        let groups = Groups::start(GroupsDeps {
            cluster: "test".into(),
            node_id: 1,
            writer,
            staging: "no-dir".into(),
            network: PeerNetwork::single_node("test", 1),
            observer: Arc::new(Vec::<Arc<dyn Observer>>::new()),
            log_retention: LogRetention::default(),
            store: store.clone(),
        });
        let groups = groups.await.unwrap();
        let group = groups.host(GROUP, ReplicaInit::SoleVoter).await.unwrap();
        group
            .raft
            .wait(Some(TIMEOUT))
            .metrics(|metrics| metrics.state.is_leader(), "the node is leader")
            .await
            .unwrap();
        let (disk_tx, disk) = watch::channel(DiskState::Normal);
        let proposer = Proposer::start(ProposerDeps {
            groups: groups.clone(),
            clock: Arc::new(ManualClock::at_ms(now_ms)),
            tracker: Arc::new(NoopTracker),
            disk,
            store: store.clone(),
            slots: SlotOwners::new(store.clone(), 1).unwrap(),
            budget: Budgets::default().proposals,
            history_per_namespace_max: 0,
        });
        Self { groups, store, proposer, _running: (syncing, disk_tx) }
    }

    /// Creates a task that is due in one second, with an idempotency key that lasts a day.
    /// Returns its due time and whether it was a duplicate.
    async fn create(&self, key: &str) -> (InstantMs, bool) {
        let callback = Callback::new(Protocol::Tcp, "h:1").unwrap();
        let proposal = Proposal::Create {
            owner: Owner::default(),
            client: "client".parse().unwrap(),
            policy: Arc::new(Policy { callback, retry: Retry::default(), dead_letter: None }),
            due: Due::In(1_000),
            recurrence: None,
            tags: None,
            idempotency: Some((
                IdempotencyHash::new(Owner::default(), key).unwrap(),
                DAY_MS,
                Default::default(),
            )),
            sequence: None,
            payload: "payload".into(),
            headers: None,
            schedule: None,
            expires_after_ms: 0,
            over_quota: false,
            on_conflict: Default::default(),
            timetable: None,
        };
        match self.proposer.submit_and_wait(GROUP, proposal).await {
            Ok(Reply::Created { due_ms, duplicate, .. }) => (due_ms, duplicate),
            other => panic!("expected `Created`, got {other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn write_barrier_delays_proposals_without_causing_overload() {
    let node = Incarnation::start(&MemoryDisk::default(), DAY_MS).await;
    node.create("before").await;
    // After such a slow round, a long queue would exceed the delay limit.
    let round = node.proposer.inner.queue(GROUP).load.start_round();
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(round);
    let deadline = tokio::time::Instant::now() + Duration::from_millis(300);
    let _barrier = node.proposer.raise_barrier(deadline).await.unwrap();
    let keys: Vec<String> = (0..200).map(|number| format!("key-{number}")).collect();
    let node = &node;
    let creations = keys.iter().map(|key| async move {
        node.create(key).await;
        tokio::time::Instant::now()
    });
    let first_reply_at = futures::future::join_all(creations).await.into_iter().min().unwrap();
    assert!(first_reply_at >= deadline, "a reply arrived {:?} early", deadline - first_reply_at);
}

#[tokio::test(start_paused = true)]
async fn restarted_single_voter_skips_election_timeout() {
    let disk = MemoryDisk::default();
    let first = Incarnation::start(&disk, DAY_MS).await;
    first.create("before").await;
    first.groups.get(GROUP).unwrap().raft.shutdown().await.unwrap();
    drop(first);
    disk.crash(Crash::PowerLoss);

    let restarted_at = tokio::time::Instant::now();
    let _second = Incarnation::start(&disk, DAY_MS).await;
    assert!(
        restarted_at.elapsed() < boomerang_raft::LEASE_MIN,
        "election took {:?}",
        restarted_at.elapsed()
    );
}

/// Expiry is judged by the shard's time, which is the latest timestamp in its log. If the leader
/// used its own slow clock, new idempotency keys and delays would expire as soon as they were
/// stored.
#[tokio::test(start_paused = true)]
async fn leader_with_slow_clock_continues_from_logged_time() {
    let disk = MemoryDisk::default();
    let first = Incarnation::start(&disk, 10 * DAY_MS).await;
    first.create("before").await;
    first.groups.get(GROUP).unwrap().raft.shutdown().await.unwrap();
    drop(first);
    disk.crash(Crash::PowerLoss);

    let second = Incarnation::start(&disk, 8 * DAY_MS).await;
    let meta = Key::shard_meta(GROUP).read(&second.store).unwrap();
    assert_eq!(
        meta.map_or(0, |meta| meta.now_ms),
        0,
        "the node must become leader before applying its log"
    );
    assert_eq!(second.create("after").await, (10 * DAY_MS + 1_000, false));
    assert_eq!(second.create("after").await, (10 * DAY_MS + 1_000, true));
}

#[tokio::test(start_paused = true)]
async fn leader_continues_from_time_of_migrated_slots() {
    let node = Incarnation::start(&MemoryDisk::default(), 8 * DAY_MS).await;
    let watermarks = MigrationWatermarks { now_ms: 10 * DAY_MS, ..MigrationWatermarks::default() };
    let acquire = Migration {
        number: 1,
        initial_shards: 1,
        phase: MigrationPhase::Acquire { slots: SlotSet::default(), watermarks },
    };
    assert_eq!(
        node.proposer
            .submit_and_wait(GROUP, Proposal::Plain(Request::Migration(Box::new(acquire))))
            .await,
        Ok(Reply::Migration(Box::new(PhaseOutcome::Acquired(None))))
    );
    assert_eq!(node.create("key").await, (10 * DAY_MS + 1_000, false));
    assert_eq!(node.create("key").await, (10 * DAY_MS + 1_000, true));
}
