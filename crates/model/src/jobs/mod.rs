//! Jobs and their attempts. A new job field goes into [`NewJob`], [`JobTemplate`], [`Job`] and
//! their conversions.

pub mod leases;
pub mod logs;
pub mod queues;
pub mod workers;

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_core::{Invalid, QueueName};
use boomerang_wire::proto;
use boomerang_wire::proto::{ListJobsRequest, container, job, job_attempt};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use crate::common::{KEY_PREFIX, OnConflict, check_not_empty, due_fields, key_fields, non_empty};
use crate::error::ProblemDetails;
use crate::json::{keep_null, optional_object};
use crate::tasks::policy::RetryPolicy;
use crate::tasks::{Payload, decode_payload};
use crate::times::{Instant, Span};
use crate::{IntoParams, ToSchema};

/// The queue of a job that names none.
pub const DEFAULT_QUEUE: &str = "default";

/// A job to create: a command, a container, a handler call, or only a payload
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"queue": "mail", "handler": "send", "payload": {"order": 7}}))]
pub struct NewJob {
    /// Queue name; the queue is created on first use. Default: `default`. In a batch, set the
    /// batch's `queue` instead
    pub queue: Option<String>,
    /// Name for display and filtering; need not be unique
    pub name: Option<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    pub command: Option<JobCommand>,
    /// Complete environment of the command; nothing is inherited from the worker
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    pub working_dir: Option<String>,
    /// Name or ID of the user to run the command as. Default: the worker's user
    pub user: Option<String>,
    #[serde(default, deserialize_with = "optional_object")]
    pub container: Option<Container>,
    /// Name of a handler function on the worker. Cannot be combined with `command` or `container`
    pub handler: Option<String>,
    /// Input of the handler, or standard input of the command. Encoded like a task's payload
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    #[schema(content_encoding = "base64")]
    pub payload_base64: Option<String>,
    pub content_type: Option<String>,
    /// ID passed to the worker and included in the job's log and result. Default: the
    /// `X-Correlation-Id` header, else the job ID
    pub correlation_id: Option<String>,
    /// Delay from now until the due time. Default: due immediately
    pub delay: Option<Span>,
    /// Absolute due time; alternative to `delay`
    pub due: Option<Instant>,
    /// From 0 to the queue's `priorities` minus 1. Higher priorities run first
    #[schema(format = "uint32")]
    pub priority: Option<u32>,
    #[serde(default, deserialize_with = "optional_object")]
    pub resources: Option<Resources>,
    /// Default: the queue's retry policy
    pub retry: Option<RetryPolicy>,
    /// How long a claim or heartbeat reserves the job. Default: the queue's `lease`
    pub lease: Option<Span>,
    /// Maximum duration of one attempt
    pub timeout: Option<Span>,
    /// Repeating the request with the same idempotency key returns the original job while the queue
    /// retains it. Equivalent to the `Idempotency-Key` header
    pub idempotency_key: Option<String>,
    /// Your own name for the job, such as `order-17`. At most one unfinished job of the client
    /// in the queue has the key. Paths accept `key:KEY` in place of an ID
    #[schema(min_length = 1, max_length = 256)]
    pub key: Option<String>,
    pub on_conflict: Option<OnConflict>,
    /// Jobs with different concurrency keys are served round-robin. The queue's
    /// `concurrency_per_key` limits the running jobs per key
    pub concurrency_key: Option<String>,
}

/// A command for `sh -c`, or an array of a program and its arguments
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "must be a shell command, or a list of a program and its arguments")]
pub enum JobCommand {
    Shell(String),
    Argv(Vec<String>),
}

impl JobCommand {
    /// `None` if both are empty.
    fn new(shell: String, argv: Vec<String>) -> Option<Self> {
        match (shell.is_empty(), argv.is_empty()) {
            (false, _) => Some(Self::Shell(shell)),
            (true, false) => Some(Self::Argv(argv)),
            (true, true) => None,
        }
    }
}

/// The container that a job runs in
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Container {
    pub image: String,
    #[serde(default)]
    pub pull: PullPolicy,
}

