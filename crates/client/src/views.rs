//! Tasks, task histories and dead letters, parsed from protobuf messages.
//!
//! For forward compatibility, a state, outcome or failure class that this client does not recognize
//! becomes an "unknown" value rather than an error.

use bytes::Bytes;

use super::ClientError;
use super::error::unexpected;
use boomerang_core::{
    Callback, DeadLetterId, FailureClass, Headers, InstantMs, Invalid, Recurrence, Retry, Tags,
    TaskId, Timetable,
};
use boomerang_wire::convert;
use boomerang_wire::proto::{self, TaskState, occurrence};

/// The current state of a stored task. A finished task has no payload.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskView {
    /// The task's ID.
    pub task_id: TaskId,
    /// The client that owns the task.
    pub client_id: String,
    /// [`TaskState::Unspecified`] if the node did not report a known state.
    pub state: TaskState,
    /// Incremented by each change that a client makes. 0 if not reported.
    pub version: u64,
    /// Name and labels.
    pub tags: Tags,
    /// See [`Registration::key`](super::Registration::key).
    pub key: Option<String>,
    /// When the task was registered.
    pub created_ms: InstantMs,
    /// When the task succeeded, failed or was cancelled. `None` if it has not finished.
    pub ended_ms: Option<InstantMs>,
    /// Whether the task is a schedule, whose name is unique among its client's schedules.
    pub schedule: bool,
    /// The next due time.
    pub due_ms: InstantMs,
    /// The first due time.
    pub first_due_ms: InstantMs,
    /// `None` for a one-time task or a task with a timetable.
    pub recurrence: Option<Recurrence>,
    /// The due-time rules (cron expressions, intervals, exclusions) that the task was registered
    /// with.
    pub timetable: Option<Box<Timetable>>,
    /// The note given when the task was paused, or empty.
    pub pause_note: String,
    /// The occurrence that is due next, counted from 0.
    pub occurrence: u64,
    /// The next or in-flight attempt, counted from 1.
    pub attempt: u32,
    /// Where the task is delivered. Secrets are redacted.
    pub callback: Option<Callback>,
    /// The retry policy.
    pub retry: Option<Retry>,
    /// The destination that receives a copy of the dead letter once all attempts have failed.
    pub dead_letters: Option<String>,
    /// While the task is being retried: why the previous attempt failed.
    pub last_failure: Option<FailureView>,
    /// The payload to deliver.
    pub payload: Bytes,
    /// The headers sent with the payload.
    pub headers: Option<Box<Headers>>,
    /// The message that the other fields were parsed from.
    pub message: Box<proto::TaskDetails>,
}

/// Why an attempt failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureView {
    /// The kind of failure. `None` if the node did not report a known class.
    pub class: Option<FailureClass>,
    /// A human-readable description of at most 300 characters, such as the receiver's error
    /// message.
    pub text: String,
    /// When the attempt ended, in Unix milliseconds by the node's clock.
    pub at_ms: InstantMs,
    /// The status code, if an HTTP receiver responded.
    pub http_status: Option<u32>,
    /// The first 1,024 bytes of that response's body.
    pub response_body: String,
}

/// A task and its history.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskHistory {
    /// `None` if only the history remains, or if finished tasks were not requested.
    pub task: Option<TaskView>,
    /// Past occurrences, newest first.
    pub past: Vec<PastOccurrence>,
}

/// A history entry: the outcome of one occurrence, or of several consecutive ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PastOccurrence {
    /// The first occurrence in this entry, counted from 0.
    pub occurrence: u64,
    /// The number of consecutive occurrences in this entry.
    pub count: u64,
    /// How the occurrence ended.
    pub outcome: occurrence::Outcome,
    /// The due time of the first occurrence.
    pub due_ms: InstantMs,
    /// The due time of the last occurrence, if there are several and it is known.
    pub last_due_ms: Option<InstantMs>,
    /// The spread: a deterministic offset added to the due time, in milliseconds.
    pub spread_ms: u64,
    /// Why the occurrence was skipped, cancelled, or merged into the next one.
    pub reason: occurrence::Reason,
    /// When the first attempt was dispatched, if known.
    pub fired_ms: Option<InstantMs>,
    /// When the last attempt was dispatched. `None` if there was no attempt.
    pub dispatched_ms: Option<InstantMs>,
    /// When the occurrence ended.
    pub ended_ms: InstantMs,
    /// The number of attempts made.
    pub attempts: u32,
    /// Why the last attempt failed, if it did.
    pub failure: Option<FailureView>,
    /// The message that the other fields were parsed from.
    pub message: Box<proto::Occurrence>,
}

