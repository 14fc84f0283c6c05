//! Moves the membership of each group that this node leads toward its placement row, one step at a
//! time. A *group* is a shard's Raft group, and its *row* ([`PlacementRow`]) lists the replicas
//! that it should have.
//!
//! ```text
//!   leave joint consensus --> remove unwanted learners --> add new replicas as learners
//!     --> wait for them to catch up --> transfer leadership if the leader is being removed
//!     --> change the voters in one step --> remove the former voters
//!     --> transfer leadership to the row's first voter
//! ```
//!
//! Each action is derived from the group's current state alone, so a new leader can continue
//! regardless of who started the previous action or whether it finished. An action is taken only
//! when all earlier membership changes are committed.
//!
//! To keep the group available, voters change only when the new ones have caught up and a quorum of
//! the new set is responsive.
//!
//! A leader that is being removed transfers leadership first. A leader that is no longer a voter
//! also transfers leadership. It can lose its vote by completing a membership change that the
//! previous leader started. Once the membership matches the row, leadership moves to the row's
//! first voter, the *preferred leader*, after that voter has been healthy for a while. A node runs
//! only one leader transfer at a time. A node that an operator has told to avoid leadership
//! transfers it to the first voter that is able to lead.
//!
//! A node hosts at most one replica of a group, so a new replica cannot start on a node that still
//! hosts an old one. The old replica *blocks* the new one until it is removed. Three rules keep the
//! group from getting stuck:
//!
//! - Unwanted learners are removed before waiting for anything.
//! - A new voter that has caught up replaces an old one without waiting for the other new voters,
//!   which may never start. An old voter that blocks a new voter is replaced first.
//! - If no new voter has caught up, the placement controller gets time to move the blocked voter to
//!   another node. If it does not, the blocking voter is removed without a replacement. A
//!   [lost](crate::lost) voter is removed at once, because it will never respond again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_dispatch::leader_transfer::transfer_leadership;
use boomerang_raft::{Group, Member, ReplicaId};
use openraft::metrics::WaitError;
use openraft::rt::Instant as _;
use openraft::{ChangeMembers, ServerState};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, timeout};

use crate::status::{VOTER_LAG_MAX, hosts};
use crate::{Cluster, PlacementRow};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for a membership change before evaluating the group again. The change may still
/// commit later.
const ACTION_TIMEOUT: Duration = Duration::from_secs(10);
/// A replica that has not responded for this long counts as unresponsive.
const HEARTBEAT_AGE_MAX: Duration = Duration::from_secs(2);
/// Maximum lag, in entries, for a transfer target. Lower than [`VOTER_LAG_MAX`], because writes
/// stall while the target catches up.
const TRANSFER_LAG_MAX: u64 = 8;
/// How long the preferred leader must be healthy before leadership is transferred to it.
const HEALTHY_PERIOD: Duration = Duration::from_secs(5);
/// Replaces [`HEALTHY_PERIOD`] for a voter that reaches more nodes than the system shard's leader.
/// It gives the voter's next report time to arrive. Scaled with the lease.
const BETTER_CONNECTED_PERIOD: Duration = Duration::from_millis(200);
/// How long to wait for a new leader before a transfer counts as failed.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// After a failed transfer, the target's node gets no leadership for this long, because each failure
/// leaves a group without a leader for a while. It doubles with each further failure.
const TRANSFER_BACKOFF_MIN: Duration = Duration::from_secs(5);
const TRANSFER_BACKOFF_MAX: Duration = Duration::from_secs(160);
/// If a new voter's node still hosts an old voter, the controller has this long to choose another
/// node. After that, the old voter is removed without a replacement.
const BLOCKING_VOTER_TIMEOUT: Duration = Duration::from_secs(5);
/// The reason for waiting while an old voter blocks a new one.
const BLOCKED: &str = "a new voter's node still hosts an old voter";

