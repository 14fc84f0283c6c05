//! The error of an operation on a Raft group.

use std::fmt::Display;

use boomerang_core::GroupId;
use boomerang_schema::StoreError;

#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("shard {group} cannot {action}: {reason}")]
    Raft { group: GroupId, action: &'static str, reason: String },
    #[error("cannot clear {path}: {source}")]
    Staging { path: String, source: std::io::Error },
}

impl GroupError {
    /// The message reads "shard `group` cannot `action`: `reason`".
    pub fn cannot(group: GroupId, action: &'static str, reason: impl Display) -> Self {
        Self::Raft { group, action, reason: reason.to_string() }
    }
}
