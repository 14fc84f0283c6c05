//! The recovery planner: a pure function from a survey of the nodes to a [`Plan`].
//!
//! The nodes that respond are the *survivors*, and all others are removed. A group that still has a
//! quorum is *kept*. Any other group is *rebuilt* from the one replica that has the writes of all
//! the others. If there is no such replica, the operator chooses one with `--keep-node`.
//!
//! A rebuilt shard may have missed slot migrations. A *slot repair* makes it release and acquire
//! slots until it agrees with the system shard's slot map. Each of those two *phases* uses up a
//! migration number, which must be above the shard's last one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::{GroupId, InstantMs, ShardId, SlotMove, SlotSet, Slots};
use boomerang_raft::ReplicaId;
use boomerang_raft::recover::{LogPosition, ReplicaSurvey};
use boomerang_schema::rows::{OwnedRow, SlotsRow};
use boomerang_shard::{Migration, MigrationPhase, MigrationWatermarks, Request, owned_slots};
use serde::{Deserialize, Serialize};

use crate::lineage::NO_STORE;
use crate::table::{REBUILT_EPOCH_MIN, assign_members};
use crate::{PlacementRow, PlacementTable, ReplicaAssignment};

/// Advice for a node that has discarded its store, and may have been needed for a quorum.
pub const PUT_BACK_STORE: &str = "\
If a node has moved a corrupt store to corrupt-db-N, most of that store is probably readable.
To use it, stop the node, move 'db' out of its data directory, rename corrupt-db-N to 'db', and
start the node. If it moves the store aside again, repeat that with --accept-data-loss.";

/// What one node has and knows.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct NodeSurvey {
    pub store_id: u64,
    pub initial_shards: u16,
    /// Whether the node has found corruption in its store.
    pub is_corrupt: bool,
    pub replicas: BTreeMap<GroupId, ReplicaSurvey>,
    pub table: PlacementTable,
    /// The peer address of each known node.
    pub addresses: BTreeMap<u64, String>,
    /// The peers that have responded to this node in the last few seconds.
    pub reachable: BTreeSet<u64>,
    /// The stores that peers have ever reported, as (node ID, store ID) pairs.
    pub peer_stores: Vec<(u64, u64)>,
    pub removed_stores: Vec<u64>,
    /// The highest term of any leader that the node has heard of.
    pub leader_term: u64,
}

/// The state of the nodes and of etcd.
#[derive(Debug, Clone, Default)]
pub(super) struct Survey {
    /// The nodes that responded.
    pub nodes: BTreeMap<u64, NodeSurvey>,
    /// Why each of the other known nodes did not respond.
    pub errors: BTreeMap<u64, String>,
    /// The nodes that hold an etcd lease.
    pub registered: BTreeSet<u64>,
    /// The rows in etcd.
    pub table: PlacementTable,
    /// The operator's choice between conflicting copies, in order of preference.
    pub keep_nodes: Vec<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The nodes that responded, including those with an empty disk.
    pub survivors: BTreeSet<u64>,
    pub removed_nodes: BTreeSet<u64>,
    /// The removed nodes whose store ID is unknown, and which therefore cannot be barred.
    pub unidentified_nodes: BTreeSet<u64>,
    /// The survivors that were assigned a replica of a rebuilt group, but do not have one.
    pub emptied_nodes: BTreeSet<u64>,
    /// The survivors that have found corruption in their current store.
    pub corrupt_nodes: BTreeSet<u64>,
    /// The groups without a quorum. With `kept`, they are all the groups.
    pub rebuilt: BTreeMap<GroupId, Rebuild>,
    /// The rebuilt groups of which no replica has the writes of all the others.
    pub conflicts: BTreeMap<GroupId, Vec<Candidate>>,
    /// The groups with a quorum, each with its members on surviving nodes.
    pub kept: BTreeMap<GroupId, Vec<ReplicaAssignment>>,
    /// Every known store that no survivor runs on. That includes the old store of a wiped node.
    pub(super) removed_stores: BTreeSet<u64>,
    /// Nodes ignore news of a leader whose term is lower than that of one they have heard of.
    pub(super) highest_term: u64,
    /// The highest known epoch or replica ID of any group.
    highest_id: u64,
}

/// Where and from what a group is rebuilt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuild {
    pub node_id: u64,
    pub source: Source,
    pub last_log: Option<LogPosition>,
    /// 0 if nothing has been written.
    pub last_write_ms: InstantMs,
    pub slot_repair: Option<SlotRepair>,
}

/// One of the replicas between which an operator must choose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub node_id: u64,
    pub source: Source,
    pub last_write_ms: InstantMs,
    /// The other nodes that have all of its writes.
    pub included_in: BTreeSet<u64>,
}

/// Ordered by preference, which decides between equally complete logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Source {
    /// No replica has survived.
    Empty,
    /// A replica from an old snapshot, or one that an interrupted recovery has stopped.
    LostReplica,
    Learner,
    Voter,
}

/// The slot migrations that a rebuilt shard has missed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotRepair {
    /// Slots that another shard owns by now.
    pub release: SlotSet,
    /// Slots that the shard takes over without their data.
    pub acquire: SlotSet,
    /// The migration number of the last phase.
    number: u64,
}

impl SlotRepair {
    /// The repair that takes a shard from its `owned` slots to the `expected` ones.
    fn new(owned: &SlotSet, expected: SlotSet, number: u64) -> Self {
        let mut release = owned.clone();
        release.remove(&expected);
        let mut acquire = expected;
        acquire.remove(owned);
        Self { release, acquire, number }
    }

