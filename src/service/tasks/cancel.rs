//! Cancels a task.

use std::sync::Arc;

use boomerang_base::events::EventType;
use boomerang_dispatch::propose::{Admission, Proposal, ProposeError};
use boomerang_shard::Reply;
use boomerang_wire::proto::{CancellationRequest, CancellationResponse, TaskState};

use super::finished::Ending;
use super::{ChangeEvent, TargetTask, finished};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::Respond;
use crate::problem::Problem;

pub(crate) async fn cancel(
    service: &Service,
    session: Arc<Session>,
    request: CancellationRequest,
    respond: Respond<CancellationResponse>,
) {
    let mut admission = service.node.proposer.admission();
    propose_cancellation(&service.node, &session, &request.task_id, &mut admission, respond).await;
    admission.send();
}

/// Adds the cancellation to `admission`, a batch of proposals that the caller must then send. Calls
/// `respond` exactly once.
pub(super) async fn propose_cancellation(
    node: &Arc<Node>,
    session: &Session,
    id: &str,
    admission: &mut Admission<'_>,
    respond: impl FnOnce(Result<CancellationResponse, Problem>) + Send + 'static,
) {
    let target = match TargetTask::resolve(node, session, id).await {
        Ok(target) => target,
        Err(problem) => return respond(Err(problem)),
    };
    let TargetTask { id, group, access_scope } = target;
    let event = ChangeEvent::prepare(node, session, EventType::Cancelled, group, id);
    let node = node.clone();
    let reply = move |result: Result<Reply, ProposeError>| {
        let in_flight = match result {
            Ok(Reply::Cancelled) => {
                node.metrics.cancellations.inc();
                None
            }
            Ok(Reply::TooLate { occurrence, attempt }) => Some((occurrence, attempt)),
            Ok(Reply::NotFound) => {
                // Spawned, so that the read does not delay the shard's other replies.
                let look_up = finished::look_up(node, target);
                return drop(tokio::spawn(async { respond(look_up.await.and_then(repeated)) }));
            }
            Ok(other) => unreachable!("unexpected reply to a cancellation: {other:?}"),
            Err(error) => return respond(Err(error.into())),
        };
        event.emit(&node, 0);
        respond(Ok(cancelled(in_flight)));
    };
    admission.put(group, Proposal::Cancel { id, access_scope }, Box::new(reply)).await;
}

/// `in_flight` is the occurrence and attempt that may have been delivered.
fn cancelled(in_flight: Option<(u64, u32)>) -> CancellationResponse {
    let (occurrence, attempt) = in_flight.unzip();
    CancellationResponse {
        state: TaskState::Cancelled.into(),
        in_flight: in_flight.is_some(),
        occurrence,
        attempt,
        ..Default::default()
    }
}

/// The result of cancelling a task that has already finished.
fn repeated(task: Ending) -> Result<CancellationResponse, Problem> {
    match task.state {
        TaskState::Cancelled => {
            Ok(CancellationResponse { duplicate: true, ..cancelled(task.interrupted_attempt) })
        }
        _ => Err(task.too_late()),
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, assert_problem,
        local_task, unknown_id,
    };

    fn cancel(task_id: impl Into<String>) -> CancellationRequest {
        CancellationRequest { task_id: task_id.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn owner_or_admin_cancels_task_repeatedly() {
        let fixture = TestNode::start().await;
        for owner in [fixture.client(), fixture.admin()] {
            let id = fixture.create_task().await;
            assert_problem(
                "another client",
                &fixture.expect_rejection(&fixture.other_client(), cancel(&id)).await,
                Code::NotFound,
                "not found",
            );
            for duplicate in [false, true] {
                let response = fixture.call(&owner, cancel(&id)).await.unwrap();
                assert_eq!(response, CancellationResponse { duplicate, ..cancelled(None) });
            }
            let rejection = fixture.expect_rejection(&fixture.other_client(), cancel(&id)).await;
            assert_problem("another client, afterwards", &rejection, Code::NotFound, &id);
        }
        assert_problem(
            "unknown ID",
            &fixture.expect_rejection(&fixture.admin(), cancel(unknown_id(LOCAL_SHARD))).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.admin(), cancel("seven")).await,
            Code::InvalidRequest,
            "task_id",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn cancel_reports_the_attempt_in_flight() {
        let fixture = TestNode::start().await;
        let id = fixture.create_and_dispatch(ReceiverBehavior::Hang).await;
        for duplicate in [false, true] {
            let response = fixture.call(&fixture.client(), cancel(&id)).await.unwrap();
            assert_eq!(response, CancellationResponse { duplicate, ..cancelled(Some((0, 1))) });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cancel_is_too_late_for_a_failed_task() {
        let fixture = TestNode::start().await;
        let dead_letter_id = fixture.create_dead_letter().await;
        let id = dead_letter_id.split_once('@').unwrap().0;
        let rejection = fixture.expect_rejection(&fixture.client(), cancel(id)).await;
        assert_problem("failed", &rejection, Code::TooLate, "with state failed");
    }

    #[tokio::test(start_paused = true)]
    async fn compaction_backlog_rejects_new_tasks_but_allows_cancel() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        fixture.node.cluster.groups().disks().set_compaction_behind(true);
        let rejection = fixture.expect_rejection(&fixture.client(), local_task()).await;
        assert_problem(
            "a new task",
            &rejection,
            Code::Overloaded,
            "compaction on this node is behind",
        );
        fixture.call(&fixture.client(), cancel(&id)).await.unwrap();
        fixture.node.cluster.groups().disks().set_compaction_behind(false);
        fixture.create_task().await;
    }

    #[tokio::test(start_paused = true)]
    async fn cancel_succeeds_on_low_disk_fails_on_full_and_is_unknown_on_hung() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        let second_id = fixture.create_task().await;
        fixture.set_disk_low();
        fixture.call(&fixture.client(), cancel(&id)).await.unwrap();
        fixture.set_disk_full();
        assert_problem(
            "full",
            &fixture.expect_rejection(&fixture.client(), cancel(&second_id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), cancel(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn not_leader_error_names_the_shard() {
        let fixture = TestNode::start().await.with_another_node();
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), cancel(unknown_id(REMOTE_SHARD))).await,
            Code::NotLeader,
            "shard 1",
        );
    }
}
