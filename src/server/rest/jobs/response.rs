//! A job and its runs as they are shown.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_wire::proto;
use boomerang_wire::proto::{job, run};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use utoipa::{IntoParams, ToSchema};

use super::request::{Command, Container, Resources};
use crate::rest::tasks::response::Payload;
use crate::rest::times::{Instant, Span};

/// The job that a path names.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct JobPath {
    /// As it was answered
    #[param(
        pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$",
        example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"
    )]
    pub id: String,
}

/// A job as it stands now
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Job {
    id: String,
    queue: String,
    partition: u32,
    /// Whose it is
    client: String,
    state: JobState,
    /// It was cancelled while it ran, and its worker has not stopped yet
    cancelling: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    command: Option<Command>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    env: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    working_dir: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    user: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    container: Option<Container>,
    #[serde(skip_serializing_if = "String::is_empty")]
    handler: String,
    priority: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    resources: Option<Resources>,
    submitted: Instant,
    #[serde(skip_serializing_if = "Option::is_none")]
    due: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ended: Option<Instant>,
    /// The attempt that it waits for, is in, or ended with, counted from 1
    attempt: u32,
    attempts_max: u32,
    lease: Span,
    #[serde(skip_serializing_if = "Option::is_none")]
    timeout: Option<Span>,
    #[serde(skip_serializing_if = "String::is_empty")]
    idempotency_key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    unique_key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    concurrency_key: String,
    /// The task whose occurrence it is
    #[serde(skip_serializing_if = "String::is_empty")]
    task: String,
    /// What the last heartbeat with progress said, in whichever run
    #[schema(value_type = Option<Value>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    progress: Option<Box<RawValue>>,
    /// The same, if it is neither JSON nor text
    #[serde(skip_serializing_if = "Option::is_none")]
    progress_base64: Option<String>,
    /// Absent until a worker has claimed it; in lists without `result` and `log_tail`
    #[serde(skip_serializing_if = "Option::is_none")]
    last_run: Option<Run>,
    #[serde(flatten)]
    payload: Payload,
}

/// Where a job stands
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum JobState {
    /// For its due instant, and from then on for a worker
    Waiting,
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

impl From<job::State> for JobState {
    fn from(state: job::State) -> Self {
        match state {
            job::State::Any | job::State::Waiting => Self::Waiting,
            job::State::Running => Self::Running,
            job::State::Succeeded => Self::Succeeded,
            job::State::Failed => Self::Failed,
            job::State::Cancelled => Self::Cancelled,
        }
    }
}

impl From<JobState> for job::State {
    fn from(state: JobState) -> Self {
        match state {
            JobState::Waiting => Self::Waiting,
            JobState::Running => Self::Running,
            JobState::Succeeded => Self::Succeeded,
            JobState::Failed => Self::Failed,
            JobState::Cancelled => Self::Cancelled,
        }
    }
}

impl From<proto::Job> for Job {
    fn from(job: proto::Job) -> Self {
        let state = job.state().into();
        let work = job.work.unwrap_or_default();
        let proto::Command { argv, shell, env, working_dir, user } = work.command.unwrap_or_default();
        let (progress, progress_base64) = value_or_base64(&job.progress);
        Self {
            id: job.job_id,
            queue: job.queue,
            partition: job.partition,
            client: job.client_id,
            state,
            cancelling: job.cancelling,
            name: job.name,
            labels: job.labels.into_iter().collect(),
            command: match (shell.is_empty(), argv.is_empty()) {
                (false, _) => Some(Command::Shell(shell)),
                (true, false) => Some(Command::Argv(argv)),
                (true, true) => None,
            },
            env: env.into_iter().collect(),
            working_dir,
            user,
            container: work.container.map(Container::from),
            handler: work.handler,
            priority: job.priority,
            resources: job.needs.map(Resources::from),
            submitted: Instant(job.submitted_ms),
            due: Instant::unless_zero(job.due_ms),
            ended: Instant::unless_zero(job.ended_ms),
            attempt: job.attempt,
            attempts_max: job.max_attempts,
            lease: Span(job.lease_ms),
            timeout: (job.timeout_ms > 0).then_some(Span(job.timeout_ms)),
            idempotency_key: job.dedup_key,
            unique_key: job.unique_key,
            concurrency_key: job.concurrency_key,
            task: job.task_id,
            progress,
            progress_base64,
            last_run: job.runs.into_iter().next().map(Run::from),
            payload: Payload::of(&work.payload, job.headers),
        }
    }
}

/// The time in which one worker had a job
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Run {
    /// Counted from 1
    number: u32,
    /// Counted from 1; a run that is released uses up none
    attempt: u32,
    pub status: RunStatus,
    worker_id: String,
    /// The fence of the claim, `<term>.<index>`; only the client that claimed the job can use it
    token: String,
    started: Instant,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_until: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ended: Option<Instant>,
    #[serde(flatten)]
    report: RunReport,
}

/// How a run stands, or has ended
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RunStatus {
    Running,
    Succeeded,
    Failed,
    /// The worker handed the job back
    Released,
    /// The lease ran out
    Expired,
    TimedOut,
    Cancelled,
}

impl From<proto::Run> for Run {
    fn from(run: proto::Run) -> Self {
        Self {
            report: RunReport::of(&run),
            status: match run.state() {
                run::State::Any | run::State::Running => RunStatus::Running,
                run::State::Succeeded => RunStatus::Succeeded,
                run::State::Failed => RunStatus::Failed,
                run::State::Released => RunStatus::Released,
                run::State::Expired => RunStatus::Expired,
                run::State::TimedOut => RunStatus::TimedOut,
                run::State::Cancelled => RunStatus::Cancelled,
            },
            number: run.number,
            attempt: run.attempt,
            worker_id: run.worker_id,
            token: run.token,
            started: Instant(run.started_ms),
            lease_until: Instant::unless_zero(run.lease_until_ms),
            ended: Instant::unless_zero(run.ended_ms),
        }
    }
}

/// What a run has left behind
#[derive(Debug, Default, Serialize, ToSchema)]
pub(crate) struct RunReport {
    #[schema(value_type = Option<Value>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<Box<RawValue>>,
    /// The result, if it is neither JSON nor text
    #[serde(skip_serializing_if = "Option::is_none")]
    result_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    exit_code: Option<i32>,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
    /// The last 4 KiB of the log, as the worker reported them
    #[serde(skip_serializing_if = "String::is_empty")]
    log_tail: String,
}

impl RunReport {
    pub fn of(run: &proto::Run) -> Self {
        let (result, result_base64) = value_or_base64(&run.result);
        let log_tail = String::from_utf8_lossy(&run.log_tail).into_owned();
        Self { result, result_base64, exit_code: run.exit_code, error: run.error.clone(), log_tail }
    }
}

/// Bytes without a content type: as JSON if they are that, else as a text, else in base64. Neither if there are none.
fn value_or_base64(bytes: &[u8]) -> (Option<Box<RawValue>>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok("") => (None, None),
        Ok(text) => (serde_json::from_str(text).or_else(|_| to_raw_value(text)).ok(), None),
        Err(_) => (None, Some(BASE64.encode(bytes))),
    }
}
