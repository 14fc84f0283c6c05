//! The registered workers of a namespace.

use std::sync::Arc;

use prost::Message;

use super::operation::{Operation, Respond};
use crate::server::Service;
use crate::server::access::sessions::Session;
use crate::server::problem::Problem;
use crate::server::routing::pages::{ITEM_BYTES, page_bytes};
use crate::server::work::page_limit;
use crate::server::work::state::scan;
use crate::server::work::workers::{registered, resources_to, state};
use crate::store::keys::Key;
use crate::store::work_keys::{WorkKey, WorkPrefix};
use crate::store::work_rows::{Drain, WorkerRow};
use crate::task::{GroupId, WorkerId};
use crate::wire::problems::Code;
use crate::wire::proto::{self, ListWorkersRequest, ListWorkersResponse};

impl Operation for ListWorkersRequest {
    async fn here(self, service: &Arc<Service>, session: Arc<Session>, respond: Respond<Self>) {
        respond(service.read_page(session, move |service, session| page(service, session, &self)).await);
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn page(service: &Service, session: &Session, request: &ListWorkersRequest) -> Result<ListWorkersResponse, Problem> {
    let (namespace, mut page) = (session.caller.owner.namespace, ListWorkersResponse::default());
    if !request.worker_id.is_empty() {
        let id = request.worker_id.parse()?;
        let unknown = || Problem::new(Code::NotFound, format!("worker '{id}' is not registered"));
        page.workers.push(shown(&id, registered(&service.store, namespace, &id)?.ok_or_else(unknown)?));
        return Ok(page);
    }
    let (from, until) = Key::work_range(GroupId::CLUSTER, WorkPrefix::Workers(Some(namespace)));
    let (limit, mut bytes) = (page_limit(request.limit), 0);
    for (key, row) in scan(&service.store, &(from.join(request.next_token.as_bytes()), until), limit + 1)? {
        let WorkKey::Worker(_, id) = key else { continue };
        let worker = shown(&id, row);
        bytes += ITEM_BYTES + worker.encoded_len();
        if page.workers.len() == limit || bytes > page_bytes(service) && !page.workers.is_empty() {
            page.next_token = worker.worker_id;
            break;
        }
        page.workers.push(worker);
    }
    Ok(page)
}

fn shown(id: &WorkerId, worker: WorkerRow) -> proto::Worker {
    let (state, profile, load) = (state(Some(&worker)), worker.profile, worker.load);
    proto::Worker {
        worker_id: id.to_string(),
        client_id: worker.client.to_string(),
        state: state.into(),
        profile: Some(proto::WorkerProfile {
            capacity: Some(resources_to(profile.capacity)),
            slots: profile.slots,
            version: profile.version,
            host: profile.host,
            queues: profile.queues.iter().map(ToString::to_string).collect(),
            beat_interval_ms: profile.beat_interval_ms,
        }),
        load: Some(proto::WorkerLoad {
            cpu_millis: load.cpu_millis,
            memory_bytes: load.memory_bytes,
            job_ids: load.jobs.iter().map(ToString::to_string).collect(),
        }),
        registered_ms: worker.registered_ms,
        last_beat_ms: worker.beat_ms,
        last_poll_ms: worker.polled_ms,
        terminate: worker.drain == Some(Drain::Exit),
    }
}
