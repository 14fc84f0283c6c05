//! Starts placement, which decides the nodes that host each group. There are three modes:
//!
//! - *Single node*: this node hosts every group.
//! - *Static* (`--peers`): placement follows from a list of peers and never changes. The module
//!   [`fixed`] implements it, and [`PlacementControl::Fixed`] stands for it.
//! - *etcd* (`--etcd`): a controller assigns and moves the replicas.
//!
//! Also checks that a data directory belongs to the cluster ([`check_cluster_id`]).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::{Clock, SystemClock};
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use boomerang_dispatch::propose::slots::SlotOwners;
use boomerang_raft::groups::{FIRST_REPLICA, GroupError};
use boomerang_raft::identity::{ClusterId, NO_NODE};
use boomerang_raft::{PeerNetwork, ReplicaInit};
use boomerang_wire::peer::StatusRequest;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::{EtcdError, IdentityError, PlacementError};
use crate::etcd::access::{Access, AccessSettings};
use crate::etcd::controller::Controller;
use crate::etcd::register::{self, Registration};
use crate::etcd::sync::{CACHE_FILE, WatchHealth, sync_placement, watch_all};
use crate::etcd::view::ClusterRow;
use crate::etcd::{CachedPlacement, ControlError, EtcdConnector, EtcdControl};
use crate::lost::{self, OnLoss};
use crate::peer_log::LOG_INTERVAL;
use crate::state::BootstrapInfo;
use crate::status::{StatusError, is_running_member};
use crate::{Cluster, NodeInfo, agent, converge, files, fixed, identity, nodes, peer_ips};

/// How long a node that already hosts replicas waits at startup for etcd to accept or reject its
/// registration. After that, it starts with the cached placement.
const ETCD_STARTUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Retry interval at startup for replicas that could not be hosted.
const HOST_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The source of the placement table.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a node has only one")]
pub enum Placement {
    /// One node hosts every group.
    SingleNode,
    /// A fixed list of peer addresses, keyed by node ID.
    Static { peers: BTreeMap<u64, String>, replicas: u16 },
    Etcd {
        endpoints: Vec<String>,
        access: AccessSettings,
        replicas: u16,
        bootstrap_expect: u16,
        node_grace: Duration,
    },
}

impl Placement {
    /// Checks that the placement files in `data_dir` allow this placement. Changes nothing.
    pub fn check_data_dir(&self, data_dir: &Path) -> Result<(), PlacementError> {
        match self {
            Self::SingleNode => {
                let flags = [(fixed::BOOTSTRAP_FILE, "--peers"), (CACHE_FILE, "--etcd")];
                for (file, flag) in flags {
                    if data_dir.join(file).exists() {
                        return Err(PlacementError::NotSingleNode(flag));
                    }
                }
            }
            Self::Static { peers, replicas } => {
                let nodes: Vec<u64> = peers.keys().copied().collect();
                fixed::check_data_dir(data_dir, &nodes, *replicas)?;
            }
            Self::Etcd { .. } => drop(CachedPlacement::read(data_dir)?),
        }
        Ok(())
    }

    /// The peer hosts known from the configuration. The list is empty with etcd, where peers are
    /// discovered at run time. Returns `None` in single-node mode.
    pub fn hosts(&self) -> Option<Vec<String>> {
        match self {
            Self::SingleNode => None,
            Self::Etcd { .. } => Some(Vec::new()),
            Self::Static { peers, .. } => {
                let host = |address: &String| {
                    address.rsplit_once(':').map_or(address.clone(), |(host, _)| host.to_owned())
                };
                Some(peers.values().map(host).collect())
            }
        }
    }
}

pub struct PlacementDeps {
    pub placement: Placement,
    pub slots: Arc<SlotOwners>,
    pub data_dir: PathBuf,
    /// This node, with its advertised addresses.
    pub local_node: NodeInfo,
    pub cluster: Cluster,
    pub clock: Arc<dyn Clock>,
}

/// Handle to the Tokio tasks that maintain placement. Dropping it aborts them.
pub struct PlacementHandle {
    tasks: JoinSet<()>,
    control: PlacementControl,
}

impl PlacementHandle {
    pub fn control(&self) -> PlacementControl {
        self.control.clone()
    }

    /// Stops the placement tasks and revokes the etcd lease, so other nodes see at once that this
    /// node is down.
    pub async fn stop(&mut self) {
        self.tasks.shutdown().await;
        let PlacementControl::Etcd(etcd) = &self.control else { return };
        let state = etcd.registration.borrow().clone();
        if let Registration::Registered(lease) = state {
            register::revoke_lease(&etcd.link, lease).await;
        }
    }
}

/// Operator interface to placement.
#[derive(Clone)]
pub enum PlacementControl {
    SingleNode,
    Fixed,
    Etcd(EtcdControl),
}

