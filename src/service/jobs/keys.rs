//! Resolves `key:QUEUE/KEY` to a job ID.
//!
//! The partition of a key depends on the queue's settings, which clients do not know. Any node
//! therefore accepts a request with a key. It asks the key's partition for the job ID, and then
//! executes the request with that ID.

use std::sync::Arc;

use boomerang_core::QueueName;
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::partition_request::Action;

use super::queues::{self, Queue};
use super::read::job_id;
use super::state::call_leader;
use super::submit::{KEY_BYTES_MAX, partition_of_key};
use super::{JobService, check_field_size};
use crate::auth::sessions::Session;
use crate::operation::LongPoll;
use crate::problem::Problem;

const PREFIX: &str = "key:";

pub(super) fn is_key(id_or_key: &str) -> bool {
    id_or_key.starts_with(PREFIX)
}

/// Returns the ID of the caller's job that a key refers to. Any other text is returned unchanged.
pub(super) async fn resolve(
    service: &Arc<JobService>,
    session: &Arc<Session>,
    id_or_key: String,
) -> Result<String, Problem> {
    let Some(text) = id_or_key.strip_prefix(PREFIX) else { return Ok(id_or_key) };
    let (name, key) = text
        .split_once('/')
        .filter(|(_, key)| !key.is_empty())
        .ok_or_else(|| Problem::invalid("job_id: a key must have the form key:QUEUE/KEY"))?;
    check_field_size("key", key.len(), KEY_BYTES_MAX)?;
    let namespace = session.caller.owner.namespace;
    let name = name.parse::<QueueName>()?;
    // This node's replica may not have a queue that another node has just created.
    if Queue::find(&service.node, namespace, &name)?.is_none() {
        Box::pin(queues::refresh(service, session)).await?;
    }
    let queue = Queue::existing(&service.node, namespace, &name)?;
    let partition = partition_of_key(key, queue.settings.partitions).unwrap_or(0);
    let action = Action::FindKey(key.to_owned());
    let found = Box::pin(queue.call(service, session, partition, action)).await?.job_id;
    if found.is_empty() {
        let text = format!(
            "job not found: client '{}' has no job with key '{key}' in queue '{name}'. Check the \
             key and the queue. A key refers only to the caller's own jobs, while the queue \
             retains them.",
            session.caller.client
        );
        return Err(Problem::new(Code::NotFound, text));
    }
    Ok(found)
}

/// Implements `Operation::long_poll` for a request that changes one job: if the field `id_of` holds
/// a key, returns a future that resolves the key and routes the request.
pub(super) fn route_by_key<O: Request>(
    service: &Arc<JobService>,
    session: &Arc<Session>,
    mut request: O,
    id_of: fn(&mut O) -> &mut String,
) -> Result<LongPoll<O>, O> {
    if !is_key(id_of(&mut request)) {
        return Err(request);
    }
    let service = service.clone();
    let session = session.clone();
    Ok(Box::pin(async move {
        let key = std::mem::take(id_of(&mut request));
        let id = Box::pin(resolve(&service, &session, key)).await?;
        let group = service.node.slots().group_of(job_id(&id)?.slot());
        *id_of(&mut request) = id;
        call_leader(&service.node, &session, group, request, &service.tracker.call_permits).await
    }))
}
