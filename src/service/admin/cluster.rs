//! Cluster status and management operations for administrators.
//!
//! Any node serves status requests from local state: the placement table and the statuses that its
//! peers reported in the last few seconds. It contacts no other node to do so, so status is
//! available even without a quorum. Only the check of whether a node may be stopped polls the peers
//! first, because an outdated answer would be unsafe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_cluster::agent::has_converged;
use boomerang_cluster::comparisons::ReplicaDigests;
use boomerang_cluster::health::{StopBlocker, stop_blockers};
use boomerang_cluster::lost::is_lost;
use boomerang_cluster::nodes::{
    AvoidLeadershipError, avoid_leadership, compact, current_statuses, format_supported_by_all,
    local_status,
};
use boomerang_cluster::status::supported_format;
use boomerang_cluster::verify::verify;
use boomerang_cluster::{ControlError, PlacementControl, PlacementRow, RequestError};
use boomerang_core::{GroupId, Invalid, SHARDS_MAX, ShardId};
use boomerang_raft::digest::{Digest, RangeDigest};
use boomerang_schema::keys::Key;
use boomerang_shard::AdminAction;
use boomerang_wire::peer::{GroupMember, GroupStatus, NodeStatus};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::cluster_nodes::Placement;
use boomerang_wire::proto::cluster_request::Action;
use boomerang_wire::proto::cluster_response::Body;
use boomerang_wire::proto::raft_group::State;
use boomerang_wire::proto::{
    ClusterRequest, ClusterResponse, GetShardMapRequest, GetShardMapResponse,
    UpgradeClusterRequest, UpgradeClusterResponse,
};
use data_encoding::HEXLOWER;

use super::repair_clock::repair;
use super::resume::{count_overdue, resume};
use super::stopped::skip;
use super::{administer, erasure, sealing_key};
use crate::Service;
use crate::audit::{caller_entry, record};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

/// Maximum factor by which one rebalance may increase the shard count. Guards against typos,
/// because the count can never decrease.
const GROWTH_FACTOR_MAX: u16 = 8;
/// A node whose last status is older than this is considered down.
pub(crate) const LIVENESS_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn manage(
    service: &Service,
    session: &Arc<Session>,
    request: ClusterRequest,
) -> Result<ClusterResponse, Problem> {
    let body = handle(service, session, request).await?;
    Ok(ClusterResponse { body, ..Default::default() })
}

/// The memory to reserve for the response. Status requests reserve none, because they must work
/// while memory is short.
pub(crate) fn response_bytes(request: &ClusterRequest, frame_bytes_max: usize) -> usize {
    if matches!(request.action, Some(Action::SkipEntry(_))) { frame_bytes_max } else { 0 }
}

/// Returns this node's view of each shard's leader and slots.
pub(crate) async fn shard_map(
    service: &Service,
    _: &Session,
    _: GetShardMapRequest,
) -> Result<GetShardMapResponse, Problem> {
    Ok(service.node.router.shard_map())
}

fn group_exists(node: &Node, group: GroupId) -> bool {
    group == GroupId::SYSTEM || node.router.all_shards().any(|shard| shard == group)
}

fn parse_group(node: &Node, number: u32) -> Result<GroupId, Invalid> {
    let group = u16::try_from(number).ok().map(GroupId).filter(|group| group_exists(node, *group));
    group.ok_or_else(|| {
        // Group 0 is the system shard, which always exists, so `number` is at least 1.
        let shard = number - 1;
        Invalid::new("group", format!("there is no group {number} (shard {shard})"))
    })
}

