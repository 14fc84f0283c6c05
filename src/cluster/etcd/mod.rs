//! Placement through etcd. Nodes register under etcd leases, and one of them, the controller,
//! writes the table.
//!
//! Four long-running Tokio tasks do the work and resume after an etcd outage:
//!
//! - [`register`] claims this node's ID and keeps its etcd lease alive.
//! - [`watch_all`] mirrors every key under the cluster's prefix into a [`View`].
//! - [`sync_placement`] copies the view into [`Cluster`], and into a file used to start without
//!   etcd.
//! - [`controller`] plans and writes the rows, on the node that holds the controller key.
//!
//! ```text
//!   register --lease--> controller --rows--> etcd --watch--> View --> Cluster --> agent, converge
//!                                                              '--> placement.json
//! ```
//!
//! While etcd is unavailable, the view and the table stay unchanged. Placement is frozen, but
//! nothing else is blocked.

pub mod access;
pub mod controller;
pub mod probe;
pub(crate) mod recover;
pub mod register;
pub mod repair;
pub mod view;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use access::Access;
use boomerang_base::blocking;
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, JitteredBackoff};
use boomerang_raft::identity::ClusterId;
use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, EventType, GetOptions, WatchOptions,
};
use futures::stream::{FuturesUnordered, StreamExt};
use register::Registration;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use view::{DrainRow, KeyChange, Keys, View, wall_ms};

use crate::error_text::{status_text, with_root_cause};
use crate::files::FileError;
use crate::identity::IdentityError;
use crate::plan::{MoveError, NodeState, Nodes, move_replica};
use crate::recover::removed::StoreRemoved;
use crate::{Cluster, NodeInfo, PlacementTable, files};

/// Caches the last known placement, so that the node can start without etcd.
pub const CACHE_FILE: &str = "placement.json";
/// etcd counts as unavailable if a request takes longer than this.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between keepalive pings. etcd closes connections that ping more often than every five
/// seconds.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(6);
/// How long the last healthy endpoint is tried by itself, before all others are tried too.
const HEAD_START: Duration = Duration::from_millis(200);
/// How often the watch checks its etcd member. Keepalive pings are too rare for that, and a
/// partitioned member responds to them.
const MEMBER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time allowed for etcd, or for the controller, to fail over. A longer gap is an outage.
const FAILOVER_GRACE: Duration = Duration::from_secs(10);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, thiserror::Error)]
pub enum EtcdError {
    #[error("etcd did not respond within {RESPONSE_TIMEOUT:?}")]
    Timeout,
    #[error("etcd: {0}")]
    Failed(String),
    #[error(
        "the cluster was bootstrapped with {cluster} shards, but this node was started with \
         {ours}; use --shards {cluster} (the initial count, even if shards were added since) and \
         an empty --data-dir"
    )]
    ShardCountMismatch { cluster: u16, ours: u16 },
    #[error("the cluster's keys in etcd have format {0}, but this binary supports formats up to {format}", format = view::FORMAT)]
    UnsupportedFormat(u32),
    #[error(
        "node ID {0} belongs to another data directory, so this one is out of date. \
         Use the node's current --data-dir, or an empty one to rebuild the node"
    )]
    NodeIdTaken(u64),
    #[error(
        "the data directory has replicas, but the placement in etcd lists none of them: node {0} \
         was removed, or is from another cluster. Use an empty --data-dir or a different --cluster"
    )]
    ForeignReplicas(u64),
    #[error(
        "etcd has cluster {0}, but none of its nodes responds to this one. Start them, and check \
         that this node has their --peer-ca or cluster secret. To create a new cluster instead, \
         choose another --cluster name, or delete the old cluster's keys from etcd"
    )]
    NoMemberResponds(ClusterId),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Removed(#[from] StoreRemoved),
}

impl EtcdError {
    /// Whether retrying cannot help.
    pub fn is_permanent(&self) -> bool {
        !matches!(
            self,
            EtcdError::Timeout
                | EtcdError::Failed(_)
                | EtcdError::NoMemberResponds(_)
                | EtcdError::Identity(IdentityError::NotStored(_))
        )
    }
}

