//! Leader transfers: picks a target that is ready to serve, and hands leadership to it.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::rt::WatchReceiver as _;

use super::{Group, has_responded};
use crate::error::GroupError;
use crate::types::ReplicaId;

/// A replica with more unapplied entries than this has an apply backlog. As leader, it could
/// neither serve requests nor fire scheduled tasks until it caught up. Entries are received several
/// times faster than they are applied, so an up-to-date log does not mean that a replica is ready.
const UNAPPLIED_MAX: u64 = 128;

impl Group {
    /// Transfers leadership to `to`. This replica stops acting as leader in `term` even if the
    /// transfer fails. That is necessary because a transfer bypasses leases: the target may become
    /// leader before this replica learns of it.
    pub async fn transfer(&self, term: u64, to: ReplicaId) -> Result<(), GroupError> {
        let error = |reason| GroupError::cannot(self.id, "transfer leadership", reason);
        // openraft's transfer request names no term, and a candidate ignores it. Without this
        // check, `term` could be marked as transferred on a candidate. If that candidate then won
        // the election, it would never act as leader.
        let leads_in_term = {
            let metrics = self.metrics();
            metrics.state == ServerState::Leader && metrics.current_term == term
        };
        if !leads_in_term {
            return Err(error(format!("this replica is not the leader in term {term}")));
        }
        self.transfer_term.store(term, Ordering::Release);
        self.raft.trigger().transfer_leader(to).await.map_err(|fatal| error(fatal.to_string()))
    }

    /// Waits until openraft reports that this replica is not the leader in `term`. Returns false if
    /// the group stops before that.
    pub async fn wait_for_step_down(&self, term: u64) -> bool {
        let mut server = self.raft.server_metrics();
        loop {
            {
                let metrics = server.borrow_watched();
                if metrics.state != ServerState::Leader || metrics.vote.leader_id.term != term {
                    return true;
                }
            }
            if server.changed().await.is_err() {
                return false;
            }
        }
    }

    /// Logs that this leader is about to transfer leadership to `to`, and why.
    pub fn log_transfer(&self, to: ReplicaId, cause: &str) {
        let term = self.term();
        let to_node = self.members().get(&to).map(|member| member.node_id);
        tracing::info!(shard = %self.id, term, cause, to_node, "transferring leadership");
    }

    /// Whether a leader transfer was started in `term`, regardless of its outcome.
    pub fn is_transferred(&self, term: u64) -> bool {
        self.transfer_term.load(Ordering::Acquire) == term
    }

    /// Whether this replica has more than [`UNAPPLIED_MAX`] unapplied entries, or has stopped.
    pub(crate) fn has_backlog(&self) -> bool {
        let applied = self.applied().map_or(0, |id| id.index);
        self.last_index() > applied + UNAPPLIED_MAX || self.failure().is_some()
    }

    /// Records the applied index that another node reported for this group. `index` is 0 if that
    /// node hosts no replica.
    pub fn record_applied(&self, node_id: u64, index: u64, is_stopped: bool) {
        let local_applied = self.applied().map_or(0, |id| id.index);
        let has_backlog = is_stopped || local_applied.saturating_sub(index) > UNAPPLIED_MAX;
        self.reported_applied.lock().insert(node_id, (index, has_backlog));
    }

    /// Whether the node's last reported applied index was far behind this replica's.
    pub fn has_backlog_on(&self, node_id: u64) -> bool {
        self.reported_applied.lock().get(&node_id).is_some_and(|(_, has_backlog)| *has_backlog)
    }

    /// Picks a target for a leader transfer. A voter qualifies if it has responded within the lease
    /// period and its node is not in `ineligible`. Voters without an apply backlog are preferred,
    /// and after that the longest log wins. Returns `None` if no voter qualifies or this replica is
    /// not the leader.
    pub fn best_transfer_target(&self, ineligible: &BTreeSet<u64>) -> Option<ReplicaId> {
        let metrics = self.metrics();
        let matched = metrics.replication.as_ref()?;

        let voters = metrics.membership_config.voter_ids().filter(|voter| *voter != self.replica);
        let membership = metrics.membership_config.membership();
        let is_eligible = |voter: &ReplicaId| {
            membership.get_node(voter).is_none_or(|member| !ineligible.contains(&member.node_id))
        };
        let is_ready = |voter: &ReplicaId| {
            membership.get_node(voter).is_some_and(|host| !self.has_backlog_on(host.node_id))
        };
        voters
            .filter(|voter| has_responded(&metrics, *voter, self.failover.lease()))
            .filter(is_eligible)
            .max_by_key(|voter| (is_ready(voter), matched.get(voter).copied().flatten()))
    }
}
