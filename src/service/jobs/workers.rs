//! The registry of workers: registration, heartbeats, draining and listing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use boomerang_base::events::{EventTarget, EventType};
use boomerang_core::{GroupId, Invalid, NamespaceId, QueueName, WorkerId};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::{Drain, WorkerLoad, WorkerProfile, WorkerRow};
use boomerang_schema::{StoreError, table};
use boomerang_shard::jobs::{JobReply, JobRequest, WorkerAction};
use boomerang_store::Store;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::worker::State;
use boomerang_wire::proto::{
    DrainWorkerRequest, DrainWorkerResponse, HeartbeatWorkerRequest, HeartbeatWorkerResponse,
    ListWorkersRequest, ListWorkersResponse, worker,
};

use super::convert::{resources_from_proto, resources_to_proto};
use super::read::job_id;
use super::state::propose_pipelined;
use crate::Service;
use crate::auth::sessions::Session;
use crate::common::check_field_size;
use crate::node::Node;
use crate::problem::Problem;
use crate::response::Pending;
use crate::routing::pages::page_budget;

/// Maximum number of queues that one worker may poll.
pub(crate) const QUEUES_MAX: usize = 32;
const TEXT_BYTES_MAX: usize = 128;
/// Limits the names of a worker's handlers, each with 8 bytes of overhead.
const HANDLERS_BYTES_MAX: usize = 16 * 1024;
const STORED_JOB_IDS_MAX: usize = 256;
const HEARTBEAT_INTERVAL_MS_DEFAULT: u64 = 10_000;

pub(crate) fn read_worker(
    store: &Store,
    namespace: NamespaceId,
    id: &WorkerId,
) -> Result<Option<WorkerRow>, StoreError> {
    Key::worker(namespace, id).read(store)
}

/// The worker's state. An unregistered worker (`None`) counts as active.
pub(crate) fn state(worker: Option<&WorkerRow>) -> State {
    match worker {
        Some(worker) if worker.is_dead => State::Dead,
        Some(worker) if worker.drain.is_some() => State::Draining,
        _ => State::Active,
    }
}

/// How many of a namespace's active workers poll each queue.
#[derive(Default)]
pub(super) struct WorkerCounts {
    by_queue: BTreeMap<QueueName, u32>,
    /// The workers that name no queues.
    any_queue: u32,
}

impl WorkerCounts {
    /// Reads this node's replica of the registry.
    pub async fn read(node: &Node, session: &Session) -> Result<Self, Problem> {
        let mut counts = Self::default();
        let read = || {
            let range = table::Worker::range().namespace(session.caller.owner.namespace);
            range.visit(&node.store, |_, worker| {
                if state(Some(&worker)) == State::Active {
                    counts.any_queue += u32::from(worker.profile.queues.is_empty());
                    for queue in BTreeSet::from_iter(worker.profile.queues) {
                        *counts.by_queue.entry(queue).or_default() += 1;
                    }
                }
                true
            })
        };
        node.read_record(session.caller.holder(), read).await?;
        Ok(counts)
    }

    pub fn of(&self, queue: &QueueName) -> u32 {
        self.any_queue + self.by_queue.get(queue).copied().unwrap_or(0)
    }
}

/// Handles worker registration, heartbeats and deregistration.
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
    let proto::WorkerProfile {
        capacity,
        slots,
        version,
        host,
        queues,
        heartbeat_interval_ms,
        handlers,
        full_leases,
    } = profile;
    for (field, text) in [("version", &version), ("host", &host)] {
        check_field_size(field, text.len(), TEXT_BYTES_MAX)?;
        if text.contains(char::is_control) {
            return Err(Problem::invalid(field, "contains control characters"));
        }
    }
    if queues.len() > QUEUES_MAX {
        return Err(Problem::invalid(
            "queues",
            format!("{} entries, the limit is {QUEUES_MAX}", queues.len()),
        ));
    }
    let handlers_bytes = handlers.iter().map(|name| name.len() + 8).sum();
    check_field_size("handlers", handlers_bytes, HANDLERS_BYTES_MAX)?;
    let heartbeat_interval_ms = match heartbeat_interval_ms {
        0 => HEARTBEAT_INTERVAL_MS_DEFAULT,
        100..=600_000 => heartbeat_interval_ms,
        _ => return Err(Problem::invalid("heartbeat_interval_ms", "must be from 100 to 600000")),
    };
    let queues = queues.iter().map(|name| name.parse()).collect::<Result<_, Invalid>>();
    let queues = queues.map_err(|error| error.in_field("queues"))?;
    Ok(WorkerProfile {
        capacity: resources_from_proto("capacity", capacity)?,
        slots,
        version,
        host,
        queues,
        heartbeat_interval_ms,
        handlers,
        full_leases,
    })
}

