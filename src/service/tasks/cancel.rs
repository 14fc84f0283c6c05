//! Cancels a task.

use std::sync::Arc;

use boomerang_base::events::What;
use boomerang_dispatch::propose::{Admission, Ask, Refused};
use boomerang_shard::Reply;
use boomerang_wire::proto::{CancellationRequest, CancellationResponse};

use super::{ChangeEvent, Wanted, not_found};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for CancellationRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let mut admission = node.proposer.admission();
        cancel(node, &session, &self.task_id, &mut admission, respond).await;
        admission.send();
    }
}

/// `respond` is called once.
pub(crate) async fn cancel(
    node: &Arc<Node>,
    session: &Session,
    id: &str,
    admission: &mut Admission<'_>,
    respond: impl FnOnce(Result<CancellationResponse, Problem>) + Send + 'static,
) {
    let Wanted { id, group, reach } = match Wanted::of(node, session, id).await {
        Ok(wanted) => wanted,
        Err(problem) => return respond(Err(problem)),
    };
    let (metrics, clock) = (node.metrics.clone(), node.clock.clone());
    let told = ChangeEvent::about(node, session, What::Cancelled, group, id);
    let reply = move |result: Result<Reply, Refused>| {
        respond(match result {
            Ok(Reply::Cancelled) => {
                metrics.cancellations.inc();
                told.done(clock.now_ms(), 0, &metrics);
                Ok(CancellationResponse::default())
            }
            Ok(Reply::NotFound) => Err(not_found(id)),
            Ok(Reply::TooLate { occurrence, attempt }) => {
                told.done(clock.now_ms(), 0, &metrics);
                Err(Problem::too_late(occurrence, attempt, "nothing follows it"))
            }
            Ok(other) => unreachable!("a cancellation is never answered with {other:?}"),
            Err(refused) => Err(refused.into()),
        });
    };
    admission.put(group, Ask::Cancel { id, reach }, Box::new(reply)).await;
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{DISK, ELSEWHERE, HERE, Receivers, TestNode, check, in_an_hour, nobodys};

    fn cancel(task_id: impl Into<String>) -> CancellationRequest {
        CancellationRequest { task_id: task_id.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_cancelled_by_its_owner_or_an_administrator_once() {
        let rig = TestNode::start().await;
        for owner in [rig.client(), rig.admin()] {
            let id = rig.register().await;
            check("a stranger", &rig.refusal(&rig.stranger(), cancel(&id)).await, Code::NotFound, "is not known");
            rig.ask(&owner, cancel(&id)).await.unwrap();
            check("twice", &rig.refusal(&owner, cancel(&id)).await, Code::NotFound, &id);
        }
        check("nobody's", &rig.refusal(&rig.admin(), cancel(nobodys(HERE))).await, Code::NotFound, "is not known");
        check("no id", &rig.refusal(&rig.admin(), cancel("seven")).await, Code::InvalidRequest, "task_id");
    }

    #[tokio::test(start_paused = true)]
    async fn it_is_too_late_while_an_attempt_is_out() {
        let rig = TestNode::start().await;
        let id = rig.register_and_send(Receivers::Hang).await;
        let refusal = rig.refusal(&rig.client(), cancel(&id)).await;
        check("out", &refusal, Code::TooLate, "attempt 1 of occurrence 0 may be out; nothing follows it");
        assert_eq!(refusal.detail.unwrap().attempt, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn it_is_done_while_merges_are_behind_and_new_tasks_are_refused() {
        let rig = TestNode::start().await;
        let id = rig.register().await;
        rig.node.cluster.groups().set_merges_behind(true);
        let refusal = rig.refusal(&rig.client(), in_an_hour()).await;
        check("a new task", &refusal, Code::Overloaded, "faster than it merges");
        rig.ask(&rig.client(), cancel(&id)).await.unwrap();
        rig.node.cluster.groups().set_merges_behind(false);
        rig.register().await;
    }

    #[tokio::test(start_paused = true)]
    async fn it_is_done_on_a_low_disk_refused_on_a_full_one_and_nobody_knows_on_one_that_hangs() {
        let rig = TestNode::start().await;
        let (id, other) = (rig.register().await, rig.register().await);
        rig.let_disk_run_low();
        rig.ask(&rig.client(), cancel(&id)).await.unwrap();
        rig.let_disk_run_full();
        check("full", &rig.refusal(&rig.client(), cancel(&other)).await, Code::Overloaded, DISK);
        let rig = TestNode::start().await;
        let id = rig.register().await;
        rig.hang_disk();
        check("hangs", &rig.refusal(&rig.client(), cancel(&id)).await, Code::MaybeDone, "may have been");
    }

    #[tokio::test(start_paused = true)]
    async fn who_leads_it_is_named() {
        let rig = TestNode::start().await.with_another_node();
        check(
            "led elsewhere",
            &rig.refusal(&rig.client(), cancel(nobodys(ELSEWHERE))).await,
            Code::NotLeader,
            "shard 1",
        );
    }
}
