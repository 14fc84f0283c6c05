//! Task registration, individually or in batches.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::task::JoinSet;

use super::error::unexpected;
use super::router::BatchPart;
use super::{Client, ClientError, InFlight, error, session};
use boomerang_core::{
    Callback, Due, Headers, InstantMs, Recurrence, Retry, Tags, TaskId, Timetable,
};
use boomerang_wire::convert;
use boomerang_wire::proto::{self, OnConflict, TaskState, boomerang_envelope::Payload};
use boomerang_wire::responses::ResponseMessage;

/// A task to register. By default it has an empty payload and is due immediately.
///
/// ```
/// use boomerang_client::{IdempotencyKey, Due, Registration};
///
/// let reminder = Registration {
///     payload: "water the plants".into(),
///     due: Due::In(3_600_000),
///     // The task is stored once, even if it is sent twice.
///     idempotency_key: Some(IdempotencyKey { key: "plants, Monday".into(), ttl_ms: None }),
///     ..Default::default()
/// };
/// assert!(reminder.message_bytes() < 100);
/// ```
#[derive(Debug, Clone, Default)]
pub struct Registration {
    /// Delivered to the receiver unchanged.
    pub payload: Bytes,
    /// The first due time.
    pub due: Due,
    /// How the task repeats. `None` for a one-time task.
    pub recurrence: Option<Recurrence>,
    /// Cron expressions and other due-time rules, used instead of `due` and `recurrence`.
    pub timetable: Option<Box<Timetable>>,
    /// Makes the registration idempotent.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The application's own name for the task, such as `order-17`. At most one unfinished task of
    /// the client has a given key. Requests accept `key:order-17` in place of the task's ID.
    pub key: Option<String>,
    /// What happens if an unfinished task already has `key`.
    pub on_conflict: OnConflict,
    /// Name and labels, for finding the task later.
    pub tags: Tags,
    /// Registers the task as a schedule: a task whose name is unique among the client's schedules.
    /// Registering an identical schedule changes nothing; a different one replaces the old one.
    ///
    /// If `due` is left at "immediately", a recurring schedule takes over the next due time of the
    /// schedule that it replaces. If there is none, it is due one interval from now. A schedule
    /// cannot be combined with `idempotency_key` or `key`.
    pub schedule: bool,
    /// With a queue as the callback: the job to submit for each occurrence, instead of `payload`.
    pub job: Option<Box<proto::NewJob>>,
    /// Sent to the receiver with the payload.
    pub headers: Option<Box<Headers>>,
    /// Overrides the session's and client's settings for this task.
    pub settings: TaskSettings,
}

/// An idempotency key. While the key is retained, registrations with the same client and key
/// create one task and get the same response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotencyKey {
    /// Arbitrary text chosen by the client.
    pub key: String,
    /// How long the key is retained. `None` uses the node's default.
    pub ttl_ms: Option<u64>,
}

/// Per-task settings. Each overrides the session's setting, which in turn overrides the client's.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskSettings {
    /// Where the task is delivered: a URL, or `destination://NAME/PATH`. Its options include the
    /// HTTP method and headers.
    pub callback: Option<Callback>,
    /// The retry policy. If neither the task, the session nor the client has one, the server
    /// retries a callback for at least 24 hours. For a callback, start from [`Retry::CALLBACK`],
    /// because `Retry::default()` gives up after 15 seconds.
    pub retry: Option<Retry>,
    /// The destination that receives a copy of the dead letter once all attempts have failed.
    pub dead_letters: Option<String>,
}

impl TaskSettings {
    pub(super) fn callback(&self) -> Option<proto::CallbackConfig> {
        self.callback.as_ref().map(convert::callback_to)
    }

    pub(super) fn retry(&self) -> Option<proto::RetryPolicy> {
        self.retry.as_ref().map(convert::retry_to)
    }

    pub(super) fn dlq(&self) -> Option<proto::DlqPolicy> {
        self.dead_letters.as_deref().map(convert::dead_letter_to)
    }
}

/// The result of a registration, returned once a quorum has the task on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Registered {
    /// The ID that the node assigned.
    pub task_id: TaskId,
    /// The first due time.
    pub due_ms: InstantMs,
    /// Whether nothing was stored, and `task_id` refers to an existing task: the one with the same
    /// idempotency key or key, or an identical schedule.
    pub duplicate: bool,
    /// Whether the task replaced one with the same key, or the schedule one with the same name.
    pub replaced: bool,
    /// The task's current state. [`TaskState::Unspecified`] if a duplicate's task is no longer
    /// retained.
    pub state: TaskState,
}

