//! Read-only endpoints for nodes, Raft groups and settings.

use axum::response::Response;
use boomerang_model::admin::{Cluster, Nodes, RaftGroup, RaftGroups, Setting, Settings, summarize};
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    ClusterGroupsRequest, ClusterNodesRequest, ClusterRequest, ClusterSettingsRequest,
    cluster_request, cluster_response,
};

use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::ok;

pub(crate) async fn call_cluster(
    caller: &HttpCaller,
    request: cluster_request::Action,
) -> Result<cluster_response::Body, Failure> {
    let response = caller.call(ClusterRequest { action: Some(request) }).await?.body;
    Ok(response.ok_or_else(|| {
        Problem::new(Code::Failed, "internal error: empty response to a cluster request")
    })?)
}

/// List nodes
#[boomerang_openapi::endpoint(
    get, path = "/v1/nodes", tag = "cluster", operation_id = "list_nodes", params(NamespaceParam),
    responses((status = 200, description = "The nodes, as seen by the responding node", body = Nodes), ErrorResponses)
)]
pub(crate) async fn nodes(caller: HttpCaller) -> Result<Response, Failure> {
    Ok(ok(&read_nodes(&caller).await?))
}

async fn read_nodes(caller: &HttpCaller) -> Result<Nodes, Failure> {
    match call_cluster(caller, cluster_request::Action::Nodes(ClusterNodesRequest {})).await? {
        cluster_response::Body::Nodes(response) => Ok(response.into()),
        unexpected => Err(Problem::new(
            Code::Failed,
            format!("internal error: expected nodes, got {unexpected:?}"),
        )
        .into()),
    }
}

/// Get the settings of the responding node
#[boomerang_openapi::endpoint(
    get, path = "/v1/settings", tag = "cluster", operation_id = "get_settings", params(NamespaceParam),
    responses((status = 200, description = "The effective settings", body = Settings), ErrorResponses)
)]
pub(crate) async fn settings(caller: HttpCaller) -> Result<Response, Failure> {
    match call_cluster(&caller, cluster_request::Action::Settings(ClusterSettingsRequest {}))
        .await?
    {
        cluster_response::Body::Settings(response) => {
            let settings = response.settings.into_iter();
            let settings = settings.map(|proto::Setting { name, value, given }| Setting {
                name,
                value,
                given,
            });
            Ok(ok(&Settings { node: response.node_id, settings: settings.collect() }))
        }
        unexpected => Err(Problem::new(
            Code::Failed,
            format!("internal error: expected settings, got {unexpected:?}"),
        )
        .into()),
    }
}

/// List Raft groups
///
/// Each group replicates one shard. The first is the system shard, which has no number.
#[boomerang_openapi::endpoint(
    get, path = "/v1/groups", tag = "cluster", operation_id = "list_groups", params(NamespaceParam),
    responses((status = 200, description = "The groups, as seen by the responding node", body = RaftGroups), ErrorResponses)
)]
pub(crate) async fn groups(caller: HttpCaller) -> Result<Response, Failure> {
    Ok(ok(&read_groups(&caller).await?))
}

async fn read_groups(caller: &HttpCaller) -> Result<RaftGroups, Failure> {
    match call_cluster(caller, cluster_request::Action::Groups(ClusterGroupsRequest {})).await? {
        cluster_response::Body::Groups(response) => {
            Ok(RaftGroups { groups: response.groups.into_iter().map(RaftGroup::from).collect() })
        }
        unexpected => Err(Problem::new(
            Code::Failed,
            format!("internal error: expected groups, got {unexpected:?}"),
        )
        .into()),
    }
}

/// Get a cluster summary
#[boomerang_openapi::endpoint(
    get, path = "/v1/cluster", tag = "cluster", operation_id = "get_cluster", params(NamespaceParam),
    responses((status = 200, description = "The cluster, as seen by the responding node", body = Cluster), ErrorResponses)
)]
pub(crate) async fn summary(caller: HttpCaller) -> Result<Response, Failure> {
    Ok(ok(&summarize(read_nodes(&caller).await?, &read_groups(&caller).await?.groups)))
}