/// When to pull the image
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    #[default]
    IfMissing,
    Always,
    Never,
}

impl From<Container> for proto::Container {
    fn from(Container { image, pull }: Container) -> Self {
        let pull = match pull {
            PullPolicy::IfMissing => container::Pull::IfMissing,
            PullPolicy::Always => container::Pull::Always,
            PullPolicy::Never => container::Pull::Never,
        };
        Self { image, pull: pull.into() }
    }
}

impl From<proto::Container> for Container {
    fn from(message: proto::Container) -> Self {
        let pull = match message.pull() {
            container::Pull::IfMissing => PullPolicy::IfMissing,
            container::Pull::Always => PullPolicy::Always,
            container::Pull::Never => PullPolicy::Never,
        };
        Self { image: message.image, pull }
    }
}

/// Resources that a job requires or a worker offers. A job fits a worker that has at least as much
/// CPU and memory, and all of the job's labels
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Resources {
    /// CPU in thousandths of a core
    #[serde(default)]
    #[schema(format = "uint32")]
    pub cpu_millis: u32,
    #[serde(default)]
    pub memory_bytes: u64,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

impl From<Resources> for proto::Resources {
    fn from(Resources { cpu_millis, memory_bytes, labels }: Resources) -> Self {
        Self { cpu_millis, memory_bytes, labels: labels.into_iter().collect() }
    }
}

impl From<proto::Resources> for Resources {
    fn from(proto::Resources { cpu_millis, memory_bytes, labels }: proto::Resources) -> Self {
        Self { cpu_millis, memory_bytes, labels: labels.into_iter().collect() }
    }
}

/// The job that a schedule submits at each due time. The fields work as in a new job. The job gets
/// the schedule's labels and retry policy
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JobTemplate {
    /// Default: `default`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// Default: the schedule's name
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handler: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<JobCommand>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(
        default,
        deserialize_with = "optional_object",
        skip_serializing_if = "Option::is_none"
    )]
    pub container: Option<Container>,
    #[serde(default, deserialize_with = "keep_null", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(content_encoding = "base64")]
    pub payload_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub correlation_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(format = "uint32")]
    pub priority: Option<u32>,
    #[serde(
        default,
        deserialize_with = "optional_object",
        skip_serializing_if = "Option::is_none"
    )]
    pub resources: Option<Resources>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrency_key: Option<String>,
}

impl From<JobTemplate> for NewJob {
    fn from(job: JobTemplate) -> Self {
        Self {
            queue: job.queue,
            name: job.name,
            labels: job.labels,
            handler: job.handler,
            command: job.command,
            env: job.env,
            working_dir: job.working_dir,
            user: job.user,
            container: job.container,
            payload: job.payload,
            payload_base64: job.payload_base64,
            content_type: job.content_type,
            correlation_id: job.correlation_id,
            priority: job.priority,
            resources: job.resources,
            lease: job.lease,
            timeout: job.timeout,
            concurrency_key: job.concurrency_key,
            ..Self::default()
        }
    }
}

impl JobTemplate {
    /// Converts the job to its protobuf message, ignoring `queue`.
    pub fn into_message(self) -> Result<proto::NewJob, Invalid> {
        NewJob::from(self).into_message("")
    }

    /// `callback` belongs to the task that submits the job, and names the queue.
    pub fn from_message(job: proto::NewJob, callback: Option<&proto::CallbackConfig>) -> Self {
        let input = job.input.unwrap_or_default();
        let proto::JobCommand { argv, shell, env, working_dir, user } =
            input.command.unwrap_or_default();
        let payload =
            Payload::from_bytes(&input.payload, job.headers).omit_if(input.payload.is_empty());
        Self {
            queue: callback.map(|callback| callback.endpoint.clone()),
            name: non_empty(job.name),
            labels: job.labels.into_iter().collect(),
            handler: non_empty(input.handler),
            command: JobCommand::new(shell, argv),
            env: env.into_iter().collect(),
            working_dir: non_empty(working_dir),
            user: non_empty(user),
            container: input.container.map(Container::from),
            payload: payload.payload,
            payload_base64: payload.payload_base64,
            content_type: payload.content_type,
            correlation_id: payload.correlation_id,
            priority: (job.priority > 0).then_some(job.priority),
            resources: job.resources.map(Resources::from),
            lease: Span::unless_zero(job.lease_ms),
            timeout: Span::unless_zero(job.timeout_ms),
            concurrency_key: non_empty(job.concurrency_key),
        }
    }
}

