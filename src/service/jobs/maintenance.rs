//! Background work of shard leaders: expiring leases and jobs, declaring silent workers dead,
//! removing finished jobs and idle concurrency keys, and sampling the backlog of queues.
//!
//! Leaders only propose these changes. The state machine checks the condition again when it applies
//! them, so a race with a heartbeat is harmless.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::events::{EventTarget, EventType};
use boomerang_core::{GroupId, InstantMs, ItemId, JobState, Owner, Partition, WorkerId};
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::DeadlineKind;
use boomerang_schema::table;
use boomerang_shard::jobs::{JobReply, JobRequest, Retention, WorkerAction};
use boomerang_wire::problems::Code;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, MissedTickBehavior};

use super::parents::parent_states;
use super::queue_history::{self, SampledMinutes};
use super::recheck::{Rechecked, recheck_waiters};
use super::state::propose_and_wait;
use super::{events, millis, queues, spans};
use crate::Service;
use crate::node::Node;
use crate::problem::Problem;

/// How often deadlines are checked, which bounds how late a lease or job expires.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How far ahead to scan for deadlines. If a shard has none in this period, its next scan
/// happens when the period ends, or sooner if a new deadline falls within the period.
const LOOK_AHEAD_MS: u64 = 2_000;
const WORKER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const TRIM_INTERVAL: Duration = Duration::from_secs(5);
/// A partition is trimmed again at once if a trim has removed at least this many jobs.
const TRIM_AGAIN_JOBS_MIN: u64 = 100;
const SCAN_BATCH_ROWS: usize = 512;
/// Tenants choose the number and size of workers' rows. They are therefore read in small batches,
/// and the pause after a batch is this many times its duration.
const WORKER_PAUSE_FACTOR: u32 = 10;
const WORKER_BATCH_ROWS: usize = 64;
/// How long a dead worker stays listed after its last heartbeat.
const DEAD_WORKER_RETENTION_MS: u64 = 3_600_000;

/// Runs all maintenance loops until the node stops.
pub(crate) async fn run(service: Arc<Service>) {
    let service = &service;
    let node = &*service.node;
    let [leases, expiries, cleanups] = DeadlineKind::ALL.map(|kind| {
        let handle = move |group| handle_deadlines(service, group, kind);
        for_each_led_shard(node, DEADLINE_CHECK_INTERVAL, handle)
    });
    let trimming = for_each_led_shard(node, TRIM_INTERVAL, |group| trim(&service.node, group));
    let keys = for_each_led_shard(node, TRIM_INTERVAL, |group| expire_keys(node, group));
    let rechecked = Rechecked::default();
    let recheck = |group| recheck_waiters(node, group, &rechecked);
    let waiters = for_each_led_shard(node, TRIM_INTERVAL, recheck);
    let sampled_minutes = SampledMinutes::default();
    let sample = |group| queue_history::sample(&service.node, group, &sampled_minutes);
    let samples = for_each_led_shard(node, TRIM_INTERVAL, sample);
    // Some writes read first. They are routed as writes, so they do not confirm a new term.
    let reads =
        for_each_led_shard(node, DEADLINE_CHECK_INTERVAL, |group| node.require_readable(group));
    tokio::join!(
        reads,
        leases,
        expiries,
        cleanups,
        trimming,
        keys,
        waiters,
        samples,
        watch_workers(service)
    );
}

/// Runs `work` periodically for each shard that this node leads. A stuck shard does not delay the
/// others.
async fn for_each_led_shard<F: Future<Output = Result<(), Problem>>>(
    node: &Node,
    interval: Duration,
    work: impl Fn(GroupId) -> F,
) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut busy_shards = BTreeSet::new();
    let mut in_progress = FuturesUnordered::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                for group in node.router.shards_with_slots() {
                    if node.router.leads(group).is_some() && busy_shards.insert(group) {
                        let future = work(group);
                        in_progress.push(async move { (group, future.await) });
                    }
                }
            }
            Some((group, result)) = in_progress.next() => {
                busy_shards.remove(&group);
                if let Err(problem) = result {
                    tracing::debug!(shard = %group, error = problem.text, "queue maintenance failed, will retry");
                }
            }
        }
    }
}

