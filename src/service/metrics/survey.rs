//! Reads the metric values that are in the store. Every scan has a row limit, so the cost of a
//! survey does not grow with the backlog. Tasks in flight are read in addition to that limit.

use std::collections::HashMap;

use boomerang_core::{GroupId, InstantMs, JobState, NamespaceId, Owner, QueueName};
use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::UsageRow;
use boomerang_schema::rows::jobs::PartitionRow;
use boomerang_schema::table;
use boomerang_wire::proto::worker::State;

use super::reported_shards;
use crate::jobs::waiting::{LANE_SAMPLE_ROWS, WaitReasons, first_ready_ms};
use crate::jobs::workers;
use crate::node::Node;
use crate::quotas::{Quotas, usage};

/// Limits per node. The first three are divided evenly among its shards.
const DUE_TASKS_MAX: usize = 200_000;
const PARTITIONS_MAX: usize = 50_000;
const LANES_MAX: usize = 10_000;
const WORKERS_MAX: u64 = 50_000;
/// How many tasks that are not due yet are read per shard, and how far ahead. If the node stalls,
/// they become overdue without another read.
const UPCOMING_TASKS_MAX: usize = 1_000;
const UPCOMING_MS: u64 = 3_600_000;
/// How many tasks are passed over per shard that it stores for a slot migration but does not own.
const MIGRATING_TASKS_MAX: usize = 200_000;

/// The store's contents at one time.
#[derive(Default)]
pub(super) struct Survey {
    pub taken_ms: InstantMs,
    pub namespaces: Vec<(NamespaceId, String)>,
    pub shards: Vec<ShardSurvey>,
    /// All zeros unless this node reports the system shard.
    pub system: SystemSurvey,
}

pub(super) struct ShardSurvey {
    pub group: GroupId,
    /// The due times of the earliest tasks that are neither sent nor parked, in ascending order.
    pub unsent_due_ms: Vec<InstantMs>,
    /// Indexed like [`Survey::namespaces`].
    pub usage: Vec<UsageRow>,
    pub partitions: Vec<PartitionSurvey>,
}

pub(super) struct PartitionSurvey {
    pub namespace: NamespaceId,
    pub queue: QueueName,
    /// Indexed by job state.
    pub jobs: [u64; 5],
    /// When the first waiting job became ready, or will.
    pub first_ready_ms: Option<InstantMs>,
    pub missing_handlers: usize,
}

#[derive(Clone, Copy, Default)]
pub(super) struct SystemSurvey {
    /// Active, draining and dead workers.
    pub workers: [u64; 3],
    pub worker_slots: u64,
    /// The highest quota usage for tasks, payload bytes and dead letters.
    pub quota_ratios: [f64; 3],
}

/// Reads everything except quota usage. Blocks on the disk.
pub(super) fn read(node: &Node) -> Result<Survey, StoreError> {
    let taken_ms = node.clock.now_ms();
    let groups = reported_shards(node);
    let namespaces: Vec<(NamespaceId, String)> = node
        .directory
        .namespaces()?
        .into_iter()
        .map(|(name, row)| (row.id, name.as_str().to_owned()))
        .collect();
    let mut survey = Survey { taken_ms, namespaces, ..Survey::default() };
    let share = |limit: usize| limit.div_ceil(groups.len());
    for &group in &groups {
        if group == GroupId::SYSTEM {
            survey.system = read_workers(node)?;
            continue;
        }
        let usage_key = |id: NamespaceId| Key::usage(group, Owner::whole_namespace(id));
        let keys = survey.namespaces.iter().map(|(id, _)| usage_key(*id));
        let usage = RowKey::read_many(keys, &node.store)?;
        let partitions = scan_partitions(node, group, &survey.namespaces, share(PARTITIONS_MAX))?;
        survey.shards.push(ShardSurvey {
            group,
            unsent_due_ms: read_unsent(node, group, taken_ms, share(DUE_TASKS_MAX))?,
            usage: usage.into_iter().map(Option::unwrap_or_default).collect(),
            partitions: read_partitions(node, group, partitions, share(LANES_MAX))?,
        });
    }
    Ok(survey)
}