impl NewJob {
    /// Converts the job to its protobuf message, ignoring `queue`. `correlation_id` applies if the
    /// job has none.
    pub fn into_message(self, correlation_id: &str) -> Result<proto::NewJob, Invalid> {
        let (payload, content_type) =
            decode_payload(self.payload, self.payload_base64, self.content_type.as_deref())?;
        let (delay_ms, due_ms) = due_fields(self.delay, self.due)?;
        let (key, on_conflict) = key_fields(self.key, self.on_conflict)?;
        let has_command = self.command.is_some()
            || !self.env.is_empty()
            || self.working_dir.is_some()
            || self.user.is_some();
        let (shell, argv) = match self.command {
            Some(JobCommand::Shell(line)) => (line, Vec::new()),
            Some(JobCommand::Argv(argv)) => (String::new(), argv),
            None => (String::new(), Vec::new()),
        };
        let command = proto::JobCommand {
            argv,
            shell,
            env: self.env.into_iter().collect(),
            working_dir: self.working_dir.unwrap_or_default(),
            user: self.user.unwrap_or_default(),
        };
        Ok(proto::NewJob {
            input: Some(proto::JobInput {
                payload,
                handler: self.handler.unwrap_or_default(),
                command: has_command.then_some(command),
                container: self.container.map(Into::into),
            }),
            name: self.name.unwrap_or_default(),
            labels: self.labels.into_iter().collect(),
            delay_ms,
            due_ms,
            // 0 would mean unset.
            lease_ms: self.lease.map_or(0, |lease| lease.0.max(1)),
            timeout_ms: self.timeout.map_or(0, |timeout| timeout.0),
            priority: self.priority.unwrap_or(0),
            resources: self.resources.map(Into::into),
            retry: self.retry.map(RetryPolicy::into_message).transpose()?,
            idempotency_key: self.idempotency_key.unwrap_or_default(),
            key,
            on_conflict,
            concurrency_key: self.concurrency_key.unwrap_or_default(),
            headers: Some(proto::Headers {
                content_type: self.content_type.unwrap_or_else(|| content_type.to_owned()),
                correlation_id: self.correlation_id.unwrap_or_else(|| correlation_id.to_owned()),
                traceparent: String::new(),
            }),
        })
    }
}

/// Path of the workers' endpoints, which take no key
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct LeasePath {
    /// Job ID
    #[param(
        pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$",
        example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"
    )]
    pub id: String,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct JobPath {
    /// Job ID, or `key:` followed by the job's key
    #[param(
        pattern = "^([0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}|key:.+)$",
        example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"
    )]
    pub id: String,
}

/// Query of a request for one job
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct JobQuery {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// If `id` is a key: the job's queue. Default: `default`
    pub queue: Option<String>,
}

/// Returns the `job_id` of a protobuf request. A key is qualified with its queue, and any other
/// `id` is returned unchanged.
pub fn job_reference(id: String, queue: Option<&str>) -> Result<String, Invalid> {
    let Some(key) = id.strip_prefix(KEY_PREFIX) else { return Ok(id) };
    let queue: QueueName = queue.unwrap_or(DEFAULT_QUEUE).parse()?;
    Ok(format!("{KEY_PREFIX}{queue}/{key}"))
}

