//! A simulated node: the server's components, assembled by `boomerang_cluster::assembly` on an
//! in-memory disk, a simulated network and a clock that may be skewed. It has no etcd client,
//! client listeners or disk monitoring.
//!
//! Each start of a node is an *incarnation*. The Tokio tasks of a crashed incarnation may keep
//! running, but they have no effect: the incarnation's disk writes are never read, its connections
//! are dead, and its callbacks are not sent.

use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_base::metrics::Metrics;
use boomerang_callback::{CallbackSettings, Callbacks};
use boomerang_cluster::assembly::{Components as Assembled, NodeCore, NodeDeps};
use boomerang_cluster::lost::{self, OnLoss};
use boomerang_cluster::rebalance::leaders::MigrationService;
use boomerang_cluster::rebalance::local::LocalMigrator;
use boomerang_cluster::verify::DigestRegistry;
use boomerang_cluster::{Cluster, NodeInfo, NodesService, PlacementError, PlacementTable, nodes};
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use boomerang_dispatch::propose::{DiskState, Proposer};
use boomerang_dispatch::{Dispatch, DispatchSettings, LeaderState};
use boomerang_raft::consistency;
use boomerang_raft::gate::trusts_old_state;
use boomerang_raft::log_retention::LogRetention;
use boomerang_raft::test_util::serve_connections;
use boomerang_raft::{FailoverTimeout, Groups, Observer, PeerNetwork, PeerService};
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::rows::lineage::LineageRow;
use boomerang_service::Service;
use boomerang_service::node::router::Router;
use boomerang_shard::Effect;
use boomerang_store::formats::Formats;
use boomerang_store::memory::MemoryDisk;
use boomerang_store::syncer::ManualSyncer;
use boomerang_store::writer::Writer;
use boomerang_store::{LogWrite, Store};
use futures::stream;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::START_MS;
use super::etcd::{SimEtcd, watch_placement};
use super::net::{IncarnationId, Net, NodeId};
use super::receivers::{Receivers, SimCallbackTransport};
use super::service::ServiceBuilder;

const CLUSTER: &str = "sim";
/// Length of the timer window: the leader keeps tasks in memory if they are due this soon. It
/// is short so that both paths are tested: some tasks enter the window when they are registered,
/// and others are loaded later from the on-disk due-time index.
const WINDOW_MS: u64 = 3_000;
pub const CALLBACK_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a new leader waits for the outcomes of attempts in flight at a leader transfer. This is
/// twice the callback timeout. It must be less than `RECOVERY_TIME`, because the new leader waits
/// this long if the old one crashes before it reports the outcomes.
const TRANSFER_WAIT_MS: u64 = 3_000;
/// Bounds on how long a receiver's circuit breaker stays open.
const COOL_DOWN_MIN: Duration = Duration::from_millis(200);
const COOL_DOWN_MAX: Duration = Duration::from_secs(2);

/// A node's clock, with configurable offset and drift.
pub struct NodeClock {
    started: Instant,
    /// Total time that the simulation has skipped, shared by all clocks.
    skipped_us: Arc<AtomicU64>,
    offset_us: AtomicI64,
    drift_ppm: i64,
    /// When the machine's wall clock jumped, and by how many microseconds (positive is forward).
    jump: OnceLock<(Instant, i64)>,
    last_us: AtomicU64,
}

impl NodeClock {
    pub fn new(
        started: Instant,
        skipped_us: Arc<AtomicU64>,
        offset_us: i64,
        drift_ppm: i64,
    ) -> Self {
        let offset_us = AtomicI64::new(offset_us);
        let jump = OnceLock::new();
        Self { started, skipped_us, offset_us, drift_ppm, jump, last_us: AtomicU64::new(0) }
    }

    /// Simulates a jump of the machine's wall clock. Like the server's clock, this one then slews:
    /// it runs 10% faster or slower until it agrees with the wall clock.
    pub fn slew_by(&self, ahead_us: i64) {
        self.jump.set((Instant::now(), ahead_us)).expect("a clock jumps at most once");
    }