impl From<etcd_client::Error> for EtcdError {
    fn from(error: etcd_client::Error) -> Self {
        EtcdError::Failed(match &error {
            etcd_client::Error::GRpcStatus(status) => status_text(status),
            etcd_client::Error::TransportError(error) => with_root_cause("cannot connect", error),
            _ => error.to_string(),
        })
    }
}

/// The etcd endpoints, credentials and this cluster's key names. Cheap to clone.
#[derive(Clone)]
pub struct EtcdConnector {
    endpoints: Arc<Vec<String>>,
    /// The index of the endpoint that was last found healthy.
    preferred: Arc<AtomicUsize>,
    access: Arc<Access>,
    pub keys: Keys,
    /// Whether [`watch_all`] has an open watch stream.
    is_watching: Arc<AtomicBool>,
    /// `None` while [`watch_all`] sees a controller.
    controller_missing_since: Arc<Mutex<Option<Instant>>>,
}

impl EtcdConnector {
    pub fn new(endpoints: Vec<String>, access: Access, cluster: &str) -> Self {
        Self {
            endpoints: Arc::new(endpoints),
            preferred: Arc::default(),
            access: Arc::new(access),
            keys: Keys::new(cluster),
            is_watching: Arc::default(),
            controller_missing_since: Arc::new(Mutex::new(Some(Instant::now()))),
        }
    }

