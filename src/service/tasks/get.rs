//! Shows a task, and what became of its occurrences.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_task::{GroupId, Right, TaskId};
use boomerang_wire::proto::{GetTaskRequest, GetTaskResponse};

use super::history::History;
use super::{details, named, not_found};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::routing::pages::page_bytes;

impl Operation<Node> for GetTaskRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let (id, group) = match named(node, &session, &self.task_id).await {
            Ok(found) => found,
            Err(problem) => return respond(Err(problem)),
        };
        // It may have to be read from disk.
        respond(blocking::in_place(|| get(node, &session, id, group, &self)));
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn get(
    node: &Node,
    session: &Session,
    id: TaskId,
    group: GroupId,
    request: &GetTaskRequest,
) -> Result<GetTaskResponse, Problem> {
    let found = boomerang_shard::read_task(&node.store, group, id)?;
    let found = found.filter(|(task, _)| session.caller.reach(Right::See).holds(task.owner));
    // The payload of a step may hold a callback token.
    let found = found.filter(|(task, _)| task.role.duty().is_none());
    let timed = found.as_ref().filter(|(task, _)| task.timed().is_some_and(|timed| timed.backfills.is_none()));
    let stands_at = timed.map(|(_, at)| at.occurrence);
    let found = found.map(|found| boomerang_shard::read_payload(&node.store, group, id, found)).transpose();
    let task = found
        .map_err(Problem::from)
        .and_then(|found| found.flatten().map(|found| details(node, group, id, found)).transpose());
    let task_bytes = task.as_ref().ok().and_then(Option::as_ref).map_or(0, prost::Message::encoded_len);
    let history = History { node, reach: session.caller.reach(Right::See), group, id, stands_at };
    let page = request.history.then(|| history.page(request, page_bytes(node).saturating_sub(task_bytes)));
    // Of a slot that is on its way, not all may be here, and this is not the one to say so.
    node.still_owns(group, id.slot())?;
    let (task, (history, next_history_token)) = (task?, page.transpose()?.unwrap_or_default());
    if task.is_none() && history.is_empty() && request.history_token.is_empty() {
        return Err(not_found(id));
    }
    Ok(GetTaskResponse { task, history, next_history_token, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::occurrence::Outcome;
    use boomerang_wire::proto::{CancellationRequest, TaskState};

    use super::*;
    use crate::test_util::{ELSEWHERE, HERE, HOUR_MS, Receivers, TestNode, check, in_an_hour, nobodys};

    fn get(task_id: impl Into<String>) -> GetTaskRequest {
        GetTaskRequest { task_id: task_id.into(), history: true, ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_shown_to_its_owner_and_administrators() {
        let rig = TestNode::start().await;
        let id = rig.register().await;
        for session in [rig.client(), rig.admin()] {
            let task = rig.ask(&session, get(&id)).await.unwrap().task.unwrap();
            assert_eq!((task.payload, task.version), (in_an_hour().payload, 1));
            assert_eq!((task.client_id.as_str(), task.state), ("orders", TaskState::Scheduled.into()));
        }
        // Rather than forbidden: whether there is one is nobody else's business.
        check("a stranger", &rig.refusal(&rig.stranger(), get(&id)).await, Code::NotFound, "is not known");
        check("nobody's", &rig.refusal(&rig.admin(), get(nobodys(HERE))).await, Code::NotFound, "is not known");
        check("no id", &rig.refusal(&rig.admin(), get("seven")).await, Code::InvalidRequest, "task_id");
    }

    #[tokio::test(start_paused = true)]
    async fn what_became_of_it_is_shown_when_it_is_done() {
        let rig = TestNode::start().await;
        let out = rig.register_and_send(Receivers::Hang).await;
        let task = rig.ask(&rig.client(), get(&out)).await.unwrap().task.unwrap();
        assert_eq!(task.state(), TaskState::Out);
        let letter = rig.bury().await;
        let id = letter.split_once('@').unwrap().0;
        let found = rig.ask(&rig.client(), get(id)).await.unwrap();
        let outcomes: Vec<i32> = found.history.iter().map(|occurrence| occurrence.outcome).collect();
        assert_eq!((found.task, outcomes), (None, vec![Outcome::Dead.into()]));
        check("a stranger", &rig.refusal(&rig.stranger(), get(id)).await, Code::NotFound, "is not known");
    }

    #[tokio::test(start_paused = true)]
    async fn history_is_found_when_the_clock_is_behind_the_shard() {
        let rig = TestNode::start().await;
        rig.carry_ahead(48 * HOUR_MS).await;
        let task_id = rig.register().await;
        rig.ask(&rig.client(), CancellationRequest { task_id: task_id.clone() }).await.unwrap();
        let found = rig.ask(&rig.client(), get(task_id)).await.unwrap();
        assert_eq!(found.history.iter().map(|entry| entry.outcome()).collect::<Vec<_>>(), [Outcome::Cancelled]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_who_leads_it_answers() {
        let rig = TestNode::start().await.with_another_node();
        let id = rig.register().await;
        rig.ask(&rig.client(), get(&id)).await.unwrap();
        check("elsewhere", &rig.refusal(&rig.client(), get(nobodys(ELSEWHERE))).await, Code::NotLeader, "shard 1");
    }
}
