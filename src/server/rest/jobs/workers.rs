//! Workers as members: they register, beat and leave; operators list and drain them.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_wire::proto;
use boomerang_wire::proto::{DrainWorkerRequest, ListWorkersRequest, WorkerBeatRequest, worker};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::request::Resources;
use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, Query, object_if_any, ok};
use crate::rest::tasks::{next_of, page_limit};
use crate::rest::times::{Instant, Span};

/// The worker that a path names.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct WorkerPath {
    /// The name that the worker has given itself
    #[param(pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "worker-1")]
    pub id: String,
}

/// Where a worker stands
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WorkerState {
    Active,
    /// It finishes what it has, and gets nothing new
    Draining,
    /// It has missed three beats, and is forgotten after an hour
    Dead,
}

impl From<worker::State> for WorkerState {
    fn from(state: worker::State) -> Self {
        match state {
            worker::State::Active => Self::Active,
            worker::State::Draining => Self::Draining,
            worker::State::Dead => Self::Dead,
        }
    }
}

/// What a worker says about itself when it registers
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"capacity": {"cpu_millis": 4000, "labels": {"gpu": "a100"}}, "slots": 4, "queues": ["mail"]}))]
pub(crate) struct WorkerProfile {
    #[serde(default, deserialize_with = "object_if_any")]
    capacity: Option<Resources>,
    /// Jobs that it can run at a time
    #[serde(default)]
    #[schema(format = "uint32")]
    slots: u32,
    #[serde(default)]
    version: String,
    #[serde(default)]
    host: String,
    /// Those that it polls; at most 32
    #[serde(default)]
    queues: Vec<String>,
    /// From 100ms to ten minutes; 10s unless given
    beat_interval: Option<Span>,
}

/// What a worker is using
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"cpu_millis": 1500}))]
pub(crate) struct WorkerLoad {
    /// Thousandths of a core
    #[serde(default)]
    #[schema(format = "uint32")]
    cpu_millis: u32,
    #[serde(default)]
    #[schema(format = "uint64")]
    memory_bytes: u64,
    /// Ids of the jobs that it runs; the first 256 are kept
    #[serde(default)]
    jobs: Vec<String>,
}

/// A worker as it stands now
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Worker {
    id: String,
    /// Whose credentials it has
    client: String,
    state: WorkerState,
    /// It was asked to exit when it is drained
    terminate: bool,
    profile: WorkerProfile,
    load: WorkerLoad,
    registered: Instant,
    last_beat: Instant,
    /// Accurate to about ten seconds
    #[serde(skip_serializing_if = "Option::is_none")]
    last_poll: Option<Instant>,
}

impl From<proto::Worker> for Worker {
    fn from(worker: proto::Worker) -> Self {
        let state = worker.state().into();
        let proto::WorkerProfile { capacity, slots, version, host, queues, beat_interval_ms } =
            worker.profile.unwrap_or_default();
        let (capacity, beat_interval) = (capacity.map(Resources::from), Some(Span(beat_interval_ms)));
        let proto::WorkerLoad { cpu_millis, memory_bytes, job_ids: jobs } = worker.load.unwrap_or_default();
        Self {
            id: worker.worker_id,
            client: worker.client_id,
            state,
            terminate: worker.terminate,
            profile: WorkerProfile { capacity, slots, version, host, queues, beat_interval },
            load: WorkerLoad { cpu_millis, memory_bytes, jobs },
            registered: Instant(worker.registered_ms),
            last_beat: Instant(worker.last_beat_ms),
            last_poll: Instant::unless_zero(worker.last_poll_ms),
        }
    }
}

/// Which page of workers
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Paging {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Workers on a page; 100 unless given
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next` of the page before
    cursor: Option<String>,
}

/// A page of workers, in the order of their ids
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Workers {
    workers: Vec<Worker>,
    /// The `cursor` of the next page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List workers
#[utoipa::path(
    get, path = "/v1/workers", tag = "workers", operation_id = "list_workers", params(Paging),
    responses((status = 200, description = "A page of them", body = Workers), Refusals)
)]
pub(crate) async fn list(asker: Asker, Query(paging): Query<Paging>) -> Result<Response, Failure> {
    let (limit, next_token) = (page_limit(paging.limit)?, paging.cursor.unwrap_or_default());
    let page = asker.ask_for_page(ListWorkersRequest { worker_id: String::new(), limit, next_token }).await?;
    Ok(ok(&Workers { workers: page.workers.into_iter().map(Worker::from).collect(), next: next_of(page.next_token) }))
}

/// Show a worker
#[utoipa::path(
    get, path = "/v1/workers/{id}", tag = "workers", operation_id = "get_worker", params(WorkerPath, Where),
    responses((status = 200, description = "As it stands now", body = Worker), Refusals)
)]
pub(crate) async fn show(asker: Asker, Path(worker): Path<WorkerPath>) -> Result<Response, Failure> {
    let mut found = asker.ask(ListWorkersRequest { worker_id: worker.id, ..Default::default() }).await?;
    Ok(ok(&Worker::from(found.workers.pop().ok_or_else(Failure::incomplete)?)))
}

/// What a worker is to do
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct WorkerOrders {
    state: WorkerState,
    /// It is asked to exit when it is drained
    terminate: bool,
}

async fn beat(asker: &Asker, request: WorkerBeatRequest) -> Result<Response, Failure> {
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
    asker: Asker,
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
    asker: Asker,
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
pub(crate) async fn leave(asker: Asker, Path(worker): Path<WorkerPath>) -> Result<StatusCode, Failure> {
    asker.ask(WorkerBeatRequest { worker_id: worker.id, leave: true, ..Default::default() }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// What follows a drain
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Drain {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Also asks the worker to exit
    terminate: Option<bool>,
}

/// Drain a worker
#[utoipa::path(
    post, path = "/v1/workers/{id}/drain", tag = "workers", operation_id = "drain_worker", params(WorkerPath, Drain),
    responses((status = 204, description = "It finishes what it has, and gets nothing new"), Refusals)
)]
pub(crate) async fn drain(
    asker: Asker,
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
pub(crate) async fn resume(asker: Asker, Path(worker): Path<WorkerPath>) -> Result<StatusCode, Failure> {
    asker.ask(DrainWorkerRequest { worker_id: worker.id, resume: true, terminate: false }).await?;
    Ok(StatusCode::NO_CONTENT)
}
