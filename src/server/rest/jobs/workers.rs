//! Worker membership endpoints. Workers register, send heartbeats and leave; operators list and
//! drain them.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::jobs::workers::{
    Drain, Worker, WorkerInstructions, WorkerLoad, WorkerPath, WorkerProfile, Workers,
};
use boomerang_model::{Page, page_cursor, page_limit};
use boomerang_wire::proto;
use boomerang_wire::proto::{DrainWorkerRequest, HeartbeatWorkerRequest, ListWorkersRequest};

use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, Path, Query, ok};

/// List workers
#[boomerang_openapi::endpoint(
    get, path = "/v1/workers", tag = "workers", operation_id = "list_workers", params(Page),
    responses((status = 200, description = "A page of workers", body = Workers), ErrorResponses)
)]
pub(crate) async fn list(
    caller: HttpCaller,
    Query(paging): Query<Page>,
) -> Result<Response, Failure> {
    let limit = page_limit(paging.limit)?;
    let next_token = paging.cursor.unwrap_or_default();
    let page =
        caller.call(ListWorkersRequest { worker_id: String::new(), limit, next_token }).await?;
    Ok(ok(&Workers {
        workers: page.workers.into_iter().map(Worker::from).collect(),
        next: page_cursor(page.next_token),
    }))
}

/// Get a worker
#[boomerang_openapi::endpoint(
    get, path = "/v1/workers/{id}", tag = "workers", operation_id = "get_worker", params(WorkerPath, NamespaceParam),
    responses((status = 200, description = "The worker", body = Worker), ErrorResponses)
)]
pub(crate) async fn show(
    caller: HttpCaller,
    Path(worker): Path<WorkerPath>,
) -> Result<Response, Failure> {
    let mut response =
        caller.call(ListWorkersRequest { worker_id: worker.id, ..Default::default() }).await?;
    Ok(ok(&Worker::from(response.workers.pop().ok_or_else(Failure::incomplete)?)))
}

async fn send_heartbeat(
    caller: &HttpCaller,
    request: HeartbeatWorkerRequest,
) -> Result<Response, Failure> {
    let response = caller
        .call(request)
        .await
        .map_err(|failure| failure.strip_path("profile").strip_path("load"))?;
    Ok(ok(&WorkerInstructions { state: response.state().into(), terminate: response.terminate }))
}

/// Register a worker
///
/// If the worker is draining, registering it again ends the drain. Fails with `conflict` if another
/// client has a live worker with this ID.
#[boomerang_openapi::endpoint(
    put, path = "/v1/workers/{id}", tag = "workers", operation_id = "register_worker",
    params(WorkerPath, NamespaceParam), request_body = WorkerProfile,
    responses((status = 200, description = "The worker is registered", body = WorkerInstructions), ErrorResponses)
)]
pub(crate) async fn register(
    caller: HttpCaller,
    Path(worker): Path<WorkerPath>,
    Json(profile): Json<WorkerProfile>,
) -> Result<Response, Failure> {
    let WorkerProfile { capacity, slots, version, host, queues, heartbeat_interval } = profile;
    let capacity = capacity.map(Into::into);
    let heartbeat_interval_ms = heartbeat_interval.map_or(0, |span| span.0.max(1));
    let profile = Some(proto::WorkerProfile {
        capacity,
        slots,
        version,
        host,
        queues,
        heartbeat_interval_ms,
    });
    send_heartbeat(
        &caller,
        HeartbeatWorkerRequest { worker_id: worker.id, profile, ..Default::default() },
    )
    .await
}

/// Send a worker heartbeat
///
/// Reports that the worker is alive. This does not extend job leases, which have their own
/// heartbeats. Fails with `not_found` if the worker is not registered.
#[boomerang_openapi::endpoint(
    post, path = "/v1/workers/{id}/heartbeat", tag = "workers", operation_id = "heartbeat_worker",
    params(WorkerPath, NamespaceParam), request_body = WorkerLoad,
    responses((status = 200, description = "Whether the worker should continue, drain or terminate", body = WorkerInstructions), ErrorResponses)
)]
pub(crate) async fn heartbeat(
    caller: HttpCaller,
    Path(worker): Path<WorkerPath>,
    Json(load): Json<WorkerLoad>,
) -> Result<Response, Failure> {
    let WorkerLoad { cpu_millis, memory_bytes, jobs: job_ids } = load;
    let load = Some(proto::WorkerLoad { cpu_millis, memory_bytes, job_ids });
    send_heartbeat(
        &caller,
        HeartbeatWorkerRequest { worker_id: worker.id, load, ..Default::default() },
    )
    .await
}

/// Deregister a worker
///
/// Release the worker's jobs first. Otherwise they stay leased until their leases expire.
#[boomerang_openapi::endpoint(
    post, path = "/v1/workers/{id}/leave", tag = "workers", operation_id = "leave_worker", params(WorkerPath, NamespaceParam),
    responses((status = 204, description = "The worker was deregistered"), ErrorResponses)
)]
pub(crate) async fn leave(
    caller: HttpCaller,
    Path(worker): Path<WorkerPath>,
) -> Result<StatusCode, Failure> {
    caller
        .call(HeartbeatWorkerRequest { worker_id: worker.id, leave: true, ..Default::default() })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Drain a worker
#[boomerang_openapi::endpoint(
    post, path = "/v1/workers/{id}/drain", tag = "workers", operation_id = "drain_worker", params(WorkerPath, Drain),
    responses((status = 204, description = "The worker finishes its current jobs and receives no new ones"), ErrorResponses)
)]
pub(crate) async fn drain(
    caller: HttpCaller,
    Path(worker): Path<WorkerPath>,
    Query(query): Query<Drain>,
) -> Result<StatusCode, Failure> {
    let terminate = query.terminate.unwrap_or(false);
    caller.call(DrainWorkerRequest { worker_id: worker.id, resume: false, terminate }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Stop draining a worker
#[boomerang_openapi::endpoint(
    post, path = "/v1/workers/{id}/resume", tag = "workers", operation_id = "resume_worker", params(WorkerPath, NamespaceParam),
    responses((status = 204, description = "The worker receives jobs again"), ErrorResponses)
)]
pub(crate) async fn resume(
    caller: HttpCaller,
    Path(worker): Path<WorkerPath>,
) -> Result<StatusCode, Failure> {
    caller
        .call(DrainWorkerRequest { worker_id: worker.id, resume: true, terminate: false })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
