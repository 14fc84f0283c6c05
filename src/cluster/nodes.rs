//! Peer status polling, and the `Nodes` gRPC service that peers call.
//!
//! Every node polls every other node about once a second and stores the responses in [`Cluster`].
//! These statuses are used to find the leaders of groups hosted elsewhere, to choose leader
//! transfer targets, to answer `boomtool cluster`, and to tell the controller when a group has
//! converged.
//!
//! A stored status may be stale. Do not base a decision on it if acting on outdated information
//! would be unsafe.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_base::random;
use boomerang_core::{GroupId, SHARDS_MAX};
use boomerang_raft::digest::{Digest, DigestRange, RangeDigest};
use boomerang_raft::link::LinkFault;
use boomerang_raft::peer_messages::to_log_id;
use boomerang_raft::{Group, PeerNetwork, ReplicaId};
use boomerang_schema::codec;
use boomerang_schema::format::Format;
use boomerang_wire::peer::nodes_client::NodesClient;
use boomerang_wire::peer::nodes_server::{Nodes, NodesServer};
use boomerang_wire::{peer, proto};
use futures::future::join_all;
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::metadata::MetadataValue;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::error::invalid_argument;
use crate::outcomes::OutcomeForwarder;
use crate::status::{PeerStatus, STATUS_AGE_MAX, StatusError, has_cluster_id, supported_format};
use crate::stopped::{failure_to_proto, follow_forks, skip_entry_here};
use crate::verify::DigestRegistry;
use crate::{Cluster, LeaderHint};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Fraction of the poll interval that is randomized, so that nodes do not all poll at the same
/// time.
const JITTER: f64 = 0.2;
/// [Extended](boomerang_raft::FailoverTimeout::extend) for each request.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
/// Size limit of a status response. It is several times the size of a status with 4,096 groups of
/// nine members each.
const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Marks the status requests of a node that is shutting down, so that its peers can tell its
/// absence from a crash. A shutdown is often over before their next poll.
const STOPPING_HEADER: &str = "boomerang-stopping";

/// By node ID.
pub(crate) type Statuses = BTreeMap<u64, Arc<peer::NodeStatus>>;

/// Serves status, digest and outcome requests from peers, and the operator commands that they
/// forward. Cheap to clone.
#[derive(Clone)]
pub struct NodesService {
    cluster: Cluster,
    clock: Arc<dyn Clock>,
    digests: Arc<DigestRegistry>,
    outcomes: Arc<OutcomeForwarder>,
}

impl NodesService {
    pub fn new(
        cluster: Cluster,
        clock: Arc<dyn Clock>,
        digests: Arc<DigestRegistry>,
        outcomes: Arc<OutcomeForwarder>,
    ) -> Self {
        Self { cluster, clock, digests, outcomes }
    }

    /// The routes to add to the peer listener.
    pub fn routes(self) -> Routes {
        Routes::new(NodesServer::new(self))
    }
}

#[tonic::async_trait]
impl Nodes for NodesService {
    async fn status(
        &self,
        request: Request<peer::StatusRequest>,
    ) -> Result<Response<peer::NodeStatus>, Status> {
        let is_stopping = request.metadata().contains_key(STOPPING_HEADER);
        let cluster = &self.cluster;
        let request = request.into_inner();
        cluster.peer_log().record_request(request.node_id, is_stopping);
        cluster.lineage().check(request.node_id, &request.marks, cluster.network().gate());
        if request.is_member {
            cluster.record_member_poll(request.node_id);
        }
        Ok(Response::new(peer::NodeStatus {
            marks: cluster.lineage().marks_for(request.node_id),
            caller_address: cluster.node(request.node_id).map(|node| node.peer).unwrap_or_default(),
            ..local_status(cluster, &*self.clock)
        }))
    }

