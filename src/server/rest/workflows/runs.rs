//! Endpoints that read workflow runs. Those that change a run are in [`super::control`].

use axum::response::Response;
use boomerang_model::workflows::runs::{
    HistoryQuery, Run, RunFilter, RunHistory, RunPath, Runs, StepFilter, StepState, Steps, Wait,
    run_reference,
};
use boomerang_model::{Page, page_cursor, page_limit};
use boomerang_wire::proto;

use crate::rest::auth::caller::HttpCaller;
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{FilterQuery, Path, Query, ok};
use crate::rest::long_poll::{get_workflow_run, wait_ms};

pub(crate) fn run_response(run: Option<proto::Run>) -> Result<Response, Failure> {
    Ok(ok(&Run::from(run.ok_or_else(Failure::incomplete)?)))
}

/// Get a run
#[boomerang_openapi::endpoint(
    get, path = "/v1/runs/{id}", tag = "runs", operation_id = "get_run", params(RunPath, Wait),
    responses((status = 200, description = "The run", body = Run), ErrorResponses)
)]
pub(crate) async fn show(
    caller: HttpCaller,
    Path(run): Path<RunPath>,
    Query(query): Query<Wait>,
) -> Result<Response, Failure> {
    let run_id = run_reference(run.id, query.workflow.as_deref())?;
    let request = proto::GetRunRequest { run_id, wait_ms: wait_ms(query.wait)? };
    run_response(get_workflow_run(&caller, request).await?.run)
}

/// List runs
///
/// Returns the newest first.
#[boomerang_openapi::endpoint(
    get, path = "/v1/runs", tag = "runs", operation_id = "list_runs", params(RunFilter, Page),
    responses((status = 200, description = "A page of runs", body = Runs), ErrorResponses)
)]
pub(crate) async fn list(
    caller: HttpCaller,
    FilterQuery(filter, page): FilterQuery<RunFilter, Page>,
) -> Result<Response, Failure> {
    let (limit, next_token) = page.into_limit_and_token()?;
    let request = proto::ListRunsRequest { limit, next_token, ..filter.into_message() };
    let page = caller.without_redirect().call(request).await?;
    Ok(ok(&Runs {
        runs: page.runs.into_iter().map(Into::into).collect(),
        next: page_cursor(page.next_token),
    }))
}

/// List the steps of a run
///
/// Returns the steps in definition order, and their child steps.
#[boomerang_openapi::endpoint(
    get, path = "/v1/runs/{id}/steps", tag = "runs", operation_id = "list_run_steps", params(RunPath, StepFilter),
    responses((status = 200, description = "A page of steps", body = Steps), ErrorResponses)
)]
pub(crate) async fn steps(
    caller: HttpCaller,
    Path(run): Path<RunPath>,
    Query(filter): Query<StepFilter>,
) -> Result<Response, Failure> {
    let request = proto::ListRunStepsRequest {
        run_id: run_reference(run.id, filter.workflow.as_deref())?,
        step: filter.step.unwrap_or_default(),
        state: filter.state.map_or(0, StepState::number),
        with_outputs: filter.outputs.unwrap_or(false),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = caller.call(request).await?;
    Ok(ok(&Steps {
        steps: page.steps.into_iter().map(Into::into).collect(),
        next: page_cursor(page.next_token),
    }))
}

/// Get the history of a run
///
/// Returns the oldest entries first.
#[boomerang_openapi::endpoint(
    get, path = "/v1/runs/{id}/history", tag = "runs", operation_id = "get_run_history", params(RunPath, HistoryQuery),
    responses((status = 200, description = "A page of history entries", body = RunHistory), ErrorResponses)
)]
pub(crate) async fn history(
    caller: HttpCaller,
    Path(run): Path<RunPath>,
    Query(page): Query<HistoryQuery>,
) -> Result<Response, Failure> {
    let run_id = run_reference(run.id, page.workflow.as_deref())?;
    let limit = page_limit(page.limit)?;
    let next_token = page.cursor.unwrap_or_default();
    let page = caller.call(proto::GetRunHistoryRequest { run_id, limit, next_token }).await?;
    let entries = page.entries.into_iter().map(Into::into).collect();
    Ok(ok(&RunHistory { entries, next: page_cursor(page.next_token) }))
}
