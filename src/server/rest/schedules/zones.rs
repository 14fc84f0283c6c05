//! The zone data that the cluster computes with.

use axum::response::Response;
use boomerang_model::schedules::zones::{ZoneChanges, ZoneUpdate, Zones, ZonesUpdated};
use boomerang_model::{Page, next_of, page_limit};
use boomerang_wire::proto::{ListZoneChangesRequest, ZoneStatusRequest};

use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Query, ok};

/// Show the time zones
#[utoipa::path(
    get, path = "/v1/zones", tag = "schedules", operation_id = "get_zones", params(Where),
    responses((status = 200, description = "Their version and names", body = Zones), Refusals)
)]
pub(crate) async fn status(asker: HttpCaller) -> Result<Response, Failure> {
    Ok(ok(&Zones::from(asker.ask(ZoneStatusRequest {}).await?)))
}

/// Update the time zones
///
/// For administrators of all namespaces. Next due instants are then computed anew; `/v1/zones/changes` lists those that moved.
#[utoipa::path(
    post, path = "/v1/zones/update", tag = "schedules", operation_id = "update_zones", params(Where), request_body = ZoneUpdate,
    responses((status = 200, description = "What has changed", body = ZonesUpdated), Refusals)
)]
pub(crate) async fn update(asker: HttpCaller, Json(given): Json<ZoneUpdate>) -> Result<Response, Failure> {
    Ok(ok(&ZonesUpdated::from(asker.ask(given.into_message()?).await?)))
}

/// List the tasks that new zone data have moved
#[utoipa::path(
    get, path = "/v1/zones/changes", tag = "schedules", operation_id = "list_zone_changes", params(Page),
    responses((status = 200, description = "A page of them", body = ZoneChanges), Refusals)
)]
pub(crate) async fn list_changes(asker: HttpCaller, Query(page): Query<Page>) -> Result<Response, Failure> {
    let request =
        ListZoneChangesRequest { limit: page_limit(page.limit)?, next_token: page.cursor.unwrap_or_default() };
    let page = asker.ask(request).await?;
    Ok(ok(&ZoneChanges { changes: page.changes.into_iter().map(Into::into).collect(), next: next_of(page.next_token) }))
}
