//! One life of a simulated node: the rooms of the server, put together by `boomerang_cluster::assembly`, on a disk in memory,
//! a simulated network and a clock that may be wrong. Without etcd, listeners for clients, and what looks after a
//! real disk.
//!
//! A life that has crashed is a ghost: its tasks may still run, but its disk is read by nobody, its connections lead
//! nowhere, and nothing it delivers leaves it.

use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_base::metrics::Metrics;
use boomerang_callback::{CallbackSettings, Callbacks};
use boomerang_cluster::assembly::{Components as Assembled, Foundation, NodeParts};
use boomerang_cluster::{Cluster, Digests, NodeInfo, NodesService, Table, nodes};
use boomerang_dispatch::propose::{DiskState, Proposer};
use boomerang_dispatch::{Dispatch, DispatchSettings, LeaderState};
use boomerang_raft::groups::GroupError;
use boomerang_raft::inspect::Digest;
use boomerang_raft::log_retention::LogRetention;
use boomerang_raft::{Groups, Observer, PeerNetwork, PeerService, peer_service};
use boomerang_schema::format::Format;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_service::Service;
use boomerang_service::node::router::Router;
use boomerang_shard::Effect;
use boomerang_store::Store;
use boomerang_store::formats::Formats;
use boomerang_store::memory::MemoryDisk;
use boomerang_store::syncer::Rounds;
use boomerang_store::writer::Writer;
use boomerang_task::GroupId;
use boomerang_task::locks::Mutex;
use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::BEGAN_MS;
use super::net::{LifeId, Net, NodeId};
use super::receivers::{Carrier, Receivers};
use super::rows::{Rows, learn};
use super::service::Serving;

const CLUSTER: &str = "sim";
/// Short, so that tasks come into the window by themselves and by being read.
const WINDOW_MS: u64 = 3_000;
pub const ANSWER_WITHIN: Duration = Duration::from_millis(1_500);
/// Twice the time for an answer, and less than a run has to heal: whoever has handed over may die before it tells anything.
const AWAITED_MS: u64 = 3_000;
const COOL_DOWN_MIN: Duration = Duration::from_millis(200);
const COOL_DOWN_MAX: Duration = Duration::from_secs(2);

/// A clock that is off by what it is told, and runs too fast or too slow.
pub struct NodeClock {
    began: Instant,
    /// Microseconds by which all clocks of the run have leapt.
    leapt_us: Arc<AtomicU64>,
    offset_us: AtomicI64,
    drift_ppm: i64,
    /// When the machine's wall clock jumped, and by how many microseconds ahead.
    jump: OnceLock<(Instant, i64)>,
    last_us: AtomicU64,
}

impl NodeClock {
    pub fn new(began: Instant, leapt_us: Arc<AtomicU64>, offset_us: i64, drift_ppm: i64) -> Self {
        let (offset_us, jump) = (AtomicI64::new(offset_us), OnceLock::new());
        Self { began, leapt_us, offset_us, drift_ppm, jump, last_us: AtomicU64::new(0) }
    }

    /// The machine's wall clock jumps. Like the server's own clock, this one then runs a tenth faster or slower until they agree.
    pub fn follow_jump(&self, ahead_us: i64) {
        self.jump.set((Instant::now(), ahead_us)).expect("a clock jumps once");
    }

    fn followed_us(&self) -> i64 {
        self.jump.get().map_or(0, |(at, ahead_us)| {
            let most_us = i64::try_from(at.elapsed().as_micros() / 10).expect("a run is short");
            (*ahead_us).clamp(-most_us, most_us)
        })
    }

    /// From now on it agrees with that of the run, but that it never goes back.
    pub fn set_right(&self) {
        let passed_us = i64::try_from(self.began.elapsed().as_micros()).expect("a run is short");
        self.offset_us.store(-passed_us * self.drift_ppm / 1_000_000, Ordering::SeqCst);
    }
}

