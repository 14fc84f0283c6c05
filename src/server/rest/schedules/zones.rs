//! The zone data that the cluster computes with.

use std::collections::BTreeMap;

use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_wire::proto;
use boomerang_wire::proto::{ListZoneChangesRequest, UpdateZonesRequest, ZoneData, ZoneStatusRequest};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Query, ok};
use crate::rest::tasks::occurrences::WhichPage;
use crate::rest::tasks::{next_of, page_limit};
use crate::rest::times::Instant;

/// The zone data of the cluster
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Zones {
    /// Like `2026f`; empty while the cluster has stored none
    version: String,
    /// Grows with each update that changes something
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    updated: Option<Instant>,
    /// The version in the release of the node that answers
    bundled_version: String,
    /// The names of all zones, sorted
    zones: Vec<String>,
    /// Those whose data the latest update changed
    changed_zones: Vec<String>,
}

/// Show the time zones
#[utoipa::path(
    get, path = "/v1/zones", tag = "schedules", operation_id = "get_zones", params(Where),
    responses((status = 200, description = "Their version and names", body = Zones), Refusals)
)]
pub(crate) async fn status(asker: Asker) -> Result<Response, Failure> {
    let proto::ZoneStatusResponse { version, revision, updated_ms, bundled_version, zones, changed_zones, .. } =
        asker.ask(ZoneStatusRequest {}).await?;
    let updated = Instant::unless_zero(updated_ms);
    Ok(ok(&Zones { version, revision, updated, bundled_version, zones, changed_zones }))
}

/// New zone data
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"dry_run": true}))]
pub(crate) struct ZoneUpdate {
    /// TZif files in base64, by the names of their zones; other zones stay. By default all that the node's release has
    #[serde(default)]
    zones: BTreeMap<String, String>,
    /// The version of `zones`, at most 32 bytes
    version: Option<String>,
    /// Only says what would change
    #[serde(default)]
    dry_run: bool,
}

/// The zone data after an update
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ZonesUpdated {
    version: String,
    revision: u64,
    changed_zones: Vec<String>,
}

/// Update the time zones
///
/// For administrators of all namespaces. Next due instants are then computed anew; `/v1/zones/changes` lists those that moved.
#[utoipa::path(
    post, path = "/v1/zones/update", tag = "schedules", operation_id = "update_zones", params(Where), request_body = ZoneUpdate,
    responses((status = 200, description = "What has changed", body = ZonesUpdated), Refusals)
)]
pub(crate) async fn update(asker: Asker, Json(given): Json<ZoneUpdate>) -> Result<Response, Failure> {
    let decoded = |(name, text): (String, String)| match BASE64.decode(text) {
        Ok(tzif) => Ok(ZoneData { name, tzif: tzif.into() }),
        Err(error) => Err(Failure::invalid(format!("zones: '{name:.64}': {error}"))),
    };
    let zones = given.zones.into_iter().map(decoded).collect::<Result<Vec<_>, _>>()?;
    let request = UpdateZonesRequest { zones, version: given.version.unwrap_or_default(), dry_run: given.dry_run };
    let proto::UpdateZonesResponse { version, revision, changed_zones, .. } = asker.ask(request).await?;
    Ok(ok(&ZonesUpdated { version, revision, changed_zones }))
}

/// A task whose next due instant was moved by new zone data
#[derive(Debug, Serialize, ToSchema)]
struct ZoneChange {
    task: String,
    client: String,
    name: String,
    zone: String,
    /// The revision of the zone data that moved it
    revision: u64,
    old_due: Instant,
    /// Absent if it is never due again
    #[serde(skip_serializing_if = "Option::is_none")]
    new_due: Option<Instant>,
}

/// A page of moved tasks
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ZoneChanges {
    changes: Vec<ZoneChange>,
    /// The `cursor` of the next page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List the tasks that new zone data have moved
#[utoipa::path(
    get, path = "/v1/zones/changes", tag = "schedules", operation_id = "list_zone_changes", params(WhichPage),
    responses((status = 200, description = "A page of them", body = ZoneChanges), Refusals)
)]
pub(crate) async fn list_changes(asker: Asker, Query(page): Query<WhichPage>) -> Result<Response, Failure> {
    let request =
        ListZoneChangesRequest { limit: page_limit(page.limit)?, next_token: page.cursor.unwrap_or_default() };
    let page = asker.ask(request).await?;
    let shown = |change: proto::ZoneChange| ZoneChange {
        task: change.task_id,
        client: change.client_id,
        name: change.name,
        zone: change.zone,
        revision: change.revision,
        old_due: Instant(change.old_due_ms),
        new_due: Instant::unless_zero(change.new_due_ms),
    };
    Ok(ok(&ZoneChanges { changes: page.changes.into_iter().map(shown).collect(), next: next_of(page.next_token) }))
}
