//! Converts jobs, their attempts and their logs between REST types and protobuf messages, and
//! defines the job types that are not generated.
//!
//! Imported types and their `copy_to_message` and `copy_from` are generated from `proto/rest`.
//! Those methods convert the plain fields; the code here validates and converts the rest.

use std::mem::take;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_core::Invalid;
use boomerang_wire::proto;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use crate::common::{check_delay_or_due, check_key};
use crate::error::ProblemDetails;
use crate::payload::decode_payload;
use crate::{
    Job, JobAttempt, JobChange, JobCreated, JobState, JobTemplate, NewJob, Payload, Reschedule,
    ToSchema,
};

/// The queue of a job that names none.
pub const DEFAULT_QUEUE: &str = "default";

/// A command for `sh -c`, or an array of a program and its arguments
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "must be a shell command, or a list of a program and its arguments")]
pub enum JobCommand {
    Shell(String),
    Argv(Vec<String>),
}

/// Removes the command and the payload from a job's input.
fn take_input(input: &mut Option<proto::JobInput>) -> (Option<JobCommand>, Bytes) {
    let input = input.get_or_insert_default();
    let command = match &mut input.command {
        Some(command) if !command.shell.is_empty() => {
            Some(JobCommand::Shell(take(&mut command.shell)))
        }
        Some(command) if !command.argv.is_empty() => {
            Some(JobCommand::Argv(take(&mut command.argv)))
        }
        _ => None,
    };
    (command, take(&mut input.payload))
}

impl NewJob {
    /// Converts the job to its protobuf message, ignoring `queue`. `correlation_id` applies if the
    /// job has none.
    pub fn into_message(mut self, correlation_id: &str) -> Result<proto::NewJob, Invalid> {
        let payload = decode_payload(
            self.payload.take(),
            self.payload_base64.take(),
            &mut self.content_type,
        )?;
        check_delay_or_due(self.delay, self.due)?;
        check_key(self.key.as_deref(), self.on_conflict)?;
        self.correlation_id.get_or_insert_with(|| correlation_id.to_owned());
        let command = self.command.take();
        let mut job = self.copy_to_message()?;
        let input = job.input.get_or_insert_default();
        input.payload = payload;
        match command {
            Some(JobCommand::Shell(line)) => input.command.get_or_insert_default().shell = line,
            Some(JobCommand::Argv(argv)) => input.command.get_or_insert_default().argv = argv,
            // Without a command line, keep `command` only if it has options, such as `env`.
            None => drop(input.command.take_if(|options| *options == Default::default())),
        }
        Ok(job)
    }
}

impl JobChange {
    pub fn into_message(mut self, job_id: String) -> Result<proto::UpdateJobRequest, Invalid> {
        check_delay_or_due(self.delay, self.due)?;
        let has_payload = self.payload.is_some() || self.payload_base64.is_some();
        let payload = decode_payload(
            self.payload.take(),
            self.payload_base64.take(),
            &mut self.content_type,
        )?;
        let payload = has_payload.then_some(payload);
        Ok(proto::UpdateJobRequest { job_id, payload, ..self.copy_to_message() })
    }
}

impl<T: Into<Reschedule>> From<T> for JobChange {
    fn from(due: T) -> Self {
        let Reschedule { delay, due } = due.into();
        Self { delay, due, ..Self::default() }
    }
}

impl JobTemplate {
    /// The job that a task submits, if any. The task's `callback` names the queue.
    pub(crate) fn of_task(
        job: Option<proto::NewJob>,
        callback: Option<&proto::CallbackConfig>,
    ) -> Option<Self> {
        let mut job = job?;
        let (command, bytes) = take_input(&mut job.input);
        let Payload { payload, payload_base64, .. } =
            Payload::from_bytes(&bytes, job.headers.clone()).omit_if(bytes.is_empty());
        let queue = callback.map(|callback| callback.endpoint.clone());
        Some(Self { queue, command, payload, payload_base64, ..Self::copy_from(job) })
    }
}

impl From<proto::Job> for Job {
    fn from(mut job: proto::Job) -> Self {
        let (command, payload) = take_input(&mut job.input);
        let (progress, progress_base64) = value_or_base64(&job.progress);
        Self {
            command,
            handler: take(&mut job.handler),
            progress,
            progress_base64,
            // The message lists the newest attempt first.
            last_attempt: take(&mut job.attempts).into_iter().next().map(JobAttempt::from),
            payload: Payload::from_bytes(&payload, job.headers.take()),
            ..Self::copy_from(job)
        }
    }
}

impl From<proto::JobAttempt> for JobAttempt {
    fn from(attempt: proto::JobAttempt) -> Self {
        Self { report: AttemptReport::from_message(&attempt), ..Self::copy_from(attempt) }
    }
}

/// Result, error and final output of an attempt
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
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
pub(crate) fn value_or_base64(bytes: &[u8]) -> (Option<Box<RawValue>>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok("") => (None, None),
        Ok(text) => (serde_json::from_str(text).or_else(|_| to_raw_value(text)).ok(), None),
        Err(_) => (None, Some(BASE64.encode(bytes))),
    }
}

/// Outcome of a job
#[derive(Debug, Serialize, ToSchema)]
pub struct JobResult {
    pub state: JobState,
    pub correlation_id: String,
    #[serde(flatten)]
    pub report: AttemptReport,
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
    /// Adds `leaders` to the response
    #[serde(default)]
    pub with_leaders: bool,
}

/// Result for each job, in request order
#[derive(Debug, Serialize, ToSchema)]
pub struct JobBatchResult {
    pub results: Vec<JobBatchItem>,
    /// Number of rejected jobs
    pub rejected: usize,
    /// Present after `with_leaders`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leaders: Option<Vec<crate::SlotLeader>>,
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

/// A chunk of a job log
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LogChunk {
    /// The chunk as text. Always present in responses, with invalid UTF-8 replaced by U+FFFD
    pub text: Option<String>,
    /// The exact bytes. In requests, an alternative to `text`; in responses, present only if the
    /// bytes are not valid UTF-8
    #[schema(content_encoding = "base64")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text_base64: Option<String>,
    /// Whether the chunk came from standard error
    #[serde(default)]
    pub stderr: bool,
}

impl From<proto::LogChunk> for LogChunk {
    fn from(proto::LogChunk { data, stderr }: proto::LogChunk) -> Self {
        let text_base64 = std::str::from_utf8(&data).is_err().then(|| BASE64.encode(&data));
        Self { text: Some(String::from_utf8_lossy(&data).into_owned()), text_base64, stderr }
    }
}