    /// Returns a client of one healthy etcd member. The client never switches to another member, so
    /// the caller must connect again after an error.
    pub(crate) async fn connect(&self) -> Result<Client, EtcdError> {
        let preferred = self.preferred.load(Ordering::Relaxed);
        let mut attempts = FuturesUnordered::new();
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            attempts.push(async move {
                if index != preferred {
                    sleep(HEAD_START).await;
                }
                (index, Box::pin(self.connect_to(endpoint)).await)
            });
        }
        let mut last_error = EtcdError::Timeout;
        while let Some((index, result)) = attempts.next().await {
            match result {
                Ok(client) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(client);
                }
                // A frozen member must not hide the error of the others, such as a wrong password.
                Err(EtcdError::Timeout) => {}
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn connect_to(&self, endpoint: &str) -> Result<Client, EtcdError> {
        let options = ConnectOptions::new()
            .with_connect_timeout(RESPONSE_TIMEOUT)
            .with_keep_alive(KEEPALIVE_INTERVAL, RESPONSE_TIMEOUT)
            .with_keep_alive_while_idle(true)
            // Make a partitioned etcd member return an error instead of stale data.
            .with_require_leader(true);
        let options = self.access.apply_to(options);
        let endpoints = [endpoint.to_owned()];
        let mut client = with_timeout(Client::connect(endpoints, Some(options))).await?;
        self.check_member(&mut client).await?;
        Ok(client)
    }

    /// Does a linearizable read, which succeeds only if the member is in contact with a quorum. The
    /// key is one of the cluster's, because the etcd user may have no access to others.
    async fn check_member(&self, client: &mut Client) -> Result<(), EtcdError> {
        with_timeout(client.get(self.keys.config(), None)).await?;
        Ok(())
    }

    async fn wait_for_member_failure(&self, mut client: Client) -> EtcdError {
        loop {
            sleep(MEMBER_CHECK_INTERVAL).await;
            if let Err(error) = self.check_member(&mut client).await {
                return error;
            }
        }
    }

    fn set_sees_controller(&self, sees_controller: bool) {
        let mut missing_since = self.controller_missing_since.lock();
        if sees_controller {
            *missing_since = None;
        } else if missing_since.is_none() {
            *missing_since = Some(Instant::now());
        }
    }
}

/// Awaits an etcd call with a timeout. The call is boxed, because etcd's futures are large and
/// would bloat the caller's future.
async fn with_timeout<T>(
    call: impl Future<Output = Result<T, etcd_client::Error>>,
) -> Result<T, EtcdError> {
    Ok(timeout(RESPONSE_TIMEOUT, Box::pin(call)).await.map_err(|_| EtcdError::Timeout)??)
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the value serializes to JSON")
}

/// Transaction condition: the key does not exist.
fn absent(key: String) -> Compare {
    Compare::create_revision(key, CompareOp::Equal, 0)
}

/// Transaction condition: the key was last modified at the given revision.
fn unchanged(key: String, revision: i64) -> Compare {
    Compare::mod_revision(key, CompareOp::Equal, revision)
}

/// Backoff between retries. It is jittered, because an etcd outage hits all nodes at once and their
/// retries should not coincide.
const fn backoff() -> JitteredBackoff {
    JitteredBackoff::new(BACKOFF_MIN, BACKOFF_MAX)
}

async fn sleep_backoff(backoff: &mut JitteredBackoff) {
    sleep(backoff.next(rand::random())).await;
}

/// Keeps `views` in sync with etcd. Runs until dropped.
pub async fn watch_all(link: EtcdConnector, views: watch::Sender<Arc<View>>) {
    let mut retry_backoff = backoff();
    let mut outage_logged = false;
    let mut lost_at = Instant::now();
    loop {
        let watching = watch_once(&link, &views, lost_at, &mut outage_logged, &mut retry_backoff);
        let error = match Box::pin(watching).await {
            Ok(()) => EtcdError::Failed("the watch stream ended".into()),
            Err(error) => error,
        };
        if link.is_watching.swap(false, Ordering::Relaxed) {
            lost_at = Instant::now();
        }
        link.set_sees_controller(false);
        if !outage_logged {
            tracing::warn!(%error, "etcd unavailable, placement is frozen but the node keeps serving");
            outage_logged = true;
        }
        sleep_backoff(&mut retry_backoff).await;
    }
}

/// `lost_at` is when the previous watch ended.
async fn watch_once(
    link: &EtcdConnector,
    views: &watch::Sender<Arc<View>>,
    lost_at: Instant,
    outage_logged: &mut bool,
    retry_backoff: &mut JitteredBackoff,
) -> Result<(), EtcdError> {
    let mut client = link.connect().await?;
    let response =
        with_timeout(client.get(link.keys.prefix(), Some(GetOptions::new().with_prefix()))).await?;
    let mut view = View::default();
    for kv in response.kvs() {
        let create_revision = kv.create_revision();
        let mod_revision = kv.mod_revision();
        view.apply(
            &link.keys,
            &KeyChange { key: kv.key(), value: Some(kv.value()), create_revision, mod_revision },
        );
    }
    // After an outage, count unregistered nodes as down only from now, because they may have been
    // up in the meantime. A switch to another etcd member must not restart `--node-grace`.
    if lost_at.elapsed() < FAILOVER_GRACE {
        view.down.clone_from(&views.borrow().down);
    }
    view.update_down_nodes();
    views.send_replace(Arc::new(view.clone()));
    let next_revision = response.header().map_or(0, |header| header.revision()) + 1;
    let options = WatchOptions::new().with_prefix().with_start_revision(next_revision);
    let mut stream = with_timeout(client.watch(link.keys.prefix(), Some(options))).await?;
    link.is_watching.store(true, Ordering::Relaxed);
    link.set_sees_controller(view.controller.is_some());
    if std::mem::take(outage_logged) {
        tracing::info!("etcd is available again");
    }
    *retry_backoff = backoff();
    let mut member_failure = Box::pin(link.wait_for_member_failure(client.clone()));
    loop {
        let message = tokio::select! {
            message = stream.message() => message?,
            error = &mut member_failure => return Err(error),
        };
        let Some(message) = message else { break };
        if message.canceled() {
            return Err(EtcdError::Failed(format!(
                "the watch was cancelled: {}",
                message.cancel_reason()
            )));
        }
        for event in message.events() {
            let Some(kv) = event.kv() else { continue };
            let value = (event.event_type() == EventType::Put).then(|| kv.value());
            let create_revision = kv.create_revision();
            let mod_revision = kv.mod_revision();
            view.apply(
                &link.keys,
                &KeyChange { key: kv.key(), value, create_revision, mod_revision },
            );
        }
        if !message.events().is_empty() {
            link.set_sees_controller(view.controller.is_some());
            view.update_down_nodes();
            views.send_replace(Arc::new(view.clone()));
        }
    }
    Ok(())
}

/// The last known nodes and table, stored so that the node can start without etcd.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedPlacement {
    pub nodes: BTreeMap<u64, NodeInfo>,
    pub table: PlacementTable,
}

