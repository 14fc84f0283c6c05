//! Cancellations, retries, signals and approvals of workflow runs.

use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::json::given;

/// What is cancelled, and why
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"reason": "the order was withdrawn"}))]
pub struct WorkflowCancellation {
    /// Only this step with its children; the whole run unless given
    pub step: Option<String>,
    /// At most 1,024 bytes
    pub reason: Option<String>,
}

/// The steps that were cancelled. The lists may be cut short; the counts are of all
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkflowCancelled {
    /// They have not left, and never will
    pub not_begun: Vec<String>,
    /// An attempt may have reached its receiver or worker
    pub may_be_out: Vec<String>,
    pub not_begun_count: u32,
    pub may_be_out_count: u32,
}

impl From<proto::CancelWorkflowRunResponse> for WorkflowCancelled {
    fn from(response: proto::CancelWorkflowRunResponse) -> Self {
        let proto::CancelWorkflowRunResponse { not_begun, may_be_out, not_begun_count, may_be_out_count, .. } =
            response;
        Self { not_begun, may_be_out, not_begun_count, may_be_out_count }
    }
}

/// From where a run is taken up
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"step": "doze"}))]
pub struct WorkflowRetry {
    /// This step and all that follows it run again as well, even if they have succeeded
    pub step: Option<String>,
}

/// What a signal carries
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"payload": {"parcel": 7}}))]
pub struct WorkflowSignal {
    /// The output of the step that waits for it; at most 64 KiB
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
}

/// What is recorded with a decision, besides who has made it
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"comment": "checked by phone"}))]
pub struct StepDecision {
    /// At most 1,024 bytes
    pub comment: Option<String>,
}

/// The end of a step that waits for its token
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "01a1fcdf-d301-7000-838b-2ee828ed8c5d.0.0", "output": {"paid": true}}))]
pub struct StepCompletion {
    /// As another step has handed it out. It is not part of the path, which proxies log
    pub token: String,
    /// At most 64 KiB
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    pub output: Option<Box<RawValue>>,
    /// If given, the step fails for this reason; at most 1,024 bytes
    pub error: Option<String>,
}
