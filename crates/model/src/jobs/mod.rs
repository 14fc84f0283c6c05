//! Jobs and job runs. A job run is one worker's lease of a job. A new job field goes into
//! [`NewJob`], [`Job`] and their conversions.

pub mod leases;
pub mod logs;
pub mod queues;
pub mod workers;

use std::collections::{BTreeMap, HashMap};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_task::{Invalid, QueueName};
use boomerang_wire::convert::task_for_job;
use boomerang_wire::proto;
use boomerang_wire::proto::{ListJobsRequest, container, job, run};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use utoipa::{IntoParams, ToSchema};

use crate::error::ProblemDetails;
use crate::json::{keep_null, optional_object};
use crate::page_limit;
use crate::schedules::spec::{Missed, Timetable};
use crate::tasks::policy::Retry;
use crate::tasks::{NewTask, Payload, decode_payload};
use crate::times::{Instant, Span};

/// A job to submit: a command, a container, a handler call, or only a payload
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "greeting", "command": "echo hello", "timeout": "1m"}))]
pub struct NewJob {
    /// Queue name; the queue is created on first use. Default: `default`. In a batch, set the
    /// batch's `queue` instead
    pub queue: Option<String>,
    /// Name for display and filtering; need not be unique
    pub name: Option<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    pub command: Option<Command>,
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
    #[serde(default, deserialize_with = "optional_object")]
    pub schedule: Option<Schedule>,
    /// From 0 to the queue's `priorities` minus 1. Higher priorities run first
    #[schema(format = "uint32")]
    pub priority: Option<u32>,
    #[serde(default, deserialize_with = "optional_object")]
    pub resources: Option<Resources>,
    /// Default: the queue's retry policy
    #[serde(default, deserialize_with = "optional_object")]
    pub retry: Option<Retry>,
    /// How long a claim or heartbeat reserves the job. Default: the queue's `lease`
    pub lease: Option<Span>,
    /// Maximum duration of one run
    pub timeout: Option<Span>,
    /// Submitting the same key again returns the existing job while the queue retains it.
    /// Equivalent to the `Idempotency-Key` header
    pub idempotency_key: Option<String>,
    /// Submitting the same key again returns the existing job until that job ends
    pub unique_key: Option<String>,
    /// Jobs with different keys are served round-robin. The queue's `concurrency_per_key` limits
    /// the running jobs per key
    pub concurrency_key: Option<String>,
}

/// A command for `sh -c`, or an array of a program and its arguments
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "must be a shell command, or a list of a program and its arguments")]
pub enum Command {
    Shell(String),
    Argv(Vec<String>),
}

/// The container that a job runs in
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Container {
    pub image: String,
    #[serde(default)]
    pub pull: Pull,
}

/// When to pull the image
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Pull {
    #[default]
    IfMissing,
    Always,
    Never,
}

impl From<Container> for proto::Container {
    fn from(Container { image, pull }: Container) -> Self {
        let pull = match pull {
            Pull::IfMissing => container::Pull::IfMissing,
            Pull::Always => container::Pull::Always,
            Pull::Never => container::Pull::Never,
        };
        Self { image, pull: pull.into() }
    }
}

impl From<proto::Container> for Container {
    fn from(message: proto::Container) -> Self {
        let pull = match message.pull() {
            container::Pull::IfMissing => Pull::IfMissing,
            container::Pull::Always => Pull::Always,
            container::Pull::Never => Pull::Never,
        };
        Self { image: message.image, pull }
    }
}

/// Resources that a job requires or a worker offers. A job fits a worker that has at least as much
/// CPU and memory, and all of the job's labels
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Resources {
    /// CPU in thousandths of a core
    #[serde(default)]
    #[schema(format = "uint32")]
    pub cpu_millis: u32,
    #[serde(default)]
    #[schema(format = "uint64")]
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

/// Makes a job recur; the fields work as for a task. Requires `every`, `cron` or `timetable`. With
/// `every`, the first job is due after one interval unless `delay` or `due` is set
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = JobSchedule)]
pub struct Schedule {
    pub every: Option<Span>,
    /// Cron expression with five fields, or six with seconds first. Cannot be combined with
    /// `delay`, `due` or `every`
    #[schema(max_length = 512)]
    pub cron: Option<String>,
    /// Time zone for `cron`, such as `Europe/Berlin`. Default: UTC
    #[schema(max_length = 64)]
    pub zone: Option<String>,
    /// Full timing rules, such as several cron expressions, exclusions and a spread (a
    /// deterministic delay). Use it instead of all other timing fields
    #[serde(default, deserialize_with = "optional_object")]
    pub timetable: Option<Box<Timetable>>,
    pub missed: Option<Missed>,
    #[schema(format = "uint32")]
    pub missed_max: Option<u32>,
    /// Submit a job even if the previous one has not ended
    #[serde(default)]
    pub overlap: bool,
    #[schema(format = "uint64")]
    pub count: Option<u64>,
    pub until: Option<Instant>,
}

