//! Judges nodes by the statuses that they report: whether a node is healthy, whether it is safe to
//! stop one, and whether this node should receive requests.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::GroupId;
use boomerang_wire::peer::{GroupMember, GroupStatus, NodeStatus};

use crate::status::{NodeProblem, VOTER_LAG_MAX, find_group, find_leader, hosts};
use crate::{Cluster, NodeInfo, PlacementTable};

/// Writes would stall until a voter that lacks more than this has received it.
const VOTER_LAG_BYTES_MAX: u64 = 4 << 20;

/// A shard that might have no quorum if a node stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StopBlocker {
    pub group: GroupId,
    pub reason: String,
}

/// Returns the shards that have a voter on one of `node_ids`, and would not keep a quorum of
/// healthy, caught-up voters without those nodes. They are safe to stop together if there are none.
///
/// `statuses` must hold only current statuses, such as those from
/// [`current_statuses`](crate::nodes::current_statuses). A node without one counts as unreachable.
/// `table` reveals the shards of which no replica is reachable.
pub fn stop_blockers(
    node_ids: &[u64],
    table: &PlacementTable,
    statuses: &BTreeMap<u64, NodeStatus>,
) -> Vec<StopBlocker> {
    let reported = statuses.values().flat_map(|status| &status.groups);
    let reported = reported.filter_map(|replica| u16::try_from(replica.group).ok().map(GroupId));
    let groups: BTreeSet<GroupId> = reported.chain(table.keys().copied()).collect();
    let blocker = |group| {
        let reason = reason_to_keep(node_ids, group, table, statuses)?;
        Some(StopBlocker { group, reason })
    };
    groups.into_iter().filter_map(blocker).collect()
}

/// Why `group` needs the nodes, if it does.
fn reason_to_keep(
    node_ids: &[u64],
    group: GroupId,
    table: &PlacementTable,
    statuses: &BTreeMap<u64, NodeStatus>,
) -> Option<String> {
    let replicas = || statuses.values().filter_map(|status| find_group(status, group));
    let has_vote = |replica: &GroupStatus| {
        replica.members.iter().any(|member| member.voter && node_ids.contains(&member.node_id))
    };
    let Some((_, leader)) = find_leader(statuses.values(), group) else {
        let mut assigned = table.get(&group).into_iter().flat_map(|row| &row.replicas);
        let may_vote = assigned.any(|replica| replica.voter && node_ids.contains(&replica.node_id))
            || replicas().any(has_vote);
        return may_vote.then(|| "the shard has no leader".to_owned());
    };
    if leader.joint && leader.members.iter().any(|member| node_ids.contains(&member.node_id)) {
        // The status does not tell the old set of voters from the new one.
        return Some("the shard's voters are changing".to_owned());
    }
    if !has_vote(leader) {
        return None;
    }
    let voters = || leader.members.iter().filter(|member| member.voter);
    let others = || voters().filter(|voter| !node_ids.contains(&voter.node_id));
    let problems: Vec<String> = others()
        .filter_map(|voter| {
            let problem = voter_problem(voter, group, leader, statuses.get(&voter.node_id))?;
            Some(format!("; node {} {problem}", voter.node_id))
        })
        .collect();
    let total = voters().count();
    let healthy = others().count() - problems.len();
    let quorum = total / 2 + 1;
    let problems = problems.concat();
    (healthy < quorum).then(|| {
        format!("{healthy} of {total} voters would remain, and a quorum is {quorum}{problems}")
    })
}

/// For each zone, the shards that would have no quorum without it, even if all other voters are
/// healthy. Empty if all nodes are in one zone, because their operator has not asked to survive its
/// loss. Nodes without a zone count as one.
pub fn shards_that_need_a_zone(
    nodes: &[NodeInfo],
    table: &PlacementTable,
) -> BTreeMap<String, Vec<GroupId>> {
    // The zone of a static peer is unknown until it has responded, as is its version.
    let known = nodes.iter().filter(|node| !node.version.is_empty());
    let known =
        known.filter(|node| table.values().any(|row| row.replica_on(node.node_id).is_some()));
    let zones = BTreeMap::from_iter(known.map(|node| (node.node_id, node.zone.as_str())));
    let mut shards: BTreeMap<String, Vec<GroupId>> = BTreeMap::new();
    if BTreeSet::from_iter(zones.values()).len() < 2 {
        return shards;
    }
    for (group, row) in table.iter() {
        let voters = row.replicas.iter().filter(|replica| replica.voter);
        let voter_zones = Vec::from_iter(voters.map(|voter| zones.get(&voter.node_id).copied()));
        for zone in BTreeSet::from_iter(voter_zones.iter().flatten()) {
            let remaining = voter_zones.iter().filter(|other| **other != Some(*zone)).count();
            if remaining <= voter_zones.len() / 2 {
                shards.entry((*zone).to_owned()).or_default().push(*group);
            }
        }
    }
    shards
}

