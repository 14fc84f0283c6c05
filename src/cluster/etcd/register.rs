//! Registers this node in etcd: checks the cluster configuration, claims the node ID, and holds the
//! etcd lease that marks the node as up.
//!
//! A node ID is bound to one data directory, which gets a random ID before the node first contacts
//! etcd. Another directory may take the node ID over only when the holder is gone: it has no etcd
//! lease, and no peer hears from it. The directory must also be one of these:
//!
//! - It is empty.
//! - It has a replica that has not been replaced. The holder was then an empty directory that was
//!   used by mistake, or the binding comes from an old etcd backup.
//!
//! Any other directory is rejected, and a node that still runs on it stops. A store that a recovery
//! has [removed](crate::recover::removed) is rejected before any of these rules apply.
//!
//! These rules keep two processes from competing for one node ID. Raft's safety does not depend on
//! them, because the new directory never creates the old one's replicas (see [`crate::lost`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_raft::ReplicaId;
use boomerang_task::GroupId;
use etcd_client::{Client, Compare, CompareOp, GetOptions, PutOptions, Txn, TxnOp};
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::view::{Config, FORMAT, IdRow};
use super::{EtcdConnector, EtcdError, absent, backoff, sleep_backoff, to_json, with_timeout};
use crate::nodes::fetch_status;
use crate::{Cluster, NodeInfo, PlacementRow, PlacementTable, generation};

/// Lifetime of the etcd lease. A node that does not renew its lease for this long counts as down.
const LEASE_SECONDS: i64 = 5;
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long a data directory waits for the previous holder of its node ID to be gone. Twice the
/// time that the lease of a killed node takes to expire.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The identity and settings that this node registers with.
pub struct Registrant {
    pub link: EtcdConnector,
    pub local_node: NodeInfo,
    pub dir_id: String,
    pub shards: u16,
    pub replicas: u16,
    /// The replicas found in the store at startup, including lost ones.
    pub stored: BTreeMap<GroupId, ReplicaId>,
    /// The placement table found in the data directory at startup.
    pub cached: Option<PlacementTable>,
    pub cluster: Cluster,
    pub clock: Arc<dyn Clock>,
}

#[derive(Debug, Clone)]
pub enum Registration {
    /// Not registered yet, or the lease was lost.
    Pending,
    /// Registered under this lease ID.
    Registered(i64),
    /// Permanently rejected.
    Rejected(EtcdError),
}

/// Registers the node, and registers again whenever the lease is lost. Runs until dropped or
/// rejected.
pub async fn stay_registered(registrant: Registrant, registration: watch::Sender<Registration>) {
    let mut retry_backoff = backoff();
    let (mut failure_logged, mut is_first) = (false, true);
    loop {
        match registrant.register(is_first).await {
            Ok((client, lease)) => {
                is_first = false;
                registration.send_replace(Registration::Registered(lease));
                (retry_backoff, failure_logged) = (backoff(), false);
                let error = keep_alive(client, lease).await;
                tracing::info!(%error, "etcd lease lost, registering again");
                registration.send_replace(Registration::Pending);
            }
            Err(error) if error.is_permanent() => {
                tracing::error!(%error, "the cluster rejected this node");
                // The node may already be running. It keeps serving after other rejections, which
                // a misconfigured node can cause by writing to an empty etcd.
                if matches!(
                    error,
                    EtcdError::NodeIdTaken(_)
                        | EtcdError::NodeIdInUse(_)
                        | EtcdError::Removed(_)
                        | EtcdError::RowsBeforeRestore
                        | EtcdError::DirBeforeRestore
                ) {
                    registrant.cluster.groups().fail(&error.to_string());
                }
                registration.send_replace(Registration::Rejected(error));
                return;
            }
            Err(error) if !failure_logged => {
                tracing::warn!(%error, "this node is not registered in etcd yet");
                failure_logged = true;
            }
            Err(_) => {}
        }
        sleep_backoff(&mut retry_backoff).await;
    }
}

