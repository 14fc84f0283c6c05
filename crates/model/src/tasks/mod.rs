//! Tasks and their occurrences.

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
    Headers, ListTasksRequest, RegistrationResponse, TaskDetails, TaskState, UpdateTaskRequest, occurrence,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::{IntoParams, ToSchema};

use crate::error::ProblemShown;
use crate::json::{given, is_false, object_if_any};
use crate::page_limit;
use crate::schedules::spec::{Missed, Timetable, short_or_full};
use crate::tasks::policy::{Callback, FailureShown, Retry, dead_letters_to};
use crate::times::{Instant, Span};

/// A payload, when it is due, and where it goes
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({
    "payload": {"order": 7},
    "delay": "1s",
    "callback": {"url": "http://127.0.0.1:9000/due", "secret": "whsec_c2VjcmV0IG9mIHRoZSBzaG9w"}
}))]
pub struct NewTask {
    /// What comes back: a text as it is, anything else as JSON. With a `content_type` of JSON, a text is JSON, too
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    /// The same, of any bytes
    #[schema(content_encoding = "base64")]
    pub payload_base64: Option<String>,
    /// Of the payload; its receiver is told. By itself it is `text/plain; charset=utf-8`, `application/json` or
    /// `application/octet-stream`, by how the payload is given
    #[schema(max_length = 128)]
    pub content_type: Option<String>,
    /// By which you know what the task belongs to; its receiver is told
    #[schema(max_length = 128)]
    pub correlation_id: Option<String>,
    /// Due so long from now; at once, if nothing says when
    pub delay: Option<Span>,
    /// Due then, instead of `delay`
    pub due: Option<Instant>,
    /// Comes back again and again, so far apart; the first time is one interval from now, unless `delay` or `due` says when
    pub every: Option<Span>,
    /// A cron line of five fields, or six with seconds first, instead of `delay`, `due` and `every`
    #[schema(max_length = 512)]
    pub cron: Option<String>,
    /// The zone of `cron`, like `Europe/Berlin`; UTC by default
    #[schema(max_length = 64)]
    pub zone: Option<String>,
    /// Several lines, exclusions, a spread and more, instead of all other fields that say when it is due
    #[serde(default, deserialize_with = "object_if_any")]
    pub timetable: Option<Box<Timetable>>,
    /// What becomes of due instants at which it could not start; `once` unless it is said
    pub missed: Option<Missed>,
    /// With `missed` of `all`: the latest so many of them; 100 unless it is said
    pub missed_max: Option<u32>,
    /// An occurrence starts even if the one before is still out or being retried
    #[serde(default)]
    pub overlap: bool,
    /// Ends after so many due instants
    #[schema(minimum = 1, format = "uint64")]
    pub count: Option<u64>,
    /// No occurrence is due later
    pub until: Option<Instant>,
    /// Where it goes; what the client is registered with, unless it is said
    pub callback: Option<Callback>,
    /// Default: the client's policy, else the server's (24 hours for a callback, less if it recurs)
    pub retry: Option<Retry>,
    /// A URL that gets a copy when every attempt has failed
    pub dead_letters: Option<String>,
    /// For people, and to find it again; need not be unique
    #[schema(max_length = 128)]
    pub name: Option<String>,
    /// To find it again
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The same key gives the same task, however often it is sent; as the header `Idempotency-Key`
    #[schema(max_length = 256)]
    pub idempotency_key: Option<String>,
    /// How long the key is remembered; a day unless it is said
    pub idempotency_ttl: Option<Span>,
}

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
const OCTETS: &str = "application/octet-stream";

/// `application/json`, or what is made of it, such as `application/cloudevents+json`.
pub fn is_json(content_type: &str) -> bool {
    let full = content_type.split(';').next().unwrap_or_default().trim();
    full.eq_ignore_ascii_case(JSON) || full.to_ascii_lowercase().ends_with("+json")
}

/// The bytes of a payload, and of which type it is by how it is given.
pub fn payload(
    value: Option<Box<RawValue>>,
    base64: Option<String>,
    content_type: Option<&str>,
) -> Result<(Bytes, &'static str), Invalid> {
    match (value, base64) {
        (Some(_), Some(_)) => Err(Invalid::new("payload, payload_base64: only one of them can be given")),
        (Some(value), None) => match serde_json::from_str::<String>(value.get()) {
            Ok(text) if !content_type.is_some_and(is_json) => Ok((text.into(), TEXT)),
            // As it was written: numbers of any length, and whatever somebody has signed.
            _ => Ok((String::from(Box::<str>::from(value)).into(), JSON)),
        },
        (None, Some(text)) => {
            let bytes = BASE64.decode(text).map_err(|error| Invalid::new(format!("payload_base64: {error}")))?;
            Ok((bytes.into(), OCTETS))
        }
        (None, None) => Ok((Bytes::new(), "")),
    }
}

