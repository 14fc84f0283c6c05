//! Changes which replicas this node stores and runs.
//!
//! A replica is added, removed, marked as lost or revived only under `lifecycle_lock`. A *hosted*
//! replica runs. A [lost](LostReplica) one is only stored.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use boomerang_base::blocking;
use boomerang_base::files::if_found;
use boomerang_base::opaque::Opaque;
use boomerang_core::locks::{Mutex, RwLock};
use boomerang_core::{GroupId, SHARDS_MAX};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_schema::table::LogKey;
use boomerang_store::writer::Writer;
use boomerang_store::{LogWrite, Store};
use openraft::storage::RaftLogStorage as _;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Groups, GroupsDeps, GroupsInner, LostReplica, WeakGroups};
use crate::disk_space::DiskStatus;
use crate::error::GroupError;
use crate::group::Group;
use crate::lease::{stored_lease, stored_lease_write};
use crate::log_store::LogStore;
use crate::recover::Revival;
use crate::types::{Member, ReplicaId};
use crate::{recover, ticker};

/// The ID of the first replica of a new or restored group.
pub const FIRST_REPLICA: ReplicaId = 1;

/// How to initialize a replica that this node does not host yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaInit {
    /// Bootstrap a new group with this replica as its only voter. Its ID is [`FIRST_REPLICA`].
    SoleVoter,
    /// Bootstrap a new group as one of its initial voters. All of them must use identical
    /// `members`, and none may have been in the group before.
    InitialVoter { replica: ReplicaId, members: BTreeMap<ReplicaId, Member> },
    /// Join a group without bootstrapping it, and wait until its leader contacts this replica.
    Join { replica: ReplicaId },
}

impl ReplicaInit {
    fn replica(&self) -> ReplicaId {
        match self {
            ReplicaInit::SoleVoter => FIRST_REPLICA,
            ReplicaInit::InitialVoter { replica, .. } | ReplicaInit::Join { replica } => *replica,
        }
    }

    /// The initial members, if this bootstraps a new group.
    fn members(&self, replica: ReplicaId, node_id: u64) -> Option<BTreeMap<ReplicaId, Member>> {
        match self {
            ReplicaInit::SoleVoter => Some(BTreeMap::from([(replica, Member { node_id })])),
            ReplicaInit::InitialVoter { members, .. } => Some(members.clone()),
            ReplicaInit::Join { .. } => None,
        }
    }
}

impl Groups {
    /// Starts every replica found in the store, except the lost ones. Use [`Groups::host`] to add
    /// more.
    pub async fn start(deps: GroupsDeps) -> Result<Self, GroupError> {
        clear_staging(&deps.staging)?;
        let mut stored_replicas = Vec::new();
        let mut lost = BTreeMap::new();
        for id in stored_groups(&deps.store)? {
            if deps.store.get_log(&Key::log_retired(id))?.is_some() {
                erase(&deps.store, id).await?;
            }
            if let Some(replica) = deps.store.read_log(&Key::log_replica(id))? {
                if deps.store.get_log(&Key::log_lost(id))?.is_some() {
                    lost.insert(id, read_lost(&deps.writer, id, replica).await?);
                } else {
                    stored_replicas.push((id, replica));
                }
            }
        }
        let failover = deps.network.failover_timeout();
        let previous_lease = stored_lease(&deps.store)?;
        if failover.lease() > previous_lease {
            let written = deps.writer.write_log(vec![stored_lease_write(failover)]).await;
            written.map_err(|error| {
                GroupError::cannot(GroupId::SYSTEM, "record this node's --failover-timeout", error)
            })?;
        }
        let longer_grants_until =
            (previous_lease > failover.lease()).then(|| Instant::now() + previous_lease);
        let inner = GroupsInner {
            deps,
            groups: RwLock::default(),
            lost: RwLock::new(lost),
            state_locks: Mutex::default(),
            failed: watch::Sender::new(None),
            changes: watch::Sender::new(0),
            lifecycle_lock: tokio::sync::Mutex::default(),
            clock_skewed: Arc::default(),
            disks: DiskStatus::default(),
            longer_grants_until,
            lease_age_ms: AtomicU64::new(0),
            isolated: watch::Sender::new(false),
            stopped_count: Arc::default(),
        };
        let groups = Self { inner: Arc::new(Opaque::new(inner)) };
        let network = &groups.inner.deps.network;
        let ticker_task = ticker::run(WeakGroups(Arc::downgrade(&groups.inner)), network.clone());
        network.spawn_urgent(groups.panic_guarded("Raft ticker", ticker_task));
        let starts = stored_replicas
            .into_iter()
            .map(|(id, replica)| groups.start_group(id, replica, None, None));
        for group in futures::future::join_all(starts).await {
            groups.insert(group?);
        }
        Ok(groups)
    }

