//! Job logs. Each log is stored in files on a few nodes, outside Raft. `docs/reference/job-logs.md`
//! lists the guarantees.
//!
//! [`replicas`] chooses the nodes, and [`local`] serves this node's files. Callers must check
//! leases and permissions.

mod directory;
pub mod local;
pub(crate) mod replicas;
pub(crate) mod requests;
mod segment;

use boomerang_base::flags::{defaults, mebibytes, range};
use boomerang_core::{ItemId, NamespaceId, QueueName};
use boomerang_wire::proto::LogChunk;

/// Maximum number of log bytes in one request or response.
pub(crate) const BYTES_MAX: usize = 256 * 1024;

/// A node's job log settings.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct LogSettings {
    // Capped at the cluster size.
    /// Number of nodes that store each job's log; must match on all nodes
    #[arg(id = "job-log-replicas", long = "job-log-replicas", value_name = "N")]
    #[arg(env = "BOOMERANG_JOB_LOG_REPLICAS")]
    #[arg(default_value_t = 2, value_parser = range::<usize>(1, 16))]
    pub replicas: usize,
    /// Disk space, in MiB, for all job logs on this node; the oldest are deleted first [default:
    /// 10240, or a tenth of the disk if that is less]
    #[arg(long = "job-logs-max", value_name = "MIB", env = "BOOMERANG_JOB_LOGS_MAX")]
    #[arg(value_parser = mebibytes::<u64>(1, 200_000))]
    pub bytes_max: Option<u64>,
}

impl Default for LogSettings {
    fn default() -> Self {
        defaults()
    }
}

type QueueId = (NamespaceId, QueueName);

/// Identifies the log of one attempt.
#[derive(Debug, Clone)]
pub(crate) struct LogId {
    pub queue: QueueId,
    pub job: ItemId,
    pub claim: u32,
}

/// Total size of the chunks' data, in bytes.
pub(crate) fn length(chunks: &[LogChunk]) -> usize {
    chunks.iter().map(|chunk| chunk.data.len()).sum()
}
