//! Tests Raft replicas on several in-process nodes that communicate over real connections.
//!
//! Each node has its own directory, store, Raft groups and port. A replica's ID equals its node's
//! ID, and node 1 is `nodes[0]`. Group `n + 1` replicates shard `n`. The last
//! tests check the client side of the peer protocol against a fake peer, [`SilentPeer`].
//!
//! The tests await events instead of sleeping. To show that an event does not happen, a test waits
//! for it and expects a timeout.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use boomerang_base::clock::SystemClock;
use boomerang_core::{Callback, ClientId, GroupId, ItemId, Owner, Policy, Protocol, Retry, Slot};
use boomerang_dispatch::leader_transfer::{LeaderTransferError, transfer_leadership};
use boomerang_dispatch::{DispatchSettings, LeaderState};
use boomerang_raft::dial::{Dial, PeerConnection};
use boomerang_raft::groups::GroupsDeps;
use boomerang_raft::identity::PeerChannel;
use boomerang_raft::log_retention::LogRetention;
use boomerang_raft::network::ReplicaClient;
use boomerang_raft::peer_credentials::{PeerCredentials, incoming};
use boomerang_raft::peer_secret::ClusterSecret;
use boomerang_raft::types::{
    Command, LogId, Membership, TypeConfig, Vote, decode_entry, log_id, term_of, to_membership_row,
    vote,
};
use boomerang_raft::{
    FailoverTimeout, Groups, LEASE_MIN, Member, Observer, PeerNetwork, PeerService, Raft,
    ReplicaId, ReplicaInit, peer_service,
};
use boomerang_schema::codec;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_shard::{Batch, Create, Effect, Request};
use boomerang_store::writer::{Writer, WriterThreads};
use boomerang_store::{Row, Store};
use boomerang_testkit::cluster::FAILOVER_TIMEOUT;
use boomerang_testkit::{ReservedAddress, assert_timing};
use boomerang_wire::peer;
use boomerang_wire::peer::peer_client::PeerClient;
use boomerang_wire::peer::peer_server::{Peer, PeerServer};
use boomerang_wire::peer::snapshot_request::Part;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, Stream, StreamExt};
use openraft::RaftMetrics;
use openraft::errors::ForwardReason;
use openraft::network::{NetStreamAppend, NetVote, RPCOption, RaftNetworkFactory};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::rt::{Instant as _, WatchReceiver as _};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Code, Response, Status, Streaming};

use crate::common;
use crate::common::TIMEOUT;

const CLUSTER: &str = "test";
const GROUP: GroupId = GroupId(1);
/// Longer than any election timeout of a node with the default lease.
const ELECTION_WAIT: Duration = Duration::from_millis(3_500);
/// A failover timeout that outlasts the pauses of a busy machine.
const LONG_FAILOVER: Duration = Duration::from_secs(10);

fn credentials(node_id: u64) -> PeerCredentials {
    PeerCredentials::secret(
        CLUSTER,
        node_id,
        ClusterSecret::new("shared secret of the test cluster").unwrap(),
    )
}

/// While a test holds the write lock, the node keeps appending to its Raft log but stops applying
/// it.
#[derive(Default)]
struct ApplyBlocker(tokio::sync::RwLock<()>);

impl Observer for ApplyBlocker {
    fn applied(&self, _: GroupId, _: &ShardMetaRow, _: &[Effect]) {
        if self.0.try_read().is_err() {
            tokio::task::block_in_place(|| drop(self.0.blocking_read()));
        }
    }
}

struct Node {
    id: u64,
    groups: Groups,
    network: PeerNetwork,
    store: Store,
    apply_blocker: Arc<ApplyBlocker>,
    writer: Writer,
    _writer_threads: WriterThreads,
    dir: Arc<TempDir>,
    server: Option<Server>,
}

struct Server {
    address: SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Node {
    async fn start(id: u64, shards: u16, init: ReplicaInit) -> Self {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        Self::start_in(dir, id, shards, init, FailoverTimeout::default()).await
    }

    async fn start_in(
        dir: Arc<TempDir>,
        id: u64,
        shards: u16,
        init: ReplicaInit,
        failover: FailoverTimeout,
    ) -> Self {
        let store = Store::open(&dir.path().join("db")).unwrap();
        let store = store.with_sync_marker(&dir.path().join("synced")).unwrap();
        let (writer, writer_threads) = Writer::start(store.clone());
        let network = PeerNetwork::new(CLUSTER, id, Arc::new(credentials(id)));
        network.set_failover_timeout(failover);
        let apply_blocker = Arc::new(ApplyBlocker::default());
        let deps = GroupsDeps {
            cluster: CLUSTER.to_owned(),
            node_id: id,
            store: store.clone(),
            writer: writer.clone(),
            staging: dir.path().join("staging"),
            network: network.clone(),
            observer: apply_blocker.clone(),
            log_retention: LogRetention::default(),
        };
        let groups = Groups::start(deps).await.unwrap();
        for group in (0..=shards).map(GroupId) {
            // After a restart, keep the replicas that the node already has.
            if groups.get(group).is_none() {
                groups.host(group, init.clone()).await.unwrap();
            }
        }
        let mut node = Self {
            id,
            groups,
            network,
            store,
            apply_blocker,
            writer,
            _writer_threads: writer_threads,
            dir,
            server: None,
        };
        node.serve().await;
        node
    }

    async fn serve(&mut self) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let service = PeerService::new(self.groups.clone());
        let credentials = credentials(self.id);
        let stopped = stop.clone().cancelled_owned();
        let task = tokio::spawn(async {
            peer_service::serve(listener, service, Routes::default(), credentials, stopped)
                .await
                .unwrap()
        });
        self.server = Some(Server { address, stop, task });
    }

    /// Stops receiving peer RPCs. The node can still send them.
    async fn stop_serving(&mut self) {
        let server = self.server.take().unwrap();
        server.stop.cancel();
        server.task.await.unwrap();
    }

    fn raft(&self, group: GroupId) -> Raft {
        self.groups.get(group).unwrap().raft
    }

    fn address(&self) -> String {
        self.server.as_ref().unwrap().address.to_string()
    }

    /// Returns a client that connects to this node as a node outside the cluster.
    async fn client(&self) -> PeerClient<PeerChannel> {
        let network = PeerNetwork::new(CLUSTER, 99, Arc::new(credentials(99)));
        network.set(self.id, &self.address());
        PeerClient::new(network.requests_to(self.id).unwrap())
    }

    /// No log write completes until the returned sender is dropped.
    async fn block_syncs(&self) -> std::sync::mpsc::Sender<()> {
        let (release, released) = std::sync::mpsc::channel();
        let (blocked_tx, blocked_rx) = tokio::sync::oneshot::channel();
        self.writer.append(Vec::new(), move |_| {
            let _ = blocked_tx.send(());
            let _ = released.recv();
        });
        blocked_rx.await.unwrap();
        release
    }

    fn rows(&self, group: GroupId) -> Vec<Row> {
        let (from, until) = Key::group_range(group);
        self.store.scan_state(&from, &until, usize::MAX).unwrap()
    }

