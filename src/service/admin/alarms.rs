//! Computes the current alarms on request, from data that the caller is permitted to read. Works
//! without a quorum: shards that do not respond produce an [`AlarmKind::Incomplete`] alarm.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::held_clock::HELD_CLOCK_ADVICE;
use boomerang_cluster::PlacementControl;
use boomerang_cluster::etcd::EtcdControl;
use boomerang_cluster::health::shards_that_need_a_zone;
use boomerang_core::time_format::format_instant;
use boomerang_core::{GroupId, Permission};
use boomerang_wire::peer::{BudgetShortage, NodeStatus, ShardComparison};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::cluster_request::Action;
use boomerang_wire::proto::cluster_response::Body;
use boomerang_wire::proto::{AlarmKind, AlarmSeverity, raft_group};
use tokio::time::timeout;

use super::cluster::LIVENESS_TIMEOUT;
use super::quotas::quota_from_proto;
use super::stopped::{describe, stopped_shards};
use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::queue_admin::{UnservedQueue, unserved_queues};
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::erased::call;

/// The labels of the tenants that are not namespaces. They are not valid names.
pub(crate) const ADMINISTRATORS: &str = "(administrators)";
pub(crate) const ANONYMOUS: &str = "(anonymous)";

/// Timeout for the task, job and quota checks, which query every shard.
const SHARD_TIMEOUT: Duration = Duration::from_secs(2);
const OVERDUE_MS: u64 = 60_000;
/// Maximum number of schedules that get an alarm. The list examines 20 times as many.
const BEHIND_SCHEDULES_MAX: u32 = 100;
const CLOCK_SKEW_MS: u64 = 500;
const STORED_TIME_AHEAD_MS_MAX: u64 = 60_000;

#[derive(Debug)]
pub struct Alarm {
    pub kind: AlarmKind,
    pub severity: AlarmSeverity,
    pub text: String,
    pub advice: &'static str,
    /// The node ID, task ID, queue name or quota name, if the alarm concerns one.
    pub subject: Option<String>,
}

/// Returns the alarms that the caller may see. Every caller sees the alarms for shards that are
/// paused, stopped or leaderless. Node and replica alarms require [`Permission::ManageCluster`] (cluster
/// administration), and task, job, quota and budget alarms require [`Permission::Read`].
pub(crate) async fn list(
    service: &Arc<Service>,
    session: &Arc<Session>,
) -> Result<Vec<Alarm>, Problem> {
    let node: &Node = &service.node;
    let mut collector = AlarmCollector::default();
    let leaderless_count = leaderless_shards(node);
    if leaderless_count > 0 {
        let groups = pluralize(leaderless_count as u64, "shard has", "shards have");
        collector.raise(
            AlarmKind::NoLeader,
            None,
            format!("{groups} no leader and cannot store or dispatch tasks."),
        );
    }
    let paused_count = super::cluster::paused_shards(node);
    if node.clock.as_held().is_some() {
        collector.alarms.push(Alarm {
            kind: AlarmKind::Paused,
            severity: AlarmSeverity::Critical,
            text: format!(
                "Delivery is paused and new work is rejected, because the system clock ({}) is far \
                 ahead of the node's last run ({}).",
                format_instant(node.clock.real_ms()),
                format_instant(node.clock.now_ms())
            ),
            advice: HELD_CLOCK_ADVICE,
            subject: None,
        });
    } else if paused_count > 0 {
        let shards = pluralize(paused_count, "shard is", "shards are");
        let text = format!("{shards} paused. Tasks and jobs are not delivered.");
        collector.raise(AlarmKind::Paused, None, text);
    }
    collector.check_stopped(node, session);
    collector.check_stored_time(node);
    if session.caller.check(Permission::ManageCluster).is_ok() {
        collector.check_cluster(node, session).await?;
        collector.check_links(&super::cluster::statuses(node));
        collector.check_zones(node);
        collector.check_differences(&node.cluster.comparisons().differences());
        if let PlacementControl::Etcd(etcd) = &service.control {
            collector.check_placement(etcd);
        }
        if node.metrics.backup_failing.get() != 0 {
            let text = "The scheduled backup has failed or is overdue.".to_owned();
            collector.raise(AlarmKind::BackupFailing, None, text);
        }
    }
    if session.caller.check(Permission::Read).is_ok() {
        collector.check_budgets(node, session);
        let checks = async {
            collector.check_tasks(node, session).await?;
            collector.check_schedules(node, session).await?;
            collector.check_queues(&service.node, session).await
        };
        let result = timeout(SHARD_TIMEOUT, Box::pin(checks)).await;
        if !matches!(result, Ok(Ok(()))) {
            collector.raise(
                AlarmKind::Incomplete,
                None,
                "Some shards did not respond, so this list may be incomplete.".into(),
            );
        }
    }
    collector.alarms.sort_by_key(|alarm| alarm.severity);
    Ok(collector.alarms)
}

