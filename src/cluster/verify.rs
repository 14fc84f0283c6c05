//! Checks that a group's replicas are identical by comparing digests of their state at the same log
//! entry.
//!
//! The leader proposes a *digest marker*, a random number that identifies this check. When a
//! replica applies that entry, it takes a snapshot of its state. The caller then asks each replica
//! to hash a range of that snapshot, while the group keeps running. [`crate::comparisons`] records
//! the results.
//!
//! A range has a few megabytes and its own marker, so a replica holds a snapshot only briefly, and a
//! request is short, however large the shard is. In the background, a shard's leader compares one
//! range after another, with pauses.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::clock::wall_ms;
use boomerang_core::GroupId;
use boomerang_dispatch::propose::{Proposal, Proposer};
use boomerang_raft::digest::{Digest, DigestRange, RangeDigest, digest_range};
use boomerang_raft::{Observer, ReplicaId};
use boomerang_schema::rows::{Applied, ShardMetaRow};
use boomerang_shard::{Effect, Request};
use boomerang_store::snapshot::Snapshot;
use boomerang_store::{Store, scrub};
use boomerang_wire::peer::nodes_client::NodesClient;
use boomerang_wire::peer::{DigestRequest, ProposeMarkerRequest, ShardComparison};
use futures::future::join_all;
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::Cluster;
use crate::comparisons::{ReplicaDigests, is_due};
use crate::error::RequestError;
use crate::status::find_group;

