//! Returns a task and, on request, its latest attempts and the history of its occurrences.

use boomerang_core::Permission;
use boomerang_schema::keys::Key;
use boomerang_wire::proto::{GetTaskRequest, GetTaskResponse, TaskDetails};

use super::history::History;
use super::{attempts, details, finished, not_found, resolve_task};
use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;
use crate::routing::pages::page_bytes;

pub(crate) async fn get(
    service: &Service,
    session: &Session,
    request: GetTaskRequest,
) -> Result<GetTaskResponse, Problem> {
    let node = &service.node;
    let (id, group) = resolve_task(node, session, &request.task_id).await?;
    let access_scope = session.caller.access_scope(Permission::Read);
    let history =
        History { node, access_scope, group, id, current_occurrence: None, kept: Vec::new() };
    let response = node.read_record(session.caller.holder(), || read(history, &request)).await;
    // If the slot is migrating, rows may be missing here, so check ownership before trusting the
    // reads.
    node.check_still_owned(group, id.slot())?;
    response
}

fn read(mut history: History<'_>, request: &GetTaskRequest) -> Result<GetTaskResponse, Problem> {
    let History { node, access_scope, group, id, .. } = history;
    let mut task = read_unfinished(&mut history)?;
    if task.is_none() {
        task = match finished::read(node, access_scope, group, id)? {
            // The task may have been retried between the two reads.
            None => read_unfinished(&mut history)?,
            found => found,
        };
    }
    let mut response = GetTaskResponse { task, ..Default::default() };
    if request.attempts && response.task.is_some() {
        response.attempts = attempts::latest(&history)?;
    }
    if request.history {
        let bytes_max = page_bytes(node).saturating_sub(prost::Message::encoded_len(&response));
        (response.history, response.next_history_token) = history.page(request, bytes_max)?;
    }
    if response.task.is_none() && response.history.is_empty() && request.history_token.is_empty() {
        return Err(not_found(id));
    }
    Ok(response)
}

/// Also sets `history.current_occurrence` and `history.kept`.
fn read_unfinished(history: &mut History<'_>) -> Result<Option<TaskDetails>, Problem> {
    let History { node, access_scope, group, id, .. } = *history;
    // Hide workflow tasks: the payload of a step may contain a callback token.
    let Some((task, cursor)) =
        boomerang_shard::read_task(&node.store, group, id)?.filter(|(task, _)| {
            access_scope.contains(task.owner) && task.kind.workflow_kind().is_none()
        })
    else {
        return Ok(None);
    };
    if task.timetable().is_some_and(|timetable| timetable.backfills.is_none()) {
        history.current_occurrence = Some(cursor.occurrence);
    }
    if let Some(schedule) = task.schedule
        && let Some(row) = Key::schedule_history(group, schedule.name).read(&node.store)?
    {
        history.kept = row.outcomes;
    }
    let found = boomerang_shard::read_payload(&node.store, group, id, (task, cursor))?;
    found.map(|found| details(node, group, id, found)).transpose()
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::occurrence::Outcome;
    use boomerang_wire::proto::{CancellationRequest, TaskState};

    use super::*;
    use crate::test_util::{
        HOUR_MS, LOCAL_SHARD, REMOTE_SHARD, ReceiverBehavior, TestNode, assert_problem, local_task,
        unknown_id,
    };

    fn get(task_id: impl Into<String>) -> GetTaskRequest {
        GetTaskRequest { task_id: task_id.into(), history: true, ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn owner_and_admin_can_read_task() {
        let fixture = TestNode::start().await;
        let id = fixture.create_task().await;
        for session in [fixture.client(), fixture.admin()] {
            let task = fixture.call(&session, get(&id)).await.unwrap().task.unwrap();
            assert_eq!((task.payload, task.version), (local_task().payload, 1));
            assert_eq!(
                (task.client_id.as_str(), task.state),
                ("orders", TaskState::Scheduled.into())
            );
        }
        // Not found rather than forbidden, so other clients cannot learn that the task exists.
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), get(&id)).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "unknown ID",
            &fixture.expect_rejection(&fixture.admin(), get(unknown_id(LOCAL_SHARD))).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.admin(), get("seven")).await,
            Code::InvalidRequest,
            "task_id",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn finished_task_returns_its_history() {
        let fixture = TestNode::start().await;
        let in_flight = fixture.create_and_dispatch(ReceiverBehavior::Hang).await;
        let task = fixture.call(&fixture.client(), get(&in_flight)).await.unwrap().task.unwrap();
        assert_eq!(task.state(), TaskState::Running);
        let dead_letter_id = fixture.create_dead_letter().await;
        let id = dead_letter_id.split_once('@').unwrap().0;
        let found = fixture.call(&fixture.client(), get(id)).await.unwrap();
        let outcomes: Vec<i32> =
            found.history.iter().map(|occurrence| occurrence.outcome).collect();
        let state = found.task.unwrap().state();
        assert_eq!((state, outcomes), (TaskState::Failed, vec![Outcome::Failed.into()]));
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), get(id)).await,
            Code::NotFound,
            "not found",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn history_is_found_when_the_clock_is_behind_the_shard() {
        let fixture = TestNode::start().await;
        fixture.advance_shard_time(48 * HOUR_MS).await;
        let task_id = fixture.create_task().await;
        fixture
            .call(&fixture.client(), CancellationRequest { task_id: task_id.clone() })
            .await
            .unwrap();
        let found = fixture.call(&fixture.client(), get(task_id)).await.unwrap();
        assert_eq!(
            found.history.iter().map(|entry| entry.outcome()).collect::<Vec<_>>(),
            [Outcome::Cancelled]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_shard_leader_serves_reads() {
        let fixture = TestNode::start().await.with_another_node();
        let id = fixture.create_task().await;
        fixture.call(&fixture.client(), get(&id)).await.unwrap();
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), get(unknown_id(REMOTE_SHARD))).await,
            Code::NotLeader,
            "shard 1",
        );
    }
}
