//! Logs the leader changes of a group, with their cause.
//!
//! The new leader logs its election. The old leader logs either the transfer that it starts
//! ([`Group::log_transfer`]) or that it was replaced. Followers log nothing.

use std::sync::atomic::Ordering;

use openraft::ServerState;

use crate::group::Group;
use crate::leadership_gate::MustNotLead;

/// What one replica last observed.
#[derive(Default)]
pub(crate) struct LeadershipLog {
    /// The term in which this replica leads.
    led_term: Option<u64>,
    /// The node of the last known leader.
    leader_node: Option<u64>,
}

impl LeadershipLog {
    /// Logs the changes since the last call.
    pub fn observe(&mut self, group: &Group) {
        let (led_term, leader_node, is_sole_voter) = {
            let metrics = group.metrics();
            if metrics.state == ServerState::Shutdown || metrics.running_state.is_err() {
                return;
            }
            let membership = metrics.membership_config.membership();
            let leader = metrics.current_leader.and_then(|leader| membership.get_node(&leader));
            (
                (metrics.state == ServerState::Leader).then_some(metrics.current_term),
                leader.map(|member| member.node_id),
                membership.voter_ids().eq([group.replica]),
            )
        };
        let previous_node = self.leader_node;
        self.leader_node = leader_node.or(previous_node);
        let previous_term = std::mem::replace(&mut self.led_term, led_term);
        // A sole voter is elected at every start, which is not worth a line for each shard.
        if previous_term == led_term || is_sole_voter {
            return;
        }
        if let Some(term) = previous_term.filter(|term| !group.is_transferred(*term)) {
            let cause = match group.gate.check() {
                Err(MustNotLead::ClockSkewed) => "clock skew",
                Err(MustNotLead::Stalled) => "stall",
                Err(MustNotLead::LinksBroken) => "broken links",
                Err(MustNotLead::NotReachedBy(_)) | Ok(()) => "lease lost",
            };
            tracing::warn!(shard = %group.id, term, cause, "leadership lost");
        }
        if let Some(term) = led_term {
            let cause = match previous_node {
                _ if group.takeover_term.load(Ordering::Relaxed) == term => "transfer",
                Some(_) => "election timeout",
                None => "startup",
            };
            tracing::info!(shard = %group.id, term, cause, previous_node, "leader elected");
        }
    }
}
