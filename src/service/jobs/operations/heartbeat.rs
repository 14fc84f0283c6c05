//! Extends a job lease. The response comes from the state machine, so the worker learns of an
//! extension only after it has been replicated.

use std::sync::Arc;

use boomerang_shard::jobs::{JobReply, JobRequest};
use boomerang_wire::proto::{HeartbeatJobRequest, HeartbeatJobResponse};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::check_field_size;
use crate::jobs::read::lease;
use crate::jobs::state::propose;
use crate::operation::Respond;

const PROGRESS_BYTES_MAX: usize = 4 * 1024;

pub(crate) async fn heartbeat(
    service: &Service,
    session: Arc<Session>,
    request: HeartbeatJobRequest,
    respond: Respond<HeartbeatJobResponse>,
) {
    let progress_bytes = request.progress.as_ref().map_or(0, |progress| progress.len());
    if let Err(invalid) = check_field_size("progress", progress_bytes, PROGRESS_BYTES_MAX) {
        return respond(Err(invalid.into()));
    }
    let lease = match lease(&session, &request.job_id, &request.token) {
        Ok(lease) => lease,
        Err(problem) => return respond(Err(problem)),
    };
    let group = service.node.slots().group_of(lease.id.slot());
    let request = JobRequest::Heartbeat(lease, request.progress);
    propose(&service.node, group, request, move |reply| respond(reply.map(to_response))).await;
}

fn to_response(reply: JobReply) -> HeartbeatJobResponse {
    let JobReply::Extended { until_ms, remaining_ms, cancel } = reply else {
        unreachable!("unexpected reply to a heartbeat: {reply:?}")
    };
    // The worker measures `valid_for_ms` from when it sent the heartbeat, while `remaining_ms`
    // counts from the leader timestamp. That timestamp is taken later, but it is rounded down to a
    // millisecond, so subtract 1 ms to be safe.
    HeartbeatJobResponse {
        valid_for_ms: remaining_ms - 1,
        lease_until_ms: until_ms,
        cancel,
        ..Default::default()
    }
}
