//! Schedules. A schedule is a task that requests refer to by name.

use std::time::SystemTime;

use boomerang_wire::proto::GetTaskRequest;

use super::{
    NewSchedule, NextTimes, PauseResult, Result, Schedule, ScheduleStored, TriggerResult, required,
};
use crate::{Client, TaskRef};

fn by_name(name: &str) -> String {
    TaskRef::Schedule(name.to_owned()).to_string()
}

impl Client {
    /// Creates a schedule, or replaces the one with this name. An identical one is left unchanged.
    pub async fn put_schedule(&self, name: &str, schedule: NewSchedule) -> Result<ScheduleStored> {
        let request = schedule.into_message(name.to_owned())?;
        Ok(self.call_converted(request).await?.into())
    }

    /// Returns a schedule that has not ended.
    pub async fn get_schedule(&self, name: &str) -> Result<Schedule> {
        let request = GetTaskRequest { task_id: by_name(name), ..Default::default() };
        required(self.call_converted(request).await?.task)
    }

    /// Like [`Client::pause_task`].
    pub async fn pause_schedule(&self, name: &str, note: &str) -> Result<PauseResult> {
        self.pause_task(&by_name(name), note).await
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

    /// Like [`Client::get_task_next_times`].
    pub async fn get_schedule_next_times(&self, name: &str, limit: u32) -> Result<NextTimes> {
        self.get_task_next_times(&by_name(name), limit).await
    }
}
