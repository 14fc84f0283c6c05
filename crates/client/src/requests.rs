//! Typed task requests, built on [`Client::submit`].
//!
//! Each method sends one message and checks the response type. Expected outcomes, such as "too late
//! to cancel", are returned as values rather than errors. Registrations are in
//! [`super::registration`], and dead letters in [`super::dead_letters`].

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::StreamExt;

use super::error::unexpected;
use super::registration::TaskSettings;
use super::{Client, ClientError, PastOccurrence, TaskHistory, TaskView, error, session};
use boomerang_core::{
    ClientRef, Due, Headers, InstantMs, Invalid, ShardId, Slots, TaskId, TaskRef,
};
use boomerang_wire::convert;
use boomerang_wire::proto::{self, Detail, Status, TaskState, boomerang_envelope::Payload};
use boomerang_wire::responses::ResponseMessage;

/// Maximum number of redirected cancellations from one batch that are retried concurrently.
const CONCURRENT_RETRIES_MAX: usize = 256;

/// The outcome of a cancellation. It is never ambiguous.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cancelled {
    /// The task was cancelled before it was dispatched, and will not be delivered.
    Cancelled,
    /// Too late to prevent delivery: the attempt identified here may already be in flight.
    TooLate {
        /// The occurrence, counted from 0.
        occurrence: u64,
        /// The attempt, counted from 1.
        attempt: u32,
    },
    /// The task does not exist: it never did, has finished, or was already cancelled.
    NotFound,
}

/// Changes to a task that has no attempt in flight. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Default)]
pub struct TaskUpdate {
    /// Applies the update only if the task still has this version.
    pub expected_version: Option<u64>,
    /// Moves the next occurrence. Later ones follow at the task's interval.
    pub due: Option<Due>,
    /// Replaces the payload.
    pub payload: Option<Bytes>,
    /// Each header that is set replaces the task's current value.
    pub headers: Option<Box<Headers>>,
    /// Each setting that is present replaces the task's current one.
    pub settings: TaskSettings,
}

/// The outcome of an update. It is never ambiguous.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Updated {
    /// The task was updated.
    Updated {
        /// The new version, to use as [`TaskUpdate::expected_version`] in the next update.
        version: u64,
        /// The next due time.
        due_ms: InstantMs,
    },
    /// Nothing was changed, because the attempt identified here may already be in flight.
    TooLate {
        /// The occurrence, counted from 0.
        occurrence: u64,
        /// The attempt, counted from 1.
        attempt: u32,
    },
    /// The task does not have the expected version. Nothing was changed.
    Conflict {
        /// The task's current version.
        version: u64,
    },
    /// The task does not exist.
    NotFound,
}

/// The outcome of [`Client::trigger`]. It is never ambiguous.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Triggered {
    /// The task is now due.
    Triggered {
        /// The original task, or the one-time copy of a recurring task.
        task_id: TaskId,
        /// The due time.
        due_ms: InstantMs,
    },
    /// Nothing was changed, because the attempt identified here may already be in flight.
    TooLate {
        /// The occurrence, counted from 0.
        occurrence: u64,
        /// The attempt, counted from 1.
        attempt: u32,
    },
    /// The task does not exist.
    NotFound,
}

/// The result of [`Client::pause`]: the task is paused, and may have been before the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Paused {
    /// The occurrence and attempt that may still be in flight despite the pause.
    pub maybe_in_flight: Option<(u64, u32)>,
}

/// The result of [`Client::resume`]: the task is no longer paused, or was not paused to begin with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resumed {
    /// The next due time.
    pub due_ms: InstantMs,
}