impl PlacementControl {
    /// Returns the etcd interface, or an error in the modes where placement cannot be changed.
    pub fn require_etcd(&self) -> Result<&EtcdControl, ControlError> {
        match self {
            PlacementControl::SingleNode => Err(ControlError::SingleNode),
            PlacementControl::Fixed => Err(ControlError::Fixed),
            PlacementControl::Etcd(control) => Ok(control),
        }
    }
}

/// Starts placement and returns once this node hosts the replicas assigned to it. Waits
/// indefinitely for the other nodes if the cluster needs bootstrapping.
///
/// The peer listener must already be running, because bootstrapping nodes contact each other.
pub async fn start(deps: PlacementDeps) -> Result<PlacementHandle, PlacementError> {
    peer_ips::load(deps.cluster.network(), &deps.data_dir);
    deps.cluster.set_node(deps.local_node.clone());
    deps.cluster.removed_stores().load(&deps.data_dir).await?;
    let is_standalone = deps.placement == Placement::SingleNode;
    identity::load(&deps.cluster, &deps.data_dir, is_standalone).await?;
    let mut handle =
        PlacementHandle { tasks: JoinSet::new(), control: PlacementControl::SingleNode };
    if !is_standalone {
        let ips = deps.cluster.network().callers().ips();
        let saving = peer_ips::save_changes(ips, deps.data_dir.clone());
        handle.tasks.spawn(deps.cluster.groups().panic_guarded("peer address saver", saving));
    }
    match &deps.placement {
        Placement::SingleNode => start_single_node(&deps, &mut handle.tasks).await?,
        Placement::Static { peers, replicas } => {
            start_static(&deps, peers, *replicas, &mut handle).await?
        }
        Placement::Etcd { endpoints, access, replicas, bootstrap_expect, node_grace } => {
            let link = EtcdConnector::new(
                endpoints.clone(),
                Access::read(access)?,
                deps.cluster.network().cluster(),
            );
            start_etcd(&deps, link, *replicas, *bootstrap_expect, *node_grace, &mut handle).await?;
        }
    }
    Ok(handle)
}

/// Polls on the runtime that is reserved for latency-critical work ([`boomerang_base::threads`]).
/// The watchdog needs the peers' statuses even while a hung disk blocks the other threads.
fn spawn_peer_polling(deps: &PlacementDeps, tasks: &mut JoinSet<()>) {
    let cluster = &deps.cluster;
    let polling = nodes::poll_peers(cluster.clone(), deps.clock.clone());
    let polling = cluster.groups().panic_guarded("peer status polling", polling);
    tasks.spawn_on(polling, &cluster.network().urgent_runtime());
}

async fn start_single_node(
    deps: &PlacementDeps,
    tasks: &mut JoinSet<()>,
) -> Result<(), PlacementError> {
    let cluster = deps.cluster.clone();
    let mut slot_maps = deps.slots.changes();
    let shards = slot_maps.borrow_and_update().shards;
    host_all_groups(&cluster, shards).await?;
    let groups = cluster.groups().clone();
    tasks.spawn(groups.panic_guarded("shard creation", async move {
        while slot_maps.changed().await.is_ok() {
            let shards = slot_maps.borrow_and_update().shards;
            if let Err(error) = host_all_groups(&cluster, shards).await {
                return cluster.groups().fail(&error);
            }
        }
    }));
    Ok(())
}

async fn host_all_groups(cluster: &Cluster, shards: u16) -> Result<(), GroupError> {
    for group in (0..=shards).map(GroupId) {
        cluster.groups().host(group, ReplicaInit::SoleVoter).await?;
    }
    cluster.set_table(fixed::single_node_table(shards, cluster.node_id(), FIRST_REPLICA));
    Ok(())
}

