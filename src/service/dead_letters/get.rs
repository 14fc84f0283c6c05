//! Shows a dead letter.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::DeadLetterRow;
use boomerang_task::Right;
use boomerang_wire::proto::{GetDeadLetterRequest, GetDeadLetterResponse};

use super::{group_of, not_found, shown};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for GetDeadLetterRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        // It may have to be read from disk.
        respond(blocking::in_place(|| get(node, &session, &self)));
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn get(node: &Node, session: &Session, request: &GetDeadLetterRequest) -> Result<GetDeadLetterResponse, Problem> {
    let (id, group) = group_of(node, &request.dead_letter_id)?;
    let row: Option<DeadLetterRow> = get_row(&node.store, &Key::dead_letter(group, id))?;
    // Another client's is not found rather than forbidden.
    let row = row.filter(|row| session.caller.reach(Right::See).holds(row.owner));
    let dead_letter = row.map(|row| shown(node, group, id, row)).transpose();
    node.still_owns(group, id.task.slot())?;
    let dead_letter = dead_letter?.flatten().ok_or_else(|| not_found(id))?;
    Ok(GetDeadLetterResponse { dead_letter: Some(dead_letter), ..Default::default() })
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{ELSEWHERE, HERE, TestNode, check, nobodys};

    fn get(id: impl Into<String>) -> GetDeadLetterRequest {
        GetDeadLetterRequest { dead_letter_id: id.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn it_is_shown_to_its_owner_and_administrators() {
        let rig = TestNode::start().await;
        let id = rig.bury().await;
        for session in [rig.client(), rig.admin()] {
            let letter = rig.ask(&session, get(&id)).await.unwrap().dead_letter.unwrap();
            assert_eq!((letter.client_id.as_str(), letter.attempts), ("orders", 1));
        }
        let nobodys_letter = |shard| format!("{}@7", nobodys(shard));
        check("a stranger", &rig.refusal(&rig.stranger(), get(&id)).await, Code::NotFound, "is not known");
        check("nobody's", &rig.refusal(&rig.admin(), get(nobodys_letter(HERE))).await, Code::NotFound, "is not known");
        check("no id", &rig.refusal(&rig.admin(), get("seven")).await, Code::InvalidRequest, "dead_letter_id");
        let rig = rig.with_another_node();
        let elsewhere = rig.refusal(&rig.client(), get(nobodys_letter(ELSEWHERE))).await;
        check("elsewhere", &elsewhere, Code::NotLeader, "shard 1");
    }
}
