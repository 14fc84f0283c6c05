//! Endpoints that store workflow definitions and start runs.

pub(crate) mod control;
pub(crate) mod runs;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use boomerang_model::workflows::runs::to_json_field;
use boomerang_model::workflows::{
    NewRun, PutWorkflowQuery, RunCreated, Version, Workflow, WorkflowDefinition, WorkflowEvent,
    WorkflowEventRuns, WorkflowPath, Workflows,
};
use boomerang_model::{Page, page_cursor, page_limit};
use boomerang_wire::proto;

use super::auth::caller::{HttpCaller, NamespaceParam, TraceParam};
use super::error::{ErrorResponses, Failure};
use super::json::{Json, Path, Query, RawBody, created, json_response, ok};
use super::tasks::{bulk, header, take_idempotency_key};
use super::{Endpoint, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![
    list,
    put,
    show,
    remove,
    publish,
    start,
    runs::list,
    runs::show,
    control::update,
    runs::steps,
    runs::history,
    control::cancel,
    control::pause,
    control::resume,
    control::retry,
    bulk::cancel_runs,
    bulk::retry_runs,
    control::signal,
    control::approve,
    control::reject,
    control::complete
];

/// Store a workflow
///
/// Validates the entire definition and stores it as a new version, unless both the definition and
/// the secret match the latest version. Existing runs keep the version that they started with.
#[boomerang_openapi::endpoint(
    put, path = "/v1/workflows/{name}", tag = "workflows", operation_id = "put_workflow",
    params(WorkflowPath, PutWorkflowQuery,
        ("Boomerang-Secret" = Option<String>, Header, description = "Secret for signing the callbacks that set `signed`. Never returned by the API")),
    request_body(content((WorkflowDefinition = "application/json"), (WorkflowDefinition = "application/yaml"))),
    responses(
        (status = 201, description = "The definition was stored as a new version", body = Workflow),
        (status = 200, description = "The definition matches the latest version, or was only validated", body = Workflow),
        ErrorResponses,
    )
)]
pub(super) async fn put(
    caller: HttpCaller,
    Path(path): Path<WorkflowPath>,
    Query(query): Query<PutWorkflowQuery>,
    headers: HeaderMap,
    RawBody(body): RawBody,
) -> Result<Response, Failure> {
    let request = proto::PutWorkflowRequest {
        name: path.name,
        text: String::from_utf8(body.to_vec())
            .map_err(|_| Failure::invalid("definition: must be valid UTF-8"))?,
        validate_only: query.validate_only.unwrap_or(false),
        secret: header(&headers, "boomerang-secret")?.to_owned(),
    };
    let stored = caller.call(request).await?;
    let is_new = stored.created && query.validate_only != Some(true);
    let status = if is_new { StatusCode::CREATED } else { StatusCode::OK };
    Ok(json_response(
        status,
        &Workflow::new(stored.workflow.ok_or_else(Failure::incomplete)?, &stored.graph),
    ))
}

/// Get a workflow
#[boomerang_openapi::endpoint(
    get, path = "/v1/workflows/{name}", tag = "workflows", operation_id = "get_workflow", params(WorkflowPath, Version),
    responses((status = 200, description = "The workflow, with its definition and graph", body = Workflow), ErrorResponses)
)]
pub(super) async fn show(
    caller: HttpCaller,
    Path(path): Path<WorkflowPath>,
    Query(query): Query<Version>,
) -> Result<Response, Failure> {
    let response = caller
        .call(proto::GetWorkflowRequest {
            name: path.name,
            version: query.version.map_or(0, u64::from),
        })
        .await?;
    Ok(ok(&Workflow::from_response(response).ok_or_else(Failure::incomplete)?))
}

/// List workflows
///
/// Returns the latest version of each workflow, sorted by name.
#[boomerang_openapi::endpoint(
    get, path = "/v1/workflows", tag = "workflows", operation_id = "list_workflows", params(Page),
    responses((status = 200, description = "A page of workflows", body = Workflows), ErrorResponses)
)]
pub(super) async fn list(
    caller: HttpCaller,
    Query(page): Query<Page>,
) -> Result<Response, Failure> {
    let limit = page_limit(page.limit)?;
    let next_token = page.cursor.unwrap_or_default();
    let page = caller.call(proto::ListWorkflowsRequest { limit, next_token }).await?;
    let workflows =
        page.workflows.into_iter().map(|workflow| Workflow::new(workflow, &[])).collect();
    Ok(ok(&Workflows { workflows, next: page_cursor(page.next_token) }))
}

/// Delete a workflow
///
/// Deletes all its versions. Runs that have already started continue.
#[boomerang_openapi::endpoint(
    delete, path = "/v1/workflows/{name}", tag = "workflows", operation_id = "delete_workflow", params(WorkflowPath, NamespaceParam),
    responses((status = 204, description = "The workflow was deleted"), ErrorResponses)
)]
pub(super) async fn remove(
    caller: HttpCaller,
    Path(path): Path<WorkflowPath>,
) -> Result<StatusCode, Failure> {
    caller.call(proto::DeleteWorkflowRequest { name: path.name }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Create a run
///
/// Responds after a quorum of replicas has stored the run on disk.
#[boomerang_openapi::endpoint(
    post, path = "/v1/runs", tag = "runs", operation_id = "create_run",
    params(NamespaceParam,
        ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same run"), TraceParam),
    request_body = NewRun,
    responses(
        (status = 201, description = "The run was stored", body = RunCreated, headers(("Location" = String, description = "Path of the run"))),
        (status = 200, description = "A run with the same `idempotency_key` or `key` was returned or replaced", body = RunCreated),
        ErrorResponses,
    )
)]
pub(super) async fn start(
    caller: HttpCaller,
    headers: HeaderMap,
    Json(mut run): Json<NewRun>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut run.idempotency_key)?;
    let run = RunCreated::from(caller.without_redirect().call(run.into_message()?).await?);
    Ok(created(format!("/v1/runs/{}", run.id), run.duplicate || run.replaced, &run))
}

/// Publish an event
///
/// Starts a run of each workflow whose latest version lists the event in `events` and was stored by
/// the calling client or by an administrator. The event itself is not stored.
#[boomerang_openapi::endpoint(
    post, path = "/v1/workflow-events/{event}", tag = "workflows", operation_id = "publish_workflow_event",
    params(("event" = String, Path, description = "Event name", pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "order.placed"), NamespaceParam,
        ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: requests with the same key return the same runs"), TraceParam),
    request_body = WorkflowEvent,
    responses((status = 200, description = "The runs that were started", body = WorkflowEventRuns), ErrorResponses)
)]
pub(super) async fn publish(
    caller: HttpCaller,
    Path(event): Path<String>,
    headers: HeaderMap,
    Json(mut body): Json<WorkflowEvent>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut body.idempotency_key)?;
    let input = to_json_field(body.input);
    let idempotency_key = body.idempotency_key.unwrap_or_default();
    let started = caller
        .without_redirect()
        .call(proto::PublishWorkflowEventRequest {
            event,
            input,
            idempotency_key,
            traceparent: String::new(),
        })
        .await?;
    Ok(ok(&WorkflowEventRuns { runs: started.runs.into_iter().map(Into::into).collect() }))
}
