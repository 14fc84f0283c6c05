//! Queues and their settings.

use boomerang_task::Invalid;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::json::object_if_any;
use crate::tasks::policy::Retry;
use crate::times::{Instant, Span};

/// The queue that a path names.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct QueuePath {
    /// Name of the queue
    #[param(pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "mail")]
    pub name: String,
}

/// How a queue treats its jobs. In a request, absent fields stay as they are; an answer has all of them
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"lease": "1m", "retry": {"attempts": 5}, "rate_limit": 100}))]
pub struct QueueSettings {
    /// 1 by default, which keeps strict order; fixed once the queue exists
    #[schema(minimum = 1, maximum = 64)]
    pub partitions: Option<u32>,
    /// Number of priorities; 10 by default
    #[schema(minimum = 1, maximum = 100)]
    pub priorities: Option<u32>,
    /// From 100ms to a day; 30s by default. This and `retry` apply to jobs that are submitted from now on
    pub lease: Option<Span>,
    /// Three attempts by default
    #[serde(default, deserialize_with = "object_if_any")]
    pub retry: Option<Retry>,
    /// Most claims within `rate_period`; 0 is no limit
    #[schema(format = "uint32")]
    pub rate_limit: Option<u32>,
    /// A second by default
    pub rate_period: Option<Span>,
    /// Most running jobs with one concurrency key; 0 is no limit
    #[schema(format = "uint32")]
    pub concurrency_per_key: Option<u32>,
    /// Most waiting jobs; 0 is no limit
    #[schema(format = "uint64")]
    pub max_length: Option<u64>,
    /// Jobs are taken in, and none is handed out
    pub paused: Option<bool>,
    /// Time for which ended jobs are kept with their results and logs; a day by default, a minute at least
    pub keep: Option<Span>,
    /// Size of all ended jobs above which the oldest go sooner; 256 MiB by default
    #[schema(format = "uint64")]
    pub keep_bytes: Option<u64>,
    /// The same for the queue's logs on one node; 1 GiB by default
    #[schema(format = "uint64")]
    pub log_bytes: Option<u64>,
}

impl QueueSettings {
    pub fn into_message(self) -> Result<proto::QueueSettings, Invalid> {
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

    pub fn of(message: &proto::QueueSettings) -> Self {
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
pub struct Queue {
    pub name: String,
    pub settings: QueueSettings,
    pub counts: QueueCounts,
    /// When the oldest job that waits was submitted; absent if none waits
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest: Option<Instant>,
}

/// Jobs by their state; of those that have ended, the ones that are still kept
#[derive(Debug, Serialize, ToSchema)]
pub struct QueueCounts {
    pub waiting: u64,
    pub running: u64,
    pub succeeded: u64,
    pub failed: u64,
    pub cancelled: u64,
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
pub struct Queues {
    pub queues: Vec<Queue>,
}

/// Which jobs are purged
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Purge {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Also removes ended jobs, and cancels those that run
    pub everything: Option<bool>,
}

/// What a purge has done
#[derive(Debug, Serialize, ToSchema)]
pub struct QueuePurged {
    pub purged: u64,
    /// A few seconds were not enough: ask again
    pub more: bool,
}
