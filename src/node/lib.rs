//! Assembles a node from its components, and shuts them down in reverse order.
//!
//! [`Node::start`] gives the order of the startup phases. The node has started once its listeners
//! are open and each group that it hosts has a leader, on this node or another.
//!
//! Shutdown ([`Node::stop`]) transfers leadership, stops accepting requests, stops dispatching,
//! stores the outcomes of in-flight attempts, closes the peer port and flushes the state. Killing
//! the process instead loses nothing; the next start just replays more of the Raft log.

mod allowlists;
mod bootstrap;
pub mod cli;
mod command;
mod config_check;
mod doctor;
pub mod file_limits;
mod health_check;
mod inspect;
mod internal_addresses;
mod last_run;
mod log_writer;
mod lost_quorum;
pub mod memory;
mod os;
mod probes;
mod process_metrics;
mod recovery;
mod repair;
mod restore;
pub mod scheduled_backups;
pub mod settings;
mod shutdown;
mod startup;
pub mod telemetry;
pub mod virtual_clock;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_base::flags::InvalidFlag;
use boomerang_cluster::assembly::Components;
use boomerang_cluster::nodes::poll_peers_once;
use boomerang_cluster::{Cluster, PlacementError, PlacementHandle};
use boomerang_core::GroupId;
use boomerang_dispatch::LeaderState;
use boomerang_dispatch::leader_transfer::transfer_leadership;
use boomerang_dispatch::propose::ProposeError;
use boomerang_raft::groups::GroupError;
use boomerang_raft::peer_credentials::CredentialsError;
use boomerang_rocksdb_build as _;
use boomerang_schema::StoreError;
use boomerang_service::admin::sealing_key::SealingKeyError;
use boomerang_store::data_dir::DataDirError;
use futures::StreamExt;
use serde::Serialize;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::bootstrap::READY_TIMEOUT;
use crate::startup::{Host, Storage};