/// How long a snapshot is retained if its digest is not requested.
const SNAPSHOT_RETENTION: Duration = Duration::from_secs(60);
/// How long to wait for a replica's digest. The timeout is long, because a replica may lag far
/// behind.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(45);
const MARKER_TIMEOUT: Duration = Duration::from_secs(12);
/// File in the database directory that holds the comparisons, as length-delimited messages.
const FILE: &str = "replica-comparisons";
/// The delay after startup, and between checks for due shards while no comparison is advancing.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
const RANGE_BYTES: u64 = 4 * 1024 * 1024;
/// An operator waits for these, so they are larger, to need fewer markers.
const REQUESTED_RANGE_BYTES: u64 = 4 * RANGE_BYTES;
/// A range counts as at least this large, so that many small shards do not cause many markers.
const CHARGED_BYTES_MIN: u64 = 256 * 1024;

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

    fn started(&self) -> Result<&(Proposer, Handle), RequestError> {
        self.started.get().ok_or_else(|| RequestError::failed("the node is starting"))
    }

    /// Appends a digest marker to the Raft log of a group that this node leads.
    pub(crate) async fn propose_marker(
        &self,
        group: GroupId,
        marker: u64,
    ) -> Result<(), RequestError> {
        let (proposer, _) = self.started()?;
        proposer.submit_and_wait(group, Proposal::Plain(Request::DigestMarker(marker))).await?;
        Ok(())
    }

    /// Waits until `marker` has been applied here, and hashes `range` as of that entry. Succeeds
    /// once per marker.
    pub(crate) async fn digest(
        &self,
        group: GroupId,
        marker: u64,
        range: DigestRange,
    ) -> Result<RangeDigest, RequestError> {
        let (_, readers) = self.started()?;
        let key = (group, marker);
        let mut receiver = self.snapshots.subscribe();
        let applied = receiver.wait_for(|snapshots| snapshots.contains_key(&key));
        drop(timeout(DIGEST_TIMEOUT, applied).await);
        let snapshot = take_snapshot(&self.snapshots, key).ok_or_else(|| {
            let reason = format!("the digest marker was not applied within {DIGEST_TIMEOUT:?}");
            RequestError::Failed(reason)
        })?;
        // Stop reading when the caller gives up, or the node stops.
        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let hash = move || digest_range(&snapshot, group, &range, || cancelled.is_cancelled());
        let digest = readers.spawn_blocking(hash).await.map_err(RequestError::failed)??;
        Ok(digest.expect("only dropping this future cancels the digest"))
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

/// Compares the range of `group` that starts at the key `from`, without a pause. A difference raises
/// the group's alarm, and comparing all ranges in order clears it.
pub async fn verify(
    cluster: &Cluster,
    local: &DigestRegistry,
    group: GroupId,
    from: Vec<u8>,
) -> Result<ReplicaDigests, RequestError> {
    let previous = cluster.comparisons().get(group);
    let range = DigestRange { from, bytes_max: REQUESTED_RANGE_BYTES };
    Box::pin(compare(cluster, local, group, &previous, &range)).await
}

/// Collects a digest of `range` from every replica of `group`, and records the result. Fails if no
/// digest could be requested.
async fn compare(
    cluster: &Cluster,
    local: &DigestRegistry,
    group: GroupId,
    previous: &ShardComparison,
    range: &DigestRange,
) -> Result<ReplicaDigests, RequestError> {
    let leader = cluster.leader(group).map(|leader| leader.node_id);
    let leader = leader.ok_or_else(|| {
        RequestError::failed(format!("the shard {}", cluster.why_no_leader(group)))
    })?;
    // While a replica is being replaced, its node has two members, but hosts only one of them.
    let mut replica_by_node: BTreeMap<u64, ReplicaId> = BTreeMap::new();
    for (replica, node_id) in members(cluster, group, leader)? {
        let newest = replica_by_node.entry(node_id).or_default();
        *newest = replica.max(*newest);
    }
    let marker = rand::random();
    if let Err(error) = propose_marker_on(cluster, local, leader, group, marker).await {
        let reason = format!("leader node {leader} could not propose the digest marker: {error}");
        return Err(RequestError::Failed(reason));
    }
    let requests = replica_by_node.into_iter().map(|(node_id, replica)| async move {
        let fetch = fetch_digest(cluster, local, node_id, group, marker, range.clone());
        let response = timeout(DIGEST_TIMEOUT, fetch).await;
        (replica, node_id, response.unwrap_or_else(|elapsed| Err(elapsed.into())))
    });
    let digests = join_all(requests).await;
    cluster.comparisons().record(previous, range, &digests);
    Ok(digests)
}

/// The replica ID and node ID of each member, from the local replica or else from the leader's last
/// status.
fn members(
    cluster: &Cluster,
    group: GroupId,
    leader: u64,
) -> Result<Vec<(ReplicaId, u64)>, RequestError> {
    if let Some(hosted) = cluster.groups().get(group) {
        return Ok(hosted
            .members()
            .into_iter()
            .map(|(replica, member)| (replica, member.node_id))
            .collect());
    }
    let peer = cluster
        .status(leader)
        .ok_or_else(|| RequestError::failed("no status received from the leader yet"))?;
    let reported = find_group(&peer.status, group)
        .ok_or_else(|| RequestError::failed("the leader's status does not list the shard"))?;
    Ok(reported.members.iter().map(|member| (member.replica, member.node_id)).collect())
}

async fn propose_marker_on(
    cluster: &Cluster,
    local: &DigestRegistry,
    node: u64,
    group: GroupId,
    marker: u64,
) -> Result<(), RequestError> {
    if node == cluster.node_id() {
        return local.propose_marker(group, marker).await;
    }
    let request = ProposeMarkerRequest { group: group.0.into(), marker };
    let mut client = NodesClient::new(cluster.requests_to(node)?);
    timeout(MARKER_TIMEOUT, client.propose_marker(request)).await??;
    Ok(())
}

async fn fetch_digest(
    cluster: &Cluster,
    local: &DigestRegistry,
    node: u64,
    group: GroupId,
    marker: u64,
    range: DigestRange,
) -> Result<RangeDigest, RequestError> {
    if node == cluster.node_id() {
        return local.digest(group, marker, range).await;
    }
    let request = DigestRequest {
        group: group.0.into(),
        marker,
        from_key: range.from.into(),
        bytes_max: range.bytes_max,
    };
    let response = NodesClient::new(cluster.requests_to(node)?).digest(request).await?.into_inner();
    let hash = response
        .digest
        .as_ref()
        .try_into()
        .map_err(|_| RequestError::failed("the returned digest has an invalid length"))?;
    let applied = response.applied.map(|id| Applied { term: id.term, index: id.index });
    let digest = Digest { applied, rows: response.rows, hash };
    let resume_from = response.resume_from.to_vec();
    Ok(RangeDigest { digest, bytes: response.bytes, resume_from, size_left: response.size_left })
}

/// The due shards that this node leads, starting with the one that has waited longest. Shards are
/// due at the scrub's interval, and once after this node has started.
fn due_groups(cluster: &Cluster, bytes_per_second: u64, uptime: Duration) -> Vec<GroupId> {
    let comparisons = cluster.comparisons();
    let bytes: u64 = comparisons.all().iter().map(|known| known.bytes.max(CHARGED_BYTES_MIN)).sum();
    // Capping the age at the uptime makes every comparison from before this start due.
    let age_max = scrub::period(bytes, bytes_per_second).min(uptime);
    let mut due = Vec::new();
    for group in cluster.groups().all() {
        let comparison = comparisons.get(group.id);
        if group.leads(Duration::ZERO).is_some() && is_due(&comparison, age_max, wall_ms()) {
            due.push((comparison.finished_ms, group.id));
        }
    }
    due.sort_unstable();
    due.into_iter().map(|(_, group)| group).collect()
}

/// Compares the shards that this node leads. `database` is the store's directory. Runs until
/// dropped.
pub async fn run(
    cluster: Cluster,
    digests: Arc<DigestRegistry>,
    database: PathBuf,
    bytes_per_second: u64,
) {
    let started = Instant::now();
    let path = database.join(FILE);
    let mut saved = load(path.clone()).await;
    cluster.comparisons().merge(&saved);
    let mut is_advancing = false;
    loop {
        if !is_advancing {
            sleep(IDLE_INTERVAL).await;
        }
        is_advancing = false;
        // Shards take turns, so that a large one does not delay the others.
        for group in due_groups(&cluster, bytes_per_second, started.elapsed()) {
            is_advancing |= compare_next_range(&cluster, &digests, group, bytes_per_second).await;
        }
        let current = cluster.comparisons().all();
        if current != saved {
            save(path.clone(), &current).await;
            saved = current;
        }
    }
}

/// Compares one range and then pauses. Returns true if it was equal and more rows follow.
async fn compare_next_range(
    cluster: &Cluster,
    digests: &DigestRegistry,
    group: GroupId,
    bytes_per_second: u64,
) -> bool {
    let previous = cluster.comparisons().get(group);
    let range = DigestRange { from: previous.resume_from.to_vec(), bytes_max: RANGE_BYTES };
    let replicas =
        Box::pin(compare(cluster, digests, group, &previous, &range)).await.unwrap_or_default();
    // A node also reads for the other leaders. Charging each leader for the reads of all replicas
    // keeps the average node within the rate.
    let responses = replicas.iter().filter_map(|(_, _, response)| response.as_ref().ok());
    let bytes: u64 = responses.map(|found| found.bytes.max(CHARGED_BYTES_MIN)).sum();
    sleep(Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64)).await;
    let current = cluster.comparisons().get(group);
    current.version == previous.version && current.resume_from != previous.resume_from
}

