//! Queue settings, and routing of requests to a queue's partitions.
//!
//! Settings are stored in the system shard, and each node reads its local replica. A request to a
//! partition carries the settings version that the calling node has seen. The partition's leader
//! catches up to that version before it handles the request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{GroupId, NamespaceId, Owner, Partition, QueueName, QueueSettings};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::QueueRow;
use boomerang_shard::jobs::{JobReply, JobRequest};
use boomerang_wire::convert::{redacted_dead_letter, retry_from, retry_to};
use boomerang_wire::peer::partition_request::Action;
use boomerang_wire::peer::{PartitionRequest, PartitionResponse};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::queue_settings::OnWorkerDead;
use futures::future::try_join_all;

use super::convert::stored_dead_letter;
use super::queue_history::QUEUE_ROWS_MAX;
use super::state::propose_and_wait;
use super::workers::WorkerCounts;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::calls::{CallKind, call_leader, call_leader_with};
use crate::system_replica;

const RETRY_AFTER: Duration = Duration::from_millis(250);
/// Maximum number of missing handlers that a queue or an alarm names.
const HANDLER_NAMES_MAX: usize = 5;

/// A queue's settings, as read from the local replica of the system shard.
#[derive(Debug, Clone)]
pub(crate) struct Queue {
    pub namespace: NamespaceId,
    pub name: QueueName,
    pub settings: QueueSettings,
    pub version: u64,
}

pub(crate) fn settings(
    node: &Node,
    namespace: NamespaceId,
    name: &QueueName,
) -> Result<Option<QueueSettings>, Problem> {
    Ok(Queue::find(node, namespace, name)?.map(|queue| queue.settings))
}

/// The queue of a partition that has jobs.
pub(crate) fn of_partition(
    node: &Node,
    group: GroupId,
    partition: Partition,
) -> Result<Queue, Problem> {
    let row = Key::partition(group, partition).read(&node.store)?;
    let row = row.ok_or_else(|| Problem::new(Code::NotFound, "the queue was deleted"))?;
    Queue::existing(node, partition.namespace, &row.queue)
}

/// Version of the latest change to the namespace's queues that this node has applied.
pub(crate) fn version(node: &Node, namespace: NamespaceId) -> Result<u64, Problem> {
    let counters = Key::namespace_counters(namespace).read(&node.store)?;
    Ok(counters.map_or(0, |counters| counters.version))
}

/// Waits until this node has applied the namespace's queue settings up to `min_version`.
pub(crate) async fn catch_up(
    node: &Node,
    namespace: NamespaceId,
    min_version: u64,
) -> Result<(), Problem> {
    system_replica::wait_until(node, || Ok(version(node, namespace)? >= min_version)).await
}

/// Sends a request to the system shard's leader, then waits until this node has applied the version
/// in the response.
async fn call_registry(
    node: &Arc<Node>,
    session: &Arc<Session>,
    queue: String,
    action: Action,
) -> Result<(), Problem> {
    let request = PartitionRequest { queue, action: Some(action), ..Default::default() };
    let response = call_leader(node, session, GroupId::SYSTEM, request).await?;
    catch_up(node, session.caller.owner.namespace, response.version).await
}

/// The error for a failure after a queue's new settings were stored. It omits the text of `cause`,
/// which may wrongly say that nothing was executed.
pub(super) fn saved_but_not_in_effect(cause: Problem) -> Problem {
    Problem::maybe_done(format!(
        "the settings were saved, but may not be in effect on all partitions yet ({}); repeat \
         the request",
        cause.code.name()
    ))
}

/// Gives a queue a new settings version. This is needed after a queue deletion has closed one of
/// the queue's partitions, because that partition then rejects versions up to `closed_version`.
/// Returns once this node has applied either a later version or the deletion of this queue.
pub(super) async fn renew(
    node: &Arc<Node>,
    session: &Arc<Session>,
    name: &QueueName,
    closed_version: u64,
) -> Result<(), Problem> {
    call_registry(node, session, name.to_string(), Action::Renew(closed_version)).await
}

