//! The placement planner: a pure function from the current table and node states to row changes.
//!
//! A group's *row* lists its replicas and their nodes. The first voter is the preferred leader.
//!
//! Each call moves a few groups one step. The caller stores the changed rows and calls again as the
//! groups converge. When nothing can be improved, the planner returns no changes.
//!
//! ```text
//!   keep valid voters --> add missing voters (unused zones first, then least loaded nodes)
//!     --> remove one voter --> spread across zones --> balance load
//! ```
//!
//! Invariants, which the tests check on random clusters:
//!
//! - No node hosts two replicas of a group, and replica IDs are never reused.
//! - A change removes at most one voter, and only if a quorum of the remaining voters is alive.
//! - A voter on a node that is down is removed only after it has been replaced. A group shrinks
//!   only when an operator drains a node and no other node is available.
//! - The row of a group that has not converged (its membership does not match the row yet) is
//!   changed only if one of the row's replicas cannot start. A replica cannot start on a node that
//!   is draining, lost or occupied. A node is *lost* if it has been down for longer than
//!   `--node-grace`, and *occupied* if it still hosts one of the group's voters from an earlier
//!   row.
//! - An occupied node is never chosen for a new replica.
//! - A draining node keeps its replica of the system shard while it hosts any voter.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::GroupId;
use boomerang_raft::groups::FIRST_REPLICA;

use crate::lineage::NO_STORE;
use crate::{PlacementRow, PlacementTable, ReplicaAssignment};

/// Maximum number of groups that move at once. Each move copies the group's data, which adds to the
/// load on the nodes.
const CONCURRENT_MOVES_MAX: usize = 4;
/// Nodes whose voter or preferred-leader counts differ by at least this much are rebalanced.
const IMBALANCE_THRESHOLD: usize = 2;

/// The planner's view of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeState {
    pub zone: String,
    /// The node is currently up.
    pub alive: bool,
    /// An operator has requested that all replicas be moved off the node.
    pub draining: bool,
    /// The node has been down for longer than `--node-grace`.
    pub lost: bool,
    /// The node's disk is nearly full.
    pub disk_low: bool,
    /// The node's release cannot read the storage format that the cluster writes.
    pub outdated: bool,
    /// The ID of the node's store, to which new replicas are assigned. `None` until it is known.
    pub store_id: Option<u64>,
}

impl NodeState {
    /// Whether the node's existing replicas may stay on it.
    fn keeps_replicas(&self) -> bool {
        !self.draining && !self.lost
    }

    /// Whether new replicas may be assigned to the node.
    fn accepts_replicas(&self) -> bool {
        self.alive
            && self.keeps_replicas()
            && !self.disk_low
            && !self.outdated
            && self.store_id.is_some()
    }
}

pub type Nodes = BTreeMap<u64, NodeState>;

/// Groups whose membership does not match their row yet, each with the nodes that still host a
/// voter from an earlier row.
pub type UnconvergedGroups = BTreeMap<GroupId, BTreeSet<u64>>;

/// A replacement for a group's row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowChange {
    pub group: GroupId,
    pub row: PlacementRow,
}

/// Why a manual replica move was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MoveError {
    #[error("shard {0} not found")]
    UnknownGroup(GroupId),
    #[error("node {0} not found")]
    UnknownNode(u64),
    #[error("node {node} hosts no voter of shard {group}")]
    NoVoterOnSource { group: GroupId, node: u64 },
    #[error("node {node} already hosts a replica of shard {group}")]
    AlreadyOnTarget { group: GroupId, node: u64 },
    #[error(
        "node {0} cannot accept replicas: it is down, draining, low on disk space or running an \
         outdated release"
    )]
    IneligibleTarget(u64),
}

/// Returns `table` plus an initial row for every group that has none, balanced across the available
/// nodes.
pub fn add_initial_rows(
    table: PlacementTable,
    shards: u16,
    nodes: &Nodes,
    replicas: usize,
) -> PlacementTable {
    let missing_groups: Vec<GroupId> =
        (0..=shards).map(GroupId).filter(|group| !table.contains_key(group)).collect();
    let next_replica = FIRST_REPLICA;
    let mut planner = Planner::new(table, nodes, replicas);
    for group in missing_groups {
        planner.table.insert(group, PlacementRow { epoch: 1, replicas: Vec::new(), next_replica });
        for _ in 0..replicas {
            let Some(node) = planner.best_node(group) else { break };
            planner.add_voter(group, node);
        }
        planner.update_system_learners(group);
        // Choose the preferred leader: the voter whose node is the preferred leader of the fewest
        // groups so far.
        let leader_counts = planner.leader_counts();
        let leader_node = planner
            .voter_nodes(group)
            .into_iter()
            .min_by_key(|node| leader_counts.get(node).copied().unwrap_or(0));
        if let Some(leader_node) = leader_node {
            planner.set_preferred_leader(group, leader_node);
        }
    }
    planner.table
}

/// Returns the next batch of row changes.
pub fn plan(
    table: &PlacementTable,
    nodes: &Nodes,
    replicas: usize,
    unconverged: &UnconvergedGroups,
) -> Vec<RowChange> {
    let mut planner = Planner {
        unconverged: unconverged.clone(),
        ..Planner::new(table.clone(), nodes, replicas)
    };
    // Allow at least one change, so that stuck groups cannot block all the others.
    let mut budget = CONCURRENT_MOVES_MAX.saturating_sub(unconverged.len()).max(1);
    for &group in table.keys() {
        if budget > 0 && planner.may_change(group) {
            planner.repair(group);
            budget -= usize::from(planner.table[&group] != table[&group]);
        }
    }
    let converged: Vec<GroupId> =
        table.keys().filter(|group| !unconverged.contains_key(group)).copied().collect();
    while budget > 0
        && (planner.spread_zones(&converged, table) || planner.balance_voters(&converged, table))
    {
        budget -= 1;
    }
    planner.balance_leaders(&converged);
    planner.changes(table)
}

