//! Endpoints for the usage and quotas of clients and namespaces.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::quotas::{Quota, StatsQuery, Usage, UsageReport};
use boomerang_wire::proto::{GetStatsRequest, PutQuotaRequest};

use super::auth::caller::{HttpCaller, NamespaceParam};
use super::error::{ErrorResponses, Failure};
use super::json::{Json, Path, Query, ok};
use super::{Endpoint, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![stats, put_client_quota, put_namespace_quota];

/// Get usage and quotas
#[boomerang_openapi::endpoint(
    get, path = "/v1/stats", tag = "access", operation_id = "get_stats", params(StatsQuery),
    responses((status = 200, description = "Usage and quotas, aggregated over all nodes", body = UsageReport), ErrorResponses)
)]
pub(super) async fn stats(
    caller: HttpCaller,
    Query(query): Query<StatsQuery>,
) -> Result<Response, Failure> {
    let request = GetStatsRequest { client_id: query.client.unwrap_or_default(), each: query.each };
    let response = caller.call(request).await?;
    Ok(ok(&UsageReport {
        client: response.client.unwrap_or_default().into(),
        namespace: response.namespace.map(Usage::from),
        clients: response.clients.into_iter().map(Usage::from).collect(),
    }))
}

/// Set a client's quota
///
/// Replaces the client's quota in this namespace. `{}` removes all limits.
#[boomerang_openapi::endpoint(
    put, path = "/v1/clients/{name}/quota", tag = "access", operation_id = "put_client_quota",
    params(("name" = String, Path, description = "Client name", example = "orders"), NamespaceParam), request_body = Quota,
    responses((status = 204, description = "The quota is in effect"), ErrorResponses)
)]
pub(super) async fn put_client_quota(
    caller: HttpCaller,
    Path(name): Path<String>,
    Json(quota): Json<Quota>,
) -> Result<StatusCode, Failure> {
    put(&caller, PutQuotaRequest { client_id: name, ..PutQuotaRequest::default() }, quota).await
}

/// Set a namespace's quota
///
/// Limits the combined usage of all clients in the namespace. `{}` removes all limits. Requires an
/// administrator of all namespaces.
#[boomerang_openapi::endpoint(
    put, path = "/v1/namespaces/{name}/quota", tag = "access", operation_id = "put_namespace_quota",
    params(("name" = String, Path, description = "Namespace name", example = "shop"), NamespaceParam), request_body = Quota,
    responses((status = 204, description = "The quota is in effect"), ErrorResponses)
)]
pub(super) async fn put_namespace_quota(
    caller: HttpCaller,
    Path(name): Path<String>,
    Json(quota): Json<Quota>,
) -> Result<StatusCode, Failure> {
    put(&caller, PutQuotaRequest { namespace: name, ..PutQuotaRequest::default() }, quota).await
}

async fn put(
    caller: &HttpCaller,
    request: PutQuotaRequest,
    quota: Quota,
) -> Result<StatusCode, Failure> {
    caller.call(PutQuotaRequest { quota: Some(quota.into_message()?), ..request }).await?;
    Ok(StatusCode::NO_CONTENT)
}
