//! Whether a replica may act as leader now, and whether it has a leader.
//!
//! [`crate::lease`] states the invariants that these checks rely on.

use std::time::Duration;

use boomerang_faults::Fault;
use openraft::ServerState;
use openraft::rt::Instant as _;
use tokio::time::Instant;

use super::Group;
use crate::LEASE_MIN;
use crate::leadership_gate::StallResponse;
use crate::link::LinkFault;
use crate::network::PeerNetwork;
use crate::types::ReplicaId;

/// If no quorum acknowledges an entry or heartbeat for this long, the leader stops acting as
/// leader, even if it still has lease grants. The likely cause is that openraft's Tokio task for
/// the group is stuck. [Extended](crate::FailoverTimeout::extend).
const LEADER_STALL_TIMEOUT: Duration = Duration::from_secs(3);

impl Group {
    /// Returns the current term if this replica may act as leader now: it holds a lease that stays
    /// valid for at least `margin`, and has not [stopped](crate::failure).
    pub fn leads(&self, margin: Duration) -> Option<u64> {
        self.holds_lease(margin).filter(|_| self.failure().is_none())
    }

    /// Returns the current term if no other replica can become leader within `margin`. This one
    /// must either be the only voter or hold a lease from a quorum.
    pub fn holds_lease(&self, margin: Duration) -> Option<u64> {
        if self.core_has_panicked() || !self.may_lead() {
            return None;
        }
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader || metrics.running_state.is_err() {
            return None;
        }
        let term = metrics.current_term;
        // Also check the term in `self.grant`, which is raised as soon as this replica votes in a
        // later term. The metrics can lag when openraft is busy.
        if self.is_transferred(term) || self.grant.term() > term {
            return None;
        }
        // A partitioned leader keeps reporting itself as leader, so only responses from a quorum
        // count. A sole voter is its own quorum, and openraft records no acknowledgement for it.
        let is_sole_voter = metrics.membership_config.voter_ids().eq([self.replica]);
        // An acknowledgement does not say how long its follower waits, so assume the minimum.
        let ack_lease = LEASE_MIN.saturating_sub(margin);
        let acked_within =
            |within| metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() < within);
        let voters = || metrics.membership_config.membership().get_joint_config();
        let quorum_has_granted = || {
            self.quorum_lease
                .period(term, self.replica, voters())
                .is_some_and(|period| Instant::now() + margin < period.expires_at)
        };
        let has_grants = || {
            acked_within(self.failover.extend(LEADER_STALL_TIMEOUT))
                && !Fault::QueueHeartbeats.is_on()
                && quorum_has_granted()
        };
        (is_sole_voter || acked_within(ack_lease) || has_grants() || Fault::SkipLease.is_on())
            .then_some(term)
    }

    /// Time since a quorum last renewed this leader's lease. Returns `None` if the replica is not
    /// the leader, is the only voter, or has only just been elected.
    pub(crate) fn lease_age(&self) -> Option<Duration> {
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader
            || metrics.membership_config.voter_ids().eq([self.replica])
        {
            return None;
        }
        let ack_age = metrics.last_quorum_acked.map(|acked| acked.elapsed());
        let voters = metrics.membership_config.membership().get_joint_config();
        let grant_age = self
            .quorum_lease
            .period(metrics.current_term, self.replica, voters)
            .map(|period| period.renewed_at.elapsed());
        ack_age.into_iter().chain(grant_age).min()
    }

    /// Returns this leader's term and the members to request lease grants from, as (replica ID,
    /// node ID) pairs. Returns `None` if this replica should not request grants.
    pub(crate) fn lease_request_targets(&self) -> Option<(u64, Vec<(ReplicaId, u64)>)> {
        let metrics = self.metrics();
        let stall_timeout = self.failover.extend(LEADER_STALL_TIMEOUT);
        let is_making_progress =
            metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() < stall_timeout);
        if metrics.state != ServerState::Leader
            || metrics.running_state.is_err()
            || !(is_making_progress || self.gate.stall_response_is(StallResponse::KeepTerm))
            || !self.may_lead()
        {
            return None;
        }
        let term = metrics.current_term;
        if self.is_transferred(term) || self.grant.term() > term {
            return None;
        }
        let nodes = metrics.membership_config.nodes();
        let others = nodes
            .filter(|(replica, _)| **replica != self.replica)
            .map(|(replica, member)| (*replica, member.node_id));
        Some((term, others.collect()))
    }

    /// The network's part of a commit: the round trip to the farthest voter of the nearest quorum.
    /// Zero if it is unknown.
    pub fn quorum_round_trip(&self, network: &PeerNetwork) -> Duration {
        let config = self.metrics().membership_config.clone();
        let others = config.voter_ids().filter(|voter| *voter != self.replica);
        let nodes = others.filter_map(|voter| config.membership().get_node(&voter));
        let mut round_trips = Vec::from_iter(nodes.filter_map(|it| network.round_trip(it.node_id)));
        round_trips.push(Duration::ZERO);
        round_trips.sort_unstable();
        round_trips.get(config.voter_ids().count() / 2).copied().unwrap_or_default()
    }

    /// Whether this replica may campaign or act as leader. See [`crate::leadership_gate`].
    pub fn may_lead(&self) -> bool {
        self.gate.check().is_ok() && self.fork().is_none()
    }

    pub fn set_stall_response(&self, response: StallResponse) {
        self.gate.set_stall_response(response);
    }

    /// Whether this replica has given up leadership because its node is stalled.
    pub fn has_stepped_down(&self) -> bool {
        self.gate.stall_response_is(StallResponse::StepDown)
    }

    /// Whether this replica was elected, knows of no later term, and may lead. Unlike
    /// [`Group::leads`], this stays true while the lease has lapsed.
    pub fn holds_term(&self) -> bool {
        let metrics = self.metrics();
        metrics.state == ServerState::Leader
            && self.grant.term() <= metrics.current_term
            && self.may_lead()
    }

    /// Whether this replica leads the group or has heard from its leader within the lease period.
    pub fn has_leader(&self) -> bool {
        self.holds_lease(Duration::ZERO).is_some() || self.follows()
    }

    /// Whether this replica has heard from its leader within the lease period.
    pub fn follows(&self) -> bool {
        let metrics = self.metrics();
        metrics.current_leader.is_some_and(|leader| leader != self.replica)
            && self.grant.last_contact().elapsed() < self.failover.lease()
    }

    /// Like [`Group::follows`], which a restarted replica assumes for its first lease period.
    pub fn has_heard_leader(&self) -> bool {
        self.follows() && self.grant.has_heard_leader()
    }

    /// Whether this replica can work with no leader, and has too few intact [links](crate::link) to
    /// take part in electing one. A request then gains nothing by waiting on this node.
    pub fn is_cut_off(&self, network: &PeerNetwork) -> bool {
        let is_intact = |node_id| network.link_fault(node_id).is_none();
        let reaches_leader = || self.follows() && self.leader_node().is_some_and(is_intact);
        !self.is_quorum(|_, node_id| is_intact(node_id))
            && self.holds_lease(Duration::ZERO).is_none()
            && !reaches_leader()
    }

    /// Keeps this replica from leading if too few of its links are intact, although its lease
    /// requests get through. It would keep its lease, but could commit nothing or get no requests.
    pub(crate) fn check_links(&self, network: &PeerNetwork) {
        let is_broken = |node_id| network.link_fault(node_id).is_some();
        self.gate.set_links_broken(self.should_give_way(network, is_broken));
    }

    /// Whether a leader lets its lease run out, because [`Group::check_links`] is about to stop it.
    /// Its followers then have less of the lease to wait for. It leads while the lease lasts, and
    /// keeps its term if the links recover in time.
    pub(crate) fn lets_lease_expire(&self, network: &PeerNetwork) -> bool {
        self.should_give_way(network, |node_id| network.is_link_failing(node_id))
    }

    /// Whether this replica has no quorum without the `is_lost` nodes, and enough other voters are
    /// running to elect a leader without it.
    fn should_give_way(&self, network: &PeerNetwork, is_lost: impl Fn(u64) -> bool) -> bool {
        let responds = |_, node_id| network.link_fault(node_id) != Some(LinkFault::Silent);
        !self.is_quorum(|_, node_id| !is_lost(node_id))
            && self.others_form_quorum(responds)
            && !Fault::KeepBlockedLeadership.is_on()
    }
}
