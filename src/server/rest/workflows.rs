//! Endpoints that store workflow definitions, and start and reschedule runs.

use axum::http::HeaderMap;
use axum::response::Response;
use boomerang_model::convert::run_reference;
use boomerang_model::{
    Instant, NewRun, PutWorkflowQuery, Reschedule, Rescheduled, RunCreated, RunPath, RunQuery,
    Workflow, WorkflowDefinition, WorkflowEvent, WorkflowEventRuns, WorkflowPath,
};
use boomerang_openapi::endpoint;
use boomerang_wire::proto;

use super::auth::caller::{HttpCaller, IdempotencyParam, TraceParam};
use super::error::Failure;
use super::json::{Json, Path, Query, RawBody, created, ok, stored};
use super::tasks::{header, take_idempotency_key};
use super::{Endpoint, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] =
    endpoints![put_workflow, publish_workflow_event, create_run, update_run];

/// Store a workflow
///
/// Validates the entire definition and stores it as a new version, unless both the definition and
/// the secret match the latest version. Existing runs keep the version that they started with.
#[endpoint(
    put, path = "/v1/workflows/{name}", tag = "workflows",
    params(WorkflowPath, PutWorkflowQuery,
        ("Boomerang-Secret" = Option<String>, Header, description = "Secret for signing the callbacks that set `signed`. Never returned by the API")),
    request_body(content((WorkflowDefinition = "application/json"), (WorkflowDefinition = "application/yaml"))),
    responses(
        (status = 201, description = "The definition was stored as a new version", body = Workflow),
        (status = 200, description = "The definition matches the latest version, or was only validated", body = Workflow),
    )
)]
async fn put_workflow(
    caller: HttpCaller,
    Path(path): Path<WorkflowPath>,
    Query(query): Query<PutWorkflowQuery>,
    headers: HeaderMap,
    RawBody(body): RawBody,
) -> Result<Response, Failure> {
    let request = proto::PutWorkflowRequest {
        name: path.name,
        text: String::from_utf8(body.to_vec())
            .map_err(|_| Failure::invalid("definition", "must be valid UTF-8"))?,
        validate_only: query.validate_only,
        secret: header(&headers, "boomerang-secret")?.to_owned(),
    };
    let response = caller.call(request).await?;
    Ok(stored(response.created && !query.validate_only, &Workflow::from(response)))
}

/// Create a run
///
/// Responds after a quorum of replicas has stored the run on disk.
#[endpoint(
    post, path = "/v1/runs", tag = "runs",
    params(IdempotencyParam, TraceParam),
    request_body = NewRun,
    responses(
        (status = 201, description = "The run was stored", body = RunCreated, headers(("Location" = String, description = "Path of the run"))),
        (status = 200, description = "A run with the same `idempotency_key` or `key` was returned or replaced", body = RunCreated),
    )
)]
async fn create_run(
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
/// the calling client, an operator or an administrator. The event itself is not stored.
#[endpoint(
    post, path = "/v1/workflow-events/{event}", tag = "workflows",
    params(("event" = String, Path, description = "Event name", pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "order.placed"), IdempotencyParam, TraceParam),
    request_body = WorkflowEvent,
    responses((status = 200, description = "The runs that were started", body = WorkflowEventRuns))
)]
async fn publish_workflow_event(
    caller: HttpCaller,
    Path(event): Path<String>,
    headers: HeaderMap,
    Json(mut body): Json<WorkflowEvent>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut body.idempotency_key)?;
    let request = proto::PublishWorkflowEventRequest { event, ..body.into_message() };
    Ok(ok(&WorkflowEventRuns::from(caller.without_redirect().call(request).await?)))
}

/// Reschedule a run
///
/// Fails with `too_late` if the run has started or finished.
#[endpoint(
    patch, path = "/v1/runs/{id}", tag = "runs", params(RunPath, RunQuery), request_body = Reschedule,
    responses((status = 200, description = "The run was rescheduled", body = Rescheduled))
)]
async fn update_run(
    caller: HttpCaller,
    Path(run): Path<RunPath>,
    Query(query): Query<RunQuery>,
    Json(body): Json<Reschedule>,
) -> Result<Response, Failure> {
    let request = body.into_run_message(run_reference(run.id, query.workflow)?)?;
    Ok(ok(&Rescheduled { due: Instant(caller.call(request).await?.due_ms) }))
}