async fn load(path: PathBuf) -> Vec<ShardComparison> {
    let read = blocking::spawn(move || std::fs::read(path)).await;
    let bytes = read.expect("reading does not panic").unwrap_or_default();
    let mut rest = bytes.as_slice();
    let mut comparisons = Vec::new();
    while let Ok(comparison) = ShardComparison::decode_length_delimited(&mut rest) {
        comparisons.push(comparison);
    }
    comparisons
}

/// Does not sync the file. If it is lost, the peers still have the comparisons, or they start over.
async fn save(path: PathBuf, comparisons: &[ShardComparison]) {
    let bytes: Vec<u8> =
        comparisons.iter().flat_map(Message::encode_length_delimited_to_vec).collect();
    let written = blocking::spawn(move || std::fs::write(path, bytes)).await;
    if let Err(error) = written.expect("writing does not panic") {
        tracing::debug!(%error, "cannot save replica comparisons");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn comparisons_are_saved_and_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        assert!(load(path.clone()).await.is_empty());
        let saved = [vec![3], vec![]].map(|differing_nodes| ShardComparison {
            group: 1,
            differing_nodes,
            resume_from: "k".into(),
            ..Default::default()
        });
        save(path.clone(), &saved).await;
        assert_eq!(load(path).await, saved);
    }
}
