//! Numbers of dead letters by class of failure and callback. Each node looks at as many as it does for one page of a list.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_task::{GroupId, Right};
use boomerang_wire::convert::{failure_to, url_shown};
use boomerang_wire::proto::{DeadLetterGroup, GroupDeadLettersRequest, GroupDeadLettersResponse};
use prost::Message;

use super::{Filter, scan};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartRead, Respond};
use crate::problem::Problem;
use crate::routing::pages;
use crate::routing::pages::{ITEM_BYTES, InParts, page_bytes, sum_of};
use crate::scan::{Part, Room};

const SHOWN_MAX: usize = 100;
/// Groups that a node holds while it counts.
const HELD_MAX: usize = 1_000;

impl Operation<Node> for GroupDeadLettersRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        Box::pin(pages::summed(node, session, self, respond, sum)).await;
    }

    fn part(self, node: &Arc<Node>, session: Arc<Session>, groups: Vec<GroupId>) -> PartRead {
        pages::encoded(node, session, self, groups)
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl InParts for GroupDeadLettersRequest {
    type Item = GroupDeadLettersResponse;

    fn room(&self, _: &Node) -> Room {
        Room::ANY
    }

    fn read(&self, node: &Node, session: &Session, groups: &[GroupId]) -> Result<Part<Self::Item>, Problem> {
        let filter = Filter::new(node, session, self.filter.as_ref(), Right::See)?;
        let (mut found, mut count) = (Groups::default(), 0);
        let more_behind = scan(node, &filter, "", groups, usize::MAX, |_, _, id, row| {
            count += 1;
            found.add(DeadLetterGroup {
                callback: url_shown(&row.policy.callback),
                count: 1,
                first_died_ms: id.died_ms,
                last_died_ms: id.died_ms,
                example_id: id.to_string(),
                failure: Some(failure_to(&row.failure, id.died_ms)),
            });
            Ok(found.0.len() < HELD_MAX)
        })?;
        Ok(sum_of(groups, found.largest(node, count, more_behind.is_none())))
    }
}

/// By class and callback.
#[derive(Default)]
struct Groups(BTreeMap<(Option<i32>, String), DeadLetterGroup>);

impl Groups {
    fn add(&mut self, more: DeadLetterGroup) {
        let key = (more.failure.as_ref().map(|failure| failure.class), more.callback.clone());
        let known = self.0.entry(key).and_modify(|group| {
            group.count += more.count;
            group.first_died_ms = group.first_died_ms.min(more.first_died_ms);
            group.last_died_ms = group.last_died_ms.max(more.last_died_ms);
        });
        known.or_insert(more);
    }

    fn largest(self, node: &Node, count: u64, complete: bool) -> GroupDeadLettersResponse {
        let mut groups: Vec<_> = self.0.into_values().collect();
        groups.sort_by_key(|group| Reverse(group.count));
        let (all, mut bytes) = (groups.len(), 0);
        groups.truncate(SHOWN_MAX);
        groups.retain(|group| {
            bytes += ITEM_BYTES + group.encoded_len();
            bytes <= page_bytes(node)
        });
        GroupDeadLettersResponse { complete: complete && groups.len() == all, groups, count, ..Default::default() }
    }
}

fn sum(node: &Node, parts: Vec<GroupDeadLettersResponse>) -> GroupDeadLettersResponse {
    let (count, complete) = (parts.iter().map(|part| part.count).sum(), parts.iter().all(|part| part.complete));
    let mut all = Groups::default();
    parts.into_iter().flat_map(|part| part.groups).for_each(|group| all.add(group));
    all.largest(node, count, complete)
}