impl NewTask {
    /// `traceparent`: that of the request.
    pub fn into_message(self, traceparent: String) -> Result<proto::Task, Invalid> {
        let (payload, content_type) = payload(self.payload, self.payload_base64, self.content_type.as_deref())?;
        let (delay, due) = match (self.delay, self.due) {
            (Some(_), Some(_)) => return Err(Invalid::new("delay, due: only one of them can be given")),
            (None, None) => (self.every, None),
            given => given,
        };
        let every_ms = self.every.map_or(0, |every| every.0);
        let says_more = self.missed.is_some() || self.missed_max.is_some() || self.overlap || self.count.is_some();
        let says_more = says_more || self.until.is_some();
        if says_more && self.every.is_none() && self.cron.is_none() {
            return Err(Invalid::new(
                "missed, missed_max, overlap, count, until: say more about 'every', which is missing, or about 'cron'",
            ));
        }
        if self.every.is_some_and(|every| every.0 == 0) {
            return Err(Invalid::new("every: must be longer than nothing"));
        }
        if self.idempotency_ttl.is_some() && self.idempotency_key.is_none() {
            return Err(Invalid::new("idempotency_ttl: says more about the key, which is missing"));
        }
        let recurrence = proto::Recurrence {
            missed: self.missed.map_or(0, Missed::number),
            missed_max: self.missed_max.unwrap_or(0),
            overlap: self.overlap,
            count: self.count.unwrap_or(0),
            until_ms: self.until.map_or(0, |until| until.0),
        };
        let mut timetable = short_or_full(self.cron, self.zone, self.timetable)?;
        if timetable.is_some() && (delay.is_some() || due.is_some()) {
            return Err(Invalid::new("delay, due, every: cannot be given with 'cron' or 'timetable'"));
        }
        if says_more {
            let proto::Recurrence { missed, missed_max, overlap, count, until_ms: end_ms } = recurrence;
            let overlap = i32::from(if overlap { Overlap::Allow } else { Overlap::BufferOne });
            timetable = timetable.map(|line| proto::Timetable { missed, missed_max, overlap, count, end_ms, ..line });
        }
        Ok(proto::Task {
            payload,
            delay_ms: delay.map_or(0, |delay| delay.0),
            // 0 would mean that it is not given.
            due_ms: due.map_or(0, |due| due.0.max(1)),
            repeat_interval_ms: every_ms,
            recurrence: self.every.map(|_| recurrence),
            timetable: timetable.map(Box::new),
            dedup_key: self.idempotency_key.unwrap_or_default(),
            dedup_ttl_ms: self.idempotency_ttl.map_or(0, |ttl| ttl.0),
            name: self.name.unwrap_or_default(),
            labels: self.labels.into_iter().collect(),
            retry: self.retry.map(|retry| retry.into_message_for(self.callback.as_ref())).transpose()?,
            callback: self.callback.map(Callback::into_message).transpose()?,
            dlq: dead_letters_to(self.dead_letters),
            origin: None,
            schedule: false,
            headers: Some(Headers {
                content_type: self.content_type.unwrap_or_else(|| content_type.to_owned()),
                correlation_id: self.correlation_id.unwrap_or_default(),
                traceparent,
            }),
        })
    }
}

/// A payload as it can be given again: as `payload`, or as `payload_base64` where that cannot hold it.
#[derive(Debug, Serialize, ToSchema)]
pub struct Payload {
    /// Anything that JSON can say
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    /// What JSON cannot say
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub correlation_id: Option<String>,
    /// The trace and span in which it was registered
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
}

impl Payload {
    pub fn of(bytes: &[u8], headers: Option<Headers>) -> Self {
        let Headers { content_type, correlation_id, traceparent } = headers.unwrap_or_default();
        let text = || serde_json::value::to_raw_value(std::str::from_utf8(bytes).ok()?).ok();
        let payload = if is_json(&content_type) { serde_json::from_slice(bytes).ok() } else { text() };
        let some = |text: String| Some(text).filter(|text| !text.is_empty());
        Self {
            payload_base64: payload.is_none().then(|| BASE64.encode(bytes)),
            payload,
            content_type: some(content_type),
            correlation_id: some(correlation_id),
            traceparent: some(traceparent),
        }
    }
}