/// Why a voter does not count toward a quorum, if it does not. `status` is that of its node.
fn voter_problem(
    voter: &GroupMember,
    group: GroupId,
    leader: &GroupStatus,
    status: Option<&NodeStatus>,
) -> Option<String> {
    if let Some(problem) = NodeProblem::of(status) {
        return Some(problem.to_string());
    }
    if !status.is_some_and(|status| hosts(status, group, voter.replica)) {
        return Some("does not host its replica".to_owned());
    }
    match voter.matching.map(|matching| leader.last_index.saturating_sub(matching.index)) {
        _ if voter.replica == leader.replica => None,
        _ if voter.stuck => Some("has stopped catching up".to_owned()),
        _ if voter.lag_bytes > VOTER_LAG_BYTES_MAX => {
            Some(format!("is {} MiB behind", voter.lag_bytes >> 20))
        }
        None => Some("has not responded to the leader".to_owned()),
        Some(lag) => (lag > VOTER_LAG_MAX).then(|| format!("is {lag} entries behind")),
    }
}

/// Why this node, which has finished starting, should not be sent requests. Never blocks.
///
/// A shard without a leader is no reason, because no other node could serve that shard either.
pub fn not_ready(cluster: &Cluster) -> Option<String> {
    if cluster.stopping() {
        return Some("the node is stopping".to_owned());
    }
    // A recovering node can serve requests. After a stall of shared storage, every node is
    // recovering for up to 40 seconds.
    if let Some(stall) = cluster.progress().stall.filter(|stall| !stall.is_recovering) {
        return Some(format!("the node is stalled: {stall}"));
    }
    if let Some(peer) = cluster.network().callers().awaited_peer() {
        return Some(format!("node {peer} has not reached this node since it started"));
    }
    // A new replica has no members until its leader has sent it the group's state.
    if cluster.groups().get(GroupId::SYSTEM).is_none_or(|system| system.members().is_empty()) {
        let reason = "the node has no copy of the system shard, so it cannot authenticate \
                      clients; it may be drained";
        return Some(reason.to_owned());
    }
    let system = cluster.groups().get(GroupId::SYSTEM)?;
    if system.failure().is_some() && cluster.leader(GroupId::SYSTEM).is_some() {
        let reason =
            "the node's copy of the system shard has stopped, so its credentials are stale";
        return Some(reason.to_owned());
    }
    cluster
        .groups()
        .isolated()
        .borrow()
        .then(|| "the node cannot reach a quorum of any shard".to_owned())
}

#[cfg(test)]
mod tests {
    use boomerang_wire::peer::LogId;

    use super::*;
    use crate::fixed;

    type Statuses = BTreeMap<u64, NodeStatus>;

    /// Nodes 1 to `voters` are healthy voters of the system shard, which node 1 leads. Node 9 is a
    /// learner.
    fn healthy(voters: u64) -> Statuses {
        let nodes = || (1..=voters).chain([9]);
        let member = |node_id| GroupMember {
            replica: node_id,
            node_id,
            voter: node_id != 9,
            matching: Some(LogId { term: 1, index: 1_000 }),
            stuck: false,
            lag_bytes: 0,
        };
        let status = |node_id| {
            let replica = GroupStatus {
                replica: node_id,
                is_leader: node_id == 1,
                last_index: 1_000,
                members: nodes().map(member).collect(),
                ..Default::default()
            };
            (node_id, NodeStatus { node_id, groups: vec![replica], ..Default::default() })
        };
        nodes().map(status).collect()
    }

    fn node(statuses: &mut Statuses, node_id: u64) -> &mut NodeStatus {
        statuses.get_mut(&node_id).unwrap()
    }

    /// The leader's view of node 2.
    fn second_voter(statuses: &mut Statuses) -> &mut GroupMember {
        &mut node(statuses, 1).groups[0].members[1]
    }