async fn handle(
    service: &Service,
    session: &Arc<Session>,
    request: ClusterRequest,
) -> Result<Option<Body>, Problem> {
    match request.action {
        None => Err(Invalid::new("action", "is required").into()),
        Some(Action::Nodes(_)) => Ok(Some(Body::Nodes(nodes(service)))),
        Some(Action::Groups(_)) => Ok(Some(Body::Groups(groups(service)))),
        Some(Action::Settings(_)) => Ok(Some(Body::Settings(settings(service)))),
        Some(Action::Load(_)) => Ok(Some(Body::Load(super::load::of_cluster(service).await?))),
        Some(Action::SecretsKey(_)) => {
            Ok(Some(Body::SecretsKey(sealing_key::status(&service.node)?)))
        }
        Some(Action::Reseal(params)) => {
            let group = parse_group(&service.node, params.group)?;
            let resealed =
                sealing_key::reseal(&service.node, session, group, params.cursor).await?;
            Ok(Some(Body::Resealed(resealed)))
        }
        Some(Action::Erase(params)) => {
            Ok(Some(Body::Erasure(erasure::start(service, session, params).await?)))
        }
        Some(Action::Erasures(_)) => Ok(Some(Body::Erasures(erasure::list(service)?))),
        Some(Action::Verify(params)) => {
            let group = parse_group(&service.node, params.group)?;
            let from = HEXLOWER.decode(params.cursor.as_bytes()).map_err(|_| {
                Problem::invalid("cursor", "must be the `next` of the previous result")
            })?;
            let verdict = verify(&service.node.cluster, &service.digests, group, from).await;
            Ok(Some(Body::Verdict(verdict_to_proto(group, verdict))))
        }
        Some(Action::RepairClock(params)) => {
            let group = parse_group(&service.node, params.group)?;
            Ok(Some(Body::ClockRepair(
                repair(&service.login.audit, session, group, &params).await?,
            )))
        }
        Some(Action::ResumeDelivery(params)) => {
            let group = parse_group(&service.node, params.group)?;
            let resumed = resume(&service.login.audit, session, group, params.overdue()).await?;
            Ok(Some(Body::DeliveryResumed(resumed)))
        }
        Some(Action::CountOverdue(params)) => {
            let group = parse_group(&service.node, params.group)?;
            let count = move |node: &Node, _: &Session| count_overdue(node, group, params.after);
            Ok(Some(Body::OverdueCounts(service.node.read_page(session.clone(), count).await?)))
        }
        Some(Action::Move(params)) => {
            let control = service.control.require_etcd()?;
            let shard = u16::try_from(params.shard).ok().map(ShardId);
            let shard =
                shard.filter(|shard| group_exists(&service.node, GroupId::of_shard(*shard)));
            let shard = shard.ok_or_else(|| {
                Invalid::new("shard", format!("there is no shard {}", params.shard))
            })?;
            let group = GroupId::of_shard(shard);
            if !is_placement_applied(&service.node, group) {
                return Err(ControlError::Moving(group).into());
            }
            control.move_replica(group, params.from_node, params.to_node).await?;
            let details = format!("from node {} to node {}", params.from_node, params.to_node);
            record(
                &service.login.audit,
                caller_entry(&session.caller, "replica.move", format!("shard {shard}"), details),
            )
            .await;
            Ok(None)
        }
        Some(Action::OkToStop(params)) => {
            Ok(Some(Body::StopCheck(ok_to_stop(&service.node, params).await?)))
        }
        Some(Action::TransferLeaders(params)) => {
            transfer_leaders(service, session, params).await?;
            Ok(None)
        }
        Some(Action::Compact(params)) => {
            Ok(Some(Body::Compaction(compact_node(service, session, params).await?)))
        }
        Some(Action::SkipEntry(params)) => {
            let group = parse_group(&service.node, params.group)?;
            Ok(Some(Body::SkippedEntry(skip(service, session, group, params).await?)))
        }
        Some(Action::Rebalance(params)) => {
            rebalance(&service.node, session, params.shards).await?;
            Ok(None)
        }
        Some(Action::RebalanceStatus(_)) => {
            Ok(Some(Body::RebalanceStatus(rebalance_status(&service.node)?)))
        }
        Some(Action::CancelRebalance(_)) => {
            let cancel = AdminAction::CancelRebalance;
            administer(&service.node, session, cancel, "cluster.cancel_rebalance", "", "").await?;
            Ok(None)
        }
        Some(Action::Drain(params)) => {
            service.control.require_etcd()?.drain(params.node_id).await?;
            audit_node(service, session, "node.drain", params.node_id).await;
            Ok(None)
        }
        Some(Action::Undrain(params)) => {
            service.control.require_etcd()?.undrain(params.node_id).await?;
            audit_node(service, session, "node.undrain", params.node_id).await;
            Ok(None)
        }
        Some(Action::Forget(params)) => {
            service.control.require_etcd()?.forget(params.node_id).await?;
            audit_node(service, session, "node.forget", params.node_id).await;
            Ok(None)
        }
    }
}

async fn audit_node(service: &Service, session: &Session, action: &str, node_id: u64) {
    record(&service.login.audit, caller_entry(&session.caller, action, node_id, "")).await;
}

fn require_node(node: &Node, node_id: u64) -> Result<(), Problem> {
    match node.cluster.node(node_id) {
        Some(_) => Ok(()),
        None => Err(Problem::new(Code::NotFound, format!("there is no node {node_id}"))),
    }
}

async fn ok_to_stop(node: &Node, request: proto::OkToStop) -> Result<proto::StopCheck, Problem> {
    let node_ids = match (request.node_id, request.zone.as_str()) {
        (node_id, "") => require_node(node, node_id).map(|()| vec![node_id])?,
        (0, zone) => nodes_in_zone(node, zone)?,
        _ => return Err(Problem::invalid("zone", "must not be set together with node_id")),
    };
    let statuses = current_statuses(&node.cluster, &*node.clock).await;
    let table = node.cluster.table();
    let blockers = stop_blockers(&node_ids, &table, &statuses)
        .into_iter()
        .map(|StopBlocker { group, reason }| proto::StopBlocker { group: group.0.into(), reason });
    Ok(proto::StopCheck { node_ids, blockers: blockers.collect() })
}

