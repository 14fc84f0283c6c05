//! The rows of the history feed. Enum variants are stored by position, so add new ones only at the
//! end.

use std::collections::BTreeMap;

use boomerang_core::{
    ClientId, FailureClass, InstantMs, ItemId, NamespaceId, QueueName, Tags, WorkerId, WorkflowName,
};
use serde::{Deserialize, Serialize};

/// Approximate size of an entry and its key, excluding its strings.
const ENTRY_BYTES: usize = 100;

/// The namespaces whose feed is enabled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedSettingsRow {
    /// Increases with every change. A shard replaces its copy only with a higher version.
    pub version: u64,
    pub feeds: BTreeMap<NamespaceId, FeedSetting>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedSetting {
    pub limits: FeedLimits,
    /// When the feed was last enabled.
    pub since_ms: InstantMs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedLimits {
    pub retention_ms: u64,
    /// For all shards together. Each shard gets a share in proportion to its slots.
    pub bytes_max: u64,
}

/// Identifies an entry of one namespace's feed in one shard. The default precedes every entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FeedPosition {
    /// Starts at the time when the shard created the feed, and is raised after each rollback. A
    /// rollback reuses numbers, but not positions.
    pub epoch: u64,
    /// Counts the entries from 0, and continues across epochs.
    pub number: u64,
}

impl FeedPosition {
    pub fn successor(self) -> Self {
        Self { number: self.number + 1, ..self }
    }
}

/// One namespace's feed in one shard. The row stays as long as its namespace, so that no position
/// is reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRow {
    /// Still apply to the remaining entries while the feed is disabled.
    pub limits: FeedLimits,
    /// The entries before this position have been deleted.
    pub first: FeedPosition,
    /// The position of the next entry to be appended.
    pub next: FeedPosition,
    /// The sum of [`FeedEntryRow::bytes`] over the retained entries.
    pub bytes: u64,
    /// The [`FeedSetting::since_ms`] with which the row was created.
    pub since_ms: InstantMs,
    /// The time of the last deleted entry, or else `since_ms`.
    pub deleted_ms: InstantMs,
    /// The time of the last appended entry, or else `since_ms`.
    pub appended_ms: InstantMs,
    /// Set while the feed is disabled.
    pub disabled_ms: Option<InstantMs>,
    /// The [`rollback_ms`](super::ShardMetaRow::rollback_ms) that the entries account for.
    pub rollback_ms: InstantMs,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedEntryRow {
    pub at_ms: InstantMs,
    pub content: FeedContent,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedContent {
    Record(Box<FeedRecord>),
    /// Records may be missing from `from_ms` until the entry's time.
    Gap {
        reason: GapReason,
        from_ms: InstantMs,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum GapReason {
    /// Never stored, because it depends on the reader's position.
    Expired,
    Disabled,
    /// The shard was restored from a backup, or recovered from a lost quorum.
    Rollback,
}

/// Describes something that has finished. It refers to no other row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRecord {
    pub subject: FeedSubject,
    /// The ID of the task, job or run.
    pub id: ItemId,
    pub client: ClientId,
    pub tags: Tags,
    pub outcome: FeedOutcome,
    pub attempt: u32,
    /// 0 if unknown.
    pub due_ms: InstantMs,
    /// 0 if unknown, or if it never started.
    pub started_ms: InstantMs,
    pub error: String,
    /// Set if `error` describes an attempt of a task, or a dead letter.
    pub error_class: Option<FailureClass>,
    /// 0 unless an HTTP receiver responded with an error.
    pub http_status: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedSubject {
    /// `count` consecutive occurrences of a task.
    Task {
        occurrence: u64,
        count: u64,
        is_recurring: bool,
    },
    TaskAttempt {
        occurrence: u64,
    },
    DeadLetter {
        occurrence: u64,
        died_ms: InstantMs,
        number: u32,
    },
    Job(FeedJob),
    JobAttempt(FeedJob),
    Run {
        workflow: WorkflowName,
        version: u64,
    },
    JobDeadLetter {
        died_ms: InstantMs,
        number: u32,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedJob {
    pub queue: QueueName,
    pub priority: u8,
    pub worker: Option<WorkerId>,
    pub exit_code: Option<i32>,
    /// The client's task that submitted the job.
    pub task: Option<ItemId>,
    /// The run whose step submitted the job.
    pub run: Option<ItemId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedOutcome {
    Succeeded,
    Failed,
    Cancelled,
    Skipped,
    Merged,
    /// The job was deleted while it was waiting.
    Purged,
    Released,
    Expired,
    TimedOut,
}

impl FeedEntryRow {
    /// Approximate size. [`FeedRow::bytes`] stores its sum, so it is part of the storage format.
    pub fn bytes(&self) -> u64 {
        let FeedContent::Record(record) = &self.content else { return ENTRY_BYTES as u64 };
        let names = match &record.subject {
            FeedSubject::Job(job) | FeedSubject::JobAttempt(job) => {
                job.queue.as_str().len() + job.worker.as_ref().map_or(0, |id| id.as_str().len())
            }
            FeedSubject::Run { workflow, .. } => workflow.as_str().len(),
            FeedSubject::Task { .. }
            | FeedSubject::TaskAttempt { .. }
            | FeedSubject::DeadLetter { .. }
            | FeedSubject::JobDeadLetter { .. } => 0,
        };
        let strings = record.client.as_str().len() + record.tags.bytes() + record.error.len();
        (ENTRY_BYTES + names + strings) as u64
    }
}