/// Handles [`renew`] on the system shard's leader.
pub(super) async fn store_renewal(
    node: &Node,
    namespace: NamespaceId,
    name: &QueueName,
    closed_version: u64,
) -> Result<(), Problem> {
    let Some(queue) =
        Queue::find(node, namespace, name)?.filter(|queue| queue.version <= closed_version)
    else {
        return Ok(());
    };
    // Storing the settings again, unchanged, raises the version. If a concurrent change wins, no
    // retry is needed, because that change has either raised the version or deleted the queue.
    let request = JobRequest::PutQueue(namespace, queue.name, queue.version, queue.settings);
    propose_and_wait(node, GroupId::SYSTEM, request).await.map(drop)
}

/// Turns `NotFound` into a retryable error for a submission. The queue was just deleted, and a
/// retry will create it again.
pub(super) fn retry_if_deleted(problem: Problem) -> Problem {
    match problem.code {
        Code::NotFound => Problem::overloaded(
            "the queue was just deleted; nothing was stored, retry the request",
            RETRY_AFTER,
        ),
        _ => problem,
    }
}

pub(super) fn total_counts(responses: &[PartitionResponse]) -> proto::QueueCounts {
    let mut total = proto::QueueCounts::default();
    for counts in responses.iter().filter_map(|response| response.counts) {
        total.pending += counts.pending;
        total.due += counts.due;
        total.due_estimated |= counts.due_estimated;
        total.running += counts.running;
        total.succeeded += counts.succeeded;
        total.failed += counts.failed;
        total.cancelled += counts.cancelled;
    }
    total
}

pub(super) fn missing_handlers(responses: &[PartitionResponse]) -> Vec<String> {
    let names =
        BTreeSet::from_iter(responses.iter().flat_map(|response| &response.missing_handlers));
    names.into_iter().take(HANDLER_NAMES_MAX).cloned().collect()
}

/// Handles [`Queue::create`] on the system shard's leader.
pub(crate) async fn store_new(node: &Node, creator: Owner, name: QueueName) -> Result<(), Problem> {
    let settings = name.initial_settings();
    let request = JobRequest::CreateQueue(creator, name, settings);
    propose_and_wait(node, GroupId::SYSTEM, request).await.map(drop)
}

/// Creates or updates a queue, on the system shard's leader.
pub(crate) async fn store(
    node: &Node,
    namespace: NamespaceId,
    name: &QueueName,
    request: &proto::PutQueueRequest,
) -> Result<(), Problem> {
    loop {
        let current = Queue::find(node, namespace, name)?;
        let before = current.as_ref().map(|queue| &queue.settings);
        let settings = merge_settings(before, request)?;
        if before == Some(&settings) {
            return Ok(());
        }
        // Compare-and-swap on the version. If a concurrent change wins, retry on top of it.
        let request = JobRequest::PutQueue(
            namespace,
            name.clone(),
            current.map_or(0, |queue| queue.version),
            settings,
        );
        let is_stored =
            propose_and_wait(node, GroupId::SYSTEM, request).await? == JobReply::Changed(1);
        if is_stored {
            return Ok(());
        }
    }
}

/// Pauses or resumes a queue, on the system shard's leader.
pub(crate) async fn store_pause(
    node: &Node,
    namespace: NamespaceId,
    name: &QueueName,
    paused: bool,
) -> Result<(), Problem> {
    // Otherwise a mistyped name would create a queue and appear to succeed.
    system_replica::confirm(node, || Queue::existing(node, namespace, name)).await?;
    let settings = Some(proto::QueueSettings { paused: Some(paused), ..Default::default() });
    store(node, namespace, name, &proto::PutQueueRequest { settings, ..Default::default() }).await
}