    async fn avoid_leadership(
        &self,
        request: Request<peer::AvoidLeadershipRequest>,
    ) -> Result<Response<peer::AvoidLeadershipResponse>, Status> {
        let request = request.into_inner();
        avoid_leadership_here(&self.cluster, request.avoid)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(peer::AvoidLeadershipResponse {}))
    }

    async fn compact(
        &self,
        request: Request<proto::CompactNode>,
    ) -> Result<Response<proto::CompactionProgress>, Status> {
        Ok(Response::new(compact_here(&self.cluster, request.into_inner().start)))
    }

    async fn skip_entry(
        &self,
        request: Request<proto::SkipEntry>,
    ) -> Result<Response<peer::SkipEntryResponse>, Status> {
        skip_entry_here(&self.cluster, &*self.clock, request.into_inner()).await.map(Response::new)
    }

    async fn digest(
        &self,
        request: Request<peer::DigestRequest>,
    ) -> Result<Response<peer::DigestResponse>, Status> {
        let request = request.into_inner();
        let range = DigestRange { from: request.from_key.to_vec(), bytes_max: request.bytes_max };
        let result = self.digests.digest(group_id(request.group)?, request.marker, range).await;
        let RangeDigest { digest, bytes, resume_from, size_left } = result?;
        let Digest { applied, rows, hash } = digest;
        let applied =
            applied.map(|applied| peer::LogId { term: applied.term, index: applied.index });
        Ok(Response::new(peer::DigestResponse {
            digest: hash.to_vec().into(),
            rows,
            applied,
            bytes,
            resume_from: resume_from.into(),
            size_left,
        }))
    }

    async fn propose_marker(
        &self,
        request: Request<peer::ProposeMarkerRequest>,
    ) -> Result<Response<peer::ProposeMarkerResponse>, Status> {
        let request = request.into_inner();
        self.digests.propose_marker(group_id(request.group)?, request.marker).await?;
        Ok(Response::new(peer::ProposeMarkerResponse {}))
    }

    async fn outcome(
        &self,
        request: Request<peer::OutcomeRequest>,
    ) -> Result<Response<peer::OutcomeResponse>, Status> {
        let request = request.into_inner();
        let settle = codec::decode(&request.settle).map_err(invalid_argument)?;
        self.outcomes.store(group_id(request.group)?, settle).await?;
        Ok(Response::new(peer::OutcomeResponse {}))
    }
}

pub(crate) fn group_id(number: u32) -> Result<GroupId, Status> {
    let group = u16::try_from(number).ok().filter(|number| *number <= SHARDS_MAX).map(GroupId);
    group.ok_or_else(|| Status::invalid_argument("group: out of range"))
}