fn nodes_in_zone(node: &Node, zone: &str) -> Result<Vec<u64>, Problem> {
    let nodes = node.cluster.nodes().into_iter().filter(|node| node.zone == zone);
    let node_ids = Vec::from_iter(nodes.map(|node| node.node_id));
    // A misspelled zone must not look safe to stop.
    if node_ids.is_empty() {
        let text = "no node is in this zone; 'boomtool cluster status' shows the zones";
        return Err(Problem::new(Code::NotFound, text));
    }
    Ok(node_ids)
}

async fn transfer_leaders(
    service: &Service,
    session: &Session,
    proto::TransferLeaders { node_id, undo }: proto::TransferLeaders,
) -> Result<(), Problem> {
    require_node(&service.node, node_id)?;
    let result = avoid_leadership(&service.node.cluster, node_id, !undo).await;
    result.map_err(|error| match error {
        AvoidLeadershipError::Rejected(reason) => Problem::malformed(reason),
        AvoidLeadershipError::Unreachable(_) => Problem::maybe_done(error.to_string()),
    })?;
    let action = if undo { "node.undo_transfer_leaders" } else { "node.transfer_leaders" };
    audit_node(service, session, action, node_id).await;
    Ok(())
}

async fn compact_node(
    service: &Service,
    session: &Session,
    request: proto::CompactNode,
) -> Result<proto::CompactionProgress, Problem> {
    let node_id = request.node_id;
    require_node(&service.node, node_id)?;
    let progress = compact(&service.node.cluster, request).await.ok_or_else(|| {
        Problem::maybe_done(format!("node {node_id} did not respond; retry when it is reachable"))
    })?;
    if request.start {
        audit_node(service, session, "node.compact", node_id).await;
    }
    Ok(progress)
}

fn settings(service: &Service) -> proto::ClusterSettings {
    let entries = service.settings.iter().map(|setting| proto::Setting {
        name: setting.name.clone(),
        value: setting.value.clone(),
        given: setting.is_explicit,
    });
    proto::ClusterSettings { node_id: service.node.cluster.node_id(), settings: entries.collect() }
}

/// Starts migrating slots until they are spread evenly over `shards` shards. See
/// [`boomerang_cluster::rebalance`].
async fn rebalance(node: &Node, session: &Session, shards: u32) -> Result<(), Problem> {
    let owners = node.proposer.slots();
    let current_shards = owners.slot_map().shards;
    let shards = u16::try_from(shards).ok().filter(|shards| (1..=SHARDS_MAX).contains(shards));
    let shards = shards
        .ok_or_else(|| Invalid::new("shards", format!("must be between 1 and {SHARDS_MAX}")))?;
    if shards < current_shards {
        return Err(Invalid::new(
            "shards",
            format!("the cluster has {current_shards}, and the count cannot be reduced"),
        )
        .into());
    }
    if shards > current_shards.saturating_mul(GROWTH_FACTOR_MAX) {
        let reason = format!(
            "the cluster has {current_shards} and can grow by at most a factor of \
             {GROWTH_FACTOR_MAX} at a time, because even idle shards use resources on every node"
        );
        return Err(Invalid::new("shards", reason).into());
    }
    let change = AdminAction::SetShardCount(shards, owners.initial_shards());
    administer(
        node,
        session,
        change,
        "cluster.rebalance",
        "",
        format!("from {current_shards} to {shards} shards"),
    )
    .await
}

/// Runs on the leader of the system shard, which coordinates the migrations.
fn rebalance_status(node: &Node) -> Result<proto::RebalanceStatus, Problem> {
    use proto::rebalance_status::State;
    let Some(row) = Key::slots().read(&node.store)? else {
        let shards = node.proposer.slots().initial_shards().into();
        return Ok(proto::RebalanceStatus { shards, ..Default::default() });
    };
    let slots_left = row.slots()?.slots_to_move(row.shards);
    let state = match row.rebalance_slots {
        Some(_) => State::Moving,
        None if row.migration.is_some() => State::Cancelling,
        None if slots_left > 0 => State::Cancelled,
        None => State::Balanced,
    };
    // The coordinator clears its report only after the migration has ended.
    let is_active = matches!(state, State::Moving | State::Cancelling);
    let report = is_active.then(|| node.cluster.migration_report().read().clone());
    let report = report.unwrap_or_default();
    Ok(proto::RebalanceStatus {
        state: state.into(),
        shards: row.shards.into(),
        slots_left: slots_left.into(),
        slots_moved: row.rebalance_slots.unwrap_or(0).saturating_sub(slots_left).into(),
        rows_copied: report.rows_copied,
        problem: report.problem,
    })
}