    fn phases(&self) -> u64 {
        u64::from(!self.release.is_empty()) + u64::from(!self.acquire.is_empty())
    }

    fn can_apply_to(&self, row: &OwnedRow) -> bool {
        // An unfinished or abandoned import leaves tasks without some of their rows.
        let is_abandoned = row.last_import > 0 && row.uncounted_migration == row.last_import;
        let acquires_partial_import =
            !self.acquire.is_empty() && (row.last_import > row.last_migration || is_abandoned);
        !acquires_partial_import && row.last_migration + self.phases() <= self.number
    }

    pub(super) fn requests(self, initial_shards: u16) -> Vec<Request> {
        let Self { release, acquire, number } = self;
        let request = |number: u64, phase: MigrationPhase| {
            Request::Migration(Box::new(Migration { number, initial_shards, phase }))
        };
        let mut requests = Vec::new();
        if !release.is_empty() {
            // A shard applies only one phase per migration number.
            let number = number.saturating_sub(u64::from(!acquire.is_empty()));
            requests.push(request(
                number,
                MigrationPhase::Release { slots: release, term: 0, copy_id: None },
            ));
        }
        if !acquire.is_empty() {
            let watermarks = MigrationWatermarks::default();
            requests.push(request(number, MigrationPhase::Acquire { slots: acquire, watermarks }));
        }
        requests
    }
}

/// Why there is no plan.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("every shard has a quorum, so there is nothing to recover")]
    HasQuorum,
    #[error("no running node was found; start the surviving nodes, and check --etcd and --cluster")]
    NoNodes,
    #[error(
        "node {node} is running, but does not respond to this command: {reason}. Check the peer \
         credentials and the network, or stop the node to have it removed"
    )]
    Unreachable { node: u64, reason: String },
    #[error("node {0} is not registered in etcd; start it with the same --etcd as this command")]
    Unregistered(u64),
    #[error(
        "no replica of the system shard has survived; start a node that has one, or restore a \
         backup.\n{PUT_BACK_STORE}"
    )]
    SystemShardLost,
    #[error(
        "a slot migration was in progress, and the surviving data of shard {0} cannot be \
         reconciled with that of the other shards; start a node that has newer replicas, or \
         restore a backup"
    )]
    SlotConflict(GroupId),
    #[error(
        "the replicas of some shards have conflicting writes, and nothing was changed; choose the \
         node whose writes to keep with --keep-node"
    )]
    ChoiceNeeded(BTreeMap<GroupId, Vec<Candidate>>),
}

impl Refusal {
    /// Whether a later survey may get a plan without any action by the operator.
    pub(super) fn may_pass(&self) -> bool {
        !matches!(self, Self::HasQuorum | Self::SystemShardLost | Self::ChoiceNeeded(_))
    }
}

/// The replicas of one group, by node ID.
type Replicas<'a> = BTreeMap<u64, &'a ReplicaSurvey>;

pub(super) fn make_plan(survey: &Survey) -> Result<Plan, Refusal> {
    let already_removed: BTreeSet<u64> =
        survey.nodes.values().flat_map(|node| node.removed_stores.iter().copied()).collect();
    // A node on a removed store is about to stop.
    let nodes: BTreeMap<u64, &NodeSurvey> = survey
        .nodes
        .iter()
        .filter(|(_, node)| !already_removed.contains(&node.store_id))
        .map(|(node_id, node)| (*node_id, node))
        .collect();
    let mut plan = Plan { survivors: nodes.keys().copied().collect(), ..Plan::default() };
    let mut groups: BTreeMap<GroupId, Replicas<'_>> = BTreeMap::new();
    let mut known_nodes: BTreeSet<u64> = survey.errors.keys().copied().collect();
    let mut known_stores: BTreeSet<(u64, u64)> = BTreeSet::new();
    for (group, row) in nodes.values().flat_map(|node| &node.table).chain(&survey.table) {
        groups.entry(*group).or_default();
        plan.highest_id = plan.highest_id.max(row.epoch).max(row.next_replica);
        for assigned in &row.replicas {
            known_nodes.insert(assigned.node_id);
            let store_id = assigned.store_id.filter(|store_id| *store_id != NO_STORE);
            known_stores.extend(store_id.map(|store_id| (assigned.node_id, store_id)));
        }
    }
    for (node_id, node) in &nodes {
        known_stores.extend(&node.peer_stores);
        plan.corrupt_nodes.extend(node.is_corrupt.then_some(*node_id));
        plan.highest_term = plan.highest_term.max(node.leader_term);
        for (group, replica) in &node.replicas {
            groups.entry(*group).or_default().insert(*node_id, replica);
            known_nodes.extend(replica.members.values());
            plan.highest_term = plan.highest_term.max(replica.term);
            let highest_member = replica.members.keys().copied().max().unwrap_or(0);
            plan.highest_id = plan.highest_id.max(replica.replica).max(highest_member);
        }
    }
    plan.removed_nodes = &known_nodes - &plan.survivors;
    let identified_nodes: BTreeSet<u64> = known_stores.iter().map(|(node, _)| *node).collect();
    plan.unidentified_nodes = &plan.removed_nodes - &identified_nodes;
    plan.removed_stores = known_stores.into_iter().map(|(_, store_id)| store_id).collect();
    plan.removed_stores.extend(already_removed);
    for node in nodes.values() {
        plan.removed_stores.remove(&node.store_id);
    }

    let Some(initial_shards) = nodes.values().map(|node| node.initial_shards).next() else {
        return Err(check_nodes(survey, &nodes).err().unwrap_or(Refusal::NoNodes));
    };
    let keep_nodes = &survey.keep_nodes;
    let system = plan.add_group(
        GroupId::SYSTEM,
        &groups.remove(&GroupId::SYSTEM).unwrap_or_default(),
        keep_nodes,
    );
    let slot_map = system
        .and_then(|replica| replica.slot_map.clone())
        .unwrap_or_else(|| SlotsRow::initial(&Slots::even(initial_shards), initial_shards));
    // Without any placement rows, only the slot map reveals a shard that no survivor hosts.
    let moving = slot_map.migration.iter().flat_map(|row| [row.slot_move.from, row.slot_move.to]);
    for shard in slot_map.ranges.iter().map(|(_, shard)| *shard).chain(moving) {
        groups.entry(GroupId::of_shard(shard)).or_default();
    }
    let mut owned: BTreeMap<GroupId, OwnedRow> = BTreeMap::new();
    for (&group, replicas) in &groups {
        let stored =
            plan.add_group(group, replicas, keep_nodes).and_then(|replica| replica.owned.clone());
        owned.insert(group, owned_slots(stored, group, initial_shards));
    }

    if plan.rebuilt.is_empty() {
        return Err(Refusal::HasQuorum);
    }
    check_nodes(survey, &nodes)?;
    if system.is_none() {
        return Err(Refusal::SystemShardLost);
    }
    if plan.conflicts.keys().any(|group| !keep_nodes.contains(&plan.rebuilt[group].node_id)) {
        return Err(Refusal::ChoiceNeeded(plan.conflicts));
    }
    plan.add_slot_repairs(&slot_map, &owned).map_err(Refusal::SlotConflict)?;
    // Find the survivors that have lost their replica of a rebuilt group.
    for (group, row) in nodes.values().flat_map(|node| &node.table).chain(&survey.table) {
        let lacks_replica = |node_id: &u64| {
            nodes.get(node_id).is_some_and(|node| !node.replicas.contains_key(group))
        };
        if plan.rebuilt.contains_key(group) {
            let assigned_nodes = row.replicas.iter().map(|assigned| assigned.node_id);
            plan.emptied_nodes.extend(assigned_nodes.filter(lacks_replica));
        }
    }
    Ok(plan)
}

