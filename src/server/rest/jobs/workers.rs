//! Workers as members: they register, beat and leave; operators list and drain them.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::jobs::workers::{Drain, Worker, WorkerLoad, WorkerOrders, WorkerPath, WorkerProfile, Workers};
use boomerang_model::{Page, next_of, page_limit};
use boomerang_wire::proto;
use boomerang_wire::proto::{DrainWorkerRequest, ListWorkersRequest, WorkerBeatRequest};

use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, Query, ok};

/// List workers
#[utoipa::path(
    get, path = "/v1/workers", tag = "workers", operation_id = "list_workers", params(Page),
    responses((status = 200, description = "A page of them", body = Workers), Refusals)
)]
pub(crate) async fn list(asker: HttpCaller, Query(paging): Query<Page>) -> Result<Response, Failure> {
    let (limit, next_token) = (page_limit(paging.limit)?, paging.cursor.unwrap_or_default());
    let page = asker.ask_for_page(ListWorkersRequest { worker_id: String::new(), limit, next_token }).await?;
    Ok(ok(&Workers { workers: page.workers.into_iter().map(Worker::from).collect(), next: next_of(page.next_token) }))
}

/// Show a worker
#[utoipa::path(
    get, path = "/v1/workers/{id}", tag = "workers", operation_id = "get_worker", params(WorkerPath, Where),
    responses((status = 200, description = "As it stands now", body = Worker), Refusals)
)]
pub(crate) async fn show(asker: HttpCaller, Path(worker): Path<WorkerPath>) -> Result<Response, Failure> {
    let mut found = asker.ask(ListWorkersRequest { worker_id: worker.id, ..Default::default() }).await?;
    Ok(ok(&Worker::from(found.workers.pop().ok_or_else(Failure::incomplete)?)))
}

async fn beat(asker: &HttpCaller, request: WorkerBeatRequest) -> Result<Response, Failure> {
    let orders = asker.ask(request).await.map_err(|failure| failure.outside("profile").outside("load"))?;
    Ok(ok(&WorkerOrders { state: orders.state().into(), terminate: orders.terminate }))
}

/// Register a worker
///
/// Registering anew ends a drain. `conflict`: a live worker of another client has this id.
#[utoipa::path(
    put, path = "/v1/workers/{id}", tag = "workers", operation_id = "register_worker",
    params(WorkerPath, Where), request_body = WorkerProfile,
    responses((status = 200, description = "It is registered", body = WorkerOrders), Refusals)
)]
pub(crate) async fn register(
    asker: HttpCaller,
    Path(worker): Path<WorkerPath>,
    Json(profile): Json<WorkerProfile>,
) -> Result<Response, Failure> {
    let WorkerProfile { capacity, slots, version, host, queues, beat_interval } = profile;
    let (capacity, beat_interval_ms) = (capacity.map(Into::into), beat_interval.map_or(0, |span| span.0.max(1)));
    let profile = Some(proto::WorkerProfile { capacity, slots, version, host, queues, beat_interval_ms });
    beat(&asker, WorkerBeatRequest { worker_id: worker.id, profile, ..Default::default() }).await
}

/// Say that a worker is alive
///
/// It extends no lease: each job has heartbeats of its own. `not_found`: register first.
#[utoipa::path(
    post, path = "/v1/workers/{id}/heartbeat", tag = "workers", operation_id = "heartbeat_worker",
    params(WorkerPath, Where), request_body = WorkerLoad,
    responses((status = 200, description = "Whether it is to go on", body = WorkerOrders), Refusals)
)]
pub(crate) async fn heartbeat(
    asker: HttpCaller,
    Path(worker): Path<WorkerPath>,
    Json(load): Json<WorkerLoad>,
) -> Result<Response, Failure> {
    let WorkerLoad { cpu_millis, memory_bytes, jobs: job_ids } = load;
    let load = Some(proto::WorkerLoad { cpu_millis, memory_bytes, job_ids });
    beat(&asker, WorkerBeatRequest { worker_id: worker.id, load, ..Default::default() }).await
}

/// Say that a worker stops
///
/// Release its jobs first, or they wait for the end of their leases.
#[utoipa::path(
    post, path = "/v1/workers/{id}/leave", tag = "workers", operation_id = "leave_worker", params(WorkerPath, Where),
    responses((status = 204, description = "It is forgotten"), Refusals)
)]
pub(crate) async fn leave(asker: HttpCaller, Path(worker): Path<WorkerPath>) -> Result<StatusCode, Failure> {
    asker.ask(WorkerBeatRequest { worker_id: worker.id, leave: true, ..Default::default() }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Drain a worker
#[utoipa::path(
    post, path = "/v1/workers/{id}/drain", tag = "workers", operation_id = "drain_worker", params(WorkerPath, Drain),
    responses((status = 204, description = "It finishes what it has, and gets nothing new"), Refusals)
)]
pub(crate) async fn drain(
    asker: HttpCaller,
    Path(worker): Path<WorkerPath>,
    Query(query): Query<Drain>,
) -> Result<StatusCode, Failure> {
    let terminate = query.terminate.unwrap_or(false);
    asker.ask(DrainWorkerRequest { worker_id: worker.id, resume: false, terminate }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// End the drain of a worker
#[utoipa::path(
    post, path = "/v1/workers/{id}/resume", tag = "workers", operation_id = "resume_worker", params(WorkerPath, Where),
    responses((status = 204, description = "It gets jobs again"), Refusals)
)]
pub(crate) async fn resume(asker: HttpCaller, Path(worker): Path<WorkerPath>) -> Result<StatusCode, Failure> {
    asker.ask(DrainWorkerRequest { worker_id: worker.id, resume: true, terminate: false }).await?;
    Ok(StatusCode::NO_CONTENT)
}