impl Registration {
    /// The encoded size of this task in bytes, for sizing batches.
    pub fn message_bytes(&self) -> usize {
        prost::Message::encoded_len(&self.clone().into_task())
    }

    pub(crate) fn into_task(self) -> proto::Task {
        let (delay_ms, due_ms) = match self.due {
            Due::In(delay_ms) => (delay_ms, 0),
            // A `due_ms` of 0 would mean "use `delay_ms`". 1 is also in the past, so the task is
            // still due immediately.
            Due::At(due_ms) => (0, due_ms.max(1)),
        };
        let (idempotency_key, idempotency_ttl_ms) =
            self.idempotency_key.map_or((String::new(), 0), |idempotency_key| {
                (idempotency_key.key, idempotency_key.ttl_ms.unwrap_or(0))
            });
        proto::Task {
            payload: self.payload,
            delay_ms,
            repeat_interval_ms: self.recurrence.map_or(0, |recurrence| recurrence.interval_ms),
            due_ms,
            idempotency_key,
            idempotency_ttl_ms,
            name: self.tags.name().unwrap_or_default().to_owned(),
            labels: self.tags.labels().iter().cloned().collect(),
            callback: self.settings.callback(),
            retry: self.settings.retry(),
            dlq: self.settings.dlq(),
            recurrence: self.recurrence.as_ref().map(convert::recurrence_to),
            origin: None,
            headers: self.headers.as_deref().map(convert::headers_to),
            schedule: self.schedule,
            timetable: self.timetable.as_deref().map(convert::timetable_to).map(Box::new),
            key: self.key.unwrap_or_default(),
            on_conflict: self.on_conflict.into(),
            job: self.job,
            dry_run: false,
        }
    }
}

impl Client {
    /// Registers a task and waits until a quorum has it on disk. This is the low-level form of
    /// [`Client::create_task`].
    pub async fn register(&self, registration: Registration) -> Result<Registered, ClientError> {
        self.register_nowait(registration).await?.await
    }

    /// Sends a registration and returns a future for its result, so that one caller can keep
    /// thousands in flight.
    pub async fn register_nowait(
        &self,
        registration: Registration,
    ) -> Result<PendingRegistration, ClientError> {
        let sent = self.submit(Payload::RegistrationRequest(registration.into_task()));
        Ok(PendingRegistration(sent.await?))
    }

    /// Registers a batch of tasks. Each task is stored independently and has its own result, in
    /// input order. An error for the whole batch does not indicate the outcome of any single task.
    pub async fn register_batch(
        &self,
        batch: Vec<Registration>,
    ) -> Result<BatchResult, ClientError> {
        self.register_batch_nowait(batch).await?.await
    }

    /// Sends a batch of registrations and returns a future for the results.
    pub async fn register_batch_nowait(
        &self,
        batch: Vec<Registration>,
    ) -> Result<PendingBatch, ClientError> {
        self.send_batch(batch.into_iter().map(Registration::into_task).collect()).await
    }

    pub(super) async fn send_batch(
        &self,
        tasks: Vec<proto::Task>,
    ) -> Result<PendingBatch, ClientError> {
        let count = tasks.len();
        if self.router.is_cluster() && count > 0 {
            return self.send_split_batch(tasks).await;
        }
        let request =
            Payload::CreateTasksRequest(proto::CreateTasksRequest { tasks, origin: None });
        Ok(PendingBatch(Pending::Whole { response: self.submit(request).await?, count }))
    }

    /// Splits the batch by leader and sends the parts. If a part cannot be sent, only that part
    /// fails, because others may already be stored.
    async fn send_split_batch(&self, tasks: Vec<proto::Task>) -> Result<PendingBatch, ClientError> {
        let count = tasks.len();
        let mut parts = JoinSet::new();
        for BatchPart { indexes, tasks, sequence } in self.router.split(tasks).await? {
            let bytes: usize = tasks
                .iter()
                .map(prost::Message::encoded_len)
                .map(|bytes| 1 + prost::length_delimiter_len(bytes) + bytes)
                .sum();
            let permit = self.permit(&Payload::CreateTasksRequest(Default::default())).await?;
            let size = indexes.len();
            let has_sequence = sequence.is_some();
            let submitted = match self.check_size(bytes) {
                Ok(()) => self.router.clone().submit_part(tasks, sequence).await,
                Err(error) => Err(error),
            };
            parts.spawn(async move {
                let responses = match submitted {
                    Ok(pending) => pending.await,
                    Err(error) => vec![Err(error); size],
                };
                drop(permit);
                (indexes, responses, has_sequence)
            });
        }
        let all_results = async move {
            let mut results: Vec<Option<Result<Registered, ClientError>>> = vec![None; count];
            while let Some(Ok((indexes, responses, has_sequence))) = parts.join_next().await {
                for (index, response) in indexes.into_iter().zip(responses) {
                    let result = response.and_then(|response| {
                        error::check(response.response_status())?;
                        registered(&response)
                    });
                    // Tasks with sequence numbers have no idempotency key, so a duplicate can
                    // only come from the client's own retry. Do not report it to the caller.
                    let hide_own_retry = |original: Registered| Registered {
                        duplicate: original.duplicate && !has_sequence,
                        ..original
                    };
                    results[index] = Some(result.map(hide_own_retry));
                }
            }
            results.into_iter().map(|result| result.unwrap_or(Err(ClientError::Closed))).collect()
        };
        Ok(PendingBatch(Pending::Split(Box::pin(all_results))))
    }
}

