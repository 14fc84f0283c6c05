//! Creates, updates, lists, purges and deletes queues.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{Callback, GroupId, NamespaceId, QueueName};
use boomerang_schema::rows::AuditRow;
use boomerang_schema::rows::jobs::QueueRow;
use boomerang_schema::table;
use boomerang_shard::jobs::{JobReply, JobRequest};
use boomerang_wire::peer::PartitionResponse;
use boomerang_wire::peer::partition_request::Action;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    DeleteQueueRequest, DeleteQueueResponse, ListQueuesRequest, ListQueuesResponse,
    PauseQueueRequest, PauseQueueResponse, PurgeQueueRequest, PurgeQueueResponse, PutQueueRequest,
    PutQueueResponse, QueueCounts,
};
use futures::future::join_all;

use super::queue_history::{LISTED_QUEUE_ROWS_MAX, QUEUE_ROWS_MAX};
use super::queues;
use super::queues::{Queue, total_counts};
use super::state::propose_and_wait;
use super::workers::WorkerCounts;
use crate::Service;
use crate::audit::caller_entry;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::references::prepare_dead_letter;
use crate::system_replica;

/// Number of queues whose partitions are queried concurrently.
const CONCURRENT_QUEUES_MAX: usize = 8;
const TURN_WAIT_MAX: Duration = Duration::from_secs(5);

/// Runs the calls for one batch of queues, as one turn of the `queue_reads` budget. A list can cover
/// 64,000 partitions, and a call that this node can answer never yields.
async fn in_turn<F: Future>(
    node: &Node,
    session: &Session,
    calls: impl Iterator<Item = F>,
) -> Result<Vec<F::Output>, Problem> {
    let holder = session.caller.holder();
    let _permit = node.budgets.queue_reads.acquire_within(holder, 1, TURN_WAIT_MAX).await?;
    let results = join_all(calls).await;
    tokio::task::yield_now().await;
    Ok(results)
}

/// Creates a queue or updates its settings, which include whether it is paused.
pub(crate) async fn put(
    service: &Arc<Service>,
    session: &Arc<Session>,
    mut request: PutQueueRequest,
) -> Result<PutQueueResponse, Problem> {
    let name: QueueName = request.name.parse()?;
    if let Some(dlq) = request.settings.as_mut().and_then(|settings| settings.dlq.as_mut()) {
        Box::pin(prepare_dead_letter(&service.node, &session.caller, dlq)).await?;
        // The caller may use the destination, so the queue's producers need no permission for it.
        Callback::set_dead_letter_administrator(&mut dlq.destination);
    }
    if request.dry_run {
        return Box::pin(queues::preview(&service.node, session, &name, &request)).await;
    }
    let queue = store(&service.node, session, &name, Action::Put(request)).await?;
    Ok(PutQueueResponse { queue: Some(queue), ..Default::default() })
}

pub(crate) async fn pause(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: PauseQueueRequest,
) -> Result<PauseQueueResponse, Problem> {
    let name: QueueName = request.name.parse()?;
    let queue = store(&service.node, session, &name, Action::Pause(request.paused)).await?;
    Ok(PauseQueueResponse { queue: Some(queue), ..Default::default() })
}

async fn store(
    node: &Arc<Node>,
    session: &Arc<Session>,
    name: &QueueName,
    change: Action,
) -> Result<proto::Queue, Problem> {
    let queue = Queue::put(node, session, name, change).await?;
    queue.describe(node, session).await.map_err(queues::saved_but_not_in_effect)
}

/// Lists a namespace's queues with their settings and job counts.
pub(crate) async fn list(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: ListQueuesRequest,
) -> Result<ListQueuesResponse, Problem> {
    system_replica::catch_up(&service.node).await?;
    let workers = WorkerCounts::read(&service.node, session).await?;
    let rows_max = if request.name.is_empty() { LISTED_QUEUE_ROWS_MAX } else { QUEUE_ROWS_MAX };
    let mut queues = Vec::new();
    for batch in matching_queues(&service.node, session.caller.owner.namespace, &request.name)?
        .chunks(CONCURRENT_QUEUES_MAX)
    {
        let calls = batch
            .iter()
            .map(|queue| queue.describe_with(&service.node, session, &workers, rows_max));
        // One queue needs no turn, so an unavailable shard cannot delay the others' queues.
        let results = match request.name.is_empty() {
            true => in_turn(&service.node, session, calls).await?,
            false => join_all(calls).await,
        };
        for result in results {
            match result {
                // Skip a queue that was deleted while the list was being read.
                Err(problem) if problem.code == Code::NotFound && request.name.is_empty() => {}
                result => queues.push(result?),
            }
        }
    }
    Ok(ListQueuesResponse { queues, ..Default::default() })
}

/// A queue in which the caller's jobs have waited more than a minute for a worker that does not
/// exist.
pub(crate) struct UnservedQueue {
    pub name: QueueName,
    /// Empty if no worker polls the queue at all.
    pub missing_handlers: Vec<String>,
}

