//! Questions about the runs of workflows. What changes one is in [`workflow_verbs`](super::control).

use axum::response::Response;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::response::{WorkflowHistoryEntry, WorkflowRun, WorkflowRunState, WorkflowStep, WorkflowStepState};
use crate::rest::auth::caller::Asker;
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Path, Query, ok};
use crate::rest::long_poll::{get_workflow_run, wait_ms};
use crate::rest::tasks::{next_of, page_limit};
use crate::rest::times::Span;

/// The run that a path names.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct RunPath {
    /// As it was answered
    #[param(
        pattern = "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$",
        example = "01a1fcdf-d301-7000-838b-2ee828ed8c5d"
    )]
    pub id: String,
}

pub(crate) fn shown(run: Option<proto::WorkflowRun>) -> Result<Response, Failure> {
    Ok(ok(&WorkflowRun::from(run.ok_or_else(Failure::incomplete)?)))
}

/// How long to wait for a run's end
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Wait {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// The answer comes when the run has ended, or after so long; 0 unless given, 50s at most
    wait: Option<Span>,
}

/// Show a run
#[utoipa::path(
    get, path = "/v1/runs/{id}", tag = "runs", operation_id = "get_workflow_run", params(RunPath, Wait),
    responses((status = 200, description = "As it stands now", body = WorkflowRun), Refusals)
)]
pub(crate) async fn show(
    asker: Asker,
    Path(run): Path<RunPath>,
    Query(query): Query<Wait>,
) -> Result<Response, Failure> {
    let request = proto::GetWorkflowRunRequest { run_id: run.id, wait_ms: wait_ms(query.wait)? };
    shown(get_workflow_run(&asker, request).await?.run)
}

/// Which runs are listed
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RunFilter {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    workflow: Option<String>,
    state: Option<WorkflowRunState>,
    /// Entries on a page; 100 unless given
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next` of the page before, with the same filter
    cursor: Option<String>,
}

/// A page of runs
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct WorkflowRuns {
    runs: Vec<WorkflowRun>,
    /// The `cursor` of the next page; absent on the last one. A page may be short or empty, and yet not be the last
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List runs
///
/// Newest first.
#[utoipa::path(
    get, path = "/v1/runs", tag = "runs", operation_id = "list_workflow_runs", params(RunFilter),
    responses((status = 200, description = "A page of them", body = WorkflowRuns), Refusals)
)]
pub(crate) async fn list(asker: Asker, Query(filter): Query<RunFilter>) -> Result<Response, Failure> {
    let request = proto::ListWorkflowRunsRequest {
        workflow: filter.workflow.unwrap_or_default(),
        state: filter.state.map_or(0, WorkflowRunState::number),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = asker.of_many().ask_for_page(request).await?;
    Ok(ok(&WorkflowRuns { runs: page.runs.into_iter().map(Into::into).collect(), next: next_of(page.next_token) }))
}

/// Which steps are listed
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct StepFilter {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Only the one with this id
    step: Option<String>,
    state: Option<WorkflowStepState>,
    /// With their outputs
    outputs: Option<bool>,
    /// Entries on a page; 100 unless given
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next` of the page before, with the same filter
    cursor: Option<String>,
}

/// A page of a run's steps
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct WorkflowSteps {
    steps: Vec<WorkflowStep>,
    /// The `cursor` of the next page; absent on the last one. A page may be short or empty, and yet not be the last
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List the steps of a run
///
/// Those of the definition in their order, and their children.
#[utoipa::path(
    get, path = "/v1/runs/{id}/steps", tag = "runs", operation_id = "list_workflow_steps", params(RunPath, StepFilter),
    responses((status = 200, description = "A page of them", body = WorkflowSteps), Refusals)
)]
pub(crate) async fn steps(
    asker: Asker,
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

/// Which page of a list without a filter
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Page {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Entries on a page; 100 unless given
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` of the page before
    pub cursor: Option<String>,
}

/// A page of a run's history
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct WorkflowHistory {
    entries: Vec<WorkflowHistoryEntry>,
    /// The `cursor` of the next page; absent on the last one. A page may be short or empty, and yet not be the last
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// Show the history of a run
///
/// Oldest first.
#[utoipa::path(
    get, path = "/v1/runs/{id}/history", tag = "runs", operation_id = "get_workflow_history", params(RunPath, Page),
    responses((status = 200, description = "A page of it", body = WorkflowHistory), Refusals)
)]
pub(crate) async fn history(
    asker: Asker,
    Path(run): Path<RunPath>,
    Query(page): Query<Page>,
) -> Result<Response, Failure> {
    let (limit, next_token) = (page_limit(page.limit)?, page.cursor.unwrap_or_default());
    let page = asker.ask_for_page(proto::WorkflowHistoryRequest { run_id: run.id, limit, next_token }).await?;
    let entries = page.entries.into_iter().map(Into::into).collect();
    Ok(ok(&WorkflowHistory { entries, next: next_of(page.next_token) }))
}
