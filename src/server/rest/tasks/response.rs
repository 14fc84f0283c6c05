//! A task as it is shown.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_wire::proto;
use boomerang_wire::proto::{Headers, TaskDetails, TaskState, occurrence};
use serde::Serialize;
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::policy::{Callback, FailureShown, Retry, is_false};
use super::request::is_json;
use crate::rest::schedules::spec::{Missed, Timetable};
use crate::rest::times::{Instant, Span};

/// A payload as it can be given again: as `payload`, or as `payload_base64` where that cannot hold it.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Payload {
    /// Anything that JSON can say
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    payload: Option<Box<RawValue>>,
    /// What JSON cannot say
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    correlation_id: Option<String>,
    /// The trace and span in which it was registered
    #[serde(skip_serializing_if = "Option::is_none")]
    traceparent: Option<String>,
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
pub(crate) struct Task {
    pub id: String,
    /// Whose it is
    client: String,
    state: State,
    /// Grows with each change by a client; also in the header `ETag`
    pub version: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    /// It is its client's schedule of this name
    #[serde(skip_serializing_if = "is_false")]
    schedule: bool,
    labels: BTreeMap<String, String>,
    /// When it is due next; absent while it is paused
    #[serde(skip_serializing_if = "Option::is_none")]
    due: Option<Instant>,
    /// When it was due first
    first_due: Instant,
    /// Of a task that comes back again and again
    #[serde(skip_serializing_if = "Option::is_none")]
    every: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    missed: Option<Missed>,
    #[serde(skip_serializing_if = "is_false")]
    overlap: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<Instant>,
    /// Also of a task that was registered with `cron`
    #[serde(skip_serializing_if = "Option::is_none")]
    timetable: Option<Timetable>,
    /// Why it is paused
    #[serde(skip_serializing_if = "String::is_empty")]
    pause_note: String,
    /// The occurrence that is due next, counted from 0
    occurrence: u64,
    /// The attempt that comes next or is out now, counted from 1
    attempt: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    callback: Option<Callback>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry: Option<Retry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dead_letters: Option<String>,
    /// Why the attempt before failed, while it is retried
    #[serde(skip_serializing_if = "Option::is_none")]
    last_failure: Option<FailureShown>,
    #[serde(flatten)]
    payload: Payload,
}

/// What a task waits for
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, serde::Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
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
pub(crate) struct Occurrence {
    /// Counted from 0
    occurrence: u64,
    /// So many due instants from that one on
    count: u64,
    outcome: Outcome,
    due: Instant,
    /// The last of several due instants
    #[serde(skip_serializing_if = "Option::is_none")]
    last_due: Option<Instant>,
    /// It was to start so much later than `due`
    #[serde(skip_serializing_if = "Option::is_none")]
    spread: Option<Span>,
    /// When its first attempt left
    #[serde(skip_serializing_if = "Option::is_none")]
    fired: Option<Instant>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<OccurrenceReason>,
    ended: Instant,
    attempts: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<FailureShown>,
}

/// Why due instants were skipped, merged or cancelled
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum OccurrenceReason {
    Missed,
    Overlap,
    Paused,
    OverCap,
    Superseded,
}

/// How an occurrence ended
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Outcome {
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
