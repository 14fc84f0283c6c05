//! Removes dead letters: those that are named, or some of those that a filter chooses.

use std::sync::Arc;

use boomerang_dispatch::propose::Ask;
use boomerang_shard::{Purge, Reply, Request};
use boomerang_task::{DeadLetterId, GroupId, Reach};
use boomerang_wire::proto::{PurgeDeadLettersRequest, PurgeDeadLettersResponse};

use super::{Changes, Choice, change_among_nodes, change_here};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartRead, Respond};
use crate::problem::Problem;
use crate::routing::leader::in_the_background;
use crate::routing::pages;
use crate::routing::pages::InParts;
use crate::scan::{Part, Room};

impl Operation<Node> for PurgeDeadLettersRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let done = change_here(node, &session, self).await;
        respond(done.map(|(replies, next_token)| {
            let purged = replies.iter().filter(|(_, reply)| *reply == Reply::Stored).count() as u64;
            PurgeDeadLettersResponse { purged, next_token, ..Default::default() }
        }));
    }

    async fn among_nodes(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let other = node.clone();
        let work = async move {
            let (answers, next_token) = change_among_nodes(&other, &session, self).await?;
            let purged = answers.iter().map(|answer| answer.purged).sum();
            Ok(PurgeDeadLettersResponse { purged, next_token, ..Default::default() })
        };
        in_the_background(node, respond, work).await;
    }

    fn part(self, node: &Arc<Node>, session: Arc<Session>, groups: Vec<GroupId>) -> PartRead {
        pages::encoded(node, session, self, groups)
    }
}

impl InParts for PurgeDeadLettersRequest {
    type Item = ();

    fn read(&self, node: &Node, session: &Session, groups: &[GroupId]) -> Result<Part<()>, Problem> {
        self.choice().part(node, session, groups)
    }

    fn room(&self, _: &Node) -> Room {
        self.choice().room()
    }
}

impl Changes for PurgeDeadLettersRequest {
    fn choice(&self) -> Choice<'_> {
        let Self { dead_letter_ids: ids, filter, limit, next_token } = self;
        Choice { ids, filter: filter.as_ref(), limit: *limit, next_token }
    }

    fn going_on(&self, next_token: String) -> Self {
        Self { next_token, ..self.clone() }
    }

    fn one(&self, id: DeadLetterId) -> Self {
        Self { dead_letter_ids: vec![id.to_string()], ..Default::default() }
    }

    fn ask(&self, _: &Node, letter: DeadLetterId, reach: Reach) -> Result<Ask, Problem> {
        Ok(Ask::Plain(Request::Purge(Purge { letter, reach })))
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{DISK, ELSEWHERE, TestNode, check, nobodys};

    fn purge(ids: &[&str]) -> PurgeDeadLettersRequest {
        PurgeDeadLettersRequest {
            dead_letter_ids: ids.iter().map(|id| (*id).to_owned()).collect(),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn they_are_gone_and_counted() {
        let rig = TestNode::start().await;
        let letters = [rig.bury().await, rig.bury().await, rig.bury().await];
        assert_eq!(rig.ask(&rig.stranger(), purge(&[&letters[0]])).await.unwrap().purged, 0);
        assert_eq!(rig.ask(&rig.client(), purge(&[&letters[0]])).await.unwrap().purged, 1);
        assert_eq!(rig.ask(&rig.client(), purge(&[&letters[0]])).await.unwrap().purged, 0, "it is gone");
        // It makes room, and so is let through as long as anything is.
        rig.let_disk_run_low();
        assert_eq!(rig.ask(&rig.admin(), purge(&[])).await.unwrap().purged, 2);
        assert_eq!(rig.letters().await, []);
    }

    #[tokio::test(start_paused = true)]
    async fn refusals() {
        let rig = TestNode::start().await;
        let letter = rig.bury().await;
        check("no id", &rig.refusal(&rig.client(), purge(&["seven"])).await, Code::InvalidRequest, "dead_letter_id");
        let many = vec![letter.as_str(); 1_001];
        check("too many", &rig.refusal(&rig.client(), purge(&many)).await, Code::InvalidRequest, "1001 of them");
        rig.let_disk_run_full();
        check("full", &rig.refusal(&rig.client(), purge(&[&letter])).await, Code::Overloaded, DISK);
        let rig = rig.with_another_node();
        let elsewhere = format!("{}@7", nobodys(ELSEWHERE));
        check("elsewhere", &rig.refusal(&rig.client(), purge(&[&elsewhere])).await, Code::NotLeader, "shard 1");
        let rig = TestNode::start().await;
        let letter = rig.bury().await;
        rig.hang_disk();
        check("hangs", &rig.refusal(&rig.client(), purge(&[&letter])).await, Code::MaybeDone, "may have been");
    }
}