fn merge_settings(
    before: Option<&QueueSettings>,
    request: &proto::PutQueueRequest,
) -> Result<QueueSettings, Problem> {
    let requested = request.settings.clone().unwrap_or_default();
    let mut old = before.cloned().unwrap_or_default();
    if request.replace {
        old =
            QueueSettings { partitions: old.partitions, paused: old.paused, ..Default::default() };
    }
    let saturating_u8 = |number: u32| u8::try_from(number).unwrap_or(u8::MAX);
    let ordered = requested.ordered.unwrap_or(old.ordered);
    let new = QueueSettings {
        partitions: requested.partitions.map_or(old.partitions, saturating_u8),
        priorities: requested
            .priorities
            .map_or(if ordered { 1 } else { old.priorities }, saturating_u8),
        lease_ms: requested.lease_ms.unwrap_or(old.lease_ms),
        retry: requested.retry.as_ref().map(retry_from).transpose()?.or(old.retry),
        rate_limit: requested.rate_limit.unwrap_or(old.rate_limit),
        rate_period_ms: requested.rate_period_ms.unwrap_or(old.rate_period_ms),
        concurrency_per_key: requested.concurrency_per_key.unwrap_or(old.concurrency_per_key),
        length_max: requested.max_length.unwrap_or(old.length_max),
        paused: requested.paused.unwrap_or(old.paused),
        keep_ms: requested.keep_ms.unwrap_or(old.keep_ms),
        keep_bytes: requested.keep_bytes.unwrap_or(old.keep_bytes),
        log_bytes: requested.log_bytes.unwrap_or(old.log_bytes),
        concurrency: requested.concurrency.unwrap_or(old.concurrency),
        rate_limit_per_key: requested.rate_limit_per_key.unwrap_or(old.rate_limit_per_key),
        ordered,
        waits_for_dead_workers: requested
            .on_worker_dead
            .map_or(old.waits_for_dead_workers, |action| action == OnWorkerDead::Wait as i32),
        dead_letter: requested.dlq.map_or(old.dead_letter, stored_dead_letter),
    };
    new.validate()?;
    if before.is_some() && new.partitions != old.partitions {
        let text = format!(
            "partitions: cannot be changed from {}; create a new queue instead",
            old.partitions
        );
        return Err(Problem::new(Code::Conflict, text));
    }
    Ok(new)
}

fn settings_to_proto(settings: &QueueSettings) -> proto::QueueSettings {
    let on_worker_dead =
        if settings.waits_for_dead_workers { OnWorkerDead::Wait } else { OnWorkerDead::Requeue };
    proto::QueueSettings {
        partitions: Some(settings.partitions.into()),
        priorities: Some(settings.priorities.into()),
        lease_ms: Some(settings.lease_ms),
        retry: settings.retry.as_ref().map(retry_to),
        rate_limit: Some(settings.rate_limit),
        rate_period_ms: Some(settings.rate_period_ms),
        concurrency_per_key: Some(settings.concurrency_per_key),
        max_length: Some(settings.length_max),
        paused: Some(settings.paused),
        keep_ms: Some(settings.keep_ms),
        keep_bytes: Some(settings.keep_bytes),
        log_bytes: Some(settings.log_bytes),
        concurrency: Some(settings.concurrency),
        rate_limit_per_key: Some(settings.rate_limit_per_key),
        ordered: Some(settings.ordered),
        on_worker_dead: Some(on_worker_dead.into()),
        dlq: settings.dead_letter.as_deref().map(redacted_dead_letter),
    }
}

/// Returns the queue as [`Queue::put`] would leave it, without storing anything.
pub(super) async fn preview(
    node: &Arc<Node>,
    session: &Arc<Session>,
    name: &QueueName,
    request: &proto::PutQueueRequest,
) -> Result<proto::PutQueueResponse, Problem> {
    system_replica::catch_up(node).await?;
    let current = Queue::find(node, session.caller.owner.namespace, name)?;
    let before = current.as_ref().map(|queue| &queue.settings);
    let settings = merge_settings(before, request)?;
    let would_change = before != Some(&settings);
    let queue = match current {
        Some(queue) => queue.describe(node, session).await?,
        None => proto::Queue {
            name: name.to_string(),
            counts: Some(proto::QueueCounts::default()),
            ..Default::default()
        },
    };
    let queue = Some(proto::Queue { settings: Some(settings_to_proto(&settings)), ..queue });
    Ok(proto::PutQueueResponse { queue, would_change, ..Default::default() })
}

impl Queue {
    pub fn find(
        node: &Node,
        namespace: NamespaceId,
        name: &QueueName,
    ) -> Result<Option<Self>, Problem> {
        let row = Key::queue(namespace, name).read(&node.store)?;
        Ok(row.map(|QueueRow { settings, version, .. }| Self {
            namespace,
            name: name.clone(),
            settings,
            version,
        }))
    }

