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
//! [`crate::check_cluster_id`] reject a directory without reading the store.

use std::path::Path;
use std::time::Duration;

use boomerang_base::files::FileError;
use boomerang_raft::identity::ClusterId;
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::lineage::ClusterIdRow;
use boomerang_store::{LogWrite, Store};

use crate::Cluster;
use crate::error::{IdentityError, PlacementError};
use crate::files;

const CLUSTER_ID_FILE: &str = "cluster-id";
/// How long a process waits for another one with its node ID to be gone. Twice the time that the
/// etcd lease of a killed node takes to expire.
pub(crate) const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster ID of a data directory, if it has one.
pub fn read_file(data_dir: &Path) -> Result<Option<ClusterId>, FileError> {
    files::read(&data_dir.join(CLUSTER_ID_FILE))
}

/// The store must already have the ID. See [`to_write`].
pub fn write_file(data_dir: &Path, id: ClusterId) -> Result<(), FileError> {
    files::write(&data_dir.join(CLUSTER_ID_FILE), &id)
}

pub fn read_store(store: &Store) -> Result<Option<ClusterId>, StoreError> {
    Ok(store.read_log(&Key::log_cluster_id())?.map(|row| ClusterId(row.id)))
}

/// The write that puts the ID into the store.
pub fn to_write(id: ClusterId) -> LogWrite {
    LogWrite::put(Key::log_cluster_id(), Format::OLDEST, &ClusterIdRow { id: id.0 })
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
    let written = files::save(data_dir.join(CLUSTER_ID_FILE), id).await;
    written.map_err(|error| IdentityError::NotStored(error.to_string()))
}

/// Copies the ID to the store or to the file, if one of them lacks it. A standalone node is a
/// cluster of its own, and creates its ID here.
pub(crate) async fn load(
    cluster: &Cluster,
    data_dir: &Path,
    is_standalone: bool,
) -> Result<(), PlacementError> {
    let in_store = cluster.id();
    let in_file = read_file(data_dir)?;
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
