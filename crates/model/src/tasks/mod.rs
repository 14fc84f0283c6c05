//! Tasks and their occurrences. Each due time of a task is one occurrence.

pub mod bulk;
pub mod labels;
pub mod occurrences;
pub mod policy;

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_task::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::timetable::Overlap;
use boomerang_wire::proto::{
    Headers, ListTasksRequest, RegistrationResponse, TaskDetails, TaskState, UpdateTaskRequest,
    occurrence,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::{IntoParams, ToSchema};

use crate::error::ProblemDetails;
use crate::json::{is_false, keep_null, optional_object};
use crate::page_limit;
use crate::schedules::spec::{Missed, Timetable, resolve_timetable};
use crate::tasks::policy::{AttemptFailure, Callback, Retry, dlq_policy};
use crate::times::{Instant, Span};

/// A task to register: its payload, due time and receiver
#[derive(Debug, Default, Deserialize, ToSchema)]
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
    /// `due` is set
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
    /// How to handle occurrences that could not start on time. Default: `once`
    pub missed: Option<Missed>,
    /// If `missed` is `all`: how many of the latest missed occurrences to run. Default: 100
    pub missed_max: Option<u32>,
    /// Start an occurrence even if the previous one is still in flight or being retried
    #[serde(default)]
    pub overlap: bool,
    /// Number of due times after which the task ends
    #[schema(minimum = 1, format = "uint64")]
    pub count: Option<u64>,
    /// Latest due time of a recurring task
    pub until: Option<Instant>,
    /// Receiver of the task. Default: the client's callback
    pub callback: Option<Callback>,
    /// Retry policy. Default: the client's policy, else the server's, which retries a callback for
    /// 24 hours (less for a recurring task)
    pub retry: Option<Retry>,
    /// URL that receives a copy of the dead letter if all attempts fail
    pub dead_letters: Option<String>,
    /// Name for display and filtering; need not be unique
    #[schema(max_length = 128)]
    pub name: Option<String>,
    /// Key-value pairs for filtering
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Registering the same key again returns the existing task. Equivalent to the
    /// `Idempotency-Key` header
    #[schema(max_length = 256)]
    pub idempotency_key: Option<String>,
    /// How long the idempotency key is retained. Default: 1 day
    pub idempotency_ttl: Option<Span>,
}

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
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
        (Some(value), None) => match serde_json::from_str::<String>(value.get()) {
            Ok(text) if !content_type.is_some_and(is_json) => Ok((text.into(), TEXT)),
            // Keep the JSON verbatim, to preserve large numbers and signatures.
            _ => Ok((String::from(Box::<str>::from(value)).into(), JSON)),
        },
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
        let (delay, due) = match (self.delay, self.due) {
            (Some(_), Some(_)) => {
                return Err(Invalid::new("delay, due: only one of them can be given"));
            }
            (None, None) => (self.every, None),
            timing => timing,
        };
        let every_ms = self.every.map_or(0, |every| every.0);
        let has_recurrence_options = self.missed.is_some()
            || self.missed_max.is_some()
            || self.overlap
            || self.count.is_some();
        let has_recurrence_options = has_recurrence_options || self.until.is_some();
        if has_recurrence_options && self.every.is_none() && self.cron.is_none() {
            return Err(Invalid::new(
                "missed, missed_max, overlap, count, until: require 'every' or 'cron'",
            ));
        }
        if self.every.is_some_and(|every| every.0 == 0) {
            return Err(Invalid::new("every: must be greater than zero"));
        }
        if self.idempotency_ttl.is_some() && self.idempotency_key.is_none() {
            return Err(Invalid::new("idempotency_ttl: requires an idempotency key"));
        }
        let recurrence = proto::Recurrence {
            missed: self.missed.map_or(0, Missed::number),
            missed_max: self.missed_max.unwrap_or(0),
            overlap: self.overlap,
            count: self.count.unwrap_or(0),
            until_ms: self.until.map_or(0, |until| until.0),
        };
        let mut timetable = resolve_timetable(self.cron, self.zone, self.timetable)?;
        if timetable.is_some() && (delay.is_some() || due.is_some()) {
            return Err(Invalid::new(
                "delay, due, every: cannot be given with 'cron' or 'timetable'",
            ));
        }
        if has_recurrence_options {
            let proto::Recurrence { missed, missed_max, overlap, count, until_ms: end_ms } =
                recurrence;
            let overlap = i32::from(if overlap { Overlap::Allow } else { Overlap::BufferOne });
            timetable = timetable.map(|base| proto::Timetable {
                missed,
                missed_max,
                overlap,
                count,
                end_ms,
                ..base
            });
        }
        Ok(proto::Task {
            payload,
            delay_ms: delay.map_or(0, |delay| delay.0),
            // 0 would mean unset.
            due_ms: due.map_or(0, |due| due.0.max(1)),
            repeat_interval_ms: every_ms,
            recurrence: self.every.map(|_| recurrence),
            timetable: timetable.map(Box::new),
            idempotency_key: self.idempotency_key.unwrap_or_default(),
            idempotency_ttl_ms: self.idempotency_ttl.map_or(0, |ttl| ttl.0),
            name: self.name.unwrap_or_default(),
            labels: self.labels.into_iter().collect(),
            retry: self
                .retry
                .map(|retry| retry.into_message_for(self.callback.as_ref()))
                .transpose()?,
            callback: self.callback.map(Callback::into_message).transpose()?,
            dlq: dlq_policy(self.dead_letters),
            origin: None,
            schedule: false,
            headers: Some(Headers {
                content_type: self.content_type.unwrap_or_else(|| content_type.to_owned()),
                correlation_id: self.correlation_id.unwrap_or_default(),
                traceparent: String::new(),
            }),
        })
    }
}