    pub fn existing(
        node: &Node,
        namespace: NamespaceId,
        name: &QueueName,
    ) -> Result<Self, Problem> {
        let not_found = || {
            Problem::new(
                Code::NotFound,
                format!(
                    "queue '{name}' not found; check its name and the namespace. A queue is \
                     created by its first job."
                ),
            )
        };
        Self::find(node, namespace, name)?.ok_or_else(not_found)
    }

    /// The queue as it is, or else as its first job will create it.
    pub fn existing_or_default(
        node: &Node,
        namespace: NamespaceId,
        name: &QueueName,
    ) -> Result<Self, Problem> {
        let default = || Self {
            namespace,
            name: name.clone(),
            settings: QueueSettings::default(),
            version: 0,
        };
        Ok(Self::find(node, namespace, name)?.unwrap_or_else(default))
    }

    /// Applies an [`Action::Put`] or an [`Action::Pause`]. May be called on any node.
    pub async fn put(
        node: &Arc<Node>,
        session: &Arc<Session>,
        name: &QueueName,
        change: Action,
    ) -> Result<Self, Problem> {
        let namespace = session.caller.owner.namespace;
        let action = Some(change);
        let request = PartitionRequest { queue: name.to_string(), action, ..Default::default() };
        let response = call_leader(node, session, GroupId::SYSTEM, request).await?;
        catch_up(node, namespace, response.version).await.map_err(saved_but_not_in_effect)?;
        Self::existing(node, namespace, name)
    }

    /// Creates a queue with default settings for the caller's job, unless it exists. This has lower
    /// limits than [`Self::put`].
    pub async fn create(
        node: &Arc<Node>,
        session: &Arc<Session>,
        name: &QueueName,
    ) -> Result<Self, Problem> {
        call_registry(node, session, name.to_string(), Action::Create(true)).await?;
        Self::existing(node, session.caller.owner.namespace, name)
    }

    pub fn partition(&self, number: u8) -> Partition {
        Partition::new(self.namespace, &self.name, number)
    }

    /// Sends a request to the leader of one partition.
    pub async fn call(
        &self,
        node: &Arc<Node>,
        session: &Arc<Session>,
        number: u8,
        action: Action,
    ) -> Result<PartitionResponse, Problem> {
        let waits = matches!(&action, Action::Claim(claim) if claim.wait_ms > 0);
        let kind = if waits { CallKind::Peek } else { CallKind::Immediate };
        let request = PartitionRequest {
            queue: self.name.to_string(),
            partition: number.into(),
            version: self.version,
            partitions: self.settings.partitions.into(),
            action: Some(action),
        };
        let group = node.slots().group_of(self.partition(number).slot);
        call_leader_with(node, session, group, request, kind).await
    }

    pub async fn call_all(
        &self,
        node: &Arc<Node>,
        session: &Arc<Session>,
        action: Action,
    ) -> Result<Vec<PartitionResponse>, Problem> {
        try_join_all(
            (0..self.settings.partitions)
                .map(|number| self.call(node, session, number, action.clone())),
        )
        .await
    }

    /// Returns the queue with job counts summed over all partitions. As a side effect, every
    /// partition's leader catches up to these settings.
    pub async fn describe(
        self,
        node: &Arc<Node>,
        session: &Arc<Session>,
    ) -> Result<proto::Queue, Problem> {
        let workers = WorkerCounts::read(node, session).await?;
        self.describe_with(node, session, &workers, QUEUE_ROWS_MAX).await
    }

    /// Like [`Self::describe`]. `rows_max` limits the delayed jobs and the workers that are read.
    pub(super) async fn describe_with(
        &self,
        node: &Arc<Node>,
        session: &Arc<Session>,
        workers: &WorkerCounts,
        rows_max: u32,
    ) -> Result<proto::Queue, Problem> {
        let action = Action::Count(rows_max / u32::from(self.settings.partitions));
        let responses = self.call_all(node, session, action).await?;
        Ok(proto::Queue {
            name: self.name.to_string(),
            settings: Some(settings_to_proto(&self.settings)),
            counts: Some(total_counts(&responses)),
            oldest_ms: responses.iter().filter_map(|response| response.oldest_ms).min(),
            workers: workers.of(&self.name),
            missing_handlers: missing_handlers(&responses),
        })
    }
}
