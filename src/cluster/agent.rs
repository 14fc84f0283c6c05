//! Creates and removes this node's replicas to match the placement table.
//!
//! A new replica is created before it is a member of its group, and waits for the leader to add it.
//! A replica is removed only after a leader reports a committed membership without it. The table
//! alone is not enough, because it only states the desired placement: until the membership changes,
//! the replica may still be a voter whose log makes an acknowledged request durable. Replica IDs
//! are never reused, so a removed replica cannot become a member again.
//!
//! The table has one row per group, and a row's epoch counts its versions. In epoch 1, the row's
//! voters bootstrap the group together. In later epochs the group already exists, and new replicas
//! wait for its leader to contact them.
//!
//! A replica that was assigned to another store is never created (see [`crate::lost`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_core::GroupId;
use boomerang_faults::Fault;
use boomerang_raft::groups::GroupError;
use boomerang_raft::{Member, ReplicaId, ReplicaInit};
use boomerang_wire::peer::{GroupMember, GroupStatus};
use tokio::time::timeout;

use crate::lost::blocks_hosting;
use crate::nodes::{Statuses, fetch_status, reachable_statuses};
use crate::plan::UnconvergedGroups;
use crate::status::{find_group, find_leader, hosts};
use crate::{Cluster, PlacementRow, PlacementTable};

/// Interval for retrying failed actions and rechecking pending removals.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What this node must do about one group.
#[derive(Debug, PartialEq, Eq)]
enum ReplicaAction {
    NoOp,
    Host(ReplicaInit),
    /// Remove the local replica once the leader confirms that it is no longer a member.
    Remove,
}

fn replica_action(row: &PlacementRow, node_id: u64, stored_replica: Option<u64>) -> ReplicaAction {
    match (row.replica_on(node_id), stored_replica) {
        (Some(assigned), Some(replica)) if assigned.replica != replica => ReplicaAction::Remove,
        (None, Some(_)) => ReplicaAction::Remove,
        (Some(_), Some(_)) if row.epoch > 1 => ReplicaAction::NoOp,
        // In epoch 1, this includes a stored replica, whose bootstrap may have been interrupted.
        (Some(assigned), _) => {
            ReplicaAction::Host(replica_init(row, assigned.replica, assigned.voter))
        }
        (None, None) => ReplicaAction::NoOp,
    }
}

fn replica_init(row: &PlacementRow, replica: u64, voter: bool) -> ReplicaInit {
    if row.epoch > 1 || !voter {
        return ReplicaInit::Join { replica };
    }
    let members: BTreeMap<u64, Member> = row
        .voters()
        .map(|assigned| (assigned.replica, Member { node_id: assigned.node_id }))
        .collect();
    ReplicaInit::InitialVoter { replica, members }
}

/// Reconciles the local replicas with `table` once. Returns true if no work remains.
pub async fn reconcile_once(
    cluster: &Cluster,
    clock: &Arc<dyn Clock>,
    table: &PlacementTable,
) -> bool {
    let mut done = true;
    for (&id, row) in table {
        let stored_replica = cluster.groups().stored_replica(id);
        let finished = match replica_action(row, cluster.node_id(), stored_replica) {
            ReplicaAction::NoOp => Ok(true),
            ReplicaAction::Host(init) => host(cluster, id, row, init).await.map(|()| true),
            ReplicaAction::Remove => {
                let replica = stored_replica.expect("only a stored replica is removed");
                try_remove(cluster, clock, id, row, replica).await
            }
        };
        done &= finished.unwrap_or_else(|error| {
            if let GroupError::Store(error) = &error {
                cluster.groups().fail(&error);
            }
            tracing::warn!(shard = %id, %error, "cannot apply placement to local replica, will retry");
            false
        });
    }
    done
}

/// Hosts the replica that `row` assigns to this node, unless it is lost.
async fn host(
    cluster: &Cluster,
    id: GroupId,
    row: &PlacementRow,
    init: ReplicaInit,
) -> Result<(), GroupError> {
    let _store_id = cluster.lineage().lock_store_id().await;
    if !blocks_hosting(cluster, id, row) {
        cluster.groups().host(id, init).await?;
    }
    Ok(())
}

/// Reconciles the local replicas whenever the table changes. Runs until dropped.
pub async fn reconcile(cluster: Cluster, clock: Arc<dyn Clock>) {
    let mut tables = cluster.watch_table();
    loop {
        let table = tables.borrow_and_update().clone();
        let done = reconcile_once(&cluster, &clock, &table).await;
        if !done {
            let _ = timeout(POLL_INTERVAL, tables.changed()).await;
        } else if tables.changed().await.is_err() {
            return;
        }
    }
}