/// Needs no leader of the system shard. Reads all workers once, and then a limited number for each
/// queue, so a missing handler can go unreported in a namespace with many workers.
pub(crate) async fn unserved_queues(
    node: &Arc<Node>,
    session: &Arc<Session>,
) -> Result<Vec<UnservedQueue>, Problem> {
    let queues = matching_queues(node, session.caller.owner.namespace, "")?;
    let workers = WorkerCounts::read(node, session).await?;
    let rows_max = (QUEUE_ROWS_MAX / queues.len().max(1) as u32).max(LISTED_QUEUE_ROWS_MAX);
    let mut found = Vec::new();
    for batch in queues.chunks(CONCURRENT_QUEUES_MAX) {
        let calls = batch.iter().map(|queue| {
            let action = Action::Count(rows_max / u32::from(queue.settings.partitions));
            queue.call_all(node, session, action)
        });
        let results = in_turn(node, session, calls).await?;
        for (queue, result) in batch.iter().zip(results) {
            let responses = match result {
                Err(problem) if problem.code == Code::NotFound => continue,
                result => result?,
            };
            // Workers need not register, so a poll of any partition also counts.
            let lacks_worker = !queue.settings.paused
                && workers.of(&queue.name) == 0
                && responses.iter().any(|response| response.has_overdue_job)
                && !responses.iter().any(|response| response.is_polled);
            let missing_handlers = queues::missing_handlers(&responses);
            if lacks_worker || !missing_handlers.is_empty() {
                found.push(UnservedQueue { name: queue.name.clone(), missing_handlers });
            }
        }
    }
    Ok(found)
}

fn matching_queues(node: &Node, namespace: NamespaceId, name: &str) -> Result<Vec<Queue>, Problem> {
    if !name.is_empty() {
        return Ok(vec![Queue::existing(node, namespace, &name.parse()?)?]);
    }
    let rows = table::Queue::range().namespace(namespace).all_rows(&node.store)?;
    let queue = |(table::Queue { namespace, name }, QueueRow { settings, version, .. })| Queue {
        namespace,
        name,
        settings,
        version,
    };
    Ok(rows.into_iter().map(queue).collect())
}

/// Removes a queue's pending jobs, or all its jobs if `everything` is set.
pub(crate) async fn purge(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: PurgeQueueRequest,
) -> Result<PurgeQueueResponse, Problem> {
    let name = request.name.parse()?;
    system_replica::catch_up(&service.node).await?;
    let queue = Queue::existing(&service.node, session.caller.owner.namespace, &name)?;
    let partial_failure = |problem: Problem| {
        Problem::maybe_done(format!("some jobs may have been removed: {}", problem.text))
    };
    let responses = queue
        .call_all(&service.node, session, Action::Purge(request))
        .await
        .map_err(partial_failure)?;
    let purged = responses.iter().map(|response| response.purged).sum();
    let more = responses.iter().any(|response| response.more);
    Ok(PurgeQueueResponse { purged, more, ..Default::default() })
}

/// Deletes an empty queue, on the system shard's leader. `src/shard/jobs/deletion.rs` explains why
/// a concurrent submission is never lost.
pub(crate) async fn delete(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: DeleteQueueRequest,
) -> Result<DeleteQueueResponse, Problem> {
    let name: QueueName = request.name.parse()?;
    let owner = session.caller.owner;
    system_replica::catch_up(&service.node).await?;
    let queue = Queue::existing(&service.node, owner.namespace, &name)?;
    // Count the jobs first, so that the partitions of a queue that is in use are not closed to new
    // submissions.
    check_empty(&name, &queue.call_all(&service.node, session, Action::Count(0)).await?)?;
    service.node.throttle.admit(&session.caller, "queue deletions", service.node.clock.now_ms())?;

    check_empty(&name, &queue.call_all(&service.node, session, Action::Close(true)).await?)?;
    let entry = AuditRow {
        namespace: Some(owner.namespace),
        ..caller_entry(&session.caller, "queue.delete", &name, "")
    };
    let command =
        JobRequest::DeleteQueue(owner.namespace, queue.name, queue.version, Box::new(entry));
    let is_deleted =
        propose_and_wait(&service.node, GroupId::SYSTEM, command).await? == JobReply::Changed(1);
    if !is_deleted {
        let text = format!(
            "queue '{name}' was used or changed during the deletion; stop its producers and retry"
        );
        return Err(Problem::new(Code::Conflict, text));
    }
    Ok(DeleteQueueResponse::default())
}

fn check_empty(name: &QueueName, responses: &[PartitionResponse]) -> Result<(), Problem> {
    let QueueCounts { pending, running, succeeded, failed, cancelled, .. } =
        total_counts(responses);
    let finished = succeeded + failed + cancelled;
    if pending + running + finished == 0 {
        return Ok(());
    }
    let text = format!(
        "queue '{name}' has {pending} pending, {running} running and {finished} finished jobs. \
         Purge it first with the option 'everything', which also deletes its dead letters."
    );
    Err(Problem::new(Code::Conflict, text))
}