/// Selects tasks to list. The default matches all unfinished tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskFilter {
    /// Only the given client's tasks. Selecting another client requires administrator permission.
    pub client_id: Option<ClientRef>,
    /// Only tasks due after this time.
    pub due_after_ms: Option<InstantMs>,
    /// Only tasks due before this time.
    pub due_before_ms: Option<InstantMs>,
    /// Only recurring tasks (`true`) or only one-time tasks (`false`).
    pub recurring: Option<bool>,
    /// Only tasks in this state.
    pub state: Option<TaskState>,
    /// Only finished tasks (`true`) or only unfinished ones (`false`). Ignored if `state` is set.
    pub finished: Option<bool>,
    /// Without `finished`, lists both kinds instead of only unfinished tasks.
    pub with_finished: bool,
    /// Only tasks with this key. Empty matches all.
    pub key: String,
    /// Only tasks with exactly this name. Empty matches all.
    pub name: String,
    /// Only tasks whose name has this prefix. Results are then sorted by name. Empty matches all.
    pub name_prefix: String,
    /// Only tasks whose name contains this substring. Empty matches all.
    pub name_part: String,
    /// Only tasks that have all of these labels: `key=value`, or `key=prefix*` for a prefix match.
    pub labels: Vec<String>,
    /// Only tasks whose callback URL has this prefix, ignoring any password in the URL. Empty
    /// matches all.
    pub callback_prefix: String,
    /// Only schedules (`true`) or only other tasks (`false`).
    pub schedule: Option<bool>,
    /// Page size. 0 uses the node's default.
    pub limit: u32,
    /// The previous page's [`Page::next_token`], or empty for the first page.
    pub token: String,
}

impl From<TaskFilter> for proto::ListTasksRequest {
    fn from(filter: TaskFilter) -> Self {
        Self {
            client_id: filter.client_id.map(|client| client.to_string()).unwrap_or_default(),
            scheduled_after: filter.due_after_ms.unwrap_or(0),
            // 0 would mean no limit.
            scheduled_before: filter.due_before_ms.map_or(0, |due_ms| due_ms.max(1)),
            is_recurring: filter.recurring,
            limit: filter.limit,
            next_token: filter.token,
            state: filter.state.unwrap_or(TaskState::Unspecified).into(),
            name_prefix: filter.name_prefix,
            labels: filter.labels,
            name_part: filter.name_part,
            is_schedule: filter.schedule,
            callback_prefix: filter.callback_prefix,
            name: filter.name,
            key: filter.key,
            finished: filter.finished.or((!filter.with_finished).then_some(false)),
        }
    }
}

/// Selects labels to list. The default matches all labels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelFilter {
    /// Only labels of the given client's tasks. Selecting another client requires permission to see
    /// its tasks.
    pub client_id: Option<ClientRef>,
    /// Only labels with this prefix, such as `team=`.
    pub prefix: String,
    /// Page size. 0 uses the node's default.
    pub limit: u32,
    /// The previous page's [`LabelPage::next_token`], or empty for the first page.
    pub token: String,
}

/// A page of labels.
#[derive(Debug, Clone)]
pub struct LabelPage {
    /// Sorted by label text.
    pub labels: Vec<proto::LabelCount>,
    /// Pass as [`LabelFilter::token`] to get the next page. `None` on the last page.
    pub next_token: Option<String>,
}

/// A page of tasks.
#[derive(Debug, Clone)]
pub struct Page {
    /// In the order that the node returned them.
    pub tasks: Vec<TaskView>,
    /// Pass as [`TaskFilter::token`] to get the next page. `None` on the last page.
    pub next_token: Option<String>,
}

