//! Lists a namespace's registered workers.

use std::sync::Arc;

use boomerang_core::WorkerId;
use boomerang_schema::rows::jobs::{Drain, WorkerRow};
use boomerang_schema::table;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{ListWorkersRequest, ListWorkersResponse};

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::convert::resources_to_proto;
use crate::jobs::workers::{read_worker, state};
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::page_budget;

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
    for (key, row) in range.scan(&node.store, budget.items + 1)? {
        let worker = to_proto(&key.id, row);
        if !budget.admit(page.workers.len(), &worker) {
            page.next_token = worker.worker_id;
            break;
        }
        page.workers.push(worker);
    }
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