impl Clock for NodeClock {
    fn now_us(&self) -> u64 {
        let passed_us = i64::try_from(self.began.elapsed().as_micros()).expect("a run is short");
        let ahead_us = passed_us * self.drift_ppm / 1_000_000 + self.offset_us.load(Ordering::SeqCst);
        let now_us = (BEGAN_MS * 1000 + passed_us.cast_unsigned()).saturating_add_signed(ahead_us + self.followed_us());
        let now_us = now_us + self.leapt_us.load(Ordering::SeqCst);
        self.last_us.fetch_max(now_us, Ordering::SeqCst).max(now_us)
    }
}

/// How long the disk takes to sync, in milliseconds.
pub struct DiskPace {
    pub sync_ms: AtomicU64,
}

/// What a node is made of, life after life.
pub struct Machine {
    pub node: NodeId,
    /// All of them, from 1 up.
    pub nodes: u64,
    pub shards: u16,
    /// Whether it has a [`Service`].
    pub serves: bool,
    /// What etcd has of the placement, and what this node had stored of it last.
    pub rows: Arc<Rows>,
    pub known: Arc<Mutex<Arc<Table>>>,
    pub disk: MemoryDisk,
    pub pace: Arc<DiskPace>,
    pub net: Net,
    pub receivers: Arc<Receivers>,
    /// Told of whatever is applied.
    pub applied: Arc<Notify>,
    pub release: Mutex<Release>,
}

/// What a node runs, and what it has written.
#[derive(Debug, Clone, Copy)]
pub struct Release {
    /// The newest format that it knows.
    pub known: Format,
    /// Its data folder says so.
    pub written: Format,
}

/// A replica that was away catches up by the log of one leader, and by a snapshot of the next.
fn log_kept(node: NodeId) -> LogRetention {
    if node.is_multiple_of(2) { LogRetention::default() } else { LogRetention { time: Duration::ZERO, bytes: 0 } }
}

/// Tells those who wait for something to be applied.
struct TellsApplied(Arc<Notify>);

impl Observer for TellsApplied {
    fn applied(&self, _: GroupId, _: &ShardMetaRow, _: &[Effect]) {
        self.0.notify_waiters();
    }

    fn replaced(&self, _: GroupId) {
        self.0.notify_waiters();
    }
}

/// Replicas are compared from outside.
struct NoDigests;

impl Digests for NoDigests {
    fn mark(&self, _: GroupId, _: u64) -> BoxFuture<'_, Result<(), String>> {
        async { Err("no marks here".to_owned()) }.boxed()
    }

    fn digest(&self, _: GroupId, _: u64) -> BoxFuture<'_, Result<Digest, String>> {
        async { Err("no marks here".to_owned()) }.boxed()
    }
}

pub struct Life {
    pub node: NodeId,
    pub store: Store,
    pub groups: Groups,
    pub cluster: Cluster,
    pub ledger: Arc<LeaderState>,
    pub proposer: Proposer,
    pub router: Router,
    pub service: Option<Arc<Service>>,
    pub clock: Arc<NodeClock>,
    /// Told when it is over.
    pub gone: CancellationToken,
    running: Mutex<Option<Running>>,
}

struct Running {
    _firing: Dispatch,
    _helpers: JoinSet<()>,
    _tasks: JoinSet<()>,
    _disk: watch::Sender<DiskState>,
}

