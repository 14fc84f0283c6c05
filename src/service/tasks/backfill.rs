//! Delivers past occurrences of a recurring task again.

use boomerang_base::blocking;
use boomerang_core::Invalid;
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::TaskRow;
use boomerang_shard::{CHILD_TASKS_MAX, NewTimetable, Reply, first_cursor, past_occurrences};
use boomerang_wire::proto::{BackfillTaskRequest, BackfillTaskResponse};

use super::{TargetTask, not_found, reserve_quota};
use crate::Service;
use crate::auth::sessions::Session;
use crate::operation::Pending;
use crate::problem::Problem;
use crate::quotas::QuotaReservation;
use crate::tasks::planning::backfill_plan;

pub(crate) async fn backfill(
    service: &Service,
    session: &Session,
    request: BackfillTaskRequest,
) -> Result<Pending<BackfillTaskResponse>, Problem> {
    let (TargetTask { id, group, access_scope }, reservation, plan) =
        prepare(service, session, &request).await?;
    let (timetable, planned) = plan.unzip();
    if planned == Some(0) {
        return Ok(Box::pin(async { Ok(BackfillTaskResponse::default()) }));
    }
    let BackfillTaskRequest { from_ms, until_ms, .. } = request;
    let proposal = Proposal::Backfill { id, access_scope, from_ms, until_ms, timetable };
    let reply = service.node.propose(group, proposal).await;
    Ok(Box::pin(async move {
        let _reservation = reservation;
        let occurrences = match reply.await? {
            Reply::Backfilled { occurrences } => {
                occurrences.try_into().expect("at most 100 occurrences")
            }
            Reply::Done => planned.unwrap_or(0),
            Reply::NotFound => return Err(not_found(id)),
            Reply::InvalidChange(reason) => return Err(reason.into()),
            other => unreachable!("unexpected reply to a backfill: {other:?}"),
        };
        Ok(BackfillTaskResponse { occurrences, ..Default::default() })
    }))
}

/// Resolves the task and reserves quota for the backfill. Past occurrences are delivered by child
/// tasks, which count against the quota. A task without a timetable gets one child task per
/// occurrence. A task with a timetable gets one child task for all of them, and the child's
/// timetable and occurrence count are returned too.
async fn prepare(
    service: &Service,
    session: &Session,
    request: &BackfillTaskRequest,
) -> Result<(TargetTask, Option<QuotaReservation>, Option<(Box<NewTimetable>, u32)>), Problem> {
    if request.until_ms < request.from_ms {
        return Err(Invalid::new("until_ms: must not be before from_ms").into());
    }
    let target = TargetTask::resolve(&service.node, session, &request.task_id).await?;
    if let Some(plan) =
        Box::pin(backfill_plan(&service.node, &target, request.from_ms, request.until_ms)).await?
    {
        let reservation = reserve_quota(service, &target, |task| (1, task.counted_bytes())).await?;
        return Ok((target, reservation, Some(plan)));
    }
    let cursor =
        blocking::in_place(|| Key::cursor(target.group, target.id).read(&service.node.store))?;
    let child_task_usage = |task: &TaskRow| {
        let cursor = cursor.unwrap_or_else(|| first_cursor(task));
        match past_occurrences(task, &cursor, request.from_ms, request.until_ms)
            .map_or(0, Iterator::count)
        {
            count if count <= CHILD_TASKS_MAX => (count, count * task.payload.size()),
            // The shard rejects this many occurrences regardless of quota, with a more specific
            // error.
            _ => (0, 0),
        }
    };
    let reservation = reserve_quota(service, &target, child_task_usage).await?;
    Ok((target, reservation, None))
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::Task;

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, LOCAL_SHARD, REMOTE_SHARD, TestNode, assert_problem, local_task,
        unknown_id,
    };

    #[tokio::test(start_paused = true)]
    async fn backfill_requires_recurring_task_and_valid_range() {
        let fixture = TestNode::start().await;
        let backfill =
            |task_id: String, from_ms, until_ms| BackfillTaskRequest { task_id, from_ms, until_ms };
        let one_time_id = fixture.create_task().await;
        let recurring = Task { repeat_interval_ms: 3_600_000, ..local_task() };
        let id = fixture.call(&fixture.client(), recurring).await.unwrap().task_id;
        let response =
            fixture.call(&fixture.client(), backfill(id.clone(), 0, u64::MAX)).await.unwrap();
        assert_eq!(
            response.occurrences, 0,
            "a task that was never due should have nothing to backfill"
        );
        for (name, request, code, text) in [
            ("once", backfill(one_time_id, 0, 9), Code::InvalidRequest, "is due once"),
            (
                "reversed range",
                backfill(id, 9, 0),
                Code::InvalidRequest,
                "until_ms: must not be before",
            ),
            ("unknown ID", backfill(unknown_id(LOCAL_SHARD), 0, 9), Code::NotFound, "not found"),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&fixture.client(), request).await,
                code,
                text,
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn past_occurrence_is_delivered_again() {
        let fixture = TestNode::start().await;
        let recurring = Task { repeat_interval_ms: 3_600_000, delay_ms: 1, ..local_task() };
        let task_id = fixture.call(&fixture.client(), recurring).await.unwrap().task_id;
        fixture.wait_for_attempts(1).await;
        let request =
            BackfillTaskRequest { task_id, from_ms: 0, until_ms: fixture.node.clock.now_ms() };
        let mut backfilled = 0;
        // The occurrence can be backfilled once it is settled, shortly after it is acknowledged.
        while backfilled == 0 {
            backfilled =
                fixture.call(&fixture.client(), request.clone()).await.unwrap().occurrences;
        }
        assert_eq!(backfilled, 1);
        fixture.wait_for_attempts(2).await;
    }

    #[tokio::test(start_paused = true)]
    async fn full_disk_rejects_and_hung_disk_leaves_outcome_unknown() {
        let fixture = TestNode::start().await;
        let recurring = Task { repeat_interval_ms: 3_600_000, ..local_task() };
        let id = fixture.call(&fixture.client(), recurring).await.unwrap().task_id;
        let backfill = |task_id: &str| BackfillTaskRequest {
            task_id: task_id.into(),
            from_ms: 0,
            until_ms: 9,
        };
        fixture.set_disk_full();
        assert_problem(
            "full",
            &fixture.expect_rejection(&fixture.client(), backfill(&id)).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        fixture.set_disk_ok();
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), backfill(&id)).await,
            Code::MaybeDone,
            "may have been",
        );
        let fixture = TestNode::start().await.with_another_node();
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), backfill(&unknown_id(REMOTE_SHARD))).await,
            Code::NotLeader,
            "shard 1",
        );
    }
}
