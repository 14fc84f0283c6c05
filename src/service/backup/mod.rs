//! The server side of an online backup: `begin` takes a snapshot of all Raft groups at one instant,
//! `read` returns its rows page by page, and `end` releases it.
//!
//! The node that receives `begin` is the backup's [`coordinator`]. The rows stay on the nodes that
//! led the groups at that instant, each of which is a [`participant`].

mod coordinator;
mod handles;
mod participant;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::random;
use boomerang_core::GroupId;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::backup_request::Step;
use boomerang_wire::proto::{
    BackupPage, BackupRequest, BackupResponse, BackupSnapshot, EndBackup, ReadBackup,
};
use futures::future::BoxFuture;
use rand::RngExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::coordinator::ClusterSnapshot;
use self::handles::Handles;
use self::participant::{PAGE_BYTES, Participant};
use crate::audit::AuditService;
use crate::auth::caller::Caller;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::{Service, audit};

/// Maximum number of backups that one node coordinates at once.
const BACKUPS_MAX: usize = 4;
/// A backup is released if none of its shards is read for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// `stored_at` is truncated to this length in the audit log.
const STORED_AT_CHARS_MAX: usize = 1_024;

/// The [`BackupSnapshot::origin`] of this cluster's backups, which is its cluster ID. It changes
/// when the cluster loses writes, so that retention keeps the backups that have them.
pub(crate) fn origin_of(node: &Node) -> String {
    let id = node.cluster.id().map(String::from).unwrap_or_default();
    match node.shard_meta(GroupId::SYSTEM).map_or(0, |meta| meta.rollback_ms) {
        0 => id,
        rollback_ms => format!("{id}-{}", rollback_ms / 1_000),
    }
}

pub(crate) struct BackupService {
    pub participant: Arc<Participant>,
    audit: Arc<AuditService>,
    /// The backups that this node coordinates.
    backups: Handles<(ClusterSnapshot, OwnedSemaphorePermit)>,
    backup_permits: Arc<Semaphore>,
}

pub(crate) async fn step(
    service: &Service,
    session: &Session,
    request: BackupRequest,
) -> Result<BackupResponse, Problem> {
    service.backup.step(Some(&session.caller), request).await
}

pub(crate) fn response_bytes(request: &BackupRequest, _: usize) -> usize {
    if matches!(request.step, Some(Step::Read(_))) { PAGE_BYTES } else { 0 }
}

impl BackupService {
    pub fn new(node: Arc<Node>, audit: Arc<AuditService>) -> Self {
        Self {
            participant: Arc::new(Participant::new(node)),
            audit,
            backups: Handles::new(),
            backup_permits: Arc::new(Semaphore::new(BACKUPS_MAX)),
        }
    }

    /// Executes a request of an authorized `caller`, or of the node itself if that is `None`.
    pub fn step<'a>(
        &'a self,
        caller: Option<&'a Caller>,
        request: BackupRequest,
    ) -> BoxFuture<'a, Result<BackupResponse, Problem>> {
        Box::pin(async move {
            let mut response = BackupResponse::default();
            match request.step {
                Some(Step::Begin(_)) => response.snapshot = Some(self.begin(caller).await?),
                Some(Step::Read(read)) => response.page = Some(self.read(read).await?),
                Some(Step::End(end)) => self.end(caller, end).await,
                None => return Err(Problem::invalid("step", "set one of begin, read and end")),
            }
            Ok(response)
        })
    }

    async fn begin(&self, caller: Option<&Caller>) -> Result<BackupSnapshot, Problem> {
        // A restore would put the virtual timestamps into a node that runs on real time.
        if self.participant.node.virtual_time.is_some() {
            return Err(Problem::malformed("a node with --virtual-clock cannot be backed up"));
        }
        let permit = self.backup_permits.clone().try_acquire_owned().map_err(|_| {
            let text = format!(
                "this node already has {BACKUPS_MAX} backups in progress; wait for one to end. An \
                 abandoned backup is released after {} seconds",
                IDLE_TIMEOUT.as_secs()
            );
            Problem::new(Code::LimitReached, text)
        })?;
        let (snapshot, mut description) = ClusterSnapshot::take(&self.participant).await?;
        description.handle = random::new_rng().random_range(1..=u64::MAX);
        self.backups.insert(description.handle, (snapshot, permit), IDLE_TIMEOUT);
        let tasks: u64 = description.shards.iter().map(|shard| shard.tasks).sum();
        tracing::info!(tasks, "backup snapshot taken");
        self.record(caller, "backup.begin", "", &format!("a snapshot with {tasks} tasks")).await;
        Ok(description)
    }

    async fn read(&self, read: ReadBackup) -> Result<BackupPage, Problem> {
        let backup = self.backups.renew(read.handle, IDLE_TIMEOUT).ok_or_else(|| {
            let text = format!(
                "handle: node {} has no such backup. It began on another node, has ended, or was \
                 not read for {} seconds; begin a new backup",
                self.participant.node.cluster.node_id(),
                IDLE_TIMEOUT.as_secs()
            );
            Problem::new(Code::NotFound, text)
        })?;
        backup.0.read(read).await
    }

    /// Accepts an unknown handle, because a backup can expire while its last pages are uploaded.
    async fn end(&self, caller: Option<&Caller>, end: EndBackup) {
        self.backups.remove(end.handle);
        if !end.stored_at.is_empty() {
            let printable = end.stored_at.chars().filter(|character| !character.is_control());
            let url: String = printable.take(STORED_AT_CHARS_MAX).collect();
            self.record(caller, "backup.end", &url, "").await;
        }
    }

    async fn record(&self, caller: Option<&Caller>, action: &str, subject: &str, note: &str) {
        let entry = match caller {
            Some(caller) => audit::caller_entry(caller, action, subject, note),
            None => audit::node_entry(action, subject, note),
        };
        audit::record(&self.audit, entry).await;
    }
}
