//! Endpoints that control a workflow run: reschedule, cancel, pause, resume, retry, signal, and
//! approve, reject or complete a step.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::common::{Reschedule, Rescheduled};
use boomerang_model::times::Instant;
use boomerang_model::workflows::control::{
    RunCancellation, RunCancelled, RunRetried, RunRetry, RunSignal, StepCompletion, StepDecision,
};
use boomerang_model::workflows::runs::{Run, RunPath, RunQuery, run_reference, to_json_field};
use boomerang_wire::proto;

use super::runs::run_response;
use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, OptionalJson, Path, Query, ok};

/// The endpoints that use [`OptionalJson`].
#[cfg(test)]
pub(crate) const PATHS_WITH_OPTIONAL_BODY: [&str; 5] = [
    "/v1/runs/{id}/cancel",
    "/v1/runs/{id}/retry",
    "/v1/runs/{id}/signals/{signal}",
    "/v1/runs/{id}/steps/{step}/approve",
    "/v1/runs/{id}/steps/{step}/reject",
];

/// Rejects an empty string, because the protobuf request would treat it as an omitted field, which
/// has a different meaning.
fn not_empty(field: &str, text: Option<String>) -> Result<String, Failure> {
    match text.as_deref() {
        Some("") => Err(Failure::invalid(format!("{field}: must not be empty"))),
        _ => Ok(text.unwrap_or_default()),
    }
}

/// Reschedule a run
///
/// Fails with `too_late` if the run has started or finished.
#[boomerang_openapi::endpoint(
    patch, path = "/v1/runs/{id}", tag = "runs", operation_id = "update_run", params(RunPath, RunQuery), request_body = Reschedule,
    responses((status = 200, description = "The run was rescheduled", body = Rescheduled), ErrorResponses)
)]
pub(crate) async fn update(
    caller: HttpCaller,
    Path(run): Path<RunPath>,
    Query(query): Query<RunQuery>,
    Json(body): Json<Reschedule>,
) -> Result<Response, Failure> {
    let request = body.into_run_message(run_reference(run.id, query.workflow.as_deref())?)?;
    Ok(ok(&Rescheduled { due: Instant(caller.call(request).await?.due_ms) }))
}

/// Cancel a run or a step
///
/// No cancelled step starts after the response is sent, unless the response has `in_progress` set.
/// The `finally` steps still run. Fails with `too_late` if the run or step has already ended with
/// another outcome.
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs/{id}/cancel", tag = "runs", operation_id = "cancel_run", params(RunPath, RunQuery),
    request_body = RunCancellation,
    responses((status = 200, description = "The run or step was cancelled", body = RunCancelled), ErrorResponses)
)]
pub(crate) async fn cancel(
    caller: HttpCaller,
    Path(run): Path<RunPath>,
    Query(query): Query<RunQuery>,
    OptionalJson(body): OptionalJson<RunCancellation>,
) -> Result<Response, Failure> {
    let run_id = run_reference(run.id, query.workflow.as_deref())?;
    let step = not_empty("step", body.step)?;
    let reason = body.reason.unwrap_or_default();
    let cancelled = caller.call(proto::CancelRunRequest { run_id, step, reason }).await?;
    Ok(ok(&RunCancelled::from(cancelled)))
}

/// Pause a run
///
/// No new steps start. Steps that have already started continue.
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs/{id}/pause", tag = "runs", operation_id = "pause_run", params(RunPath, RunQuery),
    responses((status = 200, description = "The paused run", body = Run), ErrorResponses)
)]
pub(crate) async fn pause(
    caller: HttpCaller,
    Path(run): Path<RunPath>,
    Query(query): Query<RunQuery>,
) -> Result<Response, Failure> {
    let run_id = run_reference(run.id, query.workflow.as_deref())?;
    run_response(caller.call(proto::PauseRunRequest { run_id, paused: true }).await?.run)
}

/// Resume a run
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs/{id}/resume", tag = "runs", operation_id = "resume_run", params(RunPath, RunQuery),
    responses((status = 200, description = "The resumed run", body = Run), ErrorResponses)
)]
pub(crate) async fn resume(
    caller: HttpCaller,
    Path(run): Path<RunPath>,
    Query(query): Query<RunQuery>,
) -> Result<Response, Failure> {
    let run_id = run_reference(run.id, query.workflow.as_deref())?;
    run_response(caller.call(proto::PauseRunRequest { run_id, paused: false }).await?.run)
}

