//! Queues and their settings.

use boomerang_core::Invalid;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use crate::tasks::policy::RetryPolicy;
use crate::times::{Instant, Span};
use crate::{IntoParams, ToSchema};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct QueuePath {
    /// Name of the queue
    #[param(pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "mail")]
    pub name: String,
}

/// Queue settings. Fields omitted from a request are unchanged; responses include all fields
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"lease": "1m", "retry": {"attempts": 5}, "rate_limit": 100}))]
pub struct QueueSettings {
    /// Number of partitions, fixed at creation. Default: 1, which keeps the jobs in strict order
    #[schema(minimum = 1, maximum = 64)]
    pub partitions: Option<u32>,
    /// Number of priority levels. Default: 10
    #[schema(minimum = 1, maximum = 100)]
    pub priorities: Option<u32>,
    /// Lease duration, from 100ms to 1 day. Default: 30s. Changes apply only to new jobs
    pub lease: Option<Span>,
    /// Retry policy. Default: 3 attempts. Changes apply only to new jobs
    pub retry: Option<RetryPolicy>,
    /// Maximum number of jobs that workers may claim per `rate_period`; 0 means no limit
    #[schema(format = "uint32")]
    pub rate_limit: Option<u32>,
    /// Period for `rate_limit`. Default: 1s
    pub rate_period: Option<Span>,
    /// Maximum running jobs per concurrency key; 0 means no limit
    #[schema(format = "uint32")]
    pub concurrency_per_key: Option<u32>,
    /// Maximum pending jobs; 0 means no limit
    pub max_length: Option<u64>,
    /// A paused queue accepts jobs but leases none to workers
    pub paused: Option<bool>,
    /// Retention of finished jobs with their results and logs, at least 1 minute. Default: 1 day
    pub keep: Option<Span>,
    /// Size limit for finished jobs, above which the oldest are deleted early. Default: 256 MiB
    pub keep_bytes: Option<u64>,
    /// Size limit for the queue's logs on each node, above which the oldest are deleted early.
    /// Default: 1 GiB
    pub log_bytes: Option<u64>,
}

impl QueueSettings {
    pub fn into_message(self) -> Result<proto::QueueSettings, Invalid> {
        Ok(proto::QueueSettings {
            partitions: self.partitions,
            priorities: self.priorities,
            lease_ms: self.lease.map(|span| span.0),
            retry: self.retry.map(RetryPolicy::into_message).transpose()?,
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

    pub fn from_message(message: &proto::QueueSettings) -> Self {
        Self {
            partitions: message.partitions,
            priorities: message.priorities,
            lease: message.lease_ms.map(Span),
            retry: message.retry.as_ref().map(RetryPolicy::from_message),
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

/// A queue with its settings and job counts
#[derive(Debug, Serialize, ToSchema)]
pub struct Queue {
    pub name: String,
    pub settings: QueueSettings,
    pub counts: QueueCounts,
    /// When the oldest pending job was created; absent if no job is pending
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest: Option<Instant>,
}

/// Job counts by state. Finished jobs count only while they are retained
#[derive(Debug, Serialize, ToSchema)]
pub struct QueueCounts {
    /// Jobs that are scheduled, queued or retrying
    pub pending: u64,
    pub running: u64,
    pub succeeded: u64,
    pub failed: u64,
    pub cancelled: u64,
}

impl From<proto::Queue> for Queue {
    fn from(queue: proto::Queue) -> Self {
        let proto::QueueCounts { pending, running, succeeded, failed, cancelled } =
            queue.counts.unwrap_or_default();
        Self {
            name: queue.name,
            oldest: queue.oldest_ms.map(Instant),
            settings: QueueSettings::from_message(&queue.settings.unwrap_or_default()),
            counts: QueueCounts { pending, running, succeeded, failed, cancelled },
        }
    }
}

/// All queues in a namespace, sorted by name
#[derive(Debug, Serialize, ToSchema)]
pub struct Queues {
    pub queues: Vec<Queue>,
}

/// Options for purging a queue
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Purge {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Also delete finished jobs and cancel running jobs
    pub everything: Option<bool>,
}

/// Result of purging a queue
#[derive(Debug, Serialize, ToSchema)]
pub struct QueuePurged {
    pub purged: u64,
    /// `true` if the purge did not finish within a few seconds; repeat the request
    pub more: bool,
}
