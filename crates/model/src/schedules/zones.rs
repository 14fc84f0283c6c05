//! Time zone data.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_core::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::{UpdateZonesRequest, ZoneData};
use serde::{Deserialize, Serialize};

use crate::ToSchema;
use crate::times::Instant;

/// The cluster's time zone data
#[derive(Debug, Serialize, ToSchema)]
pub struct Zones {
    /// Version such as `2026f`; empty if the cluster has not stored any time zone data yet
    pub version: String,
    /// Increases with each update that changes the data
    pub revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updated: Option<Instant>,
    /// Version bundled with the responding node
    pub bundled_version: String,
    /// The names of all zones, sorted
    pub zones: Vec<String>,
    /// Zones that the latest update changed
    pub changed_zones: Vec<String>,
}

impl From<proto::GetZonesResponse> for Zones {
    fn from(status: proto::GetZonesResponse) -> Self {
        let proto::GetZonesResponse {
            version,
            revision,
            updated_ms,
            bundled_version,
            zones,
            changed_zones,
            ..
        } = status;
        let updated = Instant::unless_zero(updated_ms);
        Self { version, revision, updated, bundled_version, zones, changed_zones }
    }
}

/// Request to update the time zone data
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"dry_run": true}))]
pub struct ZoneUpdate {
    /// Base64 TZif files by zone name. Other zones are unchanged. Default: all zones bundled with
    /// the node
    #[serde(default)]
    pub zones: BTreeMap<String, String>,
    /// Version of `zones`, up to 32 bytes
    pub version: Option<String>,
    /// Report what would change without updating anything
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
        Ok(UpdateZonesRequest {
            zones,
            version: self.version.unwrap_or_default(),
            dry_run: self.dry_run,
        })
    }
}

/// The time zone data after an update
#[derive(Debug, Serialize, ToSchema)]
pub struct ZonesUpdated {
    pub version: String,
    pub revision: u64,
    pub changed_zones: Vec<String>,
}

impl From<proto::UpdateZonesResponse> for ZonesUpdated {
    fn from(update: proto::UpdateZonesResponse) -> Self {
        Self {
            version: update.version,
            revision: update.revision,
            changed_zones: update.changed_zones,
        }
    }
}
