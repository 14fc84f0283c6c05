//! Pages of dead letters, the oldest first.

use std::sync::Arc;

use boomerang_task::{GroupId, Right};
use boomerang_wire::proto::{DeadLetter, ListDeadLettersRequest, ListDeadLettersResponse};
use prost::Message;

use super::{Filter, limit, next_token, scan, shown};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartRead, Respond};
use crate::problem::Problem;
use crate::routing::leader::in_the_background;
use crate::routing::pages;
use crate::routing::pages::{ITEM_BYTES, InParts, gather, page_bytes, read_all};
use crate::scan::{Part, Room};

impl Operation<Node> for ListDeadLettersRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let node = node.clone();
        // What this connection asks for next does not wait for it.
        tokio::spawn(async move { respond(read_all(&node, session, self).await.map(answer)) });
    }

    async fn among_nodes(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let other = node.clone();
        let work = async move { gather(&other, &session, &self).await.map(answer) };
        in_the_background(node, respond, work).await;
    }

    fn part(self, node: &Arc<Node>, session: Arc<Session>, groups: Vec<GroupId>) -> PartRead {
        pages::encoded(node, session, self, groups)
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl InParts for ListDeadLettersRequest {
    type Item = DeadLetter;

    fn read(&self, node: &Node, session: &Session, groups: &[GroupId]) -> Result<Part<DeadLetter>, Problem> {
        let filter = Filter::new(node, session, self.filter.as_ref(), Right::See)?;
        let room = self.room(node);
        let mut bytes = 0;
        let mut items = Vec::new();
        let more_behind = scan(node, &filter, &self.next_token, groups, room.items, |group, place, id, row| {
            let Some(shown) = shown(node, group, id, row)? else { return Ok(true) };
            bytes += ITEM_BYTES + shown.encoded_len();
            let fits = bytes <= room.bytes || items.is_empty();
            if fits {
                items.push((place.clone(), shown));
            }
            Ok(fits)
        })?;
        Ok(Part { items, more_behind, ..Part::default() })
    }

    fn room(&self, node: &Node) -> Room {
        Room { items: limit(self.limit), bytes: page_bytes(node) }
    }
}

fn answer(part: Part<DeadLetter>) -> ListDeadLettersResponse {
    let next_token = next_token(part.more_behind);
    let dead_letters = part.items.into_iter().map(|(_, letter)| letter).collect();
    ListDeadLettersResponse { dead_letters, next_token, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use boomerang_dispatch::DispatchSettings;
    use boomerang_dispatch::dead_letters::DeadLettersKept;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::DeadLetterFilter;

    use super::*;
    use crate::test_util::{TestNode, check};

    #[tokio::test(start_paused = true)]
    async fn the_oldest_come_first_a_page_at_a_time() {
        let rig = TestNode::start().await;
        let buried = [rig.bury().await, rig.bury().await, rig.bury().await];
        let first = ListDeadLettersRequest { limit: 2, ..Default::default() };
        let page = rig.ask(&rig.client(), first.clone()).await.unwrap();
        let rest = ListDeadLettersRequest { next_token: page.next_token.clone(), ..first };
        let rest = rig.ask(&rig.client(), rest).await.unwrap();
        let shown = page.dead_letters.iter().chain(&rest.dead_letters).map(|letter| letter.dead_letter_id.clone());
        assert_eq!(shown.collect::<Vec<_>>(), buried);
        assert_eq!((page.dead_letters.len(), rest.next_token.as_str()), (2, ""));
        let strangers = rig.ask(&rig.stranger(), ListDeadLettersRequest::default()).await.unwrap();
        assert_eq!(strangers.dead_letters, []);
        let all = rig.ask(&rig.admin(), ListDeadLettersRequest::default()).await.unwrap();
        assert_eq!(all.dead_letters.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn of_a_client_that_has_too_many_the_oldest_go_and_the_audit_log_says_so() {
        let letters = DeadLettersKept { each: 2, ..DeadLettersKept::default() };
        let firing = DispatchSettings { letters, ..DispatchSettings::default() };
        let mut rig = TestNode::start_with(firing).await;
        let mut buried = Vec::new();
        for _ in 0..4 {
            buried.push(rig.bury().await);
        }
        assert_eq!(rig.removals.recv().await.unwrap().action, "dead_letters.nearly_full");
        let told = rig.removals.recv().await.unwrap();
        assert_eq!((told.action.as_str(), told.count), ("dead_letters.removed", 2), "{told:?}");
        let page = rig.ask(&rig.client(), ListDeadLettersRequest::default()).await.unwrap();
        let left: Vec<String> = page.dead_letters.into_iter().map(|letter| letter.dead_letter_id).collect();
        assert_eq!(left, buried[2..]);
    }

    #[tokio::test(start_paused = true)]
    async fn dead_letters_that_are_nearly_too_old_are_told_of_before_they_go() {
        let letters = DeadLettersKept { age_ms: 1_000, ..DeadLettersKept::default() };
        let mut rig = TestNode::start_with(DispatchSettings { letters, ..DispatchSettings::default() }).await;
        rig.bury().await;
        assert_eq!(rig.removals.recv().await.unwrap().action, "dead_letters.nearly_too_old");
        let page = rig.ask(&rig.client(), ListDeadLettersRequest::default()).await.unwrap();
        assert_eq!(page.dead_letters.len(), 1, "it is still there");
        assert!(rig.ledger().counts().letter_oldest >= 80, "and its age is in the metrics, in percent");
    }

    #[tokio::test(start_paused = true)]
    async fn what_makes_no_sense_or_is_others_is_refused() {
        let rig = TestNode::start().await;
        let by = |filter| ListDeadLettersRequest { filter: Some(filter), ..Default::default() };
        let foreign = ListDeadLettersRequest { next_token: "t00".into(), ..Default::default() };
        let others = by(DeadLetterFilter { client_id: "stranger".into(), ..Default::default() });
        for (name, request, code, text) in [
            ("a cursor", foreign, Code::InvalidRequest, "next_token"),
            (
                "a task",
                by(DeadLetterFilter { task_id: "7".into(), ..Default::default() }),
                Code::InvalidRequest,
                "task_id",
            ),
            (
                "a class",
                by(DeadLetterFilter { failure_class: 99, ..Default::default() }),
                Code::InvalidRequest,
                "failure_class",
            ),
            ("others", others, Code::Unauthorized, "registered itself"),
        ] {
            check(name, &rig.refusal(&rig.client(), request).await, code, text);
        }
        let rig = rig.with_another_node();
        let part = rig.refusal(&rig.client(), ListDeadLettersRequest::default()).await;
        check("a part", &part, Code::NotLeader, "would not be complete");
    }
}