    fn reasons(node_id: u64, statuses: &Statuses) -> String {
        let blockers = stop_blockers(&[node_id], &PlacementTable::new(), statuses);
        blockers.into_iter().map(|blocker| blocker.reason).collect()
    }

    #[test]
    fn node_may_stop_only_if_a_healthy_quorum_remains() {
        type Change = fn(&mut Statuses);
        let cases: [(Change, &str); 10] = [
            (|all| all.retain(|node_id, _| *node_id != 2), "is unreachable"),
            (|all| node(all, 2).stall = "hung".into(), "is stalled"),
            (|all| node(all, 2).stopping = true, "is starting or stopping"),
            (|all| node(all, 2).clock_skewed = true, "has a skewed clock"),
            (|all| node(all, 2).disk_low = true, "is low on disk space"),
            (|all| node(all, 2).groups[0].replica = 7, "does not host its replica"),
            (|all| second_voter(all).stuck = true, "has stopped catching up"),
            (|all| second_voter(all).lag_bytes = 9 << 20, "is 9 MiB behind"),
            (|all| second_voter(all).matching = None, "has not responded to the leader"),
            (
                |all| second_voter(all).matching = Some(LogId { term: 1, index: 900 }),
                "is 100 entries behind",
            ),
        ];
        for (change, problem) in cases {
            let mut three = healthy(3);
            let mut five = healthy(5);
            assert_eq!(reasons(1, &three) + &reasons(3, &three), "");
            change(&mut three);
            change(&mut five);
            let expected =
                format!("1 of 3 voters would remain, and a quorum is 2; node 2 {problem}");
            assert_eq!([reasons(1, &three), reasons(3, &three)], [expected.as_str(); 2]);
            assert_eq!(reasons(2, &three), "", "the node that {problem} may stop");
            assert_eq!(reasons(9, &three), "", "a learner may stop");
            assert_eq!(reasons(3, &five), "", "three of five voters are enough");
        }
    }

    /// Tries every way to put up to five healthy voters into three zones.
    #[test]
    fn zone_is_needed_exactly_if_it_may_not_stop() {
        const ZONES: [&str; 3] = ["a", "b", ""];
        for count in 1..=5 {
            let ids = Vec::from_iter(1..=u64::from(count));
            let mut table = fixed::table(1, &ids, count as _);
            table.retain(|group, _| *group == GroupId::SYSTEM);
            for layout in 0..3_usize.pow(count) {
                let zone_of = |id: u64| ZONES[layout / 3_usize.pow(id as u32 - 1) % 3];
                let node = |id: &u64| NodeInfo {
                    node_id: *id,
                    zone: zone_of(*id).into(),
                    version: "1".into(),
                    ..NodeInfo::default()
                };
                let needed = shards_that_need_a_zone(&Vec::from_iter(ids.iter().map(node)), &table);
                for zone in ZONES {
                    let inside =
                        Vec::from_iter(ids.iter().copied().filter(|id| zone_of(*id) == zone));
                    let blockers = stop_blockers(&inside, &table, &healthy(count.into()));
                    assert_eq!(!blockers.is_empty(), 2 * inside.len() >= ids.len(), "{inside:?}");
                    let has_alarm = !blockers.is_empty() && inside != ids;
                    assert_eq!(needed.contains_key(zone), has_alarm, "{inside:?} of {count}");
                }
            }
        }
    }

    #[test]
    fn node_may_not_stop_if_the_quorum_is_unknown_or_needs_everyone() {
        assert_eq!(reasons(1, &healthy(1)), "0 of 1 voters would remain, and a quorum is 1");
        assert_eq!(reasons(1, &healthy(2)), "1 of 2 voters would remain, and a quorum is 2");
        let mut statuses = healthy(3);
        node(&mut statuses, 1).groups[0].joint = true;
        assert_eq!(reasons(3, &statuses), "the shard's voters are changing");
        node(&mut statuses, 1).groups[0].is_leader = false;
        assert_eq!(reasons(3, &statuses), "the shard has no leader");
        assert_eq!(reasons(9, &statuses), "");
        // No node reports shard 0, which is group 1.
        let blockers = stop_blockers(&[3], &fixed::table(1, &[1, 2, 3], 3), &healthy(3));
        let reason = "the shard has no leader".to_owned();
        assert_eq!(blockers, [StopBlocker { group: GroupId(1), reason }]);
    }
}