    /// Starts hosting a replica of group `id`. Idempotent for the same replica ID. Fails if this
    /// node hosts a different replica of the group, or still stores a lost one.
    pub async fn host(&self, id: GroupId, init: ReplicaInit) -> Result<Group, GroupError> {
        let _lifecycle = self.inner.lifecycle_lock.lock().await;
        let replica = init.replica();
        let members = init.members(replica, self.inner.deps.node_id);
        if let Some(group) = self.get(id) {
            if group.replica == replica {
                self.bootstrap(&group, members).await?;
                return Ok(group);
            }
            let reason = format!("this node already hosts replica {}", group.replica);
            return Err(GroupError::cannot(id, "add another replica on this node", reason));
        }
        if let Some(lost) = self.lost_replica(id) {
            let reason = format!("this node still stores the lost replica {}", lost.replica);
            return Err(GroupError::cannot(id, "start", reason));
        }
        // Erase anything left by an incomplete removal of an earlier replica. Otherwise the new
        // replica would inherit the earlier replica's vote.
        let store = &self.inner.deps.store;
        let stored_replica = store.read_log(&Key::log_replica(id))?;
        if store.get_log(&Key::log_retired(id))?.is_some()
            || stored_replica.is_some_and(|stored| stored != replica)
        {
            let _state_guard = self.lock_state(id).await?;
            erase(store, id).await?;
        }
        self.write_replica(id, replica).await?;
        let group = self.start_group(id, replica, members, None).await?;
        self.insert(group.clone());
        Ok(group)
    }

    /// Stops a replica that is no longer a member of its group and deletes its data. Its replica ID
    /// must never be reused.
    pub async fn remove_replica(&self, id: GroupId) -> Result<(), GroupError> {
        let _lifecycle = self.inner.lifecycle_lock.lock().await;
        let Some(replica) = self.stored_replica(id) else { return Ok(()) };
        self.stop_replica(id).await;
        // Wait for the state machine to finish its backlog, because anything it wrote after the
        // erasure would never be deleted. There is no timeout: the group is no longer hosted, so
        // nothing would retry the removal.
        let lock = self.inner.state_locks.lock().entry(id).or_default().mutex.clone();
        drop(lock.lock().await);
        let state_guard = self.lock_state(id).await?;
        let store = &self.inner.deps.store;
        // Write the removal marker first. If the node crashes before the data is erased, the next
        // start finds the marker and completes the removal.
        let marker = LogWrite::Put(Key::log_retired(id).into(), Vec::new());
        self.write_log(id, vec![marker], "remove its replica").await?;
        if !Fault::LeakReplicaData.is_on() {
            erase(store, id).await?;
        }
        drop(state_guard);
        self.inner.lost.write().remove(&id);
        self.inner.deps.observer.replaced(id);
        tracing::info!(shard = %id, replica, "replica removed");
        Ok(())
    }

    async fn stop_replica(&self, id: GroupId) {
        let Some(group) = self.inner.groups.write().remove(&id) else { return };
        self.inner.changes.send_modify(|changes| *changes += 1);
        let _ = group.raft.shutdown().await;
    }

    /// Durably marks the hosted replicas as lost, and stops them. `only` limits that to some
    /// groups. `writes` are stored atomically with the markers.
    pub async fn mark_lost(
        &self,
        only: Option<&BTreeSet<GroupId>>,
        mut writes: Vec<LogWrite>,
    ) -> Result<(), GroupError> {
        let _lifecycle = self.inner.lifecycle_lock.lock().await;
        let mut groups = self.all();
        groups.retain(|group| only.is_none_or(|ids| ids.contains(&group.id)));
        for group in &groups {
            writes.push(LogWrite::Put(Key::log_lost(group.id).into(), Vec::new()));
        }
        self.write_log(GroupId::SYSTEM, writes, "mark this node's replicas as lost").await?;
        for group in groups {
            // List the replica as lost before it stops, so that `stored_replica` never misses it.
            let lost = read_lost(&self.inner.deps.writer, group.id, group.replica).await?;
            self.inner.lost.write().insert(group.id, lost);
            self.stop_replica(group.id).await;
        }
        Ok(())
    }

