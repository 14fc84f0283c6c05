//! The table of API error codes. Each has a stable name, a protobuf status, and advice for the
//! caller.

use crate::proto::Status;
use crate::responses::ResponseStatus;

macro_rules! problems {
    ($($(#[doc = $doc:literal])+ $code:ident = $name:literal, $status:ident, $advice:literal;)*) => {
        /// An API error code. Errors share a code if the caller should handle them in the same way.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Code {
            $($(#[doc = $doc])+ $code,)*
        }

        impl Code {
            /// All error codes.
            pub const ALL: &[Code] = &[$(Code::$code),*];

            /// The stable, machine-readable name.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Code::$code => $name,)*
                }
            }

            /// The protobuf status. Several codes may share one.
            pub const fn status(self) -> Status {
                match self {
                    $(Code::$code => Status::$status,)*
                }
            }

            /// What the caller should do, in lowercase and without a final period.
            pub const fn advice(self) -> &'static str {
                match self {
                    $(Code::$code => $advice,)*
                }
            }
        }
    };
}

problems! {
    /// The request is invalid and will always be rejected.
    InvalidRequest = "invalid_request", InvalidRequest, "correct the request and send it again";
    /// The caller is not authenticated, or lacks permission.
    Unauthorized = "unauthorized", Unauthorized, "use credentials that have permission for this request";
    /// The session has expired. The request was not executed.
    SessionExpired = "session_expired", SessionExpired, "open a new session and retry";
    /// The object does not exist, or is not visible to the caller.
    NotFound = "not_found", NotFound, "check the name or ID, and the namespace";
    /// The change came too late, because an attempt of the task may already be in flight.
    TooLate = "too_late", TooLate, "wait for the attempt to finish, then retry if still needed";
    /// The object has changed since it was read.
    Conflict = "conflict", Conflict, "read the current state, then retry if still needed";
    /// The job's lease has expired, or the token is not for its current lease. Nothing was changed.
    StaleLease = "stale_lease", Conflict, "stop working on the job: this worker no longer holds its lease";
    /// The shard has another leader, or none. The request was not executed.
    NotLeader = "not_leader", NotLeader, "retry on the indicated leader, or else on another node, or in half a second";
    /// The node is temporarily out of capacity. The request was not executed.
    Overloaded = "overloaded", Overloaded, "retry after the indicated delay";
    /// A limit has been reached, and retries will fail until resources are released. The request
    /// was not executed.
    LimitReached = "limit_reached", Overloaded, "remove what is no longer needed, or have the limit raised";
    /// It is unknown whether the request was executed.
    MaybeDone = "maybe_done", Error, "check whether the request took effect before retrying, or use an idempotency key";
    /// An internal error occurred on the node.
    Failed = "failed", Error, "check the node's log for the cause";
}

impl Code {
    /// Whether the cluster was busy or electing a leader, so that retrying an idempotent request
    /// may soon succeed.
    pub fn is_transient(self) -> bool {
        matches!(self, Code::NotLeader | Code::Overloaded | Code::MaybeDone)
    }

    /// Whether the shard's state has caused the error. For a request with a request ID, it is then
    /// the result of every copy.
    pub fn depends_on_state(self) -> bool {
        matches!(self, Self::NotFound | Self::TooLate | Self::Conflict)
    }

    /// Returns the error code of a response, or `None` on success.
    pub fn from_status(response: &ResponseStatus<'_>) -> Option<Self> {
        let detail = response.detail;
        let is_temporary =
            detail.is_some_and(|detail| detail.retry_after_ms > 0 && detail.used_up == 0);
        Some(match Status::try_from(response.status) {
            Ok(Status::Ok) => return None,
            _ if detail.is_some_and(|detail| detail.maybe_done) => Code::MaybeDone,
            Ok(Status::InvalidRequest) => Code::InvalidRequest,
            Ok(Status::Unauthorized) => Code::Unauthorized,
            Ok(Status::SessionExpired) => Code::SessionExpired,
            Ok(Status::NotFound) => Code::NotFound,
            Ok(Status::TooLate) => Code::TooLate,
            Ok(Status::Conflict) if detail.is_some_and(|detail| detail.stale_lease) => {
                Code::StaleLease
            }
            Ok(Status::Conflict) => Code::Conflict,
            Ok(Status::NotLeader) => Code::NotLeader,
            Ok(Status::Overloaded) if is_temporary => Code::Overloaded,
            Ok(Status::Overloaded) => Code::LimitReached,
            Ok(Status::Error) | Err(_) => Code::Failed,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::proto::Detail;

    #[test]
    fn code_is_recovered_from_response() {
        for code in Code::ALL {
            let detail = Detail {
                maybe_done: *code == Code::MaybeDone,
                stale_lease: *code == Code::StaleLease,
                retry_after_ms: if *code == Code::Overloaded { 50 } else { 0 },
                ..Default::default()
            };
            let response =
                ResponseStatus { status: code.status().into(), text: "", detail: Some(&detail) };
            assert_eq!(Code::from_status(&response), Some(*code));
        }
        assert_eq!(
            Code::from_status(&ResponseStatus {
                status: Status::Ok.into(),
                text: "",
                detail: None
            }),
            None
        );
        let unknown_status = ResponseStatus { status: 99, text: "", detail: None };
        assert_eq!(Code::from_status(&unknown_status), Some(Code::Failed));
    }

    #[test]
    fn codes_have_unique_names_and_advice() {
        let names: HashSet<&str> = Code::ALL.iter().map(|code| code.name()).collect();
        assert_eq!(names.len(), Code::ALL.len());
        for code in Code::ALL {
            assert!(
                code.name().bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'),
                "{code:?}"
            );
            assert!(!code.advice().is_empty() && !code.advice().ends_with('.'), "{code:?}");
        }
    }
}