/// A payload and its headers, encoded as in a request: as `payload` if possible, else
/// `payload_base64`
#[derive(Debug, Serialize, ToSchema)]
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
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        Self {
            payload_base64: payload.is_none().then(|| BASE64.encode(bytes)),
            payload,
            content_type: non_empty(content_type),
            correlation_id: non_empty(correlation_id),
            traceparent: non_empty(traceparent),
        }
    }
}

/// A task and its current state
#[derive(Debug, Serialize, ToSchema)]
pub struct Task {
    pub id: String,
    /// Owning client
    pub client: String,
    pub state: State,
    /// Increases each time a client changes the task. Also returned in the `ETag` header
    pub version: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Whether the task is a schedule, whose `name` is unique for its client
    #[serde(skip_serializing_if = "is_false")]
    pub schedule: bool,
    pub labels: BTreeMap<String, String>,
    /// Next due time; absent while paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// Due time of the first occurrence
    pub first_due: Instant,
    /// Interval of a recurring task
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed: Option<Missed>,
    /// If `missed` is `all`: the maximum number of missed occurrences to run
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed_max: Option<u32>,
    #[serde(skip_serializing_if = "is_false")]
    pub overlap: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Instant>,
    /// Timing rules; also set for a task registered with `cron`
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
    pub callback: Option<Callback>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<Retry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters: Option<String>,
    /// Why the previous attempt failed; present while the task is being retried
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<AttemptFailure>,
    #[serde(flatten)]
    pub payload: Payload,
}

/// State of a task. `out` means that an attempt is in flight
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, serde::Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Waiting for its first attempt
    Scheduled,
    /// Waiting to retry a failed attempt
    Retrying,
    /// An attempt is in flight
    Out,
    /// Waiting to be resumed
    Paused,
}

impl From<State> for TaskState {
    fn from(state: State) -> Self {
        match state {
            State::Scheduled => Self::Scheduled,
            State::Retrying => Self::Retrying,
            State::Out => Self::Out,
            State::Paused => Self::Paused,
        }
    }
}

impl From<TaskDetails> for Task {
    fn from(task: TaskDetails) -> Self {
        let recurrence = task.recurrence.as_ref().filter(|_| task.repeat_interval_ms > 0);
        Self {
            state: match task.state() {
                TaskState::Unspecified | TaskState::Scheduled => State::Scheduled,
                TaskState::Retrying => State::Retrying,
                TaskState::Running => State::Out,
                TaskState::Paused => State::Paused,
            },
            client: task.client_id,
            version: task.version,
            name: task.name,
            schedule: task.schedule,
            labels: task.labels.into_iter().collect(),
            due: (task.expiration_ms > 0).then_some(Instant(task.expiration_ms)),
            first_due: Instant(task.first_due_ms),
            every: recurrence.map(|_| Span(task.repeat_interval_ms)),
            missed: recurrence.map(|recurrence| recurrence.missed().into()),
            missed_max: recurrence.map(|recurrence| recurrence.missed_max).filter(|max| *max > 0),
            overlap: recurrence.is_some_and(|recurrence| recurrence.overlap),
            count: recurrence.map(|recurrence| recurrence.count).filter(|count| *count > 0),
            until: recurrence
                .map(|recurrence| recurrence.until_ms)
                .filter(|until| *until > 0)
                .map(Instant),
            timetable: task.timetable.map(|boxed| Timetable::from(*boxed)),
            pause_note: task.pause_note,
            occurrence: task.occurrence,
            attempt: task.attempt,
            callback: task.callback.as_ref().map(Callback::from_message),
            retry: task.retry.as_ref().map(Retry::from_message),
            dead_letters: task
                .dlq
                .map(|dlq| dlq.destination)
                .filter(|destination| !destination.is_empty()),
            last_failure: task.last_failure.map(AttemptFailure::from),
            payload: Payload::from_bytes(&task.payload, task.headers),
            id: task.task_id,
        }
    }
}

