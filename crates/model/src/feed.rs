//! The history feed. Exporters deserialize these types, so they accept unknown fields and values.

use std::collections::BTreeMap;

use boomerang_core::Invalid;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use crate::common::non_empty;
use crate::times::{Instant, MS_MAX, Span};
use crate::{ToSchema, page_limit};

/// Settings of a namespace's history feed
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"retention": "24h"}))]
pub struct FeedSettings {
    /// How long records are retained: 1s to 365d
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention: Option<Span>,
    /// Size limit of the retained records. Each shard gets an equal share. Default: 4 GiB
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 65536)]
    pub max_bytes: Option<u64>,
}

impl FeedSettings {
    pub fn into_message(self) -> proto::FeedSettings {
        // In the message, 0 means unset. An explicit 0 is out of range, and must be rejected.
        proto::FeedSettings {
            retention_ms: self.retention.map_or(0, |retention| retention.0.max(1)),
            max_bytes: self.max_bytes.map_or(0, |bytes| bytes.max(1)),
        }
    }

    pub fn from_message(message: proto::FeedSettings) -> Self {
        Self { retention: Some(Span(message.retention_ms)), max_bytes: Some(message.max_bytes) }
    }
}

/// Request for a page of the history feed
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"limit": 100}))]
pub struct ReadFeed {
    /// `cursor` from the previous page. Omit to start at the oldest retained record
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// Page size. Default: 1000
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
}

impl ReadFeed {
    pub fn into_message(self) -> Result<proto::ReadHistoryFeedRequest, Invalid> {
        let limit = page_limit(self.limit)?;
        Ok(proto::ReadHistoryFeedRequest { cursor: self.cursor.unwrap_or_default(), limit })
    }
}

/// A page of the history feed
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct FeedPage {
    /// Only the records of one shard are in order
    pub records: Vec<FeedRecord>,
    pub gaps: Vec<FeedGap>,
    /// Send this with the next request
    pub cursor: String,
    /// Whether an available shard has further records
    pub more: bool,
    /// Whether the feed is recording
    pub enabled: bool,
    /// Total `backlog` of `shards`
    pub backlog: u64,
    /// Highest `lag_ms` of `shards`, or 0
    pub lag_ms: u64,
    /// The shards that have further records or are unavailable
    pub shards: Vec<FeedShard>,
}

impl From<proto::ReadHistoryFeedResponse> for FeedPage {
    fn from(page: proto::ReadHistoryFeedResponse) -> Self {
        let shard = |proto::FeedShard { shard, available, backlog, lag_ms }: proto::FeedShard| {
            FeedShard { shard, available, backlog, lag_ms }
        };
        Self {
            records: page.records.into_iter().map(FeedRecord::from).collect(),
            gaps: page.gaps.into_iter().map(FeedGap::from).collect(),
            cursor: page.cursor,
            more: page.shards.iter().any(|shard| shard.available),
            enabled: page.enabled,
            backlog: page.shards.iter().map(|shard| shard.backlog).sum(),
            lag_ms: page.shards.iter().map(|shard| shard.lag_ms).max().unwrap_or(0),
            shards: page.shards.into_iter().map(shard).collect(),
        }
    }
}

/// How far the reader is behind in one shard
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct FeedShard {
    pub shard: u32,
    pub available: bool,
    /// Number of unread records, if it is known
    pub backlog: u64,
    /// Age of the oldest unread record. For an unavailable shard, the time since the reader was
    /// last up to date
    pub lag_ms: u64,
}

/// A task, job, attempt or run that has finished, or a new dead letter
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct FeedRecord {
    /// Unique within the namespace, and never reused
    pub id: String,
    /// `task`, `task_attempt`, `dead_letter`, `job`, `job_attempt` or `run`
    pub kind: String,
    /// `succeeded`, `failed` or `cancelled`. A task can also be `skipped` or `merged`, a job
    /// `purged`, and a job attempt `released`, `expired` or `timed_out`
    pub outcome: String,
    pub finished: Instant,
    /// When the task, job or run was created
    pub created: Instant,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Instant>,
    /// When the last attempt or the run started
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<Instant>,
    pub client: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Number of the attempt, or of the last attempt; 0 if there was none. For a run, 1 plus the
    /// number of its retries
    pub attempt: u32,
    /// At most 512 bytes. URLs are cut to their scheme and host
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Failure class of a task's attempt, such as `refused`, `timeout` or `bad_status`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_class: Option<String>,
    /// Status code, if an HTTP receiver responded with an error
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_status: Option<u32>,
    /// For a job or its attempt, the task that submitted the job
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_id: Option<String>,
    /// For a job or its attempt, the run whose step submitted the job
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub occurrence: Option<u64>,
    /// Number of consecutive occurrences, starting at `occurrence`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recurring: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workflow: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workflow_version: Option<u64>,
}

impl From<proto::FeedRecord> for FeedRecord {
    fn from(record: proto::FeedRecord) -> Self {
        let error_class = Some(record.error_class())
            .filter(|class| *class != proto::FailureClass::UnknownFailure)
            .map(|class| class.as_str_name().to_ascii_lowercase());
        Self {
            kind: record.kind().as_str_name().to_ascii_lowercase(),
            outcome: record.outcome().as_str_name().to_ascii_lowercase(),
            id: record.id,
            finished: Instant(record.finished_ms),
            created: Instant(record.created_ms),
            due: Instant::unless_zero(record.due_ms.min(MS_MAX)),
            started: Instant::unless_zero(record.started_ms),
            client: record.client_id,
            name: non_empty(record.name),
            key: non_empty(record.key),
            labels: record.labels.into_iter().collect(),
            attempt: record.attempt,
            error: non_empty(record.error),
            error_class,
            http_status: (record.http_status > 0).then_some(record.http_status),
            task_id: non_empty(record.task_id),
            job_id: non_empty(record.job_id),
            run_id: non_empty(record.run_id),
            dead_letter_id: non_empty(record.dead_letter_id),
            occurrence: record.occurrence,
            count: record.count,
            recurring: record.recurring,
            queue: non_empty(record.queue),
            priority: record.priority,
            worker: non_empty(record.worker_id),
            exit_code: record.exit_code,
            workflow: non_empty(record.workflow),
            workflow_version: record.workflow_version,
        }
    }
}

/// A period of one shard whose records the reader may have missed
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct FeedGap {
    /// The same if the gap is read again, but an `expired` gap may have grown by then
    pub id: String,
    pub shard: u32,
    /// `expired`, `disabled` or `rollback`
    pub reason: String,
    /// Number of expired records
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    pub from: Instant,
    pub until: Instant,
}

impl From<proto::FeedGap> for FeedGap {
    fn from(gap: proto::FeedGap) -> Self {
        Self {
            reason: gap.reason().as_str_name().to_ascii_lowercase(),
            id: gap.id,
            shard: gap.shard,
            count: (gap.count > 0).then_some(gap.count),
            from: Instant(gap.from_ms.min(MS_MAX)),
            until: Instant(gap.until_ms.min(MS_MAX)),
        }
    }
}
