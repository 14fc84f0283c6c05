//! Queues: made, changed, shown, paused, purged.

use axum::response::Response;
use boomerang_wire::proto;
use boomerang_wire::proto::{ListQueuesRequest, PurgeQueueRequest, PutQueueRequest};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, Query, object_if_any, ok};
use crate::rest::tasks::policy::Retry;
use crate::rest::times::{Instant, Span};

/// The queue that a path names.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct QueuePath {
    /// Name of the queue
    #[param(pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "mail")]
    pub name: String,
}

/// How a queue treats its jobs. In a request, absent fields stay as they are; an answer has all of them
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"lease": "1m", "retry": {"attempts": 5}, "rate_limit": 100}))]
pub(crate) struct QueueSettings {
    /// 1 by default, which keeps strict order; fixed once the queue exists
    #[schema(minimum = 1, maximum = 64)]
    partitions: Option<u32>,
    /// Number of priorities; 10 by default
    #[schema(minimum = 1, maximum = 100)]
    priorities: Option<u32>,
    /// From 100ms to a day; 30s by default. This and `retry` apply to jobs that are submitted from now on
    lease: Option<Span>,
    /// Three attempts by default
    #[serde(default, deserialize_with = "object_if_any")]
    retry: Option<Retry>,
    /// Most claims within `rate_period`; 0 is no limit
    #[schema(format = "uint32")]
    rate_limit: Option<u32>,
    /// A second by default
    rate_period: Option<Span>,
    /// Most running jobs with one concurrency key; 0 is no limit
    #[schema(format = "uint32")]
    concurrency_per_key: Option<u32>,
    /// Most waiting jobs; 0 is no limit
    #[schema(format = "uint64")]
    max_length: Option<u64>,
    /// Jobs are taken in, and none is handed out
    paused: Option<bool>,
    /// Time for which ended jobs are kept with their results and logs; a day by default, a minute at least
    keep: Option<Span>,
    /// Size of all ended jobs above which the oldest go sooner; 256 MiB by default
    #[schema(format = "uint64")]
    keep_bytes: Option<u64>,
    /// The same for the queue's logs on one node; 1 GiB by default
    #[schema(format = "uint64")]
    log_bytes: Option<u64>,
}

impl QueueSettings {
    fn into_message(self) -> Result<proto::QueueSettings, Failure> {
        Ok(proto::QueueSettings {
            partitions: self.partitions,
            priorities: self.priorities,
            lease_ms: self.lease.map(|span| span.0),
            retry: self.retry.map(Retry::into_message).transpose()?,
            rate_limit: self.rate_limit,
            rate_period_ms: self.rate_period.map(|span| span.0),
            concurrency_per_key: self.concurrency_per_key,
            max_length: self.max_length,
            paused: self.paused,
            keep_ms: self.keep.map(|span| span.0),
            keep_bytes: self.keep_bytes,
            log_bytes: self.log_bytes,
        })
    }

    fn of(message: &proto::QueueSettings) -> Self {
        Self {
            partitions: message.partitions,
            priorities: message.priorities,
            lease: message.lease_ms.map(Span),
            retry: message.retry.as_ref().map(Retry::of),
            rate_limit: message.rate_limit,
            rate_period: message.rate_period_ms.map(Span),
            concurrency_per_key: message.concurrency_per_key,
            max_length: message.max_length,
            paused: message.paused,
            keep: message.keep_ms.map(Span),
            keep_bytes: message.keep_bytes,
            log_bytes: message.log_bytes,
        }
    }
}

/// A queue as it stands now
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Queue {
    name: String,
    settings: QueueSettings,
    counts: QueueCounts,
    /// When the oldest job that waits was submitted; absent if none waits
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest: Option<Instant>,
}

/// Jobs by their state; of those that have ended, the ones that are still kept
#[derive(Debug, Serialize, ToSchema)]
struct QueueCounts {
    waiting: u64,
    running: u64,
    succeeded: u64,
    failed: u64,
    cancelled: u64,
}

impl From<proto::Queue> for Queue {
    fn from(queue: proto::Queue) -> Self {
        let proto::QueueCounts { waiting, running, succeeded, failed, cancelled } = queue.counts.unwrap_or_default();
        Self {
            name: queue.name,
            oldest: queue.oldest_ms.map(Instant),
            settings: QueueSettings::of(&queue.settings.unwrap_or_default()),
            counts: QueueCounts { waiting, running, succeeded, failed, cancelled },
        }
    }
}

