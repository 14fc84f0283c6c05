//! A job as it is submitted.

use std::collections::BTreeMap;

use axum::http::HeaderMap;
use boomerang_task::QueueName;
use boomerang_wire::convert::task_of_job;
use boomerang_wire::proto;
use boomerang_wire::proto::container;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::rest::error::Failure;
use crate::rest::json::object_if_any;
use crate::rest::schedules::spec::{Missed, Timetable};
use crate::rest::tasks::policy::Retry;
use crate::rest::tasks::request::{NewTask, given, payload};
use crate::rest::tasks::{header, traceparent};
use crate::rest::times::{Instant, Span};

pub(crate) const CORRELATION_ID: &str = "x-correlation-id";

/// Work for a worker: a command, a container, a handler, or only a payload
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "greeting", "command": "echo hello", "timeout": "1m"}))]
pub(crate) struct NewJob {
    /// Made on first use; `default` unless given. A batch names it once for all its jobs
    pub queue: Option<String>,
    /// For people, and to find it again; need not be unique
    name: Option<String>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    command: Option<Command>,
    /// The whole environment of the command: nothing is inherited from the worker
    #[serde(default)]
    env: BTreeMap<String, String>,
    working_dir: Option<String>,
    /// Name or number of the user that runs the command; the worker's own unless given
    user: Option<String>,
    #[serde(default, deserialize_with = "object_if_any")]
    container: Option<Container>,
    /// Name of a function that the worker has; not together with a command or a container
    handler: Option<String>,
    /// Input of the handler, or standard input of the command; given like the payload of a task
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    payload: Option<Box<RawValue>>,
    #[schema(content_encoding = "base64")]
    payload_base64: Option<String>,
    content_type: Option<String>,
    /// Goes with the job to its worker, log and result; the header `X-Correlation-Id` or the job's id unless given
    correlation_id: Option<String>,
    /// Due so long from now; at once, if nothing says when
    delay: Option<Span>,
    /// Due then, instead of `delay`
    due: Option<Instant>,
    #[serde(default, deserialize_with = "object_if_any")]
    pub schedule: Option<Schedule>,
    /// From 0 to one less than the queue's `priorities`; higher goes first
    #[schema(format = "uint32")]
    priority: Option<u32>,
    #[serde(default, deserialize_with = "object_if_any")]
    resources: Option<Resources>,
    /// The queue's unless given
    #[serde(default, deserialize_with = "object_if_any")]
    retry: Option<Retry>,
    /// Time for which a claim or a heartbeat holds the job; the queue's unless given
    lease: Option<Span>,
    /// Longest time of one run
    timeout: Option<Span>,
    /// The same key gives the same job for as long as the queue keeps it (with several partitions, if its other keys are the same too); as the header `Idempotency-Key`
    pub idempotency_key: Option<String>,
    /// The same key gives the same job until that has ended
    unique_key: Option<String>,
    /// Jobs with different keys take turns, and the queue's `concurrency_per_key` limits those that run with one key
    concurrency_key: Option<String>,
}

/// A line for `sh -c`, or a program and its arguments
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "must be a line for the shell, or a list of program and arguments")]
pub(crate) enum Command {
    Shell(String),
    Argv(Vec<String>),
}

/// The container that a job runs in
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Container {
    image: String,
    #[serde(default)]
    pull: Pull,
}

/// When the image is pulled
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Pull {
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

/// What a job needs, or a worker has. A job fits if the worker has at least as much, and each of these labels
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Resources {
    /// Thousandths of a core
    #[serde(default)]
    #[schema(format = "uint32")]
    cpu_millis: u32,
    #[serde(default)]
    #[schema(format = "uint64")]
    memory_bytes: u64,
    #[serde(default)]
    labels: BTreeMap<String, String>,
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

/// The recurrence of a job, with the fields that a task has for it. It needs `every`, `cron` or `timetable`. With `every`, the first job is
/// due after one interval, unless `delay` or `due` says when
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = JobSchedule)]
pub(crate) struct Schedule {
    every: Option<Span>,
    /// A cron line of five fields, or six with seconds first, instead of `delay`, `due` and `every`
    #[schema(max_length = 512)]
    cron: Option<String>,
    /// The zone of `cron`, like `Europe/Berlin`; UTC by default
    #[schema(max_length = 64)]
    zone: Option<String>,
    /// Several lines, exclusions, a spread and more, instead of all other fields that say when it is due
    #[serde(default, deserialize_with = "object_if_any")]
    timetable: Option<Box<Timetable>>,
    missed: Option<Missed>,
    #[schema(format = "uint32")]
    missed_max: Option<u32>,
    /// A job is submitted even if the one before has not ended
    #[serde(default)]
    overlap: bool,
    #[schema(format = "uint64")]
    count: Option<u64>,
    until: Option<Instant>,
}

impl NewJob {
    /// The job without its queue and schedule. `headers`: those of the request.
    pub fn into_message(self, headers: &HeaderMap) -> Result<proto::NewJob, Failure> {
        let (payload, content_type) = payload(self.payload, self.payload_base64, self.content_type.as_deref())?;
        if self.delay.is_some() && self.due.is_some() {
            return Err(Failure::invalid("delay, due: only one of them can be given"));
        }
        let has_command =
            self.command.is_some() || !self.env.is_empty() || self.working_dir.is_some() || self.user.is_some();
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
        let of_request = header(headers, CORRELATION_ID)?;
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
            // 0 would mean that they are not given.
            due_ms: self.due.map_or(0, |due| due.0.max(1)),
            lease_ms: self.lease.map_or(0, |lease| lease.0.max(1)),
            timeout_ms: self.timeout.map_or(0, |timeout| timeout.0),
            priority: self.priority.unwrap_or(0),
            needs: self.resources.map(Into::into),
            retry: self.retry.map(Retry::into_message).transpose()?,
            dedup_key: self.idempotency_key.unwrap_or_default(),
            unique_key: self.unique_key.unwrap_or_default(),
            concurrency_key: self.concurrency_key.unwrap_or_default(),
            headers: Some(proto::Headers {
                content_type: self.content_type.unwrap_or_else(|| content_type.to_owned()),
                correlation_id: self.correlation_id.unwrap_or_else(|| of_request.to_owned()),
                traceparent: traceparent(headers),
            }),
        })
    }

    /// The recurring task that submits this job at each occurrence.
    pub fn into_task(self, queue: &QueueName, schedule: Schedule, headers: &HeaderMap) -> Result<proto::Task, Failure> {
        let Schedule { every, cron, zone, timetable, missed, missed_max, overlap, count, until } = schedule;
        if every.is_none() && cron.is_none() && timetable.is_none() {
            return Err(Failure::invalid("schedule.every: is missing, and so are 'cron' and 'timetable'"));
        }
        let (delay, due) = (self.delay, self.due);
        let task = task_of_job(queue.as_str(), &self.into_message(headers)?);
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
            timing.into_message(String::new()).map_err(|failure| failure.within("schedule"))?;
        Ok(proto::Task { delay_ms, due_ms, repeat_interval_ms, recurrence, timetable, ..task })
    }
}
