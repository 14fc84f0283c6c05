//! Counts the due jobs of a partition, samples that count for the history, and reads the history.
//!
//! The state machine records a partition's activity by itself. It cannot count the due jobs,
//! because nothing is written when a delayed job becomes due.

use std::collections::HashMap;
use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, InstantMs, Partition};
use boomerang_schema::keys::{Key, KeyRange};
use boomerang_schema::rows::jobs::PartitionRow;
use boomerang_schema::rows::queue_history::{HistoryPeriod, QueuePoint};
use boomerang_schema::{StoreError, table};
use boomerang_shard::jobs::JobRequest;
use boomerang_wire::peer::partition_request::{Action, History};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::get_queue_history_request::Period;
use boomerang_wire::proto::{GetQueueHistoryRequest, GetQueueHistoryResponse, QueueHistoryPoint};
use futures::future::join_all;

use super::queues::Queue;
use super::state::propose_and_wait;
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::system_replica;

/// Limits for [`count_due`], divided among a queue's partitions: for one queue, and for each queue
/// of a list.
pub(super) const QUEUE_ROWS_MAX: u32 = 20_000;
pub(super) const LISTED_QUEUE_ROWS_MAX: u32 = 512;
/// The limit for a sample, divided among the shard's partitions that have many delayed jobs.
const SAMPLE_ROWS_MAX: u64 = 200_000;
const SAMPLE_ROWS_MIN: u64 = 128;
/// Samples are taken this long before a minute ends, when few schedules are due.
const SAMPLE_LEAD_MS: u64 = 10_000;

/// The minute for which each shard was last sampled.
pub(super) type SampledMinutes = Mutex<HashMap<GroupId, InstantMs>>;

/// Returns the number of due jobs, and whether it is an estimate. It is exact if at most `rows_max`
/// of the delayed jobs are due, or at most `rows_max` are not.
pub(super) fn count_due(
    node: &Node,
    group: GroupId,
    partition: Partition,
    row: &PartitionRow,
    rows_max: u64,
) -> Result<(u64, bool), StoreError> {
    if row.delayed == 0 {
        return Ok((row.undelayed, false));
    }
    let count = |range: KeyRange<table::DelayedJob>| -> Result<u64, StoreError> {
        let mut rows = 0;
        range.visit_encoded(&node.store, |_, _| {
            rows += 1;
            Ok(rows <= rows_max)
        })?;
        Ok(rows)
    };
    let delayed = || table::DelayedJob::range(group).partition(partition);
    let future_ms = node.clock.now_ms() + 1;
    // The index may have changed since `row` was read.
    let due = count(delayed().below(future_ms))?.min(row.delayed);
    let lower_bound = row.undelayed + due;
    if due <= rows_max {
        return Ok((lower_bound, false));
    }
    let not_due = count(delayed().at_least(future_ms))?;
    let upper_bound = row.undelayed + row.delayed.saturating_sub(not_due);
    if not_due <= rows_max {
        return Ok((upper_bound, false));
    }
    Ok((row.estimated_due().max(lower_bound).min(upper_bound), true))
}

/// Once a minute, records the backlog of each of the shard's partitions in which it has changed.
pub(super) async fn sample(
    node: &Arc<Node>,
    group: GroupId,
    sampled_minutes: &SampledMinutes,
) -> Result<(), Problem> {
    // The hour's history has one point per minute.
    let minute_ms = HistoryPeriod::HOUR.interval_start(node.clock.now_ms() + SAMPLE_LEAD_MS);
    let previous_ms = sampled_minutes.lock().insert(group, minute_ms);
    if previous_ms == Some(minute_ms) || node.is_shard_paused(group)? {
        return Ok(());
    }
    let reader = node.clone();
    let requests = blocking::spawn(move || changed_backlogs(&reader, group))
        .await
        .map_err(|_| Problem::new(Code::Failed, "counting the due jobs has panicked"))??;
    // Concurrent proposals share a log entry.
    let replies = requests.into_iter().map(|request| propose_and_wait(node, group, request));
    for reply in join_all(replies).await {
        reply?;
    }
    Ok(())
}

