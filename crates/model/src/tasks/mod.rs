//! Tasks and their occurrences. Each due time of a task is one occurrence.

pub mod bulk;
pub mod labels;
pub mod occurrences;
pub mod policy;

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_core::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    Headers, ListTasksRequest, RegistrationResponse, TaskDetails, UpdateTaskRequest, occurrence,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::common::{
    OnConflict, check_delay_or_due, check_not_empty, due_fields, key_fields, non_empty,
};
use crate::error::ProblemDetails;
use crate::jobs::JobTemplate;
use crate::json::{is_false, keep_null};
use crate::schedules::spec::{MissedPolicy, OverlapPolicy, Timetable};
use crate::tasks::policy::{AttemptFailure, Callback, CallbackDetails, RetryPolicy, dlq_policy};
use crate::times::{Instant, Span};
use crate::{IntoParams, ToSchema};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct TaskPath {
    /// Task ID, or `key:` followed by the task's key
    #[param(
        pattern = "^([0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}|key:.+)$",
        example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"
    )]
    pub id: String,
}

/// A task to create: its payload, due time and receiver
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({
    "payload": {"order": 7},
    "delay": "1s",
    "callback": {"url": "http://127.0.0.1:9000/due", "secret": "whsec_c2VjcmV0IG9mIHRoZSBzaG9w"}
}))]
pub struct NewTask {
    /// Payload to deliver. A string is sent as plain text, and any other value as JSON. If
    /// `content_type` is a JSON type, a string is also sent as JSON
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    /// Base64 alternative to `payload`, for binary data
    #[schema(content_encoding = "base64")]
    pub payload_base64: Option<String>,
    /// Content type of the payload, sent to the receiver. Default: `text/plain; charset=utf-8` for
    /// a string, `application/json` for other values, and `application/octet-stream` for
    /// `payload_base64`
    #[schema(max_length = 128)]
    pub content_type: Option<String>,
    /// Correlation ID of your choice, sent to the receiver
    #[schema(max_length = 128)]
    pub correlation_id: Option<String>,
    /// Delay from now until the due time. Default: due immediately
    pub delay: Option<Span>,
    /// Absolute due time; alternative to `delay`
    pub due: Option<Instant>,
    /// Repeat at this interval. The first occurrence is one interval from now unless `delay` or
    /// `due` is set. For cron expressions and other timing rules, create a schedule
    pub every: Option<Span>,
    /// How to handle occurrences that could not start on time. Default: `once`
    pub missed: Option<MissedPolicy>,
    /// If `missed` is `all`: how many of the latest missed occurrences to run. Default: 100
    pub missed_max: Option<u32>,
    /// `buffer_one` (the default) or `allow`. The other values require a schedule
    pub overlap: Option<OverlapPolicy>,
    /// Number of due times after which the task ends
    #[schema(minimum = 1)]
    pub count: Option<u64>,
    /// Latest due time of a recurring task
    pub until: Option<Instant>,
    /// Receiver of the task. Default: the client's callback
    pub callback: Option<Callback>,
    /// Retry policy. Default: the client's policy, else the server's, which retries a callback for
    /// 24 hours (less for a recurring task)
    pub retry: Option<RetryPolicy>,
    /// URL that receives a copy of the dead letter if all attempts fail
    pub dead_letters: Option<String>,
    /// Name for display and filtering; need not be unique
    #[schema(max_length = 128)]
    pub name: Option<String>,
    /// Key-value pairs for filtering
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Repeating the request with the same idempotency key returns the original task. Equivalent to
    /// the `Idempotency-Key` header
    #[schema(max_length = 256)]
    pub idempotency_key: Option<String>,
    /// How long the idempotency key is retained. Default: 1 day
    pub idempotency_ttl: Option<Span>,
    /// Your own name for the task, such as `order-17`. At most one unfinished task of the client
    /// has the key. Paths accept `key:KEY` in place of an ID
    #[schema(min_length = 1, max_length = 256)]
    pub key: Option<String>,
    pub on_conflict: Option<OnConflict>,
}

