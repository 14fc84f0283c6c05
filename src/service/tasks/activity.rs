//! Task event rates and lateness (from due time to the first attempt) for the last minute, summed
//! over all shard leaders.

use std::sync::Arc;

use boomerang_base::events::EventType;
use boomerang_base::events::activity::SECONDS;
use boomerang_core::{GroupId, Permission};
use boomerang_wire::proto::{ActivitySecond, GetActivityRequest, GetActivityResponse};

use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::collect;
use crate::scan::{PageBudget, Part};

pub(crate) async fn get(
    service: &Service,
    session: &Arc<Session>,
    request: GetActivityRequest,
) -> Result<GetActivityResponse, Problem> {
    let parts = collect(&service.node, session, &request, read_part, PageBudget::UNLIMITED).await?;
    Ok(sum(parts.into_items()))
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    _: &GetActivityRequest,
    _: &[GroupId],
) -> Result<Part<GetActivityResponse>, Problem> {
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

fn empty_minute(node: &Node) -> GetActivityResponse {
    let now = node.clock.now_ms() / 1_000;
    let seconds = (now.saturating_sub(SECONDS)..now)
        .map(|second| ActivitySecond { at_ms: second * 1_000, ..Default::default() });
    GetActivityResponse { seconds: seconds.collect(), ..Default::default() }
}

fn sum(mut parts: Vec<GetActivityResponse>) -> GetActivityResponse {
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
