//! What can be done to a run of a workflow.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::workflows::control::{
    StepCompletion, StepDecision, WorkflowCancellation, WorkflowCancelled, WorkflowRetry, WorkflowSignal,
};
use boomerang_model::workflows::runs::{RunPath, WorkflowRun, text_of};
use boomerang_wire::proto;

use super::runs::shown;
use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, ok};

/// The text of a field whose absence means something else, as an empty text does in a message.
fn not_empty(field: &str, text: Option<String>) -> Result<String, Failure> {
    match text.as_deref() {
        Some("") => Err(Failure::invalid(format!("{field}: is empty"))),
        _ => Ok(text.unwrap_or_default()),
    }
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
    asker: HttpCaller,
    Path(run): Path<RunPath>,
    Json(body): Json<WorkflowCancellation>,
) -> Result<Response, Failure> {
    let (step, reason) = (not_empty("step", body.step)?, body.reason.unwrap_or_default());
    let cancelled = asker.ask(proto::CancelWorkflowRunRequest { run_id: run.id, step, reason }).await?;
    Ok(ok(&WorkflowCancelled::from(cancelled)))
}

/// Pause a run
///
/// No further step begins; those that have begun go on.
#[utoipa::path(
    post, path = "/v1/runs/{id}/pause", tag = "runs", operation_id = "pause_workflow_run", params(RunPath, Where),
    responses((status = 200, description = "It is paused", body = WorkflowRun), Refusals)
)]
pub(crate) async fn pause(asker: HttpCaller, Path(run): Path<RunPath>) -> Result<Response, Failure> {
    shown(asker.ask(proto::PauseWorkflowRunRequest { run_id: run.id, paused: true }).await?.run)
}

/// Resume a run
#[utoipa::path(
    post, path = "/v1/runs/{id}/resume", tag = "runs", operation_id = "resume_workflow_run", params(RunPath, Where),
    responses((status = 200, description = "It goes on", body = WorkflowRun), Refusals)
)]
pub(crate) async fn resume(asker: HttpCaller, Path(run): Path<RunPath>) -> Result<Response, Failure> {
    shown(asker.ask(proto::PauseWorkflowRunRequest { run_id: run.id, paused: false }).await?.run)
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
    asker: HttpCaller,
    Path(run): Path<RunPath>,
    Json(body): Json<WorkflowRetry>,
) -> Result<Response, Failure> {
    let request = proto::RetryWorkflowRunRequest { run_id: run.id, step: not_empty("step", body.step)? };
    shown(asker.ask(request).await?.run)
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
    asker: HttpCaller,
    Path((run_id, signal)): Path<(String, String)>,
    Json(body): Json<WorkflowSignal>,
) -> Result<StatusCode, Failure> {
    asker.ask(proto::SignalWorkflowRunRequest { run_id, signal, payload: text_of(body.payload) }).await?;
    Ok(StatusCode::NO_CONTENT)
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
    asker: HttpCaller,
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
    asker: HttpCaller,
    Path((run_id, step)): Path<(String, String)>,
    Json(body): Json<StepDecision>,
) -> Result<StatusCode, Failure> {
    let comment = body.comment.unwrap_or_default();
    asker.ask(proto::ApproveStepRequest { run_id, step, approved: false, comment }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Complete a step by its token
///
/// For any client of the namespace that has the token. What comes before the step waits is kept. `too_late`: the step has ended.
#[utoipa::path(
    post, path = "/v1/runs/complete", tag = "runs", operation_id = "complete_step", params(Where),
    request_body = StepCompletion,
    responses((status = 204, description = "The run has it"), Refusals)
)]
pub(crate) async fn complete(asker: HttpCaller, Json(body): Json<StepCompletion>) -> Result<StatusCode, Failure> {
    let (output, error) = (text_of(body.output), not_empty("error", body.error)?);
    asker.ask(proto::CompleteStepRequest { token: body.token, output, error }).await?;
    Ok(StatusCode::NO_CONTENT)
}