    fn slewed_us(&self) -> i64 {
        self.jump.get().map_or(0, |(at, ahead_us)| {
            let limit_us =
                i64::try_from(at.elapsed().as_micros() / 10).expect("elapsed time fits in i64");
            (*ahead_us).clamp(-limit_us, limit_us)
        })
    }

    /// Cancels the offset and the drift so far. The clock still never goes backward.
    pub fn resync(&self) {
        let elapsed_us =
            i64::try_from(self.started.elapsed().as_micros()).expect("elapsed time fits in i64");
        self.offset_us.store(-elapsed_us * self.drift_ppm / 1_000_000, Ordering::SeqCst);
    }
}

impl Clock for NodeClock {
    fn now_us(&self) -> u64 {
        let elapsed_us =
            i64::try_from(self.started.elapsed().as_micros()).expect("elapsed time fits in i64");
        let ahead_us =
            elapsed_us * self.drift_ppm / 1_000_000 + self.offset_us.load(Ordering::SeqCst);
        let now_us = (START_MS * 1000 + elapsed_us.cast_unsigned())
            .saturating_add_signed(ahead_us + self.slewed_us());
        let now_us = now_us + self.skipped_us.load(Ordering::SeqCst);
        self.last_us.fetch_max(now_us, Ordering::SeqCst).max(now_us)
    }
}

/// The disk's current sync latency.
pub struct DiskLatency {
    pub sync_ms: AtomicU64,
}

/// The state of a node that survives restarts.
pub struct Machine {
    pub node: NodeId,
    /// Number of nodes that the cluster starts with. Node IDs start at 1.
    pub nodes: u64,
    pub shards: u16,
    /// Whether the node runs a [`Service`].
    pub has_service: bool,
    /// Whether the service runs its background loops, which expire leases, jobs and workers.
    pub has_background_tasks: bool,
    /// The placement table in the simulated etcd.
    pub etcd: Arc<SimEtcd>,
    /// The copy of the placement table that this node last stored.
    pub stored_table: Arc<Mutex<Arc<PlacementTable>>>,
    pub disk: MemoryDisk,
    pub disk_latency: Arc<DiskLatency>,
    pub net: Net,
    pub receivers: Arc<Receivers>,
    /// Notified whenever a log entry is applied.
    pub applied: Arc<Notify>,
    pub release: Mutex<Release>,
}

/// The release that a node runs, described by its storage formats.
#[derive(Debug, Clone, Copy)]
pub struct Release {
    /// The newest format that the release can read.
    pub supported: Format,
    /// The format recorded in the data directory.
    pub written: Format,
}

/// Odd-numbered nodes retain no log, so a lagging replica catches up from the log under some
/// leaders and from a snapshot under others.
fn log_retention(node: NodeId) -> LogRetention {
    if node.is_multiple_of(2) {
        LogRetention::default()
    } else {
        LogRetention { time: Duration::ZERO, bytes: 0 }
    }
}

/// Wakes waiters whenever a log entry is applied or a snapshot is installed.
struct ApplyNotifier(Arc<Notify>);

impl Observer for ApplyNotifier {
    fn applied(&self, _: GroupId, _: &ShardMetaRow, _: &[Effect]) {
        self.0.notify_waiters();
    }

    fn replaced(&self, _: GroupId) {
        self.0.notify_waiters();
    }
}

/// One start of a node.
pub struct Incarnation {
    pub node: NodeId,
    pub store: Store,
    pub groups: Groups,
    pub cluster: Cluster,
    pub leader_state: Arc<LeaderState>,
    pub proposer: Proposer,
    pub router: Router,
    pub service: Option<Arc<Service>>,
    /// Rejects all requests until it is given a migrator.
    pub migrations: MigrationService,
    pub clock: Arc<NodeClock>,
    /// Cancelled when the incarnation crashes or stops.
    pub stopped: CancellationToken,
    running: Mutex<Option<Running>>,
}

