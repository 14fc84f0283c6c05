//! Tasks.

use std::time::SystemTime;

use boomerang_model::convert::page_limit;
use boomerang_wire::proto::{self, GetTaskRequest};
use prost::Message;

use super::{
    NewTask, NextTimes, PauseResult, Result, Task, TaskCreated, TaskUpdate, TaskUpdated, Timestamp,
    TriggerResult, required,
};
use crate::Client;

/// A random idempotency key only has to outlive the retries of its request.
const RANDOM_KEY_TTL_MS: u64 = 3_600_000;

impl Client {
    /// Creates a task. Returns once a quorum has it on disk.
    pub async fn create_task(&self, task: NewTask) -> Result<TaskCreated> {
        let task = self.prepare_task(task.into_message()?);
        Ok(self.call_converted(task).await?.into())
    }

    /// Creates any number of tasks, in as few requests as possible. Each task is stored
    /// independently and has its own result, in input order. The call itself fails only if a task
    /// fails client-side validation, and then nothing was sent.
    pub async fn create_tasks(&self, tasks: Vec<NewTask>) -> Result<Vec<Result<TaskCreated>>> {
        let mut messages = Vec::with_capacity(tasks.len());
        for (index, task) in tasks.into_iter().enumerate() {
            let message =
                task.into_message().map_err(|error| error.within(&format!("tasks[{index}]")))?;
            messages.push(self.prepare_task(message));
        }
        let mut results = Vec::with_capacity(messages.len());
        for batch in self.batches(messages, Message::encoded_len) {
            let count = batch.len();
            let stored = async { self.send_tasks(batch).await?.await }.await;
            let stored = stored.unwrap_or_else(|error| vec![Err(error); count]);
            results.extend(stored.into_iter().map(|result| {
                result
                    .map(TaskCreated::from)
                    .map_err(crate::ClientError::with_api_names::<proto::Task>)
            }));
        }
        Ok(results)
    }

    fn prepare_task(&self, mut task: proto::Task) -> proto::Task {
        self.add_traceparent(&mut task.headers);
        // A task without a key gets a sequence number instead, which is cheaper.
        if !task.key.is_empty() && self.add_idempotency_key(&mut task.idempotency_key) {
            task.idempotency_ttl_ms = RANDOM_KEY_TTL_MS;
        }
        task
    }

    /// Returns a task. A finished task is returned until its retention ends.
    pub async fn get_task(&self, id: &str) -> Result<Task> {
        let request = GetTaskRequest { task_id: id.to_owned(), ..Default::default() };
        required(self.call_converted(request).await?.task)
    }

    /// Changes a task. Fails with `too_late` if an attempt is in flight or the task has finished,
    /// and with `conflict` if the task does not have `expected_version`.
    pub async fn update_task(
        &self,
        id: &str,
        update: TaskUpdate,
        expected_version: Option<u64>,
    ) -> Result<TaskUpdated> {
        if expected_version == Some(0) {
            return Err(crate::Invalid::new("expected_version", "must be at least 1").into());
        }
        let request = update.into_message(id.to_owned(), expected_version.unwrap_or(0))?;
        Ok(self.call_converted(request).await?.into())
    }

    /// Pauses a task. The `note`, which may be empty, is stored until the task is resumed.
    pub async fn pause_task(&self, id: &str, note: &str) -> Result<PauseResult> {
        let request =
            proto::PauseTaskRequest { task_id: id.to_owned(), paused: true, note: note.to_owned() };
        Ok(self.call_converted(request).await?.into())
    }

    /// Delivers a task now. For a recurring task, this creates a one-time copy.
    pub async fn trigger_task(&self, id: &str) -> Result<TriggerResult> {
        let request = proto::TriggerTaskRequest { task_id: id.to_owned(), ..Default::default() };
        Ok(self.call_converted(request).await?.into())
    }

    /// Delivers the occurrences of a recurring task that were due from `from` to `until`,
    /// inclusive. Returns their number, which is at most 100.
    pub async fn backfill_task(
        &self,
        id: &str,
        from: SystemTime,
        until: SystemTime,
    ) -> Result<u32> {
        let from_ms = Timestamp::from(from).0;
        let until_ms = Timestamp::from(until).0;
        let request = proto::BackfillTaskRequest { task_id: id.to_owned(), from_ms, until_ms };
        Ok(self.call_converted(request).await?.occurrences)
    }

    /// Returns a task's next due times. `limit` is from 1 to 1,000.
    pub async fn get_task_next_times(&self, id: &str, limit: u32) -> Result<NextTimes> {
        let count = page_limit(Some(limit))?;
        let task_id = id.to_owned();
        let request = proto::PreviewScheduleRequest { task_id, count, ..Default::default() };
        Ok(self.call_converted(request).await?.into())
    }
}