async fn handle_deadlines(
    service: &Service,
    group: GroupId,
    kind: DeadlineKind,
) -> Result<(), Problem> {
    let now_ms = match kind {
        // A cleanup is always due, even if the shard's time was ahead when it was scheduled.
        DeadlineKind::Cleanup => InstantMs::MAX - LOOK_AHEAD_MS,
        DeadlineKind::Lease | DeadlineKind::Expiry => service.node.clock.now_ms(),
    };
    let until_ms = now_ms + LOOK_AHEAD_MS;
    // Scans skip the deadlines of a suspended namespace. So after any namespace has resumed, forget
    // the lower bounds and scan from the start.
    let resumes = service.node.suspensions().resumes();
    if service.tracker.resumes.swap(resumes, Ordering::AcqRel) != resumes {
        service.tracker.deadlines.lock().clear();
    }
    // `deadlines` holds a lower bound on the shard's earliest deadline. Raise the bound before the
    // scan rather than after. A lease that is granted during the scan may lower the bound, and
    // raising it afterwards would overwrite that change.
    let from_ms = match service.tracker.deadlines.lock().entry((group, kind)).or_default() {
        earliest if *earliest > now_ms => return Ok(()),
        earliest => std::mem::replace(earliest, until_ms),
    };
    let next =
        handle_deadlines_in_range(&service.node, group, kind, from_ms..until_ms, now_ms).await;
    service.tracker.record_deadline(group, kind, *next.as_ref().unwrap_or(&from_ms));
    next.map(drop)
}

/// Handles the deadlines in `time_range` that have passed. Returns a lower bound on the next one.
async fn handle_deadlines_in_range(
    node: &Node,
    group: GroupId,
    kind: DeadlineKind,
    time_range: std::ops::Range<InstantMs>,
    now_ms: InstantMs,
) -> Result<InstantMs, Problem> {
    let mut range = table::JobDeadline::range(group)
        .kind(kind)
        .at_least(time_range.start)
        .below(time_range.end);
    let mut next_ms = time_range.end;
    loop {
        let rows = blocking::in_place(|| range.scan(&node.store, SCAN_BATCH_ROWS))?;
        let owned_slots = node.proposer.slots().owned(group)?;
        let mut expirations = Vec::new();
        let mut is_complete = range.is_empty();
        for (table::JobDeadline { at_ms, id, .. }, ()) in rows {
            if at_ms > now_ms {
                next_ms = next_ms.min(at_ms);
                is_complete = true;
                break;
            }
            if owned_slots.contains(id.slot()) && !is_suspended(node, group, id)? {
                let request = JobRequest::Deadline(id);
                expirations
                    .push(async move { (at_ms, id, propose_and_wait(node, group, request).await) });
            }
        }
        for (at_ms, id, reply) in join_all(expirations).await {
            match reply {
                Ok(JobReply::Job { job, .. }) => {
                    events::report_state_change(node, id, &job);
                    // `is_expired` is about the job's own expiry. Otherwise it was the lease's.
                    if !job.is_expired {
                        node.metrics.job_leases_expired.inc();
                        spans::end_attempt(node, id, &job);
                    }
                }
                Err(problem) if problem.code != Code::Overloaded => return Err(problem),
                // The deadline may remain: a cleanup takes several requests, a lease from an
                // earlier leader gets a grace period for clock skew, and an entry may be full.
                // Check it on the next tick, and continue, because the later jobs may be another
                // namespace's.
                _ => next_ms = next_ms.min(at_ms),
            }
        }
        if is_complete {
            return Ok(next_ms);
        }
    }
}

/// Whether the job's deadline must wait for a resume, because it may be what has stopped the shard.
fn is_suspended(node: &Node, group: GroupId, id: ItemId) -> Result<bool, Problem> {
    if node.suspensions().is_empty() {
        return Ok(false);
    }
    let job = Key::job(group, id).read(&node.store)?;
    Ok(job.is_some_and(|job| node.suspensions().contains(job.owner.namespace)))
}

