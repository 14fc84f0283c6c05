//! Executes a worker's heartbeats, reports or steps for many jobs at once.
//!
//! The requests for the jobs of one slot form a batch. It is routed as one message, and its leader
//! proposes it as one. The batches of a worker's request are independent, so a shard without a
//! leader delays only its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use boomerang_core::ItemId;
use boomerang_wire::operations::Request;
use boomerang_wire::peer::{WorkerBatchRequest, WorkerBatchResponse};
use boomerang_wire::proto::{
    FinishJobRequest, HeartbeatJobRequest, RecordJobStepsRequest, RecordJobStepsResponse,
};
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::routing::Access;
use futures::future::{join, join_all};
use prost::Message;

use super::state::{JobProposal, propose_all};
use super::steps::Prepared;
use super::{leases, steps};
use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;
use crate::response::{Respond, response_channel};
use crate::routing::batch_results::BatchResults;
use crate::routing::erased::Forwardable;
use crate::routing::leader::{respond_in_background, route_to_leader};

/// What the results of one worker's request may add to it, in all its batches together.
const RESULT_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Approximate memory of one request on its leader, without its message.
const REQUEST_BYTES: usize = 2 * 1024;
/// What a response to steps may add to its request without counting toward a limit.
pub const UNCOUNTED_RESULT_BYTES: usize = 1024;

/// A request that is made under a job's lease.
pub trait WorkerRequest: Request + Default {
    fn job_id(&self) -> &str;
    fn into_batch(requests: Vec<Self>) -> WorkerBatchRequest;
    fn responses(batch: WorkerBatchResponse) -> Vec<Self::Response>;
}

macro_rules! worker_requests {
    ($($request:ident: $field:ident,)*) => {
        $(impl WorkerRequest for $request {
            fn job_id(&self) -> &str {
                &self.job_id
            }

            fn into_batch($field: Vec<Self>) -> WorkerBatchRequest {
                WorkerBatchRequest { $field, ..Default::default() }
            }

            fn responses(batch: WorkerBatchResponse) -> Vec<Self::Response> {
                batch.$field
            }
        })*
    };
}

worker_requests! {
    HeartbeatJobRequest: heartbeats,
    FinishJobRequest: reports,
    RecordJobStepsRequest: steps,
}

/// Returns each batch with the indexes of its requests. Those with an invalid job ID form a batch
/// without a slot.
pub(crate) fn split<O: WorkerRequest>(
    requests: Vec<(usize, O)>,
) -> Vec<(Vec<usize>, WorkerBatchRequest)> {
    let mut by_slot = BTreeMap::<_, (Vec<usize>, Vec<O>)>::new();
    for (index, request) in requests {
        let slot = request.job_id().parse().ok().map(|id: ItemId| id.slot());
        by_slot.entry(slot).or_default().extend([(index, request)]);
    }
    let result_bytes_max = (RESULT_BYTES_MAX / by_slot.len().max(1)) as u64;
    let batches = by_slot.into_iter().map(|(slot, (indexes, requests))| {
        let slot = slot.map(|slot| slot.0.into());
        (indexes, WorkerBatchRequest { slot, result_bytes_max, ..O::into_batch(requests) })
    });
    batches.collect()
}

/// Executes an authorized batch on its leader. If that is this node, it runs in the calling Tokio
/// task, so that its reports can be [held](super::held_reports).
pub(crate) async fn send(
    service: &Service,
    session: &Arc<Session>,
    batch: WorkerBatchRequest,
) -> Result<WorkerBatchResponse, Problem> {
    let node = &service.node;
    let group = match batch.shard(node, session) {
        Some(group) if !node.router.serves_all() => group,
        _ => return handle(service, session, batch).await,
    };
    if node.router.may_serve(group, Access::Write) {
        match handle(service, session, batch.clone()).await {
            Err(problem) if problem.is_not_leader() => node.router.refresh_leaders(),
            response => return response,
        }
    }
    let holder = session.caller.holder();
    let count = batch.heartbeats.len() + batch.reports.len() + batch.steps.len();
    let bytes = batch.encoded_len() + count * REQUEST_BYTES;
    let owned_node = node.clone();
    let session = session.clone();
    let work =
        async move { route_to_leader(&owned_node, &session, batch, group, Access::Write).await };
    let (respond, response) = response_channel();
    respond_in_background(node, holder, bytes, respond, work).await;
    response.await
}