/// A task as it stands now
#[derive(Debug, Serialize, ToSchema)]
pub struct Task {
    pub id: String,
    /// Whose it is
    pub client: String,
    pub state: State,
    /// Grows with each change by a client; also in the header `ETag`
    pub version: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// It is its client's schedule of this name
    #[serde(skip_serializing_if = "is_false")]
    pub schedule: bool,
    pub labels: BTreeMap<String, String>,
    /// When it is due next; absent while it is paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// When it was due first
    pub first_due: Instant,
    /// Of a task that comes back again and again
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
    /// Also of a task that was registered with `cron`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timetable: Option<Timetable>,
    /// Why it is paused
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pause_note: String,
    /// The occurrence that is due next, counted from 0
    pub occurrence: u64,
    /// The attempt that comes next or is out now, counted from 1
    pub attempt: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callback: Option<Callback>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<Retry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters: Option<String>,
    /// Why the attempt before failed, while it is retried
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<FailureShown>,
    #[serde(flatten)]
    pub payload: Payload,
}

/// What a task waits for
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, serde::Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Its first attempt
    Scheduled,
    /// An attempt has failed; the next one
    Retrying,
    /// The answer to an attempt
    Out,
    /// Somebody who resumes it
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
                TaskState::Out => State::Out,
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
            until: recurrence.map(|recurrence| recurrence.until_ms).filter(|until| *until > 0).map(Instant),
            timetable: task.timetable.map(|boxed| Timetable::from(*boxed)),
            pause_note: task.pause_note,
            occurrence: task.occurrence,
            attempt: task.attempt,
            callback: task.callback.as_ref().map(Callback::of),
            retry: task.retry.as_ref().map(Retry::of),
            dead_letters: task.dlq.map(|dlq| dlq.destination).filter(|destination| !destination.is_empty()),
            last_failure: task.last_failure.map(FailureShown::from),
            payload: Payload::of(&task.payload, task.headers),
            id: task.task_id,
        }
    }
}

/// What became of a due instant, or of several in a row
#[derive(Debug, Serialize, ToSchema)]
pub struct Occurrence {
    /// Counted from 0
    pub occurrence: u64,
    /// So many due instants from that one on
    pub count: u64,
    pub outcome: Outcome,
    pub due: Instant,
    /// The last of several due instants
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_due: Option<Instant>,
    /// It was to start so much later than `due`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spread: Option<Span>,
    /// When its first attempt left
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fired: Option<Instant>,
    /// When the last attempt was sent
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dispatched: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<OccurrenceReason>,
    pub ended: Instant,
    pub attempts: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<FailureShown>,
}

/// Why due instants were skipped, merged or cancelled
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
    Acknowledged,
    /// Every attempt failed
    Dead,
    Cancelled,
    /// Left out: missed, or the task was paused
    Skipped,
    /// Run together with the next one
    Merged,
}

impl From<proto::Occurrence> for Occurrence {
    fn from(past: proto::Occurrence) -> Self {
        Self {
            outcome: match past.outcome() {
                occurrence::Outcome::Unknown => Outcome::Unknown,
                occurrence::Outcome::Acknowledged => Outcome::Acknowledged,
                occurrence::Outcome::Dead => Outcome::Dead,
                occurrence::Outcome::Cancelled => Outcome::Cancelled,
                occurrence::Outcome::Skipped => Outcome::Skipped,
                occurrence::Outcome::Merged => Outcome::Merged,
            },
            occurrence: past.occurrence,
            count: past.count.max(1),
            due: Instant(past.due_ms),
            last_due: Instant::unless_zero(past.last_due_ms),
            spread: (past.spread_ms > 0).then_some(Span(past.spread_ms)),
            fired: Instant::unless_zero(past.fired_ms),
            dispatched: Instant::unless_zero(past.dispatched_ms),
            reason: match past.reason() {
                occurrence::Reason::NoReason => None,
                occurrence::Reason::Missed => Some(OccurrenceReason::Missed),
                occurrence::Reason::Overlap => Some(OccurrenceReason::Overlap),
                occurrence::Reason::Paused => Some(OccurrenceReason::Paused),
                occurrence::Reason::OverCap => Some(OccurrenceReason::OverCap),
                occurrence::Reason::Superseded => Some(OccurrenceReason::Superseded),
            },
            ended: Instant(past.ended_ms),
            attempts: past.attempts,
            failure: past.failure.map(FailureShown::from),
        }
    }
}

/// A task that is stored by a majority
#[derive(Debug, Serialize, ToSchema)]
pub struct Registered {
    pub id: String,
    /// When it is due
    pub due: Instant,
    /// It was there already, under the same idempotency key
    pub duplicate: bool,
}

