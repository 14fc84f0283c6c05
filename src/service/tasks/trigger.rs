//! Has a task delivered now.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_dispatch::propose::{Ask, Refused};
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::{DedupRow, TaskRow};
use boomerang_shard::Reply;
use boomerang_task::{DedupHash, GroupId, TaskId};
use boomerang_wire::proto::{TriggerTaskRequest, TriggerTaskResponse};

use super::{Wanted, not_found, room_for};
use crate::auth::sessions::Session;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::tasks::TaskService;

/// Time for which the key of a trigger is remembered.
pub(crate) const TRIGGER_KEY_TTL_MS: u64 = 24 * 3_600_000;

fn due(id: TaskId, scheduled_time_ms: u64, duplicate: bool) -> Result<TriggerTaskResponse, Problem> {
    Ok(TriggerTaskResponse { task_id: id.to_string(), scheduled_time_ms, duplicate, ..Default::default() })
}

/// What is stored under the key already, where there are quotas: a repeated trigger must use up none. Otherwise `apply` finds it.
fn known(service: &TaskService, group: GroupId, key: Option<DedupHash>) -> Result<Option<DedupRow>, Problem> {
    let Some(hash) = key.filter(|_| !service.quotas.are_none()) else { return Ok(None) };
    let row: Option<DedupRow> = blocking::in_place(|| get_row(&service.node.store, &Key::dedup(group, hash)))?;
    Ok(row.filter(|row| row.expires_ms > service.node.clock.now_ms()))
}

impl Operation<TaskService> for TriggerTaskRequest {
    async fn here(self, service: &Arc<TaskService>, session: Arc<Session>, respond: Respond<Self>) {
        let found = async {
            let has_key = !self.dedup_key.is_empty();
            let wanted = Wanted::of(&service.node, &session, &self.task_id).await?;
            let key =
                has_key.then(|| DedupHash::of_trigger(session.caller.owner, &self.dedup_key, wanted.id)).transpose()?;
            Ok((known(service, wanted.group, key)?, wanted, key))
        };
        let (wanted, key) = match found.await {
            Ok((None, wanted, key)) => (wanted, key),
            Ok((Some(first), ..)) => return respond(due(first.id, first.due_ms, true)),
            Err(problem) => return respond(Err(problem)),
        };
        // Of one that comes back again and again, another one is made.
        let copy = |task: &TaskRow| if task.is_recurring() { (1, task.payload.size()) } else { (0, 0) };
        let room = match room_for(service, &wanted, copy).await {
            Ok(room) => room,
            Err(problem) => return respond(Err(problem)),
        };
        let Wanted { id, group, reach } = wanted;
        let reply = move |result: Result<Reply, Refused>| {
            drop(room);
            respond(match result {
                Ok(Reply::Triggered { id, due_ms }) => due(id, due_ms, false),
                Ok(Reply::TriggeredBefore { id, due_ms }) => due(id, due_ms, true),
                Ok(Reply::NotFound) => Err(not_found(id)),
                Ok(Reply::TooLate { occurrence, attempt }) => {
                    Err(Problem::too_late(occurrence, attempt, "nothing was changed"))
                }
                Ok(other) => unreachable!("a trigger is never answered with {other:?}"),
                Err(refused) => Err(refused.into()),
            });
        };
        let dedup = key.map(|hash| (hash, TRIGGER_KEY_TTL_MS));
        service.node.proposer.submit(group, Ask::Trigger { id, reach, dedup }, Box::new(reply)).await;
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{GetTaskRequest, Task};

    use super::*;
    use crate::test_util::{DISK, ELSEWHERE, HERE, Receivers, TestNode, check, in_an_hour, nobodys};

    fn trigger(task_id: impl Into<String>) -> TriggerTaskRequest {
        TriggerTaskRequest { task_id: task_id.into(), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_due_now_or_another_one_is() {
        let rig = TestNode::start().await;
        let id = rig.register().await;
        let now = rig.ask(&rig.client(), trigger(&id)).await.unwrap();
        assert_eq!(now.task_id, id, "it is due once");
        assert!(now.scheduled_time_ms.abs_diff(rig.node.clock.now_ms()) < 1_000, "{now:?}");
        let recurring = Task { repeat_interval_ms: 3_600_000, ..in_an_hour() };
        let id = rig.ask(&rig.client(), recurring).await.unwrap().task_id;
        let now = rig.ask(&rig.client(), trigger(&id)).await.unwrap();
        assert_ne!(now.task_id, id, "it goes on beside what is due now");
        let still = GetTaskRequest { task_id: id, history: false, ..Default::default() };
        let still = rig.ask(&rig.client(), still).await.unwrap().task.unwrap();
        assert!(still.expiration_ms > now.scheduled_time_ms + 3_000_000, "{still:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_triggers_each_task_once() {
        let rig = TestNode::start().await;
        for _ in 0..2 {
            let recurring = Task { repeat_interval_ms: 3_600_000, ..in_an_hour() };
            let id = rig.ask(&rig.client(), recurring).await.unwrap().task_id;
            let with = async |key: &str| {
                let request = TriggerTaskRequest { dedup_key: key.into(), ..trigger(&id) };
                rig.ask(&rig.client(), request).await.unwrap()
            };
            let first = with("one").await;
            assert!(!first.duplicate, "the key is new for this task: {first:?}");
            assert_eq!(with("one").await, TriggerTaskResponse { duplicate: true, ..first.clone() });
            assert_ne!(with("two").await.task_id, first.task_id, "another key is another delivery");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_out_or_others_is_left_alone() {
        let rig = TestNode::start().await;
        let id = rig.register().await;
        check("a stranger", &rig.refusal(&rig.stranger(), trigger(&id)).await, Code::NotFound, "is not known");
        check("no id", &rig.refusal(&rig.client(), trigger("seven")).await, Code::InvalidRequest, "task_id");
        check("nobody's", &rig.refusal(&rig.client(), trigger(nobodys(HERE))).await, Code::NotFound, "is not known");
        let out = rig.register_and_send(Receivers::Hang).await;
        check("out", &rig.refusal(&rig.client(), trigger(&out)).await, Code::TooLate, "nothing was changed");
        rig.let_disk_run_low();
        check("low", &rig.refusal(&rig.client(), trigger(&id)).await, Code::Overloaded, DISK);
        rig.let_disk_be();
        rig.hang_disk();
        check("hangs", &rig.refusal(&rig.client(), trigger(&id)).await, Code::MaybeDone, "may have been");
        let rig = TestNode::start().await.with_another_node();
        check("elsewhere", &rig.refusal(&rig.client(), trigger(nobodys(ELSEWHERE))).await, Code::NotLeader, "shard 1");
    }
}