struct Running {
    _dispatch: Dispatch,
    _helpers: JoinSet<()>,
    _tasks: JoinSet<()>,
    _disk: watch::Sender<DiskState>,
}

impl Machine {
    /// Gives the empty disk the store ID that the initial placement table names.
    pub fn format_disk(&self) {
        let row = LineageRow { store_id: self.node, starts: Vec::new(), ended_at: None };
        let write = LogWrite::put(Key::log_lineage(), Format::OLDEST, &row);
        let store = self.disk.open();
        // Unlike `Store::sync_log`, this sync cannot be disabled by an injected fault.
        let written = store.write_log(vec![write]).and_then(|()| store.log().sync());
        written.expect("in-memory store cannot fail");
    }

    /// Starts a new incarnation. Returns once the node has started its replicas.
    pub async fn start(
        &self,
        id: IncarnationId,
        clock: NodeClock,
        failover: FailoverTimeout,
    ) -> Result<Incarnation, PlacementError> {
        let node = self.node;
        let shards = self.shards;
        let mut tasks = JoinSet::new();
        let store = self.open_store();
        let (writer, syncer) = Writer::manual(store.clone());
        tasks.spawn(sync(syncer, self.disk_latency.clone()));
        let clock = Arc::new(clock);
        let network = PeerNetwork::new(CLUSTER, node, self.net.dialer(node, id));
        network.set_failover_timeout(failover);
        let builder = self.has_service.then(|| ServiceBuilder::new(store.clone()));
        let mut observers = builder.as_ref().map(ServiceBuilder::observers).unwrap_or_default();
        observers.push(Arc::new(ApplyNotifier(self.applied.clone())));
        let node_core = NodeCore::open(NodeDeps {
            cluster: CLUSTER.to_owned(),
            node_id: node,
            shards,
            store: store.clone(),
            writer,
            // Never written to.
            staging: PathBuf::from(format!("unused-dir-{node}")),
            clock: clock.clone(),
            network,
            log_retention: log_retention(node),
            dispatch: dispatch_settings(),
            audit: mpsc::unbounded_channel().0,
            metrics: Arc::new(Metrics::new()),
            budgets: Arc::default(),
            observers,
        })
        .await?;
        let cluster = node_core.cluster.clone();
        (1..=self.nodes).for_each(|node| {
            cluster.set_node(NodeInfo::with_peer_address(node, &Net::address(node)))
        });
        let migrations =
            self.serve_peers(id, &node_core, &store, &clock, builder.as_ref(), &mut tasks);
        let dyn_clock: Arc<dyn Clock> = clock.clone();
        lost::start(&cluster, &dyn_clock, OnLoss::Rejoin, &mut tasks).await?;
        tasks.spawn(nodes::poll_peers(cluster.clone(), dyn_clock.clone()));
        let table = self.stored_table.lock().clone();
        cluster.set_table((*table).clone());
        boomerang_cluster::follow_table(&cluster, &dyn_clock, &mut tasks).await;
        let stopped = CancellationToken::new();
        let transport =
            SimCallbackTransport { receivers: self.receivers.clone(), stopped: stopped.clone() };
        let callbacks = Callbacks::with_transport(callback_settings(), Arc::new(transport));
        let (disk_sender, disk) = watch::channel(DiskState::Normal);
        let components =
            node_core.build(disk, callbacks.clone(), tokio::runtime::Handle::current());
        let service = builder.map(|builder| {
            builder.start(&components, dyn_clock, &callbacks, dispatch_settings().history_ms)
        });
        if let Some(service) = service.as_ref().filter(|_| self.has_background_tasks) {
            let removals = mpsc::unbounded_channel().1;
            for task in service.background_tasks(boomerang_base::flags::defaults(), removals) {
                tasks.spawn(task);
            }
        }
        let Assembled { groups, cluster, leader_state, proposer, .. } = components;
        let router = Router::new(cluster.clone(), proposer.slots().clone());
        tasks.spawn(watch_placement(cluster.clone(), self.stored_table.clone(), self.etcd.clone()));
        cluster.set_started();
        let running = Mutex::new(Some(Running {
            _dispatch: components.dispatch,
            _helpers: components.background_tasks,
            _tasks: tasks,
            _disk: disk_sender,
        }));
        Ok(Incarnation {
            node,
            store,
            groups,
            cluster,
            leader_state,
            proposer,
            router,
            service,
            migrations,
            clock,
            stopped,
            running,
        })
    }

