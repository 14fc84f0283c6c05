//! Deletes an empty queue, on the system shard's leader. `src/shard/jobs/deletion.rs` explains why
//! a concurrent submission is never lost.

use std::sync::Arc;

use boomerang_core::{GroupId, QueueName};
use boomerang_schema::rows::AuditRow;
use boomerang_shard::jobs::{JobReply, JobRequest};
use boomerang_wire::peer::PartitionResponse;
use boomerang_wire::peer::partition_request::Action;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{DeleteQueueRequest, DeleteQueueResponse, QueueCounts};

use crate::Service;
use crate::audit::caller_entry;
use crate::auth::sessions::Session;
use crate::jobs::queues::{Queue, refresh, total_counts};
use crate::jobs::state::propose_and_wait;
use crate::problem::Problem;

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
    service.throttle.admit(owner.client, "queue deletions", service.node.clock.now_ms())?;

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
         Purge it first with the option 'everything'. Finished jobs of tasks and workflow steps \
         cannot be purged; they expire after a day."
    );
    Err(Problem::new(Code::Conflict, text))
}
