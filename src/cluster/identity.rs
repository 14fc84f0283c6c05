//! Stores the cluster ID, and stops a node that does not belong in the cluster around it.
//!
//! The [peer network](boomerang_raft::identity) already rejects such a node's requests, so none of
//! this is needed for safety. It decides which side stops, and tells the operator why:
//!
//! | Evidence | The node stops |
//! | --- | --- |
//! | etcd has another cluster ID | Unless it has registered before, or a running member accepts it |
//! | Most nodes have another cluster ID | Unless a peer has accepted it since it started |
//! | Another process responds as this node | While starting, or if no member accepts it |
//!
//! The ID is kept in the store, together with the replicas that it protects. A copy in a file lets
//! [`check_data_dir`] reject a directory without opening the store, which would change it.

use std::path::Path;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::clock::SystemClock;
use boomerang_raft::PeerNetwork;
use boomerang_raft::identity::{ClusterId, NO_NODE};
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::lineage::ClusterIdRow;
use boomerang_schema::{StoreError, codec};
use boomerang_store::{LogWrite, Store};
use boomerang_wire::peer::{NodeStatus, StatusRequest};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use crate::etcd::access::Access;
use crate::etcd::{CachedPlacement, EtcdConnector, register};
use crate::files::{self, FileError};
use crate::nodes::{StatusError, request_status};
use crate::{Cluster, Placement, PlacementError};

const CLUSTER_ID_FILE: &str = "cluster-id";
/// How long a process waits for another one with its node ID to be gone. Twice the time that the
/// etcd lease of a killed node takes to expire.
pub(crate) const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, thiserror::Error)]
pub enum IdentityError {
    #[error(
        "the data directory belongs to another cluster: it has cluster ID {ours}, but etcd has \
         {theirs}. Its data was kept. If the other nodes are healthy, start this one on its own \
         volume. If all nodes report this, or the directory was just restored from a backup, etcd \
         has another cluster's keys: stop that cluster and delete them, or restore under another \
         --cluster name"
    )]
    OtherClusterInEtcd { ours: ClusterId, theirs: ClusterId },
    #[error(
        "the data directory belongs to another cluster than most of the nodes ({0}). Its data was \
         kept. Start the node on its own volume"
    )]
    OtherClusterOnPeers(String),
    #[error(
        "the store in db/ belongs to another cluster: it has cluster ID {store}, but the data \
         directory has {file}. Put this directory's own db/ back"
    )]
    OtherClusterInStore { store: ClusterId, file: ClusterId },
    #[error(
        "the data directory has replicas but no cluster ID, so a build before 0.1.0 wrote it. Take \
         a backup with that build, and restore it"
    )]
    Missing,
    #[error(
        "node ID {0} is in use by a running node. Stop that node, or choose another --node-id and \
         an empty --data-dir; a copy of a data directory cannot be a new node"
    )]
    NodeIdInUse(u64),
    #[error("cannot store the cluster ID: {0}")]
    NotStored(String),
}

pub(crate) fn of_status(status: &NodeStatus) -> Option<ClusterId> {
    status.cluster_id.map(ClusterId)
}

/// The cluster ID of a data directory, if it has one.
pub fn read_file(data_dir: &Path) -> Result<Option<ClusterId>, FileError> {
    files::read(&data_dir.join(CLUSTER_ID_FILE))
}

/// The store must already have the ID. See [`to_write`].
pub fn write_file(data_dir: &Path, id: ClusterId) -> Result<(), FileError> {
    files::write(&data_dir.join(CLUSTER_ID_FILE), &id)
}

pub(crate) fn read_store(store: &Store) -> Result<Option<ClusterId>, StoreError> {
    let row: Option<ClusterIdRow> = crate::lineage::read(store, &Key::log_cluster_id())?;
    Ok(row.map(|row| ClusterId(row.id)))
}

pub fn to_write(id: ClusterId) -> LogWrite {
    LogWrite::Put(Key::log_cluster_id(), codec::encode(Format::OLDEST, &ClusterIdRow { id: id.0 }))
}

/// Makes this node a member of the cluster with this ID, durably. Must precede its first replica.
pub(crate) async fn join(
    cluster: &Cluster,
    data_dir: &Path,
    id: ClusterId,
) -> Result<(), IdentityError> {
    if cluster.id().is_none() {
        let written = cluster.lineage().writer().write_log(vec![to_write(id)]).await;
        written.map_err(|error| IdentityError::NotStored(error.to_string()))?;
        cluster.network().identity().set_cluster_id(id);
    }
    let data_dir = data_dir.to_owned();
    let written = blocking::spawn(move || write_file(&data_dir, id)).await;
    let written = written.expect("writing does not panic");
    written.map_err(|error| IdentityError::NotStored(error.to_string()))
}

/// Brings the store and the file into agreement at startup. A standalone node is a cluster of its
/// own, and creates its ID here.
pub(crate) async fn load(
    cluster: &Cluster,
    data_dir: &Path,
    is_standalone: bool,
) -> Result<(), PlacementError> {
    let in_store = cluster.id();
    let in_file = read_file(data_dir)?;
    if let Some((store, file)) = ClusterId::conflict(in_store, in_file) {
        return Err(IdentityError::OtherClusterInStore { store, file }.into());
    }
    if in_store.is_none() && !is_standalone && !cluster.groups().stored_replicas().is_empty() {
        return Err(IdentityError::Missing.into());
    }
    let id = in_store.or(in_file).or_else(|| is_standalone.then(ClusterId::random));
    if let Some(id) = id.filter(|_| in_store.is_none() || in_file.is_none()) {
        join(cluster, data_dir, id).await?;
    }
    Ok(())
}

/// Fails if the `rejections` by nodes of another cluster are a majority of all `node_count` nodes.
/// A minority proves nothing, because those nodes may be the ones with the wrong volumes.
pub(crate) fn check_majority(
    rejections: &[String],
    node_count: usize,
) -> Result<(), IdentityError> {
    if 2 * rejections.len() > node_count {
        return Err(IdentityError::OtherClusterOnPeers(rejections.join("; ")));
    }
    Ok(())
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
pub async fn check_data_dir(
    placement: &Placement,
    data_dir: &Path,
    node_id: u64,
    network: &PeerNetwork,
) -> Result<(), PlacementError> {
    let Some(id) = read_file(data_dir)? else { return Ok(()) };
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
    Ok(etcd_verdict.and(check_majority(&rejections, peers.len() + 1))?)
}

async fn ask_etcd(link: EtcdConnector, id: ClusterId) -> Evidence {
    let read = async { register::read_cluster_id(&link, &mut link.connect().await?).await };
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
    match request_status(network, &SystemClock::new(), node_id, request).await {
        Ok(peer) if is_running_member(&peer.status, Some(id)) => Evidence::Member,
        Err(StatusError::OtherCluster(reason)) => Evidence::OtherClusterOnPeer(reason),
        Ok(_) | Err(_) => Evidence::None,
    }
}

/// A peer that is still starting does not count. Otherwise two nodes with wrong volumes would vouch
/// for each other.
pub(crate) fn is_running_member(status: &NodeStatus, id: Option<ClusterId>) -> bool {
    id.is_some() && ClusterId::same(id, of_status(status)) && !status.stopping
}
