//! Pauses or resumes a task.

use boomerang_base::events::EventType;
use boomerang_dispatch::propose::Proposal;
use boomerang_shard::Reply;
use boomerang_wire::proto::{PauseTaskRequest, PauseTaskResponse};

use super::{ChangeEvent, TargetTask, not_found};
use crate::Service;
use crate::auth::sessions::Session;
use crate::operation::Pending;
use crate::problem::Problem;
use crate::tasks::planning::resume_plan;

const NOTE_BYTES_MAX: usize = 1_024;

pub(crate) async fn pause(
    service: &Service,
    session: &Session,
    request: PauseTaskRequest,
) -> Result<Pending<PauseTaskResponse>, Problem> {
    let PauseTaskRequest { task_id, paused, note } = request;
    let node = service.node.clone();
    let target = TargetTask::resolve(&node, session, &task_id).await?;
    let plan = match note.len() {
        _ if !paused => Box::pin(resume_plan(&node, &target)).await?,
        0..=NOTE_BYTES_MAX => None,
        _ => return Err(Problem::invalid(format!("note: must be at most {NOTE_BYTES_MAX} bytes"))),
    };
    let TargetTask { id, group, access_scope } = target;
    let event_type = if paused { EventType::Paused } else { EventType::Resumed };
    let event = ChangeEvent::prepare(&node, session, event_type, group, id);
    let note = (paused && !note.is_empty()).then(|| note.into_boxed_str());
    let reply = node.propose(group, Proposal::Pause { id, access_scope, paused, note, plan }).await;
    Ok(Box::pin(async move {
        let mut response = PauseTaskResponse { paused, ..Default::default() };
        match reply.await? {
            Reply::Paused { in_flight } => {
                (response.occurrence_in_flight, response.attempt_in_flight) = in_flight.unzip();
            }
            Reply::Resumed { due_ms } => response.scheduled_time_ms = due_ms,
            Reply::NotFound => return Err(not_found(id)),
            other => unreachable!("unexpected reply to a pause or resume: {other:?}"),
        }
        event.emit(&node, response.scheduled_time_ms);
        Ok(response)
    }))
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, assert_problem,
        unknown_id,
    };

    fn pause(task_id: impl Into<String>) -> PauseTaskRequest {
        PauseTaskRequest { task_id: task_id.into(), paused: true, ..Default::default() }
    }

    fn resume(task_id: impl Into<String>) -> PauseTaskRequest {
        PauseTaskRequest { paused: false, ..pause(task_id) }
    }

    #[tokio::test(start_paused = true)]
    async fn paused_task_has_no_due_time_until_resumed() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), pause(&id)).await,
            Code::NotFound,
            "not found",
        );
        let paused = fixture.call(&fixture.client(), pause(&id)).await.unwrap();
        assert_eq!((paused.scheduled_time_ms, paused.attempt_in_flight), (0, None));
        let resumed = fixture.call(&fixture.admin(), resume(&id)).await.unwrap();
        assert!(resumed.scheduled_time_ms > fixture.node.clock.now_ms(), "{resumed:?}");
        assert_problem(
            "unknown ID",
            &fixture.expect_rejection(&fixture.client(), pause(unknown_id(LOCAL_SHARD))).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.client(), pause("seven")).await,
            Code::InvalidRequest,
            "task_id",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn pause_reports_in_flight_attempt() {
        let fixture = TestNode::start().await;
        let id = fixture.create_and_dispatch(ReceiverBehavior::Hang).await;
        let paused = fixture.call(&fixture.client(), pause(&id)).await.unwrap();
        let in_flight = paused.occurrence_in_flight.zip(paused.attempt_in_flight);
        assert_eq!(in_flight, Some((0, 1)), "the pause should report the in-flight attempt");
    }

    #[tokio::test(start_paused = true)]
    async fn full_disk_rejects_and_hung_disk_leaves_outcome_unknown() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        fixture.set_disk_full();
        assert_problem(
            "full disk",
            &fixture.expect_rejection(&fixture.client(), pause(&id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = TestNode::start().await.with_another_node();
        let id = fixture.create_task().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), pause(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), pause(unknown_id(REMOTE_SHARD))).await,
            Code::NotLeader,
            "shard 1",
        );
    }
}