impl CachedPlacement {
    pub fn read(data_dir: &std::path::Path) -> Result<Option<Self>, FileError> {
        files::read(&data_dir.join(CACHE_FILE))
    }

    /// Merges `view` into the cache. A row never reverts to an older epoch, because the replicas of
    /// that epoch may already have been removed.
    fn update(&mut self, view: &View) {
        for (group, row) in view.table() {
            match self.table.get(&group) {
                Some(cached)
                    if cached.epoch > row.epoch || cached.epoch == row.epoch && *cached != row =>
                {
                    tracing::error!(shard = %group, cached_epoch = cached.epoch, etcd_epoch = row.epoch, "ignoring stale or conflicting placement row in etcd");
                }
                _ => drop(self.table.insert(group, row)),
            }
        }
        let etcd_nodes = view.known_nodes();
        if view.config.is_some() {
            // Forget nodes that etcd no longer lists, unless they still have replicas assigned.
            // This is done only if the `config` key exists. Without that key, etcd has lost its
            // data and the cache is more accurate.
            let is_assigned = |node: u64| {
                self.table
                    .values()
                    .any(|row| row.replicas.iter().any(|assigned| assigned.node_id == node))
            };
            let is_forgotten = |node: &u64| !etcd_nodes.contains_key(node) && !is_assigned(*node);
            let removed: Vec<u64> = self.nodes.keys().copied().filter(is_forgotten).collect();
            removed.iter().for_each(|node| drop(self.nodes.remove(node)));
        }
        self.nodes.extend(etcd_nodes);
    }

    pub fn apply_to(&self, cluster: &Cluster) {
        for node in self.nodes.values().filter(|node| node.node_id != cluster.node_id()) {
            cluster.set_node(node.clone());
        }
        cluster.retain_nodes(|node| self.nodes.contains_key(&node));
        cluster.set_table(self.table.clone());
    }
}