/// The status that this node reports to its peers.
pub fn local_status(cluster: &Cluster, clock: &dyn Clock) -> peer::NodeStatus {
    let node_id = cluster.node_id();
    let local_node = cluster.node(node_id);
    let bootstrap_info = cluster.bootstrap_info();
    let initial_node = |(node_id, dir_id)| peer::InitialNode { node_id, dir_id };
    let lost_replicas =
        cluster.groups().lost_replicas().into_iter().map(|(group, lost)| peer::LostReplica {
            group: group.0.into(),
            replica: lost.replica,
            last_log_id: lost.last_log_id.as_ref().map(to_log_id),
        });
    let progress = cluster.progress();
    let clock_us = clock.now_us();
    let mut status = peer::NodeStatus {
        node_id,
        cluster_id: cluster.id().map(|id| id.0),
        process_id: cluster.network().identity().process_id(),
        clock_us,
        wall_us: clock_us.saturating_add_signed(clock.wall_ahead_us()),
        // `stopping` is also set during startup, so that peers do not transfer leadership to this
        // node yet.
        stopping: !cluster.accepts_leadership(),
        groups: cluster.groups().all().iter().map(|group| group_status(cluster, group)).collect(),
        dir_id: bootstrap_info.dir_id,
        initial_nodes: bootstrap_info.initial_dir_ids.into_iter().map(initial_node).collect(),
        destinations_relayed: cluster.destinations_relayed().load(Ordering::Relaxed),
        budget_shortages: cluster.budget_shortages(),
        namespace_rates: cluster.namespace_rates(),
        silent_peers: cluster.peers_with(LinkFault::Silent),
        blocked_peers: cluster.peers_with(LinkFault::Blocked),
        paused_shards: cluster.leader_state().paused_shards(),
        supported_format: cluster.groups().formats().supported().0.into(),
        written_format: cluster.groups().formats().write_format().0.into(),
        disk_low: cluster.groups().is_disk_low(node_id),
        compaction_behind: cluster.groups().disks().compaction_behind(),
        lineage: cluster.lineage().report(),
        is_verified: cluster.network().gate().is_open(),
        lost_replicas: lost_replicas.collect(),
        polled_by_member: cluster.polled_by_member(),
        removed_stores: cluster.removed_stores().all(),
        comparisons: cluster.comparisons().to_report(|id| cluster.groups().get(id).is_some()),
        stall: progress.stall.map(|stall| stall.to_string()).unwrap_or_default(),
        blocked_ms: u64::try_from(progress.blocked.as_millis()).unwrap_or(u64::MAX),
        clock_skewed: cluster.groups().is_clock_skewed(),
        avoids_leadership: cluster.avoids_leadership(),
        failover_timeout_ms: cluster.network().failover_timeout().lease_ms(),
        corruption: cluster.groups().latent_corruption().unwrap_or_default().to_owned(),
        ..Default::default()
    };
    let cleanup = cluster.disk_cleanup().read();
    status.cleanup_requested = cleanup.requested;
    status.cleanup_namespaces.clone_from(&cleanup.namespaces);
    status.cleanup_completed = cleanup.completed(cluster.groups());
    status.cleanup_activity.clone_from(&cleanup.activity);
    drop(cleanup);
    if let Some(keyring) = cluster.keyring() {
        status.sealing_keys = keyring.fingerprints().iter().map(ToString::to_string).collect();
        (status.data_keys, _) = keyring.data_keys();
        status.active_data_key = cluster.durable_data_key().load(Ordering::Relaxed);
    }
    if let Some(local_node) = local_node {
        status.peer = local_node.peer;
        status.tcp = local_node.tcp;
        status.http = local_node.http;
        status.zone = local_node.zone;
        status.version = local_node.version;
    }
    status
}

fn group_status(cluster: &Cluster, group: &Group) -> peer::GroupStatus {
    let is_leader = group.holds_lease(Duration::ZERO).is_some();
    let leader = cluster.raft_leader(group.id);
    let applied = group.applied();
    let metrics = group.metrics();
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<ReplicaId> = membership.voter_ids().collect();
    let matching =
        |replica: &ReplicaId| metrics.replication.as_ref()?.get(replica)?.as_ref().map(to_log_id);
    let members = membership
        .nodes()
        .filter(|(id, _)| is_leader || reports_member(group.replica, **id, &voters));
    let members = members.map(|(replica, member)| peer::GroupMember {
        replica: *replica,
        node_id: member.node_id,
        voter: voters.contains(replica),
        matching: matching(replica),
        stuck: is_leader && cluster.is_stuck((group.id, *replica)),
        lag_bytes: matching(replica).map_or(0, |id| group.log_bytes_after(id.index)),
    });
    let committed = metrics.committed_membership_config == metrics.membership_config;
    peer::GroupStatus {
        group: group.id.0.into(),
        replica: group.replica,
        term: metrics.current_term,
        is_leader,
        leader_node: leader.map_or(0, |leader| leader.node_id),
        applied: applied.as_ref().map(to_log_id),
        last_index: metrics.last_log_index.unwrap_or(0),
        members: members.collect(),
        joint: membership.get_joint_config().len() > 1 || !committed,
        snapshot_rows: group.snapshot_rows(),
        failure: group.failure().map(|failure| failure_to_proto(&failure)),
    }
}