/// Removes the local replica if its group's leader confirms that it is no longer a member. Returns
/// false if work remains: the removal is not confirmed yet, or this node must still create a new
/// replica of the group.
async fn try_remove(
    cluster: &Cluster,
    clock: &Arc<dyn Clock>,
    id: GroupId,
    row: &PlacementRow,
    replica: ReplicaId,
) -> Result<bool, GroupError> {
    if Fault::SkipMembershipCheck.is_on() {
        cluster.groups().remove_replica(id).await?;
        return Ok(row.replica_on(cluster.node_id()).is_none());
    }
    // Query every node that may host the group: the current leader may not be in the row. Decide by
    // fresh statuses. A cached one could be from before this replica joined the group, and would
    // wrongly suggest that the replica has been removed.
    for node in cluster.peer_ids() {
        if cluster.status(node).is_some_and(|peer| find_group(&peer.status, id).is_none()) {
            continue;
        }
        let Ok(peer) = fetch_status(cluster, &**clock, node).await else { continue };
        // A recovery may have given the replica a new ID in the meantime.
        if find_group(&peer.status, id).is_some_and(|status| confirms_removal(status, replica))
            && cluster.groups().stored_replica(id) == Some(replica)
        {
            cluster.groups().remove_replica(id).await?;
            // The row may assign a different replica of this group to this node.
            return Ok(row.replica_on(cluster.node_id()).is_none());
        }
    }
    tracing::debug!(shard = %id, replica, "replica removal not yet confirmed by the leader");
    Ok(false)
}

fn confirms_removal(status: &GroupStatus, replica: u64) -> bool {
    status.is_leader
        && !status.joint
        && !status.members.iter().any(|member| member.replica == replica)
}

/// Returns the groups that have not converged. A group has converged if it has a leader and that
/// leader reports a membership that matches the group's row.
///
/// Each returned group maps to the nodes that still host an old voter, that is, one that the row no
/// longer lists. Only reachable nodes are considered.
pub fn unconverged_groups(
    cluster: &Cluster,
    clock: &dyn Clock,
    table: &PlacementTable,
) -> UnconvergedGroups {
    let statuses = reachable_statuses(cluster, clock);
    let all = || statuses.values().map(|status| &**status);
    let if_unconverged = |(&id, row): (&GroupId, &PlacementRow)| {
        let occupied = |status| occupied_nodes(id, status, row, &statuses);
        match find_leader(all(), id) {
            Some((_, leader)) if has_converged(leader, row) => None,
            Some((_, leader)) => Some((id, occupied(leader))),
            // Without a leader, use the followers' membership, which may be stale.
            None => {
                let followers = all().filter_map(|status| find_group(status, id));
                Some((id, followers.flat_map(occupied).collect()))
            }
        }
    };
    table.iter().filter_map(if_unconverged).collect()
}

/// The nodes that host an old voter: one that is still in the group's membership but no longer in
/// `row`. A voter that its node does not run, according to `statuses`, is not counted, because the
/// leader removes it without waiting.
fn occupied_nodes(
    group: GroupId,
    status: &GroupStatus,
    row: &PlacementRow,
    statuses: &Statuses,
) -> BTreeSet<u64> {
    let is_gone = |member: &GroupMember| {
        statuses.get(&member.node_id).is_some_and(|node| !hosts(node, group, member.replica))
    };
    let is_assigned = |member: &GroupMember| {
        row.replica_on(member.node_id).is_some_and(|assigned| assigned.replica == member.replica)
    };
    let old_voters = status.members.iter().filter(|member| member.voter && !is_assigned(member));
    old_voters.filter(|member| !is_gone(member)).map(|member| member.node_id).collect()
}

/// Whether the group's committed membership matches its row exactly.
pub fn has_converged(status: &GroupStatus, row: &PlacementRow) -> bool {
    let is_member = |assigned: &crate::ReplicaAssignment| {
        let is_same_replica = |member: &GroupMember| {
            (member.replica, member.node_id, member.voter)
                == (assigned.replica, assigned.node_id, assigned.voter)
        };
        status.members.iter().any(is_same_replica)
    };
    !status.joint
        && status.members.len() == row.replicas.len()
        && row.replicas.iter().all(is_member)
}

