//! Registers this node in etcd: checks the cluster ID and configuration, claims the node ID, and
//! holds the etcd lease that marks the node as up. The node registers again if its keys disappear.
//!
//! A node without a cluster ID takes the one in etcd, but only once a member of that cluster has
//! responded to it. A node with other peer credentials therefore never registers.
//!
//! A node ID is bound to one data directory, which gets a random ID before the node first contacts
//! etcd. A process may take the node ID over only when the previous one is gone: it has no etcd
//! lease, and no peer hears from it. Its directory must also be the bound one, or one of these:
//!
//! - It is empty.
//! - It has a replica that has not been replaced. The holder was then an empty directory that was
//!   used by mistake, or the binding comes from an old etcd backup.
//!
//! Any other directory is rejected, and a node that still runs on it stops. A store that a recovery
//! has [removed](crate::removed_stores) is rejected before any of these rules apply.
//!
//! These rules keep two processes from competing for one node ID. Raft's safety does not depend on
//! them, because the new directory never creates the old one's replicas (see [`crate::lost`]).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_core::GroupId;
use boomerang_faults::Fault;
use boomerang_raft::ReplicaId;
use boomerang_raft::identity::ClusterId;
use etcd_client::{Compare, DeleteOptions, PutOptions, TxnOp};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::client::{
    EtcdClient, EtcdConnector, absent, backoff, put, sleep_backoff, to_json, unchanged,
    with_timeout,
};
use super::view::{ClusterRow, Config, FORMAT, IdRow, Versioned, View};
use crate::error::{EtcdError, IdentityError};
use crate::identity::{self, TAKEOVER_TIMEOUT};
use crate::nodes::poll_peers_once;
use crate::peer_log::LOG_INTERVAL;
use crate::{Cluster, NodeInfo, PlacementRow, PlacementTable};

/// Lifetime of the etcd lease. A node that does not renew its lease for this long counts as down.
const LEASE_SECONDS: i64 = 5;
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long a registration may take to appear in the view.
const VIEW_LAG_MAX: Duration = Duration::from_secs(2);
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The identity and settings that this node registers with.
pub struct Registrant {
    pub link: EtcdConnector,
    pub local_node: NodeInfo,
    pub data_dir: PathBuf,
    pub dir_id: String,
    pub shards: u16,
    pub replicas: u16,
    /// The replicas found in the store at startup, including lost ones.
    pub stored: BTreeMap<GroupId, ReplicaId>,
    /// The placement table found in the data directory at startup.
    pub cached: Option<PlacementTable>,
    pub cluster: Cluster,
    pub clock: Arc<dyn Clock>,
    pub views: watch::Receiver<Arc<View>>,
    pub registration: watch::Sender<Registration>,
}

#[derive(Debug, Clone)]
pub enum Registration {
    /// Not registered yet, or etcd cannot be reached.
    Pending,
    /// Waiting for another process that has the node ID to be gone.
    TakingOver,
    /// Registered under this lease ID.
    Registered(i64),
    /// Rejected, but the node keeps serving with frozen placement, and keeps trying.
    Excluded(EtcdError),
    /// Rejected, and the node stops.
    Rejected(EtcdError),
}

/// Registers the node, and registers again whenever its lease or its keys are lost. Runs until
/// dropped, or until a rejection stops the node.
pub async fn stay_registered(registrant: Registrant) {
    let registration = &registrant.registration;
    let mut retry_backoff = backoff();
    let mut next_log_at = Instant::now();
    let mut last_lease = None;
    loop {
        match Box::pin(registrant.register(last_lease)).await {
            Ok((client, lease)) => {
                last_lease = Some(lease);
                registration.send_if_modified(|state| {
                    let previous = std::mem::replace(state, Registration::Registered(lease));
                    !matches!(previous, Registration::Registered(same) if same == lease)
                });
                retry_backoff = backoff();
                tokio::select! {
                    error = keep_alive(client, lease) => {
                        tracing::info!(%error, "cannot renew the etcd lease, registering again");
                    }
                    () = registrant.keys_changed() => continue,
                }
            }
            Err(error) if registrant.must_stop(&error, last_lease.is_some()) => {
                tracing::error!(%error, "the cluster rejected this node");
                registrant.cluster.groups().fail(&error);
                registration.send_replace(Registration::Rejected(error));
                return;
            }
            Err(error) => {
                if Instant::now() >= next_log_at {
                    tracing::warn!(%error, "this node is not registered in etcd yet");
                    next_log_at = Instant::now() + 6 * LOG_INTERVAL;
                }
                registration.send_replace(match error.is_permanent() {
                    true => Registration::Excluded(error),
                    false => Registration::Pending,
                });
            }
        }
        sleep_backoff(&mut retry_backoff).await;
    }
}