/// The cursor of the next range, if every replica has sent the same digest.
fn next_range(digests: &ReplicaDigests) -> Option<String> {
    let mut found = digests.iter().map(|(_, _, digest)| digest.as_ref().ok());
    let first = found.next()??;
    let agree =
        found.all(|other| other.is_some_and(|other| other.digest.hash == first.digest.hash));
    agree.then(|| HEXLOWER.encode(&first.resume_from))
}

fn verdict_to_proto(
    group: GroupId,
    verdict: Result<ReplicaDigests, RequestError>,
) -> proto::ReplicaComparison {
    type Replica = (u64, u64, Result<RangeDigest, RequestError>);
    let replica = |(replica, node_id, digest): Replica| match digest {
        Ok(RangeDigest { digest: Digest { applied, rows, hash }, .. }) => proto::ReplicaDigest {
            replica,
            node_id,
            digest: hash.to_vec().into(),
            rows,
            applied_index: applied.map_or(0, |applied| applied.index),
            failed: String::new(),
        },
        Err(error) => proto::ReplicaDigest {
            replica,
            node_id,
            failed: error.to_string(),
            ..Default::default()
        },
    };
    let found = verdict.iter().flatten().filter_map(|(_, _, digest)| digest.as_ref().ok());
    proto::ReplicaComparison {
        group: group.0.into(),
        size_left: found.map(|range| range.size_left).max().unwrap_or(0),
        next: verdict.as_ref().ok().and_then(next_range).unwrap_or_default(),
        failed: verdict.as_ref().err().map(ToString::to_string).unwrap_or_default(),
        replicas: verdict.into_iter().flatten().map(replica).collect(),
    }
}

/// The statuses of this node and of the peers that reported within [`LIVENESS_TIMEOUT`].
pub(super) fn statuses(node: &Node) -> BTreeMap<u64, NodeStatus> {
    let live_peers = node
        .cluster
        .statuses()
        .into_iter()
        .filter(|(_, peer)| peer.received_at.elapsed() <= LIVENESS_TIMEOUT);
    let own_status = local_status(&node.cluster, &*node.clock);
    live_peers
        .map(|(node, peer)| (node, (*peer.status).clone()))
        .chain([(own_status.node_id, own_status)])
        .collect()
}

/// The number of shards whose leaders report that delivery is paused.
pub(super) fn paused_shards(node: &Node) -> u64 {
    statuses(node).values().map(|status| u64::from(status.paused_shards)).sum()
}

/// The group's status as reported by its leader. If several nodes claim to lead, the highest term
/// wins.
fn leader_status(statuses: &BTreeMap<u64, NodeStatus>, group: GroupId) -> Option<&GroupStatus> {
    let all = statuses.values().flat_map(|status| &status.groups);
    all.filter(|group_status| group_status.group == u32::from(group.0) && group_status.is_leader)
        .max_by_key(|group_status| group_status.term)
}

/// Whether the group's Raft membership matches its placement row, if it has one. Until they match,
/// an operator must not change the row: the group may not have been bootstrapped yet, and the row
/// determines which nodes bootstrap it.
fn is_placement_applied(node: &Node, group: GroupId) -> bool {
    let table = node.cluster.table();
    let statuses = statuses(node);
    let leader = leader_status(&statuses, group);
    table.get(&group).is_none_or(|row| leader.is_some_and(|leader| has_converged(leader, row)))
}

