//! Task event rates and lateness (from due time to the first attempt) for the last minute, summed
//! over all shard leaders.

use std::sync::Arc;

use boomerang_base::events::EventType;
use boomerang_base::events::activity::SECONDS;
use boomerang_core::{GroupId, Permission};
use boomerang_wire::proto::{ActivitySecond, GetActivityRequest, GetActivityResponse};

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartFuture, Respond};
use crate::problem::Problem;
use crate::routing::pages;
use crate::routing::pages::ScatterGather;
use crate::scan::{PageBudget, Part};

impl Operation<Node> for GetActivityRequest {
    async fn execute_local(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        Box::pin(pages::respond_with_aggregate(node, session, self, respond, sum)).await;
    }

    fn read_part(
        self,
        node: &Arc<Node>,
        session: Arc<Session>,
        groups: Vec<GroupId>,
    ) -> PartFuture {
        pages::read_encoded_part(node, session, self, groups)
    }

    fn response_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl ScatterGather for GetActivityRequest {
    type Item = GetActivityResponse;

    fn page_budget(&self, _: &Node) -> PageBudget {
        PageBudget::UNLIMITED
    }

    fn read(
        &self,
        node: &Node,
        session: &Session,
        _: &[GroupId],
    ) -> Result<Part<Self::Item>, Problem> {
        let mut response = empty_minute(node);
        for second in &mut response.seconds {
            let tally = node
                .metrics
                .events
                .activity(second.at_ms, session.caller.access_scope(Permission::Read));
            let count = |event_type: EventType| tally.events.get(&event_type).copied().unwrap_or(0);
            second.registered = count(EventType::Created);
            second.fired = count(EventType::Dispatched);
            second.retried = count(EventType::Retried);
            second.dead = count(EventType::Dead);
            for (late_us, count) in tally.lateness_us {
                *response.lateness_us.entry(late_us).or_default() += count;
            }
        }
        // The node ID is the item's position, so the merge counts a node once even if it is queried
        // twice.
        Ok(Part {
            items: vec![(node.cluster.node_id().to_be_bytes().to_vec(), response)],
            ..Part::default()
        })
    }
}

fn empty_minute(node: &Node) -> GetActivityResponse {
    let now = node.clock.now_ms() / 1_000;
    let seconds = (now.saturating_sub(SECONDS)..now)
        .map(|second| ActivitySecond { at_ms: second * 1_000, ..Default::default() });
    GetActivityResponse { seconds: seconds.collect(), ..Default::default() }
}

fn sum(_: &Node, mut parts: Vec<GetActivityResponse>) -> GetActivityResponse {
    // The parts may cover slightly different minutes. Report the minute that ends first, because
    // every node has data up to its end.
    parts.sort_by_key(|part| part.seconds.last().map(|second| second.at_ms));
    let mut parts = parts.into_iter();
    let mut total = parts.next().unwrap_or_default();
    for part in parts {
        for part_second in part.seconds {
            if let Some(second) =
                total.seconds.iter_mut().find(|second| second.at_ms == part_second.at_ms)
            {
                second.registered += part_second.registered;
                second.fired += part_second.fired;
                second.retried += part_second.retried;
                second.dead += part_second.dead;
            }
        }
        for (late_us, count) in part.lateness_us {
            *total.lateness_us.entry(late_us).or_default() += count;
        }
    }
    total
}