impl NewJob {
    /// Converts the job to its protobuf message, ignoring `queue` and `schedule`.
    /// `correlation_id` applies if the job has none.
    pub fn into_message(self, correlation_id: &str) -> Result<proto::NewJob, Invalid> {
        let (payload, content_type) =
            decode_payload(self.payload, self.payload_base64, self.content_type.as_deref())?;
        if self.delay.is_some() && self.due.is_some() {
            return Err(Invalid::new("delay, due: only one of them can be given"));
        }
        let has_command = self.command.is_some()
            || !self.env.is_empty()
            || self.working_dir.is_some()
            || self.user.is_some();
        let (shell, argv) = match self.command {
            Some(Command::Shell(line)) => (line, Vec::new()),
            Some(Command::Argv(argv)) => (String::new(), argv),
            None => (String::new(), Vec::new()),
        };
        let command = proto::Command {
            argv,
            shell,
            env: self.env.into_iter().collect(),
            working_dir: self.working_dir.unwrap_or_default(),
            user: self.user.unwrap_or_default(),
        };
        Ok(proto::NewJob {
            work: Some(proto::Work {
                payload,
                handler: self.handler.unwrap_or_default(),
                command: has_command.then_some(command),
                container: self.container.map(Into::into),
            }),
            name: self.name.unwrap_or_default(),
            labels: self.labels.into_iter().collect(),
            delay_ms: self.delay.map_or(0, |delay| delay.0),
            // 0 would mean unset.
            due_ms: self.due.map_or(0, |due| due.0.max(1)),
            lease_ms: self.lease.map_or(0, |lease| lease.0.max(1)),
            timeout_ms: self.timeout.map_or(0, |timeout| timeout.0),
            priority: self.priority.unwrap_or(0),
            needs: self.resources.map(Into::into),
            retry: self.retry.map(Retry::into_message).transpose()?,
            idempotency_key: self.idempotency_key.unwrap_or_default(),
            unique_key: self.unique_key.unwrap_or_default(),
            concurrency_key: self.concurrency_key.unwrap_or_default(),
            headers: Some(proto::Headers {
                content_type: self.content_type.unwrap_or_else(|| content_type.to_owned()),
                correlation_id: self.correlation_id.unwrap_or_else(|| correlation_id.to_owned()),
                traceparent: String::new(),
            }),
        })
    }

    /// Builds the recurring task that submits this job at each occurrence.
    pub fn into_task(
        self,
        queue: &QueueName,
        schedule: Schedule,
        correlation_id: &str,
    ) -> Result<proto::Task, Invalid> {
        let Schedule { every, cron, zone, timetable, missed, missed_max, overlap, count, until } =
            schedule;
        if every.is_none() && cron.is_none() && timetable.is_none() {
            return Err(Invalid::new(
                "schedule.every: is required unless 'cron' or 'timetable' is set",
            ));
        }
        let (delay, due) = (self.delay, self.due);
        let task = task_for_job(queue.as_str(), &self.into_message(correlation_id)?);
        let timing = NewTask {
            delay,
            due,
            every,
            cron,
            zone,
            timetable,
            missed,
            missed_max,
            overlap,
            count,
            until,
            ..NewTask::default()
        };
        let proto::Task { delay_ms, due_ms, repeat_interval_ms, recurrence, timetable, .. } =
            timing.into_message().map_err(|error| error.within("schedule"))?;
        Ok(proto::Task { delay_ms, due_ms, repeat_interval_ms, recurrence, timetable, ..task })
    }
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct JobPath {
    /// Job ID
    #[param(
        pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$",
        example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"
    )]
    pub id: String,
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
    pub command: Option<Command>,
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
    pub submitted: Instant,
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
    pub unique_key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub concurrency_key: String,
    /// ID of the task that submitted the job
    #[serde(skip_serializing_if = "String::is_empty")]
    pub task: String,
    /// Most recent progress reported by a heartbeat of any run
    #[schema(value_type = Option<Value>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<Box<RawValue>>,
    /// The progress in base64, if it is neither JSON nor text
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress_base64: Option<String>,
    /// The latest run; absent until a worker claims the job. Job lists omit the run's `result` and
    /// `log_tail`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_run: Option<Run>,
    #[serde(flatten)]
    pub payload: Payload,
}

/// State of a job
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// Waiting for its due time or for a worker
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
        let proto::Command { argv, shell, env, working_dir, user } =
            work.command.unwrap_or_default();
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
            idempotency_key: job.idempotency_key,
            unique_key: job.unique_key,
            concurrency_key: job.concurrency_key,
            task: job.task_id,
            progress,
            progress_base64,
            last_run: job.runs.into_iter().next().map(Run::from),
            payload: Payload::from_bytes(&work.payload, job.headers),
        }
    }
}

/// A job run: one worker's lease of a job
#[derive(Debug, Serialize, ToSchema)]
pub struct Run {
    /// Run number, starting at 1
    pub number: u32,
    /// Attempt number, starting at 1. A run whose worker returns the job to the queue does not use
    /// up an attempt
    pub attempt: u32,
    pub status: RunStatus,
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
    pub report: RunReport,
}

