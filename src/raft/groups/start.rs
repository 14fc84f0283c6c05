//! Starts openraft for one replica, once the previous state machine of its group has stopped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use boomerang_schema::keys::Key;
use futures::future::BoxFuture;
use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use tokio::time::Instant;

use super::{Groups, millis};
use crate::FailoverTimeout;
use crate::error::GroupError;
use crate::failure::FailureState;
use crate::group::Group;
use crate::leadership_gate::LeadershipGate;
use crate::lease::QuorumLease;
use crate::log_store::LogStore;
use crate::state_machine::{Raft, StateMachine, StateWriteGuard};
use crate::types::{Member, ReplicaId, from_row};

/// How long to wait for a stopped group's state machine to finish applying. Without a backlog, that
/// takes milliseconds.
const STATE_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The lock behind a [`StateWriteGuard`].
#[derive(Default)]
pub(super) struct StateLock {
    pub mutex: Arc<tokio::sync::Mutex<()>>,
    /// Whether the most recent holder panicked.
    pub panicked: Arc<AtomicBool>,
}

impl Groups {
    /// Starts a replica from the store. If `members` is set, it also bootstraps the group.
    /// `previous` is set if the replica is being restarted.
    pub(super) fn start_group<'a>(
        &'a self,
        id: GroupId,
        replica: ReplicaId,
        members: Option<BTreeMap<ReplicaId, Member>>,
        previous: Option<&'a FailureState>,
    ) -> BoxFuture<'a, Result<Group, GroupError>> {
        Box::pin(async move {
            let deps = &self.inner.deps;

            let state_guard = self.lock_state(id).await?;
            if let Some(staged) = previous.and_then(FailureState::take_replacement) {
                blocking::in_place(|| staged.ingest())?;
                deps.observer.replaced(id);
            }
            let machine = StateMachine::open(
                id,
                deps.writer.clone(),
                deps.staging.clone(),
                deps.observer.clone(),
            )?;
            let failure_state = FailureState::new(self.inner.stopped_count.clone(), previous);
            let log = LogStore::new(id, deps.writer.clone())
                .with_failure_state(failure_state, machine.applied())?;
            let failure_state = log.failure_state().clone();
            let machine = machine.with_write_guard(state_guard).with_log(log.clone());
            let network = deps.network.for_group(id).with_last_index(log.watch_last_index());
            let committed = deps.store.read_log(&Key::log_committed(id))?.map(from_row);
            let grant = log.grant()?;
            let segments = log.segments();
            let failover = self.failover_timeout();
            let raft_config = Arc::new(config(&deps.cluster, id, failover));
            let raft = Raft::new(replica, raft_config, network, log, machine)
                .await
                .map_err(|fatal| GroupError::cannot(id, "start", fatal))?;
            let is_initialized = raft
                .is_initialized()
                .await
                .map_err(|fatal| GroupError::cannot(id, "start", fatal))?;
            if is_initialized {
                // The previous run may have granted a lease just before it stopped.
                let longer = self.inner.longer_grants_until.map(|until| until - Instant::now());
                grant.resume(failover.lease().max(longer.unwrap_or_default()));
                // A sole voter need not wait for an election timeout.
                let is_sole_voter = raft.voter_ids().eq([replica]);
                if is_sole_voter {
                    raft.trigger()
                        .elect(false)
                        .await
                        .map_err(|fatal| GroupError::cannot(id, "elect a leader", fatal))?;
                }
            }
            static NEXT_INCARNATION: AtomicU64 = AtomicU64::new(0);
            let incarnation = NEXT_INCARNATION.fetch_add(1, Ordering::Relaxed);
            let group = Group {
                id,
                replica,
                node_id: deps.node_id,
                metrics: raft.metrics(),
                raft,
                incarnation,
                failover,
                grant,
                quorum_lease: QuorumLease::default(),
                transfer_term: Arc::default(),
                takeover_term: Arc::default(),
                gate: LeadershipGate::new(
                    self.inner.clock_skewed.clone(),
                    deps.network.callers().clone(),
                ),
                segments,
                reported_applied: Arc::default(),
                snapshot_rows: Arc::default(),
                failure_state,
                committed_at_start: Arc::new(Mutex::new(committed)),
            };
            self.bootstrap(&group, members).await?;
            Ok(group)
        })
    }

    /// Bootstraps the group with `members`. Does nothing if `members` is `None` or the group is
    /// already initialized.
    pub(super) async fn bootstrap(
        &self,
        group: &Group,
        members: Option<BTreeMap<ReplicaId, Member>>,
    ) -> Result<(), GroupError> {
        let Some(members) = members else { return Ok(()) };
        let error = |reason| GroupError::cannot(group.id, "bootstrap", reason);
        if group.raft.is_initialized().await.map_err(|fatal| error(fatal.to_string()))? {
            return Ok(());
        }
        group.raft.initialize(members).await.map_err(|reason| error(reason.to_string()))
    }

    /// Acquires exclusive write access to the group's state. Waits for any previous state machine
    /// to stop and for its writes to complete.
    pub(super) async fn lock_state(&self, id: GroupId) -> Result<StateWriteGuard, GroupError> {
        let lock = self.inner.state_locks.lock().entry(id).or_default().mutex.clone();
        let lock =
            tokio::time::timeout(STATE_LOCK_TIMEOUT, lock.lock_owned()).await.map_err(|_| {
                GroupError::cannot(id, "start", "its previous state machine is still running")
            })?;
        // Wait for writes queued by an earlier incarnation of the group.
        let written = self.inner.deps.writer.wait_until_written().await;
        written.map_err(|error| GroupError::cannot(id, "start", error))?;
        let panicked = Arc::new(AtomicBool::new(false));
        let mut state_locks = self.inner.state_locks.lock();
        state_locks.entry(id).or_default().panicked = panicked.clone();
        Ok(StateWriteGuard::new(lock, panicked))
    }
}

fn config(cluster: &str, id: GroupId, failover: FailoverTimeout) -> Config {
    let config = Config {
        cluster_name: format!("{cluster}/{id}"),
        // The ticker triggers heartbeats and elections. The intervals below only set RPC timeouts
        // and openraft's lease.
        enable_tick: false,
        // openraft's own elections would ignore lease grants and the leadership gate.
        enable_elect: false,
        heartbeat_interval: millis(failover.heartbeat_interval()),
        election_timeout_min: millis(failover.lease()) * 3 / 4,
        election_timeout_max: millis(failover.lease()),
        // openraft would transfer leadership without stopping dispatch first. A leader that loses
        // its vote starts the transfer itself.
        removed_leader_step_down: StepDownPolicy::Never,
        // The supervisor triggers snapshots, which only mark how much state is durable.
        snapshot_policy: SnapshotPolicy::Never,
        // Disable openraft's own purging; the supervisor decides what to purge. openraft limits the
        // number of entries, which does not limit the log's size in bytes.
        max_in_snapshot_log_to_keep: u64::MAX,
        // A restarted leader must start a new term. Its state may be older than before the restart,
        // so in the old term it could issue a fencing token that it has already used.
        enable_leader_restore: Some(false),
        enable_pre_vote: Some(true),
        ..Config::default()
    };
    config.validate().expect("the Raft configuration is valid")
}
