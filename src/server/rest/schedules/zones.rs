//! Endpoints for the cluster's time zone database.

use axum::response::Response;
use boomerang_model::schedules::zones::{ZoneChanges, ZoneUpdate, Zones, ZonesUpdated};
use boomerang_model::{Page, page_cursor, page_limit};
use boomerang_wire::proto::{GetZonesRequest, ListZoneChangesRequest};

use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, Query, ok};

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
/// recomputed, and `/v1/zones/changes` lists those that changed.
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

/// List tasks rescheduled by a time zone update
#[boomerang_openapi::endpoint(
    get, path = "/v1/zones/changes", tag = "schedules", operation_id = "list_zone_changes", params(Page),
    responses((status = 200, description = "A page of changed due times", body = ZoneChanges), ErrorResponses)
)]
pub(crate) async fn list_changes(
    caller: HttpCaller,
    Query(page): Query<Page>,
) -> Result<Response, Failure> {
    let request = ListZoneChangesRequest {
        limit: page_limit(page.limit)?,
        next_token: page.cursor.unwrap_or_default(),
    };
    let page = caller.call(request).await?;
    Ok(ok(&ZoneChanges {
        changes: page.changes.into_iter().map(Into::into).collect(),
        next: page_cursor(page.next_token),
    }))
}