const TEXT: &str = "text/plain; charset=utf-8";
pub(crate) const JSON: &str = "application/json";
const OCTETS: &str = "application/octet-stream";

/// Whether the type is `application/json` or ends in `+json`, like `application/cloudevents+json`.
pub fn is_json(content_type: &str) -> bool {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    media_type.eq_ignore_ascii_case(JSON) || media_type.to_ascii_lowercase().ends_with("+json")
}

/// Returns the bytes of a request's payload, and the default content type for its encoding.
pub fn decode_payload(
    value: Option<Box<RawValue>>,
    base64: Option<String>,
    content_type: Option<&str>,
) -> Result<(Bytes, &'static str), Invalid> {
    match (value, base64) {
        (Some(_), Some(_)) => {
            Err(Invalid::new("payload, payload_base64: only one of them can be given"))
        }
        (Some(value), None) => {
            if value.get().starts_with('"')
                && !content_type.is_some_and(is_json)
                && let Ok(text) = serde_json::from_str::<String>(value.get())
            {
                return Ok((text.into(), TEXT));
            }
            // Keep the JSON verbatim, to preserve large numbers and signatures.
            Ok((String::from(Box::<str>::from(value)).into(), JSON))
        }
        (None, Some(text)) => {
            let bytes = BASE64
                .decode(text)
                .map_err(|error| Invalid::new(format!("payload_base64: {error}")))?;
            Ok((bytes.into(), OCTETS))
        }
        (None, None) => Ok((Bytes::new(), "")),
    }
}

impl NewTask {
    pub fn into_message(self) -> Result<proto::Task, Invalid> {
        let (payload, content_type) =
            decode_payload(self.payload, self.payload_base64, self.content_type.as_deref())?;
        // Without a due time, a recurring task is first due after one interval.
        let delay = self.delay.or(self.every.filter(|_| self.due.is_none()));
        let (delay_ms, due_ms) = due_fields(delay, self.due)?;
        let (key, on_conflict) = key_fields(self.key, self.on_conflict)?;
        let has_recurrence_options = self.missed.is_some()
            || self.missed_max.is_some()
            || self.overlap.is_some()
            || self.count.is_some()
            || self.until.is_some();
        if has_recurrence_options && self.every.is_none() {
            return Err(Invalid::new("missed, missed_max, overlap, count, until: require 'every'"));
        }
        if self.every.is_some_and(|every| every.0 == 0) {
            return Err(Invalid::new("every: must be greater than zero"));
        }
        if self.idempotency_ttl.is_some() && self.idempotency_key.is_none() {
            return Err(Invalid::new("idempotency_ttl: requires an idempotency key"));
        }
        let overlap = match self.overlap {
            None | Some(OverlapPolicy::BufferOne) => false,
            Some(OverlapPolicy::Allow) => true,
            Some(
                OverlapPolicy::Skip | OverlapPolicy::BufferAll | OverlapPolicy::CancelPrevious,
            ) => {
                return Err(Invalid::new(
                    "overlap: must be 'buffer_one' or 'allow'; the other values require a schedule",
                ));
            }
        };
        let recurrence = proto::Recurrence {
            missed: self.missed.map_or(0, MissedPolicy::number),
            missed_max: self.missed_max.unwrap_or(0),
            overlap,
            count: self.count.unwrap_or(0),
            until_ms: self.until.map_or(0, |until| until.0),
        };
        Ok(proto::Task {
            payload,
            delay_ms,
            due_ms,
            repeat_interval_ms: self.every.map_or(0, |every| every.0),
            recurrence: self.every.map(|_| recurrence),
            key,
            on_conflict,
            idempotency_key: self.idempotency_key.unwrap_or_default(),
            idempotency_ttl_ms: self.idempotency_ttl.map_or(0, |ttl| ttl.0),
            name: self.name.unwrap_or_default(),
            labels: self.labels.into_iter().collect(),
            retry: self
                .retry
                .map(|retry| retry.into_message_for(self.callback.as_ref()))
                .transpose()?,
            callback: self.callback.map(Callback::into_message).transpose()?,
            dlq: dlq_policy(self.dead_letters)?,
            headers: Some(Headers {
                content_type: self.content_type.unwrap_or_else(|| content_type.to_owned()),
                correlation_id: self.correlation_id.unwrap_or_default(),
                traceparent: String::new(),
            }),
            ..proto::Task::default()
        })
    }
}

