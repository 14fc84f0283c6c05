//! Serves the job logs stored on this node, both to clients connected to this node and to other
//! nodes.
//!
//! File access is serialized, so job logs use one thread and one open file regardless of how many
//! jobs are running. Writes are not fsynced, which keeps each operation short.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::budget::Budgets;
use boomerang_core::locks::Mutex;
use boomerang_core::{ItemId, NamespaceId, Owner, QueueName};
use boomerang_dispatch::propose::DiskState;
use boomerang_schema::StoreError;
use boomerang_store::data_dir::job_logs_path;
use boomerang_store::space;
use boomerang_wire::peer::{LogPiece, LogRequest};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::LogChunk;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::directory::{LogDirectory, Retention};
use super::{BYTES_MAX, LogId, LogSettings, QueueId, length};
use crate::Service;
use crate::jobs::queues;
use crate::problem::Problem;

/// Default limit on the total size of a node's job logs. A tenth of the disk is used instead if
/// that is smaller.
const NODE_BYTES_DEFAULT: u64 = 10 << 30;
const ROTATE_INTERVAL: Duration = Duration::from_secs(10);
/// Retry delay suggested to clients when a job log is temporarily unavailable.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(500);

/// A node's job log storage and related state.
pub struct Logs {
    dir: Arc<tokio::sync::Mutex<LogDirectory>>,
    disk: watch::Receiver<DiskState>,
    /// Signals that wake waiting readers after each append. Indexed by the last byte of the job ID,
    /// so several jobs share a signal.
    append_signals: Vec<watch::Sender<()>>,
    pub(super) replicas: usize,
    /// When each node last failed to respond.
    pub(super) last_failure: Mutex<BTreeMap<u64, Instant>>,
}

impl Logs {
    /// Indexes the existing job logs in the data directory.
    pub fn open(
        data_dir: &Path,
        settings: LogSettings,
        budgets: &Budgets,
        disk: watch::Receiver<DiskState>,
    ) -> Result<Self, StoreError> {
        let disk_bytes = space::total_bytes(data_dir).unwrap_or(u64::MAX);
        let bytes_max = settings.bytes_max.unwrap_or(NODE_BYTES_DEFAULT.min(disk_bytes / 10));
        let path = job_logs_path(data_dir);
        let dir = blocking::in_place(|| {
            LogDirectory::open(path.clone(), bytes_max, budgets.job_log_index)
        });
        Ok(Self {
            dir: Arc::new(tokio::sync::Mutex::new(dir.map_err(StoreError::file("list", &path))?)),
            disk,
            append_signals: (0..=u8::MAX).map(|_| watch::Sender::new(())).collect(),
            replicas: settings.replicas,
            last_failure: Mutex::default(),
        })
    }

    /// The namespace's jobs that have a log on this node.
    pub(crate) async fn jobs(&self, namespace: NamespaceId) -> BTreeSet<(QueueName, ItemId)> {
        self.dir.lock().await.jobs(namespace)
    }

    /// Deletes this node's copies of a job's logs.
    pub(crate) async fn delete(&self, queue: QueueId, job: ItemId) -> Result<(), Problem> {
        self.with_dir(move |dir| dir.delete(&queue, job)).await
    }

    fn append_signal(&self, job: ItemId) -> &watch::Sender<()> {
        &self.append_signals[usize::from(job.as_bytes()[ItemId::LEN - 1])]
    }

    async fn with_dir<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut LogDirectory) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let mut dir = self.dir.clone().lock_owned().await;
        let result = blocking::spawn(move || work(&mut dir)).await;
        result.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            tracing::error!(%error, "job log I/O failed");
            Problem::new(
                Code::Failed,
                "the node cannot access its job log files; see the server log",
            )
        })
    }
}

/// Rejects an append whose size or offset is out of range.
pub(crate) fn check_append(offset: u64, chunks: &[LogChunk]) -> Result<(), Problem> {
    if length(chunks) > BYTES_MAX {
        return Err(Problem::invalid(
            "chunks",
            format!("total size must be at most {BYTES_MAX} bytes"),
        ));
    }
    if offset > u64::MAX / 2 {
        return Err(Problem::invalid("offset", "must be below 2^63"));
    }
    Ok(())
}

/// Uses the default settings if this node has not replicated the queue yet.
fn retention(service: &Service, (namespace, name): &QueueId) -> Result<Retention, Problem> {
    let settings = queues::settings(&service.node, *namespace, name)?.unwrap_or_default();
    let quota = service.quotas.get(Owner::whole_namespace(*namespace));
    Ok(Retention {
        keep_ms: settings.keep_ms,
        queue_bytes: if settings.log_bytes == 0 { u64::MAX } else { settings.log_bytes },
        namespace_bytes: quota.payload_bytes.unwrap_or(u64::MAX),
    })
}

/// Handles a request on this node's files: an append if it carries data, and otherwise a read.
pub(crate) async fn serve(service: &Service, request: LogRequest) -> Result<LogPiece, Problem> {
    let LogRequest {
        namespace, queue, job_id, claim, offset, append, limit_bytes, wait_ms, ..
    } = request;
    let log =
        LogId { queue: (NamespaceId(namespace), queue.parse()?), job: job_id.parse()?, claim };
    if append.is_empty() {
        let limit = (limit_bytes as usize).clamp(1, BYTES_MAX);
        return read(&service.logs, log, offset, limit, Duration::from_millis(wait_ms.into()))
            .await;
    }
    check_append(offset, &append)?;
    let disk = service.logs.disk.borrow().clone();
    if let DiskState::Low(reason) | DiskState::Full(reason) = disk {
        return Err(Problem::overloaded(reason, RETRY_AFTER));
    }
    let job = log.job;
    let retention = retention(service, &log.queue)?;
    let now_ms = service.node.clock.now_ms();
    service.logs.with_dir(move |dir| dir.append(&log, offset, append, retention, now_ms)).await?;
    service.logs.append_signal(job).send_replace(());
    Ok(LogPiece::default())
}

async fn read(
    logs: &Logs,
    log: LogId,
    offset: u64,
    limit: usize,
    wait: Duration,
) -> Result<LogPiece, Problem> {
    let deadline = Instant::now() + wait;
    let mut appended = logs.append_signal(log.job).subscribe();
    loop {
        let log = log.clone();
        let piece = logs.with_dir(move |dir| dir.read(&log, offset, limit)).await?;
        if !piece.chunks.is_empty()
            || Instant::now() >= deadline
            || timeout_at(deadline, appended.changed()).await.is_err()
        {
            return Ok(piece);
        }
    }
}

/// Periodically deletes logs that exceed their retention or size limits, until the node stops.
pub(crate) async fn rotate(service: Arc<Service>) {
    loop {
        tokio::time::sleep(ROTATE_INTERVAL).await;
        let queues = service.logs.dir.lock().await.queues();
        for queue in queues {
            // `with_dir` logs any failure, and the next pass retries.
            while rotate_batch(&service, queue.clone()).await.unwrap_or(false) {}
        }
    }
}

async fn rotate_batch(service: &Service, queue: QueueId) -> Result<bool, Problem> {
    let retention = retention(service, &queue)?;
    let now_ms = service.node.clock.now_ms();
    service.logs.with_dir(move |dir| dir.rotate(&queue, retention, now_ms)).await
}
