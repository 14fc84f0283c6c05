//! Makes a cancellation by key safe to repeat for a day.
//!
//! By the time of a repetition, the key may refer to newer work. So the first request with an
//! idempotency key stores which item it has found, and every later one cancels that item. The
//! PostgreSQL relay needs this if a failover makes its database forget that a row was sent.

use std::sync::Arc;

use boomerang_core::{IdempotencyHash, ItemId, RunRef};
use boomerang_dispatch::propose::Proposal;
use boomerang_shard::{Idempotency, Reply, Request};
use boomerang_wire::operations::operation;
use boomerang_wire::peer::{RememberTargetRequest, RememberTargetResponse};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{
    CancelJobRequest, CancelRunRequest, CancellationRequest, GetJobRequest, GetRunRequest,
    GetTaskRequest,
};
use bytes::Bytes;

use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::keys::unused_id;
use crate::problem::Problem;
use crate::routing::calls::call_leader;

const IDEMPOTENCY_TTL_MS: u64 = 24 * 3600 * 1000;

/// If `request` is a permitted cancellation by key, the request that reads the key's item.
pub fn lookup_for(session: &Session, request: &Payload) -> Option<Payload> {
    let (reference, lookup): (_, Payload) = match request {
        Payload::CancellationRequest(CancellationRequest { task_id }) => {
            (task_id, GetTaskRequest { task_id: task_id.clone(), ..Default::default() }.into())
        }
        Payload::CancelJobRequest(CancelJobRequest { job_id }) => {
            (job_id, GetJobRequest { job_id: job_id.clone(), ..Default::default() }.into())
        }
        Payload::CancelRunRequest(CancelRunRequest { run_id, .. }) => {
            (run_id, GetRunRequest { run_id: run_id.clone(), ..Default::default() }.into())
        }
        _ => return None,
    };
    let is_by_key = reference.starts_with(RunRef::KEY_PREFIX);
    let is_permitted = session.caller.check(operation(request)?.permission).is_ok();
    (is_by_key && is_permitted).then_some(lookup)
}

/// Replaces the key in `request` with the ID of the item that the first request with
/// `idempotency_key` has found. `found` is the response to [`lookup_for`] this request.
pub async fn pin_target(
    service: &Service,
    session: &Arc<Session>,
    request: &mut Payload,
    idempotency_key: &str,
    found: Result<Box<Payload>, Problem>,
) -> Result<(), Problem> {
    let found = match found.map(|response| *response) {
        Ok(Payload::GetTaskResponse(response)) => response.task.map(|task| task.task_id),
        Ok(Payload::GetJobResponse(response)) => response.job.map(|job| job.job_id),
        Ok(Payload::GetRunResponse(response)) => response.run.map(|run| run.run_id),
        Ok(_) => unreachable!("the response type matches the lookup"),
        Err(problem) if problem.code == Code::NotFound => None,
        Err(problem) => return Err(problem),
    };
    let node = &service.node;
    let owner = session.caller.owner;
    // The row goes into the key's slot, so that the cancellation needs no other shard.
    let (kind, slot, reference) = match request {
        Payload::CancellationRequest(CancellationRequest { task_id }) => {
            let key = &task_id[RunRef::KEY_PREFIX.len()..];
            ("task", IdempotencyHash::for_task_key(owner, key)?.slot(), task_id)
        }
        Payload::CancelJobRequest(CancelJobRequest { job_id }) => {
            ("job", unused_id(node, session, job_id)?.slot(), job_id)
        }
        Payload::CancelRunRequest(CancelRunRequest { run_id, .. }) => {
            ("run", run_id.parse::<RunRef>()?.slot(owner.namespace), run_id)
        }
        _ => unreachable!("only a cancellation has a lookup"),
    };
    let target = format!("{kind} {reference}");
    let hash = IdempotencyHash::for_cancellation(owner, idempotency_key, &target, slot)?;
    let no_item = ItemId::new(0, slot, 0).to_string();
    let item_id = found.unwrap_or_else(|| no_item.clone());
    let remember = RememberTargetRequest { hash: Bytes::copy_from_slice(&hash.0), item_id };
    let first = call_leader(node, session, node.slots().group_of(slot), remember).await?.item_id;
    if first == no_item {
        let client = &session.caller.client;
        let text = format!(
            "{kind} not found: client '{client}' had none with this key when the request was \
             first sent"
        );
        return Err(Problem::new(Code::NotFound, text));
    }
    *reference = first;
    Ok(())
}

/// Runs on the leader of the hash's slot.
pub(crate) async fn remember(
    service: &Service,
    session: &Session,
    request: RememberTargetRequest,
) -> Result<RememberTargetResponse, Problem> {
    let (Ok(hash), Ok(id)) = (request.hash[..].try_into(), request.item_id.parse()) else {
        return Err(Problem::malformed("the request to remember a target is malformed"));
    };
    let hash = IdempotencyHash(hash);
    let node = &service.node;
    let owner = session.caller.owner;
    // No quota may prevent a cancellation, so far beyond it the target is only read.
    let is_over = owner.usage_owners().iter().any(|owner| service.quotas.is_far_over_quota(*owner));
    let expires_ms = if is_over { 0 } else { node.clock.now_ms() + IDEMPOTENCY_TTL_MS };
    let idempotency = Idempotency { hash, expires_ms, request_hash: None };
    let proposal = Proposal::Plain(Request::RememberTarget(owner, idempotency, id));
    match node.propose(session, node.slots().group_of(hash.slot()), proposal).await.await? {
        Reply::Target(first) => Ok(RememberTargetResponse { item_id: first.to_string() }),
        other => unreachable!("unexpected reply to a target: {other:?}"),
    }
}