    fn staged_files(&self) -> Vec<PathBuf> {
        let Ok(entries) = std::fs::read_dir(self.dir.path().join("staging")) else {
            return Vec::new();
        };
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    fn vote(&self, group: GroupId) -> Vote {
        self.raft(group).metrics().borrow_watched().vote
    }

    fn applied(&self, group: GroupId) -> Option<LogId> {
        self.raft(group).metrics().borrow_watched().last_applied
    }
}

/// Tells every node the current address of every node.
fn connect(nodes: &[Node]) {
    for from in nodes {
        for to in nodes {
            // As in a real cluster, each node also learns its own address. It must never connect to
            // that address.
            from.network.set(to.id, &to.address());
        }
    }
}

/// Starts nodes 1 to `count` as voters of every group, with node 1 as the leader.
async fn cluster(count: u64, shards: u16) -> Vec<Node> {
    cluster_with(count, shards, |_| FailoverTimeout::new(LONG_FAILOVER)).await
}

/// Three nodes with a short failover timeout, for tests of elections and of silent peers.
async fn failover_cluster() -> Vec<Node> {
    cluster_with(3, 1, |_| FailoverTimeout::new(FAILOVER_TIMEOUT)).await
}

/// Like [`cluster`], with a failover timeout for each node ID.
async fn cluster_with(count: u64, shards: u16, failover: fn(u64) -> FailoverTimeout) -> Vec<Node> {
    let starts = (1..=count).map(|id| {
        let init = if id == 1 { ReplicaInit::SoleVoter } else { ReplicaInit::Join { replica: id } };
        Node::start_in(Arc::new(tempfile::tempdir().unwrap()), id, shards, init, failover(id))
    });
    let nodes = join_all(starts).await;
    connect(&nodes);
    let voters: BTreeSet<ReplicaId> = (1..=count).collect();
    let joins = (0..=shards).map(|group| {
        let raft = nodes[0].raft(GroupId(group));
        let voters = voters.clone();
        async move {
            // Membership cannot change until the first entry of the leader's term is committed.
            raft.wait(Some(TIMEOUT))
                .applied_index_at_least(Some(1), "node 1 leads as the only voter")
                .await
                .unwrap();
            for id in 2..=count {
                raft.add_learner(id, Member { node_id: id }, true).await.unwrap();
            }
            raft.change_membership(voters, false).await.unwrap();
        }
    });
    join_all(joins).await;
    nodes
}

/// Returns a command that creates a task with a unique ID and an incompressible payload.
fn create_task_command(number: u64, payload_bytes: usize) -> Command {
    static NEXT_SEQUENCE: AtomicU64 = AtomicU64::new(0);
    let sequence = NEXT_SEQUENCE.fetch_add(1, Relaxed);
    let callback = Callback::new(Protocol::Tcp, "127.0.0.1:1").unwrap();
    let policy = Policy { callback, retry: Retry::default(), dead_letter: None };
    let create = Create {
        is_delay: false,
        id: ItemId::new(1_700_000_000_000 + number, Slot(0), sequence),
        owner: Owner::default(),
        client: "test".parse::<ClientId>().unwrap(),
        policy: 0,
        due_ms: 1_800_000_000_000 + number,
        recurrence: None,
        tags: None,
        idempotency: None,
        sequence: None,
        payload: StdRng::seed_from_u64(sequence).random_iter().take(payload_bytes).collect(),
        headers: None,
        schedule: None,
        expires_after_ms: 0,
        over_quota: false,
        on_conflict: Default::default(),
        timetable: None,
    };
    let requests = vec![Request::Create(create)];
    Command(
        Batch { now_ms: number, policies: vec![policy], requests, ..Batch::default() }
            .encode(payload_bytes + 256),
    )
}

/// Creates `count` tasks concurrently. Each adds at least two rows.
async fn write_many(raft: &Raft, count: u64, payload_bytes: usize) {
    join_all((0..count).map(|number| write(raft, create_task_command(number, payload_bytes))))
        .await;
}

/// Retries, as a client does, while a late heartbeat leaves the leader without a lease.
async fn write(raft: &Raft, command: Command) {
    while let Err(error) = raft.client_write(command.clone()).await {
        let reason = error.forward_to_leader().map(|forward| forward.reason);
        assert_eq!(reason, Some(ForwardReason::LeaseExpired), "the write failed: {error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until all `nodes` have applied the whole log, asserts that their rows are identical, and
/// returns the row count.
async fn assert_converged(nodes: &[&Node], group: GroupId) -> usize {
    let last = nodes
        .iter()
        .filter_map(|node| node.raft(group).metrics().borrow_watched().last_log_index)
        .max();
    for node in nodes {
        node.raft(group)
            .wait(Some(TIMEOUT))
            .applied_index(last, "replicas converge")
            .await
            .unwrap();
    }
    let first = nodes[0].rows(group);
    for node in &nodes[1..] {
        assert_eq!(
            node.applied(group),
            nodes[0].applied(group),
            "last applied entry of node {} in shard {group}",
            node.id
        );
        assert!(node.rows(group) == first, "rows of node {} differ in shard {group}", node.id);
    }
    first.len()
}

/// Purges the Raft log on `node`, which must lead `group`, up to the last applied entry. Returns
/// that entry's ID.
async fn purge(node: &Node, group: GroupId) -> LogId {
    let raft = node.raft(group);
    let applied = node.applied(group).unwrap();
    node.store.flush_state(true).unwrap();
    raft.trigger().snapshot().await.unwrap();
    let wait = || raft.wait(Some(TIMEOUT));
    wait().metrics(|metrics| metrics.snapshot >= Some(applied), "snapshot created").await.unwrap();
    raft.trigger().purge_log(applied.index).await.unwrap();
    wait().metrics(|metrics| metrics.purged >= Some(applied), "purged").await.unwrap();
    applied
}

/// Fails the test if it hangs.
async fn with_timeout(test: impl Future<Output = ()>) {
    tokio::time::timeout(2 * TIMEOUT, test).await.expect("the test timed out");
}

/// Polls a condition that has no notification, such as a file appearing or disappearing.
fn until(description: &str, mut condition: impl FnMut() -> bool) {
    tokio::task::block_in_place(|| {
        common::eventually_within(TIMEOUT, description, || {
            condition().then_some(()).ok_or("not yet")
        })
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_reach_every_replica() {
    with_timeout(async {
        let nodes = cluster(3, 2).await;
        let all: Vec<&Node> = nodes.iter().collect();
        join_all((0..=2).map(|group| {
            let raft = nodes[0].raft(GroupId(group));
            async move { write_many(&raft, 200, 100).await }
        }))
        .await;
        for group in 0..=2 {
            let rows = assert_converged(&all, GroupId(group)).await;
            assert!(rows > 400, "expected more than 400 rows in group {group}, found {rows}");
        }
        // Write a single entry that exceeds the replication batch size.
        write_many(&nodes[0].raft(GROUP), 1, 6 * 1024 * 1024).await;
        assert_converged(&all, GROUP).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_with_apply_backlog_is_last_transfer_choice() {
    with_timeout(async {
        let nodes = cluster(3, 1).await;
        let all: Vec<&Node> = nodes.iter().collect();
        let leader = nodes[0].groups.get(GROUP).unwrap();
        let report_applied = || {
            nodes[1..].iter().for_each(|node| {
                leader.record_applied(node.id, node.applied(GROUP).unwrap().index, false)
            })
        };
        assert_converged(&all, GROUP).await;
        for (slow, fast) in [(&nodes[1], &nodes[2]), (&nodes[2], &nodes[1])] {
            let blocked = slow.apply_blocker.0.write().await;
            write_many(&leader.raft, 200, 100).await;
            assert_converged(&[&nodes[0], fast], GROUP).await;
            let all_have_the_log = |metrics: &RaftMetrics<TypeConfig>| {
                metrics
                    .replication
                    .iter()
                    .flatten()
                    .all(|(_, stored)| *stored == metrics.last_applied)
            };
            leader
                .raft
                .wait(Some(TIMEOUT))
                .metrics(all_have_the_log, "all replicas have stored the log")
                .await
                .unwrap();
            report_applied();
            until("the fast replica is preferred", || {
                leader.best_transfer_target(&BTreeSet::new()) == Some(fast.id)
            });
            until("the slow replica is the fallback", || {
                leader.best_transfer_target(&[fast.id].into()) == Some(slow.id)
            });
            drop(blocked);
            assert_converged(&all, GROUP).await;
            report_applied();
            assert!(!leader.has_backlog_on(slow.id), "the backlog should be cleared");
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_replica_during_apply_leaves_no_rows() {
    with_timeout(async {
        let nodes = cluster(3, 1).await;
        let rows = assert_converged(&nodes.iter().collect::<Vec<_>>(), GROUP).await;
        let slow = &nodes[2];
        let blocked = slow.apply_blocker.0.write().await;
        write_many(&nodes[0].raft(GROUP), 20, 100).await;
        until("the replica starts applying", || slow.rows(GROUP).len() > rows);
        let mut removal = std::pin::pin!(slow.groups.remove_replica(GROUP));
        let early = tokio::time::timeout(Duration::from_secs(2), &mut removal).await;
        assert!(early.is_err(), "removal should wait for the state machine: {early:?}");
        drop(blocked);
        removal.await.unwrap();
        assert_eq!(slow.rows(GROUP).len(), 0, "rows left after removal");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_node_leads_when_the_leader_stops() {
    with_timeout(async {
        let mut nodes = failover_cluster().await;
        write_many(&nodes[0].raft(GROUP), 20, 100).await;
        let mut old_leader = nodes.remove(0);
        let term = old_leader.vote(GROUP).leader_id.term;
        old_leader.stop_serving().await;
        old_leader.groups.stop().await.unwrap();
        let dir = old_leader.dir.clone();
        let database = dir.path().join("db");
        drop(old_leader);

        let raft = nodes[0].raft(GROUP);
        let has_new_leader = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.current_term > term && metrics.current_leader.is_some_and(|leader| leader != 1)
        };
        let metrics =
            raft.wait(Some(TIMEOUT)).metrics(has_new_leader, "a new leader").await.unwrap();
        let leader = nodes.iter().find(|node| Some(node.id) == metrics.current_leader).unwrap();
        let raft = leader.raft(GROUP);
        raft.wait(Some(TIMEOUT))
            .leader_with_quorum_acked(None, "a quorum acknowledges the leader")
            .await
            .unwrap();
        write_many(&raft, 20, 100).await;
        let rows = assert_converged(&nodes.iter().collect::<Vec<_>>(), GROUP).await;
        assert!(rows > 80, "expected more than 80 rows, found {rows}");

        // The old leader restarts on a new address, keeps its replica ID and catches up. Its
        // database can be reopened only after the last Tokio task of its Raft groups has ended.
        until("the database is closed", || Store::open(&database).is_ok());
        let leader_vote = leader.vote(GROUP);
        // The stored replica ID takes precedence over this one.
        let init = ReplicaInit::Join { replica: 99 };
        nodes.push(Node::start_in(dir, 1, 1, init, FailoverTimeout::default()).await);
        connect(&nodes);
        assert_eq!(
            nodes[2].groups.get(GROUP).unwrap().replica,
            1,
            "the replica ID should survive a restart"
        );
        let rows = assert_converged(&nodes.iter().collect::<Vec<_>>(), GROUP).await;
        assert!(rows > 80, "expected more than 80 rows, found {rows}");
        assert_eq!(
            nodes[2].vote(GROUP),
            leader_vote,
            "a restarted node must not start an election"
        );
    })
    .await;
}

/// Node 3 returns with an empty disk. The closed gate keeps it from voting and campaigning.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_that_lost_acknowledged_entries_closes_its_gate() {
    with_timeout(async {
        let mut nodes = cluster(3, 1).await;
        write_many(&nodes[0].raft(GROUP), 5, 100).await;
        assert_converged(&nodes.iter().collect::<Vec<_>>(), GROUP).await;
        let leader_vote = nodes[0].vote(GROUP);
        let mut wiped = nodes.pop().unwrap();
        wiped.stop_serving().await;
        wiped.groups.stop().await.unwrap();
        write_many(&nodes[0].raft(GROUP), 5, 100).await;
        nodes.push(Node::start(3, 1, ReplicaInit::Join { replica: 3 }).await);
        connect(&nodes);
        nodes[2].network.gate().loss_reported().await;

        let request = peer::VoteRequest {
            to: Some(address(GROUP, 3)),
            vote: Some(to_peer_vote(&vote(leader_vote.leader_id.term + 1, 2, false))),
            ..Default::default()
        };
        let error = nodes[2].client().await.vote(request).await.unwrap_err();
        assert!(error.message().contains("not verified"), "{error}");
        let request = VoteRequest::new(vote(leader_vote.leader_id.term + 1, 3, false), None);
        let sent = client(&nodes[2], 1).await.pre_vote(request, RPCOption::new(TIMEOUT)).await;
        assert!(sent.is_err(), "the node should not campaign either: {sent:?}");
        write_many(&nodes[0].raft(GROUP), 5, 100).await;
        assert_eq!(nodes[0].vote(GROUP), leader_vote, "the leader should be undisturbed");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_replica_does_not_disrupt_leader() {
    with_timeout(async {
        let failover =
            |id: u64| FailoverTimeout::new(if id == 3 { LEASE_MIN } else { LONG_FAILOVER });
        let mut nodes = cluster_with(3, 1, failover).await;
        write_many(&nodes[0].raft(GROUP), 5, 100).await;
        assert_converged(&nodes.iter().collect::<Vec<_>>(), GROUP).await;
        let before = nodes[0].vote(GROUP);

        // Node 3 can send RPCs but receives none, so it times out and requests pre-votes.
        nodes[2].stop_serving().await;
        for other in &nodes[..2] {
            other.network.remove(3);
        }
        let raft = nodes[2].raft(GROUP);
        let campaigns =
            |metrics: &RaftMetrics<TypeConfig>| metrics.current_term > before.leader_id.term;
        let campaigned = raft.wait(Some(ELECTION_WAIT)).metrics(campaigns, "campaigns").await;
        assert!(campaigned.is_err(), "the isolated replica started a new term");
        write_many(&nodes[0].raft(GROUP), 5, 100).await;

        // Send the same pre-vote request explicitly, to inspect the response.
        let last = nodes[0].applied(GROUP);
        let mut client = client(&nodes[2], 1).await;
        let request = VoteRequest::new(vote(before.leader_id.term + 1, 3, false), last);
        let response = client.pre_vote(request, RPCOption::new(TIMEOUT)).await.unwrap();
        assert!(
            !response.vote_granted,
            "a pre-vote was granted although the leader is alive: {response:?}"
        );
        assert_eq!(response.vote, before, "a pre-vote must not change the vote");

        nodes[2].serve().await;
        connect(&nodes);
        assert_converged(&nodes.iter().collect::<Vec<_>>(), GROUP).await;
        for node in &nodes {
            assert_eq!(
                node.vote(GROUP),
                before,
                "the vote of node {} changed, so there was an election",
                node.id
            );
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: slow"]
async fn requests_go_through_a_proxy_until_all_links_are_cut() {
    with_timeout(async {
        let nodes = failover_cluster().await;
        let network = &nodes[2].network;
        let isolated = nodes[2].groups.isolated();
        let black_hole = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let black_hole_address = black_hole.local_addr().unwrap().to_string();
        let cut_link = |peer: &Node| {
            network.set(peer.id, &black_hole_address);
            peer.network.set(3, &black_hole_address);
        };

        cut_link(&nodes[0]);
        until("node 1 is silent", || network.is_unreachable(1) && !network.is_unreachable(2));
        // Node 1's error about an unknown group shows that the request reached it through node 2.
        let mut client = PeerClient::new(network.forward_to(1).unwrap());
        let to = Some(address(GroupId(9), 1));
        let status = client.vote(peer::VoteRequest { to, ..Default::default() }).await.unwrap_err();
        assert!(status.message().starts_with("node 1 holds no replica"), "{status}");

        cut_link(&nodes[1]);
        until("node 3 is isolated", || *isolated.borrow());
        assert!(network.forward_to(1).is_none());

        connect(&nodes);
        until("node 3 is back", || !*isolated.borrow() && !network.is_unreachable(1));
    })
    .await;
}

/// A node with a skewed clock must not campaign. openraft's own election timer would start an
/// election regardless of that, and of the leases that the node has granted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: slow"]
async fn replicas_that_must_not_lead_do_not_campaign() {
    with_timeout(async {
        let nodes = failover_cluster().await;
        nodes.iter().for_each(|node| node.groups.set_clock_skewed(true));
        let term = nodes[0].vote(GROUP).leader_id.term;
        let raft = nodes[1].raft(GROUP);
        let has_later_term = |metrics: &RaftMetrics<TypeConfig>| metrics.current_term > term;
        let wait = raft.wait(Some(2 * FAILOVER_TIMEOUT));
        let elected = wait.metrics(has_later_term, "an election").await;
        assert!(elected.is_err(), "a replica campaigned although its clock is skewed");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_relies_only_on_what_its_followers_promise() {
    with_timeout(async {
        let failover =
            |id: u64| FailoverTimeout::new(if id == 3 { LEASE_MIN } else { LONG_FAILOVER });
        let mut nodes = cluster_with(3, 1, failover).await;
        let leader = nodes[0].groups.get(GROUP).unwrap();
        let term = leader.term();
        until("node 2 grants a long lease", || leader.leads(LONG_FAILOVER / 2).is_some());

        // Without node 2, the leader depends on node 3, whose timeout is shorter than the leader's
        // heartbeat interval. Removing node 2 also keeps its long grant from being counted.
        leader.raft.change_membership(BTreeSet::from([1, 3]), false).await.unwrap();
        nodes[1].stop_serving().await;
        until("node 2 is no longer a voter", || leader.members().len() == 2);
        let deadline = Instant::now() + 3 * LEASE_MIN;
        while Instant::now() < deadline {
            assert_eq!(
                leader.leads(LEASE_MIN),
                None,
                "node 3 never promises more than the minimum"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        until("node 3 keeps granting leases", || leader.leads(Duration::ZERO) == Some(term));
    })
    .await;
}

/// Blocks the Tokio task that runs a group's Raft core, until this value is dropped.
struct RaftBlocker {
    _release: std::sync::mpsc::Sender<()>,
    task: JoinHandle<()>,
}

impl RaftBlocker {
    /// Returns once the Raft task is blocked.
    async fn start(raft: Raft) -> Self {
        let (release, released) = std::sync::mpsc::channel();
        let (blocked_tx, blocked_rx) = tokio::sync::oneshot::channel();
        let task = tokio::spawn(async move {
            let wait = move |_: &openraft::RaftState<TypeConfig>| {
                let _ = blocked_tx.send(());
                let _ = released.recv();
            };
            tokio::task::unconstrained(async { drop(raft.with_raft_state(wait).await) }).await;
        });
        blocked_rx.await.unwrap();
        Self { _release: release, task }
    }

    async fn unblock(self) {
        let Self { _release, task } = self;
        drop(_release);
        task.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 6)]
#[ignore = "ci: slow"]
async fn busy_group_keeps_leader_until_leader_hangs() {
    with_timeout(async {
        let nodes = failover_cluster().await;
        let leader = nodes[0].groups.get(GROUP).unwrap();
        let term = leader.term();
        let assert_regains_lease = |condition: &str, margin: Duration| {
            let describe = |node: &Node| node.raft(GROUP).metrics().borrow_watched().to_string();
            let states = || nodes.iter().map(describe).collect::<Vec<_>>().join("\n");
            let poll = || leader.leads(margin).ok_or_else(states);
            let wait = || common::eventually_within(TIMEOUT, condition, poll);
            assert_eq!(tokio::task::block_in_place(wait), term);
        };
        // Waits for a lease that was requested after this call. By then, every earlier
        // acknowledgement has expired.
        let await_renewal = async || {
            tokio::time::sleep(LEASE_MIN).await;
            assert_regains_lease("the lease is renewed", FAILOVER_TIMEOUT - LEASE_MIN);
        };
        // Block the followers, so that their Raft tasks cannot respond to heartbeats.
        let follower_blockers = [
            RaftBlocker::start(nodes[1].raft(GROUP)).await,
            RaftBlocker::start(nodes[2].raft(GROUP)).await,
        ];
        await_renewal().await;
        boomerang_faults::on_this_thread(&[boomerang_faults::Fault::QueueHeartbeats]);
        assert_eq!(
            leader.leads(Duration::ZERO),
            None,
            "heartbeats queued behind other work should not renew the leader lease"
        );
        join_all(follower_blockers.map(RaftBlocker::unblock)).await;
        assert_regains_lease("the followers respond again", Duration::ZERO);
        boomerang_faults::on_this_thread(&[]);
        // Now block the leader.
        let blocked_at = Instant::now();
        let leader_blocker = RaftBlocker::start(leader.raft.clone()).await;
        await_renewal().await;
        // If the leader stays blocked, another node takes over, even though the leader's node is
        // still up.
        let leads_newer_term = |node: &Node| {
            let term_led = node.groups.get(GROUP).unwrap().leads(Duration::ZERO);
            term_led.is_some_and(|new| new > term).then_some(())
        };
        common::until("another node leads", async || nodes[1..].iter().find_map(leads_newer_term))
            .await;
        let waited = blocked_at.elapsed();
        assert!(
            waited > FAILOVER_TIMEOUT * 3 / 2,
            "the followers should wait for longer than a lease, but one led after {waited:?}"
        );
        assert_eq!(leader.leads(Duration::ZERO), None, "the old leader should have lost its lease");
        leader_blocker.unblock().await;
    })
    .await;
}

/// Returns the Raft client with which `from` calls the replica on node `to`.
async fn client(from: &Node, to: u64) -> ReplicaClient {
    from.network.for_group(GROUP).new_client(to, &Member { node_id: to }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfer_reaches_target() {
    with_timeout(async {
        let nodes = cluster(3, 1).await;
        write_many(&nodes[0].raft(GROUP), 5, 100).await;
        let all: Vec<&Node> = nodes.iter().collect();
        assert_converged(&all, GROUP).await;
        let start = Instant::now();
        nodes[0].raft(GROUP).trigger().transfer_leader(2).await.unwrap();
        let raft = nodes[1].raft(GROUP);
        raft.wait(Some(TIMEOUT)).leader_with_quorum_acked(None, "node 2 leads").await.unwrap();
        assert_timing!(
            start.elapsed() < Duration::from_millis(800),
            "the transfer was as slow as an election timeout: {:?}",
            start.elapsed()
        );
        write_many(&raft, 5, 100).await;
        assert_converged(&all, GROUP).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_does_not_resume_after_failed_transfer() {
    with_timeout(async {
        let nodes = failover_cluster().await;
        write_many(&nodes[0].raft(GROUP), 5, 100).await;
        let group = nodes[0].groups.get(GROUP).unwrap();
        let leader_state = LeaderState::new(
            nodes[0].store.clone(),
            Arc::new(SystemClock::new()),
            DispatchSettings::default(),
            1,
        );
        // With skewed clocks, the followers reject the transfer and do not campaign.
        nodes[1..].iter().for_each(|node| node.groups.set_clock_skewed(true));
        until("node 1 holds the leader lease", || group.leads(LEASE_MIN / 2).is_some());
        let term = group.term();
        group.transfer(term - 1, 2).await.expect_err("a transfer for an old term should fail");
        let follower = nodes[1].groups.get(GROUP).unwrap();
        follower
            .transfer(follower.term(), 3)
            .await
            .expect_err("a transfer by a follower should fail");
        let result = transfer_leadership(&leader_state, &group, Some(2), &BTreeSet::new()).await;
        assert!(matches!(result, Err(LeaderTransferError::TransferFailed { .. })), "{result:?}");
        // The old leader now rejects writes. If it kept renewing its leader lease, the followers
        // could not elect a replacement.
        assert!(
            group.is_transferred(term),
            "the term should stay marked as transferred after the transfer fails"
        );
        nodes[1].groups.set_clock_skewed(false);
        // Once node 2 has started a later term, node 1 may win that term or the next one.
        let leads_later_term = |node: &Node| {
            node.groups.get(GROUP).unwrap().leads(Duration::ZERO).is_some_and(|new| new > term)
        };
        until("a node leads in a later term", || nodes.iter().any(leads_later_term));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_replica_is_elected_when_transfer_target_is_dead() {
    with_timeout(async {
        let mut nodes = failover_cluster().await;
        let old_leader = nodes[0].groups.get(GROUP).unwrap();
        assert_converged(&Vec::from_iter(&nodes), GROUP).await;
        nodes[2].stop_serving().await;
        write_many(&old_leader.raft, 50, 100).await;
        let mut target = nodes.remove(1);
        target.raft(GROUP).shutdown().await.unwrap();
        target.stop_serving().await;
        old_leader.transfer(old_leader.term(), target.id).await.unwrap();
        old_leader
            .raft
            .client_write(create_task_command(0, 100))
            .await
            .expect_err("writes should fail after a leader transfer starts");

        // With the transfer target removed, node 3 is `nodes[1]`. The old leader does not campaign
        // again and does not vote for a shorter log, so it must first replicate its remaining
        // entries to node 3.
        let last_index = |node: &Node| node.raft(GROUP).metrics().borrow_watched().last_log_index;
        assert!(last_index(&nodes[1]) < last_index(&nodes[0]), "node 3 should be lagging");
        nodes[1].serve().await;
        connect(&nodes);
        let raft = nodes[1].raft(GROUP);
        raft.wait(Some(TIMEOUT)).leader_with_quorum_acked(None, "node 3 is elected").await.unwrap();
        write_many(&raft, 5, 100).await;
        assert_converged(&Vec::from_iter(&nodes), GROUP).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_replica_gets_snapshot_during_writes() {
    with_timeout(async {
        let mut nodes = cluster(2, 1).await;
        let raft = nodes[0].raft(GROUP);
        write_many(&raft, 600, 4_000).await;
        let purged = purge(&nodes[0], GROUP).await;

        let stop = CancellationToken::new();
        let writer = tokio::spawn({
            let raft = raft.clone();
            let stop = stop.clone();
            async move {
                let mut written = 0;
                while !stop.is_cancelled() {
                    write_many(&raft, 8, 500).await;
                    written += 8;
                }
                written
            }
        });
        let dir = Arc::new(tempfile::tempdir().unwrap());
        let init = ReplicaInit::Join { replica: 3 };
        nodes.push(Node::start_in(dir, 3, 1, init, FailoverTimeout::new(LONG_FAILOVER)).await);
        connect(&nodes);
        raft.add_learner(3, Member { node_id: 3 }, true).await.unwrap();
        raft.change_membership(BTreeSet::from([1, 2, 3]), false).await.unwrap();
        // Wait for an index past the snapshot, to show that log replication has resumed.
        let target_index = nodes[0].applied(GROUP).unwrap().index + 50;
        let new_replica = nodes[2].raft(GROUP);
        let metrics = new_replica
            .wait(Some(TIMEOUT))
            .applied_index_at_least(Some(target_index), "catches up")
            .await
            .unwrap();
        let snapshot = metrics.snapshot;
        assert!(
            snapshot >= Some(purged),
            "expected a snapshot that covers the purged log up to {purged:?}: {snapshot:?}"
        );
        stop.cancel();
        assert!(writer.await.unwrap() > 0, "nothing was written during the snapshot transfer");
        let rows = assert_converged(&nodes.iter().collect::<Vec<_>>(), GROUP).await;
        assert!(rows > 1_200, "expected more than 1,200 rows, found {rows}");
        assert_eq!(
            nodes[2].staged_files(),
            Vec::<PathBuf>::new(),
            "staged files left after installing the snapshot"
        );
    })
    .await;
}

/// A handcrafted snapshot of a node's state, for sending invalid snapshot streams.
struct ForgedSnapshot {
    header: peer::SnapshotHeader,
    rows: Vec<Row>,
}

impl ForgedSnapshot {
    fn new(from: &Node, to: ReplicaId) -> Self {
        let metrics = from.raft(GROUP).metrics().borrow_watched().clone();
        let membership: &Membership = metrics.membership_config.membership();
        let header = peer::SnapshotHeader {
            to: Some(address(GROUP, to)),
            vote: Some(to_peer_vote(&metrics.vote)),
            last_log_id: metrics.last_applied.as_ref().map(to_peer_id),
            membership: codec::encode(Format::OLDEST, &to_membership_row(membership)).into(),
            membership_log_id: metrics.membership_config.log_id().as_ref().map(to_peer_id),
        };
        Self { header, rows: from.rows(GROUP) }
    }

    fn header(&self) -> Part {
        Part::Header(self.header.clone())
    }

    fn rows(&self, count: usize) -> Part {
        let (keys, values) =
            self.rows[..count].iter().map(|(k, v)| (k.clone().into(), v.clone().into())).unzip();
        Part::Rows(peer::SnapshotRows { keys, values })
    }

    fn end(rows: usize) -> Part {
        Part::End(peer::SnapshotEnd { rows: rows as u64 })
    }
}

fn address(group: GroupId, replica: ReplicaId) -> peer::Address {
    peer::Address { group: group.0.into(), replica }
}

fn to_peer_vote(vote: &Vote) -> peer::Vote {
    peer::Vote {
        term: vote.leader_id.term,
        replica: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

fn to_peer_id(id: &LogId) -> peer::LogId {
    peer::LogId { term: term_of(id), index: id.index }
}

async fn send_snapshot(node: &Node, parts: Vec<Part>) -> Result<peer::SnapshotResponse, Status> {
    let parts = parts.into_iter().map(|part| peer::SnapshotRequest { part: Some(part) });
    let response = node.client().await.snapshot(futures::stream::iter(parts)).await;
    response.map(Response::into_inner)
}

/// Otherwise a power loss could erase acknowledged entries, and the node would count as lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redundant_snapshot_is_acknowledged_only_after_log_sync() {
    with_timeout(async {
        let nodes = cluster(3, 1).await;
        assert_converged(&Vec::from_iter(&nodes), GROUP).await;
        // The other two nodes commit an entry that the follower applies but cannot sync.
        let follower = &nodes[2];
        let release = follower.block_syncs().await;
        write_many(&nodes[0].raft(GROUP), 1, 100).await;
        assert_converged(&Vec::from_iter(&nodes), GROUP).await;
        let header = ForgedSnapshot::new(&nodes[0], 3).header();
        let mut response = Box::pin(send_snapshot(follower, vec![header]));
        let early = tokio::time::timeout(Duration::from_millis(300), &mut response).await;
        assert!(early.is_err(), "the follower responded before its log was synced: {early:?}");
        drop(release);
        response.await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_snapshot_leaves_no_trace() {
    with_timeout(async {
        let mut nodes = cluster(1, 1).await;
        write_many(&nodes[0].raft(GROUP), 300, 2_000).await;
        purge(&nodes[0], GROUP).await;
        nodes.push(Node::start(2, 1, ReplicaInit::Join { replica: 2 }).await);
        let new_node = &nodes[1];
        let forged = ForgedSnapshot::new(&nodes[0], 2);
        let row_count = forged.rows.len();
        let assert_untouched = || {
            let rows = new_node.rows(GROUP).len();
            let files = new_node.staged_files();
            assert!(
                rows == 0 && files.is_empty(),
                "a rejected snapshot left {rows} rows and the files {files:?}"
            );
        };

        // Invalid streams: no end marker, a wrong row count, no row with the last applied entry,
        // and rows out of order.
        let truncated = send_snapshot(new_node, vec![forged.header(), forged.rows(row_count)])
            .await
            .unwrap_err();
        assert_eq!(truncated.code(), Code::Aborted, "{truncated}");
        assert_untouched();
        let wrong_count = send_snapshot(
            new_node,
            vec![forged.header(), forged.rows(row_count), ForgedSnapshot::end(row_count + 1)],
        )
        .await
        .unwrap_err();
        assert_eq!(wrong_count.code(), Code::DataLoss, "{wrong_count}");
        let missing_metadata = send_snapshot(
            new_node,
            vec![forged.header(), forged.rows(10), ForgedSnapshot::end(10)],
        )
        .await
        .unwrap_err();
        assert_eq!(missing_metadata.code(), Code::DataLoss, "{missing_metadata}");
        let disordered =
            vec![forged.header(), forged.rows(10), forged.rows(10), ForgedSnapshot::end(20)];
        let disordered = send_snapshot(new_node, disordered).await.unwrap_err();
        assert_eq!(disordered.code(), Code::DataLoss, "rows out of order: {disordered}");
        assert_untouched();

        // The sender dies while the receiver is writing the rows to staging files.
        let (parts, mut receiver) = mpsc::channel(4);
        let mut client = new_node.client().await;
        let call = tokio::spawn(async move {
            client
                .snapshot(futures::stream::poll_fn(move |context| receiver.poll_recv(context)))
                .await
        });
        for part in [forged.header(), forged.rows(row_count / 2)] {
            parts.send(peer::SnapshotRequest { part: Some(part) }).await.unwrap();
        }
        until("staging files appear", || !new_node.staged_files().is_empty());
        call.abort();
        until("the staging files are deleted", || new_node.staged_files().is_empty());
        assert_untouched();
        assert_eq!(
            new_node.applied(GROUP),
            None,
            "a node without a snapshot should have applied nothing"
        );

        connect(&nodes);
        nodes[0].raft(GROUP).add_learner(2, Member { node_id: 2 }, true).await.unwrap();
        let rows = assert_converged(&nodes.iter().collect::<Vec<_>>(), GROUP).await;
        assert!(rows > 600, "expected more than 600 rows, found {rows}");
        assert_eq!(
            nodes[1].staged_files(),
            Vec::<PathBuf>::new(),
            "staged files left after installing the snapshot"
        );
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_messages_are_rejected_without_side_effects() {
    with_timeout(async {
        let nodes = cluster(2, 1).await;
        write_many(&nodes[0].raft(GROUP), 5, 100).await;
        assert_converged(&nodes.iter().collect::<Vec<_>>(), GROUP).await;
        let leader_vote = nodes[0].vote(GROUP);
        let mut client = nodes[1].client().await;

        for (to, code, text) in [
            (None, Code::InvalidArgument, "to: is missing"),
            (Some(address(GroupId(9), 2)), Code::NotFound, "node 2 holds no replica of shard 8"),
            (
                Some(address(GROUP, 7)),
                Code::FailedPrecondition,
                "holds replica 2 of shard 0, not 7",
            ),
        ] {
            let assert_rejected = |status: Status| {
                assert_eq!(status.code(), code, "{status}");
                assert!(status.message().contains(text), "{status}");
            };
            let vote_request = peer::VoteRequest {
                to,
                vote: Some(to_peer_vote(&leader_vote)),
                ..Default::default()
            };
            assert_rejected(client.vote(vote_request).await.unwrap_err());
            let transfer = peer::TransferRequest {
                to,
                from: Some(to_peer_vote(&leader_vote)),
                ..Default::default()
            };
            assert_rejected(client.transfer(transfer).await.unwrap_err());
            let append = peer::AppendRequest {
                to,
                vote: Some(to_peer_vote(&leader_vote)),
                ..Default::default()
            };
            let mut responses =
                client.append(futures::stream::iter([append])).await.unwrap().into_inner();
            assert_rejected(responses.message().await.unwrap_err());
            let mut forged = ForgedSnapshot::new(&nodes[0], 2);
            forged.header.to = to;
            assert_rejected(send_snapshot(&nodes[1], vec![forged.header()]).await.unwrap_err());
        }

        // Invalid appends: non-consecutive entries, an undecodable entry, an uncommitted vote, a
        // vote that names the follower itself as leader, and no vote.
        let valid = peer::AppendRequest {
            to: Some(address(GROUP, 2)),
            vote: Some(to_peer_vote(&leader_vote)),
            ..Default::default()
        };
        let log =
            nodes[0].store.scan_log(&Key::log_entry(GROUP, 2), &Key::log_end(GROUP), 3).unwrap();
        let entries =
            |picked: [usize; 2]| picked.map(|index| Bytes::from(log[index].1.clone())).to_vec();
        let invalid = [
            peer::AppendRequest { entries: entries([0, 2]), ..valid.clone() },
            peer::AppendRequest {
                entries: vec![Bytes::from_static(b"\x06nonsense")],
                ..valid.clone()
            },
            peer::AppendRequest {
                vote: Some(to_peer_vote(&vote(leader_vote.leader_id.term, 1, false))),
                ..valid.clone()
            },
            peer::AppendRequest {
                vote: Some(to_peer_vote(&vote(leader_vote.leader_id.term + 1, 2, true))),
                ..valid.clone()
            },
            peer::AppendRequest { vote: None, ..valid.clone() },
        ];
        for invalid in invalid {
            // A valid request that precedes the invalid one on the stream still gets a response.
            let requests = futures::stream::iter([valid.clone(), invalid]);
            let mut responses = client.append(requests).await.unwrap().into_inner();
            let accepted = responses.message().await.unwrap().unwrap();
            let is_accepted =
                matches!(accepted.result, Some(peer::append_response::Result::Accepted(_)));
            assert!(is_accepted, "the preceding valid request should be accepted: {accepted:?}");
            let error = responses.message().await.unwrap_err();
            assert_eq!(error.code(), Code::InvalidArgument, "{error}");
        }

        // Send two snapshots: one from a deposed leader, and one that the follower already has.
        let mut stale = ForgedSnapshot::new(&nodes[0], 2);
        stale.header.vote = Some(to_peer_vote(&vote(leader_vote.leader_id.term - 1, 1, true)));
        stale.header.last_log_id = Some(to_peer_id(&log_id(leader_vote.leader_id.term - 1, 999)));
        stale.header.membership_log_id = None;
        let stale_response = send_snapshot(&nodes[1], vec![stale.header()]).await.unwrap();
        assert_eq!(
            stale_response.vote,
            Some(to_peer_vote(&leader_vote)),
            "a stale leader's snapshot should get the current vote in response"
        );
        let redundant = send_snapshot(&nodes[1], vec![ForgedSnapshot::new(&nodes[0], 2).header()])
            .await
            .unwrap();
        assert_eq!(
            redundant.vote,
            Some(to_peer_vote(&leader_vote)),
            "vote after a redundant snapshot"
        );

        write_many(&nodes[0].raft(GROUP), 5, 100).await;
        assert_converged(&nodes.iter().collect::<Vec<_>>(), GROUP).await;
        assert_eq!(
            nodes[1].vote(GROUP),
            leader_vote,
            "the invalid messages must not change the vote"
        );

        // A later leader's snapshot that contradicts committed entries stops the replica.
        let mut conflicting = ForgedSnapshot::new(&nodes[0], 2);
        conflicting.header.vote =
            Some(to_peer_vote(&vote(leader_vote.leader_id.term + 1, 1, true)));
        conflicting.header.last_log_id =
            Some(to_peer_id(&log_id(leader_vote.leader_id.term + 1, 2)));
        conflicting.header.membership_log_id = None;
        let error = send_snapshot(&nodes[1], vec![conflicting.header()]).await.unwrap_err();
        assert_eq!(error.code(), Code::FailedPrecondition, "{error}");
        assert!(nodes[1].groups.get(GROUP).unwrap().fork().is_some());
    })
    .await;
}

/// An append request, and the stream on which to respond to it.
type ReceivedAppend = (peer::AppendRequest, mpsc::UnboundedSender<peer::AppendResponse>);

/// A fake peer that reads every append request but sends only a limited number of responses.
#[derive(Clone, Default)]
struct SilentPeer {
    /// Append responses left to send, across all streams.
    responses_left: Arc<AtomicUsize>,
    /// If set, the append requests are passed here, and the test responds to them.
    forward_to: Option<mpsc::UnboundedSender<ReceivedAppend>>,
    streams: Arc<AtomicUsize>,
    /// Number of heartbeat batches received. Only the first batch gets a response. That response
    /// rejects group 3, and gives every other group a log index equal to its group ID.
    heartbeat_batches: Arc<AtomicUsize>,
}

#[tonic::async_trait]
impl Peer for SilentPeer {
    type AppendStream = futures::stream::BoxStream<'static, Result<peer::AppendResponse, Status>>;

    async fn append(
        &self,
        requests: tonic::Request<Streaming<peer::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        self.streams.fetch_add(1, Relaxed);
        let mut requests = requests.into_inner();
        if let Some(forward_to) = self.forward_to.clone() {
            let (responder, mut responses) = mpsc::unbounded_channel();
            tokio::spawn(async move {
                while let Ok(Some(request)) = requests.message().await {
                    let _ = forward_to.send((request, responder.clone()));
                }
            });
            let responses = futures::stream::poll_fn(move |context| responses.poll_recv(context));
            return Ok(Response::new(responses.map(Ok).boxed()));
        }
        let responses_left = self.responses_left.clone();
        let responses = requests.filter_map(move |_| {
            let left = responses_left.try_update(Relaxed, Relaxed, |left| left.checked_sub(1));
            std::future::ready(left.ok().map(|_| Ok(accepted(None))))
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn request_leases(
        &self,
        _: tonic::Request<peer::LeaseBatchRequest>,
    ) -> Result<Response<peer::LeaseBatchResponse>, Status> {
        std::future::pending().await
    }

    async fn probe(&self, _: tonic::Request<peer::Probe>) -> Result<Response<peer::Probe>, Status> {
        std::future::pending().await
    }

    async fn heartbeat(
        &self,
        request: tonic::Request<peer::HeartbeatRequest>,
    ) -> Result<Response<peer::HeartbeatResponse>, Status> {
        if self.heartbeat_batches.fetch_add(1, Relaxed) > 0 {
            return std::future::pending().await;
        }
        let response = |request: peer::AppendRequest| {
            let index = u64::from(request.to.unwrap().group);
            let accepted = peer::Accepted { last_log_id: Some(peer::LogId { term: 1, index }) };
            let response = peer::AppendResponse {
                result: Some(peer::append_response::Result::Accepted(accepted)),
            };
            let rejection = || peer::heartbeat_result::Result::Rejected("not this one".into());
            let response = if index == 3 {
                rejection()
            } else {
                peer::heartbeat_result::Result::Response(response)
            };
            peer::HeartbeatResult { result: Some(response) }
        };
        let responses = request.into_inner().requests.into_iter().map(response).collect();
        Ok(Response::new(peer::HeartbeatResponse { results: responses }))
    }

    async fn vote(
        &self,
        _: tonic::Request<peer::VoteRequest>,
    ) -> Result<Response<peer::VoteResponse>, Status> {
        std::future::pending().await
    }

    async fn transfer(
        &self,
        _: tonic::Request<peer::TransferRequest>,
    ) -> Result<Response<peer::TransferResponse>, Status> {
        std::future::pending().await
    }

    async fn snapshot(
        &self,
        _: tonic::Request<Streaming<peer::SnapshotRequest>>,
    ) -> Result<Response<peer::SnapshotResponse>, Status> {
        std::future::pending().await
    }
}

impl SilentPeer {
    /// Serves as node 2 of the returned network until the returned task is aborted.
    async fn serve(
        &self,
    ) -> (PeerNetwork, tokio::task::JoinHandle<Result<(), tonic::transport::Error>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let network = PeerNetwork::new(CLUSTER, 1, Arc::new(credentials(1)));
        network.set(2, &listener.local_addr().unwrap().to_string());
        let server = tonic::transport::Server::builder().add_service(PeerServer::new(self.clone()));
        let mut connections = incoming(listener, credentials(2));
        let connections = futures::stream::poll_fn(move |context| connections.poll_recv(context))
            .map(Ok::<PeerConnection, io::Error>);
        (network, tokio::spawn(server.serve_with_incoming(connections)))
    }
}

fn accepted(last_log_id: Option<peer::LogId>) -> peer::AppendResponse {
    let result = peer::append_response::Result::Accepted(peer::Accepted { last_log_id });
    peer::AppendResponse { result: Some(result) }
}

fn heartbeat() -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest {
        vote: vote(1, 1, true),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    }
}

fn one_heartbeat() -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin + Send + 'static
{
    futures::stream::iter([heartbeat()])
}

/// A dialer whose first connection attempt hangs until the test makes it fail. Later attempts
/// succeed.
struct FlakyDialer {
    dial_count: AtomicUsize,
    fail_signal: Arc<Notify>,
    to: String,
}

impl Dial for FlakyDialer {
    fn dial(
        &self,
        _: u64,
        _: &str,
        _: Option<std::net::IpAddr>,
    ) -> BoxFuture<'static, io::Result<PeerConnection>> {
        let dial_count = self.dial_count.fetch_add(1, Relaxed);
        let fail_signal = self.fail_signal.clone();
        let to = self.to.clone();
        async move {
            if dial_count == 0 {
                fail_signal.notified().await;
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            credentials(2).dial(1, &to, None).await
        }
        .boxed()
    }
}

/// A caller that times out while connecting leaves the connection attempt pending. If that attempt
/// then fails, the next caller must not get the stale error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_connection_attempt_does_not_fail_next_request() {
    with_timeout(async {
        let nodes = cluster_with(1, 1, |_| FailoverTimeout::default()).await;
        let fail_signal = Arc::new(Notify::new());
        let dialer = FlakyDialer {
            dial_count: AtomicUsize::new(0),
            fail_signal: fail_signal.clone(),
            to: nodes[0].address(),
        };
        let network = PeerNetwork::new(CLUSTER, 2, Arc::new(dialer));
        network.set(1, "elsewhere:1");
        let mut client = network.for_group(GROUP).new_client(1, &Member { node_id: 1 }).await;
        let request = || VoteRequest::new(vote(0, 2, false), None);
        client.vote(request(), RPCOption::new(Duration::from_millis(200))).await.unwrap_err();
        fail_signal.notify_one();
        client.vote(request(), RPCOption::new(TIMEOUT)).await.unwrap();
    })
    .await;
}

/// Concurrent heartbeats share one message, and each gets its own response. A heartbeat without a
/// response times out by the time the next one is due.
///
/// The runtime is single-threaded so that all 20 heartbeats are queued before the batch is sent.
#[tokio::test]
#[ignore = "ci: short election timeout"]
async fn concurrent_heartbeats_share_one_message() {
    with_timeout(async {
        let silent_peer = SilentPeer::default();
        let (network, server) = silent_peer.serve().await;
        let send_heartbeat = async |group: u16, timeout| {
            let mut client = network
                .for_group(GroupId(group))
                .new_heartbeat_client(2, &Member { node_id: 2 })
                .await;
            let option = RPCOption::new(timeout);
            let responses = client.stream_append(one_heartbeat(), option).await.unwrap();
            let [response] = <[_; 1]>::try_from(responses.collect::<Vec<_>>().await).unwrap();
            response
        };
        let responses = join_all((1..=20).map(|group| send_heartbeat(group, LONG_FAILOVER))).await;
        // The peer rejects group 3, and responds to each other group with its number as the index.
        for (position, response) in responses.into_iter().enumerate() {
            let number = position as u64 + 1;
            match response {
                Ok(Ok(last)) => {
                    assert_eq!(last, Some(log_id(1, number)), "log ID in response {number}")
                }
                other => assert!(number == 3 && other.is_err(), "response {number}: {other:?}"),
            }
        }
        assert_eq!(
            silent_peer.heartbeat_batches.load(Relaxed),
            1,
            "all heartbeats should share one batch"
        );
        let start = Instant::now();
        let timed_out = send_heartbeat(1, Duration::from_millis(200)).await;
        assert!(timed_out.is_err(), "a heartbeat without a response should fail: {timed_out:?}");
        let elapsed = start.elapsed();
        assert_timing!(
            elapsed < Duration::from_secs(1),
            "the heartbeat took {elapsed:?} to time out"
        );
        server.abort();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: slow"]
async fn silent_replica_times_out_but_idle_stream_stays_open() {
    with_timeout(async {
        let silent_peer = SilentPeer::default();
        silent_peer.responses_left.store(3, Relaxed);
        let (network, server) = silent_peer.serve().await;
        let mut client = network.for_group(GROUP).new_client(2, &Member { node_id: 2 }).await;
        let option = || RPCOption::new(Duration::from_millis(200));
        let streams = || silent_peer.streams.load(Relaxed);

        // Two consecutive heartbeats use the same stream.
        for _ in 0..2 {
            let responses = client.stream_append(one_heartbeat(), option()).await.unwrap();
            let responses: Vec<_> = responses.collect().await;
            assert!(matches!(&responses[..], [Ok(Ok(None))]), "{responses:?}");
        }
        assert_eq!(streams(), 1, "consecutive appends should share one stream");

        // The peer sends one more response and then goes silent.
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let input = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
        let mut responses = client.stream_append(input, option()).await.unwrap();
        sender.send(heartbeat()).unwrap();
        let response = responses.next().await.unwrap();
        assert!(response.is_ok(), "expected the peer's last response: {response:?}");
        // With no request in flight, the stream must outlast the response timeout of 3 s.
        let idle = tokio::time::timeout(Duration::from_millis(3_300), responses.next()).await;
        assert!(idle.is_err(), "an idle stream ended: {idle:?}");
        sender.send(heartbeat()).unwrap();
        let start = Instant::now();
        let error = responses.next().await.unwrap().unwrap_err();
        assert!(matches!(error, openraft::errors::RPCError::Unreachable(_)), "{error}");
        let elapsed = start.elapsed();
        assert!(
            elapsed > Duration::from_millis(2_900),
            "the request timed out after {elapsed:?} instead of 3 s"
        );
        assert!(responses.next().await.is_none(), "a failed stream should end");
        drop(responses);

        // Abandoning a heartbeat in flight discards its stream. Otherwise the next request could
        // receive the response to the abandoned heartbeat.
        let mut responses = client.stream_append(one_heartbeat(), option()).await.unwrap();
        let early = tokio::time::timeout(Duration::from_millis(50), responses.next()).await;
        assert!(early.is_err(), "unexpected response from a silent peer: {early:?}");
        drop(responses);
        silent_peer.responses_left.store(1, Relaxed);
        let before = streams();
        let responses: Vec<_> =
            client.stream_append(one_heartbeat(), option()).await.unwrap().collect().await;
        assert!(matches!(&responses[..], [Ok(Ok(None))]), "{responses:?}");
        assert_eq!(streams(), before + 1, "a stream with a request in flight must not be reused");

        // A vote request honors the timeout that openraft passes.
        let start = Instant::now();
        let vote = client.vote(VoteRequest::new(vote(1, 1, false), None), option()).await;
        assert!(vote.is_err(), "a vote request to a silent peer should fail: {vote:?}");
        let elapsed = start.elapsed();
        assert_timing!(
            elapsed < Duration::from_secs(1),
            "the vote request took {elapsed:?} to time out"
        );

        // Removing a node also closes its open streams.
        let (_sender, mut receiver) = mpsc::unbounded_channel();
        let input = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
        let mut responses = client.stream_append(input, option()).await.unwrap();
        let removed = async {
            tokio::task::yield_now().await;
            network.remove(2);
        };
        let (response, ()) = tokio::join!(responses.next(), removed);
        let is_unreachable =
            matches!(response, Some(Err(openraft::errors::RPCError::Unreachable(_))));
        assert!(
            is_unreachable,
            "a removed node should be unreachable, even on an open stream: {response:?}"
        );
        server.abort();
    })
    .await;
}

/// Two requests end at the same entry, and the peer responds only to the first. If that response
/// also counted for the second, the leader lease would start at the send time of a request that the
/// follower may never have received.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_starts_when_the_acknowledged_request_was_sent() {
    with_timeout(async {
        let (forward_to, mut requests) = mpsc::unbounded_channel();
        let silent_peer = SilentPeer {
            forward_to: Some(forward_to),
            // No heartbeat gets a response.
            heartbeat_batches: Arc::new(AtomicUsize::new(1)),
            ..SilentPeer::default()
        };
        let (network, server) = silent_peer.serve().await;
        let nodes = cluster_with(1, 1, |_| FailoverTimeout::default()).await;
        nodes[0].network.set(2, &network.address(2).unwrap());
        let raft = nodes[0].raft(GROUP);
        let added = raft.add_learner(2, Member { node_id: 2 }, false).await.unwrap();
        let index = added.log_id.index + 1;

        // The entry is sent at once, but cannot be committed yet.
        let release = nodes[0].block_syncs().await;
        raft.write(create_task_command(0, 100)).await.unwrap();
        let (last, responder) = loop {
            let (request, responder) = requests.recv().await.unwrap();
            let last_entry = request.entries.last().map(|entry| decode_entry(entry).unwrap());
            let last = last_entry.map(|entry| to_peer_id(&entry.log_id)).or(request.prev_log_id);
            if last.is_some_and(|last| last.index == index) {
                break (last, responder);
            }
            responder.send(accepted(last)).unwrap();
        };
        let between_requests = Instant::now();
        drop(release);
        // The commit index follows in a request without entries.
        while requests.recv().await.unwrap().0.leader_commit.is_none_or(|id| id.index < index) {}
        responder.send(accepted(last)).unwrap();

        let is_acknowledged = |metrics: &RaftMetrics<TypeConfig>| {
            let matching = metrics.replication.as_ref().and_then(|matching| *matching.get(&2)?);
            matching.is_some_and(|id| id.index == index)
        };
        let wait = raft.wait(Some(TIMEOUT));
        let metrics = wait.metrics(is_acknowledged, "the entry is acknowledged").await.unwrap();
        let acked_at = metrics.heartbeat.unwrap()[&2].unwrap();
        let age_min = between_requests.elapsed();
        assert!(acked_at.elapsed() >= age_min, "the response was credited to the later request");
        server.abort();
    })
    .await;
}

/// When openraft stops replicating, it ends the requests and waits for the responses to end. Until
/// then it holds on to the group's log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_end_after_the_requests_although_the_peer_is_silent() {
    with_timeout(async {
        let silent_peer = SilentPeer::default();
        silent_peer.responses_left.store(1, Relaxed);
        let (network, server) = silent_peer.serve().await;
        let mut client = network.for_group(GROUP).new_client(2, &Member { node_id: 2 }).await;
        let requests = futures::stream::iter([heartbeat(), heartbeat()]);
        let responses = client.stream_append(requests, RPCOption::new(TIMEOUT)).await.unwrap();
        let responses: Vec<_> = responses.collect().await;
        assert!(matches!(&responses[..], [Ok(Ok(None)), Err(_)]), "{responses:?}");
        server.abort();
    })
    .await;
}

#[tokio::test]
async fn own_unknown_and_invalid_addresses_are_unreachable() {
    with_timeout(async {
        let network = PeerNetwork::new(CLUSTER, 1, Arc::new(credentials(1)));
        network.set(1, "127.0.0.1:1");
        network.set(3, "not an address");
        network.set(4, "127.0.0.1:1");
        for (node_id, expected) in
            [(1, "is this node"), (2, "no address is known"), (3, "invalid peer address"), (4, "")]
        {
            let mut client = network.for_group(GROUP).new_client(9, &Member { node_id }).await;
            let option = || RPCOption::new(TIMEOUT);
            let error = client
                .vote(VoteRequest::new(vote(1, 1, false), None), option())
                .await
                .unwrap_err()
                .to_string();
            assert!(error.contains("Unreachable") && error.contains(expected), "{error}");
            let responses: Vec<_> =
                client.stream_append(one_heartbeat(), option()).await.unwrap().collect().await;
            assert!(
                matches!(&responses[..], [Err(openraft::errors::RPCError::Unreachable(_))]),
                "{responses:?}"
            );
        }
    })
    .await;
}

/// After a failure, openraft opens a new stream even if it has nothing to send. If that stream
/// failed at once, an idle group would keep retrying an unreachable replica.
#[tokio::test]
async fn stream_error_waits_for_next_request() {
    let closed_address = ReservedAddress::reserve().unwrap();
    let network = PeerNetwork::new(CLUSTER, 1, Arc::new(credentials(1)));
    network.set(2, &closed_address.to_string());
    let mut client = network.for_group(GROUP).new_client(2, &Member { node_id: 2 }).await;
    let option = || RPCOption::new(Duration::from_millis(200));
    let responses: Vec<_> =
        client.stream_append(one_heartbeat(), option()).await.unwrap().collect().await;
    assert!(
        matches!(&responses[..], [Err(_)]),
        "connecting to a closed port should fail: {responses:?}"
    );
    // First with an address that is known to be unreachable, then with no address at all.
    for is_known in [true, false] {
        if !is_known {
            network.remove(2);
        }
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let input = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
        let mut responses = client.stream_append(input, option()).await.unwrap();
        let early = tokio::time::timeout(Duration::from_millis(50), responses.next()).await;
        assert!(early.is_err(), "got an error before any request was sent: {early:?}");
        sender.send(heartbeat()).unwrap();
        let response = responses.next().await.unwrap();
        assert!(response.is_err(), "unexpected response from an unreachable node: {response:?}");
    }
}
