//! Shows and updates the zone data of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_schema::keys::calendar::{CalendarKey, CalendarPrefix};
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::rows::schedules::ZoneRow;
use boomerang_schema::{StoreError, codec};
use boomerang_shard::{Act, CalendarAct};
use boomerang_task::timetable::{Zone, bundled_version, bundled_zones};
use boomerang_task::{GroupId, Owner};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{UpdateZonesRequest, UpdateZonesResponse, ZoneData, ZoneStatusRequest, ZoneStatusResponse};
use bytes::Bytes;

use crate::admin::{administer, page};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

/// About twice as many as there are.
const ZONES_MAX: usize = 1_200;
const VERSION_BYTES_MAX: usize = 32;
const TZIF_BYTES_MAX: usize = 16 * 1024;
/// All that one update changes is one log entry.
const UPDATE_BYTES_MAX: usize = 1024 * 1024;

impl Operation<Node> for ZoneStatusRequest {
    async fn here(self, node: &Arc<Node>, _: Arc<Session>, respond: Respond<Self>) {
        respond(status(node));
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl Operation<Node> for UpdateZonesRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(Box::pin(update(node, &session, self)).await);
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn stored(node: &Node) -> Result<BTreeMap<String, ZoneRow>, StoreError> {
    let take = |key: &[u8], value: &[u8]| match parse_state(key) {
        Some((_, Parsed::Calendar(CalendarKey::Zone(name)))) => {
            codec::decode(value).map(|row: ZoneRow| Some((name, row)))
        }
        _ => Err(StoreError::damaged("a zone", "its key is not one")),
    };
    let range = Key::calendar_range(GroupId::CLUSTER, CalendarPrefix::Zones);
    Ok(blocking::in_place(|| page(node, range, ZONES_MAX, take))?.0.into_iter().collect())
}

fn bundled() -> Vec<(String, Bytes)> {
    bundled_zones().map(|(name, tzif)| (name.to_owned(), Bytes::from_static(tzif))).collect()
}

fn status(node: &Node) -> Result<ZoneStatusResponse, Problem> {
    let (version, known) = (node.proposer.calendar().version()?, stored(node)?);
    let changed = known.iter().filter(|(_, row)| row.revision == version.zones_revision);
    let changed_zones = changed.map(|(name, _)| name.clone()).collect();
    let mut zones: Vec<String> = known.into_keys().collect();
    if zones.is_empty() {
        zones.extend(bundled_zones().map(|(name, _)| name.to_owned()));
        zones.sort_unstable();
    }
    Ok(ZoneStatusResponse {
        version: version.zones_version,
        revision: version.zones_revision,
        updated_ms: version.zones_updated_ms,
        bundled_version: bundled_version().to_owned(),
        zones,
        changed_zones,
        ..Default::default()
    })
}

fn check(version: &str, zones: &[ZoneData]) -> Result<(), Problem> {
    if !(1..=VERSION_BYTES_MAX).contains(&version.len()) {
        return Err(Problem::invalid(format!("version: must have 1 to {VERSION_BYTES_MAX} bytes")));
    }
    for ZoneData { name, tzif } in zones {
        Zone::check_name(name)?;
        if tzif.len() > TZIF_BYTES_MAX {
            return Err(Problem::invalid(format!("zones: '{name}' has more than {TZIF_BYTES_MAX} bytes")));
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
    let act = Act::Calendar(CalendarAct::PutZones { version: version.to_owned(), zones, is_seed });
    administer(node, session, act, if is_seed { "zones.seed" } else { "zones.update" }, version, note).await
}

async fn update(node: &Node, session: &Session, request: UpdateZonesRequest) -> Result<UpdateZonesResponse, Problem> {
    let UpdateZonesRequest { zones, version, dry_run } = request;
    // A node that needs zones for a registration. It may be behind, and must not undo an administrator's update.
    if session.caller.owner == Owner::default() {
        return put(node, session, bundled_version(), bundled(), true).await.map(|()| UpdateZonesResponse::default());
    }
    let calendar = node.proposer.calendar();
    let (version, mut zones): (String, BTreeMap<_, _>) = if zones.is_empty() {
        (bundled_version().to_owned(), bundled().into_iter().collect())
    } else {
        blocking::in_place(|| check(&version, &zones))?;
        if !dry_run && calendar.version()?.zones_revision == 0 {
            put(node, session, bundled_version(), bundled(), true).await?;
        }
        (version, zones.into_iter().map(|zone| (zone.name, Bytes::copy_from_slice(&zone.tzif))).collect())
    };
    let known = stored(node)?;
    zones.retain(|name, tzif| known.get(name).is_none_or(|row| row.tzif != *tzif));
    let total = known.len() + zones.keys().filter(|name| !known.contains_key(*name)).count();
    if total > ZONES_MAX || zones.values().map(Bytes::len).sum::<usize>() > UPDATE_BYTES_MAX {
        let text =
            format!("zones: there may be {ZONES_MAX} in all, and one update may change {UPDATE_BYTES_MAX} bytes");
        return Err(Problem::new(Code::LimitReached, text));
    }
    let changed_zones = zones.keys().cloned().collect();
    let is_news = !zones.is_empty() || calendar.version()?.zones_version != version;
    if is_news && !dry_run {
        put(node, session, &version, zones.into_iter().collect(), false).await?;
    }
    Ok(UpdateZonesResponse {
        version,
        revision: calendar.version()?.zones_revision,
        changed_zones,
        ..Default::default()
    })
}
