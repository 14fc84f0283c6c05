//! Triggers a task: delivers it now instead of at its due time, or delivers a copy if it recurs.

use boomerang_base::blocking;
use boomerang_core::{GroupId, IdempotencyHash, TaskId};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{IdempotencyRow, TaskRow};
use boomerang_shard::Reply;
use boomerang_wire::proto::{TriggerTaskRequest, TriggerTaskResponse};

use super::{TargetTask, not_found, reserve_quota};
use crate::Service;
use crate::auth::sessions::Session;
use crate::operation::Pending;
use crate::problem::Problem;

/// How long a trigger's idempotency key is retained.
pub(crate) const TRIGGER_KEY_TTL_MS: u64 = 24 * 3_600_000;

fn to_response(
    id: TaskId,
    scheduled_time_ms: u64,
    duplicate: bool,
) -> Result<TriggerTaskResponse, Problem> {
    Ok(TriggerTaskResponse {
        task_id: id.to_string(),
        scheduled_time_ms,
        duplicate,
        ..Default::default()
    })
}

/// Looks up an earlier trigger with the same key, so that a repeated trigger consumes no quota.
/// Skipped if there are no quotas: the state machine then detects the duplicate.
fn earlier_trigger(
    service: &Service,
    group: GroupId,
    key: Option<IdempotencyHash>,
) -> Result<Option<IdempotencyRow>, Problem> {
    let Some(hash) = key.filter(|_| !service.quotas.is_empty()) else { return Ok(None) };
    let row: Option<IdempotencyRow> =
        blocking::in_place(|| Key::idempotency(group, hash).read(&service.node.store))?;
    Ok(row.filter(|row| row.expires_ms > service.node.clock.now_ms()))
}

pub(crate) async fn trigger(
    service: &Service,
    session: &Session,
    request: TriggerTaskRequest,
) -> Result<Pending<TriggerTaskResponse>, Problem> {
    let target = TargetTask::resolve(&service.node, session, &request.task_id).await?;
    let TargetTask { id, group, access_scope } = target;
    let key = (!request.idempotency_key.is_empty())
        .then(|| IdempotencyHash::for_trigger(session.caller.owner, &request.idempotency_key, id))
        .transpose()?;
    if let Some(earlier) = earlier_trigger(service, group, key)? {
        return Ok(Box::pin(async move { to_response(earlier.id, earlier.due_ms, true) }));
    }
    // Triggering a recurring task creates a one-off copy, which counts against the quota.
    let copy_usage =
        |task: &TaskRow| if task.is_recurring() { (1, task.payload.size()) } else { (0, 0) };
    let reservation = reserve_quota(service, &target, copy_usage).await?;
    let idempotency = key.map(|hash| (hash, TRIGGER_KEY_TTL_MS));
    let reply =
        service.node.propose(group, Proposal::Trigger { id, access_scope, idempotency }).await;
    Ok(Box::pin(async move {
        let _reservation = reservation;
        match reply.await? {
            Reply::Triggered { id, due_ms } => to_response(id, due_ms, false),
            Reply::AlreadyTriggered { id, due_ms } => to_response(id, due_ms, true),
            Reply::NotFound => Err(not_found(id)),
            Reply::TooLate { occurrence, attempt } => {
                Err(Problem::too_late(occurrence, attempt, "nothing was changed"))
            }
            other => unreachable!("unexpected reply to a trigger: {other:?}"),
        }
    }))
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{GetTaskRequest, Task};

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, assert_problem,
        local_task, unknown_id,
    };

    fn trigger(task_id: impl Into<String>) -> TriggerTaskRequest {
        TriggerTaskRequest { task_id: task_id.into(), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn trigger_reschedules_one_off_task_and_copies_recurring_task() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        let triggered = fixture.call(&fixture.client(), trigger(&id)).await.unwrap();
        assert_eq!(triggered.task_id, id, "a one-off task should keep its ID");
        assert!(
            triggered.scheduled_time_ms.abs_diff(fixture.node.clock.now_ms()) < 1_000,
            "{triggered:?}"
        );
        let recurring = Task { repeat_interval_ms: 3_600_000, ..local_task() };
        let id = fixture.call(&fixture.client(), recurring).await.unwrap().task_id;
        let triggered = fixture.call(&fixture.client(), trigger(&id)).await.unwrap();
        assert_ne!(triggered.task_id, id, "a recurring task should be copied");
        let original = GetTaskRequest { task_id: id, history: false, ..Default::default() };
        let original = fixture.call(&fixture.client(), original).await.unwrap().task.unwrap();
        assert!(original.expiration_ms > triggered.scheduled_time_ms + 3_000_000, "{original:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn idempotency_key_triggers_each_task_once() {
        let fixture = TestNode::start().await;
        for _ in 0..2 {
            let recurring = Task { repeat_interval_ms: 3_600_000, ..local_task() };
            let id = fixture.call(&fixture.client(), recurring).await.unwrap().task_id;
            let trigger_with_key = async |key: &str| {
                let request = TriggerTaskRequest { idempotency_key: key.into(), ..trigger(&id) };
                fixture.call(&fixture.client(), request).await.unwrap()
            };
            let first = trigger_with_key("one").await;
            assert!(!first.duplicate, "the key should be new for this task: {first:?}");
            assert_eq!(
                trigger_with_key("one").await,
                TriggerTaskResponse { duplicate: true, ..first.clone() }
            );
            assert_ne!(
                trigger_with_key("two").await.task_id,
                first.task_id,
                "a different key should trigger another delivery"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn trigger_errors_have_expected_codes() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), trigger(&id)).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.client(), trigger("seven")).await,
            Code::InvalidRequest,
            "task_id",
        );
        assert_problem(
            "unknown ID",
            &fixture.expect_rejection(&fixture.client(), trigger(unknown_id(LOCAL_SHARD))).await,
            Code::NotFound,
            "not found",
        );
        let in_flight = fixture.create_and_dispatch(ReceiverBehavior::Hang).await;
        assert_problem(
            "in flight",
            &fixture.expect_rejection(&fixture.client(), trigger(&in_flight)).await,
            Code::TooLate,
            "nothing was changed",
        );
        fixture.set_disk_low();
        assert_problem(
            "low disk",
            &fixture.expect_rejection(&fixture.client(), trigger(&id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        fixture.set_disk_ok();
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), trigger(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
        let fixture = TestNode::start().await.with_another_node();
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), trigger(unknown_id(REMOTE_SHARD))).await,
            Code::NotLeader,
            "shard 1",
        );
    }
}
