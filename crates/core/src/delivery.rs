//! An outgoing attempt and its outcome.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    ClientId, DeadLetterId, Headers, InstantMs, Invalid, ItemId, Policy, truncate_utf8, truncated,
};

/// A fencing token. It increases with each delivery of an occurrence, even across nodes: a new
/// leader has a higher term, and the sequence number increases within a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fence {
    /// Raft term of the leader that made the delivery, plus an offset. After a restore, the offset
    /// is a Unix time in milliseconds, so the value does not fit in 32 bits.
    pub term: u64,
    /// Sequence number of the delivery within the term. For a job, the index of the Raft log entry
    /// that leased the job to a worker.
    pub seq: u64,
}

/// Formats the value as `<term>.<seq>`, which is also the format of a job's lease token.
impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.seq)
    }
}

impl FromStr for Fence {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let parse = |(term, seq): (&str, &str)| {
            Some(Self { term: term.parse().ok()?, seq: seq.parse().ok()? })
        };
        text.split_once('.').and_then(parse).ok_or_else(|| {
            Invalid::new("token", "is not a valid lease token; use the one returned by the poll")
        })
    }
}

/// The same for all attempts of one delivery, and unique in the cluster otherwise. A broker may
/// discard a message whose ID it has seen. The task ID and occurrence that the receiver sees cannot
/// serve as that ID, because replays and copies of dead letters repeat them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryId {
    /// The stored task. For a child task or the copy of a dead letter, its own ID.
    pub task: ItemId,
    /// The occurrence in the task's cursor, which a manual retry increases.
    pub occurrence: u64,
    /// The task's version, because an edit between attempts can change the payload or the target.
    pub version: u64,
}

impl fmt::Display for DeliveryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.task, self.occurrence, self.version)
    }
}

/// One attempt, as sent to the receiver.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// Sent only to brokers, as the message ID.
    pub id: DeliveryId,
    /// ID of the task.
    pub task: ItemId,
    /// The client that owns the task.
    pub client: ClientId,
    /// The task's name, if the client gave it one.
    pub name: Option<String>,
    /// The client's payload, delivered unchanged.
    pub payload: Bytes,
    /// Payload metadata set by the client.
    pub headers: Option<Box<Headers>>,
    /// Occurrence number, starting at 0. Always 0 for a task that does not recur.
    pub occurrence: u64,
    /// Attempt number within the occurrence, starting at 1.
    pub attempt: u32,
    /// Due time of the occurrence. It stays the same across retries.
    pub due_ms: InstantMs,
    /// Higher than the fencing token of every earlier delivery of this occurrence.
    pub fence: Fence,
    /// Callback, retry and dead-letter settings.
    pub policy: Arc<Policy>,
    /// Set if this delivery is a copy of a dead letter.
    pub dead_letter: Option<DeadLetterNotice>,
}

/// Details sent to the dead-letter URL along with the task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterNotice {
    /// The ID to use when replaying the dead letter.
    pub id: DeadLetterId,
    /// Number of attempts made.
    pub attempts: u32,
    /// Why the last attempt failed.
    pub failure: Failure,
    /// Set if a job failed, whose ID is `id.task`. Empty if that job has no handler.
    pub handler: Option<String>,
}

/// The result of an attempt. Stored by position: add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The receiver acknowledged the delivery.
    Acknowledged,
    /// The attempt failed, or its outcome is unknown.
    Failed(Failure),
    /// The receiver acknowledged a workflow step and returned this output.
    AcknowledgedWithOutput(Bytes),
    /// The attempt has started this job or workflow run, which reports the outcome later.
    Started(ItemId),
    /// The attempt must be repeated, because its request to a queue, a workflow or a waiting task
    /// has not succeeded yet.
    Deferred {
        /// The request's error.
        reason: String,
        /// True if a limit rejected the job. Otherwise the request may have been executed.
        is_at_limit: bool,
    },
}

impl Outcome {
    /// Whether the attempt has succeeded or failed.
    pub fn has_ended(&self) -> bool {
        !matches!(self, Self::Started(_) | Self::Deferred { .. })
    }

    /// `None` unless the attempt has failed.
    pub fn failure(&self) -> Option<&Failure> {
        if let Self::Failed(failure) = self { Some(failure) } else { None }
    }
}

