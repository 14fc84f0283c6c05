//! Deletes dead letters, either by ID or one page of filter matches at a time.

use std::sync::Arc;

use boomerang_core::{AccessScope, DeadLetterId, GroupId};
use boomerang_dispatch::propose::Proposal;
use boomerang_shard::{Purge, Reply, Request};
use boomerang_wire::proto::{
    DeleteDeadLetterRequest, DeleteDeadLetterResponse, PurgeDeadLettersRequest,
    PurgeDeadLettersResponse,
};

use super::{ChangeRequest, Selector, change_distributed, change_local, not_found};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartFuture, Respond};
use crate::problem::Problem;
use crate::routing::leader::respond_in_background;
use crate::routing::pages;
use crate::routing::pages::ScatterGather;
use crate::scan::{PageBudget, Part};

impl Operation<Node> for PurgeDeadLettersRequest {
    async fn execute_local(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let result = change_local(node, &session, self).await;
        respond(result.map(|(replies, next_token)| {
            let purged = replies.iter().filter(|(_, reply)| *reply == Reply::Done).count() as u64;
            PurgeDeadLettersResponse { purged, next_token, ..Default::default() }
        }));
    }

    async fn execute_distributed(
        self,
        node: &Arc<Node>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        let task_node = node.clone();
        let work = async move {
            let (responses, next_token) = change_distributed(&task_node, &session, self).await?;
            let purged = responses.iter().map(|response| response.purged).sum();
            Ok(PurgeDeadLettersResponse { purged, next_token, ..Default::default() })
        };
        respond_in_background(node, respond, work).await;
    }

    fn read_part(
        self,
        node: &Arc<Node>,
        session: Arc<Session>,
        groups: Vec<GroupId>,
    ) -> PartFuture {
        pages::read_encoded_part(node, session, self, groups)
    }
}

impl Operation<Node> for DeleteDeadLetterRequest {
    async fn execute_local(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(delete(node, &session, self).await);
    }
}

async fn delete(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: DeleteDeadLetterRequest,
) -> Result<DeleteDeadLetterResponse, Problem> {
    let dead_letter_ids = vec![request.dead_letter_id];
    let purge = PurgeDeadLettersRequest { dead_letter_ids, ..Default::default() };
    match change_local(node, session, purge).await?.0.pop() {
        Some((id, Reply::NotFound)) => Err(not_found(id)),
        _ => Ok(DeleteDeadLetterResponse::default()),
    }
}

impl ScatterGather for PurgeDeadLettersRequest {
    type Item = ();

    fn read(
        &self,
        node: &Node,
        session: &Session,
        groups: &[GroupId],
    ) -> Result<Part<()>, Problem> {
        self.selector().read_positions(node, session, groups)
    }

    fn page_budget(&self, _: &Node) -> PageBudget {
        self.selector().page_budget()
    }
}

impl ChangeRequest for PurgeDeadLettersRequest {
    fn selector(&self) -> Selector<'_> {
        let Self { dead_letter_ids: ids, filter, all, limit, next_token } = self;
        Selector { ids, filter: filter.as_ref(), all: *all, limit: *limit, next_token }
    }

    fn with_page_token(&self, next_token: String) -> Self {
        Self { next_token, ..self.clone() }
    }

    fn for_id(&self, id: DeadLetterId) -> Self {
        Self { dead_letter_ids: vec![id.to_string()], ..Default::default() }
    }

    fn proposal(
        &self,
        _: &Node,
        id: DeadLetterId,
        access_scope: AccessScope,
    ) -> Result<Proposal, Problem> {
        Ok(Proposal::Plain(Request::Purge(Purge { dead_letter_id: id, access_scope })))
    }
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
