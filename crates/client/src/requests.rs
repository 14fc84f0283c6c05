//! The requests a client can make, as typed calls over [`Client::submit`].
//!
//! Each builds one message, waits for its answer and checks that it is of the right kind. Answers that are no failure
//! of the request, such as "too late to cancel", are values and not errors. Registrations are in `registration`, dead
//! letters in `dead_letters`, what a node shows in `views`.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::StreamExt;

use super::error::unexpected;
use super::registration::OwnSettings;
use super::{Client, ClientError, PastOccurrence, TaskHistory, TaskView, error, session};
use boomerang_task::{ClientRef, Due, Headers, InstantMs, Invalid, ShardId, Slots, TaskId, TaskRef};
use boomerang_wire::answers::Answer;
use boomerang_wire::convert;
use boomerang_wire::proto::{self, Detail, Status, TaskState, boomerang_envelope::Payload};

/// Of a batch, those that go on by themselves, at a time.
const ALONE_MAX: usize = 256;

/// What a cancellation came to. It is always definite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cancelled {
    /// It will not be delivered, and was not.
    Cancelled,
    /// This attempt may be out already.
    TooLate {
        /// The occurrence, counted from 0.
        occurrence: u64,
        /// The attempt, counted from 1.
        attempt: u32,
    },
    /// There is no such task: it never was, is done, or was cancelled before.
    NotFound,
}

/// A change of a task of which no attempt is out. What is `None` stays as it is.
#[derive(Debug, Clone, Default)]
pub struct TaskUpdate {
    /// Only if the task still has this version.
    pub expected_version: Option<u64>,
    /// Moves the next occurrence; those after it follow at the task's interval.
    pub due: Option<Due>,
    /// What comes back from now on.
    pub payload: Option<Bytes>,
    /// What goes with it from now on, each that is said.
    pub headers: Option<Box<Headers>>,
    /// Its own settings from now on, each that is present.
    pub settings: OwnSettings,
}

/// What an update came to. It is always definite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Updated {
    /// The task is changed.
    Updated {
        /// What it has now; for [`TaskUpdate::expected_version`] of the next change.
        version: u64,
        /// When it is due next.
        due_ms: InstantMs,
    },
    /// This attempt may be out already; nothing was changed.
    TooLate {
        /// The occurrence, counted from 0.
        occurrence: u64,
        /// The attempt, counted from 1.
        attempt: u32,
    },
    /// Somebody else has changed it before; nothing was changed.
    Conflict {
        /// The version it has.
        version: u64,
    },
    /// There is no such task.
    NotFound,
}

/// What became of a delivery that was asked for. It is always definite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Triggered {
    /// This task is due now.
    Triggered {
        /// The same, or another one that carries what it does.
        task_id: TaskId,
        /// When it is due.
        due_ms: InstantMs,
    },
    /// This attempt may be out already; nothing was changed.
    TooLate {
        /// The occurrence, counted from 0.
        occurrence: u64,
        /// The attempt, counted from 1.
        attempt: u32,
    },
    /// There is no such task.
    NotFound,
}

/// A task that is paused now, or was before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Paused {
    /// Occurrence and attempt that may be out all the same.
    pub maybe_out: Option<(u64, u32)>,
}

/// A task that is not paused any more, or was not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resumed {
    /// When it is due next.
    pub due_ms: InstantMs,
}

/// Which tasks to list. The default is all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskFilter {
    /// Only tasks of this client; others than one's own are for administrators.
    pub client_id: Option<ClientRef>,
    /// Only tasks due after this instant.
    pub due_after_ms: Option<InstantMs>,
    /// Only tasks due before this instant.
    pub due_before_ms: Option<InstantMs>,
    /// Only recurring tasks, or only the others.
    pub recurring: Option<bool>,
    /// Only tasks in this state.
    pub state: Option<TaskState>,
    /// Only tasks whose name begins so; they come in the order of their names. Empty is all.
    pub name_prefix: String,
    /// Only tasks whose name has this in it. Empty is all.
    pub name_part: String,
    /// Only tasks that have all of these labels: `key=value`, or `key=begin*` where the value begins so.
    pub labels: Vec<String>,
    /// Only tasks whose callback goes to a URL that begins so; passwords in it do not count. Empty is all.
    pub callback_prefix: String,
    /// Only schedules, or only the others.
    pub schedule: Option<bool>,
    /// How many tasks a page may hold; 0 leaves it to the node.
    pub limit: u32,
    /// [`Page::next_token`] of the page before; empty for the first.
    pub token: String,
}

