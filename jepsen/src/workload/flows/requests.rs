//! Sends timetable and workflow requests, records them in the history, and retries them until they
//! succeed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use boomerang_client::{Client, ClientError};
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{self, Status, run};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::messages;
use crate::history::flows::{State, WorkflowCall, WorkflowCallResult};
use crate::history::{Call, CallResult, Completion, EventType, Recorder, Token};
use crate::workload::requester::already_cancelled;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Sends requests to a real or simulated cluster. Rejections are returned as errors, and every call
/// completes or times out within seconds.
pub trait Transport: Send + Sync + 'static {
    fn send<R: Request>(&self, request: R) -> BoxFuture<'_, Result<R::Response, ClientError>>;
}

impl Transport for Client {
    fn send<R: Request>(&self, request: R) -> BoxFuture<'_, Result<R::Response, ClientError>> {
        self.call(request).boxed()
    }
}

/// The client shared by all timetable and workflow processes.
pub struct Caller<D> {
    pub recorder: Recorder,
    /// Cancel to stop all retries and polling.
    pub give_up: CancellationToken,
    transport: D,
    /// The receiver's URL.
    url: String,
    /// The next unused process ID. Each operation is recorded as a separate process.
    next_process: Arc<AtomicU32>,
    next_token: AtomicU64,
}

impl<D: Transport> Caller<D> {
    pub fn new(
        transport: D,
        url: String,
        recorder: Recorder,
        next_process: Arc<AtomicU32>,
    ) -> Self {
        Self {
            recorder,
            give_up: CancellationToken::new(),
            transport,
            url,
            next_process,
            next_token: AtomicU64::new(1),
        }
    }

    /// Returns a unique token, which identifies one timetable or workflow run in the history.
    pub fn new_token(&self) -> Token {
        self.next_token.fetch_add(1, Ordering::Relaxed)
    }

    pub fn now_ms(&self) -> u64 {
        self.recorder.with_history(|history| history.start_ms) + self.recorder.now_us() / 1000
    }

    /// Retries a request until it succeeds. Returns `None` if `give_up` is cancelled or the request
    /// is invalid, for example a timetable whose end time has passed.
    pub async fn retry_request(&self, call: WorkflowCall) -> Option<WorkflowCallResult> {
        loop {
            match self.call(&call).await {
                Ok(result) => return Some(result),
                Err(error) if error.status() == Some(Status::InvalidRequest) => return None,
                Err(_) => {}
            }
            if !self.wait_to_retry().await {
                return None;
            }
        }
    }

    /// Sends a request once, and records the call and its outcome.
    pub async fn call(&self, call: &WorkflowCall) -> Result<WorkflowCallResult, ClientError> {
        let process = self.next_process.fetch_add(1, Ordering::Relaxed);
        self.recorder.record(EventType::Call(process, Call::Flow(call.clone())));
        let result = self.send(call.clone()).boxed().await.or_else(|error| match error.status() {
            // "Not found" is a valid result, except for `StartRun`. There it stays a retryable
            // error, because the node may not have the new workflow version yet.
            Some(Status::NotFound) if !matches!(call, WorkflowCall::StartRun { .. }) => {
                Ok(WorkflowCallResult::NotFound)
            }
            Some(Status::TooLate) => Ok(WorkflowCallResult::TooLate),
            Some(Status::Conflict) if matches!(call, WorkflowCall::PutKey { .. }) => {
                Ok(WorkflowCallResult::Conflict)
            }
            _ => Err(error),
        });
        let end = match &result {
            Ok(result) => Completion::Ok(CallResult::Flow(result.clone())),
            Err(error) if error.is_unknown() => Completion::Unknown(error.to_string()),
            Err(error) => Completion::Fail(error.to_string()),
        };
        self.recorder.record(EventType::End(process, end));
        result
    }

    /// Waits until the task history accounts for all expected due times. Waiting for the task to
    /// disappear is not enough, because its last occurrences may still be in flight after that.
    pub async fn wait_for_history(&self, task: &str, due_times: &BTreeSet<u64>) {
        while self.wait_to_retry().await {
            if let Ok(WorkflowCallResult::Ledger { entries }) =
                self.read_history(task.to_owned()).await
                && let Some(first) = entries.iter().find(|entry| entry.occurrence == 0)
                && entries.iter().map(|entry| entry.count).sum::<u64>()
                    >= due_times.range(first.due_ms..).count() as u64
            {
                return;
            }
        }
    }

    /// Waits for a workflow run to finish, and resumes it whenever it is found paused. Resuming
    /// once is not enough, because a pause request that got no response may take effect later.
    pub async fn wait_for_run(&self, run: &str) {
        while self.wait_to_retry().await {
            match self.run_state(run).await {
                Ok(run::State::Paused) => {
                    self.retry_request(WorkflowCall::PauseRun {
                        run: run.to_owned(),
                        paused: false,
                    })
                    .await;
                }
                Ok(state) if messages::state(state.as_str_name()) != State::Open => return,
                Err(error) if error.status() == Some(Status::NotFound) => return,
                _ => {}
            }
        }
    }

    /// Waits until no unfinished task has the key.
    pub async fn wait_for_key(&self, key: &str) {
        while self.wait_to_retry().await {
            let request =
                proto::GetTaskRequest { task_id: format!("key:{key}"), ..Default::default() };
            let result = self.transport.send(request).await;
            match result {
                Ok(found) if found.task.as_ref().is_some_and(|task| task.ended_ms > 0) => return,
                Err(error) if error.status() == Some(Status::NotFound) => return,
                _ => {}
            }
        }
    }

