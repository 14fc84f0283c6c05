//! Cluster status and administration.

pub mod overview;

use boomerang_wire::proto;
use boomerang_wire::proto::ClusterNode;
use boomerang_wire::proto::raft_group::State;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::times::Instant;
use crate::{IntoParams, ToSchema};

/// Cluster nodes, as seen by the responding node
#[derive(Debug, Serialize, ToSchema)]
pub struct Nodes {
    pub cluster: String,
    /// How replicas are placed: `alone` (single node), `static` or `etcd`
    pub placement: String,
    /// Storage format that the nodes write; see `boomtool cluster upgrade`
    pub format: u32,
    pub nodes: Vec<Node>,
}

impl From<proto::ClusterNodes> for Nodes {
    fn from(message: proto::ClusterNodes) -> Self {
        Self {
            placement: message.placement().as_str_name().to_ascii_lowercase(),
            cluster: message.cluster,
            format: message.format,
            nodes: message.nodes.into_iter().map(Node::from).collect(),
        }
    }
}

/// Status of a cluster node
#[derive(Debug, Serialize, ToSchema)]
pub struct Node {
    pub id: u64,
    pub version: String,
    /// Whether the node has responded in the last few seconds
    pub reachable: bool,
    /// When the node became unreachable; absent if it is reachable or the time is unknown
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable_since: Option<Instant>,
    /// Whether the node's replicas are being moved to other nodes so that it can be removed
    pub draining: bool,
    /// Whether the node is transferring its leaderships and is about to shut down
    pub stopping: bool,
    /// Whether the node is low on disk space and accepts no new work
    pub disk_low: bool,
    /// Why the node is stalled, for example by a hung disk; absent if it is not stalled
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stall: String,
    /// The corruption that the node has found and not repaired yet; absent if there is none
    #[serde(skip_serializing_if = "String::is_empty")]
    pub corruption: String,
    /// Whether the node transfers its leaderships away; see `POST /v1/nodes/{id}/transfer-leaders`
    pub avoids_leadership: bool,
    /// Number of replicas that the node hosts or that are assigned to it
    pub replicas: u32,
    /// Number of the node's replicas that are stuck or lost; absent if there are none
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unusable_replicas: Option<u32>,
    /// Number of shards that the node leads
    pub leads: u32,
    /// Number of those shards whose delivery is paused
    pub paused_shards: u32,
    /// How far the node's clock is ahead of the responding node's, in microseconds
    pub clock_ahead_us: i64,
    pub zone: String,
    /// TCP address for client connections
    pub tcp: String,
    /// Address of the HTTP API
    pub http: String,
    /// Address for traffic between nodes
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
    /// Newest storage format that the node supports; absent if unknown
    #[serde(skip_serializing_if = "Option::is_none")]
    pub format_known: Option<u32>,
}

impl From<ClusterNode> for Node {
    fn from(node: ClusterNode) -> Self {
        Self {
            id: node.node_id,
            version: node.version,
            reachable: node.reachable,
            unreachable_since: (node.unreachable_since_ms > 0)
                .then_some(Instant(node.unreachable_since_ms)),
            draining: node.draining,
            stopping: node.stopping,
            disk_low: node.disk_low,
            stall: node.stall,
            corruption: node.corruption,
            avoids_leadership: node.avoids_leadership,
            replicas: node.replicas,
            unusable_replicas: (node.unusable_replicas > 0).then_some(node.unusable_replicas),
            leads: node.leaders,
            paused_shards: node.paused_shards,
            clock_ahead_us: node.clock_ahead_us,
            zone: node.zone,
            tcp: node.tcp,
            http: node.http,
            peer: node.peer,
            format_known: (node.format_known > 0).then_some(node.format_known),
        }
    }
}

/// Whether a node can be stopped without making a shard unavailable
#[derive(Debug, Serialize, ToSchema)]
pub struct StopCheck {
    pub node: u64,
    /// Whether every shard would keep a quorum of healthy, caught-up voters without the node
    pub ok: bool,
    /// The shards that need the node
    pub blockers: Vec<StopBlocker>,
}