/// Persists each new view and then applies it to `cluster`. Ignores the views of other clusters,
/// whose rows would make this node delete its replicas. Runs until dropped.
pub async fn sync_placement(
    mut cached: CachedPlacement,
    mut views: watch::Receiver<Arc<View>>,
    cluster: Cluster,
    data_dir: PathBuf,
) {
    let mut retry_backoff = backoff();
    loop {
        let own_view = views.wait_for(|view| view.belongs_to(cluster.id())).await;
        let Ok(view) = own_view.map(|view| view.clone()) else { return };
        // A removed node may still lead its old groups. If it applied the rows of the recovery, it
        // would add the revived replicas to those groups and overwrite their logs. A recovery
        // writes the removals first, so every view with such a row has them too.
        cluster.removed_stores().add(&view.removed_stores);
        if let Err(error) = cluster.removed_stores().check(cluster.lineage().store_id()).await {
            return cluster.groups().fail(&error.to_string());
        }
        let mut updated_cache = cached.clone();
        updated_cache.update(&view);
        if updated_cache != cached {
            let path = data_dir.join(CACHE_FILE);
            let stored = updated_cache.clone();
            let written = blocking::spawn(move || files::write(&path, &stored)).await;
            // Persist first. Otherwise the node could remove a replica, restart, and find that
            // replica still assigned in the cached table.
            if let Err(error) = written.expect("writing does not panic") {
                tracing::warn!(%error, "cannot persist placement, retrying before applying it");
                sleep_backoff(&mut retry_backoff).await;
                continue;
            }
            cached = updated_cache;
            cached.apply_to(&cluster);
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Builds the planner's node states. `is_lost` reports whether a node has been down for too long.
pub fn node_states(view: &View, cluster: &Cluster, is_lost: impl Fn(u64) -> bool) -> Nodes {
    let write_format = cluster.groups().formats().write_format();
    let state = |(node_id, info): (u64, NodeInfo)| {
        let alive = view.nodes.contains_key(&node_id);
        let draining = view.drains.contains(&node_id);
        let store_id = if node_id == cluster.node_id() {
            Some(cluster.lineage().store_id())
        } else {
            // Ignore a process that responds at the node's address but does not hold its ID.
            let holder = view.ids.get(&node_id);
            cluster
                .status(node_id)
                .filter(|peer| holder.is_some_and(|holder| holder.dir_id == peer.status.dir_id))
                .and_then(|peer| peer.status.lineage.as_ref().map(|lineage| lineage.store_id))
        };
        (
            node_id,
            NodeState {
                zone: info.zone,
                alive,
                draining,
                lost: !alive && is_lost(node_id),
                disk_low: cluster.groups().is_disk_low(node_id),
                outdated: info.format_known < write_format,
                store_id,
            },
        )
    };
    view.known_nodes().into_iter().map(state).collect()
}

/// Why an operator's placement request failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    #[error("node {0} not found")]
    UnknownNode(u64),
    #[error("node {0} is the last node that can host replicas")]
    LastNode(u64),
    #[error("node {0} is still running; stop it first")]
    StillRunning(u64),
    #[error("node {0} still has replicas assigned; drain it and wait until they have moved")]
    StillAssigned(u64),
    #[error(transparent)]
    CannotMove(#[from] MoveError),
    #[error("shard {0} is being moved or has no leader; try again later")]
    Moving(GroupId),
    #[error("the placement is static: replicas do not move")]
    Fixed,
    #[error("placement cannot be changed in single-node mode")]
    SingleNode,
    #[error("placement cannot be changed now: this node has not found its cluster in etcd")]
    NotRegistered,
    #[error("placement cannot be changed now: {0}")]
    Etcd(#[from] EtcdError),
}

/// Operator commands that change placement in etcd. Cheap to clone.
#[derive(Clone)]
pub struct EtcdControl {
    link: EtcdConnector,
    views: watch::Receiver<Arc<View>>,
    registration: watch::Receiver<Registration>,
    cluster: Cluster,
}

impl EtcdControl {
    pub fn new(
        link: EtcdConnector,
        views: watch::Receiver<Arc<View>>,
        registration: watch::Receiver<Registration>,
        cluster: Cluster,
    ) -> Self {
        Self { link, views, registration, cluster }
    }

    /// This cluster's keys. The view is empty while etcd has those of another cluster.
    pub fn view(&self) -> Arc<View> {
        self.own_view().unwrap_or_default()
    }

    fn own_view(&self) -> Result<Arc<View>, ControlError> {
        let view = self.views.borrow().clone();
        if view.belongs_to(self.cluster.id()) { Ok(view) } else { Err(ControlError::NotRegistered) }
    }

    /// Why this node cannot register, if it keeps serving regardless.
    pub fn rejection(&self) -> Option<String> {
        match &*self.registration.borrow() {
            Registration::Excluded(EtcdError::Identity(IdentityError::OtherClusterInEtcd {
                ours,
                theirs,
            })) => Some(format!("etcd has the keys of cluster {theirs}, not of this one ({ours})")),
            Registration::Excluded(error) => Some(error.to_string()),
            _ => None,
        }
    }

    /// Whether this node is connected to an etcd member that has a leader.
    pub fn is_reachable(&self) -> bool {
        self.link.is_watching.load(Ordering::Relaxed)
    }

    /// Why this node has no controller, unless that has lasted no longer than a failover.
    pub fn controller_problem(&self) -> Option<String> {
        if let Some(reason) = self.rejection() {
            return Some(format!("this node cannot register, because {reason}"));
        }
        let missing_since = (*self.link.controller_missing_since.lock())?;
        if missing_since.elapsed() < FAILOVER_GRACE {
            None
        } else if self.is_reachable() {
            Some("no node is the controller".to_owned())
        } else {
            Some("this node cannot reach etcd".to_owned())
        }
    }

    /// How many more nodes the shards need to have the configured number of replicas. A node that
    /// is down is not missing, but a drained one is.
    pub fn missing_nodes(&self) -> usize {
        let view = self.view();
        let replicas = view.config.as_ref().map_or(0, |config| usize::from(config.replicas));
        let nodes = self.cluster.nodes();
        let undrained = nodes.iter().filter(|node| !view.drains.contains(&node.node_id));
        replicas.saturating_sub(undrained.count())
    }

    /// Requests that all replicas be moved off the node and that no new ones be assigned to it.
    pub async fn drain(&self, node_id: u64) -> Result<(), ControlError> {
        let view = self.own_view()?;
        if !view.ids.contains_key(&node_id) {
            return Err(ControlError::UnknownNode(node_id));
        }
        let mut remaining_nodes =
            view.nodes.keys().filter(|node| **node != node_id && !view.drains.contains(node));
        if remaining_nodes.next().is_none() {
            return Err(ControlError::LastNode(node_id));
        }
        let mut client = self.link.connect().await?;
        let row = to_json(&DrainRow { since_ms: wall_ms() });
        with_timeout(client.put(self.link.keys.drain(node_id), row, None)).await?;
        Ok(())
    }

    pub async fn undrain(&self, node_id: u64) -> Result<(), ControlError> {
        if !self.own_view()?.ids.contains_key(&node_id) {
            return Err(ControlError::UnknownNode(node_id));
        }
        let mut client = self.link.connect().await?;
        with_timeout(client.delete(self.link.keys.drain(node_id), None)).await?;
        Ok(())
    }

    /// Removes the node permanently.
    pub async fn forget(&self, node_id: u64) -> Result<(), ControlError> {
        let view = self.own_view()?;
        if !view.ids.contains_key(&node_id) {
            return Err(ControlError::UnknownNode(node_id));
        }
        if view.nodes.contains_key(&node_id) {
            return Err(ControlError::StillRunning(node_id));
        }
        if view
            .table()
            .values()
            .any(|row| row.replicas.iter().any(|assigned| assigned.node_id == node_id))
        {
            return Err(ControlError::StillAssigned(node_id));
        }
        let keys = &self.link.keys;
        let deletes = [keys.id(node_id), keys.drain(node_id)]
            .map(|key| etcd_client::TxnOp::delete(key, None));
        // Check again in the transaction that the node is down, because it may have just
        // registered.
        let txn = etcd_client::Txn::new().when([absent(keys.node(node_id))]).and_then(deletes);
        let mut client = self.link.connect().await?;
        if !with_timeout(client.txn(txn)).await?.succeeded() {
            return Err(ControlError::StillRunning(node_id));
        }
        Ok(())
    }

    /// Moves a voter manually. This writes the row directly, bypassing the controller. If the
    /// controller writes the same row concurrently, the later of the two transactions fails its
    /// revision check.
    pub async fn move_replica(
        &self,
        group: GroupId,
        from: u64,
        to: u64,
    ) -> Result<(), ControlError> {
        let view = self.own_view()?;
        let nodes = node_states(&view, &self.cluster, |_| false);
        let row = move_replica(&view.table(), &nodes, group, from, to)?;
        let stored_row = &view.groups[&group];
        let key = self.link.keys.group(group);
        let put = etcd_client::TxnOp::put(key.clone(), to_json(&row), None);
        let txn =
            etcd_client::Txn::new().when([unchanged(key, stored_row.mod_revision)]).and_then([put]);
        let mut client = self.link.connect().await?;
        if !with_timeout(client.txn(txn)).await?.succeeded() {
            return Err(ControlError::Moving(group));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use boomerang_base::clock::SystemClock;
    use boomerang_dispatch::{DispatchSettings, LeaderState};
    use boomerang_raft::groups::GroupsDeps;
    use boomerang_raft::log_retention::LogRetention;
    use boomerang_raft::{Groups, PeerNetwork};
    use boomerang_store::memory::MemoryDisk;
    use boomerang_store::writer::Writer;
    use futures::FutureExt;

    use super::*;
    use crate::fixed;
    use crate::lineage::Lineage;
    use crate::recover::removed::RemovedStores;

    /// A view in which `node_id` has the only replica of every group.
    fn view_with_rows(epoch: u64, node_id: u64) -> View {
        let mut view = View::default();
        for (group, mut row) in fixed::single_node_table(1, node_id, 1) {
            row.epoch = epoch;
            view.groups
                .insert(group, view::Versioned { value: row, create_revision: 1, mod_revision: 1 });
        }
        view
    }

    #[test]
    fn cached_row_never_reverts() {
        let mut cached = CachedPlacement::default();
        cached.update(&view_with_rows(3, 1));
        cached.update(&view_with_rows(2, 1));
        assert!(cached.table.values().all(|row| row.epoch == 3));
        cached.update(&View::default());
        assert_eq!(cached.table.len(), 2, "rows missing from etcd should stay cached");
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(CachedPlacement::read(dir.path()).unwrap(), None);
        files::write(&dir.path().join(CACHE_FILE), &cached).unwrap();
        assert_eq!(CachedPlacement::read(dir.path()).unwrap(), Some(cached));
    }

    #[tokio::test]
    async fn removed_node_stops_without_applying_new_rows() {
        let dir = tempfile::tempdir().unwrap();
        let store = MemoryDisk::default().open();
        let (writer, _syncer) = Writer::manual(store.clone());
        let network = PeerNetwork::single_node("test", 2);
        let clock = Arc::new(SystemClock::new());
        let leader_state = LeaderState::new(store.clone(), clock, DispatchSettings::default(), 1);
        let lineage = Lineage::load(writer.clone()).unwrap();
        let groups = Box::pin(Groups::start(GroupsDeps {
            cluster: "test".into(),
            node_id: 2,
            store,
            writer,
            staging: dir.path().join("staging"),
            network: network.clone(),
            observer: leader_state.clone(),
            log_retention: LogRetention::default(),
        }));
        let cluster = Cluster::new(groups.await.unwrap(), network, leader_state, lineage);
        cluster.removed_stores().load(dir.path()).await.unwrap();

        let mut view = view_with_rows(9, 1);
        let store_id = cluster.lineage().store_id();
        view.removed_stores.insert(store_id);
        view.cluster_id = Some(ClusterId(7));
        cluster.network().identity().set_cluster_id(ClusterId(7));
        let (_, views) = watch::channel(Arc::new(view));
        let cached = CachedPlacement::default();
        let data_dir = dir.path().to_owned();
        sync_placement(cached, views, cluster.clone(), data_dir).await;
        assert!(cluster.table().borrow().is_empty(), "the rows should not be applied");
        let reason = cluster.groups().failed().now_or_never();
        assert_eq!(reason, Some(StoreRemoved.to_string()));
        let restarted = RemovedStores::default();
        restarted.load(dir.path()).await.unwrap();
        assert_eq!(restarted.all(), [store_id], "the removal should be saved");
    }

    #[test]
    fn node_is_forgotten_by_the_view_that_unassigns_it() {
        let mut cached = CachedPlacement::default();
        cached.nodes.insert(2, NodeInfo::with_peer_address(2, "node-2:1"));
        let config = Some(view::Config { format: view::FORMAT, shards: 1, replicas: 3 });
        cached.update(&View { config: config.clone(), ..view_with_rows(1, 2) });
        assert!(cached.nodes.contains_key(&2), "a node with replicas should stay");
        cached.update(&View { config, ..view_with_rows(2, 1) });
        assert!(cached.nodes.is_empty(), "{:?}", cached.nodes);
    }
}