/// The pending result of a sent registration. Dropping it does not cancel the registration.
#[must_use = "only the response confirms that the task is stored"]
pub struct PendingRegistration(InFlight);

impl Future for PendingRegistration {
    type Output = Result<Registered, ClientError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(Pin::new(&mut self.0).poll(context))?;
        session::check(&response)?;
        Poll::Ready(match response {
            Payload::RegistrationResponse(response) => registered(&response),
            _ => Err(unexpected("wrong response type for a registration")),
        })
    }
}

/// The result for each task of a batch, in input order.
pub type BatchResult = Vec<Result<Registered, ClientError>>;

/// The pending results of a sent batch. Dropping it does not cancel the registrations.
#[must_use = "only the response confirms which tasks are stored"]
pub struct PendingBatch(Pending);

enum Pending {
    Whole {
        response: InFlight,
        count: usize,
    },
    /// In a cluster: the batch was split by leader, and a spawned Tokio task drives each part.
    Split(Pin<Box<dyn Future<Output = BatchResult> + Send>>),
}

impl Future for PendingBatch {
    type Output = Result<BatchResult, ClientError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let (response, count) = match &mut self.0 {
            Pending::Whole { response, count } => {
                (ready!(Pin::new(response).poll(context))?, *count)
            }
            Pending::Split(all_results) => return all_results.as_mut().poll(context).map(Ok),
        };
        session::check(&response)?;
        Poll::Ready(match response {
            Payload::CreateTasksResponse(response) if response.responses.len() == count => {
                let to_result = |response: proto::RegistrationResponse| {
                    error::check(response.response_status()).and_then(|()| registered(&response))
                };
                Ok(response.responses.into_iter().map(to_result).collect())
            }
            Payload::CreateTasksResponse(response) => {
                let received_count = response.responses.len();
                Err(unexpected(&format!("{received_count} results for {count} registrations")))
            }
            _ => Err(unexpected("wrong response type for a registration batch")),
        })
    }
}

fn registered(response: &proto::RegistrationResponse) -> Result<Registered, ClientError> {
    let task_id = response
        .task_id
        .parse()
        .map_err(|error: boomerang_core::Invalid| unexpected(&error.to_string()))?;
    let proto::RegistrationResponse { scheduled_time_ms: due_ms, duplicate, replaced, .. } =
        *response;
    Ok(Registered { task_id, due_ms, duplicate, replaced, state: response.state() })
}

#[cfg(test)]
mod tests {
    use super::super::fake::{self, exchange};
    use super::*;
    use boomerang_core::{Missed, Protocol};
    use boomerang_wire::proto::Status;

    #[tokio::test]
    async fn due_time_is_sent_as_absolute_or_relative() {
        for (due, sent) in [(Due::In(5), (5, 0)), (Due::At(77), (0, 77)), (Due::At(0), (0, 1))] {
            let registration = Registration { due, ..Default::default() };
            let register = async |client: Client| client.register(registration).await;
            let (request, result) = exchange(fake::registered(42), register).await;
            let Payload::RegistrationRequest(task) = request else { panic!("{request:?}") };
            assert_eq!((task.delay_ms, task.due_ms), sent);
            let registered = Registered {
                task_id: fake::task_id(42),
                due_ms: 42,
                duplicate: false,
                replaced: false,
                state: TaskState::Unspecified,
            };
            assert_eq!(result.unwrap(), registered);
        }
    }