/// A payload and its headers, encoded as in a request: as `payload` if possible, else
/// `payload_base64`
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct Payload {
    /// The payload, if it is JSON or text
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    /// The payload in base64, if `payload` cannot represent it
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub correlation_id: Option<String>,
    /// W3C trace context of the request that created the task or job
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
}

impl Payload {
    pub fn from_bytes(bytes: &[u8], headers: Option<Headers>) -> Self {
        let Headers { content_type, correlation_id, traceparent } = headers.unwrap_or_default();
        let text = || serde_json::value::to_raw_value(std::str::from_utf8(bytes).ok()?).ok();
        let payload =
            if is_json(&content_type) { serde_json::from_slice(bytes).ok() } else { text() };
        Self {
            payload_base64: payload.is_none().then(|| BASE64.encode(bytes)),
            payload,
            content_type: non_empty(content_type),
            correlation_id: non_empty(correlation_id),
            traceparent: non_empty(traceparent),
        }
    }

    /// Keeps only the headers, for an item whose payload is no longer stored or is part of a job.
    pub(crate) fn omit_if(self, omit: bool) -> Self {
        if omit { Self { payload: None, payload_base64: None, ..self } } else { self }
    }
}

/// A task and its current state. A finished task has no payload
#[derive(Debug, Serialize, ToSchema)]
pub struct Task {
    pub id: String,
    /// Owning client
    pub client: String,
    pub state: TaskState,
    /// Increases each time a client changes the task. Also returned in the `ETag` header. 0 once
    /// the task has finished
    pub version: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Whether the task is a schedule, whose `name` is unique for its client
    #[serde(skip_serializing_if = "is_false")]
    pub schedule: bool,
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    pub created: Instant,
    /// Next due time; absent while paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// When the task succeeded, failed or was cancelled
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<Instant>,
    /// Due time of the first occurrence. Equals `due` once the task has finished
    pub first_due: Instant,
    /// Interval of a recurring task
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed: Option<MissedPolicy>,
    /// If `missed` is `all`: the maximum number of missed occurrences to run
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed_max: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overlap: Option<OverlapPolicy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Instant>,
    /// Timing rules of a schedule
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timetable: Option<Timetable>,
    /// Reason given when the task was paused
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pause_note: String,
    /// Number of the next occurrence, starting at 0
    pub occurrence: u64,
    /// Number of the next or in-flight attempt, starting at 1
    pub attempt: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callback: Option<CallbackDetails>,
    /// The job that the task submits, instead of a payload
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<JobTemplate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetryPolicy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters: Option<String>,
    /// Why the last attempt failed
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<AttemptFailure>,
    #[serde(flatten)]
    pub payload: Payload,
}

/// State of a task. `scheduled`: not due yet. `queued`: due, but waiting for a limit, a paused
/// destination or the previous holder of its key. `running`: an attempt is in flight. `retrying`:
/// waiting for the next attempt after a failure
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    Scheduled,
    Queued,
    Running,
    Retrying,
    Paused,
    Succeeded,
    Failed,
    Cancelled,
}

impl TaskState {
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Cancelled)
    }
}

