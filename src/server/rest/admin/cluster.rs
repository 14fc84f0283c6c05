//! The nodes, and what they hold.

use axum::response::Response;
use boomerang_model::admin::{Cluster, Group, Groups, Nodes, Setting, Settings, summed_up};
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    ClusterGroupsRequest, ClusterNodesRequest, ClusterRequest, ClusterSettingsRequest, cluster_request,
    cluster_response,
};

use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::ok;

pub(crate) async fn asked(asker: &HttpCaller, ask: cluster_request::Ask) -> Result<cluster_response::Answer, Failure> {
    let answer = asker.ask(ClusterRequest { ask: Some(ask) }).await?.answer;
    Ok(answer.ok_or_else(|| Problem::new(Code::Failed, "the node says nothing of the cluster"))?)
}

/// Show the nodes
#[utoipa::path(
    get, path = "/v1/nodes", tag = "cluster", operation_id = "list_nodes", params(Where),
    responses((status = 200, description = "As the answering node sees them", body = Nodes), Refusals)
)]
pub(crate) async fn nodes(asker: HttpCaller) -> Result<Response, Failure> {
    Ok(ok(&read_nodes(&asker).await?))
}

async fn read_nodes(asker: &HttpCaller) -> Result<Nodes, Failure> {
    match asked(asker, cluster_request::Ask::Nodes(ClusterNodesRequest {})).await? {
        cluster_response::Answer::Nodes(found) => Ok(found.into()),
        other => Err(Problem::new(Code::Failed, format!("asked for nodes, it was told {other:?}")).into()),
    }
}

/// Show the settings of the node that answers
#[utoipa::path(
    get, path = "/v1/settings", tag = "cluster", operation_id = "get_settings", params(Where),
    responses((status = 200, description = "As they are in force", body = Settings), Refusals)
)]
pub(crate) async fn settings(asker: HttpCaller) -> Result<Response, Failure> {
    match asked(&asker, cluster_request::Ask::Settings(ClusterSettingsRequest {})).await? {
        cluster_response::Answer::Settings(found) => {
            let settings = found.settings.into_iter();
            let settings = settings.map(|proto::Setting { name, value, given }| Setting { name, value, given });
            Ok(ok(&Settings { node: found.node_id, settings: settings.collect() }))
        }
        other => Err(Problem::new(Code::Failed, format!("asked for settings, it was told {other:?}")).into()),
    }
}

/// Show the groups
#[utoipa::path(
    get, path = "/v1/groups", tag = "cluster", operation_id = "list_groups", params(Where),
    responses((status = 200, description = "As the answering node sees them", body = Groups), Refusals)
)]
pub(crate) async fn groups(asker: HttpCaller) -> Result<Response, Failure> {
    Ok(ok(&read_groups(&asker).await?))
}

async fn read_groups(asker: &HttpCaller) -> Result<Groups, Failure> {
    match asked(asker, cluster_request::Ask::Groups(ClusterGroupsRequest {})).await? {
        cluster_response::Answer::Groups(found) => {
            Ok(Groups { groups: found.groups.into_iter().map(Group::from).collect() })
        }
        other => Err(Problem::new(Code::Failed, format!("asked for groups, it was told {other:?}")).into()),
    }
}

/// Show a summary of the cluster
#[utoipa::path(
    get, path = "/v1/cluster", tag = "cluster", operation_id = "get_cluster", params(Where),
    responses((status = 200, description = "As the answering node sees it", body = Cluster), Refusals)
)]
pub(crate) async fn summary(asker: HttpCaller) -> Result<Response, Failure> {
    Ok(ok(&summed_up(read_nodes(&asker).await?, &read_groups(&asker).await?.groups)))
}
