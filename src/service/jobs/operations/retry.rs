//! Gives a job that has failed, or was cancelled, all its attempts again.

use std::sync::Arc;

use boomerang_schema::keys::jobs::WorkKey;
use boomerang_schema::rows::jobs::JobRow;
use boomerang_shard::jobs::WorkRequest;
use boomerang_task::{Reach, Right, TaskId};
use boomerang_wire::proto::{RetryJobRequest, RetryJobResponse};

use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::jobs::read::{change_job, job_id};
use crate::jobs::state::read;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::quotas::Room;

impl Operation<JobService> for RetryJobRequest {
    async fn here(self, service: &Arc<JobService>, session: Arc<Session>, respond: Respond<Self>) {
        let reach = session.caller.reach(Right::Change);
        let (id, room) = match Box::pin(room(service, &self.job_id, reach)).await {
            Ok(found) => found,
            Err(problem) => return respond(Err(problem)),
        };
        let respond: Respond<Self> = Box::new(move |answer| {
            drop(room);
            respond(answer);
        });
        change_job(&service.node, Ok(WorkRequest::Retry(id, reach)), respond, |job, _| RetryJobResponse {
            due_ms: job.due_ms,
            ..Default::default()
        })
        .await;
    }
}

/// Reserves one task in the owner's quota. The job's bytes are already counted.
async fn room(service: &JobService, id: &str, reach: Reach) -> Result<(TaskId, Room), Problem> {
    let id = job_id(id)?;
    let job: Option<JobRow> = read(&service.node.store, service.node.slots().group_of(id.slot()), &WorkKey::Job(id))?;
    let Some(job) = job.filter(|job| reach.holds(job.owner)) else { return Ok((id, Room::unlimited())) };
    Ok((id, service.quotas.room(&service.node, job.owner, 1, 0).await.whole()?))
}
