//! Decides whether a request may be resent, and which of several results the caller gets. It uses
//! the rules in [`boomerang_wire::routing`], which the nodes also follow.

use std::time::Duration;

use boomerang_wire::operations::effect;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::Detail;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::{Execution, RejectReason, ResponseStatus};
use boomerang_wire::routing;

use crate::ClientError;
use crate::connection::{ResponseResult, Sent};

/// The longest `retry_after` that the client waits out by itself. A longer delay suggests that the
/// node is not just briefly busy, so the rejection goes to the caller.
pub(super) const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);

/// How to proceed after a response or a transport error.
#[derive(Debug, PartialEq)]
pub(super) enum RetryDecision {
    /// Return the result to the caller.
    Final,
    /// Not executed: the node does not know the session.
    RenewSession,
    /// Not executed: the node is not the leader.
    Redirected(Detail),
    /// Not executed: the node is overloaded.
    Overloaded { retry_after: Duration },
    /// The outcome is unknown, but the request is idempotent.
    Resend,
}

impl RetryDecision {
    pub(super) fn classify(request: &Payload, response: &ResponseResult) -> Self {
        let detail = |response| {
            ResponseStatus::from_payload(response)
                .and_then(|status| status.detail)
                .cloned()
                .unwrap_or_default()
        };
        match response.as_ref().map(|response| (execution_of(response), response)) {
            Ok((Execution::NotExecuted(RejectReason::Overloaded { retry_after }), _)) => {
                RetryDecision::Overloaded { retry_after }
            }
            Ok((Execution::NotExecuted(RejectReason::NoSession), _)) => RetryDecision::RenewSession,
            Ok((Execution::NotExecuted(RejectReason::NotLeader), response)) => {
                RetryDecision::Redirected(detail(response))
            }
            Ok((Execution::Unknown, _)) | Err(ClientError::ConnectionLost { .. })
                if effect(request).is_idempotent() =>
            {
                RetryDecision::Resend
            }
            _ => RetryDecision::Final,
        }
    }

    /// Like [`Self::classify`], but a request with a request ID is also safe to resend.
    pub(super) fn after_attempt(sent: &Sent, response: &ResponseResult) -> Self {
        match Self::classify(&sent.payload, response) {
            _ if sent.unique_id.is_some() && may_reveal_outcome(response) => Self::Resend,
            decision => decision,
        }
    }
}

pub(super) fn execution_of(response: &Payload) -> Execution {
    // A payload that is not a response is never retried. The caller reports the protocol error.
    ResponseStatus::from_payload(response)
        .map_or(Execution::NotExecuted(RejectReason::Permanent), |status| status.execution())
}

/// The result for the caller: an earlier unknown outcome, unless `response` shows an execution.
pub(super) fn final_result(
    response: ResponseResult,
    unknown_outcome: Option<ResponseResult>,
) -> ResponseResult {
    let is_executed = |response: &ResponseResult| {
        response.as_ref().is_ok_and(|response| execution_of(response) == Execution::Executed)
    };
    routing::final_response(response, is_executed, unknown_outcome)
}

pub(super) fn depends_on_state(response: &ResponseResult) -> bool {
    let status = response.as_ref().ok().and_then(ResponseStatus::from_payload);
    status.and_then(|status| Code::from_status(&status)).is_some_and(Code::depends_on_state)
}

/// Whether the outcome is unknown, and a copy with the same request ID may reveal it.
fn may_reveal_outcome(response: &ResponseResult) -> bool {
    let Ok(response) = response else {
        return matches!(response, Err(ClientError::ConnectionLost { .. }));
    };
    let detail = ResponseStatus::from_payload(response).and_then(|status| status.detail);
    let retry_after = Duration::from_millis(detail.map_or(0, |detail| detail.retry_after_ms));
    execution_of(response) == Execution::Unknown && retry_after <= RETRY_AFTER_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake;
    use boomerang_wire::proto::{self, Status};

    #[test]
    fn only_idempotent_requests_are_resent() {
        let keyed = proto::Task { idempotency_key: "k".into(), ..Default::default() };
        let keyed = Payload::RegistrationRequest(keyed);
        let unkeyed = Payload::RegistrationRequest(proto::Task::default());
        let cancel = Payload::CancellationRequest(proto::CancellationRequest::default());
        let get = Payload::GetTaskRequest(proto::GetTaskRequest::default());
        let lost =
            || Err(ClientError::ConnectionLost { address: "h:1".into(), reason: "reset".into() });
        let error_response = |detail| {
            let status = Status::Error.into();
            Ok(Payload::CancellationResponse(proto::CancellationResponse {
                status,
                detail,
                ..Default::default()
            }))
        };
        for (request, retryable) in
            [(&keyed, true), (&unkeyed, false), (&cancel, false), (&get, true)]
        {
            let expected = if retryable { RetryDecision::Resend } else { RetryDecision::Final };
            assert_eq!(RetryDecision::classify(request, &lost()), expected, "{request:?}");
            let response = error_response(Some(Detail { maybe_done: true, ..Default::default() }));
            assert_eq!(RetryDecision::classify(request, &response), expected, "{request:?}");
            assert_eq!(
                RetryDecision::classify(request, &error_response(None)),
                RetryDecision::Final
            );
            let timed_out = Err(ClientError::Timeout { after: Duration::ZERO });
            assert_eq!(
                RetryDecision::classify(request, &timed_out),
                RetryDecision::Final,
                "a timeout should be final, because no time is left to retry"
            );
            let expired = Ok(fake::rejection(Status::SessionExpired, "gone"));
            assert_eq!(RetryDecision::classify(request, &expired), RetryDecision::RenewSession);
        }
    }

    #[test]
    fn rejection_after_lost_response_leaves_outcome_unknown() {
        let lost =
            || Err(ClientError::ConnectionLost { address: "h:1".into(), reason: "reset".into() });
        let rejected = || Ok(fake::rejection(Status::NotLeader, "no leader"));
        assert!(final_result(rejected(), Some(lost())).unwrap_err().is_unknown());
        assert!(final_result(Err(ClientError::Closed), Some(lost())).unwrap_err().is_unknown());
        assert_eq!(final_result(Ok(fake::created(7)), Some(lost())).unwrap(), fake::created(7));
        assert_eq!(final_result(rejected(), None).unwrap(), rejected().unwrap());
    }
}
