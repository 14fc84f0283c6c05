//! The definitions of workflows, and the ways to start a run.

pub(crate) mod control;
mod response;
pub(crate) mod runs;

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_wire::proto;
use response::{text_of, value_of};
use runs::Page;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::openapi::schema::{AdditionalProperties, ObjectBuilder};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use super::auth::caller::{Asker, Where};
use super::error::{Failure, Refusals};
use super::json::{Json, Path, Query, Raw, answer, ok};
use super::tasks::request::given;
use super::tasks::{header, next_of, page_limit, take_idempotency_key};
use super::times::Instant;

/// The workflow that a path names.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct WorkflowPath {
    #[param(pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "nap")]
    name: String,
}

/// Described as any object: its rules are checked when it is compiled.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub(super) struct WorkflowDefinition(Box<RawValue>);

impl PartialSchema for WorkflowDefinition {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .description(Some("Steps and what they wait for, in the language of docs/WORKFLOWS.md"))
            .additional_properties(Some(AdditionalProperties::<Schema>::FreeForm(true)))
            .examples([serde_json::json!({"steps": [{"id": "doze", "sleep": "1s"}]})])
            .into()
    }
}

impl ToSchema for WorkflowDefinition {}

/// One version of a workflow
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Workflow {
    name: String,
    /// Counted from 1; 0 if it was only validated
    version: u64,
    latest_version: u64,
    description: String,
    /// Who has stored this version
    client: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    created: Option<Instant>,
    step_count: u32,
    /// The events that start it
    events: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    definition: Option<WorkflowDefinition>,
    /// When one workflow is shown or validated: its steps, each behind those that it waits for
    #[serde(skip_serializing_if = "Option::is_none")]
    graph: Option<Vec<WorkflowNode>>,
}

/// A step as the definition has it
#[derive(Debug, Serialize, ToSchema)]
struct WorkflowNode {
    id: String,
    /// `callback`, `queue`, `command`, `container`, `workflow`, `sleep`, `signal`, `token`, `approval` or `children`
    kind: String,
    after: Vec<String>,
    when: String,
    fans_out: bool,
    finally: bool,
}

impl Workflow {
    fn new(workflow: proto::Workflow, graph: &[proto::WorkflowNode]) -> Self {
        let nodes = graph.iter().map(|node| WorkflowNode {
            id: node.id.clone(),
            kind: node.kind.clone(),
            after: node.after.iter().filter_map(|at| graph.get(*at as usize)).map(|node| node.id.clone()).collect(),
            when: node.when.clone(),
            fans_out: node.fans_out,
            finally: node.is_finally,
        });
        Self {
            name: workflow.name,
            version: workflow.version,
            latest_version: workflow.latest_version,
            description: workflow.description,
            client: workflow.client_id,
            created: Instant::unless_zero(workflow.created_ms),
            step_count: workflow.step_count,
            events: workflow.events,
            definition: None,
            graph: (!graph.is_empty()).then(|| nodes.collect()),
        }
    }
}

/// Whether a definition is stored
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Storing {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Check the definition and show its graph, but store nothing
    validate_only: Option<bool>,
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
    asker: Asker,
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

/// Which version is shown
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Version {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// The latest unless given, or if 0
    #[param(format = "uint32")]
    version: Option<u32>,
}

/// Show a workflow
#[utoipa::path(
    get, path = "/v1/workflows/{name}", tag = "workflows", operation_id = "get_workflow", params(WorkflowPath, Version),
    responses((status = 200, description = "With its definition and its graph", body = Workflow), Refusals)
)]
pub(super) async fn show(
    asker: Asker,
    Path(path): Path<WorkflowPath>,
    Query(query): Query<Version>,
) -> Result<Response, Failure> {
    let found =
        asker.ask(proto::GetWorkflowRequest { name: path.name, version: query.version.map_or(0, u64::from) }).await?;
    let workflow = Workflow::new(found.workflow.ok_or_else(Failure::incomplete)?, &found.graph);
    Ok(ok(&Workflow { definition: value_of(found.definition).map(WorkflowDefinition), ..workflow }))
}

/// A page of workflows
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Workflows {
    workflows: Vec<Workflow>,
    /// The `cursor` of the next page; absent on the last one. A page may be short or empty, and yet not be the last
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List workflows
///
/// The latest version of each, by name.
#[utoipa::path(
    get, path = "/v1/workflows", tag = "workflows", operation_id = "list_workflows", params(Page),
    responses((status = 200, description = "A page of them", body = Workflows), Refusals)
)]
pub(super) async fn list(asker: Asker, Query(page): Query<Page>) -> Result<Response, Failure> {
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
pub(super) async fn remove(asker: Asker, Path(path): Path<WorkflowPath>) -> Result<StatusCode, Failure> {
    asker.ask(proto::DeleteWorkflowRequest { name: path.name }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// What a run starts with
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"input": {"order": 7}}))]
pub(super) struct NewWorkflowRun {
    /// At most 64 KiB; `{}` unless given
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    input: Option<Box<RawValue>>,
    /// The latest unless given, or if 0
    #[schema(format = "uint32")]
    version: Option<u32>,
    /// The same key gives the same run for as long as that is kept; as the header `Idempotency-Key`
    idempotency_key: Option<String>,
}

/// A run that is stored by a majority
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct WorkflowStarted {
    id: String,
    version: u64,
    /// It was there already, under the same idempotency key
    duplicate: bool,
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
    asker: Asker,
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

/// What the runs that an event starts begin with
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"input": {"order": 7}}))]
pub(super) struct WorkflowEvent {
    /// At most 64 KiB; `{}` unless given
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    input: Option<Box<RawValue>>,
    /// With the same key, no workflow is started twice; as the header `Idempotency-Key`
    idempotency_key: Option<String>,
}

/// One entry for each workflow that names the event
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct WorkflowEventRuns {
    runs: Vec<WorkflowEventRun>,
}

#[derive(Debug, Serialize, ToSchema)]
struct WorkflowEventRun {
    workflow: String,
    /// The run, unless there is an `error`
    #[serde(skip_serializing_if = "String::is_empty")]
    id: String,
    duplicate: bool,
    /// Why the workflow has refused the input
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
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
    asker: Asker,
    Path(event): Path<String>,
    headers: HeaderMap,
    Json(mut body): Json<WorkflowEvent>,
) -> Result<Response, Failure> {
    take_idempotency_key(&headers, &mut body.idempotency_key)?;
    let (input, dedup_key) = (text_of(body.input), body.idempotency_key.unwrap_or_default());
    let started = asker.of_many().ask(proto::PublishEventRequest { event, input, dedup_key }).await?;
    let runs = started.runs.into_iter().map(|run| WorkflowEventRun {
        workflow: run.workflow,
        id: run.run_id,
        duplicate: run.duplicate,
        error: run.error,
    });
    Ok(ok(&WorkflowEventRuns { runs: runs.collect() }))
}
