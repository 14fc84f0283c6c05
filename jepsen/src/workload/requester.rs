//! Sends requests for one process and records each call and its result in the history.
//!
//! An error is recorded as a failure only if the request was definitely not executed. Otherwise its
//! outcome is unknown.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use boomerang_client::{Client, ClientError, Code, found};
use boomerang_core::{ClientId, ItemId};
use boomerang_wire::proto;
use futures::FutureExt;

use crate::history::{
    Call, CallResult, Completion, Due, EventType, Process, Recorder, Registration,
};
use crate::payload::Payload;
use crate::workload::flows::requests::Transport;
use crate::workload::unfinished_tasks;

const PAGE_SIZE: u32 = 500;
/// The due time that a response gives for a paused task.
const PAUSED_DUE_MS: u64 = 0;

/// A task that a node has acknowledged.
#[derive(Clone, Copy)]
pub struct Created {
    pub task_id: ItemId,
    pub due_ms: u64,
}

/// The known outcome of an edit.
pub enum EditOutcome {
    Applied { version: u64 },
    Rejected,
}

pub struct Requester<C = Client> {
    process: AtomicU32,
    /// The next unused process ID, shared by all requesters. As in Jepsen, a requester takes a new
    /// process ID after an unknown outcome, because the old process's request may still take
    /// effect.
    next_process: Arc<AtomicU32>,
    client: C,
    client_id: ClientId,
    recorder: Recorder,
}

impl<C> Requester<C> {
    pub fn new(
        next_process: Arc<AtomicU32>,
        client: C,
        client_id: ClientId,
        recorder: Recorder,
    ) -> Self {
        let process = AtomicU32::new(next_process.fetch_add(1, Ordering::Relaxed));
        Self { process, next_process, client, client_id, recorder }
    }

    /// Creates a new process with the same client ID that sends its requests through `client`.
    pub fn fork(&self, client: C) -> Self {
        Self::new(self.next_process.clone(), client, self.client_id.clone(), self.recorder.clone())
    }

    pub fn client(&self) -> &C {
        &self.client
    }

    /// The current Unix time according to the history's clock.
    pub fn now_ms(&self) -> u64 {
        self.recorder.with_history(|history| history.start_ms) + self.recorder.now_us() / 1000
    }

    pub fn client_id(&self) -> String {
        self.client_id.to_string()
    }

    /// Records `call`, awaits `response`, and records the outcome.
    pub async fn record<T>(
        &self,
        call: Call,
        response: impl Future<Output = Result<T, ClientError>>,
        to_result: impl FnOnce(&T) -> CallResult,
    ) -> Result<T, ClientError> {
        let process: Process = self.process.load(Ordering::Relaxed);
        self.recorder.record(EventType::Call(process, call));
        let result = response.await;
        let end = match &result {
            Ok(value) => Completion::Ok(to_result(value)),
            Err(error) if error.is_unknown() => Completion::Unknown(error.to_string()),
            Err(error) => Completion::Fail(error.to_string()),
        };
        if matches!(end, Completion::Unknown(_)) {
            self.process
                .store(self.next_process.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
        }
        self.recorder.record(EventType::End(process, end));
        result
    }

    fn record_ok<T>(
        &self,
        call: Call,
        response: impl Future<Output = Result<T, ClientError>>,
        to_result: impl FnOnce(&T) -> CallResult,
    ) -> impl Future<Output = Option<T>> {
        self.record(call, response, to_result).map(Result::ok)
    }
}

impl<C: Transport> Requester<C> {
    /// Registers a task. The due time and idempotency key come from `registration`, and all other
    /// settings from `request`.
    pub async fn register(
        &self,
        registration: Registration,
        request: proto::Task,
    ) -> Option<Created> {
        let (delay_ms, due_ms) = match registration.due {
            Due::In(delay_ms) => (delay_ms, 0),
            Due::At(due_ms) => (0, due_ms),
        };
        let idempotency_key = registration.key.clone().unwrap_or_default();
        let request = proto::Task { delay_ms, due_ms, idempotency_key, ..request };
        let response = async {
            let response = self.client.send(request).await?;
            let task_id = response.task_id.parse()?;
            Ok((Created { task_id, due_ms: response.scheduled_time_ms }, response.duplicate))
        };
        self.record_ok(Call::Create(registration), response, |&(created, duplicate)| {
            let Created { task_id, due_ms } = created;
            CallResult::Created { task: task_id.to_string(), due_ms, duplicate }
        })
        .map(|result| result.map(|(created, _)| created))
        .await
    }
}

impl Requester {
    pub async fn cancel(&self, payload: Payload, task: ItemId) -> Option<CallResult> {
        let call = Call::Cancel { token: payload.token, task: task.to_string() };
        let request = proto::CancellationRequest { task_id: task.to_string() };
        // The history does not distinguish a finished task from one that is not found.
        let response = self.client.call(request).map(|response| match response {
            Ok(response) if response.duplicate => Err(already_cancelled()),
            Ok(response) => Ok(match response.occurrence.zip(response.attempt) {
                Some((occurrence, attempt)) => CallResult::CancelledTooLate { occurrence, attempt },
                None => CallResult::Cancelled,
            }),
            Err(error) if matches!(error.code(), Some(Code::NotFound | Code::TooLate)) => {
                Ok(CallResult::NotFound)
            }
            Err(error) => Err(error),
        });
        self.record_ok(call, response, CallResult::clone).await
    }