/// A learner omits the other learners from its status. Every node has a replica of the system
/// shard, so each status would otherwise list all nodes.
fn reports_member(reporter: ReplicaId, member: ReplicaId, voters: &BTreeSet<ReplicaId>) -> bool {
    reporter == member || voters.contains(&reporter) || voters.contains(&member)
}

/// Polls the status of every peer periodically. Runs until dropped.
pub async fn poll_peers(cluster: Cluster, clock: Arc<dyn Clock>) {
    let mut random = random::new_rng();
    let mut rounds = JoinSet::new();
    loop {
        rounds.spawn({
            let cluster = cluster.clone();
            let clock = clock.clone();
            async move { poll_peers_once(&cluster, &*clock).await }
        });
        // A round that outlasts `RESPONSE_TIMEOUT` continues in the background. Other nodes rely on
        // how often they are polled, so that must not depend on this node's failover timeout.
        let finished = async {
            while let Some(round) = rounds.join_next().await {
                assert!(!round.is_err_and(|error| error.is_panic()), "a status poll has panicked");
            }
        };
        let _ = timeout(RESPONSE_TIMEOUT, finished).await;
        let wait = POLL_INTERVAL.mul_f64(1.0 + JITTER * (random.random::<f64>() - 0.5));
        let _ = timeout(wait, cluster.poll_requested()).await;
    }
}

/// Polls every peer now, and stores each status as soon as it arrives. Returns whether any peer
/// responded.
pub async fn poll_peers_once(cluster: &Cluster, clock: &dyn Clock) -> bool {
    let nodes = cluster.peer_ids().into_iter();
    join_all(nodes.map(|node| poll_peer(cluster, clock, node))).await.contains(&true)
}

/// The latest status of each reachable node, including this one.
pub(crate) fn reachable_statuses(cluster: &Cluster, clock: &dyn Clock) -> Statuses {
    let own = (cluster.node_id(), Arc::new(local_status(cluster, clock)));
    let peers = cluster.recent_statuses().into_iter();
    peers.map(|(node, peer)| (node, peer.status)).chain([own]).collect()
}

/// Polls every peer, and returns the statuses of this node and of the peers that responded. Takes
/// at most [`RESPONSE_TIMEOUT`].
pub async fn current_statuses(
    cluster: &Cluster,
    clock: &dyn Clock,
) -> BTreeMap<u64, peer::NodeStatus> {
    let started = Instant::now();
    poll_peers_once(cluster, clock).await;
    let peers = cluster.statuses().into_iter().filter(|(_, peer)| peer.received_at >= started);
    peers
        .map(|(node_id, peer)| (node_id, Arc::unwrap_or_clone(peer.status)))
        .chain([(cluster.node_id(), local_status(cluster, clock))])
        .collect()
}

#[derive(Debug, thiserror::Error)]
pub enum AvoidLeadershipError {
    #[error("{0}")]
    Rejected(String),
    /// The node may have received the request.
    #[error("node {0} did not respond; retry when it is reachable")]
    Unreachable(u64),
}

/// Makes a node, which may be this one, start or stop avoiding leadership. While it does,
/// [`crate::converge`] transfers its leaderships away, and transfers none to it.
pub async fn avoid_leadership(
    cluster: &Cluster,
    node_id: u64,
    avoid: bool,
) -> Result<(), AvoidLeadershipError> {
    if node_id == cluster.node_id() {
        return avoid_leadership_here(cluster, avoid);
    }
    let unreachable = AvoidLeadershipError::Unreachable(node_id);
    let Ok(channel) = cluster.network().control_to(node_id) else { return Err(unreachable) };
    let mut client = NodesClient::new(channel);
    let request = peer::AvoidLeadershipRequest { avoid };
    let time_limit = cluster.network().failover_timeout().extend(RESPONSE_TIMEOUT);
    let response = timeout(time_limit, client.avoid_leadership(request)).await;
    cluster.poll_now();
    match response {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) if status.code() == tonic::Code::FailedPrecondition => {
            Err(AvoidLeadershipError::Rejected(status.message().to_owned()))
        }
        Ok(Err(_)) | Err(_) => Err(unreachable),
    }
}

