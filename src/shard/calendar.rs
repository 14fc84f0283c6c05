//! Calendar changes and calendar reviews.
//!
//! The system shard stores the calendar: time zones and date lists. After the calendar changes,
//! each shard *reviews* its timetable plans: the leader recomputes each task's next due time with
//! the new calendar.
//!
//! Rows changed: calendar version, time zone, date list, review progress, due-time index, cursor.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::schedules::ZoneRow;

use crate::plan::{CalendarChange, Review};
use crate::recur::NextOccurrence;
use crate::{Reply, Shard};

impl Shard<'_, '_> {
    pub(crate) fn change_calendar(&mut self, change: CalendarChange) -> Result<Reply, StoreError> {
        let mut row = self.rows.get(&Key::calendar())?.unwrap_or_default();
        row.revision += 1;
        let revision = row.revision;
        match change {
            CalendarChange::PutZones { is_seed: true, .. } if row.zones_revision > 0 => {
                return Ok(Reply::Exists);
            }
            CalendarChange::PutZones { version, zones, .. } => {
                for (name, tzif) in zones {
                    self.rows.put(Key::zone(&name), &ZoneRow { tzif, revision });
                }
                row.zones_revision = revision;
                row.zones_version = version;
                row.zones_updated_ms = self.meta.now_ms;
            }
            CalendarChange::PutDates(namespace, name, dates) => {
                self.rows.put(Key::dates(namespace, &name), &dates)
            }
            CalendarChange::RemoveDates(namespace, name) => {
                let list = Key::dates(namespace, &name);
                if !self.rows.contains(&list)? {
                    return Ok(Reply::NotFound);
                }
                self.rows.delete(list);
            }
        }
        self.rows.put(Key::calendar(), &row);
        Ok(Reply::Done)
    }

    /// Applies one page of recomputed plans. The review's progress is stored only if none of the
    /// plans is stale. Otherwise the leader recomputes the page.
    pub(crate) fn review(
        &mut self,
        Review { plans, progress }: Review,
    ) -> Result<Reply, StoreError> {
        if self.is_outdated(Some(progress.revision))? {
            return Ok(Reply::Stale);
        }
        let mut reply = Reply::Done;
        for (id, plan) in plans {
            let Some((task, cursor)) = self.task_in_owned_slot(id)? else { continue };
            // Do not replan an occurrence that may have started. The plan for the task's next
            // occurrence will use the new calendar.
            let Some(timing) =
                cursor.timing.as_deref().filter(|_| self.attempts_made(&cursor) == 0)
            else {
                continue;
            };
            let plan = self.current_plan(Some(Box::new(plan)), &task, cursor.occurrence, timing)?;
            if plan.is_none() {
                reply = Reply::Stale;
                continue;
            }
            let next = NextOccurrence::by_timetable(cursor.occurrence, timing.clone(), plan);
            self.continue_at(id, &task, &cursor, next, cursor.is_paused())?;
        }
        if reply == Reply::Done {
            self.rows.put(Key::review(self.group), &progress);
        }
        Ok(reply)
    }
}
