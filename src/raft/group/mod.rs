//! This node's replica of one Raft group: its members, its log and its progress.
//!
//! [`leadership`] decides whether it may act as leader, [`transfer`] hands leadership to another
//! replica, and [`fork`] compares its history with the leader's. [`crate::groups`] starts it.

mod fork;
mod leadership;
mod transfer;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use futures::FutureExt;
use openraft::RaftMetrics;
use openraft::alias::WatchReceiverOf;
use openraft::rt::{Instant as _, WatchReceiver as _};

use crate::FailoverTimeout;
use crate::failure::{ApplyFailure, FailureState};
use crate::leadership_gate::LeadershipGate;
use crate::lease::{LeaseGrant, QuorumLease};
use crate::log_retention::LogSegments;
use crate::state_machine::Raft;
use crate::types::{LogId, Member, ReplicaId, TypeConfig, term_of};

/// A member that has responded within this time counts as responsive. The log is retained longer
/// for a responsive member that lags.
pub(crate) const RESPONSIVE_WINDOW: Duration = Duration::from_secs(10);
/// How long shutdown waits for pending entries to be applied. Any that remain are applied after the
/// next start.
const SHUTDOWN_APPLY_TIMEOUT: Duration = Duration::from_secs(5);

type Metrics = RaftMetrics<TypeConfig>;

/// Whether the member has responded to this leader `within` the given time.
pub(crate) fn has_responded(metrics: &Metrics, member: ReplicaId, within: Duration) -> bool {
    let last_response = metrics.heartbeat.as_ref().and_then(|times| *times.get(&member)?);
    last_response.is_some_and(|at| at.elapsed() < within)
}

/// This node's replica of one Raft group. Cheap to clone.
#[derive(Clone)]
pub struct Group {
    pub id: GroupId,
    pub replica: ReplicaId,
    pub(crate) node_id: u64,
    pub raft: Raft,
    pub(crate) metrics: WatchReceiverOf<TypeConfig, Metrics>,
    /// Distinguishes successive starts of the group within this process.
    pub incarnation: u64,
    /// The setting of this node.
    pub failover: FailoverTimeout,
    /// The lease that this replica, as a follower, has granted to its leader.
    pub(crate) grant: LeaseGrant,
    /// The lease grants that this replica, as the leader, has received.
    pub(crate) quorum_lease: QuorumLease,
    /// The term in which this replica started a leader transfer. The target may become leader
    /// before this replica learns of it.
    pub(crate) transfer_term: Arc<AtomicU64>,
    /// The term for which this replica last campaigned as the target of a leader transfer.
    pub(crate) takeover_term: Arc<AtomicU64>,
    /// While it is closed, the replica does not act as leader, even with a valid lease.
    pub(crate) gate: LeadershipGate,
    pub(crate) segments: Arc<Mutex<LogSegments>>,
    /// The applied index in each other node's last status report, and whether it showed an apply
    /// backlog. See [`Group::record_applied`].
    pub(crate) reported_applied: Arc<Mutex<BTreeMap<u64, (u64, bool)>>>,
    pub(crate) snapshot_rows: Arc<AtomicU64>,
    pub(crate) failure_state: Arc<FailureState>,
    /// From `Key::log_committed`. After a restart, openraft knows only what the state has applied.
    pub(crate) committed_at_start: Arc<Mutex<Option<LogId>>>,
}

impl Group {
    /// openraft cannot update the metrics while they are borrowed, so drop the result soon.
    pub fn metrics(&self) -> impl Deref<Target = Metrics> {
        self.metrics.borrow_watched()
    }

    /// The index of the last entry in this replica's log.
    pub fn last_index(&self) -> u64 {
        self.metrics().last_log_index.unwrap_or(0)
    }

    /// The latest term that this replica knows of.
    pub fn term(&self) -> u64 {
        self.metrics().current_term
    }

    /// The node of the last leader that this replica knows of.
    pub fn leader_node(&self) -> Option<u64> {
        let metrics = self.metrics();
        let leader = metrics.membership_config.membership().get_node(&metrics.current_leader?)?;
        Some(leader.node_id)
    }