impl From<TaskState> for proto::TaskState {
    fn from(state: TaskState) -> Self {
        match state {
            TaskState::Scheduled => Self::Scheduled,
            TaskState::Queued => Self::Queued,
            TaskState::Running => Self::Running,
            TaskState::Retrying => Self::Retrying,
            TaskState::Paused => Self::Paused,
            TaskState::Succeeded => Self::Succeeded,
            TaskState::Failed => Self::Failed,
            TaskState::Cancelled => Self::Cancelled,
        }
    }
}

impl From<proto::TaskState> for TaskState {
    fn from(state: proto::TaskState) -> Self {
        match state {
            proto::TaskState::Unspecified | proto::TaskState::Scheduled => Self::Scheduled,
            proto::TaskState::Queued => Self::Queued,
            proto::TaskState::Running => Self::Running,
            proto::TaskState::Retrying => Self::Retrying,
            proto::TaskState::Paused => Self::Paused,
            proto::TaskState::Succeeded => Self::Succeeded,
            proto::TaskState::Failed => Self::Failed,
            proto::TaskState::Cancelled => Self::Cancelled,
        }
    }
}

impl From<TaskDetails> for Task {
    fn from(task: TaskDetails) -> Self {
        let state = TaskState::from(task.state());
        let recurrence = task.recurrence.as_ref().filter(|_| task.repeat_interval_ms > 0);
        let omits_payload = state.is_finished() || task.job.is_some();
        Self {
            state,
            client: task.client_id,
            version: task.version,
            name: task.name,
            schedule: task.schedule,
            labels: task.labels.into_iter().collect(),
            key: task.key,
            created: Instant(task.created_ms),
            due: Instant::unless_zero(task.expiration_ms),
            ended: Instant::unless_zero(task.ended_ms),
            first_due: Instant(task.first_due_ms),
            every: recurrence.map(|_| Span(task.repeat_interval_ms)),
            missed: recurrence.map(|recurrence| recurrence.missed().into()),
            missed_max: recurrence.map(|recurrence| recurrence.missed_max).filter(|max| *max > 0),
            overlap: recurrence.map(|recurrence| match recurrence.overlap {
                true => OverlapPolicy::Allow,
                false => OverlapPolicy::BufferOne,
            }),
            count: recurrence.map(|recurrence| recurrence.count).filter(|count| *count > 0),
            until: recurrence.and_then(|recurrence| Instant::unless_zero(recurrence.until_ms)),
            timetable: task.timetable.map(|boxed| Timetable::from(*boxed)),
            pause_note: task.pause_note,
            occurrence: task.occurrence,
            attempt: task.attempt,
            job: task.job.map(|job| JobTemplate::from_message(job, task.callback.as_ref())),
            callback: task.callback.as_ref().map(CallbackDetails::from_message),
            retry: task.retry.as_ref().map(RetryPolicy::from_message),
            dead_letters: task.dlq.and_then(|dlq| non_empty(dlq.destination)),
            last_failure: task.last_failure.map(AttemptFailure::from),
            payload: Payload::from_bytes(&task.payload, task.headers).omit_if(omits_payload),
            id: task.task_id,
        }
    }
}

/// One try to deliver an occurrence
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskAttempt {
    /// Occurrence number, starting at 0
    pub occurrence: u64,
    /// Attempt number, starting at 1
    pub attempt: u32,
    /// `running`, `succeeded`, `failed`, or `cancelled` if the task was cancelled during the
    /// attempt
    pub state: TaskState,
    /// Absent if unknown
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended: Option<Instant>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// Failure class, such as `refused`, `timeout` or `bad_status`
    #[serde(skip_serializing_if = "String::is_empty")]
    pub class: String,
    /// Status code, if an HTTP receiver responded with an error
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_status: Option<u32>,
    /// The first 1,024 bytes of that response's body
    #[serde(skip_serializing_if = "String::is_empty")]
    pub response_body: String,
}