/// A job and its current state
#[derive(Debug, Serialize, ToSchema)]
pub struct Job {
    pub id: String,
    pub queue: String,
    pub partition: u32,
    /// Owning client
    pub client: String,
    pub state: JobState,
    /// Whether the job was cancelled while running and its worker has not stopped it yet
    pub cancelling: bool,
    /// Whether the caller has permission to cancel or retry the job, whatever its state. Always
    /// `false` when the job is returned as part of a lease
    pub may_control: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<JobCommand>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<Container>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub handler: String,
    pub priority: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    pub created: Instant,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<Instant>,
    /// Number of the next, current or final attempt, starting at 1
    pub attempt: u32,
    pub attempts_max: u32,
    pub lease: Span,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Span>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub idempotency_key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub concurrency_key: String,
    /// ID of the task that submitted the job
    #[serde(skip_serializing_if = "String::is_empty")]
    pub task: String,
    /// ID of the workflow run whose step submitted the job. Retry that run instead of the job
    #[serde(skip_serializing_if = "String::is_empty")]
    pub run: String,
    /// Most recent progress reported by a heartbeat of any attempt
    #[schema(value_type = Option<Value>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<Box<RawValue>>,
    /// The progress in base64, if it is neither JSON nor text
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress_base64: Option<String>,
    /// Absent until a worker claims the job. Lists omit its `result`, `stack` and `log_tail`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_attempt: Option<JobAttempt>,
    #[serde(flatten)]
    pub payload: Payload,
}

/// State of a job. `scheduled`: not due yet. `queued`: due, and waiting for a worker or for the
/// previous holder of its key. `retrying`: waiting for the next attempt after a failure
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    Scheduled,
    Queued,
    Running,
    Retrying,
    Succeeded,
    Failed,
    Cancelled,
}

impl JobState {
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Cancelled)
    }
}

impl From<job::State> for JobState {
    fn from(state: job::State) -> Self {
        match state {
            job::State::Scheduled => Self::Scheduled,
            job::State::Any | job::State::Queued => Self::Queued,
            job::State::Retrying => Self::Retrying,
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
            JobState::Scheduled => Self::Scheduled,
            JobState::Queued => Self::Queued,
            JobState::Retrying => Self::Retrying,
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
        let input = job.input.unwrap_or_default();
        let proto::JobCommand { argv, shell, env, working_dir, user } =
            input.command.unwrap_or_default();
        let (progress, progress_base64) = value_or_base64(&job.progress);
        Self {
            id: job.job_id,
            queue: job.queue,
            partition: job.partition,
            client: job.client_id,
            state,
            cancelling: job.cancelling,
            may_control: job.may_control,
            name: job.name,
            labels: job.labels.into_iter().collect(),
            command: JobCommand::new(shell, argv),
            env: env.into_iter().collect(),
            working_dir,
            user,
            container: input.container.map(Container::from),
            handler: input.handler,
            priority: job.priority,
            resources: job.resources.map(Resources::from),
            created: Instant(job.created_ms),
            due: Instant::unless_zero(job.due_ms),
            ended: Instant::unless_zero(job.ended_ms),
            attempt: job.attempt,
            attempts_max: job.attempts_max,
            lease: Span(job.lease_ms),
            timeout: Span::unless_zero(job.timeout_ms),
            idempotency_key: job.idempotency_key,
            key: job.key,
            concurrency_key: job.concurrency_key,
            task: job.task_id,
            run: job.run_id,
            progress,
            progress_base64,
            last_attempt: job.attempts.into_iter().next().map(JobAttempt::from),
            payload: Payload::from_bytes(&input.payload, job.headers),
        }
    }
}

/// One worker's try to execute a job, from the claim until the lease ends
#[derive(Debug, Serialize, ToSchema)]
pub struct JobAttempt {
    /// Attempt number, starting at 1. If the worker releases the job, the next claim has the same
    /// attempt number
    pub attempt: u32,
    /// Counts the job's claims, starting at 1, and identifies the log
    pub claim: u32,
    pub state: JobAttemptState,
    pub worker_id: String,
    /// Lease token: the Raft term and log index, as `<term>.<index>`. It also serves as a fencing
    /// token. Only the client that claimed the job can use it
    pub token: String,
    pub started: Instant,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_until: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<Instant>,
    #[serde(flatten)]
    pub report: AttemptReport,
}

/// State or outcome of a job's attempt
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobAttemptState {
    Running,
    Succeeded,
    Failed,
    /// The worker returned the job to the queue
    Released,
    /// The lease expired
    Expired,
    TimedOut,
    Cancelled,
}

impl From<proto::JobAttempt> for JobAttempt {
    fn from(attempt: proto::JobAttempt) -> Self {
        Self {
            report: AttemptReport::from_message(&attempt),
            state: match attempt.state() {
                job_attempt::State::Any | job_attempt::State::Running => JobAttemptState::Running,
                job_attempt::State::Succeeded => JobAttemptState::Succeeded,
                job_attempt::State::Failed => JobAttemptState::Failed,
                job_attempt::State::Released => JobAttemptState::Released,
                job_attempt::State::Expired => JobAttemptState::Expired,
                job_attempt::State::TimedOut => JobAttemptState::TimedOut,
                job_attempt::State::Cancelled => JobAttemptState::Cancelled,
            },
            claim: attempt.claim,
            attempt: attempt.attempt,
            worker_id: attempt.worker_id,
            token: attempt.token,
            started: Instant(attempt.started_ms),
            lease_until: Instant::unless_zero(attempt.lease_until_ms),
            ended: Instant::unless_zero(attempt.ended_ms),
        }
    }
}

/// Result, error and final output of an attempt
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct AttemptReport {
    #[schema(value_type = Option<Value>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<Box<RawValue>>,
    /// The result in base64, if it is neither JSON nor text
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// Stack trace of the failure, as reported by the worker
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stack: String,
    /// The last 4 KiB of the log, as reported by the worker
    #[serde(skip_serializing_if = "String::is_empty")]
    pub log_tail: String,
}

impl AttemptReport {
    pub fn from_message(attempt: &proto::JobAttempt) -> Self {
        let (result, result_base64) = value_or_base64(&attempt.result);
        let log_tail = String::from_utf8_lossy(&attempt.log_tail).into_owned();
        Self {
            result,
            result_base64,
            exit_code: attempt.exit_code,
            error: attempt.error.clone(),
            stack: attempt.stack.clone(),
            log_tail,
        }
    }
}

/// Encodes untyped bytes as JSON if they parse, else as a string if they are UTF-8, else as base64.
/// Empty input gives `(None, None)`.
fn value_or_base64(bytes: &[u8]) -> (Option<Box<RawValue>>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok("") => (None, None),
        Ok(text) => (serde_json::from_str(text).or_else(|_| to_raw_value(text)).ok(), None),
        Err(_) => (None, Some(BASE64.encode(bytes))),
    }
}

