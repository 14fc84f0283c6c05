//! Deletes dead letters, either by ID or one page of filter matches at a time.

use std::sync::Arc;

use boomerang_core::{DeadLetterId, Permission};
use boomerang_dispatch::propose::Proposal;
use boomerang_shard::{Purge, Reply, Request};
use boomerang_wire::proto::{
    DeleteDeadLetterRequest, DeleteDeadLetterResponse, PurgeDeadLettersRequest,
    PurgeDeadLettersResponse,
};

use super::{not_found, propose_each, select, send_each};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

pub(crate) async fn purge(
    service: &Service,
    session: &Arc<Session>,
    request: PurgeDeadLettersRequest,
) -> Result<PurgeDeadLettersResponse, Problem> {
    let (ids, next_token) = select(&service.node, session, request).await?;
    let purged = purge_local(&service.node, session, &ids).await?;
    Ok(PurgeDeadLettersResponse { purged, next_token, ..Default::default() })
}

pub(crate) async fn purge_in_cluster(
    service: &Service,
    session: &Arc<Session>,
    request: PurgeDeadLettersRequest,
) -> Result<PurgeDeadLettersResponse, Problem> {
    let (ids, next_token) = select(&service.node, session, request).await?;
    let purge = |dead_letter_ids| PurgeDeadLettersRequest { dead_letter_ids, ..Default::default() };
    let responses = send_each(&service.node, session, ids, purge).await?;
    let purged = responses.iter().map(|response| response.purged).sum();
    Ok(PurgeDeadLettersResponse { purged, next_token, ..Default::default() })
}

pub(crate) async fn delete(
    service: &Service,
    session: &Session,
    request: DeleteDeadLetterRequest,
) -> Result<DeleteDeadLetterResponse, Problem> {
    let id = request.dead_letter_id.parse()?;
    match purge_local(&service.node, session, &[id]).await? {
        0 => Err(not_found(id)),
        _ => Ok(DeleteDeadLetterResponse::default()),
    }
}

/// Returns the number of dead letters that were purged.
async fn purge_local(node: &Node, session: &Session, ids: &[DeadLetterId]) -> Result<u64, Problem> {
    let access_scope = session.caller.access_scope(Permission::Change);
    let purge = |dead_letter_id| {
        Ok(Proposal::Plain(Request::Purge(Purge { dead_letter_id, access_scope })))
    };
    let replies = propose_each(node, ids, purge).await?;
    Ok(replies.iter().filter(|reply| **reply == Reply::Done).count() as u64)
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::DeadLetterFilter;

    use super::*;
    use crate::test_util::{DISK_FULL_REASON, REMOTE_SHARD, TestNode, assert_problem, unknown_id};

    fn purge(ids: &[&str]) -> PurgeDeadLettersRequest {
        PurgeDeadLettersRequest {
            dead_letter_ids: ids.iter().map(|id| (*id).to_owned()).collect(),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn purge_deletes_and_counts_dead_letters() {
        let fixture = TestNode::start().await;
        let ids = [
            fixture.create_dead_letter().await,
            fixture.create_dead_letter().await,
            fixture.create_dead_letter().await,
        ];
        assert_eq!(
            fixture.call(&fixture.other_client(), purge(&[&ids[0]])).await.unwrap().purged,
            0
        );
        assert_eq!(fixture.call(&fixture.client(), purge(&[&ids[0]])).await.unwrap().purged, 1);
        assert_eq!(
            fixture.call(&fixture.client(), purge(&[&ids[0]])).await.unwrap().purged,
            0,
            "a second purge should find nothing"
        );
        // Purging frees disk space, so it is still accepted when disk space is low.
        fixture.set_disk_low();
        let rejection = fixture.expect_rejection(&fixture.admin(), purge(&[])).await;
        assert_problem("no selection", &rejection, Code::InvalidRequest, "all: is required");
        for filter in [
            DeadLetterFilter { name: "other".into(), ..Default::default() },
            DeadLetterFilter { error: "other".into(), ..Default::default() },
        ] {
            let request = PurgeDeadLettersRequest { filter: Some(filter), ..purge(&[]) };
            assert_eq!(fixture.call(&fixture.admin(), request).await.unwrap().purged, 0);
        }
        let all = PurgeDeadLettersRequest { all: true, ..purge(&[]) };
        assert_eq!(fixture.call(&fixture.admin(), all).await.unwrap().purged, 2);
        assert_eq!(fixture.dead_letters().await, []);
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_invalid_requests_and_reports_failures() {
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        assert_problem(
            "malformed ID",
            &fixture.expect_rejection(&fixture.client(), purge(&["seven"])).await,
            Code::InvalidRequest,
            "dead_letter_id",
        );
        let too_many = vec![id.as_str(); 1_001];
        assert_problem(
            "too many IDs",
            &fixture.expect_rejection(&fixture.client(), purge(&too_many)).await,
            Code::InvalidRequest,
            "1001 IDs given",
        );
        fixture.set_disk_full();
        assert_problem(
            "full disk",
            &fixture.expect_rejection(&fixture.client(), purge(&[&id])).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = fixture.with_another_node();
        let remote_id = format!("{}@7", unknown_id(REMOTE_SHARD));
        assert_problem(
            "remote shard",
            &fixture.expect_rejection(&fixture.client(), purge(&[&remote_id])).await,
            Code::NotLeader,
            "shard 1",
        );
        let fixture = TestNode::start().await;
        let id = fixture.create_dead_letter().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), purge(&[&id])).await,
            Code::MaybeDone,
            "may have been",
        );
    }
}