/// Rewinds the lease deadlines and retry times of a shard's jobs, after a clock repair has rewound
/// the shard's time. Otherwise those times would lie far in the future.
/// Handles one batch from `position`, and returns where to continue, if any jobs remain.
///
/// Unless the time `was_rewound` just now, a job whose attempt shows no skew is left alone.
pub(crate) async fn rewind_jobs(
    node: &Node,
    group: GroupId,
    position: Option<Key>,
    was_rewound: bool,
) -> Result<Option<Key>, Problem> {
    let mut range = table::Job::range(group).start_at(position.unwrap_or_default());
    let rows = blocking::in_place(|| range.scan(&node.store, SCAN_BATCH_ROWS))?;
    let now_ms = node.clock.now_ms();
    let mut rewinds = Vec::new();
    for (table::Job { id }, job) in rows {
        let is_early = job.state == JobState::Waiting && !job.is_delayed && job.due_ms > now_ms;
        let may_be_ahead = job.last_attempt.as_ref().is_some_and(|attempt| {
            was_rewound
                || attempt.started_ms.max(attempt.ended_ms) > now_ms
                || attempt.lease_until_ms > now_ms + attempt.lease_ms
        });
        if !job.state.has_ended()
            && (may_be_ahead || id.created_at().max(job.delay_start_ms) > now_ms || is_early)
            && node.proposer.slots().owned(group)?.contains(id.slot())
        {
            rewinds.push(propose_and_wait(node, group, JobRequest::RewindClock(id)));
        }
    }
    for reply in join_all(rewinds).await {
        reply?;
    }
    Ok((!range.is_empty()).then_some(range.from))
}

/// Removes the finished jobs that exceed their queue's retention time or size limit.
async fn trim(node: &Arc<Node>, group: GroupId) -> Result<(), Problem> {
    // Remove nothing while the operator inspects a paused cluster.
    if node.is_shard_paused(group)? || node.config.testing.keeps_jobs {
        return Ok(());
    }
    let mut pending_partitions = blocking::in_place(|| partitions_to_trim(node, group))?;
    let started = Instant::now();
    while !pending_partitions.is_empty() && started.elapsed() < TRIM_INTERVAL {
        for (partition, retention) in std::mem::take(&mut pending_partitions) {
            let parents = parent_states(node, group, partition, retention).boxed().await?;
            let request = JobRequest::Trim(partition, retention, parents);
            // Trim the partition again only if this request removed many jobs. On a busy queue, a
            // few more jobs always expire during a trim, so a loop that ran until none were left
            // would never finish.
            if matches!(
                propose_and_wait(node, group, request).await?,
                JobReply::Changed(TRIM_AGAIN_JOBS_MIN..)
            ) {
                pending_partitions.insert(partition, retention);
            }
        }
    }
    Ok(())
}

/// Deletes the rows of idle concurrency keys that can no longer hold back a job.
async fn expire_keys(node: &Node, group: GroupId) -> Result<(), Problem> {
    let mut range = table::KeyExpiry::range(group).below(node.clock.now_ms());
    while !range.is_empty() {
        let rows = blocking::in_place(|| range.scan(&node.store, SCAN_BATCH_ROWS))?;
        let owned_slots = node.proposer.slots().owned(group)?;
        let owned = rows.into_iter().filter(|(key, ())| {
            owned_slots.contains(key.partition.slot)
                && !node.suspensions().contains(key.partition.namespace)
        });
        let requests = owned.map(|(key, ())| JobRequest::ExpireKey(key.partition, key.hash));
        for reply in join_all(requests.map(|request| propose_and_wait(node, group, request))).await
        {
            reply?;
        }
    }
    Ok(())
}

