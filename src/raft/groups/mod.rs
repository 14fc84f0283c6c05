//! The Raft groups on this node, and the state that they share.
//!
//! - [`lifecycle`]: adds and removes replicas, and marks them as lost
//! - [`start`]: starts openraft for one replica
//! - [`supervisor`], [`purge`]: periodic maintenance and restarts
//! - [`repair`]: gets a stopped replica past the entry that it cannot apply
//! - [`fatal`]: stops the node after a storage error or a panic

mod fatal;
mod lifecycle;
mod purge;
mod repair;
mod start;
mod supervisor;

pub use self::fatal::PanicGuard;
pub(crate) use self::lifecycle::stored_groups;
pub use self::lifecycle::{FIRST_REPLICA, ReplicaInit};
pub use self::repair::SkipPreview;
pub use crate::error::GroupError;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use boomerang_base::opaque::Opaque;
use boomerang_core::GroupId;
use boomerang_core::locks::{Mutex, RwLock};
use boomerang_store::Store;
use boomerang_store::formats::Formats;
use boomerang_store::reclaim::Reclaimer;
use boomerang_store::writer::Writer;
use tokio::sync::watch;
use tokio::time::Instant;

use self::start::StateLock;
use crate::FailoverTimeout;
use crate::disk_space::DiskStatus;
use crate::group::{Group, RESPONSIVE_WINDOW, has_responded};
use crate::log_retention::LogRetention;
use crate::network::PeerNetwork;
use crate::state_machine::Observer;
use crate::types::{LogId, ReplicaId};

/// A replica that may lack votes or entries that it acknowledged. It never runs again, but its data
/// stays in the store until [`Groups::remove_replica`], in case no better copy survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostReplica {
    pub replica: ReplicaId,
    pub last_log_id: Option<LogId>,
}

/// Dependencies shared by all groups on a node.
pub struct GroupsDeps {
    pub cluster: String,
    pub node_id: u64,
    pub store: Store,
    pub writer: Writer,
    /// The directory that holds incoming snapshots until they are installed.
    pub staging: PathBuf,
    pub network: PeerNetwork,
    pub observer: Arc<dyn Observer>,
    pub log_retention: LogRetention,
}

struct GroupsInner {
    deps: GroupsDeps,
    groups: RwLock<BTreeMap<GroupId, Group>>,
    lost: RwLock<BTreeMap<GroupId, LostReplica>>,
    state_locks: Mutex<BTreeMap<GroupId, StateLock>>,
    /// The reason for the fatal error, once there is one.
    failed: watch::Sender<Option<String>>,
    /// Incremented whenever a group is added, removed or restarted.
    changes: watch::Sender<u64>,
    /// Serializes adding, removing and restarting groups.
    lifecycle_lock: tokio::sync::Mutex<()>,
    clock_skewed: Arc<AtomicBool>,
    disks: DiskStatus,
    /// Set if the previous run granted longer leases than this one does: when they have expired.
    longer_grants_until: Option<Instant>,
    /// See [`Groups::lease_age`].
    lease_age_ms: AtomicU64,
    isolated: watch::Sender<bool>,
    stopped_count: Arc<AtomicUsize>,
}

/// A handle to all groups on this node. Cheap to clone.
#[derive(Clone)]
pub struct Groups {
    inner: Arc<Opaque<GroupsInner>>,
}

/// A handle that does not keep the groups alive.
pub(crate) struct WeakGroups(Weak<Opaque<GroupsInner>>);

impl WeakGroups {
    /// Returns `None` once all [`Groups`] handles have been dropped.
    pub(crate) fn all(&self) -> Option<Vec<Group>> {
        Some(Groups { inner: self.0.upgrade()? }.all())
    }

    pub(crate) fn set_lease_age(&self, age: Duration) {
        if let Some(inner) = self.0.upgrade() {
            inner.lease_age_ms.store(millis(age), Ordering::Relaxed);
        }
    }

    pub(crate) fn set_isolated(&self, is_isolated: bool) {
        let Some(inner) = self.0.upgrade() else { return };
        if *inner.isolated.borrow() != is_isolated {
            inner.isolated.send_replace(is_isolated);
            if is_isolated {
                tracing::warn!("cannot reach a quorum of any shard, rejecting requests");
            } else {
                tracing::info!("reached a quorum, accepting requests again");
            }
        }
    }
}

impl Groups {
    pub fn get(&self, id: GroupId) -> Option<Group> {
        self.inner.groups.read().get(&id).cloned()
    }

    pub fn all(&self) -> Vec<Group> {
        self.inner.groups.read().values().cloned().collect()
    }

    pub(crate) fn deps(&self) -> &GroupsDeps {
        &self.inner.deps
    }

