//! Cancellations, retries, signals and approvals of workflow runs.

use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::ToSchema;
use crate::json::keep_null;
use crate::times::Instant;
use crate::workflows::runs::RunState;

/// Request to cancel a run or one of its steps
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"reason": "the order was withdrawn"}))]
pub struct RunCancellation {
    /// Cancel only this step and its child steps. Default: the whole run
    pub step: Option<String>,
    /// Reason for the cancellation, up to 1,024 bytes
    pub reason: Option<String>,
}

/// Result of cancelling a run or a step. The lists may be truncated, but the counts are complete
#[derive(Debug, Serialize, ToSchema)]
pub struct RunCancelled {
    /// The run's state, which is `running` until its compensations and `finally` step have finished
    pub state: RunState,
    /// Whether a step may still be executing or may have been delivered
    pub in_flight: bool,
    /// Steps that were not dispatched and never will be
    pub not_started: Vec<String>,
    /// Steps that may be in flight: an attempt may have reached its receiver or worker
    pub possibly_in_flight: Vec<String>,
    pub not_started_count: u32,
    pub possibly_in_flight_count: u32,
    /// True if the cancellation is durable but had not reached every step within five seconds. The
    /// lists and counts are then empty; repeat the request to get them
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub in_progress: bool,
}

impl From<proto::CancelRunResponse> for RunCancelled {
    fn from(response: proto::CancelRunResponse) -> Self {
        let state = response.state().into();
        let proto::CancelRunResponse {
            not_started,
            possibly_in_flight,
            not_started_count,
            possibly_in_flight_count,
            in_progress,
            in_flight,
            ..
        } = response;
        Self {
            state,
            in_flight,
            not_started,
            possibly_in_flight,
            not_started_count,
            possibly_in_flight_count,
            in_progress,
        }
    }
}

/// Request to retry a run
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"step": "doze"}))]
pub struct RunRetry {
    /// Also rerun this step and all steps that depend on it, even if they succeeded
    pub step: Option<String>,
}

/// Result of retrying a run
#[derive(Debug, Serialize, ToSchema)]
pub struct RunRetried {
    pub state: RunState,
    pub due: Instant,
}

impl From<proto::RetryRunResponse> for RunRetried {
    fn from(response: proto::RetryRunResponse) -> Self {
        Self { state: response.state().into(), due: Instant(response.due_ms) }
    }
}

/// A signal sent to a run
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"payload": {"parcel": 7}}))]
pub struct RunSignal {
    /// Becomes the output of the step that waits for the signal. Up to 64 KiB
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
}

/// Details of an approval or rejection. The deciding client is recorded automatically
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"comment": "checked by phone"}))]
pub struct StepDecision {
    /// Comment stored with the decision, up to 1,024 bytes
    pub comment: Option<String>,
}

/// Request to complete a step that is waiting on a step token
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "01a1fcdf-d301-7000-838b-2ee828ed8c5d.0.0", "output": {"paid": true}}))]
pub struct StepCompletion {
    /// Step token, which another step of the run passed on as `{{steps.ID.token}}`. It is sent in
    /// the body because proxies log URL paths
    pub token: String,
    /// Output of the step, up to 64 KiB
    #[serde(default, deserialize_with = "keep_null")]
    #[schema(value_type = Option<Value>)]
    pub output: Option<Box<RawValue>>,
    /// If set, the step fails with this reason. Up to 1,024 bytes
    pub error: Option<String>,
}
