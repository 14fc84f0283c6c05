//! Returns one dead letter by ID.

use boomerang_core::Permission;
use boomerang_schema::keys::Key;
use boomerang_wire::proto::{GetDeadLetterRequest, GetDeadLetterResponse};

use super::{group_of, not_found, to_proto};
use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;

pub(crate) fn get(
    service: &Service,
    session: &Session,
    request: &GetDeadLetterRequest,
) -> Result<GetDeadLetterResponse, Problem> {
    let node = &service.node;
    let (id, group) = group_of(node, &request.dead_letter_id)?;
    let row = Key::dead_letter(group, id).read(&node.store)?;
    // Report another client's dead letter as not found, so that its existence is not revealed.
    let row = row.filter(|row| session.caller.access_scope(Permission::Read).contains(row.owner));
    let dead_letter = row.map(|row| to_proto(node, group, id, row)).transpose();
    node.check_still_owned(group, id.task.slot())?;
    let dead_letter = dead_letter?.flatten().ok_or_else(|| not_found(id))?;
    Ok(GetDeadLetterResponse { dead_letter: Some(dead_letter), ..Default::default() })
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{LOCAL_SHARD, REMOTE_SHARD, TestNode, assert_problem, unknown_id};

    fn get(id: impl Into<String>) -> GetDeadLetterRequest {
        GetDeadLetterRequest { dead_letter_id: id.into() }
    }

    #[tokio::test(start_paused = true)]
    async fn visible_only_to_owner_and_admin() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        for session in [fixture.client(), fixture.admin()] {
            let dead_letter = fixture.call(&session, get(&id)).await.unwrap().dead_letter.unwrap();
            assert_eq!((dead_letter.client_id.as_str(), dead_letter.attempts), ("orders", 1));
        }
        let unknown_dead_letter = |shard| format!("{}@7", unknown_id(shard));
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), get(&id)).await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "unknown ID",
            &fixture
                .expect_rejection(&fixture.admin(), get(unknown_dead_letter(LOCAL_SHARD)))
                .await,
            Code::NotFound,
            "not found",
        );
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.admin(), get("seven")).await,
            Code::InvalidRequest,
            "dead_letter_id",
        );
        let fixture = fixture.with_another_node();
        let rejection = fixture
            .expect_rejection(&fixture.client(), get(unknown_dead_letter(REMOTE_SHARD)))
            .await;
        assert_problem("remote shard", &rejection, Code::NotLeader, "shard 1");
    }
}
