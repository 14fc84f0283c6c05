//! The state of a shard that was restored from a backup. It is part of the shard's metadata.

use boomerang_task::InstantMs;
use serde::{Deserialize, Serialize};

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
    pub fn is_paused(self) -> bool {
        self.resume.is_none()
    }
}
