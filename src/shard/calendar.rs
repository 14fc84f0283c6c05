//! Changes of the calendar in group 0, and the review by which a shard follows them. Touches: calendar version, zone, dates; review,
//! moved, timeline, cursor.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::calendar::CalendarKey;
use boomerang_schema::rows::schedules::{CalendarRow, ZoneRow};

use crate::plan::{CalendarAct, Review};
use crate::{Reply, Shard};

impl Shard<'_, '_> {
    pub(crate) fn change_calendar(&mut self, act: CalendarAct) -> Result<Reply, StoreError> {
        let group = self.group;
        let key = |key| Key::calendar(group, &key);
        let mut row: CalendarRow = self.rows.get(&key(CalendarKey::Version))?.unwrap_or_default();
        row.revision += 1;
        let revision = row.revision;
        match act {
            CalendarAct::PutZones { is_seed: true, .. } if row.zones_revision > 0 => return Ok(Reply::Exists),
            CalendarAct::PutZones { version, zones, .. } => {
                for (name, tzif) in zones {
                    self.rows.put(key(CalendarKey::Zone(name)), &ZoneRow { tzif, revision });
                }
                (row.zones_revision, row.zones_version, row.zones_updated_ms) = (revision, version, self.meta.now_ms);
            }
            CalendarAct::PutDates(namespace, name, dates) => {
                self.rows.put(key(CalendarKey::Dates(namespace, name)), &dates)
            }
            CalendarAct::RemoveDates(namespace, name) => {
                let list = key(CalendarKey::Dates(namespace, name));
                if !self.rows.holds(&list)? {
                    return Ok(Reply::NotFound);
                }
                self.rows.delete(list);
            }
        }
        self.rows.put(key(CalendarKey::Version), &row);
        Ok(Reply::Stored)
    }

    /// The review advances only if no plan was stale; otherwise the leader makes the page again.
    pub(crate) fn review(&mut self, Review { plans, progress }: Review) -> Result<Reply, StoreError> {
        if self.is_outdated(Some(progress.revision))? {
            return Ok(Reply::Stale);
        }
        let mut reply = Reply::Stored;
        for (id, plan, moved) in plans {
            let is_ours = self.owned.as_ref().is_none_or(|owned| owned.slots.contains(id.slot()));
            let Some(task) = self.task(id)?.filter(|_| is_ours) else { continue };
            let at = self.cursor(id, &task)?;
            // What may have begun stays; the plan after it is made with the new calendar.
            let Some(timing) = at.timing.as_deref().filter(|_| at.attempt == 1 && !self.was_armed(&at)) else {
                continue;
            };
            if !self.fits(&plan, &task, at.occurrence, timing)? {
                reply = Reply::Stale;
                continue;
            }
            if let Some(moved) = moved {
                self.rows.put(Key::calendar(self.group, &CalendarKey::Moved(task.owner.namespace, id)), &moved);
            }
            self.follow(id, &task, &at, timing.clone(), plan, at.is_paused())?;
        }
        if reply == Reply::Stored {
            self.rows.put(Key::calendar(self.group, &CalendarKey::Review), &progress);
        }
        Ok(reply)
    }
}