/// Retry a run
///
/// Reruns the failed and cancelled steps, all steps that depend on them, and the `finally` steps.
/// Fails with `conflict` unless the run has failed or been cancelled. With `step`, the run may also
/// have succeeded.
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs/{id}/retry", tag = "runs", operation_id = "retry_run", params(RunPath, RunQuery),
    request_body = RunRetry,
    responses((status = 200, description = "The run was restarted", body = RunRetried), ErrorResponses)
)]
pub(crate) async fn retry(
    caller: HttpCaller,
    Path(run): Path<RunPath>,
    Query(query): Query<RunQuery>,
    OptionalJson(body): OptionalJson<RunRetry>,
) -> Result<Response, Failure> {
    let run_id = run_reference(run.id, query.workflow.as_deref())?;
    let request = proto::RetryRunRequest { run_id, step: not_empty("step", body.step)? };
    Ok(ok(&RunRetried::from(caller.call(request).await?)))
}

/// Send a signal to a run
///
/// If no step is waiting for the signal yet, it is stored until one is. If the same signal is sent
/// several times, only the first takes effect.
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs/{id}/signals/{signal}", tag = "runs", operation_id = "signal_run",
    params(RunPath, ("signal" = String, Path, description = "Signal name, as specified by the waiting step", example = "collected"), RunQuery),
    request_body = RunSignal,
    responses((status = 204, description = "The run received the signal"), ErrorResponses)
)]
pub(crate) async fn signal(
    caller: HttpCaller,
    Path((id, signal)): Path<(String, String)>,
    Query(query): Query<RunQuery>,
    OptionalJson(body): OptionalJson<RunSignal>,
) -> Result<StatusCode, Failure> {
    let run_id = run_reference(id, query.workflow.as_deref())?;
    caller
        .call(proto::SignalRunRequest { run_id, signal, payload: to_json_field(body.payload) })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Approve a step
///
/// Fails with `conflict` if the step is not waiting for approval yet, and with `too_late` if it has
/// ended.
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs/{id}/steps/{step}/approve", tag = "runs", operation_id = "approve_step",
    params(RunPath, ("step" = String, Path, description = "Step ID", example = "review"), RunQuery),
    request_body = StepDecision,
    responses((status = 204, description = "The step has succeeded"), ErrorResponses)
)]
pub(crate) async fn approve(
    caller: HttpCaller,
    Path((id, step)): Path<(String, String)>,
    Query(query): Query<RunQuery>,
    OptionalJson(body): OptionalJson<StepDecision>,
) -> Result<StatusCode, Failure> {
    let run_id = run_reference(id, query.workflow.as_deref())?;
    let comment = body.comment.unwrap_or_default();
    caller.call(proto::ApproveStepRequest { run_id, step, approved: true, comment }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Reject a step
///
/// Fails with `conflict` if the step is not waiting for approval yet, and with `too_late` if it has
/// ended.
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs/{id}/steps/{step}/reject", tag = "runs", operation_id = "reject_step",
    params(RunPath, ("step" = String, Path, description = "Step ID", example = "review"), RunQuery),
    request_body = StepDecision,
    responses((status = 204, description = "The step has failed"), ErrorResponses)
)]
pub(crate) async fn reject(
    caller: HttpCaller,
    Path((id, step)): Path<(String, String)>,
    Query(query): Query<RunQuery>,
    OptionalJson(body): OptionalJson<StepDecision>,
) -> Result<StatusCode, Failure> {
    let run_id = run_reference(id, query.workflow.as_deref())?;
    let comment = body.comment.unwrap_or_default();
    caller.call(proto::ApproveStepRequest { run_id, step, approved: false, comment }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Complete a step by its token
///
/// Any client in the namespace that has the step token may call this. If the step is not waiting
/// for its result yet, the result is stored until it is. Fails with `too_late` if the step has
/// ended.
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs/complete", tag = "runs", operation_id = "complete_step", params(NamespaceParam),
    request_body = StepCompletion,
    responses((status = 204, description = "The run received the step's result"), ErrorResponses)
)]
pub(crate) async fn complete(
    caller: HttpCaller,
    Json(body): Json<StepCompletion>,
) -> Result<StatusCode, Failure> {
    let output = to_json_field(body.output);
    let error = not_empty("error", body.error)?;
    caller.call(proto::CompleteStepRequest { token: body.token, output, error }).await?;
    Ok(StatusCode::NO_CONTENT)
}