/// Revokes the lease, so that other nodes do not have to wait for it to expire.
pub async fn revoke_lease(link: &EtcdConnector, lease: i64) {
    let revoke = async { with_timeout((link.connect().await?).lease_revoke(lease)).await };
    if let Err(error) = revoke.await {
        tracing::debug!(%error, "cannot revoke etcd lease, leaving it to expire");
    }
}

async fn keep_alive(mut client: Client, lease: i64) -> EtcdError {
    let renewal = async {
        let (mut keeper, mut responses) = with_timeout(client.lease_keep_alive(lease)).await?;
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

impl Registrant {
    /// `is_first` is true until this process has registered once.
    async fn register(&self, is_first: bool) -> Result<(Client, i64), EtcdError> {
        let node_id = self.local_node.node_id;
        let mut client = self.link.connect().await?;
        let store_id = self.cluster.lineage().store_id();
        let removed_key = self.link.keys.removed(store_id);
        if !with_timeout(client.get(removed_key, None)).await?.kvs().is_empty() {
            self.cluster.removed_stores().add(&[store_id]);
        }
        self.cluster.removed_stores().check(store_id).await?;
        let rows = self.read_rows(&mut client).await?;
        generation::check_rows(&self.cluster, &rows)?;
        self.check_config(&mut client).await?;
        let id_row = to_json(&IdRow { dir_id: self.dir_id.clone(), node: self.local_node.clone() });
        let conditions = self.claim_node_id(&mut client, id_row.clone(), is_first).await?;
        let lease = with_timeout(client.lease_grant(LEASE_SECONDS, None)).await?.id();
        let lease_options = Some(PutOptions::new().with_lease(lease));
        let puts = [
            TxnOp::put(self.link.keys.id(node_id), id_row, None),
            TxnOp::put(self.link.keys.node(node_id), to_json(&self.local_node), lease_options),
        ];
        let txn = Txn::new().when(conditions).and_then(puts);
        if !with_timeout(client.txn(txn)).await?.succeeded() {
            return Err(EtcdError::Failed(format!(
                "another process is claiming node ID {node_id}"
            )));
        }
        tracing::info!(node = node_id, "registered in etcd");
        Ok((client, lease))
    }

    /// Checks this node's settings against the cluster configuration, which the first node to
    /// register writes.
    async fn check_config(&self, client: &mut Client) -> Result<(), EtcdError> {
        let our_config = Config { format: FORMAT, shards: self.shards, replicas: self.replicas };
        let Some(existing) =
            self.put_if_absent(client, self.link.keys.config(), to_json(&our_config)).await?
        else {
            return Ok(());
        };
        let parse_error = |error: serde_json::Error| {
            EtcdError::Failed(format!("cannot parse key 'config': {error}"))
        };
        let config: Config = serde_json::from_slice(&existing).map_err(parse_error)?;
        if config.format > FORMAT {
            return Err(EtcdError::UnsupportedFormat(config.format));
        }
        if config.shards != self.shards {
            return Err(EtcdError::ShardCountMismatch {
                cluster: config.shards,
                ours: self.shards,
            });
        }
        if config.replicas != self.replicas {
            let (cluster, configured) = (config.replicas, self.replicas);
            tracing::warn!(
                cluster,
                configured,
                "--replicas differs from the cluster's setting, using the cluster's"
            );
        }
        Ok(())
    }

    /// Checks that this data directory may hold the node ID, and claims the ID if it is free.
    /// Returns the transaction conditions under which the check remains valid.
    async fn claim_node_id(
        &self,
        client: &mut Client,
        id_row: Vec<u8>,
        is_first: bool,
    ) -> Result<Vec<Compare>, EtcdError> {
        let node_id = self.local_node.node_id;
        let key = self.link.keys.id(node_id);
        if is_first
            && !self.stored.is_empty()
            && with_timeout(client.get(key.clone(), None)).await?.kvs().is_empty()
        {
            self.check_replicas_belong(client).await?;
        }
        let existing = self.put_if_absent(client, key.clone(), id_row.clone()).await?;
        let current_row = existing.unwrap_or(id_row);
        let holder: IdRow = serde_json::from_slice(&current_row)
            .map_err(|error| EtcdError::Failed(format!("cannot parse key {key}: {error}")))?;
        let mut conditions = vec![Compare::value(key, CompareOp::Equal, current_row)];
        if holder.dir_id != self.dir_id {
            if !self.may_take_over(client, is_first).await? {
                return Err(EtcdError::NodeIdTaken(node_id));
            }
            tracing::warn!(
                node = node_id,
                "another data directory holds the node ID, taking it over once that one is gone"
            );
            let deadline = Instant::now() + TAKEOVER_TIMEOUT;
            while self.is_running(client, &holder.dir_id).await? {
                if Instant::now() >= deadline {
                    return Err(EtcdError::NodeIdInUse(node_id));
                }
                sleep(TAKEOVER_POLL_INTERVAL).await;
            }
            conditions.push(absent(self.link.keys.node(node_id)));
        }
        Ok(conditions)
    }

    /// Whether this data directory may take the node ID over from one that is gone.
    async fn may_take_over(&self, client: &mut Client, is_first: bool) -> Result<bool, EtcdError> {
        let (node_id, rows) = (self.local_node.node_id, self.read_rows(client).await?);
        if !is_first {
            let table = self.cluster.table().borrow().clone();
            let stored = self.cluster.groups().stored_replicas();
            return Ok(has_current_replica(node_id, &stored, &table, &rows, true));
        }
        Ok(match &self.cached {
            Some(cached) => has_current_replica(node_id, &self.stored, cached, &rows, false),
            None => self.stored.is_empty(),
        })
    }

    /// Whether the holder of this node's ID, whose data directory is `dir_id`, has an etcd lease or
    /// responds to a peer. A node that has lost only its connection to etcd keeps serving.
    async fn is_running(&self, client: &mut Client, dir_id: &str) -> Result<bool, EtcdError> {
        let node_id = self.local_node.node_id;
        if !with_timeout(client.get(self.link.keys.node(node_id), None)).await?.kvs().is_empty() {
            return Ok(true);
        }
        let options = Some(GetOptions::new().with_prefix());
        let response = with_timeout(client.get(self.link.keys.ids_prefix(), options)).await?;
        let mut requests = Vec::new();
        for kv in response.kvs() {
            if let Ok(IdRow { node, .. }) = serde_json::from_slice::<IdRow>(kv.value())
                && node.node_id != node_id
            {
                requests.push(fetch_status(&self.cluster, &*self.clock, node.node_id));
                // A node that follows etcd may already know a newer address.
                if self.cluster.node(node.node_id).is_none() {
                    self.cluster.set_node(node);
                }
            }
        }
        let peers = join_all(requests).await;
        Ok(peers.into_iter().flatten().any(|peer| peer.status.caller_dir_id == dir_id))
    }

    /// Checks that the local replicas belong to this cluster. If they belong to another cluster,
    /// joining would delete them.
    ///
    /// Called when etcd does not know this node's ID, which is legitimate only if etcd has lost its
    /// data. In that case, etcd either has no placement rows yet, or has rebuilt rows that list one
    /// of the local replicas. The check fails in any other case.
    async fn check_replicas_belong(&self, client: &mut Client) -> Result<(), EtcdError> {
        let (node_id, rows) = (self.local_node.node_id, self.read_rows(client).await?);
        let lists_our_replica = |(group, row): (&GroupId, &PlacementRow)| {
            row.replica_on(node_id)
                .is_some_and(|assigned| self.stored.get(group) == Some(&assigned.replica))
        };
        if !rows.is_empty() && !rows.iter().any(lists_our_replica) {
            return Err(EtcdError::ForeignReplicas(node_id));
        }
        Ok(())
    }

    async fn read_rows(&self, client: &mut Client) -> Result<PlacementTable, EtcdError> {
        let prefix = self.link.keys.groups_prefix();
        let response =
            with_timeout(client.get(prefix.as_str(), Some(GetOptions::new().with_prefix())))
                .await?;
        let rows = response.kvs().iter().filter_map(|kv| {
            let group = std::str::from_utf8(kv.key())
                .ok()?
                .strip_prefix(&prefix)?
                .parse()
                .ok()
                .map(GroupId)?;
            Some((group, serde_json::from_slice::<PlacementRow>(kv.value()).ok()?))
        });
        Ok(rows.collect())
    }

    /// Writes the key unless it exists. Returns the existing value, if any.
    async fn put_if_absent(
        &self,
        client: &mut Client,
        key: String,
        value: Vec<u8>,
    ) -> Result<Option<Vec<u8>>, EtcdError> {
        let txn = Txn::new()
            .when([absent(key.clone())])
            .and_then([TxnOp::put(key.clone(), value, None)])
            .or_else([TxnOp::get(key, None)]);
        let txn_response = with_timeout(client.txn(txn)).await?;
        if txn_response.succeeded() {
            return Ok(None);
        }
        let existing =
            txn_response.op_responses().into_iter().find_map(|response| match response {
                etcd_client::TxnOpResponse::Get(existing) => {
                    existing.kvs().first().map(|kv| kv.value().to_vec())
                }
                _ => None,
            });
        existing
            .map(Some)
            .ok_or_else(|| EtcdError::Failed("an existing key returned no value".into()))
    }
}

/// Whether one of the `stored` replicas is assigned to the node by a row of `local_rows` that etcd
/// has not superseded.
///
/// A row that is older in etcd counts only if the process `has_registered` before. Otherwise the
/// data directory could be from another cluster, whose epochs are unrelated.
fn has_current_replica(
    node_id: u64,
    stored: &BTreeMap<GroupId, ReplicaId>,
    local_rows: &PlacementTable,
    etcd_rows: &PlacementTable,
    has_registered: bool,
) -> bool {
    local_rows.iter().any(|(group, row)| {
        let is_stored = row
            .replica_on(node_id)
            .is_some_and(|assigned| stored.get(group) == Some(&assigned.replica));
        let etcd_row = etcd_rows.get(group);
        let is_rolled_back = etcd_row.is_none_or(|etcd_row| etcd_row.epoch < row.epoch);
        is_stored && (etcd_row == Some(row) || (has_registered && is_rolled_back))
    })
}

/// Waits until the node is registered and returns its lease ID. Returns `None` if the registration
/// task has ended.
pub async fn wait_for_lease(registration: &mut watch::Receiver<Registration>) -> Option<i64> {
    let current_state =
        registration.wait_for(|state| matches!(state, Registration::Registered(_))).await.ok()?;
    match &*current_state {
        Registration::Registered(lease) => Some(*lease),
        Registration::Pending | Registration::Rejected(_) => None,
    }
}

/// Waits until the node is either registered or permanently rejected.
pub async fn wait_for_result(
    registration: &mut watch::Receiver<Registration>,
) -> Result<(), EtcdError> {
    let result = registration.wait_for(|state| !matches!(state, Registration::Pending)).await;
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
        let (local_rows, stored) = (table(2, 4, 40), BTreeMap::from([(GroupId(1), 4)]));
        // The expected results before and after the first registration.
        for (case, etcd_rows, expected) in [
            ("unchanged", table(2, 4, 40), [true, true]),
            ("replaced", table(3, 5, 50), [false, false]),
            ("another cluster", table(2, 4, 99), [false, false]),
            ("etcd restored", table(1, 3, 30), [false, true]),
            ("etcd erased", PlacementTable::new(), [false, true]),
        ] {
            let is_current = |has_registered: bool| {
                has_current_replica(3, &stored, &local_rows, &etcd_rows, has_registered)
            };
            assert_eq!([false, true].map(is_current), expected, "{case}");
        }
        assert!(!has_current_replica(3, &BTreeMap::new(), &local_rows, &local_rows, true));
    }
}