/// Result of creating a job, returned once a quorum of replicas has stored it
#[derive(Debug, Serialize, ToSchema)]
pub struct JobCreated {
    pub id: String,
    pub state: JobState,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// Nothing was stored, because this job already has the `idempotency_key` or `key`
    pub duplicate: bool,
    /// The job replaced or follows another one with the same `key`
    pub replaced: bool,
}

impl From<proto::JobCreated> for JobCreated {
    fn from(job: proto::JobCreated) -> Self {
        Self {
            state: job.state().into(),
            id: job.job_id,
            due: Instant::unless_zero(job.due_ms),
            duplicate: job.duplicate,
            replaced: job.replaced,
        }
    }
}

/// A batch of jobs for one queue
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"queue": "mail", "jobs": [{"handler": "send", "payload": {"order": 7}}]}))]
pub struct NewJobs {
    /// Queue name; the queue is created on first use. Default: `default`
    pub queue: Option<String>,
    /// If any job is invalid, none is stored. A full queue may accept some jobs and reject the rest
    #[schema(min_items = 1, max_items = 1_000)]
    pub jobs: Vec<NewJob>,
}

/// Result for each job, in request order
#[derive(Debug, Serialize, ToSchema)]
pub struct JobBatchResult {
    pub results: Vec<JobBatchItem>,
    /// Number of rejected jobs
    pub rejected: usize,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum JobBatchItem {
    Submitted(JobCreated),
    #[schema(title = "RejectedItem")]
    Rejected {
        problem: ProblemDetails,
    },
}

/// Selects jobs
#[derive(Debug, Default, Deserialize, IntoParams, ToSchema)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct JobFilter {
    pub state: Option<JobState>,
    /// `true` selects items that have succeeded, failed or been cancelled, and `false` the others.
    /// Ignored if `state` is set
    pub finished: Option<bool>,
    /// Filter by exact name
    pub name: Option<String>,
    /// Filter by the start of the name
    pub name_prefix: Option<String>,
    /// Filter by label: `key=value`, or `key=prefix*`. An item must have all of the labels
    #[serde(default)]
    pub label: Vec<String>,
    /// Filter by application key
    pub key: Option<String>,
    /// Filter by client name, or by client number such as `#17`
    pub client: Option<String>,
    pub queue: Option<String>,
    /// Filter by the worker of the last attempt
    pub worker_id: Option<String>,
    pub idempotency_key: Option<String>,
    pub correlation_id: Option<String>,
    /// Filter by the ID of the task that submitted the job
    pub task: Option<String>,
}