impl From<proto::TaskAttempt> for TaskAttempt {
    fn from(attempt: proto::TaskAttempt) -> Self {
        let state = attempt.state().into();
        let (error, class, http_status, response_body) = attempt
            .failure
            .map(AttemptFailure::from)
            .map(|failure| {
                (failure.error, failure.class, failure.http_status, failure.response_body)
            })
            .unwrap_or_default();
        Self {
            occurrence: attempt.occurrence,
            attempt: attempt.attempt,
            state,
            started: Instant::unless_zero(attempt.started_ms),
            ended: Instant::unless_zero(attempt.ended_ms),
            error,
            class,
            http_status,
            response_body,
        }
    }
}

/// The last ten attempts of a task's latest occurrence that has any, newest first
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskAttempts {
    pub attempts: Vec<TaskAttempt>,
}

/// Result of cancelling a task
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskCancelled {
    pub state: TaskState,
    /// Whether an attempt may be in flight or may have been delivered. No further attempt follows
    pub in_flight: bool,
    /// With `in_flight`: the occurrence, starting at 0
    #[serde(skip_serializing_if = "Option::is_none")]
    pub occurrence: Option<u64>,
    /// With `in_flight`: the attempt, starting at 1
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u32>,
}

impl From<proto::CancellationResponse> for TaskCancelled {
    fn from(response: proto::CancellationResponse) -> Self {
        let proto::CancellationResponse { in_flight, occurrence, attempt, .. } = response;
        Self { state: response.state().into(), in_flight, occurrence, attempt }
    }
}

/// Result of retrying a task
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskRetried {
    pub state: TaskState,
    pub due: Instant,
}

impl From<proto::RetryTaskResponse> for TaskRetried {
    fn from(response: proto::RetryTaskResponse) -> Self {
        Self { state: response.state().into(), due: Instant(response.due_ms) }
    }
}

/// Outcome of one occurrence, or of several consecutive ones
#[derive(Debug, Serialize, ToSchema)]
pub struct Occurrence {
    /// Occurrence number, starting at 0
    pub occurrence: u64,
    /// Number of consecutive occurrences that this entry covers, starting with `occurrence`
    pub count: u64,
    pub outcome: OccurrenceOutcome,
    pub due: Instant,
    /// Due time of the last occurrence, if the entry covers several
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_due: Option<Instant>,
    /// Offset after `due` at which the occurrence was scheduled to start
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spread: Option<Span>,
    /// When the first attempt was dispatched
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fired: Option<Instant>,
    /// When the last attempt was dispatched
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dispatched: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<OccurrenceReason>,
    pub ended: Instant,
    pub attempts: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<AttemptFailure>,
}

/// Why occurrences were skipped, merged or cancelled. `missed`: they could not start on time.
/// `overlap`: the previous occurrence was still in flight. `paused`: the task was paused.
/// `over_cap`: more were waiting than `missed_max` or `buffer_max` allows. `superseded`: a later
/// occurrence replaced them under `cancel_previous`
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OccurrenceReason {
    Missed,
    Overlap,
    Paused,
    OverCap,
    Superseded,
}

/// How an occurrence ended
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OccurrenceOutcome {
    Unknown,
    Succeeded,
    /// Every attempt failed
    Failed,
    Cancelled,
    /// Not delivered, for example because it was missed or the task was paused
    Skipped,
    /// Combined with the next occurrence into one delivery
    Merged,
}