async fn start_static(
    deps: &PlacementDeps,
    peers: &BTreeMap<u64, String>,
    replicas: u16,
    handle: &mut PlacementHandle,
) -> Result<(), PlacementError> {
    handle.control = PlacementControl::Fixed;
    tracing::warn!("a cluster with --peers cannot replace a lost disk; use --etcd in production");
    let cluster = &deps.cluster;
    let tasks = &mut handle.tasks;
    for (node_id, address) in peers.iter().filter(|(node_id, _)| **node_id != cluster.node_id()) {
        cluster.set_node(NodeInfo::with_peer_address(*node_id, address));
    }
    let dir_id = files::dir_id(&deps.data_dir)?;
    let has_replicas = !cluster.groups().all().is_empty();
    let groups = cluster.groups();
    lost::start(cluster, &deps.clock, OnLoss::Stop, tasks).await?;
    // Only `boomerang recover` removes stores. It also reassigns replicas, so the peer list no
    // longer describes the placement.
    let was_recovered = !cluster.removed_stores().all().is_empty();
    if was_recovered {
        return Err(PlacementError::Recovered);
    }
    spawn_peer_polling(deps, tasks);
    tasks.spawn(
        groups.panic_guarded("peer address discovery", fixed::discover_addresses(cluster.clone())),
    );
    let nodes: Vec<u64> = peers.keys().copied().collect();
    fixed::bootstrap(cluster, &deps.data_dir, dir_id, &nodes, replicas, has_replicas).await?;
    if cluster.id().is_none() {
        let id = fixed::cluster_id(&cluster.bootstrap_info().initial_dir_ids);
        identity::join(cluster, &deps.data_dir, id).await?;
    }
    let mut slot_maps = deps.slots.changes();
    cluster.set_table(fixed::table(slot_maps.borrow_and_update().shards, &nodes, replicas));
    let task_cluster = cluster.clone();
    tasks.spawn(groups.panic_guarded("shard creation", async move {
        while slot_maps.changed().await.is_ok() {
            task_cluster.set_table(fixed::table(
                slot_maps.borrow_and_update().shards,
                &nodes,
                replicas,
            ));
        }
    }));
    follow_table(cluster, &deps.clock, tasks).await;
    Ok(())
}

async fn start_etcd(
    deps: &PlacementDeps,
    link: EtcdConnector,
    replicas: u16,
    bootstrap_expect: u16,
    grace: Duration,
    handle: &mut PlacementHandle,
) -> Result<(), PlacementError> {
    let cluster = &deps.cluster;
    let tasks = &mut handle.tasks;
    let dir_id = files::dir_id(&deps.data_dir)?;
    cluster.set_bootstrap_info(BootstrapInfo { dir_id: dir_id.clone(), ..Default::default() });
    let cached = CachedPlacement::read(&deps.data_dir)?;
    let stored = cluster.groups().stored_replicas();
    let has_replicas = !stored.is_empty();
    if let Some(cached) = &cached {
        cached.apply_to(cluster);
    }
    lost::start(cluster, &deps.clock, OnLoss::Rejoin, tasks).await?;
    let (view_tx, view) = watch::channel(Arc::default());
    let (registration_tx, mut registration) = watch::channel(Registration::Pending);
    let registrant = register::Registrant {
        link: link.clone(),
        local_node: deps.local_node.clone(),
        data_dir: deps.data_dir.clone(),
        dir_id,
        shards: deps.slots.initial_shards(),
        replicas,
        stored,
        cached: cached.as_ref().map(|cached| cached.table.clone()),
        cluster: cluster.clone(),
        clock: deps.clock.clone(),
        views: view.clone(),
        registration: registration_tx,
    };
    let health = Arc::new(Mutex::new(WatchHealth::new()));
    handle.control = PlacementControl::Etcd(EtcdControl {
        link: link.clone(),
        views: view.clone(),
        registration: registration.clone(),
        health: health.clone(),
        cluster: cluster.clone(),
    });
    let groups = cluster.groups();
    spawn_peer_polling(deps, tasks);
    tasks.spawn(groups.panic_guarded("etcd registration", register::stay_registered(registrant)));
    wait_for_registration(&mut registration, cached.is_some() && has_replicas).await?;
    tasks.spawn(groups.panic_guarded("etcd watch", watch_all(link.clone(), view_tx, health)));
    let sync = sync_placement(
        cached.unwrap_or_default(),
        view.clone(),
        cluster.clone(),
        deps.data_dir.clone(),
    );
    tasks.spawn(groups.panic_guarded("etcd placement sync", sync));
    let controller = Controller {
        link,
        cluster: cluster.clone(),
        clock: deps.clock.clone(),
        slots: deps.slots.clone(),
        bootstrap_expect: bootstrap_expect.into(),
        grace,
        views: view,
        registration,
    };
    tasks.spawn(controller.run_supervised());
    wait_for_table(cluster).await;
    // A new node records no leaders before it has a table.
    cluster.poll_now();
    follow_table(cluster, &deps.clock, tasks).await;
    Ok(())
}

/// Waits for etcd to accept or reject this node. A node that `has_placement` from an earlier run
/// starts without etcd, unless etcd has shown that another process may be running as this node.
async fn wait_for_registration(
    registration: &mut watch::Receiver<Registration>,
    has_placement: bool,
) -> Result<(), EtcdError> {
    let mut is_logged = false;
    loop {
        let result = register::wait_for_result(registration);
        if let Ok(result) = timeout(ETCD_STARTUP_TIMEOUT, result).await {
            return result;
        }
        if has_placement && !matches!(*registration.borrow(), Registration::TakingOver) {
            tracing::warn!("etcd is not responding, starting with the cached placement");
            return Ok(());
        }
        if !is_logged {
            is_logged = true;
            tracing::info!("waiting for etcd to register this node");
        }
    }
}