/// A shard that might have no quorum if the node stopped
#[derive(Debug, Serialize, ToSchema)]
pub struct StopBlocker {
    /// Shard number; absent for the system shard
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    pub reason: String,
}

impl From<proto::StopCheck> for StopCheck {
    fn from(check: proto::StopCheck) -> Self {
        let ok = check.blockers.is_empty();
        let blockers = check.blockers.into_iter().map(|proto::StopBlocker { group, reason }| {
            StopBlocker { shard: group.checked_sub(1), reason }
        });
        Self { node: check.node_id, ok, blockers: blockers.collect() }
    }
}

/// Effective configuration of a node
#[derive(Debug, Serialize, ToSchema)]
pub struct Settings {
    pub node: u64,
    pub settings: Vec<Setting>,
}

/// A configuration setting
#[derive(Debug, Serialize, ToSchema)]
pub struct Setting {
    /// Flag name without the leading dashes
    #[schema(example = "payload-max")]
    pub name: String,
    /// Empty if unset. Secrets are redacted
    pub value: String,
    /// `true` if set by a flag, environment variable or config file; `false` for a default
    pub given: bool,
}

/// All Raft groups
#[derive(Debug, Serialize, ToSchema)]
pub struct RaftGroups {
    pub groups: Vec<RaftGroup>,
}

/// A Raft group: the replicas of one shard
#[derive(Debug, Serialize, ToSchema)]
pub struct RaftGroup {
    /// Shard number; absent for the system shard, which holds cluster-wide data
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// `ok`, `moving` (replicas are being added or removed), `under_replicated` or `no_leader`
    pub state: String,
    /// ID of the leader's node
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    pub term: u64,
    pub replicas: Vec<Replica>,
}

/// One replica of a Raft group
#[derive(Debug, Serialize, ToSchema)]
pub struct Replica {
    pub id: u64,
    pub node: u64,
    pub voter: bool,
    /// Whether the replica is assigned to the group but has not joined yet
    pub coming: bool,
    /// Whether the replica is still a member but is being removed
    pub leaving: bool,
    /// Whether the replica is missing entries and has stopped catching up
    pub stuck: bool,
    /// Whether the replica's node has lost its data. The replica is replaced if its group has a
    /// quorum
    pub lost: bool,
    /// Number of Raft log entries that the replica has not stored yet; absent if unknown
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
}

impl From<proto::RaftGroup> for RaftGroup {
    fn from(group: proto::RaftGroup) -> Self {
        let replicas = group.replicas.iter().map(|replica| Replica {
            id: replica.replica,
            node: replica.node_id,
            voter: replica.voter,
            coming: replica.coming,
            leaving: replica.leaving,
            stuck: replica.stuck,
            lost: replica.lost,
            lag: replica.lag,
        });
        Self {
            shard: group.group.checked_sub(1),
            state: match group.state() {
                State::Ok => "ok",
                State::Moving => "moving",
                State::UnderReplicated => "under_replicated",
                State::NoLeader => "no_leader",
            }
            .to_owned(),
            leader: (group.leader_node > 0).then_some(group.leader_node),
            term: group.term,
            replicas: replicas.collect(),
        }
    }
}

/// Summary of cluster health
#[derive(Debug, Serialize, ToSchema)]
pub struct Cluster {
    pub name: String,
    /// How replicas are placed: `alone` (single node), `static` or `etcd`
    pub placement: String,
    /// Storage format that the nodes write; see `boomtool cluster upgrade`
    pub format: u32,
    pub nodes: usize,
    /// Number of nodes that have responded in the last few seconds
    pub nodes_up: usize,
    /// Number of Raft groups: one per shard, plus one for the system shard
    pub groups: usize,
    /// Number of groups whose state is `ok`
    pub groups_ok: usize,
    /// Number of groups without a leader. They cannot store or deliver tasks
    pub groups_without_leader: usize,
}

