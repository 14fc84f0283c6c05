//! What is wrong right now, in words. It is put together from what the caller could ask for itself, and comes even when half of the
//! cluster is away.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use boomerang_model::admin::overview::{Alarm, AlarmKind, Alarms, Severity};
use boomerang_task::{GroupId, Right};
use boomerang_wire::proto;
use boomerang_wire::proto::cluster_group;
use boomerang_wire::proto::cluster_request::Ask;
use boomerang_wire::proto::cluster_response::Answer;
use tokio::time::timeout;

use super::cluster::asked;
use crate::rest::Rest;
use crate::rest::auth::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::ok;

/// Time for what other nodes have to say.
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);
const OVERDUE_MS: u64 = 60_000;
const CLOCK_SKEW_MS: u64 = 500;

fn counted(count: u64, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

#[derive(Default)]
struct AlarmCollector {
    alarms: Vec<Alarm>,
}

impl AlarmCollector {
    fn raise(&mut self, kind: AlarmKind, subject: Option<String>, text: String) {
        use Severity::{Critical, Warning};
        let (severity, advice) = match kind {
            AlarmKind::NoLeader => (Critical, "If this lasts, bring a majority of the nodes back."),
            AlarmKind::NodeDown => (Critical, "Start it again, or drain it if it is gone for good."),
            AlarmKind::DiskLow => (Critical, "Make room on its disk."),
            AlarmKind::ClockSkew => (Warning, "Check the time service of both machines."),
            AlarmKind::UnderReplicated => (Warning, "Bring the missing nodes back, or add others."),
            AlarmKind::Overdue => (Warning, "Check whether their receivers are slow or down."),
            AlarmKind::DeadLetters => (Warning, "Fix the cause, then replay or purge them."),
            AlarmKind::Quota => (Warning, "Raise the quota or remove what is not needed."),
            AlarmKind::Incomplete => (Warning, "Look again in a moment."),
        };
        self.alarms.push(Alarm { kind, severity, text, advice, subject });
    }

    fn check_node(&mut self, node: &proto::ClusterNode) {
        let (id, skew_ms) = (node.node_id, node.clock_ahead_us.unsigned_abs() / 1_000);
        let mut raise = |kind, text| self.raise(kind, Some(id.to_string()), text);
        let is_drained = node.draining && node.replicas == 0;
        if !node.answers && !is_drained {
            raise(AlarmKind::NodeDown, format!("Node {id} does not answer."));
        }
        if node.disk_low {
            raise(AlarmKind::DiskLow, format!("Node {id} is short of disk space and takes no new tasks."));
        }
        if node.answers && skew_ms >= CLOCK_SKEW_MS {
            raise(AlarmKind::ClockSkew, format!("The clock of node {id} is {skew_ms} ms off that of this node."));
        }
    }

    fn check_quota(&mut self, whose: &str, usage: &proto::Usage) {
        let Some(quota) = &usage.quota else { return };
        let parts = [
            ("tasks", usage.tasks, quota.tasks),
            ("payload_bytes", usage.payload_bytes, quota.payload_bytes),
            ("dead_letters", usage.dead_letters, quota.dead_letters),
        ];
        for (name, used, most) in parts {
            if most > 0 && used >= most - most / 10 {
                let text = format!("{whose} has {used} of the {most} {} that it may have.", name.replace('_', " "));
                self.raise(AlarmKind::Quota, Some(name.to_owned()), text);
            }
        }
    }

    async fn check_cluster(&mut self, asker: &Asker) -> Result<(), Failure> {
        if let Answer::Nodes(found) = asked(asker, Ask::Nodes(proto::ClusterNodesRequest {})).await? {
            found.nodes.iter().for_each(|node| self.check_node(node));
        }
        if let Answer::Groups(found) = asked(asker, Ask::Groups(proto::ClusterGroupsRequest {})).await? {
            let weak =
                found.groups.iter().filter(|group| group.state() == cluster_group::State::UnderReplicated).count();
            if weak > 0 {
                let text = format!("{} too few replicas.", counted(weak as u64, "group has", "groups have"));
                self.raise(AlarmKind::UnderReplicated, None, text);
            }
        }
        Ok(())
    }

    async fn check_tasks(&mut self, asker: &Asker, now_ms: u64) -> Result<(), Failure> {
        let usage = asker.ask(proto::UsageRequest::default()).await?;
        usage.client.iter().for_each(|usage| self.check_quota("This client", usage));
        usage.namespace.iter().for_each(|usage| self.check_quota("This namespace", usage));
        let dead = usage.namespace.or(usage.client).map_or(0, |usage| usage.dead_letters);
        if dead > 0 {
            self.raise(
                AlarmKind::DeadLetters,
                None,
                format!("{} waiting.", counted(dead, "dead letter is", "dead letters are")),
            );
        }
        let due = |state: proto::TaskState| {
            let scheduled_before = now_ms.saturating_sub(OVERDUE_MS);
            let filter = Some(proto::ListTasksRequest { scheduled_before, state: state.into(), ..Default::default() });
            proto::CountTasksRequest { filter, ..Default::default() }
        };
        let mut late = asker.ask(due(proto::TaskState::Unspecified)).await?.count;
        if late > 0 {
            // An attempt may take long, above all one that is a job.
            late = late.saturating_sub(asker.ask(due(proto::TaskState::Out)).await?.count);
        }
        if late > 0 {
            self.raise(
                AlarmKind::Overdue,
                None,
                format!("{} more than a minute late.", counted(late, "task is", "tasks are")),
            );
        }
        Ok(())
    }
}

/// Show what is wrong right now
///
/// Any client is told of missing leaders; of tasks and quotas as far as it sees them; of nodes if it administers all namespaces.
#[utoipa::path(
    get, path = "/v1/alarms", tag = "overview", operation_id = "list_alarms", params(Where),
    responses((status = 200, description = "As the answering node sees it", body = Alarms), Refusals)
)]
pub(crate) async fn list(State(rest): State<Rest>, asker: Asker) -> Result<Response, Failure> {
    let (asker, router, mut found) = (asker.of_many(), rest.service.router(), AlarmCollector::default());
    let groups = router.all_shards().chain([GroupId::CLUSTER]);
    let leaderless = groups.filter(|group| router.shown_leader(*group).node.is_none()).count();
    if leaderless > 0 {
        let groups = counted(leaderless as u64, "group has", "groups have");
        found.raise(AlarmKind::NoLeader, None, format!("{groups} no leader: nothing is stored or fired there."));
    }
    if asker.session().caller.check(Right::Steer).is_ok() {
        found.check_cluster(&asker).await?;
    }
    if asker.session().caller.check(Right::See).is_ok() {
        let checked = timeout(ANSWERS_WITHIN, Box::pin(found.check_tasks(&asker, rest.service.now_ms()))).await;
        if !matches!(checked, Ok(Ok(()))) {
            found.raise(AlarmKind::Incomplete, None, "Not all shards have answered, so more may be wrong.".into());
        }
    }
    found.alarms.sort_by_key(|alarm| alarm.severity);
    Ok(ok(&Alarms { alarms: found.alarms }))
}