/// An occurrence that has exhausted its attempts.
#[derive(Debug, Clone, PartialEq)]
pub struct DeadLetter {
    /// The dead letter's ID.
    pub id: DeadLetterId,
    /// The task that the occurrence belongs to.
    pub task_id: TaskId,
    /// The client that owns the task.
    pub client_id: String,
    /// Name and labels of the task.
    pub tags: Tags,
    /// The undelivered payload.
    pub payload: Bytes,
    /// The headers sent with the payload.
    pub headers: Option<Box<Headers>>,
    /// The occurrence, counted from 0.
    pub occurrence: u64,
    /// The occurrence's due time.
    pub due_ms: InstantMs,
    /// When the occurrence was dead-lettered.
    pub died_ms: InstantMs,
    /// The number of attempts made.
    pub attempts: u32,
    /// Why the last attempt failed.
    pub failure: Option<FailureView>,
    /// The task's callback.
    pub callback: Option<Callback>,
    /// The task's retry policy.
    pub retry: Option<Retry>,
    /// The destination that receives a copy of the dead letter. Empty if there is none.
    pub destination: String,
    /// The delivery status of the copy: empty, `in progress`, `delivered`, or the error if
    /// delivery failed.
    pub copy: String,
    /// The message that the other fields were parsed from.
    pub message: Box<proto::DeadLetter>,
}

/// Converts an optional message. An invalid one is a protocol error.
fn parse_optional<M, T>(
    message: Option<M>,
    convert: impl FnOnce(&M) -> Result<T, Invalid>,
) -> Result<Option<T>, ClientError> {
    message.as_ref().map(convert).transpose().map_err(|error| unexpected(&error.to_string()))
}

fn or_protocol_error<T>(result: Result<T, Invalid>) -> Result<T, ClientError> {
    result.map_err(|error| unexpected(&error.to_string()))
}

impl TaskView {
    pub(super) fn from_details(details: proto::TaskDetails) -> Result<Self, ClientError> {
        Ok(Self {
            message: Box::new(details.clone()),
            task_id: or_protocol_error(details.task_id.parse())?,
            client_id: details.client_id,
            state: TaskState::try_from(details.state).unwrap_or(TaskState::Unspecified),
            version: details.version,
            tags: or_protocol_error(Tags::new(&details.name, details.labels))?,
            key: Some(details.key).filter(|key| !key.is_empty()),
            created_ms: details.created_ms,
            ended_ms: (details.ended_ms > 0).then_some(details.ended_ms),
            schedule: details.schedule,
            due_ms: details.expiration_ms,
            first_due_ms: details.first_due_ms,
            // For a one-time task, the node sends an empty recurrence or none.
            recurrence: match details.repeat_interval_ms {
                0 => None,
                interval_ms => or_protocol_error(convert::recurrence_from(
                    interval_ms,
                    details.recurrence.as_ref(),
                ))?,
            },
            timetable: parse_optional(
                details.timetable.map(|boxed| *boxed),
                convert::timetable_from,
            )?
            .map(Box::new),
            pause_note: details.pause_note,
            occurrence: details.occurrence,
            attempt: details.attempt,
            callback: parse_optional(details.callback, convert::callback_from)?,
            retry: parse_optional(details.retry, convert::retry_from)?,
            dead_letters: details
                .dlq
                .map(|dlq| dlq.destination)
                .filter(|destination| !destination.is_empty()),
            last_failure: details.last_failure.map(FailureView::from),
            payload: details.payload,
            headers: or_protocol_error(convert::headers_from(details.headers.as_ref()))?,
        })
    }
}

impl From<proto::AttemptFailure> for FailureView {
    fn from(failure: proto::AttemptFailure) -> Self {
        let class = convert::failure_class_from(failure.class).unwrap_or(None);
        Self {
            class,
            text: failure.text,
            at_ms: failure.at_ms,
            http_status: (failure.http_status > 0).then_some(failure.http_status),
            response_body: failure.response_body,
        }
    }
}

impl From<proto::Occurrence> for PastOccurrence {
    fn from(past: proto::Occurrence) -> Self {
        Self {
            message: Box::new(past.clone()),
            occurrence: past.occurrence,
            count: past.count.max(1),
            outcome: past.outcome(),
            due_ms: past.due_ms,
            last_due_ms: (past.last_due_ms > 0).then_some(past.last_due_ms),
            spread_ms: past.spread_ms,
            reason: past.reason(),
            fired_ms: (past.fired_ms > 0).then_some(past.fired_ms),
            dispatched_ms: (past.dispatched_ms > 0).then_some(past.dispatched_ms),
            ended_ms: past.ended_ms,
            attempts: past.attempts,
            failure: past.failure.map(FailureView::from),
        }
    }
}

impl DeadLetter {
    pub(super) fn from_message(dead_letter: proto::DeadLetter) -> Result<Self, ClientError> {
        Ok(Self {
            message: Box::new(dead_letter.clone()),
            id: or_protocol_error(dead_letter.dead_letter_id.parse())?,
            task_id: or_protocol_error(dead_letter.task_id.parse())?,
            client_id: dead_letter.client_id,
            tags: or_protocol_error(Tags::new(&dead_letter.name, dead_letter.labels))?,
            payload: dead_letter.payload,
            headers: or_protocol_error(convert::headers_from(dead_letter.headers.as_ref()))?,
            occurrence: dead_letter.occurrence,
            due_ms: dead_letter.due_ms,
            died_ms: dead_letter.died_ms,
            attempts: dead_letter.attempts,
            failure: dead_letter.failure.map(FailureView::from),
            callback: parse_optional(dead_letter.callback, convert::callback_from)?,
            retry: parse_optional(dead_letter.retry, convert::retry_from)?,
            destination: dead_letter.destination,
            copy: dead_letter.copy,
        })
    }
}