/// Revokes the lease, so that other nodes do not have to wait for it to expire.
pub async fn revoke_lease(link: &EtcdConnector, lease: i64) {
    let revoke = async { with_timeout(link.connect().await?.raw.lease_revoke(lease)).await };
    if let Err(error) = revoke.await {
        tracing::debug!(%error, "cannot revoke etcd lease, leaving it to expire");
    }
}

async fn keep_alive(mut client: EtcdClient, lease: i64) -> EtcdError {
    let renewal = async {
        let (mut keeper, mut responses) = with_timeout(client.raw.lease_keep_alive(lease)).await?;
        loop {
            sleep(LEASE_RENEW_INTERVAL).await;
            with_timeout(keeper.keep_alive()).await?;
            let renewal = with_timeout(responses.message()).await?;
            if renewal.is_none_or(|renewal| renewal.ttl() <= 0) {
                return Err::<(), EtcdError>(EtcdError::Failed("the lease has expired".into()));
            }
        }
    };
    renewal.await.expect_err("the loop only exits on error")
}

/// Transaction condition: the key is still as it was read.
fn as_read<T>(key: String, row: Option<&Versioned<T>>) -> Compare {
    unchanged(key, row.map_or(0, |row| row.mod_revision))
}

/// Returns `lease` if it has not expired, and otherwise a new one. Keeping the lease keeps the
/// node up, and the controller in place, when an etcd member fails.
async fn renew_or_grant(client: &mut EtcdClient, lease: Option<i64>) -> Result<i64, EtcdError> {
    if let Some(lease) = lease
        && with_timeout(client.raw.lease_time_to_live(lease, None)).await?.ttl() > 0
    {
        return Ok(lease);
    }
    Ok(with_timeout(client.raw.lease_grant(LEASE_SECONDS, None)).await?.id())
}

fn keys_changed_error() -> EtcdError {
    EtcdError::Failed("the keys changed during registration".into())
}

impl Registrant {
    /// Whether `error` stops the node. Unless its store was removed, a node that has registered
    /// before keeps running while its peers accept it, whatever is written to etcd.
    fn must_stop(&self, error: &EtcdError, has_registered: bool) -> bool {
        let is_accepted = self.cluster.is_accepted();
        match error {
            EtcdError::Removed(_) => true,
            EtcdError::NodeIdTaken(_) | EtcdError::Identity(IdentityError::NodeIdInUse(_)) => {
                !has_registered || !is_accepted
            }
            EtcdError::Identity(IdentityError::OtherClusterInEtcd { .. }) => {
                // Nodes with wrong volumes accept each other, but the remaining nodes reject them.
                let is_undisputed = is_accepted && self.cluster.foreign_peers().is_empty();
                !has_registered && !is_undisputed
            }
            _ => !has_registered && error.is_permanent(),
        }
    }

    /// Resolves when etcd no longer has this node's registration, or has a new cluster ID.
    async fn keys_changed(&self) {
        let node_id = self.local_node.node_id;
        let is_registered = |view: &Arc<View>| {
            ClusterId::same(self.cluster.id(), view.cluster_id)
                && view.config.is_some()
                && view.nodes.contains_key(&node_id)
                && view.ids.get(&node_id).is_some_and(|holder| holder.dir_id == self.dir_id)
        };
        let mut views = self.views.clone();
        if timeout(VIEW_LAG_MAX, views.wait_for(is_registered)).await.is_ok() {
            let _ = views.wait_for(|view| !is_registered(view)).await;
        }
    }