impl Client {
    /// Returns an unfinished task, or `None` if there is none or it is not visible to this client.
    /// [`Client::describe`] also returns finished tasks.
    pub async fn get(&self, task: impl Into<TaskRef>) -> Result<Option<TaskView>, ClientError> {
        let request = proto::GetTaskRequest {
            task_id: task.into().to_string(),
            history: false,
            ..Default::default()
        };
        match self.request(Payload::GetTaskRequest(request)).await {
            Ok(Payload::GetTaskResponse(response)) => match response.task {
                Some(details) if details.ended_ms > 0 => Ok(None),
                Some(details) => TaskView::from_details(details).map(Some),
                None => Err(unexpected("the task details are missing")),
            },
            Ok(_) => Err(unexpected("wrong response type for a get request")),
            Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns a task and the history of its occurrences. For a finished task, returns only the
    /// history. Returns `None` if the node has no record of the task, or it belongs to another
    /// client.
    pub async fn get_with_history(
        &self,
        task: impl Into<TaskRef>,
    ) -> Result<Option<TaskHistory>, ClientError> {
        self.read_task(task.into(), false).await
    }

    /// Like [`Client::get_with_history`], but also returns a finished task until its retention
    /// ends.
    pub async fn describe(
        &self,
        task: impl Into<TaskRef>,
    ) -> Result<Option<TaskHistory>, ClientError> {
        self.read_task(task.into(), true).await
    }

    async fn read_task(
        &self,
        task: TaskRef,
        include_finished: bool,
    ) -> Result<Option<TaskHistory>, ClientError> {
        let request = proto::GetTaskRequest {
            task_id: task.to_string(),
            history: true,
            ..Default::default()
        };
        match self.request(Payload::GetTaskRequest(request)).await {
            Ok(Payload::GetTaskResponse(response)) => Ok(Some(TaskHistory {
                task: response
                    .task
                    .filter(|task| include_finished || task.ended_ms == 0)
                    .map(TaskView::from_details)
                    .transpose()?,
                past: response.history.into_iter().map(PastOccurrence::from).collect(),
            })),
            Ok(_) => Err(unexpected("wrong response type for a get request")),
            Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the last ten attempts of the task's latest occurrence that has any, newest first.
    /// Fails with `NOT_FOUND` if the task is no longer retained.
    pub async fn attempts(
        &self,
        task: impl Into<TaskRef>,
    ) -> Result<Vec<proto::TaskAttempt>, ClientError> {
        let request = proto::GetTaskRequest {
            task_id: task.into().to_string(),
            attempts: true,
            ..Default::default()
        };
        Ok(self.call(request).await?.attempts)
    }

    /// Retries a failed task now, with its full number of attempts, and returns its due time. Fails
    /// with `CONFLICT` unless the task has failed and its dead letter is still stored.
    pub async fn retry(&self, task: impl Into<TaskRef>) -> Result<InstantMs, ClientError> {
        let request = proto::RetryTaskRequest { task_id: task.into().to_string() };
        Ok(self.call(request).await?.due_ms)
    }

    /// Lists one page of tasks.
    pub async fn list(&self, filter: TaskFilter) -> Result<Page, ClientError> {
        match self.request(Payload::ListTasksRequest(filter.into())).await? {
            Payload::ListTasksResponse(response) => Ok(Page {
                tasks: response
                    .tasks
                    .into_iter()
                    .map(TaskView::from_details)
                    .collect::<Result<_, _>>()?,
                next_token: (!response.next_token.is_empty()).then_some(response.next_token),
            }),
            _ => Err(unexpected("wrong response type for a list request")),
        }
    }

    /// Lists one page of labels, sorted by text, with the number of tasks that have each label. The
    /// cost does not depend on the number of tasks.
    pub async fn labels(&self, filter: LabelFilter) -> Result<LabelPage, ClientError> {
        let LabelFilter { client_id, prefix, limit, token } = filter;
        let client_id = client_id.map(|client| client.to_string()).unwrap_or_default();
        let request = proto::ListLabelsRequest { client_id, prefix, limit, next_token: token };
        let response = self.call(request).await?;
        Ok(LabelPage {
            labels: response.labels,
            next_token: Some(response.next_token).filter(|token| !token.is_empty()),
        })
    }

    /// Cancels a task, or reports that it is too late to do so.
    pub async fn cancel(&self, task: impl Into<TaskRef>) -> Result<Cancelled, ClientError> {
        let request = proto::CancellationRequest { task_id: task.into().to_string() };
        let response = self.submit(Payload::CancellationRequest(request)).await?.await?;
        if let Payload::CancellationResponse(response) = &response {
            return cancelled(response);
        }
        session::check(&response)?;
        Err(unexpected("wrong response type for a cancellation"))
    }

    /// Cancels up to 10,000 tasks, using one message per leader. Each task is cancelled
    /// independently and has its own result, in input order. An error for the whole batch does not
    /// indicate the outcome of any single task.
    pub async fn cancel_batch(
        &self,
        task_ids: &[TaskId],
    ) -> Result<Vec<Result<Cancelled, ClientError>>, ClientError> {
        let all_indexes: Vec<usize> = (0..task_ids.len()).collect();
        if !self.router.is_cluster() {
            return self.cancel_part(task_ids, &all_indexes).await;
        }
        let parts = self.router.split_ids(task_ids).await?;
        let pending =
            parts.iter().map(async |indexes| match self.cancel_part(task_ids, indexes).await {
                Ok(results) => results,
                // Fail only this part: other parts may already have been executed.
                Err(error) => vec![Err(error); indexes.len()],
            });
        let mut results = vec![Err(ClientError::Closed); task_ids.len()];
        for (indexes, part) in parts.iter().zip(futures::future::join_all(pending).await) {
            for (index, result) in indexes.iter().zip(part) {
                results[*index] = result;
            }
        }
        Ok(results)
    }

    /// Cancels the tasks at `indexes`, which have the same leader in the cached map. Redirected
    /// cancellations are retried individually.
    async fn cancel_part(
        &self,
        task_ids: &[TaskId],
        indexes: &[usize],
    ) -> Result<Vec<Result<Cancelled, ClientError>>, ClientError> {
        let request = proto::CancelTasksRequest {
            task_ids: indexes.iter().map(|index| task_ids[*index].to_string()).collect(),
        };
        let response = self.submit(Payload::CancelTasksRequest(request)).await?.await?;
        session::check(&response)?;
        let Payload::CancelTasksResponse(response) = response else {
            return Err(unexpected("wrong response type for a cancellation batch"));
        };
        if response.responses.len() != indexes.len() {
            return Err(unexpected(&format!(
                "{} results for {} cancellations",
                response.responses.len(),
                indexes.len()
            )));
        }
        let mut messages: BTreeMap<i32, String> = BTreeMap::new();
        let responses = response.responses.into_iter().zip(indexes).map(|(mut response, index)| {
            // Among responses with the same status, only the first carries the error message.
            let message =
                messages.entry(response.status).or_insert_with(|| response.error_message.clone());
            response.error_message.clone_from(message);
            (response, task_ids[*index])
        });
        let responses: Vec<_> = responses.collect();
        let results = responses.into_iter().map(async |(response, task_id)| {
            match &response.detail {
                Some(detail) if response.status == Status::NotLeader as i32 => {
                    self.router.record_leader(detail)
                }
                _ => return cancelled(&response),
            };
            self.cancel(task_id).await
        });
        Ok(futures::stream::iter(results).buffered(CONCURRENT_RETRIES_MAX).collect().await)
    }

    /// Updates a task, unless an attempt is in flight or the task does not have the expected
    /// version.
    pub async fn update(
        &self,
        task: impl Into<TaskRef>,
        update: TaskUpdate,
    ) -> Result<Updated, ClientError> {
        let (due_ms, delay_ms) = match update.due {
            Some(Due::At(due_ms)) => (Some(due_ms), None),
            Some(Due::In(delay_ms)) => (None, Some(delay_ms)),
            None => (None, None),
        };
        let request = proto::UpdateTaskRequest {
            task_id: task.into().to_string(),
            expected_version: update.expected_version.unwrap_or(0),
            due_ms,
            delay_ms,
            payload: update.payload,
            callback: update.settings.callback(),
            retry: update.settings.retry(),
            dlq: update.settings.dlq(),
            headers: update.headers.as_deref().map(convert::headers_to),
        };
        let response = self.submit(Payload::UpdateTaskRequest(request)).await?.await?;
        if let Payload::UpdateTaskResponse(response) = &response {
            let Detail { occurrence, attempt, version, .. } =
                response.detail.clone().unwrap_or_default();
            match Status::try_from(response.status) {
                Ok(Status::TooLate) if attempt == 0 => return Ok(Updated::NotFound),
                Ok(Status::TooLate) => return Ok(Updated::TooLate { occurrence, attempt }),
                Ok(Status::Conflict) => return Ok(Updated::Conflict { version }),
                Ok(Status::NotFound) => return Ok(Updated::NotFound),
                _ => {}
            }
        }
        session::check(&response)?;
        match response {
            Payload::UpdateTaskResponse(response) => Ok(Updated::Updated {
                version: response.version,
                due_ms: response.scheduled_time_ms,
            }),
            _ => Err(unexpected("wrong response type for an update")),
        }
    }

    /// Pauses a task until it is resumed. Occurrences that fall due in the meantime are skipped.
    /// Returns `None` if the task does not exist.
    pub async fn pause(&self, task: impl Into<TaskRef>) -> Result<Option<Paused>, ClientError> {
        self.pause_with_note(task, "").await
    }

    /// Like [`Client::pause`], with a note that is stored on the task until it is resumed.
    pub async fn pause_with_note(
        &self,
        task: impl Into<TaskRef>,
        note: &str,
    ) -> Result<Option<Paused>, ClientError> {
        let response = self.set_paused(task.into(), true, note).await?;
        Ok(response.map(|response| Paused {
            maybe_in_flight: response.occurrence_in_flight.zip(response.attempt_in_flight),
        }))
    }

    /// Resumes a paused task. Returns `None` if the task does not exist.
    pub async fn resume(&self, task: impl Into<TaskRef>) -> Result<Option<Resumed>, ClientError> {
        let response = self.set_paused(task.into(), false, "").await?;
        Ok(response.map(|response| Resumed { due_ms: response.scheduled_time_ms }))
    }

    async fn set_paused(
        &self,
        task: TaskRef,
        paused: bool,
        note: &str,
    ) -> Result<Option<proto::PauseTaskResponse>, ClientError> {
        let request =
            proto::PauseTaskRequest { task_id: task.to_string(), paused, note: note.to_owned() };
        match self.request(Payload::PauseTaskRequest(request)).await {
            Ok(Payload::PauseTaskResponse(response)) => Ok(Some(response)),
            Ok(_) => Err(unexpected("wrong response type for a pause or resume request")),
            Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Delivers a task now. A one-time task becomes due immediately. For a recurring task, a
    /// one-time copy is created and the regular occurrences are unaffected.
    pub async fn trigger(&self, task: impl Into<TaskRef>) -> Result<Triggered, ClientError> {
        let request =
            proto::TriggerTaskRequest { task_id: task.into().to_string(), ..Default::default() };
        let response = self.submit(Payload::TriggerTaskRequest(request)).await?.await?;
        if let Payload::TriggerTaskResponse(response) = &response {
            match Status::try_from(response.status) {
                Ok(Status::TooLate) => {
                    let Detail { occurrence, attempt, .. } =
                        response.detail.clone().unwrap_or_default();
                    return Ok(Triggered::TooLate { occurrence, attempt });
                }
                Ok(Status::NotFound) => return Ok(Triggered::NotFound),
                _ => {}
            }
        }
        session::check(&response)?;
        match response {
            Payload::TriggerTaskResponse(response) => Ok(Triggered::Triggered {
                task_id: response
                    .task_id
                    .parse()
                    .map_err(|error: Invalid| unexpected(&error.to_string()))?,
                due_ms: response.scheduled_time_ms,
            }),
            _ => Err(unexpected("wrong response type for a trigger request")),
        }
    }

    /// Redelivers the past occurrences of a recurring task that were due from `from_ms` to
    /// `until_ms`, inclusive. Returns their number (at most 100), or `None` if the task does not
    /// exist.
    pub async fn backfill(
        &self,
        task: impl Into<TaskRef>,
        from_ms: InstantMs,
        until_ms: InstantMs,
    ) -> Result<Option<u32>, ClientError> {
        let request =
            proto::BackfillTaskRequest { task_id: task.into().to_string(), from_ms, until_ms };
        match self.request(Payload::BackfillTaskRequest(request)).await {
            Ok(Payload::BackfillTaskResponse(response)) => Ok(Some(response.occurrences)),
            Ok(_) => Err(unexpected("wrong response type for a backfill request")),
            Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The shards currently led by the node at `address`, which must be the `host:port` that the
    /// cluster advertises.
    pub async fn shards_led_by(&self, address: &str) -> Result<Vec<ShardId>, ClientError> {
        Ok(self.router.fresh_map().await?.shards_led_by(address))
    }

    /// The current assignment of slots to shards. A slot is one of the 4,096 hash buckets of the
    /// data; a task's ID contains its slot.
    pub async fn slots(&self) -> Result<Slots, ClientError> {
        Ok(self.router.fresh_map().await?.slots.clone())
    }
}

fn cancelled(response: &proto::CancellationResponse) -> Result<Cancelled, ClientError> {
    if response.duplicate || matches!(response.status(), Status::TooLate | Status::NotFound) {
        return Ok(Cancelled::NotFound);
    }
    error::check(response.response_status())?;
    Ok(match response.occurrence.zip(response.attempt) {
        Some((occurrence, attempt)) => Cancelled::TooLate { occurrence, attempt },
        None => Cancelled::Cancelled,
    })
}

#[cfg(test)]
mod tests {
    use super::super::fake::{self, exchange};
    use super::*;

    fn cancellation(status: Status) -> Payload {
        Payload::CancellationResponse(proto::CancellationResponse {
            status: status.into(),
            ..Default::default()
        })
    }

    #[tokio::test]
    async fn cancel_maps_status_to_outcome() {
        for (status, result) in [
            (Status::Ok, Cancelled::Cancelled),
            (Status::TooLate, Cancelled::NotFound),
            (Status::NotFound, Cancelled::NotFound),
        ] {
            let cancel = async |client: Client| client.cancel(fake::task_id(1)).await;
            assert_eq!(exchange(cancellation(status), cancel).await.1.unwrap(), result);
        }
        let cancel = async |client: Client| client.cancel(fake::task_id(1)).await;
        let (_, result) = exchange(cancellation(Status::Error), cancel).await;
        assert_eq!(result.unwrap_err().status(), Some(Status::Error));
        let cancel = async |client: Client| client.cancel(fake::task_id(1)).await;
        let (_, result) = exchange(fake::registered(1), cancel).await;
        assert!(matches!(result, Err(ClientError::Protocol(_))));
    }

    #[tokio::test]
    async fn cancel_batch_returns_result_per_task() {
        let entry = |status: Status, text: &str| proto::CancellationResponse {
            status: status.into(),
            error_message: text.into(),
            ..Default::default()
        };
        let responses = vec![
            entry(Status::Ok, ""),
            entry(Status::NotFound, "not found"),
            proto::CancellationResponse {
                occurrence: Some(1),
                attempt: Some(2),
                ..Default::default()
            },
            entry(Status::Overloaded, "queue is full"),
            entry(Status::Overloaded, ""),
        ];
        let ids: Vec<TaskId> = (0..5).map(fake::task_id).collect();
        let response = proto::CancelTasksResponse { responses, ..Default::default() };
        let cancel = async |client: Client| client.cancel_batch(&ids).await;
        let (request, results) =
            exchange(Payload::CancelTasksResponse(response.clone()), cancel).await;
        let Payload::CancelTasksRequest(request) = request else { panic!("{request:?}") };
        assert_eq!(request.task_ids, ids.iter().map(TaskId::to_string).collect::<Vec<_>>());
        let results = results.unwrap();
        let outcomes: Vec<_> =
            results.iter().take(3).map(|result| result.clone().unwrap()).collect();
        let too_late = Cancelled::TooLate { occurrence: 1, attempt: 2 };
        assert_eq!(outcomes, [Cancelled::Cancelled, Cancelled::NotFound, too_late]);
        for result in &results[3..] {
            assert_eq!(
                result.as_ref().unwrap_err().to_string(),
                "OVERLOADED: queue is full",
                "the first message should be reused for the same status"
            );
        }
        let cancel = async |client: Client| client.cancel_batch(&ids[..2]).await;
        let error = exchange(Payload::CancelTasksResponse(response), cancel).await.1.unwrap_err();
        assert!(error.to_string().contains("5 results for 2 cancellations"), "{error}");
    }

    fn updated(status: Status) -> Payload {
        Payload::UpdateTaskResponse(proto::UpdateTaskResponse {
            status: status.into(),
            version: 6,
            scheduled_time_ms: 77,
            detail: Some(proto::Detail {
                occurrence: 4,
                attempt: 2,
                version: 5,
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    #[tokio::test]
    async fn update_maps_status_to_outcome() {
        for (status, result) in [
            (Status::Ok, Updated::Updated { version: 6, due_ms: 77 }),
            (Status::TooLate, Updated::TooLate { occurrence: 4, attempt: 2 }),
            (Status::Conflict, Updated::Conflict { version: 5 }),
            (Status::NotFound, Updated::NotFound),
        ] {
            let update =
                async |client: Client| client.update(fake::task_id(1), TaskUpdate::default()).await;
            assert_eq!(exchange(updated(status), update).await.1.unwrap(), result);
        }
        let update =
            async |client: Client| client.update(fake::task_id(1), TaskUpdate::default()).await;
        assert_eq!(
            exchange(updated(Status::Error), update).await.1.unwrap_err().status(),
            Some(Status::Error)
        );
    }

    #[tokio::test]
    async fn update_sends_only_changed_fields() {
        let change = TaskUpdate {
            expected_version: Some(3),
            due: Some(Due::In(0)),
            payload: Some(Bytes::new()),
            headers: None,
            settings: TaskSettings { dead_letters: Some(String::new()), ..Default::default() },
        };
        let update = async |client: Client| client.update(fake::task_id(1), change).await;
        let Payload::UpdateTaskRequest(request) = exchange(updated(Status::Ok), update).await.0
        else {
            panic!()
        };
        assert_eq!(
            (request.expected_version, request.due_ms, request.delay_ms),
            (3, None, Some(0))
        );
        assert_eq!(
            (request.payload, request.callback, request.retry),
            (Some(Bytes::new()), None, None)
        );
        assert_eq!(
            request.dlq.unwrap().destination,
            "",
            "an empty destination should be sent, to disable dead-letter copies"
        );
    }

    #[tokio::test]
    async fn pause_reports_inflight_attempt_and_resume_reports_due_time() {
        let paused = |attempt| {
            Payload::PauseTaskResponse(proto::PauseTaskResponse {
                scheduled_time_ms: 5,
                occurrence_in_flight: Some(2),
                attempt_in_flight: (attempt > 0).then_some(attempt),
                ..Default::default()
            })
        };
        for (attempt, maybe_in_flight) in [(0, None), (3, Some((2, 3)))] {
            let pause = async |client: Client| client.pause(fake::task_id(1)).await;
            let (request, result) = exchange(paused(attempt), pause).await;
            assert_eq!(result.unwrap(), Some(Paused { maybe_in_flight }));
            assert!(matches!(request, Payload::PauseTaskRequest(request) if request.paused));
        }
        let resume = async |client: Client| client.resume(fake::task_id(1)).await;
        let (request, result) = exchange(paused(0), resume).await;
        assert_eq!(result.unwrap(), Some(Resumed { due_ms: 5 }));
        assert!(matches!(request, Payload::PauseTaskRequest(request) if !request.paused));
        let resume = async |client: Client| client.resume(fake::task_id(1)).await;
        let missing = fake::rejection(Status::NotFound, "task not found");
        assert_eq!(exchange(missing, resume).await.1.unwrap(), None);
    }

    #[tokio::test]
    async fn finished_task_returns_only_history() {
        let past = proto::Occurrence {
            occurrence: 3,
            outcome: proto::occurrence::Outcome::Failed.into(),
            attempts: 5,
            failure: Some(proto::AttemptFailure {
                class: 99,
                text: "new".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let response = proto::GetTaskResponse { history: vec![past], ..Default::default() };
        let get = async |client: Client| client.get_with_history(fake::task_id(1)).await;
        let (request, result) = exchange(Payload::GetTaskResponse(response), get).await;
        let TaskHistory { task, past } = result.unwrap().unwrap();
        assert_eq!((task, past.len(), past[0].count, past[0].dispatched_ms), (None, 1, 1, None));
        assert_eq!(
            past[0].failure.as_ref().unwrap().class,
            None,
            "an unknown failure class should map to None"
        );
        assert!(matches!(request, Payload::GetTaskRequest(request) if request.history));
        let get = async |client: Client| client.get_with_history(fake::task_id(1)).await;
        assert_eq!(exchange(fake::rejection(Status::NotFound, ""), get).await.1.unwrap(), None);
    }

    #[tokio::test]
    async fn list_sends_filter_and_returns_page_token() {
        let tasks = vec![fake::details(1, b"one"), fake::details(2, b"two")];
        let response =
            proto::ListTasksResponse { tasks, next_token: "more".into(), ..Default::default() };
        let filter = TaskFilter {
            recurring: Some(false),
            limit: 2,
            due_after_ms: Some(9),
            due_before_ms: Some(0),
            ..Default::default()
        };
        let filter =
            TaskFilter { state: Some(TaskState::Paused), labels: vec!["a=b*".into()], ..filter };
        let list = async |client: Client| client.list(filter).await;
        let (request, page) = exchange(Payload::ListTasksResponse(response), list).await;
        let page = page.unwrap();
        assert_eq!(page.tasks.len(), 2);
        assert_eq!(page.tasks[1].payload, "two");
        assert_eq!(page.next_token.as_deref(), Some("more"));
        let Payload::ListTasksRequest(request) = request else { panic!("{request:?}") };
        assert_eq!(
            (request.scheduled_after, request.is_recurring, request.limit),
            (9, Some(false), 2)
        );
        assert_eq!(request.scheduled_before, 1, "0 should be sent as 1, because 0 means no limit");
        assert_eq!(
            (request.state(), request.labels.as_slice()),
            (TaskState::Paused, &["a=b*".to_owned()][..])
        );
    }

    #[tokio::test]
    async fn missing_task_returns_none() {
        let response =
            proto::GetTaskResponse { status: Status::NotFound.into(), ..Default::default() };
        let get = async |client: Client| client.get(fake::task_id(1)).await;
        assert_eq!(exchange(Payload::GetTaskResponse(response), get).await.1.unwrap(), None);
    }
}
