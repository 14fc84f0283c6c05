//! Job logs, kept in files on a few nodes, outside Raft. `docs/JOB-LOGS.md` lists the guarantees.
//!
//! [`replicas`] chooses the nodes, and [`local`] serves this node's files. Callers must check
//! leases and permissions.

mod directory;
pub mod local;
pub(crate) mod replicas;
mod segment;

use boomerang_task::{NamespaceId, QueueName, TaskId};
use boomerang_wire::proto::LogChunk;

/// Most bytes of a log in one request or answer.
pub(crate) const BYTES_MAX: usize = 256 * 1024;

/// What the logs of a node are kept by.
#[derive(Debug, Clone, Copy)]
pub struct LogSettings {
    /// Number of nodes that an append goes to, as far as there are so many.
    pub replicas: usize,
    /// Limit on all logs of this node; `None` follows from the size of the disk.
    pub bytes_max: Option<u64>,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self { replicas: 2, bytes_max: None }
    }
}

type QueueId = (NamespaceId, QueueName);

/// The log of one run.
#[derive(Debug, Clone)]
pub(crate) struct LogId {
    pub queue: QueueId,
    pub job: TaskId,
    pub run: u32,
}

/// Bytes of a log in these chunks.
pub(crate) fn length(chunks: &[LogChunk]) -> usize {
    chunks.iter().map(|chunk| chunk.data.len()).sum()
}