/// Checks that the survivors are exactly the nodes that are running. A running node that was
/// removed could belong to a quorum that the survey did not see.
fn check_nodes(survey: &Survey, nodes: &BTreeMap<u64, &NodeSurvey>) -> Result<(), Refusal> {
    let mut running = nodes.values().flat_map(|node| &node.reachable).chain(&survey.registered);
    if let Some(&node) = running.find(|node| !nodes.contains_key(*node)) {
        let reason = survey.errors.get(&node).map_or("its store has been removed", String::as_str);
        return Err(Refusal::Unreachable { node, reason: reason.to_owned() });
    }
    match nodes.keys().find(|node| !survey.registered.contains(*node)) {
        Some(&node) => Err(Refusal::Unregistered(node)),
        None => Ok(()),
    }
}

/// Whether the running replicas would elect `candidate`. A replica with an outdated membership may
/// see a majority that is up, but the more complete logs in that majority deny it their votes.
fn is_electable(candidate: &ReplicaSurvey, replicas: &Replicas<'_>) -> bool {
    let grants_vote = |voter: ReplicaId| {
        let found = candidate.members.get(&voter).and_then(|node| replicas.get(node));
        found.is_some_and(|found| {
            found.replica == voter && found.is_running && found.last_log <= candidate.last_log
        })
    };
    let has_majority = |voters: &BTreeSet<ReplicaId>| {
        2 * voters.iter().filter(|voter| grants_vote(**voter)).count() > voters.len()
    };
    candidate.is_running
        && candidate.is_voter(candidate.replica)
        && candidate.voter_sets.iter().all(has_majority)
}

/// The replica that leads or could be elected, with its node. `None` if the group has no quorum.
fn likely_leader<'a>(replicas: &Replicas<'a>) -> Option<(u64, &'a ReplicaSurvey)> {
    replicas
        .iter()
        .map(|(node_id, replica)| (*node_id, *replica))
        .filter(|(_, replica)| replica.is_leader || is_electable(replica, replicas))
        .max_by_key(|(_, replica)| (replica.is_leader, replica.last_log))
}

/// The replicas whose log is not empty, with their nodes.
fn with_data<'a>(replicas: &Replicas<'a>) -> impl Iterator<Item = (u64, &'a ReplicaSurvey)> {
    let all = replicas.iter().map(|(node_id, replica)| (*node_id, *replica));
    all.filter(|(_, replica)| replica.last_log.is_some())
}

fn source_of(replica: &ReplicaSurvey) -> Source {
    match (replica.is_running, replica.is_voter(replica.replica)) {
        (false, _) => Source::LostReplica,
        (true, false) => Source::Learner,
        (true, true) => Source::Voter,
    }
}

/// The replicas that have data. Normally only their committed writes are compared. After a rollback
/// to an older state, a replica may not know which of its entries are committed, so all count.
fn candidates(replicas: &Replicas<'_>, after_rollback: bool) -> Vec<Candidate> {
    let candidate = |(&node_id, replica): (&u64, &&ReplicaSurvey)| {
        let until = if after_rollback { replica.history.last } else { replica.committed };
        let last_write = until.map(|until| replica.history.last_write(until));
        let including = replicas.iter().filter(|(other_id, other)| {
            **other_id != node_id && last_write.is_none_or(|entry| other.history.contains(entry))
        });
        Candidate {
            node_id,
            source: source_of(replica),
            last_write_ms: replica.last_write_ms,
            included_in: including.map(|(other_id, _)| *other_id).collect(),
        }
    };
    replicas.iter().filter(|(_, replica)| replica.last_log.is_some()).map(candidate).collect()
}

