//! Mirrors the cluster's keys into a [`View`], and applies each view to this node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::files::FileError;
use boomerang_core::JitteredBackoff;
use boomerang_core::locks::Mutex;
use etcd_client::{EventType, WatchOptions};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::client::{EtcdClient, EtcdConnector, backoff, key_change, sleep_backoff, with_timeout};
use super::view::View;
use crate::error::EtcdError;
use crate::files;
use crate::{Cluster, NodeInfo, PlacementTable};

/// Caches the last known placement, so that the node can start without etcd.
pub const CACHE_FILE: &str = "placement.json";
/// How often the watch checks its etcd member. Keepalive pings are too rare for that, and a
/// partitioned member responds to them.
const MEMBER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time allowed for etcd, or for the controller, to fail over. A longer gap is an outage.
pub(super) const FAILOVER_GRACE: Duration = Duration::from_secs(10);

/// What [`watch_all`] currently knows about etcd.
pub(crate) struct WatchHealth {
    /// Whether a watch stream is open.
    pub is_watching: bool,
    /// `None` while the watch sees a controller.
    pub controller_missing_since: Option<Instant>,
}

impl WatchHealth {
    pub fn new() -> Self {
        Self { is_watching: false, controller_missing_since: Some(Instant::now()) }
    }

    fn update(&mut self, is_watching: bool, sees_controller: bool) {
        self.is_watching = is_watching;
        let since = self.controller_missing_since.unwrap_or_else(Instant::now);
        self.controller_missing_since = (!sees_controller).then_some(since);
    }
}

/// Keeps `views` in sync with etcd. Runs until dropped.
pub(crate) async fn watch_all(
    link: EtcdConnector,
    views: watch::Sender<Arc<View>>,
    health: Arc<Mutex<WatchHealth>>,
) {
    let mut retry_backoff = backoff();
    let mut outage_logged = false;
    let mut lost_at = Instant::now();
    loop {
        let watching =
            watch_once(&link, &views, &health, lost_at, &mut outage_logged, &mut retry_backoff);
        let error = match Box::pin(watching).await {
            Ok(()) => EtcdError::Failed("the watch stream ended".into()),
            Err(error) => error,
        };
        if health.lock().is_watching {
            lost_at = Instant::now();
        }
        health.lock().update(false, false);
        if !outage_logged {
            tracing::warn!(%error, "etcd unavailable, placement is frozen but the node keeps serving");
            outage_logged = true;
        }
        sleep_backoff(&mut retry_backoff).await;
    }
}

/// Reads all keys, then applies their changes until the watch fails or ends. `lost_at` is when the
/// previous watch ended.
async fn watch_once(
    link: &EtcdConnector,
    views: &watch::Sender<Arc<View>>,
    health: &Mutex<WatchHealth>,
    lost_at: Instant,
    outage_logged: &mut bool,
    retry_backoff: &mut JitteredBackoff,
) -> Result<(), EtcdError> {
    let mut client = link.connect().await?;
    let mut view = client.view(link.keys.prefix()).await?;
    // After a mere switch to another etcd member, keep the times at which nodes went down, so that
    // `--node-grace` does not restart. After an outage, those nodes may have been up meanwhile.
    if lost_at.elapsed() < FAILOVER_GRACE {
        view.down.clone_from(&views.borrow().down);
    }
    view.update_down_nodes();
    views.send_replace(Arc::new(view.clone()));

    let options = WatchOptions::new().with_prefix().with_start_revision(view.read_revision + 1);
    let mut stream = with_timeout(client.raw.watch(link.keys.prefix(), Some(options))).await?;

    health.lock().update(true, view.controller.is_some());
    if std::mem::take(outage_logged) {
        tracing::info!("etcd is available again");
    }
    *retry_backoff = backoff();
    let mut member_failure = Box::pin(wait_for_member_failure(client.clone()));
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
            view.apply(&link.keys, &key_change(kv, event.event_type() == EventType::Put));
        }
        if !message.events().is_empty() {
            health.lock().update(true, view.controller.is_some());
            view.update_down_nodes();
            views.send_replace(Arc::new(view.clone()));
        }
    }
    Ok(())
}

async fn wait_for_member_failure(mut client: EtcdClient) -> EtcdError {
    loop {
        sleep(MEMBER_CHECK_INTERVAL).await;
        if let Err(error) = client.check_member().await {
            return error;
        }
    }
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
                    if cached.epoch > row.epoch
                        || (cached.epoch == row.epoch && *cached != row) =>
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
            self.nodes.retain(|node, _| {
                etcd_nodes.contains_key(node)
                    || self.table.values().any(|row| row.replica_on(*node).is_some())
            });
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
            return cluster.groups().fail(&error);
        }
        let mut updated_cache = cached.clone();
        updated_cache.update(&view);
        if updated_cache != cached {
            // Persist first. Otherwise the node could remove a replica, restart, and find that
            // replica still assigned in the cached table.
            if let Err(error) = files::save(data_dir.join(CACHE_FILE), updated_cache.clone()).await
            {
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

#[cfg(test)]
mod tests {
    use boomerang_base::clock::SystemClock;
    use boomerang_dispatch::{DispatchSettings, LeaderState};
    use boomerang_raft::groups::GroupsDeps;
    use boomerang_raft::identity::ClusterId;
    use boomerang_raft::log_retention::LogRetention;
    use boomerang_raft::{Groups, PeerNetwork};
    use boomerang_store::memory::MemoryDisk;
    use boomerang_store::writer::Writer;
    use futures::FutureExt;

    use super::*;
    use crate::etcd::view;
    use crate::fixed;
    use crate::lineage::Lineage;
    use crate::removed_stores::{RemovedStores, StoreRemoved};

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
        assert!(cluster.table().is_empty(), "the rows should not be applied");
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