impl From<RegistrationResponse> for Registered {
    fn from(answer: RegistrationResponse) -> Self {
        Self { id: answer.task_id, due: Instant(answer.scheduled_time_ms), duplicate: answer.duplicate }
    }
}

/// Tasks that are registered together
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTasks {
    /// They are stored one by one: some may be refused
    #[schema(min_items = 1, max_items = 1_000)]
    pub tasks: Vec<NewTask>,
}

/// What became of each task, in their order
#[derive(Debug, Serialize, ToSchema)]
pub struct BatchResult {
    pub results: Vec<OneOfBatch>,
    /// How many of them were refused
    pub refused: usize,
}

#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum OneOfBatch {
    Registered(Registered),
    Refused { problem: ProblemShown },
}

/// Which tasks are listed
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Filter {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Those of one client, by its name, or by its number, like `#17`
    pub client: Option<String>,
    pub state: Option<State>,
    /// Those that come back again and again, or those that do not
    pub recurring: Option<bool>,
    pub due_after: Option<Instant>,
    pub due_before: Option<Instant>,
    /// Whose names begin so; then they come in the order of their names
    pub name: Option<String>,
    /// Whose names have this in them; then they come in the order of their names
    pub name_part: Option<String>,
    /// Like `key=value`, or `key=begin*` for how the value begins. Given several times: tasks that have all of them
    #[serde(default)]
    pub label: Vec<String>,
    /// Whose callback goes to a URL that begins so; passwords in it do not count
    pub callback: Option<String>,
    /// Tasks on a page; 100 unless it is said
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` or `previous` of another page, with the same filter
    pub cursor: Option<String>,
    /// Without a cursor, the page begins with what is due then; not for lists in the order of names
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
    /// The `cursor` of the page before; absent on the first one. That page may turn out to be empty
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
    /// The `cursor` of the next page; absent on the last one. A page may be short or empty, and yet not be the last
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// 0 would be no limit.
pub fn due_before(given: Option<Instant>) -> u64 {
    given.map_or(0, |due| due.0.max(1))
}

/// What is to be different; the rest stays as it is
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"delay": "10m"}))]
pub struct TaskChange {
    /// The next occurrence is due so long from now; those after it follow at the task's interval
    pub delay: Option<Span>,
    /// It is due then, instead of `delay`
    pub due: Option<Instant>,
    /// As it is given when a task is registered
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    #[schema(content_encoding = "base64")]
    pub payload_base64: Option<String>,
    /// Of the new payload
    pub content_type: Option<String>,
    pub callback: Option<Callback>,
    pub retry: Option<Retry>,
    /// Empty is nowhere
    pub dead_letters: Option<String>,
}

impl TaskChange {
    pub fn into_message(self, task_id: String, expected_version: u64) -> Result<UpdateTaskRequest, Invalid> {
        let has_payload = self.payload.is_some() || self.payload_base64.is_some();
        let (payload, content_type) = payload(self.payload, self.payload_base64, self.content_type.as_deref())?;
        if self.content_type.is_some() && !has_payload {
            return Err(Invalid::new("content_type: says more about a new payload, which is missing"));
        }
        if self.delay.is_some() && self.due.is_some() {
            return Err(Invalid::new("delay, due: only one of them can be given"));
        }
        let said = has_payload.then(|| Headers {
            content_type: self.content_type.unwrap_or_else(|| content_type.to_owned()),
            ..Headers::default()
        });
        Ok(UpdateTaskRequest {
            task_id,
            expected_version,
            due_ms: self.due.map(|due| due.0),
            delay_ms: self.delay.map(|delay| delay.0),
            payload: has_payload.then_some(payload),
            retry: self.retry.map(|retry| retry.into_message_for(self.callback.as_ref())).transpose()?,
            callback: self.callback.map(Callback::into_message).transpose()?,
            dlq: dead_letters_to(self.dead_letters),
            headers: said,
        })
    }
}

/// A task that was changed
#[derive(Debug, Serialize, ToSchema)]
pub struct Changed {
    pub version: u64,
    /// When it is due; absent while it is paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
}

/// A task that was paused or resumed
#[derive(Debug, Serialize, ToSchema)]
pub struct Paused {
    pub paused: bool,
    /// When it is due next; absent while it is paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// An attempt that may be out, counted from 1, though the task is paused
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt_out: Option<u32>,
}

/// Why a task is paused
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Why {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Shown as `pause_note` until it is resumed
    #[param(max_length = 1024)]
    pub note: Option<String>,
}