    #[tokio::test]
    async fn registration_sends_all_fields() {
        let response = Payload::RegistrationResponse(proto::RegistrationResponse {
            task_id: fake::task_id(1).to_string(),
            duplicate: true,
            state: TaskState::Running.into(),
            ..Default::default()
        });
        let label = ("team".to_owned(), "blue".to_owned());
        let registration = Registration {
            recurrence: Some(Recurrence {
                missed: Missed::All { max: 7 },
                overlap: true,
                count: Some(3),
                ..Recurrence::every(500)
            }),
            idempotency_key: Some(IdempotencyKey { key: "order-1".into(), ttl_ms: Some(60_000) }),
            key: Some("cart-7".into()),
            on_conflict: OnConflict::Replace,
            tags: Tags::new("nightly", [label.clone()]).unwrap(),
            settings: TaskSettings {
                callback: Some(Callback::new(Protocol::Http, "http://h/x").unwrap()),
                retry: Some(Retry { jitter_percent: 20, ..Retry::default() }),
                dead_letters: Some("ops".into()),
            },
            ..Default::default()
        };
        let register = async |client: Client| client.register(registration).await;
        let (request, result) = exchange(response, register).await;
        let registered = result.unwrap();
        assert_eq!((registered.duplicate, registered.state), (true, TaskState::Running));
        let Payload::RegistrationRequest(task) = request else { panic!("{request:?}") };
        assert_eq!((task.key.as_str(), task.on_conflict()), ("cart-7", OnConflict::Replace));
        assert_eq!((task.idempotency_key.as_str(), task.idempotency_ttl_ms), ("order-1", 60_000));
        assert_eq!((task.name.as_str(), task.labels.get(&label.0)), ("nightly", Some(&label.1)));
        assert_eq!(task.callback.unwrap().endpoint, "http://h/x");
        assert_eq!(
            (task.retry.unwrap().jitter_percent, task.dlq.unwrap().destination.as_str()),
            (20, "ops")
        );
        let recurrence = task.recurrence.unwrap();
        assert_eq!(task.repeat_interval_ms, 500);
        assert_eq!((recurrence.missed_max, recurrence.overlap, recurrence.count), (7, true, 3));
    }

    #[tokio::test]
    async fn oversized_part_of_a_split_batch_is_not_sent() {
        let cluster = fake::FakeCluster::start(2).await;
        cluster.set_leader(0, 1);
        let options = crate::Options { frame_bytes_max: 1024, ..cluster.options() };
        let client = Client::connect(options).await.unwrap();
        client.register(Registration::default()).await.unwrap();
        let task = Registration { payload: vec![0; 500].into(), ..Default::default() };
        let results = client.register_batch(vec![task; 3]).await.unwrap();
        assert!(matches!(results[0], Err(ClientError::TooLarge { .. })), "{results:?}");
        assert_eq!(cluster.stored().len(), 1);
    }

    fn batch_response(responses: Vec<proto::RegistrationResponse>) -> Payload {
        Payload::CreateTasksResponse(proto::CreateTasksResponse { responses, ..Default::default() })
    }

    #[tokio::test]
    async fn register_batch_returns_result_per_task() {
        let rejected = proto::RegistrationResponse {
            status: Status::InvalidRequest.into(),
            error_message: "payload: too large".into(),
            ..Default::default()
        };
        let accepted = proto::RegistrationResponse {
            task_id: fake::task_id(1).to_string(),
            scheduled_time_ms: 9,
            ..Default::default()
        };
        let registrations = vec![
            Registration::default(),
            Registration { payload: "x".into(), ..Default::default() },
        ];
        let batch = registrations.clone();
        let register = async |client: Client| client.register_batch(batch).await;
        let (request, results) =
            exchange(batch_response(vec![accepted.clone(), rejected]), register).await;
        let results = results.unwrap();
        assert_eq!(results[0].as_ref().unwrap().due_ms, 9);
        assert_eq!(
            results[1].as_ref().unwrap_err().to_string(),
            "INVALID_REQUEST: payload: too large"
        );
        let Payload::CreateTasksRequest(request) = request else { panic!("{request:?}") };
        assert_eq!((request.tasks.len(), request.tasks[1].payload.as_ref()), (2, &b"x"[..]));

        let batch = registrations.clone();
        let register = async |client: Client| client.register_batch(batch).await;
        let error = exchange(batch_response(vec![accepted]), register).await.1.unwrap_err();
        assert!(error.to_string().contains("1 results for 2"), "{error}");

        let batch_rejection = Payload::CreateTasksResponse(proto::CreateTasksResponse {
            status: Status::Overloaded.into(),
            ..Default::default()
        });
        let register = async |client: Client| client.register_batch(registrations).await;
        assert_eq!(
            exchange(batch_rejection, register).await.1.unwrap_err().status(),
            Some(Status::Overloaded)
        );
    }
}
