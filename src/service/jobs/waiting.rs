//! Explains why jobs wait. Everything here is computed from the store on demand. See
//! [`super::ready`] for *lanes* and *flows*.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt::Display;

use boomerang_core::{
    Block, GroupId, InstantMs, ItemId, JobState, Partition, QueueName, Resources,
};
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::{Hash, LanePosition};
use boomerang_schema::rows::WaitState;
use boomerang_schema::rows::job_steps::JobStepKind;
use boomerang_schema::rows::jobs::{
    ApplicationKeyRow, Flow, JobRow, KeyHolderRow, KeyKind, LaneSpec, Order, WaitingRow, WorkerRow,
};
use boomerang_schema::{StoreError, table};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::waiting_on::Reason;
use boomerang_wire::proto::{WaitingOn, worker};

use super::queues::{self, Queue};
use super::workers;
use crate::common::{waiting_on, with_subject};
use crate::node::Node;
use crate::problem::Problem;

/// One request starts no further search of the namespace's workers once it has read this many.
const WORKERS_READ_MAX: usize = 10_000;
/// Number of rows that are read to sample the lanes of one partition.
pub(crate) const LANE_SAMPLE_ROWS: usize = 64;
/// A handler or worker counts as missing once a job has waited this long for it.
pub(super) const UNSERVED_MS: u64 = 60_000;
const PAGE_ROWS: usize = 64;

/// `kind` is "queue" or "key".
pub(super) fn blocked(block: Block, kind: &str, name: impl Display) -> WaitingOn {
    let subject = format!("{kind} '{name}'");
    let (reason, message) = match block {
        Block::Paused => (Reason::Paused, format!("{subject} is paused")),
        Block::Concurrency(limit) => {
            (Reason::Concurrency, format!("{subject} has reached its concurrency of {limit}"))
        }
        Block::RateLimit(_) => (Reason::RateLimit, format!("{subject} has reached its rate limit")),
        Block::Released(_) => (Reason::RateLimit, format!("a worker has blocked {subject}")),
    };
    with_subject(waiting_on(reason, block.until_ms(), message), kind, name)
}

/// What keeps the first job of a flow from being claimed, apart from its due time and the workers.
/// Of several causes, returns the one that lasts longest.
pub(crate) fn held_back(
    node: &Node,
    group: GroupId,
    partition: Partition,
    queue: &Queue,
    flow: Flow,
) -> Result<Option<WaitingOn>, StoreError> {
    let store = &node.store;
    let now_ms = node.clock.now_ms();
    let mut causes = Vec::new();
    if flow.order == Order::Queued
        && let Some(KeyHolderRow(id)) =
            Key::order_holder(group, partition, flow.order_id()).read(store)?
    {
        causes.push(behind(id));
    }
    if let Some(hash) = flow.key
        && let Some(row) = Key::concurrency_key(group, partition, hash).read(store)?
        && let Some(block) = row.block(queue.settings.key_limits(), now_ms)
    {
        causes.push(blocked(block, "key", &row.key));
    }
    if let Some(row) = Key::partition(group, partition).read(store)?
        && let Some(block) = queue.settings.partition_limits(row.number).block(&row.usage(), now_ms)
    {
        causes.push(blocked(block, "queue", &queue.name));
    }
    Ok(causes.into_iter().max_by_key(|cause| {
        let is_paused = cause.reason() == Reason::Paused;
        let has_no_known_end = cause.until_ms == 0;
        (is_paused, cause.reason() == Reason::Order, has_no_known_end, cause.until_ms)
    }))
}

fn behind(id: ItemId) -> WaitingOn {
    with_subject(waiting_on(Reason::Order, None, format!("job {id} must finish first")), "job", id)
}