/// The number of shards, including the system shard, whose leader is unknown or down.
pub(crate) fn leaderless_shards(node: &Node) -> usize {
    let groups = node.router.all_shards().chain([GroupId::SYSTEM]);
    let cluster = node.router.cluster();
    // A follower remembers its last leader until another one is elected.
    let is_down = |node_id: u64| {
        cluster.status(node_id).is_some_and(|peer| peer.received_at.elapsed() > LIVENESS_TIMEOUT)
    };
    groups
        .filter(|group| cluster.leader(*group).is_none_or(|leader| is_down(leader.node_id)))
        .filter(|group| cluster.stopped_at(*group).is_none())
        .count()
}

/// The number of shards that have lost the data of too many voters to elect a leader.
pub(crate) fn shards_without_quorum(groups: &[proto::RaftGroup]) -> u64 {
    let mut count = 0;
    for group in groups.iter().filter(|group| group.state() == raft_group::State::NoLeader) {
        let voters = || group.replicas.iter().filter(|replica| replica.voter);
        let lost_voters = voters().filter(|replica| replica.lost).count();
        count += u64::from(lost_voters > 0 && 2 * lost_voters >= voters().count());
    }
    count
}

async fn query_cluster(
    node: &Node,
    session: &Arc<Session>,
    query: Action,
) -> Result<Body, Problem> {
    let response =
        call(node, session.clone(), proto::ClusterRequest { action: Some(query) }).await?;
    response.body.ok_or_else(|| Problem::new(Code::Failed, "the cluster status response is empty"))
}

fn pluralize(count: u64, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}