    pub fn lost_replica(&self, id: GroupId) -> Option<LostReplica> {
        self.inner.lost.read().get(&id).copied()
    }

    pub fn lost_replicas(&self) -> BTreeMap<GroupId, LostReplica> {
        self.inner.lost.read().clone()
    }

    /// The ID of the group's replica in this node's store, whether it is hosted or lost.
    pub fn stored_replica(&self, id: GroupId) -> Option<ReplicaId> {
        let hosted = self.get(id).map(|group| group.replica);
        hosted.or_else(|| self.lost_replica(id).map(|lost| lost.replica))
    }

    /// Like [`Groups::stored_replica`], for all groups.
    pub fn stored_replicas(&self) -> BTreeMap<GroupId, ReplicaId> {
        let hosted = self.all().into_iter().map(|group| (group.id, group.replica));
        hosted
            .chain(self.lost_replicas().into_iter().map(|(id, lost)| (id, lost.replica)))
            .collect()
    }

    fn insert(&self, group: Group) {
        self.inner.groups.write().insert(group.id, group);
        self.inner.changes.send_modify(|changes| *changes += 1);
    }

    /// Returns a counter that changes whenever a group is added, removed or restarted.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes.subscribe()
    }

    /// See [`Store::reclaimer`].
    pub fn reclaimer(&self) -> Option<&Reclaimer> {
        self.inner.deps.store.reclaimer()
    }

    /// See [`boomerang_store::corruption`].
    pub fn latent_corruption(&self) -> Option<&str> {
        self.inner.deps.store.latent_corruption().reason()
    }

    /// Sets whether this node's clock is too skewed for it to lead any group.
    pub fn set_clock_skewed(&self, skewed: bool) {
        self.inner.clock_skewed.store(skewed, Ordering::Release);
    }

    pub fn is_clock_skewed(&self) -> bool {
        self.inner.clock_skewed.load(Ordering::Acquire)
    }

    /// The age of this node's oldest unexpired leader lease (see [`crate::lease`]). A lease's age
    /// is the time since its last renewal. A high value is a sign of overload. Updated on every
    /// tick of [`crate::ticker`].
    pub fn lease_age(&self) -> Duration {
        Duration::from_millis(self.inner.lease_age_ms.load(Ordering::Relaxed))
    }

    pub fn network(&self) -> &PeerNetwork {
        &self.inner.deps.network
    }

    /// Whether all of this node's replicas are [cut off](Group::is_cut_off).
    pub fn isolated(&self) -> watch::Receiver<bool> {
        self.inner.isolated.subscribe()
    }

    pub fn node_id(&self) -> u64 {
        self.inner.deps.node_id
    }

    pub fn failover_timeout(&self) -> FailoverTimeout {
        self.inner.deps.network.failover_timeout()
    }

    pub fn formats(&self) -> &Formats {
        self.inner.deps.store.formats()
    }

    /// Whether any replica on this node has [stopped](crate::failure).
    pub fn has_stopped_replica(&self) -> bool {
        self.inner.stopped_count.load(Ordering::Acquire) > 0
    }

    /// Records this node's disk state. A node that is low on space accepts no new work, and a full
    /// one writes nothing.
    pub fn set_disk(&self, is_low: bool, is_full: bool) {
        self.inner.disks.set_full(is_full);
        self.inner.disks.set_low(self.node_id(), is_low);
    }

    /// Whether this node has the space to keep its replicas running, for example by receiving a
    /// snapshot. It may still be too low for new work.
    pub fn has_disk_space(&self) -> bool {
        !self.is_disk_low(self.node_id()) || self.inner.disks.has_minimum()
    }

    pub fn is_disk_low(&self, node_id: u64) -> bool {
        self.inner.disks.is_low(node_id)
    }

    pub fn disks(&self) -> &DiskStatus {
        &self.inner.disks
    }

    /// Checks whether the group's quorum depends on voters that are low on disk space, and if so
    /// returns their node IDs. Always returns `None` if this node does not lead the group.
    pub fn low_disk_nodes(&self, id: GroupId) -> Option<Vec<u64>> {
        self.inner.disks.low_nodes_blocking_quorum(|| {
            let Some(group) = self.get(id).filter(|group| group.leads(Duration::ZERO).is_some())
            else {
                return Vec::new();
            };
            let metrics = group.metrics();
            let is_responsive =
                |voter| voter == group.replica || has_responded(&metrics, voter, RESPONSIVE_WINDOW);
            let members = metrics.membership_config.membership();
            let voter = |voter| Some((members.get_node(&voter)?.node_id, is_responsive(voter)));
            members.voter_ids().filter_map(voter).collect()
        })
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("the duration fits in u64 milliseconds")
}