/// Returns [`ShardSurvey::unsent_due_ms`]. Reads the due-time index rather than the timer wheel,
/// which may lack tasks that are due.
pub(super) fn read_unsent(
    node: &Node,
    group: GroupId,
    now_ms: InstantMs,
    limit: usize,
) -> Result<Vec<InstantMs>, StoreError> {
    // Take this set before the scan. Otherwise an attempt that is settled in between would be in
    // the scan but not in the set, and would appear overdue.
    let mut sent = node.cluster.leader_state().sent_tasks(group);
    // A task that waits for the previous holder of its key is late by design.
    sent.extend(node.cluster.leader_state().tasks_waiting_on_order(group));
    let owned = node.proposer.slots().owned(group)?;
    let start_ms = node.shard_meta(group)?.due_index_start.with_timer_ms;
    let range = table::DueIndex::range(group).at_least(start_ms).below(now_ms + UPCOMING_MS);
    let mut due_times = Vec::new();
    let mut rows = 0;
    let mut upcoming = 0;
    let mut migrating = 0;
    range.visit(&node.store, |table::DueIndex { due_ms, id }, row| {
        if !owned.contains(id.slot()) {
            migrating += 1;
        } else if !sent.contains(&id) {
            rows += 1;
            upcoming += usize::from(due_ms > now_ms);
            if !row.lacks_timer {
                due_times.push(due_ms);
            }
        }
        rows < limit && upcoming < UPCOMING_TASKS_MAX && migrating < MIGRATING_TASKS_MAX
    })?;
    Ok(due_times)
}

/// Returns about `limit` rows at most. If there are more, each namespace gets half of the rows that
/// remain, so that one with many queues does not hide the others.
fn scan_partitions(
    node: &Node,
    group: GroupId,
    namespaces: &[(NamespaceId, String)],
    limit: usize,
) -> Result<Vec<(table::QueuePartition, PartitionRow)>, StoreError> {
    let mut rows = table::QueuePartition::range(group).scan(&node.store, limit)?;
    if rows.len() == limit {
        rows.clear();
        for (id, _) in namespaces {
            let mut range = table::QueuePartition::range(group).with::<NamespaceId>(*id);
            rows.extend(range.scan(&node.store, limit.saturating_sub(rows.len()) / 2 + 1)?);
        }
    }
    Ok(rows)
}

fn read_partitions(
    node: &Node,
    group: GroupId,
    rows: Vec<(table::QueuePartition, PartitionRow)>,
    lanes_max: usize,
) -> Result<Vec<PartitionSurvey>, StoreError> {
    let owned = node.proposer.slots().owned(group)?;
    let has_lanes = |row: &PartitionRow| row.counts[JobState::Waiting as usize] > 0;
    let with_lanes = rows.iter().filter(|(_, row)| has_lanes(row)).count();
    let lanes_max = (lanes_max / with_lanes.max(1)).clamp(1, LANE_SAMPLE_ROWS);
    // Each namespace has its own limit on reading workers, so that it cannot use up another's.
    let mut reasons = HashMap::new();
    let mut partitions = Vec::new();
    for (table::QueuePartition { partition }, row) in rows {
        if owned.contains(partition.slot) {
            let lanes = if has_lanes(&row) { lanes_max } else { 0 };
            let reasons =
                reasons.entry(partition.namespace).or_insert_with(|| WaitReasons::new(node));
            let unserved = reasons.unserved(group, partition, &row.queue, lanes, |_| true)?;
            partitions.push(PartitionSurvey {
                namespace: partition.namespace,
                queue: row.queue,
                jobs: row.counts,
                first_ready_ms: first_ready_ms(node, group, partition, lanes, InstantMs::MAX)?,
                missing_handlers: unserved.missing_handlers.len(),
            });
        }
    }
    Ok(partitions)
}

fn read_workers(node: &Node) -> Result<SystemSurvey, StoreError> {
    let mut system = SystemSurvey::default();
    table::Worker::range().visit(&node.store, |_, worker| {
        let [active, draining, dead] = &mut system.workers;
        match workers::state(Some(&worker)) {
            State::Dead => *dead += 1,
            State::Draining => *draining += 1,
            _ => {
                *active += 1;
                system.worker_slots += u64::from(worker.profile.slots);
            }
        }
        system.workers.iter().sum::<u64>() < WORKERS_MAX
    })?;
    Ok(system)
}

/// Computes [`SystemSurvey::quota_ratios`] from the usage of all nodes.
pub(super) async fn quota_ratios(node: &Node, quotas: &Quotas) -> [f64; 3] {
    let mut ratios = [0.0_f64; 3];
    for (_, quota, used) in usage::of_all_quotas(node, quotas).await {
        let resources = [
            (used.amount.tasks, quota.tasks),
            (used.total_bytes(), quota.payload_bytes),
            (used.dead_letters, quota.dead_letters),
        ];
        for (ratio, (used, limit)) in ratios.iter_mut().zip(resources) {
            if let Some(limit) = limit {
                *ratio = ratio.max(used as f64 / limit.max(1) as f64);
            }
        }
    }
    ratios
}
