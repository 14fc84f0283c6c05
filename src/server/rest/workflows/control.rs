//! What can be done to a run of a workflow.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::response::{WorkflowRun, text_of};
use super::runs::{RunPath, shown};
use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, ok};
use crate::rest::tasks::request::given;

/// The text of a field whose absence means something else, as an empty text does in a message.
fn not_empty(field: &str, text: Option<String>) -> Result<String, Failure> {
    match text.as_deref() {
        Some("") => Err(Failure::invalid(format!("{field}: is empty"))),
        _ => Ok(text.unwrap_or_default()),
    }
}

/// What is cancelled, and why
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"reason": "the order was withdrawn"}))]
pub(crate) struct WorkflowCancellation {
    /// Only this step with its children; the whole run unless given
    step: Option<String>,
    /// At most 1,024 bytes
    reason: Option<String>,
}

/// The steps that were cancelled. The lists may be cut short; the counts are of all
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct WorkflowCancelled {
    /// They have not left, and never will
    not_begun: Vec<String>,
    /// An attempt may have reached its receiver or worker
    may_be_out: Vec<String>,
    not_begun_count: u32,
    may_be_out_count: u32,
}

/// Cancel a run or a step
///
/// After the answer, nothing of what was cancelled begins; `finally` still runs. `too_late`: it has ended otherwise.
#[utoipa::path(
    post, path = "/v1/runs/{id}/cancel", tag = "runs", operation_id = "cancel_workflow_run", params(RunPath, Where),
    request_body = WorkflowCancellation,
    responses((status = 200, description = "It is cancelled", body = WorkflowCancelled), Refusals)
)]
pub(crate) async fn cancel(
    asker: Asker,
    Path(run): Path<RunPath>,
    Json(body): Json<WorkflowCancellation>,
) -> Result<Response, Failure> {
    let (step, reason) = (not_empty("step", body.step)?, body.reason.unwrap_or_default());
    let proto::CancelWorkflowRunResponse { not_begun, may_be_out, not_begun_count, may_be_out_count, .. } =
        asker.ask(proto::CancelWorkflowRunRequest { run_id: run.id, step, reason }).await?;
    Ok(ok(&WorkflowCancelled { not_begun, may_be_out, not_begun_count, may_be_out_count }))
}

/// Pause a run
///
/// No further step begins; those that have begun go on.
#[utoipa::path(
    post, path = "/v1/runs/{id}/pause", tag = "runs", operation_id = "pause_workflow_run", params(RunPath, Where),
    responses((status = 200, description = "It is paused", body = WorkflowRun), Refusals)
)]
pub(crate) async fn pause(asker: Asker, Path(run): Path<RunPath>) -> Result<Response, Failure> {
    shown(asker.ask(proto::PauseWorkflowRunRequest { run_id: run.id, paused: true }).await?.run)
}

/// Resume a run
#[utoipa::path(
    post, path = "/v1/runs/{id}/resume", tag = "runs", operation_id = "resume_workflow_run", params(RunPath, Where),
    responses((status = 200, description = "It goes on", body = WorkflowRun), Refusals)
)]
pub(crate) async fn resume(asker: Asker, Path(run): Path<RunPath>) -> Result<Response, Failure> {
    shown(asker.ask(proto::PauseWorkflowRunRequest { run_id: run.id, paused: false }).await?.run)
}

/// From where a run is taken up
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"step": "doze"}))]
pub(crate) struct WorkflowRetry {
    /// This step and all that follows it run again as well, even if they have succeeded
    step: Option<String>,
}

/// Retry a run
///
/// Failed and cancelled steps run again, with all that follows them and `finally`. `conflict`: the run has not ended.
#[utoipa::path(
    post, path = "/v1/runs/{id}/retry", tag = "runs", operation_id = "retry_workflow_run", params(RunPath, Where),
    request_body = WorkflowRetry,
    responses((status = 200, description = "It goes on", body = WorkflowRun), Refusals)
)]
pub(crate) async fn retry(
    asker: Asker,
    Path(run): Path<RunPath>,
    Json(body): Json<WorkflowRetry>,
) -> Result<Response, Failure> {
    let request = proto::RetryWorkflowRunRequest { run_id: run.id, step: not_empty("step", body.step)? };
    shown(asker.ask(request).await?.run)
}

