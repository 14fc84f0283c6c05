//! The client's view of a job: reading it, and waiting for it to finish.

use std::sync::Arc;

use boomerang_core::{GroupId, Invalid, ItemId, Permission};
use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::jobs::{JobInputRow, JobRow};
use boomerang_shard::jobs::{JobRejection, Lease};
use boomerang_wire::convert::redacted_dead_letter;
use boomerang_wire::proto;
use boomerang_wire::proto::{GetJobRequest, GetJobResponse};
use prost::Message;
use tokio::time::Instant;

use super::convert::{attempt_to_proto, job_to_proto};
use super::keys::KeyTarget;
use super::state::rejection_to_problem;
use super::waiting::WaitReasons;
use super::{WAIT_SLICE, keys, millis, wait_duration};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::calls::wait_on_leader;
use crate::routing::pages::page_bytes;

pub(crate) fn job_id(text: &str) -> Result<ItemId, Problem> {
    text.parse().map_err(|error: Invalid| error.in_field("job_id").into())
}

pub(crate) fn lease(session: &Session, id: &str, token: &str) -> Result<Lease, Problem> {
    Ok(Lease { id: job_id(id)?, token: token.parse()?, holder: session.caller.owner })
}

/// Whether the caller may read a job, either through its roles or because it holds the job's lease.
pub(crate) fn is_visible(session: &Session, job: &JobRow) -> bool {
    let caller = session.caller.owner;
    let is_leased = job.owner.namespace == caller.namespace
        && job.running().is_some_and(|attempt| attempt.holder == caller.client);
    is_leased
        || session.caller.check(Permission::Read).is_ok()
            && session.caller.access_scope(Permission::Read).contains(job.controller())
}

/// Whether the caller has permission to cancel or retry a job. The shard enforces the permission,
/// by comparing the caller's `AccessScope` with [`JobRow::controller`] as this function does.
pub(crate) fn may_control(session: &Session, job: &JobRow) -> bool {
    session.caller.check(Permission::Change).is_ok()
        && session.caller.access_scope(Permission::Change).contains(job.controller())
}

/// Reads the input (handler, command and payload) of several jobs in one batch. Returns `None` for
/// a job that has been removed.
pub(crate) fn read_inputs(
    node: &Node,
    group: GroupId,
    ids: impl IntoIterator<Item = ItemId>,
) -> Result<Vec<Option<proto::JobInput>>, StoreError> {
    let decode = |JobInputRow(input)| {
        proto::JobInput::decode(input)
            .map_err(|error| StoreError::corrupt("job work", error.to_string()))
    };
    let keys = ids.into_iter().map(|id| Key::job_input(group, id));
    RowKey::read_many(keys, &node.store)?
        .into_iter()
        .map(|row| row.map(decode).transpose())
        .collect()
}

fn read_job_details(
    node: &Node,
    session: &Session,
    group: GroupId,
    id: ItemId,
    all_attempts: bool,
) -> Result<Option<proto::Job>, Problem> {
    let store = &node.store;
    let Some(job) = Key::job(group, id).read(store)?.filter(|job| is_visible(session, job)) else {
        return Ok(None);
    };
    let Some(partition) = Key::partition(group, job.partition).read(store)? else {
        return Ok(None);
    };
    let earlier_claims = job.claims().skip(1).filter(|_| all_attempts);
    let mut job = proto::Job {
        may_control: may_control(session, &job),
        dlq: job.spec.dead_letter.as_deref().map(redacted_dead_letter),
        waiting_on: WaitReasons::new(node).of_job(group, id, &job)?,
        ..job_to_proto(id, job, &partition.queue, partition.number, node.clock.now_ms())
    };
    for claim in earlier_claims {
        job.attempts.extend(Key::job_attempt(group, id, claim).read(store)?.map(attempt_to_proto));
    }
    job.input = read_inputs(node, group, [id])?.remove(0);
    let mut bytes_left = page_bytes(node).saturating_sub(job.encoded_len());
    for attempt in job.attempts.iter_mut().filter(|attempt| attempt.ended_ms > 0) {
        let output = Key::job_output(group, id, attempt.claim).read(store)?.unwrap_or_default();
        // The extra 16 bytes cover the protobuf tags and lengths of the three fields.
        let Some(remaining) = bytes_left.checked_sub(output.bytes() + 16) else { break };
        bytes_left = remaining;
        attempt.result = output.result;
        attempt.log_tail = output.log_tail;
        attempt.stack = output.stack;
    }
    // If the job was removed during these reads, the result is incomplete, so discard it.
    Ok(Key::job(group, id).read(store)?.map(|_| job))
}

/// Reads a job on its shard's leader, after waiting up to [`WAIT_SLICE`] for it to finish.
pub(crate) async fn get_local(
    service: &Service,
    session: &Session,
    request: GetJobRequest,
) -> Result<GetJobResponse, Problem> {
    let id = job_id(&request.job_id)?;
    let group = service.node.group_of(id);
    if request.wait_ms > 0 {
        // Subscribe before reading, or the job could finish in between without waking this request.
        // If the job never finishes, `maintenance` removes the unused subscription.
        let mut end_signal = service.tracker.await_end(id);
        let job = Key::job(group, id).read(&service.node.store)?;
        if job.is_some_and(|job| is_visible(session, &job) && !job.state.has_ended()) {
            let _ = tokio::time::timeout(
                wait_duration(request.wait_ms)?.min(WAIT_SLICE),
                end_signal.changed(),
            )
            .await;
        }
        if service.node.router.leads(group).is_none() {
            return Err(service.node.router.not_leader(group));
        }
    }
    service.node.check_still_owned(group, id.slot())?;
    let read = || read_job_details(&service.node, session, group, id, request.all_attempts);
    let job = service.node.read_record(session.caller.holder(), read).await?;
    service.node.check_still_owned(group, id.slot())?;
    let job = job.ok_or_else(|| rejection_to_problem(JobRejection::NotFound, group))?;
    Ok(GetJobResponse { job: Some(job), ..Default::default() })
}

/// Like [`get`], but also accepts a key.
pub(crate) async fn wait(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: GetJobRequest,
) -> Result<GetJobResponse, Problem> {
    let job_id =
        Box::pin(keys::resolve(&service.node, session, request.job_id, KeyTarget::Latest)).await?;
    let job = get(&service.node, session, GetJobRequest { job_id, ..request }).await?;
    Ok(GetJobResponse { job: Some(job), ..Default::default() })
}

/// Reads a job, after waiting up to `wait_ms` for it to finish. May be called on any node.
pub(crate) async fn get(
    node: &Arc<Node>,
    session: &Arc<Session>,
    mut request: GetJobRequest,
) -> Result<proto::Job, Problem> {
    let slot = job_id(&request.job_id)?.slot();
    let deadline = Instant::now() + wait_duration(request.wait_ms)?;
    loop {
        let response =
            wait_on_leader(node, session, slot, request.clone(), request.wait_ms).await?;
        request.wait_ms = millis(deadline.saturating_duration_since(Instant::now()));
        let Some(response) = response else { continue };
        let job = response.job.unwrap_or_default();
        if job.ended_ms > 0 || request.wait_ms == 0 {
            return Ok(job);
        }
    }
}