    /// `last_lease` is `None` until this process has registered once.
    async fn register(&self, last_lease: Option<i64>) -> Result<(EtcdClient, i64), EtcdError> {
        let node_id = self.local_node.node_id;
        let keys = &self.link.keys;
        let is_first_registration = last_lease.is_none();
        let mut client = self.link.connect().await?;
        let mut cluster_row = client.read::<ClusterRow>(keys.cluster_id()).await?;
        let etcd_id = cluster_row.as_ref().map(|row| row.value.id);
        if let Some((ours, theirs)) = ClusterId::conflict(self.cluster.id(), etcd_id) {
            return Err(IdentityError::OtherClusterInEtcd { ours, theirs }.into());
        }
        let store_id = self.cluster.lineage().store_id();
        if client.get(keys.removed(store_id)).await?.is_some() {
            self.cluster.removed_stores().add(&[store_id]);
        }
        self.cluster.removed_stores().check(store_id).await?;
        if is_first_registration && !self.stored.is_empty() {
            self.check_replicas_belong(&mut client).await?;
        }
        match (self.cluster.id(), &cluster_row) {
            (Some(id), None) => cluster_row = Some(self.write_cluster_id(&mut client, id).await?),
            (None, Some(row)) => self.check_member_responds(&mut client, &row.value).await?,
            _ => {}
        }
        self.check_config(&mut client).await?;
        let mut conditions = self.check_node_id(&mut client, is_first_registration).await?;
        conditions.push(as_read(keys.cluster_id(), cluster_row.as_ref()));
        if let Some(id) = etcd_id.filter(|_| self.cluster.id().is_none()) {
            identity::join(&self.cluster, &self.data_dir, id).await?;
        }
        let lease = renew_or_grant(&mut client, last_lease).await?;
        let lease_options = Some(PutOptions::new().with_lease(lease));
        let id_row = IdRow { dir_id: self.dir_id.clone(), node: self.local_node.clone() };
        let puts = [
            put(keys.id(node_id), &id_row),
            TxnOp::put(keys.node(node_id), to_json(&self.local_node), lease_options),
        ];
        client.commit(conditions, puts).await?.ok_or_else(keys_changed_error)?;
        if last_lease != Some(lease) {
            tracing::info!(node = node_id, "registered in etcd");
        }
        Ok((client, lease))
    }

    /// Writes this node's cluster ID into an etcd that has none. The nodes that registered before
    /// may be anyone's, so their keys are deleted, and they register again under this ID.
    async fn write_cluster_id(
        &self,
        client: &mut EtcdClient,
        id: ClusterId,
    ) -> Result<Versioned<ClusterRow>, EtcdError> {
        // A peer must confirm the ID first, or one node with a wrong volume could lock all the
        // others out. The last survivor of a cluster has no such peer, so it writes the ID after a
        // timeout.
        let is_unopposed =
            self.cluster.uptime() >= TAKEOVER_TIMEOUT && self.cluster.foreign_peers().is_empty();
        if !self.cluster.is_alone() && !self.cluster.has_member(id) && !is_unopposed {
            let reason = "it has no cluster ID, and no other node has confirmed this node's yet";
            return Err(EtcdError::Failed(reason.into()));
        }
        let keys = &self.link.keys;
        let with_prefix = || Some(DeleteOptions::new().with_prefix());
        let value = ClusterRow { id, founders: Vec::new() };
        let mut writes = vec![
            put(keys.cluster_id(), &value),
            TxnOp::delete(keys.controller(), None),
            TxnOp::delete(keys.ids_prefix(), with_prefix()),
            TxnOp::delete(keys.nodes_prefix(), with_prefix()),
        ];
        if self.read_rows(client).await?.is_empty() {
            writes.push(put(keys.config(), &self.config()));
        }
        let Some(revision) = client.commit([absent(keys.cluster_id())], writes).await? else {
            return Err(EtcdError::Failed("another node wrote the cluster ID first".into()));
        };
        tracing::warn!(cluster_id = %id, "etcd has no cluster ID, writing this node's");
        Ok(Versioned { value, create_revision: revision, mod_revision: revision })
    }

    /// Checks that this node, which has no cluster ID, may join the cluster in `row`.
    async fn check_member_responds(
        &self,
        client: &mut EtcdClient,
        row: &ClusterRow,
    ) -> Result<(), EtcdError> {
        if row.founders.contains(&self.dir_id) {
            return Ok(());
        }
        self.poll_known_nodes(client).await?;
        // A response that the node ID is in use also comes from a member. `check_node_id` reports
        // it.
        if self.cluster.has_member(row.id) || self.cluster.is_node_id_in_use() {
            return Ok(());
        }
        Err(EtcdError::NoMemberResponds(row.id))
    }