pub fn summarize(
    Nodes { cluster, placement, format, nodes }: Nodes,
    groups: &[RaftGroup],
) -> Cluster {
    Cluster {
        name: cluster,
        placement,
        format,
        nodes: nodes.len(),
        nodes_up: nodes.iter().filter(|node| node.reachable).count(),
        groups: groups.len(),
        groups_ok: groups.iter().filter(|group| group.state == "ok").count(),
        groups_without_leader: groups.iter().filter(|group| group.leader.is_none()).count(),
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct NodePath {
    /// Node ID
    #[param(example = 1)]
    pub id: u64,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct GroupPath {
    /// Shard number, or `system`
    #[param(pattern = "^([0-9]{1,4}|system)$", example = "0")]
    pub shard: String,
}

/// Source and target node of a replica move
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"from": 1, "to": 4}))]
pub struct ReplicaMove {
    pub from: u64,
    pub to: u64,
}

/// Target number of shards
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"shards": 16}))]
pub struct Rebalance {
    /// From the current number of shards up to eight times that number
    #[schema(minimum = 1, maximum = 4096)]
    pub shards: u32,
}

/// Result of comparing the replicas of a Raft group
#[derive(Serialize, ToSchema)]
pub struct ReplicaComparison {
    /// Shard number; absent for the system shard
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// Whether all replicas responded with the same digest
    pub agree: bool,
    /// Why the replicas could not be compared
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
    pub replicas: Vec<ReplicaDigest>,
}

impl From<proto::ReplicaComparison> for ReplicaComparison {
    fn from(message: proto::ReplicaComparison) -> Self {
        let state = |replica: &proto::ReplicaDigest| {
            (replica.digest.clone(), replica.rows, replica.applied_index)
        };
        let matches_first = |replica: &proto::ReplicaDigest| {
            replica.failed.is_empty() && state(replica) == state(&message.replicas[0])
        };
        let agree = message.failed.is_empty()
            && !message.replicas.is_empty()
            && message.replicas.iter().all(matches_first);
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        let replicas = message.replicas.into_iter().map(|replica| ReplicaDigest {
            id: replica.replica,
            node: replica.node_id,
            rows: replica.rows,
            applied: replica.applied_index,
            digest: HEXLOWER.encode(&replica.digest),
            failed: non_empty(replica.failed),
        });
        Self {
            shard: message.group.checked_sub(1),
            agree,
            failed: non_empty(message.failed),
            replicas: replicas.collect(),
        }
    }
}

/// Digest of one replica's data
#[derive(Serialize, ToSchema)]
pub struct ReplicaDigest {
    pub id: u64,
    pub node: u64,
    /// Number of rows that the digest covers
    pub rows: u64,
    /// Raft log index at which the digest was computed
    pub applied: u64,
    pub digest: String,
    /// Why the digest is missing
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_counts_healthy_nodes_and_groups() {
        let nodes = [true, true, false]
            .map(|reachable| Node::from(ClusterNode { reachable, ..Default::default() }));
        let nodes = Nodes {
            cluster: "shop".into(),
            placement: "static".into(),
            format: 14,
            nodes: nodes.into(),
        };
        let groups =
            [(State::Ok, 1), (State::Ok, 2), (State::UnderReplicated, 1), (State::NoLeader, 0)];
        let groups = groups.map(|(state, leader_node)| {
            RaftGroup::from(proto::RaftGroup {
                state: state.into(),
                leader_node,
                ..Default::default()
            })
        });
        let summary = summarize(nodes, &groups);
        assert_eq!((summary.nodes, summary.nodes_up), (3, 2), "{summary:?}");
        assert_eq!(
            (summary.groups, summary.groups_ok, summary.groups_without_leader),
            (4, 2, 1),
            "{summary:?}"
        );
    }
}