fn changed_backlogs(node: &Node, group: GroupId) -> Result<Vec<JobRequest>, StoreError> {
    let owned_slots = node.proposer.slots().owned(group)?;
    let mut rows = table::QueuePartition::range(group).all_rows(&node.store)?;
    rows.retain(|(key, _)| owned_slots.contains(key.partition.slot));
    let large_partitions = rows.iter().filter(|(_, row)| row.delayed > SAMPLE_ROWS_MIN).count();
    let rows_max = (SAMPLE_ROWS_MAX / large_partitions.max(1) as u64).max(SAMPLE_ROWS_MIN);
    let mut requests = Vec::new();
    for (table::QueuePartition { partition }, row) in rows {
        let (due, _) = count_due(node, group, partition, &row, rows_max)?;
        if row.backlog(due) != row.recorded_backlog {
            requests.push(JobRequest::RecordBacklog(partition, due));
        }
    }
    Ok(requests)
}

fn history_period(period: Period) -> HistoryPeriod {
    match period {
        Period::Hour => HistoryPeriod::HOUR,
        Period::Day => HistoryPeriod::DAY,
    }
}

/// Returns a queue's history, summed over its partitions.
pub(crate) async fn get(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: GetQueueHistoryRequest,
) -> Result<GetQueueHistoryResponse, Problem> {
    let name = request.name.parse()?;
    system_replica::catch_up(&service.node).await?;
    let queue = Queue::existing(&service.node, session.caller.owner.namespace, &name)?;
    let period = history_period(request.period());
    let history = History { period: request.period, now_ms: service.node.clock.now_ms() };
    let mut points = vec![QueueHistoryPoint::default(); period.points];
    for response in queue.call_all(&service.node, session, Action::History(history)).await? {
        for (total, point) in points.iter_mut().zip(response.points) {
            add_point(total, point);
        }
    }
    Ok(GetQueueHistoryResponse { interval_ms: period.interval_ms, points, ..Default::default() })
}

fn add_point(total: &mut QueueHistoryPoint, point: QueueHistoryPoint) {
    let wait_ms = |point: &QueueHistoryPoint| point.wait_mean_ms() * point.started;
    let total_wait_ms = wait_ms(total).saturating_add(wait_ms(&point));
    total.at_ms = point.at_ms;
    total.due += point.due;
    total.pending += point.pending;
    total.submitted += point.submitted;
    total.started += point.started;
    total.succeeded += point.succeeded;
    total.failed += point.failed;
    total.failed_attempts += point.failed_attempts;
    total.wait_mean_ms = total_wait_ms.checked_div(total.started);
}

/// Returns one partition's point for every interval of the period.
pub(super) fn read(
    node: &Node,
    queue: &Queue,
    (group, number): (GroupId, u8),
    request: History,
) -> Result<Vec<QueueHistoryPoint>, StoreError> {
    let partition = queue.partition(number);
    let now_ms = request.now_ms;
    // Activity moves from the partition's row to the history's row. Read the history first, so that
    // nothing is counted twice.
    let mut history = Key::queue_history(group, partition).read(&node.store)?.unwrap_or_default();
    if let Some(mut row) = Key::partition(group, partition).read(&node.store)? {
        let rows_max = QUEUE_ROWS_MAX / u32::from(queue.settings.partitions);
        let (due, _) = count_due(node, group, partition, &row, rows_max.into())?;
        if row.has_past_activity(now_ms) {
            history.record_past_activity(&mut row, now_ms);
        }
        history.record(&mut row, now_ms, due);
    }
    let period = history_period(request.period());
    let stored = if request.period() == Period::Day { history.day } else { history.hour };
    // An interval without a stored point has no activity, and the backlog of the last stored one.
    let point = |intervals_ago: u64| {
        let at_ms =
            period.interval_start(now_ms).saturating_sub(intervals_ago * period.interval_ms);
        let latest = stored.iter().rfind(|point| point.at_ms <= at_ms).copied().unwrap_or_default();
        let activity = if latest.at_ms == at_ms { latest.activity } else { Default::default() };
        point_to_proto(QueuePoint { at_ms, activity, ..latest })
    };
    Ok((0..period.points as u64).rev().map(point).collect())
}

fn point_to_proto(QueuePoint { at_ms, backlog, activity }: QueuePoint) -> QueueHistoryPoint {
    QueueHistoryPoint {
        at_ms,
        due: backlog.due,
        pending: backlog.pending,
        submitted: activity.submitted,
        started: activity.started,
        succeeded: activity.succeeded,
        failed: activity.failed,
        failed_attempts: activity.failed_attempts,
        wait_mean_ms: activity.wait_ms.checked_div(activity.started),
    }
}