impl JobFilter {
    pub fn into_message(self) -> ListJobsRequest {
        ListJobsRequest {
            state: self.state.map_or(0, |state| job::State::from(state).into()),
            finished: self.finished,
            name: self.name.unwrap_or_default(),
            name_prefix: self.name_prefix.unwrap_or_default(),
            labels: self.label,
            key: self.key.unwrap_or_default(),
            client_id: self.client.unwrap_or_default(),
            queue: self.queue.unwrap_or_default(),
            worker_id: self.worker_id.unwrap_or_default(),
            idempotency_key: self.idempotency_key.unwrap_or_default(),
            correlation_id: self.correlation_id.unwrap_or_default(),
            task_id: self.task.unwrap_or_default(),
            ..ListJobsRequest::default()
        }
    }

    pub(crate) fn check_not_empty(&self) -> Result<(), Invalid> {
        check_not_empty(&[
            ("name", &self.name),
            ("name_prefix", &self.name_prefix),
            ("key", &self.key),
            ("client", &self.client),
            ("queue", &self.queue),
            ("worker_id", &self.worker_id),
            ("idempotency_key", &self.idempotency_key),
            ("correlation_id", &self.correlation_id),
            ("task", &self.task),
        ])
    }
}

/// A page of jobs
#[derive(Debug, Serialize, ToSchema)]
pub struct Jobs {
    pub jobs: Vec<Job>,
    /// `cursor` for the next page; absent on the last page. A page may be short or empty without
    /// being the last
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Query for waiting until a job ends
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Wait {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// If `id` is a key: the job's queue. Default: `default`
    pub queue: Option<String>,
    /// How long to wait for the job to end, up to 50s. Default: 0
    pub wait: Option<Span>,
}

/// Outcome of a job
#[derive(Debug, Serialize, ToSchema)]
pub struct JobResult {
    pub state: JobState,
    pub correlation_id: String,
    #[serde(flatten)]
    pub report: AttemptReport,
}

/// Filter for listing a job's attempts
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AttemptFilter {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// If `id` is a key: the job's queue. Default: `default`
    pub queue: Option<String>,
    pub state: Option<JobAttemptState>,
}

/// Attempts of one job, newest first
#[derive(Debug, Serialize, ToSchema)]
pub struct JobAttempts {
    pub attempts: Vec<JobAttempt>,
}

/// Result of cancelling a job
#[derive(Debug, Serialize, ToSchema)]
pub struct JobCancelled {
    /// `cancelled`, or `running` until the job's worker has stopped it
    pub state: JobState,
    /// Whether a worker may still be executing the job. No further attempt follows
    pub in_flight: bool,
}

impl From<proto::CancelJobResponse> for JobCancelled {
    fn from(response: proto::CancelJobResponse) -> Self {
        Self { state: response.state().into(), in_flight: response.in_flight }
    }
}

/// Result of retrying a job
#[derive(Debug, Serialize, ToSchema)]
pub struct JobRetried {
    pub state: JobState,
    pub due: Instant,
}

impl From<proto::RetryJobResponse> for JobRetried {
    fn from(response: proto::RetryJobResponse) -> Self {
        Self { state: response.state().into(), due: Instant(response.due_ms) }
    }
}