/// The step that a suspended job waits for. Of several, it prefers a wait for a signal, then a
/// call, and then the step that ends first.
fn pending_step(
    node: &Node,
    group: GroupId,
    id: ItemId,
    job: &JobRow,
) -> Result<Option<WaitingOn>, StoreError> {
    let Some(steps) = &job.steps else { return Ok(None) };
    let now_ms = node.clock.now_ms();
    let pending = steps.pending().filter(|(.., step)| step.until_ms.is_none_or(|ms| ms > now_ms));
    let Some((number, ..)) = pending.min_by_key(|(_, kind, step)| {
        (*kind != JobStepKind::Wait, *kind != JobStepKind::Call, step.until_ms)
    }) else {
        return Ok(None);
    };
    let Some(step) = Key::job_step(group, id, number).read(&node.store)? else { return Ok(None) };
    let name = &step.name;
    let (reason, message) = match (step.kind, step.child, step.task) {
        (JobStepKind::Wait, ..) => (Reason::Signal, format!("the job waits for signal '{name}'")),
        (JobStepKind::Call, Some(child), _) => {
            let count = steps.pending_calls().count();
            (Reason::Child, format!("child job {child} has not finished ({count} in all)"))
        }
        (JobStepKind::Call, None, Some(task)) => {
            let cursor = Key::cursor(group, task).read(&node.store)?;
            match cursor.map(|cursor| cursor.wait) {
                Some(WaitState::Deferred(cause)) => {
                    (Reason::Child, format!("step '{name}': {cause}"))
                }
                _ => (Reason::Child, format!("step '{name}' has not started its child job yet")),
            }
        }
        _ => (Reason::DueTime, format!("the job sleeps in step '{name}'")),
    };
    let cause = waiting_on(reason, step.until_ms, message);
    Ok(Some(match (step.kind, step.child) {
        (JobStepKind::Wait, _) => with_subject(cause, "signal", name),
        (_, Some(child)) => with_subject(cause, "job", child),
        _ => cause,
    }))
}

/// What a partition's jobs have waited more than a minute for.
#[derive(Default)]
pub(crate) struct Unserved {
    /// The handlers that the queue's active workers all lack.
    pub missing_handlers: BTreeSet<String>,
    /// A job has waited that long, whatever the reason.
    pub has_overdue_job: bool,
}

/// Explains the jobs of one request, and remembers what they have in common.
pub(crate) struct WaitReasons<'a> {
    node: &'a Node,
    /// The best worker for a job, by partition, handler and resources.
    by_needs: HashMap<(Partition, String, Resources), WorkerFit>,
    workers_read: usize,
    /// Unlike [`WORKERS_READ_MAX`], this limit also ends a search that has started.
    pub workers_max: usize,
}

impl<'a> WaitReasons<'a> {
    pub fn new(node: &'a Node) -> Self {
        Self { node, by_needs: HashMap::new(), workers_read: 0, workers_max: usize::MAX }
    }

    /// `None` if the job is running or has finished.
    pub fn of_job(
        &mut self,
        group: GroupId,
        id: ItemId,
        job: &JobRow,
    ) -> Result<Option<WaitingOn>, Problem> {
        let node = self.node;
        if job.state != JobState::Waiting {
            return Ok(None);
        }
        if job.is_suspended(node.clock.now_ms()) {
            return Ok(pending_step(node, group, id, job)?);
        }
        // The shard's time, from which the ID was made, can be slightly ahead of this node's clock.
        if job.due_ms > node.clock.now_ms().max(id.created_at()) {
            let (reason, message) = match job.attempt {
                1 => (Reason::DueTime, "the job is not due yet".to_owned()),
                next => (Reason::Backoff, format!("attempt {} has failed", next - 1)),
            };
            return Ok(Some(waiting_on(reason, Some(job.due_ms), message)));
        }
        if node.is_shard_paused(group)? {
            return Ok(Some(waiting_on(Reason::Paused, None, "the cluster's delivery is paused")));
        }
        if node.suspensions().contains(job.owner.namespace) {
            return Ok(Some(waiting_on(Reason::Paused, None, "the namespace is suspended")));
        }
        let queue = match queues::of_partition(node, group, job.partition) {
            Ok(queue) => queue,
            // This node has not replicated the new queue yet.
            Err(problem) if problem.code == Code::NotFound => return Ok(Some(no_free_worker())),
            Err(problem) => return Err(problem),
        };
        if let Some(cause) = held_back(node, group, job.partition, &queue, job.flow())? {
            return Ok(Some(cause));
        }
        if let Some(earlier) = self.predecessor(group, job)?.filter(|earlier| *earlier != id) {
            return Ok(Some(behind(earlier)));
        }
        Ok(Some(with_subject(self.missing_worker(&queue.name, job)?, "queue", &queue.name)))
    }