/// Waits for the placement table. A new cluster has none until `--bootstrap-expect` nodes have
/// registered.
async fn wait_for_table(cluster: &Cluster) {
    let mut tables = cluster.watch_table();
    while timeout(LOG_INTERVAL, tables.wait_for(|table| !table.is_empty())).await.is_err() {
        tracing::info!(
            "waiting for --bootstrap-expect nodes to register before shards are created"
        );
    }
}

/// Waits until this node hosts all its assigned replicas, then spawns into `tasks` the loops that
/// keep following the table. Does not wait for lost replicas, which may never be replaced.
pub async fn follow_table(cluster: &Cluster, clock: &Arc<dyn Clock>, tasks: &mut JoinSet<()>) {
    loop {
        let table = cluster.table();
        let hosts_all = || {
            table.iter().all(|(id, row)| {
                row.replica_on(cluster.node_id()).is_none()
                    || cluster.groups().get(*id).is_some()
                    || lost::blocks_hosting(cluster, *id, row)
            })
        };
        agent::reconcile_once(cluster, clock, &table).await;
        // Removing replicas that are no longer assigned does not have to block startup.
        if hosts_all() {
            break;
        }
        let _ = timeout(HOST_RETRY_INTERVAL, cluster.watch_table().changed()).await;
    }
    let groups = cluster.groups();
    tasks.spawn(
        groups.panic_guarded("replica agent", agent::reconcile(cluster.clone(), clock.clone())),
    );
    tasks
        .spawn(groups.panic_guarded("membership convergence", converge::converge(cluster.clone())));
}

/// What etcd or a peer says about a data directory.
enum Evidence {
    Member,
    OtherClusterInEtcd(IdentityError),
    OtherClusterOnPeer(String),
    None,
}

/// Fails if the data directory belongs to another cluster. Changes nothing, and passes if neither
/// etcd nor enough peers can be reached. `network` must have the node ID [`NO_NODE`].
pub async fn check_cluster_id(
    placement: &Placement,
    data_dir: &Path,
    node_id: u64,
    network: &PeerNetwork,
) -> Result<(), PlacementError> {
    let Some(id) = identity::read_file(data_dir)? else { return Ok(()) };
    network.identity().set_cluster_id(id);
    let mut questions = FuturesUnordered::new();
    let mut peers = match placement {
        Placement::SingleNode => return Ok(()),
        Placement::Static { peers, .. } => peers.clone(),
        Placement::Etcd { endpoints, access, .. } => {
            let access = Access::read(access)?;
            let link = EtcdConnector::new(endpoints.clone(), access, network.cluster());
            questions.push(ask_etcd(link, id).boxed());
            let nodes = CachedPlacement::read(data_dir)?.unwrap_or_default().nodes;
            nodes.into_iter().map(|(node_id, node)| (node_id, node.peer)).collect()
        }
    };
    peers.remove(&node_id);
    peer_ips::load(network, data_dir);
    for (peer, address) in &peers {
        network.set(*peer, address);
        questions.push(ask_peer(network, *peer, id).boxed());
    }
    let mut etcd_verdict = Ok(());
    let mut rejections = Vec::new();
    while let Some(evidence) = questions.next().await {
        match evidence {
            Evidence::Member => return Ok(()),
            Evidence::OtherClusterInEtcd(error) => etcd_verdict = Err(error),
            Evidence::OtherClusterOnPeer(reason) => rejections.push(reason),
            Evidence::None => {}
        }
    }
    Ok(etcd_verdict.and(identity::check_majority(&rejections, peers.len() + 1))?)
}

async fn ask_etcd(link: EtcdConnector, id: ClusterId) -> Evidence {
    let read = async { link.connect().await?.read::<ClusterRow>(link.keys.cluster_id()).await };
    let Ok(Some(row)) = read.await else { return Evidence::None };
    match ClusterId::conflict(Some(id), Some(row.value.id)) {
        Some((ours, theirs)) => {
            Evidence::OtherClusterInEtcd(IdentityError::OtherClusterInEtcd { ours, theirs })
        }
        None => Evidence::Member,
    }
}

async fn ask_peer(network: &PeerNetwork, node_id: u64, id: ClusterId) -> Evidence {
    let request = StatusRequest { node_id: NO_NODE, ..StatusRequest::default() };
    match nodes::request_status(network, &SystemClock::new(), node_id, request).await {
        Ok(peer) if is_running_member(&peer.status, Some(id)) => Evidence::Member,
        Err(StatusError::OtherCluster(reason)) => Evidence::OtherClusterOnPeer(reason),
        Ok(_) | Err(_) => Evidence::None,
    }
}
