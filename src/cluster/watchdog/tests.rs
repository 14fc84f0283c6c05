//! Tests of the stall rules, and of three nodes on in-memory disks and virtual time.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use boomerang_base::clock::Clock;
use boomerang_callback::{CallbackSettings, CallbackTransport, Callbacks};
use boomerang_core::{Callback, Delivery, Due, Failure, GroupId, Owner, Policy, Protocol, Retry};
use boomerang_dispatch::DispatchSettings;
use boomerang_dispatch::leader_transfer::{LeaderTransferError, transfer_leadership};
use boomerang_dispatch::propose::{DiskState, Proposal, ProposeError};
use boomerang_raft::dial::{Dial, PeerConnection};
use boomerang_raft::log_retention::LogRetention;
use boomerang_raft::test_util::serve_connections;
use boomerang_raft::{PeerNetwork, PeerService};
use boomerang_store::Store;
use boomerang_store::memory::MemoryDisk;
use boomerang_store::syncer::ManualSyncer;
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, stream};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::*;
use crate::assembly::{Components, NodeCore, NodeDeps};
use crate::lost::{self, OnLoss};
use crate::verify::DigestRegistry;
use crate::{NodeInfo, NodesService, fixed, follow_table, health, nodes};

const NODES: [u64; 3] = [1, 2, 3];
const SHARD: GroupId = GroupId(1);
/// The preferred leader of [`SHARD`]. Node 1 is that of the system shard.
const LEADER: u64 = 2;
const LATENESS_MAX: Duration = Duration::from_secs(5);
const SECOND: Duration = Duration::from_secs(1);

#[test]
fn overload_is_not_a_stall() {
    let idle = Sample::default();
    let long = STALL_TIMEOUT;
    for (sample, expected) in [
        (idle, None),
        (Sample { sync: SECOND, write: SECOND, dispatcher: SECOND, ..idle }, None),
        (Sample { sync: long, ..idle }, Some(StallCause::DiskSync)),
        (Sample { write: long, ..idle }, Some(StallCause::DiskWrite)),
        (Sample { write: long * 100, are_writes_held: true, ..idle }, None),
        (Sample { sync: long, are_writes_held: true, ..idle }, Some(StallCause::DiskSync)),
        (Sample { read: long, dispatcher: long, ..idle }, Some(StallCause::DiskRead)),
        (Sample { timer_thread: long, ..idle }, Some(StallCause::TimerThread)),
        (Sample { dispatcher: long, ..idle }, Some(StallCause::Dispatcher)),
        (Sample { batch_read: long * 100, ..idle }, None),
        (Sample { dispatcher: long, batch_read: long, ..idle }, None),
        (
            Sample { dispatcher: SLOW_READ_TIMEOUT, batch_read: SLOW_READ_TIMEOUT, ..idle },
            Some(StallCause::Dispatcher),
        ),
    ] {
        assert_eq!(sample.cause(STALL_TIMEOUT), expected, "{sample:?}");
    }
}

#[test]
fn recovery_takes_longer_when_stalls_recur() {
    let mut tracker = StallTracker::default();
    let seconds_to_recover = |healthy_before: Duration| {
        assert_eq!(tracker.update(None, healthy_before), None);
        for _ in 0..3 {
            tracker.update(Some(StallCause::DiskSync), SECOND);
        }
        (1..).find(|_| tracker.update(None, SECOND).is_none()).unwrap()
    };
    let gaps = [SECOND, SECOND, SECOND, SECOND, SECOND, RECURRENCE_WINDOW];
    let periods: [u32; 6] = gaps.map(seconds_to_recover);
    assert_eq!(periods, [5, 10, 20, 40, 40, 5]);
}

struct VirtualClock(Instant);

impl Clock for VirtualClock {
    fn now_us(&self) -> u64 {
        1_800_000_000_000_000 + u64::try_from(self.0.elapsed().as_micros()).unwrap()
    }
}

/// Connects to the nodes by ID.
struct MemoryDialer(BTreeMap<u64, mpsc::UnboundedSender<PeerConnection>>);

impl Dial for MemoryDialer {
    fn dial(
        &self,
        node_id: u64,
        _: &str,
        _: Option<std::net::IpAddr>,
    ) -> BoxFuture<'static, io::Result<PeerConnection>> {
        let (client, server) = tokio::io::duplex(64 * 1024);
        let sent = self.0[&node_id].send(Box::new(server));
        let sent = sent.map_err(|_| io::Error::other("the node is gone"));
        async move { sent.map(|()| -> PeerConnection { Box::new(client) }) }.boxed()
    }
}

