//! Creates, updates, lists, purges and deletes queues.

use std::collections::BTreeSet;
use std::sync::Arc;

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
    PutQueueResponse, QueueCounts, QueueSettings,
};
use futures::future::join_all;

use super::queues;
use super::queues::{Queue, refresh, total_counts};
use super::state::propose_and_wait;
use crate::Service;
use crate::audit::caller_entry;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::references::prepare_dead_letter;

/// Number of queues whose partitions are queried concurrently.
const CONCURRENT_QUEUES_MAX: usize = 8;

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
        return Box::pin(queues::preview(service, session, &name, &request)).await;
    }
    let queue = store(service, session, &name, request).await?;
    Ok(PutQueueResponse { queue: Some(queue), ..Default::default() })
}

pub(crate) async fn pause(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: PauseQueueRequest,
) -> Result<PauseQueueResponse, Problem> {
    let name: QueueName = request.name.parse()?;
    // Otherwise a mistyped name would create a queue and appear to succeed.
    queues::refresh(service, session).await?;
    Queue::existing(&service.node, session.caller.owner.namespace, &name)?;
    let settings = QueueSettings { paused: Some(request.paused), ..Default::default() };
    let request = PutQueueRequest { settings: Some(settings), ..Default::default() };
    let queue = store(service, session, &name, request).await?;
    Ok(PauseQueueResponse { queue: Some(queue), ..Default::default() })
}

async fn store(
    service: &Arc<Service>,
    session: &Arc<Session>,
    name: &QueueName,
    request: PutQueueRequest,
) -> Result<proto::Queue, Problem> {
    let queue = Queue::put(service, session, name, request).await?;
    queue.describe(service, session).await.map_err(|problem| {
        Problem::maybe_done(format!(
            "the settings were saved, but may not be in effect on all partitions yet: {}",
            problem.text
        ))
    })
}

/// Lists a namespace's queues with their settings and job counts.
pub(crate) async fn list(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: ListQueuesRequest,
) -> Result<ListQueuesResponse, Problem> {
    refresh(service, session).await?;
    let mut queues = Vec::new();
    for batch in matching_queues(&service.node, session.caller.owner.namespace, &request.name)?
        .chunks(CONCURRENT_QUEUES_MAX)
    {
        for result in
            join_all(batch.iter().map(|queue| queue.clone().describe(service, session))).await
        {
            match result {
                // Skip a queue that was deleted while the list was being read.
                Err(problem) if problem.code == Code::NotFound && request.name.is_empty() => {}
                result => queues.push(result?),
            }
        }
    }
    Ok(ListQueuesResponse { queues, ..Default::default() })
}

/// The queues in which the caller's jobs wait for handlers that no active worker has, with the
/// first `names_max` of those handlers. Needs no leader of the system shard.
pub(crate) async fn missing_handlers(
    service: &Arc<Service>,
    session: &Arc<Session>,
    names_max: usize,
) -> Result<Vec<(QueueName, Vec<String>)>, Problem> {
    let queues = matching_queues(&service.node, session.caller.owner.namespace, "")?;
    let mut found = Vec::new();
    for batch in queues.chunks(CONCURRENT_QUEUES_MAX) {
        let action = Action::FindMissingHandlers(true);
        let calls = batch.iter().map(|queue| queue.call_all(service, session, action.clone()));
        let results = join_all(calls).await;
        for (queue, result) in batch.iter().zip(results) {
            let responses = match result {
                Err(problem) if problem.code == Code::NotFound => continue,
                result => result?,
            };
            let handlers: BTreeSet<String> =
                responses.into_iter().flat_map(|response| response.missing_handlers).collect();
            if !handlers.is_empty() {
                found.push((queue.name.clone(), handlers.into_iter().take(names_max).collect()));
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
    refresh(service, session).await?;
    let queue = Queue::existing(&service.node, session.caller.owner.namespace, &name)?;
    let partial_failure = |problem: Problem| {
        Problem::maybe_done(format!("some jobs may have been removed: {}", problem.text))
    };
    let responses =
        queue.call_all(service, session, Action::Purge(request)).await.map_err(partial_failure)?;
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
    refresh(service, session).await?;
    let queue = Queue::existing(&service.node, owner.namespace, &name)?;
    // Count the jobs first, so that the partitions of a queue that is in use are not closed to new
    // submissions.
    check_empty(&name, &queue.call_all(service, session, Action::Count(true)).await?)?;
    service.node.throttle.admit(&session.caller, "queue deletions", service.node.clock.now_ms())?;

    check_empty(&name, &queue.call_all(service, session, Action::Close(true)).await?)?;
    let entry = AuditRow {
        namespace: Some(owner.namespace),
        ..caller_entry(&session.caller, "queue.delete", &name, "")
    };
    let command =
        JobRequest::DeleteQueue(owner.namespace, queue.name, queue.version, Box::new(entry));
    if propose_and_wait(&service.node, GroupId::SYSTEM, command).await? != JobReply::Changed(1) {
        let text = format!(
            "queue '{name}' was used or changed during the deletion; stop its producers and retry"
        );
        return Err(Problem::new(Code::Conflict, text));
    }
    Ok(DeleteQueueResponse::default())
}

fn check_empty(name: &QueueName, responses: &[PartitionResponse]) -> Result<(), Problem> {
    let QueueCounts { pending, running, succeeded, failed, cancelled } = total_counts(responses);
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