impl From<proto::Occurrence> for Occurrence {
    fn from(message: proto::Occurrence) -> Self {
        Self {
            outcome: match message.outcome() {
                occurrence::Outcome::Unknown => OccurrenceOutcome::Unknown,
                occurrence::Outcome::Succeeded => OccurrenceOutcome::Succeeded,
                occurrence::Outcome::Failed => OccurrenceOutcome::Failed,
                occurrence::Outcome::Cancelled => OccurrenceOutcome::Cancelled,
                occurrence::Outcome::Skipped => OccurrenceOutcome::Skipped,
                occurrence::Outcome::Merged => OccurrenceOutcome::Merged,
            },
            occurrence: message.occurrence,
            count: message.count.max(1),
            due: Instant(message.due_ms),
            last_due: Instant::unless_zero(message.last_due_ms),
            spread: Span::unless_zero(message.spread_ms),
            fired: Instant::unless_zero(message.fired_ms),
            dispatched: Instant::unless_zero(message.dispatched_ms),
            reason: match message.reason() {
                occurrence::Reason::NoReason => None,
                occurrence::Reason::Missed => Some(OccurrenceReason::Missed),
                occurrence::Reason::Overlap => Some(OccurrenceReason::Overlap),
                occurrence::Reason::Paused => Some(OccurrenceReason::Paused),
                occurrence::Reason::OverCap => Some(OccurrenceReason::OverCap),
                occurrence::Reason::Superseded => Some(OccurrenceReason::Superseded),
            },
            ended: Instant(message.ended_ms),
            attempts: message.attempts,
            failure: message.failure.map(AttemptFailure::from),
        }
    }
}

/// Result of creating a task, returned once a quorum of replicas has stored it
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskCreated {
    pub id: String,
    /// Absent if the request repeats one whose task is no longer retained
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<TaskState>,
    /// Absent if the task is paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// Nothing was stored, because this task already has the `idempotency_key` or `key`
    pub duplicate: bool,
    /// The task replaced or follows another one with the same `key`
    pub replaced: bool,
}

impl From<RegistrationResponse> for TaskCreated {
    fn from(response: RegistrationResponse) -> Self {
        let state = response.state();
        Self {
            id: response.task_id,
            state: (state != proto::TaskState::Unspecified).then_some(state.into()),
            due: Instant::unless_zero(response.scheduled_time_ms),
            duplicate: response.duplicate,
            replaced: response.replaced,
        }
    }
}

/// A batch of tasks to create
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTasks {
    /// Each task is stored independently, so some may be rejected while others succeed
    #[schema(min_items = 1, max_items = 1_000)]
    pub tasks: Vec<NewTask>,
}

/// Result for each task, in request order
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskBatchResult {
    pub results: Vec<TaskBatchItem>,
    /// Number of rejected tasks
    pub rejected: usize,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum TaskBatchItem {
    Created(TaskCreated),
    #[schema(title = "RejectedItem")]
    Rejected {
        problem: ProblemDetails,
    },
}

/// Selects tasks
#[derive(Debug, Default, Deserialize, IntoParams, ToSchema)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TaskFilter {
    pub state: Option<TaskState>,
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
    /// Filter by a substring of the name
    pub name_part: Option<String>,
    /// `true` selects recurring tasks, `false` one-time tasks
    pub recurring: Option<bool>,
    pub due_after: Option<Instant>,
    pub due_before: Option<Instant>,
    /// Filter by callback URL prefix; passwords in the URL are ignored
    pub callback: Option<String>,
}

impl TaskFilter {
    pub fn into_message(self) -> ListTasksRequest {
        ListTasksRequest {
            state: self.state.map_or(0, |state| proto::TaskState::from(state).into()),
            finished: self.finished,
            name: self.name.unwrap_or_default(),
            name_prefix: self.name_prefix.unwrap_or_default(),
            labels: self.label,
            key: self.key.unwrap_or_default(),
            client_id: self.client.unwrap_or_default(),
            name_part: self.name_part.unwrap_or_default(),
            is_recurring: self.recurring,
            scheduled_after: self.due_after.map_or(0, |due| due.0),
            scheduled_before: due_before(self.due_before),
            callback_prefix: self.callback.unwrap_or_default(),
            ..ListTasksRequest::default()
        }
    }

