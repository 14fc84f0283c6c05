//! Sends requests for one process and records each call and its result in the history.
//!
//! An error is recorded as a failure only if the request was definitely not executed. Otherwise its
//! outcome is unknown.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use boomerang_client::{
    Cancelled, Client, ClientError, IdempotencyKey, Paused, Registered, Registration as Request,
    TaskFilter, TaskUpdate, Updated,
};
use boomerang_core::{ClientId, TaskId};
use futures::FutureExt;

use crate::history::{
    Call, CallResult, Completion, Due, EventType, Process, Recorder, Registration,
};
use crate::payload::Payload;

const PAGE_SIZE: u32 = 500;
/// The due time that a response gives for a paused task.
const PAUSED_DUE_MS: u64 = 0;

pub struct Requester {
    process: AtomicU32,
    /// The next unused process ID, shared by all requesters. As in Jepsen, a requester takes a new
    /// process ID after an unknown outcome, because the old process's request may still take
    /// effect.
    next_process: Arc<AtomicU32>,
    client: Client,
    client_id: ClientId,
    recorder: Recorder,
}

impl Requester {
    pub fn new(
        next_process: Arc<AtomicU32>,
        client: Client,
        client_id: ClientId,
        recorder: Recorder,
    ) -> Self {
        let process = AtomicU32::new(next_process.fetch_add(1, Ordering::Relaxed));
        Self { process, next_process, client, client_id, recorder }
    }

    /// Creates a new process with the same client ID that sends its requests through `client`.
    pub fn fork(&self, client: Client) -> Self {
        Self::new(self.next_process.clone(), client, self.client_id.clone(), self.recorder.clone())
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn client_id(&self) -> String {
        self.client_id.to_string()
    }

    /// Registers a task. The due time and idempotency key come from `registration`, and all other
    /// settings from `request`.
    pub async fn register(
        &self,
        registration: Registration,
        request: Request,
    ) -> Option<Registered> {
        let due = registration.due;
        let idempotency_key =
            registration.key.clone().map(|key| IdempotencyKey { key, ttl_ms: None });
        let request = Request { due, idempotency_key, ..request };
        self.record_ok(Call::Create(registration), self.client.register(request), |registered| {
            let Registered { task_id, due_ms, duplicate, .. } = *registered;
            CallResult::Created { task: task_id.to_string(), due_ms, duplicate }
        })
        .await
    }

    pub async fn cancel(&self, payload: Payload, task: TaskId) -> Option<Cancelled> {
        let call = Call::Cancel { token: payload.token, task: task.to_string() };
        self.record_ok(call, self.client.cancel(task), |cancelled| match *cancelled {
            Cancelled::Cancelled => CallResult::Cancelled,
            Cancelled::TooLate { occurrence, attempt } => {
                CallResult::CancelledTooLate { occurrence, attempt }
            }
            Cancelled::NotFound => CallResult::NotFound,
        })
        .await
    }

    /// Replaces the task's payload and due time, if it has the `expected` version.
    pub async fn edit(
        &self,
        payload: Payload,
        task: TaskId,
        due_ms: u64,
        expected: Option<u64>,
    ) -> Option<Updated> {
        let call = Call::Edit {
            token: payload.token,
            task: task.to_string(),
            due_ms,
            version: payload.version,
            expected,
        };
        let update = TaskUpdate {
            expected_version: expected,
            due: Some(Due::At(due_ms)),
            payload: Some(payload.bytes()),
            ..Default::default()
        };
        self.record_ok(call, self.client.update(task, update), |updated| match *updated {
            // A paused task reports no due time. It gets the requested one when it is resumed.
            Updated::Updated { due_ms: PAUSED_DUE_MS, .. } => CallResult::Edited { due_ms },
            Updated::Updated { due_ms, .. } => CallResult::Edited { due_ms },
            Updated::TooLate { occurrence, attempt } => {
                CallResult::EditTooLate { occurrence, attempt }
            }
            Updated::Conflict { .. } => CallResult::EditConflict,
            Updated::NotFound => CallResult::NotFound,
        })
        .await
    }

    pub async fn pause(
        &self,
        payload: Payload,
        task: TaskId,
    ) -> Result<Option<Paused>, ClientError> {
        let call = Call::Pause { token: payload.token, task: task.to_string() };
        self.record(call, self.client.pause(task), |paused| match paused {
            Some(paused) => CallResult::Paused { in_flight: paused.maybe_in_flight },
            None => CallResult::NotFound,
        })
        .await
    }

    /// Returns whether there was a response.
    pub async fn resume(&self, payload: Payload, task: TaskId) -> bool {
        let call = Call::Resume { token: payload.token, task: task.to_string() };
        let result = self.record(call, self.client.resume(task), |resumed| match resumed {
            Some(_) => CallResult::Resumed,
            None => CallResult::NotFound,
        });
        result.await.is_ok()
    }

    pub async fn get(&self, payload: Payload, task: TaskId) {
        let call = Call::Get { token: payload.token, task: task.to_string() };
        self.record_ok(call, self.client.get(task), |found| match found {
            None => CallResult::NotFound,
            Some(view) => CallResult::Found {
                due_ms: view.due_ms,
                occurrence: view.occurrence,
                attempt: view.attempt,
                version: Payload::parse(&view.payload).map_or(0, |payload| payload.version),
            },
        })
        .await;
    }

    /// Lists all of this client's tasks, recording the pages as one operation.
    pub async fn list(&self) {
        let pages = async {
            let mut tasks = Vec::new();
            let mut token = String::new();
            loop {
                let filter = TaskFilter { limit: PAGE_SIZE, token, ..Default::default() };
                let page = self.client.list(filter).await?;
                tasks.extend(page.tasks.into_iter().map(|view| view.task_id.to_string()));
                match page.next_token {
                    Some(next) => token = next,
                    None => return Ok(tasks),
                }
            }
        };
        let call = Call::List { client: self.client_id.to_string() };
        self.record_ok(call, pages, |tasks| CallResult::Listed { tasks: tasks.clone() }).await;
    }

    fn record_ok<T>(
        &self,
        call: Call,
        response: impl Future<Output = Result<T, ClientError>>,
        to_result: impl FnOnce(&T) -> CallResult,
    ) -> impl Future<Output = Option<T>> {
        self.record(call, response, to_result).map(Result::ok)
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
}