/// Executes a batch on this node.
pub(crate) async fn handle(
    service: &Service,
    session: &Arc<Session>,
    batch: WorkerBatchRequest,
) -> Result<WorkerBatchResponse, Problem> {
    let WorkerBatchRequest { heartbeats, reports, steps, result_bytes_max, .. } = batch;
    let (heartbeat_callbacks, heartbeat_responses) = collect(heartbeats.len());
    let (report_callbacks, report_responses) = collect(reports.len());
    let (step_callbacks, step_responses) = collect(steps.len());
    let mut proposals: Vec<JobProposal> = Vec::new();
    for (request, respond) in heartbeats.into_iter().zip(heartbeat_callbacks) {
        proposals.extend(leases::heartbeat_proposal(service, session, request, respond));
    }
    for (request, respond) in reports.into_iter().zip(report_callbacks) {
        proposals.extend(leases::finish_proposal(service, session, request, respond));
    }
    let mut needing_quota = Vec::new();
    let result_bytes = Arc::new(AtomicUsize::new(0));
    for (request, respond) in steps.into_iter().zip(step_callbacks) {
        let limit = (result_bytes.clone(), result_bytes_max as usize);
        let respond = limit_results(limit, request.encoded_len(), respond);
        match steps::prepare(service, session, request, respond) {
            Some(Prepared::Ready(proposal)) => proposals.push(proposal),
            Some(Prepared::NeedsQuota(start)) => needing_quota.push(start),
            None => {}
        }
    }
    join(propose_all(&service.node, proposals), join_all(needing_quota)).await;
    Ok(WorkerBatchResponse {
        heartbeats: heartbeat_responses.await?,
        reports: report_responses.await?,
        steps: step_responses.await?,
    })
}

/// Returns a callback for each of `count` requests, and the future of their responses. That fails
/// with `not_leader` if the whole batch belongs on another node.
fn collect<A: ResponseMessage + Default + Send + 'static>(
    count: usize,
) -> (impl Iterator<Item = Respond<A>> + Send, impl Future<Output = Result<Vec<A>, Problem>>) {
    let (respond, responses) = response_channel();
    let results = BatchResults::new(count, |results: Vec<Result<A, Problem>>| {
        let is_elsewhere =
            results.iter().all(|result| result.as_ref().is_err_and(Problem::is_not_leader));
        respond(match results.first() {
            Some(Err(problem)) if is_elsewhere => Err(problem.clone()),
            _ => Ok(results.into_iter().map(|item| item.unwrap_or_else(A::rejecting)).collect()),
        });
    });
    let callbacks = (0..count).map(move |index| -> Respond<A> {
        let results = results.clone();
        Box::new(move |result| results.put(index, result))
    });
    (callbacks, async move { if count == 0 { Ok(Vec::new()) } else { responses.await } })
}

/// Discards a response with stored results once the batch has `bytes_max` of them. The first is
/// always kept, so that a worker that repeats the other requests makes progress.
fn limit_results(
    (used, bytes_max): (Arc<AtomicUsize>, usize),
    request_bytes: usize,
    respond: Respond<RecordJobStepsResponse>,
) -> Respond<RecordJobStepsResponse> {
    Box::new(move |response| {
        respond(response.and_then(|response| {
            let added = response.encoded_len().saturating_sub(request_bytes);
            let fits = added <= UNCOUNTED_RESULT_BYTES
                || used.fetch_add(added, Ordering::Relaxed) < bytes_max;
            if fits { Ok(response) } else { Err(too_many_results()) }
        }));
    })
}

pub fn too_many_results() -> Problem {
    Problem::maybe_done("the batch's response is too large; send this again")
}