/// Why an attempt failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Machine-readable category.
    pub class: FailureClass,
    /// Human-readable cause: at most [`Failure::TEXT_CHARS_MAX`] characters, plus `...` if
    /// truncated.
    pub text: String,
    /// Minimum delay before the next attempt, as requested by the receiver.
    pub retry_after_ms: Option<u64>,
    /// The occurrence fails now, even if it has attempts left. Set for HTTP 410, and for a failed
    /// job, because its queue has already done the retries.
    pub is_final: bool,
    /// Set if an HTTP receiver responded with an error status.
    pub response: Option<Box<FailedResponse>>,
}

/// The response to a failed HTTP attempt. The body may hold the receiver's private data, so it is
/// kept out of [`Failure::text`], which appears in logs and events.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The start of the body, at most [`FailedResponse::BODY_BYTES_MAX`] bytes.
    pub body: String,
}

impl fmt::Debug for FailedResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "status {} with {} bytes", self.status, self.body.len())
    }
}

impl FailedResponse {
    /// Longer bodies are truncated.
    pub const BODY_BYTES_MAX: usize = 1024;

    /// Truncates `body` and replaces invalid UTF-8.
    pub fn new(status: u16, body: &[u8]) -> Self {
        let body = &body[..body.len().min(Self::BODY_BYTES_MAX)];
        let body = truncate_utf8(String::from_utf8_lossy(body).into(), Self::BODY_BYTES_MAX);
        Self { status, body }
    }
}

impl Failure {
    /// Longer messages are truncated.
    pub const TEXT_CHARS_MAX: usize = 500;

    /// Creates a retryable failure, truncating `text` if it is too long.
    pub fn new(class: FailureClass, text: impl Into<String>) -> Self {
        let mut text: String = text.into();
        if let Some((end, _)) = text.char_indices().nth(Self::TEXT_CHARS_MAX) {
            text.truncate(end);
            text.push_str("...");
        }
        Self { class, text, retry_after_ms: None, is_final: false, response: None }
    }

    /// The size of the text and the response body.
    pub fn bytes(&self) -> usize {
        self.text.len() + self.response.as_ref().map_or(0, |response| response.body.len())
    }

    /// Truncates the text and the response body to `bytes_max` bytes each.
    pub fn truncate(&mut self, bytes_max: usize) {
        self.text.truncate(truncated(&self.text, bytes_max).len());
        if let Some(response) = &mut self.response {
            response.body.truncate(truncated(&response.body, bytes_max).len());
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.class {
            // The text is the receiver's status or the error of a job, and needs no category.
            FailureClass::BadStatus => f.write_str(&self.text),
            class => write!(f, "{class}: {}", self.text),
        }
    }
}

/// Category of a failed attempt. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FailureClass {
    /// The connection was refused, or a queue or workflow rejected the job or run.
    Refused,
    /// Timed out while connecting or waiting for the response.
    Timeout,
    /// The receiver responded with an error status, or a broker rejected the message.
    BadStatus,
    /// The response could not be parsed.
    BadResponse,
    /// The connection was lost before the response arrived.
    Broken,
    /// DNS lookup, routing or the TLS handshake failed, or a broker rejected the credentials or is
    /// unavailable.
    Unreachable,
    /// The message exceeds the protocol's size limit.
    TooLarge,
    /// Not sent: the origin's circuit breaker was open, or the node had run out of sockets,
    /// could not decrypt the signing secret, or could not hand the attempt to its relay node.
    CircuitOpen,
    /// Not sent: callbacks to this address are not allowed.
    Forbidden,
    /// Not sent: the occurrence was overdue when delivery resumed after a restore.
    Overdue,
    /// Not started: the time that `expires_after` allows had passed.
    Expired,
}

impl fmt::Display for FailureClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FailureClass::Refused => "refused",
            FailureClass::Timeout => "timeout",
            FailureClass::BadStatus => "bad status",
            FailureClass::BadResponse => "bad response",
            FailureClass::Broken => "broken",
            FailureClass::Unreachable => "unreachable",
            FailureClass::TooLarge => "too large",
            FailureClass::CircuitOpen => "circuit open",
            FailureClass::Forbidden => "forbidden",
            FailureClass::Overdue => "overdue",
            FailureClass::Expired => "expired",
        })
    }
}