/// Leader transfers at shutdown run concurrently, because each waits briefly for in-flight
/// attempts.
const CONCURRENT_TRANSFERS_MAX: usize = 64;
/// How long shutdown waits for the peers' statuses before it picks the next leaders.
const STATUS_REFRESH_TIMEOUT: Duration = Duration::from_millis(300);
/// How long shutdown waits for in-flight callbacks.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long shutdown waits for pending proposals. Enough to store them unless the disk is full.
const PROPOSER_STOP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Flag(#[from] InvalidFlag),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error(transparent)]
    Placement(#[from] PlacementError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    SealingKey(#[from] SealingKeyError),
    #[error("cannot listen on {flag} {address}: {source}")]
    Listen { flag: &'static str, address: SocketAddr, source: std::io::Error },
    #[error("cannot start threads: {0}")]
    Threads(std::io::Error),
    #[error("cannot write {path}: {source}")]
    PasswordFile { path: String, source: std::io::Error },
    #[error("cannot store the admin client: {0}")]
    Admin(ProposeError),
    #[error("shard {0} has no leader after {READY_TIMEOUT:?}")]
    NotReady(GroupId),
    #[error(
        "the store in {path} is corrupt: {reason}. Writes that this node acknowledged may be \
         missing. Nothing was changed. {advice}"
    )]
    CorruptStore { path: String, reason: String, advice: &'static str },
    #[error("the files in {path} do not belong together: {reason}. Nothing was changed. {advice}")]
    MixedStore { path: String, reason: String, advice: &'static str },
    #[error("fatal node error: {0}")]
    Failed(String),
}

/// Printed as one line of JSON when the node is ready.
#[derive(Debug, Clone, Serialize)]
pub struct StartLine {
    pub node_id: u64,
    pub tcp: SocketAddr,
    pub http: SocketAddr,
    /// `None` on a single node, which has no peer listener.
    pub peer: Option<SocketAddr>,
    /// Only with `--faktory-addr`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub faktory: Option<SocketAddr>,
}

/// A running node.
pub struct Node {
    pub start_line: StartLine,
    components: Components,
    placement: PlacementHandle,
    storage: Storage,
    /// Declared last, because it holds the lock on the data directory.
    host: Host,
}

/// Listeners that shut down together.
#[derive(Default)]
struct ListenerGroup {
    stop: CancellationToken,
    running: Vec<JoinHandle<()>>,
}

impl ListenerGroup {
    async fn shut_down(&mut self) {
        self.stop.cancel();
        futures::future::join_all(&mut self.running).await;
    }
}

impl Node {
    /// Resolves when storage fails or a background task panics. After that, the node's responses
    /// can no longer be trusted.
    pub async fn failed(&self) -> NodeError {
        NodeError::Failed(self.components.groups.failed().await)
    }

    /// Shuts down gracefully: transfers leadership, finishes in-flight work, and flushes the state
    /// so that the next start needs no replay.
    pub async fn stop(mut self) -> Result<(), NodeError> {
        let Components {
            groups, cluster, leader_state, proposer, dispatch, background_tasks, ..
        } = &mut self.components;
        let Host { clock, listeners, peers, telemetry, .. } = &mut self.host;
        cluster.set_stopping();
        transfer_all_leadership(cluster, &**clock, leader_state).await;
        self.placement.stop().await;
        listeners.stop.cancel();
        // Finish pending requests and in-flight attempts. Both need the Raft groups and the peer
        // listener, because the results of the last proposals now come from the new leaders.
        let drained = tokio::time::timeout(DRAIN_TIMEOUT, async {
            dispatch.drain().await;
            listeners.shut_down().await;
        });
        if drained.await.is_err() {
            tracing::warn!("timed out waiting for in-flight callbacks; they will be redelivered");
        }
        peers.shut_down().await;
        background_tasks.abort_all();
        proposer.shutdown(PROPOSER_STOP_TIMEOUT).await;
        groups.stop().await?;
        if let Some(telemetry) = telemetry.take() {
            telemetry.stop().await;
        }
        let runtimes = self.host.runtimes;
        let storage = self.storage;
        let stopped = tokio::task::spawn_blocking(move || {
            runtimes.stop();
            let store = storage.store.clone();
            drop(storage);
            // Stop the store explicitly: some handles to it outlive the node, and a running
            // compaction would delay process exit.
            store.stop();
        });
        stopped.await.expect("thread shutdown panicked");
        Ok(())
    }
}

/// Transfers leadership of every group that has another voter on a healthy node.
async fn transfer_all_leadership(
    cluster: &Cluster,
    clock: &dyn Clock,
    leader_state: &Arc<LeaderState>,
) {
    // A stored status may be a second old, and so miss that a peer has just started or stopped.
    let _ = tokio::time::timeout(STATUS_REFRESH_TIMEOUT, poll_peers_once(cluster, clock)).await;
    let led_groups = || {
        let groups = cluster.groups().all().into_iter();
        groups.filter(|group| group.leads(Duration::ZERO).is_some() && group.has_other_voters())
    };
    // Two passes: a node that is stopping at the same time may have transferred leadership to this
    // node during the first pass.
    for _ in 0..2 {
        let ineligible = &cluster.ineligible_nodes();
        let unhealthy = &cluster.unhealthy_nodes();
        let transfers = futures::stream::iter(led_groups()).for_each_concurrent(CONCURRENT_TRANSFERS_MAX, |group| async move {
            // If no node is eligible, any healthy one will do, even if it passes leadership on.
            let to = group.best_transfer_target(ineligible);
            let Some(to) = to.or_else(|| group.best_transfer_target(unhealthy)) else { return };
            group.log_transfer(to, "shutdown");
            if let Err(error) = transfer_leadership(leader_state, &group, Some(to), unhealthy).await {
                tracing::warn!(shard = %group.id, %error, "leader transfer failed; the shard will briefly have no leader");
            }
        });
        transfers.await;
    }
    // This is normal if the whole cluster is shutting down.
    let shards = led_groups().count();
    if shards > 0 {
        tracing::info!(shards, "no healthy node can take over leadership");
    }
}