/// Executes `request` on its node, which may be this one. `None` if that node does not respond.
pub async fn compact(
    cluster: &Cluster,
    request: proto::CompactNode,
) -> Option<proto::CompactionProgress> {
    if request.node_id == cluster.node_id() {
        return Some(compact_here(cluster, request.start));
    }
    let mut client = NodesClient::new(cluster.network().control_to(request.node_id).ok()?);
    let response = timeout(STATUS_AGE_MAX, client.compact(request)).await;
    Some(response.ok()?.ok()?.into_inner())
}

fn compact_here(cluster: &Cluster, start: bool) -> proto::CompactionProgress {
    let progress = cluster.groups().reclaimer().and_then(|reclaimer| {
        if start {
            reclaimer.compact_now();
        }
        reclaimer.progress()
    });
    let Some(progress) = progress else {
        let failed = "no compaction has been requested since the node started".to_owned();
        return proto::CompactionProgress { failed, ..Default::default() };
    };
    proto::CompactionProgress {
        running: progress.is_running,
        bytes_before: progress.bytes_before,
        bytes_after: progress.bytes_after,
        written_bytes: progress.written_bytes,
        failed: progress.error.unwrap_or_default(),
    }
}

fn avoid_leadership_here(cluster: &Cluster, avoid: bool) -> Result<(), AvoidLeadershipError> {
    let is_sole_voter = |group: &Group| group.holds_term() && !group.has_other_voters();
    if avoid && let Some(group) = cluster.groups().all().into_iter().find(is_sole_voter) {
        return Err(AvoidLeadershipError::Rejected(format!(
            "node {} hosts the only voter of shard {}, so no other node can lead that shard",
            cluster.node_id(),
            group.id
        )));
    }
    cluster.set_avoids_leadership(avoid);
    tracing::info!(avoid, "leadership avoidance set by an operator");
    Ok(())
}

async fn poll_peer(cluster: &Cluster, clock: &dyn Clock, node_id: u64) -> bool {
    match fetch_status(cluster, clock, node_id).await {
        Ok(peer_status) => {
            learn_from(cluster, &peer_status.status);
            cluster.record_status(peer_status);
            cluster.peer_log().record_result(node_id, None);
            true
        }
        Err(error) => {
            let reason = error.to_string();
            cluster.record_status_error(node_id, error);
            tracing::debug!(node = node_id, reason, "peer status request failed");
            if !cluster.stopping() {
                cluster.peer_log().record_result(node_id, Some(reason.as_str()));
            }
            false
        }
    }
}

/// Updates this node's view from a peer's status. Stops the node if it cannot read the format that
/// the peer writes.
fn learn_from(cluster: &Cluster, status: &peer::NodeStatus) {
    let written_format = Format(u8::try_from(status.written_format).unwrap_or(u8::MAX));
    if let Err(error) = cluster.groups().formats().check(written_format) {
        cluster.groups().fail(&error);
    }
    // Until this node has joined a cluster, the peer may belong to another one. Its terms could
    // then be higher, and its leader hints would never be replaced.
    if has_cluster_id(status, cluster.id()) {
        for group in status.groups.iter().filter(|group| group.leader_node != 0) {
            let Ok(id) = u16::try_from(group.group).map(GroupId) else { continue };
            cluster.record_leader(id, LeaderHint { node_id: group.leader_node, term: group.term });
        }
        cluster.removed_stores().add(&status.removed_stores);
        cluster.comparisons().merge(&status.comparisons);
        follow_forks(cluster, status);
    }
    cluster.lineage().check(status.node_id, &status.marks, cluster.network().gate());
    if let Some(lineage) = &status.lineage {
        cluster.lineage().observe(cluster.node_id(), status.node_id, lineage);
    }
}

