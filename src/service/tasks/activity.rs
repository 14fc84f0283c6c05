//! Rates and lateness of the last minute, added up over the nodes that lead shards.

use std::sync::Arc;

use boomerang_base::events::What;
use boomerang_base::events::activity::SECONDS;
use boomerang_task::{GroupId, Right};
use boomerang_wire::proto::{ActivityRequest, ActivityResponse, ActivitySecond};

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartRead, Respond};
use crate::problem::Problem;
use crate::routing::pages;
use crate::routing::pages::InParts;
use crate::scan::{Part, Room};

impl Operation<Node> for ActivityRequest {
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

impl InParts for ActivityRequest {
    type Item = ActivityResponse;

    fn room(&self, _: &Node) -> Room {
        Room::ANY
    }

    fn read(&self, node: &Node, session: &Session, _: &[GroupId]) -> Result<Part<Self::Item>, Problem> {
        let mut found = quiet_minute(node);
        for second in &mut found.seconds {
            let tally = node.metrics.events.activity(second.at_ms, session.caller.reach(Right::See));
            let count = |what: What| tally.events.get(&what).copied().unwrap_or(0);
            second.registered = count(What::Registered);
            second.fired = count(What::Dispatched);
            second.retried = count(What::Retried);
            second.dead = count(What::Dead);
            for (late_us, count) in tally.lateness_us {
                *found.lateness_us.entry(late_us).or_default() += count;
            }
        }
        // By its place, a node that is asked twice counts once.
        Ok(Part { items: vec![(node.cluster.node_id().to_be_bytes().to_vec(), found)], ..Part::default() })
    }
}

fn quiet_minute(node: &Node) -> ActivityResponse {
    let now = node.clock.now_ms() / 1_000;
    let seconds =
        (now.saturating_sub(SECONDS)..now).map(|at| ActivitySecond { at_ms: at * 1_000, ..Default::default() });
    ActivityResponse { seconds: seconds.collect(), ..Default::default() }
}

fn sum(_: &Node, mut parts: Vec<ActivityResponse>) -> ActivityResponse {
    // The minute of the node that looked first: all others know its last second, too.
    parts.sort_by_key(|part| part.seconds.last().map(|second| second.at_ms));
    let mut parts = parts.into_iter();
    let mut all = parts.next().unwrap_or_default();
    for part in parts {
        for more in part.seconds {
            if let Some(second) = all.seconds.iter_mut().find(|second| second.at_ms == more.at_ms) {
                second.registered += more.registered;
                second.fired += more.fired;
                second.retried += more.retried;
                second.dead += more.dead;
            }
        }
        for (late_us, count) in part.lateness_us {
            *all.lateness_us.entry(late_us).or_default() += count;
        }
    }
    all
}
