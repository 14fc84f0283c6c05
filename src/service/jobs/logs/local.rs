//! This node's part of the logs, for its own clients and for other nodes alike.
//!
//! One request at a time works on the files, so logs take one thread and one open file however many jobs run. Nothing is
//! synced, which keeps each turn short.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_dispatch::propose::DiskState;
use boomerang_schema::StoreError;
use boomerang_store::data_dir::job_logs_in;
use boomerang_store::space::DiskSpace;
use boomerang_task::locks::Mutex;
use boomerang_task::{NamespaceId, QueueSettings, TaskId};
use boomerang_wire::peer::{LogPiece, LogRequest};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::LogChunk;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use super::directory::LogDirectory;
use super::{BYTES_MAX, LogId, LogSettings, QueueId, length};
use crate::jobs::{JobService, queues};
use crate::node::Node;
use crate::problem::Problem;

/// Of all logs of a node, unless a tenth of its disk is less.
const NODE_BYTES_DEFAULT: u64 = 10 << 30;
/// Memory of the appends that this node has taken from clients and not answered yet.
const APPENDING_BYTES_MAX: usize = 64 << 20;
/// Readers that wait at other nodes. Each holds a stream of the connection that forwarded requests need too.
const WAITING_MAX: usize = 2_048;
const ROTATE_EVERY: Duration = Duration::from_secs(10);
/// Told to a client when the nodes cannot serve a log now.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(500);

/// What a node keeps for the logs of jobs.
pub struct Logs {
    folder: Arc<tokio::sync::Mutex<LogDirectory>>,
    disk: watch::Receiver<DiskState>,
    /// Signalled by appends, by the last byte of the job's id.
    grown: Vec<watch::Sender<()>>,
    pub(super) replicas: usize,
    /// When each node last failed to answer.
    pub(super) failed: Mutex<BTreeMap<u64, Instant>>,
    /// See [`WAITING_MAX`].
    pub(super) waiting: Semaphore,
    /// See [`APPENDING_BYTES_MAX`].
    pub(crate) appending: Arc<Semaphore>,
}

impl Logs {
    /// Finds the logs in a data folder.
    pub fn open(data_dir: &Path, settings: LogSettings, disk: watch::Receiver<DiskState>) -> Result<Self, StoreError> {
        let disk_bytes = DiskSpace { path: data_dir.to_owned() }.total_bytes().unwrap_or(u64::MAX);
        let bytes_max = settings.bytes_max.unwrap_or(NODE_BYTES_DEFAULT.min(disk_bytes / 10));
        let path = job_logs_in(data_dir);
        let folder = blocking::in_place(|| LogDirectory::open(path.clone(), bytes_max));
        Ok(Self {
            folder: Arc::new(tokio::sync::Mutex::new(folder.map_err(StoreError::file("list", &path))?)),
            disk,
            grown: (0..=u8::MAX).map(|_| watch::Sender::new(())).collect(),
            replicas: settings.replicas,
            failed: Mutex::default(),
            waiting: Semaphore::new(WAITING_MAX),
            appending: Arc::new(Semaphore::new(APPENDING_BYTES_MAX)),
        })
    }

    fn grown(&self, job: TaskId) -> &watch::Sender<()> {
        &self.grown[usize::from(job.as_bytes()[TaskId::LEN - 1])]
    }

    async fn with_folder<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut LogDirectory) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let mut folder = self.folder.clone().lock_owned().await;
        let done = blocking::aside(move || work(&mut folder)).await;
        done.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            tracing::error!(%error, "cannot use the files of job logs");
            Problem::new(Code::Failed, "the node cannot use the files of its job logs")
        })
    }
}

/// Refuses an append that is out of bounds.
pub(crate) fn check(offset: u64, chunks: &[LogChunk]) -> Result<(), Problem> {
    if length(chunks) > BYTES_MAX {
        return Err(Problem::invalid(format!("chunks: must together have at most {BYTES_MAX} bytes")));
    }
    if offset > u64::MAX / 2 {
        return Err(Problem::invalid("offset: must be below 2^63"));
    }
    Ok(())
}

/// A queue that this node has not heard of yet has the default settings.
fn settings(node: &Node, (namespace, name): &QueueId) -> Result<QueueSettings, Problem> {
    Ok(queues::settings(node, *namespace, name)?.unwrap_or_default())
}

/// Appends or reads on this node.
pub(crate) async fn serve(service: &JobService, request: LogRequest) -> Result<LogPiece, Problem> {
    let LogRequest { namespace, queue, job_id, run, offset, append, limit_bytes, wait_ms, .. } = request;
    let log = LogId { queue: (NamespaceId(namespace), queue.parse()?), job: job_id.parse()?, run };
    if append.is_empty() {
        let limit = (limit_bytes as usize).clamp(1, BYTES_MAX);
        return read(&service.logs, log, offset, limit, Duration::from_millis(wait_ms.into())).await;
    }
    check(offset, &append)?;
    let disk = service.logs.disk.borrow().clone();
    if let DiskState::Low(why) | DiskState::Full(why) = disk {
        return Err(Problem::overloaded(why, RETRY_AFTER));
    }
    let (job, settings, now_ms) = (log.job, settings(&service.node, &log.queue)?, service.node.clock.now_ms());
    service.logs.with_folder(move |folder| folder.append(&log, offset, append, &settings, now_ms)).await?;
    service.logs.grown(job).send_replace(());
    Ok(LogPiece::default())
}

async fn read(logs: &Logs, log: LogId, offset: u64, limit: usize, wait: Duration) -> Result<LogPiece, Problem> {
    let until = Instant::now() + wait;
    let mut grown = logs.grown(log.job).subscribe();
    loop {
        let log = log.clone();
        let piece = logs.with_folder(move |folder| folder.read(&log, offset, limit)).await?;
        if !piece.chunks.is_empty() || Instant::now() >= until || timeout_at(until, grown.changed()).await.is_err() {
            return Ok(piece);
        }
    }
}

/// Removes what is no longer kept, for as long as the node runs.
pub(crate) async fn rotate(service: Arc<JobService>) {
    loop {
        tokio::time::sleep(ROTATE_EVERY).await;
        let queues = service.logs.folder.lock().await.queues();
        for queue in queues {
            // A failure is logged, and the next round tries again.
            while rotate_some(&service, queue.clone()).await.unwrap_or(false) {}
        }
    }
}

async fn rotate_some(service: &JobService, queue: QueueId) -> Result<bool, Problem> {
    let (settings, now_ms) = (settings(&service.node, &queue)?, service.node.clock.now_ms());
    service.logs.with_folder(move |folder| folder.rotate(&queue, &settings, now_ms)).await
}
