//! Reports and updates the cluster's time zone data.

use std::collections::BTreeMap;

use boomerang_base::blocking;
use boomerang_core::Owner;
use boomerang_core::timetable::{Zone, bundled_version, bundled_zones};
use boomerang_schema::StoreError;
use boomerang_schema::rows::schedules::ZoneRow;
use boomerang_schema::table;
use boomerang_shard::{AdminAction, CalendarChange};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    GetZonesRequest, GetZonesResponse, UpdateZonesRequest, UpdateZonesResponse, ZoneData,
};
use bytes::Bytes;

use crate::Service;
use crate::admin::administer;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

/// About twice the number of zones in the IANA database.
const ZONES_MAX: usize = 1_200;
const VERSION_BYTES_MAX: usize = 32;
const TZIF_BYTES_MAX: usize = 16 * 1024;
/// Maximum total size of the zones that one update changes. They are replicated in a single Raft
/// log entry.
const UPDATE_BYTES_MAX: usize = 1024 * 1024;

fn read_zones(node: &Node) -> Result<BTreeMap<String, ZoneRow>, StoreError> {
    let rows = blocking::in_place(|| table::Zone::range().scan(&node.store, ZONES_MAX))?;
    Ok(rows.into_iter().map(|(key, row)| (key.name, row)).collect())
}

fn bundled() -> Vec<(String, Bytes)> {
    bundled_zones().map(|(name, tzif)| (name.to_owned(), Bytes::from_static(tzif))).collect()
}

pub(crate) fn get(
    service: &Service,
    _: &Session,
    _: &GetZonesRequest,
) -> Result<GetZonesResponse, Problem> {
    let version = service.node.proposer.calendar().version()?;
    let current_zones = read_zones(&service.node)?;
    let changed = current_zones.iter().filter(|(_, row)| row.revision == version.zones_revision);
    let changed_zones = changed.map(|(name, _)| name.clone()).collect();
    let mut zones: Vec<String> = current_zones.into_keys().collect();
    if zones.is_empty() {
        zones.extend(bundled_zones().map(|(name, _)| name.to_owned()));
        zones.sort_unstable();
    }
    Ok(GetZonesResponse {
        version: version.zones_version,
        revision: version.zones_revision,
        updated_ms: version.zones_updated_ms,
        bundled_version: bundled_version().to_owned(),
        zones,
        changed_zones,
        ..Default::default()
    })
}

fn validate_zones(version: &str, zones: &[ZoneData]) -> Result<(), Problem> {
    if !(1..=VERSION_BYTES_MAX).contains(&version.len()) {
        return Err(Problem::invalid("version", format!("must be 1 to {VERSION_BYTES_MAX} bytes")));
    }
    for ZoneData { name, tzif } in zones {
        Zone::check_name(name)?;
        if tzif.len() > TZIF_BYTES_MAX {
            return Err(Problem::invalid(
                "zones",
                format!("'{name}' has more than {TZIF_BYTES_MAX} bytes"),
            ));
        }
        Zone::from_tzif(name, tzif)?;
    }
    Ok(())
}

async fn put(
    node: &Node,
    session: &Session,
    version: &str,
    zones: Vec<(String, Bytes)>,
    is_seed: bool,
) -> Result<(), Problem> {
    let note = format!("{} zones", zones.len());
    let action = AdminAction::Calendar(CalendarChange::PutZones {
        version: version.to_owned(),
        zones,
        is_seed,
    });
    administer(
        node,
        session,
        action,
        if is_seed { "zones.seed" } else { "zones.update" },
        version,
        note,
    )
    .await
}

pub(crate) async fn update(
    service: &Service,
    session: &Session,
    request: UpdateZonesRequest,
) -> Result<UpdateZonesResponse, Problem> {
    let node = &service.node;
    let UpdateZonesRequest { zones, version, dry_run } = request;
    // The default owner marks an internal request from a node that needs zones to create a
    // task. That node's replica may lag, so store the bundled zones only if the cluster
    // has none yet. This never undoes an administrator's update.
    if session.caller.owner == Owner::default() {
        return put(node, session, bundled_version(), bundled(), true)
            .await
            .map(|()| UpdateZonesResponse::default());
    }
    let calendar = node.proposer.calendar();
    let (version, mut zones): (String, BTreeMap<_, _>) = if zones.is_empty() {
        (bundled_version().to_owned(), bundled().into_iter().collect())
    } else {
        blocking::in_place(|| validate_zones(&version, &zones))?;
        // The request may have only some zones, so store the bundled ones first if there are none.
        if !dry_run && calendar.version()?.zones_revision == 0 {
            put(node, session, bundled_version(), bundled(), true).await?;
        }
        (
            version,
            zones.into_iter().map(|zone| (zone.name, Bytes::copy_from_slice(&zone.tzif))).collect(),
        )
    };
    let current_zones = read_zones(node)?;
    zones.retain(|name, tzif| current_zones.get(name).is_none_or(|row| row.tzif != *tzif));
    let total = current_zones.len()
        + zones.keys().filter(|name| !current_zones.contains_key(*name)).count();
    if total > ZONES_MAX || zones.values().map(Bytes::len).sum::<usize>() > UPDATE_BYTES_MAX {
        let text = format!(
            "zones: the limits are {ZONES_MAX} zones in total and {UPDATE_BYTES_MAX} changed \
             bytes per update"
        );
        return Err(Problem::new(Code::LimitReached, text));
    }
    let changed_zones = zones.keys().cloned().collect();
    let has_changes = !zones.is_empty() || calendar.version()?.zones_version != version;
    if has_changes && !dry_run {
        put(node, session, &version, zones.into_iter().collect(), false).await?;
    }
    Ok(UpdateZonesResponse {
        version,
        revision: calendar.version()?.zones_revision,
        changed_zones,
        ..Default::default()
    })
}