    /// Replaces the task's payload and due time, if it has the `expected` version.
    pub async fn edit(
        &self,
        payload: Payload,
        task: ItemId,
        due_ms: u64,
        expected: Option<u64>,
    ) -> Option<EditOutcome> {
        let call = Call::Edit {
            token: payload.token,
            task: task.to_string(),
            due_ms,
            version: payload.version,
            expected,
        };
        let request = proto::UpdateTaskRequest {
            task_id: task.to_string(),
            expected_version: expected.unwrap_or(0),
            due_ms: Some(due_ms),
            payload: Some(payload.bytes()),
            ..Default::default()
        };
        let response = self.client.call(request).map(|response| match response {
            Ok(proto::UpdateTaskResponse { version, scheduled_time_ms, .. }) => {
                let due_ms =
                    if scheduled_time_ms == PAUSED_DUE_MS { due_ms } else { scheduled_time_ms };
                Ok((CallResult::Edited { due_ms }, EditOutcome::Applied { version }))
            }
            Err(error) => rejected_edit(error).map(|result| (result, EditOutcome::Rejected)),
        });
        self.record_ok(call, response, |(result, _)| result.clone())
            .map(|result| result.map(|(_, edit)| edit))
            .await
    }

    pub async fn pause(
        &self,
        payload: Payload,
        task: ItemId,
    ) -> Result<Option<proto::PauseTaskResponse>, ClientError> {
        let call = Call::Pause { token: payload.token, task: task.to_string() };
        self.record(call, self.set_paused(task, true), |paused| match paused {
            Some(paused) => CallResult::Paused {
                in_flight: paused.occurrence_in_flight.zip(paused.attempt_in_flight),
            },
            None => CallResult::NotFound,
        })
        .await
    }

    /// Returns whether there was a response.
    pub async fn resume(&self, payload: Payload, task: ItemId) -> bool {
        let call = Call::Resume { token: payload.token, task: task.to_string() };
        let result = self.record(call, self.set_paused(task, false), |resumed| match resumed {
            Some(_) => CallResult::Resumed,
            None => CallResult::NotFound,
        });
        result.await.is_ok()
    }

    async fn set_paused(
        &self,
        task: ItemId,
        paused: bool,
    ) -> Result<Option<proto::PauseTaskResponse>, ClientError> {
        let task_id = task.to_string();
        let request = proto::PauseTaskRequest { task_id, paused, note: String::new() };
        found(self.client.call(request).await)
    }

    pub async fn get(&self, payload: Payload, task: ItemId) {
        let call = Call::Get { token: payload.token, task: task.to_string() };
        let request = proto::GetTaskRequest { task_id: task.to_string(), ..Default::default() };
        let response =
            self.client.call(request).map(|response| found(response.map(|get| get.task)));
        self.record_ok(call, response, |task| match task {
            Some(Some(view)) if view.ended_ms == 0 => CallResult::Found {
                due_ms: view.expiration_ms,
                occurrence: view.occurrence,
                attempt: view.attempt,
                version: Payload::parse(&view.payload).map_or(0, |payload| payload.version),
            },
            _ => CallResult::NotFound,
        })
        .await;
    }

    /// Lists all of this client's tasks, recording the pages as one operation.
    pub async fn list(&self) {
        let pages = unfinished_tasks(&self.client)
            .page_size(PAGE_SIZE)
            .all()
            .map(|tasks| Ok(Vec::from_iter(tasks?.into_iter().map(|task| task.task_id))));
        let call = Call::List { client: self.client_id.to_string() };
        self.record_ok(call, pages, |tasks| CallResult::Listed { tasks: tasks.clone() }).await;
    }
}

/// An unknown outcome, because the call may have cancelled the task itself, on a leader that failed
/// before it had stored the response.
pub(crate) fn already_cancelled() -> ClientError {
    let reason = "the task was already cancelled, perhaps by this call".into();
    ClientError::ConnectionLost { address: "the leader".into(), reason }
}

/// Converts a rejection that reports the state of the task, and returns any other error.
fn rejected_edit(error: ClientError) -> Result<CallResult, ClientError> {
    let ClientError::Server { code, in_flight, .. } = error else { return Err(error) };
    match (code, in_flight) {
        (Code::TooLate, Some((occurrence, attempt))) => {
            Ok(CallResult::EditTooLate { occurrence, attempt })
        }
        (Code::TooLate | Code::NotFound, _) => Ok(CallResult::NotFound),
        (Code::Conflict, _) => Ok(CallResult::EditConflict),
        _ => Err(error),
    }
}
