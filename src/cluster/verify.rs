//! Checks that a group's replicas are identical by comparing digests of their state at the same log
//! entry.
//!
//! The leader proposes a *digest marker*, a random number that identifies this check. When a
//! replica applies that entry, it takes a snapshot of its state. The caller then asks each replica
//! to hash a range of that snapshot, while the group keeps running. [`crate::comparisons`] records
//! the results, and runs these checks in the background.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_dispatch::propose::{Proposal, Proposer};
use boomerang_raft::identity::PeerChannel;
use boomerang_raft::inspect::{Digest, DigestRange, RangeDigest, digest_range};
use boomerang_raft::{Observer, ReplicaId};
use boomerang_schema::rows::{Applied, ShardMetaRow};
use boomerang_shard::{Effect, Request};
use boomerang_store::Store;
use boomerang_store::snapshot::Snapshot;
use futures::future::{BoxFuture, join_all};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::Cluster;
use crate::nodes::Digests;

/// How long a snapshot is retained if its digest is not requested.
const SNAPSHOT_RETENTION: Duration = Duration::from_secs(60);
/// How long to wait for a replica's digest. The timeout is long, because a replica may lag far
/// behind or have millions of rows to read.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(45);
const MARKER_TIMEOUT: Duration = Duration::from_secs(12);
const STARTING: &str = "the node is starting";

/// The snapshots whose digests have not been requested yet, by group and marker.
type Snapshots = watch::Sender<HashMap<(GroupId, u64), Snapshot>>;

fn take_snapshot(snapshots: &Snapshots, key: (GroupId, u64)) -> Option<Snapshot> {
    let mut snapshot = None;
    snapshots.send_modify(|snapshots| snapshot = snapshots.remove(&key));
    snapshot
}

/// Computes the digests of this node's replicas.
pub struct DigestRegistry {
    store: Store,
    /// The proposer, and the runtime whose blocking threads hash the rows. Set during startup.
    /// Requests before then are rejected.
    started: OnceLock<(Proposer, Handle)>,
    snapshots: Snapshots,
}

impl DigestRegistry {
    pub fn new(store: Store) -> Arc<Self> {
        let snapshots = watch::Sender::new(HashMap::new());
        Arc::new(Self { store, started: OnceLock::new(), snapshots })
    }

    pub fn start(&self, proposer: Proposer, readers: Handle) {
        let _ = self.started.set((proposer, readers));
    }

    /// Releases the snapshots, which keep the database open.
    pub fn stop(&self) {
        self.snapshots.send_modify(HashMap::clear);
    }
}

impl Digests for DigestRegistry {
    fn propose_marker(&self, group: GroupId, marker: u64) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let (proposer, _) = self.started.get().ok_or(STARTING)?;
            let proposed = proposer
                .submit_and_wait(group, Proposal::Plain(Request::DigestMarker(marker)))
                .await;
            proposed.map(|_| ()).map_err(|error| error.to_string())
        })
    }

    fn digest(
        &self,
        group: GroupId,
        marker: u64,
        range: DigestRange,
    ) -> BoxFuture<'_, Result<RangeDigest, String>> {
        Box::pin(async move {
            let (_, readers) = self.started.get().ok_or(STARTING)?;
            let key = (group, marker);
            let mut receiver = self.snapshots.subscribe();
            let applied = receiver.wait_for(|snapshots| snapshots.contains_key(&key));
            drop(timeout(DIGEST_TIMEOUT, applied).await);
            let snapshot = take_snapshot(&self.snapshots, key).ok_or_else(|| {
                format!("the digest marker was not applied within {DIGEST_TIMEOUT:?}")
            })?;
            // Stop reading when the caller gives up, or the node stops.
            let cancelled = CancellationToken::new();
            let _cancel_on_drop = cancelled.clone().drop_guard();
            let hash = move || digest_range(&snapshot, group, &range, || cancelled.is_cancelled());
            let result = readers.spawn_blocking(hash).await.map_err(|error| error.to_string())?;
            let digest = result.map_err(|error| error.to_string())?;
            Ok(digest.expect("only dropping this future cancels the digest"))
        })
    }
}

impl Observer for DigestRegistry {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        for effect in effects {
            let Effect::DigestRequested { marker } = effect else { continue };
            let key = (group, *marker);
            // No further entry of the group is applied until this call returns, so the snapshot
            // covers exactly the entries up to the marker.
            let snapshot = self.store.snapshot();
            self.snapshots.send_modify(|snapshots| drop(snapshots.insert(key, snapshot)));
            let snapshots = self.snapshots.clone();
            tokio::spawn(async move {
                sleep(SNAPSHOT_RETENTION).await;
                drop(take_snapshot(&snapshots, key));
            });
        }
    }
}

/// The result of verifying one group.
#[derive(Debug, Clone)]
pub struct VerifyResult {
    pub group: GroupId,
    /// Each replica's ID, node ID, and digest or error.
    pub replicas: Vec<(ReplicaId, u64, Result<RangeDigest, String>)>,
    /// Set if verification failed before any digest was requested.
    pub error: Option<String>,
}

