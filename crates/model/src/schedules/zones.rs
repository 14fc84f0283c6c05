//! Time zone data.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_task::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::{UpdateZonesRequest, ZoneData};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::times::Instant;

/// The zone data of the cluster
#[derive(Debug, Serialize, ToSchema)]
pub struct Zones {
    /// Like `2026f`; empty while the cluster has stored none
    pub version: String,
    /// Grows with each update that changes something
    pub revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updated: Option<Instant>,
    /// The version in the release of the node that answers
    pub bundled_version: String,
    /// The names of all zones, sorted
    pub zones: Vec<String>,
    /// Those whose data the latest update changed
    pub changed_zones: Vec<String>,
}

impl From<proto::ZoneStatusResponse> for Zones {
    fn from(status: proto::ZoneStatusResponse) -> Self {
        let proto::ZoneStatusResponse { version, revision, updated_ms, bundled_version, zones, changed_zones, .. } =
            status;
        let updated = Instant::unless_zero(updated_ms);
        Self { version, revision, updated, bundled_version, zones, changed_zones }
    }
}

/// New zone data
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"dry_run": true}))]
pub struct ZoneUpdate {
    /// TZif files in base64, by the names of their zones; other zones stay. By default all that the node's release has
    #[serde(default)]
    pub zones: BTreeMap<String, String>,
    /// The version of `zones`, at most 32 bytes
    pub version: Option<String>,
    /// Only says what would change
    #[serde(default)]
    pub dry_run: bool,
}

impl ZoneUpdate {
    pub fn into_message(self) -> Result<UpdateZonesRequest, Invalid> {
        let decoded = |(name, text): (String, String)| match BASE64.decode(text) {
            Ok(tzif) => Ok(ZoneData { name, tzif: tzif.into() }),
            Err(error) => Err(Invalid::new(format!("zones: '{name:.64}': {error}"))),
        };
        let zones = self.zones.into_iter().map(decoded).collect::<Result<Vec<_>, _>>()?;
        Ok(UpdateZonesRequest { zones, version: self.version.unwrap_or_default(), dry_run: self.dry_run })
    }
}

/// The zone data after an update
#[derive(Debug, Serialize, ToSchema)]
pub struct ZonesUpdated {
    pub version: String,
    pub revision: u64,
    pub changed_zones: Vec<String>,
}

impl From<proto::UpdateZonesResponse> for ZonesUpdated {
    fn from(update: proto::UpdateZonesResponse) -> Self {
        Self { version: update.version, revision: update.revision, changed_zones: update.changed_zones }
    }
}

/// A task whose next due instant was moved by new zone data
#[derive(Debug, Serialize, ToSchema)]
pub struct ZoneChange {
    pub task: String,
    pub client: String,
    pub name: String,
    pub zone: String,
    /// The revision of the zone data that moved it
    pub revision: u64,
    pub old_due: Instant,
    /// Absent if it is never due again
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_due: Option<Instant>,
}

impl From<proto::ZoneChange> for ZoneChange {
    fn from(change: proto::ZoneChange) -> Self {
        Self {
            task: change.task_id,
            client: change.client_id,
            name: change.name,
            zone: change.zone,
            revision: change.revision,
            old_due: Instant(change.old_due_ms),
            new_due: Instant::unless_zero(change.new_due_ms),
        }
    }
}

/// A page of moved tasks
#[derive(Debug, Serialize, ToSchema)]
pub struct ZoneChanges {
    pub changes: Vec<ZoneChange>,
    /// The `cursor` of the next page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
