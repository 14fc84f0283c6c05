//! Resolves `key:QUEUE/KEY` to a job ID.
//!
//! The partition of a key depends on the queue's settings, which clients do not know. Any node
//! therefore accepts a request with a key. It asks the key's partition for the job ID, and then
//! executes the request with that ID.

use std::sync::Arc;

use boomerang_core::{ItemId, QueueName};
use boomerang_wire::peer::partition_request::Action;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::boomerang_envelope::Payload;

use super::convert::KEY_BYTES_MAX;
use super::queues::Queue;
use super::read::job_id;
use super::submit::partition_of_key;
use crate::auth::sessions::Session;
use crate::common::check_field_size;
use crate::node::Node;
use crate::problem::Problem;
use crate::response::AnyResponse;
use crate::routing::calls::call_leader;
use crate::system_replica;

const PREFIX: &str = "key:";

/// Which job a key refers to while a replacement waits for a job that has started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyTarget {
    Latest,
    Started,
}

/// Splits `QUEUE/KEY`.
fn parse(text: &str) -> Result<(QueueName, &str), Problem> {
    let (name, key) = text
        .split_once('/')
        .filter(|(_, key)| !key.is_empty())
        .ok_or_else(|| Problem::invalid("job_id", "a key must have the form key:QUEUE/KEY"))?;
    check_field_size("key", key.len(), KEY_BYTES_MAX)?;
    Ok((name.parse()?, key))
}

/// An ID that no job has, in the slot that a job with the key `key:QUEUE/KEY` would get.
pub(crate) fn unused_id(node: &Node, session: &Session, text: &str) -> Result<ItemId, Problem> {
    let (name, key) = parse(&text[PREFIX.len()..])?;
    let queue = Queue::existing_or_default(node, session.caller.owner.namespace, &name)?;
    let number = partition_of_key(key, queue.settings.partitions).unwrap_or(0);
    Ok(ItemId::new(0, queue.partition(number).slot, 0))
}

/// Returns the ID of the caller's job that a key refers to. Any other text is returned unchanged.
pub(super) async fn resolve(
    node: &Arc<Node>,
    session: &Arc<Session>,
    id_or_key: String,
    target: KeyTarget,
) -> Result<String, Problem> {
    let Some(text) = id_or_key.strip_prefix(PREFIX) else { return Ok(id_or_key) };
    let (name, key) = parse(text)?;
    let namespace = session.caller.owner.namespace;
    let queue = system_replica::confirm(node, || Queue::existing(node, namespace, &name)).await?;
    let partition = partition_of_key(key, queue.settings.partitions).unwrap_or(0);
    let action = Action::FindKey(key.to_owned());
    let found = Box::pin(queue.call(node, session, partition, action)).await?;
    if target == KeyTarget::Started && !found.first_job_id.is_empty() {
        return Ok(found.first_job_id);
    }
    if found.job_id.is_empty() {
        let text = format!(
            "job not found: client '{}' has no job with key '{key}' in queue '{name}'. Check the \
             key and the queue. A key refers only to the caller's own jobs, while the queue \
             retains them.",
            session.caller.client
        );
        return Err(Problem::new(Code::NotFound, text));
    }
    Ok(found.job_id)
}

/// The field of `request` that names its job, if that field holds a key.
pub(crate) fn job_key_in(request: &mut Payload) -> Option<&mut String> {
    let id_or_key = match request {
        Payload::GetJobRequest(request) => &mut request.job_id,
        Payload::CancelJobRequest(request) => &mut request.job_id,
        Payload::RetryJobRequest(request) => &mut request.job_id,
        Payload::UpdateJobRequest(request) => &mut request.job_id,
        Payload::SignalJobRequest(request) => &mut request.job_id,
        Payload::ListJobStepsRequest(request) => &mut request.job_id,
        _ => return None,
    };
    id_or_key.starts_with(PREFIX).then_some(id_or_key)
}

/// Replaces the key in `request` with the job's ID, and executes the request on the job's leader.
pub(crate) async fn route(
    node: Arc<Node>,
    session: Arc<Session>,
    mut request: Box<Payload>,
) -> AnyResponse {
    // A signal goes to the job that has started, not to its replacement. That job may be waiting
    // for the signal, while the replacement waits for the job.
    let is_signal = matches!(*request, Payload::SignalJobRequest(_));
    let target = if is_signal { KeyTarget::Started } else { KeyTarget::Latest };
    let field = job_key_in(&mut request).expect("the request has a key");
    let (id, miss) = match Box::pin(resolve(&node, &session, field.clone(), target)).await {
        // No job has the key. Send the request anyway, with an unused ID, so that the shard records
        // `NotFound` under the request ID. Otherwise a late copy of the request could act on the
        // next job with this key.
        Err(miss) if miss.code == Code::NotFound && session.request_id.is_some() => {
            (unused_id(&node, &session, field)?, Some(miss))
        }
        found => (job_id(&found?)?, None),
    };
    *field = id.to_string();
    let response = call_leader(&node, &session, node.group_of(id), request).await;
    response.map_err(|problem| miss.filter(|_| problem.code == Code::NotFound).unwrap_or(problem))
}