impl VerifyResult {
    fn failed(group: GroupId, error: String) -> Self {
        Self { group, replicas: Vec::new(), error: Some(error) }
    }
}

/// Compares all rows of `group` at full speed. The result raises or clears the group's alarm.
pub async fn verify(cluster: &Cluster, local: &dyn Digests, group: GroupId) -> VerifyResult {
    let previous = cluster.comparisons().get(group);
    let range = DigestRange::ALL;
    let result = collect_digests(cluster, local, group, &range).await;
    cluster.comparisons().record(&previous, &range, &result);
    result
}

/// Collects a digest of `range` from every replica of `group`.
pub(crate) async fn collect_digests(
    cluster: &Cluster,
    local: &dyn Digests,
    group: GroupId,
    range: &DigestRange,
) -> VerifyResult {
    let Some(leader) = cluster.leader(group) else {
        return VerifyResult::failed(group, "the shard has no leader".into());
    };
    let members = match members(cluster, group, leader.node_id) {
        Ok(members) => members,
        Err(error) => return VerifyResult::failed(group, error),
    };
    let marker = rand::random();
    if let Err(error) = propose_marker_on(cluster, local, leader.node_id, group, marker).await {
        return VerifyResult::failed(
            group,
            format!("leader node {} could not propose the digest marker: {error}", leader.node_id),
        );
    }
    // While a replica is being replaced, its node has two members, but hosts only one of them.
    let mut replica_by_node: BTreeMap<u64, ReplicaId> = BTreeMap::new();
    for (replica, node_id) in members {
        let newest = replica_by_node.entry(node_id).or_default();
        *newest = replica.max(*newest);
    }
    let replicas = replica_by_node.into_iter().map(|(node_id, replica)| async move {
        let fetch = fetch_digest(cluster, local, node_id, group, marker, range.clone());
        let response = timeout(DIGEST_TIMEOUT, fetch).await;
        (replica, node_id, response.unwrap_or_else(|_| Err("request timed out".to_owned())))
    });
    VerifyResult { group, replicas: join_all(replicas).await, error: None }
}

/// The replica ID and node ID of each member, from the local replica or else from the leader's last
/// status.
fn members(
    cluster: &Cluster,
    group: GroupId,
    leader: u64,
) -> Result<Vec<(ReplicaId, u64)>, String> {
    if let Some(hosted) = cluster.groups().get(group) {
        return Ok(hosted
            .members()
            .into_iter()
            .map(|(replica, member)| (replica, member.node_id))
            .collect());
    }
    let peer_status = cluster.status(leader).ok_or("no status received from the leader yet")?;
    let group_status =
        peer_status.status.groups.iter().find(|status| status.group == u32::from(group.0));
    let group_status = group_status.ok_or("the leader's status does not list the shard")?;
    Ok(group_status.members.iter().map(|member| (member.replica, member.node_id)).collect())
}

type Client = boomerang_wire::peer::nodes_client::NodesClient<PeerChannel>;

fn client(cluster: &Cluster, node_id: u64) -> Result<Client, String> {
    Ok(Client::new(cluster.network().requests_to(node_id)?))
}

async fn propose_marker_on(
    cluster: &Cluster,
    local: &dyn Digests,
    node: u64,
    group: GroupId,
    marker: u64,
) -> Result<(), String> {
    if node == cluster.node_id() {
        return local.propose_marker(group, marker).await;
    }
    let request = boomerang_wire::peer::ProposeMarkerRequest { group: group.0.into(), marker };
    let mut client = client(cluster, node)?;
    let response = timeout(MARKER_TIMEOUT, client.propose_marker(request))
        .await
        .map_err(|_| "request timed out".to_owned())?;
    response.map(|_| ()).map_err(|status| status.message().to_owned())
}

async fn fetch_digest(
    cluster: &Cluster,
    local: &dyn Digests,
    node: u64,
    group: GroupId,
    marker: u64,
    range: DigestRange,
) -> Result<RangeDigest, String> {
    if node == cluster.node_id() {
        return local.digest(group, marker, range).await;
    }
    let request = boomerang_wire::peer::DigestRequest {
        group: group.0.into(),
        marker,
        from_key: range.from.into(),
        bytes_max: range.bytes_max,
    };
    let mut client = client(cluster, node)?;
    let response = client.digest(request).await;
    let response = response.map_err(|status| status.message().to_owned())?.into_inner();
    let hash = response
        .digest
        .as_ref()
        .try_into()
        .map_err(|_| "the returned digest has an invalid length".to_owned())?;
    let applied = response.applied.map(|id| Applied { term: id.term, index: id.index });
    let digest = Digest { applied, rows: response.rows, hash };
    Ok(RangeDigest { digest, bytes: response.bytes, resume_from: response.resume_from.to_vec() })
}
