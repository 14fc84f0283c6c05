//! Extends a job lease. The response comes from the state machine, so the worker learns of an
//! extension only after it has been replicated.

use std::sync::Arc;

use boomerang_shard::jobs::{JobReply, JobRequest};
use boomerang_wire::proto::{HeartbeatJobRequest, HeartbeatJobResponse};

use crate::auth::sessions::Session;
use crate::jobs::check_field_size;
use crate::jobs::read::lease;
use crate::jobs::state::propose;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

const PROGRESS_BYTES_MAX: usize = 4 * 1024;

impl Operation<Node> for HeartbeatJobRequest {
    async fn execute_local(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let size_check = check_field_size(
            "progress",
            self.progress.as_ref().map_or(0, |progress| progress.len()),
            PROGRESS_BYTES_MAX,
        );
        let lease = match size_check
            .map_err(Problem::from)
            .and_then(|()| lease(&session, &self.job_id, &self.token))
        {
            Ok(lease) => lease,
            Err(problem) => return respond(Err(problem)),
        };
        let group = node.slots().group_of(lease.id.slot());
        let request = JobRequest::Heartbeat(lease, self.progress);
        propose(node, group, request, move |reply| respond(reply.map(to_response))).await;
    }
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
