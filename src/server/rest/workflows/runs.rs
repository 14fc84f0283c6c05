//! Endpoints that read workflow runs. Those that change a run are in [`super::control`].

use axum::response::Response;
use boomerang_model::workflows::runs::{
    RunFilter, RunPath, StepFilter, Wait, WorkflowHistory, WorkflowRun, WorkflowRunState, WorkflowRuns,
    WorkflowStepState, WorkflowSteps,
};
use boomerang_model::{Page, next_of, page_limit};
use boomerang_wire::proto;

use crate::rest::auth::caller::HttpCaller;
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Path, Query, ok};
use crate::rest::long_poll::{get_workflow_run, wait_ms};

pub(crate) fn shown(run: Option<proto::WorkflowRun>) -> Result<Response, Failure> {
    Ok(ok(&WorkflowRun::from(run.ok_or_else(Failure::incomplete)?)))
}

/// Show a run
#[utoipa::path(
    get, path = "/v1/runs/{id}", tag = "runs", operation_id = "get_workflow_run", params(RunPath, Wait),
    responses((status = 200, description = "As it stands now", body = WorkflowRun), Refusals)
)]
pub(crate) async fn show(
    asker: HttpCaller,
    Path(run): Path<RunPath>,
    Query(query): Query<Wait>,
) -> Result<Response, Failure> {
    let request = proto::GetWorkflowRunRequest { run_id: run.id, wait_ms: wait_ms(query.wait)? };
    shown(get_workflow_run(&asker, request).await?.run)
}

/// List runs
///
/// Newest first.
#[utoipa::path(
    get, path = "/v1/runs", tag = "runs", operation_id = "list_workflow_runs", params(RunFilter),
    responses((status = 200, description = "A page of them", body = WorkflowRuns), Refusals)
)]
pub(crate) async fn list(asker: HttpCaller, Query(filter): Query<RunFilter>) -> Result<Response, Failure> {
    let request = proto::ListWorkflowRunsRequest {
        workflow: filter.workflow.unwrap_or_default(),
        state: filter.state.map_or(0, WorkflowRunState::number),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = asker.of_many().ask_for_page(request).await?;
    Ok(ok(&WorkflowRuns { runs: page.runs.into_iter().map(Into::into).collect(), next: next_of(page.next_token) }))
}

/// List the steps of a run
///
/// Those of the definition in their order, and their children.
#[utoipa::path(
    get, path = "/v1/runs/{id}/steps", tag = "runs", operation_id = "list_workflow_steps", params(RunPath, StepFilter),
    responses((status = 200, description = "A page of them", body = WorkflowSteps), Refusals)
)]
pub(crate) async fn steps(
    asker: HttpCaller,
    Path(run): Path<RunPath>,
    Query(filter): Query<StepFilter>,
) -> Result<Response, Failure> {
    let request = proto::ListWorkflowStepsRequest {
        run_id: run.id,
        step: filter.step.unwrap_or_default(),
        state: filter.state.map_or(0, WorkflowStepState::number),
        with_outputs: filter.outputs.unwrap_or(false),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = asker.ask_for_page(request).await?;
    Ok(ok(&WorkflowSteps { steps: page.steps.into_iter().map(Into::into).collect(), next: next_of(page.next_token) }))
}

/// Show the history of a run
///
/// Oldest first.
#[utoipa::path(
    get, path = "/v1/runs/{id}/history", tag = "runs", operation_id = "get_workflow_history", params(RunPath, Page),
    responses((status = 200, description = "A page of it", body = WorkflowHistory), Refusals)
)]
pub(crate) async fn history(
    asker: HttpCaller,
    Path(run): Path<RunPath>,
    Query(page): Query<Page>,
) -> Result<Response, Failure> {
    let (limit, next_token) = (page_limit(page.limit)?, page.cursor.unwrap_or_default());
    let page = asker.ask_for_page(proto::WorkflowHistoryRequest { run_id: run.id, limit, next_token }).await?;
    let entries = page.entries.into_iter().map(Into::into).collect();
    Ok(ok(&WorkflowHistory { entries, next: next_of(page.next_token) }))
}
