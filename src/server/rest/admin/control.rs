//! Changes to the cluster, and the comparison of replicas.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::admin::{GroupPath, NodePath, Rebalance, ReplicaMove, Verdict};
use boomerang_wire::proto;
use boomerang_wire::proto::cluster_request::Ask;
use boomerang_wire::proto::cluster_response::Answer;
use boomerang_wire::proto::{ClusterRequest, ClusterVerifyRequest, DrainNode, MoveReplica};

use super::cluster::asked;
use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, ok};

async fn steer(asker: &HttpCaller, ask: Ask) -> Result<StatusCode, Failure> {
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
pub(crate) async fn drain(asker: HttpCaller, Path(node): Path<NodePath>) -> Result<StatusCode, Failure> {
    steer(&asker, Ask::Drain(DrainNode { node_id: node.id })).await
}

/// Stop draining a node
///
/// It may hold replicas again. Needs placement by etcd.
#[utoipa::path(
    post, path = "/v1/nodes/{id}/undrain", tag = "cluster", operation_id = "undrain_node", params(NodePath, Where),
    responses((status = 204, description = "It is stored"), Refusals)
)]
pub(crate) async fn undrain(asker: HttpCaller, Path(node): Path<NodePath>) -> Result<StatusCode, Failure> {
    steer(&asker, Ask::Undrain(DrainNode { node_id: node.id })).await
}

/// Forget a node
///
/// Refused while it is there, or is to hold anything. Needs placement by etcd.
#[utoipa::path(
    post, path = "/v1/nodes/{id}/forget", tag = "cluster", operation_id = "forget_node", params(NodePath, Where),
    responses((status = 204, description = "It is stored"), Refusals)
)]
pub(crate) async fn forget(asker: HttpCaller, Path(node): Path<NodePath>) -> Result<StatusCode, Failure> {
    steer(&asker, Ask::Forget(DrainNode { node_id: node.id })).await
}

/// Move a replica
///
/// `GET /v1/groups` shows how far it is. Needs placement by etcd.
#[utoipa::path(
    post, path = "/v1/groups/{id}/move", tag = "cluster", operation_id = "move_replica", params(GroupPath, Where),
    request_body = ReplicaMove, responses((status = 204, description = "It has begun"), Refusals)
)]
pub(crate) async fn move_replica(
    asker: HttpCaller,
    Path(group): Path<GroupPath>,
    Json(way): Json<ReplicaMove>,
) -> Result<StatusCode, Failure> {
    let shard = group.id.checked_sub(1).ok_or_else(|| Failure::invalid("id: every node holds group 0"))?;
    steer(&asker, Ask::Move(MoveReplica { shard: shard.into(), from_node: way.from, to_node: way.to })).await
}

/// Spread the tasks over more shards
///
/// This cannot be undone: shards never become fewer.
#[utoipa::path(
    post, path = "/v1/cluster/rebalance", tag = "cluster", operation_id = "rebalance_cluster", params(Where),
    request_body = Rebalance, responses((status = 204, description = "It has begun"), Refusals)
)]
pub(crate) async fn rebalance(asker: HttpCaller, Json(wanted): Json<Rebalance>) -> Result<StatusCode, Failure> {
    steer(&asker, Ask::Rebalance(proto::Rebalance { shards: wanted.shards })).await
}

/// Compare the replicas of a group
///
/// Each reads all its rows, so this takes long for a large shard.
#[utoipa::path(
    post, path = "/v1/groups/{id}/verify", tag = "cluster", operation_id = "verify_group", params(GroupPath, Where),
    responses((status = 200, description = "The digest of each", body = Verdict), Refusals)
)]
pub(crate) async fn verify(asker: HttpCaller, Path(group): Path<GroupPath>) -> Result<Response, Failure> {
    let Answer::Verdict(found) = asked(&asker, Ask::Verify(ClusterVerifyRequest { group: group.id.into() })).await?
    else {
        return Err(Failure::incomplete());
    };
    Ok(ok(&Verdict::from(found)))
}
