//! Changes to the cluster, and the comparison of replicas.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_wire::proto;
use boomerang_wire::proto::cluster_request::Ask;
use boomerang_wire::proto::cluster_response::Answer;
use boomerang_wire::proto::{ClusterRequest, ClusterVerifyRequest, DrainNode, MoveReplica};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::cluster::asked;
use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, ok};

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct NodePath {
    /// The number of the node
    #[param(format = "uint64", example = 1)]
    id: u64,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct GroupPath {
    /// 0 is the cluster's own; group n holds shard n - 1
    #[param(maximum = 65535, example = 1)]
    id: u16,
}

async fn steer(asker: &Asker, ask: Ask) -> Result<StatusCode, Failure> {
    asker.ask(ClusterRequest { ask: Some(ask) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Drain a node
///
/// Its replicas move to other nodes; `GET /v1/nodes` shows how many are left. Needs placement by etcd.
#[utoipa::path(
    post, path = "/v1/nodes/{id}/drain", tag = "cluster", operation_id = "drain_node", params(NodePath, Where),
    responses((status = 204, description = "It is stored"), Refusals)
)]
pub(crate) async fn drain(asker: Asker, Path(node): Path<NodePath>) -> Result<StatusCode, Failure> {
    steer(&asker, Ask::Drain(DrainNode { node_id: node.id })).await
}

/// Stop draining a node
///
/// It may hold replicas again. Needs placement by etcd.
#[utoipa::path(
    post, path = "/v1/nodes/{id}/undrain", tag = "cluster", operation_id = "undrain_node", params(NodePath, Where),
    responses((status = 204, description = "It is stored"), Refusals)
)]
pub(crate) async fn undrain(asker: Asker, Path(node): Path<NodePath>) -> Result<StatusCode, Failure> {
    steer(&asker, Ask::Undrain(DrainNode { node_id: node.id })).await
}

/// Forget a node
///
/// Refused while it is there, or is to hold anything. Needs placement by etcd.
#[utoipa::path(
    post, path = "/v1/nodes/{id}/forget", tag = "cluster", operation_id = "forget_node", params(NodePath, Where),
    responses((status = 204, description = "It is stored"), Refusals)
)]
pub(crate) async fn forget(asker: Asker, Path(node): Path<NodePath>) -> Result<StatusCode, Failure> {
    steer(&asker, Ask::Forget(DrainNode { node_id: node.id })).await
}

/// From which node to which
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"from": 1, "to": 4}))]
pub(crate) struct ReplicaMove {
    #[schema(format = "uint64")]
    from: u64,
    #[schema(format = "uint64")]
    to: u64,
}

/// Move a replica
///
/// `GET /v1/groups` shows how far it is. Needs placement by etcd.
#[utoipa::path(
    post, path = "/v1/groups/{id}/move", tag = "cluster", operation_id = "move_replica", params(GroupPath, Where),
    request_body = ReplicaMove, responses((status = 204, description = "It has begun"), Refusals)
)]
pub(crate) async fn move_replica(
    asker: Asker,
    Path(group): Path<GroupPath>,
    Json(way): Json<ReplicaMove>,
) -> Result<StatusCode, Failure> {
    let shard = group.id.checked_sub(1).ok_or_else(|| Failure::invalid("id: every node holds group 0"))?;
    steer(&asker, Ask::Move(MoveReplica { shard: shard.into(), from_node: way.from, to_node: way.to })).await
}

/// How many shards there are to be
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"shards": 16}))]
pub(crate) struct Rebalance {
    /// No fewer than now, and at most eight times as many
    #[schema(minimum = 1, maximum = 4096)]
    shards: u32,
}

/// Spread the tasks over more shards
///
/// This cannot be undone: shards never become fewer.
#[utoipa::path(
    post, path = "/v1/cluster/rebalance", tag = "cluster", operation_id = "rebalance_cluster", params(Where),
    request_body = Rebalance, responses((status = 204, description = "It has begun"), Refusals)
)]
pub(crate) async fn rebalance(asker: Asker, Json(wanted): Json<Rebalance>) -> Result<StatusCode, Failure> {
    steer(&asker, Ask::Rebalance(proto::Rebalance { shards: wanted.shards })).await
}

/// Whether the replicas of a group hold the same
#[derive(Serialize, ToSchema)]
pub(crate) struct Verdict {
    group: u32,
    /// All have answered, and with the same digest
    agree: bool,
    /// Why they could not be compared
    #[serde(skip_serializing_if = "Option::is_none")]
    failed: Option<String>,
    replicas: Vec<ReplicaDigest>,
}

/// The state of one replica
#[derive(Serialize, ToSchema)]
struct ReplicaDigest {
    id: u64,
    node: u64,
    rows: u64,
    /// The entry of the log at which the digest was made
    applied: u64,
    digest: String,
    /// Why it has no digest
    #[serde(skip_serializing_if = "Option::is_none")]
    failed: Option<String>,
}

/// Compare the replicas of a group
///
/// Each reads all its rows, so this takes long for a large shard.
#[utoipa::path(
    post, path = "/v1/groups/{id}/verify", tag = "cluster", operation_id = "verify_group", params(GroupPath, Where),
    responses((status = 200, description = "The digest of each", body = Verdict), Refusals)
)]
pub(crate) async fn verify(asker: Asker, Path(group): Path<GroupPath>) -> Result<Response, Failure> {
    let Answer::Verdict(found) = asked(&asker, Ask::Verify(ClusterVerifyRequest { group: group.id.into() })).await?
    else {
        return Err(Failure::incomplete());
    };
    let is_like_first = |one: &proto::ReplicaDigest| one.failed.is_empty() && one.digest == found.replicas[0].digest;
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
    Ok(ok(&Verdict { group: found.group, agree, failed: if_any(found.failed), replicas: replicas.collect() }))
}