/// Counts deliveries. Each one takes as many milliseconds as `latency_ms` says.
#[derive(Default)]
struct Receiver {
    deliveries: AtomicU64,
    latency_ms: AtomicU64,
}

impl CallbackTransport for Receiver {
    fn send(&self, _: Delivery, _: Duration) -> BoxFuture<'static, Result<(), Failure>> {
        self.deliveries.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(self.latency_ms.load(Ordering::Relaxed))).map(Ok).boxed()
    }
}

/// Completes each sync after the current latency. `None` means that the disk is hung.
async fn sync(syncer: ManualSyncer, mut latencies: watch::Receiver<Option<Duration>>) {
    loop {
        syncer.arrived().await;
        let latency = latencies.wait_for(Option::is_some).await.ok().and_then(|latency| *latency);
        let Some(latency) = latency else { return };
        sleep(latency).await;
        syncer.round();
    }
}

struct TestNode {
    parts: Components,
    store: Store,
    metrics: Arc<Metrics>,
    sync_latency: watch::Sender<Option<Duration>>,
    _disk: watch::Sender<DiskState>,
    tasks: JoinSet<()>,
}

impl TestNode {
    async fn start(
        node_id: u64,
        (dialer, mut connections): (Arc<MemoryDialer>, mpsc::UnboundedReceiver<PeerConnection>),
        clock: Arc<dyn Clock>,
        receiver: Arc<Receiver>,
        dispatch_runtime: Handle,
    ) -> Self {
        let store = MemoryDisk::default().open();
        let metrics = Arc::new(Metrics::new());
        let (writer, syncer) = Writer::manual(store.clone());
        let (sync_latency, latencies) = watch::channel(Some(Duration::ZERO));
        let mut tasks = JoinSet::new();
        tasks.spawn(sync(syncer, latencies));
        let core = Box::pin(NodeCore::open(NodeDeps {
            budgets: Arc::default(),
            cluster: "test".into(),
            node_id,
            shards: 1,
            store: store.clone(),
            writer,
            staging: PathBuf::from("unused-dir"),
            clock: clock.clone(),
            network: PeerNetwork::new("test", node_id, dialer),
            log_retention: LogRetention::default(),
            dispatch: DispatchSettings::default(),
            audit: mpsc::unbounded_channel().0,
            metrics: metrics.clone(),
            observers: Vec::new(),
        }));
        let core = core.await.unwrap();
        let cluster = core.cluster.clone();
        for node in NODES {
            cluster.set_node(NodeInfo::with_peer_address(node, &format!("node-{node}:1")));
        }
        let digests = DigestRegistry::new(store.clone());
        let routes =
            NodesService::new(cluster.clone(), clock.clone(), digests, core.outcomes.clone())
                .routes();
        let connections = stream::poll_fn(move |context| connections.poll_recv(context));
        let service = PeerService::new(core.groups.clone());
        tasks.spawn(async move {
            let _ = serve_connections(connections, service, routes).await;
        });
        Box::pin(lost::start(&cluster, &clock, OnLoss::Stop, &mut tasks)).await.unwrap();
        tasks.spawn(nodes::poll_peers(cluster.clone(), clock.clone()));
        cluster.set_table(fixed::table(1, &NODES, 3));
        Box::pin(follow_table(&cluster, &clock, &mut tasks)).await;
        let (disk, disk_states) = watch::channel(DiskState::Normal);
        let callbacks = Callbacks::with_transport(CallbackSettings::default(), receiver);
        let parts = core.build(disk_states, callbacks, dispatch_runtime);
        cluster.set_started();
        Self { parts, store, metrics, sync_latency, _disk: disk, tasks }
    }

    fn cluster(&self) -> &Cluster {
        &self.parts.cluster
    }

    fn stall(&self) -> Option<Stall> {
        self.cluster().progress().stall
    }

    fn leads(&self, group: GroupId) -> bool {
        self.parts.groups.get(group).unwrap().leads(Duration::ZERO).is_some()
    }

