//! Gets [stopped](boomerang_raft::failure) replicas to continue.
//!
//! If a replica can apply the entry, no operator is needed: a stopped leader transfers leadership to
//! it, and a leader that serves sends its state to the stopped replicas. If none can, an operator
//! skips the entry.
//!
//! A [fork](boomerang_raft::history) instead stops all replicas of its shard.

use std::collections::BTreeSet;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_core::GroupId;
use boomerang_raft::failure::{ApplyFailure, Cause};
use boomerang_raft::history::Fork;
use boomerang_raft::peer_messages::to_log_id;
use boomerang_raft::restart_backoff::RestartBackoff;
use boomerang_raft::{Group, ReplicaId};
use boomerang_schema::rows::Applied;
use boomerang_shard::RequestSummary;
use boomerang_wire::peer::nodes_client::NodesClient;
use boomerang_wire::{peer, proto};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::Cluster;
use crate::nodes::{current_statuses, group_id};
use crate::status::{find_group, find_leader};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SKIP_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn failure_to_proto(failure: &ApplyFailure) -> peer::ApplyFailure {
    peer::ApplyFailure {
        index: failure.entry.index,
        cause: failure.cause.to_string(),
        request: failure.request.as_ref().map(summary_to_proto),
        diverged: matches!(failure.cause, Cause::Diverged(_)),
        was_proposer: failure.was_proposer,
        fork: match failure.cause {
            Cause::Forked(node_id) => {
                Some(peer::Fork { entry: Some(to_log_id(&failure.entry)), node_id })
            }
            _ => None,
        },
    }
}

fn summary_to_proto(request: &RequestSummary) -> peer::RequestSummary {
    peer::RequestSummary {
        kind: request.kind.clone(),
        namespace: request.namespace.map(|namespace| namespace.0),
        object: request.object.map(|id| id.to_string()).unwrap_or_default(),
    }
}

/// Stops the local replicas of the shards in which a peer has stopped at a fork.
pub(crate) fn follow_forks(cluster: &Cluster, status: &peer::NodeStatus) {
    for reported in &status.groups {
        // A recovery ends a fork by starting a replica under a new ID, as the only member.
        if let Some(peer::Fork { entry: Some(entry), node_id }) =
            reported.failure.as_ref().and_then(|failure| failure.fork)
            && let Some(group) =
                group_id(reported.group).ok().and_then(|id| cluster.groups().get(id))
            && group.members().contains_key(&reported.replica)
        {
            let entry = Applied { term: entry.term, index: entry.index };
            group.stop_at_fork(Fork { entry, node_id });
        }
    }
}

/// Repairs stopped replicas in the groups that this node leads. Runs until dropped.
pub(crate) async fn run(cluster: Cluster) {
    let mut backoff = RestartBackoff::default();
    let mut repairs = JoinSet::new();
    let mut busy = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        while let Some(finished) = repairs.try_join_next() {
            busy.remove(&finished.expect("a repair does not panic"));
        }
        let statuses = cluster.recent_statuses();
        for group in cluster.groups().all() {
            let Some(term) = group.holds_lease(Duration::ZERO) else { continue };
            let statuses = statuses.values().map(|peer| &*peer.status);
            let failure = group.failure();
            if let Some(failure) = &failure {
                record_if_unacknowledged(&cluster, &group, failure, statuses.clone()).await;
            }
            let target = match &failure {
                Some(failure) => voter_past(&group, failure, statuses).map(|(replica, _)| replica),
                // Until it has applied an entry of its term, this leader may have diverged.
                None if !group.has_applied_in(term) => None,
                None => stopped_follower(&group, statuses),
            };
            let Some(to) = target.filter(|_| !busy.contains(&group.id)) else { continue };
            if backoff.try_restart(group.id, Instant::now()).is_none() {
                continue;
            }
            busy.insert(group.id);
            let groups = cluster.groups().clone();
            repairs.spawn(async move {
                let result = if failure.is_some() {
                    group.log_transfer(to, "stopped replica");
                    group.transfer(term, to).await
                } else {
                    tracing::info!(shard = %group.id, replica = to, "sending state to a stopped replica");
                    groups.send_state(&group, to).await
                };
                if let Err(error) = result {
                    tracing::warn!(%error, "cannot repair a stopped replica, will retry");
                }
                group.id
            });
        }
    }
}

/// If the entry failed on its proposer, no client got a reply, so records that in the log. The
/// proposer may be another node, because leadership can move while an entry hangs.
async fn record_if_unacknowledged<'a>(
    cluster: &Cluster,
    group: &Group,
    failure: &ApplyFailure,
    statuses: impl Iterator<Item = &'a peer::NodeStatus>,
) {
    let has_failed_on_proposer = statuses
        .filter_map(|status| find_group(status, group.id)?.failure.as_ref())
        .any(|reported| reported.was_proposer && reported.index == failure.entry.index);
    if failure.was_proposer || has_failed_on_proposer {
        cluster.groups().record_unacknowledged(group, failure.entry).await;
    }
}