/// Drains or resumes a worker. A draining worker finishes its current jobs but gets no new ones.
pub(crate) async fn drain(
    service: &Service,
    session: &Session,
    request: DrainWorkerRequest,
) -> Result<Pending<DrainWorkerResponse>, Problem> {
    let drain =
        (!request.resume).then_some(if request.terminate { Drain::Exit } else { Drain::Stay });
    let request = JobRequest::Worker(
        session.caller.owner,
        request.worker_id.parse()?,
        WorkerAction::Drain(drain),
    );
    let reply = propose_pipelined(&service.node, GroupId::SYSTEM, request).await;
    Ok(Box::pin(async { reply.await.map(|_| DrainWorkerResponse::default()) }))
}

/// Lists a namespace's registered workers.
pub(crate) async fn list(
    service: &Service,
    session: &Arc<Session>,
    request: ListWorkersRequest,
) -> Result<ListWorkersResponse, Problem> {
    service
        .node
        .read_page(session.clone(), move |node, session| list_page(node, session, &request))
        .await
}

fn list_page(
    node: &Node,
    session: &Session,
    request: &ListWorkersRequest,
) -> Result<ListWorkersResponse, Problem> {
    let namespace = session.caller.owner.namespace;
    let mut page = ListWorkersResponse::default();
    if !request.worker_id.is_empty() {
        let id = request.worker_id.parse()?;
        let not_found = || Problem::new(Code::NotFound, format!("worker '{id}' is not registered"));
        page.workers
            .push(to_proto(&id, read_worker(&node.store, namespace, &id)?.ok_or_else(not_found)?));
        return Ok(page);
    }
    let mut range = table::Worker::range().namespace(namespace);
    range.from = range.from.join(request.next_token.as_bytes());
    let mut budget = page_budget(node, request.limit);
    let queue: Option<QueueName> =
        if request.queue.is_empty() { None } else { Some(request.queue.parse()?) };
    range.visit(&node.store, |key, row| {
        if queue.as_ref().is_some_and(|queue| !row.profile.polls(queue)) {
            return true;
        }
        let worker = to_proto(&key.id, row);
        if !budget.admit(page.workers.len(), &worker) {
            page.next_token = worker.worker_id;
            return false;
        }
        page.workers.push(worker);
        true
    })?;
    Ok(page)
}

fn to_proto(id: &WorkerId, worker: WorkerRow) -> proto::Worker {
    let state = state(Some(&worker));
    let profile = worker.profile;
    let load = worker.load;
    proto::Worker {
        worker_id: id.to_string(),
        client_id: worker.client.to_string(),
        state: state.into(),
        profile: Some(proto::WorkerProfile {
            capacity: Some(resources_to_proto(profile.capacity)),
            slots: profile.slots,
            version: profile.version,
            host: profile.host,
            queues: profile.queues.iter().map(ToString::to_string).collect(),
            heartbeat_interval_ms: profile.heartbeat_interval_ms,
            handlers: profile.handlers,
            full_leases: profile.full_leases,
        }),
        load: Some(proto::WorkerLoad {
            cpu_millis: load.cpu_millis,
            memory_bytes: load.memory_bytes,
            job_ids: load.jobs.iter().map(ToString::to_string).collect(),
        }),
        registered_ms: worker.registered_ms,
        last_heartbeat_ms: worker.heartbeat_ms,
        last_poll_ms: worker.polled_ms,
        terminate: worker.drain == Some(Drain::Exit),
    }
}