    /// Examines only the first job of each sampled lane, if `includes` selects it.
    pub fn unserved(
        &mut self,
        group: GroupId,
        partition: Partition,
        queue: &QueueName,
        rows_max: usize,
        includes: impl Fn(&JobRow) -> bool,
    ) -> Result<Unserved, StoreError> {
        let node = self.node;
        let before_ms = node.clock.now_ms().saturating_sub(UNSERVED_MS);
        let mut unserved = Unserved::default();
        visit_lane_heads(node, group, partition, rows_max, |head| {
            if head.ready_ms() < before_ms
                && let Some(job) = Key::job(group, head.position.id).read(&node.store)?
                && includes(&job)
            {
                unserved.has_overdue_job = true;
                if self.best_worker(queue, &job)? == WorkerFit::LacksHandler {
                    unserved.missing_handlers.insert(job.spec.handler);
                }
            }
            Ok(before_ms)
        })?;
        Ok(unserved)
    }

    /// The first of the jobs that must run in order with this one.
    fn predecessor(&self, group: GroupId, job: &JobRow) -> Result<Option<ItemId>, StoreError> {
        let store = &self.node.store;
        if job.stopping_handler.is_some() {
            return Ok(job.stopping_handler);
        }
        if job.is_follower {
            let hash = KeyKind::Application.hash_key(&job.spec.key).unwrap_or_default();
            let row = Key::job_key(group, job.partition, hash, job.owner.client).read(store)?;
            let ApplicationKeyRow { unfinished, last_cleanup, .. } = row.unwrap_or_default();
            return Ok(last_cleanup.or(unfinished.first().copied()));
        }
        if job.order != Order::Queued {
            return Ok(None);
        }
        Ok(lane_head(self.node, group, job.partition, job.lane)?.map(|(position, _)| position.id))
    }

    /// Assumes that a suitable worker exists once too many workers have been read.
    fn best_worker(&mut self, queue: &QueueName, job: &JobRow) -> Result<WorkerFit, StoreError> {
        let needs = (job.partition, job.spec.handler.clone(), job.spec.resources.clone());
        if let Some(known) = self.by_needs.get(&needs) {
            return Ok(*known);
        }
        if self.workers_read >= WORKERS_READ_MAX.min(self.workers_max) {
            return Ok(WorkerFit::Suitable);
        }
        let (_, handler, resources) = &needs;
        let mut best = WorkerFit::None;
        table::Worker::range().namespace(job.partition.namespace).visit(
            &self.node.store,
            |_, worker| {
                self.workers_read += 1;
                best = best.max(WorkerFit::of(&worker, queue, handler, resources));
                if self.workers_read > self.workers_max {
                    best = WorkerFit::Suitable;
                }
                best < WorkerFit::Suitable
            },
        )?;
        self.by_needs.insert(needs, best);
        Ok(best)
    }

    fn missing_worker(&mut self, queue: &QueueName, job: &JobRow) -> Result<WaitingOn, StoreError> {
        let handler = &job.spec.handler;
        let workers = format!("no registered worker of queue '{queue}'");
        let (reason, message) = match self.best_worker(queue, job)? {
            WorkerFit::None => (Reason::NoWorker, format!("{workers} is active")),
            WorkerFit::LacksHandler if handler.is_empty() => {
                (Reason::NoHandler, format!("{workers} takes jobs without a handler"))
            }
            WorkerFit::LacksHandler => {
                (Reason::NoHandler, format!("{workers} has the handler '{handler}'"))
            }
            WorkerFit::LacksResources => {
                (Reason::Resources, format!("{workers} has the job's resources"))
            }
            WorkerFit::Suitable => (Reason::NoWorker, NO_FREE_WORKER.to_owned()),
        };
        Ok(waiting_on(reason, None, message))
    }
}

const NO_FREE_WORKER: &str = "no worker is free to take the job";

