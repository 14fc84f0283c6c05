//! Endpoints for the cluster's time zone database.

use axum::response::Response;
use boomerang_model::schedules::zones::{ZoneUpdate, Zones, ZonesUpdated};
use boomerang_wire::proto::GetZonesRequest;

use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, ok};

/// List time zones
#[boomerang_openapi::endpoint(
    get, path = "/v1/zones", tag = "schedules", operation_id = "get_zones", params(NamespaceParam),
    responses((status = 200, description = "The version of the time zone database, and the zone names", body = Zones), ErrorResponses)
)]
pub(crate) async fn status(caller: HttpCaller) -> Result<Response, Failure> {
    Ok(ok(&Zones::from(caller.call(GetZonesRequest {}).await?)))
}

/// Update the time zone database
///
/// Requires an administrator of all namespaces. After the update, the next due times of tasks are
/// recomputed.
#[boomerang_openapi::endpoint(
    post, path = "/v1/zones/update", tag = "schedules", operation_id = "update_zones", params(NamespaceParam), request_body = ZoneUpdate,
    responses((status = 200, description = "The changes made by the update", body = ZonesUpdated), ErrorResponses)
)]
pub(crate) async fn update(
    caller: HttpCaller,
    Json(body): Json<ZoneUpdate>,
) -> Result<Response, Failure> {
    Ok(ok(&ZonesUpdated::from(caller.call(body.into_message()?).await?)))
}
