//! Retries a failed task, by replaying its dead letter under the same task ID.

use boomerang_base::blocking;
use boomerang_core::{DeadLetterId, TaskId};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_shard::Reply;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{RetryTaskRequest, RetryTaskResponse, TaskState};

use super::{TargetTask, current_state, not_found};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::Pending;
use crate::problem::Problem;

pub(crate) async fn retry(
    service: &Service,
    session: &Session,
    request: RetryTaskRequest,
) -> Result<Pending<RetryTaskResponse>, Problem> {
    let node = service.node.clone();
    let target = TargetTask::resolve(&node, session, &request.task_id).await?;
    let reply = node.propose(target.group, blocking::in_place(|| proposal(&node, &target))?).await;
    Ok(Box::pin(async move {
        match reply.await? {
            Reply::Replayed { .. } => Ok(RetryTaskResponse {
                state: TaskState::Queued.into(),
                due_ms: node.clock.now_ms(),
                ..Default::default()
            }),
            Reply::NotFound => Err(conflict(
                target.id,
                "it has no dead letter of its own; for a recurring task, replay the dead letters \
                 of its occurrences, and otherwise create the task again",
            )),
            Reply::KeyHeld { id } => {
                Err(conflict(target.id, &format!("task {id} now holds its key")))
            }
            other => unreachable!("unexpected reply to a retry: {other:?}"),
        }
    }))
}

fn conflict(id: TaskId, reason: &str) -> Problem {
    Problem::new(Code::Conflict, format!("task {id} cannot be retried: {reason}"))
}

fn proposal(node: &Node, target: &TargetTask) -> Result<Proposal, Problem> {
    let TargetTask { id, group, access_scope } = *target;
    let found = current_state(node, access_scope, group, id);
    node.check_still_owned(group, id.slot())?;
    let (state, died_ms) = found?.ok_or_else(|| not_found(id))?;
    if state != TaskState::Failed {
        let state = state.as_str_name().to_lowercase();
        return Err(conflict(id, &format!("its state is {state}, not failed")));
    }
    let dead_letter_id = DeadLetterId { died_ms, task: id };
    let row = node.store.get_state(&Key::dead_letter(group, dead_letter_id))?;
    Ok(Proposal::Replay {
        dead_letter_id,
        access_scope,
        payload_bytes: row.map_or(0, |row| row.len()),
        edited_payload: None,
        is_retry: true,
    })
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::{
        GetTaskRequest, ListTasksRequest, PurgeDeadLettersRequest, ReplayDeadLettersRequest, Task,
    };

    use super::*;
    use crate::test_util::{ReceiverBehavior, TestNode, assert_problem, unrouted_task};

    fn retry(id: &str) -> RetryTaskRequest {
        RetryTaskRequest { task_id: id.to_owned() }
    }

    async fn wait_for_state(fixture: &TestNode, id: &str, state: TaskState) {
        let get = GetTaskRequest { task_id: id.into(), ..Default::default() };
        let has_state = async || {
            let task = fixture.call(&fixture.client(), get.clone()).await.unwrap().task;
            task.filter(|task| task.state() == state)
        };
        fixture.wait_until(state.as_str_name(), has_state).await;
    }

    async fn failed_task(fixture: &TestNode, key: &str) -> String {
        fixture.set_receiver_behavior(ReceiverBehavior::Reject);
        let task = Task { delay_ms: 1, key: key.into(), ..unrouted_task() };
        let id = fixture.call(&fixture.client(), task).await.unwrap().task_id;
        wait_for_state(fixture, &id, TaskState::Failed).await;
        id
    }

    #[tokio::test(start_paused = true)]
    async fn retried_task_keeps_its_id_and_is_listed_once() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let id = failed_task(&fixture, "").await;
        let rejection = fixture.expect_rejection(&fixture.other_client(), retry(&id)).await;
        assert_problem("another client", &rejection, Code::NotFound, "not found");
        fixture.call(&fixture.client(), retry(&id)).await.unwrap();
        wait_for_state(&fixture, &id, TaskState::Failed).await;
        fixture.set_receiver_behavior(ReceiverBehavior::Wait);
        fixture.call(&fixture.client(), retry(&id)).await.unwrap();
        fixture.wait_for_attempts(3).await;
        wait_for_state(&fixture, &id, TaskState::Running).await;
        let rejection = fixture.expect_rejection(&fixture.client(), retry(&id)).await;
        assert_problem("unfinished", &rejection, Code::Conflict, "its state is running");
        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        wait_for_state(&fixture, &id, TaskState::Succeeded).await;
        assert_eq!(fixture.dead_letters().await, []);
        for (state, count) in [(TaskState::Unspecified, 1), (TaskState::Failed, 0)] {
            let state = state.into();
            let list = ListTasksRequest { state, ..Default::default() };
            assert_eq!(fixture.call(&fixture.client(), list).await.unwrap().tasks.len(), count);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retry_needs_the_dead_letter_and_the_key() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let id = failed_task(&fixture, "").await;
        let purge = PurgeDeadLettersRequest { all: true, ..Default::default() };
        fixture.call(&fixture.client(), purge).await.unwrap();
        let rejection = fixture.expect_rejection(&fixture.client(), retry(&id)).await;
        assert_problem("purged", &rejection, Code::Conflict, "no dead letter");

        let id = failed_task(&fixture, "k").await;
        fixture.call(&fixture.client(), Task { key: "k".into(), ..unrouted_task() }).await.unwrap();
        let rejection = fixture.expect_rejection(&fixture.client(), retry(&id)).await;
        assert_problem("key is held", &rejection, Code::Conflict, "holds its key");
        let replay = ReplayDeadLettersRequest { all: true, ..Default::default() };
        let replayed = fixture.call(&fixture.client(), replay).await.unwrap().replayed;
        let new_id = &replayed[0].task_id;
        assert!(!new_id.is_empty() && *new_id != id, "a replay should get a new ID: {replayed:?}");
    }
}