/// Returns the slots that `shard` should own, and the highest migration number that its repair may
/// use. `slots` is the assignment in `map`, which a pending migration has not changed yet. Fails
/// with the target shard if that migration cannot resume.
fn repair_target(
    shard: ShardId,
    slots: &Slots,
    map: &SlotsRow,
    owned: &BTreeMap<GroupId, OwnedRow>,
) -> Result<(SlotSet, u64), GroupId> {
    let latest = map.last_migration;
    let mut expected = slots.owned_by(shard);
    let Some(pending) = map.migration.as_ref().filter(|row| !row.transferred) else {
        return Ok((expected, latest));
    };
    let SlotMove { slots: moving, from, to } = &pending.slot_move;
    let has_ended_with = |shard: ShardId, owns_slots: bool| {
        let row = &owned[&GroupId::of_shard(shard)];
        row.last_migration == latest
            && moving.iter().all(|slot| row.slots.contains(slot) == owns_slots)
    };
    let is_released = has_ended_with(*from, false);
    let is_acquired = has_ended_with(*to, true);
    // The source has begun to delete what the target has not copied.
    if is_released && !is_acquired && owned[&GroupId::of_shard(*from)].outgoing.is_none() {
        return Err(GroupId::of_shard(*to));
    }
    if shard == *from && (is_released || is_acquired) {
        expected.remove(moving);
        Ok((expected, latest))
    } else if shard == *to && is_acquired {
        expected.add(moving);
        Ok((expected, latest))
    } else {
        // Leave the latest number to the pending migration, which resumes or is abandoned.
        Ok((expected, latest.saturating_sub(1)))
    }
}

impl Candidate {
    /// Whether rebuilding the group from the replica on `node_id` loses none of this one's writes.
    pub fn is_kept_by(&self, node_id: u64) -> bool {
        self.node_id == node_id || self.included_in.contains(&node_id)
    }
}