/// A voter that has got further than this stopped replica, and its node ID.
fn voter_past<'a>(
    group: &Group,
    failure: &ApplyFailure,
    statuses: impl Iterator<Item = &'a peer::NodeStatus>,
) -> Option<(ReplicaId, u64)> {
    let needed_index = match failure.cause {
        Cause::SkipPending | Cause::Forked(_) => return None,
        // Any voter that has not diverged is better.
        Cause::Diverged(_) => 0,
        Cause::Failed(_) | Cause::Hung(_) => failure.entry.index,
    };
    let voters: BTreeSet<ReplicaId> = group.metrics().membership_config.voter_ids().collect();
    let replicas =
        statuses.filter_map(|status| Some((status.node_id, find_group(status, group.id)?)));
    let past = replicas.filter(|(_, replica)| {
        voters.contains(&replica.replica)
            && replica.applied.is_some_and(|applied| applied.index >= needed_index)
            && replica.failure.as_ref().is_none_or(|failure| !failure.diverged)
    });
    let furthest = past.max_by_key(|(_, replica)| replica.applied.map(|applied| applied.index));
    furthest.map(|(node_id, replica)| (replica.replica, node_id))
}

/// A replica that has stopped at an entry that this leader has got past.
fn stopped_follower<'a>(
    group: &Group,
    statuses: impl Iterator<Item = &'a peer::NodeStatus>,
) -> Option<ReplicaId> {
    let applied = group.applied()?.index;
    // A report from an earlier term may predate the skip that began this one.
    let mut replicas = statuses.filter_map(|status| find_group(status, group.id));
    let stopped = replicas.find(|replica| {
        replica.term == group.term()
            && replica
                .failure
                .as_ref()
                .is_some_and(|failure| failure.index <= applied && failure.fork.is_none())
    });
    stopped.map(|replica| replica.replica)
}

/// Executes `request` on the shard's leader, which may be this node. After any error other than
/// [`tonic::Code::FailedPrecondition`], the entry may have been skipped.
pub async fn skip_entry(
    cluster: &Cluster,
    clock: &dyn Clock,
    request: proto::SkipEntry,
) -> Result<peer::SkipEntryResponse, Status> {
    let id = group_id(request.group)?;
    let statuses = current_statuses(cluster, clock).await;
    let (leader, _) = find_leader(statuses.values(), id).ok_or_else(|| no_leader(id))?;
    let skipped = async {
        if leader.node_id == cluster.node_id() {
            return skip_entry_here(cluster, clock, request).await;
        }
        let channel = cluster.requests_to(leader.node_id).map_err(|_| no_leader(id))?;
        Ok(NodesClient::new(channel).skip_entry(request).await?.into_inner())
    };
    let skipped = timeout(SKIP_TIMEOUT, skipped).await;
    skipped.map_err(|_| Status::deadline_exceeded(format!("shard {id} did not respond in time")))?
}

fn no_leader(id: GroupId) -> Status {
    Status::failed_precondition(format!(
        "shard {id} has no leader; a quorum of its nodes must be up"
    ))
}

pub(crate) async fn skip_entry_here(
    cluster: &Cluster,
    clock: &dyn Clock,
    request: proto::SkipEntry,
) -> Result<peer::SkipEntryResponse, Status> {
    let proto::SkipEntry { group, index, dry_run, accept_loss } = request;
    let id = group_id(group)?;
    let refuse = |reason: String| Err(Status::failed_precondition(reason));
    let statuses = current_statuses(cluster, clock).await;
    let group = cluster.groups().get(id).ok_or_else(|| no_leader(id))?;
    let term = group.holds_lease(Duration::ZERO).ok_or_else(|| no_leader(id))?;
    let Some(failure) = group.failure() else {
        return refuse(format!("shard {id} is not stopped"));
    };
    if failure.entry.index != index {
        let stopped_at = failure.entry.index;
        return refuse(format!("shard {id} has stopped at entry {stopped_at}, not at {index}"));
    }
    if matches!(failure.cause, Cause::Diverged(_)) {
        return refuse(format!(
            "the leader of shard {id} has diverged; start the shard's other nodes, so that it can \
             copy their state"
        ));
    }
    if let Some((_, node_id)) = voter_past(&group, &failure, statuses.values()) {
        return refuse(format!(
            "node {node_id} has applied entry {index}, so shard {id} continues from there by itself"
        ));
    }
    let preview = cluster.groups().preview_skip(&group, failure.entry).await;
    let preview = preview.map_err(|error| Status::failed_precondition(error.to_string()))?;
    if !dry_run {
        if let Some(risk) = preview.risk.filter(|_| !accept_loss) {
            return refuse(format!(
                "skipping entry {index} of shard {id} could lose acknowledged writes: {risk}. Run \
                 a release that can apply it, or set accept_loss (--accept-loss)"
            ));
        }
        let skipped = cluster.groups().skip(&group, term, failure.entry).await;
        skipped.map_err(|error| Status::unavailable(error.to_string()))?;
        let requests = preview.requests.len();
        tracing::warn!(shard = %id, index, requests, "log entry skipped by an operator");
    }
    Ok(peer::SkipEntryResponse {
        failure: Some(failure_to_proto(&failure)),
        requests: preview.requests.iter().map(summary_to_proto).collect(),
        risk: preview.risk.unwrap_or_default().to_owned(),
    })
}