fn no_free_worker() -> WaitingOn {
    waiting_on(Reason::NoWorker, None, NO_FREE_WORKER)
}

/// How close a worker comes to being able to run a job.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WorkerFit {
    None,
    LacksHandler,
    LacksResources,
    Suitable,
}

impl WorkerFit {
    fn of(worker: &WorkerRow, queue: &QueueName, handler: &String, resources: &Resources) -> Self {
        let profile = &worker.profile;
        if workers::state(Some(worker)) != worker::State::Active || !profile.polls(queue) {
            Self::None
        } else if !(profile.handlers.is_empty() || profile.handlers.contains(handler)) {
            Self::LacksHandler
        } else if !resources.fit_into(&profile.capacity) {
            Self::LacksResources
        } else {
            Self::Suitable
        }
    }
}

fn lane_head(
    node: &Node,
    group: GroupId,
    partition: Partition,
    lane: Hash,
) -> Result<Option<(LanePosition, WaitingRow)>, StoreError> {
    let first =
        table::WaitingJob::range(group).partition(partition).lane(lane).first(&node.store)?;
    Ok(first.map(|(key, job)| (key.position, job)))
}

/// The first job of a lane.
pub(crate) struct LaneHead {
    pub spec: LaneSpec,
    pub position: LanePosition,
    pub job: WaitingRow,
}

impl LaneHead {
    /// When the job started to wait for a worker, or will. A job can be submitted with a due time
    /// in the past.
    fn ready_ms(&self) -> InstantMs {
        self.position.due_ms.max(self.position.id.created_at())
    }
}

/// When the first of the partition's sampled jobs became ready. Ignores jobs that are not due at
/// `at_ms`.
pub(crate) fn first_ready_ms(
    node: &Node,
    group: GroupId,
    partition: Partition,
    rows_max: usize,
    at_ms: InstantMs,
) -> Result<Option<InstantMs>, StoreError> {
    let mut earliest: Option<InstantMs> = None;
    visit_lane_heads(node, group, partition, rows_max, |head| {
        // The shard's time, from which the ID was made, can be slightly ahead of this node's clock.
        if head.position.due_ms <= at_ms.max(head.position.id.created_at()) {
            earliest = Some(earliest.unwrap_or(InstantMs::MAX).min(head.ready_ms()));
        }
        Ok(earliest.unwrap_or(at_ms.saturating_add(1)))
    })?;
    Ok(earliest)
}

/// Calls `visitor` with the first job of each of the partition's lanes, and reads about `rows_max`
/// rows at most. The visitor returns a cutoff time: lanes whose first job is due at or after it may
/// be skipped.
pub(crate) fn visit_lane_heads(
    node: &Node,
    group: GroupId,
    partition: Partition,
    rows_max: usize,
    mut visitor: impl FnMut(LaneHead) -> Result<InstantMs, StoreError>,
) -> Result<(), StoreError> {
    let mut visited = HashSet::new();
    let mut visit = |lane, spec, until_ms: &mut InstantMs| {
        if visited.insert(lane)
            && let Some((position, job)) = lane_head(node, group, partition, lane)?
        {
            *until_ms = visitor(LaneHead { spec, position, job })?;
        }
        Ok::<_, StoreError>(())
    };
    let mut until_ms = InstantMs::MAX;
    let rows_per_index = rows_max.div_ceil(2);
    // Lanes are sorted by hash, so these are a random sample if there are more.
    let mut lanes = table::Lane::range(group).partition(partition);
    for (key, row) in lanes.scan(&node.store, rows_per_index)? {
        visit(key.lane, row.spec, &mut until_ms)?;
    }
    let mut delayed = table::DelayedJob::range(group).partition(partition);
    for first in (0..rows_per_index).step_by(PAGE_ROWS) {
        for (key, row) in delayed.scan(&node.store, PAGE_ROWS.min(rows_per_index - first))? {
            if key.position.due_ms >= until_ms {
                return Ok(());
            }
            visit(row.lane, row.spec, &mut until_ms)?;
        }
        if delayed.is_empty() {
            break;
        }
    }
    Ok(())
}
