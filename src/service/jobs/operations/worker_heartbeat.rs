//! Handles worker registration, heartbeats and deregistration.

use boomerang_base::events::{EventTarget, EventType};
use boomerang_core::{GroupId, WorkerId};
use boomerang_schema::rows::jobs::{Drain, WorkerLoad, WorkerProfile};
use boomerang_shard::jobs::{JobReply, JobRequest, WorkerAction};
use boomerang_wire::proto;
use boomerang_wire::proto::{HeartbeatWorkerRequest, HeartbeatWorkerResponse, worker};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::check_field_size;
use crate::jobs::convert::resources_from_proto;
use crate::jobs::read::job_id;
use crate::jobs::state::propose_pipelined;
use crate::jobs::workers::QUEUES_MAX;
use crate::operation::Pending;
use crate::problem::Problem;

const TEXT_BYTES_MAX: usize = 128;
const STORED_JOB_IDS_MAX: usize = 256;

pub(crate) async fn heartbeat(
    service: &Service,
    session: &Session,
    request: HeartbeatWorkerRequest,
) -> Result<Pending<HeartbeatWorkerResponse>, Problem> {
    let (id, action) = validate(session, request)?;
    let owner = session.caller.owner;
    let node = service.node.clone();
    if let Some(virtual_time) = &node.virtual_time
        && matches!(action, WorkerAction::Register(..) | WorkerAction::Heartbeat(_))
    {
        virtual_time.record_heartbeat(owner.namespace, &id);
    }
    let request = JobRequest::Worker(owner, id.clone(), action);
    let reply = propose_pipelined(&node, GroupId::SYSTEM, request).await;
    Ok(Box::pin(async move {
        let JobReply::Alive { drain, became_alive } = reply.await? else {
            return Ok(HeartbeatWorkerResponse::default());
        };
        if became_alive {
            node.metrics.events.emit_unthrottled(
                node.clock.now_ms(),
                EventType::WorkerUp,
                EventTarget::Worker(owner, id),
            );
        }
        let state = if drain.is_some() { worker::State::Draining } else { worker::State::Active };
        Ok(HeartbeatWorkerResponse {
            state: state.into(),
            terminate: drain == Some(Drain::Exit),
            ..Default::default()
        })
    }))
}

fn validate(
    session: &Session,
    request: HeartbeatWorkerRequest,
) -> Result<(WorkerId, WorkerAction), Problem> {
    let proto::WorkerLoad { cpu_millis, memory_bytes, job_ids } = request.load.unwrap_or_default();
    let jobs =
        job_ids.iter().take(STORED_JOB_IDS_MAX).map(|id| job_id(id)).collect::<Result<_, _>>()?;
    let load = WorkerLoad { cpu_millis, memory_bytes, jobs };
    let action = match request.profile {
        _ if request.leave => WorkerAction::Deregister,
        _ if request.polled => WorkerAction::Polled,
        Some(profile) => WorkerAction::Register(
            session.caller.client.clone(),
            profile_from_proto(profile)?,
            load,
        ),
        None => WorkerAction::Heartbeat(load),
    };
    Ok((request.worker_id.parse()?, action))
}

fn profile_from_proto(profile: proto::WorkerProfile) -> Result<WorkerProfile, Problem> {
    let proto::WorkerProfile { capacity, slots, version, host, queues, heartbeat_interval_ms } =
        profile;
    for (field, text) in [("version", &version), ("host", &host)] {
        check_field_size(field, text.len(), TEXT_BYTES_MAX)?;
        if text.contains(char::is_control) {
            return Err(Problem::invalid(format!("{field}: contains control characters")));
        }
    }
    if queues.len() > QUEUES_MAX {
        return Err(Problem::invalid(format!(
            "queues: {} entries, the limit is {QUEUES_MAX}",
            queues.len()
        )));
    }
    let heartbeat_interval_ms = match heartbeat_interval_ms {
        0 => 10_000,
        100..=600_000 => heartbeat_interval_ms,
        _ => return Err(Problem::invalid("heartbeat_interval_ms: must be from 100 to 600000")),
    };
    let queues = queues.iter().map(|name| name.parse()).collect::<Result<_, _>>()?;
    Ok(WorkerProfile {
        capacity: resources_from_proto(capacity)?,
        slots,
        version,
        host,
        queues,
        heartbeat_interval_ms,
    })
}
