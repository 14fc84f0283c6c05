//! Job logs. Each log is stored in files on a few nodes, outside Raft. `docs/reference/job-logs.md`
//! lists the guarantees.
//!
//! [`replicas`] chooses the nodes, and [`local`] serves this node's files. Callers must check
//! leases and permissions.

mod directory;
pub mod local;
pub(crate) mod replicas;
mod segment;

use boomerang_core::{NamespaceId, QueueName, TaskId};
use boomerang_wire::proto::LogChunk;

/// Maximum number of log bytes in one request or response.
pub(crate) const BYTES_MAX: usize = 256 * 1024;

/// A node's job log settings.
#[derive(Debug, Clone, Copy)]
pub struct LogSettings {
    /// Number of nodes that store each append, capped at the cluster size. Defaults to 2.
    pub replicas: usize,
    /// Maximum total size of this node's job logs. `None` derives it from the disk size.
    pub bytes_max: Option<u64>,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self { replicas: 2, bytes_max: None }
    }
}

type QueueId = (NamespaceId, QueueName);

/// Identifies the log of one attempt.
#[derive(Debug, Clone)]
pub(crate) struct LogId {
    pub queue: QueueId,
    pub job: TaskId,
    pub claim: u32,
}

/// Total size of the chunks' data, in bytes.
pub(crate) fn length(chunks: &[LogChunk]) -> usize {
    chunks.iter().map(|chunk| chunk.data.len()).sum()
}
