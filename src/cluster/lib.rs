//! Replica placement, membership changes and rebalancing.
//!
//! A [`PlacementTable`] lists the desired replicas of each Raft group. It is derived from a
//! [`fixed`] peer list or stored in [`etcd`]. With etcd, one elected node, the controller, computes
//! the table ([`plan`]) and writes it. Each node hosts the replicas assigned to it ([`agent`]), and
//! each leader moves its group's membership toward the table ([`converge`]). [`rebalance`] migrates
//! slots between shards. [`relay`] sends attempts for a leader that cannot reach their receiver.
//! [`lost`] replaces the replicas of a node that has lost state. The [`watchdog`] detects that this
//! node has stalled, and [`health`] judges nodes by their statuses. [`recover`] rebuilds the groups
//! that have lost their quorum. [`comparisons`] finds replicas that have diverged.
//!
//! etcd is not on the request path. While it is unavailable, replicas stay where they are and the
//! cluster keeps serving.
//!
//! [`identity`] stops a node that belongs to another cluster, or is a copy of a running node.
//!
//! [`assembly`] wires this crate to the layers below, for both real and simulated nodes.

pub mod agent;
pub mod assembly;
pub mod clock_guard;
pub mod comparisons;
pub mod converge;
mod error_text;
pub mod etcd;
pub mod files;
pub mod fixed;
pub mod flags;
pub mod health;
pub mod identity;
pub mod lineage;
pub mod lost;
pub mod nodes;
pub mod outcomes;
mod peer_log;
pub mod plan;
pub mod rebalance;
pub mod recover;
pub mod relay;
pub mod state;
mod stuck;
pub mod verify;
pub mod watchdog;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_base::flags::InvalidFlag;
use boomerang_core::GroupId;
use boomerang_dispatch::propose::slots::SlotOwners;
use boomerang_raft::gate::trusts_old_state;
use boomerang_raft::groups::{FIRST_REPLICA, GroupError};
use boomerang_raft::{ReplicaId, ReplicaInit};
#[cfg(test)]
use boomerang_rocksdb_build as _;
use boomerang_schema::format::Format;
pub use converge::LeaderTransfer;
pub use etcd::ControlError;
use etcd::access::{Access, AccessSettings};
use etcd::register::{self, Registration};
use lost::OnLoss;
pub use nodes::{Digests, NodesService};
use serde::{Deserialize, Serialize};
pub use state::{Cluster, LeaderHint};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// A node's self-reported metadata. Addresses are the advertised `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    pub node_id: u64,
    pub peer: String,
    pub tcp: String,
    pub http: String,
    /// Failure domain. A group's replicas are spread across zones. Nodes with an empty zone count
    /// as one zone.
    pub zone: String,
    pub version: String,
    /// The newest storage format the node supports.
    pub format_known: Format,
}

impl NodeInfo {
    /// A node for which only the peer address is known.
    pub fn with_peer_address(node_id: u64, peer: &str) -> Self {
        let unknown = String::new;
        Self {
            node_id,
            peer: peer.to_owned(),
            tcp: unknown(),
            http: unknown(),
            zone: unknown(),
            version: unknown(),
            format_known: Format::OLDEST,
        }
    }
}

/// The assignment of one replica of a group to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaAssignment {
    pub replica: ReplicaId,
    pub node_id: u64,
    /// False for a learner. The system shard has a learner on every node that hosts none of its
    /// voters.
    pub voter: bool,
    /// The only store that may create this replica (see [`lost`]). [`lineage::NO_STORE`] if the
    /// replica may already exist in an unknown store. `None` without etcd.
    pub store_id: Option<u64>,
}

impl ReplicaAssignment {
    /// Whether the store with this ID may create the replica.
    fn belongs_to(&self, store_id: u64) -> bool {
        self.store_id.is_none_or(|owner| owner == store_id) || trusts_old_state()
    }
}

/// The desired replicas of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementRow {
    /// The row's version, which increases with every change. In epoch 1, the row's voters bootstrap
    /// the group.
    pub epoch: u64,
    /// The group's voters, followed by its learners. The first voter is the preferred leader.
    pub replicas: Vec<ReplicaAssignment>,
    /// The next replica ID to assign. It is greater than every ID the group has ever had, so IDs
    /// are never reused.
    pub next_replica: ReplicaId,
}

impl PlacementRow {
    /// The replica assigned to `node_id`, if any.
    pub fn replica_on(&self, node_id: u64) -> Option<ReplicaAssignment> {
        self.replicas.iter().find(|assigned| assigned.node_id == node_id).copied()
    }

    /// The row's voters, starting with the preferred leader.
    pub fn voters(&self) -> impl Iterator<Item = &ReplicaAssignment> {
        self.replicas.iter().filter(|assigned| assigned.voter)
    }