pub(crate) fn nodes(service: &Service) -> proto::ClusterNodes {
    let cluster = &service.node.cluster;
    let statuses = statuses(&service.node);
    let table = cluster.table();
    let view = match &service.control {
        PlacementControl::Etcd(control) => Some(control.view()),
        PlacementControl::SingleNode | PlacementControl::Fixed => None,
    };
    let groups = groups(service).groups;
    let nodes = cluster.nodes().into_iter().map(|node| {
        let id = node.node_id;
        let status = statuses.get(&id);
        let assigned_replicas = table.values().filter(|row| row.replica_on(id).is_some()).count();
        let hosted_replicas = status.map_or(0, |status| status.groups.len());
        let leaders =
            status.map_or(0, |status| status.groups.iter().filter(|group| group.is_leader).count());
        let replicas = groups.iter().flat_map(|group| &group.replicas);
        let unusable_replicas =
            replicas.filter(|replica| replica.node_id == id && is_unusable(replica)).count();
        let peer = cluster.status(id);
        let silent_since = peer.as_ref().filter(|_| status.is_none()).map(|peer| {
            let silent_ms =
                u64::try_from(peer.received_at.elapsed().as_millis()).unwrap_or(u64::MAX);
            service.node.clock.now_ms().saturating_sub(silent_ms)
        });
        let unreachable_since = view
            .as_ref()
            .and_then(|view| view.down.get(&id))
            .map(|unreachable_since| unreachable_since.since_ms);
        proto::ClusterNode {
            node_id: id,
            peer: node.peer,
            tcp: node.tcp,
            http: node.http,
            zone: node.zone,
            version: node.version,
            reachable: status.is_some(),
            unreachable_since_ms: silent_since.or(unreachable_since).unwrap_or(0),
            draining: view.as_ref().is_some_and(|view| view.drains.contains(&id)),
            stopping: status.is_some_and(|status| status.stopping),
            replicas: saturating_u32(assigned_replicas.max(hosted_replicas)),
            leaders: saturating_u32(leaders),
            destinations_relayed: status.map_or(0, |status| status.destinations_relayed),
            clock_ahead_us: peer.map_or(0, |peer| peer.clock_ahead_us),
            format_known: status.map_or(0, |status| supported_format(status).0.into()),
            disk_low: status.is_some_and(|status| status.disk_low),
            compaction_behind: status.is_some_and(|status| status.compaction_behind),
            paused_shards: status.map_or(0, |status| status.paused_shards),
            unusable_replicas: saturating_u32(unusable_replicas),
            stall: status.map(|status| status.stall.clone()).unwrap_or_default(),
            avoids_leadership: status.is_some_and(|status| status.avoids_leadership),
            corruption: status.map(|status| status.corruption.clone()).unwrap_or_default(),
        }
    });
    proto::ClusterNodes {
        cluster: cluster.network().cluster().to_owned(),
        placement: match service.control {
            PlacementControl::SingleNode => Placement::Alone,
            PlacementControl::Fixed => Placement::Static,
            PlacementControl::Etcd(_) => Placement::Etcd,
        }
        .into(),
        controller: view
            .as_ref()
            .and_then(|view| view.controller.as_ref())
            .map_or(0, |holder| holder.value.node_id),
        nodes: nodes.collect(),
        format: service.node.store.formats().write_format().0.into(),
    }
}

pub(crate) fn groups(service: &Service) -> proto::RaftGroups {
    let statuses = statuses(&service.node);
    let table = service.node.cluster.table();
    let target_voters = target_voter_count(service);
    let to_proto = |(id, row): (&GroupId, &PlacementRow)| {
        group_to_proto(*id, row, leader_status(&statuses, *id), &statuses, target_voters)
    };
    proto::RaftGroups { groups: table.iter().map(to_proto).collect() }
}

/// The number of voters that each group should have. 0 unless etcd manages placement.
fn target_voter_count(service: &Service) -> usize {
    let PlacementControl::Etcd(control) = &service.control else { return 0 };
    let view = control.view();
    let eligible_nodes = view.ids.keys().filter(|node| !view.drains.contains(node)).count();
    view.config.as_ref().map_or(0, |config| usize::from(config.replicas)).min(eligible_nodes)
}

/// Whether the group relies on this replica although it is stuck or lost.
fn is_unusable(replica: &proto::ClusterReplica) -> bool {
    !replica.leaving && (replica.stuck || replica.lost)
}

fn group_to_proto(
    id: GroupId,
    row: &PlacementRow,
    leader: Option<&GroupStatus>,
    statuses: &BTreeMap<u64, NodeStatus>,
    target_voters: usize,
) -> proto::RaftGroup {
    let is_replica_lost = |replica: u64| {
        row.replicas.iter().filter(|assigned| assigned.replica == replica).any(|assigned| {
            statuses.get(&assigned.node_id).is_some_and(|status| is_lost(status, id, assigned))
        })
    };
    // List the Raft members that the leader reports, then the replicas that only the placement row
    // has.
    let mut replicas = Vec::new();
    let members = leader.map(|status| &*status.members).unwrap_or_default();
    for member in members {
        let last_index = leader.map_or(0, |status| status.last_index);
        let lag = member.matching.map(|matching| last_index.saturating_sub(matching.index));
        let leaving = !row.replicas.iter().any(|assignment| assignment.replica == member.replica);
        let is_leader = leader.is_some_and(|status| status.replica == member.replica);
        replicas.push(proto::ClusterReplica {
            replica: member.replica,
            node_id: member.node_id,
            voter: member.voter,
            leaving,
            coming: false,
            lag: if is_leader { Some(0) } else { lag },
            stuck: member.stuck,
            lost: is_replica_lost(member.replica),
        });
    }
    for assignment in row
        .replicas
        .iter()
        .filter(|assignment| !members.iter().any(|member| member.replica == assignment.replica))
    {
        let coming = leader.is_some();
        replicas.push(proto::ClusterReplica {
            replica: assignment.replica,
            node_id: assignment.node_id,
            voter: assignment.voter,
            leaving: false,
            coming,
            lag: None,
            stuck: false,
            lost: is_replica_lost(assignment.replica),
        });
    }
    replicas.sort_by_key(|replica| (!replica.voter, replica.replica));
    let voters = || row.voters().map(|assignment| assignment.node_id);
    let is_live = |node: &u64| statuses.get(node).is_some_and(|status| status.stall.is_empty());
    let live_voters = voters().filter(is_live).count();
    let is_copy = |member: &&GroupMember| member.voter && !is_replica_lost(member.replica);
    let state = match leader {
        None => State::NoLeader,
        Some(status) if status.failure.is_some() => State::Stopped,
        Some(_) if replicas.iter().any(|replica| replica.voter && is_unusable(replica)) => {
            State::UnderReplicated
        }
        // A replica that is still receiving its data is no copy yet.
        Some(_) if members.iter().filter(is_copy).count() < target_voters => State::UnderReplicated,
        Some(status) if !has_converged(status, row) => State::Moving,
        Some(_) if live_voters < voters().count().max(target_voters) => State::UnderReplicated,
        Some(_) => State::Ok,
    };
    let leader_node = statuses
        .values()
        .find(|status| status.groups.iter().any(|group_status| Some(group_status) == leader));
    proto::RaftGroup {
        group: id.0.into(),
        state: state.into(),
        leader_node: leader_node.map_or(0, |status| status.node_id),
        term: leader.map_or(0, |status| status.term),
        replicas,
        epoch: row.epoch,
    }
}