    /// All members of the group, including learners.
    pub fn members(&self) -> BTreeMap<ReplicaId, Member> {
        let metrics = self.metrics();
        metrics.membership_config.nodes().map(|(replica, member)| (*replica, *member)).collect()
    }

    /// The nodes that host the group's voters.
    pub(crate) fn voter_nodes(&self) -> Vec<u64> {
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        membership.voter_ids().filter_map(|id| Some(membership.get_node(&id)?.node_id)).collect()
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.metrics().membership_config.voter_ids().any(|voter| voter == self.replica)
    }

    /// Whether another replica could take over leadership.
    pub fn has_other_voters(&self) -> bool {
        self.metrics().membership_config.voter_ids().any(|voter| voter != self.replica)
    }

    /// Whether the other voters for which `counts` returns true form a quorum without this replica.
    /// `counts` is called with a replica ID and its node ID.
    pub fn others_form_quorum(&self, counts: impl Fn(ReplicaId, u64) -> bool) -> bool {
        self.is_quorum(|voter, node_id| voter != self.replica && counts(voter, node_id))
    }

    fn is_quorum(&self, counts: impl Fn(ReplicaId, u64) -> bool) -> bool {
        let config = self.metrics().membership_config.clone();
        let membership = config.membership();
        let is_counted = |voter: ReplicaId| {
            membership.get_node(&voter).is_some_and(|member| counts(voter, member.node_id))
        };
        membership.get_joint_config().iter().all(|voters| {
            2 * voters.iter().filter(|voter| is_counted(**voter)).count() > voters.len()
        })
    }

    /// Why this replica has stopped, if it has.
    pub fn failure(&self) -> Option<Arc<ApplyFailure>> {
        self.failure_state.failure()
    }

    /// Waits until this replica stops.
    pub async fn wait_for_failure(&self) {
        self.failure_state.wait_for_failure().await;
    }

    /// The last entry in this replica's state. openraft counts the entries that a stopped replica
    /// has passed over as applied.
    pub fn applied(&self) -> Option<LogId> {
        // In this order, because a failure is recorded before openraft hears of its entry.
        let reported = self.metrics().last_applied;
        self.failure().map_or(reported, |failure| failure.applied)
    }

    /// Whether an entry of `term` or later has been applied. If so, everything committed in earlier
    /// terms has been applied too. Every leader appends an entry at the start of its term, so this
    /// becomes true even in an idle group.
    pub fn has_applied_in(&self, term: u64) -> bool {
        self.applied().is_some_and(|applied| term_of(&applied) >= term)
    }

    /// Waits until all earlier proposals are applied, including those whose callers have stopped
    /// waiting.
    pub(crate) async fn apply_all(&self) {
        // openraft queues this call behind the proposals, so `last` includes them. If the group has
        // failed, there is nothing to wait for.
        if let Ok(last) =
            self.raft.with_raft_state(|state| state.log_ids.last().map(|id| id.index)).await
            && let Err(error) = self
                .raft
                .wait(Some(SHUTDOWN_APPLY_TIMEOUT))
                .applied_index_at_least(last, "stop")
                .await
        {
            tracing::warn!(shard = %self.id, %error, "stopping with unapplied entries; they will be applied after restart");
        }
    }

    /// The number of snapshot rows received since this replica started.
    pub fn snapshot_rows(&self) -> u64 {
        self.snapshot_rows.load(Ordering::Relaxed)
    }

    /// Whether openraft's core, the Tokio task that runs this group, has panicked. openraft reports
    /// a panic only in response to a request. Its metrics just stop updating, so they still show
    /// the core as running.
    pub(crate) fn core_has_panicked(&self) -> bool {
        let mut metrics = self.raft.metrics();
        let is_running = metrics.borrow_and_update().running_state.is_ok();
        // The core has panicked if the metrics channel is closed although the metrics show no
        // error. On a closed channel, `changed` returns an error immediately.
        is_running && matches!(metrics.changed().now_or_never(), Some(Err(_)))
    }
}
