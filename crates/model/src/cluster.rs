//! Builds the REST types for cluster status, activity and alarms from protobuf messages.
//!
//! Imported types and their `copy_from` are generated from `proto/rest`. That method converts the
//! plain fields; the code here computes the rest.

use std::collections::BTreeMap;

use boomerang_wire::proto;
use serde::Serialize;

use crate::{
    Activity, AlarmKind, AlarmSeverity, Nodes, RaftGroup, ReplicaComparison, StopCheck, ToSchema,
};

/// Seconds over which rates are averaged.
const RATE_SECONDS: usize = 10;

/// Summary of cluster health
#[derive(Debug, Serialize, ToSchema)]
pub struct Cluster {
    pub name: String,
    /// How replicas are placed: `alone` (single node), `static` or `etcd`
    pub placement: String,
    /// Storage format that the nodes write; see `boomtool cluster upgrade`
    pub format: u32,
    pub nodes: usize,
    /// Number of nodes that have responded in the last few seconds
    pub nodes_up: usize,
    /// Number of Raft groups: one per shard, plus one for the system shard
    pub groups: usize,
    /// Number of groups whose state is `ok`
    pub groups_ok: usize,
    /// Number of groups without a leader. They cannot store or deliver tasks
    pub groups_without_leader: usize,
}

pub fn summarize(
    Nodes { cluster, placement, format, nodes }: Nodes,
    groups: &[RaftGroup],
) -> Cluster {
    Cluster {
        name: cluster,
        placement,
        format,
        nodes: nodes.len(),
        nodes_up: nodes.iter().filter(|node| node.reachable).count(),
        groups: groups.len(),
        groups_ok: groups.iter().filter(|group| group.state == "ok").count(),
        groups_without_leader: groups.iter().filter(|group| group.leader.is_none()).count(),
    }
}

impl From<proto::StopCheck> for StopCheck {
    fn from(check: proto::StopCheck) -> Self {
        Self { ok: check.blockers.is_empty(), ..Self::copy_from(check) }
    }
}

impl From<proto::ReplicaComparison> for ReplicaComparison {
    fn from(message: proto::ReplicaComparison) -> Self {
        let state = |replica: &proto::ReplicaDigest| {
            (replica.digest.clone(), replica.rows, replica.applied_index)
        };
        let matches_first = |replica: &proto::ReplicaDigest| {
            replica.failed.is_empty() && state(replica) == state(&message.replicas[0])
        };
        let agree = message.failed.is_empty()
            && !message.replicas.is_empty()
            && message.replicas.iter().all(matches_first);
        Self { agree, ..Self::copy_from(message) }
    }
}

impl From<proto::GetActivityResponse> for Activity {
    fn from(response: proto::GetActivityResponse) -> Self {
        let rate = |counter: fn(&proto::ActivitySecond) -> u64| {
            let recent = response.seconds.iter().rev().take(RATE_SECONDS);
            recent.map(counter).sum::<u64>() as f64 / RATE_SECONDS as f64
        };
        let lateness_us = response.lateness_us.clone().into_iter().collect();
        Self {
            per_second: ActivityRates {
                registered: rate(|second| second.registered),
                fired: rate(|second| second.fired),
                retried: rate(|second| second.retried),
                dead: rate(|second| second.dead),
            },
            lateness_p50_ms: percentile_ms(&lateness_us, 50),
            lateness_p99_ms: percentile_ms(&lateness_us, 99),
            ..Self::copy_from(response)
        }
    }
}

/// Per-second averages of the event counts over the last ten seconds
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
pub struct ActivityRates {
    pub registered: f64,
    pub fired: f64,
    pub retried: f64,
    pub dead: f64,
}

/// `lateness_us` is a histogram: the number of dispatches for each lateness in microseconds.
fn percentile_ms(lateness_us: &BTreeMap<u64, u64>, percent: u64) -> Option<f64> {
    let mut remaining = (lateness_us.values().sum::<u64>() * percent).div_ceil(100);
    lateness_us.iter().find_map(|(late_us, count)| {
        remaining = remaining.saturating_sub(*count);
        (remaining == 0).then_some(*late_us as f64 / 1_000.0)
    })
}

/// Active alarms
#[derive(Debug, Serialize, ToSchema)]
pub struct Alarms {
    /// Critical alarms first; empty if the cluster is healthy
    pub alarms: Vec<Alarm>,
}

/// A condition that needs an operator's attention
#[derive(Debug, Serialize, ToSchema)]
pub struct Alarm {
    pub kind: AlarmKind,
    pub severity: AlarmSeverity,
    pub text: String,
    /// Recommended action
    pub advice: &'static str,
    /// Affected node ID, queue name or quota name
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::ClusterNode;
    use boomerang_wire::proto::raft_group::State;

    use super::*;
    use crate::Node;

    #[test]
    fn summary_counts_healthy_nodes_and_groups() {
        let nodes = [true, true, false]
            .map(|reachable| Node::from(ClusterNode { reachable, ..Default::default() }));
        let nodes = Nodes {
            cluster: "shop".into(),
            placement: "static".into(),
            format: 14,
            nodes: nodes.into(),
        };
        let groups =
            [(State::Ok, 1), (State::Ok, 2), (State::UnderReplicated, 1), (State::NoLeader, 0)];
        let groups = groups.map(|(state, leader_node)| {
            RaftGroup::from(proto::RaftGroup {
                state: state.into(),
                leader_node,
                ..Default::default()
            })
        });
        let summary = summarize(nodes, &groups);
        assert_eq!((summary.nodes, summary.nodes_up), (3, 2), "{summary:?}");
        assert_eq!(
            (summary.groups, summary.groups_ok, summary.groups_without_leader),
            (4, 2, 1),
            "{summary:?}"
        );
    }

    #[test]
    fn percentile_uses_nearest_rank() {
        let lateness_us = BTreeMap::from([(1_000, 50), (2_000, 48), (9_000, 2)]);
        assert_eq!(
            [50, 51, 99].map(|percent| percentile_ms(&lateness_us, percent)),
            [Some(1.0), Some(2.0), Some(9.0)]
        );
        assert_eq!(percentile_ms(&BTreeMap::new(), 50), None);
    }
}