fn saturating_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Switches the cluster to a newer data format once all nodes support it. See
/// [`boomerang_schema::format`].
pub(crate) async fn upgrade(
    service: &Service,
    session: &Session,
    request: UpgradeClusterRequest,
) -> Result<UpgradeClusterResponse, Problem> {
    let node = &service.node;
    let current_format = node.store.formats().write_format();
    let supported = format_supported_by_all(&node.cluster, &request.lost_nodes, LIVENESS_TIMEOUT)
        .map_err(|node| {
        let text = format!(
            "node {node} is unreachable and may run an older release; nothing was changed. If it \
             is permanently lost, list it in lost_nodes (--lost)"
        );
        Problem::new(Code::Conflict, text)
    })?;
    let target = current_format.max(supported);
    if target > current_format && !request.dry_run {
        let note = format!("from format {} to {}", current_format.0, target.0);
        administer(node, session, AdminAction::Upgrade(target), "cluster.upgrade", "", note)
            .await?;
    }
    Ok(UpgradeClusterResponse {
        from_format: current_format.0.into(),
        to_format: target.0.into(),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use boomerang_cluster::ReplicaAssignment;
    use boomerang_core::Owner;
    use boomerang_dispatch::propose::Proposal;
    use boomerang_schema::format::{Format, TestField};
    use boomerang_schema::rows::BulkProgress;
    use boomerang_shard::{BulkUpdate, Request};
    use boomerang_store::formats::Formats;
    use boomerang_wire::peer::{LogId, StoreLineage};
    use openraft::rt::WatchReceiver as _;

    use super::*;
    use crate::test_util::{LOCAL_SHARD, TestNode, assert_problem, local_task};

    fn row() -> PlacementRow {
        let replica_at = |replica, node_id| ReplicaAssignment {
            replica,
            node_id,
            voter: true,
            store_id: Some(node_id),
        };
        PlacementRow {
            epoch: 4,
            replicas: vec![replica_at(1, 1), replica_at(2, 2)],
            next_replica: 4,
        }
    }

    fn status(node_id: u64, is_leader: bool, members: &[(u64, u64)]) -> NodeStatus {
        let matching = Some(LogId { term: 3, index: 90 });
        let member = |(replica, node_id): &(u64, u64)| GroupMember {
            replica: *replica,
            node_id: *node_id,
            voter: true,
            matching,
            stuck: false,
            lag_bytes: 0,
        };
        let group = GroupStatus {
            group: 1,
            replica: node_id,
            term: 3,
            is_leader,
            last_index: 100,
            members: members.iter().map(member).collect(),
            ..Default::default()
        };
        NodeStatus { node_id, groups: vec![group], ..Default::default() }
    }

    fn group_view(statuses: &[NodeStatus], target_voters: usize) -> proto::RaftGroup {
        let statuses: BTreeMap<u64, NodeStatus> =
            statuses.iter().map(|status| (status.node_id, status.clone())).collect();
        group_to_proto(
            GroupId(1),
            &row(),
            leader_status(&statuses, GroupId(1)),
            &statuses,
            target_voters,
        )
    }

    #[test]
    fn group_status_reflects_leader_view() {
        let members = [(1, 1), (2, 2)];
        let healthy = group_view(&[status(1, true, &members), status(2, false, &members)], 2);
        assert_eq!(
            (healthy.state(), healthy.leader_node, healthy.term, healthy.epoch),
            (State::Ok, 1, 3, 4)
        );
        let lags: Vec<Option<u64>> = healthy.replicas.iter().map(|replica| replica.lag).collect();
        assert_eq!(lags, [Some(0), Some(10)]);
        assert_eq!(group_view(&[status(1, true, &members)], 2).state(), State::UnderReplicated);
        assert_eq!(
            group_view(&[status(1, true, &members), status(2, false, &members)], 3).state(),
            State::UnderReplicated
        );
        let stalled = NodeStatus { stall: "hung".into(), ..status(2, false, &members) };
        assert_eq!(
            group_view(&[status(1, true, &members), stalled], 2).state(),
            State::UnderReplicated
        );
        let moving = group_view(&[status(1, true, &[(1, 1), (3, 3)]), status(2, false, &[])], 2);
        assert_eq!(moving.state(), State::Moving);
        let replicas: Vec<_> = moving
            .replicas
            .iter()
            .map(|member| (member.replica, member.leaving, member.coming))
            .collect();
        assert_eq!(replicas, [(1, false, false), (2, false, true), (3, true, false)]);
        let leaderless = group_view(&[status(2, false, &members)], 2);
        assert_eq!(
            (leaderless.state(), leaderless.leader_node, leaderless.replicas.len()),
            (State::NoLeader, 0, 2)
        );
    }

    #[test]
    fn stuck_or_lost_voter_makes_group_under_replicated() {
        let members = [(1, 1), (2, 2)];
        let mut leader = status(1, true, &members);
        leader.groups[0].members[1].stuck = true;
        let stuck = group_view(&[leader, status(2, false, &members)], 2);
        assert_eq!((stuck.state(), stuck.replicas[1].stuck), (State::UnderReplicated, true));
        let lineage = Some(StoreLineage { store_id: 99, ..Default::default() });
        let wiped = NodeStatus { node_id: 2, lineage, ..Default::default() };
        let lost = group_view(&[status(1, true, &members), wiped.clone()], 2);
        assert_eq!((lost.state(), lost.replicas[1].lost), (State::UnderReplicated, true));
        let leaderless = group_view(&[status(1, false, &members), wiped], 2);
        assert_eq!((leaderless.state(), leaderless.replicas[1].lost), (State::NoLeader, true));
    }

    #[tokio::test(start_paused = true)]
    async fn operator_move_requires_converged_membership() {
        let fixture = TestNode::start().await;
        let group = GroupId::of_shard(LOCAL_SHARD);
        assert!(is_placement_applied(&fixture.node, group));
        let replica_at =
            |replica, node_id| ReplicaAssignment { replica, node_id, voter: true, store_id: None };
        let row = |replicas| PlacementRow { epoch: 2, replicas, next_replica: 3 };
        fixture.node.cluster.set_table([(group, row(vec![replica_at(1, 1)]))].into());
        // The initial membership takes effect only once it is committed.
        let mut metrics = fixture.node.cluster.groups().get(group).unwrap().raft.metrics();
        while !is_placement_applied(&fixture.node, group) {
            metrics.changed().await.unwrap();
        }
        fixture
            .node
            .cluster
            .set_table([(group, row(vec![replica_at(1, 1), replica_at(2, 2)]))].into());
        assert!(
            !is_placement_applied(&fixture.node, group),
            "the placement should not count as applied while a replica is missing"
        );
        assert_problem(
            "moving",
            &ControlError::Moving(group).into(),
            Code::Conflict,
            "shard 0 is being moved",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn sole_voter_can_neither_stop_nor_transfer_leaders() {
        let fixture = TestNode::start().await;
        let admin = fixture.admin();
        let request = |action| ClusterRequest { action: Some(action) };
        let ok_to_stop =
            |node_id| request(Action::OkToStop(proto::OkToStop { node_id, zone: String::new() }));
        let transfer = |node_id, undo| {
            request(Action::TransferLeaders(proto::TransferLeaders { node_id, undo }))
        };
        let Some(Body::StopCheck(check)) = fixture.call(&admin, ok_to_stop(1)).await.unwrap().body
        else {
            panic!("expected a stop check")
        };
        assert_eq!(Vec::from_iter(check.blockers.iter().map(|blocker| blocker.group)), [0, 1]);
        for (request, code, text) in [
            (ok_to_stop(9), Code::NotFound, "there is no node 9"),
            (transfer(9, false), Code::NotFound, "there is no node 9"),
            (
                request(Action::Compact(proto::CompactNode { node_id: 9, start: true })),
                Code::NotFound,
                "there is no node 9",
            ),
            (transfer(1, false), Code::InvalidRequest, "the only voter of shard system"),
        ] {
            assert_problem(text, &fixture.expect_rejection(&admin, request).await, code, text);
        }
        assert!(!fixture.node.cluster.avoids_leadership());
        fixture.call(&admin, transfer(1, true)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn sole_voter_reports_a_hung_disk_and_keeps_leading() {
        let fixture = TestNode::start().await.with_all_shards().await;
        fixture.hang_disk();
        fixture.expect_rejection(&fixture.client(), local_task()).await;
        let alarms = fixture.service.alarms(&fixture.admin()).await.unwrap();
        assert_eq!(alarms[0].text, "Node 1 is stalled: a disk sync hung.", "{alarms:?}");
        assert!(fixture.node.router.leads(GroupId::of_shard(LOCAL_SHARD)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn status_requires_admin_and_single_node_rejects_placement_changes() {
        let fixture = TestNode::start().await;
        let request = |action| ClusterRequest { action: Some(action) };
        let nodes = request(Action::Nodes(proto::ClusterNodesRequest {}));
        assert_problem(
            "non-admin caller",
            &fixture.expect_rejection(&fixture.client(), nodes.clone()).await,
            Code::Unauthorized,
            "administrator",
        );
        let Some(Body::Nodes(status)) = fixture.call(&fixture.admin(), nodes).await.unwrap().body
        else {
            panic!("expected a node list")
        };
        assert_eq!(status.nodes.len(), 1);
        let verify = |group| {
            request(Action::Verify(proto::ClusterVerifyRequest { group, ..Default::default() }))
        };
        let move_replica =
            request(Action::Move(proto::MoveReplica { shard: 0, from_node: 1, to_node: 2 }));
        for (name, request, text) in [
            ("empty request", ClusterRequest { action: None }, "action: is required"),
            ("unknown group", verify(99), "there is no group 99 (shard 98)"),
            ("move", move_replica, "single-node"),
            ("drain", request(Action::Drain(proto::DrainNode { node_id: 1 })), "single-node"),
            ("forget", request(Action::Forget(proto::DrainNode { node_id: 2 })), "single-node"),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&fixture.admin(), request).await,
                Code::InvalidRequest,
                text,
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn any_authenticated_client_can_read_shard_map() {
        let fixture = TestNode::start().await;
        let map = fixture.call(&fixture.other_client(), GetShardMapRequest {}).await.unwrap();
        let leaders: Vec<u64> = map.shards.iter().map(|leader| leader.node_id).collect();
        assert_eq!((leaders, map.cluster.unwrap().node_id), (vec![1, 0], 1));
        let slots: Vec<_> = map.slots.iter().map(|range| (range.first, range.shard)).collect();
        assert_eq!(slots, [(0, 0), (2_048, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn upgrade_requires_all_nodes_to_support_format() {
        let fixture =
            TestNode::start_with_formats(Formats::new(Format::NEXT, Format::OLDEST, None)).await;
        let current_format = || fixture.node.store.formats().write_format();
        let formats = |response: UpgradeClusterResponse| (response.from_format, response.to_format);
        let request = |dry_run| UpgradeClusterRequest { dry_run, ..Default::default() };
        assert_problem(
            "non-admin caller",
            &fixture.expect_rejection(&fixture.client(), request(false)).await,
            Code::Unauthorized,
            "administrator",
        );
        let old = Format::OLDEST.0.into();
        let new = Format::NEXT.0.into();
        assert_eq!(
            formats(fixture.call(&fixture.admin(), request(true)).await.unwrap()),
            (old, new)
        );
        assert_eq!(current_format(), Format::OLDEST, "a dry run should change nothing");
        let cluster = &fixture.node.cluster;
        let unreachable_replica =
            ReplicaAssignment { replica: 2, node_id: 2, voter: true, store_id: None };
        let row = PlacementRow { epoch: 1, replicas: vec![unreachable_replica], next_replica: 3 };
        cluster.set_table([(GroupId(1), row)].into());
        assert_problem(
            "a node is down",
            &fixture.expect_rejection(&fixture.admin(), request(false)).await,
            Code::Conflict,
            "node 2 is unreachable",
        );
        let with_lost_node = UpgradeClusterRequest { lost_nodes: vec![2], ..Default::default() };
        assert_eq!(
            formats(fixture.call(&fixture.admin(), with_lost_node).await.unwrap()),
            (old, new)
        );
        assert_eq!(current_format(), Format::NEXT);
        cluster.set_table([].into());
        assert_eq!(
            formats(fixture.call(&fixture.admin(), request(false)).await.unwrap()),
            (new, new),
            "a second upgrade should change nothing"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn new_field_is_rejected_until_the_upgrade() {
        let node =
            TestNode::start_with_formats(Formats::new(Format::NEXT, Format::NEWEST, None)).await;
        let propose = |value| {
            let update = BulkUpdate::Advance(BulkProgress {
                test_field: TestField { value },
                ..Default::default()
            });
            node.proposer().submit_and_wait(
                GroupId::SYSTEM,
                Proposal::Plain(Request::Bulk(Owner::default(), 1, Box::new(update))),
            )
        };
        let (without_field, with_field) = tokio::join!(propose(0), propose(1));
        without_field.expect("a request without the new field should succeed in the same batch");
        assert_problem(
            "a new field",
            &with_field.unwrap_err().into(),
            Code::Conflict,
            "boomtool cluster upgrade",
        );
        node.call(&node.admin(), UpgradeClusterRequest::default()).await.unwrap();
        propose(1).await.unwrap();
    }
}
