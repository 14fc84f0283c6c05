//! Endpoints that summarize the state of the cluster.

use axum::extract::State;
use axum::response::Response;
use boomerang_model::{Alarm, Alarms, Cluster, RaftGroups, summarize};
use boomerang_openapi::endpoint;
use boomerang_wire::proto::cluster_request::Action;
use boomerang_wire::proto::cluster_response::Body;
use boomerang_wire::proto::{ClusterGroupsRequest, ClusterNodesRequest, ClusterRequest};

use super::auth::caller::HttpCaller;
use super::error::Failure;
use super::json::ok;
use super::{Endpoint, Rest, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![get_cluster, list_alarms];

/// Get a cluster summary
#[endpoint(
    get, path = "/v1/cluster", tag = "cluster",
    responses((status = 200, description = "The cluster, as seen by the responding node", body = Cluster))
)]
async fn get_cluster(caller: HttpCaller) -> Result<Response, Failure> {
    let call = |action| caller.call(ClusterRequest { action: Some(action) });
    let nodes = call(Action::Nodes(ClusterNodesRequest {})).await?.body;
    let groups = call(Action::Groups(ClusterGroupsRequest {})).await?.body;
    let (Some(Body::Nodes(nodes)), Some(Body::Groups(groups))) = (nodes, groups) else {
        return Err(Failure::incomplete());
    };
    Ok(ok(&summarize(nodes.into(), &RaftGroups::from(groups).groups)))
}

/// List active alarms
///
/// Every client gets alarms about missing leaders and paused delivery. Task, job and quota alarms
/// are limited to what the caller may read. Node alarms are returned only to administrators of all
/// namespaces.
#[endpoint(
    get, path = "/v1/alarms", tag = "overview",
    responses((status = 200, description = "The alarms, as seen by the responding node", body = Alarms))
)]
async fn list_alarms(State(rest): State<Rest>, caller: HttpCaller) -> Result<Response, Failure> {
    let found = rest.service.alarms(caller.without_redirect().session()).await?;
    let alarms = found.into_iter().map(|alarm| Alarm {
        kind: alarm.kind.into(),
        severity: alarm.severity.into(),
        text: alarm.text,
        advice: alarm.advice,
        subject: alarm.subject,
    });
    Ok(ok(&Alarms { alarms: alarms.collect() }))
}