/// State or outcome of a job run
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RunStatus {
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

impl From<proto::Run> for Run {
    fn from(run: proto::Run) -> Self {
        Self {
            report: RunReport::from_message(&run),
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

/// Result, error and final output of a job run
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct RunReport {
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
    /// The last 4 KiB of the log, as reported by the worker
    #[serde(skip_serializing_if = "String::is_empty")]
    pub log_tail: String,
}

impl RunReport {
    pub fn from_message(run: &proto::Run) -> Self {
        let (result, result_base64) = value_or_base64(&run.result);
        let log_tail = String::from_utf8_lossy(&run.log_tail).into_owned();
        Self { result, result_base64, exit_code: run.exit_code, error: run.error.clone(), log_tail }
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

/// Result of a submission, returned once a quorum of replicas has stored the job or, if `schedule`
/// was set, the recurring task
#[derive(Debug, Serialize, ToSchema)]
pub struct Submitted {
    /// Job ID; absent if `schedule` was set
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// If `schedule` was set: ID of the recurring task under `/v1/tasks`. `/v1/jobs?task=` lists
    /// its jobs
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// Whether the job or task already existed with the same idempotency key or unique key
    pub duplicate: bool,
}

impl From<proto::RegistrationResponse> for Submitted {
    fn from(task: proto::RegistrationResponse) -> Self {
        let due = Instant::unless_zero(task.scheduled_time_ms);
        Self { id: None, task: Some(task.task_id), due, duplicate: task.duplicate }
    }
}

impl From<proto::SubmittedJob> for Submitted {
    fn from(job: proto::SubmittedJob) -> Self {
        Self {
            id: Some(job.job_id),
            task: None,
            due: Instant::unless_zero(job.due_ms),
            duplicate: job.duplicate,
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
    /// Jobs without `schedule`. If any job is invalid, none is stored. A full queue may accept some
    /// jobs and reject the rest
    #[schema(min_items = 1, max_items = 1_000)]
    pub jobs: Vec<NewJob>,
}

/// Result for each job, in request order
#[derive(Debug, Serialize, ToSchema)]
pub struct SubmittedJobs {
    pub results: Vec<SubmittedOrRefused>,
    /// Number of rejected jobs
    pub refused: usize,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum SubmittedOrRefused {
    Submitted(Submitted),
    Refused { problem: ProblemDetails },
}

/// Filter for listing jobs
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Filter {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    pub queue: Option<String>,
    pub state: Option<JobState>,
    /// Filter by client
    pub client: Option<String>,
    pub name: Option<String>,
    /// Filter by label, `key=value`. Repeat to require several labels
    #[serde(default)]
    pub label: Vec<String>,
    /// Filter by the worker of the last run
    pub worker_id: Option<String>,
    pub idempotency_key: Option<String>,
    pub correlation_id: Option<String>,
    /// Filter by the ID of the task that submitted the job
    #[serde(alias = "task_id")]
    pub task: Option<String>,
    /// Page size. Default: 100
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` from the previous page; use the same filter
    pub cursor: Option<String>,
}

impl Filter {
    pub fn into_message(self) -> Result<ListJobsRequest, Invalid> {
        let mut labels = HashMap::new();
        for label in &self.label {
            let (key, value) = label.split_once('=').ok_or_else(|| {
                Invalid::new(format!("label: '{label}' must have the form key=value"))
            })?;
            if labels.insert(key.to_owned(), value.to_owned()).is_some() {
                return Err(Invalid::new(format!("label: the key '{key}' is given twice")));
            }
        }
        Ok(ListJobsRequest {
            queue: self.queue.unwrap_or_default(),
            state: self.state.map_or(0, |state| proto::job::State::from(state).into()),
            client_id: self.client.unwrap_or_default(),
            name: self.name.unwrap_or_default(),
            labels,
            worker_id: self.worker_id.unwrap_or_default(),
            idempotency_key: self.idempotency_key.unwrap_or_default(),
            correlation_id: self.correlation_id.unwrap_or_default(),
            task_id: self.task.unwrap_or_default(),
            with_work: true,
            limit: page_limit(self.limit)?,
            next_token: self.cursor.unwrap_or_default(),
        })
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
    /// How long to wait for the job to end, up to 50s. Default: 0
    pub wait: Option<Span>,
}

/// Outcome of a job
#[derive(Debug, Serialize, ToSchema)]
pub struct JobResult {
    pub state: JobState,
    pub correlation_id: String,
    #[serde(flatten)]
    pub report: RunReport,
}

/// Filter for listing job runs
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RunFilter {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    pub status: Option<RunStatus>,
}

/// Runs of one job, newest first
#[derive(Debug, Serialize, ToSchema)]
pub struct Runs {
    pub runs: Vec<Run>,
}

/// State of a job after it was cancelled or retried
#[derive(Debug, Serialize, ToSchema)]
pub struct JobChanged {
    pub state: JobState,
}