    /// Starts the group with this node's lost replica, under a new ID, as its only member. The
    /// entries that the replica lacks are lost, and no other replica of the group may run again.
    /// Idempotent. See [`crate::recover`].
    pub async fn revive(&self, id: GroupId, revival: Revival) -> Result<(), GroupError> {
        let _lifecycle = self.inner.lifecycle_lock.lock().await;
        let deps = &self.inner.deps;
        let replica = revival.replica;
        let error = |reason| GroupError::cannot(id, "be rebuilt", reason);
        match self.get(id).map(|group| group.replica) {
            Some(hosted) if hosted == replica => return Ok(()),
            Some(hosted) => return Err(error(format!("replica {hosted} is running"))),
            None => {}
        }
        let state_guard = self.lock_state(id).await?;
        if deps.store.get_log(&Key::log_retired(id))?.is_some() {
            erase(&deps.store, id).await?;
        }
        if recover::last_log(&deps.store, id)? != revival.last_log {
            return Err(error("its log has changed since the plan was made".to_owned()));
        }
        let writes = recover::revival_writes(&deps.store, id, deps.node_id, revival)?;
        self.write_log(id, writes, "be rebuilt").await?;
        drop(state_guard);
        // The store no longer matches the list of lost replicas, so a failure here is fatal.
        let started = self.start_group(id, replica, None, None).await;
        self.insert(started.inspect_err(|reason| self.fail(&reason))?);
        self.inner.lost.write().remove(&id);
        tracing::warn!(shard = %id, replica, "shard rebuilt with this replica as its only voter");
        Ok(())
    }

    /// Stops every group and flushes the state. Groups without other voters first apply their whole
    /// log, so they need no replay at the next start.
    pub async fn stop(&self) -> Result<(), GroupError> {
        let stops = self.all().into_iter().map(|group| async move {
            if !group.has_other_voters() {
                group.apply_all().await;
            }
            group.raft.shutdown().await
        });
        for stopped in futures::future::join_all(stops).await {
            if let Err(error) = stopped {
                tracing::warn!(%error, "Raft group did not stop cleanly");
            }
        }
        let store = self.inner.deps.store.clone();
        let written = self.inner.deps.writer.wait_until_written().await;
        written.map_err(|error| GroupError::cannot(GroupId::SYSTEM, "stop", error))?;
        blocking::spawn(move || store.flush_state(true))
            .await
            .expect("the flush should not panic")?;
        Ok(())
    }

    /// Persists the replica ID. This must happen before the replica can vote.
    async fn write_replica(&self, id: GroupId, replica: ReplicaId) -> Result<(), GroupError> {
        let format = self.inner.deps.store.formats().write_format();
        let row = LogWrite::put(Key::log_replica(id), format, &replica);
        self.write_log(id, vec![row], "store its replica id").await
    }

    /// Returns once `changes` and all earlier log writes are durable.
    async fn write_log(
        &self,
        group: GroupId,
        changes: Vec<LogWrite>,
        action: &'static str,
    ) -> Result<(), GroupError> {
        let written = self.inner.deps.writer.write_log(changes).await;
        written.map_err(|error| GroupError::cannot(group, action, error))
    }
}

/// Returns the groups that have rows in the log.
pub(crate) fn stored_groups(store: &Store) -> Result<Vec<GroupId>, StoreError> {
    let mut from = Key::log_vote(GroupId::SYSTEM);
    let until = Key::log_end(GroupId(SHARDS_MAX));
    let mut groups = Vec::new();
    while let Some((key, _)) = store.scan_log(&from, &until, 1)?.pop() {
        let (group, _) = LogKey::parse(&key)
            .ok_or_else(|| StoreError::corrupt("the log", "unrecognized key"))?;
        groups.push(group);
        from = Key::log_vote(GroupId(group.0 + 1));
    }
    Ok(groups)
}

/// Describes a lost replica from its stored log.
async fn read_lost(
    writer: &Writer,
    id: GroupId,
    replica: ReplicaId,
) -> Result<LostReplica, GroupError> {
    let mut log = LogStore::new(id, writer.clone());
    let state = log
        .get_log_state()
        .await
        .map_err(|error| GroupError::cannot(id, "read the log of its lost replica", error))?;
    Ok(LostReplica { replica, last_log_id: state.last_log_id })
}

/// Deletes all data of a removed replica. The removal marker is deleted last, along with the log.
async fn erase(store: &Store, id: GroupId) -> Result<(), StoreError> {
    let store = store.clone();
    let erased = blocking::spawn(move || {
        let (from, until) = Key::group_range(id);
        store.write_state([(from.clone(), Write::DeleteRange(until.clone()))])?;
        store.flush_state(true)?;
        store.write_log(vec![LogWrite::DeleteRange(from, until)])?;
        store.sync_log()
    });
    erased.await.expect("erasing a replica should not panic")
}

/// Deletes partial snapshots left by a killed process. Their names are never reused, so nothing
/// else would remove them.
fn clear_staging(dir: &Path) -> Result<(), GroupError> {
    let removed = if_found(std::fs::remove_dir_all(dir)).map(drop);
    removed.map_err(|source| GroupError::Staging { path: dir.display().to_string(), source })
}
