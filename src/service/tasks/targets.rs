//! Builds and validates what a task sends to a queue or a workflow. [`crate::targets`] sends it.

use boomerang_core::{Callback, Headers, Invalid, QueueName, Tags};
use boomerang_wire::convert::{has_job_payload, job_from_payload};
use boomerang_wire::proto::NewJob;
use boomerang_workflow::Json;
use bytes::Bytes;

use crate::auth::sessions::Session;
use crate::jobs::convert::job_from_proto;
use crate::jobs::queues;
use crate::node::Node;
use crate::problem::Problem;

/// Rejects a task if the queue would reject its job, or if its payload is not a valid workflow
/// input.
pub(crate) fn check(
    node: &Node,
    session: &Session,
    callback: &Callback,
    payload: Bytes,
    headers: Option<&Headers>,
    tags: &Tags,
) -> Result<(), Problem> {
    if !callback.is_queue() {
        return Ok(Json::value("payload", &payload).map(drop)?);
    }
    // Use a placeholder idempotency key, because the real job will have one.
    let (queue, job) = build_job(callback, payload, headers, tags, "key".to_owned())?;
    let settings =
        queues::settings(node, session.caller.owner.namespace, &queue)?.unwrap_or_default();
    let checked = job_from_proto(node, session, &settings, job).map(drop);
    // Without a `job`, the job is made from the task's own fields.
    if has_job_payload(headers) { checked.map_err(|error| error.within("job")) } else { checked }
}

pub(crate) fn build_job(
    callback: &Callback,
    payload: Bytes,
    headers: Option<&Headers>,
    tags: &Tags,
    idempotency_key: String,
) -> Result<(QueueName, NewJob), Invalid> {
    let mut job = job_from_payload(payload, headers)?;
    if let Some(name) = tags.name().filter(|_| job.name.is_empty()) {
        job.name = name.to_owned();
    }
    job.labels.extend(tags.labels().iter().cloned());
    if job.timeout_ms == 0 {
        job.timeout_ms = callback.options.timeout_ms.unwrap_or(0);
    }
    Ok((callback.endpoint.as_str().parse()?, NewJob { idempotency_key, ..job }))
}