/// Which labels to list. The default is all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelFilter {
    /// Only those of this client's tasks; others than one's own are for those who see them.
    pub client_id: Option<ClientRef>,
    /// Only those that begin so, like `team=`.
    pub prefix: String,
    /// How many a page may hold; 0 leaves it to the node.
    pub limit: u32,
    /// [`LabelPage::next_token`] of the page before; empty for the first.
    pub token: String,
}

/// Some labels, and where the next page begins.
#[derive(Debug, Clone)]
pub struct LabelPage {
    /// In the order of their texts.
    pub labels: Vec<proto::LabelCount>,
    /// For [`LabelFilter::token`]; `None` when this is the last page.
    pub next_token: Option<String>,
}

/// Some tasks, and where the next page begins.
#[derive(Debug, Clone)]
pub struct Page {
    /// In the node's order.
    pub tasks: Vec<TaskView>,
    /// For [`TaskFilter::token`]; `None` when this is the last page.
    pub next_token: Option<String>,
}

impl Client {
    /// One task; `None` when there is none of this name, for this client.
    pub async fn get(&self, task: impl Into<TaskRef>) -> Result<Option<TaskView>, ClientError> {
        let request = proto::GetTaskRequest { task_id: task.into().to_string(), history: false, ..Default::default() };
        match self.request(Payload::GetTaskRequest(request)).await {
            Ok(Payload::GetTaskResponse(answer)) => match answer.task {
                Some(details) => TaskView::from_details(details).map(Some),
                None => Err(unexpected("a task without its details")),
            },
            Ok(_) => Err(unexpected("the wrong kind of answer to a get")),
            Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// One task, and what became of its occurrences. The task may have ended and still have a history; `None` when the
    /// node knows nothing of it, or it belongs to another client.
    pub async fn get_with_history(&self, task: impl Into<TaskRef>) -> Result<Option<TaskHistory>, ClientError> {
        let request = proto::GetTaskRequest { task_id: task.into().to_string(), history: true, ..Default::default() };
        match self.request(Payload::GetTaskRequest(request)).await {
            Ok(Payload::GetTaskResponse(answer)) => Ok(Some(TaskHistory {
                task: answer.task.map(TaskView::from_details).transpose()?,
                past: answer.history.into_iter().map(PastOccurrence::from).collect(),
            })),
            Ok(_) => Err(unexpected("the wrong kind of answer to a get")),
            Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// One page of tasks.
    pub async fn list(&self, filter: TaskFilter) -> Result<Page, ClientError> {
        let request = proto::ListTasksRequest {
            client_id: filter.client_id.map(|client| client.to_string()).unwrap_or_default(),
            scheduled_after: filter.due_after_ms.unwrap_or(0),
            // 0 would be no limit.
            scheduled_before: filter.due_before_ms.map_or(0, |due_ms| due_ms.max(1)),
            is_recurring: filter.recurring,
            limit: filter.limit,
            next_token: filter.token,
            state: filter.state.unwrap_or(TaskState::Unspecified).into(),
            name_prefix: filter.name_prefix,
            label_prefix: String::new(),
            labels: filter.labels,
            name_part: filter.name_part,
            is_schedule: filter.schedule,
            callback_prefix: filter.callback_prefix,
        };
        match self.request(Payload::ListTasksRequest(request)).await? {
            Payload::ListTasksResponse(answer) => Ok(Page {
                tasks: answer.tasks.into_iter().map(TaskView::from_details).collect::<Result<_, _>>()?,
                next_token: (!answer.next_token.is_empty()).then_some(answer.next_token),
            }),
            _ => Err(unexpected("the wrong kind of answer to a list")),
        }
    }

    /// One page of the labels that tasks have, in the order of their texts, and how many tasks have each. It costs the same however
    /// many these are.
    pub async fn labels(&self, filter: LabelFilter) -> Result<LabelPage, ClientError> {
        let LabelFilter { client_id, prefix, limit, token } = filter;
        let client_id = client_id.map(|client| client.to_string()).unwrap_or_default();
        let request = proto::ListLabelsRequest { client_id, prefix, limit, next_token: token };
        let answer = self.call(request).await?;
        Ok(LabelPage { labels: answer.labels, next_token: Some(answer.next_token).filter(|token| !token.is_empty()) })
    }

    /// Takes a task back, or says that it is too late for that.
    pub async fn cancel(&self, task: impl Into<TaskRef>) -> Result<Cancelled, ClientError> {
        let request = proto::CancellationRequest { task_id: task.into().to_string() };
        let answer = self.submit(Payload::CancellationRequest(request)).await?.await?;
        if let Payload::CancellationResponse(answer) = &answer {
            return cancelled(answer);
        }
        session::check(&answer)?;
        Err(unexpected("the wrong kind of answer to a cancellation"))
    }

    /// Takes many tasks back, at most 10,000, with one message to each node that leads some of them. They are cancelled
    /// one by one, so each has a result of its own, in their order; an error for the whole says nothing of any of them.
    pub async fn cancel_batch(&self, task_ids: &[TaskId]) -> Result<Vec<Result<Cancelled, ClientError>>, ClientError> {
        let all: Vec<usize> = (0..task_ids.len()).collect();
        if !self.hub.is_cluster() {
            return self.cancel_part(task_ids, &all).await;
        }
        let parts = self.hub.split_ids(task_ids).await?;
        let asked = parts.iter().map(async |places| match self.cancel_part(task_ids, places).await {
            Ok(results) => results,
            // Others may be done already.
            Err(error) => vec![Err(error); places.len()],
        });
        let mut results = vec![Err(ClientError::Closed); task_ids.len()];
        for (places, part) in parts.iter().zip(futures::future::join_all(asked).await) {
            for (place, result) in places.iter().zip(part) {
                results[*place] = result;
            }
        }
        Ok(results)
    }

    /// Those at these places, which are for one node as far as is known. What it does not lead goes on by itself.
    async fn cancel_part(
        &self,
        task_ids: &[TaskId],
        places: &[usize],
    ) -> Result<Vec<Result<Cancelled, ClientError>>, ClientError> {
        let request =
            proto::CancellationBatch { task_ids: places.iter().map(|place| task_ids[*place].to_string()).collect() };
        let answer = self.submit(Payload::CancellationBatch(request)).await?.await?;
        session::check(&answer)?;
        let Payload::CancellationBatchResponse(answer) = answer else {
            return Err(unexpected("the wrong kind of answer to a batch of cancellations"));
        };
        if answer.responses.len() != places.len() {
            return Err(unexpected(&format!("{} results for {} cancellations", answer.responses.len(), places.len())));
        }
        let mut texts: BTreeMap<i32, String> = BTreeMap::new();
        let answers = answer.responses.into_iter().zip(places).map(|(mut answer, place)| {
            // Of several with the same status, the first has the text.
            let text = texts.entry(answer.status).or_insert_with(|| answer.error_message.clone());
            answer.error_message.clone_from(text);
            (answer, task_ids[*place])
        });
        let answers: Vec<_> = answers.collect();
        let settled = answers.into_iter().map(async |(answer, task_id)| {
            match &answer.detail {
                Some(detail) if answer.status == Status::NotLeader as i32 => self.hub.learn(detail),
                _ => return cancelled(&answer),
            };
            self.cancel(task_id).await
        });
        Ok(futures::stream::iter(settled).buffered(ALONE_MAX).collect().await)
    }

    /// Changes a task, if no attempt of it is out and nobody has changed it since the version that is expected.
    pub async fn update(&self, task: impl Into<TaskRef>, update: TaskUpdate) -> Result<Updated, ClientError> {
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
        let answer = self.submit(Payload::UpdateTaskRequest(request)).await?.await?;
        if let Payload::UpdateTaskResponse(answer) = &answer {
            let Detail { occurrence, attempt, version, .. } = answer.detail.clone().unwrap_or_default();
            match Status::try_from(answer.status) {
                Ok(Status::TooLate) => return Ok(Updated::TooLate { occurrence, attempt }),
                Ok(Status::Conflict) => return Ok(Updated::Conflict { version }),
                Ok(Status::NotFound) => return Ok(Updated::NotFound),
                _ => {}
            }
        }
        session::check(&answer)?;
        match answer {
            Payload::UpdateTaskResponse(answer) => {
                Ok(Updated::Updated { version: answer.version, due_ms: answer.scheduled_time_ms })
            }
            _ => Err(unexpected("the wrong kind of answer to an update")),
        }
    }

    /// Keeps a task from being delivered until it is resumed; due instants that pass meanwhile are left out. `None`
    /// when there is no such task.
    pub async fn pause(&self, task: impl Into<TaskRef>) -> Result<Option<Paused>, ClientError> {
        self.pause_with_note(task, "").await
    }

    /// The same with a reason, which the task shows until it is resumed.
    pub async fn pause_with_note(&self, task: impl Into<TaskRef>, note: &str) -> Result<Option<Paused>, ClientError> {
        let answer = self.set_paused(task.into(), true, note).await?;
        Ok(answer.map(|answer| {
            let detail = answer.detail.unwrap_or_default();
            Paused { maybe_out: (detail.attempt > 0).then_some((detail.occurrence, detail.attempt)) }
        }))
    }

    /// Lets a paused task be delivered again. `None` when there is no such task.
    pub async fn resume(&self, task: impl Into<TaskRef>) -> Result<Option<Resumed>, ClientError> {
        let answer = self.set_paused(task.into(), false, "").await?;
        Ok(answer.map(|answer| Resumed { due_ms: answer.scheduled_time_ms }))
    }

    async fn set_paused(
        &self,
        task: TaskRef,
        paused: bool,
        note: &str,
    ) -> Result<Option<proto::PauseTaskResponse>, ClientError> {
        let request = proto::PauseTaskRequest { task_id: task.to_string(), paused, note: note.to_owned() };
        match self.request(Payload::PauseTaskRequest(request)).await {
            Ok(Payload::PauseTaskResponse(answer)) => Ok(Some(answer)),
            Ok(_) => Err(unexpected("the wrong kind of answer to a pause")),
            Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Has a task delivered now. One that is due once is due now instead; of one that comes back again and again, another one is, and it
    /// goes on as it would have.
    pub async fn trigger(&self, task: impl Into<TaskRef>) -> Result<Triggered, ClientError> {
        let request = proto::TriggerTaskRequest { task_id: task.into().to_string(), ..Default::default() };
        let answer = self.submit(Payload::TriggerTaskRequest(request)).await?.await?;
        if let Payload::TriggerTaskResponse(answer) = &answer {
            match Status::try_from(answer.status) {
                Ok(Status::TooLate) => {
                    let Detail { occurrence, attempt, .. } = answer.detail.clone().unwrap_or_default();
                    return Ok(Triggered::TooLate { occurrence, attempt });
                }
                Ok(Status::NotFound) => return Ok(Triggered::NotFound),
                _ => {}
            }
        }
        session::check(&answer)?;
        match answer {
            Payload::TriggerTaskResponse(answer) => Ok(Triggered::Triggered {
                task_id: answer.task_id.parse().map_err(|error: Invalid| unexpected(&error.to_string()))?,
                due_ms: answer.scheduled_time_ms,
            }),
            _ => Err(unexpected("the wrong kind of answer to a trigger")),
        }
    }

    /// Has occurrences of a recurring task go out again that are over and were due from the first instant to the last, both included.
    /// Returns how many, at most 100; `None` when there is no such task.
    pub async fn backfill(
        &self,
        task: impl Into<TaskRef>,
        from_ms: InstantMs,
        until_ms: InstantMs,
    ) -> Result<Option<u32>, ClientError> {
        let request = proto::BackfillTaskRequest { task_id: task.into().to_string(), from_ms, until_ms };
        match self.request(Payload::BackfillTaskRequest(request)).await {
            Ok(Payload::BackfillTaskResponse(answer)) => Ok(Some(answer.occurrences)),
            Ok(_) => Err(unexpected("the wrong kind of answer to a backfill")),
            Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The shards that the node at this address (`host:port`, as the cluster names it) leads now.
    pub async fn shards_led_at(&self, address: &str) -> Result<Vec<ShardId>, ClientError> {
        Ok(self.hub.fresh_map().await?.led_at(address))
    }

    /// Which shard owns which slots now; the id of a task says in which slot it is.
    pub async fn slots(&self) -> Result<Slots, ClientError> {
        Ok(self.hub.fresh_map().await?.slots.clone())
    }
}

fn cancelled(answer: &proto::CancellationResponse) -> Result<Cancelled, ClientError> {
    match Status::try_from(answer.status) {
        Ok(Status::TooLate) => {
            let detail = answer.detail.clone().unwrap_or_default();
            Ok(Cancelled::TooLate { occurrence: detail.occurrence, attempt: detail.attempt })
        }
        Ok(Status::NotFound) => Ok(Cancelled::NotFound),
        _ => error::check(answer.verdict()).map(|()| Cancelled::Cancelled),
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::{self, exchange};
    use super::*;

    fn cancellation(status: Status) -> Payload {
        Payload::CancellationResponse(proto::CancellationResponse {
            status: status.into(),
            detail: Some(proto::Detail { occurrence: 4, attempt: 2, ..Default::default() }),
            ..Default::default()
        })
    }

    #[tokio::test]
    async fn a_cancellation_is_definite() {
        for (status, result) in [
            (Status::Ok, Cancelled::Cancelled),
            (Status::TooLate, Cancelled::TooLate { occurrence: 4, attempt: 2 }),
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
    async fn each_cancellation_of_a_batch_has_its_result() {
        let one = |status: Status, text: &str| proto::CancellationResponse {
            status: status.into(),
            error_message: text.into(),
            detail: Some(proto::Detail { occurrence: 1, attempt: 2, ..Default::default() }),
        };
        let responses = vec![
            one(Status::Ok, ""),
            one(Status::NotFound, "not known"),
            one(Status::TooLate, "too late"),
            one(Status::Overloaded, "no room"),
            one(Status::Overloaded, ""),
        ];
        let ids: Vec<TaskId> = (0..5).map(fake::task_id).collect();
        let answer = proto::CancellationBatchResponse { responses, ..Default::default() };
        let cancel = async |client: Client| client.cancel_batch(&ids).await;
        let (request, results) = exchange(Payload::CancellationBatchResponse(answer.clone()), cancel).await;
        let Payload::CancellationBatch(request) = request else { panic!("{request:?}") };
        assert_eq!(request.task_ids, ids.iter().map(TaskId::to_string).collect::<Vec<_>>());
        let results = results.unwrap();
        let good: Vec<_> = results.iter().take(3).map(|result| result.clone().unwrap()).collect();
        let too_late = Cancelled::TooLate { occurrence: 1, attempt: 2 };
        assert_eq!(good, [Cancelled::Cancelled, Cancelled::NotFound, too_late]);
        for result in &results[3..] {
            assert_eq!(
                result.as_ref().unwrap_err().to_string(),
                "OVERLOADED: no room",
                "each has the text of the first"
            );
        }
        let cancel = async |client: Client| client.cancel_batch(&ids[..2]).await;
        let error = exchange(Payload::CancellationBatchResponse(answer), cancel).await.1.unwrap_err();
        assert!(error.to_string().contains("5 results for 2 cancellations"), "{error}");
    }

    fn updated(status: Status) -> Payload {
        Payload::UpdateTaskResponse(proto::UpdateTaskResponse {
            status: status.into(),
            version: 6,
            scheduled_time_ms: 77,
            detail: Some(proto::Detail { occurrence: 4, attempt: 2, version: 5, ..Default::default() }),
            ..Default::default()
        })
    }

    #[tokio::test]
    async fn an_update_is_definite() {
        for (status, result) in [
            (Status::Ok, Updated::Updated { version: 6, due_ms: 77 }),
            (Status::TooLate, Updated::TooLate { occurrence: 4, attempt: 2 }),
            (Status::Conflict, Updated::Conflict { version: 5 }),
            (Status::NotFound, Updated::NotFound),
        ] {
            let update = async |client: Client| client.update(fake::task_id(1), TaskUpdate::default()).await;
            assert_eq!(exchange(updated(status), update).await.1.unwrap(), result);
        }
        let update = async |client: Client| client.update(fake::task_id(1), TaskUpdate::default()).await;
        assert_eq!(exchange(updated(Status::Error), update).await.1.unwrap_err().status(), Some(Status::Error));
    }

    #[tokio::test]
    async fn an_update_names_only_what_changes() {
        let change = TaskUpdate {
            expected_version: Some(3),
            due: Some(Due::In(0)),
            payload: Some(Bytes::new()),
            headers: None,
            settings: OwnSettings { dead_letters: Some(String::new()), ..Default::default() },
        };
        let update = async |client: Client| client.update(fake::task_id(1), change).await;
        let Payload::UpdateTaskRequest(request) = exchange(updated(Status::Ok), update).await.0 else { panic!() };
        assert_eq!((request.expected_version, request.due_ms, request.delay_ms), (3, None, Some(0)));
        assert_eq!((request.payload, request.callback, request.retry), (Some(Bytes::new()), None, None));
        assert_eq!(request.dlq.unwrap().destination, "", "to keep no copies from now on");
    }

    #[tokio::test]
    async fn pause_says_what_may_be_out_and_resume_when_it_is_due() {
        let paused = |attempt| {
            Payload::PauseTaskResponse(proto::PauseTaskResponse {
                scheduled_time_ms: 5,
                detail: Some(proto::Detail { occurrence: 2, attempt, ..Default::default() }),
                ..Default::default()
            })
        };
        for (attempt, maybe_out) in [(0, None), (3, Some((2, 3)))] {
            let pause = async |client: Client| client.pause(fake::task_id(1)).await;
            let (request, result) = exchange(paused(attempt), pause).await;
            assert_eq!(result.unwrap(), Some(Paused { maybe_out }));
            assert!(matches!(request, Payload::PauseTaskRequest(request) if request.paused));
        }
        let resume = async |client: Client| client.resume(fake::task_id(1)).await;
        let (request, result) = exchange(paused(0), resume).await;
        assert_eq!(result.unwrap(), Some(Resumed { due_ms: 5 }));
        assert!(matches!(request, Payload::PauseTaskRequest(request) if !request.paused));
        let resume = async |client: Client| client.resume(fake::task_id(1)).await;
        let missing = fake::refused(Status::NotFound, "no such task");
        assert_eq!(exchange(missing, resume).await.1.unwrap(), None);
    }

    #[tokio::test]
    async fn a_task_that_has_ended_is_known_by_its_history() {
        let past = proto::Occurrence {
            occurrence: 3,
            outcome: proto::occurrence::Outcome::Dead.into(),
            attempts: 5,
            failure: Some(proto::Failure { class: 99, text: "new".into(), at_ms: 8 }),
            ..Default::default()
        };
        let answer = proto::GetTaskResponse { history: vec![past], ..Default::default() };
        let get = async |client: Client| client.get_with_history(fake::task_id(1)).await;
        let (request, result) = exchange(Payload::GetTaskResponse(answer), get).await;
        let TaskHistory { task, past } = result.unwrap().unwrap();
        assert_eq!((task, past.len(), past[0].count, past[0].dispatched_ms), (None, 1, 1, None));
        assert_eq!(past[0].failure.as_ref().unwrap().class, None, "a class this client does not know");
        assert!(matches!(request, Payload::GetTaskRequest(request) if request.history));
        let get = async |client: Client| client.get_with_history(fake::task_id(1)).await;
        assert_eq!(exchange(fake::refused(Status::NotFound, ""), get).await.1.unwrap(), None);
    }

    #[tokio::test]
    async fn a_page_says_where_the_next_begins() {
        let tasks = vec![fake::details(1, b"one"), fake::details(2, b"two")];
        let answer = proto::ListTasksResponse { tasks, next_token: "more".into(), ..Default::default() };
        let filter = TaskFilter {
            recurring: Some(false),
            limit: 2,
            due_after_ms: Some(9),
            due_before_ms: Some(0),
            ..Default::default()
        };
        let filter = TaskFilter { state: Some(TaskState::Paused), labels: vec!["a=b*".into()], ..filter };
        let list = async |client: Client| client.list(filter).await;
        let (request, page) = exchange(Payload::ListTasksResponse(answer), list).await;
        let page = page.unwrap();
        assert_eq!(page.tasks.len(), 2);
        assert_eq!(page.tasks[1].payload, "two");
        assert_eq!(page.next_token.as_deref(), Some("more"));
        let Payload::ListTasksRequest(request) = request else { panic!("{request:?}") };
        assert_eq!((request.scheduled_after, request.is_recurring, request.limit), (9, Some(false), 2));
        assert_eq!(request.scheduled_before, 1, "not everything");
        assert_eq!((request.state(), request.labels.as_slice()), (TaskState::Paused, &["a=b*".to_owned()][..]));
    }

    #[tokio::test]
    async fn a_missing_task_is_no_error() {
        let answer = proto::GetTaskResponse { status: Status::NotFound.into(), ..Default::default() };
        let get = async |client: Client| client.get(fake::task_id(1)).await;
        assert_eq!(exchange(Payload::GetTaskResponse(answer), get).await.1.unwrap(), None);
    }
}