/// All queues of a namespace, in the order of their names
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Queues {
    queues: Vec<Queue>,
}

/// List queues
#[utoipa::path(
    get, path = "/v1/queues", tag = "queues", operation_id = "list_queues", params(Where),
    responses((status = 200, description = "All of them", body = Queues), Refusals)
)]
pub(crate) async fn list(asker: Asker) -> Result<Response, Failure> {
    let found = asker.of_many().ask(ListQueuesRequest::default()).await?;
    Ok(ok(&Queues { queues: found.queues.into_iter().map(Queue::from).collect() }))
}

/// Show a queue
#[utoipa::path(
    get, path = "/v1/queues/{name}", tag = "queues", operation_id = "get_queue", params(QueuePath, Where),
    responses((status = 200, description = "As it stands now", body = Queue), Refusals)
)]
pub(crate) async fn show(asker: Asker, Path(queue): Path<QueuePath>) -> Result<Response, Failure> {
    let mut found = asker.of_many().ask(ListQueuesRequest { name: queue.name }).await?;
    Ok(ok(&Queue::from(found.queues.pop().ok_or_else(Failure::incomplete)?)))
}

async fn store(asker: &Asker, name: String, settings: proto::QueueSettings) -> Result<Response, Failure> {
    let stored = asker.ask(PutQueueRequest { name, settings: Some(settings) }).await;
    let queue = stored.map_err(|failure| failure.outside("settings"))?.queue;
    Ok(ok(&Queue::from(queue.ok_or_else(Failure::incomplete)?)))
}

/// Make or change a queue
#[utoipa::path(
    put, path = "/v1/queues/{name}", tag = "queues", operation_id = "put_queue",
    params(QueuePath, Where), request_body = QueueSettings,
    responses((status = 200, description = "All its partitions go by these settings", body = Queue), Refusals)
)]
pub(crate) async fn put(
    asker: Asker,
    Path(queue): Path<QueuePath>,
    Json(settings): Json<QueueSettings>,
) -> Result<Response, Failure> {
    store(&asker.of_many(), queue.name, settings.into_message()?).await
}

async fn set_paused(asker: &Asker, name: String, paused: bool) -> Result<Response, Failure> {
    // A mistyped name would otherwise make a queue, and look like success.
    asker.ask(ListQueuesRequest { name: name.clone() }).await?;
    store(asker, name, proto::QueueSettings { paused: Some(paused), ..Default::default() }).await
}

/// Pause a queue
///
/// It goes on taking jobs in, and those that run go on.
#[utoipa::path(
    post, path = "/v1/queues/{name}/pause", tag = "queues", operation_id = "pause_queue", params(QueuePath, Where),
    responses((status = 200, description = "It hands nothing out", body = Queue), Refusals)
)]
pub(crate) async fn pause(asker: Asker, Path(queue): Path<QueuePath>) -> Result<Response, Failure> {
    set_paused(&asker.of_many(), queue.name, true).await
}

/// Resume a queue
#[utoipa::path(
    post, path = "/v1/queues/{name}/resume", tag = "queues", operation_id = "resume_queue", params(QueuePath, Where),
    responses((status = 200, description = "It hands jobs out", body = Queue), Refusals)
)]
pub(crate) async fn resume(asker: Asker, Path(queue): Path<QueuePath>) -> Result<Response, Failure> {
    set_paused(&asker.of_many(), queue.name, false).await
}

/// Which jobs are purged
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Purge {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Also removes ended jobs, and cancels those that run
    everything: Option<bool>,
}

/// What a purge has done
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct QueuePurged {
    purged: u64,
    /// A few seconds were not enough: ask again
    more: bool,
}

/// Remove the waiting jobs of a queue
#[utoipa::path(
    post, path = "/v1/queues/{name}/purge", tag = "queues", operation_id = "purge_queue", params(QueuePath, Purge),
    responses((status = 200, description = "How many are gone", body = QueuePurged), Refusals)
)]
pub(crate) async fn purge(
    asker: Asker,
    Path(queue): Path<QueuePath>,
    Query(query): Query<Purge>,
) -> Result<Response, Failure> {
    let request = PurgeQueueRequest { name: queue.name, everything: query.everything.unwrap_or(false) };
    let done = asker.of_many().ask(request).await?;
    Ok(ok(&QueuePurged { purged: done.purged, more: done.more }))
}