fn partitions_to_trim(
    node: &Node,
    group: GroupId,
) -> Result<HashMap<Partition, Retention>, Problem> {
    let mut found = HashMap::new();
    let owned_slots = node.proposer.slots().owned(group)?;
    for (table::QueuePartition { partition }, row) in
        table::QueuePartition::range(group).all_rows(&node.store)?
    {
        if !row.ended.is_empty()
            && owned_slots.contains(partition.slot)
            && !node.suspensions().contains(partition.namespace)
            && let Some(settings) = queues::settings(node, partition.namespace, &row.queue)?
        {
            let retention = Retention {
                keep_ms: settings.keep_ms,
                keep_bytes: settings.share(settings.keep_bytes),
            };
            let oldest = Key::ended_job(group, partition, row.ended.start).read(&node.store)?;
            if oldest.is_none_or(|oldest| {
                retention.should_remove(&oldest, row.ended_bytes, node.clock.now_ms())
            }) {
                found.insert(partition, retention);
            }
        }
    }
    Ok(found)
}

async fn watch_workers(service: &Service) {
    let mut leader_since = None;
    loop {
        tokio::time::sleep(WORKER_CHECK_INTERVAL).await;
        service.tracker.pollers.evict_stale();
        if let Some(virtual_time) = &service.node.virtual_time {
            virtual_time.evict_stale();
        }
        service.tracker.subscriptions.lock().retain(|_, ended| !ended.is_closed());
        service.tracker.matchers.lock().retain(|_, matcher| !matcher.is_closed());
        leader_since = service
            .node
            .router
            .leads(GroupId::SYSTEM)
            .map(|_| leader_since.unwrap_or_else(|| service.node.clock.now_ms()));
        if let Some(since_ms) = leader_since
            && let Err(problem) = expire_workers(&service.node, since_ms).await
        {
            tracing::debug!(error = problem.text, "worker maintenance failed, will retry");
        }
    }
}

/// Declares silent workers dead, and removes dead workers after their retention period.
///
/// Missed heartbeats count only from `leader_since_ms`, the time at which this node became the
/// system shard's leader. Before then, there may have been no leader to receive them.
async fn expire_workers(node: &Node, leader_since_ms: InstantMs) -> Result<(), Problem> {
    let mut range = table::Worker::range();
    let now_ms = node.clock.now_ms();
    while !range.is_empty() {
        let mut expirations = Vec::new();
        let started = Instant::now();
        let rows = range.scan(&node.store, WORKER_BATCH_ROWS)?;
        let resume_at = started + started.elapsed() * WORKER_PAUSE_FACTOR;
        for (table::Worker { namespace, id }, worker) in rows {
            let (action, at_ms) = match worker.is_dead {
                true => (WorkerAction::Prune, worker.heartbeat_ms + DEAD_WORKER_RETENTION_MS),
                false => (
                    WorkerAction::MarkDead(worker.heartbeat_ms),
                    worker.heartbeat_ms.max(leader_since_ms) + worker.profile.dead_after_ms(),
                ),
            };
            // Stored timestamps follow a virtual clock, but workers send heartbeats in real time.
            let is_expired = match node.virtual_time.as_ref().filter(|_| !worker.is_dead) {
                Some(virtual_time) => {
                    millis(virtual_time.silence(namespace, &id)) > worker.profile.dead_after_ms()
                }
                None => at_ms < now_ms,
            };
            if is_expired {
                expirations.push(expire_worker(
                    node,
                    Owner { client: worker.client_number, namespace },
                    id,
                    action,
                ));
            }
        }
        join_all(expirations).await.into_iter().collect::<Result<(), _>>()?;
        tokio::time::sleep_until(resume_at).await;
    }
    Ok(())
}

async fn expire_worker(
    node: &Node,
    owner: Owner,
    id: WorkerId,
    action: WorkerAction,
) -> Result<(), Problem> {
    let was_alive = action != WorkerAction::Prune;
    let request = JobRequest::Worker(owner, id.clone(), action);
    let is_applied =
        propose_and_wait(node, GroupId::SYSTEM, request).await? == JobReply::Changed(1);
    if is_applied && was_alive {
        tracing::warn!(
            worker = %id,
            namespace = node.directory.namespace_label(owner.namespace),
            "worker declared dead after three missed heartbeats"
        );
        node.metrics.events.emit_unthrottled(
            node.clock.now_ms(),
            EventType::WorkerDead,
            EventTarget::Worker(owner, id),
        );
    }
    Ok(())
}