    /// Sleeps for the retry interval. Returns `false` once `give_up` is cancelled.
    async fn wait_to_retry(&self) -> bool {
        timeout(RETRY_INTERVAL, self.give_up.cancelled()).await.is_err()
    }

    async fn send(&self, call: WorkflowCall) -> Result<WorkflowCallResult, ClientError> {
        let Self { transport, url, .. } = self;
        Ok(match call {
            WorkflowCall::PutTimetable { token, table } => WorkflowCallResult::Made {
                id: transport.send(messages::task(token, &table, url)).await?.task_id,
            },
            WorkflowCall::GetLedger { task, .. } => self.read_history(task).await?,
            WorkflowCall::PutWorkflow { name, steps } => {
                let request = proto::PutWorkflowRequest {
                    name,
                    text: messages::definition(&steps, url),
                    ..Default::default()
                };
                WorkflowCallResult::Stored {
                    version: transport.send(request).await?.workflow.unwrap_or_default().version,
                }
            }
            WorkflowCall::StartRun { token, name, version } => {
                let input = messages::input(token);
                let idempotency_key = token.to_string();
                WorkflowCallResult::Made {
                    id: transport
                        .send(proto::CreateRunRequest {
                            name,
                            version,
                            input,
                            idempotency_key,
                            ..Default::default()
                        })
                        .await?
                        .run_id,
                }
            }
            WorkflowCall::PauseRun { run, paused } => {
                transport.send(proto::PauseRunRequest { run_id: run, paused }).await?;
                WorkflowCallResult::Done
            }
            WorkflowCall::CancelRun { run, .. } => {
                let response = transport
                    .send(proto::CancelRunRequest { run_id: run, ..Default::default() })
                    .await?;
                if response.in_progress {
                    // The cancellation is not complete and steps may still start, so the checker
                    // must treat the outcome as unknown.
                    return Err(ClientError::Timeout { after: std::time::Duration::ZERO });
                }
                let lists_all_in_flight =
                    response.possibly_in_flight.len() == response.possibly_in_flight_count as usize;
                let possibly_in_flight =
                    lists_all_in_flight.then(|| response.possibly_in_flight.into_iter().collect());
                WorkflowCallResult::Cancelled {
                    not_started: response.not_started.into_iter().collect(),
                    possibly_in_flight,
                }
            }
            WorkflowCall::GetRun { run, .. } => self.read_run(run).await?,
            WorkflowCall::PutKey { token, key, on_conflict, delay_ms, refusals } => {
                let task = messages::keyed_task(token, refusals, on_conflict, url);
                let proto::RegistrationResponse { task_id: id, duplicate, replaced, .. } =
                    transport.send(proto::Task { key, delay_ms, ..task }).await?;
                match (duplicate, replaced) {
                    (true, _) => WorkflowCallResult::Kept { id },
                    (false, true) => WorkflowCallResult::Replaced { id },
                    (false, false) => WorkflowCallResult::Made { id },
                }
            }
            WorkflowCall::CancelKey { key } => {
                let request = proto::CancellationRequest { task_id: format!("key:{key}") };
                // The checker distinguishes only whether the request ended a task, and if so
                // whether an attempt had started.
                match transport.send(request).await {
                    Ok(cancelled) if cancelled.duplicate => return Err(already_cancelled()),
                    Ok(cancelled) if cancelled.in_flight => WorkflowCallResult::TooLate,
                    Ok(_) => WorkflowCallResult::Done,
                    Err(error) if error.status() == Some(Status::TooLate) => {
                        WorkflowCallResult::NotFound
                    }
                    Err(error) => return Err(error),
                }
            }
        })
    }

    async fn read_history(&self, task_id: String) -> Result<WorkflowCallResult, ClientError> {
        let mut request = proto::GetTaskRequest { task_id, history: true, ..Default::default() };
        let mut entries = Vec::new();
        loop {
            let page = self.transport.send(request.clone()).await?;
            // An entry in the state `Open` only marks a gap in the task history, for example where
            // entries have expired. Drop it: the checker finds missing due times by itself.
            entries.extend(
                page.history
                    .iter()
                    .map(messages::history_entry)
                    .filter(|entry| entry.state != State::Open),
            );
            if page.next_history_token.is_empty() {
                return Ok(WorkflowCallResult::Ledger { entries });
            }
            request.history_token = page.next_history_token;
        }
    }

    async fn run_state(&self, run: &str) -> Result<run::State, ClientError> {
        let response = self
            .transport
            .send(proto::GetRunRequest { run_id: run.to_owned(), wait_ms: 0 })
            .await?;
        Ok(response.run.unwrap_or_default().state())
    }

    async fn read_run(&self, run_id: String) -> Result<WorkflowCallResult, ClientError> {
        let state = messages::state(self.run_state(&run_id).await?.as_str_name());
        let mut request =
            proto::ListRunStepsRequest { run_id, with_outputs: true, ..Default::default() };
        let mut steps = Vec::new();
        loop {
            let page = self.transport.send(request.clone()).await?;
            steps.extend(page.steps.into_iter().map(messages::step_view));
            if page.next_token.is_empty() {
                return Ok(WorkflowCallResult::Run { state, steps });
            }
            request.next_token = page.next_token;
        }
    }
}
