//! Endpoints that store workflow definitions and start runs.

pub(crate) mod control;
pub(crate) mod runs;

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_model::workflows::runs::text_of;
use boomerang_model::workflows::{
    NewWorkflowRun, Storing, Version, Workflow, WorkflowDefinition, WorkflowEvent, WorkflowEventRuns, WorkflowPath,
    WorkflowStarted, Workflows,
};
use boomerang_model::{Page, next_of, page_limit};
use boomerang_wire::proto;
use utoipa_axum::routes;

use super::ApiRouter;
use super::auth::caller::{HttpCaller, Where};
use super::error::{Failure, Refusals};
use super::json::{Json, Path, Query, Raw, answer, ok};
use super::tasks::{header, take_idempotency_key};

pub(super) fn routes(router: ApiRouter) -> ApiRouter {
    router
        .routes(routes!(list))
        .routes(routes!(put, show, remove))
        .routes(routes!(start))
        .routes(routes!(publish))
        .routes(routes!(runs::list))
        .routes(routes!(runs::show))
        .routes(routes!(runs::steps))
        .routes(routes!(runs::history))
        .routes(routes!(control::cancel))
        .routes(routes!(control::pause))
        .routes(routes!(control::resume))
        .routes(routes!(control::retry))
        .routes(routes!(control::signal))
        .routes(routes!(control::approve))
        .routes(routes!(control::reject))
        .routes(routes!(control::complete))
}

/// Store a workflow
///
/// The definition is checked as a whole, and becomes a new version unless it and the secret are those of the latest one. Runs keep the
/// version that they have started with.
#[utoipa::path(
    put, path = "/v1/workflows/{name}", tag = "workflows", operation_id = "put_workflow",
    params(WorkflowPath, Storing,
        ("Boomerang-Secret" = Option<String>, Header, description = "Signs the callbacks that say `signed`. Never shown")),
    request_body(content((WorkflowDefinition = "application/json"), (WorkflowDefinition = "application/yaml"))),
    responses(
        (status = 201, description = "It is stored as a new version", body = Workflow),
        (status = 200, description = "It is the latest version already, or was only validated", body = Workflow),
        Refusals,
    )
)]
pub(super) async fn put(
    asker: HttpCaller,
    Path(path): Path<WorkflowPath>,
    Query(query): Query<Storing>,
    headers: HeaderMap,
    Raw(body): Raw,
) -> Result<Response, Failure> {
    let request = proto::PutWorkflowRequest {
        name: path.name,
        text: String::from_utf8(body.to_vec()).map_err(|_| Failure::invalid("definition: is not UTF-8"))?,
        validate_only: query.validate_only.unwrap_or(false),
        secret: header(&headers, "boomerang-secret")?.to_owned(),
    };
    let stored = asker.ask(request).await?;
    let status = if stored.created { StatusCode::CREATED } else { StatusCode::OK };
    Ok(answer(status, &Workflow::new(stored.workflow.ok_or_else(Failure::incomplete)?, &stored.graph)))
}

/// Show a workflow
#[utoipa::path(
    get, path = "/v1/workflows/{name}", tag = "workflows", operation_id = "get_workflow", params(WorkflowPath, Version),
    responses((status = 200, description = "With its definition and its graph", body = Workflow), Refusals)
)]
pub(super) async fn show(
    asker: HttpCaller,
    Path(path): Path<WorkflowPath>,
    Query(query): Query<Version>,
) -> Result<Response, Failure> {
    let found =
        asker.ask(proto::GetWorkflowRequest { name: path.name, version: query.version.map_or(0, u64::from) }).await?;
    Ok(ok(&Workflow::from_response(found).ok_or_else(Failure::incomplete)?))
}

/// List workflows
///
/// The latest version of each, by name.
#[utoipa::path(
    get, path = "/v1/workflows", tag = "workflows", operation_id = "list_workflows", params(Page),
    responses((status = 200, description = "A page of them", body = Workflows), Refusals)
)]
pub(super) async fn list(asker: HttpCaller, Query(page): Query<Page>) -> Result<Response, Failure> {
    let (limit, next_token) = (page_limit(page.limit)?, page.cursor.unwrap_or_default());
    let page = asker.ask_for_page(proto::ListWorkflowsRequest { limit, next_token }).await?;
    let workflows = page.workflows.into_iter().map(|workflow| Workflow::new(workflow, &[])).collect();
    Ok(ok(&Workflows { workflows, next: next_of(page.next_token) }))
}

/// Delete a workflow
///
/// With all its versions. Runs that have started go on.
#[utoipa::path(
    delete, path = "/v1/workflows/{name}", tag = "workflows", operation_id = "delete_workflow", params(WorkflowPath, Where),
    responses((status = 204, description = "It is gone"), Refusals)
)]
pub(super) async fn remove(asker: HttpCaller, Path(path): Path<WorkflowPath>) -> Result<StatusCode, Failure> {
    asker.ask(proto::DeleteWorkflowRequest { name: path.name }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Start a run
#[utoipa::path(
    post, path = "/v1/workflows/{name}/runs", tag = "workflows", operation_id = "start_workflow",
    params(WorkflowPath, Where,
        ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same run, however often it is sent")),
    request_body = NewWorkflowRun,
    responses(
        (status = 201, description = "It is stored", body = WorkflowStarted, headers(("Location" = String, description = "The run"))),
        (status = 200, description = "It was there already, under the same idempotency key", body = WorkflowStarted),
        Refusals,
    )
)]
pub(super) async fn start(
    asker: HttpCaller,
    Path(path): Path<WorkflowPath>,
    headers: HeaderMap,
    Json(mut run): Json<NewWorkflowRun>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut run.idempotency_key)?;
    let request = proto::StartWorkflowRequest {
        name: path.name,
        version: run.version.map_or(0, u64::from),
        input: text_of(run.input),
        dedup_key: run.idempotency_key.unwrap_or_default(),
    };
    let proto::StartWorkflowResponse { run_id: id, version, duplicate, .. } = asker.of_many().ask(request).await?;
    let status = if duplicate { StatusCode::OK } else { StatusCode::CREATED };
    let place = format!("/v1/runs/{id}");
    Ok(([(LOCATION, place)], answer(status, &WorkflowStarted { id, version, duplicate })).into_response())
}

/// Publish an event
///
/// Starts each workflow whose latest version has it among its `events` and was stored by the publisher or an administrator.
/// The event itself is not kept.
#[utoipa::path(
    post, path = "/v1/workflow-events/{event}", tag = "workflows", operation_id = "publish_workflow_event",
    params(("event" = String, Path, description = "Its name", pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "order.placed"), Where,
        ("Idempotency-Key" = Option<String>, Header, description = "The same key gives the same runs, however often it is sent")),
    request_body = WorkflowEvent,
    responses((status = 200, description = "What was started", body = WorkflowEventRuns), Refusals)
)]
pub(super) async fn publish(
    asker: HttpCaller,
    Path(event): Path<String>,
    headers: HeaderMap,
    Json(mut body): Json<WorkflowEvent>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut body.idempotency_key)?;
    let (input, dedup_key) = (text_of(body.input), body.idempotency_key.unwrap_or_default());
    let started = asker.of_many().ask(proto::PublishEventRequest { event, input, dedup_key }).await?;
    Ok(ok(&WorkflowEventRuns { runs: started.runs.into_iter().map(Into::into).collect() }))
}
