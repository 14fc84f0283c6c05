//! Requests about timetables and workflows: recorded, sent, and repeated until they are answered.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use boomerang_client::{Client, ClientError};
use boomerang_wire::operations::Request;
use boomerang_wire::proto::{self, Status, workflow_run};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::messages;
use crate::history::flows::{Ask, State, Told};
use crate::history::{Answer, Call, End, Recorder, Token, What};

const AGAIN_AFTER: Duration = Duration::from_millis(200);

/// The way into a cluster. A refusal is an error, and every call ends within seconds.
pub trait Door: Send + Sync + 'static {
    fn send<R: Request>(&self, request: R) -> BoxFuture<'_, Result<R::Answer, ClientError>>;
}

impl Door for Client {
    fn send<R: Request>(&self, request: R) -> BoxFuture<'_, Result<R::Answer, ClientError>> {
        self.call(request).boxed()
    }
}

/// The one client of all timetables and workflows.
pub struct Caller<D> {
    pub recorder: Recorder,
    /// From then on nothing is waited for or asked again.
    pub give_up: CancellationToken,
    door: D,
    /// Of the receiver.
    url: String,
    /// The next free number; each operation is a process of its own.
    processes: Arc<AtomicU32>,
    tokens: AtomicU64,
}

impl<D: Door> Caller<D> {
    pub fn new(door: D, url: String, recorder: Recorder, processes: Arc<AtomicU32>) -> Self {
        Self { recorder, give_up: CancellationToken::new(), door, url, processes, tokens: AtomicU64::new(1) }
    }

    /// Unique among timetables and runs.
    pub fn token(&self) -> Token {
        self.tokens.fetch_add(1, Ordering::Relaxed)
    }

    pub fn now_ms(&self) -> u64 {
        self.recorder.look(|history| history.began_ms) + self.recorder.now_us() / 1000
    }

    /// `None` if it was given up, or is invalid, as a timetable is whose end has passed meanwhile.
    pub async fn insist(&self, ask: Ask) -> Option<Told> {
        loop {
            match self.ask(&ask).await {
                Ok(told) => return Some(told),
                Err(error) if error.status() == Some(Status::InvalidRequest) => return None,
                Err(_) => {}
            }
            if !self.rest().await {
                return None;
            }
        }
    }

    /// Asks once.
    pub async fn ask(&self, ask: &Ask) -> Result<Told, ClientError> {
        let process = self.processes.fetch_add(1, Ordering::Relaxed);
        self.recorder.record(What::Call(process, Call::Flow(ask.clone())));
        let told = self.send(ask.clone()).boxed().await.or_else(|error| match error.status() {
            // A node may not have heard of a new version yet.
            Some(Status::NotFound) if !matches!(ask, Ask::StartRun { .. }) => Ok(Told::NotFound),
            Some(Status::TooLate) => Ok(Told::TooLate),
            _ => Err(error),
        });
        let end = match &told {
            Ok(told) => End::Ok(Answer::Flow(told.clone())),
            Err(error) if error.is_unknown() => End::Unknown(error.to_string()),
            Err(error) => End::Fail(error.to_string()),
        };
        self.recorder.record(What::End(process, end));
        told
    }

    /// Waits until the ledger has as many instants as were due. That the task is gone says less: its occurrences may outlive it.
    pub async fn wait_for_ledger(&self, task: &str, instants: &BTreeSet<u64>) {
        while self.rest().await {
            if let Ok(Told::Ledger { entries }) = self.ledger(task.to_owned()).await
                && let Some(first) = entries.iter().find(|entry| entry.occurrence == 0)
                && entries.iter().map(|entry| entry.count).sum::<u64>() >= instants.range(first.due_ms..).count() as u64
            {
                return;
            }
        }
    }

    /// Waits for its end, and resumes it whenever it is found paused: a pause without an answer may take effect late.
    pub async fn wait_for_run(&self, run: &str) {
        while self.rest().await {
            match self.state_of(run).await {
                Ok(workflow_run::State::Paused) => {
                    self.insist(Ask::PauseRun { run: run.to_owned(), paused: false }).await;
                }
                Ok(state) if messages::state(state.as_str_name()) != State::Open => return,
                Err(error) if error.status() == Some(Status::NotFound) => return,
                _ => {}
            }
        }
    }

    /// `false` when patience is over.
    async fn rest(&self) -> bool {
        timeout(AGAIN_AFTER, self.give_up.cancelled()).await.is_err()
    }

    async fn send(&self, ask: Ask) -> Result<Told, ClientError> {
        let Self { door, url, .. } = self;
        Ok(match ask {
            Ask::PutTimetable { token, table } => {
                Told::Made { id: door.send(messages::task(token, &table, url)).await?.task_id }
            }
            Ask::GetLedger { task, .. } => self.ledger(task).await?,
            Ask::PutWorkflow { name, steps } => {
                let request =
                    proto::PutWorkflowRequest { name, text: messages::definition(&steps, url), ..Default::default() };
                Told::Stored { version: door.send(request).await?.workflow.unwrap_or_default().version }
            }
            Ask::StartRun { token, name, version } => {
                let (input, dedup_key) = (messages::input(token), token.to_string());
                Told::Made {
                    id: door.send(proto::StartWorkflowRequest { name, version, input, dedup_key }).await?.run_id,
                }
            }
            Ask::PauseRun { run, paused } => {
                door.send(proto::PauseWorkflowRunRequest { run_id: run, paused }).await?;
                Told::Done
            }
            Ask::CancelRun { run, .. } => {
                let answer = door.send(proto::CancelWorkflowRunRequest { run_id: run, ..Default::default() }).await?;
                let is_whole = answer.may_be_out.len() == answer.may_be_out_count as usize;
                let may_be_out = is_whole.then(|| answer.may_be_out.into_iter().collect());
                Told::Cancelled { not_begun: answer.not_begun.into_iter().collect(), may_be_out }
            }
            Ask::GetRun { run, .. } => self.run(run).await?,
        })
    }

    async fn ledger(&self, task_id: String) -> Result<Told, ClientError> {
        let mut request = proto::GetTaskRequest { task_id, history: true, ..Default::default() };
        let mut entries = Vec::new();
        loop {
            let page = self.door.send(request.clone()).await?;
            // Without the gaps that it marks itself, as for what it no longer keeps: the checker finds those that matter.
            entries.extend(page.history.iter().map(messages::entry).filter(|entry| entry.state != State::Open));
            if page.next_history_token.is_empty() {
                return Ok(Told::Ledger { entries });
            }
            request.history_token = page.next_history_token;
        }
    }

    async fn state_of(&self, run: &str) -> Result<workflow_run::State, ClientError> {
        let answer = self.door.send(proto::GetWorkflowRunRequest { run_id: run.to_owned(), wait_ms: 0 }).await?;
        Ok(answer.run.unwrap_or_default().state())
    }

    async fn run(&self, run_id: String) -> Result<Told, ClientError> {
        let state = messages::state(self.state_of(&run_id).await?.as_str_name());
        let mut request = proto::ListWorkflowStepsRequest { run_id, with_outputs: true, ..Default::default() };
        let mut steps = Vec::new();
        loop {
            let page = self.door.send(request.clone()).await?;
            steps.extend(page.steps.into_iter().map(messages::step_view));
            if page.next_token.is_empty() {
                return Ok(Told::Run { state, steps });
            }
            request.next_token = page.next_token;
        }
    }
}
