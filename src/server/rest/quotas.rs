//! How much clients and namespaces have, and how much they may have.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::quotas::{Quota, Stats, Usage, Whose};
use boomerang_wire::proto::{QuotaRequest, UsageRequest};
use utoipa_axum::routes;

use super::ApiRouter;
use super::auth::caller::{HttpCaller, Where};
use super::error::{Failure, Refusals};
use super::json::{Json, Path, Query, ok};

pub(super) fn routes(router: ApiRouter) -> ApiRouter {
    router.routes(routes!(stats)).routes(routes!(put_of_client)).routes(routes!(put_of_namespace))
}

/// Show how much there is, and how much there may be
#[utoipa::path(
    get, path = "/v1/stats", tag = "access", operation_id = "get_stats", params(Whose),
    responses((status = 200, description = "Counted by all nodes", body = Stats), Refusals)
)]
pub(super) async fn stats(asker: HttpCaller, Query(whose): Query<Whose>) -> Result<Response, Failure> {
    let request = UsageRequest { client_id: whose.client.unwrap_or_default(), each: whose.each };
    let found = asker.ask(request).await?;
    Ok(ok(&Stats {
        client: found.client.unwrap_or_default().into(),
        namespace: found.namespace.map(Usage::from),
        clients: found.clients.into_iter().map(Usage::from).collect(),
    }))
}

/// Say how much a client may have
///
/// In this namespace, in place of what was said before; `{}` is no limit.
#[utoipa::path(
    put, path = "/v1/clients/{name}/quota", tag = "access", operation_id = "put_client_quota",
    params(("name" = String, Path, description = "By which it comes in", example = "orders"), Where), request_body = Quota,
    responses((status = 204, description = "It counts from now on"), Refusals)
)]
pub(super) async fn put_of_client(
    asker: HttpCaller,
    Path(name): Path<String>,
    Json(quota): Json<Quota>,
) -> Result<StatusCode, Failure> {
    put(&asker, QuotaRequest { client_id: name, ..QuotaRequest::default() }, quota).await
}

/// Say how much all clients of a namespace may have together
///
/// For administrators of all namespaces. `{}` is no limit.
#[utoipa::path(
    put, path = "/v1/namespaces/{name}/quota", tag = "access", operation_id = "put_namespace_quota",
    params(("name" = String, Path, description = "By which it is known", example = "shop"), Where), request_body = Quota,
    responses((status = 204, description = "It counts from now on"), Refusals)
)]
pub(super) async fn put_of_namespace(
    asker: HttpCaller,
    Path(name): Path<String>,
    Json(quota): Json<Quota>,
) -> Result<StatusCode, Failure> {
    put(&asker, QuotaRequest { namespace: name, ..QuotaRequest::default() }, quota).await
}

async fn put(asker: &HttpCaller, request: QuotaRequest, quota: Quota) -> Result<StatusCode, Failure> {
    asker.ask(QuotaRequest { quota: Some(quota.into_message()?), ..request }).await?;
    Ok(StatusCode::NO_CONTENT)
}