    /// Requests the status of every node that has claimed an ID.
    async fn poll_known_nodes(&self, client: &mut EtcdClient) -> Result<(), EtcdError> {
        for IdRow { node, .. } in client.view(&self.link.keys.ids_prefix()).await?.ids.into_values()
        {
            // A node that follows etcd may already know a newer address.
            if node.node_id != self.local_node.node_id
                && (self.cluster.id().is_none() || self.cluster.node(node.node_id).is_none())
            {
                self.cluster.set_node(node);
            }
        }
        poll_peers_once(&self.cluster, &*self.clock).await;
        Ok(())
    }

    fn config(&self) -> Config {
        Config { format: FORMAT, shards: self.shards, replicas: self.replicas }
    }

    /// Checks this node's settings against the cluster configuration, which the first node to
    /// register writes.
    async fn check_config(&self, client: &mut EtcdClient) -> Result<(), EtcdError> {
        let key = self.link.keys.config();
        let write = put(key.clone(), &self.config());
        if client.commit([absent(key.clone())], [write]).await?.is_some() {
            return Ok(());
        }
        let config = client.read::<Config>(key).await?.ok_or_else(keys_changed_error)?.value;
        if config.format > FORMAT {
            return Err(EtcdError::UnsupportedFormat { found: config.format, supported: FORMAT });
        }
        if config.shards != self.shards {
            return Err(EtcdError::ShardCountMismatch {
                cluster: config.shards,
                ours: self.shards,
            });
        }
        if config.replicas != self.replicas {
            let cluster = config.replicas;
            let configured = self.replicas;
            tracing::warn!(
                cluster,
                configured,
                "--replicas differs from the cluster's setting, using the cluster's"
            );
        }
        Ok(())
    }

    /// Checks that this data directory may hold the node ID, and waits for any other process that
    /// has it to be gone. Returns the transaction conditions under which the check remains valid.
    async fn check_node_id(
        &self,
        client: &mut EtcdClient,
        is_first_registration: bool,
    ) -> Result<Vec<Compare>, EtcdError> {
        let node_id = self.local_node.node_id;
        let keys = &self.link.keys;
        let started = Instant::now();
        loop {
            let binding = client.read::<IdRow>(keys.id(node_id)).await?;
            let running = client.read::<NodeInfo>(keys.node(node_id)).await?;
            let is_ours = binding.as_ref().is_some_and(|row| row.value.dir_id == self.dir_id);
            if binding.is_some()
                && !is_ours
                && !self.may_take_over(client, is_first_registration).await?
            {
                return Err(EtcdError::NodeIdTaken(node_id));
            }
            // A lease with this node's own address is left over from before a restart.
            let has_other_lease = running.as_ref().is_some_and(|running| {
                running.value.peer != self.local_node.peer || (binding.is_some() && !is_ours)
            });
            // A node that has lost only its connection to etcd keeps serving.
            let is_in_use = has_other_lease || self.cluster.is_node_id_in_use();
            if !is_in_use || (is_ours && Fault::AdmitClones.is_on()) {
                return Ok(vec![
                    as_read(keys.id(node_id), binding.as_ref()),
                    as_read(keys.node(node_id), running.as_ref()),
                ]);
            }
            // A new etcd leader extends every lease, including that of a dead node.
            let time_limit = if self.cluster.is_node_id_in_use() {
                TAKEOVER_TIMEOUT
            } else {
                2 * TAKEOVER_TIMEOUT
            };
            if started.elapsed() >= time_limit {
                return Err(IdentityError::NodeIdInUse(node_id).into());
            }
            let previous = self.registration.send_replace(Registration::TakingOver);
            if !matches!(previous, Registration::TakingOver) {
                tracing::warn!(
                    node = node_id,
                    "another process has this node ID, waiting for it to be gone"
                );
            }
            sleep(TAKEOVER_POLL_INTERVAL).await;
            self.poll_known_nodes(client).await?;
        }
    }