impl Plan {
    /// Adds the group to `kept` or `rebuilt`, and returns the replica whose data it continues with.
    fn add_group<'a>(
        &mut self,
        group: GroupId,
        replicas: &Replicas<'a>,
        keep_nodes: &[u64],
    ) -> Option<&'a ReplicaSurvey> {
        let is_forked = replicas.values().any(|replica| replica.is_forked);
        if !is_forked && let Some((node_id, leader)) = likely_leader(replicas) {
            let members = self.surviving_members(node_id, leader);
            self.kept.insert(group, members);
            return Some(leader);
        }
        // A mix of running and lost replicas indicates a rollback. If none is running, the cause
        // may be an interrupted recovery instead.
        let running = replicas.values().filter(|replica| replica.is_running).count();
        let is_partly_running = running > 0 && running < replicas.len();
        self.add_rebuild(group, replicas, keep_nodes, is_forked || is_partly_running)
    }

    /// Adds the group to `rebuilt`, and to `conflicts` if every choice loses writes. Returns the
    /// replica to rebuild it from, or `None` if no replica has data.
    fn add_rebuild<'a>(
        &mut self,
        group: GroupId,
        replicas: &Replicas<'a>,
        keep_nodes: &[u64],
        after_rollback: bool,
    ) -> Option<&'a ReplicaSurvey> {
        let candidates = candidates(replicas, after_rollback);
        let complete = self.best_complete_replica(replicas, &candidates, after_rollback);
        let operator_choice =
            keep_nodes.iter().find_map(|keep| with_data(replicas).find(|(id, _)| id == keep));
        // The last fallback is only a placeholder: `make_plan` then returns `ChoiceNeeded`.
        let best = complete.or(operator_choice).or_else(|| with_data(replicas).next());
        let (node_id, replica) = match best {
            Some((node_id, replica)) => (node_id, Some(replica)),
            None => (self.survivors.iter().copied().min_by_key(|node| self.load(*node))?, None),
        };
        let rebuild = Rebuild {
            node_id,
            source: replica.map_or(Source::Empty, source_of),
            last_log: replica.and_then(|replica| replica.last_log),
            last_write_ms: replica.map_or(0, |replica| replica.last_write_ms),
            slot_repair: None,
        };
        self.rebuilt.insert(group, rebuild);
        if complete.is_none() && !candidates.is_empty() {
            self.conflicts.insert(group, candidates);
        }
        replica
    }

    /// The preferred replica among those that have the writes of all `candidates`, with its node.
    fn best_complete_replica<'a>(
        &self,
        replicas: &Replicas<'a>,
        candidates: &[Candidate],
        after_rollback: bool,
    ) -> Option<(u64, &'a ReplicaSurvey)> {
        with_data(replicas)
            .filter(|(node_id, _)| candidates.iter().all(|other| other.is_kept_by(*node_id)))
            .max_by_key(|(node_id, replica)| {
                let is_intact = !self.corrupt_nodes.contains(node_id);
                // After a rollback, these replicas differ only in blank entries.
                let position = replica.last_log.filter(|_| !after_rollback);
                (position, is_intact, source_of(replica), Reverse(self.load(*node_id)))
            })
    }

    /// A sort key for nodes: the number of groups that the node rebuilds so far, then its ID.
    fn load(&self, node_id: u64) -> (usize, u64) {
        (self.rebuilt.values().filter(|rebuild| rebuild.node_id == node_id).count(), node_id)
    }

    fn surviving_members(
        &self,
        leader_node: u64,
        leader: &ReplicaSurvey,
    ) -> Vec<ReplicaAssignment> {
        let surviving = leader.members.iter().filter(|(_, node)| self.survivors.contains(node));
        let mut members = assign_members(
            surviving.map(|(&replica, &node)| (replica, node, leader.is_voter(replica))),
        );
        members.sort_by_key(|assigned| {
            (!assigned.voter, assigned.node_id != leader_node, assigned.node_id)
        });
        members
    }

    /// Makes the slots of each rebuilt shard match the slot map. A migration in progress is left in
    /// a state from which it can resume. Fails with a group for which that is impossible.
    fn add_slot_repairs(
        &mut self,
        map: &SlotsRow,
        owned: &BTreeMap<GroupId, OwnedRow>,
    ) -> Result<(), GroupId> {
        let slots = map.slots().map_err(|_| GroupId::SYSTEM)?;
        let latest = map.last_migration;
        // A system shard that has missed a migration would use its number again.
        if owned.values().any(|row| row.highest_migration() > latest) {
            return Err(GroupId::SYSTEM);
        }
        for (&group, row) in owned {
            let Some(shard) = group.shard() else { continue };
            let (expected, number) = repair_target(shard, &slots, map, owned)?;
            let repair = SlotRepair::new(&row.slots, expected, number);
            if repair.phases() == 0 {
                continue;
            }
            // Only a rebuilt shard can be repaired.
            match self.rebuilt.get_mut(&group) {
                Some(rebuild) if repair.can_apply_to(row) => rebuild.slot_repair = Some(repair),
                _ => return Err(group),
            }
        }
        Ok(())
    }

    /// The nodes that have writes that this plan discards.
    pub fn losing_nodes(&self) -> BTreeSet<u64> {
        let mut nodes = BTreeSet::new();
        for (group, candidates) in &self.conflicts {
            let chosen = self.rebuilt[group].node_id;
            let losing = candidates.iter().filter(|candidate| !candidate.is_kept_by(chosen));
            nodes.extend(losing.map(|candidate| candidate.node_id));
        }
        nodes
    }

    /// The groups that have no surviving replica.
    pub fn empty_groups(&self) -> Vec<GroupId> {
        let empty = self.rebuilt.iter().filter(|(_, rebuild)| rebuild.source == Source::Empty);
        empty.map(|(group, _)| *group).collect()
    }

    /// The row that replaces the group's `current` row in etcd, or `None` if that can stay.
    ///
    /// Rows that only the removed nodes knew may have had higher epochs and replica IDs. Both
    /// therefore continue from the Unix time, as in the rows that the controller rebuilds.
    pub(super) fn new_row(
        &self,
        group: GroupId,
        current: Option<&PlacementRow>,
        unix_seconds: u64,
    ) -> Option<PlacementRow> {
        let highest_id = current.map_or(0, |row| row.epoch.max(row.next_replica));
        let id = (highest_id.max(self.highest_id) + 1).max(unix_seconds).max(REBUILT_EPOCH_MIN);
        let is_surviving =
            |assigned: &ReplicaAssignment| !self.removed_nodes.contains(&assigned.node_id);
        let replicas = match self.rebuilt.get(&group) {
            Some(&Rebuild { node_id, .. }) => {
                vec![ReplicaAssignment {
                    replica: id,
                    node_id,
                    voter: true,
                    store_id: Some(NO_STORE),
                }]
            }
            None if current.is_some_and(|row| row.replicas.iter().all(is_surviving)) => {
                return None;
            }
            None => self.kept.get(&group)?.clone(),
        };
        Some(PlacementRow { epoch: id, replicas, next_replica: id + 1 })
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::Slot;
    use boomerang_raft::history::History;
    use boomerang_schema::keys::Key;
    use boomerang_schema::overlay::Overlay;
    use boomerang_schema::rows::migration::Outgoing;
    use boomerang_schema::rows::{Applied, MigrationRow, ShardMetaRow};
    use boomerang_shard::Batch;
    use boomerang_store::memory::MemoryDisk;

    use super::*;

    const SYSTEM: GroupId = GroupId::SYSTEM;
    const FIRST: GroupId = GroupId(1);
    const SECOND: GroupId = GroupId(2);

    /// A cluster with two data shards, of which the nodes in `up` respond. `voters` lists the nodes
    /// of each group. Node `n` has store `10 * n`, and its replicas have ID `n`.
    fn cluster(voters: [&[u64]; 3], up: &[u64]) -> Survey {
        let mut survey = Survey { registered: up.iter().copied().collect(), ..Survey::default() };
        for &node_id in up {
            let node =
                NodeSurvey { store_id: 10 * node_id, initial_shards: 2, ..NodeSurvey::default() };
            survey.nodes.insert(node_id, node);
        }
        for (group, nodes) in [SYSTEM, FIRST, SECOND].into_iter().zip(voters) {
            let mut row = PlacementRow { epoch: 3, replicas: Vec::new(), next_replica: 9 };
            for &node_id in nodes {
                let store_id = Some(10 * node_id);
                row.replicas.push(ReplicaAssignment {
                    replica: node_id,
                    node_id,
                    voter: true,
                    store_id,
                });
                let replica = ReplicaSurvey {
                    replica: node_id,
                    is_running: true,
                    term: 2,
                    last_log: Some((2, 50)),
                    voter_sets: vec![nodes.iter().copied().collect()],
                    members: nodes.iter().map(|node| (*node, *node)).collect(),
                    ..ReplicaSurvey::default()
                };
                match survey.nodes.get_mut(&node_id) {
                    Some(node) => drop(node.replicas.insert(group, replica)),
                    None => drop(survey.errors.insert(node_id, "connection refused".into())),
                }
            }
            survey.table.insert(group, row);
        }
        survey
    }

    fn three_nodes(up: &[u64]) -> Survey {
        cluster([&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]], up)
    }

    fn node(survey: &mut Survey, node_id: u64) -> &mut NodeSurvey {
        survey.nodes.get_mut(&node_id).unwrap()
    }

    fn replica(survey: &mut Survey, node_id: u64, group: GroupId) -> &mut ReplicaSurvey {
        node(survey, node_id).replicas.get_mut(&group).unwrap()
    }

    fn source(survey: &Survey, group: GroupId) -> Option<(u64, Source)> {
        let plan = make_plan(survey).unwrap();
        plan.rebuilt.get(&group).map(|rebuild| (rebuild.node_id, rebuild.source))
    }

    #[test]
    fn cluster_with_quorum_is_refused() {
        assert_eq!(make_plan(&three_nodes(&[1, 2, 3])), Err(Refusal::HasQuorum));
        assert_eq!(make_plan(&three_nodes(&[1, 3])), Err(Refusal::HasQuorum));
    }

    #[test]
    fn only_survivor_rebuilds_all_groups() {
        let mut survey = three_nodes(&[1]);
        node(&mut survey, 1).leader_term = 7;
        let plan = make_plan(&survey).unwrap();
        assert_eq!(plan.removed_nodes, BTreeSet::from([2, 3]));
        assert_eq!(plan.removed_stores, BTreeSet::from([20, 30]));
        assert_eq!((plan.rebuilt.len(), plan.highest_term), (3, 7));
        assert!(plan.kept.is_empty() && plan.unidentified_nodes.is_empty(), "{plan:?}");
        let id = 2 * REBUILT_EPOCH_MIN;
        let row = plan.new_row(FIRST, survey.table.get(&FIRST), id).unwrap();
        let assigned =
            ReplicaAssignment { replica: id, node_id: 1, voter: true, store_id: Some(NO_STORE) };
        assert_eq!(row, PlacementRow { epoch: id, replicas: vec![assigned], next_replica: id + 1 });
        let again = plan.new_row(FIRST, Some(&row), 0).unwrap();
        assert!(
            again.epoch > row.epoch && again.replicas[0].replica >= row.next_replica,
            "a second run should not reuse an ID, whatever the clock says: {again:?}"
        );
    }

    #[test]
    fn running_node_is_never_removed() {
        let expected = Err(Refusal::Unreachable { node: 2, reason: "connection refused".into() });
        let mut survey = three_nodes(&[1]);
        survey.registered.insert(2);
        assert_eq!(make_plan(&survey), expected, "it has an etcd lease");
        let mut survey = three_nodes(&[1]);
        node(&mut survey, 1).reachable.insert(2);
        assert_eq!(make_plan(&survey), expected, "a survivor hears from it");
        let mut survey = three_nodes(&[1]);
        survey.registered.clear();
        assert_eq!(make_plan(&survey), Err(Refusal::Unregistered(1)));
        assert_eq!(make_plan(&three_nodes(&[])), Err(Refusal::NoNodes));
    }

    #[test]
    fn wiped_node_stays_but_its_old_store_is_removed() {
        let mut survey = three_nodes(&[1, 2]);
        node(&mut survey, 2).replicas.clear();
        node(&mut survey, 2).store_id = 21;
        node(&mut survey, 1).peer_stores.push((2, 21));
        let plan = make_plan(&survey).unwrap();
        assert_eq!(plan.removed_nodes, BTreeSet::from([3]));
        assert_eq!(plan.removed_stores, BTreeSet::from([20, 30]));
        assert_eq!(plan.emptied_nodes, BTreeSet::from([2]));
        assert!(plan.rebuilt.len() == 3 && plan.empty_groups().is_empty(), "{plan:?}");
    }

    #[test]
    fn removed_store_does_not_count_toward_quorum() {
        let mut survey = three_nodes(&[1, 2]);
        node(&mut survey, 1).removed_stores.push(20);
        survey.registered.remove(&2);
        assert_eq!(make_plan(&survey).unwrap().removed_nodes, BTreeSet::from([2, 3]));
    }

    #[test]
    fn empty_etcd_leaves_groups_and_stores_known() {
        let mut survey = cluster([&[1, 2, 3], &[1, 2, 3], &[2, 3, 4]], &[1]);
        survey.table.clear();
        survey.errors.clear();
        node(&mut survey, 1).peer_stores.push((2, 20));
        let plan = make_plan(&survey).unwrap();
        assert_eq!(plan.removed_nodes, BTreeSet::from([2, 3]));
        assert_eq!(plan.removed_stores, BTreeSet::from([20]));
        assert_eq!(plan.unidentified_nodes, BTreeSet::from([3]));
        assert_eq!(plan.empty_groups(), [SECOND]);
    }

    #[test]
    fn system_shard_is_never_recreated_empty() {
        let survey = cluster([&[2, 3, 4], &[1, 2, 3], &[1, 2, 3]], &[1]);
        assert_eq!(make_plan(&survey), Err(Refusal::SystemShardLost));
    }

    #[test]
    fn most_complete_log_is_chosen() {
        let mut survey = cluster([&[1, 2], &[1, 2, 3, 4, 5], &[1, 2]], &[1, 2]);
        replica(&mut survey, 2, FIRST).last_log = Some((3, 40));
        assert_eq!(source(&survey, FIRST), Some((2, Source::Voter)), "the term counts first");
        replica(&mut survey, 2, FIRST).voter_sets = vec![BTreeSet::from([1, 3, 4])];
        assert_eq!(source(&survey, FIRST), Some((2, Source::Learner)));
        replica(&mut survey, 1, FIRST).last_log = Some((3, 40));
        assert_eq!(source(&survey, FIRST), Some((1, Source::Voter)));
        for node_id in [1, 2] {
            replica(&mut survey, node_id, FIRST).last_log = None;
        }
        assert_eq!(source(&survey, FIRST), Some((1, Source::Empty)));
    }

    /// Gives the replica 20 entries in term 2, and then the given number in each further term.
    fn set_log(replica: &mut ReplicaSurvey, terms: &[(u64, u64)]) {
        let mut history = History::default();
        let terms = [(2, 20)].iter().chain(terms);
        let terms = terms.flat_map(|&(term, entries)| (0..entries).map(move |_| term));
        for (index, term) in (0..).zip(terms) {
            history.push(Applied { term, index });
        }
        replica.last_log = history.last.map(|last| (last.term, last.index));
        replica.committed = Some(Applied { term: 2, index: 19 });
        replica.history = history;
    }

    #[test]
    fn histories_are_compared_by_their_writes_after_a_rollback() {
        let voter = Ok((1, Source::Voter, vec![]));
        let lost = Ok((2, Source::LostReplica, vec![]));
        for (case, intact, rolled_back, keep_nodes, expected) in [
            ("only elections", &[(2, 30)][..], &[(3, 1), (4, 1)][..], vec![], voter.clone()),
            ("equal writes", &[], &[(3, 1)], vec![2], voter),
            ("the voter lags", &[], &[(2, 5), (3, 9)], vec![], lost),
            ("conflict", &[(2, 30)], &[(3, 2)], vec![], Err(())),
            ("no such replica", &[(2, 30)], &[(3, 2)], vec![7], Err(())),
            ("voter chosen", &[(2, 30)], &[(3, 2)], vec![7, 1], Ok((1, Source::Voter, vec![2, 3]))),
            ("lost chosen", &[(2, 30)], &[(3, 2)], vec![3], Ok((3, Source::LostReplica, vec![1]))),
        ] {
            let mut survey = Survey { keep_nodes, ..three_nodes(&[1, 2, 3]) };
            set_log(replica(&mut survey, 1, FIRST), intact);
            for node_id in [2, 3] {
                set_log(replica(&mut survey, node_id, FIRST), rolled_back);
                replica(&mut survey, node_id, FIRST).is_running = false;
            }
            let found = make_plan(&survey).map(|plan| {
                let Rebuild { node_id, source, .. } = plan.rebuilt[&FIRST];
                (node_id, source, Vec::from_iter(plan.losing_nodes()))
            });
            let found = found.map_err(|error| assert!(matches!(error, Refusal::ChoiceNeeded(_))));
            assert_eq!(found, expected, "{case}");
        }
    }

    #[test]
    fn only_committed_writes_conflict_without_a_sign_of_a_rollback() {
        let mut survey = cluster([&[1, 2], &[1, 2, 3, 4, 5], &[1, 2]], &[1, 2]);
        set_log(replica(&mut survey, 1, FIRST), &[(2, 30)]);
        set_log(replica(&mut survey, 2, FIRST), &[(3, 2)]);
        assert_eq!(source(&survey, FIRST), Some((2, Source::Voter)));
        replica(&mut survey, 1, FIRST).committed = Some(Applied { term: 2, index: 25 });
        assert_eq!(source(&survey, FIRST), Some((1, Source::Voter)));
        replica(&mut survey, 2, FIRST).committed = Some(Applied { term: 3, index: 21 });
        assert!(matches!(make_plan(&survey), Err(Refusal::ChoiceNeeded(_))));
    }

    #[test]
    fn forked_group_is_rebuilt_despite_its_quorum() {
        let mut survey = three_nodes(&[1, 2, 3]);
        replica(&mut survey, 1, FIRST).is_forked = true;
        assert!(make_plan(&survey).unwrap().rebuilt.keys().eq([&FIRST]));
    }

    #[test]
    fn intact_store_wins_between_equal_logs() {
        let mut survey = cluster([&[1, 2], &[1, 2, 3, 4, 5], &[1, 2]], &[1, 2]);
        node(&mut survey, 1).is_corrupt = true;
        assert_eq!(source(&survey, FIRST), Some((2, Source::Voter)));
        replica(&mut survey, 1, FIRST).last_log = Some((2, 51));
        assert_eq!(source(&survey, FIRST), Some((1, Source::Voter)));
    }

    #[test]
    fn quorum_needs_majority_of_latest_membership() {
        let with_voters = |voter_sets: &[&[u64]]| {
            let mut survey = cluster([&[1, 3, 4], &[1, 2, 3, 4], &[1, 2]], &[1, 2]);
            replica(&mut survey, 2, FIRST).voter_sets = vec![BTreeSet::from([1, 2, 3])];
            let newer = replica(&mut survey, 1, FIRST);
            newer.last_log = Some((2, 51));
            newer.voter_sets =
                voter_sets.iter().map(|voters| voters.iter().copied().collect()).collect();
            source(&survey, FIRST).is_none()
        };
        assert!(with_voters(&[&[1, 2, 3]]));
        assert!(with_voters(&[&[1, 2, 3], &[1, 2, 4]]));
        assert!(!with_voters(&[&[1, 2, 3], &[1, 3, 4]]), "a joint membership needs two majorities");
        assert!(!with_voters(&[&[1, 3, 4]]), "node 2's membership is outdated");
    }

    #[test]
    fn group_with_quorum_only_drops_removed_nodes() {
        let mut survey = cluster([&[1, 2, 3], &[1, 3, 4], &[1, 2]], &[1, 2]);
        replica(&mut survey, 2, SYSTEM).is_leader = true;
        let plan = make_plan(&survey).unwrap();
        assert!(plan.rebuilt.keys().eq([&FIRST]), "{plan:?}");
        let nodes = |group: GroupId, current: Option<&PlacementRow>| -> Option<Vec<u64>> {
            let row = plan.new_row(group, current, 0)?;
            Some(row.voters().map(|assigned| assigned.node_id).collect())
        };
        assert_eq!(nodes(SYSTEM, survey.table.get(&SYSTEM)), Some(vec![2, 1]));
        assert_eq!(nodes(SECOND, survey.table.get(&SECOND)), None);
        assert_eq!(nodes(SECOND, None).map(|nodes| nodes.len()), Some(2), "etcd has lost the row");
    }

    /// Migration 1 moves these slots from the first shard to the second.
    fn moving() -> SlotSet {
        (0..8).map(Slot).collect()
    }

    /// A sole survivor whose groups have applied the given number of their phases of migration 1.
    /// The system shard has Begin, Commit and End, the source has Release and Deduct, and the
    /// target has Prepare and Acquire.
    fn migrating(system: u8, source: u8, target: u8) -> Survey {
        let from = ShardId(0);
        let to = ShardId(1);
        let mut slots = Slots::even(2);
        if system >= 2 {
            slots = slots.reassigned(&moving(), to);
        }
        let slot_move = SlotMove { slots: moving(), from, to };
        let map = SlotsRow {
            last_migration: u64::from(system >= 1),
            migration: matches!(system, 1 | 2)
                .then_some(MigrationRow { slot_move, transferred: system == 2 }),
            ..SlotsRow::initial(&slots, 2)
        };
        let mut first = owned_slots(None, FIRST, 2);
        let mut second = owned_slots(None, SECOND, 2);
        if source >= 1 {
            first.slots.remove(&moving());
            first.last_migration = 1;
        }
        let outgoing = Outgoing { number: 1, slots: moving(), copy_id: 0, changes: 0 };
        first.outgoing = (source == 1).then_some(outgoing);
        second.last_import = u64::from(target >= 1);
        if target >= 2 {
            second.slots.add(&moving());
            second.last_migration = 1;
        }
        let mut survey = three_nodes(&[1]);
        replica(&mut survey, 1, SYSTEM).slot_map = Some(map);
        replica(&mut survey, 1, FIRST).owned = Some(first);
        replica(&mut survey, 1, SECOND).owned = Some(second);
        survey
    }

    #[test]
    fn missed_migration_phases_are_repaired_or_refused() {
        for (phases, expected) in [
            ((0, 0, 0), Ok((0, 0))),
            ((1, 0, 0), Ok((0, 0))),
            ((1, 1, 0), Ok((0, 0))),
            ((1, 1, 1), Ok((0, 0))),
            ((1, 1, 2), Ok((0, 0))),
            ((2, 1, 2), Ok((0, 0))),
            ((3, 1, 2), Ok((0, 0))),
            ((1, 0, 2), Ok((8, 0))),
            ((3, 0, 2), Ok((8, 0))),
            ((3, 1, 0), Ok((0, 8))),
            ((2, 0, 0), Ok((8, 8))),
            ((0, 1, 0), Err(SYSTEM)),
            ((0, 0, 1), Err(SYSTEM)),
            ((1, 0, 1), Ok((0, 0))),
            ((2, 1, 1), Err(SECOND)),
            ((1, 2, 1), Err(SECOND)),
            ((1, 2, 2), Ok((0, 0))),
        ] {
            let found = make_plan(&migrating(phases.0, phases.1, phases.2)).map(|plan| {
                let repair = |group: GroupId| plan.rebuilt[&group].slot_repair.clone();
                (
                    repair(FIRST).map_or(0, |repair| repair.release.len()),
                    repair(SECOND).map_or(0, |repair| repair.acquire.len()),
                )
            });
            assert_eq!(found, expected.map_err(Refusal::SlotConflict), "{phases:?}");
        }
    }

    #[test]
    fn empty_shard_gets_its_slots_from_slot_map() {
        let gained: SlotSet = (4_090..4_096).map(Slot).collect();
        let slots =
            Slots::even(2).reassigned(&moving(), ShardId(1)).reassigned(&gained, ShardId(0));
        let mut survey = cluster([&[1, 2, 3], &[2, 3, 4], &[1, 2, 3]], &[1]);
        replica(&mut survey, 1, SYSTEM).slot_map =
            Some(SlotsRow { last_migration: 2, ..SlotsRow::initial(&slots, 2) });
        let second = slots.owned_by(ShardId(1));
        replica(&mut survey, 1, SECOND).owned =
            Some(OwnedRow { slots: second, last_migration: 2, ..OwnedRow::default() });
        let repair = make_plan(&survey).unwrap().rebuilt[&FIRST].slot_repair.clone().unwrap();

        let store = MemoryDisk::default().open();
        let mut rows = Overlay::new(&store);
        let batch = Batch { requests: repair.requests(2), ..Batch::default() };
        boomerang_shard::apply(FIRST, &mut rows, &mut ShardMetaRow::default(), batch).unwrap();
        let owned = rows.get(&Key::owned(FIRST)).unwrap().unwrap();
        assert_eq!((owned.slots, owned.last_migration), (slots.owned_by(ShardId(0)), 2));
    }
}
