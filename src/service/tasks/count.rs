//! How many tasks a list would have, and when they are due, at a bounded cost.
//!
//! A node walks the index of one shard after the other until its budget is spent, and takes its other shards to be like those. Where the
//! index does not say whether the filter takes a task, an evenly spaced sample of the tasks is read.

use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::sync::Arc;

use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::{NEVER, ShardMetaRow};
use boomerang_task::{GroupId, InstantMs};
use boomerang_wire::proto::count_tasks_response::Accuracy;
use boomerang_wire::proto::{CountTasksRequest, CountTasksResponse};

use super::list::Filter;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartRead, Respond};
use crate::problem::Problem;
use crate::routing::pages;
use crate::routing::pages::{InParts, sum_of};
use crate::scan::{Part, Place, Room, slot_at};

const BUCKETS_MAX: u32 = 200;
/// The cost of reading one task, or of finding the beginning of a lane, in rows of an index.
const LOOKUP_COST: u64 = 20;
const BUDGET: Budget = Budget { enough: 50_000, most: 500_000, sample: 1_000 };

/// What a node spends on one request.
#[derive(Clone, Copy)]
struct Budget {
    /// Rows after which no other shard is begun.
    enough: u64,
    /// Rows after which the shard at hand is given up.
    most: u64,
    /// Tasks of a shard that are read.
    sample: usize,
}

impl Operation<Node> for CountTasksRequest {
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

impl InParts for CountTasksRequest {
    type Item = CountTasksResponse;

    fn room(&self, _: &Node) -> Room {
        Room::ANY
    }

    fn read(&self, node: &Node, session: &Session, groups: &[GroupId]) -> Result<Part<Self::Item>, Problem> {
        Ok(sum_of(groups, count(node, session, self, groups, BUDGET)?))
    }
}

fn count(
    node: &Node,
    session: &Session,
    request: &CountTasksRequest,
    groups: &[GroupId],
    budget: Budget,
) -> Result<CountTasksResponse, Problem> {
    let (mut list, buckets, bucket_ms) =
        (request.filter.clone().unwrap_or_default(), request.buckets, request.bucket_ms);
    if buckets > BUCKETS_MAX || (buckets == 0) != (bucket_ms == 0) {
        return Err(Problem::invalid(format!("buckets: are 1 to {BUCKETS_MAX}, and go with the length of one")));
    }
    let end_ms = list.scheduled_after.saturating_add(bucket_ms.saturating_mul(buckets.into()));
    if buckets > 0 && (list.scheduled_before == 0 || list.scheduled_before > end_ms) {
        list.scheduled_before = end_ms;
    }
    let filter = Filter::new(node, session, &list)?;
    let mut shards = Vec::new();
    for group in groups {
        let meta: Option<ShardMetaRow> = get_row(&node.store, &Key::shard_meta(*group))?;
        shards.push((meta.unwrap_or_default().pending, *group));
    }
    shards.sort_by_key(|(pending, _)| Reverse(*pending));
    let found = CountTasksResponse { buckets: vec![0; buckets as usize], ..Default::default() };
    let mut counter = Counter { found, from_ms: list.scheduled_after, bucket_ms, budget, spent: 0 };
    let (mut walked, mut left_out) = (0, 0);
    for (pending, group) in shards {
        if counter.spent < budget.enough {
            counter.walk(node, &filter, group)?;
            walked += pending;
        } else {
            left_out += pending;
        }
    }
    let mut found = counter.found;
    // A lower bound stays one only if nothing is guessed on top of it.
    if left_out > 0 && found.accuracy() != Accuracy::AtLeast {
        found.set_accuracy(Accuracy::Estimated);
        for number in found.buckets.iter_mut().chain([&mut found.count]) {
            *number += u64::saturating_mul(*number, left_out) / u64::max(walked, 1);
        }
    }
    Ok(found)
}

struct Counter {
    found: CountTasksResponse,
    from_ms: InstantMs,
    bucket_ms: u64,
    budget: Budget,
    spent: u64,
}

impl Counter {
    fn add(&mut self, due_ms: InstantMs, tasks: u64) {
        self.found.count += tasks;
        let at = due_ms.saturating_sub(self.from_ms).checked_div(self.bucket_ms);
        if let Some(at) = at
            && let Some(bucket) = self.found.buckets.get_mut(at as usize)
        {
            *bucket += tasks;
        }
    }

