//! Endpoints that move replicas and leadership, add shards and verify replicas.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_core::GroupId;
use boomerang_model::admin::{
    GroupPath, NodePath, Rebalance, ReplicaComparison, ReplicaMove, StopCheck,
};
use boomerang_wire::proto;
use boomerang_wire::proto::cluster_request::Action;
use boomerang_wire::proto::cluster_response::Body;
use boomerang_wire::proto::{ClusterRequest, ClusterVerifyRequest, DrainNode, MoveReplica};

use super::cluster::call_cluster;
use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, Path, ok};

async fn change_cluster(caller: &HttpCaller, request: Action) -> Result<StatusCode, Failure> {
    caller.call(ClusterRequest { action: Some(request) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Drain a node
///
/// Moves the node's replicas to other nodes. `GET /v1/nodes` shows how many remain. Requires
/// placement by etcd.
#[boomerang_openapi::endpoint(
    post, path = "/v1/nodes/{id}/drain", tag = "cluster", operation_id = "drain_node", params(NodePath, NamespaceParam),
    responses((status = 204, description = "The node is marked as draining"), ErrorResponses)
)]
pub(crate) async fn drain(
    caller: HttpCaller,
    Path(node): Path<NodePath>,
) -> Result<StatusCode, Failure> {
    change_cluster(&caller, Action::Drain(DrainNode { node_id: node.id })).await
}

/// Stop draining a node
///
/// Allows the node to host replicas again. Requires placement by etcd.
#[boomerang_openapi::endpoint(
    post, path = "/v1/nodes/{id}/undrain", tag = "cluster", operation_id = "undrain_node", params(NodePath, NamespaceParam),
    responses((status = 204, description = "The node is no longer marked as draining"), ErrorResponses)
)]
pub(crate) async fn undrain(
    caller: HttpCaller,
    Path(node): Path<NodePath>,
) -> Result<StatusCode, Failure> {
    change_cluster(&caller, Action::Undrain(DrainNode { node_id: node.id })).await
}

/// Forget a node
///
/// Permanently removes the node from the cluster. Fails while the node is up or has replicas
/// assigned to it. Requires placement by etcd.
#[boomerang_openapi::endpoint(
    post, path = "/v1/nodes/{id}/forget", tag = "cluster", operation_id = "forget_node", params(NodePath, NamespaceParam),
    responses((status = 204, description = "The node was removed"), ErrorResponses)
)]
pub(crate) async fn forget(
    caller: HttpCaller,
    Path(node): Path<NodePath>,
) -> Result<StatusCode, Failure> {
    change_cluster(&caller, Action::Forget(DrainNode { node_id: node.id })).await
}

/// Check whether a node can be stopped
///
/// It can be stopped if every shard that has a voter on it would keep a quorum of healthy,
/// caught-up voters.
#[boomerang_openapi::endpoint(
    get, path = "/v1/nodes/{id}/ok-to-stop", tag = "cluster", operation_id = "check_node_stop", params(NodePath, NamespaceParam),
    responses((status = 200, description = "The result, and the shards that need the node", body = StopCheck), ErrorResponses)
)]
pub(crate) async fn ok_to_stop(
    caller: HttpCaller,
    Path(node): Path<NodePath>,
) -> Result<Response, Failure> {
    let Body::StopCheck(check) =
        call_cluster(&caller, Action::OkToStop(proto::OkToStop { node_id: node.id })).await?
    else {
        return Err(Failure::incomplete());
    };
    Ok(ok(&StopCheck::from(check)))
}

/// Move leadership off a node
///
/// The node keeps its replicas. It avoids leadership until this is undone or it restarts, but can
/// still be elected if no other node can. `GET /v1/nodes` shows how many shards it still leads.
#[boomerang_openapi::endpoint(
    post, path = "/v1/nodes/{id}/transfer-leaders", tag = "cluster", operation_id = "transfer_leaders", params(NodePath, NamespaceParam),
    responses((status = 204, description = "The node has started to transfer its leaderships"), ErrorResponses)
)]
pub(crate) async fn transfer_leaders(
    caller: HttpCaller,
    Path(node): Path<NodePath>,
) -> Result<StatusCode, Failure> {
    let request = proto::TransferLeaders { node_id: node.id, undo: false };
    change_cluster(&caller, Action::TransferLeaders(request)).await
}

/// Let a node lead again
#[boomerang_openapi::endpoint(
    post, path = "/v1/nodes/{id}/undo-transfer-leaders", tag = "cluster", operation_id = "undo_transfer_leaders", params(NodePath, NamespaceParam),
    responses((status = 204, description = "The node no longer avoids leadership"), ErrorResponses)
)]
pub(crate) async fn undo_transfer_leaders(
    caller: HttpCaller,
    Path(node): Path<NodePath>,
) -> Result<StatusCode, Failure> {
    let request = proto::TransferLeaders { node_id: node.id, undo: true };
    change_cluster(&caller, Action::TransferLeaders(request)).await
}

/// Move a replica
///
/// `GET /v1/groups` shows the progress. Requires placement by etcd.
#[boomerang_openapi::endpoint(
    post, path = "/v1/groups/{shard}/move", tag = "cluster", operation_id = "move_replica", params(GroupPath, NamespaceParam),
    request_body = ReplicaMove, responses((status = 204, description = "The move has started"), ErrorResponses)
)]
pub(crate) async fn move_replica(
    caller: HttpCaller,
    Path(group): Path<GroupPath>,
    Json(body): Json<ReplicaMove>,
) -> Result<StatusCode, Failure> {
    let shard = group.shard.parse::<GroupId>()?.shard().ok_or_else(|| {
        Failure::invalid("shard: every node hosts the system shard, so it cannot be moved")
    })?;
    change_cluster(
        &caller,
        Action::Move(MoveReplica { shard: shard.0.into(), from_node: body.from, to_node: body.to }),
    )
    .await
}

/// Spread tasks over more shards
///
/// This cannot be undone: the number of shards never decreases.
#[boomerang_openapi::endpoint(
    post, path = "/v1/cluster/rebalance", tag = "cluster", operation_id = "rebalance_cluster", params(NamespaceParam),
    request_body = Rebalance, responses((status = 204, description = "The rebalance has started"), ErrorResponses)
)]
pub(crate) async fn rebalance(
    caller: HttpCaller,
    Json(body): Json<Rebalance>,
) -> Result<StatusCode, Failure> {
    change_cluster(&caller, Action::Rebalance(proto::Rebalance { shards: body.shards })).await
}

/// Compare the replicas of a Raft group
///
/// Each replica reads all its rows to compute a digest, which can take a long time for a large
/// shard.
#[boomerang_openapi::endpoint(
    post, path = "/v1/groups/{shard}/verify", tag = "cluster", operation_id = "verify_group", params(GroupPath, NamespaceParam),
    responses((status = 200, description = "The digest of each replica", body = ReplicaComparison), ErrorResponses)
)]
pub(crate) async fn verify(
    caller: HttpCaller,
    Path(group): Path<GroupPath>,
) -> Result<Response, Failure> {
    let group: GroupId = group.shard.parse()?;
    let Body::Verdict(verdict) =
        call_cluster(&caller, Action::Verify(ClusterVerifyRequest { group: group.0.into() }))
            .await?
    else {
        return Err(Failure::incomplete());
    };
    Ok(ok(&ReplicaComparison::from(verdict)))
}
