//! Cluster status and administration.

pub mod overview;

use boomerang_wire::proto;
use boomerang_wire::proto::cluster_group::State;
use boomerang_wire::proto::{ClusterGroup, ClusterNode};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::times::Instant;

/// The cluster, as the answering node sees it
#[derive(Debug, Serialize, ToSchema)]
pub struct Nodes {
    pub cluster: String,
    /// `alone`, `static` or `etcd`
    pub placement: String,
    /// The format in which its nodes write; see `boomtool cluster upgrade`
    pub format: u32,
    pub nodes: Vec<Node>,
}

impl From<proto::ClusterNodes> for Nodes {
    fn from(found: proto::ClusterNodes) -> Self {
        Self {
            placement: found.placement().as_str_name().to_ascii_lowercase(),
            cluster: found.cluster,
            format: found.format,
            nodes: found.nodes.into_iter().map(Node::from).collect(),
        }
    }
}

/// One node of it
#[derive(Debug, Serialize, ToSchema)]
pub struct Node {
    pub id: u64,
    pub version: String,
    /// It has answered within the last seconds
    pub answers: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub away_since: Option<Instant>,
    pub draining: bool,
    pub stopping: bool,
    /// It takes nothing new
    pub disk_low: bool,
    /// Replicas that it holds or is to hold
    pub replicas: u32,
    /// Groups that it leads
    pub leads: u32,
    /// How far its clock is ahead of that of the answering node, in microseconds
    pub clock_ahead_us: i64,
    pub zone: String,
    /// Where it takes clients
    pub tcp: String,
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
            answers: node.answers,
            away_since: (node.away_since_ms > 0).then_some(Instant(node.away_since_ms)),
            draining: node.draining,
            stopping: node.stopping,
            disk_low: node.disk_low,
            replicas: node.replicas,
            leads: node.leaders,
            clock_ahead_us: node.clock_ahead_us,
            zone: node.zone,
            tcp: node.tcp,
            http: node.http,
            peer: node.peer,
            format_known: (node.format_known > 0).then_some(node.format_known),
        }
    }
}

/// What one node runs with
#[derive(Debug, Serialize, ToSchema)]
pub struct Settings {
    pub node: u64,
    pub settings: Vec<Setting>,
}

/// One of its settings
#[derive(Debug, Serialize, ToSchema)]
pub struct Setting {
    /// The flag, without dashes
    #[schema(example = "payload-max")]
    pub name: String,
    /// Empty is none; secrets are not shown
    pub value: String,
    /// By a flag, a variable or a file; otherwise it is the default
    pub given: bool,
}

/// All groups
#[derive(Debug, Serialize, ToSchema)]
pub struct Groups {
    pub groups: Vec<Group>,
}

/// The replicas that agree on one part of what is stored
#[derive(Debug, Serialize, ToSchema)]
pub struct Group {
    /// 0 is the cluster's own; group n holds shard n - 1
    pub id: u32,
    /// The shard that the group holds; absent for group 0
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// `ok`, `moving`, `under_replicated` or `no_leader`
    pub state: String,
    /// The node that leads it
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    pub term: u64,
    pub replicas: Vec<Replica>,
}

/// A copy of a group
#[derive(Debug, Serialize, ToSchema)]
pub struct Replica {
    pub id: u64,
    pub node: u64,
    pub voter: bool,
    /// It is to join the group, and has not yet
    pub coming: bool,
    /// It is a member still, and is to go
    pub leaving: bool,
    /// Entries that its node has not stored yet; absent when nobody knows
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
}