/// The leader's view of its group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct LeaderView {
    leader: ReplicaId,
    /// Whether the latest membership is committed.
    committed: bool,
    joint: bool,
    /// During joint consensus, the union of both voter sets.
    voters: BTreeSet<ReplicaId>,
    /// The node ID of each voter and learner.
    members: BTreeMap<ReplicaId, u64>,
    last_index: u64,
    /// The highest log index known to be replicated to each member.
    matching: BTreeMap<ReplicaId, u64>,
    /// Replicas that responded recently, including this one.
    responsive: BTreeSet<ReplicaId>,
    /// Replicas with a large apply backlog. They do not count as caught up, even if their log is up
    /// to date.
    backlogged: BTreeSet<ReplicaId>,
    /// Replicas that are not given leadership.
    ineligible: BTreeSet<ReplicaId>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Action {
    /// The membership matches the row.
    #[error("converged")]
    Converged,
    #[error("wait: {0}")]
    Wait(&'static str),
    #[error("leave the joint configuration")]
    LeaveJoint,
    /// The replica and its node ID.
    #[error("add learner {0} on node {1}")]
    AddLearner(ReplicaId, u64),
    #[error("change the voters to replicas {0:?}")]
    ChangeVoters(BTreeSet<ReplicaId>),
    #[error("transfer leadership to replica {0}")]
    LeaderTransfer(ReplicaId),
    #[error("remove learners {0:?}")]
    RemoveLearners(BTreeSet<ReplicaId>),
}

impl LeaderView {
    fn from_group(group: &Group, ineligible_nodes: &BTreeSet<u64>) -> Option<Self> {
        let metrics = group.metrics();
        if metrics.state != ServerState::Leader {
            return None;
        }
        let membership = metrics.membership_config.membership();
        let matching = metrics.replication.iter().flatten();
        let matching = matching.filter_map(|(id, log)| Some((*id, log.as_ref()?.index)));
        let age_max = group.failover.extend(HEARTBEAT_AGE_MAX);
        let heartbeats = metrics.heartbeat.iter().flatten();
        let heartbeats = heartbeats.filter(|(_, acked_at)| {
            acked_at.as_ref().is_some_and(|acked_at| acked_at.elapsed() < age_max)
        });
        let members_on = |is_match: &dyn Fn(u64) -> bool| {
            membership
                .nodes()
                .filter(|(_, member)| is_match(member.node_id))
                .map(|(id, _)| *id)
                .collect()
        };
        Some(Self {
            leader: group.replica,
            committed: metrics.committed_membership_config == metrics.membership_config,
            joint: membership.get_joint_config().len() > 1,
            voters: membership.voter_ids().collect(),
            members: membership.nodes().map(|(id, member)| (*id, member.node_id)).collect(),
            last_index: metrics.last_log_index.unwrap_or(0),
            matching: matching.collect(),
            responsive: heartbeats.map(|(id, _)| *id).chain([group.replica]).collect(),
            backlogged: members_on(&|node| group.has_backlog_on(node)),
            ineligible: members_on(&|node| ineligible_nodes.contains(&node)),
        })
    }

    fn could_lead(&self, replica: ReplicaId) -> bool {
        self.is_caught_up(replica, TRANSFER_LAG_MAX) && !self.ineligible.contains(&replica)
    }

    fn is_caught_up(&self, replica: ReplicaId, lag_max: u64) -> bool {
        let matching = if replica == self.leader {
            Some(self.last_index)
        } else {
            self.matching.get(&replica).copied()
        };
        self.responsive.contains(&replica)
            && !self.backlogged.contains(&replica)
            && matching.is_some_and(|index| index + lag_max >= self.last_index)
    }

    fn has_responsive_quorum(&self, voters: &BTreeSet<ReplicaId>) -> bool {
        2 * voters.intersection(&self.responsive).count() > voters.len()
    }

    /// The next action towards `row`.
    fn next_action(&self, row: &PlacementRow) -> Action {
        if !self.committed {
            return Action::Wait("the last membership change is not committed");
        }
        if self.joint {
            return Action::LeaveJoint;
        }
        if !self.voters.contains(&self.leader) {
            return self
                .transfer_action(self.staying_voters(row).chain(self.voters.iter().copied()));
        }
        let is_needed = |id: &ReplicaId| {
            self.voters.contains(id) || row.replicas.iter().any(|assigned| assigned.replica == *id)
        };
        let unwanted: BTreeSet<ReplicaId> =
            self.members.keys().filter(|id| !is_needed(id)).copied().collect();
        if !unwanted.is_empty() {
            return Action::RemoveLearners(unwanted);
        }
        if let Some(assigned) =
            row.replicas.iter().find(|assigned| !self.members.contains_key(&assigned.replica))
        {
            return Action::AddLearner(assigned.replica, assigned.node_id);
        }
        let desired: BTreeSet<ReplicaId> = row.voters().map(|assigned| assigned.replica).collect();
        if desired == self.voters { Action::Converged } else { self.voter_action(row, desired) }
    }

    /// The current voters that `row` keeps. They are in row order, so that the preferred leader is
    /// tried first.
    fn staying_voters(&self, row: &PlacementRow) -> impl Iterator<Item = ReplicaId> {
        row.voters()
            .map(|assigned| assigned.replica)
            .filter(|replica| self.voters.contains(replica))
    }

    /// Transfers leadership to the first eligible replica in `targets`.
    fn transfer_action(&self, mut targets: impl Iterator<Item = ReplicaId>) -> Action {
        match targets.find(|replica| self.could_lead(*replica)) {
            Some(target) => Action::LeaderTransfer(target),
            None => Action::Wait("no remaining voter is ready to lead"),
        }
    }

    /// Promotes `ready_voter` in place of an unwanted voter while the other new voters are still
    /// catching up. The first choice for removal is a voter that blocks another replica, and the
    /// second is an unresponsive voter. The leader is removed last.
    fn replace_one_voter(
        &self,
        row: &PlacementRow,
        desired: &BTreeSet<ReplicaId>,
        ready_voter: ReplicaId,
    ) -> Action {
        let is_blocking = |voter: &ReplicaId| {
            self.members.get(voter).is_some_and(|node| row.replica_on(*node).is_some())
        };
        let removed_voter = self.voters.difference(desired).min_by_key(|voter| {
            (**voter == self.leader, !is_blocking(voter), self.responsive.contains(*voter))
        });
        let remaining_voters =
            || self.voters.iter().copied().filter(|voter| Some(voter) != removed_voter);
        match removed_voter {
            None => Action::Wait("the new voters have not caught up"),
            Some(voter) if *voter == self.leader && self.voters.len() > 1 => {
                self.transfer_action(remaining_voters())
            }
            // A sole voter stays until a second voter has been added.
            Some(voter) => {
                let retained_leader = (*voter == self.leader).then_some(*voter);
                let voters: BTreeSet<ReplicaId> =
                    remaining_voters().chain(retained_leader).chain([ready_voter]).collect();
                match self.has_responsive_quorum(&voters) {
                    true => Action::ChangeVoters(voters),
                    false => Action::Wait("no quorum of the new voters is responsive"),
                }
            }
        }
    }

    /// Finds a current voter that blocks a new one, because the row puts the new voter on the same
    /// node. Returns the leader only if no other voter is blocking.
    fn blocking_voter(&self, row: &PlacementRow) -> Option<ReplicaId> {
        let is_replaced = |voter: &ReplicaId| {
            row.voters().any(|assigned| {
                assigned.replica != *voter && self.members.get(voter) == Some(&assigned.node_id)
            })
        };
        self.voters.iter().copied().filter(is_replaced).min_by_key(|voter| *voter == self.leader)
    }

    /// Whether the blocking voter has stopped responding because its node no longer runs it.
    /// `is_gone` is given the voter and its node ID.
    fn is_blocking_voter_lost(
        &self,
        row: &PlacementRow,
        is_gone: impl Fn(ReplicaId, u64) -> bool,
    ) -> bool {
        self.blocking_voter(row).is_some_and(|voter| {
            !self.responsive.contains(&voter) && is_gone(voter, self.members[&voter])
        })
    }

    /// Removes the blocking voter. The group has one voter fewer until the new one has joined.
    fn remove_blocking_voter(&self, row: &PlacementRow) -> Action {
        let removed_voter = self.blocking_voter(row);
        let remaining_voters: BTreeSet<ReplicaId> =
            self.voters.iter().copied().filter(|voter| Some(*voter) != removed_voter).collect();
        if !self.has_responsive_quorum(&remaining_voters) {
            return Action::Wait(
                "an old voter blocks a new one, and no quorum of the others is responsive",
            );
        }
        if removed_voter == Some(self.leader) {
            self.transfer_action(remaining_voters.into_iter())
        } else {
            Action::ChangeVoters(remaining_voters)
        }
    }

    /// The next action when all replicas of `row` are members, but the voters are not yet
    /// `desired`.
    fn voter_action(&self, row: &PlacementRow, desired: BTreeSet<ReplicaId>) -> Action {
        let new_voters = || desired.difference(&self.voters).copied();
        if !new_voters().all(|replica| self.is_caught_up(replica, VOTER_LAG_MAX)) {
            let ready = new_voters().find(|replica| self.is_caught_up(*replica, VOTER_LAG_MAX));
            return match ready {
                Some(ready) => self.replace_one_voter(row, &desired, ready),
                None if self.blocking_voter(row).is_some() => Action::Wait(BLOCKED),
                None => Action::Wait("the new voters have not caught up"),
            };
        }
        if !self.has_responsive_quorum(&desired) {
            return Action::Wait("no quorum of the new voters is responsive");
        }
        if desired.contains(&self.leader) {
            return Action::ChangeVoters(desired);
        }
        // The leader is being removed, so it must transfer leadership.
        match self.staying_voters(row).next() {
            Some(_) => self.transfer_action(self.staying_voters(row)),
            // Every current voter is being removed, so add the new ones alongside them first.
            None => Action::ChangeVoters(&desired | &self.voters),
        }
    }
}

/// Per-group state kept between evaluations.
#[derive(Debug, Default)]
struct GroupProgress {
    /// The target of an optional transfer, and when the transfer is due.
    planned_transfer: Option<(TransferTarget, Instant)>,
    /// When the group started waiting with reason [`BLOCKED`].
    blocked_since: Option<Instant>,
    /// The current wait reason, kept so that it is logged only once.
    wait_reason: Option<&'static str>,
}

impl GroupProgress {
    /// Returns `target` once it has been the target without interruption for its `period`.
    fn plan_transfer(&mut self, target: Option<TransferTarget>) -> Option<TransferTarget> {
        let planned = self.planned_transfer.take().filter(|(planned, _)| Some(*planned) == target);
        let target = target?;
        let due = planned.map_or_else(|| Instant::now() + target.period, |(_, due)| due);
        self.planned_transfer = Some((target, due));
        (due <= Instant::now()).then_some(target)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TransferTarget {
    replica: ReplicaId,
    /// How long it must remain the target, and healthy.
    period: Duration,
    cause: &'static str,
}

/// For each node whose last transfer failed: when that was, and how long to wait after it. It
/// outlives this node's leadership, which every failed transfer ends.
#[derive(Default)]
struct TransferBackoff(BTreeMap<u64, (Instant, Duration)>);

impl TransferBackoff {
    fn record(&mut self, transfer: Transfer) {
        let previous = self.0.remove(&transfer.node_id);
        if !transfer.has_succeeded {
            let delay = previous.map_or(TRANSFER_BACKOFF_MIN, |(_, delay)| 2 * delay);
            self.0.insert(transfer.node_id, (Instant::now(), delay.min(TRANSFER_BACKOFF_MAX)));
        }
    }

    fn waiting_nodes(&self) -> impl Iterator<Item = u64> {
        self.0.iter().filter(|(_, (at, delay))| at.elapsed() < *delay).map(|(node, _)| *node)
    }
}

/// The outcome of a leader transfer to a node.
#[derive(Clone, Copy)]
struct Transfer {
    node_id: u64,
    has_succeeded: bool,
}

struct Converger {
    cluster: Cluster,
    progress: BTreeMap<GroupId, GroupProgress>,
    /// Groups with an action in progress.
    busy: BTreeSet<GroupId>,
    /// The actions in progress. Each returns its group.
    actions: JoinSet<(GroupId, Option<Transfer>)>,
    backoff: TransferBackoff,
    /// The group whose leader transfer is in progress. Only one runs at a time, across all groups.
    transferring: Option<GroupId>,
}

/// Converges the membership of the groups that this node leads. Runs until dropped.
pub async fn converge(cluster: Cluster) {
    let mut tables = cluster.watch_table();
    let mut converger = Converger {
        cluster,
        progress: BTreeMap::new(),
        busy: BTreeSet::new(),
        actions: JoinSet::new(),
        backoff: TransferBackoff::default(),
        transferring: None,
    };
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            Some(finished) = converger.actions.join_next() => {
                let (group, transfer) = finished.expect("an action does not panic");
                if let Some(transfer) = transfer {
                    converger.backoff.record(transfer);
                }
                converger.busy.remove(&group);
                converger.transferring.take_if(|id| *id == group);
                // Start the group's next action right away.
                converger.evaluate(group);
            }
            changed = tables.changed() => match changed {
                Ok(()) => converger.evaluate_all(),
                Err(_) => return,
            },
            _ = ticker.tick() => converger.evaluate_all(),
        }
    }
}

impl Converger {
    fn evaluate_all(&mut self) {
        for group in self.cluster.groups().all() {
            self.evaluate(group.id);
        }
    }

    fn evaluate(&mut self, id: GroupId) {
        let table = self.cluster.table();
        let (Some(row), Some(group)) = (table.get(&id), self.cluster.groups().get(id)) else {
            return;
        };
        if self.busy.contains(&id) {
            return;
        }
        let view = group.leads(Duration::ZERO).and_then(|_| {
            let mut ineligible_nodes = self.cluster.ineligible_nodes();
            ineligible_nodes.extend(self.backoff.waiting_nodes());
            LeaderView::from_group(&group, &ineligible_nodes)
        });
        let Some(view) = view else {
            self.progress.remove(&id);
            return;
        };

        let action = view.next_action(row);
        let progress = self.progress.entry(id).or_default();
        progress.blocked_since = (action == Action::Wait(BLOCKED))
            .then(|| progress.blocked_since.unwrap_or_else(Instant::now));
        let cluster = &self.cluster;
        let is_gone = |voter: ReplicaId, node: u64| {
            cluster.status(node).is_some_and(|peer| !hosts(&peer.status, id, voter))
        };
        let must_unblock = progress.blocked_since.is_some_and(|since| {
            since.elapsed() >= BLOCKING_VOTER_TIMEOUT || view.is_blocking_voter_lost(row, is_gone)
        });
        let action = if must_unblock { view.remove_blocking_voter(row) } else { action };
        match action {
            Action::Converged | Action::Wait(_)
                if view.committed && self.cluster.avoids_leadership() =>
            {
                let voters = view.staying_voters(row).chain(view.voters.iter().copied());
                let action = view.transfer_action(voters.filter(|replica| *replica != view.leader));
                self.start_action(group, action, "leadership avoidance");
            }
            Action::Converged => {
                let target = self.transfer_target(id, row, &view);
                let progress = self.progress.entry(id).or_default();
                match progress.plan_transfer(target) {
                    Some(TransferTarget { replica, cause, .. }) => {
                        self.start_action(group, Action::LeaderTransfer(replica), cause);
                    }
                    None => progress.wait_reason = None,
                }
            }
            action => self.start_action(group, action, "membership change"),
        }
    }

    fn start_action(&mut self, group: Group, action: Action, transfer_cause: &'static str) {
        let progress = self.progress.entry(group.id).or_default();
        let id = group.id;
        let wait_reason = if let Action::Wait(reason) = action { Some(reason) } else { None };
        if wait_reason.is_some() && wait_reason != progress.wait_reason {
            tracing::debug!(shard = %id, reason = wait_reason, "membership change is waiting");
        }
        progress.wait_reason = wait_reason;
        match action {
            Action::Converged | Action::Wait(_) => {}
            Action::LeaderTransfer(to) => {
                let Some(Member { node_id }) = group.members().remove(&to) else { return };
                if self.transferring.is_some() || self.cluster.stopping() {
                    return;
                }
                self.transferring = Some(id);
                self.busy.insert(id);
                let cluster = self.cluster.clone();
                self.actions.spawn(async move {
                    group.log_transfer(to, transfer_cause);
                    let term = group.term();
                    let leader_state = cluster.leader_state();
                    if let Err(error) =
                        transfer_leadership(leader_state, &group, Some(to), &BTreeSet::new()).await
                    {
                        tracing::warn!(shard = %id, %error, "leader transfer failed");
                    }
                    let wait = group.raft.wait(Some(group.failover.extend(TRANSFER_TIMEOUT)));
                    let elected = wait.metrics(
                        |metrics| metrics.current_term > term && metrics.current_leader.is_some(),
                        "a new leader",
                    );
                    // A shutdown counts as success: the new leader may already have removed this
                    // replica.
                    let has_succeeded = match elected.await {
                        Ok(metrics) => metrics.current_leader == Some(to),
                        Err(error) => matches!(error, WaitError::ShuttingDown),
                    };
                    (id, Some(Transfer { node_id, has_succeeded }))
                });
            }
            action => {
                self.busy.insert(id);
                self.actions.spawn(async move {
                    change_membership(&group, action).await;
                    (id, None)
                });
            }
        }
    }

    /// Picks the target of an optional leader transfer. That is normally the row's first voter. If
    /// this node is low on disk space, any eligible voter will do, because a leader with a full disk
    /// cannot settle attempts.
    ///
    /// The system shard moves at once to a voter that reaches more nodes, and never to one that
    /// reaches fewer. A node that its leader does not reach learns of no new queue, workflow or key,
    /// so requests wait there.
    fn transfer_target(
        &self,
        id: GroupId,
        row: &PlacementRow,
        view: &LeaderView,
    ) -> Option<TransferTarget> {
        let network = self.cluster.network();
        // Links count only for the system shard. A node whose count is unknown compares as equal.
        let broken_links =
            |node_id| network.broken_links(node_id).filter(|_| id == GroupId::SYSTEM);
        let own_broken_links = broken_links(self.cluster.node_id());
        let compare_links =
            |node_id| broken_links(node_id).or(own_broken_links).cmp(&own_broken_links);
        let can_take_over = |replica| replica != view.leader && view.could_lead(replica);

        let mut eligible = row.voters().filter(|voter| can_take_over(voter.replica));
        if let Some(voter) = eligible.find(|voter| compare_links(voter.node_id).is_lt()) {
            let period = network.failover_timeout().scale(BETTER_CONNECTED_PERIOD);
            return Some(TransferTarget { replica: voter.replica, period, cause: "broken link" });
        }
        let is_disk_low = self.cluster.groups().is_disk_low(self.cluster.node_id());
        // Unless disk space is low, only the first candidate counts, and it may be the leader
        // itself.
        let mut candidates = row.voters().filter(|voter| compare_links(voter.node_id).is_le());
        let replica =
            candidates.find(|voter| !is_disk_low || can_take_over(voter.replica))?.replica;
        let cause = if is_disk_low { "low disk space" } else { "preferred leader" };
        can_take_over(replica).then_some(TransferTarget { replica, period: HEALTHY_PERIOD, cause })
    }
}

/// Executes an action that appends a membership entry to the Raft log.
async fn change_membership(group: &Group, action: Action) {
    tracing::info!(shard = %group.id, %action, "changing membership");
    let raft = &group.raft;
    let change = async {
        match &action {
            Action::AddLearner(replica, node_id) => {
                let member = Member { node_id: *node_id };
                raft.add_learner(*replica, member, false).await
            }
            // Removed voters stay on as learners, so they learn of the change and do not campaign.
            Action::ChangeVoters(voters) => raft.change_membership(voters.clone(), true).await,
            Action::RemoveLearners(replicas) => {
                raft.change_membership(ChangeMembers::RemoveNodes(replicas.clone()), true).await
            }
            // A change that adds an empty set of voters turns a joint configuration into a uniform
            // one.
            Action::LeaveJoint => {
                raft.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), true).await
            }
            Action::Converged | Action::Wait(_) | Action::LeaderTransfer(_) => {
                unreachable!("not a membership change")
            }
        }
    };
    match timeout(ACTION_TIMEOUT, change).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => {
            tracing::info!(shard = %group.id, %action, %error, "membership change failed, will retry");
            // Give the cause time to clear before retrying.
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(_) => tracing::info!(shard = %group.id, %action, "membership change timed out"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ReplicaAssignment;

    /// Replica `n` is on node `10 + n`, here and in `view`.
    fn row(voters: &[u64], learners: &[u64]) -> PlacementRow {
        let assigned = |voter| {
            move |id: &u64| ReplicaAssignment {
                replica: *id,
                node_id: 10 + *id,
                voter,
                store_id: None,
            }
        };
        let replicas =
            voters.iter().map(assigned(true)).chain(learners.iter().map(assigned(false))).collect();
        PlacementRow { epoch: 2, replicas, next_replica: 99 }
    }

    /// A healthy, caught-up group led by its first voter.
    fn view(voters: &[u64], learners: &[u64]) -> LeaderView {
        let all: Vec<u64> = voters.iter().chain(learners).copied().collect();
        LeaderView {
            leader: voters[0],
            committed: true,
            joint: false,
            voters: voters.iter().copied().collect(),
            members: all.iter().map(|id| (*id, 10 + *id)).collect(),
            last_index: 1_000,
            matching: all.iter().map(|id| (*id, 1_000)).collect(),
            responsive: all.iter().copied().collect(),
            backlogged: BTreeSet::new(),
            ineligible: BTreeSet::new(),
        }
    }

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    /// The view after `action`, assuming that new replicas catch up immediately.
    fn apply_action(before: &LeaderView, action: &Action) -> LeaderView {
        let mut view = before.clone();
        match action {
            Action::AddLearner(replica, node) => {
                view.members.insert(*replica, *node);
                view.matching.insert(*replica, view.last_index);
                view.responsive.insert(*replica);
            }
            Action::ChangeVoters(voters) => view.voters = voters.clone(),
            Action::LeaderTransfer(to) => view.leader = *to,
            Action::RemoveLearners(replicas) => view.members.retain(|id, _| !replicas.contains(id)),
            Action::LeaveJoint => view.joint = false,
            Action::Converged | Action::Wait(_) => panic!("not an executable action: {action:?}"),
        }
        view
    }

    fn actions(mut view: LeaderView, row: &PlacementRow) -> Vec<Action> {
        let mut actions = Vec::new();
        loop {
            let action = view.next_action(row);
            if action == Action::Converged {
                return actions;
            }
            view = apply_action(&view, &action);
            actions.push(action);
            assert!(actions.len() < 20, "{actions:?}");
        }
    }

    #[test]
    fn backlogged_replica_is_not_promoted_or_made_leader() {
        let with_backlog =
            |replica| LeaderView { backlogged: set(&[replica]), ..view(&[1, 2, 3], &[4]) };
        assert_eq!(
            with_backlog(4).next_action(&row(&[1, 2, 4], &[])),
            Action::Wait("the new voters have not caught up")
        );
        assert_eq!(with_backlog(2).next_action(&row(&[2, 3, 4], &[])), Action::LeaderTransfer(3));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_transfers_back_off_until_one_succeeds() {
        let mut backoff = TransferBackoff::default();
        let mut waits = Vec::new();
        for has_succeeded in [false, false, false, false, false, false, false, true, false] {
            backoff.record(Transfer { node_id: 3, has_succeeded });
            let started = Instant::now();
            while backoff.waiting_nodes().eq([3]) {
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            waits.push(started.elapsed().as_secs());
        }
        assert_eq!(waits, [5, 10, 20, 40, 80, 160, 160, 0, 5]);
    }

    #[test]
    fn group_grows_via_learners() {
        let expected = [
            Action::AddLearner(2, 12),
            Action::AddLearner(3, 13),
            Action::ChangeVoters(set(&[1, 2, 3])),
        ];
        assert_eq!(actions(view(&[1], &[]), &row(&[1, 2, 3], &[])), expected);
    }

    #[test]
    fn removed_leader_transfers_leadership_first() {
        let expected = [
            Action::AddLearner(4, 14),
            Action::LeaderTransfer(2),
            Action::ChangeVoters(set(&[2, 3, 4])),
            Action::RemoveLearners(set(&[1])),
        ];
        assert_eq!(actions(view(&[1, 2, 3], &[]), &row(&[2, 3, 4], &[])), expected);
    }

    #[test]
    fn sole_voter_is_replaced_via_two_voter_config() {
        let expected = [
            Action::AddLearner(2, 12),
            Action::ChangeVoters(set(&[1, 2])),
            Action::LeaderTransfer(2),
            Action::ChangeVoters(set(&[2])),
            Action::RemoveLearners(set(&[1])),
        ];
        assert_eq!(actions(view(&[1], &[]), &row(&[2], &[])), expected);
    }

    #[test]
    fn learners_are_added_removed_and_promoted() {
        let expected = [
            Action::RemoveLearners(set(&[5])),
            Action::AddLearner(4, 14),
            Action::ChangeVoters(set(&[1, 3])),
        ];
        assert_eq!(actions(view(&[1, 2], &[3, 5]), &row(&[1, 3], &[2, 4])), expected);
    }

    #[test]
    fn interrupted_change_is_finished_first() {
        let uncommitted = LeaderView { committed: false, ..view(&[1, 2], &[3]) };
        assert!(matches!(uncommitted.next_action(&row(&[1, 2, 3], &[])), Action::Wait(_)));
        let joint = LeaderView { joint: true, ..view(&[1, 2, 3], &[]) };
        assert_eq!(joint.next_action(&row(&[1, 2], &[])), Action::LeaveJoint);
    }

    /// The leader has completed a joint change whose new voter set does not include it. If it
    /// removed itself now, it would keep leading a group that it is not a member of.
    #[test]
    fn non_voter_leader_transfers_leadership_first() {
        let current = LeaderView { leader: 5, ..view(&[1, 2, 3], &[5]) };
        let expected = [
            Action::LeaderTransfer(2),
            Action::RemoveLearners(set(&[5])),
            Action::AddLearner(4, 14),
        ];
        assert_eq!(actions(current.clone(), &row(&[4, 2, 3], &[]))[..3], expected);
        assert_eq!(actions(current.clone(), &row(&[1, 2, 3], &[5])), [Action::LeaderTransfer(1)]);
        let ineligible = LeaderView { ineligible: set(&[1, 2, 3]), ..current };
        assert!(matches!(ineligible.next_action(&row(&[1, 2, 3], &[])), Action::Wait(_)));
    }

    #[test]
    fn voters_change_only_after_new_ones_catch_up() {
        let desired = row(&[1, 2, 4], &[]);
        let mut current = view(&[1, 2, 3], &[4]);
        assert_eq!(current.next_action(&desired), Action::ChangeVoters(set(&[1, 2, 4])));
        current.matching.insert(4, 1_000 - VOTER_LAG_MAX - 1);
        assert!(matches!(current.next_action(&desired), Action::Wait(_)));
        current.matching.insert(4, 1_000);
        current.responsive.remove(&4);
        assert!(matches!(current.next_action(&desired), Action::Wait(_)));
    }

    /// The row assigns new voters 25 and 31 to nodes that still host old voters 20 and 19.
    #[test]
    fn blocking_voters_are_replaced_first() {
        let row = PlacementRow {
            epoch: 30,
            replicas: [(25, 4), (31, 7), (32, 9)]
                .map(|(replica, node_id)| ReplicaAssignment {
                    replica,
                    node_id,
                    voter: true,
                    store_id: None,
                })
                .to_vec(),
            next_replica: 33,
        };
        let mut current = view(&[17, 19, 20], &[25, 31, 32]);
        current.members =
            BTreeMap::from([(17, 5), (19, 7), (20, 4), (25, 4), (31, 7), (32, 9), (22, 7)]);
        for replica in [25, 31] {
            current.responsive.remove(&replica);
            current.matching.remove(&replica);
        }
        let mut actions = Vec::new();
        loop {
            let action = current.next_action(&row);
            match &action {
                Action::Converged => break,
                Action::Wait(_) => {
                    // A replica whose node is now free starts and catches up.
                    let can_start = |(id, node): (&u64, &u64)| {
                        !current
                            .members
                            .iter()
                            .any(|(other_id, other_node)| other_node == node && other_id < id)
                            && !current.responsive.contains(id)
                    };
                    let starting = current
                        .members
                        .iter()
                        .find(|(id, node)| can_start((id, node)))
                        .map(|(id, _)| *id);
                    let starting = starting.unwrap_or_else(|| panic!("stuck after {actions:?}"));
                    current.responsive.insert(starting);
                    current.matching.insert(starting, current.last_index);
                    continue;
                }
                action => current = apply_action(&current, action),
            }
            assert!(current.voters.len() == 3, "{actions:?}");
            actions.push(action);
        }
        assert_eq!(actions[0], Action::RemoveLearners(set(&[22])));
        assert_eq!(actions[1], Action::ChangeVoters(set(&[17, 20, 32])));
        assert_eq!((current.voters, current.members.len()), (set(&[25, 31, 32]), 3));
    }

    /// Every node already hosts a voter, so the controller cannot choose another node.
    #[test]
    fn blocking_voter_is_removed_when_no_other_node_is_free() {
        let mut row = row(&[2, 3, 7], &[]);
        row.replicas[2].node_id = 11;
        let mut current = view(&[1, 2, 3], &[7]);
        current.members.insert(7, 11);
        current.responsive.remove(&7);
        current.matching.remove(&7);
        assert_eq!(current.next_action(&row), Action::Wait(BLOCKED));
        assert_eq!(current.remove_blocking_voter(&row), Action::LeaderTransfer(2));
        current.leader = 2;
        assert_eq!(current.remove_blocking_voter(&row), Action::ChangeVoters(set(&[2, 3])));
        assert_eq!(
            apply_action(&current, &current.remove_blocking_voter(&row)).next_action(&row),
            Action::RemoveLearners(set(&[1]))
        );
        current.responsive.remove(&3);
        assert!(
            matches!(current.remove_blocking_voter(&row), Action::Wait(_)),
            "the removal should wait while the remaining voters have no responsive quorum"
        );
    }

    #[test]
    fn blocking_voter_is_lost_only_if_silent_and_not_hosted() {
        let mut row = row(&[1, 2, 7], &[]);
        row.replicas[2].node_id = 13;
        let mut current = view(&[1, 2, 3], &[]);
        assert!(!current.is_blocking_voter_lost(&row, |_, _| true), "the status may be stale");
        current.responsive.remove(&3);
        assert!(!current.is_blocking_voter_lost(&row, |_, _| false));
        assert!(current.is_blocking_voter_lost(&row, |voter, node| (voter, node) == (3, 13)));
    }

    /// The nodes of replicas 2 and 3 are lost. Replica 3 never received any data. The remaining
    /// replicas still form a quorum.
    #[test]
    fn ready_voter_is_promoted_without_waiting_for_lost_ones() {
        let row = row(&[2, 4, 3, 5], &[]);
        let mut current = view(&[4, 1, 2], &[3, 5]);
        for replica in [2, 3] {
            current.responsive.remove(&replica);
            current.matching.remove(&replica);
        }
        assert_eq!(current.next_action(&row), Action::ChangeVoters(set(&[2, 4, 5])));
        current.leader = 1;
        assert_eq!(current.next_action(&row), Action::LeaderTransfer(4));
        current.matching.remove(&5);
        assert!(matches!(current.next_action(&row), Action::Wait(_)));
        // A sole voter gains a second voter.
        let mut sole_voter = view(&[1], &[6, 7]);
        sole_voter.matching.remove(&7);
        let row = super::tests::row(&[6, 7], &[]);
        assert_eq!(sole_voter.next_action(&row), Action::ChangeVoters(set(&[1, 6])));
    }

    #[test]
    fn removal_keeps_a_responsive_quorum() {
        let mut current = view(&[1, 2, 3], &[]);
        current.responsive.remove(&2);
        assert!(matches!(current.next_action(&row(&[1, 2], &[])), Action::Wait(_)));
        assert_eq!(current.next_action(&row(&[1, 3], &[])), Action::ChangeVoters(set(&[1, 3])));
    }

    #[test]
    fn transfer_target_must_be_caught_up_and_eligible() {
        let desired = row(&[2, 3], &[]);
        let mut current = view(&[1, 2, 3], &[]);
        assert_eq!(current.next_action(&desired), Action::LeaderTransfer(2));
        current.matching.insert(2, 900);
        assert_eq!(current.next_action(&desired), Action::LeaderTransfer(3));
        current.ineligible.insert(3);
        assert!(matches!(current.next_action(&desired), Action::Wait(_)));
        current.ineligible.clear();
        current.matching.insert(3, 900);
        assert!(matches!(current.next_action(&desired), Action::Wait(_)));
    }
}