    fn walk(&mut self, node: &Node, filter: &Filter, group: GroupId) -> Result<(), Problem> {
        let (owned, is_decided) = (node.proposer.slots().owned(group)?, filter.is_decided_by_index());
        let mut sample = Sample { places: Vec::new(), seen: 0, step: 1 };
        for lane in filter.narrow_lanes(node, group)? {
            let (from, until) = (lane.prefix.join(&lane.from), lane.end());
            if from >= until {
                continue;
            }
            self.spent += LOOKUP_COST;
            let mut read = Ok(());
            node.store.look_at_state(&from, &until, |(key, row)| {
                self.spent += 1;
                if self.spent > self.budget.most {
                    self.found.set_accuracy(Accuracy::AtLeast);
                    return ControlFlow::Break(());
                }
                let place = &key[lane.prefix.as_ref().len()..];
                match filter.may_take(place, row) {
                    Ok(true) if slot_at(place).is_some_and(|slot| owned.contains(slot)) => match place.first_chunk() {
                        // A run that waits has a task among the paused ones, which no list shows.
                        Some(due) if is_decided && InstantMs::from_be_bytes(*due) != NEVER => {
                            self.add(InstantMs::from_be_bytes(*due), 1);
                        }
                        _ => sample.offer(place, self.budget.sample),
                    },
                    Ok(_) => {}
                    Err(error) => read = Err(error),
                }
                ControlFlow::Continue(())
            })?;
            read?;
        }
        if sample.step > 1 {
            self.found.set_accuracy(self.found.accuracy().max(Accuracy::Estimated));
        }
        for place in &sample.places {
            self.spent += LOOKUP_COST;
            if let Some((_, _, at)) = filter.find(node, group, place)? {
                self.add(at.due_ms, sample.step);
            }
        }
        Ok(())
    }
}

/// Every `step`th of the places that were offered.
struct Sample {
    places: Vec<Place>,
    seen: u64,
    step: u64,
}

impl Sample {
    /// A prime, because tasks often repeat in patterns of two, three or ten.
    const THINNED_BY: usize = 7;

    fn offer(&mut self, place: &[u8], most: usize) {
        if self.seen.is_multiple_of(self.step) {
            self.places.push(place.to_vec());
        }
        self.seen += 1;
        if self.places.len() > most {
            self.places = std::mem::take(&mut self.places).into_iter().step_by(Self::THINNED_BY).collect();
            self.step *= Self::THINNED_BY as u64;
        }
    }
}

fn sum(_: &Node, parts: Vec<CountTasksResponse>) -> CountTasksResponse {
    let add = |mut all: CountTasksResponse, part: CountTasksResponse| {
        all.count += part.count;
        all.set_accuracy(all.accuracy().max(part.accuracy()));
        all.buckets.iter_mut().zip(part.buckets).for_each(|(bucket, more)| *bucket += more);
        all
    };
    parts.into_iter().reduce(add).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::{ListTasksRequest, Task};

    use super::*;
    use crate::test_util::{TestNode, elsewhere, in_an_hour};

    #[tokio::test(start_paused = true)]
    async fn beyond_its_budget_a_count_is_an_estimate_and_says_so() {
        let rig = TestNode::start().await.with_all_shards().await;
        for n in 0..21 {
            let task = if n < 14 { in_an_hour() } else { elsewhere() };
            rig.ask(&rig.client(), Task { name: "mail".into(), ..task }).await.unwrap();
        }
        let counted = |name: &str, budget| {
            let filter = Some(ListTasksRequest { name_prefix: name.into(), ..Default::default() });
            let request = CountTasksRequest { filter, ..Default::default() };
            let found = count(&rig.node, &rig.admin(), &request, &rig.node.router.owners(), budget).unwrap();
            (found.count, found.accuracy())
        };
        assert_eq!(counted("", BUDGET), (21, Accuracy::Exact));
        assert_eq!(counted("mail", BUDGET), (21, Accuracy::Exact));
        assert_eq!(counted("post", BUDGET), (0, Accuracy::Exact));
        assert_eq!(counted("", Budget { enough: 1, ..BUDGET }), (21, Accuracy::Estimated));
        assert_eq!(counted("mail", Budget { sample: 4, ..BUDGET }), (21, Accuracy::Estimated));
        // Two lanes: the namespace has a row of usage as well as the client.
        assert_eq!(counted("", Budget { enough: 1, most: 2 * LOOKUP_COST + 4, ..BUDGET }), (4, Accuracy::AtLeast));
    }
}