#[cfg(test)]
mod tests {
    use boomerang_wire::peer::NodeStatus;

    use super::*;
    use crate::ReplicaAssignment;

    fn row(epoch: u64) -> PlacementRow {
        let assigned =
            |replica, node_id, voter| ReplicaAssignment { replica, node_id, voter, store_id: None };
        PlacementRow {
            epoch,
            replicas: vec![assigned(5, 1, true), assigned(6, 2, true), assigned(7, 3, false)],
            next_replica: 8,
        }
    }

    #[test]
    fn only_epoch_1_voters_bootstrap_group() {
        let members = BTreeMap::from([(5, Member { node_id: 1 }), (6, Member { node_id: 2 })]);
        let bootstrap = ReplicaAction::Host(ReplicaInit::InitialVoter { replica: 6, members });
        assert_eq!(replica_action(&row(1), 2, None), bootstrap);
        assert_eq!(
            replica_action(&row(1), 2, Some(6)),
            bootstrap,
            "bootstrap should be repeated, in case the node stopped before it finished"
        );
        assert_eq!(
            replica_action(&row(1), 3, None),
            ReplicaAction::Host(ReplicaInit::Join { replica: 7 })
        );
        assert_eq!(
            replica_action(&row(2), 2, None),
            ReplicaAction::Host(ReplicaInit::Join { replica: 6 })
        );
        assert_eq!(replica_action(&row(2), 2, Some(6)), ReplicaAction::NoOp);
        assert_eq!(replica_action(&row(2), 4, None), ReplicaAction::NoOp);
        assert_eq!(replica_action(&row(2), 4, Some(1)), ReplicaAction::Remove);
        assert_eq!(
            replica_action(&row(2), 2, Some(1)),
            ReplicaAction::Remove,
            "the old replica should be removed before its replacement is created"
        );
    }

    fn status() -> GroupStatus {
        let member = |replica, node_id, voter| GroupMember {
            replica,
            node_id,
            voter,
            matching: None,
            stuck: false,
            lag_bytes: 0,
        };
        let members = vec![member(5, 1, true), member(6, 2, true), member(7, 3, false)];
        GroupStatus {
            group: 1,
            replica: 5,
            term: 3,
            is_leader: true,
            members,
            ..Default::default()
        }
    }

    #[test]
    fn removal_requires_committed_membership_from_leader() {
        assert!(confirms_removal(&status(), 4));
        assert!(!confirms_removal(&status(), 7), "a learner should count as a member");
        assert!(
            !confirms_removal(&GroupStatus { joint: true, ..status() }, 4),
            "an unfinished change should not confirm a removal: it may be rolled back"
        );
        assert!(
            !confirms_removal(&GroupStatus { is_leader: false, ..status() }, 4),
            "a follower should not confirm a removal: its membership may be stale"
        );
    }

    #[test]
    fn group_converges_when_membership_matches_row() {
        assert!(has_converged(&status(), &row(2)));
        assert!(!has_converged(&GroupStatus { joint: true, ..status() }, &row(2)));
        let mut extra_member = status();
        extra_member.members.push(GroupMember {
            replica: 4,
            node_id: 9,
            voter: false,
            matching: None,
            stuck: false,
            lag_bytes: 0,
        });
        assert!(!has_converged(&extra_member, &row(2)));
        assert_eq!(
            occupied_nodes(GroupId(1), &status(), &row(2), &Statuses::new()),
            BTreeSet::new()
        );
        let mut with_old_members = status();
        with_old_members.members.extend([(3, 2, true), (4, 9, true), (2, 8, false)].map(
            |(replica, node_id, voter)| GroupMember {
                replica,
                node_id,
                voter,
                matching: None,
                stuck: false,
                lag_bytes: 0,
            },
        ));
        assert_eq!(
            occupied_nodes(GroupId(1), &with_old_members, &row(2), &Statuses::new()),
            BTreeSet::from([2, 9]),
            "old learners should not count, because they are removed without waiting"
        );
        let wiped = NodeStatus { node_id: 2, ..Default::default() };
        assert_eq!(
            occupied_nodes(
                GroupId(1),
                &with_old_members,
                &row(2),
                &Statuses::from([(wiped.node_id, Arc::new(wiped))])
            ),
            BTreeSet::from([9]),
            "a lost voter should not count"
        );
        let mut with_demoted_voter = status();
        with_demoted_voter.members[0].voter = false;
        assert!(!has_converged(&with_demoted_voter, &row(2)));
    }
}
