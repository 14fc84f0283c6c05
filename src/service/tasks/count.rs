//! Counts the unfinished tasks that match a filter, optionally by due time, at a bounded cost.
//!
//! A node scans the index shard by shard until it has spent its work [`Budget`], then extrapolates
//! to its remaining shards. If the index alone cannot decide whether a task matches, the node reads
//! an evenly spaced sample of the tasks.

use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::sync::Arc;

use boomerang_core::{GroupId, InstantMs, Invalid};
use boomerang_schema::codec;
use boomerang_schema::keys::ScanRows;
use boomerang_schema::rows::{DueIndexRow, NEVER};
use boomerang_wire::proto::count_tasks_response::Accuracy;
use boomerang_wire::proto::{CountTasksRequest, CountTasksResponse, DueBucket};

use super::list::Filter;
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{aggregate_part, collect};
use crate::scan::{IndexPosition, PageBudget, Part, slot_at};

const BUCKETS_MAX: u32 = 200;
const BUCKET_MS_MAX: u64 = 366 * 24 * 3_600_000;
/// Cost of reading one task or seeking to the start of a range, measured in index rows.
const LOOKUP_COST: u64 = 20;
const BUDGET: Budget = Budget { soft_limit: 50_000, hard_limit: 500_000, sample_max: 1_000 };

/// Limits the work that a node does for one request. Costs are measured in index rows.
#[derive(Clone, Copy)]
struct Budget {
    /// Cost after which no further shard is scanned.
    soft_limit: u64,
    /// Cost after which the scan of the current shard is abandoned.
    hard_limit: u64,
    /// Maximum number of tasks read per shard.
    sample_max: usize,
}

pub(crate) async fn count_all(
    service: &Service,
    session: &Arc<Session>,
    mut request: CountTasksRequest,
) -> Result<CountTasksResponse, Problem> {
    // Set here, so that all nodes use the same buckets.
    let filter = request.filter.get_or_insert_default();
    if request.buckets > 0 && filter.scheduled_after == 0 {
        filter.scheduled_after = service.node.clock.now_ms();
    }
    let parts = collect(&service.node, session, &request, read_part, PageBudget::UNLIMITED).await?;
    Ok(sum(parts.into_items()))
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &CountTasksRequest,
    groups: &[GroupId],
) -> Result<Part<CountTasksResponse>, Problem> {
    Ok(aggregate_part(groups, count(node, session, request, groups, BUDGET)?))
}

fn count(
    node: &Node,
    session: &Session,
    request: &CountTasksRequest,
    groups: &[GroupId],
    budget: Budget,
) -> Result<CountTasksResponse, Problem> {
    let mut list = request.filter.clone().unwrap_or_default();
    let buckets = request.buckets;
    let bucket_ms = request.bucket_ms;
    if !matches!((buckets, bucket_ms), (0, 0) | (1..=BUCKETS_MAX, 1..=BUCKET_MS_MAX)) {
        return Err(Invalid::among(
            &["bucket_ms", "buckets"],
            format!(
                "specify both; a bucket must span 1ms to 366d, and there may be 1 to {BUCKETS_MAX}"
            ),
        )
        .into());
    }
    let from_ms = list.scheduled_after;
    let edge_ms = |number: u32| from_ms.saturating_add(bucket_ms * u64::from(number));
    let end_ms = edge_ms(buckets);
    if buckets > 0 && (list.scheduled_before == 0 || list.scheduled_before > end_ms) {
        list.scheduled_before = end_ms;
    }
    let filter = Filter::new(node, session, &list)?;
    if !filter.includes_unfinished {
        return Err(Problem::invalid(
            "state",
            "finished tasks cannot be counted; list them instead",
        ));
    }
    let mut shards = Vec::new();
    for group in groups {
        shards.push((node.shard_meta(*group)?.pending, *group));
    }
    shards.sort_by_key(|(pending, _)| Reverse(*pending));
    let bucket =
        |number| DueBucket { from_ms: edge_ms(number), until_ms: edge_ms(number + 1), count: 0 };
    let response =
        CountTasksResponse { buckets: (0..buckets).map(bucket).collect(), ..Default::default() };
    let mut counter = Counter {
        response,
        from_ms,
        bucket_ms,
        without_parked: request.without_parked,
        budget,
        spent: 0,
    };
    let mut pending_scanned = 0;
    let mut pending_skipped = 0;
    for (pending, group) in shards {
        if counter.spent < budget.soft_limit {
            counter.scan_shard(node, &filter, group)?;
            pending_scanned += pending;
        } else {
            pending_skipped += pending;
        }
    }
    let mut response = counter.response;
    // Do not extrapolate an `AtLeast` count: the result would no longer be a lower bound.
    if pending_skipped > 0 && response.accuracy() != Accuracy::AtLeast {
        response.set_accuracy(Accuracy::Estimated);
        let counts = response.buckets.iter_mut().map(|bucket| &mut bucket.count);
        for number in counts.chain([&mut response.count]) {
            *number += u64::saturating_mul(*number, pending_skipped) / u64::max(pending_scanned, 1);
        }
    }
    Ok(response)
}

struct Counter {
    response: CountTasksResponse,
    from_ms: InstantMs,
    bucket_ms: u64,
    without_parked: bool,
    budget: Budget,
    spent: u64,
}

impl Counter {
    fn add(&mut self, due_ms: InstantMs, tasks: u64) {
        self.response.count += tasks;
        let index = due_ms.saturating_sub(self.from_ms).checked_div(self.bucket_ms);
        if let Some(index) = index
            && let Some(bucket) = self.response.buckets.get_mut(index as usize)
        {
            bucket.count += tasks;
        }
    }