/// Plans a manual move: returns the row of `group` with its voter on node `from` moved to node
/// `to`.
pub fn move_replica(
    table: &PlacementTable,
    nodes: &Nodes,
    group: GroupId,
    from: u64,
    to: u64,
) -> Result<PlacementRow, MoveError> {
    let row = table.get(&group).ok_or(MoveError::UnknownGroup(group))?;
    for node in [from, to] {
        nodes.get(&node).ok_or(MoveError::UnknownNode(node))?;
    }
    if !row.voters().any(|assigned| assigned.node_id == from) {
        return Err(MoveError::NoVoterOnSource { group, node: from });
    }
    if row.voters().any(|assigned| assigned.node_id == to) {
        return Err(MoveError::AlreadyOnTarget { group, node: to });
    }
    if !nodes[&to].accepts_replicas() {
        return Err(MoveError::IneligibleTarget(to));
    }
    let mut planner = Planner::new(table.clone(), nodes, row.voters().count());
    planner.move_voter(group, from, to);
    let change = planner.changes(table).pop();
    Ok(change.expect("moving a voter changes its row").row)
}

fn position_of(row: &PlacementRow, node: u64) -> Option<usize> {
    row.replicas.iter().position(|assigned| assigned.node_id == node)
}

/// A working copy of the table, with the changes planned so far.
struct Planner<'a> {
    table: PlacementTable,
    nodes: &'a Nodes,
    replicas: usize,
    unconverged: UnconvergedGroups,
}

impl<'a> Planner<'a> {
    fn new(table: PlacementTable, nodes: &'a Nodes, replicas: usize) -> Self {
        Self { table, nodes, replicas, unconverged: UnconvergedGroups::new() }
    }

    /// The rows that differ from `before`, each with its epoch incremented.
    fn changes(self, before: &PlacementTable) -> Vec<RowChange> {
        let has_changed = |(group, row): &(GroupId, PlacementRow)| before.get(group) != Some(row);
        let changed_rows = self.table.into_iter().filter(has_changed);
        changed_rows
            .map(|(group, row)| RowChange {
                group,
                row: PlacementRow { epoch: row.epoch + 1, ..row },
            })
            .collect()
    }

    fn row(&self, group: GroupId) -> &PlacementRow {
        &self.table[&group]
    }

    fn row_mut(&mut self, group: GroupId) -> &mut PlacementRow {
        self.table.get_mut(&group).expect("the group has a row")
    }

    fn keeps_replicas(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(NodeState::keeps_replicas)
    }

    fn accepts_replicas(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(NodeState::accepts_replicas)
    }

    /// Whether `node` still hosts an old voter of `group`, which keeps a new replica from starting
    /// there.
    fn is_occupied(&self, group: GroupId, node: u64) -> bool {
        self.unconverged.get(&group).is_some_and(|occupied| occupied.contains(&node))
    }

    /// Whether a replica of `group` assigned to `node` can start and remain there.
    fn is_viable(&self, group: GroupId, node: u64) -> bool {
        self.keeps_replicas(node) && !self.is_occupied(group, node)
    }