    fn allocate_replica_id(&mut self) -> ReplicaId {
        self.next_replica += 1;
        self.next_replica - 1
    }
}

/// The desired replicas of all groups.
pub type PlacementTable = BTreeMap<GroupId, PlacementRow>;

/// How long a node that already hosts replicas waits at startup for etcd to accept or reject its
/// registration. After that, it starts with the cached placement.
const ETCD_STARTUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between log messages while waiting.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Retry interval at startup for replicas that could not be hosted.
const HOST_RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub enum PlacementError {
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error(transparent)]
    File(#[from] files::FileError),
    #[error(transparent)]
    Fixed(#[from] fixed::FixedError),
    #[error(transparent)]
    Etcd(#[from] etcd::EtcdError),
    #[error(transparent)]
    Identity(#[from] identity::IdentityError),
    #[error(transparent)]
    Access(#[from] InvalidFlag),
    #[error(transparent)]
    Removed(#[from] recover::removed::StoreRemoved),
    #[error(
        "the data directory belongs to a cluster node; pass {0} as before, or use an empty \
         --data-dir"
    )]
    NotSingleNode(&'static str),
}

/// The source of the placement table.
#[derive(Debug, Clone, PartialEq, Eq)]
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
                let flags = [(fixed::BOOTSTRAP_FILE, "--peers"), (etcd::CACHE_FILE, "--etcd")];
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
            Self::Etcd { .. } => drop(etcd::CachedPlacement::read(data_dir)?),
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
    pub leader_transfer: Arc<dyn LeaderTransfer>,
}

/// Handle to the Tokio tasks that maintain placement. Dropping it aborts them.
pub struct PlacementHandle {
    tasks: JoinSet<()>,
    control: PlacementControl,
    /// The etcd lease to revoke on shutdown.
    lease: Option<(etcd::EtcdConnector, watch::Receiver<Registration>)>,
}

impl PlacementHandle {
    pub fn control(&self) -> PlacementControl {
        self.control.clone()
    }

    /// Stops the placement tasks and revokes the etcd lease, so other nodes see at once that this
    /// node is down.
    pub async fn stop(&mut self) {
        self.tasks.shutdown().await;
        let Some((link, registration)) = self.lease.take() else { return };
        let state = registration.borrow().clone();
        if let Registration::Registered(lease) = state {
            register::revoke_lease(&link, lease).await;
        }
    }
}

/// Operator interface to placement.
#[derive(Clone)]
pub enum PlacementControl {
    SingleNode,
    Fixed,
    Etcd(etcd::EtcdControl),
}

impl PlacementControl {
    /// Returns the etcd interface, or an error in the modes where placement cannot be changed.
    pub fn require_etcd(&self) -> Result<&etcd::EtcdControl, ControlError> {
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
    deps.cluster.set_node(deps.local_node.clone());
    deps.cluster.removed_stores().load(&deps.data_dir).await?;
    let is_standalone = deps.placement == Placement::SingleNode;
    if is_standalone {
        deps.placement.check_data_dir(&deps.data_dir)?;
    }
    identity::load(&deps.cluster, &deps.data_dir, is_standalone).await?;
    let mut handle = PlacementHandle {
        tasks: JoinSet::new(),
        control: PlacementControl::SingleNode,
        lease: None,
    };
    match &deps.placement {
        Placement::SingleNode => start_single_node(&deps, &mut handle.tasks).await?,
        Placement::Static { peers, replicas } => {
            start_fixed(&deps, peers, *replicas, &mut handle).await?
        }
        Placement::Etcd { endpoints, access, replicas, bootstrap_expect, node_grace } => {
            let link = etcd::EtcdConnector::new(
                endpoints.clone(),
                Access::read(access)?,
                deps.cluster.network().cluster(),
            );
            let options = EtcdOptions {
                link,
                replicas: *replicas,
                bootstrap_expect: *bootstrap_expect,
                grace: *node_grace,
            };
            start_etcd(&deps, options, &mut handle).await?;
        }
    }
    Ok(handle)
}

/// Polls on the urgent threads, because the watchdog needs the peers' statuses while other threads
/// may be blocked.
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
                return cluster.groups().fail(&error.to_string());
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

async fn start_fixed(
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
    let is_store_deleted = cluster.lineage().is_new()
        && !has_replicas
        && deps.data_dir.join(fixed::BOOTSTRAP_FILE).exists();
    if is_store_deleted || !groups.lost_replicas().is_empty() {
        return Err(fixed::FixedError::StateLost.into());
    }
    lost::start(cluster, &deps.clock, OnLoss::Stop, tasks).await?;
    if !cluster.removed_stores().all().is_empty() {
        return Err(fixed::FixedError::Recovered.into());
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
    follow_table(cluster, &deps.clock, &deps.leader_transfer, tasks).await;
    Ok(())
}

struct EtcdOptions {
    link: etcd::EtcdConnector,
    replicas: u16,
    bootstrap_expect: u16,
    grace: Duration,
}

async fn start_etcd(
    deps: &PlacementDeps,
    options: EtcdOptions,
    handle: &mut PlacementHandle,
) -> Result<(), PlacementError> {
    let cluster = &deps.cluster;
    let tasks = &mut handle.tasks;
    let dir_id = files::dir_id(&deps.data_dir)?;
    cluster
        .set_bootstrap_info(state::BootstrapInfo { dir_id: dir_id.clone(), ..Default::default() });
    let cached = etcd::CachedPlacement::read(&deps.data_dir)?;
    let stored = cluster.groups().stored_replicas();
    let has_replicas = !stored.is_empty();
    if let Some(cached) = &cached {
        cached.apply_to(cluster);
    }
    lost::start(cluster, &deps.clock, OnLoss::Rejoin, tasks).await?;
    let (view_tx, view) = watch::channel(Arc::default());
    let (registration_tx, mut registration) = watch::channel(Registration::Pending);
    let registrant = register::Registrant {
        link: options.link.clone(),
        local_node: deps.local_node.clone(),
        data_dir: deps.data_dir.clone(),
        dir_id,
        shards: deps.slots.initial_shards(),
        replicas: options.replicas,
        stored,
        cached: cached.as_ref().map(|cached| cached.table.clone()),
        cluster: cluster.clone(),
        clock: deps.clock.clone(),
        views: view.clone(),
        registration: registration_tx,
    };
    handle.control = PlacementControl::Etcd(etcd::EtcdControl::new(
        options.link.clone(),
        view.clone(),
        registration.clone(),
        cluster.clone(),
    ));
    handle.lease = Some((options.link.clone(), registration.clone()));
    let groups = cluster.groups();
    spawn_peer_polling(deps, tasks);
    tasks.spawn(groups.panic_guarded("etcd registration", register::stay_registered(registrant)));
    wait_for_registration(&mut registration, cached.is_some() && has_replicas).await?;
    tasks.spawn(groups.panic_guarded("etcd watch", etcd::watch_all(options.link.clone(), view_tx)));
    let sync = etcd::sync_placement(
        cached.unwrap_or_default(),
        view.clone(),
        cluster.clone(),
        deps.data_dir.clone(),
    );
    tasks.spawn(groups.panic_guarded("etcd placement sync", sync));
    let controller = etcd::controller::Controller {
        link: options.link,
        cluster: cluster.clone(),
        clock: deps.clock.clone(),
        slots: deps.slots.clone(),
        bootstrap_expect: options.bootstrap_expect.into(),
        grace: options.grace,
        views: view,
        registration,
    };
    tasks.spawn(controller.run_supervised());
    wait_for_table(cluster).await;
    // A new node records no leaders before it has a table.
    cluster.poll_now();
    follow_table(cluster, &deps.clock, &deps.leader_transfer, tasks).await;
    Ok(())
}

/// Waits for etcd to accept or reject this node. A node that `has_placement` from an earlier run
/// starts without etcd, unless etcd has shown that another process may be running as this node.
async fn wait_for_registration(
    registration: &mut watch::Receiver<Registration>,
    has_placement: bool,
) -> Result<(), etcd::EtcdError> {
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
        if !std::mem::replace(&mut is_logged, true) {
            tracing::info!("waiting for etcd to register this node");
        }
    }
}

/// Waits for the placement table. A new cluster has none until `--bootstrap-expect` nodes have
/// registered.
async fn wait_for_table(cluster: &Cluster) {
    let mut tables = cluster.table();
    while timeout(LOG_INTERVAL, tables.wait_for(|table| !table.is_empty())).await.is_err() {
        tracing::info!(
            "waiting for --bootstrap-expect nodes to register before shards are created"
        );
    }
}

/// Waits until this node hosts all its assigned replicas, then spawns into `tasks` the loops that
/// keep following the table. Does not wait for lost replicas, which may never be replaced.
pub async fn follow_table(
    cluster: &Cluster,
    clock: &Arc<dyn Clock>,
    leader_transfer: &Arc<dyn LeaderTransfer>,
    tasks: &mut JoinSet<()>,
) {
    loop {
        let table = cluster.table().borrow().clone();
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
        let _ = timeout(HOST_RETRY_INTERVAL, cluster.table().changed()).await;
    }
    let groups = cluster.groups();
    tasks.spawn(
        groups.panic_guarded("replica agent", agent::reconcile(cluster.clone(), clock.clone())),
    );
    tasks.spawn(groups.panic_guarded(
        "membership convergence",
        converge::converge(cluster.clone(), leader_transfer.clone()),
    ));
}