    fn scan_shard(&mut self, node: &Node, filter: &Filter, group: GroupId) -> Result<(), Problem> {
        let owned_slots = node.proposer.slots().owned(group)?;
        let is_decided_by_index = filter.is_decided_by_index();
        let mut sample = Sample { positions: Vec::new(), offered: 0, stride: 1 };
        // Only the indexes that are ordered by due time show which tasks are parked.
        let skips_parked_rows = self.without_parked && is_decided_by_index;
        for mut range in filter.namespace_ranges(node, group)? {
            if skips_parked_rows {
                let start_ms = node.shard_meta(group)?.due_index_start.with_timer_ms;
                range.from = range.from.max(start_ms.to_be_bytes().to_vec());
            }
            let from = range.prefix.join(&range.from);
            let until = range.end();
            if from >= until {
                continue;
            }
            self.spent += LOOKUP_COST;
            let mut decode_result = Ok(());
            node.store.visit(&from, &until, &mut |(key, row)| {
                self.spent += 1;
                if self.spent > self.budget.hard_limit {
                    self.response.set_accuracy(Accuracy::AtLeast);
                    return ControlFlow::Break(());
                }
                if skips_parked_rows
                    && codec::decode::<DueIndexRow>(row).is_ok_and(|row| row.lacks_timer)
                {
                    return ControlFlow::Continue(());
                }
                let position = &key[range.prefix.as_ref().len()..];
                match filter.may_match(position, row) {
                    Ok(true)
                        if slot_at(position).is_some_and(|slot| owned_slots.contains(slot)) =>
                    {
                        match position.first_chunk() {
                            // Paused tasks (due at `NEVER`) must be read to be counted. Some are
                            // internal tasks of waiting workflow runs, which lists omit.
                            Some(due)
                                if is_decided_by_index
                                    && InstantMs::from_be_bytes(*due) != NEVER =>
                            {
                                self.add(InstantMs::from_be_bytes(*due), 1);
                            }
                            _ => sample.offer(position, self.budget.sample_max),
                        }
                    }
                    Ok(_) => {}
                    Err(error) => decode_result = Err(error),
                }
                ControlFlow::Continue(())
            })?;
            decode_result?;
        }
        if sample.stride > 1 {
            self.response.set_accuracy(self.response.accuracy().max(Accuracy::Estimated));
        }
        for position in &sample.positions {
            self.spent += LOOKUP_COST;
            if let Some((_, _, cursor)) = filter.find(node, group, position)?
                && (!self.without_parked || cursor.has_timer())
            {
                self.add(cursor.due_ms, sample.stride);
            }
        }
        Ok(())
    }
}

/// An evenly spaced sample: every `stride`th position offered.
struct Sample {
    positions: Vec<IndexPosition>,
    offered: u64,
    stride: u64,
}

impl Sample {
    /// A sample that grows too large keeps one in this many positions. Seven avoids aliasing with
    /// tasks that repeat in patterns of two, three or ten.
    const THINNING_FACTOR: usize = 7;

    fn offer(&mut self, position: &[u8], sample_max: usize) {
        if self.offered.is_multiple_of(self.stride) {
            self.positions.push(position.to_vec());
        }
        self.offered += 1;
        if self.positions.len() > sample_max {
            self.positions = std::mem::take(&mut self.positions)
                .into_iter()
                .step_by(Self::THINNING_FACTOR)
                .collect();
            self.stride *= Self::THINNING_FACTOR as u64;
        }
    }
}

fn sum(parts: Vec<CountTasksResponse>) -> CountTasksResponse {
    let add = |mut total: CountTasksResponse, part: CountTasksResponse| {
        total.count += part.count;
        total.set_accuracy(total.accuracy().max(part.accuracy()));
        total
            .buckets
            .iter_mut()
            .zip(part.buckets)
            .for_each(|(bucket, added)| bucket.count += added.count);
        total
    };
    parts.into_iter().reduce(add).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::{ListTasksRequest, Task};

    use super::*;
    use crate::test_util::{TestNode, local_task, remote_task};

    #[tokio::test(start_paused = true)]
    async fn count_over_budget_is_marked_inexact() {
        let fixture = TestNode::start().await.with_all_shards().await;
        for n in 0..21 {
            let task = if n < 14 { local_task() } else { remote_task() };
            fixture.call(&fixture.client(), Task { name: "mail".into(), ..task }).await.unwrap();
        }
        let count_named = |name: &str, budget| {
            let filter = Some(ListTasksRequest { name_prefix: name.into(), ..Default::default() });
            let request = CountTasksRequest { filter, ..Default::default() };
            let response = count(
                &fixture.node,
                &fixture.admin(),
                &request,
                &fixture.node.router.shards_with_slots(),
                budget,
            )
            .unwrap();
            (response.count, response.accuracy())
        };
        assert_eq!(count_named("", BUDGET), (21, Accuracy::Exact));
        assert_eq!(count_named("mail", BUDGET), (21, Accuracy::Exact));
        assert_eq!(count_named("post", BUDGET), (0, Accuracy::Exact));
        assert_eq!(count_named("", Budget { soft_limit: 1, ..BUDGET }), (21, Accuracy::Estimated));
        assert_eq!(
            count_named("mail", Budget { sample_max: 4, ..BUDGET }),
            (21, Accuracy::Estimated)
        );
        // Two ranges are scanned, because both the namespace and the client have a usage row.
        assert_eq!(
            count_named("", Budget { soft_limit: 1, hard_limit: 2 * LOOKUP_COST + 4, ..BUDGET }),
            (4, Accuracy::AtLeast)
        );
    }
}