impl Machine {
    /// Returns when it holds its replicas.
    pub async fn start(&self, id: LifeId, clock: NodeClock) -> Result<Life, GroupError> {
        let (node, shards) = (self.node, self.shards);
        let mut tasks = JoinSet::new();
        let Release { known, written } = *self.release.lock();
        let store = self.disk.open().with_formats(Formats::new(known, written, None));
        let (writer, rounds) = Writer::by_hand(store.clone());
        tasks.spawn(sync(rounds, self.pace.clone()));
        let clock = Arc::new(clock);
        let network = PeerNetwork::new(CLUSTER, node, self.net.dialer(node, id));
        let serving = self.serves.then(|| Serving::new(store.clone()));
        let mut observers = serving.as_ref().map(Serving::observers).unwrap_or_default();
        observers.push(Arc::new(TellsApplied(self.applied.clone())));
        let foundation = Foundation::lay(NodeParts {
            cluster: CLUSTER.to_owned(),
            node_id: node,
            shards,
            store: store.clone(),
            writer,
            // Nothing is put there.
            staging: PathBuf::from(format!("no-folder-of-{node}")),
            clock: clock.clone(),
            network,
            log_kept: log_kept(node),
            firing: firing_settings(),
            audit: mpsc::unbounded_channel().0,
            metrics: Arc::new(Metrics::new()),
            observers,
        })
        .await?;
        let cluster = foundation.cluster.clone();
        (1..=self.nodes).for_each(|node| cluster.set_node(NodeInfo::at(node, &Net::address(node))));
        let wires = self.net.listen(node, id);
        self.net.back(node);
        let wires = stream::unfold(wires, async |mut wires| wires.recv().await.map(|wire| (wire, wires)));
        let service = PeerService::new(foundation.groups.clone());
        let mut others =
            NodesService::new(cluster.clone(), clock.clone(), Arc::new(NoDigests), foundation.outcomes.clone())
                .routes();
        if let Some(serving) = &serving {
            others = others.add_service(serving.forwarding.server());
        }
        tasks.spawn(async move {
            // It ends with this task.
            let _ = peer_service::serve_wires(wires, service, others).await;
        });
        let everyday: Arc<dyn Clock> = clock.clone();
        tasks.spawn(nodes::ask_around(cluster.clone(), everyday.clone()));
        let known = self.known.lock().clone();
        cluster.set_table((*known).clone());
        boomerang_cluster::follow(&cluster, &everyday, &foundation.hand_over(), &mut tasks).await;
        let gone = CancellationToken::new();
        let carrier = Carrier { receivers: self.receivers.clone(), gone: gone.clone() };
        let callbacks = Callbacks::carried(callback_settings(), Arc::new(carrier));
        let (disk_out, disk) = watch::channel(DiskState::Fine);
        let rooms = foundation.build(disk, callbacks.clone(), tokio::runtime::Handle::current());
        let service = serving.map(|serving| serving.begin(&rooms, everyday, &callbacks, firing_settings().history_ms));
        let Assembled { groups, cluster, ledger, proposer, firing, helpers } = rooms;
        let router = Router::new(cluster.clone(), proposer.slots().clone());
        tasks.spawn(learn(cluster.clone(), self.known.clone(), self.rows.clone()));
        cluster.set_begun();
        let running = Mutex::new(Some(Running { _firing: firing, _helpers: helpers, _tasks: tasks, _disk: disk_out }));
        Ok(Life { node, store, groups, cluster, ledger, proposer, router, service, clock, gone, running })
    }
}

impl Life {
    /// What is left of it is a ghost.
    pub fn end(&self) {
        self.gone.cancel();
        let running = self.running.lock().take();
        drop(running);
        for group in self.groups.all() {
            tokio::spawn(async move {
                let _ = group.raft.shutdown().await;
            });
        }
    }

    /// The term in which it leads `group` now, as far as it knows.
    pub fn leads(&self, group: GroupId) -> Option<u64> {
        self.groups.get(group)?.leads(Duration::ZERO)
    }
}

async fn sync(rounds: Rounds, pace: Arc<DiskPace>) {
    loop {
        rounds.arrived().await;
        tokio::time::sleep(Duration::from_millis(pace.sync_ms.load(Ordering::SeqCst))).await;
        rounds.round();
    }
}

fn firing_settings() -> DispatchSettings {
    DispatchSettings { window_ms: WINDOW_MS, awaited_ms: AWAITED_MS, ..DispatchSettings::default() }
}

fn callback_settings() -> CallbackSettings {
    CallbackSettings {
        answer_timeout: ANSWER_WITHIN,
        cool_down_min: COOL_DOWN_MIN,
        cool_down_max: COOL_DOWN_MAX,
        ..CallbackSettings::default()
    }
}
