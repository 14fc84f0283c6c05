//! A worker registers, says that it is alive, or leaves.

use std::sync::Arc;

use boomerang_base::events::What;
use boomerang_schema::rows::jobs::{Drain, WorkerLoad, WorkerProfile};
use boomerang_shard::jobs::{WorkReply, WorkRequest, WorkerStep};
use boomerang_task::{GroupId, WorkerId};
use boomerang_wire::proto;
use boomerang_wire::proto::{WorkerBeatRequest, WorkerBeatResponse, worker};

use crate::auth::sessions::Session;
use crate::jobs::at_most;
use crate::jobs::read::job_id;
use crate::jobs::state::propose;
use crate::jobs::workers::{QUEUES_MAX, resources_from};
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

const TEXT_BYTES_MAX: usize = 128;
const JOBS_KEPT: usize = 256;

impl Operation<Node> for WorkerBeatRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let (id, step) = match checked(&session, self) {
            Ok(checked) => checked,
            Err(problem) => return respond(Err(problem)),
        };
        let (owner, other) = (session.caller.owner, node.clone());
        let request = WorkRequest::Worker(owner, id.clone(), step);
        let answer = move |reply| {
            let WorkReply::Alive { drain, is_back } = reply else { return WorkerBeatResponse::default() };
            if is_back {
                other.metrics.events.tell_of_worker(other.clock.now_ms(), What::WorkerUp, owner, id);
            }
            let state = if drain.is_some() { worker::State::Draining } else { worker::State::Active };
            WorkerBeatResponse { state: state.into(), terminate: drain == Some(Drain::Exit), ..Default::default() }
        };
        propose(node, GroupId::CLUSTER, request, move |reply| respond(reply.map(answer))).await;
    }
}

fn checked(session: &Session, request: WorkerBeatRequest) -> Result<(WorkerId, WorkerStep), Problem> {
    let proto::WorkerLoad { cpu_millis, memory_bytes, job_ids } = request.load.unwrap_or_default();
    let jobs = job_ids.iter().take(JOBS_KEPT).map(|id| job_id(id)).collect::<Result<_, _>>()?;
    let load = WorkerLoad { cpu_millis, memory_bytes, jobs };
    let step = match request.profile {
        _ if request.leave => WorkerStep::Leave,
        _ if request.polled => WorkerStep::Polled,
        Some(said) => WorkerStep::Register(session.caller.client.clone(), profile(said)?, load),
        None => WorkerStep::Beat(load),
    };
    Ok((request.worker_id.parse()?, step))
}

fn profile(said: proto::WorkerProfile) -> Result<WorkerProfile, Problem> {
    let proto::WorkerProfile { capacity, slots, version, host, queues, beat_interval_ms } = said;
    for (field, text) in [("version", &version), ("host", &host)] {
        at_most(field, text.len(), TEXT_BYTES_MAX)?;
        if text.contains(char::is_control) {
            return Err(Problem::invalid(format!("{field}: contains control characters")));
        }
    }
    if queues.len() > QUEUES_MAX {
        return Err(Problem::invalid(format!("queues: {} of them, the limit is {QUEUES_MAX}", queues.len())));
    }
    let beat_interval_ms = match beat_interval_ms {
        0 => 10_000,
        100..=600_000 => beat_interval_ms,
        _ => return Err(Problem::invalid("beat_interval_ms: must be from 100 to 600000")),
    };
    let queues = queues.iter().map(|name| name.parse()).collect::<Result<_, _>>()?;
    Ok(WorkerProfile { capacity: resources_from(capacity)?, slots, version, host, queues, beat_interval_ms })
}
