//! Queue endpoints: create, update, get, list, pause, resume, purge and delete.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::jobs::queues::{Purge, Queue, QueuePath, QueuePurged, QueueSettings, Queues};
use boomerang_wire::proto;
use boomerang_wire::proto::{
    DeleteQueueRequest, ListQueuesRequest, PurgeQueueRequest, PutQueueRequest,
};

use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, Path, Query, ok};

/// List queues
#[boomerang_openapi::endpoint(
    get, path = "/v1/queues", tag = "queues", operation_id = "list_queues", params(NamespaceParam),
    responses((status = 200, description = "All queues in the namespace", body = Queues), ErrorResponses)
)]
pub(crate) async fn list(caller: HttpCaller) -> Result<Response, Failure> {
    let response = caller.without_redirect().call(ListQueuesRequest::default()).await?;
    Ok(ok(&Queues { queues: response.queues.into_iter().map(Queue::from).collect() }))
}

/// Get a queue
#[boomerang_openapi::endpoint(
    get, path = "/v1/queues/{name}", tag = "queues", operation_id = "get_queue", params(QueuePath, NamespaceParam),
    responses((status = 200, description = "The queue", body = Queue), ErrorResponses)
)]
pub(crate) async fn show(
    caller: HttpCaller,
    Path(queue): Path<QueuePath>,
) -> Result<Response, Failure> {
    let mut response =
        caller.without_redirect().call(ListQueuesRequest { name: queue.name }).await?;
    Ok(ok(&Queue::from(response.queues.pop().ok_or_else(Failure::incomplete)?)))
}

/// Create or update a queue
#[boomerang_openapi::endpoint(
    put, path = "/v1/queues/{name}", tag = "queues", operation_id = "put_queue",
    params(QueuePath, NamespaceParam), request_body = QueueSettings,
    responses((status = 200, description = "The queue. The settings are in effect on all its partitions", body = Queue), ErrorResponses)
)]
pub(crate) async fn put(
    caller: HttpCaller,
    Path(queue): Path<QueuePath>,
    Json(settings): Json<QueueSettings>,
) -> Result<Response, Failure> {
    let settings = Some(settings.into_message()?);
    let request = PutQueueRequest { name: queue.name, settings, ..Default::default() };
    let stored = caller.without_redirect().call(request).await;
    let queue = stored.map_err(|failure| failure.strip_path("settings"))?.queue;
    Ok(ok(&Queue::from(queue.ok_or_else(Failure::incomplete)?)))
}

async fn set_paused(caller: &HttpCaller, name: String, paused: bool) -> Result<Response, Failure> {
    let queue = caller.call(proto::PauseQueueRequest { name, paused }).await?.queue;
    Ok(ok(&Queue::from(queue.ok_or_else(Failure::incomplete)?)))
}

/// Pause a queue
///
/// A paused queue leases no jobs to workers. It still accepts new jobs, and running jobs continue.
#[boomerang_openapi::endpoint(
    post, path = "/v1/queues/{name}/pause", tag = "queues", operation_id = "pause_queue", params(QueuePath, NamespaceParam),
    responses((status = 200, description = "The paused queue", body = Queue), ErrorResponses)
)]
pub(crate) async fn pause(
    caller: HttpCaller,
    Path(queue): Path<QueuePath>,
) -> Result<Response, Failure> {
    set_paused(&caller.without_redirect(), queue.name, true).await
}

/// Resume a queue
#[boomerang_openapi::endpoint(
    post, path = "/v1/queues/{name}/resume", tag = "queues", operation_id = "resume_queue", params(QueuePath, NamespaceParam),
    responses((status = 200, description = "The resumed queue", body = Queue), ErrorResponses)
)]
pub(crate) async fn resume(
    caller: HttpCaller,
    Path(queue): Path<QueuePath>,
) -> Result<Response, Failure> {
    set_paused(&caller.without_redirect(), queue.name, false).await
}

/// Remove the pending jobs of a queue
#[boomerang_openapi::endpoint(
    post, path = "/v1/queues/{name}/purge", tag = "queues", operation_id = "purge_queue", params(QueuePath, Purge),
    responses((status = 200, description = "The number of removed jobs", body = QueuePurged), ErrorResponses)
)]
pub(crate) async fn purge(
    caller: HttpCaller,
    Path(queue): Path<QueuePath>,
    Query(query): Query<Purge>,
) -> Result<Response, Failure> {
    let request =
        PurgeQueueRequest { name: queue.name, everything: query.everything.unwrap_or(false) };
    let response = caller.without_redirect().call(request).await?;
    Ok(ok(&QueuePurged { purged: response.purged, more: response.more }))
}

/// Delete an empty queue
///
/// Fails with `conflict` if the queue has jobs in any state, including finished jobs that are still
/// retained. Purge it with `everything` first.
#[boomerang_openapi::endpoint(
    delete, path = "/v1/queues/{name}", tag = "queues", operation_id = "delete_queue", params(QueuePath, NamespaceParam),
    responses((status = 204, description = "The queue was deleted"), ErrorResponses)
)]
pub(crate) async fn remove(
    caller: HttpCaller,
    Path(queue): Path<QueuePath>,
) -> Result<StatusCode, Failure> {
    caller.without_redirect().call(DeleteQueueRequest { name: queue.name }).await?;
    Ok(StatusCode::NO_CONTENT)
}