    /// Registers a task in [`SHARD`].
    async fn register(&self, delay_ms: u64) -> Result<(), ProposeError> {
        let callback = Callback::new(Protocol::Tcp, "192.0.2.1:9000").unwrap();
        let proposal = Proposal::Create {
            owner: Owner::default(),
            client: "test".parse().unwrap(),
            policy: Arc::new(Policy { callback, retry: Retry::default(), dead_letter: None }),
            due: Due::In(delay_ms),
            recurrence: None,
            tags: None,
            idempotency: None,
            sequence: None,
            payload: bytes::Bytes::new(),
            headers: None,
            schedule: None,
            timetable: None,
            expires_after_ms: 0,
            over_quota: false,
            on_conflict: Default::default(),
        };
        Box::pin(self.parts.proposer.submit_and_wait(SHARD, proposal)).await.map(drop)
    }
}

struct TestCluster {
    nodes: BTreeMap<u64, TestNode>,
    receiver: Arc<Receiver>,
}

impl TestCluster {
    async fn start() -> Self {
        Self::start_with(Handle::current()).await
    }

    /// Returns once each group has its preferred leader. Node [`LEADER`] dispatches on
    /// `leader_runtime`.
    async fn start_with(leader_runtime: Handle) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(VirtualClock(Instant::now()));
        let receiver = Arc::new(Receiver::default());
        let (senders, listeners): (Vec<_>, Vec<_>) =
            NODES.iter().map(|_| mpsc::unbounded_channel::<PeerConnection>()).unzip();
        let dialer = Arc::new(MemoryDialer(NODES.into_iter().zip(senders).collect()));
        let starts = NODES.into_iter().zip(listeners).map(|(node_id, listener)| {
            let runtime =
                if node_id == LEADER { leader_runtime.clone() } else { Handle::current() };
            let network = (dialer.clone(), listener);
            TestNode::start(node_id, network, clock.clone(), receiver.clone(), runtime)
        });
        let nodes = NODES.into_iter().zip(join_all(starts).await).collect();
        let cluster = Self { nodes, receiver };
        until("the preferred leaders lead", SECOND * 90, || {
            cluster.node(1).leads(GroupId::SYSTEM) && cluster.node(LEADER).leads(SHARD)
        })
        .await;
        // Let every node learn that the others have started.
        sleep(SECOND * 2).await;
        cluster
    }

    fn node(&self, node_id: u64) -> &TestNode {
        &self.nodes[&node_id]
    }

    fn deliveries(&self) -> u64 {
        self.receiver.deliveries.load(Ordering::Relaxed)
    }

    /// The term of every replica.
    fn terms(&self) -> Vec<u64> {
        let groups = self.nodes.values().flat_map(|node| node.parts.groups.all());
        groups.map(|group| group.term()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn node_is_unready_and_does_not_lead_while_it_awaits_a_peer() {
    let cluster = TestCluster::start().await;
    let node = cluster.node(LEADER);
    let callers = node.cluster().network().callers();
    callers.await_call(3);
    assert_eq!(health::not_ready(node.cluster()), None, "node 3 has already called");
    callers.await_call(9);
    assert!(health::not_ready(node.cluster()).unwrap().starts_with("node 9 has not reached"));
    assert!(!node.leads(SHARD) && !node.cluster().accepts_leadership());
}

async fn until(condition: &str, limit: Duration, is_met: impl Fn() -> bool) {
    let poll = async {
        while !is_met() {
            sleep(SAMPLE_INTERVAL).await;
        }
    };
    assert!(timeout(limit, poll).await.is_ok(), "timed out waiting until {condition}");
}

/// A runtime that never runs its Tokio tasks.
struct FrozenRuntime(Option<Runtime>);

impl Drop for FrozenRuntime {
    fn drop(&mut self) {
        // A plain drop would block, which is not allowed in an async test.
        self.0.take().unwrap().shutdown_background();
    }
}

#[tokio::test(start_paused = true)]
async fn stuck_dispatcher_gives_up_its_shard() {
    let frozen = FrozenRuntime(Some(Builder::new_current_thread().build().unwrap()));
    let cluster = TestCluster::start_with(frozen.0.as_ref().unwrap().handle().clone()).await;
    let leader = cluster.node(LEADER);
    sleep(STALL_TIMEOUT * 2).await;
    assert_eq!(leader.stall(), None, "a dispatcher without due tasks is not stuck");
    leader.register(0).await.unwrap();
    until("the node needs a restart", LATENESS_MAX, || {
        leader.stall().is_some_and(Stall::needs_restart)
    })
    .await;
    until("another node delivers", LATENESS_MAX - STALL_TIMEOUT, || cluster.deliveries() == 1)
        .await;
}

#[tokio::test(start_paused = true)]
async fn hung_disk_moves_leadership_until_the_node_has_recovered() {
    let cluster = TestCluster::start().await;
    let leader = cluster.node(LEADER);
    let other = cluster.node(1);
    leader.sync_latency.send_replace(None);
    leader.register(0).await.unwrap();
    until("another node leads", LATENESS_MAX, || {
        other.leads(SHARD) || cluster.node(3).leads(SHARD)
    })
    .await;
    assert_eq!(leader.register(0).await, Err(ProposeError::NotLeader { group: SHARD }));
    sleep(SECOND * 2).await;
    assert_eq!(leader.cluster().leader(SHARD), other.cluster().leader(SHARD));
    let reason = health::not_ready(leader.cluster()).unwrap();
    assert!(reason.contains("disk sync") && !leader.stall().unwrap().needs_restart(), "{reason}");
    assert_eq!((leader.metrics.stalled.get(), other.metrics.stalled.get()), (1, 0));
    assert!(leader.metrics.disk_sync_age_seconds.get() > STALL_TIMEOUT.as_secs_f64());
    assert_eq!(Vec::from_iter(other.cluster().unhealthy_nodes()), [LEADER]);
    assert!(other.cluster().is_stalled_follower(LEADER));
    assert_eq!(health::not_ready(other.cluster()), None);

    leader.sync_latency.send_replace(Some(Duration::ZERO));
    sleep(RECOVERY_MIN - SECOND).await;
    assert!(leader.stall().is_some_and(|stall| stall.is_recovering) && !leader.leads(SHARD));
    until("leadership returns", SECOND * 15, || leader.leads(SHARD)).await;
    assert_eq!(health::not_ready(leader.cluster()), None);
}

#[tokio::test(start_paused = true)]
async fn hung_read_moves_leadership_unless_the_fault_is_injected() {
    let cluster = TestCluster::start().await;
    let leader = cluster.node(LEADER);
    let _read = leader.store.activity().reads.begin();
    boomerang_faults::on_this_thread(&[Fault::IgnoreStall]);
    sleep(LATENESS_MAX).await;
    assert_eq!(leader.stall().map(|stall| stall.cause), Some(StallCause::DiskRead));
    assert!(leader.leads(SHARD));
    boomerang_faults::on_this_thread(&[]);
    until("the node steps down", SECOND, || !leader.leads(SHARD)).await;
}

#[tokio::test(start_paused = true)]
async fn slow_disks_and_receivers_move_nothing() {
    let cluster = TestCluster::start().await;
    let leader = cluster.node(LEADER);
    let terms = cluster.terms();
    cluster.receiver.latency_ms.store(8_000, Ordering::Relaxed);
    for node in cluster.nodes.values() {
        node.sync_latency.send_replace(Some(SECOND / 2));
    }
    // A snapshot installation holds back a write.
    let store = leader.store.activity();
    let _held = (store.ingests.begin(), store.writes.begin());
    for _ in 0..12 {
        // openraft rejects a write until a quorum acknowledges a recent heartbeat, which can take a
        // moment after a sync that was longer than the lease.
        while let Err(error) = leader.register(0).await {
            assert_eq!(error, ProposeError::NotLeader { group: SHARD });
            assert!(leader.leads(SHARD), "the leader should keep its lease");
            sleep(SAMPLE_INTERVAL).await;
        }
        assert!(cluster.nodes.values().all(|node| node.stall().is_none()));
    }
    assert!(cluster.deliveries() > 0);
    assert_eq!(cluster.terms(), terms);
}

#[tokio::test(start_paused = true)]
async fn stall_of_shared_storage_keeps_the_leaders() {
    let cluster = TestCluster::start().await;
    let leader = cluster.node(LEADER);
    let terms = cluster.terms();
    for node in cluster.nodes.values() {
        node.sync_latency.send_replace(None);
    }
    assert_eq!(leader.register(0).await, Err(ProposeError::Unknown));
    assert!(cluster.nodes.values().all(|node| node.cluster().progress().is_stuck()));
    // The other nodes finish recovering before the leader does.
    for node_id in [1, 3, LEADER] {
        cluster.node(node_id).sync_latency.send_replace(Some(Duration::ZERO));
        sleep(SECOND / 10).await;
    }
    sleep(SECOND).await;
    for node in cluster.nodes.values() {
        assert!(node.stall().is_some_and(|stall| stall.is_recovering));
        assert_eq!(health::not_ready(node.cluster()), None, "a recovering node should be ready");
    }
    until("all nodes have recovered", SECOND * 10, || {
        cluster.nodes.values().all(|node| node.stall().is_none())
    })
    .await;
    assert_eq!((cluster.terms(), cluster.deliveries()), (terms, 1));
}

#[tokio::test(start_paused = true)]
async fn stalled_node_keeps_leading_without_a_healthy_quorum() {
    let cluster = TestCluster::start().await;
    let leader = cluster.node(LEADER);
    let terms = cluster.terms();
    cluster.node(3).cluster().set_stopping();
    let read = leader.store.activity().reads.begin();
    sleep(LATENESS_MAX).await;
    assert!(leader.cluster().progress().is_stuck() && leader.leads(SHARD));
    drop(read);
    sleep(SECOND / 2).await;
    // Pretend that node 3 is healthy again. The node is now recovering, so it keeps the shard even
    // with a healthy quorum.
    let group = leader.parts.groups.get(SHARD).unwrap();
    let mut peers = leader.cluster().recent_statuses();
    Arc::make_mut(&mut peers.get_mut(&3).unwrap().status).stopping = false;
    assert_eq!(stall_response(&group, leader.stall(), &peers), StallResponse::Normal);
    assert_eq!(cluster.terms(), terms);
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_transferred_to_unhealthy_nodes() {
    let cluster = TestCluster::start().await;
    let leader = cluster.node(LEADER);
    cluster.node(1).parts.groups.set_disk(true, false);
    cluster.node(3).cluster().set_stopping();
    sleep(SECOND * 2).await;
    let group = leader.parts.groups.get(SHARD).unwrap();
    let unhealthy = leader.cluster().unhealthy_nodes();
    let result = transfer_leadership(&leader.parts.leader_state, &group, None, &unhealthy).await;
    assert!(matches!(result, Err(LeaderTransferError::NoTarget(_))), "{result:?}");
    assert!(leader.leads(SHARD));
}

#[tokio::test(start_paused = true)]
async fn node_avoids_leadership_until_undone() {
    let cluster = TestCluster::start().await;
    let leader = cluster.node(LEADER);
    let other = cluster.node(1);
    nodes::avoid_leadership(other.cluster(), LEADER, true).await.unwrap();
    until("the next voter leads", SECOND * 2, || cluster.node(3).leads(SHARD)).await;
    sleep(SECOND * 8).await;
    assert!(cluster.node(3).leads(SHARD), "leadership should not move back");
    assert!(other.cluster().ineligible_nodes().contains(&LEADER));
    assert!(other.cluster().unhealthy_nodes().is_empty());
    nodes::avoid_leadership(leader.cluster(), LEADER, false).await.unwrap();
    until("leadership returns", SECOND * 10, || leader.leads(SHARD)).await;
}

#[tokio::test(start_paused = true)]
async fn node_is_ready_without_a_shard_leader_but_not_without_peers() {
    let mut cluster = TestCluster::start().await;
    for node_id in [LEADER, 3] {
        // Otherwise the supervisor would restart the groups.
        cluster.nodes.get_mut(&node_id).unwrap().parts.background_tasks.abort_all();
        for group in cluster.node(node_id).parts.groups.all() {
            group.raft.shutdown().await.unwrap();
        }
    }
    sleep(SECOND * 6).await;
    let survivor = cluster.node(1).cluster().clone();
    assert!(!survivor.groups().all().iter().any(Group::has_leader));
    assert_eq!(health::not_ready(&survivor), None);
    // The peers accept no new connections, and the node drops its old ones.
    for node_id in [LEADER, 3] {
        cluster.nodes.get_mut(&node_id).unwrap().tasks.abort_all();
        survivor.network().set(node_id, "nowhere:1");
    }
    until("the node is isolated", SECOND, || health::not_ready(&survivor).is_some()).await;
    sleep(SECOND * 4).await;
    assert_eq!(Vec::from_iter(survivor.unhealthy_nodes()), [LEADER, 3]);
    survivor.set_stopping();
    assert_eq!(health::not_ready(&survivor).unwrap(), "the node is stopping");
}
