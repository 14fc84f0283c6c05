//! The nodes, and what they hold.

use axum::response::Response;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::cluster_group::State;
use boomerang_wire::proto::cluster_nodes::Placement;
use boomerang_wire::proto::{
    ClusterGroup, ClusterGroupsRequest, ClusterNode, ClusterNodesRequest, ClusterRequest, ClusterSettingsRequest,
    cluster_request, cluster_response,
};
use serde::Serialize;
use utoipa::ToSchema;

use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::ok;
use crate::rest::times::Instant;

/// The cluster, as the answering node sees it
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Nodes {
    cluster: String,
    /// `alone`, `static` or `etcd`
    placement: String,
    /// The format in which its nodes write; see `boomtool cluster upgrade`
    format: u32,
    nodes: Vec<Node>,
}

/// One node of it
#[derive(Debug, Serialize, ToSchema)]
struct Node {
    id: u64,
    version: String,
    /// It has answered within the last seconds
    answers: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    away_since: Option<Instant>,
    draining: bool,
    stopping: bool,
    /// It takes nothing new
    disk_low: bool,
    /// Replicas that it holds or is to hold
    replicas: u32,
    /// Groups that it leads
    leads: u32,
    /// How far its clock is ahead of that of the answering node, in microseconds
    clock_ahead_us: i64,
    zone: String,
    /// Where it takes clients
    tcp: String,
    http: String,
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
        }
    }
}

pub(crate) async fn asked(asker: &Asker, ask: cluster_request::Ask) -> Result<cluster_response::Answer, Failure> {
    let answer = asker.ask(ClusterRequest { ask: Some(ask) }).await?.answer;
    Ok(answer.ok_or_else(|| Problem::new(Code::Failed, "the node says nothing of the cluster"))?)
}

/// Show the nodes
#[utoipa::path(
    get, path = "/v1/nodes", tag = "cluster", operation_id = "list_nodes", params(Where),
    responses((status = 200, description = "As the answering node sees them", body = Nodes), Refusals)
)]
pub(crate) async fn nodes(asker: Asker) -> Result<Response, Failure> {
    Ok(ok(&read_nodes(&asker).await?))
}

async fn read_nodes(asker: &Asker) -> Result<Nodes, Failure> {
    match asked(asker, cluster_request::Ask::Nodes(ClusterNodesRequest {})).await? {
        cluster_response::Answer::Nodes(found) => Ok(Nodes {
            placement: match found.placement() {
                Placement::Alone => "alone",
                Placement::Static => "static",
                Placement::Etcd => "etcd",
            }
            .to_owned(),
            cluster: found.cluster,
            format: found.format,
            nodes: found.nodes.into_iter().map(Node::from).collect(),
        }),
        other => Err(Problem::new(Code::Failed, format!("asked for nodes, it was told {other:?}")).into()),
    }
}

/// What one node runs with
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Settings {
    node: u64,
    settings: Vec<Setting>,
}

/// One of its settings
#[derive(Debug, Serialize, ToSchema)]
struct Setting {
    /// The flag, without dashes
    #[schema(example = "payload-max")]
    name: String,
    /// Empty is none; secrets are not shown
    value: String,
    /// By a flag, a variable or a file; otherwise it is the default
    given: bool,
}

/// Show the settings of the node that answers
#[utoipa::path(
    get, path = "/v1/settings", tag = "cluster", operation_id = "get_settings", params(Where),
    responses((status = 200, description = "As they are in force", body = Settings), Refusals)
)]
pub(crate) async fn settings(asker: Asker) -> Result<Response, Failure> {
    match asked(&asker, cluster_request::Ask::Settings(ClusterSettingsRequest {})).await? {
        cluster_response::Answer::Settings(found) => {
            let settings = found.settings.into_iter();
            let settings = settings.map(|proto::Setting { name, value, given }| Setting { name, value, given });
            Ok(ok(&Settings { node: found.node_id, settings: settings.collect() }))
        }
        other => Err(Problem::new(Code::Failed, format!("asked for settings, it was told {other:?}")).into()),
    }
}

/// All groups
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Groups {
    groups: Vec<Group>,
}

/// The replicas that agree on one part of what is stored
#[derive(Debug, Serialize, ToSchema)]
struct Group {
    /// 0 is the cluster's own; group n holds shard n - 1
    id: u32,
    /// `ok`, `moving`, `under_replicated` or `no_leader`
    state: String,
    /// The node that leads it
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<u64>,
    term: u64,
    replicas: Vec<Replica>,
}

/// A copy of a group
#[derive(Debug, Serialize, ToSchema)]
struct Replica {
    id: u64,
    node: u64,
    voter: bool,
    /// It is to join the group, and has not yet
    coming: bool,
    /// It is a member still, and is to go
    leaving: bool,
    /// Entries that its node has not stored yet; absent when nobody knows
    #[serde(skip_serializing_if = "Option::is_none")]
    lag: Option<u64>,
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

/// Show the groups
#[utoipa::path(
    get, path = "/v1/groups", tag = "cluster", operation_id = "list_groups", params(Where),
    responses((status = 200, description = "As the answering node sees them", body = Groups), Refusals)
)]
pub(crate) async fn groups(asker: Asker) -> Result<Response, Failure> {
    Ok(ok(&read_groups(&asker).await?))
}

async fn read_groups(asker: &Asker) -> Result<Groups, Failure> {
    match asked(asker, cluster_request::Ask::Groups(ClusterGroupsRequest {})).await? {
        cluster_response::Answer::Groups(found) => {
            Ok(Groups { groups: found.groups.into_iter().map(Group::from).collect() })
        }
        other => Err(Problem::new(Code::Failed, format!("asked for groups, it was told {other:?}")).into()),
    }
}

/// The cluster at a glance
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Cluster {
    name: String,
    /// `alone`, `static` or `etcd`
    placement: String,
    /// The format in which its nodes write; see `boomtool cluster upgrade`
    format: u32,
    nodes: usize,
    /// Nodes that have answered within the last seconds
    nodes_up: usize,
    /// One for each shard, and the cluster's own
    groups: usize,
    /// Groups whose state is `ok`
    groups_ok: usize,
    /// Groups of which nothing is stored or delivered now
    groups_without_leader: usize,
}

/// Show a summary of the cluster
#[utoipa::path(
    get, path = "/v1/cluster", tag = "cluster", operation_id = "get_cluster", params(Where),
    responses((status = 200, description = "As the answering node sees it", body = Cluster), Refusals)
)]
pub(crate) async fn summary(asker: Asker) -> Result<Response, Failure> {
    Ok(ok(&summed_up(read_nodes(&asker).await?, &read_groups(&asker).await?.groups)))
}

fn summed_up(Nodes { cluster, placement, format, nodes }: Nodes, groups: &[Group]) -> Cluster {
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
