//! The fields common to all responses (status, error message and detail), and what they imply about
//! whether the request was executed.

use std::time::Duration;

use boomerang_core::Invalid;

use crate::proto::{Detail, InvalidField, Status};

/// The status fields of any response. See [`ResponseStatus::from_payload`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ResponseStatus<'a> {
    /// A [`Status`], or an unknown value from a newer node.
    pub status: i32,
    /// Human-readable error message. Empty on success.
    pub text: &'a str,
    /// Structured error details, if any.
    pub detail: Option<&'a Detail>,
}

/// Whether a request was executed, according to its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Execution {
    /// The request was executed.
    Executed,
    /// The request was not executed, and will not be.
    NotExecuted(RejectReason),
    /// The request may have been executed, or may still be.
    Unknown,
}

/// Why a request was not executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectReason {
    /// The node does not know the session. Retry in a new session.
    NoSession,
    /// The node is not the leader of the target shard. Retry on the leader.
    NotLeader,
    /// The node is temporarily out of capacity.
    Overloaded {
        /// How long to wait before retrying, measured from when the response was created.
        retry_after: Duration,
    },
    /// The request or its caller is the cause, so a retry would be rejected too.
    Permanent,
}

impl ResponseStatus<'_> {
    /// Whether the request was executed, as far as this response shows.
    pub fn execution(&self) -> Execution {
        if self.detail.is_some_and(|detail| detail.maybe_done) {
            return Execution::Unknown;
        }
        let retry_after_ms = self.detail.map_or(0, |detail| detail.retry_after_ms);
        match Status::try_from(self.status) {
            Ok(Status::Ok) => Execution::Executed,
            _ if self.is_session_unknown() => Execution::NotExecuted(RejectReason::NoSession),
            Ok(Status::NotLeader) => Execution::NotExecuted(RejectReason::NotLeader),
            Ok(Status::Overloaded) if retry_after_ms > 0 => {
                Execution::NotExecuted(RejectReason::Overloaded {
                    retry_after: Duration::from_millis(retry_after_ms),
                })
            }
            _ => Execution::NotExecuted(RejectReason::Permanent),
        }
    }

    /// Whether the request was rejected because the node is not the leader.
    pub fn is_not_leader(&self) -> bool {
        self.execution() == Execution::NotExecuted(RejectReason::NotLeader)
    }

    /// Whether the request was rejected because the node does not know the session.
    ///
    /// `UNAUTHORIZED` can also mean "permission denied", where a new session would not help. In the
    /// original protocol, only the error message distinguishes the two cases.
    fn is_session_unknown(&self) -> bool {
        self.status == Status::SessionExpired as i32
            || self.status == Status::Unauthorized as i32
                && self.text.to_ascii_lowercase().contains("session")
    }
}

impl From<Invalid> for InvalidField {
    fn from(Invalid { fields, inner_path, reason }: Invalid) -> Self {
        Self { fields, inner_path, reason }
    }
}

impl From<InvalidField> for Invalid {
    fn from(InvalidField { fields, inner_path, reason }: InvalidField) -> Self {
        Self { fields, inner_path, reason }
    }
}

/// An error that can be written into any response type.
#[derive(Debug, Clone, PartialEq)]
pub struct Rejection {
    /// Never `OK`.
    pub status: Status,
    /// The cause and how to fix it.
    pub text: String,
    /// Structured error details, if any.
    pub detail: Option<Detail>,
}

/// Implemented by every response message.
pub trait ResponseMessage {
    /// Returns the status fields.
    fn response_status(&self) -> ResponseStatus<'_>;
    /// Mutable access to [`ResponseStatus::status`].
    fn status_mut(&mut self) -> &mut i32;
    /// Sets the status fields from `rejection`, and leaves the other fields unchanged.
    fn reject(&mut self, rejection: Rejection);

    /// Creates a response that contains only the rejection.
    fn rejecting(rejection: impl Into<Rejection>) -> Self
    where
        Self: Default,
    {
        let mut response = Self::default();
        response.reject(rejection.into());
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response_status<'a>(
        status: Status,
        text: &'a str,
        detail: Option<&'a Detail>,
    ) -> ResponseStatus<'a> {
        ResponseStatus { status: status.into(), text, detail }
    }

    #[test]
    fn only_unknown_session_needs_new_session() {
        for (status, text, expected) in [
            (Status::SessionExpired, "", RejectReason::NoSession),
            (Status::Unauthorized, "Unknown session", RejectReason::NoSession),
            (Status::Unauthorized, "needs an administrator", RejectReason::Permanent),
            (Status::Error, "session store is full", RejectReason::Permanent),
        ] {
            assert_eq!(
                response_status(status, text, None).execution(),
                Execution::NotExecuted(expected),
                "{status:?} {text}"
            );
        }
    }

    #[test]
    fn execution_follows_from_status_and_detail() {
        let retry_later = Detail { retry_after_ms: 250, ..Default::default() };
        let maybe_done_detail = Detail { maybe_done: true, ..Default::default() };
        // `maybe_done` takes precedence over `retry_after_ms`.
        let maybe_done_with_delay = Detail { maybe_done: true, ..retry_later.clone() };
        let overloaded = RejectReason::Overloaded { retry_after: Duration::from_millis(250) };
        for (status, detail, expected) in [
            (Status::Ok, None, Execution::Executed),
            (Status::NotLeader, None, Execution::NotExecuted(RejectReason::NotLeader)),
            (
                Status::NotLeader,
                Some(&retry_later),
                Execution::NotExecuted(RejectReason::NotLeader),
            ),
            (Status::Overloaded, Some(&retry_later), Execution::NotExecuted(overloaded)),
            // No retry delay, as when the session limit is reached.
            (Status::Overloaded, None, Execution::NotExecuted(RejectReason::Permanent)),
            (Status::TooLate, None, Execution::NotExecuted(RejectReason::Permanent)),
            (Status::Error, None, Execution::NotExecuted(RejectReason::Permanent)),
            (Status::Error, Some(&maybe_done_detail), Execution::Unknown),
            (Status::Overloaded, Some(&maybe_done_with_delay), Execution::Unknown),
        ] {
            assert_eq!(
                response_status(status, "", detail).execution(),
                expected,
                "{status:?} {detail:?}"
            );
        }
        let unknown_status = ResponseStatus { status: 99, text: "", detail: None };
        assert_eq!(
            unknown_status.execution(),
            Execution::NotExecuted(RejectReason::Permanent),
            "an unknown status should count as a permanent rejection"
        );
    }
}