/// The newest storage format supported by every node that hosts a replica, ignoring the `lost`
/// nodes. If one of the nodes has not reported its status within `max_age`, returns that node's ID
/// as the error.
pub fn format_supported_by_all(
    cluster: &Cluster,
    lost: &[u64],
    max_age: Duration,
) -> Result<Format, u64> {
    let mut nodes: BTreeSet<u64> = cluster
        .table()
        .values()
        .flat_map(|row| &row.replicas)
        .map(|assigned| assigned.node_id)
        .collect();
    if let Some(group) = cluster.groups().get(GroupId::SYSTEM) {
        // Include the system shard's actual members, which may not match the table yet.
        nodes.extend(group.members().values().map(|member| member.node_id));
    }
    let mut common_format = cluster.groups().formats().supported();
    for node in nodes.into_iter().filter(|node| *node != cluster.node_id() && !lost.contains(node))
    {
        let peer_status = cluster
            .status(node)
            .filter(|peer_status| peer_status.received_at.elapsed() <= max_age)
            .ok_or(node)?;
        common_format = common_format.min(supported_format(&peer_status.status));
    }
    Ok(common_format)
}

/// Requests a node's status and measures its clock offset.
pub async fn fetch_status(
    cluster: &Cluster,
    clock: &dyn Clock,
    node_id: u64,
) -> Result<PeerStatus, StatusError> {
    let has_table = !cluster.table().is_empty();
    let request = peer::StatusRequest {
        node_id: cluster.node_id(),
        is_member: has_table || !cluster.groups().stored_replicas().is_empty(),
        marks: cluster.lineage().marks_for(node_id),
    };
    let mut request = Request::new(request);
    if cluster.stopping() {
        request.metadata_mut().insert(STOPPING_HEADER, MetadataValue::from_static("true"));
    }
    request_status(cluster.network(), clock, node_id, request).await
}

/// Like [`fetch_status`], for a caller that need not be a node.
pub async fn request_status(
    network: &PeerNetwork,
    clock: &dyn Clock,
    node_id: u64,
    request: impl tonic::IntoRequest<peer::StatusRequest>,
) -> Result<PeerStatus, StatusError> {
    let channel = network.control_to(node_id).map_err(StatusError::Failed)?;
    let mut client = NodesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let sent_at = Instant::now();
    let sent_us = clock.now_us();
    let time_limit = network.failover_timeout().extend(RESPONSE_TIMEOUT);
    let response = timeout(time_limit, client.status(request)).await;
    let response =
        response.map_err(|_| StatusError::Failed(format!("no response within {time_limit:?}")))?;
    let status = response?.into_inner();
    if status.node_id != node_id {
        return Err(StatusError::Failed(format!("the address is used by node {}", status.node_id)));
    }
    let round_trip = sent_at.elapsed();
    let halfway_us = sent_us + u64::try_from(round_trip.as_micros() / 2).unwrap_or(0);
    let ahead_us = |time_us: u64| {
        i64::try_from(i128::from(time_us) - i128::from(halfway_us)).unwrap_or(i64::MAX)
    };
    let clock_ahead_us = ahead_us(status.clock_us);
    let wall_ahead_us = ahead_us(status.wall_us);
    Ok(PeerStatus {
        status: Arc::new(status),
        received_at: Instant::now(),
        clock_ahead_us,
        wall_ahead_us,
        round_trip,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learner_omits_other_learners_from_its_status() {
        let voters = BTreeSet::from([1, 2, 3]);
        let reported = |reporter| -> Vec<ReplicaId> {
            (1..=6).filter(|member| reports_member(reporter, *member, &voters)).collect()
        };
        assert_eq!(reported(2), [1, 2, 3, 4, 5, 6]);
        assert_eq!(reported(5), [1, 2, 3, 5]);
    }
}
