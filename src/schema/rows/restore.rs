//! The state of a shard that was restored from a backup. It is part of the shard's metadata.

use boomerang_core::InstantMs;
use serde::{Deserialize, Serialize};

use super::ShardMetaRow;

/// Records a shard's most recent restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreState {
    /// A task came from the backup if the timestamp in its ID is before this time.
    pub restored_ms: InstantMs,
    /// The dispatch watermark in the backup. Only a task that is due up to this time can have a job
    /// or workflow run in the backup.
    pub backup_watermark_ms: InstantMs,
    /// `None` while delivery is paused.
    pub resume: Option<Resume>,
}

/// The operator's decision to resume delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    /// A task from the backup is overdue if it is due before this time.
    pub at_ms: InstantMs,
    pub overdue: OverdueAction,
}

/// What happens to overdue tasks. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverdueAction {
    Fire,
    Skip,
    DeadLetter,
}

impl RestoreState {
    /// The state that pauses a shard as if all of its current tasks came from a backup.
    pub fn pausing(meta: &ShardMetaRow) -> Self {
        Self {
            // A task's ID can have the shard's current time.
            restored_ms: meta.now_ms.saturating_add(1),
            backup_watermark_ms: meta.watermark_ms,
            resume: None,
        }
    }

    pub fn is_paused(self) -> bool {
        self.resume.is_none()
    }
}
