//! Schedules and date lists. A schedule is a task that requests refer to by name.

use std::time::SystemTime;

use boomerang_wire::proto::{self, ListDateListsRequest, ListTasksRequest};

use super::tasks::get_request;
use super::{
    DateList, Listing, NewDateList, NewSchedule, NextTimes, Occurrence, PauseResult,
    PreviewRequest, Result, Schedule, ScheduleStored, TaskFilter, TriggerResult, convert_all,
    not_empty, required,
};
use crate::{Client, TaskRef};

fn by_name(name: &str) -> String {
    TaskRef::Schedule(name.to_owned()).to_string()
}

impl Client {
    /// Creates a schedule, or replaces the one with this name. An identical one is left unchanged.
    pub async fn put_schedule(&self, name: &str, schedule: NewSchedule) -> Result<ScheduleStored> {
        let request = schedule.into_message(name.to_owned())?;
        Ok(self.call(request).await?.into())
    }

    /// Returns a schedule that has not ended.
    pub async fn get_schedule(&self, name: &str) -> Result<Schedule> {
        required(self.call(get_request(&by_name(name))).await?.task)
    }

    /// Lists schedules. Those that have ended are listed only if the filter selects them.
    pub fn list_schedules(&self, filter: TaskFilter) -> Listing<Schedule> {
        let request = ListTasksRequest { is_schedule: Some(true), ..filter.into_message() };
        self.listing(
            move |limit, next_token| ListTasksRequest { limit, next_token, ..request.clone() },
            |page| (convert_all(page.tasks), page.next_token),
        )
    }

    /// Deletes a schedule. An attempt that is in flight may still be delivered.
    pub async fn delete_schedule(&self, name: &str) -> Result<()> {
        self.cancel_task(&by_name(name)).await.map(drop)
    }

    /// Like [`Client::pause_task`].
    pub async fn pause_schedule(&self, name: &str, note: &str) -> Result<PauseResult> {
        self.pause_task(&by_name(name), note).await
    }

    /// Like [`Client::resume_task`].
    pub async fn resume_schedule(&self, name: &str) -> Result<PauseResult> {
        self.resume_task(&by_name(name)).await
    }

    /// Like [`Client::trigger_task`].
    pub async fn trigger_schedule(&self, name: &str) -> Result<TriggerResult> {
        self.trigger_task(&by_name(name)).await
    }

    /// Like [`Client::backfill_task`].
    pub async fn backfill_schedule(
        &self,
        name: &str,
        from: SystemTime,
        until: SystemTime,
    ) -> Result<u32> {
        self.backfill_task(&by_name(name), from, until).await
    }

    /// Like [`Client::get_task_history`].
    pub fn get_schedule_history(&self, name: &str) -> Listing<Occurrence> {
        self.get_task_history(&by_name(name))
    }

    /// Like [`Client::get_task_next_times`].
    pub async fn get_schedule_next_times(&self, name: &str, limit: u32) -> Result<NextTimes> {
        self.get_task_next_times(&by_name(name), limit).await
    }

    /// Computes the due times of a timetable without storing anything.
    pub async fn preview_schedule(&self, request: PreviewRequest) -> Result<NextTimes> {
        let request = request.into_message()?;
        Ok(self.call(request).await?.into())
    }

    /// Creates or replaces a list of dates that schedules can exclude.
    pub async fn put_date_list(&self, name: &str, list: NewDateList) -> Result<DateList> {
        let name = name.to_owned();
        let note = list.note.unwrap_or_default();
        required(self.call(proto::PutDateListRequest { name, dates: list.dates, note }).await?.list)
    }

    /// Returns a date list.
    pub async fn get_date_list(&self, name: &str) -> Result<DateList> {
        let request = ListDateListsRequest { name: not_empty("name", name)?, ..Default::default() };
        required(self.call(request).await?.lists.pop())
    }

    /// Lists the namespace's date lists.
    pub fn list_date_lists(&self) -> Listing<DateList> {
        self.listing(
            |_, next_token| ListDateListsRequest { next_token, ..Default::default() },
            |page| (convert_all(page.lists), page.next_token),
        )
    }

    /// Deletes a date list.
    pub async fn delete_date_list(&self, name: &str) -> Result<()> {
        self.call(proto::DeleteDateListRequest { name: name.to_owned() }).await.map(drop)
    }
}