/// Outcome of one occurrence, or of several consecutive ones
#[derive(Debug, Serialize, ToSchema)]
pub struct Occurrence {
    /// Occurrence number, starting at 0
    pub occurrence: u64,
    /// Number of consecutive occurrences that this entry covers, starting with `occurrence`
    pub count: u64,
    pub outcome: Outcome,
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
pub enum Outcome {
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
                occurrence::Outcome::Unknown => Outcome::Unknown,
                occurrence::Outcome::Succeeded => Outcome::Succeeded,
                occurrence::Outcome::Failed => Outcome::Failed,
                occurrence::Outcome::Cancelled => Outcome::Cancelled,
                occurrence::Outcome::Skipped => Outcome::Skipped,
                occurrence::Outcome::Merged => Outcome::Merged,
            },
            occurrence: message.occurrence,
            count: message.count.max(1),
            due: Instant(message.due_ms),
            last_due: Instant::unless_zero(message.last_due_ms),
            spread: (message.spread_ms > 0).then_some(Span(message.spread_ms)),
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

/// Result of a registration, returned once a quorum of replicas has stored the task
#[derive(Debug, Serialize, ToSchema)]
pub struct Registered {
    pub id: String,
    /// Due time
    pub due: Instant,
    /// Whether the task already existed with the same idempotency key
    pub duplicate: bool,
}

impl From<RegistrationResponse> for Registered {
    fn from(response: RegistrationResponse) -> Self {
        Self {
            id: response.task_id,
            due: Instant(response.scheduled_time_ms),
            duplicate: response.duplicate,
        }
    }
}

/// A batch of tasks to register
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTasks {
    /// Each task is stored independently, so some may be rejected while others succeed
    #[schema(min_items = 1, max_items = 1_000)]
    pub tasks: Vec<NewTask>,
}

/// Result for each task, in request order
#[derive(Debug, Serialize, ToSchema)]
pub struct BatchResult {
    pub results: Vec<OneOfBatch>,
    /// Number of rejected tasks
    pub refused: usize,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum OneOfBatch {
    Registered(Registered),
    Refused { problem: ProblemDetails },
}

/// Filter for listing tasks
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Filter {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Filter by client name, or by client number such as `#17`
    pub client: Option<String>,
    pub state: Option<State>,
    /// `true` selects recurring tasks, `false` one-time tasks
    pub recurring: Option<bool>,
    pub due_after: Option<Instant>,
    pub due_before: Option<Instant>,
    /// Filter by task name prefix. Results are then sorted by name
    pub name: Option<String>,
    /// Filter by a substring of the task name. Results are then sorted by name
    pub name_part: Option<String>,
    /// Filter by label: `key=value`, or `key=prefix*`. Repeat to require several labels
    #[serde(default)]
    pub label: Vec<String>,
    /// Filter by callback URL prefix; passwords in the URL are ignored
    pub callback: Option<String>,
    /// Page size. Default: 100
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` or `previous` from another page; use the same filter
    pub cursor: Option<String>,
    /// Without `cursor`, start the page at this due time. Not supported when results are sorted by
    /// name
    pub at: Option<Instant>,
}

impl Filter {
    pub fn into_message(self, schedules: Option<bool>) -> Result<ListTasksRequest, Invalid> {
        Ok(ListTasksRequest {
            client_id: self.client.unwrap_or_default(),
            scheduled_after: self.due_after.map_or(0, |due| due.0),
            scheduled_before: due_before(self.due_before),
            is_recurring: self.recurring,
            limit: page_limit(self.limit)?,
            next_token: self.cursor.unwrap_or_default(),
            state: self.state.map_or(0, |state| proto::TaskState::from(state).into()),
            name_prefix: self.name.unwrap_or_default(),
            label_prefix: String::new(),
            labels: self.label,
            name_part: self.name_part.unwrap_or_default(),
            is_schedule: schedules,
            callback_prefix: self.callback.unwrap_or_default(),
        })
    }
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
pub struct TaskChange {
    /// Delay from now until the next occurrence. Later occurrences follow at the task's interval
    pub delay: Option<Span>,
    /// Absolute due time; alternative to `delay`
    pub due: Option<Instant>,
    /// New payload, encoded as in a registration
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    #[schema(content_encoding = "base64")]
    pub payload_base64: Option<String>,
    /// Content type of the new payload
    pub content_type: Option<String>,
    pub callback: Option<Callback>,
    pub retry: Option<Retry>,
    /// URL that receives copies of dead letters. An empty string disables copies
    pub dead_letters: Option<String>,
}

impl TaskChange {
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
        if self.delay.is_some() && self.due.is_some() {
            return Err(Invalid::new("delay, due: only one of them can be given"));
        }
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
            dlq: dlq_policy(self.dead_letters),
            headers: new_headers,
        })
    }
}

/// Result of updating a task
#[derive(Debug, Serialize, ToSchema)]
pub struct Changed {
    pub version: u64,
    /// Next due time; absent while paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
}

/// Result of pausing or resuming a task
#[derive(Debug, Serialize, ToSchema)]
pub struct Paused {
    pub paused: bool,
    /// Next due time; absent while paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// Number of an attempt that may be in flight despite the pause, starting at 1
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt_in_flight: Option<u32>,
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
