//! API errors: a code, a message and optional details. The code determines what the caller can do
//! about the error; see [`Code::advice`].

use std::fmt::Display;
use std::time::Duration;

use boomerang_base::budget::Exhausted;
use boomerang_cluster::ControlError;
use boomerang_core::Invalid;
use boomerang_dispatch::propose::ProposeError;
use boomerang_dispatch::propose::calendar::PlanError;
use boomerang_schema::StoreError;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::Detail;
use boomerang_wire::responses::{Rejection, ResponseMessage, ResponseStatus};

/// Retry delay suggested to a caller whose share of a budget is in use.
const EXHAUSTED_RETRY: Duration = Duration::from_millis(250);

/// An API error, before a transport encodes it for the caller.
#[derive(Debug, Clone)]
pub struct Problem {
    pub code: Code,
    pub text: String,
    pub detail: Option<Detail>,
}

impl Problem {
    pub fn new(code: Code, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), detail: None }
    }

    fn with_detail(code: Code, text: impl Into<String>, detail: Detail) -> Self {
        Self { code, text: text.into(), detail: Some(detail) }
    }

    /// `field` is a path in the names of `client.proto`. See [`Invalid`].
    pub fn invalid(field: impl Display, reason: impl Display) -> Self {
        Invalid::new(field, reason).into()
    }

    /// The request is invalid, but no single field is at fault.
    pub fn malformed(text: impl Into<String>) -> Self {
        Self::new(Code::InvalidRequest, text)
    }

    /// The parts of a validation error that names a field.
    pub fn invalid_field(&self) -> Option<Invalid> {
        self.detail.as_ref()?.invalid.clone().map(|invalid| (*invalid).into())
    }

    /// Changes the path of a validation error. Returns any other error as it is.
    pub fn map_invalid(self, change: impl FnOnce(Invalid) -> Invalid) -> Self {
        self.invalid_field().map_or(self, |invalid| change(invalid).into())
    }

    /// Attributes the error to the part of the request at `path`.
    pub(crate) fn within(self, path: &str) -> Self {
        match self.invalid_field() {
            Some(invalid) => invalid.within(path).into(),
            None if self.code == Code::InvalidRequest => Self::invalid(path, self.text),
            None => Self { text: format!("{path}: {}", self.text), ..self },
        }
    }

    pub fn unauthorized(text: impl Into<String>) -> Self {
        Self::new(Code::Unauthorized, text)
    }

    /// The request came too late, because a delivery attempt of the task may already be in flight.
    /// `consequence` tells the caller what effect the request had, if any.
    pub fn too_late(occurrence: u64, attempt: u32, consequence: &str) -> Self {
        let text = format!(
            "too late: attempt {attempt} of occurrence {occurrence} may be in flight; \
             {consequence}"
        );
        Self::with_detail(Code::TooLate, text, Detail { occurrence, attempt, ..Default::default() })
    }

    /// The task's current version, `version`, is not the one that the request expected.
    pub(crate) fn conflict(version: u64) -> Self {
        let text = format!("the task has version {version}; nothing was changed");
        Self::with_detail(Code::Conflict, text, Detail { version, ..Default::default() })
    }

    /// The job lease has expired, or the lease token does not match it.
    pub fn stale_lease(text: impl Into<String>) -> Self {
        Self::with_detail(
            Code::StaleLease,
            text,
            Detail { stale_lease: true, ..Default::default() },
        )
    }

    /// This node does not lead the request's shard. `detail` identifies the current leader, if it
    /// is known.
    pub(crate) fn not_leader(text: impl Into<String>, detail: Detail) -> Self {
        Self::with_detail(Code::NotLeader, text, detail)
    }

    /// The outcome is unknown: the request may have been executed.
    pub fn maybe_done(text: impl Into<String>) -> Self {
        Self::with_detail(Code::MaybeDone, text, Detail { maybe_done: true, ..Default::default() })
    }

    /// The request was not executed for lack of capacity. The caller should wait for `retry_after`
    /// before retrying.
    pub fn overloaded(text: impl Into<String>, retry_after: Duration) -> Self {
        let retry_after_ms = u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX).max(1);
        Self::with_detail(Code::Overloaded, text, Detail { retry_after_ms, ..Default::default() })
    }

    pub fn is_not_leader(&self) -> bool {
        self.code == Code::NotLeader
    }

    /// Converts another node's error response to a `Problem`, and passes a successful response
    /// through.
    pub fn check_response<A: ResponseMessage>(response: A) -> Result<A, Self> {
        Self::from_status(&response.response_status()).map_or(Ok(response), Err)
    }

    /// `None` if the status is a success.
    pub(crate) fn from_status(status: &ResponseStatus<'_>) -> Option<Self> {
        let code = Code::from_status(status)?;
        Some(Self { code, text: status.text.to_owned(), detail: status.detail.cloned() })
    }
}

impl From<Problem> for Rejection {
    fn from(problem: Problem) -> Self {
        Self { status: problem.code.status(), text: problem.text, detail: problem.detail }
    }
}

impl From<Invalid> for Problem {
    fn from(invalid: Invalid) -> Self {
        let text = invalid.to_string();
        if invalid.path().is_none() {
            return Self::malformed(text);
        }
        let detail = Detail { invalid: Some(Box::new(invalid.into())), ..Default::default() };
        Self::with_detail(Code::InvalidRequest, text, detail)
    }
}

impl From<Exhausted> for Problem {
    fn from(error: Exhausted) -> Self {
        Self::overloaded(format!("{error}; retry later"), EXHAUSTED_RETRY)
    }
}

impl From<PlanError> for Problem {
    fn from(error: PlanError) -> Self {
        match error {
            PlanError::Store(error) => error.into(),
            PlanError::Invalid(invalid) => invalid.into(),
        }
    }
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        tracing::error!(%error, "store read failed");
        Self::new(Code::Failed, "the node cannot read its store")
    }
}

impl From<ControlError> for Problem {
    fn from(error: ControlError) -> Self {
        let code = match error {
            ControlError::UnknownNode(_) => Code::NotFound,
            ControlError::LastNode(_)
            | ControlError::CannotMove(_)
            | ControlError::Fixed
            | ControlError::SingleNode => Code::InvalidRequest,
            ControlError::Moving(_)
            | ControlError::StillRunning(_)
            | ControlError::StillAssigned(_) => Code::Conflict,
            ControlError::NotRegistered | ControlError::Etcd(_) => Code::Failed,
        };
        Self::new(code, error.to_string())
    }
}

impl From<ProposeError> for Problem {
    fn from(error: ProposeError) -> Self {
        let text = error.to_string();
        match error {
            ProposeError::NotLeader { group } => {
                let shard = group.shard().map_or(0, |shard| u32::from(shard.0));
                Self::not_leader(text, Detail { shard, ..Default::default() })
            }
            ProposeError::Overloaded { retry_after_ms, .. } => {
                Self::overloaded(text, Duration::from_millis(retry_after_ms))
            }
            ProposeError::Unknown | ProposeError::Stopping => Self::maybe_done(text),
            ProposeError::UpgradeRequired(_) | ProposeError::Erasing => {
                Self::new(Code::Conflict, text)
            }
        }
    }
}