/// Formats `shard 1` or `shards 1, 2`.
fn name_all(noun: &str, names: &[String]) -> String {
    format!("{noun}{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))
}

fn describe_tenant(label: &str) -> String {
    match label {
        ADMINISTRATORS => "cluster administrators".to_owned(),
        ANONYMOUS => "callers without credentials".to_owned(),
        name => format!("namespace '{name}'"),
    }
}

/// Names no tenant other than the affected one.
fn describe_shortage(node_id: u64, shortage: &BudgetShortage) -> String {
    let BudgetShortage { resource, namespace, is_rejected, is_crowded_out, .. } = shortage;
    let effect = if *is_rejected { "rejected" } else { "delayed" };
    let tenant = describe_tenant(namespace);
    let cause = if *is_crowded_out { "Others hold most of it" } else { "Its own share is used up" };
    format!("The '{resource}' budget of node {node_id} has {effect} work of {tenant}. {cause}.")
}

#[derive(Default)]
struct AlarmCollector {
    alarms: Vec<Alarm>,
}

impl AlarmCollector {
    fn raise(&mut self, kind: AlarmKind, subject: Option<String>, text: String) {
        use AlarmSeverity::{Critical, Warning};
        let (severity, advice) = match kind {
            AlarmKind::NoLeader => {
                (Critical, "Restart the nodes that are down, or see 'boomerang recover --help'.")
            }
            AlarmKind::Paused => (Critical, "An administrator must run 'boomtool cluster resume'."),
            AlarmKind::NodeDown => (Critical, "Restart it, or drain it if it is permanently lost."),
            AlarmKind::LinkBroken => (Critical, "Follow the runbook 'Broken link'."),
            AlarmKind::NodeStalled => {
                (Critical, "Check its disk. If the disk is not the cause, restart the node.")
            }
            AlarmKind::StoreCorrupt => {
                (Critical, "Its log says whether it can repair itself. If not, restore a backup.")
            }
            AlarmKind::DiskLow => {
                (Critical, "Enlarge its disk, or delete data and run 'boomtool cluster compact'.")
            }
            AlarmKind::CompactionBehind => {
                (Warning, "Reduce the load, or check its disk's speed and free space.")
            }
            AlarmKind::ClockSkew => (Warning, "Check time synchronization on both machines."),
            AlarmKind::Relaying => (Warning, "Check its log, then its routes, firewall and DNS."),
            AlarmKind::QuorumLost => (Critical, "Run 'boomerang recover', or restore a backup."),
            AlarmKind::UnderReplicated => {
                (Warning, "Bring the missing nodes back, and check those with stuck replicas.")
            }
            AlarmKind::TooFewNodes => (Warning, "Add nodes, or undrain the drained ones."),
            AlarmKind::QuorumInZone => (Warning, "Spread the nodes over at least three zones."),
            AlarmKind::ReplicasDiverged => {
                (Critical, "Follow the runbook 'Diverged replicas' to rebuild the wrong replicas.")
            }
            AlarmKind::ShardStopped => {
                (Critical, "An administrator must follow the runbook 'Stopped shard'.")
            }
            AlarmKind::NoController => (Warning, "Check etcd's health, and the nodes' logs."),
            AlarmKind::Overdue => (Warning, "Check whether their receivers are slow or down."),
            AlarmKind::NoHandler => {
                (Warning, "Deploy a worker that has the handler, or cancel the jobs.")
            }
            AlarmKind::NoWorker => (Warning, "Start a worker, or check the queue's name."),
            AlarmKind::ScheduleBehind => (
                Warning,
                "Find out why its occurrences take so long, or change its interval or overlap.",
            ),
            AlarmKind::DeadLetters => (Warning, "Fix the cause, then replay or purge them."),
            AlarmKind::BudgetExhausted => (
                Warning,
                "Reduce the load, or have an administrator follow the runbook 'Exhausted budget'.",
            ),
            AlarmKind::BackupFailing => (Warning, "Check the nodes' logs and --backup-to."),
            AlarmKind::Quota => (Warning, "Raise the quota or reduce usage."),
            AlarmKind::Incomplete => (Warning, "Try again in a moment."),
        };
        self.alarms.push(Alarm { kind, severity, text, advice, subject });
    }

    fn check_node(&mut self, node: &proto::ClusterNode) {
        let id = node.node_id;
        let skew_ms = node.clock_ahead_us.unsigned_abs() / 1_000;
        let mut raise = |kind, text| self.raise(kind, Some(id.to_string()), text);
        let is_drained = node.draining && node.replicas == 0;
        if !node.reachable && !is_drained {
            raise(AlarmKind::NodeDown, format!("Node {id} is not responding."));
        }
        if !node.stall.is_empty() {
            raise(AlarmKind::NodeStalled, format!("Node {id} is stalled: {}.", node.stall));
        }
        if !node.corruption.is_empty() {
            let text = format!("Node {id} has a corrupt store: {}.", node.corruption);
            raise(AlarmKind::StoreCorrupt, text);
        }
        if node.disk_low {
            raise(
                AlarmKind::DiskLow,
                format!("Node {id} is low on disk space and rejects new tasks."),
            );
        }
        if node.compaction_behind {
            let text = format!("Node {id} is behind on compaction and rejects new tasks.");
            raise(AlarmKind::CompactionBehind, text);
        }
        if node.destinations_relayed > 0 {
            let origins = pluralize(node.destinations_relayed.into(), "origin", "origins");
            raise(
                AlarmKind::Relaying,
                format!("Node {id} cannot connect to {origins} and relays its callbacks."),
            );
        }
        if node.reachable && skew_ms >= CLOCK_SKEW_MS {
            raise(
                AlarmKind::ClockSkew,
                format!("The clock of node {id} differs from this node's by {skew_ms} ms."),
            );
        }
    }

    /// Raises alarms for broken links between running nodes. A node that is down has its own alarm.
    fn check_links(&mut self, statuses: &BTreeMap<u64, NodeStatus>) {
        for (id, status) in statuses {
            let mut raise = |peers: &[u64], describe: &dyn Fn(String) -> String| {
                let running = peers.iter().filter(|peer| statuses.contains_key(peer));
                let names: Vec<String> = running.map(u64::to_string).collect();
                if !names.is_empty() {
                    let text = describe(name_all("node", &names));
                    self.raise(AlarmKind::LinkBroken, Some(id.to_string()), text);
                }
            };
            raise(&status.silent_peers, &|peers| {
                format!("Connections from node {id} to {peers} get no response.")
            });
            raise(&status.blocked_peers, &|peers| {
                format!("Node {id} reaches {peers} with heartbeats, but not with log entries.")
            });
        }
    }

    /// Only a cluster administrator learns about other namespaces.
    fn check_budgets(&mut self, node: &Node, session: &Session) {
        let sees_all = session.caller.check(Permission::ManageCluster).is_ok();
        let own_namespace = node.directory.namespace_label(session.caller.owner.namespace);
        for (node_id, status) in super::cluster::statuses(node) {
            let shortages = status.budget_shortages.iter();
            for shortage in shortages.filter(|found| sees_all || found.namespace == own_namespace) {
                let mut text = describe_shortage(node_id, shortage);
                if sees_all && let Some(holder) = &shortage.largest_holder {
                    text += &format!(" Largest holder: {}.", describe_tenant(holder));
                }
                self.raise(AlarmKind::BudgetExhausted, Some(node_id.to_string()), text);
            }
        }
    }

    /// Raises alarms for stopped shards. Only a cluster administrator sees the cause, which may
    /// concern another tenant, and sees replicas that have stopped while their shard still runs.
    fn check_stopped(&mut self, node: &Node, session: &Session) {
        let stopped = stopped_shards(node);
        if session.caller.check(Permission::ManageCluster).is_err() {
            for group in stopped {
                let text = format!("Shard {group} has stopped, and rejects requests.");
                self.raise(AlarmKind::ShardStopped, Some(group.to_string()), text);
            }
            return;
        }
        let mut nodes_by_failure: BTreeMap<(GroupId, String), Vec<String>> = BTreeMap::new();
        for (node_id, status) in super::cluster::statuses(node) {
            for replica in status.groups {
                if let (Ok(id), Some(failure)) = (u16::try_from(replica.group), replica.failure) {
                    let key = (GroupId(id), describe(node, &failure));
                    nodes_by_failure.entry(key).or_default().push(node_id.to_string());
                }
            }
        }
        for ((group, reason), nodes) in nodes_by_failure {
            let nodes = name_all("node", &nodes);
            let effect = if stopped.contains(&group) { " It rejects requests." } else { "" };
            let text = format!("Shard {group} has stopped on {nodes}: {reason}.{effect}");
            self.raise(AlarmKind::ShardStopped, Some(group.to_string()), text);
        }
    }

    fn check_quorums(&mut self, groups: &[proto::RaftGroup]) {
        let count = shards_without_quorum(groups);
        if count > 0 {
            let groups = pluralize(count, "shard has", "shards have");
            let text = format!("{groups} lost the data of too many replicas to elect a leader.");
            self.raise(AlarmKind::QuorumLost, None, text);
        }
    }

    /// Raises one alarm for all shards in which the same nodes differ.
    fn check_differences(&mut self, differences: &[ShardComparison]) {
        let mut shards_by_nodes: BTreeMap<(&[u64], bool), Vec<String>> = BTreeMap::new();
        for difference in differences {
            let Ok(group) = u16::try_from(difference.group).map(GroupId) else { continue };
            let key = (difference.differing_nodes.as_slice(), difference.has_majority);
            shards_by_nodes.entry(key).or_default().push(group.to_string());
        }
        for ((nodes, has_majority), shards) in shards_by_nodes {
            let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
            let verdict = if has_majority { "from the majority" } else { "and has no majority" };
            let text = format!(
                "In {}, the data on {} differs {verdict}.",
                name_all("shard", &shards),
                name_all("node", &nodes)
            );
            let subject = (nodes.len() == 1).then(|| nodes[0].clone());
            self.raise(AlarmKind::ReplicasDiverged, subject, text);
        }
    }

    fn check_zones(&mut self, node: &Node) {
        for (zone, shards) in shards_that_need_a_zone(&node.cluster.nodes(), &node.cluster.table())
        {
            let shards = pluralize(shards.len() as u64, "shard", "shards");
            let nodes = match zone.as_str() {
                "" => "the nodes that have no zone".to_owned(),
                zone => format!("zone '{zone}'"),
            };
            let text = format!("{shards} would have no quorum without {nodes}.");
            self.raise(AlarmKind::QuorumInZone, None, text);
        }
    }

    fn check_placement(&mut self, etcd: &EtcdControl) {
        if let Some(reason) = etcd.controller_problem() {
            let text = format!("Replicas cannot be moved or replaced: {reason}.");
            self.raise(AlarmKind::NoController, None, text);
        }
        let missing_count = etcd.missing_nodes();
        if missing_count > 0 {
            let nodes = pluralize(missing_count as u64, "more node", "more nodes");
            let text =
                format!("The cluster needs {nodes} to keep --replicas copies of each shard.");
            self.raise(AlarmKind::TooFewNodes, None, text);
        }
    }

    fn check_quota(&mut self, owner_label: &str, usage: &proto::Usage) {
        let Some(quota) = &usage.quota else { return };
        let resources = [
            ("tasks", usage.tasks, quota.tasks),
            ("payload_bytes", usage.payload_bytes, quota.payload_bytes),
            ("dead_letters", usage.dead_letters, quota.dead_letters),
        ];
        for (name, used, limit) in resources {
            let ninety_percent = limit - limit / 10;
            if limit > 0 && used >= ninety_percent {
                let text = format!(
                    "{owner_label} uses {used} of its quota of {limit} {}.",
                    name.replace('_', " ")
                );
                self.raise(AlarmKind::Quota, Some(name.to_owned()), text);
            }
        }
        if usage.postponed {
            let text = format!("{owner_label} has recurring tasks that a quota is postponing.");
            self.raise(AlarmKind::Quota, None, text);
        }
        if usage.history_bytes >= quota_from_proto(*quota).history_bytes_max() {
            let text = format!(
                "{owner_label} gets no new history, because history uses a quarter of its quota."
            );
            self.raise(AlarmKind::Quota, Some("payload_bytes".to_owned()), text);
        }
    }

    async fn check_cluster(&mut self, node: &Node, session: &Arc<Session>) -> Result<(), Problem> {
        if let Body::Nodes(response) =
            query_cluster(node, session, Action::Nodes(proto::ClusterNodesRequest {})).await?
        {
            response.nodes.iter().for_each(|node| self.check_node(node));
        }
        if let Body::Groups(response) =
            query_cluster(node, session, Action::Groups(proto::ClusterGroupsRequest {})).await?
        {
            self.check_quorums(&response.groups);
            let under_replicated_count = response
                .groups
                .iter()
                .filter(|group| group.state() == raft_group::State::UnderReplicated)
                .count();
            if under_replicated_count > 0 {
                let text = format!(
                    "{} too few replicas.",
                    pluralize(under_replicated_count as u64, "shard has", "shards have")
                );
                self.raise(AlarmKind::UnderReplicated, None, text);
            }
        }
        Ok(())
    }

    async fn check_schedules(
        &mut self,
        node: &Node,
        session: &Arc<Session>,
    ) -> Result<(), Problem> {
        let request = proto::ListTasksRequest {
            is_schedule: Some(true),
            behind: true,
            limit: BEHIND_SCHEDULES_MAX,
            ..Default::default()
        };
        for task in call(node, session.clone(), request).await?.tasks {
            let text = format!("Schedule '{}' cannot keep up with its due times.", task.name);
            self.raise(AlarmKind::ScheduleBehind, Some(task.task_id), text);
        }
        Ok(())
    }

    async fn check_queues(
        &mut self,
        node: &Arc<Node>,
        session: &Arc<Session>,
    ) -> Result<(), Problem> {
        for UnservedQueue { name, missing_handlers } in unserved_queues(node, session).await? {
            let describe = |handler: &String| match handler.as_str() {
                "" => "for commands".to_owned(),
                name => format!("'{name}'"),
            };
            let handlers = Vec::from_iter(missing_handlers.iter().map(describe));
            let (kind, cause) = if handlers.is_empty() {
                (AlarmKind::NoWorker, "polls the queue".to_owned())
            } else {
                (AlarmKind::NoHandler, format!("has the {}", name_all("handler", &handlers)))
            };
            let text = format!(
                "Jobs in queue '{name}' have waited more than a minute. No active worker {cause}."
            );
            self.raise(kind, Some(name.to_string()), text);
        }
        Ok(())
    }

    /// Delays count from a shard's time, which stays ahead after a wrong clock has been corrected.
    fn check_stored_time(&mut self, node: &Node) {
        let metas = node.router.all_shards().filter_map(|group| node.shard_meta(group).ok());
        let stored_ms = metas.map(|meta| meta.now_ms).max().unwrap_or(0);
        if stored_ms > node.clock.now_ms() + STORED_TIME_AHEAD_MS_MAX {
            self.alarms.push(Alarm {
                kind: AlarmKind::ClockSkew,
                severity: AlarmSeverity::Critical,
                text: "A shard's stored time is ahead of this node's clock, so new jobs, runs and \
                       delays are late."
                    .to_owned(),
                advice: "If the clock is right, run 'boomtool cluster repair-clock'.",
                subject: None,
            });
        }
    }

    async fn check_tasks(&mut self, node: &Node, session: &Arc<Session>) -> Result<(), Problem> {
        let now_ms = node.clock.now_ms();
        let usage = call(node, session.clone(), proto::GetStatsRequest::default()).await?;
        usage.client.iter().for_each(|usage| self.check_quota("This client", usage));
        usage.namespace.iter().for_each(|usage| self.check_quota("This namespace", usage));
        let dead_letters = usage.namespace.or(usage.client).map_or(0, |usage| usage.dead_letters);
        if dead_letters > 0 {
            self.raise(
                AlarmKind::DeadLetters,
                None,
                format!(
                    "{} waiting.",
                    pluralize(dead_letters, "dead letter is", "dead letters are")
                ),
            );
        }
        let count_request = |state: proto::TaskState| {
            let scheduled_before = now_ms.saturating_sub(OVERDUE_MS);
            let filter = Some(proto::ListTasksRequest {
                scheduled_before,
                state: state.into(),
                ..Default::default()
            });
            proto::CountTasksRequest { filter, without_parked: true, ..Default::default() }
        };
        let mut overdue_count =
            call(node, session.clone(), count_request(proto::TaskState::Unspecified)).await?.count;
        if overdue_count > 0 {
            // A task with an attempt in flight is not overdue. Both counts omit the tasks that wait
            // for a job or workflow run.
            overdue_count = overdue_count.saturating_sub(
                call(node, session.clone(), count_request(proto::TaskState::Running)).await?.count,
            );
        }
        if overdue_count > 0 {
            self.raise(
                AlarmKind::Overdue,
                None,
                format!(
                    "{} more than a minute late.",
                    pluralize(overdue_count, "task is", "tasks are")
                ),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_or_stalled_node_is_critical_and_shows_the_cause() {
        let healthy = || proto::ClusterNode { reachable: true, ..Default::default() };
        let corrupt = proto::ClusterNode { corruption: "the cause".into(), ..healthy() };
        let stalled = proto::ClusterNode { stall: "the cause".into(), ..healthy() };
        for node in [corrupt, stalled] {
            let mut collector = AlarmCollector::default();
            collector.check_node(&node);
            let alarm = &collector.alarms[0];
            assert_eq!(alarm.severity, AlarmSeverity::Critical, "{alarm:?}");
            assert!(alarm.text.contains("the cause"), "{alarm:?}");
        }
    }

    #[test]
    fn shards_with_the_same_difference_share_an_alarm() {
        let difference = |group, differing_nodes, has_majority| ShardComparison {
            group,
            differing_nodes,
            has_majority,
            ..Default::default()
        };
        let mut collector = AlarmCollector::default();
        collector.check_differences(&[
            difference(0, vec![3], true),
            difference(1, vec![1, 2], false),
            difference(2, vec![3], true),
        ]);
        let texts: Vec<&str> = collector.alarms.iter().map(|alarm| alarm.text.as_str()).collect();
        let expected = [
            "In shard 0, the data on nodes 1, 2 differs and has no majority.",
            "In shards system, 1, the data on node 3 differs from the majority.",
        ];
        assert_eq!(texts, expected);
        assert_eq!(collector.alarms[1].subject.as_deref(), Some("3"));
    }

    #[test]
    fn compaction_backlog_raises_alarm() {
        let node =
            proto::ClusterNode { reachable: true, compaction_behind: true, ..Default::default() };
        let mut collector = AlarmCollector::default();
        collector.check_node(&node);
        let kinds: Vec<AlarmKind> = collector.alarms.iter().map(|alarm| alarm.kind).collect();
        assert!(matches!(kinds[..], [AlarmKind::CompactionBehind]), "{kinds:?}");
    }

    #[test]
    fn quorum_is_lost_only_if_too_few_voters_have_data() {
        for (lost_voters, expected_alarms) in [(0, 0), (1, 0), (2, 1), (3, 1)] {
            let replica = |n: u64| proto::ClusterReplica {
                voter: true,
                lost: n < lost_voters,
                ..Default::default()
            };
            let group = proto::RaftGroup {
                state: raft_group::State::NoLeader.into(),
                replicas: (0..3).map(replica).collect(),
                ..Default::default()
            };
            let mut collector = AlarmCollector::default();
            collector.check_quorums(&[group]);
            assert_eq!(collector.alarms.len(), expected_alarms, "{lost_voters} lost voters");
        }
    }
}