    /// Whether this data directory may take the node ID over from one that is gone.
    async fn may_take_over(
        &self,
        client: &mut EtcdClient,
        is_first_registration: bool,
    ) -> Result<bool, EtcdError> {
        let node_id = self.local_node.node_id;
        let rows = self.read_rows(client).await?;
        if !is_first_registration {
            let table = self.cluster.table();
            let stored = self.cluster.groups().stored_replicas();
            return Ok(has_current_replica(node_id, &stored, &table, &rows));
        }
        Ok(match &self.cached {
            Some(cached) => has_current_replica(node_id, &self.stored, cached, &rows),
            None => self.stored.is_empty(),
        })
    }

    /// Checks that the local replicas are part of the placement. If they are not, joining would
    /// delete them.
    ///
    /// etcd may lack this node's ID only if it has lost its data. In that case, it either has no
    /// placement rows yet, or has rebuilt rows that list one of the local replicas.
    async fn check_replicas_belong(&self, client: &mut EtcdClient) -> Result<(), EtcdError> {
        let node_id = self.local_node.node_id;
        if client.read::<IdRow>(self.link.keys.id(node_id)).await?.is_some() {
            return Ok(());
        }
        let rows = self.read_rows(client).await?;
        let lists_our_replica = |(group, row): (&GroupId, &PlacementRow)| {
            row.replica_on(node_id)
                .is_some_and(|assigned| self.stored.get(group) == Some(&assigned.replica))
        };
        if !rows.is_empty() && !rows.iter().any(lists_our_replica) {
            return Err(EtcdError::ForeignReplicas(node_id));
        }
        Ok(())
    }

    async fn read_rows(&self, client: &mut EtcdClient) -> Result<PlacementTable, EtcdError> {
        Ok(client.view(&self.link.keys.groups_prefix()).await?.table())
    }
}

/// Whether one of the `stored` replicas is assigned to the node by a row of `local_rows` that etcd
/// has not superseded.
fn has_current_replica(
    node_id: u64,
    stored: &BTreeMap<GroupId, ReplicaId>,
    local_rows: &PlacementTable,
    etcd_rows: &PlacementTable,
) -> bool {
    local_rows.iter().any(|(group, row)| {
        let is_stored = row
            .replica_on(node_id)
            .is_some_and(|assigned| stored.get(group) == Some(&assigned.replica));
        let etcd_row = etcd_rows.get(group);
        let is_rolled_back = etcd_row.is_none_or(|etcd_row| etcd_row.epoch < row.epoch);
        is_stored && (etcd_row == Some(row) || is_rolled_back)
    })
}

/// Waits until the node is registered and returns its lease ID. Returns `None` if the registration
/// task has ended.
pub async fn wait_for_lease(registration: &mut watch::Receiver<Registration>) -> Option<i64> {
    let current_state =
        registration.wait_for(|state| matches!(state, Registration::Registered(_))).await.ok()?;
    match &*current_state {
        Registration::Registered(lease) => Some(*lease),
        _ => None,
    }
}

/// Waits until the node is registered, excluded or rejected. Fails in the last case.
pub async fn wait_for_result(
    registration: &mut watch::Receiver<Registration>,
) -> Result<(), EtcdError> {
    let is_undecided =
        |state: &Registration| matches!(state, Registration::Pending | Registration::TakingOver);
    let result = registration.wait_for(|state| !is_undecided(state)).await;
    match result.map(|state| state.clone()) {
        Ok(Registration::Rejected(error)) => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ReplicaAssignment;

    fn table(epoch: u64, replica: ReplicaId, store_id: u64) -> PlacementTable {
        let assigned =
            ReplicaAssignment { replica, node_id: 3, voter: true, store_id: Some(store_id) };
        let row = PlacementRow { epoch, replicas: vec![assigned], next_replica: replica + 1 };
        [(GroupId(1), row)].into()
    }

    #[test]
    fn only_replica_that_was_not_replaced_is_current() {
        let local_rows = table(2, 4, 40);
        let stored = BTreeMap::from([(GroupId(1), 4)]);
        for (case, etcd_rows, expected) in [
            ("unchanged", table(2, 4, 40), true),
            ("replaced", table(3, 5, 50), false),
            ("conflicting", table(2, 4, 99), false),
            ("etcd restored", table(1, 3, 30), true),
            ("etcd erased", PlacementTable::new(), true),
        ] {
            assert_eq!(
                has_current_replica(3, &stored, &local_rows, &etcd_rows),
                expected,
                "{case}"
            );
        }
        assert!(!has_current_replica(3, &BTreeMap::new(), &local_rows, &local_rows));
    }
}