    fn draining(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.draining)
    }

    fn alive(&self, node: u64) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.alive)
    }

    /// The node's zone. All nodes without a zone count as one zone.
    fn zone(&self, node: u64) -> &'a str {
        self.nodes.get(&node).map_or("", |node| &node.zone)
    }

    /// The load of each node: the number of voters assigned to it.
    fn loads(&self) -> BTreeMap<u64, usize> {
        let mut loads: BTreeMap<u64, usize> = self.nodes.keys().map(|node| (*node, 0)).collect();
        for assigned in self.table.values().flat_map(PlacementRow::voters) {
            *loads.entry(assigned.node_id).or_default() += 1;
        }
        loads
    }

    /// The number of groups for which each node is the preferred leader.
    fn leader_counts(&self) -> BTreeMap<u64, usize> {
        let mut leader_counts = BTreeMap::new();
        for assigned in self.table.values().filter_map(|row| row.voters().next()) {
            *leader_counts.entry(assigned.node_id).or_default() += 1;
        }
        leader_counts
    }

    fn voter_nodes(&self, group: GroupId) -> Vec<u64> {
        self.row(group).voters().map(|assigned| assigned.node_id).collect()
    }

    fn has_voter_on(&self, group: GroupId, node: u64) -> bool {
        self.row(group).voters().any(|assigned| assigned.node_id == node)
    }

    /// The number of voters of `group` in `zone`, excluding those that must be moved.
    fn voters_in_zone(&self, group: GroupId, zone: &str) -> usize {
        self.row(group)
            .voters()
            .filter(|assigned| {
                self.is_viable(group, assigned.node_id) && self.zone(assigned.node_id) == zone
            })
            .count()
    }

    /// Whether the group's row may be changed. A group that has not converged is left alone unless
    /// its row contains a replica that cannot start.
    ///
    /// An unconverged group in epoch 1 is always left alone. It may not have bootstrapped yet, and
    /// only the nodes in its first row may bootstrap it. The same goes for a group that is being
    /// [recovered](crate::recover), whose row names the one replica that may be revived.
    fn may_change(&self, group: GroupId) -> bool {
        let row = self.row(group);
        let can_start = |assigned: &ReplicaAssignment| self.is_viable(group, assigned.node_id);
        let is_recovering = row.replicas.len() == 1 && row.replicas[0].store_id == Some(NO_STORE);
        !self.unconverged.contains_key(&group)
            || (row.epoch > 1 && !is_recovering && !row.replicas.iter().all(can_start))
    }

    /// The best node for a new voter of `group`. Prefers the zone with the fewest of the group's
    /// voters, and then the least loaded node.
    fn best_node(&self, group: GroupId) -> Option<u64> {
        let loads = self.loads();
        let is_free = |node: u64| {
            self.accepts_replicas(node)
                && !self.has_voter_on(group, node)
                && !self.is_occupied(group, node)
        };
        let free_nodes = self.nodes.keys().filter(|node| is_free(**node));
        free_nodes
            .min_by_key(|node| {
                (self.voters_in_zone(group, self.zone(**node)), loads[*node], **node)
            })
            .copied()
    }

    /// Adds a voter on `node`. If `node` already hosts a learner, that learner is promoted and
    /// keeps its replica ID.
    fn add_voter(&mut self, group: GroupId, node: u64) {
        let store_id = self.nodes[&node].store_id;
        let row = self.row_mut(group);
        let (replica, store_id) = match position_of(row, node) {
            Some(position) => {
                let learner = row.replicas.remove(position);
                (learner.replica, learner.store_id)
            }
            None => (row.allocate_replica_id(), store_id),
        };
        let voter_count = row.voters().count();
        row.replicas.insert(
            voter_count,
            ReplicaAssignment { replica, node_id: node, voter: true, store_id },
        );
    }

    /// Removes the voter from the row. In the system shard, which has a replica on every node,
    /// demotes it to a learner instead.
    fn remove_voter(&mut self, group: GroupId, node: u64) {
        let row = self.row_mut(group);
        let position = position_of(row, node).expect("the node has a voter in the row");
        let assigned = row.replicas.remove(position);
        if group == GroupId::SYSTEM {
            row.replicas.push(ReplicaAssignment { voter: false, ..assigned });
        }
    }

    fn move_voter(&mut self, group: GroupId, from: u64, to: u64) {
        self.add_voter(group, to);
        self.remove_voter(group, from);
    }

    /// Moves `group` one step toward the desired number of voters, replacing those that cannot stay
    /// on their nodes.
    fn repair(&mut self, group: GroupId) {
        let voters = self.voter_nodes(group);
        let staying_count = voters.iter().filter(|node| self.is_viable(group, **node)).count();
        let usable_nodes = self.nodes.values().filter(|node| node.keeps_replicas()).count();
        let desired_count = self.replicas.min(usable_nodes).max(1);
        // A change removes at most one voter, so adding more than one surplus voter is pointless.
        let additions_max = desired_count.max(voters.len()) + 1 - voters.len();
        for _ in 0..desired_count.saturating_sub(staying_count).min(additions_max) {
            let Some(node) = self.best_node(group) else { break };
            self.add_voter(group, node);
        }
        if let Some(node) = self.removable_voter(group, voters.len(), desired_count) {
            self.remove_voter(group, node);
        }
        self.update_system_learners(group);
    }

    /// The node whose voter should be removed, if any can be. `count_before` is the number of
    /// voters before this change added any.
    fn removable_voter(
        &self,
        group: GroupId,
        count_before: usize,
        desired_count: usize,
    ) -> Option<u64> {
        let voters = self.voter_nodes(group);
        let staying_count = voters.iter().filter(|node| self.is_viable(group, **node)).count();
        let leaving_nodes = || voters.iter().copied().filter(|node| !self.is_viable(group, *node));
        // Remove voters on down nodes first, so that a shrinking group keeps its live voters.
        let draining_node = leaving_nodes()
            .filter(|node| self.draining(*node))
            .min_by_key(|node| self.alive(*node));
        let drained_node = draining_node.filter(|_| staying_count >= desired_count);
        // A voter on a lost or occupied node must have been replaced, unless a drain shrinks the
        // group anyway.
        let may_remove_lost =
            staying_count >= self.replicas.min(count_before) || drained_node.is_some();
        let lost_node =
            leaving_nodes().find(|node| !self.draining(*node)).filter(|_| may_remove_lost);
        let surplus_node = || {
            (leaving_nodes().next().is_none() && staying_count > desired_count)
                .then(|| self.least_useful(group, &voters))
        };
        let node = lost_node.or(drained_node).or_else(surplus_node)?;
        let remaining_nodes: Vec<u64> =
            voters.into_iter().filter(|voter_node| *voter_node != node).collect();
        self.has_live_quorum(&remaining_nodes).then_some(node)
    }

    fn has_live_quorum(&self, voters: &[u64]) -> bool {
        let live_count = voters.iter().filter(|node| self.alive(**node)).count();
        2 * live_count > voters.len()
    }

    /// Whether an optional move is safe: the group is unchanged so far in this plan, and a quorum
    /// of its voters is alive.
    fn can_rebalance(&self, group: GroupId, before: &PlacementTable) -> bool {
        let voters = self.voter_nodes(group);
        self.table.get(&group) == before.get(&group) && self.has_live_quorum(&voters)
    }

    /// Picks the node of the surplus voter to remove. Prefers a voter on a down node, then one in
    /// the zone with the most of the group's voters, then one on the most loaded node.
    fn least_useful(&self, group: GroupId, voters: &[u64]) -> u64 {
        let loads = self.loads();
        let removal_rank = |node: &&u64| {
            (
                !self.alive(**node),
                self.voters_in_zone(group, self.zone(**node)),
                loads[*node],
                **node,
            )
        };
        *voters.iter().max_by_key(removal_rank).expect("there are surplus voters")
    }

    /// Gives the system shard a learner on every node that hosts none of its voters. A draining
    /// node keeps its learner until it hosts no voter of any group, not even one from an earlier
    /// row: a shard's leader needs the system shard's queues, destinations and clients.
    fn update_system_learners(&mut self, group: GroupId) {
        if group != GroupId::SYSTEM {
            return;
        }
        let mut nodes_with_voters: BTreeSet<u64> =
            self.loads().into_iter().filter(|(_, load)| *load > 0).map(|(node, _)| node).collect();
        nodes_with_voters.extend(self.unconverged.values().flatten());
        let nodes = self.nodes;
        let should_keep = |assigned: &ReplicaAssignment| {
            let node = nodes.get(&assigned.node_id);
            assigned.voter
                || node.is_some_and(|node| {
                    !node.lost && (!node.draining || nodes_with_voters.contains(&assigned.node_id))
                })
        };
        let row = self.row_mut(group);
        row.replicas.retain(should_keep);
        for (node, state) in nodes.iter().filter(|(_, node)| node.accepts_replicas()) {
            if row.replica_on(*node).is_none() {
                let replica = row.allocate_replica_id();
                row.replicas.push(ReplicaAssignment {
                    replica,
                    node_id: *node,
                    voter: false,
                    store_id: state.store_id,
                });
            }
        }
    }

    /// Moves one voter from a zone where its group has several to a zone where it has none.
    /// Considers only groups unchanged since `before`. Returns whether a voter was moved.
    fn spread_zones(&mut self, converged: &[GroupId], before: &PlacementTable) -> bool {
        let loads = self.loads();
        let eligible_nodes = self.nodes.keys().filter(|node| self.accepts_replicas(**node));
        let zones: BTreeSet<&str> = eligible_nodes.map(|node| self.zone(*node)).collect();
        for &group in converged.iter().filter(|group| self.can_rebalance(**group, before)) {
            // `best_node` reads the whole table, so call it only if it can find an unused zone.
            if zones.iter().all(|zone| self.voters_in_zone(group, zone) > 0) {
                continue;
            }
            let crowded_zone_nodes = self.voter_nodes(group).into_iter().filter(|node| {
                self.accepts_replicas(*node) && self.voters_in_zone(group, self.zone(*node)) > 1
            });
            let Some(from) = crowded_zone_nodes.max_by_key(|node| (loads[node], *node)) else {
                continue;
            };
            let Some(to) =
                self.best_node(group).filter(|to| self.voters_in_zone(group, self.zone(*to)) == 0)
            else {
                continue;
            };
            self.move_voter(group, from, to);
            return true;
        }
        false
    }

    /// Moves one voter from a heavily loaded node to a lightly loaded one, without reducing zone
    /// diversity. Returns whether a voter was moved.
    fn balance_voters(&mut self, converged: &[GroupId], before: &PlacementTable) -> bool {
        let mut loads: Vec<(usize, u64)> = self
            .loads()
            .into_iter()
            .filter(|(node, _)| self.accepts_replicas(*node))
            .map(|(node, load)| (load, node))
            .collect();
        loads.sort_unstable();
        for &(from_load, from) in loads.iter().rev() {
            for &(to_load, to) in
                loads.iter().filter(|(load, _)| load + IMBALANCE_THRESHOLD <= from_load)
            {
                debug_assert!(to_load < from_load);
                let can_move = |group: &&GroupId| {
                    self.can_rebalance(**group, before)
                        && self.has_voter_on(**group, from)
                        && !self.has_voter_on(**group, to)
                        && (self.zone(from) == self.zone(to)
                            || self.voters_in_zone(**group, self.zone(to)) == 0)
                };
                // Prefer a group whose leader does not have to change.
                let moves_leader = |group: &&GroupId| {
                    self.row(**group)
                        .voters()
                        .next()
                        .is_some_and(|assigned| assigned.node_id == from)
                };
                if let Some(&group) = converged.iter().filter(can_move).min_by_key(moves_leader) {
                    self.move_voter(group, from, to);
                    return true;
                }
            }
        }
        false
    }

    fn set_preferred_leader(&mut self, group: GroupId, node: u64) {
        let row = self.row_mut(group);
        let position = position_of(row, node).expect("the node has a voter in the row");
        row.replicas[..=position].rotate_right(1);
    }

    /// Balances preferred leaders across nodes. A node that is only temporarily down remains the
    /// preferred leader of its groups.
    fn balance_leaders(&mut self, converged: &[GroupId]) {
        // Every step improves the balance, so the loop terminates. The bound is only a safeguard.
        for _ in 0..self.table.len() * self.nodes.len() {
            let leader_counts = self.leader_counts();
            let count = |node: u64| leader_counts.get(&node).copied().unwrap_or(0);
            let step = converged.iter().find_map(|&group| {
                let row = self.row(group);
                let current_leader = row.voters().next()?.node_id;
                let candidates = row
                    .voters()
                    .skip(1)
                    .map(|assigned| assigned.node_id)
                    .filter(|node| self.accepts_replicas(*node));
                let best_candidate = candidates.min_by_key(|node| (count(*node), *node))?;
                let is_uneven = self.alive(current_leader)
                    && count(best_candidate) + IMBALANCE_THRESHOLD <= count(current_leader);
                (is_uneven || !self.keeps_replicas(current_leader))
                    .then_some((group, best_candidate))
            });
            let Some((group, new_leader)) = step else { return };
            self.set_preferred_leader(group, new_leader);
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_testkit::seed;
    use rand::RngExt;
    use rand::rngs::StdRng;

    use super::*;
    use crate::ReplicaAssignment;

    const SHARDS: u16 = 12;

    fn node(zone: &str) -> NodeState {
        NodeState { zone: zone.into(), alive: true, store_id: Some(1), ..NodeState::default() }
    }

    fn nodes(count: u64) -> Nodes {
        (1..=count).map(|id| (id, node(""))).collect()
    }

    #[test]
    fn recovering_group_keeps_its_row_until_it_has_a_leader() {
        let assigned =
            ReplicaAssignment { replica: 9, node_id: 1, voter: true, store_id: Some(NO_STORE) };
        let row = PlacementRow { epoch: 9, replicas: vec![assigned], next_replica: 10 };
        let table = PlacementTable::from([(GroupId(1), row)]);
        // A stale status can still show the stopped replica on node 1.
        let unconverged = UnconvergedGroups::from([(GroupId(1), BTreeSet::from([1]))]);
        assert!(plan(&table, &nodes(3), 3, &unconverged).is_empty());
        let changes = plan(&table, &nodes(3), 3, &UnconvergedGroups::new());
        assert_eq!(changes[0].row.voters().count(), 3);
    }

    /// A simulated cluster in which every group converges to its row immediately.
    struct TestCluster {
        table: PlacementTable,
        nodes: Nodes,
        replicas: usize,
        /// Every replica ID used so far.
        used: BTreeMap<GroupId, BTreeSet<u64>>,
        /// The number of voters added or promoted so far.
        moved: usize,
    }

    impl TestCluster {
        fn new(nodes: Nodes, replicas: usize) -> Self {
            let table = add_initial_rows(PlacementTable::new(), SHARDS, &nodes, replicas);
            let mut cluster = Self { table, nodes, replicas, used: BTreeMap::new(), moved: 0 };
            for (group, row) in cluster.table.clone() {
                cluster.check_row(group, &row, None);
            }
            cluster
        }

        fn check_row(&mut self, group: GroupId, row: &PlacementRow, before: Option<&PlacementRow>) {
            let node_ids: BTreeSet<u64> =
                row.replicas.iter().map(|assigned| assigned.node_id).collect();
            assert_eq!(
                node_ids.len(),
                row.replicas.len(),
                "a node should host at most one replica: {row:?}"
            );
            let used = self.used.entry(group).or_default();
            for assigned in &row.replicas {
                let existed = before.is_some_and(|before| {
                    before
                        .replica_on(assigned.node_id)
                        .is_some_and(|previous| previous.replica == assigned.replica)
                });
                assert!(
                    existed || used.insert(assigned.replica),
                    "{group}: replica ID {} should not be reused: {row:?}",
                    assigned.replica
                );
                assert!(assigned.replica < row.next_replica);
            }
            assert!(
                row.replicas.iter().skip(row.voters().count()).all(|assigned| !assigned.voter),
                "voters should precede learners: {row:?}"
            );
            assert!(row.voters().next().is_some(), "a row should have a voter: {row:?}");
        }

        fn check_change(&self, before: &PlacementRow, after: &PlacementRow) {
            let ids = |row: &PlacementRow| {
                row.voters().map(|assigned| assigned.replica).collect::<BTreeSet<_>>()
            };
            let old_voters = ids(before);
            let new_voters = ids(after);
            assert_eq!(after.epoch, before.epoch + 1);
            assert!(
                old_voters.difference(&new_voters).count() <= 1,
                "a change should remove at most one voter: {before:?} {after:?}"
            );
            if old_voters.len() > 2 {
                assert!(
                    2 * old_voters.intersection(&new_voters).count() > old_voters.len(),
                    "{before:?} {after:?}"
                );
            }
            if old_voters.difference(&new_voters).count() > 0 {
                let live_count =
                    after.voters().filter(|assigned| self.nodes[&assigned.node_id].alive).count();
                assert!(
                    2 * live_count > new_voters.len(),
                    "the remaining voters should have a live quorum: {after:?}"
                );
            }
        }

        fn step(&mut self, unconverged: &UnconvergedGroups) -> bool {
            let changes = plan(&self.table, &self.nodes, self.replicas, unconverged);
            let repeated_changes = plan(&self.table, &self.nodes, self.replicas, unconverged);
            assert_eq!(changes, repeated_changes, "the planner should be deterministic");
            for RowChange { group, row } in &changes {
                let before = self.table.insert(*group, row.clone()).unwrap();
                self.check_row(*group, row, Some(&before));
                self.check_change(&before, row);
                self.moved += row
                    .voters()
                    .filter(|assigned| {
                        before.replica_on(assigned.node_id).is_none_or(|previous| !previous.voter)
                    })
                    .count();
            }
            let converged_change_count =
                changes.iter().filter(|change| !unconverged.contains_key(&change.group)).count();
            assert!(converged_change_count <= self.table.len());
            !changes.is_empty()
        }

        /// Plans until nothing changes. Returns the number of voters that were added or promoted.
        fn run_to_convergence(&mut self) -> usize {
            let moved = self.moved;
            for _ in 0..500 {
                if !self.step(&UnconvergedGroups::new()) {
                    return self.moved - moved;
                }
            }
            panic!("the plan does not converge: {:?}", self.table);
        }

        fn load(&self, node: u64) -> usize {
            self.table
                .values()
                .filter(|row| row.voters().any(|assigned| assigned.node_id == node))
                .count()
        }

        fn leader_count(&self, node: u64) -> usize {
            self.table.values().filter(|row| row.voters().next().unwrap().node_id == node).count()
        }

        fn check_converged(&self) {
            let available: Vec<u64> = self
                .nodes
                .iter()
                .filter(|(_, node)| node.accepts_replicas())
                .map(|(id, _)| *id)
                .collect();
            let zones: BTreeSet<&str> =
                available.iter().map(|id| self.nodes[id].zone.as_str()).collect();
            let none_temporarily_down =
                self.nodes.values().all(|node| node.alive || node.lost || node.draining);
            for (group, row) in &self.table {
                let voters: Vec<u64> = row.voters().map(|assigned| assigned.node_id).collect();
                let live_count = voters.iter().filter(|id| self.nodes[id].alive).count();
                // Without a quorum the group has no leader and cannot change.
                if !none_temporarily_down || available.is_empty() || 2 * live_count <= voters.len()
                {
                    continue;
                }
                let staying_count =
                    voters.iter().filter(|id| self.nodes[id].keeps_replicas()).count();
                assert!(
                    staying_count >= self.replicas.min(available.len()),
                    "{group}: {row:?} {:?}",
                    self.nodes
                );
                assert!(
                    voters.iter().all(|id| !self.nodes[id].draining),
                    "no voter should remain on a draining node: {row:?}"
                );
                let group_zones: BTreeSet<&str> =
                    voters.iter().map(|id| self.nodes[id].zone.as_str()).collect();
                if voters.iter().all(|id| self.nodes[id].accepts_replicas()) {
                    assert_eq!(
                        group_zones.len(),
                        voters.len().min(zones.len()),
                        "{group}: {row:?} {:?}",
                        self.nodes
                    );
                }
                if *group == GroupId::SYSTEM {
                    assert!(
                        available.iter().all(|id| row.replica_on(*id).is_some()),
                        "every available node should have a system shard replica: {row:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn new_cluster_starts_balanced() {
        for count in 1..=7 {
            let mut cluster = TestCluster::new(nodes(count), 3);
            let table = cluster.table.clone();
            cluster.check_converged();
            for row in table.values() {
                assert_eq!((row.epoch, row.voters().count()), (1, 3.min(count as usize)));
            }
            let loads: Vec<usize> = (1..=count).map(|id| cluster.load(id)).collect();
            let leader_counts: Vec<usize> =
                (1..=count).map(|id| cluster.leader_count(id)).collect();
            let spread =
                |counts: &[usize]| counts.iter().max().unwrap() - counts.iter().min().unwrap();
            assert!(
                spread(&loads) <= 1 && spread(&leader_counts) <= 1,
                "{loads:?} {leader_counts:?}"
            );
            assert_eq!(
                cluster.run_to_convergence(),
                0,
                "the initial placement should need no moves"
            );
        }
    }

    #[test]
    fn cluster_grows_to_five_nodes_and_shrinks_to_one() {
        let mut cluster = TestCluster::new(nodes(1), 3);
        assert!(cluster.table.values().all(|row| row.replicas.len() == 1));
        cluster.nodes = nodes(3);
        assert_eq!(cluster.run_to_convergence(), 2 * (usize::from(SHARDS) + 1));
        cluster.check_converged();
        cluster.nodes = nodes(5);
        let moved = cluster.run_to_convergence();
        assert!(
            moved <= 16,
            "growing from 3 to 5 nodes should take at most 16 moves, took {moved}"
        );
        cluster.check_converged();
        for id in [2, 4] {
            let load = cluster.load(id);
            cluster.nodes.get_mut(&id).unwrap().draining = true;
            let moved = cluster.run_to_convergence();
            assert!(moved <= load + 2, "{moved} moves for the {load} replicas of node {id}");
            cluster.check_converged();
            assert!(
                cluster.table.values().all(|row| row.replica_on(id).is_none()),
                "drained node {id} should host no replicas"
            );
        }
        for id in [1, 3] {
            cluster.nodes.get_mut(&id).unwrap().draining = true;
            cluster.run_to_convergence();
            cluster.check_converged();
        }
        assert!(
            cluster
                .table
                .values()
                .all(|row| row.replicas.len() == 1 && row.replicas[0].node_id == 5)
        );
        cluster.nodes.get_mut(&5).unwrap().draining = true;
        assert_eq!(cluster.run_to_convergence(), 0, "the last node should keep its replicas");
    }

    #[test]
    fn down_node_keeps_replicas_until_lost_and_replaceable() {
        let mut cluster = TestCluster::new(nodes(3), 3);
        let before = cluster.table.clone();
        cluster.nodes.get_mut(&2).unwrap().alive = false;
        cluster.run_to_convergence();
        assert_eq!(cluster.table, before, "a down node should keep its replicas");
        cluster.nodes.get_mut(&2).unwrap().lost = true;
        cluster.run_to_convergence();
        for row in cluster.table.values() {
            assert!(
                row.voters().any(|assigned| assigned.node_id == 2),
                "a lost node should keep its voters until another node is available: {row:?}"
            );
        }
        cluster.nodes.insert(4, node(""));
        let moved = cluster.run_to_convergence();
        assert_eq!(moved, usize::from(SHARDS) + 1);
        assert!(
            cluster
                .table
                .values()
                .all(|row| row.replica_on(2).is_none() && row.voters().count() == 3)
        );
    }

    #[test]
    fn shrinking_group_keeps_live_voters() {
        let mut cluster = TestCluster::new(nodes(3), 3);
        cluster.nodes.get_mut(&3).unwrap().alive = false;
        cluster.nodes.get_mut(&3).unwrap().lost = true;
        cluster.nodes.get_mut(&2).unwrap().draining = true;
        cluster.run_to_convergence();
        assert!(
            cluster
                .table
                .values()
                .all(|row| row.replicas.len() == 1 && row.replicas[0].node_id == 1)
        );
    }

    #[test]
    fn outdated_node_gets_no_replicas() {
        let mut cluster = TestCluster::new(nodes(2), 3);
        cluster.nodes.insert(3, NodeState { outdated: true, ..node("") });
        assert_eq!(cluster.run_to_convergence(), 0);
        assert!(
            cluster.table.values().all(|row| row.replica_on(3).is_none()),
            "an outdated node should get no replica, not even of the system shard"
        );
        cluster.nodes.insert(3, node(""));
        cluster.run_to_convergence();
        assert!(cluster.table.values().all(|row| row.voters().count() == 3));
    }

    #[test]
    fn replica_stays_assigned_to_store_that_it_was_created_for() {
        let mut cluster = TestCluster::new(nodes(3), 3);
        cluster.nodes.insert(4, NodeState { store_id: None, ..node("") });
        cluster.run_to_convergence();
        assert!(cluster.table.values().all(|row| row.replica_on(4).is_none()));
        let mut node_states = nodes(2);
        let table = add_initial_rows(PlacementTable::new(), 1, &node_states, 1);
        let from = table[&GroupId::SYSTEM].replicas[0].node_id;
        let to = 3 - from;
        node_states.get_mut(&to).unwrap().store_id = Some(2);
        let row = move_replica(&table, &node_states, GroupId::SYSTEM, from, to).unwrap();
        assert_eq!(
            row.replica_on(to).map(|assigned| (assigned.voter, assigned.store_id)),
            Some((true, Some(1))),
            "a promoted learner should not be handed to its node's new store"
        );
    }

    #[test]
    fn low_disk_node_gets_no_replicas() {
        let mut cluster = TestCluster::new(nodes(3), 3);
        cluster.nodes.insert(4, NodeState { disk_low: true, ..node("") });
        cluster.run_to_convergence();
        assert_eq!(cluster.load(4), 0);
        cluster.nodes.insert(4, node(""));
        cluster.run_to_convergence();
        assert!(cluster.load(4) > 0, "the node should get replicas once it has disk space");
    }

    #[test]
    fn unconverged_group_is_not_changed() {
        let mut cluster = TestCluster::new(nodes(3), 3);
        let all_unconverged: UnconvergedGroups =
            cluster.table.keys().map(|group| (*group, BTreeSet::new())).collect();
        cluster.nodes = nodes(5);
        assert!(!cluster.step(&all_unconverged));
        // In epoch 1 the groups may not have bootstrapped yet, so even a drain changes nothing.
        cluster.nodes.get_mut(&1).unwrap().draining = true;
        assert!(!cluster.step(&all_unconverged));
        for row in cluster.table.values_mut() {
            row.epoch = 2;
        }
        assert!(
            cluster.step(&all_unconverged),
            "after bootstrap, even an unconverged group should move off a draining node"
        );
    }

    #[test]
    fn draining_node_keeps_the_system_shard_until_its_old_voters_are_gone() {
        let mut cluster = TestCluster::new(nodes(4), 3);
        cluster.nodes.get_mut(&1).unwrap().draining = true;
        let mut unconverged = UnconvergedGroups::new();
        let hosts_voter = |row: &PlacementRow| row.voters().any(|voter| voter.node_id == 1);
        while let Some(group) =
            cluster.table.iter().rfind(|(_, row)| hosts_voter(row)).map(|(group, _)| *group)
        {
            cluster.step(&unconverged);
            if !hosts_voter(&cluster.table[&group]) {
                unconverged = UnconvergedGroups::from([(group, BTreeSet::from([1]))]);
            }
        }
        cluster.step(&unconverged);
        assert!(cluster.table[&GroupId::SYSTEM].replica_on(1).is_some());
        cluster.run_to_convergence();
        assert!(cluster.table[&GroupId::SYSTEM].replica_on(1).is_none());
    }

    #[test]
    fn node_with_old_voter_gets_no_new_replica() {
        let group = GroupId(1);
        let assigned =
            |replica, node_id| ReplicaAssignment { replica, node_id, voter: true, store_id: None };
        let row = |replicas: &[ReplicaAssignment]| PlacementRow {
            epoch: 9,
            replicas: replicas.to_vec(),
            next_replica: 22,
        };
        // The current voters are on nodes 5, 7 and 4. Node 8, which replaces node 7, dies before
        // receiving any data.
        let table = PlacementTable::from([(
            group,
            row(&[assigned(20, 4), assigned(17, 5), assigned(21, 8)]),
        )]);
        let mut node_states = Nodes::from([4, 5, 7, 8, 9].map(|id| (id, node(""))));
        node_states.get_mut(&8).unwrap().alive = false;
        node_states.get_mut(&8).unwrap().lost = true;
        let unconverged = UnconvergedGroups::from([(group, BTreeSet::from([7]))]);
        let planned = |table: &PlacementTable, nodes: &Nodes| {
            plan(table, nodes, 3, &unconverged).pop().map(|change| change.row)
        };
        let node_ids = |row: PlacementRow| {
            row.voters().map(|assigned| assigned.node_id).collect::<BTreeSet<_>>()
        };
        assert_eq!(planned(&table, &node_states).map(node_ids), Some(BTreeSet::from([4, 5, 9])));
        // A row that uses an occupied node is changed, but only if another node is available.
        let table = PlacementTable::from([(
            group,
            row(&[assigned(20, 4), assigned(17, 5), assigned(21, 7)]),
        )]);
        assert_eq!(planned(&table, &node_states).map(node_ids), Some(BTreeSet::from([4, 5, 9])));
        node_states.remove(&9);
        assert_eq!(planned(&table, &node_states), None);
    }

    #[test]
    fn node_is_reused_after_old_voter_is_removed() {
        let group = GroupId(1);
        let assigned =
            |replica, node_id| ReplicaAssignment { replica, node_id, voter: true, store_id: None };
        // The current voters are on nodes 1, 3 and 4. Node 2, which replaces node 1, never starts
        // its replica, and node 3 is lost too.
        let row = PlacementRow {
            epoch: 9,
            replicas: vec![assigned(8, 2), assigned(5, 3), assigned(6, 4)],
            next_replica: 9,
        };
        let mut cluster = TestCluster {
            table: PlacementTable::from([(group, row)]),
            nodes: nodes(5),
            replicas: 3,
            used: BTreeMap::new(),
            moved: 0,
        };
        for id in [2, 3] {
            cluster.nodes.get_mut(&id).unwrap().alive = false;
            cluster.nodes.get_mut(&id).unwrap().lost = true;
        }
        let occupied = UnconvergedGroups::from([(group, BTreeSet::from([1]))]);
        assert!(cluster.step(&occupied));
        assert!(
            cluster.table[&group].replica_on(5).is_some()
                && cluster.table[&group].replica_on(1).is_none()
        );
        // The new voter has replaced the one on node 1.
        let unoccupied = UnconvergedGroups::from([(group, BTreeSet::new())]);
        while cluster.step(&unoccupied) {}
        let node_ids: BTreeSet<u64> =
            cluster.table[&group].voters().map(|assigned| assigned.node_id).collect();
        assert_eq!(node_ids, BTreeSet::from([1, 4, 5]));
    }

    #[test]
    fn operator_move_is_validated_and_applied() {
        let mut node_states = nodes(4);
        node_states.get_mut(&4).unwrap().alive = false;
        let table = add_initial_rows(PlacementTable::new(), SHARDS, &nodes(2), 1);
        let group = GroupId(3);
        let from = table[&group].replicas[0].node_id;
        let to = 3 - from;
        let row = move_replica(&table, &node_states, group, from, to).unwrap();
        assert_eq!((row.epoch, row.next_replica), (2, 3));
        assert_eq!(
            row.replicas,
            vec![ReplicaAssignment { replica: 2, node_id: to, voter: true, store_id: Some(1) }]
        );
        assert_eq!(
            move_replica(&table, &node_states, group, to, from),
            Err(MoveError::NoVoterOnSource { group, node: to })
        );
        assert_eq!(
            move_replica(&table, &node_states, group, from, 4),
            Err(MoveError::IneligibleTarget(4))
        );
        assert_eq!(
            move_replica(&table, &node_states, group, from, 9),
            Err(MoveError::UnknownNode(9))
        );
        assert_eq!(
            move_replica(&table, &node_states, GroupId(99), from, to),
            Err(MoveError::UnknownGroup(GroupId(99)))
        );
    }

    #[test]
    fn random_clusters_converge_and_keep_invariants() {
        for seed in seed::rounds(300) {
            let rng = &mut seed.rng();
            let zones = ["a", "b", "c", "d"];
            let zone_count = rng.random_range(1..=zones.len());
            let mut next_id = rng.random_range(1..6_u64);
            let zone = |rng: &mut StdRng| node(zones[rng.random_range(0..zone_count)]);
            let initial_nodes: Nodes = (1..=next_id).map(|id| (id, zone(rng))).collect();
            let mut cluster = TestCluster::new(initial_nodes, rng.random_range(1..=5));
            for _ in 0..12 {
                let ids: Vec<u64> = cluster.nodes.keys().copied().collect();
                let id = ids[rng.random_range(0..ids.len())];
                let state = cluster.nodes.get_mut(&id).unwrap();
                match rng.random_range(0..6) {
                    0 | 1 => {
                        next_id += 1;
                        let new_node = zone(rng);
                        cluster.nodes.insert(next_id, new_node);
                    }
                    2 => state.draining = !state.draining,
                    3 => state.alive = false,
                    4 => state.lost = !state.alive,
                    _ => (state.alive, state.lost) = (true, false),
                }
                // Some groups have not converged yet.
                let mut unconverged = UnconvergedGroups::new();
                for group in cluster.table.keys() {
                    if rng.random_range(0..4) == 0 {
                        let occupied = cluster
                            .nodes
                            .keys()
                            .filter(|_| rng.random_range(0..4) == 0)
                            .copied()
                            .collect();
                        unconverged.insert(*group, occupied);
                    }
                }
                let before = cluster.table.clone();
                cluster.step(&unconverged);
                for (group, occupied) in &unconverged {
                    let mut new_voters = cluster.table[group]
                        .voters()
                        .filter(|assigned| !before[group].replicas.contains(assigned));
                    assert!(
                        new_voters.all(|assigned| !occupied.contains(&assigned.node_id)),
                        "{group} should get no new voter on an occupied node: {occupied:?}"
                    );
                }
                if rng.random_range(0..3) == 0 {
                    cluster.run_to_convergence();
                    cluster.check_converged();
                }
            }
            // Finally, every node recovers.
            for state in cluster.nodes.values_mut() {
                state.alive = true;
                state.lost = false;
                state.draining = false;
            }
            cluster.run_to_convergence();
            cluster.check_converged();
            for row in cluster.table.values() {
                assert_eq!(
                    row.voters().count(),
                    cluster.replicas.min(cluster.nodes.len()),
                    "{row:?}"
                );
            }
        }
    }
}