    pub(crate) fn check_not_empty(&self) -> Result<(), Invalid> {
        check_not_empty(&[
            ("name", &self.name),
            ("name_prefix", &self.name_prefix),
            ("key", &self.key),
            ("client", &self.client),
            ("name_part", &self.name_part),
            ("callback", &self.callback),
        ])
    }
}

/// Query that selects a page of tasks or schedules
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TaskPage {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Page size. Default: 100
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` or `previous` from another page; use the same filter
    pub cursor: Option<String>,
    /// Without `cursor`, start the page at this due time. Not supported when results are sorted by
    /// name
    pub at: Option<Instant>,
}

/// A page of tasks
#[derive(Debug, Serialize, ToSchema)]
pub struct Tasks {
    pub tasks: Vec<Task>,
    /// `cursor` for the previous page; absent on the first page. The previous page may be empty
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
    /// `cursor` for the next page; absent on the last page. A page may be short or empty without
    /// being the last
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Converts a `due_before` filter to its protobuf field, where 0 means no limit.
pub fn due_before(time: Option<Instant>) -> u64 {
    time.map_or(0, |due| due.0.max(1))
}

/// Changes to a task. Omitted fields are unchanged
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"delay": "10m"}))]
pub struct TaskUpdate {
    /// Delay from now until the next occurrence. Later occurrences follow at the task's interval
    pub delay: Option<Span>,
    /// Absolute due time; alternative to `delay`
    pub due: Option<Instant>,
    /// New payload, encoded as in a new task
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    #[schema(content_encoding = "base64")]
    pub payload_base64: Option<String>,
    /// Content type of the new payload
    pub content_type: Option<String>,
    pub callback: Option<Callback>,
    pub retry: Option<RetryPolicy>,
    /// URL that receives copies of dead letters. An empty string disables copies
    pub dead_letters: Option<String>,
}

impl TaskUpdate {
    pub fn into_message(
        self,
        task_id: String,
        expected_version: u64,
    ) -> Result<UpdateTaskRequest, Invalid> {
        let has_payload = self.payload.is_some() || self.payload_base64.is_some();
        let (payload, content_type) =
            decode_payload(self.payload, self.payload_base64, self.content_type.as_deref())?;
        if self.content_type.is_some() && !has_payload {
            return Err(Invalid::new("content_type: requires a new payload"));
        }
        check_delay_or_due(self.delay, self.due)?;
        let new_headers = has_payload.then(|| Headers {
            content_type: self.content_type.unwrap_or_else(|| content_type.to_owned()),
            ..Headers::default()
        });
        Ok(UpdateTaskRequest {
            task_id,
            expected_version,
            due_ms: self.due.map(|due| due.0),
            delay_ms: self.delay.map(|delay| delay.0),
            payload: has_payload.then_some(payload),
            retry: self
                .retry
                .map(|retry| retry.into_message_for(self.callback.as_ref()))
                .transpose()?,
            callback: self.callback.map(Callback::into_message).transpose()?,
            dlq: dlq_policy(self.dead_letters)?,
            headers: new_headers,
        })
    }
}

/// Result of updating a task
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskUpdated {
    pub version: u64,
    /// Next due time; absent while paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
}

/// Result of pausing or resuming a task
#[derive(Debug, Serialize, ToSchema)]
pub struct PauseResult {
    pub paused: bool,
    /// Next due time; absent while paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// Number of an attempt that may be in flight despite the pause, starting at 1
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt_in_flight: Option<u32>,
}

impl From<proto::PauseTaskResponse> for PauseResult {
    fn from(response: proto::PauseTaskResponse) -> Self {
        let proto::PauseTaskResponse { paused, attempt_in_flight, .. } = response;
        Self { paused, due: Instant::unless_zero(response.scheduled_time_ms), attempt_in_flight }
    }
}

/// Options for pausing a task
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct PauseQuery {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Reason for the pause, returned as `pause_note` until the task is resumed
    #[param(max_length = 1024)]
    pub note: Option<String>,
}