/// What a signal carries
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"payload": {"parcel": 7}}))]
pub(crate) struct WorkflowSignal {
    /// The output of the step that waits for it; at most 64 KiB
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    payload: Option<Box<RawValue>>,
}

/// Send a signal to a run
///
/// One that comes before its step waits is kept. The first one counts.
#[utoipa::path(
    post, path = "/v1/runs/{id}/signals/{signal}", tag = "runs", operation_id = "signal_workflow_run",
    params(RunPath, ("signal" = String, Path, description = "As a step names it", example = "collected"), Where),
    request_body = WorkflowSignal,
    responses((status = 204, description = "The run has it"), Refusals)
)]
pub(crate) async fn signal(
    asker: Asker,
    Path((run_id, signal)): Path<(String, String)>,
    Json(body): Json<WorkflowSignal>,
) -> Result<StatusCode, Failure> {
    asker.ask(proto::SignalWorkflowRunRequest { run_id, signal, payload: text_of(body.payload) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// What is recorded with a decision, besides who has made it
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"comment": "checked by phone"}))]
pub(crate) struct StepDecision {
    /// At most 1,024 bytes
    comment: Option<String>,
}

/// Approve a step
///
/// `conflict`: it does not wait for an approval yet. `too_late`: it has ended.
#[utoipa::path(
    post, path = "/v1/runs/{id}/steps/{step}/approve", tag = "runs", operation_id = "approve_step",
    params(RunPath, ("step" = String, Path, description = "Its id", example = "review"), Where),
    request_body = StepDecision,
    responses((status = 204, description = "The step has succeeded"), Refusals)
)]
pub(crate) async fn approve(
    asker: Asker,
    Path((run_id, step)): Path<(String, String)>,
    Json(body): Json<StepDecision>,
) -> Result<StatusCode, Failure> {
    let comment = body.comment.unwrap_or_default();
    asker.ask(proto::ApproveStepRequest { run_id, step, approved: true, comment }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Reject a step
///
/// `conflict`: it does not wait for an approval yet. `too_late`: it has ended.
#[utoipa::path(
    post, path = "/v1/runs/{id}/steps/{step}/reject", tag = "runs", operation_id = "reject_step",
    params(RunPath, ("step" = String, Path, description = "Its id", example = "review"), Where),
    request_body = StepDecision,
    responses((status = 204, description = "The step has failed"), Refusals)
)]
pub(crate) async fn reject(
    asker: Asker,
    Path((run_id, step)): Path<(String, String)>,
    Json(body): Json<StepDecision>,
) -> Result<StatusCode, Failure> {
    let comment = body.comment.unwrap_or_default();
    asker.ask(proto::ApproveStepRequest { run_id, step, approved: false, comment }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The end of a step that waits for its token
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "01a1fcdf-d301-7000-838b-2ee828ed8c5d.0.0", "output": {"paid": true}}))]
pub(crate) struct StepCompletion {
    /// As another step has handed it out. It is not part of the path, which proxies log
    token: String,
    /// At most 64 KiB
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    output: Option<Box<RawValue>>,
    /// If given, the step fails for this reason; at most 1,024 bytes
    error: Option<String>,
}

/// Complete a step by its token
///
/// For any client of the namespace that has the token. What comes before the step waits is kept. `too_late`: the step has ended.
#[utoipa::path(
    post, path = "/v1/runs/complete", tag = "runs", operation_id = "complete_step", params(Where),
    request_body = StepCompletion,
    responses((status = 204, description = "The run has it"), Refusals)
)]
pub(crate) async fn complete(asker: Asker, Json(body): Json<StepCompletion>) -> Result<StatusCode, Failure> {
    let (output, error) = (text_of(body.output), not_empty("error", body.error)?);
    asker.ask(proto::CompleteStepRequest { token: body.token, output, error }).await?;
    Ok(StatusCode::NO_CONTENT)
}