impl From<ClusterGroup> for Group {
    fn from(group: ClusterGroup) -> Self {
        let replicas = group.replicas.iter().map(|replica| Replica {
            id: replica.replica,
            node: replica.node_id,
            voter: replica.voter,
            coming: replica.coming,
            leaving: replica.leaving,
            lag: replica.lag,
        });
        Self {
            id: group.group,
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

/// The cluster at a glance
#[derive(Debug, Serialize, ToSchema)]
pub struct Cluster {
    pub name: String,
    /// `alone`, `static` or `etcd`
    pub placement: String,
    /// The format in which its nodes write; see `boomtool cluster upgrade`
    pub format: u32,
    pub nodes: usize,
    /// Nodes that have answered within the last seconds
    pub nodes_up: usize,
    /// One for each shard, and the cluster's own
    pub groups: usize,
    /// Groups whose state is `ok`
    pub groups_ok: usize,
    /// Groups of which nothing is stored or delivered now
    pub groups_without_leader: usize,
}

pub fn summed_up(Nodes { cluster, placement, format, nodes }: Nodes, groups: &[Group]) -> Cluster {
    Cluster {
        name: cluster,
        placement,
        format,
        nodes: nodes.len(),
        nodes_up: nodes.iter().filter(|node| node.answers).count(),
        groups: groups.len(),
        groups_ok: groups.iter().filter(|group| group.state == "ok").count(),
        groups_without_leader: groups.iter().filter(|group| group.leader.is_none()).count(),
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct NodePath {
    /// The number of the node
    #[param(format = "uint64", example = 1)]
    pub id: u64,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct GroupPath {
    /// 0 is the cluster's own; group n holds shard n - 1
    #[param(maximum = 65535, example = 1)]
    pub id: u16,
}

/// From which node to which
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"from": 1, "to": 4}))]
pub struct ReplicaMove {
    #[schema(format = "uint64")]
    pub from: u64,
    #[schema(format = "uint64")]
    pub to: u64,
}

/// How many shards there are to be
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"shards": 16}))]
pub struct Rebalance {
    /// No fewer than now, and at most eight times as many
    #[schema(minimum = 1, maximum = 4096)]
    pub shards: u32,
}

/// Whether the replicas of a group hold the same
#[derive(Serialize, ToSchema)]
pub struct Verdict {
    pub group: u32,
    /// The shard that the group holds; absent for group 0
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// All have answered, and with the same digest
    pub agree: bool,
    /// Why they could not be compared
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
    pub replicas: Vec<ReplicaDigest>,
}

impl From<proto::ClusterVerdict> for Verdict {
    fn from(found: proto::ClusterVerdict) -> Self {
        let state = |one: &proto::ReplicaDigest| (one.digest.clone(), one.rows, one.applied_index);
        let is_like_first =
            |one: &proto::ReplicaDigest| one.failed.is_empty() && state(one) == state(&found.replicas[0]);
        let agree = found.failed.is_empty() && !found.replicas.is_empty() && found.replicas.iter().all(is_like_first);
        let if_any = |text: String| Some(text).filter(|text| !text.is_empty());
        let replicas = found.replicas.into_iter().map(|one| ReplicaDigest {
            id: one.replica,
            node: one.node_id,
            rows: one.rows,
            applied: one.applied_index,
            digest: HEXLOWER.encode(&one.digest),
            failed: if_any(one.failed),
        });
        Self {
            group: found.group,
            shard: found.group.checked_sub(1),
            agree,
            failed: if_any(found.failed),
            replicas: replicas.collect(),
        }
    }
}

/// The state of one replica
#[derive(Serialize, ToSchema)]
pub struct ReplicaDigest {
    pub id: u64,
    pub node: u64,
    pub rows: u64,
    /// The entry of the log at which the digest was made
    pub applied: u64,
    pub digest: String,
    /// Why it has no digest
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_counts_what_is_well_and_what_is_not() {
        let nodes = [true, true, false].map(|answers| Node::from(ClusterNode { answers, ..Default::default() }));
        let nodes = Nodes { cluster: "shop".into(), placement: "static".into(), format: 14, nodes: nodes.into() };
        let groups = [(State::Ok, 1), (State::Ok, 2), (State::UnderReplicated, 1), (State::NoLeader, 0)];
        let groups = groups.map(|(state, leader_node)| {
            Group::from(ClusterGroup { state: state.into(), leader_node, ..Default::default() })
        });
        let summary = summed_up(nodes, &groups);
        assert_eq!((summary.nodes, summary.nodes_up), (3, 2), "{summary:?}");
        assert_eq!((summary.groups, summary.groups_ok, summary.groups_without_leader), (4, 2, 1), "{summary:?}");
    }
}