    fn open_store(&self) -> Store {
        let Release { supported, written } = *self.release.lock();
        let store = self.disk.open().with_formats(Formats::new(supported, written, None));
        let inconsistency = consistency::check(&store).expect("the simulated store is readable");
        assert!(
            inconsistency.is_none() || trusts_old_state(),
            "node {} would refuse to start: {inconsistency:?}",
            self.node
        );
        store
    }

    /// Serves the other nodes on the simulated network, until `tasks` is dropped.
    fn serve_peers(
        &self,
        id: IncarnationId,
        node_core: &NodeCore,
        store: &Store,
        clock: &Arc<NodeClock>,
        builder: Option<&ServiceBuilder>,
        tasks: &mut JoinSet<()>,
    ) -> MigrationService {
        let connections = self.net.listen(self.node, id);
        self.net.reset_half_open(self.node);
        let connections = stream::unfold(connections, async |mut connections| {
            connections.recv().await.map(|connection| (connection, connections))
        });
        let service = PeerService::new(node_core.groups.clone());
        let migrations = MigrationService::new();
        let mut routes = NodesService::new(
            node_core.cluster.clone(),
            clock.clone(),
            // Never started. The simulation computes digests directly from the stores.
            DigestRegistry::new(store.clone()),
            node_core.outcomes.clone(),
        )
        .routes()
        .add_service(migrations.server());
        if let Some(builder) = builder {
            routes = routes.add_service(builder.forwarding.server());
        }
        tasks.spawn(async move {
            let _ = serve_connections(connections, service, routes).await;
        });
        migrations
    }
}

impl Incarnation {
    /// Stops the incarnation. Any Tokio tasks that keep running have no effect.
    pub fn stop(&self) {
        self.stopped.cancel();
        let running = self.running.lock().take();
        drop(running);
        for group in self.groups.all() {
            tokio::spawn(async move {
                let _ = group.raft.shutdown().await;
            });
        }
    }

    pub fn local_migrator(&self) -> LocalMigrator {
        LocalMigrator {
            groups: self.groups.clone(),
            store: self.store.clone(),
            leader_state: self.leader_state.clone(),
            proposer: self.proposer.clone(),
        }
    }

    /// Returns the term in which this node believes it currently leads `group`.
    pub fn leader_term(&self, group: GroupId) -> Option<u64> {
        self.groups.get(group)?.leads(Duration::ZERO)
    }
}

/// Completes each requested disk sync after the disk's current latency.
async fn sync(syncer: ManualSyncer, disk_latency: Arc<DiskLatency>) {
    loop {
        syncer.arrived().await;
        tokio::time::sleep(Duration::from_millis(disk_latency.sync_ms.load(Ordering::SeqCst)))
            .await;
        syncer.round();
    }
}

fn dispatch_settings() -> DispatchSettings {
    DispatchSettings {
        window_ms: WINDOW_MS,
        outcome_wait_ms: TRANSFER_WAIT_MS,
        ..DispatchSettings::default()
    }
}

fn callback_settings() -> CallbackSettings {
    CallbackSettings {
        response_timeout: CALLBACK_TIMEOUT,
        cool_down_min: COOL_DOWN_MIN,
        cool_down_max: COOL_DOWN_MAX,
        ..CallbackSettings::default()
    }
}
